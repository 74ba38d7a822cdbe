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
//! * A mount has blocks for runs before it makes what needs them: while there are fewer than all
//!   the dirty items there may be need, no block for data is asked for, and none, and no number for
//!   an inode, can be taken. If the server has no more either, who needs one fails for want of
//!   space, and the blocks for data go back. So deletes find their way out of a full volume.
//! * Whoever finds nothing here has a request made for itself, however short ago another was
//!   refused, and fails only when that is.
//! * What others need goes back: the server asks for it when it has no blocks to lend. Then all
//!   for data go, and those for runs but for what the largest transaction needs; and nothing is
//!   borrowed ahead, but only what somebody here has found missing. So mounts that write nothing
//!   leave a full volume to those that do, and don't pass its last blocks around.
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
use super::fs::pools::{Gate, INO_USES_MAX, LONGEST, USES_MAX};
use super::fs::{Blocks, Inos, ROOT};
use crate::arena::{Arena, ArenaFull};
use crate::format::extent::Extent;
use crate::format::extents::{CarvedExtents, NotChanged};
use crate::format::journal::{JOURNAL_BLOCKS_MIN, JOURNAL_RUN_IDS};
use crate::format::records::Pool;
use crate::format::super_block::Super;
use crate::format::wire::ErrorCode;
use crate::format::wire::message::{
    FREED_MAX, LOAN_EXTENTS_MAX, Loan, LoanRequest, PoolPart, PoolPartRecord, PoolParts,
    RETURNED_MAX, RUNS_MAX,
};
use crate::format::{BlockNo, Ino};
use crate::lock::GROUP_KEYS;
use crate::store::loans::EXTENTS_MAX;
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
    sent: bool,
}

/// What the server has just had none of.
#[derive(Debug, Clone, Copy, Default)]
struct Short {
    data: bool,
    runs: bool,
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
    /// Since then no blocks for runs were asked for.
    is_modest: bool,
    short: Short,
    /// The server has had no blocks for runs, and those that are here don't suffice for all the
    /// dirty items there may be.
    starved: bool,
    gate: Gate,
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
            is_modest: false,
            short: Short::default(),
            starved: false,
            gate: Gate::Wait,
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

