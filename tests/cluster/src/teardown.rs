//! The teardown of a failed test's mounts and processes.
//!
//! Unwinding closes files and joins threads, and either can wait forever for a mount that is paused
//! or has no server. So a panic hook acts first: it aborts the test's FUSE connections and kills
//! its processes. The order of a test's variables then does not matter.
//!
//! # Invariants
//!
//! * A test's threads and processes are those in its `namespace`. All descendants inherit that,
//!   daemons included. It is an IPC namespace, because nothing under test depends on one.
//! * A test's mounts are those below its `dirs`, in any mount namespace. No other test's mount or
//!   process is touched.
//! * Aborted mounts are not detached here until the test's thread ends, so that a thread that still
//!   works on one gets an error, not the directory below it.
//! * A test that passes is left alone.
//! * A test that exceeds its time limit fails, with the last lines that its processes have printed.
//!   It would otherwise wait forever and silently, for example if its only server has died.

use crate::machine::{self, MountEntry, mounts_of};
use rustix::fs::{Mode, OFlags};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, UnmountFlags};
use rustix::process::{Pid, Signal, getpid, kill_process};
use std::cell::OnceCell;
use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard, Once, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

/// The time limit of a test. Like that of a whole program, `OUTRIDER_TRIALS` multiplies it.
const TIME_LIMIT: Duration = Duration::from_mins(15);
/// The number of lines that a test keeps from the standard error of its processes.
const LINES_MAX: usize = 40;
/// A failed test that has not ended after this long ends the whole program.
const END_TIMEOUT: Duration = Duration::from_secs(45);
/// How long killed processes get to exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const OWN_NAMESPACE: &str = "/proc/thread-self/ns/ipc";

/// The running tests that have called [`enroll`].
static TESTS: Mutex<Vec<Arc<Test>>> = Mutex::new(Vec::new());

thread_local! {
    static ENROLLMENT: OnceCell<Enrollment> = const { OnceCell::new() };
}

/// Makes the calling test the owner of the threads and processes that it starts from now on. Does
/// nothing without the privilege to mount.
pub fn enroll() {
    static HOOK: Once = Once::new();
    if thread::panicking() || Test::current().is_some() {
        return;
    }
    let Ok(test) = Test::new().map(Arc::new) else { return };
    HOOK.call_once(|| {
        let print = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            print(panic);
            if let Some(test) = Test::current() {
                test.fail(panic.to_string());
            }
        }));
    });
    locked(&TESTS).push(Arc::clone(&test));
    let ((time_limit, limits), watched) = (channel(), Arc::clone(&test));
    thread::spawn(move || watched.enforce_time_limit(&limits));
    ENROLLMENT.with(|enrollment| drop(enrollment.set(Enrollment { test, time_limit })));
}

/// Gives the calling test this much more time. Only the thread that has enrolled it may call this.
pub fn set_time_limit(limit: Duration) {
    let sent = ENROLLMENT.with(|it| it.get().expect("it is enrolled").time_limit.send(limit));
    sent.expect("the former limit has not passed");
}

/// Keeps a line that a process of the calling test has printed.
pub(crate) fn record_line(pid: u32, line: &str) {
    let Some(test) = Test::current() else { return };
    let mut lines = locked(&test.lines);
    if lines.len() == LINES_MAX {
        lines.pop_front();
    }
    lines.push_back(format!("{pid}: {line}"));
}

/// Like [`enroll`], and makes the test the owner of all mounts below its temporary directory.
pub fn enroll_dir(dir: &Path) {
    enroll();
    if let Some(test) = Test::current() {
        let dir = dir.canonicalize().expect("the directory exists");
        locked(&test.dirs).push(dir);
    }
}

/// Whether a thread of the calling test has panicked.
pub fn has_failed() -> bool {
    Test::current().is_some_and(|test| test.has_failed.load(Ordering::SeqCst))
}

/// The calling test's processes.
pub fn processes() -> Vec<Pid> {
    Test::current().map(|test| test.processes()).unwrap_or_default()
}

struct Test {
    name: String,
    /// The inode number of the namespace.
    namespace: u64,
    /// Keeps that number from being reused.
    _namespace_file: File,
    dirs: Mutex<Vec<PathBuf>>,
    lines: Mutex<VecDeque<String>>,
    has_failed: AtomicBool,
}

impl Test {
    /// Moves the calling thread into a new namespace.
    fn new() -> io::Result<Test> {
        #[expect(deprecated, reason = "only unsharing the descriptor table is unsound")]
        rustix::thread::unshare(rustix::thread::UnshareFlags::NEWIPC)?;
        let file = File::open(OWN_NAMESPACE)?;
        Ok(Test {
            name: thread::current().name().unwrap_or("a test").to_owned(),
            namespace: file.metadata()?.ino(),
            _namespace_file: file,
            dirs: Mutex::default(),
            lines: Mutex::default(),
            has_failed: AtomicBool::new(false),
        })
    }

