//! Compatibility with volumes created by version 0.1.
//!
//! `volumes/` has two images, filled by `fill.py`: one after a clean shutdown, and a copy taken
//! while its server and a mount were running. `first.list` is the output of `list.py` for both. The
//! images are never regenerated.
//!
//! Needs root and /dev/fuse.
#![allow(clippy::unwrap_used, reason = "tests")]

mod archive;
mod releases;

use crate::cli::online;
use crate::cli::quota::{quota, report};
use crate::failure::journals::has_journal;
use crate::needs::Need;
use crate::posix::acls::{ACCESS, shared_with_1234};
use crate::posix::chattr::chattr;
use crate::process::{program, unused_port};
use crate::volume::Volume;
use outrider_core::format::features::{INCOMPAT_REDUNDANCY, INCOMPAT_REQUIRED};
use rustix::fs::{FallocateFlags, IFlags, XattrFlags, fallocate, getxattr, setxattr};
use serde_json::Value;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;

/// Both images have the same identity, and a host runs only one server for a volume's slot.
static VOLUME: Mutex<()> = Mutex::new(());

fn volumes() -> PathBuf {
    Path::new(tests_dir!()).join("volumes")
}

/// Unpacks an image.
fn unpacked(name: &str) -> Option<Volume> {
    let volume = Volume::empty()?;
    let unpack =
        "import lzma, shutil, sys; shutil.copyfileobj(lzma.open(sys.argv[1]), sys.stdout.buffer)";
    let mut python = Command::new("python3");
    python.args(["-c", unpack]).arg(volumes().join(name));
    python.stdout(File::create(volume.device()).unwrap());
    assert!(python.status().unwrap().success());
    Some(volume)
}

/// Runs the program on the volume.
fn outrider(volume: &Volume, args: &[&str]) {
    let output = Command::new(program()).args(args).arg(volume.device()).output().unwrap();
    assert!(output.status.success(), "{args:?}: {output:?}");
}

/// Asserts that the mount's contents match `first.list`.
fn assert_original_contents(at: &Path) {
    let listed = Command::new("python3").arg(volumes().join("list.py")).arg(at).output().unwrap();
    let (listed, wanted) = (
        String::from_utf8(listed.stdout).unwrap(),
        fs::read_to_string(volumes().join("first.list")).unwrap(),
    );
    assert!(wanted.lines().count() > 400);
    for (found, wanted) in listed.lines().zip(wanted.lines()) {
        assert_eq!(found, wanted);
    }
    assert_eq!(listed.lines().count(), wanted.lines().count());
}

/// Mounts the volume, compares its contents, and changes it.
fn assert_intact_and_writable(volume: &Volume) {
    let (mount, at) = volume.mount("at");
    assert_original_contents(&at);
    fs::write(at.join("dir/deep/new"), "new").unwrap();
    fs::remove_dir_all(at.join("many")).unwrap();
    assert_eq!(fs::read(at.join("dir/deep/new")).unwrap(), b"new");
    mount.stop();
}

/// Requires that nothing serves or mounts the volume, and runs the command that the refusals name.
fn convert(volume: &Volume, options: &[&str]) {
    let before = fs::read(volume.device()).unwrap();
    let advice = format!("outrider tune -O 0.2 {}", volume.device().display());
    let at = volume.at("at");
    for args in [&["server", "--slot", "0", "PATH"][..], &["mount", "PATH", at.to_str().unwrap()]] {
        let refusal = online::outrider(&volume.device(), args, 1);
        assert!(refusal.trim_end().ends_with(&advice), "{refusal}");
    }
    assert!(fs::read(volume.device()).unwrap() == before, "a refusal has changed it");

    outrider(volume, &[&["tune", "-O", "0.2"], options].concat());
}

#[test]
fn old_volume_opens_after_its_conversion() {
    if !Need::Python.is_met() {
        return;
    }
    let _alone = VOLUME.lock();
    let Some(volume) = unpacked("at-rest.xz") else { return };
    outrider(&volume, &["check"]);
    convert(&volume, &[]);
    let mut server = volume.serve();
    assert_intact_and_writable(&volume);
    server.stop();
    outrider(&volume, &["check"]);
}

#[test]
fn old_crashed_volume_opens_after_its_conversion_and_a_manual_fence() {
    if !Need::Python.is_met() {
        return;
    }
    let _alone = VOLUME.lock();
    let Some(volume) = unpacked("crashed.xz") else { return };
    outrider(&volume, &["check"]);
    let voter = format!("0,127.0.0.1,{}", unused_port());
    convert(&volume, &["-Q", &voter, "--fenced", "any"]);
    let mut server = volume.serve();
    let fenced = Command::new(program()).arg("fenced").arg(volume.device()).arg("1").status();
    assert!(fenced.unwrap().success());
    assert_intact_and_writable(&volume);
    server.stop();
    outrider(&volume, &["check"]);
}

#[test]
fn old_crashed_volume_mounts_as_snapshot() {
    if !Need::Python.is_met() {
        return;
    }
    let Some(volume) = unpacked("crashed.xz") else { return };
    let before = fs::read(volume.device()).unwrap();
    let (mount, at) = volume.mount_with("at", "snapshot");
    assert_original_contents(&at);
    mount.stop();
    assert!(fs::read(volume.device()).unwrap() == before, "it has changed");
}

