//! `outrider server`: serving, kills, pauses, duplicate slots, invalid traffic and invalid volumes.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::process::{Process, TIMEOUT, memory_dir, program, unused_port};
use outrider_core::format::layout::SUPER_BLKNO;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::os::unix::net::UnixDatagram;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{Command, Output};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// A volume in the file `v`, with one quorum slot at a free port.
struct Volume {
    dir: TempDir,
    port: u16,
}

fn volume() -> Volume {
    let volume = Volume { dir: memory_dir(), port: unused_port() };
    let voter = format!("0,127.0.0.1,{}", volume.port);
    let made = volume.outrider(&["mkfs", "-s", "64M", "-Q", &voter, "v"]);
    assert!(made.status.success(), "{made:?}");
    volume
}

impl Volume {
    fn path(&self) -> PathBuf {
        self.dir.path().join("v")
    }

    fn outrider(&self, args: &[&str]) -> Output {
        Command::new(program()).args(args).current_dir(self.dir.path()).output().unwrap()
    }

    fn file(&self) -> File {
        OpenOptions::new().read(true).write(true).open(self.path()).unwrap()
    }

    /// Starts a server without waiting for it.
    fn start(&self) -> Process {
        let mut command = Command::new(program());
        command.args(["server", "--slot", "0", "v"]).current_dir(self.dir.path());
        Process::start(&mut command)
    }

    /// Starts a server and waits until it listens.
    fn serve(&self) -> Process {
        let mut server = self.start();
        server.expect_line("listens at");
        server
    }

    fn status(&self) -> (i32, Value) {
        let output = self.outrider(&["status", "--json", "v"]);
        (output.status.code().unwrap(), serde_json::from_slice(&output.stdout).unwrap())
    }

    fn assert_served(&self) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let (code, status) = self.status();
            if code == 0 {
                assert_eq!(status["leader"]["answers"], true);
                assert_eq!(status["leader"]["clients"], 0);
                assert_eq!(status["voters"][0]["state"], "listening");
                return;
            }
            assert!(Instant::now() < deadline, "no leader responds: {status}");
        }
    }

    /// Asserts that the command fails with one line that contains `expected`, and writes nothing.
    fn refuses(&self, args: &[&str], expected: &str) {
        let before = std::fs::read(self.path()).unwrap();
        let output = self.outrider(args);
        let printed = String::from_utf8(output.stderr).unwrap();
        assert_eq!(printed.lines().count(), 1, "{args:?}: {printed}");
        assert!(
            printed.starts_with("outrider: ") && printed.contains(expected),
            "{args:?}: {printed}"
        );
        assert!(!output.status.success(), "{args:?}");
        assert!(std::fs::read(self.path()).unwrap() == before, "{args:?} wrote");
    }
}

#[test]
fn sd_notify_reports_readiness_and_status() {
    let volume = volume();
    let at = volume.dir.path().join("manager");
    let manager = UnixDatagram::bind(&at).unwrap();
    manager.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut command = Command::new(program());
    command.args(["server", "--slot", "0", "v"]).current_dir(volume.dir.path());
    let mut server = Process::start(command.env("NOTIFY_SOCKET", &at));
    let mut printed = Vec::new();
    let mut await_message = |what: &str| {
        while !printed.iter().any(|received: &String| received.starts_with(what)) {
            let mut received = [0; 200];
            let count = manager.recv(&mut received).unwrap();
            printed.push(String::from_utf8(received[..count].to_vec()).unwrap());
        }
    };
    await_message("READY=1");
    await_message("STATUS=leader in term");
    server.signal(Signal::TERM);
    await_message("STATUS=shutting down");
    assert!(server.wait().success());
}

/// A file stands for the systemd journal. `JOURNAL_STREAM` names its device and inode.
#[test]
fn journal_lines_have_priorities_and_follow_verbosity() {
    let volume = volume();
    let expected = |options: &[&str]| -> Vec<String> {
        let at = volume.dir.path().join("journal");
        let journal = File::create(&at).unwrap();
        let number = journal.metadata().unwrap();
        let mut server = Command::new(program());
        server.args(["server", "--slot", "0"]).args(options).arg(volume.path()).stderr(journal);
        server.env("JOURNAL_STREAM", format!("{}:{}", number.dev(), number.ino()));
        let mut server = server.spawn().unwrap();
        volume.assert_served();
        kill_process(Pid::from_child(&server), Signal::TERM).unwrap();
        assert!(server.wait().unwrap().success());
        std::fs::read_to_string(at).unwrap().lines().map(str::to_owned).collect()
    };
    let has = |lines: &[String], what: &str| lines.iter().any(|line| line.starts_with(what));
    let usual = expected(&[]);
    assert!(has(&usual, "<5>slot 0: listens at"), "{usual:?}");
    assert!(usual.iter().all(|line| line.starts_with("<5>")), "{usual:?}");
    let more = expected(&["-v"]);
    assert!(has(&more, "<6>slot 0: elected in term") && has(&more, "<5>slot 0:"), "{more:?}");
    assert_eq!(expected(&["-q"]), Vec::<String>::new());
}

