//! A process that runs beside a task, and whose output goes to a log.
//!
//! * It has its own process group, so Ctrl-C reaches only the task, which then shuts it down.
//! * It gets SIGTERM when the thread that started it exits, for whatever reason.
//! * It is stopped through its handle: first by request, and by SIGKILL after a timeout.

use super::Process;
use crate::Failure;
use crate::machine::{find, process_file};
use crate::wait::until;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::channel;
use std::thread;
use std::time::Duration;

/// The start of each line of the image's crash dump.
pub const DUMP_PREFIX: &str = "trace: ";
/// The log message of a server that has begun to listen.
const LISTENING: &str = "listens at";
/// Counts those messages over all processes, which orders them.
static LISTEN_COUNT: AtomicU64 = AtomicU64::new(0);
/// Timeout for the remaining output of a process that has exited.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(2);

/// The destination of a process's output.
#[derive(Debug, Clone)]
pub enum Log {
    /// Standard output, with the process's name before each line.
    Printed,
    /// The same. The function gets the name and a crash dump, and returns the text to print for it.
    Decoded(fn(&str, &str) -> String),
    /// The end of this file.
    File(PathBuf),
}

impl Process {
    /// Starts the command's program with its arguments. Its other settings are ignored.
    pub fn supervise(name: &str, command: &Command, log: &Log) -> Result<Process, Failure> {
        let fail = |error| Failure(format!("cannot start {name}: {error}"));
        let ((is_open, lines), listening) = (channel(), Arc::default());
        let output: OwnedFd = if let Log::File(path) = log {
            File::options().create(true).append(true).open(path).map_err(fail)?.into()
        } else {
            let (from, to) = io::pipe().map_err(fail)?;
            let printer = LogPrinter {
                name: name.into(),
                log: log.clone(),
                listening: Arc::clone(&listening),
            };
            thread::spawn(move || {
                printer.show_all(from);
                drop(is_open);
            });
            to.into()
        };
        let mut command = with_parent_death_signal(command);
        command.process_group(0).stdin(Stdio::piped());
        command.stdout(output.try_clone().map_err(fail)?).stderr(output);
        Ok(Process { child: command.spawn().map_err(fail)?, lines, listening })
    }

    /// The position of its latest printed message that it listens, among those of all processes, or
    /// 0. The process with the largest value is the latest leader.
    pub fn listening(&self) -> u64 {
        self.listening.load(Ordering::Relaxed)
    }

    /// The exit status, if it has exited.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        // An error would mean that it is not a child of this process.
        self.child.try_wait().ok().flatten()
    }

    /// Writes a byte to its standard input, unless it has exited.
    pub(crate) fn type_in(&mut self, byte: u8) {
        let _ = self.child.stdin.as_mut().map(|stdin| stdin.write_all(&[byte]));
    }

    /// Waits for it to exit. Kills it and returns `None` after the timeout, or once `is_forced`.
    pub fn wait_or_kill(
        mut self,
        timeout: Duration,
        is_forced: impl Fn() -> bool,
    ) -> Option<ExitStatus> {
        until(timeout, || (self.ended().is_some() || is_forced()).then_some(()));
        let status = self.ended();
        self.kill();
        let _ = self.lines.recv_timeout(OUTPUT_TIMEOUT);
        status
    }

    /// Whether it is paused by a signal or a debugger.
    pub fn is_stopped(&self) -> bool {
        process_file(self.id(), "status").to_lowercase().contains("\nstate:\tt")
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
    log: Log,
    listening: Arc<AtomicU64>,
}

impl LogPrinter {
    fn show_all(self, from: impl Read) {
        let LogPrinter { name, log, listening } = self;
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
            let text = if let Log::Decoded(decode) = log { decode(&name, &dump) } else { dump };
            for line in text.lines() {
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
    use super::{Log, Process};
    use crate::wait::until;
    use std::process::Command;
    use std::time::{Duration, Instant};

    fn shell(script: &str) -> Process {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        Process::supervise("test", &command, &Log::Printed).unwrap()
    }

    #[test]
    fn process_exits_on_request_or_is_killed() {
        const SOON: Duration = Duration::from_secs(20);
        let mut asked = shell("read line; exit 7");
        asked.type_in(b'\n');
        assert_eq!(asked.wait_or_kill(SOON, || false).unwrap().code(), Some(7));
        let stubborn = shell("trap '' TERM; echo it listens at once; exec sleep 60");
        until(SOON, || (stubborn.listening() > 0).then_some(())).unwrap();
        stubborn.signal(rustix::process::Signal::TERM);
        let entry = format!("/proc/{}", stubborn.id());
        assert_eq!(stubborn.wait_or_kill(Duration::from_millis(50), || false), None);
        assert!(!std::fs::exists(entry).unwrap());
        let began = Instant::now();
        let is_forced = || began.elapsed() > Duration::from_millis(50);
        assert_eq!(shell("exec sleep 60").wait_or_kill(SOON, is_forced), None);
        assert!(began.elapsed() < SOON);
    }
}
