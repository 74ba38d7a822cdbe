//! `outrider server`: serving, kills, pauses, duplicate slots, invalid traffic and invalid volumes.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::process::{Process, TIMEOUT, program, until};
use crate::volume::Volume;
use outrider_core::format::layout::SUPER_BLKNO;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::os::unix::net::UnixDatagram;
use std::os::unix::process::ExitStatusExt;
use std::process::Command;
use std::time::{Duration, Instant};

fn port(volume: &Volume) -> u16 {
    volume.address(0).unwrap().unwrap().port()
}

fn status(volume: &Volume) -> (i32, Value) {
    let output = volume.outrider(&["status", "--json", "volume"]);
    (output.status.code().unwrap(), serde_json::from_slice(&output.stdout).unwrap())
}

fn assert_served(volume: &Volume) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let (code, status) = status(volume);
        if code == 0 {
            assert_eq!(status["leader"]["answers"], true);
            assert_eq!(status["leader"]["clients"], 0);
            assert_eq!(status["voters"][0]["state"], "listening");
            return;
        }
        assert!(Instant::now() < deadline, "no leader responds: {status}");
    }
}

#[test]
fn sd_notify_reports_readiness_and_status() {
    let volume = Volume::unprivileged(1);
    let at = volume.dir().join("manager");
    let manager = UnixDatagram::bind(&at).unwrap();
    manager.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut command = volume.command(&["server", "--slot", "0", "volume"]);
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
    let volume = Volume::unprivileged(1);
    let expected = |options: &[&str]| -> Vec<String> {
        let at = volume.dir().join("journal");
        let journal = File::create(&at).unwrap();
        let number = journal.metadata().unwrap();
        let mut server = Command::new(program());
        server.args(["server", "--slot", "0"]).args(options).arg(volume.device()).stderr(journal);
        server.env("JOURNAL_STREAM", format!("{}:{}", number.dev(), number.ino()));
        let mut server = server.spawn().unwrap();
        assert_served(&volume);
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
    let volume = Volume::unprivileged(1);
    let taken = TcpListener::bind(("127.0.0.1", port(&volume))).unwrap();
    let mut server = volume.start_server(0);
    let mut printed = server.lines_until("serves in term");
    let failure = until("it has failed to listen", || {
        printed.extend(server.take_lines());
        printed.iter().position(|line| line.contains(AT))
    });
    assert!(printed.remove(failure).contains("the port is in use"));
    // The server retries every second.
    std::thread::sleep(Duration::from_millis(2500));
    printed.extend(server.take_lines());
    assert!(!printed.iter().any(|line| line.contains("listen")), "{printed:?}");
    drop(taken);
    let printed = server.lines_until("listens at");
    assert!(printed.iter().all(|line| !line.contains(AT)), "{printed:?}");
    assert_served(&volume);
    server.stop();
}

#[test]
fn server_responds_and_shuts_down_cleanly() {
    let volume = Volume::unprivileged(1);
    assert_eq!(status(&volume).0, 3);
    let mut server = volume.serve_slot(0);
    assert_served(&volume);
    let df = volume.outrider(&["df", "--json", "volume"]);
    assert!(df.status.success(), "{df:?}");
    let df: Value = serde_json::from_slice(&df.stdout).unwrap();
    assert_eq!(df["bytes"], 64 << 20);
    let free = df["bytes_free"].as_u64().unwrap();
    assert!(free > 0 && free < 64 << 20, "{df}");
    server.stop();
    let (code, status) = status(&volume);
    assert_eq!((code, &status["voters"][0]["state"]), (3, &"stopped".into()));
    let checked = volume.outrider(&["check", "volume"]);
    assert_eq!(checked.status.code(), Some(0), "{checked:?}");
}

#[test]
fn restart_in_same_slot_quarantines_nothing() {
    let volume = Volume::unprivileged(1);
    volume.serve_slot(0).stop();
    let mut server = volume.serve_slot(0);
    server.kill();
    volume.serve_slot(0).stop();
    let shown = volume.outrider(&["print", "--json", "volume", "alloc"]);
    let shown: Value = serde_json::from_slice(&shown.stdout).unwrap();
    assert_eq!(shown["alloc"]["quarantine"], Value::Array(Vec::new()));
}

#[test]
fn server_restarts_after_kill() {
    let volume = Volume::unprivileged(1);
    let mut server = volume.serve_slot(0);
    server.kill();
    let mut server = volume.serve_slot(0);
    assert_served(&volume);
    server.stop();
}

#[test]
fn inherited_ignored_signal_stays_ignored() {
    let volume = Volume::unprivileged(1);
    let mut command = Command::new("sh");
    // As nohup(1) does it.
    let serve = "trap '' HUP; exec \"$0\" server --slot 0 volume";
    command.args(["-c", serve]).arg(program()).current_dir(volume.dir());
    let mut server = Process::start(&mut command);
    server.expect_line("listens at");
    server.signal(Signal::HUP);
    std::thread::sleep(Duration::from_secs(1));
    assert_served(&volume);
    server.stop();
}

#[test]
fn watchdog_is_disabled_by_its_flag() {
    let volume = Volume::unprivileged(1);
    let mut command = Command::new(program());
    command.args(["server", "--no-watchdog", "--slot", "0"]).arg(volume.device());
    let mut server = Process::start(&mut command);
    server.expect_line("listens at");
    let children = format!("/proc/{0}/task/{0}/children", server.id());
    assert_eq!(std::fs::read_to_string(children).unwrap(), "");
    server.stop();
}

#[test]
fn running_server_excludes_second_server_and_mkfs() {
    let volume = Volume::unprivileged(1);
    let mut server = volume.start_server(0);
    server.expect_line("memory");
    volume.fails(&["server", "--slot", "0", "volume"], "slot 0 of volume is in use on this host");
    volume.fails(&["mkfs", "-f", "volume"], "in use");
    server.stop();
}

#[test]
fn watchdog_kills_server_paused_past_its_lease() {
    let volume = Volume::unprivileged(1);
    let mut server = volume.serve_slot(0);
    server.signal(Signal::STOP);
    let status = server.wait();
    assert_eq!(status.signal(), Some(9));
    server.expect_line("watchdog killed process");
    server.expect_line("has exited, and has no I/O in flight");
    volume.serve_slot(0).stop();
}

#[test]
fn server_shuts_down_cleanly_when_watchdog_exits() {
    let volume = Volume::unprivileged(1);
    let mut server = volume.serve_slot(0);
    let children = format!("/proc/{0}/task/{0}/children", server.id());
    let watchdog: i32 = std::fs::read_to_string(children).unwrap().trim().parse().unwrap();
    let watchdog = Pid::from_raw(watchdog).unwrap();
    kill_process(watchdog, Signal::KILL).unwrap();
    server.expect_line("watchdog exited; restart the server");
    assert_eq!(server.wait().code(), Some(1));
    assert_eq!(status(&volume).1["voters"][0]["state"], "stopped");
}

#[test]
fn open_file_limit_is_raised_for_all_clients() {
    let volume = Volume::unprivileged(1);
    let mut command = Command::new("sh");
    let serve = "ulimit -S -n 50; exec \"$0\" server --slot 0 volume";
    command.args(["-c", serve]).arg(program()).current_dir(volume.dir());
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
    let volume = Volume::unprivileged(1);
    // A busy machine must not end the term.
    volume.succeeds(&["tune", "--lease-ms", "5000", "volume"]);
    let mut server = volume.serve_slot(0);
    let port = port(&volume);
    let connect = || TcpStream::connect(("127.0.0.1", port)).unwrap();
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
    assert_served(&volume);
    for stranger in &mut held {
        stranger.set_read_timeout(Some(TIMEOUT)).unwrap();
        let mut byte = [0; 512];
        // The server may send a rejection before it closes the connection.
        while let Ok(1..) = stranger.read(&mut byte) {}
    }
    assert_served(&volume);
    assert_eq!(status(&volume).1["leader"]["term"], "1.0", "the leader never changed");
    server.stop();
    assert_eq!(volume.outrider(&["check", "volume"]).status.code(), Some(0));
}

#[test]
fn invalid_arguments_and_volumes_are_rejected_unchanged() {
    let volume = Volume::unprivileged(1);
    let serve = ["server", "--slot", "0", "volume"];
    volume
        .refuses(&["server", "--slot", "1", "volume"], "no server in slot 1; configured slots: 0");
    volume.refuses(&["server", "--slot", "7", "volume"], "numbered from 0 to 6");
    volume.refuses(&["server", "volume"], "--slot");
    volume.refuses(&["server", "--slot", "0", "--listen", "nowhere", "volume"], "--listen");
    volume.refuses(&["server", "--slot", "0", "absent"], "cannot open absent");
    volume.refuses(&["server", "--slot", "0", "/dev/null"], "neither a block device nor a file");
    let file = OpenOptions::new().read(true).write(true).open(volume.device()).unwrap();
    let at = SUPER_BLKNO.0 * 4096;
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
    volume.refuses(&serve, "the super block of volume is corrupt");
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
    for args in [&serve[..], &["tune", "-L", "x", "volume"], &["check", "volume"]] {
        volume.refuses(args, "has inconsistent timeouts");
    }
    file.write_all_at(&good, at).unwrap();
    file.set_len((64 << 20) - 4096).unwrap();
    volume.refuses(&serve, "restore the device's size");
    file.set_len(100).unwrap();
    volume.refuses(&serve, "holds no Outrider volume");
}
