//! flock(2) and fcntl(2) locks across two mounts, which stand for two hosts.
//!
//! One process acts on both, because each mount treats the other's locks as foreign. Needs root and
//! /dev/fuse.

use crate::needs::Need;
use crate::process::{is_alone, program, until};
use crate::volume::{Mount, Volume};
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc::{self, c_int, flock as Lock};
use rustix::fs::{FlockOperation, flock};
use rustix::process::Signal;
use serde_json::{Value, json};
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Barrier};
use std::thread;
use std::time::{Duration, Instant};

const HALF_SECOND: Duration = Duration::from_millis(500);

fn open(at: &Path, name: &str) -> File {
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false).open(at.join(name)).unwrap()
}

/// A byte range to lock. Length 0 extends to the end of the file.
fn span(kind: c_int, start: i64, len: i64) -> Lock {
    let (l_type, l_whence) = (kind as i16, libc::SEEK_SET as i16);
    Lock { l_type, l_whence, l_start: start, l_len: len, l_pid: 0 }
}

fn try_span(file: &File, kind: c_int, start: i64, len: i64) -> nix::Result<()> {
    fcntl(file, FcntlArg::F_SETLK(&span(kind, start, len))).map(drop)
}

fn wait_for_span(file: &File, kind: c_int, start: i64, len: i64) -> nix::Result<()> {
    fcntl(file, FcntlArg::F_SETLKW(&span(kind, start, len))).map(drop)
}

fn try_whole(file: &File, operation: FlockOperation) -> bool {
    match flock(file, operation) {
        Ok(()) => true,
        Err(error) => {
            assert_eq!(error, rustix::io::Errno::AGAIN);
            false
        }
    }
}

/// Two mounts of a volume, and their mount points.
fn two(volume: &Volume) -> ([Mount; 2], [PathBuf; 2]) {
    let [(one, a), (two, b)] = ["a", "b"].map(|name| volume.mount(name));
    ([one, two], [a, b])
}

#[test]
fn whole_files_are_locked_on_all_hosts() {
    use FlockOperation::{LockExclusive, NonBlockingLockExclusive, NonBlockingLockShared, Unlock};
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let (mounts, [a, b]) = two(&volume);
    let (here, there) = (open(&a, "file"), open(&b, "file"));
    assert!(try_whole(&here, NonBlockingLockExclusive));
    assert!(!try_whole(&there, NonBlockingLockShared));
    assert!(!try_whole(&open(&a, "file"), NonBlockingLockShared));
    // flock and fcntl locks are independent.
    assert_eq!(try_span(&there, libc::F_WRLCK, 0, 0), Ok(()));

    assert!(try_whole(&here, NonBlockingLockShared));
    assert!(try_whole(&there, NonBlockingLockShared));
    assert!(!try_whole(&there, NonBlockingLockExclusive));
    let (started, has_started) = std::sync::mpsc::channel();
    let waiter = thread::spawn(move || {
        let began = Instant::now();
        started.send(()).unwrap();
        flock(&there, LockExclusive).unwrap();
        (there, began.elapsed())
    });
    has_started.recv().unwrap();
    thread::sleep(HALF_SECOND);
    flock(&here, Unlock).unwrap();
    let (there, waited) = waiter.join().unwrap();
    assert!(waited >= HALF_SECOND / 2, "{waited:?}");

    // A waiter can be killed, and closing the holder's file releases the lock.
    let mut waiting = Command::new("flock").arg(a.join("file")).arg("true").spawn().unwrap();
    thread::sleep(HALF_SECOND);
    waiting.kill().unwrap();
    waiting.wait().unwrap();
    assert!(!try_whole(&here, NonBlockingLockExclusive));
    drop(there);
    until("the lock has gone with its file", || {
        try_whole(&here, NonBlockingLockExclusive).then_some(())
    });
    drop(here);
    mounts.into_iter().for_each(Mount::stop);
    server.stop();
}

