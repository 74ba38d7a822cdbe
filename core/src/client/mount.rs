//! The mount: the node that connects one host's file operations to the cluster.
//!
//! ```text
//!          greeted, root known            leave                farewell answered
//! Joining --------------------> Mounted ----------> Leaving -------------------> Left
//!                                |   ^
//!            no server, or the   v   |   greeted again, lease renewed
//!            lease has expired  Suspended
//!                                |
//!                                |   the leader has evicted the client, or the
//!                                |   device has lost an allocating write
//!                                +----------------------------------------> Evicted
//!                                |   the leader keeps refusing its requests
//!                                +----------------------------------------> Refused
//!    Joining ---- its device is not the leader's -------------------------> Refused
//! ```
//!
//! A [snapshot mount](Mount::mount_snapshot) has no server.
//!
//! # Structure
//!
//! [`Mount`] connects the `engine`, on which operations run, the `link` to the leader, and one
//! *part* for each subject, such as `commit`, `space`, `quotas` or `freeze`. A part has private
//! fields, and does not know `Mount`. Its step and its handlers get the mount's `Conditions`, and
//! borrow the engine, the link or another part if they need it. A new subject is a new part.
//!
//! The methods of `Mount` itself only route:
//!
//! | file | routes |
//! |---|---|
//! | this one | a step, to each part in turn |
//! | `platform` | the platform's requests, and their answers |
//! | `attempts` | a ready operation, to the engine or to the part that serves it |
//! | `fills` | the reader's results |
//! | `messages` | the leader's messages |
//! | `device` | block requests and their completions |
//! | `failure`, `handover` | the end of the mount, and the state that outlives it |
//! | `status`, `trace` | what an observer sees |
//!
//! # Invariants
//!
//! * Every accepted request gets one [`Answer::Done`], which returns its buffer. An [`Op::Forget`]
//!   is always accepted and gets none.
//! * After the lease has expired, no read result is returned and no I/O is submitted. The lease
//!   runs from when its renewal was *sent*, or from the leader's last observed write to the device
//!   if that is earlier.
//! * An interrupted request ends within a second, with or without a server, unless it is in the
//!   middle of a multi-step change or of a transfer.
//! * A suspended mount keeps its state and waits. Changes that are not durable are lost only if it
//!   is evicted, if it withdraws after [a lost write](Refusal::LostWrite), or if the server refuses
//!   its transactions permanently. Every request then fails with [`OpError::Io`].
//! * The item cache and the reader learn a grant's root before the lock admits any operation.
//! * A read-only mount changes no item, borrows nothing and writes nothing to the device. Its only
//!   transactions are empty ones, which advance its sequence number.

use crate::arena::Arena;
use crate::format::wire::Kind;
use crate::mutant::{Mutant, is_active};
use crate::node::{Action, Event, More, Node};
use bad_blocks::BadBlocks;
use commit::Commit;
use commit::syncs::Syncs;
use compaction::Compaction;
use conditions::{Conditions, Lifecycle};
use declarations::Declarations;
use device::{Flushes, TAG_DEVICE_CHECK, TAG_WATCHER};
use engine::Engine;
use freeze::Freeze;
use handover::Handover;
use heapless::Deque;
use link::Link;
use locks::file_locks;
use locks::revoke::Revokes;
use locks::stale_retries::StaleRetries;
use membership::{Membership, Remaining};
use ops::{aborts, prefetch};
use orphans::Orphans;
use outrider_hal::{Instant, StreamId};
use quotas::Quotas;
use reservation::Reservation;
use scans::Scans;
use settings::Notices;
use snapshot::LocalServer;
use space::Space;
use space::statfs::StatfsCache;
use trimmer::Trimmer;
use waiters::Waiters;
use write_errors::AllocatingWrites;

mod attempts;
mod bad_blocks;
mod commit;
mod compaction;
mod conditions;
mod config;
mod counters;
mod declarations;
mod device;
mod engine;
mod failure;
mod fills;
mod freeze;
mod handover;
mod limits;
mod link;
mod locks;
mod membership;
mod messages;
mod ops;
mod orphans;
mod platform;
mod quotas;
mod reservation;
mod scans;
mod settings;
mod slots;
mod snapshot;
mod space;
mod status;
mod trace;
mod trimmer;
mod waiters;
mod write_errors;

pub use config::{MountConfig, MountTiming, StartError};
pub use counters::Counters;
pub use handover::Obstacle;
pub use limits::{LimitsError, MountLimits};
pub use membership::Refusal;
pub use snapshot::SnapshotVolume;
pub use status::MountState;
pub use trimmer::discard_unit::DiscardUnit;

