//! What a command or an exporter has seen of a volume.
//!
//! The caller reads everything first, and the conditions only look at the result. So one verdict is
//! the same in `status`, `doctor` and the metrics, and a test can give a condition any state.

use super::bad_data::BadFiles;
use super::names::Names;
use super::retained::Retained;
use crate::admin::leader_status::LeaderStatus;
use crate::admin::local_mounts::LocalMount;
use crate::admin::long_extents::Shortage;
use crate::admin::snapshots::replicas::HeldSpace;
use crate::volume::servers::ServerSlot;
use outrider_core::format::admin_block::AdminState;
use outrider_core::format::health_block::StoredHealth;
use outrider_core::format::quorum::Slot;
use serde_json::Value;
use std::path::PathBuf;
use std::time::Duration;

/// The observations on which a verdict is based.
#[derive(Debug, Clone)]
pub(crate) struct Observations<'a> {
    /// The device, as it is passed to commands.
    pub(crate) device: &'a str,
    pub(crate) is_closed: bool,
    /// File data can have checksums, so a complete scrub verifies it.
    pub(crate) has_checksums: bool,
    /// The volume has that feature.
    pub(crate) has_snapshots: bool,
    /// The leader's status, or the reason why there is none.
    pub(crate) leader: Result<&'a LeaderStatus, &'a str>,
    /// The corruption that keeps any server from serving, if there is no leader.
    pub(crate) unservable: Option<&'a str>,
    pub(crate) voters: &'a [ServerSlot],
    /// The standbys that are running, and that this host cannot reach.
    pub(crate) unreachable: &'a [Slot],
    /// The servers that accept connections, although they do not write their quorum blocks.
    pub(crate) listening: &'a [Slot],
    /// The files that evicted clients may still write.
    pub(crate) retained: &'a [Retained],
    /// The space that metadata lacks, because the free space is fragmented.
    pub(crate) shortage: Option<Shortage>,
    /// The replicas that hold much space.
    pub(crate) replica_space: Vec<HeldSpace>,
    pub(crate) bad_files: BadFiles,
    /// The admin block; empty if it is unreadable, which `bad_files` reports.
    pub(crate) stored: AdminState,
    /// The health block; empty if it is unreadable, which `missing` reports.
    pub(crate) health: StoredHealth,
    /// The sources that cannot be read, with their remedies.
    pub(crate) missing: &'a [String],
    /// This host's mounts.
    pub(crate) mounts_here: &'a [LocalMount],
    /// Their exports, if this user can list them.
    pub(crate) exports: &'a [Value],
    /// The mount points in this host's fstab at which the volume is not mounted.
    pub(crate) mounts_missing: &'a [PathBuf],
    /// The latency of the slowest block read.
    pub(crate) slowest_read: Duration,
    pub(crate) names: Names,
    /// This host's time in milliseconds since the Unix epoch.
    pub(crate) clock_ms: u64,
}
