//! The list of blocks that a request has pinned until it finishes.
//!
//! A restarted request mostly obtains the same blocks in the same order, so the list has a cursor.
//! Entries before it were obtained in the current attempt. Entries after it are *leftovers* of
//! earlier attempts, and are unpinned to make room if the tree has changed in the meantime. One
//! attempt never obtains more than `Limits::pins` blocks.

use super::{FrameId, Limits, RequestId};
use crate::arena::{Arena, ArenaFull};

/// The pins of one request. Stored in the request's slot, and emptied by
/// [`Cache::release`](super::Cache::release).
pub struct Pins<'m> {
    pub(super) request: RequestId,
    pub(super) frames: &'m mut [FrameId],
    pub(super) len: usize,
    pub(super) cursor: usize,
}

impl<'m> Pins<'m> {
    /// Carves the list of one request: `limits.pins` entries.
    pub fn carve(arena: &mut Arena<'m>, limits: &Limits) -> Result<Pins<'m>, ArenaFull> {
        Ok(Pins {
            request: RequestId { index: 0, generation: 0 },
            frames: arena.slice(limits.pins, |_| FrameId(0))?,
            len: 0,
            cursor: 0,
        })
    }

    /// Assigns the list to `request`. The previous request must have been released.
    pub fn begin(&mut self, request: RequestId) {
        assert!(self.len == 0, "the previous request was not released");
        (self.request, self.cursor) = (request, 0);
    }

    /// Starts a new attempt from the top. The cache calls this itself when it stops a request.
    pub fn restart(&mut self) {
        self.cursor = 0;
    }

    /// Returns the number of blocks obtained in this attempt, as a mark for
    /// [`drop_to`](Self::drop_to).
    #[must_use]
    pub fn mark(&self) -> usize {
        self.cursor
    }

    /// Turns the blocks obtained since `mark` into leftovers. They stay pinned while the list has
    /// room.
    pub fn drop_to(&mut self, mark: usize) {
        self.cursor = mark.min(self.cursor);
    }

    /// Returns true if the frame is in the list, and if so marks it as obtained in this attempt.
    pub(super) fn obtain(&mut self, frame: FrameId) -> bool {
        let held = &mut self.frames[..self.len];
        if let Some(at) = held[self.cursor..].iter().position(|&held| held == frame) {
            held.swap(self.cursor, self.cursor + at);
            self.cursor += 1;
            return true;
        }
        held[..self.cursor].contains(&frame)
    }

    /// Removes and returns a leftover if the list is full.
    pub(super) fn pop_leftover(&mut self) -> Option<FrameId> {
        if self.len < self.frames.len() || self.cursor == self.len {
            return None;
        }
        self.len -= 1;
        Some(self.frames[self.len])
    }

    /// Adds a frame that is not in the list. If the list was full, returns the leftover that it
    /// replaced.
    pub(super) fn add(&mut self, frame: FrameId) -> Option<FrameId> {
        assert!(self.cursor < self.frames.len(), "an attempt exceeded the pin limit");
        let dropped = self.pop_leftover();
        self.frames[self.len] = frame;
        self.frames.swap(self.cursor, self.len);
        self.len += 1;
        self.cursor += 1;
        dropped
    }
}
