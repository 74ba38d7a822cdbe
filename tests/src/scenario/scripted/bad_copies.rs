//! Scripts in which a copy of a protected block differs from the device: a cached one, or the
//! result of one read.

use super::Script;
use super::calls::{begin, end};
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

/// A file whose checksums are durable, and whose blocks the writer has cached. It has no marks.
fn cached_file(unit: Unit) -> Result<Pair, Violation> {
    cached(Pair::without_marks(unit)?)
}

fn cached(mut pair: Pair) -> Result<Pair, Violation> {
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
            (5 * BLOCK, &[Checksums(Off)]),
            (7 * BLOCK, &[Write(6 * BLOCK, BLOCK)]),
        ] {
            let in_place = Pair::on(Cluster::in_place()?, unit)?;
            for pair in [Pair::new(unit)?, in_place, Pair::without_marks(unit)?] {
                let mut pair = cached(pair)?;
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