#[test]
fn byte_ranges_are_locked_on_all_hosts() {
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let (mounts, [a, b]) = two(&volume);
    let (here, there) = (open(&a, "file"), open(&b, "file"));
    assert_eq!(try_span(&here, libc::F_WRLCK, 100, 50), Ok(()));
    assert_eq!(try_span(&there, libc::F_WRLCK, 0, 100), Ok(()));
    assert_eq!(try_span(&there, libc::F_RDLCK, 149, 1), Err(Errno::EAGAIN));
    assert_eq!(try_span(&there, libc::F_WRLCK, 150, 0), Ok(()));

    let mut found = span(libc::F_WRLCK, 0, 0);
    fcntl(&there, FcntlArg::F_GETLK(&mut found)).unwrap();
    assert_eq!((found.l_start, found.l_len, found.l_pid), (100, 50, 0));
    assert_eq!(try_span(&here, libc::F_UNLCK, 110, 10), Ok(()));
    assert_eq!(try_span(&there, libc::F_WRLCK, 110, 10), Ok(()));

    // Closing any descriptor of the file releases the process's record locks.
    drop(File::open(a.join("file")).unwrap());
    assert_eq!(try_span(&there, libc::F_WRLCK, 0, 0), Ok(()));

    // It does not release open file description (OFD) locks.
    let whole = span(libc::F_WRLCK, 0, 0);
    assert_eq!(try_span(&there, libc::F_UNLCK, 0, 0), Ok(()));
    fcntl(&here, FcntlArg::F_OFD_SETLK(&whole)).unwrap();
    drop(File::open(a.join("file")).unwrap());
    assert_eq!(fcntl(&there, FcntlArg::F_OFD_SETLK(&whole)), Err(Errno::EAGAIN));
    drop(here);
    until("it has gone", || fcntl(&there, FcntlArg::F_OFD_SETLK(&whole)).ok());
    drop(there);
    mounts.into_iter().for_each(Mount::stop);
    server.stop();
}

#[test]
fn a_close_ends_when_its_locks_are_free_on_all_hosts() {
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let (mounts, [a, b]) = two(&volume);
    let there = open(&b, "file");
    // With a lock on the second mount, the leader decides all locks of this file.
    try_span(&there, libc::F_WRLCK, 1, 1).unwrap();
    for round in 0..500 {
        let here = open(&a, "file");
        try_span(&here, libc::F_WRLCK, 0, 1).unwrap();
        drop(here);
        assert_eq!(try_span(&there, libc::F_WRLCK, 0, 1), Ok(()), "round {round}");
        try_span(&there, libc::F_UNLCK, 0, 1).unwrap();
    }

    // A close waits for an unresponsive leader, but at most until the lease expires.
    let here = open(&a, "file");
    try_span(&here, libc::F_WRLCK, 0, 1).unwrap();
    server.signal(Signal::STOP);
    let closing = thread::spawn(move || nix::unistd::close(here));
    until("the close has ended", || closing.is_finished().then_some(()));
    assert_eq!(closing.join().unwrap(), Ok(()));
    server.kill();
    let mut server = volume.serve();
    assert_eq!(try_span(&there, libc::F_WRLCK, 0, 1), Ok(()));
    drop(there);
    mounts.into_iter().for_each(Mount::stop);
    server.stop();
}

#[test]
fn a_child_that_ends_takes_no_lock_from_its_parent() {
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let (mounts, [a, b]) = two(&volume);
    let there = open(&b, "file");
    // Opened for reading before the mount's first lock, so the kernel sends only RELEASE for it.
    let first = File::open(a.join("file")).unwrap();
    try_span(&first, libc::F_RDLCK, 0, 1).unwrap();
    let mut child = Command::new("sleep").arg("60").stdin(first).spawn().unwrap();
    let second = open(&a, "file");
    try_span(&second, libc::F_WRLCK, 10, 1).unwrap();
    child.kill().unwrap();
    child.wait().unwrap();
    until("the first has gone", || try_span(&there, libc::F_WRLCK, 0, 1).ok());
    assert_eq!(try_span(&there, libc::F_WRLCK, 10, 1), Err(Errno::EAGAIN));
    drop((second, there));
    mounts.into_iter().for_each(Mount::stop);
    server.stop();
}

#[test]
fn deadlock_across_hosts_returns_edeadlk() {
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let (mounts, at) = two(&volume);
    let both = Arc::new(Barrier::new(2));
    let [one, other] = [(0, "one", "other"), (1, "other", "one")].map(|(host, first, second)| {
        let (first, second) = (open(&at[host], first), open(&at[host], second));
        let both = Arc::clone(&both);
        thread::spawn(move || {
            wait_for_span(&first, libc::F_WRLCK, 0, 1).unwrap();
            both.wait();
            let waited = wait_for_span(&second, libc::F_WRLCK, 0, 1);
            // Closing the files lets the other thread continue.
            drop((first, second));
            waited
        })
    });
    let mut ends = [one.join().unwrap(), other.join().unwrap()];
    ends.sort_by_key(Result::is_err);
    assert_eq!(ends, [Ok(()), Err(Errno::EDEADLK)]);
    mounts.into_iter().for_each(Mount::stop);
    server.stop();
}

