//! Takes a repair back, with the old contents in its undo file.
//!
//! A revert of a volume that was used since would mix two states. The blocks that show such a use
//! may be lost, so the absence of a newer root proves nothing. The device must instead be in a
//! state that only this repair, or its revert, passes through.
//!
//! # Invariants
//!
//! Nothing is written unless all of this holds:
//!
//! * Each sector of each block in the file has its old or its new contents, or the block was
//!   unreadable and still is.
//! * The stages before the last one that is begun are complete.
//! * The other blocks of the rings are blank, as the repair found them.
//! * The reserves of the new root hold no node of a later commit.
//! * The old contents include a valid super block.
//!
//! The stages are restored in reverse, so the blocks that the new root refers to change only after
//! that root is gone.

use super::context::{Context, Disk};
use super::error::Error;
use super::fixed::find_super;
use super::holdings::reserves;
use super::operations::with_retries;
use super::options::{Meter, Phase, Progress};
use super::overlay::{Overlay, Stage, Version};
use super::publish::restore;
use super::scan::scan;
use crate::read::device::{Device, UNREADABLE, read_each, read_one};
use outrider_core::format::layout::{SUPER_BLKNO, spare_blkno};
use outrider_core::format::root::Root;
use outrider_core::format::super_block::{Super, Unverified};
use outrider_core::format::{Block, BlockNo};
use outrider_core::mutant;
use std::collections::BTreeSet;

/// The unit in which a write may be torn.
const SECTOR_BYTES: usize = 512;

/// What the device has in a block of the undo file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Found {
    /// The old contents, which equal the new ones.
    Same,
    Old,
    Torn,
    New,
    /// It was unreadable and still is, whether or not the repair has written it.
    Unknown,
}

/// Puts back the old contents from an undo file. The repair, or an earlier revert, may have been
/// interrupted. Returns the blocks that the repair could not read. They get contents that count as
/// corrupt.
pub fn revert(
    device: &mut dyn Device,
    undo: &mut Overlay<'_>,
    progress: &mut dyn FnMut(Progress),
) -> Result<Vec<BlockNo>, Error> {
    with_retries(device, progress, |device, meter| {
        let repaired = repaired_super(device, undo)?;
        mutant!(RevertWithoutProof => {
            return restore(device, undo, &Stage::ALL, &|_| false, meter).map(|_| Vec::new());
        });
        check_rings(device, undo, &repaired)?;
        let unchanged = compare(device, undo, meter)?;
        check_reserves(device, undo, &repaired, meter)?;
        // A block that the repair failed to write may fail again.
        unchanged.into_iter().for_each(|blkno| undo.remove(blkno));
        let mut unknown = Vec::new();
        for blkno in undo.blocks().collect::<Vec<_>>() {
            unknown.extend((saved(undo, blkno, Version::Old)?.0 == UNREADABLE.0).then_some(blkno));
        }
        let was_unreadable = |blkno: &BlockNo| unknown.binary_search(blkno).is_ok();
        let still_bad = restore(device, undo, &Stage::ALL, &was_unreadable, meter)?;
        still_bad.map_or(Ok(unknown), |blkno| Err(Error::StillBad(blkno)))
    })
}

fn saved(undo: &mut Overlay<'_>, blkno: BlockNo, version: Version) -> Result<Box<Block>, Error> {
    let mut block = Box::new(Block::ZERO);
    undo.read_version(blkno, version, &mut block)?.then_some(block).ok_or(Error::BadUndoFile)
}

/// The super block that the repair wrote, if the file is one for this volume.
fn repaired_super(device: &mut Disk<'_>, undo: &mut Overlay<'_>) -> Result<Super, Error> {
    if !undo.has_old() {
        return Err(Error::BadUndoFile);
    }
    let current = find_super(device).map_err(|error| match device.unreadable().first() {
        Some(blkno) => Error::Unproven(*blkno),
        None => error,
    })?;
    let mut verified = |blkno, version| -> Result<Option<Super>, Error> {
        let block = saved(undo, blkno, version)?;
        let volume = Unverified::new(&block).verify(blkno, device.blocks()).ok();
        Ok(volume.filter(|volume| volume.fsid() == current.fsid()))
    };
    let repaired = verified(SUPER_BLKNO, Version::New)?.ok_or(Error::OtherVolume)?;
    let spare = verified(spare_blkno(repaired.blocks()), Version::Old)?;
    verified(SUPER_BLKNO, Version::Old)?.or(spare).map(|_| repaired).ok_or(Error::UndoLacksSuper)
}

