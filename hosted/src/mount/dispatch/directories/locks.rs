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

use super::holders::{self, Holder};
use super::open::{Candidate, Change, LockState, Sender};
use super::{Job, Run};
use crate::fuse::{Buffer, Replies};
use crate::mount::continuity::{CrashState, Record, Usage};
use crate::mount::dispatch::{Client, ClientHandle, Dispatcher};
use crate::sync::locked;
use crate::sys::log::warn;
use crate::sys::procfs::Process;
use crate::sys::threads::processor_time;
use nix::unistd::{Pid, getpgid};
use outrider_core::client::op::{Handle, Op, OpError, Request, RequestId};
use outrider_core::file_locks::client::LockCommand;
use outrider_core::file_locks::{Family, File, FileLock, Kind, Owner, Span};
use outrider_core::format::{ClientId, Ino};
use outrider_util::polling::Polling;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// How long a first change waits for another host, whose program may just have released its lock.
pub(super) const RELEASE_WAIT: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_millis(20);

fn sender(thread: u32) -> Sender {
    let group = (thread != 0).then(|| getpgid(Some(Pid::from_raw(thread.cast_signed()))));
    let group = group.and_then(Result::ok).map_or(0, |group| group.as_raw().cast_unsigned());
    Sender { thread, group }
}

/// The cluster's lock of an open directory, for a process.
fn cluster_lock(&Candidate { handle, ino, .. }: &Candidate, kind: Kind, pid: u32) -> FileLock {
    FileLock {
        file: File { ino, family: Family::Flock },
        owner: Owner { client: ClientId(0), id: handle.0 },
        kind,
        span: Span::ALL,
        pid,
        handle: handle.0,
    }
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
    pub(in crate::mount::dispatch) fn restore_directories(
        &self,
        records: &[Record],
        crash_state: &CrashState,
    ) {
        let locks = self.client.with(|client, _| client.file_locks());
        let mut directories = BTreeMap::new();
        for record in records {
            match *record {
                Record::Opener { handle, dir, thread, group, is_refused } => {
                    directories.insert(handle, (dir, Sender { thread, group }, is_refused));
                }
                // The state that the release before saves has no openers.
                Record::OpenFile { handle, file } if Usage::of(handle) == Usage::List => {
                    directories.entry(handle).or_insert((file.ino, Sender::default(), false));
                }
                _ => {}
            }
        }

        let mut open = locked(&self.directories.open);
        open.crash_state = crash_state.clone();
        for (handle, (dir, opener, is_refused)) in directories {
            open.open(Instant::now(), handle, dir, opener);
            let is_its = |lock: &&FileLock| (lock.file.ino, lock.owner.id) == (dir, handle.0);
            if let Some(lock) = locks.iter().find(is_its) {
                // The next look finds its descriptor.
                open.set_lock(handle, LockState::Held(FileLock { handle: handle.0, ..*lock }, 0));
            } else if is_refused {
                open.set_lock(handle, LockState::Refused);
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

    /// Takes the locks of these directories for the cluster. Fails if another host has one on which
    /// the thread of this change relies.
    fn lock_for_cluster(
        &self,
        change: RequestId,
        thread: u32,
        due: &[Candidate],
    ) -> Result<(), OpError> {
        let Some(device) = self.lock_holders.device() else { return Ok(()) };
        let (holders, cost) = processor_time(|| holders::find(thread, due, device));

        let mut result = Ok(());
        for holder in &holders {
            let handles = locked(&self.directories.open).handles_of(holder.lock.ino);
            let taken = self.take(change, holder, &handles);
            if holder.is_relied_on {
                result = result.and(taken);
            }
        }

        // Until its unlock, a refused handle counts as one with a lock, also after a crash.
        for candidate in due.iter().filter(|candidate| candidate.lock == LockState::Refused) {
            if holders.iter().all(|holder| holder.lock.ino != candidate.ino) {
                self.release(&cluster_lock(candidate, Kind::Shared, 0));
            }
        }

        locked(&self.directories.open).end_look(Instant::now(), due, cost);
        result
    }

    /// Takes the cluster's lock for a local one, through one of its directory's handles.
    fn take(
        &self,
        change: RequestId,
        holder: &Holder,
        handles: &[Candidate],
    ) -> Result<(), OpError> {
        let Some(candidate) = holder.handle(handles) else { return Ok(()) };
        let Candidate { handle, ino, lock: state, .. } = candidate;
        let kind = holder.lock.kind;
        if matches!(state, LockState::Held(lock, _) if lock.kind == kind) {
            return Ok(());
        }

        // The kernel has granted this lock, so those of this host that conflict with it have ended.
        for other in handles {
            if let LockState::Held(ended, _) = other.lock
                && [ended.kind, kind].contains(&Kind::Exclusive)
            {
                self.release(&ended);
            }
        }

        let lock = cluster_lock(&candidate, kind, holder.pid);
        let is_first = state != LockState::Refused;
        let timeout = if is_first && holder.is_relied_on { RELEASE_WAIT } else { Duration::ZERO };

        match self.try_lock(change, &lock, timeout) {
            Ok(()) => {
                let held = LockState::Held(lock, holder.lock.descriptor);
                locked(&self.directories.open).set_lock(handle, held);
                self.directories.want(Job::ReleaseLocks);
                Ok(())
            }
            // The directory was closed meanwhile, or is lost, which the rejoin has judged.
            Err(OpError::BadHandle | OpError::Io) => Ok(()),
            Err(error) => {
                locked(&self.directories.open).set_lock(handle, LockState::Refused);
                if error == OpError::Again && is_first {
                    warn(&refusal(holder.pid, ino));
                }
                Err(if error == OpError::Again { OpError::Busy } else { error })
            }
        }
    }

    fn try_lock(
        &self,
        change: RequestId,
        lock: &FileLock,
        timeout: Duration,
    ) -> Result<(), OpError> {
        let polling = Polling::start(timeout, RETRY_PAUSE);
        loop {
            match self.call_lock(LockCommand::Try, lock, Some(change)) {
                Err(OpError::Again) if !self.is_killed(change) && polling.pause() => {}
                result => return result.map(drop),
            }
        }
    }

    fn release(&self, lock: &FileLock) {
        // An error means that the lock has ended anyway.
        let _ = self.call_lock(LockCommand::Unlock, lock, None);
        locked(&self.directories.open).set_lock(Handle(lock.handle), LockState::NotSeen);
    }

    /// Releases the cluster's locks whose local ones have ended, or have changed their mode.
    pub(super) fn release_directory_locks(&self) -> Run {
        let mut run = Run::default();
        let Some(device) = self.lock_holders.device() else {
            return Run { must_repeat: true, ..run };
        };

        let held = Vec::from_iter(locked(&self.directories.open).held());
        for (lock, descriptor) in held {
            let (holder, cost) = processor_time(|| holders::follow(&lock, descriptor, device));
            run.cost += cost;
            match holder {
                Some((pid, found)) => {
                    let moved = LockState::Held(FileLock { pid, ..lock }, found);
                    let mut open = locked(&self.directories.open);
                    // Another holder on this host may have released it meanwhile.
                    if open.held().any(|held| held == (lock, descriptor)) {
                        open.set_lock(Handle(lock.handle), moved);
                    }
                    run.must_repeat = true;
                }
                None => self.release(&lock),
            }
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
