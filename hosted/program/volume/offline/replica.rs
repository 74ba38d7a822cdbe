//! What the replicas of `outrider-direct` need on Linux: a locked device, an owner, and messages.
//!
//! # Invariants
//!
//! * A command that writes a replica holds its device exclusively on this host. No lock reaches
//!   other hosts, so the replica records its owner, and another host needs a confirmation.
//! * A command that only reads the state takes no lock.

pub(crate) mod last_error;

use crate::admin::snapshots::show_time;
use crate::failure::Failure;
use crate::volume::device::direct::DirectDevice;
use crate::volume::device::{DeviceReader, system_error};
use crate::volume::exclusive::acquire::open_exclusive;
use crate::volume::find::whole_device::replica_bytes;
use crate::volume::offline::repair;
use crate::volume::random::random;
use outrider_core::format::bad_data::BadRanges;
use outrider_core::format::root::Root;
use outrider_core::format::super_block::Super;
use outrider_core::quorum::ManualFence;
use outrider_direct::replica::{Error, Files, Listing, Owner, Replica, State};
use outrider_hosted::platform::disk::Access;
use outrider_hosted::sys::escape::plain;
use outrider_hosted::sys::host::{is_local_file, machine};
use outrider_util::command;
use std::fs::File;
use std::path::Path;

/// What a replica had when it was read.
pub(crate) struct Found {
    pub(crate) volume: Super,
    pub(crate) state: State,
    pub(crate) has_bad_super: bool,
    pub(crate) listing: Listing,
    /// A root whose live files are those of the base, if there is one.
    pub(crate) root: Option<Root>,
    /// The files with bad data, unless their snapshots' metadata is lost.
    pub(crate) bad_files: Option<Files>,
    /// The entries for that data.
    pub(crate) bad_data: BadRanges,
}

/// Reads a replica without a lock. `None` if the device is none.
pub(crate) fn find(path: &Path) -> Result<Option<Found>, Failure> {
    let mut device = DirectDevice::of_replica(path, Access::ReadOnly)?;
    let mut read = || {
        Ok(Replica::open(&mut device)?.map(|it| Found {
            volume: *it.volume(),
            state: it.state().clone(),
            has_bad_super: it.has_bad_super(),
            listing: it.listing(),
            root: it.root(),
            bad_files: it.bad_files().ok(),
            bad_data: it.bad_data(),
        }))
    };
    // An update may write one copy of the state after the other, each while it is read.
    read().or_else(|_: Error| read()).map_err(|error| explain(path, &error))
}

/// The same for a device that may hold a volume instead, which then has precedence.
pub(crate) fn find_unless_volume(path: &Path) -> Result<Option<Found>, Failure> {
    match DeviceReader::open(path)?.find() {
        Ok(Ok(_)) => Ok(None),
        Ok(Err(_)) | Err(_) => find(path),
    }
}

/// The failure for a device that is no replica.
pub(crate) fn no_replica(path: &Path) -> Failure {
    let name = path.display();
    Failure::new(match DeviceReader::open(path).and_then(|it| it.volume_or_spare()) {
        Ok(_) => format!(
            "{name} is a volume, not a replica; if it was promoted, stop the timer that updates \
             it. outrider replica demote makes a volume a replica"
        ),
        Err(_)
            if let Some(bytes) =
                DeviceReader::open(path).ok().and_then(|reader| replica_bytes(&reader)) =>
        {
            format!(
                "{name} is not a replica, but was one whose start is lost. To use that, give the \
                 device from: {attach}",
                attach = command!("losetup --find --show --sizelimit {} {}", bytes, path)
            )
        }
        Err(_) => format!("{name} is not a replica; outrider replica sync --create makes it one"),
    })
}

/// This host as the owner of a replica of this volume.
pub(crate) fn this_host(volume: &Super) -> Result<Owner, Failure> {
    // The replica's key changes with its owner.
    let here = machine(&volume.with_key([0; 32]))
        .map_err(|error| Failure::new(format!("cannot identify this host: {error}")))?;
    let name = rustix::system::uname().nodename().to_string_lossy().into_owned();
    Ok(Owner { id: here.host.0, name, key: random()? })
}

/// The name of the other host that updates a replica, if one may have access to it.
pub(crate) fn other_owner(
    path: &Path,
    volume: &Super,
    state: &State,
) -> Result<Option<String>, Failure> {
    let is_local = File::open(path).and_then(|file| is_local_file(&file));
    let is_local = is_local.map_err(|error| system_error(path, "access", &error))?;
    let is_other = !is_local && ![[0; 16], this_host(volume)?.id].contains(&state.record().owner);
    Ok(is_other.then(|| plain(state.owner_name())))
}

