//! Scripts for overwrites that keep their checksums: no false alarm after any failure, and no
//! excuse for corruption that no failure can have caused.

pub mod clones;

use super::Script;
use super::bad_data::admin_state;
use super::calls::{File, begin, begin_with, call, end, outcome};
use super::checksums::pair::Step::{
    Checksums, Commit, Fsync, Move, Punch, Resize, Share, Swap, Write, Zero,
};
use super::checksums::pair::{ADD, Pair, Step, checksum_op};
use super::journals::stage::{OTHER, WRITER, pair};
use super::offline::agent::{BLOCK, MIB, blocks, read_op, write_op};
use super::offline::crashes::waits;
use super::{freezes, snapshots};
use crate::check::Violation;
use crate::check::checksums::scrub;
use crate::fixtures::journals::recovered_items;
use crate::sim::cluster::Builder;
use crate::sim::platform::{Platform, TIMING, WriteFault};
use crate::sim::rng::Rng;
use crate::sim::time::{MILLI, MINUTE, SECOND};
use crate::sim::trace::HostId;
use outrider_core::client::node::MountLimits;
use outrider_core::client::op::checksums::ChecksumAction::{Show, Verify};
use outrider_core::client::op::checksums::{CHECKSUMS_DOUBTED, CHECKSUMS_UNFOLDED, ChecksumRecord};
use outrider_core::client::op::{Op, OpError, Reply, WriteAt};
use outrider_core::format::bad_data::{BadRanges, Fault};
use outrider_core::format::checksums::Unit;
use outrider_core::format::key::Key;
use outrider_core::format::marks::{REGIONS, SHIFT_DEFAULT};
use outrider_core::format::wire::message::FreezeResult;
use zerocopy::FromBytes;

const UNITS: [Unit; 2] = [Unit::Small, Unit::Large];
/// A large unit, and also a region of a simulated mount. A write of this size is not redirected.
const LARGE: u64 = Unit::Large.bytes();
/// The size with which most files begin: two regions, a block, and 904 bytes.
const SIZE: u64 = 2 * LARGE + 5000;

/// With this seed, the writer gives single sums to small files too.
const SINGLES_SEED: u64 = 16;

fn plan<'c>() -> Builder<'c> {
    plan_of(15)
}

fn plan_of<'c>(seed: u64) -> Builder<'c> {
    pair(seed).features(snapshots::FEATURES)
}

/// Two committed files of this size.
fn files(plan: Builder<'_>, unit: Unit, size: u64) -> Result<Pair, Violation> {
    let mut pair = Pair::on(plan.start()?, unit)?;
    for _ in 0..2 {
        for at in (0..size).step_by(LARGE as usize) {
            pair.run(&[Write(at, LARGE.min(size - at))])?;
        }
        pair.run(&[Swap])?;
    }
    pair.run(&[Commit])?;
    Ok(pair)
}

impl Pair {
    fn set_write_fault(&mut self, fault: Option<WriteFault>) {
        self.stage.world.with(WRITER, |at: &mut Platform, _| at.write_fault = fault);
    }

    /// Begins a guest's write, which is never redirected to save a wait.
    fn begin_overwrite(&mut self, at: u64, len: u64) -> u64 {
        let data = vec![0xa5; len as usize];
        self.contents[0][at as usize..][..data.len()].copy_from_slice(&data);
        let op = write_op(self.files[0], WriteAt::Disk(at), &data);
        begin_with(&mut self.stage.world, WRITER, op, &data)
    }

    /// Has a write of these bytes fail after it has changed its first block on the device.
    fn fail_overwrite(&mut self, at: u64, len: u64) -> Result<(), Violation> {
        let data = vec![0xa5; len as usize];
        self.contents[0][at as usize..][..len.min(BLOCK - at % BLOCK) as usize].fill(0xa5);
        self.fail_write(self.files[0], at, &data)
    }

    /// Has a guest's write change the device, and then fail.
    pub(super) fn fail_write(&mut self, file: File, at: u64, data: &[u8]) -> Result<(), Violation> {
        self.set_write_fault(Some(WriteFault::FailsLate));
        let op = write_op(file, WriteAt::Disk(at), data);
        let id = begin_with(&mut self.stage.world, WRITER, op, data);
        self.require_failure(id)?;
        self.set_write_fault(None);
        Ok(())
    }

