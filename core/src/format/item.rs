//! Item values.
//!
//! | item | value |
//! |---|---|
//! | inode | [`InodeRecord`]; in version 2, then the project |
//! | directory entry (by name, by position, back reference) | [`DirentRecord`], then the name |
//! | xattr part 0 | [`XattrRecord`], then the name, then the start of the value |
//! | xattr part 1.. | the rest of the value |
//! | symlink part | the target's bytes, without a terminating NUL |
//! | file extent | [`ExtentRecord`] |
//! | checksums | see [`checksums`](super::checksums) |
//! | index entries, orphan | nothing |
//! | quota items | see [`quota`](super::quota) |
//!
//! # Invariants
//!
//! * No value is longer than [`VALUE_BYTES_MAX`]. In a multi-part value every part but the last has
//!   exactly that size, and the last is not empty.
//! * The non-record types of this module hold only validated data. Whatever `parse` accepts, `emit`
//!   reproduces byte for byte.
//!
//! Consistency between items (totals, counts, the three copies of a directory entry) is checked by
//! the code that reads several of them.

use super::checksums::{ChecksumState, REMOVALS_MAX, Unit};
use super::key::{FIRST_POS, FileBlock, ItemKey, LAST_POS, SYMLINK_PARTS_MAX};
use super::snapshots::Era;
use super::{BlockNo, Ino, Seq};
use crate::error::Corruption;
use crate::record;
use zerocopy::little_endian::{I64, U16, U32, U64};
use zerocopy::{FromBytes, IntoBytes};

/// Maximum length of an item value, in bytes.
pub const VALUE_BYTES_MAX: usize = 512;

/// A buffer for one value.
pub type ValueBuf = [u8; VALUE_BYTES_MAX];

/// Maximum name length of a directory entry or an extended attribute, in bytes.
pub const NAME_BYTES_MAX: usize = 255;

/// Maximum length of a symlink target, in bytes.
pub const SYMLINK_BYTES_MAX: u64 = 4095;

/// Maximum length of an extended attribute's value, in bytes.
pub const XATTR_BYTES_MAX: usize = 65536;

/// The extended attribute of a disk image to which a guest has written through an export.
pub const EXPORT_MARK: &[u8] = b"trusted.outrider.export";

/// Maximum file size, in bytes.
pub const FILE_BYTES_MAX: u64 = i64::MAX as u64;

/// Maximum link count of an inode.
pub const LINKS_MAX: u32 = i32::MAX as u32;

/// [`InodeRecord::version`] of an inode without a project.
pub const INODE_VERSION: u16 = 1;

/// [`InodeRecord::version`] of an inode with a project.
pub const INODE_VERSION_PROJECT: u16 = 2;

/// [`InodeRecord::version`] of an inode that is charged for metadata.
pub const INODE_VERSION_METADATA: u16 = 3;

/// Maximum length of an inode's value, in bytes.
pub const INODE_BYTES_MAX: usize = size_of::<InodeRecord>() + 2 * size_of::<u32>();

/// The value of an inode item.
pub type InodeValue = heapless::Vec<u8, INODE_BYTES_MAX>;

record! {
    /// A point in time.
    pub struct TimeRecord [12] {
        /// Seconds since the Unix epoch, without leap seconds. May be negative.
        sec: I64,
        /// Nanoseconds to add, below 10^9.
        nsec: U32,
    }

    /// An inode.
    pub struct InodeRecord [144] {
        /// 1 for the layout below. 2, on volumes with bit 7 of `incompat`: a project follows, which
        /// has 4 bytes and is not 0. 3, with bit 17: a project or 0 follows, and then the charged
        /// sectors of metadata, which have 4 bytes and are not 0.
        version: U16,
        /// On volumes with bit 16 of `incompat`: the syncs that removals of the file's checksums
        /// have needed, at most 8. Otherwise 0.
        checksum_removals: u8,
        /// On such volumes, 12 or 16 if a checksum of the file covers 4 or 64 KiB. A directory
        /// passes it on. Otherwise 0.
        checksum_unit: u8,
        /// Bit 0: a truncation to `size` is in progress, and extents past it remain to be removed.
        /// Bit 1: the space reserved past EOF, or all of an exported image, was explicitly
        /// preallocated. On volumes with bit 0 of `incompat`, bit 2: immutable; bit 3: append-only.
        /// On volumes with bit 9, bit 4: the file is sealed. On volumes with bit 7, bit 5: the
        /// inode is counted in the usage of its accounts. On volumes with bit 16, bit 6: the file's
        /// checksums are on; bit 7: the file or directory is excluded from checksums. On volumes
        /// with bit 14, bit 8: fallocate(2) has reserved space for the file since it was last
        /// truncated to size 0.
        flags: U32,
        /// Size of a file or symlink target in bytes. For a directory, the total length of its
        /// entries' names.
        size: U64,
        /// Transaction that last changed the inode. There is an index entry for it.
        meta_seq: U64,
        /// Transaction that last changed the file's data. Regular files have an index entry for it.
        data_seq: U64,
        /// Increases whenever the file's data changes, but not when it is restored from an archive.
        data_version: U64,
        /// Blocks that hold data.
        online_blocks: U64,
        /// Blocks whose data is only in an archive.
        offline_blocks: U64,
        /// Position of the directory's next entry. Starts at 2 and is never reused. 0 for
        /// non-directories.
        next_readdir_pos: U64,
        /// ID of the next extended attribute. Never reused.
        next_xattr_id: U64,
        /// Link count. For a directory, 2 plus the number of subdirectories.
        nlink: U32,
        /// Owner.
        uid: U32,
        /// Group.
        gid: U32,
        /// Type and permissions in the POSIX encoding: `S_IFMT` and the low 12 bits.
        mode: U32,
        /// Device number: minor in bits 0-7 and 20-31, major in bits 8-19. 0 for other file types.
        rdev: U32,
        /// On volumes with bit 0 or 7 of `incompat`: a lower bound on the number of reserved,
        /// unwritten blocks. Maintained from an explicit preallocation until none of it is left;
        /// otherwise 0.
        unwritten_blocks: U32,
        /// Time of last access.
        atime: TimeRecord,
        /// Time of last inode change.
        ctime: TimeRecord,
        /// Time of last data modification.
        mtime: TimeRecord,
        /// Creation time.
        crtime: TimeRecord,
    }

