//! Files that are exported as virtual disks.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod clones;
mod crashes;
mod evictions;
mod guest;
mod images;
mod paths;
mod qemu;
mod service;
mod states;

use crate::cli::json::compare;
use crate::faulty_device::{Fault, FaultyDevice};
use crate::loop_device::LoopDevice;
use crate::needs::Need;
use crate::process::{Process, until};
use crate::volume::{Mount, Volume};
use guest::{BUFFERS, DISCARD, FLUSH, Guest, MEMORY, READ, Request, WRITE, ZERO, rings};
use outrider_tests::sim::rng::Rng;
use rustix::process::Signal;
use serde_json::Value;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use zerocopy::IntoBytes;

const SIZE: u64 = 8 << 20;
const IOERR: Result<Vec<u8>, u8> = Err(1);

/// The mounts `one` and `two`, with the file `image`. The first has io_uring, on a loop device.
struct Site {
    one: Mount,
    two: Mount,
    server: Process,
    device: LoopDevice,
    volume: Volume,
}

impl Site {
    fn new() -> Option<Site> {
        Site::on(Volume::with("256M", 1, &["--recovery-ms", "11000", "-O", "quotas"])?, None, "rw")
    }

    /// The first mount has these options, and reaches the volume through `path`.
    fn on(volume: Volume, path: Option<PathBuf>, options: &str) -> Option<Site> {
        let device = match path {
            Some(path) => LoopDevice::with(&path, &["--direct-io=on"]),
            None => LoopDevice::over(&volume.device()),
        }?;
        let server = volume.serve();
        let at = volume.at("one");
        let one = Mount::start(
            &mut volume.command(&["mount", "-f", "-o", options, device.name(), "one"]),
            &at,
        );
        let site = Site { one, two: volume.mount("two").0, server, device, volume };
        site.sh(&format!("truncate -s {SIZE} one/image && sync one/image"));
        Some(site)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.volume.dir().join(name)
    }

    /// Runs a script, so that this process has no file of the mounts open. Returns its output.
    fn sh(&self, script: &str) -> Vec<u8> {
        let output = Command::new("sh")
            .args(["-c", script])
            .current_dir(self.volume.dir())
            .output()
            .unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        output.stdout
    }

    /// Exports the image of a mount on the socket `MOUNT.sock`.
    fn export(&self, mount: &str, options: &[&str]) -> PathBuf {
        let (image, socket) = (format!("{mount}/image"), format!("{mount}.sock"));
        self.volume.succeeds(&[&["export", "add", &image, &socket], options].concat());
        self.path(&socket)
    }

    fn listed(&self, mount: &str) -> Value {
        compare(&["export", "list"], &self.path(mount), &[])["exports"][0].clone()
    }

    fn await_state(&self, mount: &str, state: &str) {
        until(state, || (self.listed(mount)["state"] == state).then_some(()));
    }

    /// Ends the process that has taken over `one`, which no variable owns.
    fn finish_after_crash(mut self) {
        self.one.process.expect_line("reported the exit");
        self.volume.succeeds(&["export", "remove", "-f", "one.sock"]);
        // `outrider umount` may report the crash.
        self.sh("! mountpoint -q one || umount -i one");
        until("it has left", || {
            (self.volume.leader()["mounts"].as_array()?.len() == 1).then_some(())
        });
    }

    fn finish(mut self) {
        self.one.stop();
        self.two.stop();
        self.server.stop();
        self.volume.check();
    }
}

/// What a guest gets for reads of these offsets and lengths.
pub(crate) fn read_disk(socket: &std::path::Path, reads: &[(u64, usize)]) -> Vec<Option<Vec<u8>>> {
    let mut guest = Guest::on(socket);
    reads.iter().map(|(at, len)| guest.run(READ, *at, &vec![0; *len]).ok()).collect()
}

fn range(kind: u64, at: u64, len: u64, flags: u64) -> Request {
    (kind, 0, [at / 512, (len / 512) | flags << 32].as_bytes().to_vec())
}

