//! The history of a replica, in an image file on another volume.

use super::{exits, with_mounted};
use crate::checksums::{Site, locate};
use crate::loop_device::LoopDevice;
use crate::namespace::Namespace;
use std::array::from_fn;

/// A source, and the site whose volume holds the replica. The source sees that as `far`.
fn sites() -> Option<(Site, Site)> {
    let (site, far) = (Site::new(&["-O", "snapshots"])?, Site::new(&["-O", "clones"])?);
    site.sh(&format!("ln -s {} far; mkdir far/history view", far.path("one").display()));
    Some((site, far))
}

fn sync(options: &str) -> String {
    format!(
        "$O replica sync far/data --create --history far/history {options} -- $O replica serve one"
    )
}

/// The name of the clone from this many hours ago.
fn clone_of(hours_ago: u32) -> String {
    format!("far/history/data.auto-$(date -u -d '{hours_ago} hours ago' +%F-%H)")
}

#[test]
fn clone_keeps_what_the_source_deletes_and_stops_no_update() {
    let Some((site, far)) = sites() else { return };
    site.sh("mkdir one/tree; cp good one/tree/a; $O snapshot create one daily");
    let clone = site.sh(&format!("{} | sed 's/.*kept as //'", sync("")));

    site.sh(&format!("$O mount -o ro,snapshot {} view", clone.trim()));
    site.sh(&format!("rm -r one/tree; $O snapshot delete --wait one daily; {0}; {0}", sync("")));
    site.sh("cmp good view/tree/a; cmp good view/.snapshots/daily/tree/a; $O umount view");

    site.sh(&format!(
        "$O clone {} far/rehearsal; $O replica promote far/rehearsal -Q 0,127.0.0.1,1 -U random
        $O check far/rehearsal; $O replica verify far/data -- $O replica serve one",
        clone.trim()
    ));
    site.finish();
    far.finish();
}

/// Makes the replica, and clones of it with the names of these hours ago.
fn old_clones<const N: usize>(site: &Site, hours_ago: [u32; N]) -> [String; N] {
    site.sh(&sync("").replace("--history far/history", ""));
    hours_ago.map(|hours| {
        let name = site.sh(&format!("echo {}", clone_of(hours))).trim().to_owned();
        site.sh(&format!("$O clone far/data {name}"));
        name
    })
}

#[test]
fn only_expired_clones_of_the_replica_that_are_not_in_use_are_deleted() {
    let Some((site, far)) = sites() else { return };
    let [newest, _, _, locked, promoted, oldest] = old_clones(&site, [1, 2, 3, 4, 5, 6]);
    let others = "far/history/data.mine far/history/other.auto-2020-01-01-00";
    site.sh(&format!("touch {others}; $O replica promote {promoted} -Q 0,127.0.0.1,1 -U random"));

    let expire = format!("flock -s {locked} {}", sync("--hourly 3 --daily 0"));
    exits(&site, &expire, 0, &format!("{promoted} is no replica of this volume"));
    site.sh(&format!("ls {newest} {locked} {promoted} {others}; [ ! -e {oldest} ]"));
    site.finish();
    far.finish();
}

#[test]
fn hourly_clone_goes_early_only_if_that_frees_enough_and_never_in_an_outage() {
    let Some((site, far)) = sites() else { return };
    let [daily] = old_clones(&site, [24]);
    let update = sync("").replace("--history far/history", "");
    let old = "far/history/data.auto-2020-01-01";
    site.sh(&format!(
        "$O clone far/data {old}-00; $O clone far/data {old}-01
        head -c 40M /dev/urandom >one/large; {update}; $O clone far/data {old}-02
        rm one/large; {update}; {}; ls {old}-01 {old}-02",
        sync("--min-free 99%")
    ));

    let short = sync("--min-free $(($(df --output=avail -m far/ | tail -1) + 15))M");
    site.fails(&short.replace("serve one", "serve absent"), "the source has failed");
    exits(&site, &short, 0, &format!("deleted {old}-02 early"));
    site.sh(&format!("ls {daily} {old}-00 {old}-01"));
    exits(&site, "$O replica status far/data", 0, "clones were deleted for lack of space");
    site.finish();
    far.finish();
}

