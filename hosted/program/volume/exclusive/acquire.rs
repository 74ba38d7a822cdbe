//! Acquiring a device or image file, either shared with the volume's other processes or
//! exclusively.
//!
//! # Invariants
//!
//! * `mkfs` and `tune` hold the device exclusively. Servers and mounts share it, and keep other
//!   programs off a block device: see [`crate::volume::exclusive::open`].
//! * Both also take a flock(2) lock, which is the only protection for an image file.

use super::holders::{System, device_number, has_foreign_users, users};
use crate::failure::Failure;
use crate::volume::device::system_error;
use crate::volume::exclusive::open::{Claim, ClaimResult};
use outrider_core::format::super_block::Super;
use outrider_hosted::platform::clock::Polling;
use outrider_hosted::sys::bundle::Fd;
use outrider_hosted::sys::host::exclusive_open_name;
use outrider_hosted::sys::log;
use outrider_hosted::sys::saved;
use outrider_hosted::sys::waiting::Waiting;
use outrider_util::command;
use rustix::fs::{FlockOperation, OFlags};
use rustix::io::Errno;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::time::Duration;

/// How long a block device may be busy before it counts as in use. Probing programs hold a device
/// briefly: udev does after every close of a writable descriptor, so after each of our commands.
const BUSY_TIMEOUT: Duration = Duration::from_secs(5);
/// Retry interval for a busy device.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// A device that is shared with the volume's other processes until this process exits.
pub(crate) struct Held {
    lock: File,
    claim: Option<Claim>,
}

impl Held {
    /// Whether the path still leads to this device or file.
    pub(crate) fn is_at(&self, path: &Path) -> bool {
        let identify = |found: io::Result<std::fs::Metadata>| {
            let found = found.ok()?;
            Some(if found.is_file() {
                (found.dev(), Some(found.ino()))
            } else {
                (found.rdev(), None)
            })
        };
        identify(path.metadata()).is_some_and(|it| Some(it) == identify(self.lock.metadata()))
    }

    /// Copies its descriptors for a reload.
    pub(crate) fn save(&self) -> io::Result<saved::Held> {
        let claim = self.claim.as_ref().map(|claim| Fd::copy(claim.listener())).transpose()?;
        Ok(saved::Held { device: Fd::copy(&self.lock)?, claim })
    }

    /// Takes over the share of the previous program.
    pub(crate) fn restore(saved: saved::Held) -> io::Result<Held> {
        let lock = File::from(saved.device.0);
        let claim = saved.claim.map(|Fd(socket)| Claim::of(lock.try_clone()?, socket.into()));
        Ok(Held { claim: claim.transpose()?, lock })
    }
}

/// Shares a device with the volume's other processes on this host, so that it cannot be
/// reformatted.
pub(crate) fn hold(path: &Path, volume: &Super) -> Result<Held, Failure> {
    let claim = match device_number(path) {
        Some(device) => claim(path, volume, device)?,
        None => None,
    };
    let file = match &claim {
        Some(claim) => claim.device().try_clone(),
        None => File::open(path),
    };
    let file = file.map_err(|error| system_error(path, "open", &error))?;
    lock(path, &file, FlockOperation::NonBlockingLockShared)?;
    Ok(Held { lock: file, claim })
}

/// Joins or creates the exclusive open of a block device. Returns `None` if the device is one path
/// of a multipath device, which the kernel already holds, or if its only holders are outrider
/// processes or invisible ones: a container has its own socket namespace.
fn claim(path: &Path, volume: &Super, device: u64) -> Result<Option<Claim>, Failure> {
    let name = exclusive_open_name(volume, device);
    let _waiting = Waiting::on(format!("another program to release {}", path.display()));
    let polling = Polling::start(BUSY_TIMEOUT, RETRY_INTERVAL);
    loop {
        let tried =
            Claim::try_take(path, &name).map_err(|error| system_error(path, "open", &error))?;
        match tried {
            ClaimResult::Taken(claim) => return Ok(Some(claim)),
            ClaimResult::Refused => {
                if let Some(whole) = System::default().multipath(device) {
                    let (part, whole) = (path.display(), whole.display());
                    log::notice(&format!(
                        "{part} is one path of {whole}; specify that device to use all paths"
                    ));
                    return Ok(None);
                }
                let is_over = !polling.pause();
                if is_over && has_foreign_users(path) {
                    return Err(in_use(path));
                }
                if is_over {
                    log::notice(&format!(
                        "{} is held by another container, network namespace or user, not by this \
                         process: other programs can open it once those exit",
                        path.display()
                    ));
                    return Ok(None);
                }
            }
            ClaimResult::Retry if !polling.pause() => {
                let (name, holders) = (path.display(), users(path));
                let holders = holders.unwrap_or_else(|| "another user's process".to_owned());
                return Err(Failure::new(format!(
                    "{name} is held by processes on this host that do not respond ({holders}); if \
                     they are paused, resume or kill them"
                )));
            }
            ClaimResult::Retry => {}
        }
    }
}

/// Rejects a read-only device. Opening one for writing would succeed.
pub(crate) fn check_writable(path: &Path, instead: &str) -> Result<(), Failure> {
    match device_number(path).filter(|device| System::default().is_read_only(*device)) {
        None => Ok(()),
        Some(_) => {
            let name = path.display();
            Err(Failure::new(format!(
                "{name} is read-only; {instead}make it writable, with {set} or where it is \
                 exported",
                set = command!("blockdev --setrw {}", path)
            )))
        }
    }
}

/// Opens a device exclusively for writing. With `create`, creates the file.
pub(crate) fn open_exclusive(path: &Path, create: bool) -> Result<File, Failure> {
    check_writable(path, "")?;
    let mut options = OpenOptions::new();
    options.read(true).write(true);
    if device_number(path).is_some() {
        options.custom_flags(OFlags::EXCL.bits().cast_signed());
    } else {
        // A user that can read the file has all its data and the cluster key, and can lock it.
        options.create_new(create).mode(0o600);
    }
    let file = when_free(path, "open", Errno::BUSY, || options.open(path))?;
    // Lock this descriptor: closing and reopening would trigger another udev probe.
    lock(path, &file, FlockOperation::NonBlockingLockExclusive)?;
    Ok(file)
}

fn lock(path: &Path, file: &File, how: FlockOperation) -> Result<(), Failure> {
    when_free(path, "lock", Errno::WOULDBLOCK, || Ok(rustix::fs::flock(file, how)?))
}

/// Retries `act` while it fails with `taken`. An image file gets no retries.
fn when_free<T>(
    path: &Path,
    doing: &str,
    taken: Errno,
    act: impl Fn() -> io::Result<T>,
) -> Result<T, Failure> {
    let timeout = if device_number(path).is_some() { BUSY_TIMEOUT } else { Duration::ZERO };
    let _waiting = Waiting::on(format!("another program to release {}", path.display()));
    let polling = Polling::start(timeout, RETRY_INTERVAL);
    loop {
        match act() {
            Err(error) if error.raw_os_error() != Some(taken.raw_os_error()) => {
                return Err(system_error(path, doing, &error));
            }
            Err(_) if polling.pause() => {}
            Err(_) => return Err(in_use(path)),
            Ok(done) => return Ok(done),
        }
    }
}

fn in_use(path: &Path) -> Failure {
    let name = path.display();
    Failure::new(match users(path) {
        Some(holders) => format!("{name} is in use by {holders}; stop what uses it first"),
        None => format!("{name} is in use; stop what uses it first"),
    })
}
