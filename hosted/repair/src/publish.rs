//! Writes an overlay to the device.
//!
//! ```text
//!   usually:  old contents | data | nodes | root | other fixed blocks | spare | super block
//!   closing:  old contents | data | nodes | spare | super block | root | other fixed blocks
//! ```
//!
//! Each `|` is a flush. The old contents go to the undo file.
//!
//! # Invariants
//!
//! * Until the root is durable, only blocks that the old state does not use are written, and the
//!   super blocks if they close the volume. Once it is, the volume is consistent, and a later stage
//!   that fails does not stop the others.
//! * The undo file is durable before the first write to the device.

use crate::context::Disk;
use crate::device::{Device, read_one, write_each};
use crate::error::Error;
use crate::options::{Meter, Phase};
use crate::overlay::{Overlay, Stage, Version};
use outrider_core::format::{Block, BlockNo};
use outrider_core::mutant::{Mutant, is_active};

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
    /// The new root is durable. The result is that of the remaining stages.
    Published(Result<(), Error>),
    /// This block cannot be written, and the old state is still the current one.
    Blocked(BlockNo, Error),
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
    let (mut is_published, mut result) = (false, Ok(()));
    for stage in Stage::ALL {
        for request in overlay.requests(stage) {
            match copy(device, overlay, Version::New, request, meter) {
                Ok(()) => is_published |= stage == Stage::Root,
                Err(error) if device.is_down() => return Err(error.after_writes()),
                Err(Error::Write { blkno, .. })
                    if stage == Stage::Root && has_landed(device, overlay, blkno)? =>
                {
                    is_published = true;
                }
                Err(error @ Error::Write { blkno, .. })
                    if !is_published && stage != Stage::ClosingSpare =>
                {
                    return Ok(Applied::Blocked(blkno, error));
                }
                Err(error @ Error::Write { .. }) => result = result.and(Err(error)),
                Err(error) => return Err(error.after_writes()),
            }
        }
        if !Stage::UNPUBLISHED.contains(&stage) || !is_active(Mutant::RepairRootBeforeFlush) {
            device.flush().map_err(Error::Flush)?;
        }
    }
    Ok(Applied::Published(result))
}

/// Whether a write that reported an error has taken effect all the same.
fn has_landed(
    device: &mut dyn Device,
    overlay: &mut Overlay<'_>,
    blkno: BlockNo,
) -> Result<bool, Error> {
    device.flush().map_err(Error::Flush)?;
    let mut block = Block::ZERO;
    overlay.read(blkno, &mut block).map_err(Error::after_writes)?;
    Ok(read_one(device, blkno).is_ok_and(|found| found.0 == block.0))
}

/// Copies consecutive blocks from the overlay to the device, as far as it takes them.
fn copy(
    device: &mut dyn Device,
    overlay: &mut Overlay<'_>,
    version: Version,
    (start, count): (BlockNo, usize),
    meter: &mut Meter<'_>,
) -> Result<(), Error> {
    let mut blocks = vec![Block::ZERO; count];
    for (index, block) in (0..).zip(&mut blocks) {
        overlay.read_version(start.plus(index), version, block)?;
    }
    meter.advance(count as u64);
    write_each(device, start, &blocks)
}

/// Puts back the old contents of these stages, last first. It skips blocks that cannot be written
/// if `is_tolerant`.
pub(crate) fn restore(
    device: &mut dyn Device,
    overlay: &mut Overlay<'_>,
    stages: &[Stage],
    is_tolerant: bool,
    meter: &mut Meter<'_>,
) -> Result<(), Error> {
    meter.begin(Phase::Write, overlay.len());
    for stage in stages.iter().rev() {
        for request in overlay.requests(*stage) {
            match copy(device, overlay, Version::Old, request, meter) {
                Err(Error::Write { .. }) if is_tolerant => {}
                result => result.map_err(Error::after_writes)?,
            }
        }
        device.flush().map_err(Error::Flush)?;
    }
    Ok(())
}
