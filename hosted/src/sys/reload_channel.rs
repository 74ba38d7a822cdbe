//! The channel by which `outrider reload` reaches a mount's process.
//!
//! The process holds a pipe and a memfd, which the command opens through `/proc/PID/fd`. A request
//! is a line in the pipe: a number that the command has chosen. The memfd passes to each new
//! program, and gains lines of JSON:
//!
//! | line | written |
//! |---|---|
//! | `{"pipe": FD, "restarted_with": ARGUMENTS or null}` | when a program is ready for requests |
//! | `{"request": NUMBER, "error": TEXT or null, "version": TEXT, "pause_ms": NUMBER}` | as the answer |
//!
//! # Invariants
//!
//! * As for the [log filter](super::log::control), the kernel admits only root and the process's
//!   owner, and a process that imitates a mount cannot make the command write to a file.
//! * A request has no parameters, so it cannot choose the program.
//! * Other releases use this format. Fields may be added.

use super::log::control::{is_pipe, open_checked};
use super::procfs::{Process, memfd_target};
use crate::platform::wait::Waker;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{MemfdFlags, OFlags, memfd_create};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use serde_json::{Value, json};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

const MEMFD_NAME: &str = "outrider-reload";
/// Descriptors examined in a process. A mount has a few dozen.
const DESCRIPTORS_MAX: usize = 1024;
/// The command reads this much: the lines of about 100,000 reloads.
const BYTES_MAX: u64 = 16 << 20;
/// Longer than a mount tries.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 10_000_000 };

/// A reload that has succeeded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reloaded {
    /// The version of the new program.
    pub version: String,
    /// For how long no request was read, in the attempt that succeeded.
    pub pause: Duration,
}

/// The mount's end.
#[derive(Debug)]
pub struct Listener {
    lines: File,
    requests: Option<Receiver<u64>>,
}

impl Listener {
    /// Continues with a predecessor's memfd, or creates one.
    pub fn new(inherited: Option<OwnedFd>) -> io::Result<Listener> {
        let lines = inherited.map_or_else(|| memfd_create(MEMFD_NAME, MemfdFlags::CLOEXEC), Ok)?;
        Ok(Listener { lines: lines.into(), requests: None })
    }

    /// Accepts requests, and rings `waker` for each. `restarted_with` identifies the arguments of a
    /// process that a watchdog has started. A second call changes nothing.
    pub fn listen(&mut self, waker: Waker, restarted_with: Option<&str>) -> io::Result<()> {
        if self.requests.is_some() {
            return Ok(());
        }
        let ((reader, writer), (sender, requests)) = (io::pipe()?, channel());
        let line = json!({ "pipe": writer.as_raw_fd(), "restarted_with": restarted_with });
        std::thread::Builder::new().name("reload".to_owned()).spawn(move || {
            // Keeps the pipe from reaching its end.
            let _writer = writer;
            for line in BufReader::new(reader).split(b'\n').map_while(Result::ok) {
                let request = String::from_utf8_lossy(&line).parse();
                if request.is_ok_and(|request| sender.send(request).is_ok()) {
                    waker.wake();
                }
            }
        })?;
        self.requests = Some(requests);
        self.write(&line)
    }

    /// The next request, if one has arrived.
    #[must_use]
    pub fn poll(&self) -> Option<u64> {
        self.requests.as_ref()?.try_recv().ok()
    }

    /// Answers a request with the length of the pause, or with the reason for a failure.
    pub fn answer(&self, request: u64, result: Result<Duration, &str>) -> io::Result<()> {
        self.write(&json!({
            "request": request,
            "error": result.err(),
            "version": env!("CARGO_PKG_VERSION"),
            "pause_ms": result.map_or(0, |pause| pause.as_millis() as u64),
        }))
    }

    fn write(&self, line: &Value) -> io::Result<()> {
        (&self.lines).write_all(format!("{line}\n").as_bytes())
    }
}

impl AsFd for Listener {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.lines.as_fd()
    }
}

/// The command's end.
#[derive(Debug)]
pub struct Requester {
    process: Process,
    pidfd: OwnedFd,
    lines: File,
}

impl Requester {
    /// Opens the channel of a process. `None` if it has none, or this user may not open it.
    #[must_use]
    pub fn open(pid: u32) -> Option<Requester> {
        let is_memfd = |link: &Path| link == memfd_target(MEMFD_NAME);
        let pidfd = pidfd_open(Pid::from_raw(pid.try_into().ok()?)?, PidfdFlags::empty()).ok()?;
        let process = Process::listed(pid);
        let mut descriptors = process.descriptors().take(DESCRIPTORS_MAX);
        let (path, _) = descriptors.find(|(_, target)| is_memfd(target))?;
        let lines = open_checked(&path, OFlags::RDONLY, is_memfd).ok()?;
        Some(Requester { process, pidfd, lines })
    }

    /// A pidfd of the process.
    #[must_use]
    pub fn pidfd(&self) -> BorrowedFd<'_> {
        self.pidfd.as_fd()
    }

    /// The arguments of the mount, if a watchdog has started its process.
    #[must_use]
    pub fn restarted_with(&self) -> Option<String> {
        let ready = self.read().ok()?.into_iter().rfind(|line| line["pipe"].is_u64())?;
        ready["restarted_with"].as_str().map(str::to_owned)
    }

    /// Requests a reload, and waits for the answer. An error is the reason, with its remedy.
    pub fn reload(&self) -> Result<Reloaded, String> {
        let failed = |error: io::Error| format!("its process cannot be reached: {error}");
        let mut lines = self.read().map_err(failed)?;
        // No earlier request of any process has this number.
        let request = u64::from(std::process::id()) << 24 | lines.len() as u64;
        let (deadline, mut sent_to) = (Instant::now() + ANSWER_TIMEOUT, None);
        while Instant::now() < deadline {
            if let Some(answer) = lines.iter().find(|line| line["request"] == request) {
                let version = answer["version"].as_str().unwrap_or_default().to_owned();
                let pause = Duration::from_millis(answer["pause_ms"].as_u64().unwrap_or(0));
                let error = answer["error"].as_str().map(str::to_owned);
                return error.map_or(Ok(Reloaded { version, pause }), Err);
            }
            // A reload for another command discards the pipe, with this request in it.
            let newest = lines.iter().rposition(|line| line["pipe"].is_u64());
            if let Some(at) = newest.filter(|_| newest != sent_to)
                && self.send(&lines[at]["pipe"], request).is_ok()
            {
                sent_to = newest;
            }
            match poll(&mut [PollFd::new(&self.pidfd, PollFlags::IN)], Some(&POLL_INTERVAL)) {
                Ok(0) | Err(Errno::INTR) => lines = self.read().map_err(failed)?,
                Ok(_) => return Err("its process has exited; see its log".to_owned()),
                Err(error) => return Err(failed(error.into())),
            }
        }
        Err("its process does not answer; if it is paused, it reloads when it resumes".to_owned())
    }

    fn send(&self, pipe: &Value, request: u64) -> io::Result<()> {
        let pipe = self.process.path(&format!("fd/{pipe}"));
        open_checked(&pipe, OFlags::WRONLY, is_pipe)?.write_all(format!("{request}\n").as_bytes())
    }

    fn read(&self) -> io::Result<Vec<Value>> {
        let (mut file, mut bytes) = (&self.lines, Vec::new());
        file.rewind()?;
        file.take(BYTES_MAX).read_to_end(&mut bytes)?;
        let lines = bytes.split(|byte| *byte == b'\n');
        Ok(lines.filter_map(|line| serde_json::from_slice(line).ok()).collect())
    }
}
