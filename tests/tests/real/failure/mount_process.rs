//! The mount process: signals, unmounting, and reports of lost changes.
//!
//! Needs root and /dev/fuse.

use crate::namespace::Namespace;
use crate::needs::skip;
use crate::process::{Process, is_alone, program, until};
use crate::volume::{Mount, Volume};
use rustix::mount::{MountFlags, UnmountFlags};
use rustix::process::Signal;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::{Duration, Instant};
use std::{fs, thread};

/// Signals this far apart count as separate shutdown requests.
const APART: Duration = Duration::from_secs(3);

/// A mount with an uncommitted change and no server.
fn mount_alone(volume: &Volume) -> (Mount, PathBuf) {
    let mut server = volume.serve();
    let (mount, at) = volume.mount_with("at", "nojournal,sync_timeout=1");
    fs::write(at.join("file"), "old").unwrap();
    server.kill();
    fs::write(at.join("file"), "new").unwrap();
    (mount, at)
}

fn umount(at: &Path) -> Process {
    Process::start(Command::new(program()).arg("umount").arg(at))
}

fn await_unmounted(at: &Path) {
    let at = at.to_str().unwrap();
    until("it is unmounted", || {
        let table = fs::read_to_string("/proc/self/mounts").unwrap();
        (!table.contains(at)).then_some(())
    });
}

/// Asserts that an unmount reports lost changes and fails.
fn assert_lost(umount: &mut Process, expected: &str) {
    umount.expect_line(expected);
    assert_eq!(umount.wait().code(), Some(1));
}

#[test]
fn signal_unmounts_a_mount_that_has_moved() {
    let Some(volume) = Volume::make("64M") else { return };
    let _server = volume.serve();
    let (mut mount, _) = volume.mount("old/at");
    fs::rename(volume.dir().join("old"), volume.dir().join("new")).unwrap();
    mount.at = volume.dir().join("new/at");
    volume.succeeds(&["reload", "new/at"]);
    mount.stop();
}

#[test]
fn single_shutdown_request_loses_no_changes() {
    // A fork by another test would keep a closed file open, and so the mount busy.
    if !is_alone() {
        return;
    }
    let Some(volume) = Volume::make("64M") else { return };
    let (mut mount, at) = mount_alone(&volume);
    // umount(8) calls statfs first, which needs no server. umount(2) returns at the sync timeout.
    assert!(Command::new("umount").arg("-i").arg(&at).status().unwrap().success());
    // The signals at the end of a login session.
    mount.process.signal(Signal::TERM);
    thread::sleep(Duration::from_millis(100));
    mount.process.signal(Signal::HUP);
    thread::sleep(APART);
    let mut server = volume.serve();
    assert!(mount.process.wait().success());
    let (mount, at) = volume.mount("at");
    assert_eq!(fs::read(at.join("file")).unwrap(), b"new");
    mount.stop();
    server.stop();
    volume.check();
}

#[test]
fn umount_reports_lost_changes() {
    // A fork by another test would keep a closed file open, and so the mount busy.
    if !is_alone() {
        return;
    }
    let Some(volume) = Volume::make("64M") else { return };
    let (mut mount, at) = mount_alone(&volume);
    let mut asked = umount(&at);
    await_unmounted(&at);
    mount.process.signal(Signal::TERM);
    let status = format!("/proc/{}/status", mount.process.id());
    until("the signal is delivered", || {
        fs::read_to_string(&status).unwrap().contains("ShdPnd:\t0000000000000000").then_some(())
    });
    thread::sleep(APART);
    mount.process.signal(Signal::TERM);
    assert_lost(&mut asked, "exited before all changes were durable");
    assert_eq!(mount.process.wait().code(), Some(1));

    let (mount, at) = mount_alone(&volume);
    let mut asked = umount(&at);
    await_unmounted(&at);
    mount.kill();
    assert_lost(&mut asked, "its process died before it left the volume");
}

#[test]
fn umount_reports_eviction() {
    let Some(volume) = Volume::of_voters("64M", 1, 11_000) else { return };
    // The mount is paused past the recovery window, without a watchdog to kill it.
    let mut server = volume.serve();
    let (mut mount, at) = volume.mount_with("at", "nowatchdog,rejoin=never");
    mount.process.signal(Signal::STOP);
    server.expect_line("is evicted");
    mount.process.signal(Signal::CONT);
    mount.process.expect_line("this client was evicted");
    assert_lost(&mut umount(&at), "this client was evicted; unsynced changes are lost");
    assert_eq!(mount.process.wait().code(), Some(1));
    server.stop();
}

