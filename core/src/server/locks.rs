//! The leader's lock services: cluster locks, file locks, and the query for unused orphans.

pub(super) mod cluster_locks;
mod file_locks;
mod orphans;
mod retained_files;

use super::limits::ServerLimits;
use crate::arena::{Arena, ArenaFull};
use crate::file_locks::server::FileLockServer;
use crate::format::ClientId;
use crate::lock::server::LockServer;
use crate::net::ServerSessionsLimits;
use cluster_locks::ClusterLocks;
use orphans::Orphans;

/// The leader's lock state.
pub(super) struct LockServices<'m> {
    cluster: ClusterLocks<'m>,
    files: FileLockServer<'m>,
    orphans: Orphans<'m>,
}

impl<'m> LockServices<'m> {
    pub(super) fn carve(
        arena: &mut Arena<'m>,
        limits: &ServerLimits,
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
            orphans: Orphans::carve(arena, clients_max.into())?,
        })
    }

    /// Drops all locks at the end of a term.
    pub(super) fn reset(&mut self) {
        self.cluster.reset();
        self.files.reset();
        self.orphans.reset();
    }

    /// The cluster lock table, for queries.
    pub(super) fn cluster(&self) -> &LockServer<'m> {
        &self.cluster.server
    }

    /// The file lock table, for queries.
    pub(super) fn files(&self) -> &FileLockServer<'m> {
        &self.files
    }

    /// Releases the file locks of an evicted client.
    pub(super) fn on_evicted(&mut self, client: ClientId) {
        self.files.remove_client(client);
    }

    /// Releases the locks that were retained for an evicted client.
    pub(super) fn release_retained(&mut self, client: ClientId) {
        self.cluster.server.release_retained(client);
    }

    /// Releases all locks of a client whose farewell is durable.
    pub(super) fn on_left(&mut self, client: ClientId) {
        self.release_retained(client);
        self.cluster.server.farewell(client);
        self.files.remove_client(client);
    }
}