/// Fails unless the blocks of the rings that the repair did not write are blank.
fn check_rings(device: &mut Disk<'_>, undo: &Overlay<'_>, volume: &Super) -> Result<(), Error> {
    let written: BTreeSet<BlockNo> = undo.blocks().collect();
    for blkno in volume.root_blknos().filter(|blkno| !written.contains(blkno)) {
        if read_one(device, blkno).map_err(|_| Error::Unproven(blkno))?.0 != Block::ZERO.0 {
            return Err(Error::Changed(blkno));
        }
    }
    Ok(())
}

/// Fails unless the device is at some point of the repair. Returns the blocks that have their old
/// contents.
fn compare(
    device: &mut Disk<'_>,
    undo: &mut Overlay<'_>,
    meter: &mut Meter<'_>,
) -> Result<Vec<BlockNo>, Error> {
    meter.begin(Phase::Compare, undo.len());
    // A block that the repair would have written before it began another stage.
    let (mut skipped, mut unchanged) = (None, Vec::new());
    for stage in Stage::ALL {
        let found = read_stage(device, undo, stage, meter)?;
        let first = |wanted: &[Found]| {
            found.iter().find(|(_, it)| wanted.contains(it)).map(|(blkno, _)| *blkno)
        };
        if let Some(blkno) = skipped.filter(|_| first(&[Found::Torn, Found::New]).is_some()) {
            return Err(Error::Changed(blkno));
        }
        // One copy of the root publishes the repair.
        if stage.is_required()
            || stage == Stage::Root && first(&[Found::New, Found::Unknown]).is_none()
        {
            skipped = skipped.or(first(&[Found::Old, Found::Torn]));
        }
        let old = found.iter().filter(|(_, it)| matches!(it, Found::Same | Found::Old));
        unchanged.extend(old.map(|(blkno, _)| *blkno));
    }
    Ok(unchanged)
}

/// Compares the blocks of a stage with both their versions.
fn read_stage(
    device: &mut Disk<'_>,
    undo: &mut Overlay<'_>,
    stage: Stage,
    meter: &mut Meter<'_>,
) -> Result<Vec<(BlockNo, Found)>, Error> {
    let mut all = Vec::new();
    for (start, count) in undo.requests(stage) {
        // An unreadable block equals its old contents if it was unreadable then too.
        let mut blocks = vec![Block::ZERO; count];
        let unreadable = read_each(device, start, &mut blocks);
        for (index, block) in blocks.iter().enumerate() {
            let blkno = start.plus(index as u64);
            let (old, new) = (saved(undo, blkno, Version::Old)?, saved(undo, blkno, Version::New)?);
            let [now, old, new] = [block, &old, &new].map(|it| it.0.as_chunks::<SECTOR_BYTES>().0);
            let is_either = |at: usize| now[at] == old[at] || now[at] == new[at];
            let found = match (now == old, now == new) {
                (true, _) if unreadable.contains(&index) => Found::Unknown,
                (true, true) => Found::Same,
                (true, false) => Found::Old,
                (false, true) => Found::New,
                _ if unreadable.contains(&index) => return Err(Error::Unproven(blkno)),
                _ if (0..now.len()).all(is_either) => Found::Torn,
                _ => return Err(Error::Changed(blkno)),
            };
            all.push((blkno, found));
        }
        meter.advance(count as u64);
    }
    Ok(all)
}

/// Fails if a server has begun a commit on top of the new root. Its nodes outlast the loss of all
/// fixed blocks.
fn check_reserves<'m>(
    device: &mut Disk<'m>,
    undo: &mut Overlay<'_>,
    volume: &Super,
    meter: &mut Meter<'m>,
) -> Result<(), Error> {
    let (blkno, _) = *undo.requests(Stage::Root).first().ok_or(Error::BadUndoFile)?;
    let root = Root::open_copy(&*saved(undo, blkno, Version::New)?, volume, blkno);
    let root = root.map_err(|_| Error::BadUndoFile)?;
    let mut cx = Context { device, meter, volume: *volume, notes: Vec::new() };
    let mut found = scan(&mut cx, &reserves(&root).collect::<Vec<_>>());
    found.retain_commits(|commit| commit > root.commit().0);
    match found.first_node() {
        Some(blkno) => Err(Error::Changed(blkno)),
        None if device.is_down() => Err(Error::Outage),
        None => Ok(()),
    }
}
