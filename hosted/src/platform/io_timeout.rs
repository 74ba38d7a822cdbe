//! How long a block device may hold a write before it lands or fails.
//!
//! A mount that is gone without proof may have begun a write that a driver still tries to deliver:
//! while it sends a request again, and while it waits for a lost path to come back. What the
//! drivers of this host do, they say in sysfs.
//!
//! # Invariants
//!
//! * It is never too short where something is known: of several paths the slowest counts, and what
//!   is off has no end.
//!
//! What this module deliberately doesn't know: other hosts, which have the same device by the same
//! drivers or need an operator's number; and who waits for that long.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How often a request that wasn't answered in time is sent again: `SD_MAX_RETRIES` of Linux's SCSI
/// disks, `max_retries` of its NVMe driver.
const RETRIES: u32 = 5;
/// A time that doesn't end: the longest that can be told.
const ENDLESS: Duration = Duration::from_millis(u32::MAX as u64);

/// Transports that wait for a lost path: what their part of the device's path begins with, their
/// class, and the time in seconds after which they fail what waits. The first that is on counts.
const PATHS: [(&str, &str, &[&str]); 3] = [
    ("session", "iscsi_session", &["recovery_tmo"]),
    ("rport-", "fc_remote_ports", &["fast_io_fail_tmo", "dev_loss_tmo"]),
    ("port-", "srp_remote_ports", &["fast_io_fail_tmo", "dev_loss_tmo"]),
];
/// The same for NVMe over fabrics.
const CONTROLLER: [&str; 2] = ["fast_io_fail_tmo", "ctrl_loss_tmo"];

/// How long a block device, given by its number, may hold a write. None if its driver doesn't say.
#[must_use]
pub fn held_for(sys: &Path, device: u64) -> Option<Duration> {
    let number = format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
    of(sys, &sys.join("dev/block").join(number).canonicalize().ok()?)
}

/// The same of a device's directory.
fn of(sys: &Path, device: &Path) -> Option<Duration> {
    let device = match device.join("partition").exists() {
        true => device.parent()?,
        false => device,
    };
    let parts = entries(&device.join("slaves"));
    if !parts.is_empty() {
        return parts.iter().filter_map(|part| of(sys, &part.canonicalize().ok()?)).max();
    }
    let request: u32 = text(&device.join("queue/io_timeout"))?.parse().ok()?;
    let requests = Duration::from_millis(request.into()) * (RETRIES + 1);
    Some(requests.saturating_add(path(sys, device)).min(ENDLESS))
}

/// For how long requests wait for a lost path.
fn path(sys: &Path, device: &Path) -> Duration {
    let above = device.iter().filter_map(|name| name.to_str());
    let transports = above.filter_map(|name| {
        let is_it = |(start, class, _): &&(&str, &str, &[&str])| {
            name.starts_with(start) && sys.join("class").join(class).join(name).exists()
        };
        let (_, class, times) = PATHS.iter().find(is_it)?;
        Some(wait(&sys.join("class").join(class).join(name), times))
    });
    // With several controllers the device belongs to their subsystem.
    let owner = device.join("device");
    let controllers = entries(&owner).into_iter().chain([owner]);
    let controllers = controllers.filter(|at| at.join("ctrl_loss_tmo").exists());
    transports.chain(controllers.map(|at| wait(&at, &CONTROLLER))).max().unwrap_or_default()
}

