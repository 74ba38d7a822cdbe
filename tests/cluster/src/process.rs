//! The `outrider` program as a child process, and polling helpers.
#![allow(clippy::unwrap_used, reason = "helpers of tests")]

mod supervised;

use crate::machine::{children, free_ports, process_file, reserve_ports_for};
use crate::needs::{SKIPPED, skip};
use crate::{teardown, wait};
use rustix::process::{Pid, Signal, kill_process};
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::AtomicU64;
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};
pub use supervised::{DUMP_PREFIX, Log};
use tempfile::TempDir;

/// The timeout of every wait. It only finds hangs: beside the gate's other tests on two slow cores,
/// a step can take ten times as long as alone.
pub const TIMEOUT: Duration = Duration::from_secs(300);
/// How long a killed process may take to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(12);

/// The directory for temporary files in memory.
pub(crate) const MEMORY: &str = "/dev/shm";

/// The `outrider` program.
pub fn program() -> &'static Path {
    static BUILT: OnceLock<PathBuf> = OnceLock::new();
    BUILT.get_or_init(|| build("outrider"))
}

/// The path of a program of the workspace. `OUTRIDER_PROGRAMS` names a directory of built programs.
/// Without it, the program is built as the tests were: cargo builds only the programs of the
/// package that is tested.
pub fn build(name: &str) -> PathBuf {
    if let Some(dir) = std::env::var_os("OUTRIDER_PROGRAMS") {
        let path = std::path::absolute(Path::new(&dir).join(name)).unwrap();
        assert!(path.is_file(), "{path:?} is missing; build it, or unset OUTRIDER_PROGRAMS");
        return path;
    }
    let test = std::env::current_exe().unwrap();
    // Cargo puts a test in PROFILE/build/PACKAGE/HASH/out.
    let target = test.ancestors().nth(5).unwrap();
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["build", "--quiet", "--bin", name]);
    cargo.arg("--target-dir").arg(target.parent().unwrap());
    cargo
        .arg("--profile")
        .arg(target.file_name().filter(|it| *it != "debug").unwrap_or("dev".as_ref()));
    // The build script of ring would run again if these changed.
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            cargo.env_remove(&name);
        }
    }
    cargo.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."));
    assert!(cargo.status().unwrap().success(), "{name} can't be built");
    target.join(name)
}

/// Copies a program that the test will run.
///
/// Another process writes the file. A descriptor in this one would be inherited by the children
/// that other tests fork meanwhile, and execve(2) fails with ETXTBSY until each has closed it.
pub fn copy_program(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg(from).arg(to).status().unwrap().success());
}

