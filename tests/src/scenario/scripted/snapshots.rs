//! Scripts for snapshots: their contents through every kind of change, and their space.

pub mod access;
pub mod failures;
pub mod history;
pub mod holds;
pub mod mounts;
pub mod overwrites;
pub mod replicas;

use super::Script;
use super::calls::{File, begin, begin_with, call, create_named, end, outcome, write};
use super::checksums::fill_volume;
use super::checksums::pair::Pair;
use super::checksums::pair::Step::{Commit, Fsync, Move, Punch, Resize, Share, Swap, Write, Zero};
use super::clones::{self, LARGE, SIZE, clone_op, start, trees};
use super::freezes::ask;
use super::journals::stage::{OTHER, WRITER, pair, writer};
use super::offline::agent::{BLOCK, write_op};
use super::offline::resize;
use crate::check::Violation;
use crate::check::snapshots::records;
use crate::model::name;
use crate::scenario::events::snapshots::{creation, spec};
use crate::scenario::operator::Operator;
use crate::sim::cluster::{Builder, Cluster};
use crate::sim::platform::Platform;
use crate::sim::rng::Rng;
use crate::sim::time::{MILLI, MINUTE, SECOND};
use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::client::fs::ROOT;
use outrider_core::client::op::clones::CloneMode;
use outrider_core::client::op::{Op, OpError, OpenAccess, OpenHow, Reply, WriteAt};
use outrider_core::format::Ino;
use outrider_core::format::checksums::Unit;
use outrider_core::format::features::{INCOMPAT_CLONES, INCOMPAT_DEFAULT, INCOMPAT_SNAPSHOTS};
use outrider_core::format::snapshots::{SNAPSHOTS_MAX, Snapshot, SnapshotSpec};
use outrider_core::format::wire::ErrorCode;
use outrider_core::format::wire::message::{
    ClientRequest, FreezeResult, SnapshotAction, SnapshotChange,
};
use outrider_core::store::reserves::Floors;

pub(super) const FEATURES: u64 = INCOMPAT_DEFAULT | INCOMPAT_CLONES | INCOMPAT_SNAPSHOTS;

pub(super) type Answer = Result<FreezeResult, ErrorCode>;

fn plan<'c>() -> Builder<'c> {
    pair(15).features(FEATURES).clients_max(8)
}

fn answer(world: &World, operator: HostId) -> Option<Answer> {
    let at: &Operator = world.guest(operator)?;
    let result = at.report.map_or(FreezeResult::Done, |(_, report)| report.result);
    at.refusal.map(Err).or(at.is_accepted.then_some(Ok(result)))
}

/// Makes a request through the stage's one operator, and returns that.
pub(super) fn begin_request(stage: &mut Cluster, request: ClientRequest<'static>) -> HostId {
    let world = &mut stage.world;
    let known = world.hosts().find(|host| world.guest::<Operator>(*host).is_some());
    known
        .inspect(|host| _ = world.with(*host, |at: &mut Operator, _| at.ask(request)))
        .unwrap_or_else(|| ask(stage, request))
}

pub(super) fn await_answer(stage: &mut Cluster, operator: HostId) -> Result<Answer, Violation> {
    stage.until("the operator has an answer", |world| answer(world, operator).is_some())?;
    Ok(answer(&stage.world, operator).expect("it was awaited"))
}

pub(super) fn expect_creation(
    stage: &mut Cluster,
    spec: &SnapshotSpec,
    wanted: Answer,
) -> Result<(), Violation> {
    let operator = begin_request(stage, creation(spec, SECOND * 2));
    let found = await_answer(stage, operator)?;
    stage.require(&format!("{:?} gives {wanted:?}, not {found:?}", spec.name), found == wanted)
}

fn listed(stage: &Cluster) -> Vec<Snapshot> {
    records(stage.world.disk().durable(), &stage.volume)
}

