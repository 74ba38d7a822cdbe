//! Scripts for snapshots on hosts and devices that fail.

use super::super::Script;
use super::super::calls::{begin, call, end, fsync, open, write};
use super::super::checksums::pair::Step::{Commit, Resize, Swap, Write};
use super::super::clones::{LARGE, SIZE, set_fault, trees};
use super::super::freezes::{ask_freeze, expect, thaw, thaw_without_token};
use super::super::journals::stage::{OTHER, WRITER};
use super::super::offline::agent::{BLOCK, blocks, read_op};
use super::{
    FEATURES, await_answer, await_removal, begin_deletion, begin_request, compare_old, create,
    delete, expect_creation, finish, listed, lookup, open_old, plan, restore, walk, with_snapshot,
};
use crate::check::Violation;
use crate::check::shared_blocks::census;
use crate::check::snapshots::{compare, records};
use crate::crash::{Bounds, explore};
use crate::scenario::events::snapshots::{creation, spec};
use crate::sim::cluster::Cluster;
use crate::sim::platform::resources::Resources;
use crate::sim::platform::{Platform, TIMING, WriteFault};
use crate::sim::time::{MILLI, MINUTE, SECOND};
use outrider_core::client::fs::ROOT;
use outrider_core::client::op::OpError;
use outrider_core::format::features::INCOMPAT_REDUNDANCY;
use outrider_core::format::snapshots::SnapshotState::{self, Closing, Ready};
use outrider_core::format::wire::ErrorCode;
use outrider_core::format::wire::message::FreezeResult;
use outrider_core::format::{Block, BlockNo};
use outrider_core::server::Server;
use std::rc::Rc;

fn require_states(stage: &Cluster, wanted: &[SnapshotState]) -> Result<(), Violation> {
    let found: Vec<_> = listed(stage).iter().map(|it| it.state).collect();
    stage.require(&format!("the snapshots are {wanted:?}, not {found:?}"), found == wanted)
}

/// Makes a block unreadable, and replaces the leader that has it cached.
fn lose(stage: &mut Cluster, node: BlockNo) -> Result<(), Violation> {
    stage.world.disk_mut().make_unreadable(node, true);
    stage.world.crash(stage.leader());
    stage.wait(SECOND * 20)
}

/// The leader dies after each commit of a creation and of a deletion. Its successor completes or
/// undoes them.
pub const LEADER_DIES: Script =
    Script { name: "the leader dies around a snapshot", run: leader_dies };

fn leader_dies() -> Result<(), Violation> {
    for (deletes, commits) in [false, true].into_iter().flat_map(|it| (1..6).map(move |n| (it, n)))
    {
        let (mut pair, snapshot) = with_snapshot(plan())?;
        pair.run(&[Write(0, SIZE), Commit, Commit, Write(0, 9)])?;
        let (leader, stage) = (pair.stage.leader(), &mut pair.stage);
        let durable = |at: &Server<'static>| at.store().root().map_or(0, |root| root.commit().0);
        let last = durable(stage.server(leader)) + commits;
        match deletes {
            true => begin_deletion(stage, &snapshot),
            false => begin_request(stage, creation(&spec("t"), SECOND * 30)),
        };
        stage.world.run_until(SECOND, |world| world.guest(leader).map(durable) >= Some(last))?;
        stage.world.crash(leader);
        stage.wait(SECOND * 20)?;
        stage.require("no mount is frozen", !stage.mount(WRITER).is_freezing())?;
        stage.require(
            "only ready ones are left",
            listed(stage).iter().all(|it| it.state == Ready),
        )?;
        create(stage, "t")?;
        compare_old(stage, "t/one", &pair.contents[0])?;
        finish(pair)?;
    }
    Ok(())
}

/// The power fails at every write of a creation, an overwrite, a restore and a deletion.
pub const POWER_CUTS: Script = Script { name: "the power fails around snapshots", run: power_cuts };

