//! Limits on a server's sessions and connections.

use crate::net::framed_stream::BufferLimits;
use crate::net::session::SessionLimits;

/// Sizes of a server's session table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ServerSessionsLimits {
    /// Maximum number of client sessions.
    pub clients_max: u16,
    /// Maximum number of admin sessions, which request reports or pins. Each lasts as long as its
    /// connection.
    pub admins_max: u16,
    /// Number of slots left for connections in the greeting when all sessions are connected.
    pub half_open_max: u16,
    /// The window sizes of each session: `own_requests_max` for the server's requests,
    /// `peer_requests_max` for the client's.
    pub session: SessionLimits,
    /// The buffer sizes of each connection.
    pub buffers: BufferLimits,
}

/// The reason why limits are invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LimitsError {
    /// `half_open_max` is zero, which reserves no slot for greetings.
    NoHalfOpen,
    /// A buffer is smaller than a record.
    Buffers,
    /// A shared window is zero, so lock messages could not be sent in one direction.
    Windows,
}

impl ServerSessionsLimits {
    /// Checks that the limits are valid.
    pub fn validate(&self) -> Result<(), LimitsError> {
        if self.half_open_max == 0 {
            return Err(LimitsError::NoHalfOpen);
        }
        if !self.buffers.is_valid() {
            return Err(LimitsError::Buffers);
        }
        if self.session.own_requests_max == 0 || self.session.peer_requests_max == 0 {
            return Err(LimitsError::Windows);
        }
        Ok(())
    }

    /// Returns the number of connection slots: one per session, plus those for greetings.
    #[must_use]
    pub const fn slots(&self) -> u32 {
        self.clients_max as u32 + self.admins_max as u32 + self.half_open_max as u32
    }

    pub(super) fn members(&self) -> u32 {
        u32::from(self.clients_max) + u32::from(self.admins_max)
    }
}
