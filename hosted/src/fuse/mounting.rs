//! Mounting and unmounting: as `fuseblk`, as `fuse`, or through fusermount3.
//!
//! # Invariants
//!
//! * The only live mount that is ever unmounted is our own. It is identified by its device number,
//!   because another can be mounted at or over the same path. That number is ours only while the
//!   superblock lasts: Linux then gives it, and the id in the mount table, to the next mount.
//!
//! If its process dies and none takes over, a mount fails every call with ENOTCONN.
//! `umount -l`, `fusermount3 -u -z` (unprivileged) and [`remove_dead_mount`] remove it.

use super::Caching;
use super::encode::Numbering;
use crate::sys::bundle::Fd;
use crate::sys::mountinfo::mounts;
use crate::sys::saved;
use outrider_util::command;
use rustix::cmsg_space;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{AtFlags, CWD, FileType, Mode, OFlags, StatxFlags, statx};
use rustix::io::Errno;
use rustix::mount::{FsPickFlags, MountFlags, UnmountFlags};
use rustix::mount::{fsconfig_reconfigure, fspick, mount, unmount};
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
use self_wait::without_descriptors;
use std::ffi::CString;
use std::fs::{self, File};
use std::io::{self, IoSliceMut};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

mod fuseblk;
mod own_file;
mod self_wait;
mod subdir;

pub(super) use fuseblk::open_page_device;
pub use fuseblk::remove_loop_device;
pub(super) use own_file::{OwnFile, OwnMount, working_directories};
pub(super) use self_wait::NamespacePin;
pub(super) use self_wait::shed_descriptors;
pub(super) use subdir::Staging;

/// Whether to mount as `fuseblk`, which needs root and a loop device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fuseblk {
    /// Mount as `fuse`.
    Never,
    /// Fall back to `fuse` if `fuseblk` fails.
    Preferred,
    /// Fail if `fuseblk` fails.
    Required,
}

/// Options for the kernel's side of a mount.
#[derive(Debug, Clone)]
pub struct Options {
    /// The first column of the mount table.
    pub source: String,
    /// The directory of the volume to mount, instead of its root. Needs root.
    pub subdir: Option<PathBuf>,
    /// The inode numbers that programs see.
    pub numbering: Numbering,
    /// The mount is read-only.
    pub read_only: bool,
    /// Other users may access the mount, subject to file permissions. Turn it off only for
    /// experiments.
    pub allow_other: bool,
    /// The volume is closed: only the administrator has access, whatever `allow_other` says.
    pub is_closed: bool,
    /// Device files cannot be opened. Always set for an unprivileged user's mount.
    pub nodev: bool,
    /// Set-user-ID has no effect. Off by default for root, as on other disk file systems: any host
    /// that can write the shared device is trusted anyway. Always set for an unprivileged mount.
    pub nosuid: bool,
    /// Nothing can be executed.
    pub noexec: bool,
    /// Reads update access times. Otherwise the mount table shows `noatime`.
    pub relatime: bool,
    /// Directories are exempt from that.
    pub nodiratime: bool,
    /// The mount table shows `dirsync`. The kernel does nothing else with that.
    pub dirsync: bool,
    /// The file system type to use.
    pub fuseblk: Fuseblk,
    /// Selects the loop device of a `fuseblk` mount, and so its device number.
    pub mount_id: u32,
    /// SELinux options such as `context="..."`, passed to the kernel as they are.
    pub contexts: Vec<String>,
    /// flock(2) and fcntl(2) locks reach the mount instead of being local to the kernel.
    pub file_locks: bool,
    /// Id-mapped mounts of it are allowed.
    pub idmap: bool,
    /// Page cache use of files that are opened read-only.
    pub caching: Caching,
    /// [`Caching::ReadThrough`] applies also to files that are neither immutable nor opened to be
    /// run.
    pub caches_mutable_files: bool,
    /// Another process may take over the connection after a crash.
    pub is_restartable: bool,
}

impl Options {
    fn admits_others(&self) -> bool {
        self.allow_other && !self.is_closed
    }
}

impl Default for Options {
    fn default() -> Options {
        Options {
            source: "outrider".to_owned(),
            subdir: None,
            numbering: Numbering::default(),
            read_only: false,
            allow_other: true,
            is_closed: false,
            nodev: false,
            nosuid: false,
            noexec: false,
            relatime: false,
            nodiratime: false,
            dirsync: false,
            fuseblk: Fuseblk::Never,
            mount_id: 0,
            contexts: Vec::new(),
            file_locks: false,
            idmap: false,
            caching: Caching::DropAndBypass,
            caches_mutable_files: false,
            is_restartable: false,
        }
    }
}

