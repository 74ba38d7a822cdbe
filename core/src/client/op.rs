//! Requests to a mount and its replies: POSIX file operations as plain data.
//!
//! A platform (the FUSE front end, the simulator) translates each call into a [`Request`] and
//! submits it to the core, which takes it through these states:
//!
//! ```text
//!                 Request                                 Answer::Done
//!   platform ------------------>  in progress or parked ----------------> platform
//!                                    |            ^
//!                Answer::Transfer    |            |   Resume::Transferred
//!                Answer::Ask         v            |   Resume::Verdict
//!                                 the platform acts
//! ```
//!
//! # Invariants
//!
//! * Every request but [`Op::Forget`] gets exactly one [`Answer::Done`], which returns its buffer.
//! * File data never passes through the core. A [`Transfer`] lists the device blocks to read or
//!   write, and the core keeps the locks and blocks until the platform reports completion. So data
//!   is on the device before metadata refers to it.
//! * A request either takes effect completely or fails without effect. Only a read, a write or a
//!   [clone](clones) may be short.
//! * A request that fails may have unsealed its file, which sets mtime and ctime. [`archive`] has
//!   the other exceptions, and the requests that need offline data.
//! * A request without permission fails without effect. The platform checks that if it can, and
//!   otherwise the core does.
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
//! Below, *Search* means that the caller needs execute permission on the directory, and *Change*
//! that it needs execute and write permission. In a **sticky** directory only the directory's
//! owner, the inode's owner and root may remove or replace an entry ([`OpError::NotPermitted`]).
//!
//! # Protection
//!
//! An inode's [`Protection`](crate::format::item::Protection) flags apply to every caller, even
//! through files that were already open; a violation fails with [`OpError::NotPermitted`]. On an
//! immutable inode only the flags can change. An append-only inode allows only opening for append,
//! appending, allocating space, adding entries, and setting both times to now.
//!
//! # Times
//!
//! Below, "atime", "mtime" and "ctime" list the timestamps that are set to [`Request::now`]. A read
//! does not update atime; a platform that keeps access times submits [`Op::UpdateAtime`].
//!
//! # Set-user-ID and set-group-ID
//!
//! Below, *Clears set-ID* means that set-user-ID is cleared, and also set-group-ID if the file is
//! group-executable or the caller is not in its group. A write or truncation does so if
//! `clear_setid` is set, because the kernel knows whether its caller is exempt. An allocation does
//! so for all callers but root. A change of owner or group of a non-directory always does, with
//! root counting as a member of every group.
//!
//! Each of these also removes the file's capabilities (the xattr `security.capability`), regardless
//! of `clear_setid`. That happens first, and is not undone if the request then fails. An empty
//! setattr by the owner or root clears set-ID like a change of owner.

use crate::format::Ino;
use crate::format::item::{SYMLINK_BYTES_MAX, Time, XATTR_BYTES_MAX};
use crate::mutant;
use outrider_hal::IoError;

pub mod archive;
mod arguments;
mod caller;
pub mod checksums;
pub mod clones;
mod entry;
mod name;
pub mod query;
pub mod quota;
mod reply;
mod reply_ttl;
pub mod tags;
mod transfer;

pub use arguments::{
    FallocateMode, NewMode, NewNode, OpenAccess, OpenHow, RenameMode, SetAttr, SetTime, SyncScope,
    Whence, WriteAt, XattrMode,
};
pub use caller::{
    Caller, Capability, KernelCheck, QUESTIONS_MAX, Question, Verdict, Verdicts, WriteCondition,
};
pub use entry::{EntryReader, EntryWriter, ListEntry, Omit, entry_bytes};
pub use name::{NameBuf, XattrNameBuf};
pub use reply::{Attr, OpError, Reply, Statfs};
pub use reply_ttl::{FileState, ReplyTtl};
pub use transfer::{
    BlockCopy, BlockSums, Direction, IO_RANGES_MAX, IoRange, OldSum, Place, SUMMED_BYTES_MAX,
    Transfer,
};

/// Buffer size that suffices for any [`Op::Readlink`] and [`Op::Symlink`].
pub const TARGET_BYTES_MAX: usize = SYMLINK_BYTES_MAX as usize;

/// Buffer size that suffices for any [`Op::Getxattr`] and [`Op::Setxattr`].
pub const VALUE_BYTES_MAX: usize = XATTR_BYTES_MAX;

/// Maximum length of a read or write.
pub const IO_BYTES_MAX: u32 = 1 << 20;

