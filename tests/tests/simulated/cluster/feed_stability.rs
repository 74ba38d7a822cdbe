//! The stable point of the change feeds when mounts and servers crash or leave.
#![allow(clippy::unwrap_used)] // Tests fail by panicking.

use outrider_core::client::fs::ROOT;
use outrider_core::client::node::MountLimits;
use outrider_core::client::op::query::{Feed, Page, Position, Query, StatRecord};
use outrider_core::client::op::{
    Handle, NameBuf, NewMode, Op, OpError, OpenAccess, OpenHow, Reply, WriteAt,
};
use outrider_core::format::item::Time;
use outrider_core::format::{Ino, Seq};
use outrider_tests::model::walk::Executor;
use outrider_tests::model::{ModelRequest, OpOutput, User};
use outrider_tests::sim::cluster::fault_free;
use outrider_tests::sim::cluster::handle::MountHandle;
use outrider_tests::sim::time::SECOND;
use outrider_tests::sim::trace::HostId;
use std::cell::RefCell;
use std::rc::Rc;
use zerocopy::FromBytes;

const SERVER: HostId = HostId(0);

/// Mounts of a world, all up.
fn mounts(seed: u64, count: u16) -> Vec<MountHandle> {
    let world = Rc::new(RefCell::new(fault_free(seed, count, MountLimits::small())));
    let shown =
        (1..=count).map(|host| MountHandle { world: Rc::clone(&world), host: HostId(host) });
    let shown: Vec<_> = shown.collect();
    shown.iter().for_each(MountHandle::mount);
    shown
}

fn call(at: &mut MountHandle, op: &Op, data: &[u8]) -> Result<OpOutput, OpError> {
    at.execute(&ModelRequest {
        user: &User::ROOT,
        now: Time { sec: 1, nsec: 0 },
        op,
        data,
        reply_capacity: None,
    })
}

/// Creates and syncs a file. Returns its data sequence number.
fn make(at: &mut MountHandle, name: &str) -> Seq {
    let name = NameBuf::parse(name.as_bytes()).unwrap();
    let mode = NewMode { permissions: 0o644, umask: 0 };
    let how = OpenHow::new(OpenAccess::ReadWrite);
    let made = call(at, &Op::Create { dir: ROOT, name, mode, how, exclusive: true }, &[]);
    let Reply::Created(attr, handle) = made.unwrap().reply else { panic!("no file") };
    write(at, attr.ino, handle);
    // Reading a feed first commits what is only in the journal.
    walk(at, Feed::Data);
    let stat = call(at, &Op::Query(Query::Stat { ino: attr.ino }), &[]).unwrap();
    Seq(StatRecord::read_from_bytes(&stat.data[..]).unwrap().data_seq.get())
}

fn write(at: &mut MountHandle, ino: Ino, handle: Handle) {
    let (place, len) = (WriteAt::Offset(0), 4);
    call(at, &Op::Write { ino, handle, at: place, len, clear_setid: false, sync: None }, b"data")
        .unwrap();
    call(at, &Op::Fsync { ino, handle, data_only: false }, &[]).unwrap();
}

/// A feed's stable point, and the sequence numbers in it.
fn walk(at: &mut MountHandle, feed: Feed) -> (Seq, Vec<Seq>) {
    let (mut first, mut seqs) = (Position::FIRST, Vec::new());
    loop {
        let query = Query::Walk { feed, first, last: Position::LAST, is_stable: true };
        let done = call(at, &Op::Query(query), &[]).unwrap();
        let page = Page::parse(&done.data).unwrap();
        seqs.extend(page.entries().map(|place| place.seq));
        match page.through.next().filter(|_| !page.end) {
            Some(next) => first = next,
            None => return (page.stable, seqs),
        }
    }
}

fn wait(at: &MountHandle, time: std::time::Duration) {
    let mut world = at.world.borrow_mut();
    let until = world.now().plus(time);
    world.run_until(time, |world| world.now() >= until).unwrap();
}

fn restart_server(at: &MountHandle) {
    let mut world = at.world.borrow_mut();
    world.crash(SERVER);
    world.boot(SERVER);
}

#[test]
fn crashed_mount_holds_back_feeds_until_eviction() {
    let mut mounts = mounts(1, 2);
    let (gone, rest) = mounts.split_first_mut().unwrap();
    let here = &mut rest[0];
    // It has changed nothing, so no mount waits for its locks.
    gone.world.borrow_mut().crash(gone.host);
    // Several files, so that this mount's own open sequence number is not the limit.
    let seq = (0..4).map(|file| make(here, &format!("{file}"))).max().unwrap();
    assert!(walk(here, Feed::Data).0 < seq);
    // The next server finds the crashed mount's open sequence number.
    restart_server(here);
    let (stable, seqs) = walk(here, Feed::Data);
    assert!(stable < seq && !seqs.contains(&seq), "{stable} {seqs:?}");
    // Its eviction closes the sequence number.
    wait(here, 30 * SECOND);
    let (stable, seqs) = walk(here, Feed::Data);
    assert!(stable >= seq && seqs.contains(&seq), "{stable} {seqs:?}");
}

#[test]
fn unmount_advances_stable_point() {
    let mut mounts = mounts(2, 2);
    let (leaves, rest) = mounts.split_first_mut().unwrap();
    let here = &mut rest[0];
    make(leaves, "before");
    let seq = (0..4).map(|file| make(here, &format!("{file}"))).max().unwrap();
    let (stable, _) = walk(here, Feed::Data);
    assert!(stable < seq, "{stable} {seq}");
    leaves.unmount();
    let (stable, seqs) = walk(here, Feed::Data);
    assert!(stable >= seq && seqs.contains(&seq), "{stable} {seqs:?}");
}

#[test]
fn idle_mounts_advance_feeds_then_stop_committing() {
    let mut mounts = mounts(3, 3);
    let seq = make(&mut mounts[0], "file");
    wait(&mounts[0], 20 * SECOND);
    let counts = |mounts: &[MountHandle]| -> Vec<u64> {
        let count = |at: &MountHandle| {
            let world = at.world.borrow();
            let platform = world.guest::<outrider_tests::sim::platform::Platform>(at.host).unwrap();
            platform.mount.counters().transactions
        };
        mounts.iter().map(count).collect()
    };
    for at in &mut mounts {
        let (stable, seqs) = walk(at, Feed::Meta);
        assert!(stable >= seq && seqs.contains(&seq), "{stable} {seqs:?}");
    }
    let before = counts(&mounts);
    assert!(before.iter().all(|count| *count > 0));
    wait(&mounts[0], 30 * SECOND);
    assert_eq!(counts(&mounts), before, "idle mounts commit nothing");
}
