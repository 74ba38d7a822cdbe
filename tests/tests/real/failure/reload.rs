//! `outrider reload`: a mount continues with another program.
//!
//! Needs root and /dev/fuse.
#![allow(clippy::unwrap_used, reason = "tests")]

use super::restart::assert_eio;
use crate::needs::Need;
use crate::process::{Process, copy_program, is_alone, program, until};
use crate::volume::{Mount, Volume, await_restartable};
use rustix::process::{Pid, Signal};
use std::assert_matches;
use std::fs::{self, File, TryLockError};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use tempfile::TempDir;

/// Maps a file, holds an fcntl(2) lock on it, and stores into it before and after its input ends.
const MAPPER: &str = "
import fcntl, mmap, sys
file = open(sys.argv[1], 'r+b')
fcntl.lockf(file, fcntl.LOCK_EX)
pages = mmap.mmap(file.fileno(), 0)
pages[0:3] = b'one'
print('stored', file=sys.stderr)
sys.stdin.read()
pages[3:6] = b'two'
pages.flush()";
const TRY_LOCK: &str =
    "import fcntl, sys; fcntl.lockf(open(sys.argv[1], 'r+b'), fcntl.LOCK_EX | fcntl.LOCK_NB)";

fn reload(at: &Path) -> Output {
    Command::new(program()).args(["reload", "--json"]).arg(at).output().unwrap()
}

#[track_caller]
fn assert_reloads(at: &Path) {
    let output = reload(at);
    assert!(output.status.success(), "{output:?}");
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(report["mounts"][0]["version"], env!("CARGO_PKG_VERSION"));
}

pub(crate) fn python(script: &str, file: &Path) -> Command {
    let mut python = Command::new("python3");
    python.args(["-c", script]).arg(file).stdin(Stdio::piped());
    python
}

/// Starts a process that waits for a file's lock, and returns once the mount has its request.
pub(crate) fn wait_for_lock(at: &Path, name: &str, nth: u32) -> Process {
    let mut flock = Command::new("flock");
    let waiter = Process::start(flock.env("LC_ALL", "C").arg(at.join(name)).arg("true"));
    until("it waits", || {
        let counters = Command::new(program()).arg("counters").arg(at).output().unwrap().stdout;
        let line = format!("file_locks.awaited {nth}");
        String::from_utf8(counters).unwrap().contains(&line).then_some(())
    });
    waiter
}

/// A program at a path of its own.
struct Installed {
    path: PathBuf,
    _dir: TempDir,
}

impl Installed {
    fn new() -> Installed {
        let _dir = tempfile::tempdir_in(program().parent().unwrap()).unwrap();
        let installed = Installed { path: _dir.path().join("outrider"), _dir };
        installed.replace_with(program());
        installed
    }

    fn replace_with(&self, file: &Path) {
        let _ = fs::remove_file(&self.path);
        copy_program(file, &self.path);
    }

    fn mount(&self, volume: &Volume, options: &str) -> (Mount, PathBuf) {
        let (mut command, at) = (Command::new(&self.path), volume.at("reloaded"));
        command.args(["mount", "-f", "-o", options]).arg(volume.device()).arg(&at);
        let mount = Mount::start(&mut command, &at);
        (mount, at)
    }
}

#[test]
fn reload_keeps_open_files_mappings_locks_and_waiters() {
    if !Need::Python.is_met() {
        return;
    }
    let Some(volume) = Volume::make("64M") else { return };
    let (mut server, installed) = (volume.serve(), Installed::new());
    let ((mount, here), (other, there)) = (installed.mount(&volume, "rw"), volume.mount("other"));
    fs::write(here.join("mapped"), "......").unwrap();
    let mut mapper = Process::start(&mut python(MAPPER, &here.join("mapped")));
    mapper.expect_line("stored");
    let (ours, theirs) = (File::create(here.join("ours")), File::create(there.join("theirs")));
    let (ours, theirs) = (ours.unwrap(), theirs.unwrap());
    ours.lock().and(theirs.lock()).unwrap();
    let mut waiter = wait_for_lock(&here, "theirs", 1);
    let mut killed = wait_for_lock(&here, "ours", 2);
    let unlinked = File::create_new(here.join("unlinked")).unwrap();
    fs::remove_file(there.join("unlinked")).unwrap();
    unlinked.write_all_at(b"kept", 0).unwrap();
    fs::write(here.join("cached"), "old").unwrap();

    installed.replace_with(program());
    assert_eq!(fs::metadata(here.join("cached")).unwrap().len(), 3);
    assert_reloads(&here);
    let running = fs::read_link(format!("/proc/{}/exe", mount.process.id())).unwrap();
    assert_eq!(running, installed.path, "the same process runs the new file");
    fs::write(there.join("cached"), "newer").unwrap();
    assert_eq!(fs::metadata(here.join("cached")).unwrap().len(), 5);
    assert_reloads(&here.join("ours"));

    let contended = File::open(there.join("ours")).unwrap().try_lock();
    assert_matches!(contended, Err(TryLockError::WouldBlock), "{contended:?}");
    assert!(!python(TRY_LOCK, &there.join("mapped")).output().unwrap().status.success());
    assert_eq!(fs::read(there.join("mapped")).unwrap(), b"one...");
    mapper.close_stdin();
    assert!(mapper.wait().success());
    assert_eq!(fs::read(there.join("mapped")).unwrap(), b"onetwo");
    assert!(python(TRY_LOCK, &there.join("mapped")).output().unwrap().status.success());
    killed.kill();
    assert!(waiter.is_running());
    drop(theirs);
    assert!(waiter.wait().success());
    let mut kept = [0; 4];
    unlinked.read_exact_at(&mut kept, 0).and_then(|()| unlinked.sync_all()).unwrap();
    assert_eq!(&kept, b"kept");
    drop((ours, unlinked));
    mount.stop();
    other.stop();
    server.stop();
    volume.check();
}

