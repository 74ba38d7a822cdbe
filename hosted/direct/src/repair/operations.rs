//! The operations that start from a device: survey, plan, salvage, repair and enabling redundancy.
//!
//! # Invariants
//!
//! * A plan that loses data while blocks are unreadable is written only with
//!   [`Options::accepts_unreadable`], because those blocks may still hold the data.
//! * A plan after which no file can be deleted is written only with [`Options::accepts_full`].
//! * A plan that drops a snapshot is written only with [`Options::drops_corrupt_snapshots`].

use super::build::Goal;
use super::context::{Context, Disk};
use super::error::Error;
use super::fixed::{Fixed, LostRoots, find_super};
use super::holdings::read_clients;
use super::options::{Meter, Options, Progress};
use super::overlay::{Overlay, Stage};
use super::plan::{Planned, Request, unreadable};
use super::publish::{Applied, Undo, apply, restore};
use super::report::{NoteKind, Report};
use super::retry::{Kept, Retrying};
use crate::read::device::Device;
use outrider_core::error::Corruption;
use outrider_core::format::quorum::{SLOTS, SlotRecord};
use outrider_core::format::records::ClientRecord;
use outrider_core::format::root::Root;
use outrider_core::format::super_block::Super;
use outrider_core::format::{BlockNo, ClientId};
use outrider_core::mutant;
use std::collections::BTreeMap;

/// The number of plans around failed blocks after which a device counts as failed.
const REPLANS_MAX: usize = 16;

/// Gets the device, the report and the number of blocks of a plan, before that is written.
type Confirm<'a> = dyn FnMut(&mut dyn Device, &Report, u64) -> Result<Undo, Error> + 'a;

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
    with_retries(device, &mut |_| (), |device, meter| {
        let volume = find_super(device).map_err(|error| unreadable(device).unwrap_or(error))?;
        let mut cx = Context { device, meter, volume, notes: Vec::new() };
        let (fixed, mut clients) = (Fixed::read(&mut cx), BTreeMap::new());
        let walk = |root: Root| read_clients(&mut cx, &root.fields().clients, &mut clients);
        let has_all_clients = fixed.root.map(walk).is_some_and(|walked| walked.is_whole())
            && fixed.lost_roots(&volume) == LostRoots::None;
        let clients = clients.into_iter().collect();
        match device.is_down() {
            true => Err(Error::Outage),
            false => Ok(Survey { volume, slots: fixed.slots, clients, has_all_clients }),
        }
    })
}

