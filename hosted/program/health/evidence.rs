//! The sources of a verdict that cannot be read.
//!
//! A check that finds nothing because it could not look would call the volume healthy. So each
//! failure to read a source is a problem of its own.

use super::fstab;
use super::retained::Retained;
use crate::admin::incidents;
use crate::admin::leader_status::LeaderStatus;
use crate::admin::long_extents::Shortage;
use crate::failure::Failure;
use crate::volume::metadata::reader::Volume;
use outrider_core::format::health_block::StoredHealth;
use std::path::{Path, PathBuf};

/// The remedy for a source on the device.
const DEVICE: &str = "check the device and the path to it, and run `outrider check`";
/// The remedy for a block at a fixed position, which a check does not read.
const FIXED: &str = "check the device and the path to it; if blocks are bad, run `outrider repair`";

/// The observations that are read from this host, and may fail.
pub(crate) struct Evidence {
    pub(crate) health: StoredHealth,
    pub(crate) retained: Vec<Retained>,
    pub(crate) shortage: Option<Shortage>,
    pub(crate) mounts_missing: Vec<PathBuf>,
    /// The sources that could not be read, with their remedies.
    pub(crate) missing: Vec<String>,
}

impl Evidence {
    pub(crate) fn read(device: &Path, volume: &Volume, leader: Option<&LeaderStatus>) -> Evidence {
        let health = incidents::newest(volume, leader.map(|leader| &leader.stored_health));
        let retained =
            leader.map_or(Ok(Vec::new()), |leader| Retained::read(volume, &leader.clients));
        let shortage = leader.map_or(Ok(None), |leader| leader.shortage(volume));
        let mounts = fstab::missing(device, &volume.super_block);

        let mut missing = Vec::new();
        Evidence {
            health: or_note(health, "the losses in the health block", FIXED, &mut missing),
            retained: or_note(retained, "the files of evicted clients", DEVICE, &mut missing),
            shortage: or_note(shortage, "the lengths of the free extents", DEVICE, &mut missing),
            mounts_missing: or_note(mounts, "this host's mounts", "repair that file", &mut missing),
            missing,
        }
    }
}

/// What was read. After a failure it is empty, and `missing` says so.
fn or_note<T: Default>(
    read: Result<T, Failure>,
    subject: &str,
    remedy: &str,
    missing: &mut Vec<String>,
) -> T {
    read.unwrap_or_else(|Failure { what, .. }| {
        missing.push(format!("{subject} are unknown ({what}); {remedy}"));
        T::default()
    })
}
