//! The metadata server: a voter that serves clients' requests while it is the leader.
//!
//! ```text
//!              Elected            root found       first commit           records read
//!   Following --------> Loading -----------> TakingOver ---> LoadingClients --------> Serving
//!       ^                  |                     |    confirmed     |                    |
//!       |                  +---------------------+------------------+--------------------+
//!       |                         deposed, or anything failed       v
//!       +-------------------------------------------------------- Ending
//!                    all I/O has ended and is flushed: resign
//!
//!     stop() leads from any phase through Ending, if a term is in progress. The voter then
//!     releases its slot, and no new term begins.
//! ```
//!
//! A client's request passes through these modules:
//!
//! ```text
//!   net::incoming --> request::execute --> request::* --> store --> execute: commit, answer
//!             \-----> locks, status, clients::fence: answered from memory
//! ```
//!
//! `term` holds the leader's per-term state, with one field for each of `clients`, `locks`,
//! `request`, `compaction` and `status`. `net` holds the network state, which outlives terms, as
//! does the list of `bad_blocks`.
//!
//! # Invariants
//!
//! * The in-memory state of a term ends with the term: requests are dropped unanswered, connections
//!   are closed, and the next term starts from the device.
//! * The server submits store I/O, accepts a client's message or answers only if `voter.may_act`
//!   holds at the time of the current step.
//! * A request that changes the volume is answered once its commit is durable *and* a claim check
//!   that began afterwards shows no later leader. No client is admitted until that holds for the
//!   first commit of the term. A refusal for a corrupt block also waits for such a check.
//! * The server listens for as long as its voter takes part in elections, as leader or standby. It
//!   answers reachability probes and publishes their count in its quorum block. A standby refuses
//!   all other connections.

mod bad_blocks;
mod clients;
mod compaction;
mod config;
mod counters;
mod deadlines;
mod events;
mod freeze;
mod limits;
mod locks;
mod net;
mod registration;
mod request;
mod settings;
mod status;
mod term;
mod timers;
mod trace;
mod transfers;

pub use clients::fence::Fence;
pub use config::{ServerConfig, ServerTiming, StartError};
pub use counters::{CompactionCounters, Counters};
pub use events::ServerEvent;
pub use limits::{LimitsError, PLAN_CREATES, PLAN_PINS, ServerLimits};

use crate::arena::Arena;
use crate::block::{Chaos, RequestId};
use crate::format::Term;
use crate::format::address::Address;
use crate::format::layout::{QUORUM_BLKNO, spare_blkno};
use crate::format::wire::greeting::FEATURE_LARGE_LOCK_TABLES;
use crate::net::{Cluster, ClusterKey, ServerSessions, ServerSessionsConfig};
use crate::node::{Action, Event, More, Node};
use crate::quorum::{self, Slots, Voter, VoterBlocks};
use crate::store::Store;
use bad_blocks::BadBlocks;
use events::Events;
use heapless::Deque;
use net::Network;
use outrider_hal::{Instant, StreamId};
use registration::RegistrationCheck;
use term::LeaderState;
use timers::Timers;
use trace::ServerTrace;
use transfers::Transfers;

/// Capacity of the queue of actions that the driver has not polled.
const ACTIONS: usize = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Following,
    Loading(Term),
    TakingOver(Term),
    LoadingClients(Term),
    Serving(Term),
    /// Waits until no I/O is in flight and all writes are flushed.
    Ending {
        is_flushed: bool,
    },
}

/// The server. See the module.
pub struct Server<'m> {
    config: ServerConfig,
    voter: Voter<'m>,
    store: Store<'m>,
    sessions: ServerSessions<'m>,
    net: Network<'m>,
    phase: Phase,
    /// The state that the server uses while it leads.
    leader: LeaderState<'m>,
    bad_blocks: BadBlocks<'m>,
    timers: Timers,
    transfers: Transfers<'m>,
    registration: RegistrationCheck,
    actions: Deque<Action<'m>, ACTIONS>,
    /// [`stop`](Self::stop) was called.
    is_stopping: bool,
    /// The device was last reported to be smaller than the volume.
    has_small_device: bool,
    /// The slot was last reported to be outside the set of voters.
    is_outside: bool,
    events: Events,
    trace: ServerTrace<'m>,
    counters: Counters,
}

