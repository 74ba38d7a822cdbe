//! Scripts in which an operator on another host asks the leader for the trouble of mounts.

use super::Script;
use super::calls::{File, begin, begin_lock, begin_with, call, open, outcome, write};
use super::courtesy::{ends, start_for};
use super::freezes::{ask, freeze, freeze_during_page_read, thaw};
use super::journals::stage::{OTHER, WRITER, writer};
use crate::check::Violation;
use crate::scenario::operator::Operator;
use crate::sim::cluster::Cluster;
use crate::sim::platform::{Platform, WriteFault};
use crate::sim::time::{MINUTE, SECOND};
use crate::sim::world::World;
use outrider_core::client::op::{FallocateMode, Op, OpError, WriteAt};
use outrider_core::file_locks::client::LockCommand;
use outrider_core::format::ClientId;
use outrider_core::format::wire::message::{ClientRequest, FreezeResult, TroubleRecord};

/// The first report from this client on.
fn query(stage: &mut Cluster, from: ClientId) -> Result<TroubleRecord, Violation> {
    let operator = ask(stage, ClientRequest::NextTrouble(from));
    let answer = |world: &World| world.guest(operator).and_then(|it: &Operator| it.trouble);
    stage.until("the operator has an answer", |world| answer(world).is_some())?;
    let report = answer(&stage.world).expect("it was awaited");
    stage.world.crash(operator);
    Ok(report)
}

fn require_none(stage: &mut Cluster, when: &str) -> Result<(), Violation> {
    let report = query(stage, ClientId(0))?;
    stage.require(&format!("no trouble is reported {when}: {report:?}"), report.is_empty())
}

fn require_of_writer(
    stage: &mut Cluster,
    what: &str,
    is_right: impl Fn(&TroubleRecord) -> bool,
) -> Result<(), Violation> {
    let client = writer(&stage.world).client().expect("it is mounted");
    let report = query(stage, client)?;
    let is_right = report.client == client.0 && is_right(&report);
    stage.require(&format!("{what} is reported: {report:?}"), is_right)
}

fn withhold_transfers(stage: &mut Cluster, are_withheld: bool) {
    let fault = are_withheld.then_some(WriteFault::Unanswered);
    stage.world.with(WRITER, |at: &mut Platform, _| at.write_fault = fault);
}

fn begin_write(stage: &mut Cluster, File { ino, handle, .. }: File, blocks: u32) -> u64 {
    let len = blocks * 4096;
    let op = Op::Write { ino, handle, at: WriteAt::Offset(0), len, clear_setid: false, sync: None };
    begin_with(&mut stage.world, WRITER, op, &vec![1; len as usize])
}

/// A write hangs beside requests that work, and then blocks a revocation.
pub const STALL: Script = Script { name: "a stalled request is reported", run: stall };

fn stall() -> Result<(), Violation> {
    let mut stage = start_for(8)?;
    let (file, neighbour) = (stage.put("hung")?, stage.put("neighbour")?);
    withhold_transfers(&mut stage, true);
    let hung = begin_write(&mut stage, file, 1);
    stage.wait(SECOND * 50)?;
    require_none(&mut stage, "within a minute")?;
    stage.stat(WRITER, neighbour.ino)?;
    stage.wait(SECOND * 15)?;
    let is_named = |it: &TroubleRecord| {
        it.request_ino == file.ino.0 && it.awaited == TroubleRecord::name("data-io")
    };
    require_of_writer(&mut stage, "the write", is_named)?;
    stage.world.crash(stage.leader());
    stage.wait(SECOND * 20)?;
    require_of_writer(&mut stage, "the write, to the next leader,", is_named)?;
    let blocked = begin(&mut stage.world, OTHER, Op::Getattr { ino: file.ino });
    stage.wait(SECOND * 70)?;
    require_of_writer(&mut stage, "the revocation", |it| it.revocations == 1)?;
    withhold_transfers(&mut stage, false);
    ends(&mut stage, WRITER, hung, MINUTE)?;
    ends(&mut stage, OTHER, blocked, MINUTE)?;
    stage.wait(SECOND * 3)?;
    require_none(&mut stage, "after the recovery")
}

