//! Client information: the host name, mount point and clock that servers show in their reports.
//!
//! # Invariants
//!
//! * It is sent to each leader that has admitted the client and supports it, and again whenever the
//!   platform updates it.

use super::Link;
use crate::format::wire::message::{ClientInfo, ClientRequest};
use outrider_hal::Instant;

/// The client information, and whether the leader has it.
#[derive(Default)]
pub(super) struct ClientInfoState {
    /// The time at which it was set, and its value then.
    info: Option<(Instant, ClientInfo)>,
    is_sent: bool,
}

impl ClientInfoState {
    /// The host's wall clock in milliseconds since 1970; 0 if unknown.
    pub(super) fn clock_ms(&self, now: Instant) -> u64 {
        self.info.as_ref().map_or(0, |(given_at, client_info)| {
            client_info.after(now.since(*given_at)).clock_ms.get()
        })
    }

    /// Marks it as unsent, for a new session.
    pub(super) fn mark_unsent(&mut self) {
        self.is_sent = false;
    }
}

impl Link<'_> {
    /// Sends the client information if the leader supports it and does not have it.
    pub(crate) fn send_client_info(&mut self, now: Instant) {
        if let ClientInfoState { info: Some((given_at, info)), is_sent: false } = &self.client_info
        {
            let request = ClientRequest::SetClientInfo(info.after(now.since(*given_at)));
            self.client_info.is_sent = self.send(&request);
        }
    }

    /// Sets the client information.
    pub(crate) fn set_client_info(&mut self, now: Instant, client_info: &ClientInfo) {
        self.client_info = ClientInfoState { info: Some((now, *client_info)), is_sent: false };
    }
}