/// Creates a snapshot.
pub fn create(stage: &mut Cluster, name: &str) -> Result<Snapshot, Violation> {
    expect_creation(stage, &spec(name), Ok(FreezeResult::Done))?;
    Ok(listed(stage).pop().expect("it is durable"))
}

fn begin_deletion(stage: &mut Cluster, snapshot: &Snapshot) -> HostId {
    let change = SnapshotChange { era: snapshot.era, action: SnapshotAction::Delete, time_s: 0 };
    begin_request(stage, ClientRequest::ChangeSnapshot(change))
}

fn await_removal(stage: &mut Cluster, snapshot: &Snapshot) -> Result<(), Violation> {
    let until = stage.world.now().plus(MINUTE);
    while listed(stage).iter().any(|it| it.era == snapshot.era) {
        stage.require("the snapshot is removed", stage.world.now() < until)?;
        stage.wait(MILLI * 50)?;
    }
    Ok(())
}

/// Deletes a snapshot, and waits until its blocks are freed.
pub fn delete(stage: &mut Cluster, snapshot: &Snapshot) -> Result<(), Violation> {
    begin_deletion(stage, snapshot);
    await_removal(stage, snapshot)
}

fn lookup(dir: Ino, entry: &str) -> Op {
    Op::Lookup { dir, name: name(entry) }
}

fn found(stage: &mut Cluster, host: HostId, op: &Op) -> Result<Ino, Violation> {
    let reply = stage.result(host, op)?.map(|it| it.reply);
    let ino = if let Ok(Reply::Entry(attr)) = reply { attr.ino } else { Ino(0) };
    stage.require(&format!("{op:?} succeeds: {reply:?}"), ino != Ino(0)).map(|()| ino)
}

fn walk(stage: &mut Cluster, host: HostId, path: &str) -> Result<Ino, Violation> {
    path.split('/').try_fold(ROOT, |dir, entry| found(stage, host, &lookup(dir, entry)))
}

/// Opens a file below the root's `.snapshots`.
pub(super) fn open_old(stage: &mut Cluster, host: HostId, path: &str) -> Result<File, Violation> {
    let ino = walk(stage, host, &format!(".snapshots/{path}"))?;
    let op = Op::Open { ino, how: OpenHow { nonblocking: true, ..OpenHow::new(OpenAccess::Read) } };
    let Reply::Opened(handle) = call(&mut stage.world, host, op)?.reply else { panic!() };
    Ok(File { host, ino, handle })
}

fn compare_old(stage: &mut Cluster, path: &str, content: &[u8]) -> Result<(), Violation> {
    [WRITER, OTHER].into_iter().try_for_each(|host| {
        let file @ File { ino, handle, .. } = open_old(stage, host, path)?;
        let found = stage.result(host, &Op::Read { ino, handle, at: 0, len: 1 << 20 })?;
        stage.require(
            &format!("{path} has its content"),
            found.is_ok_and(|it| it.data == content),
        )?;
        call(&mut stage.world, file.host, Op::Release { ino, handle }).map(drop)
    })
}

/// Two files, and the snapshot `s`, in which the first has data.
fn with_snapshot(plan: Builder<'_>) -> Result<(Pair, Snapshot), Violation> {
    let mut pair = Pair::on(start(plan)?, Unit::Small)?;
    pair.run(&[Write(0, SIZE)])?;
    let snapshot = create(&mut pair.stage, "s")?;
    Ok((pair, snapshot))
}

/// Makes the first file of a pair a clone of a snapshot's file.
fn restore(pair: &mut Pair, path: &str, content: &[u8]) -> Result<(), Violation> {
    if pair.contents[0].len() > content.len() {
        pair.run(&[Resize(content.len() as u64)])?;
    }
    let op = clone_op(open_old(&mut pair.stage, WRITER, path)?, pair.files[0], CloneMode::Whole);
    pair.contents[0] = content.to_vec();
    pair.stage.changes(WRITER, &op, content.len() as u64)
}

