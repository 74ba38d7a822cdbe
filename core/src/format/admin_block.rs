//! The admin block: the list of bad data, the last scrub, and the schedule of the snapshots.
//!
//! It has [two copies for each slot](super::slot_copies).

use super::bad_data::{BadRangeRecord, BadRanges, ENTRIES_MAX};
use super::block::{self, BlockHeader, ExpectedHeader, Magic, Volume};
use super::layout::ADMIN_BLKNOS;
use super::slot_copies::{SlotCopies, Version};
use super::snapshots::ScheduleRecord;
use super::{Block, BlockNo};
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
        /// The end of the last scrub of the metadata, in seconds since 1970; 0 if unknown.
        metadata_scrubbed_s: U32,
        /// Since when a first complete scrub is awaited, in seconds since 1970: the end of the
        /// first scrub of the metadata, or a promotion. 0 if unknown.
        scrub_awaited_s: U32,
        /// The entries of the list of bad data, then zeroes.
        entries: [BadRangeRecord; ENTRIES_MAX],
        /// The schedule of the snapshots.
        schedule: ScheduleRecord,
    }
}

/// A version of the admin block. The default is that of a volume which has never had one.
#[derive(Debug, Clone, Default)]
pub struct AdminState {
    /// The list of bad data.
    pub ranges: BadRanges,
    /// The end of the last complete scrub, in milliseconds since the Unix epoch; 0 if unknown.
    pub scrubbed_ms: u64,
    /// The end of the last scrub of the metadata, in seconds since 1970; 0 if unknown.
    pub metadata_scrubbed_s: u32,
    /// Since when a first complete scrub is awaited, in seconds since 1970; 0 if unknown.
    pub scrub_awaited_s: u32,
    /// The time of the last deletion of a snapshot, in seconds since 1970.
    pub deleted_s: u32,
    /// The schedule of the snapshots.
    pub schedule: ScheduleRecord,
    version: Version,
}

impl SlotCopies for AdminState {
    const BLKNOS: [BlockNo; 2] = ADMIN_BLKNOS;

    fn version_mut(&mut self) -> &mut Version {
        &mut self.version
    }

    fn keep_if_newer(&mut self, block: &Block, volume: &Volume, blkno: BlockNo) {
        let expected = ExpectedHeader { magic: Magic::Admin, blkno, seq: None };
        let fields = AdminBlock::ref_from_bytes(&block.0).expect("it has the size of a block");
        let version = Version { term: fields.term.get(), seq: fields.header.seq.get() };
        let is_newer = version > self.version;
        mutant!(OlderBadDataListKept => let is_newer = self.version == Version::default());

        if is_newer && block::open(block, volume, &expected).is_ok() {
            self.version = version;
            self.scrubbed_ms = fields.scrubbed_ms.get();
            self.metadata_scrubbed_s = fields.metadata_scrubbed_s.get();
            self.scrub_awaited_s = fields.scrub_awaited_s.get();
            self.deleted_s = fields.deleted_s.get();
            self.schedule = fields.schedule;
            self.ranges.load(&fields.entries[..ENTRIES_MAX.min(fields.count.get() as usize)]);
        }
    }

    fn seal(&self, block: &mut Block, volume: &Volume, blkno: BlockNo) {
        block.0.fill(0);
        let fields = AdminBlock::mut_from_bytes(&mut block.0).expect("it has the size of a block");
        fields.term = self.version.term.into();
        fields.scrubbed_ms = self.scrubbed_ms.into();
        fields.metadata_scrubbed_s = self.metadata_scrubbed_s.into();
        fields.scrub_awaited_s = self.scrub_awaited_s.into();
        fields.deleted_s = self.deleted_s.into();
        fields.schedule = self.schedule;

        fields.count = (self.ranges.all().len() as u32).into();
        for (record, range) in fields.entries.iter_mut().zip(self.ranges.all()) {
            *record = range.emit();
        }
        block::seal(block, volume, Magic::Admin, blkno, self.version.seq);
    }
}
