//! A mount that is killed together with its watchdog, while a thread waits in a notification.
//!
//! Needs root, /dev/fuse and Python.

use crate::faulty_device::{Fault, FaultyDevice};
use crate::needs::Need;
use crate::process::{Process, is_linux_at_least, program, until};
use crate::volume::{Mount, Volume, await_restartable};
use outrider_hosted::fuse::abort_if_stranded;
use outrider_hosted::sys::mountinfo::mounts;
use outrider_hosted::sys::procfs;
use rustix::mount::{UnmountFlags, unmount};
use rustix::process::{Pid, Signal, kill_process};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Dirties mapped pages for each line of its input, and keeps them until that ends.
///
/// The write-back of the first pages is redirected, and acknowledged at once. The next page waits
/// for the file's mark, whose sync waits for those.
const STORES: &str = "import mmap, os, sys
file = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT)
os.write(file, bytes(262144)); os.fsync(file)
pages = mmap.mmap(file, 0)
for _ in sys.stdin: pages[:] = b'x' * len(pages); print('stored', file=sys.stderr, flush=True)";

/// The time in which a notification must begin to wait, and that for which it must go on waiting.
const BEGINNING_TIME: Duration = Duration::from_secs(2);
const WAITING_TIME: Duration = Duration::from_millis(200);

/// Frees the mount at this path if the test fails.
struct Rescue<'a>(&'a Path);

impl Drop for Rescue<'_> {
    fn drop(&mut self) {
        // This fails if the test has unmounted it.
        let _ = unmount(self.0, UnmountFlags::FORCE | UnmountFlags::DETACH);
    }
}

/// The name and the state of each thread that has not exited.
fn threads(process: &Process) -> Vec<(String, char)> {
    let all = procfs::Process::all(&procfs::Process::listed(process.id()).path("task"));
    all.filter_map(|(_, it)| it.name().zip(it.state())).filter(|it| it.1 != 'Z').collect()
}

/// Strands a mount, which must exit after `remedy`. That gets the device, the mount point, and
/// whether the mount is stranded: some kernels let SIGKILL end the notification.
fn ends_after(remedy: impl FnOnce(&Path, &Path, bool)) {
    // On earlier kernels, a notification need not wait for the write-back.
    let can_run = is_linux_at_least([6, 16]) && Need::Python.is_met();
    // A smaller volume has no space to spare for redirects.
    let Some(volume) = Volume::make("256M").filter(|_| can_run) else { return };
    let (_server, (_other, there)) = (volume.serve(), volume.mount("other"));
    let (device, at) = (FaultyDevice::over(&volume.device(), &Fault::None), volume.at("at"));
    let mut mount = start_mount(&device.path(), &at);
    let _rescue = Rescue(&at);
    let pid = Pid::from_raw(mount.process.id().cast_signed()).unwrap();
    await_restartable(pid);
    let entry = mounts().unwrap().into_iter().rfind(|it| it.path == at).unwrap();
    assert!(!abort_if_stranded(&entry).unwrap(), "the mount is alive");

    let mut python = Command::new("python3");
    let mut user =
        Process::start(python.args(["-c", STORES]).arg(at.join("file")).stdin(Stdio::piped()));
    let blocked = ("inval".to_owned(), 'D');

    // Anything on the machine can begin the write-back first, such as a `sync`. Then none waits.
    let (write, _reader) = until("the notification waits", || {
        let held = device.hold_write_of(&[b'x'; 4096]);
        user.send_line("");
        user.expect_line("stored");
        let mut cat = Command::new("cat");
        let mut reader = Process::start(cat.arg(there.join("file")).stdout(Stdio::null()));
        let write = until("the device has the write-back", || held.try_recv().ok());

        let (start, mut last_running) = (Instant::now(), Instant::now());
        let is_waiting = until("the notification waits or has ended", || {
            if !threads(&mount.process).contains(&blocked) {
                last_running = Instant::now();
                return (start.elapsed() > BEGINNING_TIME).then_some(false);
            }
            (last_running.elapsed() > WAITING_TIME).then_some(true)
        });
        if is_waiting {
            return Some((write, reader));
        }
        drop(write);
        reader.wait();
        None
    });

    let watchdog = mount.process.watchdog().unwrap();
    kill_process(watchdog, Signal::STOP).unwrap();
    kill_process(pid, Signal::KILL).unwrap();
    drop(write);
    let is_stranded = until("no other thread is left", || {
        let left = threads(&mount.process);
        left.iter().all(|thread| *thread == blocked).then_some(!left.is_empty())
    });
    let is_aborted = abort_if_stranded(&entry);
    kill_process(watchdog, Signal::KILL).unwrap();
    assert!(!is_aborted.unwrap(), "its watchdog could have restarted it");
    assert!(!is_stranded || mount.process.is_running());

    remedy(&device.path(), &at, is_stranded);
    mount.process.wait();
    user.close_stdin();
    user.wait();
}

fn start_mount(device: &Path, at: &Path) -> Mount {
    // With a trailing slash, as a shell completes it.
    Mount::start(Command::new(program()).args(["mount", "-f"]).arg(device).arg(at.join("")), at)
}

#[test]
fn umount_ends_a_killed_mount_that_cannot_exit() {
    ends_after(|_, at, _| {
        let mut umount = Process::start(Command::new(program()).args(["umount", "-l"]).arg(at));
        assert!(umount.wait().success());
    });
}

#[test]
fn forced_umount_ends_it_from_another_pid_namespace() {
    ends_after(|_, at, is_stranded| {
        let mut unshare = Command::new("unshare");
        unshare.args(["--pid", "--kill-child", "--mount-proc"]).arg(program());
        let mut umount = Process::start(unshare.args(["umount", "-f"]).arg(at));
        if !is_stranded {
            umount.expect_line("its process died");
        }
        assert_eq!(umount.wait().success(), is_stranded);
    });
}

#[test]
fn new_mount_replaces_it() {
    ends_after(|device, at, _| start_mount(device, at).kill());
}
