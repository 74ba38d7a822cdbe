//! One end of a session: sequence numbers, retransmission, and validation of received messages.
//!
//! ```text
//! own request:      request -> queued -> (sent, resent) -> its answer is taken -> dropped
//!   its answer:     offered -> taken -> recorded -> acknowledged, in order
//! peer's request:   offered -> taken -> recorded -> acknowledged, in order
//!                   -> answered (which also records it, if necessary)
//!   its answer:     answer -> queued -> (sent, resent) -> acknowledged -> dropped
//! ```
//!
//! # Invariants
//!
//! * `received` is the sequence number of the last message taken. Only message `received + 1` can
//!   be taken. A lower number is a duplicate, and a higher one is a protocol violation.
//! * `acked <= sent <= sent_max <= queue.last`. These are the last message acknowledged by the
//!   peer, the last sent on this connection or known to be taken, the last sent on any connection,
//!   and the last queued.
//! * All messages up to [`ack`](Session::ack) are recorded. A message recorded out of order is not
//!   acknowledged until the earlier ones are recorded.
//! * The window holds at most `own_requests_max` requests of the shared kinds and one of each other
//!   kind. A request is in the window from [`request`](Session::request) until its answer is
//!   acknowledged.
//! * `epoch` increases whenever the sequence numbers restart. Tickets of an earlier epoch have no
//!   effect.

use super::resend_queue::{QueuedMessage, ResendQueue};
use super::{End, ProtocolViolation};
use crate::arena::{Arena, ArenaFull};
use crate::format::wire::message::{Outcome, Payload, Side};
use crate::format::wire::{Frame, Kind, Malformed, Message, Part, Party, Window};
use crate::mutant;
use core::marker::PhantomData;

/// Maximum number of answers that wait for another frame.
const DELAYED_ANSWERS_MAX: usize = 4;

/// The sizes of a session's shared windows. The greeting fails if one end's `own_requests_max`
/// exceeds the other's `peer_requests_max`.
///
/// A full window makes its owner wait for an answer, so no request in the shared window may wait
/// for a later one. Lock messages are answered as soon as they are taken, whatever their outcome,
/// and the others as soon as the server has looked up the result. A window therefore limits only
/// the number of requests in flight. Further requests wait in the owner, in an order of its choice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SessionLimits {
    /// Maximum number of this end's requests whose answers are not yet acknowledged.
    pub own_requests_max: u16,
    /// Maximum number of the peer's requests whose answers are not yet acknowledged.
    pub peer_requests_max: u16,
}

/// Identifies a request among those of its sender.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// The reason why a request was not sent. The caller keeps the request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NotSent {
    /// The window is full. An answer must be taken and recorded first; for a farewell, all answers.
    Full,
    /// A farewell was sent, and no request may follow it.
    Leaving,
    /// There is no such session.
    NotConnected,
}

/// The ticket's request can no longer be answered, and needs no answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stale;

/// A handle to a message that was taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub struct Ticket {
    epoch: u32,
    seq: u64,
    request: u64,
    kind: Kind,
    answer: bool,
}

impl Ticket {
    /// Returns the id of the request that was taken, or whose answer was taken.
    #[must_use]
    pub fn request(&self) -> RequestId {
        RequestId(self.request)
    }

    /// Returns the message's kind.
    #[must_use]
    pub fn kind(&self) -> Kind {
        self.kind
    }
}

/// A message offered to the owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Incoming<'p, P: Side> {
    /// A request from the peer.
    Request(P::Request<'p>),
    /// The peer's answer to this request.
    Answer(RequestId, Outcome<P::Answer<'p>>),
}

/// The action to take for a received frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// Ignore it: it is a pure acknowledgement or a duplicate.
    Skip,
    /// Offer it to the owner.
    Offer,
}

/// A taken message that is still outstanding: an unanswered request, or any message that is not yet
/// acknowledged.
#[derive(Debug, Clone, Copy)]
struct Taken {
    seq: u64,
    kind: Kind,
    answer: bool,
    recorded: bool,
}

/// A memory pool for a number of sessions.
pub(super) struct Sessions<'m> {
    space: &'m mut [u8],
    entries: &'m mut [QueuedMessage],
    taken: &'m mut [Taken],
    limits: SessionLimits,
}

