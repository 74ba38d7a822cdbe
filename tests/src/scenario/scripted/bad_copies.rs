//! Scripts in which a copy of a protected block differs from the device: a cached one, or the
//! result of one read.

use super::Script;
use super::calls::{begin, begin_with, end};
use super::checksums::pair::Step::{Checksums, Commit, Punch, Resize, Write};
use super::checksums::pair::{ADD, Pair, checksum_op};
use super::clones::{LARGE, set_fault};
use super::journals::stage::{OTHER, WRITER};
use super::offline::agent::{BLOCK, blocks, read_op, write_op};
use super::offline::resize;
use crate::check::Violation;
use crate::sim::cluster::Cluster;
use crate::sim::platform::{Platform, WriteFault};
use crate::sim::time::SECOND;
use crate::sim::trace::HostId;
use outrider_core::client::op::checksums::ChecksumAction::Off;
use outrider_core::client::op::{OpError, WriteAt};
use outrider_core::format::checksums::Unit;

const UNITS: [Unit; 2] = [Unit::Small, Unit::Large];
const SIZE: u64 = 2 * LARGE + BLOCK + 100;

/// A file whose checksums are durable, and whose blocks the writer has cached.
fn cached_file(unit: Unit) -> Result<Pair, Violation> {
    cached_file_on(Cluster::on_volume(false)?, unit)
}

fn cached_file_on(stage: Cluster, unit: Unit) -> Result<Pair, Violation> {
    let mut pair = Pair::on(stage, unit)?;
    pair.run(&[Write(0, SIZE), Commit])?;
    pair.compare().map(|()| pair)
}

impl Pair {
    /// Has a host read the block with this byte of the first file ahead, with a wrong bit.
    fn read_ahead_wrong(&mut self, host: HostId, at: u64) -> Result<(), Violation> {
        let blkno = self.blkno(at)?;
        let mut block = (**self.stage.world.disk().content(blkno)).clone();
        block.0[3] ^= 4;
        self.stage.world.with(host, |platform: &mut Platform, _| {
            platform.block_cache.read_ahead(blkno, &block, None);
        });
        Ok(())
    }

    /// Requires that the other host reads the first file's content.
    fn compare_on_other(&mut self) -> Result<(), Violation> {
        let file = self.stage.open_at_once(OTHER, self.files[0].ino)?;
        for (first, wanted) in (0..).step_by(16).zip(self.contents[0].chunks(LARGE as usize)) {
            let found = self.stage.result(OTHER, &read_op(file, blocks(first, 16)))?;
            let is_right = found.is_ok_and(|done| done.data == wanted);
            self.stage.require(&format!("the other host reads block {first} on"), is_right)?;
        }
        Ok(())
    }
}

/// The cache has a wrong copy of a sound block. No change stores it, or lets a read return it.
pub const WRONG_COPY: Script = Script { name: "a cached copy is wrong", run: wrong_copy };

fn wrong_copy() -> Result<(), Violation> {
    for unit in UNITS {
        for (wrong_at, steps) in [
            (5 * BLOCK, &[Write(5 * BLOCK + 2000, 5)][..]),
            (5 * BLOCK, &[Punch(5 * BLOCK + 2000, 5)]),
            (SIZE - 1, &[Write(SIZE, 5), Write(SIZE + 5, 5)]),
            (SIZE - 1, &[Resize(SIZE + 5)]),
            (5 * BLOCK, &[Resize(5 * BLOCK + 2000)]),
            // In place, the third overwrite takes a margin.
            (
                7 * BLOCK,
                &[
                    Write(2 * LARGE, 1),
                    Write(LARGE, 1),
                    Write(6 * BLOCK, 1),
                    Write(7 * BLOCK + 9, 1),
                ],
            ),
            (5 * BLOCK, &[Checksums(Off)]),
        ] {
            for stage in [Cluster::on_volume(false)?, Cluster::in_place()?] {
                let mut pair = cached_file_on(stage, unit)?;
                pair.read_ahead_wrong(WRITER, wrong_at)?;
                pair.run(steps)?;
                pair.compare()?;
                pair.compare_on_other()?;
            }
        }
    }
    Ok(())
}