impl<'m> Server<'m> {
    /// Validates the limits and carves a server, or measures its memory.
    pub fn carve(
        arena: &mut Arena<'m>,
        limits: &ServerLimits,
        config: &ServerConfig,
    ) -> Result<Server<'m>, StartError> {
        limits.validate().map_err(StartError::Limits)?;
        // The settings of a root count only once a leader has confirmed it.
        let config = &ServerConfig { volume: config.volume.with_settings(None), ..*config };
        let volume = &config.volume;
        if !volume.is_writable() {
            return Err(StartError::ReadOnly);
        }
        let given = config.address.filter(|_| volume.has_settings());
        let address = given.or(volume.voter(config.slot.number()).map(Address::from));
        let address = address.ok_or(StartError::Voter(quorum::ConfigError::NotAVoter))?;
        let voter = quorum::Config {
            volume: volume.volume(),
            base: QUORUM_BLKNO,
            spare: spare_blkno(volume.blocks()),
            slot: config.slot,
            voters: Slots::of(volume),
            config_gen: volume.generation(),
            timing: config.quorum,
            tag_base: Store::TAGS,
        };
        let blocks = VoterBlocks::carve(arena)?;
        let cluster =
            Cluster::new(volume.fsid(), ClusterKey(volume.fields().cluster_key)).with_blocks();
        let features = match limits.file_locks == crate::file_locks::server::Limits::LARGE {
            true => cluster.features,
            false => cluster.features & !FEATURE_LARGE_LOCK_TABLES,
        };
        let sessions = ServerSessionsConfig {
            cluster: Cluster { server: config.identity.incarnation, features, ..cluster },
            timing: config.net,
        };
        let job = RequestId { index: 0, generation: 0 };

        let mut voter = Voter::new(voter, config.identity, blocks).map_err(StartError::Voter)?;
        voter.learn_settings(volume.settings());
        voter.set_address(address);

        Ok(Server {
            config: *config,
            voter,
            store: Store::carve(arena, &limits.cache, volume, job)?,
            sessions: ServerSessions::carve(arena, limits.sessions, sessions)?,
            phase: Phase::Following,
            leader: LeaderState::carve(arena, limits, config)?,
            bad_blocks: BadBlocks::carve(arena, config)?,
            timers: Timers::new(config),
            transfers: Transfers::default(),
            registration: RegistrationCheck::default(),

            actions: Deque::new(),
            net: Network::carve(arena, limits, config, address.endpoint)?,
            is_stopping: false,
            has_small_device: false,
            is_outside: false,

            events: Events::default(),
            trace: ServerTrace::default(),

            counters: Counters::default(),
        })
    }

    /// Enables fault injection: the server recalls unused loans even while space is free.
    pub fn inject(&mut self, chaos: Chaos) {
        self.leader.requests.inject(chaos);
    }

    /// Statistics since the server started.
    #[must_use]
    pub fn counters(&self) -> Counters {
        Counters { compaction: self.leader.compactions.counters(), ..self.counters }
    }

    /// The term in which the server accepts clients, if any.
    #[must_use]
    pub fn serving(&self) -> Option<Term> {
        match self.phase {
            Phase::Serving(term) => Some(term),
            Phase::Following
            | Phase::Loading(_)
            | Phase::TakingOver(_)
            | Phase::LoadingClients(_)
            | Phase::Ending { .. } => None,
        }
    }

    /// The store, which has the newest durable root and the current commit.
    #[must_use]
    pub fn store(&self) -> &Store<'m> {
        &self.store
    }

    /// The voter.
    #[must_use]
    pub fn voter(&self) -> &Voter<'m> {
        &self.voter
    }

    /// Returns the oldest queued event.
    pub fn poll_event(&mut self) -> Option<ServerEvent> {
        self.events.pop()
    }

    /// Ends the current term, if any, and releases the slot, so that a later start can take it at
    /// once. [`is_over`](Self::is_over) returns true once the release is durable.
    pub fn stop(&mut self) {
        self.is_stopping = true;
        self.end_term();
        if self.phase == Phase::Following {
            self.voter.stop();
        }
    }

    /// Whether the server is a standby with no I/O of its last term in flight, apart from writes of
    /// its quorum block.
    #[must_use]
    pub fn is_quiet(&self) -> bool {
        self.phase == Phase::Following && self.transfers.in_flight == 0
    }

    /// Whether the server has ended because it was stopped or refused. Its last event gives the
    /// reason.
    #[must_use]
    pub fn is_over(&self) -> bool {
        matches!(self.voter.role(), quorum::Role::Stopped | quorum::Role::Refused(_))
            && self.voter.is_quiescent()
            && self.phase == Phase::Following
    }

    fn is_in_term(&self) -> bool {
        !matches!(self.phase, Phase::Following | Phase::Ending { .. })
    }

    /// The leader's part of a step.
    fn step_leader(&mut self, now: Instant) -> More {
        if self.serving().is_some() {
            self.step_evictions(now);
            self.step_orphans();
            self.step_readers(now);
            self.step_freeze(now);
        }
        let mut more = match self.leader.freeze.holds_requests() {
            true => [self.step_held_store(now); 3],
            false => [self.step_store(now), self.step_requests(now), self.step_store(now)],
        };
        if self.serving().is_some() {
            if self.step_settings(now) == More::Yes {
                more[0] = More::Yes;
            }
            self.step_preempts(now);
            self.step_limits_notices();
            if self.step_locks(now) == More::Yes {
                more[0] = More::Yes;
            }
            if self.step_file_locks() == More::Yes {
                more[0] = More::Yes;
            }
        }
        // Moves the answers into the send buffers.
        self.sessions.step(now);
        if more.contains(&More::Yes) { More::Yes } else { More::No }
    }
}

