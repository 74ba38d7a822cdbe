//! The volume state for a serverless mount, read from the device because there is no server.
//!
//! The mount, not this module, detects a server that uses the volume after all.
//!
//! # Invariants
//!
//! * Nothing is written, and no connection is made.
//! * A root that lacks commits which servers have confirmed is refused, unless a repair has chosen
//!   it.

use crate::failure::Failure;
use crate::volume::device::DeviceReader;
use crate::volume::metadata::journals::{self, Journal};
use crate::volume::metadata::reader::Volume;
use crate::volume::offline::replica::{explain, find_unless_volume, other_owner};
use outrider_core::client::node::ServerlessVolume;
use outrider_core::format::Seq;
use outrider_core::format::super_block::Super;
use outrider_direct::SharedOverlay;
use outrider_direct::replica::Error;
use outrider_hosted::sys::log;
use std::path::Path;
use std::sync::Arc;

/// The super block of a replica that can be mounted. `None` if the device is no replica.
pub(crate) fn replica(path: &Path) -> Result<Option<Super>, Failure> {
    let Some(found) = find_unless_volume(path)? else { return Ok(None) };
    found.root.ok_or_else(|| explain(path, &Error::NoState))?;
    Ok(Some(found.volume))
}

/// Fails for a replica that another host updates. That host cannot see a mount here, and would
/// overwrite the blocks of its files.
pub(crate) fn check_replica_owner(path: &Path) -> Result<(), Failure> {
    let Some(found) = find_unless_volume(path)? else { return Ok(()) };
    let Some(host) = other_owner(path, &found.volume, &found.state)? else { return Ok(()) };

    Err(Failure::new(format!(
        "the host {host} updates the replica {}, so its files could show wrong data here. Mount it \
         there, or stop its timer and add -o anyowner. A copy of the device needs only that option",
        path.display()
    )))
}

/// Reads the root, and the journals that are not replayed yet. `overlay` has a planned repair.
pub(crate) fn read(
    path: &Path,
    found: &Super,
    overlay: Option<&Arc<SharedOverlay>>,
) -> Result<ServerlessVolume<'static>, Failure> {
    if overlay.is_none()
        && let Some(replica) = find_unless_volume(path)?
    {
        let root = replica.root.ok_or_else(|| explain(path, &Error::NoState))?;
        let open = replica.state.base().map(|base| Seq(base.seq_stable.0.saturating_add(1)));
        let base = ServerlessVolume::new(&root, &replica.volume, open, 0, &[]).of_replica();
        return Ok(base.with_snapshots(replica.state.listed().to_vec().leak()));
    }
    let device = DeviceReader::open_with_retries(path)?.with_overlay(overlay.cloned());
    let volume = Volume { device, super_block: *found };
    let root = if overlay.is_some() { volume.newest_root()? } else { volume.confirmed_root()? };
    // Files are readable even if these two values are not.
    let open = volume.first_open(&root).unwrap_or(Some(Seq(0)));
    let lent = volume.lent(&root).unwrap_or(0);
    // Without the journals, synced files would be missing. They live as long as the mount.
    let journals = journals::read_verified(&volume, &root)?;
    journals.iter().flat_map(Journal::losses).for_each(|loss| log::warn(&loss.to_string()));
    let logged: Vec<_> = journals.iter().flat_map(Journal::runs).collect();
    let snapshots = volume.snapshots(&root).unwrap_or_else(|failure| {
        log::warn(&format!("no snapshots are shown: {}", failure.what));
        Vec::new()
    });
    let live = ServerlessVolume::new(&root, found, open, lent, logged.leak());
    Ok(live.with_snapshots(snapshots.leak()))
}
