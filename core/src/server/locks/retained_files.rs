//! What an evicted client keeps: the files that it has declared, or else its write locks.
//!
//! # Invariants
//!
//! * A client gets no lock message while it lacks the current sets of retained and of exposed
//!   files. Its session delivers in order, so it has them before any lock that an evicted client
//!   has held.
//! * Each term sends them to every client, even if they are empty.
//! * Files stay exposed until a fence. So do retained ones if the device has no I/O timeout, or the
//!   volume has marks. Locks never do: they stop far more than writes.

use super::LockServices;
use crate::format::snapshots::Era;
use crate::format::super_block::Super;
use crate::format::wire::message::ServerRequest;
use crate::net::SessionId;
use crate::server::clients::Clients;
use crate::server::clients::members::{Member, Retention};
use outrider_hal::Instant;

impl LockServices<'_> {
    /// Releases the cluster locks of a durably evicted client as far as its declaration allows, and
    /// starts the wait for its late writes.
    pub(super) fn begin_retention(&mut self, now: Instant, member: &mut Member, volume: &Super) {
        let client = member.client;
        let Some(eviction) = member.eviction_mut() else { return };
        self.announce_end();
        let exposes = eviction.era > Era(0);
        let is_declared = exposes || eviction.files_slot.is_some();
        if is_declared {
            self.cluster.server.farewell(client);
        } else {
            self.cluster.server.evict(client);
        }
        if eviction.retention == Retention::Inactive {
            let trusts_lifetime = self.timing.is_io_bounded && !volume.has_marks();
            eviction.retention = match is_declared && !trusts_lifetime {
                true => Retention::UntilFenced,
                false => Retention::Until(now.plus(self.timing.io_lifetime)),
            };
        }
    }
}

/// Sends the retained files to the member at this index, unless it has them. Returns whether it
/// may get lock messages.
pub(super) fn send_retained_files(
    session: SessionId,
    at: usize,
    clients: &mut Clients<'_>,
) -> bool {
    let members = &clients.members;
    let (member, (files, version)) = (&members.all()[at], members.retained.union());
    if member.files_sent == version || member.was_evicted() {
        return true;
    }
    let request = ServerRequest::RetainedFiles(files.ranges());
    let is_sent = clients.sessions.request(session, &request).is_ok();
    if is_sent {
        clients.members.all_mut()[at].files_sent = version;
    }
    is_sent
}

/// Likewise the exposed files.
pub(super) fn send_exposed_files(session: SessionId, at: usize, clients: &mut Clients<'_>) -> bool {
    let members = &clients.members;
    let (member, (files, version)) = (&members.all()[at], members.retained.exposed());
    if member.exposed_sent == version || member.was_evicted() {
        return true;
    }
    let request = ServerRequest::ExposedFiles(files.ranges());
    let is_sent = clients.sessions.request(session, &request).is_ok();
    if is_sent {
        clients.members.all_mut()[at].exposed_sent = version;
    }
    is_sent
}
