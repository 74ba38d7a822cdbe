//! A file that the kernel has open, and what its handle shows.

use outrider_core::client::op::{Handle, OpenAccess};
use outrider_core::format::Ino;

/// The bits of a kernel handle below its [`Usage`].
pub(super) const SERIAL_BITS: u32 = 46;

/// What a handle was opened for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Usage {
    /// Listing a directory.
    List = 0,
    /// Reading.
    Read = 1,
    /// Writing only.
    Write = 2,
    /// Reading and writing, so it can be mapped writable.
    ReadWrite = 3,
}

impl Usage {
    /// The usage of a kernel handle.
    #[must_use]
    pub fn of(handle: Handle) -> Usage {
        match handle.0 >> SERIAL_BITS & 3 {
            0 => Usage::List,
            1 => Usage::Read,
            2 => Usage::Write,
            _ => Usage::ReadWrite,
        }
    }

    /// Whether the file can be changed through the handle.
    #[must_use]
    pub fn writes(self) -> bool {
        matches!(self, Usage::Write | Usage::ReadWrite)
    }
}

impl From<OpenAccess> for Usage {
    fn from(access: OpenAccess) -> Usage {
        match access {
            OpenAccess::Read | OpenAccess::Execute => Usage::Read,
            OpenAccess::Write | OpenAccess::Append => Usage::Write,
            OpenAccess::ReadWrite | OpenAccess::ReadAppend => Usage::ReadWrite,
        }
    }
}

/// The relation of an open file to the current client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileState {
    /// The client has it open, under this handle.
    Open(Handle),
    /// An earlier client had it open, and it can be opened again.
    Detached,
    /// The client is opening it again.
    Reopening,
    /// It fails every request until it is closed.
    Lost {
        /// A file lock was held through it.
        held_lock: bool,
    },
}

/// A file or directory that the kernel has open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OpenFile {
    /// The inode.
    pub ino: Ino,
    /// The user that opened it.
    pub user: u32,
    /// A file lock has been requested through it.
    pub has_locked: bool,
    /// Changes of the inode were lost while it was open, and no fsync through it has reported that.
    pub has_error: bool,
    /// Its state.
    pub state: FileState,
}

impl OpenFile {
    /// A file without locks or errors.
    #[must_use]
    pub fn new(ino: Ino, user: u32, state: FileState) -> OpenFile {
        OpenFile { ino, user, has_locked: false, has_error: false, state }
    }
}
