//! The state of a replica, and its copies on the device.
//!
//! The *state* says which snapshots the replica has, and how far an update has come. Without it,
//! nothing leads to the replica's blocks. `docs/internals/format/replicas.md` has the bytes.
//!
//! Two copies lie in the first MiB. A third is in the mirror ring, far from them, because tools
//! that overwrite a device by mistake overwrite its start.
//!
//! # Invariants
//!
//! * All earlier writes are durable before a copy is written.
//! * The far copy counts only if neither of the others is valid.
//! * Each change writes all copies, so a bad block cannot revive a list whose blocks were reused.
//!   The copy that was read is written last, because the other may be torn or outdated.

use super::annex::{self, Annex, SourceAdmin};
use super::disk::Disk;
use super::error::Error;
use super::findings::Findings;
use super::message::parse_snapshots;
use crate::read::device::read_each;
use outrider_core::crc32c::crc32c_seeded;
use outrider_core::format::block::Volume;
use outrider_core::format::extent::Extent;
use outrider_core::format::incident::IncidentList;
use outrider_core::format::replica::{
    FindingsRecord, ReplicaRecord, STATE_BLKNOS, STATE_BLOCKS, STATE_MAGIC, UpdateRecord,
};
use outrider_core::format::snapshots::{Era, SNAPSHOTS_MAX, Snapshot, SnapshotRecord};
use outrider_core::format::super_block::Super;
use outrider_core::format::{BLOCK_BYTES, Block, BlockNo};
use outrider_core::mutant;
use zerocopy::{FromBytes, FromZeros, IntoBytes};

const CRC_BYTES: usize = size_of::<u32>();
pub(super) const HOUR_S: i64 = 3600;
const TRIM_INTERVAL_S: u64 = 24 * 3600;

const _: () = assert!(
    size_of::<ReplicaRecord>()
        + 2 * SNAPSHOTS_MAX * size_of::<SnapshotRecord>()
        + annex::BYTES_MAX
        + size_of::<FindingsRecord>()
        <= STATE_BLOCKS as usize * BLOCK_BYTES
);

/// What a replica has, and what was last done to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct State {
    pub(super) record: ReplicaRecord,
    pub(super) listed: Vec<Snapshot>,
    pub(super) pending: Vec<Snapshot>,
    pub(super) annex: Annex,
    pub(super) findings: Findings,
    /// The index of the copy that was read.
    copy: usize,
    /// The bytes of a copy, as they were last read or written.
    stored: Vec<u8>,
}

impl State {
    /// The blocks that were found to differ from the source's, until a complete comparison has
    /// shown that they no longer do.
    #[must_use]
    pub fn differing_blocks(&self) -> u64 {
        self.record.verify.differing.get().max(self.record.verify.differed.get())
    }

    /// Whether a user's hold on a listed snapshot was in force at the time of the base.
    #[must_use]
    pub fn is_held(&self, snapshot: &Snapshot) -> bool {
        let is_later = |base: &Snapshot| i64::from(snapshot.spec.hold_until_s) > base.spec.time_s;
        snapshot.spec.replica().is_none() && self.base().is_some_and(is_later)
    }

    /// The state of a replica before its first update.
    pub(super) fn empty() -> State {
        State {
            record: ReplicaRecord::new_zeroed(),
            listed: Vec::new(),
            pending: Vec::new(),
            annex: Annex::default(),
            findings: Findings::default(),
            copy: 1,
            stored: Vec::new(),
        }
    }

    /// The fields other than the snapshots.
    #[must_use]
    pub fn record(&self) -> &ReplicaRecord {
        &self.record
    }

    /// The complete snapshots, oldest first.
    #[must_use]
    pub fn listed(&self) -> &[Snapshot] {
        &self.listed
    }

    /// The snapshots that an update has begun to fetch.
    #[must_use]
    pub fn pending(&self) -> &[Snapshot] {
        &self.pending
    }

    /// The newest complete snapshot.
    #[must_use]
    pub fn base(&self) -> Option<&Snapshot> {
        self.listed.last()
    }

