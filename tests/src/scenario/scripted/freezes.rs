//! Scripts that freeze the volume: it stays unchanged, or the thaw says that it may not have.

use super::calls::{File, begin, begin_with, call, outcome, write};
use super::courtesy::{ends, evictions, start_for};
use super::journals::stage::{OTHER, WRITER, pair, writer};
use super::{Script, run};
use crate::check::Violation;
use crate::fixtures::journals::recovered_items;
use crate::model::name;
use crate::scenario::operator::{AdminRequest, Operator};
use crate::sim::cluster::volume::serverless_volume;
use crate::sim::cluster::{Builder, Cluster};
use crate::sim::platform::{Platform, WriteFault};
use crate::sim::time::{MILLI, MINUTE, SECOND};
use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::client::fs::ROOT;
use outrider_core::client::node::MountState;
use outrider_core::client::op::{Op, OpError, Reply, WriteAt};
use outrider_core::format::ClientId;
use outrider_core::format::key::{FileBlock, Key};
use outrider_core::format::layout::ROOT_BLKNO;
use outrider_core::format::wire::message::{
    ClientRequest, FreezeReport, FreezeRequest, FreezeResult,
};
use std::time::Duration;

const TOKEN: u64 = 7;

/// Starts an operator with a request.
pub(super) fn ask(stage: &mut Cluster, request: ClientRequest<'static>) -> HostId {
    stage.world.add_host("operator", AdminRequest { volume: stage.volume, request })
}

pub(super) fn ask_freeze(stage: &mut Cluster, timeout: Duration) -> HostId {
    let timeout_ms = timeout.as_millis() as u32;
    ask(stage, ClientRequest::Freeze(FreezeRequest { token: TOKEN, timeout_ms }))
}

/// Waits for an operator's report, which must have this result and name these clients.
pub(super) fn expect(
    stage: &mut Cluster,
    operator: HostId,
    result: FreezeResult,
    clients: &[ClientId],
) -> Result<(), Violation> {
    let report = |world: &World| world.guest(operator).and_then(|at: &Operator| at.report);
    stage.until("the operator has a report", |world| report(world).is_some())?;
    let (_, report) = report(&stage.world).expect("it was awaited");
    stage.world.crash(operator);
    let expected = FreezeReport::new(result, clients.iter().copied());
    stage.require(&format!("the result is {result:?}, not {report:?}"), report == expected)
}

pub(super) fn freeze(stage: &mut Cluster, timeout: Duration) -> Result<(), Violation> {
    let operator = ask_freeze(stage, timeout);
    expect(stage, operator, FreezeResult::Done, &[])
}

pub(super) fn thaw(
    stage: &mut Cluster,
    result: FreezeResult,
    clients: &[ClientId],
) -> Result<(), Violation> {
    let operator = ask(stage, ClientRequest::Thaw(TOKEN));
    expect(stage, operator, result, clients)
}

pub(super) fn thaw_without_token(
    stage: &mut Cluster,
    result: FreezeResult,
) -> Result<(), Violation> {
    let operator = ask(stage, ClientRequest::Thaw(0));
    expect(stage, operator, result, &[])
}

fn begin_write(stage: &mut Cluster, file: File, at: WriteAt, data: &[u8]) -> u64 {
    let File { host, ino, handle } = file;
    let op = Op::Write { ino, handle, at, len: data.len() as u32, clear_setid: false, sync: None };
    begin_with(&mut stage.world, host, op, data)
}

/// Requires that a serverless mount of a copy of the device finds the expected files.
fn audit_copy(stage: &Cluster) -> Result<(), Violation> {
    let (image, volume) = (stage.world.disk().durable().clone(), stage.volume);
    let snapshot = serverless_volume(&image, &volume);
    // The audit uses the last of these mounts.
    let copy = Builder::new(1).on((image, volume)).servers(0).mounts(OTHER.0 + 1);
    let mut copy = copy.each_mount(|it| it.serverless = snapshot).build();
    copy.await_state(OTHER, MountState::Mounted)?;
    for (file, data) in &stage.synced {
        let lookup = begin(&mut copy.world, OTHER, Op::Lookup { dir: ROOT, name: name(file) });
        let found = outcome(&mut copy.world, OTHER, lookup, MINUTE)?;
        let size = match found.and_then(Result::ok).map(|found| found.reply) {
            Some(Reply::Entry(attr)) => Some(attr.size),
            _ => None,
        };
        let expected = data.as_ref().map(|data| data.len() as u64);
        stage.require(&format!("the copy has all of {file:?}"), size == expected)?;
    }
    copy.audit_volume()
}

/// A freeze commits unsynced changes. Reads go on, writers wait, and the device does not change.
pub const HOLDS: Script = Script { name: "a freeze holds", run: holds };

