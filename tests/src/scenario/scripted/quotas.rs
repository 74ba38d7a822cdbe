//! Scripts in which usage is counted and limits are enforced.

pub(super) mod cluster;
pub mod metadata;
pub mod offline;

use super::calls::{File, begin, begin_with, call, fsync, open, outcome, write};
use super::journals::stage::{OTHER, WRITER, writer};
use super::{Script, run};
use crate::check::Violation;
use crate::model::name;
use crate::scenario::configurer::Configurer;
use crate::scenario::events::reloads::try_reload;
use crate::sim::cluster::Cluster;
use crate::sim::cluster::volume::BLOCKS;
use crate::sim::platform::{Platform, TIMING, WriteFault};
use crate::sim::time::{MILLI, MINUTE, SECOND};
use crate::sim::world::World;
use cluster::create_op;
use outrider_core::client::fs::ROOT;
use outrider_core::client::node::{MountLimits, MountState};
use outrider_core::client::op::quota::{NewLimitsRecord, QuotaOp};
use outrider_core::client::op::{FallocateMode, Op, OpError, RenameMode, Reply, SetAttr, WriteAt};
use outrider_core::format::account::Account;
use outrider_core::format::quota::{IS_PLACE, Limits, SEPARATE};
use outrider_core::format::{BLOCK_BYTES, Ino};
use zerocopy::IntoBytes;

const PROJECT: Account = Account::project(7);

fn chown(cluster: &mut Cluster, file: File, uid: u32) -> Result<(), Violation> {
    let set = SetAttr { uid: Some(uid), ..SetAttr::default() };
    call(&mut cluster.world, file.host, Op::Setattr { ino: file.ino, handle: None, set }).map(drop)
}

pub(super) fn allocate(File { ino, handle, .. }: File, first: u64, blocks: u64) -> Op {
    let (at, len) = (first * BLOCK_BYTES as u64, blocks * BLOCK_BYTES as u64);
    Op::Fallocate { ino, handle, at, len, mode: FallocateMode::Allocate }
}

/// Concurrent writes and creates of one mount stop exactly at the limits.
pub const ONE_MOUNT: Script = Script { name: "one mount reaches a quota", run: one_mount };

fn one_mount() -> Result<(), Violation> {
    let mut cluster = Cluster::for_quotas(1, true)?;
    let dir = cluster.project(PROJECT)?;
    cluster.limit(PROJECT, 301, 20)?;
    let files = (0..4).map(|at| cluster.create(WRITER, dir, &at.to_string()));
    let files: Vec<File> = files.collect::<Result<_, _>>()?;
    let refused = cluster.attempt(WRITER, allocate(files[0], 0, 302), &[])?.err();
    cluster.require("too large a preallocation is refused", refused == Some(OpError::Quota))?;
    cluster.expect(PROJECT, 5, 0)?;
    cluster.race(&[WRITER; 4], |cluster, at| cluster.begin_append(files[at], 3), |_, _| ())?;
    let mut names = 4..;
    let create = |cluster: &mut Cluster, _| {
        let op = create_op(dir, &names.next().unwrap_or(0).to_string());
        begin(&mut cluster.world, WRITER, op)
    };
    cluster.race(&[WRITER; 4], create, |_, _| ())?;
    cluster.expect(PROJECT, 20, 301)?;
    // All four ask for the last block while its write is in flight.
    cluster.limit(PROJECT, 302, 20)?;
    cluster
        .world
        .with(WRITER, |at: &mut Platform, _| at.write_fault = Some(WriteFault::Unanswered));
    files.iter().for_each(|file| _ = cluster.begin_append(*file, 1));
    cluster.wait(SECOND)?;
    cluster.world.with(WRITER, |at: &mut Platform, _| at.write_fault = None);
    cluster.expect(PROJECT, 20, 302)?;
    cluster.verify()
}

/// Eight mounts write to one project, while some are paused and the leader crashes.
pub const RACE: Script = Script { name: "eight mounts race to a quota", run: race };

