//! What a mount is asked to do, and what it answers: POSIX file operations as plain data.
//!
//! A platform (the FUSE front-end, the simulator) turns whatever its users say into a [`Request`]
//! and hands it to the mount's core, which takes it through these states:
//!
//! ```text
//!                 Request                                 Answer::Done
//!   platform ------------------>  in progress or parked ----------------> platform
//!                                    |            ^
//!                Answer::Transfer    |            |   Resume::Transferred
//!                Answer::Ask         v            |   Resume::Verdict
//!                                 the platform's turn
//! ```
//!
//! # Invariants
//!
//! * Every request gets exactly one [`Answer::Done`], and its lent memory comes back with it. Only
//!   [`Op::Forget`] gets no answer.
//! * File data never passes through the core. A [`Transfer`] says which blocks of the device hold
//!   the bytes, or are to hold them; the core keeps what it names (locks, blocks) until the
//!   platform says that it has moved the data. So data is on the device before metadata names it.
//! * Either the whole request happens or, with an error, nothing of it. Only a transfer may be
//!   shorter than was asked for.
//! * Whoever may not do something is told so, and nothing happens: by the platform, if it checks,
//!   else by the core.
//!
//! # Permissions
//!
//! A kernel checks its callers itself ([`Caller::checked`]), against the inodes that it saw. The
//! core repeats, under the cluster locks, the checks that another host can outdate: those for
//! owners, and those of requests that name a directory entry. It fails a request with
//! [`OpError::Stale`] to have the kernel look up the names and check again.
//!
//! For an unchecked caller the core checks everything: root may do anything, as with NFS servers.
//! For other users the first of the owner's, the group's and the others' bits that applies counts,
//! and no ACL.
//!
//! The core asks the platform ([`Answer::Ask`]) for supplementary groups and capabilities only
//! where they decide. So a user may have any number of groups, and most requests ask nothing. An
//! answer holds for one request.
//!
//! *Search* below means: the caller may search (execute) the directory. *Change* means: search, and
//! write. A **sticky** directory lets only its owner, the owner of what is named, and user 0 remove
//! or replace an entry ([`OpError::NotPermitted`]).
//!
//! # Protection
//!
//! What an inode's [`Protection`](crate::format::item::Protection) forbids is refused to everybody
//! with [`OpError::NotPermitted`], also through files that were open before. Of an immutable inode
//! only the protection changes. One that is append-only is opened for appending and appended to,
//! gets space, entries, and both times set to now; and nothing else.
//!
//! # Times
//!
//! "atime", "mtime" and "ctime" below say which times of which inode become [`Request::now`].
//! A read leaves atime alone; a platform that keeps access times submits [`Op::UpdateAtime`].
//!
//! # Set-user-ID and set-group-ID
//!
//! *Clears set-ID* below means: set-user-ID is cleared, and set-group-ID if the group may execute
//! or the caller isn't in it. A write and a truncation do so when the request says so
//! (`clear_setid`): the kernel knows whether its caller is exempt. An allocation does for all but
//! user 0; a change of owner or group of anything but a directory always, where user 0 counts as a
//! member of every group.
//!
//! Each of these, with `clear_setid` or without, also takes away the capabilities of a program (its
//! attribute `security.capability`). They go first: a request that then fails has done that much.
//! A change of no attribute, by the owner or user 0, clears set-ID as one of the owner does.
//!
//! What this module deliberately doesn't know: who asks, through which library, and what an errno
//! is.

use crate::format::Ino;
use crate::format::item::{SYMLINK_BYTES_MAX, Time, XATTR_BYTES_MAX};
use outrider_hal::IoError;

mod arguments;
mod caller;
mod entry;
mod name;
pub mod query;
mod reply;
mod reply_ttl;
mod transfer;

pub use arguments::{
    FallocateMode, NewMode, NewNode, OpenAccess, OpenHow, RenameMode, SetAttr, SetTime, Whence,
    WriteAt, XattrMode,
};
pub use caller::{Caller, Capability, QUESTIONS_MAX, Question, Verdict, Verdicts};
pub use entry::{EntryReader, EntryWriter, ListEntry, entry_bytes};
pub use name::{NameBuf, XattrNameBuf};
pub use reply::{Attr, OpError, Reply, Statfs};
pub use reply_ttl::{Seen, Valid};
pub use transfer::{Direction, Place, STRETCHES_MAX, Stretch, Transfer};

/// Bytes of lent memory that are enough for any [`Op::Readlink`] and [`Op::Symlink`].
pub const TARGET_BYTES_MAX: usize = SYMLINK_BYTES_MAX as usize;

