//! Operations in progress: their slots, the reads that they wait for, and how they are aborted.

mod aborts;
mod attempts;
mod fast_path;
mod feed;
mod fills;
mod listing;
mod prefetch;
pub(super) mod slots;
mod tag_scans;
mod waiters;
mod watch;
mod zeroing;

use super::MountLimits;
use crate::arena::{Arena, ArenaFull};
use feed::FeedState;
use slots::Slots;
use waiters::Waiters;
use zeroing::Zeroing;

/// State of the operations in progress.
pub(super) struct Ops<'m> {
    pub(super) slots: Slots<'m>,
    pub(super) zeroing: Zeroing<'m>,
    pub(super) feed: FeedState,
    pub(super) waiters: Waiters<'m>,
    /// The slot of the listing of accounts, or the scan of tags, that the reader is serving.
    listing: Option<usize>,
    /// Attempts on the fast path since the last step.
    fast_streak: u32,
}

impl<'m> Ops<'m> {
    /// Allocates empty slots. Zeroing uses block request tags from `zeroing_tags` on.
    pub(super) fn carve(
        arena: &mut Arena<'m>,
        limits: &MountLimits,
        zeroing_tags: u64,
    ) -> Result<Ops<'m>, ArenaFull> {
        Ok(Ops {
            slots: Slots::carve(arena, limits)?,
            zeroing: Zeroing::carve(arena, limits.zeroings, zeroing_tags)?,
            feed: FeedState::default(),
            waiters: Waiters::carve(arena, limits.requests)?,
            listing: None,
            fast_streak: 0,
        })
    }
}
