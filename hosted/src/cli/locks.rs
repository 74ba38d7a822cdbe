//! `outrider locks`: a mount's cluster locks, and the flock and fcntl locks of applications.

mod holders;

use super::output;
use crate::admin::virtual_xattr::{malformed_reply, mount_of, text};
use crate::failure::Failure;
use clap::Args;
use outrider_hosted::mount::{FILE_LOCKS_XATTR, LOCKS_XATTR};
use serde_json::{Value, json};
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
        if options.json {
            for line in lines.lines() {
                all.push(show(line).ok_or_else(|| malformed_reply(&at))?);
            }
        } else {
            output::put(lines.as_bytes())?;
        }
    }
    if options.json { output::show(&json!({ name: all }), true) } else { Ok(()) }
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
