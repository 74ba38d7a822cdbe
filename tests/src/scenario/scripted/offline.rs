//! Scripts in which files are released and staged, and requests meet offline data.

pub(super) mod agent;
pub mod crashes;
pub mod moves;

use super::calls::{File, begin, begin_with, call, change, end, fsync, outcome, write};
use super::journals::stage::{OTHER, WRITER};
use super::{Script, run};
use crate::check::Violation;
use crate::model::{User, name};
use crate::sim::cluster::Cluster;
use crate::sim::platform::{Call, Platform};
use crate::sim::time::{MINUTE, SECOND};
use agent::{BLOCK, Sealed, blocks, content, read_op, write_op};
use outrider_core::client::fs::ROOT;
use outrider_core::client::op::archive::{
    ArchiveOp, Awaited, ByteRange, EXTENT_OFFLINE, FileExtentRecord, InodeStatRecord, Restored,
    STAT_SEALED, WaitKind,
};
use outrider_core::client::op::{
    FallocateMode, Op, OpError, OpenAccess, OpenHow, Reply, SetAttr, WriteAt,
};
use outrider_core::format::Ino;
use outrider_core::format::item::{Protection, Time};
use outrider_core::format::key::FileBlock;
use zerocopy::FromBytes;

const ALL: ByteRange = ByteRange::ALL;

fn offline(ino: Ino, block: u64, kind: WaitKind) -> Result<Reply, OpError> {
    Err(OpError::Offline(Awaited { ino, block: FileBlock(block), kind }))
}

pub(super) fn resize(ino: Ino, size: u64) -> Op {
    Op::Setattr { ino, handle: None, set: SetAttr { size: Some(size), ..SetAttr::default() } }
}

fn read_pages(File { ino, handle, .. }: File, range: ByteRange, stores: bool) -> Op {
    Op::ReadPages { ino, handle, at: range.at, len: range.len as u32, stores }
}

/// The first block, the length and the flags of each extent.
fn extents(stage: &mut Cluster, ino: Ino) -> Result<Vec<(u64, u64, u32)>, Violation> {
    let mut all = Vec::new();
    loop {
        let from = FileBlock(all.last().map_or(0, |(first, blocks, _)| first + blocks));
        let page = call(&mut stage.world, OTHER, Op::Archive(ArchiveOp::Extents { ino, from }))?;
        let records = <[FileExtentRecord]>::ref_from_bytes(&page.data).expect("records");
        if records.is_empty() {
            return Ok(all);
        }
        all.extend(records.iter().map(|it| (it.first.get(), it.blocks.get(), it.flags.get())));
    }
}

/// A part of a file is released. Each kind of request needs what the contract says.
pub const WAITS: Script = Script { name: "requests meet offline data", run: waits };

fn waits() -> Result<(), Violation> {
    let (mut stage, data) = (Cluster::new(&[])?, content(10));
    let file @ File { ino, handle, .. } = stage.file_with(WRITER, "file", &data)?;
    change(&mut stage.world, file, 5)?;
    let sealed = stage.seal(OTHER, ino)?;
    let before = stage.stat(OTHER, ino)?;
    stage.changes(OTHER, &sealed.release(blocks(1, 2)), 2)?;
    let found = extents(&mut stage, ino)?;
    let wanted = [(0, 1, 0), (1, 2, EXTENT_OFFLINE), (3, 1, 0)];
    stage.require(&format!("the extents are not {found:?}"), found == wanted)?;
    let open = |access| Op::Open { ino, how: OpenHow::new(access) };
    let mode = FallocateMode::PunchHole;
    for (op, wanted) in [
        (read_op(file, blocks(0, 1)), Ok(Reply::Count(BLOCK as u32))),
        (read_op(file, blocks(3, 1)), Ok(Reply::Count(BLOCK as u32 / 2))),
        (read_op(file, ALL), offline(ino, 1, WaitKind::Read)),
        (read_op(file, blocks(2, 2)), offline(ino, 2, WaitKind::Read)),
        (read_pages(file, blocks(0, 2), false), offline(ino, 1, WaitKind::Read)),
        (read_pages(file, blocks(2, 1), false), offline(ino, 2, WaitKind::Read)),
        (read_pages(file, blocks(0, 1), true), offline(ino, 1, WaitKind::Write)),
        (open(OpenAccess::Append), offline(ino, 1, WaitKind::Write)),
        (write_op(file, WriteAt::Offset(0), b"x"), offline(ino, 1, WaitKind::Write)),
        (write_op(file, WriteAt::End, b"x"), offline(ino, 1, WaitKind::Write)),
        (Op::Fallocate { ino, handle, at: 0, len: 1, mode }, offline(ino, 1, WaitKind::Write)),
        (resize(ino, 1), offline(ino, 1, WaitKind::Resize)),
    ] {
        stage.answers(WRITER, &op, wanted)?;
    }
    let source = stage.source(WRITER, &data)?;
    stage.changes(WRITER, &sealed.stage(source, ALL), 2)?;
    stage.holds(file, &data)?;
    let after = InodeStatRecord { meta_seq: before.meta_seq, ..stage.stat(WRITER, ino)? };
    stage.require("release and stage leave the attributes", after == before)?;
    stage.audit_volume()
}

