//! The faults of the device, and of a path to it.

use super::site::{Finding, Site, poll};
use super::{Remedy, remedy};
use crate::checksums::{corrupt, locate};
use crate::faulty_device::Fault;
use crate::process::TIMEOUT;
use outrider_core::format::layout::{HEALTH_BLKNOS, spare_blkno};
use rustix::process::Signal;
use serde_json::Value;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;

const BLOCK: u64 = 4096;
const EIO: &str = "Input/output error";

/// Overwrites the first block of `file` with the contents of `new`.
const OVERWRITE: &str = "dd if=new of=one/file bs=4K status=none conv=notrunc";

/// The alert about bad metadata blocks, which lasts for a day.
const CORRUPTION_ALERT: &[&str] = &["OutriderDeviceCorruptsBlocks"];

/// Corrupts a block of the device.
pub(super) fn overwrite(site: &Site, blkno: u64) {
    let device = File::options().write(true).open(site.volume.device()).unwrap();
    device.write_all_at(&[0x5a; BLOCK as usize], blkno * BLOCK).unwrap();
}

/// Creates `file`, whose overwrites do not wait for the device because it has no checksums.
fn create_file(site: &Site) {
    site.sh("head -c 4K /dev/urandom >new; head -c 8K /dev/zero >one/file; sync one/file
        outrider checksums off one/file; sync one");
}

/// Has the mount acknowledge a write that the device refuses.
fn refuse_write(site: &Site) {
    create_file(site);
    site.device().set_fault(Fault::Unwritable(vec![locate(&site.volume, "two/file", 0)]));
    site.sh(OVERWRITE);
}

fn restore_file() -> Remedy {
    remedy(|site, _| {
        site.repair_path();
        site.exits("cmp -n 4K new two/file", 1);
        site.sh("rm two/file; cp new two/file");
        site.accepted = &["data-lost", "calls-failing"];
    })
}

pub(super) fn write_is_lost(site: &mut Site) -> Remedy {
    refuse_write(site);
    site.fails("sync one/file", EIO);

    restore_file()
}

/// The block keeps its old data, and has the checksum of the new.
pub(super) fn lost_overwrite_is_settled(site: &mut Site) -> Remedy {
    site.sh("head -c 4K /dev/urandom >new; head -c 8K /dev/zero >one/file; sync one");
    let blkno = locate(&site.volume, "one/file", 0);
    site.sh("dd if=/dev/zero of=one/file bs=8K count=1 conv=notrunc,fsync");
    site.device().set_fault(Fault::Unwritable(vec![blkno]));
    site.sh(OVERWRITE);
    site.fails("sync one/file", EIO);

    remedy(|site, _| {
        site.repair_path();
        site.sh("cmp -n 8K /dev/zero two/file");
        site.accepted = &["data-lost", "calls-failing", "data-unconfirmed"];
    })
}

pub(super) fn write_is_lost_before_an_unmount(site: &mut Site) -> Remedy {
    refuse_write(site);
    site.fails("outrider umount one", "may have lost");
    site.client().wait();
    site.one = None;

    // The process has exited, so no report can follow.
    assert!(site.finding("data-lost", "").is_some());
    restore_file()
}

pub(super) fn write_is_lost_without_a_leader(site: &mut Site) -> Remedy {
    refuse_write(site);
    site.server.take().unwrap().kill();
    site.client().expect_line("file data was lost");

    site.sh("outrider incidents list volume | grep 'no incidents'");
    site.start_server();
    site.await_finding("data-lost", "");
    restore_file()
}

pub(super) fn health_block_is_corrupt(site: &mut Site) -> Remedy {
    HEALTH_BLKNOS.into_iter().for_each(|blkno| overwrite(site, blkno.0));
    site.stop();
    site.exits("outrider incidents list volume", 4);
    site.sh("outrider repair --dry-run volume | grep 'the incidents .* may be outdated'");
    site.start();

    remedy(|site, _| site.accepted = &["data-lost"])
}

pub(super) fn host_loses_its_path(site: &mut Site) -> Remedy {
    site.sh("head -c 64K /dev/urandom >two/file; sync two; ls -l one");
    site.device().set_fault(Fault::Outage(0..usize::MAX));
    site.fails("cat one/file", EIO);

    remedy(|site, _| {
        site.repair_path();
        site.sh("cmp one/file two/file");
        site.accepted = &["path-failing"];
    })
}

/// No program uses the mount.
pub(super) fn idle_host_loses_its_path(site: &mut Site) -> Remedy {
    site.device().set_fault(Fault::Outage(0..usize::MAX));
    site.client().expect_line("keeps failing to read the device");

    remedy(|site, _| {
        site.repair_path();
        // The name of the condition serves as well as that of the kind.
        site.sh("outrider incidents accept two path-failing | grep 'no incidents'");
    })
}

pub(super) fn write_hangs(site: &mut Site) -> Remedy {
    create_file(site);
    let held = site.device().hold_write_of(&fs::read(site.path("new")).unwrap());
    let mut writer = site.spawn(&format!("{OVERWRITE},fsync"));
    let reply = held.recv_timeout(TIMEOUT).unwrap();

    remedy(move |_, _| {
        drop(reply);
        assert!(writer.wait().success());
    })
}

pub(super) fn write_hangs_before_a_reader(site: &mut Site) -> Remedy {
    let complete_write = write_hangs(site);
    let mut reader = site.spawn("cmp -n 4K new two/file");

    remedy(move |site, finding| {
        complete_write(site, finding);
        assert!(reader.wait().success());
    })
}

/// The evicted client cannot be replaced before its write has ended.
pub(super) fn write_hangs_at_an_eviction(site: &mut Site) -> Remedy {
    create_file(site);
    let held = site.device().hold_write_of(&fs::read(site.path("new")).unwrap());
    let mut writer = site.spawn(&format!("{OVERWRITE},fsync"));
    let reply = held.recv_timeout(TIMEOUT).unwrap();

    site.client().signal(Signal::STOP);
    poll("the client is evicted", || {
        site.sh("outrider status two || true").contains("was evicted").then_some(())
    });
    site.client().signal(Signal::CONT);

    remedy(move |site, _| {
        drop(reply);
        site.client().expect_line("rejoined the volume");
        assert!(!writer.wait().success());
        site.accepted = &["data-lost", "calls-failing", "node-error"];
    })
}

/// The same, as another host sees it.
pub(super) fn rejoin_is_stuck(site: &mut Site) -> Remedy {
    write_hangs_at_an_eviction(site)
}

pub(super) fn file_data_is_corrupt(site: &mut Site) -> Remedy {
    site.sh("head -c 64K /dev/urandom >two/file; sync two");
    corrupt(&site.volume, "two/file", 0, |block| block[9] ^= 1);
    site.fails("cat one/file", EIO);

    remedy(|site, finding| {
        site.sh("rm two/file");
        site.sh(&finding.command("outrider bad-data verify").replace("MOUNT", "two"));
    })
}

/// The leader tries again after 30 leases.
pub(super) fn spare_cannot_be_rewritten(site: &mut Site) -> Remedy {
    let spare = spare_blkno(fs::metadata(site.volume.device()).unwrap().len() / BLOCK).0;
    site.device().set_fault(Fault::Unwritable(vec![spare]));
    overwrite(site, spare);
    site.exits("outrider scrub one", 1);

    site.lasting_alerts = CORRUPTION_ALERT;
    remedy(|site, _| site.repair_path())
}

/// Corrupts blocks in the middle of the largest run, and has a scrub find them.
fn lose_item_blocks(site: &mut Site, count: u64) {
    create_links(site, count);
    corrupt_largest_run(site, count);

    site.start();
    site.exits("outrider scrub one", 4);
    site.lasting_alerts = CORRUPTION_ALERT;
}

/// Creates links for more than `count` blocks.
fn create_links(site: &Site, count: u64) {
    // The targets of the links fill the middle of the run, so that no mount needs those blocks.
    site.sh(&format!(
        "cd one; for n in $(seq {}); do ln -s $(printf %03000d $n) $n; done",
        20 + 4 * count
    ));
}

/// Stops the site, and corrupts `count` blocks.
fn corrupt_largest_run(site: &mut Site, count: u64) {
    // With a server, a compaction could replace the run before it is corrupted.
    site.stop();
    let manifest = site.volume.print("manifest").unwrap();
    let blocks = |run: &&Value| run["item_blocks"].as_u64().unwrap();
    let run = manifest.as_array().unwrap().iter().max_by_key(blocks).unwrap();
    assert!(blocks(&run) > count + 4, "{run}");
    let first = run["blkno"].as_u64().unwrap() + (blocks(&run) - count) / 2;
    (first..first + count).for_each(|blkno| overwrite(site, blkno));
}

fn repair(site: &mut Site, finding: &Finding) {
    site.stop();
    let report = site.exits(finding.command("outrider repair"), 1);
    assert!(report.contains("is repaired"), "{report}");
    site.start();
}

pub(super) fn item_block_is_lost(site: &mut Site) -> Remedy {
    lose_item_blocks(site, 1);

    remedy(repair)
}

/// Only the scrub's errors are left once the lost block is accepted.
pub(super) fn scrub_finds_errors(site: &mut Site) -> Remedy {
    lose_item_blocks(site, 1);
    site.sh("outrider incidents accept one lost-metadata");

    remedy(repair)
}

/// Has a repair keep these snapshots, which share a lost block with the live files.
fn corrupt_snapshots(site: &mut Site, names: &str) {
    site.sh("outrider enable snapshots one; outrider snapshot create one sound");
    create_links(site, 1);
    site.sh(&format!("for name in {names}; do outrider snapshot create one $name; done"));
    corrupt_largest_run(site, 1);
    site.exits("outrider repair --no-undo volume", 1);
    site.start();
}

/// The names of the snapshots that the list marks.
fn marked_snapshots(site: &Site) -> String {
    site.sh("outrider snapshot list one | awk '/ready, corrupt/ { print $1 }' | xargs")
}

pub(super) fn repair_keeps_a_corrupt_snapshot(site: &mut Site) -> Remedy {
    corrupt_snapshots(site, "monday");
    assert_eq!(marked_snapshots(site), "monday\n");

    remedy(|site, finding| {
        site.sh(finding.command("outrider snapshot delete"));
        poll("the leader has ended the incident", || {
            site.try_sh("outrider incidents list one").status.success().then_some(())
        });
    })
}

/// The operator has accepted what the repair had stored.
pub(super) fn scrub_finds_corrupt_snapshots(site: &mut Site) -> Remedy {
    corrupt_snapshots(site, "monday tuesday");
    site.sh("outrider incidents accept one corrupt-snapshots");
    assert_eq!(marked_snapshots(site), "\n");
    site.exits("outrider scrub one", 4);

    remedy(|site, _| {
        site.sh(&format!("outrider snapshot delete --wait one {}", marked_snapshots(site)));
        site.sh(site.await_finding("metadata-lost", "").command("outrider scrub"));
    })
}

pub(super) fn many_blocks_are_lost(site: &mut Site) -> Remedy {
    lose_item_blocks(site, 40);

    remedy(|site, finding| {
        let listed = site.exits(finding.command("outrider check"), 4);
        assert!(listed.contains("outrider repair"), "{listed}");
        repair(site, &site.await_finding("metadata-lost", ""));
    })
}

pub(super) fn last_scrub_is_old(site: &mut Site) -> Remedy {
    site.sh_at("-1201h", "outrider scrub --data one");

    remedy(|site, finding| _ = site.sh(finding.command("outrider scrub")))
}
