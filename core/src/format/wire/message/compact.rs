//! Payloads for remote compaction, in which a client merges runs for the server.
//!
//! A client sends `CompactReady` once in each term, when no write of an earlier server's compaction
//! is in flight. The server then reclaims the client's loans for earlier compactions, and sends it
//! no compaction before that.
//!
//! `Compact` requests a merge. There are at most 24 upper runs and 8 lower runs (those of the
//! target level, in key order), at most 24 together, and at most 30 including the output extents.
//! For each key the item of the newest run wins, even if it is a tombstone. Each output run starts
//! at the beginning of one of the extents, and has the ID given for it.
//!
//! The client sends `Compacted` once all output blocks are written and flushed. After a failure it
//! sends `Compacted` with an error, once no write is in flight. It keeps the result until it is
//! answered. An unknown compaction ID, or a result that the server rejects, is answered and changes
//! nothing.

use super::super::{ErrorCode, Malformed, exact, nonzero, reserved, take};
use super::content::{Bytes, Content, Emitter, Structure};
use super::space::{RunRecord, check_end, check_extent, run_entry, take_slice};
use crate::format::extent::Extent;
use crate::format::key::KeyBytes;
use crate::format::records::ManifestEntry;
use crate::format::root::LEVELS;
use crate::format::{BlockNo, RunId};
use crate::record;
use zerocopy::little_endian::{U16, U32, U64};

/// Maximum number of input runs from the source level.
pub const COMPACT_UPPERS_MAX: usize = 24;
/// Maximum number of input runs from the target level.
pub const COMPACT_LOWERS_MAX: usize = 8;
/// Maximum total number of input runs.
pub const COMPACT_INPUTS_MAX: usize = 24;
/// Maximum combined number of input runs and output extents.
pub const COMPACT_CHANGE_MAX: usize = 30;
/// Maximum number of output runs, given that there is at least one input.
pub const OUTPUTS_MAX: usize = COMPACT_CHANGE_MAX - 1;
/// Maximum number of concurrent compactions per client.
pub const AT_ONCE_MAX: u8 = 2;

/// In [`CompactRecord::flags`]: no level below the target has older items, so tombstones are
/// dropped.
pub const COMPACT_DROP_TOMBSTONES: u8 = 1;
/// In [`CompactRecord::flags`]: `tail_after` is valid.
pub const COMPACT_TAIL: u8 = 2;

record! {
    /// The header of a compaction request. The input runs follow, newer levels first, and then the
    /// output extents.
    pub struct CompactRecord [48] {
        /// The compaction ID. Never reused.
        id: U64,
        /// The target level. The upper runs come from the level above it, or from level 0 if the
        /// target is 0.
        target: u8,
        /// 1, [`COMPACT_DROP_TOMBSTONES`]: tombstones before the tail are dropped, because no level
        /// below the target has older items. 2, [`COMPACT_TAIL`]: there is a tail.
        flags: u8,
        /// Number of upper runs, from the source level.
        uppers: U16,
        /// Number of lower runs, from the target level.
        lowers: U16,
        /// Number of output extents.
        spaces: U16,
        /// Keys after this one stay in their source level; zero without [`COMPACT_TAIL`].
        tail_after: KeyBytes,
        /// Zero.
        reserved: [u8; 5],
    }

    /// An input run.
    pub struct CompactRunRecord [256] {
        /// The run's order number: in level 0, a greater number is newer.
        order: U64,
        /// The run's manifest entry.
        entry: ManifestEntry,
    }

    /// An extent for an output run.
    pub struct CompactSpaceRecord [24] {
        /// The run ID.
        run: U64,
        /// The extent's first block.
        start: U64,
        /// Length in blocks; at most a segment.
        count: U32,
        /// Zero.
        reserved: [u8; 4],
    }

    /// The header of a compaction result. The output runs follow in key order: first those of the
    /// target level, then those that stay in the level above.
    pub struct CompactedRecord [16] {
        /// The compaction ID.
        id: U64,
        /// Number of output runs, at most 29.
        runs: U16,
        /// An [`ErrorCode`] if the compaction failed, otherwise 0.
        error: u8,
        /// Zero.
        reserved: [u8; 5],
    }

    /// Announces that no earlier compaction is still running on the client.
    pub struct CompactReadyRecord [8] {
        /// Number of concurrent compactions that the client accepts: 0 to 2.
        at_once: u8,
        /// Zero.
        reserved: [u8; 7],
    }
}

/// A compaction request to a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Compact<'p> {
    /// The compaction ID.
    pub id: u64,
    /// The level to merge into.
    pub target: u8,
    /// Whether to drop tombstones.
    pub drop_tombstones: bool,
    /// Keys after this one stay in their source level.
    pub tail_after: Option<KeyBytes>,
    uppers: &'p [CompactRunRecord],
    lowers: &'p [CompactRunRecord],
    spaces: &'p [CompactSpaceRecord],
}

