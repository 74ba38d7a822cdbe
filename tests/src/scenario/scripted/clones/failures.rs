//! Scripts for clones on hosts and devices that fail.

use super::super::Script;
use super::super::calls::{
    File, begin, begin_lock, call, create_named, end, fsync, open, outcome, write,
};
use super::super::checksums::pair::Pair;
use super::super::checksums::pair::Step::{Checksums, Commit, Fsync, Resize, Share, Swap, Write};
use super::super::journals::stage::{OTHER, WRITER};
use super::super::offline::agent::{BLOCK, blocks, read_op, write_op};
use super::super::offline::resize;
use super::{
    FEATURES, LARGE, SHARE_ALL, SIZE, clone_op, cloned, finish, plan, set_fault, start, trees,
};
use crate::check::Violation;
use crate::sim::platform::resources::Resources;
use crate::sim::platform::{Platform, WriteFault};
use crate::sim::time::{MILLI, SECOND};
use outrider_core::client::node::MountState;
use outrider_core::client::op::checksums::ChecksumAction::Off;
use outrider_core::client::op::clones::CloneMode::{Copy, Step};
use outrider_core::client::op::{Op, OpError, OpenAccess, OpenHow, Reply, WriteAt};
use outrider_core::file_locks::client::LockCommand;
use outrider_core::format::checksums::Unit::{Large, Small};
use outrider_core::format::features::INCOMPAT_REDUNDANCY;
use outrider_core::lock::Mode;
use outrider_hosted::mount::rejoin::{Rejoin, RejoinPolicy};
use std::rc::Rc;
use std::time::Duration;

/// The cloning host has only a read lock. It commits, or dies after a sync, also with the leader.
pub const TEMPLATE_DELETED: Script =
    Script { name: "a template is deleted before its clone commits", run: template_deleted };

fn template_deleted() -> Result<(), Violation> {
    for deaths in 0..3 {
        let mut ages = [SECOND / 10, SECOND * 30].into_iter();
        let plan = plan().each_mount(|it| it.timing.dirty_age = ages.next().expect("two mounts"));
        let mut pair = cloned(plan, Small)?;
        let (stage, template) = (&mut pair.stage, pair.files[1]);
        let file = create_named(&mut stage.world, OTHER, "clone")?;
        stage.changes(OTHER, &clone_op(template, file, Step), SIZE)?;
        let modes = [WRITER, OTHER].map(|host| stage.mount(host).lock_mode(template.ino));
        stage.require("both hosts can read the template", modes == [Mode::Read; 2])?;
        call(&mut stage.world, OTHER, fsync(file))?;
        [OTHER, stage.leader()][..deaths].iter().for_each(|host| stage.world.crash(*host));
        let content = pair.contents[1].clone();
        pair.run(&[Resize(0), Swap, Resize(0), Commit])?;
        (pair.files[0], pair.contents[0]) = (open(&mut pair.stage.world, WRITER, file)?, content);
        finish(pair)?;
    }
    Ok(())
}

/// A failed transaction keeps its references. A redirect that may be lost is never committed.
pub const FLUSH_FAILS: Script = Script { name: "a flush fails after a clone", run: flush_fails };

fn flush_fails() -> Result<(), Violation> {
    let mut pair = cloned(plan(), Small)?;
    pair.run(&[Share(0, LARGE, LARGE)])?;
    pair.stage.world.with(WRITER, |at: &mut Platform, _| at.flushes_to_fail = 5);
    pair.stage.wait(SECOND * 10)?;
    let before = pair.contents.clone();
    pair.run(&[Write(0, 1)])?;
    pair.stage.world.with(WRITER, |at: &mut Platform, _| at.flushes_to_fail = 1);
    pair.stage.await_state(WRITER, MountState::Evicted)?;
    for file in &mut pair.files {
        *file = open(&mut pair.stage.world, OTHER, *file)?;
    }
    pair.contents = before;
    pair.compare()?;
    pair.stage.audit_volume()
}

/// The loss of an overwrite fails the fsync of both files.
pub const WRITE_LOST: Script =
    Script { name: "a write is lost after its file was cloned", run: write_lost };

