//! The client's membership: its lifecycle state, which ends with a clean unmount, an eviction or a
//! permanent refusal, each followed by a farewell.
//!
//! ```text
//! Joining, Mounted --leave--> Leaving -- all durable ----------------> farewell --> Left
//!      |                         |
//!      +-------------------------+-- evicted -----> Evicted -- drained --> farewell
//!      |                         |
//!      +-------------------------+-- refused -----> Refused -- drained --> farewell
//! ```
//!
//! # Invariants
//!
//! * Once `quiescing` is set, the client sends only its farewell, and ignores revokes. So it begins
//!   no deletion and no transaction, and the farewell waits for no work that turns up later.
//!
//! # A leader on another device
//!
//! If the volume has a leader on another device and none on the client's, one device is a copy of
//! the other. The mount fails before any server has recorded it.
//!
//! # Permanent refusals
//!
//! [`Invalid`](ErrorCode::Invalid) and [`Stale`](ErrorCode::Stale), and for a transaction
//! [`TooMany`](ErrorCode::TooMany), mean that server and client disagree about the loans or the
//! open transaction. No retry corrects that. A client that continued would accept changes that
//! never become durable, and keep locks that it cannot release, blocking other clients for ever. So
//! after a few tries it fails as if it were evicted: changes that are not durable are lost, every
//! request fails, and it reports the reason. A new mount starts from state that the servers know.
//!
//! # Invariants
//!
//! * The farewell is sent only when the mount is *drained*: it has no I/O in flight on the device
//!   or in the platform, and will start none. So the farewell proves that its loans are free, even
//!   after an eviction.
//! * The farewell is complete when it is answered, or when a quorum block proves that the client's
//!   record is gone: after the last client's farewell the servers may have shut down, and the
//!   answer may be lost. Otherwise the client waits for a later server to answer.
//! * A failed mount sends its farewell by itself. Its requests keep failing; after an eviction
//!   the platform may replace it ([`failure`](super::failure)).

use super::Lifecycle;
use super::conditions::Conditions;
use super::engine::Engine;
use super::link::Link;
use super::refusal::Refusal;
use crate::format::Term;
use crate::format::wire::ErrorCode;
use crate::format::wire::message::ClientRequest;
use crate::mutant;
use crate::node::Next;
use outrider_hal::Instant;

/// Consecutive refusals of one kind of request after which the mount fails.
const REFUSALS_MAX: u8 = 4;

/// The work of the other parts that the farewell waits for.
#[derive(Debug, Clone, Copy)]
pub(super) struct Remaining {
    /// No operation is in progress, and no I/O is in flight.
    pub(super) is_drained: bool,
    /// No orphan or preallocation is left to free.
    pub(super) has_freed: bool,
}

/// The part of a mount that joins and leaves the volume.
#[derive(Debug, Default)]
pub(super) struct Membership {
    lifecycle: Lifecycle,
    /// Consecutive refusals of transactions, and of loans.
    transactions: u8,
    loans: u8,
    refusal: Option<Refusal>,
    quiescing: bool,
    /// The session's messages from before the eviction have been discarded.
    is_session_reset: bool,
    farewell_sent: bool,
    /// The farewell is not sent before this time.
    farewell_at: Instant,
    is_complete: bool,
}

impl Membership {
    pub(super) fn lifecycle(&self) -> Lifecycle {
        self.lifecycle
    }

    /// The reason for a failure other than eviction.
    pub(super) fn refusal(&self) -> Option<Refusal> {
        self.refusal
    }

    /// Whether no more requests are sent, so that the farewell can be.
    pub(super) fn is_quiescing(&self) -> bool {
        self.quiescing
    }

    /// Whether the farewell was answered, or needs no answer.
    pub(super) fn is_farewell_done(&self) -> bool {
        self.is_complete
    }

    /// Completes joining, unless the unmount has begun.
    pub(super) fn on_joined(&mut self) {
        if self.lifecycle == Lifecycle::Joining {
            self.lifecycle = Lifecycle::Mounted;
        }
    }

    /// Begins the unmount, unless the mount has ended.
    pub(super) fn leave(&mut self) {
        if !self.lifecycle.has_ended() {
            self.lifecycle = Lifecycle::Leaving;
        }
    }

    /// Records that the mount has failed for this reason, or else by an eviction.
    pub(super) fn on_failed(&mut self, refusal: Option<Refusal>) {
        self.lifecycle = refusal.map_or(Lifecycle::Evicted, |_| Lifecycle::Refused);
        self.refusal = refusal.or(self.refusal);
        self.quiescing = true;
    }

    /// Counts a refused transaction. Fails if the mount must.
    pub(super) fn note_transaction_refused(&mut self, error: ErrorCode) -> Result<(), Refusal> {
        count(&mut self.transactions, error, disagrees(error) || error == ErrorCode::TooMany)
    }

