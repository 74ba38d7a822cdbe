//! Holds, the ways to name a snapshot, and the times of `.snapshots`.

use super::{await_held, site};
use crate::cli::json::compare;
use crate::clones::fill;
use crate::process::until;

#[test]
#[ignore = "slow; cargo xtask nightly runs it"]
fn only_its_end_a_release_or_force_ends_a_hold() {
    let Some(site) = site() else { return };
    site.sh("for name in auto-2020-01-01-00 auto-2020-01-01-01 s t; do
            $O snapshot create one $name; done
        $O snapshot hold one auto-2020-01-01-00 2>&1 | grep 'until it is released'
        $O snapshot hold two@s --for 30d; $O snapshot hold volume s --for 1s 2>&1 | grep 'stays on'
        $O snapshot hold one t --for 1s; $O snapshot list one | grep '^s .*on hold until'");
    let list = || compare(&["snapshot", "list"], &site.path("one"), &[])["snapshots"].take();
    until("the hold ends", || (list()[3]["hold"] == false).then_some(()));
    site.fails("$O snapshot delete one t s", "\"s\" is on hold until");
    site.fails("$O snapshot hold one u", "no snapshot \"u\"");
    assert_eq!(site.sh("$O snapshot prune one --prefix s --keep 0"), "");
    site.sh("$O snapshot delete one t; $O snapshot delete --force one s");
    site.sh("$O snapshot auto one --hourly 1 --daily 0; ls two/.snapshots/auto-2020-01-01-00
        head -c 30M /dev/zero >one/large; $O snapshot create one auto-2020-01-02-00
        $O snapshot hold one auto-2020-01-02-00; rm one/large; sync one");
    await_held(&site, "volume", 30);
    fill(&site.volume);
    site.fails("$O snapshot auto one", "less than 5%");
    site.sh("$O snapshot release one auto-2020-01-02-00
        $O snapshot auto one | grep 'deleted auto-2020-01-02-00'");
    site.finish();
}

#[test]
fn hold_says_when_it_ends_and_refuses_a_doubtful_unit() {
    let Some(site) = site() else { return };
    site.sh("$O snapshot create one s");
    let hold = |options: &str| site.sh(&format!("$O snapshot hold one s {options} 2>&1"));

    site.fails(
        "$O snapshot hold one s --for 30 || exit 1",
        "write 30d for days, or 30s for seconds",
    );
    site.fails("$O snapshot hold one s --for 6m || exit 1", "write the unit as min or months");
    assert!(!site.sh("$O snapshot list one").contains("on hold"));
    for time in ["30days", "6months"] {
        let said = hold(&format!("--for {time}"));
        assert!(said.contains("s is on hold until 2") && !said.contains("warning"), "{said}");
    }
    assert!(hold("").contains("until it is released"));
    site.finish();
}

#[test]
fn habits_from_other_file_systems_are_accepted_or_answered() {
    let Some(site) = site() else { return };
    site.sh("$O snapshot create -r one@a; $O snapshot create one/.snapshots/b
        $O snapshot create one/dir c 2>&1 | grep 'whole volume'
        [ -z \"$($O snapshot create one d 2>&1)\" ]
        $O snapshot destroy volume@a; $O snapshot delete two/.snapshots/b/; $O snapshot rm one c/");
    assert_eq!(site.sh("ls two/.snapshots"), "d\n");
    site.sh("$O snapshot auto -n one --hourly 2d --daily 4w --min-free 2.5% 2>&1 |
        grep 'to --hourly 48 --daily 28 --min-free 2.5%'");
    for (arguments, message) in [
        ("rollback -r one@d", "outrider clone -r --replace"),
        ("delete one", "give the name"),
        ("delete one one/.snapshots/d", "only the name \"d\""),
        ("prune one --prefix d --keep 7d", "auto --daily 7"),
        ("auto one --min-free 10G", "whole volume"),
    ] {
        site.sh(&format!(
            "($O snapshot {arguments} 2>&1 || echo exit $?) >said
            grep -F '{message}' said; grep -x 'exit 2' said"
        ));
    }
    site.finish();
}

#[test]
fn times_of_the_directory_rise_with_each_change() {
    let Some(site) = site() else { return };
    let times = site.sh("for it in create=a create=b create=c delete=a delete=c; do
        $O snapshot ${it%=*} volume ${it#*=}; stat -c '%.9Y %.9Z' one/.snapshots two/.snapshots |
        uniq; done");
    assert!(times.lines().count() == 5 && times.lines().is_sorted_by(|a, b| a < b), "{times}");
    site.finish();
}
