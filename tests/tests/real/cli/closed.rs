//! Closed volumes: what closes one, which callers its mounts serve, and `tune --reopen`.
//!
//! Needs root and /dev/fuse.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::namespace::Namespace;
use crate::needs::Need;
use crate::process::{Process, build, program, until, unused_port};
use crate::volume::{Volume, await_restartable};
use outrider_core::format::layout::{
    QUORUM_BLKNO, ROOT_BLKNO, SUPER_BLKNO, default_mirror_ring, spare_blkno,
};
use outrider_core::format::super_block::{Changes, Unverified};
use outrider_hal::Block;
use rustix::process::Pid;
use serde_json::Value;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::process::Command;

const REMEDY: &str = "outrider tune --reopen";
/// Prefixes of commands: a user, a container's root, and root of another user namespace.
pub(crate) const OTHERS: [&str; 3] = [
    "setpriv --reuid 1000 --regid 1000 --clear-groups",
    "setpriv --bounding-set -sys_admin",
    "unshare --user --map-root-user",
];
/// Opens a file by its handle with another file system user ID, as nfsd does.
pub(crate) const AS_NFSD: &str = r#"python3 -c 'import ctypes, os, sys
libc, path = ctypes.CDLL(None, use_errno=True), sys.argv[1].encode()
handle, at = ctypes.create_string_buffer(b"\x80", 136), os.open(os.path.dirname(path), 0)
assert libc.name_to_handle_at(-100, path, handle, ctypes.byref(ctypes.c_int()), 0) == 0
assert libc.prctl(28, 4) == 0, "keep the capabilities"
libc.setfsuid(1000)
if libc.open_by_handle_at(at, handle, 0) < 0: sys.exit(os.strerror(ctypes.get_errno()))'"#;

