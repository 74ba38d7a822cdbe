//! Rollbacks that keep the top inode and the unchanged files.

use super::rollback::digest;
use super::site;
use crate::cli::offline_data::try_sh;
use crate::clones::AS_USER;
use crate::needs::skip;
use rustix::fs::{XattrFlags, setxattr};

const EXCHANGE: &str = "clone -r --replace one/.snapshots/s/dir one/dir";
const IN_PLACE: &str = "clone -r --replace --in-place one/.snapshots/s/dir one/dir";

#[test]
fn unchanged_files_stay_and_all_else_is_as_in_the_snapshot() {
    let Some(site) = site() else { return };
    site.sh("cd one/dir; mkdir -p sub/deep to-file gone/deep; touch twin1; cp -p twin1 twin2
        for it in mode same-time to-dir shared first sub/deep/b gone/deep/c; do echo 1 >$it; done
        ln first sub/second; ln gone/deep/c c; ln -s a link; ln link link2; mkfifo fifo
        $O snapshot create . s");
    let inodes = || site.sh("cd two/dir; stat -c %i . a mode sub/deep sub/second fifo");
    let old = (digest(&site, "two/dir"), inodes());
    let (mount, _) = site.volume.mount_with("part", "subdir=dir");
    setxattr(site.path("one/dir/a"), "user.later", b"", XattrFlags::empty()).unwrap();
    site.sh("cd one/dir; rm -r to-* gone first link* c; mkdir -p to-dir/new; ln -s .. to-file
        echo 2 1<>same-time; touch -r ../.snapshots/s/dir/same-time same-time; echo 2 >sub/deep/b
        ln shared ../outside; chmod 600 mode shared; chown 9 sub; ln -f twin1 twin2");
    for _ in 0..2 {
        site.sh(&format!("$O {IN_PLACE}"));
        assert_eq!((digest(&site, "part"), inodes()), old);
    }
    assert_eq!(site.sh("stat -c '%a %h' two/outside"), "600 1\n");
    let file = "$O clone --replace --in-place one/.snapshots/s/dir/a one/dir";
    site.sh(&format!("echo 2 >>part/a; {file}/a"));
    assert_eq!((digest(&site, "part"), inodes()), old);
    site.fails(&format!("{file}/first"), "other names");
    mount.stop();
    site.finish();
}

#[test]
fn quotas_judge_the_result_and_deleted_projects_get_their_limits_back() {
    let Some(site) = site() else { return };
    site.sh("mkdir one/dir/sub; cp good one/dir/sub/b; $O quota set one/dir --bytes 6M --inodes 8
        $O quota set one/dir/sub --bytes 3M --inodes 4; $O snapshot create one s");
    let limits = "sync one; df --output=size,itotal,iused one/dir one/dir/sub";
    let state = || (digest(&site, "one/dir"), site.sh(limits), site.sh("ls -A one"));
    let old = state();
    for change in ["echo | tee -a a sub/b; touch c d", "mv a c", "rm -r sub", "rm -r ../dir"] {
        site.sh(&format!("(cd one/dir; {change}); $O {EXCHANGE}"));
        assert_eq!(state(), old, "{change}");
        site.sh("$O snapshot delete one s; $O snapshot create one s");
    }
    site.sh("cd one/dir; rm -r sub; mkdir sub
        $O clone -r --replace --in-place ../.snapshots/s/dir/sub sub");
    assert_eq!(site.sh(limits), old.1);
    site.sh("rm one/dir/a; $O quota set one/dir --bytes 4M");
    let old = state();
    site.fails(&format!("$O {EXCHANGE}"), "by 1 MiB");
    assert_eq!(state(), old);
    site.sh("rm -r one/dir; $O quota set --user 9 --bytes 1G one");
    site.sh(&format!("$O {EXCHANGE} 2>&1 | grep 'one/dir/sub was the top of project'"));
    site.finish();
}

#[test]
fn user_needs_no_room_for_unchanged_files_and_offline_ones_stay() {
    let Some(site) = site() else { return };
    site.sh("cd one/dir; echo 1 | tee b staged offline; chown -R 9:9 .; cp b ../../copy
        for it in staged offline; do $O release -V $($O seal $it) $it; done
        $O quota set --user 9 --bytes 3M .; $O snapshot create . s --public
        $O stage -V $($O seal staged) ../../copy staged");
    site.fails(&format!("$O {EXCHANGE}"), "--in-place");
    for program in [AS_USER, "$O"] {
        site.sh("echo 2 1<>one/dir/b; touch -r one/.snapshots/s/dir/b one/dir/b");
        assert_eq!(site.sh(&format!("{program} {IN_PLACE}; cd two/dir; cat b staged")), "1\n1\n");
    }
    site.fails(&format!("echo 2 | tee one/dir/b one/dir/staged; $O {IN_PLACE}"), "offline data");
    assert_eq!(site.sh("cat two/dir/b"), "2\n");
    site.finish();
}

#[test]
fn symlink_that_replaces_a_directory_during_the_rollback_is_not_followed() {
    let Some(site) = site() else { return };
    if !try_sh(site.volume.dir(), "strace true").status.success() {
        return skip("strace");
    }
    site.sh("cd one; mkdir dir/sub other; $O snapshot create . s; touch dir/sub/b other/b ../log");
    let script = format!(
        "strace -f -o log -e fsync --inject=fsync:signal=STOP:when=1 $O {IN_PLACE} &
        timeout 60 sh -c 'until grep stopped log; do sleep 0.05; done'
        rm -r one/dir/sub; ln -s ../other one/dir/sub; read pid rest <log; kill -CONT $pid; wait $!"
    );
    site.fails(&script, "replaced meanwhile");
    assert_eq!(site.sh("stat -c %a two/dir"), "777\n");
    site.sh(&format!("$O {IN_PLACE}; rm two/other/b"));
    assert_eq!(digest(&site, "two/dir"), digest(&site, "two/.snapshots/s/dir"));
    site.finish();
}

#[test]
fn failed_rollback_of_one_file_changes_nothing_or_leaves_a_clone() {
    let Some(site) = site() else { return };
    site.sh("cp /bin/sh one/dir; chown -R 9:9 one/dir; $O snapshot create one s --public
        echo new >one/dir/a; echo >>one/dir/sh; $O quota set --user 9 --bytes 1M one");
    let roll_back = |it| format!("clone --replace --in-place one/.snapshots/s/dir/{it} one/dir/");
    site.fails(&format!("one/dir/sh -c '$O {}; exit'", roll_back("sh")), "Text file busy");
    let as_user = format!("{AS_USER} {}", roll_back("a"));
    site.fails(&as_user, "quotas");
    assert_eq!(site.sh("cd two/dir; cat a; stat -c %a sh; ls -A"), "new\n755\na\nsh\n");
    site.sh("rm one/dir/sh; $O quota set --user 9 --bytes 3M one");
    site.fails(&as_user, "has the source's data");
    site.sh(&format!(
        "cmp good two/dir/.outrider-clone-*/tree
        $O quota set --user 9 --bytes 9M one; {as_user}; cmp good two/dir/a"
    ));
    assert_eq!(site.sh("ls -A two/dir"), "a\n");
    site.finish();
}

#[test]
fn nothing_outside_the_target_changes_or_stays_linked() {
    let Some(site) = site() else { return };
    let in_place =
        |target| format!("$O clone -r --replace --force --in-place one/.snapshots/s/dir {target}");
    site.sh("cp -al one/dir one/copy; $O snapshot create one s");
    site.sh(&format!(
        "{}; [ ! one/copy/a -ef one/dir/a ]; cmp good two/copy/a",
        in_place("one/copy")
    ));

    site.sh("cd one; chmod 644 dir/a; ln dir/a dir/second; ln dir/a outside
        $O release -V $($O seal outside) outside
        $O snapshot delete --wait . s; $O snapshot create . s; chmod 600 outside");
    site.fails(&in_place("one/dir"), "has a name outside the target");
    assert_eq!(site.sh("stat -c %a two/outside; rm two/outside"), "600\n");
    site.sh(&in_place("one/dir"));
    assert_eq!(site.sh("stat -c %a two/dir/second"), "644\n");
    site.finish();
}