/// Deletes all snapshots and empties both files. No block may stay behind.
fn finish(mut pair: Pair) -> Result<(), Violation> {
    pair.stage.audit_volume()?;
    listed(&pair.stage).iter().try_for_each(|it| delete(&mut pair.stage, it))?;
    clones::finish(pair)
}

/// Two files are changed, cloned and rolled back, while snapshots come and go in any order.
pub const RANDOM: Script = Script { name: "snapshots are taken at random", run: random };

fn random() -> Result<(), Violation> {
    for seed in crate::trials::seeds(4) {
        let plan = plan().each_mount(|it| it.evicts_at_random = seed % 4 < 2);
        let mut pair = Pair::on(start(plan)?, [Unit::Small, Unit::Large][seed as usize % 2])?;
        let (mut rng, mut kept, one) = (Rng::new(seed), Vec::new(), pair.files[0].ino);
        for turn in 0..40 {
            for _ in 0..5 {
                let unit = rng.one_of(&[1, BLOCK, LARGE]);
                let [at, len] = [3, 1].map(|it| rng.below(it * LARGE).next_multiple_of(unit));
                let (len, from) = (len.max(1), at - at % BLOCK);
                let changes = [Write(at, len), Punch(at, len), Zero(at, len), Resize(at)];
                let others = [Write(at, len), Share(from, len, 0), Swap, Fsync];
                pair.run(&[rng.one_of(&[changes, others].concat())])?;
            }
            let chosen = rng.below(5) as usize;
            if chosen >= kept.len() {
                let content = pair.contents[usize::from(pair.files[0].ino != one)].clone();
                kept.push((
                    create(&mut pair.stage, &turn.to_string())?,
                    format!("{turn}/one"),
                    content,
                ));
            } else if rng.one_in(3) {
                restore(&mut pair, &kept[chosen].1, &kept[chosen].2)?;
            } else {
                delete(&mut pair.stage, &kept.remove(chosen).0)?;
            }
            kept.iter().try_for_each(|it| compare_old(&mut pair.stage, &it.1, &it.2))?;
            pair.compare()?;
        }
        finish(pair)?;
    }
    Ok(())
}

/// Adjacent blocks are first written before and after a snapshot. Only the older one is shared.
pub const ADJACENT: Script =
    Script { name: "adjacent blocks have different births", run: adjacent };

fn adjacent() -> Result<(), Violation> {
    let mut pair = Pair::on(start(plan())?, Unit::Small)?;
    pair.run(&[Zero(0, 2 * BLOCK), Write(0, BLOCK)])?;
    create(&mut pair.stage, "s")?;
    let content = pair.contents[0].clone();
    pair.run(&[Write(BLOCK, BLOCK), Write(0, BLOCK), Commit])?;
    compare_old(&mut pair.stage, "s/one", &content)?;
    finish(pair)
}

/// A file is restored and the snapshot deleted. Then the live owner of those blocks overwrites
/// them.
pub const RESTORED: Script =
    Script { name: "a restored file outlives its snapshot", run: restored };

fn restored() -> Result<(), Violation> {
    let moved = [Swap, Move(0, LARGE, 0), Swap];
    for steps in [&[Swap][..], &moved, &[&moved[..2], &[Resize(0), Commit, Commit]].concat()] {
        let (mut pair, snapshot) = with_snapshot(plan().in_place())?;
        let content = pair.contents[0].clone();
        pair.run(steps)?;
        restore(&mut pair, "s/one", &content)?;
        delete(&mut pair.stage, &snapshot)?;
        pair.run(&[Swap, Write(0, SIZE), Commit])?;
        // Without a snapshot, data is overwritten in place again.
        let before = pair.blkno(0)?;
        pair.run(&[Write(0, 9)])?;
        let is_in_place = pair.blkno(0)? == before;
        pair.stage.require("the block stays", is_in_place)?;
        finish(pair)?;
    }
    Ok(())
}

