//! The operations of an archive agent, and the records in their buffers.
//!
//! ```text
//!                Seal                Release
//!   unsealed ----------> sealed ----------------> sealed, with offline blocks
//!            <----------        <----------------
//!         a change of data        Stage, Punch
//! ```
//!
//! # Invariants
//!
//! * A version that [`ArchiveOp::Seal`] has answered names one content of its file, whatever
//!   crashes. A change of a sealed file's data first unseals it and raises its version, durably.
//! * A file with offline blocks is sealed, or is being truncated to size 0.
//! * Seal, release, stage and punch leave the file's size, times, version and `data_seq`. They are
//!   allowed on immutable and append-only files, except for the punch.
//!
//! # Requests that meet offline data
//!
//! They end with [`OpError::Offline`], without effect and before any transfer, and hold nothing
//! afterwards. The platform submits them again later. A serverless mount answers
//! [`OpError::NoData`] instead.
//!
//! | request | needs online |
//! |---|---|
//! | `Read`, `ReadPages` | its range |
//! | `ReadPages` with `stores` | the whole file |
//! | `Open` for writing, unless it truncates or is `nonblocking` | the whole file |
//! | `Write`, `Fallocate`, `Setattr` to a new size other than 0 | the whole file |
//!
//! [`OpError::Offline`]: super::OpError::Offline
//! [`OpError::NoData`]: super::OpError::NoData

use super::Handle;
use crate::format::Ino;
use crate::format::item::Time;
use crate::format::key::FileBlock;
use zerocopy::little_endian::{I64, U32, U64};

pub use crate::format::wire::message::WaitKind;

/// The highest version that [`ArchiveOp::Restore`] sets. It leaves room for every later change.
pub const VERSION_MAX: u64 = i64::MAX as u64;

/// The mode of an agent's own files: `rw-------` with the sticky bit, which Linux ignores on files.
/// A regular file that a caller with `CAP_SYS_ADMIN` creates with it in the root directory gets
/// root as its user and group, and no project. No quota limits those.
pub const AGENT_FILE_MODE: u16 = 0o1600;

/// In [`InodeStatRecord::flags`]: the file is sealed. The seal may not be durable yet.
pub const STAT_SEALED: u32 = 1;
/// In [`InodeStatRecord::flags`]: the inode is immutable.
pub const STAT_IMMUTABLE: u32 = 2;
/// In [`InodeStatRecord::flags`]: the inode is append-only.
pub const STAT_APPEND_ONLY: u32 = 4;

/// In [`FileExtentRecord::flags`]: the data is only in an archive.
pub const EXTENT_OFFLINE: u32 = 1;
/// In [`FileExtentRecord::flags`]: the device blocks are reserved, and hold no data.
pub const EXTENT_UNWRITTEN: u32 = 2;

crate::record! {
    /// A point in time.
    pub struct StatTimeRecord [16] {
        /// Seconds since the Unix epoch.
        sec: I64,
        /// Nanoseconds to add, below 10^9.
        nsec: U64,
    }

    /// All attributes of an inode, read at one time.
    pub struct InodeStatRecord [152] {
        /// The inode.
        ino: U64,
        /// Size in bytes.
        size: U64,
        /// The transaction that last changed it.
        meta_seq: U64,
        /// The transaction that last changed its data.
        data_seq: U64,
        /// The version of its data.
        data_version: U64,
        /// Blocks stored on the device.
        online_blocks: U64,
        /// Blocks stored only in an archive.
        offline_blocks: U64,
        /// Type and permissions, as in `st_mode`.
        mode: U32,
        /// Link count.
        nlink: U32,
        /// Owner.
        uid: U32,
        /// Group.
        gid: U32,
        /// Project; 0 for none.
        project: U32,
        /// Device number, for a device file.
        rdev: U32,
        /// [`STAT_SEALED`], [`STAT_IMMUTABLE`] and [`STAT_APPEND_ONLY`].
        flags: U32,
        /// Zero.
        reserved: U32,
        /// Access time.
        atime: StatTimeRecord,
        /// Modification time.
        mtime: StatTimeRecord,
        /// Change time.
        ctime: StatTimeRecord,
        /// Creation time.
        crtime: StatTimeRecord,
    }

    /// An extent in a listing.
    pub struct FileExtentRecord [32] {
        /// Its first file block.
        first: U64,
        /// Its length in blocks, at least 1.
        blocks: U64,
        /// Its first device block; 0 if it has none.
        blkno: U64,
        /// [`EXTENT_OFFLINE`] and [`EXTENT_UNWRITTEN`]. Online data has neither.
        flags: U32,
        /// Zero.
        reserved: U32,
    }
}

