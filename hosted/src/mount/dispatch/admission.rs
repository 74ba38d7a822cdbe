//! Admission of requests to the client, and the queue for those that find no slot there.
//!
//! The client gives each user a share of its slots, so each user has a separate queue here. A user
//! at the limit delays no other user's requests.
//!
//! # Invariants
//!
//! * `Dispatcher::has_queued` is set under the client's lock when the client rejects a request, and
//!   cleared under the queue's lock when that is empty. So a thread that has freed a slot and finds
//!   it clear has nothing to admit, and need not wait for the queue's lock.

use super::pending::{Repeat, Signal};
use super::{Answers, Client, ClientHandle, Dispatcher};
use crate::fuse::Buffer;
use crate::mount::buffers::PoolBuf;
use crate::sync::locked;
use outrider_core::client::node::MountState;
use outrider_core::client::op::{Op, OpBuffer, OpError, Request, RequestId, WriteAt};
use std::collections::BTreeMap;
use std::sync::atomic::Ordering::SeqCst;

/// A request that waits for admission.
pub(super) struct Waiting {
    pub(super) id: RequestId,
    pub(super) request: Request<Buffer>,
}

/// The priority of a request. The client keeps a slot for those that page invalidation waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    /// Only the client knows which truncations may have that slot, so each is offered.
    Resizes,
    WritesPages,
    Other,
}

/// A position in the queue: rank, user, and order of arrival.
type Place = (Rank, u32, u64);

/// The requests that wait for a slot.
#[derive(Default)]
pub(super) struct Queue {
    waiting: BTreeMap<Place, Waiting>,
    places: BTreeMap<RequestId, Place>,
    arrivals: u64,
}

impl Queue {
    fn push(&mut self, waiting: Waiting) {
        let rank = match &waiting.request.op {
            Op::Setattr { set, .. } if set.size.is_some() => Rank::Resizes,
            Op::Write { at: WriteAt::Mapped(_), .. } => Rank::WritesPages,
            _ => Rank::Other,
        };
        self.arrivals += 1;
        let place = (rank, waiting.request.caller.uid, self.arrivals);
        self.places.insert(waiting.id, place);
        self.waiting.insert(place, waiting);
    }

    /// Offers each user's requests in order, up to the first that `offer` returns.
    fn offer(&mut self, mut offer: impl FnMut(Waiting) -> Option<Waiting>) {
        let mut from = (Rank::Resizes, 0, 0);
        while let Some((&place @ (rank, user, arrival), _)) = self.waiting.range(from..).next() {
            let waiting = self.waiting.remove(&place).expect("it was just found");
            let id = waiting.id;
            from = (rank, user, arrival + 1);
            match offer(waiting) {
                None => _ = self.places.remove(&id),
                Some(waiting) => {
                    self.waiting.insert(place, waiting);
                    if rank != Rank::Resizes {
                        from = (rank, user, u64::MAX);
                    }
                }
            }
        }
    }

    /// Removes a request; returns whether it was queued.
    pub(super) fn remove(&mut self, id: RequestId) -> bool {
        self.places.remove(&id).and_then(|place| self.waiting.remove(&place)).is_some()
    }

    /// Removes all requests but those that close a file, which the kernel never repeats.
    pub(super) fn drain_unless_closing(&mut self) -> Vec<RequestId> {
        let closes = |op: &Op| matches!(op, Op::Release { .. } | Op::Releasedir { .. });
        let ending = self.waiting.values().filter(|waiting| !closes(&waiting.request.op));
        let mut ids: Vec<RequestId> = ending.map(|waiting| waiting.id).collect();
        ids.retain(|id| self.remove(*id));
        ids
    }
}

/// The result of submitting a request.
#[expect(clippy::large_enum_variant, reason = "it is passed on at once, and never kept")]
enum Submitted {
    Taken,
    /// It fails with this error. The buffer is to be freed.
    Refused(RequestId, OpError, Option<OpBuffer<PoolBuf>>),
    /// It must wait for a slot. The buffer is to be freed.
    Full(Waiting, Option<OpBuffer<PoolBuf>>),
}

