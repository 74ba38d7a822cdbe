//! `outrider freeze` and `outrider thaw`.
//!
//! Needs root and /dev/fuse.

use super::online::grow_device;
use crate::loop_device::LoopDevice;
use crate::process::{Process, program, until, unused_port};
use crate::volume::Volume;
use outrider_core::format::layout::EVICTION_EPOCH_BLKNO;
use outrider_core::format::wire::message::FreezeReportRecord;
use outrider_core::format::wire::{FrameHeader, RECORD_MAGIC};
use rustix::process::Signal;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, thread};

/// Runs a command on `path`. Returns its exit code and its standard error.
fn run(command: &str, path: &Path, more: &[&str]) -> (i32, String) {
    let output = Command::new(program()).arg(command).arg(path).args(more).output().unwrap();
    (output.status.code().unwrap(), String::from_utf8(output.stderr).unwrap())
}

fn assert_fails((code, error): (i32, String), words: &str) {
    assert!(code == 1 && error.contains(words) && error.lines().count() == 1, "{code}: {error}");
}

#[test]
fn frozen_device_is_unchanged_and_its_copy_mounts() {
    let (Some(volume), Some(copy)) = (Volume::make("64M"), Volume::empty()) else { return };
    let mut server = volume.serve();
    let ((one, here), (two, there)) = (volume.mount("one"), volume.mount("two"));
    fs::write(here.join("file"), "not synced").unwrap();
    assert_eq!(run("freeze", &there, &["--timeout", "10m"]), (0, String::new()));
    let before = fs::read(volume.device()).unwrap();
    let path = here.join("later");
    let writer = thread::spawn(|| fs::write(path, "later").unwrap());
    assert_eq!(fs::read(there.join("file")).unwrap(), b"not synced");
    let shown = volume.status();
    assert!(shown["state"] == "degraded" && shown["leader"]["health"]["frozen_ms"].is_u64());
    assert_fails(run("freeze", &there, &[]), "already frozen");
    let past_quorum = EVICTION_EPOCH_BLKNO.0 as usize * 4096;
    let is_unchanged = fs::read(volume.device()).unwrap()[past_quorum..] == before[past_quorum..];
    assert!(is_unchanged && !writer.is_finished());
    assert_eq!(run("thaw", &volume.device(), &[]), (0, String::new()));
    writer.join().unwrap();

    fs::write(copy.device(), before).unwrap();
    copy.check();
    let (snapshot, at) = copy.mount_with("at", "snapshot");
    assert_eq!(fs::read(at.join("file")).unwrap(), b"not synced");
    assert!(!at.join("later").exists());
    snapshot.stop();

    assert_eq!(run("freeze", &here, &["--", "sh", "-c", "exit 7"]), (7, String::new()));
    let thaw = [program().to_str().unwrap(), "thaw", here.to_str().unwrap()];
    assert_fails(run("freeze", &here, &[&["--"], &thaw[..]].concat()), "another command has ended");
    one.stop();
    two.stop();
    server.stop();
    volume.check();
}

fn is_frozen(volume: &Volume) -> bool {
    volume.leader()["health"]["frozen_ms"].as_u64().is_some_and(|ms| ms > 0)
}

fn freeze_for_token(path: &Path) -> String {
    let mut freeze = Command::new(program());
    let output = freeze.args(["freeze", "--timeout", "10m"]).arg(path).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap().trim_end().to_owned()
}

/// The server writes the file directly, as another host would. The backup reads a stack of two loop
/// devices, each of which has cached the first copy.
#[test]
fn frozen_copy_is_not_read_from_the_page_cache() {
    let (Some(volume), Some(copy)) = (Volume::make("64M"), Volume::empty()) else { return };
    let Some(lower) = LoopDevice::over(&volume.device()) else { return };
    let Some(upper) = LoopDevice::with(&lower.0, &["--direct-io=on"]) else { return };
    let _keeps_cache = fs::File::open(&upper.0).unwrap();
    let mut server = volume.serve();
    let (mount, at) = volume.mount("at");
    for (text, source) in [("1", &upper), ("2", &upper), ("3", &lower), ("4", &lower)] {
        fs::write(at.join("file"), text).unwrap();
        let to = copy.device();
        let command = ["--", "cp", source.name(), to.to_str().unwrap()];
        assert_eq!(run("freeze", &upper.0, &command), (0, String::new()));
        let (snapshot, at) = copy.mount_with("at", "snapshot");
        assert_eq!(fs::read_to_string(at.join("file")).unwrap(), text);
        snapshot.stop();
    }
    mount.stop();
    server.stop();
}

