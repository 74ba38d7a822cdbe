//! The background tasks that load directories ahead of a tree walk.
//!
//! # Invariants
//!
//! * No unmount, reload or freeze waits for one: it is abandoned.

use crate::client::fs::Context;
use crate::client::mount::{Lifecycle, Mount, context};
use crate::lock::client::{Class, OpId};
use crate::node::More;
use outrider_hal::Instant;

impl Mount<'_> {
    /// Starts the prefetches that are due, or abandons all.
    pub(in crate::client::mount) fn step_prefetch(&mut self, now: Instant) -> More {
        let mut more = More::No;
        if self.lifecycle != Lifecycle::Mounted
            || self.handover.is_preparing
            || self.ops.slots.are_deletions_paused()
        {
            while let Some(at) = self.ops.slots.find_prefetch() {
                let mut cx = context!(self, now, at as u32);
                self.fs.end_task(&mut cx, &mut self.ops.slots.body(at).task);
                self.ops.slots.end(at);
                more = More::Yes;
            }
            return more;
        }
        while self.fs.is_prefetch_due()
            && self.ops.slots.has_room_for_prefetch()
            && let Some(task) = self.fs.poll_prefetch(now, &self.locks)
        {
            self.ops.slots.begin_prefetch(task);
            self.counters.prefetches += 1;
            more = More::Yes;
        }
        more
    }
}
