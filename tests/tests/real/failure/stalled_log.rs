//! Daemons whose standard error is a full pipe.
//!
//! Needs root and /dev/fuse.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::process::{Process, program, until};
use crate::volume::{Mount, Volume, has_open};
use rustix::fs::{Mode, OFlags, mkfifoat};
use rustix::process::Signal;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A FIFO that is full.
struct Log {
    path: PathBuf,
    reader: File,
}

impl Log {
    fn new(volume: &Volume) -> Log {
        let path = volume.device().with_file_name("log");
        mkfifoat(rustix::fs::CWD, &path, Mode::RUSR | Mode::WUSR).unwrap();
        let mut options = File::options();
        let reader = options.read(true).write(true).open(&path).unwrap();
        let mut writer = options.custom_flags(OFlags::NONBLOCK.bits() as i32).open(&path).unwrap();
        while writer.write(b"\n").is_ok() {}
        Log { path, reader }
    }

    /// The program, with this as its standard error.
    fn command(&self) -> Command {
        let mut sh = Command::new("sh");
        sh.args(["-c", r#"exec "$@" 2>"$0""#]).arg(&self.path).arg(program());
        sh
    }

    /// Reads up to a line that contains `what`.
    fn expect_line(self, what: &'static str) {
        let mut lines = BufReader::new(self.reader).lines();
        let reader = std::thread::spawn(move || lines.any(|line| line.unwrap().contains(what)));
        until(what, || reader.is_finished().then_some(()));
    }
}

/// Makes a change durable, in a process that the test can give up on.
fn assert_syncs(at: &Path) {
    let mut sh = Command::new("sh");
    sh.args(["-c", r#": >"$0" && exec sync "$0""#]).arg(at.join("file"));
    assert!(Process::start(&mut sh).wait().success());
}

#[test]
fn server_leads_while_its_log_is_stalled() {
    let Some(volume) = Volume::make("64M") else { return };
    let log = Log::new(&volume);
    let mut server =
        Process::start(log.command().args(["server", "-v", "--slot", "0"]).arg(volume.device()));
    let (mount, at) = volume.mount("at");
    assert_syncs(&at);
    mount.stop();
    log.expect_line("listens at");
    server.stop();
}

#[test]
fn mount_and_watchdog_work_while_their_log_is_stalled() {
    let Some(volume) = Volume::of_voters("64M", 1, 11_000) else { return };
    let (log, mut server, at) = (Log::new(&volume), volume.serve(), volume.at("at"));
    let mut command = log.command();
    command.args(["mount", "-f", "-o", "rejoin=never"]).arg(volume.device()).arg(&at);
    let mount = Mount { process: Process::start(&mut command), at: at.clone() };
    let is_mounted = || fs::read_to_string("/proc/mounts").unwrap().contains(at.to_str().unwrap());
    until("it is mounted", || is_mounted().then_some(()));
    // The node's thread logs the restart of its watchdog.
    let first = mount.process.watchdog().unwrap();
    rustix::process::kill_process(first, Signal::KILL).unwrap();
    until("a new watchdog has the connection", || {
        mount.process.watchdog().filter(|pid| *pid != first && has_open(*pid, "/dev/fuse"))
    });
    assert_syncs(&at);
    // The watchdog logs its kill before it reports the exit.
    mount.process.signal(Signal::STOP);
    server.expect_line("has left the volume");
    server.stop();
}
