//! Scripts for corrupt and unreadable file data: it stays detected, and the volume lists it.

use super::Script;
use super::calls::{File, begin_with, outcome};
use super::checksums::fill_volume;
use super::checksums::pair::Step::{Checksums, Commit, Resize, Swap, Write};
use super::checksums::pair::{ADD, Pair};
use super::clones::{LARGE, SIZE, clone_op, cloned, plan};
use super::journals::stage::{OTHER, WRITER, pair};
use super::offline::agent::{BLOCK, blocks, read_op, write_op};
use super::offline::resize;
use crate::check::Violation;
use crate::sim::cluster::Cluster;
use crate::sim::platform::Platform;
use crate::sim::time::SECOND;
use outrider_core::client::node::MountState;
use outrider_core::client::op::archive::{ArchiveOp, ByteRange};
use outrider_core::client::op::checksums::ChecksumAction::Off;
use outrider_core::client::op::clones::CloneMode;
use outrider_core::client::op::{FallocateMode, Op, OpError, Reply, WriteAt};
use outrider_core::format::BlockNo;
use outrider_core::format::admin_block::AdminState;
use outrider_core::format::bad_data::{BadRange, BadRanges, Fault};
use outrider_core::format::checksums::Unit;
use outrider_core::format::key::FileBlock;
use outrider_core::format::quorum::Slot;
use outrider_core::format::slot_copies::SlotCopies;

impl Pair {
    /// Corrupts the block with this byte of the first file.
    pub(super) fn corrupt(&mut self, at: u64) -> Result<BlockNo, Violation> {
        self.blkno(at).inspect(|blkno| self.flip(*blkno))
    }

    /// Drops the writer's cached copy of a block. A sound one could stand in for the device's.
    pub(super) fn drop_copy(&mut self, blkno: BlockNo) {
        self.stage.world.with(WRITER, |at: &mut Platform, _| at.block_cache.invalidate(blkno));
    }

    fn withhold(&mut self, entries: &[BadRange]) {
        let mut list = BadRanges::default();
        for entry in entries {
            list.insert(*entry);
        }
        self.stage.world.with(WRITER, |at: &mut Platform, _| at.mount.withhold(&list));
    }

    pub(super) fn fails(&mut self, op: &Op) -> Result<(), Violation> {
        self.stage.answers(WRITER, op, Err(OpError::Io))
    }

    /// Requires that the other host, which has no cached copy, cannot read this byte.
    pub(super) fn cannot_read(&mut self, at: u64) -> Result<(), Violation> {
        let file = self.stage.open_at_once(OTHER, self.files[0].ino)?;
        self.stage.answers(OTHER, &read_op(file, blocks(at / BLOCK, 1)), Err(OpError::Io))
    }
}

/// The admin block that is durable.
pub(super) fn admin_state(stage: &Cluster) -> AdminState {
    durable(stage)
}

/// The newest durable version of a state with two copies for each slot.
pub(super) fn durable<S: SlotCopies>(stage: &Cluster) -> S {
    let (mut state, image) = (S::default(), stage.world.disk().durable());
    for blkno in Slot::ALL.into_iter().flat_map(S::copies) {
        state.keep_if_newer(image.block(blkno.0), &stage.volume.volume(), blkno);
    }
    state
}

/// Requires that the durable list has exactly the ranges that begin at these file blocks.
fn lists(stage: &Cluster, fault: Fault, firsts: &[u64]) -> Result<(), Violation> {
    let list = admin_state(stage);
    let found = list.ranges.all().iter().map(|it| (it.fault, it.first.0));
    let is_right = found.eq(firsts.iter().map(|first| (fault, *first)));
    stage.require(&format!("{list:?} has {firsts:?}"), is_right)
}

/// A corrupt unit gives an error until it is replaced whole, whatever else happens to its file.
pub const STAYS_DETECTED: Script =
    Script { name: "a corrupt file is changed", run: stays_detected };

