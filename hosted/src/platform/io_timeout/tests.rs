//! Tests on a sysfs tree that was captured from a guest.

use super::{INFINITE, OnFailure, WriteDelay, device_delay, device_dir, judge_targets};
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::time::Duration;
use std::{fs, io};

const VIRTIO_BLK: &str = "254:0";
const VIRTIO_SCSI: &str = "8:0";
const ISCSI: &str = "8:16";
const NBD: &str = "43:0";
const NVME_PCI: &str = "259:1";
const NVME_TCP: &str = "259:4";

struct Sysfs(tempfile::TempDir);

impl Sysfs {
    fn captured() -> Sysfs {
        let sysfs = Sysfs(tempfile::tempdir().unwrap());
        sysfs.add(include_str!("linux-6.1.txt"));
        sysfs
    }

    fn add(&self, listing: &str) {
        for line in listing.lines().filter(|line| !line.starts_with('#')) {
            match (line.split_once(" = "), line.split_once(" -> ")) {
                (Some((file, text)), _) => fs::write(self.at(file), format!("{text}\n")).unwrap(),
                (_, link) => symlink(link.unwrap().1, self.at(link.unwrap().0)).unwrap(),
            }
        }
    }

    fn at(&self, path: &str) -> PathBuf {
        let path = self.0.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        path
    }

    fn delay(&self, number: &str) -> WriteDelay {
        let (major, minor) = number.split_once(':').unwrap();
        let device = rustix::fs::makedev(major.parse().unwrap(), minor.parse().unwrap());
        device_delay(self.0.path(), &device_dir(self.0.path(), device), &read_table)
    }
}

/// A map is named after its targets, and `queueing` is a multipath map that queues.
fn read_table(map: &str) -> io::Result<OnFailure> {
    if map == "denied" {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    let kinds = Vec::from_iter(map.split('+').map(|it| it.replace("queueing", "multipath")));
    judge_targets(&kinds, || Ok(map == "queueing"))
}

fn bounded(seconds: u64) -> WriteDelay {
    WriteDelay { timeouts: Some(Duration::from_secs(seconds)), is_bounded: true }
}

fn unbounded(seconds: u64) -> WriteDelay {
    WriteDelay { is_bounded: false, ..bounded(seconds) }
}

#[test]
fn delays_of_captured_devices() {
    let sysfs = Sysfs::captured();
    assert_eq!(sysfs.delay(ISCSI), bounded(660));
    assert_eq!(sysfs.delay(NVME_PCI), bounded(180));
    assert_eq!(sysfs.delay(NVME_TCP), bounded(780));
    assert_eq!(sysfs.delay(VIRTIO_SCSI), unbounded(180));
    assert_eq!(sysfs.delay(NBD), unbounded(180));
    assert_eq!(sysfs.delay(VIRTIO_BLK), WriteDelay::UNKNOWN);
    assert_eq!(sysfs.delay("1:1"), WriteDelay::UNKNOWN);
}

#[test]
fn delay_follows_scsi_settings() {
    let sysfs = Sysfs::captured();
    sysfs.add("dev/block/8:16/device/scsi_disk/1:0:0:0/max_retries = 1");
    assert_eq!(sysfs.delay(ISCSI), bounded(300));
    sysfs.add("class/iscsi_session/session1/recovery_tmo = -1");
    assert_eq!(sysfs.delay(ISCSI).timeouts, Some(INFINITE));
    sysfs.add("class/iscsi_session/session1/recovery_tmo = 5");
    sysfs.add("dev/block/8:16/device/scsi_disk/1:0:0:0/max_retries = -1");
    assert_eq!(sysfs.delay(ISCSI).timeouts, Some(INFINITE));
}

#[test]
fn delay_follows_nvme_settings_and_the_slowest_path() {
    let sysfs = Sysfs::captured();
    sysfs.add("dev/block/259:1/device/nvme1/nvme0c1n1/queue/io_timeout = 60000");
    assert_eq!(sysfs.delay(NVME_PCI), bounded(360));
    sysfs.add("dev/block/259:4/device/nvme2/fast_io_fail_tmo = 5");
    assert_eq!(sysfs.delay(NVME_TCP), bounded(185));
    sysfs.add("module/nvme_core/parameters/max_retries = 9");
    assert_eq!(sysfs.delay(NVME_TCP), bounded(305));
    sysfs.add("dev/block/259:4/delayed_removal_secs = 100");
    assert_eq!(sysfs.delay(NVME_TCP), bounded(405));
}

/// These devices are not from the capture.
#[test]
fn partitions_stacked_devices_and_fibre_channel() {
    let sysfs = Sysfs::captured();
    sysfs.add("dev/block/8:16/sdb1/partition = 1\ndev/block/8:17 -> 8:16/sdb1");
    assert_eq!(sysfs.delay("8:17"), bounded(660));

    sysfs.add(
        "devices/host3/rport-3:0-1/target3:0:1/3:0:1:0/block/sdc/queue/io_timeout = 30000\n\
         dev/block/8:32 -> ../../devices/host3/rport-3:0-1/target3:0:1/3:0:1:0/block/sdc\n\
         class/fc_remote_ports/rport-3:0-1/fast_io_fail_tmo = off\n\
         class/fc_remote_ports/rport-3:0-1/dev_loss_tmo = 60",
    );
    assert_eq!(sysfs.delay("8:32"), bounded(240));
    sysfs.add("class/fc_remote_ports/rport-3:0-1/fast_io_fail_tmo = 5");
    assert_eq!(sysfs.delay("8:32"), bounded(185));

    sysfs.add("dev/block/147:0/slaves/sdb -> ../../8:16");
    assert_eq!(sysfs.delay("147:0"), unbounded(660), "an unknown layer passes on no bound");

    sysfs.add("dev/block/253:0/dm/name = linear+striped");
    sysfs.add("dev/block/253:0/slaves/sdb -> ../../8:16\ndev/block/253:0/slaves/sdc -> ../../8:32");
    assert_eq!(sysfs.delay("253:0"), bounded(660));
    sysfs.add("dev/block/253:0/slaves/vda -> ../../254:0");
    assert_eq!(sysfs.delay("253:0"), unbounded(660));
}

#[test]
fn map_is_bounded_only_if_its_table_shows_that_it_fails_requests() {
    let sysfs = Sysfs::captured();
    sysfs.add(
        "dev/block/253:0/slaves/sdb -> ../../8:16\n\
         dev/block/253:0/slaves/nvme0n1 -> ../../259:1\n\
         dev/block/253:1/dm/name = crypt\n\
         dev/block/253:1/slaves/dm-0 -> ../../253:0",
    );
    for (map, expected) in [
        ("linear", bounded(660)),
        ("multipath", bounded(660 + 180)),
        ("queueing", unbounded(660)),
        ("denied", unbounded(660)),
        ("linear+thin", unbounded(660)),
    ] {
        sysfs.add(&format!("dev/block/253:0/dm/name = {map}"));
        assert_eq!(sysfs.delay("253:0"), expected, "{map}");
        assert_eq!(sysfs.delay("253:1"), expected, "LUKS on {map}");
    }
}

#[test]
fn nvme_multipath_with_ana_is_unbounded() {
    let sysfs = Sysfs::captured();
    sysfs.add("dev/block/259:4/device/nvme2/nvme2c2n1/ana_state = optimized");
    assert_eq!(sysfs.delay(NVME_TCP), unbounded(780));
}
