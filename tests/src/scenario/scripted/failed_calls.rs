//! Scripts in which a call that changes a file's bytes fails, at each of its steps.
//!
//! Such a call can leave a part of its effect. Backups, the archiver and the caches of all hosts
//! notice that only by the file's data version and mtime.
//!
//! # Invariants
//!
//! * After any call, both mounts read the same bytes, version and mtime.
//! * If the bytes have changed, the version is higher and the mtime is new.
//! * A zeroing of unshared blocks that is refused for space or by a quota changes none of these.

use super::Script;
use super::calls::{File, begin_with, call, change, create_named, open, outcome, write};
use super::checksums::pair::checksum_op;
use super::clones::{clone_op, set_fault};
use super::journals::stage::{OTHER, WRITER, pair, writer};
use super::offline::agent::{BLOCK, write_op};
use super::offline::resize;
use super::quotas::allocate;
use crate::check::Violation;
use crate::fixtures::journals::{manifest, newest_root};
use crate::sim::cluster::Cluster;
use crate::sim::platform::{Platform, WriteFault};
use crate::sim::time::{MINUTE, SECOND};
use crate::sim::trace::HostId;
use outrider_core::client::fs::ROOT;
use outrider_core::client::op::archive::{ArchiveOp, ByteRange};
use outrider_core::client::op::checksums::ChecksumAction;
use outrider_core::client::op::clones::CloneMode;
use outrider_core::client::op::{FallocateMode, IO_BYTES_MAX, Op, OpError, Reply, WriteAt};
use outrider_core::client::reader::ReaderLimits;
use outrider_core::format::account::Account;
use outrider_core::format::features::{INCOMPAT_CLONES, INCOMPAT_DEFAULT, INCOMPAT_QUOTAS};
use outrider_core::format::layout::FIRST_BLKNO;
use outrider_core::format::{BlockNo, Ino};

const VOLUME_BLOCKS: u64 = 1 << 14;
/// An mtime that no call of a script sets.
const OLD_MTIME_SEC: i64 = 7;
/// The bytes by which a range that is not aligned misses a block's boundary.
const EDGE: u64 = 100;

/// What a mount shows of a file.
#[derive(PartialEq, Eq)]
pub(super) struct FileView {
    bytes: Vec<u8>,
    version: u64,
    mtime_sec: i64,
}

impl FileView {
    /// Gives a file an old mtime, and returns its state before a call.
    pub(super) fn before_call(stage: &mut Cluster, file: File) -> Result<FileView, Violation> {
        change(&mut stage.world, file, OLD_MTIME_SEC)?;
        FileView::of_both_mounts(stage, file)
    }

    /// Checks the state after a call against this earlier one, and returns it.
    pub(super) fn check_after(
        &self,
        stage: &mut Cluster,
        file: File,
        case: &str,
    ) -> Result<FileView, Violation> {
        let after = FileView::of_both_mounts(stage, file)?;
        let is_marked = after.version > self.version && after.mtime_sec != self.mtime_sec;
        let claim = format!("changed bytes have a new version and mtime: {case}");
        stage.require(&claim, after.bytes == self.bytes || is_marked)?;
        Ok(after)
    }

    fn of_both_mounts(stage: &mut Cluster, file: File) -> Result<FileView, Violation> {
        let others = FileView::of(stage, OTHER, file)?;
        let writers = FileView::of(stage, WRITER, file)?;
        stage.require("both mounts show the same file", others == writers)?;
        Ok(writers)
    }

    fn of(stage: &mut Cluster, host: HostId, file: File) -> Result<FileView, Violation> {
        let stat = stage.stat(host, file.ino)?;
        let opened = open(&mut stage.world, host, file)?;

        let mut bytes = Vec::new();
        for at in (0..stat.size.get()).step_by(IO_BYTES_MAX as usize) {
            let read = Op::Read { ino: file.ino, handle: opened.handle, at, len: IO_BYTES_MAX };
            bytes.extend(call(&mut stage.world, host, read)?.data);
        }
        stage.close_file(opened)?;

        Ok(FileView { bytes, version: stat.data_version.get(), mtime_sec: stat.mtime.sec.get() })
    }
}

/// A call that changes the bytes of a target, of a source, or of both.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Change {
    /// It begins in the file, and ends past it.
    Write,
    Punch,
    PunchBlocks,
    /// It begins in the file, and ends past it.
    Zero,
    Truncate,
    Clone,
    Move,
    Stage,
}

/// What makes a call fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// Writes of file data fail after they have reached the disk.
    Write,
    /// The lease lapses, and the caller is killed.
    Kill,
    /// No run can be read.
    Read,
}

