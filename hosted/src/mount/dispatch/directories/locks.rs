//! The flock(2) locks of directories, which Linux never passes on.
//!
//! Some databases, such as Badger, lock their directory and nothing else. Two hosts would both get
//! that lock, and corrupt the database. But such a program keeps the directory open, and then makes
//! a change. So the mount holds [some changes](super::open) back, looks for a lock in `/proc`, and
//! takes it for the cluster. If another host has it, the change fails with EBUSY.
//!
//! # Invariants
//!
//! * Only a process that holds the lock is refused, or a descendant of the one that has opened it.
//! * The cluster's lock belongs to an open directory. It ends with that, or soon after the local
//!   lock has. After an eviction its holder is treated like that of any lost lock.

use super::flocks::{self, Flock};
use super::open::{Candidate, Change, LockState, Sender};
use super::{Job, Run};
use crate::fuse::{Buffer, Replies};
use crate::mount::continuity::{Record, Usage};
use crate::mount::dispatch::{Client, ClientHandle, Dispatcher};
use crate::mount::lock_holders::ancestry;
use crate::sync::locked;
use crate::sys::log::warn;
use crate::sys::procfs::Process;
use crate::sys::threads::processor_time;
use nix::unistd::{Pid, getpgid};
use outrider_core::client::op::{Handle, Op, OpError, Request, RequestId};
use outrider_core::file_locks::client::LockCommand;
use outrider_core::file_locks::{Family, File, FileLock, Owner, Span};
use outrider_core::format::{ClientId, Ino};
use std::time::{Duration, Instant};

/// How long a first change waits for another host, whose program may just have released its lock.
const RELEASE_WAIT: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_millis(20);

fn sender(thread: u32) -> Sender {
    let group = (thread != 0).then(|| getpgid(Some(Pid::from_raw(thread.cast_signed()))));
    let group = group.and_then(Result::ok).map_or(0, |group| group.as_raw().cast_unsigned());
    Sender { thread, group }
}

/// Whether a program that holds a lock would first do this to what the lock guards.
fn begins_change(op: &Op) -> bool {
    match op {
        Op::Open { how, .. } => how.access.writes(),
        Op::Setattr { set, .. } => set.size.is_some(),
        _ => op.changed_dirs() != [None; 2],
    }
}

impl<H: ClientHandle> Dispatcher<H> {
    /// Records a directory that this thread has opened, before the reply.
    pub(in crate::mount::dispatch) fn note_opendir(&self, handle: Handle, ino: Ino, thread: u32) {
        let opener = sender(thread);
        locked(&self.directories.open).open(Instant::now(), handle, ino, opener);
    }

    /// Takes over the directories that an earlier process has opened, and their locks.
    pub(in crate::mount::dispatch) fn restore_directories(&self, records: &[Record]) {
        let locks = self.client.with(|client, _| client.file_locks());
        let mut open = locked(&self.directories.open);
        for record in records {
            let Record::OpenFile { handle, file } = record else { continue };
            if Usage::of(*handle) != Usage::List {
                continue;
            }

            open.open(Instant::now(), *handle, file.ino, Sender::default());
            let is_its = |lock: &&FileLock| (lock.file.ino, lock.owner.id) == (file.ino, handle.0);
            if let Some(lock) = locks.iter().find(is_its) {
                open.set_lock(
                    *handle,
                    LockState::Held(FileLock { handle: handle.0, ..*lock }, None),
                );
            }
        }

        // The earlier process may have left work.
        if !records.is_empty() {
            Job::ALL.into_iter().for_each(|job| self.directories.want(job));
        }
    }

