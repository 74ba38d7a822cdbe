//! The list of confirmed bad blocks, and the schedule on which they are checked again.
//!
//! # Invariants
//!
//! * Every entry is checked again, after a delay that doubles from [`RECHECK_MIN`] to
//!   [`RECHECK_MAX`]. Each check of a recoverable block of a run asks for one rewrite, so failed
//!   rewrites back off with it.
//! * Blocks that cannot be healed never keep the last [`HEALABLE_MIN`] entries from those that can.
//! * No rewrite is wanted for a run with a lost block: it would fail.

use crate::format::RunId;
use crate::format::bad_block::BadBlock;
use crate::format::block::Magic;
use crate::server::compaction::rewrite::RunRef;
use core::time::Duration;
use heapless::Vec;
use outrider_hal::Instant;

/// Capacity of the list.
const ENTRIES_MAX: usize = 32;
/// Entries that healable blocks can always get.
const HEALABLE_MIN: usize = 4;
/// The delay before the first recheck.
pub(super) const RECHECK_MIN: Duration = Duration::from_secs(1);
/// The longest delay between two checks. A read of a bad sector can take seconds.
const RECHECK_MAX: Duration = Duration::from_secs(600);

/// A listed block.
#[derive(Debug, Clone, Copy)]
pub(super) struct Entry {
    pub(super) bad: BadBlock,
    /// Whether a read of the block alone shows the fault.
    pub(super) is_verified: bool,
    /// The run, if it waits for a rewrite.
    rewrite: Option<RunRef>,
    reported_at: Instant,
    check_at: Instant,
    delay: Duration,
}

impl Entry {
    /// A journal's block is free after the replay, whose loss is an incident of its own.
    fn is_lost(&self) -> bool {
        !self.bad.is_recovered && self.bad.kind != Magic::JournalEntry
    }
}

/// The effect of [`List::insert`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Inserted {
    New,
    /// The block was listed, and has become lost or recoverable.
    Changed,
    Unchanged,
    /// The list has no room.
    Overflow,
}

/// The list. See the module.
#[derive(Debug, Default)]
pub(super) struct List {
    entries: Vec<Entry, ENTRIES_MAX>,
    /// Number of times that a confirmed block found no room, and the last of them.
    overflow: u32,
    overflow_at: Instant,
}

/// Whether two descriptions are of the same version of a block.
pub(super) fn is_same(a: &BadBlock, b: &BadBlock) -> bool {
    a.blkno == b.blkno && (a.seq == b.seq || a.seq == 0 || b.seq == 0)
}

