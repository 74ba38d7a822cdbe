//! Services for admin connections: status reports and pinned roots; and the table of waiters.

pub(super) mod readers;
mod reports;
mod waiters;
pub(super) mod watch;

use super::limits::ServerLimits;
use crate::arena::{Arena, ArenaFull};
use outrider_hal::Instant;
use readers::Readers;
use waiters::Waiters;

/// The leader's state for admin connections.
pub(super) struct AdminState<'m> {
    readers: Readers<'m>,
    pub(super) waiters: Waiters<'m>,
    /// The time at which the leader began to serve.
    serving_since: Instant,
}

impl<'m> AdminState<'m> {
    pub(super) fn carve(
        arena: &mut Arena<'m>,
        limits: &ServerLimits,
    ) -> Result<AdminState<'m>, ArenaFull> {
        Ok(AdminState {
            readers: Readers::carve(arena, limits)?,
            waiters: Waiters::carve(arena, limits.waiters_max)?,
            serving_since: Instant(0),
        })
    }

    /// Drops all readers and waiters at the end of a term.
    pub(super) fn reset(&mut self) {
        self.readers.reset();
        self.waiters.reset();
        self.serving_since = Instant(0);
    }

    /// Called when the leader begins to serve.
    pub(super) fn on_serving(&mut self, now: Instant) {
        self.serving_since = now;
    }

    /// The earliest expiry time of a pin.
    pub(super) fn pin_deadline(&self) -> Option<Instant> {
        self.readers.timeout()
    }
}