/// The platform's id of a request, unique among requests in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// The core's id of an open file or directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Handle(pub u64);

/// The buffer of a request. The core owns it until the request is done.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpBuffer<B> {
    /// The memory.
    pub buf: B,
    /// Number of valid bytes at its start: the request's input, or the reply's output.
    pub len: usize,
}

/// A request. `B` is the buffer type: `&'m mut [u8]` in the core.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request<B> {
    /// The caller's credentials.
    pub caller: Caller,
    /// The platform's wall clock time, used for timestamps.
    pub now: Time,
    /// The operation.
    pub op: Op,
    /// The buffer, for operations that take one.
    pub buffer: Option<OpBuffer<B>>,
}

impl<B> Request<B> {
    /// Whether Linux repeats the call once if it fails with [`OpError::Stale`]. It repeats no
    /// bind(2), and no call of its NFS server.
    #[must_use]
    pub fn is_repeatable(&self) -> bool {
        mutant!(BindTakenForRepeatable => return true);
        let may_be_bind = matches!(self.op, Op::Mknod { node: NewNode::Socket, .. });
        !may_be_bind && !self.caller.is_nfs_server
    }
}

/// A message from the core about a request.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "there is no heap, and transfers are the usual case")]
pub enum Answer<B> {
    /// The request has finished.
    Done {
        /// Its result.
        result: Result<Reply, OpError>,
        /// The request's buffer, with the operation's output.
        buffer: Option<OpBuffer<B>>,
        /// The reply's TTLs in the kernel's caches.
        ttl: ReplyTtl,
    },
    /// Transfer file data, then send [`Resume::Transferred`].
    Transfer(Transfer),
    /// Answer a question about the caller: [`Resume::Verdict`].
    Ask(Caller, Question),
}

/// A message from the platform about a request in flight.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "there is no heap")]
pub enum Resume {
    /// The transfer has ended. A write is not durable until [`Op::Fsync`], and its data may still
    /// be in [write-behind](super::node::Mount::set_write_behind).
    Transferred(Result<(), IoError>),
    /// Likewise for a transfer that has succeeded, and has [asked for sums](Transfer::sums).
    Summed(BlockSums),
    /// The answer to [`Answer::Ask`].
    Verdict(Question, Verdict),
    /// The caller has received a signal. A request that does not finish soon afterwards fails with
    /// [`OpError::Interrupted`] if it has changed nothing, or ends as a short write; any other
    /// continues. It is answered in any case.
    Interrupted,
}

