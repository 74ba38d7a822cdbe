//! Scripts for mounts that show only some snapshots, or hold one.

use super::super::calls::{begin, outcome};
use super::super::journals::stage::OTHER;
use super::super::reloads::reload_with;
use super::super::{Script, partition};
use super::{
    FEATURES, await_answer, await_removal, begin_deletion, create, delete, expect_creation, listed,
    lookup, plan, walk, with_snapshot,
};
use crate::check::Violation;
use crate::fixtures::journals::{items, newest_root};
use crate::scenario::events::snapshots::spec;
use crate::sim::cluster::Cluster;
use crate::sim::platform::Platform;
use crate::sim::time::{MILLI, MINUTE, SECOND};
use crate::sim::trace::HostId;
use outrider_core::client::fs::{ROOT, ShownSnapshots};
use outrider_core::client::node::{MountLimits, MountState};
use outrider_core::client::op::{Op, OpError, OpenAccess, OpenHow};
use outrider_core::format::features::INCOMPAT_SNAPSHOT_HOLDS;
use outrider_core::format::records::{ClientPart, ClientRecord};
use outrider_core::format::snapshots::Snapshot;
use outrider_core::format::wire::ErrorCode;
use outrider_core::format::wire::message::FreezeResult;
use outrider_hosted::mount::rejoin::{Rejoin, RejoinPolicy};
use zerocopy::FromBytes;

fn start() -> Result<(Cluster, Snapshot), Violation> {
    let plan = plan().features(FEATURES | INCOMPAT_SNAPSHOT_HOLDS);
    with_snapshot(plan).map(|(pair, snapshot)| (pair.stage, snapshot))
}

fn only(snapshot: &Snapshot) -> ShownSnapshots {
    ShownSnapshots::Only(snapshot.view_of(ROOT).expect("each has this view").top())
}

fn add_mount(stage: &mut Cluster, shown: ShownSnapshots) -> HostId {
    stage.add_mount_with(|it| {
        (it.shown_snapshots, it.read_only) = (shown, true);
        it.rejoins = Some((RejoinPolicy::Auto, 1));
    })
}

fn mount(stage: &mut Cluster, shown: ShownSnapshots) -> Result<HostId, Violation> {
    let host = add_mount(stage, shown);
    stage.await_state(host, MountState::Mounted).map(|()| host)
}

/// Waits out a partition, and does the kernel's part of the rejoin.
fn rejoin(stage: &mut Cluster, host: HostId) -> Result<(), Violation> {
    stage.wait(MINUTE * 3)?;
    stage.await_state(host, MountState::Evicted)?;
    stage.world.with(host, |at: &mut Platform, _| at.rejoin.as_mut().map(Rejoin::all_invalidated));
    stage.await_state(host, MountState::Mounted)?;
    stage.wait(SECOND)
}

fn require_held(stage: &mut Cluster, snapshot: &Snapshot, when: &str) -> Result<(), Violation> {
    let operator = begin_deletion(stage, snapshot);
    let found = await_answer(stage, operator)?;
    stage.require(&format!("it is held {when}: {found:?}"), found == Err(ErrorCode::InUse))
}

fn has_recorded_hold(stage: &Cluster) -> bool {
    let image = stage.world.disk().image();
    let root = newest_root(&image, &stage.volume).expect("it is in use");
    let values = items(&image, &stage.volume, &root.fields().clients).into_iter();
    let mut records = values.filter(|(key, _)| key.ends_with(&[ClientPart::Client as u8]));
    records.any(|(_, it)| ClientRecord::read_from_bytes(it).is_ok_and(|it| it.snapshot != 0))
}

/// Not even root finds what a mount does not show, by name or by number.
pub const HIDDEN: Script = Script { name: "mounts show only some snapshots", run: hidden };

