//! The files whose missing checksums a mount fills in by itself.
//!
//! # Invariants
//!
//! * A file is listed once for each time that this mount has written it from empty, or has moved
//!   or copied blocks into it. So a database is not read again and again.
//! * A file that does not fit in the list keeps its gaps.

use crate::arena::{Arena, ArenaFull};
use crate::client::fs::{Fs, OpAttempt};
use crate::client::op::Handle;
use crate::format::Ino;
use core::time::Duration;
use outrider_hal::Instant;

const FILES_MAX: u32 = 4096;
/// The time from a file's last close until it is due.
const REST: Duration = Duration::from_secs(30);

/// What the inode table knows about a file's gaps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::client::fs) enum GapState {
    /// They are not this mount's to fill in, or the file is listed.
    Ignored,
    /// This mount has written it from empty, so far without a gap.
    Watched,
    /// It is to be listed at its last close.
    Found,
}

/// The listed files, in the order in which they are due.
pub(super) struct GapList<'m> {
    files: &'m mut [(Ino, Instant)],
    len: usize,
}

impl<'m> GapList<'m> {
    pub(super) fn carve(arena: &mut Arena<'m>, handles: u32) -> Result<GapList<'m>, ArenaFull> {
        Ok(GapList {
            files: arena.slice(handles.min(FILES_MAX), |_| (Ino(0), Instant(0)))?,
            len: 0,
        })
    }

    pub(super) fn insert(&mut self, ino: Ino, now: Instant) {
        self.remove(ino);
        if let Some(place) = self.files.get_mut(self.len) {
            (*place, self.len) = ((ino, now.plus(REST)), self.len + 1);
        }
    }

    pub(super) fn remove(&mut self, ino: Ino) {
        if let Some(at) = self.files[..self.len].iter().position(|(file, _)| *file == ino) {
            self.files.copy_within(at + 1..self.len, at);
            self.len -= 1;
        }
    }
}

impl Fs<'_> {
    /// A file that may lack checksums, and is now at rest.
    pub fn poll_unprotected(&mut self, now: Instant) -> Option<Ino> {
        loop {
            let list = &mut self.checksums.gaps;
            let (ino, _) = *list.files[..list.len].first().filter(|(_, due)| *due <= now)?;
            list.remove(ino);
            if !self.table.is_open_and_written(ino) {
                return Some(ino);
            }
            self.table.update_gaps(ino, |_| GapState::Found);
        }
    }

    /// Closes a file, and lists it if that was its last handle and it has gaps.
    pub(in crate::client::fs) fn close_file(&mut self, handle: Handle, now: Instant) {
        if let Some(ino) = self.table.take_gaps(handle) {
            self.checksums.gaps.insert(ino, now);
        }
        self.table.close(handle);
    }
}

impl OpAttempt<'_, '_, '_, '_> {
    /// Records that some of the file's data has no checksum.
    pub(super) fn note_gap(&mut self, ino: Ino) {
        self.fs
            .table
            .update_gaps(ino, |old| if old == GapState::Watched { GapState::Found } else { old });
    }
}
