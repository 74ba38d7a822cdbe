//! Scripts about the deletion of inodes that have no link.

use super::calls::{File, begin, call, open, outcome, write};
use super::journals::stage::{OTHER, WRITER};
use super::kernel_cache::{CACHING, world_with_cached_entry};
use super::{Script, run};
use crate::check::Violation;
use crate::model::name;
use crate::sim::cluster::Cluster;
use crate::sim::platform::Platform;
use crate::sim::time::{MILLI, MINUTE, SECOND};
use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::client::fs::ROOT;
use outrider_core::client::node::MountState;
use outrider_core::client::op::{NewMode, Op, Reply};

/// A new mount finds the orphan entry of a temporary file that was just linked. Its query is
/// answered late by a third mount, and meanwhile the file is opened and unlinked.
pub const LINKED_TMPFILE: Script =
    Script { name: "a scan finds a temporary file that is linked", run: linked_tmpfile };

fn linked_tmpfile() -> Result<(), Violation> {
    let (mut stage, file @ File { ino, .. }, scanner) = scanner_of_linked_tmpfile()?;
    let has_asked = |at: &Platform| at.mount.counters().orphan_questions > 0;
    stage.until("it asks", |world| world.guest(scanner).is_some_and(has_asked))?;
    run(&mut stage.world, MILLI * 50)?;
    let File { handle, .. } = open(&mut stage.world, WRITER, file)?;
    call(&mut stage.world, WRITER, Op::Unlink { dir: ROOT, name: name("file") })?;
    run(&mut stage.world, SECOND * 3)?;

    let read = begin(&mut stage.world, WRITER, Op::Read { ino, handle, at: 0, len: 9 });
    let read = outcome(&mut stage.world, WRITER, read, MINUTE)?;
    stage.require("the open file is intact", matches!(read, Some(Ok(it)) if it.data == b"data"))
}

/// A reload abandons the check of such an orphan, and is then cancelled.
pub const RELOAD_CANCELLED: Script =
    Script { name: "a cancelled reload has abandoned an orphan", run: reload_cancelled };

fn reload_cancelled() -> Result<(), Violation> {
    let (mut stage, _, scanner) = scanner_of_linked_tmpfile()?;
    let tasks = |world: &World| world.guest(scanner).map(|at: &Platform| at.mount.requests());
    stage.until("it checks the orphan", |world| tasks(world) == Some(1))?;
    stage.world.with(scanner, |at: &mut Platform, _| at.mount.prepare_save());
    stage.until("the check is abandoned", |world| tasks(world) == Some(0))?;
    stage.world.with(scanner, |at: &mut Platform, now| {
        at.mount.cancel_save();
        at.mount.leave(now);
    });
    stage.await_state(scanner, MountState::Left)
}

/// The kernel forgets an unlinked inode while the farewell waits for the end of a TTL.
pub const FOUND_DURING_UNMOUNT: Script =
    Script { name: "an orphan turns up during the unmount", run: found_during_unmount };

fn found_during_unmount() -> Result<(), Violation> {
    let (mut world, ..) = world_with_cached_entry(22)?;
    let create = Op::Tmpfile { dir: ROOT, mode: NewMode { permissions: 0o600, umask: 0 } };
    let Reply::Created(attr, handle) = call(&mut world, CACHING, create)?.reply else {
        unreachable!("a file is created")
    };
    call(&mut world, CACHING, Op::Release { ino: attr.ino, handle })?;
    world.with(CACHING, |at: &mut Platform, now| at.mount.leave(now));
    run(&mut world, MILLI * 100)?;
    let state = |world: &World| world.guest(CACHING).map(|at: &Platform| at.mount.state());
    assert_eq!(state(&world), Some(MountState::Leaving));
    begin(&mut world, CACHING, Op::Forget { ino: attr.ino, lookups: 1 });
    let has_left = world.run_until(MINUTE, |world| state(world) == Some(MountState::Left))?;
    assert!(has_left, "the mount has not left");
    Ok(())
}

/// A temporary file that was just linked, and a new mount whose query about it waits for a second.
fn scanner_of_linked_tmpfile() -> Result<(Cluster, File, HostId), Violation> {
    let mut stage = Cluster::new(&[])?;
    let create = Op::Tmpfile { dir: ROOT, mode: NewMode { permissions: 0o600, umask: 0 } };
    let Reply::Created(attr, handle) = call(&mut stage.world, WRITER, create)?.reply else {
        unreachable!("a file is created")
    };
    let file @ File { ino, .. } = File { host: WRITER, ino: attr.ino, handle };
    write(&mut stage.world, file, 0, b"data")?;
    run(&mut stage.world, SECOND * 6)?;
    call(&mut stage.world, WRITER, Op::Link { ino, dir: ROOT, name: name("file") })?;
    call(&mut stage.world, WRITER, Op::Release { ino, handle })?;

    stage.world.pause(OTHER, SECOND);
    let scanner = stage.add_mount();
    stage.await_state(scanner, MountState::Mounted)?;
    Ok((stage, file, scanner))
}