fn race() -> Result<(), Violation> {
    const LIMIT: i64 = 800;
    let mut cluster = Cluster::for_quotas(8, true)?;
    let (dir, hosts) = (cluster.project(PROJECT)?, cluster.mounts.clone());
    cluster.limit(PROJECT, LIMIT as u64, 0)?;
    let files = hosts.iter().map(|host| cluster.create(*host, dir, &host.to_string()));
    let files: Vec<File> = files.collect::<Result<_, _>>()?;
    let fault = |cluster: &mut Cluster, successes: u64| match successes {
        20 | 150 => cluster.world.pause(hosts[successes as usize % 8], 2 * SECOND),
        100 => {
            let leader = cluster.leader();
            cluster.world.crash(leader);
            cluster.world.restart_after(leader, SECOND);
        }
        _ => {}
    };
    cluster.race(&hosts, |cluster, at| cluster.begin_append(files[at], 4), fault)?;
    let used = cluster.usage(PROJECT)?.blocks;
    let is_bounded = (LIMIT..=LIMIT + 7 * LIMIT / 100).contains(&used);
    cluster.require(&format!("{used} blocks exceed {LIMIT} by at most 7 %"), is_bounded)?;
    cluster.verify()
}

/// A limit is lowered below the usage, and then another mount frees blocks.
pub const LOWERED: Script = Script { name: "a quota is lowered and freed", run: lowered };

fn lowered() -> Result<(), Violation> {
    let mut cluster = Cluster::for_quotas(2, true)?;
    let dir = cluster.project(PROJECT)?;
    cluster.limit(PROJECT, 10_000, 0)?;
    let (large, small) =
        (cluster.create(WRITER, dir, "large")?, cluster.create(OTHER, dir, "small")?);
    cluster.append(large, 16)?;
    cluster.append(small, 2)?;
    cluster.expect(PROJECT, 3, 18)?;
    cluster.append(small, 1)?;
    cluster.limit(PROJECT, 10, 0)?;
    let refused = cluster.append(small, 1)?;
    cluster.require("the other mount obeys at once", refused == Some(OpError::Quota))?;
    write(&mut cluster.world, small, 5, b"an overwrite needs no block")?;
    cluster.close(large)?;
    call(&mut cluster.world, WRITER, Op::Unlink { dir, name: name("large") })?;
    cluster.expect(PROJECT, 2, 3)?;
    let refused = cluster.append(small, 7)?;
    cluster.require("the freed blocks are available", refused.is_none())?;
    cluster.close(small)?;
    let next = cluster.create(OTHER, dir, "next")?;
    call(&mut cluster.world, OTHER, Op::Unlink { dir, name: name("small") })?;
    let refused = cluster.append(next, 10)?;
    cluster.require("a mount waits for its own deletion", refused.is_none())?;
    cluster.expect(PROJECT, 2, 10)?;
    cluster.verify()
}

/// A mount dies with changes that only its journal has. Others join before and after the replay,
/// and one is reloaded.
pub const REPLACED: Script = Script { name: "mounts with quotas are replaced", run: replaced };

fn replaced() -> Result<(), Violation> {
    let mut cluster = Cluster::for_quotas(2, true)?;
    let dir = cluster.project(PROJECT)?;
    // The dead mount holds no lock on this directory, so changes in it precede the replay.
    let aside = cluster.mkdir(OTHER, "aside")?;
    let put = |cluster: &mut Cluster, host, file: &str| {
        let file = cluster.create(host, dir, file)?;
        cluster.append(file, 2)?;
        call(&mut cluster.world, host, fsync(file)).map(drop)
    };
    (0..4).try_for_each(|at| put(&mut cluster, WRITER, &format!("first {at}")))?;
    cluster
        .require("the journal is in use", writer(&cluster.world).counters().journal.entries > 0)?;
    cluster.world.crash(WRITER);
    let third = cluster.add_mount();
    cluster.world.boot(third);
    cluster.await_state(third, MountState::Mounted)?;
    cluster.create(third, aside, "before the replay")?;
    cluster.boot()?;
    put(&mut cluster, third, "third")?;
    put(&mut cluster, WRITER, "restarted")?;
    let unsynced = cluster.create(WRITER, dir, "unsynced")?;
    cluster.append(unsynced, 2)?;
    while !try_reload(&mut cluster.world, WRITER, MountLimits::small(), true) {
        run(&mut cluster.world, MILLI)?;
    }
    put(&mut cluster, WRITER, "reloaded")?;
    put(&mut cluster, OTHER, "other")?;
    cluster.expect(PROJECT, 10, 18)?;
    cluster.verify()
}

