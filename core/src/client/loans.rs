//! The client's loans: blocks for file data and runs, inode numbers and run ids.
//!
//! ```text
//!         step: a pool is low, or has a surplus    handle_sent
//! (none) ------------------------------> unsent --------------> sent
//!   ^                                                             |
//!   +--------- handle_loan, handle_refused -----------------------+
//! ```
//!
//! In each pool, what is lent is either free (here, or in [`BlockPool`] and [`InoPool`]), reserved,
//! used and to be reported by the next transaction, or being returned in a request:
//!
//! ```text
//! lent = free + reserved for the runs of a transaction + used + being returned
//! ```
//!
//! # Invariants
//!
//! * At most one request is outstanding. It does not change until it is answered, or refused by a
//!   server that knows it was never executed. Its number is `number + 1`: a refused request does
//!   not consume a number.
//! * An extent that a request returns is never used again, whatever the request's outcome.
//! * An extent is used only if it was lent, lies within the volume and is not a duplicate.
//! * Blocks for runs are borrowed for a purpose, and serve only the changes that
//!   [`admission`](super::fs::pools::admission) allows. Deletes are served first.
//! * An overwrite of shared data that waits gets a request of its own, before any for growth.
//! * An operation that finds a pool empty triggers a new request, however recent the last refusal,
//!   and fails only if that request is refused.
//! * A recall returns all data blocks, and the run blocks that no dirty item needs. Nothing is
//!   prefetched until an operation needs a loan, so idle clients hold no space on a full volume.
//! * The server tracks up to [`EXTENTS_MAX`] extents per pool and client, even between the changes
//!   of one message. The client's free and used extents together are fewer, so none of its messages
//!   can exceed that limit.
//!
//! # Refusals
//!
//! [`NoSpace`](ErrorCode::NoSpace) means that none of the requested space is left. Operations that
//! wait for blocks fail, unless this client is freeing some: then they wait for that, and the
//! request is repeated. Prefetching stops until a waiting operation gets a loan.
//!
//! A partial answer does not imply that the volume is full: a leader may have died in the middle of
//! the loan, and its successor knows only what was lent until then. The rest is requested again.
//!
//! Any other refusal means that the server is temporarily unable, or that client and server
//! disagree about what is lent. Either way nothing has changed. [`Loans::retry`] repeats the
//! request, unchanged if it may have been executed before: see [`transaction`](super::transaction).
//!
//! A loan can also be *futile*: run blocks were lent, but they are still too few or too fragmented
//! for the pending transaction. On a full volume an immediate retry would bring more of the same,
//! at the cost of a transaction each time. So a futile loan counts as a shortage: the useless
//! extents are returned together, and the retry delay is multiplied by [a backoff
//! factor](Loans::backoff_factor).
//!
//! At a farewell or an eviction the server reclaims all recorded loans itself, so a client that
//! unmounts returns no individual extents.

use super::budget::DirtyBudget;
use super::fs::pools::admission::Effect;
use super::fs::pools::{DataUse, EXTENT_BLOCKS_MAX, INO_USES_MAX, USES_MAX};
use super::fs::{BlockPool, InoPool, ROOT};
use crate::arena::{Arena, ArenaFull};
use crate::format::extent::Extent;
use crate::format::extents::{CarvedExtents, NotChanged};
use crate::format::journal::{JOURNAL_BLOCKS_MIN, JOURNAL_RUN_IDS};
use crate::format::records::Pool;
use crate::format::super_block::Super;
use crate::format::wire::ErrorCode;
use crate::format::wire::message::{
    FREED_MAX, LOAN_EXTENTS_MAX, Loan, LoanPurpose, LoanRequest, PoolPart, PoolPartRecord,
    PoolParts, RETURNED_MAX, RUNS_MAX,
};
use crate::format::{BlockNo, Ino};
use crate::lock::GROUP_KEYS;
use crate::store::loans::EXTENTS_MAX;
use crate::store::reserves::{LONG_BLOCKS, RUN_BLOCKS_MIN};
use core::fmt;
use heapless::Vec;

mod named;
mod reload;
mod runs;

pub(super) use runs::RunReservation;

