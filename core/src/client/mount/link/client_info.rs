//! What people call this mount: servers are told, for their reports.
//!
//! # Invariants
//!
//! * It is told to each server that has welcomed the mount and can take it, and again whenever the
//!   platform gives it anew.
//!
//! What this module deliberately doesn't know: hosts and paths.

use crate::client::mount::{Life, Mount};
use crate::format::wire::Kind;
use crate::format::wire::greeting::FEATURE_CARDS;
use crate::format::wire::message::{Card, ClientRequest};
use outrider_hal::Instant;

/// The card, and whether the server has it.
#[derive(Default)]
pub(in crate::client::mount) struct Introduction {
    /// As it was given, and when.
    card: Option<(Instant, Card)>,
    told: bool,
}

impl Introduction {
    /// What the host's clock says: milliseconds since 1970; 0 if that isn't known.
    pub(in crate::client::mount) fn clock_ms(&self, now: Instant) -> u64 {
        self.card
            .as_ref()
            .map_or(0, |(given_at, card)| card.after(now.since(*given_at)).clock_ms.get())
    }

    /// Another server has welcomed the mount.
    pub(in crate::client::mount) fn begin(&mut self) {
        self.told = false;
    }
}

impl Mount<'_> {
    /// What it is called from now on.
    pub fn introduce(&mut self, now: Instant, card: &Card) {
        self.introduction = Introduction { card: Some((now, *card)), told: false };
    }

    pub(in crate::client::mount) fn step_introduction(&mut self, now: Instant) {
        let Some((given_at, card)) = self.introduction.card else { return };
        let session = &mut self.way.session;
        let can = session.is_up() && session.has(FEATURE_CARDS) && self.life == Life::Mounted;
        if self.introduction.told || !can || session.can_request(Kind::Introduce).is_err() {
            return;
        }
        let card = card.after(now.since(given_at));
        self.introduction.told = session.request(&ClientRequest::Introduce(card)).is_ok();
    }
}
