//! `outrider resize` and `outrider enable`, and the selection of features.
//!
//! Needs root and /dev/fuse.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::loop_device::LoopDevice;
use crate::needs::Need;
use crate::process::{program, until, unused_port};
use crate::volume::{Mount, Volume};
use serde_json::Value;
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

const MIB: u64 = 1 << 20;

/// Runs the program with `path` in place of "PATH". Returns its output; a failure has one line.
pub(crate) fn outrider(path: &Path, args: &[&str], status: i32) -> String {
    let args = args.iter().map(|arg| if *arg == "PATH" { path } else { Path::new(arg) });
    let output = Command::new(program()).args(args).output().unwrap();
    assert_eq!(output.status.code(), Some(status), "{output:?}");
    let is_error = output.stdout.is_empty();
    let text = String::from_utf8(if is_error { output.stderr } else { output.stdout }).unwrap();
    assert!(!is_error || text.lines().count() <= 1, "{text}");
    text
}

pub(crate) fn json(path: &Path, args: &[&str]) -> Value {
    serde_json::from_str(&outrider(path, args, 0)).unwrap()
}

pub(crate) fn grow_device(volume: &Volume, bytes: u64) {
    File::options().write(true).open(volume.device()).unwrap().set_len(bytes).unwrap();
}

fn size(at: &Path) -> u64 {
    json(at, &["df", "--json", "PATH"])["bytes"].as_u64().unwrap()
}

fn chunk(number: u64) -> Vec<u8> {
    number.to_le_bytes().repeat(MIB as usize / 8)
}

/// Writes up to `most` MiB. Returns how many fit.
pub(crate) fn fill(path: &Path, most: u64) -> u64 {
    let mut file = File::create(path).unwrap();
    let fits = |number: &u64| match file.write_all(&chunk(*number)) {
        Err(error) if error.kind() == ErrorKind::StorageFull => false,
        written => written.map(|()| true).unwrap(),
    };
    let chunks = (0..most).take_while(fits).count() as u64;
    file.sync_all().unwrap();
    chunks
}

pub(crate) fn assert_filled(path: &Path, chunks: u64) {
    let (file, mut read) = (File::open(path).unwrap(), chunk(0));
    for number in 0..chunks {
        file.read_exact_at(&mut read, number * MIB).unwrap();
        assert!(read == chunk(number), "{number}");
    }
}

/// Stops the loop of another thread, also after a failed assertion.
pub(crate) struct Stop<'a>(pub(crate) &'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn full_volume_grows_under_two_mounts() {
    if !Need::Python.is_met() {
        return;
    }
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let ((one, here), (two, there)) = (volume.mount("one"), volume.mount("two"));
    let first = fill(&here.join("first"), 64);
    assert!(first < 64);
    assert!(outrider(&here, &["resize", "PATH"], 0).contains("already fills"));
    assert!(outrider(&here, &["resize", "PATH", "65M"], 1).contains("beyond the end"));
    grow_device(&volume, 160 * MIB);
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = Stop(&is_done);
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                assert_filled(&there.join("first"), 1);
                std::thread::sleep(std::time::Duration::from_millis(20));
            }
        });
        let grown = json(&here, &["resize", "--json", "PATH", "96M"]);
        assert_eq!([&grown["bytes_before"], &grown["bytes"]], [64 * MIB, 96 * MIB]);
        assert_eq!(fill(&there.join("second"), 16), 16);
        let grown = outrider(&volume.device(), &["resize", "PATH"], 0);
        assert!(grown.contains("grown from 96 MiB to 160 MiB"), "{grown}");
        assert_eq!(fill(&here.join("third"), 48), 48);
    });
    assert!(outrider(&here, &["resize", "PATH", "96M"], 1).contains("cannot shrink"));
    until("both mounts show the new size", || (size(&there) == 160 * MIB).then_some(()));
    assert_filled(&here.join("second"), 16);
    assert_filled(&there.join("third"), 48);
    outrider(&here, &["scrub", "PATH"], 0);
    one.stop();
    two.stop();
    server.stop();
    volume.check();
    assert_second_reader_agrees(&volume, 160 * MIB);
    // An offline change puts the size into the super block.
    outrider(&volume.device(), &["tune", "-L", "grown", "PATH"], 0);
    let mut blocks = [0; 8];
    File::open(volume.device()).unwrap().read_exact_at(&mut blocks, 16 * 4096 + 152).unwrap();
    assert_eq!(u64::from_le_bytes(blocks) * 4096, 160 * MIB);
    volume.check();
    let mut server = volume.serve();
    let (mount, at) = volume.mount("one");
    assert_filled(&at.join("first"), first);
    assert_eq!(size(&at), 160 * MIB);
    mount.stop();
    server.stop();
    volume.check();
}