#[test]
fn reloads_under_contended_changes_cause_no_error() {
    let Some(volume) = Volume::make("128M") else { return };
    let (mount, here) = volume.mount_with("here", "quorum_slot_nr=0");
    let (other, there) = volume.mount("there");
    let (is_done, rounds) = (AtomicBool::new(false), [const { AtomicU64::new(0) }; 3]);
    let work = |at: &Path, id: usize| {
        let (name, renamed) = (at.join(format!("new{id}")), at.join(format!("file{id}")));
        while !is_done.load(SeqCst) {
            let data = rounds[id].load(SeqCst).to_le_bytes().repeat(1000);
            fs::write(&name, &data).unwrap();
            File::open(&name).unwrap().sync_all().unwrap();
            fs::rename(&name, &renamed).unwrap();
            assert!(fs::read(&renamed).unwrap() == data && fs::read_dir(at).unwrap().count() > 0);
            rounds[id].fetch_add(1, SeqCst);
        }
    };
    std::thread::scope(|scope| {
        let workers = [(&here, 0), (&here, 1), (&there, 2)];
        let workers = workers.map(|(at, id)| scope.spawn(move || work(at, id)));
        let outputs = [(); 3].map(|()| {
            let before = rounds.each_ref().map(|it| it.load(SeqCst));
            let goes_on =
                |id: usize| rounds[id].load(SeqCst) > before[id] || workers[id].is_finished();
            until("all go on", || (0..3).all(goes_on).then_some(()));
            reload(&here)
        });
        is_done.store(true, SeqCst);
        assert!(outputs.iter().all(|output| output.status.success()), "{outputs:?}");
    });
    other.stop();
    mount.stop();
    volume.check();
}

/// A paused holder of a lock stands in for a full volume, whose delays vary.
#[test]
fn reload_outlasts_a_request_that_waits_for_some_seconds() {
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let ((one, here), (two, there)) = (volume.mount("one"), volume.mount("two"));
    fs::write(here.join("file"), "old").unwrap();
    let (file, mut read) = (File::open(here.join("file")).unwrap(), [0; 3]);
    let held = File::create(there.join("file")).unwrap();
    held.write_all_at(b"new", 0).and_then(|()| held.sync_all()).unwrap();
    drop(held);
    two.process.signal(Signal::STOP);
    std::thread::scope(|scope| {
        scope.spawn(|| file.read_exact_at(&mut read, 0).unwrap());
        scope.spawn(|| assert_reloads(&here));
        std::thread::sleep(std::time::Duration::from_secs(9));
        two.process.signal(Signal::CONT);
    });
    assert_eq!(&read, b"new");
    drop(file);
    one.stop();
    two.stop();
    server.stop();
}

#[test]
fn signal_during_a_reload_ends_the_mount() {
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    for signal in [Signal::TERM, Signal::INT, Signal::HUP] {
        // A mount keeps ignoring what a shell's background job or nohup(1) has passed on to it.
        let (mut command, at) = (Command::new("env"), volume.at("at"));
        command.arg("--default-signal").arg(program()).args(["mount", "-f"]);
        let process = Process::start(command.arg(volume.device()).arg(&at));
        let mut mount = Mount { process, at: at.clone() };
        mount.process.expect_line("is mounted at");
        let mut command = Command::new(program());
        let mut reload = Process::start(command.arg("reload").arg(&at).stdout(Stdio::null()));
        // An idle mount does not wait for signals between the start of its trial and execve(2).
        while mount.process.children_with("--resume").is_empty() && reload.is_running() {}
        mount.process.signal(signal);
        assert!(mount.process.wait().success(), "{:?}", mount.process.take_lines());
        reload.wait();
    }
    server.stop();
    volume.check();
}

