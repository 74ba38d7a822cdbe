//! Payloads for the files that evicted clients have exposed, and for the relocation of their blocks.

use super::super::{Malformed, exact, reserved};
use super::content::{Bytes, Content, Emitter, Structure};
use crate::format::exposure::{ExposedRange, ExposedRanges};
use crate::format::file_set::FILE_RANGES_MAX;
use crate::format::key::FileBlock;
use crate::record;
use zerocopy::little_endian::{U32, U64};

/// The most blocks in a [`RelocationRecord`]: the longest read, at any offset.
pub const RELOCATION_BLOCKS_MAX: u32 = 512;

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
