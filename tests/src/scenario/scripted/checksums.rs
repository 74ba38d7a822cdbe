//! Scripts for checksums of file data: no false alarm, no corrupt byte, and which data is covered.

pub(super) mod pair;

use super::Script;
use super::calls::{File, begin, begin_with, end};
use super::journals::stage::{OTHER, WRITER, pair};
use super::offline::agent::{BLOCK, blocks, read_op, write_op};
use super::offline::crashes::waits;
use crate::check::Violation;
use crate::model::name;
use crate::sim::cluster::Cluster;
use crate::sim::platform::{Platform, WriteFault};
use crate::sim::rng::Rng;
use crate::sim::time::{MILLI, SECOND};
use crate::sim::trace::HostId;
use outrider_core::client::fs::ROOT;
use outrider_core::client::node::MountLimits;
use outrider_core::client::op::archive::ByteRange;
use outrider_core::client::op::checksums::ChecksumAction::{Add, Off, Show, Verify};
use outrider_core::client::op::{FallocateMode, Op, OpError, Reply, WriteAt};
use outrider_core::format::checksums::Unit;
use pair::Step::{Checksums, Commit, Fsync, Move, Punch, Resize, Swap, Write, Zero};
use pair::{ADD, Pair, Step, checksum_op};
use std::rc::Rc;

const UNITS: [Unit; 2] = [Unit::Small, Unit::Large];
const LARGE: u64 = Unit::Large.bytes();
/// The size with which most files begin: a large unit, a block, and 904 bytes.
const SIZE: u64 = LARGE + 5000;

/// Steps on files of that size, and the bytes that they leave unprotected with each unit on a
/// volume without marks.
const SEQUENCES: &[(&[Step], [u64; 2])] = &[
    (&[Write(SIZE, 100), Write(SIZE + 200, 5000), Write(3 * LARGE + 7, 9)], [0, 0]),
    (&[Resize(3 * LARGE), Write(2 * LARGE + BLOCK, BLOCK), Write(2 * LARGE, BLOCK)], [0, 0]),
    (&[Resize(3 * LARGE), Write(2 * LARGE, 5000)], [0, 0]),
    (&[Write(100, 1)], [BLOCK, LARGE]),
    (&[Write(SIZE - 1, 2)], [905, 5001]),
    (&[Resize(LARGE + 10), Write(LARGE + 10, 10)], [20, 20]),
    (&[Resize(LARGE + 10), Checksums(ADD)], [0, 0]),
    (&[Resize(LARGE), Write(LARGE, 10)], [0, 0]),
    (&[Zero(0, LARGE), Write(0, BLOCK)], [0, 0]),
    (&[Punch(100, 2 * BLOCK)], [2 * BLOCK, LARGE - BLOCK]),
    (&[Punch(0, LARGE), Write(0, BLOCK)], [0, 0]),
    (&[Checksums(Off), Write(0, 1)], [SIZE, SIZE]),
    (&[Checksums(Off), Resize(0), Write(0, 9)], [9, 9]),
    (&[Resize(0), Commit, Write(0, 9), Fsync, Write(0, 1)], [9, 9]),
    (&[Write(0, 1), Checksums(ADD), Write(LARGE, 1)], [BLOCK, 5000]),
    (&[Move(0, SIZE, 2 * LARGE), Write(2 * LARGE + SIZE, 9)], [0, 0]),
    (&[Move(0, BLOCK, LARGE + 3 * BLOCK), Swap, Write(BLOCK, 1), Swap], [0, 3 * BLOCK]),
];

/// The power fails at every write of each sequence, also in the middle of a block.
pub const POWER_CUTS: Script = Script { name: "the power fails around checksums", run: power_cuts };

fn power_cuts() -> Result<(), Violation> {
    for (steps, unprotected) in SEQUENCES {
        for (unit, bytes) in UNITS.into_iter().zip(unprotected) {
            let mut pair = Pair::without_marks(unit)?;
            pair.run(&[Write(0, SIZE), Swap, Write(0, SIZE)])?;
            pair.run_with_cuts(steps)?;
            pair.lacks(*bytes, steps)?;
        }
    }
    Ok(())
}

/// Likewise for random steps on files with the same unit or different ones.
pub const RANDOM: Script = Script { name: "files with checksums change at random", run: random };

fn random() -> Result<(), Violation> {
    for seed in 0..12 {
        let (mut rng, mut pair) = (Rng::new(seed), Pair::without_marks(UNITS[seed as usize % 2])?);
        let mut steps = Vec::new();
        for _ in 0..40 {
            let grain = rng.one_of(&[1, BLOCK, BLOCK, LARGE]);
            let [at, to] = [(); 2].map(|()| rng.below(3 * LARGE) / grain * grain);
            let (len, unit) =
                (rng.within(1..=5 * BLOCK).next_multiple_of(grain), Some(rng.one_of(&UNITS)));
            steps.extend(match rng.below(14) {
                0 => vec![Punch(at, len)],
                1 => vec![Zero(at, len)],
                2 => vec![Resize(at)],
                3 | 4 if grain > 1 => vec![Punch(to, len), Move(at, len, to)],
                5 => vec![Checksums(rng.one_of(&[Off, ADD, ADD, Add { unit, includes: true }]))],
                6 => vec![Fsync],
                7 | 8 => vec![Swap],
                _ => vec![Write(at, len.min(5 * BLOCK))],
            });
        }
        pair.run_with_cuts(&steps)?;
        pair.run(&[Checksums(ADD)])?;
        pair.lacks(0, &steps)?;
        pair.compare()?;
    }
    Ok(())
}

