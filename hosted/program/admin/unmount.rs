//! Unmounting: detaches a mount, waits until the client has left the volume, and reports any loss.
//!
//! # Invariants
//!
//! * The command waits only for the daemon of this mount, whichever pid namespace that is in.
//! * It does not wait while the file system stays mounted elsewhere in this mount namespace or in
//!   the daemon's: the volume is still in use, as after unmounting a bind mount.
//! * If the daemon cannot be seen from here, the changes are made durable before the unmount.
//! * The daemon can detach its mount at any time, and the path then leads to what lay below. So a
//!   forced or lazy unmount names the mount by a descriptor, and any other checks the path first.

use crate::daemon::exit_report::{ExitReport, LEFT};
use crate::failure::Failure;
use crate::volume::device::{capability_hint, system_error};
use outrider_api::owner::path_of;
use outrider_hosted::fuse::abort_if_stranded;
use outrider_hosted::mount::PID_XATTR;
use outrider_hosted::mount::exports::Call;
use outrider_hosted::sys::control::reload::Requester;
use outrider_hosted::sys::mountinfo::marker::FoundMarker;
use outrider_hosted::sys::mountinfo::{
    ForeignProcess, MountEntry, containing_mount, foreign_users, mounts, mounts_of, resolve,
    status_xattr_name,
};
use outrider_hosted::sys::timed_call::with_timeout;
use outrider_hosted::sys::waiting::Waiting;
use outrider_util::command;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fd::OwnedFd;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::mount::{UnmountFlags, unmount};
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use serde_json::Value;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

/// Poll interval for other users of a mount whose daemon does not exit.
const POLL: Timespec = Timespec { tv_sec: 1, tv_nsec: 0 };
/// Consecutive polls that must find other users before they are reported. A service or container
/// that is starting has a copy of every mount for a moment.
const POLLS: u32 = 5;
/// How long a forced unmount waits for a daemon without a marker to answer.
const ASK_TIMEOUT: Duration = Duration::from_secs(2);

/// Unmount options.
pub(crate) struct Options {
    /// Detach without waiting, as `MNT_DETACH` does.
    pub(crate) lazy: bool,
    /// Abort the connection, as `MNT_FORCE` does.
    pub(crate) force: bool,
}

/// Unmounts the volume at `path`.
pub(crate) fn run(path: &Path, options: &Options) -> Result<(), Failure> {
    let failed = |error| system_error(path, "unmount", &error);
    let table = mounts().map_err(failed)?;
    let mount = find_mount(&table, path)?;
    let dir = &mount.path;
    let _waiting = Waiting::on(format!(
        "{} to sync and leave the volume, which needs a server",
        dir.display()
    ));
    let daemon = match abort_if_stranded(mount).map_err(failed)? {
        true => Daemon::Dead,
        false => Daemon::find(mount, options)?,
    };
    let waits = !options.lazy && !options.force;
    let (daemon_table, synced) = match &daemon {
        Daemon::Running(process) => (mounts_of(process.pid).unwrap_or_default(), Ok(())),
        Daemon::Hidden if waits => (Vec::new(), sync(dir)),
        Daemon::Hidden | Daemon::Dead => (Vec::new(), Ok(())),
    };
    detach(mount, options)?;
    // A forced unmount aborts the connection, which ends all other mounts of it too.
    let remains = |before: &[MountEntry], after: io::Result<Vec<MountEntry>>| {
        let after = after.unwrap_or_default();
        !options.force && before.iter().any(|it| it.device == mount.device && after.contains(it))
    };
    match daemon {
        _ if remains(&table, mounts()) => Ok(()),
        Daemon::Running(process) if remains(&daemon_table, mounts_of(process.pid)) => Ok(()),
        Daemon::Running(process) => process.await_report(mount, options),
        Daemon::Hidden => synced.map_err(|error| {
            let dir = dir.display();
            Failure::new(format!("{dir} is unmounted, but changes may be lost: {error}"))
        }),
        // A lazy unmount removes a dead mount without an error.
        Daemon::Dead if options.lazy => Ok(()),
        Daemon::Dead => Err(lost(dir)),
    }
}

