//! The process that dirties the sync page, `outrider sync-page`.
//!
//! Closing a block device can wait for the write of its page, and no signal ends that wait. A
//! process that also had the page's connection open would wait for itself when it is killed, and
//! would block a reboot. So only this process has the device open, and it has nothing else.
//!
//! It reads tokens from its standard input, and returns each when it has dirtied the page. It
//! outlasts reloads and restarts, and ends with the last process that has the other end.

use crate::fuse::mounting::open_page_device;
use crate::platform::clock::BootClock;
use crate::sys::bundle::Fd;
use crate::sys::signals;
use outrider_hal::Clock;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

/// A request to the writer. A dead process may have left a reply unread, so each is different.
type Token = [u8; 8];
/// The request to write the page back, and to exit.
const STOP: Token = [0; 8];

/// The mount's end of the socket to its writer.
#[derive(Debug)]
pub(super) struct Writer(UnixStream);

impl Writer {
    /// Starts the writer of the loop device `major:minor`.
    pub(super) fn start(device: &str) -> io::Result<Writer> {
        let (ours, theirs) = UnixStream::pair()?;
        let mut child = Command::new("/proc/self/exe")
            .arg0("outrider")
            .args(["sync-page", device])
            .stdin(OwnedFd::from(theirs))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            // Keeps no file system busy.
            .current_dir("/")
            .process_group(0)
            .spawn()?;

        // Without that thread, or after a reload, init reaps it when this process has exited.
        let _ = std::thread::Builder::new().spawn(move || child.wait());
        Ok(Writer(ours))
    }

    pub(super) fn restore(socket: OwnedFd) -> Writer {
        Writer(socket.into())
    }

    pub(super) fn save(&self) -> io::Result<Fd> {
        Fd::copy(&self.0)
    }

    /// Returns when the page has been dirtied. Only one thread may call it at a time.
    pub(super) fn dirty(&self) -> io::Result<()> {
        let mut socket = &self.0;
        let token: Token = BootClock.now().0.to_ne_bytes();
        socket.write_all(&token)?;

        let mut returned = STOP;
        while returned != token {
            socket.read_exact(&mut returned)?;
        }
        Ok(())
    }

    /// Returns when the page is clean, and the writer has exited.
    pub(super) fn stop(mut self) {
        // An error means that it has exited already.
        let _ = self.0.write_all(&STOP).and_then(|()| io::copy(&mut self.0, &mut io::sink()));
    }
}

/// Runs the writer of the loop device `major:minor`, until its mount has ended.
///
/// # Errors
///
/// If that device has no sync page, or cannot be written.
pub fn keep_sync_page(device: &str) -> io::Result<()> {
    // A signal to all processes of a service is meant for the mount, which still needs this one.
    signals::defer()?;
    let mut socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let device = open_page_device(device)?;
    let zeros = vec![0; rustix::param::page_size()];

    let mut token = STOP;
    while socket.read_exact(&mut token).is_ok() {
        if token == STOP {
            return device.sync_data();
        }

        // A whole page is written without reading it first.
        device.write_all_at(&zeros, 0)?;
        socket.write_all(&token)?;
    }
    Ok(())
}
