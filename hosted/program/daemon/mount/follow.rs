//! `outrider mount -f` on a mount that its watchdog has restarted.
//!
//! A supervisor starts the command again when the mount's process has died. By then another
//! process may serve that mount. A new mount over it would strand its bind mounts, so the command
//! stands in for that process: it passes signals on, and exits when that does.
//!
//! # Invariants
//!
//! * A mount with other arguments is unmounted instead, as a dead one would be.
//! * A mount whose process has never crashed is left alone.

use super::inheritance::identify;
use super::source;
use crate::daemon::exit_report::{ExitReport, LEFT, LEFT_AFTER_LOSS};
use crate::failure::Failure;
use crate::volume::device::system_error;
use outrider_hal::Clock;
use outrider_hosted::platform::clock::BootClock;
use outrider_hosted::platform::wait::Waker;
use outrider_hosted::sys::control::reload::Requester;
use outrider_hosted::sys::log;
use outrider_hosted::sys::mountinfo::marker::FoundMarker;
use outrider_hosted::sys::mountinfo::{MountEntry, mounts, resolve};
use outrider_hosted::sys::signals::Signals;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use rustix::process::{Signal, pidfd_send_signal};
use std::ffi::OsString;
use std::io;
use std::path::Path;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a mount with other arguments gets to exit, and so to free its quorum slot.
const EXIT_TIMEOUT: Timespec = Timespec { tv_sec: 5, tv_nsec: 0 };

/// Stands in for the restarted mount of `device` at `dir`, until it ends. Returns false if there is
/// none, or if it has been unmounted because its `arguments` differ.
pub(crate) fn follow(device: &Path, dir: &Path, arguments: &[OsString]) -> Result<bool, Failure> {
    let failed = |error| system_error(dir, "follow the mount at", &error);
    let Some(pid) = topmost(device, dir).and_then(|it| Some(FoundMarker::find(&it)?.pid)) else {
        return Ok(false);
    };
    let process = Requester::open(pid.as_raw_pid().cast_unsigned());
    let Some(((theirs, process), report)) =
        process.and_then(|it| Some((it.restarted_with()?, it))).zip(ExitReport::of(pid))
    else {
        return Ok(false);
    };
    // A signal fails only if the process has exited.
    let terminate = || _ = pidfd_send_signal(process.pidfd(), Signal::TERM);
    let has_exited = |within| {
        poll(&mut [PollFd::from_borrowed_fd(process.pidfd(), PollFlags::IN)], Some(within)) == Ok(1)
    };
    let (name, pid) = (dir.display(), pid.as_raw_pid());
    if theirs != identify(arguments) {
        log::warn(&format!("replacing the restarted mount at {name}, which has other options"));
        terminate();
        has_exited(&EXIT_TIMEOUT);
        return Ok(false);
    }
    let (mut signals, waker) = (Signals::catch().map_err(failed)?, Waker::new().map_err(failed)?);
    log::notice(&format!("{} is mounted at {name}, by process {pid}", device.display()));
    while !has_exited(&Timespec { tv_sec: 0, tv_nsec: 0 }) {
        let until = BootClock.now().plus(POLL_INTERVAL);
        if signals.wait(&waker, Some(until)).map_err(failed)?.is_some() {
            terminate();
        }
    }
    match report.read().map_err(failed)? {
        Some(line) if line == LEFT || line.ends_with(LEFT_AFTER_LOSS) => Ok(true),
        Some(line) => Err(Failure::new(line)),
        None => Err(Failure::new(format!("{name}: process {pid} has died; see its log"))),
    }
}

/// The topmost mount at `dir`, if it is one of `device`. Sends it no request.
pub(crate) fn topmost(device: &Path, dir: &Path) -> Option<MountEntry> {
    let found = || -> io::Result<_> {
        let table = mounts()?;
        let path = resolve(&table, dir)?;
        Ok(table.into_iter().rfind(|mount| mount.path == path))
    };
    let is_ours = |mount: &MountEntry| mount.is_outrider() && mount.source == *source(device);
    found().ok()?.filter(is_ours).filter(|mount| !is_hidden(mount))
}

/// Whether a mount's path leads elsewhere, because another mount covers a directory above it.
fn is_hidden(mount: &MountEntry) -> bool {
    let flags = AtFlags::STATX_DONT_SYNC | AtFlags::NO_AUTOMOUNT;
    statx(CWD, &mount.path, flags, StatxFlags::MNT_ID).is_ok_and(|found| {
        found.stx_mask & StatxFlags::MNT_ID.bits() != 0 && found.stx_mnt_id != u64::from(mount.id)
    })
}