/// The first of these times that is on.
fn wait(at: &Path, times: &[&str]) -> Duration {
    let seconds = |name: &&str| text(&at.join(name))?.parse::<u32>().ok();
    times.iter().find_map(seconds).map_or(ENDLESS, |time| Duration::from_secs(time.into()))
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

fn text(path: &Path) -> Option<String> {
    fs::read_to_string(path).ok().map(|text| text.trim_end().to_owned())
}

#[cfg(test)]
mod tests {
    use super::{ENDLESS, held_for};
    use std::fs;
    use std::os::unix::fs::symlink;
    use std::path::Path;
    use std::time::Duration;

    /// A sysfs of its own.
    struct Sysfs(tempfile::TempDir);

    impl Sysfs {
        fn new() -> Sysfs {
            let sysfs = Sysfs(tempfile::tempdir().unwrap());
            fs::create_dir_all(sysfs.0.path().join("dev/block")).unwrap();
            sysfs
        }

        fn says(&self, file: &str, what: &str) {
            let file = self.0.path().join(file);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, format!("{what}\n")).unwrap();
        }

        /// A device in this directory, whose requests may take 30 s.
        fn device(&self, minor: u32, at: &str) {
            self.says(&format!("{at}/queue/io_timeout"), "30000");
            self.number(minor, at);
        }

        fn number(&self, minor: u32, at: &str) {
            let root = self.0.path();
            symlink(root.join(at), root.join(format!("dev/block/8:{minor}"))).unwrap();
        }

        fn seconds(&self, minor: u32) -> Option<u64> {
            self.held(minor).map(|time| time.as_secs())
        }

        fn held(&self, minor: u32) -> Option<Duration> {
            held_for(self.0.path(), rustix::fs::makedev(8, minor))
        }
    }

    const ISCSI: &str = "devices/host2/session1/target2:0:0/2:0:0:0/block/sda";

    #[test]
    fn a_request_is_sent_again_and_then_fails() {
        let sysfs = Sysfs::new();
        sysfs.device(0, "devices/pci0/host0/target0:0:0/0:0:0:0/block/sda");
        assert_eq!(sysfs.seconds(0), Some(180));
        sysfs.says("devices/pci0/host0/target0:0:0/0:0:0:0/block/sda/sda1/partition", "1");
        sysfs.number(1, "devices/pci0/host0/target0:0:0/0:0:0:0/block/sda/sda1");
        assert_eq!(sysfs.seconds(1), Some(180));
    }

    #[test]
    fn transports_wait_for_lost_paths() {
        let sysfs = Sysfs::new();
        sysfs.device(0, ISCSI);
        sysfs.says("class/iscsi_session/session1/recovery_tmo", "120");
        assert_eq!(sysfs.seconds(0), Some(300));
        sysfs.says("class/iscsi_session/session1/recovery_tmo", "-1");
        assert_eq!(sysfs.held(0), Some(ENDLESS));
        sysfs.device(1, "devices/host3/rport-3:0-1/target3:0:1/3:0:1:0/block/sdb");
        sysfs.says("class/fc_remote_ports/rport-3:0-1/fast_io_fail_tmo", "off");
        sysfs.says("class/fc_remote_ports/rport-3:0-1/dev_loss_tmo", "60");
        assert_eq!(sysfs.seconds(1), Some(240));
        sysfs.says("class/fc_remote_ports/rport-3:0-1/fast_io_fail_tmo", "5");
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
            sysfs.says(&format!("{at}/ctrl_loss_tmo"), time);
            sysfs.says(&format!("{at}/fast_io_fail_tmo"), "off");
            symlink(root.join(at), root.join(owner).join(controller)).unwrap();
        }
        assert_eq!(sysfs.seconds(0), Some(780));
    }

    #[test]
    fn what_is_made_of_others_is_as_slow_as_they_and_some_say_nothing() {
        let sysfs = Sysfs::new();
        sysfs.device(0, ISCSI);
        sysfs.says("class/iscsi_session/session1/recovery_tmo", "5");
        let map = sysfs.0.path().join("devices/virtual/block/dm-0/slaves");
        fs::create_dir_all(&map).unwrap();
        symlink(sysfs.0.path().join(ISCSI), map.join("sda")).unwrap();
        sysfs.number(9, "devices/virtual/block/dm-0");
        assert_eq!(sysfs.seconds(9), Some(185));
        sysfs.says("devices/virtio1/block/vda/size", "9");
        sysfs.number(16, "devices/virtio1/block/vda");
        assert_eq!((sysfs.held(16), sysfs.held(17)), (None, None));
    }
}
