//! Scripts in which the device fails or loses writes of file data. No file may then show blocks
//! that were never written for it, or bytes that were truncated.

use super::calls::{
    File, begin, begin_with, call, change, create_named, fsync, outcome, write, write_twice,
};
use super::journals::stage::{OTHER, WRITER, writer};
use super::{Script, run};
use crate::check::Violation;
use crate::sim::cluster::Cluster;
use crate::sim::platform::{Platform, WriteFault};
use crate::sim::time::{MINUTE, SECOND};
use outrider_core::client::node::MountState;
use outrider_core::client::op::{Op, OpError, SetAttr, WriteAt};
use outrider_core::format::BLOCK_BYTES;

/// A file of one block, which is durable in the journal or in a transaction.
fn start() -> Result<(Cluster, File), Violation> {
    let mut stage = Cluster::new(&[])?;
    let file = create_named(&mut stage.world, WRITER, "file")?;
    write_twice(&mut stage.world, file, &[1; BLOCK_BYTES])?;
    call(&mut stage.world, WRITER, fsync(file))?;
    stage.expect_file("file", &[1; BLOCK_BYTES]);
    Ok((stage, file))
}

fn set_fault(stage: &mut Cluster, fault: Option<WriteFault>) {
    stage.world.with(WRITER, |at: &mut Platform, _| at.write_fault = fault);
}

fn fail_flush(stage: &mut Cluster) {
    stage.world.with(WRITER, |at: &mut Platform, _| at.flushes_to_fail = 1);
}

fn append(stage: &mut Cluster, file: File) -> Result<(), Violation> {
    write(&mut stage.world, file, BLOCK_BYTES as u64, &[2; BLOCK_BYTES])
}

fn expect_eio(stage: &mut Cluster, what: &str, id: u64) -> Result<(), Violation> {
    let result = outcome(&mut stage.world, WRITER, id, MINUTE)?;
    stage.require(what, matches!(result, Some(Err(OpError::Io))))
}

/// Requires that the writer has withdrawn, and that exactly the synced state remains.
fn audit_withdrawal(stage: &mut Cluster) -> Result<(), Violation> {
    stage.audit()?;
    stage.until("the farewell is answered", |world| writer(world).is_farewell_done())?;
    stage.require("it counts as evicted", writer(&stage.world).state() == MountState::Evicted)
}

/// Writes fail for a second, while the other mount reads the file.
pub const TRANSIENT: Script = Script { name: "data writes fail for a second", run: transient };

fn transient() -> Result<(), Violation> {
    let (mut stage, file) = start()?;
    let File { ino, handle, .. } = stage.open(OTHER, "file")?.expect("it is synced");
    set_fault(&mut stage, Some(WriteFault::Fails));
    append(&mut stage, file)?;
    write(&mut stage.world, file, 0, &[3])?;
    let read = begin(&mut stage.world, OTHER, Op::Read { ino, handle, at: 0, len: 1 << 16 });
    run(&mut stage.world, SECOND)?;
    set_fault(&mut stage, None);
    let data = [&[3][..], &[1; BLOCK_BYTES - 1], &[2; BLOCK_BYTES]].concat();
    let read = outcome(&mut stage.world, OTHER, read, MINUTE)?;
    stage.require("the reader sees both", matches!(read, Some(Ok(read)) if read.data == data))?;
    call(&mut stage.world, WRITER, fsync(file))?;
    stage.expect_file("file", &data);
    stage.crash_and_audit()
}

/// An initializing write fails for good, while a read of its block waits for it.
pub const ALLOCATION_LOST: Script =
    Script { name: "an initializing write is lost", run: allocation_lost };

fn allocation_lost() -> Result<(), Violation> {
    let (mut stage, file @ File { ino, handle, .. }) = start()?;
    set_fault(&mut stage, Some(WriteFault::Fails));
    append(&mut stage, file)?;
    let read = Op::Read { ino, handle, at: BLOCK_BYTES as u64, len: 9 };
    let read = begin(&mut stage.world, WRITER, read);
    expect_eio(&mut stage, "the block's old contents are not read", read)?;
    audit_withdrawal(&mut stage)
}

/// An overwrite fails for good, beside an initializing write that succeeds.
pub const OVERWRITE_LOST: Script = Script { name: "an overwrite is lost", run: overwrite_lost };