/// A mount changes more accounts than its table holds, twice over.
pub const MANY_ACCOUNTS: Script =
    Script { name: "more accounts than a mount's table holds", run: many_accounts };

fn many_accounts() -> Result<(), Violation> {
    let mut cluster = Cluster::for_quotas(1, true)?;
    for at in 0..80 {
        let file = cluster.create(WRITER, ROOT, &at.to_string())?;
        chown(&mut cluster, file, 1 + at % 40)?;
        cluster.close(file)?;
    }
    cluster.expect(Account::user(1), 2, 0)?;
    cluster.expect(Account::user(0), 1, 0)?;
    cluster.verify()
}

/// A file that is written from its start gets a hole, in three ways. No uncharged block stays in
/// the hole, so filling it is charged in full.
pub const SPARSE: Script = Script { name: "holes keep no uncharged blocks", run: sparse };

fn sparse() -> Result<(), Violation> {
    const SIZE: u64 = 64 * BLOCK_BYTES as u64;
    let mut cluster = Cluster::for_quotas(1, true)?;
    let dir = cluster.project(PROJECT)?;
    for way in 0..3_i64 {
        let file = cluster.create(WRITER, dir, &way.to_string())?;
        let set = SetAttr { size: Some(SIZE), ..SetAttr::default() };
        let extend = Op::Setattr { ino: file.ino, handle: None, set };
        if way == 0 {
            call(&mut cluster.world, WRITER, extend.clone())?;
        }
        for block in 0..8_u64 {
            write(&mut cluster.world, file, block * BLOCK_BYTES as u64, &[7; BLOCK_BYTES])?;
        }
        if way == 1 {
            call(&mut cluster.world, WRITER, extend)?;
        }
        write(&mut cluster.world, file, SIZE - 1, &[7])?;
        call(&mut cluster.world, WRITER, allocate(file, 0, 64))?;
        cluster.expect(PROJECT, way + 2, 64 * (way + 1))?;
    }
    cluster.verify()
}

/// Quotas are enabled while one mount cannot hear of it. The scan runs between changes.
pub const ENABLED: Script = Script { name: "quotas are enabled in use", run: enabled };

fn enabled() -> Result<(), Violation> {
    let mut cluster = Cluster::for_quotas(2, false)?;
    let mut files = Vec::new();
    for at in 0..6 {
        let file = cluster.create([WRITER, OTHER][at % 2], ROOT, &at.to_string())?;
        cluster.append(file, 2)?;
        files.push(file);
    }
    cluster.create(WRITER, ROOT, "takes the directory's lock")?;
    let operator = cluster.begin_enabling();
    let answer = |world: &World| world.guest::<Configurer>(operator)?.obstacles.clone();
    cluster.until("the change is answered", |world| answer(world).is_some())?;
    cluster.require("nothing prevents it", answer(&cluster.world) == Some(Vec::new()))?;
    cluster.partition(2 * SECOND);
    cluster.append(files[0], 1)?;
    cluster.append(files[1], 1)?;
    cluster.close(files[2])?;
    call(&mut cluster.world, WRITER, Op::Unlink { dir: ROOT, name: name("2") })?;
    cluster.verify()?;
    cluster.scan(OTHER)?;
    chown(&mut cluster, files[4], 9)?;
    let (name, to_name, mode) = (name("3"), name("moved"), RenameMode::Replace);
    call(&mut cluster.world, WRITER, Op::Rename { dir: ROOT, name, to_dir: ROOT, to_name, mode })?;
    cluster.create(WRITER, ROOT, "during the scan")?;
    while !cluster.scan(OTHER)? {}
    cluster.expect(Account::group(0), 8, 12)?;
    cluster.expect(Account::user(9), 1, 2)?;
    cluster.verify()
}

/// A file leaves a directory between the listing and the assignment of a project.
pub const MOVED_AWAY: Script =
    Script { name: "a file is moved while it gets a project", run: moved_away };

