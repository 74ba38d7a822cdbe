//! A device with reservations, over all its paths.
//!
//! # Invariants
//!
//! * The paths are looked up for each command, because they come and go.
//! * A path that is down is skipped. It keeps the host's key, or has none.
//! * A command that changes the state goes only to paths that have just answered, and is awaited
//!   until it ends. The wait for any other is [bounded](super::path_threads).

use super::command::{Command, Error, Port, Reservation, warn_not_persistent};
use super::path_threads::PathThreads;
use super::paths::{self, DevicePath, Protocol};
use super::state::State;
use super::{nvme, scsi};
use crate::platform::disk::{Access, open_file};
use crate::platform::layers::{encrypted_offset, encrypts_a_part};
use crate::sync::unpoisoned;
use outrider_core::format::wire::message::ReservationKey;
use outrider_hal::{BLOCK_BYTES, Block, BlockNo};
use rustix::fs::{OFlags, major, minor};
use rustix::io::Errno;
use std::fs::File;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, RwLock};

/// How often paths that disagree are read, while other hosts keep changing the state.
const READS_MAX: u32 = 16;

/// Each command of this process that is in flight holds a read lock.
static COMMANDS: RwLock<()> = RwLock::new(());

/// Opens a path for commands.
pub(super) type Opener = Arc<dyn Fn(&DevicePath) -> Result<Box<dyn Port>, Error> + Send + Sync>;

/// The names of the working paths, by what a write through each has met.
#[derive(Debug, Default)]
pub struct WriteTest {
    /// The device accepted it.
    pub accepted: Vec<String>,
    /// The device refused it with a reservation conflict.
    pub refused: Vec<String>,
    /// None was tried, because a read fails too, as on a standby path.
    pub skipped: Vec<String>,
}

/// A SCSI or NVMe device, or a multipath map of such devices. It may be encrypted.
pub struct Device {
    /// Its directory in sysfs.
    dir: PathBuf,
    open: Opener,
    threads: PathThreads,
    /// The paths, and the number of this host's registrations, when all were last verified.
    verified: Option<(Vec<DevicePath>, usize)>,
    /// All paths that were up answered and agreed when the registration was last checked.
    pub(super) was_uniform: bool,
}

impl Device {
    /// Finds the device at `path`. Sends no command, so the device may still reject them.
    pub fn find(path: &Path) -> Result<Device, Error> {
        let node = path.metadata()?;
        if !node.file_type().is_block_device() {
            return Err(Error::Unsupported("it is a file".to_owned()));
        }
        Device::at(Path::new("/sys/dev/block").join(number(node.rdev())), Arc::new(open_port))
    }

    pub(super) fn at(dir: PathBuf, open: Opener) -> Result<Device, Error> {
        paths::find(&dir)?;
        Ok(Device {
            dir,
            open,
            threads: PathThreads::default(),
            verified: None,
            was_uniform: false,
        })
    }

    /// Fails if a reservation would cover more than this device, because of its encryption.
    ///
    /// Only a new reservation may depend on this. It also fails between the growth of a disk and
    /// that of its encryption, and a host must keep its registration during that time.
    pub fn check_whole(&self) -> Result<(), Error> {
        if encrypts_a_part(&self.dir) {
            let why =
                "it is plain dm-crypt on a part of a disk, and a reservation covers all of it";
            return Err(Error::Unsupported(why.to_owned()));
        }
        Ok(())
    }

    /// The name and protocol of each path, and whether it is up.
    pub fn paths(&self) -> Result<Vec<(String, Protocol, bool)>, Error> {
        let describe = |path: &DevicePath| (path.name().to_owned(), path.protocol, path.is_up);
        Ok(paths::find(&self.dir)?.iter().map(describe).collect())
    }

    fn paths_up(&self) -> Result<Vec<DevicePath>, Error> {
        Ok(paths::find(&self.dir)?.into_iter().filter(|path| path.is_up).collect())
    }

