//! Payloads about bad blocks: reports to the leader, and the leader's list.
//!
//! A report is a hint. The leader reads the block itself before it lists it.
//!
//! The leader's verdict is one of these:
//!
//! * 1: the block is bad, and its contents are lost.
//! * 2: it is bad, and its contents are recoverable.
//! * 3: it is valid when the leader reads it.
//! * 4: this version is not in use.
//!
//! Quorum, journal entry and eviction epoch blocks always get 4. A super block gets 2 on a volume
//! with redundancy and otherwise 1, and is listed once the voter has confirmed it.

use super::super::{Malformed, exact, reserved, take};
use super::content::{Bytes, Content, Emitter, Structure};
use crate::error::Corruption;
use crate::format::BlockNo;
use crate::format::bad_block::{BadBlock, Cause};
use crate::format::block::Magic;
use crate::{mutant, record};
use zerocopy::IntoBytes;
use zerocopy::little_endian::{U32, U64};

record! {
    /// A metadata block that is corrupt or unreadable.
    pub struct BadBlockRecord [24] {
        /// The block's address.
        blkno: U64,
        /// The `seq` that its header should have; 0 if unknown.
        seq: U64,
        /// The `magic` that its header should have.
        magic: U32,
        /// 1 if the device cannot read it. Otherwise the failed check: 2 checksum, 3 kind, 4
        /// volume, 5 address, 6 version, 7 bounds, 8 key order, 9 tree level, 10 reserved bytes, 11
        /// a field's value, 12 agreement with another structure.
        cause: u8,
        /// 1, [`RECOVERABLE`](BadBlockRecord::RECOVERABLE): the contents are available from other
        /// blocks.
        flags: u8,
        /// Zero.
        reserved: [u8; 2],
    }

    /// The end of a scrub that has read all metadata.
    pub struct ScrubRecord [24] {
        /// The wall clock at its end, in milliseconds since the Unix epoch.
        finished_ms: U64,
        /// Its duration in milliseconds, until this request. Listed blocks that were not reported
        /// in that time are checked again, or dropped if the leader cannot check them.
        duration_ms: U64,
        /// Number of its findings that need a repair, whether or not they are bad blocks.
        findings: U32,
        /// A [`ScrubScope`]: 0 the whole scrub, 1 only its metadata, 2 its file data, for which
        /// only `finished_ms` counts. It is 0 without the feature `SCRUB_PARTS`.
        scope: u8,
        /// Zero.
        reserved: [u8; 3],
    }

    /// The leader's statistics of bad blocks.
    pub struct BadBlockSummary [40] {
        /// Bad blocks that this server has listed since it started.
        found: U64,
        /// Those of them that are healed.
        healed: U64,
        /// `finished_ms` of the last complete scrub that this server knows; 0 if there is none.
        scrub_finished_ms: U64,
        /// `findings` of the last scrub of the metadata.
        scrub_findings: U32,
        /// Number of listed blocks whose contents are lost.
        lost: U32,
        /// Number of listed blocks whose contents are recoverable.
        recoverable: U32,
        /// Number of reports that the full list had no room for.
        overflow: U32,
    }
}

impl BadBlockRecord {
    /// In `flags`: the block's contents are available from other blocks.
    pub const RECOVERABLE: u8 = 1;

    /// The block that it describes, if it is valid.
    #[must_use]
    pub fn parse(&self) -> Option<BadBlock> {
        <BadBlock as Content<'_>>::parse(self.as_bytes()).ok()
    }
}

/// The causes, in the order of their wire values from 1.
const CAUSES: [Cause; 12] = [
    Cause::Unreadable,
    Cause::Corrupt(Corruption::Checksum),
    Cause::Corrupt(Corruption::Kind),
    Cause::Corrupt(Corruption::Volume),
    Cause::Corrupt(Corruption::Misdirected),
    Cause::Corrupt(Corruption::Stale),
    Cause::Corrupt(Corruption::Bounds),
    Cause::Corrupt(Corruption::Order),
    Cause::Corrupt(Corruption::Level),
    Cause::Corrupt(Corruption::Reserved),
    Cause::Corrupt(Corruption::Value),
    Cause::Corrupt(Corruption::Mismatch),
];

/// The kinds of blocks.
const KINDS: [Magic; 10] = [
    Magic::Super,
    Magic::Quorum,
    Magic::Root,
    Magic::Btree,
    Magic::RunItems,
    Magic::RunIndex,
    Magic::RunFilter,
    Magic::RunParity,
    Magic::JournalEntry,
    Magic::EvictionEpoch,
];

impl Content<'_> for BadBlock {
    const BYTES: Bytes = Bytes::of::<BadBlockRecord>();
    const RECORDS: &'static [Structure] = &[Structure::of::<BadBlockRecord>()];

    fn parse(payload: &[u8]) -> Result<BadBlock, Malformed> {
        let record: &BadBlockRecord = exact(payload)?;
        reserved(&record.reserved)?;
        if record.flags & !BadBlockRecord::RECOVERABLE != 0 {
            return Err(Malformed::Value);
        }
        let kind = KINDS.iter().find(|kind| **kind as u32 == record.magic.get());
        let cause = CAUSES.get(usize::from(record.cause).wrapping_sub(1));
        Ok(BadBlock {
            blkno: BlockNo(record.blkno.get()),
            kind: *kind.ok_or(Malformed::Value)?,
            seq: record.seq.get(),
            cause: *cause.ok_or(Malformed::Value)?,
            is_recovered: record.flags != 0,
        })
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(&BadBlockRecord::from(self));
    }
}