/// Another host has such a copy, and the file loses its checksums without a new version.
pub const ON_OTHER_HOST: Script =
    Script { name: "another host's cached copy is wrong", run: on_other_host };

fn on_other_host() -> Result<(), Violation> {
    let mut pair = cached_file(Unit::Small)?;
    pair.compare_on_other()?;
    pair.read_ahead_wrong(OTHER, 5 * BLOCK)?;
    pair.run(&[Checksums(Off)])?;
    pair.compare_on_other()
}

/// A guest overwrites two blocks at once. The first has no checksum, and lies in the margin of the
/// second. The read of that margin may get its old contents, and must not cache them.
pub const BESIDE_WRITE: Script =
    Script { name: "a margin is read beside a write to a disk", run: beside_write };

fn beside_write() -> Result<(), Violation> {
    let mut pair = cached_file(Unit::Small)?;
    pair.run(&[Write(18 * BLOCK, 1), Commit])?;

    set_fault(&mut pair.stage, Some(WriteFault::Unanswered));
    let data = [7; BLOCK as usize];
    let mut writes = Vec::new();
    for at in [18 * BLOCK, 19 * BLOCK] {
        let op = write_op(pair.files[0], WriteAt::Disk(at), &data);
        writes.push(begin_with(&mut pair.stage.world, WRITER, op, &data));
        pair.contents[0][at as usize..][..data.len()].copy_from_slice(&data);
        pair.stage.wait(SECOND)?;
    }

    let platform = pair.stage.world.guest::<Platform>(WRITER).expect("it runs");
    let reads = Vec::from_iter(platform.sums_beside_writes());
    let is_uncached = matches!(reads[..], [read] if read.epochs.is_none());
    pair.stage
        .require(&format!("one read overlaps the write, uncached: {reads:?}"), is_uncached)?;

    set_fault(&mut pair.stage, None);
    writes.into_iter().try_for_each(|id| end(&mut pair.stage.world, WRITER, id).map(drop))?;
    pair.compare()
}

/// A block rots while the cache has a sound copy. That copy does not cost it its checksum.
pub const SOUND_COPY: Script = Script { name: "a cached block rots", run: sound_copy };

fn sound_copy() -> Result<(), Violation> {
    for unit in UNITS {
        for truncates in [false, true] {
            let mut pair = cached_file(unit)?;
            let blkno = pair.blkno(5 * BLOCK)?;
            pair.flip(blkno);

            let file = pair.files[0];
            let at = 5 * BLOCK + 2000;
            let op = if truncates {
                resize(file.ino, at)
            } else {
                write_op(file, WriteAt::Offset(at), b"x")
            };
            pair.stage.answers(WRITER, &op, Err(OpError::Io))?;
            pair.lacks(0, &[])?;
        }
    }
    Ok(())
}

/// The first read of a block that gets a checksum is wrong.
pub const ADDED: Script = Script { name: "a read for a new checksum is wrong", run: added };

fn added() -> Result<(), Violation> {
    let mut pair = cached_file(Unit::Small)?;
    pair.run(&[Write(5 * BLOCK, 1), Commit])?;
    let blkno = pair.blkno(5 * BLOCK)?;

    pair.flip(blkno);
    set_fault(&mut pair.stage, Some(WriteFault::Unanswered));
    let adding = begin(&mut pair.stage.world, WRITER, checksum_op(pair.files[0].ino, ADD));
    pair.stage.wait(SECOND)?;
    pair.flip(blkno);
    set_fault(&mut pair.stage, None);

    end(&mut pair.stage.world, WRITER, adding)?;
    pair.lacks(0, &[])?;
    pair.compare_on_other()
}
