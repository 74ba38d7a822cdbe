//! What `outrider-direct` needs on Linux: an offline device, a scratch file, and messages.
//!
//! # Invariants
//!
//! * A [`Target`] that is opened for reading has a read-only descriptor, so nothing can write it.
//! * One that is opened for writing has proven that the volume is offline. It keeps this host's
//!   nodes out, and stops if a server starts on another.
//! * A scratch file has no name, so it vanishes however the process ends.

use crate::failure::Failure;
use crate::volume::device::DeviceReader;
use crate::volume::device::direct::DirectDevice;
use crate::volume::device::reservation::refused_write;
use crate::volume::exclusive::in_use::QuorumBlocks;
use crate::volume::exclusive::offline::{Offline, server_is_running};
use crate::volume::random::random;
use outrider_core::format::item::Time;
use outrider_core::format::super_block::{Super, SuperError};
use outrider_core::quorum::ManualFence;
use outrider_direct::{Error, Options, survey};
use outrider_hal::BlockNo;
use outrider_hosted::platform::disk::Access;
use outrider_hosted::sys::log;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

/// The directories for scratch files, unless `TMPDIR` names one. The first is on a disk; the last
/// two are writable early in a boot.
const SCRATCH_DIRS: [&str; 4] = ["/var/tmp", "/tmp", "/run", "/dev/shm"];

/// A device whose volume no server uses.
pub(crate) struct Target {
    pub(crate) device: DirectDevice,
    /// The super block or its spare, as found.
    pub(crate) volume: Super,
    _offline: Option<Offline>,
}

impl Target {
    /// Opens the device read-only. Fails if a server is seen to write.
    pub(crate) fn open_for_reading(path: &Path) -> Result<Target, Failure> {
        let (reader, target) = Target::open(path)?;
        match QuorumBlocks::read_or_zero(&reader).running_server(&reader, &target.volume) {
            None => Ok(target),
            Some(slot) => reader.unless_failing(Err(server_is_running(&reader, slot))),
        }
    }

    /// Opens the device exclusively. Fails unless every server and client is gone or `fenced`.
    pub(crate) fn open_for_writing(path: &Path, fenced: &[ManualFence]) -> Result<Target, Failure> {
        let (reader, target) = Target::open(path)?;
        let offline = Offline::take(path, &target.volume)?;
        let mut device = DirectDevice::open(path, &target.volume, Access::ReadWrite)?;
        let servers = offline.check_servers(&reader, &target.volume, fenced);
        reader.unless_failing(servers.map_err(Failure::from))?;
        let found = survey(&mut device).map_err(|error| explain(path, &error))?;
        offline.check_clients(&found, fenced)?;
        Ok(Target { device, _offline: Some(offline), ..target })
    }

    fn open(path: &Path) -> Result<(DeviceReader, Target), Failure> {
        let reader = DeviceReader::open_with_retries(path)?;
        let volume = reader.volume_or_spare()?;
        let device = DirectDevice::open(path, &volume, Access::ReadOnly)?;
        Ok((reader, Target { device, volume, _offline: None }))
    }
}

/// Creates a scratch file that only this process can open.
pub(crate) fn scratch_file() -> Result<File, Failure> {
    in_scratch_dir(|dir| tempfile::tempfile_in(dir))
}

/// Creates a file in the first directory for scratch files in which that succeeds.
pub(crate) fn in_scratch_dir<T>(create: impl Fn(&Path) -> io::Result<T>) -> Result<T, Failure> {
    let dirs = match std::env::var_os("TMPDIR").filter(|dir| !dir.is_empty()) {
        Some(dir) => vec![PathBuf::from(dir)],
        None => SCRATCH_DIRS.map(PathBuf::from).to_vec(),
    };
    let next =
        |file: io::Result<T>, dir: &PathBuf| file.or_else(|error| create(dir).or(Err(error)));
    dirs[1..].iter().fold(create(&dirs[0]), next).map_err(|error| {
        Failure::new(format!(
            "cannot create a temporary file in {}: {error}; set TMPDIR to a writable directory",
            dirs[0].display()
        ))
    })
}

/// The inputs of a repair that starts now, and has no consent to a risk.
pub(crate) fn options() -> Result<Options, Failure> {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let now = Time { sec: since.as_secs().cast_signed(), nsec: since.subsec_nanos() };
    Ok(Options {
        cluster_key: random()?,
        now,
        accepts_unreadable: false,
        accepts_full: false,
        drops_corrupt_snapshots: false,
    })
}

/// The message for an error on the device at `path`: its cause, the device's state, and the remedy.
pub(crate) fn explain(path: &Path, error: &Error) -> Failure {
    let state = match error.is_device_written() {
        true if matches!(error, Error::StillBad(_)) => "has all other changes",
        true => "is partly written, and the command can be run again",
        false => "is unchanged",
    };
    let name = path.display();
    let what = format!("{error}; {name} {state}. {}", remedy(error));
    match error {
        Error::Write { .. } | Error::Flush(_) => refused_write(path, what),
        _ => Failure::new(what),
    }
}

/// Warns of the blocks that failed when they were written. The volume has no list of bad blocks.
pub(crate) fn warn_of_avoided(path: &Path, blknos: &[BlockNo]) {
    if let Some(first) = blknos.first() {
        log::warn(&format!(
            "{} has bad blocks in its free space ({} from block {first}). They were avoided, but a \
             server will use them: copy the device with ddrescue and use the copy",
            path.display(),
            blknos.len()
        ));
    }
}

pub(in crate::volume) fn remedy(error: &Error) -> &'static str {
    match error {
        Error::Super(SuperError::Truncated { .. }) => "Rescan the device, or restore its size",
        Error::Super(SuperError::UnknownFeatures(_)) | Error::ReadOnly => "Use a newer outrider",
        Error::Super(_)
        | Error::NoManifest
        | Error::DeadRuns { .. }
        | Error::TooCorrupt { .. }
        | Error::NoNumbers => "Keep an image of the device, and restore a backup",
        Error::LostSnapshots => {
            "Run outrider repair -n to see which, copy what you need with -o snapshot, and run \
             outrider repair --drop-corrupt-snapshots"
        }
        Error::HasSnapshots => "Delete all snapshots first",
        Error::NoSpace => "Delete files if the volume can be mounted, or restore a backup",
        Error::TooFull { .. } => {
            "Mount it and delete that much first, or enlarge it with outrider resize"
        }
        Error::Outage => "See the system log, and run the command again when the device works",
        Error::Unreadable { .. } => {
            "See the system log. If the device is failing, copy it with ddrescue and use the copy. \
             To give those blocks up, run outrider repair --accept-unreadable; with -n it shows \
             what that costs"
        }
        Error::Unstable(_) | Error::Unproven(_) | Error::Write { .. } | Error::Flush(_) => {
            "See the system log; if the device is failing, copy it with ddrescue and use the copy"
        }
        Error::ReadBack(_) | Error::StillBad(_) => {
            "See the system log; the device is failing: copy it with ddrescue and use the copy"
        }
        Error::NotClean(_) => "This is a bug: keep an image of the device, and report it",
        Error::NeedsRepair | Error::Cancelled => "Run outrider repair",
        Error::Overlay(_) => "Make room for the undo file, or in TMPDIR (by default /var/tmp)",
        Error::BadUndoFile | Error::OtherVolume => "Specify the file that --undo wrote for it",
        Error::UndoLacksSuper => "That repair cannot be reverted",
        Error::Changed(_) => {
            "A repair can be reverted only until a server starts; if the volume is corrupt again, \
             run outrider repair"
        }
        Error::Interrupted(error) => remedy(error),
    }
}
