//! The proof that no other node uses a volume, before `repair`, `tune` or `salvage` relies on it.
//!
//! Needs root and /dev/fuse.

use crate::loop_device::LoopDevice;
use crate::namespace::unshared;
use crate::process::{Process, program, until, unused_port};
use crate::volume::{Mount, Volume};
use rustix::process::Signal;
use std::fs;
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;

fn outrider(args: &[&str], device: &Path) -> Command {
    let mut command = Command::new(program());
    command.args(args).arg(device);
    command
}

/// A command on a machine with this one's machine id, which has its own locks and this hardware id.
/// With `is_other_boot` it has another boot id, as a clone has, or this host after a reboot.
fn on_machine(hardware: Option<&str>, is_other_boot: bool, args: &[&str], at: &Path) -> Command {
    let script = r#"mount -t tmpfs none /run && mount -t tmpfs none /sys/class || exit
        [ -z "$HARDWARE" ] || { mkdir -p /sys/class/dmi/id && cd /sys/class/dmi/id &&
            echo $HARDWARE > product_uuid; } || exit
        cat /proc/sys/kernel/random/uuid > /run/boot
        ! $IS_OTHER_BOOT || mount --bind /run/boot /proc/sys/kernel/random/boot_id || exit
        exec "$0" "$@""#;
    let mut unshare = unshared("unshare");
    unshare.args(is_other_boot.then_some("--net")).args(["sh", "-c", script]);
    unshare.env("HARDWARE", hardware.unwrap_or("")).env("IS_OTHER_BOOT", is_other_boot.to_string());
    unshare.arg(program()).args(args).arg(at);
    unshare
}

/// Asserts the exit code and a part of the output, and returns that.
#[track_caller]
fn expect(mut command: Command, code: i32, part: &str) -> String {
    let output = command.output().unwrap();
    let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(output.status.code() == Some(code) && printed.contains(part), "{printed}");
    printed
}

fn start(command: &mut Command, ready: &str) -> Process {
    let mut process = Process::start(command);
    process.expect_line(ready);
    process
}

/// Two paths to the storage of a volume.
fn paths(volume: &Volume) -> Option<(LoopDevice, LoopDevice)> {
    let path = || LoopDevice::with(&volume.device(), &["--direct-io=on"]);
    path().zip(path())
}

/// Runs a server and a mount on `one`, and kills them one by one while another boot tries `other`.
fn crash_beside_another_boot(hardware: Option<&str>, then: impl FnOnce(&Volume, &Path)) {
    let Some(volume) = Volume::make("64M") else { return };
    let Some((one, other)) = paths(&volume) else { return };
    let here = |args: &[&str], at: &Path| on_machine(hardware, false, args, at);
    let mut server = start(&mut here(&["server", "--slot", "0"], &one.0), "listens at");
    let at = volume.at("at");
    let mut mount =
        start(&mut here(&["mount", "-f", "-o", "nowatchdog", one.name()], &at), "is mounted");
    for (args, code) in [(&["repair"][..], 8), (&["tune", "-L", "new", "--fenced", "any"], 1)] {
        expect(on_machine(hardware, true, args, &other.0), code, "is running");
    }
    server.kill();
    mount.kill();
    then(&volume, &other.0);
}

#[test]
fn nodes_of_another_boot_may_run_on_a_clone() {
    crash_beside_another_boot(None, |volume, device| {
        let clone = |args: &[&str]| on_machine(None, true, args, device);
        expect(clone(&["tune", "-L", "new"]), 1, "clone of this host");
        let printed = expect(clone(&["repair"]), 8, "clone of this host");
        let (_, id) = printed.trim_end().split_once("confirm with --fenced ").unwrap();
        expect(clone(&["repair", "--fenced", id]), 8, "has not left the volume");
        expect(clone(&["repair", "--fenced", "any"]), 0, "is clean");
        expect(on_machine(None, false, &["repair"], device), 0, "is clean");
        expect(on_machine(None, true, &["repair"], &volume.device()), 0, "is clean");
    });
}

#[test]
fn nodes_of_another_boot_with_this_hardware_id_are_gone() {
    let hardware = Some("12345678-1234-1234-1234-123456789abc");
    crash_beside_another_boot(hardware, |_, device| {
        expect(on_machine(hardware, true, &["repair"], device), 0, "is clean");
    });
}

