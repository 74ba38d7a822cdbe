//! `outrider clone -r` and `--replace`.

use super::site;
use crate::checksums::Site;
use crate::cli::offline_data::try_sh;
use crate::clones::{AS_USER, shares};
use crate::needs::skip;
use outrider_core::crc32c::crc32c;
use rustix::fs::{XattrFlags, setxattr};

const ROLL_BACK: &str = "$O clone -r --replace one/.snapshots/s/dir one/dir";

/// A checksum of a tree's names, data and attributes.
pub(super) fn digest(site: &Site, dir: &str) -> String {
    site.sh(&format!(
        "tar -C {dir} --sort=name --xattrs --xattrs-include='*' -cf tree.tar \
         --pax-option=exthdr.name=x,delete=atime,delete=ctime .; cksum <tree.tar"
    ))
}

#[test]
fn tree_keeps_its_attributes_and_a_project_keeps_its_top() {
    let Some(site) = site() else { return };
    site.sh("cd one/dir; mkdir -m 2750 sub; ln a sub/link; ln -s ../../good out; mkfifo fifo
        mknod null c 1 3; echo 1 >sub/setid; chown -hR 9:8 sub out; chmod 6755 sub/setid
        touch -hd 2001-02-03 out sub");
    // A default ACL with the three entries of a mode.
    let acl =
        [&[2, 0, 0, 0], [1, 4, 32].map(|tag| [tag, 0, 7, 0, 255, 255, 255, 255]).as_flattened()]
            .concat();
    let set =
        |path, name, value| setxattr(site.path(path), name, value, XattrFlags::empty()).unwrap();
    ["one", "one/dir/sub"].into_iter().for_each(|dir| set(dir, "system.posix_acl_default", &acl));
    set("one/dir/a", "user.colour", b"red");
    let old = digest(&site, "two/dir");
    site.sh("$O clone -r one/dir one/copy; $O snapshot create one s --at one/copy
        $O quota set one/dir --bytes 10M");
    assert_eq!(digest(&site, "two/copy"), old);
    set("one/dir", "user.later", b"");
    for (dir, source) in [("dir", ".snapshots/s/dir"), ("copy", "copy/.snapshots/s")] {
        site.sh(&format!(
            "cd one/{dir}; rm -r sub fifo; echo 2 >a; mkdir later fifo; chmod 700 .
            $O clone -r --replace ../{source} ../{dir}; [ . -ef ../{dir} ]"
        ));
        assert_eq!(digest(&site, &format!("two/{dir}")), old);
    }
    assert!(shares(&site, ["one/dir/a", "one/copy/a"], 0));
    site.sh("$O clone -r one/copy one/copy/sub/inner; cmp good two/copy/sub/inner/a");
    site.finish();
}

#[test]
fn small_files_keep_their_data_and_modes_under_any_umask() {
    let Some(site) = site() else { return };
    site.sh("cd one/dir; touch empty; truncate -s 1M hole; cat a a a >large
        for mode in 0 444 600 666 777 1644 2755 4755; do
            echo $mode | tee root$mode >user$mode; chown 9:8 user$mode; chmod $mode *[tr]$mode
        done; $O snapshot create . s");
    let old = digest(&site, "two/dir");
    for (source, umask) in [("dir", "0"), ("dir", "77"), (".snapshots/s/dir", "22")] {
        site.sh(&format!("umask {umask}; $O clone -r one/{source} one/{umask}"));
        assert_eq!(digest(&site, &format!("two/{umask}")), old, "{source} {umask}");
    }
    site.finish();
}

/// The name of the staging directory for a target of this name.
fn staging_name(target: &str) -> String {
    format!(".outrider-clone-{:08x}", crc32c(target.as_bytes()))
}

#[test]
fn entries_that_only_have_the_name_of_the_staging_directory_are_cloned() {
    let Some(site) = site() else { return };
    let name = staging_name("copy");
    site.sh(&format!(
        "cd one/dir; mkdir -p sub/deep; mkdir -m 700 sub/{name}
        echo kept | tee {name} sub/{name}/a sub/deep/{name}; $O snapshot create . s"
    ));
    let old = digest(&site, "two/dir");
    for source in ["dir", ".snapshots/s/dir"] {
        site.sh(&format!("rm -rf one/copy; $O clone -r one/{source} one/copy"));
        assert_eq!(digest(&site, "two/copy"), old, "{source}");
    }
    // In place, the staging directory is in the top of the target.
    let in_place = "$O clone -r --replace --in-place --force one/dir one/copy";
    site.sh(&format!("cd one/copy; rm -r {name} sub/{name}; mkdir later; touch later/{name}"));
    site.fails(in_place, "needs this name in the target");
    site.sh(&format!("rm one/dir/{name}"));
    site.fails(&format!("flock one/copy/later/{name} {in_place}"), "it is locked");
    site.sh(in_place);
    assert_eq!(digest(&site, "two/copy"), digest(&site, "two/dir"));
    site.finish();
}

#[test]
fn staging_directory_and_its_copy_in_a_snapshot_are_not_cloned() {
    let Some(site) = site() else { return };
    // Killed commands have left them, and they are gone when the snapshot is used.
    let left = ["copy", "dir"].map(staging_name);
    for (name, options, target) in [(&left[0], "", "dir/copy"), (&left[1], "--in-place", "dir")] {
        site.sh(&format!(
            "cd one; mkdir -m 700 dir/{name}; touch dir/{name}/lock; $O snapshot create . s{name}
            rm -r dir/{name}; $O clone -r --replace {options} .snapshots/s{name}/dir {target}"
        ));
        assert_eq!(site.sh(&format!("ls -A two/{target}")), "a\n");
        site.sh("rm -rf one/dir/copy");
    }
    assert_eq!(site.sh("$O clone -r one/dir one/dir/copy; ls -A two/dir/copy"), "a\n");
    site.finish();
}

#[test]
fn refused_replacement_changes_nothing() {
    let Some(site) = site() else { return };
    site.sh("$O snapshot create one s; mkdir one/dir/new; ln -s dir one/link");
    let old = digest(&site, "two/dir");
    for (arguments, message) in [
        ("-r one/.snapshots/s/dir one/dir", "exists already"),
        ("--replace one/.snapshots/s/dir one/dir", "add -r"),
        ("--replace one/.snapshots/s/dir/a one/dir", "source's type"),
        ("-r --replace one/.snapshots/s/dir one/link", "source's type"),
        ("-r --replace one/.snapshots/s one", "volume's root"),
        ("-r --replace one/dir/new one/dir", "delete the source"),
        ("-r --replace one/dir one/.snapshots/s/dir", "in a snapshot"),
        ("-r --replace two/.snapshots/s/dir one/dir", "not in one mount"),
    ] {
        site.fails(&format!("$O clone {arguments}"), message);
    }
    site.fails(&format!("chattr +i two/dir/a; {ROLL_BACK}"), "immutable");
    site.fails(&format!("chattr -i two/dir/a; flock -s two/dir/a {ROLL_BACK}"), "a: it is locked");
    site.fails(&format!("$O quota set one/dir/new --bytes 1M; {ROLL_BACK}"), "top of a project");
    assert_eq!((digest(&site, "two/dir"), site.sh("ls -A two")), (old, "dir\nlink\n".into()));
    site.fails(&format!("{ROLL_BACK}/new"), "against quotas");
    assert_eq!(site.sh("ls -A two/dir/new"), "");
    site.finish();
}

#[test]
fn directory_that_cp_would_copy_into_is_replaced_only_by_force() {
    let Some(site) = site() else { return };
    site.sh("cd one/dir; mkdir ann dir; touch ann/b; ln -s $PWD/a link; $O snapshot create . s
        rm -r ann");
    let old = digest(&site, "two/dir");
    for source in [".snapshots/s/dir/ann", ".snapshots/s/dir/dir", ".snapshots/s"] {
        site.fails(&format!("$O clone -r --replace one/{source} one/dir/"), "add --force");
    }
    site.fails("$O clone --replace one/.snapshots/s/dir/link one/dir/a", "lead to live files");
    assert_eq!(digest(&site, "two/dir"), old);
    site.sh("$O clone -r --replace --force one/.snapshots/s/dir/ann one/dir");
    assert_eq!(site.sh("ls -A two/dir"), "b\n");
    site.finish();
}

#[test]
fn user_clones_and_replaces_read_only_directories() {
    let Some(site) = site() else { return };
    site.sh(&format!(
        "mkdir -p one/dir/own/sub; chown -R 9:9 one/dir/own; chmod -R 555 one/dir/own
        {AS_USER} clone -r one/dir/own one/dir/copy
        $O snapshot create one s --public --at one/dir/own
        chmod 755 one/dir/own
        for it in own copy; do
            {AS_USER} clone -r --replace one/.snapshots/s/dir/$it one/dir/$it
        done"
    ));
    assert_eq!(site.sh("find two/dir/ -mindepth 1 -type d -printf %m,"), "555,".repeat(4));
    site.finish();
}

#[test]
fn user_rolls_back_without_gaining_set_id_files() {
    let Some(site) = site() else { return };
    site.sh("mkdir -p one/dir/own/sub; install -m 4755 good one/dir/own/sub/a
        chown 9:9 one/dir/own one/dir/own/sub; chmod 555 one/dir/own/sub
        $O snapshot create one s --public");
    site.sh(&format!("{AS_USER} clone -r --replace one/.snapshots/s/dir/own one/dir/own"));
    assert_eq!(site.sh("cd two/dir; ls -A; stat -c '%a %u' own/sub/a"), "a\nown\n755 9\n");
    assert!(shares(&site, ["one/dir/own/sub/a", "one/.snapshots/s/dir/own/sub/a"], 0));
    site.finish();
}

#[test]
fn replacement_that_is_killed_at_each_stage_leaves_whole_files_and_can_be_repeated() {
    let Some(site) = site() else { return };
    if !try_sh(site.volume.dir(), "strace true").status.success() {
        return skip("strace");
    }
    site.sh("echo old | tee one/dir/a one/dir/b; $O snapshot create one s");
    let old = digest(&site, "one/dir");
    for is_project in [false, true] {
        for call in ["mkdirat", "utimensat", "fsync", "renameat2", "unlinkat"] {
            for nth in (1..).step_by(if call == "unlinkat" { 4 } else { 1 }) {
                site.sh("echo new | tee one/dir/a one/dir/b one/dir/c");
                let script = format!("strace --inject={call}:signal=KILL:when={nth} {ROLL_BACK}");
                if try_sh(site.volume.dir(), &script).status.success() {
                    assert!(nth > 1, "there is no {call}");
                    break;
                }
                let found = site.sh("echo $(cat one/dir/*)");
                let allowed = ["new new new", "old old", "old new new", "old old new"];
                let allowed = &allowed[..if is_project { 4 } else { 2 }];
                assert!(allowed.contains(&found.trim()), "{call} {nth}: {found}");
                if !allowed[..2].contains(&found.trim()) {
                    assert_eq!(site.sh("stat -c %a one/dir"), "700\n");
                }
                assert_eq!(site.sh(&format!("{ROLL_BACK}; ls -A one")), "dir\n");
                assert_eq!(digest(&site, "one/dir"), old, "{call} {nth}");
            }
        }
        site.sh("$O quota set one/dir --bytes 10M");
    }
    let script = format!("strace --inject=renameat2:signal=TERM:when=1 {ROLL_BACK}");
    site.sh(&format!("echo new | tee one/dir/a one/dir/b; {script} 2>&1 | grep 'by SIGTERM'"));
    assert_eq!(site.sh("cat one/dir/*; stat -c %a one/dir"), "old\nold\n777\n");
    site.finish();
}
