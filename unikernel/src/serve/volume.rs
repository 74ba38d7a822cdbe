//! The search for the volume, and for the addresses of its slots.

use crate::disks::{DiskName, DiskSearch};
use crate::machine::clock::MachineClock;
use crate::machine::exit::refuse;
use crate::machine::log::{info, warning};
use crate::platform::Platform;
use crate::virtio::Disk;
use outrider_core::arena::Arena;
use outrider_core::format::address::Address;
use outrider_core::format::block::header;
use outrider_core::format::head::{HEAD_BLKNOS, label, remnant};
use outrider_core::format::layout::{
    MARKER_BLKNO, QUORUM_BLKNO, ROOT_BLKNO, ROOT_PAIRS, SUPER_BLKNO, spare_blkno,
};
use outrider_core::format::marker;
use outrider_core::format::quorum::{SLOTS, Slot, parse};
use outrider_core::format::super_block::{Super, SuperError, Unverified};
use outrider_core::quorum::slot_address;
use outrider_hal::{Block, BlockNo, IoError};
use outrider_unikernel::options::VolumeChoice;

/// The last address of each slot.
pub(super) type Addresses = [Option<Address>; SLOTS];

/// Opens the first disk with an Outrider super block, valid or not, or the one that the options
/// choose. If `slot` is given, only its address is read.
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
    let mut chosen: Option<(DiskName, Super)> = None;
    // The disks with a volume that cannot be used, and its id.
    let mut corrupt = heapless::Vec::<(DiskName, u64), 16>::new();
    while search.select_next(platform, arena) {
        examined += 1;
        let (name, blocks, choice) = (search.name(), search.blocks(), &platform.options.volume);
        let read = search.read(&mut platform.clock, SUPER_BLKNO);
        let read = read.map(|block| Unverified::new(block).verify(SUPER_BLKNO, blocks));
        if !matches!(read, Ok(Ok(_)))
            && let Some(fsid) = unverified_fsid(search, &mut platform.clock)
        {
            warning!("disk: {name} has a volume with an unusable super block; see outrider check");
            corrupt.extend((!corrupt.is_full()).then_some((name, fsid)));
        }
        let found = match read {
            Ok(found) => found,
            Err(IoError::OutOfRange) => continue,
            Err(error) => {
                warning!("disk: skipping {name}: {error}");
                unreadable = Some(error);
                continue;
            }
        };
        let is_wanted = choice.as_ref().is_none_or(|it| matches(it, name, found.as_ref().ok()));
        match (&chosen, &found) {
            (None, _) if is_wanted => {
                chosen = usable(found).map(|volume| (name, volume));
                has_remains |= chosen.is_none() && find_remains(search, &mut platform.clock);
            }
            (Some((first, volume)), Ok(other)) if other.fsid() == volume.fsid() && is_wanted => {
                refuse!(
                    "the disks {first} and {name} hold the same volume; detach the copy, or choose \
                     with volume={first} or volume={name}"
                );
            }
            (_, Ok(other)) => {
                info!(
                    "disk: not using the volume {:?}; volume={name} would choose it",
                    other.label()
                );
            }
            (_, Err(_)) => {}
        }
        if is_wanted && matches!(choice, Some(VolumeChoice::Disk(_))) {
            break;
        }
    }
    if let Some((name, volume)) = chosen {
        if !matches!(platform.options.volume, Some(VolumeChoice::Disk(_)))
            && let Some((other, _)) = corrupt.iter().find(|(_, fsid)| *fsid == volume.fsid())
        {
            refuse!(
                "the disk {name} may be a copy of the corrupt volume on {other}; detach the copy \
                 and run outrider repair, or choose with volume={name}"
            );
        }
        search.select(name, &mut platform.clock, arena);
        return volume;
    }
    match (unreadable, examined) {
        (_, 1..) if platform.options.volume.is_some() => {
            refuse!("no disk has a volume that matches volume=; the lines above list those found")
        }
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

fn matches(choice: &VolumeChoice, name: DiskName, volume: Option<&Super>) -> bool {
    match choice {
        VolumeChoice::Disk(given) => {
            heapless::format!(32; "{name}").is_ok_and(|name| name.eq_ignore_ascii_case(given))
        }
        VolumeChoice::Label(label) => volume.is_some_and(|volume| label == volume.label()),
        VolumeChoice::Uuid(uuid) => volume.is_some_and(|volume| volume.fields().uuid == *uuid),
    }
}

/// The id in the header of a quorum block or of either super block.
fn unverified_fsid(disk: &mut DiskSearch, clock: &mut MachineClock) -> Option<u64> {
    let blocks = disk.blocks();
    let blknos = [QUORUM_BLKNO, spare_blkno(blocks.max(1)), SUPER_BLKNO];
    blknos.into_iter().filter(|at| at.0 < blocks).find_map(|at| {
        let block = disk.read(clock, at).ok()?;
        let is_ours = remnant(at, block).is_some() || Unverified::new(block).has_signature();
        is_ours.then(|| header(block).fsid.get())
    })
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
    has(MARKER_BLKNO, &marker::is_in)
        || has(spare_blkno(blocks.max(1)), &|block| Unverified::new(block).has_signature())
        || fixed.any(|at| has(at, &|block| remnant(at, block).is_some()))
}

/// Exits if a super block cannot be used. `None` if the disk has none.
fn usable(found: Result<Super, SuperError>) -> Option<Super> {
    match found {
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