#[test]
fn cache_that_cannot_be_dropped_is_reported() {
    let Some(volume) = Volume::make("64M") else { return };
    let link = volume.device().with_extension("link");
    fs::hard_link(volume.device(), &link).unwrap();
    let Some(device) = LoopDevice::over(&link) else { return };
    fs::remove_file(link).unwrap();
    let mut server = volume.serve();
    let (code, warning) = run("freeze", &device.0, &["--", "true"]);
    assert!(code == 0 && warning.contains("iflag=direct"), "{code}: {warning}");
    server.stop();
}

#[test]
fn resize_says_that_it_waits_for_a_thaw_and_leaves_no_request_behind() {
    let Some(volume) = Volume::make("64M") else { return };
    let (mut server, device) = (volume.serve(), volume.device());
    grow_device(&volume, 256 << 20);
    freeze_for_token(&device);
    let [mut abandoned, mut waiting] = ["256M", "128M"].map(|size| {
        let mut resize = Process::start(&mut volume.command(&["resize", "volume", size]));
        resize.expect_line("is frozen; waiting");
        resize
    });
    abandoned.kill();
    assert_eq!(run("thaw", &device, &[]), (0, String::new()));
    assert!(waiting.wait().success());
    assert_eq!(volume.leader()["blocks"], (128 << 20) / 4096);
    server.stop();
    volume.check();
}

#[test]
fn only_a_thaw_with_the_token_can_be_repeated() {
    let Some(volume) = Volume::make("64M") else { return };
    let (mut server, device) = (volume.serve(), volume.device());
    let old = freeze_for_token(&device);
    assert_eq!(run("thaw", &device, &[]), (0, String::new()));
    assert_fails(run("thaw", &device, &[]), "already thawed");
    assert_fails(run("thaw", &device, &["--token", &old]), "another command has ended");

    let token = freeze_for_token(&device);
    assert_fails(run("thaw", &device, &["--token", &old]), "another token");
    for wrong in ["", "0000000000000000", &token[1..]] {
        assert_eq!(run("thaw", &device, &["--token", wrong]).0, 2);
    }
    assert!(is_frozen(&volume));
    for _ in 0..2 {
        assert_eq!(run("thaw", &device, &["--token", &token]), (0, String::new()));
    }
    assert_fails(run("thaw", &device, &[]), "already thawed");
    server.stop();
}

/// A server that is reached through a relay, which can lose its answers.
struct Relayed {
    volume: Volume,
    server: Process,
    /// Whether the next answer that follows a freeze or a thaw is lost, with its connection.
    loses_answer: Arc<AtomicBool>,
}

impl Relayed {
    fn start() -> Option<Relayed> {
        let (volume, listener) = (Volume::empty()?, TcpListener::bind("127.0.0.1:0").unwrap());
        let voter = format!("0,127.0.0.1,{}", listener.local_addr().unwrap().port());
        assert_eq!(run("mkfs", &volume.device(), &["-s", "64M", "-Q", &voter]).0, 0);
        let address = format!("127.0.0.1:{}", unused_port());
        let server = volume.serve_with(&["--listen", &address]);
        let loses_answer = Arc::new(AtomicBool::new(false));
        let loses = Arc::clone(&loses_answer);
        thread::spawn(move || {
            for near in listener.incoming().map(Result::unwrap) {
                let Ok(far) = TcpStream::connect(&address) else { continue };
                relay(near.try_clone().unwrap(), far.try_clone().unwrap(), Arc::default());
                relay(far, near, Arc::clone(&loses));
            }
        });
        Some(Relayed { volume, server, loses_answer })
    }

    /// Runs a command whose first report from the leader is lost.
    fn run_with_loss(&self, command: &str, more: &[&str]) -> (i32, String) {
        self.loses_answer.store(true, Ordering::SeqCst);
        let result = run(command, &self.volume.device(), more);
        assert!(!self.loses_answer.load(Ordering::SeqCst), "no answer was lost");
        result
    }
}

/// Copies a stream until it ends, or a report arrives while `loses` is set.
fn relay(mut from: TcpStream, mut to: TcpStream, loses: Arc<AtomicBool>) {
    thread::spawn(move || {
        let mut bytes = [0; 4096];
        while let Ok(len @ 1..) = from.read(&mut bytes) {
            let is_lost = is_report(&bytes[..len]) && loses.swap(false, Ordering::SeqCst);
            if is_lost || to.write_all(&bytes[..len]).is_err() {
                break;
            }
        }
        // Either may be closed already.
        let _ = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
    });
}