impl From<&BadBlock> for BadBlockRecord {
    fn from(bad: &BadBlock) -> BadBlockRecord {
        let cause = CAUSES.iter().position(|cause| *cause == bad.cause);
        BadBlockRecord {
            blkno: bad.blkno.0.into(),
            seq: bad.seq.into(),
            magic: (bad.kind as u32).into(),
            cause: cause.expect("every cause has a wire value") as u8 + 1,
            flags: if bad.is_recovered { BadBlockRecord::RECOVERABLE } else { 0 },
            reserved: [0; 2],
        }
    }
}

/// The result of the leader's check of a reported block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The block is bad and in use, and its contents are lost.
    Lost = 1,
    /// The block is bad and in use, and its contents are available from other blocks.
    Recoverable = 2,
    /// The leader can read the block, and it is valid.
    Valid = 3,
    /// The volume does not use this version of the block: it is healed, or the reporter's root was
    /// stale. Also the answer for quorum blocks and journals, which the leader does not check.
    Unused = 4,
}

impl Verdict {
    /// Whether it shows that the reporter has wrongly taken this block for lost.
    #[must_use]
    pub fn refutes(self, reported: &BadBlock) -> bool {
        let is_refuted = match self {
            Verdict::Lost => false,
            // A block with a valid checksum may still contradict others, which only a check sees.
            Verdict::Valid | Verdict::Recoverable => {
                matches!(reported.cause, Cause::Unreadable | Cause::Corrupt(Corruption::Checksum))
            }
            Verdict::Unused => reported.cause == Cause::Unreadable,
        };
        is_refuted && !reported.is_recovered
    }
}

impl Content<'_> for Verdict {
    const BYTES: Bytes = u64::BYTES;

    fn parse(payload: &[u8]) -> Result<Verdict, Malformed> {
        let number = u64::parse(payload)?;
        let all = [Verdict::Lost, Verdict::Recoverable, Verdict::Valid, Verdict::Unused];
        all.into_iter().find(|verdict| *verdict as u64 == number).ok_or(Malformed::Value)
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        (*self as u64).emit(to);
    }
}

/// The part of a scrub that has ended.
///
/// The metadata takes minutes, and its findings must not wait. The file data can take weeks, and
/// the scrub is complete only after that.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum ScrubScope {
    /// The metadata of a volume that has no checksums of file data.
    Whole = 0,
    /// The metadata. The file data is yet to be verified.
    Metadata = 1,
    /// The file data, which comes last.
    Data = 2,
}

impl ScrubRecord {
    /// Describes a scrub that has just finished.
    #[must_use]
    pub fn new(finished_ms: u64, duration_ms: u64, findings: u32) -> ScrubRecord {
        ScrubRecord {
            finished_ms: finished_ms.into(),
            duration_ms: duration_ms.into(),
            findings: findings.into(),
            scope: ScrubScope::Whole as u8,
            reserved: [0; 3],
        }
    }

    /// The same for this part of a scrub.
    #[must_use]
    pub fn with_scope(self, scope: ScrubScope) -> ScrubRecord {
        ScrubRecord { scope: scope as u8, ..self }
    }

    /// Whether it has the results of the metadata.
    #[must_use]
    pub fn has_metadata(&self) -> bool {
        self.scope != ScrubScope::Data as u8
    }

    /// Whether it ends a complete scrub.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        mutant!(MetadataCompletesScrub => return true);
        self.scope != ScrubScope::Metadata as u8
    }
}

impl Content<'_> for ScrubRecord {
    const BYTES: Bytes = Bytes::of::<ScrubRecord>();
    const RECORDS: &'static [Structure] = &[Structure::of::<ScrubRecord>()];

    fn parse(payload: &[u8]) -> Result<ScrubRecord, Malformed> {
        let record: &ScrubRecord = exact(payload)?;
        reserved(&record.reserved)?;
        if record.scope <= ScrubScope::Data as u8 { Ok(*record) } else { Err(Malformed::Value) }
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(self);
    }
}

/// One entry of the leader's list of bad blocks. A longer reply would enlarge every session's
/// buffers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BadBlockEntry {
    /// The statistics of the whole list.
    pub summary: BadBlockSummary,
    /// The first listed block at or after the requested address; `None` at the end.
    pub block: Option<BadBlock>,
}

impl Content<'_> for BadBlockEntry {
    const BYTES: Bytes = Bytes::of::<BadBlockSummary>().and::<BadBlockRecord>(0, 1);
    const RECORDS: &'static [Structure] =
        &[Structure::of::<BadBlockSummary>(), Structure::of::<BadBlockRecord>()];

    fn parse(payload: &[u8]) -> Result<BadBlockEntry, Malformed> {
        let (summary, rest) = take::<BadBlockSummary>(payload)?;
        let block = (!rest.is_empty()).then(|| BadBlock::parse(rest)).transpose()?;
        Ok(BadBlockEntry { summary: *summary, block })
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(&self.summary);
        if let Some(block) = &self.block {
            block.emit(to);
        }
    }
}

/// Sample values for the golden test vectors.
#[cfg(test)]
impl BadBlockEntry {
    pub(in crate::format::wire) const BLOCK: BadBlock = BadBlock {
        blkno: BlockNo(0x2003),
        kind: Magic::RunItems,
        seq: 77,
        cause: Cause::Corrupt(Corruption::Checksum),
        is_recovered: true,
    };

    pub(in crate::format::wire) const SAMPLE: BadBlockEntry = BadBlockEntry {
        summary: BadBlockSummary {
            found: U64::new(9),
            healed: U64::new(6),
            scrub_finished_ms: U64::new(0x1122),
            scrub_findings: U32::new(4),
            lost: U32::new(2),
            recoverable: U32::new(1),
            overflow: U32::new(3),
        },
        block: Some(BadBlockEntry::BLOCK),
    };
}