/// Bytes of lent memory that are enough for any [`Op::Getxattr`] and [`Op::Setxattr`].
pub const VALUE_BYTES_MAX: usize = XATTR_BYTES_MAX;

/// Most bytes a request reads or writes.
pub const IO_BYTES_MAX: u32 = 1 << 20;

/// The platform's name for a request in flight. Not used again while it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// The core's name for an open file or directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Handle(pub u64);

/// Memory that travels with a request: the core's while it has the request, the platform's before
/// and after.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lent<B> {
    /// The memory.
    pub buf: B,
    /// How many bytes at its start are meant: of what the request brings, or of what the answer
    /// does.
    pub len: usize,
}

/// A request. `B` is how memory is lent: `&'m mut [u8]` to a core.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request<B> {
    /// Who asks.
    pub caller: Caller,
    /// The platform's wall clock: what times become.
    pub now: Time,
    /// What is asked.
    pub op: Op,
    /// Memory for the operations that say so.
    pub lent: Option<Lent<B>>,
}

/// What the core says about a request.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "there is no heap, and transfers are the usual case")]
pub enum Answer<B> {
    /// It is finished.
    Done {
        /// How it ended.
        result: Result<Reply, OpError>,
        /// The memory that was lent, with what the operation says in it.
        lent: Option<Lent<B>>,
        /// What may be believed of it without asking again.
        valid: Valid,
    },
    /// Move file data, then say [`Resume::Transferred`].
    Transfer(Transfer),
    /// Answer a question about the caller: [`Resume::Verdict`].
    Ask(Caller, Question),
}

/// What the platform says about a request in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resume {
    /// The transfer has ended. A write is not yet durable: that is what [`Op::Fsync`] is for. Its
    /// data may even be [behind](super::mount::Mount::note_behind).
    Transferred(Result<(), IoError>),
    /// The answer to [`Answer::Ask`].
    Verdict(Question, Verdict),
    /// Nobody may be waiting for the answer any more: a signal has come. A request that isn't over
    /// soon afterwards ends with [`OpError::Interrupted`] if it has changed nothing yet, or is a
    /// short write; any other goes on. It is answered in any case.
    Interrupted,
}

