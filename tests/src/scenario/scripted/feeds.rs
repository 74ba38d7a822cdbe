//! A script in which a mount makes a change while its previous transaction is in flight.
//!
//! # Invariants
//!
//! * The change needs no server: the mount holds all necessary locks.

use super::calls::{File, begin, call, change, create, end, fsync};
use super::run;
use crate::check::Violation;
use crate::check::feed::{FeedChecker, Log};
use crate::sim::cluster::fault_free;
use crate::sim::platform::Platform;
use crate::sim::time::{MINUTE, SECOND};
use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::client::node::{MountLimits, MountState};
use outrider_core::client::op::Op;
use outrider_core::client::op::query::{Feed, Page, Position, Query};
use std::cell::RefCell;
use std::rc::Rc;

const WRITER: HostId = HostId(1);
const OTHER: HostId = HostId(2);
/// Repetitions. An empty transaction between two others sometimes shifts the sequence numbers.
const TURNS: i64 = 6;

/// Runs the script.
pub(super) fn change_during_commit() -> Result<(), Violation> {
    // Without a journal, each fsync is a transaction.
    let mut world = fault_free(13, 2, MountLimits { journal_blocks: 0, ..MountLimits::small() });
    let log = Rc::new(RefCell::new(Log::default()));
    world.add_checker(FeedChecker::new(Rc::clone(&log)));
    let is_mounted = |world: &World, host| {
        let platform = world.guest::<Platform>(host);
        platform.is_some_and(|at| at.mount.state() == MountState::Mounted)
    };
    world.run_until(MINUTE, |world| is_mounted(world, WRITER) && is_mounted(world, OTHER))?;
    let [one, other] = [create(&mut world, WRITER)?, create(&mut world, OTHER)?];
    for turn in 0..TURNS {
        change(&mut world, one, 2 * turn)?;
        commit(&mut world, other, turn)?;
        let before = sent(&world);
        let fsync = begin(&mut world, WRITER, fsync(one));
        // The server is opening the next transaction, and the mount has no reply yet.
        world.run_until(SECOND, |world| sent(world) > before)?;
        change(&mut world, one, 2 * turn + 1)?;
        end(&mut world, WRITER, fsync)?;
        // Advances the sequence numbers, and with them the stable point.
        for _ in 0..3 {
            commit(&mut world, other, turn)?;
        }
        read(&mut world, &log)?;
        // Another change would move the inode to another sequence number.
        call(&mut world, WRITER, self::fsync(one))?;
        commit(&mut world, other, turn)?;
        read(&mut world, &log)?;
    }
    Ok(())
}

/// Transactions that the mount has sent.
fn sent(world: &World) -> u64 {
    let platform = world.guest::<Platform>(WRITER);
    platform.map_or(0, |at| at.mount.counters().transactions)
}

/// Changes a file and syncs it.
fn commit(world: &mut World, file: File, sec: i64) -> Result<(), Violation> {
    change(world, file, sec)?;
    call(world, file.host, fsync(file)).map(drop)
}

/// Reads the change feed from the start on the other mount.
fn read(world: &mut World, log: &RefCell<Log>) -> Result<(), Violation> {
    let mut first = Position::FIRST;
    loop {
        let begun = world.now();
        let query = Query::Walk { feed: Feed::Meta, first, last: Position::LAST, is_stable: true };
        let done = call(world, OTHER, Op::Query(query))?;
        let page = Page::parse(&done.data).expect("the mount has made it");
        log.borrow_mut().read(OTHER, (Feed::Meta, first), (begun, world.now()), &page);
        match page.through.next().filter(|_| !page.end) {
            Some(next) => first = next,
            None => return run(world, SECOND / 10),
        }
    }
}
