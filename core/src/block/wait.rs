//! The block cache's wait queues and wakeups.
//!
//! # Invariants
//!
//! * A request waits for at most one thing, and is in at most one list.
//! * A request is in the wakeup `ring` at most once (`queued`), so the ring cannot overflow.
//! * The head of the `frames` queue is woken once (`signaled`) when there may be enough frames. It
//!   remains the head until it takes them, waits for something else, or is released.
//! * The head of the commit queue is the request with the oldest `commit_ticket`, and is woken in
//!   the same way. It keeps its ticket until it is served or released, even if it waits for
//!   something else in the meantime.

use super::{FrameId, Limits, RequestId};
use crate::arena::{Arena, ArenaFull};
use crate::error::Error;
use crate::format::btree::BlockRef;
use crate::list::{Link, Linked, List};

/// The resource that a request is waiting for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WaitingFor {
    /// Nothing in the cache.
    Nothing,
    /// The I/O of this frame.
    Block(FrameId),
    /// This many idle frames.
    Frames(u32),
    /// A commit with room.
    Commit,
}

/// The wait state of one request.
#[derive(Debug, Clone, Copy)]
pub(super) struct Waiter {
    pub(super) request: RequestId,
    pub(super) waiting_for: WaitingFor,
    /// The request is the head of the frame queue, has been woken, and has not retried yet.
    signaled: bool,
    /// A wakeup is pending. `queued` is true while the request is in the ring.
    woken: bool,
    queued: bool,
    link: Link,
    /// Sequence number of the request's first shortage of frames; 0 if it had none.
    ticket: u64,
    /// Sequence number of the request's first failure to fit in a commit; 0 if it had none. Kept
    /// during waits for blocks and frames, until the request is served.
    commit_ticket: u64,
    commit_signaled: bool,
    /// The error from the read that the request waited for.
    failure: Option<(BlockRef, Error)>,
}

#[cfg(test)]
impl Waiter {
    pub(super) fn is_signaled(&self) -> bool {
        self.signaled
    }
}

impl Linked for Waiter {
    fn link(&self) -> &Link {
        &self.link
    }

    fn link_mut(&mut self) -> &mut Link {
        &mut self.link
    }
}

/// One waiter for each request that may be in flight.
pub(super) struct Waiters<'m> {
    pub(super) table: &'m mut [Waiter],
    pub(super) frames: List,
    /// Number of requests with a commit ticket.
    commit_tickets: u32,
    ring: &'m mut [u32],
    ring_at: usize,
    ring_len: usize,
    tickets: u64,
    /// The request that keeps its pins while it waits for frames.
    pub(super) senior: Option<u32>,
}

