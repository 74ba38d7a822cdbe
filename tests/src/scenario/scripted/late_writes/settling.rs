//! Scripts in which a dead host's doubts are settled without its fence.

use super::super::Script;
use super::super::calls::{File, call};
use super::super::checksums::pair::{ADD, checksum_op};
use super::super::journals::stage::OTHER;
use super::super::offline::agent::{BLOCK, MIB, blocks, read_op};
use super::copies::{in_doubt, short_of_space};
use super::scene::{Death, LATE, Scene, THIRD, plan};
use crate::check::Violation;
use crate::sim::platform::Platform;
use crate::sim::time::SECOND;
use crate::sim::trace::HostId;
use outrider_core::client::op::checksums::{CHECKSUMS_DOUBTED, ChecksumRecord};
use outrider_core::client::op::{Op, OpError};
use outrider_core::format::bad_data::{BadRange, BadRanges};
use outrider_core::format::checksums::Unit;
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

        let host = self.file.host;
        self.stage.world.with(host, |at: &mut Platform, _| at.block_cache.invalidate(blkno));

        let read = read_op(self.file, blocks(at / BLOCK, 1));
        self.stage.answers(host, &read, Err(OpError::Io))?;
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

/// Settling goes up to a block that cannot be copied, and is then put off.
pub const UNREADABLE: Script =
    Script { name: "settling meets an unreadable block", run: unreadable };

fn unreadable() -> Result<(), Violation> {
    let mut scene = in_doubt(plan(), 2)?;
    let blkno = scene.blkno(MIB + BLOCK)?;
    scene.stage.world.disk_mut().make_unreadable(blkno, true);
    scene.settle(&Ending::Refused(OpError::Busy))?;
    scene.require_checksum(MIB - BLOCK)
}

/// Without any settling, a relocated block has a checksum of what the late write has left in it.
pub const RELOCATED: Script = Script { name: "a relocation ends a block's doubt", run: relocated };

fn relocated() -> Result<(), Violation> {
    for unit in [Unit::Small, Unit::Large] {
        let mut scene = Scene::with_unit(unit)?;
        scene.die(Death::Overwrite)?;
        scene.move_to(OTHER)?;

        // The copy then lacks both ends of its large unit.
        scene.write(0, BLOCK)?;
        scene.write(15 * BLOCK, BLOCK)?;
        scene.stage.world.disk_mut().land_unbounded_writes();
        scene.contents[BLOCK as usize..2 * BLOCK as usize].fill(LATE);

        scene.compare(scene.file)?;
        scene.require_checksum(BLOCK)?;
        scene.finish()?;
    }
    Ok(())
}

/// The late write has landed in a file whose bad data is not all listed. Only that block stays, in
/// doubt, until the operator has accepted the file.
pub const UNDECIDED: Script =
    Script { name: "a relocation meets a mismatch that may be bad data", run: undecided };

fn undecided() -> Result<(), Violation> {
    let mut scene = Scene::with_unit(Unit::Small)?;
    scene.die(Death::Overwrite)?;
    scene.move_to(OTHER)?;
    scene.stage.world.disk_mut().land_unbounded_writes();
    scene.contents[BLOCK as usize..2 * BLOCK as usize].fill(LATE);

    let mut list = BadRanges::default();
    list.insert(BadRange { ino: scene.file.ino, ..BadRange::MORE_FILES });
    scene.stage.world.with(OTHER, |at: &mut Platform, _| at.bad_data_list = Some(list));
    scene.stage.answers(OTHER, &read_op(scene.file, blocks(1, 1)), Err(OpError::Io))?;
    for sound in [blocks(0, 1), blocks(2, 14)] {
        call(&mut scene.stage.world, OTHER, read_op(scene.file, sound))?;
    }

    scene
        .stage
        .world
        .with(OTHER, |at: &mut Platform, _| at.bad_data_list = Some(BadRanges::default()));
    scene.compare(scene.file)?;
    scene.finish()
}

/// Three hosts in turn die in one file, which is never settled. No block is copied twice, unless a
/// later host was overwriting its region.
pub const THREE_DEATHS: Script =
    Script { name: "three hosts die in one unsettled file", run: three_deaths };

fn three_deaths() -> Result<(), Violation> {
    const FOURTH: HostId = HostId(THIRD.0 + 1);
    let mut scene = in_doubt(plan().mounts(4), 6)?;

    for (host, next, read) in [(OTHER, THIRD, 1..3), (THIRD, FOURTH, 1..5)] {
        read.clone().try_for_each(|number| scene.read_mib(number))?;
        let copied = scene.relocated(host);
        scene.stage.require(&format!("{host} copies 2 MiB: {copied} blocks"), copied == 512)?;

        // This host marks a region that the next does not, so its bound stays in the mark.
        for _ in 0..2 {
            scene.write_synced(read.end * 16 * BLOCK, 16 * BLOCK)?;
        }
        scene.write_synced(0, 16 * BLOCK)?;
        scene.stage.wait(SECOND)?;
        scene.die(Death::Overwrite)?;
        scene.move_to(next)?;
    }

    (1..5).try_for_each(|number| scene.read_mib(number))?;
    scene.stage.require("no copy is repeated", scene.relocated(FOURTH) == 0)?;
    scene.require_checksum(MIB)?;
    scene.compare(scene.file)?;
    scene.finish()
}