    fn require_failure(&mut self, call: u64) -> Result<(), Violation> {
        let ended = outcome(&mut self.stage.world, WRITER, call, MINUTE)?;
        self.stage.require("the write fails", matches!(ended, Some(Err(OpError::Io))))
    }

    /// Has both mounts find this list of bad data.
    fn show_list(&mut self, list: &BadRanges) {
        for host in [WRITER, OTHER] {
            self.stage
                .world
                .with(host, |at: &mut Platform, _| at.bad_data_list = Some(list.clone()));
        }
    }

    /// Corrupts these blocks of the first file, and has them listed.
    fn list_as_corrupt(&mut self, blocks: &[u64]) -> Result<(), Violation> {
        for block in blocks {
            let blkno = self.corrupt(block * BLOCK)?;
            self.drop_copy(blkno);
            self.cannot_read(block * BLOCK)?;
        }
        self.run(&[Commit])?;
        self.show_list(&admin_state(&self.stage).ranges);
        Ok(())
    }

    fn has_doubts(&mut self, host: HostId) -> Result<bool, Violation> {
        let done = call(&mut self.stage.world, host, checksum_op(self.files[0].ino, Show))?;
        let (record, _) = ChecksumRecord::read_from_prefix(&done.data).expect("a record");
        Ok(record.flags & CHECKSUMS_DOUBTED != 0)
    }

    /// Whether a crash would now leave this item.
    fn is_stored(&self, key: &Key) -> bool {
        let items = recovered_items(self.stage.world.disk().durable(), &self.stage.volume);
        items.is_ok_and(|items| items.contains_key(key))
    }

    /// Settles the first file, and requires that all of it is then protected and sound.
    fn settle(&mut self) -> Result<(), Violation> {
        while self.report(ADD)?.flags & CHECKSUMS_DOUBTED != 0 {}
        self.run(&[Commit])?;
        self.lacks(0, &[])?;
        self.stage.audit_volume()?;
        self.compare()
    }

    /// Requires that the other host reads these bytes of the first file.
    fn reads_elsewhere(&mut self, first_block: u64, count: u64) -> Result<(), Violation> {
        let file = self.stage.open_at_once(OTHER, self.files[0].ino)?;
        let reply = Reply::Count((count * BLOCK) as u32);
        self.stage.answers(OTHER, &read_op(file, blocks(first_block, count)), Ok(reply))
    }
}

/// Steps on files of the usual size, none of which leaves a byte unprotected.
const SEQUENCES: &[&[Step]] = &[
    &[Write(0, LARGE)],
    &[Write(0, LARGE), Fsync, Commit, Write(LARGE - BLOCK, LARGE)],
    &[Write(100, 1), Fsync, Write(100, 1), Write(BLOCK, BLOCK)],
    &[Write(SIZE - 1, 2), Fsync, Write(SIZE - 1, 5000)],
    &[Resize(LARGE + 10), Write(LARGE + 10, 10)],
    &[Zero(0, LARGE), Write(0, BLOCK)],
    &[Punch(100, 2 * BLOCK), Write(BLOCK, BLOCK)],
    &[Resize(4 * LARGE), Write(3 * LARGE, 5000), Write(3 * LARGE + 5000, 9)],
];

/// The power fails at every write of each sequence, also in the middle of a block.
pub const POWER_CUTS: Script = Script { name: "the power fails around marks", run: power_cuts };

fn power_cuts() -> Result<(), Violation> {
    for steps in SEQUENCES {
        for unit in UNITS {
            let mut pair = files(plan(), unit, SIZE)?;
            pair.run_with_cuts(steps)?;
            pair.lacks(0, steps)?;
        }
    }
    Ok(())
}

/// Likewise for random steps. Without a failure, no mount finds a doubt.
pub const RANDOM: Script = Script { name: "marked files change at random", run: random };

