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
//! The release of a clean lock leaves no such trace. A revert looks like a pause, so a client that
//! has been paused, and then meets a new leader, [releases its locks](crate::lock::client::pauses).
//!
//! # Invariants
//!
//! * While any of these is pending, the lease is not extended, and no new loan request is made.
//! * Without a lease, no message is handled while the journal is being read. A report of the
//!   snapshot's locks would let other clients at files that the journal has yet to change.
//! * The lease and the messages also wait for those releases, for a bounded time. A report of a
//!   lock that another client has been granted since would have one of the two evicted.

use super::Link;
use crate::client::node::engine::Engine;
use crate::client::node::refusal::Refusal;
use crate::format::Seq;
use crate::format::wire::ErrorCode;
use crate::format::wire::message::ClientRequest;
use crate::mutant;
use crate::node::Next;
use core::time::Duration;
use outrider_hal::Instant;

/// A gap between two steps of more than this fraction of a lease is a pause. The device check
/// causes steps twice as often.
const PAUSE_DIVISOR: u32 = 2;
/// The releases after a pause are awaited for this fraction of a lease. An invalidation of pages
/// may need a request, which needs the lease.
const RELEASE_DIVISOR: u32 = 8;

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
    stepped_at: Option<Instant>,
    /// The end of the last pause, until a leader has answered a later request.
    resumed_at: Option<Instant>,
    /// The end of the wait for the releases after a pause.
    releases_until: Option<Instant>,
}

impl Verification {
    /// Handles the answer to a root request that was made at this time.
    pub(super) fn on_renewed(&mut self, requested_at: Instant) {
        self.resumed_at.take_if(|at| *at <= requested_at);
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

    /// Records the time of a step, and a pause before it.
    pub(crate) fn note_step(&mut self, now: Instant, lease: Duration) {
        let last = self.verification.stepped_at.replace(now);
        if last.is_some_and(|at| now.since(at) > lease / PAUSE_DIVISOR) {
            self.verification.resumed_at = Some(now);
        }
    }

    /// Begins to release the locks if the client has been paused. A new leader has been greeted.
    pub(crate) fn release_after_pause(&mut self, now: Instant, engine: &mut Engine<'_>) {
        mutant!(LocksKeptAfterPause => return);
        if self.verification.resumed_at.take().is_some() {
            engine.locks.release_after_pause(now);
            let wait = engine.config.timing.lease / RELEASE_DIVISOR;
            self.verification.releases_until = Some(now.plus(wait));
        }
    }

    /// Whether those releases are awaited. They then proceed without a lease.
    pub(crate) fn awaits_releases(&self) -> bool {
        self.verification.releases_until.is_some()
    }

    /// Ends the wait for those releases, once they are done or late.
    pub(crate) fn step_releases(&mut self, now: Instant, engine: &mut Engine<'_>) -> Next {
        let Some(until) = self.verification.releases_until else { return Next::Idle };
        if now < until && engine.locks.is_releasing_after_pause() {
            return Next::At(until);
        }
        self.verification.releases_until = None;
        self.extend_lease(now, engine);
        Next::Again
    }

    /// Whether a comparison is pending.
    pub(crate) fn is_verifying(&self) -> bool {
        self.verification.awaits_transactions
            || self.verification.loans != LoanCheck::Done
            || self.device_check.is_reading_journal()
            || self.awaits_releases()
    }

    /// Whether the leader's messages must wait.
    pub(crate) fn holds_messages(&self, now: Instant) -> bool {
        mutant!(LocksReportedUnverified => return false);
        self.awaits_releases()
            || self.lease.until() <= now && self.device_check.is_reading_journal()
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

    /// Repeats the last loan request, once none is pending.
    pub(crate) fn verify_loans(&mut self, now: Instant, engine: &mut Engine<'_>) -> Next {
        if self.verification.loans != LoanCheck::Due || engine.loans.is_pending() {
            return Next::Idle;
        }
        let Some(request) = engine.loans.repetition() else {
            self.verification.loans = LoanCheck::Done;
            self.extend_lease(now, engine);
            return Next::Again;
        };
        if self.send(&ClientRequest::Loan(request)) {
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
