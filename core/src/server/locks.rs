//! The leader's lock services: cluster locks, file locks, and the query for unused orphans.

pub(super) mod cluster_locks;
pub(super) mod file_locks;
pub(super) mod orphans;
mod retained_files;

use super::clients::members::Member;
use super::clients::version_notices::VersionNotices;
use super::config::ServerTiming;
use super::limits::ServerLimits;
use crate::arena::{Arena, ArenaFull};
use crate::file_locks::server::FileLockServer;
use crate::format::ClientId;
use crate::format::super_block::Super;
use crate::lock::server::LockServer;
use crate::mutant;
use crate::net::ServerSessionsLimits;
use cluster_locks::ClusterLocks;
use outrider_hal::Instant;

/// The leader's lock state.
pub(super) struct LockServices<'m> {
    cluster: ClusterLocks<'m>,
    files: FileLockServer<'m>,
    pub(super) versions: VersionNotices,
    timing: ServerTiming,
}

impl<'m> LockServices<'m> {
    pub(super) fn carve(
        arena: &mut Arena<'m>,
        limits: &ServerLimits,
        timing: ServerTiming,
    ) -> Result<LockServices<'m>, ArenaFull> {
        let ServerSessionsLimits { clients_max, session, .. } = limits.sessions;
        Ok(LockServices {
            cluster: ClusterLocks::carve(
                arena,
                &limits.locks,
                clients_max,
                session.peer_requests_max,
            )?,
            files: FileLockServer::carve(arena, &limits.file_locks)?,
            versions: VersionNotices::default(),
            timing,
        })
    }

    /// Drops all locks at the end of a term.
    pub(super) fn reset(&mut self) {
        self.cluster.reset();
        self.files.reset();
    }

    /// The cluster lock table, for queries.
    pub(super) fn cluster(&self) -> &LockServer<'m> {
        &self.cluster.server
    }

    /// The file lock table, for queries.
    pub(super) fn files(&self) -> &FileLockServer<'m> {
        &self.files
    }

    /// Releases the locks of a durably evicted client, except those under which it may still write.
    pub(super) fn on_evicted(&mut self, now: Instant, member: &mut Member, volume: &Super) {
        self.begin_retention(now, member, volume);
        self.files.remove_client(member.client);
        member.owes_file_locks = false;
    }

    /// Releases the locks that were retained for an evicted client.
    pub(super) fn release_retained(&mut self, client: ClientId) {
        self.cluster.server.release_retained(client);
    }

    /// Releases all locks of a client whose farewell is durable.
    pub(super) fn on_left(&mut self, client: ClientId, is_writer: bool) {
        self.release_retained(client);
        self.cluster.server.farewell(client);
        self.files.remove_client(client);
        mutant!(WithdrawalUnannounced => let is_writer = false);
        if is_writer {
            self.announce_end();
        }
    }

    /// A client that ends may have overwritten data without committing the new versions.
    fn announce_end(&mut self) {
        mutant!(EndUnannounced => return);
        self.versions.note_unversioned_write();
    }
}