    /// A directory entry. The name follows and extends to the end of the value.
    pub struct DirentRecord [25] {
        /// The inode that the entry refers to.
        ino: U64,
        /// Hash of the name, see [`name_hash`](super::key::name_hash).
        hash: U64,
        /// Position in the directory, from 2.
        pos: U64,
        /// Type of the inode: a [`FileKind`].
        kind: u8,
    }

    /// The header of an extended attribute. The name follows, then the value, which continues
    /// through the remaining parts.
    pub struct XattrRecord [3] {
        /// Name length in bytes, at least 1.
        name_len: u8,
        /// Value length in bytes. On volumes with bit 0 of `incompat`, 0 in a full-size part means
        /// 65536.
        value_len: U16,
    }

    /// A file extent. Its last file block is stored in the key.
    pub struct ExtentRecord [17] {
        /// First device block; 0 if the extent has no device blocks.
        map: U64,
        /// Length in blocks, at least 1.
        len: U64,
        /// Bit 0, OFFLINE: the data is only in an archive. Bit 1, UNWRITTEN: the device blocks are
        /// reserved and read as zeros. An extent has device blocks, is OFFLINE, or both. With both
        /// it is also UNWRITTEN: the blocks are reserved for restoring the data from the archive.
        /// On volumes with bit 14 of `incompat`, bit 2, CLONED, excludes both: other extents may
        /// map the same blocks. With bit 15, the birth of a written extent follows in 3 bytes,
        /// unless it is 0.
        flags: u8,
    }
}

/// Inodes don't need a generation: their numbers are never reused.
const INODE_TRUNCATING: u32 = 1;
const INODE_PREALLOCATED: u32 = 2;
const INODE_IMMUTABLE: u32 = 4;
const INODE_APPEND_ONLY: u32 = 8;
const INODE_SEALED: u32 = 16;
const INODE_COUNTED: u32 = 32;
const INODE_CHECKSUMS: u32 = 64;
const INODE_NO_CHECKSUMS: u32 = 128;
const INODE_ALLOCATED: u32 = 256;
const INODE_FLAGS: u32 = INODE_TRUNCATING
    | INODE_PREALLOCATED
    | INODE_IMMUTABLE
    | INODE_APPEND_ONLY
    | INODE_SEALED
    | INODE_COUNTED
    | INODE_CHECKSUMS
    | INODE_NO_CHECKSUMS
    | INODE_ALLOCATED;

const EXTENT_OFFLINE: u8 = 1;
const EXTENT_UNWRITTEN: u8 = 2;
const EXTENT_CLONED: u8 = 4;

/// Type of an inode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum FileKind {
    /// A named pipe.
    Fifo = 0,
    /// A character device.
    CharDevice = 1,
    /// A directory.
    Directory = 2,
    /// A block device.
    BlockDevice = 3,
    /// A regular file.
    Regular = 4,
    /// A symbolic link.
    Symlink = 5,
    /// A socket.
    Socket = 6,
}

impl FileKind {
    /// The mask of a mode's type bits.
    pub const MODE_MASK: u32 = 0o170_000;

    /// Decodes the type number stored in a directory entry.
    #[must_use]
    pub const fn parse(number: u8) -> Option<FileKind> {
        match number {
            0 => Some(FileKind::Fifo),
            1 => Some(FileKind::CharDevice),
            2 => Some(FileKind::Directory),
            3 => Some(FileKind::BlockDevice),
            4 => Some(FileKind::Regular),
            5 => Some(FileKind::Symlink),
            6 => Some(FileKind::Socket),
            _ => None,
        }
    }

