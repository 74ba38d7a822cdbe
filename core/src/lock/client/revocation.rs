//! The phases in which a client gives up a lock, or a part of its mode.
//!
//! The next holder reads the device as soon as the lock is released. By then this client's changes
//! must be durable, and neither it nor its kernel may have a copy that it would still use. Each
//! phase waits for one of those conditions. The [lock client](super) has the diagram and the
//! invariants, and `docs/internals/cluster/handovers.md` the times.
//!
//! An event changes the lock's state and calls `advance`, which derives the next phase from that.
//! Only the owner's answers touch the phase themselves: `on_durable` lets Drain ask for another
//! commit, and `items_dropped` ends DropItems.

use super::kernel_cache::CachedState;
use super::{Action, Lock, LockClient, LockName, Mode, Phase, Revoke};
use crate::format::Seq;
use crate::list::List;
use core::time::Duration;
use outrider_hal::Instant;

impl LockClient<'_> {
    /// Starts a revocation, or lowers the target mode of one in progress.
    pub(super) fn start_revoke(&mut self, now: Instant, slot: u32, to: Mode, phase: Phase) {
        let lock = &mut self.locks[slot as usize];
        let barrier_until = lock.entries_cached_until(to);

        match &mut lock.revoke {
            Some(revoke) => {
                // The work so far has left what the old target allowed, so it must be repeated.
                if !to.covers(revoke.to) {
                    revoke.to = to;
                    revoke.barrier_until = barrier_until;
                    revoke.disturbed = true;
                }
            }
            None => {
                lock.revoke = Some(Revoke {
                    to,
                    phase,
                    pass: 0,
                    disturbed: false,
                    barrier_until,
                    idle_ms: 0,
                });
                self.revoking.push_back(&mut self.in_revoking, slot);
                self.trace_phase(now, slot);
            }
        }

        self.advance(now, slot);
    }

    /// Lets the grace period of a lock that is being revoked last at most this much longer, apart
    /// from the reply barrier.
    pub fn shorten_grace(&mut self, now: Instant, name: &LockName, most: Duration) {
        let Some(slot) = self.table.find(name) else { return };
        if let Some(Revoke { phase: Phase::Grace { until }, .. }) =
            &mut self.locks[slot as usize].revoke
        {
            *until = now.plus(most).min(*until);
            self.advance(now, slot);
        }
    }

    /// Advances through as many phases as possible, then admits the admissible waiters.
    pub(super) fn advance(&mut self, now: Instant, slot: u32) {
        while let Some(phase) = self.next_phase(now, slot) {
            self.enter_phase(now, slot, phase);
        }

        self.admit_waiters(now, slot);
        self.relist(slot);
    }

    /// The phase that follows the present one, if that is over.
    fn next_phase(&self, now: Instant, slot: u32) -> Option<Phase> {
        let lock = &self.locks[slot as usize];
        let Revoke { to, phase, .. } = lock.revoke?;

        match phase {
            Phase::Grace { until } => {
                let linger = self.histories.linger(lock, &self.limits);
                (now >= lock.grace_end(until, to, linger)).then_some(Phase::InvalidatePages)
            }
            Phase::InvalidatePages => (!lock.pages.are_beyond(to)).then_some(Phase::AwaitEntries),
            Phase::AwaitEntries => {
                (now >= lock.entries_cached_until(to)).then_some(Phase::Drain { notified: false })
            }
            Phase::Drain { notified } => self.phase_after_drain(now, lock, to, notified),
            // Only `items_dropped` ends it.
            Phase::DropItems => None,
        }
    }

    /// Drain waits for the users, then for the commit, and last for the kernel's attributes.
    fn phase_after_drain(
        &self,
        now: Instant,
        lock: &Lock,
        to: Mode,
        notified: bool,
    ) -> Option<Phase> {
        // `to` was lowered since the pages were invalidated.
        if lock.pages.are_beyond(to) {
            return Some(Phase::InvalidatePages);
        }

        // A user may dirty more items, so a commit would be too early.
        if lock.users_beyond(to) {
            return None;
        }

        if lock.is_dirty(self.durable) || lock.has_marks {
            return if notified { None } else { Some(Phase::Drain { notified: true }) };
        }

        let is_kernel_clear = now >= lock.cached_until(to) && !lock.has_unbounded_beyond(to);
        is_kernel_clear.then_some(Phase::DropItems)
    }

    /// Leaves the present phase, and gives the owner the work of the new one.
    fn enter_phase(&mut self, now: Instant, slot: u32, phase: Phase) {
        let before = self.locks[slot as usize].revoke;
        if before.is_some_and(|revoke| revoke.phase == Phase::AwaitEntries) {
            self.end_entry_invalidation(now, slot);
        }

        let revoke = self.locks[slot as usize].revoke.as_mut().expect("it has a next phase");
        revoke.phase = phase;
        revoke.idle_ms = 0;

        match phase {
            Phase::Grace { .. } | Phase::AwaitEntries | Phase::Drain { notified: false } => {}
            // If it has come back from Drain, that phase's action is no longer due.
            Phase::InvalidatePages => {
                self.actions.exclude(&mut self.in_actions, slot);
            }
            Phase::Drain { notified: true } => {
                self.actions.include(&mut self.in_actions, slot);
            }
            Phase::DropItems => {
                revoke.disturbed = false;
                self.actions.include(&mut self.in_actions, slot);
            }
        }
        self.trace_phase(now, slot);
    }

    /// The lock's next timer.
    pub(super) fn next_time(&self, lock: &Lock) -> Option<Instant> {
        match lock.revoke {
            Some(Revoke { phase: Phase::Grace { until }, to, .. }) => {
                Some(lock.grace_end(until, to, self.histories.linger(lock, &self.limits)))
            }
            Some(Revoke { phase: Phase::AwaitEntries, to, .. }) => {
                Some(lock.entries_cached_until(to))
            }
            Some(Revoke { phase: Phase::Drain { .. }, to, .. })
                if !lock.users_beyond(to) && !lock.is_dirty(self.durable) && !lock.has_marks =>
            {
                (!lock.has_unbounded_beyond(to)).then(|| lock.cached_until(to))
            }
            Some(_) | None => lock.retry_at,
        }
    }

    /// The owner's next action.
    pub fn poll_action(&mut self) -> Option<Action> {
        let slot = self.actions.pop_front(&mut self.in_actions)?;
        let name = self.table.name(slot).expect("the lock is being revoked");
        let revoke = self.locks[slot as usize].revoke.expect("the lock is being revoked");
        match revoke.phase {
            Phase::Drain { .. } => Some(Action::MakeDurable { name }),
            Phase::DropItems => Some(Action::DropItems { name, to: revoke.to, pass: revoke.pass }),
            Phase::Grace { .. } | Phase::InvalidatePages | Phase::AwaitEntries => {
                unreachable!("this phase has no action")
            }
        }
    }

    /// Has a revoke of this write lock wait for [`on_marks_cleared`](Self::on_marks_cleared), once
    /// no operation can write under it any more.
    pub fn note_marks(&mut self, name: &LockName) {
        let slot = self.table.find(name).expect("the lock is held");
        self.locks[slot as usize].has_marks = true;
    }

    /// Whether a revoke of the lock has to wait for that.
    #[must_use]
    pub fn has_marks(&self, name: &LockName) -> bool {
        self.table.find(name).is_some_and(|slot| self.locks[slot as usize].has_marks)
    }

    /// Whether an operation uses the lock for writing.
    #[must_use]
    pub fn has_writers(&self, name: &LockName) -> bool {
        self.table.find(name).is_some_and(|slot| self.locks[slot as usize].users_beyond(Mode::Read))
    }

    /// Whether items can be changed under the lock without a wait.
    #[must_use]
    pub fn is_writable(&self, name: &LockName) -> bool {
        let lock = self.table.find(name).map(|slot| &self.locks[slot as usize]);
        lock.is_some_and(|lock| lock.mode.writes() && lock.revoke.is_none())
    }

    /// Ends the wait for the marks under a lock.
    pub fn on_marks_cleared(&mut self, now: Instant, name: &LockName) {
        let slot = self.table.find(name).expect("the lock is held");
        self.locks[slot as usize].has_marks = false;
        self.advance(now, slot);
    }

    /// Transactions up to this one are durable.
    pub fn on_durable(&mut self, now: Instant, seq: Seq) {
        self.durable = self.durable.max(seq);

        let mut next = self.revoking.front();
        while let Some(slot) = next {
            next = List::next(&self.in_revoking, slot);

            // Anything still dirty was dirtied after the transaction began, and needs another.
            if let Some(Revoke { phase: Phase::Drain { notified }, .. }) =
                &mut self.locks[slot as usize].revoke
            {
                *notified = false;
            }
            self.advance(now, slot);
        }

        self.trim(now);
    }

    /// Completes [`Action::DropItems`]. If the pass was disturbed, the action is issued again.
    pub fn items_dropped(&mut self, now: Instant, name: &LockName) {
        let Some(slot) = self.table.find(name) else { return };
        let is_issued = !self.in_actions[slot as usize].is_listed();
        let lock = &mut self.locks[slot as usize];
        let is_dirty = lock.is_dirty(self.durable) || lock.has_marks;
        let Some(revoke) = &mut lock.revoke else { return };
        if revoke.phase != Phase::DropItems || !is_issued {
            return;
        }

        if revoke.disturbed || is_dirty {
            revoke.disturbed = false;
            revoke.pass += 1;
            revoke.phase = Phase::Drain { notified: false };
        } else {
            let to = revoke.to;
            lock.end_revoke(to);
            self.revoking.remove(&mut self.in_revoking, slot);
        }

        self.trace_phase(now, slot);
        self.advance(now, slot);
        self.trim(now);
    }
}

impl Lock {
    /// Lowers the mode. It then differs from the server's record, which makes the release due.
    fn end_revoke(&mut self, to: Mode) {
        assert!(!self.users_beyond(to), "no operation uses a mode that is released");

        assert!(!self.has_marks, "no mark is relied on without the write lock");

        self.mode = to;
        self.revoke = None;
        if to == Mode::Null {
            self.history.end_holding_period();
            self.predates_pause = false;
        }
        if !to.reads() {
            self.cached = CachedState::NONE;
        }
    }
}
