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
//!                                |   device has lost an initializing write
//!                                +----------------------------------------> Evicted
//!                                |   the leader keeps refusing its requests
//!                                +----------------------------------------> Refused
//!    Joining ---- its device is not the leader's -------------------------> Refused
//! ```
//!
//! A [serverless mount](Mount::mount_serverless) has no server.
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
//! | `failure`, `reload` | the end of the mount, and the state that outlives it |
//! | `status`, `trace` | what an observer sees |
//!
//! # Deadlines
//!
//! A part's step returns [`Next`], so a timer is a field of its part and a test in that step. A
//! part that gives work to an earlier part of the step returns [`Next::Again`]. A step follows each
//! event, request and resumption; any other call of the platform that gives a part work sets
//! `next`.
//!
//! # Invariants
//!
//! * Every accepted request gets one `Answer::Done`, which returns its buffer. An `Op::Forget`
//!   is always accepted and gets none.
//! * After the lease has expired, no read result is returned and no I/O is submitted. The lease
//!   runs from when its renewal was *sent*, or from the leader's last observed write to the device
//!   if that is earlier.
//! * An interrupted request ends within a second, with or without a server, unless it is in the
//!   middle of a multi-step change or of a transfer.
//! * A suspended mount keeps its state and waits. Changes that are not durable are lost only if it
//!   is evicted, if it withdraws after [a lost write](Refusal::LostWrite), or if the server refuses
//!   its transactions permanently. Every request then fails with `OpError::Io`.
//! * The item cache and the reader learn a grant's root before the lock admits any operation.
//! * A read-only mount changes no item, borrows nothing and writes nothing to the device. Its only
//!   transactions are empty ones, which advance its sequence number.

use crate::arena::Arena;
use crate::client::op::checksums::Settled;
use crate::format::Ino;
use crate::format::bad_data::BadRanges;
use crate::mutant;
use crate::node::{Action, ActionQueue, Event, More, Next, Node};
use activity::Profile;
use bad_blocks::BadBlocks;
use bad_data::BadDataReports;
use commit::Commit;
use commit::syncs::Syncs;
use compaction::Compaction;
use conditions::{Conditions, Lifecycle};
use declarations::Declarations;
use device::{Flushes, TAG_DEVICE_CHECK, TAG_WATCHER};
use engine::Engine;
use freeze::Freeze;
use link::Link;
use locks::file_locks;
use locks::revoke::Revokes;
use locks::stale_retries::StaleRetries;
use membership::{Membership, Remaining};
use ops::{aborts, prefetch};
use orphans::Orphans;
use outrider_hal::{Instant, StreamId};
use quotas::Quotas;
use reload::Reload;
use relocations::Relocator;
use reservation::Reservation;
use scans::Scans;
use serverless::LocalServer;
use settings::Notices;
use snapshots::Snapshots;
use space::Space;
use space::statfs::StatfsCache;
use trimmer::Trimmer;
use trouble::Trouble;
use waiters::Waiters;
use write_errors::InitializingWrites;

mod activity;
mod attempts;
mod bad_blocks;
mod bad_data;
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
mod limits;
mod link;
mod locks;
mod marks;
mod membership;
mod messages;
mod names;
mod ops;
mod orphans;
mod platform;
mod quotas;
mod refusal;
mod reload;
mod relocations;
mod reservation;
mod scans;
mod serverless;
mod settings;
mod slots;
mod snapshots;
mod space;
mod status;
mod trace;
mod trimmer;
mod trouble;
mod unsharing;
mod waiters;
mod write_errors;

