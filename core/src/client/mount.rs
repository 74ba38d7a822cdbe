//! The mount: what joins the file operations of one machine to the cluster.
//!
//! ```text
//!            greeted, root known            leave                farewell answered
//!   Joining --------------------> Mounted ----------> Leaving -------------------> Left
//!                                  |   ^
//!              no server, or the   v   |   greeted again, the lease renewed
//!              lease is over      Suspended
//!                                  |
//!                                  |   the server has given the mount up
//!                                  +----------------------------------------> Evicted
//!                                  |   the server refuses what it says
//!                                  +----------------------------------------> Refused
//!      Joining ---- it has another device than the server -------------------> Refused
//! ```
//!
//! Of a [frozen](Mount::freeze) volume there is no server.
//!
//! # Invariants
//!
//! * Every request taken gets one [`Answer::Done`], and its memory comes back with it; a
//!   [`Op::Forget`] is always taken and gets none.
//! * Nothing that was read is answered, and nothing is submitted to the device, past the lease,
//!   which runs from when its renewal was *sent*, or the leader was seen to write to the device.
//! * A request that a signal has met ends within a second, whether there is a server or not, unless
//!   it is in the middle of several changes, or of a transfer.
//! * A suspended mount keeps all it has and waits. What it has not made durable is lost only when
//!   it is evicted, or when the server refuses its transactions for good: then every request fails
//!   with [`OpError::Io`].
//! * A root that a grant brings is known to the cache and to the reader before the lock lets
//!   anybody in.
//! * A read-only mount changes no item, borrows nothing and writes nothing to the device. All it
//!   tells a server is that its number may pass.
//!
//! What this module deliberately doesn't know: who its users are, sockets, the device, the clock.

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

/// Actions decided on and not yet given out.
const ACTIONS: usize = 64;

/// Runs of operations in a step.
const RUNS_PER_STEP: u32 = 64;
/// Items copied for a snapshot, or gone through after one, in a step.
const COPY_BUDGET: u32 = 512;
/// How long a request goes on after a signal has come for it. Most signals are handled, by programs
/// that don't expect EINTR from files; who is killed meanwhile waits no longer than that.
const PATIENCE: Duration = Duration::from_secs(1);

/// What a run works on: everything but the file system itself, and the operation.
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

/// Where it is in its life, the lease aside.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Life {
    Joining,
    Mounted,
    Leaving,
    Left,
    Evicted,
    Refused,
}

/// A message that no server sends which keeps to the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Violation;

/// The mount. See the module.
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
    /// The platform still has data to write.
    behind: bool,
    /// What there is instead of a server, if nobody changes the volume.
    frozen: Option<Stand>,
    actions: Deque<Action<'m>, ACTIONS>,
    trace: trace::MountTrace<'m>,
}

impl<'m> Mount<'m> {
    /// Carves a mount of valid limits, or measures it.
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

