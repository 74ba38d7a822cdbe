//! The connection of a mount that was killed together with its watchdog, and cannot exit.
//!
//! A thread in a notification can wait uninterruptibly for a request. Its write(2) keeps
//! `/dev/fuse` open, so the kernel does not end the connection, and another process has to. The
//! mount and its watchdog both keep the connection's `abort` file open, which identifies them.
//!
//! # Invariants
//!
//! * No request is sent to the mount.
//! * A connection is aborted only if a killed process has its `abort` file, and no live one has.
//! * The killed process has that file before and after the search for live ones. A restart follows
//!   its exit, so the search cannot miss a watchdog that hands over to a new process.

use super::mounting::{connection_number, open_abort_file};
use crate::sys::mountinfo::MountEntry;
use crate::sys::procfs::{DESCRIPTORS_MAX, Process};
use std::fs::{self, Metadata};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Aborts the connection of a mount if only killed processes have it. They then exit, and the mount
/// is dead. Returns whether it did. Processes that `/proc` does not show are left alone.
///
/// # Errors
///
/// If the kernel refuses the abort.
pub fn abort_if_stranded(mount: &MountEntry) -> io::Result<bool> {
    let processes = || Process::all(Path::new("/proc")).map(|(_, process)| process);
    let killed_threads = processes().filter(is_killed).flat_map(|it| threads(&it));
    let links: Vec<PathBuf> = killed_threads.filter_map(|it| abort_link(&it, mount)).collect();
    if links.is_empty() || processes().any(|it| abort_link(&it, mount).is_some() && !is_killed(&it))
    {
        return Ok(false);
    }
    let Some(mut abort) = open_abort_file(connection_number(&mount.device)) else {
        return Ok(false);
    };
    // Connection numbers are reused. The link of a thread that has exited meanwhile is gone.
    let identity = |file: Metadata| (file.dev(), file.ino());
    let current = identity(abort.metadata()?);
    if !links.iter().any(|link| fs::metadata(link).is_ok_and(|file| identity(file) == current)) {
        return Ok(false);
    }
    abort.write_all(b"1").map(|()| true)
}

fn threads(process: &Process) -> impl Iterator<Item = Process> + use<> {
    Process::all(&process.path("task")).map(|(_, thread)| thread)
}

/// Whether no thread will run the program again. The execve(2) of a reload ends all but one.
fn is_killed(process: &Process) -> bool {
    let mut statuses = threads(process).filter_map(|thread| thread.status().ok());
    statuses.all(|status| status.is_exiting() || status.has_fatal_signal())
}

/// The link of the thread's descriptor for the mount's `abort` file.
fn abort_link(thread: &Process, mount: &MountEntry) -> Option<PathBuf> {
    // Any user can open a file of that name.
    thread.status().ok()?.fs_ids().filter(|(uid, _)| *uid == 0 || Some(*uid) == mount.owner)?;
    let name = format!("{}/abort", connection_number(&mount.device));
    let mut descriptors = thread.descriptors().take(DESCRIPTORS_MAX);
    descriptors.find(|(_, target)| target.ends_with(&name)).map(|(link, _)| link)
}
