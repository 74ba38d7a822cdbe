//! A replica on its device: how it is opened, created and made from a volume, and its fixed blocks.
//!
//! A replica has the layout of a volume, but no server may take it for one. So its super block has
//! a *mark*. The *fixed blocks* are those that no snapshot reaches and that every replica has: the
//! marker, the super block and its copies, the quorum blocks and the mirror ring.
//! `docs/internals/format/replicas.md` has the bytes.
//!
//! # Invariants
//!
//! * The state's blocks are blank or valid before the super block gets the mark.
//! * Once it has been written to, a replica has blank quorum blocks and no root.

use super::annex::SourceAdmin;
use super::disk::{Disk, SIZE_BLKNO};
use super::error::{Error, Files};
use super::items::Items;
use super::message::{Listing, key_hash};
use super::state::{HOUR_S, State, put_text};
use crate::read::device::{Device, read_one};
use crate::repair::block_map::BlockMap;
use outrider_core::format::bad_data::{BadRange, BadRanges, Fault};
use outrider_core::format::extent::Extent;
use outrider_core::format::head::{self, HEAD_BLKNOS};
use outrider_core::format::incident::IncidentList;
use outrider_core::format::layout::{
    FIRST_BLKNO, MARKER_BLKNO, QUORUM_BLKNO, SUPER_BLKNO, spare_blkno,
};
use outrider_core::format::quorum::{self, Slot};
use outrider_core::format::replica::STATE_BLKNOS;
use outrider_core::format::root::{Root, RootBlock};
use outrider_core::format::super_block::{Super, SuperError, Unverified};
use outrider_core::format::{Block, BlockNo, CommitNo, marker};
use outrider_core::mutant;

use std::slice::from_ref;

/// The host that updates a replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Owner {
    /// Its ID.
    pub id: [u8; 16],
    /// Its name, for messages.
    pub name: String,
    /// A random key for the super block. Its change stops the commands of the previous owner.
    pub key: [u8; 32],
}

/// A replica. The caller ensures that nothing else writes its device.
pub struct Replica<'d> {
    pub(super) disk: Disk<'d>,
    /// Its super block, without the mark.
    pub(super) volume: Super,
    pub(super) state: State,
    /// Only the spare super block is valid.
    pub(super) has_bad_super: bool,
}

impl<'d> Replica<'d> {
    /// Reads the super block and the state. `None` if the device is no replica.
    pub fn open(device: &'d mut dyn Device) -> Result<Option<Replica<'d>>, Error> {
        let blocks = device.blocks();
        let disk = Disk::new(device);

        let mut has_answered = false;
        let mut read = |at, own| {
            let block = read_one(&mut disk.clone(), at).map_err(|_| SuperError::NoVolume)?;
            has_answered = true;
            Unverified::new(&block).verify_replica(own, blocks)
        };
        let (volume, has_bad_super) = match read(SUPER_BLKNO, SUPER_BLKNO) {
            Err(SuperError::NoVolume | SuperError::Corrupt(_)) => {
                // The device may be larger than the volume, whose size locates the spare.
                let copy = read(SIZE_BLKNO, SUPER_BLKNO).ok().flatten();
                let spare = spare_blkno(copy.map_or(blocks.max(1), |copy| copy.blocks()));
                (read(spare, spare).ok().flatten(), true)
            }
            found => (found.map_err(crate::Error::Super)?, false),
        };
        if !has_answered && blocks > SIZE_BLKNO.0 {
            return Err(Error::Unreadable);
        }

        let Some(volume) = volume else { return Ok(None) };
        if !volume.is_writable() {
            return Err(crate::Error::ReadOnly.into());
        }

        let label = |blkno| head::label(blkno, &disk.get(Extent::new(blkno, 1))[0].0);
        if let Some(what) = HEAD_BLKNOS.into_iter().find_map(label) {
            return Err(Error::Foreign(what));
        }

        let state = State::load(&disk, &volume)?;
        Ok(Some(Replica { disk, volume, state, has_bad_super }))
    }

    /// Makes a device a replica of this source, without a state. Whatever it held is lost.
    pub fn create(
        device: &'d mut dyn Device,
        source: &Listing,
        owner: &Owner,
    ) -> Result<Replica<'d>, Error> {
        let disk = Disk::new(device);
        let volume = source.volume.with_key(owner.key);
        let mut replica = Replica { disk, volume, state: State::empty(), has_bad_super: false };
        replica.check_source(source)?;
        replica.check_name(source)?;
        replica.make_room(source)?;

        replica.disk.erase_state()?;
        replica.write_ring()?;
        replica.disk.replace(MARKER_BLKNO, &vec![Block::ZERO; HEAD_BLKNOS.len()])?;
        replica.write_super(SUPER_BLKNO)?;
        replica.take_over(owner)?;
        Ok(replica)
    }

