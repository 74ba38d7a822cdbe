//! Durability through syncfs(2) and umount(2), and the `fuseblk` mount that provides it.
//!
//! Needs root and /dev/fuse. No test calls sync(2), which would reach other tests' mounts.

use crate::namespace::Namespace;
use crate::needs::Need;
use crate::process::{Process, is_alone, program, until};
use crate::volume::{Mount, Volume};
use rustix::fs::syncfs;
use rustix::io::Errno;
use rustix::process::Pid;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;

/// Part of the warning of a mount that syncfs does not reach.
const WARNING: &str = "syncfs do not wait";

fn volume_with_loop_devices() -> Option<Volume> {
    let volume = Volume::make("64M")?;
    if !Need::LoopDevices.is_met() {
        return None;
    }
    Some(volume)
}

/// Mounts with a command that runs the program. Returns the warning about syncfs too, if any.
fn mount_by(mut command: Command, volume: &Volume, options: &str) -> (Mount, Option<String>) {
    let at = volume.at("at");
    command.args(["mount", "-f", "-o", options]).arg(volume.device()).arg(&at);
    let mut mount = Mount { process: Process::start(&mut command), at };
    let log = mount.process.lines_until("is mounted at");
    (mount, log.into_iter().find(|line| line.contains(WARNING)))
}

/// A mount that syncfs(2) waits for. It `uses_page` as before Linux 6.18, or what the kernel needs.
fn mount_with_syncfs(volume: &Volume, options: &str, uses_page: bool) -> Mount {
    let mut command = Command::new(program());
    if uses_page {
        command.env("OUTRIDER_TEST_NO_SYNCFS", "1");
    }
    let (mount, warning) = mount_by(command, volume, options);
    assert_eq!(warning, None);
    mount
}

/// The process that dirties a mount's sync page.
fn page_writer(mount: &Mount) -> Option<Pid> {
    mount.process.children_with("sync-page").pop()
}

/// The source and type of the mount at a path.
fn table_entry(at: &Path) -> Option<(String, String)> {
    let table = fs::read_to_string("/proc/self/mounts").unwrap();
    let mut lines = table.lines().map(|line| line.split(' ').collect::<Vec<_>>());
    lines.find(|line| Path::new(line[1]) == at).map(|line| (line[0].into(), line[2].into()))
}

#[test]
fn files_survive_a_crash_after_syncfs() {
    crash_after_syncfs(false, |_| ());
}

#[test]
fn files_survive_a_crash_after_syncfs_by_the_page_and_a_reload() {
    crash_after_syncfs(true, |mount| {
        fs::write(mount.at.join("first"), "data").unwrap();
        assert!(Command::new(program()).arg("reload").arg(&mount.at).status().unwrap().success());
        syncfs(File::open(&mount.at).unwrap()).unwrap();
    });
}

fn crash_after_syncfs(uses_page: bool, prepare: impl FnOnce(&Mount)) {
    let Some(volume) = volume_with_loop_devices() else { return };
    let mut server = volume.serve();
    let mount = mount_with_syncfs(&volume, "nocache", uses_page);
    prepare(&mount);
    let root = File::open(&mount.at).unwrap();
    (0..50).for_each(|name| fs::write(mount.at.join(name.to_string()), "data").unwrap());
    syncfs(&root).unwrap();
    mount.kill();
    let (mount, at) = volume.mount("again");
    (0..50).for_each(|name| assert_eq!(fs::read(at.join(name.to_string())).unwrap(), b"data"));
    mount.stop();
    server.stop();
}

#[test]
fn syncfs_without_a_server_times_out_and_keeps_the_changes() {
    syncfs_without_a_server(false);
}

#[test]
fn syncfs_by_the_page_times_out_too() {
    syncfs_without_a_server(true);
}

