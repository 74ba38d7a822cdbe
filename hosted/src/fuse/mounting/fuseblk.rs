//! Mounts of type `fuseblk`, which receive SYNCFS (on recent kernels) and DESTROY.
//!
//! `fuseblk` needs a block device, but never reads or writes it. The volume's own device will not
//! do: two mounts would share one superblock, and the kernel's exclusive claim would collide with
//! the daemon's. So each mount gets an empty loop device.
//!
//! The kernel resolves the source string to find the device, and then shows the same string in the
//! mount table. The thread that mounts has a private root directory in which the volume's path
//! names the loop device. So `df`, `findmnt`, `mount -a` and `umount DEVICE` see the volume.
//!
//! The loop device's number is the `st_dev` of the mount's files. So that it is the same after a
//! remount, the device is chosen by a hash of the volume and the mount point.
//!
//! # Invariants
//!
//! * The loop device detaches itself when the superblock goes, or when mounting fails, even if
//!   this process is killed.
//! * Only a loop device that a mount has created is ever removed.
//! * Its backing file is in memory, so it keeps no other file system busy.
#![expect(unsafe_code, reason = "the loop ioctls and unshare(2) have no safe wrappers")]

use crate::fuse::Connection;
use crate::platform::clock::Polling;
use crate::sys::host::runtime_dir;
use crate::sys::mountinfo::marker;
use nix::libc::{Ioctl, c_ulong, ioctl};
use rustix::fs::{AtFlags, Dev, FileType, MemfdFlags, Mode, OFlags};
use rustix::fs::{makedev, memfd_create, mknodat, openat, unlinkat};
use rustix::io::Errno;
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, MountFlags};
use rustix::mount::{fsconfig_create, fsmount, fsopen, mount};
use rustix::process::{chroot, fchdir};
use rustix::thread::{UnshareFlags, unshare_unsafe};
use std::ffi::CStr;
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

const LOOP_CONTROL: &str = "/dev/loop-control";
const LOOP_CONFIGURE: Ioctl = 0x4c0a;
const LOOP_CTL_ADD: Ioctl = 0x4c80;
const LOOP_CTL_REMOVE: Ioctl = 0x4c81;
const LOOP_CTL_GET_FREE: Ioctl = 0x4c82;
const LO_FLAGS_AUTOCLEAR: u32 = 4;

/// Name of the loop device's node in the private root, until it gets the volume's path.
const NODE: &str = "outrider-loop";

/// The minor numbers of one major number.
const MINORS: u32 = 1 << 20;
/// The loop devices that mounts create for themselves. The kernel hands out the lowest first.
const OWN_INDEXES: Range<u32> = 4096..16_384;
/// How many consecutive ones a mount tries.
const CANDIDATES: u32 = 4;
/// How long the kernel and udev may keep a loop device busy after an unmount.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How often a mount searches for another that has its loop device.
const SEARCH_INTERVAL: Duration = Duration::from_millis(250);
/// How often another process may take the free loop device first.
const ATTEMPTS: u32 = 64;

/// The argument of `LOOP_CONFIGURE`; see loop(4).
#[repr(C)]
struct LoopConfig {
    fd: u32,
    block_size: u32,
    /// The fields of `loop_info64` before `lo_flags`.
    before_flags: [u32; 13],
    flags: u32,
    /// Names, key and reserved fields.
    after_flags: [u64; 30],
}

const _: () = assert!(size_of::<LoopConfig>() == 304);

