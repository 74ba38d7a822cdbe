//! Scripts in which a mount is reloaded: it keeps its changes, loans, journal, files and locks.

use super::calls::{File, begin, begin_lock, call, outcome};
use super::journals::stage::{OTHER, WRITER, writer};
use super::kernel_cache::{CACHING, caching_limits, changes_unseen, world_with_cached_entry};
use super::{Script, run};
use crate::check::Violation;
use crate::model::name;
use crate::scenario::events::reloads::try_reload;
use crate::sim::cluster::{Cluster, require};
use crate::sim::platform::{self, Platform};
use crate::sim::time::{MILLI, MINUTE, SECOND};
use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::client::fs::ROOT;
use outrider_core::client::node::MountLimits;
use outrider_core::client::op::{NewMode, Op, OpError, SetAttr};
use outrider_core::file_locks::client::LockCommand;

pub(super) fn reload_with(
    world: &mut World,
    host: HostId,
    limits: MountLimits,
) -> Result<(), Violation> {
    for _ in 0..1000 {
        if try_reload(world, host, limits, true) {
            return Ok(());
        }
        run(world, MILLI)?;
    }
    require(world, "a mount can be reloaded within a second", false)
}

fn reload(stage: &mut Cluster) -> Result<(), Violation> {
    let client = writer(&stage.world).client();
    reload_with(&mut stage.world, WRITER, MountLimits::small())?;
    stage.require("it is the same client", writer(&stage.world).client() == client)
}

/// Changes that were not synced survive a reload. Then the mount borrows more, syncs, and crashes.
pub const KEEPS_CHANGES: Script =
    Script { name: "a reloaded mount keeps its changes", run: keeps_changes };

fn keeps_changes() -> Result<(), Violation> {
    let mut stage = Cluster::new(&[])?;
    for round in 0..2 {
        // Each directory takes a group of inode numbers, so these need several loans.
        for number in 0..12 {
            let (name, mode) =
                (name(&format!("{round}.{number}")), NewMode { permissions: 0o755, umask: 0 });
            let mkdir = begin(&mut stage.world, WRITER, Op::Mkdir { dir: ROOT, name, mode });
            let made = outcome(&mut stage.world, WRITER, mkdir, MINUTE)?;
            stage.require("a directory is made", matches!(made, Some(Ok(_))))?;
        }
        run(&mut stage.world, 4 * SECOND)?;
        stage.require("the mount goes on", writer(&stage.world).refusal().is_none())?;
        (0..3).try_for_each(|number| stage.sync(&format!("synced {round}.{number}")).map(drop))?;
        let unsynced = format!("unsynced {round}");
        stage.put(&unsynced)?;
        stage.expect_file(&unsynced, unsynced.as_bytes());
        reload(&mut stage)?;
        stage.audit_files()?;
    }
    stage.sync("afterwards")?;
    stage.require("it is in the journal", writer(&stage.world).counters().journal.entries > 0)?;
    stage.crash_and_audit()
}

/// An open file that another mount has unlinked outlasts a reload, and that mount's orphan scans.
pub const KEEPS_ORPHANS: Script =
    Script { name: "a reloaded mount keeps its unlinked files", run: keeps_orphans };

fn keeps_orphans() -> Result<(), Violation> {
    let mut stage = Cluster::new(&[])?;
    let File { ino, handle, .. } = stage.put("unlinked")?;
    call(&mut stage.world, OTHER, Op::Unlink { dir: ROOT, name: name("unlinked") })?;
    reload(&mut stage)?;
    run(&mut stage.world, 2 * platform::TIMING.orphan_scan)?;
    let read = begin(&mut stage.world, WRITER, Op::Read { ino, handle, at: 0, len: 100 });
    let read = outcome(&mut stage.world, WRITER, read, MINUTE)?;
    stage.require("it is read", matches!(read, Some(Ok(read)) if read.data == b"unlinked"))?;
    call(&mut stage.world, WRITER, Op::Release { ino, handle })?;
    begin(&mut stage.world, WRITER, Op::Forget { ino, lookups: 1 });
    // The orphan scan of either mount finds it.
    let deleted = |world: &World, host| {
        world.guest::<Platform>(host).map_or(0, |platform| platform.mount.counters().deleted)
    };
    stage.until("it is deleted", |world| deleted(world, WRITER) + deleted(world, OTHER) > 0)
}