    /// Runs `act`, which must be harmless however late, on all these paths at once.
    fn ask<T: Send + 'static>(
        &self,
        paths: &[DevicePath],
        act: impl Fn(&dyn Port) -> Result<T, Error> + Send + Sync + 'static,
    ) -> Vec<Result<T, Error>> {
        let open = Arc::clone(&self.open);
        self.threads.run(paths, move |path| on_path(&open, path, &act))
    }

    /// Executes the command on one path after another, as the results are taken.
    fn execute(&self, state: &State, command: Command) -> impl Iterator<Item = Result<(), Error>> {
        let execute = move |path| on_path(&self.open, &path, |port| port.execute(command));
        state.paths().into_iter().map(execute)
    }

    /// Reads the reservation and the keys on every working path.
    ///
    /// The paths are not read in one instant, so a difference is read again until it is stable.
    pub fn state(&self) -> Result<State, Error> {
        let read = || {
            let paths = self.paths_up()?;
            let answers = self.ask(&paths, |port| port.report());
            // A path may have gone down meanwhile.
            let up = self.paths_up()?;
            State::new(paths.into_iter().zip(answers).filter(|(path, _)| up.contains(path)))
        };
        let mut state = read()?;
        for _ in 1..READS_MAX {
            if state.is_uniform() || std::mem::replace(&mut state, read()?) == state {
                break;
            }
        }
        Ok(state)
    }

    /// Whether the device keeps its state through a power loss.
    pub fn persists(&self) -> Result<bool, Error> {
        any_success(self.ask(&self.paths_up()?, |port| port.persists()))
    }

    /// Logs, once, if the device says that it does not. Not all devices can tell.
    pub fn warn_unless_persistent(&self) {
        if self.persists() == Ok(false) {
            warn_not_persistent();
        }
    }

    /// Whether every working path is registered with `key`. Unless that `is_doubted`, the state is
    /// enough while the paths and the number of registrations stay the same.
    pub fn is_registered(&mut self, key: ReservationKey, is_doubted: bool) -> Result<bool, Error> {
        let (state, verified) = (self.state()?, self.verified.take());
        self.was_uniform = state.check().is_ok();
        if !state.lists(key) {
            return Ok(false);
        }
        let found = (state.paths(), state.keys().into_iter().filter(|it| *it == key).count());
        if verified.is_some_and(|verified| verified == found) && !is_doubted {
            self.verified = Some(found);
            return Ok(true);
        }
        let verify = Command::Verify { key: key.number() };
        let results = self.ask(&found.0, move |port| port.execute(verify));
        if results.contains(&Err(Error::Conflict)) {
            return Ok(false);
        }
        self.verified = results.iter().all(Result::is_ok).then_some(found);
        any_success(results).map(|()| true)
    }

    /// Registers every working path. Only [`LinuxHost`](super::LinuxHost) knows when that is safe.
    pub(super) fn register(&mut self, key: ReservationKey) -> Result<(), Error> {
        self.verified = None;
        let register = Command::Register { key: key.number() };
        let results: Vec<_> = self.execute(&self.state()?, register).collect();
        if results.contains(&Err(Error::Full)) {
            return Err(Error::Full);
        }
        any_success(results).inspect(|()| self.warn_unless_persistent())
    }

    /// Reserves the device for all registrants, unless a path shows it reserved. The command goes
    /// to one path, so paths with separate states disagree afterwards.
    pub fn reserve(&self, key: ReservationKey) -> Result<(), Error> {
        let state = self.state()?;
        let is_reserved = |state: State| state.reservation() == Reservation::AllRegistrants;
        match state.reservation() {
            Reservation::AllRegistrants => Ok(()),
            Reservation::None => {
                match any_success(self.execute(&state, Command::Reserve { key: key.number() })) {
                    // Another registrant was faster, which Linux's NVMe target reports so.
                    Err(Error::Conflict) if is_reserved(self.state()?) => Ok(()),
                    result => result,
                }
            }
            Reservation::Other(kind) => {
                Err(Error::Failed(format!("another program holds a reservation of type {kind}")))
            }
        }
    }

    /// Removes the registrations of `victim`. Returns false unless every path of `state`, which was
    /// just read, lists it. The abort is left out where [it cannot be sent](State::check_abort).
    pub fn preempt(
        &self,
        state: &State,
        key: ReservationKey,
        victim: ReservationKey,
        aborts: bool,
    ) -> Result<bool, Error> {
        if !state.lists(victim) {
            return Ok(false);
        }
        let aborts = aborts && state.check_abort().is_ok();
        let command = Command::Preempt { key: key.number(), victim: victim.number(), aborts };
        any_success(self.execute(state, command)).map(|()| true)
    }

    /// Removes the reservation and all registrations, also from paths with separate states. This
    /// host must be registered.
    pub fn clear(&self, key: ReservationKey) -> Result<(), Error> {
        let clear = Command::Clear { key: key.number() };
        any_success(self.execute(&self.state()?, clear))?;
        let rest = self.state()?;
        if rest.is_uniform() {
            return Ok(());
        }
        // The paths whose state is already cleared refuse, each target with another error.
        let errors: Vec<_> = self.execute(&rest, clear).filter_map(Result::err).collect();
        match errors.into_iter().next() {
            Some(error) if self.state()?.reservation() != Reservation::None => Err(error),
            Some(_) | None => Ok(()),
        }
    }

    /// Rewrites a block with its own contents, on each working path. No node may use the block.
    pub fn test_writes(&self, blkno: BlockNo) -> Result<WriteTest, Error> {
        let (paths, mut test) = (self.paths_up()?, WriteTest::default());
        let at = encrypted_offset(&self.dir)? + blkno.0 * BLOCK_BYTES as u64;
        let results = self.threads.run(&paths, move |path| rewrite(path, at));
        let is_any_accepted = results.contains(&Ok(()));
        for (path, result) in paths.iter().zip(results) {
            let names = match result {
                Ok(()) => &mut test.accepted,
                Err(Error::Conflict) => &mut test.refused,
                Err(Error::Unavailable) => &mut test.skipped,
                // That one path has accepted the write matters more than another's failure.
                Err(_) if is_any_accepted => continue,
                Err(error) => return Err(error),
            };
            names.push(path.name().to_owned());
        }
        Ok(test)
    }
}

