//! The longest time for which a block device can hold a write before it completes or fails.
//!
//! An evicted but unfenced client may have issued a write that a driver is still retrying, or
//! queueing until a lost path returns. The timeouts come from this host's sysfs. Other hosts are
//! assumed to use the same drivers; if they do not, the operator must set the value.
//!
//! # Invariants
//!
//! * The result never underestimates the known timeouts: the slowest path counts, or all that
//!   dm-multipath tries in turn, and a disabled timeout counts as infinite.
//! * A delay is [bounded](WriteDelay::is_bounded) only if the driver of every path fails a request
//!   that has timed out, and every layer above is known to pass that on. A map whose table cannot
//!   be read is not.

use super::layers::{is_unknown_stack, mapper};
use super::sysfs::{device_dir, entries, name, text, whole_device};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Retries of a timed-out request, where the kernel does not show them: its default for SCSI disks
/// and for NVMe.
const RETRIES: u32 = 5;
/// The value for an infinite timeout: the longest that can be reported.
const INFINITE: Duration = Duration::from_millis(u32::MAX as u64);

/// Transports that wait for a lost path: the prefix of their component in the device path, their
/// sysfs class, and their timeouts in seconds. The first enabled timeout applies.
const TRANSPORTS: [(&str, &str, &[&str]); 3] = [
    ("session", "iscsi_session", &["recovery_tmo"]),
    ("rport-", "fc_remote_ports", &["fast_io_fail_tmo", "dev_loss_tmo"]),
    ("port-", "srp_remote_ports", &["fast_io_fail_tmo", "dev_loss_tmo"]),
];
/// The corresponding timeouts of NVMe over fabrics.
const CONTROLLER: [&str; 2] = ["fast_io_fail_tmo", "ctrl_loss_tmo"];

/// SCSI host drivers that show a request timeout, but restart the timer when it expires.
const RESTARTING_HOSTS: [&str; 3] = ["virtio_scsi", "storvsc_host", "storvsc"];

/// iSCSI restarts a request's timer if the request has transferred data, and again to ping the
/// target. So an attempt takes this many timeouts.
const ISCSI_TIMEOUTS_PER_ATTEMPT: u32 = 3;

/// The targets of device mapper that hold no request. Multipath does only if its table says so.
const PASSING_TARGETS: [&str; 7] =
    ["linear", "striped", "unstriped", "crypt", "flakey", "error", "zero"];

/// What a layer does with a request that a device below it has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum OnFailure {
    Fails,
    /// It fails the request once each other path has done so.
    TriesEachPath,
    /// It can keep the request without a limit, or is not known to fail it.
    MayQueue,
}

/// Reads that from the table of the map with this name.
type Tables<'a> = &'a dyn Fn(&str) -> io::Result<OnFailure>;

/// How long a device may hold a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteDelay {
    /// The sum of the timeouts of its slowest path. `None` if no driver reports one.
    pub timeouts: Option<Duration>,
    /// Whether a write fails after these timeouts. Otherwise it may wait for as long as a
    /// hypervisor or a server does.
    pub is_bounded: bool,
}

impl WriteDelay {
    const UNKNOWN: WriteDelay = WriteDelay { timeouts: None, is_bounded: false };

    /// The delay of a device that may use any of these paths.
    fn slowest(paths: impl Iterator<Item = WriteDelay>) -> WriteDelay {
        let both = |one: WriteDelay, other: WriteDelay| WriteDelay {
            timeouts: one.timeouts.max(other.timeouts),
            is_bounded: one.is_bounded && other.is_bounded,
        };
        paths.reduce(both).unwrap_or(WriteDelay::UNKNOWN)
    }

    /// The delay of a device that tries these paths one after another.
    fn in_turn(paths: impl Iterator<Item = WriteDelay>) -> WriteDelay {
        let both = |one: WriteDelay, other: WriteDelay| {
            let shorter = one.timeouts.min(other.timeouts).unwrap_or_default();
            WriteDelay::slowest([one, other].into_iter()).plus(shorter)
        };
        paths.reduce(both).unwrap_or(WriteDelay::UNKNOWN)
    }

    fn plus(self, more: Duration) -> WriteDelay {
        let timeouts = self.timeouts.map(|time| time.saturating_add(more).min(INFINITE));
        WriteDelay { timeouts, ..self }
    }
}

/// The longest write delay of the block device with this number.
#[must_use]
pub fn max_write_delay(sys: &Path, device: u64) -> WriteDelay {
    device_delay(sys, &device_dir(sys, device), &read_table)
}

fn read_table(map: &str) -> io::Result<OnFailure> {
    judge_targets(&mapper::kinds(map)?, || mapper::queues_without_path(map))
}

/// What a map with these targets does. Only for multipath is `queues` called, since the parameters
/// of other targets can have a key.
fn judge_targets(kinds: &[String], queues: impl Fn() -> io::Result<bool>) -> io::Result<OnFailure> {
    let mut worst = if kinds.is_empty() { OnFailure::MayQueue } else { OnFailure::Fails };
    for kind in kinds {
        worst = worst.max(match kind.as_str() {
            "multipath" if !queues()? => OnFailure::TriesEachPath,
            kind if PASSING_TARGETS.contains(&kind) => OnFailure::Fails,
            _ => OnFailure::MayQueue,
        });
    }
    Ok(worst)
}

