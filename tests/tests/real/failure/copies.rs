//! A volume and its block-level copy on one host, with the same key, identity and server address.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::loop_device::LoopDevice;
use crate::process::{Process, program};
use crate::volume::Volume;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

const REFUSED: &str = "serves this volume on another device";

fn mount(device: &Path, at: &Path) -> Process {
    Process::start(Command::new(program()).args(["mount", "-f"]).arg(device).arg(at))
}

fn write(path: PathBuf, text: &str) {
    let mut file = File::create(path).unwrap();
    file.write_all(text.as_bytes()).unwrap();
    file.sync_all().unwrap();
}

#[test]
fn a_copy_is_not_served_by_the_server_of_its_original() {
    let Some(volume) = Volume::make("64M") else { return };
    let at_rest = volume.copy("at rest");
    let mut server = volume.serve();
    let (used, dir) = volume.mount("used");
    write(dir.join("file"), "original");
    let in_use = volume.copy("in use");
    for copy in [in_use, at_rest] {
        let mut refused = mount(&copy, &volume.at("copy"));
        let printed = refused.lines_until(REFUSED);
        assert_eq!(printed.len(), 1, "{printed:?}");
        assert!(!refused.wait().success());
        fs::remove_file(copy).unwrap();
    }
    assert_eq!(volume.leader()["clients"], 1);
    assert_eq!(fs::read_to_string(dir.join("file")).unwrap(), "original");
    used.stop();
    server.stop();
    volume.check();
}

#[test]
fn mounts_of_the_original_ignore_the_server_of_a_copy() {
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    // Without a journal, each sync needs a server.
    let (used, dir) = volume.mount_with("used", "nojournal");
    write(dir.join("file"), "original");
    let copy = volume.copy("device");
    server.kill();
    // The copy's server takes the same address and slot, like a restarted server of the original.
    let mut other =
        Process::start(Command::new(program()).args(["server", "--slot", "0"]).arg(&copy));
    other.expect_line("listens at");
    // A separate process: a child forked while this one is blocked on the mount would block too.
    let mut writer = Command::new("sh");
    writer.args(["-c", "echo original >late && sync late"]).current_dir(&dir);
    let mut writer = Process::start(&mut writer);
    // The copy's server would wait for the client that is recorded in the copy.
    let fenced = Command::new(program()).arg("fenced").arg(&copy).arg("1").status().unwrap();
    assert!(fenced.success());
    let at = volume.at("copy");
    let mut copied = mount(&copy, &at);
    copied.expect_line("is mounted at");
    assert_eq!(fs::read_to_string(at.join("file")).unwrap(), "original");
    write(at.join("file"), "copy");
    assert!(!at.join("late").exists());
    copied.stop();
    assert!(writer.is_running(), "the sync completed without its server");
    other.kill();
    let mut server = volume.serve();
    assert!(writer.wait().success());
    assert_eq!(fs::read_to_string(dir.join("file")).unwrap(), "original");
    used.stop();
    server.stop();
    volume.check();
}

/// The copy's mount waits for a server, and the first to start is the original's.
#[test]
fn a_copy_that_is_mounted_before_its_original_is_refused_on_this_host_and_on_another() {
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let copies = [volume.copy("here"), volume.copy("there")];
    server.stop();
    let before = copies.each_ref().map(|copy| fs::read(copy).unwrap());
    let Some(device) = LoopDevice::over(&copies[1]) else { return };
    let early = [mount(&copies[0], &volume.at("one")), mount(&device.0, &volume.at("two"))];
    let mut server = volume.serve();
    for mut refused in early {
        refused.expect_line(REFUSED);
        assert!(!refused.wait().success());
    }
    assert_eq!(volume.leader()["clients"], 0);
    let (used, dir) = volume.mount("used");
    write(dir.join("file"), "original");
    used.stop();
    server.stop();
    volume.check();
    assert!(copies.map(|copy| fs::read(copy).unwrap()) == before, "a copy was written to");
}
