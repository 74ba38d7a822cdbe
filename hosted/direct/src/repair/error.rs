//! The reasons why a repair, or its reversal, stops.

use outrider_core::check::Finding;
use outrider_core::format::super_block::SuperError;
use outrider_hal::{BLOCK_BYTES, BlockNo, IoError};
use std::fmt;
use std::time::Duration;

/// The longest time for which one request waits for the end of outages.
pub const OUTAGE_MAX: Duration = Duration::from_secs(10);

/// The reason why an operation stopped. The device is unchanged unless
/// [`is_device_written`](Error::is_device_written) says otherwise.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Error {
    /// Neither the super block nor its spare is usable.
    Super(SuperError),
    /// The volume has features that this program cannot write.
    ReadOnly,
    /// The newest root is lost, and the scan found no usable manifest.
    NoManifest,
    /// A part of the manifest is lost, and its runs cannot be told from dead ones.
    DeadRuns {
        /// The runs that may be live.
        found: u64,
        /// The runs that the manifest lacks.
        expected: u64,
    },
    /// Snapshots cannot be kept, and the caller has not agreed to drop them.
    LostSnapshots,
    /// Redundancy cannot be added while the volume has snapshots.
    HasSnapshots,
    /// The caller declined the plan.
    Cancelled,
    /// More inodes or entries are affected than repair's table holds.
    TooCorrupt {
        /// The size of the table.
        limit: usize,
    },
    /// The volume has too little unused space for the new metadata.
    NoSpace,
    /// The result would have too little free space to delete a file.
    TooFull {
        /// The number of blocks that are missing.
        missing: u64,
    },
    /// The device has failed all requests for [`OUTAGE_MAX`].
    Outage,
    /// Unreadable blocks would cost data, or hide what the operation needs to know.
    Unreadable {
        /// The lowest of them.
        first: BlockNo,
        /// Their number.
        blocks: usize,
    },
    /// A counter of the volume is so high that no number is left.
    NoNumbers,
    /// A block that verified earlier no longer does.
    Unstable(BlockNo),
    /// The checker found errors in the planned result. These are the first of them.
    NotClean(Vec<Finding>),
    /// The volume must be repaired first.
    NeedsRepair,
    /// The file of the overlay cannot be read or written.
    Overlay(IoError),
    /// The file is not a complete undo file, or is corrupt.
    BadUndoFile,
    /// The old contents in the undo file include no valid super block.
    UndoLacksSuper,
    /// The undo file belongs to another volume.
    OtherVolume,
    /// This block shows that the volume has changed since the repair that wrote the undo file.
    Changed(BlockNo),
    /// A revert cannot compare this block with the undo file, because it is unreadable.
    Unproven(BlockNo),
    /// A block of the device cannot be written.
    Write {
        /// The block.
        blkno: BlockNo,
        /// The device's error.
        error: IoError,
    },
    /// A block was written without an error, but cannot be read back.
    ReadBack(BlockNo),
    /// The operation is complete, but this block, which it has written, cannot be read back.
    StillBad(BlockNo),
    /// A flush of the device failed.
    Flush(IoError),
    /// This error occurred after a part of the changes had been written.
    Interrupted(Box<Error>),
}

impl Error {
    /// Whether the device may have been written. The same operation can then be run again.
    #[must_use]
    pub fn is_device_written(&self) -> bool {
        use Error::{Flush, Interrupted, ReadBack, StillBad, Write};
        matches!(self, Write { .. } | ReadBack(_) | StillBad(_) | Flush(_) | Interrupted(_))
    }

    /// The same error, for a device that has been written.
    pub(crate) fn after_writes(self) -> Error {
        if self.is_device_written() { self } else { Error::Interrupted(Box::new(self)) }
    }
}

fn describe(error: IoError) -> &'static str {
    match error {
        IoError::OutOfRange => "past the end",
        IoError::Device | IoError::Mismatch => "I/O error",
        IoError::Unsupported => "not supported, or read-only",
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::Super(SuperError::Truncated { volume, device }) => {
                write!(f, "the volume has {volume} blocks, but the device only {device}")
            }
            Error::Super(SuperError::UnknownFeatures(bits)) => {
                write!(f, "the volume has features that this version lacks ({bits:#x})")
            }
            Error::Super(_) => f.write_str("neither the super block nor its spare is valid"),
            Error::ReadOnly => {
                f.write_str("the volume has features that this version cannot write")
            }
            Error::NoManifest => {
                f.write_str("the newest root is lost, and no whole manifest was found")
            }
            Error::DeadRuns { found, expected } => write!(
                f,
                "the manifest lacks {expected} runs, and with the other trees corrupt too, they \
                 cannot be told from the dead ones among the {found} that were found"
            ),
            Error::LostSnapshots => f.write_str("some snapshots are too corrupt to be kept"),
            Error::HasSnapshots => f.write_str("the runs of snapshots cannot be given parity"),
            Error::Cancelled => f.write_str("the repair was cancelled"),
            Error::TooCorrupt { limit } => {
                write!(f, "more than {limit} inodes or entries are affected")
            }
            Error::NoSpace => f.write_str("the volume has too little space for the new metadata"),
            Error::TooFull { missing } => write!(
                f,
                "afterwards no file could be deleted, because the volume would lack {} MiB of free \
                 space",
                missing.div_ceil((1 << 20) / BLOCK_BYTES as u64)
            ),
            Error::Outage => {
                write!(f, "the device has failed all reads for {} s", OUTAGE_MAX.as_secs())
            }
            Error::Unreadable { first, blocks: 1 } => {
                write!(f, "block {first} is unreadable, and data would be lost without it")
            }
            Error::Unreadable { first, blocks } => write!(
                f,
                "{blocks} blocks are unreadable, the first is {first}, and data would be lost \
                 without them"
            ),
            Error::NoNumbers => f.write_str("a counter of the volume has no numbers left"),
            Error::Unstable(blkno) => {
                write!(
                    f,
                    "block {blkno} has become unreadable or has changed: the device is failing"
                )
            }
            Error::NotClean(findings) => {
                f.write_str("the repaired volume would still have errors:")?;
                let mut findings = findings.iter();
                findings.try_for_each(|at| write!(f, " {} (block {})", at.id.name(), at.blkno))
            }
            Error::NeedsRepair => f.write_str("the volume has errors, and must be repaired first"),
            Error::Overlay(error) => {
                write!(f, "the file for the new blocks failed: {}", describe(*error))
            }
            Error::BadUndoFile => f.write_str("the file is not a complete, intact undo file"),
            Error::OtherVolume => f.write_str("the undo file belongs to another volume"),
            Error::UndoLacksSuper => {
                f.write_str("the undo file has no valid super block, so a revert would erase it")
            }
            Error::Changed(blkno) => {
                write!(f, "the volume has changed since that repair, as block {blkno} shows")
            }
            Error::Unproven(blkno) => write!(
                f,
                "block {blkno} is unreadable, so the volume may have changed since that repair"
            ),
            Error::Write { blkno, error } => {
                write!(f, "block {blkno} cannot be written: {}", describe(*error))
            }
            Error::ReadBack(blkno) | Error::StillBad(blkno) => {
                write!(f, "block {blkno} was written, but cannot be read back")
            }
            Error::Flush(error) => write!(f, "the device failed to flush: {}", describe(*error)),
            Error::Interrupted(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for Error {}
