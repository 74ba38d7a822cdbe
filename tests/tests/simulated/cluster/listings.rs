//! Listings that the kernel caches, and the prefetch for tree walks.
#![allow(clippy::unwrap_used, reason = "tests")]

use outrider_core::client::fs::ROOT;
use outrider_core::client::node::MountLimits;
use outrider_core::client::op::{EntryReader, NameBuf, NewMode, NewNode, Omit, Op, Reply};
use outrider_core::format::Ino;
use outrider_core::format::item::{FileKind, Time};
use outrider_core::lock::{LockName, Mode};
use outrider_tests::model::walk::Executor;
use outrider_tests::model::{ModelRequest, OpOutput, User};
use outrider_tests::scenario::coherence::listings::SCENARIO;
use outrider_tests::sim::cluster::fault_free;
use outrider_tests::sim::cluster::handle::MountHandle;
use outrider_tests::sim::platform::Platform;
use outrider_tests::sim::trace::HostId;
use outrider_tests::trials::trials;
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

mod late_drops;

#[test]
fn cached_listings_are_never_stale() {
    SCENARIO.assert_passes(trials(6));
}

#[test]
fn caches_stay_coherent_under_faults() {
    outrider_tests::scenario::coherence::UNDER_FAULTS.assert_passes(trials(8));
}

fn call(on: &MountHandle, op: &Op) -> OpOutput {
    let (now, reply_capacity) = (Time::default(), Some(1 << 17));
    let request = ModelRequest { user: &User::ROOT, now, op, data: &[], reply_capacity };
    on.clone().execute(&request).unwrap()
}

fn make(on: &MountHandle, dir: Ino, number: usize, kind: FileKind) -> Ino {
    let name = NameBuf::parse(number.to_string().as_bytes()).unwrap();
    let mode = NewMode { permissions: 0o755, umask: 0 };
    let op = match kind {
        FileKind::Directory => Op::Mkdir { dir, name, mode },
        _ => Op::Mknod { dir, name, mode, node: NewNode::Regular },
    };
    let Reply::Entry(attr) = call(on, &op).reply else { panic!("no entry") };
    if kind == FileKind::Directory {
        // The next one gets a lock of its own, once more numbers have been lent.
        on.world.borrow_mut().run(Duration::from_millis(200)).unwrap();
    }
    attr.ino
}

/// The number of entries in the first reply to a listing. Background tasks then run to their end.
fn list(on: &MountHandle, ino: Ino, plus: bool) -> usize {
    let Reply::Opened(handle) = call(on, &Op::Opendir { ino }).reply else { panic!("no handle") };
    let data =
        call(on, &Op::Readdir { ino, handle, from: 0, plus, omit: Omit::Nothing, rewound: false })
            .data;
    call(on, &Op::Releasedir { ino, handle });
    on.world.borrow_mut().run(Duration::from_millis(200)).unwrap();
    EntryReader::new(&data).count() - 2
}

fn two() -> [MountHandle; 2] {
    let world = Rc::new(RefCell::new(fault_free(1, 2, MountLimits::small())));
    let mounts = [1, 2].map(|host| MountHandle { world: Rc::clone(&world), host: HostId(host) });
    mounts.iter().for_each(MountHandle::mount);
    mounts
}

#[test]
fn cold_listing_brings_the_attributes_of_all_entries() {
    let [writer, reader] = two();
    let dir = make(&writer, ROOT, 0, FileKind::Directory);
    (0..150).for_each(|number| _ = make(&writer, dir, number, FileKind::Regular));
    // As a path walk does.
    call(&reader, &Op::Getattr { ino: ROOT });
    assert_eq!(list(&reader, dir, true), 150);
}

#[test]
fn only_a_walk_takes_the_locks_of_directories_ahead() {
    let [writer, reader] = two();
    let top = make(&writer, ROOT, 0, FileKind::Directory);
    let dirs: Vec<_> = (0..6).map(|at| make(&writer, top, at, FileKind::Directory)).collect();
    dirs.iter().for_each(|dir| _ = make(&writer, *dir, 0, FileKind::Regular));
    let state = || {
        let world = reader.world.borrow();
        let mount = &world.guest::<Platform>(reader.host).unwrap().mount;
        let is_held = |dir: &&Ino| {
            mount.locks().any(|it| it.name == LockName::inode(**dir) && it.mode == Mode::Read)
        };
        (mount.counters().prefetches, dirs[2..].iter().filter(is_held).count())
    };
    list(&reader, top, false);
    list(&reader, dirs[0], false);
    assert_eq!(state(), (0, 0), "one descent is no walk");
    list(&reader, dirs[1], false);
    assert_eq!(state(), (4, 4));
    // Each listing now takes one attempt.
    let runs =
        || reader.world.borrow().guest::<Platform>(reader.host).unwrap().mount.counters().runs;
    let before = runs();
    assert_eq!(list(&reader, dirs[5], false), 1);
    assert_eq!(runs() - before, 3);
}