fn moved_away() -> Result<(), Violation> {
    let mut cluster = Cluster::for_quotas(2, true)?;
    let dir = cluster.project(PROJECT)?;
    cluster.limit(PROJECT, 100, 0)?;
    let (inside, outside) = (cluster.create(OTHER, dir, "a")?, cluster.create(OTHER, ROOT, "b")?);
    let assign = QuotaOp::Assign { ino: outside.ino, dir, project: PROJECT.id };
    call(&mut cluster.world, WRITER, Op::Quota(assign))?;
    let mode = RenameMode::Replace;
    for op in [
        Op::Rename { dir, name: name("a"), to_dir: ROOT, to_name: name("a"), mode },
        Op::Link { ino: outside.ino, dir, name: name("c") },
    ] {
        let refused = cluster.attempt(OTHER, op, &[])?.err();
        cluster
            .require("no name crosses a project's border", refused == Some(OpError::CrossDevice))?;
    }
    cluster.append(inside, 1)?;
    cluster.expect(PROJECT, 2, 1)?;
    cluster.verify()
}

/// Names cross the border of a project only while no limit is at stake, or with an independent
/// project.
pub const BORDERS: Script = Script { name: "names cross the border of a project", run: borders };

fn borders() -> Result<(), Violation> {
    const SECOND_PROJECT: Account = Account::project(8);
    let mut cluster = Cluster::for_quotas(2, true)?;
    let (dir, other) = (cluster.project(PROJECT)?, cluster.project(SECOND_PROJECT)?);
    let (file, shared) = (cluster.create(OTHER, dir, "file")?, cluster.create(OTHER, dir, "old")?);
    cluster.append(file, 3)?;
    cluster.mkdir(OTHER, "plain")?;
    let rename = |dir, entry, to_dir, mode| Op::Rename {
        dir,
        name: name(entry),
        to_dir,
        to_name: name(entry),
        mode,
    };
    let link = |file: File, dir, entry| Op::Link { ino: file.ino, dir, name: name(entry) };
    let expect = |cluster: &mut Cluster, op: Op, is_allowed: bool| {
        let what = format!("{op:?} is allowed: {is_allowed}");
        let error = cluster.attempt(OTHER, op, &[])?.err();
        cluster.require(&what, error == (!is_allowed).then_some(OpError::CrossDevice))
    };
    expect(&mut cluster, link(shared, other, "old"), true)?;
    cluster.limit(PROJECT, 100, 0)?;
    expect(&mut cluster, link(shared, other, "beside its old name"), true)?;
    expect(&mut cluster, link(file, other, "out"), false)?;
    expect(&mut cluster, rename(dir, "file", other, RenameMode::Replace), false)?;
    expect(&mut cluster, rename(ROOT, "8", dir, RenameMode::Replace), false)?;
    cluster.limit(SECOND_PROJECT, 100, 0)?;
    expect(&mut cluster, rename(ROOT, "8", dir, RenameMode::Replace), true)?;
    let place = |place: u64| Limits { top: Ino(place), ..Limits::default() };
    cluster.set_limits(Account::group(8), &place(IS_PLACE | 9))?;
    expect(&mut cluster, rename(dir, "8", ROOT, RenameMode::Replace), true)?;
    expect(&mut cluster, rename(ROOT, "8", dir, RenameMode::Replace), false)?;
    cluster.limit(SECOND_PROJECT, 0, 0)?;
    cluster.set_limits(Account::group(8), &place(IS_PLACE | SEPARATE))?;
    expect(&mut cluster, rename(ROOT, "8", dir, RenameMode::Replace), true)?;
    expect(&mut cluster, rename(dir, "8", ROOT, RenameMode::Replace), true)?;
    cluster.set_limits(Account::group(8), &place(0))?;
    cluster.limit(PROJECT, 0, 0)?;
    expect(&mut cluster, rename(ROOT, "plain", dir, RenameMode::Replace), false)?;
    expect(&mut cluster, rename(dir, "file", other, RenameMode::Replace), true)?;
    cluster.expect(SECOND_PROJECT, 2, 3)?;
    cluster.create(OTHER, dir, "file")?;
    expect(&mut cluster, rename(dir, "file", other, RenameMode::Exchange), true)?;
    expect(&mut cluster, rename(ROOT, "8", dir, RenameMode::Replace), true)?;
    cluster.expect(PROJECT, 3, 3)?;
    cluster.expect(SECOND_PROJECT, 2, 0)?;
    cluster.verify()
}