    fn current() -> Option<Arc<Test>> {
        let namespace = fs::metadata(OWN_NAMESPACE).ok()?.ino();
        locked(&TESTS).iter().find(|test| test.namespace == namespace).cloned()
    }

    /// Panics unless the test ends, which closes `limits`, within the last limit that it has sent.
    fn enforce_time_limit(&self, limits: &Receiver<Duration>) {
        let trials = std::env::var("OUTRIDER_TRIALS").ok().and_then(|it| it.parse().ok());
        let mut limit = TIME_LIMIT * trials.unwrap_or(1_u32).max(1);
        loop {
            match limits.recv_timeout(limit) {
                Ok(new) => limit = new,
                Err(RecvTimeoutError::Disconnected) => return,
                Err(RecvTimeoutError::Timeout) => {
                    let lines = locked(&self.lines).clone();
                    panic!("{} has not ended in {limit:?}. Last output: {lines:#?}", self.name);
                }
            }
        }
    }

    fn fail(self: Arc<Test>, message: String) {
        if !self.has_failed.swap(true, Ordering::SeqCst) {
            eprintln!("the last output of its processes: {:#?}", locked(&self.lines));
            let test = Arc::clone(&self);
            thread::spawn(move || test.exit_if_stuck(&message));
        }
        self.stop();
    }

    /// The last resort, for a thread that waits for something other than a mount or a process.
    fn exit_if_stuck(&self, message: &str) {
        thread::sleep(END_TIMEOUT);
        let tests = locked(&TESTS).clone();
        if tests.iter().any(|test| test.namespace == self.namespace) {
            // The test runner would never print what it has captured.
            let _ = writeln!(io::stderr(), "{} does not end after it {message}", self.name);
            tests.iter().for_each(|test| test.remove());
            std::process::exit(101);
        }
    }

    /// Aborts its connections and kills its processes.
    fn stop(&self) {
        // These come first: a process that closes a file in execve(2) can block readers of `/proc`.
        self.own(mounts_of("self")).iter().for_each(abort);
        let deadline = Instant::now() + KILL_TIMEOUT;
        // A watchdog or a mount may start another process before it is killed.
        loop {
            let processes = self.processes();
            if processes.is_empty() || Instant::now() > deadline {
                return;
            }
            for pid in &processes {
                self.own(mounts_of(*pid)).iter().for_each(abort);
            }
            for pid in processes {
                let _ = kill_process(pid, Signal::KILL);
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Stops it, and removes its mounts and directories.
    fn remove(&self) {
        self.stop();
        // A mount below an aborted one is out of reach, and is detached with that one.
        for mount in self.own(mounts_of("self")) {
            let _ = rustix::mount::unmount(&mount.path, UnmountFlags::DETACH);
        }
        for dir in locked(&self.dirs).iter() {
            let _ = fs::remove_dir_all(dir);
        }
    }

    fn processes(&self) -> Vec<Pid> {
        let is_own = |pid: &Pid| {
            fs::metadata(format!("/proc/{pid}/ns/ipc")).is_ok_and(|it| it.ino() == self.namespace)
        };
        machine::processes().filter(|pid| *pid != getpid() && is_own(pid)).collect()
    }

    /// Its mounts in a mount table.
    fn own(&self, mut mounts: Vec<MountEntry>) -> Vec<MountEntry> {
        let dirs = locked(&self.dirs);
        mounts.retain(|mount| dirs.iter().any(|dir| mount.path.starts_with(dir)));
        mounts
    }
}

/// Dropped when the test's thread ends, after all of the test's variables.
struct Enrollment {
    test: Arc<Test>,
    time_limit: Sender<Duration>,
}

impl Drop for Enrollment {
    fn drop(&mut self) {
        if self.test.has_failed.load(Ordering::SeqCst) {
            self.test.remove();
        }
        locked(&TESTS).retain(|test| test.namespace != self.test.namespace);
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Fails all requests of a FUSE mount, present and future. Other mounts have no connection.
fn abort(mount: &MountEntry) {
    let Some((major, minor)) = mount.device.split_once(':') else { return };
    let (Ok(major), Ok(minor)) = (major.parse::<u32>(), minor.parse::<u32>()) else { return };
    // A connection is named by the kernel's form of its device number.
    let _ = abort_connection(major << 20 | minor);
}

/// Uses a private mount of fusectl, which not every machine has mounted.
fn abort_connection(number: u32) -> rustix::io::Result<()> {
    let context = rustix::mount::fsopen("fusectl", FsOpenFlags::FSOPEN_CLOEXEC)?;
    rustix::mount::fsconfig_create(&context)?;
    let flags = FsMountFlags::FSMOUNT_CLOEXEC;
    let connections = rustix::mount::fsmount(&context, flags, MountAttrFlags::empty())?;
    let (path, flags) = (format!("{number}/abort"), OFlags::WRONLY | OFlags::CLOEXEC);
    let file = rustix::fs::openat(connections, path, flags, Mode::empty())?;
    rustix::io::write(file, b"1").map(drop)
}
