//! Extent map arithmetic: plans changes to a file's extents, without touching items.
//!
//! # Invariants
//!
//! * A file's extents are sorted and do not overlap. A patch merges the contiguous extents that it
//!   touches.
//! * A patch changes the mapping only of blocks in its range.

use crate::format::BlockNo;
use crate::format::extent::Extent;
use crate::format::item::{FileExtent, Mapping, Written};
use crate::format::key::FileBlock;
use crate::format::snapshots::Era;
use crate::mutant;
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
    /// Marks written blocks as reserved, so that they read as zeros. Shared ones are unmapped.
    Unwrite,
    /// Unmaps the blocks.
    Free,
    /// Maps a hole to reserved blocks, starting at this device block.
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
    /// One of those is only a part of its extent, so the leader may need more records for it.
    pub cuts_shared: bool,
    /// Change in the number of blocks that hold data.
    pub online: i64,
    /// Change in the number of offline blocks.
    pub offline: i64,
    /// The mount's horizon: older blocks are shared, and new ones get it as their birth.
    pub horizon: Era,
}

/// The mapping of the block `by` blocks later in the same extent.
fn advance(mapping: Mapping, by: u64) -> Mapping {
    match mapping {
        Mapping::Data(data) => Mapping::Data(data.plus(by)),
        Mapping::Reserved(at) => Mapping::Reserved(BlockNo(at.0 + by)),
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
        horizon: Era,
    ) -> Patch {
        let new = Vec::new();
        let old_list = Vec::from_slice(old).expect("a patch has at most PATCH_MAX extents");
        let mut patch = Patch {
            old: old_list,
            new,
            freed: Vec::new(),
            dropped: Vec::new(),
            cuts_shared: false,
            online: 0,
            offline: 0,
            horizon,
        };
        let (first, last) = (first.0, last.0);
        let whole = |mapping| FileExtent { last: FileBlock(last), len: last - first + 1, mapping };
        let mut filling = match change {
            Change::Fill(at) => Some(whole(Mapping::Reserved(at))),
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
                patch.change(middle, change);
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

    /// The number of extents that it frees or drops.
    #[must_use]
    pub fn released(&self) -> usize {
        self.freed.len() + self.dropped.len()
    }

    /// Change in the number of reserved, unwritten blocks.
    #[must_use]
    pub fn unwritten(&self) -> i64 {
        let count = |extents: &[FileExtent]| {
            let reserved = extents.iter().filter(|at| matches!(at.mapping, Mapping::Reserved(_)));
            reserved.map(|extent| extent.len as i64).sum::<i64>()
        };
        count(&self.new) - count(&self.old)
    }

    fn change(&mut self, extent: FileExtent, change: Change) {
        let len = extent.len as i64;
        match (change, extent.mapping) {
            (Change::Write, Mapping::Reserved(at)) => {
                self.online += len;
                self.push(FileExtent {
                    mapping: Mapping::Data(Written::new(at, self.horizon)),
                    ..extent
                });
            }
            (Change::Share | Change::Unshare, Mapping::Data(data)) => {
                let mapping = Mapping::Data(Written { is_cloned: change == Change::Share, ..data });
                self.push(FileExtent { mapping, ..extent });
            }
            (Change::Unwrite, Mapping::Data(data @ Written { at, .. })) => {
                let is_shared = data.is_shared(self.horizon);
                mutant!(UnwriteKeepsShared => let is_shared = false);
                if is_shared {
                    return self.free(extent.len, extent.mapping);
                }
                self.online -= len;
                self.push(FileExtent { mapping: Mapping::Reserved(at), ..extent });
            }
            (Change::Release, mapping @ Mapping::Data(_)) => {
                self.free(extent.len, mapping);
                self.offline += len;
                self.push(FileExtent { mapping: Mapping::Offline, ..extent });
            }
            (Change::Punch, mapping) if mapping.is_offline() => self.free(extent.len, mapping),
            (Change::Free | Change::Map(_), mapping) => self.free(extent.len, mapping),
            (
                Change::Write
                | Change::Unwrite
                | Change::Share
                | Change::Unshare
                | Change::Fill(_)
                | Change::Release
                | Change::Punch,
                _,
            ) => self.push(extent),
        }
    }

    fn free(&mut self, len: u64, mapping: Mapping) {
        if let Mapping::Data(_) = mapping {
            self.online -= len as i64;
        }
        if mapping.is_offline() {
            self.offline -= len as i64;
        }
        if let Some(first) = mapping.blkno() {
            let is_shared = mapping.is_shared(self.horizon);
            mutant!(SharedBlocksFreed => let is_shared = false);
            let blocks = Extent::new(first, len);
            let is_listed = match mapping {
                Mapping::Data(data) if is_shared => self.dropped.push((blocks, data.birth)).is_ok(),
                _ => self.freed.push(blocks).is_ok(),
            };
            assert!(is_listed, "each old extent is freed at most once");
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
