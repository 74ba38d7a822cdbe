//! Scripts for which blocks are copied, by which mount, and for the space of the copies.

use super::super::Script;
use super::super::calls::{File, begin, call, change, create_named, outcome};
use super::super::checksums::fill_volume;
use super::super::journals::stage::OTHER;
use super::super::offline::agent::{BLOCK, MIB, blocks, read_op, write_op};
use super::super::offline::resize;
use super::super::snapshots::{self, await_answer, begin_request, expect_creation};
use super::scene::{Death, SIZE, Scene, THIRD, plan};
use crate::check::Violation;
use crate::scenario::events::snapshots::{creation, spec};
use crate::sim::cluster::Builder;
use crate::sim::platform::Platform;
use crate::sim::time::{MILLI, SECOND};
use outrider_core::client::op::archive::ByteRange;
use outrider_core::client::op::{FallocateMode, Op, OpError, Reply, WriteAt};
use outrider_core::format::features::INCOMPAT_DEFAULT;
use outrider_core::format::wire::message::FreezeResult;

/// Of a file that was only appended to, a read copies nothing, and a snapshot the last block.
pub const AT_REST: Script = Script { name: "a dead host's file is at rest", run: at_rest };

fn at_rest() -> Result<(), Violation> {
    let mut scene = Scene::after(plan(), Death::Append)?;
    scene.compare(scene.file)?;
    scene.stage.require("a read copies nothing", scene.relocated(OTHER) == 0)?;

    let blkno = scene.blkno(0)?;
    scene.write(0, 16 * BLOCK)?;
    let is_in_place = scene.blkno(0)? == blkno;
    scene.stage.require("an overwrite stays in place", is_in_place)?;

    snapshots::create(&mut scene.stage, "s")?;
    let copied = scene.relocated(OTHER) + scene.relocated(THIRD);
    let quarantined = scene.quarantined()?;
    scene.stage.require("a snapshot copies one block", (copied, quarantined) == (1, 1))?;
    scene.land_and_finish()
}

/// A second host dies in another file. That repeats no copy, and its fence frees its own blocks.
pub const TWO_EVICTIONS: Script =
    Script { name: "two dead hosts have exposed blocks", run: two_evictions };

fn two_evictions() -> Result<(), Violation> {
    let mut scene = Scene::new(plan())?;
    let (first, contents) = (scene.file, std::mem::take(&mut scene.contents));
    scene.file = create_named(&mut scene.stage.world, THIRD, "second")?;
    scene.write_synced(0, contents.len() as u64)?;
    let second = std::mem::replace(&mut scene.file, first);

    scene.die(Death::Overwrite)?;
    scene.move_to(OTHER)?;
    scene.compare(scene.file)?;
    let (first, copied) = (scene.file, scene.relocated(OTHER));
    let quarantined = scene.quarantined()?;
    scene.stage.require("the old blocks are kept", copied > 0 && quarantined == copied)?;

    // The first file's lock comes back after the second eviction.
    let elsewhere = scene.stage.open_at_once(THIRD, first.ino)?;
    change(&mut scene.stage.world, elsewhere, 5)?;
    scene.file = second;
    scene.die(Death::Overwrite)?;
    scene.compare(first)?;
    scene.stage.require("no copy is repeated", scene.relocated(OTHER) == copied)?;

    scene.move_to(OTHER)?;
    scene.compare(scene.file)?;
    let both = scene.quarantined()?;
    scene.fence_last()?;
    let left = scene.quarantined()?;
    scene.stage.require("a fence frees its host's blocks", both > left && left == quarantined)?;
    scene.finish()
}

/// A relocation changes no inode, so the other mounts are told to drop their cached blocks. They
/// could have old contents for its new addresses.
pub const CACHES: Script = Script { name: "a relocation passes other caches", run: caches };

fn caches() -> Result<(), Violation> {
    let mut scene = Scene::new(plan())?;
    scene.write_synced(4 * MIB, BLOCK)?;
    scene.die(Death::Overwrite)?;
    let reader = scene.open_on(THIRD)?;
    let is_cached = |scene: &mut Scene| {
        let hits =
            |scene: &Scene| Some(scene.stage.world.guest::<Platform>(THIRD)?.block_cache.hits);
        let before = hits(scene);
        call(&mut scene.stage.world, THIRD, read_op(reader, blocks(4 * MIB / BLOCK, 1)))?;
        Ok::<bool, Violation>(hits(scene) > before)
    };
    is_cached(&mut scene)?;
    let was_cached = is_cached(&mut scene)?;

    scene.move_to(OTHER)?;
    call(&mut scene.stage.world, OTHER, read_op(scene.file, blocks(1, 1)))?;
    let is_cached = is_cached(&mut scene)?;
    scene.stage.require("the reader drops its copies", was_cached && !is_cached)
}

/// A read-only mount has a writable one copy. Without any, it reads in place.
pub const READ_ONLY: Script = Script { name: "a read-only mount survives", run: read_only };

fn read_only() -> Result<(), Violation> {
    for has_writer in [true, false] {
        let mut number = 0;
        let mut scene = Scene::new(plan().each_mount(|it| {
            number += 1;
            it.read_only = number == 3;
        }))?;
        scene.die(Death::Overwrite)?;
        if !has_writer {
            scene.crash(OTHER);
        }

        let reader = scene.open_on(THIRD)?;
        scene.compare(reader)?;
        if has_writer {
            scene.stage.require("the other mount has copied", scene.relocated(OTHER) > 0)?;
            scene.move_to(OTHER)?;
            scene.land_and_finish()?;
        }
    }
    Ok(())
}

/// A read finds no space for its copy. A signal ends its wait, and so does freed space.
pub const FULL: Script = Script { name: "a relocation waits for space", run: full };

