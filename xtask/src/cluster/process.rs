//! One supervised process of a cluster.
//!
//! * Its output is printed line by line, prefixed with its name.
//! * It has its own process group, so Ctrl-C reaches only xtask, which then shuts it down cleanly.
//! * It gets SIGTERM when the thread that started it exits, for whatever reason.
//! * It is stopped through its handle: first by request, and by SIGKILL after a timeout.

use crate::tools::{Failure, find};
use crate::trace::{DUMP_PREFIX, show_dump};
use crate::wait::until;
use rustix::process::{Pid, Signal, kill_process};
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, ChildStdin, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

/// The log message of a server that has begun to listen.
const LISTENING: &str = "listens at";
/// Counts those messages over all processes, which orders them.
static LISTEN_COUNT: AtomicU64 = AtomicU64::new(0);
/// Timeout for the remaining output of a process that has exited.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(2);

/// The way to request a clean shutdown.
pub(crate) enum StopMethod {
    /// Send SIGTERM.
    Signal,
    /// Write this byte to the standard input.
    Byte(u8),
}

/// A child process.
pub(crate) struct Process {
    name: String,
    child: Child,
    stdin: Option<ChildStdin>,
    stop_method: StopMethod,
    readers: Vec<JoinHandle<()>>,
    /// The value of `LISTEN_COUNT` at its latest [`LISTENING`] message, or 0 if it has logged none.
    listening: Arc<AtomicU64>,
    /// The decoder of a guest's trace stream.
    pub(crate) decoder: Option<Box<Process>>,
}

impl Process {
    /// Starts the process.
    pub(crate) fn start(
        name: &str,
        command: &Command,
        stop_method: StopMethod,
    ) -> Result<Process, Failure> {
        let fail = |error| Failure(format!("cannot start {name}: {error}"));
        let mut command = with_parent_death_signal(command);
        command.process_group(0).stdout(Stdio::piped()).stderr(Stdio::piped());
        command.stdin(match stop_method {
            StopMethod::Signal => Stdio::null(),
            StopMethod::Byte(_) => Stdio::piped(),
        });
        let mut child = command.spawn().map_err(fail)?;
        let stdin = child.stdin.take();
        let listening = Arc::new(AtomicU64::new(0));
        let mut readers = Vec::new();
        let printer = || LogPrinter { name: name.into(), listening: listening.clone() };
        if let Some(stdout) = child.stdout.take() {
            let printer = printer();
            readers.push(thread::spawn(move || printer.show_all(stdout)));
        }
        if let Some(stderr) = child.stderr.take() {
            let printer = printer();
            readers.push(thread::spawn(move || printer.show_all(stderr)));
        }
        let name = name.to_owned();
        Ok(Process { name, child, stdin, stop_method, readers, listening, decoder: None })
    }

    /// The name that prefixes its output.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Its process id.
    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Whether it has ever logged that it listens.
    pub(crate) fn is_listening(&self) -> bool {
        self.listening() > 0
    }

    /// The position of its latest such message among those of all processes, or 0. The process with
    /// the largest value is the latest leader.
    pub(crate) fn listening(&self) -> u64 {
        self.listening.load(Ordering::Relaxed)
    }

    /// The exit status, if it has exited.
    pub(crate) fn ended(&mut self) -> Option<ExitStatus> {
        // An error would mean that it is not a child of this process.
        self.child.try_wait().ok().flatten()
    }

    /// Requests a shutdown, kills the process after the timeout, and returns its status.
    pub(crate) fn end(self, timeout: Duration) -> Option<ExitStatus> {
        self.end_unless(timeout, &|| false)
    }

    /// Like [`Process::end`], but kills it as soon as `is_forced` returns true.
    pub(crate) fn end_unless(
        mut self,
        timeout: Duration,
        is_forced: &dyn Fn() -> bool,
    ) -> Option<ExitStatus> {
        if self.ended().is_none() {
            self.request_stop();
        }
        self.wait_unless(timeout, is_forced)
    }

    /// Waits for the process to exit, and kills it after the timeout.
    pub(crate) fn wait_or_kill(self, timeout: Duration) -> Option<ExitStatus> {
        self.wait_unless(timeout, &|| false)
    }

    /// Like [`Process::wait_or_kill`], but kills it as soon as `is_forced` returns true.
    pub(crate) fn wait_unless(
        mut self,
        timeout: Duration,
        is_forced: &dyn Fn() -> bool,
    ) -> Option<ExitStatus> {
        let began = Instant::now();
        let status = until(timeout, || {
            let status = self.ended();
            (status.is_some() || is_forced()).then_some(status)
        });
        let status = status.flatten();
        if status.is_none() {
            let waited = began.elapsed().as_secs();
            eprintln!("xtask: {} has not exited after {waited} s; killing it", self.name);
            self.kill();
        }
        let status = status.or_else(|| self.child.wait().ok());
        until(OUTPUT_TIMEOUT, || self.readers.iter().all(JoinHandle::is_finished).then_some(()));
        // The decoder exits when it has read the rest of the stream.
        self.decoder.take().and_then(|decoder| decoder.wait_or_kill(OUTPUT_TIMEOUT));
        status
    }