fn random() -> Result<(), Violation> {
    for seed in 0..8 {
        let mut rng = Rng::new(seed);
        let mut pair = files(plan(), UNITS[seed as usize % 2], SIZE)?;
        let mut steps = Vec::new();
        for _ in 0..30 {
            let grain = rng.one_of(&[1, BLOCK, BLOCK, LARGE]);
            let [at, to] = [(); 2].map(|()| rng.below(3 * LARGE) / grain * grain);
            let len = rng.within(1..=5 * BLOCK).next_multiple_of(grain);
            steps.extend(match rng.below(14) {
                0 => vec![Punch(at, len)],
                1 => vec![Zero(at, len)],
                2 => vec![Resize(at)],
                3 if grain > 1 => vec![Punch(to, len), Move(at, len, to)],
                4 if grain > 1 => vec![Share(at, len, to)],
                5 | 6 => vec![Fsync],
                7 => vec![Swap],
                _ => vec![Write(at, len.min(5 * BLOCK))],
            });
        }
        pair.run_with_cuts(&steps)?;

        let has_doubts = pair.has_doubts(OTHER)?;
        pair.stage.require("no doubt is found", !has_doubts)?;
        pair.settle()?;
    }
    Ok(())
}

/// A block gets a single sum, a newer one, and then a checksum in its item.
pub const SINGLES: Script = Script { name: "single sums are folded", run: singles };

fn singles() -> Result<(), Violation> {
    for last in [Write(0, LARGE), Punch(0, LARGE), Resize(10)] {
        let mut pair = files(plan_of(SINGLES_SEED), Unit::Small, SIZE)?;
        pair.run(&[Write(0, BLOCK), Commit])?;
        let has_single = pair.is_stored(&Key::single_sum(pair.files[0].ino, 0));
        pair.stage.require("a small write stores a single sum", has_single)?;

        pair.run_with_cuts(&[Write(0, BLOCK), last, Write(0, 5)])?;
        pair.settle()?;
    }
    Ok(())
}

/// `Add` folds an item once it has many single sums.
pub const MANY_SINGLES: Script = Script { name: "many single sums are folded", run: many_singles };

fn many_singles() -> Result<(), Violation> {
    let mut pair = files(plan_of(SINGLES_SEED), Unit::Small, SIZE)?;
    let first = Key::single_sum(pair.files[0].ino, 0);
    pair.run(&[Write(0, 2 * LARGE)])?;

    for (written, are_many) in [(0..15, false), (15..16, true)] {
        written.into_iter().try_for_each(|block| pair.run(&[Write(block * BLOCK, BLOCK)]))?;
        let is_unfolded = pair.report(Show)?.flags & CHECKSUMS_UNFOLDED != 0;
        pair.run_with_cuts(&[Checksums(ADD)])?;
        let is_folded = !pair.is_stored(&first);
        pair.stage.require("only many are folded", [is_unfolded, is_folded] == [are_many; 2])?;
    }
    pair.settle()
}

/// A block of a large unit is overwritten. From then on, its other blocks are independent.
pub const SPLITS: Script = Script { name: "large units are split", run: splits };

fn splits() -> Result<(), Violation> {
    let mut pair = files(plan(), Unit::Large, SIZE)?;
    pair.run(&[Write(0, 2 * LARGE), Write(LARGE - BLOCK, 2 * BLOCK), Commit])?;
    let ino = pair.files[0].ino;
    let are_split = (0..2).all(|unit| pair.is_stored(&Key::single_sum(ino, unit)));
    pair.stage.require("both units are split", are_split)?;

    // Only a transfer that uses the corrupt block notices it, and a write of that heals it.
    let blkno = pair.corrupt(3 * BLOCK)?;
    pair.drop_copy(blkno);
    pair.run(&[Write(0, BLOCK)])?;
    pair.reads_elsewhere(0, 3)?;
    let read = read_op(pair.files[0], blocks(3, 1));
    pair.fails(&read)?;
    pair.run(&[Write(3 * BLOCK, BLOCK)])?;
    pair.settle()?;

    for last in [Write(BLOCK, BLOCK), Write(5, 5), Punch(0, 2 * BLOCK), Resize(4 * BLOCK)] {
        pair.run_with_cuts(&[Write(0, BLOCK), last, Write(0, BLOCK)])?;
    }
    pair.settle()
}

/// A freeze begins while a write waits for its mark.
pub const FREEZE: Script = Script { name: "a freeze meets a new mark", run: freeze };

fn freeze() -> Result<(), Violation> {
    let mut pair = without_journal(SIZE)?;
    pair.stage.world.net_mut().fix_latency(MILLI * 10);
    for delay in 0..12 {
        let operator = freezes::ask_freeze(&mut pair.stage, SECOND * 2);
        pair.stage.wait(MILLI * 8 * delay)?;
        let write = pair.begin_overwrite(0, BLOCK);
        freezes::expect(&mut pair.stage, operator, FreezeResult::Done, &[])?;
        freezes::thaw(&mut pair.stage, FreezeResult::Done, &[])?;
        end(&mut pair.stage.world, WRITER, write)?;
    }
    pair.settle()
}