/// The mount point of this process's file system.
#[derive(Debug)]
pub(super) struct MountPoint {
    path: PathBuf,
    /// `major:minor` of the file system.
    device: String,
    /// Its id in the mount table, which stays when it is moved.
    id: Option<u32>,
    by_helper: bool,
    is_fuseblk: bool,
    /// The reason why the mount is not `fuseblk`, if that was preferred.
    fallback_reason: Option<String>,
    /// The connection's `abort` file. Opened at mount, because connection numbers are reused.
    abort: Option<File>,
    _pin: Option<NamespacePin>,
}

/// The kind of unmount.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Detach {
    /// Fails if the mount is in use.
    IfIdle,
    /// Removes it from the tree at once. It lives on until its last user is done.
    Lazily,
}

/// The canonical path of a directory that can be mounted on.
///
/// # Errors
///
/// If the path is not a directory, or a dead process's mount covers it.
pub fn mount_point(at: &Path) -> io::Result<PathBuf> {
    let path = canonical(at)?;
    // The kernel may still have cached attributes from a mount that has just died.
    let found = statx(CWD, &path, AtFlags::STATX_FORCE_SYNC, StatxFlags::TYPE);
    match found {
        Ok(found) if FileType::from_raw_mode(found.stx_mode.into()).is_dir() => Ok(path),
        Ok(_) => Err(io::ErrorKind::NotADirectory.into()),
        Err(Errno::NOTCONN) => {
            let stale = format!(
                "a mount whose process has died is still here; `{detach}` removes it",
                detach = command!("umount -l {}", path)
            );
            Err(io::Error::new(io::ErrorKind::NotConnected, stale))
        }
        Err(error) => Err(error.into()),
    }
}

/// Whether a mount without a connection covers the path.
fn is_dead(at: &Path) -> bool {
    mount_point(at).is_err_and(|error| error.kind() == io::ErrorKind::NotConnected)
}

/// Resolves a path without its trailing slash, for which the C library would ask a dead mount.
fn canonical(at: &Path) -> io::Result<PathBuf> {
    fs::canonicalize(at.components().as_path())
}

/// Unmounts a dead process's mount of `source` at this path, so that a restarted mount can take its
/// place. Returns whether it did.
#[must_use]
pub fn remove_dead_mount(at: &Path, source: &str) -> bool {
    let stale = || {
        let path = canonical(at).ok()?;
        let topmost = mounts().ok()?.into_iter().rfind(|mount| mount.path == path)?;
        let by_helper = !rustix::process::geteuid().is_root();
        let is_ours = topmost.is_outrider() && topmost.source == Path::new(source);
        is_ours.then(|| MountPoint::new(path, topmost.device, by_helper))
    };
    is_dead(at) && stale().is_some_and(|point| point.detach(None, Detach::Lazily).is_ok())
}

/// Mounts at an existing directory. Returns the connection, whose requests are not read yet. A loop
/// device is backed by the root of the mount `page_file`, if there is one.
pub(super) fn attach(
    at: &Path,
    options: &Options,
    page_file: Option<OwnedFd>,
) -> io::Result<(OwnedFd, MountPoint)> {
    let path = mount_point(at)?;

    let mut fallback_reason = None;
    let block = match options.fuseblk {
        Fuseblk::Never => None,
        Fuseblk::Preferred | Fuseblk::Required => match attach_fuseblk(&path, options, page_file) {
            Ok(block) => Some(block),
            Err(error) if options.fuseblk == Fuseblk::Preferred => {
                fallback_reason = Some(format!("a fuseblk mount failed: {error}"));
                None
            }
            Err(error) => {
                let what = format!("-o fuseblk needs root and a free loop device: {error}");
                return Err(io::Error::other(what));
            }
        },
    };
    let (device, pin, by_helper) = match block {
        Some((device, pin)) => (device, Some(pin), false),
        None => match attach_fuse(&path, options) {
            Err(Errno::PERM | Errno::ACCESS) => (attach_by_helper(&path, options)?, None, true),
            Err(Errno::INVAL) if !options.contexts.is_empty() => {
                let contexts = options.contexts.join(",");
                let what = format!("the kernel rejects {contexts}; check that SELinux is enabled");
                return Err(io::Error::other(what));
            }
            attached => (attached?, None, false),
        },
    };
    // The topmost mount is ours: the path cannot be walked, and so cannot be mounted over, until
    // the first request has been answered.
    let number = device_at(&path)?.ok_or(Errno::NOENT)?;
    let point = MountPoint::new(path, number, by_helper);
    let (abort, is_fuseblk) = (open_abort_file(point.number()), pin.is_some());
    Ok((device, MountPoint { is_fuseblk, fallback_reason, abort, _pin: pin, ..point }))
}

