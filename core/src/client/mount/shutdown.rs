//! Shutdown: a clean unmount, an eviction or a permanent refusal, each followed by a farewell.
//!
//! ```text
//! Joining, Mounted --leave--> Leaving -- all durable ----------------> farewell --> Left
//!      |                         |
//!      +-------------------------+-- evicted -----> Evicted -- drained --> farewell
//!      |                         |
//!      +-------------------------+-- refused -----> Refused -- drained --> farewell
//! ```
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
//!   the platform may replace it ([`succession`](super::succession)).

use super::ops::aborts;
use super::{Lifecycle, Mount, space};
use crate::format::Term;
use crate::format::quorum::Slot;
use crate::format::wire::message::ClientRequest;
use crate::format::wire::{ErrorCode, Kind};
use crate::mutant::{Mutant, is_active};
use outrider_hal::{Endpoint, Instant};

/// The reason why a mount has failed without being evicted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refusal {
    /// The server has repeatedly refused its requests with this error.
    Disagreement(ErrorCode),
    /// The server at this address leads the volume on another device.
    OtherDevice(Endpoint),
    /// The device no longer holds the volume.
    VolumeGone,
    /// The server in this slot uses the volume of a [snapshot mount](super::SnapshotVolume).
    InUse(Slot),
    /// The volume has grown beyond the size that this host sees.
    SmallDevice {
        /// Blocks of the volume.
        volume: u64,
        /// Blocks of the device.
        device: u64,
    },
    /// The volume's settings have these features, which this program does not support.
    UnknownFeatures(u64),
    /// The device may have lost an [allocating write](crate::client::op::Transfer::is_allocating),
    /// so the client has withdrawn. Its state is `Evicted`, because a new client can replace it.
    LostWrite,
}

/// Consecutive refusals of one kind of request after which the mount fails.
const REFUSALS_MAX: u8 = 4;

/// State of the shutdown.
#[derive(Debug, Default)]
pub(super) struct Shutdown {
    /// Consecutive refusals of transactions, and of loans.
    transactions: u8,
    loans: u8,
    /// The reason for a failure other than eviction.
    pub(super) refusal: Option<Refusal>,
    /// No more requests are sent, so that the farewell can be.
    pub(super) quiescing: bool,
    /// The session's messages from before the eviction have been discarded.
    is_session_reset: bool,
    farewell_sent: bool,
    /// The farewell is not sent before this time.
    farewell_at: Instant,
    /// The farewell was answered, or needs no answer.
    pub(super) is_complete: bool,
}

