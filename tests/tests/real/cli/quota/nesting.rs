//! Projects inside projects.

use super::{MIB, quota, report, with_quotas, with_volume};
use crate::cli::offline_data::{assert_fails, sh, try_sh};
use crate::needs::Need;
use crate::process::{program, until};
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

/// The own and the whole limit on the space of a directory's project, in MiB.
fn limits(at: &Path, dir: &str) -> [u64; 2] {
    let figures = report(&at.join(dir), "du");
    ["limit_bytes", "tree_limit_bytes"].map(|field| figures[field].as_u64().unwrap_or(0) / MIB)
}

fn projects(at: &Path) -> Vec<Value> {
    let accounts = report(at, "list")["accounts"].as_array().unwrap().clone();
    accounts.into_iter().filter(|account| account["kind"] == "project").collect()
}

fn id(at: &Path, dir: &str) -> u64 {
    report(&at.join(dir), "du")["project"].as_u64().unwrap()
}

fn await_projects(at: &Path, count: usize) {
    until("the directories are deleted", || (projects(at).len() == count).then_some(()));
}

#[test]
fn limit_holds_for_three_levels_below_it() {
    if !Need::Python.is_met() {
        return;
    }
    with_quotas(|here, there| {
        sh(here, "mkdir -p t/a/x t/b t/c; head -c 1M /dev/zero > t/c/f; $O quota set --bytes 8M t");
        assert_fails(here, "$O quota set --bytes 9M t/a", "has a limit of 8 MiB");
        assert_fails(here, "$O quota set --bytes 7.5M t/a", "own files use 1 MiB");
        assert_fails(here, "$O quota set --force --bytes 9M t/a", "would take 9 MiB");
        assert_fails(here, "$O quota set t/b", "no limit on space");
        assert_fails(here, "$O quota project t/b 0", "would escape");
        assert_fails(here, "$O quota project t/b 70", "no limit on space");
        assert_eq!(projects(here).len(), 1);

        // The files of the last child make room for it.
        sh(
            here,
            "$O quota set --bytes 1M t/a/x; $O quota set --bytes 4M t/a
            $O quota set --bytes 4M t/c",
        );
        let all = ["t", "t/a", "t/a/x", "t/c"].map(|dir| limits(there, dir));
        assert_eq!(all, [[0, 8], [3, 4], [1, 1], [4, 4]]);
        sh(there, "for d in a a/x b c; do ! head -c 9M /dev/zero > t/$d/new; done");
        // No own limit is below one block.
        assert_eq!(report(&there.join("t"), "du")["tree_bytes"], 8 * MIB + 4096);
        assert!(quota(&there.join("t/a"), "du", 0).contains("4 MiB of 4 MiB"));
        assert_fails(here, "$O quota set --bytes 6M t", "would take 8 MiB");
        assert_fails(here, "$O quota set --inodes 100 t", "no limit on inodes");
        assert_fails(here, "$O quota set --bytes none t/c", "no limit on space");
        sh(here, "mkdir free; $O quota set free");
        let rename = "python3 -c 'import os; os.rename(\"free\", \"t/free\")'";
        assert!(String::from_utf8_lossy(&try_sh(there, rename).stderr).contains("cross-device"));
    });
}

