//! Single operations at their limits: signals, lack of space, a full cache, and many locks.
#![allow(clippy::unwrap_used, reason = "tests")]

use outrider_core::client::fs::{HOLDS_MAX, ROOT};
use outrider_core::client::node::{MountLimits, MountState};
use outrider_core::client::op::{
    Attr, EntryReader, FallocateMode, Handle, NewMode, NewNode, Omit, Op, OpError, OpenAccess,
    OpenHow, RenameMode, Reply, SetAttr, SetTime, SyncScope, WriteAt,
};
use outrider_core::format::Ino;
use outrider_core::format::features::{INCOMPAT_CHECKSUMS, INCOMPAT_DEFAULT};
use outrider_core::format::item::Time;
use outrider_core::lock::GROUP_KEYS;
use outrider_tests::model::{ModelRequest, OpOutput, User, name};
use outrider_tests::sim::cluster::Builder;
use outrider_tests::sim::cluster::handle::MountHandle;
use outrider_tests::sim::platform::Platform;
use outrider_tests::sim::platform::block_cache::BlockCache;
use outrider_tests::sim::time::{MILLI, MINUTE, SECOND};
use outrider_tests::sim::trace::HostId;
use std::assert_matches;
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

const SERVER: HostId = HostId(0);
const MODE: NewMode = NewMode { permissions: 0o755, umask: 0 };
const BLOCK: u64 = 4096;

/// A mount that keeps only one idle lock. Its syncs need the server, and its writes no checksums.
fn mount() -> MountHandle {
    let plan = Builder::new(1).mounts(1).features(INCOMPAT_DEFAULT & !INCOMPAT_CHECKSUMS);
    let plan = plan.each_mount(|mount| {
        mount.limits.locks.idle = 1;
        mount.limits.journal_blocks = 0;
        mount.limits.ino_spare = mount.limits.ino_groups;
    });
    let cluster = plan.start().unwrap();
    MountHandle { host: cluster.mounts[0], world: Rc::new(RefCell::new(cluster.world)) }
}

fn begin(on: &MountHandle, op: &Op, data: &[u8]) -> u64 {
    let now = Time::default();
    on.begin(&ModelRequest { user: &User::ROOT, now, op, data, reply_capacity: None })
}

fn end(on: &MountHandle, id: u64) -> Result<OpOutput, OpError> {
    on.ended_within(id, MINUTE).expect("the call ends")
}

fn call(on: &MountHandle, op: &Op) -> OpOutput {
    end(on, begin(on, op, &[7; 9000])).unwrap()
}

fn wait(on: &MountHandle, how_long: Duration) {
    on.world.borrow_mut().run(how_long).unwrap();
}

fn partition(on: &MountHandle, how_long: Duration) {
    let mut world = on.world.borrow_mut();
    world.block(on.host, SERVER, how_long);
    world.block(SERVER, on.host, how_long);
}

fn create(on: &MountHandle, text: &str) -> (Ino, Handle) {
    let how = OpenHow::new(OpenAccess::ReadWrite);
    let op = Op::Create { dir: ROOT, name: name(text), mode: MODE, how, exclusive: true };
    let Reply::Created(attr, handle) = call(on, &op).reply else { panic!("no file") };
    (attr.ino, handle)
}

fn stat(on: &MountHandle, ino: Ino) -> Attr {
    let Reply::Attr(attr) = call(on, &Op::Getattr { ino }).reply else { panic!("no attributes") };
    attr
}

fn write((ino, handle): (Ino, Handle), at: u64, len: u32, sync: Option<SyncScope>) -> Op {
    Op::Write { ino, handle, at: WriteAt::Offset(at), len, clear_setid: false, sync }
}

fn allocate((ino, handle): (Ino, Handle), first: u64, blocks: u64) -> Op {
    let mode = FallocateMode::Allocate;
    Op::Fallocate { ino, handle, at: first * BLOCK, len: blocks * BLOCK, mode }
}

#[test]
fn write_waiting_for_blocks_is_interruptible() {
    let on = mount();
    let file = create(&on, "file");
    call(&on, &write(file, 0, 4096, None));
    partition(&on, MINUTE);

    let mut appends =
        (1..).map(|block| begin(&on, &write(file, block * BLOCK, 4096, None), &[7; 4096]));
    let waiting = appends.find(|id| on.ended_within(*id, 200 * MILLI).is_none()).unwrap();
    on.interrupt(waiting);
    assert_eq!(end(&on, waiting), Err(OpError::Interrupted));
}

