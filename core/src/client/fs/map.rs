//! Extent map arithmetic: plans changes to a file's extents, without touching items.
//!
//! # Invariants
//!
//! * A file's extents are sorted and do not overlap. A patch merges the contiguous extents that it
//!   touches.
//! * A patch changes the mapping only of blocks in its range.
//! * It frees no block that is shared or [exposed](crate::format::exposure), and makes none
//!   unwritten.

use crate::format::BlockNo;
use crate::format::exposure::{Exposure, Risk};
use crate::format::extent::Extent;
use crate::format::item::{FileExtent, Mapping, Written};
use crate::format::key::FileBlock;
use crate::format::snapshots::Era;
use crate::mutant;
use core::ops::Range;
use heapless::Vec;

/// Maximum number of input extents of a patch. Each of them may be freed.
pub const PATCH_MAX: usize = 20;

/// Maximum number of output extents of a patch. Two extents may be split.
const NEW_MAX: usize = PATCH_MAX + 3;

/// The operation on a range of blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// Marks reserved blocks as written.
    Write,
    /// Marks written blocks as reserved, so that they read as zeros. Shared and exposed ones are
    /// unmapped.
    Unwrite,
    /// Unmaps the blocks.
    Free,
    /// Maps the blocks to reserved ones, starting at this device block, and frees what they had.
    Fill(BlockNo),
    /// Maps the blocks to written ones, starting at this device block, and frees what they had.
    Map(Written),
    /// Marks written blocks as cloned.
    Share,
    /// Removes that mark.
    Unshare,
    /// Frees written blocks, and marks them as offline.
    Release,
    /// Unmaps offline blocks.
    Punch,
}

/// What decides the births of a file's new blocks, and the fate of its old ones.
#[derive(Debug, Clone, Copy, Default)]
pub struct Eras<'e> {
    /// The mount's horizon: older blocks are shared.
    pub horizon: Era,
    /// The newest eviction of a client that is not fenced, or 0.
    pub eviction: Era,
    /// The file's exposure, if it has one.
    pub exposure: Option<&'e Exposure>,
}

impl Eras<'_> {
    /// The birth of blocks that are first written now.
    #[must_use]
    pub fn birth(&self) -> Era {
        self.horizon.max(self.eviction)
    }

    /// How many of these blocks of one extent [`Change::Unwrite`] unmaps, in steps that end where
    /// doubts do.
    #[must_use]
    pub fn unmapped_by_unwrite(&self, mapping: Mapping, blocks: Range<u64>) -> u64 {
        let (Mapping::Data(_), Some(exposure)) = (mapping, self.exposure) else {
            return if mapping.is_shared(self.horizon) { blocks.end - blocks.start } else { 0 };
        };
        let (mut first, mut unmapped) = (blocks.start, 0);
        while first < blocks.end {
            let len = exposure.same_doubt(first, blocks.end - first);
            let step = FileExtent { last: FileBlock(first + len - 1), len, mapping };
            if mapping.is_shared(self.horizon) || self.unexposed(&step) < len {
                unmapped += len;
            }
            first += len;
        }
        unmapped
    }

    /// The number of an extent's blocks before its first exposed one.
    fn unexposed(&self, extent: &FileExtent) -> u64 {
        let Some(exposure) = self.exposure else { return extent.len };
        let (first, mut skip) = (extent.first().0, 0);
        while skip < extent.len
            && let (Risk::None, len) = exposure.run(first + skip, extent.mapping, extent.len - skip)
        {
            skip += len;
        }
        skip
    }
}

/// A change of a file's extents.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Patch {
    /// Extents before.
    pub old: Vec<FileExtent, PATCH_MAX>,
    /// Extents after.
    pub new: Vec<FileExtent, NEW_MAX>,
    /// Device extents that are freed.
    pub freed: Vec<Extent, PATCH_MAX>,
    /// Shared device extents that lose a reference, with their births.
    pub dropped: Vec<(Extent, Era), PATCH_MAX>,
    /// Device extents that go to the quarantine, with the oldest eviction that keeps each there.
    /// Each reaches from the first exposed block of an extent to the end of the patch's part of it.
    pub exposed: Vec<(Extent, Era), PATCH_MAX>,
    /// A dropped one is only a part of its extent, so the leader may need more records for it.
    pub cuts_shared: bool,
    /// Change in the number of blocks that hold data.
    pub online: i64,
    /// Change in the number of offline blocks.
    pub offline: i64,
}

/// The mapping of the block `by` blocks later in the same extent.
fn advance(mapping: Mapping, by: u64) -> Mapping {
    match mapping {
        Mapping::Data(data) => Mapping::Data(data.plus(by)),
        Mapping::Reserved(at, birth) => Mapping::Reserved(BlockNo(at.0 + by), birth),
        Mapping::Offline => Mapping::Offline,
        Mapping::OfflineReserved(at) => Mapping::OfflineReserved(BlockNo(at.0 + by)),
    }
}

/// The part of an extent between two blocks, if there is one.
fn part(extent: &FileExtent, first: u64, last: u64) -> Option<FileExtent> {
    let (from, to) = (extent.first().0.max(first), extent.last.0.min(last));
    (from <= to).then(|| FileExtent {
        last: FileBlock(to),
        len: to - from + 1,
        mapping: advance(extent.mapping, from - extent.first().0),
    })
}