/// Calls on two mounts change limits from the same generation, again and again.
pub const GENERATIONS: Script = Script { name: "mounts change limits at once", run: generations };

fn generations() -> Result<(), Violation> {
    let mut cluster = Cluster::for_quotas(2, true)?;
    for generation in 1..10 {
        let is_slow = generation % 3 == 0;
        if is_slow {
            // The commit then takes longer than a lock is held.
            cluster.world.fill_device(50 * MILLI);
        }
        let limits = Limits { top: Ino(generation), ..Limits::default() };
        let record = NewLimitsRecord::new(Account::GENERATION, &limits);
        let mut calls = Vec::new();
        for host in [WRITER, OTHER].repeat(if is_slow { 1 } else { 2 }) {
            let op = Op::Quota(QuotaOp::SetLimits);
            calls.push((host, begin_with(&mut cluster.world, host, op, record.as_bytes())));
        }
        let mut errors = Vec::new();
        for (host, id) in calls {
            errors.push(outcome(&mut cluster.world, host, id, MINUTE)?.map(Result::err));
        }
        errors.retain(|error| *error != Some(Some(OpError::Again)));
        cluster.require(&format!("exactly one succeeds: {errors:?}"), errors == [Some(None)])?;
    }
    cluster.verify()
}

/// One mount uses what another has only just freed. Then that other one stops responding.
pub const FREED_ELSEWHERE: Script =
    Script { name: "a quota is freed on another mount", run: freed_elsewhere };

fn freed_elsewhere() -> Result<(), Violation> {
    let mut cluster = Cluster::for_quotas(2, true)?;
    let dir = cluster.project(PROJECT)?;
    cluster.limit(PROJECT, 8, 3)?;
    // Both files are under one lock, which the deletion needs.
    let (old, new) = (cluster.create(WRITER, dir, "old")?, cluster.create(WRITER, dir, "new")?);
    cluster.append(old, 8)?;
    call(&mut cluster.world, WRITER, Op::Release { ino: old.ino, handle: old.handle })?;
    let new = open(&mut cluster.world, OTHER, new)?;
    cluster.expect(PROJECT, 3, 8)?;
    call(&mut cluster.world, WRITER, Op::Unlink { dir, name: name("old") })?;
    let write = cluster.begin_append(new, 8);
    run(&mut cluster.world, 200 * MILLI)?;
    begin(&mut cluster.world, WRITER, Op::Forget { ino: old.ino, lookups: 1 });
    let reply = outcome(&mut cluster.world, OTHER, write, MINUTE)?.map(|it| Ok(it?.reply));
    let whole = Ok::<_, OpError>(Reply::Count(8 * BLOCK_BYTES as u32));
    cluster.require(&format!("the write succeeds: {reply:?}"), reply == Some(whole))?;

    let third = cluster.create(WRITER, dir, "third")?;
    cluster.close(third)?;
    cluster.expect(PROJECT, 3, 8)?;
    call(&mut cluster.world, WRITER, Op::Unlink { dir, name: name("third") })?;
    let refused = cluster.attempt(OTHER, create_op(dir, "fourth"), &[])?.err();
    cluster.require("the freed inode is available", refused.is_none())?;

    // These two files share no lock, whose handover would commit the truncation.
    cluster.limit(PROJECT, 12, 0)?;
    let own = cluster.create(OTHER, dir, "own")?;
    cluster.append(own, 4)?;
    cluster.expect(PROJECT, 4, 12)?;
    let set = SetAttr { size: Some(0), ..SetAttr::default() };
    call(&mut cluster.world, WRITER, Op::Setattr { ino: new.ino, handle: None, set })?;
    let refused = cluster.append(own, 8)?;
    cluster.require("the truncated blocks are available", refused.is_none())?;

    cluster.world.pause(WRITER, 6 * SECOND);
    let write = cluster.begin_append(own, 1);
    let refused = outcome(&mut cluster.world, OTHER, write, 5 * SECOND)?.and_then(Result::err);
    cluster.require("a silent mount is not waited for", refused == Some(OpError::Quota))?;
    run(&mut cluster.world, 6 * SECOND)?;
    cluster.verify()
}

