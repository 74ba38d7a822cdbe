//! The command that leads to the source, and the pipes to it.
//!
//! The operator supplies the transport as a command, such as ssh. The replica sends many requests
//! before it reads an answer, so a blocking write could wait for a source that itself waits until
//! its answers are read. See `docs/protect/replicas.md`.
//!
//! # Invariants
//!
//! * A write never waits. What the pipe does not take is sent while an answer is awaited.
//! * No wait is longer than [`SILENCE_MAX`], and the command does not outlive this process's work.

use crate::failure::Failure;
use crate::size;
use clap::Args;
use outrider_direct::replica::Error;
use outrider_hosted::platform::clock::Polling;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, ioctl_fionbio};
use rustix::pipe::fcntl_setpipe_size;
use std::collections::VecDeque;
use std::ffi::OsString;
use std::io::{self, ErrorKind, Read, Write};
use std::process::{Child, ChildStdin, ChildStdout, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

/// The longest time without a byte from the source.
const SILENCE_MAX: Duration = Duration::from_secs(300);
/// The time that the command gets to exit after the end of its input.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The size of the pipe for answers, so that the command goes on while one is written to disk.
pub(super) const PIPE_BYTES: usize = 1 << 20;
/// The lowest `--rate`, in bytes for each second.
const RATE_MIN: u64 = 1024;
/// The time for which a limited rate can be saved up.
const BURST: Duration = Duration::from_millis(100);

/// The way to the source.
#[derive(Debug, Args)]
#[group(skip)]
pub(super) struct Options {
    /// Receive at most this much in a second.
    #[arg(long, value_name = "SIZE", value_parser = parse_rate)]
    rate: Option<u64>,
    /// A command that runs outrider replica serve on the source, such as ssh HOST outrider replica
    /// serve /data.
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

fn parse_rate(text: &str) -> Result<u64, String> {
    size::parse_rate(text, RATE_MIN).map(u64::from)
}

/// A running command.
pub(super) struct Connection {
    child: Child,
    /// `None` once the command has closed it.
    input: Option<ChildStdin>,
    output: ChildStdout,
    unsent: VecDeque<u8>,
    rate: Option<u64>,
    /// The time at which the rate allows the bytes so far.
    due: Instant,
    pub(super) bytes_sent: u64,
    pub(super) bytes_received: u64,
}

impl Connection {
    pub(super) fn start(options: &Options) -> Result<Connection, Failure> {
        let (program, arguments) = options.command.split_first().expect("it is required");
        let failed = |error| Failure::new(format!("cannot run {}: {error}", program.display()));
        let mut command = Command::new(program);
        command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().map_err(failed)?;

        let pipes = child.stdin.take().zip(child.stdout.take());
        let (input, output) = pipes.expect("both were requested");
        // A smaller pipe is only slower.
        let _ = fcntl_setpipe_size(&output, PIPE_BYTES);
        let unblocked = ioctl_fionbio(&input, true).and(ioctl_fionbio(&output, true));
        let connection = Connection {
            child,
            input: Some(input),
            output,
            unsent: VecDeque::new(),
            rate: options.rate,
            due: Instant::now(),
            bytes_sent: 0,
            bytes_received: 0,
        };
        unblocked.map(|()| connection).map_err(|errno| failed(errno.into()))
    }

    /// Adds the command's exit status to the error of a broken pipe.
    pub(super) fn explain(&mut self, error: Error) -> Error {
        let Error::Pipe(why) = &error else { return error };
        match self.end().filter(|status| !status.success()) {
            Some(status) => Error::Pipe(format!("{why}, and COMMAND with {status}")),
            None => error,
        }
    }

    /// Ends the command's input, and returns its status if it exits in time.
    fn end(&mut self) -> Option<ExitStatus> {
        self.input = None;
        let polling = Polling::start(EXIT_TIMEOUT, EXIT_POLL_INTERVAL);
        loop {
            // It may be blocked in a write of answers that are no longer needed.
            let _ = self.output.read(&mut vec![0; PIPE_BYTES]);
            match self.child.try_wait() {
                Ok(None) if polling.pause() => {}
                Ok(status) => return status,
                Err(_) => return None,
            }
        }
    }

    /// Waits until an answer can be read, or more of the requests be sent.
    fn wait(&self, until: Instant) -> io::Result<()> {
        let mut fds = vec![PollFd::new(&self.output, PollFlags::IN)];
        if !self.unsent.is_empty()
            && let Some(input) = &self.input
        {
            fds.push(PollFd::new(input, PollFlags::OUT));
        }

        let left = until.saturating_duration_since(Instant::now());
        match poll(&mut fds, Some(&Timespec::try_from(left).map_err(io::Error::other)?)) {
            Ok(0) => {
                let what = format!("the source has been silent for {} s", SILENCE_MAX.as_secs());
                Err(io::Error::new(ErrorKind::TimedOut, what))
            }
            Ok(_) | Err(Errno::INTR) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Waits until the rate allows these further bytes.
    fn pace(&mut self, bytes: usize) {
        let Some(rate) = self.rate else { return };
        let now = Instant::now();
        let from = self.due.max(now.checked_sub(BURST).unwrap_or(now));
        self.due = from + Duration::from_secs_f64(bytes as f64 / rate as f64);
        std::thread::sleep(self.due.saturating_duration_since(now));
    }
}

impl Read for Connection {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let most = self.rate.map_or(bytes.len(), |rate| bytes.len().min((rate / 10) as usize));
        let until = Instant::now() + SILENCE_MAX;
        loop {
            self.flush()?;
            match self.output.read(&mut bytes[..most]) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => self.wait(until)?,
                Err(error) => return Err(error),
                Ok(count) => {
                    self.bytes_received += count as u64;
                    self.pace(count);
                    return Ok(count);
                }
            }
        }
    }
}

impl Write for Connection {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.unsent.extend(bytes);
        Ok(bytes.len())
    }

    /// Sends as much as the pipe takes.
    fn flush(&mut self) -> io::Result<()> {
        while !self.unsent.is_empty()
            && let Some(input) = &mut self.input
        {
            match input.write(self.unsent.as_slices().0) {
                Ok(count) => {
                    self.unsent.drain(..count);
                    self.bytes_sent += count as u64;
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                // Its last output may tell why.
                Err(error) if error.kind() == ErrorKind::BrokenPipe => self.input = None,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        if self.end().is_none() {
            // It may have exited meanwhile.
            let _ = self.child.kill();
        }
    }
}
