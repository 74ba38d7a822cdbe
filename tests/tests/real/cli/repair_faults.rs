//! `repair`, its revert, `salvage` and `tune --redundancy` on a device that fails requests.
//!
//! The simulated tests fail each request of the plan. These add the program's own reads, its
//! messages and its exit codes. Needs root and /dev/fuse.

use super::read_errors::{Outcome, copy, is_transient, run, run_with, sweep_all};
use super::repair::{corrupt_inode, filled, lost, name};
use crate::faulty_device::{Fault, FaultyDevice, Request};
use crate::process::{Process, program};
use crate::volume::Mount;
use std::fs;
use std::process::Command;

fn is_write(request: &Request) -> bool {
    matches!(request, Request::Write(_))
}

/// Whether a command must succeed in spite of the fault.
fn is_harmless(fault: &Fault, device: &FaultyDevice) -> bool {
    let failed = device.failed();
    // A flush is never repeated.
    failed.is_empty() || is_transient(fault) && !failed.contains(&Request::Flush)
}

fn stops_for_the_device(outcome: &Outcome) -> bool {
    outcome.says("system log") && !outcome.says("restore a backup") && !outcome.says("mkfs")
}

#[test]
fn repair_loses_no_more_on_a_failing_device() {
    let Some(volume) = filled() else { return };
    corrupt_inode(&volume, &name(60));
    // Times differ from run to run, but paths do not.
    let names = |image: &_| {
        let items = run("print --json DEV items", image).json();
        let names = items["items"].as_array().unwrap().iter().map(|item| &item["name"]);
        let mut names: Vec<_> = names.filter_map(|name| Some(name.as_str()?.to_owned())).collect();
        names.sort();
        names
    };
    let (_dir, image) = copy(&volume);
    let (_, device) = run_with(&Fault::None, "repair DEV", &image);
    let expected = names(&image);
    sweep_all("repair", &device.requests(), |fault| {
        let (_dir, image) = copy(&volume);
        let (outcome, device) = run_with(fault, "repair DEV", &image);
        if outcome.status != 1 {
            let is_right = outcome.status == 8 && stops_for_the_device(&outcome);
            assert!(is_right && !is_harmless(fault, &device), "{fault:?}: {outcome:?}");
            assert!(run("repair DEV", &image).status <= 1, "{fault:?}");
        }
        assert_eq!(run("check DEV", &image).status, 0, "{fault:?}");
        assert!(names(&image) == expected, "{fault:?}: {outcome:?}");
    });
}

#[test]
fn revert_is_exact_on_a_failing_device() {
    let Some(volume) = filled() else { return };
    let old = corrupt_inode(&volume, &name(60));
    let undo = volume.device().with_file_name("undo");
    assert_eq!(run(&format!("repair --undo {} DEV", undo.display()), &volume.device()).status, 1);
    let (revert, (_dir, image)) =
        (format!("repair --revert {} DEV", undo.display()), copy(&volume));
    let (_, device) = run_with(&Fault::None, &revert, &image);
    sweep_all("revert", &device.requests(), |fault| {
        let (_dir, image) = copy(&volume);
        let (outcome, device) = run_with(fault, &revert, &image);
        if outcome.status != 0 {
            let is_right = outcome.status == 8 && stops_for_the_device(&outcome);
            assert!(is_right && !is_harmless(fault, &device), "{fault:?}: {outcome:?}");
            assert_eq!(run(&revert, &image).status, 0, "{fault:?}");
        }
        assert!(fs::read(&image).unwrap() == old, "{fault:?}: {outcome:?}");
    });
}

#[test]
fn bad_sector_costs_files_only_with_consent_and_an_undo_file() {
    let Some(volume) = filled() else { return };
    let (image, runs) =
        (volume.device(), run("print --json DEV manifest", &volume.device()).json());
    let runs = runs["manifest"].as_array().unwrap();
    let largest = runs.iter().max_by_key(|run| run["items"].as_u64()).unwrap();
    let blkno = largest["blkno"].as_u64().unwrap() + largest["item_blocks"].as_u64().unwrap() - 1;
    let bad = Fault::Unreadable(vec![blkno]);
    for (command, status) in [("repair -n DEV", 4), ("repair DEV", 8), ("tune --redundancy DEV", 1)]
    {
        let (outcome, device) = run_with(&bad, command, &image);
        assert!(outcome.status == status && outcome.says("--accept-unreadable"), "{outcome:?}");
        assert!(!outcome.says("corrupt") && !device.requests().iter().any(is_write), "{outcome:?}");
    }
    let (_dir, other) = copy(&volume);
    let (outcome, _) = run_with(&bad, "repair --accept-unreadable --no-undo DEV", &other);
    assert!(outcome.status == 1 && outcome.says("cannot be reverted"), "{outcome:?}");

    let before = fs::read(&image).unwrap();
    let report = run_with(&bad, "repair --accept-unreadable --json DEV", &image).0.json();
    assert!(report["unreadable"][0] == blkno && report["may_lose_data"] == true, "{report}");
    let revert = format!("repair --revert {} DEV", report["undo_file"].as_str().unwrap());
    assert_eq!(run(&revert, &image).status, 0);
    assert!(fs::read(&image).unwrap() == before);
}

#[test]
fn salvage_and_tune_lose_nothing_on_a_flaky_device() {
    let Some(volume) = filled() else { return };
    let flaky = Fault::Flaky { one_in: 4, seed: 1 };
    let (outcome, device) = run_with(&flaky, "tune --redundancy DEV", &volume.device());
    assert!(outcome.status == 0 && !device.failed().is_empty(), "{outcome:?}");
    volume.check();

    // The outage begins in the plan, and is over before the mount reads files.
    let (_, device) = run_with(&Fault::None, "repair -n DEV", &volume.device());
    let first = device.requests().len() - 10;
    let device = FaultyDevice::over(&volume.device(), &Fault::Outage(first..first + 40));
    let (at, mut salvage) = (volume.at("mnt"), Command::new(program()));
    let process = Process::start(salvage.args(["salvage", "-f"]).arg(device.path()).arg(&at));
    let mut mount = Mount { process, at: at.clone() };
    mount.process.expect_line("is mounted at");
    assert!(device.failed().len() == 40 && lost(&at).is_empty());
    mount.stop();
}
