//! The idle frames and their eviction order.
//!
//! Item blocks of sorted runs are numerous, and their reader keeps the items it needs. All other
//! blocks lead to them, are few, and are used repeatedly. Item blocks therefore must not evict
//! other blocks: when the others need the frames, only a small share of idle item blocks is kept. A
//! recovered item block counts among the others, because reading it again means reading its run.
//!
//! # Invariants
//!
//! * An idle frame is free, or clean and unpinned. It is in exactly one of `items` and `others`,
//!   determined by its `magic`, `failure` and `state`.
//! * Free frames are reused first. Next come item blocks in LRU order while more than `items_max`
//!   are idle, then all other blocks in LRU order, then the remaining item blocks.

use super::{Frame, State};
use crate::format::block::Magic;
use crate::list::List;

/// Idle item blocks may keep one in this many frames when other blocks need the rest.
const ITEMS_SHARE_DIVISOR: u32 = 16;

/// The idle frames.
pub(super) struct Idle {
    items: List,
    /// Free frames first, then all blocks other than item blocks.
    others: List,
    items_max: u32,
}

impl Idle {
    /// Creates empty lists for a cache of `frames` frames.
    pub(super) fn new(frames: u32) -> Idle {
        Idle { items: List::EMPTY, others: List::EMPTY, items_max: frames / ITEMS_SHARE_DIVISOR }
    }

    /// Returns the number of idle frames.
    pub(super) fn len(&self) -> u32 {
        self.items.len() + self.others.len()
    }

    /// Adds a frame that was just used, or is free.
    pub(super) fn add(&mut self, frames: &mut [Frame<'_>], index: u32) {
        if frames[index as usize].state == State::Free {
            self.others.push_front(frames, index);
        } else {
            self.list_of(&frames[index as usize]).push_back(frames, index);
        }
    }

    /// Removes a frame that still holds its block.
    pub(super) fn remove(&mut self, frames: &mut [Frame<'_>], index: u32) {
        self.list_of(&frames[index as usize]).remove(frames, index);
    }

    /// Removes and returns the next frame in eviction order.
    pub(super) fn pop(&mut self, frames: &mut [Frame<'_>]) -> Option<u32> {
        let is_free = |index: u32| frames[index as usize].state == State::Free;
        let keeps_items =
            self.items.len() <= self.items_max || self.others.front().is_some_and(is_free);
        let (first, second) = match keeps_items {
            true => (&mut self.others, &mut self.items),
            false => (&mut self.items, &mut self.others),
        };
        first.pop_front(frames).or_else(|| second.pop_front(frames))
    }

    fn list_of(&mut self, frame: &Frame<'_>) -> &mut List {
        match frame.state {
            State::Clean if frame.magic == Magic::RunItems && frame.failure.is_none() => {
                &mut self.items
            }
            State::Clean | State::Free => &mut self.others,
            State::Reading
            | State::Dirty
            | State::Writing
            | State::WritingCopy
            | State::Doomed
            | State::Orphan => {
                unreachable!("an idle frame is free or clean")
            }
        }
    }
}
