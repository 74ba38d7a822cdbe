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
//! [`Server`] only connects its parts, here and in `dispatch`. Each other module is one subject. It
//! does not know the server, and each of its functions borrows the parts that it needs. A client's
//! request passes through these modules:
//!
//! ```text
//!   dispatch::incoming --> dispatch::execute --> request::* --> dispatch::commit --> answer
//!             \-----> locks, status, freeze, clients::fence: answered from memory
//! ```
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
//! * Each part's step returns when it must run again, and nothing else knows its deadlines. Work
//!   that may move the deadline of a part that has already run is followed by another step.
//! * The server listens for as long as its voter takes part in elections, as leader or standby. It
//!   answers reachability probes and publishes their count in its quorum block. A standby refuses
//!   all other connections.

mod admin_block;
mod asked;
mod bad_blocks;
mod claims;
mod clients;
mod commits;
mod compaction;
mod config;
mod counters;
mod dispatch;
mod events;
mod freeze;
mod health;
mod limits;
mod locks;
mod log;
mod net;
mod registration;
mod relocations;
mod request;
mod settings;
mod slot_copies;
mod snapshots;
mod status;
mod trace;

pub use clients::fence::Fence;
pub use config::{ServerConfig, ServerTiming, StartError};
pub use counters::{CompactionCounters, Counters};
pub use dispatch::transfers::TRANSFERS_MAX;
pub use events::ServerEvent;
pub use limits::{LimitsError, PLAN_CREATES, PLAN_PINS, ServerLimits};

use crate::arena::Arena;
use crate::block::{Chaos, RequestId};
use crate::format::address::Address;
use crate::format::bad_block::BadBlock;
use crate::format::features::{INCOMPAT_ACLS, INCOMPAT_SETTINGS};
use crate::format::incident::Incident;
use crate::format::layout::{QUORUM_BLKNO, spare_blkno};
use crate::format::wire::PAYLOAD_BYTES_MAX;
use crate::format::wire::greeting::FEATURE_LARGE_LOCK_TABLES;
use crate::format::wire::message::{ClientInfo, Preempt};
use crate::format::{ClientId, Term};
use crate::net::{Cluster, ClusterKey, ServerSessions, ServerSessionsConfig};
use crate::node::{Action, ActionQueue, Event, More, Next, Node};
use crate::quorum::{self, Slots, Voter, VoterBlocks};
use crate::reservation::{Mode, Passage, Registration};
use crate::store::Store;
use crate::trace::{Filter, Traced, Tracer};
use admin_block::AdminBlockWriter;
use bad_blocks::BadBlocks;
use claims::Claims;
use clients::Clients;
use clients::client_info::ClientInfoTable;
use clients::courtesy::Courtesy;
use clients::eviction_epoch::EpochWriter;
use clients::fence::Fencing;
use clients::preempts::{PLATFORM, Preempts};
use commits::Commits;
use compaction::Compactions;
use dispatch::transfers::Transfers;
use freeze::Freeze;
use health::HealthWriter;
use locks::LockServices;
use locks::orphans::Orphans;
use log::Log;
use net::leaving::Leaving;
use net::link::Link;
use net::listener::Listener;
use net::reach_probes::ReachProbes;
use outrider_hal::{Instant, StreamId};
use registration::{RegistrationCheck, reservation_mode};
use relocations::Relocations;
use request::Requests;
use request::handovers::Handovers;
use request::recall_space::Recalls;
use settings::SettingsState;
use snapshots::Snapshots;
use status::readers::Readers;
use status::waiters::Waiters;
use trace::ElectionTrace;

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
        /// The end of the delay after a failed flush.
        at: Instant,
    },
}

/// What the parts may know of the server's state as a whole.
#[derive(Debug, Clone, Copy)]
struct Conditions {
    /// The server was elected, and its term has not begun to end.
    is_in_term: bool,
    is_serving: bool,
    /// A term has ended, and its I/O is still in flight.
    is_draining: bool,
    is_stopping: bool,
}

