//! The metadata server: a voter that, while it is elected, carries out what mounts ask.
//!
//! ```text
//!              Elected            root found       first commit           records read
//!   Following --------> Loading -----------> TakingOver -------> Reading -----------> Serving
//!       ^                  |                     |    confirmed     |                    |
//!       |                  +---------------------+------------------+--------------------+
//!       |                         deposed, or anything failed       v
//!       +-------------------------------------------------------- Ending
//!                    all I/O has ended and is flushed: resign
//!
//!     stop() leads from anywhere through Ending, if there is a term to end; then the voter lets go
//!     of its slot, and nothing begins any more.
//! ```
//!
//! What a mount asks goes one way through these files:
//!
//! ```text
//!   incoming --> run --> request/* --> (store) --> run: its commit, the answer
//!         \----> locks, readers, orphans, reports, fence: what is answered from memory
//! ```
//!
//! `term` has what a leader knows, `members` its clients, `table` their requests, `timers` all that
//! happens by itself, `jobs` what nobody asks for, and `merging` who merges runs.
//!
//! # Invariants
//!
//! * All that a term has in memory dies with it: requests are dropped unanswered, connections are
//!   closed, and the next term starts from the disk.
//! * Nothing is submitted for the store, nothing taken from a client and nothing answered unless
//!   the voter says that the server may act, asked with the time of this very step.
//! * What changes the volume is answered when the commit it joined is durable *and* a reading of
//!   the claims that began after that shows no later leader. Nobody is admitted before that holds
//!   for the first commit of the term. A request is refused because of a damaged block only after
//!   such a reading, too.
//! * It listens for as long as its voter takes part, whether it leads or not: whoever knocks is
//!   heard, which stands in the voter's block, and whoever wants more is sent away.
//!
//! What this module deliberately doesn't know: sockets, the device, and the clock.

mod clients;
mod compaction;
mod config;
mod counters;
mod deadlines;
mod events;
mod limits;
mod locks;
mod net;
mod request;
mod status;
mod term;
mod timers;
mod trace;
mod transfers;

pub use clients::fence::Fence;
pub use config::{ServerConfig, ServerTiming, StartError};
pub use counters::{Counters, MergeCounters};
pub use events::ServerEvent;
pub use limits::{LimitsError, PLAN_CREATES, PLAN_PINS, ServerLimits};

use crate::arena::Arena;
use crate::block::{Chaos, RequestId};
use crate::format::layout::QUORUM_BLKNO;
use crate::format::wire::greeting::FEATURE_LARGE_LOCK_TABLES;
use crate::format::{ClientId, Term};
use crate::net::{Cluster, ClusterKey, ServerSessions, ServerSessionsConfig};
use crate::node::{Action, Event, More, Node};
use crate::quorum::{self, Slots, Voter, VoterBlocks};
use crate::store::Store;
use clients::eviction_epoch::Bulletins;
use events::Events;
use heapless::Deque;
use net::reach_probes::Knocks;
use outrider_hal::{Endpoint, Instant, StreamId};
use request::Scratch;
use term::Office;
use timers::Timers;
use trace::ServerTrace;
use transfers::Transfers;

/// Actions decided on and not yet given out.
const ACTIONS: usize = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Following,
    Loading(Term),
    TakingOver(Term),
    Reading(Term),
    Serving(Term),
    /// Until nothing is in flight, and all is flushed.
    Ending {
        is_flushed: bool,
    },
}

/// The server. See the module.
pub struct Server<'m> {
    config: ServerConfig,
    endpoint: Endpoint,
    voter: Voter<'m>,
    store: Store<'m>,
    sessions: ServerSessions<'m>,
    phase: Phase,
    /// What it knows while it leads.
    office: Office<'m>,
    timers: Timers,
    transfers: Transfers<'m>,
    bulletins: Bulletins<'m>,
    scratch: Option<&'m mut Scratch>,
    actions: Deque<Action<'m>, ACTIONS>,
    /// Connections that had to make room.
    closes: Deque<StreamId, 16>,
    is_listening: bool,
    knocks: Knocks<'m>,
    /// Whom the platform was asked to cut off, and has not answered for.
    fencing: Option<ClientId>,
    /// It was told to stop.
    is_stopping: bool,
    /// It is to stop when nobody needs it.
    is_leaving: bool,
    events: Events,
    trace: ServerTrace<'m>,
    /// Random bytes drawn.
    draws: u64,
    /// When it says so, a loan finds nothing to lend at first.
    chaos: Option<Chaos>,
    counters: Counters,
}

