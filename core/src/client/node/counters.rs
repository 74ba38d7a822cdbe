//! A mount's statistics.

use crate::client::{compact, journal};

/// Statistics since the mount started, for status and tests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counters {
    /// Requests answered.
    pub requests: u64,
    /// Operation attempts. The excess over `requests` is retries after a wait.
    pub runs: u64,
    /// Times a server has admitted the client.
    pub greetings: u64,
    /// Connections ended because a server broke the protocol.
    pub violations: u64,
    /// Cluster lock messages sent.
    pub lock_messages: u64,
    /// File lock messages sent.
    pub file_lock_messages: u64,
    /// Transactions sent.
    pub transactions: u64,
    /// Loan requests sent.
    pub loans: u64,
    /// Declarations of written files sent.
    pub declarations: u64,
    /// Requests that now wait because an evicted client may still write their file.
    pub awaiting_fence: u64,
    /// Exposed blocks that were copied to new ones.
    pub blocks_relocated: u64,
    /// Root requests sent, which include lease renewals.
    pub roots: u64,
    /// Statfs requests sent.
    pub statfs: u64,
    /// Orphan queries sent.
    pub orphan_questions: u64,
    /// Orphans deleted.
    pub deleted: u64,
    /// Directories loaded ahead of a tree walk.
    pub prefetches: u64,
    /// Transactions made durable.
    pub transactions_durable: u64,
    /// Locks released or downgraded.
    pub revokes: u64,
    /// Keys that could not be read.
    pub reads_failed: u64,
    /// Blocks of metadata that were read from the device.
    pub blocks_read: u64,
    /// Times that a lookup has waited for such a block.
    pub block_waits: u64,
    /// Bad blocks met.
    pub bad_blocks: u64,
    /// Reads and verifications of file data that have met a checksum mismatch.
    pub checksum_errors: u64,
    /// Failed flushes and lost write-behind writes. Each may have lost data of any file.
    pub flushes_failed: u64,
    /// Items that were dirty, and not all synced, when the mount was evicted or refused.
    pub items_lost: u64,
    /// Blocks discarded.
    pub blocks_discarded: u64,
    /// Discards that failed.
    pub discards_failed: u64,
    /// Remote compaction statistics.
    pub compaction: compact::Counters,
    /// Journal statistics.
    pub journal: journal::Counters,
}
