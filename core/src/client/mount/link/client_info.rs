//! Client information: the host name, mount point and clock that servers show in their reports.
//!
//! # Invariants
//!
//! * It is sent to each leader that has admitted the client and supports it, and again whenever the
//!   platform updates it.

use super::Link;
use crate::client::mount::Mount;
use crate::format::wire::Kind;
use crate::format::wire::greeting::FEATURE_CARDS;
use crate::format::wire::message::{Card, ClientRequest};
use outrider_hal::Instant;

/// The client information, and whether the leader has it.
#[derive(Default)]
pub(super) struct Introduction {
    /// When it was set, and its value then.
    card: Option<(Instant, Card)>,
    is_sent: bool,
}

impl Introduction {
    /// The host's wall clock in milliseconds since 1970; 0 if unknown.
    pub(super) fn clock_ms(&self, now: Instant) -> u64 {
        self.card
            .as_ref()
            .map_or(0, |(given_at, card)| card.after(now.since(*given_at)).clock_ms.get())
    }

    /// Marks it as unsent, for a new session.
    pub(super) fn begin(&mut self) {
        self.is_sent = false;
    }
}

impl Link<'_> {
    /// Sends the client information if the leader supports it and does not have it.
    pub(super) fn send_client_info(&mut self, now: Instant) {
        let Some((given_at, card)) = self.client_info.card else { return };
        let session = &mut self.leader.session;
        let can = session.is_up() && session.has(FEATURE_CARDS);
        if self.client_info.is_sent || !can || session.can_request(Kind::Introduce).is_err() {
            return;
        }
        let card = card.after(now.since(given_at));
        self.client_info.is_sent = session.request(&ClientRequest::Introduce(card)).is_ok();
    }
}

impl Mount<'_> {
    /// Sets the client information.
    pub fn introduce(&mut self, now: Instant, card: &Card) {
        self.link.client_info = Introduction { card: Some((now, *card)), is_sent: false };
    }
}
