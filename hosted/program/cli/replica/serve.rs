//! `outrider replica serve`.
//!
//! This is the far end of the pipe of `sync` and `verify`. It gives the protocol's [`Server`] the
//! device of a volume that may be in use, and its snapshots. See `docs/protect/replicas.md`.
//!
//! # Invariants
//!
//! * The device is opened read-only, and not locked. The replica's last listing shows whether a
//!   snapshot still existed after its blocks were read.
//! * Failures are answers, so that the replica records them.

use super::command::PIPE_BYTES;
use crate::admin::bad_data::BadData;
use crate::admin::connection::Target;
use crate::admin::snapshots::{for_replica, now_s};
use crate::admin::{incidents, replica_reports};
use crate::cli::freeze::parse_timeout;
use crate::failure::Failure;
use crate::volume::device::DeviceReader;
use crate::volume::device::direct::DirectDevice;
use crate::volume::metadata::reader::Volume;
use crate::volume::offline::replica::find_unless_volume;
use clap::Args;
use outrider_core::format::bad_data::BadRange;
use outrider_core::format::health_block::{KnownReplica, ReplicaProgress};
use outrider_core::format::incident::IncidentList;
use outrider_core::format::replica::{REPLICA_NAME_BYTES_MAX, is_replica_name};
use outrider_core::format::snapshots::{Snapshot, SnapshotName};
use outrider_direct::replica::{Listing, Report, Served, Server, SourceAdmin};
use outrider_direct::{Device, Retrying};
use outrider_hosted::platform::disk::Access;
use outrider_hosted::sys::log;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::pipe::fcntl_setpipe_size;
use std::fs::File;
use std::io::{self, BufReader, ErrorKind, IsTerminal, Read, Write};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

/// The attempts to read the snapshots, whose nodes a busy leader may overwrite meanwhile.
const LIST_TRIES: usize = 5;

/// Serve a replica on standard input and output.
///
/// This is what the COMMAND of sync and verify runs, on a host of the source. It suits a forced
/// command of ssh, whose key can then read all data on the device, including deleted files. It can
/// report the replica's state, and name bad data, which this command confirms by its own read. It
/// can change no goal of the policy, and accept no incident.
///
/// The volume keeps a private snapshot for the replica, replica-NAME-..., until the next update has
/// ended. That has a hold. The volume remembers the replica and the time of its last update, until
/// outrider replica retire. A replica or a demoted volume can be served too. It offers its newest
/// state, for a single copy or the end of a move: such a copy cannot follow it.
#[derive(Debug, Args)]
pub(super) struct Options {
    /// A path in a mount, or the block device or image file.
    pub(super) path: PathBuf,
    /// The replica's name. Each replica of a volume needs its own.
    #[arg(long, default_value = "main", value_parser = parse_name)]
    name: String,
    /// The longest pause of the writers in each attempt to create a snapshot.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_timeout)]
    timeout: u32,
}

pub(super) fn parse_name(text: &str) -> Result<String, String> {
    let wrong = || format!("give up to {REPLICA_NAME_BYTES_MAX} letters, digits, - and _");
    is_replica_name(text).then(|| text.to_owned()).ok_or_else(wrong)
}

pub(super) fn run(options: &Options) -> Result<(), Failure> {
    if io::stdin().is_terminal() || io::stdout().is_terminal() {
        return Err(Failure::new(
            "this command talks to outrider replica sync, not to a terminal; with ssh, add -T",
        ));
    }

    let own = |fd: &dyn AsFd| fd.as_fd().try_clone_to_owned().map(|copy| Stream(copy.into()));
    let streams = own(&io::stdin()).and_then(|input| Ok((input, own(&io::stdout())?)));
    let (input, mut output) =
        streams.map_err(|error| Failure::new(format!("cannot serve: {error}")))?;
    // It may be no pipe, and a smaller one is only slower.
    let _ = fcntl_setpipe_size(&output.0, PIPE_BYTES);

    let mut input = BufReader::new(input);
    let mut server = Server::new(&options.name);
    let mut source = Source { options, device: None };
    let failed =
        |error| Failure::new(format!("cannot serve the replica {}: {error}", options.name));
    while server.serve_one(&mut source, &mut input, &mut output).map_err(failed)? {}
    Ok(())
}

/// A standard stream without a buffer. It waits even if the caller has left it non-blocking.
struct Stream(File);

impl Stream {
    fn when<T>(&self, ready: PollFlags, mut act: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        loop {
            match act() {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    poll(&mut [PollFd::new(&self.0, ready)], None)?;
                }
                done => return done,
            }
        }
    }
}

impl Read for Stream {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        self.when(PollFlags::IN, || (&self.0).read(bytes))
    }
}

impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.when(PollFlags::OUT, || (&self.0).write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct Source<'a> {
    options: &'a Options,
    /// The device as of the last listing, since the volume may have grown.
    device: Option<Retrying<DirectDevice>>,
}

