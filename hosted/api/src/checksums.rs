//! The checksums of file data.

use crate::call::emit_checksums;
use crate::error::{Error, Result};
use crate::volume::Volume;
use outrider_core::client::op::checksums::{
    CHECKSUMS_DOUBTED, CHECKSUMS_EXCLUDED, CHECKSUMS_ON, CHECKSUMS_UNFOLDED, ChecksumOp,
    ChecksumRecord, PIECE_CLONED, PieceRecord,
};
use outrider_core::format::Ino;
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd};
use zerocopy::FromBytes;

pub use outrider_core::client::op::checksums::{ChecksumAction, PIECE_BYTES};
pub use outrider_core::format::checksums::Unit;

/// The state of a file or directory, and the data that a call has passed.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Checksums {
    /// The offset at which to go on, unless the range is finished.
    pub next: Option<u64>,
    /// The size of the file.
    pub size: u64,
    /// The file's unit, or the one that a directory passes on.
    pub unit: Option<Unit>,
    /// The file's checksums are maintained and verified.
    pub is_on: bool,
    /// An operator has turned them off.
    pub is_excluded: bool,
    /// A crash or a failed write has left regions in which a mismatch proves nothing. Adding ends
    /// that.
    pub has_doubts: bool,
    /// Small overwrites have left checksums in a form that takes more space. Adding ends that.
    pub is_unfolded: bool,
    /// Bytes of data that have a checksum.
    pub protected: u64,
    /// Bytes of data that have none. Holes and offline data count as neither.
    pub unprotected: u64,
    /// The protected bytes that have just got their checksum.
    pub added: u64,
    /// The units that do not match their checksums.
    pub corrupt: Vec<Range<u64>>,
    /// The pieces with protected data that were shown or verified. Only root gets them.
    pub pieces: Vec<Piece>,
}

/// A part of a file that one call verifies.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Piece {
    /// Its place in the file.
    pub bytes: Range<u64>,
    /// Other files may share its first extent.
    pub is_cloned: bool,
    /// A hash of its unit, its device addresses and its checksums. Pieces of a volume that have the
    /// same digest verify alike. The function may change with the mount's version.
    pub digest: u128,
}

impl Piece {
    fn new(record: &PieceRecord) -> Piece {
        Piece {
            bytes: record.at.get()..record.at.get().saturating_add(record.len.get().into()),
            is_cloned: record.flags.get() & PIECE_CLONED != 0,
            digest: u128::from_le_bytes(record.digest),
        }
    }
}

impl Volume {
    /// Applies an action to the start of a range. Repeat it from [`Checksums::next`] for the rest.
    /// An fsync on this mount makes the changes durable. Adding gives [`Error::Busy`] while a
    /// failed host may still write blocks of the file that cannot be copied, and
    /// [`Error::NotSupported`] without the feature `checksums`.
    pub fn checksums(
        &self,
        ino: Ino,
        bytes: Range<u64>,
        action: ChecksumAction,
    ) -> Result<Checksums> {
        self.call_checksums(
            self.fd()?,
            &ChecksumOp { ino, from: bytes.start, end: bytes.end, action },
        )
    }

    /// The state of a whole open file or directory. This needs no privilege, and reads no data.
    /// It lists no pieces.
    pub fn checksums_of(&self, file: impl AsFd) -> Result<Checksums> {
        self.sum_up_checksums(file.as_fd(), self.ino_of(&file)?)
    }

    /// The same by inode number, as for a file that cannot be opened. Needs root.
    pub fn checksums_of_inode(&self, ino: Ino) -> Result<Checksums> {
        self.sum_up_checksums(self.fd()?, ino)
    }

    fn sum_up_checksums(&self, fd: BorrowedFd<'_>, ino: Ino) -> Result<Checksums> {
        let action = ChecksumAction::Show;
        let show = |from, end| self.call_checksums(fd, &ChecksumOp { ino, from, end, action });
        let mut all = show(0, u64::MAX)?;
        while let Some(from) = all.next {
            let part = show(from, all.size)?;
            all.protected = all.protected.saturating_add(part.protected);
            all.unprotected = all.unprotected.saturating_add(part.unprotected);
            all.next = part.next;
        }
        all.pieces.clear();
        Ok(all)
    }

    fn call_checksums(&self, fd: BorrowedFd<'_>, op: &ChecksumOp) -> Result<Checksums> {
        let (_, bytes) = self.part(fd, 0, |token| Ok(emit_checksums(op, token)))?;
        let (record, rest) =
            ChecksumRecord::read_from_prefix(&bytes).map_err(|_| Error::Malformed)?;
        let pieces = <[PieceRecord]>::ref_from_bytes(rest).map_err(|_| Error::Malformed)?;
        Ok(Checksums {
            next: Some(record.next.get()).filter(|next| *next != u64::MAX),
            size: record.size.get(),
            unit: Unit::of_bytes(record.unit_bytes.get().into()),
            is_on: record.flags.get() & CHECKSUMS_ON != 0,
            is_excluded: record.flags.get() & CHECKSUMS_EXCLUDED != 0,
            has_doubts: record.flags.get() & CHECKSUMS_DOUBTED != 0,
            is_unfolded: record.flags.get() & CHECKSUMS_UNFOLDED != 0,
            protected: record.protected.get(),
            unprotected: record.unprotected.get(),
            added: record.added.get(),
            corrupt: record.corrupt_units().collect(),
            pieces: pieces.iter().map(Piece::new).collect(),
        })
    }
}
