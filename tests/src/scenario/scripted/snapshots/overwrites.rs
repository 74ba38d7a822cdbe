//! Scripts for the reserve that serves only overwrites of shared data.

use super::super::Script;
use super::super::calls::{File, begin_with, call, create_named, fsync, open, outcome, write};
use super::super::checksums::fill_volume;
use super::super::clones::start;
use super::super::journals::stage::{OTHER, WRITER};
use super::super::offline::agent::{BLOCK, MIB, write_op};
use super::super::reloads::reload_with;
use super::{compare_old, create, delete, plan};
use crate::check::Violation;
use crate::sim::cluster::Cluster;
use crate::sim::time::{MILLI, SECOND};
use outrider_core::client::node::MountLimits;
use outrider_core::client::op::{FallocateMode, Op, OpError, Reply, WriteAt};
use outrider_core::store::reserves::Floors;

/// A file that is larger than the reserve.
pub(super) fn database(stage: &mut Cluster) -> Result<File, Violation> {
    let file = create_named(&mut stage.world, WRITER, "database")?;
    for at in 0..Floors::of(&stage.volume).overwrites() * BLOCK / MIB + 3 {
        write(&mut stage.world, file, at * MIB, &vec![7; MIB as usize])?;
    }
    Ok(file)
}

/// Writes a file from its start until that is refused, and returns the number of blocks.
pub(super) fn exhaust(stage: &mut Cluster, file: File) -> Result<u64, Violation> {
    let mut blocks = 0;
    loop {
        let op = write_op(file, WriteAt::Offset(blocks * BLOCK), &[1; BLOCK as usize]);
        if let Err(error) = stage.result(file.host, &op)? {
            return stage.require("it lacks space", error == OpError::NoSpace).map(|()| blocks);
        }
        blocks += 1;
    }
}

/// Fills the volume, and returns a new file that can get no further block.
fn fill(stage: &mut Cluster) -> Result<File, Violation> {
    let filler = create_named(&mut stage.world, WRITER, "filler")?;
    let log = create_named(&mut stage.world, WRITER, "log")?;
    fill_volume(stage, filler)?;
    stage.wait(SECOND * 10)?;
    exhaust(stage, log).map(|_| log)
}

/// Each kind of overwrite gets blocks, and nothing else does, although the mount holds some.
pub const RESERVE: Script =
    Script { name: "shared data is overwritten on a full volume", run: reserve };

fn reserve() -> Result<(), Violation> {
    let stage = &mut start(plan().blocks(1 << 17))?;
    let (file, short) = (database(stage)?, stage.file_with(WRITER, "short", b"x")?);
    let snapshot = create(stage, "s")?;
    let (log, File { ino, handle, .. }) = (fill(stage)?, file);
    let fallocate = |at, mode| Op::Fallocate { ino, handle, at, len: 9, mode };
    let append = |file| write_op(file, WriteAt::End, b"x");
    let kinds = [WriteAt::Offset, WriteAt::Mapped, WriteAt::Disk];
    for number in 0..90 {
        // The last ones fill gaps. The table does not grow, so no recall precedes the reload.
        let block = if number < 84 { 2 * number } else { 2 * (number - 84) + 1 };
        let op = write_op(file, kinds[number as usize % 3](block * BLOCK), b"x");
        stage.answers(WRITER, &op, Ok(Reply::Count(1)))?;
        let growth = match number {
            80 => append(log),
            81 => append(short),
            82 => fallocate(MIB, FallocateMode::PunchHole),
            83 => fallocate(99 * MIB, FallocateMode::AllocateKeepSize),
            84.. => {
                reload_with(&mut stage.world, WRITER, MountLimits::small())?;
                append(short)
            }
            _ => continue,
        };
        stage.answers(WRITER, &growth, Err(OpError::NoSpace))?;
    }
    let (other, size) = (open(&mut stage.world, OTHER, file)?, Floors::of(&stage.volume));
    let (blocks, size) = (exhaust(stage, other)?, size.overwrites());
    let is_about = (size * 3 / 4..size * 5 / 4).contains(&blocks);
    stage.require(&format!("{blocks} overwrites take a reserve of {size}"), is_about)?;
    compare_old(stage, "s/database", &vec![7; MIB as usize])?;
    stage.audit_volume()?;
    delete(stage, &snapshot)?;
    call(&mut stage.world, WRITER, super::resize(ino, 0))?;
    stage.answers(WRITER, &append(log), Ok(Reply::Count(1)))
}

/// Appends that keep failing do not fail the overwrites of their mount, nor wait for their end.
pub const CONTENDED: Script =
    Script { name: "overwrites and appends contend for a full volume", run: contended };

fn contended() -> Result<(), Violation> {
    let stage = &mut start(plan().blocks(1 << 17))?;
    let file = database(stage)?;
    create(stage, "s")?;
    let append = write_op(fill(stage)?, WriteAt::End, &[1; BLOCK as usize]);
    let (mut pending, mut refusals, began) = (None, 0, stage.world.now());
    for number in 0..400 {
        let begin = || begin_with(&mut stage.world, WRITER, append.clone(), &[1; BLOCK as usize]);
        let id = *pending.get_or_insert_with(begin);
        write(&mut stage.world, file, 2 * number * BLOCK, b"x")?;
        call(&mut stage.world, WRITER, fsync(file))?;
        if let Some(result) = outcome(&mut stage.world, WRITER, id, MILLI * 50)? {
            (pending, refusals) = (None, refusals + u64::from(result.is_err()));
        }
    }
    let seconds = stage.world.now().since(began).as_secs();
    let what = format!("both go on: {refusals} appends are refused in {seconds} s");
    stage.require(&what, refusals > seconds / 10 && seconds < 60)?;
    stage.audit_volume()
}
