//! Scripts for files with a history: copies that are gone, first overwrites, and many extents.

use super::super::Script;
use super::super::calls::{begin, call, end, write};
use super::super::checksums::pair::Pair;
use super::super::checksums::pair::Step::{Commit, Fsync, Punch, Resize, Swap, Write};
use super::super::journals::stage::{OTHER, WRITER};
use super::super::offline::agent::BLOCK;
use super::super::offline::resize;
use super::{LARGE, SHARE_ALL, SIZE, UNITS, clone_op, finish, plan, start};
use crate::check::Violation;
use outrider_core::client::op::clones::CloneMode;
use outrider_core::client::op::{Op, Reply};
use outrider_core::format::checksums::Unit;

const MIB: u64 = 1 << 20;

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
        pair.run(&[Write(0, MIB), Commit, Swap, SHARE_ALL])?;
        pair.run(on_copy)?;
        pair.run(&[Swap])?;
        let (before, steps) = (pair.blkno(LARGE)?, [Write(LARGE, BLOCK)]);
        if is_in_place { pair.run_with_cuts(&steps) } else { pair.run(&steps) }?;
        let is_right = (pair.blkno(LARGE)? == before) == is_in_place;
        pair.stage.require(&format!("in place after {on_copy:?}: {is_in_place}"), is_right)?;
        pair.run(&[Write(0, 3 * LARGE), Commit])?;
        finish(pair)?;
    }
    Ok(())
}

/// After those of other files, a first overwrite goes to a new block, and the next one stays there.
pub const FIRST_OVERWRITE: Script =
    Script { name: "a first overwrite is redirected", run: first_overwrite };

fn first_overwrite() -> Result<(), Violation> {
    for unit in UNITS {
        let mut pair = Pair::on(start(plan().blocks(1 << 15))?, unit)?;
        for name in ["a", "b", "c"] {
            let other = pair.stage.file_with(WRITER, name, b"old")?;
            pair.run(&[Fsync])?;
            write(&mut pair.stage.world, other, 0, b"new")?;
        }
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
    let mut pair = Pair::on(start(plan())?, Unit::Small)?;
    (0..3000).try_for_each(|number| pair.run(&[Write(2 * number * BLOCK, BLOCK)]))?;
    call(&mut pair.stage.world, WRITER, clone_op(pair.files[0], pair.files[1], CloneMode::Whole))?;
    pair.run(&[Swap, Commit])?;
    let ino = pair.files[0].ino;
    let truncation = begin(&mut pair.stage.world, WRITER, resize(ino, 0));
    let seen = call(&mut pair.stage.world, OTHER, Op::Getattr { ino })?.reply;
    let is_midway = matches!(seen, Reply::Attr(it) if it.size == 0 && it.sectors > 0);
    pair.stage.require(&format!("{seen:?} is from the middle"), is_midway)?;
    end(&mut pair.stage.world, WRITER, truncation)?;
    finish(pair)
}