impl CompactRunRecord {
    /// Builds the wire form of an input run.
    #[must_use]
    pub fn new(order: u64, entry: &ManifestEntry) -> CompactRunRecord {
        CompactRunRecord { order: order.into(), entry: *entry }
    }
}

impl CompactSpaceRecord {
    /// Builds the wire form of the output extent for `run`, which is at most one segment.
    #[must_use]
    pub fn new(run: RunId, extent: Extent) -> CompactSpaceRecord {
        CompactSpaceRecord {
            run: run.into(),
            start: extent.start().0.into(),
            count: u32::try_from(extent.len()).unwrap_or(u32::MAX).into(),
            reserved: [0; 4],
        }
    }

    fn check(&self) -> Result<(), Malformed> {
        reserved(&self.reserved)?;
        nonzero(self.run)?;
        check_extent(self.start.get(), self.count.get())
    }
}

impl<'p> Compact<'p> {
    /// Adds input runs and output extents to `fixed`, checking their counts and each record.
    pub fn new(
        fixed: Compact<'static>,
        uppers: &'p [CompactRunRecord],
        lowers: &'p [CompactRunRecord],
        spaces: &'p [CompactSpaceRecord],
    ) -> Result<Compact<'p>, Malformed> {
        let inputs = uppers.len() + lowers.len();
        if uppers.is_empty()
            || uppers.len() > COMPACT_UPPERS_MAX
            || lowers.len() > COMPACT_LOWERS_MAX
            || inputs > COMPACT_INPUTS_MAX
            || inputs + spaces.len() > COMPACT_CHANGE_MAX
        {
            return Err(Malformed::Count);
        }
        if fixed.id == 0 {
            return Err(Malformed::Zero);
        }
        if usize::from(fixed.target) >= LEVELS {
            return Err(Malformed::Value);
        }
        uppers.iter().chain(lowers).try_for_each(|run| run_entry(&run.entry))?;
        spaces.iter().try_for_each(CompactSpaceRecord::check)?;
        let Compact { id, target, drop_tombstones, tail_after, .. } = fixed;
        Ok(Compact { id, target, drop_tombstones, tail_after, uppers, lowers, spaces })
    }

    /// Builds the fixed part of a request, to be passed to [`new`](Self::new).
    #[must_use]
    pub fn fixed(
        id: u64,
        target: u8,
        drop_tombstones: bool,
        tail_after: Option<KeyBytes>,
    ) -> Compact<'static> {
        let (uppers, lowers, spaces) = (&[][..], &[][..], &[][..]);
        Compact { id, target, drop_tombstones, tail_after, uppers, lowers, spaces }
    }

    /// The source level.
    #[must_use]
    pub fn level(&self) -> u8 {
        self.target.saturating_sub(1)
    }

    /// The order number and manifest entry of each upper run. Entries have been validated only
    /// against the maximum volume size.
    pub fn uppers(&self) -> impl ExactSizeIterator<Item = (u64, &'p ManifestEntry)> + use<'p> {
        self.uppers.iter().map(|run| (run.order.get(), &run.entry))
    }

    /// The order number and manifest entry of each run from the target level.
    pub fn lowers(&self) -> impl ExactSizeIterator<Item = (u64, &'p ManifestEntry)> + use<'p> {
        self.lowers.iter().map(|run| (run.order.get(), &run.entry))
    }

    /// The output extents. None is empty, and no block address overflows.
    pub fn spaces(&self) -> impl ExactSizeIterator<Item = (RunId, Extent)> + use<'p> {
        self.spaces.iter().map(|space| {
            let extent = Extent::new(BlockNo(space.start.get()), space.count.get().into());
            (space.run.into(), extent)
        })
    }
}