/// Sends random requests to different sectors, applies them to `model`, and returns the expected
/// results.
fn send_random(guest: &mut Guest, model: &mut [u8], rng: &mut Rng) -> Vec<Result<Vec<u8>, u8>> {
    let (mut requests, mut expected) = (Vec::new(), Vec::new());
    let (unit, most) = rng.one_of(&[(512, 12), (4096, 3), (4096, 400)]);
    let mut at = unit * rng.below(200);
    guest.skew = rng.one_of(&[0, 0, 512, 7]);
    while let len = unit * rng.within(1..=most)
        && at + len <= SIZE
        && requests.len() < 100
    {
        let bytes = &mut model[at as usize..(at + len) as usize];
        let request = match rng.below(12) {
            0 => (FLUSH, 0, Vec::new()),
            1 | 2 => {
                bytes.fill(0);
                let (kind, flags) = rng.one_of(&[(DISCARD, 0), (ZERO, 0), (ZERO, 1)]);
                range(kind, at, len, flags)
            }
            3..=6 => (READ, at, vec![0xee; len as usize]),
            _ => {
                rng.fill(bytes);
                (WRITE, at, bytes.to_vec())
            }
        };
        expected.push(Ok(if request.0 == READ { bytes.to_vec() } else { request.2.clone() }));
        requests.push(request);
        at += len;
    }
    guest.send(&requests);
    expected
}

#[test]
fn guest_matches_a_model_through_reloads_and_migrations() {
    let Some(site) = Site::new() else { return };
    let (mounts, sockets) = (["one", "two"], ["one", "two"].map(|mount| site.export(mount, &[])));
    let (mut guest, mut model, mut rng) =
        (Guest::on(&sockets[0]), vec![0; SIZE as usize], Rng::new(1));
    assert_eq!(guest.capacity, SIZE);
    for round in 0..45 {
        let (expected, host) = (send_random(&mut guest, &mut model, &mut rng), round / 15 % 2);
        if round % 15 == 7 {
            site.volume.succeeds(&["reload", mounts[host]]);
        } else if round % 15 == 14 {
            guest.stop();
            guest.connect(&sockets[1 - host]);
        }
        assert!(guest.finish() == expected, "round {round}");
        if round % 4 == 0 {
            assert!(site.sh("cmp one/image two/image && cat one/image") == model, "round {round}");
        }
    }
    site.finish();
}

#[test]
fn top_shows_the_exports_of_all_hosts_with_the_busiest_first() {
    let Some(site) = Site::new() else { return };
    // More than one report holds.
    for nth in 0..9 {
        let (image, socket) = (format!("one/idle{nth}"), format!("{nth}.sock"));
        site.sh(&format!("truncate -s 1M {image}"));
        site.volume.succeeds(&["export", "add", &image, &socket]);
    }
    let (mut guest, device) = (Guest::on(&site.export("one", &[])), site.volume.device());
    let report = until("the guest's writes are shown", || {
        let device = device.clone();
        let top = std::thread::spawn(move || compare(&["top", "--interval=1"], &device, &[]));
        while !top.is_finished() {
            guest.run(WRITE, 0, &[1; 4096]).unwrap();
        }
        Some(top.join().unwrap()).filter(|it| {
            it["exports"][0]["path"] == "/image"
                && it["exports"][0]["traffic"]["bytes_written"] != 0
        })
    });
    assert_eq!(report["exports"].as_array().unwrap().len(), 10);
    let written = |list: &str| &report[list][0]["traffic"]["bytes_written"];
    assert_eq!(written("mounts"), written("exports"));
    drop(guest);
    (0..9).for_each(|nth| site.volume.succeeds(&["export", "remove", &format!("{nth}.sock")]));
    site.finish();
}

