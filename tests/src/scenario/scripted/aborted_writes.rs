//! Scripts in which a write ends with an error while the device is slow to take its data. That
//! data must not land on what another mount has written since.

use super::calls::{File, begin_with, call, create_named, open, outcome, write};
use super::checksums::pair::checksum_op;
use super::journals::stage::{OTHER, WRITER, writer};
use super::quotas::allocate;
use super::{Script, run};
use crate::check::Violation;
use crate::sim::cluster::Cluster;
use crate::sim::platform::{Platform, WriteFault};
use crate::sim::time::{MINUTE, SECOND};
use outrider_core::client::op::checksums::ChecksumAction;
use outrider_core::client::op::{FallocateMode, Op, SyncScope, WriteAt};
use outrider_core::format::layout::FIRST_BLKNO;
use outrider_core::format::{BLOCK_BYTES, BlockNo};

const BLOCK: u64 = BLOCK_BYTES as u64;
const OLD: [u8; BLOCK_BYTES] = [1; BLOCK_BYTES];
const LATE: [u8; BLOCK_BYTES] = [2; BLOCK_BYTES];
const NEW: [u8; BLOCK_BYTES] = [3; BLOCK_BYTES];

/// After each number of attempts of a write, the writer's lease lapses and a signal arrives.
pub const INTERRUPTED: Script =
    Script { name: "a write is interrupted at each step", run: interrupted };

fn interrupted() -> Result<(), Violation> {
    // The first write to a reserved block changes no item before its transfer. A block that was
    // written twice has no checksum to remove.
    [0, 2, 1].into_iter().try_for_each(interrupted_after)
}

fn interrupted_after(writes: u32) -> Result<(), Violation> {
    let (mut attempts, mut has_abandoned) = (0, false);
    loop {
        let mut stage = Cluster::new(&[])?;
        let other = create_named(&mut stage.world, OTHER, "file")?;
        if writes == 0 {
            call(&mut stage.world, OTHER, allocate(other, 0, 1))?;
        }
        (0..writes).try_for_each(|_| write(&mut stage.world, other, 0, &OLD))?;
        let file = open(&mut stage.world, WRITER, other)?;
        let runs = writer(&stage.world).counters().runs + attempts;
        let id = begin_slow_write(&mut stage, file, 0);
        let is_reached = |at: &Platform| at.has_ended(id) || at.mount.counters().runs >= runs;
        stage.until("the write runs", |world| world.guest(WRITER).is_some_and(is_reached))?;
        if platform(&stage).has_ended(id) {
            return stage.require("a write was aborted after its transfer", has_abandoned);
        }
        stage.partition(SECOND * 7);
        stage.world.with(WRITER, |at: &mut Platform, now| at.interrupt(now, id));
        stage.world.pause(WRITER, SECOND * 5);
        run(&mut stage.world, SECOND * 6)?;
        has_abandoned |= is_abandoned(&mut stage, id)?;
        overwrite_and_audit(&mut stage, other, 0)?;
        attempts += 1;
    }
}

/// A write cannot read the extent before its own, which it needs only after its transfer.
pub const FAILED: Script = Script { name: "a write fails after its transfer", run: failed };

fn failed() -> Result<(), Violation> {
    const LAST: u64 = 300;
    let mut stage = Cluster::on_volume(false)?;
    let other = create_named(&mut stage.world, OTHER, "file")?;
    // The removal of checksums would read the neighbouring extents before the transfer.
    call(&mut stage.world, OTHER, checksum_op(other.ino, ChecksumAction::Off))?;
    // In this order no two blocks form one extent, and the extents fill several item blocks.
    // They are only reserved, because an overwrite changes the inode before its transfer.
    let offsets = (0..=LAST).rev().map(|block| block * BLOCK);
    for at in offsets.clone() {
        call(&mut stage.world, OTHER, allocate(other, at / BLOCK, 1))?;
    }
    let file = open(&mut stage.world, WRITER, other)?;
    write(&mut stage.world, file, LAST * BLOCK, &OLD)?;
    for at in offsets.skip(1) {
        let is_clean = |at: &Platform| at.mount.usage().dirty_items == 0;
        stage.until("it commits", |world| world.guest(WRITER).is_some_and(is_clean))?;
        set_unreadable(&mut stage, true);
        let id = begin_slow_write(&mut stage, file, at);
        let is_abandoned = is_abandoned(&mut stage, id)?;
        set_unreadable(&mut stage, false);
        if is_abandoned {
            return overwrite_and_audit(&mut stage, other, at);
        }
        end_slowness(&mut stage);
    }
    stage.require("a write has failed after its transfer", false)
}

