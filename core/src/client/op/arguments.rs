//! What operations are told, beside names and numbers.

use super::OpError;
use crate::format::item::{FileKind, Protection, Time};

/// Which attributes change. Who may: permissions, and times to a value, the owner; times to now,
/// also who may write; the group, the owner, to a group of his; the owner, only user 0
/// ([`NotPermitted`](super::OpError::NotPermitted)); the size, who may write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SetAttr {
    /// The low 12 bits of the mode. Set-group-ID stays off unless the caller is in the group.
    pub permissions: Option<u16>,
    /// Owner. Clears set-ID.
    pub uid: Option<u32>,
    /// Group. Clears set-ID.
    pub gid: Option<u32>,
    /// Bytes of a regular file; what is behind the end reads as zeros if the file grows again.
    /// mtime. Clears set-ID if [`clear_setid`](Self::clear_setid) says so.
    /// [`IsDirectory`](super::OpError::IsDirectory),
    /// [`Invalid`](super::OpError::Invalid), [`FileTooBig`](super::OpError::FileTooBig).
    pub size: Option<u64>,
    /// When it was last read.
    pub atime: Option<SetTime>,
    /// When its data were last changed.
    pub mtime: Option<SetTime>,
    /// What nobody may do to it. Only user 0 changes that, and on a volume that can keep it
    /// ([`NotSupported`](super::OpError::NotSupported)).
    pub protection: Option<Protection>,
    /// Clear set-ID.
    pub clear_setid: bool,
}

/// What a time becomes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SetTime {
    /// [`Request::now`](super::Request::now).
    Now,
    /// This.
    To(Time),
}

/// Permissions of something new.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NewMode {
    /// The low 12 bits, as asked for.
    pub permissions: u16,
    /// The bits the caller doesn't want, applied by the core (where a default ACL would take its
    /// place).
    pub umask: u16,
}

impl NewMode {
    /// The permissions that remain.
    #[must_use]
    pub const fn masked(self) -> u16 {
        self.permissions & !(self.umask & 0o777)
    }
}

/// What [`Op::Mknod`](super::Op::Mknod) makes.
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

/// How a file is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OpenHow {
    /// For what.
    pub access: OpenAccess,
    /// Cut it to nothing. mtime, ctime, also if it is empty.
    pub truncate: bool,
    /// Clear set-ID, if it is truncated.
    pub clear_setid: bool,
}

/// What an open file is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenAccess {
    /// Reading.
    Read,
    /// Writing.
    Write,
    /// Both.
    ReadWrite,
    /// Writing at its end.
    Append,
    /// That, and reading.
    ReadAppend,
    /// Being executed: needs that permission only.
    Execute,
}

impl OpenAccess {
    /// Whether data are written through it.
    #[must_use]
    pub const fn writes(self) -> bool {
        !matches!(self, OpenAccess::Read | OpenAccess::Execute)
    }
}

/// Where a write goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteAt {
    /// To this offset, in bytes.
    Offset(u64),
    /// Behind the last byte, wherever that is under the lock of the size.
    End,
    /// To this offset, what the kernel kept of a shared mapping. The file doesn't grow: what is
    /// behind its end counts as written. Nobody writes the rest of a part, so there is an error
    /// instead.
    Mapped(u64),
}

/// What [`Op::Rename`](super::Op::Rename) does about what has the new name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RenameMode {
    /// Replace it.
    Replace,
    /// Fail with [`Exists`](super::OpError::Exists).
    NoReplace,
    /// Exchange the two, which both must exist. May be [`Invalid`](super::OpError::Invalid).
    Exchange,
    /// Leave a whiteout under the old name: a new character device of number 0 without permissions,
    /// by which overlayfs hides what a lower layer has there.
    Whiteout {
        /// Otherwise as [`Replace`](Self::Replace), and not as [`NoReplace`](Self::NoReplace).
        replace: bool,
    },
}

impl RenameMode {
    /// Whether it can be done, given whether something has the new name.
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

/// What [`Op::Fallocate`](super::Op::Fallocate) does.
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

/// What [`Op::Lseek`](super::Op::Lseek) looks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Whence {
    /// Bytes that are stored.
    Data,
    /// Bytes that aren't, or the end.
    Hole,
}

/// Whether an extended attribute may exist when it is set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum XattrMode {
    /// It may.
    Any,
    /// It must not.
    Create,
    /// It must.
    Replace,
}

impl XattrMode {
    /// Whether it can be set, given whether it exists.
    pub(in crate::client) fn check(self, exists: bool) -> Result<(), OpError> {
        match (self, exists) {
            (XattrMode::Create, true) => Err(OpError::Exists),
            (XattrMode::Replace, false) => Err(OpError::NoData),
            (XattrMode::Any, _) | (XattrMode::Create, false) | (XattrMode::Replace, true) => Ok(()),
        }
    }
}