#[test]
fn reload_that_stalls_in_the_new_program_ends_in_a_restart() {
    // The children of other tests would wait for the stopped mount when they close its file.
    if !is_alone() {
        return;
    }
    let Some(volume) = Volume::of_voters("64M", 1, 11_000) else { return };
    let (mut server, installed) = (volume.serve(), Installed::new());
    let (mut mount, at) = installed.mount(&volume, "rw");
    let written = File::create(at.join("file")).unwrap();
    let process = PathBuf::from(format!("/proc/{}", mount.process.id()));
    let is_new = || fs::read_link(process.join("exe")).is_ok_and(|file| file == installed.path);
    let is_stopped = || fs::read_to_string(process.join("stat")).unwrap().contains(") T ");
    let mut reload = until("the new program is stopped before it has a watchdog", || {
        await_restartable(Pid::from_raw(mount.process.id().cast_signed()).unwrap());
        File::open(&at).unwrap().sync_all().unwrap();
        written.write_all_at(b"unsynced", 0).unwrap();
        installed.replace_with(program());
        let previous = mount.process.children_with("watchdog");
        let mut command = Command::new(program());
        let mut reload = Process::start(command.arg("reload").arg(&at).stdout(Stdio::null()));
        while !is_new() && reload.is_running() {}
        mount.process.signal(Signal::STOP);
        until("it is stopped", || is_stopped().then_some(()));
        if is_new() && mount.process.children_with("watchdog") == previous {
            return Some(reload);
        }
        mount.process.signal(Signal::CONT);
        // The signal came too late, or the reload was refused.
        reload.wait();
        None
    });

    mount.process.expect_line("watchdog killed process");
    reload.expect_line("its process has exited");
    assert_eq!(reload.wait().code(), Some(1));
    assert_eq!(fs::read(at.join("file")).unwrap(), b"unsynced", "the reload has committed it");
    assert_eio(written.write_at(b"late", 0));
    drop(written);
    let (follower, _) = installed.mount(&volume, "rw");
    follower.stop();
    server.stop();
    volume.check();
}

#[test]
fn mount_goes_on_after_a_refused_reload() {
    let Some(volume) = Volume::make("64M") else { return };
    let (mut server, installed) = (volume.serve(), Installed::new());
    let (mount, at) = installed.mount(&volume, "rw");
    let file = File::create(at.join("file")).unwrap();
    let refused = |output: Output, expected: &str| {
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(error.contains(expected) && error.lines().count() == 1, "{expected}: {error}");
        assert_eq!(output.status.code(), Some(1));
        file.write_all_at(expected.as_bytes(), 0).and_then(|()| file.sync_all()).unwrap();
    };
    // The program may be in a directory that is closed to that user.
    let mut stranger = Command::new("setpriv");
    stranger.args(["--reuid=1234", "--regid=1234", "--clear-groups", "./outrider", "reload"]);
    fs::set_permissions(at.parent().unwrap(), fs::Permissions::from_mode(0o755)).unwrap();
    let output = stranger.arg(&at).current_dir(program().parent().unwrap()).output();
    refused(output.unwrap(), "run this as root");
    refused(reload(&volume.at("elsewhere")), "is not in an Outrider mount");
    let set_mode = |mode| fs::set_permissions(&installed.path, fs::Permissions::from_mode(mode));
    set_mode(0o757).unwrap();
    refused(reload(&at), "another user can change");
    set_mode(0o644).unwrap();
    refused(reload(&at), "Permission denied");
    installed.replace_with(Path::new("/bin/true"));
    refused(reload(&at), "check that it is outrider");
    fs::remove_file(&installed.path).unwrap();
    refused(reload(&at), "install the program there");
    installed.replace_with(program());
    let directory = installed.path.parent().unwrap();
    fs::set_permissions(directory, fs::Permissions::from_mode(0o777)).unwrap();
    refused(reload(&at), &format!("another user can change {};", directory.display()));
    // Here a file is safe, but any user could have made a link.
    fs::set_permissions(directory, fs::Permissions::from_mode(0o1777)).unwrap();
    fs::remove_file(&installed.path).unwrap();
    std::os::unix::fs::symlink(program(), &installed.path).unwrap();
    refused(reload(&at), "is not a regular file");
    installed.replace_with(program());
    let original = at.with_file_name("original");
    fs::rename(volume.device(), &original).unwrap();
    fs::copy(&original, volume.device()).unwrap();
    refused(reload(&at), "no longer leads to the device");
    fs::rename(&original, volume.device()).unwrap();
    assert_reloads(&at);
    drop(file);
    mount.stop();
    server.stop();
    volume.check();
}