fn holds() -> Result<(), Violation> {
    let mut stage = start_for(8)?;
    let file = stage.put("unsynced")?;
    stage.expect_file("unsynced", b"unsynced");
    let from = stage.world.now();
    freeze(&mut stage, MINUTE)?;
    stage.require("it is reached within a second", stage.world.now().since(from) < SECOND)?;
    let changes = |world: &World| world.disk().changes(ROOT_BLKNO.0..world.disk().blocks());
    let before = changes(&stage.world);
    audit_copy(&stage)?;

    let overwrite = begin_write(&mut stage, file, WriteAt::Offset(0), b"overwritten");
    let unlink = begin(&mut stage.world, OTHER, Op::Unlink { dir: ROOT, name: name("unsynced") });
    let third = stage.add_mount();
    run(&mut stage.world, SECOND)?;
    // The waiting changes hold no lock.
    let from = stage.world.now();
    stage.audit_files()?;
    call(&mut stage.world, OTHER, Op::UpdateAtime { ino: file.ino })?;
    stage.require("reads go on", stage.world.now().since(from) < SECOND)?;
    stage.world.with(OTHER, |at: &mut Platform, now| at.interrupt(now, unlink));
    let ended = outcome(&mut stage.world, OTHER, unlink, SECOND * 2)?;
    stage.require("a signal ends a wait", matches!(ended, Some(Err(OpError::Interrupted))))?;
    stage.world.with(OTHER, |at: &mut Platform, now| at.mount.leave(now));
    let second = ask_freeze(&mut stage, MINUTE);
    expect(&mut stage, second, FreezeResult::AlreadyFrozen, &[])?;
    let ended = outcome(&mut stage.world, WRITER, overwrite, SECOND * 12)?;
    stage.require("a write waits", ended.is_none())?;
    stage.require("the device is unchanged", changes(&stage.world) == before)?;

    thaw(&mut stage, FreezeResult::Done, &[])?;
    ends(&mut stage, WRITER, overwrite, SECOND)?;
    stage.await_state(third, MountState::Mounted)?;
    stage.await_state(OTHER, MountState::Left)?;
    thaw(&mut stage, FreezeResult::Done, &[])
}

/// A freeze waits until the kernel has written back its pages. The script acts as that kernel.
pub const DIRTY_PAGES: Script = Script { name: "a freeze writes pages back", run: dirty_pages };

fn dirty_pages() -> Result<(), Violation> {
    let mut stage = start_for(8)?;
    let file @ File { ino, handle, .. } = stage.put("mapped")?;
    let fault = || Op::ReadPages { ino, handle, at: 0, len: 4096, stores: true };
    call(&mut stage.world, WRITER, fault())?;
    let operator = ask_freeze(&mut stage, MINUTE);
    run(&mut stage.world, SECOND)?;
    let again = begin(&mut stage.world, WRITER, fault());
    let stored = begin_write(&mut stage, file, WriteAt::Mapped(0), b"stored");
    ends(&mut stage, WRITER, stored, SECOND)?;
    stage.world.with(WRITER, |at: &mut Platform, now| {
        while let Some(invalidation) = at.invalidations.pop_front() {
            at.mount.invalidated(now, &invalidation);
        }
    });
    expect(&mut stage, operator, FreezeResult::Done, &[])?;
    stage.expect_file("mapped", b"stored");
    stage.audit_files()?;
    let ended = outcome(&mut stage.world, WRITER, again, SECOND)?;
    stage.require("no page can be dirtied", ended.is_none())?;
    thaw(&mut stage, FreezeResult::Done, &[])?;
    ends(&mut stage, WRITER, again, SECOND)
}

/// A freeze ends by a timeout, a failover, a crash, an eviction or another command.
pub const BROKEN: Script = Script { name: "a freeze is broken", run: broken };

