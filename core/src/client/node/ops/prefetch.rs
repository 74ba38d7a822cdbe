//! The background tasks that load directories ahead of a tree walk.
//!
//! # Invariants
//!
//! * No unmount, reload or freeze waits for one: it is abandoned.

use crate::client::node::Lifecycle;
use crate::client::node::conditions::Conditions;
use crate::client::node::engine::Engine;
use crate::node::Next;
use outrider_hal::Instant;

/// Starts the prefetches that are due, or abandons all.
pub(crate) fn step(now: Instant, mount: Conditions, engine: &mut Engine<'_>) -> Next {
    let mut next = Next::Idle;
    if mount.lifecycle != Lifecycle::Mounted
        || mount.is_preparing_reload
        || engine.slots.are_deletions_paused()
    {
        while let Some(at) = engine.slots.find_prefetch() {
            engine.end_task(now, at);
            engine.slots.end(at);
            next = Next::Again;
        }
        return next;
    }
    while engine.fs.is_prefetch_due()
        && engine.slots.has_room_for_prefetch()
        && let Some(task) = engine.fs.poll_prefetch(now, &engine.locks)
    {
        engine.slots.begin_prefetch(task);
        engine.counters.prefetches += 1;
        next = Next::Again;
    }
    next
}
