//! Page cache coherence between two hosts, for reads and shared mappings.
//!
//! Needs root and /dev/fuse.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::needs::{Need, skip};
use crate::process::{Process, is_linux_at_least, until};
use crate::volume::Volume;
use rustix::fs::sendfile;
use rustix::process::Signal;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt, PermissionsExt, fchown};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};
use std::{io, thread};

/// Runs cases of `pages.py`. Each race lasts `seconds`.
fn start(hosts: [&Path; 2], seconds: &str, cases: &[&str]) -> Process {
    let mut python = Command::new("python3");
    python.arg(Path::new(tests_dir!()).join("scripts/pages.py"));
    Process::start(python.args(hosts).arg(seconds).args(cases).stdout(Stdio::null()))
}

fn run_cases(options: [&str; 2], cases: &[&str]) {
    let Some(volume) = Volume::make("128M") else { return };
    let _server = volume.serve();
    let (one, a) = volume.mount_with("a", options[0]);
    let (other, b) = volume.mount_with("b", options[1]);
    let mut script = start([&a, &b], "0.5", cases);
    assert!(script.wait().success(), "{:#?}", script.take_lines());
    one.stop();
    other.stop();
    volume.check();
}

fn maps_shared() -> bool {
    let does = is_linux_at_least([6, 16]);
    if !does {
        skip("Linux 6.16");
    }
    does
}

#[test]
fn pages_are_cached_until_a_write() {
    if !Need::Python.is_met() {
        return;
    }
    run_cases(["cache", "pagecache"], &["kept", "copied", "asynchronous", "grown"]);
}

#[test]
fn page_cache_serves_no_fresh_file_by_default() {
    if !Need::Python.is_met() {
        return;
    }
    run_cases(["cache", "cache"], &["strict"]);
}

#[test]
fn file_size_includes_remote_appends() {
    if !Need::Python.is_met() {
        return;
    }
    for option in ["cache", "nopagecache"] {
        run_cases([option; 2], &["copied", "followed", "sought", "grown", "forbidden"]);
    }
}

#[test]
fn remote_truncation_exposes_no_zeros() {
    if !Need::Python.is_met() {
        return;
    }
    run_cases(["cache", "cache"], &["rewritten", "trimmed", "rotated"]);
}

#[test]
fn size_is_current_beside_each_kind_of_local_change() {
    if !Need::Python.is_met() {
        return;
    }
    run_cases(["cache", "cache"], &["attributes"]);
}

#[test]
fn kernel_uses_current_attributes_beside_local_changes() {
    if !Need::Python.is_met() {
        return;
    }
    run_cases(["cache", "cache"], &["reported", "withdrawn", "emptied"]);
}

/// A freeze keeps each change in flight. Only a truncation or an allocation may hide the new size.
#[test]
fn size_is_current_while_a_local_change_is_blocked() {
    const REACHES_MOUNT_WITHIN: Duration = Duration::from_millis(300);
    type Change = fn(&File) -> io::Result<()>;
    let changes: [(&str, Change); 4] = [
        ("chmod", |file| file.set_permissions(Permissions::from_mode(0o600))),
        ("chown", |file| fchown(file, Some(1), Some(1))),
        ("utimes", |file| file.set_modified(SystemTime::now())),
        ("write", |file| file.write_all_at(b"x", 1_000_000)),
    ];
    let Some(volume) = Volume::make("64M") else { return };
    let _server = volume.serve();
    let (_local, here) = volume.mount("here");
    let (_remote, there) = volume.mount("there");

    for (name, change) in changes {
        let remote = File::create(there.join(name)).unwrap();
        remote.set_len(2).unwrap();
        let local = File::options().write(true).open(here.join(name)).unwrap();
        assert_eq!(local.metadata().unwrap().len(), 2);
        remote.set_len(4).unwrap();

        volume.succeeds(&["freeze", "volume"]);
        thread::scope(|scope| {
            let changer = scope.spawn(|| change(&local));
            thread::sleep(REACHES_MOUNT_WITHIN);
            assert_eq!(fs::metadata(here.join(name)).unwrap().len(), 4, "beside {name}");
            assert!(!changer.is_finished(), "the freeze has not blocked {name}");
            volume.succeeds(&["thaw", "volume"]);
            changer.join().unwrap().unwrap();
        });
    }
}

#[test]
fn concurrent_transfers_stay_coherent() {
    if !Need::Python.is_met() {
        return;
    }
    run_cases(["cache", "cache"], &["appended", "streamed"]);
}

#[test]
fn two_hosts_store_into_one_page_and_lose_nothing() {
    if !Need::Python.is_met() {
        return;
    }
    if maps_shared() {
        run_cases(["cache", "nocache"], &["mapped", "mixed", "resized", "flushed", "crowded"]);
    }
}

#[test]
fn mount_killed_during_page_invalidation_exits() {
    if !Need::Python.is_met() {
        return;
    }
    let Some(volume) = Volume::make("128M").filter(|_| maps_shared()) else { return };
    let _server = volume.serve();
    let mut mounts = ["a", "b"].map(|name| volume.mount(name).0);
    let mut script = start([&mounts[0].at, &mounts[1].at], "60", &["counted"]);
    let threads = format!("/proc/{}/task", mounts[0].process.id());
    until("a thread waits in a notification", || {
        let stat = |thread: fs::DirEntry| fs::read_to_string(thread.path().join("stat")).ok();
        let mut all = fs::read_dir(&threads).unwrap().flatten().filter_map(stat);
        all.find(|stat| stat.contains("(inval) D"))
    });
    mounts.iter().for_each(|mount| mount.process.signal(Signal::KILL));
    mounts.iter_mut().for_each(|mount| assert!(!mount.process.wait().success()));
    assert!(!script.wait().success());
}

#[test]
fn direct_read_blocked_on_server_is_killable() {
    let Some(volume) = Volume::of_voters("64M", 1, 11_000) else { return };
    let mut server = volume.serve();
    let (_mount, at) = volume.mount("at");
    File::create(at.join("file")).unwrap().set_len(1 << 42).unwrap();
    let mut dd = Command::new("dd");
    dd.args(["if=file", "bs=64M", "iflag=direct"]).current_dir(at).stdout(Stdio::null());
    let mut reader = Process::start(&mut dd);
    let io = format!("/proc/{}/io", reader.id());
    let progress = || fs::read_to_string(&io).unwrap();
    until("dd reads", || (!progress().contains("wchar: 0")).then_some(()));
    server.kill();
    until("dd blocks", || {
        let before = progress();
        thread::sleep(Duration::from_secs(1));
        (progress() == before).then_some(())
    });
    reader.signal(Signal::KILL);
    assert!(!reader.wait().success());
}

#[test]
fn pages_are_invalidated_when_the_lease_expires() {
    let Some(volume) = Volume::of_voters("64M", 1, 11_000) else { return };
    let mut server = volume.serve();
    let (writer, at) = volume.mount("at");
    fs::write(at.join("file"), "x").unwrap();
    writer.stop();
    let (_mount, at) = volume.mount_with("at", "noserver=eio:3");
    let (file, copy) = (File::open(at.join("file")).unwrap(), tempfile::tempfile().unwrap());
    // sendfile(2) does not revalidate attributes, so their TTL plays no part.
    let send = || sendfile(&copy, &file, Some(&mut 0), 1);
    assert_eq!(send(), Ok(1));
    server.kill();
    until("the page is gone", || send().err());
}