/// The server. See the module.
pub struct Server<'m> {
    config: ServerConfig,
    phase: Phase,
    /// [`stop`](Self::stop) was called.
    is_stopping: bool,
    /// The time at which the leader began to serve.
    serving_since: Instant,
    /// When the parts need their next step, as they have said in the last.
    next: Next,
    transfers: Transfers<'m>,
    actions: ActionQueue<'m>,
    /// The buffer for the message that is being handled.
    inbox: Option<&'m mut [u8; PAYLOAD_BYTES_MAX]>,

    // What the parts borrow.
    voter: Voter<'m>,
    store: Store<'m>,
    clients: Clients<'m>,
    requests: Requests<'m>,
    commits: Commits,
    claims: Claims,
    log: Log<'m>,

    // The parts of a leader.
    locks: LockServices<'m>,
    compactions: Compactions<'m>,
    bad_blocks: BadBlocks<'m>,
    admin_block: AdminBlockWriter<'m>,
    /// One, which is in the arena because the image moves the server on a small stack.
    health: &'m mut [HealthWriter<'m>],
    readers: Readers<'m>,
    waiters: Waiters<'m>,
    settings: SettingsState<'m>,
    freeze: Freeze,
    relocations: Relocations,
    snapshots: Snapshots<'m>,
    recalls: Recalls,
    handovers: Handovers,
    courtesy: Courtesy,
    epoch_writer: EpochWriter<'m>,
    fencing: Fencing,
    preempts: Preempts,
    client_info: ClientInfoTable<'m>,
    orphans: Orphans<'m>,

    // The parts that a standby runs too.
    listener: Listener,
    probes: ReachProbes<'m>,
    leaving: Leaving,
    link: Link,
    registration: RegistrationCheck,
    election_trace: ElectionTrace,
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
        // The other required features may be in the root, which only a leader reads.
        if !volume.has_feature(INCOMPAT_SETTINGS) || !volume.has_feature(INCOMPAT_ACLS) {
            return Err(StartError::Unconverted);
        }
        let address = config.address.or(volume.voter(config.slot.number()).map(Address::from));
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
        let features = match limits.file_locks.is_large(limits.sessions.clients_max) {
            true => cluster.features,
            false => cluster.features & !FEATURE_LARGE_LOCK_TABLES,
        };
        // An old program is refused only after it has proved the key: see `refuse_old_program`.
        let server = config.identity.incarnation;
        let cluster = Cluster { server, features, features_required: 0, ..cluster };
        let sessions = ServerSessionsConfig { cluster, timing: config.net };
        let job = RequestId { index: 0, generation: 0 };

        let mut voter = Voter::new(voter, config.identity, blocks).map_err(StartError::Voter)?;
        voter.learn_settings(volume.settings());
        voter.set_address(address);

        let store = Store::carve(arena, &limits.cache, volume, job)?;
        let sessions = ServerSessions::carve(arena, limits.sessions, sessions)?;
        let clients_max = limits.sessions.clients_max.into();
        Ok(Server {
            config: *config,
            phase: Phase::Following,
            is_stopping: false,
            serving_since: Instant(0),
            next: Next::Idle,
            transfers: Transfers::default(),
            actions: ActionQueue::default(),
            inbox: arena.one([0; PAYLOAD_BYTES_MAX])?,
            voter,
            store,
            clients: Clients::carve(arena, clients_max, sessions, config.timing)?,
            requests: Requests::carve(arena, limits)?,
            commits: Commits::new(&config.timing),
            claims: Claims::default(),
            log: Log::default(),
            locks: LockServices::carve(arena, limits, config.timing)?,
            compactions: Compactions::carve(arena, limits, volume)?,
            bad_blocks: BadBlocks::carve(arena, config)?,
            admin_block: AdminBlockWriter::carve(arena, config)?,
            health: HealthWriter::carve(arena)?,
            readers: Readers::carve(arena, limits, config.timing.pin)?,
            waiters: Waiters::carve(arena, limits.waiters_max)?,
            settings: SettingsState::carve(arena, config.slot)?,
            freeze: Freeze::new(),
            relocations: Relocations::default(),
            snapshots: Snapshots::carve(arena)?,
            recalls: Recalls::default(),
            handovers: Handovers::default(),
            courtesy: Courtesy::default(),
            epoch_writer: EpochWriter::carve(arena)?,
            fencing: Fencing::default(),
            preempts: Preempts::default(),
            client_info: ClientInfoTable::carve(arena, clients_max)?,
            orphans: Orphans::carve(arena, clients_max)?,
            listener: Listener::new(config, address.endpoint),
            probes: ReachProbes::carve(arena, clients_max, config.quorum.probe_ttl())?,
            leaving: Leaving::new(config),
            link: Link::new(config.net),
            registration: RegistrationCheck::default(),
            election_trace: ElectionTrace::default(),
        })
    }

    /// Enables fault injection: the server recalls unused loans even while space is free.
    pub fn inject(&mut self, chaos: Chaos) {
        self.recalls.inject(chaos);
    }

    /// Statistics since the server started.
    #[must_use]
    pub fn counters(&self) -> Counters {
        Counters { compaction: self.compactions.counters(), ..self.log.counters }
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
        self.log.pop()
    }

    /// Gives the name and the clock of this host, for the incidents that the server records.
    pub fn set_host(&mut self, now: Instant, host: &ClientInfo) {
        self.health[0].own.set_host(now, host);
    }

    /// Returns an incident of a server that does not lead. A platform that can report it to the
    /// leader calls this after each step. Otherwise the server stores it when it next leads.
    pub fn poll_incident(&mut self) -> Option<Incident> {
        if self.is_in_term() { None } else { self.health[0].own.pop() }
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

    /// Stops the server as soon as no client needs it; see [`is_over`](Self::is_over).
    pub fn leave(&mut self, now: Instant) {
        self.leaving.begin(now);
    }

    /// Whether the server was asked to leave, but stays because its clients have no other server.
    #[must_use]
    pub fn stays(&self) -> bool {
        self.leaving.has_begun() && !self.is_stopping && self.is_needed()
    }

    /// Whether stopping would leave clients without a server: this one is the leader, has clients,
    /// and has no successor.
    #[must_use]
    pub fn is_needed(&self) -> bool {
        net::leaving::is_needed(self.conditions(), &self.clients, &self.voter)
    }

    /// Whether the server accepts connections. A failure to listen is retried.
    #[must_use]
    pub fn is_listening(&self) -> bool {
        self.listener.is_listening()
    }

    /// Moves a server that has failed to listen to another address. Has no effect on one that
    /// listens, or on a volume without the feature `settings`.
    pub fn set_address(&mut self, address: Address) {
        self.listener.move_to(address, self.conditions(), &mut self.voter);
    }

    /// Reports whether the network link that carries the server's address is up. A platform that
    /// cannot tell never calls this.
    pub fn set_link(&mut self, is_up: bool) {
        self.link.on_reported(is_up, &mut self.log);
    }

    /// Reports that the machine's memory was loaded from a saved state, which ends the term. See
    /// [`Voter::is_memory_current`] for the writes that the server has already made.
    pub fn on_restored(&mut self, now: Instant) {
        self.voter.on_restored(now);
        self.step_notices(now);
    }

    /// How the volume uses reservations. A standby knows it from the quorum blocks.
    #[must_use]
    pub fn reservation_mode(&self) -> Mode {
        reservation_mode(&self.voter)
    }

    /// Decides what happens to writes under the host's current registration. A platform whose
    /// device has reservations calls this after each step, and steps again if it passes a new one.
    pub fn passage(&mut self, now: Instant, registration: Option<Registration>) -> Passage {
        let server = self.conditions();
        self.registration.passage(now, registration, server, &mut self.claims, &mut self.voter)
    }

    /// Returns a host that no mount could preempt. A platform that calls [`passage`](Self::passage)
    /// calls this afterwards, and reports the result with [`preempted`](Self::preempted).
    pub fn poll_preempt(&mut self, now: Instant) -> Option<Preempt> {
        self.serving().filter(|_| self.voter.may_act(now))?;
        self.preempts.poll(self.registration.can_preempt())
    }

    /// Reports the result of a [preempt](crate::reservation::preempt).
    pub fn preempted(&mut self, preempt: Preempt, is_proof: bool) {
        if self.serving().is_some() {
            let (proof, members) = (is_proof.then_some(preempt), &mut self.clients.members);
            self.preempts.on_answer(PLATFORM, proof, &self.voter, members, &mut self.log);
        }
    }

    /// Whether the server leads a frozen volume.
    #[must_use]
    pub fn is_frozen(&self) -> bool {
        self.freeze.holds_io()
    }

    /// The listed bad blocks.
    pub fn bad_blocks(&self) -> impl Iterator<Item = BadBlock> + '_ {
        self.bad_blocks.listed(&self.voter)
    }

    /// Returns the next client to fence. A platform that can fence calls this after each step, and
    /// reports the result with [`fenced`](Self::fenced); no other request is returned until then. A
    /// platform that cannot fence never calls it.
    pub fn poll_fence(&mut self, now: Instant) -> Option<Fence> {
        self.serving().filter(|_| self.voter.may_act(now))?;
        self.fencing.poll(now, &self.preempts, &self.clients.members)
    }

    /// Reports the result of a fence. `is_fenced` means that the client certainly no longer writes,
    /// and that none of its submitted I/O can still reach the device.
    pub fn fenced(&mut self, now: Instant, client: ClientId, is_fenced: bool) {
        self.fencing.on_result(now, client, is_fenced, &mut self.clients.members, &mut self.log);
    }

    fn conditions(&self) -> Conditions {
        Conditions {
            is_in_term: self.is_in_term(),
            is_serving: self.serving().is_some(),
            is_draining: matches!(self.phase, Phase::Ending { .. }) && self.transfers.in_flight > 0,
            is_stopping: self.is_stopping,
        }
    }

    #[inline]
    fn trace_election(&mut self, now: Instant) {
        let tracer = &mut self.log.tracer;
        self.election_trace.record(now, self.config.slot, self.phase, &self.voter, tracer);
    }

    fn is_in_term(&self) -> bool {
        !matches!(self.phase, Phase::Following | Phase::Ending { .. })
    }

    /// The leader's part of a step.
    fn step_leader(&mut self, now: Instant) -> Next {
        let mut next = Next::Idle;
        if self.serving().is_some() {
            next |= self.step_departures(now);
            self.orphans.step(&mut self.clients);
            next |= self.readers.step(now, &mut self.store, &mut self.clients, &mut self.log);
            next |= self.step_freeze(now);
            let Server { store, commits, requests, clients, freeze, claims, voter, log, .. } = self;
            let mut cx = snapshots::Borrowed {
                store,
                commits,
                requests,
                clients,
                freeze,
                relocations: &mut self.relocations,
                claims,
                voter,
                log,
            };
            next |= self.snapshots.step(now, &mut cx);
        }
        if self.freeze.holds_requests() {
            // The commit that a freeze waits for may itself wait for a read.
            self.take_wakeups();
        }
        if !self.freeze.holds_io() {
            next |= self.step_store(now);
        }
        if !self.freeze.holds_requests() {
            next |= self.step_requests(now);
            next |= self.step_store(now);
        }
        if self.serving().is_some() {
            next |= self.step_stored_state(now);
            let Server { config, voter, store, clients, requests, commits, locks, log, .. } = self;
            let volume = &config.volume;
            next |= self.settings.step(now, volume, voter, clients, &mut requests.table);
            self.preempts.step(now, voter, clients);
            clients.send_limits_notices(commits);
            let forwarder = self.handovers.forwarder(now, commits.root(), &store.cache);
            next |= locks.step_cluster_locks(now, volume, &forwarder, commits, clients, log);
            next |= locks.step_file_locks(clients);
            if !self.relocations.is_idle() {
                let space = self.statfs();
                next |= self.relocations.step(now, &space, &mut self.clients);
            }
        }
        // Moves the answers into the send buffers.
        self.clients.sessions.step(now);
        next
    }

    /// Steps the admin block and the health block.
    fn step_stored_state(&mut self, now: Instant) -> Next {
        let Server { clients, client_info, bad_blocks, admin_block, health, log, .. } = self;
        let health = &mut health[0];
        let term = self.store.term();
        let is_frozen = self.freeze.holds_io();
        if self.store.trees.era.0 > 0 {
            admin_block.note_deletion(self.snapshots.deleted_s(), is_frozen);
        }
        admin_block.step(now, term, is_frozen, clients, &mut health.paths);

        let mut next = health.paths.step(now, admin_block.ranges(), admin_block.probed_file(), log);
        health.own.collect(now, client_info, log);
        let volume_blocks = self.config.volume.blocks();
        let mut cx = health::Borrowed {
            term,
            is_frozen,
            volume_blocks,
            snapshots: self.snapshots.all().ok(),
            clients,
            client_info,
            bad_blocks,
            admin_block,
        };
        next |= health.step(now, &mut cx);
        next
    }

    fn step_freeze(&mut self, now: Instant) -> Next {
        let is_settled = self.store.open_commit() == Some(self.commits.confirmed().next())
            && self.transfers.in_flight == 0;
        self.freeze.step(now, is_settled, &self.claims, &mut self.clients, &mut self.log)
    }
}