impl<'m> Waiters<'m> {
    pub(super) fn carve(arena: &mut Arena<'m>, limits: &Limits) -> Result<Waiters<'m>, ArenaFull> {
        let waiter = |index| Waiter {
            request: RequestId { index, generation: 0 },
            waiting_for: WaitingFor::Nothing,
            signaled: false,
            woken: false,
            queued: false,
            link: Link::FREE,
            ticket: 0,
            commit_ticket: 0,
            commit_signaled: false,
            failure: None,
        };
        Ok(Waiters {
            table: arena.slice(limits.requests, waiter)?,
            frames: List::EMPTY,
            commit_tickets: 0,
            ring: arena.slice(limits.requests, |_| 0)?,
            ring_at: 0,
            ring_len: 0,
            tickets: 0,
            senior: None,
        })
    }

    pub(super) fn waiter(&mut self, request: RequestId) -> &mut Waiter {
        let waiter = &mut self.table[request.index as usize];
        if waiter.request != request {
            assert!(
                waiter.waiting_for == WaitingFor::Nothing,
                "the previous request was not released"
            );
            waiter.request = request;
        }
        waiter
    }

    /// Queues a wakeup for the request.
    pub(super) fn wake(&mut self, index: u32) {
        let waiter = &mut self.table[index as usize];
        waiter.woken = true;
        if !core::mem::replace(&mut waiter.queued, true) {
            let at = (self.ring_at + self.ring_len) % self.ring.len();
            self.ring[at] = index;
            self.ring_len += 1;
        }
    }

    pub(super) fn poll_wake(&mut self) -> Option<RequestId> {
        while self.ring_len > 0 {
            let waiter = &mut self.table[self.ring[self.ring_at] as usize];
            self.ring_at = (self.ring_at + 1) % self.ring.len();
            self.ring_len -= 1;
            waiter.queued = false;
            if core::mem::take(&mut waiter.woken) {
                return Some(waiter.request);
            }
        }
        None
    }

    /// Wakes all requests in a frame's wait list, and passes them the I/O's error, if any.
    pub(super) fn wake_all(&mut self, list: &mut List, failure: Option<(BlockRef, Error)>) {
        while let Some(index) = list.pop_front(self.table) {
            let waiter = &mut self.table[index as usize];
            waiter.waiting_for = WaitingFor::Nothing;
            waiter.failure = failure;
            self.wake(index);
        }
    }

    /// Takes the error from the read of `at` that this request waited for. It is returned only
    /// once.
    pub(super) fn take_failure(&mut self, request: RequestId, at: BlockRef) -> Option<Error> {
        let waiter = self.waiter(request);
        let (of, error) = waiter.failure?;
        if of != at {
            return None;
        }
        waiter.failure = None;
        Some(error)
    }

    /// Makes the request wait for `waiting_for`. It must have left its previous queue, unless it
    /// stays in the same one, where it keeps its position.
    pub(super) fn put(
        &mut self,
        request: RequestId,
        waiting_for: WaitingFor,
        list: Option<&mut List>,
    ) {
        let index = request.index;
        let waiter = self.waiter(request);
        (waiter.signaled, waiter.woken, waiter.failure) = (false, false, None);
        let before = core::mem::replace(&mut waiter.waiting_for, waiting_for);
        match (before, waiting_for) {
            (WaitingFor::Frames(_), WaitingFor::Frames(_)) => {}
            (_, WaitingFor::Frames(_)) => self.frames.push_back(self.table, index),
            (_, WaitingFor::Block(_)) => {
                list.expect("a block wait needs the frame's wait list")
                    .push_back(self.table, index);
            }
            (_, WaitingFor::Nothing | WaitingFor::Commit) => {}
        }
    }

    /// Moves a request to the head of the frame queue.
    pub(super) fn promote(&mut self, index: u32) {
        self.frames.remove(self.table, index);
        self.frames.push_front(self.table, index);
    }

    /// Removes the request from the frame queue.
    pub(super) fn leave_frames(&mut self, request: RequestId) {
        self.frames.remove(self.table, request.index);
        let waiter = self.waiter(request);
        (waiter.waiting_for, waiter.signaled) = (WaitingFor::Nothing, false);
    }

    /// Clears the request's pending wakeup, its read error, and its frame ticket.
    pub(super) fn clear_wakeup(&mut self, request: RequestId) {
        let waiter = self.waiter(request);
        (waiter.woken, waiter.failure, waiter.ticket) = (false, None, 0);
    }

    /// Wakes the head of the frame queue if enough frames are idle.
    pub(super) fn wake_frame_waiter(&mut self, idle: u32) {
        let Some(index) = self.frames.front() else { return };
        let waiter = &mut self.table[index as usize];
        if matches!(waiter.waiting_for, WaitingFor::Frames(want) if want <= idle)
            && !waiter.signaled
        {
            waiter.signaled = true;
            self.wake(index);
        }
    }

    /// Returns true if any request is waiting for a commit.
    pub(super) fn wants_commit(&self) -> bool {
        self.commit_tickets > 0
    }

    /// Returns the request with the oldest commit ticket.
    pub(super) fn first_for_commit(&self) -> Option<u32> {
        if self.commit_tickets == 0 {
            return None;
        }
        let tickets = self.table.iter().enumerate().filter(|(_, waiter)| waiter.commit_ticket > 0);
        tickets.min_by_key(|(_, waiter)| waiter.commit_ticket).map(|(at, _)| at as u32)
    }

    /// Makes the request wait for a commit. It keeps its ticket if it has one.
    pub(super) fn put_for_commit(&mut self, request: RequestId) {
        self.put(request, WaitingFor::Commit, None);
        self.tickets += 1;
        let ticket = self.tickets;
        let waiter = self.waiter(request);
        waiter.commit_signaled = false;
        if waiter.commit_ticket == 0 {
            waiter.commit_ticket = ticket;
            self.commit_tickets += 1;
        }
    }

    /// Removes the request's commit ticket. Returns true if it had one.
    pub(super) fn leave_commit(&mut self, request: RequestId) -> bool {
        let waiter = self.waiter(request);
        waiter.commit_signaled = false;
        let had = core::mem::take(&mut waiter.commit_ticket) > 0;
        self.commit_tickets -= u32::from(had);
        had
    }

    /// Wakes the head of the commit queue.
    pub(super) fn wake_commit_waiter(&mut self) {
        let Some(index) = self.first_for_commit() else { return };
        let waiter = &mut self.table[index as usize];
        if !core::mem::replace(&mut waiter.commit_signaled, true)
            && waiter.waiting_for == WaitingFor::Commit
        {
            waiter.waiting_for = WaitingFor::Nothing;
            self.wake(index);
        }
    }

    /// Gives the request a frame ticket if it has none. Returns true if it is the senior.
    pub(super) fn is_senior(&mut self, request: RequestId) -> bool {
        if self.waiter(request).ticket == 0 {
            self.tickets += 1;
            self.waiter(request).ticket = self.tickets;
        }
        *self.senior.get_or_insert(request.index) == request.index
    }

    /// Makes the request with the oldest frame ticket the senior.
    pub(super) fn choose_senior(&mut self) {
        let tickets = self.table.iter().enumerate().filter(|(_, waiter)| waiter.ticket > 0);
        self.senior = tickets.min_by_key(|(_, waiter)| waiter.ticket).map(|(at, _)| at as u32);
        if let Some(index) = self.senior
            && matches!(self.table[index as usize].waiting_for, WaitingFor::Frames(_))
        {
            self.promote(index);
        }
    }
}
