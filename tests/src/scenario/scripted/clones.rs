//! Scripts for clones: their contents, counts and checksums through every kind of change.

pub mod ageing;
pub mod failures;
pub mod features;

use super::Script;
use super::calls::{File, begin, begin_with, create_named, end, open, write};
use super::checksums::pair::Step::{
    Checksums, Commit, Fsync, Move, Punch, Resize, Share, Swap, Write, Zero,
};
use super::checksums::pair::{Pair, Step};
use super::journals::stage::{OTHER, WRITER, pair};
use super::offline::agent::{BLOCK, blocks, read_op, write_op};
use crate::check::Violation;
use crate::check::shared_blocks::SharedBlockChecker;
use crate::sim::cluster::{Builder, Cluster};
use crate::sim::platform::{Platform, WriteFault};
use crate::sim::rng::Rng;
use crate::sim::time::MILLI;
use outrider_core::client::op::checksums::ChecksumAction::Off;
use outrider_core::client::op::clones::{CloneMode, CloneOp};
use outrider_core::client::op::{Op, OpError, Reply, WriteAt};
use outrider_core::format::checksums::Unit;
use outrider_core::format::features::{INCOMPAT_CLONES, INCOMPAT_DEFAULT};
use outrider_core::store::trees::Trees;

const UNITS: [Unit; 2] = [Unit::Small, Unit::Large];
pub(super) const LARGE: u64 = Unit::Large.bytes();
/// The size with which most files begin: 17 blocks and 904 bytes.
pub(super) const SIZE: u64 = LARGE + 5000;
const FEATURES: u64 = INCOMPAT_DEFAULT | INCOMPAT_CLONES;
const SHARE_ALL: Step = Share(0, u64::MAX, 0);

pub(super) fn plan<'c>() -> Builder<'c> {
    pair(15).features(FEATURES).clients_max(8)
}

pub(super) fn start(plan: Builder<'_>) -> Result<Cluster, Violation> {
    let mut stage = plan.start()?;
    SharedBlockChecker::add_to(&mut stage.world, stage.volume);
    Ok(stage)
}

/// A committed clone, and its source.
pub(super) fn cloned(plan: Builder<'_>, unit: Unit) -> Result<Pair, Violation> {
    let mut pair = Pair::on(start(plan)?, unit)?;
    pair.run(&[Write(0, SIZE), Swap, SHARE_ALL, Commit]).map(|()| pair)
}

pub(super) fn clone_op(source: File, File { ino, handle, .. }: File, mode: CloneMode) -> Op {
    Op::Clone(CloneOp { source: source.ino, from: 0, ino, handle, to: 0, len: u64::MAX, mode })
}

pub(super) fn trees(stage: &Cluster) -> &Trees {
    &stage.server(stage.leader()).store().trees
}

pub(super) fn set_fault(stage: &mut Cluster, fault: Option<WriteFault>) {
    stage.world.with(WRITER, |at: &mut Platform, _| at.write_fault = fault);
}

/// Compares and empties both files. No block may stay behind.
pub(super) fn finish(mut pair: Pair) -> Result<(), Violation> {
    pair.compare()?;
    pair.run(&[Resize(0), Swap, Resize(0), Commit, Commit])?;
    let Trees { shared, references, saved_blocks, .. } = trees(&pair.stage);
    let is_empty = shared.is_empty() && references.is_empty() && *saved_blocks == 0;
    pair.stage.require("nothing is shared", is_empty)?;
    pair.stage.audit_volume()
}

/// Steps on a clone, and the blocks that sharing saves after them.
const SEQUENCES: &[(&[Step], u64)] = &[
    (&[Write(100, 1), Fsync, Swap, Write(LARGE, BLOCK)], 16),
    (&[Write(SIZE, 100)], 17),
    (&[Resize(LARGE + 10), Resize(SIZE)], 16),
    (&[Zero(0, 2 * BLOCK), Write(0, BLOCK)], 16),
    (&[Punch(100, 2 * BLOCK), Commit], 15),
    (&[Share(0, 2 * BLOCK, BLOCK)], 18),
    (&[Share(LARGE, 5000, 0), Share(LARGE, 5000, 2 * LARGE), Write(2 * LARGE + 5000, 1)], 18),
    (&[Resize(LARGE + 10), SHARE_ALL], 18),
    (&[Move(0, BLOCK, 2 * LARGE), Write(2 * LARGE, 1)], 16),
    (&[Resize(0), Write(0, 9), Swap, Resize(0), SHARE_ALL, Swap, Resize(0), Commit], 0),
    (&[Checksums(Off), Write(100, 1), Fsync, Swap, Checksums(Off), Write(LARGE, BLOCK)], 16),
    (&[Write(0, LARGE)], 2),
];

