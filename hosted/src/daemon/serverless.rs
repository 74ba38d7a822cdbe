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
use crate::volume::journals::{self, Journal};
use crate::volume::reader::Volume;
use outrider_core::client::mount::ServerlessVolume;
use outrider_core::format::Seq;
use outrider_core::format::super_block::Super;
use outrider_hosted::sys::log;
use outrider_repair::SharedOverlay;
use std::path::Path;
use std::sync::Arc;

/// Reads the root, and the journals that are not replayed yet. `overlay` has a planned repair.
pub(crate) fn read(
    path: &Path,
    found: &Super,
    overlay: Option<&Arc<SharedOverlay>>,
) -> Result<ServerlessVolume<'static>, Failure> {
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
