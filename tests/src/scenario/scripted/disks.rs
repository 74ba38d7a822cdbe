//! Scripts in which a write to a virtual disk stays in flight.

use super::Script;
use super::calls::{File, begin_with, call, create_named, end, open};
use super::journals::stage::{OTHER, WRITER};
use crate::check::Violation;
use crate::sim::cluster::Cluster;
use crate::sim::platform::{Platform, WriteFault};
use crate::sim::time::SECOND;
use outrider_core::client::op::archive::ArchiveOp;
use outrider_core::client::op::{FallocateMode, Op, SetAttr, WriteAt};
use outrider_core::format::BLOCK_BYTES;

const BLOCK: u64 = BLOCK_BYTES as u64;

/// Requests for other blocks proceed. All others wait for the write, and later writes for them.
pub const IN_FLIGHT: Script = Script { name: "a write to a disk stays in flight", run: in_flight };

fn write(File { ino, handle, .. }: File, at: WriteAt, len: u32) -> Op {
    Op::Write { ino, handle, at, len, clear_setid: false, sync: None }
}

fn resize(File { ino, .. }: File, size: u64) -> Op {
    Op::Setattr { ino, handle: None, set: SetAttr { size: Some(size), ..SetAttr::default() } }
}

fn in_flight() -> Result<(), Violation> {
    let mut stage = Cluster::new(&[])?;
    let file @ File { ino, handle, .. } = create_named(&mut stage.world, WRITER, "image")?;
    call(&mut stage.world, WRITER, resize(file, 8 * BLOCK))?;
    // A host that has a marked file open takes its lock now and then, to look for doubts.
    let other = open(&mut stage.world, OTHER, file)?;
    call(&mut stage.world, OTHER, Op::Release { ino, handle: other.handle })?;
    let block = |number| write(file, WriteAt::Disk(number * BLOCK), BLOCK as u32);
    let mode = FallocateMode::PunchHole;
    for (host, waiter) in [
        (WRITER, write(file, WriteAt::Disk(512), 512)),
        (WRITER, write(file, WriteAt::Offset(1), 1)),
        (WRITER, Op::Read { ino, handle, at: 0, len: 512 }),
        (WRITER, Op::Fallocate { ino, handle, at: 0, len: BLOCK, mode }),
        (WRITER, Op::Archive(ArchiveOp::Seal { ino })),
        (OTHER, resize(other, 4 * BLOCK)),
    ] {
        stage
            .world
            .with(WRITER, |at: &mut Platform, _| at.write_fault = Some(WriteFault::Unanswered));
        let mut calls = Vec::new();
        for (host, op) in
            [(WRITER, block(0)), (WRITER, block(1)), (host, waiter.clone()), (WRITER, block(3))]
        {
            calls.push((host, begin_with(&mut stage.world, host, op, &[1; BLOCK_BYTES])));
            stage.wait(SECOND)?;
        }
        let platform = |host| stage.world.guest::<Platform>(host).expect("it runs");
        let has_ended = calls.iter().any(|(host, id)| platform(*host).has_ended(*id));
        let transfers = platform(WRITER).transfers();
        stage.require(
            &format!("{waiter:?} waits, beside {transfers} transfers"),
            !has_ended && transfers == 2,
        )?;
        stage.world.with(WRITER, |at: &mut Platform, _| at.write_fault = None);
        calls.into_iter().try_for_each(|(host, id)| end(&mut stage.world, host, id).map(drop))?;
    }
    stage.audit_volume()
}
