//! Commit scheduling: the triggers that begin a transaction.
//!
//! One transaction runs at a time. It begins under the lease, between two journal writes, and only
//! on one of these triggers:
//!
//! | trigger | reason |
//! |---|---|
//! | an operation waits for a commit | the dirty budget is exhausted |
//! | a sync that the journal cannot serve | fsync, syncfs or idle sync: see [`syncs`](super::syncs) |
//! | its half of the journal is nearly full | logging continues in the other half |
//! | a change feed is read on this client | the feed must show what was synced |
//! | a lock is revoked | its dirty items must be committed first |
//! | half of the dirty budget is used | changes continue while that half is written |
//! | the used or freed extents nearly fill a transaction | no change has to wait |
//! | the oldest change reaches [`MountTiming::dirty_age`](crate::client::mount::MountTiming) | bounds the loss in a crash |
//! | it reaches [`SPACE_AGE`], and much space was used or freed | other clients' statfs stays current |
//! | blocks were freed, and a request waits for space | see [`loans`](crate::client::mount::space::loans) |
//! | other clients commit while this one is idle | advances its sequence number: see `feed` |
//! | the client unmounts | everything must be committed |
//!
//! A transaction has only a few runs. While the lent run blocks are in short extents, the dirty
//! budget therefore shrinks to what fits, and transactions are more frequent. So none has to wait
//! for longer extents, which a fragmented volume may not have.

use crate::client::mount::ops::slots::Park;
use crate::client::mount::{Life, Mount};
use crate::format::wire::ErrorCode;
use core::time::Duration;
use outrider_hal::Instant;

/// Maximum age of a change when much space was used or freed, so that other clients see the new
/// free space within a second.
const SPACE_AGE: Duration = Duration::from_millis(600);
/// Threshold for [`SPACE_AGE`], in blocks: 1 MiB.
const SPACE_MUCH: u64 = 256;

/// Triggers and delays of the next transaction.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::client::mount) struct Due {
    /// When the oldest uncommitted change was made.
    pub(in crate::client::mount) dirty_since: Option<Instant>,
    /// A revoke waits for a commit.
    pub(in crate::client::mount) for_lock: bool,
    /// No transaction begins or is resent before this time, because the last attempt failed or was
    /// refused.
    pub(in crate::client::mount) not_before: Instant,
    /// The last transaction lacked run blocks. None begins before this time, unless a loan arrives.
    pub(in crate::client::mount) room_at: Instant,
    /// Until this time, freed blocks are committed at once because a request waits for them.
    pub(in crate::client::mount) hurries_until: Instant,
}

impl Due {
    /// The earliest time at which a transaction may begin.
    fn begins_at(&self) -> Instant {
        self.not_before.max(self.room_at)
    }
}

impl Mount<'_> {
    /// Updates the failure delay, the dirty age and the dirty budget. Returns true if more budget
    /// is available than when `before` items were dirty.
    pub(in crate::client::mount) fn has_more_budget(&mut self, now: Instant, before: u32) -> bool {
        while self.transactions.poll_failure().is_some() {
            self.journal.on_failed();
            self.due.not_before = now.plus(self.config.timing.retry);
        }
        if self.items.usage().dirty_items == 0 {
            self.due.dirty_since = None;
        } else if self.due.dirty_since.is_none() {
            self.due.dirty_since = Some(now);
        }
        let is_wider = self.narrow_dirty_budget();
        // Committed items count as dirty until the item cache has cleaned them.
        is_wider || self.items.usage().dirty_items < before
    }

    /// Whether a trigger applies and no delay does.
    pub(in crate::client::mount) fn is_transaction_due(&self, now: Instant) -> bool {
        if !self.may_submit() || self.journal.is_writing() || self.due.begins_at() > now {
            return false;
        }
        let (usage, (items_max, chunks_max)) = (self.items.usage(), self.items.dirty_max());
        self.is_transaction_awaited()
            || self.journal.is_transaction_wanted()
            || usage.dirty_items > items_max / 2
            || usage.dirty_chunks > chunks_max / 2
            || self.loans.is_transaction_wanted()
            || (self.due.hurries_until > now && self.loans.blocks.freed.count() > 0)
            || self.dirty_until().is_some_and(|at| at <= now)
            || self.pass_time().is_some_and(|at| at <= now)
            || (self.life == Life::Leaving && usage.dirty_items > 0)
    }

    fn is_transaction_awaited(&self) -> bool {
        self.due.for_lock
            || self.slots.waits(|park| matches!(park, Park::Durable | Park::Recorded { .. }))
            || self.syncs_need_server()
    }

    /// When the oldest change must be made durable.
    fn dirty_until(&self) -> Option<Instant> {
        let blocks = &self.loans.blocks;
        let age = match blocks.freed.count().max(blocks.used.count()) {
            SPACE_MUCH.. => self.config.timing.dirty_age.min(SPACE_AGE),
            _ => self.config.timing.dirty_age,
        };
        self.due.dirty_since.map(|since| since.plus(age))
    }

    /// When the next transaction begins without a new trigger, or a refused one is resent.
    pub(in crate::client::mount) fn transaction_timeout(&self) -> Option<Instant> {
        if !self.works() || self.suspended {
            return None;
        }
        if !self.transactions.is_idle() {
            return self.can_send_transaction().then_some(self.due.not_before);
        }
        if self.journal.is_writing() {
            return None;
        }
        let asked = self.is_transaction_awaited();
        let times = [self.dirty_until(), self.pass_time()];
        let at = if asked { Some(Instant(0)) } else { times.into_iter().flatten().min() };
        at.map(|at| at.max(self.due.begins_at()))
    }

    pub(in crate::client::mount) fn on_transaction_refused(
        &mut self,
        now: Instant,
        error: ErrorCode,
    ) {
        self.transactions.handle_refused(&mut self.items, &mut self.loans, error);
        self.due.not_before = now.plus(self.config.timing.retry);
        self.note_transaction_refused(now, error);
    }
}