/// Capacity of the queue of pending actions.
const ACTIONS: usize = 64;

/// A protocol violation by the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Violation;

/// A client's state machine. See the module documentation.
pub struct Mount<'m> {
    engine: Engine<'m>,
    link: Link<'m>,

    // The parts.
    membership: Membership,
    commit: Commit,
    syncs: Syncs,
    revokes: Revokes,
    retries: StaleRetries,
    space: Space,
    statfs: StatfsCache,
    scans: Scans,
    quotas: Quotas,
    declarations: Declarations,
    compaction: Compaction,
    freeze: Freeze,
    notices: Notices,
    reservation: Reservation,
    bad_blocks: BadBlocks,
    orphans: Orphans,
    trimmer: Trimmer,
    waiters: Waiters<'m>,
    /// The substitute for a server, in a snapshot mount.
    snapshot: Option<LocalServer>,

    // The interface to the platform.
    actions: Deque<Action<'m>, ACTIONS>,
    flushes: Flushes,
    allocating: AllocatingWrites,
    handover: Handover,
    trace: trace::MountTrace,
    /// Attempts on the fast path since the last step.
    fast_streak: u32,
}

impl<'m> Mount<'m> {
    /// Validates the limits and allocates the mount from the arena. A measuring arena yields its
    /// size.
    pub fn carve(
        arena: &mut Arena<'m>,
        limits: &MountLimits,
        config: &MountConfig,
    ) -> Result<Mount<'m>, StartError> {
        limits.validate().map_err(StartError::Limits)?;
        let volume = &config.volume;
        if !config.timing.is_valid() || !config.net.is_valid() {
            return Err(StartError::Timing);
        }
        if !volume.is_writable() && !config.read_only {
            return Err(StartError::ReadOnly);
        }
        Ok(Mount {
            engine: Engine::carve(arena, limits, config)?,
            link: Link::carve(arena, &limits.session, config, TAG_WATCHER, TAG_DEVICE_CHECK)?,
            membership: Membership::default(),
            commit: Commit::default(),
            syncs: Syncs::default(),
            revokes: Revokes::default(),
            retries: StaleRetries::default(),
            space: Space::default(),
            statfs: StatfsCache::default(),
            scans: Scans::default(),
            quotas: Quotas::default(),
            declarations: Declarations::default(),
            compaction: Compaction::default(),
            freeze: Freeze::default(),
            notices: Notices::default(),
            reservation: Reservation::default(),
            bad_blocks: BadBlocks::default(),
            orphans: Orphans::new(&config.timing),
            trimmer: Trimmer::new(config),
            waiters: Waiters::carve(arena, limits.requests)?,
            snapshot: None,
            actions: Deque::new(),
            flushes: Flushes::default(),
            allocating: AllocatingWrites::default(),
            handover: Handover::default(),
            trace: trace::MountTrace::default(),
            fast_streak: 0,
        })
    }

    /// Makes this a snapshot mount. Must be the first call on a read-only mount.
    ///
    /// Returns false if the volume's state is invalid.
    pub fn mount_snapshot(&mut self, now: Instant, volume: &SnapshotVolume<'m>) -> bool {
        assert!(self.engine.config.read_only, "a snapshot mount is read-only");
        if self.note_root(&volume.root().root).is_ok() {
            self.scans.note_stable(volume.root().seq_stable);
            self.snapshot =
                LocalServer::start(now, volume, &mut self.statfs, &mut self.engine, &mut self.link);
        }
        self.snapshot.is_some()
    }

    /// Whether the mount executes operations, ignoring the lease.
    fn is_operating(&self) -> bool {
        match self.membership.lifecycle() {
            Lifecycle::Mounted => true,
            // The unmount may have started before the mount had joined.
            Lifecycle::Leaving => self.engine.transactions.seq().is_some(),
            Lifecycle::Joining | Lifecycle::Left | Lifecycle::Evicted | Lifecycle::Refused => false,
        }
    }

    fn has_ended(&self) -> bool {
        self.membership.lifecycle().has_ended()
    }

    /// Whether I/O to the volume may be submitted.
    fn may_submit(&self) -> bool {
        self.is_operating() && !self.link.lease.is_expired()
    }

    /// Whether the mount has no operation in progress and no I/O in flight.
    fn is_drained(&self) -> bool {
        self.engine.slots.used() == 0
            && (!self.engine.has_write_behind || is_active(Mutant::ReturnedUnwritten))
            && self.engine.transactions.in_flight() == 0
            && self.engine.journal.in_flight() == 0
            && self.engine.zeroing.in_flight() == 0
            && !self.is_discarding()
            && self.engine.compactor.is_idle()
    }

    fn conditions(&self) -> Conditions {
        Conditions {
            lifecycle: self.membership.lifecycle(),
            is_operating: self.is_operating(),
            may_submit: self.may_submit(),
            is_read_only: self.engine.config.read_only,
            is_snapshot: self.snapshot.is_some(),
            is_quiescing: self.membership.is_quiescing(),
            is_preparing_reload: self.handover.is_preparing,
            is_freezing: self.is_freezing(),
            is_draining: self.freeze.is_draining(),
        }
    }

    /// Passes a new root to the accounts. A lock grant has one, so a client learns of quotas before
    /// it uses a lock that was granted after they were enabled.
    fn note_quota_root(&mut self) {
        self.engine.fs.accounts.note_root(self.engine.root);
        if self.engine.config.volume.has_quotas() {
            self.engine.fs.accounts.enable();
        }
    }

    /// Calls the part that manages space, with what it borrows.
    fn with_space<T>(
        &mut self,
        call: impl FnOnce(&mut Space, &mut space::Borrowed<'_, 'm>) -> T,
    ) -> T {
        let mount = self.conditions();
        let Mount { space, engine, link, statfs, commit, orphans, .. } = self;
        call(space, &mut space::Borrowed { mount, engine, link, statfs, commit, orphans })
    }

    fn step_quotas(&mut self, now: Instant) -> More {
        self.note_quota_root();
        let mount = self.conditions();
        let Mount { engine, link, orphans, .. } = self;
        self.quotas.step(now, &mut quotas::Borrowed { mount, engine, link, orphans })
    }

    fn step_declarations(&mut self, now: Instant) -> More {
        self.declarations.step(now, self.conditions(), &mut self.engine, &mut self.link);
        More::No
    }

    fn step_membership(&mut self, now: Instant) {
        let mount = self.conditions();
        if matches!(mount.lifecycle, Lifecycle::Joining | Lifecycle::Mounted) {
            return;
        }
        let has_freed =
            self.orphans.is_empty() && !space::has_last_trims(mount, &self.engine, &self.link);
        let work = Remaining { is_drained: self.is_drained(), has_freed };
        self.membership.step(now, mount, work, &mut self.engine, &mut self.link);
    }

    fn step_snapshot(&mut self, now: Instant) -> More {
        let Some(server) = &mut self.snapshot else { return More::No };
        server.step(now, &mut self.membership, &mut self.engine, &mut self.link).unwrap_or_else(
            |refusal| {
                self.refuse(now, refusal);
                More::Yes
            },
        )
    }

    fn step_trimmer(&mut self, now: Instant) {
        let is_freeing =
            self.trimmer.awaits_frees() && self.orphans.is_freeing(self.conditions(), &self.engine);
        if let Some(until) = self.trimmer.step(now, self.conditions(), is_freeing, &mut self.link) {
            self.orphans.expedite();
            self.commit.expedite_frees(until);
        }
    }
}