fn power_cuts() -> Result<(), Violation> {
    let (mut pair, first) = with_snapshot(plan())?;
    let content = pair.contents[0].clone();
    let mut instants = vec![pair.stage.world.disk().image()];
    pair.stage.until("the disk rests", |world| world.disk().in_flight() == 0)?;
    pair.stage.world.disk_mut().record();
    pair.run(&[Write(9, 9)])?;
    create(&mut pair.stage, "t")?;
    instants.push(pair.stage.world.disk().image());
    pair.run(&[Resize(0), Swap])?;
    restore(&mut pair, "s/one", &content)?;
    delete(&mut pair.stage, &first)?;
    let recording = pair.stage.world.disk_mut().take_recording().expect("it was recording");
    let (bounds, volume) =
        (Bounds { exhaustive_max: 3, few: 1, torn_max: 1, tears: &[0x0f] }, pair.stage.volume);
    let cuts = explore(&recording, &bounds, |_, image| {
        census(&image, &volume)?;
        let shown = records(&image, &volume).into_iter();
        shown.filter(|it| [Ready, Closing].contains(&it.state)).try_for_each(|it| {
            compare(&image, &volume, &it, &instants[it.era.0 as usize - 1]).map(drop)
        })
    });
    pair.stage.require(&format!("the snapshots survive {cuts:?}"), cuts.is_ok())?;
    finish(pair)
}

/// A mount is partitioned at each moment of a creation, for longer than the freeze lasts.
pub const PARTITIONED: Script =
    Script { name: "a mount is partitioned during a snapshot", run: partitioned };

fn partitioned() -> Result<(), Violation> {
    let ((mut pair, _), mut results) = (with_snapshot(plan())?, Vec::new());
    pair.stage.world.net_mut().fix_latency(MILLI * 10);
    while results.last() != Some(&Ok(FreezeResult::Done)) {
        let (leader, stage) = (pair.stage.leader(), &mut pair.stage);
        require_states(stage, &[Ready])?;
        let operator = begin_request(stage, creation(&spec("t"), SECOND / 2));
        stage.wait(MILLI * 4 * results.len() as u32)?;
        stage.cut(WRITER, leader, SECOND);
        results.push(await_answer(stage, operator)?);
        pair.run(&[Write(0, 9), Commit, Commit])?;
        // Without a mark to clear, each freeze takes the same time.
        pair.stage.wait(TIMING.mark_period)?;
    }
    let has_both =
        [FreezeResult::Expired, FreezeResult::Unconfirmed].map(|it| results.contains(&Ok(it)));
    pair.stage.require(&format!("it fails in both ways: {results:?}"), has_both == [true; 2])?;
    finish(pair)
}

/// No snapshot is taken while a dead host's write may land. Afterwards it has what that has synced.
pub const HOST_DIES: Script = Script { name: "a snapshot waits for a dead host", run: host_dies };

fn host_dies() -> Result<(), Violation> {
    let (mut pair, _) = with_snapshot(plan().without_marks())?;
    pair.run(&[Write(0, 9), Write(0, 9)])?;
    let stage = &mut pair.stage;
    call(&mut stage.world, WRITER, fsync(pair.files[0]))?;
    stage.world.crash(WRITER);
    let file = open(&mut stage.world, OTHER, pair.files[0])?;
    expect_creation(stage, &spec("t"), Ok(FreezeResult::Evicted))?;
    stage.wait(MINUTE * 2)?;
    create(stage, "t")?;
    write(&mut stage.world, file, 0, b"newer")?;
    let old = open_old(stage, OTHER, "t/one")?;
    stage.holds(old, &pair.contents[0][..LARGE as usize])
}

/// A deletion waits for a read in flight, and for a clone that cannot be committed yet.
pub const IN_USE: Script = Script { name: "a snapshot in use is deleted", run: in_use };

fn in_use() -> Result<(), Violation> {
    for reads in [true, false] {
        let (mut pair, snapshot) = with_snapshot(plan())?;
        let (content, mut read) = (pair.contents[0].clone(), None);
        pair.run(&[Resize(0), Commit, Commit])?;
        if reads {
            let old = open_old(&mut pair.stage, WRITER, "s/one")?;
            set_fault(&mut pair.stage, Some(WriteFault::Unanswered));
            read = Some(begin(&mut pair.stage.world, WRITER, read_op(old, blocks(0, 1))));
            pair.stage.wait(MILLI * 100)?;
        } else {
            pair.stage.world.with(WRITER, |at: &mut Platform, _| at.flushes_to_fail = 1000);
            restore(&mut pair, "s/one", &content)?;
        }
        let stage = &mut pair.stage;
        let operator = begin_deletion(stage, &snapshot);
        let result = await_answer(stage, operator)?;
        stage.require("the command does not wait for that mount", result.is_ok())?;
        // The command is answered before the deletion goes on.
        stage.wait(SECOND / 2)?;
        require_states(stage, &[Closing])?;
        stage
            .world
            .with(WRITER, |at: &mut Platform, _| (at.write_fault, at.flushes_to_fail) = (None, 0));
        if let Some(id) = read {
            let found = end(&mut stage.world, WRITER, id)?.data;
            stage.require("the read has its data", found == content[..BLOCK as usize])?;
        }
        await_removal(stage, &snapshot)?;
        finish(pair)?;
    }
    Ok(())
}

