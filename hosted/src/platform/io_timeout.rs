//! The longest time for which a block device can hold a write before it completes or fails.
//!
//! An evicted but unfenced client may have issued a write that a driver is still retrying, or
//! queueing until a lost path returns. The timeouts come from this host's sysfs. Other hosts are
//! assumed to use the same drivers; if they do not, the operator must set the value.
//!
//! # Invariants
//!
//! * The result never underestimates the known timeouts: the slowest path counts, and a disabled
//!   timeout counts as infinite.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Retries of a timed-out request: `SD_MAX_RETRIES` for Linux's SCSI disks, `max_retries` for NVMe.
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

/// The longest write delay of the block device with this number. `None` if its driver reports no
/// timeout.
#[must_use]
pub fn max_write_delay(sys: &Path, device: u64) -> Option<Duration> {
    let number = format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
    device_delay(sys, &sys.join("dev/block").join(number).canonicalize().ok()?)
}

/// The longest write delay of the device at this sysfs directory.
fn device_delay(sys: &Path, device: &Path) -> Option<Duration> {
    let device = match device.join("partition").exists() {
        true => device.parent()?,
        false => device,
    };
    let parts = entries(&device.join("slaves"));
    if !parts.is_empty() {
        return parts.iter().filter_map(|part| device_delay(sys, &part.canonicalize().ok()?)).max();
    }
    let request: u32 = text(&device.join("queue/io_timeout"))?.parse().ok()?;
    let requests = Duration::from_millis(request.into()) * (RETRIES + 1);
    Some(requests.saturating_add(path_loss_timeout(sys, device)).min(INFINITE))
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
    // With several controllers, the device belongs to their subsystem.
    let owner = device.join("device");
    let controllers = entries(&owner).into_iter().chain([owner]);
    let controllers = controllers.filter(|at| at.join("ctrl_loss_tmo").exists());
    transports
        .chain(controllers.map(|at| first_enabled(&at, &CONTROLLER)))
        .max()
        .unwrap_or_default()
}

/// The first enabled timeout among `times`.
fn first_enabled(at: &Path, times: &[&str]) -> Duration {
    let seconds = |name: &&str| text(&at.join(name))?.parse::<u32>().ok();
    times.iter().find_map(seconds).map_or(INFINITE, |time| Duration::from_secs(time.into()))
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

fn text(path: &Path) -> Option<String> {
    fs::read_to_string(path).ok().map(|text| text.trim_end().to_owned())
}

#[cfg(test)]
mod tests {
    use super::{INFINITE, max_write_delay};
    use std::fs;
    use std::os::unix::fs::symlink;
    use std::path::Path;
    use std::time::Duration;

    /// A fake sysfs.
    struct Sysfs(tempfile::TempDir);

    impl Sysfs {
        fn new() -> Sysfs {
            let sysfs = Sysfs(tempfile::tempdir().unwrap());
            fs::create_dir_all(sysfs.0.path().join("dev/block")).unwrap();
            sysfs
        }

        fn set(&self, file: &str, what: &str) {
            let file = self.0.path().join(file);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, format!("{what}\n")).unwrap();
        }

        /// Adds a device with a request timeout of 30 s.
        fn device(&self, minor: u32, at: &str) {
            self.set(&format!("{at}/queue/io_timeout"), "30000");
            self.number(minor, at);
        }

        fn number(&self, minor: u32, at: &str) {
            let root = self.0.path();
            symlink(root.join(at), root.join(format!("dev/block/8:{minor}"))).unwrap();
        }

        fn seconds(&self, minor: u32) -> Option<u64> {
            self.delay(minor).map(|time| time.as_secs())
        }

        fn delay(&self, minor: u32) -> Option<Duration> {
            max_write_delay(self.0.path(), rustix::fs::makedev(8, minor))
        }
    }

    const ISCSI: &str = "devices/host2/session1/target2:0:0/2:0:0:0/block/sda";

    #[test]
    fn delay_includes_retries() {
        let sysfs = Sysfs::new();
        sysfs.device(0, "devices/pci0/host0/target0:0:0/0:0:0:0/block/sda");
        assert_eq!(sysfs.seconds(0), Some(180));
        sysfs.set("devices/pci0/host0/target0:0:0/0:0:0:0/block/sda/sda1/partition", "1");
        sysfs.number(1, "devices/pci0/host0/target0:0:0/0:0:0:0/block/sda/sda1");
        assert_eq!(sysfs.seconds(1), Some(180));
    }

    #[test]
    fn delay_includes_path_loss_timeout() {
        let sysfs = Sysfs::new();
        sysfs.device(0, ISCSI);
        sysfs.set("class/iscsi_session/session1/recovery_tmo", "120");
        assert_eq!(sysfs.seconds(0), Some(300));
        sysfs.set("class/iscsi_session/session1/recovery_tmo", "-1");
        assert_eq!(sysfs.delay(0), Some(INFINITE));
        sysfs.device(1, "devices/host3/rport-3:0-1/target3:0:1/3:0:1:0/block/sdb");
        sysfs.set("class/fc_remote_ports/rport-3:0-1/fast_io_fail_tmo", "off");
        sysfs.set("class/fc_remote_ports/rport-3:0-1/dev_loss_tmo", "60");
        assert_eq!(sysfs.seconds(1), Some(240));
        sysfs.set("class/fc_remote_ports/rport-3:0-1/fast_io_fail_tmo", "5");
        assert_eq!(sysfs.seconds(1), Some(185));
    }

    #[test]
    fn the_slowest_controller_of_a_subsystem_counts() {
        let sysfs = Sysfs::new();
        let root = sysfs.0.path();
        sysfs.device(0, "devices/virtual/nvme-subsystem/nvme-subsys0/nvme0n1");
        let owner = Path::new("devices/virtual/nvme-subsystem/nvme-subsys0");
        symlink(root.join(owner), root.join(owner).join("nvme0n1/device")).unwrap();
        for (controller, time) in [("nvme0", "600"), ("nvme1", "60")] {
            let at = format!("devices/virtual/nvme-fabrics/ctl/{controller}");
            sysfs.set(&format!("{at}/ctrl_loss_tmo"), time);
            sysfs.set(&format!("{at}/fast_io_fail_tmo"), "off");
            symlink(root.join(at), root.join(owner).join(controller)).unwrap();
        }
        assert_eq!(sysfs.seconds(0), Some(780));
    }

    #[test]
    fn stacked_device_inherits_delay_and_unknown_driver_has_none() {
        let sysfs = Sysfs::new();
        sysfs.device(0, ISCSI);
        sysfs.set("class/iscsi_session/session1/recovery_tmo", "5");
        let map = sysfs.0.path().join("devices/virtual/block/dm-0/slaves");
        fs::create_dir_all(&map).unwrap();
        symlink(sysfs.0.path().join(ISCSI), map.join("sda")).unwrap();
        sysfs.number(9, "devices/virtual/block/dm-0");
        assert_eq!(sysfs.seconds(9), Some(185));
        sysfs.set("devices/virtio1/block/vda/size", "9");
        sysfs.number(16, "devices/virtio1/block/vda");
        assert_eq!((sysfs.delay(16), sysfs.delay(17)), (None, None));
    }
}