impl<'m> Sessions<'m> {
    /// Carves memory for `count` sessions of this party.
    pub(super) fn carve<S: Side>(
        arena: &mut Arena<'m>,
        limits: SessionLimits,
        count: u32,
    ) -> Result<Sessions<'m>, ArenaFull> {
        let (messages, bytes) = capacity::<S>(limits);
        let none = Taken { seq: 0, kind: Kind::ALL[0], answer: false, recorded: true };
        let all = |each: u32| each.checked_mul(count).ok_or(ArenaFull);
        Ok(Sessions {
            space: arena.slice(all(bytes)?, |_| 0)?,
            entries: arena.slice(all(messages)?, |_| QueuedMessage::NONE)?,
            taken: arena.slice(all(messages)?, |_| none)?,
            limits,
        })
    }

    /// Takes the next session from the pool.
    pub(super) fn next<S: Side>(&mut self) -> Session<'m, S> {
        let (messages, bytes) = capacity::<S>(self.limits);
        let entries = portion(&mut self.entries, messages);
        Session {
            queue: ResendQueue::new(portion(&mut self.space, bytes), entries),
            taken: portion(&mut self.taken, messages),
            taken_len: 0,
            limits: self.limits,
            epoch: 0,
            acked: 0,
            sent: 0,
            sent_max: 0,
            received: 0,
            request_last: 0,
            peer_request_last: 0,
            side: PhantomData,
        }
    }
}

/// One end of a session.
pub(super) struct Session<'m, S: Side> {
    queue: ResendQueue<'m>,
    taken: &'m mut [Taken],
    taken_len: usize,
    limits: SessionLimits,
    epoch: u32,
    acked: u64,
    sent: u64,
    /// The highest sequence number sent on any connection.
    sent_max: u64,
    received: u64,
    /// Id of the last request made.
    request_last: u64,
    /// Id of the last request taken.
    peer_request_last: u64,
    side: PhantomData<S>,
}

impl<'m, S: Side> Session<'m, S> {
    /// Discards all state, to start a session with another peer.
    pub(super) fn clear(&mut self) {
        self.queue.clear();
        self.request_last = 0;
        self.renew();
    }

    /// Restarts the session with a new server. Requests are kept and resent from sequence number 1,
    /// except those that are valid for one term only. Answers are dropped, because the new server
    /// did not send their requests.
    pub(super) fn renew(&mut self) {
        self.queue.retain(|kept| kept.part == Part::Request && !kept.kind.is_term_scoped());
        self.queue.renumber_after(0);
        self.taken_len = 0;
        self.epoch += 1;
        self.acked = 0;
        self.sent = 0;
        self.sent_max = 0;
        self.received = 0;
        self.peer_request_last = 0;
    }

    /// The last message sent and received, and the last request made and received. `None` unless
    /// these are the whole state: every message is answered and acknowledged.
    pub(super) fn numbers(&self) -> Option<[u64; 4]> {
        let last = self.queue.last();
        (self.resend_queue_len() == 0 && self.taken_len == 0 && self.acked == last).then_some([
            last,
            self.received,
            self.request_last,
            self.peer_request_last,
        ])
    }

    /// Makes an unused session continue from another's [`numbers`](Self::numbers).
    pub(super) fn continue_from(&mut self, [last, received, request, peer_request]: [u64; 4]) {
        self.queue.continue_from(last);
        (self.acked, self.sent, self.sent_max, self.received) = (last, last, last, received);
        (self.request_last, self.peer_request_last) = (request, peer_request);
    }

    /// Resumes on a new connection. The peer has taken all messages up to `taken`.
    pub(super) fn resume(&mut self, taken: u64) -> Result<(), ProtocolViolation> {
        if taken < self.acked || taken > self.sent_max {
            return Err(ProtocolViolation::Resume);
        }
        self.sent = taken;
        Ok(())
    }

    pub(super) fn limits(&self) -> SessionLimits {
        self.limits
    }

    /// Returns the sequence number of the last message taken.
    pub(super) fn received(&self) -> u64 {
        self.received
    }

    /// Returns the cumulative acknowledgement: all messages up to this number are recorded.
    pub(super) fn ack(&self) -> u64 {
        let open = self.taken().iter().filter(|taken| !taken.recorded);
        open.map(|taken| taken.seq - 1).min().unwrap_or(self.received)
    }

    /// Returns the number of messages kept for retransmission.
    pub(super) fn resend_queue_len(&self) -> usize {
        self.queue.entries().len()
    }

    /// Returns true if a farewell is outstanding.
    pub(super) fn is_leaving(&self) -> bool {
        self.own_window().any(Kind::is_last)
    }

    /// Checks that the window has room for a request of this kind.
    pub(super) fn can_request(&self, kind: Kind) -> Result<(), NotSent> {
        if self.is_leaving() {
            return Err(NotSent::Leaving);
        }
        match fits(self.own_window(), kind, self.limits.own_requests_max) {
            true => Ok(()),
            false => Err(NotSent::Full),
        }
    }

    /// Queues a request, to be sent when there is a connection.
    pub(super) fn request(&mut self, request: &S::Request<'_>) -> Result<RequestId, NotSent> {
        let kind = request.kind();
        self.can_request(kind)?;
        self.request_last += 1;
        self.queue.append(self.request_last, kind, Part::Request, Some(request));
        Ok(RequestId(self.request_last))
    }