/// Opens a path and runs `act` on it, when commands are not paused.
fn on_path<T>(
    open: &Opener,
    path: &DevicePath,
    act: impl Fn(&dyn Port) -> Result<T, Error>,
) -> Result<T, Error> {
    let _in_flight = unpoisoned(COMMANDS.read());
    act(&*open(path)?)
}

/// Keeps this process from sending reservation commands, until the result is dropped. Returns
/// `None` if one is in flight. execve(2) would wait for it, for as long as its path hangs.
#[must_use]
pub fn pause_commands() -> Option<impl Sized> {
    COMMANDS.try_write().ok()
}

/// Reads the block at this byte of a path, and writes it back.
fn rewrite(path: &DevicePath, at: u64) -> Result<(), Error> {
    let mut block = Box::new(Block::ZERO);
    let file = checked(path, open_file(&node(path), Access::ReadWrite)?)?;
    file.read_exact_at(&mut block.0, at).map_err(|_| Error::Unavailable)?;
    file.write_all_at(&block.0, at).map_err(|error| match Errno::from_io_error(&error) {
        Some(Errno::BADE) => Error::Conflict,
        _ => error.into(),
    })
}

/// The first success, after which no result is taken; otherwise the first error.
fn any_success<T>(results: impl IntoIterator<Item = Result<T, Error>>) -> Result<T, Error> {
    let mut first = None;
    for result in results {
        match result {
            Ok(value) => return Ok(value),
            Err(error) => first = first.or(Some(error)),
        }
    }
    Err(first.unwrap_or(Error::Unavailable))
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