    /// Decodes the type bits of a mode.
    #[must_use]
    pub const fn of_mode(mode: u32) -> Option<FileKind> {
        match mode & FileKind::MODE_MASK {
            0o010_000 => Some(FileKind::Fifo),
            0o020_000 => Some(FileKind::CharDevice),
            0o040_000 => Some(FileKind::Directory),
            0o060_000 => Some(FileKind::BlockDevice),
            0o100_000 => Some(FileKind::Regular),
            0o120_000 => Some(FileKind::Symlink),
            0o140_000 => Some(FileKind::Socket),
            _ => None,
        }
    }

    /// The type bits of a mode.
    #[must_use]
    pub const fn mode(self) -> u32 {
        match self {
            FileKind::Fifo => 0o010_000,
            FileKind::CharDevice => 0o020_000,
            FileKind::Directory => 0o040_000,
            FileKind::BlockDevice => 0o060_000,
            FileKind::Regular => 0o100_000,
            FileKind::Symlink => 0o120_000,
            FileKind::Socket => 0o140_000,
        }
    }

    const fn is_device(self) -> bool {
        matches!(self, FileKind::CharDevice | FileKind::BlockDevice)
    }
}

/// A point in time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Time {
    /// Seconds since the Unix epoch.
    pub sec: i64,
    /// Nanoseconds to add, below 10^9.
    pub nsec: u32,
}

impl Time {
    fn parse(record: &TimeRecord) -> Result<Time, Corruption> {
        let time = Time { sec: record.sec.get(), nsec: record.nsec.get() };
        if time.nsec < 1_000_000_000 { Ok(time) } else { Err(Corruption::Value) }
    }

    fn emit(self) -> TimeRecord {
        TimeRecord { sec: self.sec.into(), nsec: self.nsec.into() }
    }
}

/// The chattr(1) flags of a file or directory. They also bind root.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Protection {
    /// The inode cannot be modified.
    pub immutable: bool,
    /// A file can only be appended to; a directory can only gain entries.
    pub append_only: bool,
}

impl Protection {
    /// No flags set.
    pub const NONE: Protection = Protection { immutable: false, append_only: false };
}

/// An inode. The fields are those of [`InodeRecord`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Inode {
    /// Type; the type bits of `mode` in the record.
    pub kind: FileKind,
    /// The low 12 bits of `mode`: permissions, setuid, setgid, sticky.
    pub permissions: u16,
    /// A truncation is in progress.
    pub truncating: bool,
    /// The space reserved past EOF, or all of a file with an [`EXPORT_MARK`], was explicitly
    /// preallocated.
    pub preallocated: bool,
    /// fallocate(2) has reserved space for it, so a copy does not share its blocks.
    pub allocated: bool,
    /// The immutable and append-only flags.
    pub protection: Protection,
    /// The file's data does not change on the device while this is durably set.
    pub sealed: bool,
    /// It is counted in the usage of its accounts.
    pub counted: bool,
    /// Whether and how its data has checksums.
    pub checksums: ChecksumState,
    /// Project; 0 for none.
    pub project: u32,
    /// The charge for its extended attributes and further links, in units of 512 bytes.
    pub metadata_sectors: u32,
    /// Size in bytes.
    pub size: u64,
    /// Transaction that last changed the inode.
    pub meta_seq: Seq,
    /// Transaction that last changed the data.
    pub data_seq: Seq,
    /// Version of the data.
    pub data_version: u64,
    /// Blocks that hold data.
    pub online_blocks: u64,
    /// Blocks whose data is only in an archive.
    pub offline_blocks: u64,
    /// Blocks that were explicitly preallocated and not yet written.
    pub unwritten_blocks: u32,
    /// Position of the next entry, in a directory.
    pub next_readdir_pos: u64,
    /// ID of the next extended attribute.
    pub next_xattr_id: u64,
    /// Link count.
    pub nlink: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Device number.
    pub rdev: u32,
    /// Time of last access.
    pub atime: Time,
    /// Time of last inode change.
    pub ctime: Time,
    /// Time of last data modification.
    pub mtime: Time,
    /// Creation time.
    pub crtime: Time,
}

impl Inode {
    /// An empty inode with one link, which belongs to root and has mode 0700.
    #[must_use]
    pub fn empty(kind: FileKind, now: Time) -> Inode {
        Inode {
            kind,
            permissions: 0o700,
            truncating: false,
            preallocated: false,
            allocated: false,
            protection: Protection::NONE,
            sealed: false,
            counted: false,
            checksums: ChecksumState::default(),
            project: 0,
            metadata_sectors: 0,
            size: 0,
            meta_seq: Seq(0),
            data_seq: Seq(0),
            data_version: 0,
            online_blocks: 0,
            offline_blocks: 0,
            unwritten_blocks: 0,
            next_readdir_pos: if kind == FileKind::Directory { FIRST_POS } else { 0 },
            next_xattr_id: 0,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            atime: now,
            ctime: now,
            mtime: now,
            crtime: now,
        }
    }

