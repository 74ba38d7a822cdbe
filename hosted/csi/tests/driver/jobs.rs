//! The instant of a snapshot, and jobs that are killed, wait or fail.

use crate::node::{Node, UUID, check_rule, size, supervisor};
use crate::plugin::{MIB, fails};
use crate::snapshots::{digest, write};
use outrider_cluster::process::{Process, until};
use outrider_csi::messages::Snapshot;
use rustix::fs::{XattrFlags, setxattr};
use std::time::{Duration, SystemTime};
use tonic::Code;

/// Starts a snapshot whose walk waits, and returns it once it has its instant.
pub(crate) fn unfinished(node: &Node, name: &str, source: &str) -> Snapshot {
    node.sh(&format!("touch gate-{name}"));
    let snapshot = until("an instant", || node.controller.try_snapshot(name, source).ok());
    assert!(!snapshot.ready_to_use);
    snapshot
}

fn has(node: &Node, snapshot: &str, file: &str) -> bool {
    node.path(&format!("mnt/kubernetes/snapshots/{snapshot}/data/{file}")).exists()
}

fn time(snapshot: &Snapshot) -> SystemTime {
    let time = snapshot.creation_time.as_ref().unwrap();
    SystemTime::UNIX_EPOCH + Duration::new(time.seconds as u64, time.nanos as u32)
}

#[test]
fn snapshot_has_what_was_written_before_its_request_and_waits_for_no_other_claim() {
    check_rule("EarlierSnapshotShared", |node, mutant, name| {
        node.restart_for_snapshots("--no-watch", mutant);
        let [a, b] = ["a", "b"].map(|it| node.controller.create(it).unwrap());
        let (slow, first) = (format!("slow-{name}"), format!("first-{name}"));
        let reported = unfinished(node, &slow, &a);
        node.sh("$O snapshot list mnt | grep '^csi-.*private.*on hold'");
        node.sh("$O metrics mnt | grep '^outrider_snapshot_timestamp_seconds.* 0$'");
        for claim in ["a", "b"] {
            write(node, claim, &format!("echo >{name}"));
        }
        node.controller.create(name).unwrap();
        node.controller.snapshot(&first, &b).unwrap();
        node.sh("rm gate-*");
        assert_eq!(time(&node.controller.snapshot(&slow, &a).unwrap()), time(&reported));
        assert!(!has(node, &slow, name));
        node.await_tidy();
        has(node, &first, name)
    });
}

#[test]
fn lost_temporary_snapshot_is_not_taken_again() {
    check_rule("SnapshotTakenAgain", |node, mutant, name| {
        node.restart_for_snapshots("--no-watch", mutant);
        let source = node.controller.create("a").unwrap();
        unfinished(node, name, &source);
        node.sh("$O snapshot delete --force mnt $(ls mnt/.snapshots); rm gate-*");
        let result = node.controller.snapshot(name, &source);
        result.is_err_and(|it| it.message().contains("was deleted; delete this request"))
    });
}

