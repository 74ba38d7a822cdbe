//! Taking file data offline, and bringing it back.
//!
//! A range begins at a block boundary, and ends at one or at the file's size; the part past the
//! size is ignored. Only a seal is durable when it returns. A failure or a crash may leave a call
//! partly done, and repeating it does the rest.

use crate::call::{Call, emit_release_held};
use crate::error::Result;
use crate::volume::{Volume, number};
use outrider_core::client::op::archive::{AGENT_FILE_MODE, ByteRange, Restored};
use outrider_core::format::Ino;
use rustix::fs::{Mode, OFlags};
use std::fs::File;
use std::os::fd::AsFd;

impl Volume {
    /// Seals a regular file, and returns its data version when the seal and the data are durable.
    /// That version names one content, whatever crashes: a change of the data first raises it.
    ///
    /// To archive a file, seal it, copy it, and check that it still has the version and the
    /// size of the copy.
    pub fn seal(&self, ino: Ino) -> Result<u64> {
        number(&self.call(&Call::Seal { ino })?)
    }

    /// Frees the blocks of a range and marks them as offline. Holes stay holes. Returns the number
    /// of blocks released. **The caller must have a copy of that version.**
    ///
    /// [`Stale`](crate::Error::Stale) unless the file is sealed with `version`;
    /// [`Busy`](crate::Error::Busy) if it is open on this mount, or locked or exported on any host,
    /// or if the range has data that is older than a snapshot.
    pub fn release(&self, ino: Ino, range: ByteRange, version: u64) -> Result<u64> {
        number(&self.call(&Call::Release { ino, range, version })?)
    }

    /// The same, also for data that snapshots hold. Its space returns only with their deletion, so
    /// an agent that keeps a watermark must count [`bytes_held`](Self::bytes_held) as free.
    pub fn release_held(&self, ino: Ino, range: ByteRange, version: u64) -> Result<u64> {
        let emit = |token| Ok(emit_release_held(ino, range, version, token));
        number(&self.part(self.fd()?, 0, emit)?.1)
    }

    /// A new file without a name, to be filled and passed to [`stage`](Self::stage). No quota
    /// limits it: see [`AGENT_FILE_MODE`].
    pub fn stage_file(&self) -> Result<File> {
        let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
        Ok(rustix::fs::openat(self.fd()?, ".", flags, Mode::from_raw_mode(AGENT_FILE_MODE.into()))?
            .into())
    }

    /// Brings the offline blocks of a range back. It syncs `source`, a file of this mount that has
    /// the range's data from offset `from` on, and moves its blocks, which leaves holes in it.
    /// Blocks that are online stay as they are. Returns the number of blocks staged.
    ///
    /// [`Stale`](crate::Error::Stale) unless the file has `version`;
    /// [`Invalid`](crate::Error::Invalid) if the source has a hole where the target is offline.
    pub fn stage(
        &self,
        source: impl AsFd,
        from: u64,
        ino: Ino,
        range: ByteRange,
        version: u64,
    ) -> Result<u64> {
        number(&self.call_on(source, &Call::Stage { from, ino, range, version })?)
    }

    /// Turns the offline blocks of a range into holes, and returns their number.
    /// [`Stale`](crate::Error::Stale) unless the file has `version`.
    pub fn punch(&self, ino: Ino, range: ByteRange, version: u64) -> Result<u64> {
        number(&self.call(&Call::Punch { ino, range, version })?)
    }

    /// Gives an empty file a size, a data version and times, and seals it.
    pub fn restore(&self, file: impl AsFd, to: &Restored) -> Result<()> {
        self.call_on(file, &Call::Restore(*to)).map(drop)
    }

    /// Moves the blocks of a range of `source` into a hole of `target` at offset `to`, without
    /// copying them. The target grows to hold the range, and the source keeps its size. Returns the
    /// number of blocks moved. [`Offline`](crate::Error::Offline) if either has offline data.
    pub fn move_blocks(
        &self,
        source: impl AsFd,
        range: ByteRange,
        target: impl AsFd,
        to: u64,
    ) -> Result<u64> {
        number(&self.call_on(source, &Call::Move { range, ino: self.ino_of(&target)?, to })?)
    }
}