    /// Parses the value of an inode item.
    pub fn parse(value: &[u8]) -> Result<Inode, Corruption> {
        let (record, rest) = InodeRecord::ref_from_prefix(value).map_err(|_| Corruption::Bounds)?;
        let added = <[U32]>::ref_from_bytes(rest).map_err(|_| Corruption::Bounds)?;
        let (project, metadata_sectors) = match (record.version.get(), added) {
            (INODE_VERSION_METADATA, [project, sectors]) => (project.get(), sectors.get()),
            (INODE_VERSION_PROJECT, [project]) => (project.get(), 0),
            (_, []) => (0, 0),
            (_, _) => return Err(Corruption::Bounds),
        };
        if record.flags.get() & !INODE_FLAGS != 0 {
            return Err(Corruption::Value);
        }
        let mode = record.mode.get();
        let kind = FileKind::of_mode(mode).ok_or(Corruption::Value)?;
        let inode = Inode {
            kind,
            permissions: u16::try_from(mode & !FileKind::MODE_MASK)
                .map_err(|_| Corruption::Value)?,
            truncating: record.flags.get() & INODE_TRUNCATING != 0,
            preallocated: record.flags.get() & INODE_PREALLOCATED != 0,
            allocated: record.flags.get() & INODE_ALLOCATED != 0,
            protection: Protection {
                immutable: record.flags.get() & INODE_IMMUTABLE != 0,
                append_only: record.flags.get() & INODE_APPEND_ONLY != 0,
            },
            sealed: record.flags.get() & INODE_SEALED != 0,
            counted: record.flags.get() & INODE_COUNTED != 0,
            checksums: ChecksumState {
                is_on: record.flags.get() & INODE_CHECKSUMS != 0,
                is_excluded: record.flags.get() & INODE_NO_CHECKSUMS != 0,
                removals: record.checksum_removals,
                unit: Unit::parse(record.checksum_unit)?,
            },
            project,
            metadata_sectors,
            size: record.size.get(),
            meta_seq: record.meta_seq.into(),
            data_seq: record.data_seq.into(),
            data_version: record.data_version.get(),
            online_blocks: record.online_blocks.get(),
            offline_blocks: record.offline_blocks.get(),
            unwritten_blocks: record.unwritten_blocks.get(),
            next_readdir_pos: record.next_readdir_pos.get(),
            next_xattr_id: record.next_xattr_id.get(),
            nlink: record.nlink.get(),
            uid: record.uid.get(),
            gid: record.gid.get(),
            rdev: record.rdev.get(),
            atime: Time::parse(&record.atime)?,
            ctime: Time::parse(&record.ctime)?,
            mtime: Time::parse(&record.mtime)?,
            crtime: Time::parse(&record.crtime)?,
        };
        if inode.is_sane() && inode.version() == record.version.get() {
            Ok(inode)
        } else {
            Err(Corruption::Value)
        }
    }

    /// Whether the fields are in range and consistent with the file type.
    fn is_sane(&self) -> bool {
        let sizes = match self.kind {
            FileKind::Symlink => 1..=SYMLINK_BYTES_MAX,
            FileKind::Fifo
            | FileKind::CharDevice
            | FileKind::Directory
            | FileKind::BlockDevice
            | FileKind::Regular
            | FileKind::Socket => 0..=FILE_BYTES_MAX,
        };
        let positions = match self.kind {
            FileKind::Directory => FIRST_POS..=LAST_POS + 1,
            FileKind::Fifo
            | FileKind::CharDevice
            | FileKind::BlockDevice
            | FileKind::Regular
            | FileKind::Symlink
            | FileKind::Socket => 0..=0,
        };
        let blocks_max = match self.kind {
            FileKind::Regular => FileBlock::MAX.0 + 1,
            FileKind::Fifo
            | FileKind::CharDevice
            | FileKind::Directory
            | FileKind::BlockDevice
            | FileKind::Symlink
            | FileKind::Socket => 0,
        };
        sizes.contains(&self.size)
            && positions.contains(&self.next_readdir_pos)
            && self.online_blocks <= blocks_max
            && self.offline_blocks <= blocks_max
            && u64::from(self.unwritten_blocks) <= blocks_max
            && self.nlink <= LINKS_MAX
            && self.has_sane_checksums()
            && (!(self.sealed || self.allocated) || self.kind == FileKind::Regular)
            && (self.rdev == 0 || self.kind.is_device())
    }

