//! What Linux does with a directory without a request: flock(2), getcwd(3) and `..`.
//!
//! Needs root and /dev/fuse.

use crate::failure::restart::crash;
use crate::process::{Process, program, until};
use crate::volume::Volume;
use rustix::fs::{Mode, OFlags, fstat, openat};
use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::Command;

fn locked(dir: &Path) -> File {
    let file = File::open(dir).unwrap();
    file.try_lock().unwrap();
    file
}

fn is_refused(path: &Path) -> bool {
    fs::write(path, "data").is_err_and(|error| {
        assert_eq!(error.kind(), ErrorKind::ResourceBusy);
        true
    })
}

/// Whether `flock` with these options can have a child write a file in the directory.
fn changes_under_flock(dir: &Path, options: &str) -> bool {
    let mut flock = Command::new("flock");
    flock.arg(options).arg(dir).args(["cp", "/dev/null"]).arg(dir.join("copy"));
    flock.output().unwrap().status.success()
}

/// Runs `work` with a new directory, as two hosts see it.
fn with_directory(work: impl FnOnce(&Path, &Path)) {
    Volume::on_two_hosts(|a, b| {
        fs::create_dir(a.join("db")).unwrap();
        work(&a.join("db"), &b.join("db"));
    });
}

#[test]
fn second_holder_of_a_directorys_lock_changes_nothing_until_the_first_has_closed_it() {
    with_directory(|a, b| {
        let first = locked(a);
        fs::write(a.join("pid"), "first").unwrap();

        let _second = locked(b);
        assert!(is_refused(&b.join("pid")) && is_refused(&b.join("new")));
        assert_eq!(fs::read(b.join("pid")).unwrap(), b"first");

        drop(first);
        until("the lock has passed", || (!is_refused(&b.join("pid"))).then_some(()));
    });
}

#[test]
fn lock_of_a_directory_ends_with_an_unlock() {
    with_directory(|a, b| {
        let first = locked(a);
        fs::write(a.join("pid"), "first").unwrap();
        assert!(!changes_under_flock(b, "-xo"), "a child relies on its parent's lock");

        first.unlock().unwrap();
        until("the lock has ended", || changes_under_flock(b, "-xo").then_some(()));
    });
}

#[test]
fn lock_of_a_directory_outlasts_the_close_of_a_bystander_and_passes_to_a_daemon() {
    with_directory(|a, b| {
        let bystander = File::open(a).unwrap();
        let script = "exec 9<.; flock 9; : >pid; sleep 600 >/dev/null 2>&1 & echo $!";
        let mut sh = Command::new("setsid");
        let started = sh.args(["sh", "-c", script]).current_dir(a).output().unwrap();
        let daemon = String::from_utf8(started.stdout).unwrap();

        drop(bystander);
        let has_changed = changes_under_flock(b, "-x");
        assert!(Command::new("kill").arg(daemon.trim()).status().unwrap().success());
        assert!(!has_changed);
        until("the lock has ended", || changes_under_flock(b, "-x").then_some(()));
    });
}

#[test]
fn shared_lock_of_a_directory_refuses_only_an_exclusive_holder() {
    with_directory(|a, b| {
        let first = File::open(a).unwrap();
        first.lock_shared().unwrap();
        fs::write(a.join("file"), "data").unwrap();
        assert!(changes_under_flock(b, "-s") && !changes_under_flock(b, "-x"));

        let _open = File::open(b).unwrap();
        fs::write(b.join("without a lock"), "data").unwrap();
    });
}

#[test]
fn lock_of_a_directory_outlasts_a_reload() {
    with_directory(|a, b| {
        let first = locked(a);
        fs::write(a.join("pid"), "first").unwrap();
        let second = locked(b);
        assert!(is_refused(&b.join("pid")));

        for dir in [a, b] {
            let mut reload = Command::new(program());
            assert!(reload.arg("reload").arg(dir.parent().unwrap()).status().unwrap().success());
        }
        assert!(is_refused(&b.join("pid")));
        drop(second);

        first.unlock().unwrap();
        until("the lock has ended", || changes_under_flock(b, "-x").then_some(()));
    });
}

#[test]
fn directory_that_was_opened_before_a_crash_is_locked_for_the_cluster() {
    let Some(volume) = Volume::make("128M") else { return };
    let mut server = volume.serve();
    let (other, a) = volume.mount("one");
    let (_crashed, b) = volume.mount("two");
    fs::create_dir(a.join("db")).unwrap();
    let opened = File::open(b.join("db")).unwrap();
    assert!(crash(&b));

    let first = locked(&a.join("db"));
    fs::write(a.join("db/pid"), "first").unwrap();
    opened.try_lock().unwrap();
    assert!(is_refused(&b.join("db/pid")));

    drop((first, opened));
    let (follower, _) = volume.mount("two");
    follower.stop();
    other.stop();
    server.stop();
    volume.check();
}

/// A process that works in this directory, and a function that shows where that is.
fn worker_in(dir: &Path) -> (Process, impl Fn() -> PathBuf + use<>) {
    let worker = Process::start(Command::new("sleep").arg("600").current_dir(dir));
    let link = format!("/proc/{}/cwd", worker.id());
    (worker, move || fs::read_link(&link).unwrap())
}

#[test]
fn working_directory_follows_renames_and_a_removal_by_another_host() {
    with_directory(|a, b| {
        fs::create_dir_all(a.join("latest/work")).unwrap();
        let (_worker, place) = worker_in(&b.join("latest/work"));
        let arrives = |path: &str| until(path, || (place() == b.join(path)).then_some(()));

        fs::rename(a.join("latest"), a.join("1")).unwrap();
        fs::create_dir_all(a.join("latest/work")).unwrap();
        arrives("1/work");

        fs::rename(a.join("1/work"), a.join("moved")).unwrap();
        arrives("moved");

        fs::remove_dir(a.join("moved")).unwrap();
        fs::create_dir(a.join("moved")).unwrap();
        arrives("moved (deleted)");

        let (_worker, place) = worker_in(&b.join("latest/work"));
        fs::remove_dir_all(a.join("latest")).unwrap();
        fs::create_dir_all(a.join("latest/work")).unwrap();
        until("it is gone with its parent", || place().ends_with("work (deleted)").then_some(()));
    });
}

#[test]
fn parent_of_an_open_directory_follows_another_hosts_rename() {
    with_directory(|a, b| {
        fs::create_dir_all(a.join("from/dir")).unwrap();
        fs::create_dir(a.join("to")).unwrap();
        let dir = File::open(b.join("from/dir")).unwrap();
        fs::rename(a.join("from/dir"), a.join("to/dir")).unwrap();

        let new = fs::metadata(a.join("to")).unwrap().ino();
        until("the parent is the new one", || {
            let parent = openat(&dir, "..", OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
            (fstat(parent.unwrap()).unwrap().st_ino == new).then_some(())
        });
    });
}

#[test]
fn sockets_are_bound_beside_another_hosts_changes() {
    with_directory(|a, b| {
        std::thread::scope(|scope| {
            let changer = scope.spawn(|| {
                for name in 0..5 {
                    std::thread::sleep(std::time::Duration::from_millis(300));
                    File::create(b.join(format!("file {name}"))).unwrap();
                }
            });
            for name in (0..).take_while(|_| !changer.is_finished()) {
                UnixListener::bind(a.join(format!("{name}"))).unwrap();
            }
        });
    });
}
