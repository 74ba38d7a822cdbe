//! Scripts in which requests wait for offline data, and an agent on another mount lists them.

use super::calls::{File, begin, call, create_named, outcome};
use super::journals::stage::{OTHER, WRITER};
use super::reloads::reload_with;
use super::{Script, run};
use crate::check::Violation;
use crate::sim::cluster::Cluster;
use crate::sim::platform::Platform;
use crate::sim::time::{MINUTE, SECOND};
use outrider_core::client::node::{MountLimits, MountState};
use outrider_core::client::op::archive::{ArchiveOp, Awaited, ByteRange, Restored};
use outrider_core::client::op::query::Query;
use outrider_core::client::op::{Op, OpError, Reply, RequestId};
use outrider_core::format::wire::message::{Refusal, WaiterKey, WaiterList};
use std::time::Duration;

/// Waiters stay listed across a lost connection and a failover, until they end, are refused, or
/// their mount dies.
pub const LISTED: Script = Script { name: "waiters outlast their leader", run: listed };

/// Reads a block of an offline file, and notes the request under the block's number.
fn wait(stage: &mut Cluster, file: File, block: u64) -> Result<Awaited, Violation> {
    let File { host, ino, handle } = file;
    let id = begin(&mut stage.world, host, Op::Read { ino, handle, at: block * 4096, len: 4096 });
    let ended = outcome(&mut stage.world, host, id, MINUTE)?;
    let Some(Err(OpError::Offline(awaited))) = ended else { panic!("the read gave {ended:?}") };
    let refusal = note(stage, awaited);
    stage.require("a new waiter is not refused", refusal.is_none()).map(|()| awaited)
}

fn note(stage: &mut Cluster, awaited: Awaited) -> Option<u16> {
    let id = RequestId(awaited.block.0);
    let note = |at: &mut Platform, now| at.mount.note_waiter(now, id, awaited, Duration::ZERO);
    stage.world.with(WRITER, note).flatten()
}

/// Requires that the other mount sees waiters for these blocks, which are at least this old.
fn expect(stage: &mut Cluster, blocks: &[u64], age: Duration) -> Result<(), Violation> {
    let list = Op::Query(Query::Waiters { from: WaiterKey::FIRST });
    let bytes = call(&mut stage.world, OTHER, list)?.data;
    let list = WaiterList::of_bytes(&bytes).expect("a list");
    let is_old = list.iter().all(|(_, it)| u128::from(it.waited_ms.get()) >= age.as_millis());
    let is_so = is_old && list.iter().map(|(key, _)| key.block).eq(blocks.iter().copied());
    stage.require(&format!("{blocks:?} are awaited for {age:?}: {list:?}"), is_so)
}

fn offline_file(stage: &mut Cluster) -> Result<File, Violation> {
    let file = create_named(&mut stage.world, WRITER, "offline")?;
    let to = Restored {
        size: 1 << 20,
        version: 1,
        offline: true,
        mtime: None,
        ctime: None,
        crtime: None,
    };
    call(&mut stage.world, WRITER, Op::Archive(ArchiveOp::Restore { ino: file.ino, to }))?;
    Ok(file)
}

fn listed() -> Result<(), Violation> {
    let mut stage = Cluster::new(&[])?;
    let file = offline_file(&mut stage)?;
    let [first, refused, _] = [3, 5, 7].map(|block| wait(&mut stage, file, block));
    let (first, refused) = (first?, refused?);
    run(&mut stage.world, SECOND / 10)?;
    expect(&mut stage, &[3, 5, 7], Duration::ZERO)?;

    stage.world.restart_after(stage.leader(), SECOND * 5);
    run(&mut stage.world, SECOND * 20)?;
    expect(&mut stage, &[3, 5, 7], SECOND * 19)?;
    stage.partition(SECOND * 4);
    run(&mut stage.world, SECOND * 12)?;
    expect(&mut stage, &[3, 5, 7], SECOND * 30)?;

    let refusal = Refusal { ino: file.ino, first: 4, last: 6, kinds: 1, errno: 28 };
    let count = call(&mut stage.world, OTHER, Op::Query(Query::Refuse(refusal)))?.reply;
    stage.require("one waiter is refused", count == Reply::Offset(1))?;
    run(&mut stage.world, SECOND * 2)?;
    let errors = [first, refused].map(|awaited| note(&mut stage, awaited));
    stage.require("only it gets the error", errors == [None, Some(28)])?;
    stage.world.with(WRITER, |at: &mut Platform, now| at.mount.end_waiter(now, RequestId(3)));
    run(&mut stage.world, SECOND / 10)?;
    expect(&mut stage, &[7], SECOND * 30)?;

    stage.world.crash(WRITER);
    run(&mut stage.world, SECOND * 4)?;
    expect(&mut stage, &[], Duration::ZERO)
}

