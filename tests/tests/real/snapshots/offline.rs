//! The commands that read or repair the device of a volume with snapshots.

use super::site;
use crate::cli::closed::close;
use crate::cli::offline_data::sh;
use crate::needs::Need;
use outrider_core::format::Ino;
use outrider_core::format::key::{Key, KeyBytes};
use rustix::io::Errno;
use serde_json::Value;
use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use zerocopy::IntoBytes;

#[test]
fn repair_drops_only_the_lost_snapshot_and_the_other_stays_usable() {
    let Some(site) = site().filter(|_| Need::Python.is_met()) else { return };
    site.sh("$O snapshot create one kept; echo new >one/dir/a; $O snapshot create one lost
        sync one; $O check --snapshots volume; $O scrub --rate 1G volume");
    let volume = site.finish();
    let run = |script: &str| sh(volume.dir(), &format!("set -e; {script}"));
    let reader = concat!(tests_dir!(), "/independent/read_volume.py");
    run(&format!("python3 {reader} volume"));
    let printed: Value = serde_json::from_str(&run("$O print --json volume alloc")).unwrap();
    let node = &printed["alloc"]["snapshots"][1]["manifest"]["blkno"];
    run(&format!(
        "dd if=/dev/zero of=volume bs=4k seek={node} count=2 conv=notrunc status=none
        $O check volume | grep '^E-SNAPSHOT-CORRUPT.*(snapshot lost)'
        $O repair -n volume | grep '^snapshot lost .* dropped'"
    ));
    let refusal = run("$O repair --no-undo volume 2>&1 || echo $?");
    assert!(refusal.ends_with("--drop-corrupt-snapshots\n4\n"), "{refusal}");

    let (copy, _) = volume.mount_with("copy", "snapshot");
    run("cmp good copy/.snapshots/kept/dir/a");
    copy.stop();
    run("mkdir saved; cp volume image; $O salvage image saved >log 2>&1; trap 'umount saved' EXIT
        cmp good saved/.snapshots/kept/dir/a");

    run("$O repair --no-undo --drop-corrupt-snapshots volume || [ $? = 1 ]");
    let mut server = volume.serve();
    let (mount, _) = volume.mount("after");
    assert_eq!(run("ls after/.snapshots"), "kept\n");
    run("head -c 20M /dev/urandom >after/b; sync after; cmp good after/.snapshots/kept/dir/a
        $O snapshot create after next; $O snapshot delete --wait after kept next");
    mount.stop();
    server.stop();
    volume.check();
}

/// Zeroes each item block that has this inode, and the parity block of its run.
fn lose_inode(device: &Path, ino: Ino) {
    let (key, mut is_hit) = (KeyBytes::from(Key::inode(ino)), false);
    let file = fs::File::options().write(true).open(device).unwrap();
    for (at, block) in (0..).step_by(4096).zip(fs::read(device).unwrap().chunks(4096)) {
        let has_key = &block[4..8] == b"ORri" && block.windows(27).any(|it| it == key.as_bytes());
        if has_key || is_hit && &block[4..8] == b"ORrp" {
            file.write_all_at(&[0; 4096], at).unwrap();
            is_hit = has_key;
        }
    }
}

#[test]
fn snapshot_with_lost_items_stays_partly_readable_until_it_is_deleted() {
    let Some(site) = site() else { return };
    site.sh("for n in $(seq 300); do echo $n >one/dir/$n; done; $O snapshot create one s");
    let ino = Ino(site.path("one/dir/150").metadata().unwrap().ino());
    let volume = site.finish();
    let run = |script: &str| sh(volume.dir(), &format!("set -e; {script}"));
    lose_inode(&volume.device(), ino);
    let report = run("$O repair --no-undo volume || [ $? = 1 ]");
    assert!(report.contains("snapshot s has lost items; it is kept"), "{report}");
    run("$O check volume | grep 'no live file is affected'");

    let mut server = volume.serve();
    let (mount, at) = volume.mount("after");
    run("rm -r after/dir; sync after; head -c 30M /dev/zero >after/b; sync after");
    let mut lost = 0;
    for n in 1..=300 {
        match fs::read_to_string(at.join(format!(".snapshots/s/dir/{n}"))) {
            Ok(text) => assert_eq!(text, format!("{n}\n")),
            Err(error) if error.raw_os_error() == Some(Errno::IO.raw_os_error()) => lost += 1,
            Err(error) => panic!("{n}: {error}"),
        }
    }
    assert!((1..100).contains(&lost), "{lost}");
    run("$O snapshot delete --wait after s");
    mount.stop();
    server.stop();
    volume.check();
}

#[test]
fn closed_volume_is_reopened_only_with_private_snapshots() {
    let Some(site) = site() else { return };
    site.sh("$O snapshot create one before --public");
    let volume = site.finish();
    close(&volume);
    volume.fails(&["tune", "--reopen", "volume"], "\"before\" may show users the data of others");
    let mut server = volume.serve();
    let (mount, _) = volume.mount_with("after", "closed");
    volume.fails(&["snapshot", "auto", "volume"], "no snapshot is created or deleted");
    volume.succeeds(&["snapshot", "create", "volume", "during", "--public"]);
    volume.succeeds(&["snapshot", "delete", "volume", "before"]);
    sh(volume.dir(), "$O snapshot list volume | grep '^during .*private'");
    mount.stop();
    server.stop();
    volume.succeeds(&["tune", "--reopen", "volume"]);
}
