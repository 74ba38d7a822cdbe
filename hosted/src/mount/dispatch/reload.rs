//! Saving and restoring a mount's state: the client's, the open files, the records of the
//! kernel's caches, and the requests that wait for file locks or offline data.
//!
//! # Invariants
//!
//! * At a save no thread is reading, handling or answering a request, and none is invalidating.
//!   Nor can one begin to, so none is in a call that waits for this mount, and execve(2) can end
//!   them all.
//! * The only requests without a reply are those that wait for a file lock, and
//!   reads and opens that wait for offline data. The successor answers them.

use super::Dispatcher;
use super::pending::{Pending, RequestKind, Signal};
use crate::mount::coherence::Kernel;
use crate::mount::continuity::{CrashState, Record, State};
use crate::mount::node::MountNode;
use crate::platform::node::Handle;
use crate::sync::locked;
use outrider_core::client::node::Obstacle;
use outrider_core::client::op::RequestId;
use outrider_core::file_locks::client::LockCommand;
use outrider_hal::Instant;
use std::sync::atomic::Ordering;

/// The reason why the state cannot be saved now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Busy {
    /// The client is not ready, or requests are on their way to it or from it.
    Client(Obstacle),
    /// An invalidation is running. It may wait for a request that has not been read.
    Invalidating,
    /// An exported disk has not come to rest.
    Disks,
    /// A request that changes a file waits for offline data.
    Offline,
}

impl MountNode {
    /// Restores a node's part of a state; [`Dispatcher::restore`] takes the rest.
    /// The node has never been stepped. After an error it must be discarded.
    pub fn restore(
        &mut self,
        now: Instant,
        state: &State,
        crash_state: &CrashState,
    ) -> Result<(), String> {
        state.restore_client(|record| self.mount.restore(now, record))?;
        state.records.iter().for_each(|record| self.rejoin.restore(record));
        self.rejoin.set_crash_state(crash_state);
        self.mount.inodes_with_write_error().for_each(|ino| crash_state.note_change(ino));
        Ok(())
    }
}

impl Dispatcher<Handle<MountNode>> {
    /// Saves the state, if nothing is in progress, and calls `then` while nothing can change it.
    /// The readers must be [paused](crate::fuse::Replies::pause_reading), and so must the disks.
    pub fn save<R>(&self, then: impl FnOnce(&State) -> R) -> Result<R, Busy> {
        let Dispatcher {
            client,
            replies,
            kernel,
            pool,
            pending,
            waiters,
            coherence,
            failed_writes,
            directories,
            parked_locks,
            // They are saved beside the records.
            disks: _,
            // Without work when nothing is in progress.
            buffers: _,
            workers: _,
            queue: _,
            has_queued: _,
            starved: _,
            own_listing: _,
            is_step_owed: _,
            // A restore derives these.
            interrupts: _,
            has_locked: _,
            // These start again in the next program.
            this: _,
            fails_offline: _,
            clones_copies: _,
            atimes: _,
            filler: _,
            lock_holders: _,
            threads: _,
            failing: _,
            stats: _,
            data_log: _,
        } = self;
        let (Some(replies), Some(kernel)) = (replies.get(), kernel.get()) else {
            return Err(Busy::Client(Obstacle::Ended));
        };
        if self.drop_uncovered_pages() {
            return Err(Busy::Invalidating);
        }
        client.with(|client, _| {
            waiters.hold(|waiters| {
                let _held = pool.hold().ok_or(Busy::Invalidating)?;
                if let Some(obstacle) = client.save_obstacle() {
                    return Err(Busy::Client(obstacle));
                }
                if coherence.has_uncovered_pages() {
                    return Err(Busy::Invalidating);
                }
                let parked = parked_locks.lock();
                let mut state = State::default();
                let calls = client.file_lock_calls() + parked.len();
                let waiting = waiters.iter().map(|id| self.save_waiter(*id).ok_or(Busy::Offline));
                let waiting = waiting.collect::<Result<Vec<_>, _>>()?;
                if replies.unanswered() != Some(calls + waiters.len())
                    || !client.rejoin.is_at_rest()
                {
                    return Err(Busy::Client(Obstacle::Requests));
                }
                let sink = &mut |record| state.client.push(record);
                client.mount.save(sink).map_err(Busy::Client)?;
                let records = &mut state.records;
                client.rejoin.save(records);
                coherence.save(kernel.now(), records);
                failed_writes.save(records);
                for (&id, pending) in locked(pending).iter() {
                    if matches!(pending.kind, RequestKind::Lock) {
                        let has_signal = pending.signal != Signal::None;
                        records.push(Record::LockCall { id, thread: pending.pid, has_signal });
                    }
                }
                directories.save(records);
                // Last, because the successor submits them as it restores them.
                records.extend(parked.iter().map(|&(_, id, lock)| Record::ParkedLock {
                    request: (LockCommand::Wait, lock),
                    id,
                }));
                records.extend(waiting);
                Ok(then(&state))
            })
        })
    }

    /// Restores the rest of a state that [`MountNode::restore`] has accepted. Call it after
    /// [`attach`](Self::attach), and before any request or answer is handled.
    pub fn restore(&self, state: &State, crash_state: &CrashState) {
        self.coherence.set_crash_state(crash_state);
        let has_locks = self.client.with(|client, _| client.file_locks().next().is_some());
        self.has_locked.fetch_or(has_locks, Ordering::SeqCst);
        self.restore_directories(&state.records, crash_state);
        for record in &state.records {
            match *record {
                Record::LockCall { id, thread, has_signal } => {
                    self.expect_lock(id, thread, has_signal);
                }
                Record::FailedWrite { handle, thread } => self.failed_writes.add(handle, thread),
                Record::ParkedLock { request: (_, lock), id } => self.park_lock(id, &lock),
                Record::Waiter { .. } => self.restore_waiter(record),
                _ => self.coherence.restore(record),
            }
        }

        // These records come before those of their calls.
        for record in &state.records {
            if let Record::RepeatableLock { request: (_, lock), id } = *record
                && let Some(pending) = locked(&self.pending).get_mut(&id)
            {
                pending.awaited_lock = Some(Box::new(lock));
            }
        }
    }

    fn expect_lock(&self, id: RequestId, thread: u32, has_signal: bool) {
        let signal = if has_signal { Signal::Received } else { Signal::None };
        self.has_locked.store(true, Ordering::SeqCst);
        let pending = Pending { signal, ..Pending::new(thread, RequestKind::Lock, None) };
        locked(&self.pending).insert(id, pending);
        self.replies.get().into_iter().for_each(|replies| replies.expect_reply(id));
        if has_signal {
            self.interrupts.add(id, thread);
        }
    }

    /// Drops the pages that the kernel has cached under a process that has crashed. Does not block.
    pub fn drop_inherited_pages(&self) {
        self.coherence.lose_lease(true).into_iter().for_each(|action| self.defer(action));
    }
}
