//! `outrider top`, the byte counters, and the paths in `status` and `locks`.
//!
//! Needs root and /dev/fuse.

use super::json::compare;
use crate::checksums::Site;
use crate::needs::Need;
use crate::process::{program, until};
use crate::volume::{Mount, Volume};
use outrider_cluster::slow_disk::{HEARTBEAT_BLOCKS, SlowDisk};
use rustix::fs::OFlags;
use rustix::process::Signal;
use serde_json::{Value, json};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::Duration;

const TOP: &[&str] = &["top", "--interval=1"];

fn text(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn shown(args: &[&str], at: &Path) -> String {
    text(Command::new(program()).args(args).arg(at))
}

/// Repeats `work` until `observe` has returned.
fn during<T: Send>(mut work: impl FnMut(), observe: impl FnOnce() -> T + Send) -> T {
    thread::scope(|scope| {
        let observer = scope.spawn(observe);
        while !observer.is_finished() {
            work();
        }
        observer.join().unwrap()
    })
}

/// The first report that matches.
fn report(at: &Path, matches: impl Fn(&Value) -> bool) -> Value {
    until("top shows it", || {
        Some(compare(TOP, at, &[])).inspect(|it| println!("{it}")).filter(&matches)
    })
}

#[test]
fn bytes_of_programs_are_counted_on_their_own_mount() {
    Volume::on_two_hosts(|one, two| {
        fs::write(one.join("file"), vec![1; 300_001]).unwrap();
        fs::read(two.join("file")).unwrap();
        for (at, expected) in [(one, ["0", "300001"]), (two, ["300001", "0"])] {
            let metrics = shown(&["metrics"], at);
            let lines =
                metrics.lines().filter(|it| it.starts_with("outrider_mount_io_bytes_total"));
            assert_eq!(lines.filter_map(|it| it.rsplit(' ').next()).collect::<Vec<_>>(), expected);
        }
        let written =
            |report: &Value, nth: usize| report["mounts"][nth]["traffic"]["bytes_written"].as_u64();
        let file = File::create(two.join("stream")).unwrap();
        let write = || file.write_all_at(&[2; 1000], 0).unwrap();
        let report = during(write, || {
            report(one, |it| written(it, 0).is_some() && written(it, 1) > Some(0))
        });
        assert_eq!((written(&report, 0), written(&report, 1).unwrap() % 1000), (Some(0), 0));
    });
}

#[test]
fn contended_directory_is_named_as_text_and_only_to_a_caller_that_may_list_it() {
    Volume::on_two_hosts(|one, two| {
        let name = "secret/odd\x1b[2J\nname";
        fs::create_dir_all(one.join(name)).unwrap();
        let dirs = [one, two].map(|at| File::open(at.join(name)).unwrap());
        let mut count = 0;
        let take_turns = || {
            count += 1;
            rustix::fs::symlinkat("target", &dirs[count % 2], count.to_string()).unwrap();
        };
        during(take_turns, || {
            let report =
                report(one, |it| it["contended"][0]["paths"] == json!([format!("/{name}")]));
            assert_eq!(report["contended"][0]["clients"].as_array().unwrap().len(), 2);
            until("the name is escaped", || {
                shown(TOP, two).find("/secret/odd\\u001b[2J\\u000aname\n")
            });
            let mut limited = Command::new("setpriv");
            limited.args(["--bounding-set", "-dac_read_search"]).arg(program()).args(TOP).arg(one);
            let page = until("a lock is shown", || {
                Some(text(&mut limited)).filter(|it| it.contains("PATH"))
            });
            assert!(page.contains("inodes ") && !page.contains("secret"), "{page}");
        });
    });
}

#[test]
fn wait_behind_a_paused_mount_is_named() {
    let Some(volume) = Volume::of_voters("128M", 1, 120_000) else { return };
    let mut server = volume.serve();
    let ((one, here), (two, there)) = (volume.mount_with("one", "nowatchdog"), volume.mount("two"));
    // The name is in a later block of its run.
    (0..200).for_each(|nth| fs::create_dir(here.join(nth.to_string())).unwrap());
    fs::rename(here.join("150"), here.join("dir")).unwrap();
    let dir = File::open(there.join("dir")).unwrap();
    fs::create_dir(here.join("dir/first")).unwrap();
    one.process.signal(Signal::STOP);
    let waiter = thread::spawn(move || rustix::fs::symlinkat("target", &dir, "second"));
    let device = volume.device();
    until("status names it", || {
        (compare(&["status"], &device, &[])["leader"]["waits"][0]["path"] == "/dir").then_some(())
    });
    until("its text does", || shown(&["status"], &device).find(" /dir\n"));
    let report = report(&device, |it| it["contended"][0]["waited_percent"] == 100);
    let (lock, mounts) = (&report["contended"][0], &report["mounts"]);
    assert_eq!(lock["paths"], json!(["/dir"]));
    assert_eq!(lock["clients"], json!([mounts[0]["client"], mounts[1]["client"]]));
    assert_eq!(mounts[0]["unknown"], "unresponsive");
    assert_eq!(mounts[1]["waited"]["locks_us"], mounts[1]["traffic"]["interval_us"]);
    one.process.signal(Signal::CONT);
    waiter.join().unwrap().unwrap();
    self::report(&device, |it| it["mounts"][0]["unknown"].is_null());
    one.stop();
    two.stop();
    server.stop();
}

#[test]
fn reads_of_a_stalling_disk_count_as_waits_for_the_device() {
    let Some(volume) = Volume::empty().filter(|_| Need::LoopDevices.is_met()) else { return };
    let disk = SlowDisk::new(256, HEARTBEAT_BLOCKS).unwrap();
    let volume = volume.on(disk.path());
    volume.format(1, &["--lease-ms", "4000"]).unwrap();
    let (mut server, (mount, at)) = (volume.serve(), volume.mount("one"));
    fs::write(at.join("file"), [1; 4096]).unwrap();
    let file = File::options()
        .read(true)
        .custom_flags(OFlags::DIRECT.bits() as i32)
        .open(at.join("file"))
        .unwrap();
    file.sync_all().unwrap();
    let read = || {
        disk.stall(Duration::from_millis(20));
        file.read_exact_at(&mut [0; 4096], 0).unwrap();
    };
    let is_only_device = |report: &Value| {
        let waited = &report["mounts"][0]["waited"];
        waited["device_us"] != 0 && waited["locks_us"] == 0 && waited["leader_us"] == 0
    };
    assert_eq!(during(read, || report(&at, is_only_device))["contended"], json!([]));
    drop(file);
    mount.stop();
    server.stop();
}

#[test]
fn file_that_each_mmap_reads_again_is_named_unless_it_changes_or_has_a_remedy() {
    let Some(site) = Site::new(&[]).filter(|_| Need::Python.is_met()) else { return };
    let (cached, _) = site.volume.mount_with("cached", "pagecache");
    site.sh(r#"for name in changed immutable model; do cp good one/$name; done
        chattr +i one/immutable; sync one; python3 -c 'import mmap, os
for name in "two/changed", "one/changed", "two/immutable", "cached/model", "two/model":
    for _ in range(4):
        if "changed" in name: os.system("echo 1<>two/changed")
        mmap.mmap(os.open(name, os.O_RDONLY | os.O_DIRECT), 0, prot=mmap.PROT_READ)[:]'"#);
    let at = site.path("one");
    let report = report(&at, |it| it["reread"][0]["path"].is_string());
    let (client, ino) =
        (&report["mounts"][1]["client"], at.join("model").metadata().unwrap().ino());
    let file = json!({ "client": client, "ino": ino, "path": "/model", "bytes_reread": 6 << 20 });
    assert_eq!((&report["reread"], &report["exports"]), (&json!([file]), &json!([])));
    until("the text has a remedy", || shown(TOP, &at).find(" /model\nTo keep"));
    cached.stop();
    site.finish();
}

#[test]
fn locks_have_paths() {
    Volume::on_two_hosts(|one, two| {
        fs::create_dir(one.join("dir")).unwrap();
        fs::write(one.join("dir/a\nb"), "x").unwrap();
        let file = File::open(two.join("dir/a\nb")).unwrap();
        file.lock().unwrap();
        assert_eq!(compare(&["locks", "--files"], two, &[])["file_locks"][0]["path"], "/dir/a\nb");
        let page = shown(&["locks", "--files", "--paths"], two);
        assert!(page.starts_with("INO ") && page.ends_with(" /dir/a\\u000ab\n"), "{page}");
        let page = shown(&["locks", "--paths"], two);
        assert!(page.starts_with("KIND ") && page.contains(" /\n"), "{page}");
    });
}

#[test]
fn top_fits_80_columns_and_restores_the_terminal() {
    let Some(volume) = Volume::make("64M").filter(|_| Need::Python.is_met()) else { return };
    let mut server = volume.serve();
    let names = ["ip-10-0-12-101.eu-west-1.compute.internal", "gke-production-pool-1a2b3c4d-x7k2"];
    let mounts = names.map(|name| {
        let (at, mut command) = (volume.at(name), Command::new("unshare"));
        command.args(["--uts", "sh", "-c", "hostname $0 && exec \"$@\"", name]).arg(program());
        Mount::start(command.args(["mount", "-f"]).arg(volume.device()).arg(&at), &at)
    });
    until("both have names", || {
        Some(shown(TOP, &volume.device())).filter(|page| names.iter().all(|it| page.contains(it)))
    });
    let script = concat!(tests_dir!(), "/scripts/top_terminal.py");
    let page = text(Command::new("python3").arg(script).arg(program()).arg(volume.device()));
    assert!(page.lines().all(|line| line.len() <= 80), "{page}");
    assert!(["LEADER", "\nip-10-0-12-101 ", "-x7k2 "].iter().all(|it| page.contains(it)), "{page}");
    mounts.into_iter().for_each(Mount::stop);
    server.stop();
}

#[test]
fn top_needs_a_leader_but_no_mount() {
    let volume = Volume::unprivileged(1);
    let device = volume.device();
    assert_eq!(volume.fails(&["top", device.to_str().unwrap()], "no server is running"), 1);
    assert_eq!(volume.fails(&["top", "--interval=0"], "from 1s to 1h"), 2);
    let mut server = volume.serve();
    assert!(shown(TOP, &device).ends_with("The volume has no mounts.\n"));
    server.stop();
}
