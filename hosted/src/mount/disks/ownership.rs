//! The ownership of an image: which guest may use it, and how it changes hands.
//!
//! This does no I/O. It names one call of the client at a time, so the simulator runs it too.
//!
//! ```text
//!              lock, verify              mark as dirty, sync
//!   Unlocked ---------------> Reading -----------------------> Writing
//!       ^                      |   ^                              | the queues stop
//!       '------- unlock -------'   '----- sync, mark as clean ----'
//!    the guest has migrated or left
//! ```
//!
//! # Invariants
//!
//! * A guest's request runs only with the locks. A pause or a reboot keeps them.
//! * A write runs only while the image's mark is durable, dirty, and of this owner's generation,
//!   unless the image cannot take a mark.
//! * All acknowledged writes are durable before the mark is clean, and before an unlock.
//! * A guest that has been without the locks continues only if the generation is one of
//!   `claim.generations`. The modification time also shows writers that leave no mark.
//! * A guest that comes from another connection continues only if the mark is clean.

mod claim;
mod mark;

use claim::Guest;
pub use claim::{Claim, Peer, Refusal};
use mark::Mark;
pub use mark::nanoseconds;
use outrider_core::client::op::query::Query;
use outrider_core::client::op::{Attr, Handle, Op, OpError, Reply, XattrMode};
use outrider_core::file_locks::client::LockCommand;
use outrider_core::file_locks::{Family, File, FileLock, Kind, Owner, Span};
use outrider_core::format::{ClientId, Ino};
use outrider_core::mutant;
use outrider_hal::Instant;
use std::collections::VecDeque;
use std::time::Duration;

/// How long a guest waits for the locks.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause before a call is repeated, and the same after [`LOCK_TIMEOUT`].
const RETRY: Duration = Duration::from_millis(20);
const SLOW_RETRY: Duration = Duration::from_millis(500);

/// QEMU locks this byte of an image while it writes.
const WRITES: u64 = 101;
/// QEMU locks this byte while it lets no other process write.
const DENIES_WRITES: u64 = 201;
/// The source of a migration locks this byte, so that a booting guest lets the destination go
/// first.
const HANDS_OVER: u64 = 300;
/// Every export locks this byte, so that the image's data is not released.
const IS_EXPORTED: u64 = 301;

/// An open image.
#[derive(Debug, Clone, Copy)]
pub struct OpenImage {
    /// The file.
    pub ino: Ino,
    /// Its handle, which also owns the locks.
    pub handle: Handle,
    /// The process that is shown as their holder.
    pub pid: u32,
    /// The guest may write.
    pub is_writable: bool,
    /// Others may write at the same time.
    pub is_shared: bool,
    /// It is on a serverless mount, which has no writers, and no server for locks.
    pub is_serverless: bool,
    /// Its volume has the feature `clones`.
    pub has_clones: bool,
}

/// A call of the client.
#[derive(Debug, Clone)]
#[expect(clippy::large_enum_variant, reason = "it is passed on at once, and never kept")]
pub enum Call {
    /// An operation, with its payload.
    Op(Op, Vec<u8>),
    /// A request about a file lock.
    Lock(LockCommand, FileLock),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Unlocked,
    Reading,
    Writing,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    /// A shared lock that only informs others. A conflict is no failure.
    Announce(u64),
    Lock(u64),
    /// Requires that no other has locked this byte.
    Test(u64),
    /// Looks for an owner of version 0.3, which locks the first of two such bytes alone.
    Probe(u64),
    Unlock(u64, u64),
    Stat,
    /// Asks whether fallocate(2) has reserved the image.
    ReadAllocated,
    ReadMark,
    WriteMark(Mark),
    Sync,
    /// A sync that covers no write of this guest, which must therefore not get its error.
    TrySync,
    /// A delay, without a call.
    Pause,
    /// The end of a plan, without a call.
    Enter(Stage),
}

const UNLOCK: Step = Step::Unlock(WRITES, DENIES_WRITES);

/// The ownership of one export.
#[derive(Debug)]
pub struct Ownership {
    image: OpenImage,
    claim: Claim,
    stage: Stage,
    plan: VecDeque<Step>,
    /// The first step of the plan has been submitted.
    is_calling: bool,
    retry_at: Option<Instant>,
    /// When the export is announced again, since another lock has prevented that.
    announce_at: Option<Instant>,
    waits_since: Option<Instant>,
    next_generation: u64,
    /// The image's mark and attributes, as last seen. A guest that runs outdates the attributes.
    mark: Mark,
    attr: Option<Attr>,
    reserved_sectors: u64,
    /// The image may be a clone, whose blocks reserve nothing.
    may_share: bool,
    must_probe: bool,
    wants_write: bool,
    /// A sync must precede a clean mark and an unlock.
    owes_sync: bool,
    /// The last sync has failed.
    is_sync_failing: bool,
    warning: Option<OpError>,
}