    /// Takes a request. Gives it back when its user has no slot left, until another is answered, or
    /// when the mount has ended or is about to: see [`state`](Self::state). It is worked on in the
    /// next [`step`](Node::step).
    #[expect(clippy::result_large_err, reason = "there is no heap, and its owner gets it back")]
    pub fn submit(
        &mut self,
        now: Instant,
        id: op::RequestId,
        mut request: Request<&'m mut [u8]>,
    ) -> Result<(), Request<&'m mut [u8]>> {
        if matches!(request.op, Op::Forget { .. }) {
            // It needs nothing that it would have to wait for, so it has no slot, but one name.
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

    /// The next thing to say to the platform. To be asked until there is nothing after each
    /// [`step`](Node::step), before much time goes by: an answer is made under the lease.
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
        let mut say = self.slots.body(at).say.take().expect("there is something to say");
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

    /// The platform has done what an answer asked for, or wants the request to end. Of a request
    /// that has ended, nothing.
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

    /// Whether data that were said to be [transferred](Resume::Transferred) are still on their way
    /// to the device. The platform sees to it that nobody on this host notices: whoever reads or
    /// writes these blocks comes after them, and a flush of the device ends after all that was
    /// transferred before it, or fails. What other hosts could notice is prevented here: their
    /// blocks aren't given back meanwhile.
    pub fn note_behind(&mut self, behind: bool) {
        self.behind = behind;
    }

    /// Leaves the volume: takes no more requests, finishes those at work, makes everything durable
    /// and says farewell, by which all that was lent goes back. Waits for a server if there is
    /// none, but not for one that it has never met. Handles need not be closed.
    pub fn leave(&mut self, now: Instant) {
        let _ = now;
        match self.life {
            Life::Joining | Life::Mounted => self.life = Life::Leaving,
            Life::Leaving | Life::Left | Life::Evicted | Life::Refused => {}
        }
    }

    /// Whether operations are carried out, the lease aside.
    fn works(&self) -> bool {
        match self.life {
            Life::Mounted => true,
            // It may have been told to leave before it had begun.
            Life::Leaving => self.transactions.seq().is_some(),
            Life::Joining | Life::Left | Life::Evicted | Life::Refused => false,
        }
    }

    /// Whether all that is left is to end what was begun.
    fn has_ended(&self) -> bool {
        match self.life {
            Life::Left | Life::Evicted | Life::Refused => true,
            Life::Joining | Life::Mounted | Life::Leaving => false,
        }
    }

    /// Whether anything may be submitted that touches the volume.
    fn may_submit(&self) -> bool {
        self.works() && !self.suspended
    }

    /// Runs what can run. If anything has, there is more to do: it may wait for what others bring,
    /// or have let go of what they wait for.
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

    /// Whether an operation could go on.
    fn has_ready(&self) -> bool {
        self.may_submit() && self.slots.oldest_ready().is_some()
    }

    /// Runs one operation.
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

    /// Wakes waiters for inodes after an operation has run or was given up; `blocked_on` is the
    /// inode that it now waits for.
    ///
    /// Releasing an inode wakes only the oldest waiter, which passes a baton to the next when it
    /// has run. The baton stops at a waiter that is blocked by a claim, whose release starts a new
    /// one. So a release costs no more runs than there are operations that can go on.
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

    /// An operation is over, and holds nothing any more.
    fn finish(&mut self, at: usize, result: Result<op::Reply, OpError>) {
        self.note_repeated(at);
        self.wake_busy(at, None);
        match self.slots.body(at).deletes {
            None => self.say(at, Say::Done(result)),
            // If it has failed, it will be found lying about.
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
            Wait::Space(_) => unreachable!("it has its own way"),
        };
        self.slots.stand(at, Stage::Parked(park));
    }

    /// Names the operations whose locks have come.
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

    /// Goes on with the transaction under way, and begins the next when one is due.
    fn step_transaction(&mut self, now: Instant) -> More {
        let dirty = self.items.usage().dirty_items;
        let mut more = self.transactions.step(&mut self.items, &mut self.loans, COPY_BUDGET);
        let is_through = more == More::No;
        if self.has_more_budget(now, dirty) {
            self.slots.wake(|park| *park == Park::Durable);
            more = More::Yes;
        }
        let begins = is_through && self.transactions.is_idle() && self.is_transaction_due(now);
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

    /// Whether there is a transaction to send, and room for it.
    fn can_send_transaction(&self) -> bool {
        self.transactions.is_unsent()
            && !self.suspended
            && !self.ending.parting
            && self.way.session.is_up()
            && self.way.session.can_request(Kind::Transaction).is_ok()
    }

    /// Sends the transaction when all of it is on the device.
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

    /// The server has recorded the transaction, or has said so again.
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

    /// Changes up to some number have become durable: who waits for that goes on.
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
        // What was asked and answered goes into the buffers.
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
        let up = session.is_up() && !self.ending.parting && session.can_request(Kind::Root).is_ok();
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
