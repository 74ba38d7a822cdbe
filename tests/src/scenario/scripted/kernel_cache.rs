//! Stories of a kernel that goes by what it was told, and can't be told to forget it, while another
//! mount is about to change that.
//!
//! # Invariants
//!
//! * The kernel was told for some time: else the story shows nothing.
//!
//! What this module deliberately doesn't know: why the other mount gets on.

use super::calls::{File, begin, change, create, end};
use super::{cut_off, run};
use crate::check::Violation;
use crate::scenario::mount;
use crate::sim::platform::{self, Platform};
use crate::sim::time::{MINUTE, SECOND};
use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::client::fs::ROOT;
use outrider_core::client::mount::{MountLimits, MountState};
use outrider_core::client::op::{NameBuf, Op};
use outrider_hal::Instant;

const BELIEVER: HostId = HostId(1);
const CHANGER: HostId = HostId(2);

/// The mount is cut off from its server, which evicts it.
pub(super) fn believer_cut_off() -> Result<(), Violation> {
    let (mut world, file, until) = believing(21)?;
    cut_off(&mut world, BELIEVER, 1, MINUTE);
    changes_unseen(&mut world, file, until)
}

/// The mount leaves.
pub(super) fn believer_leaves() -> Result<(), Violation> {
    let (mut world, file, until) = believing(22)?;
    world.with(BELIEVER, |at: &mut Platform, now| at.mount.leave(now)).expect("it runs");
    changes_unseen(&mut world, file, until)
}

/// A world with a file, and until when a kernel goes by its name and attributes.
fn believing(seed: u64) -> Result<(World, File, Instant), Violation> {
    let mut limits = MountLimits::small();
    limits.locks.valid = platform::TIMING.lease / 10;
    let mut world = mount::calm(seed, 2, limits);
    let is_mounted = |world: &World, host| {
        let platform = world.guest::<Platform>(host);
        platform.is_some_and(|at| at.mount.state() == MountState::Mounted)
    };
    world.run_until(MINUTE, |world| is_mounted(world, BELIEVER) && is_mounted(world, CHANGER))?;
    let file = create(&mut world, CHANGER)?;
    look(&mut world)?;
    // Under a lock that is new it is told little.
    run(&mut world, SECOND)?;
    let until = look(&mut world)?;
    assert!(until > world.clock(BELIEVER), "it was told for no time");
    Ok((world, file, until))
}

/// Looks for the file; until when the answer holds.
fn look(world: &mut World) -> Result<Instant, Violation> {
    let name = NameBuf::parse(format!("of {CHANGER}").as_bytes()).expect("a name");
    let call = begin(world, BELIEVER, Op::Lookup { dir: ROOT, name });
    let has_ended = |at: &Platform| at.has_ended(call);
    world.run_until(MINUTE, |world| world.guest(BELIEVER).is_some_and(has_ended))?;
    let valid = world.guest::<Platform>(BELIEVER).expect("it runs").valid(call);
    end(world, BELIEVER, call)?;
    Ok(world.clock(BELIEVER).plus(valid.names.max(valid.attributes)))
}

/// Changes the file. By then the kernel must go by nothing that it was told before.
fn changes_unseen(world: &mut World, file: File, until: Instant) -> Result<(), Violation> {
    change(world, file, 2)?;
    let now = world.clock(BELIEVER);
    if until <= now {
        return Ok(());
    }
    let what = format!("a file has changed whose kernel believes in it until {until:?}: {now:?}");
    Err(Violation { at: world.now(), checker: "story", what })
}
