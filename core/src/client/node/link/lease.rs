//! The client's lease, and the root requests that renew it.
//!
//! Every root request is a renewal. Its answer proves that the leader heard from the client after
//! the request was made, so the lease runs from that moment. A resend over another connection only
//! shortens it. Admission renews the lease in the same way, from when the greeting was sent.
//!
//! # Invariants
//!
//! * `until` is at most one lease period after both `renewed_at` and the leader's last observed
//!   write to the device: see [`device_check`](super::device_check). A serverless mount is exempt.
//! * `until` stays during a [verification](super::verification).
//! * At most one root request is outstanding.

use super::Link;
use crate::client::node::Violation;
use crate::client::node::engine::Engine;
use crate::client::node::slots::{Park, Slots};
use crate::format::wire::message::{ClientRequest, ManifestRoot};
use crate::mutant;
use crate::node::Next;
use outrider_hal::Instant;

/// An outstanding root request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RootRequest {
    /// The time at which it was made.
    at: Instant,
    /// It was made because no known root is readable.
    wanted: bool,
}

/// The lease and its renewal.
#[derive(Debug)]
pub(crate) struct Lease {
    /// The send time of the last answered renewal.
    renewed_at: Instant,
    until: Instant,
    is_expired: bool,
    request: Option<RootRequest>,
    /// The time of the next renewal.
    request_at: Instant,
    /// No known root is readable, so the reader waits for a new one.
    is_root_wanted: bool,
    /// The number of root requests sent, the last one answered, and the last that quotas wait for.
    requested: u64,
    answered: u64,
    wanted: u64,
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
        requested: 0,
        answered: 0,
        wanted: 0,
    };

    /// The expiry time of the lease.
    pub(crate) fn until(&self) -> Instant {
        self.until
    }

    /// Whether the lease had expired at the last step.
    pub(crate) fn is_expired(&self) -> bool {
        self.is_expired
    }

    /// Records at the start of a step whether the lease has expired.
    pub(crate) fn set_expired(&mut self, is_expired: bool) {
        self.is_expired = is_expired;
    }

    /// Sets the expiry without a renewal, for a mount that has no server.
    pub(crate) fn grant_locally(&mut self, until: Instant) {
        self.until = until;
    }

    /// Makes a root request due at once, because no known root is readable.
    pub(crate) fn want_root(&mut self) {
        self.is_root_wanted = true;
    }

    /// Whether the reader waits for a root. Clears the flag.
    pub(crate) fn take_root_wanted(&mut self) -> bool {
        core::mem::take(&mut self.is_root_wanted)
    }

    /// The number of the next root request.
    pub(crate) fn next_request(&self) -> u64 {
        self.requested + 1
    }

    /// Makes a new root request due, and returns its number.
    pub(crate) fn ask_for_root(&mut self) -> u64 {
        self.wanted = self.requested + 1;
        self.wanted
    }

    /// Whether the root request with this number, or a later one, was answered.
    pub(crate) fn has_root(&self, request: u64) -> bool {
        self.answered >= request
    }

    /// Whether a scan or a quota waits for a root that has not been requested yet.
    fn is_request_awaited(&self, slots: &Slots<'_>) -> bool {
        self.wanted > self.requested
            || slots
                .waits(|park| matches!(park, Park::Feed { question } if *question > self.requested))
    }

    /// Counts such a request as answered, on a volume whose root never changes. Returns whether
    /// there was one.
    pub(crate) fn answer_locally(&mut self, slots: &Slots<'_>) -> bool {
        let is_awaited = self.is_request_awaited(slots);
        self.requested += u64::from(is_awaited);
        self.answered = self.requested;
        is_awaited
    }

    /// Counts an answered greeting as a renewal, and makes a root request due.
    pub(super) fn on_admitted(&mut self, now: Instant, greeted_at: Instant) {
        self.renew(greeted_at);
        self.request_at = now;
    }

    /// Takes the outstanding request, which has been answered.
    pub(crate) fn take_request(&mut self) -> Option<RootRequest> {
        self.request.take()
    }

    /// Handles a refused root request.
    pub(crate) fn on_request_failed(&mut self, retry_at: Instant) {
        (self.request, self.request_at) = (None, retry_at);
    }

    fn renew(&mut self, sent_at: Instant) {
        self.renewed_at = self.renewed_at.max(sent_at);
    }
}

impl Link<'_> {
    /// Extends the lease as far as the last renewal and the device check allow.
    pub(crate) fn extend_lease(&mut self, now: Instant, engine: &mut Engine<'_>) {
        self.verify_journal(now, engine);
        if self.is_verifying() {
            return;
        }
        let lease = &mut self.lease;
        let from = lease.renewed_at.min(self.device_check.proven_at());
        mutant!(MountWithoutDeviceCheck => let from = lease.renewed_at);
        let until = from.plus(engine.config.timing.lease);
        lease.until = lease.until.max(until);
        if lease.until > now {
            self.verification.forget_journal();
        }
        engine.locks.handle_lease(now, until);
    }

    /// Sends a root request if a renewal is due, or if the reader or a feed walk needs a root.
    pub(crate) fn request_root(&mut self, now: Instant, engine: &mut Engine<'_>) -> Next {
        let Lease { request: None, request_at, is_root_wanted, .. } = self.lease else {
            return Next::Idle;
        };
        if now < request_at && !is_root_wanted && !self.lease.is_request_awaited(&engine.slots) {
            return Next::At(request_at);
        }
        if self.send(&ClientRequest::Root) {
            engine.counters.roots += 1;
            self.lease.requested += 1;
            self.lease.request = Some(RootRequest { at: now, wanted: is_root_wanted });
            self.lease.request_at = now.plus(engine.config.timing.renew);
        }
        Next::Idle
    }

    /// Renews the lease with the answer to a root request, whose root has been recorded.
    pub(crate) fn on_root(
        &mut self,
        now: Instant,
        request: RootRequest,
        root: &ManifestRoot,
        engine: &mut Engine<'_>,
    ) -> Result<(), Violation> {
        self.lease.answered = self.lease.requested;
        if request.wanted {
            self.lease.is_root_wanted = false;
            engine.reader.answer_root(root).map_err(|_| Violation)?;
        }
        self.lease.renew(request.at);
        self.verification.on_renewed(request.at);
        self.extend_lease(now, engine);
        self.leader.reset_backoff();
        Ok(())
    }
}