#[test]
#[ignore = "slow; cargo xtask nightly runs it"]
fn full_disk_costs_only_old_clones_that_make_an_update_fit() {
    let Some(site) = Site::new(&["-O", "snapshots"]) else { return };
    site.sh("truncate -s 320M disk; mkfs.xfs -q disk; mkdir far");
    let Some(disk) = LoopDevice::over(&site.path("disk")) else { return };
    let namespace = Namespace::new(&site.volume);
    let sh = |script: &str| namespace.sh(&format!("set -e; cd $D; O=$OUTRIDER; {script}"));
    let fails = |text: &str| sh(&format!("{} 2>&1 | grep '{text}'", sync("")));
    let metric = |line: &str| sh(&format!("$O metrics far/data | grep '^outrider_replica_{line}'"));

    // Only the oldest clone has blocks of its own.
    let update = sync("").replace("--history far/history", "");
    let [oldest, old, fallback, recent] = [10, 9, 5, 1].map(|days| clone_of(24 * days));
    sh(&format!(
        "mount {} far; mkdir far/history
        head -c 60M /dev/urandom >one/old; {update}; cp --reflink far/data {oldest}
        rm one/old; {update}
        for clone in {old} {fallback} {recent}; do cp --reflink far/data $clone; done
        fallocate -l $(($(df --output=avail -m far | tail -1) - 20))M far/filler",
        disk.name()
    ));

    sh("head -c 110M /dev/urandom >one/accident");
    fails("full (ENOSPC).*add space");
    sh(&format!("ls {oldest}; [ $(du -m far/data | cut -f1) -lt 10 ]"));
    metric("early_deletion.* 0$");

    sh("rm one/accident; head -c 40M /dev/urandom >one/new");
    fails("old clones were deleted");
    sh(&format!("{}; [ ! -e {oldest} ]; ls {old} {fallback} {recent}", sync("")));
    metric("early_deletion.* [1-9]");

    // Now the replica cannot even store its error.
    sh("for size in 4M 256K 4K; do
            while fallocate -l $size far/filler-$((count += 1)); do :; done
        done");
    fails("full (ENOSPC)");
    metric("update_failed.* 1$");
    sh(&format!("$O replica status far/data | grep ENOSPC; rm far/filler*; {}", sync("")));
    metric("update_failed.* 0$");

    drop(namespace);
    site.finish();
}

#[test]
fn comparison_corrects_or_marks_the_clones_that_share_a_bad_block() {
    let Some((site, far)) = sites() else { return };
    site.sh(&format!("cp good one/a; cp good one/b; $O checksums off one/b; {}", sync("")));
    let clone = site.sh("echo far/history/data.auto-*");
    let clone = clone.trim();
    for file in ["one/a", "one/b"] {
        let blkno = locate(&site.volume, file, 0);
        site.sh(&format!(
            "for image in far/data {clone}; do
                dd if=/dev/zero of=$image bs=4K seek={blkno} count=1 conv=notrunc
            done"
        ));
    }

    let verify = "$O replica verify far/data --fix -f -- $O replica serve one";
    exits(&site, verify, 1, "1 block corrected, 1 listed as doubtful");
    let script = "cmp good view/a; cat view/b 2>&1 >/dev/null | grep 'Input/output error'";
    with_mounted(site.volume.dir(), &format!("ro,snapshot {clone}"), script);
    site.finish();
    far.finish();
}

#[test]
fn omitted_option_keeps_its_value() {
    let Some((site, far)) = sites() else { return };
    let [.., oldest] = old_clones(&site, from_fn::<_, 17, _>(|day| 24 * (day as u32 + 1)));
    site.sh(&format!("{}; {}; ls {oldest}", sync("--hourly 1 --daily 60"), sync("")));

    site.sh("cp far/history/data.rules rules; echo junk >far/history/data.rules");
    exits(&site, &sync(""), 1, "data.rules is corrupt");
    site.sh(&format!("cp rules far/history/data.rules; ls {oldest}"));
    exits(&site, &sync("--daily 14"), 0, &format!("deleted {oldest}"));
    site.finish();
    far.finish();
}

#[test]
fn history_that_cannot_be_kept_fails_the_run_but_not_the_update() {
    let Some(site) = Site::new(&["-O", "snapshots"]) else { return };
    site.sh("mkdir -p far/history");
    exits(&site, &sync("--hourly 0 --daily 0"), 2, "cannot both be 0");
    exits(&site, &sync(""), 1, "in one mount of XFS, btrfs or an Outrider volume");
    site.sh("$O replica status far/data | grep 'is updated, but its history is not'
        [ -z \"$(ls far/history)\" ]; rmdir far/history");
    exits(&site, &sync(""), 1, "cannot use the directory far/history");

    if let Some(device) = LoopDevice::over(&site.path("far/data")) {
        let sync = sync("").replace("far/data", device.name());
        exits(&site, &sync, 1, "only an image file can have a history");
    }
    site.finish();
}