#[test]
fn dead_mount_is_reported_and_can_be_unmounted() {
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let (mut mount, at) = volume.mount("at");
    mount.process.kill();
    let again = || -> Output {
        Command::new(program()).arg("mount").arg(volume.device()).arg(&at).output().unwrap()
    };
    let refused = again();
    let printed = String::from_utf8(refused.stderr).unwrap();
    assert!(!refused.status.success() && printed.lines().count() == 1, "{printed}");
    assert!(printed.contains(&format!("`umount -l {}`", at.display())), "{printed}");
    assert_lost(&mut umount(&at), "its process died before it left the volume");
    assert!(again().status.success());
    // As umount(8) calls it.
    let called = volume.at("sbin").join("umount.fuse.outrider");
    std::os::unix::fs::symlink(program(), &called).unwrap();
    let unmounted = Command::new(called).arg(&at).args(["-t", "fuse.outrider"]).status().unwrap();
    assert!(unmounted.success());
    await_unmounted(&at);
    server.stop();
    volume.check();
}

#[test]
fn umount_names_processes_in_other_namespaces() {
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let (mut mount, at) = volume.mount("at");
    let mut other = Namespace::new(&volume);
    let mut asked = umount(&at);
    let reported = asked.expect_line("still mounted in the mount namespaces of other processes");
    assert!(reported.contains(&format!("{} (sleep)", other.holder.id())), "{reported}");
    assert_eq!(asked.wait().code(), Some(1));
    other.holder.kill();
    assert!(mount.process.wait().success());
    server.stop();
}

#[test]
fn forced_umount_ignores_open_files() {
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let (mut mount, at) = volume.mount("at");
    let mut used = fs::File::create(at.join("file")).unwrap();
    used.write_all(b"new").unwrap();
    let mut refused = umount(&at);
    refused.expect_line("is in use");
    assert_eq!(refused.wait().code(), Some(1));
    let forced = Command::new(program()).args(["umount", "-f"]).arg(&at).status().unwrap();
    assert!(forced.success() && mount.process.wait().success());
    assert!(used.write_all(b"more").is_err());
    let (mount, at) = volume.mount("at");
    assert_eq!(fs::read(at.join("file")).unwrap(), b"new");
    mount.stop();
    server.stop();
    volume.check();
}

#[test]
fn forced_umount_leaves_the_mount_below() {
    let Some(volume) = Volume::make("64M") else { return };
    if !Command::new("strace").arg("true").output().is_ok_and(|run| run.status.success()) {
        return skip("strace");
    }
    let mut server = volume.serve();
    rustix::mount::mount("below", volume.at("at"), "tmpfs", MountFlags::empty(), None).unwrap();
    fs::write(volume.at("at").join("below"), "").unwrap();
    let (mut mount, at) = volume.mount("at");
    let _used = fs::File::open(&at).unwrap();

    // The first call aborts the connection. In the delay, the daemon detaches what is left.
    let mut strace = Command::new("strace");
    strace.args(["-o/dev/null", "--inject=umount2:delay_exit=2000000:when=1"]);
    let forced = strace.arg(program()).args(["umount", "-f"]).arg(&at).status().unwrap();
    assert!(forced.success() && mount.process.wait().success());

    assert!(at.join("below").exists());
    rustix::mount::unmount(&at, UnmountFlags::DETACH).unwrap();
    server.stop();
}

/// The background process that a mount command has started.
fn background(mount: &Process) -> u32 {
    let children = format!("/proc/{0}/task/{0}/children", mount.id());
    until("it has started one", || {
        fs::read_to_string(&children).unwrap().split_whitespace().next()?.parse().ok()
    })
}

