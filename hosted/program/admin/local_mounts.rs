//! Health of the volume's mounts on this host, queried directly. The leader forgets a dead client,
//! and knows of a hung one only that it is unresponsive.
//!
//! # Invariants
//!
//! * A query takes at most [`MOUNT_TIMEOUT`], however many mounts hang.
//! * Repeated queries leave at most one blocked thread per mount.

use crate::admin::virtual_xattr::try_value;
use crate::volume::exclusive::holders::paused_mounts;
use outrider_hosted::mount::COUNTERS_XATTR;
use outrider_hosted::sync::locked;
use outrider_hosted::sys::mountinfo::{mounts, status_xattr_name};
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::mpsc::channel;
use std::thread;
use std::time::{Duration, Instant};

/// Timeout for all mounts together.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(2);

/// The health of a local mount.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum MountHealth {
    /// It responds, or this user may not query it. The fields count its held and awaited file
    /// locks, its open files that were lost in an eviction, its exports, those that fail, its
    /// checksum errors, and the locked and the reclaimable bytes of its data cache.
    Responsive {
        /// Its client was evicted or has withdrawn, and no server has admitted the next one yet.
        is_rejoining: bool,
        held: u64,
        awaited: u64,
        lost: u64,
        exports: u64,
        failed_exports: u64,
        corrupt: u64,
        cached: [u64; 2],
    },
    /// The client was evicted or refused, and fails every request.
    Evicted,
    /// Its process has exited.
    Dead,
    /// It does not respond. The list has the pids of this device's paused mount processes.
    Hung(Vec<u32>),
}

/// A mount on this host.
#[derive(Debug, Clone)]
pub(crate) struct LocalMount {
    pub(crate) at: PathBuf,
    pub(crate) health: MountHealth,
}

/// Queries all mounts of `device`.
pub(crate) fn query(device: &Path) -> Vec<LocalMount> {
    static AWAITED: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());
    let awaited = || locked(&AWAITED);
    let device = device.canonicalize().unwrap_or_else(|_| device.to_owned());
    let table = mounts().unwrap_or_default().into_iter();
    let ours = table.filter(|mount| mount.is_outrider() && Path::new(&mount.source) == device);
    let places: BTreeSet<PathBuf> = ours.map(|mount| mount.path).collect();
    let (sender, answers) = channel();
    for at in places.iter().filter(|at| awaited().insert((*at).clone())) {
        let (at, sender) = (at.clone(), sender.clone());
        thread::spawn(move || {
            let answer = health(&at);
            awaited().remove(&at);
            // The receiver may have timed out.
            let _ = sender.send((at, answer));
        });
    }
    drop(sender);
    let until = Instant::now() + MOUNT_TIMEOUT;
    let mut here = Vec::new();
    while let Ok((at, answers)) =
        answers.recv_timeout(until.saturating_duration_since(Instant::now()))
    {
        here.push(LocalMount { at, health: answers });
    }
    let is_late = |at: &PathBuf| here.iter().all(|mount| mount.at != *at);
    let late: Vec<PathBuf> = places.into_iter().filter(is_late).collect();
    let stopped = if late.is_empty() { Vec::new() } else { paused_mounts(&device) };
    here.extend(
        late.into_iter().map(|at| LocalMount { at, health: MountHealth::Hung(stopped.clone()) }),
    );
    here
}

fn health(at: &Path) -> MountHealth {
    match try_value(at, &status_xattr_name(at, COUNTERS_XATTR)) {
        Err(Errno::NOTCONN) => MountHealth::Dead,
        counters => MountHealth::of(&String::from_utf8_lossy(&counters.unwrap_or_default())),
    }
}

impl MountHealth {
    /// The health of a mount that has answered with these counters.
    pub(crate) fn of(counters: &str) -> MountHealth {
        if ["state.evicted ", "state.refused "].iter().any(|state| counters.starts_with(state)) {
            return MountHealth::Evicted;
        }
        let count = |name| counters.lines().find_map(|line| line.strip_prefix(name)?.parse().ok());
        let [held, awaited, lost, corrupt] = [
            "file_locks.held ",
            "file_locks.awaited ",
            "lost_files.open ",
            "mount.checksum_errors ",
        ]
        .map(|name| count(name).unwrap_or(0));
        let sum = |prefix| {
            let lines = counters.lines().filter(|line| line.starts_with(prefix));
            lines.filter_map(|line| line.split_once(' ')?.1.parse::<u64>().ok()).sum::<u64>()
        };
        let failing = [
            "exports.lost",
            "exports.blocked",
            "exports.no_space",
            "exports.outdated",
            "exports.stuck",
        ];
        let (exports, failed_exports) = (sum("exports."), failing.into_iter().map(sum).sum());
        let cached = ["cache_bytes.locked ", "cache_bytes.reclaimable "].map(sum);
        let has_been_evicted = count("mount.evictions ").is_some_and(|evictions| evictions > 0);
        MountHealth::Responsive {
            is_rejoining: has_been_evicted && counters.starts_with("state.joining "),
            held,
            awaited,
            lost,
            exports,
            failed_exports,
            corrupt,
            cached,
        }
    }
}