/// Every kind of change ends a seal, and then its version is refused.
pub const CHANGES: Script = Script { name: "a file changes after its copy", run: changes };

fn changes() -> Result<(), Violation> {
    let mut stage = Cluster::new(&[])?;
    let file @ File { ino, handle, .. } = stage.file_with(WRITER, "file", &content(10))?;
    let fallocate = |mode| Op::Fallocate { ino, handle, at: 8, len: 8, mode };
    for op in [
        write_op(file, WriteAt::Offset(0), b"x"),
        write_op(file, WriteAt::End, b"x"),
        write_op(file, WriteAt::Mapped(0), b"x"),
        fallocate(FallocateMode::PunchHole),
        fallocate(FallocateMode::Zero),
        resize(ino, 9),
        resize(ino, 99),
        resize(ino, 0),
    ] {
        let sealed = stage.seal(OTHER, ino)?;
        let done = stage.result(WRITER, &op)?;
        let stat = stage.stat(OTHER, ino)?;
        let is_unsealed = stat.flags.get() == 0 && stat.data_version.get() > sealed.version;
        stage.require(&format!("{op:?} unseals"), done.is_ok() && is_unsealed)?;
        let unsealed = Sealed { version: stat.data_version.get(), ..sealed };
        stage.answers(OTHER, &unsealed.release(ALL), Err(OpError::Stale))?;
        stage.seal(OTHER, ino)?;
        stage.answers(OTHER, &sealed.release(ALL), Err(OpError::Stale))?;
    }
    Ok(())
}

/// Operations with bad arguments fail without effect. Restore and punch rebuild a sparse file.
pub const ARGUMENTS: Script = Script { name: "an agent makes mistakes", run: arguments };

