//! What an operator does with exports: repeated commands, monitoring, archiving and libvirt's hook.

use super::guest::{Guest, WRITE};
use super::{IOERR, SIZE, Site};
use crate::cli::json::compare;
use crate::process::until;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

const PACKAGING: &str = concat!(tests_dir!(), "/../xtask/packaging");

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Runs a script that has the program in its path. Returns its output.
fn script(site: &Site, text: &str) -> String {
    let command = site.volume.command(&[]);
    let programs = Path::new(command.get_program()).parent().unwrap().display();
    String::from_utf8(site.sh(&format!("PATH='{programs}':$PATH; {text}"))).unwrap()
}

#[test]
fn repeated_add_keeps_a_guest_and_replaces_an_outdated_export() {
    let Some(site) = Site::new() else { return };
    let socket = site.export("one", &["--serial", "a", "--owner", "4711"]);
    let access = || socket.metadata().map(|it| (it.uid(), it.gid(), it.mode() & 0o777)).unwrap();
    assert_eq!(access(), (4711, 0, 0o600));
    let mut guest = Guest::on(&socket);
    guest.run(WRITE, 0, &[1; 4096]).unwrap();
    site.export("one", &["--serial", "a", "--owner", "root:4712"]);
    assert_eq!(access(), (0, 4712, 0o660));
    site.export("two", &["--serial", "a"]);
    site.sh(&format!("truncate -s {} two/new", 2 * SIZE));
    for (args, expected) in [
        ("one/image --serial b", "has other settings, and a virtual machine is connected"),
        ("one/image --serial a --read-only", "has other settings"),
        ("one/new --serial a", "exists already, and exports"),
        ("one/image --serial=", "printable ASCII"),
        ("one/image --serial \u{e9}", "printable ASCII"),
        ("one/image --serial 123456789012345678901", "printable ASCII"),
        ("one/image --owner no-such-user", "has no user"),
        ("one/image --owner root:", "has no group"),
    ] {
        site.volume.fails(&words(&format!("export add {args} one.sock")), expected);
    }
    site.sh("mv two/new two/image");
    site.volume.fails(&words("export add --serial a one/image one.sock"), "at this path before");
    guest.run(WRITE, 0, &[2; 4096]).unwrap();
    drop(guest);
    site.await_state("one", "listening");
    site.export("one", &["--serial", "a"]);
    assert_eq!(site.listed("one")["size"], 2 * SIZE);
    site.export("one", &["--serial", "b"]);
    assert_eq!(site.listed("one")["serial"], "b");
    fs::remove_file(&socket).unwrap();
    Guest::on(&site.export("one", &["--serial", "b"])).run(WRITE, 0, &[3; 4096]).unwrap();
    site.finish();
}

