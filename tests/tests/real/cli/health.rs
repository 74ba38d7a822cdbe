//! The verdict of `outrider status`: the volume's health and the remedy.
//!
//! Needs root and /dev/fuse.

use super::json::compare;
use crate::namespace::Namespace;
use crate::process::{Process, program, until};
use crate::volume::Volume;
use outrider_core::format::layout::QUORUM_BLKNO;
use outrider_core::format::quorum::Slot;
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;
use rustix::process::Signal;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::FileExt;
use std::process::{Command, Stdio};

/// The exit code and output of `status --brief`.
fn brief(volume: &Volume) -> (i32, String) {
    let output = Command::new(program()).args(["status", "--brief"]).arg(volume.device()).output();
    let output = output.unwrap();
    (output.status.code().unwrap(), String::from_utf8(output.stdout).unwrap())
}

/// Waits for this exit code, with `words` in the first line.
fn await_verdict(volume: &Volume, status: i32, words: &str) {
    until(words, || {
        let (ended, text) = brief(volume);
        (ended == status && text.lines().next()?.contains(words)).then_some(())
    });
}

/// Waits until any line contains `words`.
fn await_reason(volume: &Volume, words: &str) {
    until(words, || brief(volume).1.contains(words).then_some(()));
}

#[test]
fn verdict_names_the_problem() {
    let Some(volume) = Volume::of_voters("64M", 2, 30_000) else { return };
    await_verdict(&volume, 2, "down: no server is running; on the host with address 127.0.0.1");
    let mut server = volume.serve();
    let mut other = Command::new(program());
    let mut other = Process::start(other.args(["server", "--slot", "1"]).arg(volume.device()));
    await_verdict(&volume, 0, "healthy: no clients");
    let (mut mount, at) = volume.mount("at");
    await_verdict(&volume, 0, "healthy: 1 client active");
    // The leader's row and the client's row show the version and the features.
    let cells = format!(" {} all ", env!("CARGO_PKG_VERSION").split('-').next().unwrap());
    until("status shows both versions", || {
        let output = Command::new(program()).arg("status").arg(&at).output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
        (words.matches(&cells).count() == 2).then_some(())
    });
    // This host sees the cause. Other hosts see only an unresponsive client until its eviction.
    mount.process.signal(Signal::STOP);
    let remedy = format!(
        "{} is hung because its process is paused; resume it with `kill -CONT ",
        at.display()
    );
    await_verdict(&volume, 1, &format!("{remedy}{}`", mount.process.id()));
    await_reason(&volume, &format!(":{} is unresponsive and will be evicted in", at.display()));
    other.kill();
    await_reason(&volume, "the server of slot 1");
    mount.process.signal(Signal::CONT);
    await_verdict(&volume, 1, "the server of slot 1");
    // The leader forgets a fenced client, so only this host can report the dead mount.
    mount.process.kill();
    await_verdict(&volume, 1, &format!("the mount at {} is dead", at.display()));
    drop(mount);
    server.stop();
}

#[test]
fn full_volume_and_unfenced_client_are_reported() {
    let Some(volume) = Volume::of_voters("64M", 1, 11_000) else { return };
    let mut server = volume.serve();
    let (full, at) = volume.mount("full");
    let error = std::fs::write(at.join("file"), vec![7; 64 << 20]).unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::StorageFull);
    await_verdict(&volume, 1, "degraded: the volume is full: delete files");
    std::fs::remove_file(at.join("file")).unwrap();
    await_verdict(&volume, 0, "healthy: 1 client active");
    // Simulates a host crash: no watchdog reports the exit.
    let (mut dies, at) = volume.mount_with("dies", "nowatchdog");
    std::fs::write(at.join("file"), "something").unwrap();
    std::fs::File::open(at.join("file")).unwrap().sync_all().unwrap();
    dies.process.kill();
    drop(dies);
    await_verdict(&volume, 1, "is evicted but not fenced");
    full.stop();
    server.stop();
}