fn arguments() -> Result<(), Violation> {
    let (mut stage, mut data) = (Cluster::new(&[])?, content(10));
    let file @ File { ino, .. } = stage.file_with(WRITER, "file", &[])?;
    let (size, version, time) = (data.len() as u64, 77, Some(Time { sec: 9, nsec: 9 }));
    let to = Restored { size, version, offline: true, mtime: time, ctime: time, crtime: time };
    let restore = |to| Op::Archive(ArchiveOp::Restore { ino, to });
    for version in [0, u64::MAX] {
        stage.answers(OTHER, &restore(Restored { version, ..to }), Err(OpError::Invalid))?;
    }
    (0..2).try_for_each(|_| stage.answers(OTHER, &restore(to), Ok(Reply::Empty)))?;
    let stat = stage.stat(OTHER, ino)?;
    let found = (stat.offline_blocks.get(), stat.flags.get(), stat.ctime.sec.get());
    stage.require("the file is restored", found == (4, STAT_SEALED, 9))?;
    let (sealed, seal) = (Sealed { ino, version }, |ino| Op::Archive(ArchiveOp::Seal { ino }));
    let (source, short) =
        (stage.source(OTHER, &data[..BLOCK as usize])?, stage.source(OTHER, b"x")?);
    write(&mut stage.world, source, 2 * BLOCK, &data[2 * BLOCK as usize..])?;
    for (op, error) in [
        (restore(Restored { version: 78, ..to }), OpError::Invalid),
        (seal(ROOT), OpError::IsDirectory),
        (seal(Ino(0)), OpError::Stale),
        (seal(Ino(u64::MAX)), OpError::Stale),
        (sealed.release(ByteRange { at: 1, len: BLOCK }), OpError::Invalid),
        (sealed.release(ByteRange { at: 0, len: 1 }), OpError::Invalid),
        (Sealed { version: 76, ..sealed }.stage(source, ALL), OpError::Stale),
        (sealed.stage(short, ALL), OpError::Invalid),
        // The source has a hole.
        (sealed.stage(source, ALL), OpError::Invalid),
        (sealed.stage(File { ino: short.ino, ..source }, ALL), OpError::BadHandle),
    ] {
        stage.answers(OTHER, &op, Err(error))?;
    }
    let (user, now) = (User { uid: 7, gid: 7, groups: Vec::new() }, Time::default());
    let by_user = Call { user, now, op: seal(ino), data: Vec::new() };
    let id = stage.world.with(OTHER, |at: &mut Platform, _| at.call(by_user)).expect("it runs");
    let refused = outcome(&mut stage.world, OTHER, id, MINUTE)?.and_then(Result::err);
    stage.require("only root is an agent", refused == Some(OpError::NotPermitted))?;
    let is_same = stage.stat(OTHER, ino)? == stat;
    stage.require("nothing has changed", is_same)?;
    stage.changes(OTHER, &sealed.release(blocks(1 << 51, 1)), 0)?;
    stage.changes(
        OTHER,
        &Op::Archive(ArchiveOp::Punch { ino, range: blocks(1, 1), version }),
        1,
    )?;
    let protection = Some(Protection { immutable: true, append_only: true });
    let set = SetAttr { protection, ..SetAttr::default() };
    call(&mut stage.world, OTHER, Op::Setattr { ino, handle: None, set })?;
    stage.changes(OTHER, &sealed.stage(source, ALL), 3)?;
    data[BLOCK as usize..2 * BLOCK as usize].fill(0);
    stage.holds(file, &data)?;
    stage.seal(OTHER, ino)?;
    stage.changes(OTHER, &sealed.release(ALL), 3)?;
    stage.audit_volume()
}

/// A thousand reads meet offline data. Stages through their mount and another follow them.
pub const MANY_WAITERS: Script = Script { name: "a thousand readers wait", run: many_waiters };

fn many_waiters() -> Result<(), Violation> {
    let (mut stage, data) = (Cluster::new(&[])?, content(10));
    let sealed = stage.released(WRITER, "file", &data)?;
    let file = stage.open_at_once(WRITER, sealed.ino)?;
    for (agent, range) in [(OTHER, blocks(0, 2)), (WRITER, blocks(2, 2))] {
        let source = stage.source(agent, &data)?;
        let reads: Vec<_> =
            (0..1000).map(|_| begin(&mut stage.world, WRITER, read_op(file, ALL))).collect();
        stage.changes(agent, &sealed.stage(source, range), 2)?;
        let first = outcome(&mut stage.world, WRITER, reads[0], SECOND)?.and_then(Result::err);
        stage.require("the first read waits", matches!(first, Some(OpError::Offline(_))))?;
    }
    stage.holds(file, &data)
}

/// A file is truncated, and another unlinked, while a reader waits.
pub const REMOVED: Script = Script { name: "awaited files are removed", run: removed };

