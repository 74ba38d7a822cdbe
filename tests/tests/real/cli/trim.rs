//! `outrider trim`, fstrim(8) and `-o discard`.
//!
//! Needs root and /dev/fuse.
#![allow(clippy::unwrap_used, reason = "tests")]

use super::online::{assert_filled, assert_second_reader_agrees, fill, json, outrider};
use crate::loop_device::LoopDevice;
use crate::namespace::Namespace;
use crate::needs::Need;
use crate::process::{Process, program, until};
use crate::volume::{Mount, Volume};
use outrider_hosted::platform::disk::count_blocks;
use rustix::fs::{SeekFrom, seek};
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::process::Command;

const MIB: u64 = 1 << 20;

/// The bytes that the image file takes on its own file system.
fn allocated(volume: &Volume) -> u64 {
    volume.device().metadata().unwrap().blocks() * 512
}

#[test]
fn trim_frees_deleted_files_and_keeps_the_others() {
    if !Need::Python.is_met() {
        return;
    }
    let Some(volume) = Volume::make("256M") else { return };
    let mut server = volume.serve();
    let ((one, here), (two, there)) = (volume.mount("one"), volume.mount("two"));
    fill(&there.join("kept"), 8);
    fill(&here.join("gone"), 128);
    fs::remove_file(here.join("gone")).unwrap();
    let tail = json(&here, &["trim", "--json", "-o", "200M", "-l", "8M", "PATH"]);
    assert!(tail["bytes_trimmed"].as_u64().unwrap() <= 8 * MIB && allocated(&volume) > 128 * MIB);
    // The used size and 5 % of the volume. The zone for runs is almost untouched.
    until("the space is given back", || {
        outrider(&here, &["trim", "PATH"], 0);
        (allocated(&volume) <= 8 * MIB + 256 * MIB / 20).then_some(())
    });
    outrider(&here, &["trim", "-o", "1G", "PATH"], 1);
    outrider(&volume.device(), &["trim", "PATH"], 1);
    let (read_only, at) = volume.mount_with("read-only", "ro");
    assert!(outrider(&at, &["trim", "PATH"], 1).contains("read-only"));
    assert_filled(&at.join("kept"), 8);
    assert_eq!(fill(&here.join("later"), 16), 16);
    assert_filled(&there.join("later"), 16);
    [one, two, read_only].into_iter().for_each(Mount::stop);
    server.stop();
    volume.check();
    assert_second_reader_agrees(&volume, 256 * MIB);
}

#[test]
fn fstrim_discards_a_block_device_as_its_timer_does() {
    let Some(volume) = Volume::make("128M") else { return };
    let Some(device) = LoopDevice::with(&volume.device(), &["--direct-io=on"]) else { return };
    let mut server = volume.serve();
    let (at, mut command) = (volume.at("loop"), Command::new(program()));
    command.args(["mount", "-f", device.name()]).arg(&at);
    let mount = Mount::start(&mut command, &at);
    fill(&at.join("gone"), 48);
    fs::remove_file(at.join("gone")).unwrap();
    let (table, mounts) =
        (volume.device().with_file_name("table"), fs::read_to_string("/proc/mounts"));
    let own = |line: &&str| line.split(' ').nth(1) == at.to_str();
    fs::write(&table, format!("{}\n", mounts.unwrap().lines().find(own).unwrap())).unwrap();
    until("the space is given back", || {
        let trimmed = Command::new("fstrim").arg("--listed-in").arg(&table).output().unwrap();
        assert!(trimmed.status.success(), "{trimmed:?}");
        (allocated(&volume) < 16 * MIB).then_some(())
    });
    mount.stop();
    server.stop();
    volume.check();
}

#[test]
fn discard_option_frees_what_another_mount_deletes() {
    let Some(volume) = Volume::make("128M") else { return };
    let mut server = volume.serve();
    let ((one, here), (two, _)) = (volume.mount("one"), volume.mount_with("two", "discard"));
    fill(&here.join("kept"), 4);
    fill(&here.join("gone"), 64);
    fs::remove_file(here.join("gone")).unwrap();
    until("the space is given back", || (allocated(&volume) < 24 * MIB).then_some(()));
    assert_filled(&here.join("kept"), 4);
    [one, two].into_iter().for_each(Mount::stop);
    server.stop();
    volume.check();
}

/// The granularity is no power of two, and more than a mount would discard at once. The units are
/// not aligned with the device's start, as in a partition.
#[test]
fn trim_and_discard_option_send_whole_units_of_the_device() {
    const UNIT: u64 = 21 * MIB;
    let Some(volume) = Volume::make("192M") else { return };
    // Afterwards only a discard makes a hole.
    fs::write(volume.device(), fs::read(volume.device()).unwrap()).unwrap();
    let Some(device) = LoopDevice::with(&volume.device(), &["--direct-io=on"]) else { return };
    let (namespace, mut server) = (Namespace::new(&volume), volume.serve());
    let (name, sysfs) = (device.name(), device.name().replace("/dev", "/sys/block"));
    let discards = || {
        let stat = fs::read_to_string(format!("{sysfs}/stat")).unwrap();
        let field = |nth| stat.split_whitespace().nth(nth).unwrap().parse::<u64>().unwrap();
        [field(11), field(13) * 512]
    };
    let before = discards();
    namespace.sh(&format!(
        "echo {UNIT} > $D/unit; mount --bind $D/unit {sysfs}/queue/discard_granularity
         echo {MIB} > $D/first; mount --bind $D/first {sysfs}/discard_alignment
         mkdir $D/at; $OUTRIDER mount -o discard {name} $D/at
         fallocate -l 80M $D/at/gone; sync $D/at/gone; rm $D/at/gone"
    ));
    until("the option discards", || (discards() != before).then_some(()));
    let trimmed = namespace.sh("$OUTRIDER trim --json $D/at; $OUTRIDER umount $D/at");
    let trimmed: serde_json::Value = serde_json::from_str(&trimmed).unwrap();
    let trimmed = trimmed["bytes_trimmed"].as_u64().unwrap();
    assert!(trimmed > 0 && trimmed.is_multiple_of(UNIT), "{trimmed}");
    let [count, bytes] = [0, 1].map(|nth| discards()[nth] - before[nth]);
    assert!(bytes % UNIT == 0 && count <= bytes / UNIT, "{count} discards of {bytes} bytes");
    let hole = seek(File::open(volume.device()).unwrap(), SeekFrom::Hole(0)).unwrap();
    assert_eq!(hole % UNIT, MIB);
    server.stop();
    volume.check();
}

/// A server measures its device before each renewal of its lease. The discard waits because the
/// loop device's file is in a frozen volume.
#[test]
fn device_is_measured_during_a_discard() {
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let (mount, at) = volume.mount("at");
    fill(&at.join("backing"), 4);
    let Some(device) = LoopDevice::over(&at.join("backing")) else { return };
    let file = File::open(device.name()).unwrap();
    outrider(&at, &["freeze", "--timeout", "3m", "PATH"], 0);
    let mut discard = Process::start(Command::new("blkdiscard").args(["-f", device.name()]));
    let in_flight = format!("{}/inflight", device.name().replace("/dev", "/sys/block"));
    until("the discard is in flight", || {
        let counts = fs::read_to_string(&in_flight).unwrap();
        (counts.split_whitespace().nth(1) != Some("0")).then_some(())
    });
    assert_eq!(count_blocks(&file).unwrap(), 4 * MIB / 4096);
    assert!(discard.is_running());
    outrider(&at, &["thaw", "PATH"], 0);
    assert!(discard.wait().success());
    drop((file, device));
    mount.stop();
    server.stop();
}
