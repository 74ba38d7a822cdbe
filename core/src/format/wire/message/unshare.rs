//! The payload that asks whether cloned blocks are still shared.

use super::super::{Malformed, exact};
use super::content::{Bytes, Content, Emitter, Structure};
use crate::format::BlockNo;
use crate::format::extent::Extent;
use crate::record;
use zerocopy::little_endian::U64;

record! {
    /// Blocks around one that is to be written.
    pub struct UnshareRecord [24] {
        /// The blocks. They include `blkno`, unless there are none.
        blocks: Extent,
        /// The block that is to be written.
        blkno: U64,
    }
}

impl Content<'_> for UnshareRecord {
    const BYTES: Bytes = Bytes::of::<UnshareRecord>();
    const RECORDS: &'static [Structure] = &[Structure::of::<UnshareRecord>()];

    fn parse(payload: &[u8]) -> Result<UnshareRecord, Malformed> {
        let record @ UnshareRecord { blocks, blkno } = *exact(payload)?;
        let has_block = blocks.checked_end().is_some() && blocks.contains(BlockNo(blkno.get()));
        if has_block || blocks == Extent::NONE { Ok(record) } else { Err(Malformed::Range) }
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(self);
    }
}