/// The topmost mount at a path. It must be one of a volume.
fn find_mount<'t>(table: &'t [MountEntry], path: &Path) -> Result<&'t MountEntry, Failure> {
    let at = |path: PathBuf| table.iter().rfind(|mount| mount.path == path);
    // `resolve` sends no request to a volume, but does not follow symlinks inside one.
    let mount = match resolve(table, path).ok().and_then(at) {
        Some(mount) => Some(mount),
        None => at(fs::canonicalize(path).map_err(|error| system_error(path, "unmount", &error))?),
    };
    mount
        .filter(|mount| mount.is_outrider())
        .ok_or_else(|| Failure::new(format!("{} is not an Outrider mount point", path.display())))
}

/// Makes all changes of a mount durable, by an fsync of its mount point.
fn sync(at: &Path) -> io::Result<()> {
    // Opening a device node or a FIFO that is bind-mounted there would not reach the daemon.
    let opens = fs::metadata(at).map(|found| found.is_dir() || found.is_file());
    if opens? { File::open(at)?.sync_all() } else { Ok(()) }
}

/// The daemon exited without a report.
fn lost(dir: &Path) -> Failure {
    Failure::new(format!(
        "{} is unmounted, but its process died before it left the volume: unsynced changes are \
         lost",
        dir.display()
    ))
}

/// The mount is detached here, but the kernel still has references to it.
fn still_mounted(dir: &Path, foreign: &[ForeignProcess]) -> Failure {
    let dir = dir.display();
    if foreign.is_empty() {
        return Failure::new(format!(
            "{dir} is unmounted here, but still in use through a lazily unmounted or hidden mount; \
             the client leaves the volume when that use ends"
        ));
    }
    let named = ForeignProcess::list(foreign);
    Failure::new(format!(
        "{dir} is unmounted here, but still mounted in the mount namespaces of other processes: \
         {named}; the client leaves the volume when they exit or unmount it"
    ))
}

fn detach(mount: &MountEntry, options: &Options) -> Result<(), Failure> {
    let dir = &mount.path;
    let Some(root) = open_root(mount)? else { return Ok(()) };

    let result = if options.lazy || options.force {
        // The users of an aborted connection only get errors, so they need not keep the mount.
        let mut flags = UnmountFlags::DETACH;
        flags.set(UnmountFlags::FORCE, options.force);
        let result = unmount(path_of(&root), flags);
        drop(root);
        result
    } else {
        // The descriptor would make the mount busy.
        drop(root);
        unmount(dir, UnmountFlags::NOFOLLOW)
    };

    match result {
        Err(Errno::PERM) => unmount_by_helper(dir, options.lazy),
        // MNT_FORCE first aborts the connection. The daemon then detaches the mount itself, and
        // can finish before this call does.
        Err(Errno::INVAL) if mounts().is_ok_and(|now| !now.contains(mount)) => Ok(()),
        Err(Errno::BUSY) => Err(in_use(dir)),
        result => result.map_err(|error| system_error(dir, "unmount", &error.into())),
    }
}

/// Opens the root of a mount, without a request to its daemon. `None` if it has been detached.
fn open_root(mount: &MountEntry) -> Result<Option<OwnedFd>, Failure> {
    let dir = &mount.path;
    let failed = |error: io::Error| system_error(dir, "unmount", &error);
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let root = rustix::fs::open(dir, flags, Mode::empty()).map_err(|error| failed(error.into()))?;

    // The table is read afterwards. If the mount is still there, the path has not led below it.
    let table = mounts().map_err(failed)?;
    let is_same = |entry: &MountEntry| entry.id == mount.id && entry.device == mount.device;
    if table.iter().rfind(|entry| entry.path == *dir).is_some_and(is_same) {
        return Ok(Some(root));
    }
    if table.iter().any(is_same) {
        let dir = dir.display();
        return Err(Failure::new(format!("{dir} was moved or covered meanwhile; see findmnt")));
    }
    Ok(None)
}

/// The exports of the mount at a path. One that cannot be asked has none.
pub(super) fn exports_at(dir: &Path) -> Vec<Value> {
    let list = || {
        let table = mounts().ok()?;
        let mount = containing_mount(&table, &resolve(&table, dir).ok()?)?;
        let pid = FoundMarker::find(mount)?.pid.as_raw_pid().cast_unsigned();
        let requester = Requester::open(pid)?;
        requester.call(&Call::List { list: true }).ok()?.as_array().cloned()
    };
    list().unwrap_or_default()
}

