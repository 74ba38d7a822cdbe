//! An operator that changes the settings as the commands do: it reads them, edits them, and repeats
//! that until a leader has made or refused the change.

use super::leader_link::LeaderConnection;
use crate::check::Violation;
use crate::sim::cluster::Cluster;
use crate::sim::node::{Boot, Guest, Program};
use crate::sim::rng::Rng;
use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::arena::Arena;
use outrider_core::client::node::MountLimits;
use outrider_core::format::settings::Settings;
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::greeting::{Machine, Role};
use outrider_core::format::wire::message::{ClientRequest, Obstacle, Outcome, ServerAnswer};
use outrider_core::net::{ClientSessionEvent, Incoming};
use outrider_core::node::{Action, Event, More, Node};
use outrider_hal::{Instant, StreamId};
use std::collections::VecDeque;

/// The least size and the features that the volume is to have.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Wanted {
    pub(super) blocks: u64,
    pub(super) features: u64,
}

/// The operator's program.
pub(super) struct ConfigurerProgram(pub(super) Super);

/// Its node.
pub(super) struct Configurer {
    caller: LeaderConnection,
    entropy: Rng,
    actions: VecDeque<Action<'static>>,
    /// The change in progress.
    wanted: Option<Wanted>,
    /// The voters that the volume is to have from the next change on.
    pub(super) voters: Option<u8>,
    is_asking: bool,
    /// The nodes that prevented the last change; empty if it was made.
    pub(super) obstacles: Option<Vec<Obstacle>>,
}

impl Configurer {
    /// Begins a change, unless one is in progress.
    pub(super) fn ask(&mut self, wanted: Wanted) {
        if self.wanted.is_none() {
            (self.wanted, self.obstacles, self.is_asking) = (Some(wanted), None, false);
        }
    }

    fn on_answer(&mut self, now: Instant) {
        let session = &mut self.caller.session;
        let Some(Incoming::Answer(_, outcome)) = session.head() else { return };
        let mut current = None;
        match outcome {
            Outcome::Done(ServerAnswer::GetSettings(settings)) => current = Some(settings),
            Outcome::Done(ServerAnswer::Configure(list)) => {
                (self.wanted, self.obstacles) = (None, Some(list.iter().collect()));
            }
            Outcome::Done(_) | Outcome::Failed(..) => self.is_asking = false,
        }
        let ticket = session.take(now).expect("it is at the head");
        session.recorded(ticket);
        if let Some((current, wanted)) = current.zip(self.wanted) {
            let blocks = current.blocks.max(wanted.blocks);
            let voters = self.voters.unwrap_or(current.voters);
            let wanted = Settings {
                blocks,
                features: current.features | wanted.features,
                voters,
                ..current
            };
            // If the window is full, that request is still to be answered.
            let _ = session.request(&ClientRequest::Configure(wanted));
        }
    }
}

impl ConfigurerProgram {
    fn carve(&self, arena: &mut Arena<'static>) -> LeaderConnection {
        let limits = MountLimits::small().session;
        LeaderConnection::carve(arena, &limits, &self.0, Role::Admin, [2; 16], Machine::default())
    }
}

impl Program for ConfigurerProgram {
    fn region_bytes(&self) -> usize {
        let mut arena = Arena::measuring();
        self.carve(&mut arena);
        arena.bytes_used()
    }

    fn start(&self, boot: Boot) -> Box<dyn Guest> {
        Box::new(Configurer {
            caller: self.carve(&mut Arena::new(boot.region).expect("regions are aligned")),
            entropy: boot.entropy,
            actions: VecDeque::new(),
            wanted: None,
            voters: None,
            is_asking: false,
            obstacles: None,
        })
    }
}

impl Node<'static> for Configurer {
    fn handle(&mut self, now: Instant, event: Event<'static>) {
        self.caller.handle(now, event, &mut self.entropy, &mut self.actions);
    }

    fn step(&mut self, now: Instant) -> More {
        self.caller.step(now, &mut self.actions);
        while let Some(event) = self.caller.session.poll_event() {
            self.is_asking &= !matches!(event, ClientSessionEvent::Up { .. });
        }
        self.on_answer(now);
        let session = &mut self.caller.session;
        if session.is_up() && self.wanted.is_some() && !self.is_asking {
            self.is_asking = session.request(&ClientRequest::GetSettings).is_ok();
        }
        session.step(now);
        let more = if session.head().is_some() { More::Yes } else { More::No };
        self.caller.dial(now, &mut self.actions);
        self.caller.poll_requests(now, &mut self.actions);
        more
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

impl Cluster {
    /// Adds the host from which an operator changes the settings.
    pub(super) fn add_configurer(&mut self) -> HostId {
        self.world.add_host("operator", ConfigurerProgram(self.volume))
    }

    /// That host, which must be up.
    pub(super) fn configurer(&self) -> HostId {
        self.world
            .hosts()
            .find(|host| self.world.guest::<Configurer>(*host).is_some())
            .expect("it runs")
    }

    /// Lets the operator ask for a change.
    pub(super) fn ask(&mut self, wanted: Wanted) {
        self.world.with(self.configurer(), |at: &mut Configurer, _| at.ask(wanted));
    }

    /// Waits for the answer, and returns what prevents the change.
    pub(super) fn obstacles(&mut self) -> Result<Vec<Obstacle>, Violation> {
        let operator = self.configurer();
        let answer = |world: &World| world.guest::<Configurer>(operator)?.obstacles.clone();
        self.until("the change is answered", |world| answer(world).is_some())?;
        Ok(answer(&self.world).unwrap_or_default())
    }
}
