//! Dentry and attribute cache coherence: two mounts share a directory, and neither sees stale
//! state.
//!
//! Needs root and /dev/fuse.

use crate::process::until;
use crate::volume::Volume;
use outrider_core::rng::Rng;
use outrider_hosted::sys::mountinfo::UNCHECKED_XATTR_PREFIX;
use rustix::fs::{AtFlags, StatxFlags, fgetxattr, fstat, statx};
use std::fs::{self, File, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

const FILES: u64 = 3;
/// Longer than any TTL.
const TIME: Duration = Duration::from_secs(5);
/// The time limit of one change. It detects a lock that is released only by a timeout.
const LONG: Duration = Duration::from_secs(60);

/// A file, under one of two names, that one thread changes and others observe.
#[derive(Default)]
struct Changing {
    /// Odd while it is being changed.
    version: AtomicU64,
    /// Its current name, inode number and permissions.
    is: Mutex<Option<(u64, u64, u32)>>,
}

fn path(dir: &Path, file: u64, name: u64) -> PathBuf {
    dir.join(format!("file-{file}-{name}"))
}

fn look(path: &Path) -> Option<(u64, u32)> {
    match fs::metadata(path) {
        Ok(found) => Some((found.ino(), found.mode() & 0o777)),
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        Err(error) => panic!("{}: {error}", path.display()),
    }
}

/// Changes a file through either mount, with pauses in which the kernels start to cache it.
fn change(dirs: &[PathBuf; 2], file: u64, changing: &Changing, over: &AtomicBool) -> u64 {
    let (mut rng, mut changes) = (Rng::new(file + 1), 0);
    while !over.load(Ordering::SeqCst) {
        let dir = &dirs[rng.below(2) as usize];
        changing.version.fetch_add(1, Ordering::SeqCst);
        let began = Instant::now();
        let is = *changing.is.lock().unwrap();
        let is = match (is, rng.below(4)) {
            (None, _) => {
                let made = File::create(path(dir, file, 0)).unwrap().metadata().unwrap();
                Some((0, made.ino(), made.mode() & 0o777))
            }
            (Some((name, _, _)), 0) => {
                fs::remove_file(path(dir, file, name)).unwrap();
                None
            }
            (Some((name, ino, _)), 1) => {
                let mode = 0o600 + rng.below(0o100) as u32;
                fs::set_permissions(path(dir, file, name), Permissions::from_mode(mode)).unwrap();
                Some((name, ino, mode))
            }
            (Some((name, ino, mode)), _) => {
                fs::rename(path(dir, file, name), path(dir, file, 1 - name)).unwrap();
                Some((1 - name, ino, mode))
            }
        };
        assert!(began.elapsed() < LONG, "a change took {:?}", began.elapsed());
        *changing.is.lock().unwrap() = is;
        changing.version.fetch_add(1, Ordering::SeqCst);
        changes += 1;
        thread::sleep(Duration::from_millis(rng.below(200)));
    }
    changes
}

/// Checks all files through one mount. Returns the number of lookups that overlapped no change.
fn watch(dir: &Path, all: &[Changing], over: &AtomicBool) -> u64 {
    let (mut rng, mut looks) = (Rng::new(dir.as_os_str().len() as u64 + 77), 0);
    while !over.load(Ordering::SeqCst) {
        let (file, name) = (rng.below(FILES), rng.below(2));
        let changing = &all[file as usize];
        let version = changing.version.load(Ordering::SeqCst);
        if version % 2 == 1 {
            thread::yield_now();
            continue;
        }
        let is = *changing.is.lock().unwrap();
        let found = look(&path(dir, file, name));
        if changing.version.load(Ordering::SeqCst) == version {
            let expected = is.filter(|(at, _, _)| *at == name).map(|(_, ino, mode)| (ino, mode));
            assert_eq!(found, expected, "file {file} by name {name} in {}", dir.display());
            looks += 1;
        }
    }
    looks
}

#[test]
fn changes_are_visible_at_once_on_the_other_mount() {
    let Some(volume) = Volume::make("256M") else { return };
    // The watchers spin. Nothing would restart a server that they starve and its watchdog kills.
    let _server = volume.serve_with(&["--courtesy-ms", "0", "--no-watchdog"]);
    let (one, at_one) = volume.mount_with("one", "cache");
    let (other, at_other) = volume.mount_with("other", "cache");
    let dirs = [at_one.join("shared"), at_other.join("shared")];
    fs::create_dir(&dirs[0]).unwrap();
    let all: Vec<Changing> = (0..FILES).map(|_| Changing::default()).collect();
    let over = AtomicBool::new(false);
    let (changes, looks) = thread::scope(|scope| {
        let (all, over, dirs) = (&all, &over, &dirs);
        let changers = all.iter().zip(0..);
        let changers = changers.map(|(at, file)| scope.spawn(move || change(dirs, file, at, over)));
        let changers: Vec<_> = changers.collect();
        let watchers: Vec<_> =
            dirs.iter().map(|dir| scope.spawn(move || watch(dir, all, over))).collect();
        let end = Instant::now() + TIME;
        let changes = || all.iter().map(|at| at.version.load(Ordering::SeqCst) / 2).sum::<u64>();
        while (Instant::now() < end || changes() <= FILES)
            && !changers.iter().any(|changer| changer.is_finished())
        {
            thread::sleep(Duration::from_millis(20));
        }
        over.store(true, Ordering::SeqCst);
        let sum = |threads: Vec<thread::ScopedJoinHandle<'_, u64>>| {
            threads.into_iter().map(|thread| thread.join().unwrap()).sum::<u64>()
        };
        (sum(changers), sum(watchers))
    });
    assert!(changes > FILES && looks > 100, "{changes} changes, {looks} lookups");
    one.stop();
    other.stop();
    volume.check();
}

