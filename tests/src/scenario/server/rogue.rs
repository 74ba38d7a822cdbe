//! A client that does only what a real mount cannot. It takes no lock and writes no block.
//!
//! | the client | the server |
//! |---|---|
//! | refuses a compaction although it is idle | frees the space, and picks another client |
//! | accepts, stays connected, and never reports | reassigns the compaction after a timeout |
//! | reports a failure late, or hangs up first | may no longer know the compaction |
//! | reports an impossible result | rejects it |
//! | reports on a compaction that was never assigned | replies, and changes nothing |
//! | accepts after a delay, even after its report | waits as for any reply |
//! | returns parts of a loan in descending order | frees them |
//!
//! After some seconds it sends its farewell, and returns as a new client.

use super::{BLOCKS, LINK};
use crate::scenario::leader_link::LeaderConnection;
use crate::sim::node::{Boot, Guest, Program};
use crate::sim::rng::Rng;
use crate::sim::time::{MILLI, SECOND};
use outrider_core::arena::Arena;
use outrider_core::format::quorum::HostId;
use outrider_core::format::records::Pool;
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::ErrorCode;
use outrider_core::format::wire::greeting::{Machine, Role};
use outrider_core::format::wire::message::{
    ClientAnswer, ClientRequest, CompactReady, Compacted, HeldLocks, InoSet, LoanPurpose,
    LoanRequest, Outcome, PoolPart, PoolPartRecord, PoolParts, RunRecord, ServerAnswer,
    ServerRequest,
};
use outrider_core::net::{ClientSessionEvent, Incoming, Ticket};
use outrider_core::node::{Action, Event, More, Node};
use outrider_hal::{Instant, StreamId};
use std::collections::VecDeque;

/// The program of the client.
pub(super) struct RogueProgram {
    pub(super) volume: Super,
    /// The id of its host.
    pub(super) host: Option<HostId>,
    /// It accepts every compaction, and never reports.
    pub(super) is_silent: bool,
}

impl RogueProgram {
    fn carve(&self, arena: &mut Arena<'static>, mut rng: Rng) -> Rogue {
        let machine = Machine { host: self.host.unwrap_or_default(), ..Machine::default() };
        let nonce = nonce(&mut rng);
        Rogue {
            caller: LeaderConnection::carve(
                arena,
                &LINK,
                &self.volume,
                Role::Mount,
                nonce,
                machine,
            ),
            rng,
            is_silent: self.is_silent,
            plan: Vec::new(),
            is_new: true,
            returns_at: Instant(0),
            actions: VecDeque::new(),
        }
    }
}

impl Program for RogueProgram {
    fn region_bytes(&self) -> usize {
        let mut arena = Arena::measuring();
        drop(self.carve(&mut arena, Rng::new(0)));
        arena.bytes_used()
    }

    fn start(&self, boot: Boot) -> Box<dyn Guest> {
        let mut arena = Arena::new(boot.region).expect("regions are aligned");
        Box::new(self.carve(&mut arena, boot.entropy))
    }
}

fn nonce(rng: &mut Rng) -> [u8; 16] {
    std::array::from_fn(|_| rng.number() as u8)
}

/// A message to send.
enum Message {
    Ready,
    Accept(Ticket),
    /// The failure of the compaction with this id.
    Failure(u64),
    /// The output of the compaction with this id.
    Output(u64, Vec<RunRecord>),
    /// The loan request with this number, and what it returns.
    Loan(u64, Vec<PoolPartRecord>),
    Farewell,
    /// No message: it disconnects until this compaction is reassigned, and then reports a failure.
    HangUp(u64),
}

/// The client.
pub(in crate::scenario) struct Rogue {
    caller: LeaderConnection,
    rng: Rng,
    is_silent: bool,
    /// The messages to send, and when.
    plan: Vec<(Instant, Message)>,
    /// No leader has welcomed this client yet.
    is_new: bool,
    /// It stays disconnected until then.
    returns_at: Instant,
    actions: VecDeque<Action<'static>>,
}

