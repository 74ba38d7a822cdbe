//! Clones: files that share blocks until one of them is written.

use crate::call::emit_clone;
use crate::error::Result;
use crate::volume::{Volume, number};
use outrider_core::client::op::archive::ByteRange;
use outrider_core::format::Ino;
use std::os::fd::{AsFd, BorrowedFd};

impl Volume {
    /// Clones the start of a range into another file, which is open for writing, at offset `to`.
    /// Returns the number of bytes, which is 0 only at the source's end. An fsync of the target
    /// makes the clone durable.
    ///
    /// Both offsets are multiples of 4 KiB, and so is the length unless the range ends both files.
    /// The volume needs the feature `clones`.
    pub fn clone_range(
        &self,
        source: Ino,
        range: ByteRange,
        target: impl AsFd,
        to: u64,
    ) -> Result<u64> {
        self.call_clone(source, Some((range, to)), target.as_fd())
    }

    /// Makes the target a clone of the whole source at one instant, and returns its size. A longer
    /// target gives ERANGE. After any error the target may have changed.
    ///
    /// Programs that use the source wait meanwhile, but less for the parts that the target shares
    /// already. So use [`clone_range`](Self::clone_range) first.
    pub fn clone_whole(&self, source: Ino, target: impl AsFd) -> Result<u64> {
        self.call_clone(source, None, target.as_fd())
    }

    fn call_clone(
        &self,
        source: Ino,
        part: Option<(ByteRange, u64)>,
        target: BorrowedFd<'_>,
    ) -> Result<u64> {
        self.ino_of(target)?;
        number(&self.part(target, 0, |token| Ok(emit_clone(source, part, token)))?.1)
    }
}
