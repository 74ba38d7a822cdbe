//! `COPY_FILE_RANGE`: its decoding, and the open files to which the mount may copy.
//!
//! # Invariants
//!
//! * The request does not say whether its target was opened with `O_DSYNC`. So the mount copies
//!   only to handles that it knows were not. For any other the reply is EOPNOTSUPP, after which
//!   the kernel copies by reads and writes.

use super::wire::{CopyFileRangeIn, InHeader};
use crate::sync::locked;
use outrider_core::client::op::Handle;
use outrider_core::format::Ino;
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::sync::Mutex;

/// A position in an open file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FilePosition {
    /// The file.
    pub ino: Ino,
    /// Its handle.
    pub handle: Handle,
    /// The offset in bytes.
    pub at: u64,
}

/// The arguments of copy_file_range(2). The ranges do not overlap, and their ends fit in 64 bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CopyRange {
    /// The first byte to read.
    pub from: FilePosition,
    /// The first byte to write.
    pub to: FilePosition,
    /// The number of bytes.
    pub len: u64,
}

pub(super) fn decode(header: &InHeader, args: &CopyFileRangeIn) -> Result<CopyRange, Errno> {
    let position = |ino, fh, at| FilePosition { ino: Ino(ino), handle: Handle(fh), at };
    let from = position(header.nodeid, args.fh_in, args.off_in);
    let to = position(args.nodeid_out, args.fh_out, args.off_out);
    from.at.max(to.at).checked_add(args.len).ok_or(Errno::OVERFLOW)?;
    if args.flags != 0 || from.ino == to.ino && from.at.abs_diff(to.at) < args.len {
        return Err(Errno::INVAL);
    }
    Ok(CopyRange { from, to, len: args.len })
}

/// The handles that this process has opened for writing without `O_DSYNC`.
#[derive(Debug, Default)]
pub(super) struct CopyTargets(Mutex<BTreeSet<Handle>>);

impl CopyTargets {
    pub(super) fn add(&self, handle: Handle) {
        locked(&self.0).insert(handle);
    }

    pub(super) fn remove(&self, handle: Handle) {
        locked(&self.0).remove(&handle);
    }

    pub(super) fn contains(&self, handle: Handle) -> bool {
        locked(&self.0).contains(&handle)
    }
}

#[cfg(test)]
mod tests {
    use super::{CopyFileRangeIn, Errno, InHeader, decode};

    #[test]
    fn overlapping_and_overflowing_copies_are_refused() {
        let header = InHeader { nodeid: 5, ..InHeader::default() };
        let copy = |nodeid_out, off_out, len| {
            let args =
                CopyFileRangeIn { nodeid_out, off_in: 10, off_out, len, ..Default::default() };
            decode(&header, &args).map(|range| range.len)
        };
        assert_eq!([copy(5, 0, 10), copy(5, 20, 10), copy(6, 10, 10)], [Ok(10); 3]);
        assert_eq!([copy(5, 1, 10), copy(5, 19, 10)], [Err(Errno::INVAL); 2]);
        assert_eq!(copy(6, u64::MAX, 1), Err(Errno::OVERFLOW));
    }
}
