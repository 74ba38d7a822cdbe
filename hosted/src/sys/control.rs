//! The control channel: requests about the process of a mount or a server.
//!
//! The daemon reads requests from one pipe, a line each, and answers in memfds, which also name
//! that pipe. A command reaches them through `/proc/PID/fd`.
//!
//! | line | request | answer |
//! |---|---|---|
//! | a number | [`reload`] | appended to a memfd that passes to each new program |
//! | `@` and a name | one of the [`calls`], with descriptors | on the socket of that name |
//! | any other | a new [`log_filter`] | replaces the daemon's description |
//!
//! Two more memfds take no requests: the marker of a mount, which is closed at its last unmount,
//! and the exit report, which is read after the exit. Commands open all with [`open_memfd`].
//!
//! Requests about files go through the mount instead: see [`outrider_api`].
//!
//! # Invariants
//!
//! * The kernel does the access check: `/proc/PID/fd` is open only to root and the daemon's owner.
//! * There is no fixed socket or path that another user could occupy first, and nothing is left
//!   behind when the daemon is killed.
//! * The pipe's thread waits for neither the mount nor the node, so it works while they hang.
//! * Any process can imitate a daemon. So a descriptor is opened only after it is known to be a
//!   memfd or an anonymous pipe, and the imitation cannot make root write to a file.
//! * Other releases use the names and formats of the memfds, and may name a different pipe in each.
//!   Fields may be added.

pub mod calls;
pub mod log_filter;
pub mod reload;

use super::procfs::{Process, memfd_target};
use crate::platform::wait::Waker;
use log_filter::{Description, Role};
use rustix::fs::{Mode, OFlags};
use std::fmt::Display;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, ErrorKind, PipeWriter, Read, Seek, Write};
use std::os::fd::AsRawFd;
use std::path::Path;
use std::sync::mpsc::Sender;
use std::sync::{Arc, OnceLock};

/// The daemon's end.
#[derive(Debug)]
pub struct Channel {
    /// Also keeps the pipe from reaching its end.
    pipe: PipeWriter,
    /// The taker of reload requests. Earlier ones are dropped, and the command repeats them.
    reloads: OnceLock<(Sender<u64>, Waker)>,
    /// The taker of calls, likewise.
    calls: OnceLock<calls::Taker>,
}

/// Lets other processes find and control this one, for as long as it runs. The node takes a new
/// log filter at the end of a turn, so `node_waker` is rung after each change.
///
/// # Errors
///
/// If the device cannot be examined, or a descriptor or thread cannot be created.
pub fn serve(device: &Path, role: &Role, node_waker: Waker) -> io::Result<Arc<Channel>> {
    let (reader, pipe) = io::pipe()?;
    let mut description = Description::new(device, role, pipe.as_raw_fd())?;
    let channel = Arc::new(Channel { pipe, reloads: OnceLock::new(), calls: OnceLock::new() });
    let shared = Arc::clone(&channel);
    let run = move || {
        for line in BufReader::new(reader).split(b'\n').map_while(Result::ok) {
            let line = String::from_utf8_lossy(&line);
            match (line.parse(), shared.reloads.get()) {
                (Ok(request), Some((taker, waker))) if taker.send(request).is_ok() => waker.wake(),
                (Ok(_), _) => {}
                (Err(_), _) if let Some(name) = line.strip_prefix('@') => {
                    shared.calls.get().into_iter().for_each(|taker| taker.take(name));
                }
                (Err(_), _) => description.change_filter(&line, &node_waker),
            }
        }
    };
    std::thread::Builder::new().name("control".to_owned()).spawn(run).map(|_| channel)
}

/// A command's end: a daemon, and one of its memfds.
#[derive(Debug)]
struct Remote {
    process: Process,
    memfd: File,
}

impl Remote {
    /// `None` if the process has no memfd of this name, or this user may not open it.
    fn open(pid: u32, name: &str) -> Option<Remote> {
        let process = Process::listed(pid);
        let memfd = open_memfd(&process.memfd(name)?, name).ok()?;
        Some(Remote { process, memfd })
    }

    /// The present contents of the memfd.
    fn read(&self, bytes_max: u64) -> io::Result<Vec<u8>> {
        let (mut file, mut bytes) = (&self.memfd, Vec::new());
        file.rewind()?;
        file.take(bytes_max).read_to_end(&mut bytes).map(|_| bytes)
    }

    /// Writes a request to the daemon's descriptor with this number.
    fn send(&self, pipe: u64, request: impl Display) -> io::Result<()> {
        // The link of a file with a name begins with a slash.
        let is_pipe = |link: &Path| link.to_str().is_some_and(|link| link.starts_with("pipe:["));
        let pipe = self.process.path(&format!("fd/{pipe}"));
        open_checked(&pipe, OFlags::WRONLY, is_pipe)?.write_all(format!("{request}\n").as_bytes())
    }
}

/// Opens a link in `/proc/PID/fd` for reading.
///
/// # Errors
///
/// If it is not a memfd of this name, or this user may not open it.
pub fn open_memfd(link: &Path, name: &str) -> io::Result<File> {
    open_checked(link, OFlags::RDONLY, |target| target == memfd_target(name))
}

/// Opens another process's descriptor if its link passes the check. `O_PATH` pins the file first,
/// so the process cannot replace it between the check and the open.
fn open_checked(path: &Path, access: OFlags, check: impl Fn(&Path) -> bool) -> io::Result<File> {
    let pinned = rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    let own = Process::current().path(&format!("fd/{}", pinned.as_raw_fd()));
    if !check(&fs::read_link(&own)?) {
        return Err(io::Error::new(ErrorKind::InvalidData, "not a control descriptor"));
    }
    let flags = access | OFlags::NONBLOCK | OFlags::CLOEXEC | OFlags::NOCTTY;
    Ok(File::from(rustix::fs::open(own, flags, Mode::empty())?))
}
