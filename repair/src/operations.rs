//! The operations that start from a device: survey, plan, repair, and enabling redundancy.

use crate::build::Goal;
use crate::context::Context;
use crate::device::Device;
use crate::error::Error;
use crate::fixed::{Fixed, LostRoots, find_super};
use crate::holdings::read_clients;
use crate::options::{Meter, Options, Progress};
use crate::overlay::{Overlay, Stage};
use crate::plan::{Planned, Request};
use crate::publish::{Applied, Undo, restore, try_apply};
use crate::report::Report;
use outrider_core::error::Corruption;
use outrider_core::format::ClientId;
use outrider_core::format::quorum::{SLOTS, SlotRecord};
use outrider_core::format::records::ClientRecord;
use outrider_core::format::super_block::Super;
use std::collections::{BTreeMap, BTreeSet};

/// The number of unwritable blocks at which a device counts as failed.
const UNWRITABLE_MAX: usize = 16;

/// What the caller needs in order to prove that the volume is not in use.
#[derive(Debug, Clone)]
pub struct Survey {
    /// The newer of the valid super block and spare.
    pub volume: Super,
    /// The parsed quorum blocks. An unreadable one counts as having a wrong checksum.
    pub slots: [Result<Option<SlotRecord>, Corruption>; SLOTS],
    /// The clients in the newest root, as far as they are readable.
    pub clients: Vec<(ClientId, ClientRecord)>,
    /// Whether `clients` is known to be complete.
    pub has_all_clients: bool,
}

/// Reads the fixed blocks and the tree of clients.
pub fn survey(device: &mut dyn Device) -> Result<Survey, Error> {
    let (volume, mut ignore) = (find_super(device)?, |_| ());
    let mut cx = Context { device, meter: &mut Meter::new(&mut ignore), volume, notes: Vec::new() };
    let (fixed, mut clients) = (Fixed::read(&mut cx), BTreeMap::new());
    let walked = fixed.root.map(|root| read_clients(&mut cx, &root.fields().clients, &mut clients));
    let has_all_clients =
        walked.is_some_and(|it| it.is_whole()) && fixed.lost_roots(&volume) == LostRoots::None;
    Ok(Survey {
        volume,
        slots: fixed.slots,
        clients: clients.into_iter().collect(),
        has_all_clients,
    })
}

/// Plans a repair into `overlay`, and only reads the device. The overlay stays empty if the volume
/// is clean.
pub fn plan(
    device: &mut dyn Device,
    overlay: &mut Overlay<'_>,
    options: &Options,
    progress: &mut dyn FnMut(Progress),
) -> Result<Report, Error> {
    let request = Request { options, goal: Goal::Repair, unwritable: BTreeSet::new() };
    Ok(request.plan(device, overlay, &mut Meter::new(progress))?.report)
}

/// Plans and applies a repair, and plans again around blocks that cannot be written.
///
/// Unless the volume is clean, `confirm` gets the report and the number of blocks to write before
/// the first write, and again if a later plan has other losses. If it returns false, the result is
/// [`Error::Cancelled`].
pub fn repair(
    device: &mut dyn Device,
    overlay: &mut Overlay<'_>,
    options: &Options,
    undo: Undo,
    confirm: &mut dyn FnMut(&Report, u64) -> bool,
    progress: &mut dyn FnMut(Progress),
) -> Result<Report, Error> {
    let mut request = Request { options, goal: Goal::Repair, unwritable: BTreeSet::new() };
    let mut confirm =
        |report: &Report, blocks| confirm(report, blocks).then_some(()).ok_or(Error::Cancelled);
    let meter = &mut Meter::new(progress);
    Ok(plan_and_apply(device, overlay, &mut request, undo, &mut confirm, meter)?.report)
}

fn plan_and_apply(
    device: &mut dyn Device,
    overlay: &mut Overlay<'_>,
    request: &mut Request<'_>,
    undo: Undo,
    confirm: &mut dyn FnMut(&Report, u64) -> Result<(), Error>,
    meter: &mut Meter<'_>,
) -> Result<Planned, Error> {
    let mut planned = request.plan(device, overlay, meter)?;
    if !overlay.is_empty() {
        confirm(&planned.report, overlay.len())?;
    }
    let mut applied = try_apply(device, overlay, undo, meter)?;
    loop {
        match applied {
            Applied::Published(result) => return result.map(|()| planned),
            Applied::Blocked(blkno, error) => {
                if request.unwritable.len() == UNWRITABLE_MAX || !request.unwritable.insert(blkno) {
                    return Err(error);
                }
                // The next undo file will not have these blocks.
                if undo == Undo::Save {
                    restore(device, overlay, &[Stage::Data, Stage::Nodes], true, meter)?;
                }
                let again = request.plan(device, overlay, meter).map_err(Error::after_writes)?;
                let (old, new) = (&planned.report, &again.report);
                if (&old.files, &old.gaps, old.has_loss())
                    != (&new.files, &new.gaps, new.has_loss())
                {
                    confirm(new, overlay.len()).map_err(Error::after_writes)?;
                }
                planned = again;
                applied = try_apply(device, overlay, undo, meter).map_err(Error::after_writes)?;
            }
        }
    }
}

/// The result of [`enable_redundancy`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Enabled {
    /// Whether the feature was off before.
    pub was_off: bool,
    /// The number of runs that were rewritten with a parity block.
    pub runs_rewritten: u64,
}

/// Enables redundancy, and rewrites the runs that have no parity block. `scratch` holds each batch
/// of new blocks.
///
/// Each step is a repair with one new root, so the volume opens wherever it is interrupted, and
/// another call completes it. Defects that cost nothing are repaired on the way. With any other,
/// the result is [`Error::NeedsRepair`].
pub fn enable_redundancy(
    device: &mut dyn Device,
    scratch: &mut Overlay<'_>,
    options: &Options,
    progress: &mut dyn FnMut(Progress),
) -> Result<Enabled, Error> {
    let mut enabled = Enabled { was_off: !find_super(device)?.is_redundant(), runs_rewritten: 0 };
    let mut request = Request { options, goal: Goal::Redundancy, unwritable: BTreeSet::new() };
    let mut confirm = |report: &Report, _| match report.has_loss() || !report.files.is_empty() {
        true => Err(Error::NeedsRepair),
        false => Ok(()),
    };
    let meter = &mut Meter::new(progress);
    for step in 0.. {
        let planned =
            plan_and_apply(device, scratch, &mut request, Undo::Skip, &mut confirm, meter);
        let planned =
            planned.map_err(|error| if step > 0 { error.after_writes() } else { error })?;
        enabled.runs_rewritten += planned.runs_converted;
        if scratch.is_empty() || step > 0 && planned.runs_converted == 0 {
            break;
        }
    }
    Ok(enabled)
}