fn write_lost() -> Result<(), Violation> {
    let mut pair = Pair::on(start(plan())?, Small)?;
    pair.run(&[Write(0, 9), Write(0, 9), Commit, Write(0, 9), Fsync])?;
    set_fault(&mut pair.stage, Some(WriteFault::Fails));
    pair.run(&[Write(0, 9), Swap, SHARE_ALL])?;
    pair.stage.world.with(WRITER, |at: &mut Platform, _| at.retry_limit = Duration::ZERO);
    pair.files.iter().try_for_each(|it| pair.stage.answers(WRITER, &fsync(*it), Err(OpError::Io)))
}

/// Only a write that needs an unreadable block fails. Corrupt data is not copied, and stays
/// detectable.
pub const BAD_BLOCKS: Script =
    Script { name: "shared blocks are unreadable or corrupt", run: bad_blocks };

fn bad_blocks() -> Result<(), Violation> {
    for steps in [&[][..], &[Checksums(Off)]] {
        let mut pair = cloned(plan(), Small)?;
        pair.run(steps)?;
        let (file, bad) = (pair.files[0], pair.blkno(5 * BLOCK)?);
        pair.stage.world.disk_mut().make_unreadable(bad, true);
        pair.run(&[Write(BLOCK + 7, 9)])?;
        pair.stage.answers(
            WRITER,
            &write_op(file, WriteAt::Offset(5 * BLOCK), b"x"),
            Err(OpError::Io),
        )?;
        pair.stage.world.disk_mut().make_unreadable(bad, false);
        pair.compare()?;
    }

    let mut pair = cloned(plan(), Small)?;
    let (file, bad) = (pair.files[0], pair.blkno(6 * BLOCK)?);
    let other = Rc::clone(pair.stage.world.disk().content(bad.plus(1)));
    pair.stage.world.disk_mut().overwrite(bad, other);
    let file = open(&mut pair.stage.world, OTHER, file)?;
    write(&mut pair.stage.world, file, 9 * BLOCK, b"x")?;
    let is_copied = pair.blkno(6 * BLOCK)? != bad;
    pair.stage.require("the corrupt block is not copied", !is_copied)?;
    pair.stage.answers(OTHER, &read_op(file, blocks(6, 1)), Err(OpError::Io))
}

/// While a dead host's write may land, a clone waits and a copy does not share.
pub const RETAINED: Script = Script { name: "a retained file is cloned", run: retained };

fn retained() -> Result<(), Violation> {
    let mut pair = Pair::on(start(plan().without_marks())?, Small)?;
    pair.run(&[Write(0, 1 << 20), Commit, Write(0, 9)])?;
    let stage = &mut pair.stage;
    let target = create_named(&mut stage.world, OTHER, "clone")?;
    stage.world.crash(WRITER);
    let source = open(&mut stage.world, OTHER, pair.files[0])?;
    stage.answers(
        OTHER,
        &clone_op(source, target, Copy(source.handle)),
        Err(OpError::NotSupported),
    )?;
    let id = begin(&mut stage.world, OTHER, clone_op(source, target, Step));
    let ended = outcome(&mut stage.world, OTHER, id, MILLI * 500)?;
    stage.require("the clone waits", ended.is_none())?;
    end(&mut stage.world, OTHER, id).map(drop)
}

/// A step that waits for a fence within a unit cannot end short. A signal still ends it.
pub const RETAINED_IN_UNIT: Script =
    Script { name: "a clone meets a retained file within a unit", run: retained_in_unit };

fn retained_in_unit() -> Result<(), Violation> {
    let mut pair = Pair::on(start(plan().without_marks())?, Large)?;
    pair.run(&[Write(BLOCK, LARGE), Commit, Write(BLOCK, 9)])?;
    let stage = &mut pair.stage;
    let target = create_named(&mut stage.world, OTHER, "clone")?;
    stage.world.crash(WRITER);
    let source = open(&mut stage.world, OTHER, pair.files[0])?;

    let id = begin(&mut stage.world, OTHER, clone_op(source, target, Step));
    let has_waited = outcome(&mut stage.world, OTHER, id, MILLI * 200)?.is_none();
    stage.world.with(OTHER, |at: &mut Platform, now| at.interrupt(now, id));
    let ended = outcome(&mut stage.world, OTHER, id, SECOND * 2)?;
    let is_interrupted = matches!(ended, Some(Err(OpError::Interrupted)));
    stage.require(&format!("a signal ends its wait: {ended:?}"), has_waited && is_interrupted)
}

/// Nothing is skipped or freed meanwhile, and mounts go on.
pub const TABLE_UNREADABLE: Script =
    Script { name: "the table of shared blocks is unreadable", run: table_unreadable };