impl Rogue {
    fn on_new_leader(&mut self, now: Instant) {
        self.plan.retain(|(_, it)| matches!(it, Message::Loan(..) | Message::Farewell));
        self.plan.push((now, Message::Ready));
        if std::mem::take(&mut self.is_new) {
            let end = now.plus(self.rng.span(SECOND, 30 * SECOND));
            self.plan.extend([(now, Message::Loan(1, Vec::new())), (end, Message::Farewell)]);
        }
    }

    fn on_message(&mut self, now: Instant) {
        let answer = match self.caller.session.head() {
            None => return,
            Some(Incoming::Request(request)) => Some(match request {
                ServerRequest::Compact(_) => return self.on_compact(now),
                ServerRequest::SettingsNotify(_) => return self.caller.answer_notice(now, BLOCKS),
                ServerRequest::Recover(_) => {
                    ClientAnswer::Recover(HeldLocks::new(&[]).expect("empty"))
                }
                ServerRequest::InUse(_) => ClientAnswer::InUse(InoSet::default()),
                ServerRequest::Recall => ClientAnswer::Recall(0),
                ServerRequest::RetainedFiles(_) => ClientAnswer::RetainedFiles,
                ServerRequest::ExposedFiles(_) => ClientAnswer::ExposedFiles,
                // It has no files.
                ServerRequest::RelocateAll(_) => ClientAnswer::RelocateAll(0),
                ServerRequest::Quiesce(_) => ClientAnswer::Quiesce,
                ServerRequest::VersionsNotify(_) => ClientAnswer::VersionsNotify,
                ServerRequest::WriteBack(_) => ClientAnswer::WriteBack,
                ServerRequest::Unfreeze => ClientAnswer::Unfreeze,
                ServerRequest::SnapshotsChanged(_) => ClientAnswer::SnapshotsChanged,
                request => panic!("unexpected request: {request:?}"),
            }),
            Some(Incoming::Answer(_, Outcome::Done(ServerAnswer::Loan(loan)))) => {
                let is_long = |part: &PoolPart| part.pool == Pool::Data && part.count > 2;
                if let Some(part) = loan.lent.iter().find(is_long).filter(|_| loan.number == 1) {
                    let block = |at| PoolPart { start: part.start + at, count: 1, ..part };
                    let returned = [2, 1, 0].map(block).map(PoolPartRecord::new);
                    self.plan.push((now, Message::Loan(2, returned.to_vec())));
                }
                None
            }
            Some(Incoming::Answer(..)) => None,
        };
        let ticket = self.caller.session.take(now).expect("it was there");
        match answer {
            Some(answer) => drop(self.caller.session.answer(ticket, &Outcome::Done(answer))),
            None => self.caller.session.recorded(ticket),
        }
    }

    fn on_compact(&mut self, now: Instant) {
        let Rogue { caller: LeaderConnection { session, .. }, rng, plan, .. } = self;
        let Some(Incoming::Request(ServerRequest::Compact(asked))) = session.head() else { return };
        let [soon, late] = [2, 90].map(|most| now.plus(rng.span(MILLI, most * SECOND)));
        let mut refuses = false;
        match if self.is_silent { 0 } else { rng.below(12) } {
            0 => {}
            1 => plan.push((late, Message::Failure(asked.id))),
            2 => plan.push((soon, Message::HangUp(asked.id))),
            3..=7 => {
                // An input, nothing, or a run that starts one block into its space.
                let mut output = vec![*asked.uppers().next().expect("one at least").1];
                match (asked.spaces().next(), rng.below(3)) {
                    (None, _) | (_, 0) => {}
                    (Some(_), 1) if !asked.drop_tombstones => output.clear(),
                    (Some((run, space)), _) => {
                        output[0].run = run.0.into();
                        output[0].blkno = (space.start().0 + 1).into();
                    }
                }
                let output = output.iter().map(RunRecord::new).collect();
                plan.push((soon, Message::Output(asked.id, output)));
            }
            _ => {
                refuses = true;
                plan.push((late, Message::Failure(asked.id + 1_000_000)));
            }
        }
        let ticket = session.take(now).expect("it was there");
        if refuses {
            let _ = session.answer(ticket, &Outcome::Failed(ErrorCode::Busy, None));
            return;
        }
        // Later messages do not wait for this reply.
        session.recorded(ticket);
        let at = if rng.one_in(4) { now.plus(rng.span(MILLI, 3 * SECOND)) } else { now };
        plan.push((at, Message::Accept(ticket)));
    }