/// Two hosts count in turn, each in its own file. A snapshot has one state of that.
pub const ONE_INSTANT: Script =
    Script { name: "a snapshot is taken of busy mounts", run: one_instant };

fn one_instant() -> Result<(), Violation> {
    let stage = &mut start(plan())?;
    let files = [stage.file_with(WRITER, "one", &[0; 4])?, stage.file_with(OTHER, "two", &[0; 4])?];
    let mut count = 0_u32;
    for name in ["a", "b", "c"] {
        let (operator, before) = (begin_request(stage, creation(&spec(name), SECOND)), count);
        while answer(&stage.world, operator).is_none() {
            count += 1;
            files
                .iter()
                .try_for_each(|it| write(&mut stage.world, *it, 0, &count.to_le_bytes()))?;
            stage.wait(MILLI / 4)?;
        }
        let mut number = |file| {
            let File { ino, handle, .. } = open_old(stage, OTHER, &format!("{name}/{file}"))?;
            let read = call(&mut stage.world, OTHER, Op::Read { ino, handle, at: 0, len: 4 })?;
            Ok(u32::from_le_bytes(read.data.try_into().expect("four bytes")))
        };
        let (one, two) = (number("one")?, number("two")?);
        let is_instant = before <= two && [two, two + 1].contains(&one) && two < count;
        stage.require(&format!("{one} and {two} are a state in {before}..{count}"), is_instant)?;
    }
    stage.audit_volume()
}

/// Other mounts keep writing while a kernel writes back its pages. The script acts as that kernel.
pub const WRITE_BACK: Script =
    Script { name: "a snapshot waits for mapped pages", run: write_back };

fn write_back() -> Result<(), Violation> {
    const WRITES: usize = 20;
    let stage = &mut start(plan())?;
    let mapped @ File { ino, handle, .. } = stage.file_with(WRITER, "mapped", b"old")?;
    let log = create_named(&mut stage.world, OTHER, "log")?;
    call(&mut stage.world, WRITER, Op::ReadPages { ino, handle, at: 0, len: 4096, stores: true })?;
    let operator = begin_request(stage, creation(&spec("s"), MINUTE));
    stage.until("the write-back begins", |world| writer(world).is_freezing())?;
    for count in 0..WRITES {
        stage.wait(MILLI * 50)?;
        let append = begin_with(&mut stage.world, OTHER, write_op(log, WriteAt::End, b"x"), b"x");
        let ended = outcome(&mut stage.world, OTHER, append, SECOND)?;
        stage
            .require(&format!("{WRITES} writes end, not {count}"), matches!(ended, Some(Ok(_))))?;
    }
    let store = write_op(mapped, WriteAt::Mapped(0), b"new");
    let store = begin_with(&mut stage.world, WRITER, store, b"new");
    end(&mut stage.world, WRITER, store)?;
    stage.world.with(WRITER, |at: &mut Platform, now| {
        while let Some(invalidation) = at.invalidations.pop_front() {
            at.mount.invalidated(now, &invalidation);
        }
    });
    let found = await_answer(stage, operator)?;
    stage.require(&format!("it is created: {found:?}"), found == Ok(FreezeResult::Done))?;
    compare_old(stage, "s/mapped", b"new")?;
    compare_old(stage, "s/log", &[b'x'; WRITES])?;
    stage.audit_volume()
}

/// A truncation of many extents gives way to the freeze.
pub const LONG_TRUNCATION: Script =
    Script { name: "a snapshot is taken during a long truncation", run: long_truncation };

