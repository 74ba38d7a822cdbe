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
//! [`Mount`] holds the shared engine (file system, item cache, lock client, reader, transactions,
//! journal and loans) and one state struct per group of modules:
//!
//! | group | job |
//! |---|---|
//! | `link` | the connection to the leader, the lease and the device check |
//! | `ops` | operations in progress, and the reads that they wait for |
//! | `locks` | revocation, the kernel's caches and file locks |
//! | `commit` | when to commit a transaction and when to write the journal |
//! | `space` | loans, statfs and remote compaction |
//!
//! A method that needs only one group's state belongs to that group's struct. A method that
//! connects a group to the engine or to another group belongs to `Mount`, in that group's files.
//!
//! The *parts* `quotas`, `orphans`, `trimmer` and `declarations` go further, and a new subject
//! should follow them. A part has private fields, and does not know `Mount`. Its `step`, its
//! `poll_timeout` and its handlers get the mount's `Conditions`, and borrow only what they need.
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

use super::fs::{Context, Fs, Task};
use super::items::ItemCache;
use super::journal::Journal;
use super::loans::Loans;
use super::op::{self, Answer, Op, OpError, Request, Resume};
use super::reader::Reader;
use super::transaction::Transactions;
use crate::arena::Arena;
use crate::fair_share::LimitReached;
use crate::format::key::NameSecret;
use crate::format::settings::Settings;
use crate::format::wire::Kind;
use crate::format::wire::message::TrimRequest;
use crate::format::{BlockNo, CommitNo};
use crate::lock::client::{Class, LockClient, OpId};
use crate::mutant::{Mutant, is_active};
use crate::net::Ticket;
use crate::node::{Action, Event, More, Node};
use commit::Commit;
use conditions::{Conditions, Lifecycle};
use core::time::Duration;
use declarations::{Declarations, Uncommitted};
use device::{Flushes, TAG_DEVICE_CHECK, TAG_WATCHER, TAG_ZEROING};
use freeze::Freeze;
use handover::Handover;
use heapless::Deque;
use link::Link;
use locks::Locking;
use ops::Ops;
use ops::slots::{Park, PendingAnswer, Stage};
use orphans::Orphans;
use outrider_hal::{Instant, StreamId};
use quotas::{Borrowed, Quotas};
use shutdown::Shutdown;
use snapshot::LocalServer;
use space::Space;
use trimmer::Trimmer;
use write_errors::AllocatingWrites;

mod commit;
mod conditions;
mod config;
mod declarations;
mod device;
mod freeze;
mod handover;
mod limits;
mod link;
mod locks;
mod ops;
mod orphans;
mod quotas;
mod settings;
mod shutdown;
mod snapshot;
mod space;
mod status;
mod succession;
mod trace;
mod trimmer;
mod write_errors;

pub use config::{MountConfig, MountTiming, StartError};
pub use handover::Obstacle;
pub use limits::{LimitsError, MountLimits};
pub use shutdown::Refusal;
pub use snapshot::SnapshotVolume;
pub use status::{Counters, MountState};
pub use trimmer::discard_unit::DiscardUnit;

/// Capacity of the queue of pending actions.
const ACTIONS: usize = 64;

/// The time for which a request continues after a signal. Most signals are handled, by programs
/// that do not expect EINTR from files; a killed process waits no longer than this.
const INTERRUPT_DELAY: Duration = Duration::from_secs(1);

/// Borrows the [`Context`] of one operation attempt from the mount's fields.
macro_rules! context {
    ($mount:expr, $now:expr, $op:expr) => {
        Context {
            items: &mut $mount.items,
            reader: Some(&mut $mount.reader),
            locks: &mut $mount.locks,
            inos: &mut $mount.loans.inos,
            blocks: &mut $mount.loans.blocks,
            op: OpId($op),
            class: Class::Ordinary,
            now: $now,
            seq: $mount.transactions.seq().unwrap_or_default(),
            synced: $mount.journal.synced(),
            feed_seq: $mount.transactions.feed_seq().unwrap_or_default(),
            write_errors: $mount.counters.flushes_failed,
            volume: $mount.space.statfs.volume,
            has_inode_locks: $mount.config.volume.has_inode_locks(),
            has_archive: $mount.config.volume.has_archive(),
        }
    };
}

