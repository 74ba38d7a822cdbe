//! Debug logs of real mounts and servers, and `outrider log-level`.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::process::{Process, copy_program, program};
use crate::volume::Volume;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

fn log_level(path: &Path, filter: &[&str]) -> String {
    let output = Command::new(program()).arg("log-level").arg(path).args(filter).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn filter_of_a_running_mount_can_be_changed_to_show_a_revocation() {
    let Some(volume) = Volume::make("128M") else { return };
    let mut server = volume.serve();
    let (mut writer, here) = volume.mount("one");
    let (mut reader, there) = volume.mount_with("two", "log=request=debug");
    let shown = log_level(&here.join("any/path"), &["lock=debug"]);
    assert!(shown.lines().count() == 1 && shown.ends_with(": notice,lock=debug\n"), "{shown}");
    fs::write(here.join("file"), "data").unwrap();
    assert_eq!(fs::read(there.join("file")).unwrap(), b"data");

    let lines = writer.process.lines_until("DEBUG lock: release sent: lock=inodes:0 ");
    assert!(
        lines.iter().any(|line| line.contains("revoke received: lock=inodes:0 ")),
        "{lines:#?}"
    );
    assert!(lines.iter().all(|line| !line.contains("DEBUG request")), "{lines:#?}");
    reader.process.expect_line("DEBUG request: request waiting for lock");
    assert!(server.take_lines().iter().all(|line| !line.contains("DEBUG")));

    let shown = log_level(&volume.device(), &["warning"]);
    assert_eq!(shown.lines().filter(|line| line.ends_with(": warning")).count(), 3, "{shown}");
    writer.stop();
    reader.stop();
    server.stop();
}

#[test]
fn option_overrides_the_environment_and_other_users_cannot_change_the_filter() {
    let Some(volume) = Volume::make("64M") else { return };
    let mut command = Command::new(program());
    command.args(["server", "--slot", "0", "--log-level", "net=info"]).arg(volume.device());
    let mut server = Process::start(command.env("OUTRIDER_LOG", "election=debug,net=trace"));
    server.expect_line("DEBUG election: role: role=leader term=1.0");

    // The other user can run the program and see the volume, but does not own the server.
    let dir = tempfile::tempdir().unwrap();
    let copy = dir.path().join("outrider");
    copy_program(program(), &copy);
    for dir in [dir.path(), volume.device().parent().unwrap()] {
        fs::set_permissions(dir, fs::Permissions::from_mode(0o755)).unwrap();
    }
    let mut other = Command::new(copy);
    other.uid(65_534).gid(65_534).arg("log-level").arg(volume.device()).arg("trace");
    let output = other.output().unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("found no mount or server"));

    let shown = log_level(&volume.device(), &[]);
    assert!(shown.ends_with(": notice,election=debug,net=info\n"), "{shown}");
    server.stop();
}
