//! The kernel caches listings, and never lists what another mount has changed.
//!
//! Needs root and /dev/fuse.

use super::requests::count;
use crate::failure::restart::crash;
use crate::process::{program, until};
use crate::volume::Volume;
use rustix::fs::Dir;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

fn open(dir: &Path) -> Dir {
    Dir::new(File::open(dir).unwrap()).unwrap()
}

/// Opens a handle that uses the cache, which the first open of a directory does not.
fn reopen(dir: &Path) -> Dir {
    drop(open(dir));
    open(dir)
}

/// The names from the handle's position on, without `.` and `..`.
fn rest(dir: &mut Dir) -> BTreeSet<String> {
    let names = dir.map(|entry| entry.unwrap().file_name().to_str().unwrap().to_owned());
    names.filter(|name| !name.starts_with('.')).collect()
}

fn rewound(dir: &mut Dir) -> BTreeSet<String> {
    dir.rewind();
    rest(dir)
}

/// Makes the directory `dir` with this many files. Returns its path and their names.
fn populate(mount: &Path, files: usize) -> (PathBuf, BTreeSet<String>) {
    let (dir, names) = (mount.join("dir"), (0..files).map(|number| number.to_string()));
    fs::create_dir(&dir).unwrap();
    let names = names.inspect(|name| drop(File::create(dir.join(name)).unwrap())).collect();
    (dir, names)
}

/// Lists `dir` until that takes no READDIR.
fn cache(mount: &Path, names: &BTreeSet<String>) {
    until("the listing is cached", || {
        let list = || assert_eq!(rest(&mut open(&mount.join("dir"))), *names);
        (count(mount, "readdir", list) == 0).then_some(())
    });
}

/// Replaces a name in `dir`, and restores the directory's `mtime`, as rsync does.
fn replace(mount: &Path, names: &mut BTreeSet<String>) {
    let dir = mount.join("dir");
    let (old, mtime) = (names.pop_first().unwrap(), dir.metadata().unwrap().modified().unwrap());
    let new = format!("new-{old}");
    fs::rename(dir.join(old), dir.join(&new)).unwrap();
    File::open(dir).unwrap().set_modified(mtime).unwrap();
    names.insert(new);
}

#[test]
fn cached_listing_follows_changes_of_either_mount() {
    Volume::on_two_hosts(|here, there| {
        let (dir, mut names) = populate(here, 20);
        for changer in [here, there] {
            cache(here, &names);
            replace(changer, &mut names);
            assert_eq!(rest(&mut open(&dir)), names, "a new handle");
        }
    });
}

#[test]
fn rewound_handle_follows_changes_of_either_mount() {
    Volume::on_two_hosts(|here, there| {
        let (dir, mut names) = populate(here, 20);
        let mut idle = reopen(&dir);
        for changer in [here, there] {
            cache(here, &names);
            replace(changer, &mut names);
            assert_eq!(rewound(&mut idle), names);
        }
    });
}

#[test]
fn listing_that_began_before_a_change_is_not_cached() {
    Volume::on_two_hosts(|here, _| {
        let (dir, mut names) = populate(here, 100);
        let (mut early, mut late) = (reopen(&dir), open(&dir));
        early.next().unwrap().unwrap();
        late.next().unwrap().unwrap();
        File::create(dir.join("new")).unwrap();
        assert_eq!(rest(&mut early), names, "it omits what is newer than its start");
        names.insert("new".to_owned());
        // The first call would reset a complete cache, and refill it in part.
        early.rewind();
        early.next().unwrap().unwrap();
        assert!(!rest(&mut late).contains("new"));
        assert_eq!([rewound(&mut early), rewound(&mut late)], [names.clone(), names]);
    });
}

#[test]
fn moved_directory_lists_its_new_parent() {
    Volume::on_two_hosts(|here, _| {
        let ((dir, names), parent) = (populate(here, 1), here.join("parent"));
        fs::create_dir(&parent).unwrap();
        cache(here, &names);
        fs::rename(dir, parent.join("dir")).unwrap();
        let dots = open(&parent.join("dir")).nth(1).unwrap().unwrap();
        assert_eq!((dots.file_name(), dots.ino()), (c"..", parent.metadata().unwrap().ino()));
    });
}

#[test]
fn long_listing_on_the_other_mount_looks_up_few_names() {
    Volume::on_two_hosts(|here, there| {
        populate(here, 300);
        let ls = |flags| {
            let output = Command::new("ls").arg(flags).arg(there.join("dir")).output().unwrap();
            assert!(output.status.success(), "{output:?}");
        };
        // A stall of seconds lets the entries expire, so that attempt does not count.
        until("ls -l after ls looks up few names", || {
            ls("-U");
            let requests = || count(there, "getattr", || ls("-l"));
            let mut getattrs = 0;
            let lookups = count(there, "lookup", || getattrs = requests());
            (lookups + getattrs < 10).then_some(())
        });
    });
}

#[test]
fn rewound_handle_follows_changes_after_a_reload_and_a_crash() {
    let Some(volume) = Volume::of_voters("64M", 1, 11_000) else { return };
    let mut server = volume.serve();
    let ((_first, here), (second, there)) = (volume.mount("one"), volume.mount("two"));
    let (dir, mut names) = populate(&there, 20);
    let mut before_reload = reopen(&here.join("dir"));
    cache(&here, &names);
    assert!(Command::new(program()).arg("reload").arg(&here).output().unwrap().status.success());
    replace(&there, &mut names);
    assert_eq!(rewound(&mut before_reload), names);
    drop(before_reload);

    // Another directory, whose lock has never been contended.
    fs::rename(&dir, there.join("old")).unwrap();
    let (_, mut names) = populate(&there, 20);
    let mut before_crash = reopen(&here.join("dir"));
    cache(&here, &names);
    assert!(crash(&here));
    replace(&there, &mut names);
    assert_eq!(rewound(&mut before_crash), names);
    drop(before_crash);
    let (follower, _) = volume.mount("one");
    follower.stop();
    second.stop();
    server.stop();
}
