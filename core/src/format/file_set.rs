//! A bounded set of files, stored as ranges of inode numbers: a client's *declaration* of the files
//! that it writes.
//!
//! # Invariants
//!
//! * The ranges ascend, and neither overlap nor touch.
//! * [`add`](FileSet::add) never loses a file. A full set is widened instead, across its smallest
//!   gap.

use super::Ino;
use crate::error::Corruption;
use crate::record;
use zerocopy::little_endian::U64;
use zerocopy::{FromBytes, IntoBytes};

/// Maximum number of ranges in a [`FileSet`].
pub const FILE_RANGES_MAX: usize = 32;

record! {
    /// Consecutive inode numbers.
    ///
    /// The ranges of a list ascend, and neither overlap nor touch.
    pub struct FileRange [16] {
        /// The first inode.
        first: U64,
        /// The last inode; not below the first.
        last: U64,
    }
}

impl FileRange {
    /// The inodes from `first` to `last`.
    #[must_use]
    pub const fn new(first: Ino, last: Ino) -> FileRange {
        FileRange { first: U64::new(first.0), last: U64::new(last.0) }
    }

    /// One inode.
    #[must_use]
    pub const fn one(ino: Ino) -> FileRange {
        FileRange::new(ino, ino)
    }

    /// Whether `later` begins after this range, and does not touch it.
    fn precedes(&self, later: &FileRange) -> bool {
        self.last.get().saturating_add(1) < later.first.get()
    }
}

/// Validated ranges, as they are stored and sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileRanges<'p>(&'p [FileRange]);

impl<'p> FileRanges<'p> {
    /// Parses a tree value or a payload. It may be empty.
    pub fn parse(bytes: &'p [u8]) -> Result<FileRanges<'p>, Corruption> {
        let ranges = <[FileRange]>::ref_from_bytes(bytes).map_err(|_| Corruption::Bounds)?;
        if ranges.len() > FILE_RANGES_MAX {
            return Err(Corruption::Bounds);
        }
        let is_ordered = ranges.iter().all(|range| range.first.get() <= range.last.get())
            && ranges.is_sorted_by(FileRange::precedes);
        if is_ordered { Ok(FileRanges(ranges)) } else { Err(Corruption::Order) }
    }

    /// The ranges, in ascending order.
    #[must_use]
    pub fn records(&self) -> &'p [FileRange] {
        self.0
    }

    /// The encoding.
    #[must_use]
    pub fn bytes(&self) -> &'p [u8] {
        self.0.as_bytes()
    }
}

/// A set of files. See the module.
#[derive(Debug, Clone, Copy)]
pub struct FileSet {
    /// The last slot is used only during an addition.
    slots: [FileRange; FILE_RANGES_MAX + 1],
    len: usize,
}

impl FileSet {
    /// No files.
    pub const EMPTY: FileSet =
        FileSet { slots: [FileRange::one(Ino(0)); FILE_RANGES_MAX + 1], len: 0 };

    /// A copy of these ranges.
    #[must_use]
    pub fn of(ranges: FileRanges<'_>) -> FileSet {
        let mut set = FileSet { len: ranges.0.len(), ..FileSet::EMPTY };
        set.slots[..set.len].copy_from_slice(ranges.0);
        set
    }

