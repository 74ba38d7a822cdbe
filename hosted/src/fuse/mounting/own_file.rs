//! The daemon's access to a file of its own mount, by the number of its inode.
//!
//! # Invariants
//!
//! * The file is reached through a private copy of the mount, which makes no umount(2) fail. Only
//!   an unbindable mount, which cannot be copied, is used itself.
//! * The calling thread has none of the process's descriptors, and a working directory of its own.
#![expect(unsafe_code, reason = "open_by_handle_at(2) and others have no safe wrappers here")]

use super::self_wait::shed_descriptors;
use crate::fuse::{CachedAttributes, Values};
use crate::sync::locked;
use crate::sys::mountinfo::mounts;
use crate::sys::procfs::Process;
use nix::libc;
use outrider_core::client::fs::ROOT;
use outrider_core::format::Ino;
use outrider_core::format::item::Time;
use rustix::fs::{AtFlags, CWD, Mode, OFlags, SeekFrom, Statx, StatxFlags, openat, seek, statx};
use rustix::io::Errno;
use rustix::mount::{OpenTreeFlags, open_tree};
use rustix::process::{chdir, fchdir};
use rustix::thread::{CapabilitySet, UnshareFlags, capabilities, unshare_unsafe};
use std::collections::BTreeSet;
use std::fs::read_link;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock};
use std::thread::{self, JoinHandle};

/// `FILEID_INO64_GEN`: the type of FUSE's file handles.
const HANDLE_TYPE: i32 = 0x81;
/// `PROC_USER_INIT_INO`: the inode number of the initial user namespace.
const INITIAL_USER_NAMESPACE: u64 = 0xEFFF_FFFD;

/// A `struct file_handle` of FUSE.
#[repr(C)]
struct FileHandle {
    bytes: u32,
    kind: i32,
    /// The high and the low half of the node id, and the generation.
    words: [u32; 3],
}

/// A private copy of the mount, which is the working directory of the calling thread.
#[derive(Debug)]
pub(in crate::fuse) struct OwnMount {
    _tree: OwnedFd,
}

impl OwnMount {
    /// Whether this process has the privileges to copy a mount, and to open a file by its handle.
    pub(in crate::fuse) fn is_permitted() -> bool {
        static IS_PERMITTED: OnceLock<bool> = OnceLock::new();
        *IS_PERMITTED.get_or_init(|| {
            let needed = CapabilitySet::SYS_ADMIN | CapabilitySet::DAC_READ_SEARCH;
            let namespace = rustix::fs::stat("/proc/self/ns/user");
            namespace.is_ok_and(|namespace| namespace.st_ino == INITIAL_USER_NAMESPACE)
                && capabilities(None).is_ok_and(|sets| sets.effective.contains(needed))
        })
    }

    /// Starts a thread that passes the file system `major:minor` to `call`, unless it cannot reach
    /// that. `call` must use only descriptors that it opens itself.
    pub(in crate::fuse) fn visit(
        device: String,
        call: impl FnOnce(&OwnMount) -> io::Result<()> + Send + 'static,
    ) -> io::Result<JoinHandle<io::Result<()>>> {
        thread::Builder::new().spawn(move || {
            shed_descriptors();
            call(&OwnMount::enter(&device)?)
        })
    }

    /// Enters the file system `major:minor`, in a thread that has shed its descriptors.
    pub(in crate::fuse) fn enter(device: &str) -> io::Result<OwnMount> {
        // The table of a host with many containers takes milliseconds to read.
        static LAST_PATH: Mutex<Option<PathBuf>> = Mutex::new(None);
        let last = locked(&LAST_PATH).clone();
        if let Some(Ok(mount)) = last.map(|path| OwnMount::enter_at(&path, device)) {
            return Ok(mount);
        }

        let table = mounts()?;
        let topmost = |path| table.iter().rfind(|mount| mount.path == path);
        let ours = table.iter().filter(|mount| mount.device == device);
        let visible = ours.filter(|mount| topmost(mount.path.as_path()) == Some(mount));

        // A mount point may be a file, or below a directory that is covered.
        let mut error = Errno::NOENT.into();
        for mount in visible {
            match OwnMount::enter_at(&mount.path, device) {
                Ok(entered) => {
                    *locked(&LAST_PATH) = Some(mount.path.clone());
                    return Ok(entered);
                }
                Err(failure) => error = failure,
            }
        }
        Err(error)
    }

    fn enter_at(path: &Path, device: &str) -> io::Result<OwnMount> {
        let flags = OpenTreeFlags::OPEN_TREE_CLOEXEC
            | OpenTreeFlags::AT_NO_AUTOMOUNT
            | OpenTreeFlags::AT_SYMLINK_NOFOLLOW;
        let tree = match open_tree(CWD, path, flags | OpenTreeFlags::OPEN_TREE_CLONE) {
            Err(Errno::INVAL) => open_tree(CWD, path, flags)?,
            copy => copy?,
        };

        // A directory above the mount point may be covered.
        if !is_on(&cached_attributes(&tree)?, device) {
            return Err(Errno::XDEV.into());
        }

        // SAFETY: the table of descriptors is not among what is unshared.
        unsafe { unshare_unsafe(UnshareFlags::FS) }?;
        fchdir(&tree)?;
        Ok(OwnMount { _tree: tree })
    }

    /// The `mtime` that the kernel has cached for a file.
    pub(in crate::fuse) fn cached_mtime(&self, ino: Ino) -> io::Result<Time> {
        let mtime = cached_attributes(&self.open(ino, OFlags::PATH)?)?.stx_mtime;
        Ok(Time { sec: mtime.tv_sec, nsec: mtime.tv_nsec })
    }