/// The first volume has the features of 409f197, the second those of ef783b3.
#[test]
fn converted_volumes_have_acls_long_attributes_flags_and_journals() {
    if !Need::Python.is_met() {
        return;
    }
    let _alone = VOLUME.lock();
    for features in [None, Some("acls,journals")] {
        let Some(volume) = unpacked("at-rest.xz") else { return };
        features.into_iter().for_each(|features| outrider(&volume, &["tune", "-O", features]));
        convert(&volume, &[]);
        let mut server = volume.serve();
        let (mount, at) = volume.mount("at");
        assert!(has_journal(&volume, &at));

        let path = at.join("new");
        fs::write(&path, "").unwrap();
        setxattr(&path, ACCESS, &shared_with_1234(6), XattrFlags::empty()).unwrap();
        getxattr(&path, ACCESS, &mut [0; 100]).unwrap();
        let long = vec![7; 65536];
        let mut read = vec![0; 65536];
        setxattr(&path, "user.long", &long, XattrFlags::empty()).unwrap();
        getxattr(&path, "user.long", &mut read).unwrap();
        assert!(read == long);

        let file = File::create(&path).unwrap();
        fallocate(&file, FallocateFlags::empty(), 0, 4096).unwrap();
        assert!(file.metadata().unwrap().blocks() > 0);
        drop(file);
        chattr(&path, IFlags::IMMUTABLE).unwrap();
        mount.stop();
        server.stop();
        volume.check();
    }
}

/// Overwrites the super block, and the top node of the free extents by block.
fn corrupt_structures(volume: &Volume) {
    let mut print = Command::new(program());
    let printed = print.args(["print", "--json"]).arg(volume.device()).arg("roots").output();
    let printed: Value = serde_json::from_slice(&printed.unwrap().stdout).unwrap();
    let root = printed["roots"].as_array().unwrap().iter().find(|root| root["newest"] == true);
    let node = root.unwrap()["trees"]["free_by_block"]["blkno"].as_u64().unwrap();
    let file = File::options().write(true).open(volume.device()).unwrap();
    for blkno in [16, node] {
        file.write_all_at(&[0x5a; 4096], blkno * 4096).unwrap();
    }
}

/// The images have the first format. With `acls` and `journals` they have the second.
#[test]
fn corrupt_old_volumes_are_repaired() {
    if !Need::Python.is_met() {
        return;
    }
    let _alone = VOLUME.lock();
    for (image, features, fenced) in [
        ("at-rest.xz", &[][..], &[][..]),
        ("at-rest.xz", &["-O", "acls,journals"], &[]),
        ("crashed.xz", &[], &["--fenced", "any"]),
    ] {
        let Some(volume) = unpacked(image) else { return };
        if !features.is_empty() {
            outrider(&volume, &[&["tune"], features].concat());
        }
        corrupt_structures(&volume);
        let mut repair = Command::new(program());
        let repaired = repair.arg("repair").args(fenced).arg(volume.device()).output().unwrap();
        assert_eq!(repaired.status.code(), Some(1), "{image}: {repaired:?}");
        volume.check();
        let (mount, at) = volume.mount_with("at", "snapshot");
        assert_original_contents(&at);
        mount.stop();
    }
}

#[test]
fn converted_volume_grows_and_gets_quotas_in_use() {
    if !Need::Python.is_met() {
        return;
    }
    let _alone = VOLUME.lock();
    let Some(volume) = unpacked("at-rest.xz") else { return };
    convert(&volume, &[]);
    let mut server = volume.serve();
    let (mount, at) = volume.mount("old");

    assert!(quota(&at, "list", 1).contains("outrider enable quotas"));
    online::outrider(&at, &["enable", "quotas", "PATH"], 0);
    assert_eq!(report(&at, "list")["complete"], false);
    quota(&at.join("dir"), "set --inodes 1000", 0);
    quota(&at, "scan", 0);
    assert_eq!(report(&at, "list")["complete"], true);

    let bytes = fs::metadata(volume.device()).unwrap().len();
    online::grow_device(&volume, 2 * bytes);
    assert!(online::outrider(&at, &["resize", "PATH"], 0).contains("grown"));
    assert_original_contents(&at);
    let (later, there) = volume.mount("later");
    fs::write(at.join("large"), vec![7; bytes as usize]).unwrap();
    assert!(fs::read(there.join("large")).unwrap() == vec![7; bytes as usize]);
    later.stop();
    mount.stop();
    server.stop();
    volume.check();

    // The mirror ring may lie in the new space.
    outrider(&volume, &["tune", "-O", "redundancy"]);
    volume.check();
}

#[test]
fn tune_enables_redundancy_on_old_volume() {
    if !Need::Python.is_met() {
        return;
    }
    let _alone = VOLUME.lock();
    let Some(volume) = unpacked("at-rest.xz") else { return };
    convert(&volume, &["--redundancy"]);
    volume.check();
    // Each run can now lose a block.
    let mut print = Command::new(program());
    let printed = print.args(["print", "--json"]).arg(volume.device()).output();
    let printed: Value = serde_json::from_slice(&printed.unwrap().stdout).unwrap();
    assert_eq!(printed["super"]["features"]["incompat"], INCOMPAT_REQUIRED | INCOMPAT_REDUNDANCY);
    let file = File::options().write(true).open(volume.device()).unwrap();
    for run in printed["manifest"].as_array().unwrap() {
        file.write_all_at(&[0x5a; 4096], run["blkno"].as_u64().unwrap() * 4096).unwrap();
    }
    let mut server = volume.serve();
    assert_intact_and_writable(&volume);
    server.stop();
}