impl Mount<'_> {
    /// A transaction was carried out.
    pub(super) fn note_transaction_done(&mut self) {
        self.shutdown.transactions = 0;
    }

    /// A loan was made.
    pub(super) fn note_loan_done(&mut self) {
        self.shutdown.loans = 0;
    }

    /// Counts a refused transaction.
    pub(super) fn note_transaction_refused(&mut self, now: Instant, error: ErrorCode) {
        if disagrees(error) || error == ErrorCode::TooMany {
            self.shutdown.transactions += 1;
            self.check_refusals(now, error);
        }
    }

    /// Counts a refused loan. `TooMany` is transient here: it ends when some extents are used.
    pub(super) fn note_loan_refused(&mut self, now: Instant, error: ErrorCode) {
        if disagrees(error) {
            self.shutdown.loans += 1;
            self.check_refusals(now, error);
        }
    }

    fn check_refusals(&mut self, now: Instant, error: ErrorCode) {
        let most = self.shutdown.transactions.max(self.shutdown.loans);
        if most >= REFUSALS_MAX && !self.has_ended() {
            self.refuse(now, Refusal::Disagreement(error));
        }
    }

    /// Fails a joining mount if its device is not the leader's.
    pub(super) fn check_foreign_leader(&mut self, now: Instant) {
        if let (Lifecycle::Joining, Some(at)) = (self.lifecycle, self.link.leader.foreign_leader())
        {
            self.refuse(now, Refusal::OtherDevice(at));
        }
    }

    pub(super) fn refuse(&mut self, now: Instant, refusal: Refusal) {
        self.shutdown.refusal = Some(refusal);
        self.abort(now, Lifecycle::Refused);
    }

    /// Handles an eviction: the client's locks have been reassigned.
    pub(super) fn on_evicted(&mut self, now: Instant) {
        if self.lifecycle != Lifecycle::Evicted {
            self.abort(now, Lifecycle::Evicted);
            self.link.leader.end();
        }
    }

    fn abort(&mut self, now: Instant, lifecycle: Lifecycle) {
        if !self.has_ended() {
            self.note_losses();
        }
        self.lifecycle = lifecycle;
        self.shutdown.quiescing = true;
        self.engine.loans.close();
        self.orphans.abandon();
        self.engine.file_locks.handle_eviction();
        aborts::fail_all(now, &mut self.engine);
    }

    /// Completes the shutdown: the farewell was answered, or needs no answer.
    pub(super) fn on_farewell_done(&mut self) {
        match self.lifecycle {
            Lifecycle::Joining | Lifecycle::Mounted | Lifecycle::Leaving => {
                self.lifecycle = Lifecycle::Left;
            }
            Lifecycle::Left | Lifecycle::Evicted | Lifecycle::Refused => {}
        }
        self.shutdown.is_complete = true;
        self.link.leader.end();
    }

    /// The farewell was refused.
    pub(super) fn on_farewell_failed(&mut self, later: Instant) {
        self.shutdown.farewell_sent = false;
        self.shutdown.farewell_at = later;
    }

    /// Advances the shutdown.
    pub(super) fn step_shutdown(&mut self, now: Instant) {
        self.advance_shutdown(now);
        // A farewell that is due and unsent waits for an event, such as the answer to a request.
        if self.shutdown.farewell_at <= now && !is_active(Mutant::FarewellStaysDue) {
            self.shutdown.farewell_at = Instant(0);
        }
    }

    fn advance_shutdown(&mut self, now: Instant) {
        match self.lifecycle {
            Lifecycle::Joining | Lifecycle::Mounted | Lifecycle::Left => {}
            Lifecycle::Leaving => self.step_leaving(now),
            Lifecycle::Evicted | Lifecycle::Refused
                if self.shutdown.is_complete || !self.is_drained() => {}
            Lifecycle::Evicted | Lifecycle::Refused if self.is_unrecorded() => {
                self.on_farewell_done();
            }
            Lifecycle::Refused => self.send_farewell(now),
            Lifecycle::Evicted => {
                if self.shutdown.is_session_reset || !self.link.leader.session.is_idle() {
                    return self.send_farewell(now);
                }
                self.shutdown.is_session_reset = true;
                self.shutdown.farewell_sent = false;
                self.link.leader.session.discard_messages();
                self.send_farewell(now);
                self.link.leader.restart();
            }
        }
    }

    /// Once everything is durable and drained, sends the farewell after all earlier requests have
    /// been answered.
    fn step_leaving(&mut self, now: Instant) {
        if self.link.leader.session.client().is_none() && !self.link.is_up() {
            // No server has admitted the client. One that has recorded it will time it out.
            self.lifecycle = Lifecycle::Left;
            return self.link.leader.end();
        }
        let is_idle = self.engine.transactions.is_idle() && !self.engine.journal.is_writing();
        let durable = is_idle && !self.engine.is_dirty();
        let has_freed = self.orphans.is_empty()
            && !space::has_last_trims(self.conditions(), &self.engine, &self.link);
        // The leader needs the client's answer to the end of a freeze.
        if self.is_drained() && has_freed && durable && !self.is_freezing() {
            self.engine.loans.close();
            self.shutdown.quiescing = true;
            if self.is_unrecorded() {
                return self.on_farewell_done();
            }
            self.send_farewell(now);
        }
    }

    fn send_farewell(&mut self, now: Instant) {
        // The farewell releases all locks, so the kernel's TTLs under them must have expired.
        if !is_active(Mutant::ExitReportedBeforeTtl) {
            self.shutdown.farewell_at =
                self.shutdown.farewell_at.max(self.engine.locks.cached_until());
        }
        let due = !self.shutdown.farewell_sent && self.shutdown.farewell_at <= now;
        if due && self.link.can_send(Kind::Farewell) {
            self.shutdown.farewell_sent =
                self.link.leader.session.request(&ClientRequest::Farewell).is_ok();
        }
    }

    /// Whether the farewell needs no answer. Either no server has admitted the client, and one that
    /// has recorded it will time it out. Or the leader that admitted it, or a later one, has shut
    /// down cleanly with no client recorded. Then the farewell was executed or the client was
    /// fenced, and no server may be left to answer. An earlier leader's block proves nothing, since
    /// the client was recorded after it.
    fn is_unrecorded(&self) -> bool {
        let admitted = self.link.leader.session.term();
        let since = if is_active(Mutant::VacancyBeforeWelcome) { Term::NONE } else { admitted };
        self.link.leader.session.client().is_none() || self.link.leader.watcher.is_vacated(since)
    }

    /// Whether the client is unmounting, has no connection to a server, and has nothing to commit
    /// or to write. Only the farewell is missing, so its owner may stop waiting without losing
    /// anything. The servers then treat the client as crashed.
    #[must_use]
    pub fn lacks_only_farewell(&self) -> bool {
        self.lifecycle == Lifecycle::Leaving
            && !self.link.is_up()
            && !self.engine.is_dirty()
            && self.is_quiet()
    }

    /// The time at which the farewell is due.
    pub(super) fn shutdown_timeout(&self) -> Option<Instant> {
        let Shutdown { quiescing, farewell_sent, is_complete, farewell_at, .. } = self.shutdown;
        (quiescing && !farewell_sent && !is_complete && farewell_at > Instant(0))
            .then_some(farewell_at)
    }

    /// Whether the mount has no operation in progress and no I/O in flight.
    pub(super) fn is_drained(&self) -> bool {
        self.engine.slots.used() == 0
            && (!self.engine.has_write_behind || is_active(Mutant::ReturnedUnwritten))
            && self.engine.transactions.in_flight() == 0
            && self.engine.journal.in_flight() == 0
            && self.engine.zeroing.in_flight() == 0
            && !self.is_discarding()
            && self.engine.compactor.is_idle()
    }
}

/// Whether a refusal means that server and client disagree.
fn disagrees(error: ErrorCode) -> bool {
    matches!(error, ErrorCode::Invalid | ErrorCode::Stale)
}
