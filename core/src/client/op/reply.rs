//! Replies and errors of operations.

use super::Handle;
use super::archive::Awaited;
use crate::file_locks::FileLock;
use crate::format::Ino;
use crate::format::item::{FileKind, NameError, Protection, Time};

/// The result of a successful operation. Each operation documents its variant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reply {
    /// No payload.
    Empty,
    /// An inode, found by name or new.
    Entry(Attr),
    /// An inode's attributes.
    Attr(Attr),
    /// An open file or directory.
    Opened(Handle),
    /// A file, found by name or new, and open.
    Created(Attr, Handle),
    /// The result is in the request's buffer.
    Bytes,
    /// The buffer size that the result needs.
    Size(u32),
    /// The number of bytes read or written.
    Count(u32),
    /// An offset in the file, or the size of what a trim has discarded, in bytes; or the number
    /// that an [archive operation](super::archive::ArchiveOp) answers with.
    Offset(u64),
    /// Volume statistics.
    Statfs(Statfs),
    /// The conflicting file lock, if any. Its pid is 0 if it is held on another host.
    FileLock(Option<FileLock>),
}

/// Attributes of an inode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Attr {
    /// The inode.
    pub ino: Ino,
    /// Type.
    pub kind: FileKind,
    /// The low 12 bits of the mode.
    pub permissions: u16,
    /// The immutable and append-only flags.
    pub protection: Protection,
    /// Link count.
    pub nlink: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Project; 0 for none.
    pub project: u32,
    /// Device number, for a device file.
    pub rdev: u32,
    /// Size in bytes.
    pub size: u64,
    /// Space taken, in units of 512 bytes.
    pub sectors: u64,
    /// Access time.
    pub atime: Time,
    /// Modification time.
    pub mtime: Time,
    /// Change time.
    pub ctime: Time,
    /// Creation time.
    pub crtime: Time,
}

/// Volume statistics, in blocks of [`BLOCK_BYTES`](crate::format::BLOCK_BYTES).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Statfs {
    /// Total blocks.
    pub blocks: u64,
    /// Free blocks.
    pub blocks_free: u64,
    /// Blocks available for allocation.
    pub blocks_available: u64,
    /// Maximum number of inodes; 0 if there is none.
    pub inodes: u64,
    /// Inodes that can still be created.
    pub inodes_free: u64,
}

/// The error of a failed operation, one variant per POSIX errno.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum OpError {
    /// The operation needs ownership or root. EPERM
    NotPermitted,
    /// No such name. ENOENT
    NotFound,
    /// A signal interrupted the request before it had any effect. EINTR
    Interrupted,
    /// The device failed or holds corrupt data. EIO
    Io,
    /// No data or hole at or after the offset. ENXIO
    NoSuchAddress,
    /// An argument is too long. E2BIG
    TooBig,
    /// No such handle. EBADF
    BadHandle,
    /// Try again. EAGAIN
    Again,
    /// A table is at its limit. ENOMEM
    NoMemory,
    /// The permissions forbid it. EACCES
    AccessDenied,
    /// In use. EBUSY
    Busy,
    /// The name exists. EEXIST
    Exists,
    /// Not on one volume, or not in one project. EXDEV
    CrossDevice,
    /// Not a directory. ENOTDIR
    NotDirectory,
    /// A directory. EISDIR
    IsDirectory,
    /// Invalid argument. EINVAL
    Invalid,
    /// Too many open files. ENFILE
    TooManyOpen,
    /// The maximum file size is exceeded. EFBIG
    FileTooBig,
    /// No space. ENOSPC
    NoSpace,
    /// The mount or the device is read-only. EROFS
    ReadOnly,
    /// The maximum link count is exceeded. EMLINK
    TooManyLinks,
    /// The result does not fit in the buffer. ERANGE
    Range,
    /// Waiting would deadlock. EDEADLK
    Deadlock,
    /// The file lock table is full. ENOLCK
    NoLocks,
    /// A name or symlink target is too long. ENAMETOOLONG
    NameTooLong,
    /// The directory isn't empty. ENOTEMPTY
    NotEmpty,
    /// Too many nested symlinks or directories. ELOOP
    Loop,
    /// No such attribute. ENODATA
    NoData,
    /// Not supported. EOPNOTSUPP
    NotSupported,
    /// The inode no longer exists. ESTALE
    Stale,
    /// The limit of a user, group or project is reached. EDQUOT
    Quota,
    /// The request needs [offline data](super::archive), and has had no effect. The platform
    /// submits it again later. If it does not wait: ENODATA
    Offline(Awaited),
    /// The request is a read that has begun, and must now wait for more than the device. The
    /// platform frees its buffer and submits it again at once, so no program sees this. EAGAIN
    Restarted,
    /// The file does not have the size that a write [requires](super::WriteCondition::SizeIs). The
    /// platform submits it again without that, so no program sees this. EAGAIN
    NotAtEnd,
}

impl From<NameError> for OpError {
    fn from(error: NameError) -> OpError {
        match error {
            NameError::Empty => OpError::NotFound,
            NameError::TooLong => OpError::NameTooLong,
            NameError::Forbidden => OpError::Invalid,
        }
    }
}