/// A stopped volume with the file `home/file`, whose modes allow everything.
fn filled() -> Option<(Volume, Namespace)> {
    let volume = Volume::make("64M")?;
    let (namespace, mut server) = (Namespace::new(&volume), volume.serve());
    namespace.sh("chmod 755 $D; mkdir $D/at $D/bound; $OUTRIDER mount $D/volume $D/at
         mkdir $D/at/home; echo data > $D/at/home/file; chmod -R 777 $D/at
         $OUTRIDER umount $D/at");
    server.stop();
    Some((volume, namespace))
}

fn open(volume: &Volume) -> File {
    File::options().read(true).write(true).open(volume.device()).unwrap()
}

/// Sets the mark as a repair does.
pub(crate) fn close(volume: &Volume) {
    let (file, mut block) = (open(volume), Block::ZERO);
    file.read_exact_at(&mut block.0, SUPER_BLKNO.0 * 4096).unwrap();
    let found = Unverified::new(&block).verify(SUPER_BLKNO, u64::MAX).unwrap();
    let changes = Changes { is_closed: Some(true), ..Changes::default() };
    let closed = found.changed(&changes, [7; 32]).unwrap();
    for blkno in [SUPER_BLKNO, spare_blkno(closed.blocks())] {
        closed.seal(&mut block, blkno);
        file.write_all_at(&block.0, blkno.0 * 4096).unwrap();
    }
}

fn json(namespace: &Namespace, command: &str) -> Value {
    serde_json::from_str(&namespace.sh(&format!("$OUTRIDER {command} --json"))).unwrap()
}

fn is_closed(namespace: &Namespace) -> bool {
    json(namespace, "print $D/volume super")["super"]["closed"].as_bool().unwrap()
}

#[track_caller]
fn fails(namespace: &Namespace, script: &str, expected: &str) {
    let output = namespace.try_sh(script);
    let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(!output.status.success() && printed.contains(expected), "{script}: {printed}");
}

/// Asserts that only root can use `dir/file`, also right after root has used it.
#[track_caller]
fn serves_only_root(namespace: &Namespace, dir: &str) {
    let denied = |script: &str| {
        let script = format!("cd {dir}; ls -l > /dev/null; grep -q data file; {script}");
        fails(namespace, &script, "Permission denied");
    };
    assert_eq!(namespace.sh(&format!("cat {dir}/file")), "data");
    let attribute = r#"python3 -Ic 'import os; os.getxattr("file", "outrider.stat")'"#;
    for other in OTHERS {
        for command in ["cat file", "ls", attribute] {
            denied(&format!("{other} {command}"));
        }
    }
    denied(&format!("{} stat file", OTHERS[0]));
    namespace.sh(&format!("{} stat {dir}/file", OTHERS[1]));
    denied(&format!("{AS_NFSD} {dir}/file"));
}

#[test]
fn every_kind_of_mount_serves_only_root() {
    if !Need::Python.is_met() {
        return;
    }
    let Some((volume, namespace)) = filled() else { return };
    close(&volume);
    let mount = |command: &str, dir| {
        assert!(
            namespace.sh(&format!("$OUTRIDER {command} $D/volume $D/at 2>&1")).contains("only")
        );
        serves_only_root(&namespace, dir);
        namespace.sh("$OUTRIDER umount $D/at");
    };
    for options in ["rw", "ro", "snapshot"] {
        let command = format!("$OUTRIDER mount -o {options} $D/volume $D/at");
        fails(&namespace, &command, "mount it with -o closed");
    }
    mount("mount -o snapshot,closed", "$D/at/home");
    mount("salvage", "$D/at/home");
    let mut server = volume.serve();
    mount("mount -o ro,pagecache,closed", "$D/at/home");
    mount("mount -o subdir=home,nofuseblk,allow_other,closed", "$D/at");

    namespace.sh("$OUTRIDER mount -o closed $D/volume $D/at; mount --bind $D/at/home $D/bound
         chmod 777 $D/at; $OUTRIDER reload $D/at");
    serves_only_root(&namespace, "$D/bound");
    for command in ["mkdir new", "rm file", "mv file new", "chmod 0 file"] {
        fails(&namespace, &format!("cd $D/bound; {} {command}", OTHERS[1]), "Permission denied");
    }
    // Write-back and the release of a file have no caller.
    namespace.sh(r#"python3 -c 'import mmap, os, sys
fd = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT); os.write(fd, b"old")
mapped = mmap.mmap(fd, 3); mapped[:] = b"new"; mapped.flush()' $D/at/mapped; sync -f $D/at"#);
    let pid = namespace.sh(r#"python3 -c 'import os, sys
print(os.getxattr(sys.argv[1], "outrider.pid").decode())' $D/at"#);
    let pid = Pid::from_raw(pid.trim().parse().unwrap()).unwrap();
    await_restartable(pid);
    namespace.sh(&format!(
        "kill -KILL {pid}; while kill -0 {pid} || ! cat $D/bound/file; do sleep 0.1; done"
    ));
    serves_only_root(&namespace, "$D/bound");
    namespace.sh("umount $D/bound $D/at");
    // The killed client is evicted only when its kernel's caches have expired, and umount(8) does
    // not wait for its successor to leave. `tune` refuses a volume that records either.
    until("both clients have left", || (volume.leader()["clients"] == 0).then_some(()));
    server.stop();

    namespace.sh("$OUTRIDER tune --reopen $D/volume");
    let mut server = volume.serve();
    namespace.sh("$OUTRIDER mount $D/volume $D/at");
    for other in OTHERS {
        assert_eq!(namespace.sh(&format!("{other} cat $D/at/home/file $D/at/mapped")), "data\nnew");
    }
    namespace.sh(&format!("{AS_NFSD} $D/at/home/file; $OUTRIDER umount $D/at"));
    server.stop();
    volume.check();
}

#[test]
fn mark_is_reported_and_outlasts_other_changes() {
    let Some((volume, namespace)) = filled() else { return };
    fails(&namespace, "$OUTRIDER tune --reopen $D/volume", "is not closed");
    close(&volume);
    for command in ["tune -L label", "check", "check -p"] {
        assert!(namespace.sh(&format!("$OUTRIDER {command} $D/volume")).contains(REMEDY));
    }
    assert_eq!(json(&namespace, "check $D/volume")["closed"], true);
    let mut server = volume.serve();
    let status = json(&namespace, "status $D/volume");
    assert_eq!((&status["state"], &status["closed"]), (&"degraded".into(), &true.into()));
    assert!(status["reasons"][0].as_str().unwrap().contains(REMEDY));
    fails(&namespace, "$OUTRIDER tune --reopen $D/volume", "in use");
    namespace.sh("truncate -s 96M $D/volume; $OUTRIDER resize $D/volume
         $OUTRIDER enable quotas $D/volume");
    let address = format!("127.0.0.1:{}", unused_port());
    let mut second = Command::new(program());
    second.args(["server", "--slot", "1", "--address", &address]).arg(volume.device());
    let mut second = Process::start(&mut second);
    namespace.sh("until $OUTRIDER servers add 1 $D/volume; do sleep 0.1; done");
    second.stop();
    namespace.sh("$OUTRIDER servers remove 1 $D/volume");
    server.stop();
    assert!(is_closed(&namespace));
    // The spare, which the server has moved, has the mark too.
    open(&volume).write_all_at(&[0xff; 64], SUPER_BLKNO.0 * 4096 + 100).unwrap();
    fails(&namespace, "$OUTRIDER repair $D/volume", "is repaired");
    assert!(is_closed(&namespace));
    assert!(!namespace.sh("$OUTRIDER tune --reopen $D/volume").contains("closed"));
    assert!(!is_closed(&namespace));
    volume.check();
}

/// Corrupts both copies of each root after `commit`.
fn lose_roots_after(volume: &Volume, namespace: &Namespace, commit: u64) {
    for root in json(namespace, "print $D/volume roots")["roots"].as_array().unwrap() {
        if root["commit"].as_u64().unwrap() > commit {
            let blkno = root["blkno"].as_u64().unwrap();
            for blkno in [blkno, default_mirror_ring(16384).0 + blkno - ROOT_BLKNO.0] {
                open(volume).write_all_at(&[0xff; 64], blkno * 4096 + 100).unwrap();
            }
        }
    }
}

#[test]
fn forgetting_more_than_one_commit_closes() {
    for lost in [0, 1, 2] {
        let Some((volume, namespace)) = filled() else { return };
        let newest = json(&namespace, "check $D/volume")["commit"].as_u64().unwrap();
        lose_roots_after(&volume, &namespace, newest - lost);
        let printed = namespace.sh("$OUTRIDER tune --forget-commits --fenced any $D/volume");
        assert_eq!([printed.contains(REMEDY), is_closed(&namespace)], [lost > 1; 2], "{printed}");
        assert_eq!(json(&namespace, "print $D/volume quorum")["quorum"][0]["confirmed"], 0);
    }
}

#[test]
fn forgetting_commits_closes_if_their_record_is_lost() {
    let Some((volume, namespace)) = filled() else { return };
    open(&volume).write_all_at(&[0xff; 64], QUORUM_BLKNO.0 * 4096 + 100).unwrap();
    let printed = namespace.sh("$OUTRIDER tune --forget-commits --fenced any $D/volume");
    assert!(printed.contains(REMEDY), "{printed}");
}

#[test]
fn salvage_serves_only_root_if_its_plan_closes() {
    if !Need::Python.is_met() {
        return;
    }
    let Some((volume, namespace)) = filled() else { return };
    let newest_manifest = || {
        let roots = json(&namespace, "print $D/volume roots");
        let newest = roots["roots"].as_array().unwrap().iter().find(|root| root["newest"] == true);
        newest.unwrap()["trees"]["manifest"]["blkno"].as_u64().unwrap() * 4096
    };
    let (older, mut node) = (newest_manifest(), [0; 2 * 4096]);
    open(&volume).read_exact_at(&mut node, older).unwrap();
    // Later commits reuse blocks. Then their roots and the newest manifest are lost.
    let mut server = volume.serve();
    namespace.sh("$OUTRIDER mount $D/volume $D/at
         for name in 1 2 3; do touch $D/at/$name; sync -f $D/at; done; $OUTRIDER umount $D/at");
    server.stop();
    open(&volume).write_all_at(&[0xff; 2 * 4096], newest_manifest()).unwrap();
    lose_roots_after(&volume, &namespace, 0);
    // Whether the older manifest was overwritten depends on how the server grouped its commits.
    open(&volume).write_all_at(&node, older).unwrap();
    assert!(namespace.sh("$OUTRIDER salvage $D/volume $D/at 2>&1").contains("only root is served"));
    assert!(!is_closed(&namespace));
    serves_only_root(&namespace, "$D/at/home");
    namespace.sh("$OUTRIDER umount $D/at");
}

#[test]
fn closed_volume_cannot_write_to_its_archive() {
    let Some((volume, namespace)) = filled() else { return };
    build("outrider-archive");
    namespace.sh("$OUTRIDER tune -O archive $D/volume");
    let agent = "$OUTRIDER archive run --settle=0s --catalog-interval=200ms $D/at $D/target \
                 > $D/log 2>&1 & trap \"kill $!; wait\" EXIT";
    let mut server = volume.serve();
    namespace.sh(&format!(
        "mkdir $D/target; $OUTRIDER mount $D/volume $D/at; {agent}
         $OUTRIDER archive sync $D/at"
    ));
    namespace.sh("$OUTRIDER umount $D/at");
    server.stop();
    close(&volume);
    let mut server = volume.serve();
    namespace.sh("$OUTRIDER mount -o closed $D/volume $D/at; echo other > $D/at/home/file");
    namespace.sh(&format!("{agent}; until grep -q 'only stages' $D/log; do sleep 0.1; done"));
    fails(&namespace, "$OUTRIDER archive adopt $D/at $D/target", "run outrider archive rebuild");
    fails(&namespace, "$OUTRIDER archive prune --keep 0s $D/at $D/target", "owns the archive");
    namespace.sh("$OUTRIDER umount $D/at");
    server.stop();
}
