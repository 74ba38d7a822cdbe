//! The stored schedule, and its rule for space.

use super::{MIB, await_held, site};
use crate::checksums::Site;
use crate::cli::json::compare;
use crate::clones::fill;
use rustix::fs::{FallocateFlags, XattrFlags, fallocate, fsetxattr, statvfs};
use std::fs::File;
use std::io::{self, ErrorKind};

fn schedule(site: &Site) -> String {
    site.sh("$O snapshot list two | sed -n 's/^schedule: //p'").trim().to_owned()
}

/// The automatic snapshots of January 2020.
fn old(site: &Site) -> String {
    site.sh("echo $(ls two/.snapshots | sed -n s/^auto-2020-01-//p)").trim().to_owned()
}

#[test]
fn only_options_without_once_change_the_schedule() {
    let Some(site) = site() else { return };
    site.sh("mkdir one/other; for day in $(seq 10 27); do
            $O snapshot create one auto-2020-01-$day-00; done
        $O snapshot auto one --hourly 0 --daily 30 --min-free 9M --private --at one/dir 2>&1 |
            grep 'changes from none to'
        $O snapshot auto two --at two/other; $O snapshot auto one --once --daily 40
        $O snapshot auto -n one --hourly 0 --daily 1 | grep 'would delete auto-2020-01-10-00'
        $O snapshot prune -n one --prefix auto --keep 0 | grep 'would delete'
        $O snapshot delete one $(ls one/.snapshots | grep -v 2020); $O snapshot auto volume
        ls two/dir/.snapshots/*/a two/other/.snapshots; $O snapshot list one | grep 'y, private'");
    let all = "--hourly 0 --daily 30 --min-free 9MiB --private --at /dir --at /other";
    assert_eq!(schedule(&site), all);
    assert_eq!(compare(&["snapshot", "list"], &site.path("one"), &[])["schedule"]["daily"], 30);
    site.sh("$O snapshot auto one --hourly 0 --no-at one/dir 2>&1 |
        grep 'keeps --daily 30 --min-free 9MiB; .* --daily 14 --min-free 5%$'
        $O snapshot auto one");
    assert_eq!(schedule(&site), "--hourly 0 --daily 30 --min-free 9MiB --private --at /other");
    assert!(old(&site).starts_with("10-00 11-00"));

    site.fails("$O snapshot auto one --daily 1 --min-free 99", "the schedule is unchanged");
    assert!(schedule(&site).starts_with("--hourly 0 --daily 30 --min-free 9MiB"));
    site.sh("$O snapshot auto one --hourly 0 --daily 240 --no-run
        $O snapshot auto one --min-free 1M --no-run
        $O snapshot auto one --hourly 0 --daily 14 --min-free 5 --public --no-run");
    assert_eq!(schedule(&site), "--hourly 0 --daily 14 --min-free 5% --public --at /other");
    site.sh("$O snapshot auto one --daily 14 --no-run 2>&1 | grep 'keeps --public; .* --private$'
        $O snapshot auto one --hourly 0 --no-run");
    assert!(old(&site).starts_with("10-00 11-00"));
    site.sh("$O snapshot auto one; $O snapshot auto --off one");
    assert_eq!((&old(&site)[..5], &schedule(&site)[..]), ("14-00", ""));
    site.finish();
}

#[test]
#[ignore = "slow; cargo xtask nightly runs it"]
fn lack_of_space_costs_the_fewest_snapshots_and_shows_in_the_status() {
    let Some(site) = site() else { return };
    site.sh("new() { $O snapshot create one auto-2020-01-$1; }
        large() { head -c 20M /dev/zero >one/large; new $1; rm one/large; sync one; }
        new 01-00; large 02-00; large 03-00; new 03-01; large 03-02; new 03-03");
    await_held(&site, "volume", 60);
    let auto = "$O snapshot auto one --min-free $(($(df -m --output=avail one | tail -1) + 10))M";
    site.sh(auto);
    assert_eq!(old(&site), "01-00 02-00 03-00 03-01 03-03");
    site.sh("$O status two | grep '^advice: .*early 1 snapshot (auto-2020-01-03-02)'");
    let forget = "$O snapshot delete --wait one $(ls one/.snapshots | grep -v 2020)";
    for (mib, works) in [(40, true), (20, false)] {
        site.sh(forget);
        await_held(&site, "one", mib);
        assert_eq!(site.sh(&format!("{auto} || echo failed")) != "failed\n", works);
        assert_eq!(old(&site), "01-00 03-00 03-01 03-03");
    }
    site.sh("$O status two | grep 'no snapshot could be created since .* for lack of space'");
    fill(&site.volume);
    site.sh("$O snapshot auto one --min-free 0 || :; ls two/.snapshots/auto-2020-01-03-00
        $O snapshot auto one --min-free 5%; cp good two/new");
    assert_eq!(old(&site), "01-00 03-01 03-03");
    assert!(!site.sh("$O status two").contains("no snapshot could"));
    site.finish();
}

#[test]
fn state_from_three_days_ago_stays_and_the_run_says_so() {
    let Some(site) = site() else { return };
    site.sh("new() { $O snapshot create one auto-$(date -u -d \"$1 hours ago\" +%F-%H); }
        head -c 20M /dev/zero >one/large; new 120; new 96; new 48; rm one/large; new 24; sync one");
    await_held(&site, "volume", 20);

    let auto = "$O snapshot auto one --min-free $(($(df -m --output=avail one | tail -1) + 10))M";
    site.fails(auto, "stays, because an accident may need it for three days");
    assert_eq!(site.sh("ls two/.snapshots | wc -l"), "4\n");
    site.finish();
}

#[test]
fn fragmented_volume_shows_at_the_first_failure_and_costs_the_snapshot_with_long_extents() {
    const BLOCK: u64 = 4096;
    let Some(site) = site() else { return };
    site.sh("new() { $O snapshot create one auto-2020-01-$1; }
        new 01-00; head -c 20M /dev/zero >one/large; new 01-01; rm one/large; new 01-02");
    await_held(&site, "volume", 20);
    let free = || statvfs(site.path("one")).map(|it| it.f_bavail * it.f_frsize).unwrap();
    let filler = File::create(site.path("one/filler")).unwrap();
    fallocate(&filler, FallocateFlags::empty(), 0, free() - 4 * MIB).unwrap();
    // No run fits in three blocks.
    let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    (0..3000).for_each(|nth| fallocate(&filler, punch, 4 * nth * BLOCK, 3 * BLOCK).unwrap());
    drop(filler);
    site.sh("sync one; $O snapshot auto one --min-free 1M; $O status two | grep ^healthy");
    assert_eq!(old(&site), "01-00 01-01 01-02");

    let mut creations = (0..).map(|name| -> io::Result<()> {
        let file = File::create(site.path(&format!("one/{name}")))?;
        Ok(fsetxattr(file, "user.a", &[1; 12_000], XattrFlags::empty())?)
    });
    assert_eq!(creations.find_map(Result::err).unwrap().kind(), ErrorKind::StorageFull);
    assert!(free() > 16 * MIB);
    let status = site.sh("$O status two");
    assert!(status.contains("too fragmented") && status.contains("delete the oldest"), "{status}");
    site.sh("$O metrics two | grep 'condition=.fragmented.* 1$'");
    let said = site.sh("$O snapshot auto one 2>&1");
    assert!(said.contains("early because the free space is too fragmented"), "{said}");
    assert_eq!(old(&site), "01-00 01-02");
    creations.take(100).for_each(Result::unwrap);
    assert!(!site.sh("$O status two").contains("fragmented"));
    site.finish();
}

#[test]
fn lost_schedule_comes_back_and_deleted_directories_leave_it() {
    let Some(site) = site() else { return };
    site.sh("mkdir one/gone; $O snapshot auto one --daily 90 --min-free 0 --private --at one/gone
        $O snapshot auto one --off; $O snapshot auto one");
    assert_eq!(schedule(&site), "--hourly 24 --daily 90 --min-free 0% --private --at /gone");
    site.sh("rmdir one/gone; $O snapshot create one s
        $O snapshot auto one --no-at one/gone 2>&1 | grep 'was deleted'
        $O snapshot prune one --prefix auto --keep 0
        $O snapshot auto one --min-free 2% 2>&1 | grep 'keeps --daily 90;'
        $O snapshot list one | grep '^auto.*private'");
    assert_eq!(schedule(&site), "--hourly 24 --daily 90 --min-free 2% --private");
    site.sh("cd one; mkdir $(seq 32); $O snapshot auto . $(seq -f --at=%g 31)
        $O snapshot auto . --at 32; $O snapshot create . t");
    assert!(schedule(&site).contains("private --at /2 ") && schedule(&site).ends_with("/32"));
    site.finish();
}
