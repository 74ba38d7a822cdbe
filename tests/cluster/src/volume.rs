//! A volume, and the servers and mounts that a test starts on it.
#![allow(clippy::unwrap_used, reason = "helpers of tests")]

use super::process::{Process, memory_dir, program, until};
use crate::machine::{Scratch, children, detach, free_addresses, process_file};
use crate::needs::Need;
use crate::{Failure, output};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::assert_matches;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::Mutex;

/// A ready mount, killed and unmounted on drop.
pub struct Mount {
    /// The process that serves it.
    pub process: Process,
    /// The mount point.
    pub at: PathBuf,
}

impl Mount {
    /// Starts a command that mounts at `at` in the foreground, and waits until it has.
    pub fn start(command: &mut Command, at: &Path) -> Mount {
        let mut mount = Mount { process: Process::start(command), at: at.into() };
        mount.process.expect_line("is mounted at");
        // A watchdog whose parent dies before it has made its timer exits without a report.
        if let Some(watchdog) = mount.process.watchdog() {
            until("its watchdog watches", || {
                has_open(watchdog, "anon_inode:[timerfd]").then_some(())
            });
        }
        mount
    }

    /// Kills its process once its watchdog can restart it.
    pub fn crash(&self) {
        let pid = Pid::from_raw(self.process.id().cast_signed()).unwrap();
        await_restartable(pid);
        kill_process(pid, Signal::KILL).unwrap();
    }

    /// Kills its process for good.
    pub fn kill(mut self) {
        self.process.kill();
    }

    /// Unmounts it with SIGTERM, which must succeed.
    pub fn stop(mut self) {
        self.process.stop();
    }
}

/// Waits until a mount's watchdog has what it needs for a restart. That arrives a moment after the
/// mount, the reload or the previous restart has become visible.
pub fn await_restartable(mount: Pid) {
    let has_state = |child| has_open(child, "/memfd:outrider-crash-state (deleted)");
    // Any other child has the state for a moment, between its fork and its execve(2).
    let is_watchdog = |child: &Pid| process_file(child, "cmdline").contains("\0watchdog\0");
    until("its watchdog can restart it", || {
        children(mount).filter(is_watchdog).any(has_state).then_some(())
    });
}

/// Whether a descriptor of the process has this target.
#[must_use]
pub fn has_open(pid: Pid, target: &str) -> bool {
    let links = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    links.filter_map(|link| fs::read_link(link.path()).ok()).any(|it| it.as_os_str() == target)
}

impl Drop for Mount {
    fn drop(&mut self) {
        self.process.kill();
        detach(&self.at);
    }
}

/// A volume with servers in quorum slots 0, 1, ...
pub struct Volume {
    pub(crate) program: PathBuf,
    device: PathBuf,
    /// A shell that becomes the next server, started while the previous one ran.
    ///
    /// A child closes its copies of the test's files in execve(2), and close(2) waits for a server
    /// once the mount's lease has expired. So a server forked then would wait for itself.
    next_server: Mutex<Option<Process>>,
    dir: Scratch,
}

impl Volume {
    /// A volume of `program` in the file `volume` of `dir`, which is not created yet.
    pub fn new(program: &Path, dir: Scratch) -> Volume {
        let device = dir.0.join("volume");
        Volume { program: program.into(), device, next_server: Mutex::default(), dir }
    }

    /// The same volume in another file, or on a block device.
    pub fn on(self, device: &Path) -> Volume {
        Volume { device: device.into(), ..self }
    }

    /// Runs [`mkfs`], with `slots` quorum slots at free local ports.
    pub fn format(&self, slots: u8, options: &[&str]) -> Result<String, Failure> {
        mkfs(&self.program, &self.device, &free_addresses(slots)?, options)
    }

    /// A section of `outrider print --json`.
    pub fn print(&self, section: &str) -> Result<Value, Failure> {
        let mut print = Command::new(&self.program);
        print.args(["print", "--json"]).arg(&self.device).arg(section);
        let printed = output("outrider print", &mut print)?.parse::<Value>();
        Ok(printed.map_err(|error| Failure(format!("outrider print: {error}")))?[section].take())
    }