#[test]
#[ignore = "slow; cargo xtask nightly runs it"]
fn controller_that_is_killed_at_any_step_finishes_and_cleans_up() {
    const KILL: &str = "rm $S/hook; kill -KILL $PPID";
    // The first kills the walk in its middle.
    let amid = "strace -qqo/dev/null --inject=mkdirat:signal=KILL:when=5 $O \"$@\"";
    let mut kills = vec![("clone", format!("{amid}; {KILL}"))];
    for step in ["snapshot\\ create", "snapshot\\ hold", "clone", "quota", "snapshot\\ delete"] {
        kills.extend([KILL.to_owned(), format!("$O \"$@\"; {KILL}")].map(|it| (step, it)));
    }
    Node::test(|node| {
        node.restart_for_snapshots("--no-watch", "");
        let source = node.controller.create("a").unwrap();
        write(node, "a", "mkdir -p 1/2/3/4/5; echo text >1/2/f");
        // As after a kill before the request is recorded. The second is never asked for again.
        node.sh("mkdir -p mnt/kubernetes/building/snapshots/s0 mnt/kubernetes/building/claims/x");
        for (at, (step, kill)) in kills.iter().enumerate() {
            let hook = format!("case \"$*\" in {step}*) {kill}; exit 1;; esac");
            let interrupt = |node: &mut Node, call: &dyn Fn(&Node)| {
                std::fs::write(node.path("hook"), &hook).unwrap();
                call(node);
                assert!(node.controller.process.wait().code().is_none(), "{hook}");
                let late = SystemTime::now();
                write(node, "a", &format!("echo >late-{at}"));
                node.restart_for_snapshots("--no-watch", "");
                late
            };
            let (snapshot, clone) = (format!("s{at}"), format!("c{at}"));
            if *step != "quota" {
                let late =
                    interrupt(node, &|it| drop(it.controller.try_snapshot(&snapshot, &source)));
                let reported = time(&node.controller.snapshot(&snapshot, &source).unwrap());
                assert!(has(node, &snapshot, "1/2/f"));
                assert_eq!(has(node, &snapshot, &format!("late-{at}")), reported > late, "{hook}");
                node.await_tidy();
            }
            if ["clone", "quota"].contains(step) {
                write(node, "a", &format!("echo >late-{at}"));
                let wanted = digest(node, "claims/a");
                interrupt(node, &|it| drop(it.controller.try_copy(&clone, &source, MIB)));
                assert!(!node.data(&clone).exists());
                node.controller.copy(&clone, &source, MIB).unwrap();
                assert_eq!(digest(node, &format!("claims/{clone}")), wanted, "{hook}");
                assert_eq!(size(&node.data(&clone)), MIB);
                node.await_tidy();
            }
        }
        let entries = "cd mnt/kubernetes; ls -A snapshots/* claims/c* | grep -v : | sort -u";
        assert_eq!(node.sh(entries), "data\nlock\nwriter.lock");
    });
}

#[test]
#[ignore = "slow; cargo xtask nightly runs it"]
fn tree_that_cannot_be_cloned_fails_for_good_and_holds_nothing() {
    Node::test(|node| {
        node.restart_for_snapshots("--no-watch", "");
        let [a, b] = ["a", "b"].map(|name| node.controller.create(name).unwrap());
        write(node, "a", "mkdir -p $(seq -s/ 401)");
        for name in (0..300).map(|it| format!("user.{it:0240}")) {
            setxattr(node.data("b"), name, b"", XattrFlags::empty()).unwrap();
        }
        for (name, source, why) in [("a", a, "400 deep"), ("b", b, "64 KiB")] {
            let snapshot = node.controller.snapshot(name, &source).unwrap_err();
            let clone = node.controller.copy(&format!("{name}2"), &source, MIB).unwrap_err();
            assert!([snapshot, clone].iter().all(|it| it.message().contains(why)), "{why}");
        }
        let left = "ls -d mnt/.snapshots/* mnt/kubernetes/building/*/*/*/ 2>/dev/null || :";
        until("the clean-up", || node.sh(left).is_empty().then_some(()));
        assert_eq!(node.sh("$CSI snapshots list | grep -c failed"), "2");
        write(node, "a", "rmdir $(seq -s/ 401)");
        node.controller.copy("a3", &format!("{UUID}/a"), MIB).unwrap();
        assert_eq!(size(&node.data("a3")), MIB);
    });
}

#[test]
fn quota_of_the_volume_keeps_no_temporary_snapshot() {
    Node::test(|node| {
        node.restart_for_snapshots("--no-watch", "");
        node.sh("$CSI trash list; $O quota set --bytes 2560K mnt");
        let source = node.controller.create("a").unwrap();
        let has_no_snapshot = || (!node.path("mnt/.snapshots").exists()).then_some(());
        // The files of this clone fit, but its limit does not.
        until("a failed attempt", || {
            node.controller
                .try_copy("b", &source, 2 * MIB)
                .err()
                .filter(|it| it.code() != Code::Aborted)
        });
        until("the clean-up", has_no_snapshot);
        write(node, "a", "head -c 900K /dev/zero >f");
        node.controller.snapshot("s", &source).unwrap();
        assert!(node.controller.snapshot("t", &source).unwrap_err().message().contains("quota"));
        until("the clean-up", has_no_snapshot);
        node.sh("$O quota set --bytes 10M mnt");
        node.controller.copy("b", &source, 2 * MIB).unwrap();
        assert!(!node.data("b").join("f").exists());
    });
}