/// A read needs several transfers, and a punch needs several transactions.
pub const FRAGMENTED: Script =
    Script { name: "a file with checksums is fragmented", run: fragmented };

fn fragmented() -> Result<(), Violation> {
    fragmented_on(Pair::without_marks(Unit::Large)?)?;
    fragmented_on(Pair::new(Unit::Large)?)
}

fn fragmented_on(mut pair: Pair) -> Result<(), Violation> {
    (0..400).try_for_each(|number| {
        pair.run(&[
            Write(3 * number * BLOCK, BLOCK),
            Swap,
            Write((2 * number + 1) * BLOCK, 1),
            Swap,
        ])
    })?;
    pair.compare()?;
    pair.lacks(0, &[])?;
    pair.run(&[Swap, Checksums(Off), Swap])?;
    pair.run_with_cuts(&[Punch(LARGE, 1200 * BLOCK)])
}

/// A bit flips. No read returns it, even from the cache, and no append continues its block.
pub const ROT: Script = Script { name: "a bit of a file flips", run: rot };

fn rot() -> Result<(), Violation> {
    let kinds = [Pair::new, Pair::without_marks];
    for (unit, start) in UNITS.into_iter().flat_map(|unit| kinds.map(|start| (unit, start))) {
        let mut pair = start(unit)?;
        pair.run(&[Write(0, SIZE), Commit])?;
        let blkno = pair.blkno(SIZE - 1)?;
        pair.flip(blkno);
        let corrupt = pair.report(Verify)?;
        let start = SIZE - SIZE % unit.bytes();
        pair.stage.require(
            "the unit is reported",
            corrupt.corrupt_units().eq(std::iter::once(start..SIZE)),
        )?;
        let file = pair.files[0];
        for (round, steps) in [&[][..], &[], &[], &[Checksums(ADD), Commit]].iter().enumerate() {
            pair.run(steps)?;
            if round == 2 {
                pair.stage.answers(
                    WRITER,
                    &write_op(file, WriteAt::End, b"x"),
                    Err(OpError::Io),
                )?;
            }
            pair.stage.answers(
                WRITER,
                &read_op(file, blocks(start / BLOCK - 1, 2)),
                Err(OpError::Io),
            )?;
            pair.stage.answers(
                WRITER,
                &read_op(file, blocks(0, 1)),
                Ok(Reply::Count(BLOCK as u32)),
            )?;
        }
        // The fault was in the path to the device, so the data is sound.
        pair.flip(blkno);
        pair.compare()?;
        let errors = pair.stage.mount(WRITER).counters().checksum_errors;
        pair.stage.require("each failure is counted", errors == 6)?;
    }
    Ok(())
}

/// Nothing can become durable. An overwrite waits, also after the first one is gone, unless its
/// checksum has never left the mount.
pub const NO_SYNC: Script = Script { name: "a checksum cannot be removed durably", run: no_sync };

fn no_sync() -> Result<(), Violation> {
    let limits = MountLimits { journal_blocks: 0, ..MountLimits::small() };
    let stage = pair(15).without_marks().each_mount(|mount| mount.limits = limits).start()?;
    let mut pair = Pair::on(stage, Unit::Small)?;
    pair.run(&[Write(0, 9), Fsync, Write(9, 1), Swap, Write(0, 9)])?;
    (0..WRITER.0).for_each(|server| pair.stage.world.crash(HostId(server)));
    pair.run(&[Write(0, 1)])?;
    let overwrite = write_op(pair.files[1], WriteAt::Offset(0), b"x");
    (0..2).try_for_each(|_| waits(&mut pair.stage, WRITER, &overwrite))
}

/// A first write to another block of the unit that a read is about to verify.
pub const MARGIN: Script = Script { name: "a write meets the margin of a read", run: margin };

fn margin() -> Result<(), Violation> {
    let mut pair = Pair::new(Unit::Large)?;
    pair.run(&[Write(0, BLOCK), Resize(2 * LARGE), Fsync])?;
    let (Pair { mut stage, files: [file, _], .. }, data) = (pair, [1; BLOCK as usize]);
    stage.world.with(WRITER, |at: &mut Platform, _| at.write_fault = Some(WriteFault::Unanswered));
    let read = begin(&mut stage.world, WRITER, read_op(file, blocks(0, 1)));
    let write =
        begin_with(&mut stage.world, WRITER, write_op(file, WriteAt::Offset(BLOCK), &data), &data);
    stage.wait(SECOND)?;
    let transfers = stage.world.with(WRITER, |at: &mut Platform, _| {
        at.write_fault = None;
        at.transfers()
    });
    stage.require("the write waits", transfers == Some(1))?;
    [read, write].into_iter().try_for_each(|id| end(&mut stage.world, WRITER, id).map(drop))
}