/// A mount without a journal, whose changes therefore become durable only through the leader.
fn without_journal(size: u64) -> Result<Pair, Violation> {
    let limits = MountLimits { journal_blocks: 0, ..MountLimits::small() };
    files(plan().each_mount(move |mount| mount.limits = limits), Unit::Small, size)
}

fn stop_leaders(pair: &mut Pair) {
    (0..WRITER.0).for_each(|server| pair.stage.world.crash(HostId(server)));
}

/// Nothing can become durable. A marked region is overwritten. A write to another waits, also
/// after the one that has marked it is gone.
pub const NO_SYNC: Script = Script { name: "a mark cannot become durable", run: no_sync };

fn no_sync() -> Result<(), Violation> {
    let mut pair = without_journal(SIZE)?;
    pair.run(&[Write(0, LARGE), Commit])?;
    stop_leaders(&mut pair);

    pair.run(&[Write(0, LARGE)])?;
    let overwrite = write_op(pair.files[0], WriteAt::Disk(LARGE), b"x");
    (0..2).try_for_each(|_| waits(&mut pair.stage, WRITER, &overwrite))
}

/// The regions double while only one half of the first is durably marked.
pub const GROWTH: Script = Script { name: "the regions of a mark grow", run: growth };

fn growth() -> Result<(), Violation> {
    let mut pair = without_journal(SIZE)?;
    let beyond = REGIONS * LARGE;
    let append = write_op(pair.files[0], WriteAt::Offset(beyond), b"x");
    pair.stage.answers(WRITER, &append, Ok(Reply::Count(1)))?;
    pair.run(&[Write(0, LARGE), Commit])?;
    stop_leaders(&mut pair);

    for at in [beyond, LARGE] {
        waits(&mut pair.stage, WRITER, &write_op(pair.files[0], WriteAt::Disk(at), b"x"))?;
    }
    Ok(())
}

/// A write stays in flight for several periods.
pub const SLOW_WRITE: Script = Script { name: "a write outlasts its period", run: slow_write };

fn slow_write() -> Result<(), Violation> {
    let mut pair = files(plan(), Unit::Small, SIZE)?;
    pair.set_write_fault(Some(WriteFault::Unanswered));
    let id = pair.begin_overwrite(0, BLOCK);
    pair.stage.wait(TIMING.mark_period * 4)?;
    let scrubbed = scrub(&pair.stage.world.disk().unspoiled_image(), &pair.stage.volume);
    pair.stage.require(&format!("a crash raises no alarm: {scrubbed:?}"), scrubbed.is_ok())?;

    pair.set_write_fault(None);
    end(&mut pair.stage.world, WRITER, id)?;
    pair.stage.wait(TIMING.mark_period * 3)?;
    let ino = pair.files[0].ino;
    let is_left = pair.is_stored(&Key::mark(ino)) || pair.is_stored(&Key::marked(ino));
    pair.stage.require("the mark and its entry end", !is_left)
}

/// A guest or a scrub reads one block of a large unit while the guest writes another.
pub const GUEST: Script = Script { name: "a guest reads beside its write", run: guest };

fn guest() -> Result<(), Violation> {
    [false, true].into_iter().try_for_each(read_beside_write)
}

fn read_beside_write(is_scrub: bool) -> Result<(), Violation> {
    let mut pair = files(plan(), Unit::Large, BLOCK)?;
    pair.run(&[Resize(LARGE), Commit])?;
    pair.set_write_fault(Some(WriteFault::Unanswered));
    let write = pair.begin_overwrite(2 * BLOCK, BLOCK);
    pair.stage.wait(MILLI * 200)?;
    let read = match is_scrub {
        true => checksum_op(pair.files[0].ino, Verify),
        false => read_op(pair.files[0], blocks(0, 1)),
    };
    let read = begin(&mut pair.stage.world, WRITER, read);
    pair.stage.wait(MILLI * 200)?;

    let transfers = pair.stage.world.with(WRITER, |at: &mut Platform, _| at.transfers());
    pair.stage.require("the read waits", transfers == Some(1))?;
    pair.set_write_fault(None);
    [write, read]
        .into_iter()
        .try_for_each(|id| end(&mut pair.stage.world, WRITER, id).map(drop))?;
    pair.lacks(0, &[])
}

