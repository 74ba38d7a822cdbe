//! What a mount is lent: blocks for file data and for runs, numbers for inodes and for runs.
//!
//! ```text
//!           step: something is low, or too much      handle_sent
//!   (none) ------------------------------> unsent --------------> asked
//!     ^                                                             |
//!     +--------- handle_loan, handle_refused -----------------------+
//! ```
//!
//! Of each kind a mount has what is free, here and in [`Blocks`] and [`Inos`]; what it has used, of
//! which the next transaction tells the server; and what is on its way back in a request:
//!
//! ```text
//!   lent = free + reserved for the runs of a transaction + used + going back
//! ```
//!
//! # Invariants
//!
//! * There is one request at a time. It stays the same until it is answered, or refused by a server
//!   that knows that it was never carried out, and its number follows the last one's that was
//!   answered: one that was refused has not used its number.
//! * What was put into a request to be given back is not used any more, whatever comes of that.
//! * Nothing is used that was not lent, lies outside the volume, or is here already.
//! * Blocks for runs are borrowed for a purpose, and serve only the changes that
//!   [`admission`](super::fs::pools::admission) allows. Deletes are served first.
//! * Whoever finds nothing here has a request made for itself, however short ago another was
//!   refused, and fails only when that is.
//! * On a recall all blocks for data go back, and those for runs that no dirty item needs. Nothing
//!   is prefetched until a request here needs a loan. So idle mounts hold nothing of a full volume.
//! * The server keeps of each kind up to [`EXTENTS_MAX`] extents for a client, also between the
//!   changes that one message makes. As all that a mount has and all that it has used are fewer
//!   extents than that, no message of its can exceed it.
//!
//! # Refusals
//!
//! [`NoSpace`](ErrorCode::NoSpace): nothing of what was asked for is left. Who waits for blocks is
//! told so, unless some are being freed here: these are waited for, and then it is asked for again.
//! Nothing is borrowed ahead any more until something was lent to who needs it.
//!
//! An answer that lacks something doesn't say that there is none: a server may have ended in the
//! middle of the loan, and its successor knows no more than what was lent until then. So what is
//! lacking is asked for again.
//!
//! All other refusals say that the server can't just now, or that one of the two is wrong about
//! what is lent. In each case nothing has changed; [`Loans::retry`] asks again, and for the same if
//! the request may have been carried out before: see [`transaction`](super::transaction).
//!
//! A loan may also be in vain: blocks for runs were lent, and still there are too few, or in too
//! many pieces, for what is to be written. On a full volume asking at once would bring more of the
//! same, at the cost of a transaction each time. So that counts as having less than was asked for:
//! what is of no use is given back, all of it together, and [`patience`](Loans::patience) says how
//! much longer than usual the pause is to be.
//!
//! At a farewell, and at an eviction, the server takes back by itself what it has recorded as lent.
//! So a mount that leaves gives nothing back one by one.
//!
//! What this module deliberately doesn't know: the network, and how long a pause is.

use super::budget::DirtyBudget;
use super::fs::pools::admission::Effect;
use super::fs::pools::{INO_USES_MAX, LONGEST, USES_MAX};
use super::fs::{Blocks, Inos, ROOT};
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
mod runs;

pub(super) use runs::Piece;

/// Extents of blocks for data that are kept: what is here when more is asked for, and an answer.
const DATA_EXTENTS: usize = LOAN_EXTENTS_MAX + 16;
/// The same for runs, and what a transaction may give back.
const RUN_EXTENTS: usize = DATA_EXTENTS + RUNS_MAX;
/// The same for numbers of runs. These are lent in one piece.
const ID_EXTENTS: usize = LOAN_EXTENTS_MAX + RUNS_MAX;
/// Numbers of runs asked for at a time: for eight transactions at least.
const IDS_WANTED: u32 = 8 * RUNS_MAX as u32;
/// Extents that one request gives back of one kind.
const BACK_MAX: usize = RETURNED_MAX / 2;
/// Blocks for data that are asked for first after a recall, and on a small volume.
const DATA_MIN: u32 = 64;
/// Blocks for runs that are asked for first after a recall, and at a time from a reserve.
const RUNS_STEP: u32 = 128;
/// Blocks for runs that a busy mount keeps on a recall, beside those for its dirty items.
const RUNS_KEPT: u64 = 32;
/// Nobody borrows a larger part of the volume's blocks at a time for data.
const DATA_PART: u64 = 64;
/// Loans in vain, one after the other, that make the pause longer.
const VAIN_MAX: u32 = 3;

