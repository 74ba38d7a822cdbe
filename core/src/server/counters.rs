//! Statistics since the server started, for status and tests.

/// Compaction statistics since the server started.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CompactionCounters {
    /// Completed compactions, including trivial moves.
    pub merges: u64,
    /// Trivial moves, which do not rewrite the run.
    pub moves: u64,
    /// Compactions that clients completed.
    pub by_clients: u64,
    /// Failed compactions.
    pub failures: u64,
    /// Blocks written by local compactions.
    pub blocks: u64,
    /// Requests sent to clients.
    pub asked: u64,
    /// Requests that clients refused.
    pub refused: u64,
    /// Jobs abandoned because their client was disconnected or overdue.
    pub lost: u64,
    /// Jobs that a client may have been running when it was evicted, including abandoned ones.
    pub evicted: u64,
    /// Jobs dropped at the end of a term.
    pub dropped: u64,
    /// Invalid results.
    pub rejected: u64,
    /// Results of abandoned jobs.
    pub late: u64,
    /// Results with an unknown job id.
    pub unknown: u64,
    /// Results whose inputs had left the manifest. Nonzero only if the server has a bug.
    pub contradictions: u64,
}

/// Statistics since the server started.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counters {
    /// Elections won.
    pub elections: u64,
    /// Terms in which the server accepted clients.
    pub terms_served: u64,
    /// Terms lost because the lease expired or another server took over.
    pub terms_lost: u64,
    /// Commits confirmed.
    pub commits: u64,
    /// Transactions and loans executed, including duplicates that were answered again.
    pub requests: u64,
    /// Requests refused.
    pub refused: u64,
    /// Requests dropped at the end of a term.
    pub dropped: u64,
    /// Failures to listen on the endpoint.
    pub listen_failures: u64,
    /// Freed extents that were dropped because part of them was already free.
    pub freed_twice: u64,
    /// Unreadable lists of freed extents.
    pub freed_unreadable: u64,
    /// Transactions and loans that were throttled.
    pub throttled: u64,
    /// Compaction statistics.
    pub compaction: CompactionCounters,
    /// Evictions started.
    pub evictions: u64,
    /// Transactions replayed from journals.
    pub replayed: u64,
    /// Journals that lost entries.
    pub journals_corrupt: u64,
    /// Reachability probes received.
    pub reach_probes: u64,
    /// Clients that were fenced.
    pub fences: u64,
    /// Readers' pins revoked for lack of space.
    pub pins_lost: u64,
    /// Recalls of unused blocks sent to clients.
    pub recalls: u64,
    /// Bad blocks listed.
    pub bad_blocks: u64,
    /// Listed blocks whose contents were rewritten.
    pub bad_blocks_healed: u64,
}
