//! The harness itself: a test that fails ends and leaves nothing behind, open files do not keep a
//! server from starting, and other programs cannot keep a test's mounts.
//!
//! Needs root and /dev/fuse.

use crate::namespace::Namespace;
use crate::process::{Process, program, until};
use crate::teardown;
use crate::volume::Volume;
use outrider_cluster::isolation;
use outrider_cluster::machine::reserve_ports_for;
use outrider_hosted::sys::{mountinfo, procfs};
use rustix::process::{Pid, Signal};
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, Barrier, OnceLock};
use std::thread;
use std::time::Duration;

/// What a test has when it fails: its directory and its processes.
#[derive(Default)]
struct Failure(OnceLock<(PathBuf, Vec<Pid>)>);

impl Failure {
    fn record(&self, volume: &Volume) {
        let dir = volume.device().parent().unwrap().to_owned();
        self.0.set((dir, teardown::processes())).unwrap();
    }

    fn raise(&self, volume: &Volume) -> ! {
        self.record(volume);
        panic!("the expected failure");
    }
}

/// Runs `body` as a test of its own, while the calling test has a mount too.
fn assert_fails_cleanly(body: fn(&Volume, &Failure)) {
    let (failure, both) = (Arc::new(Failure::default()), Arc::new(Barrier::new(2)));
    // The thread starts before this test is enrolled, so it is not a thread of this test.
    let failing = thread::spawn({
        let (failure, both) = (Arc::clone(&failure), Arc::clone(&both));
        move || {
            both.wait();
            Volume::make("64M").inspect(|volume| body(volume, &failure));
        }
    });
    let Some(volume) = Volume::make("64M") else {
        both.wait();
        return;
    };
    let (mut server, (mount, at)) = (volume.serve(), volume.mount("at"));
    both.wait();
    until("the failing test has ended", || failing.is_finished().then_some(()));
    assert!(failing.join().is_err());

    let (dir, processes) = failure.0.get().expect("it has failed as planned");
    assert!(!mountinfo::mounts().unwrap().iter().any(|mount| mount.path.starts_with(dir)));
    assert!(!dir.exists());
    assert!(!processes.is_empty());
    let has_exited = |pid: &Pid| {
        let process = procfs::Process::listed(pid.as_raw_pid().cast_unsigned());
        process.status().ok().is_none_or(|status| status.is_zombie())
    };
    until("its processes have exited", || processes.iter().all(has_exited).then_some(()));
    // This search does not depend on the harness's list.
    for (pid, process) in procfs::Process::all(Path::new("/proc")) {
        let arguments = process.arguments();
        assert!(!arguments.iter().any(|it| Path::new(it).starts_with(dir)), "{pid}: {arguments:?}");
    }

    locked_and_dirty(&at).sync_all().unwrap();
    mount.stop();
    server.stop();
}

fn locked_and_dirty(at: &Path) -> File {
    let mut file = File::create(at.join(at.file_name().unwrap())).unwrap();
    file.lock().unwrap();
    file.write_all(b"dirty").unwrap();
    file
}

#[test]
fn failure_with_open_files_and_a_dead_server_leaves_nothing() {
    assert_fails_cleanly(|volume, failure| {
        let mut server = volume.serve();
        let (_running, here) = volume.mount_with("running", "nojournal");
        let (paused, there) = volume.mount_with("paused", "nowatchdog");
        let files = [locked_and_dirty(&here), locked_and_dirty(&there)];
        server.kill();
        paused.process.signal(Signal::STOP);
        // Unwinding joins this thread and closes the files before it drops a mount.
        thread::scope(|scope| {
            scope.spawn(|| files[0].sync_all());
            failure.raise(volume);
        });
    });
}

#[test]
fn failure_of_a_second_thread_ends_waits_and_daemons() {
    assert_fails_cleanly(|volume, failure| {
        // No variable owns these mounts, their watchdogs or the embedded server.
        let (at, mut mount) = (volume.at("daemon"), Command::new(program()));
        mount.args(["mount", "-o", "quorum_slot_nr=0"]).arg(volume.device()).arg(&at);
        assert!(mount.status().unwrap().success());
        let namespace = Namespace::new(volume);
        namespace.sh("mkdir $D/private; $OUTRIDER mount $D/volume $D/private");
        let _file = locked_and_dirty(&at);
        thread::scope(|scope| {
            scope.spawn(|| File::open(at.join("daemon")).and_then(|file| file.lock()));
            scope.spawn(|| failure.raise(volume));
            until("a file appears that is never created", || fs::metadata(at.join("never")).ok());
        });
    });
}

#[test]
fn wait_for_a_server_that_its_watchdog_has_killed_ends_at_the_time_limit() {
    assert_fails_cleanly(|volume, failure| {
        let server = volume.serve();
        let (mut mount, at) = volume.mount("at");
        server.signal(Signal::STOP);
        mount.process.expect_line("requests are blocked");
        failure.record(volume);
        teardown::set_time_limit(Duration::from_secs(2));
        // Only the teardown may end the call. Returning from here fails the outer test.
        let result = fs::create_dir(at.join("blocked"));
        assert!(result.is_ok() || !teardown::has_failed(), "the expected failure");
    });
}

#[test]
fn server_starts_while_a_close_would_wait_for_it() {
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let (mut mount, at) = volume.mount("at");
    let file = locked_and_dirty(&at);
    server.kill();
    mount.process.expect_line("requests are blocked");
    let mut server = volume.serve();
    file.sync_all().unwrap();
    drop(file);
    mount.stop();
    server.stop();
}

/// The test stands for the machine, and another run of this program for the tests.
#[test]
fn test_program_shares_no_mounts_with_its_machine() {
    const INNER: &str = "OUTRIDER_TEST_INNER_RUN";
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let (mount, at) = volume.mount("at");
    let is_mounted = |at: &Path| mountinfo::mounts().unwrap().iter().any(|mount| mount.path == at);

    if let Some(outer) = std::env::var_os(INNER) {
        assert!(!is_mounted(outer.as_ref()));
        eprintln!("mounted at {}", at.display());
        // The outer run closes the pipe when it has looked.
        assert_eq!(std::io::stdin().lines().count(), 0);
    } else {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", "--nocapture", thread::current().name().unwrap()]);
        command.env(INNER, &at).env_remove(isolation::SKIP);
        reserve_ports_for(&mut command);
        let mut inner = Process::start(command.stdin(Stdio::piped()).stdout(Stdio::null()));
        let line = inner.expect_line("mounted at ");
        assert!(!is_mounted(line.strip_prefix("mounted at ").unwrap().as_ref()));
        assert!(is_mounted(&at));
        inner.close_stdin();
        assert!(inner.wait().success(), "{:#?}", inner.take_lines());
    }

    mount.stop();
    server.stop();
}