/// Requests wait for a file lock, for a thaw, and for a slow write that progresses.
pub const LONG_WAITS: Script = Script { name: "long waits are no trouble", run: long_waits };

fn long_waits() -> Result<(), Violation> {
    let mut stage = start_for(8)?;
    let file = stage.put("slow")?;
    let theirs = open(&mut stage.world, OTHER, file)?;
    let locked = begin_lock(&mut stage.world, file, LockCommand::Wait);
    ends(&mut stage, WRITER, locked, MINUTE)?;
    begin_lock(&mut stage.world, theirs, LockCommand::Wait);
    // A write over these blocks and the holes between them needs several transfers.
    (1..32).try_for_each(|nth| write(&mut stage.world, file, nth * 8192, &[1; 4096]))?;
    freeze(&mut stage, MINUTE * 2)?;
    withhold_transfers(&mut stage, true);
    let (slow, queued) = (begin_write(&mut stage, file, 64), begin_write(&mut stage, file, 1));
    stage.wait(SECOND * 70)?;
    require_none(&mut stage, "during a freeze")?;
    thaw(&mut stage, FreezeResult::Done, &[])?;
    stage.wait(SECOND * 40)?;
    let runs = writer(&stage.world).counters().runs;
    withhold_transfers(&mut stage, false);
    stage.until("the write goes on", |world| writer(world).counters().runs > runs)?;
    withhold_transfers(&mut stage, true);
    let ended = outcome(&mut stage.world, WRITER, slow, SECOND * 40)?;
    stage.require("the write is still in progress", ended.is_none())?;
    require_none(&mut stage, "while a write progresses")?;
    withhold_transfers(&mut stage, false);
    ends(&mut stage, WRITER, queued, MINUTE)
}

/// Allocations fail. Those that nearly fit count, and ordinary ones on a volume that is filling.
pub const NO_SPACE: Script = Script { name: "a lasting lack of space is reported", run: no_space };

fn no_space() -> Result<(), Violation> {
    let mut stage = start_for(8)?;
    let File { ino, handle, .. } = stage.put("large")?;
    let allocate = |len| Op::Fallocate { ino, handle, at: 0, len, mode: FallocateMode::Allocate };
    let size = writer(&stage.world).space().blocks * 4096;
    let fail = |stage: &mut Cluster, len, times| {
        (0..times).try_for_each(|_| {
            let id = begin(&mut stage.world, WRITER, allocate(len));
            let ended = outcome(&mut stage.world, WRITER, id, MINUTE)?;
            stage.require("it lacks space", matches!(ended, Some(Err(OpError::NoSpace))))?;
            stage.wait(SECOND * 3)
        })
    };
    let is_named = |it: &TroubleRecord| it.refusals == 3 && it.refusal_ino == ino.0;
    fail(&mut stage, size * 5 / 4, 4)?;
    require_none(&mut stage, "after requests for more than the volume")?;
    fail(&mut stage, size, 2)?;
    require_none(&mut stage, "after two failures")?;
    fail(&mut stage, size, 1)?;
    require_of_writer(&mut stage, "the third failure", is_named)?;
    call(&mut stage.world, WRITER, allocate(8192))?;
    stage.wait(SECOND * 5)?;
    require_none(&mut stage, "after a success")?;

    // A sixteenth of the volume stays free.
    let used = writer(&stage.world).space().blocks_available * 4096 - size / 16;
    call(&mut stage.world, WRITER, allocate(used))?;
    stage.wait(SECOND * 5)?;
    fail(&mut stage, used + size / 3, 4)?;
    require_none(&mut stage, "after requests for far more than is free")?;
    fail(&mut stage, used + size / 5, 3)?;
    require_of_writer(&mut stage, "the next series", is_named)?;
    stage.wait(SECOND * 90)?;
    require_none(&mut stage, "long after the last failure")
}

/// Passes only if a freeze deadlocks with a page read, and that read is reported.
pub fn deadlock_is_reported() -> Result<(), Violation> {
    let (mut stage, file, _) = freeze_during_page_read()?;
    stage.wait(SECOND * 130)?;
    require_of_writer(&mut stage, "the page read", |it| {
        it.request_ino == file.ino.0 && it.operation == TroubleRecord::name("read-pages")
    })
}