fn stays_detected() -> Result<(), Violation> {
    for (unit, has_marks) in [Unit::Small, Unit::Large].map(|it| [(it, false), (it, true)]).concat()
    {
        let plan = if has_marks { plan() } else { plan().without_marks() };
        let (mut pair, bad) = (Pair::on(plan.in_place().start()?, unit)?, 5 * LARGE);
        (0..12).try_for_each(|number| pair.run(&[Write(number * LARGE, LARGE)]))?;
        pair.run(&[Swap, Checksums(Off), Swap, Commit])?;
        let blkno = pair.corrupt(bad)?;
        if has_marks {
            pair.drop_copy(blkno);
        }
        let [file @ File { ino, handle, .. }, other] = pair.files;
        let fallocate = |mode| Op::Fallocate { ino, handle, at: bad + 99, len: LARGE, mode };
        let range = blocks(bad / BLOCK, 1);
        for op in [
            write_op(file, WriteAt::Offset(bad + 99), b"x"),
            write_op(file, WriteAt::Offset(bad - 1), b"xx"),
            resize(ino, bad + 99),
            fallocate(FallocateMode::PunchHole),
            fallocate(FallocateMode::Zero),
            Op::Archive(ArchiveOp::Move { source: ino, range, ino: other.ino, to: 0 }),
        ] {
            pair.fails(&op)?;
            pair.lacks(0, &[])?;
        }
        let sound = (0..12 * LARGE).step_by(unit.bytes() as usize).filter(|at| *at != bad);
        sound.into_iter().try_for_each(|at| pair.run(&[Write(at + 1, 1)]))?;
        pair.lacks(if has_marks { 0 } else { 12 * LARGE - unit.bytes() }, &[])?;
        pair.run(&[Checksums(ADD)])?;
        pair.cannot_read(bad)?;
        pair.fails(&clone_op(file, other, CloneMode::Whole))?;
        pair.run(&[Write(bad, unit.bytes())])?;
        pair.compare()?;
    }
    Ok(())
}

/// Doubtful data fails no checksum. It reaches no program and no other file, until it is accepted.
pub const WITHHELD: Script = Script { name: "a mount withholds doubtful data", run: withheld };

fn withheld() -> Result<(), Violation> {
    let mut pair = Pair::on(plan().start()?, Unit::Small)?;
    pair.run(&[Write(0, LARGE), Commit])?;
    let [file @ File { ino, .. }, other] = pair.files;
    let blkno = pair.blkno(BLOCK)?;
    let entry = BadRange { ino, first: FileBlock(1), blkno, blocks: 1, fault: Fault::Doubtful };
    pair.withhold(&[entry]);

    let doubtful = blocks(1, 1);
    pair.fails(&read_op(file, doubtful))?;
    pair.fails(&clone_op(file, other, CloneMode::Whole))?;
    let moved = ArchiveOp::Move { source: ino, range: doubtful, ino: other.ino, to: 0 };
    pair.fails(&Op::Archive(moved))?;
    for sound in [blocks(0, 1), blocks(2, 1)] {
        pair.stage.answers(WRITER, &read_op(file, sound), Ok(Reply::Count(BLOCK as u32)))?;
    }

    // These entries are those of a former owner of the block, and of a former block of the file.
    let of_other_file = BadRange { ino: other.ino, ..entry };
    let of_other_block = BadRange { blkno: blkno.plus(1000), ..entry };
    pair.withhold(&[of_other_file, of_other_block]);
    pair.stage.answers(WRITER, &read_op(file, doubtful), Ok(Reply::Count(BLOCK as u32)))
}

/// A faulty path returns a wrong bit of the last block. An append fails, and stores nothing.
pub const APPENDED: Script = Script { name: "an append meets a wrong bit", run: appended };

fn appended() -> Result<(), Violation> {
    for unit in [Unit::Small, Unit::Large] {
        let mut pair = Pair::new(unit)?;
        pair.run(&[Write(0, 100), Commit])?;
        let bad = pair.corrupt(0)?;

        let file = pair.stage.open(OTHER, "one")?.expect("it exists");
        pair.stage.answers(OTHER, &write_op(file, WriteAt::End, b"x"), Err(OpError::Io))?;
        pair.stage.answers(OTHER, &resize(file.ino, 200), Err(OpError::Io))?;
        pair.stage.wait(SECOND * 2)?;
        lists(&pair.stage, Fault::Corrupt, &[0])?;

        pair.flip(bad);
        pair.compare()?;
        pair.lacks(0, &[])?;
    }
    Ok(())
}

