//! Scripts for clones together with quotas, archives, copies and a full volume.

use super::super::Script;
use super::super::calls::{File, call, create_named, write};
use super::super::checksums::fill_volume;
use super::super::checksums::pair::Pair;
use super::super::checksums::pair::Step::{Checksums, Commit, Move, Resize, Swap, Write};
use super::super::journals::stage::{WRITER, counted};
use super::super::offline::agent::{BLOCK, blocks, content, write_op};
use super::super::offline::resize;
use super::{FEATURES, LARGE, SIZE, clone_op, cloned, finish, plan, start};
use crate::check::Violation;
use crate::fixtures::journals::{items, newest_root};
use crate::sim::cluster::Cluster;
use crate::sim::time::SECOND;
use outrider_core::client::op::archive::{ByteRange, STAT_SEALED};
use outrider_core::client::op::checksums::ChecksumAction;
use outrider_core::client::op::clones::CloneMode::{Copy, Step, Whole};
use outrider_core::client::op::clones::{COPY_BYTES_MIN, CloneOp};
use outrider_core::client::op::{FallocateMode, Op, OpError, WriteAt, XattrMode, XattrNameBuf};
use outrider_core::format::account::Account;
use outrider_core::format::checksums::Unit::{Large, Small};
use outrider_core::format::features::INCOMPAT_QUOTAS;

fn fallocate(File { ino, handle, .. }: File, at: u64, len: u64, mode: FallocateMode) -> Op {
    Op::Fallocate { ino, handle, at, len, mode }
}

/// Each file is charged in full, and a redirect is never refused.
pub const QUOTAS: Script = Script { name: "clones reach a quota", run: quotas };

fn quotas() -> Result<(), Violation> {
    let (mut stage, project) =
        (start(plan().features(FEATURES | INCOMPAT_QUOTAS))?, Account::project(7));
    let dir = stage.project(project)?;
    stage.limit(project, 25, 0)?;
    let [source, one, two] = ["source", "one", "two"].map(|name| stage.create(WRITER, dir, name));
    let (source, one, two) = (source?, one?, two?);
    stage.append(source, 10)?;
    stage.changes(WRITER, &clone_op(source, one, Whole), 10 * BLOCK)?;
    stage.changes(WRITER, &clone_op(source, two, Step), 5 * BLOCK)?;
    stage.answers(WRITER, &clone_op(source, two, Whole), Err(OpError::Quota))?;
    write(&mut stage.world, one, 0, &[1; 10 * BLOCK as usize])?;
    write(&mut stage.world, source, 5, b"x")?;
    stage.changes(WRITER, &clone_op(source, one, Whole), 10 * BLOCK)?;
    stage.limit(project, 5, 0)?;
    call(&mut stage.world, WRITER, fallocate(one, 0, 10 * BLOCK, FallocateMode::Zero))?;
    stage.expect(project, 4, 25)?;
    stage.verify()
}

/// A source keeps its seal and its place in the feeds. A release is a drop.
pub const ARCHIVED: Script =
    Script { name: "a clone is sealed, released and staged", run: archived };

fn archived() -> Result<(), Violation> {
    let (mut stage, data) = (start(plan())?, content(1));
    let source = stage.file_with(WRITER, "source", &data)?;
    let target = stage.file_with(WRITER, "target", b"old")?;
    let (sealed, _) = (stage.seal(WRITER, source.ino)?, stage.seal(WRITER, target.ino)?);
    stage.wait(SECOND * 3)?;
    let (out, into) = (stage.stat(WRITER, source.ino)?, stage.stat(WRITER, target.ino)?);
    stage.changes(WRITER, &clone_op(source, target, Step), data.len() as u64)?;
    let (same, new) = (stage.stat(WRITER, source.ino)?, stage.stat(WRITER, target.ino)?);
    let has_moved = new.data_seq > into.data_seq && new.data_version > into.data_version;
    stage.require("only the target changes", same == out && has_moved && new.flags == 0)?;

    stage.close_file(source)?;
    stage.changes(WRITER, &sealed.release(blocks(2, 2)), 2)?;
    stage.holds(target, &data)?;
    stage.changes(WRITER, &clone_op(source, target, Step), 2 * BLOCK)?;
    stage.answers(WRITER, &clone_op(source, target, Whole), Err(OpError::NoData))?;
    let source = stage.open_at_once(WRITER, source.ino)?;
    stage.answers(WRITER, &clone_op(target, source, Step), Err(OpError::NoData))?;

    // The staged blocks are shared too.
    let copy = stage.source(WRITER, &[])?;
    stage.changes(WRITER, &clone_op(target, copy, Step), data.len() as u64)?;
    stage.changes(WRITER, &sealed.stage(copy, ByteRange::ALL), 2)?;
    stage.holds(source, &data)?;
    write(&mut stage.world, source, 2 * BLOCK, b"x")?;
    let flags = stage.stat(WRITER, source.ino)?.flags.get();
    stage.require("a redirect unseals", flags & STAT_SEALED == 0)?;
    stage.holds(target, &data)?;
    stage.verify()
}

