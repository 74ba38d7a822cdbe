//! Persistent reservations for the daemons and the offline commands.
//!
//! # Invariants
//!
//! * A host registers only if the volume's settings say so. Otherwise a reservation belongs to
//!   another program, whose fences must hold.
//! * Keys derive from the cluster key. A command that may have changed it removes the old keys,
//!   because a path with an old key would survive its host's preempt.

use crate::failure::Failure;
use crate::volume::device::{DeviceReader, system_error};
use outrider_core::format::super_block::{Super, SuperError};
use outrider_core::format::wire::message::ReservationKey;
use outrider_core::reservation::{Duty, Mode};
use outrider_hosted::platform::reservation::{Device, Error, Keeper, LinuxHost, Reservation};
use outrider_hosted::platform::wait::Waker;
use outrider_hosted::platform::write_barrier::WriteBarrier;
use outrider_hosted::sys::escape::plain;
use outrider_hosted::sys::host::machine;
use outrider_hosted::sys::log::warn;
use outrider_util::command;
use std::path::Path;
use std::sync::Arc;

/// The failure for a device's error. `doing` is the verb of the message.
pub(crate) fn device_error(path: &Path, doing: &str, error: &Error) -> Failure {
    let name = path.display();
    Failure::new(match error {
        Error::Unsupported(why) => format!(
            "{name} has no persistent reservations: {why}; use a SCSI or NVMe disk that has them, \
             or a fencing program (outrider server --fence)"
        ),
        Error::Conflict | Error::Full | Error::Unavailable | Error::Failed(_) => {
            format!("cannot {doing} {name}: {error}; see outrider reserve status")
        }
    })
}

/// This host's handle on the reservations of a volume's device.
pub(crate) fn open_host(path: &Path, volume: &Super) -> Result<LinuxHost, Error> {
    let key = ReservationKey::of(machine(volume)?.host);
    let key = key.ok_or_else(|| Error::Unsupported("this host has no id".to_owned()))?;
    LinuxHost::open(path, volume.fsid(), key)
}

/// The volume on the device and its mode, if there is a volume.
pub(crate) fn find_volume(path: &Path) -> Option<(Super, Mode)> {
    let volume = DeviceReader::open(path).ok()?.find().ok()?.ok()?.volume;
    Some((volume, Mode::of(volume.settings())))
}

/// The volume on the device, if there is one. Fails if other hosts may use one that this host
/// cannot open.
pub(crate) fn volume_if_any(path: &Path) -> Result<Option<Super>, Failure> {
    let reader = DeviceReader::open(path)?;
    match reader.find()? {
        Ok(found) => Ok(Some(found.volume)),
        Err(SuperError::Truncated { .. } | SuperError::UnknownFeatures(_)) => {
            reader.volume_or_spare().map(Some)
        }
        Err(SuperError::NoVolume | SuperError::Corrupt(_) | SuperError::Times { .. }) => Ok(None),
    }
}

/// Starts a daemon's keeper, if its device can have reservations. `node` wakes its node.
pub(crate) fn start_keeper(
    path: &Path,
    volume: &Super,
    duty: Duty,
    barrier: Arc<WriteBarrier>,
    node: &Waker,
) -> Result<Option<Keeper>, Failure> {
    let failed = |error| system_error(path, "use", &error);
    match open_host(path, volume) {
        Ok(host) => {
            let name = plain(path.display());
            Keeper::start(host, duty, barrier, node.clone(), name).map(Some).map_err(failed)
        }
        // The second case is a read-only mount by a user that cannot write to the device.
        Err(Error::Unsupported(_)) => Ok(None),
        Err(_) if duty == Duty::Mount => Ok(None),
        Err(error) => Err(device_error(path, "lock", &error)),
    }
}

fn is_reserved(path: &Path) -> bool {
    let state = Device::find(path).and_then(|device| device.state());
    state.is_ok_and(|state| state.reservation() != Reservation::None)
}

/// The volume whose hosts have reserved the device, if any.
fn reserving_volume(path: &Path) -> Result<Option<Super>, Failure> {
    if !is_reserved(path) {
        return Ok(None);
    }
    Ok(volume_if_any(path)?.filter(|volume| Mode::of(volume.settings()) != Mode::Off))
}

