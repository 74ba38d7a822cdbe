//! The faults of one host's mounts. Only that host sees most of them.

use super::site::Site;
use super::{Remedy, remedy};
use crate::exports::read_disk;
use crate::faulty_device::Fault;
use crate::process::TIMEOUT;
use outrider_core::format::layout::SUPER_BLKNO;
use rustix::process::Signal;
use std::io::Read;
use std::os::unix::net::UnixStream;
use std::time::Duration;

pub(super) fn mount_is_paused(site: &mut Site) -> Remedy {
    site.client().signal(Signal::STOP);

    remedy(|site, finding| _ = site.sh(finding.command("kill -CONT")))
}

pub(super) fn mount_dies(site: &mut Site) -> Remedy {
    site.client().kill();

    remedy(|site, finding| {
        site.sh(finding.command("umount"));
        site.one = None;
        site.mount_one();
    })
}

/// The watchdog starts another process. No change was unsynced, so nothing is lost.
pub(super) fn mount_crashes(site: &mut Site) -> Remedy {
    site.one.as_ref().unwrap().crash();

    remedy(|site, _| {
        site.accepted = &["node-error"];
        site.await_health();

        // No variable owns the new process, which exits with its mount.
        site.sh("echo text >one/file; outrider umount one");
        site.one = None;
    })
}

pub(super) fn mount_of_fstab_is_absent(site: &mut Site) -> Remedy {
    site.sh("mkdir three; echo $PWD/volume $PWD/three outrider nofail >/etc/fstab");

    remedy(|site, finding| {
        site.sh(finding.command("mount"));
        site.await_health();

        // The other remedy lets the volume stop cleanly.
        site.sh("umount three; sed -i s/nofail/noauto/ /etc/fstab");
    })
}

pub(super) fn fstab_is_unreadable(site: &mut Site) -> Remedy {
    site.sh("rm -f /etc/fstab; mkdir /etc/fstab");

    remedy(|site, _| _ = site.sh("rmdir /etc/fstab; touch /etc/fstab"))
}

pub(super) fn exported_image_is_moved(site: &mut Site) -> Remedy {
    site.sh("truncate -s 1M one/image; outrider export add one/image socket
        mv two/image two/moved");

    // The export looks for its image when a guest connects, and refuses this one.
    let mut guest = UnixStream::connect(site.path("socket")).unwrap();
    guest.set_read_timeout(Some(TIMEOUT)).unwrap();
    assert_eq!(guest.read(&mut [0]).unwrap(), 0);

    remedy(|site, _| {
        site.sh("mv two/moved two/image");
        assert_eq!(read_disk(&site.path("socket"), &[(0, 512)]), [Some(vec![0; 512])]);
    })
}

pub(super) fn reads_are_slow(site: &mut Site) -> Remedy {
    site.device().set_fault(Fault::SlowRead(SUPER_BLKNO.0, Duration::from_millis(600)));

    remedy(|site, _| site.repair_path())
}