/// Calls that a revoke or a freeze would wait for reach a limit, while a silent mount makes each
/// announcement take 3 s.
pub const REFUSED_WITH_LOCKS: Script =
    Script { name: "calls that keep their locks reach a quota", run: refused_with_locks };

fn refused_with_locks() -> Result<(), Violation> {
    let mut cluster = Cluster::for_quotas(2, true)?;
    let dir = cluster.project(PROJECT)?;
    cluster.mkdir(OTHER, "takes a shard")?;
    cluster.limit(PROJECT, 20, 0)?;
    let files = ["mapped", "old", "a"].map(|file| cluster.create(WRITER, dir, file));
    let [mapped, old, a] = files;
    let (mapped @ File { ino, handle, .. }, old, a) = (mapped?, old?, a?);
    let large = cluster.create(WRITER, ROOT, "large")?;
    cluster.append(large, 19)?;
    let set = SetAttr { size: Some(1 << 20), ..SetAttr::default() };
    call(&mut cluster.world, WRITER, Op::Setattr { ino, handle: None, set })?;
    let write_back = |cluster: &mut Cluster, block: u64| {
        let at = WriteAt::Mapped(block * BLOCK_BYTES as u64);
        let op = Op::Write { ino, handle, at, len: 1, clear_setid: false, sync: None };
        begin_with(&mut cluster.world, mapped.host, op, b"x")
    };
    let ends = |cluster: &mut Cluster, what: &str, id, error: Option<OpError>| {
        let ended = outcome(&mut cluster.world, WRITER, id, SECOND)?.map(Result::err);
        cluster.require(&format!("{what} ends with {error:?}: {ended:?}"), ended == Some(error))
    };
    cluster.append(old, 20)?;
    cluster.close(old)?;
    call(&mut cluster.world, WRITER, Op::Unlink { dir, name: name("old") })?;
    let id = write_back(&mut cluster, 0);
    ends(&mut cluster, "write-back after a deletion", id, None)?;
    cluster.expect(PROJECT, 3, 1)?;

    cluster.world.pause(OTHER, 6 * SECOND);
    // The room is taken when the write has begun.
    let (id, mut written) = (cluster.begin_append(a, 16), 0);
    while written == 0 {
        run(&mut cluster.world, MILLI)?;
        match call(&mut cluster.world, WRITER, Op::Getattr { ino: a.ino })?.reply {
            Reply::Attr(attr) => written = attr.size,
            reply => panic!("unexpected reply to getattr: {reply:?}"),
        }
    }
    let assign = QuotaOp::Assign { ino: large.ino, dir: ROOT, project: PROJECT.id };
    call(&mut cluster.world, WRITER, Op::Quota(assign))?;
    ends(&mut cluster, "a write that has begun", id, None)?;
    let announcing = cluster.begin_append(a, 1);
    run(&mut cluster.world, 100 * MILLI)?;
    let id = write_back(&mut cluster, 1);
    ends(&mut cluster, "write-back", id, Some(OpError::Quota))?;
    let id = begin(&mut cluster.world, WRITER, Op::Statfs { ino });
    ends(&mut cluster, "statfs", id, None)?;
    let early = outcome(&mut cluster.world, WRITER, announcing, MILLI)?;
    cluster.require("the announcement was in progress", early.is_none())?;
    run(&mut cluster.world, 6 * SECOND)?;
    ends(&mut cluster, "the write that has announced", announcing, Some(OpError::Quota))?;

    // A write of which only a part fits announces before it begins.
    let used = cluster.usage(PROJECT)?.blocks;
    cluster.limit(PROJECT, used as u64 + 8, 0)?;
    let other = cluster.create(OTHER, dir, "other")?;
    cluster.append(other, 6)?;
    cluster.expect(PROJECT, 5, used + 6)?;
    cluster.append(a, 1)?;
    let set = SetAttr { size: Some(0), ..SetAttr::default() };
    call(&mut cluster.world, OTHER, Op::Setattr { ino: other.ino, handle: None, set })?;
    cluster.append(a, 7)?;
    cluster.expect(PROJECT, 5, used + 8)?;
    cluster.verify()
}

