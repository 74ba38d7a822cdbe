//! Releases of data that snapshots hold.

use super::{MIB, await_held, site};
use crate::process::{Process, build, until};
use outrider_api::{self as api, ByteRange, Error};
use std::time::Duration;

#[test]
fn agent_that_knows_no_snapshots_releases_only_newer_data() {
    let Some(site) = site() else { return };
    site.sh("$O snapshot create one s; head -c 1M good 1<>one/dir/a");
    let volume = api::Volume::open(site.path("two")).unwrap();
    let ino = volume.ino_at(site.path("two/dir/a")).unwrap();
    let version = volume.seal(ino).unwrap();
    assert_eq!(volume.release(ino, ByteRange::ALL, version), Err(Error::Busy));
    assert_eq!(volume.release(ino, ByteRange { at: 0, len: MIB }, version), Ok(256));
    assert_eq!(volume.release_held(ino, ByteRange::ALL, version), Ok(256));
    drop(volume);
    site.sh("$O snapshot create one t; cmp good one/.snapshots/s/dir/a");
    site.sh("echo new >one/dir/a; $O checksums show one/.snapshots/t/dir/a");
    site.fails("cp one/.snapshots/t/dir/a one/dir/a", "No data available");
    assert_eq!(site.sh("cat two/dir/a"), "new\n");
    site.sh("tar -C one/.snapshots/t -cf backup.tar dir 2>&1 | grep 'a: Cannot open: No data'");
    assert_eq!(site.sh("tar -tf backup.tar"), "dir/\n");
    site.fails("$O clone -r one/.snapshots/t/dir one/new", "dir/a: the source has offline data");
    assert_eq!(site.sh("ls -A one"), "dir\n");
    site.finish();
}

#[test]
fn prune_keeps_the_offline_file_of_a_snapshot_until_that_is_deleted() {
    const PRUNE: &str = "$O archive prune --keep 0s";
    build("outrider-archive");
    let Some(site) = site() else { return };
    site.sh("mkdir store; $O snapshot create one before-the-archive");
    let words = ["archive", "run", "--settle=0s", "--catalog-interval=200ms", "two"];
    let mut agent = Process::start(site.volume.command(&words).arg(site.path("store")));
    site.sh("$O archive sync one; $O archive release one/dir/a");
    let is_offline = || api::versions(site.path("one/dir/a")).unwrap().online_blocks == 0;
    until("it is released", || is_offline().then_some(()));
    site.sh("$O snapshot create one s; rm one/dir/a
        $O archive sync --sweep one; touch one/later; $O archive sync --sweep one");

    let said = site.sh(&format!("{PRUNE} one store"));
    assert!(said.contains("and 0 objects") && said.contains("the snapshot s stay"), "{said}");

    let (hiding, _) = site.volume.mount_with("hiding", "snapdir=public");
    site.fails(&format!("{PRUNE} hiding store"), "use one without -o snapdir");
    hiding.stop();

    let said = site.sh(&format!("$O snapshot delete one s; {PRUNE} one store"));
    assert!(said.lines().next().unwrap().contains("2.00 MiB"), "{said}");
    agent.kill();
    site.finish();
}

#[test]
fn agent_counts_held_space_as_free() {
    build("outrider-archive");
    let Some(site) = site() else { return };
    site.sh("mkdir store; rm one/dir/a; for n in $(seq 16); do cp good one/$n; done; sync one
        $O snapshot create one s");
    let space = api::Volume::open(site.path("two")).unwrap().space().unwrap();
    let used = 100 - 100 * space.bytes_free / space.bytes;
    let (high, low) = (used - 2, used - 4);
    let words =
        format!("archive run --settle=0s --poll-interval=20ms --high={high} --low={low} two");
    let words: Vec<&str> = words.split(' ').collect();
    let mut agent = Process::start(site.volume.command(&words).arg(site.path("store")));
    let online = |nth| api::versions(site.path(&format!("one/{nth}"))).unwrap().online_blocks;
    let released = || (1..=16).filter(|nth| online(*nth) == 0).count() as u64;
    until("some are released", || (released() >= 3).then_some(()));
    // Time for many more passes.
    std::thread::sleep(Duration::from_secs(2));
    agent.kill();
    assert!(released() <= 7, "{} files", released());
    await_held(&site, "volume", 2 * released());
    site.finish();
}

#[test]
fn schedule_frees_the_space_that_a_writer_waits_for() {
    build("outrider-archive");
    let Some(site) = site() else { return };
    site.sh("mkdir store; head -c 60M /dev/zero >one/large
        $O snapshot create one auto-2020-01-01-00; rm one/large; sync one");
    await_held(&site, "two", 60);
    let words = ["archive", "run", "--high=30", "--low=25", "two"];
    let mut agent = Process::start(site.volume.command(&words).arg(site.path("store")));
    let wait = || site.sh("$O archive wait --timeout 10ms two 2>&1 || :");
    until("the wait names the cause", || wait().contains("snapshots keep").then_some(()));
    site.sh("$O snapshot auto volume | grep 'deleted auto-2020'; $O archive wait --timeout 1m two");
    agent.kill();
    site.finish();
}