fn broken() -> Result<(), Violation> {
    let mut stage = start_for(8)?;
    let (file, client) = (stage.put("file")?, writer(&stage.world).client().expect("mounted"));

    freeze(&mut stage, SECOND * 2)?;
    stage.partition(SECOND * 3);
    run(&mut stage.world, SECOND * 2 + MILLI * 500)?;
    stage.require("a mount thaws by its own clock", !writer(&stage.world).is_freezing())?;
    thaw(&mut stage, FreezeResult::Expired, &[])?;
    thaw_without_token(&mut stage, FreezeResult::Expired)?;
    run(&mut stage.world, SECOND * 3)?;

    freeze(&mut stage, MINUTE)?;
    thaw_without_token(&mut stage, FreezeResult::Done)?;
    thaw_without_token(&mut stage, FreezeResult::Interrupted)?;
    thaw(&mut stage, FreezeResult::Interrupted, &[])?;

    // A freeze that was never reached must not look like one that held until an earlier thaw.
    stage.partition(SECOND);
    let draining = ask_freeze(&mut stage, MINUTE);
    run(&mut stage.world, MILLI * 300)?;
    thaw_without_token(&mut stage, FreezeResult::NotFrozen)?;
    expect(&mut stage, draining, FreezeResult::Interrupted, &[])?;
    thaw_without_token(&mut stage, FreezeResult::NotFrozen)?;
    run(&mut stage.world, SECOND * 3)?;

    freeze(&mut stage, MINUTE)?;
    let written = begin_write(&mut stage, file, WriteAt::End, b"more");
    stage.world.crash(stage.leader());
    ends(&mut stage, WRITER, written, SECOND * 8)?;
    thaw(&mut stage, FreezeResult::NotFrozen, &[])?;

    freeze(&mut stage, MINUTE)?;
    stage.world.crash(WRITER);
    thaw(&mut stage, FreezeResult::Unconfirmed, &[client])?;
    let refused = ask_freeze(&mut stage, SECOND * 3);
    expect(&mut stage, refused, FreezeResult::Silent, &[client])?;

    stage.open(OTHER, "file")?;
    stage.require("the conflict has evicted it", evictions(&stage.world) == 1)?;
    let refused = ask_freeze(&mut stage, SECOND * 3);
    expect(&mut stage, refused, FreezeResult::Evicted, &[client])?;
    stage.fence_manually(client)?;
    freeze(&mut stage, MINUTE)?;
    thaw(&mut stage, FreezeResult::Done, &[])?;
    thaw_without_token(&mut stage, FreezeResult::Interrupted)?;
    thaw(&mut stage, FreezeResult::Done, &[])
}

/// The deletion of thousands of checksum items lets another mount have the lock, and then waits for
/// a thaw.
pub const LONG_DELETION: Script =
    Script { name: "a freeze meets a long deletion", run: long_deletion };

fn long_deletion() -> Result<(), Violation> {
    // The simulated deletion is shorter than the usual grace period.
    let mut stage =
        pair(15).clients_max(8).each_mount(|it| it.limits.locks.grace = MILLI).start()?;
    let (file, neighbour) = (stage.put("large")?, stage.put("neighbour")?);
    (1..8000).try_for_each(|number| write(&mut stage.world, file, number << 20, b"x"))?;
    stage.close_file(file)?;
    call(&mut stage.world, WRITER, Op::Unlink { dir: ROOT, name: name("large") })?;
    call(&mut stage.world, WRITER, Op::Forget { ino: file.ino, lookups: 1 })?;
    let extents = Key::extent(file.ino, FileBlock(0))..Key::checksums(file.ino, 0);
    while recovered_items(&stage.world.disk().image(), &stage.volume)
        .is_ok_and(|items| items.range(extents.clone()).next().is_some())
    {
        stage.await_transaction()?;
    }
    let is_deleted = |world: &World| writer(world).counters().deleted > 0;
    stage.stat(OTHER, neighbour.ino)?;
    stage.require("the lock is handed over first", !is_deleted(&stage.world))?;
    // The operator needs a second to start.
    stage.world.pause(WRITER, MILLI * 1500);
    freeze(&mut stage, MINUTE)?;
    stage.require("the freeze is reached first", !is_deleted(&stage.world))?;
    thaw(&mut stage, FreezeResult::Done, &[])?;
    stage.until("the file is deleted", is_deleted)?;
    stage.audit_volume()
}

/// A freeze begins during the transfer of a page read, for which the invalidation waits.
pub const PAGE_READ: Script = Script { name: "a freeze meets a page read", run: page_read };

fn page_read() -> Result<(), Violation> {
    let (mut stage, _, read) = freeze_during_page_read()?;
    ends(&mut stage, WRITER, read, SECOND)
}

/// Returns the file, and the call that reads it.
pub(super) fn freeze_during_page_read() -> Result<(Cluster, File, u64), Violation> {
    let mut stage = start_for(8)?;
    let file @ File { ino, handle, .. } = stage.put("mapped")?;
    stage.world.with(WRITER, |at: &mut Platform, _| at.write_fault = Some(WriteFault::Unanswered));
    let fault = Op::ReadPages { ino, handle, at: 0, len: 4096, stores: true };
    let read = begin(&mut stage.world, WRITER, fault);
    stage.until("it reads", |world| {
        world.guest(WRITER).is_some_and(Platform::has_begun_page_reads)
    })?;
    ask_freeze(&mut stage, MINUTE);
    stage.until("the mount freezes", |world| writer(world).is_freezing())?;
    stage.world.with(WRITER, |at: &mut Platform, _| at.write_fault = None);
    Ok((stage, file, read))
}
