//! After a crash, the watchdog starts another process under the same mount.
//!
//! Needs root and /dev/fuse.
#![allow(clippy::unwrap_used, reason = "tests")]

use super::reload::wait_for_lock;
use crate::namespace::Namespace;
use crate::process::{is_linux_at_least, program, until};
use crate::volume::{Mount, Volume, await_restartable};
use outrider_hosted::mount::PID_XATTR;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

/// The mount's process. The call waits during a restart.
fn pid_of(at: &Path) -> rustix::io::Result<Pid> {
    let mut text = [0; 16];
    let len = rustix::fs::getxattr(at, PID_XATTR, &mut text)?;
    Ok(Pid::from_raw(str::from_utf8(&text[..len]).unwrap().parse().unwrap()).unwrap())
}

/// Like [`commit_and_kill`], once the watchdog can restart the mount.
pub(crate) fn crash(at: &Path) -> bool {
    await_restartable(pid_of(at).unwrap());
    commit_and_kill(at)
}

/// Commits, kills the mount's process, and waits for the next. Returns false if there is none.
fn commit_and_kill(at: &Path) -> bool {
    let pid = pid_of(at).unwrap();
    fs::create_dir(at.join(pid.as_raw_pid().to_string())).unwrap();
    let _ = File::open(at).unwrap().sync_all();
    kill_process(pid, Signal::KILL).unwrap();
    until("another process serves, or none", || match pid_of(at) {
        Ok(next) => (next != pid).then_some(true),
        Err(error) => (error == Errno::NOTCONN).then_some(false),
    })
}

#[track_caller]
pub(super) fn assert_eio<T: std::fmt::Debug>(result: io::Result<T>) {
    assert_eq!(result.unwrap_err().raw_os_error(), Some(Errno::IO.raw_os_error()));
}

fn survives_a_crash(has_resend: bool) {
    let Some(volume) = Volume::of_voters("64M", 1, 11_000) else { return };
    let (mut server, at) = (volume.serve(), volume.at("at"));
    let mut command = Command::new(program());
    command.args(["mount", "-f", "-o", "rw"]).arg(volume.device()).arg(&at);
    command.envs((!has_resend).then_some(("OUTRIDER_TEST_NO_RESEND", "1")));
    let mut mount = Mount::start(&mut command, &at);
    for name in ["read", "locked", "written", "closed"] {
        fs::write(at.join(name), name).unwrap();
    }
    File::open(&at).unwrap().sync_all().unwrap();
    // The state for a restart passes through a reload.
    assert!(Command::new(program()).arg("reload").arg(&at).output().unwrap().status.success());
    await_restartable(pid_of(&at).unwrap());
    let (read, locked) = (File::open(at.join("read")).unwrap(), File::open(at.join("locked")));
    let (locked, written) = (locked.unwrap(), File::options().write(true).open(at.join("written")));
    locked.lock().unwrap();
    let mut waiter = wait_for_lock(&at, "locked", 1);
    let namespace = Namespace::new(&volume);
    namespace.sh("mkdir $D/bound; mount --bind $D/at $D/bound");
    fs::write(at.join("closed"), "unsynced").unwrap();
    kill_process(pid_of(&at).unwrap(), Signal::KILL).unwrap();

    let expected = if has_resend { "Input/output error" } else { "connection abort" };
    let printed = waiter.expect_line("flock");
    assert!(printed.contains(expected), "{printed}");
    let mut bytes = [0; 4];
    read.read_exact_at(&mut bytes, 0).unwrap();
    assert_eq!(&bytes, b"read");
    assert_eio(locked.read_at(&mut bytes, 0));
    assert_eio(written.unwrap().write_at(b"lost", 0));
    let reopened = File::open(at.join("closed")).unwrap();
    assert_eio(reopened.sync_all());
    reopened.sync_all().unwrap();
    drop((read, locked, reopened));
    assert_eq!(namespace.sh("cd $D/bound; flock locked cat read"), "read");
    mount.process.expect_line("reported the exit");
    drop(namespace);

    // A supervisor starts the command again, and later stops it.
    let (follower, _) = volume.mount("at");
    follower.stop();
    assert_eq!(fs::read_dir(&at).unwrap().count(), 0, "nothing is mounted there");
    server.stop();
    volume.check();
}

#[test]
fn bind_mounts_and_readers_survive_a_crash() {
    if is_linux_at_least([6, 9]) {
        survives_a_crash(true);
    }
}

#[test]
fn they_also_survive_if_the_kernel_cannot_resend_requests() {
    if cfg!(debug_assertions) || !is_linux_at_least([6, 9]) {
        survives_a_crash(false);
    }
}

#[test]
fn embedded_server_returns_and_a_crash_loop_ends() {
    let Some(volume) = Volume::of_voters("64M", 1, 11_000) else { return };
    let (mut mount, at) = volume.mount_with("at", "quorum_slot_nr=0,nocache");
    assert!(crash(&at));
    fs::write(at.join("file"), "after").unwrap();
    // Without its device no process can start.
    fs::rename(volume.device(), at.with_file_name("moved")).unwrap();
    assert!(!crash(&at));
    mount.process.expect_line("after each of 5 restarts");
}

#[test]
fn mount_that_never_rejoins_is_not_restarted() {
    let Some(volume) = Volume::make("64M") else { return };
    let (_server, (_mount, at)) = (volume.serve(), volume.mount_with("at", "rejoin=never"));
    assert!(!commit_and_kill(&at));
}
