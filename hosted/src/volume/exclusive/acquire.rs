//! Having a device or file: together with the others that use its volume, or alone.
//!
//! # Invariants
//!
//! * Who makes a volume, or configures it anew, has the device alone. Servers and mounts have it
//!   together, and a block device so that other programs are refused as well: see
//!   [`crate::volume::exclusive::open`].
//! * Either kind is locked too, by flock(2), which is all there is for a file.
//!
//! What this module deliberately doesn't know: other hosts, and what the device is used for.

use super::holders::{System, has_strangers, number, users};
use crate::failure::Failure;
use crate::volume::device::system;
use crate::volume::exclusive::open::{Claim, Tried};
use outrider_core::format::super_block::Super;
use outrider_hal::Clock;
use outrider_hosted::platform::clock::BootClock;
use outrider_hosted::sys::host::claim_name;
use outrider_hosted::sys::report::tell;
use rustix::fs::{FlockOperation, OFlags};
use rustix::io::Errno;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;

/// How long a block device may be somebody else's before it counts as in use. Whoever looks at
/// devices takes one for a moment: udev does whenever one was closed that was open for writing, and
/// so after each of our own commands.
const GLANCE: Duration = Duration::from_secs(5);
/// How often it is tried again.
const PAUSE: Duration = Duration::from_millis(20);

/// A device that is held together with others, until the process ends.
pub(crate) struct Held {
    _lock: File,
    _claim: Option<Claim>,
}

/// Holds a device together with the others on this host that use its volume: nobody makes another
/// volume on it meanwhile, or anything else.
pub(crate) fn hold(path: &Path, volume: &Super) -> Result<Held, Failure> {
    let claim = match number(path) {
        Some(device) => claim(path, volume, device)?,
        None => None,
    };
    let file = match &claim {
        Some(claim) => claim.device().try_clone(),
        None => File::open(path),
    };
    let file = file.map_err(|error| system(path, "open", &error))?;
    lock(path, &file, FlockOperation::NonBlockingLockShared)?;
    Ok(Held { _lock: file, _claim: claim })
}

/// A part in a block device. None if that is one path of several to the same, all of which the
/// system holds already, or if only processes of this program hold it, or some that can't be seen:
/// containers have names of their own.
fn claim(path: &Path, volume: &Super, device: u64) -> Result<Option<Claim>, Failure> {
    let name = claim_name(volume, device);
    let until = BootClock.now().plus(GLANCE);
    loop {
        let tried = Claim::try_take(path, &name).map_err(|error| system(path, "open", &error))?;
        let is_over = BootClock.now() >= until;
        match tried {
            Tried::Taken(claim) => return Ok(Some(claim)),
            Tried::Refused => {
                if let Some(whole) = System::default().multipath(device) {
                    let (part, whole) = (path.display(), whole.display());
                    tell(&format!("{part} is one path of {whole}; name that, to have them all"));
                    return Ok(None);
                }
                if is_over && has_strangers(path) {
                    return Err(in_use(path));
                }
                if is_over {
                    tell(&format!(
                        "{} is held by another container, network namespace or user, and not for \
                         this process: other programs may take it when those end",
                        path.display()
                    ));
                    return Ok(None);
                }
            }
            Tried::Again if is_over => {
                let (name, who) = (path.display(), users(path));
                let who = who.unwrap_or_else(|| "another user's process".to_owned());
                return Err(Failure::new(format!(
                    "{name} is shared by those who use it on this host, and none answers ({who}); \
                     are they stopped? Let them go on, or end them"
                )));
            }
            Tried::Again => {}
        }
        std::thread::sleep(PAUSE);
    }
}

/// Refuses a device that is read-only: it can be opened for writing all the same.
pub(crate) fn check_writable(path: &Path, instead: &str) -> Result<(), Failure> {
    match number(path).filter(|device| System::default().is_read_only(*device)) {
        None => Ok(()),
        Some(_) => {
            let name = path.display();
            Err(Failure::new(format!(
                "{name} is read-only; {instead}make it writable, with blockdev --setrw {name} or \
                 where it is exported"
            )))
        }
    }
}

/// Opens a device for writing, and for nobody else. The file is made if `create` says so.
pub(crate) fn open_alone(path: &Path, create: bool) -> Result<File, Failure> {
    check_writable(path, "")?;
    let mut options = OpenOptions::new();
    options.read(true).write(true);
    if number(path).is_some() {
        options.custom_flags(OFlags::EXCL.bits().cast_signed());
    } else {
        // A user who can read the file has all its data and the cluster key, and can lock it.
        options.create_new(create).mode(0o600);
    }
    let file = when_free(path, "open", Errno::BUSY, || options.open(path))?;
    // Closed and opened again it would be looked at again.
    lock(path, &file, FlockOperation::NonBlockingLockExclusive)?;
    Ok(file)
}

fn lock(path: &Path, file: &File, how: FlockOperation) -> Result<(), Failure> {
    when_free(path, "lock", Errno::WOULDBLOCK, || Ok(rustix::fs::flock(file, how)?))
}

/// Does what fails with `taken` while somebody else has the device. A file is never waited for.
fn when_free<T>(
    path: &Path,
    doing: &str,
    taken: Errno,
    act: impl Fn() -> io::Result<T>,
) -> Result<T, Failure> {
    let patience = if number(path).is_some() { GLANCE } else { Duration::ZERO };
    let until = BootClock.now().plus(patience);
    loop {
        match act() {
            Err(error) if error.raw_os_error() != Some(taken.raw_os_error()) => {
                return Err(system(path, doing, &error));
            }
            Err(_) if BootClock.now() >= until => return Err(in_use(path)),
            Err(_) => std::thread::sleep(PAUSE),
            Ok(done) => return Ok(done),
        }
    }
}

fn in_use(path: &Path) -> Failure {
    let name = path.display();
    Failure::new(match users(path) {
        Some(who) => format!("{name} is in use by {who}; stop what uses it first"),
        None => format!("{name} is in use; stop what uses it first"),
    })
}