#[test]
fn sync_write_is_durable_when_it_returns() {
    let on = mount();
    let file = create(&on, "file");
    call(&on, &write(file, 0, 4096, None));

    // The commit takes longer than the second after which a signal takes effect.
    let id = begin(&on, &write(file, 0, 9000, Some(SyncScope::All)), &[7; 9000]);
    on.until("the write has a transfer", |at| at.transfers() > 0);
    partition(&on, 1300 * MILLI);
    wait(&on, 50 * MILLI);
    on.interrupt(id);
    assert_eq!(end(&on, id), Ok(Reply::Count(9000).into()));

    on.restart();
    on.mount();
    assert_eq!(stat(&on, file.0).size, 9000);
}

#[test]
fn release_of_file_is_not_interruptible() {
    let on = mount();
    let (ino, handle) = create(&on, "file");
    on.world.borrow_mut().crash(SERVER);
    on.until("the lease ends", |at| at.mount.state() == MountState::Suspended);

    let id = begin(&on, &Op::Release { ino, handle }, &[]);
    wait(&on, MILLI);
    on.interrupt(id);
    wait(&on, 2 * SECOND);
    on.world.borrow_mut().boot(SERVER);
    assert_eq!(end(&on, id), Ok(Reply::Empty.into()));
    on.until("the handle is closed", |at| at.mount.handles_open() == 0);
}

/// Each call finds enough space when it begins, but there is not enough for both.
#[test]
fn failed_fallocate_returns_its_blocks() {
    let on = mount();
    let files = ["one", "two"].map(|text| create(&on, text));
    let Reply::Statfs(space) = call(&on, &Op::Statfs { ino: ROOT }).reply else { panic!() };
    let blocks = space.blocks_available * 2 / 3;
    let ids = files.map(|file| begin(&on, &allocate(file, 0, blocks), &[]));
    let errors = ids.map(|id| end(&on, id).err());

    assert!(errors.contains(&Some(OpError::NoSpace)), "{errors:?}");
    for ((ino, _), error) in files.into_iter().zip(errors) {
        assert_eq!(stat(&on, ino).sectors, if error.is_some() { 0 } else { blocks * 8 });
    }
}

#[test]
fn fallocate_ends_with_more_extents_than_the_cache_holds() {
    let extents = u64::from(MountLimits::small().items.items) + 200;
    let on = mount();
    let file = create(&on, "file");
    for extent in 0..extents {
        call(&on, &allocate(file, 2 * extent, 1));
    }
    call(&on, &allocate(file, 0, 2 * extents));
    assert_eq!(stat(&on, file.0).sectors, 2 * extents * 8);
}

/// A writer waits for earlier readers, and a later reader waits for both.
#[test]
fn readers_do_not_starve_writer() {
    let on = mount();
    let file @ (ino, handle) = create(&on, "file");
    call(&on, &write(file, 0, 4096, Some(SyncScope::All)));
    let read = Op::Read { ino, handle, at: 0, len: 4096 };
    let empty_cache = |at: &mut Platform, _| at.block_cache = BlockCache::default();
    on.world.borrow_mut().with(on.host, empty_cache);

    let first = begin(&on, &read, &[]);
    on.until("the first read has a transfer", |at| at.transfers() > 0);
    let writer = begin(&on, &write(file, 0, 4096, None), &[8; 4096]);
    let second = begin(&on, &read, &[]);
    assert_eq!(end(&on, first).unwrap().data, [7; 4096]);
    assert_eq!(end(&on, second).unwrap().data, [8; 4096]);
    end(&on, writer).unwrap();
}

fn open_directory(on: &MountHandle, ino: Ino) -> (Ino, Handle) {
    let Reply::Opened(handle) = call(on, &Op::Opendir { ino }).reply else { panic!("no handle") };
    (ino, handle)
}

