//! Scripts in which a kernel caches an entry that cannot be invalidated, while another mount is
//! about to change the file.
//!
//! # Invariants
//!
//! * The entry has a nonzero TTL. Otherwise the script would test nothing.

use super::calls::{File, begin, call, change, create, end};
use super::{partition, run};
use crate::check::Violation;
use crate::model::name;
use crate::sim::cluster::fault_free;
use crate::sim::platform::{self, Platform};
use crate::sim::time::{MINUTE, SECOND};
use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::client::fs::ROOT;
use outrider_core::client::node::{MountLimits, MountState};
use outrider_core::client::op::{NameBuf, NewMode, Op, RenameMode, Reply};
use outrider_hal::Instant;

pub(super) const CACHING: HostId = HostId(1);
const CHANGER: HostId = HostId(2);

/// The mount is partitioned from its server, which evicts it.
pub(super) fn caching_mount_evicted() -> Result<(), Violation> {
    let (mut world, file, until) = world_with_cached_entry(21)?;
    partition(&mut world, CACHING, 1, MINUTE);
    changes_unseen(&mut world, file, until)
}

/// The mount leaves.
pub(super) fn caching_mount_leaves() -> Result<(), Violation> {
    let (mut world, file, until) = world_with_cached_entry(22)?;
    world.with(CACHING, |at: &mut Platform, now| at.mount.leave(now)).expect("it runs");
    changes_unseen(&mut world, file, until)
}

/// The entry is renamed onto another name of its file, whose directory then changes.
pub(super) fn rename_onto_link() -> Result<(), Violation> {
    let (mut world, file, _) = world_with_cached_entry(23)?;
    let mode = NewMode { permissions: 0o755, umask: 0 };
    let made = call(&mut world, CACHING, Op::Mkdir { dir: ROOT, name: name("dir"), mode })?;
    let Reply::Entry(dir) = made.reply else { panic!("{made:?}") };
    call(&mut world, CACHING, Op::Link { ino: file.ino, dir: dir.ino, name: name("link") })?;
    run(&mut world, 2 * SECOND)?;
    let until = lookup(&mut world)?;
    let (from, mode) = (name(&format!("of {CHANGER}")), RenameMode::Replace);
    let op = Op::Rename { dir: ROOT, name: from, to_dir: dir.ino, to_name: name("link"), mode };
    call(&mut world, CACHING, op)?;
    changes_unseen(&mut world, File { ino: dir.ino, ..file }, until)
}

/// The limits of a mount whose kernel caches entries.
pub(super) fn caching_limits() -> MountLimits {
    let mut limits = MountLimits::small();
    limits.locks.ttl = platform::TIMING.lease / 10;
    limits
}

/// Returns a world with a file, and the time until which a kernel caches its entry and attributes.
pub(super) fn world_with_cached_entry(seed: u64) -> Result<(World, File, Instant), Violation> {
    let mut world = fault_free(seed, 2, caching_limits());
    let is_mounted = |world: &World, host| {
        let platform = world.guest::<Platform>(host);
        platform.is_some_and(|at| at.mount.state() == MountState::Mounted)
    };
    world.run_until(MINUTE, |world| is_mounted(world, CACHING) && is_mounted(world, CHANGER))?;
    let file = create(&mut world, CHANGER)?;
    lookup(&mut world)?;
    // Replies under a newly granted lock have a short TTL.
    run(&mut world, SECOND)?;
    let until = lookup(&mut world)?;
    assert!(until > world.clock(CACHING), "the TTL is zero");
    Ok((world, file, until))
}

/// Looks up the file. Returns when the reply's TTL expires.
fn lookup(world: &mut World) -> Result<Instant, Violation> {
    let name = NameBuf::parse(format!("of {CHANGER}").as_bytes()).expect("a name");
    let call = begin(world, CACHING, Op::Lookup { dir: ROOT, name });
    let has_ended = |at: &Platform| at.has_ended(call);
    world.run_until(MINUTE, |world| world.guest(CACHING).is_some_and(has_ended))?;
    let ttl = world.guest::<Platform>(CACHING).expect("it runs").reply_ttl(call);
    end(world, CACHING, call)?;
    Ok(world.clock(CACHING).plus(ttl.names.max(ttl.attributes)))
}

/// Changes the file. The kernel's cache must have expired when the change completes.
pub(super) fn changes_unseen(
    world: &mut World,
    file: File,
    until: Instant,
) -> Result<(), Violation> {
    change(world, file, 2)?;
    let now = world.clock(CACHING);
    if until <= now {
        return Ok(());
    }
    let what = format!("a file changed at {now:?}, but is cached until {until:?}");
    Err(Violation { at: world.now(), checker: "script", what })
}
