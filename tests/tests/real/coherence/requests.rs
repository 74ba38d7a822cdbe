//! The number of requests that common calls cost.
//!
//! A stall of seconds lets the kernel's caches expire, so most tests try until a count is met. They
//! avoid `fs::metadata`, which asks for the creation time and so costs one request for each inode.
//!
//! Needs root and /dev/fuse.

use crate::process::until;
use crate::volume::Volume;
use outrider_hosted::mount::COUNTERS_XATTR;
use rustix::fs::{AtFlags, CWD, Dir, FileType, Mode, XattrFlags, getxattr, mknodat, setxattr};
use rustix::thread::{Gid, Uid, set_thread_gid, set_thread_groups, set_thread_uid};
use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::thread;

/// The number of these FUSE requests that `work` causes. Spaces separate their names.
pub(super) fn count(mount: &Path, requests: &str, work: impl FnOnce()) -> u64 {
    let read = || -> u64 {
        let mut text = vec![0; 1 << 16];
        let len = getxattr(mount, COUNTERS_XATTR, &mut text[..]).unwrap();
        let lines = str::from_utf8(&text[..len]).unwrap().lines();
        let all = lines.filter_map(|line| line.strip_prefix("fuse.")?.split_once(' '));
        let selected = all.filter(|(name, _)| requests.split(' ').any(|it| it == *name));
        selected.map(|(_, count)| count.parse::<u64>().unwrap()).sum()
    };
    let before = read();
    work();
    read() - before
}

/// The requests of path walks, listings and stat(2).
const METADATA: &str = "lookup getattr getxattr opendir readdir releasedir";

/// Makes a directory of 1,000 files.
fn populate(dir: &Path) {
    fs::create_dir_all(dir).unwrap();
    for number in 0..1000 {
        let path = dir.join(format!("file-{number:04}"));
        mknodat(CWD, path, FileType::RegularFile, Mode::RUSR, 0).unwrap();
    }
}

#[test]
fn listing_takes_few_requests_when_the_item_cache_is_full() {
    Volume::on_two_hosts(|here, there| {
        // 18 MB of attributes fill the cache as a walk of 55,000 files does, in less time.
        let (mut value, names) = (vec![1; 60_000], (0..300).map(|it| format!("full/file-{it:04}")));
        populate(&here.join("full"));
        populate(&here.join("listed"));
        for name in names.clone() {
            setxattr(here.join(name), "user.a", &value, XattrFlags::empty()).unwrap();
        }
        names.for_each(|name| _ = getxattr(there.join(name), "user.a", &mut value[..]).unwrap());
        let list = || assert_eq!(fs::read_dir(there.join("listed")).unwrap().count(), 1000);
        let requests = count(there, METADATA, list);
        assert!(requests <= 20, "{requests}");
    });
}

#[test]
fn walk_gets_attributes_only_while_it_uses_them() {
    let Some(volume) = Volume::make("128M") else { return };
    let (mut server, (writer, at)) = (volume.serve(), volume.mount("writer"));
    (0..6).for_each(|number| populate(&at.join(format!("top/{number}"))));
    writer.stop();
    // The requests of a walk on a new mount, and of a stat of each file in its last directory.
    let find = |test: [&str; 2]| {
        let (mount, at) = volume.mount("reader");
        let walk = count(&at, METADATA, || {
            let found = Command::new("find").arg(at.join("top")).args(test).output().unwrap();
            assert_eq!(str::from_utf8(&found.stdout).unwrap().lines().count(), 6007);
        });
        let stat =
            |number| _ = rustix::fs::stat(at.join(format!("top/5/file-{number:04}"))).unwrap();
        let stats = count(&at, METADATA, || (0..1000).for_each(stat));
        mount.stop();
        (walk, stats)
    };
    until("find takes 0.05 requests a file", || (find(["-uid", "0"]).0 <= 300).then_some(()));
    let (walk, stats) = find(["-name", "*"]);
    assert!(walk <= 400 && stats >= 500, "{walk} {stats}");
    server.stop();
}

#[test]
fn listing_renews_the_attributes_of_cached_names_for_a_program_that_uses_them() {
    Volume::on_two_hosts(|here, _| {
        let dir = here.join("dir");
        populate(&dir);
        until("most entries take no request", || {
            // This caches the name, and makes the kernel forget the attributes.
            for path in (0..1000).map(|number| dir.join(format!("file-{number:04}"))) {
                setxattr(path, "user.a", b"1", XattrFlags::empty()).unwrap();
            }
            let list = |has_stat: bool| {
                let dir = File::open(&dir).unwrap();
                for entry in Dir::read_from(&dir).unwrap().filter(|_| has_stat) {
                    rustix::fs::statat(&dir, entry.unwrap().file_name(), AtFlags::empty()).unwrap();
                }
            };
            // A new thread has no credit.
            let run =
                |has_stat: bool| thread::scope(|it| it.spawn(|| list(has_stat)).join().unwrap());
            (0..3).for_each(|_| run(false));
            let is_cached = count(here, "readdir", || run(false)) == 0;
            (is_cached && count(here, METADATA, || run(true)) <= 300).then_some(())
        });
    });
}

#[test]
fn close_without_a_write_keeps_cached_attributes() {
    Volume::on_two_hosts(|here, _| {
        let mut paths = (0..).map(|number| here.join(number.to_string()));
        until("a stat of a new file takes no request", || {
            let paths: Vec<_> = paths.by_ref().take(100).collect();
            paths.iter().for_each(|path| drop(File::create(path).unwrap()));
            let stat = || paths.iter().for_each(|path| _ = rustix::fs::stat(path).unwrap());
            (count(here, METADATA, stat) <= 5).then_some(())
        });
    });
}

/// Some kernels never cache the ACL of a mount's root inode. These are the documented remedies.
#[test]
fn warm_stat_by_a_user_takes_no_request_in_a_subdir_mount_or_below_a_root_of_mode_705() {
    let Some(volume) = Volume::make("64M") else { return };
    let (mut server, (whole, root)) = (volume.serve(), volume.mount("whole"));
    fs::create_dir_all(root.join("dir/dir")).unwrap();
    let (part, subdir) = volume.mount_with("part", "subdir=dir");
    for (at, root_mode) in [(&subdir, 0o755), (&root, 0o705)] {
        fs::set_permissions(&root, Permissions::from_mode(root_mode)).unwrap();
        let top = File::open(at).unwrap();
        let stat = || {
            set_thread_groups(&[]).unwrap();
            set_thread_gid(Gid::from_raw(1000)).unwrap();
            set_thread_uid(Uid::from_raw(1000)).unwrap();
            for _ in 0..500 {
                rustix::fs::statat(&top, "dir", AtFlags::empty()).unwrap();
            }
        };
        until("a stat takes no request", || {
            let as_user = || thread::scope(|scope| scope.spawn(stat).join().unwrap());
            (count(at, METADATA, as_user) <= 10).then_some(())
        });
    }
    part.stop();
    whole.stop();
    server.stop();
}