pub use activity::SKIP_TO_REREAD;
pub use config::{MountConfig, MountTiming, StartError};
pub use counters::Counters;
pub use device::WRITES_IN_FLIGHT_MAX;
pub use limits::{LimitsError, MountLimits};
pub use refusal::Refusal;
pub use reload::Obstacle;
pub use serverless::ServerlessVolume;
pub use status::MountState;
pub use trimmer::discard_unit::DiscardUnit;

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
    relocator: Relocator,
    compaction: Compaction,
    freeze: Freeze,
    snapshots: Snapshots,
    notices: Notices,
    reservation: Reservation,
    bad_blocks: BadBlocks,
    bad_data: BadDataReports,
    orphans: Orphans,
    trimmer: Trimmer,
    waiters: Waiters<'m>,
    profile: Profile,
    trouble: Trouble,
    /// The substitute for a server, in a serverless mount.
    serverless: Option<LocalServer>,

    // The interface to the platform.
    actions: ActionQueue<'m>,
    flushes: Flushes,
    initializing: InitializingWrites,
    mark_periods: marks::MarkPeriods,
    reload: Reload,
    trace: trace::MountTrace,
    /// Attempts on the fast path since the last step.
    fast_streak: u32,
    /// When the parts need their next step.
    next: Next,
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
            relocator: Relocator::default(),
            compaction: Compaction::default(),
            freeze: Freeze::default(),
            snapshots: Snapshots::default(),
            notices: Notices::default(),
            reservation: Reservation::default(),
            bad_blocks: BadBlocks::default(),
            bad_data: BadDataReports::default(),
            orphans: Orphans::new(&config.timing),
            trimmer: Trimmer::new(config),
            waiters: Waiters::carve(arena, limits.requests)?,
            profile: Profile::default(),
            trouble: Trouble::default(),
            serverless: None,
            actions: ActionQueue::default(),
            flushes: Flushes::default(),
            initializing: InitializingWrites::default(),
            mark_periods: marks::MarkPeriods::default(),
            reload: Reload::default(),
            trace: trace::MountTrace::default(),
            fast_streak: 0,
            next: Next::Again,
        })
    }

    /// Makes this a serverless mount. Must be the first call on a read-only mount.
    ///
    /// Returns false if the volume's state is invalid.
    pub fn mount_serverless(&mut self, now: Instant, volume: &ServerlessVolume<'m>) -> bool {
        assert!(self.engine.config.read_only, "a snapshot mount is read-only");
        if volume.is_replica() {
            self.engine.reader.expect_snapshot_roots();
        }
        self.engine.reader.snapshots.is_live_tree_old = !volume.opens_offline_files();
        if self.note_root(&volume.root().root).is_ok() {
            self.scans.note_stable(volume.root().seq_stable);
            self.serverless =
                LocalServer::start(now, volume, &mut self.statfs, &mut self.engine, &mut self.link);
        }
        self.serverless.is_some()
    }

    /// Fails the reads of the data in these entries, instead of those given before.
    pub fn withhold(&mut self, entries: &BadRanges) {
        self.engine.fs.withheld.entries.clone_from(entries);
    }

    /// The number of a reading of the list of bad data, which the platform must begin after this
    /// call, and pass to [`handle_bad_data_list`](Self::handle_bad_data_list).
    pub fn poll_bad_data_reading(&mut self) -> Option<u64> {
        self.engine.fs.known_bad_data.poll_reading()
    }

    /// Ends such a reading. `None` says that it has failed.
    pub fn handle_bad_data_list(&mut self, number: u64, entries: Option<&BadRanges>) {
        self.engine.fs.known_bad_data.on_read(number, entries);
        self.engine.slots.wake(|park| *park == slots::Park::BadData);
    }

    /// Whether the file's mark is this mount's own, so that its written regions are no doubts.
    #[must_use]
    pub fn owns_mark(&self, ino: Ino) -> bool {
        self.engine.fs.marks.contains(ino)
    }

    /// Whether the mount has met a mark that has outlived its writer.
    #[must_use]
    pub fn has_found_doubt(&self) -> bool {
        self.engine.fs.marks.has_found_doubt
    }

    /// What has been settled in a file since the last call, for a report.
    pub fn poll_settled(&mut self) -> Option<Settled> {
        self.engine.fs.poll_settled()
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
        let has_write_behind = self.engine.has_write_behind;
        mutant!(ReturnedUnwritten => let has_write_behind = false);
        self.engine.slots.used() == 0
            && !has_write_behind
            && self.engine.transactions.in_flight() == 0
            && self.engine.journal.in_flight() == 0
            && !self.is_discarding()
            && self.engine.compactor.is_idle()
            && self.engine.fs.relocations.copier.in_flight() == 0
    }

    fn conditions(&self) -> Conditions {
        Conditions {
            lifecycle: self.membership.lifecycle(),
            is_operating: self.is_operating(),
            may_submit: self.may_submit(),
            is_read_only: self.engine.config.read_only,
            is_serverless: self.serverless.is_some(),
            is_quiescing: self.membership.is_quiescing(),
            is_preparing_reload: self.reload.is_preparing,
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

    /// Notes whether the lease has expired.
    fn step_lease(&mut self, now: Instant) -> Next {
        self.link.lease.set_expired(self.engine.locks.is_suspended(now));
        if self.link.lease.is_expired() {
            self.engine.locks.expire_pending_replies();
        }
        mutant!(EvictionByLease if self.state() == MountState::Suspended => self.on_evicted(now));
        mutant!(AnswerAfterLease => return Next::Idle);
        self.lease_end().into()
    }

    /// Ends the waits that must end even without a lease.
    fn step_waits(&mut self, now: Instant) -> Next {
        let mount = self.conditions();
        let Mount { engine, link, .. } = self;
        file_locks::step(now, mount, engine, link);
        if mount.has_ended() {
            aborts::fail_all(now, engine);
            return Next::Idle;
        }
        aborts::end_interrupted(now, mount, engine);
        if mount.is_preparing_reload {
            aborts::abandon_background(now, &mut self.orphans, engine);
        }
        self.waiters.end_awaits(now, mount, engine);
        let next = self.statfs.step(now, mount, &mut self.orphans, engine, link);
        self.with_space(|space, cx| space.step_checks(now, cx));
        next
    }

    /// Runs operations, and makes their changes durable.
    fn step_under_lease(&mut self, now: Instant) -> Next {
        let mount = self.conditions();
        self.retries.step(now, &mut self.engine);
        let mut next = self.step_fills(now);
        next |= self.revokes.step(now, true, &mut self.commit, &mut self.engine);
        next |= self.step_operations(now);
        self.note_quota_root();
        let Mount { engine, link, orphans, commit, syncs, .. } = self;
        next |= self.quotas.step(now, &mut quotas::Borrowed { mount, engine, link, orphans });
        next |= self.declarations.step(now, mount, engine, link);
        next |= self.mark_periods.step(now, mount, commit, engine);
        next |= commit.step(now, mount, syncs, engine, link);
        next |= syncs.step(now, mount, || commit.dirty_since_ms(now, link), engine, link);
        next |= commit.send(now, mount, engine, link);
        next | orphans.step(now, mount, engine)
    }

    /// Steps the parts that have work in any state of the mount.
    fn step_background(&mut self, now: Instant) -> Next {
        let mount = self.conditions();
        let mut next = prefetch::step(now, mount, &mut self.engine);
        next |= self.with_space(|space, cx| space.step(now, cx));
        let Mount { engine, link, orphans, commit, .. } = self;
        next |= self.relocator.step(now, mount, engine, link, &mut self.statfs);
        next |= self.compaction.step(now, mount, engine, link);
        next |= self.trimmer.step(now, mount, orphans, commit, engine, link);
        self.bad_blocks.collect(mount, engine);
        // These two change the conditions.
        next |= self.freeze.step(now, mount, engine, link);
        next | self.step_serverless(now)
    }

    fn step_membership(&mut self, now: Instant) -> Next {
        let mount = self.conditions();
        if matches!(mount.lifecycle, Lifecycle::Joining | Lifecycle::Mounted) {
            return Next::Idle;
        }
        let has_freed =
            self.orphans.is_empty() && !space::has_last_releases(mount, &self.engine, &self.link);
        let work = Remaining { is_drained: self.is_drained(), has_freed };
        self.membership.step(now, mount, work, &mut self.engine, &mut self.link)
    }

    fn step_serverless(&mut self, now: Instant) -> Next {
        let Some(server) = &mut self.serverless else { return Next::Idle };
        server.step(now, &mut self.membership, &mut self.engine, &mut self.link).unwrap_or_else(
            |refusal| {
                self.refuse(now, refusal);
                Next::Again
            },
        )
    }
}

impl<'m> Node<'m> for Mount<'m> {
    fn handle(&mut self, now: Instant, event: Event<'m>) {
        self.profile.sample(now, &self.engine, &self.link);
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
        self.profile.sample(now, &self.engine, &self.link);
        self.trace_changes(now);
        let mut next = self.step_messages(now);
        next |= self.step_lease(now);
        next |= self.step_waits(now);
        if self.may_submit() {
            next |= self.step_under_lease(now);
        } else if self.is_operating() {
            next |= self.commit.send(now, self.conditions(), &mut self.engine, &mut self.link);
            if self.link.awaits_releases() {
                aborts::restart_after_pause(now, &mut self.engine);
                next |= self.revokes.step(now, false, &mut self.commit, &mut self.engine);
            }
        }
        next |= self.link.step_releases(now, &mut self.engine);
        next |= self.step_background(now);
        next |= self.step_requests(now);
        next |= self.step_membership(now);
        // Serialize this step's requests and answers into the send buffers.
        self.link.leader.session.step(now);
        self.trace_changes(now);
        next |= self.step_actions(now);
        self.next = next | Next::again_if(self.has_ready());
        self.next.more()
    }

    fn poll_action(&mut self) -> Option<Action<'m>> {
        self.actions.pop(&mut self.next).inspect(|action| self.engine.tracer.on_action(action))
    }

    fn poll_timeout(&self) -> Option<Instant> {
        (self.next | self.link.leader.poll_timeout() | self.engine.timers(self.may_submit()))
            .deadline()
    }

    fn recv_space(&mut self, stream: StreamId) -> &mut [u8] {
        self.link.leader.recv_space(stream)
    }

    fn send_bytes(&self, stream: StreamId) -> &[u8] {
        self.link.leader.send_bytes(stream)
    }

    fn add_entropy(&mut self, fresh: [u8; 16]) {
        self.link.leader.add_entropy(fresh);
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
