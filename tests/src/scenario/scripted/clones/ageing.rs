//! Scripts for files with a history: copies that are gone, first overwrites, and many extents.

use super::super::Script;
use super::super::calls::{File, begin, begin_with, call, end, open, outcome};
use super::super::checksums::pair::Pair;
use super::super::checksums::pair::Step::{Checksums, Commit, Fsync, Punch, Resize, Swap, Write};
use super::super::journals::stage::{OTHER, WRITER, writer};
use super::super::offline::agent::{BLOCK, MIB, write_op};
use super::super::offline::resize;
use super::{LARGE, SHARE_ALL, SIZE, UNITS, clone_op, finish, plan, start};
use crate::check::Violation;
use crate::model::name;
use crate::sim::platform::Platform;
use crate::sim::time::{MILLI, MINUTE};
use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::client::fs::ROOT;
use outrider_core::client::node::MountState;
use outrider_core::client::op::checksums::ChecksumAction::Off;
use outrider_core::client::op::clones::CloneMode;
use outrider_core::client::op::{Op, Reply, WriteAt};
use outrider_core::format::checksums::Unit;

/// A cloned block is overwritten in place exactly if no other file has it, through power cuts.
pub const UNSHARED: Script = Script { name: "the copy of a file is deleted", run: unshared };

fn unshared() -> Result<(), Violation> {
    for (on_copy, is_in_place) in [
        (&[][..], false),
        (&[Commit], false),
        (&[Resize(0), Commit], true),
        (&[Punch(LARGE, LARGE), Commit], true),
    ] {
        let plan = plan().blocks(1 << 15).each_mount(|it| it.limits.data_blocks = 512);
        let mut pair = Pair::on(start(plan)?, Unit::Small)?;
        pair.run(&[Checksums(Off), Write(0, MIB), Commit, Swap, SHARE_ALL])?;
        pair.run(on_copy)?;
        pair.run(&[Swap])?;
        // A smaller write would be redirected, to save the wait for its mark.
        let (before, steps) = (pair.blkno(LARGE)?, [Write(LARGE, LARGE)]);
        if is_in_place { pair.run_with_cuts(&steps) } else { pair.run(&steps) }?;
        let is_right = (pair.blkno(LARGE)? == before) == is_in_place;
        pair.stage.require(&format!("in place after {on_copy:?}: {is_in_place}"), is_right)?;
        pair.run(&[Write(0, 3 * LARGE), Commit])?;
        finish(pair)?;
    }
    Ok(())
}

/// A first overwrite goes to a new block, and the next one stays there.
pub const FIRST_OVERWRITE: Script =
    Script { name: "a first overwrite is redirected", run: first_overwrite };

fn first_overwrite() -> Result<(), Violation> {
    for unit in UNITS {
        let mut pair = Pair::on(start(plan().blocks(1 << 15))?, unit)?;
        pair.run(&[Write(0, SIZE)])?;
        let first = pair.blkno(0)?;
        pair.run_with_cuts(&[Write(100, 16), Write(BLOCK, BLOCK), Write(SIZE - 9, 20)])?;
        let second = pair.blkno(0)?;
        pair.run(&[Write(100, 16), Fsync])?;
        let is_right = first != second && pair.blkno(0)? == second;
        pair.stage.require("the block moves once", is_right)?;
        finish(pair)?;
    }
    Ok(())
}

/// Another host gets the lock of a file while its truncation still has extents to free.
pub const LONG_REMOVAL: Script = Script { name: "a long truncation gives way", run: long_removal };

fn long_removal() -> Result<(), Violation> {
    let mut pair = with_many_extents()?;
    let truncation = begin_truncation(&mut pair)?;
    end(&mut pair.stage.world, WRITER, truncation)?;
    finish(pair)
}

/// The model of the first file is empty, as after its truncation.
fn with_many_extents() -> Result<Pair, Violation> {
    let mut pair = Pair::on(start(plan())?, Unit::Small)?;
    (0..3000).try_for_each(|number| pair.run(&[Write(2 * number * BLOCK, BLOCK)]))?;
    call(&mut pair.stage.world, WRITER, clone_op(pair.files[0], pair.files[1], CloneMode::Whole))?;
    pair.run(&[Swap, Commit]).map(|()| pair)
}