fn hidden() -> Result<(), Violation> {
    let ((mut stage, snapshot), mut private) = (start()?, spec("private"));
    let stage = &mut stage;
    private.is_private = true;
    expect_creation(stage, &private, Ok(FreezeResult::Done))?;
    for (shown, visible, hidden) in [
        (ShownSnapshots::Public, ".snapshots/s/one", ".snapshots/private/one"),
        (ShownSnapshots::None, "one", ".snapshots/s/one"),
        (only(&snapshot), "one/one", ".snapshots/private/one"),
        (only(&snapshot), "any/one", "one"),
    ] {
        let (host, ino) = (mount(stage, shown)?, walk(stage, OTHER, hidden)?);
        walk(stage, host, visible)?;
        let is_found = walk(stage, host, hidden).is_ok_and(|it| it == ino);
        stage.require(&format!("{shown:?} hides {hidden}"), !is_found)?;
        let how = OpenHow::new(OpenAccess::Read);
        for op in [Op::Find { ino, parent: false }, Op::Open { ino, how }] {
            stage.answers(host, &op, Err(OpError::AccessDenied))?;
        }
    }
    Ok(())
}

/// The hold outlasts a reload and a leader, returns with a rejoin, and ends with the mount.
pub const HOLD: Script = Script { name: "a mount holds its snapshot", run: hold };

fn hold() -> Result<(), Violation> {
    let (mut stage, snapshot) = start()?;
    let stage = &mut stage;
    let host = mount(stage, only(&snapshot))?;
    walk(stage, host, "top/one")?;
    require_held(stage, &snapshot, "at first")?;
    reload_with(&mut stage.world, host, MountLimits::small())?;
    require_held(stage, &snapshot, "after a reload")?;
    stage.wait(SECOND)?;
    partition(&mut stage.world, host, 2, MINUTE * 2);
    stage.world.crash(stage.leader());
    stage.wait(SECOND * 4)?;
    require_held(stage, &snapshot, "under a leader that has not heard of the mount")?;
    rejoin(stage, host)?;
    require_held(stage, &snapshot, "after a rejoin")?;
    stage.world.with(host, |at: &mut Platform, now| at.mount.leave(now));
    stage.await_state(host, MountState::Left)?;
    delete(stage, &snapshot)?;

    let snapshot = create(stage, "t")?;
    let host = mount(stage, only(&snapshot))?;
    let ino = walk(stage, host, "top/one")?;
    partition(&mut stage.world, host, 2, MINUTE * 2);
    stage.wait(MINUTE)?;
    delete(stage, &snapshot)?;
    rejoin(stage, host)?;
    stage.answers(host, &Op::Getattr { ino }, Err(OpError::Stale))?;
    stage.audit_volume()
}

/// Either the deletion is refused, or the mount never shows the snapshot.
pub const RACE: Script = Script { name: "a snapshot is mounted and deleted at once", run: race };

fn race() -> Result<(), Violation> {
    let mut wins = [0; 2];
    for delay in 0..40 {
        let (mut stage, snapshot) = start()?;
        let stage = &mut stage;
        let host = add_mount(stage, only(&snapshot));
        stage.until("it runs", |world| world.guest::<Platform>(host).is_some())?;
        let id = begin(&mut stage.world, host, lookup(ROOT, "top"));
        stage.wait(MILLI / 2 * delay)?;
        let operator = begin_deletion(stage, &snapshot);
        let is_held = await_answer(stage, operator)? == Err(ErrorCode::InUse);
        let is_shown = outcome(&mut stage.world, host, id, MINUTE)?.map(|it| it.is_ok());
        let mount = (is_shown, has_recorded_hold(stage));
        stage.require("exactly one succeeds", mount == (Some(is_held), is_held))?;
        match is_held {
            true => stage.require("it stays", listed(stage) == [snapshot])?,
            false => await_removal(stage, &snapshot)?,
        }
        wins[usize::from(is_held)] += 1;
        stage
            .require(&format!("each wins at times: {wins:?}"), delay < 39 || !wins.contains(&0))?;
    }
    Ok(())
}