/// A file operation. Errors that any of them may end with: [`Io`](OpError::Io),
/// [`Stale`](OpError::Stale) (no such inode), [`Interrupted`](OpError::Interrupted),
/// [`ReadOnly`](OpError::ReadOnly) (if it changes anything), [`NoSpace`](OpError::NoSpace) (if it
/// takes any); and of those that name an entry in a directory,
/// [`NotDirectory`](OpError::NotDirectory) and [`AccessDenied`](OpError::AccessDenied).
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "there is no heap, and a slot must hold the largest")]
pub enum Op {
    /// Finds an entry. Search. [`Reply::Entry`], which counts as one lookup of the inode, so that
    /// it stays usable by number until forgotten, also when its last name goes.
    Lookup {
        /// The directory.
        dir: Ino,
        /// The entry's name.
        name: NameBuf,
    },
    /// Gives lookups back. Not answered, never fails.
    Forget {
        /// The inode.
        ino: Ino,
        /// How many.
        lookups: u64,
    },
    /// Finds an inode by its number, or the directory that a directory is in, for who has kept the
    /// number: on whatever mount, after whatever time. No permission needed. [`Reply::Entry`], as
    /// [`Op::Lookup`]; [`Stale`](OpError::Stale) if there is no such inode any more.
    Find {
        /// The inode.
        ino: Ino,
        /// The directory it is in, instead.
        parent: bool,
    },
    /// Attributes. No permission needed. [`Reply::Attr`].
    Getattr {
        /// The inode.
        ino: Ino,
    },
    /// Changes attributes, all or none. ctime. [`Reply::Attr`]. See [`SetAttr`].
    Setattr {
        /// The inode.
        ino: Ino,
        /// The open file through which it is done: then `size` needs no permission.
        handle: Option<Handle>,
        /// What changes.
        set: SetAttr,
    },
    /// Whether the caller may do all of this; [`AccessDenied`](OpError::AccessDenied) if not.
    /// Execution of a file by user 0 needs one execute bit. [`Reply::Empty`].
    Access {
        /// The inode.
        ino: Ino,
        /// Bits 2 read, 1 write, 0 execute or search, as in a mode.
        mask: u8,
    },
    /// Records a read. atime, if that is not later than mtime or ctime, or is a day old, and the
    /// inode is not immutable. No permission needed. [`Reply::Empty`].
    UpdateAtime {
        /// The inode.
        ino: Ino,
    },
    /// A symlink's target, into the lent memory. [`Invalid`](OpError::Invalid) for anything else.
    /// [`Reply::Bytes`].
    Readlink {
        /// The symlink.
        ino: Ino,
    },
    /// Makes a symlink whose target is in the lent memory, with all permissions. As [`Op::Mknod`].
    /// [`NameTooLong`](OpError::NameTooLong) for a longer target than [`TARGET_BYTES_MAX`],
    /// [`NotFound`](OpError::NotFound) for an empty one.
    Symlink {
        /// The directory.
        dir: Ino,
        /// The name.
        name: NameBuf,
    },
    /// Makes an inode that isn't a directory. Change. Directory: mtime, ctime. The caller owns it;
    /// its group is the directory's if that is set-group-ID, else the caller's. [`Reply::Entry`].
    /// Fails with [`Exists`](OpError::Exists), [`NotFound`](OpError::NotFound) if the directory is
    /// removed; only user 0 makes devices ([`NotPermitted`](OpError::NotPermitted)).
    Mknod {
        /// The directory.
        dir: Ino,
        /// The name.
        name: NameBuf,
        /// Permissions.
        mode: NewMode,
        /// What to make.
        node: NewNode,
    },
    /// Makes a directory. As [`Op::Mknod`]; the directory's nlink grows, which
    /// [`TooManyLinks`](OpError::TooManyLinks) may forbid. Inherits set-group-ID.
    Mkdir {
        /// The directory.
        dir: Ino,
        /// The name.
        name: NameBuf,
        /// Permissions.
        mode: NewMode,
    },
    /// Makes a regular file and opens it, whatever its permissions; opens what exists instead, as
    /// [`Op::Open`], unless `exclusive` ([`Exists`](OpError::Exists)). A [checked](Caller::checked)
    /// caller is first told [`Stale`](OpError::Stale) then, so that its kernel checks the file.
    /// [`Reply::Created`].
    Create {
        /// The directory.
        dir: Ino,
        /// The name.
        name: NameBuf,
        /// Permissions.
        mode: NewMode,
        /// How to open it.
        how: OpenHow,
        /// Fail if the name exists.
        exclusive: bool,
    },
    /// Makes a regular file without a name, as in this directory, and opens it. Change.
    /// [`Reply::Created`]. [`Op::Link`] may give it its first name; if none does, it goes when it
    /// is closed.
    Tmpfile {
        /// The directory.
        dir: Ino,
        /// Permissions.
        mode: NewMode,
    },
    /// Removes a name that isn't a directory's ([`IsDirectory`](OpError::IsDirectory)). Change,
    /// sticky. Directory: mtime, ctime. Inode: ctime. What has no name left lives on while any
    /// mount has it open. [`Reply::Empty`].
    Unlink {
        /// The directory.
        dir: Ino,
        /// The name.
        name: NameBuf,
    },
    /// Removes an empty directory ([`NotEmpty`](OpError::NotEmpty)). Otherwise as [`Op::Unlink`].
    Rmdir {
        /// The directory.
        dir: Ino,
        /// The name.
        name: NameBuf,
    },
    /// Moves an entry, replacing what has the new name. Change in both directories, and of a
    /// directory that gets another parent; sticky in both. Directories: mtime, ctime. The inode and
    /// what is replaced: ctime. A directory replaces only an empty one
    /// ([`NotEmpty`](OpError::NotEmpty), [`NotDirectory`](OpError::NotDirectory)), another inode
    /// only another ([`IsDirectory`](OpError::IsDirectory)); a directory can't move below itself
    /// ([`Invalid`](OpError::Invalid)), nor replace one it lies in
    /// ([`NotEmpty`](OpError::NotEmpty)). Nothing happens when both names are of one inode.
    /// [`Reply::Empty`].
    Rename {
        /// The directory of the entry.
        dir: Ino,
        /// The entry's name.
        name: NameBuf,
        /// The directory it goes to.
        to_dir: Ino,
        /// Its new name.
        to_name: NameBuf,
        /// What to do about what has the new name.
        mode: RenameMode,
    },
    /// Gives an inode that isn't a directory ([`NotPermitted`](OpError::NotPermitted)) one more
    /// name. Change. Directory: mtime, ctime. Inode: ctime. [`NotFound`](OpError::NotFound) if it
    /// has lost its last name, [`Exists`](OpError::Exists),
    /// [`TooManyLinks`](OpError::TooManyLinks).
    /// [`Reply::Entry`].
    Link {
        /// The inode.
        ino: Ino,
        /// The directory of the new name.
        dir: Ino,
        /// The new name.
        name: NameBuf,
    },
    /// Opens a file, with the permission for it, and truncates it if asked for: as [`Op::Setattr`]
    /// of the size. [`Reply::Opened`].
    Open {
        /// The file.
        ino: Ino,
        /// How.
        how: OpenHow,
    },
    /// Closes a handle of [`Op::Open`] or [`Op::Create`], after space that was reserved ahead of a
    /// growing file has gone back, for which it may wait. [`Reply::Empty`].
    Release {
        /// The file.
        ino: Ino,
        /// The handle.
        handle: Handle,
    },
    /// Opens a directory for reading. [`Reply::Opened`].
    Opendir {
        /// The directory.
        ino: Ino,
    },
    /// Entries, as many as fit, into the lent memory: see [`EntryWriter`]. "." and ".." are at
    /// positions 0 and 1, others where they were put when they were made: who resumes at
    /// [`ListEntry::next`] sees each name that exists all the time exactly once, whatever is made,
    /// removed and renamed meanwhile. What is made after the list was begun, at position 0 or by
    /// opening the directory, isn't in it. [`Reply::Bytes`], of which there are none at the end.
    Readdir {
        /// The directory.
        ino: Ino,
        /// The handle.
        handle: Handle,
        /// Position to start at: 0, or [`ListEntry::next`].
        from: u64,
        /// Give attributes too. Each entry but "." and ".." then counts as a lookup.
        plus: bool,
    },
    /// Closes a handle of [`Op::Opendir`]. [`Reply::Empty`].
    Releasedir {
        /// The directory.
        ino: Ino,
        /// The handle.
        handle: Handle,
    },
    /// Reads through [`Answer::Transfer`], up to the end of the file. [`Reply::Count`].
    Read {
        /// The file.
        ino: Ino,
        /// The handle.
        handle: Handle,
        /// Offset in bytes.
        at: u64,
        /// How many bytes, at most [`IO_BYTES_MAX`].
        len: u32,
    },
    /// The same, into pages that the platform keeps until they are
    /// [recalled](crate::lock::client::pages). There is always a transfer, if only of a hole: who
    /// has had none when a recall comes has none until that is over.
    ReadPages {
        /// The file.
        ino: Ino,
        /// The handle.
        handle: Handle,
        /// Offset in bytes.
        at: u64,
        /// How many bytes, at most [`IO_BYTES_MAX`].
        len: u32,
        /// Somebody may store into them, which comes later as [`WriteAt::Mapped`].
        stores: bool,
    },
    /// Writes: blocks are reserved, the platform fills them ([`Answer::Transfer`]), then the file
    /// gets them. mtime, ctime. Clears set-ID. [`FileTooBig`](OpError::FileTooBig).
    /// [`Reply::Count`].
    Write {
        /// The file.
        ino: Ino,
        /// The handle.
        handle: Handle,
        /// Where.
        at: WriteAt,
        /// How many bytes, at most [`IO_BYTES_MAX`].
        len: u32,
        /// Clear set-ID.
        clear_setid: bool,
        /// Answer when what was written is durable, with the errors of [`Op::Fsync`].
        sync: bool,
    },
    /// Some descriptor of the open file was closed. [`Reply::Empty`], or the error of an earlier
    /// write that had been answered too soon.
    Flush {
        /// The file.
        ino: Ino,
        /// The handle.
        handle: Handle,
    },
    /// Makes everything about the inode durable: data, size, names it got. [`Reply::Empty`]. When
    /// the device has failed to, and data that were written may be lost, each handle is told once:
    /// [`Io`](OpError::Io).
    Fsync {
        /// A file or directory.
        ino: Ino,
        /// The handle.
        handle: Handle,
        /// Times may be left out.
        data_only: bool,
    },
    /// Reserves or gives back space. mtime, ctime. Clears set-ID.
    /// [`NotSupported`](OpError::NotSupported),
    /// [`FileTooBig`](OpError::FileTooBig). [`Reply::Empty`].
    Fallocate {
        /// The file.
        ino: Ino,
        /// The handle.
        handle: Handle,
        /// Offset in bytes.
        at: u64,
        /// How many bytes, at least 1.
        len: u64,
        /// What to do.
        mode: FallocateMode,
    },
    /// The next data or the next hole; the end of the file is a hole. [`Reply::Offset`];
    /// [`NoSuchAddress`](OpError::NoSuchAddress) if there is none, or `at` is at the end or behind
    /// it.
    Lseek {
        /// The file.
        ino: Ino,
        /// The handle.
        handle: Handle,
        /// Offset to search from.
        at: u64,
        /// What for.
        whence: Whence,
    },
    /// An extended attribute's value, into the lent memory. [`Reply::Bytes`], or [`Reply::Size`]
    /// when no memory was lent. [`NoData`](OpError::NoData), [`Range`](OpError::Range) when it
    /// doesn't fit. `user.` needs the file's permission to read, `trusted.` user 0, else there is
    /// none.
    Getxattr {
        /// The inode.
        ino: Ino,
        /// The name.
        name: XattrNameBuf,
    },
    /// Sets an extended attribute to the lent memory's bytes. ctime. [`Reply::Empty`].
    /// [`Exists`](OpError::Exists), [`NoData`](OpError::NoData) by `mode`;
    /// [`TooBig`](OpError::TooBig). `user.` is for files and directories only, and needs permission
    /// to write (in a sticky directory, to own it); `trusted.` and `security.` need user 0. The two
    /// access control lists of `system.` need the owner, and change the permissions, as these
    /// change them; [`Invalid`](OpError::Invalid) if it is none,
    /// [`AccessDenied`](OpError::AccessDenied) for a default list of what is no directory. Another
    /// name is [`NotSupported`](OpError::NotSupported).
    Setxattr {
        /// The inode.
        ino: Ino,
        /// The name.
        name: XattrNameBuf,
        /// Whether it may or must exist.
        mode: XattrMode,
    },
    /// The names of the extended attributes the caller may see, each with a NUL behind it, into the
    /// lent memory. [`Reply::Bytes`], or [`Reply::Size`] when none was lent;
    /// [`Range`](OpError::Range).
    Listxattr {
        /// The inode.
        ino: Ino,
    },
    /// Removes an extended attribute. As [`Op::Setxattr`]; [`NoData`](OpError::NoData). Everybody
    /// may take capabilities away: a kernel asks for that itself, in the name of who changes a
    /// file.
    Removexattr {
        /// The inode.
        ino: Ino,
        /// The name.
        name: XattrNameBuf,
    },
    /// Numbers of the volume. [`Reply::Statfs`].
    Statfs,
    /// What is known of inodes by their number, into the lent memory: [`Reply::Bytes`]. Changes
    /// nothing. [`NotPermitted`](OpError::NotPermitted), [`Range`](OpError::Range).
    Query(query::Query),
}