    /// The address of a quorum slot, if it has a numeric one.
    pub fn address(&self, slot: u8) -> Result<Option<SocketAddr>, Failure> {
        let voters = &self.print("super")?["voters"];
        Ok(voters[slot.to_string()].as_str().and_then(|at| at.parse().ok()))
    }

    /// The directory of its mount points.
    pub fn dir(&self) -> &Path {
        &self.dir.0
    }

    /// Creates a volume with one slot. `None` if this machine cannot mount.
    pub fn make(size: &str) -> Option<Volume> {
        // A busy machine can delay a server for longer than the default lease.
        Volume::with(size, 1, &["--lease-ms", "3000"])
    }

    /// Creates the smallest volume, for a test that mounts nothing and needs no privileges.
    pub fn unprivileged(voters: u8) -> Volume {
        let volume = Volume::new(program(), memory_dir().into());
        volume.format(voters, &["-s", "64M"]).unwrap();
        volume
    }

    /// A directory for a volume, without the volume. `None` if this machine cannot mount.
    pub fn empty() -> Option<Volume> {
        Need::Mounts.is_met().then(|| Volume::new(program(), memory_dir().into()))
    }

    /// Creates a volume with one slot and this client limit.
    pub fn make_for(size: &str, clients: u32) -> Option<Volume> {
        Volume::with(size, 1, &["--clients", &clients.to_string()])
    }

    /// Creates a volume with this many slots and this recovery window.
    pub fn of_voters(size: &str, voters: u8, recovery_ms: u32) -> Option<Volume> {
        Volume::with(size, voters, &["--recovery-ms", &recovery_ms.to_string()])
    }

    /// Creates a volume with this many slots, and further options for mkfs.
    pub fn with(size: &str, voters: u8, options: &[&str]) -> Option<Volume> {
        let volume = Volume::empty()?;
        volume.format(voters, &[&["-s", size], options].concat()).unwrap();
        Some(volume)
    }

    /// The volume's file or block device.
    pub fn device(&self) -> PathBuf {
        self.device.clone()
    }

