//! The notices that tell the mounts of each change of the snapshots.
//!
//! A mount that has answered a notice knows its horizon. It no longer reads a snapshot that was
//! closing by then, and has committed the references that it took from it.

use crate::format::ClientId;
use crate::format::wire::message::{ManifestRoot, ServerRequest};
use crate::server::clients::Clients;
use crate::server::clients::members::{Member, Members};
use core::time::Duration;

/// The longest that a command waits for the mounts to learn of its change. One may be stuck in a
/// read.
pub(super) const PUBLISH_TIMEOUT: Duration = Duration::from_secs(5);

/// The number of confirmed changes in this term.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Version(u64);

impl Version {
    /// Counts a change, and returns the version that has it.
    pub(super) fn advance(&mut self) -> Version {
        self.0 += 1;
        *self
    }

    /// Sends this version to the mounts that lack it.
    pub(super) fn send(self, root: ManifestRoot, clients: &mut Clients<'_>) {
        for member in clients.members.all_mut() {
            if member.snapshot_notices.sent < self.0
                && member.is_mounted()
                && let Some(session) = clients.sessions.find(member.client)
                && clients.sessions.request(session, &ServerRequest::SnapshotsChanged(root)).is_ok()
            {
                member.snapshot_notices.sent = self.0;
            }
        }
    }

    /// Whether each client has answered, or is evicted and replayed.
    pub(super) fn is_known_to_all(self, clients: &Clients<'_>) -> bool {
        clients.members.all().iter().all(|member| self.is_known_to(member))
    }

    /// Whether each client with a connection has answered.
    pub(super) fn is_known_to_connected(self, clients: &Clients<'_>) -> bool {
        let mut all = clients.members.all().iter();
        all.all(|member| self.is_known_to(member) || !clients.is_connected(member.client))
    }

    fn is_known_to(self, member: &Member) -> bool {
        member.snapshot_notices.answered >= self.0 || member.was_evicted()
    }
}

/// Handles a client's answer. Only one notice is outstanding at a time.
pub(in crate::server) fn on_notice_answered(client: ClientId, members: &mut Members<'_>) {
    if let Some(Member { snapshot_notices: notices, .. }) = members.find(client) {
        notices.answered = notices.sent;
    }
}