fn in_use(dir: &Path) -> Failure {
    let name = dir.display();
    // `fuser -k` would kill the mount's own process.
    if !exports_at(dir).is_empty() {
        return Failure::new(format!(
            "{name} is in use; remove its exports (see outrider export list)"
        ));
    }
    Failure::new(format!(
        "{name} is in use; stop the processes that use it ({fuser} lists them)",
        fuser = command!("fuser -m {}", dir)
    ))
}

/// The daemon of a mount, as this process sees it.
enum Daemon {
    Running(Process),
    /// It is outside this pid namespace, or this user may not inspect it.
    Hidden,
    Dead,
}

impl Daemon {
    fn find(mount: &MountEntry, options: &Options) -> Result<Daemon, Failure> {
        let Some(marker) = FoundMarker::find(mount) else {
            return Ok(if is_disconnected(mount, options) { Daemon::Dead } else { Daemon::Hidden });
        };
        let pid = marker.pid;
        let pidfd = match pidfd_open(pid, PidfdFlags::empty()) {
            Ok(pidfd) => Some(pidfd),
            Err(Errno::SRCH) => None,
            Err(error) => {
                return Err(system_error(&mount.path, "wait for the mount of", &error.into()));
            }
        };
        Ok(match pidfd.zip(ExitReport::of(pid)) {
            Some((pidfd, word)) => Daemon::Running(Process { pid, pidfd, word, marker }),
            None => Daemon::Dead,
        })
    }
}

/// Whether the kernel has lost its connection to a daemon that cannot be seen from here.
fn is_disconnected(mount: &MountEntry, options: &Options) -> bool {
    let at = mount.path.clone();
    let ask = move || {
        let answer = rustix::fs::getxattr(&at, status_xattr_name(&at, PID_XATTR), &mut [0u8; 16]);
        matches!(answer, Err(Errno::NOTCONN | Errno::CONNABORTED))
    };
    if options.force { with_timeout(ASK_TIMEOUT, ask).unwrap_or(false) } else { ask() }
}

/// A running daemon. It is opened before the unmount, after which its pid may be reused.
struct Process {
    pid: Pid,
    pidfd: OwnedFd,
    word: ExitReport,
    marker: FoundMarker,
}

impl Process {
    /// Waits for the daemon's exit. Fails if other references keep the file system mounted.
    fn await_exit(&self, mount: &MountEntry, is_aborted: bool) -> Result<(), Failure> {
        let mut polls = 0;
        loop {
            match poll(&mut [PollFd::new(&self.pidfd, PollFlags::IN)], Some(&POLL)) {
                Ok(0) if is_aborted => {}
                Ok(0) => {
                    polls = if self.marker.is_present() { polls + 1 } else { 0 };
                    if polls == POLLS {
                        return Err(still_mounted(&mount.path, &foreign_users(&mount.device)));
                    }
                }
                Ok(_) => return Ok(()),
                Err(Errno::INTR) => {}
                Err(error) => {
                    return Err(system_error(&mount.path, "wait for the mount of", &error.into()));
                }
            }
        }
    }

    /// Waits for the daemon's exit, unless the unmount was lazy, and reports any loss.
    fn await_report(self, mount: &MountEntry, options: &Options) -> Result<(), Failure> {
        if !options.lazy {
            self.await_exit(mount, options.force)?;
        }
        let report = self.word.read();
        match report.map_err(|error| system_error(&mount.path, "wait for the mount of", &error))? {
            Some(word) if word == LEFT => Ok(()),
            Some(loss) => Err(Failure::new(loss)),
            None if options.lazy => Ok(()),
            None => Err(lost(&mount.path)),
        }
    }
}

fn unmount_by_helper(dir: &Path, lazy: bool) -> Result<(), Failure> {
    let hint = capability_hint();
    let mut command = Command::new("fusermount3");
    command.args(if lazy { &["-u", "-z", "--"][..] } else { &["-u", "--"] }).arg(dir);
    let output = command.stdin(Stdio::null()).output();
    let output = output.map_err(|error: io::Error| {
        Failure::new(format!("unmounting as a user needs fusermount3: {error}{hint}"))
    })?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    let stderr = stderr.trim().trim_start_matches("fusermount3: ");
    if stderr.ends_with("busy") {
        return Err(in_use(dir));
    }
    let dir = dir.display();
    Err(Failure::new(format!(
        "{dir} can be unmounted only by root or by the user that mounted it: {stderr}{hint}"
    )))
}