/// One call, and the fault that begins after this many of its attempts.
#[derive(Debug, Clone, Copy)]
struct Trial {
    change: Change,
    /// The target is a clone of the source.
    is_shared: bool,
    fault: Fault,
    attempts: u64,
}

/// How far the call of a trial has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Ending {
    BeforeFault,
    /// It has succeeded, or has changed no byte.
    Whole,
    /// It has failed after it had changed bytes.
    Midway,
}

/// The device fails the writes of a call, from each of its steps on.
pub const WRITE_FAILS: Script =
    Script { name: "the device fails a change of bytes at each step", run: write_fails };

fn write_fails() -> Result<(), Violation> {
    for change in [Change::Write, Change::Punch, Change::Zero] {
        fail_midway(change, false, Fault::Write)?;
    }
    fail_midway(Change::Punch, true, Fault::Write)
}

/// A call is killed at each of its steps, while its mount has no lease.
pub const KILLED: Script = Script { name: "a change of bytes is killed at each step", run: killed };

fn killed() -> Result<(), Violation> {
    [Change::Write, Change::Punch]
        .into_iter()
        .try_for_each(|it| fail_midway(it, false, Fault::Kill))
}

/// A call that takes many changes cannot read the extents for its later ones.
pub const READ_FAILS: Script =
    Script { name: "a long change of bytes cannot read its extents", run: read_fails };

fn read_fails() -> Result<(), Violation> {
    for change in [Change::PunchBlocks, Change::Truncate, Change::Clone] {
        fail_midway(change, false, Fault::Read)?;
    }

    // These read all their extents before their first change.
    for change in [Change::Move, Change::Stage] {
        fail_at_each_step(Trial { change, is_shared: false, fault: Fault::Read, attempts: 0 })?;
    }
    Ok(())
}

/// Begins the fault at each step of a call. At least once, it must fail after changing bytes.
fn fail_midway(change: Change, is_shared: bool, fault: Fault) -> Result<(), Violation> {
    let first = Trial { change, is_shared, fault, attempts: 0 };
    let has_failed_midway = fail_at_each_step(first)?;
    assert!(has_failed_midway, "no call has failed midway: {first:?}");
    Ok(())
}

/// Runs a trial with ever later faults. Returns whether a call has failed after changing bytes.
fn fail_at_each_step(mut trial: Trial) -> Result<bool, Violation> {
    let mut has_failed_midway = false;
    loop {
        match trial.run(&mut start()?)? {
            Ending::BeforeFault => return Ok(has_failed_midway),
            Ending::Whole => {}
            Ending::Midway => has_failed_midway = true,
        }
        trial.attempts += 1;
    }
}

fn start() -> Result<Cluster, Violation> {
    let features = INCOMPAT_DEFAULT | INCOMPAT_CLONES | INCOMPAT_QUOTAS;
    let plan = pair(15).features(features).blocks(VOLUME_BLOCKS).clients_max(8);

    // A larger cache would get all extents of a file with its first read.
    plan.each_mount(|mount| mount.limits.reader.frames = ReaderLimits::LEAST.frames).start()
}

impl Trial {
    /// The number of blocks and extents of its files.
    fn blocks(self) -> u64 {
        // The extents of the larger file fill several item blocks.
        if self.fault == Fault::Read { 300 } else { 4 }
    }

    fn run(self, stage: &mut Cluster) -> Result<Ending, Violation> {
        let source = fragmented_file(stage, "source", self.blocks(), 1)?;
        let target = fragmented_file(stage, "target", self.blocks(), 2)?;
        if self.is_shared {
            call(&mut stage.world, WRITER, clone_op(source, target, CloneMode::Step))?;
        }

        // The target of a stage is offline, and so cannot be read.
        let files = if self.change == Change::Stage { vec![source] } else { vec![source, target] };
        let mut views = Vec::new();
        for file in &files {
            views.push(FileView::before_call(stage, *file)?);
        }

        let op = self.prepare(stage, source, target)?;
        if self.fault == Fault::Read {
            // This takes the lock of both files from the writer, and with it their cached items.
            let taken = open(&mut stage.world, OTHER, source)?;
            change(&mut stage.world, taken, OLD_MTIME_SEC)?;
            stage.wait(SECOND)?;
        }
        let Some(is_complete) = self.call_with_fault(stage, op)? else {
            return Ok(Ending::BeforeFault);
        };

        let mut has_changed = false;
        for (file, before) in files.into_iter().zip(views) {
            let after = before.check_after(stage, file, &format!("{self:?}"))?;
            has_changed |= after.bytes != before.bytes;
        }
        Ok(if has_changed && !is_complete { Ending::Midway } else { Ending::Whole })
    }

