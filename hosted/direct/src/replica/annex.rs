//! The annex of a replica's state: what it knows about bad data, and what a promotion needs beside
//! the snapshots.
//!
//! A block that was accepted as bad looks like any other: zeros without a checksum read well. So
//! the replica keeps a list of such blocks, and the promoted volume starts with it.
//! `docs/internals/format/replicas.md` has the bytes.
//!
//! | fault in the replica's own list | meaning |
//! |---|---|
//! | `Unreadable` | the source could not read the block, and this is a stand-in |
//! | `Corrupt` | the block fails its checksum |
//! | `Doubtful` | it differs from the source's, or that is unreadable, and no checksum confirms it |
//!
//! # Invariants
//!
//! * An entry leaves only when its blocks are corrected, or no listed snapshot maps them in its
//!   file. A doubtful one stays for as long as further doubts may be unlisted.
//! * No checksum ends a doubt. The source may have computed it from the bytes in question.

use super::items::{Blocks, Mapped, blocks_of};
use outrider_core::crc32c::crc32c_seeded;
use outrider_core::format::admin_block::AdminState;
use outrider_core::format::bad_data::{BadRange, BadRangeRecord, BadRanges, ENTRIES_MAX, Fault};
use outrider_core::format::block::Volume;
use outrider_core::format::key::FileBlock;
use outrider_core::format::replica::AnnexRecord;
use outrider_core::format::snapshots::{Era, ScheduleRecord};
use outrider_core::format::{BlockNo, Ino};
use outrider_core::mutant;
use zerocopy::{FromBytes, IntoBytes};

/// The most bytes of an annex.
pub(super) const BYTES_MAX: usize =
    size_of::<AnnexRecord>() + 2 * ENTRIES_MAX * size_of::<BadRangeRecord>();
const CRC_BYTES: usize = size_of::<u32>();

/// What a source has in its admin block.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SourceAdmin {
    /// The schedule of its snapshots.
    pub schedule: ScheduleRecord,
    /// Its list of bad data.
    pub bad_data: BadRanges,
}

impl From<AdminState> for SourceAdmin {
    fn from(state: AdminState) -> SourceAdmin {
        SourceAdmin { schedule: state.schedule, bad_data: state.ranges }
    }
}

impl SourceAdmin {
    pub(super) fn emit(&self, bytes: &mut Vec<u8>) {
        bytes.extend(self.schedule.as_bytes());
        emit_ranges(&self.bad_data, bytes);
    }

    pub(super) fn parse(bytes: &[u8]) -> Option<SourceAdmin> {
        let (schedule, rest) = ScheduleRecord::read_from_prefix(bytes).ok()?;
        Some(SourceAdmin {
            schedule,
            bad_data: load(<[BadRangeRecord]>::ref_from_bytes(rest).ok()?),
        })
    }

