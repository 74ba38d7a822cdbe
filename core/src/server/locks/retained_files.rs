//! What an evicted client keeps: the files that it has declared, or else its write locks.
//!
//! # Invariants
//!
//! * A client gets no lock message while it lacks the current set of retained files. Its session
//!   delivers in order, so it has the set before any lock that an evicted client has held.
//! * Each term sends the set to every client, even if it is empty.
//! * If the device has no I/O timeout, declared files are retained until a fence. Locks never are:
//!   they stop far more than writes.

use crate::format::ClientId;
use crate::format::wire::message::ServerRequest;
use crate::net::SessionId;
use crate::server::Server;
use crate::server::clients::members::Member;
use crate::server::timers::Timer;
use outrider_hal::Instant;

impl Server<'_> {
    /// Releases the cluster locks of a durably evicted client as far as its declaration allows, and
    /// starts the wait for its late writes.
    pub(in crate::server) fn begin_retention(&mut self, now: Instant, client: ClientId) {
        let Some(member) = self.clients.members.find(client) else { return };
        let is_declared = member.files_slot.is_some();
        if is_declared {
            self.locks.cluster.server.farewell(client);
        } else {
            self.locks.cluster.server.evict(client);
        }
        let until = match is_declared && !self.config.timing.is_io_bounded {
            true => Member::UNTIL_FENCED,
            false => self.timers.after(now, Timer::LockRetention),
        };
        if !member.is_retention_over {
            member.retain_locks_until.get_or_insert(until);
        }
    }

    /// Sends the retained files to the member at this index, unless it has them. Returns whether it
    /// may get lock messages.
    pub(super) fn send_retained_files(&mut self, session: SessionId, at: usize) -> bool {
        let members = &self.clients.members;
        let (member, (files, version)) = (&members.all()[at], members.retained.union());
        if member.files_sent == version || member.evicted || !self.config.volume.has_declarations()
        {
            return true;
        }
        let request = ServerRequest::RetainedFiles(files.ranges());
        let is_sent = self.clients.sessions.request(session, &request).is_ok();
        if is_sent {
            self.clients.members.all_mut()[at].files_sent = version;
        }
        is_sent
    }
}
