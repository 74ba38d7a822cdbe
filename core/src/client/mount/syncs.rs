//! When the journal is written, and who goes on after it.
//!
//! # Invariants
//!
//! * Who syncs waits for the journal if that can log, and else makes a transaction due.
//! * All who wait when an entry is cut share it. Where several threads sync in turn, those that
//!   were just answered are waited for, half as long as the last entry took at the most; a thread
//!   that syncs alone waits for nobody.
//!
//! What this module deliberately doesn't know: what an entry is.

use super::Mount;
use super::slots::Park;
use crate::format::journal::Author;
use crate::mutant::{Mutant, is_active};
use crate::node::More;
use core::time::Duration;
use outrider_hal::{Completion, Instant};

/// Others are waited for no longer than this, however slow the device was.
const GATHER_MAX: Duration = Duration::from_millis(2);

/// Who is expected to share the next entry.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Company {
    /// When the last one was begun.
    began: Instant,
    /// So many waited when it ended.
    count: usize,
    /// They are waited for until then.
    until: Instant,
}

fn syncs(park: &Park) -> bool {
    matches!(park, Park::Synced { .. })
}

impl<'m> Mount<'m> {
    /// Has the journal written, if somebody waits for that.
    pub(super) fn step_syncs(&mut self, now: Instant) -> More {
        if self.sync_timeout().is_none_or(|at| at > now) {
            return More::No;
        }
        let wants_all = self.slots.waits(|park| *park == Park::Synced { data_only: false });
        if wants_all || self.fs.needed_for_data() > self.journal.synced().all {
            let since_ms = self.dirty_since_ms(now);
            self.journal.log(&mut self.items, &mut self.loans, since_ms);
        } else {
            self.journal.flush_data(self.items.edits());
        }
        self.company.began = now;
        if self.journal.is_writing() {
            return More::No;
        }
        self.slots.wake(syncs);
        More::Yes
    }

    /// When the journal is written next, unless more come to wait for it.
    pub(super) fn sync_timeout(&self) -> Option<Instant> {
        if !self.may_submit() || !self.journal.can_log() || self.journal.is_writing() {
            return None;
        }
        match self.slots.waiting(syncs) {
            0 => None,
            count if count < self.company.count => Some(self.company.until),
            _ => Some(Instant(0)),
        }
    }

    /// Whether somebody syncs whom the journal can't help.
    pub(super) fn syncs_need_server(&self) -> bool {
        !self.journal.can_log() && self.slots.waits(syncs)
    }

    /// The journal has the blocks that were lent for it, if there are any.
    pub(super) fn lend_journal(&mut self) {
        if let (Some(loan), Some(client)) = (self.loans.journal(), self.client()) {
            self.journal.lend(loan, Author { client, nonce: self.config.nonce });
        }
    }

    /// A transaction has just begun.
    pub(super) fn close_journal(&mut self, now: Instant) {
        let (named, since_ms) = (self.transactions.named(), self.dirty_since_ms(now));
        let entries = self.journal.close(&mut self.items, named, since_ms);
        self.transactions.void(entries);
    }

    /// It is recorded.
    pub(super) fn void_journal(&mut self) {
        self.journal.on_recorded();
        self.resume_walks();
        self.slots.wake(syncs);
    }

    /// The device has done something for the journal.
    pub(super) fn on_journal(&mut self, now: Instant, done: Completion<'m>) {
        if !self.journal.handle_completion(done) {
            return;
        }
        self.company.count = self.slots.waiting(syncs);
        self.company.until = now.plus((now.since(self.company.began) / 2).min(GATHER_MAX));
        self.slots.wake(syncs);
        if is_active(Mutant::LoggedFreesLock) {
            self.locks.on_durable(now, self.transactions.seq().unwrap_or_default());
        }
    }

    /// What the host's clock said at the open transaction's oldest change; 0 if there is no clock.
    fn dirty_since_ms(&self, now: Instant) -> u64 {
        let age = now.since(self.due.dirty_since.unwrap_or(now));
        self.introduction.clock_ms(now).saturating_sub(age.as_millis() as u64)
    }
}