    /// The blocks that it lists. They may read well, and have no checksum that tells otherwise.
    pub(super) fn bad_blocks(&self) -> Blocks {
        mutant!(ReplicaTrustsListedBlocks => return Blocks::new());
        self.bad_data.all().iter().map(blocks_of).filter(|blocks| !blocks.is_empty()).collect()
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Annex {
    pub(super) known_era: Era,
    pub(super) was_passive: bool,
    pub(super) freed_blocks: u64,
    pub(super) trimmed_s: i64,
    pub(super) early_deletion_hour: u32,
    /// The replica's own bad blocks.
    pub(super) own: BadRanges,
    pub(super) source: SourceAdmin,
}

fn emit_ranges(ranges: &BadRanges, bytes: &mut Vec<u8>) {
    for entry in ranges.all() {
        bytes.extend(entry.emit().as_bytes());
    }
}

fn load(records: &[BadRangeRecord]) -> BadRanges {
    let mut ranges = BadRanges::default();
    ranges.load(records);
    ranges
}

impl Annex {
    pub(super) fn emit(&self, volume: &Volume) -> Vec<u8> {
        let [early_deletion_hour @ .., _] = self.early_deletion_hour.to_le_bytes();
        let record = AnnexRecord {
            crc: 0.into(),
            known_era: self.known_era.0.into(),
            own_ranges: (self.own.all().len() as u16).into(),
            source_ranges: (self.source.bad_data.all().len() as u16).into(),
            was_passive: self.was_passive.into(),
            early_deletion_hour,
            freed_blocks: self.freed_blocks.into(),
            trimmed_s: self.trimmed_s.into(),
            schedule: self.source.schedule,
        };
        let mut bytes = record.as_bytes().to_vec();
        emit_ranges(&self.own, &mut bytes);
        emit_ranges(&self.source.bad_data, &mut bytes);

        let crc = crc32c_seeded(volume.crc_seed, &bytes[CRC_BYTES..]);
        bytes[..CRC_BYTES].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// The annex at the start of these bytes, and its length.
    pub(super) fn parse(bytes: &[u8], volume: &Volume) -> Option<(Annex, usize)> {
        let (record, rest) = AnnexRecord::read_from_prefix(bytes).ok()?;
        let take = |bytes, count: u16| {
            <[BadRangeRecord]>::ref_from_prefix_with_elems(bytes, count.into()).ok()
        };
        let (own, rest) = take(rest, record.own_ranges.get())?;
        let (of_source, rest) = take(rest, record.source_ranges.get())?;

        let len = bytes.len() - rest.len();
        let [low, middle, high] = record.early_deletion_hour;
        let annex = Annex {
            early_deletion_hour: u32::from_le_bytes([low, middle, high, 0]),
            known_era: Era(record.known_era.get()),
            was_passive: record.was_passive != 0,
            freed_blocks: record.freed_blocks.get(),
            trimmed_s: record.trimmed_s.get(),
            own: load(own),
            source: SourceAdmin { schedule: record.schedule, bad_data: load(of_source) },
        };
        (record.crc == crc32c_seeded(volume.crc_seed, &bytes[CRC_BYTES..len]))
            .then_some((annex, len))
    }

    /// Records bad blocks of a file.
    pub(super) fn add(&mut self, mapped: &Mapped, fault: Fault) {
        let new = mapped.as_bad(fault);
        self.own.insert(new);

        // A checksum finds a corrupt range again, but nothing would recall the doubt.
        if fault == Fault::Doubtful && !self.is_doubted(Some(new.ino), new.blkno.0) {
            let is_full = self.own.all().contains(&BadRange::MORE_FILES);
            let corrupt = || self.own.all().iter().filter(|entry| entry.fault == Fault::Corrupt);
            let of_file = corrupt().find(|entry| entry.ino == new.ino);
            if let Some(displaced) = of_file.or(corrupt().next().filter(|_| is_full)).copied() {
                self.own.remove(&displaced);
                self.own.insert(new);
            }
        }
    }

    /// Whether a block is listed as one that differs without a verdict.
    pub(super) fn lists_doubt(&self, blkno: u64) -> bool {
        mutant!(DoubtYieldsToChecksum => return false);
        let has_it = |entry: &BadRange| blocks_of(entry).contains(&blkno);
        self.own.all().iter().any(|entry| entry.fault == Fault::Doubtful && has_it(entry))
    }

    /// Whether a block of a listed snapshot may be such a one, perhaps without room in the list.
    /// `ino` is its file, if that is known.
    pub(super) fn is_doubted(&self, ino: Option<Ino>, blkno: u64) -> bool {
        let is_full = self.own.all().contains(&BadRange::MORE_FILES);
        let may_cover = |entry: &BadRange| {
            is_full || entry.fault == Fault::More && ino.is_none_or(|ino| ino == entry.ino)
        };
        self.lists_doubt(blkno) || self.own.doubtful().all().iter().any(may_cover)
    }

    /// Removes the entries other than those whose blocks are still `mapped`.
    pub(super) fn retain(&mut self, mapped: &[BadRange]) {
        let is_full = self.own.all().contains(&BadRange::MORE_FILES);
        let has_more =
            |ino| mapped.iter().any(|entry| entry.fault == Fault::More && entry.ino == ino);

        for entry in self.own.clone().all() {
            let shows_doubt = entry.fault == Fault::Doubtful && (is_full || has_more(entry.ino));
            if *entry != BadRange::MORE_FILES && !mapped.contains(entry) && !shows_doubt {
                self.own.remove(entry);
            }
        }
    }

    /// Forgets that ranges have found no room, unless any that have are left.
    pub(super) fn forget_overflow(&mut self) {
        if self.own.all().iter().all(|entry| entry.fault == Fault::More) {
            self.own = BadRanges::default();
        }
    }

    /// Takes these blocks out of the entries whose fault `is_meant`.
    pub(super) fn forget(&mut self, blocks: &Blocks, is_meant: impl Fn(Fault) -> bool) {
        for entry in std::mem::take(&mut self.own).all() {
            if entry.fault == Fault::More || !is_meant(entry.fault) {
                self.own.insert(*entry);
                continue;
            }

            for left in blocks.gaps(&blocks_of(entry)) {
                let first = FileBlock(entry.first.0 + (left.start - entry.blkno.0));
                let blocks = (left.end - left.start) as u32;
                self.own.insert(BadRange { first, blkno: BlockNo(left.start), blocks, ..*entry });
            }
        }
    }

    /// Whether the replica has only a stand-in for this block.
    pub(super) fn is_stand_in(&self, blkno: u64) -> bool {
        let has_it = |entry: &BadRange| blocks_of(entry).contains(&blkno);
        self.own.all().iter().any(|entry| entry.fault == Fault::Unreadable && has_it(entry))
    }

    /// Whether the replica's own list cannot tell that its copy of this block of a file is good.
    pub(super) fn may_be_bad(&self, ino: Ino, blkno: u64) -> bool {
        let covers = |entry: &BadRange| match entry.fault {
            Fault::More => entry.ino == ino || *entry == BadRange::MORE_FILES,
            Fault::Corrupt | Fault::Unreadable | Fault::Doubtful => {
                blocks_of(entry).contains(&blkno)
            }
        };
        self.own.all().iter().any(covers)
    }

    /// The list of a volume with the replica's blocks. Of the source's entries only the doubtful
    /// ones count: an update has verified or recorded all other blocks.
    pub(super) fn bad_data(&self) -> BadRanges {
        let mut all = BadRanges::default();
        for entry in self.own.all() {
            let fault =
                if entry.fault == Fault::Unreadable { Fault::Doubtful } else { entry.fault };
            all.insert(BadRange { fault, ..*entry });
        }

        for entry in self.source.bad_data.doubtful().all() {
            all.insert(*entry);
        }
        all
    }
}