impl<'m> Node<'m> for Server<'m> {
    fn handle(&mut self, now: Instant, event: Event<'m>) {
        self.trace.tracer.on_input(now, &event);
        match event {
            Event::Completed(done) => self.on_completed(now, done),
            Event::Accepted(stream) => self.on_accepted(now, stream),
            Event::ListenFailed => self.on_listen_failed(now),
            Event::Received { stream, len } => self.sessions.received(now, stream, len),
            Event::Sent { stream, len } => self.sessions.sent(stream, len),
            Event::Closed(stream) => self.sessions.closed(stream),
            // The server never opens connections.
            Event::Connected { .. } | Event::ConnectFailed { .. } => {}
        }
    }

    fn step(&mut self, now: Instant) -> More {
        self.follow_voter();
        self.report_membership();
        self.trace_election(now);
        self.step_notices(now);
        self.step_ending(now);
        self.step_sessions(now);
        self.step_leaving(now);
        self.step_link(now);
        let leads = self.is_in_term() && self.voter.may_act(now);
        let more = if leads { self.step_leader(now) } else { More::No };
        self.step_notices(now);
        let actions = self.step_actions(now);
        self.trace_election(now);
        match actions {
            More::Yes => More::Yes,
            More::No => more,
        }
    }

    fn poll_action(&mut self) -> Option<Action<'m>> {
        self.actions.pop_front().inspect(|action| self.trace.tracer.on_action(action))
    }

    fn poll_timeout(&self) -> Option<Instant> {
        let (voter, sessions) = (self.voter.poll_timeout(), self.sessions.poll_timeout());
        let (compaction, bad_blocks) = match self.leader.freeze.holds_requests() {
            true => (None, None),
            false => (self.compaction_timeout(), self.bad_block_timeout()),
        };
        let due = [voter, sessions, compaction, bad_blocks, self.next_timer()];
        due.into_iter().chain([self.leader.settings.poll_timeout()]).flatten().min()
    }

    fn recv_space(&mut self, stream: StreamId) -> &mut [u8] {
        self.sessions.recv_space(stream)
    }

    fn send_bytes(&self, stream: StreamId) -> &[u8] {
        self.sessions.send_bytes(stream)
    }

    fn wants_device_size(&self) -> bool {
        self.voter.wants_device_size()
    }

    fn set_device_size(&mut self, _: Instant, blocks: u64) {
        self.voter.set_device_size(blocks);
    }
}

#[cfg(test)]
mod tests;