fn full() -> Result<(), Violation> {
    let mut scene = Scene::after(plan().features(INCOMPAT_DEFAULT), Death::Overwrite)?;
    let filler = create_named(&mut scene.stage.world, OTHER, "filler")?;
    fill_volume(&mut scene.stage, filler)?;

    let world = &mut scene.stage.world;
    let [killed, patient] =
        [1, 2].map(|it| begin(world, OTHER, read_op(scene.file, blocks(it, 1))));
    let has_waited = outcome(world, OTHER, killed, SECOND * 3)?.is_none();
    world.with(OTHER, |at: &mut Platform, now| at.interrupt(now, killed));
    let is_killed =
        matches!(outcome(world, OTHER, killed, SECOND)?, Some(Err(OpError::Interrupted)));

    call(world, OTHER, resize(filler.ino, 0))?;
    let is_read = matches!(outcome(world, OTHER, patient, SECOND * 10)?, Some(Ok(_)));
    let found = (has_waited, is_killed, is_read);
    scene
        .stage
        .require(&format!("a wait ends both ways: {found:?}"), found == (true, true, true))?;
    scene.land_and_finish()
}

/// Growth fails as on any full volume, and the archiver can still free space.
pub const FULL_AT_REST: Script =
    Script { name: "a dead host's file is at rest on a full volume", run: full_at_rest };

fn full_at_rest() -> Result<(), Violation> {
    let mut scene = Scene::after(plan().features(INCOMPAT_DEFAULT), Death::Append)?;
    let filler = create_named(&mut scene.stage.world, OTHER, "filler")?;
    fill_volume(&mut scene.stage, filler)?;

    let append = write_op(scene.file, WriteAt::End, &[0; 2 * BLOCK as usize]);
    scene.stage.answers(OTHER, &append, Err(OpError::NoSpace))?;
    scene.stage.close_file(scene.file)?;
    let sealed = scene.stage.seal(OTHER, scene.file.ino)?;
    scene.stage.changes(OTHER, &sealed.release(ByteRange::ALL), SIZE.div_ceil(BLOCK))?;
    scene.finish()
}

/// Leaves this many MiB of a dead host's file in doubt.
pub(super) fn in_doubt(plan: Builder<'_>, mibs: u64) -> Result<Scene, Violation> {
    let mut scene = Scene::new(plan)?;
    for _ in 0..2 {
        (0..mibs).try_for_each(|number| scene.write_synced(number * MIB, MIB))?;
    }
    scene.die(Death::Overwrite)?;
    scene.move_to(OTHER)?;
    Ok(scene)
}

/// Leaves 8 MiB in doubt, and about this much space. Returns the file that has the rest.
pub(super) fn short_of_space(plan: Builder<'_>, free: u64) -> Result<(Scene, File), Violation> {
    let mut scene = in_doubt(plan, 8)?;
    let filler @ File { ino, handle, .. } = create_named(&mut scene.stage.world, OTHER, "filler")?;
    let (len, mode, mut size) = (MIB, FallocateMode::Allocate, 0);
    while scene.stage.result(OTHER, &Op::Fallocate { ino, handle, at: size, len, mode })?.is_ok() {
        size += len;
    }
    call(&mut scene.stage.world, OTHER, resize(ino, size - free))?;
    scene.stage.wait(SECOND * 6)?;
    Ok((scene, filler))
}

/// The reads of a file whose copy does not fit leave space for other files.
pub const FLOOR: Script = Script { name: "relocations leave some space", run: floor };

fn floor() -> Result<(), Violation> {
    let (mut scene, _) = short_of_space(plan(), 7 * MIB)?;
    let world = &mut scene.stage.world;
    let File { ino, handle, .. } = scene.file;
    let read = |number| Op::Read { ino, handle, at: number * MIB, len: MIB as u32 };
    let reads: Vec<u64> = (0..8).map(|number| begin(world, OTHER, read(number))).collect();
    let mut ended = 0;
    for id in reads {
        ended += usize::from(outcome(world, OTHER, id, SECOND * 2)?.is_some());
    }
    scene.stage.require(&format!("some reads wait, and {ended} end"), (1..8).contains(&ended))?;

    let other = create_named(&mut scene.stage.world, OTHER, "other")?;
    let write = write_op(other, WriteAt::Offset(0), &vec![0; MIB as usize]);
    scene.stage.answers(OTHER, &write, Ok(Reply::Count(MIB as u32)))
}

/// A snapshot's copies do not fit, so none is made. After space is freed, it succeeds.
pub const NO_ROOM: Script = Script { name: "a snapshot's relocations do not fit", run: no_room };

fn no_room() -> Result<(), Violation> {
    let (mut scene, filler) = short_of_space(plan(), 10 * MIB)?;
    expect_creation(&mut scene.stage, &spec("s"), Ok(FreezeResult::NoRoom))?;
    let copied = scene.relocated(OTHER) + scene.relocated(THIRD);
    scene.stage.require("nothing is copied", copied == 0)?;

    call(&mut scene.stage.world, OTHER, resize(filler.ino, 0))?;
    scene.stage.wait(SECOND * 6)?;

    // The pass outlasts this request, and goes on.
    let operator = begin_request(&mut scene.stage, creation(&spec("s"), MILLI * 50));
    let answer = await_answer(&mut scene.stage, operator)?;
    scene
        .stage
        .require(&format!("it copies: {answer:?}"), answer == Ok(FreezeResult::Relocating))?;
    scene.stage.wait(SECOND * 20)?;
    let copied = scene.relocated(OTHER) + scene.relocated(THIRD);
    scene.stage.require("all is copied", copied >= 8 * MIB / BLOCK)?;

    snapshots::create(&mut scene.stage, "s")?;
    scene.land_and_finish()
}