impl<'m> Server<'m> {
    /// Carves a server of valid limits, or measures it.
    pub fn carve(
        arena: &mut Arena<'m>,
        limits: &ServerLimits,
        config: &ServerConfig,
    ) -> Result<Server<'m>, StartError> {
        limits.validate().map_err(StartError::Limits)?;
        let volume = &config.volume;
        if !volume.is_writable() {
            return Err(StartError::ReadOnly);
        }
        let endpoint = volume.voter(config.slot.number());
        let endpoint = endpoint.ok_or(StartError::Voter(quorum::ConfigError::NotAVoter))?;
        let voter = quorum::Config {
            volume: volume.volume(),
            base: QUORUM_BLKNO,
            slot: config.slot,
            voters: Slots::of(volume),
            config_gen: volume.generation(),
            timing: config.quorum,
            tag_base: Store::TAGS,
        };
        let blocks = VoterBlocks::carve(arena)?;
        let cluster = Cluster::new(volume.fsid(), ClusterKey(volume.fields().cluster_key));
        let features = match limits.file_locks == crate::file_locks::server::Limits::LARGE {
            true => cluster.features,
            false => cluster.features & !FEATURE_LARGE_LOCK_TABLES,
        };
        let sessions = ServerSessionsConfig {
            cluster: Cluster { server: config.identity.incarnation, features, ..cluster },
            timing: config.net,
        };
        let job = RequestId { index: 0, generation: 0 };
        let (clients, knock_lifetime) =
            (limits.sessions.clients_max, config.quorum.knock_lifetime());
        Ok(Server {
            config: *config,
            endpoint,
            voter: Voter::new(voter, config.identity, blocks).map_err(StartError::Voter)?,
            store: Store::carve(arena, &limits.cache, volume, job)?,
            sessions: ServerSessions::carve(arena, limits.sessions, sessions)?,
            phase: Phase::Following,
            office: Office::carve(arena, limits, config)?,
            timers: Timers::new(config),
            transfers: Transfers::default(),
            bulletins: Bulletins::carve(arena)?,
            scratch: arena.slice(1, |_| Scratch::default())?.first_mut(),
            actions: Deque::new(),
            closes: Deque::new(),
            is_listening: false,
            knocks: Knocks::carve(arena, clients.into(), knock_lifetime)?,
            fencing: None,
            is_stopping: false,
            is_leaving: false,
            events: Events::default(),
            trace: ServerTrace::default(),
            draws: 0,
            chaos: None,
            counters: Counters::default(),
        })
    }

    /// Lets it ask mounts for what they don't need although there is space, from now on.
    pub fn inject(&mut self, chaos: Chaos) {
        self.chaos = Some(chaos);
    }

    /// What it has done.
    #[must_use]
    pub fn counters(&self) -> Counters {
        let blocks = self.office.merger.blocks();
        let merging = MergeCounters { blocks, ..self.office.planner.counters() };
        Counters { merging, ..self.counters }
    }

    /// The term in which it serves, if it does.
    #[must_use]
    pub fn serving(&self) -> Option<Term> {
        match self.phase {
            Phase::Serving(term) => Some(term),
            Phase::Following
            | Phase::Loading(_)
            | Phase::TakingOver(_)
            | Phase::Reading(_)
            | Phase::Ending { .. } => None,
        }
    }

    /// The newest root that is durable, and the number of the commit that was confirmed last.
    #[must_use]
    pub fn store(&self) -> &Store<'m> {
        &self.store
    }

    /// The voter.
    #[must_use]
    pub fn voter(&self) -> &Voter<'m> {
        &self.voter
    }

    /// What has happened, oldest first.
    pub fn poll_event(&mut self) -> Option<ServerEvent> {
        self.events.pop()
    }

    /// Ends its term, if it is in one, and lets go of its slot, which a later start then takes at
    /// once. It [`is_over`](Self::is_over) when that is durable.
    pub fn stop(&mut self) {
        self.is_stopping = true;
        self.end_term();
        if self.phase == Phase::Following {
            self.voter.stop();
        }
    }

    /// Whether it holds no office and nothing of the last one is in flight, its voter's own block
    /// aside.
    #[must_use]
    pub fn is_quiet(&self) -> bool {
        self.phase == Phase::Following && self.transfers.in_flight == 0
    }

    /// Whether it does nothing any more, for its last event's reason: it was stopped, or refused.
    #[must_use]
    pub fn is_over(&self) -> bool {
        matches!(self.voter.role(), quorum::Role::Stopped | quorum::Role::Refused(_))
            && self.voter.is_quiescent()
            && self.phase == Phase::Following
    }

    fn is_in_office(&self) -> bool {
        !matches!(self.phase, Phase::Following | Phase::Ending { .. })
    }

    /// What a leader does in a step.
    fn step_office(&mut self, now: Instant) -> More {
        if self.serving().is_some() {
            self.step_evictions(now);
            self.step_orphans();
            self.step_readers(now);
        }
        let mut more = [self.step_store(now), self.step_requests(now), self.step_store(now)];
        if self.serving().is_some() {
            if self.step_locks(now) == More::Yes {
                more[0] = More::Yes;
            }
            if self.step_file_locks() == More::Yes {
                more[0] = More::Yes;
            }
        }
        // What was answered goes into the buffers.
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
            // It never connects.
            Event::Connected { .. } | Event::ConnectFailed { .. } => {}
        }
    }

    fn step(&mut self, now: Instant) -> More {
        self.trace_election(now);
        self.step_notices(now);
        self.step_ending(now);
        self.step_sessions(now);
        self.step_leaving(now);
        let leads = self.is_in_office() && self.voter.may_act(now);
        let more = if leads { self.step_office(now) } else { More::No };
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
        let due = [voter, sessions, self.merging_timeout(), self.next_timer()];
        due.into_iter().flatten().min()
    }

    fn recv_space(&mut self, stream: StreamId) -> &mut [u8] {
        self.sessions.recv_space(stream)
    }

    fn send_bytes(&self, stream: StreamId) -> &[u8] {
        self.sessions.send_bytes(stream)
    }
}

#[cfg(test)]
mod tests;
