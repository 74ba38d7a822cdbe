//! A device with reservations, over all its paths.
//!
//! # Invariants
//!
//! * The paths are looked up for each command, because they come and go.
//! * A path that is down is skipped. It keeps the host's key, or has none.
//! * A preempt counts only if the key was listed before it, and the device reported success.

use super::command::{Command, Error, Port, Reservation};
use super::paths::{self, DevicePath, Protocol};
use super::{nvme, scsi};
use crate::platform::disk::{Access, open_file};
use outrider_core::format::wire::message::ReservationKey;
use outrider_hal::{BLOCK_BYTES, Block, BlockNo};
use rustix::fs::{OFlags, major, minor};
use rustix::io::Errno;
use std::fs::File;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// Opens a path for commands.
pub(super) type Opener = Box<dyn Fn(&DevicePath) -> Result<Box<dyn Port>, Error> + Send>;

/// A SCSI or NVMe device, or a multipath map of such devices.
pub struct Device {
    /// Its directory in sysfs.
    dir: PathBuf,
    open: Opener,
    /// The paths, and the number of this host's registrations, when all were last verified.
    verified: Option<(Vec<DevicePath>, usize)>,
}

impl Device {
    /// Finds the device at `path`. Sends no command, so the device may still reject them.
    pub fn find(path: &Path) -> Result<Device, Error> {
        let node = path.metadata()?;
        if !node.file_type().is_block_device() {
            return Err(Error::Unsupported("it is a file".to_owned()));
        }
        Device::at(Path::new("/sys/dev/block").join(number(node.rdev())), Box::new(open_port))
    }

    pub(super) fn at(dir: PathBuf, open: Opener) -> Result<Device, Error> {
        paths::find(&dir)?;
        Ok(Device { dir, open, verified: None })
    }

    /// The name and protocol of each path, and whether it is up.
    pub fn paths(&self) -> Result<Vec<(String, Protocol, bool)>, Error> {
        let describe = |path: &DevicePath| (path.name().to_owned(), path.protocol, path.is_up);
        Ok(paths::find(&self.dir)?.iter().map(describe).collect())
    }

    fn paths_up(&self) -> Result<Vec<DevicePath>, Error> {
        Ok(paths::find(&self.dir)?.into_iter().filter(|path| path.is_up).collect())
    }

    /// Runs `act` on one path after another, until it succeeds.
    fn on_any<T>(&self, act: impl Fn(&dyn Port) -> Result<T, Error>) -> Result<T, Error> {
        let mut result = Err(no_path());
        for path in self.paths_up()? {
            result = (self.open)(&path).and_then(|port| act(&*port));
            if result.is_ok() {
                break;
            }
        }
        result
    }

    fn on_each(&self, paths: &[DevicePath], command: Command) -> Vec<Result<(), Error>> {
        paths.iter().map(|path| (self.open)(path)?.execute(command)).collect()
    }

    /// The key of each registration. A host has one for each path, or for each host identifier.
    pub fn keys(&self) -> Result<Vec<ReservationKey>, Error> {
        Ok(self.on_any(|port| port.keys())?.into_iter().filter_map(ReservationKey::new).collect())
    }

    /// The reservation.
    pub fn reservation(&self) -> Result<Reservation, Error> {
        self.on_any(|port| port.reservation())
    }

    /// Whether every working path is registered with `key`. Unless that `is_doubted`, one command
    /// is enough while the paths and the number of registrations stay the same.
    pub fn is_registered(&mut self, key: ReservationKey, is_doubted: bool) -> Result<bool, Error> {
        let listed = self.keys()?.into_iter().filter(|listed| *listed == key).count();
        let found = (self.paths_up()?, listed);
        if self.verified.take().is_some_and(|verified| verified == found) && !is_doubted {
            self.verified = Some(found);
            return Ok(true);
        }
        if listed == 0 {
            return Ok(false);
        }
        let results = self.on_each(&found.0, Command::Verify { key: key.number() });
        if results.contains(&Err(Error::Conflict)) {
            return Ok(false);
        }
        self.verified = results.iter().all(Result::is_ok).then_some(found);
        any_success(results).map(|()| true)
    }