    /// Whether the fields for checksums fit each other and the file type.
    fn has_sane_checksums(&self) -> bool {
        let state = self.checksums;
        match self.kind {
            FileKind::Regular if state.is_on => {
                state.unit.is_some() && !state.is_excluded && state.removals < REMOVALS_MAX
            }
            FileKind::Regular => state.removals <= REMOVALS_MAX,
            FileKind::Directory => !state.is_on && state.removals == 0,
            FileKind::Fifo
            | FileKind::CharDevice
            | FileKind::BlockDevice
            | FileKind::Symlink
            | FileKind::Socket => state == ChecksumState::default(),
        }
    }

    /// Encodes the inode as an item value.
    #[must_use]
    pub fn emit(&self) -> InodeValue {
        // Each version adds one field.
        let added = [self.project, self.metadata_sectors].map(U32::new);
        let added = &added[..usize::from(self.version() - INODE_VERSION)];
        let mut value = InodeValue::new();
        for part in [self.record().as_bytes(), added.as_bytes()] {
            value.extend_from_slice(part).expect("the value has room for both parts");
        }
        value
    }

    /// The lowest version that has all its fields.
    fn version(&self) -> u16 {
        match (self.project, self.metadata_sectors) {
            (0, 0) => INODE_VERSION,
            (_, 0) => INODE_VERSION_PROJECT,
            (_, _) => INODE_VERSION_METADATA,
        }
    }

    /// The part of the value that every version has.
    fn record(&self) -> InodeRecord {
        let flag = |set: bool, flag: u32| if set { flag } else { 0 };
        let flags = flag(self.truncating, INODE_TRUNCATING)
            | flag(self.preallocated, INODE_PREALLOCATED)
            | flag(self.protection.immutable, INODE_IMMUTABLE)
            | flag(self.protection.append_only, INODE_APPEND_ONLY)
            | flag(self.allocated, INODE_ALLOCATED)
            | flag(self.sealed, INODE_SEALED)
            | flag(self.counted, INODE_COUNTED)
            | flag(self.checksums.is_on, INODE_CHECKSUMS)
            | flag(self.checksums.is_excluded, INODE_NO_CHECKSUMS);
        InodeRecord {
            version: self.version().into(),
            checksum_removals: self.checksums.removals,
            checksum_unit: self.checksums.unit.map_or(0, |unit| unit as u8),
            flags: flags.into(),
            size: self.size.into(),
            meta_seq: self.meta_seq.into(),
            data_seq: self.data_seq.into(),
            data_version: self.data_version.into(),
            online_blocks: self.online_blocks.into(),
            offline_blocks: self.offline_blocks.into(),
            next_readdir_pos: self.next_readdir_pos.into(),
            next_xattr_id: self.next_xattr_id.into(),
            nlink: self.nlink.into(),
            uid: self.uid.into(),
            gid: self.gid.into(),
            mode: self.mode().into(),
            rdev: self.rdev.into(),
            unwritten_blocks: self.unwritten_blocks.into(),
            atime: self.atime.emit(),
            ctime: self.ctime.emit(),
            mtime: self.mtime.emit(),
            crtime: self.crtime.emit(),
        }
    }

    /// The blocks that quotas count. Less than a block of metadata is free.
    #[must_use]
    pub fn charged_blocks(&self) -> u64 {
        self.blocks() + u64::from(self.metadata_sectors) / (super::BLOCK_BYTES as u64 / 512)
    }

    /// The blocks that `st_blocks` shows.
    #[must_use]
    pub fn blocks(&self) -> u64 {
        self.online_blocks + self.offline_blocks + u64::from(self.unwritten_blocks)
    }

    /// Whether some of the file's content is only in an archive. The offline blocks of a file that
    /// is being truncated to size 0 are not content.
    #[must_use]
    pub fn is_offline(&self) -> bool {
        self.offline_blocks > 0 && self.size > 0
    }

    /// Type and permissions in the POSIX `st_mode` encoding.
    #[must_use]
    pub fn mode(&self) -> u32 {
        self.kind.mode() | u32::from(self.permissions)
    }
}

/// Name of a directory entry: 1 to 255 bytes, none of them NUL or `/`, and not `.` or `..`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Name<'a>(&'a [u8]);

/// The reason why a name is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NameError {
    /// Empty.
    Empty,
    /// Longer than [`NAME_BYTES_MAX`].
    TooLong,
    /// Contains NUL or, for a directory entry, contains `/` or is one of the implicit entries `.`
    /// and `..`.
    Forbidden,
}

impl From<NameError> for Corruption {
    fn from(error: NameError) -> Corruption {
        match error {
            NameError::Empty | NameError::TooLong => Corruption::Bounds,
            NameError::Forbidden => Corruption::Value,
        }
    }
}

impl<'a> Name<'a> {
    /// Validates a name.
    pub fn parse(bytes: &'a [u8]) -> Result<Name<'a>, NameError> {
        if bytes.contains(&b'/') || bytes == b"." || bytes == b".." {
            return Err(NameError::Forbidden);
        }
        Ok(Name(XattrName::parse(bytes)?.0))
    }

    /// The bytes of the name.
    #[must_use]
    pub fn bytes(&self) -> &'a [u8] {
        self.0
    }
}

