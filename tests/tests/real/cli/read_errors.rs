//! `check`, `scrub`, `print`, `tune` and `mkfs` on a device that fails each request in turn.
//!
//! Needs root and /dev/fuse.

use crate::faulty_device::{BURST, Fault, FaultyDevice, Request, sweep};
use crate::process::{memory_dir, program};
use crate::volume::Volume;
use serde_json::Value;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use tempfile::TempDir;

/// The exit code of a command, and all that it printed.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Outcome {
    pub(super) status: i32,
    text: String,
}

impl Outcome {
    pub(super) fn says(&self, words: &str) -> bool {
        self.text.contains(words)
    }

    /// Whether it says `words`, and nothing about the volume that it cannot know.
    fn blames_device(&self, words: &str) -> bool {
        let verdicts = ["corrupt", "is clean", "mkfs", "backup", "--fenced"];
        self.says(words) && !verdicts.iter().any(|verdict| self.says(verdict))
    }

    pub(super) fn json(&self) -> Value {
        serde_json::Deserializer::from_str(&self.text).into_iter().next().unwrap().unwrap()
    }
}

/// Runs a command, whose word DEV stands for the device.
pub(super) fn run(command: &str, device: &Path) -> Outcome {
    run_in(device.parent().unwrap(), command, device)
}

/// The same, with temporary files in `home`.
fn run_in(home: &Path, command: &str, device: &Path) -> Outcome {
    let name = device.to_str().unwrap();
    let mut process = Command::new("unshare");
    process.env("TMPDIR", home);
    // The copies of a volume have the same slot locks, which are sockets.
    let is_writer = command.starts_with("tune") || command.starts_with("repair");
    process.args(is_writer.then_some("--net")).arg(program());
    let output = process.args(command.replace("DEV", name).split(' ')).output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    Outcome { status: output.status.code().unwrap(), text: text.replace(name, "DEV") }
}

pub(super) fn run_with(fault: &Fault, command: &str, image: &Path) -> (Outcome, FaultyDevice) {
    let device = FaultyDevice::over(image, fault);
    (run_in(image.parent().unwrap(), command, &device.path()), device)
}

/// A copy of the volume's image, in a directory of its own.
pub(super) fn copy(volume: &Volume) -> (TempDir, PathBuf) {
    let (dir, mut cp) = (memory_dir(), Command::new("cp"));
    let image = dir.path().join("copy");
    assert!(cp.arg("--sparse=always").arg(volume.device()).arg(&image).status().unwrap().success());
    (dir, image)
}

/// A volume with files, which has grown from 64 to 80 MiB. Its server has crashed.
fn grown_volume() -> Option<Volume> {
    let volume = Volume::make("64M")?;
    let mut server = volume.serve();
    let (mount, at) = volume.mount("m");
    (0..100).for_each(|number| fs::write(at.join(format!("file{number}")), "data").unwrap());
    File::options().write(true).open(volume.device()).unwrap().set_len(80 << 20).unwrap();
    assert_eq!(run("resize DEV", &volume.device()).status, 0);
    mount.stop();
    server.kill();
    Some(volume)
}

/// Runs `trial` with each kind of fault in the requests of a run without faults.
pub(super) fn sweep_all(command: &str, requests: &[Request], trial: impl Fn(&Fault) + Sync) {
    let kinds = [
        ("once", Fault::outages(requests, 1), 8),
        ("burst", Fault::outages(requests, BURST), 8),
        ("for good", Fault::outages(requests, usize::MAX), 4),
        ("bad sector", Fault::bad_sectors(requests), 12),
    ];
    thread::scope(|scope| {
        for (kind, faults, usual) in &kinds {
            let trial = &trial;
            scope.spawn(move || sweep(&format!("{command}, {kind}"), faults, *usual, trial));
        }
    });
}

pub(super) fn is_transient(fault: &Fault) -> bool {
    matches!(fault, Fault::Outage(requests) if requests.len() <= BURST)
}