/// A copy never voids a reservation. A volume without the feature has no clones.
pub const COPIES: Script =
    Script { name: "a copy shares only large files without a reservation", run: copies };

fn copies() -> Result<(), Violation> {
    let (refused, mut plain) = (Err(OpError::NotSupported), Pair::on(Cluster::new(&[])?, Small)?);
    plain.stage.answers(WRITER, &clone_op(plain.files[0], plain.files[1], Step), refused)?;
    let mut pair = Pair::on(start(plan())?, Small)?;
    let [source, target] = pair.files;
    let copy = clone_op(source, target, Copy(source.handle));
    pair.stage.answers(WRITER, &clone_op(source, source, Step), Err(OpError::Invalid))?;
    pair.stage.answers(
        WRITER,
        &clone_op(source, target, Copy(target.handle)),
        Err(OpError::BadHandle),
    )?;
    for (file, mode) in [(source, FallocateMode::Allocate), (target, FallocateMode::ZeroKeepSize)] {
        pair.run(&[Write(0, 9)])?;
        pair.stage.answers(WRITER, &copy, refused)?;
        pair.run(&[Write(0, COPY_BYTES_MIN)])?;
        pair.stage.changes(WRITER, &copy, COPY_BYTES_MIN)?;
        call(
            &mut pair.stage.world,
            WRITER,
            fallocate(file, 0, COPY_BYTES_MIN + u64::from(file.ino == target.ino), mode),
        )?;
        pair.stage.answers(WRITER, &copy, refused)?;
        pair.stage.changes(WRITER, &clone_op(source, target, Step), COPY_BYTES_MIN)?;
        pair.run(&[Resize(0), Swap, Resize(0), Swap])?;
    }
    finish(pair)
}

/// A copy verifies nothing, so it shares only the data whose checksums the target gets.
pub const COPIED_CHECKSUMS: Script =
    Script { name: "a copy that shares keeps all checksums", run: copied_checksums };

fn copied_checksums() -> Result<(), Violation> {
    let mut pair = Pair::on(start(plan())?, Large)?;
    let ([source, File { ino, handle, .. }], refused) = (pair.files, Err(OpError::NotSupported));
    let (source, mode) = (source.ino, Copy(source.handle));
    let copy = |at, len| Op::Clone(CloneOp { source, from: at, ino, handle, to: at, len, mode });
    pair.run(&[Write(0, COPY_BYTES_MIN), Swap])?;
    pair.stage.answers(WRITER, &copy(BLOCK, 2 * LARGE), refused)?;
    pair.stage.changes(WRITER, &copy(0, LARGE + BLOCK), LARGE)?;
    pair.stage.answers(WRITER, &copy(LARGE, BLOCK), refused)?;
    pair.lacks(0, &[])?;
    pair.run(&[Resize(0), Checksums(ChecksumAction::Off)])?;
    pair.stage.answers(WRITER, &copy(0, LARGE), refused)
}

/// A copy that a quota stops reports only whole units, so its caller verifies the unfinished one.
/// A step has no such caller, and fails.
pub const COPY_STOPPED: Script =
    Script { name: "a copy that shares is stopped within a unit", run: copy_stopped };