impl From<Time> for StatTimeRecord {
    fn from(time: Time) -> StatTimeRecord {
        StatTimeRecord { sec: time.sec.into(), nsec: u64::from(time.nsec).into() }
    }
}

/// The offline data that a request needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Awaited {
    /// The file.
    pub ino: Ino,
    /// The first offline block that it needs.
    pub block: FileBlock,
    /// Its purpose.
    pub kind: WaitKind,
}

/// Whole blocks of a file, in bytes. The range is cut at the file's size. It must begin at a block
/// boundary, and end at one or at the size ([`Invalid`](super::OpError::Invalid)).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ByteRange {
    /// Its offset.
    pub at: u64,
    /// Its length.
    pub len: u64,
}

impl ByteRange {
    /// The whole file.
    pub const ALL: ByteRange = ByteRange { at: 0, len: u64::MAX };
}

/// The attributes that [`ArchiveOp::Restore`] sets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Restored {
    /// Size in bytes.
    pub size: u64,
    /// The version of the data: at most [`VERSION_MAX`], and above the file's present one. It may
    /// equal that if the size is 0. A new file has version 0.
    pub version: u64,
    /// The data is offline. Otherwise the file is one hole.
    pub offline: bool,
    /// Modification time. `None` leaves it.
    pub mtime: Option<Time>,
    /// Change time. `None` means now.
    pub ctime: Option<Time>,
    /// Creation time. `None` leaves it.
    pub crtime: Option<Time>,
}