    /// Makes a request if one is due and none is under way. To be called at each step of the node,
    /// before [`request`](Self::request).
    pub fn step(&mut self) {
        self.update_gate();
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
            self.inos.need.on_asked();
        }
    }

    /// What is low.
    fn wants(&mut self) -> Asked {
        let mut asked = Asked::default();
        let (runs, low) = (self.runs.count(), u64::from(self.runs_low));
        let data = self.blocks.available();
        let least = if self.blocks.need.is_there() { DATA_MIN } else { 0 };
        let target = self.data_target.max(least).min(self.limits.data_blocks);
        let room = self.blocks.room() >= LOAN_EXTENTS_MAX;
        let waits = self.is_waited_for() && !self.short.vain && !self.short.freeing;
        let may = !self.short.data || waits;
        if runs >= low && may && room && data * 2 < u64::from(target) {
            asked.data = target - data as u32;
            self.data_target = target.saturating_mul(2).min(self.limits.data_blocks);
        }
        let mark = if self.is_modest { low } else { 2 * low };
        let may = !self.short.runs || (waits && runs < low);
        if may && self.has_room_for_runs() && (runs < mark || self.runs_wanted) {
            asked.runs = (3 * low).saturating_sub(runs).max(low) as u32;
            self.is_modest = false;
        }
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

    /// Whether somebody waits for a request that has not been answered.
    #[must_use]
    pub fn is_waited_for(&self) -> bool {
        self.blocks.need.is_unanswered() || self.inos.need.is_unanswered()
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
            false if self.starved || self.recalled => available,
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
        // Splinters, of which no transaction can use as many, or which leave no room for as much as
        // one may need. With that much nothing is exchanged: others may have nothing but splinters.
        let crowded = runs < u64::from(self.runs_low) && !self.has_room_for_runs();
        let splinters = (self.runs_wanted || crowded) && self.runs.len() > RUNS_MAX;
        while self.back.len() < BACK_MAX {
            let splinter = splinters && self.runs.len() > RUNS_MAX;
            if surplus == 0 && !splinter {
                break;
            }
            let shortest = self.runs.extents().iter().min_by_key(|extent| extent.len());
            let Some(shortest) = shortest.copied() else { break };
            let wanted = if splinter { shortest.len() } else { surplus };
            let (_, extent) = shortest.split(shortest.len().saturating_sub(wanted));
            self.runs.remove(extent).expect("it is part of one");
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
        if self.asked.is_none_or(|asked| !asked.sent) {
            return;
        }
        if loan.number != self.number + 1 {
            return;
        }
        self.number = loan.number;
        self.asked = None;
        self.returned.clear();
        self.counters.requests += 1;
        let has = |pool| loan.lent.iter().any(|extent| extent.pool == pool);
        let has_runs = has(Pool::Runs);
        self.short.data &= !has(Pool::Data);
        self.short.runs &= !has_runs;
        self.runs_wanted &= !has_runs;
        self.runs_lent |= has_runs;
        self.accept(&loan.lent);
    }

    /// The server has refused the request that was sent, which has changed nothing there. Nothing
    /// is asked for again before [`retry`](Self::retry).
    pub fn handle_refused(&mut self, error: ErrorCode) {
        let Some(asked) = self.asked.filter(|asked| asked.sent) else { return };
        self.asked = (!is_decided(error)).then_some(Asked { sent: false, ..asked });
        self.counters.refused += 1;
        if error == ErrorCode::NoSpace {
            self.note_short(asked.data > 0, asked.runs > 0);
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
        self.short.runs |= asked.runs > 0;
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

    /// The server has none of what was asked for: who waits for it must know.
    fn note_short(&mut self, data: bool, runs: bool) {
        self.short.data |= data;
        self.short.runs |= runs;
        let is_low = self.runs.count() < u64::from(self.runs_low);
        if data || (runs && is_low) {
            self.blocks.need.refuse();
        }
        if runs && is_low {
            self.inos.need.refuse();
        }
        self.starved |= runs && is_low;
        self.update_gate();
        self.wake = true;
    }

    fn update_gate(&mut self) {
        let low = self.runs.count() < u64::from(self.runs_low);
        self.starved &= low;
        let gate = match low {
            _ if self.closed => Gate::Fail,
            true => Gate::Wait,
            false => Gate::Open,
        };
        self.wake |= gate != self.gate;
        self.gate = gate;
        self.blocks.gate(gate);
        self.inos.gate(gate);
    }

    /// Others need blocks: what isn't needed here goes back by the next request. How many blocks
    /// that are. Numbers of inodes and runs are not scarce, and stay.
    pub fn handle_recall(&mut self) -> u64 {
        let blocks = match self.closed {
            true => 0,
            false => self.blocks.available() + self.spare_runs(),
        };
        (self.recalled, self.is_modest, self.data_target) = (blocks > 0, true, 0);
        blocks
    }

    /// Blocks for runs that the largest transaction doesn't need.
    fn spare_runs(&self) -> u64 {
        self.runs.count().saturating_sub(self.runs_low.into())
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
        all || freeing || ((data || runs || vain) && (self.runs_wanted || self.is_waited_for()))
    }

    /// Whether the server had less than was asked for, or less than is of use.
    #[must_use]
    pub fn is_short(&self) -> bool {
        self.short.data || self.short.runs || self.short.all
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

    /// The mount has left, or was evicted: what it was lent is void. Or it only reads. Nothing can
    /// be taken any more, and nothing is asked for.
    pub fn close(&mut self) {
        self.closed = true;
        self.asked = None;
        self.update_gate();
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

    /// Whether nothing can be taken for want of blocks for runs.
    #[cfg(test)]
    pub(super) fn is_starved(&self) -> bool {
        self.starved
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
        self.update_gate();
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
