//! The restart of a mount whose process has died: the watchdog starts another on its connection.
//!
//! ```text
//!   the process exits --> resend --> delay --> start a process --> ready: its own watchdog has it
//!                           ^          |              | it exits
//!                           +----------|--------------+
//!                                      +--> too many crashes, a signal, an unmount: shut down
//! ```
//!
//! # Invariants
//!
//! * One watchdog at a time can restart a mount. A new process reports that it is ready before it
//!   enables its own.
//! * While no process reads, requests wait in the kernel's queue, where a fatal signal ends them.
//! * The new process runs the watchdog's own program, which is that of the dead one. A crash is
//!   never an upgrade.
//! * After [`RESTARTS_MAX`] restarts, none of which has lasted for [`STABLE`], the mount is dead.

use outrider_hal::{Clock, Instant};
use outrider_hosted::fuse::SpareConnection;
use outrider_hosted::platform::clock::BootClock;
use outrider_hosted::platform::wait::Waker;
use outrider_hosted::sys::bundle::Bundle;
use outrider_hosted::sys::fault::{self, Condition};
use outrider_hosted::sys::log::pass_filter_to;
use outrider_hosted::sys::priority;
use outrider_hosted::sys::saved;
use outrider_hosted::sys::signals::{Signals, defer};
use std::io::{self, ErrorKind, Read};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::Duration;

const RESTARTS_MAX: u32 = 5;
/// A process that has lasted this long resets the count.
const STABLE: Duration = Duration::from_secs(600);
/// The delay before the first restart, in which a service manager that ends the whole service
/// signals the watchdog. It doubles with each restart.
const FIRST_DELAY: Duration = Duration::from_millis(100);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The means to restart a mount.
#[derive(Debug)]
pub(super) struct Restart {
    saved: saved::Restart,
    pub(super) connection: SpareConnection,
}

impl Restart {
    pub(super) fn new(saved: saved::Restart) -> io::Result<Restart> {
        Ok(Restart { connection: SpareConnection::copy(&saved.fuse)?, saved })
    }

    /// Starts a new process for the mount, or else shuts its connection down. Returns whether a
    /// process has taken over.
    pub(super) fn run(mut self, signals: &mut Signals) -> bool {
        let dir = self.saved.fuse.point.mount_point.clone();
        let remedy = "unmount it with umount -l, and mount it again";
        match self.try_all(signals, &dir.display().to_string()) {
            Ok(true) => return true,
            Ok(false) => {}
            Err(why) => report(&format!("{} is not restarted: {why}; {remedy}", dir.display())),
        }
        self.connection.shut_down();
        false
    }

    /// Returns whether a process has taken over. False means that none is wanted any more.
    fn try_all(&mut self, signals: &mut Signals, dir: &str) -> io::Result<bool> {
        // A signal to the new process must wait for its handlers.
        defer()?;
        let (waker, now) = (Waker::new()?, BootClock.now());
        let lasted = self.saved.header.restarted_at.map(|at| now.since(Instant(at)));
        let is_stable = lasted.is_some_and(|lasted| lasted >= STABLE);
        let crashes = if is_stable { 0 } else { self.saved.header.crashes.unwrap_or(0) };
        let connection = &self.connection;
        let mut is_wanted = || -> io::Result<bool> {
            let signal = signals.wait(&waker, Some(BootClock.now().plus(POLL_INTERVAL)))?;
            Ok(signal.is_none() && !connection.has_ended())
        };
        for crashes in crashes..RESTARTS_MAX {
            connection.resend();
            let until = BootClock.now().plus(FIRST_DELAY * (1 << crashes));
            while BootClock.now() < until {
                if !is_wanted()? {
                    return Ok(false);
                }
            }
            report(&format!(
                "{dir}: the mount's process has died; starting another. Unsynced changes are lost, \
                 and files that are open for writing or hold locks fail with EIO"
            ));
            self.saved.header.crashes = Some(crashes + 1);
            self.saved.header.restarted_at = Some(BootClock.now().0);
            match start(&self.saved, &mut is_wanted) {
                Ok(Some(is_ready)) => return Ok(is_ready),
                Ok(None) => {}
                Err(why) => report(&format!("{dir}: cannot start a process: {why}")),
            }
        }
        Err(io::Error::other(format!("its process has died after each of {RESTARTS_MAX} restarts")))
    }
}

/// Logs an error. The mount is broken until a new process serves it, and reports the crash.
fn report(message: &str) {
    fault::report(Condition::MountBroken, &[], message);
}

/// Starts a process. Returns true when it is ready, false if it is no longer wanted, and `None` if
/// it has exited.
fn start(
    saved: &saved::Restart,
    is_wanted: &mut impl FnMut() -> io::Result<bool>,
) -> io::Result<Option<bool>> {
    let (mut ours, theirs) = UnixStream::pair()?;
    Bundle::of(saved)?.send(&ours)?;
    ours.set_nonblocking(true)?;
    let mut child = {
        let mut command = Command::new("/proc/self/exe");
        command.arg0("outrider").args(&saved.header.arguments);
        pass_filter_to(&mut command);
        priority::with_lowered(|| {
            command.stdin(OwnedFd::from(theirs)).stdout(Stdio::null()).spawn()
        })?
    };
    let outcome = loop {
        match ours.read(&mut [0]) {
            Ok(1..) => break Some(true),
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Ok(0) | Err(_) => break None,
        }
        if !is_wanted().unwrap_or(true) {
            break Some(false);
        }
    };
    if outcome != Some(true) {
        let _ = child.kill();
    }
    // The watchdog may outlive the child while it reports the dead client. Otherwise init reaps it.
    let _ = std::thread::Builder::new().spawn(move || child.wait());
    Ok(outcome)
}