/// A create waits for an announcement while the dentries of its directory are invalidated, which
/// needs the kernel's lock that the caller holds.
pub const REFUSED_IN_DIRECTORY: Script =
    Script { name: "a create at a quota meets an invalidation", run: refused_in_directory };

fn refused_in_directory() -> Result<(), Violation> {
    let (mut cluster, mut limits) = (Cluster::for_quotas(2, true)?, MountLimits::small());
    limits.locks.ttl = TIMING.lease / 4;
    let caching = cluster.add_mount_with(|it| it.limits = limits);
    cluster.boot()?;
    cluster.mkdir(OTHER, "takes a shard")?;
    let dir = cluster.project(PROJECT)?;
    cluster.limit(PROJECT, 0, 2)?;
    cluster.create(caching, dir, "first")?;
    // No dentry is cached under a new lock.
    run(&mut cluster.world, 2 * SECOND)?;
    cluster.world.pause(OTHER, 6 * SECOND);
    call(&mut cluster.world, caching, Op::Lookup { dir, name: name("first") })?;
    let create = begin(&mut cluster.world, caching, create_op(dir, "second"));
    run(&mut cluster.world, limits.locks.ttl / 4)?;
    begin(&mut cluster.world, WRITER, Op::Unlink { dir, name: name("first") });
    let ended = outcome(&mut cluster.world, caching, create, SECOND)?.map(Result::err);
    cluster.require(&format!("it gives way: {ended:?}"), ended == Some(Some(OpError::Stale)))
}

/// One mount unlinks a file, and another closes it later.
pub const CLOSED_ELSEWHERE: Script =
    Script { name: "an unlinked file is closed on another mount", run: closed_elsewhere };

fn closed_elsewhere() -> Result<(), Violation> {
    let mut cluster = Cluster::for_quotas(2, true)?;
    let dir = cluster.project(PROJECT)?;
    // An orphan scan finds at most one of the files in time.
    for entry in ["first", "second", "third"] {
        let file = cluster.create(WRITER, dir, entry)?;
        cluster.append(file, 2)?;
        call(&mut cluster.world, OTHER, Op::Lookup { dir, name: name(entry) })?;
        let File { ino, handle, .. } = open(&mut cluster.world, OTHER, file)?;
        cluster.close(file)?;
        call(&mut cluster.world, WRITER, Op::Unlink { dir, name: name(entry) })?;
        cluster.expect(PROJECT, 2, 2)?;
        call(&mut cluster.world, OTHER, Op::Release { ino, handle })?;
        cluster.expect(PROJECT, 1, 0)?;
    }
    cluster.verify()
}

/// A file is deleted on a full volume, which writes counters too.
pub const FULL_VOLUME: Script = Script { name: "a volume with quotas is full", run: full_volume };

fn full_volume() -> Result<(), Violation> {
    let mut cluster = Cluster::for_quotas(2, true)?;
    let dir = cluster.project(PROJECT)?;
    let file = cluster.create(WRITER, dir, "large")?;
    let (mut blocks, mut refused) = (0, None);
    for step in [BLOCKS / 8, BLOCKS / 128, 16] {
        refused = None;
        while refused.is_none() {
            refused = cluster.attempt(WRITER, allocate(file, blocks, step), &[])?.err();
            blocks += step;
        }
    }
    cluster.require("the volume is full", refused == Some(OpError::NoSpace))?;
    let used = cluster.usage(PROJECT)?.blocks;
    cluster.require("the file has blocks", used > 0)?;
    cluster.close(file)?;
    call(&mut cluster.world, OTHER, Op::Unlink { dir, name: name("large") })?;
    run(&mut cluster.world, 5 * SECOND)?;
    cluster.expect(PROJECT, 1, 0)?;
    cluster.verify()
}
