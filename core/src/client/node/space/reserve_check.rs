//! The free-space check before fallocate(2).
//!
//! A reservation is often large. If it took all remaining space and then returned it as
//! insufficient, other clients would see a full volume meanwhile. So the statfs figures are checked
//! first.
//!
//! # Invariants
//!
//! * A reservation is not refused on stale figures, nor while they may still grow: other clients'
//!   frees appear within [`OTHERS_MAX`], and local frees are waited for as they are by writes.
//! * Some blocks are left for writes, so a volume full of reserved space still accepts small files.

use super::{Borrowed, FREEING_MAX, Space};
use crate::client::node::engine::Engine;
use crate::client::node::slots::{Park, Stage};
use crate::client::op::Statfs;
use core::time::Duration;
use outrider_hal::Instant;

/// The longest that other clients' frees may take to appear in the figures.
const OTHERS_MAX: Duration = Duration::from_secs(1);

/// Blocks left for writes: a thousandth of the volume, at most 4 MiB.
fn kept_for_writes(volume_blocks: u64) -> u64 {
    (volume_blocks / 1024).clamp(64, 1024)
}

/// Whether a reservation is the caller's error, and no sign that the volume lacks space. On a
/// volume that is filling up, an ordinary one is also far more than is free, so its share of the
/// volume counts too.
fn is_oversized(blocks: u64, space: &Statfs) -> bool {
    let is_far_too_much = blocks / 2 > space.blocks_available && blocks > space.blocks / 4;
    is_far_too_much || blocks > space.blocks
}

/// Ends the check for `blocks` free blocks, and lets the operation go on.
fn conclude(at: usize, blocks: u64, is_free: bool, engine: &mut Engine<'_>) {
    let is_oversized = is_oversized(blocks, &engine.space);
    let body = engine.slots.body(at);
    body.task.set_has_space(is_free);
    body.is_oversized = is_oversized;
    engine.slots.set_stage(at, Stage::Ready);
}

impl Space {
    /// Starts the check for an operation that needs `blocks` free blocks.
    pub(crate) fn begin_check(
        &mut self,
        now: Instant,
        at: usize,
        blocks: u64,
        cx: &mut Borrowed<'_, '_>,
    ) {
        let until = now.plus(OTHERS_MAX);
        match self.has_space(now, blocks, until, cx) {
            Some(is_free) => conclude(at, blocks, is_free, cx.engine),
            None => {
                if cx.engine.space.blocks_available < blocks {
                    self.reclaim_preallocation(now, cx);
                }
                cx.engine.slots.set_stage(at, Stage::Parked(Park::Space { blocks, until }));
            }
        }
    }

    /// Completes the checks that can be decided.
    pub(crate) fn step_checks(&self, now: Instant, cx: &mut Borrowed<'_, '_>) {
        while let Some(at) =
            cx.engine.slots.oldest_parked(|park| self.parked_space_check(now, park, cx).is_some())
            && let Stage::Parked(park @ Park::Space { blocks, .. }) = cx.engine.slots.stage(at)
        {
            let is_free = self.parked_space_check(now, &park, cx) == Some(true);
            conclude(at, blocks, is_free, cx.engine);
        }
        if cx.engine.slots.waits(|park| matches!(park, Park::Space { .. })) {
            cx.commit.expedite_frees(now.plus(cx.engine.config.timing.statfs_age * 2));
        }
    }

    /// The result for a parked check, if it can be decided.
    fn parked_space_check(&self, now: Instant, park: &Park, cx: &Borrowed<'_, '_>) -> Option<bool> {
        let Park::Space { blocks, until } = park else { return None };
        self.has_space(now, *blocks, *until, cx)
    }

    /// Whether `blocks` blocks are free; `None` while that is undecided.
    fn has_space(
        &self,
        now: Instant,
        blocks: u64,
        until: Instant,
        cx: &Borrowed<'_, '_>,
    ) -> Option<bool> {
        let (numbers, is_up) = (&cx.engine.space, cx.link.is_up());
        let age = cx.engine.config.timing.statfs_age;
        let free = numbers.blocks_available;
        let wanted = blocks.saturating_add(kept_for_writes(numbers.blocks));
        // With a wide margin, older figures suffice.
        let is_ample = free >= wanted.saturating_add(numbers.blocks / 8);
        if is_ample && cx.statfs.is_usable(now, age * 10, is_up) {
            return Some(true);
        }
        if !cx.statfs.is_usable(now, age, is_up) {
            return None;
        }
        let until = if self.expects_space(now, cx) { until.plus(FREEING_MAX) } else { until };
        match free >= wanted {
            true => Some(true),
            false => (is_up && until <= now).then_some(false),
        }
    }
}
