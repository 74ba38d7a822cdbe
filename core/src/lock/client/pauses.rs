//! The release of all locks after a pause that may have been a revert to a memory snapshot. The
//! client may have released any of them since that snapshot, and a new leader cannot know.
//!
//! # Invariants
//!
//! * No further writer is admitted under a lock that is released here. Readers are admitted only
//!   while its pages are invalidated, which may wait for them.
//! * A lock whose pages may be dirty is kept, because they must be written back under it. Instead,
//!   its downgrade always follows a transaction, from which a reverted client learns of the revert.

use super::kernel_cache::Invalidation;
use super::{HoldState, Lock, LockClient, Mode, OpId, Phase};
use crate::format::Seq;
use crate::mutant;
use outrider_hal::Instant;

impl LockClient<'_> {
    /// Starts to release the held locks. Must directly follow the greeting of a new term.
    pub fn release_after_pause(&mut self, now: Instant) {
        for slot in 0..self.table.slots_end() {
            let lock = &mut self.locks[slot as usize];
            if lock.mode != Mode::Null && !lock.pages.mode().writes() {
                lock.predates_pause = true;
                self.start_revoke(now, slot, Mode::Null, Phase::Grace { until: now });
            }
        }
    }

    /// Whether the operation uses such a lock.
    #[must_use]
    pub fn uses_lock_from_before_pause(&self, op: OpId) -> bool {
        self.op_holds(op).map(|index| &self.holds[index as usize]).any(|hold| {
            hold.state == HoldState::Using && self.locks[hold.lock as usize].predates_pause
        })
    }

    /// Whether such a release is in progress that needs no commit.
    #[must_use]
    pub fn is_releasing_after_pause(&self) -> bool {
        self.revoked_locks().any(|lock| lock.predates_pause && !lock.is_dirty(self.durable))
    }

    /// Whether any revocation needs a commit. It may, although no item is dirty.
    #[must_use]
    pub fn needs_commit(&self) -> bool {
        self.revoked_locks().any(|lock| lock.is_dirty(self.durable))
    }

    fn revoked_locks(&self) -> impl Iterator<Item = &Lock> {
        self.revoking.iter(&self.in_revoking).map(|slot| &self.locks[slot as usize])
    }

    /// Makes the lock wait for the `open` transaction, if this invalidation could write pages back.
    pub fn mark_written_back(&mut self, invalidation: &Invalidation, open: Seq) {
        mutant!(MappingReleasedWithoutCommit => return);
        if invalidation.pages.is_some() && self.may_have_dirty_pages(&invalidation.name) {
            self.mark_dirty(&invalidation.name, open);
        }
    }
}
