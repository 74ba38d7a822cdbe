//! The processes that hold local locks of directories, and the handles that those belong to.
//!
//! `/proc` shows a lock under a descriptor, and the kernel's requests name a handle. Nothing links
//! the two but the thread that has opened the directory.

use super::flocks::{self, Flock};
use super::open::Candidate;
use crate::mount::lock_holders::ancestry;
use crate::sys::procfs::{self, Process};
use outrider_core::file_locks::FileLock;
use std::path::Path;

/// A process with a lock.
#[derive(Debug, Clone, Copy)]
pub(super) struct Holder {
    pub(super) pid: u32,
    pub(super) lock: Flock,
    /// It is the process of the change, or an ancestor.
    pub(super) is_relied_on: bool,
}

fn process_of(thread: u32) -> Option<u32> {
    Process::thread(thread)?.status().ok()?.process()
}

/// The ids of a thread's process and its ancestors.
fn lineage(thread: u32) -> Vec<u32> {
    ancestry(thread).into_iter().flatten().map(|((pid, _), _)| pid).collect()
}

/// A holder for each of these directories that an opener or the `changer` has locked.
pub(super) fn find(changer: u32, due: &[Candidate], device: (u32, u32)) -> Vec<Holder> {
    let mut threads = Vec::from_iter(due.iter().map(|candidate| candidate.opener));
    threads.sort_unstable();
    threads.dedup();
    // It comes last, because an opener that shares its lock is likely to outlive it.
    if !threads.contains(&changer) {
        threads.push(changer);
    }

    let mut holders = Vec::new();
    for thread in threads {
        let Some(process) = Process::thread(thread) else { continue };
        let mut locks = flocks::all(&process, device);
        locks.retain(|lock| due.iter().any(|candidate| candidate.ino == lock.ino));
        if !locks.is_empty()
            && let Some(pid) = process_of(thread)
        {
            let is_relied_on = thread == changer || lineage(changer).contains(&pid);
            holders.extend(locks.into_iter().map(|lock| Holder { pid, lock, is_relied_on }));
        }
    }

    holders.sort_by_key(|holder| (holder.lock.ino, !holder.is_relied_on));
    holders.dedup_by_key(|holder| holder.lock.ino);
    holders
}

impl Holder {
    /// The likeliest of its directory's handles, which come oldest first: one that it has opened,
    /// or else its nearest ancestor, or else a thread that has exited.
    pub(super) fn handle(&self, handles: &[Candidate]) -> Option<Candidate> {
        if let [only] = handles {
            return Some(*only);
        }

        let lineage = lineage(self.pid);
        let distance = |candidate: &&Candidate| match process_of(candidate.opener) {
            Some(opener) => lineage.iter().position(|pid| *pid == opener).unwrap_or(usize::MAX),
            None => lineage.len(),
        };
        handles.iter().min_by_key(distance).copied()
    }
}

/// The process and the descriptor that still have the local lock behind a cluster's lock.
pub(super) fn follow(lock: &FileLock, descriptor: u32, device: (u32, u32)) -> Option<(u32, u32)> {
    let is_it = |local: &Flock| local.ino == lock.file.ino && local.kind == lock.kind;
    let has_it = |process: &Process| {
        flocks::of_descriptor(process, descriptor, device).is_some_and(|local| is_it(&local))
    };

    let process = Process::thread(lock.pid)?;
    if has_it(&process) {
        return Some((lock.pid, descriptor));
    }
    if let Some(local) = flocks::all(&process, device).into_iter().find(is_it) {
        return Some((lock.pid, local.descriptor));
    }

    // A process that still has the directory open has unlocked it. Otherwise a child may have
    // inherited the descriptor, as a daemon does.
    let info = process.read(&format!("fdinfo/{descriptor}")).unwrap_or_default();
    if procfs::inode_number(&info) == Some(lock.file.ino.0) {
        return None;
    }
    let heir = Process::all(Path::new("/proc")).find(|(_, process)| has_it(process));
    heir.map(|(pid, _)| (pid, descriptor))
}