/// A file operation. Any operation may fail with [`Io`](OpError::Io), [`Stale`](OpError::Stale) (no
/// such inode), [`Interrupted`](OpError::Interrupted), [`ReadOnly`](OpError::ReadOnly) (if it
/// writes), [`NoSpace`](OpError::NoSpace) or [`Quota`](OpError::Quota) (if it allocates). One that
/// names a directory entry may also fail with [`NotDirectory`](OpError::NotDirectory) or
/// [`AccessDenied`](OpError::AccessDenied).
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "there is no heap, and a slot must hold the largest")]
pub enum Op {
    /// Looks up an entry. Search. [`Reply::Entry`], which counts as one lookup: the inode stays
    /// usable by number until it is forgotten, even if it is unlinked.
    Lookup {
        /// The directory.
        dir: Ino,
        /// The entry's name.
        name: NameBuf,
    },
    /// Decrements an inode's lookup count. Has no reply and never fails.
    Forget {
        /// The inode.
        ino: Ino,
        /// The number of lookups to drop.
        lookups: u64,
    },
    /// Looks up an inode, or a directory's parent, by a number that may come from any client at any
    /// earlier time. No permission needed. [`Reply::Entry`], as for [`Op::Lookup`];
    /// [`Stale`](OpError::Stale) if the inode no longer exists.
    Find {
        /// The inode.
        ino: Ino,
        /// Return its parent directory instead.
        parent: bool,
    },
    /// Attributes. No permission needed. [`Reply::Attr`].
    Getattr {
        /// The inode.
        ino: Ino,
    },
    /// Changes attributes atomically. ctime. [`Reply::Attr`]. See [`SetAttr`].
    Setattr {
        /// The inode.
        ino: Ino,
        /// The open file, if the call used one; `size` then needs no permission.
        handle: Option<Handle>,
        /// The new attributes.
        set: SetAttr,
    },
    /// Checks that the caller has all permissions in `mask`;
    /// [`AccessDenied`](OpError::AccessDenied) if not. Root needs one execute bit to execute a
    /// file. [`Reply::Empty`].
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
    /// Reads a symlink's target into the buffer. [`Invalid`](OpError::Invalid) for other file
    /// types. [`Reply::Bytes`].
    Readlink {
        /// The symlink.
        ino: Ino,
    },
    /// Creates a symlink with mode 0777 and the target in the buffer. As [`Op::Mknod`].
    /// [`NameTooLong`](OpError::NameTooLong) for a target longer than [`TARGET_BYTES_MAX`],
    /// [`NotFound`](OpError::NotFound) for an empty one.
    Symlink {
        /// The directory.
        dir: Ino,
        /// The name.
        name: NameBuf,
    },
    /// Creates a non-directory inode. Change. Directory: mtime, ctime. The caller owns it; its
    /// group is the directory's if that is set-group-ID, else the caller's. [`Reply::Entry`]. Fails
    /// with [`Exists`](OpError::Exists), or [`NotFound`](OpError::NotFound) if the directory is
    /// removed. Only root may create devices ([`NotPermitted`](OpError::NotPermitted)).
    Mknod {
        /// The directory.
        dir: Ino,
        /// The name.
        name: NameBuf,
        /// Permissions.
        mode: NewMode,
        /// The file type.
        node: NewNode,
    },
    /// Creates a directory. As [`Op::Mknod`]; also increments the parent's nlink
    /// ([`TooManyLinks`](OpError::TooManyLinks)). Inherits set-group-ID.
    Mkdir {
        /// The directory.
        dir: Ino,
        /// The name.
        name: NameBuf,
        /// Permissions.
        mode: NewMode,
    },
    /// Creates a regular file and opens it, regardless of its mode. If the name exists, opens that
    /// file as [`Op::Open`] does, unless `exclusive` ([`Exists`](OpError::Exists)). A
    /// [checked](Caller::checked) caller then first gets [`Stale`](OpError::Stale), so that its
    /// kernel checks the file. [`Reply::Created`].
    Create {
        /// The directory.
        dir: Ino,
        /// The name.
        name: NameBuf,
        /// Permissions.
        mode: NewMode,
        /// The open flags.
        how: OpenHow,
        /// Fail if the name exists.
        exclusive: bool,
    },
    /// Creates an unnamed regular file, as if in this directory, and opens it. Change.
    /// [`Reply::Created`]. It is deleted at close unless [`Op::Link`] has given it a name.
    Tmpfile {
        /// The directory.
        dir: Ino,
        /// Permissions.
        mode: NewMode,
    },
    /// Removes a non-directory entry ([`IsDirectory`](OpError::IsDirectory)). Change, sticky.
    /// Directory: mtime, ctime. Inode: ctime. An unlinked inode exists while any client has it
    /// open. [`Reply::Empty`].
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
    /// Moves an entry, replacing any entry with the new name. Change on both directories, and on a
    /// directory that gets another parent; sticky in both. Directories: mtime, ctime. Moved and
    /// replaced inode: ctime. A directory can replace only an empty directory
    /// ([`NotEmpty`](OpError::NotEmpty), [`NotDirectory`](OpError::NotDirectory)), and a
    /// non-directory only a non-directory ([`IsDirectory`](OpError::IsDirectory)). A directory
    /// cannot move below itself ([`Invalid`](OpError::Invalid)) or replace its ancestor
    /// ([`NotEmpty`](OpError::NotEmpty)). Does nothing if both names refer to the same inode. Into
    /// another project, which must have no limit, only the top directory of a project can move, or
    /// a non-directory whose own project has none ([`CrossDevice`](OpError::CrossDevice)).
    /// [`Reply::Empty`].
    Rename {
        /// The directory of the entry.
        dir: Ino,
        /// The entry's name.
        name: NameBuf,
        /// The target directory.
        to_dir: Ino,
        /// Its new name.
        to_name: NameBuf,
        /// The handling of an existing target.
        mode: RenameMode,
    },
    /// Adds a hard link to a non-directory ([`NotPermitted`](OpError::NotPermitted)). Change.
    /// Directory: mtime, ctime. Inode: ctime. [`NotFound`](OpError::NotFound) if it has lost its
    /// last link, [`Exists`](OpError::Exists), [`TooManyLinks`](OpError::TooManyLinks).
    /// [`CrossDevice`](OpError::CrossDevice) if the directory has another project and no name of
    /// the inode, and either project has a limit.
    /// [`Reply::Entry`].
    Link {
        /// The inode.
        ino: Ino,
        /// The directory of the new name.
        dir: Ino,
        /// The new name.
        name: NameBuf,
    },
    /// Opens a file after checking permission, and optionally truncates it as [`Op::Setattr`] does.
    /// [`Reply::Opened`].
    Open {
        /// The file.
        ino: Ino,
        /// The open flags.
        how: OpenHow,
    },
    /// Closes a handle of [`Op::Open`] or [`Op::Create`]. It first frees the file's speculative
    /// preallocation, and may wait for that. [`Reply::Empty`].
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
    /// Lists as many entries as fit into the buffer: see [`EntryWriter`]. "." and ".." are at
    /// positions 0 and 1; other entries keep the position that they got at creation. So a listing
    /// that resumes at [`ListEntry::next`] returns each name that exists throughout exactly once,
    /// despite concurrent creates, removes and renames. It omits entries created after it began (at
    /// position 0, or at opendir). [`Reply::Bytes`], with no bytes at the end.
    Readdir {
        /// The directory.
        ino: Ino,
        /// The handle.
        handle: Handle,
        /// Position to start at: 0, or [`ListEntry::next`].
        from: u64,
        /// Include attributes. Each entry that has them, but "." and "..", counts as a lookup.
        plus: bool,
        /// The attributes to leave out nevertheless. They still take up room in the reply.
        omit: Omit,
        /// The listing may have begun again in a cache, so it counts as beginning now.
        rewound: bool,
    },
    /// Closes a handle of [`Op::Opendir`]. [`Reply::Empty`].
    Releasedir {
        /// The directory.
        ino: Ino,
        /// The handle.
        handle: Handle,
    },
    /// Reads through [`Answer::Transfer`], up to the end of the file. [`Reply::Count`]. The whole
    /// read fails with [`Io`](OpError::Io) if a unit does not match its checksum.
    Read {
        /// The file.
        ino: Ino,
        /// The handle.
        handle: Handle,
        /// Offset in bytes.
        at: u64,
        /// The length in bytes, at most [`IO_BYTES_MAX`].
        len: u32,
    },
    /// As [`Op::Read`], into pages that the platform caches until they are
    /// [invalidated](crate::lock::client::pages). There is always a transfer, if only of a hole. A
    /// request that has had no transfer when an invalidation starts gets none until that ends.
    ReadPages {
        /// The file.
        ino: Ino,
        /// The handle.
        handle: Handle,
        /// Offset in bytes.
        at: u64,
        /// The length in bytes, at most [`IO_BYTES_MAX`].
        len: u32,
        /// The pages may be written through a mapping, which arrives later as [`WriteAt::Mapped`].
        stores: bool,
    },
    /// Writes data: the core reserves blocks, the platform fills them ([`Answer::Transfer`]), and
    /// the core marks them as written. mtime, ctime. Clears set-ID.
    /// [`FileTooBig`](OpError::FileTooBig). [`Reply::Count`].
    Write {
        /// The file.
        ino: Ino,
        /// The handle.
        handle: Handle,
        /// The position.
        at: WriteAt,
        /// The length in bytes, at most [`IO_BYTES_MAX`].
        len: u32,
        /// Clear set-ID.
        clear_setid: bool,
        /// Reply only when the write is durable, with the errors of [`Op::Fsync`].
        sync: Option<SyncScope>,
    },
    /// Reports that a descriptor of the open file was closed. [`Reply::Empty`], or the error of an
    /// earlier write that was acknowledged before it completed.
    Flush {
        /// The file.
        ino: Ino,
        /// The handle.
        handle: Handle,
    },
    /// Makes the inode durable: data, size and new links. [`Reply::Empty`]. If a device flush has
    /// failed and written data may be lost, each handle reports [`Io`](OpError::Io) once.
    Fsync {
        /// A file or directory.
        ino: Ino,
        /// The handle.
        handle: Handle,
        /// Timestamps need not become durable.
        data_only: bool,
    },
    /// Reserves or frees space. mtime, ctime. Clears set-ID.
    /// [`NotSupported`](OpError::NotSupported), [`FileTooBig`](OpError::FileTooBig).
    /// [`Reply::Empty`].
    Fallocate {
        /// The file.
        ino: Ino,
        /// The handle.
        handle: Handle,
        /// Offset in bytes.
        at: u64,
        /// The length in bytes, at least 1.
        len: u64,
        /// The operation.
        mode: FallocateMode,
    },
    /// Finds the next data or hole; EOF counts as a hole. [`Reply::Offset`];
    /// [`NoSuchAddress`](OpError::NoSuchAddress) if there is none, or if `at` is at or past EOF.
    Lseek {
        /// The file.
        ino: Ino,
        /// The handle.
        handle: Handle,
        /// Offset to search from.
        at: u64,
        /// Data or hole.
        whence: Whence,
    },
    /// Reads an extended attribute into the buffer. [`Reply::Bytes`], or [`Reply::Size`] without a
    /// buffer. [`NoData`](OpError::NoData); [`Range`](OpError::Range) if it does not fit. `user.`
    /// needs read permission. `trusted.` and hidden names need root, and appear absent to others.
    Getxattr {
        /// The inode.
        ino: Ino,
        /// The name.
        name: XattrNameBuf,
    },
    /// Sets an extended attribute to the buffer's contents. ctime. [`Reply::Empty`].
    /// [`Exists`](OpError::Exists) or [`NoData`](OpError::NoData) according to `mode`;
    /// [`TooBig`](OpError::TooBig). `user.` is only for files and directories, and needs write
    /// permission (on a sticky directory, ownership). `trusted.` and `security.` need root. The two
    /// ACLs in `system.` need ownership, and are kept in step with the mode bits;
    /// [`Invalid`](OpError::Invalid) for a malformed ACL, [`AccessDenied`](OpError::AccessDenied)
    /// for a default ACL on a non-directory. A [tagged](crate::format::tags) name needs
    /// `CAP_SYS_ADMIN`, and is [`Invalid`](OpError::Invalid) if it or its value breaks the rules.
    /// No protection flag applies to it, and a hidden one leaves ctime alone. Any other name is
    /// [`NotSupported`](OpError::NotSupported).
    Setxattr {
        /// The inode.
        ino: Ino,
        /// The name.
        name: XattrNameBuf,
        /// Whether it may or must exist.
        mode: XattrMode,
    },
    /// Lists the NUL-terminated names of the extended attributes visible to the caller into the
    /// buffer. [`Reply::Bytes`], or [`Reply::Size`] without a buffer; [`Range`](OpError::Range).
    Listxattr {
        /// The inode.
        ino: Ino,
    },
    /// Removes an extended attribute. As [`Op::Setxattr`]; [`NoData`](OpError::NoData). Any caller
    /// may remove file capabilities, because the kernel does that on behalf of a writer.
    Removexattr {
        /// The inode.
        ino: Ino,
        /// The name.
        name: XattrNameBuf,
    },
    /// Volume statistics, with the limits of the inode's project in place of the volume's size.
    /// [`Reply::Statfs`].
    Statfs {
        /// Any inode.
        ino: Ino,
    },
    /// Reads or administers quotas.
    Quota(quota::QuotaOp),
    /// Fills the buffer with one [page](tags::TagPage) of the answer to a query about tagged
    /// attributes. Needs `CAP_SYS_ADMIN` ([`NotPermitted`](OpError::NotPermitted)) and the feature
    /// `archive` ([`NotSupported`](OpError::NotSupported)). [`Reply::Bytes`];
    /// [`Range`](OpError::Range) for less than [`PAGE_BYTES_MIN`](tags::PAGE_BYTES_MIN).
    Tags {
        /// The query.
        query: tags::TagQuery,
        /// `None` for the first page; then the cursor in the page before.
        from: Option<tags::Cursor>,
    },
    /// An operation of an archive agent.
    Archive(archive::ArchiveOp),
    /// An operation on a file's checksums.
    Checksums(checksums::ChecksumOp),
    /// Shares the blocks of one file with another.
    Clone(clones::CloneOp),
    /// A read-only query by inode number, answered in the buffer: [`Reply::Bytes`].
    /// [`NotPermitted`](OpError::NotPermitted), [`Range`](OpError::Range).
    Query(query::Query),
}

impl Op {
    /// The directories whose entries the operation changes, if the kernel repeats its call after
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

    /// Whether the operation may modify the volume, so that a read-only mount refuses it.
    #[must_use]
    pub fn writes(&self) -> bool {
        match self {
            Op::Open { how, .. } => how.access.writes() || how.truncate,
            Op::Quota(op) => op.writes(),
            Op::Archive(op) => op.writes(),
            Op::Checksums(op) => op.writes(),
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
            | Op::Clone(_)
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
            | Op::Statfs { .. }
            | Op::Tags { .. }
            | Op::Query(_) => false,
        }
    }
}

#[cfg(test)]
mod tests;