/// Whether the bytes have a record of a report's length. Its body is encrypted.
fn is_report(bytes: &[u8]) -> bool {
    let len = u32::try_from(size_of::<FrameHeader>() + size_of::<FreezeReportRecord>()).unwrap();
    let header = [RECORD_MAGIC.to_le_bytes(), len.to_le_bytes()].concat();
    bytes.windows(header.len()).any(|window| window == header)
}

#[test]
fn lost_answers_leave_no_freeze_and_discard_no_snapshot() {
    let Some(mut relayed) = Relayed::start() else { return };
    let device = relayed.volume.device();
    assert_fails(relayed.run_with_loss("freeze", &["--timeout", "10m"]), "withdrawn");
    relayed.server.expect_line("the volume is thawed");
    let token = freeze_for_token(&device);
    assert_eq!(relayed.run_with_loss("thaw", &["--token", &token]), (0, String::new()));
    freeze_for_token(&device);
    assert_eq!(relayed.run_with_loss("thaw", &[]), (0, String::new()));
    assert!(!is_frozen(&relayed.volume));
    relayed.server.stop();
}

#[test]
fn freeze_holds_with_its_output_on_the_volume() {
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let (mount, at) = volume.mount("at");
    let hooks = "$O freeze --timeout 30 . >> log 2>&1; $O thaw --token $(tail -1 log) .";
    crate::cli::offline_data::sh(&at, hooks);
    mount.stop();
    server.stop();
}

#[test]
fn signal_thaws_or_says_that_the_volume_may_stay_frozen() {
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let start = || {
        let mut command = Command::new(program());
        command.arg("freeze").arg(volume.device()).args(["--timeout", "10m", "--", "sh", "-c"]);
        let mut freeze = Process::start(command.arg("echo copying >&2; exec sleep 600"));
        freeze.expect_line("copying");
        freeze
    };
    for signal in [Signal::TERM, Signal::USR1, Signal::ALARM, Signal::XCPU] {
        let mut freeze = start();
        freeze.signal(signal);
        freeze.expect_line("interrupted by a signal; discard");
        assert!(freeze.wait().code() == Some(1) && !is_frozen(&volume), "{signal:?}");
    }

    let mut freeze = start();
    server.kill();
    // A repeated signal ends the attempts to thaw. Those within a second count as one.
    until("it gives up", || {
        freeze.signal(Signal::TERM);
        thread::sleep(Duration::from_millis(1500));
        (!freeze.is_running()).then_some(())
    });
    let line = freeze.expect_line("may stay frozen for up to");
    assert!(line.contains("outrider thaw --token"), "{line}");
}

#[test]
fn log_with_a_blocked_append_can_be_read() {
    Volume::on_two_hosts(|here, there| {
        let mut log = fs::File::options().append(true).create(true).open(here.join("log")).unwrap();
        log.write_all(b"one\n").unwrap();
        assert_eq!(run("freeze", there, &["--timeout", "10m"]), (0, String::new()));
        let writer = thread::spawn(move || log.write_all(b"two\n").unwrap());
        until("the append is blocked", || {
            let counters = Command::new(program()).arg("counters").arg(here).output().unwrap();
            String::from_utf8(counters.stdout).unwrap().contains("fuse.write 2\n").then_some(())
        });
        assert_eq!(fs::read(here.join("log")).unwrap(), b"one\n");
        let tail = Command::new("tail").arg(there.join("log")).output().unwrap();
        assert!(tail.stdout == b"one\n" && !writer.is_finished());
        assert_eq!(run("thaw", there, &[]), (0, String::new()));
        writer.join().unwrap();
    });
}

/// A mount is paused past the recovery window. It prevents a freeze, and loses nothing.
#[test]
fn courtesy_client_is_shown_and_returns() {
    let Some(volume) = Volume::of_voters("64M", 1, 11_000) else { return };
    let mut server = volume.serve_with(&[]);
    let (mount, at) = volume.mount_with("at", "nowatchdog,rejoin=never");
    fs::write(at.join("file"), "not synced").unwrap();
    volume.await_paths();
    mount.process.signal(Signal::STOP);
    server.expect_line("is silent; it keeps its locks");
    let shown = volume.status();
    assert!(shown["state"] == "degraded" && shown["leader"]["mounts"][0]["courtesy"] == true);
    let named = format!(":{}; restore the connection", at.display());
    assert_fails(run("freeze", &volume.device(), &[]), &named);
    mount.process.signal(Signal::CONT);
    assert_eq!(fs::read(at.join("file")).unwrap(), b"not synced");
    until("it is active", || (volume.leader()["clients_connected"] == 1).then_some(()));
    assert_eq!(volume.leader()["health"]["evictions"], 0);
    mount.stop();
    server.stop();
    volume.check();
}