fn copy_stopped() -> Result<(), Violation> {
    let mut pair = Pair::on(start(plan().features(FEATURES | INCOMPAT_QUOTAS))?, Large)?;
    pair.run(&[Write(0, COPY_BYTES_MIN), Swap])?;
    let (stage, source, project) = (&mut pair.stage, pair.files[1], Account::project(7));
    let dir = stage.project(project)?;
    stage.limit(project, 25, 0)?;
    pair.files[0] = stage.create(WRITER, dir, "copy")?;
    stage.changes(WRITER, &clone_op(source, pair.files[0], Copy(source.handle)), LARGE)?;
    pair.lacks(25 * BLOCK - LARGE, &[])?;

    let stage = &mut pair.stage;
    call(&mut stage.world, WRITER, resize(pair.files[0].ino, 0))?;
    stage.answers(WRITER, &clone_op(source, pair.files[0], Step), Err(OpError::Quota))
}

/// The records end where the extents do, so that neither file needs space for its deletion.
pub const PART_MOVED: Script =
    Script { name: "a part of a shared extent is moved", run: part_moved };

fn part_moved() -> Result<(), Violation> {
    let mut pair = cloned(plan(), Small)?;
    let mut records_after = |step| {
        pair.run(&[step, Commit, Commit])?;
        let (image, volume) = (pair.stage.world.disk().durable(), &pair.stage.volume);
        let root = newest_root(image, volume).expect("a root");
        Ok(items(image, volume, &root.fields().shared).len())
    };
    let found = [records_after(Commit)?, records_after(Move(BLOCK, BLOCK, 2 * LARGE))?];
    // The target's old last block is redirected, which makes the fourth.
    pair.stage.require(&format!("the moved part has a record: {found:?}"), found == [1, 4])?;
    finish(pair)
}

/// What needs a block or a record fails, and leaves the data. Files can still be emptied.
pub const FULL: Script = Script { name: "clones are changed on a full volume", run: full };

fn full() -> Result<(), Violation> {
    use FallocateMode::{PunchHole, Zero};
    let mut pair = cloned(plan().blocks(1 << 14), Small)?;
    let (stage, file) = (&mut pair.stage, pair.files[0]);
    let filler = create_named(&mut stage.world, WRITER, "filler")?;
    fill_volume(stage, filler)?;
    // An archiver's attributes take the reserve for splits.
    let mut numbers = 0..;
    let mut set = |stage: &mut Cluster, bytes: usize| {
        let name = format!("scoutfs.hide.archive.{}", numbers.next().unwrap_or(0));
        let name = XattrNameBuf::parse(name.as_bytes()).expect("a name");
        let op = Op::Setxattr { ino: filler.ino, name, mode: XattrMode::Any };
        stage.attempt(WRITER, op, &vec![1; bytes]).map(|result| result.is_ok())
    };
    (0..1000).try_for_each(|_| set(stage, 400).map(drop))?;
    let recalls = counted(&stage.world, |it| it.recalls);
    stage.wait(SECOND * 2)?;
    call(&mut stage.world, WRITER, fallocate(file, 0, BLOCK, PunchHole))?;
    pair.contents[0][..BLOCK as usize].fill(0);
    stage.wait(SECOND * 2)?;
    stage.require(
        "a growing table recalls the loans",
        counted(&stage.world, |it| it.recalls) > recalls,
    )?;
    for op in [
        write_op(file, WriteAt::Offset(BLOCK), b"x"),
        write_op(file, WriteAt::End, b"x"),
        fallocate(file, BLOCK, 9, PunchHole),
        fallocate(file, BLOCK, BLOCK, Zero),
        resize(file.ino, SIZE + 1),
    ] {
        stage.answers(WRITER, &op, Err(OpError::NoSpace))?;
    }
    pair.lacks(0, &[])?;
    let stage = &mut pair.stage;
    // Compaction returns a little of the reserve now and then.
    for punches in [true, false] {
        let mut is_refused = false;
        for number in 1..8 {
            while set(stage, 400)? || set(stage, 0)? {}
            stage.wait(SECOND * 2)?;
            let (at, size) = (number * BLOCK, (17 - number) * BLOCK);
            let op = if punches {
                fallocate(file, at, BLOCK, PunchHole)
            } else {
                resize(file.ino, size)
            };
            is_refused = stage.result(WRITER, &op)?.err() == Some(OpError::NoSpace);
            match punches {
                _ if is_refused => break,
                true => pair.contents[0][at as usize..][..BLOCK as usize].fill(0),
                false => pair.contents[0].truncate(size as usize),
            }
        }
        stage.require("a cut of a shared extent is refused", is_refused)?;
    }
    finish(pair)
}
