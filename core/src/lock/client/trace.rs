//! The lock client's part of the debug trace: a queue of phase changes that the mount drains, and
//! views of what is waiting.

use super::{HoldState, LockClient, LockName, Mode, NONE, OpId, Phase};
use crate::format::Ino;
use heapless::Deque;
use outrider_hal::Instant;

/// Phase changes that one call into the lock client can queue.
const CHANGES_MAX: usize = 128;

/// A phase of a revocation, as logs show it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RevokePhase {
    /// Operations still use the lock, for a bounded time.
    Grace,
    /// The kernel's page cache is written back and invalidated.
    InvalidatePages,
    /// The kernel's dentries and attributes are invalidated, or their TTL runs out.
    InvalidateEntries,
    /// New operations wait, and those that use the lock finish.
    Drain,
    /// Dirty items under the lock are committed.
    Flush,
    /// Items under the lock are dropped from the mount's cache.
    DropItems,
    /// The lock has the requested mode, and the release is due.
    Done,
}

impl RevokePhase {
    /// The name in log lines.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            RevokePhase::Grace => "grace",
            RevokePhase::InvalidatePages => "invalidate-pages",
            RevokePhase::InvalidateEntries => "invalidate-entries",
            RevokePhase::Drain => "drain",
            RevokePhase::Flush => "flush",
            RevokePhase::DropItems => "drop-items",
            RevokePhase::Done => "done",
        }
    }

    fn of(phase: Phase) -> RevokePhase {
        match phase {
            Phase::Grace { .. } => RevokePhase::Grace,
            Phase::InvalidatePages => RevokePhase::InvalidatePages,
            Phase::AwaitEntries => RevokePhase::InvalidateEntries,
            Phase::Drain { notified: false } => RevokePhase::Drain,
            Phase::Drain { notified: true } => RevokePhase::Flush,
            Phase::DropItems => RevokePhase::DropItems,
        }
    }
}

/// The state of one revocation.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Revocation {
    pub(crate) lock: LockName,
    pub(crate) to: Mode,
    pub(crate) phase: RevokePhase,
}

/// Phase changes that the mount has not fetched yet.
#[derive(Default)]
pub(crate) struct PhaseLog {
    pub(crate) is_enabled: bool,
    pub(crate) changes: Deque<(Instant, Revocation), CHANGES_MAX>,
    pub(crate) dropped: u64,
}

impl LockClient<'_> {
    /// Records the phase that the revocation of this lock has just entered.
    #[inline]
    pub(super) fn trace_phase(&mut self, now: Instant, slot: u32) {
        if self.phase_log.is_enabled
            && let Some(revocation) = self.revocation(slot)
            && self.phase_log.changes.push_back((now, revocation)).is_err()
        {
            self.phase_log.dropped += 1;
        }
    }

    fn revocation(&self, slot: u32) -> Option<Revocation> {
        let lock = &self.locks[slot as usize];
        let (to, phase) = match lock.revoke {
            Some(revoke) => (revoke.to, RevokePhase::of(revoke.phase)),
            None => (lock.mode, RevokePhase::Done),
        };
        Some(Revocation { lock: self.table.name(slot)?, to, phase })
    }

    /// All revocations in progress, each with the number of operations that use the lock.
    pub(crate) fn revocations(&self) -> impl Iterator<Item = (Revocation, u32)> + '_ {
        self.revoking.iter(&self.in_revoking).filter_map(|slot| {
            Some((self.revocation(slot)?, self.locks[slot as usize].users.iter().sum()))
        })
    }

    /// Records the progress of an operation on an inode, for a revocation that waits for it.
    #[inline]
    pub(crate) fn note_progress(&mut self, ino: impl FnOnce() -> Option<Ino>, is_writeback: bool) {
        if self.revoking.front().is_some()
            && let Some(slot) = ino().and_then(|ino| self.table.find(&self.lock_of(ino)))
            && let Some(revoke) = &mut self.locks[slot as usize].revoke
            && (is_writeback || revoke.phase == Phase::Drain { notified: false })
        {
            revoke.idle_ms = 0;
        }
    }

    /// Adds to each revocation's time without progress, and passes the sum to `visit`.
    pub(crate) fn age_revocations(&mut self, ms: u32, mut visit: impl FnMut(Revocation, u32)) {
        for slot in self.revoking.iter(&self.in_revoking) {
            if let Some(revocation) = self.revocation(slot)
                && let Some(revoke) = &mut self.locks[slot as usize].revoke
            {
                revoke.idle_ms = revoke.idle_ms.saturating_add(ms);
                visit(revocation, revoke.idle_ms);
            }
        }
    }

    /// The lock that an operation waits for.
    pub(crate) fn wanted_by(&self, op: OpId) -> Option<(LockName, Mode)> {
        let index = self.ops.get(op.0 as usize).map(|op| op.waits).filter(|at| *at != NONE)?;
        let hold = &self.holds[index as usize];
        (hold.state != HoldState::Free).then_some((hold.name, hold.mode))
    }
}