#[test]
fn whole_blocks_are_not_copied_and_local_readers_see_them() {
    if !Need::Python.is_met() {
        return;
    }
    let Some(site) = Volume::make("256M").and_then(|it| Site::on(it, None, "pagecache")) else {
        return;
    };
    let (image, mut guest) = (site.path("one/image"), Guest::on(&site.export("one", &[])));
    // The reader maps the file, and so has cached pages.
    let script = "import mmap, os, sys\nm = mmap.mmap(os.open(sys.argv[1], 0), 0, prot=1)\n\
        for _ in sys.stdin: print('byte', m[8192], file=sys.stderr)";
    let mut reader = Process::start(
        Command::new("python3").args(["-c", script]).arg(&image).stdin(Stdio::piped()),
    );
    for (request, byte) in [
        ((WRITE, 8192, vec![1; 4096]), 1),
        ((WRITE, 8192, vec![2; 4096]), 2),
        (range(DISCARD, 0, SIZE, 0), 0),
    ] {
        let before = image.metadata().unwrap().modified().unwrap();
        guest.run(request.0, request.1, &request.2).unwrap();
        let after = image.metadata().unwrap();
        assert_ne!(after.modified().unwrap(), before);
        assert_eq!(after.blocks() * 512, if byte == 0 { 0 } else { 1 << 20 });
        reader.send_line("");
        assert_eq!(reader.expect_line("byte"), format!("byte {byte}"));
        assert_eq!(guest.run(READ, 8192, &[9; 4096]), Ok(vec![byte; 4096]));
    }
    reader.kill();
    let listed =
        until("it is synced", || Some(site.listed("one")).filter(|it| it["unsynced"] == false));
    assert_eq!(["reads", "writes", "discards", "copies"].map(|it| &listed[it]), [3, 2, 1, 0]);
    assert_eq!(compare(&["status"], &site.one.at, &[])["exports"][0], listed);
    let metrics = String::from_utf8(site.volume.outrider(&["metrics", "one"]).stdout).unwrap();
    assert!(
        metrics.lines().any(|it| it.contains("state=\"running\"")
            && it.starts_with("outrider_mount_exports")
            && it.ends_with(" 1")),
        "{metrics}"
    );
    site.finish();
}

#[test]
fn written_guest_pages_are_logged() {
    let Some(site) = Site::new() else { return };
    let mut guest = Guest::on(&site.export("one", &[]));
    guest.send(&[(READ, 0, vec![1; 8192]), (WRITE, 8192, vec![1; 4096])]);
    guest.finish();
    guest.stop();
    let mut log = [0u8; 4096];
    guest.log.read_exact_at(&mut log, 0).unwrap();
    let is_logged = |at: u64| log[at as usize >> 15] >> (at >> 12 & 7) & 1 == 1;
    // The status, the data that was read, the other status, and the data that was written.
    assert_eq!(
        [0, 1, 2, 3, 4].map(|page| is_logged(BUFFERS + 4096 * page)),
        [true, true, true, true, false]
    );
    assert_eq!(rings(1).map(is_logged), [false, false, true]);
    site.finish();
}

#[test]
fn only_a_started_queue_interrupts() {
    let Some(site) = Site::new() else { return };
    let guest = Guest::on(&site.export("one", &[]));
    assert!(guest.interrupts_through_new_descriptor());
    guest.stop();
    assert!(!guest.interrupts_through_new_descriptor());
    site.finish();
}

