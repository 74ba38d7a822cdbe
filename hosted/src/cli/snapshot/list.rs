//! `outrider snapshot list`.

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
    let (all, held) = (snapshots.list()?, bytes(snapshots.space()?.blocks_held));
    let (volume, holds) = (snapshots.volume()?, Holds::query(&mut snapshots)?);
    let warn = |failure: &Failure| log::warn(&failure.what);
    let mut costs = Costs::new(&volume.super_block, &all);
    let costs = costs.read_held(&volume).inspect_err(warn).is_ok().then_some(costs);
    let frees = |it: &Snapshot| Some(bytes(costs.as_ref()?.freed_by(&[it.era]).max(0) as u64));
    let schedule = Schedule::read(&volume).inspect_err(warn).ok().filter(Schedule::is_set);
    if is_json {
        let entries = all.iter().map(|it| {
            json!({
                "name": it.spec.name.as_str(),
                "id": it.era.0,
                "state": state_name(it.state),
                "created": it.spec.time_s,
                "private": it.spec.is_private,
                "views": Vec::from_iter(it.spec.views().iter().map(|dir| dir.0)),
                "seq": it.seq_stable.0,
                "bytes_exclusive": frees(it),
                "hold": holds.until_s(it).is_some(),
                "hold_until": holds.until_s(it).filter(|it| *it != HOLD_FOREVER_S),
                "mounts": holds.mounts(it),
                "replica": it.spec.replica(),
            })
        });
        return Ok(Some(json!({
            "device": snapshots.served.device.display().to_string(),
            "bytes_held": held,
            "schedule": schedule.map(|it| it.value()),
            "snapshots": Vec::from_iter(entries),
        })));
    }
    let mut rows = vec![output::heading(["NAME", "CREATED", "FREES", "STATE"])];
    rows.extend(all.iter().map(|it| {
        let private = if it.spec.is_private { ", private" } else { "" };
        let hold = holds.describe(it).map(|why| format!(", {why}")).unwrap_or_default();
        let replica = it.spec.replica().map(|name| format!(", for the replica {name}"));
        vec![
            it.spec.name.as_str().to_owned(),
            show_time(it.spec.time_s),
            frees(it).map_or("-".to_owned(), size::show),
            [state_name(it.state), private, &replica.unwrap_or_default(), &hold].concat(),
        ]
    }));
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