#[test]
fn cycle_of_open_file_locks_waits_until_another_thread_breaks_it() {
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let (mounts, at) = two(&volume);
    let files = at.each_ref().map(|at| open(at, "file"));
    let set = |host: usize, kind, byte| {
        fcntl(&files[host], FcntlArg::F_OFD_SETLKW(&span(kind, byte, 1))).map(drop)
    };
    set(0, libc::F_WRLCK, 0).unwrap();
    set(1, libc::F_WRLCK, 1).unwrap();

    thread::scope(|scope| {
        let first = scope.spawn(|| set(0, libc::F_WRLCK, 1));
        let second = scope.spawn(|| set(1, libc::F_WRLCK, 0));
        thread::sleep(2 * HALF_SECOND);
        let reload = |at| Command::new(program()).arg("reload").arg(at).status().unwrap().success();
        let are_reloaded = at.iter().all(reload);

        set(0, libc::F_UNLCK, 0).unwrap();
        set(1, libc::F_UNLCK, 1).unwrap();
        assert_eq!([first.join().unwrap(), second.join().unwrap()], [Ok(()); 2]);
        assert!(are_reloaded);
    });
    drop(files);
    mounts.into_iter().for_each(Mount::stop);
    server.stop();
}

#[test]
fn locks_outlive_the_leader_but_not_their_mount() {
    use FlockOperation::{NonBlockingLockExclusive, NonBlockingLockShared, Unlock};
    // The children of other tests would wait for the stopped mount when they close its files.
    if !is_alone() {
        return;
    }
    let Some(volume) = Volume::of_voters("64M", 1, 11_000) else { return };
    let mut server = volume.serve();
    let (one, a) = volume.mount("a");
    let (mut other, b) = volume.mount_with("b", "nowatchdog");
    // The first file is delegated to one mount. The leader decides the locks of the second.
    let (alone, shared) = (open(&a, "alone"), open(&a, "shared"));
    let there = ["alone", "shared"].map(|name| open(&b, name));
    assert!(try_whole(&alone, NonBlockingLockExclusive));
    assert!(try_whole(&shared, NonBlockingLockShared));
    assert!(try_whole(&there[1], NonBlockingLockShared));
    server.kill();
    let mut server = volume.serve();
    assert!(!try_whole(&there[0], NonBlockingLockShared));
    assert!(!try_whole(&there[1], NonBlockingLockExclusive));
    flock(&alone, Unlock).unwrap();
    assert!(try_whole(&there[0], NonBlockingLockExclusive));
    assert!(!try_whole(&alone, NonBlockingLockShared));

    // A client that is paused past the recovery window loses its locks, and its calls fail.
    other.process.signal(Signal::STOP);
    server.expect_line("is evicted");
    until("its lock is free", || try_whole(&alone, NonBlockingLockExclusive).then_some(()));
    other.process.signal(Signal::CONT);
    other.process.expect_line("this client was evicted");
    assert!((&there[0]).write_all(b"mine").is_err());
    assert_eq!(flock(&there[0], NonBlockingLockShared), Err(rustix::io::Errno::IO));
    // A mount exits only after its files are closed.
    drop((there, alone, shared));
    other.kill();
    one.stop();
    server.stop();
}

#[test]
fn locks_command_lists_local_holders() {
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let ([one, two], [a, b]) = two(&volume);
    let files = [&a, &b].map(|at| open(at, "file"));
    let ino = files[0].metadata().unwrap().ino();
    let pid = std::process::id();
    assert!(try_whole(&files[0], FlockOperation::NonBlockingLockShared));
    try_span(&files[1], libc::F_WRLCK, 10, 5).unwrap();
    try_span(&files[1], libc::F_RDLCK, 100, 0).unwrap();
    let shown = |at: &Path| {
        let output = Command::new(program()).args(["locks", "--files"]).arg(at).output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    };
    assert_eq!(shown(&a), format!("{ino} flock shared 0 - {pid}\n"));
    let mut ranges: Vec<_> = shown(&b).lines().map(str::to_owned).collect();
    ranges.sort();
    let expected = ["exclusive 10 14", "shared 100 -"].map(|it| format!("{ino} fcntl {it} {pid}"));
    assert_eq!(ranges, expected);
    drop(files);
    one.stop();
    two.stop();
    server.stop();
}

