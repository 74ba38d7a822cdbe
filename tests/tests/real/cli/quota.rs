//! `outrider quota`, and what programs see of limits and projects.
//!
//! Needs root and /dev/fuse.
#![allow(clippy::unwrap_used, reason = "tests")]

mod nesting;

use crate::cli::json::compare;
use crate::cli::offline_data::{sh, try_sh};
use crate::cli::online::outrider;
use crate::needs::Need;
use crate::process::{is_alone, until, unused_port};
use crate::volume::Volume;
use rustix::fs::{XattrFlags, setxattr};
use rustix::io::Errno;
use serde_json::{Value, json};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::chown;
use std::path::Path;
use std::process::Command;

const MIB: u64 = 1 << 20;

/// Runs `outrider quota` with these words and the path.
pub(crate) fn quota(path: &Path, words: &str, status: i32) -> String {
    let words: Vec<&str> = words.split(' ').collect();
    outrider(path, &[&["quota"], &words[..], &["PATH"]].concat(), status)
}

pub(crate) fn report(path: &Path, words: &str) -> Value {
    serde_json::from_str(&quota(path, &format!("{words} --json"), 0)).unwrap()
}

fn errno<T>(result: io::Result<T>) -> Option<Errno> {
    Errno::from_io_error(&result.err()?)
}

/// Runs `work` on two mounts of a new volume with quotas, and has both readers check the volume.
fn with_quotas(work: impl FnOnce(&Path, &Path)) {
    with_volume(|_, here, there| work(here, there));
}