    /// Counts a refused loan. `TooMany` is transient here: it ends when some extents are used.
    pub(super) fn note_loan_refused(&mut self, error: ErrorCode) -> Result<(), Refusal> {
        count(&mut self.loans, error, disagrees(error))
    }

    /// A transaction was carried out.
    pub(super) fn note_transaction_done(&mut self) {
        self.transactions = 0;
    }

    /// A loan was made.
    pub(super) fn note_loan_done(&mut self) {
        self.loans = 0;
    }

    /// Completes the shutdown: the farewell was answered, or needs no answer.
    pub(super) fn on_farewell_done(&mut self, link: &mut Link<'_>) {
        match self.lifecycle {
            Lifecycle::Joining | Lifecycle::Mounted | Lifecycle::Leaving => {
                self.lifecycle = Lifecycle::Left;
            }
            Lifecycle::Left | Lifecycle::Evicted | Lifecycle::Refused => {}
        }
        self.is_complete = true;
        link.leader.end();
    }

    /// The farewell was refused.
    pub(super) fn on_farewell_failed(&mut self, later: Instant) {
        self.farewell_sent = false;
        self.farewell_at = later;
    }

    /// Advances the shutdown.
    pub(super) fn step(
        &mut self,
        now: Instant,
        mount: Conditions,
        work: Remaining,
        engine: &mut Engine<'_>,
        link: &mut Link<'_>,
    ) -> Next {
        let is_quiescing = self.quiescing;
        mutant!(FarewellAwaitsLateWork => let is_quiescing = false);
        match self.lifecycle {
            Lifecycle::Joining | Lifecycle::Mounted | Lifecycle::Left => return Next::Idle,
            Lifecycle::Leaving if link.leader.session.client().is_none() && !link.is_up() => {
                // No server has admitted the client. One that has recorded it will time it out.
                self.lifecycle = Lifecycle::Left;
                link.leader.end();
                return Next::Idle;
            }
            _ if self.is_complete || !work.is_drained => return Next::Idle,
            Lifecycle::Leaving if !is_quiescing => {
                let is_idle = engine.transactions.is_idle() && !engine.journal.is_writing();
                // The leader needs the client's answer to the end of a freeze.
                let is_committed = !engine.is_dirty() && engine.fs.marks.is_empty();
                if !is_idle || !is_committed || !work.has_freed || mount.is_freezing {
                    return Next::Idle;
                }
                engine.loans.close();
                self.quiescing = true;
            }
            Lifecycle::Leaving | Lifecycle::Evicted | Lifecycle::Refused => {}
        }
        if is_unrecorded(link) {
            self.on_farewell_done(link);
            return Next::Idle;
        }
        if self.lifecycle == Lifecycle::Evicted
            && !self.is_session_reset
            && link.leader.session.is_idle()
        {
            (self.is_session_reset, self.farewell_sent) = (true, false);
            link.leader.session.discard_messages();
            link.leader.restart();
        }
        self.send_farewell(now, engine, link)
    }

    /// Sends the farewell, which the session takes once all earlier requests have been answered.
    fn send_farewell(&mut self, now: Instant, engine: &Engine<'_>, link: &mut Link<'_>) -> Next {
        // The farewell releases all locks, so the kernel's TTLs under them must have expired.
        let cached_until = engine.locks.cached_until();
        mutant!(ExitReportedBeforeTtl => let cached_until = Instant(0));
        self.farewell_at = self.farewell_at.max(cached_until);
        if now < self.farewell_at {
            return Next::At(self.farewell_at);
        }
        self.farewell_sent = self.farewell_sent || link.send(&ClientRequest::Farewell);
        mutant!(FarewellStaysDue if !self.farewell_sent => return Next::At(self.farewell_at));
        Next::Idle
    }
}

/// Whether a refusal means that server and client disagree.
fn disagrees(error: ErrorCode) -> bool {
    matches!(error, ErrorCode::Invalid | ErrorCode::Stale)
}

/// Whether the farewell needs no answer. Either no server has admitted the client, and one that
/// has recorded it will time it out. Or the leader that admitted it, or a later one, has shut
/// down cleanly with no client recorded. Then the farewell was executed or the client was
/// fenced, and no server may be left to answer. An earlier leader's block proves nothing, since
/// the client was recorded after it.
fn is_unrecorded(link: &Link<'_>) -> bool {
    let admitted = link.leader.session.term();
    mutant!(VacancyBeforeWelcome => let admitted = Term::NONE);
    link.leader.session.client().is_none() || link.leader.watcher.is_vacated(admitted)
}

fn count(refusals: &mut u8, error: ErrorCode, is_permanent: bool) -> Result<(), Refusal> {
    *refusals = refusals.saturating_add(is_permanent.into());
    if *refusals < REFUSALS_MAX { Ok(()) } else { Err(Refusal::Disagreement(error)) }
}
