//! Payloads for trimming: a mount borrows free extents, discards them and returns them.
//!
//! Each request first returns the client's whole trim loan. A request with an empty range only does
//! that.

use super::super::{Malformed, exact, nonzero, reserved, take};
use super::content::{Bytes, Content, Emitter, Structure};
use super::space::{check_end, take_slice};
use crate::format::BlockNo;
use crate::format::extent::Extent;
use crate::format::layout::BLOCKS_MAX;
use crate::record;
use zerocopy::little_endian::{U16, U64};

/// Maximum number of extents that a mount borrows at once to discard them.
pub const TRIM_EXTENTS_MAX: usize = 24;

record! {
    /// A request to return the last trim loan, and to borrow the next.
    pub struct TrimRequestRecord [32] {
        /// The first block that may be lent.
        from: U64,
        /// The block after the last that may be lent.
        end: U64,
        /// Shorter free extents are skipped. At least 1.
        min_blocks: U64,
        /// 1, [`RECENT`](TrimRequestRecord::RECENT): search only the regions in which space was
        /// freed recently.
        flags: u8,
        /// Zero.
        reserved: [u8; 7],
    }

    /// The header of a trim loan. The extents follow, in ascending order.
    pub struct TrimLoanRecord [16] {
        /// The block at which the search continues.
        next: U64,
        /// Number of extents.
        extents: U16,
        /// Zero.
        reserved: [u8; 6],
    }
}

impl TrimRequestRecord {
    /// In `flags`: search only the regions in which space was freed recently.
    pub const RECENT: u8 = 1;
}

/// A request to return the last trim loan, and to borrow the next free extents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TrimRequest {
    /// The first block that may be lent.
    pub from: BlockNo,
    /// The block after the last that may be lent.
    pub end: BlockNo,
    /// Shorter free extents are skipped. At least 1.
    pub min_blocks: u64,
    /// Search only the regions in which space was freed recently.
    pub is_recent: bool,
}

impl TrimRequest {
    /// All free space.
    pub const ALL: TrimRequest =
        TrimRequest { from: BlockNo(0), end: BlockNo(u64::MAX), min_blocks: 1, is_recent: false };

    /// Borrows nothing.
    pub const RETURN: TrimRequest = TrimRequest { end: BlockNo(0), ..TrimRequest::ALL };
}

impl Content<'_> for TrimRequest {
    const BYTES: Bytes = Bytes::of::<TrimRequestRecord>();
    const RECORDS: &'static [Structure] = &[Structure::of::<TrimRequestRecord>()];

    fn parse(payload: &[u8]) -> Result<TrimRequest, Malformed> {
        let record: &TrimRequestRecord = exact(payload)?;
        reserved(&record.reserved)?;
        if record.flags & !TrimRequestRecord::RECENT != 0 {
            return Err(Malformed::Value);
        }
        Ok(TrimRequest {
            from: BlockNo(record.from.get()),
            end: BlockNo(record.end.get()),
            min_blocks: nonzero(record.min_blocks)?,
            is_recent: record.flags != 0,
        })
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(&TrimRequestRecord {
            from: self.from.0.into(),
            end: self.end.0.into(),
            min_blocks: self.min_blocks.into(),
            flags: if self.is_recent { TrimRequestRecord::RECENT } else { 0 },
            reserved: [0; 7],
        });
    }
}

/// Free extents that are lent to a mount to be discarded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TrimLoan<'p> {
    /// The block at which the search continues. No extent ends after it.
    pub next: BlockNo,
    /// At most [`TRIM_EXTENTS_MAX`] extents, ascending and disjoint.
    pub extents: &'p [Extent],
}

impl<'p> Content<'p> for TrimLoan<'p> {
    const BYTES: Bytes = Bytes::of::<TrimLoanRecord>().and::<Extent>(0, TRIM_EXTENTS_MAX);
    const RECORDS: &'static [Structure] = &[Structure::of::<TrimLoanRecord>()];

    fn parse(payload: &'p [u8]) -> Result<TrimLoan<'p>, Malformed> {
        let (record, rest) = take::<TrimLoanRecord>(payload)?;
        reserved(&record.reserved)?;
        let (extents, rest) = take_slice::<Extent>(rest, record.extents, TRIM_EXTENTS_MAX)?;
        check_end(rest)?;
        let next = BlockNo(record.next.get());
        let is_valid = |extent: &Extent| extent.is_inside(BLOCKS_MAX) && extent.end() <= next;
        match extents.iter().all(is_valid) && extents.is_sorted_by(|a, b| a.end() <= b.start()) {
            true => Ok(TrimLoan { next, extents }),
            false => Err(Malformed::Range),
        }
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(&TrimLoanRecord {
            next: self.next.0.into(),
            extents: (self.extents.len() as u16).into(),
            reserved: [0; 6],
        });
        to.put(self.extents);
    }
}

/// Sample values for the golden test vectors.
#[cfg(test)]
impl TrimRequest {
    pub(in crate::format::wire) const SAMPLE: TrimRequest = TrimRequest {
        from: BlockNo(0x1000),
        end: BlockNo(0x9000),
        min_blocks: 16,
        is_recent: true,
    };
}

/// Sample values for the golden test vectors.
#[cfg(test)]
impl TrimLoan<'static> {
    pub(in crate::format::wire) const SAMPLE: TrimLoan<'static> = TrimLoan {
        next: BlockNo(0x3000),
        extents: &[Extent { blkno: U64::new(0x2000), blocks: U64::new(0x20) }],
    };
}