#[test]
fn a_mount_command_that_is_interrupted_leaves_nothing_behind() {
    let Some(volume) = Volume::make("64M") else { return };
    let at = volume.at("at");
    let mut command = Command::new(program());
    command.args(["mount", "-o", "noserver=wait"]).arg(volume.device()).arg(&at);
    let mut mount = Process::start(&mut command);
    let stays = background(&mount);
    // It waits for a server once it has a watchdog.
    let children = format!("/proc/{stays}/task/{stays}/children");
    until("it waits", || (!fs::read_to_string(&children).ok()?.trim().is_empty()).then_some(()));
    mount.signal(Signal::TERM);
    assert!(!mount.wait().success());
    mount.expect_line("interrupted before");
    until("nothing is left", || {
        // It may remain a zombie if no process reaps it.
        let stat = fs::read_to_string(format!("/proc/{stays}/stat")).unwrap_or_default();
        (stat.is_empty() || stat.contains(") Z ")).then_some(())
    });
}

/// Writes and syncs a file, with a signal handler installed.
const SYNCS: &str = r#"
    use IO::Handle;
    $SIG{USR1} = sub { print STDERR "handled\n" };
    open(my $file, ">", $ARGV[0]) or die "open: $!";
    print $file "new";
    $file->flush or die "write: $!";
    print STDERR "syncs\n";
    $file->sync or die "fsync: $!";
    print STDERR "synced\n";
"#;

#[test]
fn only_fatal_signals_abort_requests() {
    let Some(volume) = Volume::make("64M") else { return };
    let (mount, at) = mount_alone(&volume);
    let [mut stays, mut dies] = ["stays", "dies"].map(|name| {
        let mut process =
            Process::start(Command::new("perl").args(["-e", SYNCS]).arg(at.join(name)));
        process.expect_line("syncs");
        // By then it is in fsync(2).
        thread::sleep(Duration::from_millis(100));
        process.signal(Signal::USR1);
        process
    });
    // Longer than the delay before an interrupted request is aborted.
    thread::sleep(Duration::from_millis(1500));
    dies.signal(Signal::TERM);
    assert!(!dies.wait().success());
    let mut server = volume.serve();
    stays.expect_line("synced");
    assert!(stays.wait().success());
    mount.stop();
    server.stop();
    volume.check();
}

#[test]
fn client_limit_is_reported_at_once() {
    let Some(volume) = Volume::make_for("64M", 1) else { return };
    let mut server = volume.serve();
    let (mount, _) = volume.mount("at");
    let at = volume.at("other");
    let mut command = Command::new(program());
    let started = Instant::now();
    let mut other = Process::start(command.arg("mount").arg(volume.device()).arg(&at));
    other.expect_line("client limit is reached");
    assert_eq!(other.wait().code(), Some(1));
    assert!(started.elapsed() < Duration::from_secs(20), "{:?}", started.elapsed());
    // A dead client's record is released, and the new mount waits for that.
    mount.kill();
    volume.mount("other").0.stop();
    server.stop();
}

#[test]
fn device_path_through_the_mount_point_hangs_no_reload_or_restart() {
    let Some(volume) = Volume::make("64M") else { return };
    let _server = volume.serve();
    fs::hard_link(volume.device(), volume.at("at").join("hidden")).unwrap();
    volume.succeeds(&["mount", "at/../volume", "at"]);
    volume.succeeds(&["reload", "at"]);
    volume.succeeds(&["umount", "at"]);

    let (at, mut command) = (volume.at("at"), Command::new(program()));
    let mut mount =
        Mount::start(command.args(["mount", "-f"]).arg(at.join("hidden")).arg(&at), &at);
    volume.fails(&["reload", "at"], "no longer leads to the device");
    mount.crash();
    mount.process.expect_line("hides its device");
    mount.process.expect_line("is not restarted");
}

#[test]
fn restarted_mount_is_followed_if_its_device_path_leads_through_it() {
    // A fork by another test would keep a closed file open, and so the mount busy.
    if !is_alone() {
        return;
    }
    let Some(volume) = Volume::make("64M") else { return };
    let _server = volume.serve();
    let (at, mut command) = (volume.at("at"), Command::new(program()));
    command.args(["mount", "-f"]).arg(at.join("../volume")).arg(&at);
    let mut mount = Mount::start(&mut command, &at);
    mount.crash();
    mount.process.expect_line("starting another");
    fs::write(at.join("file"), "served").unwrap();
    let mut follower = Process::start(&mut command);
    follower.expect_line(", by process");
    volume.succeeds(&["umount", "at"]);
    assert!(follower.wait().success());
}