#[test]
fn submount_survives_remote_change_in_its_directory() {
    let Some(volume) = Volume::make("256M") else { return };
    let _server = volume.serve();
    let (one, at_one) = volume.mount_with("one", "cache");
    let (other, at_other) = volume.mount_with("other", "cache");
    let below = at_one.join("below");
    fs::create_dir(&below).unwrap();
    let tmpfs = Command::new("mount").args(["-t", "tmpfs", "tmpfs"]).arg(&below).status().unwrap();
    assert!(tmpfs.success());
    fs::create_dir(below.join("there")).unwrap();
    for round in 0..3 {
        thread::sleep(Duration::from_millis(150));
        assert!(below.join("there").exists(), "unmounted in round {round}");
        fs::write(at_other.join(format!("beside-{round}")), "x").unwrap();
        assert!(at_one.join(format!("beside-{round}")).exists());
    }
    let stays = below.join("there").exists();
    assert!(Command::new("umount").arg(&below).status().unwrap().success());
    assert!(stays);
    one.stop();
    other.stop();
}

#[test]
fn rename_does_not_end_a_long_invalidation() {
    let Some(volume) = Volume::make("256M") else { return };
    let _server = volume.serve();
    let (one, here) = volume.mount("one");
    let (other, there) = volume.mount("other");
    let [to, fro] = ["to", "fro"].map(|name| here.join(name));
    let dir = File::open(&there).unwrap();
    File::create(&to).unwrap();
    thread::sleep(Duration::from_millis(500));
    assert!((0..20_000).all(|name| look(&path(&here, 0, name)).is_none()));
    let last = 19_990..20_000;
    thread::scope(|scope| {
        let maker = scope.spawn(|| {
            // This requests the write lock without a read lock first.
            dir.set_modified(std::time::UNIX_EPOCH).unwrap();
            last.clone().for_each(|name| drop(File::create(path(&there, 0, name)).unwrap()));
            last.clone().filter(|name| look(&path(&here, 0, *name)).is_none()).count()
        });
        let begun = Instant::now();
        while begun.elapsed() < Duration::from_millis(8) {
            fs::rename(&to, &fro).and_then(|()| fs::rename(&fro, &to)).unwrap();
        }
        assert_eq!(maker.join().unwrap(), 0, "stale negative dentries");
    });
    drop(dir);
    one.stop();
    other.stop();
}

#[test]
fn kernel_cache_is_invalid_after_lease_expiry() {
    let Some(volume) = Volume::of_voters("64M", 1, 11_000) else { return };
    let mut server = volume.serve();
    let (_mount, at) = volume.mount_with("at", "noserver=eio:3");
    let root = File::open(at).unwrap();
    let forced = AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC;
    let ask = || statx(&root, "", forced, StatxFlags::BASIC_STATS);
    server.kill();
    thread::scope(|scope| {
        scope.spawn(|| until("it fails", || ask().err()));
        until("the lease is over", || {
            let mut text = [0; 8192];
            fgetxattr(&root, format!("{UNCHECKED_XATTR_PREFIX}outrider.counters"), &mut text)
                .unwrap();
            text.starts_with(b"state.suspended").then_some(())
        });
        thread::sleep(Duration::from_millis(600));
        assert!(fstat(&root).is_err());
    });
}
