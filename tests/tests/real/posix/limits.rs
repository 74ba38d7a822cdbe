//! Real mounts with many waiting requests, file locks and open files.
//!
//! Needs root and /dev/fuse.

use crate::process::{Process, until};
use crate::volume::Volume;
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc::{self, flock as Lock};
use outrider_hosted::mount::{COUNTERS_XATTR, LOCKS_XATTR};
use rustix::fs::{FlockOperation, Mode, OFlags, flistxattr, flock, getxattr, openat};
use rustix::process::{Signal, Uid};
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;

fn status(at: &Path, name: &str) -> String {
    let mut text = vec![0; 1 << 16];
    let len = getxattr(at, name, &mut text[..]).unwrap();
    String::from_utf8_lossy(&text[..len]).into_owned()
}

/// The number of requests that wait for cluster locks.
fn lock_waiters(at: &Path) -> usize {
    let last_column = |line: &str| line.rsplit(' ').next().unwrap().parse::<usize>().unwrap();
    status(at, &format!("{LOCKS_XATTR}0")).lines().map(last_column).sum()
}

/// Opens a file in a directory as another user.
fn open_as(user: u32, dir: &Path, name: &str) -> File {
    let dir = File::open(dir).unwrap();
    let open = || {
        rustix::thread::set_thread_uid(Uid::from_raw(user)).unwrap();
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::CLOEXEC;
        openat(&dir, name, flags, Mode::from_raw_mode(0o644)).unwrap()
    };
    thread::scope(|scope| scope.spawn(open).join().unwrap().into())
}

fn lock_byte(file: &File, at: i64) -> nix::Result<()> {
    let (l_type, l_whence) = (libc::F_WRLCK as i16, libc::SEEK_SET as i16);
    let lock = Lock { l_type, l_whence, l_start: at, l_len: 1, l_pid: 0 };
    fcntl(file, FcntlArg::F_OFD_SETLK(&lock)).map(drop)
}

#[test]
fn requests_blocked_on_a_paused_host_delay_no_other_file() {
    // More than there are active requests, and than there are buffers in the pool.
    const WAITERS: usize = 300;
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let ((one, here), (paused, there)) = (volume.mount("a"), volume.mount_with("b", "nowatchdog"));
    fs::create_dir(here.join("mine")).unwrap();
    fs::create_dir(there.join("theirs")).unwrap();
    fs::write(there.join("theirs/file"), "old").unwrap();
    let theirs = File::open(here.join("theirs/file")).unwrap();
    fs::write(there.join("theirs/file"), "new").unwrap();
    let use_own_files = || {
        fs::write(here.join("mine/file"), "data").unwrap();
        assert_eq!(fs::read(here.join("mine/file")).unwrap(), b"data");
        assert_eq!(fs::read_dir(here.join("mine")).unwrap().count(), 1);
    };
    use_own_files();

    paused.process.signal(Signal::STOP);
    thread::scope(|scope| {
        let list = || flistxattr(&theirs, &mut vec![0u8; 1 << 16][..]).unwrap();
        let waiters: Vec<_> = (0..WAITERS).map(|_| scope.spawn(list)).collect();
        until("all wait for the lock", || (lock_waiters(&here) >= WAITERS).then_some(()));
        use_own_files();
        let ended = waiters.iter().filter(|waiter| waiter.is_finished()).count();
        paused.process.signal(Signal::CONT);
        assert_eq!(ended, 0, "the host's own files were served only after the waiters");
    });
    drop(theirs);
    one.stop();
    paused.stop();
    server.stop();
}

#[test]
#[ignore = "slow; cargo xtask nightly runs it"]
fn user_at_the_limit_of_file_locks_leaves_locks_for_other_users() {
    const LIMIT: i64 = 1 << 17;
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let ((mut one, here), (two, there)) = (volume.mount("a"), volume.mount("b"));
    fs::set_permissions(&here, fs::Permissions::from_mode(0o777)).unwrap();
    let many = open_as(1234, &here, "many");
    (0..LIMIT).for_each(|at| lock_byte(&many, 2 * at).unwrap());
    assert_eq!(lock_byte(&many, 2 * LIMIT), Err(Errno::ENOLCK));
    one.process.expect_line("user 1234 has reached the limit of 131072 file locks");
    assert_eq!(lock_byte(&open_as(4321, &here, "other"), 0), Ok(()));

    // The leader takes them all when another host asks.
    let remote = open_as(0, &there, "many");
    assert_eq!(lock_byte(&remote, 2 * LIMIT - 2), Err(Errno::EAGAIN));
    assert_eq!(lock_byte(&remote, 1), Ok(()));
    drop((many, remote));
    one.stop();
    two.stop();
    server.stop();
}

#[test]
fn more_flock_waiters_than_a_small_leader_takes_are_all_served() {
    const WAITERS: usize = 1100;
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let (mount, at) = volume.mount("a");
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile);
    let raised = rustix::process::Rlimit { current: limit.maximum, ..limit };
    rustix::process::setrlimit(rustix::process::Resource::Nofile, raised).unwrap();
    let holder = File::create(at.join("file")).unwrap();
    flock(&holder, FlockOperation::LockExclusive).unwrap();
    thread::scope(|scope| {
        for _ in 0..WAITERS {
            let file = File::open(at.join("file")).unwrap();
            scope.spawn(move || {
                flock(&file, FlockOperation::LockExclusive).unwrap();
                flock(&file, FlockOperation::Unlock).unwrap();
            });
        }
        // Dropped first if the wait fails, so that the threads end.
        let holder = holder;
        let line = format!("file_locks.awaited {WAITERS}\n");
        until("all wait", || status(&at, COUNTERS_XATTR).contains(&line).then_some(()));
        flock(&holder, FlockOperation::Unlock).unwrap();
    });
    mount.stop();
    server.stop();
}

#[test]
#[ignore = "slow; cargo xtask nightly runs it"]
fn seventy_thousand_open_files_leave_the_mount_usable() {
    const HOLD: &str = r#"ulimit -n 3600 || exit
        for ((i = 0; i < 3500; i++)); do exec {fd}<"$0" || exit; done; echo holding >&2; read"#;
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let (mount, at) = volume.mount("a");
    fs::write(at.join("file"), "data").unwrap();
    let hold = |_| {
        let mut bash = Command::new("bash");
        bash.args(["-c", HOLD]).arg(at.join("file")).stdin(Stdio::piped());
        let mut holder = Process::start(&mut bash);
        holder.expect_line("holding");
        holder
    };
    let holders: Vec<Process> = (0..20).map(hold).collect();
    assert_eq!(fs::read_dir(&at).unwrap().count(), 1);
    holders.into_iter().for_each(|mut holder| holder.kill());
    mount.stop();
    server.stop();
}
