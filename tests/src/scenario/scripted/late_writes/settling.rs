//! Scripts in which a dead host's doubts are settled without its fence.

use super::super::Script;
use super::super::calls::{File, call};
use super::super::checksums::pair::{ADD, checksum_op};
use super::super::journals::stage::OTHER;
use super::super::offline::agent::{BLOCK, blocks, read_op};
use super::super::offline::resize;
use super::copies::{MIB, in_doubt, short_of_space};
use super::scene::{Scene, THIRD, plan};
use crate::check::Violation;
use crate::sim::time::SECOND;
use outrider_core::client::op::checksums::{CHECKSUMS_DOUBTED, ChecksumRecord};
use outrider_core::client::op::{Op, OpError};
use std::rc::Rc;
use zerocopy::FromBytes;

/// How the settling of a file has ended.
#[derive(Debug, PartialEq, Eq)]
enum Ending {
    Settled,
    Refused(OpError),
    StillRunning,
}

impl Scene {
    /// Settles the file as far as that goes, and requires this ending.
    fn settle(&mut self, expected: &Ending) -> Result<(), Violation> {
        let File { host, ino, .. } = self.file;
        let deadline = self.stage.world.now().plus(SECOND * 5);
        let mut ending = Ending::StillRunning;
        while ending == Ending::StillRunning && self.stage.world.now() < deadline {
            match self.stage.result(host, &checksum_op(ino, ADD))? {
                Err(error) => ending = Ending::Refused(error),
                Ok(done) => {
                    let (record, _) =
                        ChecksumRecord::read_from_prefix(&done.data).expect("a record");
                    if record.flags & CHECKSUMS_DOUBTED == 0 {
                        ending = Ending::Settled;
                    }
                }
            }
        }
        self.stage.require(&format!("settling ends as it should: {ending:?}"), ending == *expected)
    }

    /// Requires that a wrong bit in the block at this offset gives an error.
    fn require_checksum(&mut self, at: u64) -> Result<(), Violation> {
        let blkno = self.blkno(at)?;
        let sound = Rc::clone(self.stage.world.disk().content(blkno));
        let mut corrupt = (*sound).clone();
        corrupt.0[3] ^= 4;
        self.stage.world.disk_mut().overwrite(blkno, Rc::new(corrupt));

        let read = read_op(self.file, blocks(at / BLOCK, 1));
        self.stage.answers(self.file.host, &read, Err(OpError::Io))?;
        self.stage.world.disk_mut().overwrite(blkno, sound);
        Ok(())
    }

    /// Reads a MiB of the file.
    fn read_mib(&mut self, number: u64) -> Result<(), Violation> {
        let File { host, ino, handle } = self.file;
        let read = Op::Read { ino, handle, at: number * MIB, len: MIB as u32 };
        call(&mut self.stage.world, host, read).map(drop)
    }

    /// The file's next host declares it and dies too, and the third one opens it.
    fn lose_survivor(&mut self) -> Result<(), Violation> {
        self.write_synced(self.contents.len() as u64, BLOCK)?;
        self.crash(OTHER);
        self.stage.world.disk_mut().land_unbounded_writes();
        self.move_to(THIRD)
    }
}

/// Leaves four regions of 2 MiB in doubt, and too little space for settling to copy them.
fn four_regions_short_of_space() -> Result<(Scene, File), Violation> {
    let shift = (2 * MIB).ilog2() as u8;
    short_of_space(plan().each_mount(move |it| it.region_shift = Some(shift)), 16 * MIB)
}

/// Settling ends the doubts. Corruption is then noticed, and the death of the file's next host
/// repeats no copy.
pub const SETTLED: Script = Script { name: "a dead host's doubts are settled", run: settled };

fn settled() -> Result<(), Violation> {
    const MIBS: u64 = 10;
    let mut scene = in_doubt(plan(), MIBS)?;
    call(&mut scene.stage.world, OTHER, read_op(scene.file, blocks(300, 1)))?;
    scene.stage.require("a small read copies 64 KiB", scene.relocated(OTHER) == 16)?;

    scene.settle(&Ending::Settled)?;
    let copied = scene.relocated(OTHER);
    scene.stage.require(&format!("each block is copied once: {copied}"), copied == MIBS * 256)?;

    scene.lose_survivor()?;
    scene.require_checksum(9 * MIB)?;
    scene.compare(scene.file)?;
    scene.stage.require("no copy is repeated", scene.relocated(THIRD) == 0)?;
    scene.finish()
}

/// Settling copies nothing while space is short, although the copies would fit.
pub const NO_ROOM: Script = Script { name: "settling finds little space", run: no_room };

fn no_room() -> Result<(), Violation> {
    let (mut scene, _) = short_of_space(plan(), 16 * MIB)?;
    scene.settle(&Ending::Refused(OpError::Busy))?;
    scene.stage.require("nothing is copied", scene.relocated(OTHER) == 0)?;
    scene.land_and_finish()
}

/// While space is short, a region that reads have relocated is settled behind others that have
/// unstable blocks. Those follow when there is space again.
pub const OUT_OF_ORDER: Script =
    Script { name: "settling passes unstable regions", run: out_of_order };

fn out_of_order() -> Result<(), Violation> {
    let (mut scene, filler) = four_regions_short_of_space()?;

    // The first halves of two regions, and all of the third.
    [0, 2, 4, 5].into_iter().try_for_each(|number| scene.read_mib(number))?;
    let copied = scene.relocated(OTHER);
    scene.settle(&Ending::Refused(OpError::Busy))?;
    scene.stage.require("settling copies nothing", scene.relocated(OTHER) == copied)?;

    scene.lose_survivor()?;
    [4, 5].into_iter().try_for_each(|number| scene.read_mib(number))?;
    scene.stage.require("that region is not copied again", scene.relocated(THIRD) == 0)?;

    call(&mut scene.stage.world, THIRD, resize(filler.ino, 0))?;
    scene.stage.wait(SECOND * 6)?;
    scene.settle(&Ending::Settled)?;
    scene.require_checksum(MIB)?;
    scene.compare(scene.file)?;
    scene.finish()
}

/// Settling has passed unstable regions, and then met a block that cannot be read. After the fence,
/// it still settles those regions.
pub const UNREADABLE: Script =
    Script { name: "settling stops behind unstable regions", run: unreadable };

fn unreadable() -> Result<(), Violation> {
    let (mut scene, _) = four_regions_short_of_space()?;
    [4, 5].into_iter().try_for_each(|number| scene.read_mib(number))?;
    let blkno = scene.blkno(5 * MIB)?;
    scene.stage.world.disk_mut().make_unreadable(blkno, true);
    scene.settle(&Ending::Refused(OpError::Io))?;

    scene.fence_last()?;
    scene.stage.wait(SECOND * 2)?;
    scene.settle(&Ending::Refused(OpError::Io))?;
    scene.require_checksum(MIB)
}