/// Runs an operation on a device whose failed requests are repeated. If it fails after the device
/// has gone down, that is the error.
pub(crate) fn with_retries<'m, T>(
    device: &'m mut dyn Device,
    progress: &'m mut dyn FnMut(Progress),
    operation: impl FnOnce(&mut Disk<'m>, &mut Meter<'m>) -> Result<T, Error>,
) -> Result<T, Error> {
    let mut device = Retrying::keeping(device);
    operation(&mut device, &mut Meter::new(progress)).map_err(|error| match device.is_down() {
        true if error.is_device_written() => Error::Outage.after_writes(),
        true => Error::Outage,
        false => error,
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
    salvage(device, overlay, options, progress).map(|(report, _)| report)
}

/// Like [`plan`], for a caller that goes on to read the result. It needs the kept blocks too, with
/// the overlay on top of them, because the device may not deliver them again.
pub fn salvage(
    device: &mut dyn Device,
    overlay: &mut Overlay<'_>,
    options: &Options,
    progress: &mut dyn FnMut(Progress),
) -> Result<(Report, Kept), Error> {
    let request = Request::new(options, Goal::Repair);
    with_retries(device, progress, |device, meter| {
        Ok((request.plan(device, overlay, meter)?.report, device.take_kept()))
    })
}

/// Plans and applies a repair, and plans again around blocks that cannot be written or read back.
///
/// Unless the volume is clean, `confirm` gets the report and the number of blocks to write before
/// the first write, and again if a later plan has other losses. It decides whether the old contents
/// are saved. If it returns `None`, the result is [`Error::Cancelled`].
///
/// A volume that is clean except for corrupt snapshots gets only an incident that names them.
pub fn repair(
    device: &mut dyn Device,
    overlay: &mut Overlay<'_>,
    options: &Options,
    confirm: &mut dyn FnMut(&Report, u64) -> Option<Undo>,
    progress: &mut dyn FnMut(Progress),
) -> Result<Report, Error> {
    let mut request = Request::new(options, Goal::Repair);
    let mut confirm = |_: &mut dyn Device, report: &Report, blocks| {
        confirm(report, blocks).ok_or(Error::Cancelled)
    };
    with_retries(device, progress, |device, meter| {
        let done = plan_and_apply(device, overlay, &mut request, &mut confirm, meter)?;
        for (blkno, block) in &done.health {
            let written = device.write(*blkno, std::slice::from_ref(block));
            written.map_err(|error| Error::Write { blkno: *blkno, error })?;
            device.flush().map_err(Error::Flush)?;
        }
        let report = Report { avoided: request.unwritable.into_iter().collect(), ..done.report };
        done.still_bad.map_or(Ok(report), |blkno| Err(Error::StillBad(blkno)))
    })
}

/// Plans, and refuses a result that needs a consent which the options lack.
fn plan_to_write<'m>(
    device: &mut Disk<'m>,
    overlay: &mut Overlay<'_>,
    request: &Request<'_>,
    meter: &mut Meter<'m>,
) -> Result<Planned, Error> {
    let planned = request.plan(device, overlay, meter)?;
    let Options { accepts_unreadable, accepts_full, .. } = *request.options;
    let needs_consent = planned.report.has_loss();
    mutant!(UnreadableCostsFiles => let needs_consent = false);
    if let Some(error) = unreadable(device).filter(|_| needs_consent && !accepts_unreadable) {
        return Err(error);
    }
    let may_drop = request.options.drops_corrupt_snapshots;
    mutant!(SnapshotDroppedUnasked => let may_drop = true);
    if planned.report.drops_snapshots && !may_drop {
        return Err(Error::LostSnapshots);
    }
    match planned.report.missing_blocks {
        missing @ 1.. if !accepts_full => Err(Error::TooFull { missing }),
        _ => Ok(planned),
    }
}

pub(crate) fn plan_and_apply<'m>(
    device: &mut Disk<'m>,
    overlay: &mut Overlay<'_>,
    request: &mut Request<'_>,
    confirm: &mut Confirm<'_>,
    meter: &mut Meter<'m>,
) -> Result<Planned, Error> {
    let mut planned = plan_to_write(device, overlay, request, meter)?;
    if overlay.is_empty() {
        return Ok(planned);
    }
    let mut undo = confirm(device, &planned.report, overlay.len())?;
    let mut applied = apply(device, overlay, undo, meter)?;
    let mut replans = 0;
    loop {
        let (blknos, error) = match applied {
            Applied::Published(result) => return Ok(Planned { still_bad: result?, ..planned }),
            Applied::Blocked(blknos, error) => (blknos, error),
        };
        if replans == REPLANS_MAX || blknos.iter().all(|at| request.unwritable.contains(at)) {
            return Err(error);
        }
        request.unwritable.extend(blknos);
        replans += 1;
        // The next undo file will not have these blocks.
        if undo == Undo::Save {
            restore(device, overlay, &Stage::UNPUBLISHED, &|_| true, meter)?;
        }
        let again = plan_to_write(device, overlay, request, meter).map_err(Error::after_writes)?;
        let of_snapshots =
            |it: &Report| it.notes.iter().filter(|note| note.kind == NoteKind::Snapshot).count();
        let (old, new) = (&planned.report, &again.report);
        if (&old.files, &old.gaps, old.has_loss()) != (&new.files, &new.gaps, new.has_loss())
            || of_snapshots(old) != of_snapshots(new)
        {
            undo = confirm(device, new, overlay.len()).map_err(Error::after_writes)?;
        }
        planned = again;
        applied = apply(device, overlay, undo, meter).map_err(Error::after_writes)?;
    }
}

/// The result of [`enable_redundancy`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Enabled {
    /// Whether the feature was off before.
    pub was_off: bool,
    /// The number of runs that were rewritten with a parity block.
    pub runs_rewritten: u64,
    /// As [`Report::avoided`].
    pub avoided: Vec<BlockNo>,
}

/// Enables redundancy, and rewrites the runs that have no parity block. `scratch` holds each batch
/// of new blocks.
///
/// Each step is a repair with one new root, so the volume opens wherever it is interrupted, and
/// another call completes it. Defects that cost nothing are repaired on the way. With any other,
/// the result is [`Error::NeedsRepair`]. Each step proves that files can be deleted after the last.
pub fn enable_redundancy(
    device: &mut dyn Device,
    scratch: &mut Overlay<'_>,
    options: &Options,
    progress: &mut dyn FnMut(Progress),
) -> Result<Enabled, Error> {
    let mut request = Request::new(options, Goal::Redundancy);
    let mut confirm = |_: &mut dyn Device, report: &Report, _| match report.has_loss()
        || !report.files.is_empty()
    {
        true => Err(Error::NeedsRepair),
        false => Ok(Undo::Skip),
    };
    with_retries(device, progress, |device, meter| {
        let volume = find_super(device).map_err(|error| unreadable(device).unwrap_or(error))?;
        let mut enabled = Enabled { was_off: !volume.is_redundant(), ..Enabled::default() };
        let mut still_bad = None;
        for step in 0.. {
            let planned = plan_and_apply(device, scratch, &mut request, &mut confirm, meter);
            let planned =
                planned.map_err(|error| if step > 0 { error.after_writes() } else { error })?;
            enabled.runs_rewritten += planned.runs_converted;
            still_bad = still_bad.or(planned.still_bad);
            if scratch.is_empty() || step > 0 && planned.runs_converted == 0 {
                break;
            }
        }
        enabled.avoided.extend(request.unwritable);
        still_bad.map_or(Ok(enabled), |blkno| Err(Error::StillBad(blkno)))
    })
}