#[test]
fn bad_input_ends_only_its_connection() {
    let Some(mut site) = Site::new() else { return };
    let socket = site.export("one", &[]);
    for (at, word) in [(16, MEMORY - 1), (16, u64::MAX), (24, 512 | 1 << 32), (40, 1), (8, 4 << 32)]
    {
        let mut guest = Guest::on(&socket);
        guest.prepare(&[(WRITE, 0, vec![1; 512])]);
        guest.put(rings(0)[0] + at, word.as_bytes());
        guest.publish();
        site.one.process.expect_line("the connection is closed: a request");
        until("it is closed", || guest.is_disconnected().then_some(()));
    }
    let guest = Guest::on(&socket);
    guest.memory.set_len(0).unwrap();
    guest.kick();
    site.one.process.expect_line("guest memory has shrunk");
    site.await_state("one", "listening");
    let mut peer = UnixStream::connect(&socket).unwrap();
    peer.write_all(&[0xff; 64]).unwrap();
    site.one.process.expect_line("the connection is closed");
    site.await_state("one", "listening");

    let mut guest = Guest::on(&socket);
    assert_eq!(guest.run(WRITE, SIZE - 512, &[1; 1024]), IOERR);
    assert_eq!(guest.run(READ, 0, &[1; 100]), IOERR);
    assert_eq!(guest.run(99, 0, &[]), Err(2));
    assert_eq!(guest.run(READ, 0, &[1; 512]), Ok(vec![0; 512]));
    site.sh("truncate -s 4096 two/image");
    assert_eq!([WRITE, READ].map(|kind| guest.run(kind, 0, &[1; 8192])), [IOERR; 2]);
    assert_eq!(site.sh("cat one/image"), [0; 4096]);
    drop(guest);

    // Half a message does not keep the export from being removed.
    site.await_state("one", "listening");
    let mut peer = UnixStream::connect(&socket).unwrap();
    peer.write_all(&[1]).unwrap();
    site.await_state("one", "connected");
    site.volume.succeeds(&["export", "remove", "--force", "one.sock"]);
    site.finish();
}

#[test]
fn second_guest_is_refused_unless_the_disk_is_shared() {
    if !Need::Python.is_met() {
        return;
    }
    let Some(site) = Site::new() else { return };
    let socket = site.export("one", &[]);
    let mut first = Guest::on(&socket);
    first.run(WRITE, 0, &[1; 512]).unwrap();
    site.volume.succeeds(&["reload", "one"]);
    let mut second = Guest::on(&site.export("two", &[]));
    assert_eq!(second.run(WRITE, 0, &[2; 512]), IOERR);
    assert_eq!(site.listed("two")["state"], "blocked");
    // The second stays refused when the first has ended.
    drop(first);
    let has_holder = || {
        site.sh("python3 -c 'import fcntl; fcntl.lockf(3, 6, 300)' 3>>two/image || echo") == b"\n"
    };
    until("the lock is free", || (!has_holder()).then_some(()));
    site.volume.succeeds(&["reload", "two"]);
    assert_eq!(second.run(WRITE, 0, &[2; 512]), IOERR);
    // It has never read the image, and so tries again when its queues restart.
    second.stop();
    second.start_queues();
    second.run(WRITE, 0, &[2; 512]).unwrap();
    drop(second);
    let mut first = Guest::on(&socket);
    first.run(WRITE, 0, &[1; 512]).unwrap();
    site.volume.succeeds(&["export", "remove", "-f", "two.sock"]);
    let mut reader = Guest::on(&site.export("two", &["--shared", "--read-only"]));
    assert_eq!(reader.run(WRITE, 0, &[2; 512]), IOERR);
    assert_eq!(reader.run(READ, 0, &[0; 512]), Ok(vec![1; 512]));
    site.finish();
}

#[test]
fn quota_and_freeze_apply_to_a_guest() {
    let Some(site) = Site::new() else { return };
    site.sh("chown 4711 one/image");
    site.volume.succeeds(&["quota", "set", "--user", "4711", "--bytes", "64K", "one"]);
    let mut guest = Guest::on(&site.export("one", &[]));
    site.volume.succeeds(&["freeze", "two"]);
    guest.send(&(0..32).map(|nth| (WRITE, nth << 18, vec![1; 4096])).collect::<Vec<_>>());
    assert!(site.sh("cat two/image") == vec![0; SIZE as usize] && !guest.is_idle());
    site.volume.succeeds(&["thaw", "two"]);
    assert_eq!(guest.finish().iter().flatten().count(), 16);
    site.finish();
}

