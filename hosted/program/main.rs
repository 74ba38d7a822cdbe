//! The `outrider` program.
//!
//! # Invariants
//!
//! * Every error is one line on stderr, with the remedy, and a non-zero exit code.
//! * Invoked as `mkfs.outrider`, `fsck.outrider`, `mount.outrider` or `umount.outrider`, it runs
//!   the command of that name, so that `mkfs -t`, `fsck -t`, `mount -t` and fstab work. As the
//!   mount helper it has the exit codes and the default flags of mount(8). For a mounted volume,
//!   mount(8) and umount(8) look for helpers of the type in the mount table: `fuse.outrider` or
//!   `fuseblk.outrider`. `fsck.outrider` is `check`, or with `-y` `repair`.

mod admin;
mod cli;
mod daemon;
mod failure;
mod health;
mod output;
mod progress;
mod volume;

use crate::failure::{Failure, USAGE};
use clap::error::{ContextKind, ErrorKind};
use clap::{CommandFactory, FromArgMatches};
use cli::Program;
use outrider_hosted::size;
use outrider_hosted::sys::escape::plain;
use outrider_hosted::sys::log;
use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

fn main() -> ExitCode {
    log::init();
    outrider_util::panics::abort_on_panic();
    let args: Vec<OsString> = std::env::args_os().collect();
    let status = match program_name(&args) {
        Some(name) if is_helper(name, "mount") => mount_exit_code(run(args)),
        Some(_) | None => run(args),
    };
    log::flush();
    ExitCode::from(status)
}

/// Runs a command line and returns the exit code.
fn run(args: Vec<OsString>) -> u8 {
    let args = expand_helper(args);
    let matches = cli::help::definition().try_get_matches_from(&args);
    let path = matches.as_ref().ok().and_then(cli::path_argument);
    let parsed = matches.and_then(|matches| Program::from_arg_matches(&matches));
    let done = match parsed {
        Ok(program) => cli::run(program, path),
        Err(help) if matches!(help.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion) => {
            output::put(help.to_string().as_bytes()).map(|()| 0)
        }
        Err(error) => return usage_error(&error, &args),
    };
    done.unwrap_or_else(|Failure { status, what }| {
        log::command_error(&(what + &cli::habits::advice(&args)));
        status
    })
}

/// Converts an exit code to mount(8)'s convention; mount(8) exits with its helper's code.
fn mount_exit_code(status: u8) -> u8 {
    const INVOCATION: u8 = 1;
    const FAILURE: u8 = 32;
    match status {
        0 => 0,
        USAGE => INVOCATION,
        _ => FAILURE,
    }
}

/// The file name under which the program was invoked.
fn program_name(args: &[OsString]) -> Option<&str> {
    Path::new(args.first()?).file_name()?.to_str()
}

/// Whether `name` is a helper name of `program`, which is `mount` or `umount`.
fn is_helper(name: &str, program: &str) -> bool {
    matches!(name.strip_prefix(program), Some(".outrider" | ".fuse.outrider" | ".fuseblk.outrider"))
}

/// Rewrites a helper invocation, such as `mkfs.outrider ARGS`, to `outrider mkfs ARGS`.
fn expand_helper(mut args: Vec<OsString>) -> Vec<OsString> {
    let command = match program_name(&args) {
        Some("mkfs.outrider") => "mkfs",
        Some("fsck.outrider") => match take_repair_flags(&mut args) {
            true => "repair",
            false => "check",
        },
        Some(name) if is_helper(name, "mount") => {
            args = translate_helper_flags(args, &[("-f", "--fake"), ("-s", "--sloppy")]);
            strip_default_rw(&mut args);
            // mount(8) passes only the opposites of these, even if its user has named them.
            args.splice(1..1, ["-o".into(), "dev,suid,exec".into()]);
            "mount"
        }
        Some(name) if is_helper(name, "umount") => {
            args = translate_helper_flags(args, &[("-l", "-l"), ("-f", "-f")]);
            "umount"
        }
        Some(_) | None => return args,
    };
    args[0] = "outrider".into();
    args.insert(1, command.into());
    args
}