    /// Returns false if the session has no room for the message.
    fn send(&mut self, now: Instant, message: &Message) -> bool {
        let request = match message {
            Message::Accept(ticket) => {
                // The ticket is stale if the session has ended.
                let _ = self.caller.session.answer(*ticket, &Outcome::Done(ClientAnswer::Compact));
                return true;
            }
            Message::HangUp(id) => {
                self.caller.session.disconnect();
                self.returns_at = now.plus(6 * SECOND);
                self.plan.push((now, Message::Failure(*id)));
                return true;
            }
            Message::Ready => ClientRequest::CompactReady(CompactReady { at_once: 2 }),
            Message::Failure(id) => ClientRequest::Compacted(Compacted::failed(*id, ErrorCode::Io)),
            Message::Output(id, runs) => {
                ClientRequest::Compacted(Compacted::new(*id, runs).expect("these can be runs"))
            }
            Message::Loan(number, returned) => ClientRequest::Loan(LoanRequest {
                number: *number,
                data_blocks: 8,
                run_blocks: 0,
                inodes: 0,
                run_ids: 0,
                journal_blocks: 0,
                purpose: LoanPurpose::Unstated,
                returned: PoolParts::new(returned).expect("they are few"),
            }),
            Message::Farewell => ClientRequest::Farewell,
        };
        self.caller.session.is_up() && self.caller.session.request(&request).is_ok()
    }
}

impl Node<'static> for Rogue {
    fn handle(&mut self, now: Instant, event: Event<'static>) {
        self.caller.handle(now, event, &mut self.rng, &mut self.actions);
    }

    fn step(&mut self, now: Instant) -> More {
        let is_evicted = self.caller.step(now, &mut self.actions);
        let has_left = self.caller.session.is_farewell_done() && self.caller.session.is_idle();
        if is_evicted || has_left && !self.caller.is_dialing() {
            self.caller.session.restart(nonce(&mut self.rng));
            (self.plan, self.is_new) = (Vec::new(), true);
        }
        self.caller.postpone_dial(self.returns_at);
        self.caller.dial(now, &mut self.actions);
        while let Some(event) = self.caller.session.poll_event() {
            match event {
                ClientSessionEvent::Up { renewed, .. } if renewed || self.is_new => {
                    self.on_new_leader(now);
                }
                ClientSessionEvent::Up { .. } => {}
                ClientSessionEvent::Message => self.on_message(now),
            }
        }
        for (at, message) in std::mem::take(&mut self.plan) {
            if at > now {
                self.plan.push((at, message));
            } else if !self.send(now, &message) {
                self.plan.push((now.plus(100 * MILLI), message));
            }
        }
        self.caller.session.step(now);
        self.caller.poll_requests(now, &mut self.actions);
        More::No
    }

    fn poll_action(&mut self) -> Option<Action<'static>> {
        self.actions.pop_front()
    }

    fn poll_timeout(&self) -> Option<Instant> {
        self.plan.iter().map(|(at, _)| *at).chain(self.caller.poll_timeout()).min()
    }

    fn recv_space(&mut self, stream: StreamId) -> &mut [u8] {
        self.caller.session.recv_space(stream)
    }

    fn send_bytes(&self, stream: StreamId) -> &[u8] {
        self.caller.session.send_bytes(stream)
    }
}