/// The longest write delay of the device at this sysfs directory, or at a link to it.
fn device_delay(sys: &Path, device: &Path, tables: Tables<'_>) -> WriteDelay {
    let Some(device) = whole_device(device) else { return WriteDelay::UNKNOWN };
    let paths = [entries(&device.join("slaves")), nvme_paths(&device)].concat();
    if paths.is_empty() {
        return path_delay(sys, &device);
    }

    let delays = paths.iter().map(|path| device_delay(sys, path, tables));
    let below = match on_failure(&device, tables) {
        OnFailure::Fails => WriteDelay::slowest(delays),
        OnFailure::TriesEachPath => WriteDelay::in_turn(delays),
        OnFailure::MayQueue => WriteDelay { is_bounded: false, ..WriteDelay::slowest(delays) },
    };
    // From Linux 6.16 on, an NVMe namespace can queue requests after its last path is gone.
    let queueing = number(&device.join("delayed_removal_secs")).unwrap_or(0);
    below.plus(Duration::from_secs(queueing.into()))
}

/// What the layer at this sysfs directory does when a device below it fails a request.
fn on_failure(layer: &Path, tables: Tables<'_>) -> OnFailure {
    if layer.join("dm").exists() {
        let table = text(&layer.join("dm/name")).and_then(|map| tables(&map).ok());
        return table.unwrap_or(OnFailure::MayQueue);
    }

    // With ANA, NVMe's multipath queues while a controller is live, even if no path is accessible.
    let has_ana = nvme_paths(layer).iter().any(|path| path.join("ana_state").exists());
    // DRBD, for one, can suspend I/O without a limit.
    if has_ana || is_unknown_stack(layer) { OnFailure::MayQueue } else { OnFailure::Fails }
}

/// The longest write delay of a disk that lies on no other.
fn path_delay(sys: &Path, device: &Path) -> WriteDelay {
    let Some(timeout) = number(&device.join("queue/io_timeout")) else {
        return WriteDelay::UNKNOWN;
    };
    let is_iscsi = device.ancestors().any(|above| above.join("iscsi_session").exists());
    let timeouts = if is_iscsi { ISCSI_TIMEOUTS_PER_ATTEMPT } else { 1 };
    let attempt = Duration::from_millis(timeout.into()) * timeouts;

    let attempts = retries(sys, device).map(|retries| attempt * retries.saturating_add(1));
    let timeouts = Some(attempts.unwrap_or(INFINITE));
    WriteDelay { timeouts, is_bounded: !restarts_timer(device) }
        .plus(path_loss_timeout(sys, device))
}

/// The paths of an NVMe namespace with native multipath. `nvme0n1` has no queue of its own, and its
/// paths are the hidden disks `nvme0cXn1` of the controllers of its subsystem.
fn nvme_paths(device: &Path) -> Vec<PathBuf> {
    let numbers = name(device).strip_prefix("nvme").and_then(|rest| rest.split_once('n'));
    let Some((subsystem, namespace)) = numbers else { return Vec::new() };
    let (start, end) = (format!("nvme{subsystem}c"), format!("n{namespace}"));
    let controllers = entries(&device.join("device"));
    let disks = controllers.iter().flat_map(|controller| entries(controller));
    disks.filter(|disk| name(disk).starts_with(&start) && name(disk).ends_with(&end)).collect()
}

/// How often the driver retries a request that has timed out. `None` if there is no limit.
fn retries(sys: &Path, device: &Path) -> Option<u32> {
    let setting = match name(device).starts_with("nvme") {
        true => Some(sys.join("module/nvme_core/parameters")),
        false => entries(&device.join("device/scsi_disk")).pop(),
    };
    match setting.and_then(|at| text(&at.join("max_retries"))) {
        Some(retries) => retries.parse().ok(),
        None => Some(RETRIES),
    }
}

/// Whether the driver may restart the timer of a request instead of failing it. NBD does so unless
/// its client has set a timeout, which sysfs does not show, and ublk waits for its server.
fn restarts_timer(device: &Path) -> bool {
    let hosts = device.ancestors().flat_map(|above| entries(&above.join("scsi_host")));
    let mut drivers = hosts.filter_map(|host| text(&host.join("proc_name")));
    let is_served = ["nbd", "ublk"].iter().any(|start| name(device).starts_with(start));
    is_served || drivers.any(|driver| RESTARTING_HOSTS.contains(&driver.as_str()))
}

/// How long requests wait for a lost path.
fn path_loss_timeout(sys: &Path, device: &Path) -> Duration {
    let above = device.iter().filter_map(|name| name.to_str());
    let transports = above.filter_map(|name| {
        let matches = |(start, class, _): &&(&str, &str, &[&str])| {
            name.starts_with(start) && sys.join("class").join(class).join(name).exists()
        };
        let (_, class, times) = TRANSPORTS.iter().find(matches)?;
        Some(first_enabled(&sys.join("class").join(class).join(name), times))
    });
    let controller = Some(device.join("device")).filter(|at| at.join("ctrl_loss_tmo").exists());
    transports.chain(controller.map(|at| first_enabled(&at, &CONTROLLER))).max().unwrap_or_default()
}

/// The first enabled timeout among `times`.
fn first_enabled(at: &Path, times: &[&str]) -> Duration {
    let seconds = |name: &&str| text(&at.join(name))?.parse::<u32>().ok();
    times.iter().find_map(seconds).map_or(INFINITE, |time| Duration::from_secs(time.into()))
}

fn number(path: &Path) -> Option<u32> {
    text(path)?.parse().ok()
}

#[cfg(test)]
mod tests;
