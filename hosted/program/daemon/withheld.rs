//! The entries of the list of bad data whose blocks a mount must not return.
//!
//! Checksums do not tell them all: on a replica, bad blocks may have none, or be zeros that stand
//! in for unreadable ones. Its promotion lists those as doubtful. The mount fails their reads until
//! the operator has restored or accepted the files.
//!
//! # Invariants
//!
//! * Only a promotion gives a volume doubtful data, and nothing is mounted then. So a mount that
//!   finds none never looks again.

use crate::failure::Failure;
use crate::volume::metadata::reader::Volume;
use crate::volume::offline::replica::find_unless_volume;
use outrider_core::format::bad_data::{BadRange, BadRanges};
use outrider_hosted::sys::log;
use outrider_util::command;
use std::io;
use std::path::Path;
use std::thread;
use std::time::Duration;

/// How long a mount goes on withholding a file that has left the list.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The entries of a device that is mounted without a server, which may be a replica.
pub(crate) fn of_unserved(path: &Path) -> Result<BadRanges, Failure> {
    let Some(replica) = find_unless_volume(path)? else {
        return Ok(of_volume(path).unwrap_or_default());
    };

    let entries = replica.bad_data;
    if entries.all().contains(&BadRange::MORE_FILES) {
        return Err(Failure::new(format!(
            "{} has more bad data than it can list, so any file may be wrong; to read it all the \
             same, add -o noverify",
            path.display()
        )));
    }
    if replica.bad_files.is_none_or(|files| !files.is_empty()) {
        log::warn(&format!(
            "some files have bad or doubtful data, which gives EIO without -o noverify; {status} \
             names them",
            status = command!("outrider replica status {}", path)
        ));
    }
    Ok(entries)
}

/// The entries of a volume. `None` if its list cannot be read, which `status` reports.
pub(crate) fn of_volume(path: &Path) -> Option<BadRanges> {
    let state = Volume::open(path).and_then(|volume| volume.admin_state()).ok()?;
    Some(state.ranges.doubtful())
}

/// Starts a thread that passes a volume's entries to `update`, until it has none.
pub(crate) fn follow(path: &Path, update: impl Fn(&BadRanges) + Send + 'static) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let poll = move || {
        loop {
            if let Some(entries) = of_volume(&path) {
                update(&entries);
                if entries.all().is_empty() {
                    return;
                }
            }
            thread::sleep(POLL_INTERVAL);
        }
    };

    thread::Builder::new().name("withheld".to_owned()).spawn(poll).map(drop)
}