use context;

/// A protocol violation by the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Violation;

/// A client's state machine. See the module documentation.
pub struct Mount<'m> {
    config: MountConfig,
    lifecycle: Lifecycle,
    counters: Counters,

    // The engine, which all groups share.
    fs: Fs<'m>,
    items: ItemCache<'m>,
    locks: LockClient<'m>,
    reader: Reader<'m>,
    transactions: Transactions<'m>,
    journal: Journal<'m>,
    loans: Loans<'m>,
    /// The newest known root.
    root: CommitNo,

    // The state of each group of modules.
    link: Link<'m>,
    ops: Ops<'m>,
    locking: Locking<'m>,
    commit: Commit,
    space: Space<'m>,
    shutdown: Shutdown,
    freeze: Freeze,
    handover: Handover,
    /// An unanswered notice of the settings, with its proposal.
    notice: Option<(Ticket, Option<Settings>)>,
    /// The substitute for a server, in a snapshot mount.
    snapshot: Option<LocalServer>,

    // The parts.
    quotas: Quotas,
    orphans: Orphans,
    trimmer: Trimmer,
    declarations: Declarations,

    // The interface to the platform.
    actions: Deque<Action<'m>, ACTIONS>,
    flushes: Flushes,
    allocating: AllocatingWrites,
    /// The platform has write-behind data in flight.
    has_write_behind: bool,
    trace: trace::MountTrace<'m>,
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
        let link = Link::carve(arena, &limits.session, config, TAG_WATCHER, TAG_DEVICE_CHECK)?;
        let secret = NameSecret(volume.fields().name_key);
        let mut loans = Loans::carve(arena, &limits.loans(), volume)?;
        let journal_blocks = if config.read_only { 0 } else { limits.journal(volume) };
        loans.want_journal(journal_blocks);
        if config.read_only {
            loans.close();
        }
        Ok(Mount {
            config: *config,
            lifecycle: Lifecycle::Joining,
            counters: Counters::default(),
            fs: Fs::carve(arena, &limits.fs, limits.locks.locks, secret, volume.has_acls())?,
            items: ItemCache::carve(arena, &limits.items)?,
            locks: LockClient::carve(arena, &limits.locks)?,
            reader: Reader::carve(arena, &limits.reader, volume)?,
            transactions: Transactions::carve(arena, &limits.dirty(), volume)?,
            journal: Journal::carve(arena, volume, journal_blocks > 0)?,
            loans,
            root: CommitNo(0),
            link,
            ops: Ops::carve(arena, limits, TAG_ZEROING)?,
            locking: Locking::carve(arena, &limits.file_locks)?,
            commit: Commit::default(),
            space: Space::carve(arena, &limits.compact(config.read_only), config)?,
            shutdown: Shutdown::default(),
            freeze: Freeze::default(),
            handover: Handover::default(),
            notice: None,
            snapshot: None,
            quotas: Quotas::default(),
            orphans: Orphans::new(&config.timing),
            trimmer: Trimmer::new(config),
            declarations: Declarations::default(),
            actions: Deque::new(),
            flushes: Flushes::default(),
            allocating: AllocatingWrites::default(),
            has_write_behind: false,
            trace: trace::MountTrace::default(),
        })
    }

    /// Accepts a request, which the next [`step`](Node::step) starts. Returns it if its user has no
    /// slot left until another request ends, or if the mount has ended or is unmounting: see
    /// [`state`](Self::state).
    #[expect(clippy::result_large_err, reason = "there is no heap, and the caller gets it back")]
    pub fn submit(
        &mut self,
        now: Instant,
        id: op::RequestId,
        mut request: Request<&'m mut [u8]>,
    ) -> Result<(), Request<&'m mut [u8]>> {
        if matches!(request.op, Op::Forget { .. }) {
            // A forget never waits, so it needs no slot. It uses a reserved operation id.
            let mut task = Task::for_request();
            let mut cx = context!(self, now, self.ops.slots.count());
            let _ = self.fs.run(&mut cx, &mut task, &mut request);
            return Ok(());
        }
        match self.lifecycle {
            Lifecycle::Joining | Lifecycle::Mounted => {}
            Lifecycle::Leaving | Lifecycle::Left | Lifecycle::Evicted | Lifecycle::Refused => {
                return Err(request);
            }
        }
        let closed = match request.op {
            Op::Release { ino, handle } => Some((ino, handle)),
            _ => None,
        };
        let park = match request.op {
            Op::Statfs { .. } => Some(Park::Statfs),
            Op::Flush { ino, .. } => self.locking.file_locks.close_barrier(ino).map(Park::Closing),
            _ => None,
        };
        let at = self.ops.slots.begin(id, self.blocks_page_invalidation(&request.op), request)?;
        if let Some((ino, handle)) = closed {
            self.locking.file_locks.release(ino, handle.0);
        }
        if let Some(park) = park {
            self.ops.slots.set_stage(at, Stage::Parked(park));
        }
        self.delay_retry(at);
        self.trace_request(now, at);
        Ok(())
    }

    /// The next answer for the platform. Drain these promptly after each [`step`](Node::step),
    /// because an answer is valid only under the lease.
    pub fn poll_answer(&mut self) -> Option<(op::RequestId, Answer<&'m mut [u8]>)> {
        if let Some((id, result)) = self.poll_file_lock().or_else(|| self.trimmer.poll_answer()) {
            return Some((id, Answer::Done { result, buffer: None, ttl: op::ReplyTtl::default() }));
        }
        let at = if self.link.lease.is_expired() && !self.has_ended() {
            self.ops.slots.oldest_unleased()?
        } else {
            self.ops.slots.oldest_answering()?
        };
        let id = self.ops.slots.id(at);
        let mut pending_answer =
            self.ops.slots.body(at).answer.take().expect("the slot has an answer");
        if self.has_ended() && !matches!(pending_answer, PendingAnswer::Done(_)) {
            pending_answer = PendingAnswer::Done(Err(OpError::Io));
        }
        let answer = match pending_answer {
            PendingAnswer::Transfer(transfer) => {
                if transfer.is_allocating() {
                    self.ops.slots.body(at).is_allocating = true;
                    self.allocating.on_issued();
                }
                self.ops.slots.set_stage(at, Stage::Transferring);
                Answer::Transfer(transfer)
            }
            PendingAnswer::Ask(question) => {
                self.ops.slots.set_stage(at, Stage::CheckingAccess);
                Answer::Ask(self.ops.slots.body(at).request.caller.clone(), question)
            }
            PendingAnswer::Done(result) => {
                self.counters.requests += 1;
                self.trace_result(at, &result);
                let reply_ttl = self.ops.slots.body(at).ttl;
                let ttl = match self.has_ended() {
                    true => op::ReplyTtl::default(),
                    false => reply_ttl.delivered_at(self.locks.invalidations()),
                };
                Answer::Done { result, buffer: self.ops.slots.end(at), ttl }
            }
        };
        Some((id, answer))
    }

    /// Discards the free space in a range of the device, as for `FITRIM`, after this mount's own
    /// frees have been committed. The answer comes like a request's: [`op::Reply::Offset`] with the
    /// bytes discarded, or [`NotSupported`](OpError::NotSupported) if the volume, its leader or the
    /// device cannot do it. The caller has checked the permission.
    pub fn submit_trim(
        &mut self,
        now: Instant,
        id: op::RequestId,
        range: TrimRequest,
    ) -> Result<(), OpError> {
        if self.config.read_only {
            return Err(OpError::ReadOnly);
        }
        if range.from >= range.end.min(BlockNo(self.config.volume.blocks())) {
            return Err(OpError::Invalid);
        }
        self.trimmer.submit(now, self.conditions(), id, range)
    }

    /// Whether a discard is in flight.
    #[must_use]
    pub fn is_discarding(&self) -> bool {
        self.trimmer.is_discarding()
    }

    /// Whether a trim is in progress, or its loan is not yet returned.
    #[must_use]
    pub fn is_trimming(&self) -> bool {
        self.trimmer.is_busy()
    }

    /// Whether the kernel must drop its clean pages, because an evicted client may have changed
    /// their blocks since they were read. Poll it after each step.
    pub fn poll_stale_pages(&mut self) -> bool {
        self.fs.retained.poll_stale_pages()
    }

    /// A limit that programs have reached since the last call, for the log.
    pub fn poll_limit(&mut self) -> Option<LimitReached> {
        let reached = self.ops.slots.poll_limit().or_else(|| self.fs.poll_limit());
        reached.or_else(|| self.locking.file_locks.poll_limit())
    }

    /// Resumes a request after the platform has done what an answer asked for, or interrupts it.
    /// Has no effect on a request that has ended.
    pub fn resume(&mut self, now: Instant, id: op::RequestId, resume: Resume) {
        let Some(at) = self.ops.slots.find(id) else {
            if resume == Resume::Interrupted {
                self.cancel_file_lock(id);
                self.trimmer.interrupt(id);
            }
            return;
        };
        match (self.ops.slots.stage(at), resume) {
            (Stage::Transferring, Resume::Transferred(result)) => {
                if core::mem::take(&mut self.ops.slots.body(at).is_allocating) {
                    self.allocating.on_completed(result.is_ok());
                }
                self.ops.slots.body(at).task.transferred(result.is_ok());
                self.ops.slots.set_stage(at, Stage::Ready);
            }
            (Stage::CheckingAccess, Resume::Verdict(question, verdict)) => {
                self.ops.slots.body(at).request.caller.verdicts.record(question, verdict);
                self.ops.slots.set_stage(at, Stage::Ready);
            }
            (Stage::Parked(Park::Watch { .. }), Resume::Interrupted) => {
                self.ops.slots.signal(at, now);
            }
            (_, Resume::Interrupted) => self.ops.slots.signal(at, now.plus(INTERRUPT_DELAY)),
            (
                Stage::Free
                | Stage::Ready
                | Stage::Parked(_)
                | Stage::Answering
                | Stage::Transferring
                | Stage::CheckingAccess,
                Resume::Transferred(_) | Resume::Verdict(..),
            ) => {}
        }
    }

    /// Sets whether data reported as [transferred](Resume::Transferred) is still in flight to the
    /// device. The platform hides this from the local host: later reads and writes of these blocks
    /// are ordered after it, and a device flush starts when all earlier transfers have succeeded or
    /// were [reported as lost](Self::handle_lost_write). The mount hides it from other hosts by not
    /// returning blocks meanwhile.
    pub fn set_write_behind(&mut self, in_flight: bool) {
        self.has_write_behind = in_flight;
    }

    /// Starts to unmount: rejects new requests, finishes those in progress, commits everything and
    /// sends the farewell, which returns all loans. Waits for a server unless it has never reached
    /// one. Handles need not be closed.
    pub fn leave(&mut self, now: Instant) {
        let _ = now;
        match self.lifecycle {
            Lifecycle::Joining | Lifecycle::Mounted => self.lifecycle = Lifecycle::Leaving,
            Lifecycle::Leaving | Lifecycle::Left | Lifecycle::Evicted | Lifecycle::Refused => {}
        }
    }

    /// Whether the mount executes operations, ignoring the lease.
    fn is_operating(&self) -> bool {
        match self.lifecycle {
            Lifecycle::Mounted => true,
            // The unmount may have started before the mount had joined.
            Lifecycle::Leaving => self.transactions.seq().is_some(),
            Lifecycle::Joining | Lifecycle::Left | Lifecycle::Evicted | Lifecycle::Refused => false,
        }
    }

    /// Whether the mount has stopped, and only finishes work already in flight.
    fn has_ended(&self) -> bool {
        match self.lifecycle {
            Lifecycle::Left | Lifecycle::Evicted | Lifecycle::Refused => true,
            Lifecycle::Joining | Lifecycle::Mounted | Lifecycle::Leaving => false,
        }
    }

    /// Whether I/O to the volume may be submitted.
    fn may_submit(&self) -> bool {
        self.is_operating() && !self.link.lease.is_expired()
    }

    fn conditions(&self) -> Conditions {
        Conditions {
            lifecycle: self.lifecycle,
            is_operating: self.is_operating(),
            may_submit: self.may_submit(),
            is_read_only: self.config.read_only,
            is_quiescing: self.shutdown.quiescing,
            is_preparing_reload: self.handover.is_preparing,
            is_freezing: self.is_freezing(),
        }
    }

    /// Passes a new root to the accounts. A lock grant has one, so a client learns of quotas before
    /// it uses a lock that was granted after they were enabled.
    fn note_quota_root(&mut self) {
        self.fs.accounts.note_root(self.root);
        if self.config.volume.has_quotas() {
            self.fs.accounts.enable();
        }
    }

    fn step_quotas(&mut self, now: Instant) -> More {
        self.note_quota_root();
        let mount = self.conditions();
        let Mount { fs, reader, link, ops, orphans, .. } = self;
        let mut borrowed = Borrowed { mount, fs, reader, link, ops, orphans };
        self.quotas.step(now, self.journal.recorded(), &mut borrowed)
    }

    fn step_declarations(&mut self, now: Instant) -> More {
        let work = Uncommitted {
            items: &self.items,
            transactions: &self.transactions,
            has_write_behind: self.has_write_behind,
        };
        let mount = self.conditions();
        let has_sent = self.declarations.step(now, mount, &work, &mut self.fs, &mut self.link);
        self.counters.declarations += u64::from(has_sent);
        More::No
    }

    fn step_trimmer(&mut self, now: Instant) {
        let is_freeing = self.trimmer.awaits_frees() && self.is_freeing();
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
        self.link.lease.set_expired(self.locks.is_suspended(now));
        if self.link.lease.is_expired() {
            self.locks.expire_pending_replies();
        }
        if self.link.lease.is_expired()
            && self.lifecycle == Lifecycle::Mounted
            && is_active(Mutant::EvictionByLease)
        {
            self.on_evicted(now);
        }
        self.step_file_locks(now);
        if !self.has_ended() {
            self.step_signals(now);
            self.step_handover(now);
            self.end_awaits(now);
            self.step_statfs(now);
            self.step_space(now);
        }
        let mut more = More::No;
        if self.may_submit() {
            self.step_stale_retries(now);
            for more_of in [
                self.step_fills(now),
                self.step_revokes(now),
                self.step_operations(now),
                self.step_declarations(now),
                self.step_transaction(now),
                self.step_quotas(now),
                self.step_syncs(now),
            ] {
                more = if more_of == More::Yes { More::Yes } else { more };
            }
            let mount = self.conditions();
            self.orphans.step(now, mount, &mut self.fs, &mut self.ops.slots, &mut self.reader);
        } else if self.has_ended() {
            self.fail_all(now);
        }
        if self.step_prefetch(now) == More::Yes {
            more = More::Yes;
        }
        self.send_transaction(now);
        if self.step_loans(now) == More::Yes {
            more = More::Yes;
        }
        if self.step_compaction(now) == More::Yes {
            more = More::Yes;
        }
        if self.step_snapshot(now) == More::Yes {
            more = More::Yes;
        }
        if self.step_freeze(now) == More::Yes {
            more = More::Yes;
        }
        self.step_trimmer(now);
        self.collect_bad_blocks();
        self.step_requests(now);
        self.step_shutdown(now);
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
        self.actions.pop_front().inspect(|action| self.trace.tracer.on_action(action))
    }

    fn poll_timeout(&self) -> Option<Instant> {
        let up = self.link.is_up() && !self.shutdown.quiescing && self.link.can_send(Kind::Root);
        let root = up.then(|| self.link.lease.renewal_due()).flatten();
        let statfs = self.statfs_due().filter(|_| up && self.can_send_statfs());
        let mount = self.conditions();
        let works = mount.may_submit;
        let due = [
            self.link.leader.poll_timeout(),
            root,
            statfs,
            self.orphans.poll_timeout(mount, up, &self.link),
            self.loans_due(),
            works.then(|| self.locks.poll_timeout()).flatten(),
            works.then(|| self.ops.slots.next_time()).flatten(),
            self.ops.slots.next_signal(),
            self.locking.file_locks.poll_timeout(),
            self.transaction_timeout(),
            self.quotas.poll_timeout(mount, &self.fs, &self.link),
            self.declarations.poll_timeout(mount),
            self.sync_timeout(),
            self.compaction_timeout(),
            self.trimmer.poll_timeout(mount, &self.link),
            self.waiter_timeout(),
            self.report_timeout(),
            self.shutdown_timeout(),
            self.freeze.deadline(),
            self.device_check_timeout(),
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
        self.notice.is_some()
    }

    fn set_device_size(&mut self, now: Instant, blocks: u64) {
        self.answer_notice(now, blocks);
    }
}

#[cfg(test)]
mod tests;
