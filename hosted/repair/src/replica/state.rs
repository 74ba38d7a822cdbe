//! The state of a replica, and its two copies on the device.
//!
//! # Invariants
//!
//! * All earlier writes are durable before a copy is written.
//! * Each change writes both copies, so a bad block cannot revive a list whose blocks were reused.
//!   The copy that was read is written last, because the other may be torn or outdated.

use super::disk::Disk;
use super::error::Error;
use super::message::parse_snapshots;
use crate::device::read_each;
use outrider_core::crc32c::crc32c_seeded;
use outrider_core::format::block::Volume;
use outrider_core::format::replica::{
    ReplicaRecord, STATE_BLKNOS, STATE_BLOCKS, STATE_MAGIC, UpdateRecord,
};
use outrider_core::format::snapshots::{SNAPSHOTS_MAX, Snapshot, SnapshotRecord};
use outrider_core::format::{BLOCK_BYTES, Block};
use outrider_core::mutant;
use zerocopy::{FromBytes, FromZeros, IntoBytes};

const CRC_BYTES: usize = size_of::<u32>();

const _: () = assert!(
    size_of::<ReplicaRecord>() + 2 * SNAPSHOTS_MAX * size_of::<SnapshotRecord>()
        <= STATE_BLOCKS as usize * BLOCK_BYTES
);

/// What a replica has, and what was last done to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct State {
    pub(super) record: ReplicaRecord,
    pub(super) listed: Vec<Snapshot>,
    pub(super) pending: Vec<Snapshot>,
    /// The index of the copy that was read.
    copy: usize,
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
        let (listed, pending) = (Vec::new(), Vec::new());
        State { record: ReplicaRecord::new_zeroed(), listed, pending, copy: 1 }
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
        Some(text(&self.record.error)).filter(|it| !it.is_empty())
    }

    /// The name of the host that updates the replica.
    #[must_use]
    pub fn owner_name(&self) -> String {
        text(&self.record.owner_name)
    }

    /// Begins an update to these snapshots, or ends one.
    pub(super) fn set_pending(&mut self, pending: Vec<Snapshot>) {
        (self.pending, self.record.update) = (pending, UpdateRecord::new_zeroed());
    }

    pub(super) fn load(disk: &Disk<'_>, volume: &Volume) -> Result<State, Error> {
        let (mut newest, mut is_new) = (None::<State>, false);
        for (copy, start) in STATE_BLKNOS.into_iter().enumerate() {
            let mut blocks = vec![Block::ZERO; STATE_BLOCKS as usize];
            read_each(&mut disk.clone(), start, &mut blocks);
            // The first state has one block, and its second copy is written last.
            is_new = blocks[0].0 == Block::ZERO.0;
            let bytes = Vec::from_iter(blocks.iter().map(|block| &block.0[..])).concat();
            let found = State::parse(&bytes, volume, copy);
            newest = newest.into_iter().chain(found).max_by_key(|it| it.record.seq.get());
        }
        newest.or(is_new.then(State::empty)).ok_or(Error::LostState)
    }

    fn parse(bytes: &[u8], volume: &Volume, copy: usize) -> Option<State> {
        let (record, rest) = ReplicaRecord::read_from_prefix(bytes).ok()?;
        let [listed, pending] = [record.listed, record.pending].map(|it| usize::from(it.get()));
        let (listed, rest) = <[SnapshotRecord]>::ref_from_prefix_with_elems(rest, listed).ok()?;
        let (pending, rest) = <[SnapshotRecord]>::ref_from_prefix_with_elems(rest, pending).ok()?;
        let crc = crc32c_seeded(volume.crc_seed, &bytes[CRC_BYTES..bytes.len() - rest.len()]);
        if (record.crc.get(), record.magic, record.fsid.get()) != (crc, STATE_MAGIC, volume.fsid) {
            return None;
        }
        let (listed, pending) = (parse_snapshots(listed)?, parse_snapshots(pending)?);
        Some(State { record, listed, pending, copy })
    }

    pub(super) fn store(&mut self, disk: &Disk<'_>, volume: &Volume) -> Result<(), Error> {
        let record = &mut self.record;
        (record.magic, record.fsid) = (STATE_MAGIC, volume.fsid.into());
        record.seq = record.seq.get().saturating_add(1).into();
        record.listed = (self.listed.len() as u16).into();
        record.pending = (self.pending.len() as u16).into();
        let mut bytes = record.as_bytes().to_vec();
        self.listed.iter().chain(&self.pending).for_each(|it| bytes.extend(it.emit().as_bytes()));
        let crc = crc32c_seeded(volume.crc_seed, &bytes[CRC_BYTES..]);
        bytes[..CRC_BYTES].copy_from_slice(&crc.to_le_bytes());
        let mut blocks = vec![Block::ZERO; bytes.len().div_ceil(BLOCK_BYTES)];
        for (block, bytes) in blocks.iter_mut().zip(bytes.chunks(BLOCK_BYTES)) {
            block.0[..bytes.len()].copy_from_slice(bytes);
        }
        let needs_flush = true;
        mutant!(ReplicaStateBeforeFlush => let needs_flush = false);
        if needs_flush {
            disk.sync()?;
        }
        for copy in [1 - self.copy, self.copy] {
            disk.put(STATE_BLKNOS[copy], &blocks)?;
            disk.sync()?;
            // If the next write fails, this copy is the only one.
            self.copy = copy;
            mutant!(ReplicaStateWrittenOnce => break);
        }
        Ok(())
    }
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