pub(crate) fn assert_second_reader_agrees(volume: &Volume, bytes: u64) {
    let reader = concat!(tests_dir!(), "/independent/read_volume.py");
    let output = Command::new("python3").arg(reader).arg(volume.device()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let read: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(read["blocks"], bytes / 4096);
}

#[test]
fn host_without_rescan_is_named() {
    let Some(volume) = Volume::make("64M") else { return };
    let Some(device) = LoopDevice::with(&volume.device(), &["--direct-io=on"]) else { return };
    let mut server = volume.serve();
    let (at, mut command) = (volume.at("stale"), Command::new(program()));
    command.args(["mount", "-f", device.name()]).arg(&at);
    let mount = Mount::start(&mut command, &at);
    grow_device(&volume, 128 * MIB);
    let refusal = outrider(&volume.device(), &["resize", "PATH"], 1);
    for part in ["client 1", "sees only 64 MiB", "losetup -c"] {
        assert!(refusal.contains(part), "{refusal}");
    }
    assert_eq!(size(&at), 64 * MIB);
    assert!(Command::new("losetup").args(["-c", device.name()]).status().unwrap().success());
    outrider(&at, &["resize", "PATH"], 0);
    assert_eq!(fill(&at.join("large"), 70), 70);
    mount.stop();
    server.stop();
    volume.check();
}

#[test]
fn grown_volume_is_repaired_without_super_block_or_roots() {
    let (super_block, quorum, ring, mirror) = (16..17, 32..39, 64..128, 16319..16383);
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let (mount, at) = volume.mount("at");
    grow_device(&volume, 128 * MIB);
    outrider(&at, &["resize", "PATH"], 0);
    assert_eq!(fill(&at.join("large"), 70), 70);
    mount.stop();
    server.stop();
    let intact = volume.at("copies").join("intact");
    fs::copy(volume.device(), &intact).unwrap();
    for (lost, device_mib) in [
        (vec![super_block.clone()], 192),
        (vec![ring.clone(), mirror.clone()], 192),
        (vec![quorum.clone(), ring.clone(), mirror.clone()], 128),
        (vec![super_block, quorum, ring, mirror], 128),
    ] {
        fs::copy(&intact, volume.device()).unwrap();
        grow_device(&volume, device_mib * MIB);
        let file = File::options().write(true).open(volume.device()).unwrap();
        for blkno in lost.iter().cloned().flatten() {
            file.write_all_at(&[0x5a; 4096], blkno * 4096).unwrap();
        }
        let mut repair = Command::new(program());
        repair.args(["repair", "--fenced", "any"]).arg(volume.device());
        let repaired = repair.output().unwrap();
        assert_eq!(repaired.status.code(), Some(1), "{lost:?}: {repaired:?}");
        volume.check();
        let (mount, at) = volume.mount_with("at", "snapshot");
        assert_eq!(size(&at), 128 * MIB, "{lost:?}");
        assert_filled(&at.join("large"), 70);
        mount.stop();
    }
}

#[test]
fn features_are_selected_by_name() {
    let Some(volume) = Volume::empty() else { return };
    let (device, voter) = (volume.device(), format!("0,127.0.0.1,{}", unused_port()));
    let features = || {
        let printed = json(&device, &["print", "--json", "PATH", "super"]);
        printed["super"]["features"]["incompat"].as_u64().unwrap()
    };
    let mkfs = |options: &[&str]| {
        let args = [&["mkfs", "-f", "-s", "64M", "-Q", &voter], options, &["PATH"]].concat();
        outrider(&device, &args, 0);
        features()
    };
    assert_eq!(mkfs(&["-O", "^checksums,^redundancy"]), mkfs(&[]) & !0x11_0040);
    assert_eq!(mkfs(&["-O", "none,redundancy", "-O", "checksums"]), mkfs(&[]));
    assert_eq!(mkfs(&["-O", "none"]), 0xb31);
    let unknown = outrider(&device, &["mkfs", "-f", "-O", "acl", "PATH"], 2);
    assert!(unknown.contains("redundancy, quotas"), "{unknown}");
    let required = outrider(&device, &["mkfs", "-f", "-O", "^acls", "PATH"], 2);
    assert!(required.contains("every volume needs acls"), "{required}");

    let status = outrider(&device, &["status", "PATH"], 3);
    let lacking = ", features 0.2\nA new volume would also have: redundancy, checksums, \
                   overwrite-checksums\n";
    assert!(status.contains(lacking), "{status}");
    assert!(outrider(&device, &["enable", "quotas", "PATH"], 1).contains("no server is running"));
    assert!(outrider(&device, &["enable", "0.2", "PATH"], 0).contains("already enabled"));
    assert!(outrider(&device, &["enable", "redundancy", "PATH"], 1).contains("tune -O redundancy"));
    outrider(&device, &["tune", "-O", "snapshots,redundancy", "PATH"], 0);
    assert_eq!(features(), 0x8cb71);
    volume.check();
}