    /// Why the last update has failed, if it has.
    #[must_use]
    pub fn last_error(&self) -> Option<String> {
        Some(text(&self.record.error)).filter(|error| !error.is_empty())
    }

    /// The name of the host that updates the replica.
    #[must_use]
    pub fn owner_name(&self) -> String {
        text(&self.record.owner_name)
    }

    /// The schedule and the list of bad data that a volume with the replica's blocks would have.
    #[must_use]
    pub fn admin(&self) -> SourceAdmin {
        SourceAdmin { schedule: self.annex.source.schedule, bad_data: self.annex.bad_data() }
    }

    /// The losses in files that the source has listed at the last update.
    #[must_use]
    pub fn losses(&self) -> &IncidentList {
        &self.findings.losses
    }

    /// Whether a thin replica should give space back: files have given up a hundredth of the volume
    /// since the last trim, or a day has passed.
    #[must_use]
    pub fn is_trim_due(&self, volume_blocks: u64, now_s: i64) -> bool {
        self.annex.freed_blocks > volume_blocks / 100
            || now_s.abs_diff(self.annex.trimmed_s) >= TRIM_INTERVAL_S
    }

    /// The start of the hour in which a clone of its history was last deleted for lack of space, in
    /// seconds since 1970. 0 if none was.
    #[must_use]
    pub fn early_deletion_s(&self) -> i64 {
        i64::from(self.annex.early_deletion_hour) * HOUR_S
    }

    /// The blocks of a copy, as the device has them.
    pub(super) fn stored_blocks(&self) -> Vec<Block> {
        let mut blocks = vec![Block::ZERO; self.stored.len().div_ceil(BLOCK_BYTES)];
        for (block, bytes) in blocks.iter_mut().zip(self.stored.chunks(BLOCK_BYTES)) {
            block.0[..bytes.len()].copy_from_slice(bytes);
        }
        blocks
    }

    /// Begins an update to these snapshots, or ends one.
    pub(super) fn set_pending(&mut self, pending: Vec<Snapshot>) {
        self.pending = pending;
        self.record.update = UpdateRecord::new_zeroed();
    }

    /// Reads the newest valid copy. A replica that has never stored one gets the empty state.
    pub(super) fn load(disk: &Disk<'_>, volume: &Super) -> Result<State, Error> {
        let read = |start| read_copy(disk, start);
        let near = STATE_BLKNOS.map(read);
        let valid = (0..2).filter_map(|copy| State::parse(&near[copy], &volume.volume(), copy));
        let newest = valid.max_by_key(|state| state.record.seq.get());

        let far = || State::parse(&read(volume.mirror_ring()?.start()), &volume.volume(), 1);
        // The first state has one block, and its second copy is written last.
        let is_new = near[1][..BLOCK_BYTES] == Block::ZERO.0;
        newest.or_else(far).or_else(|| is_new.then(State::empty)).ok_or(Error::LostState)
    }

    /// Reads all valid copies. They differ if a change was interrupted.
    pub(super) fn load_copies(disk: &Disk<'_>, volume: &Super) -> Vec<State> {
        let starts = STATE_BLKNOS.into_iter().chain(volume.mirror_ring().map(|ring| ring.start()));
        let parse = |start| State::parse(&read_copy(disk, start), &volume.volume(), 1);
        starts.filter_map(parse).collect()
    }

    fn parse(bytes: &[u8], volume: &Volume, copy: usize) -> Option<State> {
        let (record, rest) = ReplicaRecord::read_from_prefix(bytes).ok()?;
        let listed = usize::from(record.listed.get());
        let pending = usize::from(record.pending.get());
        let (listed, rest) = <[SnapshotRecord]>::ref_from_prefix_with_elems(rest, listed).ok()?;
        let (pending, rest) = <[SnapshotRecord]>::ref_from_prefix_with_elems(rest, pending).ok()?;

        let crc = crc32c_seeded(volume.crc_seed, &bytes[CRC_BYTES..bytes.len() - rest.len()]);
        if (record.crc.get(), record.magic, record.fsid.get()) != (crc, STATE_MAGIC, volume.fsid) {
            return None;
        }
        let listed = parse_snapshots(listed)?;
        let pending = parse_snapshots(pending)?;

        let (annex, annex_len) = if record.annex_seq == record.seq.get() as u32 {
            Annex::parse(rest, volume)?
        } else {
            // The state has no annex. Only the listing of a snapshot sets the counters.
            let known_era = Era(record.counters.era.get().try_into().unwrap_or(u32::MAX));
            (Annex { known_era, ..Annex::default() }, 0)
        };
        let mut len = bytes.len() - rest.len() + annex_len;
        let mut findings = Findings::default();
        if record.findings_seq == findings_seq(record.seq.get()) {
            findings = Findings::parse(&bytes[len..], volume)?;
            len += size_of::<FindingsRecord>();
        }

        let stored = bytes[..len].to_vec();
        Some(State { record, listed, pending, annex, findings, copy, stored })
    }

