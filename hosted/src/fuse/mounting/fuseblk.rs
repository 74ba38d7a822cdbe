//! Mounts of type `fuseblk`, which receive SYNCFS (on recent kernels) and DESTROY.
//!
//! `fuseblk` needs a block device, but never reads or writes it. The volume's own device will not
//! do: two mounts would share one superblock, and the kernel's exclusive claim would collide with
//! the daemon's. So each mount gets a loop device, which is empty or has only the
//! sync page.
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
//! * Its backing file keeps no other file system busy.
#![expect(unsafe_code, reason = "the loop ioctls and unshare(2) have no safe wrappers")]

use super::Options;
use super::self_wait::without_descriptors;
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
const LOOP_GET_STATUS64: Ioctl = 0x4c05;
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

/// The name by which a loop device shows that it has a sync page.
const PAGE_NAME: &[u8] = b"outrider sync page";

/// The argument of `LOOP_CONFIGURE`; see loop(4).
#[repr(C)]
struct LoopConfig {
    fd: u32,
    block_size: u32,
    info: LoopInfo,
    reserved: [u64; 8],
}

/// A `struct loop_info64`.
#[repr(C)]
struct LoopInfo {
    before_flags: [u32; 13],
    flags: u32,
    name: [u8; 64],
    after_name: [u64; 14],
}

const _: () = assert!(size_of::<LoopConfig>() == 304 && size_of::<LoopInfo>() == 232);

impl LoopInfo {
    /// That of a device which detaches itself.
    fn named(name: &[u8]) -> LoopInfo {
        let flags = LO_FLAGS_AUTOCLEAR;
        let mut info =
            LoopInfo { before_flags: [0; 13], flags, name: [0; 64], after_name: [0; 14] };
        info.name[..name.len()].copy_from_slice(name);
        info
    }
}

/// The file behind a mount's loop device.
#[derive(Debug)]
pub(super) enum Backing {
    Empty(OwnedFd),
    /// The root of this mount.
    SyncPage(OwnedFd),
}

impl Backing {
    pub(super) fn new(page_file: Option<OwnedFd>) -> io::Result<Backing> {
        match page_file {
            Some(mount) => Ok(Backing::SyncPage(mount)),
            None => Ok(Backing::Empty(memfd_create("outrider", MemfdFlags::CLOEXEC)?)),
        }
    }

    /// Attaches it to an open loop device.
    fn attach(&self, device: &OwnedFd) -> io::Result<()> {
        let reopen = |fd: &OwnedFd| {
            let path = format!("/proc/self/fd/{}", fd.as_raw_fd());
            rustix::fs::open(path, OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())
        };
        match self {
            Backing::Empty(file) => Ok(set_file(device, file, b"")?),
            // These calls wait for the process's own replies.
            Backing::SyncPage(mount) => without_descriptors(|| {
                let file = reopen(mount)?;
                // The device gets the size that the kernel has cached.
                rustix::fs::fstat(&file)?;
                set_file(&reopen(device)?, &file, PAGE_NAME)
            }),
        }
    }
}

fn set_file(device: &OwnedFd, file: &OwnedFd, name: &[u8]) -> rustix::io::Result<()> {
    let fd = file.as_raw_fd().cast_unsigned();
    let config = LoopConfig { fd, block_size: 0, info: LoopInfo::named(name), reserved: [0; 8] };

    // SAFETY: `config` has the layout that the request reads, and outlives the call.
    match unsafe { ioctl(device.as_raw_fd(), LOOP_CONFIGURE, &config) } {
        0 => Ok(()),
        _ => Err(last_errno()),
    }
}

fn last_errno() -> Errno {
    Errno::from_raw_os_error(nix::errno::Errno::last_raw())
}

/// Opens the loop device `major:minor` for writing, if it has a sync page. After an unmount, the
/// number can be that of a device with another program's data.
pub(in crate::fuse) fn open_page_device(name: &str) -> io::Result<File> {
    let root = detached("tmpfs")?;
    let device = open_node(&root, parse_number(name)?)?;

    let mut info = LoopInfo::named(b"");
    // SAFETY: `info` has the layout that the request writes, and any bytes are valid for it.
    if unsafe { ioctl(device.as_raw_fd(), LOOP_GET_STATUS64, &raw mut info) } != 0 {
        return Err(last_errno().into());
    }
    if info.name != LoopInfo::named(PAGE_NAME).name {
        return Err(io::Error::other("it is not the loop device of a mount"));
    }
    Ok(device.into())
}

