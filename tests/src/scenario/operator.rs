//! An operator that requests a manual fence of a client until a leader accepts it.

use super::leader_link::LeaderConnection;
use crate::sim::node::{Boot, Guest, Program};
use crate::sim::rng::Rng;
use outrider_core::arena::Arena;
use outrider_core::client::mount::MountLimits;
use outrider_core::format::ClientId;
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::greeting::{Machine, Role};
use outrider_core::format::wire::message::{ClientRequest, FenceConfirmation, Outcome};
use outrider_core::net::Incoming;
use outrider_core::node::{Action, Event, More, Node};
use outrider_hal::{Instant, StreamId};
use std::collections::VecDeque;

/// The operator's program.
pub(super) struct ManualFence {
    pub(super) volume: Super,
    /// The client to fence.
    pub(super) client: ClientId,
}

/// Its node.
pub(super) struct Operator {
    caller: LeaderConnection,
    entropy: Rng,
    actions: VecDeque<Action<'static>>,
    client: ClientId,
    has_asked: bool,
    /// Whether a leader has confirmed that the client is removed.
    pub(super) is_accepted: bool,
}

impl ManualFence {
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

impl Program for ManualFence {
    fn region_bytes(&self) -> usize {
        let mut arena = Arena::measuring();
        self.carve(&mut arena);
        arena.bytes_used()
    }

    fn start(&self, boot: Boot) -> Box<dyn Guest> {
        let caller = self.carve(&mut Arena::new(boot.region).expect("regions are aligned"));
        let (entropy, actions, client) = (boot.entropy, VecDeque::new(), self.client);
        Box::new(Operator {
            caller,
            entropy,
            actions,
            client,
            has_asked: false,
            is_accepted: false,
        })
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
            self.has_asked = self.is_accepted;
            let ticket = session.take(now).expect("it is at the head");
            session.recorded(ticket);
        }
        if session.is_up() && !self.has_asked {
            let request =
                ClientRequest::Fence(FenceConfirmation { client: self.client, nonce: None });
            self.has_asked = session.request(&request).is_ok();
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