#[test]
fn copy_is_changed_beside_its_original_and_another_path_is_not() {
    let (Some(volume), Some(copy)) = (Volume::make("64M"), Volume::empty()) else { return };
    let Some((one, other)) = paths(&volume) else { return };
    let mut serve = outrider(&["server", "--slot", "0", "--no-watchdog"], &one.0);
    let mut server = start(&mut serve, "listens at");
    let at = volume.at("at");
    let process = start(&mut outrider(&["mount", "-f", one.name()], &at), "is mounted");
    let mount = Mount { process, at: at.clone() };
    fs::write(at.join("file"), "kept").unwrap();
    let mut backup = outrider(&["freeze"], &at);
    backup.args(["--", "cp", one.name()]).arg(copy.device());
    expect(backup, 0, "");

    let voter = format!("0,127.0.0.1,{}", unused_port());
    let (tune, repair) = (["tune", "-Q", &voter, "--fenced", "any"], ["repair", "--fenced", "any"]);
    for path in [&other.0, &volume.device()] {
        expect(outrider(&tune, path), 1, "in use on this host");
        expect(outrider(&repair, path), 8, "in use on this host");
        expect(outrider(&["server", "--slot", "0"], path), 1, "in use on this host");
    }
    // This path reads through the page cache of `other`, in which the blocks never change.
    let cached = LoopDevice::over(&other.0).unwrap();
    expect(outrider(&tune, &cached.0), 1, "in use on this host");
    drop(cached);
    expect(outrider(&repair, &copy.device()), 0, "is clean");
    expect(outrider(&tune, &copy.device()), 0, "configuration");
    copy.serve().stop();
    assert_eq!(fs::read(at.join("file")).unwrap(), b"kept");
    mount.stop();

    // A paused server leaves the blocks as unchanged as those of a copy.
    server.signal(Signal::STOP);
    expect(outrider(&tune, &other.0), 1, "in use on this host");
    server.kill();
    volume.check();
}

/// Salvage prints its report between the plan and the mount, and a full socket stops it there.
#[test]
fn salvage_notices_a_use_of_the_volume_during_its_plan() {
    let Some(volume) = Volume::make("64M") else { return };
    let Some((one, other)) = paths(&volume) else { return };
    let serve = || start(&mut outrider(&["server", "--slot", "0"], &other.0), "listens at").stop();
    let tune = || drop(expect(outrider(&["tune", "-L", "new"], &other.0), 0, ""));
    for (change, part) in [(&serve as &dyn Fn(), "server has started"), (&tune, "has changed")] {
        let (mut reader, mut full) = UnixStream::pair().unwrap();
        full.set_nonblocking(true).unwrap();
        while full.write(&[0; 4096]).is_ok() {}
        full.set_nonblocking(false).unwrap();
        let at = volume.at("at");
        let process = Process::start(
            outrider(&["salvage", "-f", one.name()], &at).stdout(OwnedFd::from(full)),
        );
        let mut salvage = Mount { process, at };
        let holder = format!(" {} ", salvage.process.id());
        until("salvage holds the device", || {
            let locks = fs::read_to_string("/proc/locks").unwrap();
            locks.lines().any(|lock| lock.contains("FLOCK") && lock.contains(&holder)).then_some(())
        });
        change();
        std::thread::spawn(move || io::copy(&mut reader, &mut io::sink()));
        salvage.process.expect_line(part);
        assert_eq!(salvage.process.wait().code(), Some(1));
    }
}

#[test]
fn forced_mkfs_sees_the_server_of_a_volume_that_is_larger_than_the_device() {
    let Some(volume) = Volume::make("128M") else { return };
    let options = ["--direct-io=on", "--sizelimit=64M"];
    let Some(short) = LoopDevice::with(&volume.device(), &options) else { return };
    let mut server = volume.serve();
    expect(outrider(&["mkfs", "-f"], &short.0), 1, "holds a volume in use");
    server.stop();
    volume.check();
    expect(outrider(&["mkfs", "-f"], &short.0), 0, "64 MiB");
}
