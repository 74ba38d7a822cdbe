//! `outrider locks`: the cluster locks that a mount has, and the locks of files that programs hold
//! through it, or on any host.

mod holders;

use super::output;
use crate::admin::virtual_xattr::{mount_of, senseless, text};
use crate::failure::Failure;
use clap::Args;
use outrider_hosted::mount::{FILE_LOCKS_XATTR, LOCKS_XATTR};
use serde_json::{Value, json};
use std::path::PathBuf;

/// Show the cluster locks that a mount has, or waits for.
///
/// A line for each: what it covers and from which number on, how it is held, how it was asked for,
/// how a revoke under way leaves it, how many operations read, write and only write under it, and
/// how many wait for it.
///
/// With --files, the locks by flock and fcntl that programs of this host hold: the inode's number,
/// which outrider ino-path turns into a path, the call, the kind, the first and the last byte, and
/// the process.
///
/// With --holders, who holds such locks of the file PATH and who waits for one, on all hosts: the
/// host, the mount and the process of each.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Report as JSON.
    #[arg(long)]
    json: bool,
    /// Show the locks of files that programs of this host hold.
    #[arg(long)]
    files: bool,
    /// Show the hosts and processes that have locked this file, or wait to.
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
        let told = text(&at, &format!("{list}{skip}"))?;
        if told.is_empty() {
            break;
        }
        skip += told.lines().count();
        if options.json {
            for line in told.lines() {
                all.push(show(line).ok_or_else(|| senseless(&at))?);
            }
        } else {
            output::put(told.as_bytes())?;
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