#[test]
fn status_and_metrics_show_requests_that_wait_or_fail() {
    let Some(site) = Site::new() else { return };
    script(&site, "chown 4711 one/image && outrider quota set --user 4711 --bytes 4K one");
    let assert_degraded = |reason| {
        let status = compare(&["status"], &site.two.at, &[]);
        assert!(status["reasons"].to_string().contains(reason), "{status}");
        assert_eq!(site.volume.outrider(&words("status --brief two")).status.code(), Some(1));
    };
    let mut guest = Guest::on(&site.export("two", &["--no-space", "wait"]));
    guest.send(&[(WRITE, 0, vec![1; 16384])]);
    site.await_state("two", "no_space");
    assert_degraded("two.sock waits for space");
    drop(guest);
    site.await_state("two", "listening");
    let mut guest = Guest::on(&site.export("two", &[]));
    assert_eq!(guest.run(WRITE, 0, &[1; 16384]), IOERR);
    assert_degraded("(1 so far): a quota is exceeded");
    assert!(script(&site, "outrider export list two").contains("last error: a quota is exceeded"));
    guest.run(super::READ, 0, &[0; 512]).unwrap();
    let metrics = script(&site, "outrider metrics two | grep ^outrider_mount_export_seconds_count");
    let reads = metrics.lines().find(|line| line.contains(r#"two.sock",operation="read""#));
    assert!(reads.is_some_and(|line| line.ends_with(" 1")), "{metrics}");
    site.finish();
}

#[test]
fn file_that_another_host_exports_or_locks_is_not_released() {
    let Some(site) = Site::new() else { return };
    site.sh("echo data | dd of=one/image conv=notrunc,fsync");
    let version = compare(&["seal"], &site.path("two/image"), &[])["data_version"].to_string();
    let release = format!("outrider release -V {version} two/image");
    let refusal = script(&site, &format!("! flock -s one/image {release} 2>&1"));
    assert!(refusal.contains("locked or exported"), "{refusal}");
    let await_locks = |count: u64| {
        let held = format!("outrider counters one | grep -cE '^file_locks.held +{count}$' || true");
        until("the locks have changed", || (script(&site, &held) == "1\n").then_some(()));
    };
    await_locks(0);
    site.export("one", &[]);
    await_locks(1);
    site.volume.fails(&words(&release)[1..], "locked or exported");
    let offline = || script(&site, "outrider stat -s offline_blocks two/image");
    assert_eq!(offline(), "0\n");
    script(&site, &format!("outrider export remove one.sock && {release}"));
    assert_ne!(offline(), "0\n");
    site.finish();
}

/// Calls the hook for a domain with the export `web`. Returns its output.
fn hook(site: &Site, operation: &str) -> String {
    let call = format!(
        "export OUTRIDER_EXPORT_SETTINGS=. OUTRIDER_EXPORT_SOCKETS=run
        printf \"  <source type='unix' path='%s'/>\\n\" other/db.sock run/web.sock |
            sh '{PACKAGING}/outrider-libvirt-hook' web {operation} - 2>&1 || echo failed"
    );
    script(site, &call)
}

#[test]
fn libvirt_hook_adds_and_removes_the_exports_of_a_domain() {
    let Some(site) = Site::new() else { return };
    let hook = |operation| hook(&site, operation);
    assert!(hook("prepare begin").ends_with("set IMAGE in ./web.conf\nfailed\n"));
    fs::write(site.path("web.conf"), "IMAGE=\"one/image\"\nOPTIONS=--serial web\n").unwrap();
    // libvirt would take output of the first two as a new definition of the domain.
    for operation in ["migrate begin", "restore begin", "prepare begin", "prepare begin"] {
        assert_eq!(hook(operation), "");
    }
    assert_eq!(site.listed("one")["serial"], "web");
    assert_eq!([hook("release end"), hook("release end")], ["", ""]);
    assert!(site.listed("one").is_null());
    site.finish();
}

#[test]
fn libvirt_hook_reads_settings_as_systemd_does() {
    let Some(site) = Site::new() else { return };
    site.sh("mv one/image 'one/my image'");
    for (line, serial) in [
        (r#"OPTIONS=--serial "web""#, "web"),
        ("OPTIONS=--serial='web  1'", "web  1"),
        (r#"OPTIONS="--serial \"it's\"""#, "it's"),
        (r#"OPTIONS='--serial "a b"c'"#, "a bc"),
        (r"OPTIONS=--serial a\\ b\c", "a bc"),
        ("OPTIONS=--serial \\\n  continued", "continued"),
        ("OPTIONS='--serial\nIMAGE=a'", "IMAGE=a"),
        ("OPTIONS=--bad\n OPTIONS = --serial last \r\n# OPTIONS='--bad", "last"),
        ("OPTIONS=--serial $HOME;`id`*", "$HOME;`id`*"),
    ] {
        fs::write(site.path("web.conf"), format!("IMAGE=one/my\\ image \n{line}")).unwrap();
        assert_eq!(hook(&site, "prepare begin"), "", "{line}");
        assert_eq!(site.listed("one")["serial"], serial);
        assert_eq!(hook(&site, "release end"), "");
    }
    site.finish();
}