/// Capacity of the data pool in extents: those left when more are requested, plus one answer.
const DATA_EXTENTS: usize = LOAN_EXTENTS_MAX + 16;
/// Capacity of the run pool: the same, plus the extents that a transaction may put back.
const RUN_EXTENTS: usize = DATA_EXTENTS + RUNS_MAX;
/// Capacity of the run id pool. Run ids are lent as one extent.
const ID_EXTENTS: usize = LOAN_EXTENTS_MAX + RUNS_MAX;
/// Run ids requested at a time: enough for at least eight transactions.
const IDS_WANTED: u32 = 8 * RUNS_MAX as u32;
/// Maximum extents that one request returns per pool.
const RETURNS_PER_POOL_MAX: usize = RETURNED_MAX / 2;
/// Data blocks in the first request after a recall, and on a small volume.
const DATA_MIN: u32 = 64;
/// Run blocks in the first request after a recall, and per request from a reserve.
const RUNS_STEP: u32 = 128;
/// Run blocks that a busy client keeps on a recall, beyond those for its dirty items.
const RUNS_KEPT: u64 = 32;
/// One data loan is at most 1 / `DATA_PART` of the volume.
const DATA_PART: u64 = 64;
/// Consecutive futile loans after which the retry delay stops doubling.
const FUTILE_MAX: u32 = 3;

// Free, used and returned extents together fit the server's limit.
const _: () = assert!(RUN_EXTENTS + RUNS_MAX + RETURNS_PER_POOL_MAX <= EXTENTS_MAX);
const _: () = assert!(DATA_EXTENTS + USES_MAX + RETURNS_PER_POOL_MAX <= EXTENTS_MAX);
const _: () =
    assert!(LoanLimits::GROUPS_MAX as usize + INO_USES_MAX + RETURNS_PER_POOL_MAX <= EXTENTS_MAX);

/// Loan sizes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LoanLimits {
    /// Target number of data blocks after a request; more are requested below half of it. On a
    /// small volume it is capped at a fraction of the volume.
    pub data_blocks: u32,
    /// Lock groups of inode numbers: one for each directory that is created or worked in.
    pub ino_groups: u32,
    /// Target number of unused lock groups after a request; more are requested at half of it.
    pub ino_spare: u32,
    /// The dirty budget, which determines the need for run blocks.
    pub dirty: DirtyBudget,
}

/// An invalid loan limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LimitsError {
    /// `data_blocks` is 0, so no file could be written.
    Data,
    /// No spare lock group, fewer groups than spare ones, or more than the server keeps for one
    /// client.
    Groups,
    /// The dirty items don't fit the runs of one transaction.
    Dirty,
}

impl fmt::Display for LimitsError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            LimitsError::Data => "loans: no blocks for data",
            LimitsError::Groups => "loans: number of inode groups is out of range",
            LimitsError::Dirty => "loans: more dirty items than a transaction can take",
        })
    }
}

impl LoanLimits {
    /// Maximum number of lock groups.
    pub const GROUPS_MAX: u32 = 64;

    /// Whether a mount with these limits always makes progress.
    pub fn validate(&self) -> Result<(), LimitsError> {
        if self.data_blocks == 0 {
            Err(LimitsError::Data)
        } else if self.ino_spare == 0
            || self.ino_groups < self.ino_spare
            || self.ino_groups > Self::GROUPS_MAX
        {
            Err(LimitsError::Groups)
        } else if self.dirty.run_blocks().is_none() {
            Err(LimitsError::Dirty)
        } else {
            Ok(())
        }
    }
}

/// Loan statistics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counters {
    /// Requests answered.
    pub requests: u64,
    /// Requests refused.
    pub refused: u64,
    /// Blocks lent, for data and for runs.
    pub blocks_lent: u64,
    /// Blocks returned.
    pub blocks_returned: u64,
    /// Times that a transaction could not begin for lack of blocks.
    pub stalls: u64,
    /// Futile loans of run blocks.
    pub futile: u64,
    /// Invalid extents received: outside the volume, or already lent.
    pub unusable: u64,
    /// Freed extents that lie outside the volume. They are not reported to the server.
    pub broken_frees: u64,
}

/// The journal's loan, which lasts for the life of the mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JournalLoan {
    /// Its blocks.
    pub blocks: Extent,
    /// Ids for its runs.
    pub run_ids: Extent,
}

/// A loan request, without the extents that it returns.
#[derive(Debug, Clone, Copy, Default)]
struct PendingRequest {
    data: u32,
    runs: u32,
    inodes: u32,
    ids: u32,
    purpose: LoanPurpose,
    sent: bool,
}

impl PendingRequest {
    /// The class of changes that the requested run blocks are for.
    fn effect(&self) -> Effect {
        match self.purpose {
            LoanPurpose::Unstated
            | LoanPurpose::Prefetch
            | LoanPurpose::Grow
            | LoanPurpose::Overwrite => Effect::Grows,
            LoanPurpose::Convert => Effect::Converts,
            LoanPurpose::Delete => Effect::Frees,
        }
    }
}

