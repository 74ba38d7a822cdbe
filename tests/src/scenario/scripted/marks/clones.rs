//! Scripts for doubts that meet clones and moves. Neither may extend an excuse to corrupt data.

use super::super::Script;
use super::super::calls::{File, call, end};
use super::super::checksums::pair::Step::{Checksums, Commit, Move, Punch, Share, Swap, Write};
use super::super::checksums::pair::{ADD, Pair, checksum_op};
use super::super::journals::stage::WRITER;
use super::super::offline::agent::{BLOCK, MIB, blocks, write_op};
use super::super::offline::crashes::waits;
use super::super::snapshots;
use super::{LARGE, SIZE, files, plan, stop_leaders};
use crate::check::Violation;
use crate::sim::time::{MINUTE, SECOND};
use outrider_core::client::node::MountLimits;
use outrider_core::client::op::archive::ArchiveOp;
use outrider_core::client::op::checksums::ChecksumAction::Show;
use outrider_core::client::op::checksums::{ChecksumRecord, PieceRecord};
use outrider_core::client::op::clones::{CloneMode, CloneOp};
use outrider_core::client::op::{Op, OpError, Reply, WriteAt};
use outrider_core::format::checksums::Unit;
use outrider_core::format::marks::SHIFT_DEFAULT;
use zerocopy::FromBytes;

/// A step that clones bytes of the first file to this offset of the second.
fn clone_into_second(pair: &Pair, from: u64, len: u64, to: u64) -> Op {
    let [source, File { ino, handle, .. }] = pair.files;
    Op::Clone(CloneOp { source: source.ino, from, ino, handle, to, len, mode: CloneMode::Step })
}

/// A block that a clone shares rots in a region that is in doubt.
pub const CLONED_EXTENT: Script =
    Script { name: "a cloned block rots in a doubt", run: cloned_extent };

fn cloned_extent() -> Result<(), Violation> {
    let mut pair = files(plan(), Unit::Small, SIZE)?;
    pair.run(&[Share(BLOCK, BLOCK, BLOCK), Commit])?;
    pair.fail_overwrite(0, BLOCK)?;
    pair.corrupt(BLOCK)?;

    pair.cannot_read(BLOCK)?;
    pair.run(&[Checksums(ADD)])?;
    pair.cannot_read(BLOCK)
}

/// A listed block in a doubt is cloned to another offset, where no entry would cover it.
pub const LISTED_CLONED: Script =
    Script { name: "a listed block in a doubt is cloned", run: listed_cloned };

fn listed_cloned() -> Result<(), Violation> {
    let mut pair = files(plan(), Unit::Small, SIZE)?;
    pair.list_as_corrupt(&[0])?;
    pair.fail_overwrite(BLOCK, BLOCK)?;

    let clone = clone_into_second(&pair, 0, BLOCK, LARGE);
    pair.stage.answers(WRITER, &clone, Err(OpError::Io))?;

    // Its sound neighbour can be cloned.
    pair.run(&[Swap, Share(BLOCK, BLOCK, LARGE)])?;
    pair.reads_elsewhere(LARGE / BLOCK, 1)
}

/// A corrupt block outside any doubt is cloned or moved into a region that is in doubt.
pub const ENTERING: Script = Script { name: "a corrupt block enters a doubt", run: entering };

fn entering() -> Result<(), Violation> {
    // The offsets differ, so the doubt of one region of the source covers two of the target.
    let mut pair = files(plan(), Unit::Small, SIZE)?;
    pair.fail_overwrite(0, BLOCK)?;
    pair.corrupt(LARGE)?;
    let clone = clone_into_second(&pair, 0, 2 * LARGE, 3 * LARGE + BLOCK);
    let reply = pair.stage.result(WRITER, &clone)?.map(|done| done.reply);
    let has_stopped = matches!(reply, Err(OpError::Io) | Ok(Reply::Offset(..=LARGE)));
    pair.stage.require(&format!("the clone stops before that block: {reply:?}"), has_stopped)?;

    // The target has a doubt of its own.
    let mut pair = files(plan(), Unit::Small, SIZE)?;
    pair.corrupt(0)?;
    pair.run(&[Swap, Punch(BLOCK, BLOCK)])?;
    pair.fail_overwrite(0, BLOCK)?;
    let [target, source] = pair.files.map(|file| file.ino);
    let moved = ArchiveOp::Move { source, range: blocks(0, 1), ino: target, to: BLOCK };
    pair.stage.answers(WRITER, &Op::Archive(moved), Err(OpError::Io))?;

    pair.run(&[Move(BLOCK, BLOCK, BLOCK)])?;
    pair.reads_elsewhere(0, 2)
}

