//! The faults of a replica: as conditions of its source, and as alerts on its own metrics.

use super::site::{Site, poll};
use super::{CLOCKS, Remedy, SNAPSHOTS, alerts, remedy};
use crate::checksums::locate;

const SYNC: &str = "outrider replica sync replica --create -- outrider replica serve one";
const VERIFY: &str = "outrider replica verify replica";
const SOURCE: &str = "-- outrider replica serve one";

fn sync(site: &Site) {
    site.sh(SYNC);
}

fn update() -> Remedy {
    remedy(|site, _| sync(site))
}

pub(super) fn base_holds_space(site: &mut Site) -> Remedy {
    site.sh("fallocate -l 50M one/filler");
    site.sh(&format!("head -c 14M /dev/zero >one/large; {SYNC}; rm one/large; sync one"));

    update()
}

pub(super) fn replica_is_abandoned(site: &mut Site) -> Remedy {
    site.sh_at("-2d", SYNC);

    remedy(|site, finding| _ = site.sh(finding.command("outrider replica retire")))
}

/// The source learns why, and of its bad data.
pub(super) fn updates_fail(site: &mut Site) -> Remedy {
    site.sh_at("-90m", SYNC);
    site.sh("outrider policy set one --replica-age 1h");
    corrupt_new_file(site, "volume", "true");
    site.exits(SYNC, 1);

    remedy(|site, _| {
        site.sh(&format!("rm one/file; {SYNC}; sync one"));
        await_no_bad_data(site);
    })
}

/// Writes a file, runs a command, and then spoils the file's first block on this device.
fn corrupt_new_file(site: &Site, device: &str, command: &str) {
    site.sh(&format!("head -c 64K /dev/urandom >one/file; sync one; {command}"));
    let blkno = locate(&site.volume, "one/file", 0);
    site.sh(&format!("dd if=/dev/zero of={device} bs=4K seek={blkno} count=1 conv=notrunc,fsync"));
}

fn await_no_bad_data(site: &Site) {
    poll("the list is empty", || {
        site.try_sh("outrider bad-data verify two").status.success().then_some(())
    });
}

pub(super) fn replica_rots(site: &mut Site) -> Remedy {
    corrupt_new_file(site, "replica", SYNC);
    site.exits(&format!("{VERIFY} {SOURCE}"), 4);

    remedy(|site, _| _ = site.exits(&format!("{VERIFY} --fix {SOURCE}"), 1))
}

/// No program reads the file, so only the comparison can tell.
pub(super) fn source_rots(site: &mut Site) -> Remedy {
    corrupt_new_file(site, "volume", SYNC);
    site.exits(&format!("{VERIFY} --fix {SOURCE}"), 4);

    remedy(|site, _| {
        site.sh(&format!("rm one/file; {SYNC}; {VERIFY} {SOURCE}; sync one"));
        await_no_bad_data(site);
    })
}

/// The replica and its history are on a volume of their own.
pub(super) fn old_clone_is_deleted(site: &mut Site) -> Remedy {
    let far = crate::checksums::Site::new(&["-O", "clones"]).unwrap();
    let sync = SYNC.replace("replica --create", "far/replica --create --history far");
    site.sh(&format!("ln -s {} far", far.path("one").display()));
    site.sh_at("-2d", &sync);
    site.sh(&format!("rm far/replica.auto-*; {sync}"));
    far.finish();

    remedy(|site, finding| _ = site.sh(finding.command("outrider policy set")))
}

/// That retires the replica, but its timer goes on.
pub(super) fn base_is_deleted(site: &mut Site) -> Remedy {
    site.sh(&format!("{SYNC}; outrider snapshot delete --force --wait one $(ls one/.snapshots)"));
    site.sh_at("-2d", &format!("{SYNC} 2>&1 | grep -e --rebase"));

    remedy(|site, _| _ = site.sh(&SYNC.replace("--create", "--create -f")))
}

pub(super) fn replica_is_dated_ahead(site: &mut Site) -> Remedy {
    site.sh_at("+30d", SYNC);

    update()
}

/// Asserts that the alert follows the metrics of a replica through a fault and its remedy.
fn assert_alert(mut site: Site, alert: &str, cause: fn(&mut Site), remedy: fn(&Site)) {
    site.sh(&format!("head -c 64K /dev/urandom >one/file; sync one; {SYNC}"));
    let before = site.scrape_of("replica");

    cause(&mut site);
    let during = site.scrape_of("replica");

    remedy(&site);
    let after = site.scrape_of("replica");

    site.finish();
    alerts::assert_course(alert, [&before, &during, &after], &[]);
}

#[test]
fn corrupt_replica_raises_its_alert() {
    let Some(site) = Site::new(SNAPSHOTS) else { return };
    let corrupt = |site: &mut Site| {
        let blkno = locate(&site.volume, "one/file", 0);
        site.sh(&format!("dd if=/dev/zero of=replica bs=4K seek={blkno} count=1 conv=notrunc"));
        site.exits(&format!("{VERIFY} {SOURCE}"), 4);
    };

    // The code 1 says that blocks were corrected.
    let fix = |site: &Site| _ = site.exits(&format!("{VERIFY} --fix {SOURCE}"), 1);
    assert_alert(site, "OutriderReplicaDiffers", corrupt, fix);
}

#[test]
fn outdated_replica_raises_its_alert() {
    let Some(site) = Site::new(CLOCKS) else { return };

    assert_alert(site, "OutriderReplicaOutdated", |site| site.clock = Some("+2d"), sync);
}

#[test]
fn failed_update_raises_its_alert() {
    let Some(site) = Site::new(SNAPSHOTS) else { return };
    let fail = |site: &mut Site| _ = site.exits("outrider replica sync replica -- false", 1);

    assert_alert(site, "OutriderReplicaUpdateFails", fail, sync);
}
