//! The list of file data that is known to be corrupt or unreadable, which is stored in the
//! [admin block](super::admin_block).
//!
//! # Invariants
//!
//! * A range that finds no room leaves an entry of the kind [`More`](Fault::More).

use super::key::FileBlock;
use super::layout::BLOCKS_MAX;
use super::{BlockNo, Ino};
use crate::error::Corruption;
use crate::record;
use heapless::Vec;
use zerocopy::little_endian::{U32, U64};

/// The entries of a volume's list.
pub const ENTRIES_MAX: usize = 114;
/// The ranges that are listed for one file, which leaves room for other files.
const FILE_RANGES_MAX: usize = 4;

record! {
    /// An entry of the list of bad data.
    pub struct BadRangeRecord [32] {
        /// The file. With fault 3, 0 stands for files that are not listed.
        ino: U64,
        /// The first block in the file; 0 with fault 3.
        first: U64,
        /// Its address on the device; 0 with fault 3.
        blkno: U64,
        /// The number of blocks, which is 0 exactly with fault 3.
        blocks: U32,
        /// 1: a checksum does not match; 2: the device cannot read some of the blocks; 3: there is
        /// more bad data than is listed; 4: the blocks can be read, but may be wrong.
        fault: u8,
        /// Zero.
        reserved: [u8; 3],
    }
}

/// What is wrong with a range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Fault {
    /// It does not match its checksums.
    Corrupt = 1,
    /// The device cannot read some of its blocks.
    Unreadable = 2,
    /// The entry has no blocks, and stands for ranges that found no room.
    More = 3,
    /// A replica has had no good copy, or no checksum has told which of two copies is right. The
    /// device can read the blocks, but mounts withhold them.
    Doubtful = 4,
}

/// Bad blocks that are consecutive in a file and on the device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BadRange {
    /// The file.
    pub ino: Ino,
    /// The first block in the file.
    pub first: FileBlock,
    /// Its address on the device.
    pub blkno: BlockNo,
    /// The number of blocks.
    pub blocks: u32,
    /// What is wrong.
    pub fault: Fault,
}

impl BadRange {
    /// The entry for the files that found no room.
    pub const MORE_FILES: BadRange = BadRange::more(Ino(0));

    const fn more(ino: Ino) -> BadRange {
        BadRange { ino, first: FileBlock(0), blkno: BlockNo(0), blocks: 0, fault: Fault::More }
    }

    /// Verifies a record.
    pub fn parse(record: &BadRangeRecord) -> Result<BadRange, Corruption> {
        let mut faults =
            [Fault::Corrupt, Fault::Unreadable, Fault::More, Fault::Doubtful].into_iter();
        let range = BadRange {
            ino: Ino(record.ino.get()),
            first: FileBlock(record.first.get()),
            blkno: BlockNo(record.blkno.get()),
            blocks: record.blocks.get(),
            fault: faults.find(|it| *it as u8 == record.fault).ok_or(Corruption::Value)?,
        };
        let BadRange { ino, first, blkno, blocks, fault } = range;
        let is_valid = match fault {
            Fault::More => range == BadRange::more(ino),
            Fault::Corrupt | Fault::Unreadable | Fault::Doubtful => {
                ino.0 > 0 && blocks > 0 && first <= FileBlock::MAX && blkno.0 < BLOCKS_MAX
            }
        };
        if record.reserved != [0; 3] {
            return Err(Corruption::Reserved);
        }
        is_valid.then_some(range).ok_or(Corruption::Value)
    }

    /// Its record.
    #[must_use]
    pub fn emit(&self) -> BadRangeRecord {
        BadRangeRecord {
            ino: self.ino.0.into(),
            first: self.first.0.into(),
            blkno: self.blkno.0.into(),
            blocks: self.blocks.into(),
            fault: self.fault as u8,
            reserved: [0; 3],
        }
    }

    /// The number of the file block after it.
    #[must_use]
    pub fn end(&self) -> u64 {
        self.first.0 + u64::from(self.blocks)
    }

    /// Whether an extent of its file still maps any of these device blocks in the same place.
    #[must_use]
    pub fn is_mapped_by(&self, first: FileBlock, blkno: BlockNo, blocks: u64) -> bool {
        self.is_aligned_with(first, blkno)
            && first.0 < self.end()
            && self.first.0 < first.0.saturating_add(blocks)
    }

    fn is_aligned_with(&self, first: FileBlock, blkno: BlockNo) -> bool {
        blkno.0.wrapping_sub(first.0) == self.blkno.0.wrapping_sub(self.first.0)
    }