/// A handover and a snapshot find no mark.
pub const CLEARED: Script = Script { name: "marks end with the lock", run: cleared };

fn cleared() -> Result<(), Violation> {
    let mut pair = files(plan(), Unit::Small, SIZE)?;
    pair.run(&[Write(0, LARGE)])?;
    let has_doubts = pair.has_doubts(OTHER)?;
    pair.stage.require("the other host finds no doubt", !has_doubts)?;

    pair.run(&[Write(0, LARGE)])?;
    snapshots::create(&mut pair.stage, "first")?;
    let has_mark = pair.is_stored(&Key::mark(pair.files[0].ino));
    pair.stage.require("the snapshot has no mark", !has_mark)
}

/// A bit flips under a live mark. That is detected, and stays so when the mark becomes a doubt.
pub const ROT: Script = Script { name: "a bit flips under a mark", run: rot };

fn rot() -> Result<(), Violation> {
    let mut pair = files(plan(), Unit::Large, SIZE)?;
    pair.run(&[Write(0, 2 * LARGE), Fsync])?;
    let file = pair.files[0];
    let blkno = pair.corrupt(0)?;
    pair.drop_copy(blkno);
    let is_found = pair.report(Verify)?.corrupt_units().eq(std::iter::once(0..LARGE));
    pair.stage.require("the unit is reported", is_found)?;
    pair.fails(&write_op(file, WriteAt::Disk(BLOCK), &[1; BLOCK as usize]))?;

    pair.fail_overwrite(LARGE, BLOCK)?;
    pair.run(&[Commit])?;
    pair.show_list(&admin_state(&pair.stage).ranges);
    pair.cannot_read(0)?;
    pair.run(&[Checksums(ADD)])?;
    pair.cannot_read(0)?;

    // A write of the whole unit heals it.
    pair.run(&[Write(0, LARGE)])?;
    pair.settle()
}

/// A block rots after a write has verified it, and before that write merges it.
pub const REFUSED: Script = Script { name: "an overwrite refuses its old block", run: refused };

fn refused() -> Result<(), Violation> {
    for unit in UNITS {
        // The write covers only the end of that block, or only its start.
        for at in [100, 0] {
            refuse_old_block(unit, at)?;
        }
    }
    Ok(())
}

fn refuse_old_block(unit: Unit, at: u64) -> Result<(), Violation> {
    let mut pair = files(plan(), unit, SIZE)?;
    pair.run(&[Write(0, LARGE), Commit])?;
    let blkno = pair.blkno(0)?;

    pair.set_write_fault(Some(WriteFault::Unanswered));
    let data = [1; BLOCK as usize - 100];
    let op = write_op(pair.files[0], WriteAt::Disk(at), &data);
    let write = begin_with(&mut pair.stage.world, WRITER, op, &data);
    pair.stage.wait(MILLI * 200)?;
    pair.flip(blkno);
    pair.drop_copy(blkno);
    pair.set_write_fault(None);
    pair.require_failure(write)?;

    pair.run(&[Commit])?;
    let list = admin_state(&pair.stage).ranges;
    let is_listed = list.all().iter().any(|it| it.fault == Fault::Corrupt && it.blkno == blkno);
    pair.stage.require(&format!("the block is listed: {list:?}"), is_listed)?;
    pair.cannot_read(0)
}

/// A block of a snapshot rots in a region that is in doubt.
pub const OLD_EXTENT: Script = Script { name: "an old block rots in a doubt", run: old_extent };

fn old_extent() -> Result<(), Violation> {
    let mut pair = files(plan(), Unit::Small, SIZE)?;
    snapshots::create(&mut pair.stage, "first")?;
    pair.run(&[Write(0, BLOCK), Commit])?;
    pair.fail_overwrite(0, BLOCK)?;
    pair.corrupt(BLOCK)?;

    pair.cannot_read(BLOCK)?;
    pair.run(&[Checksums(ADD)])?;
    pair.cannot_read(BLOCK)?;
    pair.reads_elsewhere(0, 1)
}