    /// Registers every working path. Only [`LinuxHost`](super::LinuxHost) knows when that is safe.
    pub(super) fn register(&mut self, key: ReservationKey) -> Result<(), Error> {
        self.verified = None;
        any_success(self.on_each(&self.paths_up()?, Command::Register { key: key.number() }))
    }

    /// Reserves the device for all registrants, unless it is.
    pub fn reserve(&self, key: ReservationKey) -> Result<(), Error> {
        match self.reservation()? {
            Reservation::AllRegistrants => Ok(()),
            Reservation::None => {
                match self.on_any(|port| port.execute(Command::Reserve { key: key.number() })) {
                    // Another registrant was faster, which Linux's NVMe target reports so.
                    Err(Error::Conflict) if self.reservation()? == Reservation::AllRegistrants => {
                        Ok(())
                    }
                    result => result,
                }
            }
            Reservation::Other(kind) => {
                Err(Error::Failed(format!("another program holds a reservation of type {kind}")))
            }
        }
    }

    /// Removes the registrations of `victim`. Returns false if it has none.
    pub fn preempt(
        &self,
        key: ReservationKey,
        victim: ReservationKey,
        aborts: bool,
    ) -> Result<bool, Error> {
        if !self.keys()?.contains(&victim) {
            return Ok(false);
        }
        let command = Command::Preempt { key: key.number(), victim: victim.number(), aborts };
        self.on_any(|port| port.execute(command)).map(|()| true)
    }

    /// Removes the reservation and all registrations. This host must be registered.
    pub fn clear(&self, key: ReservationKey) -> Result<(), Error> {
        self.on_any(|port| port.execute(Command::Clear { key: key.number() }))
    }

    /// Rewrites a block with its own contents, on each working path. Returns the paths on which the
    /// device accepted that. No node may use the block.
    pub fn writable_paths(&self, blkno: BlockNo) -> Result<Vec<String>, Error> {
        let (mut block, at) = (Box::new(Block::ZERO), blkno.0 * BLOCK_BYTES as u64);
        let mut writable = Vec::new();
        for path in self.paths_up()? {
            let file = checked(&path, open_file(&node(&path), Access::ReadWrite)?)?;
            file.read_exact_at(&mut block.0, at)?;
            match file.write_all_at(&block.0, at) {
                Ok(()) => writable.push(path.name().to_owned()),
                Err(error) if Errno::from_io_error(&error) == Some(Errno::BADE) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(writable)
    }
}

fn no_path() -> Error {
    Error::Failed("no path to the device is up".to_owned())
}

/// Success if one of the results is one; otherwise the first error.
fn any_success(results: Vec<Result<(), Error>>) -> Result<(), Error> {
    results.into_iter().min_by_key(Result::is_err).unwrap_or_else(|| Err(no_path()))
}

fn number(device: u64) -> String {
    format!("{}:{}", major(device), minor(device))
}

fn node(path: &DevicePath) -> PathBuf {
    Path::new("/dev").join(path.name())
}

/// The file, if it is the path's device. In a container the name may belong to another.
fn checked(path: &DevicePath, file: File) -> Result<File, Error> {
    let found = file.metadata()?;
    match found.file_type().is_block_device() && path.number() == Some(number(found.rdev())) {
        true => Ok(file),
        false => Err(Error::Failed(format!("/dev/{0} is not the kernel's {0}", path.name()))),
    }
}

/// Opens a path read-only: closing a writable descriptor would make udev probe the device.
fn open_port(path: &DevicePath) -> Result<Box<dyn Port>, Error> {
    let flags = OFlags::NONBLOCK.bits().cast_signed();
    let file = File::options().read(true).custom_flags(flags).open(node(path));
    let file = file.map_err(|it| format!("cannot open /dev/{}: {}", path.name(), Error::from(it)));
    let file = checked(path, file.map_err(Error::Failed)?)?;
    Ok(match path.protocol {
        Protocol::Scsi => Box::new(scsi::Disk(file)),
        Protocol::Nvme => Box::new(nvme::Namespace(file)),
    })
}