/// A block in doubt is cloned into a region that has a corrupt block before or after it.
pub const NEIGHBOURS: Script =
    Script { name: "a doubt is cloned beside a corrupt block", run: neighbours };

fn neighbours() -> Result<(), Violation> {
    for corrupt in [0, 2 * BLOCK] {
        let mut pair = files(plan(), Unit::Small, SIZE)?;
        pair.corrupt(corrupt)?;
        pair.run(&[Swap])?;
        pair.fail_overwrite(0, BLOCK)?;

        let clone = clone_into_second(&pair, 0, BLOCK, BLOCK);
        pair.stage.answers(WRITER, &clone, Err(OpError::Io))?;
        pair.run(&[Swap])?;
        pair.cannot_read(corrupt)?;

        // A clone that replaces the corrupt block succeeds.
        pair.run(&[Share(0, SIZE, 0)])?;
        pair.settle()?;
    }
    Ok(())
}

/// Likewise beside sound blocks, which take many transfers to verify on either side.
pub const MANY_NEIGHBOURS: Script =
    Script { name: "a doubt is cloned into a large region", run: many_neighbours };

fn many_neighbours() -> Result<(), Violation> {
    let plan = plan().each_mount(|it| it.region_shift = Some(SHIFT_DEFAULT));
    let mut pair = files(plan, Unit::Small, 16 * MIB)?;
    pair.fail_overwrite(0, BLOCK)?;
    pair.run(&[Swap, Share(0, BLOCK, 8 * MIB)])?;
    pair.settle()
}

/// Two clones have the same blocks and checksums, but only one is still in doubt. A scrub must not
/// take the other for verified.
pub const DIGESTS: Script = Script { name: "a clone is settled before its source", run: digests };

fn digests() -> Result<(), Violation> {
    let mut pair = files(plan(), Unit::Small, BLOCK)?;
    let same_bytes = pair.contents[0].clone();
    pair.fail_write(pair.files[0], 0, &same_bytes)?;
    pair.run(&[Swap, Share(0, BLOCK, 0)])?;

    for are_alike in [false, true] {
        pair.settle()?;
        let settled = first_digest(&mut pair)?;
        pair.run(&[Swap])?;
        let other = first_digest(&mut pair)?;
        pair.stage.require("digests differ as the doubts do", (settled == other) == are_alike)?;
    }
    Ok(())
}

/// The digest of the first piece of the first file.
fn first_digest(pair: &mut Pair) -> Result<[u8; 16], Violation> {
    let shown = call(&mut pair.stage.world, WRITER, checksum_op(pair.files[0].ino, Show))?;
    let (_, pieces) = ChecksumRecord::read_from_prefix(&shown.data).expect("a record");
    let (piece, _) = PieceRecord::read_from_prefix(pieces).expect("a piece");
    Ok(piece.digest)
}

/// The copy of a cloned block in doubt lowers the horizon of a durable mark. Nothing can become
/// durable then, so an overwrite of a block below the old horizon waits.
pub const LOWERED_HORIZON: Script =
    Script { name: "a copy in a doubt lowers the horizon", run: lowered_horizon };

fn lowered_horizon() -> Result<(), Violation> {
    let plan = plan().each_mount(|mount| {
        mount.limits = MountLimits { journal_blocks: 0, ..MountLimits::small() };
        mount.timing.mark_period = MINUTE;
    });
    let mut pair = files(plan, Unit::Small, SIZE)?;
    let snapshot = snapshots::create(&mut pair.stage, "first")?;
    pair.run(&[Write(0, 2 * BLOCK), Commit])?;
    pair.fail_overwrite(0, BLOCK)?;
    pair.run(&[Swap, Share(0, BLOCK, 0), Swap])?;

    // The region is marked under the snapshot's horizon.
    let write = pair.begin_overwrite(BLOCK, BLOCK);
    end(&mut pair.stage.world, WRITER, write)?;
    snapshots::delete(&mut pair.stage, &snapshot)?;
    pair.stage.wait(SECOND * 10)?;
    stop_leaders(&mut pair);

    pair.run(&[Write(100, 9)])?;
    waits(&mut pair.stage, WRITER, &write_op(pair.files[0], WriteAt::Disk(2 * BLOCK), b"x"))
}