/// Sweeps a command that only reads. `failed` is its exit code on a device that is down.
fn sweep_reader(
    volume: &Volume,
    command: &str,
    failed: i32,
    is_same: fn(&Outcome, &Outcome) -> bool,
) {
    let (usual, device) = run_with(&Fault::None, command, &volume.device());
    assert_eq!(usual.status, 0, "{usual:?}");
    sweep_all(command, &device.requests(), |fault| {
        let (outcome, device) = run_with(fault, command, &volume.device());
        let is_right = match fault {
            _ if is_transient(fault) || device.failed().is_empty() => is_same(&outcome, &usual),
            Fault::Outage(_) => outcome.status == failed && outcome.blames_device("DEV is failing"),
            _ => outcome.blames_device("unreadable"),
        };
        assert!(is_right, "{command}, {fault:?}: {outcome:?}");
        assert!(device.requests().iter().all(|request| matches!(request, Request::Read(_))));
    });
}

#[test]
fn check_and_print_tell_read_errors_from_corruption() {
    let Some(volume) = &grown_volume() else { return };
    let commands =
        [("check DEV", 8), ("check -a DEV", 8), ("print DEV", 1), ("print DEV items", 1)];
    thread::scope(|scope| {
        for (command, failed) in commands {
            scope.spawn(move || sweep_reader(volume, command, failed, Outcome::eq));
        }
    });
}

#[test]
fn scrub_reports_no_block_for_an_outage() {
    let Some(volume) = grown_volume() else { return };
    // The sweep loads the machine.
    assert_eq!(run("tune --lease-ms 3000 DEV", &volume.device()).status, 0);
    let mut server = volume.serve();
    let is_clean = |outcome: &Outcome, _: &Outcome| outcome.status == 0 && outcome.says("is clean");
    sweep_reader(&volume, "scrub DEV", 8, is_clean);
    let status = run("status --json DEV", &volume.device()).json();
    assert_eq!(status["leader"]["bad_blocks"]["listed"], Value::Array(Vec::new()), "{status}");
    server.stop();
    volume.check();
}

#[test]
fn unreadable_block_is_a_finding_with_a_remedy() {
    let Some(volume) = Volume::make("64M") else { return };
    let (image, all) = (volume.device(), run("print --json DEV", &volume.device()).json());
    let node = all["roots"][0]["trees"]["manifest"]["blkno"].as_u64().unwrap();
    let lost = Fault::Unreadable(vec![node, node + 1]);
    let (outcome, _) = run_with(&lost, "check DEV", &image);
    assert!(outcome.status & 4 != 0 && outcome.blames_device("ddrescue"), "{outcome:?}");
    assert!(outcome.says(&format!("E-NODE block {node}")) && outcome.says("--accept-unreadable"));
    let report = run_with(&lost, "check --json DEV", &image).0.json();
    assert!(report["findings"][0]["wrong"] == "io" && report["unreadable"][0] == node, "{report}");
    // No finding describes the first block.
    let (outcome, _) = run_with(&Fault::Unreadable(vec![0]), "check --json DEV", &image);
    assert!(outcome.status == 8 && outcome.json()["clean"] == false, "{outcome:?}");
}

#[test]
fn tune_leaves_the_old_or_the_new_configuration() {
    const TUNE: &str = "tune -L new DEV";
    let Some(volume) = grown_volume() else { return };
    let configuration = |image: &Path| run("print DEV super", image);
    let (old, items) = (configuration(&volume.device()), run("print DEV items", &volume.device()));
    let (_dir, image) = copy(&volume);
    let (usual, device) = run_with(&Fault::None, TUNE, &image);
    let (new, requests) = (configuration(&image), device.requests());
    assert!(usual.status == 0 && new.says("80 MiB"), "{usual:?} {new:?}");
    let trial = |fault: &Fault| {
        let (_dir, image) = copy(&volume);
        let (outcome, device) = run_with(fault, TUNE, &image);
        let (found, failed) = (configuration(&image), device.failed());
        let has_written = device.requests().iter().any(|it| matches!(it, Request::Write(_)));
        let is_right = match fault {
            _ if outcome.status == 0 => outcome == usual && found == new,
            // A flush is never repeated.
            _ if is_transient(fault) && !failed.contains(&Request::Flush) => false,
            Fault::Unreadable(_) => outcome.blames_device("unreadable") && !has_written,
            _ => outcome.blames_device("is failing") && (found == old || found == new),
        };
        assert!(is_right, "{fault:?}: {outcome:?} {found:?}");
        assert!(outcome.status == 0 || run(TUNE, &image).status == 0, "{fault:?}");
        assert_eq!(run("check DEV", &image).status, 0, "{fault:?}");
        assert_eq!(run("print DEV items", &image), items, "{fault:?}");
    };
    // Few requests are writes or flushes, so a sample would miss them.
    let mut writes = Fault::outages(&requests, 1).into_iter().zip(&requests).collect::<Vec<_>>();
    writes.retain(|(_, request)| !matches!(request, Request::Read(_)));
    let writes: Vec<_> = writes.into_iter().map(|(fault, _)| fault).collect();
    sweep("tune, each write once", &writes, 16, trial);
    sweep_all(TUNE, &requests, trial);
}