#[test]
fn busy_port_is_logged_once_and_retried() {
    const AT: &str = "cannot listen on";
    let volume = volume();
    let taken = TcpListener::bind(("127.0.0.1", volume.port)).unwrap();
    let mut server = volume.start();
    assert!(server.expect_line(AT).contains("the port is in use"));
    // The server retries every second.
    std::thread::sleep(Duration::from_millis(2500));
    let printed = server.take_lines();
    assert!(printed.iter().any(|line| line.contains("serves in term")), "{printed:?}");
    assert!(!printed.iter().any(|line| line.contains("listen")), "{printed:?}");
    drop(taken);
    let printed = server.lines_until("listens at");
    assert!(printed.iter().all(|line| !line.contains(AT)), "{printed:?}");
    volume.assert_served();
    server.stop();
}

#[test]
fn server_responds_and_shuts_down_cleanly() {
    let volume = volume();
    assert_eq!(volume.status().0, 3);
    let mut server = volume.serve();
    volume.assert_served();
    let df = volume.outrider(&["df", "--json", "v"]);
    assert!(df.status.success(), "{df:?}");
    let df: Value = serde_json::from_slice(&df.stdout).unwrap();
    assert_eq!(df["bytes"], 64 << 20);
    let free = df["bytes_free"].as_u64().unwrap();
    assert!(free > 0 && free < 64 << 20, "{df}");
    server.stop();
    let (code, status) = volume.status();
    assert_eq!((code, &status["voters"][0]["state"]), (3, &"stopped".into()));
    let checked = volume.outrider(&["check", "v"]);
    assert_eq!(checked.status.code(), Some(0), "{checked:?}");
}

#[test]
fn restart_in_same_slot_quarantines_nothing() {
    let volume = volume();
    volume.serve().stop();
    let mut server = volume.serve();
    server.kill();
    volume.serve().stop();
    let shown = volume.outrider(&["print", "--json", "v", "alloc"]);
    let shown: Value = serde_json::from_slice(&shown.stdout).unwrap();
    assert_eq!(shown["alloc"]["quarantine"], Value::Array(Vec::new()));
}

#[test]
fn server_restarts_after_kill() {
    let volume = volume();
    let mut server = volume.serve();
    server.kill();
    let mut server = volume.serve();
    volume.assert_served();
    server.stop();
}

#[test]
fn inherited_ignored_signal_stays_ignored() {
    let volume = volume();
    let mut command = Command::new("sh");
    // As nohup(1) does it.
    let serve = "trap '' HUP; exec \"$0\" server --slot 0 v";
    command.args(["-c", serve]).arg(program()).current_dir(volume.dir.path());
    let mut server = Process::start(&mut command);
    server.expect_line("listens at");
    server.signal(Signal::HUP);
    std::thread::sleep(Duration::from_secs(1));
    volume.assert_served();
    server.stop();
}

#[test]
fn watchdog_is_disabled_by_either_flag() {
    let volume = volume();
    for flag in ["--no-watchdog", "--no-witness"] {
        let mut command = Command::new(program());
        command.args(["server", flag, "--slot", "0"]).arg(volume.path());
        let mut server = Process::start(&mut command);
        server.expect_line("listens at");
        let children = format!("/proc/{0}/task/{0}/children", server.id());
        assert_eq!(std::fs::read_to_string(children).unwrap(), "", "{flag}");
        server.stop();
    }
}

#[test]
fn running_server_excludes_second_server_and_mkfs() {
    let volume = volume();
    let mut server = volume.start();
    server.expect_line("memory");
    for (args, expected) in [
        (["server", "--slot", "0", "v"].as_slice(), "slot 0 of v is in use on this host"),
        (["mkfs", "-f", "v"].as_slice(), "in use"),
    ] {
        let output = volume.outrider(args);
        let printed = String::from_utf8(output.stderr).unwrap();
        assert!(!output.status.success() && printed.contains(expected), "{printed}");
        assert_eq!(printed.lines().count(), 1, "{printed}");
    }
    server.stop();
}

#[test]
fn watchdog_kills_server_paused_past_its_lease() {
    let volume = volume();
    let mut server = volume.serve();
    server.signal(Signal::STOP);
    let status = server.wait();
    assert_eq!(status.signal(), Some(9));
    server.expect_line("watchdog killed process");
    server.expect_line("has exited, and has no I/O in flight");
    volume.serve().stop();
}

#[test]
fn server_shuts_down_cleanly_when_watchdog_exits() {
    let volume = volume();
    let mut server = volume.serve();
    let children = format!("/proc/{0}/task/{0}/children", server.id());
    let watchdog: i32 = std::fs::read_to_string(children).unwrap().trim().parse().unwrap();
    let watchdog = Pid::from_raw(watchdog).unwrap();
    kill_process(watchdog, Signal::KILL).unwrap();
    server.expect_line("watchdog exited; restart the server");
    assert_eq!(server.wait().code(), Some(1));
    assert_eq!(volume.status().1["voters"][0]["state"], "stopped");
}

