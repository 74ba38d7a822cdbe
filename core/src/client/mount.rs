//! The mount: the node that connects one host's file operations to the cluster.
//!
//! ```text
//!          greeted, root known            leave                farewell answered
//! Joining --------------------> Mounted ----------> Leaving -------------------> Left
//!                                |   ^
//!            no server, or the   v   |   greeted again, lease renewed
//!            lease has expired  Suspended
//!                                |
//!                                |   the leader has evicted the client
//!                                +----------------------------------------> Evicted
//!                                |   the leader keeps refusing its requests
//!                                +----------------------------------------> Refused
//!    Joining ---- its device is not the leader's -------------------------> Refused
//! ```
//!
//! A [snapshot mount](Mount::freeze) has no server.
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
//!   is evicted, or if the server refuses its transactions permanently. Every request then fails
//!   with [`OpError::Io`].
//! * The item cache and the reader learn a grant's root before the lock admits any operation.
//! * A read-only mount changes no item, borrows nothing and writes nothing to the device. Its only
//!   transactions are empty ones, which advance its sequence number.

use super::compact::Compactor;
use super::fs::{Context, Fs, Step, Task, Wait};
use super::items::ItemCache;
use super::journal::Journal;
use super::loans::Loans;
use super::op::query::Query;
use super::op::{self, Answer, Op, OpError, Request, Resume};
use super::reader::Reader;
use super::transaction::{Durable, NotNow, Transactions};
use crate::arena::Arena;
use crate::file_locks::client::FileLockClient;
use crate::format::key::NameSecret;
use crate::format::wire::Kind;
use crate::format::wire::message::ClientRequest;
use crate::format::{CommitNo, Ino};
use crate::lock::client::{Class, LockClient, OpId};
use crate::lock::{LockName, Mode};
use crate::mutant::{Mutant, is_active};
use crate::node::{Action, Event, More, Node};
use crate::quota::LimitReached;
use commit::syncs::Company;
use commit::transactions::Due;
use core::time::Duration;
use device::{Flushes, TAG_LOOKS, TAG_WATCHER, TAG_ZEROING};
use heapless::Deque;
use link::client_info::Introduction;
use link::device_check::Looks;
use link::leader::Way;
use link::messages::RootQuestion;
use locks::kernel_cache::TurnedBack;
use ops::feed::Changes;
use ops::slots::{Park, Say, Slots, Stage};
use ops::zeroing::Zeroing;
use outrider_hal::{Instant, StreamId};
use shutdown::Ending;
use snapshot::Stand;
use space::loans::Pauses;
use space::orphans::{Orphans, Scan};
use space::statfs::StatfsCache;

mod commit;
mod config;
mod device;
mod limits;
mod link;
mod locks;
mod ops;
mod shutdown;
mod snapshot;
mod space;
mod status;
mod trace;

pub use config::{MountConfig, MountTiming, StartError};
pub use limits::{LimitsError, MountLimits};
pub use shutdown::Refusal;
pub use snapshot::Frozen;
pub use status::{Counters, MountState};

/// Capacity of the queue of pending actions.
const ACTIONS: usize = 64;

/// Operation attempts per step.
const RUNS_PER_STEP: u32 = 64;
/// Items copied for a snapshot, or cleaned after one, per step.
const COPY_BUDGET: u32 = 512;
/// How long a request continues after a signal. Most signals are handled, by programs that do not
/// expect EINTR from files; a killed process waits no longer than this.
const PATIENCE: Duration = Duration::from_secs(1);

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
            volume: $mount.statfs.volume,
        }
    };
}

use context;

/// The mount's lifecycle state, ignoring the lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Life {
    Joining,
    Mounted,
    Leaving,
    Left,
    Evicted,
    Refused,
}

/// A protocol violation by the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Violation;