fn removed() -> Result<(), Violation> {
    let (mut stage, data) = (Cluster::new(&[])?, content(10));
    let mut files = Vec::new();
    for name in ["truncated", "unlinked"] {
        let sealed = stage.released(OTHER, name, &data)?;
        let file = stage.open_at_once(WRITER, sealed.ino)?;
        stage.answers(WRITER, &read_op(file, ALL), offline(file.ino, 0, WaitKind::Read))?;
        files.push((sealed, file));
    }
    let (source, (sealed, file)) = (stage.source(OTHER, &data)?, files[0]);
    call(&mut stage.world, OTHER, resize(file.ino, 0))?;
    stage.holds(file, &[])?;
    stage.answers(OTHER, &sealed.stage(source, ALL), Err(OpError::Stale))?;
    let (sealed, file) = files[1];
    call(&mut stage.world, WRITER, Op::Unlink { dir: ROOT, name: name("unlinked") })?;
    stage.changes(OTHER, &sealed.stage(source, blocks(0, 1)), 1)?;
    stage.answers(WRITER, &read_op(file, blocks(0, 1)), Ok(Reply::Count(BLOCK as u32)))?;
    stage.close_file(file)?;
    run(&mut stage.world, SECOND * 3)?;
    let stat = Op::Archive(ArchiveOp::Stat { ino: file.ino });
    stage.answers(OTHER, &stat, Err(OpError::Stale))?;
    stage.audit_volume()
}

/// Two agents on one mount and one on another stage the same file at once.
pub const AGENTS: Script = Script { name: "three agents stage one range", run: agents };

fn agents() -> Result<(), Violation> {
    let (mut stage, data) = (Cluster::new(&[])?, content(10));
    let sealed = stage.released(WRITER, "file", &data)?;
    let hosts = [WRITER, OTHER, OTHER];
    let sources: Result<Vec<_>, _> = hosts.iter().map(|host| stage.source(*host, &data)).collect();
    let (sources, mut moved) = (sources?, Vec::new());
    let begin = |source: &File| begin(&mut stage.world, source.host, sealed.stage(*source, ALL));
    for (source, id) in sources.iter().zip(sources.iter().map(begin).collect::<Vec<_>>()) {
        let reply = end(&mut stage.world, source.host, id)?.reply;
        if reply == Reply::Offset(0) {
            stage.holds(*source, &data)?;
        } else {
            moved.push(reply);
        }
    }
    stage.require("one agent moves all blocks", moved == [Reply::Offset(4)])?;
    stage.expect_file("file", &data);
    stage.audit()
}

/// A page is dirty when its file is released, through its own mount and through another.
pub const MAPPED: Script = Script { name: "mapped stores race a release", run: mapped };

fn mapped() -> Result<(), Violation> {
    let mut stage = Cluster::new(&[])?;
    let file = stage.file_with(WRITER, "file", &content(10))?;
    let sealed = stage.seal(WRITER, file.ino)?;
    call(&mut stage.world, WRITER, read_pages(file, blocks(0, 1), true))?;
    stage.answers(WRITER, &sealed.release(ALL), Err(OpError::Busy))?;
    let release = begin(&mut stage.world, OTHER, sealed.release(ALL));
    let is_due = |at: &Platform| !at.invalidations.is_empty();
    stage.until("the page is recalled", |world| world.guest(WRITER).is_some_and(is_due))?;
    let stored =
        begin_with(&mut stage.world, WRITER, write_op(file, WriteAt::Mapped(0), b"x"), b"x");
    end(&mut stage.world, WRITER, stored)?;
    stage.world.with(WRITER, |at: &mut Platform, now| {
        let invalidation = at.invalidations.pop_front().expect("it is due");
        at.mount.invalidated(now, &invalidation);
    });
    let refused = outcome(&mut stage.world, OTHER, release, MINUTE)?.and_then(Result::err);
    stage.require("the store outdates the version", refused == Some(OpError::Stale))
}

/// The flush of staged data fails.
pub const FLUSH_FAILS: Script = Script { name: "staged data is lost", run: flush_fails };

fn flush_fails() -> Result<(), Violation> {
    let (mut stage, data) = (Cluster::in_place()?, content(10));
    let sealed = stage.released(WRITER, "file", &data)?;
    run(&mut stage.world, SECOND * 2)?;
    let source = stage.source(WRITER, &data)?;
    // The loss of an initializing write would end the mount.
    call(&mut stage.world, WRITER, fsync(source))?;
    write(&mut stage.world, source, 0, &data)?;
    stage.world.with(WRITER, |at: &mut Platform, _| at.flushes_to_fail = 1);
    (0..2).try_for_each(|_| stage.answers(WRITER, &sealed.stage(source, ALL), Err(OpError::Io)))?;
    let source = stage.source(WRITER, &data)?;
    stage.changes(WRITER, &sealed.stage(source, ALL), 4)
}
