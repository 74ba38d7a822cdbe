//! Argument types of operations.

use super::OpError;
use crate::format::item::{FileKind, Protection, Time};

/// The attributes to change. The owner may set the mode and explicit times, and may set the group
/// to one of its own groups. Write permission also suffices to set the times to now, and is needed
/// to set the size. Only root may change the owner
/// ([`NotPermitted`](super::OpError::NotPermitted)).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SetAttr {
    /// The low 12 bits of the mode. Set-group-ID stays off unless the caller is in the group.
    pub permissions: Option<u16>,
    /// Owner. Clears set-ID.
    pub uid: Option<u32>,
    /// Group. Clears set-ID.
    pub gid: Option<u32>,
    /// Size of a regular file; truncated bytes read as zeros if it grows again. mtime. Clears
    /// set-ID if [`clear_setid`](Self::clear_setid) is set.
    /// [`IsDirectory`](super::OpError::IsDirectory), [`Invalid`](super::OpError::Invalid),
    /// [`FileTooBig`](super::OpError::FileTooBig).
    pub size: Option<u64>,
    /// Access time.
    pub atime: Option<SetTime>,
    /// Modification time.
    pub mtime: Option<SetTime>,
    /// The immutable and append-only flags. Only root may change them, and only on a volume that
    /// can store them ([`NotSupported`](super::OpError::NotSupported)).
    pub protection: Option<Protection>,
    /// The project. Only root may change it, and only on a volume with quotas
    /// ([`NotSupported`](super::OpError::NotSupported)).
    pub project: Option<u32>,
    /// Clear set-ID.
    pub clear_setid: bool,
}

/// The new value of a timestamp.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SetTime {
    /// [`Request::now`](super::Request::now).
    Now,
    /// An explicit time.
    To(Time),
}

/// The mode of a new inode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NewMode {
    /// The low 12 bits, as requested.
    pub permissions: u16,
    /// The caller's umask. The core applies it, because a default ACL overrides it.
    pub umask: u16,
}

impl NewMode {
    /// The mode bits after the umask.
    #[must_use]
    pub const fn masked(self) -> u16 {
        self.permissions & !(self.umask & 0o777)
    }
}

/// The file type that [`Op::Mknod`](super::Op::Mknod) creates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NewNode {
    /// A regular file.
    Regular,
    /// A named pipe.
    Fifo,
    /// A socket.
    Socket,
    /// A character device with this number.
    CharDevice(u32),
    /// A block device with this number.
    BlockDevice(u32),
}

impl NewNode {
    /// Its type.
    #[must_use]
    pub const fn kind(self) -> FileKind {
        match self {
            NewNode::Regular => FileKind::Regular,
            NewNode::Fifo => FileKind::Fifo,
            NewNode::Socket => FileKind::Socket,
            NewNode::CharDevice(_) => FileKind::CharDevice,
            NewNode::BlockDevice(_) => FileKind::BlockDevice,
        }
    }

    /// Its device number; 0 if it isn't a device.
    #[must_use]
    pub const fn rdev(self) -> u32 {
        match self {
            NewNode::Regular | NewNode::Fifo | NewNode::Socket => 0,
            NewNode::CharDevice(rdev) | NewNode::BlockDevice(rdev) => rdev,
        }
    }
}

/// The flags of an open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OpenHow {
    /// The access mode.
    pub access: OpenAccess,
    /// Truncate to size 0. Sets mtime and ctime even if the file is empty.
    pub truncate: bool,
    /// Clear set-ID, if it is truncated.
    pub clear_setid: bool,
    /// Open for writing even if data is offline, as with `O_NONBLOCK`.
    pub nonblocking: bool,
}

impl OpenHow {
    /// An open without flags.
    #[must_use]
    pub const fn new(access: OpenAccess) -> OpenHow {
        OpenHow { access, truncate: false, clear_setid: false, nonblocking: false }
    }
}

/// The access mode of an open file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenAccess {
    /// Reading.
    Read,
    /// Writing.
    Write,
    /// Reading and writing.
    ReadWrite,
    /// Appending.
    Append,
    /// Reading and appending.
    ReadAppend,
    /// Execution, which needs only execute permission.
    Execute,
}

impl OpenAccess {
    /// Whether the mode allows writing.
    #[must_use]
    pub const fn writes(self) -> bool {
        !matches!(self, OpenAccess::Read | OpenAccess::Execute)
    }
}

/// The position of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteAt {
    /// To this offset, in bytes.
    Offset(u64),
    /// At EOF, as read under the inode's lock.
    End,
    /// At this offset, as writeback of a shared mapping. The file does not grow: bytes past EOF
    /// count as written. The kernel would not retry a short write, so that is an error instead.
    Mapped(u64),
    /// At this offset of a virtual disk, beside writes to its other blocks. The file does not grow
    /// ([`Invalid`](super::OpError::Invalid)), and space may be reserved around the write.
    Disk(u64),
}

/// The treatment of an existing target by [`Op::Rename`](super::Op::Rename).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RenameMode {
    /// Replace it.
    Replace,
    /// Fail with [`Exists`](super::OpError::Exists).
    NoReplace,
    /// Exchange the two, which both must exist. May be [`Invalid`](super::OpError::Invalid).
    Exchange,
    /// Leave a whiteout under the old name: a character device with number 0 and mode 0, which
    /// overlayfs uses to hide an entry of a lower layer.
    Whiteout {
        /// Treat the target as [`Replace`](Self::Replace) does; otherwise as
        /// [`NoReplace`](Self::NoReplace).
        replace: bool,
    },
}

impl RenameMode {
    /// Checks the mode against the existence of the target.
    pub fn check(self, exists: bool) -> Result<(), OpError> {
        match self {
            RenameMode::NoReplace | RenameMode::Whiteout { replace: false } if exists => {
                Err(OpError::Exists)
            }
            RenameMode::Exchange if !exists => Err(OpError::NotFound),
            RenameMode::Replace
            | RenameMode::NoReplace
            | RenameMode::Exchange
            | RenameMode::Whiteout { .. } => Ok(()),
        }
    }
}

/// The mode of [`Op::Fallocate`](super::Op::Fallocate).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FallocateMode {
    /// Reserve space; the file grows to hold the range.
    Allocate,
    /// Reserve space; the size stays.
    AllocateKeepSize,
    /// Make a hole; the size stays.
    PunchHole,
    /// Make it read as zeros, with space reserved; the file grows.
    Zero,
    /// Make it read as zeros, with space reserved; the size stays.
    ZeroKeepSize,
}

/// The target of [`Op::Lseek`](super::Op::Lseek).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Whence {
    /// `SEEK_DATA`.
    Data,
    /// `SEEK_HOLE`; EOF counts as a hole.
    Hole,
}

/// The precondition for setting an extended attribute.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum XattrMode {
    /// None.
    Any,
    /// It must not exist.
    Create,
    /// It must exist.
    Replace,
}

impl XattrMode {
    /// Checks the precondition.
    pub(in crate::client) fn check(self, exists: bool) -> Result<(), OpError> {
        match (self, exists) {
            (XattrMode::Create, true) => Err(OpError::Exists),
            (XattrMode::Replace, false) => Err(OpError::NoData),
            (XattrMode::Any, _) | (XattrMode::Create, false) | (XattrMode::Replace, true) => Ok(()),
        }
    }
}

/// What a synchronous write makes durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyncScope {
    /// What fdatasync(2) does, for `O_DSYNC`.
    Data,
    /// What fsync(2) does, for `O_SYNC`.
    All,
}