/// A file ends in a corrupt unit. In a longer file, that unit could not keep its checksum.
pub const LAST_UNIT: Script =
    Script { name: "a corrupt last unit goes to a longer file", run: last_unit };

fn last_unit() -> Result<(), Violation> {
    let mut pair = Pair::on(plan().start()?, Unit::Large)?;
    pair.run(&[Resize(3 * LARGE), Swap, Write(0, LARGE + BLOCK), Commit])?;
    pair.corrupt(LARGE)?;

    let [file, other] = pair.files;
    pair.fails(&clone_op(file, other, CloneMode::Step))?;
    let range = blocks(0, 17);
    pair.fails(&Op::Archive(ArchiveOp::Move { source: file.ino, range, ino: other.ino, to: 0 }))
}

/// The source of a stage is corrupt, and its target cannot take that checksum.
pub const STAGED: Script = Script { name: "a corrupt file is staged", run: staged };

fn staged() -> Result<(), Violation> {
    let mut pair = Pair::new(Unit::Small)?;
    pair.run(&[Write(0, 100), Swap, Write(0, 200), Commit])?;
    let [source, target] = pair.files;
    pair.stage.close_file(target)?;
    let sealed = pair.stage.seal(WRITER, target.ino)?;
    pair.stage.changes(WRITER, &sealed.release(ByteRange::ALL), 1)?;

    let bad = pair.corrupt(0)?;
    pair.fails(&sealed.stage(source, ByteRange::ALL))?;
    pair.flip(bad);
    pair.stage.changes(WRITER, &sealed.stage(source, ByteRange::ALL), 1)
}

/// The device returns a wrong bit for a moment, while a clone is written nearby or appended to.
pub const REDIRECTED: Script = Script { name: "a redirect meets a wrong bit", run: redirected };

fn redirected() -> Result<(), Violation> {
    let mut pair = cloned(plan(), Unit::Small)?;
    let bad = [pair.corrupt(8 * BLOCK)?, pair.corrupt(SIZE - 1)?];
    pair.run(&[Write(0, BLOCK)])?;
    pair.fails(&write_op(pair.files[0], WriteAt::End, b"x"))?;
    bad.into_iter().for_each(|blkno| pair.flip(blkno));
    pair.compare()
}

/// A guest writes to a disk that has a corrupt unit, and to a hole in a sound one.
pub const GUEST: Script = Script { name: "a guest writes to a corrupt disk", run: guest };

fn guest() -> Result<(), Violation> {
    let mut pair = Pair::new(Unit::Large)?;
    pair.run(&[Write(0, LARGE), Write(LARGE, BLOCK), Write(20 * LARGE, BLOCK)])?;
    pair.run(&[Resize(21 * LARGE), Commit])?;
    let (bad, data) = (pair.corrupt(0)?, [1; BLOCK as usize]);
    pair.drop_copy(bad);
    for at in [LARGE + BLOCK, 3 * LARGE] {
        let write = write_op(pair.files[0], WriteAt::Disk(at), &data);
        pair.stage.answers(WRITER, &write, Ok(Reply::Count(BLOCK as u32)))?;
        pair.contents[0][at as usize..][..data.len()].fill(1);
    }
    pair.fails(&write_op(pair.files[0], WriteAt::Disk(BLOCK), &data))?;
    pair.cannot_read(0)?;
    pair.lacks(0, &[])?;
    pair.flip(bad);
    pair.compare()
}

/// A write would replace a corrupt unit, but gets no block for the hole before it.
pub const NO_SPACE: Script =
    Script { name: "a corrupt file is restored on a full volume", run: no_space };

fn no_space() -> Result<(), Violation> {
    let mut pair = Pair::on(pair(15).blocks(1 << 14).without_marks().start()?, Unit::Small)?;
    pair.run(&[Write(8 * LARGE, BLOCK)])?;
    fill_volume(&mut pair.stage, pair.files[1])?;
    pair.run(&[Commit])?;
    pair.corrupt(8 * LARGE)?;
    let data = vec![1; (8 * LARGE + BLOCK) as usize];
    pair.fails(&write_op(pair.files[0], WriteAt::Offset(0), &data))?;
    pair.cannot_read(8 * LARGE)
}

