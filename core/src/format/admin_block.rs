//! The admin block: the list of bad data, the last scrub, and the schedule of the snapshots.
//!
//! Its copies have fixed addresses that older programs never read. So it needs neither a feature of
//! the volume nor free space.
//!
//! # Invariants
//!
//! * Each quorum slot has two copies, which only its own server writes. The valid one with the
//!   highest (`term`, `seq`) counts, so a deposed leader's late write replaces nothing.

use super::bad_data::{BadRangeRecord, BadRanges, ENTRIES_MAX};
use super::block::{self, BlockHeader, ExpectedHeader, Magic, Volume};
use super::layout::ADMIN_BLKNOS;
use super::quorum::Slot;
use super::snapshots::ScheduleRecord;
use super::{Block, BlockNo, Term};
use crate::{mutant, record};
use zerocopy::FromBytes;
use zerocopy::little_endian::{U32, U64};

record! {
    /// One copy of the admin block.
    pub struct AdminBlock [4096] {
        /// `magic` is `ORbd`; `seq` counts the versions.
        header: BlockHeader,
        /// The highest term in which it was written.
        term: U64,
        /// The end of the last complete scrub, in milliseconds since the Unix epoch; 0 if unknown.
        scrubbed_ms: U64,
        /// The number of entries.
        count: U32,
        /// The time of the last deletion of a snapshot, in seconds since 1970.
        deleted_s: U32,
        /// Zero.
        reserved: [u8; 8],
        /// The entries of the list of bad data, then zeroes.
        entries: [BadRangeRecord; ENTRIES_MAX],
        /// The schedule of the snapshots.
        schedule: ScheduleRecord,
    }
}

/// The blocks that a slot's server writes, in that order.
#[must_use]
pub fn copies(slot: Slot) -> [BlockNo; 2] {
    ADMIN_BLKNOS.map(|first| slot.blkno(first))
}

/// A version of the admin block. The default is that of a volume which has never had one.
#[derive(Debug, Clone, Default)]
pub struct AdminState {
    /// The list of bad data.
    pub ranges: BadRanges,
    /// The end of the last complete scrub, in milliseconds since the Unix epoch; 0 if unknown.
    pub scrubbed_ms: u64,
    /// The time of the last deletion of a snapshot, in seconds since 1970.
    pub deleted_s: u32,
    /// The schedule of the snapshots.
    pub schedule: ScheduleRecord,
    /// Its `term` and `seq`.
    rank: (u64, u64),
}

impl AdminState {
    /// Takes the version in a block that was read from `blkno`, if that is valid and newer.
    pub fn keep_if_newer(&mut self, block: &Block, volume: &Volume, blkno: BlockNo) {
        let expected = ExpectedHeader { magic: Magic::Admin, blkno, seq: None };
        let fields = AdminBlock::ref_from_bytes(&block.0).expect("it has the size of a block");
        let rank = (fields.term.get(), fields.header.seq.get());
        let is_newer = rank > self.rank;
        mutant!(OlderBadDataListKept => let is_newer = self.rank == (0, 0));
        if is_newer && block::open(block, volume, &expected).is_ok() {
            (self.rank, self.scrubbed_ms) = (rank, fields.scrubbed_ms.get());
            (self.deleted_s, self.schedule) = (fields.deleted_s.get(), fields.schedule);
            self.ranges.load(&fields.entries[..ENTRIES_MAX.min(fields.count.get() as usize)]);
        }
    }

    /// Makes it a new version, which the leader of this term is about to write.
    pub fn advance(&mut self, term: Term) {
        self.rank = (self.rank.0.max(U64::from(term).get()), self.rank.1.saturating_add(1));
    }

    /// Seals it into the block that is to be written at `blkno`.
    pub fn seal(&self, block: &mut Block, volume: &Volume, blkno: BlockNo) {
        block.0.fill(0);
        let fields = AdminBlock::mut_from_bytes(&mut block.0).expect("it has the size of a block");
        (fields.term, fields.count) = (self.rank.0.into(), (self.ranges.all().len() as u32).into());
        (fields.scrubbed_ms, fields.deleted_s) = (self.scrubbed_ms.into(), self.deleted_s.into());
        fields.schedule = self.schedule;
        for (record, range) in fields.entries.iter_mut().zip(self.ranges.all()) {
            *record = range.emit();
        }
        block::seal(block, volume, Magic::Admin, blkno, self.rank.1);
    }
}