    /// The attributes that the kernel has cached for a file.
    pub(in crate::fuse) fn cached_attributes(&self, ino: Ino) -> io::Result<CachedAttributes> {
        let found = cached_attributes(&self.open(ino, OFlags::PATH)?)?;
        let access = (found.stx_mode & 0o7777, found.stx_uid, found.stx_gid);
        let ctime = Time { sec: found.stx_ctime.tv_sec, nsec: found.stx_ctime.tv_nsec };
        Ok(CachedAttributes { values: Values { size: found.stx_size, access }, ctime })
    }

    /// Makes the kernel ask for a file's attributes.
    pub(in crate::fuse) fn refresh_attributes(&self, ino: Ino) -> io::Result<()> {
        let file = self.open(ino, OFlags::PATH)?;
        statx(&file, "", AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC, StatxFlags::SIZE)?;
        Ok(())
    }

    /// Looks these names up, from the root down. That moves each directory to where the kernel has
    /// found it. Returns the last.
    pub(in crate::fuse) fn look_up(&self, names: &[Box<[u8]>]) -> io::Result<Ino> {
        let root = self.open(ROOT, OFlags::PATH)?;
        let last = names.iter().try_fold(root, |dir, name| step(&dir, name))?;
        Ok(Ino(cached_attributes(&last)?.stx_ino))
    }

    /// The parent and the name that the kernel has for a directory.
    pub(in crate::fuse) fn cached_place(&self, dir: Ino) -> io::Result<(Ino, Vec<u8>)> {
        let dir = self.open(dir, OFlags::PATH)?;
        let path = read_link(format!("/proc/thread-self/fd/{}", dir.as_raw_fd()))?;
        let name = path.file_name().ok_or(Errno::XDEV)?.as_bytes().to_vec();
        Ok((Ino(cached_attributes(&step(&dir, b"..")?)?.stx_ino), name))
    }

    /// Opens a file, for its write-back or a seek. That is no access, and uses no page.
    pub(in crate::fuse) fn open_file(&self, ino: Ino) -> io::Result<OwnFile> {
        let flags = OFlags::RDONLY | OFlags::DIRECT | OFlags::NOATIME | OFlags::NONBLOCK;
        self.open(ino, flags).map(OwnFile)
    }

    #[expect(clippy::unused_self, reason = "the call needs the working directory")]
    fn open(&self, ino: Ino, flags: OFlags) -> io::Result<OwnedFd> {
        let words = [(ino.0 >> 32) as u32, ino.0 as u32, 0];
        let handle = FileHandle { bytes: size_of_val(&words) as u32, kind: HANDLE_TYPE, words };
        let flags = (flags | OFlags::CLOEXEC).bits();

        // SAFETY: the kernel only reads the handle, which has the length that it states.
        let fd = unsafe {
            libc::syscall(libc::SYS_open_by_handle_at, libc::AT_FDCWD, &raw const handle, flags)
        };
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }

        // SAFETY: the descriptor is new, and has no other owner.
        Ok(unsafe { OwnedFd::from_raw_fd(fd as i32) })
    }
}

impl Drop for OwnMount {
    fn drop(&mut self) {
        // The thread's exit does that too, but only after it was joined.
        let _ = chdir("/");
    }
}

/// An open file of the daemon's own mount.
#[derive(Debug)]
pub(in crate::fuse) struct OwnFile(OwnedFd);

impl OwnFile {
    /// Closes it, and returns the error of that.
    pub(in crate::fuse) fn close(self) -> io::Result<()> {
        Ok(nix::unistd::close(self.0)?)
    }

    /// Seeks to its end, which takes the inode's lock.
    pub(in crate::fuse) fn seek_end(&self) -> io::Result<u64> {
        Ok(seek(&self.0, SeekFrom::End(0))?)
    }

    /// Starts the write-back of the dirty pages from this offset on. It does not wait for that, and
    /// so consumes none of its errors.
    pub(in crate::fuse) fn start_write_back(&self, from: u64) -> io::Result<()> {
        let (fd, from) = (self.0.as_raw_fd(), from.cast_signed());

        // SAFETY: the call takes no pointer.
        match unsafe { libc::sync_file_range(fd, from, 0, libc::SYNC_FILE_RANGE_WRITE) } {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    }
}

/// The directories of the file system `major:minor` in which processes work. Sends no request, but
/// may drop the last reference to a mount.
pub(in crate::fuse) fn working_directories(device: &str) -> BTreeSet<Ino> {
    let flags = AtFlags::STATX_DONT_SYNC | AtFlags::NO_AUTOMOUNT;
    let processes = Process::all(Path::new("/proc"));
    processes
        .filter_map(|(_, process)| statx(CWD, process.path("cwd"), flags, StatxFlags::INO).ok())
        .filter(|dir| is_on(dir, device))
        .map(|dir| Ino(dir.stx_ino))
        .collect()
}

/// Looks one name up.
fn step(dir: &OwnedFd, name: &[u8]) -> rustix::io::Result<OwnedFd> {
    openat(dir, name, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())
}

fn is_on(file: &Statx, device: &str) -> bool {
    format!("{}:{}", file.stx_dev_major, file.stx_dev_minor) == device
}

/// Attributes, without a request to the file system.
fn cached_attributes(file: &OwnedFd) -> io::Result<Statx> {
    Ok(statx(file, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::BASIC_STATS)?)
}