/// Whether the arguments of `fsck.outrider` ask for a repair. If so, removes `-y`, and `-f`: a
/// repair always checks everything. `-y` with `-a`, `-p` or `-n` is left for `check` to reject.
fn take_repair_flags(args: &mut Vec<OsString>) -> bool {
    let letters = |arg: &OsString| match arg.to_str()? {
        "--yes" | "--repair" => Some("y".to_owned()),
        arg => arg.strip_prefix('-').filter(|rest| !rest.starts_with('-')).map(str::to_owned),
    };
    let end = args.iter().position(|arg| arg == "--").unwrap_or(args.len());
    let flags: String = args[..end].iter().filter_map(letters).collect();
    let is_repair = flags.contains('y') && flags.chars().all(|flag| "fy".contains(flag));
    if is_repair {
        let operands = args.split_off(end);
        args.retain(|arg| letters(arg).is_none());
        args.extend(operands);
    }
    is_repair
}

/// Translates the `known` flags that mount(8) and umount(8) pass to helpers, and drops the others.
fn translate_helper_flags(args: Vec<OsString>, known: &[(&str, &str)]) -> Vec<OsString> {
    let mut translated = Vec::with_capacity(args.len());
    let mut args = args.into_iter();
    while let Some(arg) = args.next() {
        match arg.to_str() {
            Some("-t") => drop(args.next()),
            Some("-f" | "-l" | "-n" | "-r" | "-s" | "-v") => {
                let known = known.iter().find(|(theirs, _)| *theirs == arg);
                translated.extend(known.map(|(_, ours)| OsString::from(ours)));
            }
            Some(_) | None => translated.push(arg),
        }
    }
    translated
}

/// Removes the `rw` that mount(8) prepends to the options unless `ro` is given. It is the default
/// anyway, and would conflict with `snapshot`.
fn strip_default_rw(args: &mut [OsString]) {
    for at in 1..args.len() {
        let list = args[at].to_str().filter(|_| args[at - 1] == "-o");
        let rest =
            list.and_then(|list| if list == "rw" { Some("") } else { list.strip_prefix("rw,") });
        if let Some(rest) = rest.map(OsString::from) {
            args[at] = rest;
        }
    }
}

/// Prints a usage error as one line, and returns the exit code.
fn usage_error(error: &clap::Error, args: &[OsString]) -> u8 {
    let command = args.get(1).and_then(|arg| arg.to_str()).filter(|arg| is_command(arg));
    let text = error.to_string();
    let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    let what = match error.kind() {
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => "a command is missing",
        _ => lines.next().unwrap_or_default().trim_start_matches("error: "),
    };
    // clap lists the missing arguments or the possible values on the following lines.
    let missing: Vec<&str> = match error.kind() {
        ErrorKind::InvalidValue => lines.filter(|line| line.starts_with("[possible")).collect(),
        ErrorKind::MissingRequiredArgument => {
            lines.take_while(|line| !line.starts_with("Usage")).collect()
        }
        _ => Vec::new(),
    };
    let mut similar = cli::habits::advice(args);
    if let Some(names) = error.get(ContextKind::SuggestedSubcommand).filter(|_| similar.is_empty())
    {
        similar = format!(" (similar: {names})");
    }
    let space = if command.is_some() { " " } else { "" };
    let shown = command.unwrap_or_default();
    let missing = missing.join(" ");
    let gap = if missing.is_empty() { "" } else { " " };
    let what = plain(what);
    eprintln!("outrider: {what}{gap}{missing}{similar}; see outrider{space}{shown} --help");
    if matches!(shown, "check" | "repair") { failure::FSCK_USAGE } else { USAGE }
}

/// Whether `name` is a command that `--help` lists.
fn is_command(name: &str) -> bool {
    Program::command().find_subcommand(name).is_some_and(|command| !command.is_hide_set())
}