    /// The ranges.
    #[must_use]
    pub fn ranges(&self) -> FileRanges<'_> {
        FileRanges(&self.slots[..self.len])
    }

    /// Whether it has no files.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Whether it has this file.
    #[must_use]
    pub fn contains(&self, ino: Ino) -> bool {
        self.contains_range(&FileRange::one(ino))
    }

    /// Whether it has all files of `other`.
    #[must_use]
    pub fn covers(&self, other: &FileSet) -> bool {
        other.ranges().0.iter().all(|range| self.contains_range(range))
    }

    fn contains_range(&self, range: &FileRange) -> bool {
        let own = self.range_from(Ino(range.last.get()));
        own.is_some_and(|own| own.first.get() <= range.first.get())
    }

    /// The range that has this file, or else the next.
    #[must_use]
    pub fn range_from(&self, ino: Ino) -> Option<&FileRange> {
        let ranges = self.ranges().0;
        ranges.get(ranges.partition_point(|own| own.last.get() < ino.0))
    }

    /// Adds the files of a range. If the set is full, it also gains those of its smallest gap.
    pub fn add(&mut self, range: FileRange) {
        self.insert(range);
        if self.len > FILE_RANGES_MAX {
            let gap = |at: &usize| self.slots[*at].first.get() - self.slots[at - 1].last.get();
            let at = (1..self.len).min_by_key(gap).expect("a full set has gaps");
            self.insert(FileRange { first: self.slots[at - 1].first, last: self.slots[at].last });
        }
    }

    /// Adds the files of a range, unless that would widen the set.
    pub fn add_if_exact(&mut self, range: FileRange) {
        let at = self.insert(range);
        if self.len > FILE_RANGES_MAX {
            self.slots.copy_within(at + 1..self.len, at);
            self.len -= 1;
        }
    }

    /// Adds all files of `other`, as [`add`](Self::add) does.
    pub fn add_all(&mut self, other: &FileSet) {
        other.ranges().0.iter().for_each(|range| self.add(*range));
    }

    /// Inserts a range, merged with those that it overlaps or touches. Returns its index.
    fn insert(&mut self, mut range: FileRange) -> usize {
        let ranges = self.ranges().0;
        let from = ranges.partition_point(|own| own.precedes(&range));
        let to = ranges.partition_point(|own| !range.precedes(own));
        if from < to {
            range.first = range.first.get().min(ranges[from].first.get()).into();
            range.last = range.last.get().max(ranges[to - 1].last.get()).into();
        }
        self.slots.copy_within(to..self.len, from + 1);
        self.slots[from] = range;
        self.len = self.len + 1 - (to - from);
        from
    }
}

#[cfg(test)]
mod tests {
    extern crate std;

    use super::{FILE_RANGES_MAX, FileRange, FileRanges, FileSet};
    use crate::error::Corruption;
    use crate::format::Ino;
    use proptest::prelude::*;
    use std::collections::BTreeSet;
    use zerocopy::IntoBytes;

    fn range(first: u64, last: u64) -> FileRange {
        FileRange::new(Ino(first), Ino(last))
    }

    #[test]
    fn full_set_is_widened_across_its_smallest_gap() {
        let mut set = FileSet::EMPTY;
        (1..=FILE_RANGES_MAX as u64).for_each(|at| set.add(range(100 * at, 100 * at)));
        set.add_if_exact(range(503, 503));
        assert!(!set.contains(Ino(503)));
        set.add(range(503, u64::MAX));
        assert_eq!(set.ranges().records()[4..], [range(500, 500), range(503, u64::MAX)]);
        set = FileSet::EMPTY;
        (1..=FILE_RANGES_MAX as u64).for_each(|at| set.add(range(100 * at, 100 * at)));
        set.add(range(503, 503));
        assert_eq!(set.ranges().records()[4..6], [range(500, 503), range(600, 600)]);
    }

    #[test]
    fn invalid_file_ranges_are_rejected() {
        let parse = |ranges: &[FileRange]| FileRanges::parse(ranges.as_bytes()).map(drop);
        assert_eq!(parse(&[]), Ok(()));
        assert_eq!(parse(&[range(2, 3), range(5, u64::MAX)]), Ok(()));
        assert_eq!(parse(&[range(3, 2)]), Err(Corruption::Order));
        assert_eq!(parse(&[range(2, 3), range(4, 5)]), Err(Corruption::Order));
        assert_eq!(parse(&[range(1, 1); FILE_RANGES_MAX + 1]), Err(Corruption::Bounds));
        assert_eq!(FileRanges::parse(&[0; 17]), Err(Corruption::Bounds));
    }

    proptest! {
        #[test]
        fn file_set_bounds_the_added_files(
            added in prop::collection::vec((0..600u64, 0..4u64), 0..80),
        ) {
            let (mut upper, mut lower, mut all) = (FileSet::EMPTY, FileSet::EMPTY, BTreeSet::new());
            for (first, more) in &added {
                upper.add(range(*first, first + more));
                lower.add_if_exact(range(*first, first + more));
                all.extend(*first..=first + more);
            }
            prop_assert!(FileRanges::parse(upper.ranges().bytes()).is_ok());
            prop_assert!(FileRanges::parse(lower.ranges().bytes()).is_ok());
            prop_assert!(upper.covers(&lower));
            prop_assert!(added.len() > FILE_RANGES_MAX || lower.covers(&upper));
            for ino in 0..610 {
                prop_assert!(upper.contains(Ino(ino)) || !all.contains(&ino));
                prop_assert!(all.contains(&ino) || !lower.contains(Ino(ino)));
            }
        }
    }
}
