//! Scripts in which a late write meets a second failure, or the enabling of marks.

use super::super::Script;
use super::super::bad_data::admin_state;
use super::super::calls::{File, begin_with, call, outcome};
use super::super::checksums::pair::{ADD, checksum_op};
use super::super::journals::stage::{OTHER, WRITER};
use super::super::offline::agent::{BLOCK, blocks, read_op, write_op};
use super::super::offline::resize;
use super::scene::{Death, SIZE, Scene, THIRD, plan};
use crate::check::Violation;
use crate::scenario::configurer::Wanted;
use crate::sim::platform::Platform;
use crate::sim::time::{MINUTE, SECOND};
use outrider_core::client::op::checksums::ChecksumAction::Show;
use outrider_core::client::op::checksums::{CHECKSUMS_DOUBTED, ChecksumRecord};
use outrider_core::client::op::{Op, OpError, WriteAt};
use outrider_core::format::checksums::Unit;
use outrider_core::format::features::INCOMPAT_OVERWRITE_CHECKSUMS;
use outrider_core::format::wire::message::Reason;
use std::rc::Rc;
use zerocopy::FromBytes;

const MARKS: Wanted = Wanted { blocks: 0, features: INCOMPAT_OVERWRITE_CHECKSUMS };

/// The survivor dies as soon as it has read the block. The next one must read the same.
pub const READER_DIES: Script = Script { name: "a relocation's reader dies too", run: reader_dies };

fn reader_dies() -> Result<(), Violation> {
    let mut scene = Scene::after(plan(), Death::Overwrite)?;
    call(&mut scene.stage.world, OTHER, read_op(scene.file, blocks(1, 1)))?;
    scene.crash(OTHER);

    scene.stage.world.disk_mut().land_unbounded_writes();
    scene.move_to(THIRD)?;
    scene.land_and_finish()
}

/// Beside a mapping, an extension copies the last block without a relocation. The survivor dies as
/// soon as it has read that copy.
pub const EXTENDER_DIES: Script =
    Script { name: "a mount extends an exposed file, and dies too", run: extender_dies };

fn extender_dies() -> Result<(), Violation> {
    let mut scene = Scene::new(plan())?;
    scene.write_synced(0, SIZE)?;
    scene.die(Death::Overwrite)?;
    scene.move_to(OTHER)?;

    // This takes the locks of the indices. After a wait for those, the extension would sync.
    scene.write_synced(0, BLOCK)?;
    scene.write(0, BLOCK)?;

    let File { ino, handle, .. } = scene.file;
    let world = &mut scene.stage.world;
    call(world, OTHER, Op::ReadPages { ino, handle, at: 0, len: BLOCK as u32, stores: true })?;
    call(world, OTHER, resize(ino, SIZE + 1))?;
    call(world, OTHER, read_op(scene.file, blocks(SIZE / BLOCK, 1)))?;
    let copy = scene.blkno(SIZE)?;
    scene.crash(OTHER);

    scene.move_to(THIRD)?;
    let is_kept = scene.blkno(SIZE)? == copy;
    scene.stage.require("the file keeps the block that was read", is_kept)
}

/// The device returns a wrong bit once, which no checksum can tell in a doubt.
pub const MISREAD: Script = Script { name: "a relocation reads a wrong bit", run: misread };

fn misread() -> Result<(), Violation> {
    let mut scene = Scene::after(plan(), Death::Overwrite)?;
    let blkno = scene.blkno(2 * BLOCK)?;
    scene.stage.world.disk_mut().misread_after(blkno, 0);
    scene.land_and_finish()
}

/// Only that block's unit fails, until it is written.
pub const UNREADABLE: Script =
    Script { name: "a relocation meets an unreadable block", run: unreadable };

fn unreadable() -> Result<(), Violation> {
    let mut scene = Scene::after(plan(), Death::Overwrite)?;
    let blkno = scene.blkno(3 * BLOCK)?;
    scene.stage.world.disk_mut().make_unreadable(blkno, true);

    scene.stage.answers(OTHER, &read_op(scene.file, blocks(3, 1)), Err(OpError::Io))?;
    call(&mut scene.stage.world, OTHER, read_op(scene.file, blocks(16, 4)))?;
    scene.write(0, 16 * BLOCK)?;
    scene.land_and_finish()
}

/// A block was found corrupt before the death. It stays bad, and listed, at its new place.
pub const LISTED: Script = Script { name: "a relocation meets listed bad data", run: listed };

