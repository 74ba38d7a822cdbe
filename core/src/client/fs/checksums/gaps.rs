//! The files whose missing checksums a mount fills in by itself.
//!
//! # Invariants
//!
//! * A file is listed when this mount has left a gap in it, or has found a doubt.
//! * A file that does not fit in the list keeps its gaps until a scrub.

use crate::arena::{Arena, ArenaFull};
use crate::client::fs::{Fs, OpAttempt};
use crate::client::op::Handle;
use crate::format::Ino;
use core::time::Duration;
use outrider_hal::Instant;

const FILES_MAX: u32 = 4096;
/// The time from a file's last close until it is due.
const REST: Duration = Duration::from_secs(30);

/// A listed file.
#[derive(Debug, Clone, Copy)]
pub(super) struct Listed {
    ino: Ino,
    /// The time from which it is at rest. `None` if it need not be.
    rests_at: Option<Instant>,
}

/// The listed files, oldest first.
pub(super) struct GapList<'m> {
    files: &'m mut [Listed],
    len: usize,
}

impl<'m> GapList<'m> {
    pub(super) fn carve(arena: &mut Arena<'m>, handles: u32) -> Result<GapList<'m>, ArenaFull> {
        let unused = |_| Listed { ino: Ino(0), rests_at: None };
        Ok(GapList { files: arena.slice(handles.min(FILES_MAX), unused)?, len: 0 })
    }

    pub(super) fn insert(&mut self, ino: Ino, now: Instant) {
        self.push(Listed { ino, rests_at: Some(now.plus(REST)) });
    }

    fn push(&mut self, new: Listed) {
        let is_urgent = self.remove(new.ino).is_some_and(|old| old.rests_at.is_none());
        if let Some(place) = self.files.get_mut(self.len) {
            *place = Listed { rests_at: new.rests_at.filter(|_| !is_urgent), ..new };
            self.len += 1;
        }
    }

    pub(super) fn remove(&mut self, ino: Ino) -> Option<Listed> {
        let at = self.files[..self.len].iter().position(|file| file.ino == ino)?;
        let removed = self.files[at];
        self.files.copy_within(at + 1..self.len, at);
        self.len -= 1;
        Some(removed)
    }
}

impl Fs<'_> {
    /// A file that may have doubts, or that may lack checksums and is now at rest.
    pub fn poll_unprotected(&mut self, now: Instant) -> Option<Ino> {
        loop {
            let list = &mut self.checksums.gaps;
            let is_due = |file: &&Listed| file.rests_at.is_none_or(|at| at <= now);
            let Listed { ino, rests_at } = *list.files[..list.len].iter().find(is_due)?;
            list.remove(ino);
            if rests_at.is_none() || !self.table.is_open_and_written(ino) {
                return Some(ino);
            }
            self.table.note_gap(ino);
        }
    }

    /// Lists a file that is to be settled and filled in even while it is written.
    pub(in crate::client) fn fill_in_soon(&mut self, ino: Ino) {
        self.checksums.gaps.push(Listed { ino, rests_at: None });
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
        self.fs.table.note_gap(ino);
    }
}