    /// Requests a clean shutdown.
    pub(crate) fn request_stop(&mut self) {
        // If the request fails, the process has exited or is killed later.
        match self.stop_method {
            StopMethod::Signal => {
                if let Ok(raw) = i32::try_from(self.pid())
                    && let Some(pid) = Pid::from_raw(raw)
                {
                    let _ = kill_process(pid, Signal::TERM);
                }
            }
            StopMethod::Byte(byte) => {
                if let Some(stdin) = &mut self.stdin {
                    let _ = stdin.write_all(&[byte]);
                }
            }
        }
    }

    /// Sends SIGKILL, which also ends a paused process.
    pub(crate) fn kill(&mut self) {
        // Fails only if the process has already exited.
        let _ = self.child.kill();
    }

    /// Whether it is paused by a signal or a debugger.
    pub(crate) fn is_stopped(&self) -> bool {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.pid()));
        // The state follows the name, which may contain any character.
        let state = stat.ok().and_then(|stat| {
            let (_, rest) = stat.rsplit_once(')')?;
            rest.trim_start().chars().next()
        });
        matches!(state, Some('T' | 't'))
    }
}

/// Wraps the command in util-linux's setpriv, if installed, so that the process gets SIGTERM when
/// the starting thread exits. setpriv executes the command, so the process id stays the same.
fn with_parent_death_signal(command: &Command) -> Command {
    let Some(setpriv) = find("setpriv") else {
        let mut same = Command::new(command.get_program());
        same.args(command.get_args());
        return same;
    };
    let mut bound = Command::new(setpriv);
    bound.args(["--pdeathsig", "TERM", "--"]).arg(command.get_program()).args(command.get_args());
    bound
}

/// Prints the output of a process.
struct LogPrinter {
    name: String,
    listening: Arc<AtomicU64>,
}

impl LogPrinter {
    fn show_all(self, from: impl Read) {
        let LogPrinter { name, listening } = self;
        let show = |line: &str| {
            if line.contains(LISTENING) {
                listening
                    .store(LISTEN_COUNT.fetch_add(1, Ordering::Relaxed) + 1, Ordering::Relaxed);
            }
            // If standard output is closed, keep reading so that the process does not block.
            let _ = writeln!(std::io::stdout(), "{name}: {line}");
        };
        // Not through `show`: an old line in a dump does not mean that the server listens.
        let show_dump = |dump: String| {
            for line in show_dump(&name, &dump).lines() {
                let _ = writeln!(std::io::stdout(), "{name}: {line}");
            }
        };
        let mut dump = String::new();
        for line in BufReader::new(from).split(b'\n').map_while(Result::ok) {
            let line = String::from_utf8_lossy(&line);
            // A console ends its lines with CR LF.
            let line = line.trim_end_matches('\r');
            if line.starts_with(DUMP_PREFIX) {
                dump.extend([line, "\n"]);
                continue;
            }
            if !dump.is_empty() {
                show_dump(std::mem::take(&mut dump));
            }
            show(line);
        }
        if !dump.is_empty() {
            show_dump(dump);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Process, StopMethod};
    use crate::wait::until;
    use std::process::Command;
    use std::time::{Duration, Instant};

    fn shell(script: &str, stop_method: StopMethod) -> Process {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        Process::start("test", &command, stop_method).unwrap()
    }

    #[test]
    fn process_exits_on_request_or_is_killed() {
        const SOON: Duration = Duration::from_secs(20);
        let asked = shell("read line; exit 7", StopMethod::Byte(b'\n'));
        assert_eq!(asked.end(SOON).unwrap().code(), Some(7));
        let mut stubborn =
            shell("trap '' TERM; echo it listens at once; sleep 60 & wait", StopMethod::Signal);
        until(SOON, || stubborn.is_listening().then_some(())).unwrap();
        assert!(stubborn.ended().is_none());
        assert_eq!(stubborn.end(Duration::from_millis(50)).unwrap().code(), None);
        let stubborn = shell("trap '' TERM; sleep 60 & wait", StopMethod::Signal);
        let began = Instant::now();
        let is_forced = || began.elapsed() > Duration::from_millis(50);
        assert_eq!(stubborn.end_unless(SOON, &is_forced).unwrap().code(), None);
        assert!(began.elapsed() < SOON);
    }
}
