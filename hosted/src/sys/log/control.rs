//! Changing the log filter of a running mount or server from another process.
//!
//! The daemon holds two anonymous files. A memfd describes it and shows its current filter, and a
//! pipe takes one line of directives for each change. Another process reaches both through
//! `/proc/PID/fd`.
//!
//! # Invariants
//!
//! * The kernel does the access check: `/proc/PID/fd` is open only to root and the daemon's owner.
//! * There is no socket or path that another user could occupy first, and nothing is left behind
//!   when the daemon is killed.
//! * A change waits for neither the mount nor the node, so it is confirmed while they hang.
//! * Any process can imitate a daemon. So a descriptor is opened only after it is known to be a
//!   memfd or an anonymous pipe, and the imitation cannot make root write to a file.

use super::filter;
use crate::platform::wait::Waker;
use crate::sys::procfs::{Process, memfd_target};
use outrider_core::trace::{Directives, Filter};
use rustix::fs::{MemfdFlags, Mode, OFlags, memfd_create};
use serde_json::{Value, json};
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const MEMFD_NAME: &str = "outrider-log";
/// The size of the description. It is padded, so that one write replaces it.
const DESCRIPTION_BYTES: usize = 16 << 10;
/// Descriptors examined in each process. A daemon creates its memfd among the first.
const DESCRIPTORS_MAX: usize = 1024;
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

/// Lets other processes find this one and change its filter, for as long as it runs. The node takes
/// a new filter at the end of a turn, so `node_waker` is rung after each change.
///
/// # Errors
///
/// If the device cannot be examined, or a descriptor or thread cannot be created.
pub fn serve(device: &Path, role: &Role, node_waker: Waker) -> io::Result<()> {
    let memfd = File::from(memfd_create(MEMFD_NAME, MemfdFlags::CLOEXEC)?);
    let (reader, writer) = io::pipe()?;
    let mut description = json!({ "device": device_id(device)?, "pipe": writer.as_raw_fd() });
    match role {
        Role::Mount(at) => description["mount"] = json!(at),
        Role::Server(slot) => description["slot"] = json!(slot),
    }
    let mut publish = move |changes: u64| {
        description["filter"] = json!(filter::current().to_string());
        description["changes"] = json!(changes);
        let padded = format!("{:DESCRIPTION_BYTES$}", description.to_string());
        memfd.write_all_at(padded.as_bytes(), 0)
    };
    publish(0)?;
    let run = move || {
        // Keeps the pipe from reaching its end.
        let _writer = writer;
        for (changes, line) in (1..).zip(BufReader::new(reader).split(b'\n').map_while(Result::ok))
        {
            match Directives::parse(&String::from_utf8_lossy(&line)) {
                Ok(directives) => filter::apply(&directives),
                Err(error) => tracing::warn!("ignoring a new log filter: {error}"),
            }
            node_waker.wake();
            if let Err(error) = publish(changes) {
                tracing::warn!("cannot publish the log filter: {error}");
            }
            tracing::info!(notice = true, "log filter is now {}", filter::current());
        }
    };
    std::thread::Builder::new().name("log-control".to_owned()).spawn(run).map(drop)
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
    /// The number of lines that it has taken from its pipe.
    changes: u64,
    pipe: u64,
    memfd: PathBuf,
}

impl Daemon {
    /// All daemons on this host that the caller may control.
    #[must_use]
    pub fn all() -> Vec<Daemon> {
        Process::all(Path::new("/proc"))
            .filter_map(|(pid, process)| Daemon::of(pid, &process))
            .collect()
    }

    fn of(pid: u32, process: &Process) -> Option<Daemon> {
        let mut descriptors = process.descriptors().take(DESCRIPTORS_MAX);
        let (memfd, _) = descriptors.find(|(_, target)| is_memfd(target))?;
        // A read can overlap the daemon's write.
        (0..3).find_map(|_| Daemon::read(pid, &memfd))
    }

    fn read(pid: u32, memfd: &Path) -> Option<Daemon> {
        let file = open_checked(memfd, OFlags::RDONLY, is_memfd).ok()?;
        let mut text = String::new();
        file.take(DESCRIPTION_BYTES as u64).read_to_string(&mut text).ok()?;
        let description: Value = serde_json::from_str(&text).ok()?;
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
            memfd: memfd.to_owned(),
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
        let pipe = Process::listed(self.pid).path(&format!("fd/{}", self.pipe));
        let mut pipe = open_checked(&pipe, OFlags::WRONLY, is_pipe)?;
        pipe.write_all(format!("{directives}\n").as_bytes())?;
        let deadline = Instant::now() + CONFIRM_TIMEOUT;
        while Instant::now() < deadline {
            let now = Daemon::read(self.pid, &self.memfd).filter(|now| now.changes > self.changes);
            if let Some(now) = now.filter(|now| now.filter == now.filter.with(directives)) {
                *self = now;
                return Ok(());
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        let what = "no confirmation; if the process is paused, the change applies when it resumes";
        Err(io::Error::new(ErrorKind::TimedOut, what))
    }
}

fn is_memfd(link: &Path) -> bool {
    link == memfd_target(MEMFD_NAME)
}

/// The link of a file with a name begins with a slash.
pub(in crate::sys) fn is_pipe(link: &Path) -> bool {
    link.to_str().is_some_and(|link| link.starts_with("pipe:["))
}

/// Opens another process's descriptor if its link passes the check. `O_PATH` pins the file first,
/// so the process cannot replace it between the check and the open.
pub(in crate::sys) fn open_checked(
    path: &Path,
    access: OFlags,
    check: fn(&Path) -> bool,
) -> io::Result<File> {
    let pinned = rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    let own = Process::current().path(&format!("fd/{}", pinned.as_raw_fd()));
    if !check(&fs::read_link(&own)?) {
        return Err(io::Error::new(ErrorKind::InvalidData, "not a control descriptor"));
    }
    let flags = access | OFlags::NONBLOCK | OFlags::CLOEXEC | OFlags::NOCTTY;
    Ok(File::from(rustix::fs::open(own, flags, Mode::empty())?))
}

#[cfg(test)]
mod tests {
    use super::{AsRawFd, Daemon, Directives, ErrorKind, Filter, PathBuf, Role};

    #[test]
    fn descriptor_that_is_not_a_pipe_is_not_written() {
        let file = tempfile::tempfile().unwrap();
        let mut daemon = Daemon {
            pid: std::process::id(),
            role: Role::Server(0),
            device: String::new(),
            filter: Filter::default(),
            changes: 0,
            pipe: file.as_raw_fd() as u64,
            memfd: PathBuf::new(),
        };
        let error = daemon.apply(&Directives::parse("debug").unwrap()).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidData);
        assert_eq!(file.metadata().unwrap().len(), 0);
    }
}
