//! When a transaction begins.
//!
//! One at a time, while the lease lasts, between two entries of the journal, and only when
//! something asks for it:
//!
//! | what | why |
//! |---|---|
//! | an operation waits for one | the dirty budget is used up |
//! | a sync that the journal cannot serve | fsync, syncfs or idle sync: see [`syncs`](super::syncs) |
//! | its half of the journal is nearly full | entries go on in the other |
//! | a feed is read here | it is to show what was synced |
//! | a lock is wanted back | what is dirty under it must be durable first |
//! | half of the dirty budget is used | changes go on while the other half is written |
//! | what was used or freed nearly fills a transaction | so that no change has to wait |
//! | the oldest change is as old as [`MountTiming::dirty_age`](crate::client::mount::MountTiming) | a crash loses no more |
//! | the same, but [`SPACE_AGE`], when much space is used or freed | all mounts are told so soon |
//! | something is freed, and somebody waits for space | see [`loans`](crate::client::mount::space::loans) |
//! | others change something, and this mount nothing | so that its number passes: see `feed` |
//! | the mount leaves | all of it |
//!
//! The dirty budget is less than the limits say while the blocks that are lent for runs are in
//! short pieces, of which a transaction can name a few: then transactions come sooner, each of
//! what fits. So none has to wait for longer pieces, of which a fragmented volume may have none.
//!
//! What this module deliberately doesn't know: how one is written.

use crate::client::mount::ops::slots::Park;
use crate::client::mount::{Life, Mount};
use crate::format::wire::ErrorCode;
use core::time::Duration;
use outrider_hal::Instant;

/// How old a change may be when much space is used or freed. What others are told of the volume's
/// free space is right within a second of the change.
const SPACE_AGE: Duration = Duration::from_millis(600);
/// So many blocks are much: a mebibyte.
const SPACE_MUCH: u64 = 256;

/// What makes the next transaction due.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::client::mount) struct Due {
    /// Since when something has been dirty.
    pub(in crate::client::mount) dirty_since: Option<Instant>,
    /// A lock waits for one.
    pub(in crate::client::mount) for_lock: bool,
    /// None begins before this time, and none is sent again: the last attempt has failed or was
    /// refused.
    pub(in crate::client::mount) not_before: Instant,
    /// There was no room for one. None begins before this time, unless something is lent.
    pub(in crate::client::mount) room_at: Instant,
    /// Until then others wait for what is freed.
    pub(in crate::client::mount) hurries_until: Instant,
}

impl Due {
    /// When one may begin.
    fn begins_at(&self) -> Instant {
        self.not_before.max(self.room_at)
    }
}

impl Mount<'_> {
    /// Takes note of what is dirty now, and of what may be. Says whether more may be than before:
    /// `before` items were dirty then.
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
        // What has become durable counts as dirty until it has been gone through.
        is_wider || self.items.usage().dirty_items < before
    }

    /// Whether something asks for a transaction, and none has to wait.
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

    /// When the next transaction begins, if nothing else asks for one, or a refused one is sent
    /// again.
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