    /// Queues the answer to a taken request, to be sent when there is a connection.
    ///
    /// # Panics
    ///
    /// If the request was already answered, or the answer is of a different kind.
    pub(super) fn answer(
        &mut self,
        ticket: Ticket,
        outcome: &Outcome<S::Answer<'_>>,
    ) -> Result<(), Stale> {
        assert!(!ticket.answer, "an answer cannot be answered");
        if ticket.epoch != self.epoch {
            return Err(Stale);
        }
        let open = self.taken().iter().position(|taken| taken.seq == ticket.seq);
        let index = open.expect("a request is answered once");
        let answer = outcome.answer();
        assert!(
            answer.is_none_or(|answer| answer.kind() == ticket.kind),
            "answer of the wrong kind"
        );
        self.taken.copy_within(index + 1..self.taken_len, index);
        self.taken_len -= 1;
        let part = Part::Answer(outcome.error());
        self.queue.append(ticket.request, ticket.kind, part, answer);
        mutant!(AnswerStaysInWindow => return Ok(()));
        // The request is now recorded, and so no longer holds back the answers taken after it.
        self.drop_acknowledged();
        Ok(())
    }

    /// Reports that the outcome of this message is recorded, so that the peer need not resend it.
    pub(super) fn recorded(&mut self, ticket: Ticket) {
        if ticket.epoch != self.epoch {
            return;
        }
        for taken in &mut self.taken[..self.taken_len] {
            taken.recorded |= taken.seq == ticket.seq;
        }
        self.drop_acknowledged();
    }

    /// Returns the next frame to send on this connection, with the current acknowledgement.
    pub(super) fn next(&self) -> Option<Frame<'_>> {
        let message = self.queue.after(self.sent)?;
        Some(Frame { ack: self.ack(), message: Some(message) })
    }

    /// Whether the unsent messages are a few answers to lock messages. Those only free the peer's
    /// window, which has room for more meanwhile.
    pub(super) fn can_wait(&self) -> bool {
        let entries = self.queue.entries();
        let unsent = &entries[entries.partition_point(|kept| kept.seq <= self.sent)..];
        let is_receipt = |kept: &QueuedMessage| {
            kept.part == Part::Answer(None)
                && matches!(kept.kind, Kind::LockRequest | Kind::LockNotify)
        };
        unsent.len() <= DELAYED_ANSWERS_MAX.min(usize::from(self.limits.peer_requests_max) / 3)
            && unsent.iter().all(is_receipt)
    }

    /// Reports that the message returned by `next` was sent.
    pub(super) fn on_sent(&mut self) {
        assert!(self.sent < self.queue.last(), "`next` returned a message");
        self.sent += 1;
        self.sent_max = self.sent_max.max(self.sent);
        mutant!(AnswerKeptTillSent => {
            self.queue.retain(|kept| kept.part == Part::Request || kept.seq > self.sent);
        });
    }

    /// Processes an acknowledgement. Returns true if the peer is making progress: it acknowledged a
    /// new message, or has none left to acknowledge.
    pub(super) fn on_ack(&mut self, ack: u64) -> Result<bool, ProtocolViolation> {
        if ack < self.acked || ack > self.sent {
            return Err(ProtocolViolation::Ack);
        }
        let made_progress = ack > self.acked || ack == self.sent;
        if ack > self.acked {
            self.acked = ack;
            self.queue.retain(|kept| kept.part == Part::Request || kept.seq > ack);
        }
        Ok(made_progress)
    }

    /// Validates a received message.
    pub(super) fn examine(&self, message: &Message<'_>) -> Result<Verdict, End> {
        if message.seq <= self.received {
            return Ok(Verdict::Skip);
        }
        if message.seq != self.received + 1 {
            return Err(ProtocolViolation::Gap.into());
        }
        match message.part {
            Part::Request => {
                if message.kind.sender() != S::Peer::PARTY {
                    return Err(ProtocolViolation::WrongSender.into());
                }
                if message.request <= self.peer_request_last {
                    return Err(ProtocolViolation::RequestOrder.into());
                }
                if !fits(self.peer_window(), message.kind, self.limits.peer_requests_max) {
                    return Err(ProtocolViolation::Window.into());
                }
            }
            Part::Answer(_) => {
                let asked = self.queue.entries().iter().find(|kept| answers(message, kept));
                if asked.is_none_or(|kept| kept.seq > self.sent) {
                    return Err(ProtocolViolation::UnexpectedAnswer.into());
                }
            }
        }
        Self::parse(message)?;
        Ok(Verdict::Offer)
    }

    /// Parses the payload of a message that passed `examine`.
    pub(super) fn parse<'p>(message: &Message<'p>) -> Result<Incoming<'p, S::Peer>, Malformed> {
        let Message { kind, payload, .. } = *message;
        Ok(match message.part {
            Part::Request => Incoming::Request(Payload::parse(kind, payload)?),
            Part::Answer(error) => {
                Incoming::Answer(RequestId(message.request), Outcome::parse(kind, error, payload)?)
            }
        })
    }

    /// Takes the message last passed to `examine`. It will not be offered again.
    pub(super) fn take(&mut self, message: &Message<'_>) -> Ticket {
        assert_eq!(message.seq, self.received + 1, "the message was examined");
        let Message { seq, request, kind, part, .. } = *message;
        let answer = part != Part::Request;
        if answer {
            self.queue.retain(|kept| !answers(message, kept));
        } else {
            self.peer_request_last = request;
        }
        self.received = seq;
        self.taken[self.taken_len] = Taken { seq, kind, answer, recorded: false };
        self.taken_len += 1;
        Ticket { epoch: self.epoch, seq, request, kind, answer }
    }

    fn taken(&self) -> &[Taken] {
        &self.taken[..self.taken_len]
    }

    /// Drops the taken answers that are acknowledged. Requests stay until they are answered.
    fn drop_acknowledged(&mut self) {
        let ack = self.ack();
        let mut len = 0;
        for index in 0..self.taken_len {
            let taken = self.taken[index];
            if !taken.answer || taken.seq > ack {
                self.taken[len] = taken;
                len += 1;
            }
        }
        self.taken_len = len;
    }

    /// Returns the kinds of the requests in this end's window.
    fn own_window(&self) -> impl Iterator<Item = Kind> {
        let waiting = self.queue.entries().iter().filter(|kept| kept.part == Part::Request);
        let taken = self.taken().iter().filter(|taken| taken.answer);
        waiting.map(|kept| kept.kind).chain(taken.map(|taken| taken.kind))
    }

    /// Returns the kinds of the requests in the peer's window.
    fn peer_window(&self) -> impl Iterator<Item = Kind> {
        let kept = self.queue.entries().iter().filter(|kept| kept.part != Part::Request);
        let taken = self.taken().iter().filter(|taken| !taken.answer);
        kept.map(|kept| kept.kind).chain(taken.map(|taken| taken.kind))
    }
}

