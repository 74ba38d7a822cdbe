//! Space: loans, free-space figures, and compaction on behalf of the leader.

mod compaction;
mod loans;
mod reserve_check;
mod statfs;

use core::time::Duration;
use loans::LoanTimers;
use outrider_hal::Instant;
use statfs::StatfsCache;

/// The longest that a request waits for space that this mount is freeing.
pub(super) const FREEING_MAX: Duration = Duration::from_secs(5);

/// State of the mount's space management.
#[derive(Default)]
pub(super) struct Space {
    pub(super) statfs: StatfsCache,
    timers: LoanTimers,

    /// No compaction message is sent before this time, because the last one was refused.
    compact_at: Instant,
}