/// A device that no other process of this host uses.
pub(crate) struct Locked {
    pub(crate) device: DirectDevice,
    pub(crate) file: File,
}

impl Locked {
    /// Locks the device. With `creates`, it is a new file.
    pub(crate) fn take(path: &Path, creates: bool) -> Result<Locked, Failure> {
        let file = open_exclusive(path, creates)?;
        Ok(Locked { device: DirectDevice::of_replica(path, Access::ReadWrite)?, file })
    }
}

/// Fails if another host owns the replica and is not `fenced`. Otherwise this host takes it over.
pub(crate) fn claim(
    path: &Path,
    replica: &mut Replica<'_>,
    fenced: Option<ManualFence>,
) -> Result<(), Failure> {
    let other = other_owner(path, replica.volume(), replica.state())?;
    if let Some(host) = other.filter(|_| fenced != Some(ManualFence::All)) {
        return Err(Failure::new(format!(
            "{} is updated by the host {host}; make sure that no command or mount uses it there, \
             then confirm with --fenced any",
            path.display()
        )));
    }
    let here = this_host(replica.volume())?;
    match replica.state().record().owner == here.id || replica.has_bad_super() {
        true => Ok(()),
        false => replica.take_over(&here).map_err(|error| explain(path, &error)),
    }
}

/// The message for an error on the replica at `path`, with the remedy.
pub(crate) fn explain(path: &Path, error: &Error) -> Failure {
    use outrider_direct::Error::{Flush, ReadBack, Super, Write};
    let remedy = match error {
        Error::Pipe(_) | Error::Deleted => "run the command again",
        Error::Malformed(_) => {
            "COMMAND must run outrider replica serve and print nothing else; if it does, run the \
             command again"
        }
        Error::Refused(_) => return Failure::new(plain(error)),
        Error::Device(Write { .. } | Flush(_)) => {
            "see the system log; if the replica is a file or a thin device, its storage may be full"
        }
        Error::Device(ReadBack(_)) | Error::Unstable(_) => {
            "a device may be failing: see the system logs of both hosts"
        }
        Error::Unreadable => "see the system log",
        Error::Device(error @ Super(_)) => repair::remedy(error),
        Error::Device(error) => return repair::explain(path, error),
        Error::Foreign(_) | Error::LostState => {
            "check that this is the right device; outrider replica sync --create -f overwrites it"
        }
        Error::BadSuper | Error::Corrupt(_) => {
            "check that this is the right device, and run outrider replica verify --fix"
        }
        Error::NoState => "run outrider replica sync until it succeeds",
        Error::Itself => "check the device and COMMAND",
        Error::OtherVolume => {
            "check the device and COMMAND. If the source was promoted with -U, start the replica \
             again with --create -f"
        }
        Error::OtherKey | Error::NoBase(_) => {
            "if this is the right source, run outrider replica sync --rebase, which names what it \
             would discard. Copy any files that the source has lost from the replica first"
        }
        Error::Closed => "the replica keeps its state, from which you can restore the files",
        Error::TooSmall(_) => "enlarge the device, and rescan it",
        Error::NameInUse(_) => {
            "choose another with outrider replica serve --name or, if that replica is gone for \
             good, run outrider snapshot delete --force on the source. After a failover, the old \
             site needs that snapshot to come back"
        }
        Error::WouldDiscard { from_s, to_s, .. } => &format!(
            "a rebase goes back from the state of {} to that of {}, and the replica may have the \
             only copy of the changes between. Mount it with -o ro,snapshot and save those, then \
             add -f",
            show_time(*from_s),
            show_time(*to_s)
        ),
        Error::NothingNewer => {
            "if the volume has moved, point COMMAND at its new device. If this is expected, add \
             --accept-stale-source"
        }
        Error::SourceListsBadData => {
            "see outrider bad-data list on the source, and restore those files first, perhaps from \
             a mount of the replica. Otherwise add --accept-bad-data"
        }
        Error::NothingCommon | Error::InTheWay(_) | Error::Diverged(_) => {
            "make another replica, or start this one again with --create -f, which discards its \
             state but does not send equal blocks"
        }
        Error::SourceCorrupt(_) => "run outrider scrub on the source, and then the command again",
        Error::BadData(_) => {
            "restore or delete those files on the source, or copy them as they are with \
             --accept-bad-data"
        }
    };
    Failure::new(format!("{}: {}; {remedy}", path.display(), plain(error)))
}