impl Op {
    /// The directories in which it changes names, if its call is repeated after
    /// [`OpError::Stale`].
    #[must_use]
    pub fn changed_dirs(&self) -> [Option<Ino>; 2] {
        match self {
            Op::Create { dir, .. }
            | Op::Mkdir { dir, .. }
            | Op::Mknod { dir, .. }
            | Op::Symlink { dir, .. }
            | Op::Link { dir, .. }
            | Op::Unlink { dir, .. }
            | Op::Rmdir { dir, .. } => [Some(*dir), None],
            Op::Rename { dir, to_dir, .. } => [Some(*dir), Some(*to_dir)],
            _ => [None; 2],
        }
    }

    /// Whether it is there to change something: one that a read-only mount refuses, whatever it
    /// would come to.
    #[must_use]
    pub fn writes(&self) -> bool {
        match self {
            Op::Open { how, .. } => how.access.writes() || how.truncate,
            Op::Setattr { .. }
            | Op::UpdateAtime { .. }
            | Op::Symlink { .. }
            | Op::Mknod { .. }
            | Op::Mkdir { .. }
            | Op::Create { .. }
            | Op::Tmpfile { .. }
            | Op::Unlink { .. }
            | Op::Rmdir { .. }
            | Op::Rename { .. }
            | Op::Link { .. }
            | Op::Write { .. }
            | Op::Fallocate { .. }
            | Op::Setxattr { .. }
            | Op::Removexattr { .. } => true,
            Op::Lookup { .. }
            | Op::Forget { .. }
            | Op::Find { .. }
            | Op::Getattr { .. }
            | Op::Access { .. }
            | Op::Readlink { .. }
            | Op::Release { .. }
            | Op::Opendir { .. }
            | Op::Readdir { .. }
            | Op::Releasedir { .. }
            | Op::Read { .. }
            | Op::ReadPages { .. }
            | Op::Flush { .. }
            | Op::Fsync { .. }
            | Op::Lseek { .. }
            | Op::Getxattr { .. }
            | Op::Listxattr { .. }
            | Op::Statfs
            | Op::Query(_) => false,
        }
    }
}

#[cfg(test)]
mod tests;
