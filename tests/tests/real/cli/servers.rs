//! `outrider servers`, `outrider server --address`, and host names. No test causes a DNS query: the
//! program answers `localhost` and names under `invalid` itself.
//!
//! Needs root and /dev/fuse.
#![allow(clippy::unwrap_used, reason = "tests")]

use super::online::{Stop, assert_filled, assert_second_reader_agrees, fill, json, outrider};
use crate::needs::Need;
use crate::process::{Process, program, until, unused_port};
use crate::volume::Volume;
use std::fs;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

/// A volume with these slots, each at `host`.
fn make(host: &str, slots: u8) -> Option<Volume> {
    let volume = Volume::empty()?;
    let voters: Vec<_> =
        (0..slots).map(|slot| format!("-Q{slot},{host},{}", unused_port())).collect();
    let mut args = vec!["mkfs", "-s", "64M", "--lease-ms", "2000", "PATH"];
    args.extend(voters.iter().map(String::as_str));
    outrider(&volume.device(), &args, 0);
    Some(volume)
}

fn serve(volume: &Volume, slot: u8, options: &[&str]) -> Process {
    let mut command = Command::new(program());
    command.args(["server", "--no-watchdog", "--slot", &slot.to_string()]).args(options);
    Process::start(command.arg(volume.device()))
}

fn new_address() -> String {
    format!("localhost:{}", unused_port())
}

/// One field of each listed server.
fn listed(volume: &Volume, field: &str) -> Vec<String> {
    let list = json(&volume.device(), &["servers", "list", "--json", "PATH"]);
    let servers = list["servers"].as_array().unwrap().iter();
    servers.map(|server| server[field].to_string().trim_matches('"').to_owned()).collect()
}

#[test]
fn all_servers_are_replaced_under_load() {
    if !Need::Python.is_met() {
        return;
    }
    let Some(volume) = make("127.0.0.1", 3) else { return };
    let mut servers = [0, 1, 2].map(|slot| serve(&volume, slot, &[]));
    let ((one, here), (two, there)) = (volume.mount("one"), volume.mount("two"));
    fill(&here.join("kept"), 2);
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = Stop(&is_done);
        // Each round moves locks between the mounts, so it needs a leader.
        scope.spawn(|| {
            for round in (0..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                fs::write(here.join("shared"), format!("{round}")).unwrap();
                assert_eq!(fs::read_to_string(there.join("shared")).unwrap(), format!("{round}"));
                std::thread::sleep(std::time::Duration::from_millis(20));
            }
        });
        for (old, server) in (0..).zip(&mut servers) {
            let option = if old == 0 { "--listen" } else { "--address" };
            let address = new_address()
                .replace("localhost", if old == 0 { "127.0.0.1" } else { "localhost" });
            let mut new = serve(&volume, old + 3, &[option, &address]);
            new.expect_line("outrider servers add");
            let added = json(&here, &["servers", "add", "--json", &(old + 3).to_string(), "PATH"]);
            assert_eq!(added["changed"], true);
            new.expect_line("is now one of the volume's servers");
            if old == 1 {
                server.kill();
            } else {
                server.stop();
            }
            outrider(&there, &["servers", "remove", &old.to_string(), "PATH"], 0);
            *server = new;
        }
    });
    assert_eq!(listed(&volume, "slot"), ["3", "4", "5"]);
    let status = json(&here, &["status", "--json", "PATH"]);
    assert_eq!(status["slots_running"], serde_json::json!([3, 4, 5]));
    assert!(!outrider(&here, &["status", "PATH"], 0).contains("slot 0"));
    one.stop();
    two.stop();
    servers.iter_mut().for_each(Process::stop);
    volume.check();
    assert_second_reader_agrees(&volume, 64 << 20);
    // Offline changes keep the servers, and need no address.
    let endpoints = listed(&volume, "endpoint");
    outrider(&volume.device(), &["tune", "-L", "moved", "PATH"], 0);
    assert_eq!(listed(&volume, "endpoint"), endpoints);
    assert_eq!(listed(&volume, "host_name"), ["null", "localhost", "localhost"]);
    let mut server = serve(&volume, 4, &[]);
    let (mount, at) = volume.mount("one");
    assert_filled(&at.join("kept"), 2);
    mount.stop();
    server.stop();
}

#[test]
fn only_server_moves_under_a_mount_and_repair_keeps_its_address() {
    let Some(volume) = make("localhost", 1) else { return };
    assert_eq!([listed(&volume, "state"), listed(&volume, "host_name")], [["new"], ["localhost"]]);
    let mut server = serve(&volume, 0, &[]);
    let (mount, at) = volume.mount("one");
    server.stop();
    let address = format!("127.0.0.1:{}", unused_port());
    let mut server = serve(&volume, 0, &["--address", &address]);
    fill(&at.join("moved"), 1);
    let mut new = serve(&volume, 6, &["--address", &new_address()]);
    until("it waits", || (listed(&volume, "state") == ["leader", "waiting"]).then_some(()));
    outrider(&at, &["servers", "add", "6", "PATH"], 0);
    mount.stop();
    new.stop();
    server.stop();
    let endpoints = listed(&volume, "endpoint");
    assert_eq!(endpoints[0], address);
    let spare = fs::File::options().write(true).open(volume.device()).unwrap();
    std::os::unix::fs::FileExt::write_all_at(&spare, b"bad", 16 * 4096 + 1000).unwrap();
    let repair = Command::new(program()).args(["repair"]).arg(volume.device()).output();
    volume.check();
    assert_eq!(listed(&volume, "endpoint"), endpoints, "{repair:?}");
    // The super block overrides a published address.
    let port = unused_port();
    outrider(&volume.device(), &["tune", "-Q", &format!("0,localhost,{port}"), "PATH"], 0);
    let list = outrider(&volume.device(), &["servers", "list", "PATH"], 0);
    assert!(list.lines().count() == 2 && list.contains(&format!("localhost:{port} (127.0.0.1)")));
    volume.check();
}

#[test]
fn impossible_changes_get_one_line() {
    let Some(volume) = make("127.0.0.1", 1) else { return };
    let refused = |args: &[&str], status, what: &str| {
        let line = outrider(&volume.device(), args, status);
        assert!(line.starts_with("outrider: ") && line.contains(what), "{args:?}: {line}");
    };
    let start = |slot, address| ["server", "--slot", slot, "--address", address, "PATH"];
    let address = new_address();
    refused(&["tune", "-Q", "0,a.invalid,7", "PATH"], 1, "cannot resolve a.invalid");
    let mut server = serve(&volume, 0, &[]);
    let taken = &listed(&volume, "endpoint")[0];
    refused(&start("1", taken), 1, "slot 0 of");
    refused(&start("1", "a.invalid:7"), 1, "cannot resolve a.invalid");
    refused(&["server", "--slot", "1", "PATH"], 1, "has no server in slot 1");
    refused(&["servers", "remove", "0", "PATH"], 1, "is the last server");
    refused(&["servers", "add", "1", "PATH"], 1, "no server is running in slot 1");
    let mut new = serve(&volume, 1, &["--address", &address]);
    new.expect_line("outrider servers add");
    for (action, slot, what) in
        [("add", "1", "added"), ("add", "1", "already"), ("remove", "2", "has no")]
    {
        assert!(outrider(&volume.device(), &["servers", action, slot, "PATH"], 0).contains(what));
    }
    refused(&["servers", "remove", "1", "PATH"], 1, "is running; stop it first");
    new.stop();
    server.stop();
}
