//! The volumes that `status --brief` examines.
//!
//! A monitor runs that command unattended, and must learn that a mount has failed at boot. So a
//! mount in fstab counts even if it is absent, and its volume then has the condition
//! `mount-missing`.

use crate::admin::connection::Target;
use crate::failure::Failure;
use crate::health::fstab::{Entry, unmounted};
use outrider_hosted::sys::mountinfo::mounts;
use std::path::{Path, PathBuf, absolute};

/// The volume that `path` names, or that should be mounted there.
pub(super) fn at(path: &Path) -> Result<Target, Failure> {
    Target::find(path).or_else(|failure| {
        let contains_path = |entry: &Entry| {
            absolute(path).is_ok_and(|path| canonical(&path).starts_with(canonical(&entry.at)))
        };
        let entries = missing_mounts().unwrap_or_default().into_iter();
        let innermost = entries.filter(contains_path).max_by_key(|entry| entry.at.clone());
        innermost.map_or(Err(failure), |entry| target(&entry))
    })
}

/// Each volume that is mounted on this host, or should be.
pub(super) fn all() -> Result<Vec<Result<Target, Failure>>, Failure> {
    let mut all = Vec::from_iter(Target::all_mounted()?.into_iter().map(Ok));

    // The verdict of any volume reports an fstab that cannot be read.
    let missing =
        if all.is_empty() { missing_mounts()? } else { missing_mounts().unwrap_or_default() };
    for new in missing.iter().map(target) {
        let is_listed = |new: &Target| {
            all.iter().flatten().any(|known| canonical(&known.device) == canonical(&new.device))
        };
        if !new.as_ref().is_ok_and(is_listed) {
            all.push(new);
        }
    }

    if all.is_empty() {
        return Err(Failure::new("no volume is mounted on this host; specify a device"));
    }
    Ok(all)
}

fn missing_mounts() -> Result<Vec<Entry>, Failure> {
    let table =
        mounts().map_err(|error| Failure::new(format!("cannot read the mount table: {error}")))?;
    unmounted(&table)
}

fn target(entry: &Entry) -> Result<Target, Failure> {
    entry.device().and_then(|device| Target::find(&device)).map_err(|Failure { what, .. }| {
        let at = entry.at.display();
        Failure::new(format!("{at} is in /etc/fstab, but is not mounted: {what}"))
    })
}

fn canonical(path: &Path) -> PathBuf {
    path.canonicalize().unwrap_or_else(|_| path.to_owned())
}