/// Lists an open directory. It takes one name of each reply, and then calls `meanwhile`.
fn list(
    on: &MountHandle,
    (ino, handle): (Ino, Handle),
    plus: bool,
    meanwhile: impl Fn(),
) -> Vec<String> {
    let mut names = Vec::new();
    let mut from = 0;
    loop {
        let op = Op::Readdir { ino, handle, from, plus, omit: Omit::Nothing, rewound: false };
        let data = call(on, &op).data;
        let Some(entry) = EntryReader::new(&data).next() else { return names };
        names.push(String::from_utf8(entry.name.to_vec()).unwrap());
        assert!(names.len() < 100, "the listing has no end");
        from = entry.next;
        meanwhile();
    }
}

fn rename(on: &MountHandle, (dir, text): (Ino, &str), (to_dir, to_text): (Ino, &str)) {
    let mode = RenameMode::Replace;
    call(on, &Op::Rename { dir, name: name(text), to_dir, to_name: name(to_text), mode });
}

#[test]
fn readdir_terminates_and_lists_each_stable_name() {
    let on = mount();
    let make = |text: &str| {
        call(&on, &Op::Mknod { dir: ROOT, name: name(text), mode: MODE, node: NewNode::Regular });
    };
    ["a", "b", "c"].into_iter().for_each(make);
    let root = open_directory(&on, ROOT);

    // As editors save files.
    let save = || {
        make("new");
        rename(&on, (ROOT, "new"), (ROOT, "b"));
    };
    assert_eq!(list(&on, root, false, save), [".", "..", "a", "b", "c"]);
    make("d");
    assert_eq!(list(&on, root, false, || ()), [".", "..", "a", "b", "c", "d"]);
}

/// Makes a directory in a lock group of its own.
fn mkdir(on: &MountHandle, dir: Ino, text: &str) -> Ino {
    // The mount borrows further groups meanwhile.
    wait(on, 200 * MILLI);
    let op = Op::Mkdir { dir, name: name(text), mode: MODE };
    let Reply::Entry(attr) = call(on, &op).reply else { panic!("no directory") };
    attr.ino
}

/// The listed inode's lock precedes the directory's in the lock order.
#[test]
fn readdirplus_terminates_without_cached_locks() {
    let on = mount();
    let [first, dir] = ["first", "dir"].map(|text| mkdir(&on, ROOT, text));
    assert!(first.0 / GROUP_KEYS < dir.0 / GROUP_KEYS);
    rename(&on, (ROOT, "first"), (dir, "first"));
    assert_eq!(list(&on, open_directory(&on, dir), true, || ()), [".", "..", "first"]);
}

/// No other operation needs as many locks, and the ancestor search has taken some before.
#[test]
fn a_rename_holds_the_locks_of_all_that_it_changes() {
    let on = mount();
    let (ino, handle) = create(&on, "clock");
    let [from, to] =
        [("b", "from"), ("a", "to")].map(|(top, text)| mkdir(&on, mkdir(&on, ROOT, top), text));
    let changed = [from, to, mkdir(&on, from, "x"), mkdir(&on, to, "y")];

    // Each of the four gets an index region of its own.
    let set = SetAttr { mtime: Some(SetTime::Now), ..SetAttr::default() };
    for dir in changed {
        call(&on, &Op::Setattr { ino: dir, handle: None, set });
        for _ in 0..=GROUP_KEYS {
            call(&on, &Op::Setattr { ino, handle: None, set });
            call(&on, &Op::Fsync { ino, handle, data_only: false });
        }
    }

    rename(&on, (from, "x"), (to, "y"));
    let found = call(&on, &Op::Lookup { dir: to, name: name("y") }).reply;
    assert_matches!(found, Reply::Entry(attr) if attr.ino == changed[2]);
}

/// During each wait, another call takes the inode number that the last one would get. The next
/// number is in another lock group.
#[test]
fn a_create_that_waits_long_holds_only_its_own_locks() {
    let on = mount();
    let parents: Vec<_> = (0..HOLDS_MAX + 2).map(|at| mkdir(&on, ROOT, &at.to_string())).collect();
    wait(&on, SECOND);
    let start = |dir| begin(&on, &Op::Mkdir { dir, name: name("new"), mode: MODE }, &[]);
    let ids: Vec<_> = parents.into_iter().map(start).collect();
    for id in ids {
        assert_matches!(end(&on, id).unwrap().reply, Reply::Entry(_));
    }
}