/// Writes an executable script, in another process for the same reason as [`copy_program`].
pub fn write_script(path: &Path, text: &str) {
    let mut sh = Command::new("sh");
    sh.args(["-c", r#"printf %s "$1" > "$0" && chmod 755 "$0""#]).arg(path).arg(text);
    assert!(sh.status().unwrap().success());
}

/// A directory in memory if possible: a lease is short, and a busy disk's flush is not. Mounts
/// below it are [torn down](teardown) if the test fails.
pub fn memory_dir() -> TempDir {
    let memory = Path::new(MEMORY);
    let dir = if memory.is_dir() { tempfile::tempdir_in(memory) } else { tempfile::tempdir() };
    dir.inspect(|dir| teardown::enroll_dir(dir.path())).unwrap()
}

/// A free local port below the ephemeral range, so that no outgoing connection takes it.
pub fn unused_port() -> u16 {
    free_ports(1).unwrap()[0]
}

/// Whether this process runs only the calling test. If not, runs that test in one that does.
pub fn is_alone() -> bool {
    const MARK: &str = "OUTRIDER_TEST_ALONE";
    if std::env::var_os(MARK).is_some() {
        return true;
    }
    let mut test = Command::new(std::env::current_exe().unwrap());
    test.args(["--exact", "--nocapture", thread::current().name().unwrap()]).env(MARK, "1");
    reserve_ports_for(&mut test);
    let output = test.output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    printed.lines().filter_map(|line| line.split_once(SKIPPED)).for_each(|(_, what)| skip(what));
    assert!(printed.contains("ok. 1 passed"), "{}", String::from_utf8_lossy(&output.stderr));
    false
}

/// Whether the kernel is of this version, or a later one.
pub fn is_linux_at_least(version: [u32; 2]) -> bool {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
    release.split('.').map_while(|number| number.parse::<u32>().ok()).ge(version)
}

/// Polls until `poll` returns a value. Panics on timeout, or once another thread of the test fails.
pub fn until<T>(what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let found = wait::until(TIMEOUT, || {
        poll().or_else(|| {
            assert!(!teardown::has_failed(), "the test failed while waiting until {what}");
            None
        })
    });
    found.unwrap_or_else(|| panic!("timed out waiting until {what}"))
}

/// A child process, killed on drop.
pub struct Process {
    child: Child,
    /// The lines of its standard error, unless it has a [`Log`]. Closed at the end of its output.
    lines: Receiver<String>,
    /// See [`Process::listening`].
    listening: Arc<AtomicU64>,
}

impl Process {
    /// Starts a process of a test, and collects its standard error.
    pub fn start(command: &mut Command) -> Process {
        teardown::enroll();
        let mut child = command.stderr(Stdio::piped()).spawn().unwrap();
        let (sender, lines) = channel();
        let (pid, stderr) = (child.id(), BufReader::new(child.stderr.take().unwrap()));
        thread::spawn(move || {
            for line in stderr.lines().map(Result::unwrap) {
                teardown::record_line(pid, &line);
                // Keep draining the pipe after the receiver is dropped.
                let _ = sender.send(line);
            }
        });
        Process { child, lines, listening: Arc::default() }
    }

    /// Waits for a line of standard error that contains `what`, and returns it.
    pub fn expect_line(&mut self, what: &str) -> String {
        self.lines_until(what).pop().expect("the last line matches")
    }

    /// Like the above, but also returns the lines before it.
    pub fn lines_until(&mut self, what: &str) -> Vec<String> {
        let deadline = Instant::now() + TIMEOUT;
        let mut printed = Vec::new();
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let Ok(line) = self.lines.recv_timeout(left) else {
                panic!("no line contains {what:?}: {printed:#?}")
            };
            printed.push(line);
            if printed.last().is_some_and(|line| line.contains(what)) {
                return printed;
            }
        }
    }

    /// Takes the lines of standard error that have not been consumed yet.
    pub fn take_lines(&mut self) -> Vec<String> {
        self.lines.try_iter().collect()
    }

    /// Writes a line to its standard input, which must be a pipe.
    pub fn send_line(&mut self, line: &str) {
        writeln!(self.child.stdin.as_mut().unwrap(), "{line}").unwrap();
    }

    /// Closes its standard input.
    pub fn close_stdin(&mut self) {
        self.child.stdin = None;
    }

    /// Its process id.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Its children that have this argument.
    pub fn children_with(&self, argument: &str) -> Vec<Pid> {
        let has = |pid: &Pid| process_file(pid, "cmdline").split('\0').any(|it| it == argument);
        children(Pid::from_child(&self.child)).filter(has).collect()
    }

    /// Its watchdog, if it has one.
    pub fn watchdog(&self) -> Option<Pid> {
        self.children_with("watchdog").pop()
    }

    /// Keeps its watchdog from restarting it, as a service manager does that stops the service.
    fn prevent_restart(&self) {
        for watchdog in self.children_with("watchdog") {
            let _ = kill_process(watchdog, Signal::TERM);
        }
    }

    /// Sends it a signal. After SIGKILL it is not restarted.
    pub fn signal(&self, signal: Signal) {
        if signal == Signal::KILL {
            self.prevent_restart();
        }
        kill_process(Pid::from_child(&self.child), signal).unwrap();
        // The other threads go on until one of them is scheduled to take the signal.
        if signal == Signal::STOP {
            until("the process has stopped", || (!self.has_active_thread()).then_some(()));
        }
    }

    /// Whether a thread runs, or sleeps interruptibly.
    fn has_active_thread(&self) -> bool {
        let tasks = std::fs::read_dir(format!("/proc/{}/task", self.child.id())).unwrap();
        let mut statuses =
            tasks.filter_map(|task| std::fs::read_to_string(task.ok()?.path().join("status")).ok());
        statuses.any(|status| status.contains("State:\tR") || status.contains("State:\tS"))
    }

    /// Whether it has not exited.
    pub fn is_running(&mut self) -> bool {
        self.child.try_wait().unwrap().is_none()
    }

    /// Waits for it to exit.
    pub fn wait(&mut self) -> ExitStatus {
        let child = &mut self.child;
        until("the process exits", || child.try_wait().unwrap())
    }

    /// Kills it for good, unless it has exited.
    pub fn kill(&mut self) {
        self.begin_kill();
        let _ = self.child.wait();
    }

    fn begin_kill(&mut self) {
        if matches!(self.child.try_wait(), Ok(None)) {
            self.prevent_restart();
            let _ = self.child.kill();
        }
    }

    /// Shuts it down cleanly with SIGTERM.
    pub fn stop(&mut self) {
        self.signal(Signal::TERM);
        let status = self.wait();
        // Its children may outlive it and keep the pipe open, so do not wait for EOF.
        let printed: Vec<String> = self.lines.try_iter().collect();
        assert!(status.success(), "{status}: {printed:#?}");
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.begin_kill();
        // A process blocked in a mount may exit only with that mount, which is dropped later.
        let deadline = Instant::now() + EXIT_TIMEOUT;
        while matches!(self.child.try_wait(), Ok(None)) && Instant::now() < deadline {
            thread::sleep(Duration::from_millis(1));
        }
    }
}