/// No leader can be elected while a quorum block is corrupt, because its claim is unknown.
#[test]
fn corrupt_quorum_block_is_reported() {
    let Some(volume) = Volume::of_voters("64M", 2, 30_000) else { return };
    let block = std::fs::File::options().write(true).open(volume.device()).unwrap();
    let at = Slot::new(1).unwrap().blkno(QUORUM_BLKNO).0 * 4096;
    block.write_all_at(&[7; 4096], at).unwrap();
    let mut server = Command::new(program());
    let mut server = Process::start(server.args(["server", "--slot", "0"]).arg(volume.device()));
    server.expect_line("no leader can be elected");
    await_verdict(&volume, 2, "down: no server can be elected: the quorum block of slot 1");
    server.stop();
}

#[test]
fn watch_repeats_the_verdict() {
    let Some(volume) = Volume::make("64M") else { return };
    let mut watch = Command::new(program());
    watch.args(["status", "--watch", "--brief"]).arg(volume.device()).stdout(Stdio::piped());
    let mut watch = watch.spawn().unwrap();
    let mut lines = BufReader::new(watch.stdout.take().unwrap()).lines();
    for _ in 0..2 {
        assert!(lines.next().unwrap().unwrap().starts_with("down: "));
    }
    // The command exits when its reader closes the pipe.
    drop(lines);
    assert_eq!(watch.wait().unwrap().code(), Some(2));
}

#[test]
fn failing_calls_reach_status_doctor_and_the_gauge() {
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let (mount, at) = volume.mount("at");
    let file = std::fs::File::create(at.join("large")).unwrap();
    let text = |command| String::from_utf8(volume.outrider(&[command, "volume"]).stdout).unwrap();
    let has_gauge = |value| {
        let series = "outrider_condition{condition=\"no-space\",severity=\"degraded\"";
        text("metrics").lines().any(|line| line.starts_with(series) && line.ends_with(value))
    };
    until("the gauge is clear", || has_gauge(" 0").then_some(()));
    let space = rustix::fs::statvfs(&at).unwrap();
    let too_much = space.f_bavail * space.f_frsize + (1 << 20);
    let while_failing = |what, is_so: &dyn Fn() -> bool| {
        until(what, || {
            assert_eq!(fallocate(&file, FallocateFlags::empty(), 0, too_much), Err(Errno::NOSPC));
            is_so().then_some(())
        });
    };
    while_failing(
        "the file is named",
        &|| matches!(brief(&volume), (1, text) if text.contains(" ago on /large: delete files")),
    );
    while_failing("the JSON has the condition", &|| {
        compare(&["status"], &at, &[])["conditions"][0]["name"] == "no-space"
    });
    while_failing("the gauge is set", &|| has_gauge(" 1"));
    while_failing("doctor has the remedy", &|| text("doctor").contains("Remedy: Delete files"));
    drop(file);
    mount.stop();
    server.stop();
}

#[test]
fn mount_of_fstab_is_missed_until_it_is_made() {
    let Some(volume) = Volume::make("64M") else { return };
    let Some(namespace) = Namespace::with_helpers(&volume) else { return };
    let mut server = volume.serve();
    namespace.sh("mkdir $D/at $D/etc; echo $D/volume $D/at/ outrider nofail > $D/etc/fstab");
    namespace.sh("mount -t overlay -o lowerdir=$D/etc:/etc none /etc");
    let is_missed = |command| {
        namespace.sh(&format!("$OUTRIDER {command} $D/volume || true")).contains("is in /etc/fstab")
    };
    assert!(is_missed("status --brief") && is_missed("doctor --json"));

    // A monitor names the mount point, or nothing.
    let brief =
        |path| namespace.sh(&format!("$OUTRIDER status --brief {path} 2>&1 || echo exit $?"));
    let says = |text: String, words, end| {
        assert!(text.contains(words) && text.trim_end().ends_with(end), "{text}");
    };
    says(brief("$D/at/dir"), "is in /etc/fstab, but is not mounted; run", "exit 1");
    assert!(brief("").contains("is in /etc/fstab, but is not mounted; run"));
    says(brief("$D/etc"), "is not in a mounted Outrider volume", "exit 3");
    says(brief("LABEL=no-such-volume"), "no-such-volume", "exit 3");
    namespace.sh("mv $D/volume $D/away");
    says(brief("$D/at"), "is in /etc/fstab, but is not mounted: ", "exit 3");
    namespace.sh("mv $D/away $D/volume");

    namespace.sh("mount -a");
    assert!(!is_missed("status --brief") && !is_missed("doctor --json"));
    namespace.sh("umount $D/at");
    server.stop();
}