#[test]
fn tune_is_refused_while_the_settings_are_unreadable() {
    let Some(volume) = grown_volume() else { return };
    let roots = run("print --json DEV roots", &volume.device()).json();
    let quorum: Vec<u64> = (32..39).collect();
    let roots = roots["roots"].as_array().unwrap().iter().map(|it| it["blkno"].as_u64().unwrap());
    // The mirror ring ends before the spare of the original size.
    let copies = roots.flat_map(|blkno| [blkno, blkno - 64 + (16384 - 65)]);
    for bad in [quorum.clone(), copies.chain(quorum).collect()] {
        let (outcome, device) =
            run_with(&Fault::Unreadable(bad), "tune --fenced any -L x DEV", &volume.device());
        assert!(outcome.status == 1 && outcome.blames_device("unreadable"), "{outcome:?}");
        assert!(device.requests().iter().all(|request| matches!(request, Request::Read(_))));
    }
}

#[test]
fn unreadable_device_is_not_taken_for_an_empty_one() {
    let Some(volume) = Volume::make("64M") else { return };
    let hidden = Fault::Unreadable((0..256).chain([16383]).collect());
    let cases = [(&hidden, "unreadable"), (&Fault::Outage(0..usize::MAX), "is failing")];
    thread::scope(|scope| {
        for (fault, words) in cases {
            for command in ["mkfs DEV", "mkfs -f DEV", "check DEV", "repair -n DEV"] {
                let image = volume.device();
                scope.spawn(move || {
                    let (outcome, device) = run_with(fault, command, &image);
                    assert!(outcome.status != 0 && outcome.blames_device(words), "{outcome:?}");
                    assert!(device.requests().iter().all(|it| matches!(it, Request::Read(_))));
                });
            }
        }
    });
}

#[test]
fn probe_and_status_do_not_wait_for_a_dead_device() {
    let Some(volume) = Volume::make("64M") else { return };
    for command in ["probe --udev DEV", "status DEV"] {
        let (outcome, device) = run_with(&Fault::Outage(0..usize::MAX), command, &volume.device());
        assert!(outcome.status != 0 && outcome.blames_device("cannot read"), "{outcome:?}");
        let is_super = |request: &&Request| **request == Request::Read(16..17);
        // Waiting would read these two blocks again and again.
        assert!(device.requests().iter().filter(is_super).count() <= 2);
        assert!(!device.requests().contains(&Request::Read(8191..8192)));
    }
}

#[test]
fn thaw_outlasts_an_outage() {
    let Some(volume) = Volume::make("64M") else { return };
    let (mut server, image) = (volume.serve(), volume.device());
    assert_eq!(run("freeze --timeout 10m DEV", &image).status, 0);
    let (outcome, _) = run_with(&Fault::Outage(0..usize::MAX), "thaw DEV", &image);
    assert!(outcome.status == 1 && outcome.blames_device("nothing was thawed"), "{outcome:?}");
    let (outcome, _) = run_with(&Fault::Outage(0..BURST), "thaw DEV", &image);
    assert_eq!(outcome.status, 0, "{outcome:?}");
    server.stop();
}

#[test]
fn tune_needs_no_block_that_repair_passes_over() {
    let Some(volume) = Volume::make("64M") else { return };
    let faults: Vec<_> = (0..256).map(|blkno| Fault::Unreadable(vec![blkno])).collect();
    sweep("repair, then tune", &faults, 8, |fault| {
        let (dir, image) = copy(&volume);
        let device = FaultyDevice::over(&image, fault);
        let repaired = run_in(dir.path(), "repair --fenced any DEV", &device.path());
        let tuned = run_in(dir.path(), "tune -L new DEV", &device.path());
        assert!(repaired.status <= 1 && tuned.status == 0, "{fault:?}: {repaired:?} {tuned:?}");
        let checked = run_in(dir.path(), "check DEV", &device.path());
        assert_eq!(checked.status, 0, "{fault:?}: {repaired:?} {checked:?}");
    });
}