    /// Makes the unused volume with this listing, admin block and incidents a replica that has its
    /// snapshots. Its live files are lost. With `may_discard`, a rebase needs no further consent.
    pub fn demote(
        device: &'d mut dyn Device,
        own: &Listing,
        admin: SourceAdmin,
        incidents: &IncidentList,
        owner: &Owner,
        may_discard: bool,
    ) -> Result<Replica<'d>, Error> {
        let disk = Disk::new(device);
        let volume = own.volume.with_key(owner.key);
        let mut state = State::empty();
        state.listed.clone_from(&own.snapshots);
        state.record.source_key = own.key;
        state.record.counters = own.counters;
        state.record.is_final = 1;
        state.record.may_discard = may_discard.into();

        let mut replica = Replica { disk, volume, state, has_bad_super: false };
        replica.state.base().ok_or(Error::NoState)?;
        replica.set_owner(owner);
        // What the device could not read may be readable later, and is no stand-in.
        for entry in admin.bad_data.all().iter().filter(|entry| entry.fault == Fault::Corrupt) {
            replica.state.annex.own.insert(*entry);
        }
        replica.state.annex.source = admin;
        replica.state.findings.set_losses(incidents);

        // Until the super block has the mark, the mirror ring has the volume's roots.
        replica.state.store_near(&replica.disk, &replica.volume)?;
        replica.write_super(SUPER_BLKNO)?;
        replica.write_fixed()?;
        Ok(replica)
    }

    /// The super block, without the mark.
    #[must_use]
    pub fn volume(&self) -> &Super {
        &self.volume
    }

    /// The state.
    #[must_use]
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Whether only the spare super block is valid.
    #[must_use]
    pub fn has_bad_super(&self) -> bool {
        self.has_bad_super
    }

    /// What it offers as the source of another replica.
    #[must_use]
    pub fn listing(&self) -> Listing {
        let record = &self.state.record;
        Listing {
            volume: self.volume.with_key([0; 32]),
            key: record.source_key,
            device_key: key_hash(&self.volume),
            counters: record.counters,
            is_replica: true,
            is_final: record.is_final != 0,
            name: String::new(),
            snapshots: self.state.listed.clone(),
        }
    }

    /// A root for a mount without a server, whose manifest is that of the base.
    #[must_use]
    pub fn root(&self) -> Option<Root> {
        let base = self.state.base()?;
        let counters = &self.state.record.counters;
        let mut fields = RootBlock::empty();
        fields.manifest = base.manifest;
        fields.era = base.era.0.into();
        fields.horizon = base.era.0.into();
        fields.next_ino = counters.next_ino;
        fields.next_seq = counters.next_seq;

        let volume = self.volume.volume();
        let mut block = Block::ZERO;
        let blkno = Root::seal(&fields, &volume, CommitNo(counters.commit.get()), &mut block);
        Root::open(&block, &volume, blkno, self.volume.blocks()).ok()
    }

    /// Records the host that updates it from now on.
    pub fn take_over(&mut self, owner: &Owner) -> Result<(), Error> {
        self.volume = self.volume.with_key(owner.key);
        self.write_fixed()?;
        self.set_owner(owner);
        self.store()
    }

    fn set_owner(&mut self, owner: &Owner) {
        self.state.record.owner = owner.id;
        put_text(&mut self.state.record.owner_name, &owner.name);
    }

    /// Records why an update has failed. The rest of the state stays as it is on the device.
    pub fn record_error(&mut self, what: &str, now_s: i64) -> Result<(), Error> {
        self.state = State::load(&self.disk, &self.volume)?;
        put_text(&mut self.state.record.error, what);
        self.state.record.error_s = now_s.into();
        self.store()
    }

    /// Passes each extent that no listed snapshot reaches to `discard`. An interrupted update
    /// starts again afterwards.
    pub fn trim<E>(
        &mut self,
        discard: &mut dyn FnMut(Extent) -> Result<(), E>,
    ) -> Result<Result<(), E>, Error> {
        let kept = self.used_blocks()?;

        // The blocks that an update has fetched are discarded too, so its progress ends first.
        let pending = self.state.pending.clone();
        let update = self.state.record.update;
        self.state.set_pending(pending);
        mutant!(TrimKeepsCursor => self.state.record.update = update);
        self.store()?;
        Ok(kept.clear_extents(self.area()).try_for_each(discard))
    }

    /// The blocks of the listed snapshots, and the mirror ring.
    pub(super) fn used_blocks(&self) -> Result<BlockMap, Error> {
        let mut used = self.items().reach(&self.state.listed)?;
        if let Some(ring) = self.volume.mirror_ring() {
            used.insert(ring);
        }
        Ok(used)
    }

    /// Records that a clone of its history has been deleted for lack of space.
    pub fn note_early_deletion(&mut self, now_s: i64) -> Result<(), Error> {
        self.state.annex.early_deletion_hour = (now_s / HOUR_S).try_into().unwrap_or(0);
        self.store()
    }

    /// Records that a trim has ended, or cannot be done.
    pub fn note_trim(&mut self, now_s: i64) -> Result<(), Error> {
        self.state.annex.freed_blocks = 0;
        self.state.annex.trimmed_s = now_s;
        self.store()
    }

    /// The listed files with bad data, each in the newest snapshot that has it.
    pub fn bad_files(&self) -> Result<Files, Error> {
        let entries = self.state.annex.bad_data();
        let mut files = Files::default();
        for (entry, snapshot) in self.items().locate(entries.all(), &self.state.listed)? {
            files.add(&snapshot, entry.ino);
        }
        if entries.all().contains(&BadRange::MORE_FILES) {
            files.add_unknown();
        }
        Ok(files)
    }

    /// The data of the listed snapshots that is known to be bad or doubtful.
    #[must_use]
    pub fn bad_data(&self) -> BadRanges {
        self.state.annex.bad_data()
    }

    pub(super) fn items(&self) -> Items<'d> {
        Items::new(self.disk.clone(), &self.volume)
    }

    /// The blocks that snapshots can reach.
    pub(super) fn area(&self) -> Extent {
        Extent::between(FIRST_BLKNO, spare_blkno(self.volume.blocks()))
    }

    pub(super) fn store(&mut self) -> Result<(), Error> {
        self.state.store(&self.disk, &self.volume)
    }

    /// Fails unless the device has the source's size, or can be given it.
    pub(super) fn make_room(&mut self, source: &Listing) -> Result<(), Error> {
        let blocks = source.volume.blocks();
        let has_room = self.disk.blocks() >= blocks || self.disk.grow(blocks).is_ok();
        if has_room { Ok(()) } else { Err(Error::TooSmall(blocks)) }
    }

    /// Takes over the source's super block. The source must have all listed snapshots.
    pub(super) fn follow(&mut self, source: &Listing) -> Result<(), Error> {
        self.make_room(source)?;
        self.volume = source.volume.with_key(self.volume.fields().cluster_key);
        self.write_fixed()
    }

    /// Writes those fixed blocks that are not as a replica has them, except for the state.
    pub(super) fn write_fixed(&mut self) -> Result<(), Error> {
        self.write_super(spare_blkno(self.volume.blocks()))?;
        self.write_super(SUPER_BLKNO)?;
        self.has_bad_super = false;

        let mut blocks = vec![Block::ZERO; FIRST_BLKNO.0 as usize];
        marker::emit(&mut blocks[MARKER_BLKNO.0 as usize]);
        self.volume.seal_replica(&mut blocks[SUPER_BLKNO.0 as usize], SUPER_BLKNO);
        self.volume.seal_replica(&mut blocks[SIZE_BLKNO.0 as usize], SUPER_BLKNO);
        for slot in Slot::ALL {
            let block = &mut blocks[slot.blkno(QUORUM_BLKNO).0 as usize];
            quorum::emit_blank(block, &self.volume.volume(), QUORUM_BLKNO, slot);
        }

        self.disk.replace(BlockNo(0), &blocks[..STATE_BLKNOS[0].0 as usize])?;
        self.disk.replace(SIZE_BLKNO, &blocks[SIZE_BLKNO.0 as usize..])?;
        self.write_ring()
    }

    /// Leaves only the far copy of the state in the mirror ring.
    fn write_ring(&self) -> Result<(), Error> {
        let Some(ring) = self.volume.mirror_ring() else { return Ok(()) };
        let mut blocks = self.state.stored_blocks();
        blocks.resize(ring.len() as usize, Block::ZERO);
        self.disk.replace(ring.start(), &blocks)
    }

    fn write_super(&self, blkno: BlockNo) -> Result<(), Error> {
        let mut block = Block::ZERO;
        self.volume.seal_replica(&mut block, blkno);
        self.disk.replace(blkno, from_ref(&block))
    }
}