/// Name of an extended attribute, with its prefix: 1 to 255 bytes, none of them NUL.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct XattrName<'a>(&'a [u8]);

impl<'a> XattrName<'a> {
    /// Validates a name.
    pub fn parse(bytes: &'a [u8]) -> Result<XattrName<'a>, NameError> {
        if bytes.is_empty() {
            return Err(NameError::Empty);
        }
        if bytes.len() > NAME_BYTES_MAX {
            return Err(NameError::TooLong);
        }
        if bytes.contains(&0) {
            return Err(NameError::Forbidden);
        }
        Ok(XattrName(bytes))
    }

    /// The bytes of the name.
    #[must_use]
    pub fn bytes(&self) -> &'a [u8] {
        self.0
    }
}

/// A directory entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Dirent<'a> {
    /// The inode that the entry refers to.
    pub ino: Ino,
    /// Hash of the name.
    pub hash: u64,
    /// Position in the directory.
    pub pos: u64,
    /// Type of the inode.
    pub kind: FileKind,
    /// The name.
    pub name: Name<'a>,
}

impl<'a> Dirent<'a> {
    /// Parses the value of any of an entry's three items.
    pub fn parse(value: &'a [u8]) -> Result<Dirent<'a>, Corruption> {
        let (record, name) =
            DirentRecord::ref_from_prefix(value).map_err(|_| Corruption::Bounds)?;
        let name = Name::parse(name)?;
        let kind = FileKind::parse(record.kind).ok_or(Corruption::Value)?;
        let (ino, pos) = (Ino::from(record.ino), record.pos.get());
        if ino == Ino(0) || !(FIRST_POS..=LAST_POS).contains(&pos) {
            return Err(Corruption::Value);
        }
        Ok(Dirent { ino, hash: record.hash.get(), pos, kind, name })
    }

    /// Encodes the value into `buf` and returns the bytes written.
    pub fn emit<'b>(&self, buf: &'b mut ValueBuf) -> &'b [u8] {
        let record = DirentRecord {
            ino: self.ino.into(),
            hash: self.hash.into(),
            pos: self.pos.into(),
            kind: self.kind as u8,
        };
        let len = gather(buf, 0, &[record.as_bytes(), self.name.bytes()]);
        &buf[..len]
    }

    /// Whether the entry matches the fields that `key` duplicates: the position, plus the hash in a
    /// key by name or the inode in a back reference.
    #[must_use]
    pub fn agrees(&self, key: &ItemKey) -> bool {
        match *key {
            ItemKey::Dirent { dir: _, hash, pos } => (hash, pos) == (self.hash, self.pos),
            ItemKey::Readdir { dir: _, pos } => pos == self.pos,
            ItemKey::Backref { ino, dir: _, pos } => (ino, pos) == (self.ino, self.pos),
            ItemKey::MetaSeq { .. }
            | ItemKey::DataSeq { .. }
            | ItemKey::Orphan(_)
            | ItemKey::Tag(_)
            | ItemKey::Quota(_)
            | ItemKey::Inode(_)
            | ItemKey::Xattr { .. }
            | ItemKey::Symlink { .. }
            | ItemKey::Checksums { .. }
            | ItemKey::Mark(_)
            | ItemKey::Marked(_)
            | ItemKey::Extent { .. } => false,
        }
    }
}

/// An extended attribute, to be written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Xattr<'a> {
    name: XattrName<'a>,
    value: &'a [u8],
}

impl<'a> Xattr<'a> {
    /// Creates an attribute, or returns `None` if the value exceeds [`XATTR_BYTES_MAX`].
    #[must_use]
    pub fn new(name: XattrName<'a>, value: &'a [u8]) -> Option<Xattr<'a>> {
        (value.len() <= XATTR_BYTES_MAX).then_some(Xattr { name, value })
    }

    /// Number of items needed to store the attribute.
    #[must_use]
    pub fn parts(&self) -> u8 {
        xattr_parts(self.name.0.len(), self.value.len())
    }

    /// Encodes one part into `buf` and returns the bytes written; empty past the last part.
    pub fn emit<'b>(&self, part: u8, buf: &'b mut ValueBuf) -> &'b [u8] {
        let record = XattrRecord {
            name_len: self.name.0.len() as u8,
            value_len: (self.value.len() as u16).into(),
        };
        let skip = usize::from(part) * VALUE_BYTES_MAX;
        let len = gather(buf, skip, &[record.as_bytes(), self.name.0, self.value]);
        &buf[..len]
    }
}

