//! Writes an overlay to the device.
//!
//! ```text
//!   usually:  old contents | data | nodes | root | other fixed blocks | spare | super block
//!   closing:  old contents | data | nodes | spare | super block | root | other fixed blocks
//! ```
//!
//! Each `|` is a flush, after which the blocks are read back. The old contents go to the undo file.
//!
//! # Invariants
//!
//! * Until the root is durable, only blocks that the old state does not use are written, and the
//!   super blocks if they close the volume. Once it is, the volume is consistent, and a later stage
//!   that fails does not stop the others.
//! * A write counts only once the block has been read back. A root that fails this is taken back,
//!   unless its copy in the other ring passes.
//! * The undo file is durable before the first write to the device.

use super::context::Disk;
use super::error::Error;
use super::options::{Meter, Phase};
use super::overlay::{Overlay, Stage, Version};
use crate::read::device::{Device, REQUEST_BLOCKS, read_each, write_each};
use outrider_core::format::layout::FIRST_BLKNO;
use outrider_core::format::{Block, BlockNo};
use outrider_core::mutant;
use outrider_hal::IoError;
use std::collections::{BTreeMap, BTreeSet};
use std::slice::from_ref;

/// Whether the old contents of the blocks are saved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Undo {
    /// They are saved in the overlay's store, which becomes an undo file.
    Save,
    /// They are not.
    Skip,
}

/// How far the writing of an overlay got.
pub(crate) enum Applied {
    /// The new root is durable. The result is that of the remaining writes: the first block that
    /// cannot be read back, if any.
    Published(Result<Option<BlockNo>, Error>),
    /// These blocks cannot be used, and the old state is still the current one.
    Blocked(Vec<BlockNo>, Error),
}

/// The blocks of a stage that have failed.
#[derive(Default)]
struct Failures {
    unwritten: BTreeMap<BlockNo, IoError>,
    /// Those that were written without an error, and cannot be read back.
    unread: BTreeSet<BlockNo>,
}

impl Failures {
    fn write_error(&self) -> Option<Error> {
        let (blkno, error) = self.unwritten.first_key_value()?;
        Some(Error::Write { blkno: *blkno, error: *error })
    }

    fn error(&self) -> Option<Error> {
        self.write_error().or(self.unread.first().copied().map(Error::ReadBack))
    }

    fn blocks(&self) -> Vec<BlockNo> {
        self.unwritten.keys().chain(&self.unread).copied().collect()
    }
}

/// Writes a planned overlay to the device. The volume must not have changed since the plan.
pub(crate) fn apply(
    device: &mut Disk<'_>,
    overlay: &mut Overlay<'_>,
    undo: Undo,
    meter: &mut Meter<'_>,
) -> Result<Applied, Error> {
    if undo == Undo::Save {
        overlay.save_old(device, meter)?;
    }
    meter.begin(Phase::Write, overlay.len());
    let (mut write_error, mut still_bad) = (None, None);
    for stage in Stage::ALL {
        let (failures, is_blocked) = match stage {
            Stage::Root => write_root(device, overlay, meter)?,
            _ => (write_stage(device, overlay, stage, Version::New, meter)?, stage.is_required()),
        };
        if let Some(error) = failures.error().filter(|_| is_blocked) {
            return Ok(Applied::Blocked(with_bad_neighbours(device, &failures), error));
        }
        write_error = write_error.or(failures.write_error());
        still_bad = still_bad.or(failures.unread.first().copied());
    }
    Ok(Applied::Published(write_error.map_or(Ok(still_bad), Err)))
}

/// Writes the copies of the root. Returns the failures, and whether it needs another place. Its
/// places then have the old contents again, so that the root cannot take effect later.
fn write_root(
    device: &mut Disk<'_>,
    overlay: &mut Overlay<'_>,
    meter: &mut Meter<'_>,
) -> Result<(Failures, bool), Error> {
    let mut places = Vec::new();
    for (start, count) in overlay.requests(Stage::Root) {
        let mut old = vec![Block::ZERO; count];
        read_each(device, start, &mut old);
        places.extend((start.0..).map(BlockNo).zip(old));
    }
    let mut failures = write_stage(device, overlay, Stage::Root, Version::New, meter)?;
    // A write that reported an error may have taken effect all the same.
    for blkno in failures.unwritten.keys().copied().collect::<Vec<_>>() {
        if device.read_back(blkno, &load(overlay, Version::New, (blkno, 1))?).is_empty() {
            failures.unwritten.remove(&blkno);
        }
    }
    let is_blocked = failures.blocks().len() == places.len()
        || failures.unwritten.keys().any(|blkno| *blkno < FIRST_BLKNO);
    if is_blocked {
        for (blkno, old) in &places {
            if let Err(error) = device.write(*blkno, from_ref(old))
                && (!failures.unwritten.contains_key(blkno) || device.is_down())
            {
                return Err(Error::Write { blkno: *blkno, error });
            }
        }
        device.flush().map_err(Error::Flush)?;
    }
    Ok((failures, is_blocked))
}

