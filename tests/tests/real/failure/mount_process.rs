//! The process of a mount: how it is asked to end, what it loses then, and who is told.
//!
//! Needs user 0 and /dev/fuse, and says so where they are lacking.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use crate::namespace::Namespace;
use crate::process::{Process, program, until};
use crate::volume::{Mount, Volume};
use rustix::process::Signal;
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::thread;
use std::time::{Duration, Instant};

/// Signals that are further apart are more than one request.
const APART: Duration = Duration::from_millis(1100);

/// A mount with a change that only it knows of, because there is no server any more.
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

/// What an unmount says that has lost something.
fn assert_lost(umount: &mut Process, says: &str) {
    umount.hear(says);
    assert_eq!(umount.end().code(), Some(1));
}

#[test]
fn one_request_to_end_loses_nothing_that_still_leaves() {
    let Some(volume) = Volume::make("64M") else { return };
    let (mut mount, at) = mount_alone(&volume);
    // umount(8) calls statfs first, which needs no server. umount(2) returns at the sync timeout.
    assert!(Command::new("umount").arg("-i").arg(&at).status().unwrap().success());
    // As when a session ends.
    mount.process.signal(Signal::TERM);
    thread::sleep(Duration::from_millis(100));
    mount.process.signal(Signal::HUP);
    thread::sleep(APART);
    let mut server = volume.serve();
    assert!(mount.process.end().success());
    let (mount, at) = volume.mount("at");
    assert_eq!(fs::read(at.join("file")).unwrap(), b"new");
    mount.stop();
    server.stop();
    volume.check();
}

#[test]
fn who_unmounts_is_told_what_was_lost() {
    let Some(volume) = Volume::make("64M") else { return };
    let (mut mount, at) = mount_alone(&volume);
    let mut asked = umount(&at);
    await_unmounted(&at);
    mount.process.signal(Signal::TERM);
    thread::sleep(APART);
    mount.process.signal(Signal::TERM);
    assert_lost(&mut asked, "ended before all was durable");
    assert_eq!(mount.process.end().code(), Some(1));

    let (mount, at) = mount_alone(&volume);
    let mut asked = umount(&at);
    await_unmounted(&at);
    mount.kill();
    assert_lost(&mut asked, "its process died before it had left the volume");
}

#[test]
fn who_unmounts_what_the_servers_have_given_up_is_told() {
    let Some(volume) = Volume::of_voters("64M", 1, 11_000) else { return };
    // Stopped for longer than others wait for it, with nobody there who would kill it.
    let mut server = volume.serve();
    let (mut mount, at) = volume.mount_with("at", "nowitness");
    mount.process.signal(Signal::STOP);
    server.hear("is evicted");
    mount.process.signal(Signal::CONT);
    mount.process.hear("have given this mount up");
    assert_lost(&mut umount(&at), "have given this mount up: what was not durable is lost");
    assert_eq!(mount.process.end().code(), Some(1));
    server.stop();
}

#[test]
fn a_dead_mount_is_told_of_and_can_be_taken_away() {
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let (mut mount, at) = volume.mount("at");
    mount.process.kill();
    let again = || -> Output {
        Command::new(program()).arg("mount").arg(volume.device()).arg(&at).output().unwrap()
    };
    let refused = again();
    let said = String::from_utf8(refused.stderr).unwrap();
    assert!(!refused.status.success() && said.lines().count() == 1, "{said}");
    assert!(said.contains(&format!("`umount -l {}`", at.display())), "{said}");
    assert_lost(&mut umount(&at), "its process died before it had left the volume");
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
fn who_unmounts_is_told_who_else_has_the_mount() {
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let (mut mount, at) = volume.mount("at");
    let mut other = Namespace::new(&volume);
    let mut asked = umount(&at);
    let told = asked.hear("still mounted in the mount namespaces of other processes");
    assert!(told.contains(&format!("{} (perl)", other.holder.id())), "{told}");
    assert_eq!(asked.end().code(), Some(1));
    other.holder.kill();
    assert!(mount.process.end().success());
    server.stop();
}

#[test]
fn who_unmounts_by_force_waits_for_nobody_who_uses_it() {
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let (mut mount, at) = volume.mount("at");
    let mut used = fs::File::create(at.join("file")).unwrap();
    used.write_all(b"new").unwrap();
    let mut refused = umount(&at);
    refused.hear("is in use");
    assert_eq!(refused.end().code(), Some(1));
    let forced = Command::new(program()).args(["umount", "-f"]).arg(&at).status().unwrap();
    assert!(forced.success() && mount.process.end().success());
    assert!(used.write_all(b"more").is_err());
    let (mount, at) = volume.mount("at");
    assert_eq!(fs::read(at.join("file")).unwrap(), b"new");
    mount.stop();
    server.stop();
    volume.check();
}

/// The process in the background that a mount command has started.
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
    // It waits for a server once it has a witness.
    let children = format!("/proc/{stays}/task/{stays}/children");
    until("it waits", || (!fs::read_to_string(&children).ok()?.trim().is_empty()).then_some(()));
    mount.signal(Signal::TERM);
    assert!(!mount.end().success());
    mount.hear("asked to end before");
    until("nothing is left", || {
        // Its status may be for nobody.
        let stat = fs::read_to_string(format!("/proc/{stays}/stat")).unwrap_or_default();
        (stat.is_empty() || stat.contains(") Z ")).then_some(())
    });
}

/// Writes a file and has it made durable. A signal is handled meanwhile.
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
fn a_signal_that_is_handled_ends_no_request_and_one_that_kills_does() {
    let Some(volume) = Volume::make("64M") else { return };
    let (mount, at) = mount_alone(&volume);
    let [mut stays, mut dies] = ["stays", "dies"].map(|name| {
        let mut process =
            Process::start(Command::new("perl").args(["-e", SYNCS]).arg(at.join(name)));
        process.hear("syncs");
        // It has asked the kernel by then.
        thread::sleep(Duration::from_millis(100));
        process.signal(Signal::USR1);
        process
    });
    // Longer than a request goes on that is given up.
    thread::sleep(Duration::from_millis(1500));
    dies.signal(Signal::TERM);
    assert!(!dies.end().success());
    let mut server = volume.serve();
    stays.hear("synced");
    assert!(stays.end().success());
    mount.stop();
    server.stop();
    volume.check();
}

#[test]
fn one_mount_too_many_is_told_so_at_once() {
    let Some(volume) = Volume::make_for("64M", 1) else { return };
    let mut server = volume.serve();
    let (mount, _) = volume.mount("at");
    let at = volume.at("other");
    let mut command = Command::new(program());
    let started = Instant::now();
    let mut other = Process::start(command.arg("mount").arg(volume.device()).arg(&at));
    other.hear("no room for one more mount");
    assert_eq!(other.end().code(), Some(1));
    assert!(started.elapsed() < Duration::from_secs(20), "{:?}", started.elapsed());
    // Whose process is gone makes room, which is waited for.
    mount.kill();
    volume.mount("other").0.stop();
    server.stop();
}
