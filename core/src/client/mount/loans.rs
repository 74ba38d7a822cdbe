//! When a mount asks for what it is lent, and who goes on when it comes.
//!
//! # Invariants
//!
//! * Nobody is told that there is no space while some is being freed here: files that are being
//!   deleted, and blocks that a transaction is to free. That is made durable at once, and then the
//!   server is asked again; for [`FREEING_MAX`] at the most.
//! * Who needs space at another mount need not wait for what is freed here either: when the server
//!   asks for blocks, that counts as on its way, and is made durable at once.
//!
//! What this module deliberately doesn't know: how much is asked for.

use super::Mount;
use super::slots::Park;
use crate::format::wire::message::ClientRequest;
use crate::format::wire::{ErrorCode, Kind};
use crate::mutant::{Mutant, is_active};
use core::time::Duration;
use outrider_hal::Instant;

/// How long who needs space waits for what is being freed here.
pub(super) const FREEING_MAX: Duration = Duration::from_secs(5);
/// How long what is freed is made durable at once after others have asked for blocks.
const HURRY: Duration = Duration::from_secs(1);

/// The pauses between requests.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Pauses {
    /// Since when the server has had less than was wanted.
    since: Instant,
    /// Until when what is being freed is waited for, if it is.
    freeing_until: Option<Instant>,
}

impl Mount<'_> {
    /// Asks for what is to be lent, and gives back what isn't needed.
    pub(super) fn step_loans(&mut self, now: Instant) {
        let is_over = self.loans.awaits_freed() && !self.is_freeing();
        if is_over || self.loans_due().is_some_and(|due| due <= now) {
            self.loans.retry();
        }
        if !self.loans.is_short() {
            self.pauses.since = now;
        }
        self.loans.keep_data(self.behind && !is_active(Mutant::GivenBackUnwritten));
        self.loans.step();
        if self.loans.poll_wake() {
            self.slots.wake(|park| matches!(park, Park::Inos | Park::Blocks));
            self.due.room_at = now;
        }
        if !self.way.session.is_up() || self.ending.parting || !self.journal.is_ready() {
            return;
        }
        if self.loans.is_unsent()
            && self.way.session.can_request(Kind::Loan).is_ok()
            && let Some(request) = self.loans.request()
            && self.way.session.request(&ClientRequest::Loan(request)).is_ok()
        {
            self.counters.loans += 1;
            self.loans.handle_sent();
        }
    }

    /// When more is asked for, after there was less than is needed.
    pub(super) fn loans_due(&self) -> Option<Instant> {
        let due = self.pauses.since.plus(self.config.timing.retry * self.loans.patience());
        self.loans.needs_retry().then_some(due)
    }

    /// Whether blocks are on their way back to the server.
    pub(super) fn is_freeing(&self) -> bool {
        self.loans.is_freeing()
            || !self.orphans.is_empty()
            || self.slots.deleting().next().is_some()
    }

    /// Others need blocks: how many come back, those that are being freed among them.
    pub(super) fn on_recall(&mut self, now: Instant) -> u64 {
        let spare = self.loans.handle_recall();
        if !self.is_freeing() {
            return spare;
        }
        self.due.hurries_until = now.plus(HURRY);
        // Of what is still to be deleted nobody knows how much it is.
        spare + self.loans.blocks.freed.count().max(1)
    }

    /// Something was lent.
    pub(super) fn on_lent(&mut self) {
        self.pauses.freeing_until = None;
        self.lend_journal();
        self.note_loan_done();
    }

    /// The server has refused to lend anything.
    pub(super) fn on_loan_refused(&mut self, now: Instant, error: ErrorCode) {
        self.pauses.since = now;
        let until = self.pauses.freeing_until.unwrap_or(now.plus(FREEING_MAX));
        let is_early = error == ErrorCode::NoSpace && self.is_freeing() && now < until;
        if is_early && self.loans.is_waited_for() && !is_active(Mutant::FreeingIgnored) {
            self.pauses.freeing_until = Some(until);
            self.loans.handle_too_early();
        } else {
            self.pauses.freeing_until = None;
            self.loans.handle_refused(error);
        }
        self.note_loan_refused(now, error);
    }
}
