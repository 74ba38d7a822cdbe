//! Snapshots of a volume: the commands, and the space that they report.
//!
//! Needs root and /dev/fuse. Exports and rejoins have their cases with their other tests.

mod access;
mod archiver;
mod costs;
mod diff;
mod holds;
mod in_place;
mod mappings;
mod mounts;
mod offline;
mod pages;
mod replicas;
mod rollback;
mod schedule;
mod scrub;
mod symlinks;

use crate::checksums::Site;
use crate::cli::json::compare;
use crate::clones::fill;
use crate::process::until;
use rustix::process::Signal;

const MIB: u64 = 1 << 20;

/// A volume with snapshots, whose file `dir/a` is a copy of `good`.
fn site() -> Option<Site> {
    let site = Site::new(&["-O", "snapshots,quotas"]);
    site.inspect(|site| _ = site.sh("mkdir -m 777 one/dir; cp good one/dir/a"))
}

fn await_held(site: &Site, path: &str, mib: u64) {
    until(&format!("{mib} MiB are held"), || {
        let held = compare(&["df"], &site.path(path), &[])["bytes_held"].as_u64();
        (held.unwrap() / MIB == mib).then_some(())
    });
}

#[test]
fn commands_work_once_the_feature_is_enabled_and_explain_their_failures() {
    let Some(site) = Site::new(&[]) else { return };
    site.fails("$O snapshot create one s", "outrider enable snapshots");
    site.sh("$O enable --json snapshots one | grep clones; mkdir -p one/dir/.snapshots
        cp good one/a; $O snapshot create one s; cp good two/b; $O snapshot create volume t");
    for name in ["a/b", "..", "a\nb", "", &"x".repeat(65)] {
        assert_eq!(
            site.volume.outrider(&["snapshot", "create", "one", name]).status.code(),
            Some(2)
        );
    }
    for (arguments, message) in [
        ("create one s", "exists already"),
        ("create one u --at one/dir", "would hide the snapshot"),
        ("create one u --at one/a", "cannot show snapshots"),
        ("create one u --at .", "cannot show snapshots"),
        ("create one u --at one/.snapshots/s", "cannot show snapshots"),
        ("delete one s u", "no snapshot \"u\""),
    ] {
        site.fails(&format!("$O snapshot {arguments}"), message);
    }
    site.fails("$O freeze one -- $O snapshot create one u", "already frozen");
    site.sh("rm one/a two/b; sync one two; cmp good two/.snapshots/s/a");
    ["one", "volume"].into_iter().for_each(|path| await_held(&site, path, 4));
    let list = compare(&["snapshot", "list"], &site.path("two"), &[]);
    let frees = |at: usize| list["snapshots"][at]["bytes_exclusive"].as_u64().unwrap() / MIB;
    assert_eq!([0, 1].map(frees), [0, 2]);
    site.sh(
        "$O df one | grep 'held by snapshots'; $O metrics one | grep '^outrider_snapshots.* 2$'
        $O snapshot list one | grep '^t .* ready'; $O snapshot delete --wait volume t s",
    );
    assert_eq!(site.sh("[ ! -e two/.snapshots ]; $O snapshot list one"), "no snapshots\n");
    assert_eq!(compare(&["df"], &site.path("volume"), &[])["bytes_held"], 0);
    site.finish();
}

#[test]
fn creation_names_a_paused_mount_and_leaves_the_others_writable() {
    let Some(site) = site() else { return };
    let (paused, _) = site.volume.mount("paused");
    site.volume.await_paths();
    paused.process.signal(Signal::STOP);
    site.fails("$O snapshot create --timeout 1 volume s", "/paused");
    paused.process.signal(Signal::CONT);
    site.sh("cp good one/b; sync one; [ ! -e two/.snapshots ]");
    paused.stop();
    site.finish();
}

#[test]
fn auto_and_prune_delete_only_their_own_and_make_room_on_a_full_volume() {
    let Some(site) = site() else { return };
    site.sh("for name in z auto-2020-01-01-00 y2 auto-2020-01-01-01 y1; do
        $O snapshot create one $name; done");
    assert_eq!(site.sh("$O snapshot prune one --prefix y --keep 1"), "deleted y2\n");
    site.sh("$O snapshot prune one --prefix 'y*' --keep 1 2>&1 | grep 'no snapshot'");
    site.sh("cp good one/b; head -c 30M /dev/zero >one/large");
    let said = site.sh("mkdir -p one/d/.snapshots
        $O snapshot auto one --hourly 1 --daily 0 --at one/d --at one/gone 2>warnings |
            sed 's/created auto.*/new/'
        grep -q 'would hide' warnings; grep -q one/gone warnings");
    assert_eq!(said, "new\ndeleted auto-2020-01-01-00\n");
    site.sh("rm one/large; sync one");
    await_held(&site, "volume", 30);
    fill(&site.volume);
    site.sh("$O status one | grep 'snapshots hold 30'; $O snapshot auto volume | grep created");
    site.fails("rm one/b; sync one; $O snapshot auto volume --min-free 99%", "less than 99%");
    assert_eq!(site.sh("ls two/.snapshots | grep -v auto"), "y1\nz\n");
    site.finish();
}

#[test]
fn auto_warns_of_a_clock_that_is_a_day_ahead_and_keeps_the_daily_snapshots() {
    let Some(site) = site() else { return };
    let said = site.sh("for hour in 01-00 02-00 02-01 03-01 02-02 03-02 02-03 03-03; do
            $O snapshot create one auto-2200-01-$hour; done
        $O snapshot auto one --hourly 4 --daily 2 2>&1");
    assert!(said.contains("auto-2200-01-03-03, is ahead of this host's time"), "{said}");
    assert!(said.contains("created") && !said.contains("deleted"), "{said}");
    site.finish();
}

#[test]
fn snapshots_from_the_future_displace_only_each_other() {
    let Some(site) = site() else { return };
    let said = site.sh("for hour in 2020-01-01-00 2200-01-01-00 2200-01-01-01; do
            $O snapshot create one auto-$hour; done
        $O snapshot auto one --hourly 1 --daily 0 | grep deleted");
    assert_eq!(said, "deleted auto-2200-01-01-00\n");
    site.finish();
}

#[test]
fn auto_keeps_its_snapshots_if_other_data_has_filled_the_volume() {
    let Some(site) = site() else { return };
    site.sh("head -c 30M /dev/zero >one/large; $O snapshot create one manual; echo 1 >one/small
        $O snapshot create one auto-2020-01-01-00; rm one/large one/small; sync one");
    await_held(&site, "volume", 30);
    fill(&site.volume);
    site.fails("$O snapshot auto volume", "less than 5%");
    assert_eq!(site.sh("ls two/.snapshots"), "auto-2020-01-01-00\nmanual\n");
    site.finish();
}

#[test]
fn backup_of_the_manual_reports_failures_and_deletes_only_its_own_snapshot() {
    let Some(site) = site() else { return };
    let script = include_str!("../../../docs/protect/backup.md").split("```").nth(1).unwrap();
    let script =
        script.split_once('\n').unwrap().1.replace("/data", "one").replace("/snap", "snap");
    std::fs::write(site.path("script"), script.replace("outrider", "$O")).unwrap();
    site.sh("sh script; tar -xOf backup.tar ./dir/a | cmp good; ln -sf /dev/full backup.tar.new");
    assert_eq!(site.sh("sh script || echo $?"), "2\n");
    site.sh("tar -xOf backup.tar ./dir/a | cmp good; $O snapshot create one backup");
    site.fails("sh script", "exists already");
    assert_eq!(site.sh("ls two/.snapshots"), "backup\n");
    site.finish();
}