    /// The one range that has the blocks of both, if there is one.
    fn join(&self, other: &BadRange) -> Option<BadRange> {
        let (low, high) = if self.first <= other.first { (self, other) } else { (other, self) };
        let touches = (self.ino, self.fault) == (other.ino, other.fault)
            && self.is_aligned_with(other.first, other.blkno)
            && high.first.0 <= low.end();
        let blocks = u32::try_from(low.end().max(high.end()) - low.first.0).ok()?;
        touches.then_some(BadRange { blocks, ..*low })
    }
}

/// At most `N` entries, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BadRanges<const N: usize = ENTRIES_MAX>(Vec<BadRange, N>);

impl<const N: usize> BadRanges<N> {
    /// The entries.
    #[must_use]
    pub fn all(&self) -> &[BadRange] {
        &self.0
    }

    /// The doubtful entries, and those that stand for more bad data in their files.
    #[must_use]
    pub fn doubtful(&self) -> BadRanges<N> {
        let is_doubtful = |entry: &BadRange| entry.fault == Fault::Doubtful;
        let has_doubtful = |ino| self.0.iter().any(|entry| entry.ino == ino && is_doubtful(entry));

        let mut entries = self.clone();
        entries.0.retain(|entry| {
            is_doubtful(entry) || entry.fault == Fault::More && has_doubtful(entry.ino)
        });
        entries
    }

    /// Replaces the entries with the first `N` of these.
    pub fn load(&mut self, records: &[BadRangeRecord]) {
        // A later program may know further faults.
        let parse = |it| BadRange::parse(it).unwrap_or(BadRange::more(Ino(it.ino.get())));
        self.0.clear();
        self.0.extend(records.iter().take(N).map(parse));
    }

    /// Adds a range, or an entry that stands for it. Returns whether the list has changed.
    pub fn insert(&mut self, new: BadRange) -> bool {
        if let Some((both, old)) = self.0.iter_mut().find_map(|old| Some((old.join(&new)?, old))) {
            return core::mem::replace(old, both) != both;
        }
        let of_file = self.0.iter().filter(|old| old.ino == new.ino).count();
        if new.fault != Fault::More && of_file >= FILE_RANGES_MAX {
            return self.insert(BadRange::more(new.ino));
        }
        let has_room = self.0.iter().filter(|old| **old != BadRange::MORE_FILES).count() < N - 1;
        if new != BadRange::MORE_FILES && !has_room {
            return self.insert(BadRange::MORE_FILES);
        }
        self.0.push(new).is_ok()
    }

    /// Removes an entry, unless it has grown meanwhile. Returns whether the list has changed.
    pub fn remove(&mut self, entry: &BadRange) -> bool {
        self.0.iter().position(|it| it == entry).map(|at| self.0.remove(at)).is_some()
    }
}

/// A sample value for the golden test vectors.
#[cfg(test)]
impl BadRange {
    pub(super) const SAMPLE: BadRange = BadRange {
        ino: Ino(0x401),
        first: FileBlock(7),
        blkno: BlockNo(0x2003),
        blocks: 2,
        fault: Fault::Corrupt,
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(ino: u64, first: u64, blocks: u32) -> BadRange {
        let (ino, blkno, first) = (Ino(ino), BlockNo(1000 + first), FileBlock(first));
        BadRange { ino, first, blkno, blocks, fault: Fault::Corrupt }
    }

    #[test]
    fn entry_that_has_grown_is_not_removed() {
        let mut list = BadRanges::<4>::default();
        let changes = [(5, 1), (4, 1), (5, 1), (6, 2)].map(|(at, n)| list.insert(range(2, at, n)));
        assert_eq!(changes, [true, true, false, true]);
        assert!(!list.remove(&range(2, 4, 2)));
        let moved = BadRange { blkno: BlockNo(9000), ..range(2, 5, 1) };
        assert!(list.insert(moved));
        assert_eq!(list.all(), [range(2, 4, 4), moved]);
    }

    #[test]
    fn range_without_room_leaves_an_entry() {
        let mut list = BadRanges::<7>::default();
        (0..50).for_each(|number| _ = list.insert(range(2, 2 * number, 1)));
        (3..50).for_each(|ino| _ = list.insert(range(ino, 0, 1)));
        assert_eq!(list.all()[4..], [BadRange::more(Ino(2)), range(3, 0, 1), BadRange::MORE_FILES]);
        assert!(list.remove(&range(3, 0, 1)) && list.insert(range(9, 0, 1)));
        assert_eq!(list.all()[5..], [BadRange::MORE_FILES, range(9, 0, 1)]);
    }
}