#[test]
fn changed_cleared_and_deleted_children_give_their_parts_back() {
    if !Need::Python.is_met() {
        return;
    }
    with_volume(|volume, here, there| {
        sh(
            here,
            "mkdir -p t/a/x t/b t/c; $O quota set --bytes 20M t; echo text > t/a/f
            for d in a:6 a/x:2 b:4; do $O quota set --bytes ${d#*:}M t/${d%:*}; done",
        );
        assert_eq!(limits(there, "t"), [10, 20]);
        let (subdir, inside) = volume.mount_with("subdir", "subdir=t/b");
        quota(&inside, "set --bytes 3M", 0);
        subdir.stop();
        quota(there, &format!("set --project {} --bytes 5M", id(here, "t/a")), 0);
        assert_eq!([limits(here, "t"), limits(here, "t/a")], [[12, 20], [3, 5]]);

        quota(&here.join("t/a"), "clear", 0);
        assert_eq!([limits(here, "t"), limits(here, "t/a/x")], [[15, 20], [2, 2]]);
        assert_eq!(id(here, "t/a"), id(here, "t"));
        sh(there, "rmdir t/b");
        await_projects(here, 2);
        quota(&here.join("t"), "set", 0);
        assert_eq!(limits(there, "t"), [18, 20]);

        sh(
            here,
            "$O quota set --separate --bytes 30M t/c; $O quota set --bytes 40M t/c
            $O quota clear --separate t/a/x",
        );
        assert_eq!([limits(here, "t"), limits(here, "t/a/x")], [[20, 20], [0, 0]]);
    });
}

#[test]
fn limit_on_a_parent_leaves_the_projects_in_it() {
    if !Need::Python.is_met() {
        return;
    }
    with_quotas(|here, _| {
        sh(
            here,
            "mkdir -p h/a/deep h/b h/c h/plain; $O quota project h/a 70; $O quota project h/b 70
            chattr -p 71 h/c; $O quota set --project 70 --bytes 2M .",
        );
        assert_fails(here, "$O quota set --bytes 9M h", "project 71 would have no limit");
        sh(here, "$O quota set --project 71 --bytes 3M .; $O quota set --bytes 9M h");
        let ids = ["h/a/deep", "h/b", "h/c", "h/plain"].map(|dir| id(here, dir));
        assert_eq!(ids, [70, 70, 71, id(here, "h")]);
        assert_eq!(limits(here, "h"), [4, 9]);
        sh(here, "mkdir -p o/d; $O quota set --bytes 9M o");
        assert_fails(here, "$O quota project o/d 70", "also has a tree elsewhere");

        // Limits that were set by ID outlast their directories.
        sh(here, "rm -r h o");
        await_projects(here, 2);
        quota(here, "set --user 7 --inodes 1", 0);
        let left: Vec<_> = projects(here).iter().map(|it| it["id"].as_u64()).collect();
        assert_eq!(left, [Some(70), Some(71)]);
        let metrics = sh(here, "$O metrics . | grep ^outrider_quota_limit_bytes");
        assert_eq!(metrics.lines().count(), 2, "{metrics}");
    });
}

#[test]
fn limits_file_nests_more_projects_than_one_change_holds() {
    if !Need::Python.is_met() {
        return;
    }
    with_quotas(|here, _| {
        sh(
            here,
            "mkdir t; for n in $(seq 100 239); do mkdir t/$n; chattr -p $n t/$n
            echo project $PWD/t/$n 1M none; done > limits
            $O quota set t; echo project $PWD/t 139M none >> limits",
        );
        assert_fails(here, "$O quota set --from limits .", "line 141");
        sh(here, "sed -i s/139M/150M/ limits; $O quota set --from limits .");
        assert_eq!(limits(here, "t"), [10, 150]);
        sh(here, "rmdir t/1*");
        await_projects(here, 41);
        quota(&here.join("t"), "set", 0);
        assert_eq!(limits(here, "t"), [110, 150]);
    });
}

#[test]
fn commands_on_two_mounts_take_each_part_and_id_once() {
    if !Need::Python.is_met() {
        return;
    }
    with_quotas(|here, there| {
        // The usual IDs of the directories are in use, so all commands look for the same free one.
        sh(
            here,
            "mkdir t; $O quota set --bytes 6M t; for n in $(seq 8); do mkdir t/$n
            $O quota set --project $(stat -c %i t/$n) --inodes 1 .; done",
        );
        let set = |n: u32| {
            let at = if n.is_multiple_of(2) { here } else { there };
            let is_set = try_sh(at, &format!("$O quota set --bytes 1M t/{n}")).status.success();
            is_set.then(|| id(at, &format!("t/{n}")))
        };
        let ids: Vec<u64> = std::thread::scope(|scope| {
            let threads: Vec<_> = (1..=8).map(|n| scope.spawn(move || set(n))).collect();
            threads.into_iter().filter_map(|thread| thread.join().unwrap()).collect()
        });
        assert_eq!([ids.len(), BTreeSet::from_iter(&ids).len()], [6, 6], "{ids:?}");
        assert_eq!(limits(here, "t"), [0, 6]);
    });
}

/// Starts a quota command on a directory, and kills it once its walk has begun. It may have ended.
fn interrupt(dir: &Path, words: &str) {
    let mut command = Command::new(program());
    let mut command = command.arg("quota").args(words.split(' ')).arg(dir).spawn().unwrap();
    until("the walk has begun", || {
        let has_ended = command.try_wait().unwrap().is_some();
        (has_ended || quota(dir, "list", 0).contains("must be repeated")).then_some(())
    });
    command.kill().unwrap();
    command.wait().unwrap();
}

#[test]
fn killed_command_reserves_its_part_and_can_be_repeated() {
    if !Need::Python.is_met() {
        return;
    }
    with_quotas(|here, there| {
        sh(
            here,
            "mkdir -p t/a/deep t/b; (cd t/a/deep; seq 2000 | xargs touch)
            $O quota set --bytes 9M t",
        );
        interrupt(&here.join("t/a"), "set --bytes 4M");
        assert_eq!(limits(here, "t")[1], 9);
        assert_fails(here, "$O quota set --bytes 6M t/b", "would take 10 MiB");
        quota(&there.join("t/a"), "set --bytes 4M", 0);
        assert_eq!([limits(here, "t"), limits(here, "t/a/deep")], [[5, 9], [4, 4]]);
        assert_eq!(report(&here.join("t/a"), "du")["inodes"], 2002);
        assert_eq!(projects(here).len(), 2);
    });
}

#[test]
#[ignore = "slow; cargo xtask nightly runs it"]
fn no_write_fails_that_fits_before_and_after_a_command() {
    if !Need::Python.is_met() {
        return;
    }
    with_quotas(|here, there| {
        // The data is spread over the walk, so that both projects have some when it stops.
        sh(
            here,
            "mkdir -p t/a t/b; $O quota set --bytes 10M t; cd t/a; seq 2000 | xargs touch
            for n in $(seq 100 100 2000); do head -c 200K /dev/zero > $n; done",
        );
        // Each of these takes nearly all the room that the tighter of the two states leaves.
        let writes = "for f in a/100 a/1000 a/2000 a/new; do
                cp t/$f saved 2>/dev/null || : > saved; head -c 3M /dev/zero >> t/$f; cp saved t/$f
            done; head -c 1500K /dev/zero > t/b/f; rm t/b/f";
        let commands = [("set --bytes 8M", [2, 10]), ("clear", [10, 10])];
        for (words, after) in commands {
            let dir = here.join("t/a");
            interrupt(&dir, words);
            sh(there, writes);
            if words != "clear" || id(here, "t/a") != id(here, "t") {
                quota(&dir, words, 0);
            }
            sh(there, writes);
            quota(&here.join("t"), "set", 0);
            assert_eq!(limits(there, "t"), after);
        }
    });
}

#[test]
fn independent_tree_that_does_not_fit_stays_outside_when_it_is_cleared() {
    if !Need::Python.is_met() {
        return;
    }
    with_quotas(|here, _| {
        sh(
            here,
            "mkdir -p t/a; $O quota set --bytes 1M t; $O quota set --separate --bytes 9M t/a
            head -c 2M /dev/zero > t/a/f",
        );
        let join = format!("$O quota project t/a {}", id(here, "t"));
        assert_fails(here, &join, "it uses 2 MiB, and project");
        assert!(quota(&here.join("t/a"), "clear", 0).contains("stays outside"));
        sh(here, "echo text > t/f; head -c 10M /dev/zero > t/a/f; : > t/a/f; $O quota clear t/a");
        assert_eq!(id(here, "t/a"), id(here, "t"));
    });
}

#[test]
fn project_with_another_tree_keeps_its_part_when_one_is_cleared() {
    if !Need::Python.is_met() {
        return;
    }
    with_quotas(|here, _| {
        sh(
            here,
            "mkdir -p t/a t/b; for d in a b; do $O quota project t/$d 70; done
            $O quota set --project 70 --bytes 8M .; $O quota set --bytes 10M t
            head -c 3M /dev/zero > t/a/f",
        );
        assert_fails(here, "$O quota clear t/a", "does not fit in the enclosing limit");
        sh(here, ": > t/a/f; $O quota clear t/a");
        assert_eq!([limits(here, "t/a"), limits(here, "t/b")], [[2, 10], [8, 8]]);
    });
}

#[test]
fn reports_explain_what_children_leave_to_their_parent() {
    if !Need::Python.is_met() {
        return;
    }
    with_quotas(|here, _| {
        sh(
            here,
            "mkdir -p t/a t/b; $O quota set --bytes 10M t; $O quota set --bytes 6M t/a
            $O quota set --bytes 3M t/b; head -c 1M /dev/zero > t/f; rmdir t/a",
        );
        await_projects(here, 2);
        for words in ["du", "list"] {
            let said = quota(&here.join("t"), words, 0);
            assert!(said.contains("take 9 MiB; its other files use 1 MiB of 1 MiB"), "{said}");
            assert!(said.contains("deleted directories still take 6 MiB"), "{said}");
        }
    });
}

#[test]
fn project_keeps_its_limit_when_it_moves_between_limited_trees() {
    if !Need::Python.is_met() {
        return;
    }
    with_quotas(|here, _| {
        let rename = "python3 -c 'import os; os.rename(\"red/a\", \"blue/a\")'";
        sh(
            here,
            "mkdir -p red/a blue; for d in red blue; do $O quota set --bytes 10M $d; done
            $O quota set --bytes 4M red/a",
        );
        assert!(String::from_utf8_lossy(&try_sh(here, rename).stderr).contains("cross-device"));
        // The steps of the manual.
        sh(here, &format!("$O quota set --separate red/a; {rename}"));
        assert_eq!(["red", "blue/a"].map(|dir| limits(here, dir)), [[10, 10], [4, 4]]);
        sh(here, "$O quota set --nest blue/a");
        assert_eq!(["blue", "blue/a"].map(|dir| limits(here, dir)), [[6, 10], [4, 4]]);
    });
}

#[test]
fn cleared_tree_joins_a_limited_parent_that_it_was_not_nested_in() {
    if !Need::Python.is_met() {
        return;
    }
    with_quotas(|here, _| {
        // Like those of version 0.2, project 70 has no stored parent.
        sh(
            here,
            "mkdir -p t/a/x t/old t/by-id other; $O quota set --bytes 10M t
            $O quota set --separate --bytes 30M t/a; $O quota set --bytes 20M t/a/x
            chattr -p 70 t/old other; $O quota set --project 70 --bytes 50M .
            $O quota set --separate --bytes 2M t/by-id; $O quota set --project 71 --bytes 1M .",
        );
        let before = projects(here);
        assert_fails(here, "$O quota clear t/a", "would take 20 MiB");
        assert_eq!(projects(here), before);
        sh(here, "$O quota set --bytes 4M t/a/x; $O quota clear t/a; $O quota clear t/old");
        quota(here, &format!("clear --project {}", id(here, "t/by-id")), 0);
        assert_eq!(["t/a", "t/old", "t/by-id"].map(|dir| id(here, dir)), [id(here, "t"); 3]);
        assert_eq!(["t", "t/a/x", "other"].map(|dir| limits(here, dir)), [[6, 10], [4, 4], [0, 0]]);
        assert!(quota(here, "clear --project 71", 0).contains("no limits"));
        assert_eq!(projects(here).len(), 3);
    });
}

#[test]
fn first_limit_of_several_trees_keeps_their_children() {
    if !Need::Python.is_met() {
        return;
    }
    with_quotas(|here, _| {
        sh(
            here,
            "mkdir -p a/c a/moved b; touch f; $O quota project a 70; $O quota project b 70; ln f a/f
            $O quota set --bytes 20M a/c; $O quota set --bytes 20M a/moved; mv a/moved .",
        );
        assert_fails(here, "$O quota set --project 70 --bytes 10M .", "would take 20 MiB");
        let said = quota(here, "set --project 70 --bytes 25M", 0);
        assert!(said.contains("outrider quota project DIR 70"), "{said}");
        assert_eq!(limits(here, "a"), [5, 25]);
        sh(here, "$O quota project a 70; ! head -c 6M /dev/zero > a/f");
        assert_eq!(limits(here, "a"), [5, 25]);
        let said =
            sh(here, "mkdir one; touch one/f; $O quota set one; $O quota set --bytes 1M one");
        assert!(!said.contains("other trees"), "{said}");
    });
}

#[test]
fn middle_project_with_an_open_deleted_file_is_cleared() {
    if !Need::Python.is_met() {
        return;
    }
    with_quotas(|here, _| {
        for (top, [middle, inner], left) in [("t", [8, 6], 4), ("full", [10, 10], 0)] {
            sh(
                here,
                &format!(
                    "mkdir -p {top}/c/g; cd {top}; $O quota set --bytes 10M .
                    $O quota set --bytes {middle}M c; $O quota set --bytes {inner}M c/g
                    exec 7> c/open; rm c/open; $O quota clear c; $O quota du --json . > ../du"
                ),
            );
            let open: Value = serde_json::from_str(&sh(here, "cat du")).unwrap();
            assert_eq!(open["limit_bytes"].as_u64().unwrap() / MIB, left);
            until("the rest comes back", || {
                quota(&here.join(top), "set", 0);
                (limits(here, top) == [10 - inner, 10]).then_some(())
            });
        }
    });
}

#[test]
fn clear_tells_how_to_end_a_project() {
    if !Need::Python.is_met() {
        return;
    }
    with_quotas(|here, _| {
        sh(here, "mkdir -p t/d; $O quota set --bytes 1M t");
        assert!(quota(here, "clear --all", 0).contains("outrider quota project DIR 0"));
        let said = quota(&here.join("t"), "clear", 0);
        assert_eq!(report(&here.join("t"), "du")["inodes"], 2);
        let advice = said.split("; outrider ").nth(1).unwrap().strip_suffix(" ends it\n").unwrap();
        sh(here, &format!("$O {advice}"));
        std::fs::rename(here.join("t/d"), here.join("d")).unwrap();
    });
}

#[test]
fn project_that_is_made_during_the_walk_of_its_parent_keeps_its_files() {
    if !Need::Python.is_met() {
        return;
    }
    with_quotas(|here, _| {
        sh(
            here,
            "mkdir -p t/c; (cd t/c; seq 2000 | xargs touch); first=$(ls -U t/c | head -1)
            $O quota set t & parent=$!
            while lsattr -p t/c/$first | grep -q '^ *0 '; do kill -0 $parent; done
            kill -STOP $parent || true; status=0; $O quota set t/c || status=$?
            kill -CONT $parent || true; wait $parent; exit $status",
        );
        assert_eq!(
            ["t", "t/c"].map(|dir| report(&here.join(dir), "du")["inodes"].clone()),
            [1, 2001]
        );
    });
}
