//! The fast path: runs one request without stepping the rest of the client.
//!
//! A step visits every component, which costs more than most requests do. A platform can therefore
//! try the fast path, reply, and step while the caller wakes up.
//!
//! # Invariants
//!
//! * It runs what a step would run next, and only under a lease that is valid at the given time.
//! * It succeeds only if the operation has an answer, and no other is ready. So no operation's wait
//!   begins with the step still to come.
//! * It succeeds at most [`STREAK_MAX`] times between two steps. That is fewer attempts than one
//!   step may make, so no component gets its turn later than it could anyway.

use super::attempts::ATTEMPTS_PER_STEP;
use super::slots::Stage;
use crate::client::mount::{Lifecycle, Mount};
use crate::mutant::{Mutant, is_active};
use outrider_hal::Instant;

/// Attempts on the fast path between two steps.
const STREAK_MAX: u32 = ATTEMPTS_PER_STEP / 4;

impl Mount<'_> {
    /// Tries to run a request that was just submitted or resumed. If this returns true, it has an
    /// [answer](Self::poll_answer), and the next [`step`](crate::node::Node::step) may be put off
    /// until the platform is idle. Otherwise that step is due now.
    pub fn try_fast_path(&mut self, now: Instant) -> bool {
        let is_leased = !self.locks.is_suspended(now) || is_active(Mutant::FastPathIgnoresLease);
        let is_due = self.ops.fast_streak >= STREAK_MAX && !is_active(Mutant::FastPathUnbounded);
        if self.lifecycle != Lifecycle::Mounted || !self.may_submit() || !is_leased || is_due {
            return false;
        }
        self.trace_changes(now);
        self.step_lock_waiters(now);
        let Some(at) = self.ops.slots.start_oldest_ready() else { return false };
        self.ops.fast_streak += 1;
        self.run(now, at);
        self.trace_wait(now, at);
        self.ops.slots.stage(at) == Stage::Answering && !self.has_ready()
    }
}