/// A held file lock and a waiter for another outlast a reload, and a change of leader after it.
pub const KEEPS_FILE_LOCKS: Script =
    Script { name: "a reloaded mount keeps its file locks", run: keeps_file_locks };

fn keeps_file_locks() -> Result<(), Violation> {
    let mut stage = Cluster::new(&[])?;
    let [held, awaited] = [stage.put("held")?, stage.put("awaited")?];
    let begin = |stage: &mut Cluster, host, want, file: File| {
        begin_lock(&mut stage.world, File { host, ..file }, want)
    };
    let expect = |stage: &mut Cluster, what, host, call, expected: Result<(), OpError>| {
        let result = outcome(&mut stage.world, host, call, MINUTE)?;
        stage.require(what, result.map(|result| result.map(drop)) == Some(expected))
    };
    for (host, file) in [(WRITER, held), (OTHER, awaited)] {
        let call = begin(&mut stage, host, LockCommand::Try, file);
        expect(&mut stage, "a free file is locked", host, call, Ok(()))?;
    }
    let waiter = begin(&mut stage, WRITER, LockCommand::Wait, awaited);
    run(&mut stage.world, SECOND)?;
    reload(&mut stage)?;
    // The first of these arrives while the mount has no connection.
    let refused = begin(&mut stage, OTHER, LockCommand::Try, held);
    expect(&mut stage, "the lock is still held", OTHER, refused, Err(OpError::Again))?;
    let unlock = begin(&mut stage, OTHER, LockCommand::Unlock, awaited);
    expect(&mut stage, "a file is unlocked", OTHER, unlock, Ok(()))?;
    expect(&mut stage, "the waiter gets its lock", WRITER, waiter, Ok(()))?;
    reload(&mut stage)?;
    stage.world.crash(stage.leader());
    for file in [held, awaited] {
        let refused = begin(&mut stage, OTHER, LockCommand::Try, file);
        expect(&mut stage, "the next leader knows the lock", OTHER, refused, Err(OpError::Again))?;
    }
    Ok(())
}

/// A mount is reloaded while its kernel caches an entry that cannot be invalidated: first before
/// the entry's lock is revoked, then in the middle of that.
pub const KEEPS_KERNEL_CACHE: Script =
    Script { name: "a reloaded mount keeps track of the kernel's cache", run: keeps_kernel_cache };

fn keeps_kernel_cache() -> Result<(), Violation> {
    let (mut world, file, until) = world_with_cached_entry(23)?;
    reload_with(&mut world, CACHING, caching_limits())?;
    changes_unseen(&mut world, file, until)?;

    let (mut world, file, _) = world_with_cached_entry(24)?;
    let set = SetAttr { permissions: Some(0o600), ..SetAttr::default() };
    let change = begin(&mut world, file.host, Op::Setattr { ino: file.ino, handle: None, set });
    let is_revoking = |world: &World| {
        let platform = world.guest::<Platform>(CACHING);
        platform.is_some_and(|at| at.mount.locks().any(|lock| lock.revoke.is_some()))
    };
    world.run_until(SECOND, is_revoking)?;
    require(&world, "a lock is being revoked", is_revoking(&world))?;
    reload_with(&mut world, CACHING, caching_limits())?;
    let changed = outcome(&mut world, file.host, change, MINUTE)?;
    require(&world, "the other mount gets the lock", matches!(changed, Some(Ok(_))))
}