impl List {
    pub(super) fn blocks(&self) -> impl Iterator<Item = BadBlock> + '_ {
        self.entries.iter().map(|entry| entry.bad)
    }

    /// The blocks whose contents are lost for good.
    pub(super) fn lost(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter().filter(|entry| entry.is_lost())
    }

    pub(super) fn forget_lost(&mut self) {
        self.entries.retain(|entry| !entry.is_lost());
    }

    pub(super) fn overflow(&self) -> u32 {
        self.overflow
    }

    fn position(&self, bad: &BadBlock) -> Option<usize> {
        self.entries.iter().position(|entry| is_same(&entry.bad, bad))
    }

    /// Notes a report of a block. Returns the block as it is listed, if it is.
    pub(super) fn on_reported(&mut self, now: Instant, bad: &BadBlock) -> Option<BadBlock> {
        let at = self.position(bad)?;
        self.entries[at].reported_at = now;
        Some(self.entries[at].bad)
    }

    /// Lists a block that was found bad, or updates its entry. `run` is the run that has it.
    pub(super) fn insert(
        &mut self,
        now: Instant,
        bad: BadBlock,
        is_verified: bool,
        run: Option<RunRef>,
    ) -> Inserted {
        let rewrite = run.filter(|_| bad.is_recovered);
        if let Some(at) = self.position(&bad) {
            let entry = &mut self.entries[at];
            let is_changed = entry.bad.is_recovered != bad.is_recovered;
            *entry = Entry { bad, is_verified, rewrite, ..*entry };
            return if is_changed { Inserted::Changed } else { Inserted::Unchanged };
        }
        if self.entries.is_full() {
            (self.overflow, self.overflow_at) = (self.overflow.saturating_add(1), now);
            let healable = self.blocks().filter(|other| self.is_healable(other)).count();
            let other = self.blocks().position(|other| !self.is_healable(&other));
            match other.filter(|_| self.is_healable(&bad) && healable < HEALABLE_MIN) {
                Some(at) => self.entries.remove(at),
                None => return Inserted::Overflow,
            };
        }
        let (check_at, delay) = (now.plus(RECHECK_MIN), RECHECK_MIN);
        self.entries.extend([Entry {
            bad,
            is_verified,
            rewrite,
            reported_at: now,
            check_at,
            delay,
        }]);
        Inserted::New
    }

    pub(super) fn remove(&mut self, bad: &BadBlock) -> Option<BadBlock> {
        self.position(bad).map(|at| self.entries.remove(at).bad)
    }

    /// Whether a listed block of this run is lost.
    pub(super) fn has_lost(&self, run: RunId) -> bool {
        self.blocks().any(|bad| bad.run() == Some(run) && !bad.is_recovered)
    }

    fn is_healable(&self, bad: &BadBlock) -> bool {
        bad.is_recovered && !bad.run().is_some_and(|run| self.has_lost(run))
    }

    /// The time of the next recheck.
    pub(super) fn next_check(&self) -> Option<Instant> {
        self.entries.iter().map(|entry| entry.check_at).min()
    }

    /// Returns the entry that is most overdue, and schedules its next check.
    pub(super) fn take_due(&mut self, now: Instant) -> Option<Entry> {
        let due = self.entries.iter_mut().filter(|entry| entry.check_at <= now);
        let entry = due.min_by_key(|entry| entry.check_at)?;
        entry.delay = (entry.delay * 2).min(RECHECK_MAX);
        entry.check_at = now.plus(entry.delay);
        Some(*entry)
    }

    /// Sets the time of the next check of the blocks that `is_meant` selects.
    pub(super) fn check_at(&mut self, at: Instant, is_meant: impl Fn(&BadBlock) -> bool) {
        for entry in self.entries.iter_mut().filter(|entry| is_meant(&entry.bad)) {
            entry.check_at = at;
        }
    }

    /// A run that waits for a rewrite.
    pub(super) fn next_rewrite(&self) -> Option<RunRef> {
        self.entries.iter().filter_map(|entry| entry.rewrite).find(|run| !self.has_lost(run.id))
    }

    /// Called when the planner has been asked to rewrite a run.
    pub(super) fn on_rewrite_begun(&mut self, run: RunId) {
        for entry in &mut self.entries {
            entry.rewrite.take_if(|wanted| wanted.id == run);
        }
    }

    /// Removes a block that only its reporter could judge, if a complete scrub that began at
    /// `began` has not reported it.
    pub(super) fn take_unconfirmed(&mut self, began: Instant) -> Option<BadBlock> {
        let is_gone = |entry: &Entry| !entry.is_verified && entry.reported_at < began;
        self.entries.iter().position(is_gone).map(|at| self.entries.remove(at).bad)
    }

    /// Called when a scrub that began at `began` has reported all bad blocks.
    pub(super) fn on_scrubbed(&mut self, now: Instant, began: Instant) {
        if self.overflow_at < began {
            self.overflow = 0;
        }
        for entry in self.entries.iter_mut().filter(|entry| entry.reported_at < began) {
            entry.check_at = now;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::BlockNo;
    use crate::format::bad_block::Cause;

    fn second(at: u64) -> Instant {
        Instant(0).plus(Duration::from_secs(at))
    }

    fn block(number: u64, is_recovered: bool) -> BadBlock {
        let (blkno, kind, cause) = (BlockNo(number), Magic::RunItems, Cause::Unreadable);
        BadBlock { blkno, kind, seq: number, cause, is_recovered }
    }

    #[test]
    fn lost_blocks_leave_room_for_healable_ones() {
        let mut list = List::default();
        let mut insert = |bad| list.insert(second(1), bad, true, None);
        (1..=32).for_each(|number| assert_eq!(insert(block(number, false)), Inserted::New));
        assert_eq!(insert(block(33, false)), Inserted::Overflow);
        (34..38).for_each(|number| assert_eq!(insert(block(number, true)), Inserted::New));
        assert_eq!(insert(block(38, true)), Inserted::Overflow);
        assert_eq!(insert(block(37, false)), Inserted::Changed);
        assert_eq!((list.blocks().count(), list.overflow()), (32, 6));
        list.on_scrubbed(second(2), second(1));
        assert_eq!(list.overflow(), 6);
        list.on_scrubbed(second(3), second(2));
        assert_eq!(list.overflow(), 0);
    }

    #[test]
    fn rechecks_back_off() {
        let mut list = List::default();
        list.insert(second(0), block(1, false), true, None);
        let mut now = 0;
        for delay in [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 600, 600] {
            now += delay;
            assert!(list.take_due(second(now - 1)).is_none());
            assert!(list.take_due(second(now)).is_some());
            assert_eq!(list.insert(second(now), block(1, false), true, None), Inserted::Unchanged);
        }
    }

    #[test]
    fn scrub_drops_only_unverified_blocks_that_it_did_not_report() {
        let mut list = List::default();
        for (number, is_verified) in [(1, true), (2, false), (3, false)] {
            list.insert(second(0), block(number, false), is_verified, None);
        }
        assert!(list.on_reported(second(6), &block(2, false)).is_some());
        assert_eq!(list.take_unconfirmed(second(5)), Some(block(3, false)));
        assert_eq!(list.take_unconfirmed(second(5)), None);
    }
}