    pub(super) fn store(&mut self, disk: &Disk<'_>, volume: &Super) -> Result<(), Error> {
        self.write(disk, &volume.volume(), volume.mirror_ring())
    }

    /// Stores all but the far copy.
    pub(super) fn store_near(&mut self, disk: &Disk<'_>, volume: &Super) -> Result<(), Error> {
        self.write(disk, &volume.volume(), None)
    }

    fn write(
        &mut self,
        disk: &Disk<'_>,
        volume: &Volume,
        far: Option<Extent>,
    ) -> Result<(), Error> {
        if let Some(base) = self.listed.last() {
            self.annex.known_era = self.annex.known_era.max(base.era);
        }

        let record = &mut self.record;
        record.magic = STATE_MAGIC;
        record.fsid = volume.fsid.into();
        record.seq = record.seq.get().saturating_add(1).into();
        record.annex_seq = (record.seq.get() as u32).into();
        let has_findings = self.findings != Findings::default();
        record.findings_seq = if has_findings { findings_seq(record.seq.get()) } else { 0 }.into();
        record.listed = (self.listed.len() as u16).into();
        record.pending = (self.pending.len() as u16).into();

        let mut bytes = record.as_bytes().to_vec();
        for snapshot in self.listed.iter().chain(&self.pending) {
            bytes.extend(snapshot.emit().as_bytes());
        }
        let crc = crc32c_seeded(volume.crc_seed, &bytes[CRC_BYTES..]);
        bytes[..CRC_BYTES].copy_from_slice(&crc.to_le_bytes());
        bytes.extend(self.annex.emit(volume));
        if has_findings {
            bytes.extend(self.findings.emit(volume).as_bytes());
        }
        self.stored = bytes;
        let blocks = self.stored_blocks();

        let needs_flush = true;
        mutant!(ReplicaStateBeforeFlush => let needs_flush = false);
        if needs_flush {
            disk.sync()?;
        }

        let last = self.copy;
        for copy in [1 - last, last] {
            disk.put(STATE_BLKNOS[copy], &blocks)?;
            if copy == last
                && let Some(ring) = far
            {
                disk.put(ring.start(), &blocks)?;
            }
            disk.sync()?;
            // If the next write fails, this copy is the only one.
            self.copy = copy;
            mutant!(ReplicaStateWrittenOnce => break);
        }
        Ok(())
    }
}

/// The mark of a state with this number that has findings. It is never 0.
fn findings_seq(seq: u64) -> u16 {
    (seq % u64::from(u16::MAX)) as u16 + 1
}

fn read_copy(disk: &Disk<'_>, start: BlockNo) -> Vec<u8> {
    let mut blocks = vec![Block::ZERO; STATE_BLOCKS as usize];
    read_each(&mut disk.clone(), start, &mut blocks);
    Vec::from_iter(blocks.iter().map(|block| &block.0[..])).concat()
}

fn text(field: &[u8]) -> String {
    String::from_utf8_lossy(field).trim_end_matches('\0').to_owned()
}

/// Stores as much of a text as fits in a field.
pub(super) fn put_text(field: &mut [u8], text: &str) {
    let bytes = text.floor_char_boundary(field.len());
    field.fill(0);
    field[..bytes].copy_from_slice(&text.as_bytes()[..bytes]);
}