impl Ownership {
    /// Begins or continues a claim. The generations follow from the `random` number.
    #[must_use]
    pub fn new(image: OpenImage, claim: Claim, random: u64) -> Ownership {
        // A reload may have come just before the unlock.
        let unlock = (!claim.is_owner && claim.expected_until.is_none()).then_some(UNLOCK);
        Ownership {
            image,
            claim,
            stage: Stage::Unlocked,
            plan: unlock.into_iter().chain([Step::Announce(IS_EXPORTED)]).collect(),
            is_calling: false,
            retry_at: None,
            announce_at: None,
            waits_since: None,
            next_generation: random,
            mark: Mark::default(),
            attr: None,
            reserved_sectors: 0,
            may_share: false,
            must_probe: false,
            wants_write: false,
            owes_sync: false,
            is_sync_failing: false,
            warning: None,
        }
    }

    /// What a successor needs. Save it before each call, and before requests run.
    #[must_use]
    pub fn claim(&self) -> &Claim {
        &self.claim
    }

    /// Whether the guest's reads may run.
    #[must_use]
    pub fn may_read(&self) -> bool {
        self.stage != Stage::Unlocked && !self.claim.has_left
    }

    /// Whether its other requests may run. See [`want_write`](Self::want_write).
    #[must_use]
    pub fn may_write(&self) -> bool {
        self.stage == Stage::Writing && !self.claim.has_left
    }

    /// Whether the stop of the last queue may be answered: the writes are durable, or cannot be.
    #[must_use]
    pub fn may_stop(&self) -> bool {
        !self.owes_sync || self.is_sync_failing
    }