/// A client's state machine. See the module documentation.
pub struct Mount<'m> {
    config: MountConfig,
    life: Life,
    /// When the last renewal was sent that was answered.
    renewed_at: Instant,
    looks: Looks<'m>,
    /// When the lease is over.
    lease_until: Instant,
    /// It was over at the last step.
    suspended: bool,
    counters: Counters,
    way: Way<'m>,
    fs: Fs<'m>,
    items: ItemCache<'m>,
    locks: LockClient<'m>,
    file_locks: FileLockClient<'m>,
    reader: Reader<'m>,
    transactions: Transactions<'m>,
    journal: Journal<'m>,
    company: Company,
    flushes: Flushes,
    loans: Loans<'m>,
    slots: Slots<'m>,
    zeroing: Zeroing<'m>,
    compactor: Compactor<'m>,
    /// Nothing about compaction is told before this time, after there was no room for it.
    compact_at: Instant,
    orphans: Orphans,
    scan: Scan,
    feed: Changes,
    due: Due,
    /// The newest root heard of.
    root: CommitNo,
    /// The question for it that is under way.
    root_question: Option<RootQuestion>,
    /// When it is asked again.
    ask_root_at: Instant,
    /// No root that is known can be read.
    root_wanted: bool,
    statfs: StatfsCache,
    introduction: Introduction,
    turned_back: TurnedBack,
    pauses: Pauses,
    /// The lock whose caches are being dropped, and what is kept of it.
    dropping: Option<(LockName, Mode)>,
    ending: Ending,
    /// The platform has write-behind data in flight.
    behind: bool,
    /// The substitute for a server, in a snapshot mount.
    frozen: Option<Stand>,
    actions: Deque<Action<'m>, ACTIONS>,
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
        let way = Way::carve(arena, &limits.session, config, TAG_WATCHER)?;
        let secret = NameSecret(volume.fields().name_key);
        let mut loans = Loans::carve(arena, &limits.loans(), volume)?;
        let journal_blocks = if config.read_only { 0 } else { limits.journal(volume) };
        loans.want_journal(journal_blocks);
        if config.read_only {
            loans.close();
        }
        Ok(Mount {
            config: *config,
            life: Life::Joining,
            renewed_at: Instant(0),
            looks: Looks::carve(arena, volume.volume(), config.timing.lease, TAG_LOOKS)?,
            lease_until: Instant(0),
            suspended: true,
            counters: Counters::default(),
            way: way.ok_or(StartError::Timing)?,
            fs: Fs::carve(arena, &limits.fs, secret, volume.has_acls())?,
            items: ItemCache::carve(arena, &limits.items)?,
            locks: LockClient::carve(arena, &limits.locks)?,
            file_locks: FileLockClient::carve(arena, &limits.file_locks)?,
            reader: Reader::carve(arena, &limits.reader, volume)?,
            transactions: Transactions::carve(arena, &limits.dirty(), volume)?,
            journal: Journal::carve(arena, volume, journal_blocks > 0)?,
            company: Company::default(),
            flushes: Flushes::default(),
            loans,
            slots: Slots::carve(arena, limits)?,
            zeroing: Zeroing::carve(arena, limits.zeroings, TAG_ZEROING)?,
            compactor: Compactor::carve(arena, &limits.compact(config.read_only), volume)?,
            compact_at: Instant(0),
            orphans: Orphans::default(),
            scan: Scan::NEW,
            feed: Changes::default(),
            due: Due::default(),
            root: CommitNo(0),
            root_question: None,
            ask_root_at: Instant(0),
            root_wanted: false,
            statfs: StatfsCache::new(volume.blocks()),
            introduction: Introduction::default(),
            turned_back: TurnedBack::default(),
            pauses: Pauses::default(),
            dropping: None,
            ending: Ending::default(),
            behind: false,
            frozen: None,
            actions: Deque::new(),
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
            let mut task = Task::answer();
            let mut cx = context!(self, now, self.slots.count());
            let _ = self.fs.run(&mut cx, &mut task, &mut request);
            return Ok(());
        }
        match self.life {
            Life::Joining | Life::Mounted => {}
            Life::Leaving | Life::Left | Life::Evicted | Life::Refused => return Err(request),
        }
        let closed = match request.op {
            Op::Release { ino, handle } => Some((ino, handle)),
            _ => None,
        };
        let park = match request.op {
            Op::Statfs => Some(Park::Statfs),
            Op::Flush { ino, .. } => self.file_locks.closing(ino).map(Park::Closing),
            _ => None,
        };
        let at = self.slots.begin(id, self.frees_pages(&request.op), request)?;
        if let Some((ino, handle)) = closed {
            self.file_locks.release(ino, handle.0);
        }
        if let Some(park) = park {
            self.slots.stand(at, Stage::Parked(park));
        }
        self.hold_back(at);
        self.trace_request(now, at);
        Ok(())
    }

    /// The next answer for the platform. Drain these promptly after each [`step`](Node::step),
    /// because an answer is valid only under the lease.
    pub fn poll_answer(&mut self) -> Option<(op::RequestId, Answer<&'m mut [u8]>)> {
        if let Some((id, result)) = self.poll_file_lock() {
            return Some((id, Answer::Done { result, lent: None, valid: op::Valid::default() }));
        }
        let at = if self.suspended && !self.has_ended() {
            self.slots.oldest_unleased()?
        } else {
            self.slots.oldest_said()?
        };
        let id = self.slots.id(at);
        let mut say = self.slots.body(at).say.take().expect("the slot has an answer");
        if self.has_ended() && !matches!(say, Say::Done(_)) {
            say = Say::Done(Err(OpError::Io));
        }
        let answer = match say {
            Say::Transfer(transfer) => {
                self.slots.stand(at, Stage::Moving);
                Answer::Transfer(transfer)
            }
            Say::Ask(question) => {
                self.slots.stand(at, Stage::Asking);
                Answer::Ask(self.slots.body(at).request.caller.clone(), question)
            }
            Say::Done(result) => {
                self.counters.requests += 1;
                self.trace_result(at, &result);
                let valid = self.slots.body(at).valid;
                let valid = match self.has_ended() {
                    true => op::Valid::default(),
                    false => valid.heard_at(self.locks.recalled()),
                };
                Answer::Done { result, lent: self.slots.end(at), valid }
            }
        };
        Some((id, answer))
    }

    /// A limit that programs have reached since the last call, for the log.
    pub fn poll_limit(&mut self) -> Option<LimitReached> {
        let reached = self.slots.poll_limit().or_else(|| self.fs.poll_limit());
        reached.or_else(|| self.file_locks.poll_limit())
    }

    /// Resumes a request after the platform has done what an answer asked for, or interrupts it.
    /// Has no effect on a request that has ended.
    pub fn resume(&mut self, now: Instant, id: op::RequestId, resume: Resume) {
        let Some(at) = self.slots.find(id) else {
            if resume == Resume::Interrupted {
                self.cancel_file_lock(id);
            }
            return;
        };
        match (self.slots.stage(at), resume) {
            (Stage::Moving, Resume::Transferred(result)) => {
                self.slots.body(at).task.transferred(result.is_ok());
                self.slots.stand(at, Stage::Ready);
            }
            (Stage::Asking, Resume::Verdict(question, verdict)) => {
                self.slots.body(at).request.caller.verdicts.record(question, verdict);
                self.slots.stand(at, Stage::Ready);
            }
            (_, Resume::Interrupted) => self.slots.signal(at, now.plus(PATIENCE)),
            (
                Stage::Free
                | Stage::Ready
                | Stage::Parked(_)
                | Stage::Said
                | Stage::Moving
                | Stage::Asking,
                Resume::Transferred(_) | Resume::Verdict(..),
            ) => {}
        }
    }

    /// Sets whether data reported as [transferred](Resume::Transferred) is still in flight to the
    /// device. The platform hides this from the local host: later reads and writes of these blocks
    /// are ordered after it, and a device flush completes after all earlier transfers, or fails.
    /// The mount hides it from other hosts by not returning blocks meanwhile.
    pub fn note_behind(&mut self, behind: bool) {
        self.behind = behind;
    }

    /// Starts to unmount: rejects new requests, finishes those in progress, commits everything and
    /// sends the farewell, which returns all loans. Waits for a server unless it has never reached
    /// one. Handles need not be closed.
    pub fn leave(&mut self, now: Instant) {
        let _ = now;
        match self.life {
            Life::Joining | Life::Mounted => self.life = Life::Leaving,
            Life::Leaving | Life::Left | Life::Evicted | Life::Refused => {}
        }
    }

    /// Whether the mount executes operations, ignoring the lease.
    fn works(&self) -> bool {
        match self.life {
            Life::Mounted => true,
            // The unmount may have started before the mount had joined.
            Life::Leaving => self.transactions.seq().is_some(),
            Life::Joining | Life::Left | Life::Evicted | Life::Refused => false,
        }
    }

    /// Whether the mount has stopped, and only finishes work already in flight.
    fn has_ended(&self) -> bool {
        match self.life {
            Life::Left | Life::Evicted | Life::Refused => true,
            Life::Joining | Life::Mounted | Life::Leaving => false,
        }
    }

    /// Whether I/O to the volume may be submitted.
    fn may_submit(&self) -> bool {
        self.works() && !self.suspended
    }

    /// Runs the ready operations. If any ran, another step is needed: it may wait for another
    /// component, or have released something that one waits for.
    fn step_work(&mut self, now: Instant) -> More {
        self.step_ready(now);
        self.step_zeroing();
        self.slots.wake(|park| matches!(park, Park::Until(at) if *at <= now));
        let mut more = More::No;
        for _ in 0..RUNS_PER_STEP {
            let Some(at) = self.slots.start_oldest_ready() else { break };
            self.run(now, at);
            self.trace_wait(now, at);
            more = More::Yes;
        }
        more
    }

    /// Whether an operation is ready to run.
    fn has_ready(&self) -> bool {
        self.may_submit() && self.slots.oldest_ready().is_some()
    }

    /// Runs one attempt of an operation.
    fn run(&mut self, now: Instant, at: usize) {
        self.counters.runs += 1;
        let mut cx = context!(self, now, at as u32);
        let body = self.slots.body(at);
        if let (None, Op::Query(Query::Walk { .. })) = (body.deletes, &body.request.op) {
            return self.run_walk(at);
        }
        if body.deletes.is_none() && self.config.read_only && body.request.op.writes() {
            return self.finish(at, Err(OpError::ReadOnly));
        }
        let step = self.fs.run(&mut cx, &mut body.task, &mut body.request);
        self.wake_busy(at, if let Step::Wait(Wait::Busy(ino)) = step { Some(ino) } else { None });
        match step {
            Step::Done(result) => {
                self.slots.body(at).valid = self.valid(now, at, &result);
                let retrier = self.retrier(at, &result);
                self.finish(at, result);
                retrier.into_iter().for_each(|pid| self.expect_retry(now, pid));
            }
            Step::Wait(Wait::Space(blocks)) => self.await_space(now, at, blocks),
            Step::Wait(wait) => self.park(at, wait),
            Step::Transfer(transfer) => self.say(at, Say::Transfer(transfer)),
            Step::Ask(question) => self.say(at, Say::Ask(question)),
            Step::Zero(extent) => {
                self.slots.body(at).zero = Some(extent);
                self.slots.stand(at, Stage::Parked(Park::Zeroing));
            }
        }
    }

    /// Wakes waiters for inodes after an operation has run or was aborted; `blocked_on` is the
    /// inode that it now waits for.
    ///
    /// Releasing an inode wakes only the oldest waiter, which passes a baton to the next when it
    /// has run. The baton stops at a waiter that is blocked by a claim, whose release starts a new
    /// one. So a release costs no more attempts than there are operations that can proceed.
    fn wake_busy(&mut self, at: usize, blocked_on: Option<Ino>) {
        while let Some(ino) = self.slots.body(at).task.poll_released() {
            self.slots.wake_busy(ino, 0);
        }
        if let Some((ino, age)) = self.slots.take_baton(at)
            && !(blocked_on == Some(ino) && self.fs.is_claimed(ino))
            && !is_active(Mutant::BatonDropped)
        {
            self.slots.wake_busy(ino, age);
        }
    }

    fn say(&mut self, at: usize, say: Say) {
        self.slots.body(at).say = Some(say);
        self.slots.stand(at, Stage::Said);
    }

    /// Completes an operation, which holds nothing any more.
    fn finish(&mut self, at: usize, result: Result<op::Reply, OpError>) {
        self.note_repeated(at);
        self.wake_busy(at, None);
        match self.slots.body(at).deletes {
            None => self.say(at, Say::Done(result)),
            // If the deletion has failed, the orphan scan will find the inode.
            Some(_) => {
                self.slots.end(at);
                self.counters.deleted += u64::from(result == Ok(op::Reply::Count(1)));
            }
        }
    }

    fn park(&mut self, at: usize, wait: Wait) {
        let park = match wait {
            Wait::Fill { at, range, asked } => Park::Fill { at, range, asked },
            Wait::Durable => Park::Durable,
            Wait::Synced { data_only } => Park::Synced { data_only },
            Wait::Snapshot => Park::Snapshot,
            Wait::Lock(_) => {
                self.slots.body(at).has_awaited_lock = true;
                Park::Lock
            }
            Wait::Busy(ino) => return self.slots.park_busy(at, ino),
            Wait::Inos(_) => Park::Inos,
            Wait::Blocks => Park::Blocks,
            Wait::Space(_) => unreachable!("handled by await_space"),
        };
        self.slots.stand(at, Stage::Parked(park));
    }

    /// Wakes or fails the operations whose lock waits have ended.
    fn step_ready(&mut self, now: Instant) {
        while let Some((op, result)) = self.locks.poll_ready() {
            let at = op.0 as usize;
            if !matches!(self.slots.stage(at), Stage::Parked(Park::Lock)) {
                continue;
            }
            match result {
                Ok(()) => self.slots.stand(at, Stage::Ready),
                Err(_) => self.fail(now, at, OpError::Again),
            }
        }
    }

    /// Advances the transaction in progress, and begins the next when one is due.
    fn step_transaction(&mut self, now: Instant) -> More {
        let dirty = self.items.usage().dirty_items;
        let mut more = self.transactions.step(&mut self.items, &mut self.loans, COPY_BUDGET);
        let is_drained = more == More::No;
        if self.has_more_budget(now, dirty) {
            self.slots.wake(|park| *park == Park::Durable);
            more = More::Yes;
        }
        let begins = is_drained && self.transactions.is_idle() && self.is_transaction_due(now);
        if begins && self.begin_transaction(now) == More::Yes {
            more = More::Yes;
        }
        if !self.transactions.is_copying() && self.slots.waits(|park| *park == Park::Snapshot) {
            self.slots.wake(|park| *park == Park::Snapshot);
            return More::Yes;
        }
        more
    }

    fn begin_transaction(&mut self, now: Instant) -> More {
        match self.transactions.begin(&mut self.items, &mut self.loans, self.root) {
            Ok(begun) => {
                self.trace_transaction_started(now);
                self.close_journal(now);
                self.due.for_lock = false;
                self.due.dirty_since = None;
                self.feed.passes(now, begun.is_none());
                if begun.is_none() {
                    self.on_durable(now);
                }
                More::Yes
            }
            Err(NotNow::Closed | NotNow::Busy) => More::No,
            Err(NotNow::Loan) => {
                self.due.room_at = now.plus(self.config.timing.retry);
                More::No
            }
        }
    }

    /// Whether a transaction is ready, and the session can take it.
    fn can_send_transaction(&self) -> bool {
        self.transactions.is_unsent()
            && !self.suspended
            && !self.ending.quiescing
            && self.way.session.is_up()
            && self.way.session.can_request(Kind::Transaction).is_ok()
    }

    /// Sends the transaction once it is on the device.
    fn send_transaction(&mut self, now: Instant) {
        if self.can_send_transaction()
            && self.due.not_before <= now
            && let Some(transaction) = self.transactions.message()
            && self.way.session.request(&ClientRequest::Transaction(transaction)).is_ok()
        {
            self.trace_transaction_sent(now, transaction.number);
            self.counters.transactions += 1;
            self.transactions.handle_sent();
        }
    }

    /// Handles the server's acknowledgement of a transaction; `done` is `None` for a duplicate.
    fn on_transaction_done(
        &mut self,
        now: Instant,
        done: Option<Durable>,
    ) -> Result<(), Violation> {
        let Some(done) = done else { return Ok(()) };
        self.counters.transactions_durable += 1;
        self.trace_transaction_durable(now, &done);
        self.void_journal();
        self.note_transaction_done();
        self.note_root(&done.root)?;
        self.feed.learn(done.stable);
        self.feed.passed(&done.root);
        self.on_durable(now);
        Ok(())
    }

    /// Notifies the locks and the waiting operations of a commit.
    fn on_durable(&mut self, now: Instant) {
        self.locks.on_durable(now, self.transactions.durable());
        self.slots.wake(|park| *park == Park::Durable);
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
            | Event::Closed(_) => self.way.handle(now, &event),
        }
    }

    fn step(&mut self, now: Instant) -> More {
        self.trace_changes(now);
        self.step_talk(now);
        self.suspended = self.locks.is_suspended(now);
        if self.suspended {
            self.locks.disbelieve_unheard();
        }
        if self.suspended && self.life == Life::Mounted && is_active(Mutant::EvictionByLease) {
            self.on_evicted(now);
        }
        self.step_file_locks(now);
        if !self.has_ended() {
            self.step_signals(now);
            self.step_numbers(now);
            self.step_space(now);
        }
        let mut more = More::No;
        if self.may_submit() {
            self.turn_back(now);
            for more_of in [
                self.step_fills(now),
                self.step_locks(now),
                self.step_work(now),
                self.step_transaction(now),
                self.step_syncs(now),
            ] {
                more = if more_of == More::Yes { More::Yes } else { more };
            }
            self.step_orphans(now);
        } else if self.has_ended() {
            self.fail_all(now);
        }
        self.send_transaction(now);
        if self.step_loans(now) == More::Yes {
            more = More::Yes;
        }
        if self.step_compaction(now) == More::Yes {
            more = More::Yes;
        }
        if self.step_frozen(now) == More::Yes {
            more = More::Yes;
        }
        self.step_questions(now);
        self.step_ending(now);
        // Serialize this step's requests and answers into the send buffers.
        self.way.session.step(now);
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
        let session = &self.way.session;
        let up =
            session.is_up() && !self.ending.quiescing && session.can_request(Kind::Root).is_ok();
        let root = (up && self.root_question.is_none()).then_some(self.ask_root_at);
        let statfs = up.then(|| self.numbers_due()).flatten();
        let orphans = up.then(|| self.orphans.poll_timeout()).flatten();
        let works = self.may_submit();
        let due = [
            self.way.poll_timeout(),
            root,
            statfs,
            orphans,
            self.loans_due(),
            works.then(|| self.locks.poll_timeout()).flatten(),
            works.then(|| self.slots.next_time()).flatten(),
            self.slots.next_signal(),
            self.file_locks.poll_timeout(),
            works.then(|| self.scan_timeout()).flatten(),
            self.transaction_timeout(),
            self.sync_timeout(),
            self.compaction_timeout(),
            self.ending_timeout(),
            self.look_timeout(),
            works.then_some(self.lease_until).filter(|_| !is_active(Mutant::AnswerAfterLease)),
        ];
        due.into_iter().flatten().min()
    }

    fn recv_space(&mut self, stream: StreamId) -> &mut [u8] {
        self.way.recv_space(stream)
    }

    fn send_bytes(&self, stream: StreamId) -> &[u8] {
        self.way.send_bytes(stream)
    }
}

#[cfg(test)]
mod tests;