fn attach_fuseblk(
    path: &Path,
    options: &Options,
    page_file: Option<OwnedFd>,
) -> io::Result<(OwnedFd, NamespacePin)> {
    let pin = NamespacePin::new()?;
    // The block size that a `fuse` mount has.
    let block_size = format!(",blksize={}", rustix::param::page_size());
    let (device, data) = connect(options, &block_size)?;
    let backing = fuseblk::Backing::new(page_file)?;
    fuseblk::mount_on_loop(options, path, mount_flags(options), &data, &backing)?;
    Ok((device, pin))
}

fn attach_fuse(path: &Path, options: &Options) -> rustix::io::Result<OwnedFd> {
    let (device, data) = connect(options, "")?;
    mount(options.source.as_str(), path, "fuse.outrider", mount_flags(options), data.as_c_str())?;
    Ok(device)
}

/// Opens a new connection. Returns it with the data argument of mount(2), which ends with `extra`.
fn connect(options: &Options, extra: &str) -> rustix::io::Result<(OwnedFd, CString)> {
    let device = rustix::fs::open("/dev/fuse", OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())?;
    let fd = device.as_raw_fd();
    let mut data = format!("fd={fd},rootmode=40000,user_id=0,group_id=0,default_permissions");
    if options.admits_others() {
        data.push_str(",allow_other");
    }
    options.contexts.iter().for_each(|context| data.extend([",", context]));
    Ok((device, CString::new(data + extra).map_err(|_| Errno::INVAL)?))
}

fn mount_flags(options: &Options) -> MountFlags {
    let flags = [
        (options.read_only, MountFlags::RDONLY),
        (options.nodev, MountFlags::NODEV),
        (options.nosuid, MountFlags::NOSUID),
        (options.noexec, MountFlags::NOEXEC),
        (!options.relatime, MountFlags::NOATIME),
        (options.nodiratime, MountFlags::NODIRATIME),
        (options.dirsync, MountFlags::DIRSYNC),
    ];
    flags.into_iter().filter(|(on, _)| *on).map(|(_, flag)| flag).collect()
}

/// Mounts without privileges through fuse3's set-user-ID helper. It returns the connection over a
/// socket, which here is its standard input.
fn attach_by_helper(path: &Path, options: &Options) -> io::Result<OwnedFd> {
    let (ours, theirs) = UnixStream::pair()?;
    let source = options.source.replace('\\', r"\\").replace(',', r"\,");
    let mut list = format!("fsname={source},subtype=outrider,nodev,nosuid,default_permissions");
    for (on, option) in [
        (options.read_only, ",ro"),
        (options.noexec, ",noexec"),
        (!options.relatime, ",noatime"),
        (options.dirsync, ",dirsync"),
        (options.admits_others(), ",allow_other"),
    ] {
        list.push_str(if on { option } else { "" });
    }
    options.contexts.iter().for_each(|context| list.extend([",", context]));
    let child = Command::new("fusermount3")
        .args(["-o", &list, "--"])
        .arg(path)
        .env("_FUSE_COMMFD", "0")
        .stdin(Stdio::from(OwnedFd::from(theirs)))
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|error| io::Error::new(error.kind(), "mounting as a user needs fusermount3"))?;
    let received = receive_descriptor(&ours);
    let output = child.wait_with_output()?;
    match received? {
        Some(device) => Ok(device),
        None => {
            let message = String::from_utf8_lossy(&output.stderr).trim().to_owned();
            Err(io::Error::new(io::ErrorKind::PermissionDenied, message))
        }
    }
}

