//! The client's lease, and the root requests that renew it.
//!
//! Every root request is a renewal. Its answer proves that the leader heard from the client after
//! the request was made, so the lease runs from that moment. A resend over another connection only
//! shortens it. Admission renews the lease in the same way, from when the greeting was sent.
//!
//! # Invariants
//!
//! * `until` is at most one lease period after both `renewed_at` and the leader's last observed
//!   write to the device: see [`device_check`](super::device_check). A snapshot mount is exempt.
//! * At most one root request is outstanding.

use crate::client::mount::{Lifecycle, Mount, Violation};
use crate::format::Seq;
use crate::format::wire::message::{ClientRequest, RootNow};
use crate::mutant::{Mutant, is_active};
use outrider_hal::Instant;

/// An outstanding root request.
#[derive(Debug, Clone, Copy)]
struct RootRequest {
    /// The time at which it was made.
    at: Instant,
    /// It was made because no known root is readable.
    wanted: bool,
}

/// The lease and its renewal.
#[derive(Debug)]
pub(in crate::client::mount) struct Lease {
    /// The send time of the last answered renewal.
    renewed_at: Instant,
    until: Instant,
    is_expired: bool,
    request: Option<RootRequest>,
    /// The time of the next renewal.
    request_at: Instant,
    /// No known root is readable, so the reader waits for a new one.
    is_root_wanted: bool,
}

impl Lease {
    /// The lease of a client that has not been admitted yet.
    pub(super) const NONE: Lease = Lease {
        renewed_at: Instant(0),
        until: Instant(0),
        is_expired: true,
        request: None,
        request_at: Instant(0),
        is_root_wanted: false,
    };

    /// The expiry time of the lease.
    pub(in crate::client::mount) fn until(&self) -> Instant {
        self.until
    }

    /// Whether the lease had expired at the last step.
    pub(in crate::client::mount) fn is_expired(&self) -> bool {
        self.is_expired
    }

    /// Records at the start of a step whether the lease has expired.
    pub(in crate::client::mount) fn set_expired(&mut self, is_expired: bool) {
        self.is_expired = is_expired;
    }

    /// Sets the expiry without a renewal, for a mount that has no server.
    pub(in crate::client::mount) fn grant_locally(&mut self, until: Instant) {
        self.until = until;
    }

    /// The time of the next renewal; `None` while one is outstanding.
    pub(in crate::client::mount) fn renewal_due(&self) -> Option<Instant> {
        self.request.is_none().then_some(self.request_at)
    }

    /// Makes a root request due at once, because no known root is readable.
    pub(in crate::client::mount) fn want_root(&mut self) {
        self.is_root_wanted = true;
    }

    /// Whether the reader waits for a root. Clears the flag.
    pub(in crate::client::mount) fn take_root_wanted(&mut self) -> bool {
        core::mem::take(&mut self.is_root_wanted)
    }

    /// Counts an answered greeting as a renewal, and makes a root request due.
    pub(super) fn on_admitted(&mut self, now: Instant, greeted_at: Instant) {
        self.renew(greeted_at);
        self.request_at = now;
    }

    /// Handles a refused root request.
    pub(super) fn on_request_failed(&mut self, retry_at: Instant) {
        (self.request, self.request_at) = (None, retry_at);
    }

    fn renew(&mut self, sent_at: Instant) {
        self.renewed_at = self.renewed_at.max(sent_at);
    }
}

impl Mount<'_> {
    /// Extends the lease as far as the last renewal and the device check allow.
    pub(super) fn extend_lease(&mut self, now: Instant) {
        let lease = &mut self.link.lease;
        let from = if is_active(Mutant::MountWithoutDeviceCheck) {
            lease.renewed_at
        } else {
            lease.renewed_at.min(self.link.device_check.proven_at())
        };
        let until = from.plus(self.config.timing.lease);
        lease.until = lease.until.max(until);
        self.locks.handle_lease(now, until);
    }

    /// Sends a root request if a renewal is due, or if the reader or a feed walk needs a root.
    pub(super) fn request_root(&mut self, now: Instant) {
        let Lease { request, request_at, is_root_wanted, .. } = self.link.lease;
        let due = request_at <= now || is_root_wanted || self.ops.wants_feed();
        if due && request.is_none() && self.link.send(&ClientRequest::Root) {
            self.counters.roots += 1;
            self.ops.feed.on_root_requested();
            self.link.lease.request = Some(RootRequest { at: now, wanted: is_root_wanted });
            self.link.lease.request_at = now.plus(self.config.timing.renew);
        }
    }

    /// Handles the answer to a root request. The first one completes joining.
    pub(super) fn on_root(&mut self, now: Instant, answer: &RootNow) -> Result<(), Violation> {
        let Some(request) = self.link.lease.request.take() else { return Err(Violation) };
        self.note_root(&answer.root)?;
        self.ops.feed.note_stable(answer.seq_stable);
        self.ops.feed.answered();
        if request.wanted {
            self.link.lease.is_root_wanted = false;
            self.reader.answer_root(&answer.root).map_err(|_| Violation)?;
        }
        self.link.lease.renew(request.at);
        self.extend_lease(now);
        self.link.leader.reset_backoff();
        if self.transactions.seq().is_none() {
            if answer.seq_open == Seq(0) {
                return Err(Violation);
            }
            self.transactions.open(answer.seq_open);
            if self.lifecycle == Lifecycle::Joining {
                self.lifecycle = Lifecycle::Mounted;
            }
        }
        Ok(())
    }
}
