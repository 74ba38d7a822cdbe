//! Notices that the data of a file may have changed although its version has not.
//!
//! Clients keep the cached blocks of a file whose version is the same under a new grant.
//!
//! # Invariants
//!
//! * All clients are owed a notice once a client has reported such a write or is evicted, and when
//!   one that has had a write lock leaves. A client is also owed one after each greeting.
//! * A client gets no lock message while it is owed one. Its session delivers in order.
//! * Versions are called reliable only while all clients that have greeted report such writes.

use crate::format::wire::Kind;
use crate::format::wire::message::ServerRequest;
use crate::mutant;
use crate::net::{ServerSessions, SessionId};
use outrider_hal::StreamId;

/// The state of one client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::server) enum Recipient {
    /// It has not greeted in this term, so it releases no lock.
    Absent,
    /// Its program neither reports writes nor takes notices.
    Older,
    /// It is owed a notice.
    Owed,
    /// Its session has the last notice.
    Notified,
}

impl Recipient {
    /// Handles the client's greeting on this connection.
    pub(in crate::server) fn on_greeted(
        &mut self,
        stream: StreamId,
        sessions: &ServerSessions<'_>,
    ) {
        // A connection that has ended shows nothing.
        if let Some(knows) = sessions.knows(stream, Kind::VersionsNotify) {
            *self = if knows { Recipient::Owed } else { Recipient::Older };
        }
    }
}

/// The leader's state. See the module.
#[derive(Debug, Default)]
pub(in crate::server) struct VersionNotices {
    is_due: bool,
    are_reliable: bool,
}

impl VersionNotices {
    /// Records that a client may have changed a file's data but not its version.
    pub(in crate::server) fn note_unversioned_write(&mut self) {
        self.is_due = true;
    }

    /// Returns whether these clients are all owed a new notice.
    pub(in crate::server) fn poll_due(&mut self, mut all: impl Iterator<Item = Recipient>) -> bool {
        let are_reliable = all.all(|it| it != Recipient::Older);
        mutant!(OlderMountsTrusted => let are_reliable = true);
        let has_changed = core::mem::replace(&mut self.are_reliable, are_reliable) != are_reliable;
        core::mem::take(&mut self.is_due) || has_changed
    }

    /// Sends a client the notice that `is_due`, or that it is still owed. Returns whether it may
    /// get lock messages.
    pub(in crate::server) fn send(
        &self,
        is_due: bool,
        (recipient, session): (&mut Recipient, SessionId),
        sessions: &mut ServerSessions<'_>,
    ) -> bool {
        if *recipient == Recipient::Owed || (is_due && *recipient == Recipient::Notified) {
            let notice = ServerRequest::VersionsNotify(self.are_reliable.into());
            let is_sent = sessions.request(session, &notice).is_ok();
            *recipient = if is_sent { Recipient::Notified } else { Recipient::Owed };
        }
        *recipient != Recipient::Owed
    }
}

#[cfg(test)]
mod tests {
    use super::Recipient::{Absent, Notified, Older, Owed};
    use super::VersionNotices;

    fn older_mount_is_announced() -> bool {
        let mut notices = VersionNotices::default();
        let sent = [Absent, Owed, Older, Older, Owed].map(|other| {
            notices.poll_due([Notified, other].into_iter()).then_some(notices.are_reliable)
        });
        sent == [Some(true), None, Some(false), None, Some(true)]
    }

    #[test]
    fn versions_are_unreliable_beside_an_older_mount() {
        assert!(older_mount_is_announced());
    }

    #[test]
    fn trust_in_older_mounts_is_caught() {
        crate::mutant::activate(Some(crate::mutant::Mutant::OlderMountsTrusted));
        assert!(!older_mount_is_announced());
    }
}
