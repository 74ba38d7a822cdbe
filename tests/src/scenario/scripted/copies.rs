//! The stories of a volume in use and a copy of it, block for block, on one network: with the same
//! key, the same number and the same addresses.
//!
//! # Invariants
//!
//! * The original goes on as if there were no copy: not even a client is recorded there.
//!
//! What this module deliberately doesn't know: how a mount tells the two apart.

use super::calls::{begin, call, change, create, fsync};
use crate::check::Violation;
use crate::crash::recovery::first_wrong;
use crate::scenario::mount::{self, BLOCKS, Mounting, Serving};
use crate::sim::platform::Platform;
use crate::sim::time::{MINUTE, SECOND};
use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::client::mount::{MountLimits, MountState, Refusal};
use outrider_core::format::super_block::Super;
use outrider_core::server::Server;
use outrider_hal::BlockNo;
use std::time::Duration;

const SERVER: HostId = HostId(0);
const MOUNT: HostId = HostId(1);

/// A volume in use, and a copy of it.
struct Pair {
    world: World,
    volume: Super,
    copy: BlockNo,
}

impl Pair {
    fn new() -> Result<Pair, Violation> {
        let mut world = mount::calm(14, 1, MountLimits::small());
        world.run_until(MINUTE, |world| state(world, MOUNT) == Some(MountState::Mounted))?;
        let copy = world.disk_mut().copy(BLOCKS);
        let volume = mount::volume(&world.disk().image()).expect("it is in use");
        Ok(Pair { world, volume, copy })
    }

    /// Mounts the copy, which must end with this reason. For so long it can't reach the original's
    /// server.
    fn mount_copy(&mut self, cut_off: Duration) -> Result<(), Violation> {
        let recorded = clients(&self.world);
        let mounting = Mounting::new(self.volume, MountLimits::small());
        let host = self.world.add_host("mount of the copy", mounting);
        self.world.attach(host, self.copy);
        self.world.block(host, SERVER, cut_off);
        let has_ended =
            |world: &World| !matches!(state(world, host), None | Some(MountState::Joining));
        self.world.run_until(MINUTE, has_ended)?;
        let at = self.volume.voter(0).expect("it has a server");
        let why = self.world.guest(host).and_then(|at: &Platform| at.mount.refusal());
        if why != Some(Refusal::OtherDevice(at)) {
            let what = format!("the copy is {:?}, {why:?}", state(&self.world, host));
            return Err(self.violation(what));
        }
        // Whatever it has sent is heard by then.
        self.world.run_until(SECOND * 5, |_| false)?;
        if clients(&self.world) != recorded {
            return Err(self.violation("a mount of the copy is recorded".to_owned()));
        }
        Ok(())
    }

    fn violation(&self, what: String) -> Violation {
        Violation { at: self.world.now(), checker: "story", what }
    }
}

/// Tells the first story.
pub(super) fn copy_mounted() -> Result<(), Violation> {
    Pair::new()?.mount_copy(Duration::ZERO)
}

/// Tells the second one.
pub(super) fn copy_served() -> Result<(), Violation> {
    let mut pair = Pair::new()?;
    let serving = Serving { is_elsewhere: true, ..Serving::new(0, pair.volume) };
    let server = pair.world.add_host("server of the copy", serving);
    pair.world.attach(server, pair.copy);
    let serves = |world: &World| {
        world.guest::<Server<'static>>(server).is_some_and(|server| server.serving().is_some())
    };
    pair.world.run_until(MINUTE, serves)?;
    // Before it can ask the original's server whether that writes to its device, it has seen that
    // somebody does.
    pair.mount_copy(SECOND)
}

/// Tells that of a copy which is read without a server, until it gets one.
pub(super) fn copy_read() -> Result<(), Violation> {
    let mut pair = Pair::new()?;
    let recorded = clients(&pair.world);
    let image = pair.world.disk_mut().image();
    let mounting = Mounting {
        frozen: mount::frozen(&image, &pair.volume),
        ..Mounting::new(pair.volume, MountLimits::small())
    };
    let host = pair.world.add_host("mount of the copy", mounting);
    pair.world.attach(host, pair.copy);
    let is = |wanted| move |world: &World| state(world, host) == Some(wanted);
    let changes = |world: &World| world.disk().changes(pair.copy.0..pair.copy.plus(BLOCKS).0);
    let before = changes(&pair.world);
    let is_read = pair.world.run_until(SECOND * 5, is(MountState::Mounted))?;
    pair.world.run_until(MINUTE, |_| false)?;
    if !is_read || !is(MountState::Mounted)(&pair.world) || changes(&pair.world) != before {
        return Err(pair.violation("a copy can't be read as it is".to_owned()));
    }
    if clients(&pair.world) != recorded || state(&pair.world, MOUNT) != Some(MountState::Mounted) {
        return Err(pair.violation("who reads a copy disturbs the original".to_owned()));
    }
    let serving = Serving { is_elsewhere: true, ..Serving::new(0, pair.volume) };
    let server = pair.world.add_host("server of the copy", serving);
    pair.world.attach(server, pair.copy);
    match pair.world.run_until(MINUTE, is(MountState::Refused))? {
        true => Ok(()),
        false => Err(pair.violation("a copy is read although it is in use".to_owned())),
    }
}

/// Tells the third one.
pub(super) fn device_exchanged() -> Result<(), Violation> {
    let Pair { mut world, copy, .. } = Pair::new()?;
    let violation = |world: &World, what: &str| {
        Err(Violation { at: world.now(), checker: "story", what: what.to_owned() })
    };
    world.attach(MOUNT, copy);
    let waits = |world: &World| state(world, MOUNT) == Some(MountState::Suspended);
    if !world.run_until(MINUTE, waits)? {
        return violation(&world, "a mount goes on with a copy of its device");
    }
    let changes = |world: &World| world.disk().changes(copy.0..copy.plus(BLOCKS).0);
    let before = changes(&world);
    world.run_until(SECOND * 5, |_| false)?;
    match changes(&world) == before && waits(&world) {
        true => Ok(()),
        false => violation(&world, "a mount without a lease writes to a copy of its device"),
    }
}

/// Tells that of a mount whose device is exchanged while it works: what it writes from then on is
/// on the copy, and no server takes it for durable. Nor does the mount, from its next transaction
/// on.
pub(super) fn device_exchanged_at_work() -> Result<(), Violation> {
    let Pair { mut world, volume, copy } = Pair::new()?;
    let violation =
        |world: &World, what: String| Err(Violation { at: world.now(), checker: "story", what });
    let file = create(&mut world, MOUNT)?;
    call(&mut world, MOUNT, fsync(file))?;
    change(&mut world, file, 2)?;
    world.attach(MOUNT, copy);
    world.run_until(SECOND * 3 / 2, |_| false)?;
    let asked = begin(&mut world, MOUNT, fsync(file));
    world.run_until(MINUTE, |_| false)?;
    if world.guest(MOUNT).is_some_and(|at: &Platform| at.has_ended(asked)) {
        return violation(&world, "what was written to a copy is said to be durable".to_owned());
    }
    match first_wrong(&world.disk().image(), &volume) {
        None => Ok(()),
        Some(wrong) => violation(&world, format!("the original lacks what a copy has: {wrong:?}")),
    }
}

fn state(world: &World, host: HostId) -> Option<MountState> {
    world.guest::<Platform>(host).map(|at| at.mount.state())
}

/// How many clients the original's server has ever recorded.
fn clients(world: &World) -> Option<u64> {
    let server = world.guest::<Server<'static>>(SERVER)?;
    Some(server.store().root()?.fields().next_client.get())
}
