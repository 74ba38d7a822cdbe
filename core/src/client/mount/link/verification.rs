//! Verification that the client's memory is not older than the volume, as it is after a revert to a
//! memory snapshot.
//!
//! A leader that has a session with the client sees that from the numbers of its messages. A new
//! leader does not, and no leader knows of syncs that went only to the journal. So the client
//! compares its memory with the durable traces of its work:
//!
//! | trace | compared | by |
//! |---|---|---|
//! | its transactions | under a new leader | the answer to a root request |
//! | its journal | under a new leader, and after the lease has expired | reading the entries |
//! | its loans | under a new leader, if the lease has expired | repeating its last request |
//!
//! # Invariants
//!
//! * While any of these is pending, the lease is not extended, and no new loan request is made.
//! * Without a lease, no message is handled while the journal is being read. A report of the
//!   snapshot's locks would let other clients at files that the journal has yet to change.

use super::Link;
use crate::client::mount::engine::Engine;
use crate::client::mount::membership::Refusal;
use crate::format::Seq;
use crate::format::wire::ErrorCode;
use crate::format::wire::message::LoanRequest;
use crate::mutant;
use crate::node::Next;
use outrider_hal::Instant;

/// The progress of the comparison of loans.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum LoanCheck {
    #[default]
    Done,
    Due,
    Sent,
    /// The leader could not tell. It is asked again after the next renewal.
    Undecided,
}

/// The comparisons that are pending.
#[derive(Debug, Default)]
pub(super) struct Verification {
    awaits_transactions: bool,
    /// The journal's read has begun, since the last admission and the last valid lease.
    is_journal_requested: bool,
    loans: LoanCheck,
}

impl Verification {
    /// Handles the answer to a root request.
    pub(super) fn on_renewed(&mut self) {
        if self.loans == LoanCheck::Undecided {
            self.loans = LoanCheck::Due;
        }
    }

    /// Makes the next verification read the journal again.
    pub(super) fn forget_journal(&mut self) {
        self.is_journal_requested = false;
    }
}

impl Link<'_> {
    /// Begins the verification under a new leader.
    pub(crate) fn await_verification(&mut self, now: Instant) {
        self.verification.awaits_transactions = true;
        mutant!(LeaseBeforeVerification => self.verification.awaits_transactions = false);
        mutant!(LeaseWithLoansUnverified => return);
        if self.lease.until() <= now && self.verification.loans == LoanCheck::Done {
            self.verification.loans = LoanCheck::Due;
        }
    }

    /// Whether a comparison is pending.
    pub(crate) fn is_verifying(&self) -> bool {
        self.verification.awaits_transactions
            || self.verification.loans != LoanCheck::Done
            || self.device_check.is_reading_journal()
    }

    /// Whether the leader's messages must wait.
    pub(crate) fn holds_messages(&self, now: Instant) -> bool {
        mutant!(LocksReportedUnverified => return false);
        self.lease.until() <= now && self.device_check.is_reading_journal()
    }

    /// Begins to read the journal, if an extension of the lease needs that.
    pub(super) fn verify_journal(&mut self, now: Instant, engine: &Engine<'_>) {
        mutant!(LeaseWithJournalUnread => return);
        let is_needed = self.verification.awaits_transactions || self.lease.until() <= now;
        if is_needed && !core::mem::replace(&mut self.verification.is_journal_requested, true) {
            self.device_check.read_journal(now, &engine.journal);
        }
    }

    /// Compares the client's open transaction with the one that a new leader has recorded.
    pub(crate) fn verify_transactions(
        &mut self,
        now: Instant,
        recorded: Seq,
        engine: &mut Engine<'_>,
    ) -> Result<(), Refusal> {
        let transactions = &engine.transactions;
        let is_behind = transactions.is_behind(recorded);
        mutant!(DoubtEndsVerification if transactions.is_in_doubt() => let is_behind = false);
        // A transaction that may be committed can be the difference. Its answer decides.
        let is_undecided = transactions.is_sent() || transactions.is_in_doubt();
        if !self.verification.awaits_transactions || is_behind && is_undecided {
            return Ok(());
        }
        if is_behind {
            return Err(Refusal::Reverted);
        }
        self.verification.awaits_transactions = false;
        self.extend_lease(now, engine);
        Ok(())
    }

    /// Repeats the last loan request with `send`, once none is in flight.
    pub(crate) fn verify_loans(
        &mut self,
        now: Instant,
        engine: &mut Engine<'_>,
        send: impl FnOnce(LoanRequest<'_>, &mut Self) -> bool,
    ) -> Next {
        if self.verification.loans != LoanCheck::Due || engine.loans.is_sent() {
            return Next::Idle;
        }
        let Some(request) = engine.loans.repetition() else {
            self.verification.loans = LoanCheck::Done;
            self.extend_lease(now, engine);
            return Next::Again;
        };
        if send(request, self) {
            self.verification.loans = LoanCheck::Sent;
        }
        Next::Idle
    }

    /// Handles the end of a loan request. A leader refuses one as invalid if it has a later one.
    pub(crate) fn on_loan_answered(
        &mut self,
        now: Instant,
        error: Option<ErrorCode>,
        engine: &mut Engine<'_>,
    ) -> Result<(), Refusal> {
        if self.verification.loans != LoanCheck::Sent {
            return Ok(());
        }
        self.verification.loans = match error {
            None => LoanCheck::Done,
            Some(ErrorCode::Invalid) => return Err(Refusal::Reverted),
            Some(_) => LoanCheck::Undecided,
        };
        self.extend_lease(now, engine);
        Ok(())
    }
}