/// Writes one version of the blocks of a stage, flushes, and reads them back. New contents that
/// are required end at the first request that fails.
fn write_stage(
    device: &mut Disk<'_>,
    overlay: &mut Overlay<'_>,
    stage: Stage,
    version: Version,
    meter: &mut Meter<'_>,
) -> Result<Failures, Error> {
    let (mut failures, requests) = (Failures::default(), overlay.requests(stage));
    for request in &requests {
        let blocks = load(overlay, version, *request)?;
        failures.unwritten.extend(write_each(device, request.0, &blocks));
        meter.advance(blocks.len() as u64);
        match failures.write_error() {
            Some(error) if device.is_down() => return Err(error),
            Some(_) if version == Version::New && stage.is_required() => return Ok(failures),
            Some(_) | None => {}
        }
    }
    mutant!(RepairRootBeforeFlush
        if version == Version::New && Stage::UNPUBLISHED.contains(&stage) =>
        return Ok(failures)
    );
    device.flush().map_err(Error::Flush)?;
    mutant!(RootBeforeReadBack if version == Version::New && Stage::UNPUBLISHED.contains(&stage) =>
        return Ok(failures)
    );
    for request in requests {
        let unread = device.read_back(request.0, &load(overlay, version, request)?).into_iter();
        failures.unread.extend(unread.filter(|blkno| !failures.unwritten.contains_key(blkno)));
        meter.advance(0);
    }
    if device.is_down() { Err(Error::Outage.after_writes()) } else { Ok(failures) }
}

/// Reads consecutive blocks of the overlay.
fn load(
    overlay: &mut Overlay<'_>,
    version: Version,
    (start, count): (BlockNo, usize),
) -> Result<Vec<Block>, Error> {
    let mut blocks = vec![Block::ZERO; count];
    for (index, block) in (0..).zip(&mut blocks) {
        overlay.read_version(start.plus(index), version, block).map_err(Error::after_writes)?;
    }
    Ok(blocks)
}

/// The failed blocks, and the unreadable ones next to them. Bad sectors come in ranges, and each
/// plan finds only those that it writes.
fn with_bad_neighbours(device: &mut Disk<'_>, failures: &Failures) -> Vec<BlockNo> {
    let (mut bad, end) = (BTreeSet::from_iter(failures.blocks()), device.blocks());
    for blkno in failures.blocks().into_iter().filter(|blkno| *blkno >= FIRST_BLKNO) {
        for direction in [-1, 1] {
            let steps = 1..=REQUEST_BLOCKS.cast_signed();
            for next in steps.map(|step| BlockNo(blkno.0.wrapping_add_signed(step * direction))) {
                let is_inside = (FIRST_BLKNO.0..end).contains(&next.0);
                if !is_inside || bad.contains(&next) || !device.fails_once(next) {
                    break;
                }
                bad.insert(next);
            }
        }
    }
    bad.into_iter().collect()
}

/// Puts back the old contents of these stages, last first. A block that `may_fail` is skipped if it
/// does. Returns the first of the others that cannot be read back.
pub(crate) fn restore(
    device: &mut Disk<'_>,
    overlay: &mut Overlay<'_>,
    stages: &[Stage],
    may_fail: &dyn Fn(&BlockNo) -> bool,
    meter: &mut Meter<'_>,
) -> Result<Option<BlockNo>, Error> {
    meter.begin(Phase::Write, overlay.len());
    let mut still_bad = None;
    for stage in stages.iter().rev() {
        let mut failures = write_stage(device, overlay, *stage, Version::Old, meter)?;
        failures.unwritten.retain(|blkno, _| !may_fail(blkno));
        failures.write_error().map_or(Ok(()), Err)?;
        still_bad = still_bad.or(failures.unread.into_iter().find(|blkno| !may_fail(blkno)));
    }
    Ok(still_bad)
}