    /// Does what must precede the call, and returns its operation.
    fn prepare(self, stage: &mut Cluster, source: File, target: File) -> Result<Op, Violation> {
        let size = self.blocks() * BLOCK;
        Ok(match self.change {
            Change::Write => write_op(target, WriteAt::Offset(EDGE), &vec![0; size as usize]),
            Change::Punch => fallocate(target, EDGE, size - 2 * EDGE, FallocateMode::PunchHole),
            Change::PunchBlocks => fallocate(target, 0, size, FallocateMode::PunchHole),
            Change::Zero => fallocate(target, EDGE, 2 * size, FallocateMode::Zero),
            Change::Truncate => resize(target.ino, EDGE),
            Change::Clone => clone_op(source, target, CloneMode::Whole),
            Change::Move => {
                let range = ByteRange::ALL;
                Op::Archive(ArchiveOp::Move {
                    source: source.ino,
                    range,
                    ino: target.ino,
                    to: size,
                })
            }
            Change::Stage => {
                stage.close_file(target)?;
                let sealed = stage.seal(WRITER, target.ino)?;
                stage.changes(WRITER, &sealed.release(ByteRange::ALL), self.blocks())?;
                sealed.stage(source, ByteRange::ALL)
            }
        })
    }

    /// Makes the call. Returns whether it has succeeded, or `None` if it has ended too early.
    fn call_with_fault(self, stage: &mut Cluster, op: Op) -> Result<Option<bool>, Violation> {
        let len = if let Op::Write { len, .. } = op { len as usize } else { 0 };
        let id = begin_with(&mut stage.world, WRITER, op, &vec![9; len]);
        if !run_attempts(stage, id, self.attempts)? {
            return Ok(None);
        }

        match self.fault {
            Fault::Write => set_fault(stage, Some(WriteFault::FailsLate)),
            Fault::Kill => {
                // The transfer ends only when the lease has, so no attempt follows it.
                set_fault(stage, Some(WriteFault::Unanswered));
                stage.partition(SECOND * 7);
                stage.wait(SECOND * 5)?;
                stage.world.with(WRITER, |at: &mut Platform, now| at.interrupt(now, id));
                set_fault(stage, None);
            }
            Fault::Read => set_unreadable(stage, true),
        }
        let result = outcome(&mut stage.world, WRITER, id, MINUTE)?;
        stage.require(&format!("the call ends: {self:?}"), result.is_some())?;

        set_fault(stage, None);
        if self.fault == Fault::Read {
            set_unreadable(stage, false);
        }
        Ok(result.map(|result| result.is_ok()))
    }
}

/// Creates a file that has an extent for each block. It has no checksums, since their removal
/// would read all extents before the first change.
fn fragmented_file(
    stage: &mut Cluster,
    name: &str,
    blocks: u64,
    byte: u8,
) -> Result<File, Violation> {
    let file = create_named(&mut stage.world, WRITER, name)?;
    call(&mut stage.world, WRITER, checksum_op(file.ino, ChecksumAction::Off))?;

    // In this order no two blocks form one extent.
    for block in (0..blocks).rev() {
        write(&mut stage.world, file, block * BLOCK, &[byte; BLOCK as usize])?;
    }
    Ok(file)
}

fn fallocate(File { ino, handle, .. }: File, at: u64, len: u64, mode: FallocateMode) -> Op {
    Op::Fallocate { ino, handle, at, len, mode }
}

/// Lets the writer make this many attempts. Returns whether the call is still in progress.
fn run_attempts(stage: &mut Cluster, id: u64, attempts: u64) -> Result<bool, Violation> {
    let runs = writer(&stage.world).counters().runs + attempts;
    let is_reached = |at: &Platform| at.has_ended(id) || at.mount.counters().runs >= runs;
    stage.until("the call runs", |world| world.guest(WRITER).is_some_and(is_reached))?;
    Ok(stage.world.guest(WRITER).is_some_and(|platform: &Platform| !platform.has_ended(id)))
}

/// Makes all runs unreadable, or all blocks readable. The leader can still read its trees, without
/// which a call that waits for a commit would not end.
fn set_unreadable(stage: &mut Cluster, is_unreadable: bool) {
    let image = stage.world.disk().image();
    let root = newest_root(&image, &stage.volume).expect("it is in use");
    let runs = manifest(&image, &stage.volume, &root);
    for blkno in (FIRST_BLKNO.0..stage.volume.blocks()).map(BlockNo) {
        let is_in_run =
            runs.iter().any(|run| (run.extent().start()..run.extent().end()).contains(&blkno));
        stage.world.disk_mut().make_unreadable(blkno, is_unreadable && is_in_run);
    }
}