/// An overwrite of a block fails that is newer than all for which its region was marked.
pub const NEW_EXTENT: Script =
    Script { name: "a newer block is overwritten under a mark", run: new_extent };

fn new_extent() -> Result<(), Violation> {
    let mut pair = files(plan(), Unit::Small, SIZE)?;
    let snapshot = snapshots::create(&mut pair.stage, "first")?;
    pair.run(&[Write(0, BLOCK), Commit])?;
    snapshots::delete(&mut pair.stage, &snapshot)?;
    pair.stage.wait(SECOND * 10)?;

    let old_block = pair.blkno(BLOCK)?;
    let id = pair.begin_overwrite(BLOCK, BLOCK);
    end(&mut pair.stage.world, WRITER, id)?;
    let is_in_place = pair.blkno(BLOCK)? == old_block;
    pair.stage.require("the old block is marked", is_in_place)?;

    pair.fail_overwrite(0, BLOCK)?;
    pair.compare()?;
    pair.settle()
}

/// A redirect takes a unit's only block in doubt, whose checksum is outdated. It copies some bytes
/// of that block, or reads the unit's other blocks, once with a wrong bit.
pub const REDIRECTED_IN_DOUBT: Script =
    Script { name: "a block in doubt is redirected", run: redirected_in_doubt };

fn redirected_in_doubt() -> Result<(), Violation> {
    for unit in UNITS {
        let mut pair = files(plan(), unit, 904)?;
        pair.fail_overwrite(0, 904)?;
        snapshots::create(&mut pair.stage, "first")?;
        pair.run(&[Write(904, 9)])?;
        pair.compare()?;
        pair.settle()?;
    }

    // The copy of a cloned block is older than its original, once the snapshot is gone.
    let mut pair = files(plan(), Unit::Small, 904)?;
    let snapshot = snapshots::create(&mut pair.stage, "first")?;
    pair.run(&[Write(0, 904), Commit])?;
    pair.fail_overwrite(0, 904)?;
    pair.run(&[Swap, Share(0, 904, 0), Swap])?;
    snapshots::delete(&mut pair.stage, &snapshot)?;
    pair.stage.wait(SECOND * 10)?;
    pair.run(&[Write(904, 9)])?;
    pair.compare()?;

    let mut pair = files(plan(), Unit::Large, 2 * BLOCK)?;
    snapshots::create(&mut pair.stage, "first")?;
    pair.run(&[Write(0, BLOCK), Commit])?;
    pair.fail_overwrite(0, BLOCK)?;
    snapshots::create(&mut pair.stage, "second")?;

    let [doubted, other] = [pair.blkno(0)?, pair.blkno(BLOCK)?];
    pair.drop_copy(doubted);
    pair.drop_copy(other);
    pair.stage.world.disk_mut().misread_after(other, 1);
    pair.run(&[Write(0, BLOCK)])?;
    pair.compare()?;
    pair.settle()
}

/// A listed block is healed. A later overwrite of it ends without its sums.
pub const HEALED: Script = Script { name: "a healed block is overwritten again", run: healed };

fn healed() -> Result<(), Violation> {
    for unit in UNITS {
        let mut pair = files(plan(), unit, SIZE)?;
        pair.list_as_corrupt(&[0])?;
        let blkno = pair.blkno(0)?;
        pair.run(&[Write(0, LARGE), Commit, Write(10, LARGE), Zero(5, 2)])?;
        pair.lacks(0, &[])?;
        let is_in_place = pair.blkno(0)? == blkno;
        pair.stage.require("large writes stay in place", is_in_place)?;

        pair.fail_overwrite(0, LARGE)?;
        pair.compare()?;
        pair.settle()?;

        pair.run_with_cuts(&[Write(0, LARGE), Write(0, BLOCK)])?;
        let has_moved = pair.blkno(0)? != blkno;
        pair.stage.require("a small write goes to a new block", has_moved)?;
        pair.settle()?;
    }
    Ok(())
}

/// Another host has listed a block. The writer's reading of the list is slow, and later ones fail.
pub const LIST_UNREAD: Script = Script { name: "the list of bad data is late", run: list_unread };