fn long_truncation() -> Result<(), Violation> {
    let (mut pair, _) = with_snapshot(plan())?;
    for number in 0..3000 {
        pair.files
            .iter()
            .try_for_each(|it| write(&mut pair.stage.world, *it, 2 * number * BLOCK, b"x"))?;
    }
    let stage = &mut pair.stage;
    let id = begin(&mut stage.world, WRITER, resize(pair.files[1].ino, 0));
    let getattr = Op::Getattr { ino: pair.files[1].ino };
    let is_empty = |reply| matches!(reply, Reply::Attr(it) if it.size == 0);
    while !is_empty(call(&mut stage.world, WRITER, getattr.clone())?.reply) {
        stage.wait(MILLI)?;
    }
    create(stage, "t")?;
    let ended = outcome(&mut stage.world, WRITER, id, MILLI)?;
    stage.require("the snapshot has not waited for the truncation", ended.is_none())?;
    end(&mut stage.world, WRITER, id)?;
    compare_old(stage, "t/two", &[])?;
    stage.audit_volume()
}

/// Overwrites fail and leave the data. Files and snapshots can be deleted, and all space returns.
pub const FULL: Script = Script { name: "snapshots fill a volume", run: full };

fn full() -> Result<(), Violation> {
    let (mut pair, _) = with_snapshot(plan().blocks(1 << 14))?;
    let (stage, names) = (&mut pair.stage, || (0..1500).map(|it| format!("{it:0200}")));
    for name in names() {
        let file = stage.file_with(WRITER, &name, b"x")?;
        stage.close_file(file)?;
        call(&mut stage.world, WRITER, Op::Forget { ino: file.ino, lookups: 1 })?;
    }
    let database = overwrites::database(stage)?;
    let snapshot = create(stage, "t")?;
    let filler = create_named(&mut stage.world, WRITER, "filler")?;
    fill_volume(stage, filler)?;
    let spare = trees(stage).free.free_blocks().saturating_sub(Floors::of(&stage.volume).data());
    stage.require(
        &format!("{spare} blocks are left for the deletes"),
        spare > snapshot.run_blocks / 2,
    )?;
    overwrites::exhaust(stage, database)?;
    let overwrite = write_op(pair.files[0], WriteAt::Offset(0), b"x");
    stage.answers(WRITER, &overwrite, Err(OpError::NoSpace))?;
    for entry in names() {
        stage.answers(WRITER, &Op::Unlink { dir: ROOT, name: name(&entry) }, Ok(Reply::Empty))?;
    }
    stage.wait(SECOND * 10)?;
    stage.require("their blocks are held", trees(stage).held_blocks >= 1500)?;
    call(&mut stage.world, WRITER, resize(database.ino, 0))?;
    delete(stage, &snapshot)?;
    pair.run(&[Write(0, 1 << 20)])?;
    finish(pair)
}

/// A name is unique, a request can be repeated, and the number of snapshots is limited.
pub const LIMITS: Script = Script { name: "the table of snapshots is filled", run: limits };

fn limits() -> Result<(), Violation> {
    expect_creation(&mut Cluster::new(&[])?, &spec("s"), Err(ErrorCode::BadFeature))?;
    let (mut pair, first) = with_snapshot(plan())?;
    let (stage, mut other) = (&mut pair.stage, spec("s"));
    let again = create(stage, "s")?;
    stage.require("a repeated request finds its snapshot", again == first)?;
    other.token += 1;
    expect_creation(stage, &other, Err(ErrorCode::Exists))?;
    expect_creation(
        stage,
        &spec("v").with_view(Ino(1 << 40)).expect("room"),
        Err(ErrorCode::Invalid),
    )?;
    (1..SNAPSHOTS_MAX).try_for_each(|number| create(stage, &number.to_string()).map(drop))?;
    expect_creation(stage, &spec("more"), Err(ErrorCode::TooMany))?;
    stage.world.crash(stage.leader());
    compare_old(stage, "255/one", &pair.contents[0])?;
    stage.wait(SECOND * 20)?;
    delete(stage, &first)?;
    let second = create(stage, "s")?;
    stage.require("inode numbers are not reused", second.first_ino > first.end_ino())?;
    stage.audit_volume()
}
