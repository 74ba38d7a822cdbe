//! `outrider locks`: a mount's cluster locks, and the flock and fcntl locks of applications.

mod holders;

use crate::admin::connection::Target;
use crate::admin::virtual_xattr::{malformed_reply, mount_of, text};
use crate::failure::Failure;
use crate::output::{self, table};
use crate::volume::metadata::paths::Paths;
use clap::Args;
use outrider_core::format::Ino;
use outrider_core::lock::LockName;
use outrider_hosted::mount::{FILE_LOCKS_XATTR, LOCKS_XATTR};
use outrider_hosted::sys::escape::plain;
use serde_json::{Value, json};
use std::io::IsTerminal;
use std::path::PathBuf;

/// Show the cluster locks that a mount holds or waits for.
///
/// Each line has the lock's kind, the first number it covers, the held mode, the requested mode,
/// the target mode of a pending revocation, and the numbers of reading, writing, write-only and
/// waiting operations.
///
/// With --files, each line is a flock or fcntl lock held on this host: inode number (see outrider
/// ino-path), call, kind, first byte, last byte and pid.
///
/// On a terminal, or with --paths, both lists have headings and a column of paths from the volume's
/// root. For a group of inodes, that is the path of its first. Paths are read from the device for
/// up to 2 s, so a name that is not yet committed is missing.
///
/// With --holders, each line is a holder or waiter of such a lock on the file PATH, on any host.
///
/// Needs `CAP_DAC_READ_SEARCH`, and with --holders read access to the device.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Report as JSON.
    #[arg(long)]
    json: bool,
    /// Show the flock and fcntl locks held on this host.
    #[arg(long)]
    files: bool,
    /// Show headings and paths even if the output is not a terminal.
    #[arg(long)]
    paths: bool,
    /// Show the hosts and processes that hold or wait for locks on this file.
    #[arg(long, conflicts_with = "files")]
    holders: bool,
    /// A path in the mount.
    path: PathBuf,
}

pub(crate) fn run(options: &Options) -> Result<(), Failure> {
    let at = mount_of(&options.path)?;
    if options.holders {
        return holders::run(&at, &options.path, options.json);
    }
    let is_raw = !options.json && !options.paths && !std::io::stdout().is_terminal();
    let (mut skip, mut all) = (0, Vec::new());
    let (list, show, name): (_, fn(&str) -> Option<Value>, _) = match options.files {
        true => (FILE_LOCKS_XATTR, show_file_lock, "file_locks"),
        false => (LOCKS_XATTR, show_lock, "locks"),
    };
    loop {
        let lines = text(&at, &format!("{list}{skip}"))?;
        if lines.is_empty() {
            break;
        }
        skip += lines.lines().count();
        if !is_raw {
            for line in lines.lines() {
                all.push(show(line).ok_or_else(|| malformed_reply(&at))?);
            }
        } else {
            output::put(lines.as_bytes())?;
        }
    }
    add_paths(&mut all, &mut Paths::new(&Target::find(&at)?.device));
    match options.json {
        true => output::show(&json!({ name: all }), true),
        false => output::put(page(&all).as_bytes()),
    }
}

/// Adds `path` to each lock. The contended ones come first, in case the time runs out.
fn add_paths(locks: &mut [Value], paths: &mut Paths<'_>) {
    let mut locks: Vec<&mut Value> = locks.iter_mut().collect();
    locks.sort_by_key(|lock| lock["waiters"] == 0 && lock["revoke"].is_null());
    for lock in locks {
        let ino = |field: &str| lock[field].as_u64().map(Ino);
        let name = match lock["kind"].as_str() {
            Some("inodes") => ino("number").map(LockName::inode),
            Some("inode") => ino("number").map(LockName::single),
            _ => ino("ino").map(LockName::single),
        };
        lock["path"] = name.and_then(|name| paths.under(name)).into();
    }
}

/// The locks as a table, with the names of their fields as headings; empty if there are none.
fn page(locks: &[Value]) -> String {
    let locks = || locks.iter().filter_map(Value::as_object);
    let heading = locks().take(1).map(|lock| lock.keys().map(|key| key.to_uppercase()).collect());
    let rows = locks().map(|lock| lock.values().map(cell).collect());
    let mut text = String::new();
    table(&mut text, &heading.chain(rows).collect::<Vec<_>>());
    text
}

fn cell(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::String(text) => plain(text),
        number => number.to_string(),
    }
}

fn show_lock(line: &str) -> Option<Value> {
    let words: Vec<&str> = line.split(' ').collect();
    let [kind, number, mode, asked, revoke, readers, writers, write_only, waiters] = words[..]
    else {
        return None;
    };
    let count = |word: &str| word.parse::<u64>().ok();
    Some(json!({
        "kind": kind,
        "number": count(number)?,
        "mode": mode,
        "asked": asked,
        "revoke": (revoke != "-").then_some(revoke),
        "readers": count(readers)?,
        "writers": count(writers)?,
        "write_only": count(write_only)?,
        "waiters": count(waiters)?,
    }))
}

fn show_file_lock(line: &str) -> Option<Value> {
    let words: Vec<&str> = line.split(' ').collect();
    let [ino, call, kind, first, last, pid] = words[..] else { return None };
    let count = |word: &str| word.parse::<u64>().ok();
    Some(json!({
        "ino": count(ino)?,
        "call": call,
        "kind": kind,
        "first": count(first)?,
        "last": if last == "-" { None } else { Some(count(last)?) },
        "pid": count(pid)?,
    }))
}
