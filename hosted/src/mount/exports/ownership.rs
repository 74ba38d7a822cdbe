//! The ownership of an image: which guest may use it, and how it changes hands.
//!
//! Two guests that write one image corrupt it. So does a guest that continues after another has
//! written, or after its own acknowledged writes were lost. Cluster-wide fcntl locks exclude the
//! first case. They end with a crash, so the image also has a *mark*, which records its last
//! writer. The [`Claim`] is what the export knows of its guest, and outlasts the process. See
//! `docs/internals/mount/disks.md`.
//!
//! This does no I/O. It names one call of the client at a time, so the simulator runs it too. The
//! *plan* is the list of the next steps. When it is empty, `decide` makes a new one.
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
//! * A guest that comes from another connection continues only if the mark is clean, and if it
//!   cannot have had another file. A guest has the lock of its path for as long as it is connected,
//!   and a migration's destination connects before its source has left.
//! * A guest that boots is refused for another's locks only if they outlast a recovery window.

mod claim;
mod mark;
mod steps;

use claim::Guest;
pub use claim::{Claim, Peer, Refusal};
pub use mark::nanoseconds;
use mark::{Mark, is_full};
use outrider_core::client::op::query::{ALLOCATED, PREALLOCATED};
use outrider_core::client::op::{Attr, OpError, Reply};
use outrider_core::mutant;
use outrider_hal::Instant;
use std::collections::VecDeque;
use std::time::Duration;
pub use steps::{Call, OpenImage};
use steps::{DENIES_WRITES, HANDS_OVER, IS_EXPORTED, Stage, Step, TEST_PATH, UNLOCK, WRITES};

/// How long a holder that responds may take to hand the locks over. After that, the attempts become
/// slower, and a booting guest no longer yields to a migration. It is refused only after the
/// volume's recovery time has passed too.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause before a call is repeated.
const RETRY: Duration = Duration::from_millis(20);
/// The pause before an announcement is repeated, or an attempt to lock after [`LOCK_TIMEOUT`].
const SLOW_RETRY: Duration = Duration::from_millis(500);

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
    /// Since when the guest waits for the locks.
    waits_since: Option<Instant>,
    /// Since when only a migration's source has kept a booting guest waiting.
    yields_since: Option<Instant>,
    next_generation: u64,
    /// The image's mark and attributes, as last seen. A guest that runs outdates the attributes.
    mark: Mark,
    attr: Option<Attr>,
    reserved_sectors: u64,
    /// The last answer to [`Step::ReadAllocated`].
    allocation: u32,
    wants_write: bool,
    /// A sync must precede a clean mark and an unlock.
    owes_sync: bool,
    /// The last sync has failed.
    is_sync_failing: bool,
    /// The error of the call that is being repeated, and when that first failed.
    failure: Option<(OpError, Instant)>,
    warning: Option<OpError>,
}