/// Returns the call that truncates the first file, once it has paused.
fn begin_truncation(pair: &mut Pair) -> Result<u64, Violation> {
    let truncation = begin(&mut pair.stage.world, WRITER, resize(pair.files[0].ino, 0));
    sectors_midway(pair, OTHER).map(|_| truncation)
}

/// The sectors of the first file, whose truncation this host must find unfinished.
fn sectors_midway(pair: &mut Pair, host: HostId) -> Result<u64, Violation> {
    let seen = call(&mut pair.stage.world, host, Op::Getattr { ino: pair.files[0].ino })?.reply;
    let sectors = match seen {
        Reply::Attr(it) if it.size == 0 => it.sectors,
        _ => 0,
    };
    pair.stage.require(&format!("{seen:?} is from the middle"), sectors > 0).map(|()| sectors)
}

/// A paused truncation keeps its file open, so it succeeds although another host unlinks the file.
pub const UNLINKED_IN_PAUSE: Script =
    Script { name: "a file is unlinked while its truncation pauses", run: unlinked_in_pause };

fn unlinked_in_pause() -> Result<(), Violation> {
    let mut pair = with_many_extents()?;
    pair.stage.close_file(pair.files[0])?;
    let handles = writer(&pair.stage.world).handles_open();
    let truncation = begin_truncation(&mut pair)?;
    let stage = &mut pair.stage;
    stage.require("it has a handle", writer(&stage.world).handles_open() == handles + 1)?;
    let deleted = |world: &World| {
        let mounts = [WRITER, OTHER].into_iter().filter_map(|host| world.guest::<Platform>(host));
        mounts.map(|it| it.mount.counters().deleted).sum::<u64>()
    };
    call(&mut stage.world, OTHER, Op::Unlink { dir: ROOT, name: name("two") })?;
    let ended = outcome(&mut stage.world, WRITER, truncation, MINUTE)?;
    let reply = ended.map(|it| it.map(|done| done.reply));
    let is_right = matches!(reply, Some(Ok(Reply::Attr(it))) if it.nlink == 0 && it.sectors == 0);
    stage.require(&format!("{reply:?} is of an empty file without a name"), is_right)?;
    stage.until("the file is deleted", |world| deleted(world) == 1)?;
    stage.audit_volume()
}

/// A write that must first finish the truncation of a dead host gives way too.
pub const EARLIER_TRUNCATION: Script =
    Script { name: "a write finishes an earlier truncation", run: earlier_truncation };

fn earlier_truncation() -> Result<(), Violation> {
    let mut pair = with_many_extents()?;
    let third = pair.stage.add_mount();
    pair.stage.await_state(third, MountState::Mounted)?;
    let client = writer(&pair.stage.world).client().expect("it is mounted");
    begin_truncation(&mut pair)?;
    pair.stage.world.crash(WRITER);
    pair.stage.fence_manually(client)?;
    let file @ File { ino, handle, .. } = open(&mut pair.stage.world, OTHER, pair.files[0])?;
    let before = sectors_midway(&mut pair, third)?;
    let op = write_op(file, WriteAt::Offset(2 * BLOCK + 1), b"x");
    let written = begin_with(&mut pair.stage.world, OTHER, op, b"x");
    pair.stage.wait(MILLI * 10)?;
    let (after, stage) = (sectors_midway(&mut pair, third)?, &mut pair.stage);
    stage.require("the write has freed some extents", after < before)?;
    end(&mut stage.world, OTHER, written)?;
    let read =
        call(&mut stage.world, OTHER, Op::Read { ino, handle, at: 0, len: 3 * BLOCK as u32 })?;
    let expected = [&[0; 2 * BLOCK as usize + 1][..], b"x"].concat();
    stage.require("the file has only the new byte", read.data == expected)?;
    stage.audit_volume()
}
