//! The server's resource limits, and why they are sufficient.

use crate::block;
use crate::btree::{CREATES_PER_UPDATE, PINS_PER_READ, PINS_PER_UPDATE};
use crate::file_locks;
use crate::format::run::SEGMENT_BLOCKS;
use crate::format::super_block::ClusterLimits;
use crate::lock;
use crate::lsm::manifest::CHANGE_MAX;
use crate::lsm::merge::PINS_PER_MERGE;
use crate::lsm::picker::{PINS_PER_PICK, Policy};
use crate::net::{self, BufferLimits, ServerSessionsLimits, SessionLimits};
use crate::store::finalize::MARGIN;
use core::fmt;

/// The sizes of a server's pools, and its compaction thresholds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ServerLimits {
    /// The block cache. Its number of requests must equal [`requests`](Self::requests).
    pub cache: block::Limits,
    /// Connections and sessions.
    pub sessions: ServerSessionsLimits,
    /// The compaction triggers.
    pub compaction: Policy,
    /// The number of level 0 runs at which transactions are throttled while compaction makes
    /// progress. Far above `compaction.level_0_runs`, since many runs only make reads slower.
    pub level_0_max: u64,
    /// The maximum size of an output run in blocks: one segment, or less in tests.
    pub run_blocks: u64,
    /// Cluster locks.
    pub locks: lock::server::Limits,
    /// File locks.
    pub file_locks: file_locks::server::Limits,
    /// The maximum number of concurrent readers of older roots. Each has its own connection.
    pub readers_max: u16,
    /// The most waiters for offline data that are listed at a time, of all clients together.
    pub waiters_max: u32,
}

/// The reason why limits are invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LimitsError {
    /// The block cache could deadlock.
    Cache(block::LimitsError),
    /// The connections could deadlock.
    Links(net::LimitsError),
    /// The cache's number of requests differs from the number that can be in progress.
    Requests,
    /// The largest plan would not fit: see [`PLAN_PINS`] and [`PLAN_CREATES`].
    Plan,
    /// The commit reserve that a root names would not fit.
    Reserve,
    /// Level 0 would reach its limit before a compaction is due.
    LevelZero,
    /// The size of an output run is zero or exceeds a segment.
    RunBlocks,
    /// The lock server could not make progress.
    Locks(lock::server::LimitsError),
    /// The lock server might have no entry for a client with a record.
    LockClients,
}

impl fmt::Display for LimitsError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            LimitsError::Cache(_) => "block cache size",
            LimitsError::Links(_) => "connection buffers",
            LimitsError::Requests => "number of requests",
            LimitsError::Plan => "blocks for one request",
            LimitsError::Reserve => "commit reserve",
            LimitsError::LevelZero => "runs in level 0",
            LimitsError::RunBlocks => "run size",
            LimitsError::Locks(_) => "number of locks",
            LimitsError::LockClients => "clients of the lock server",
        })
    }
}

/// The number of blocks that the largest plan may pin. A transaction's updates of each tree share
/// the upper part of their paths:
///
/// | for | blocks |
/// |---|---|
/// | 8 runs anywhere in the manifest: paths that share a root | 8 * 5 + 1 |
/// | 6 lists of freed extents and of references, side by side in two trees | 2 * (6 + 2) |
/// | 12 lists of loans, of one client: two paths, and what a deletion may be merged with | 2 * 16 |
/// | one transaction closed, another opened: two paths, one with its siblings | 16 + 6 |
/// | record and answer, side by side | 6 + 6 |
/// | the reads that came before | 3 * 12 |
/// | | 159 |
///
/// The end of a compaction takes more:
///
/// | for | blocks |
/// |---|---|
/// | 30 runs out of the manifest or into it: paths, with what a deletion may be merged with, that share a root | 30 * 15 + 1 |
/// | its list of quarantined extents: a path with its siblings | 16 |
/// | a list of freed extents: a path | 6 |
/// | | 473 |
pub const PLAN_PINS: u32 = 480;
const _: () = assert!(PLAN_PINS > 3 * PINS_PER_UPDATE + 3 * PINS_PER_READ);
const _: () = assert!(PLAN_PINS >= CHANGE_MAX as u32 * (PINS_PER_UPDATE - 1) + 1 + 16 + 6);
const _: () = assert!(PLAN_PINS >= PINS_PER_MERGE && PLAN_PINS >= PINS_PER_PICK);

/// The number of blocks that the largest plan may create. Each update creates a node on 6 levels
/// and a root. A transaction has 31 updates. A compaction adds up to 29 runs, since it removes at
/// least one, and a list of freed extents.
pub const PLAN_CREATES: u32 = 31 * 7;
const _: () = assert!(PLAN_CREATES >= CHANGE_MAX as u32 * CREATES_PER_UPDATE);

