//! Client information: the host name, mount point and clock that servers show in their reports.
//!
//! # Invariants
//!
//! * It is sent to each leader that has admitted the client and supports it, and again whenever the
//!   platform updates it.

use crate::client::mount::{Life, Mount};
use crate::format::wire::Kind;
use crate::format::wire::greeting::FEATURE_CARDS;
use crate::format::wire::message::{Card, ClientRequest};
use outrider_hal::Instant;

/// The client information, and whether the leader has it.
#[derive(Default)]
pub(in crate::client::mount) struct Introduction {
    /// When it was set, and its value then.
    card: Option<(Instant, Card)>,
    is_sent: bool,
}

impl Introduction {
    /// The host's wall clock in milliseconds since 1970; 0 if unknown.
    pub(in crate::client::mount) fn clock_ms(&self, now: Instant) -> u64 {
        self.card
            .as_ref()
            .map_or(0, |(given_at, card)| card.after(now.since(*given_at)).clock_ms.get())
    }

    /// Marks it as unsent, for a new session.
    pub(in crate::client::mount) fn begin(&mut self) {
        self.is_sent = false;
    }
}

impl Mount<'_> {
    /// Sets the client information.
    pub fn introduce(&mut self, now: Instant, card: &Card) {
        self.introduction = Introduction { card: Some((now, *card)), is_sent: false };
    }

    pub(in crate::client::mount) fn step_introduction(&mut self, now: Instant) {
        let Some((given_at, card)) = self.introduction.card else { return };
        let session = &mut self.way.session;
        let can = session.is_up() && session.has(FEATURE_CARDS) && self.life == Life::Mounted;
        if self.introduction.is_sent || !can || session.can_request(Kind::Introduce).is_err() {
            return;
        }
        let card = card.after(now.since(given_at));
        self.introduction.is_sent = session.request(&ClientRequest::Introduce(card)).is_ok();
    }
}