impl<H: ClientHandle> Dispatcher<H> {
    /// Submits queued requests while the client accepts them, and then `new`.
    pub(super) fn admit(&self, new: Option<Waiting>) -> Answers {
        let mut answers = Answers::new();
        if new.is_none() && !self.has_queued.load(SeqCst) {
            return answers;
        }
        let (mut refused, mut unused) = (Vec::new(), Vec::new());
        let mut offer = |waiting| match self.submit(waiting, &mut answers) {
            Submitted::Taken => None,
            Submitted::Refused(id, error, op_buffer) => {
                refused.push((id, error, op_buffer));
                None
            }
            Submitted::Full(waiting, op_buffer) => {
                self.stats.note_queued();
                unused.extend(op_buffer);
                Some(waiting)
            }
        };
        let mut queue = locked(&self.queue);
        if queue.waiting.is_empty() {
            new.and_then(offer).into_iter().for_each(|waiting| queue.push(waiting));
        } else {
            new.into_iter().for_each(|waiting| queue.push(waiting));
            queue.offer(&mut offer);
        }
        self.has_queued.store(!queue.waiting.is_empty(), SeqCst);
        drop(queue);
        unused.into_iter().for_each(|op_buffer| self.release_buffer(op_buffer.buf));
        for (id, error, op_buffer) in refused {
            self.fail(id, error, op_buffer);
        }
        answers
    }

    fn submit(&self, waiting: Waiting, answers: &mut Answers) -> Submitted {
        let Waiting { id, request } = waiting;
        match locked(&self.pending).get_mut(&id).filter(|pending| pending.signal != Signal::Fatal) {
            Some(pending) => {
                pending.repeat = pending.repeat.take().or_else(|| Repeat::of(&request));
            }
            None => return Submitted::Refused(id, OpError::Interrupted, None),
        }
        let buffer = self.alloc_op_buffer(&request);
        let Request { caller, now: time, op, buffer: payload } = request;
        let request = Request { caller, now: time, op, buffer };
        let ((refused, state), produced) = self.run_request(|client, now| {
            let refused = client.submit(now, id, request).err();
            if refused.is_some() {
                self.has_queued.store(true, SeqCst);
            }
            (refused, client.state())
        });
        if answers.is_empty() {
            *answers = produced;
        } else {
            answers.extend(produced);
        }
        let Some(Request { caller, now, op, buffer }) = refused else { return Submitted::Taken };
        match state {
            MountState::Joining | MountState::Mounted | MountState::Suspended => {
                let request = Request { caller, now, op, buffer: payload };
                Submitted::Full(Waiting { id, request }, buffer)
            }
            MountState::Leaving | MountState::Left | MountState::Evicted | MountState::Refused => {
                Submitted::Refused(id, OpError::Io, buffer)
            }
        }
    }

    /// Allocates the buffer that the client gets with a request, and copies the payload into it.
    fn alloc_op_buffer(&self, request: &Request<Buffer>) -> Option<OpBuffer<PoolBuf>> {
        let OpBuffer { buf, len } = request.buffer.as_ref()?;
        let pooled = match request.op {
            // The client never sees file data.
            Op::Write { .. } => return None,
            // Each listed entry counts as a lookup, so the listing must fit the kernel's buffer.
            Op::Readdir { .. } => self.buffers.alloc_for_client_within(buf.len()),
            _ => self.buffers.alloc_for_client(buf.len()),
        };
        pooled[..*len].copy_from_slice(&buf[..*len]);
        Some(OpBuffer { buf: pooled, len: *len })
    }
}

#[cfg(test)]
mod tests {
    use super::{Op, Queue, Request, RequestId, Waiting};
    use outrider_core::client::op::Caller;
    use outrider_core::format::item::Time;

    #[test]
    fn user_without_slots_does_not_block_other_users() {
        let mut queue = Queue::default();
        for (id, user) in [(1, 7), (2, 7), (3, 8), (4, 7), (5, 0), (6, 8)] {
            let caller = Caller::new(user, 0, 0);
            let request = Request {
                caller,
                now: Time::default(),
                op: Op::Statfs { ino: outrider_core::client::fs::ROOT },
                buffer: None,
            };
            queue.push(Waiting { id: RequestId(id), request });
        }
        let mut offered = Vec::new();
        queue.offer(|waiting| {
            offered.push(waiting.id.0);
            (waiting.request.caller.uid == 7).then_some(waiting)
        });
        assert_eq!(offered, [5, 1, 3, 6]);
        assert!(queue.remove(RequestId(2)) && !queue.remove(RequestId(3)));
        assert_eq!(queue.drain_unless_closing(), [1, 4].map(RequestId));
    }
}