impl<'m> Node<'m> for Mount<'m> {
    fn handle(&mut self, now: Instant, event: Event<'m>) {
        self.trace_input(now, &event);
        match event {
            Event::Completed(done) => self.on_completed(now, done),
            Event::Accepted(_)
            | Event::Connected { .. }
            | Event::ConnectFailed { .. }
            | Event::ListenFailed
            | Event::Received { .. }
            | Event::Sent { .. }
            | Event::Closed(_) => self.link.leader.handle(now, &event),
        }
    }

    fn step(&mut self, now: Instant) -> More {
        self.trace_changes(now);
        self.step_messages(now);
        self.link.lease.set_expired(self.engine.locks.is_suspended(now));
        if self.link.lease.is_expired() {
            self.engine.locks.expire_pending_replies();
        }
        if self.link.lease.is_expired()
            && self.membership.lifecycle() == Lifecycle::Mounted
            && is_active(Mutant::EvictionByLease)
        {
            self.on_evicted(now);
        }
        file_locks::step(now, self.conditions(), &mut self.engine, &self.link);
        if !self.has_ended() {
            aborts::end_interrupted(now, self.conditions(), &mut self.engine);
            if self.handover.is_preparing {
                aborts::abandon_background(now, &mut self.engine);
            }
            self.waiters.end_awaits(now, self.conditions(), &mut self.engine);
            self.statfs.step(
                now,
                self.conditions(),
                &mut self.orphans,
                &mut self.engine,
                &self.link,
            );
            self.with_space(|space, cx| space.step_checks(now, cx));
        }
        let mut more = More::No;
        if self.may_submit() {
            self.retries.step(now, &mut self.engine);
            for more_of in [
                self.step_fills(now),
                self.revokes.step(now, &mut self.commit, &mut self.engine),
                self.step_operations(now),
                self.step_declarations(now),
                self.commit.step(now, self.conditions(), &self.syncs, &mut self.engine, &self.link),
                self.step_quotas(now),
                self.syncs.step(
                    now,
                    self.conditions(),
                    || self.commit.dirty_since_ms(now, &self.link),
                    &mut self.engine,
                    &self.link,
                ),
            ] {
                more = if more_of == More::Yes { More::Yes } else { more };
            }
            let mount = self.conditions();
            self.orphans.step(now, mount, &mut self.engine);
        } else if self.has_ended() {
            aborts::fail_all(now, &mut self.engine);
        }
        if prefetch::step(now, self.conditions(), &mut self.engine) == More::Yes {
            more = More::Yes;
        }
        self.commit.send(now, self.conditions(), &mut self.engine, &mut self.link);
        if self.with_space(|space, cx| space.step(now, cx)) == More::Yes {
            more = More::Yes;
        }
        if self.compaction.step(now, self.conditions(), &mut self.engine, &mut self.link)
            == More::Yes
        {
            more = More::Yes;
        }
        if self.step_snapshot(now) == More::Yes {
            more = More::Yes;
        }
        if self.freeze.step(now, self.conditions(), &mut self.engine, &mut self.link) == More::Yes {
            more = More::Yes;
        }
        self.step_trimmer(now);
        self.bad_blocks.collect(self.conditions(), &mut self.engine);
        self.step_requests(now);
        self.step_membership(now);
        // Serialize this step's requests and answers into the send buffers.
        self.link.leader.session.step(now);
        self.trace_changes(now);
        match self.step_actions(now) {
            More::Yes => More::Yes,
            More::No if self.has_ready() => More::Yes,
            More::No => more,
        }
    }

    fn poll_action(&mut self) -> Option<Action<'m>> {
        self.actions.pop_front().inspect(|action| self.engine.tracer.on_action(action))
    }

    fn poll_timeout(&self) -> Option<Instant> {
        let up =
            self.link.is_up() && !self.membership.is_quiescing() && self.link.can_send(Kind::Root);
        let root = up.then(|| self.link.lease.renewal_due()).flatten();
        let statfs = self
            .statfs
            .request_time(&self.engine)
            .filter(|_| up && StatfsCache::can_send(&self.link));
        let mount = self.conditions();
        let works = mount.may_submit;
        let due = [
            self.link.leader.poll_timeout(),
            root,
            statfs,
            self.orphans.poll_timeout(mount, up, &self.link),
            self.space.retry_time(&self.engine),
            works.then(|| self.engine.locks.poll_timeout()).flatten(),
            works.then(|| self.engine.slots.next_time()).flatten(),
            self.engine.slots.next_signal(),
            self.engine.file_locks.poll_timeout(),
            self.commit.poll_timeout(mount, &self.syncs, &self.engine, &self.link),
            self.quotas.poll_timeout(mount, &self.engine.fs, &self.link),
            self.declarations.poll_timeout(mount),
            self.syncs.poll_timeout(mount, &self.engine, &self.link),
            self.compaction.poll_timeout(mount, &self.engine, &self.link),
            self.trimmer.poll_timeout(mount, &self.link),
            self.waiters.report_time(mount, &self.engine, &self.link),
            self.bad_blocks.report_timeout(mount, &self.link),
            self.membership.poll_timeout(),
            self.freeze.deadline(),
            self.link.device_check_timeout(mount),
            (works || self.has_inherited_lease())
                .then_some(self.link.lease.until())
                .filter(|_| !is_active(Mutant::AnswerAfterLease)),
        ];
        due.into_iter().flatten().min()
    }

    fn recv_space(&mut self, stream: StreamId) -> &mut [u8] {
        self.link.leader.recv_space(stream)
    }

    fn send_bytes(&self, stream: StreamId) -> &[u8] {
        self.link.leader.send_bytes(stream)
    }

    fn wants_device_size(&self) -> bool {
        self.notices.wants_device_size()
    }

    fn set_device_size(&mut self, now: Instant, blocks: u64) {
        if let Err(refusal) = self.notices.answer(blocks, &self.engine, &mut self.link) {
            self.refuse(now, refusal);
        }
    }
}

#[cfg(test)]
mod tests;