fn overwrite_lost() -> Result<(), Violation> {
    let (mut stage, file) = start()?;
    stage.put("other")?;
    stage.until("it is written", |world| writer(world).is_quiet())?;
    set_fault(&mut stage, Some(WriteFault::Fails));
    write(&mut stage.world, file, 0, &[2; BLOCK_BYTES])?;
    let synced = begin(&mut stage.world, WRITER, fsync(file));
    expect_eio(&mut stage, "fsync reports the loss", synced)?;
    call(&mut stage.world, WRITER, fsync(file))?;
    stage.expect_file("other", b"other");
    stage.crash_and_audit()
}

/// The device drops an initializing write from its cache, and fails the flush of a journal entry or
/// of a transaction.
pub const FLUSH_LOSES_ALLOCATION: Script =
    Script { name: "a failed flush loses an initializing write", run: flush_loses_allocation };

fn flush_loses_allocation() -> Result<(), Violation> {
    for syncs in [true, false] {
        let (mut stage, file) = start()?;
        set_fault(&mut stage, Some(WriteFault::Dropped));
        append(&mut stage, file)?;
        fail_flush(&mut stage);
        if syncs {
            let synced = begin(&mut stage.world, WRITER, fsync(file));
            expect_eio(&mut stage, "fsync fails", synced)?;
        }
        audit_withdrawal(&mut stage)?;
    }
    Ok(())
}

/// A flush fails when some blocks of an initializing write have reached the device's cache.
pub const FLUSH_FAILS_IN_ALLOCATION: Script =
    Script { name: "a flush fails during an initializing write", run: flush_fails_in_allocation };

fn flush_fails_in_allocation() -> Result<(), Violation> {
    let (mut stage, File { ino, handle, .. }) = start()?;
    let other = stage.sync("other")?;
    change(&mut stage.world, other, 7)?;
    set_fault(&mut stage, Some(WriteFault::Unanswered));
    let (at, len) = (WriteAt::Offset(BLOCK_BYTES as u64), BLOCK_BYTES as u32);
    let op = Op::Write { ino, handle, at, len, clear_setid: false, sync: None };
    let written = begin_with(&mut stage.world, WRITER, op, &[2; BLOCK_BYTES]);
    stage.until("the transfer has begun", |world| !writer(world).is_quiet())?;
    fail_flush(&mut stage);
    begin(&mut stage.world, WRITER, fsync(other));
    stage.until("the flush fails", |world| writer(world).counters().flushes_failed > 0)?;
    set_fault(&mut stage, None);
    expect_eio(&mut stage, "the write fails", written)?;
    audit_withdrawal(&mut stage)
}

fn resize(stage: &mut Cluster, file: File, size: u64) -> Result<(), Violation> {
    let set = SetAttr { size: Some(size), ..SetAttr::default() };
    call(&mut stage.world, WRITER, Op::Setattr { ino: file.ino, handle: None, set }).map(drop)
}

/// A durable file of 8 bytes, whose block still holds the bytes that were truncated.
fn start_truncated() -> Result<(Cluster, File), Violation> {
    let (mut stage, file) = start()?;
    resize(&mut stage, file, 8)?;
    call(&mut stage.world, WRITER, fsync(file))?;
    stage.expect_file("file", &[1; 8]);
    Ok((stage, file))
}

/// An append within the last block fails for good, or is dropped before a flush that fails.
pub const APPEND_LOST: Script =
    Script { name: "an append within a block is lost", run: append_lost };

fn append_lost() -> Result<(), Violation> {
    for fault in [WriteFault::Fails, WriteFault::Dropped] {
        let (mut stage, file) = start_truncated()?;
        set_fault(&mut stage, Some(fault));
        write(&mut stage.world, file, 8, &[2; 8])?;
        if fault == WriteFault::Dropped {
            fail_flush(&mut stage);
        }
        let synced = begin(&mut stage.world, WRITER, fsync(file));
        expect_eio(&mut stage, "fsync fails", synced)?;
        audit_withdrawal(&mut stage)?;
    }
    Ok(())
}

/// A file grows within its last block, and the flush after the zeroing of those bytes fails.
pub const FLUSH_FAILS_AFTER_ZEROING: Script =
    Script { name: "a flush fails after a tail is zeroed", run: flush_fails_after_zeroing };

fn flush_fails_after_zeroing() -> Result<(), Violation> {
    let (mut stage, file) = start_truncated()?;
    resize(&mut stage, file, 16)?;
    fail_flush(&mut stage);
    audit_withdrawal(&mut stage)
}
