//! Changing the log filter of a running mount or server from another process.
//!
//! A memfd describes the daemon in JSON, and shows its current filter. A request is a line of
//! directives.

use super::Remote;
use crate::platform::clock::Polling;
use crate::platform::wait::Waker;
use crate::sys::log::filter;
use crate::sys::procfs::Process;
use outrider_core::trace::{Directives, Filter};
use rustix::fs::{MemfdFlags, memfd_create};
use serde_json::{Value, json};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::RawFd;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::path::Path;
use std::time::Duration;

const MEMFD_NAME: &str = "outrider-log";
/// The size of the description. It is padded, so that one write replaces it.
const DESCRIPTION_BYTES: usize = 16 << 10;
/// How long a daemon has to confirm a change.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The kind of a daemon.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Role {
    /// A mount at this absolute path.
    Mount(String),
    /// The server of this quorum slot.
    Server(u64),
}

/// A string that is the same for all paths of one block device or file.
///
/// # Errors
///
/// If the path cannot be examined.
pub fn device_id(device: &Path) -> io::Result<String> {
    let file = fs::metadata(device)?;
    Ok(match file.file_type().is_block_device() {
        true => format!("block {}", file.rdev()),
        false => format!("file {} {}", file.dev(), file.ino()),
    })
}

/// The daemon's side.
pub(super) struct Description {
    memfd: File,
    values: Value,
    changes: u64,
}

impl Description {
    pub(super) fn new(device: &Path, role: &Role, pipe: RawFd) -> io::Result<Description> {
        let memfd = File::from(memfd_create(MEMFD_NAME, MemfdFlags::CLOEXEC)?);
        let mut values = json!({ "device": device_id(device)?, "pipe": pipe });
        match role {
            Role::Mount(at) => values["mount"] = json!(at),
            Role::Server(slot) => values["slot"] = json!(slot),
        }
        let mut description = Description { memfd, values, changes: 0 };
        description.publish().map(|()| description)
    }

    /// Carries out a request, and confirms it.
    pub(super) fn change_filter(&mut self, line: &str, node_waker: &Waker) {
        match Directives::parse(line) {
            Ok(directives) => filter::apply(&directives),
            Err(error) => tracing::warn!("ignoring a new log filter: {error}"),
        }
        node_waker.wake();
        self.changes += 1;
        if let Err(error) = self.publish() {
            tracing::warn!("cannot publish the log filter: {error}");
        }
        tracing::info!(notice = true, "log filter is now {}", filter::current());
    }

    fn publish(&mut self) -> io::Result<()> {
        self.values["filter"] = json!(filter::current().to_string());
        self.values["changes"] = json!(self.changes);
        let padded = format!("{:DESCRIPTION_BYTES$}", self.values.to_string());
        self.memfd.write_all_at(padded.as_bytes(), 0)
    }
}

/// A running mount or server.
#[derive(Debug)]
pub struct Daemon {
    /// Its process id.
    pub pid: u32,
    /// Its kind.
    pub role: Role,
    /// The [`device_id`] of its device.
    pub device: String,
    /// Its filter when it was last read.
    pub filter: Filter,
    /// The number of filters that it has taken from its pipe.
    changes: u64,
    pipe: u64,
}

impl Daemon {
    /// All daemons on this host that the caller may control.
    #[must_use]
    pub fn all() -> Vec<Daemon> {
        Process::all(Path::new("/proc")).filter_map(|(pid, _)| Daemon::of(pid)).collect()
    }

    fn of(pid: u32) -> Option<Daemon> {
        let remote = Remote::open(pid, MEMFD_NAME)?;
        // A read can overlap the daemon's write.
        (0..3).find_map(|_| Daemon::read(pid, &remote))
    }

    fn read(pid: u32, remote: &Remote) -> Option<Daemon> {
        let bytes = remote.read(DESCRIPTION_BYTES as u64).ok()?;
        let description: Value = serde_json::from_slice(&bytes).ok()?;
        let role = match description["mount"].as_str() {
            Some(at) => Role::Mount(at.to_owned()),
            None => Role::Server(description["slot"].as_u64()?),
        };
        let directives = Directives::parse(description["filter"].as_str()?).ok()?;
        Some(Daemon {
            pid,
            role,
            device: description["device"].as_str()?.to_owned(),
            filter: Filter::default().with(&directives),
            changes: description["changes"].as_u64()?,
            pipe: description["pipe"].as_u64()?,
        })
    }

    /// The process id of its parent.
    #[must_use]
    pub fn parent(&self) -> Option<u32> {
        Process::listed(self.pid).status().ok()?.parent()
    }

    /// Changes the daemon's filter, and waits for its confirmation.
    ///
    /// # Errors
    ///
    /// If the daemon has exited or does not confirm in time, for example because it is paused.
    pub fn apply(&mut self, directives: &Directives) -> io::Result<()> {
        let remote = Remote::open(self.pid, MEMFD_NAME).ok_or(rustix::io::Errno::SRCH)?;
        remote.send(self.pipe, directives)?;
        let polling = Polling::start(CONFIRM_TIMEOUT, POLL_INTERVAL);
        while polling.pause() {
            let now = Daemon::read(self.pid, &remote).filter(|now| now.changes > self.changes);
            if let Some(now) = now.filter(|now| now.filter == now.filter.with(directives)) {
                *self = now;
                return Ok(());
            }
        }
        let what = "no confirmation; if the process is paused, the change applies when it resumes";
        Err(io::Error::new(ErrorKind::TimedOut, what))
    }
}

#[cfg(test)]
mod tests {
    use super::{Daemon, Description, Directives, ErrorKind, Path, Role};
    use std::os::fd::AsRawFd;

    #[test]
    fn descriptor_that_is_not_a_pipe_is_not_written() {
        let file = tempfile::tempfile().unwrap();
        let _memfd = Description::new(Path::new("/"), &Role::Server(0), file.as_raw_fd()).unwrap();
        let mut daemon = Daemon::of(std::process::id()).unwrap();
        let error = daemon.apply(&Directives::parse("debug").unwrap()).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidData);
        assert_eq!(file.metadata().unwrap().len(), 0);
    }
}
