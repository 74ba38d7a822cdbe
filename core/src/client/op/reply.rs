//! How operations end.

use super::Handle;
use crate::file_locks::FileLock;
use crate::format::Ino;
use crate::format::item::{FileKind, NameError, Protection, Time};

/// How an operation succeeded. Each says which reply it gives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reply {
    /// Nothing to say.
    Empty,
    /// An inode, found by name or new.
    Entry(Attr),
    /// An inode's attributes.
    Attr(Attr),
    /// An open file or directory.
    Opened(Handle),
    /// A file, found by name or new, and open.
    Created(Attr, Handle),
    /// What was asked for is in the lent memory.
    Bytes,
    /// So many bytes would have to be lent.
    Size(u32),
    /// So many bytes were read or written.
    Count(u32),
    /// An offset in the file, in bytes.
    Offset(u64),
    /// Numbers of the volume.
    Statfs(Statfs),
    /// The lock that is in the way of another, if one is. Its process is 0 if it runs elsewhere.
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
    /// What nobody may do to it.
    pub protection: Protection,
    /// How many names it has.
    pub nlink: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Number of a device.
    pub rdev: u32,
    /// Bytes.
    pub size: u64,
    /// Space taken, in units of 512 bytes.
    pub sectors: u64,
    /// When it was last read.
    pub atime: Time,
    /// When the data were last changed.
    pub mtime: Time,
    /// When the inode was last changed.
    pub ctime: Time,
    /// When it was created.
    pub crtime: Time,
}

/// Numbers of a volume. Blocks are of [`BLOCK_BYTES`](crate::format::BLOCK_BYTES).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Statfs {
    /// Blocks of the volume.
    pub blocks: u64,
    /// Blocks that are free.
    pub blocks_free: u64,
    /// Blocks that can still be had.
    pub blocks_available: u64,
    /// Inodes that there can be.
    pub inodes: u64,
    /// Inodes that can still be made.
    pub inodes_free: u64,
}

/// How an operation failed: one for each outcome that POSIX tells apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum OpError {
    /// Only the owner, or user 0, may do that. EPERM
    NotPermitted,
    /// No such name. ENOENT
    NotFound,
    /// A signal came first, and nothing was done. EINTR
    Interrupted,
    /// The device failed, or holds what it must not. EIO
    Io,
    /// No such address: nothing behind the end. ENXIO
    NoSuchAddress,
    /// An argument is too long. E2BIG
    TooBig,
    /// No such handle. EBADF
    BadHandle,
    /// Not now. EAGAIN
    Again,
    /// No memory within the limits. ENOMEM
    NoMemory,
    /// The permissions forbid it. EACCES
    AccessDenied,
    /// In use. EBUSY
    Busy,
    /// The name exists. EEXIST
    Exists,
    /// Not on one volume. EXDEV
    CrossDevice,
    /// Not a directory. ENOTDIR
    NotDirectory,
    /// A directory. EISDIR
    IsDirectory,
    /// No meaning in this. EINVAL
    Invalid,
    /// Too many open files. ENFILE
    TooManyOpen,
    /// Larger than files can be. EFBIG
    FileTooBig,
    /// No space. ENOSPC
    NoSpace,
    /// The mount, or the device, can't be written. EROFS
    ReadOnly,
    /// One more link than there can be. EMLINK
    TooManyLinks,
    /// Doesn't fit in the memory lent. ERANGE
    Range,
    /// Two operations would wait for each other. EDEADLK
    Deadlock,
    /// No room for more locks of files. ENOLCK
    NoLocks,
    /// A name or target longer than there can be. ENAMETOOLONG
    NameTooLong,
    /// The directory isn't empty. ENOTEMPTY
    NotEmpty,
    /// Too many symlinks, or directories, one in another. ELOOP
    Loop,
    /// No such attribute. ENODATA
    NoData,
    /// Not offered. EOPNOTSUPP
    NotSupported,
    /// The inode has gone. ESTALE
    Stale,
    /// The user's quota is used up. EDQUOT
    Quota,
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