fn list_unread() -> Result<(), Violation> {
    let mut pair = files(plan(), Unit::Small, SIZE)?;
    pair.list_as_corrupt(&[0])?;
    let set_reading = |pair: &mut Pair, is_delayed: bool, list: Option<BadRanges>| {
        pair.stage.world.with(WRITER, |at: &mut Platform, _| {
            (at.delays_bad_data_list, at.bad_data_list) = (is_delayed, list);
        });
    };
    let list = admin_state(&pair.stage).ranges;

    set_reading(&mut pair, true, None);
    let write = pair.begin_overwrite(0, LARGE);
    let ended = outcome(&mut pair.stage.world, WRITER, write, SECOND)?;
    pair.stage.require("the write waits for the list", ended.is_none())?;
    set_reading(&mut pair, false, Some(list));
    end(&mut pair.stage.world, WRITER, write)?;

    set_reading(&mut pair, false, None);
    for _ in 0..4 {
        pair.run(&[Write(0, LARGE), Commit])?;
    }
    pair.fail_overwrite(0, LARGE)?;
    pair.reads_elsewhere(0, 1)
}

/// A listed block is healed and synced, and its writer dies.
pub const HEALED_AND_SYNCED: Script =
    Script { name: "a healed block outlasts a crash", run: healed_and_synced };

fn healed_and_synced() -> Result<(), Violation> {
    let mut pair = files(plan(), Unit::Large, SIZE)?;
    pair.list_as_corrupt(&[0])?;
    pair.run(&[Write(LARGE, LARGE), Write(0, LARGE)])?;
    let File { ino, handle, .. } = pair.files[0];
    call(&mut pair.stage.world, WRITER, Op::Fsync { ino, handle, data_only: true })?;

    // After the fence, the block is read at the address that the list has.
    let client = pair.stage.mount(WRITER).client().expect("it is mounted");
    pair.stage.world.crash(WRITER);
    pair.has_doubts(OTHER)?;
    pair.stage.fence_manually(client)?;
    pair.stage.wait(SECOND)?;
    pair.reads_elsewhere(0, 1)
}

/// Nothing can become durable. Listed data is not overwritten, although its region is marked.
pub const LISTED_NO_SYNC: Script =
    Script { name: "an overwrite of listed data cannot sync", run: listed_no_sync };

fn listed_no_sync() -> Result<(), Violation> {
    for is_zeroed in [false, true] {
        let mut pair = without_journal(SIZE)?;
        pair.list_as_corrupt(&[0])?;
        pair.run(&[Write(BLOCK, LARGE), Commit])?;
        stop_leaders(&mut pair);

        let file = pair.files[0];
        if is_zeroed {
            pair.run(&[Zero(0, LARGE)])?;
            waits(&mut pair.stage, WRITER, &write_op(file, WriteAt::Disk(0), b"x"))?;
            continue;
        }

        let write = pair.begin_overwrite(0, LARGE);
        pair.stage.wait(MILLI * 200)?;
        pair.stage.world.with(WRITER, |at: &mut Platform, now| at.interrupt(now, write));
        let ended = outcome(&mut pair.stage.world, WRITER, write, SECOND * 2)?;
        pair.stage.require("the write waits", matches!(ended, Some(Err(OpError::Interrupted))))?;
        pair.stage.answers(WRITER, &read_op(file, blocks(0, 1)), Err(OpError::Io))?;
    }
    Ok(())
}

/// One write replaces a corrupt large unit that has a cloned block, others, and a hole.
pub const HEALED_IN_PIECES: Script =
    Script { name: "a unit is healed in several transfers", run: healed_in_pieces };

fn healed_in_pieces() -> Result<(), Violation> {
    for corrupt in [0, 15 * BLOCK] {
        let mut pair = files(plan(), Unit::Large, SIZE)?;
        pair.run(&[Share(BLOCK, BLOCK, BLOCK), Punch(5 * BLOCK, BLOCK), Checksums(ADD), Commit])?;
        let blkno = pair.corrupt(corrupt)?;
        pair.drop_copy(blkno);
        pair.run(&[Write(0, LARGE)])?;
        pair.settle()?;
    }
    Ok(())
}

/// A file has more bad ranges than the list holds. It gets a doubt before that, or after it has
/// been restored.
pub const UNLISTED: Script = Script { name: "a doubt meets unlisted bad data", run: unlisted };