/// Number of items needed to store an extended attribute.
fn xattr_parts(name_len: usize, value_len: usize) -> u8 {
    let bytes = size_of::<XattrRecord>() + name_len + value_len;
    u8::try_from(bytes.div_ceil(VALUE_BYTES_MAX)).expect("the lengths are bounded")
}

/// The first part of an extended attribute.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct XattrHead<'a> {
    /// The name.
    pub name: XattrName<'a>,
    /// Length of the complete value.
    pub value_len: usize,
    /// The prefix of the value that is stored in the first part.
    pub start: &'a [u8],
}

impl<'a> XattrHead<'a> {
    /// Parses the value of part 0.
    pub fn parse(value: &'a [u8]) -> Result<XattrHead<'a>, Corruption> {
        let (record, rest) = XattrRecord::ref_from_prefix(value).map_err(|_| Corruption::Bounds)?;
        let (name, start) =
            rest.split_at_checked(record.name_len.into()).ok_or(Corruption::Bounds)?;
        let name = XattrName::parse(name)?;
        let value_len = match record.value_len.get() {
            // Unambiguous: with an empty value, even the longest name does not fill a part.
            0 if value.len() == VALUE_BYTES_MAX => XATTR_BYTES_MAX,
            len => len.into(),
        };
        let head = XattrHead { name, value_len, start };
        if value.len() == head.part_len(0) { Ok(head) } else { Err(Corruption::Bounds) }
    }

    /// Number of items that store the attribute.
    #[must_use]
    pub fn parts(&self) -> u8 {
        xattr_parts(self.name.0.len(), self.value_len)
    }

    /// Validates a later part and returns its share of the attribute's value.
    pub fn parse_part<'b>(&self, part: u8, value: &'b [u8]) -> Result<&'b [u8], Corruption> {
        if part > 0 && part < self.parts() && value.len() == self.part_len(part) {
            Ok(value)
        } else {
            Err(Corruption::Bounds)
        }
    }

    fn part_len(&self, part: u8) -> usize {
        let bytes = size_of::<XattrRecord>() + self.name.0.len() + self.value_len;
        bytes.saturating_sub(usize::from(part) * VALUE_BYTES_MAX).min(VALUE_BYTES_MAX)
    }
}

/// Number of items needed to store a symlink target.
#[must_use]
pub fn symlink_parts(target_len: u64) -> u8 {
    let parts = target_len.div_ceil(VALUE_BYTES_MAX as u64);
    parts.min(SYMLINK_PARTS_MAX.into()) as u8
}

/// Returns one part of a symlink target; empty past the last part.
#[must_use]
pub fn symlink_part(target: &[u8], part: u8) -> &[u8] {
    target.chunks(VALUE_BYTES_MAX).nth(part.into()).unwrap_or(&[])
}

/// Validates one part of a symlink target of `target_len` bytes.
pub fn parse_symlink_part(value: &[u8], part: u8, target_len: u64) -> Result<&[u8], Corruption> {
    let before = u64::from(part) * VALUE_BYTES_MAX as u64;
    let len = target_len.saturating_sub(before).min(VALUE_BYTES_MAX as u64);
    if target_len > SYMLINK_BYTES_MAX || len == 0 || value.len() as u64 != len {
        return Err(Corruption::Bounds);
    }
    if value.contains(&0) { Err(Corruption::Value) } else { Ok(value) }
}

/// The device blocks of an extent that has data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Written {
    /// The first block.
    pub at: BlockNo,
    /// Other extents may map them too. They are never written, and have
    /// [reference counts](super::references).
    pub is_cloned: bool,
    /// No [snapshot](super::snapshots) up to this era maps them, and no eviction up to it has
    /// [exposed](super::exposure) them.
    pub birth: Era,
}

impl Written {
    /// Blocks that no other extent maps.
    #[must_use]
    pub const fn exclusive(at: BlockNo) -> Written {
        Written { at, is_cloned: false, birth: Era(0) }
    }

    /// Blocks that other extents may map.
    #[must_use]
    pub const fn cloned(at: BlockNo) -> Written {
        Written { at, is_cloned: true, birth: Era(0) }
    }

    /// Blocks that are first written in this era.
    #[must_use]
    pub const fn new(at: BlockNo, birth: Era) -> Written {
        Written { at, is_cloned: false, birth }
    }

    /// Whether other extents or snapshots may map them, under this horizon.
    #[must_use]
    pub fn is_shared(self, horizon: Era) -> bool {
        self.is_cloned || self.birth < horizon
    }

    /// The same, from a later block on.
    #[must_use]
    pub fn plus(self, blocks: u64) -> Written {
        Written { at: self.at.plus(blocks), ..self }
    }
}

/// The location of a file extent's data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mapping {
    /// The device blocks starting here hold the data.
    Data(Written),
    /// The device blocks starting here are reserved and read as zeros. Their birth is the era of an
    /// eviction that they have followed, or 0: see [`exposure`](super::exposure).
    Reserved(BlockNo, Era),
    /// The data is only in an archive.
    Offline,
    /// The data is only in an archive; the device blocks starting here are reserved for it.
    OfflineReserved(BlockNo),
}

