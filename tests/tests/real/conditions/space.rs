//! The lack of space, and the faults of the schedule of snapshots.

use super::site::{Site, poll};
use super::{Remedy, remedy};
use rustix::fs::{FallocateFlags, XattrFlags, fallocate, fsetxattr, statvfs};
use std::fs::File;
use std::io::{self, ErrorKind};
use std::thread;
use std::time::Duration;

const BLOCK: u64 = 4096;
const MIB: u64 = 1 << 20;
const ENOSPC: &str = "No space left on device";

/// The time for which a new leader expects no run of the schedule.
const GRACE: Duration = Duration::from_mins(10);

fn free_bytes(site: &Site) -> u64 {
    let space = statvfs(site.path("one")).unwrap();
    space.f_bavail * space.f_frsize
}

fn delete_large_file() -> Remedy {
    remedy(|site, _| _ = site.sh("rm two/large"))
}

pub(super) fn volume_is_full(site: &mut Site) -> Remedy {
    site.fails("head -c 64M /dev/zero >one/large", ENOSPC);

    delete_large_file()
}

pub(super) fn volume_is_nearly_full(site: &mut Site) -> Remedy {
    site.sh(&format!("fallocate -l {} one/large; sync one", free_bytes(site) - 6 * MIB));

    delete_large_file()
}

pub(super) fn calls_lack_space(site: &mut Site) -> Remedy {
    const ALLOCATE: &str = "fallocate -l 120M one/second";
    site.sh("fallocate -l 120M one/large");
    poll("the failures are reported", || {
        site.fails(ALLOCATE, ENOSPC);
        site.finding("no-space", "")
    });

    remedy(|site, _| {
        site.sh("rm two/large");
        poll("the call succeeds", || site.try_sh(ALLOCATE).status.success().then_some(()));
    })
}

pub(super) fn free_space_is_fragmented(site: &mut Site) -> Remedy {
    site.sh("fallocate -l 40M one/large; sync one");
    let filler = File::create(site.path("one/filler")).unwrap();
    fallocate(&filler, FallocateFlags::empty(), 0, free_bytes(site) - 4 * MIB).unwrap();

    // No run fits in three blocks.
    let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    (0..3000).for_each(|nth| fallocate(&filler, punch, 4 * nth * BLOCK, 3 * BLOCK).unwrap());
    drop(filler);
    site.sh("sync one");

    let create = |name: u32| -> io::Result<()> {
        let file = File::create(site.path(&format!("one/{name}")))?;
        Ok(fsetxattr(file, "user.a", &[1; 12_000], XattrFlags::empty())?)
    };
    let error = (0..u32::MAX).find_map(|name| create(name).err()).unwrap();
    assert_eq!(error.kind(), ErrorKind::StorageFull);

    delete_large_file()
}

pub(super) fn schedule_lacks_space(site: &mut Site) -> Remedy {
    site.sh("fallocate -l 60M one/large; sync one");
    // The leader counts a mount's loans as free until that has committed.
    poll("the other mount sees the file's space as used", || {
        let space = statvfs(site.path("two")).unwrap();
        (space.f_bavail * space.f_frsize < 70 * MIB).then_some(())
    });
    site.exits("outrider snapshot auto one --min-free 70M", 1);

    remedy(|site, finding| {
        site.sh("rm two/large; sync two");
        poll("the space is free", || (free_bytes(site) > 80 * MIB).then_some(()));
        site.sh(finding.command("outrider snapshot auto"));
    })
}

/// The advice tells of the last day, so it ends on the first day without an early deletion.
pub(super) fn schedule_deletes_early(site: &mut Site) -> Remedy {
    site.sh("new() { outrider snapshot create one auto-2020-01-$1; }
        new 01-00; head -c 20M /dev/zero >one/large; new 01-01; rm one/large; new 01-02; sync one");
    poll("the snapshot holds the file", || {
        (site.scrape().value("outrider_held_bytes") >= f64::from(20 << 20)).then_some(())
    });
    site.sh(&format!("outrider snapshot auto one --min-free {}M", free_bytes(site) / MIB + 10));

    remedy(|site, _| {
        site.sh("outrider snapshot auto two --hourly 1 --daily 1");

        site.stop();
        site.clock = Some("+25h");
        site.start();
        site.sh("outrider snapshot auto two");
    })
}

pub(super) fn timer_is_stopped(site: &mut Site) -> Remedy {
    site.sh_at("-3h", "outrider snapshot auto one");
    thread::sleep(GRACE);

    remedy(|site, finding| _ = site.sh(finding.command("outrider snapshot auto --off")))
}

/// The program exits with 0, and has no descriptor through which it could learn of the loss.
pub(super) fn mapped_stores_lack_space(site: &mut Site) -> Remedy {
    site.sh("truncate -s 8M one/mapped");
    site.fails("cat /dev/zero >one/filler", "No space left");
    site.sh("python3 -c 'import ctypes, os
mmap = ctypes.CDLL(None).mmap
mmap.restype, fd = ctypes.c_void_p, os.open(\"one/mapped\", os.O_RDWR)
pages = mmap(None, ctypes.c_size_t(8 << 20), 3, 1, fd, ctypes.c_long(0))
os.close(fd); ctypes.memset(pages, 1, 8 << 20)'");

    remedy(|site, _| {
        site.sh("rm two/filler two/mapped");
        site.accepted = &["data-lost"];
    })
}

/// The goal is stored, so it outlasts the leader and the end of a schedule.
pub(super) fn policy_wants_snapshots(site: &mut Site) -> Remedy {
    site.sh("outrider policy set one --snapshot-age 1h");
    site.exits("outrider policy set one --snapshot-age none --history 14", 2);
    site.replace_leader();
    site.sh("outrider snapshot auto --off one");
    assert!(site.exits("outrider policy show two", 1).contains("\nmissed: the volume has no"));

    remedy(|site, finding| _ = site.sh(finding.command("outrider snapshot auto")))
}
