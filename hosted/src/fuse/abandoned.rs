//! Shutdown of a dead mount's FUSE connection by another process.
//!
//! When a connection is closed, Linux fails the calls in flight with ECONNABORTED, which programs
//! expect only from sockets, and later calls with ENOTCONN. This module fails all with ENOTCONN.
//!
//! A thread that sends an invalidation can also be waiting uninterruptibly for a reply from its own
//! process. If that process is killed, it and its callers hang until the connection is aborted.
//!
//! # Invariants
//!
//! * The connection is closed within a bounded time, even if requests keep arriving.

use super::buffer::BUFFER_BYTES;
use super::mounting::{NamespacePin, open_abort_file};
use super::wire::{InHeader, OutHeader, notify};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fd::{OwnedFd, RawFd};
use rustix::fs::{OFlags, fcntl_setfl};
use rustix::io::{Errno, read, write};
use rustix::process::{PidfdGetfdFlags, pidfd_getfd};
use std::fs::File;
use std::time::{Duration, Instant};
use zerocopy::{FromBytes, IntoBytes};

/// Time for a call that was blocked behind another in the kernel to send its request.
const IDLE_TIMEOUT: Timespec = Timespec { tv_sec: 0, tv_nsec: 20_000_000 };
const DRAIN_TIMEOUT: Duration = Duration::from_millis(200);

/// Identifies a mount's connection to another process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Connection {
    /// The `/dev/fuse` descriptor in the mount's process.
    pub fd: RawFd,
    /// The kernel's connection number.
    pub number: u32,
}

/// Another process's handles on a connection. Each is present only if the system permits it.
#[derive(Debug)]
pub struct SpareConnection {
    device: Option<OwnedFd>,
    abort: Option<File>,
    _pin: Option<NamespacePin>,
}

impl SpareConnection {
    /// Acquires the handles from `process`, a pidfd of the running mount.
    #[must_use]
    pub fn take(process: &OwnedFd, connection: Connection) -> SpareConnection {
        let _pin = NamespacePin::new().ok();
        let abort = open_abort_file(connection.number);
        let device = pidfd_getfd(process, connection.fd, PidfdGetfdFlags::empty()).ok();
        // If the connection has already ended, its number may be another mount's by now.
        let abort = abort.filter(|_| !device.as_ref().is_some_and(has_ended));
        SpareConnection { device, abort, _pin }
    }

    /// Fails all requests to a dead or dying mount, and aborts the connection.
    pub fn shut_down(&self) {
        self.device.iter().for_each(refuse_all);
        if let Some(abort) = &self.abort {
            // The connection may have ended already.
            let _ = write(abort, b"1");
        }
    }
}

fn has_ended(connection: &OwnedFd) -> bool {
    // poll(2) reports errors even with an empty event mask.
    let at_once = Timespec { tv_sec: 0, tv_nsec: 0 };
    poll(&mut [PollFd::new(connection, PollFlags::empty())], Some(&at_once)) == Ok(1)
}

fn refuse_all(connection: &OwnedFd) {
    let send = |unique, error| {
        let header = OutHeader { len: size_of::<OutHeader>() as u32, error, unique };
        // Some requests take no reply, and the abort fails any that is missed here.
        let _ = write(connection, header.as_bytes());
    };
    if fcntl_setfl(connection, OFlags::NONBLOCK).is_err() {
        return;
    }
    // From Linux 6.9, this requeues the requests that the dead process had read.
    send(0, notify::RESEND);
    let (began, mut message) = (Instant::now(), vec![0; 2 * BUFFER_BYTES]);
    let has_request =
        || poll(&mut [PollFd::new(connection, PollFlags::IN)], Some(&IDLE_TIMEOUT)) == Ok(1);
    while began.elapsed() < DRAIN_TIMEOUT && has_request() {
        match read(connection, &mut message) {
            Ok(len) => {
                if let Ok((header, _)) = InHeader::read_from_prefix(&message[..len]) {
                    send(header.unique, -Errno::NOTCONN.raw_os_error());
                }
            }
            Err(Errno::NOENT | Errno::INTR | Errno::AGAIN) => {}
            Err(_) => return,
        }
    }
}