fn table_unreadable() -> Result<(), Violation> {
    let mut pair = cloned(plan().features(FEATURES & !INCOMPAT_REDUNDANCY), Small)?;
    pair.run(&[Commit])?;
    let (node, leader) = (trees(&pair.stage).shared.root().node.blkno(), pair.stage.leader());
    pair.stage.world.disk_mut().make_unreadable(node, true);
    pair.stage.world.crash(leader);
    pair.stage.wait(SECOND * 20)?;
    let third = create_named(&mut pair.stage.world, WRITER, "third")?;
    pair.stage.changes(WRITER, &clone_op(pair.files[0], third, Step), SIZE)?;
    pair.run(&[Resize(0), Swap, Resize(0), Commit, Write(0, 9), Commit])?;
    pair.stage.require("three entries wait", trees(&pair.stage).queued_references == 3)?;
    pair.stage.world.disk_mut().make_unreadable(node, false);
    pair.stage.wait(SECOND * 20)?;
    call(&mut pair.stage.world, WRITER, resize(third.ino, 0))?;
    finish(pair)
}

/// Neither file of a copy may be one whose lock was lost in an eviction.
pub const LOCK_LOST: Script =
    Script { name: "a clone uses a descriptor that was lost", run: lock_lost };

fn lock_lost() -> Result<(), Violation> {
    let mut pair =
        cloned(plan().each_mount(|it| it.rejoins = Some((RejoinPolicy::Always, 1))), Small)?;
    let (stage, lost) = (&mut pair.stage, pair.files[1]);
    let id = begin_lock(&mut stage.world, lost, LockCommand::Wait);
    end(&mut stage.world, WRITER, id)?;
    stage.partition(SECOND * 20);
    for _ in 0..60 {
        stage.wait(SECOND)?;
        stage
            .world
            .with(WRITER, |at: &mut Platform, _| at.rejoin.as_mut().map(Rejoin::all_invalidated));
    }
    // Another handle of the same file must not stand in for the lost one.
    call(
        &mut stage.world,
        WRITER,
        Op::Open { ino: lost.ino, how: OpenHow::new(OpenAccess::Read) },
    )?;
    let other = stage.file_with(WRITER, "other", &[1; BLOCK as usize])?;
    stage.answers(WRITER, &clone_op(other, lost, Step), Err(OpError::Io))?;
    stage.answers(WRITER, &clone_op(lost, other, Copy(lost.handle)), Err(OpError::Io))?;
    stage.changes(WRITER, &clone_op(lost, other, Step), SIZE)
}

/// A mount is evicted while one read has its only buffer and another waits for that. Both go on
/// after the rejoin.
pub const READS_EVICTED: Script =
    Script { name: "reads wait for a buffer at an eviction", run: reads_evicted };

fn reads_evicted() -> Result<(), Violation> {
    let rejoins = Some((RejoinPolicy::Always, 1));
    let mut pair = cloned(plan().each_mount(|mount| mount.rejoins = rejoins), Small)?;
    let stage = &mut pair.stage;
    // A file that is open for writing would be lost.
    let how = OpenHow::new(OpenAccess::Read);
    let ino = pair.files[0].ino;
    let Reply::Opened(handle) = call(&mut stage.world, WRITER, Op::Open { ino, how })?.reply else {
        panic!("an open gives a handle");
    };
    let resources = Resources { read_buffers: 1, ..Resources::AMPLE };
    stage.world.with(WRITER, |platform: &mut Platform, _| platform.restrict(resources));

    set_fault(stage, Some(WriteFault::Unanswered));
    let read = |at| read_op(File { host: WRITER, ino, handle }, blocks(at, 1));
    let reads = [0, 1].map(|at| begin(&mut stage.world, WRITER, read(at)));
    stage.wait(MILLI * 100)?;
    stage.partition(SECOND * 20);
    stage.wait(SECOND * 40)?;
    set_fault(stage, None);
    for _ in 0..30 {
        stage.wait(SECOND)?;
        stage.world.with(WRITER, |platform: &mut Platform, _| {
            platform.rejoin.as_mut().map(Rejoin::all_invalidated)
        });
    }

    for (id, wanted) in reads.into_iter().zip(pair.contents[0].chunks(BLOCK as usize)) {
        let found = end(&mut stage.world, WRITER, id)?.data;
        stage.require("the read has its data", found == wanted)?;
    }
    Ok(())
}