/// More reads of a snapshot are in flight than there are buffers, when another snapshot is created.
pub const BACKUP: Script = Script { name: "a snapshot is created during a backup", run: backup };

fn backup() -> Result<(), Violation> {
    let (mut pair, _) = with_snapshot(plan())?;
    let stage = &mut pair.stage;
    let old = open_old(stage, WRITER, "s/one")?;
    let resources = Resources { read_buffers: 1, ..Resources::AMPLE };
    stage.world.with(WRITER, |platform: &mut Platform, _| platform.restrict(resources));

    set_fault(stage, Some(WriteFault::Unanswered));
    let reads = [0, 1, 2].map(|at| begin(&mut stage.world, WRITER, read_op(old, blocks(at, 1))));
    stage.wait(MILLI * 100)?;
    let operator = begin_request(stage, creation(&spec("next"), MINUTE));
    stage.wait(SECOND * 2)?;
    set_fault(stage, None);

    for (id, wanted) in reads.into_iter().zip(pair.contents[0].chunks(BLOCK as usize)) {
        let found = end(&mut stage.world, WRITER, id)?.data;
        stage.require("the read has its data", found == wanted)?;
    }
    let answer = await_answer(stage, operator)?;
    stage.require("the snapshot is created", answer.is_ok())?;
    require_states(stage, &[Ready, Ready])
}

/// A deletion waits until a kernel has dropped the snapshot's pages, also under the next leader.
/// The script acts as that kernel.
pub const CACHED: Script = Script { name: "a snapshot with cached pages is deleted", run: cached };

fn cached() -> Result<(), Violation> {
    let (mut pair, snapshot) = with_snapshot(plan())?;
    let stage = &mut pair.stage;
    let other = create(stage, "t")?;
    let old = open_old(stage, WRITER, "s/one")?;
    stage.world.with(WRITER, |at: &mut Platform, _| at.mount.follow_snapshot_pages());
    let poll = |stage: &mut Cluster| {
        stage.wait(SECOND * 20)?;
        let mut asked = None;
        stage.world.with(WRITER, |at: &mut Platform, _| {
            asked = at.mount.poll_snapshot_pages().filter(|it| it.1 == [other]).map(|it| it.0);
        });
        stage.require("only the other snapshot keeps its pages", asked.is_some())?;
        Ok::<_, Violation>(asked.unwrap_or_default())
    };
    begin_deletion(stage, &snapshot);
    let superseded = poll(stage)?;
    let error = stage.result(WRITER, &read_op(old, blocks(0, 1)))?.err();
    stage.require("a read fails without waiting for the drop", error == Some(OpError::Stale))?;
    stage.world.crash(stage.leader());
    for number in [superseded, poll(stage)?] {
        stage.wait(SECOND)?;
        require_states(stage, &[Closing, Ready])?;
        stage.world.with(WRITER, |at: &mut Platform, _| at.mount.snapshot_pages_dropped(number));
    }
    await_removal(stage, &snapshot)
}

/// A deletion waits for the additions that are queued, also behind a drop of the same blocks.
pub const QUEUE_STOPPED: Script =
    Script { name: "a snapshot is deleted while the queue is stopped", run: queue_stopped };

fn queue_stopped() -> Result<(), Violation> {
    let (mut pair, snapshot) = with_snapshot(plan().features(FEATURES & !INCOMPAT_REDUNDANCY))?;
    let content = pair.contents[0].clone();
    pair.run(&[Write(0, 9), Commit, Commit])?;
    let node = trees(&pair.stage).shared.root().node.blkno();
    lose(&mut pair.stage, node)?;
    pair.run(&[Resize(0)])?;
    restore(&mut pair, "s/one", &content)?;
    begin_deletion(&mut pair.stage, &snapshot);
    pair.run(&[Commit])?;
    require_states(&pair.stage, &[Closing])?;
    pair.stage.world.disk_mut().make_unreadable(node, false);
    await_removal(&mut pair.stage, &snapshot)?;
    finish(pair)
}