/// An agent's blocked call ends for each new waiter, whenever that appears. A waiter's mount hears
/// of the stage.
pub const AWAITED: Script = Script { name: "an agent awaits waiters", run: awaited };

const HOUR_MS: u32 = 3_600_000;

fn begin_await(stage: &mut Cluster, seen: u64, timeout_ms: u32) -> u64 {
    begin(&mut stage.world, OTHER, Op::Query(Query::AwaitWaiters { seen, timeout_ms }))
}

/// Requires that such a call ends within this time, and returns its generation.
fn end_await(stage: &mut Cluster, id: u64, within: Duration, why: &str) -> Result<u64, Violation> {
    let reply = outcome(&mut stage.world, OTHER, id, within)?.map(|it| it.map(|it| it.reply));
    let Some(Ok(Reply::Offset(generation))) = reply else {
        return stage.require(&format!("the call ends {why}: {reply:?}"), false).map(|()| 0);
    };
    Ok(generation)
}

/// Lists the waiters, and begins a call that they do not end.
fn block(stage: &mut Cluster, seen: u64, blocks: &[u64]) -> Result<u64, Violation> {
    expect(stage, blocks, Duration::ZERO)?;
    let id = begin_await(stage, seen, HOUR_MS);
    let ended = outcome(&mut stage.world, OTHER, id, SECOND * 5)?;
    stage.require("known waiters end no call", ended.is_none()).map(|()| id)
}

fn awaited() -> Result<(), Violation> {
    let mut stage = Cluster::new(&[])?;
    let stage = &mut stage;
    let (file, soon) = (offline_file(stage)?, SECOND / 10);
    let id = begin_await(stage, 0, HOUR_MS);
    let seen = end_await(stage, id, soon, "at first")?;
    let id = block(stage, seen, &[])?;
    wait(stage, file, 1)?;
    let seen = end_await(stage, id, soon, "for a new waiter")?;

    expect(stage, &[1], Duration::ZERO)?;
    wait(stage, file, 2)?;
    run(&mut stage.world, SECOND)?;
    let id = begin_await(stage, seen, HOUR_MS);
    let seen = end_await(stage, id, soon, "for a waiter that came while nothing watched")?;

    expect(stage, &[1, 2], Duration::ZERO)?;
    let id = begin_await(stage, seen, 2000);
    let same = end_await(stage, id, SECOND * 2 + soon, "after its timeout")?;
    stage.require("nothing was new", same == seen)?;
    wait(stage, file, 3)?;
    run(&mut stage.world, SECOND)?;
    let id = begin_await(stage, seen, HOUR_MS);
    let seen = end_await(stage, id, soon, "for a waiter that came between two calls")?;

    let id = block(stage, seen, &[1, 2, 3])?;
    stage.world.restart_after(stage.leader(), SECOND * 5);
    end_await(stage, id, MINUTE, "with a new leader")?;
    run(&mut stage.world, SECOND * 20)?;
    let id = begin_await(stage, 0, 0);
    let seen = end_await(stage, id, soon, "at once")?;
    let id = block(stage, seen, &[1, 2, 3])?;
    wait(stage, file, 4)?;
    let seen = end_await(stage, id, soon, "for a waiter at the new leader")?;

    let punch = ArchiveOp::Punch { ino: file.ino, range: ByteRange::ALL, version: 1 };
    call(&mut stage.world, OTHER, Op::Archive(punch))?;
    run(&mut stage.world, soon)?;
    let staged = stage.world.with(WRITER, |at: &mut Platform, _| at.mount.poll_staged());
    stage.require("the waiters' mount hears of the data", staged == Some(Some(file.ino)))?;

    // Both mounts have a watch outstanding.
    block(stage, seen, &[1, 2, 3, 4])?;
    reload_with(&mut stage.world, OTHER, MountLimits::small())?;
    let id = begin_await(stage, seen, HOUR_MS);
    let seen = end_await(stage, id, SECOND * 5, "after a reload")?;
    let id = block(stage, seen, &[1, 2, 3, 4])?;
    for host in [OTHER, WRITER] {
        stage.world.with(host, |at: &mut Platform, now| at.mount.leave(now));
    }
    end_await(stage, id, soon, "at an unmount")?;
    run(&mut stage.world, SECOND * 5)?;
    let states =
        [OTHER, WRITER].map(|host| stage.world.with(host, |at: &mut Platform, _| at.mount.state()));
    stage.require("both have left", states == [Some(MountState::Left); 2])
}
