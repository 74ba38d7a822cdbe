//! Scripts for holds on snapshots, their schedule, and the time of `.snapshots`.

use super::super::Script;
use super::super::bad_data::admin_state;
use super::super::journals::stage::{OTHER, WRITER};
use super::{
    FEATURES, await_answer, await_removal, begin_deletion, begin_request, create, delete, finish,
    lookup, plan, with_snapshot,
};
use crate::check::Violation;
use crate::sim::cluster::Cluster;
use crate::sim::time::SECOND;
use outrider_core::client::fs::ROOT;
use outrider_core::client::op::Reply;
use outrider_core::format::features::INCOMPAT_SNAPSHOT_HOLDS;
use outrider_core::format::snapshots::{HOLD_FOREVER_S, ScheduleRecord, Snapshot};
use outrider_core::format::wire::ErrorCode::{self, BadFeature, InUse, NotFound};
use outrider_core::format::wire::message::SnapshotAction::{
    self, Delete, ForceDelete, Hold, Release,
};
use outrider_core::format::wire::message::{ClientRequest, SnapshotChange};

/// Makes these changes, each of which must give its error or none.
fn change(
    stage: &mut Cluster,
    snapshot: &Snapshot,
    steps: &[(SnapshotAction, u32, Option<ErrorCode>)],
) -> Result<(), Violation> {
    steps.iter().try_for_each(|&(action, time_s, wanted)| {
        let change = SnapshotChange { era: snapshot.era, action, time_s };
        let operator = begin_request(stage, ClientRequest::ChangeSnapshot(change));
        let found = await_answer(stage, operator)?.err();
        stage.require(&format!("{change:?} gives {wanted:?}, not {found:?}"), found == wanted)
    })
}

fn fail_over(stage: &mut Cluster) -> Result<(), Violation> {
    stage.world.crash(stage.leader());
    stage.wait(SECOND * 20)
}

/// A hold outlasts its leader. Only its end, a release or force lets the snapshot be deleted.
pub const HOLDS: Script = Script { name: "a snapshot has a hold", run: holds };

fn holds() -> Result<(), Violation> {
    let (mut pair, s) = with_snapshot(plan())?;
    change(&mut pair.stage, &s, &[(Hold, 100, Some(BadFeature)), (Delete, 1, None)])?;

    let (mut pair, s) = with_snapshot(plan().features(FEATURES | INCOMPAT_SNAPSHOT_HOLDS))?;
    let stage = &mut pair.stage;
    let (t, u) = (create(stage, "t")?, create(stage, "u")?);
    change(stage, &t, &[(Hold, HOLD_FOREVER_S, None)])?;
    change(stage, &s, &[(Hold, 100, None), (Hold, 50, None)])?;
    fail_over(stage)?;
    let operator = begin_deletion(stage, &s);
    let found = await_answer(stage, operator)?;
    stage.require("a deletion without a time is refused", found == Err(InUse))?;
    change(stage, &s, &[(Delete, 99, Some(InUse)), (Delete, 100, None)])?;
    change(stage, &s, &[(Hold, 200, Some(NotFound))])?;
    change(stage, &t, &[(Delete, u32::MAX, Some(InUse)), (ForceDelete, 1, None)])?;
    change(stage, &u, &[(Hold, HOLD_FOREVER_S, None), (Release, 1, None), (Delete, 1, None)])?;
    [s, t, u].iter().try_for_each(|it| await_removal(stage, it))?;
    finish(pair)
}

/// The schedule and the time of `.snapshots` outlast their leader. That time is the same on all
/// hosts, and rises with each change.
pub const STORED: Script = Script { name: "the schedule of snapshots is stored", run: stored };

fn stored() -> Result<(), Violation> {
    let (mut pair, s) = with_snapshot(plan())?;
    let stage = &mut pair.stage;
    let mut times = vec![time(stage)?];
    let (_, u) = (create(stage, "t")?, create(stage, "u")?);
    times.push(time(stage)?);
    change(stage, &u, &[(Delete, 500, None)])?;
    times.push(time(stage)?);
    store(stage, 0, 30, 30)?;
    fail_over(stage)?;
    let after = time(stage)?;
    stage.require(&format!("{after:?} is unchanged"), after == times[2] && after.0 == 500)?;
    store(stage, 0, 14, 30)?;
    store(stage, 1, 14, 14)?;
    delete(stage, &s)?;
    times.push(time(stage)?);
    stage.require(&format!("{times:?} rise"), times.is_sorted_by(|a, b| a < b))?;
    finish(pair)
}

fn store(stage: &mut Cluster, version: u64, daily: u8, wanted: u8) -> Result<(), Violation> {
    let record = ScheduleRecord { version: version.into(), daily, ..Default::default() };
    let operator = begin_request(stage, ClientRequest::StoreSchedule(Box::leak(Box::new(record))));
    let is_done = await_answer(stage, operator)?.is_ok();
    stage.require("the schedule is durable", is_done && admin_state(stage).schedule.daily == wanted)
}

fn time(stage: &mut Cluster) -> Result<(i64, u32), Violation> {
    let mut times = Vec::new();
    for host in [WRITER, OTHER] {
        let reply = stage.result(host, &lookup(ROOT, ".snapshots"))?.map(|it| it.reply);
        let Ok(Reply::Entry(attr)) = reply else { panic!("{reply:?}") };
        times.extend([attr.mtime, attr.ctime].map(|it| (it.sec, it.nsec)));
    }
    stage.require(&format!("{times:?} are equal"), times == [times[0]; 4]).map(|()| times[0])
}