/// While the records cannot be read, the live files can be used, and no snapshot loses a block.
pub const RECORDS_LOST: Script =
    Script { name: "the records of the snapshots are unreadable", run: records_lost };

fn records_lost() -> Result<(), Violation> {
    let (mut pair, _) = with_snapshot(plan().features(FEATURES & !INCOMPAT_REDUNDANCY))?;
    let (content, node) = (pair.contents[0].clone(), trees(&pair.stage).snapshots.root().node);
    lose(&mut pair.stage, node.blkno())?;
    pair.stage.answers(OTHER, &lookup(ROOT, ".snapshots"), Err(OpError::Io))?;
    expect_creation(&mut pair.stage, &spec("t"), Err(ErrorCode::Io))?;
    (0..20).try_for_each(|_| pair.run(&[Write(0, SIZE), Commit]))?;
    pair.stage.world.disk_mut().make_unreadable(node.blkno(), false);
    pair.stage.wait(SECOND * 20)?;
    compare_old(&mut pair.stage, "s/one", &content)?;
    finish(pair)
}

/// A snapshot without its manifest gives errors, and can be deleted. Others are not affected.
pub const MANIFEST_LOST: Script =
    Script { name: "the manifest of a snapshot is corrupt", run: manifest_lost };

fn manifest_lost() -> Result<(), Violation> {
    let (mut pair, snapshot) = with_snapshot(plan().features(FEATURES & !INCOMPAT_REDUNDANCY))?;
    let stage = &mut pair.stage;
    create(stage, "t")?;
    stage.world.disk_mut().overwrite(snapshot.manifest.node.blkno(), Rc::new(Block::ZERO));
    stage.world.crash(stage.leader());
    stage.wait(SECOND * 20)?;
    let views = walk(stage, OTHER, ".snapshots")?;
    stage.answers(OTHER, &lookup(views, "s"), Err(OpError::Io))?;
    delete(stage, &snapshot)?;
    create(stage, "u")?;
    compare_old(stage, "t/one", &pair.contents[0])
}

/// A command's freeze prevents a snapshot. It waits for a snapshot's freeze, which no thaw ends.
pub const FROZEN: Script = Script { name: "a snapshot meets a freeze", run: frozen };

fn frozen() -> Result<(), Violation> {
    let (mut pair, _) = with_snapshot(plan())?;
    let stage = &mut pair.stage;
    stage.world.pause(OTHER, SECOND * 3);
    let operator = begin_request(stage, creation(&spec("t"), SECOND * 10));
    thaw_without_token(stage, FreezeResult::NotFrozen)?;
    let freezer = ask_freeze(stage, SECOND * 20);
    expect(stage, freezer, FreezeResult::Done, &[])?;
    let result = await_answer(stage, operator)?;
    stage.require(&format!("{result:?} is a success"), result == Ok(FreezeResult::Done))?;
    expect_creation(stage, &spec("u"), Ok(FreezeResult::AlreadyFrozen))?;
    compare_old(stage, "t/one", &pair.contents[0])?;
    thaw(stage, FreezeResult::Done, &[])
}

/// The writers continue at once if the command is killed while it waits for a mount.
pub const ABANDONED: Script = Script { name: "a snapshot's command is killed", run: abandoned };

fn abandoned() -> Result<(), Violation> {
    let (mut pair, _) = with_snapshot(plan())?;
    let stage = &mut pair.stage;
    stage.world.pause(OTHER, SECOND * 3);
    let operator = begin_request(stage, creation(&spec("t"), MINUTE));
    stage.wait(SECOND)?;
    stage.require("the writer is frozen", stage.mount(WRITER).is_freezing())?;
    stage.world.crash(operator);
    stage.wait(SECOND / 2)?;
    stage.require("the writer continues", !stage.mount(WRITER).is_freezing())?;
    stage.wait(SECOND * 5)?;
    require_states(stage, &[Ready])?;
    stage.audit_volume()
}
