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
//! # Invariants
//!
//! * The loop device detaches itself when the superblock goes, or when mounting fails, even if
//!   this process is killed.
//! * Its backing file is in memory, so it keeps no other file system busy.
#![expect(unsafe_code, reason = "the loop ioctls and unshare(2) have no safe wrappers")]

use nix::libc::{Ioctl, ioctl};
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
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

const LOOP_CONTROL: &str = "/dev/loop-control";
const LOOP_CONFIGURE: Ioctl = 0x4c0a;
const LOOP_CTL_GET_FREE: Ioctl = 0x4c82;
const LO_FLAGS_AUTOCLEAR: u32 = 4;

/// Name of the loop device's node in the private root, until it gets the volume's path.
const NODE: &str = "outrider-loop";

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
) -> io::Result<()> {
    let control = File::open(LOOP_CONTROL).map_err(step(LOOP_CONTROL))?;
    let root = detached("tmpfs").map_err(step("tmpfs"))?;
    let _device = attach_loop(&control, &root).map_err(step("loop device"))?;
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

/// Attaches a free loop device to an empty file, and creates [`NODE`] for it in `root`: a
/// container's `/dev` has no nodes for new devices.
fn attach_loop(control: &File, root: &OwnedFd) -> io::Result<OwnedFd> {
    let backing = memfd_create("outrider", MemfdFlags::CLOEXEC)?;
    let config = LoopConfig {
        fd: backing.as_raw_fd().cast_unsigned(),
        block_size: 0,
        before_flags: [0; 13],
        flags: LO_FLAGS_AUTOCLEAR,
        after_flags: [0; 30],
    };
    for _ in 0..ATTEMPTS {
        // SAFETY: this request takes no argument.
        let index = unsafe { ioctl(control.as_raw_fd(), LOOP_CTL_GET_FREE) };
        if index < 0 {
            return Err(io::Error::last_os_error());
        }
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
        match configured.as_ref().err().and_then(Errno::from_io_error) {
            // Another process has attached it, or is detaching it.
            Some(Errno::BUSY | Errno::NXIO) => unlinkat(root, NODE, AtFlags::empty())?,
            Some(_) | None => return configured,
        }
    }
    Err(Errno::BUSY.into())
}

/// The device number of a loop device. The minor depends on the module parameter `max_part`.
fn number(index: i32) -> io::Result<Dev> {
    let text = fs::read_to_string(format!("/sys/block/loop{index}/dev"))?;
    let numbers = text.trim_end().split_once(':');
    let number = numbers.and_then(|(major, minor)| major.parse().ok().zip(minor.parse().ok()));
    number.map(|(major, minor)| makedev(major, minor)).ok_or(io::ErrorKind::InvalidData.into())
}