    /// Records a request of the kernel. Returns it, unless it is a change that waits for a look at
    /// its caller's locks.
    pub(in crate::mount::dispatch) fn unless_awaiting_look(
        &self,
        id: RequestId,
        request: Request<Buffer>,
    ) -> Option<Request<Buffer>> {
        let due = self.count_request(&request);
        let Some(this) = (!due.is_empty()).then(|| self.this.upgrade()).flatten() else {
            return Some(request);
        };
        self.pool.run(move || match this.lock_for_cluster(id, request.caller.pid, &due) {
            Ok(()) => this.enqueue(id, request),
            Err(error) => this.fail(id, error, None),
        });
        None
    }

    /// Returns the handles at which to look before a request.
    fn count_request(&self, Request { caller, op, .. }: &Request<Buffer>) -> Vec<Candidate> {
        let open = || locked(&self.directories.open);
        match *op {
            Op::Readdir { handle, .. } => open().note_listing(handle),
            Op::Releasedir { handle, .. } => open().close(handle),
            _ if begins_change(op)
                && caller.pid != 0
                && self.replies.get().is_some_and(Replies::has_cluster_locks)
                && !open().is_empty() =>
            {
                let is_removal = matches!(op, Op::Unlink { .. } | Op::Rmdir { .. });
                let change =
                    Change { sender: sender(caller.pid), dirs: op.changed_dirs(), is_removal };
                return open().due(Instant::now(), &change);
            }
            _ => {}
        }
        Vec::new()
    }

    /// Takes the locks of these directories for the cluster, as far as this thread relies on them.
    fn lock_for_cluster(
        &self,
        change: RequestId,
        thread: u32,
        due: &[Candidate],
    ) -> Result<(), OpError> {
        let (mut found, cost) = processor_time(|| self.relied_on(thread, due));
        let mut result = Ok(());
        for candidate in due {
            // Nothing tells which handle a descriptor has. The oldest is likely to last longest.
            let local = found.iter().position(|(_, lock)| lock.ino == candidate.ino);
            match local.map(|at| found.swap_remove(at)) {
                Some(local) if result.is_ok() => result = self.take(change, candidate, local),
                Some(_) => {}
                // Another process may be the one that was refused.
                None if candidate.was_refused && self.is_opener_locking(candidate) => {}
                None if candidate.was_refused => {
                    locked(&self.directories.open).set_lock(candidate.handle, LockState::NotSeen);
                }
                None => {}
            }
        }

        locked(&self.directories.open).end_look(Instant::now(), due, cost);
        result
    }

    fn local_locks(&self, process: &Process) -> Vec<Flock> {
        self.lock_holders.device().map(|device| flocks::all(process, device)).unwrap_or_default()
    }

    fn is_opener_locking(&self, candidate: &Candidate) -> bool {
        let locks = Process::thread(candidate.opener).map(|opener| self.local_locks(&opener));
        locks.into_iter().flatten().any(|lock| lock.ino == candidate.ino)
    }

    /// The locks of these directories that the cluster lacks, and that a thread's process or an
    /// ancestor among their openers holds. Each comes once, with the id of that process.
    fn relied_on(&self, thread: u32, due: &[Candidate]) -> Vec<(u32, Flock)> {
        let mut threads = Vec::from_iter(due.iter().map(|candidate| candidate.opener));
        threads.push(thread);
        threads.sort_unstable();
        threads.dedup();

        let mut found = Vec::<(u32, Flock)>::new();
        for holder in threads {
            let Some(process) = Process::thread(holder) else { continue };
            let mut locks = self.local_locks(&process);
            locks.retain(|lock| due.iter().any(|candidate| candidate.ino == lock.ino));
            if locks.is_empty() {
                continue;
            }

            let Some(pid) = process.status().ok().and_then(|it| it.process()) else { continue };
            let is_ancestor = || ancestry(thread).into_iter().flatten().any(|(it, _)| it.0 == pid);
            if holder == thread || is_ancestor() {
                found.extend(locks.into_iter().map(|lock| (pid, lock)));
            }
        }

        // The kernel lets a second holder on this host have only what the first one has.
        let held = Vec::from_iter(locked(&self.directories.open).held());
        found.retain(|(_, local)| {
            let is_it =
                |(lock, _): &(FileLock, _)| lock.file.ino == local.ino && lock.kind == local.kind;
            !held.iter().filter(|it| is_it(it)).any(|it| self.descriptor_with(it).is_some())
        });
        found.sort_by_key(|(_, lock)| lock.ino);
        found.dedup_by_key(|(_, lock)| lock.ino);
        found
    }

