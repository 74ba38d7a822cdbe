//! The promotion of a replica to a volume: a repair whose live runs are those of the base.
//!
//! A replica has only the blocks of snapshots. A volume needs further trees, which a repair can
//! derive from those. See `docs/internals/storage/replicas.md`.
//!
//! ```text
//!   unlist, forget the progress | new trees | root | spare | super block | erase the state
//! ```
//!
//! # Invariants
//!
//! * Until the super block is written, the device is a replica with all snapshots that are kept.
//! * Nothing is written before the plan has passed the checker, and has been confirmed.

use super::annex::SourceAdmin;
use super::disk::Disk;
use super::error::Error;
use super::storage::Replica;
use crate::read::device::Device;
use crate::repair::build::Goal;
use crate::repair::operations::{plan_and_apply, with_retries};
use crate::repair::options::{Options, Progress};
use crate::repair::overlay::Overlay;
use crate::repair::plan::Request;
use crate::repair::publish::Undo;
use crate::repair::report::Report;
use crate::repair::state::ReplicaState;
use outrider_core::format::admin_block::AdminState;
use outrider_core::format::health_block::{
    HealthState, KnownReplica, ReplicaProgress, ReplicaReport,
};
use outrider_core::format::layout::SLOTS;
use outrider_core::format::super_block::Changes;
use outrider_core::mutant;
use outrider_hal::Endpoint;
use std::cell::Cell;

/// What the new volume gets.
#[derive(Debug, Clone, Copy)]
pub struct Promotion {
    /// Its servers, by slot.
    pub voters: [Option<Endpoint>; SLOTS],
    /// Another UUID than the source's.
    pub uuid: Option<[u8; 16]>,
    /// Another label than the source's.
    pub label: Option<[u8; 64]>,
    /// How many of the newest snapshots it keeps, at least one. Only those with a whole manifest
    /// count. Those with a hold stay too.
    pub keep: usize,
}

/// Reads what the repair starts from: the new super block, and the snapshots that are kept.
fn read(
    device: &mut dyn Device,
    promotion: &Promotion,
    options: &Options,
) -> Result<ReplicaState, Error> {
    let replica = Replica::open(device)?.ok_or(Error::NoState)?;
    let items = replica.items();
    let Replica { volume, state, .. } = replica;
    let base = state.base().ok_or(Error::NoState)?;

    let Promotion { voters, uuid, label, keep } = *promotion;
    // The reservations were those of the source's device.
    let switches = Some(0);
    let changes = Changes { voters: Some(voters), uuid, label, switches, ..Changes::default() };
    let volume = volume.changed(&changes, options.cluster_key);
    let is_final = state.record.is_final != 0;
    mutant!(PromotionReusesNumbers => let is_final = true);

    let is_whole = |at: &usize| items.tables(&state.listed[*at]).is_ok();
    let oldest_kept = if keep < state.listed.len() {
        (0..state.listed.len()).rev().filter(is_whole).nth(keep.max(1) - 1)
    } else {
        None
    };
    let (older, newest) = state.listed.split_at(oldest_kept.unwrap_or(0));
    let held = older.iter().filter(|snapshot| state.is_held(snapshot));

    let mut admin = AdminState::default();
    SourceAdmin { schedule: admin.schedule, bad_data: admin.ranges } = state.admin();
    admin.scrub_awaited_s = options.now.sec.try_into().unwrap_or(0);

    // The base keeps its name, so the old site would pass for a replica that has this state.
    let mut health = HealthState::default().stored;
    health.incidents = *state.losses();
    if let Some(name) = base.spec.replica() {
        let old_site = &mut health.replicas[0];
        *old_site = KnownReplica::new(name, ReplicaProgress::Begun, options.now.sec);
        old_site.report.flags = ReplicaReport::OLD_SITE;
    }

    Ok(ReplicaState {
        volume: volume.map_err(|_| crate::Error::NoNumbers)?,
        snapshots: held.chain(newest).copied().collect(),
        counters: state.record.counters,
        is_final,
        admin,
        health,
        live: Cell::new(None),
    })
}

/// Plans and checks a promotion in `overlay`, and only reads the device.
pub fn plan_promotion(
    device: &mut dyn Device,
    overlay: &mut Overlay<'_>,
    (promotion, options): (&Promotion, &Options),
    progress: &mut dyn FnMut(Progress),
) -> Result<Report, Error> {
    let replica = read(device, promotion, options)?;
    let request = Request { replica: Some(&replica), ..Request::new(options, Goal::Repair) };
    let planned = with_retries(device, progress, |disk, meter| request.plan(disk, overlay, meter));
    Ok(planned?.report)
}

/// Makes a replica a volume. `confirm` gets the report before the first write, and may decline it.
pub fn promote(
    device: &mut dyn Device,
    overlay: &mut Overlay<'_>,
    (promotion, options): (&Promotion, &Options),
    confirm: &mut dyn FnMut(&Report) -> bool,
    progress: &mut dyn FnMut(Progress),
) -> Result<Report, Error> {
    let replica = read(device, promotion, options)?;
    let mut request = Request { replica: Some(&replica), ..Request::new(options, Goal::Repair) };

    let mut unprepared = None;
    let mut confirm = |disk: &mut dyn Device, report: &Report, _| {
        let is_confirmed = confirm(report);
        unprepared = if is_confirmed { prepare(disk, &replica).err() } else { None };
        if is_confirmed && unprepared.is_none() {
            Ok(Undo::Skip)
        } else {
            Err(crate::Error::Cancelled)
        }
    };

    let planned = with_retries(device, progress, |disk, meter| {
        plan_and_apply(disk, overlay, &mut request, &mut confirm, meter)
    });
    // The repair knows a failed preparation only as a cancellation.
    if let Some(error) = unprepared {
        return Err(error);
    }
    let planned = planned.map_err(Error::Device)?;

    Disk::new(device).erase_state()?;
    let report = Report { avoided: request.unwritable.into_iter().collect(), ..planned.report };
    planned.still_bad.map_or(Ok(report), |blkno| Err(crate::Error::StillBad(blkno).into()))
}

/// Gives up all that the plan may overwrite: the snapshots that are not kept, and pending blocks.
fn prepare(device: &mut dyn Device, planned: &ReplicaState) -> Result<(), Error> {
    let mut replica = Replica::open(device)?.ok_or(Error::NoState)?;
    let old = replica.state.clone();
    replica.state.listed.clone_from(&planned.snapshots);
    replica.state.set_pending(Vec::new());
    mutant!(PromotionKeepsList => replica.state.listed.clone_from(&old.listed));
    mutant!(PromotionKeepsCursor => {
        (replica.state.pending, replica.state.record) = (old.pending, old.record);
    });
    replica.store()?;
    replica.write_fixed()
}
