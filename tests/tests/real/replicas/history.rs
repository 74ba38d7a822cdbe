//! The history of a replica, in an image file on another volume.

use super::exits;
use crate::checksums::Site;
use crate::loop_device::LoopDevice;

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

#[test]
fn only_expired_clones_that_are_not_in_use_are_deleted() {
    let Some((site, far)) = sites() else { return };
    let old = Vec::from_iter((1..=5).map(clone_of)).join(" ");
    let old = site.sh(&format!("echo {old}"));
    let [newest, _, _, locked, oldest] = old.split_whitespace().collect::<Vec<_>>()[..] else {
        panic!("{old}")
    };
    let others = "far/history/data.mine far/history/other.auto-2020-01-01-00";
    site.sh(&format!("touch {others} {old}"));

    site.sh(&format!("flock -s {locked} {}", sync("--hourly 3 --daily 0")));
    site.sh(&format!("ls {newest} {locked} {others}; [ ! -e {oldest} ]"));

    exits(&site, &sync("--min-free 99%"), 0, &format!("deleted {locked} early"));
    let early = sync("--min-free 99%");
    site.sh(&format!("for _ in 1 2 3 4 5; do {early}; done; [ ! -e {newest} ]; ls {others}"));
    site.sh("$O replica status $(ls far/history/data.auto-* | tail -1)");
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
