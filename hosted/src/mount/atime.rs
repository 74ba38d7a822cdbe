//! The queue of access time updates, which run beside the reads that cause them.
//!
//! # Invariants
//!
//! * Adding an update never waits. At most [`RUNNING_MAX`] occupy the client's request slots.
//! * An update's request id is odd. The kernel's are even.

use super::timed_queue::{Due, TimedQueue};
use outrider_core::client::op::{Caller, Op, Request, RequestId};
use outrider_core::format::Ino;
use outrider_core::format::item::Time;
use std::collections::BTreeMap;

const RUNNING_MAX: usize = 4;
/// Further updates are dropped.
const QUEUED_MAX: usize = 1 << 16;

/// An update that is to be submitted to the client.
pub(super) type Update<B> = (RequestId, Request<B>);

#[derive(Debug, Default)]
struct State {
    running: BTreeMap<RequestId, Ino>,
    /// The latest access of each inode.
    queued: BTreeMap<Ino, Time>,
    started: u64,
}

impl State {
    fn can_start(&self, ino: Ino) -> bool {
        self.running.len() < RUNNING_MAX && self.running.values().all(|other| *other != ino)
    }

    fn start<B>(&mut self, ino: Ino, now: Time) -> Update<B> {
        let id = RequestId(self.started << 1 | 1);
        self.started += 1;
        self.queued.remove(&ino);
        self.running.insert(id, ino);
        let caller = Caller::checked(0, 0, 0);
        (id, Request { caller, now, op: Op::UpdateAtime { ino }, buffer: None })
    }

    fn next_queued(&self) -> Option<(Ino, Time)> {
        let mut first = self.queued.iter().take(RUNNING_MAX);
        first.find(|(ino, _)| self.can_start(**ino)).map(|(ino, time)| (*ino, *time))
    }
}

/// Updates that are running or queued.
#[derive(Debug, Default)]
pub(super) struct AtimeQueue(TimedQueue<State>);

impl AtimeQueue {
    /// Records an access. Returns the update if the caller is to submit it now.
    pub(super) fn add<B>(&self, ino: Ino, now: Time) -> Option<Update<B>> {
        let mut state = self.0.lock();
        if state.can_start(ino) {
            return Some(state.start(ino, now));
        }
        if state.queued.len() < QUEUED_MAX {
            state.queued.insert(ino, now);
        }
        None
    }

    /// Records the end of a request. Returns whether it was an update, which gets no reply.
    pub(super) fn finish(&self, id: RequestId) -> bool {
        if id.0 & 1 == 0 {
            return false;
        }
        let mut state = self.0.lock();
        let was_update = state.running.remove(&id).is_some();
        if !state.queued.is_empty() {
            self.0.wake();
        }
        was_update
    }

    /// Waits until a queued update can start. `None` once the queue is closed.
    pub(super) fn next<B>(&self) -> Option<Update<B>> {
        self.0.next(|state| match state.next_queued() {
            Some((ino, now)) => Due::Now(state.start(ino, now)),
            None => Due::Idle,
        })
    }

    /// Ends [`next`](Self::next). Queued updates are dropped.
    pub(super) fn close(&self) {
        self.0.close();
    }
}

#[cfg(test)]
mod tests {
    use super::{AtimeQueue, Ino, Op, QUEUED_MAX, RUNNING_MAX, RequestId, Time};

    #[test]
    fn updates_are_bounded_and_merged_per_inode() {
        let queue = AtimeQueue::default();
        let add = |ino, sec| queue.add::<()>(Ino(ino), Time { sec, nsec: 0 });
        let (first, _) = add(0, 1).unwrap();
        assert!(add(0, 2).is_none() && add(0, 3).is_none());
        let started = (1..2 * QUEUED_MAX as u64).filter_map(|ino| add(ino, 1)).count();
        assert_eq!((started + 1, queue.0.lock().queued.len()), (RUNNING_MAX, QUEUED_MAX));
        assert!(!queue.finish(RequestId(2)) && queue.finish(first));
        let (_, next) = queue.next::<()>().unwrap();
        assert_eq!((next.op, next.now.sec), (Op::UpdateAtime { ino: Ino(0) }, 3));
        queue.close();
        assert!(queue.next::<()>().is_none());
    }
}