/// Mounts `fuseblk.outrider` at `target`. `source` is an absolute path, for the mount table.
pub(super) fn mount_on_loop(
    source: &str,
    target: &Path,
    flags: MountFlags,
    data: &CStr,
    mount_id: u32,
) -> io::Result<()> {
    let control = File::open(LOOP_CONTROL).map_err(step(LOOP_CONTROL))?;
    let root = detached("tmpfs").map_err(step("tmpfs"))?;
    let _device = attach_loop(&control, &root, mount_id).map_err(step("loop device"))?;
    let target = rustix::fs::open(target, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    let in_private_root = || {
        // SAFETY: only the root, working directory and umask are unshared, not the descriptors.
        unsafe { unshare_unsafe(UnshareFlags::FS) }.map_err(step("unshare"))?;
        fchdir(&root).and_then(|()| chroot(".")).map_err(step("chroot"))?;
        fs::create_dir_all(Path::new(source).parent().unwrap_or(Path::new("/")))?;
        fs::rename(NODE, source)?;
        fchdir(&target)?;
        mount(source, ".", "fuseblk.outrider", flags, data).map_err(step("mount"))
    };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, in_private_root)?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// A new mount of a file system type that needs no device. It appears in no mount table.
pub(super) fn detached(kind: &str) -> rustix::io::Result<OwnedFd> {
    let context = fsopen(kind, FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_create(&context)?;
    fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())
}

/// Prefixes an error with the step that failed.
fn step<E: Into<io::Error>>(name: &str) -> impl Fn(E) -> io::Error {
    move |error| {
        let error = error.into();
        io::Error::new(error.kind(), format!("{name}: {error}"))
    }
}

/// Attaches a loop device to an empty file: the one that `mount_id` selects, or one of the next, or
/// else any.
fn attach_loop(control: &File, root: &OwnedFd, mount_id: u32) -> io::Result<OwnedFd> {
    let backing = memfd_create("outrider", MemfdFlags::CLOEXEC)?;
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    for index in own_indexes(mount_id) {
        let mut next_search = Instant::now();
        while let added @ (Ok(_) | Err(Errno::EXIST)) = loop_control(control, LOOP_CTL_ADD, index) {
            if added.is_ok() {
                // Without its record the device stays after the unmount, and is used again.
                let _ = record_of(index).and_then(File::create);
            }
            match configure(root, index, &backing) {
                Ok(device) => return Ok(device),
                Err(error) if is_taken(&error) => {}
                Err(_) => {
                    // A container may be allowed only some devices. At worst an unused one is left.
                    let _ = remove_if_recorded(control, index);
                    break;
                }
            }
            let now = Instant::now();
            if now >= deadline {
                break;
            }
            // The mount of the same path in another namespace will not release it.
            if now >= next_search {
                if device_name(index).is_ok_and(|device| marker::is_mounted_for_daemon(&device)) {
                    break;
                }
                next_search = now + SEARCH_INTERVAL;
            }
            sleep(POLL_INTERVAL);
        }
    }
    for _ in 0..ATTEMPTS {
        match configure(root, loop_control(control, LOOP_CTL_GET_FREE, 0)?, &backing) {
            Err(error) if is_taken(&error) => {}
            attached => return attached,
        }
    }
    Err(Errno::BUSY.into())
}

/// The loop devices that a mount prefers. None if partitions leave too few minor numbers for them.
fn own_indexes(mount_id: u32) -> impl Iterator<Item = u32> {
    let partitions = fs::read_to_string("/sys/module/loop/parameters/max_part");
    let partitions = partitions.ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0);
    let count = if partitions < MINORS / OWN_INDEXES.end { CANDIDATES } else { 0 };
    let len = OWN_INDEXES.end - OWN_INDEXES.start;
    (0..count).map(move |nth| OWN_INDEXES.start + (mount_id % len + nth) % len)
}

/// Whether another process has attached the loop device, or is detaching or removing it.
fn is_taken(error: &io::Error) -> bool {
    matches!(
        Errno::from_io_error(error),
        Some(Errno::BUSY | Errno::NXIO | Errno::NOENT | Errno::NODEV)
    )
}

