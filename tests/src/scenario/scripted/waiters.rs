//! A script in which requests wait for offline data, and an agent on another mount lists them.

use super::calls::{File, begin, call, create_named, outcome};
use super::journals::stage::{Fixture, OTHER, WRITER};
use super::{Script, run};
use crate::check::Violation;
use crate::sim::platform::Platform;
use crate::sim::time::{MINUTE, SECOND};
use outrider_core::client::op::archive::{ArchiveOp, Awaited, Restored};
use outrider_core::client::op::query::Query;
use outrider_core::client::op::{Op, OpError, Reply, RequestId};
use outrider_core::format::wire::message::{Refusal, WaiterKey, WaiterList};
use std::time::Duration;

/// Waiters stay listed across a lost connection and a failover, until they end, are refused, or
/// their mount dies.
pub const LISTED: Script = Script { name: "waiters outlast their leader", run: listed };

/// Reads a block of an offline file, and notes the request under the block's number.
fn wait(stage: &mut Fixture, file: File, block: u64) -> Result<Awaited, Violation> {
    let File { host, ino, handle } = file;
    let id = begin(&mut stage.world, host, Op::Read { ino, handle, at: block * 4096, len: 4096 });
    let ended = outcome(&mut stage.world, host, id, MINUTE)?;
    let Some(Err(OpError::Offline(awaited))) = ended else { panic!("the read gave {ended:?}") };
    let refusal = note(stage, awaited);
    stage.require("a new waiter is not refused", refusal.is_none()).map(|()| awaited)
}

fn note(stage: &mut Fixture, awaited: Awaited) -> Option<u16> {
    let id = RequestId(awaited.block.0);
    let note = |at: &mut Platform, now| at.mount.note_waiter(now, id, awaited, Duration::ZERO);
    stage.world.with(WRITER, note).flatten()
}

/// Requires that the other mount sees waiters for these blocks, which are at least this old.
fn expect(stage: &mut Fixture, blocks: &[u64], age: Duration) -> Result<(), Violation> {
    let list = Op::Query(Query::Waiters { from: WaiterKey::FIRST });
    let bytes = call(&mut stage.world, OTHER, list)?.data;
    let list = WaiterList::of_bytes(&bytes).expect("a list");
    let is_old = list.iter().all(|(_, it)| u128::from(it.waited_ms.get()) >= age.as_millis());
    let is_so = is_old && list.iter().map(|(key, _)| key.block).eq(blocks.iter().copied());
    stage.require(&format!("{blocks:?} are awaited for {age:?}: {list:?}"), is_so)
}

fn listed() -> Result<(), Violation> {
    let mut stage = Fixture::new(&[])?;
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