/// Mounts `fuseblk.outrider` at `target`. The options' `source` is an absolute path.
pub(super) fn mount_on_loop(
    Options { source, mount_id, .. }: &Options,
    target: &Path,
    flags: MountFlags,
    data: &CStr,
    backing: &Backing,
) -> io::Result<()> {
    let control = File::open(LOOP_CONTROL).map_err(step(LOOP_CONTROL))?;
    let root = detached("tmpfs").map_err(step("tmpfs"))?;
    let _device = attach_loop(&control, &root, *mount_id, backing).map_err(step("loop device"))?;
    let target = rustix::fs::open(target, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    let in_private_root = || {
        // SAFETY: only the root, working directory and umask are unshared, not the descriptors.
        unsafe { unshare_unsafe(UnshareFlags::FS) }.map_err(step("unshare"))?;
        fchdir(&root).and_then(|()| chroot(".")).map_err(step("chroot"))?;
        fs::create_dir_all(Path::new(source).parent().unwrap_or(Path::new("/")))?;
        fs::rename(NODE, source)?;
        fchdir(&target)?;
        mount(source.as_str(), ".", "fuseblk.outrider", flags, data).map_err(step("mount"))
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

/// Attaches a loop device: the one that `mount_id` selects, or one of the next, or else any.
fn attach_loop(
    control: &File,
    root: &OwnedFd,
    mount_id: u32,
    backing: &Backing,
) -> io::Result<OwnedFd> {
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    for index in own_indexes(mount_id) {
        let mut next_search = Instant::now();
        while let added @ (Ok(_) | Err(Errno::EXIST)) = loop_control(control, LOOP_CTL_ADD, index) {
            if added.is_ok() {
                // Without its record the device stays after the unmount, and is used again.
                let _ = record_of(index).and_then(File::create);
            }
            match configure(root, index, backing) {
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
        match configure(root, loop_control(control, LOOP_CTL_GET_FREE, 0)?, backing) {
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

/// Attaches one loop device, and leaves [`NODE`] for it in `root`.
fn configure(root: &OwnedFd, index: u32, backing: &Backing) -> io::Result<OwnedFd> {
    let device = open_node(root, parse_number(&device_name(index)?)?)?;
    if let Err(error) = backing.attach(&device) {
        unlinkat(root, NODE, AtFlags::empty())?;
        return Err(error);
    }
    Ok(device)
}

/// Opens a block device, by a new [`NODE`] in `root`: a container's `/dev` has no nodes for new
/// devices. A failure leaves none.
fn open_node(root: &OwnedFd, number: Dev) -> io::Result<OwnedFd> {
    mknodat(root, NODE, FileType::BlockDevice, Mode::RUSR | Mode::WUSR, number)?;
    let opened = openat(root, NODE, OFlags::RDWR | OFlags::CLOEXEC, Mode::empty());
    if opened.is_err() {
        unlinkat(root, NODE, AtFlags::empty())?;
    }
    Ok(opened?)
}

/// Sends a request to [`LOOP_CONTROL`]. Returns the index of the device that it concerns.
fn loop_control(control: &File, request: Ioctl, index: u32) -> rustix::io::Result<u32> {
    // SAFETY: these requests take a number, and access no memory.
    let result = unsafe { ioctl(control.as_raw_fd(), request, c_ulong::from(index)) };
    u32::try_from(result).map_err(|_| last_errno())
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

/// The device number `major:minor`.
fn parse_number(name: &str) -> io::Result<Dev> {
    let numbers = name.split_once(':');
    let number = numbers.and_then(|(major, minor)| major.parse().ok().zip(minor.parse().ok()));
    number.map(|(major, minor)| makedev(major, minor)).ok_or(io::ErrorKind::InvalidData.into())
}