// What is free, what transactions have used, and what is given back.
const _: () = assert!(RUN_EXTENTS + RUNS_MAX + BACK_MAX <= EXTENTS_MAX);
const _: () = assert!(DATA_EXTENTS + USES_MAX + BACK_MAX <= EXTENTS_MAX);
const _: () = assert!(LoanLimits::GROUPS_MAX as usize + INO_USES_MAX + BACK_MAX <= EXTENTS_MAX);

/// How much a mount borrows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LoanLimits {
    /// Blocks for file data that it has after a request; with less than half of that it asks for
    /// more.
    /// On a small volume they are a part of it, if that is less.
    pub data_blocks: u32,
    /// Lock groups of inode numbers: one for each directory that is made or worked in.
    pub ino_groups: u32,
    /// Lock groups that nobody uses yet which it has after a request; with half of that left it
    /// asks for more.
    pub ino_spare: u32,
    /// What runs are needed for.
    pub dirty: DirtyBudget,
}

/// Why a mount with these limits would not work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LimitsError {
    /// No block for data: no file could be written.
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
            LimitsError::Groups => "loans: the groups of inode numbers are too few or too many",
            LimitsError::Dirty => "loans: more dirty items than a transaction can take",
        })
    }
}

impl LoanLimits {
    /// Most lock groups.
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

/// What happened so far.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counters {
    /// Requests answered.
    pub requests: u64,
    /// Requests refused.
    pub refused: u64,
    /// Blocks lent, for data and for runs.
    pub blocks_lent: u64,
    /// Blocks given back.
    pub blocks_returned: u64,
    /// Times that a transaction could not begin for lack of blocks.
    pub stalls: u64,
    /// Loans of blocks for runs that did not help.
    pub vain: u64,
    /// Extents that were lent although they can't be: outside the volume, or lent before.
    pub unusable: u64,
    /// Extents that items said to be freed although they lie outside the volume: they are not told.
    pub broken_frees: u64,
}

/// What is lent for a journal, for as long as the mount lives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JournalLoan {
    /// Its blocks.
    pub blocks: Extent,
    /// Numbers for its runs.
    pub run_ids: Extent,
}

/// A request, but for what it gives back.
#[derive(Debug, Clone, Copy, Default)]
struct Asked {
    data: u32,
    runs: u32,
    inodes: u32,
    ids: u32,
    purpose: LoanPurpose,
    sent: bool,
}

impl Asked {
    /// The changes that its blocks for runs are for.
    fn effect(&self) -> Effect {
        match self.purpose {
            LoanPurpose::Unstated | LoanPurpose::Prefetch | LoanPurpose::Grow => Effect::Grows,
            LoanPurpose::Convert => Effect::Converts,
            LoanPurpose::Delete => Effect::Frees,
        }
    }
}

/// What the server has just had none of.
#[derive(Debug, Clone, Copy, Default)]
struct Short {
    data: bool,
    /// Blocks for runs, for changes up to this effect.
    runs: Option<Effect>,
    /// Asking at once would be in vain, whoever waits.
    vain: bool,
    /// Who waits goes on waiting for what is being freed here.
    freeing: bool,
    /// It has refused a request as a whole.
    all: bool,
}

/// See the module.
pub struct Loans<'m> {
    /// For file data.
    pub blocks: Blocks<'m>,
    /// For inodes.
    pub inos: Inos<'m>,
    /// Blocks for runs.
    runs: CarvedExtents<'m>,
    /// How much of the dirty budget these can hold, and at which of their changes that was found.
    fitting: (DirtyBudget, u64),
    /// Numbers for runs.
    ids: CarvedExtents<'m>,
    /// Blocks that are asked for beside whatever else is, until there is a journal.
    journal_wanted: u16,
    journal: Option<JournalLoan>,
    limits: LoanLimits,
    volume_blocks: u64,
    /// Blocks that the largest transaction needs.
    runs_low: u32,
    /// Blocks for data to be had after a request. A recall makes it 0, each request doubles it.
    data_target: u32,
    /// The last request that was answered.
    number: u64,
    asked: Option<Asked>,
    /// What the request gives back; if there is none, what the next one begins with.
    returned: Vec<PoolPartRecord, RETURNED_MAX>,
    /// What is to be given back by the next request. What doesn't fit remains lent.
    back: Vec<PoolPart, RETURNED_MAX>,
    /// The server wants back what isn't needed.
    recalled: bool,
    /// Blocks for data stay here.
    keeps_data: bool,
    /// Blocks for runs to be had after a request. A recall makes it 0, each request doubles it.
    runs_target: u32,
    /// What is dirty, and whether requests are being served.
    dirty: DirtyBudget,
    is_busy: bool,
    /// The last blocks for runs that were lent were all fragments.
    is_fragmented: bool,
    /// See [`poll_data_lent`](Self::poll_data_lent).
    data_lent: bool,
    short: Short,
    /// A transaction could not begin.
    runs_wanted: bool,
    /// Since then blocks for runs were lent.
    runs_lent: bool,
    /// How many times in a row that was in vain.
    vain: u32,
    wake: bool,
    closed: bool,
    counters: Counters,
}

