//! Exclusive open of the block device. It excludes other programs on the host, and the commands
//! that need the device alone.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::loop_device::LoopDevice;
use crate::process::{Process, is_alone, program, until, unused_port};
use crate::volume::{Mount, Volume};
use rustix::fs::OFlags;
use rustix::process::Signal;
use std::fs::OpenOptions;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::{Command, Output};
use std::thread;
use std::time::Duration;

/// A volume on a loop device, and its directory.
pub(crate) fn made() -> Option<(LoopDevice, Volume)> {
    let volume = Volume::empty()?;
    std::fs::File::create(volume.device()).unwrap().set_len(64 << 20).unwrap();
    let device = LoopDevice::over(&volume.device())?;
    let [first, second] = [0, 1].map(|slot| format!("{slot},127.0.0.1,{}", unused_port()));
    let made = outrider(&["mkfs", "-Q", &first, "-Q", &second, device.name()]);
    assert!(made.status.success(), "{made:?}");
    Some((device, volume))
}

fn outrider(args: &[&str]) -> Output {
    Command::new(program()).args(args).output().unwrap()
}

pub(crate) fn serve(device: &LoopDevice) -> Process {
    let mut server = Command::new(program());
    let mut server = Process::start(server.args(["server", "--slot", "0"]).arg(&device.0));
    server.expect_line("listens at");
    server
}

pub(crate) fn mount(device: &LoopDevice, volume: &Volume, name: &str) -> Mount {
    let at = volume.at(name);
    let mut mount = Command::new(program());
    let process = Process::start(mount.args(["mount", "-f"]).arg(&device.0).arg(&at));
    let mut mount = Mount { process, at };
    mount.process.expect_line("is mounted at");
    mount
}

/// Whether an exclusive open succeeds, as mkfs and mount programs need.
pub(crate) fn is_free(device: &Path) -> bool {
    let flags = OFlags::EXCL.bits().cast_signed();
    OpenOptions::new().read(true).custom_flags(flags).open(device).is_ok()
}

#[test]
fn device_is_held_from_first_user_to_last() {
    // A fork by another test would keep the exclusive open of `is_free`.
    if !is_alone() {
        return;
    }
    let Some((device, volume)) = made() else { return };
    assert!(is_free(&device.0));
    let server = serve(&device);
    assert!(!is_free(&device.0));
    let [first, second] = ["first", "second"].map(|name| mount(&device, &volume, name));
    // The first holder is killed first.
    let mut server = server;
    server.kill();
    assert!(!is_free(&device.0));
    let mut server = serve(&device);
    first.kill();
    assert!(!is_free(&device.0));
    let third = mount(&device, &volume, "third");
    second.stop();
    third.stop();
    assert!(!is_free(&device.0));
    server.stop();
    until("the device is free", || is_free(&device.0).then_some(()));
}

#[test]
fn exclusive_commands_name_the_holder_and_readers_succeed() {
    let Some((device, _volume)) = made() else { return };
    let mut server = serve(&device);
    let user = format!("is in use by outrider server (process {})", server.id());
    for args in [&["mkfs", "-ff"][..], &["tune", "-L", "x"]] {
        let refused = outrider(&[args, &[device.name()]].concat());
        let printed = String::from_utf8(refused.stderr).unwrap();
        assert!(!refused.status.success() && printed.contains(&user), "{args:?}: {printed}");
        assert_eq!(printed.lines().count(), 1, "{printed}");
    }
    for command in ["status", "check", "print", "df"] {
        let done = outrider(&[command, device.name()]);
        assert!(done.status.success(), "{command}: {done:?}");
    }
    server.stop();
}

#[test]
fn server_in_another_namespace_runs_with_a_warning() {
    let Some((device, _volume)) = made() else { return };
    let mut server = serve(&device);
    let mut apart = Command::new("unshare");
    apart.arg("--net").arg(program()).args(["server", "--slot", "1"]).arg(&device.0);
    let mut apart = Process::start(&mut apart);
    apart.expect_line("not by this process");
    apart.expect_line("memory");
    apart.stop();
    server.stop();
}

#[test]
fn a_server_is_refused_where_another_program_has_the_device() {
    // A fork by another test would hold the device too.
    if !is_alone() {
        return;
    }
    let Some((device, _volume)) = made() else { return };
    let flags = OFlags::EXCL.bits().cast_signed();
    let taken = OpenOptions::new().read(true).custom_flags(flags).open(&device.0).unwrap();
    // The search for the holder meets an open file below /dev/shm whose file system is hung.
    let other = Volume::make("64M").unwrap();
    let _server = other.serve();
    let (mount, at) = other.mount_with("at", "nocache");
    let mut shell = Command::new("sh");
    shell.args(["-c", ": >file; exec <file; echo open >&2; exec sleep 600"]).current_dir(at);
    let mut reader = Process::start(&mut shell);
    reader.expect_line("open");
    mount.process.signal(Signal::STOP);
    thread::sleep(Duration::from_millis(50));
    let mut server = Command::new(program());
    let mut refused = Process::start(server.args(["server", "--slot", "0", device.name()]));
    refused.expect_line(&format!("(process {}); stop what uses it first", std::process::id()));
    assert_eq!(refused.wait().code(), Some(1));
    let status = std::fs::read_to_string(format!("/proc/{}/stat", mount.process.id())).unwrap();
    assert!(status.contains(") T "), "the search blocked until the watchdog killed the mount");
    mount.kill();
    drop(taken);
    serve(&device).stop();
}
