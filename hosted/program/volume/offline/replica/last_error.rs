//! Why the last update of a replica has failed.
//!
//! The replica's state has that, unless the failure was one of its own storage. The reason is then
//! in a file of this host's runtime directory, so that `status` and the metrics still show it.
//!
//! # Invariants
//!
//! * The file's name depends on the replica's key. So it ends with a new owner or a new replica.
//! * The file exists only while it is newer than what the state has.

use outrider_core::format::super_block::Super;
use outrider_direct::replica::State;
use outrider_hosted::sys::host::runtime_dir;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The failure of an update.
pub(crate) struct LastError {
    pub(crate) what: String,
    /// In seconds since 1970.
    pub(crate) time_s: i64,
}

impl LastError {
    /// That of the replica at `path`, unless its last update has succeeded.
    pub(crate) fn of(path: &Path, volume: &Super, state: &State) -> Option<LastError> {
        let unrecorded = || {
            let file = file_for(path, volume).ok()?;
            let time_s = file.metadata().ok()?.mtime();
            Some(LastError { what: fs::read_to_string(file).ok()?, time_s })
        };
        let time_s = state.record().error_s.get();
        unrecorded().or_else(|| Some(LastError { what: state.last_error()?, time_s }))
    }
}

/// Keeps a failure that the replica at `path` cannot store.
pub(crate) fn keep_on_host(path: &Path, volume: &Super, what: &str) -> io::Result<()> {
    fs::write(file_for(path, volume)?, what)
}

/// Forgets that failure, once the state is up to date.
pub(crate) fn forget_on_host(path: &Path, volume: &Super) {
    // There usually is none.
    let _ = file_for(path, volume).and_then(fs::remove_file);
}

fn file_for(path: &Path, volume: &Super) -> io::Result<PathBuf> {
    let found = path.metadata()?;
    let is_device = found.file_type().is_block_device();
    let identity = if is_device { [found.rdev(), 0] } else { [found.dev(), found.ino()] };
    let name = volume.digest(b"outrider replica", identity.map(u64::to_le_bytes).as_flattened());
    Ok(runtime_dir()?.join(format!("replica-{:032x}.error", u128::from_be_bytes(name))))
}