fn unlisted() -> Result<(), Violation> {
    const CORRUPT: [u64; 6] = [0, 2, 4, 6, 8, 10];

    let mut pair = files(plan(), Unit::Small, SIZE)?;
    pair.list_as_corrupt(&CORRUPT)?;
    pair.run(&[Write(0, LARGE), Commit])?;
    pair.fail_overwrite(LARGE, LARGE)?;
    pair.compare()?;
    pair.settle()?;

    let mut pair = files(plan(), Unit::Small, SIZE)?;
    pair.fail_overwrite(LARGE, BLOCK)?;
    pair.list_as_corrupt(&CORRUPT)?;
    pair.run(&[Write(0, LARGE)])?;
    pair.stage.answers(WRITER, &checksum_op(pair.files[0].ino, ADD), Err(OpError::Busy))?;

    // The operator accepts the entries.
    pair.show_list(&BadRanges::default());
    pair.settle()
}

/// A write fails after it has changed the device. Its data is read, continued and cloned.
pub const FAILED_WRITE: Script =
    Script { name: "an overwrite ends without its sums", run: failed_write };

fn failed_write() -> Result<(), Violation> {
    for unit in UNITS {
        let mut pair = files(plan(), unit, SIZE)?;
        pair.fail_overwrite(SIZE - 904, 904)?;
        pair.compare()?;

        pair.run(&[Swap, Share(0, SIZE, 0)])?;
        pair.compare()?;
        pair.settle()?;

        pair.run(&[Swap, Write(SIZE, 9)])?;
        pair.settle()?;
    }
    Ok(())
}

/// An acknowledged overwrite is given up: under its mark, and after a handover has cleared that.
pub const LOST_WRITE: Script = Script { name: "a marked overwrite is lost", run: lost_write };

fn lost_write() -> Result<(), Violation> {
    for is_handed_over in [false, true] {
        let mut pair = files(plan(), Unit::Small, SIZE)?;
        pair.run(&[Write(0, LARGE), Fsync])?;
        pair.stage.world.with(WRITER, |at: &mut Platform, _| at.retry_limit = SECOND / 2);
        pair.set_write_fault(Some(WriteFault::Fails));
        pair.run(&[Write(0, BLOCK)])?;
        if !is_handed_over {
            pair.stage.wait(SECOND)?;
        }
        pair.reads_elsewhere(0, 1)?;
    }
    Ok(())
}

/// A write fails in the part of a region that settling has passed.
pub const SETTLING: Script = Script { name: "a doubt arises behind settling", run: settling };

fn settling() -> Result<(), Violation> {
    let plan = plan().each_mount(|it| it.region_shift = Some(SHIFT_DEFAULT));
    let mut pair = files(plan, Unit::Small, 9 * MIB)?;
    pair.run(&[Write(0, LARGE)])?;
    pair.fail_overwrite(9 * MIB - BLOCK, BLOCK)?;
    let is_begun = pair.report(ADD)?.flags & CHECKSUMS_DOUBTED != 0;
    pair.stage.require("one operation settles only a part", is_begun)?;

    pair.fail_overwrite(0, BLOCK)?;
    pair.compare()?;
    pair.settle()
}

/// A writer dies. Its file, which nothing reads, is found and settled after the fence.
pub const CRASH: Script = Script { name: "a host dies with marks", run: crash };

fn crash() -> Result<(), Violation> {
    let mut pair = files(plan(), Unit::Small, SIZE)?;
    pair.run(&[Write(0, LARGE), Commit, Write(0, LARGE)])?;
    let File { ino, .. } = pair.files[0];
    let client = pair.stage.mount(WRITER).client().expect("it is mounted");
    pair.stage.world.crash(WRITER);

    let has_doubts = pair.has_doubts(OTHER)?;
    pair.stage.require("the file is in doubt", has_doubts)?;

    let due = |pair: &mut Pair| {
        let poll = |at: &mut Platform, now| at.mount.poll_unprotected(now);
        pair.stage.world.with(OTHER, poll).flatten()
    };
    due(&mut pair);
    pair.stage.fence_manually(client)?;
    pair.stage.wait(SECOND * 3)?;
    let found = due(&mut pair);
    pair.stage.require("the scan finds the file", found == Some(ino))?;

    call(&mut pair.stage.world, OTHER, checksum_op(ino, ADD))?;
    pair.run(&[Commit])?;
    pair.stage.require("the mark is gone", !pair.is_stored(&Key::mark(ino)))?;
    pair.stage.audit_volume()
}
