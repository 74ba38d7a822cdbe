//! The program `outrider`.
//!
//! # Invariants
//!
//! * Every error is one line on stderr that names what to do, and a status that isn't 0.
//! * Called as `mkfs.outrider`, `fsck.outrider`, `mount.outrider` or `umount.outrider` it is the
//!   command of that name, so that `mkfs -t`, `fsck -t`, `mount -t` and fstab work. As the mount
//!   helper it has the exit codes and the default flags of mount(8). For a mounted volume, mount(8)
//!   and umount(8) look for helpers of the type in the mount table: `fuse.outrider` or
//!   `fuseblk.outrider`.

mod admin;
mod cli;
mod daemon;
mod failure;
mod size;
mod volume;

use crate::failure::{Failure, USAGE};
use clap::Parser;
use clap::error::ErrorKind;
use cli::{Command, Program, output};
use outrider_hosted::sys::escape::plain;
use outrider_hosted::sys::log;
use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

fn main() -> ExitCode {
    log::init();
    let words: Vec<OsString> = std::env::args_os().collect();
    let status = match called(&words) {
        Some(name) if is_helper(name, "mount") => to_mount(run(words)),
        Some(_) | None => run(words),
    };
    log::flush();
    ExitCode::from(status)
}

/// Does what a command line says; the status.
fn run(words: Vec<OsString>) -> u8 {
    let words = spelled_out(words);
    let done = match Program::try_parse_from(&words) {
        Ok(program) => cli::run(program),
        Err(said) if matches!(said.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion) => {
            output::put(said.to_string().as_bytes()).map(|()| 0)
        }
        Err(error) => return refuse(&error, &words),
    };
    done.unwrap_or_else(|Failure { status, what }| {
        log::flush();
        log::error(&what);
        status
    })
}

/// A status in the words of mount(8), which hands on that of its helper.
fn to_mount(status: u8) -> u8 {
    const INVOCATION: u8 = 1;
    const FAILURE: u8 = 32;
    match status {
        0 => 0,
        USAGE => INVOCATION,
        _ => FAILURE,
    }
}

/// The name that the program was called by.
fn called(words: &[OsString]) -> Option<&str> {
    Path::new(words.first()?).file_name()?.to_str()
}

/// Whether `name` is a helper name of `program`, which is `mount` or `umount`.
fn is_helper(name: &str, program: &str) -> bool {
    matches!(name.strip_prefix(program), Some(".outrider" | ".fuse.outrider" | ".fuseblk.outrider"))
}

/// The command line with the command that the program's own name stands for.
fn spelled_out(mut words: Vec<OsString>) -> Vec<OsString> {
    let command = match called(&words) {
        Some("mkfs.outrider") => "mkfs",
        Some("fsck.outrider") => "check",
        Some(name) if is_helper(name, "mount") => {
            words = helper_words(words, &[("-f", "--fake"), ("-s", "--sloppy")]);
            forget_default(&mut words);
            // mount(8) passes only the opposites of these, even if its user has named them.
            words.splice(1..1, ["-o".into(), "dev,suid,exec".into()]);
            "mount"
        }
        Some(name) if is_helper(name, "umount") => {
            words = helper_words(words, &[("-l", "-l"), ("-f", "-f")]);
            "umount"
        }
        Some(_) | None => return words,
    };
    words[0] = "outrider".into();
    words.insert(1, command.into());
    words
}

/// The words of mount(8) and umount(8) to their helpers, of which only these mean something here.
fn helper_words(words: Vec<OsString>, known: &[(&str, &str)]) -> Vec<OsString> {
    let mut translated = Vec::with_capacity(words.len());
    let mut words = words.into_iter();
    while let Some(word) = words.next() {
        match word.to_str() {
            Some("-t") => drop(words.next()),
            Some("-f" | "-l" | "-n" | "-r" | "-s" | "-v") => {
                let known = known.iter().find(|(theirs, _)| *theirs == word);
                translated.extend(known.map(|(_, ours)| OsString::from(ours)));
            }
            Some(_) | None => translated.push(word),
        }
    }
    translated
}

/// Takes the `rw` away that mount(8) begins its list of options with whenever nobody has said `ro`:
/// so does a mount without it, and who asks for a snapshot has not asked to write.
fn forget_default(words: &mut [OsString]) {
    for at in 1..words.len() {
        let list = words[at].to_str().filter(|_| words[at - 1] == "-o");
        let rest =
            list.and_then(|list| if list == "rw" { Some("") } else { list.strip_prefix("rw,") });
        if let Some(rest) = rest.map(OsString::from) {
            words[at] = rest;
        }
    }
}

/// Says in one line what is wrong with the command line.
fn refuse(error: &clap::Error, words: &[OsString]) -> u8 {
    let command =
        words.get(1).and_then(|word| word.to_str()).filter(|word| Command::NAMES.contains(word));
    let text = error.to_string();
    let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    let what = match error.kind() {
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => "a command is missing",
        _ => lines.next().unwrap_or_default().trim_start_matches("error: "),
    };
    // What is missing, or would do, stands in the lines that follow.
    let missing: Vec<&str> = match error.kind() {
        ErrorKind::InvalidValue => lines.filter(|line| line.starts_with("[possible")).collect(),
        ErrorKind::MissingRequiredArgument => {
            lines.take_while(|line| !line.starts_with("Usage")).collect()
        }
        _ => Vec::new(),
    };
    let space = if command.is_some() { " " } else { "" };
    let shown = command.unwrap_or_default();
    let missing = missing.join(" ");
    let gap = if missing.is_empty() { "" } else { " " };
    let what = plain(what);
    eprintln!("outrider: {what}{gap}{missing}; see outrider{space}{shown} --help");
    if shown == "check" { failure::FSCK_USAGE } else { USAGE }
}