    /// Whether the guest has no request in flight, and no write that is not durable.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        let is_resuming = self.claim.is_owner && self.stage == Stage::Unlocked;
        let is_expected = self.claim.expected_until.is_some();
        self.claim.guest != Guest::Running && !self.owes_sync && !is_resuming && !is_expected
    }

    /// Whether it has the image, and the mark would refuse its guest on another connection.
    #[must_use]
    pub fn has_dirty_mark(&self) -> bool {
        self.claim.is_owner && self.mark.is_dirty && self.image.is_writable
    }

    /// Whether the guest has left, and the mark may still become clean.
    #[must_use]
    pub fn is_leaving(&self) -> bool {
        self.claim.has_left && self.stage != Stage::Unlocked && !self.is_sync_failing
    }

    /// Whether the image's blocks were allocated other than by a guest's writes.
    #[must_use]
    pub fn is_reserved(&self) -> bool {
        self.reserved_sectors > 0
    }

    /// A peer has connected.
    pub fn handle_connect(&mut self, peer: Peer) {
        (self.claim.peer, self.must_probe) = (peer, self.image.is_writable);
    }

    /// A queue runs. `has_history` means that one has started at a position other than 0.
    pub fn handle_start(&mut self, has_history: bool) {
        if self.claim.guest == Guest::New {
            self.claim.has_history = has_history;
        }
        self.claim.guest = Guest::Running;
    }

    /// The last queue stops, and no request is in flight.
    pub fn handle_stop(&mut self, is_migrating: bool) {
        mutant!(PausedGuestUnlocks => let is_migrating = true);
        if self.claim.guest == Guest::Running {
            self.claim.guest = if is_migrating { Guest::Departed } else { Guest::Stopped };
            (self.waits_since, self.wants_write) = (None, false);
            self.attr.take_if(|_| self.stage != Stage::Unlocked);
        }
    }

    /// The connection has ended, and no request is in flight.
    pub fn handle_disconnect(&mut self) {
        self.handle_stop(false);
        self.claim.has_left |= self.claim.guest != Guest::New;
        self.claim.guest = Guest::New;
    }

    /// A request waits for [`may_write`](Self::may_write).
    pub fn want_write(&mut self) {
        self.wants_write = true;
    }

    /// Has the acknowledged writes synced, although the guest has not flushed them.
    pub fn want_sync(&mut self) {
        if self.plan.is_empty() {
            self.plan.push_back(Step::Sync);
        }
    }

    /// Whether the guest's flush must fail, because a sync of the export has taken its error.
    pub fn take_sync_error(&mut self) -> bool {
        std::mem::take(&mut self.claim.has_sync_error)
    }

    /// The error with which the image has refused a mark, once.
    pub fn poll_warning(&mut self) -> Option<OpError> {
        self.warning.take()
    }

    /// When [`poll_call`](Self::poll_call) is due without another event.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        let idle = self.claim.expected_until.map(Instant).into_iter().chain(self.announce_at).min();
        self.retry_at.or(idle).filter(|_| !self.is_calling)
    }

    /// The next call, whose result must be passed to [`handle_answer`](Self::handle_answer).
    pub fn poll_call(&mut self, now: Instant) -> Option<Call> {
        self.retry_at.take_if(|at| *at <= now);
        while !self.is_calling && self.retry_at.is_none() {
            if self.plan.is_empty() {
                self.plan = self.decide(now).into();
            }
            let step = *self.plan.front()?;
            if let Some(call) = self.call_for(step) {
                self.is_calling = true;
                return Some(call);
            }
            self.plan.pop_front();
            if let Step::Enter(stage) = step {
                self.enter(stage);
            } else if step == Step::Pause {
                self.retry_at =
                    Some(now.plus(if self.is_overdue(now) { SLOW_RETRY } else { RETRY }));
            }
        }
        None
    }

    fn decide(&mut self, now: Instant) -> Vec<Step> {
        if self.announce_at.take_if(|at| *at <= now).is_some() {
            return vec![Step::Announce(IS_EXPORTED)];
        }
        let runs = self.claim.guest == Guest::Running && !self.claim.has_left;
        if self.claim.expected_until.take_if(|at| *at <= now.0).is_some() && !runs {
            self.claim.refusal = None;
            return vec![Step::Sync, UNLOCK];
        }
        match self.stage {
            Stage::Unlocked if self.claim.has_left && !self.claim.is_owner => {
                let Claim { peer, guest, has_history, has_sync_error, .. } = self.claim;
                self.claim = Claim { peer, guest, has_history, has_sync_error, ..Claim::default() };
                vec![Step::Unlock(WRITES, HANDS_OVER)]
            }
            Stage::Unlocked if std::mem::take(&mut self.must_probe) => {
                vec![Step::Probe(DENIES_WRITES), Step::Probe(WRITES)]
            }
            Stage::Unlocked if self.claim.refusal.is_none() && (runs || self.claim.is_owner) => {
                self.plan_acquisition(now)
            }
            Stage::Reading | Stage::Writing if !runs => self.plan_stop(),
            Stage::Reading if std::mem::take(&mut self.claim.is_handing_over) => {
                vec![Step::Unlock(HANDS_OVER, HANDS_OVER)]
            }
            Stage::Reading if std::mem::take(&mut self.wants_write) => {
                let mark = Mark { is_dirty: true, peer: self.claim.peer.id, ..self.own_mark() };
                vec![Step::WriteMark(mark), Step::Sync, Step::Enter(Stage::Writing)]
            }
            Stage::Unlocked | Stage::Reading | Stage::Writing => Vec::new(),
        }
    }

    fn plan_acquisition(&mut self, now: Instant) -> Vec<Step> {
        self.waits_since.get_or_insert(now);
        let writes = if self.image.is_writable { Step::Lock(WRITES) } else { Step::Test(WRITES) };
        let mut plan = vec![Step::Lock(DENIES_WRITES), writes];
        if self.claim.is_booting() && !self.is_overdue(now) {
            plan.push(Step::Test(HANDS_OVER));
        }
        plan.extend([Step::Announce(IS_EXPORTED), Step::Stat, Step::ReadAllocated, Step::ReadMark]);
        let has_kept_locks = self.claim.expected_until.is_some()
            || (self.claim.is_owner && self.claim.mtimes.is_none());
        plan.extend((!has_kept_locks).then_some(Step::TrySync));
        plan.push(Step::Enter(Stage::Reading));
        plan
    }

    /// The next steps for an owner whose guest does not run. It may run again between any two
    /// plans.
    fn plan_stop(&mut self) -> Vec<Step> {
        self.stage = Stage::Reading;
        let has_departed = self.claim.guest == Guest::Departed;
        mutant!(ImageUnlockedUnsynced => (self.owes_sync, self.mark.is_dirty) = (false, false));
        if self.owes_sync {
            return vec![Step::Sync];
        }
        let Some(attr) = self.attr else { return vec![Step::Stat] };
        // No flush on another host would report the error.
        if self.mark.is_dirty && self.image.is_writable && !self.claim.has_sync_error {
            let mark = Mark { is_dirty: false, mtime: nanoseconds(attr.mtime), ..self.own_mark() };
            return vec![Step::WriteMark(mark), Step::TrySync];
        }
        if !has_departed && !self.claim.has_left {
            return Vec::new();
        }
        if !self.claim.has_left && !std::mem::replace(&mut self.claim.is_handing_over, true) {
            return vec![Step::Announce(HANDS_OVER)];
        }
        let mtime = nanoseconds(attr.mtime);
        (self.stage, self.claim.is_owner) = (Stage::Unlocked, false);
        self.claim.mtimes = Some(mtime..=mtime);
        vec![UNLOCK]
    }

    fn own_mark(&self) -> Mark {
        let [_, generation] = self.claim.generations.expect("an owner has a generation");
        Mark { generation, reserved_sectors: self.reserved_sectors, ..self.mark }
    }

    fn enter(&mut self, stage: Stage) {
        let attr = self.attr.take();
        match stage {
            Stage::Writing => (self.owes_sync, self.wants_write) = (true, false),
            Stage::Reading => {
                let attr = attr.expect("the plan has read the attributes");
                if let Some(refusal) = self.judge(&attr) {
                    return self.refuse(refusal);
                }
                self.next_generation = self.next_generation.wrapping_add(1);
                self.claim.generations = Some([self.mark.generation, self.next_generation]);
                // Writes from before a reload may not be durable.
                let was_owner = self.claim.expected_until.take().is_some() || self.claim.is_owner;
                self.owes_sync = was_owner && self.image.is_writable;
                (self.claim.is_owner, self.claim.mtimes, self.waits_since) = (true, None, None);
                self.reserved_sectors = self.mark.reserved_sectors_of(&attr, self.may_share);
            }
            // The guest goes on waiting, for as long as the holder of the locks changes nothing.
            Stage::Unlocked => {
                let attr = attr.expect("the plan has read the attributes");
                let mtime = nanoseconds(attr.mtime);
                self.claim.mtimes.get_or_insert(mtime..=mtime);
                if self.is_changed(&attr) {
                    self.refuse(Refusal::Changed);
                }
            }
        }
        self.stage = stage;
    }

    /// Why the guest must not have the image whose locks it has just got, if so.
    fn judge(&self, attr: &Attr) -> Option<Refusal> {
        let Claim { peer, has_history, expected_until, ignores_mark, .. } = self.claim;
        let has_arrived = has_history
            && !self.claim.has_owned()
            && expected_until.is_none()
            && !ignores_mark
            && self.image.is_writable;
        mutant!(GuestArrivesAfterLostWrites => let has_arrived = false);
        // A migration's source that reconnects looks like a destination in all other respects.
        let is_superseded = peer.reconnects && ![0, peer.id].contains(&self.mark.peer);
        if self.is_changed(attr) || (has_arrived && is_superseded) {
            Some(Refusal::Changed)
        } else if has_arrived && self.mark.is_dirty {
            Some(Refusal::LostWrites)
        } else {
            (self.claim.is_booting() && attr.nlink == 0).then_some(Refusal::Deleted)
        }
    }

    fn is_changed(&self, attr: &Attr) -> bool {
        mutant!(FormerOwnerResumes => return false);
        let Claim { generations, mtimes, .. } = &self.claim;
        !self.image.is_shared
            && (generations.is_some_and(|known| !known.contains(&self.mark.generation))
                || mtimes.as_ref().is_some_and(|known| !known.contains(&nanoseconds(attr.mtime))))
    }

    fn refuse(&mut self, refusal: Refusal) {
        (self.claim.refusal, self.claim.is_owner) = (Some(refusal), false);
        (self.plan, self.waits_since) = ([UNLOCK].into(), None);
    }

    fn is_overdue(&self, now: Instant) -> bool {
        self.waits_since.is_some_and(|since| now.since(since) >= LOCK_TIMEOUT)
    }

    /// The call of a step, unless this kind of export has no use for it.
    fn call_for(&self, step: Step) -> Option<Call> {
        let OpenImage { ino, handle, pid, is_writable, is_shared, is_serverless, has_clones } =
            self.image;
        let lock = |command, kind, first, last| {
            let file = File { ino, family: Family::Fcntl };
            let (owner, span) = (Owner { client: ClientId(0), id: handle.0 }, Span { first, last });
            let lock = FileLock { file, owner, kind, span, pid, handle: handle.0 };
            let is_needed = !is_serverless && (!is_shared || first == IS_EXPORTED);
            is_needed.then_some(Call::Lock(command, lock))
        };
        let kind = if is_writable { Kind::Exclusive } else { Kind::Shared };
        let plain = |op| Call::Op(op, Vec::new());
        match step {
            Step::Announce(HANDS_OVER) if !is_writable => None,
            Step::Announce(byte) => lock(LockCommand::Try, Kind::Shared, byte, byte),
            Step::Lock(byte) => lock(LockCommand::Try, kind, byte, byte),
            Step::Test(byte) | Step::Probe(byte) => {
                lock(LockCommand::Test, Kind::Exclusive, byte, byte)
            }
            Step::Unlock(first, last) => lock(LockCommand::Unlock, kind, first, last),
            Step::Stat => Some(plain(Op::Getattr { ino })),
            Step::ReadAllocated => has_clones.then(|| plain(Op::Query(Query::Allocated(ino)))),
            Step::ReadMark | Step::WriteMark(_) if is_shared => None,
            Step::ReadMark => Some(plain(Op::Getxattr { ino, name: Mark::name() })),
            Step::WriteMark(mark) => {
                let op = Op::Setxattr { ino, name: Mark::name(), mode: XattrMode::Any };
                Some(Call::Op(op, mark.emit()))
            }
            Step::Sync | Step::TrySync => {
                is_writable.then(|| plain(Op::Fsync { ino, handle, data_only: false }))
            }
            Step::Pause | Step::Enter(_) => None,
        }
    }

    /// Takes the result of the last call, and the bytes that it has read. An interrupted call is
    /// repeated.
    ///
    /// # Panics
    ///
    /// If there was no call.
    pub fn handle_answer(&mut self, now: Instant, result: Result<Reply, OpError>, bytes: &[u8]) {
        assert!(std::mem::take(&mut self.is_calling), "there was no call");
        let step = self.plan.pop_front().expect("a call has a step");
        self.is_sync_failing = step == Step::Sync && result.is_err();
        match (step, result) {
            (_, Err(OpError::Interrupted)) => self.repeat(now, step),
            (Step::Lock(_), Err(OpError::Again))
            | (Step::Test(_), Ok(Reply::FileLock(Some(_)))) => {
                self.on_conflict(now, step);
            }
            (Step::Probe(DENIES_WRITES), Ok(Reply::FileLock(lock))) => {
                self.claim.ignores_mark = lock.is_some_and(|lock| lock.kind == Kind::Exclusive);
            }
            (Step::Probe(_), _) => self.claim.ignores_mark &= result == Ok(Reply::FileLock(None)),
            (Step::Stat, Ok(Reply::Attr(attr))) => self.attr = Some(attr),
            (Step::ReadAllocated, Ok(reply)) => self.may_share = reply == Reply::Count(0),
            (Step::ReadMark, Ok(_)) => self.mark = Mark::parse(bytes),
            (Step::ReadMark, Err(OpError::NoData | OpError::Range)) => self.mark = Mark::default(),
            // A reserved image must be writable on a volume that is too full for a first mark.
            (Step::WriteMark(mark), result) => (self.mark, self.warning) = (mark, result.err()),
            (Step::Sync, Ok(_)) => self.owes_sync &= self.stage == Stage::Writing,
            (Step::Sync, Err(_)) => {
                self.claim.has_sync_error = true;
                self.repeat(now, step);
            }
            (Step::Announce(IS_EXPORTED), Err(_)) => self.announce_at = Some(now.plus(SLOW_RETRY)),
            (Step::Announce(_) | Step::TrySync, _) | (_, Ok(_)) => {}
            (_, Err(_)) if self.is_overdue(now) && !self.claim.is_owner => {
                self.refuse(Refusal::Locked);
            }
            (_, Err(_)) => self.repeat(now, step),
        }
    }

    fn repeat(&mut self, now: Instant, step: Step) {
        self.plan.push_front(step);
        self.retry_at = Some(now.plus(RETRY));
    }

    fn on_conflict(&mut self, now: Instant, step: Step) {
        // No lock is kept during the pause, in which the rightful owner may need it.
        self.plan = [UNLOCK, Step::Pause].into();
        if self.is_overdue(now) && step != Step::Test(HANDS_OVER) {
            // The holder may be this guest's crashed mount, or the other end of its migration.
            match !self.claim.is_booting() {
                true => {
                    self.plan.extend([Step::Stat, Step::ReadMark, Step::Enter(Stage::Unlocked)]);
                }
                false => self.refuse(Refusal::Locked),
            }
        }
    }
}