    /// The program with these arguments, in the directory that has `volume` and the mount points.
    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(&self.program);
        command.args(args).current_dir(self.dir());
        command
    }

    /// Runs that command.
    pub fn outrider(&self, args: &[&str]) -> Output {
        self.command(args).output().unwrap()
    }

    /// Asserts that the command succeeds.
    pub fn succeeds(&self, args: &[&str]) {
        let output = self.outrider(args);
        assert!(output.status.success(), "{args:?}: {output:?}");
    }

    /// Asserts that the command fails with one line that contains `expected`. Returns its code.
    pub fn fails(&self, args: &[&str], expected: &str) -> i32 {
        let Output { status, stderr, .. } = self.outrider(args);
        let printed = String::from_utf8(stderr).unwrap();
        assert!(!status.success() && printed.lines().count() == 1, "{args:?}: {status}: {printed}");
        assert!(
            printed.starts_with("outrider: ") && printed.contains(expected),
            "{args:?}: {printed}"
        );
        status.code().unwrap()
    }

    /// The same, and asserts that it writes nothing.
    pub fn refuses(&self, args: &[&str], expected: &str) -> i32 {
        let before = fs::read(&self.device).unwrap();
        let code = self.fails(args, expected);
        assert!(fs::read(&self.device).unwrap() == before, "{args:?} wrote");
        code
    }

    /// The output of `status --json`.
    pub fn status(&self) -> Value {
        let output = self.command(&["status", "--json"]).arg(&self.device).output().unwrap();
        let status = serde_json::from_slice::<Value>(&output.stdout);
        status.unwrap_or_else(|_| panic!("{output:?}"))
    }

    /// Its `leader` field.
    pub fn leader(&self) -> Value {
        self.status()["leader"].take()
    }

    /// Waits until the leader knows the host and path of each mount, which it reports later.
    pub fn await_paths(&self) {
        until("the mounts have reported their paths", || {
            let leader = self.leader();
            let mut mounts = leader["mounts"].as_array()?.iter();
            mounts.all(|mount| mount["mounted_at"].is_string()).then_some(())
        });
    }

    /// Copies its file to a sibling of this name. The copy is not atomic, and commits reuse the
    /// blocks of earlier ones, so it is repeated until no commit has overlapped it.
    pub fn copy(&self, name: &str) -> PathBuf {
        let copy = self.device.with_file_name(name);
        until("a copy lies between two commits", || {
            let before = self.leader()["commit"].take();
            if before.is_null() && self.status()["slots_here"] != Value::Array(Vec::new()) {
                return None;
            }
            fs::copy(&self.device, &copy).unwrap();
            (self.leader()["commit"] == before).then_some(())
        });
        copy
    }

    /// Starts the server of a slot, without waiting for it.
    pub fn start_server(&self, slot: u8) -> Process {
        Process::start(self.command(&["server", "--slot", &slot.to_string()]).arg(&self.device))
    }

    /// The same, and waits until it leads.
    pub fn serve_slot(&self, slot: u8) -> Process {
        let mut server = self.start_server(slot);
        server.expect_line("listens at");
        server
    }

    /// Starts a server that evicts an unresponsive client even without a conflict.
    pub fn serve(&self) -> Process {
        self.serve_with(&["--courtesy-ms", "0"])
    }

    /// Starts a server with these options, which contain no spaces.
    pub fn serve_with(&self, options: &[&str]) -> Process {
        let mut next = self.next_server.lock().unwrap();
        let mut server = next.take().unwrap_or_else(|| self.prepare_server());
        server.send_line(&options.join(" "));
        server.expect_line("listens at");
        *next = Some(self.prepare_server());
        server
    }

    /// Starts a shell that reads a line of options, and then becomes a server.
    fn prepare_server(&self) -> Process {
        let script = r#"echo ready >&2; read -r words && exec "$0" server --slot 0 $words "$1""#;
        let mut sh = Command::new("sh");
        sh.args(["-fc", script]).arg(&self.program).arg(self.device());
        let mut shell = Process::start(sh.stdin(Stdio::piped()));
        shell.expect_line("ready");
        shell
    }

    /// Mounts it at a directory of this name.
    pub fn mount(&self, name: &str) -> (Mount, PathBuf) {
        self.mount_with(name, "rw")
    }

    /// Mounts with these options.
    pub fn mount_with(&self, name: &str, options: &str) -> (Mount, PathBuf) {
        let at = self.at(name);
        let mut command = Command::new(&self.program);
        command.args(["mount", "-f", "-o", options]).arg(self.device()).arg(&at);
        command.env("OUTRIDER_TEST_CPUS", cpus_of_test());
        (Mount::start(&mut command, &at), at)
    }

    /// Runs `work` on two mounts of a new volume, then checks the volume.
    pub fn on_two_hosts(work: impl FnOnce(&Path, &Path)) {
        let Some(volume) = Volume::make("128M") else { return };
        let mut server = volume.serve();
        let ((one, here), (two, there)) = (volume.mount("one"), volume.mount("two"));
        work(&here, &there);
        one.stop();
        two.stop();
        server.stop();
        volume.check();
    }

    /// Creates a mount point.
    pub fn at(&self, name: &str) -> PathBuf {
        let at = self.dir().join(name);
        // stat(2) fails on a dead mount, so `create_dir_all` cannot tell that it is a directory.
        let made = fs::create_dir_all(&at).map_err(|error| error.kind());
        assert_matches!(made, Ok(()) | Err(std::io::ErrorKind::AlreadyExists), "{made:?}");
        at
    }

    /// Asserts that `outrider check` finds the unused volume clean.
    pub fn check(&self) {
        let output = Command::new(&self.program).arg("check").arg(self.device()).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
}

/// Creates a volume whose quorum slots 0, 1, ... have these addresses. Returns what mkfs printed.
pub fn mkfs(
    program: &Path,
    device: &Path,
    slots: &[SocketAddr],
    options: &[&str],
) -> Result<String, Failure> {
    let mut mkfs = Command::new(program);
    mkfs.arg("mkfs").args(options);
    for (slot, at) in slots.iter().enumerate() {
        mkfs.arg("-Q").arg(format!("{slot},{},{}", at.ip(), at.port()));
    }
    output("outrider mkfs", mkfs.arg(device))
}

/// A mount has a second reader only with three CPUs. Half of the tests get each policy, by their
/// names, on any machine.
fn cpus_of_test() -> &'static str {
    let name = std::thread::current().name().map(|name| name.bytes().map(u32::from).sum::<u32>());
    if name.unwrap_or(0).is_multiple_of(2) { "2" } else { "4" }
}
