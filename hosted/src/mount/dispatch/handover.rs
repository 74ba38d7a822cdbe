//! Handover of a mount's state to another process: the core's, the open files, the records of the
//! kernel's caches, and the requests that wait for file locks or offline data.
//!
//! # Invariants
//!
//! * At an export no thread is reading, handling or answering a request, and none is invalidating.
//!   Nor can one begin to, so none is in a call that waits for this mount, and execve(2) can end
//!   them all.
//! * The only requests without a reply are those that wait in the core for a file lock, and
//!   reads and opens that wait for offline data. The successor answers them.

use super::Dispatcher;
use super::offline::Inherited;
use super::pending::{Pending, RequestKind, Signal};
use crate::mount::client::Client;
use crate::mount::coherence::{Coherence, Kernel};
use crate::mount::mirror::Mirror;
use crate::mount::state::State;
use crate::platform::node::Handle;
use crate::sync::locked;
use outrider_core::client::mount::Obstacle;
use outrider_core::client::op::{Handle as OpenFile, RequestId};
use outrider_core::format::handover::{ImportError, Tag, known, narrow};
use outrider_hal::Instant;
use std::sync::atomic::Ordering;

/// The reason why the state cannot be exported now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Busy {
    /// The core is not ready, or requests are on their way to it or from it.
    Core(Obstacle),
    /// An invalidation is running. It may wait for a request that has not been read.
    Invalidating,
    /// A request that changes a file waits for offline data.
    Offline,
}

/// A record of the dispatcher's own.
enum Own {
    LockCall(RequestId, u32, Signal),
    FailedWrite(OpenFile, u32),
    Waiter(Box<Inherited>),
}

impl Own {
    fn parse(tag: Tag, fields: &[u64]) -> Result<Option<Own>, ImportError> {
        Ok(match tag {
            Tag::LockCall => {
                let [id, thread, has_signal] = known(fields)?;
                let signal = if has_signal == 0 { Signal::None } else { Signal::Received };
                Some(Own::LockCall(RequestId(id), narrow(thread)?, signal))
            }
            Tag::FailedWrite => {
                let [handle, thread] = known(fields)?;
                Some(Own::FailedWrite(OpenFile(handle), narrow(thread)?))
            }
            Tag::Waiter => Some(Own::Waiter(Box::new(Inherited::parse(fields)?))),
            _ => None,
        })
    }
}

impl Client {
    /// Imports a node's part of a state, and checks the rest, which [`Dispatcher::import`] takes.
    /// The node has never been stepped. After an error it must be discarded.
    pub fn import(&mut self, now: Instant, state: &State, mirror: &Mirror) -> Result<(), String> {
        let scratch = Coherence::default();
        state.import(|tag, fields| {
            let is_taken = self.rejoin.import(tag, fields)?
                || scratch.import(tag, fields)?
                || Own::parse(tag, fields)?.is_some();
            if is_taken { Ok(()) } else { self.mount.import(now, tag, fields) }
        })?;
        self.rejoin.set_mirror(mirror);
        Ok(())
    }
}

impl Dispatcher<Handle<Client>> {
    /// Exports the state, if nothing is in progress, and calls `then` while nothing can change it.
    /// The readers must be [paused](crate::fuse::Replies::pause_reading).
    pub fn export<R>(&self, then: impl FnOnce(&State) -> R) -> Result<R, Busy> {
        let (Some(replies), Some(kernel)) = (self.replies.get(), self.kernel.get()) else {
            return Err(Busy::Core(Obstacle::Ended));
        };
        self.core.with(|client, _| {
            self.waiters.hold(|waiters| {
                let _held = self.pool.hold().ok_or(Busy::Invalidating)?;
                client.handover_obstacle().map_or(Ok(()), |obstacle| Err(Busy::Core(obstacle)))?;
                let (mut state, calls) = (State::default(), client.file_lock_calls());
                let mut inherited = Vec::new();
                for id in waiters {
                    let is_direct = replies.is_direct(*id);
                    let pending = locked(&self.pending);
                    let fields =
                        pending.get(id).and_then(|it| Inherited::fields(*id, it, is_direct));
                    inherited.push(fields.ok_or(Busy::Offline)?);
                }
                if replies.unanswered() != Some(calls + waiters.len())
                    || !client.rejoin.is_at_rest()
                {
                    return Err(Busy::Core(Obstacle::Requests));
                }
                let sink = &mut |tag, fields: &[u64]| state.push(tag, fields);
                client.mount.export(sink).map_err(Busy::Core)?;
                client.rejoin.export(sink);
                self.coherence.export(kernel.now(), sink);
                self.failed_writes.export(sink);
                for (id, pending) in locked(&self.pending).iter() {
                    if matches!(pending.kind, RequestKind::Lock) {
                        let has_signal = pending.signal != Signal::None;
                        sink(Tag::LockCall, &[id.0, pending.pid.into(), has_signal.into()]);
                    }
                }
                // Last, because the successor submits them as it imports them.
                inherited.iter().for_each(|fields| sink(Tag::Waiter, fields));
                Ok(then(&state))
            })
        })
    }

    /// Imports the rest of a state that [`Client::import`] has accepted. Call it after
    /// [`attach`](Self::attach), and before any request or answer is handled.
    pub fn import(&self, state: &State, mirror: &Mirror) {
        self.coherence.set_mirror(mirror);
        // An error would have occurred in the check.
        let _ = state.import(|tag, fields| {
            self.has_locked.fetch_or(tag == Tag::FileLock, Ordering::SeqCst);
            match Own::parse(tag, fields)? {
                Some(Own::LockCall(id, thread, signal)) => self.expect_lock(id, thread, signal),
                Some(Own::FailedWrite(handle, thread)) => self.failed_writes.add(handle, thread),
                Some(Own::Waiter(waiter)) => self.inherit(*waiter),
                None => drop(self.coherence.import(tag, fields)?),
            }
            Ok(())
        });
    }

    fn expect_lock(&self, id: RequestId, thread: u32, signal: Signal) {
        self.has_locked.store(true, Ordering::SeqCst);
        let pending = Pending { signal, ..Pending::new(thread, RequestKind::Lock, None) };
        locked(&self.pending).insert(id, pending);
        self.replies.get().into_iter().for_each(|replies| replies.expect_reply(id));
        if signal != Signal::None {
            self.interrupts.add(id, thread);
        }
    }

    /// Drops the pages that the kernel has cached under a process that has crashed. Does not block.
    pub fn drop_inherited_pages(&self) {
        self.coherence.lose_lease(true).into_iter().for_each(|action| self.defer(action));
    }
}
