//! Asking a mount's process to reload.
//!
//! A request is a number that the command has chosen. The memfd passes to each new program, and
//! gains lines of JSON, which follow the rules of [`saved`](crate::sys::saved).
//!
//! # Invariants
//!
//! * A request has no parameters, so it cannot choose the program.

use super::{Channel, Remote};
use crate::platform::wait::Waker;
use crate::sys::bundle::Bundle;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::fmt::Display;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

const MEMFD_NAME: &str = "outrider-reload";
/// The command reads this much: the lines of about 100,000 reloads.
const BYTES_MAX: u64 = 16 << 20;
/// Longer than a mount tries.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 10_000_000 };

/// A line of the memfd.
#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
enum Line {
    Ready(Ready),
    Answer {
        request: u64,
        #[serde(deserialize_with = "Option::deserialize")]
        error: Option<String>,
        version: String,
        pause_ms: u64,
    },
    /// A line of a later release.
    Unknown {},
}

/// A program is ready for requests.
#[derive(Debug, Serialize, Deserialize)]
struct Ready {
    /// The descriptor of its pipe.
    pipe: u64,
    #[serde(deserialize_with = "Option::deserialize")]
    restarted_with: Option<String>,
    /// Always true. The commands of the release before make no call without it.
    calls: bool,
}

/// The line of the program that runs now, and its index.
fn last_ready(lines: &[Line]) -> Option<(usize, &Ready)> {
    lines.iter().enumerate().rev().find_map(|(at, line)| match line {
        Line::Ready(ready) => Some((at, ready)),
        Line::Answer { .. } | Line::Unknown {} => None,
    })
}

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
    channel: Arc<Channel>,
    lines: File,
    requests: Option<Receiver<u64>>,
}

impl Listener {
    /// Continues with a predecessor's memfd, or creates one.
    pub fn new(channel: Arc<Channel>, inherited: Option<OwnedFd>) -> io::Result<Listener> {
        let lines = inherited.map_or_else(|| memfd_create(MEMFD_NAME, MemfdFlags::CLOEXEC), Ok)?;
        Ok(Listener { channel, lines: lines.into(), requests: None })
    }

    /// Accepts requests, and rings `waker` for each. `restarted_with` identifies the arguments of a
    /// process that a watchdog has started. A second call changes nothing.
    pub fn listen(&mut self, waker: Waker, restarted_with: Option<&str>) -> io::Result<()> {
        let (sender, requests) = channel();
        if self.channel.reloads.set((sender, waker)).is_err() {
            return Ok(());
        }
        self.requests = Some(requests);
        let pipe = self.channel.pipe.as_raw_fd().cast_unsigned().into();
        let restarted_with = restarted_with.map(str::to_owned);
        self.write(&Line::Ready(Ready { pipe, restarted_with, calls: true }))
    }

    /// The next request, if one has arrived.
    #[must_use]
    pub fn poll(&self) -> Option<u64> {
        self.requests.as_ref()?.try_recv().ok()
    }

    /// Answers a request with the length of the pause, or with the reason for a failure.
    pub fn answer(&self, request: u64, result: Result<Duration, &str>) -> io::Result<()> {
        self.write(&Line::Answer {
            request,
            error: result.err().map(str::to_owned),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            pause_ms: result.map_or(0, |pause| pause.as_millis() as u64),
        })
    }

    fn write(&self, line: &Line) -> io::Result<()> {
        let line = serde_json::to_string(line)?;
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
    remote: Remote,
    pidfd: OwnedFd,
    pid: u32,
}

impl Requester {
    /// Opens the channel of a process. `None` if it has none, or this user may not open it.
    #[must_use]
    pub fn open(pid: u32) -> Option<Requester> {
        let pidfd = pidfd_open(Pid::from_raw(pid.try_into().ok()?)?, PidfdFlags::empty()).ok()?;
        Some(Requester { remote: Remote::open(pid, MEMFD_NAME)?, pidfd, pid })
    }

    /// A pidfd of the process.
    #[must_use]
    pub fn pidfd(&self) -> BorrowedFd<'_> {
        self.pidfd.as_fd()
    }

    /// The arguments of the mount, if a watchdog has started its process.
    #[must_use]
    pub fn restarted_with(&self) -> Option<String> {
        last_ready(&self.read().ok()?)?.1.restarted_with.clone()
    }

    /// Makes a [call](super::calls). An error is the reason, with its remedy.
    pub fn call(&self, request: &impl Serialize) -> Result<Value, String> {
        let request = Bundle::of(request).map_err(|error| error.to_string())?;
        let mut sent_to = None;
        let send = |line: &str| self.read().map(|lines| self.send(&lines, &mut sent_to, line));
        super::calls::call(self.pid, &request, send).unwrap_or_else(|error| {
            Err(format!("the mount's process does not answer: {error}; see outrider status"))
        })
    }

    /// Sends a request, unless the pipe of the line `sent_to` has it. A reload discards the pipe.
    fn send(&self, lines: &[Line], sent_to: &mut Option<usize>, request: impl Display) {
        if let Some((at, ready)) = last_ready(lines)
            && *sent_to != Some(at)
            && self.remote.send(ready.pipe, request).is_ok()
        {
            *sent_to = Some(at);
        }
    }

    /// Requests a reload, and waits for the answer. An error is the reason, with its remedy.
    pub fn reload(&self) -> Result<Reloaded, String> {
        let failed = |error: io::Error| format!("its process cannot be reached: {error}");
        let mut lines = self.read().map_err(failed)?;
        // No earlier request of any process has this number.
        let request = u64::from(std::process::id()) << 24 | lines.len() as u64;
        let (deadline, mut sent_to) = (Instant::now() + ANSWER_TIMEOUT, None);
        while Instant::now() < deadline {
            for line in &lines {
                if let Line::Answer { request: answered, error, version, pause_ms } = line
                    && *answered == request
                {
                    let (version, pause) = (version.clone(), Duration::from_millis(*pause_ms));
                    return error.clone().map_or(Ok(Reloaded { version, pause }), Err);
                }
            }
            self.send(&lines, &mut sent_to, request);
            match poll(&mut [PollFd::new(&self.pidfd, PollFlags::IN)], Some(&POLL_INTERVAL)) {
                Ok(0) | Err(Errno::INTR) => lines = self.read().map_err(failed)?,
                Ok(_) => return Err("its process has exited; see its log".to_owned()),
                Err(error) => return Err(failed(error.into())),
            }
        }
        Err("its process does not answer; if it is paused, it reloads when it resumes".to_owned())
    }

    fn read(&self) -> io::Result<Vec<Line>> {
        let bytes = self.remote.read(BYTES_MAX)?;
        let lines = bytes.split(|byte| *byte == b'\n');
        Ok(lines.filter_map(|line| serde_json::from_slice(line).ok()).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::{Line, Ready};
    use std::assert_matches;

    /// The first two lines follow the source of 8b8c065.
    #[test]
    fn lines_of_other_releases_are_read() {
        let parse = |text| serde_json::from_str::<Line>(text).unwrap();
        let ready = parse(r#"{"pipe":7,"restarted_with":null,"calls":true}"#);
        assert_matches!(ready, Line::Ready(Ready { pipe: 7, calls: true, .. }));
        let answer = r#"{"request":9,"error":null,"version":"0.6.0","pause_ms":30}"#;
        assert_eq!(serde_json::to_string(&parse(answer)).unwrap(), answer);
        assert_matches!(parse(r#"{"later":1}"#), Line::Unknown {});
    }
}
