//! The locks that keep a second server out of a guest's slot.

use crate::Failure;
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use rustix::fs::{FlockOperation, flock, fstatfs};
use std::fs::{File, OpenOptions};
use std::path::Path;

/// The locks of a guest's process, held for as long as it has these files open.
pub(crate) struct SlotLock {
    pub(crate) files: [File; 2],
    /// Any user of the slot, on any host, would need the same lock.
    pub(crate) everywhere: bool,
}

impl SlotLock {
    /// Locks a slot for a guest on this machine, and locks the volume against mkfs. The guest's
    /// process inherits the files, so the locks last until it has exited with all its I/O, even if
    /// this process is killed first.
    pub(crate) fn take(device: &Path, fsid: &str, slot: u8) -> Result<SlotLock, Failure> {
        let volume = File::options().read(true).write(true).open(device);
        let volume = volume.map_err(|error| Failure::at(device, error))?;
        flock(&volume, FlockOperation::NonBlockingLockShared).map_err(|_| {
            Failure(format!("{} is in use; stop its users first", device.display()))
        })?;
        let dir = Path::new("/run/lock");
        let dir = if dir.is_dir() { dir.to_path_buf() } else { std::env::temp_dir() };
        let path = dir.join(format!("outrider-guest-{fsid}-{slot}"));
        let mut options = OpenOptions::new();
        let file = options.create(true).write(true).truncate(false).open(&path);
        let file = file.map_err(|error| Failure::at(&path, error))?;
        let in_use = || {
            Failure(format!(
                "slot {slot} of {} is in use on this machine; stop that server first",
                device.display()
            ))
        };
        flock(&file, FlockOperation::NonBlockingLockExclusive).map_err(|_| in_use())?;
        let everywhere = SlotLock::lock_in_file(device, &volume, slot).ok_or_else(in_use)?;
        Ok(SlotLock { files: [volume, file], everywhere })
    }

    /// Locks the slot in the volume's file, as `outrider server` does. Returns whether the lock
    /// proves that no host uses the slot, or `None` if the slot is in use.
    fn lock_in_file(device: &Path, volume: &File, slot: u8) -> Option<bool> {
        // The magic numbers of ext, XFS, Btrfs, F2FS, tmpfs and overlayfs.
        const LOCAL: [u32; 6] =
            [0xef53, 0x5846_5342, 0x9123_683e, 0xf2f5_2010, 0x0102_1994, 0x794c_7630];
        let local = fstatfs(volume).ok().and_then(|found| u32::try_from(found.f_type).ok());
        if !local.is_some_and(|local| LOCAL.contains(&local)) || !device.is_file() {
            return Some(false);
        }
        let lock = libc::flock {
            l_type: libc::F_WRLCK as libc::c_short,
            l_whence: libc::SEEK_SET as libc::c_short,
            l_start: (1 << 62) + i64::from(slot),
            l_len: 1,
            l_pid: 0,
        };
        match fcntl(volume, FcntlArg::F_OFD_SETLK(&lock)) {
            Ok(_) => Some(true),
            Err(Errno::EAGAIN | Errno::EACCES) => None,
            Err(_) => Some(false),
        }
    }
}