/// Attaches one loop device, and creates [`NODE`] for it in `root`: a container's `/dev` has no
/// nodes for new devices.
fn configure(root: &OwnedFd, index: u32, backing: &OwnedFd) -> io::Result<OwnedFd> {
    let config = LoopConfig {
        fd: backing.as_raw_fd().cast_unsigned(),
        block_size: 0,
        before_flags: [0; 13],
        flags: LO_FLAGS_AUTOCLEAR,
        after_flags: [0; 30],
    };
    mknodat(root, NODE, FileType::BlockDevice, Mode::RUSR | Mode::WUSR, number(index)?)?;
    let configured = openat(root, NODE, OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())
        .map_err(io::Error::from)
        .and_then(|device| {
            // SAFETY: `config` has the layout that the request reads, and outlives the call.
            match unsafe { ioctl(device.as_raw_fd(), LOOP_CONFIGURE, &config) } {
                0 => Ok(device),
                _ => Err(io::Error::last_os_error()),
            }
        });
    if configured.is_err() {
        unlinkat(root, NODE, AtFlags::empty())?;
    }
    configured
}

/// Sends a request to [`LOOP_CONTROL`]. Returns the index of the device that it concerns.
fn loop_control(control: &File, request: Ioctl, index: u32) -> rustix::io::Result<u32> {
    // SAFETY: these requests take a number, and access no memory.
    let result = unsafe { ioctl(control.as_raw_fd(), request, c_ulong::from(index)) };
    u32::try_from(result).map_err(|_| Errno::from_raw_os_error(nix::errno::Errno::last_raw()))
}

/// The file whose presence says that a mount has created this loop device.
fn record_of(index: u32) -> io::Result<PathBuf> {
    Ok(runtime_dir()?.join(format!("loop{index}")))
}

/// Removes a loop device, if a mount has created it. The kernel refuses if it is attached or open.
fn remove_if_recorded(control: &File, index: u32) -> rustix::io::Result<()> {
    let Some(record) = record_of(index).ok().filter(|record| record.exists()) else {
        return Ok(());
    };
    loop_control(control, LOOP_CTL_REMOVE, index)?;
    // Another process may have created it again, or be removing the record too.
    if !Path::new(&format!("/sys/block/loop{index}")).exists() {
        let _ = fs::remove_file(record);
    }
    Ok(())
}

/// Removes the loop device of a connection that has ended, if a mount has created it.
/// Otherwise `losetup -f` could take it, and the next mount would get another number. Also removes
/// the unused ones that other mounts have left.
pub fn remove_loop_device(connection: Connection) {
    let own_index = |device: &Path| {
        let index = device.file_name()?.to_str()?.strip_prefix("loop")?.parse().ok();
        index.filter(|index| OWN_INDEXES.contains(index))
    };
    let (major, minor) = (connection.number / MINORS, connection.number % MINORS);
    let link = PathBuf::from(format!("/sys/dev/block/{major}:{minor}"));
    let Some(index) = link.read_link().ok().and_then(|device| own_index(&device)) else { return };
    let Ok(control) = File::open(LOOP_CONTROL) else { return };
    let polling = Polling::start(RELEASE_TIMEOUT, POLL_INTERVAL);
    let remove = |index| remove_if_recorded(&control, index);
    // It stays busy under a dead mount, and when the next mount has taken it. Another process's
    // attempt to remove it hides it for a moment.
    while remove(index).is_err() && link.exists() && polling.pause() {}
    for device in fs::read_dir("/sys/block").into_iter().flatten().flatten() {
        let _ = own_index(&device.path()).map(remove);
    }
}

/// The `major:minor` of a loop device. The minor depends on the module parameter `max_part`.
fn device_name(index: u32) -> io::Result<String> {
    Ok(fs::read_to_string(format!("/sys/block/loop{index}/dev"))?.trim_end().to_owned())
}

/// The device number of a loop device.
fn number(index: u32) -> io::Result<Dev> {
    let text = device_name(index)?;
    let numbers = text.split_once(':');
    let number = numbers.and_then(|(major, minor)| major.parse().ok().zip(minor.parse().ok()));
    number.map(|(major, minor)| makedev(major, minor)).ok_or(io::ErrorKind::InvalidData.into())
}