    /// Takes the cluster's lock for the local one of a process, before this change.
    fn take(
        &self,
        change: RequestId,
        candidate: &Candidate,
        (pid, local): (u32, Flock),
    ) -> Result<(), OpError> {
        let Candidate { handle, ino, was_refused, .. } = *candidate;
        let lock = FileLock {
            file: File { ino, family: Family::Flock },
            owner: Owner { client: ClientId(0), id: handle.0 },
            kind: local.kind,
            span: Span::ALL,
            pid,
            handle: handle.0,
        };

        let deadline = Instant::now() + if was_refused { Duration::ZERO } else { RELEASE_WAIT };
        let result = loop {
            match self.call_lock(LockCommand::Try, &lock, Some(change)) {
                Err(OpError::Again) if Instant::now() < deadline && !self.is_killed(change) => {
                    std::thread::sleep(RETRY_PAUSE);
                }
                result => break result,
            }
        };

        let mut open = locked(&self.directories.open);
        match result {
            Ok(_) => {
                open.set_lock(handle, LockState::Held(lock, Some(local.descriptor)));
                self.directories.want(Job::ReleaseLocks);
                Ok(())
            }
            // The directory was closed meanwhile, or is lost, which the rejoin has judged.
            Err(OpError::BadHandle | OpError::Io) => Ok(()),
            Err(OpError::Again) => {
                open.set_lock(handle, LockState::Refused);
                if !was_refused {
                    warn(&refusal(pid, ino));
                }
                Err(OpError::Busy)
            }
            Err(error) => {
                open.set_lock(handle, LockState::Refused);
                Err(error)
            }
        }
    }

    /// The descriptor through which the process of a cluster's lock still has that locally.
    fn descriptor_with(&self, (lock, last): &(FileLock, Option<u32>)) -> Option<u32> {
        let (process, device) = Process::thread(lock.pid).zip(self.lock_holders.device())?;
        let is_it = |local: &Flock| local.ino == lock.file.ino && local.kind == lock.kind;
        let same = last.and_then(|last| flocks::of_descriptor(&process, last, device));
        let any = || flocks::all(&process, device).into_iter().find(is_it);
        same.filter(is_it).or_else(any).map(|local| local.descriptor)
    }

    /// Releases the cluster's locks whose local ones have ended, or have changed their mode.
    pub(super) fn release_directory_locks(&self) -> Run {
        let mut run = Run::default();
        let held = Vec::from_iter(locked(&self.directories.open).held());
        for (lock, last) in held {
            let (descriptor, cost) = processor_time(|| self.descriptor_with(&(lock, last)));
            run.cost += cost;
            run.must_repeat |= descriptor.is_some();

            let state = match descriptor {
                Some(_) => LockState::Held(lock, descriptor),
                None => {
                    // An error means that the lock has ended anyway.
                    let _ = self.call_lock(LockCommand::Unlock, &lock, None);
                    LockState::NotSeen
                }
            };
            locked(&self.directories.open).set_lock(Handle(lock.handle), state);
        }
        run
    }
}

fn refusal(pid: u32, dir: Ino) -> String {
    let name = Process::listed(pid).name().unwrap_or_default();
    format!(
        "process {pid} ({}) has locked the directory with inode {} by flock, but another host has \
         that lock; it gets EBUSY for its changes until that ends; `outrider locks --holders` \
         shows the holder",
        name.escape_default(),
        dir.0
    )
}
