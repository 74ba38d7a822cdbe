//! An in-memory copy of the manifest, read once before its nodes can be reused.
//!
//! # Invariants
//!
//! * `runs` is in manifest key order: by level, then smallest key, then order number.
//! * Memory is bounded; further runs are counted but not stored.

use super::table::Table;
use crate::arena::{Arena, ArenaFull};
use crate::error::Corruption;
use crate::format::key::KeyBytes;
use crate::format::records::{ManifestEntry, ManifestKey};
use crate::format::root::LEVELS;
use crate::format::run::RunBlock;
use crate::format::{BlockNo, RunId};
use zerocopy::FromBytes;

/// Parses and validates a manifest record.
pub(super) fn run_entry<'v>(
    key: &'v [u8],
    value: &'v [u8],
    volume_blocks: u64,
) -> Result<(&'v ManifestKey, &'v ManifestEntry), Corruption> {
    let key = ManifestKey::ref_from_bytes(key).map_err(|_| Corruption::Bounds)?;
    let entry = ManifestEntry::ref_from_bytes(value).map_err(|_| Corruption::Bounds)?;
    entry.check(volume_blocks)?;
    if usize::from(key.level) >= LEVELS {
        return Err(Corruption::Level);
    }
    match entry.range() {
        Some((first, _)) if first == key.first => Ok((key, entry)),
        Some(_) | None => Err(Corruption::Mismatch),
    }
}

/// A run as recorded in the manifest.
#[derive(Clone, Copy)]
pub(super) struct Run {
    pub(super) key: ManifestKey,
    pub(super) entry: ManifestEntry,
    /// The manifest leaf that contains the record.
    pub(super) leaf: BlockNo,
}

impl Run {
    pub(super) fn block(&self, index: u32) -> RunBlock {
        let blkno = self.entry.extent().start().plus(index.into());
        RunBlock { blkno, run: self.entry.run(), index }
    }

    pub(super) fn first(&self) -> KeyBytes {
        self.key.first
    }

    pub(super) fn last(&self) -> KeyBytes {
        self.entry.range().map_or(self.key.first, |(_, last)| last)
    }

    /// A grouping key: runs with the same value must not overlap.
    fn peers(&self) -> (u8, u64) {
        let is_level_0 = self.key.level == 0;
        (self.key.level, if is_level_0 { self.key.order.get() } else { 0 })
    }

    /// A sort key for versions of one item: a smaller value is newer.
    pub(super) fn age(&self) -> (u8, u64) {
        (self.key.level, !self.key.order.get())
    }
}

/// The table of runs.
pub(super) struct Runs<'m> {
    runs: Table<'m, Run>,
    /// Indexes into `runs`, for sorting.
    order: Table<'m, u32>,
}

/// A conflict between two runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RunConflict {
    /// They overlap although neither is newer.
    Overlap,
    /// They have the same run ID.
    Number,
}

impl<'m> Runs<'m> {
    pub(super) fn carve(arena: &mut Arena<'m>, count: u32) -> Result<Runs<'m>, ArenaFull> {
        Ok(Runs { runs: Table::carve(arena, count)?, order: Table::carve(arena, count)? })
    }

    pub(super) fn clear(&mut self) {
        self.runs.clear();
        self.order.clear();
    }

    /// Stores a run if the table has room.
    pub(super) fn push(&mut self, run: Run) {
        self.order.push(self.runs.len() as u32);
        self.runs.push(run);
    }

    /// Whether the table overflowed.
    pub(super) fn is_full(&self) -> bool {
        self.runs.is_full()
    }

    pub(super) fn len(&self) -> usize {
        self.runs.len()
    }

    pub(super) fn get(&self, at: usize) -> Option<&Run> {
        self.runs.get(at)
    }

    fn sorted(&self, at: usize) -> Option<&Run> {
        self.get(*self.order.get(at)? as usize)
    }

    /// Sorts `order` for detecting [`RunConflict::Overlap`].
    pub(super) fn sort_by_age(&mut self) {
        let runs = &self.runs;
        let place = |run: &Run| (run.peers(), run.first());
        self.order.sort_unstable_by_key(|at| place(&runs[*at as usize]));
    }

    /// Sorts `order` for detecting [`RunConflict::Number`].
    pub(super) fn sort_by_number(&mut self) {
        let runs = &self.runs;
        self.order.sort_unstable_by_key(|at| runs[*at as usize].entry.run());
    }

    /// The run with this ID, after [`sort_by_number`](Self::sort_by_number).
    pub(super) fn find(&self, id: RunId) -> Option<&Run> {
        let found = self.order.binary_search_by_key(&id, |at| self.runs[*at as usize].entry.run());
        self.sorted(found.ok()?)
    }

    /// Returns the run at sorted position `at` if it conflicts with its predecessor.
    pub(super) fn conflict(&self, at: usize, clash: RunConflict) -> Option<&Run> {
        let (before, run) = (self.sorted(at.checked_sub(1)?)?, self.sorted(at)?);
        let conflicts = match clash {
            RunConflict::Overlap => before.peers() == run.peers() && before.last() >= run.first(),
            RunConflict::Number => before.entry.run() == run.entry.run(),
        };
        conflicts.then_some(run)
    }
}