impl Patch {
    /// Plans a change of blocks `first..=last`. `old` must list, in order, all extents that overlap
    /// them, and may include their neighbours; at most [`PATCH_MAX`].
    #[must_use]
    pub fn plan(
        old: &[FileExtent],
        first: FileBlock,
        last: FileBlock,
        change: Change,
        eras: &Eras<'_>,
    ) -> Patch {
        let new = Vec::new();
        let old_list = Vec::from_slice(old).expect("a patch has at most PATCH_MAX extents");
        let mut patch = Patch {
            old: old_list,
            new,
            freed: Vec::new(),
            dropped: Vec::new(),
            exposed: Vec::new(),
            cuts_shared: false,
            online: 0,
            offline: 0,
        };
        let (first, last) = (first.0, last.0);
        let whole = |mapping| FileExtent { last: FileBlock(last), len: last - first + 1, mapping };
        let mut filling = match change {
            Change::Fill(at) => Some(whole(Mapping::Reserved(at, eras.eviction))),
            Change::Map(at) => {
                patch.online += (last - first + 1) as i64;
                Some(whole(Mapping::Data(at)))
            }
            Change::Write
            | Change::Unwrite
            | Change::Share
            | Change::Unshare
            | Change::Free
            | Change::Release
            | Change::Punch => None,
        };
        for extent in old {
            if let Some(head) = first.checked_sub(1).and_then(|end| part(extent, 0, end)) {
                patch.push(head);
            }
            if let Some(middle) = part(extent, first, last) {
                let dropped = patch.dropped.len();
                patch.change(middle, change, eras);
                patch.cuts_shared |= patch.dropped.len() > dropped && middle != *extent;
            }
            if let Some(tail) = part(extent, last + 1, u64::MAX) {
                filling.take().into_iter().for_each(|filled| patch.push(filled));
                patch.push(tail);
            }
        }
        if let Some(filled) = filling {
            patch.push(filled);
        }
        patch
    }

    /// The number of extents that it frees, drops or quarantines.
    #[must_use]
    pub fn released(&self) -> usize {
        self.freed.len() + self.dropped.len() + self.exposed.len()
    }

    /// Change in the number of reserved, unwritten blocks.
    #[must_use]
    pub fn unwritten(&self) -> i64 {
        let count = |extents: &[FileExtent]| {
            let reserved = extents.iter().filter(|at| matches!(at.mapping, Mapping::Reserved(..)));
            reserved.map(|extent| extent.len as i64).sum::<i64>()
        };
        count(&self.new) - count(&self.old)
    }

    fn change(&mut self, extent: FileExtent, change: Change, eras: &Eras<'_>) {
        let len = extent.len as i64;
        match (change, extent.mapping) {
            (Change::Write, Mapping::Reserved(at, _)) => {
                self.online += len;
                self.push(FileExtent {
                    mapping: Mapping::Data(Written::new(at, eras.birth())),
                    ..extent
                });
            }
            (Change::Share | Change::Unshare, Mapping::Data(data)) => {
                let mapping = Mapping::Data(Written { is_cloned: change == Change::Share, ..data });
                self.push(FileExtent { mapping, ..extent });
            }
            (Change::Unwrite, Mapping::Data(data @ Written { at, .. })) => {
                let is_shared = data.is_shared(eras.horizon);
                mutant!(UnwriteKeepsShared => let is_shared = false);
                if is_shared || eras.unexposed(&extent) < extent.len {
                    return self.free(&extent, eras);
                }
                self.online -= len;
                self.push(FileExtent { mapping: Mapping::Reserved(at, eras.eviction), ..extent });
            }
            (Change::Release, Mapping::Data(_)) => {
                self.free(&extent, eras);
                self.offline += len;
                self.push(FileExtent { mapping: Mapping::Offline, ..extent });
            }
            (Change::Punch, mapping) if mapping.is_offline() => self.free(&extent, eras),
            (Change::Free | Change::Fill(_) | Change::Map(_), _) => self.free(&extent, eras),
            (
                Change::Write
                | Change::Unwrite
                | Change::Share
                | Change::Unshare
                | Change::Release
                | Change::Punch,
                _,
            ) => self.push(extent),
        }
    }

    fn free(&mut self, extent: &FileExtent, eras: &Eras<'_>) {
        const ONCE: &str = "each old extent is freed at most once";
        let FileExtent { len, mapping, .. } = *extent;
        if let Mapping::Data(_) = mapping {
            self.online -= len as i64;
        }
        if mapping.is_offline() {
            self.offline -= len as i64;
        }
        let Some(first) = mapping.blkno() else { return };

        let blocks = Extent::new(first, len);
        let is_shared = mapping.is_shared(eras.horizon);
        mutant!(SharedBlocksFreed => let is_shared = false);
        if is_shared {
            return self.dropped.push((blocks, mapping.birth())).expect(ONCE);
        }

        let unexposed = eras.unexposed(extent);
        mutant!(ExposedFreed => let unexposed = len);
        let (freed, exposed) = blocks.split(unexposed);
        if !freed.is_empty() {
            self.freed.push(freed).expect(ONCE);
        }
        if let Some(exposure) = eras.exposure.filter(|_| !exposed.is_empty()) {
            self.exposed.push((exposed, exposure.oldest_after(mapping.birth()))).expect(ONCE);
        }
    }

    /// Appends an extent, merging it with the last one if they are contiguous.
    fn push(&mut self, extent: FileExtent) {
        mutant!(BirthsJoined => {
            if let [.., FileExtent { mapping: Mapping::Data(before), len, .. }] = &mut *self.new
                && let Mapping::Data(data) = extent.mapping
                && before.at.plus(*len) == data.at
            {
                before.birth = data.birth;
            }
        });
        if let Some(before) = self.new.last_mut()
            && before.last.0 + 1 == extent.first().0
            && advance(before.mapping, before.len) == extent.mapping
        {
            before.last = extent.last;
            before.len += extent.len;
            return;
        }
        let added = self.new.push(extent);
        assert!(added.is_ok(), "a patch adds at most three extents");
    }
}

#[cfg(test)]
mod tests;