impl<'p> Content<'p> for Compact<'p> {
    // The payload is largest with the maximum number of runs and the extents that then remain.
    const BYTES: Bytes = Bytes::of::<CompactRecord>()
        .and::<CompactRunRecord>(1, COMPACT_INPUTS_MAX)
        .and::<CompactSpaceRecord>(0, COMPACT_CHANGE_MAX - COMPACT_INPUTS_MAX);
    const RECORDS: &'static [Structure] = &[
        Structure::of::<CompactRecord>(),
        Structure::of::<CompactRunRecord>(),
        Structure::of::<CompactSpaceRecord>(),
    ];

    fn parse(payload: &'p [u8]) -> Result<Compact<'p>, Malformed> {
        let (record, rest) = take::<CompactRecord>(payload)?;
        reserved(&record.reserved)?;
        if record.flags & !(COMPACT_DROP_TOMBSTONES | COMPACT_TAIL) != 0 {
            return Err(Malformed::Value);
        }
        let tail_after = match record.flags & COMPACT_TAIL != 0 {
            true => Some(record.tail_after),
            false if record.tail_after == KeyBytes::ZERO => None,
            false => return Err(Malformed::Reserved),
        };
        let (uppers, rest) = take_slice(rest, record.uppers, COMPACT_UPPERS_MAX)?;
        let (lowers, rest) = take_slice(rest, record.lowers, COMPACT_LOWERS_MAX)?;
        let (spaces, rest) = take_slice(rest, record.spaces, COMPACT_CHANGE_MAX)?;
        check_end(rest)?;
        let drops = record.flags & COMPACT_DROP_TOMBSTONES != 0;
        let fixed = Compact::fixed(record.id.get(), record.target, drops, tail_after);
        Compact::new(fixed, uppers, lowers, spaces)
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        let drops = if self.drop_tombstones { COMPACT_DROP_TOMBSTONES } else { 0 };
        let tail = if self.tail_after.is_some() { COMPACT_TAIL } else { 0 };
        to.put(&CompactRecord {
            id: self.id.into(),
            target: self.target,
            flags: drops | tail,
            uppers: (self.uppers.len() as u16).into(),
            lowers: (self.lowers.len() as u16).into(),
            spaces: (self.spaces.len() as u16).into(),
            tail_after: self.tail_after.unwrap_or(KeyBytes::ZERO),
            reserved: [0; 5],
        });
        to.put(self.uppers);
        to.put(self.lowers);
        to.put(self.spaces);
    }
}

/// The result of a compaction. None of its writes is still in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Compacted<'p> {
    /// The compaction ID.
    pub id: u64,
    /// The error, if the compaction was aborted. In that case there are no runs.
    pub error: Option<ErrorCode>,
    runs: &'p [RunRecord],
}

impl<'p> Compacted<'p> {
    /// Builds a successful result, checking the number of runs and each record.
    pub fn new(id: u64, runs: &'p [RunRecord]) -> Result<Compacted<'p>, Malformed> {
        if id == 0 {
            return Err(Malformed::Zero);
        }
        if runs.len() > OUTPUTS_MAX {
            return Err(Malformed::Count);
        }
        runs.iter().try_for_each(|run| run.parse().map(drop))?;
        Ok(Compacted { id, error: None, runs })
    }

    /// Builds the result of an aborted compaction.
    #[must_use]
    pub fn failed(id: u64, error: ErrorCode) -> Compacted<'p> {
        Compacted { id, error: Some(error), runs: &[] }
    }

    /// The output runs in key order. They have been validated only against the maximum volume size.
    pub fn runs(&self) -> impl ExactSizeIterator<Item = &'p ManifestEntry> + use<'p> {
        self.runs.iter().map(|run| &run.entry)
    }
}

impl<'p> Content<'p> for Compacted<'p> {
    const BYTES: Bytes = Bytes::of::<CompactedRecord>().and::<RunRecord>(0, OUTPUTS_MAX);
    const RECORDS: &'static [Structure] =
        &[Structure::of::<CompactedRecord>(), Structure::of::<RunRecord>()];

    fn parse(payload: &'p [u8]) -> Result<Compacted<'p>, Malformed> {
        let (record, rest) = take::<CompactedRecord>(payload)?;
        reserved(&record.reserved)?;
        let (runs, rest) = take_slice(rest, record.runs, OUTPUTS_MAX)?;
        check_end(rest)?;
        let id = nonzero(record.id)?;
        match ErrorCode::from_wire(record.error) {
            None => Compacted::new(id, runs),
            Some(error) if runs.is_empty() => Ok(Compacted::failed(id, error)),
            Some(_) => Err(Malformed::Count),
        }
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(&CompactedRecord {
            id: self.id.into(),
            runs: (self.runs.len() as u16).into(),
            error: self.error.map_or(0, ErrorCode::to_wire),
            reserved: [0; 5],
        });
        to.put(self.runs);
    }
}

/// Announces that no earlier compaction is still running on the client, and that it accepts new
/// ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CompactReady {
    /// Number of concurrent compactions: 0 to [`AT_ONCE_MAX`].
    pub at_once: u8,
}

impl Content<'_> for CompactReady {
    const BYTES: Bytes = Bytes::of::<CompactReadyRecord>();
    const RECORDS: &'static [Structure] = &[Structure::of::<CompactReadyRecord>()];

    fn parse(payload: &[u8]) -> Result<CompactReady, Malformed> {
        let record: &CompactReadyRecord = exact(payload)?;
        reserved(&record.reserved)?;
        match record.at_once <= AT_ONCE_MAX {
            true => Ok(CompactReady { at_once: record.at_once }),
            false => Err(Malformed::Count),
        }
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(&CompactReadyRecord { at_once: self.at_once, reserved: [0; 7] });
    }
}

/// Sample values for the golden test vectors.
#[cfg(test)]
impl CompactReady {
    pub(in crate::format::wire) fn sample() -> CompactReady {
        CompactReady { at_once: 2 }
    }
}
