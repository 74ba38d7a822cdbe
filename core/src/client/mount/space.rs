//! Space: loans, free-space figures, and compaction on behalf of the leader.

mod compaction;
mod loans;
mod reserve_check;
mod statfs;

use crate::arena::{Arena, ArenaFull};
use crate::client::compact::{CompactLimits, Compactor};
use crate::client::mount::MountConfig;
use core::time::Duration;
use loans::LoanTimers;
use outrider_hal::Instant;
use statfs::StatfsCache;

/// The longest that a request waits for space that this mount is freeing.
pub(super) const FREEING_MAX: Duration = Duration::from_secs(5);

/// State of the mount's space management.
pub(super) struct Space<'m> {
    pub(super) statfs: StatfsCache,
    timers: LoanTimers,
    pub(super) compactor: Compactor<'m>,
    /// No compaction message is sent before this time, because the last one was refused.
    compact_at: Instant,
}

impl<'m> Space<'m> {
    /// Allocates idle state with these compaction limits.
    pub(super) fn carve(
        arena: &mut Arena<'m>,
        limits: &CompactLimits,
        config: &MountConfig,
    ) -> Result<Space<'m>, ArenaFull> {
        Ok(Space {
            statfs: StatfsCache::new(config.volume.blocks()),
            timers: LoanTimers::default(),
            compactor: Compactor::carve(arena, limits, &config.volume)?,
            compact_at: Instant(0),
        })
    }
}