impl Mapping {
    /// The first device block, if there are any.
    #[must_use]
    pub const fn blkno(self) -> Option<BlockNo> {
        match self {
            Mapping::Data(Written { at, .. })
            | Mapping::Reserved(at, _)
            | Mapping::OfflineReserved(at) => Some(at),
            Mapping::Offline => None,
        }
    }

    /// The birth of its blocks.
    #[must_use]
    pub const fn birth(self) -> Era {
        match self {
            Mapping::Data(Written { birth, .. }) | Mapping::Reserved(_, birth) => birth,
            Mapping::Offline | Mapping::OfflineReserved(_) => Era(0),
        }
    }

    /// Whether other extents or snapshots may map its blocks, under this horizon.
    #[must_use]
    pub fn is_shared(self, horizon: Era) -> bool {
        matches!(self, Mapping::Data(data) if data.is_shared(horizon))
    }

    /// Whether the data is only in an archive.
    #[must_use]
    pub const fn is_offline(self) -> bool {
        matches!(self, Mapping::Offline | Mapping::OfflineReserved(_))
    }
}

/// A contiguous range of a file's blocks and its mapping.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileExtent {
    /// Last file block.
    pub last: FileBlock,
    /// Length in blocks, at least 1.
    pub len: u64,
    /// Location of the data.
    pub mapping: Mapping,
}

impl FileExtent {
    /// Parses the value of the extent item whose key contains `last`.
    pub fn parse(last: FileBlock, value: &[u8]) -> Result<FileExtent, Corruption> {
        let (record, rest) =
            ExtentRecord::ref_from_prefix(value).map_err(|_| Corruption::Bounds)?;
        let birth = rest.try_into().map_or(Era(0), Era::from_bytes);
        if !rest.is_empty() && (birth == Era(0) || record.flags & EXTENT_OFFLINE != 0) {
            return Err(Corruption::Bounds);
        }
        let (map, len) = (record.map.get(), record.len.get());
        let in_file = len > 0 && last <= FileBlock::MAX && len - 1 <= last.0;
        if !in_file || map.checked_add(len).is_none() {
            return Err(Corruption::Bounds);
        }
        let at = BlockNo(map);
        let mapping = match (map != 0, record.flags) {
            (true, 0 | EXTENT_CLONED) => {
                Mapping::Data(Written { at, is_cloned: record.flags != 0, birth })
            }
            (true, EXTENT_UNWRITTEN) => Mapping::Reserved(at, birth),
            (false, EXTENT_OFFLINE) => Mapping::Offline,
            (true, flags) if flags == EXTENT_OFFLINE | EXTENT_UNWRITTEN => {
                Mapping::OfflineReserved(at)
            }
            _ => return Err(Corruption::Value),
        };
        Ok(FileExtent { last, len, mapping })
    }

    /// Encodes the extent as an item value.
    #[must_use]
    pub fn emit(&self) -> heapless::Vec<u8, { size_of::<ExtentRecord>() + 3 }> {
        let (map, flags) = match self.mapping {
            Mapping::Data(Written { at, is_cloned, .. }) => {
                (at, if is_cloned { EXTENT_CLONED } else { 0 })
            }
            Mapping::Reserved(at, _) => (at, EXTENT_UNWRITTEN),
            Mapping::Offline => (BlockNo(0), EXTENT_OFFLINE),
            Mapping::OfflineReserved(at) => (at, EXTENT_OFFLINE | EXTENT_UNWRITTEN),
        };
        let record = ExtentRecord { map: map.0.into(), len: self.len.into(), flags };
        let mut value = heapless::Vec::from_slice(record.as_bytes()).expect("it has room");
        if let birth @ Era(1..) = self.mapping.birth() {
            value.extend(birth.to_bytes());
        }
        value
    }

    /// First file block.
    #[must_use]
    pub fn first(&self) -> FileBlock {
        FileBlock(self.last.0 - (self.len - 1))
    }
}

/// Checks that the value of an index entry or orphan item is empty.
pub fn parse_empty(value: &[u8]) -> Result<(), Corruption> {
    if value.is_empty() { Ok(()) } else { Err(Corruption::Bounds) }
}

/// Fills `buf` from the concatenation of `pieces`, skipping the first `skip` bytes. Returns the
/// number of bytes copied.
fn gather(buf: &mut ValueBuf, mut skip: usize, pieces: &[&[u8]]) -> usize {
    let mut len = 0;
    for piece in pieces {
        let skipped = skip.min(piece.len());
        skip -= skipped;
        let piece = &piece[skipped..];
        let copied = piece.len().min(buf.len() - len);
        buf[len..len + copied].copy_from_slice(&piece[..copied]);
        len += copied;
    }
    len
}

#[cfg(test)]
mod tests;