impl<'m> Loans<'m> {
    /// Carves empty pools. The limits must be valid.
    pub fn carve(
        arena: &mut Arena<'m>,
        limits: &LoanLimits,
        volume: &Super,
    ) -> Result<Loans<'m>, ArenaFull> {
        assert!(limits.validate().is_ok());
        let runs_low = limits.dirty.run_blocks().expect("just validated");
        let part = u32::try_from(volume.blocks() / DATA_PART).unwrap_or(u32::MAX).max(DATA_MIN);
        let limits = &LoanLimits { data_blocks: limits.data_blocks.min(part), ..*limits };
        Ok(Loans {
            blocks: Blocks::carve(arena, DATA_EXTENTS as u32, FREED_MAX as u32)?,
            inos: Inos::carve(arena, limits.ino_groups)?,
            runs: CarvedExtents::carve(arena, RUN_EXTENTS as u32, LONGEST)?,
            ids: CarvedExtents::carve(arena, ID_EXTENTS as u32, LONGEST)?,
            journal_wanted: 0,
            journal: None,
            limits: *limits,
            volume_blocks: volume.blocks(),
            fitting: (DirtyBudget::default(), 0),
            runs_low: runs_low as u32,
            data_target: limits.data_blocks,
            number: 0,
            asked: None,
            returned: Vec::new(),
            back: Vec::new(),
            recalled: false,
            keeps_data: false,
            runs_target: 3 * runs_low as u32,
            dirty: DirtyBudget::default(),
            is_busy: false,
            is_fragmented: false,
            data_lent: false,
            short: Short::default(),
            runs_wanted: false,
            runs_lent: false,
            vain: 0,
            wake: false,
            closed: false,
            counters: Counters::default(),
        })
    }

    /// Asks for a journal of so many blocks. To be called before the first request is made.
    pub fn want_journal(&mut self, blocks: u16) {
        self.journal_wanted = blocks;
    }

    /// What was lent for it. A volume that is nearly full lends none.
    #[must_use]
    pub fn journal(&self) -> Option<JournalLoan> {
        self.journal
    }

    /// Whether no block for data may be given back now: something is still being written to one
    /// that may have come back here.
    pub fn keep_data(&mut self, keeps: bool) {
        self.keeps_data = keeps;
    }

    /// Takes note of what is dirty, and of whether requests are being served. A recall leaves the
    /// blocks that these need.
    pub fn note_dirty(&mut self, dirty: DirtyBudget, is_busy: bool) {
        (self.dirty, self.is_busy) = (dirty, is_busy || dirty.dirty_items > 0);
    }

    /// Makes a request if one is due and none is under way. To be called at each step of the node,
    /// before [`request`](Self::request).
    pub fn step(&mut self) {
        if self.closed || self.asked.is_some() || self.short.all {
            return;
        }
        if self.returned.is_empty() {
            self.give_back_surplus();
        }
        while !self.returned.is_full()
            && let Some(extent) = self.back.pop()
        {
            self.returned.push(PoolPartRecord::new(extent)).expect("it is not full");
        }
        let asked = self.wants();
        let wants = [asked.data, asked.runs, asked.inodes, asked.ids];
        if wants != [0; 4] || !self.returned.is_empty() {
            self.asked = Some(asked);
            self.blocks.need.on_asked();
            self.blocks.runs.on_asked();
            self.inos.need.on_asked();
        }
    }

    /// The most urgent effect of the changes that wait for blocks for runs, and may ask now.
    fn awaited_effect(&self) -> Option<Effect> {
        if self.frees_wait() && self.short.runs != Some(Effect::Frees) {
            return Some(Effect::Frees);
        }
        let is_wanted = |effect: &Effect| self.blocks.runs.is_wanted(*effect);
        [Effect::Converts, Effect::Grows].into_iter().find(is_wanted).filter(|_| self.may_insist())
    }

    /// Whether a change that frees space, or a transaction, waits for blocks for runs.
    fn frees_wait(&self) -> bool {
        self.runs_wanted || self.blocks.runs.is_wanted(Effect::Frees)
    }

    /// Whether a waiting request has the server asked although it has just refused.
    fn may_insist(&self) -> bool {
        !self.short.vain && !self.short.freeing
    }

    /// What is low.
    fn wants(&mut self) -> Asked {
        let mut asked = Asked { purpose: LoanPurpose::Prefetch, ..Asked::default() };
        let (runs, data) = (self.runs.count(), self.blocks.available());
        let awaited = self.awaited_effect().filter(|_| self.has_room_for_runs());
        let prefetches = awaited.is_none() && self.short.runs.is_none();
        let needs_data = self.blocks.need.is_unanswered() && self.may_insist();
        let least = if self.blocks.need.is_there() { DATA_MIN } else { 0 };
        let target = self.data_target.max(least).min(self.limits.data_blocks);
        let may = needs_data || (prefetches && runs > 0 && !self.short.data);
        let room = self.blocks.room() >= LOAN_EXTENTS_MAX;
        if may && awaited.is_none() && room && data * 2 < u64::from(target) {
            asked.data = target - data as u32;
            self.data_target = target.saturating_mul(2).min(self.limits.data_blocks);
            if needs_data {
                asked.purpose = LoanPurpose::Grow;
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
            || self.blocks.runs.is_wanted(Effect::Grows)
            || self.blocks.runs.is_wanted(Effect::Converts)
    }

    /// Whether an answer, and what a transaction may give back, can be kept.
    fn has_room_for_runs(&self) -> bool {
        self.runs.room() >= LOAN_EXTENTS_MAX + RUNS_MAX
    }

    /// Collects what the server wants back, and what is of no use here.
    fn give_back_surplus(&mut self) {
        let available = self.blocks.available();
        let above = available.saturating_sub(2 * u64::from(self.limits.data_blocks));
        let mut data = match self.keeps_data {
            true => 0,
            false if self.short.runs == Some(Effect::Frees) || self.recalled => available,
            false => above,
        };
        for _ in 0..BACK_MAX / 2 {
            if data == 0 || self.back.is_full() {
                break;
            }
            let Some(extent) = self.blocks.give_back(data) else { break };
            data -= extent.len();
            self.give_back(Pool::Data, extent);
        }
        let runs = self.runs.count();
        let above = runs.saturating_sub(4 * u64::from(self.runs_low));
        let mut surplus = if self.recalled { self.spare_runs() } else { above };
        // A transaction uses the longest extents. The others go back if they leave no room for a
        // loan, unless the next loan would only bring more like them.
        let is_crowded = runs < u64::from(self.runs_low) && !self.has_room_for_runs();
        let is_stuck = !self.has_room_for_runs() && self.awaited_effect().is_some();
        let useless_below = match is_crowded {
            _ if is_stuck || self.runs_wanted => u64::MAX,
            true if self.is_fragmented => RUN_BLOCKS_MIN,
            true => u64::MAX,
            false => 0,
        };
        while self.back.len() < BACK_MAX {
            let shortest = self.runs.extents().iter().min_by_key(|extent| extent.len());
            let Some(shortest) = shortest.copied() else { break };
            let is_useless = shortest.len() < useless_below && self.runs.len() > RUNS_MAX;
            if surplus == 0 && !is_useless {
                break;
            }
            let wanted = if is_useless { shortest.len() } else { surplus };
            let (_, extent) = shortest.split(shortest.len().saturating_sub(wanted));
            self.runs.remove(extent).expect("it is part of one");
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
        // What there is no room for is nobody's until the farewell.
        let _ = self.back.push(part(pool, &extent));
    }

    /// The request, from when it may be sent until it is answered; the same all the time.
    #[must_use]
    pub fn request(&self) -> Option<LoanRequest<'_>> {
        let asked = self.asked?;
        let returned = PoolParts::new(&self.returned).expect("of our own making");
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

    /// Whether there is a request which has still to be given to the session. That sends it again
    /// when needed.
    #[must_use]
    pub fn is_unsent(&self) -> bool {
        !self.short.all && self.asked.is_some_and(|asked| !asked.sent)
    }

    /// The session has taken the request.
    pub fn handle_sent(&mut self) {
        if let Some(asked) = &mut self.asked {
            asked.sent = true;
        }
    }

    /// Takes note of an answer. One that was answered before changes nothing.
    pub fn handle_loan(&mut self, loan: &Loan<'_>) {
        let Some(asked) = self.asked.filter(|asked| asked.sent) else { return };
        if loan.number != self.number + 1 {
            return;
        }
        self.number = loan.number;
        self.asked = None;
        self.returned.clear();
        self.counters.requests += 1;
        let has = |pool| loan.lent.iter().any(|extent| extent.pool == pool);
        self.short.data &= !has(Pool::Data);
        self.data_lent |= has(Pool::Data);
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

    /// The server has refused the request that was sent, which has changed nothing there. Nothing
    /// is asked for again before [`retry`](Self::retry).
    pub fn handle_refused(&mut self, error: ErrorCode) {
        let Some(asked) = self.asked.filter(|asked| asked.sent) else { return };
        self.asked = (!is_decided(error)).then_some(Asked { sent: false, ..asked });
        self.counters.refused += 1;
        if error == ErrorCode::NoSpace {
            self.note_short(asked.data > 0, (asked.runs > 0).then_some(asked.effect()));
        } else {
            self.short.all = true;
        }
    }

    /// The server has had no space for the request that was sent, but some is being freed here: who
    /// waits goes on waiting until [`retry`](Self::retry).
    pub fn handle_too_early(&mut self) {
        let Some(asked) = self.asked.take_if(|asked| asked.sent) else { return };
        self.counters.refused += 1;
        self.short.data |= asked.data > 0;
        self.short.runs = self.short.runs.max((asked.runs > 0).then_some(asked.effect()));
        self.short.freeing = true;
    }

    /// Whether blocks are waited for that are being freed here.
    #[must_use]
    pub fn awaits_freed(&self) -> bool {
        self.short.freeing
    }

    /// Whether something that was freed here is not free at the server yet.
    #[must_use]
    pub fn is_freeing(&self) -> bool {
        !self.blocks.freed.is_durable()
    }

    /// The server has no blocks for data, or none for the runs of such changes.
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

    /// Others need blocks: what isn't needed here goes back by the next request. How many blocks
    /// that are. Numbers of inodes and runs are not scarce, and stay.
    pub fn handle_recall(&mut self) -> u64 {
        let blocks = match self.closed {
            true => 0,
            false => self.blocks.available() + self.spare_runs(),
        };
        (self.recalled, self.runs_target, self.data_target) = (blocks > 0, 0, 0);
        blocks
    }

    /// Blocks for runs that a recall takes.
    fn spare_runs(&self) -> u64 {
        let kept = if self.is_busy { RUNS_KEPT } else { 0 };
        self.runs.count().saturating_sub(self.dirty.run_blocks().unwrap_or(0) + kept)
    }

    /// Asks again for what the server had none of: to be called after a pause, while
    /// [`is_short`](Self::is_short), or when something was freed.
    pub fn retry(&mut self) {
        self.short = Short::default();
    }

    /// How many times as long as usual the pause before [`retry`](Self::retry) is to be. Who waits
    /// does so for no longer than that.
    #[must_use]
    pub fn patience(&self) -> u32 {
        if self.is_waited_for() { 1 } else { 1 << self.vain.min(VAIN_MAX) }
    }

    /// Whether it is of use to ask again after a pause: on a full volume nothing is borrowed ahead.
    #[must_use]
    pub fn needs_retry(&self) -> bool {
        let Short { data, runs, vain, freeing, all } = self.short;
        let is_needed = self.frees_wait() || self.is_waited_for();
        all || freeing || ((data || runs.is_some() || vain) && is_needed)
    }

    /// Whether the server had less than was asked for, or less than is of use.
    #[must_use]
    pub fn is_short(&self) -> bool {
        self.short.data || self.short.runs.is_some() || self.short.all
    }

    /// Whether the open transaction must be closed soon: what it used and freed is much of what
    /// a transaction can name. When it is all, tasks wait for blocks, numbers or its end.
    #[must_use]
    pub fn is_transaction_wanted(&self) -> bool {
        let is_long =
            self.blocks.used.is_long() || self.blocks.freed.is_long() || self.inos.used.is_long();
        is_long || (self.short.freeing && self.blocks.freed.count() > 0)
    }

    /// Whether, since this was last asked, something has changed for those who wait for
    /// [`fs::Wait::Blocks`](super::fs::Wait) or [`fs::Wait::Inos`](super::fs::Wait): run them
    /// again.
    pub fn poll_wake(&mut self) -> bool {
        self.blocks.poll_returned() | core::mem::take(&mut self.wake)
    }

    /// Whether blocks for data were lent since this was last asked.
    pub fn poll_data_lent(&mut self) -> bool {
        core::mem::take(&mut self.data_lent)
    }

    /// The mount has left, or was evicted: what it was lent is void. Or it only reads. Nothing can
    /// be taken any more, and nothing is asked for.
    pub fn close(&mut self) {
        self.closed = true;
        self.asked = None;
        self.blocks.close();
        self.inos.close();
        self.wake = true;
    }

    /// What happened so far.
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.counters
    }

    /// Blocks for runs that are here and free.
    #[must_use]
    pub fn run_blocks(&self) -> u64 {
        self.runs.count()
    }

    /// How much of a kind is to be given back, and, if `asked`, is in the request.
    #[cfg(test)]
    pub(super) fn going_back(&self, pool: Pool, asked: bool) -> u64 {
        let back = self.back.iter().filter(|extent| extent.pool == pool);
        let back: u64 = back.map(|extent| u64::from(extent.count)).sum();
        let returned: u64 = extents(&self.returned, pool).map(|extent| extent.len()).sum();
        back + if asked { returned } else { 0 }
    }

    /// Takes in what is lent.
    pub(super) fn accept(&mut self, lent: &PoolParts<'_>) {
        let mut lent = lent.iter();
        while let Some(PoolPart { pool, start, count }) = lent.next() {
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
                Pool::Compaction => Err(NotChanged::Overlaps),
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

    /// Takes the blocks of a journal, and the numbers that follow them in the answer.
    fn accept_journal(&mut self, blocks: Extent, ids: Option<PoolPart>) -> Result<(), NotChanged> {
        let sizes =
            u64::from(JOURNAL_BLOCKS_MIN)..=core::mem::take(&mut self.journal_wanted).into();
        match ids {
            Some(PoolPart { pool: Pool::RunIds, start: start @ 1.., count: JOURNAL_RUN_IDS })
                if sizes.contains(&blocks.len()) =>
            {
                let run_ids = Extent::new(BlockNo(start), JOURNAL_RUN_IDS.into());
                self.journal = Some(JournalLoan { blocks, run_ids });
                Ok(())
            }
            Some(_) | None => Err(NotChanged::Missing),
        }
    }

    fn accept_data(&mut self, extent: Extent) -> Result<(), NotChanged> {
        let room = self.blocks.room() > 0;
        match self.blocks.lend(extent) {
            true => Ok(()),
            false if room => Err(NotChanged::Overlaps),
            false => Err(NotChanged::Full),
        }
    }

    /// Divides numbers into lock groups.
    fn accept_inos(&mut self, extent: Extent) -> Result<(), NotChanged> {
        let (mut first, end) = (extent.start().0, extent.end().0);
        if first <= ROOT.0 || self.inos.has_some_of(first, end) {
            return Err(NotChanged::Overlaps);
        }
        while first < end {
            let next = end.min((first | (GROUP_KEYS - 1)).saturating_add(1));
            if !self.inos.lend(Ino(first), next - first) {
                self.give_back(Pool::Inodes, Extent::between(BlockNo(first), extent.end()));
                break;
            }
            first = next;
        }
        Ok(())
    }
}

/// Whether a server that refuses a numbered request so has compared the number with its record, and
/// so knows that the request was never carried out.
pub(super) fn is_decided(error: ErrorCode) -> bool {
    matches!(
        error,
        ErrorCode::Invalid
            | ErrorCode::NoSpace
            | ErrorCode::NotArrived
            | ErrorCode::Stale
            | ErrorCode::TooMany
    )
}

/// An extent of a pool, none longer than [`LONGEST`], as a message names it.
fn part(pool: Pool, extent: &Extent) -> PoolPart {
    PoolPart { pool, start: extent.start().0, count: extent.len() as u32 }
}

fn extents(records: &[PoolPartRecord], pool: Pool) -> impl Iterator<Item = Extent> {
    let records = records.iter().filter(move |record| record.pool == pool as u8);
    records.map(|record| Extent::new(BlockNo(record.start.get()), record.count.get().into()))
}