/// A write-back begins and ends in units that are read wrong. It fails and leaves those as they
/// are, but the stores between them stay.
pub const WRITEBACK: Script = Script { name: "a write-back meets corrupt units", run: writeback };

fn writeback() -> Result<(), Violation> {
    let mut pair = Pair::new(Unit::Large)?;
    pair.run(&[Write(0, 3 * LARGE), Commit])?;
    let (bad, data) =
        ([0, 3 * LARGE - 1], Vec::from_iter((0..2 * LARGE).map(|at| (at % 251) as u8)));
    let blknos = [pair.corrupt(bad[0])?, pair.corrupt(bad[1])?];
    let write = write_op(pair.files[0], WriteAt::Mapped(BLOCK), &data);
    let id = begin_with(&mut pair.stage.world, WRITER, write, &data);
    let error = outcome(&mut pair.stage.world, WRITER, id, SECOND)?.and_then(Result::err);
    pair.stage.require("the write-back fails", error == Some(OpError::Io))?;
    bad.into_iter().try_for_each(|at| pair.cannot_read(at))?;

    blknos.into_iter().for_each(|blkno| pair.flip(blkno));
    let stored = &data[(LARGE - BLOCK) as usize..][..LARGE as usize];
    pair.contents[0][LARGE as usize..][..stored.len()].copy_from_slice(stored);
    pair.compare()
}

/// A full volume lists what a mount meets, across failovers, a bad copy of the list and an unmount.
pub const LISTED: Script = Script { name: "corrupt data is listed", run: listed };

fn listed() -> Result<(), Violation> {
    let mut pair = Pair::on(pair(15).blocks(1 << 14).start()?, Unit::Small)?;
    pair.run(&[Write(0, LARGE)])?;
    fill_volume(&mut pair.stage, pair.files[1])?;
    pair.run(&[Commit])?;
    let firsts = [1, 3, 5, 7];
    firsts.iter().try_for_each(|first| pair.corrupt(first * BLOCK).map(drop))?;
    for count in 1..=3 {
        // The leader dies before it has recorded this.
        pair.cannot_read(firsts[count - 1] * BLOCK)?;
        let leader = pair.stage.leader();
        pair.stage.world.crash(leader);
        pair.stage.wait(SECOND * 30)?;
        pair.stage.boot()?;
        pair.stage.wait(SECOND * 10)?;
        lists(&pair.stage, Fault::Corrupt, &firsts[..count])?;
        pair.flip(AdminState::copies(Slot::ALL[usize::from(pair.stage.leader().0)])[count % 2]);
    }
    pair.cannot_read(7 * BLOCK)?;
    pair.stage.world.with(OTHER, |at: &mut Platform, now| at.mount.leave(now));
    pair.stage.await_state(OTHER, MountState::Left)?;
    lists(&pair.stage, Fault::Corrupt, &firsts)
}

/// Data without checksums is unreadable for a moment, and then for good.
pub const UNREADABLE: Script = Script { name: "unreadable data is listed", run: unreadable };

fn unreadable() -> Result<(), Violation> {
    let mut pair = Pair::new(Unit::Small)?;
    pair.run(&[Checksums(Off), Write(0, LARGE), Commit])?;
    let (blkno, file) =
        (pair.blkno(5 * BLOCK)?, pair.stage.open_at_once(OTHER, pair.files[0].ino)?);
    for listed in [&[][..], &[5]] {
        pair.stage.world.disk_mut().make_unreadable(blkno, true);
        pair.stage.answers(OTHER, &read_op(file, blocks(0, 16)), Err(OpError::Io))?;
        pair.stage.world.disk_mut().make_unreadable(blkno, !listed.is_empty());
        pair.stage.wait(SECOND * 2)?;
        lists(&pair.stage, Fault::Unreadable, listed)?;
    }
    let second = pair.blkno(2 * BLOCK)?;
    pair.stage.world.disk_mut().make_unreadable(second, true);
    pair.stage.answers(OTHER, &read_op(file, blocks(0, 16)), Err(OpError::Io))?;
    pair.stage.wait(SECOND * 2)?;
    lists(&pair.stage, Fault::Unreadable, &[2])
}