#[test]
fn holders_and_waiters_are_listed_on_every_host() {
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let (mounts, [a, b]) = two(&volume);
    volume.await_paths();
    let run = |path: &Path, more: &[&str]| {
        Command::new(program()).args(["locks", "--holders"]).args(more).arg(path).output().unwrap()
    };
    let text = || String::from_utf8(run(&b.join("file"), &[]).stdout).unwrap();
    let holders = |at: &Path| -> Vec<Value> {
        let reported: Value =
            serde_json::from_slice(&run(&at.join("file"), &["--json"]).stdout).unwrap();
        let fields = ["state", "mounted_at", "pid", "call", "kind", "first", "last"];
        let holders = reported["holders"].as_array().unwrap().iter();
        holders.map(|holder| json!(fields.map(|field| &holder[field]))).collect()
    };
    let (here, pid) = (open(&a, "file"), std::process::id());
    assert_eq!((text(), holders(&b)), (String::new(), vec![]));
    assert!(String::from_utf8(run(&b, &[]).stderr).unwrap().contains("not a regular file"));

    // These locks are delegated to their mount, and do not fit in one reply.
    assert!(try_whole(&here, FlockOperation::NonBlockingLockShared));
    let mut expected = vec![json!(["holds", a, pid, "flock", "shared", 0, null])];
    for first in (0..400).step_by(10) {
        try_span(&here, libc::F_WRLCK, first, 5).unwrap();
        expected.push(json!(["holds", a, pid, "fcntl", "exclusive", first, first + 4]));
    }
    assert_eq!(holders(&b), expected);
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap();
    let words = text().split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(words.contains(&format!("holds {} {pid} flock shared 0 -", host.trim())), "{words}");

    let mut waiter = Command::new("flock").arg(b.join("file")).arg("true").spawn().unwrap();
    expected.push(json!(["waits", b, waiter.id(), "flock", "exclusive", 0, null]));
    until("the waiter is listed", || (holders(&a) == expected).then_some(()));
    drop(here);
    assert!(waiter.wait().unwrap().success());
    until("no holder is left", || holders(&a).is_empty().then_some(()));
    mounts.into_iter().for_each(Mount::stop);
    server.stop();
}

/// Inserts rows, one in a transaction; prints how many were committed.
const INSERTS: &str = "
import sqlite3, sys
rows = 0
for row in range(40):
    try:
        with sqlite3.connect(sys.argv[1], timeout=30) as database:
            database.execute('insert into rows values (?, ?, randomblob(500))', (sys.argv[2], row))
        rows += 1
    except sqlite3.OperationalError:
        pass
print(rows)
";

#[test]
fn sqlite_keeps_what_two_hosts_commit_to_one_database() {
    if !Need::Python.is_met() {
        return;
    }
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let ([one, two], at) = two(&volume);
    let python = |script: &str, at: &Path, writer: &str| {
        let mut python = Command::new("python3");
        python.args(["-c", script]).arg(at.join("database")).arg(writer);
        let output = python.output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap().trim_end().to_owned()
    };
    let create = "import sqlite3, sys
sqlite3.connect(sys.argv[1]).execute('create table rows (writer, row, bytes)')";
    python(create, &at[0], "");
    let committed: u32 = thread::scope(|scope| {
        let writers = at.each_ref().map(|at| {
            let name = at.display().to_string();
            scope.spawn(move || python(INSERTS, at, &name).parse::<u32>().unwrap())
        });
        writers.map(|writer| writer.join().unwrap()).iter().sum()
    });
    assert!(committed > 40, "both get their turn: {committed}");
    let look = "import sqlite3, sys
database = sqlite3.connect(sys.argv[1])
print(*database.execute('select count(*) from rows').fetchone(),
      *database.execute('pragma integrity_check').fetchone())";
    for at in &at {
        assert_eq!(python(look, at, ""), format!("{committed} ok"));
    }
    one.stop();
    two.stop();
    server.stop();
}

#[test]
#[ignore = "slow; cargo xtask nightly runs it"]
fn a_flock_does_not_overtake_the_close_before_it() {
    if !Need::Python.is_met() {
        return;
    }
    let Some(volume) = Volume::make("64M") else { return };
    let _server = volume.serve();
    let (mount, at) = volume.mount("at");
    // In a separate process: a child forked by another test would briefly keep the file open.
    let script = "import fcntl, os
for _ in range(10000):
    for file in [os.open('file', os.O_CREAT), os.open('file', 0)]:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        os.close(file)";
    assert!(
        Command::new("python3").args(["-c", script]).current_dir(at).status().unwrap().success()
    );
    mount.stop();
}