impl<'m> Node<'m> for Server<'m> {
    fn handle(&mut self, now: Instant, event: Event<'m>) {
        self.log.tracer.on_input(now, &event);
        match event {
            Event::Completed(done) => self.on_completed(now, done),
            Event::Accepted(stream) => {
                let sessions = &mut self.clients.sessions;
                self.listener.on_accepted(now, stream, &self.config.secret, sessions);
            }
            Event::ListenFailed => self.listener.on_failed(now, &mut self.clients, &mut self.log),
            Event::Received { stream, len } => self.clients.sessions.received(now, stream, len),
            Event::Sent { stream, len } => self.clients.sessions.sent(stream, len),
            Event::Closed(stream) => self.clients.sessions.closed(stream),
            // The server never opens connections.
            Event::Connected { .. } | Event::ConnectFailed { .. } => {}
        }
    }

    fn step(&mut self, now: Instant) -> More {
        self.log.report_voter(self.config.slot, &mut self.voter);
        self.trace_election(now);
        self.step_notices(now);
        self.next = self.step_ending(now);
        self.step_sessions(now);
        let mut next = self.step_giving_way(now);
        if self.is_in_term() && self.voter.may_act(now) {
            next |= self.step_leader(now);
        }
        next |= Next::again_if(self.step_notices(now));
        self.health[0].own.collect(now, &self.client_info, &mut self.log);
        next |= self.step_actions(now);
        self.trace_election(now);
        self.next |= next;
        self.next.more()
    }

    fn poll_action(&mut self) -> Option<Action<'m>> {
        self.actions.pop(&mut self.next).inspect(|action| self.log.tracer.on_action(action))
    }

    fn poll_timeout(&self) -> Option<Instant> {
        (self.next | self.voter.poll_timeout() | self.clients.sessions.poll_timeout()).deadline()
    }

    fn recv_space(&mut self, stream: StreamId) -> &mut [u8] {
        self.clients.sessions.recv_space(stream)
    }

    fn send_bytes(&self, stream: StreamId) -> &[u8] {
        self.clients.sessions.send_bytes(stream)
    }

    fn add_entropy(&mut self, fresh: [u8; 16]) {
        crate::net::mix_entropy(&mut self.config.secret, fresh);
    }

    fn wants_device_size(&self) -> bool {
        self.voter.wants_device_size()
    }

    fn set_device_size(&mut self, _: Instant, blocks: u64) {
        self.voter.set_device_size(blocks);
    }
}

impl<'m> Traced<'m> for Server<'m> {
    fn tracer(&mut self) -> &mut Tracer<'m> {
        &mut self.log.tracer
    }

    fn set_trace_filter(&mut self, now: Instant, filter: Filter) {
        self.log.tracer.set_filter(now, filter);
        self.election_trace = ElectionTrace::default();
        self.trace_election(now);
        self.log.trace_pending(now, &self.requests.table);
    }
}

#[cfg(test)]
mod tests;
