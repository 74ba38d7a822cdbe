//! The connection of a mount whose process has died, in the hands of another process.
//!
//! Linux ends the calls that are under way on a connection that is closed with ECONNABORTED, which
//! programs know from sockets, and later ones with ENOTCONN. Answered here, all get the latter.
//!
//! # Invariants
//!
//! * The connection is closed after a bounded time, however many programs keep asking.
//!
//! What this module deliberately doesn't know: what was asked.

use super::buffer::BUFFER_BYTES;
use super::wire::{InHeader, OutHeader, notify};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fd::OwnedFd;
use rustix::fs::{OFlags, fcntl_setfl};
use rustix::io::{Errno, read, write};
use std::time::{Duration, Instant};
use zerocopy::{FromBytes, IntoBytes};

/// Who waited in the kernel behind another's call has asked by then.
const QUIET: Timespec = Timespec { tv_sec: 0, tv_nsec: 20_000_000 };
const LONGEST: Duration = Duration::from_millis(200);

/// Refuses all that is asked on the connection, and closes it.
pub fn wind_up(connection: OwnedFd) {
    let say = |unique, error| {
        let header = OutHeader { len: size_of::<OutHeader>() as u32, error, unique };
        // Not everything takes an answer, and who gets none is told by the kernel.
        let _ = write(&connection, header.as_bytes());
    };
    if fcntl_setfl(&connection, OFlags::NONBLOCK).is_err() {
        return;
    }
    // What the dead process had read comes again, from Linux 6.9 on.
    say(0, notify::RESEND);
    let (began, mut message) = (Instant::now(), vec![0; 2 * BUFFER_BYTES]);
    let is_asked = || poll(&mut [PollFd::new(&connection, PollFlags::IN)], Some(&QUIET)) == Ok(1);
    while began.elapsed() < LONGEST && is_asked() {
        match read(&connection, &mut message) {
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