/// The failure for a write that the device has failed. It has a further remedy if the device is
/// reserved, but not for the volume's hosts.
pub(crate) fn refused_write(path: &Path, what: String) -> Failure {
    if !is_reserved(path) || !matches!(reserving_volume(path), Ok(None)) {
        return Failure::new(what);
    }
    Failure::new(format!(
        "{what} (the device is reserved: if that refuses the writes, and no other program relies \
         on it, run {off})",
        off = command!("outrider reserve off --force {}", path)
    ))
}

/// Runs a command that ends a volume, unless the volume's reservation would outlive it.
pub(crate) fn unless_reserved<T>(
    path: &Path,
    command: impl FnOnce() -> Result<T, Failure>,
) -> Result<T, Failure> {
    if reserving_volume(path)?.is_some() {
        return Err(Failure::new(format!(
            "{0} is reserved for the hosts of its volume; stop them, then run {off}",
            path.display(),
            off = command!("outrider reserve off --force {}", path)
        )));
    }
    command()
}

/// Registers this host, if the device is reserved for the volume's hosts. Returns the volume then.
pub(crate) fn register(path: &Path) -> Result<Option<Super>, Failure> {
    let Some(volume) = reserving_volume(path)? else { return Ok(None) };
    let registered = open_host(path, &volume).and_then(|mut host| host.register_once());
    registered.map_err(|error| device_error(path, "register with", &error))?;
    Ok(Some(volume))
}

/// Runs a command that succeeds only on an unused volume, with this host registered if it has to
/// be. The reservation stays, and with it the fence of any host that was preempted. `status` is
/// the command's exit code for a failure.
pub(crate) fn while_registered<T>(
    path: &Path,
    status: u8,
    command: impl FnOnce() -> Result<T, Failure>,
) -> Result<T, Failure> {
    let registered = register(path).map_err(|failure| Failure { status, ..failure })?;
    let result = command();
    if let Some(old) = registered
        && let Err(Failure { what, .. }) = remove_old_keys(path, &old, result.is_ok())
    {
        warn(&format!(
            "{what}; old keys may remain, which defeat fencing: run {repair} before you start a \
             server",
            repair = command!("outrider repair {}", path)
        ));
    }
    result
}

/// Removes all other hosts' keys, if the command has succeeded or changed the cluster key. Either
/// proves that no host uses them. An interrupted command may have left keys of any age.
fn remove_old_keys(path: &Path, old: &Super, has_succeeded: bool) -> Result<(), Failure> {
    let new = DeviceReader::open(path)?.volume_or_spare()?;
    if !has_succeeded && new.fields().cluster_key == old.fields().cluster_key {
        return Ok(());
    }
    remove_other_keys(path, &new).map_err(|error| device_error(path, "remove keys from", &error))
}

fn remove_other_keys(path: &Path, volume: &Super) -> Result<(), Error> {
    let mut host = open_host(path, volume)?;
    host.register_once()?;
    let (device, own) = (host.device(), host.key());
    let mut others = device.state()?.keys().into_iter().filter(|key| *key != own);
    others.try_for_each(|key| device.preempt(&device.state()?, own, key, true).map(drop))
}

#[cfg(test)]
mod tests {
    use super::volume_if_any;
    use crate::volume::offline::mkfs::{Config, create};
    use outrider_core::format::super_block::ClusterLimits;
    use outrider_hal::Endpoint;
    use std::assert_matches;
    use std::net::{Ipv4Addr, SocketAddr};

    #[test]
    fn volume_that_is_larger_than_the_device_is_not_absent() {
        let file = tempfile::NamedTempFile::new().unwrap();
        assert_matches!(volume_if_any(file.path()), Ok(None));
        let mut voters = [None; 7];
        voters[0] = Some(Endpoint::from(SocketAddr::from((Ipv4Addr::LOCALHOST, 1))));
        let (limits, label, size) = (ClusterLimits::standard(), [0; 64], Some(128 << 20));
        let config = Config { voters, limits, label, uuid: None, size, force: 0, features: 0 };
        create(file.path(), &config).unwrap();
        assert_matches!(volume_if_any(file.path()), Ok(Some(_)));
        file.as_file().set_len(64 << 20).unwrap();
        assert!(volume_if_any(file.path()).is_err());
    }
}