/// Returns true if `message` is the answer to the queued request `kept`.
fn answers(message: &Message<'_>, kept: &QueuedMessage) -> bool {
    kept.part == Part::Request && kept.request == message.request && kept.kind == message.kind
}

/// Returns true if `window` has room for a request of `kind`. A farewell requires an empty window,
/// so that no request is left outstanding.
fn fits(mut window: impl Iterator<Item = Kind>, kind: Kind, shared_max: u16) -> bool {
    match kind.window() {
        Window::One if kind.is_last() => window.next().is_none(),
        Window::One => window.filter(|&other| other == kind).count() == 0,
        Window::Shared => {
            window.filter(|other| other.window() == Window::Shared).count() < shared_max.into()
        }
    }
}

/// Returns the maximum number of queued messages of a session and the total size of their payloads:
/// this end's requests and its answers to the peer's, with both windows full.
fn capacity<S: Side>(limits: SessionLimits) -> (u32, u32) {
    let (request_count, request_bytes) =
        window(S::PARTY, limits.own_requests_max, |kind| kind.request_bytes().max);
    let (answers, answer_bytes) =
        window(S::Peer::PARTY, limits.peer_requests_max, |kind| kind.answer_bytes().max);
    (request_count + answers, request_bytes + answer_bytes)
}

/// Returns the number of requests in a party's full window, and their total size according to
/// `bytes_max`.
fn window(requester: Party, shared_max: u16, bytes_max: impl Fn(Kind) -> usize) -> (u32, u32) {
    let (mut count, mut bytes, mut shared) = (u32::from(shared_max), 0, 0);
    for kind in Kind::ALL.into_iter().filter(|kind| kind.sender() == requester) {
        match kind.window() {
            Window::One => {
                count += 1;
                bytes += bytes_max(kind) as u32;
            }
            Window::Shared => shared = shared.max(bytes_max(kind) as u32),
        }
    }
    (count, bytes + u32::from(shared_max) * shared)
}

/// Splits the next `len` elements off `pool`. The result is empty if the pool came from a measuring
/// arena.
pub(super) fn portion<'m, T>(pool: &mut &'m mut [T], len: u32) -> &'m mut [T] {
    let rest = core::mem::take(pool);
    let (portion, rest) = rest.split_at_mut((len as usize).min(rest.len()));
    *pool = rest;
    portion
}
