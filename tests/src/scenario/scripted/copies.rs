//! Scripts with a volume in use and a block-level copy of it on one network. Both have the same
//! key, id and addresses.
//!
//! # Invariants
//!
//! * The copy does not affect the original: none of its clients is recorded there.

use super::calls::{begin, call, change, create, fsync};
use crate::check::Violation;
use crate::check::image::first_corruption;
use crate::sim::cluster::programs::{MountProgram, ServerProgram};
use crate::sim::cluster::volume::{BLOCKS, serverless_volume, volume};
use crate::sim::cluster::{fault_free, state};
use crate::sim::platform::Platform;
use crate::sim::time::{MINUTE, SECOND};
use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::client::node::{MountLimits, MountState, Refusal};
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
        let mut world = fault_free(14, 1, MountLimits::small());
        world.run_until(MINUTE, |world| state(world, MOUNT) == Some(MountState::Mounted))?;
        let copy = world.disk_mut().copy(BLOCKS);
        let volume = volume(&world.disk().image()).expect("it is in use");
        Ok(Pair { world, volume, copy })
    }

    /// Mounts the copy, which must be refused as another device. The mount cannot reach the
    /// original's server for the duration of `partition`.
    fn mount_copy(&mut self, partition: Duration) -> Result<(), Violation> {
        let recorded = clients(&self.world);
        let mounting = MountProgram::new(self.volume, MountLimits::small());
        let host = self.world.add_host("mount of the copy", mounting);
        self.world.attach(host, self.copy);
        self.world.block(host, SERVER, partition);
        let has_ended =
            |world: &World| !matches!(state(world, host), None | Some(MountState::Joining));
        self.world.run_until(MINUTE, has_ended)?;
        let at = self.volume.voter(0).expect("it has a server");
        let why = self.world.guest(host).and_then(|at: &Platform| at.mount.refusal());
        if why != Some(Refusal::OtherDevice(at)) {
            let what = format!("the copy is {:?}, {why:?}", state(&self.world, host));
            return Err(self.violation(what));
        }
        // Lets everything that the mount has sent arrive.
        self.world.run_until(SECOND * 5, |_| false)?;
        if clients(&self.world) != recorded {
            return Err(self.violation("a mount of the copy is recorded".to_owned()));
        }
        Ok(())
    }

    fn violation(&self, what: String) -> Violation {
        Violation { at: self.world.now(), checker: "script", what }
    }
}

/// Runs [`COPY_MOUNTED`](super::COPY_MOUNTED).
pub(super) fn copy_mounted() -> Result<(), Violation> {
    Pair::new()?.mount_copy(Duration::ZERO)
}

/// Runs [`COPY_SERVED`](super::COPY_SERVED).
pub(super) fn copy_served() -> Result<(), Violation> {
    let mut pair = Pair::new()?;
    let serving = ServerProgram { is_elsewhere: true, ..ServerProgram::new(0, pair.volume) };
    let server = pair.world.add_host("server of the copy", serving);
    pair.world.attach(server, pair.copy);
    let serves = |world: &World| {
        world.guest::<Server<'static>>(server).is_some_and(|server| server.serving().is_some())
    };
    pair.world.run_until(MINUTE, serves)?;
    // The mount sees that its device has a writer before it can ask the original's server whether
    // that is the writer.
    pair.mount_copy(SECOND)
}

/// Runs [`COPY_READ`](super::COPY_READ).
pub(super) fn copy_read() -> Result<(), Violation> {
    let mut pair = Pair::new()?;
    let recorded = clients(&pair.world);
    let image = pair.world.disk_mut().image();
    let mounting = MountProgram {
        serverless: serverless_volume(&image, &pair.volume),
        ..MountProgram::new(pair.volume, MountLimits::small())
    };
    let host = pair.world.add_host("mount of the copy", mounting);
    pair.world.attach(host, pair.copy);
    let is = |wanted| move |world: &World| state(world, host) == Some(wanted);
    let changes = |world: &World| world.disk().changes(pair.copy.0..pair.copy.plus(BLOCKS).0);
    let before = changes(&pair.world);
    let is_read = pair.world.run_until(SECOND * 5, is(MountState::Mounted))?;
    pair.world.run_until(MINUTE, |_| false)?;
    if !is_read || !is(MountState::Mounted)(&pair.world) || changes(&pair.world) != before {
        return Err(pair.violation("the snapshot mount of a copy failed".to_owned()));
    }
    if clients(&pair.world) != recorded || state(&pair.world, MOUNT) != Some(MountState::Mounted) {
        return Err(pair.violation("reading a copy disturbs the original".to_owned()));
    }
    let serving = ServerProgram { is_elsewhere: true, ..ServerProgram::new(0, pair.volume) };
    let server = pair.world.add_host("server of the copy", serving);
    pair.world.attach(server, pair.copy);
    match pair.world.run_until(MINUTE, is(MountState::Refused))? {
        true => Ok(()),
        false => Err(pair.violation("a copy is read although it is in use".to_owned())),
    }
}

/// Runs [`DEVICE_EXCHANGED`](super::DEVICE_EXCHANGED).
pub(super) fn device_exchanged() -> Result<(), Violation> {
    let Pair { mut world, copy, .. } = Pair::new()?;
    let violation = |world: &World, what: &str| {
        Err(Violation { at: world.now(), checker: "script", what: what.to_owned() })
    };
    world.attach(MOUNT, copy);
    let waits = |world: &World| state(world, MOUNT) == Some(MountState::Suspended);
    if !world.run_until(MINUTE, waits)? {
        return violation(&world, "a mount continues with a copy of its device");
    }
    let changes = |world: &World| world.disk().changes(copy.0..copy.plus(BLOCKS).0);
    let before = changes(&world);
    world.run_until(SECOND * 5, |_| false)?;
    match changes(&world) == before && waits(&world) {
        true => Ok(()),
        false => violation(&world, "a mount without a lease writes to a copy of its device"),
    }
}

/// Swaps the device of a mount with pending changes. Its later writes go to the copy, and no server
/// treats them as durable. Neither does the mount, from its next transaction on.
pub(super) fn device_exchanged_in_commit() -> Result<(), Violation> {
    let Pair { mut world, volume, copy } = Pair::new()?;
    let violation =
        |world: &World, what: String| Err(Violation { at: world.now(), checker: "script", what });
    let file = create(&mut world, MOUNT)?;
    call(&mut world, MOUNT, fsync(file))?;
    change(&mut world, file, 2)?;
    world.attach(MOUNT, copy);
    world.run_until(SECOND * 3 / 2, |_| false)?;
    let asked = begin(&mut world, MOUNT, fsync(file));
    world.run_until(MINUTE, |_| false)?;
    if world.guest(MOUNT).is_some_and(|at: &Platform| at.has_ended(asked)) {
        return violation(&world, "a write to the copy was reported durable".to_owned());
    }
    match first_corruption(&world.disk().image(), &volume) {
        None => Ok(()),
        Some(wrong) => violation(&world, format!("the original lacks what a copy has: {wrong:?}")),
    }
}

/// How many clients the original's server has ever recorded.
fn clients(world: &World) -> Option<u64> {
    let server = world.guest::<Server<'static>>(SERVER)?;
    Some(server.store().root()?.fields().next_client.get())
}
