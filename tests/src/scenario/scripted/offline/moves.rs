//! Scripts in which blocks move between online files.

use super::super::Script;
use super::super::calls::{File, begin, call, end, write};
use super::super::journals::stage::{OTHER, WRITER};
use super::agent::{BLOCK, blocks, content};
use super::{ALL, resize};
use crate::check::Violation;
use crate::sim::cluster::Cluster;
use outrider_core::client::op::archive::{ArchiveOp, ByteRange};
use outrider_core::client::op::{FallocateMode, Op, OpError};

fn move_op(source: File, range: ByteRange, target: File, block: u64) -> Op {
    Op::Archive(ArchiveOp::Move { source: source.ino, range, ino: target.ino, to: block * BLOCK })
}

/// A file that another host has changed since it was cached moves behind the end of a truncated
/// one, into preallocated space.
pub const APPENDED: Script = Script { name: "blocks move behind a file's end", run: appended };

fn appended() -> Result<(), Violation> {
    Cluster::in_place_both()?.into_iter().try_for_each(appended_on)
}

fn appended_on(mut stage: Cluster) -> Result<(), Violation> {
    let data = content(30);
    let theirs = stage.file_with(OTHER, "source", &content(10))?;
    let target @ File { ino, handle, .. } = stage.file_with(WRITER, "target", &content(20))?;
    let source = stage.open_at_once(WRITER, theirs.ino)?;
    call(&mut stage.world, WRITER, resize(ino, 9))?;
    let (at, len, mode) = (2 * BLOCK, 2 * BLOCK, FallocateMode::AllocateKeepSize);
    call(&mut stage.world, WRITER, Op::Fallocate { ino, handle, at, len, mode })?;
    let sealed = [stage.seal(WRITER, source.ino)?, stage.seal(WRITER, ino)?];
    stage.answers(WRITER, &move_op(source, ALL, target, 0), Err(OpError::Invalid))?;
    stage.answers(WRITER, &move_op(source, ALL, source, 8), Err(OpError::Invalid))?;
    stage.answers(WRITER, &move_op(source, ALL, target, 1 << 51), Err(OpError::FileTooBig))?;
    stage.changes(WRITER, &move_op(source, blocks(0, 1), target, 1), 1)?;
    let mut wanted = [[20; 9].as_slice(), &[0; BLOCK as usize - 9], &[10; BLOCK as usize]].concat();
    stage.holds(target, &wanted)?;
    for old in sealed {
        stage.answers(OTHER, &old.release(ALL), Err(OpError::Stale))?;
    }
    // The second move needs no zeroing, which would drop the cached blocks too.
    let rest = [[0; BLOCK as usize].as_slice(), &content(10)[BLOCK as usize..]].concat();
    stage.holds(target, &wanted)?;
    stage.holds(source, &rest)?;
    write(&mut stage.world, theirs, BLOCK, &data[BLOCK as usize..])?;
    (0..2).try_for_each(|turn| {
        stage.changes(WRITER, &move_op(source, ALL, target, 1), 3 - 3 * turn)
    })?;
    wanted.extend(&data[BLOCK as usize..]);
    stage.holds(target, &wanted)?;
    stage.holds(theirs, &vec![0; data.len()])?;
    // What lay behind the source's end would show inside the target.
    call(&mut stage.world, WRITER, resize(ino, 16 * BLOCK))?;
    stage.answers(WRITER, &move_op(source, ALL, target, 8), Err(OpError::Invalid))?;
    stage.audit_volume()
}

/// Two mounts move blocks between the same two files in both directions at once, beside writes.
pub const CROSSED: Script = Script { name: "moves cross each other", run: crossed };

fn crossed() -> Result<(), Violation> {
    let (mut stage, data) = (Cluster::new(&[])?, [7; 4 * BLOCK as usize]);
    let (one, two) =
        (stage.file_with(WRITER, "one", &data)?, stage.file_with(OTHER, "two", &data)?);
    let mut calls = Vec::new();
    for block in 0..4 {
        let host = [WRITER, OTHER][block as usize % 2];
        for (source, target) in [(one, two), (two, one)] {
            let op = move_op(source, blocks(block, 1), target, 4 + block);
            calls.push((host, begin(&mut stage.world, host, op)));
        }
    }
    write(&mut stage.world, one, 8 * BLOCK, &data)?;
    calls.into_iter().try_for_each(|(host, id)| end(&mut stage.world, host, id).map(drop))?;
    stage.holds(one, &[[0; 4 * BLOCK as usize], data, data].concat())?;
    stage.holds(two, &[[0; 4 * BLOCK as usize], data].concat())?;
    stage.audit_volume()
}