/// The shortages that the server has reported since the last retry.
#[derive(Debug, Clone, Copy, Default)]
struct Shortage {
    data: bool,
    /// Run blocks, for changes up to this effect.
    runs: Option<Effect>,
    /// An immediate retry would be futile, even for a waiting operation.
    futile: bool,
    /// Waiting operations keep waiting for the blocks that this client is freeing.
    freeing: bool,
    /// So do overwrites of shared data.
    overwrites: bool,
    /// The server has refused a whole request.
    all: bool,
}

/// The client's pools of lent space, and its outstanding loan request.
pub struct Loans<'m> {
    /// Blocks for file data.
    pub blocks: BlockPool<'m>,
    /// Inode numbers.
    pub inos: InoPool<'m>,
    /// Blocks for runs.
    runs: CarvedExtents<'m>,
    /// The part of the dirty budget that `runs` can hold, and the change count of `runs` for which
    /// it was computed.
    fitting: (DirtyBudget, u64),
    /// Run ids.
    ids: CarvedExtents<'m>,
    /// Journal blocks added to each request until there is a journal.
    journal_wanted: u16,
    journal: Option<JournalLoan>,
    limits: LoanLimits,
    volume_blocks: u64,
    /// The limit on data blocks that applies on a large volume.
    data_blocks_max: u32,
    /// Blocks that the largest transaction needs.
    runs_low: u32,
    /// Target number of data blocks after a request. A recall resets it to 0; each request doubles
    /// it.
    data_target: u32,
    /// The last request that was answered.
    number: u64,
    pending: Option<PendingRequest>,
    /// Extents that the outstanding request returns; without one, the first extents of the next.
    returned: Vec<PoolPartRecord, RETURNED_MAX>,
    /// Extents queued for return in the next request. Those that do not fit remain lent.
    to_return: Vec<PoolPart, RETURNED_MAX>,
    /// The server has recalled unneeded blocks.
    recalled: bool,
    /// Data blocks must not be returned for now.
    keeps_data: bool,
    /// Target number of run blocks after a request. A recall resets it to 0; each request doubles
    /// it.
    runs_target: u32,
    /// Current dirty usage, and whether operations are in progress.
    dirty: DirtyBudget,
    is_busy: bool,
    /// The last loan of run blocks held only short extents.
    is_fragmented: bool,
    /// See [`poll_data_lent`](Self::poll_data_lent).
    data_lent: bool,
    short: Shortage,
    /// A transaction could not begin.
    runs_wanted: bool,
    /// Run blocks have been lent since then.
    runs_lent: bool,
    /// Number of consecutive futile loans.
    futile_loans: u32,
    wake: bool,
    closed: bool,
    counters: Counters,
}

/// The most data blocks that a mount borrows on a volume of this size.
fn data_part(volume_blocks: u64) -> u32 {
    u32::try_from(volume_blocks / DATA_PART).unwrap_or(u32::MAX).max(DATA_MIN)
}

