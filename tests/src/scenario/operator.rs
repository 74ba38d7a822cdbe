//! An operator that repeats a request on an admin connection until a leader accepts it.

use super::leader_link::LeaderConnection;
use crate::sim::node::{Boot, Guest, Program};
use crate::sim::rng::Rng;
use crate::sim::time::MINUTE;
use outrider_core::arena::Arena;
use outrider_core::client::node::MountLimits;
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::greeting::{FEATURES_REQUIRED, Machine, Role};
use outrider_core::format::wire::message::{
    ClientRequest, FreezeReport, Outcome, Payload, ServerAnswer, TroubleRecord, Verdict,
};
use outrider_core::format::wire::{ErrorCode, Kind};
use outrider_core::net::{ClientSessionConfig, Cluster, ClusterKey, Incoming, Timing};
use outrider_core::node::{Action, Event, More, Node};
use outrider_hal::{Instant, StreamId};
use std::collections::VecDeque;

/// The operator's program.
pub(super) struct AdminRequest {
    pub(super) volume: Super,
    pub(super) request: ClientRequest<'static>,
}

/// Its node.
pub(super) struct Operator {
    caller: LeaderConnection,
    entropy: Rng,
    actions: VecDeque<Action<'static>>,
    request: ClientRequest<'static>,
    has_asked: bool,
    /// Whether a leader has accepted the request.
    pub(super) is_accepted: bool,
    /// The answer, if the request was the report of a bad block.
    pub(super) verdict: Option<Verdict>,
    /// The answer to a freeze, a thaw or the creation of a snapshot.
    pub(super) report: Option<(Kind, FreezeReport)>,
    /// The answer to a query about trouble.
    pub(super) trouble: Option<TroubleRecord>,
    /// The refusal of a request about a snapshot, which is not repeated.
    pub(super) refusal: Option<ErrorCode>,
}

fn changes_snapshots(kind: Kind) -> bool {
    matches!(kind, Kind::CreateSnapshot | Kind::ChangeSnapshot)
}

impl Operator {
    fn new(caller: LeaderConnection, entropy: Rng, request: ClientRequest<'static>) -> Operator {
        Operator {
            caller,
            entropy,
            actions: VecDeque::new(),
            request,
            verdict: None,
            report: None,
            trouble: None,
            refusal: None,
            has_asked: false,
            is_accepted: false,
        }
    }

    /// Makes another request, once the last has been accepted.
    pub(super) fn ask(&mut self, request: ClientRequest<'static>) {
        (self.request, self.verdict) = (request, None);
        (self.report, self.refusal) = (None, None);
        (self.has_asked, self.is_accepted) = (false, false);
    }

    /// Whether it waits for the answer to a request that changes the list of snapshots.
    pub(super) fn is_changing_snapshots(&self) -> bool {
        changes_snapshots(self.request.kind()) && !self.is_accepted && self.refusal.is_none()
    }

    /// Ends its session for a minute. A leader serves only a few commands at a time.
    pub(super) fn hang_up(&mut self, now: Instant) {
        self.caller.session.disconnect();
        self.caller.postpone_dial(now.plus(MINUTE));
    }
}

impl AdminRequest {
    fn carve(&self, arena: &mut Arena<'static>) -> LeaderConnection {
        let limits = MountLimits::small().session;
        LeaderConnection::carve(
            arena,
            &limits,
            &self.volume,
            Role::Admin,
            [1; 16],
            Machine::default(),
        )
    }
}

impl Program for AdminRequest {
    fn region_bytes(&self) -> usize {
        let mut arena = Arena::measuring();
        self.carve(&mut arena);
        arena.bytes_used()
    }

    fn start(&self, boot: Boot) -> Box<dyn Guest> {
        let caller = self.carve(&mut Arena::new(boot.region).expect("regions are aligned"));
        Box::new(Operator::new(caller, boot.entropy, self.request))
    }
}

/// A program that greets as a mount of a release that lacks a part of the protocol.
pub(super) struct OldMount {
    pub(super) volume: Super,
    pub(super) nonce: [u8; 16],
}

impl OldMount {
    fn carve(&self, arena: &mut Arena<'static>) -> LeaderConnection {
        let current =
            Cluster::new(self.volume.fsid(), ClusterKey(self.volume.fields().cluster_key));
        let newest_part = 1 << FEATURES_REQUIRED.ilog2();
        let features = current.features & !newest_part;

        let config = ClientSessionConfig {
            cluster: Cluster { features, features_required: 0, ..current },
            timing: Timing::DEFAULT,
            role: Role::Mount,
            nonce: self.nonce,
            machine: Machine::default(),
            read_only: false,
        };
        LeaderConnection::carve_with(arena, &MountLimits::small().session, &self.volume, config)
    }
}

impl Program for OldMount {
    fn region_bytes(&self) -> usize {
        let mut arena = Arena::measuring();
        self.carve(&mut arena);
        arena.bytes_used()
    }

    fn start(&self, boot: Boot) -> Box<dyn Guest> {
        let caller = self.carve(&mut Arena::new(boot.region).expect("regions are aligned"));
        Box::new(Operator::new(caller, boot.entropy, ClientRequest::Status))
    }
}

impl Node<'static> for Operator {
    fn handle(&mut self, now: Instant, event: Event<'static>) {
        self.caller.handle(now, event, &mut self.entropy, &mut self.actions);
    }

    fn step(&mut self, now: Instant) -> More {
        self.caller.step(now, &mut self.actions);
        let session = &mut self.caller.session;
        while session.poll_event().is_some() {}
        if let Some(Incoming::Answer(_, outcome)) = session.head() {
            self.is_accepted = matches!(outcome, Outcome::Done(_));
            if let Outcome::Done(ServerAnswer::ReportBadBlock(verdict)) = outcome {
                self.verdict = Some(verdict);
            }
            match outcome {
                Outcome::Done(ServerAnswer::Freeze(it)) => self.report = Some((Kind::Freeze, it)),
                Outcome::Done(ServerAnswer::Thaw(it)) => self.report = Some((Kind::Thaw, it)),
                Outcome::Done(ServerAnswer::CreateSnapshot(it)) => {
                    self.report = Some((Kind::CreateSnapshot, it));
                }
                Outcome::Done(ServerAnswer::NextTrouble(it)) => self.trouble = Some(*it),
                Outcome::Failed(error, _) if changes_snapshots(self.request.kind()) => {
                    self.refusal = Some(error);
                }
                _ => {}
            }
            self.has_asked = self.is_accepted || self.refusal.is_some();
            let ticket = session.take(now).expect("it is at the head");
            session.recorded(ticket);
        }
        if session.is_up() && !self.has_asked {
            self.has_asked = session.request(&self.request).is_ok();
        }
        session.step(now);
        self.caller.dial(now, &mut self.actions);
        self.caller.poll_requests(now, &mut self.actions);
        More::No
    }

    fn poll_action(&mut self) -> Option<Action<'static>> {
        self.actions.pop_front()
    }

    fn poll_timeout(&self) -> Option<Instant> {
        self.caller.poll_timeout()
    }

    fn recv_space(&mut self, stream: StreamId) -> &mut [u8] {
        self.caller.session.recv_space(stream)
    }

    fn send_bytes(&self, stream: StreamId) -> &[u8] {
        self.caller.session.send_bytes(stream)
    }
}
