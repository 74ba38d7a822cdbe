//! This host's cached pages of a shared device, which the writes of other hosts do not invalidate.
//!
//! Linux keeps them while any process has the device open, and has separate ones for each layer: a
//! partition and its disk, a map and its paths, a loop device and its file.

use crate::failure::Failure;
use crate::volume::device::system_error;
use crate::volume::exclusive::holders::{System, device_number};
use rustix::fs::{Advice, fadvise};
use std::fs::File;
use std::path::Path;

/// Drops the cached pages of a device or file, and of all layers below it. Returns a failure for
/// each layer that keeps its pages.
pub(crate) fn drop_all(path: &Path) -> Vec<Failure> {
    let below = device_number(path).map_or_else(Vec::new, |device| System::default().below(device));
    // The lowest first: a loop device reads through the cache of its file.
    let mut failures: Vec<Failure> = below.iter().flat_map(|layer| drop_all(layer)).collect();
    failures.extend(drop_pages(path).err());
    failures
}

/// Drops the cached pages of one device or file. Linux keeps those that are dirty or mapped.
fn drop_pages(path: &Path) -> Result<(), Failure> {
    File::open(path)
        .and_then(|file| Ok(fadvise(file, 0, None, Advice::DontNeed)?))
        .map_err(|error| system_error(path, "drop the cached pages of", &error))
}