impl<'m> Loans<'m> {
    /// Allocates empty pools. The limits must be valid.
    pub fn carve(
        arena: &mut Arena<'m>,
        limits: &LoanLimits,
        volume: &Super,
    ) -> Result<Loans<'m>, ArenaFull> {
        assert!(limits.validate().is_ok());
        let runs_low = limits.dirty.run_blocks().expect("just validated");
        let (data_blocks_max, part) = (limits.data_blocks, data_part(volume.blocks()));
        let limits = &LoanLimits { data_blocks: limits.data_blocks.min(part), ..*limits };
        Ok(Loans {
            blocks: BlockPool::carve(arena, DATA_EXTENTS as u32, FREED_MAX as u32)?,
            inos: InoPool::carve(arena, limits.ino_groups)?,
            runs: CarvedExtents::carve(arena, RUN_EXTENTS as u32, EXTENT_BLOCKS_MAX)?,
            ids: CarvedExtents::carve(arena, ID_EXTENTS as u32, EXTENT_BLOCKS_MAX)?,
            journal_wanted: 0,
            journal: None,
            limits: *limits,
            volume_blocks: volume.blocks(),
            data_blocks_max,
            fitting: (DirtyBudget::default(), 0),
            runs_low: runs_low as u32,
            data_target: limits.data_blocks,
            number: 0,
            pending: None,
            returned: Vec::new(),
            to_return: Vec::new(),
            recalled: false,
            keeps_data: false,
            runs_target: 3 * runs_low as u32,
            dirty: DirtyBudget::default(),
            is_busy: false,
            is_fragmented: false,
            data_lent: false,
            short: Shortage::default(),
            runs_wanted: false,
            runs_lent: false,
            futile_loans: 0,
            wake: false,
            closed: false,
            counters: Counters::default(),
        })
    }

    /// Requests a journal of `blocks` blocks. Must be called before the first request is built.
    pub fn want_journal(&mut self, blocks: u16) {
        self.journal_wanted = blocks;
    }

    /// The journal's loan. A nearly full volume grants none.
    #[must_use]
    pub fn journal(&self) -> Option<JournalLoan> {
        self.journal
    }

    /// Blocks or allows the return of data blocks. Set while a write may still be in flight to a
    /// block that has been freed back into the pool.
    pub fn keep_data(&mut self, keeps: bool) {
        self.keeps_data = keeps;
    }

    /// Records the dirty usage and whether operations are in progress. A recall spares the blocks
    /// that they need.
    pub fn note_dirty(&mut self, dirty: DirtyBudget, is_busy: bool) {
        (self.dirty, self.is_busy) = (dirty, is_busy || dirty.dirty_items > 0);
    }

    /// Builds a request if one is due and none is outstanding. Call it at each step of the node,
    /// before [`request`](Self::request).
    pub fn step(&mut self) {
        if self.closed || self.pending.is_some() || self.short.all {
            return;
        }
        if self.returned.is_empty() {
            self.give_back_surplus();
        }
        while !self.returned.is_full()
            && let Some(extent) = self.to_return.pop()
        {
            self.returned.push(PoolPartRecord::new(extent)).expect("it is not full");
        }
        let asked = self.plan_request();
        let wants = [asked.data, asked.runs, asked.inodes, asked.ids];
        if wants != [0; 4] || !self.returned.is_empty() {
            self.pending = Some(asked);
            self.blocks.need.on_requested();
            self.blocks.runs.on_requested();
            self.inos.need.on_requested();
        }
    }

    /// The most urgent effect among the changes that wait for run blocks and may trigger a request.
    fn awaited_effect(&self) -> Option<Effect> {
        if self.frees_wait() && self.short.runs != Some(Effect::Frees) {
            return Some(Effect::Frees);
        }
        let is_wanted = |effect: &Effect| self.blocks.runs.is_wanted(*effect);
        [Effect::Converts, Effect::Grows]
            .into_iter()
            .find(is_wanted)
            .filter(|_| self.may_request_again())
    }

    /// Whether a change that frees space, or a transaction, waits for blocks for runs.
    fn frees_wait(&self) -> bool {
        self.runs_wanted || self.blocks.runs.is_wanted(Effect::Frees)
    }

    /// Whether a waiting operation may trigger a request despite a recent refusal.
    fn may_request_again(&self) -> bool {
        !self.short.futile && !self.short.freeing
    }

    /// Computes a request for the pools that are low.
    fn plan_request(&mut self) -> PendingRequest {
        let mut asked =
            PendingRequest { purpose: LoanPurpose::Prefetch, ..PendingRequest::default() };
        let (runs, data) = (self.runs.count(), self.blocks.available());
        let awaited = self.awaited_effect().filter(|_| self.has_room_for_runs());
        let overwrites =
            self.blocks.need.is_overwrite_unanswered() && !self.short.overwrites && data == 0;
        let awaited = awaited.filter(|effect| !overwrites || *effect != Effect::Grows);
        let prefetches = awaited.is_none() && self.short.runs.is_none() && !overwrites;
        let needs_data =
            overwrites || (self.blocks.need.is_unanswered() && self.may_request_again());
        let data = if needs_data && self.blocks.is_reserve() { 0 } else { data };
        let least = if overwrites || self.blocks.need.has_waiters() { DATA_MIN } else { 0 };
        let target = self.data_target.max(least).min(self.limits.data_blocks);
        let may = needs_data || (prefetches && runs > 0 && !self.short.data);
        let room = self.blocks.room() >= LOAN_EXTENTS_MAX;
        if may && awaited.is_none() && room && data * 2 < u64::from(target) {
            asked.data = target - data as u32;
            self.data_target = target.saturating_mul(2).min(self.limits.data_blocks);
            if needs_data {
                asked.purpose = if overwrites { LoanPurpose::Overwrite } else { LoanPurpose::Grow };
            }
        }
        let is_low = 3 * runs < 2 * u64::from(self.runs_target) && self.has_room_for_runs();
        if awaited == Some(Effect::Grows) || (prefetches && is_low) {
            self.runs_target = (2 * self.runs_target).max(RUNS_STEP).min(3 * self.runs_low);
            let missing = u64::from(self.runs_target).saturating_sub(runs) as u32;
            asked.runs = missing.max(self.runs_low.min(RUNS_STEP));
        } else if awaited.is_some() {
            asked.runs = self.runs_low.min(RUNS_STEP);
        }
        asked.purpose = awaited.map_or(asked.purpose, Effect::purpose);
        if self.ids.count() < 2 * RUNS_MAX as u64 {
            asked.ids = IDS_WANTED;
        }
        let spare = self.inos.spare();
        if spare * 2 <= self.limits.ino_spare as usize {
            let groups = (self.limits.ino_spare as usize - spare).min(self.inos.room());
            asked.inodes = groups as u32 * GROUP_KEYS as u32;
        }
        asked
    }

    /// Whether a request that can fail with ENOSPC waits for a loan.
    #[must_use]
    pub fn is_waited_for(&self) -> bool {
        self.blocks.need.is_unanswered()
            || (self.blocks.need.is_overwrite_unanswered() && self.blocks.available() == 0)
            || self.blocks.runs.is_wanted(Effect::Grows)
            || self.blocks.runs.is_wanted(Effect::Converts)
    }

    /// Whether the run pool has capacity for an answer and for the extents that a transaction may
    /// put back.
    fn has_room_for_runs(&self) -> bool {
        self.runs.room() >= LOAN_EXTENTS_MAX + RUNS_MAX
    }

    /// Queues recalled, surplus and useless extents for return.
    fn give_back_surplus(&mut self) {
        let available = self.blocks.available();
        let above = available.saturating_sub(2 * u64::from(self.limits.data_blocks));
        // Growth cannot use these blocks, and they leave no capacity for its loan.
        let is_in_the_way = self.blocks.is_reserve()
            && self.blocks.need.is_unanswered()
            && self.blocks.room() < LOAN_EXTENTS_MAX;
        let mut data = match self.keeps_data {
            true => 0,
            false if self.short.runs == Some(Effect::Frees) || self.recalled => available,
            false if is_in_the_way => available,
            false => above,
        };
        for _ in 0..RETURNS_PER_POOL_MAX / 2 {
            if data == 0 || self.to_return.is_full() {
                break;
            }
            let Some(extent) = self.blocks.give_back(data) else { break };
            data -= extent.len();
            self.give_back(Pool::Data, extent);
        }
        let runs = self.runs.count();
        let above = runs.saturating_sub(4 * u64::from(self.runs_low));
        let mut surplus = if self.recalled { self.spare_runs() } else { above };
        // A transaction uses the longest extents. Return the others if they leave no capacity for a
        // loan, unless the next loan would be just as fragmented.
        let is_crowded = runs < u64::from(self.runs_low) && !self.has_room_for_runs();
        let is_stuck = !self.has_room_for_runs() && self.awaited_effect().is_some();
        let useless_below = match is_crowded {
            _ if is_stuck || self.runs_wanted => u64::MAX,
            true if self.is_fragmented => RUN_BLOCKS_MIN,
            true => u64::MAX,
            false => 0,
        };
        while self.to_return.len() < RETURNS_PER_POOL_MAX {
            let shortest = self.runs.extents().iter().min_by_key(|extent| extent.len());
            let Some(shortest) = shortest.copied() else { break };
            let is_useless = shortest.len() < useless_below && self.runs.len() > RUNS_MAX;
            if surplus == 0 && !is_useless {
                break;
            }
            let wanted = if is_useless { shortest.len() } else { surplus };
            let (_, extent) = shortest.split(shortest.len().saturating_sub(wanted));
            self.runs.remove(extent).expect("the extent is in the pool");
            if !is_useless && !self.holds(self.dirty) {
                self.runs.add(extent).expect("it was just removed");
                break;
            }
            surplus = surplus.saturating_sub(extent.len());
            self.give_back(Pool::Runs, extent);
        }
        self.recalled &= self.keeps_data;
    }

    fn give_back(&mut self, pool: Pool, extent: Extent) {
        if matches!(pool, Pool::Data | Pool::Runs) {
            self.counters.blocks_returned += extent.len();
        }
        // An extent that does not fit the queue stays lent and unused until the farewell.
        let _ = self.to_return.push(part(pool, &extent));
    }

    /// The outstanding request. It does not change until it is answered.
    #[must_use]
    pub fn request(&self) -> Option<LoanRequest<'_>> {
        let asked = self.pending?;
        let returned = PoolParts::new(&self.returned).expect("locally built extents are valid");
        Some(LoanRequest {
            number: self.number + 1,
            data_blocks: asked.data,
            run_blocks: asked.runs,
            inodes: asked.inodes,
            run_ids: asked.ids,
            journal_blocks: self.journal_wanted,
            purpose: asked.purpose,
            returned,
        })
    }

    /// An empty request with the number of the last answered one. `None` if there is none, or if
    /// the leader may have executed the next.
    #[must_use]
    pub fn repetition(&self) -> Option<LoanRequest<'_>> {
        (self.number > 0 && self.pending.is_none()).then(|| LoanRequest {
            number: self.number,
            data_blocks: 0,
            run_blocks: 0,
            inodes: 0,
            run_ids: 0,
            journal_blocks: 0,
            purpose: LoanPurpose::Unstated,
            returned: PoolParts::new(&[]).expect("an empty list is valid"),
        })
    }

    /// Whether a request has yet to be executed or refused for good.
    #[must_use]
    pub fn is_pending(&self) -> bool {
        self.pending.is_some()
    }

    /// Whether a request has yet to be queued in the session, which then resends it as needed.
    #[must_use]
    pub fn is_unsent(&self) -> bool {
        !self.short.all && self.pending.is_some_and(|asked| !asked.sent)
    }

    /// Records that the session has queued the request.
    pub fn handle_sent(&mut self) {
        if let Some(asked) = &mut self.pending {
            asked.sent = true;
        }
    }

    /// Handles the server's answer. A duplicate has no effect.
    pub fn handle_loan(&mut self, loan: &Loan<'_>) {
        let Some(asked) = self.pending.filter(|asked| asked.sent) else { return };
        if loan.number != self.number + 1 {
            return;
        }
        self.number = loan.number;
        self.pending = None;
        self.returned.clear();
        self.counters.requests += 1;
        let has = |pool| loan.lent.iter().any(|extent| extent.pool == pool);
        if has(Pool::Data) {
            let overwrites = asked.purpose == LoanPurpose::Overwrite;
            let lent: u64 = extents(loan.lent.records(), Pool::Data).map(|it| it.len()).sum();
            // The reserve is lent in small parts. A prefetch would only delay the next one.
            (self.short.data, self.data_lent) = (overwrites && lent < asked.data.into(), true);
            self.blocks.lent_for = if overwrites { DataUse::Overwrite } else { DataUse::Growth };
        }
        if has(Pool::Runs) {
            if asked.effect() == Effect::Grows {
                self.short.runs = None;
            }
            (self.runs_wanted, self.runs_lent) = (false, true);
            let mut runs = loan.lent.iter().filter(|extent| extent.pool == Pool::Runs);
            self.is_fragmented = runs.all(|extent| u64::from(extent.count) < LONG_BLOCKS);
            self.blocks.runs.on_lent(asked.effect());
        }
        self.accept(&loan.lent);
    }

    /// Handles a refusal, which changed nothing on the server. The refused space is not requested
    /// again before [`retry`](Self::retry).
    pub fn handle_refused(&mut self, error: ErrorCode) {
        let Some(asked) = self.pending.filter(|asked| asked.sent) else { return };
        self.pending = (!is_definitive(error)).then_some(PendingRequest { sent: false, ..asked });
        self.counters.refused += 1;
        if error == ErrorCode::NoSpace {
            self.note_short(asked.data > 0, (asked.runs > 0).then_some(asked.effect()));
            if asked.purpose == LoanPurpose::Overwrite {
                self.blocks.need.refuse_overwrites();
            }
        } else {
            self.short.all = true;
        }
    }

    /// Handles a `NoSpace` refusal while this client is freeing blocks: waiting operations keep
    /// waiting until [`retry`](Self::retry).
    pub fn handle_refused_while_freeing(&mut self) {
        let Some(asked) = self.pending.take_if(|asked| asked.sent) else { return };
        self.counters.refused += 1;
        self.short.data |= asked.data > 0;
        self.short.runs = self.short.runs.max((asked.runs > 0).then_some(asked.effect()));
        self.short.freeing = true;
        self.short.overwrites |= asked.purpose == LoanPurpose::Overwrite;
    }

    /// Whether operations wait for blocks that this client is freeing.
    #[must_use]
    pub fn awaits_freed(&self) -> bool {
        self.short.freeing
    }

    /// Whether some freed blocks are not yet committed.
    #[must_use]
    pub fn is_freeing(&self) -> bool {
        self.blocks.is_releasing()
    }

    /// Records a shortage of data blocks, or of run blocks for changes with this effect.
    fn note_short(&mut self, data: bool, runs: Option<Effect>) {
        self.short.data |= data;
        self.short.runs = self.short.runs.max(runs);
        if data {
            self.blocks.need.refuse();
        }
        if let Some(effect) = runs {
            self.blocks.runs.refuse(effect);
        }
        self.wake = true;
    }

    /// Handles a recall: the next request returns all unneeded blocks. Returns their number. Inode
    /// numbers and run ids are not scarce, and are kept.
    pub fn handle_recall(&mut self) -> u64 {
        let blocks = match self.closed {
            true => 0,
            false => self.blocks.available() + self.spare_runs(),
        };
        (self.recalled, self.runs_target, self.data_target) = (blocks > 0, 0, 0);
        blocks
    }

    /// Run blocks that a recall returns.
    fn spare_runs(&self) -> u64 {
        let kept = if self.is_busy { RUNS_KEPT } else { 0 };
        self.runs.count().saturating_sub(self.dirty.run_blocks().unwrap_or(0) + kept)
    }

    /// Clears the shortages, so that the space is requested again. Call it after a delay while
    /// [`is_short`](Self::is_short), or when blocks were freed.
    pub fn retry(&mut self) {
        self.short = Shortage::default();
    }

    /// Multiplier for the delay before [`retry`](Self::retry). It is 1 while an operation waits.
    #[must_use]
    pub fn backoff_factor(&self) -> u32 {
        if self.is_waited_for() { 1 } else { 1 << self.futile_loans.min(FUTILE_MAX) }
    }

    /// Whether a retry after a delay is useful. On a full volume nothing is prefetched.
    #[must_use]
    pub fn needs_retry(&self) -> bool {
        let Shortage { data, runs, futile, freeing, all, .. } = self.short;
        let is_needed = self.frees_wait() || self.is_waited_for();
        all || freeing || ((data || runs.is_some() || futile) && is_needed)
    }

    /// Whether the server lent less than was requested, or nothing useful.
    #[must_use]
    pub fn is_short(&self) -> bool {
        self.short.data || self.short.runs.is_some() || self.short.all
    }

    /// Whether the open transaction should close soon because its lists of used and freed extents
    /// are nearly full. When they are full, tasks wait for blocks, inode numbers or the commit.
    #[must_use]
    pub fn is_transaction_wanted(&self) -> bool {
        let is_long = self.blocks.is_long() || self.inos.used.is_long();
        is_long || (self.short.freeing && self.blocks.released() > 0)
    }

    /// Whether tasks that wait for [`fs::Wait::BlockPool`](super::fs::Wait) or
    /// [`fs::Wait::InoPool`](super::fs::Wait) should run again. Clears the flag.
    pub fn poll_wake(&mut self) -> bool {
        self.blocks.poll_returned() | core::mem::take(&mut self.wake)
    }

    /// Whether data blocks were lent since the last call.
    pub fn poll_data_lent(&mut self) -> bool {
        core::mem::take(&mut self.data_lent)
    }

    /// Closes the pools after an unmount or eviction, which voids the loans, or for a read-only
    /// mount. Nothing more is allocated or requested.
    pub fn close(&mut self) {
        self.wake |= !self.closed;
        self.closed = true;
        self.pending = None;
        self.blocks.close();
        self.inos.close();
    }

    /// The size against which extents are checked.
    #[must_use]
    pub fn volume_blocks(&self) -> u64 {
        self.volume_blocks
    }

    /// Changes that size.
    pub fn set_volume_blocks(&mut self, blocks: u64) {
        self.volume_blocks = blocks;
        self.limits.data_blocks = self.data_blocks_max.min(data_part(blocks));
    }

    /// Statistics since the start.
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.counters
    }

    /// Number of free run blocks.
    #[must_use]
    pub fn run_blocks(&self) -> u64 {
        self.runs.count()
    }

    /// The amount of a pool that is queued for return, plus that in the request if `asked`.
    #[cfg(test)]
    pub(super) fn being_returned(&self, pool: Pool, asked: bool) -> u64 {
        let back = self.to_return.iter().filter(|extent| extent.pool == pool);
        let back: u64 = back.map(|extent| u64::from(extent.count)).sum();
        let returned: u64 = extents(&self.returned, pool).map(|extent| extent.len()).sum();
        back + if asked { returned } else { 0 }
    }

    /// Adds lent extents to the pools.
    pub(super) fn accept(&mut self, lent: &PoolParts<'_>) {
        let mut lent = lent.iter();
        while let Some(PoolPart { pool, start, count, .. }) = lent.next() {
            let extent = Extent::new(BlockNo(start), count.into());
            let inside = extent.is_inside(self.volume_blocks);
            let added = match pool {
                _ if extent.checked_end().is_none() => Err(NotChanged::Overlaps),
                Pool::Data | Pool::Runs | Pool::Journal if !inside => Err(NotChanged::Overlaps),
                Pool::Data => self.accept_data(extent),
                Pool::Runs => self.runs.add(extent),
                Pool::Inodes => self.accept_inos(extent),
                Pool::RunIds if start == 0 => Err(NotChanged::Overlaps),
                Pool::RunIds => self.ids.add(extent),
                Pool::Journal => self.accept_journal(extent, lent.next()),
                Pool::Compaction
                | Pool::Trim
                | Pool::Add
                | Pool::Drop
                | Pool::DropRun
                | Pool::Exposed => Err(NotChanged::Overlaps),
            };
            match added {
                Ok(()) if matches!(pool, Pool::Data | Pool::Runs) => {
                    self.counters.blocks_lent += u64::from(count);
                }
                Ok(()) => {}
                Err(NotChanged::Full) => self.give_back(pool, extent),
                Err(NotChanged::Overlaps | NotChanged::Missing) => self.counters.unusable += 1,
            }
        }
        self.wake = true;
    }

    /// Accepts the journal's blocks, and the run ids that follow them in the answer.
    fn accept_journal(&mut self, blocks: Extent, ids: Option<PoolPart>) -> Result<(), NotChanged> {
        let sizes =
            u64::from(JOURNAL_BLOCKS_MIN)..=core::mem::take(&mut self.journal_wanted).into();
        match ids {
            Some(PoolPart {
                pool: Pool::RunIds,
                start: start @ 1..,
                count: JOURNAL_RUN_IDS,
                ..
            }) if sizes.contains(&blocks.len()) => {
                let run_ids = Extent::new(BlockNo(start), JOURNAL_RUN_IDS.into());
                self.journal = Some(JournalLoan { blocks, run_ids });
                Ok(())
            }
            Some(_) | None => Err(NotChanged::Missing),
        }
    }

    fn accept_data(&mut self, extent: Extent) -> Result<(), NotChanged> {
        let room = self.blocks.room() > 0;
        match self.blocks.add_loan(extent) {
            true => Ok(()),
            false if room => Err(NotChanged::Overlaps),
            false => Err(NotChanged::Full),
        }
    }

    /// Splits a range of inode numbers into lock groups.
    fn accept_inos(&mut self, extent: Extent) -> Result<(), NotChanged> {
        let (mut first, end) = (extent.start().0, extent.end().0);
        if first <= ROOT.0 || self.inos.has_some_of(first, end) {
            return Err(NotChanged::Overlaps);
        }
        while first < end {
            let next = end.min((first | (GROUP_KEYS - 1)).saturating_add(1));
            if !self.inos.add_loan(Ino(first), next - first) {
                self.give_back(Pool::Inodes, Extent::between(BlockNo(first), extent.end()));
                break;
            }
            first = next;
        }
        Ok(())
    }
}

/// Whether this error shows that the server has compared the request's number with its record, and
/// so knows that the request was never executed.
pub(super) fn is_definitive(error: ErrorCode) -> bool {
    matches!(
        error,
        ErrorCode::Invalid
            | ErrorCode::NoSpace
            | ErrorCode::NotArrived
            | ErrorCode::Stale
            | ErrorCode::TooMany
    )
}

/// Converts an extent of at most [`EXTENT_BLOCKS_MAX`] to its wire form.
fn part(pool: Pool, extent: &Extent) -> PoolPart {
    PoolPart::new(pool, extent.start().0, extent.len() as u32)
}

fn extents(records: &[PoolPartRecord], pool: Pool) -> impl Iterator<Item = Extent> {
    let records = records.iter().filter(move |record| record.pool == pool as u8);
    records.map(|record| Extent::new(BlockNo(record.start.get()), record.count.get().into()))
}