fn syncfs_without_a_server(uses_page: bool) {
    let Some(volume) = volume_with_loop_devices() else { return };
    let mut server = volume.serve();
    let mut mount = mount_with_syncfs(&volume, "nojournal,sync_timeout=1", uses_page);
    let file = File::create(mount.at.join("file")).unwrap();
    file.sync_all().unwrap();
    server.stop();
    assert_eq!(syncfs(&file), Ok(()), "a clean mount needs no server");
    file.set_len(7).unwrap();
    assert_eq!(syncfs(&file), Err(Errno::IO));
    mount.process.expect_line("sync timed out");
    let mut server = volume.serve();
    until("syncfs succeeds", || syncfs(&file).ok());
    assert_eq!(file.metadata().unwrap().len(), 7);
    drop(file);
    mount.stop();
    server.stop();
}

#[cfg(debug_assertions)]
#[test]
fn writer_of_a_dirty_page_ends_with_its_mount() {
    let Some(volume) = volume_with_loop_devices() else { return };
    let mut server = volume.serve();
    for end in [Mount::stop, Mount::kill] {
        let mount = mount_with_syncfs(&volume, "nowatchdog", true);
        fs::write(mount.at.join("file"), "data").unwrap();
        let status = format!("/proc/{}/status", page_writer(&mount).unwrap());
        end(mount);

        let is_alive = || fs::read_to_string(&status).is_ok_and(|text| !text.contains("zombie"));
        until("the writer has exited", || (!is_alive()).then_some(()));
    }
    server.stop();
}

#[test]
fn umount_syscall_waits_until_the_daemon_has_committed_and_exited() {
    // A fork by another test would keep a closed file open, and so the mount busy.
    if !is_alone() {
        return;
    }
    let Some(volume) = volume_with_loop_devices() else { return };
    let mut server = volume.serve();
    let (mut mount, at) = volume.mount_with("at", "nojournal,sync_timeout=300");
    fs::write(at.join("file"), "old").unwrap();
    server.stop();
    fs::write(at.join("file"), "new").unwrap();
    let mut umount = Process::start(Command::new("umount").arg("-ic").arg(&at));
    until("it is out of the table", || table_entry(&at).is_none().then_some(()));
    assert!(umount.is_running());
    let mut server = volume.serve();
    assert!(umount.wait().success());
    assert!(!mount.process.is_running());
    assert!(mount.process.wait().success());
    let (mount, at) = volume.mount("at");
    assert_eq!(fs::read(at.join("file")).unwrap(), b"new");
    mount.stop();
    server.stop();
}

#[test]
fn lazy_umount_command_does_not_wait_for_a_server() {
    let Some(volume) = volume_with_loop_devices() else { return };
    let mut server = volume.serve();
    let (mut mount, at) = volume.mount_with("at", "nojournal,sync_timeout=300");
    fs::write(at.join("file"), "old").unwrap();
    server.stop();
    fs::write(at.join("file"), "new").unwrap();
    let mut umount = Process::start(Command::new(program()).args(["umount", "-l"]).arg(&at));
    assert!(umount.wait().success());
    assert!(mount.process.is_running());
}

#[test]
fn clean_client_exits_when_no_server_is_left() {
    // A fork by another test would keep a closed file open, and so the mount busy.
    if !is_alone() {
        return;
    }
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let (mut mount, at) = volume.mount_with("at", "nojournal");
    File::create(at.join("file")).unwrap().sync_all().unwrap();
    server.stop();
    let mut umount = Process::start(Command::new(program()).arg("umount").arg(&at));
    assert!(umount.wait().success());
    mount.process.expect_line("all changes are durable");
    assert!(mount.process.wait().success());
}