/// A write past the end of a file zeroes the rest of its last block, and then finds no space.
pub const ZEROED: Script = Script { name: "a write fails after it has zeroed", run: zeroed };

fn zeroed() -> Result<(), Violation> {
    let mut stage = Cluster::new(&[])?;
    let other = create_named(&mut stage.world, OTHER, "file")?;
    write(&mut stage.world, other, 0, b"short")?;
    let file = open(&mut stage.world, WRITER, other)?;
    let File { ino, handle, .. } = create_named(&mut stage.world, WRITER, "large")?;
    let mut at = 0;
    for len in [256 * BLOCK, 16 * BLOCK, BLOCK] {
        loop {
            let fill = Op::Fallocate { ino, handle, at, len, mode: FallocateMode::Allocate };
            let fill = begin_with(&mut stage.world, WRITER, fill, &[]);
            let Some(Ok(_)) = outcome(&mut stage.world, WRITER, fill, MINUTE)? else { break };
            at += len;
        }
    }
    // Each write that still finds a block leaves a new partial one at the end.
    for last in (0..1000).map(|nth| nth * 2 * BLOCK) {
        run(&mut stage.world, SECOND * 2)?;
        let id = begin_slow(&mut stage, file, last + 2 * BLOCK, b"short");
        if is_abandoned(&mut stage, id)? {
            return overwrite_and_audit(&mut stage, other, last);
        }
        end_slowness(&mut stage);
    }
    stage.require("a write has failed after its zeroing", false)
}

fn set_unreadable(stage: &mut Cluster, is_unreadable: bool) {
    for blkno in (FIRST_BLKNO.0..stage.volume.blocks()).map(BlockNo) {
        stage.world.disk_mut().make_unreadable(blkno, is_unreadable);
    }
}

fn platform(stage: &Cluster) -> &Platform {
    stage.world.guest(WRITER).expect("it runs")
}

fn synced_write(File { ino, handle, .. }: File, at: u64) -> Op {
    let (at, len) = (WriteAt::Offset(at), BLOCK as u32);
    Op::Write { ino, handle, at, len, clear_setid: false, sync: Some(SyncScope::Data) }
}

/// Begins an overwrite that stays pending in write-behind until [`end_slowness`].
fn begin_slow_write(stage: &mut Cluster, file: File, at: u64) -> u64 {
    begin_slow(stage, file, at, &LATE)
}

fn begin_slow(stage: &mut Cluster, File { ino, handle, .. }: File, at: u64, data: &[u8]) -> u64 {
    stage.world.with(WRITER, |at: &mut Platform, _| {
        (at.write_fault, at.retry_limit) = (Some(WriteFault::Fails), MINUTE * 10);
    });
    let (at, len) = (WriteAt::Offset(at), data.len() as u32);
    let op = Op::Write { ino, handle, at, len, clear_setid: false, sync: None };
    begin_with(&mut stage.world, WRITER, op, data)
}

fn end_slowness(stage: &mut Cluster) {
    stage.world.with(WRITER, |at: &mut Platform, _| at.write_fault = None);
}

/// Waits for the end of a write. Returns whether it has failed and left its data pending.
fn is_abandoned(stage: &mut Cluster, id: u64) -> Result<bool, Violation> {
    let result = outcome(&mut stage.world, WRITER, id, MINUTE)?;
    stage.require("the write has ended", result.is_some())?;
    Ok(matches!(result, Some(Err(_))) && platform(stage).has_write_behind())
}

/// The other mount overwrites the block, and syncs. The writer's device recovers meanwhile.
fn overwrite_and_audit(stage: &mut Cluster, other: File, at: u64) -> Result<(), Violation> {
    let id = begin_with(&mut stage.world, OTHER, synced_write(other, at), &NEW);
    run(&mut stage.world, SECOND * 6)?;
    end_slowness(stage);
    let result = outcome(&mut stage.world, OTHER, id, MINUTE)?;
    stage.require("the other mount writes", matches!(result, Some(Ok(_))))?;
    run(&mut stage.world, SECOND)?;
    // The writer has no copy of the new data, so it reads the device.
    let File { ino, handle, .. } = open(&mut stage.world, WRITER, other)?;
    let read = Op::Read { ino, handle, at, len: BLOCK as u32 };
    let data = call(&mut stage.world, WRITER, read)?.data;
    stage.require("the synced data is on the device", data == NEW)
}