impl Ownership {
    /// Begins or continues a claim. The generations follow from the `random` number.
    #[must_use]
    pub fn new(image: OpenImage, claim: Claim, random: u64) -> Ownership {
        let mut plan = VecDeque::new();
        // A reload may have come just before the unlock.
        if !claim.is_owner {
            plan.push_back(UNLOCK);
        }
        // Or before the path was locked.
        if let Some(lock) = claim.path_lock {
            plan.push_back(Step::LockPath(lock));
        }
        plan.push_back(Step::Announce(IS_EXPORTED));

        Ownership {
            image,
            claim,
            stage: Stage::Unlocked,
            plan,
            is_calling: false,
            retry_at: None,
            announce_at: None,
            waits_since: None,
            yields_since: None,
            next_generation: random,
            mark: Mark::default(),
            attr: None,
            reserved_sectors: 0,
            allocation: 0,
            wants_write: false,
            owes_sync: false,
            is_sync_failing: false,
            failure: None,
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

    /// Whether the guest's requests other than reads may run.
    /// See [`want_write`](Self::want_write).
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
        self.claim.guest != Guest::Running && !self.owes_sync && !is_resuming
    }

    /// Whether it has the image, and the mark would refuse its guest on another connection.
    #[must_use]
    pub fn has_dirty_mark(&self) -> bool {
        self.claim.is_owner && self.mark.is_dirty && self.image.is_writable
    }

    /// Whether the guest has left, and the mark may still become clean.
    #[must_use]
    pub fn is_leaving(&self) -> bool {
        self.claim.has_left && self.stage != Stage::Unlocked && !self.is_failing()
    }

    /// Whether a new peer's messages must wait, so that its migration cannot end before the tests.
    #[must_use]
    pub fn is_probing(&self) -> bool {
        self.claim.must_probe && !self.is_failing()
    }

    fn is_failing(&self) -> bool {
        self.is_sync_failing || self.failure.is_some()
    }

    /// The error of the call that is being repeated, and when that first failed.
    #[must_use]
    pub fn failure(&self) -> Option<(OpError, Instant)> {
        self.failure
    }

    /// The bytes at the image's start that were allocated other than by a guest's writes.
    #[must_use]
    pub fn reserved_bytes(&self) -> u64 {
        self.reserved_sectors.saturating_mul(512)
    }

    /// The image, as it was last described.
    #[must_use]
    pub fn image(&self) -> &OpenImage {
        &self.image
    }

    /// The image's path or its volume's settings may have changed.
    pub fn handle_change(&mut self, image: OpenImage) {
        self.image = image;
    }

    /// The export has read the image's attributes.
    pub fn handle_measurement(&mut self, attr: &Attr) {
        let may_be_reserved = is_full(attr) && self.reserved_sectors < attr.size / 512;
        if may_be_reserved && self.may_read() && self.plan.is_empty() {
            self.plan =
                [Step::Stat, Step::ReadAllocated, Step::Reserve { is_unwritten: false }].into();
        }
    }

    /// A peer has connected. It `had_other_file` on an earlier connection, as far as is known.
    pub fn handle_connect(&mut self, peer: Peer, had_other_file: bool) {
        self.claim.peer = peer;
        self.claim.is_connected = true;
        self.claim.must_probe = true;
        self.claim.may_have_had_other = had_other_file;
    }

    /// A queue runs. `has_history` means that one has started at a position other than 0.
    pub fn handle_start(&mut self, has_history: bool) {
        if self.claim.guest == Guest::New {
            self.claim.has_history = has_history;
        } else if self.claim.guest != Guest::Running && self.claim.is_booting() {
            self.claim.refusal.take_if(|refusal| *refusal == Refusal::Locked);
        }
        self.claim.guest = Guest::Running;
    }

    /// The last queue stops, and no request is in flight.
    pub fn handle_stop(&mut self, is_migrating: bool) {
        mutant!(PausedGuestUnlocks => let is_migrating = true);
        if self.claim.guest == Guest::Running {
            self.claim.guest = if is_migrating { Guest::Departed } else { Guest::Stopped };
            self.waits_since = None;
            self.wants_write = false;

            // The guest has run since the attributes were read.
            if self.stage != Stage::Unlocked {
                self.attr = None;
            }
        }
    }

    /// The connection has ended, and no request is in flight.
    pub fn handle_disconnect(&mut self) {
        self.handle_stop(false);
        self.claim.has_left |= self.claim.guest != Guest::New;
        self.claim.guest = Guest::New;
        self.claim.is_connected = false;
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
        if self.is_calling {
            return None;
        }
        self.retry_at.or(self.announce_at)
    }

    /// The next call, whose result must be passed to [`handle_answer`](Self::handle_answer).
    pub fn poll_call(&mut self, now: Instant) -> Option<Call> {
        self.retry_at.take_if(|at| *at <= now);
        while !self.is_calling && self.retry_at.is_none() {
            if self.plan.is_empty() {
                self.plan = self.decide(now).into();
            }

            let step = *self.plan.front()?;
            if let Step::LockPath(lock) = step {
                self.claim.path_lock = Some(lock);
            }
            if let Some(call) = self.image.call_for(step) {
                self.is_calling = true;
                return Some(call);
            }

            self.plan.pop_front();
            self.take_local_step(now, step);
        }
        None
    }

    /// Carries out a step that needs no call.
    fn take_local_step(&mut self, now: Instant, step: Step) {
        match step {
            Step::Enter(stage) => self.enter(stage),
            Step::EndProbes => self.claim.must_probe = false,
            Step::UnlockPath(_) => self.claim.path_lock = None,
            Step::Reserve { is_unwritten } => {
                if let Some(attr) = self.attr.take() {
                    self.reserve(&attr, is_unwritten);
                }
            }
            Step::Pause => {
                let pause = if self.is_overdue(now) { SLOW_RETRY } else { RETRY };
                self.retry_at = Some(now.plus(pause));
            }
            _ => {}
        }
    }

    /// The next plan, which is empty if there is nothing to do.
    fn decide(&mut self, now: Instant) -> Vec<Step> {
        if self.announce_at.take_if(|at| *at <= now).is_some() {
            return vec![Step::Announce(IS_EXPORTED)];
        }

        // The lock of the path must name the file that the guest has.
        let user = self.claim.user(self.image.ino);
        let wanted = self.image.path_id.zip(user).map(|(path_id, (_, ino))| [path_id, ino.0]);
        match (self.claim.path_lock, wanted) {
            (Some(held), wanted) if wanted != Some(held) => return vec![Step::UnlockPath(held[0])],
            (None, Some(wanted)) => return vec![Step::LockPath(wanted)],
            _ => {}
        }

        let runs = self.claim.guest == Guest::Running && !self.claim.has_left;
        match self.stage {
            Stage::Unlocked if self.claim.has_left && !self.claim.is_owner => {
                self.claim = self.claim.for_next_guest();
                vec![Step::Unlock(WRITES, HANDS_OVER)]
            }
            Stage::Unlocked if self.claim.must_probe => {
                [&TEST_PATH[..], &[Step::EndProbes]].concat()
            }
            Stage::Unlocked if self.claim.refusal.is_none() && (runs || self.claim.is_owner) => {
                self.plan_acquisition(now)
            }
            Stage::Reading | Stage::Writing if !runs => self.plan_stop(),
            Stage::Reading if std::mem::take(&mut self.claim.is_handing_over) => {
                vec![Step::Unlock(HANDS_OVER, HANDS_OVER)]
            }
            Stage::Reading if self.wants_write => self.plan_first_write(),
            Stage::Unlocked | Stage::Reading | Stage::Writing => Vec::new(),
        }
    }

    /// The next steps for an owner whose guest wants to write: the mark becomes dirty, durably.
    fn plan_first_write(&self) -> Vec<Step> {
        let mark = Mark { is_dirty: true, peer: self.claim.peer.id, ..self.own_mark() };
        if self.mark == Mark::default() && !self.image.is_shared {
            // fallocate(2) records a reservation only from the first mark on.
            let reserve = Step::Reserve { is_unwritten: true };
            return vec![Step::WriteMark(mark), Step::Stat, Step::ReadAllocated, reserve];
        }
        vec![Step::WriteMark(mark), Step::Sync, Step::Enter(Stage::Writing)]
    }

    /// The steps that take the locks, and then read what `judge` needs.
    fn plan_acquisition(&mut self, now: Instant) -> Vec<Step> {
        if self.waits_since.is_none() {
            self.waits_since = Some(now);
            self.yields_since = None;
        }

        let writes = if self.image.is_writable { Step::Lock(WRITES) } else { Step::Test(WRITES) };
        let mut plan = if self.claim.is_arriving() { TEST_PATH.to_vec() } else { Vec::new() };
        plan.extend([Step::Lock(DENIES_WRITES), writes]);

        // A guest that boots lets the destination of a migration go first, for a while.
        if self.claim.is_booting()
            && self.yields_since.is_none_or(|at| now.since(at) < LOCK_TIMEOUT)
        {
            plan.push(Step::Test(HANDS_OVER));
        }

        plan.extend([Step::Announce(IS_EXPORTED), Step::Stat, Step::ReadAllocated, Step::ReadMark]);
        let has_kept_locks = self.claim.is_owner && self.claim.mtimes.is_none();
        if !has_kept_locks {
            plan.push(Step::TrySync);
        }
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
        if !self.claim.has_left && !self.claim.is_handing_over {
            self.claim.is_handing_over = true;
            return vec![Step::Announce(HANDS_OVER)];
        }

        // If this guest runs here again, another time shows another writer.
        let mtime = nanoseconds(attr.mtime);
        self.stage = Stage::Unlocked;
        self.claim.is_owner = false;
        self.claim.mtimes = Some(mtime..=mtime);
        vec![UNLOCK]
    }

    /// The mark as last seen, with the generation and the reservation of this owner.
    fn own_mark(&self) -> Mark {
        let [_, generation] = self.claim.generations.expect("an owner has a generation");
        Mark { generation, reserved_sectors: self.reserved_sectors, ..self.mark }
    }

    /// Changes to a stage, unless what the plan has read refuses the guest.
    fn enter(&mut self, stage: Stage) {
        let attr = self.attr.take();
        match stage {
            Stage::Writing => {
                assert!(self.claim.is_owner, "only the owner's guest writes to an image");
                self.owes_sync = true;
                self.wants_write = false;
            }
            Stage::Reading => {
                let attr = attr.expect("the plan has read the attributes");
                if let Some(refusal) = self.judge(&attr) {
                    return self.refuse(refusal);
                }

                self.next_generation = self.next_generation.wrapping_add(1);
                self.claim.generations = Some([self.mark.generation, self.next_generation]);

                // Writes from before a reload may not be durable.
                self.owes_sync = self.claim.is_owner && self.image.is_writable;
                self.claim.is_owner = true;
                self.claim.mtimes = None;
                self.waits_since = None;

                self.reserved_sectors = self.mark.reserved_sectors_of(&attr);
                self.reserve(&attr, !self.mark.is_as_left(&attr));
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

    /// Takes an image without holes as reserved, if fallocate(2) has recorded that, or if another
    /// program than a guest `has_filled` it. A clone is thin: its blocks reserve nothing.
    fn reserve(&mut self, attr: &Attr, has_filled: bool) {
        let may_share = self.image.has_clones && self.allocation & ALLOCATED == 0;
        if is_full(attr) && !may_share && (has_filled || self.allocation & PREALLOCATED != 0) {
            self.reserved_sectors = attr.sectors;
        }
    }

    /// Why the guest must not have the image whose locks it has just got, if so.
    fn judge(&self, attr: &Attr) -> Option<Refusal> {
        let Claim { peer, may_have_had_other, .. } = self.claim;
        mutant!(GuestArrivesOnReplacement => let may_have_had_other = false);
        let has_arrived = self.claim.is_arriving() && self.image.is_writable;
        mutant!(GuestArrivesAfterLostWrites => let has_arrived = false);
        // A migration's source that reconnects looks like a destination in all other respects.
        let is_superseded = peer.reconnects && ![0, peer.id].contains(&self.mark.peer);

        if self.claim.is_arriving() && may_have_had_other {
            Some(Refusal::Deleted)
        } else if self.is_changed(attr) || (has_arrived && is_superseded) {
            Some(Refusal::Changed)
        } else if has_arrived && self.mark.is_dirty {
            Some(Refusal::LostWrites)
        } else if self.claim.is_booting() && attr.nlink == 0 {
            Some(Refusal::Deleted)
        } else {
            None
        }
    }

    /// Whether the generation or the times show another writer. A shared image may have one.
    fn is_changed(&self, attr: &Attr) -> bool {
        mutant!(FormerOwnerResumes => return false);
        !self.image.is_shared
            && (self.claim.generations.is_some_and(|known| !known.contains(&self.mark.generation))
                || self.claim.has_foreign_times(attr))
    }

    fn refuse(&mut self, refusal: Refusal) {
        self.claim.refusal = Some(refusal);
        self.claim.is_owner = false;
        self.plan = [UNLOCK].into();
        self.waits_since = None;
    }

    /// Whether the guest has waited for the locks for [`LOCK_TIMEOUT`].
    fn is_overdue(&self, now: Instant) -> bool {
        self.waits_since.is_some_and(|since| now.since(since) >= LOCK_TIMEOUT)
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

        // A call that fails again keeps the time of its first failure.
        let earlier = self.failure.take();
        let failure = result.err().map(|error| (error, earlier.map_or(now, |(_, since)| since)));

        match (step, result) {
            (_, Err(OpError::Interrupted)) => self.repeat(now, step, earlier),
            (Step::TestPath { .. }, Ok(Reply::FileLock(lock))) => {
                self.claim.may_have_had_other |= lock.is_some();
            }
            (Step::UnlockPath(_), Ok(_)) => self.claim.path_lock = None,
            (Step::Lock(_), Err(OpError::Again))
            | (Step::Test(_), Ok(Reply::FileLock(Some(_)))) => {
                self.on_conflict(now, step);
            }
            (Step::Stat, Ok(Reply::Attr(attr))) => self.attr = Some(attr),
            (Step::ReadAllocated, Ok(Reply::Count(bits))) => self.allocation = bits,
            (Step::ReadMark, Ok(_)) => self.mark = Mark::parse(bytes),
            (Step::ReadMark, Err(OpError::NoData | OpError::Range)) => self.mark = Mark::default(),
            // A reserved image must be writable on a volume that is too full for a first mark.
            (Step::WriteMark(mark), result) => {
                self.mark = mark;
                self.warning = result.err();
            }
            (Step::Sync, Ok(_)) => self.owes_sync &= self.stage == Stage::Writing,
            (Step::Sync, Err(_)) => {
                self.claim.has_sync_error = true;
                self.repeat(now, step, failure);
            }
            (Step::Announce(IS_EXPORTED), Err(_)) => self.announce_at = Some(now.plus(SLOW_RETRY)),
            (Step::Announce(_) | Step::TrySync, _) | (_, Ok(_)) => {}
            (_, Err(_)) if self.is_overdue(now) && !self.claim.is_owner => {
                self.refuse(Refusal::Locked);
            }
            (_, Err(_)) => self.repeat(now, step, failure),
        }
    }

    /// Puts a step back, to be called again after a pause.
    fn repeat(&mut self, now: Instant, step: Step, failure: Option<(OpError, Instant)>) {
        self.failure = failure;
        self.plan.push_front(step);
        self.retry_at = Some(now.plus(RETRY));
    }

    /// Handles a lock of another user, which this step has met.
    fn on_conflict(&mut self, now: Instant, step: Step) {
        // No lock is kept during the pause, in which the rightful owner may need it.
        self.plan = [UNLOCK, Step::Pause].into();
        self.yields_since =
            (step == Step::Test(HANDS_OVER)).then(|| self.yields_since.unwrap_or(now));
        if !self.is_overdue(now) || self.yields_since.is_some() {
            return;
        }

        let timeout = LOCK_TIMEOUT + self.image.recovery;
        mutant!(DeadOwnerRefusesGuest => let timeout = LOCK_TIMEOUT);
        if !self.claim.is_booting() {
            // The holder may be this guest's crashed mount, or the other end of its migration.
            self.plan.extend([Step::Stat, Step::ReadMark, Step::Enter(Stage::Unlocked)]);
        } else if self.waits_since.is_some_and(|since| now.since(since) >= timeout) {
            self.refuse(Refusal::Locked);
        }
    }
}