#[test]
fn table_shows_the_volume_and_the_loop_device_detaches_after_a_crash() {
    let Some(volume) = volume_with_loop_devices() else { return };
    let mut server = volume.serve();
    let (mount, at) = volume.mount("at");
    let source = volume.device().to_str().unwrap().to_owned();
    assert_eq!(table_entry(&at), Some((source, "fuseblk.outrider".to_owned())));
    let number = fs::metadata(&at).unwrap().dev();
    let sys = format!("/sys/dev/block/{}:{}", rustix::fs::major(number), rustix::fs::minor(number));
    let read = |name| fs::read_to_string(format!("{sys}/{name}")).ok();
    assert_eq!(read("loop/autoclear").as_deref(), Some("1\n"));
    // Another test may attach the device again at once, but that changes its sequence number.
    let sequence = read("diskseq");
    mount.kill();
    until("it is detached", || {
        (read("loop/autoclear").is_none() || read("diskseq") != sequence).then_some(())
    });
    server.stop();
}

#[test]
fn unmount_removes_its_own_loop_device_and_no_other() {
    if !Need::Python.is_met() {
        return;
    }
    let Some(volume) = volume_with_loop_devices() else { return };
    let control = |request: u32, index: u32| {
        let call =
            format!("import fcntl; fcntl.ioctl(open('/dev/loop-control'), {request}, {index})");
        Command::new("python3").args(["-c", &call]).output().unwrap().status.success()
    };
    let (add, remove) = (0x4c80, 0x4c81);
    let other = (5000..6000).find(|index| control(add, *index)).unwrap();
    let mut server = volume.serve();
    let (mount, at) = volume.mount("at");
    let number = fs::metadata(&at).unwrap().dev();
    let sys = format!("/sys/dev/block/{}:{}", rustix::fs::major(number), rustix::fs::minor(number));
    mount.stop();
    until("its device is removed", || (!Path::new(&sys).exists()).then_some(()));
    server.stop();
    assert!(control(remove, other), "loop{other} is gone");
}

#[test]
fn plain_mount_warns_and_writes_its_journal_when_idle() {
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let (mount, warning) = mount_by(Command::new(program()), &volume, "nofuseblk");
    assert_eq!(table_entry(&mount.at).unwrap().1, "fuse.outrider");
    assert!(warning.is_some());
    until("the journal is written without an fsync", || {
        fs::write(mount.at.join("file"), "data").unwrap();
        std::thread::sleep(std::time::Duration::from_millis(100));
        let counters = Command::new(program()).arg("counters").arg(&mount.at).output().unwrap();
        let counters = String::from_utf8(counters.stdout).unwrap();
        let line = counters.lines().find(|line| line.starts_with("journal.entries")).unwrap();
        (line.split_whitespace().last() != Some("0")).then_some(())
    });
    mount.stop();
    server.stop();
}

#[test]
fn mount_falls_back_without_loop_devices_unless_fuseblk_is_required() {
    let Some(volume) = volume_with_loop_devices() else { return };
    let mut server = volume.serve();
    let namespace = Namespace::new(&volume);
    namespace.sh("mount --bind /dev/null /dev/loop-control; mkdir $D/at");
    let refused = namespace.try_sh("$OUTRIDER mount -o fuseblk $D/volume $D/at");
    assert!(String::from_utf8(refused.stderr).unwrap().contains("-o fuseblk needs"));
    assert_eq!(refused.status.code(), Some(1));
    let (mount, warning) = mount_by(namespace.command(program()), &volume, "rw");
    assert!(warning.unwrap().contains("a fuseblk mount failed: loop device"));
    assert_eq!(namespace.sh("echo data > $D/at/file; findmnt -no FSTYPE $D/at"), "fuse.outrider");
    mount.stop();
    server.stop();
}

#[test]
fn killed_daemon_exits_although_it_is_the_last_process_of_its_mount_namespace() {
    let Some(volume) = volume_with_loop_devices() else { return };
    let mut server = volume.serve();
    let mut namespace = Namespace::new(&volume);
    let (mut mount, _) = mount_by(namespace.command(program()), &volume, "fuseblk,nowatchdog");
    namespace.holder.kill();
    mount.process.signal(rustix::process::Signal::KILL);
    assert!(!mount.process.wait().success());
    server.stop();
}