fn listed() -> Result<(), Violation> {
    let mut scene = Scene::with_unit(Unit::Small)?;
    scene.write_synced(0, 16 * BLOCK)?;
    let blkno = scene.blkno(17 * BLOCK)?;
    let mut corrupt = (**scene.stage.world.disk().content(blkno)).clone();
    corrupt.0[3] ^= 4;
    scene.stage.world.disk_mut().overwrite(blkno, Rc::new(corrupt));

    let reader = scene.open_on(THIRD)?;
    scene.stage.answers(THIRD, &read_op(reader, blocks(17, 1)), Err(OpError::Io))?;
    show_list(&mut scene)?;
    scene.write_synced(0, 17 * BLOCK)?;
    scene.die(Death::Overwrite)?;

    scene.move_to(OTHER)?;
    call(&mut scene.stage.world, OTHER, read_op(scene.file, blocks(16, 1)))?;
    let copy = scene.blkno(17 * BLOCK)?;
    scene.stage.require("the block is relocated", copy != blkno)?;

    show_list(&mut scene)?;
    let is_listed = admin_state(&scene.stage).ranges.all().iter().any(|entry| entry.blkno == copy);
    scene.stage.require("its copy is listed", is_listed)?;
    scene.stage.answers(OTHER, &read_op(scene.file, blocks(17, 1)), Err(OpError::Io))?;
    scene.stage.answers(THIRD, &read_op(reader, blocks(17, 1)), Err(OpError::Io))
}

/// Lets the mounts read the volume's list of bad data.
fn show_list(scene: &mut Scene) -> Result<(), Violation> {
    scene.stage.wait(SECOND * 6)?;
    let list = admin_state(&scene.stage).ranges;
    for host in [WRITER, OTHER, THIRD] {
        scene.stage.world.with(host, |at: &mut Platform, _| at.bad_data_list = Some(list.clone()));
    }
    Ok(())
}

/// Marks are not enabled while a host that has written without them is unfenced.
pub const ENABLED_AFTER: Script =
    Script { name: "marks are enabled after a death", run: enabled_after };

fn enabled_after() -> Result<(), Violation> {
    let mut scene = Scene::new(plan().without_marks())?;
    scene.die(Death::Overwrite)?;
    scene.stage.add_configurer();
    scene.stage.wait(MINUTE)?;

    scene.stage.ask(MARKS);
    let reasons: Vec<Reason> = scene.stage.obstacles()?.iter().map(|it| it.reason).collect();
    scene.stage.require(&format!("it is refused: {reasons:?}"), reasons == [Reason::UNFENCED])?;

    scene.fence_last()?;
    scene.stage.ask(MARKS);
    let obstacles = scene.stage.obstacles()?;
    scene.stage.require("it succeeds after the fence", obstacles.is_empty())
}

/// Marks are enabled while a write without one is in flight, and then its host dies. Nothing says
/// where that write goes, so its file is retained until the fence.
pub const ENABLED_BEFORE: Script =
    Script { name: "marks are enabled before a death", run: enabled_before };

fn enabled_before() -> Result<(), Violation> {
    let mut scene = Scene::new(plan().without_marks())?;
    scene.stage.add_configurer();
    scene.stage.wait(SECOND * 2)?;
    scene.begin_late_write(Death::Overwrite)?;
    scene.stage.ask(MARKS);
    let obstacles = scene.stage.obstacles()?;
    scene.stage.require("it succeeds", obstacles.is_empty())?;
    scene.stage.wait(SECOND)?;
    scene.crash(WRITER);

    scene.move_to(OTHER)?;
    let data = vec![1; 16 * BLOCK as usize];
    let op = write_op(scene.file, WriteAt::Offset(0), &data);
    let id = begin_with(&mut scene.stage.world, OTHER, op, &data);
    let early = outcome(&mut scene.stage.world, OTHER, id, MINUTE)?;
    scene.stage.require("the write waits", early.is_none())?;

    scene.fence_last()?;
    let late = outcome(&mut scene.stage.world, OTHER, id, SECOND * 2)?;
    scene.stage.require("the fence ends that", matches!(late, Some(Ok(_))))
}

/// A host dies in a marked write, before it has promised marks. While its file is retained, the
/// doubt is not settled.
pub const RETAINED_DOUBT: Script =
    Script { name: "a retained file has a doubt", run: retained_doubt };

fn retained_doubt() -> Result<(), Violation> {
    let mut scene = Scene::new(plan().without_marks())?;
    scene.stage.add_configurer();
    scene.stage.wait(SECOND * 2)?;
    scene.write_synced(0, 16 * BLOCK)?;
    scene.stage.ask(MARKS);
    scene.stage.obstacles()?;
    scene.die(Death::Overwrite)?;

    scene.move_to(OTHER)?;
    scene.stage.answers(OTHER, &checksum_op(scene.file.ino, ADD), Err(OpError::Busy))?;
    let shown = call(&mut scene.stage.world, OTHER, checksum_op(scene.file.ino, Show))?;
    let (record, _) = ChecksumRecord::read_from_prefix(&shown.data).expect("a record");
    scene.stage.require("the file stays in doubt", record.flags & CHECKSUMS_DOUBTED != 0)
}