impl ServerLimits {
    /// Limits that match the volume's cluster limits. They are the same for all its servers, so a
    /// client's state from one leader fits into the next. Excessive values saturate, and are then
    /// rejected by [`validate`](Self::validate) or for lack of memory.
    #[must_use]
    pub const fn of(cluster: &ClusterLimits) -> ServerLimits {
        let clients = cluster.clients.get();
        let clients_max = if clients > u16::MAX as u32 { u16::MAX } else { clients as u16 };
        let (half_open_max, admins_max, readers_max) = (8, 4, 2);
        let requests = ServerLimits::requests(clients_max, half_open_max);
        ServerLimits {
            cache: block::Limits {
                // Dirty blocks, the pins of one plan, and a third more for reads.
                frames: 1664,
                // The largest plan, and the changes of commit finalization.
                dirty: PLAN_PINS + PLAN_CREATES + MARGIN.dirty,
                pins: PLAN_PINS,
                creates: PLAN_CREATES,
                requests,
                fresh: 128,
                // The extents that the largest plan and commit finalization may free.
                freed: PLAN_PINS + MARGIN.freed,
            },
            sessions: ServerSessionsLimits {
                clients_max,
                // Readers of older roots, and status queries.
                admins_max,
                half_open_max,
                session: SessionLimits { own_requests_max: 16, peer_requests_max: 64 },
                buffers: BufferLimits::MIN,
            },
            compaction: Policy::STANDARD,
            level_0_max: 1024,
            run_blocks: SEGMENT_BLOCKS,
            locks: lock::server::Limits {
                // Clients with a record, and as many again whose locks are still being released.
                clients: 2 * clients_max as u32,
                entries: cluster.locks.get().saturating_add(cluster.locks.get() / 8),
                entries_per_client: cluster.locks_per_client.get(),
                entries_high: cluster.locks.get(),
                reclaims: 64,
            },
            file_locks: file_locks::server::Limits::SMALL,
            readers_max,
            // 12 KiB.
            waiters_max: 256,
        }
    }

    /// The same with the largest tables, which a platform with virtual memory pays for only as they
    /// fill.
    #[must_use]
    pub const fn large(cluster: &ClusterLimits) -> ServerLimits {
        let file_locks = file_locks::server::Limits::LARGE;
        ServerLimits { file_locks, waiters_max: 8192, ..ServerLimits::of(cluster) }
    }

    /// Limits for this many clients.
    #[must_use]
    pub const fn for_clients(clients_max: u16) -> ServerLimits {
        ServerLimits::of(&ClusterLimits::for_clients(clients_max as u32))
    }

    /// The maximum number of requests in progress at once.
    #[must_use]
    pub const fn requests(clients_max: u16, half_open_max: u16) -> u32 {
        // The store's own, the free space job or the loading of client records, the compaction
        // picker, the local compaction, and the job for snapshots.
        5
            // For each client: a transaction or a declaration, a loan, and a compaction result or
            // the freeing of a job's space. A farewell or an eviction takes the place of these.
            + 3 * clients_max as u32
            // A new record for each connection in the greeting, and as many again for connections
            // that have closed while their request is still in progress. The check of a bad block
            // borrows one of these.
            + 2 * half_open_max as u32
    }

    /// Checks the constraints between the limits.
    pub fn validate(&self) -> Result<(), LimitsError> {
        self.cache.validate().map_err(LimitsError::Cache)?;
        self.sessions.validate().map_err(LimitsError::Links)?;
        self.locks.validate().map_err(LimitsError::Locks)?;
        if self.locks.clients < 2 * u32::from(self.sessions.clients_max) {
            return Err(LimitsError::LockClients);
        }
        let ServerSessionsLimits { clients_max, half_open_max, .. } = self.sessions;
        if self.cache.requests != ServerLimits::requests(clients_max, half_open_max) {
            return Err(LimitsError::Requests);
        }
        if self.cache.pins < PLAN_PINS || self.cache.creates < PLAN_CREATES {
            return Err(LimitsError::Plan);
        }
        if self.level_0_max <= self.compaction.level_0_runs {
            return Err(LimitsError::LevelZero);
        }
        if !(1..=SEGMENT_BLOCKS).contains(&self.run_blocks) {
            return Err(LimitsError::RunBlocks);
        }
        // The cache must hold all extents of a root's commit reserve.
        if self.cache.fresh < crate::format::root::RESERVE_EXTENTS as u32 {
            return Err(LimitsError::Reserve);
        }
        Ok(())
    }
}