impl Source<'_> {
    fn note(&self, progress: ReplicaProgress, time_s: i64) -> Result<(), String> {
        let news = KnownReplica::new(&self.options.name, progress, time_s);
        let volume = device_of(&self.options.path).and_then(|device| Volume::open(&device));
        let noted = volume
            .and_then(|volume| incidents::note_replica(&volume.device, &volume.super_block, &news));
        noted.map_err(|failure| failure.what)
    }
}

/// What the unlocked volume or replica on a device has now.
fn listing(device: &Path) -> Result<Listing, Failure> {
    if let Some(replica) = find_unless_volume(device)? {
        return Ok(replica.listing);
    }
    let read = || {
        let device = DeviceReader::open_with_retries(device)?;
        let volume = Volume { super_block: device.volume_to_use()?, device };
        let root = volume.confirmed_root()?;
        // Read after the root, these settings have all that its snapshots need.
        let newest = volume.device.volume_to_use()?;
        Ok(Listing::of_volume(&newest, &root, volume.snapshots(&root)?))
    };

    for _ in 1..LIST_TRIES {
        if let Ok(listing) = read() {
            return Ok(listing);
        }
    }
    read()
}

/// The device of the volume or the replica that `path` means.
fn served_device(path: &Path) -> Result<PathBuf, Failure> {
    // An image file may itself lie on a volume.
    let is_replica = path.is_file() && find_unless_volume(path).is_ok_and(|found| found.is_some());
    if is_replica { Ok(path.to_owned()) } else { device_of(path) }
}

/// The device of the volume that `path` means.
fn device_of(path: &Path) -> Result<PathBuf, Failure> {
    let target = Target::find(path)?;
    let is_image = || DeviceReader::open(path).and_then(|image| image.volume_or_spare()).is_ok();
    if target.mounted.is_some() && path.is_file() && is_image() {
        return Err(Failure::new(format!(
            "{} is the image of one volume, and a file of another; specify a directory in a mount \
             of the one that you mean",
            path.display()
        )));
    }
    Ok(target.device)
}

impl Served for Source<'_> {
    fn list(&mut self) -> Result<Listing, String> {
        let open = |path: &Path| {
            let device = served_device(path)?;
            let listing = listing(&device)?;
            Ok((DirectDevice::open(&device, listing.volume(), Access::ReadOnly)?, listing))
        };
        let (device, listing) =
            open(&self.options.path).map_err(|failure: Failure| failure.what)?;
        self.device = Some(Retrying::new(device));
        Ok(listing)
    }

    fn admin(&mut self) -> Result<SourceAdmin, String> {
        let read = |device: PathBuf| match find_unless_volume(&device)? {
            Some(replica) => Ok(replica.state.admin()),
            None => Volume::open(&device)?.admin_state().map(SourceAdmin::from),
        };
        served_device(&self.options.path).and_then(read).map_err(|failure| failure.what)
    }

    fn incidents(&mut self) -> Result<IncidentList, String> {
        let read = |device: PathBuf| match find_unless_volume(&device)? {
            Some(replica) => Ok(*replica.state.losses()),
            None => incidents::read(&Volume::open(&device)?).map(|health| health.incidents),
        };
        served_device(&self.options.path).and_then(read).map_err(|failure| failure.what)
    }

    fn record_bad_data(&mut self, ranges: &[BadRange]) -> Result<(), String> {
        let list = device_of(&self.options.path).and_then(|device| BadData::open(&device));
        list.and_then(|list| list.record(ranges)).map_err(|failure| failure.what)
    }

    fn note_report(&mut self, report: &Report) -> Result<(), String> {
        let volume = device_of(&self.options.path).and_then(|device| Volume::open(&device));
        let stored =
            volume.and_then(|volume| replica_reports::store(&volume, &self.options.name, report));
        stored.map_err(|failure| failure.what)
    }

    fn create(&mut self, name: SnapshotName, token: u64) -> Result<(), String> {
        let Options { path, timeout, .. } = self.options;
        for_replica::create(path, (name, token), *timeout).map_err(|failure| failure.what)
    }

    fn hold(&mut self, snapshot: &Snapshot) -> Result<(), String> {
        for_replica::hold(&self.options.path, snapshot).map_err(|failure| failure.what)
    }

    fn delete(&mut self, snapshot: &Snapshot) -> Result<(), String> {
        for_replica::delete(&self.options.path, snapshot).map_err(|failure| failure.what)
    }

    fn note_attempt(&mut self, base: Option<&Snapshot>) {
        // A replica with a snapshot but without a stored record keeps the age of that snapshot.
        let time_s = base.map_or_else(now_s, |base| base.spec.time_s);
        let noted = self.note(ReplicaProgress::Begun, time_s);

        // The update is worth more than its record.
        noted.unwrap_or_else(|why| log::warn(&why));
    }

    fn note_update(&mut self, snapshot: &Snapshot) -> Result<(), String> {
        self.note(ReplicaProgress::Updated, snapshot.spec.time_s)
    }

    fn device(&mut self) -> Result<&mut dyn Device, String> {
        match self.device.as_mut().filter(|device| !device.is_down()) {
            Some(device) => Ok(device),
            None => Err(format!("{}; see its system log", outrider_direct::Error::Outage)),
        }
    }
}
