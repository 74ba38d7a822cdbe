//! The operations that report, verify, add and turn off the checksums of a file.
//!
//! Each does a bounded amount of work, and replies with a [`ChecksumRecord`] in its buffer
//! ([`Reply::Bytes`](super::Reply::Bytes)). The caller goes on from [`ChecksumRecord::next`].
//! For root, `Show` and `Verify` append a [`PieceRecord`] for each piece with protected data, if
//! the buffer has room for one. They then end when it is full.
//!
//! # Invariants
//!
//! * None changes a file's content, times, seal, version or place in the change feeds.
//! * None waits for offline data, which counts as a hole.

use super::IO_BYTES_MAX;
use crate::format::checksums::Unit;
use crate::format::{BLOCK_BYTES, BlockNo, Ino};
use core::ops::Range;
use zerocopy::little_endian::{U32, U64};

/// One transfer of these operations ends at a multiple of this offset, or earlier.
pub const PIECE_BYTES: u64 = IO_BYTES_MAX as u64;

/// In [`ChecksumRecord::flags`]: the file's checksums are on.
pub const CHECKSUMS_ON: u32 = 1;
/// In [`ChecksumRecord::flags`]: the inode is excluded from checksums.
pub const CHECKSUMS_EXCLUDED: u32 = 2;
/// In [`ChecksumRecord::flags`]: the inode is a directory.
pub const CHECKSUMS_DIRECTORY: u32 = 4;
/// In [`ChecksumRecord::flags`]: the file has [doubts](crate::format::marks), which `Add` settles.
pub const CHECKSUMS_DOUBTED: u32 = 8;
/// In [`ChecksumRecord::flags`]: the data that was passed has many single sums, which `Add` folds.
pub const CHECKSUMS_UNFOLDED: u32 = 16;
/// In [`PieceRecord::flags`]: other files may share its first extent.
pub const PIECE_CLONED: u32 = 1;

crate::record! {
    /// The state of an inode after an operation, and the data that the operation has passed.
    pub struct ChecksumRecord [88] {
        /// The offset at which to go on, or 2^64 - 1 if the range has no further data.
        next: U64,
        /// The size of the file.
        size: U64,
        /// Bytes of data that have a checksum, including those that do not match it.
        protected: U64,
        /// Bytes of data that have none. Holes count as neither.
        unprotected: U64,
        /// The protected bytes that have just got their checksum.
        added: U64,
        /// The bytes that one checksum covers; 0 if the inode has no unit.
        unit_bytes: U32,
        /// [`CHECKSUMS_ON`], [`CHECKSUMS_EXCLUDED`], [`CHECKSUMS_DIRECTORY`],
        /// [`CHECKSUMS_DOUBTED`] and [`CHECKSUMS_UNFOLDED`].
        flags: U32,
        /// The offset of the unit that the first bit of `corrupt` stands for.
        corrupt_from: U64,
        /// One bit for each unit, lowest first, which is set if it does not match its checksum.
        corrupt: [u8; 32],
    }

    /// A part of a file that one transfer verifies.
    pub struct PieceRecord [32] {
        /// Its offset.
        at: U64,
        /// Its length in bytes.
        len: U32,
        /// [`PIECE_CLONED`].
        flags: U32,
        /// A hash of its unit, its device addresses, its checksums and its doubts. Pieces of a
        /// volume that have the same digest verify alike, whatever their files and offsets are.
        digest: [u8; 16],
    }
}

const _: () = assert!(PIECE_BYTES == 32 * 8 * BLOCK_BYTES as u64);

impl ChecksumRecord {
    /// The bytes of each unit that does not match its checksum.
    pub fn corrupt_units(&self) -> impl Iterator<Item = Range<u64>> {
        let bytes = u64::from(self.unit_bytes.get());
        let bits =
            (0..8 * self.corrupt.len()).filter(|bit| self.corrupt[bit / 8] >> (bit % 8) & 1 == 1);
        let starts =
            bits.map(move |bit| self.corrupt_from.get().saturating_add(bit as u64 * bytes));
        starts.map(move |at| at..at.saturating_add(bytes).min(self.size.get()))
    }
}

/// An operation on a regular file or a directory ([`Invalid`](super::OpError::Invalid)).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChecksumOp {
    /// The inode.
    pub ino: Ino,
    /// The offset at which it begins, rounded down to a unit.
    pub from: u64,
    /// The offset at which it ends at the latest, rounded up to a unit.
    pub end: u64,
    /// What it does.
    pub action: ChecksumAction,
}

/// The kinds of operations. All but `Show` need root. `Add` and `Off` need the feature `checksums`
/// ([`NotSupported`](super::OpError::NotSupported)).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChecksumAction {
    /// Counts protected and unprotected bytes, without reading data.
    Show,
    /// Also reads up to [`PIECE_BYTES`] of protected data from the device, and compares it. A
    /// mismatch is in the reply. An unreadable block gives [`Io`](super::OpError::Io).
    Verify,
    /// Settles the file's doubts, and computes the missing checksums from the device. From offset
    /// 0, it first turns the file's checksums on. [`Busy`](super::OpError::Busy) if an evicted
    /// client may still write the file, or if its checksums were turned off since then.
    Add {
        /// The unit to use or to pass on. A change drops the old checksums without verifying them.
        unit: Option<Unit>,
        /// It also applies to an excluded inode, which is otherwise left as it is.
        includes: bool,
    },
    /// Turns the checksums off, and excludes the inode.
    Off,
}

impl ChecksumOp {
    /// Whether it may modify the volume.
    #[must_use]
    pub fn writes(&self) -> bool {
        matches!(self.action, ChecksumAction::Add { .. } | ChecksumAction::Off)
    }
}

/// Units in a doubt that did not match, and have got new checksums.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Settled {
    /// The file.
    pub ino: Ino,
    /// Their number.
    pub units: u64,
    /// The offset of the first.
    pub start: u64,
    /// The end of the last.
    pub end: u64,
}

/// A unit that did not match its checksum, even when it was read again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mismatch {
    /// The file.
    pub ino: Ino,
    /// The offset of the unit.
    pub at: u64,
    /// Its size.
    pub unit: Unit,
    /// Its first data block on the device.
    pub blkno: BlockNo,
}
