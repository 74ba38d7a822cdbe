//! `outrider snapshot list`.

use crate::admin::incidents;
use crate::admin::served::Served;
use crate::admin::snapshots::holds::Holds;
use crate::admin::snapshots::requests::Snapshots;
use crate::admin::snapshots::schedule::Schedule;
use crate::admin::snapshots::show_time;
use crate::admin::snapshots::space::Costs;
use crate::cli::each_volume;
use crate::failure::Failure;
use crate::{output, size};
use outrider_core::format::BLOCK_BYTES;
use outrider_core::format::snapshots::{HOLD_FOREVER_S, Snapshot, SnapshotState};
use outrider_hosted::sys::escape::plain;
use outrider_hosted::sys::log;
use serde_json::{Value, json};
use std::path::Path;

pub(super) fn run(path: Option<&Path>, is_json: bool) -> Result<u8, Failure> {
    each_volume::run(path, is_json, |target| {
        if path.is_none() {
            let has_feature = Served::open(&target.device)?.volume.has_snapshots();
            let remark = if has_feature { "" } else { " lacks the feature snapshots" };
            if !is_json {
                output::put(format!("{}:{remark}\n", plain(target.device.display())).as_bytes())?;
            }
            if !has_feature {
                return Ok((0, None));
            }
        }
        list(Snapshots::open(path.unwrap_or(&target.device))?, is_json).map(|value| (0, value))
    })
}

fn state_name(state: SnapshotState) -> &'static str {
    match state {
        SnapshotState::Creating => "creating",
        SnapshotState::Ready => "ready",
        SnapshotState::Closing => "closing",
        SnapshotState::Deleting => "deleting",
    }
}

fn list(mut snapshots: Snapshots, is_json: bool) -> Result<Option<Value>, Failure> {
    let bytes = |blocks: u64| blocks.saturating_mul(BLOCK_BYTES as u64);
    let all = snapshots.list()?;
    let held = bytes(snapshots.space()?.blocks_held);
    let volume = snapshots.volume()?;
    let holds = Holds::query(&mut snapshots)?;

    // The list is shown even if the costs, the schedule or the incidents cannot be read.
    let warn = |failure: &Failure| log::warn(&failure.what);
    let mut costs = Costs::new(&volume.super_block, &all);
    let costs = costs.read_held(&volume).inspect_err(warn).is_ok().then_some(costs);
    let frees = |snapshot: &Snapshot| {
        let blocks = costs.as_ref()?.freed_by(&[snapshot.era]);
        Some(bytes(blocks.max(0) as u64))
    };
    let schedule = Schedule::read(&volume).inspect_err(warn).ok().filter(Schedule::is_set);
    let health = incidents::read(&volume).inspect_err(warn).ok();
    let is_corrupt = |snapshot: &Snapshot| {
        Some(health.as_ref()?.incidents.iter().any(|incident| incident.names_snapshot(snapshot)))
    };

    if is_json {
        let entries = all.iter().map(|snapshot| {
            json!({
                "name": snapshot.spec.name.as_str(),
                "id": snapshot.era.0,
                "state": state_name(snapshot.state),
                "corrupt": is_corrupt(snapshot),
                "created": snapshot.spec.time_s,
                "private": snapshot.spec.is_private,
                "views": Vec::from_iter(snapshot.spec.views().iter().map(|dir| dir.0)),
                "seq": snapshot.seq_stable.0,
                "bytes_exclusive": frees(snapshot),
                "hold": holds.until_s(snapshot).is_some(),
                "hold_until": holds.until_s(snapshot).filter(|end_s| *end_s != HOLD_FOREVER_S),
                "mounts": holds.mounts(snapshot),
                "replica": snapshot.spec.replica(),
            })
        });
        return Ok(Some(json!({
            "device": snapshots.served.device.display().to_string(),
            "bytes_held": held,
            "schedule": schedule.map(|schedule| schedule.value()),
            "snapshots": Vec::from_iter(entries),
        })));
    }

    let mut rows = vec![output::heading(["NAME", "CREATED", "FREES", "STATE"])];
    for snapshot in &all {
        let corrupt = if is_corrupt(snapshot) == Some(true) { ", corrupt" } else { "" };
        let private = if snapshot.spec.is_private { ", private" } else { "" };
        let hold = holds.describe(snapshot).map(|why| format!(", {why}")).unwrap_or_default();
        let replica = snapshot.spec.replica().map(|name| format!(", for the replica {name}"));
        rows.push(vec![
            snapshot.spec.name.as_str().to_owned(),
            show_time(snapshot.spec.time_s),
            frees(snapshot).map_or("-".to_owned(), size::show),
            [state_name(snapshot.state), corrupt, private, &replica.unwrap_or_default(), &hold]
                .concat(),
        ]);
    }

    let mut text = String::new();
    if all.is_empty() {
        text += "no snapshots\n";
    } else {
        output::table(&mut text, &rows);
        text.extend(["deleting all would free ", &size::show(held), "\n"]);
    }
    if let Some(schedule) = schedule {
        text.extend(["schedule: ", &schedule.show(&snapshots.served.device), "\n"]);
    }
    output::put(text.as_bytes()).map(|()| None)
}
