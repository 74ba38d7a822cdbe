//! Payloads for the files in which evicted clients have exposed blocks, and for their relocation.

use super::super::{Malformed, exact, reserved};
use super::content::{Bytes, Content, Emitter, Structure};
use crate::error::Corruption;
use crate::format::Ino;
use crate::format::file_set::FILE_RANGES_MAX;
use crate::format::key::FileBlock;
use crate::format::snapshots::Era;
use crate::record;
use zerocopy::FromBytes;
use zerocopy::little_endian::{U32, U64};

/// The most blocks in a [`RelocationRecord`]: the longest read, at any offset.
pub const RELOCATION_BLOCKS_MAX: u32 = 512;

record! {
    /// Consecutive files that the same evicted clients have declared.
    ///
    /// The ranges of a list ascend, and do not overlap.
    pub struct ExposedRange [24] {
        /// The first inode.
        first: U64,
        /// The last inode; not below the first.
        last: U64,
        /// The era of the oldest of those evictions; not 0.
        oldest: U32,
        /// That of the newest.
        newest: U32,
    }
}

/// The eras of the evictions that concern a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Evictions {
    /// The lowest.
    pub oldest: Era,
    /// The highest.
    pub newest: Era,
}

impl Evictions {
    /// One eviction.
    #[must_use]
    pub fn one(era: Era) -> Evictions {
        Evictions { oldest: era, newest: era }
    }

    /// These and the `other` ones.
    #[must_use]
    pub fn joined(self, other: Evictions) -> Evictions {
        Evictions { oldest: self.oldest.min(other.oldest), newest: self.newest.max(other.newest) }
    }
}

impl ExposedRange {
    /// The inodes from `first` to `last`.
    #[must_use]
    pub fn new(first: Ino, last: Ino, Evictions { oldest, newest }: Evictions) -> ExposedRange {
        let (first, last) = (first.0.into(), last.0.into());
        ExposedRange { first, last, oldest: oldest.0.into(), newest: newest.0.into() }
    }

    /// The evictions that concern its files.
    #[must_use]
    pub fn evictions(&self) -> Evictions {
        Evictions { oldest: Era(self.oldest.get()), newest: Era(self.newest.get()) }
    }

    pub(in crate::format) fn is_valid(&self) -> bool {
        let Evictions { oldest, newest } = self.evictions();
        self.first.get() <= self.last.get()
            && Era(0) < oldest
            && oldest <= newest
            && newest < Era::NEVER
    }
}

/// Validated ranges, as they are sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ExposedRanges<'p>(pub(in crate::format) &'p [ExposedRange]);

impl<'p> ExposedRanges<'p> {
    /// Parses a payload. It may be empty.
    pub fn parse(bytes: &'p [u8]) -> Result<ExposedRanges<'p>, Corruption> {
        let ranges = <[ExposedRange]>::ref_from_bytes(bytes).map_err(|_| Corruption::Bounds)?;
        let is_valid = ranges.len() <= FILE_RANGES_MAX
            && ranges.iter().all(ExposedRange::is_valid)
            && ranges.is_sorted_by(|one, next| one.last.get() < next.first.get());
        if is_valid { Ok(ExposedRanges(ranges)) } else { Err(Corruption::Value) }
    }

    /// The ranges, in ascending order.
    #[must_use]
    pub fn records(&self) -> &'p [ExposedRange] {
        self.0
    }
}

record! {
    /// Blocks of a file that are to be relocated, as far as they are exposed.
    pub struct RelocationRecord [24] {
        /// The file; not 0.
        ino: U64,
        /// The first block in the file.
        first: U64,
        /// The number of blocks, from 1 to 512.
        blocks: U32,
        /// Zero.
        reserved: [u8; 4],
    }

    /// A pass over the files that may have exposed blocks.
    pub struct PassRecord [16] {
        /// The inodes from this one on do not exist.
        ino_end: U64,
        /// It skips the files that only evictions before this era concern.
        era: U32,
        /// 1 if it only counts the blocks, and 0 if it relocates them.
        counts_only: u8,
        /// Zero.
        reserved: [u8; 3],
    }
}

impl<'p> Content<'p> for ExposedRanges<'p> {
    const BYTES: Bytes = Bytes::NONE.and::<ExposedRange>(0, FILE_RANGES_MAX);
    const RECORDS: &'static [Structure] = &[Structure::of::<ExposedRange>()];

    fn parse(payload: &'p [u8]) -> Result<ExposedRanges<'p>, Malformed> {
        if !payload.len().is_multiple_of(size_of::<ExposedRange>()) {
            return Err(Malformed::Length);
        }
        ExposedRanges::parse(payload).map_err(|_| Malformed::Range)
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(self.records());
    }
}

impl Content<'_> for RelocationRecord {
    const BYTES: Bytes = Bytes::of::<RelocationRecord>();
    const RECORDS: &'static [Structure] = &[Structure::of::<RelocationRecord>()];

    fn parse(payload: &[u8]) -> Result<RelocationRecord, Malformed> {
        let record: RelocationRecord = *exact(payload)?;
        reserved(&record.reserved)?;
        let is_valid = record.ino.get() > 0
            && record.first.get() <= FileBlock::MAX.0
            && (1..=RELOCATION_BLOCKS_MAX).contains(&record.blocks.get());
        if is_valid { Ok(record) } else { Err(Malformed::Range) }
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(self);
    }
}

impl Content<'_> for PassRecord {
    const BYTES: Bytes = Bytes::of::<PassRecord>();
    const RECORDS: &'static [Structure] = &[Structure::of::<PassRecord>()];

    fn parse(payload: &[u8]) -> Result<PassRecord, Malformed> {
        let record: PassRecord = *exact(payload)?;
        reserved(&record.reserved)?;
        if record.counts_only <= 1 { Ok(record) } else { Err(Malformed::Value) }
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(self);
    }
}