/// The power fails at every write of each sequence, also in the middle of a block.
pub const POWER_CUTS: Script = Script { name: "the power fails around clones", run: power_cuts };

fn power_cuts() -> Result<(), Violation> {
    for (number, (steps, saved)) in SEQUENCES.iter().enumerate() {
        let mut pair = cloned(plan(), UNITS[number % 2])?;
        pair.run_with_cuts(steps)?;
        pair.run(&[Commit])?;
        let found = trees(&pair.stage).saved_blocks;
        pair.stage
            .require(&format!("{steps:?} save {saved} blocks, not {found}"), found == *saved)?;
        finish(pair)?;
    }
    Ok(())
}

/// Two files are changed, and cloned into each other. Half of the mounts lose cached items.
pub const RANDOM: Script = Script { name: "clones are changed at random", run: random };

fn random() -> Result<(), Violation> {
    for seed in crate::trials::seeds(8) {
        let plan = plan().each_mount(|it| it.evicts_at_random = seed % 4 < 2);
        let (mut pair, mut rng) = (cloned(plan, UNITS[seed as usize % 2])?, Rng::new(seed));
        for _ in 0..200 {
            let unit = rng.one_of(&[1, BLOCK, LARGE]);
            let [at, len, to] =
                [3, 1, 3].map(|most| rng.below(most * LARGE).next_multiple_of(unit));
            let (len, from, to) = (len.max(1), at - at % BLOCK, to - to % BLOCK);
            let steps = [
                Write(at, len),
                Write(at, 9),
                Punch(at, len),
                Zero(at, len),
                Resize(at),
                Share(from, len, to),
                Share(from, len, from),
                SHARE_ALL,
                Swap,
                Swap,
                Fsync,
            ];
            pair.run(&[if rng.one_in(30) { Commit } else { rng.one_of(&steps) }])?;
            pair.compare()?;
        }
        finish(pair)?;
    }
    Ok(())
}

/// A clone has more pieces than a journal entry or a transaction. It keeps all checksums.
pub const FRAGMENTED: Script = Script { name: "a fragmented file is cloned", run: fragmented };

fn fragmented() -> Result<(), Violation> {
    for unit in UNITS {
        let mut pair = Pair::on(start(plan())?, unit)?;
        (0..300).try_for_each(|number| pair.run(&[Write(3 * number * BLOCK, BLOCK)]))?;
        // This extent has more checksums than a piece.
        (4..14).try_for_each(|mib| pair.run(&[Write(mib << 20, 1 << 20)]))?;
        pair.run(&[Write(14 << 20, 9), Swap, SHARE_ALL])?;
        pair.lacks(0, &[])?;
        pair.run(&[Fsync])?;
        pair.stage.world.crash(WRITER);
        for file in &mut pair.files {
            *file = open(&mut pair.stage.world, OTHER, *file)?;
        }
        pair.compare()?;
        pair.stage.audit_volume()?;
    }
    Ok(())
}

/// A step begins within a unit, and has too many pieces. It leaves no other unit unfinished.
pub const UNALIGNED_STEP: Script =
    Script { name: "a long step of a clone begins within a unit", run: unaligned_step };

fn unaligned_step() -> Result<(), Violation> {
    const LAST_BLOCK: u64 = 1200;
    let mut pair = Pair::on(start(plan())?, Unit::Large)?;
    for block in (0..=LAST_BLOCK).step_by(2) {
        pair.run(&[Write(block * BLOCK, BLOCK)])?;
    }

    let [source, File { ino, handle, .. }] = pair.files;
    let mode = CloneMode::Step;
    let step =
        CloneOp { source: source.ino, from: BLOCK, ino, handle, to: BLOCK, len: u64::MAX, mode };
    let reply = pair.stage.result(WRITER, &Op::Clone(step))?.map(|done| done.reply);
    let ends_with_unit =
        matches!(reply, Ok(Reply::Offset(len)) if (BLOCK + len).is_multiple_of(LARGE));
    pair.stage.require(&format!("it ends with a unit: {reply:?}"), ends_with_unit)
}