/// The blocks that each of two zeroings needs.
const ZEROED_BLOCKS: u64 = 768;
/// The blocks that are left for both.
const BLOCKS_LEFT: u64 = ZEROED_BLOCKS * 3 / 2;

/// Two zeroings find enough space when they begin, but there is not enough for both.
pub const SPACE_TAKEN: Script =
    Script { name: "two zeroings compete for the last blocks", run: space_taken };

fn space_taken() -> Result<(), Violation> {
    for error in [OpError::NoSpace, OpError::Quota] {
        let mut stage = start()?;
        let dir = stage.project(PROJECT)?;
        let files = [short_file(&mut stage, dir, "one")?, short_file(&mut stage, dir, "two")?];
        if error == OpError::Quota {
            stage.limit(PROJECT, BLOCKS_LEFT, 0)?;
        } else {
            fill_volume(&mut stage)?;
        }

        let has_changed = zero_both(&mut stage, files, EDGE, error)?;
        stage.require(&format!("a zeroing that gets {error:?} changes nothing"), !has_changed)?;
    }
    Ok(())
}

const PROJECT: Account = Account::project(7);

fn short_file(stage: &mut Cluster, dir: Ino, name: &str) -> Result<File, Violation> {
    let file = stage.create(WRITER, dir, name)?;
    write(&mut stage.world, file, 0, &[1; 3 * BLOCK as usize])?;
    Ok(file)
}

/// The same for two clones, which need the space to replace their shared blocks.
pub const SHARED_SPACE_TAKEN: Script =
    Script { name: "two zeroings of clones compete for the last blocks", run: shared_space_taken };

fn shared_space_taken() -> Result<(), Violation> {
    let mut stage = start()?;
    let source = create_named(&mut stage.world, WRITER, "source")?;
    for at in (0..ZEROED_BLOCKS * BLOCK).step_by(IO_BYTES_MAX as usize) {
        write(&mut stage.world, source, at, &vec![1; IO_BYTES_MAX as usize])?;
    }

    let one = create_named(&mut stage.world, WRITER, "one")?;
    let two = create_named(&mut stage.world, WRITER, "two")?;
    for clone in [one, two] {
        call(&mut stage.world, WRITER, clone_op(source, clone, CloneMode::Whole))?;
    }
    fill_volume(&mut stage)?;

    let has_changed = zero_both(&mut stage, [one, two], 0, OpError::NoSpace)?;
    stage.require("a zeroing fails midway", has_changed)
}

/// Takes all free space but [`BLOCKS_LEFT`].
fn fill_volume(stage: &mut Cluster) -> Result<(), Violation> {
    let ballast = create_named(&mut stage.world, WRITER, "ballast")?;
    stage.wait(SECOND * 3)?;
    let reply = call(&mut stage.world, WRITER, Op::Statfs { ino: ROOT })?.reply;
    let Reply::Statfs(space) = reply else { panic!("unexpected reply to statfs: {reply:?}") };

    call(&mut stage.world, WRITER, allocate(ballast, 0, space.blocks_available - BLOCKS_LEFT))?;
    stage.wait(SECOND * 3)
}

/// Zeroes two files from this offset on, at the same time. At least one call must fail with this
/// error. Returns whether such a call has changed its file.
fn zero_both(
    stage: &mut Cluster,
    files: [File; 2],
    at: u64,
    error: OpError,
) -> Result<bool, Violation> {
    let views = [FileView::before_call(stage, files[0])?, FileView::before_call(stage, files[1])?];
    let ids = files.map(|file| {
        let zero = fallocate(file, at, ZEROED_BLOCKS * BLOCK - at, FallocateMode::Zero);
        begin_with(&mut stage.world, WRITER, zero, &[])
    });

    let mut has_failed = false;
    let mut has_changed = false;
    for ((file, id), before) in files.into_iter().zip(ids).zip(views) {
        let result = outcome(&mut stage.world, WRITER, id, MINUTE)?;
        let after = before.check_after(stage, file, &format!("a zeroing beside {error:?}"))?;
        if result == Some(Err(error)) {
            has_failed = true;
            has_changed |= after != before;
        }
    }

    stage.require(&format!("a zeroing gets {error:?}"), has_failed)?;
    Ok(has_changed)
}