/// Checksums are added while an overwrite can still be lost, and while one can still arrive.
pub const ADDED: Script = Script { name: "checksums are added to unstable data", run: added };

fn added() -> Result<(), Violation> {
    let mut pair = Pair::without_marks(Unit::Small)?;
    pair.run(&[Write(0, 9), Write(0, 9), Commit, Write(0, 9), Checksums(ADD)])?;
    let (blkno, ino) = (pair.blkno(0)?, pair.files[0].ino);
    // The device drops its cache.
    let flushed = Rc::clone(pair.stage.world.disk().durable().block(blkno.0));
    pair.stage.world.disk_mut().overwrite(blkno, flushed);
    pair.run(&[Commit])?;
    pair.stage.audit_volume()?;
    pair.run(&[Write(0, 9)])?;
    pair.stage.world.crash(WRITER);
    pair.stage.answers(OTHER, &checksum_op(ino, ADD), Err(OpError::Busy))
}

/// A file is staged from a source of its own size, and from a longer one.
pub const STAGED: Script = Script { name: "a file with checksums is staged", run: staged };

fn staged() -> Result<(), Violation> {
    for (unit, last) in UNITS.into_iter().zip([904, 5000]) {
        for excess in [0, 100] {
            let mut pair = Pair::new(unit)?;
            pair.run(&[Write(0, SIZE)])?;
            let (stage, file) = (&mut pair.stage, pair.files[0]);
            stage.close_file(file)?;
            let sealed = stage.seal(WRITER, file.ino)?;
            stage.changes(WRITER, &sealed.release(ByteRange::ALL), 18)?;
            let source =
                stage.source(WRITER, &[pair.contents[0].clone(), vec![1; excess]].concat())?;
            stage.changes(WRITER, &sealed.stage(source, ByteRange::ALL), 18)?;
            pair.files[0] = stage.open_at_once(WRITER, file.ino)?;
            pair.compare()?;
            pair.lacks(if excess > 0 { last } else { 0 }, &[])?;
        }
    }
    Ok(())
}

/// Two files lose a checksum. Each is listed for filling in once it has been closed for a while.
pub const GAPS: Script = Script { name: "files with gaps are listed", run: gaps };

fn gaps() -> Result<(), Violation> {
    let mut pair = Pair::without_marks(Unit::Small)?;
    for _ in 0..2 {
        pair.run(&[Write(0, 9), Write(0, 1)])?;
        pair.lacks(9, &[])?;
        pair.run(&[Swap])?;
    }

    let (Pair { mut stage, files, .. }, mut due) = (pair, Vec::new());
    files.into_iter().try_for_each(|file| stage.close_file(file))?;
    for pause in [SECOND * 28, SECOND * 4, MILLI, MILLI] {
        stage.wait(pause)?;
        due.extend(
            stage.world.with(WRITER, |at: &mut Platform, now| at.mount.poll_unprotected(now)),
        );
    }
    stage.require(
        &format!("each is due once: {due:?}"),
        due == [None, Some(files[0].ino), Some(files[1].ino), None],
    )
}

/// Preallocated blocks of a full volume can be written and overwritten.
pub const FULL: Script = Script { name: "checksums find no space", run: full };

fn full() -> Result<(), Violation> {
    let mut pair = Pair::on(pair(15).blocks(1 << 14).start()?, Unit::Small)?;
    pair.run(&[Zero(0, 32 * LARGE), Write(0, LARGE)])?;
    fill_volume(&mut pair.stage, pair.files[1])?;
    (0..32).try_for_each(|number| pair.run(&[Write(number * LARGE, LARGE), Commit]))?;
    pair.compare()?;
    pair.stage.audit_volume()?;
    let left = pair.report(Show)?.unprotected;
    pair.stage.require("first writes have left gaps", left > LARGE)?;
    let change = checksum_op(pair.files[0].ino, Add { unit: Some(Unit::Large), includes: true });
    pair.stage.answers(WRITER, &change, Err(OpError::NoSpace))?;
    pair.lacks(left.get(), &[])?;
    pair.run(&[Swap, Resize(0), Commit, Swap, Checksums(ADD)])?;
    pair.lacks(0, &[])
}

/// Gives a file all free blocks, and then as many links as fit.
pub(super) fn fill_volume(stage: &mut Cluster, file: File) -> Result<(), Violation> {
    let (File { host, ino, handle }, mode, mut at) = (file, FallocateMode::AllocateKeepSize, 0);
    for len in [1 << 22, 1 << 18, BLOCK] {
        while stage.result(host, &Op::Fallocate { ino, handle, at, len, mode })?.is_ok() {
            at += len;
        }
    }
    for number in 0.. {
        let op = Op::Link { ino, dir: ROOT, name: name(&format!("{number:0250}")) };
        if stage.result(host, &op)?.is_err() {
            break;
        }
    }
    Ok(())
}
