//! Notices that the data of a file may have changed although its version has not.
//!
//! Clients keep the cached blocks of a file whose version is the same under a new grant.
//!
//! # Invariants
//!
//! * All clients are owed a notice once a client has reported such a write or is evicted, and when
//!   one that has had a write lock leaves. A client is also owed one after each greeting.
//! * A client gets no lock message while it is owed one. Its session delivers in order.

use crate::format::wire::message::ServerRequest;
use crate::net::{ServerSessions, SessionId};

/// The state of one client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::server) enum Recipient {
    /// It has not greeted in this term, so it releases no lock.
    Absent,
    /// It is owed a notice.
    Owed,
    /// Its session has the last notice.
    Notified,
}

impl Recipient {
    /// Sends the client the notice that `is_due`, or that it is still owed. Returns whether it may
    /// get lock messages.
    pub(in crate::server) fn notify(
        &mut self,
        is_due: bool,
        session: SessionId,
        sessions: &mut ServerSessions<'_>,
    ) -> bool {
        if *self == Recipient::Owed || (is_due && *self == Recipient::Notified) {
            let is_sent = sessions.request(session, &ServerRequest::VersionsNotify(1)).is_ok();
            *self = if is_sent { Recipient::Notified } else { Recipient::Owed };
        }
        *self != Recipient::Owed
    }
}

/// The leader's state. See the module.
#[derive(Debug, Default)]
pub(in crate::server) struct VersionNotices {
    is_due: bool,
}

impl VersionNotices {
    /// Records that a client may have changed a file's data but not its version.
    pub(in crate::server) fn note_unversioned_write(&mut self) {
        self.is_due = true;
    }

    /// Returns whether all clients are owed a new notice.
    pub(in crate::server) fn poll_due(&mut self) -> bool {
        core::mem::take(&mut self.is_due)
    }
}