#[test]
#[ignore = "slow; cargo xtask nightly runs it"]
fn full_volume_ends_a_walk_that_holds_space_and_delays_a_restore() {
    Node::test(|node| {
        node.restart_for_snapshots("--no-watch", "");
        let source = node.controller.create("a").unwrap();
        write(node, "a", "touch $(seq 900)");
        let id = node.controller.snapshot("s", &source).unwrap().snapshot_id;
        // The space of that job's temporary snapshot must not return after the volume is filled.
        until("no snapshot", || (!node.sh("$O snapshot list mnt").contains("csi-")).then_some(()));
        node.sh("head -c 30M /dev/zero >mnt/held");
        // Without the list, the controller deletes no temporary snapshot before the walk fails.
        node.sh("echo '[ $2 != list ] || exit 1' >hook");
        unfinished(node, "t", &source);
        node.sh("touch gate-b; cat /dev/zero >mnt/fill || truncate -s -1M mnt/fill; sync mnt");
        let waiting = until("a refused walk", || {
            node.controller
                .try_copy("b", &id, MIB)
                .err()
                .filter(|it| it.code() == Code::Unavailable)
        });
        assert!(waiting.message().contains("the restore needs"), "{waiting}");
        node.sh("rm mnt/held; cat /dev/zero >>mnt/fill || sync mnt; rm gate-*");
        assert!(node.controller.snapshot("t", &source).unwrap_err().message().contains("is full"));
        node.controller.copy("b", &id, MIB).unwrap();
    });
}

#[test]
fn deadline_ends_a_walk_and_a_job_that_waits_for_it() {
    Node::test(|node| {
        node.restart_for_snapshots("--no-watch", "");
        let source = node.controller.create("a").unwrap();
        let ids = ["s", "t"].map(|name| unfinished(node, name, &source).snapshot_id);
        // The earlier jobs also end if new ones are no longer allowed.
        node.sh("cat /dev/zero >mnt/fill || sync mnt");
        node.restart_controller("--no-watch --snapshot-deadline 1s");
        until("two failures", || {
            (node.sh("$CSI snapshots list | grep -c failed || :") == "2").then_some(())
        });
        until("no snapshot", || (!node.path("mnt/.snapshots").exists()).then_some(()));
        node.sh("rm mnt/fill gate-s");
        node.restart_for_snapshots("--no-watch --snapshot-deadline 8s", "");
        fails(node.controller.snapshot("s", &source), Code::FailedPrecondition);
        ids.iter().for_each(|id| node.controller.delete_snapshot(id).unwrap());
        let late = until("space", || {
            let result = node.controller.snapshot("t", &source);
            result.err().filter(|it| it.code() != Code::ResourceExhausted)
        });
        assert!(late.message().contains("snapshots.deadline"), "{late}");
    });
}

#[test]
fn deadline_ends_both_jobs_on_a_volume_with_free_space() {
    Node::test(|node| {
        node.restart_for_snapshots("--no-watch", "");
        let source = node.controller.create("a").unwrap();
        for name in ["s", "t"] {
            unfinished(node, name, &source);
        }

        node.restart_for_snapshots("--no-watch --snapshot-deadline 1s", "");
        for name in ["s", "t"] {
            let late = node.controller.snapshot(name, &source).unwrap_err();
            assert!(late.message().contains("snapshots.deadline"), "{late}");
        }
    });
}

#[test]
fn refused_hold_and_failed_walk_are_survived_and_other_snapshots_stay() {
    Node::test(|node| {
        node.restart_for_snapshots("--no-watch", "");
        let source = node.controller.create("a").unwrap();
        node.sh("$O enable snapshots mnt; $O snapshot create mnt csi-mine; touch once");
        node.sh("echo '[ $2 != hold ] && { [ $1 != clone ] || ! rm $S/once; } || exit 1' >hook");
        node.controller.snapshot("s", &source).unwrap();
        node.controller.process.expect_line("has no hold");
        node.controller.process.expect_line("deleted the temporary snapshot");
        assert_eq!(node.sh("test ! -e once; ls mnt/.snapshots"), "csi-mine");
    });
}

#[test]
fn walk_ends_for_an_unmount_and_goes_on_afterwards() {
    Node::test(|node| {
        node.restart_for_snapshots("--no-watch", "");
        let source = node.controller.create("a").unwrap();
        let reported = unfinished(node, "s", &source);
        node.supervisor.stop();
        node.sh("rm gate-s");
        node.supervisor = Process::start(&mut supervisor(&node.volume));
        assert_eq!(time(&node.controller.snapshot("s", &source).unwrap()), time(&reported));
    });
}
