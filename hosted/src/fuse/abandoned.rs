//! The connection of a mount whose process has died, in the hands of another process.
//!
//! Linux ends the calls that are under way on a connection that is closed with ECONNABORTED, which
//! programs know from sockets, and later ones with ENOTCONN. Answered here, all get the latter.
//!
//! And a thread that has the kernel forget something may wait for an answer of its own process,
//! where no signal reaches it. Killed then, the process would stay for ever, and its programs too.
//!
//! # Invariants
//!
//! * The connection is closed after a bounded time, however many programs keep asking.
//!
//! What this module deliberately doesn't know: what was asked.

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

/// Who waited in the kernel behind another's call has asked by then.
const QUIET: Timespec = Timespec { tv_sec: 0, tv_nsec: 20_000_000 };
const LONGEST: Duration = Duration::from_millis(200);

/// How another process finds a mount's connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Connection {
    /// Among what the mount's process has open.
    pub fd: RawFd,
    /// Among the kernel's.
    pub number: u32,
}

/// What it has of it, as far as the system lets it.
#[derive(Debug)]
pub struct Spare {
    device: Option<OwnedFd>,
    abort: Option<File>,
    _pin: Option<NamespacePin>,
}

impl Spare {
    /// Of this process, while it lives.
    #[must_use]
    pub fn take(process: &OwnedFd, connection: Connection) -> Spare {
        let _pin = NamespacePin::new().ok();
        let abort = open_abort_file(connection.number);
        let device = pidfd_getfd(process, connection.fd, PidfdGetfdFlags::empty()).ok();
        // If the connection has already ended, its number may be another mount's by now.
        let abort = abort.filter(|_| !device.as_ref().is_some_and(has_ended));
        Spare { device, abort, _pin }
    }

    /// Refuses all that is asked of a process that has died, or is dying.
    pub fn wind_up(&self) {
        self.device.iter().for_each(refuse_all);
        if let Some(abort) = &self.abort {
            // It may have ended before.
            let _ = write(abort, b"1");
        }
    }
}

fn has_ended(connection: &OwnedFd) -> bool {
    // Errors are reported without being asked for.
    let at_once = Timespec { tv_sec: 0, tv_nsec: 0 };
    poll(&mut [PollFd::new(connection, PollFlags::empty())], Some(&at_once)) == Ok(1)
}

fn refuse_all(connection: &OwnedFd) {
    let say = |unique, error| {
        let header = OutHeader { len: size_of::<OutHeader>() as u32, error, unique };
        // Not everything takes an answer, and who gets none is told by the kernel.
        let _ = write(connection, header.as_bytes());
    };
    if fcntl_setfl(connection, OFlags::NONBLOCK).is_err() {
        return;
    }
    // What the dead process had read comes again, from Linux 6.9 on.
    say(0, notify::RESEND);
    let (began, mut message) = (Instant::now(), vec![0; 2 * BUFFER_BYTES]);
    let is_asked = || poll(&mut [PollFd::new(connection, PollFlags::IN)], Some(&QUIET)) == Ok(1);
    while began.elapsed() < LONGEST && is_asked() {
        match read(connection, &mut message) {
            Ok(len) => {
                if let Ok((header, _)) = InHeader::read_from_prefix(&message[..len]) {
                    say(header.unique, -Errno::NOTCONN.raw_os_error());
                }
            }
            Err(Errno::NOENT | Errno::INTR | Errno::AGAIN) => {}
            Err(_) => return,
        }
    }
}