#[test]
fn exit_is_reported_only_after_the_last_write() {
    let Some(volume) = Volume::make("256M") else { return };
    let device = FaultyDevice::over(&volume.device(), &Fault::None);
    let Some(mut site) = Site::on(volume, Some(device.path()), "rejoin=never") else { return };
    let mut guest = Guest::on(&site.export("one", &[]));
    let held = device.hold_write_of(&[0xa7; 4096]);
    guest.send(&[(WRITE, 0, vec![0xa7; 4096])]);
    let write = until("the device has the write", || held.try_recv().ok());
    site.one.process.signal(Signal::KILL);
    let line = site.one.process.expect_line("the exit of client");
    assert!(line.contains("the device has not ended its writes"), "{line}");
    let is_locked = || File::open(site.device.name()).unwrap().try_lock().is_err();
    assert!(is_locked(), "repair could write to the device");
    drop(write);
    site.one.process.expect_line("reported the exit");
}

#[test]
fn killed_mount_exits_although_only_its_export_keeps_it_mounted() {
    let Some(mut site) = Site::new() else { return };
    site.export("one", &[]);
    site.sh("umount -il one");
    site.one.process.signal(Signal::KILL);
    site.one.process.expect_line("reported the exit");
}

#[test]
fn export_that_is_the_last_user_of_its_mount_outlasts_a_crash() {
    let Some(site) = Site::new() else { return };
    let mut guest = Guest::on(&site.export("one", &[]));
    site.await_state("one", "running");
    site.sh("umount -il one");
    site.one.crash();
    guest.run(WRITE, 0, &[1; 512]).unwrap();
    site.finish_after_crash();
}

#[test]
fn mount_exits_when_an_export_is_its_last_user() {
    for is_removed in [true, false] {
        let volume = Volume::make("256M");
        let Some(mut site) = volume.and_then(|it| Site::on(it, None, "nowatchdog")) else { return };
        site.export("one", &[]);
        if is_removed {
            site.sh("umount -il one");
            site.volume.succeeds(&["export", "remove", "one.sock"]);
        } else {
            site.sh("echo unsynced >> one/image");
            site.one.process.signal(Signal::TERM);
        }
        assert!(site.one.process.wait().success());
    }
}

#[test]
fn requests_that_wait_end_with_their_guest() {
    let Some(site) = Site::new() else { return };
    let socket = site.export("one", &[]);
    let mut guest = Guest::on(&socket);
    site.await_state("one", "running");
    site.volume.succeeds(&["freeze", "two"]);
    guest.send(&[(WRITE, 0, vec![1; 4096])]);
    assert!(site.sh("cat two/image") == vec![0; SIZE as usize] && !guest.is_idle());
    drop(guest);
    site.await_state("one", "listening");
    site.volume.succeeds(&["thaw", "two"]);
    site.finish();
}

#[test]
fn mistakes_are_refused() {
    let Some(site) = Site::new() else { return };
    site.sh(r"touch one/empty; printf 'QFI\373' > one/qcow; truncate -s 1M one/qcow");
    let guest = Guest::on(&site.export("one", &[]));
    assert_eq!(site.path("one.sock").metadata().unwrap().mode() & 0o777, 0o600);
    for (args, expected) in [
        ("export add volume new", "not in an Outrider mount"),
        ("export add one new", "not a regular file"),
        ("export add one/empty new", "multiple of 512"),
        ("export add one/qcow new", "qcow2"),
        ("export add two/image one.sock", "exists already"),
        ("export add one/image volume", "exists already"),
        ("export remove one.sock", "is connected"),
        ("umount one", "export"),
        ("export add one/image one/socket", "a local directory"),
        ("mount -o remount,ro volume one", "writable exports"),
    ] {
        site.volume.fails(&args.split(' ').collect::<Vec<_>>(), expected);
    }
    drop(guest);
    site.volume.succeeds(&["export", "remove", "one.sock"]);
    assert!(!site.path("one.sock").exists() && !site.path("new").exists());
    site.finish();
}