/// An operation of an archive agent. It names files by number, and needs no lookup of them.
///
/// [`Stat`](Self::Stat) and [`Extents`](Self::Extents) work on every volume and for every caller,
/// so the platform must not let other users than root choose their inode number. The others are for
/// root only (`NotPermitted`), on a volume with the feature `archive` (`NotSupported`), and for
/// regular files (`IsDirectory`, `Invalid`). `Stale` means that the file is gone, or that it is not
/// sealed with `version`.
///
/// Release, stage, punch and move proceed a few extents at a time, and answer with the number of
/// blocks that they have changed, as [`Reply::Offset`](super::Reply::Offset). A failure or a crash
/// may leave a part done, and repeating the operation does the rest. Only a seal is durable when it
/// is answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ArchiveOp {
    /// An [`InodeStatRecord`] in the buffer: [`Reply::Bytes`](super::Reply::Bytes). `Range` if it
    /// does not fit.
    Stat {
        /// The inode, of any type.
        ino: Ino,
    },
    /// A [`FileExtentRecord`] in the buffer for each extent that ends at `from` or later, in order:
    /// [`Reply::Bytes`](super::Reply::Bytes). It may list fewer than fit, and lists none only at
    /// the end. `Range` if none fits.
    Extents {
        /// The file.
        ino: Ino,
        /// The first block of interest.
        from: FileBlock,
    },
    /// Seals a file. Answers with its version, as [`Reply::Offset`](super::Reply::Offset), when the
    /// seal and the data are durable. What is read from then on is the content of that version, if
    /// the file still has the version afterwards. A copy of a file with offline blocks must also
    /// have the file's size.
    Seal {
        /// The file.
        ino: Ino,
    },
    /// Frees the blocks that hold data in a range, and marks them as offline. Holes and unwritten
    /// blocks stay. `Busy` if the file is open on this mount.
    Release {
        /// The file.
        ino: Ino,
        /// The range.
        range: ByteRange,
        /// The version that the archive holds.
        version: u64,
    },
    /// The same, but `Busy` if a snapshot may hold any of the blocks. This is for agents that know
    /// no snapshots: they would see no space return, and go on to release every file.
    ReleaseUnheld {
        /// The file.
        ino: Ino,
        /// The range.
        range: ByteRange,
        /// The version that the archive holds.
        version: u64,
    },
    /// Syncs `source`, then moves its blocks to wherever the range is offline. The rest of the
    /// range and of the source stays, so a stage that comes second does nothing. The source gets
    /// holes and a new version. `Io` if a write of it may have failed, and no fsync has said so.
    /// `Invalid` if the source is the target, is too short, has offline blocks, or lacks data for
    /// an offline block. No quota refuses it.
    Stage {
        /// The file that holds the data, usually one without a name.
        source: Ino,
        /// A handle of `source`.
        handle: Handle,
        /// The offset in `source` of the range's first byte, at a block boundary.
        from: u64,
        /// The target.
        ino: Ino,
        /// The range of the target.
        range: ByteRange,
        /// The version of the data.
        version: u64,
    },
    /// Turns the offline blocks in a range into holes: the archive says that they are zeros.
    Punch {
        /// The file.
        ino: Ino,
        /// The range.
        range: ByteRange,
        /// The version that has these holes.
        version: u64,
    },
    /// Gives an empty file a size, a version and times, and seals it:
    /// [`Reply::Empty`](super::Reply::Empty). On a file that is sealed with this size and version
    /// it sets only the times. Otherwise `Invalid` if the file has a size or blocks, or for a bad
    /// version or time; `FileTooBig`. No quota refuses it.
    Restore {
        /// The file.
        ino: Ino,
        /// Its attributes.
        to: Restored,
    },
    /// Moves the blocks that hold data in a range of `source` into a hole of another file, which
    /// grows to hold the range. The source keeps its size. Both get a new version, mtime and ctime.
    /// `Invalid` if the files are the same, or if the target has data where the source has;
    /// `NoData` if either has offline blocks; `FileTooBig`. A range that ends inside a block must
    /// end at or past the target's size (`Invalid`). No quota refuses it.
    Move {
        /// The file that loses the blocks.
        source: Ino,
        /// The range of `source`.
        range: ByteRange,
        /// The target.
        ino: Ino,
        /// The offset in the target, at a block boundary.
        to: u64,
    },
}

impl ArchiveOp {
    /// The file that it reads or changes; of two, the target.
    #[must_use]
    pub fn ino(&self) -> Ino {
        match *self {
            ArchiveOp::Stat { ino }
            | ArchiveOp::Extents { ino, .. }
            | ArchiveOp::Seal { ino }
            | ArchiveOp::Release { ino, .. }
            | ArchiveOp::ReleaseUnheld { ino, .. }
            | ArchiveOp::Stage { ino, .. }
            | ArchiveOp::Punch { ino, .. }
            | ArchiveOp::Restore { ino, .. }
            | ArchiveOp::Move { ino, .. } => ino,
        }
    }

    /// Whether the operation may modify the volume.
    #[must_use]
    pub fn writes(&self) -> bool {
        !matches!(self, ArchiveOp::Stat { .. } | ArchiveOp::Extents { .. })
    }

    /// The files whose content or stat(2) attributes it may change, even if it fails. The platform
    /// must drop what its own kernel caches of them.
    #[must_use]
    pub fn changed_files(&self) -> [Option<Ino>; 2] {
        match *self {
            ArchiveOp::Stat { .. }
            | ArchiveOp::Extents { .. }
            | ArchiveOp::Seal { .. }
            | ArchiveOp::Release { .. }
            | ArchiveOp::ReleaseUnheld { .. } => [None; 2],
            ArchiveOp::Stage { source: ino, .. }
            | ArchiveOp::Punch { ino, .. }
            | ArchiveOp::Restore { ino, .. } => [Some(ino), None],
            ArchiveOp::Move { source, ino, .. } => [Some(source), Some(ino)],
        }
    }
}