fn with_volume(work: impl FnOnce(&Volume, &Path, &Path)) {
    let Some(volume) = Volume::empty() else { return };
    let voter = format!("0,127.0.0.1,{}", unused_port());
    outrider(&volume.device(), &["mkfs", "-s", "64M", "-O", "quotas", "-Q", &voter, "PATH"], 0);
    let mut server = volume.serve();
    let ((one, here), (two, there)) = (volume.mount("one"), volume.mount("two"));
    work(&volume, &here, &there);
    one.stop();
    two.stop();
    server.stop();
    volume.check();
    let reader = concat!(tests_dir!(), "/independent/read_volume.py");
    let output = Command::new("python3").arg(reader).arg(volume.device()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn tree_deeper_than_the_limits_on_descriptors_and_paths_is_walked() {
    with_quotas(|here, _| {
        // Each level has a file that the walk reaches only after its way back up.
        let name = "d".repeat(40);
        sh(
            here,
            &format!(
                "mkdir home; cd home; perl -e 'for (1..150) {{
                mkdir $ARGV[0] and open FILE, \">z\" and chdir $ARGV[0] or die $! }}' {name}"
            ),
        );

        let limited = "prlimit --nofile=64:64 $O";
        sh(here, &format!("{limited} quota set --bytes 100M home"));
        assert_eq!(report(&here.join("home"), "du")["inodes"], 301);

        let shown = sh(here, &format!("{limited} checksums show -r home"));
        assert!(shown.contains("\n150 files:") && shown.contains(" home/z\n"));
    });
}

#[test]
fn attributes_and_links_count_with_metadata_quotas() {
    with_quotas(|here, _| {
        let (dir, file) = (here.join("dir"), here.join("dir/file"));
        fs::create_dir(&dir).unwrap();
        quota(&dir, "set --bytes 64K", 0);
        File::create(&file).unwrap();
        let set = |path, name| setxattr(path, name, &vec![1; 60_000], XattrFlags::empty());
        assert_eq!([set(&*file, "user.a"), set(&*file, "user.b")], [Ok(()), Err(Errno::DQUOT)]);
        let link = |number: u32| errno(fs::hard_link(&file, dir.join(number.to_string())));
        assert_eq!((0..8).find_map(link), None);
        assert_eq!(link(8), Some(Errno::DQUOT));
        // A name that a rename replaces is credited too.
        File::create(dir.join("other")).unwrap();
        fs::rename(dir.join("other"), dir.join("0")).unwrap();
        assert_eq!(link(8), None);
        // Both readers then also see a charged inode without a project.
        set(here, "user.a").unwrap();
    });
}

#[test]
fn directory_limit_holds_on_another_mount() {
    if !Need::Python.is_met() {
        return;
    }
    with_quotas(|here, there| {
        let (dir, same) = (here.join("dir"), there.join("dir"));
        fs::create_dir_all(dir.join("deep")).unwrap();
        fs::write(dir.join("deep/old"), vec![1; MIB as usize]).unwrap();
        assert!(quota(&dir, "du", 1).contains("is in no project"));
        assert!(quota(&dir, "set --bytes 512K", 1).contains("already uses 1 MiB"));
        quota(&dir, "set --bytes 2M --inodes 5", 0);

        let mut file = File::create(same.join("new")).unwrap();
        assert_eq!(errno(file.write_all(&vec![2; 2 * MIB as usize])), Some(Errno::DQUOT));
        assert_eq!(file.metadata().unwrap().len(), MIB);
        drop(file);
        File::create(same.join("fifth")).unwrap();
        assert_eq!(errno(fs::create_dir(same.join("sixth"))), Some(Errno::DQUOT));
        let used = compare(&["quota", "du"], &same, &[]);
        assert_eq!([&used["bytes"], &used["limit_bytes"], &used["inodes"]], [2 * MIB, 2 * MIB, 5]);
        let df = rustix::fs::statvfs(same.join("deep")).unwrap();
        assert_eq!([df.f_blocks * df.f_frsize, df.f_bavail, df.f_files], [2 * MIB, 0, 5]);
        let metrics = outrider(there, &["metrics", "PATH"], 0);
        let is_limit = |line: &&str| line.starts_with("outrider_quota_limit_bytes{");
        assert!(metrics.lines().find(is_limit).unwrap().ends_with(" 2097152"), "{metrics}");
        assert_eq!(errno(fs::rename(same.join("new"), there.join("new"))), Some(Errno::XDEV));

        fs::remove_file(same.join("new")).unwrap();
        until("the file is deleted", || (report(&same, "du")["inodes"] == 4).then_some(()));
        fs::write(same.join("next"), vec![3; MIB as usize]).unwrap();
        quota(&dir, "clear", 0);
        fs::write(same.join("more"), "no limit").unwrap();
    });
}

#[test]
fn chattr_sets_the_project() {
    if !Need::Python.is_met() {
        return;
    }
    with_quotas(|here, _| {
        let dir = here.join("dir");
        fs::create_dir(&dir).unwrap();
        assert!(Command::new("chattr").args(["-p", "42"]).arg(&dir).status().unwrap().success());
        fs::write(dir.join("file"), "inherits").unwrap();
        let listed = Command::new("lsattr").arg("-p").arg(&dir).output().unwrap().stdout;
        assert_eq!(String::from_utf8(listed).unwrap().split_whitespace().next(), Some("42"));
        assert_eq!(report(&dir, "du")["inodes"], 2);
        outrider(&dir, &["quota", "project", "PATH", "43"], 0);
        let used = report(&dir, "du");
        assert_eq!([&used["project"], &used["inodes"]], [43, 2]);
    });
}

#[test]
fn limits_file_is_applied_whole_or_not_at_all() {
    if !Need::Python.is_met() {
        return;
    }
    with_quotas(|here, there| {
        let file = here.with_file_name("limits");
        let set = |text: &str, status| {
            fs::write(&file, text).unwrap();
            quota(here, &format!("set --from {}", file.display()), status)
        };
        let limits = || compare(&["quota", "list"], there, &[])["accounts"].clone();
        let before = limits();
        let refusal = set("user 1001 8K 10\n\nuser 1002 lots 10\n", 1);
        assert!(refusal.contains("line 3") && refusal.contains("nothing was changed"), "{refusal}");
        for (refusal, why) in [
            (quota(here, "set --from /dev/zero", 1), "over 64 MiB"),
            (set(&format!("user 1001 8K 10\n{}", ",".repeat(1 << 20)), 1), "line 2: it has over"),
            (set(&format!("{} 1001 8K 10", "\u{e4}\x01".repeat(2000)), 1), "is not user, group"),
        ] {
            assert!(refusal.contains(why) && refusal.len() < 1000, "{refusal}");
        }
        assert_eq!(limits(), before);
        set("user 1001 8K 10\ngroup 1002 none 7\n", 0);
        let clean = limits();
        quota(here, "clear --all", 0);
        assert_eq!(limits(), before);
        set("\u{feff}user 1001 8K 10\r\n\r\ngroup 1002 none 7\r\n\r\n", 0);
        assert_eq!(limits(), clean);

        let mut owned = File::create(there.join("owned")).unwrap();
        chown(there.join("owned"), Some(1001), None).unwrap();
        assert_eq!(errno(owned.write_all(&[1; 8193])), Some(Errno::DQUOT));
        let account = &report(there, "list --user 1001")["accounts"][0];
        assert_eq!([&account["bytes"], &account["limit_inodes"]], [&json!(8192), &json!(10)]);
    });
}

#[test]
fn root_without_capabilities_stays_in_its_quota() {
    if !Need::Python.is_met() {
        return;
    }
    with_quotas(|here, _| {
        sh(
            here,
            "mkdir d; echo text > d/f; touch d/g; head -c 8K /dev/zero > big
            $O quota project d 70; $O quota set --bytes 1M d; $O quota set --user 7 --bytes 4K .",
        );
        let ino = sh(here, "stat -c %i d/f");
        let call = |call: &str| format!("python3 -c 'import os, struct; os.{call}'");
        let limits = "struct.pack(\"4Q\", 3 << 32 | 70, 9999, 0, 0)";
        let mut attempts = Vec::new();
        for prefix in ["", "system.", "trusted."] {
            let name = format!("{prefix}outrider.quota");
            attempts.extend([
                call(&format!("getxattr(\"d\", \"{name}.assign.{}.0.0\")", ino.trim())),
                call(&format!("getxattr(\"d\", \"{name}.count\")")),
                call(&format!("getxattr(\"d\", \"{name}.list.0.99999999999\")")),
                call(&format!("setxattr(\"d\", \"{name}.limits\", {limits})")),
            ]);
        }
        let commands = [
            "chattr -p 0 d/f",
            "chattr -p 71 d",
            "chattr +i d/f",
            "chown 7 big",
            "$O quota set --bytes 2M d",
            "$O quota clear d",
            "$O quota project d 0",
            "$O move-blocks big -f 0 -l 4K d/g -t 0",
            "$O setattr -V 1 -s 1G --offline d/g",
            "$O ino-path 1 .",
        ];
        let caller =
            "setpriv --bounding-set -sys_admin,-sys_resource,-linux_immutable,-dac_read_search";
        let before = report(here, "list");
        for attempt in attempts.iter().map(String::as_str).chain(commands) {
            let output = try_sh(here, &format!("{caller} {attempt}"));
            assert_eq!(output.status.code(), Some(1), "{attempt}: {output:?}");
        }
        assert_eq!(report(here, "list"), before);
        let own = sh(here, &format!("{caller} $O quota du --json d"));
        let own: Value = serde_json::from_str(&own).unwrap();
        assert_eq!([&own["limit_bytes"], &own["tree_bytes"]], [&json!(MIB), &Value::Null]);
        // The calls are well formed.
        attempts.iter().for_each(|attempt| _ = sh(here, attempt));
        sh(here, "chattr -p 71 d; chown 7 big");
    });
}

#[test]
fn space_freed_on_another_mount_is_available_at_once() {
    if !Need::Python.is_met() {
        return;
    }
    // A fork by another test would keep a removed file open, and so its space in use.
    if !is_alone() {
        return;
    }
    with_quotas(|here, there| {
        sh(here, "mkdir d; $O quota set --bytes 0.5M d; head -c 512K /dev/zero > d/0");
        for round in 0..6 {
            let (remover, writer) = if round % 2 == 0 { (here, there) } else { (there, here) };
            fs::remove_file(remover.join(format!("d/{round}"))).unwrap();
            fs::write(writer.join(format!("d/{}", round + 1)), vec![1; 512 << 10]).unwrap();
        }
    });
}

#[test]
fn links_and_renames_cross_projects_unless_a_limit_is_at_stake() {
    if !Need::Python.is_met() {
        return;
    }
    with_quotas(|here, there| {
        sh(
            here,
            "mkdir a b; echo x > a/old; ln a/old b/old; echo y > a/f; echo z > loose
            $O quota set --bytes 1M a; $O quota set --bytes 1M b",
        );
        let link = |from, to| errno(fs::hard_link(there.join(from), there.join(to)));
        assert_eq!([link("a/old", "a/new"), link("a/f", "b/f")], [None, Some(Errno::XDEV)]);
        quota(here, "clear --all", 0);
        fs::rename(there.join("a/f"), there.join("b/f")).unwrap();
        assert_eq!(link("loose", "b/loose"), None);
        // The next limit holds for the file that was linked in.
        quota(&here.join("b"), "set --bytes 1M", 0);
        assert_eq!(report(&there.join("b"), "du")["inodes"], 4);
    });
}

#[test]
fn new_mount_shows_the_space_that_a_file_can_take() {
    if !Need::Python.is_met() {
        return;
    }
    with_quotas(|here, _| {
        let available = sh(here, "touch fill; sync fill; df -B1 --output=avail . | tail -1");
        let taken = sh(here, "! cat /dev/zero > fill; stat -c %s fill");
        let [available, taken] = [available, taken].map(|it| it.trim().parse::<u64>().unwrap());
        assert!(available.abs_diff(taken) < MIB / 2, "{available} available, {taken} taken");
    });
}

#[test]
fn df_command_shows_the_volume_in_a_limited_project() {
    if !Need::Python.is_met() {
        return;
    }
    with_quotas(|here, _| {
        let inodes = rustix::fs::statvfs(here).unwrap();
        assert_eq!([inodes.f_files, inodes.f_ffree], [0, 0]);
        quota(here, "set --bytes 1M", 0);
        assert_eq!(compare(&["df"], here, &[])["bytes"], 64 * MIB);
        assert_eq!(compare(&["statfs"], here, &[])["total_blocks"], 64 * MIB / 4096);
    });
}