#[test]
fn open_file_limit_is_raised_for_all_clients() {
    let volume = volume();
    let mut command = Command::new("sh");
    let serve = "ulimit -S -n 50; exec \"$0\" server --slot 0 v";
    command.args(["-c", serve]).arg(program()).current_dir(volume.dir.path());
    let mut server = Process::start(&mut command);
    server.expect_line("listens at");
    let limits = std::fs::read_to_string(format!("/proc/{}/limits", server.id())).unwrap();
    let files = limits.lines().find_map(|line| line.strip_prefix("Max open files")).unwrap();
    let files: u32 = files.split_whitespace().next().unwrap().parse().unwrap();
    // Its children inherit the limit, and may do work for each possible descriptor.
    assert!((64..1024).contains(&files), "{files}");
    server.stop();
}

#[test]
fn invalid_connections_do_not_disturb_the_leader() {
    let volume = volume();
    let mut server = volume.serve();
    let connect = || TcpStream::connect(("127.0.0.1", volume.port)).unwrap();
    let mut held = Vec::new();
    for round in 0..30u32 {
        // A port scan, garbage, an oversized record, and a partial record followed by silence.
        drop(connect());
        let mut garbage = connect();
        let bytes: Vec<u8> =
            (0..4096u32).map(|at| (at.wrapping_mul(2_654_435_761 ^ round) >> 13) as u8).collect();
        let _ = garbage.write_all(&bytes);
        let mut oversized = connect();
        let _ = oversized.write_all(&[0xff; 64]);
        let mut half = connect();
        let _ = half.write_all(&[0; 3]);
        held.extend([garbage, oversized, half]);
    }
    volume.assert_served();
    for stranger in &mut held {
        stranger.set_read_timeout(Some(TIMEOUT)).unwrap();
        let mut byte = [0; 512];
        // The server may send a rejection before it closes the connection.
        while let Ok(1..) = stranger.read(&mut byte) {}
    }
    volume.assert_served();
    assert_eq!(volume.status().1["leader"]["term"], "1.0", "the leader never changed");
    server.stop();
    assert_eq!(volume.outrider(&["check", "v"]).status.code(), Some(0));
}

#[test]
fn invalid_arguments_and_volumes_are_rejected_unchanged() {
    let volume = volume();
    let serve = ["server", "--slot", "0", "v"];
    volume.refuses(&["server", "--slot", "1", "v"], "no server in slot 1; configured slots: 0");
    volume.refuses(&["server", "--slot", "7", "v"], "numbered from 0 to 6");
    volume.refuses(&["server", "v"], "--slot");
    volume.refuses(&["server", "--slot", "0", "--listen", "nowhere", "v"], "--listen");
    volume.refuses(&["server", "--slot", "0", "absent"], "cannot open absent");
    volume.refuses(&["server", "--slot", "0", "/dev/null"], "neither a block device nor a file");
    let (file, at) = (volume.file(), SUPER_BLKNO.0 * 4096);
    let mut good = [0; 4096];
    file.read_exact_at(&mut good, at).unwrap();
    let altered = |place: usize, byte: u8, reseal: bool| {
        let mut block = good;
        block[place] ^= byte;
        if reseal {
            let crc = outrider_core::crc32c::crc32c(&block[4..]);
            block[..4].copy_from_slice(&crc.to_le_bytes());
        }
        file.write_all_at(&block, at).unwrap();
    };
    altered(1000, 1, false);
    volume.refuses(&serve, "the super block of v is corrupt");
    altered(32, 1, true);
    volume.refuses(&serve, "its spare is valid; run outrider repair");
    file.write_all_at(&[0; 4096], at).unwrap();
    volume.refuses(&serve, "is zero, but its spare is valid; run outrider repair");
    let incompat = std::mem::offset_of!(outrider_core::format::super_block::SuperBlock, incompat);
    altered(incompat + 7, 0x80, true);
    volume.refuses(&serve, "use a newer outrider");
    let ro_compat = std::mem::offset_of!(outrider_core::format::super_block::SuperBlock, ro_compat);
    altered(ro_compat + 7, 0x80, true);
    volume.refuses(&serve, "can only read; use a newer outrider");
    let limits = std::mem::offset_of!(outrider_core::format::super_block::SuperBlock, limits);
    // Reduces the recovery window to 48 ms.
    altered(limits + 17, 0x75, true);
    for args in [&serve[..], &["tune", "-L", "x", "v"], &["check", "v"]] {
        volume.refuses(args, "has inconsistent timeouts");
    }
    file.write_all_at(&good, at).unwrap();
    file.set_len((64 << 20) - 4096).unwrap();
    volume.refuses(&serve, "restore the device's size");
    file.set_len(100).unwrap();
    volume.refuses(&serve, "holds no Outrider volume");
}
