//! The search for the volume, and for the addresses of its slots.

use crate::disks::DiskSearch;
use crate::machine::clock::MachineClock;
use crate::machine::exit::refuse;
use crate::platform::Platform;
use crate::virtio::Disk;
use outrider_core::arena::Arena;
use outrider_core::format::address::Address;
use outrider_core::format::head::{HEAD_BLKNOS, label, remnant};
use outrider_core::format::layout::{
    MARKER_BLKNO, QUORUM_BLKNO, ROOT_BLKNO, ROOT_PAIRS, SUPER_BLKNO, spare_blkno,
};
use outrider_core::format::marker;
use outrider_core::format::quorum::{SLOTS, Slot, parse};
use outrider_core::format::super_block::{Super, SuperError, Unverified};
use outrider_core::quorum::slot_address;
use outrider_hal::{Block, BlockNo, IoError};

/// The last address of each slot.
pub(super) type Addresses = [Option<Address>; SLOTS];

/// Opens the first disk with an Outrider super block, valid or not. If `slot` is given, only its
/// address is read.
pub(super) fn open(
    platform: &mut Platform,
    slot: Option<Slot>,
    arena: &mut Arena<'static>,
) -> (Disk, Super, Addresses) {
    let mut search = DiskSearch::new(arena);
    let volume = find(&mut search, platform, arena);
    let mut addresses = [None; SLOTS];
    for slot in Slot::ALL.into_iter().filter(|it| slot.is_none_or(|given| given == *it)) {
        let block = search.read(&mut platform.clock, slot.blkno(QUORUM_BLKNO)).ok();
        // The voter reports a block that is unreadable or corrupt.
        let record =
            block.and_then(|block| parse(block, &volume.volume(), QUORUM_BLKNO, slot).ok()?);
        addresses[slot.index()] = slot_address(&volume, slot, record.as_ref());
    }
    let disk = search.finish(platform);
    if disk.is_read_only() {
        refuse!("the disk is read-only; a server needs write access");
    }
    (disk, volume, addresses)
}

fn find(search: &mut DiskSearch, platform: &mut Platform, arena: &mut Arena<'static>) -> Super {
    let (mut examined, mut has_remains, mut unreadable) = (0, false, None);
    while search.select_next(platform, arena) {
        examined += 1;
        let blocks = search.blocks();
        match search.read(&mut platform.clock, SUPER_BLKNO).map(|block| verify(block, blocks)) {
            Ok(Some(volume)) => return volume,
            Ok(None) => has_remains |= find_remains(search, &mut platform.clock),
            Err(IoError::OutOfRange) => {}
            Err(error) => unreadable = Some(error),
        }
    }
    match (unreadable, examined) {
        _ if has_remains => refuse!("the volume's super block is missing; run outrider repair"),
        (Some(error), _) => {
            refuse!("the super block can't be read: {error}; run outrider repair")
        }
        (None, _) if examined == 0 || search.has_skipped() => search.refuse(),
        (None, 1) => refuse!("the disk holds no Outrider volume; see outrider check"),
        (None, disks) => {
            refuse!("none of {disks} disks holds an Outrider volume; see outrider check")
        }
    }
}

/// Whether the disk has a spare super block, a quorum block, a root, or the marker without a
/// foreign label.
fn find_remains(disk: &mut DiskSearch, clock: &mut MachineClock) -> bool {
    let blocks = disk.blocks();
    let mut has = |blkno: BlockNo, test: &dyn Fn(&Block) -> bool| {
        blkno.0 < blocks && disk.read(clock, blkno).is_ok_and(test)
    };
    if HEAD_BLKNOS.into_iter().any(|at| has(at, &|block| label(at, &block.0).is_some())) {
        return false;
    }
    let mut fixed = (QUORUM_BLKNO.0..ROOT_BLKNO.0 + 2 * ROOT_PAIRS).map(BlockNo);
    has(MARKER_BLKNO, &|block| block.0.starts_with(&marker::SECTOR))
        || has(spare_blkno(blocks.max(1)), &|block| Unverified::new(block).has_signature())
        || fixed.any(|at| has(at, &|block| remnant(at, block).is_some()))
}

/// Verifies the super block of a disk of this size. `None` if the disk has none.
fn verify(block: &Block, blocks: u64) -> Option<Super> {
    match Unverified::new(block).verify(SUPER_BLKNO, blocks) {
        Ok(volume) => Some(volume),
        Err(SuperError::NoVolume) => None,
        Err(SuperError::Corrupt(what)) => {
            refuse!("the super block is corrupt ({what}); run outrider repair")
        }
        Err(SuperError::UnknownFeatures(bits)) => {
            refuse!("the volume has features that this server doesn't know: {bits:#x}")
        }
        Err(SuperError::Truncated { volume, device }) => {
            refuse!("the volume has {volume} blocks, and the disk only {device}")
        }
        Err(SuperError::Times { lease_ms, recovery_ms, io_lifetime_ms }) => {
            refuse!(
                "the volume's timeouts are inconsistent: a lease of {lease_ms} ms, a recovery \
                 window of {recovery_ms} ms, {io_lifetime_ms} ms for late I/O"
            )
        }
    }
}