fn receive_descriptor(socket: &UnixStream) -> io::Result<Option<OwnedFd>> {
    let mut byte = [0; 1];
    let mut space = [std::mem::MaybeUninit::uninit(); cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut slices = [IoSliceMut::new(&mut byte)];
    recvmsg(socket, &mut slices, &mut control, RecvFlags::CMSG_CLOEXEC)?;
    let mut descriptors = control.drain().filter_map(|message| match message {
        RecvAncillaryMessage::ScmRights(descriptors) => Some(descriptors),
        _ => None,
    });
    Ok(descriptors.next().and_then(|mut descriptors| descriptors.next()))
}

impl MountPoint {
    fn new(path: PathBuf, device: String, by_helper: bool) -> MountPoint {
        let (is_fuseblk, fallback_reason) = (false, None);
        let id = id_at(&path, &device);
        MountPoint {
            path,
            device,
            id,
            by_helper,
            is_fuseblk,
            fallback_reason,
            abort: None,
            _pin: None,
        }
    }

    pub(super) fn save(&self) -> io::Result<saved::MountPoint> {
        Ok(saved::MountPoint {
            mount_point: self.path.clone(),
            device_number: self.device.clone().into(),
            mount_table_id: self.id,
            by_helper: self.by_helper,
            is_fuseblk: self.is_fuseblk,
            abort: self.abort.as_ref().map(Fd::copy).transpose()?,
        })
    }

    pub(super) fn restore(saved: saved::MountPoint) -> io::Result<MountPoint> {
        let device = saved.device_number.to_string_lossy().into_owned();
        let point = MountPoint::new(saved.mount_point, device, saved.by_helper);
        let (is_fuseblk, abort) = (saved.is_fuseblk, saved.abort.map(|Fd(file)| file.into()));
        let _pin = is_fuseblk.then(NamespacePin::new).transpose()?;
        let id = saved.mount_table_id.or(point.id);
        Ok(MountPoint { id, is_fuseblk, abort, _pin, ..point })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn device(&self) -> &str {
        &self.device
    }

    pub(super) fn fallback_reason(&self) -> Option<&str> {
        self.fallback_reason.as_deref()
    }

    /// Makes the kernel sync the file system, by a remount that changes nothing. Unlike syncfs(2),
    /// that needs no open file, so it waits for no cluster lock.
    pub(super) fn sync(&self) -> io::Result<()> {
        let flags = FsPickFlags::FSPICK_CLOEXEC | FsPickFlags::FSPICK_SYMLINK_NOFOLLOW;
        without_descriptors(|| fsconfig_reconfigure(fspick(CWD, &self.path, flags)?))
    }

    /// Mounts a directory of the file system at `target` instead. Requests must be served by now.
    pub(super) fn move_to(
        &mut self,
        connection: &OwnedFd,
        subdir: &Path,
        target: PathBuf,
    ) -> io::Result<()> {
        let bound = without_descriptors(|| subdir::bind(&self.path, subdir, &target));
        bound.map_err(|error| subdir::explain(subdir, &error))?;
        let detached = self.detach(Some(connection), Detach::Lazily);
        self.id = id_at(&target, &self.device);
        self.path = target;
        detached
    }

    /// The present path of our mount, if it is the topmost there.
    fn locate(&self) -> io::Result<Option<PathBuf>> {
        let own =
            mounts()?.into_iter().find(|it| Some(it.id) == self.id && it.device == self.device);
        let path = own.map_or_else(|| self.path.clone(), |it| it.path);
        Ok((device_at(&path)?.as_ref() == Some(&self.device)).then_some(path))
    }

    /// Whether a mount with our device number is ours, although our connection has ended. That is
    /// so after an abort.
    fn is_own_dead_mount(&self, path: &Path) -> bool {
        let identity = |file: &File| file.metadata().map(|it| (it.dev(), it.ino())).ok();
        match self.abort.as_ref().and_then(identity) {
            // Linux removes that file with the superblock, before it reuses the number.
            Some(own) => open_abort_file(self.number()).as_ref().and_then(identity) == Some(own),
            None => path == self.path && is_dead(path),
        }
    }

    /// Unmounts. Does nothing if our mount is gone or covered.
    pub(super) fn detach(&self, connection: Option<&OwnedFd>, how: Detach) -> io::Result<()> {
        let Some(path) = self.locate()? else { return Ok(()) };
        if connection.is_none_or(has_ended) && !self.is_own_dead_mount(&path) {
            return Ok(());
        }
        if self.by_helper {
            return MountPoint::detach_by_helper(&path, how);
        }
        match how {
            // A descriptor would make the mount busy, so this has to trust the path.
            Detach::IfIdle => without_descriptors(|| unmount(&path, UnmountFlags::NOFOLLOW)),
            Detach::Lazily => without_descriptors(|| self.detach_by_descriptor(&path)),
        }
    }

    /// Unmounts lazily. `umount -f` can detach the mount at any time, and `path` then leads to what
    /// lay below. A descriptor keeps naming the mount that was opened.
    fn detach_by_descriptor(&self, path: &Path) -> rustix::io::Result<()> {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let root = rustix::fs::open(path, flags, Mode::empty())?;

        // If our mount is still there, the path has not led below it.
        let topmost = device_at(path);
        let topmost = topmost.map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::IO))?;
        if topmost.as_ref() != Some(&self.device) {
            return Ok(());
        }

        // This thread has its own table of descriptors.
        match unmount(format!("/proc/thread-self/fd/{}", root.as_raw_fd()), UnmountFlags::DETACH) {
            // Another process has detached it meanwhile.
            Err(Errno::INVAL) => Ok(()),
            result => result,
        }
    }

    fn detach_by_helper(path: &Path, how: Detach) -> io::Result<()> {
        let mut command = Command::new("fusermount3");
        command.args(["-u", "-q"]);
        if how == Detach::Lazily {
            command.arg("-z");
        }
        if command.arg("--").arg(path).status()?.success() {
            return Ok(());
        }
        Err(Errno::BUSY.into())
    }

    /// The connection's number: the device number in the kernel's encoding. Never 0.
    pub(super) fn number(&self) -> u32 {
        connection_number(&self.device)
    }

    /// Sets the kernel's readahead, which defaults to 128 KiB. Needs root.
    pub(super) fn set_readahead(&self, bytes: usize) -> io::Result<()> {
        let (device, suffix) = (&self.device, if self.is_fuseblk { "-fuseblk" } else { "" });
        fs::write(
            format!("/sys/class/bdi/{device}{suffix}/read_ahead_kb"),
            (bytes >> 10).to_string(),
        )
    }

    /// Aborts the connection: all requests in flight, and all later ones, fail. Accesses no file of
    /// the mount, so it works even if the mount hangs.
    pub(super) fn abort(&self, connection: &OwnedFd) -> io::Result<()> {
        if let Some(abort) = &self.abort {
            return Ok(rustix::io::write(abort, b"1").map(drop)?);
        }
        let Some(path) = self.locate()?.filter(|_| !has_ended(connection)) else { return Ok(()) };
        match unmount(&path, UnmountFlags::NOFOLLOW | UnmountFlags::FORCE) {
            // The mount is in use and stays in the tree, but the connection is aborted.
            Err(Errno::BUSY) => Ok(()),
            result => Ok(result?),
        }
    }
}