/// A writer keeps the first byte of a file ahead of its last. So does a clone made on either host.
pub const ONE_INSTANT: Script =
    Script { name: "a file is cloned while it is written", run: one_instant };

fn one_instant() -> Result<(), Violation> {
    const PIECES: u64 = 600;
    for host in [WRITER, OTHER] {
        let mut pair = Pair::on(start(plan())?, Unit::Small)?;
        (0..=PIECES).try_for_each(|number| pair.run(&[Write(2 * number * BLOCK, BLOCK)]))?;
        let (stage, [source, first], last) = (&mut pair.stage, pair.files, 2 * PIECES);
        let step = stage.result(WRITER, &clone_op(source, first, CloneMode::Step))?;
        let step = step.map(|it| it.reply);
        let is_short =
            matches!(step, Ok(Reply::Offset(it)) if it < last * BLOCK && it % LARGE == 0);
        stage.require("a step is bounded", is_short)?;
        let (target, mut call) = (create_named(&mut stage.world, host, "clone")?, 0);
        for value in 0..100 {
            [0, last]
                .iter()
                .try_for_each(|at| write(&mut stage.world, source, at * BLOCK, &[value]))?;
            if value == 2 {
                call = begin(&mut stage.world, host, clone_op(source, target, CloneMode::Whole));
            }
            stage.wait(MILLI * 5)?;
        }
        end(&mut stage.world, host, call)?;
        let mut byte = |at| {
            stage
                .result(host, &read_op(target, blocks(at, 1)))
                .map(|it| it.expect("it reads").data[0])
        };
        let (first, last) = (byte(0)?, byte(last)?);
        stage.require(
            &format!("{first} and {last} are of one instant"),
            first < 99 && [last, last + 1].contains(&first),
        )?;
        write(&mut stage.world, target, 1 << 30, b"longer")?;
        stage.answers(host, &clone_op(source, target, CloneMode::Whole), Err(OpError::Range))?;
    }
    Ok(())
}

/// A guest's writes to neighbouring blocks overlap, and leave the blocks of a read alone.
pub const NEIGHBOURS: Script =
    Script { name: "neighbours of a redirect are in flight", run: neighbours };

fn neighbours() -> Result<(), Violation> {
    for reads in [false, true] {
        let mut pair = cloned(plan(), Unit::Small)?;
        let (file, data) = (pair.files[0], [1; BLOCK as usize]);
        let disk = |block: u64| write_op(file, WriteAt::Disk(block * BLOCK), &data);
        pair.run(&[Share(0, LARGE, LARGE), Share(0, LARGE, 2 * LARGE)])?;
        pair.stage.answers(WRITER, &disk(40), Ok(Reply::Count(BLOCK as u32)))?;
        let before = pair.blkno(0)?;
        set_fault(&mut pair.stage, Some(WriteFault::Unanswered));
        let ops = [if reads { read_op(file, blocks(0, 1)) } else { disk(0) }, disk(20), disk(5)];
        let calls = ops.map(|op| begin_with(&mut pair.stage.world, WRITER, op, &data));
        pair.stage.wait(MILLI * 500)?;
        let transfers = pair.stage.world.guest(WRITER).map(Platform::transfers);
        set_fault(&mut pair.stage, None);
        calls.into_iter().try_for_each(|id| end(&mut pair.stage.world, WRITER, id).map(drop))?;
        for block in &[0, 5, 20, 40][usize::from(reads)..] {
            pair.contents[0][block * data.len()..][..data.len()].fill(1);
        }
        pair.compare()?;
        let is_kept = pair.blkno(0)? == before;
        pair.stage.require("only the block of a read stays", is_kept == reads)?;
        pair.stage.require("all proceed", transfers == Some(3))?;
        finish(pair)?;
    }
    Ok(())
}