/// The id of the topmost mount of this file system at the path.
fn id_at(path: &Path, device: &str) -> Option<u32> {
    Some(mounts().ok()?.iter().rfind(|it| it.path == path && it.device == device)?.id)
}

/// Whether the file system is gone, or the connection was aborted.
pub(super) fn has_ended(connection: &OwnedFd) -> bool {
    // poll(2) reports errors even with an empty event mask.
    let at_once = Timespec { tv_sec: 0, tv_nsec: 0 };
    poll(&mut [PollFd::new(connection, PollFlags::empty())], Some(&at_once)) == Ok(1)
}

pub(super) fn connection_number(device: &str) -> u32 {
    let (major, minor) = device.split_once(':').unwrap_or_default();
    major.parse::<u32>().unwrap_or(0) << 20 | minor.parse().unwrap_or(0)
}

/// Aborts the connection of the file system `major:minor`, wherever that is mounted.
///
/// # Errors
///
/// If there is no such connection, or the caller may not abort it.
pub fn abort_connection(device: &str) -> io::Result<()> {
    let file = open_abort_file(connection_number(device)).ok_or(Errno::NOENT)?;
    Ok(rustix::io::write(file, b"1").map(drop)?)
}

/// Opens the file that aborts the connection with this number when it is written. Root gets it
/// from a private mount of fusectl, which containers and small systems do not have mounted.
pub(super) fn open_abort_file(number: u32) -> Option<File> {
    let directory = fuseblk::detached("fusectl").or_else(|_| {
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        rustix::fs::open("/sys/fs/fuse/connections", flags, Mode::empty())
    });
    let (path, flags) = (format!("{number}/abort"), OFlags::WRONLY | OFlags::CLOEXEC);
    rustix::fs::openat(directory.ok()?, path, flags, Mode::empty()).ok().map(File::from)
}

/// `major:minor` of the topmost mount at the path, if any. Uses the mount table, because a stat of
/// the path could block on the mount.
fn device_at(path: &Path) -> io::Result<Option<String>> {
    let topmost = mounts()?.into_iter().rfind(|mount| mount.path == path);
    Ok(topmost.map(|mount| mount.device))
}

#[cfg(test)]
mod tests {
    use super::device_at;
    use std::path::Path;

    #[test]
    fn device_is_found_only_at_mount_points() {
        assert!(device_at(Path::new("/proc")).unwrap().is_some());
        assert_eq!(device_at(Path::new("/proc/self")).unwrap(), None);
    }
}
