//! A mount's capacities, and the conditions under which they guarantee progress.

use crate::client::budget::DirtyBudget;
use crate::client::compact::{CompactLimits, CompactLimitsError};
use crate::client::loans::LoanLimits;
use crate::client::reader::{ReaderLimits, ReaderLimitsError};
use crate::client::{fs, items};
use crate::format::journal::JOURNAL_BLOCKS_MIN;
use crate::format::super_block::Super;
use crate::lsm::window::WindowLimits;
use crate::net::{BufferLimits, ClientSessionLimits, SessionLimits};
use crate::{file_locks, lock};
use core::fmt;
use core::time::Duration;

/// The slots for tasks that relocate exposed blocks. No long deletion delays those.
pub(super) const RELOCATIONS_MAX: u32 = 1;

/// Sizes of a mount's pools.
///
/// To get their memory use, call [`Mount::carve`](super::Mount::carve) with a measuring arena.
#[derive(Debug, Clone, Copy)]
pub struct MountLimits {
    /// Concurrent requests, including parked ones. One is reserved for page write-back; users share
    /// the others by a [`FairShare`](crate::fair_share::FairShare).
    pub requests: u32,
    /// Operations that run or use the device at a time.
    pub active: u32,
    /// Concurrent deletions of orphans.
    pub deletions: u32,
    /// Directories that are loaded ahead of a tree walk at a time.
    pub prefetches: u32,
    /// The item cache.
    pub items: items::Limits,
    /// The lock client.
    pub locks: lock::client::Limits,
    /// File locks: flock(2) and fcntl(2).
    pub file_locks: file_locks::client::Limits,
    /// Inodes and handles in use.
    pub fs: fs::Limits,
    /// The reader.
    pub reader: ReaderLimits,
    /// Blocks for file data that are borrowed at a time.
    pub data_blocks: u32,
    /// Blocks of the journal on a large volume; 0 disables it.
    pub journal_blocks: u16,
    /// Lock groups of inode numbers: one for each directory in which files are created.
    pub ino_groups: u32,
    /// Target number of unused groups after a loan request.
    pub ino_spare: u32,
    /// Remote compaction.
    pub compaction: CompactLimits,
    /// The connection to the server.
    pub session: ClientSessionLimits,
}

/// An invalid mount limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LimitsError {
    /// There are too few slots for requests or deletions.
    Slots,
    /// The item cache's limits are invalid.
    Items(items::LimitsError),
    /// The largest change doesn't fit into the item cache.
    Change,
    /// The lock client's limits are invalid.
    Locks(lock::client::LimitsError),
    /// The lock client allows too few operations, or too few locks per operation.
    Holds,
    /// There are too few inodes or handles.
    Fs,
    /// The reader's limits are invalid.
    Reader(ReaderLimitsError),
    /// The loan limits are invalid.
    Loans,
    /// The compaction limits are invalid.
    Compaction(CompactLimitsError),
    /// The connection's buffers cannot hold every record, or the session allows no requests or
    /// answers.
    Link,
}

impl fmt::Display for LimitsError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            LimitsError::Slots => "number of requests",
            LimitsError::Items(_) => "item cache size",
            LimitsError::Change => "size of one change",
            LimitsError::Locks(_) => "number of locks",
            LimitsError::Holds => "locks for one operation",
            LimitsError::Fs => "number of inodes or handles",
            LimitsError::Reader(_) => "metadata cache size",
            LimitsError::Loans => "loan size",
            LimitsError::Compaction(_) => "compaction size",
            LimitsError::Link => "connection buffers",
        })
    }
}

impl MountLimits {
    /// For a hosted mount: some 100 MiB, and address space for tables that grow with use. One user
    /// can have 2^14 requests and 2^20 open files.
    pub const DEFAULT: MountLimits = MountLimits {
        data_blocks: 1 << 14,
        ino_groups: LoanLimits::GROUPS_MAX,
        ino_spare: 4,
        file_locks: file_locks::client::Limits::LARGE,
        ..MountLimits::of(
            (5 << 12) + 1,
            128,
            // Unlinks among 10^6 files use 977 groups, and as many regions of the orphan index.
            800,
            items::Limits {
                items: 1 << 18,
                chunks: 1 << 18,
                dirty_items: 1 << 15,
                dirty_chunks: 1 << 15,
                ranges: 1 << 15,
                // 8 MiB.
                evicted_names: 12 << 20,
                fills: 32,
                change: fs::change_needs(),
            },
            fs::Limits { inodes: 1 << 17, handles: 5 << 18 },
            ReaderLimits {
                fills: 32,
                frames: 8192,
                prefetch: 1024,
                window: WindowLimits { items: 1024, bytes: 1 << 16 },
            },
        )
    };

    /// Small pools, for tests.
    #[must_use]
    pub const fn small() -> MountLimits {
        let items = items::Limits {
            items: 4096,
            chunks: 8192,
            dirty_items: 1024,
            dirty_chunks: 3072,
            ranges: 1024,
            evicted_names: 512,
            fills: 4,
            change: fs::change_needs(),
        };
        let window = WindowLimits { items: 64, bytes: 1 << 14 };
        let reader = ReaderLimits { fills: 4, frames: 256, prefetch: 32, window };
        MountLimits::of(16, 18, 0, items, fs::Limits { inodes: 1024, handles: 256 }, reader)
    }

    const fn of(
        requests: u32,
        active: u32,
        more_idle: u32,
        items: items::Limits,
        fs: fs::Limits,
        reader: ReaderLimits,
    ) -> MountLimits {
        let (deletions, prefetches) = (2, active / 16);
        let ops = requests + deletions + prefetches + RELOCATIONS_MAX + 1;
        let holds = ops * fs::HOLDS_MAX as u32;
        // As many idle locks as the active operations, the deletions and one more can hold,
        // plus `more_idle`.
        let working = if active < requests { active } else { requests };
        let idle = (working + deletions + 1) * fs::HOLDS_MAX as u32 + more_idle;
        let locks = lock::client::Limits {
            ops,
            holds_per_op: fs::HOLDS_MAX as u32,
            locks: holds + idle + 1,
            idle,
            grace: Duration::from_millis(50),
            linger: Duration::from_millis(1),
            brief_lifetime: Duration::ZERO,
            ttl: Duration::ZERO,
            backoff_max: Duration::from_secs(60),
            retry: Duration::from_millis(200),
            retries: 50,
        };
        let session = SessionLimits { own_requests_max: 32, peer_requests_max: 16 };
        let buffers = BufferLimits {
            recv_bytes: 2 * BufferLimits::MIN.recv_bytes,
            send_bytes: 2 * BufferLimits::MIN.send_bytes,
        };
        MountLimits {
            requests,
            active,
            deletions,
            prefetches,
            items,
            locks,
            file_locks: file_locks::client::Limits::SMALL,
            fs,
            reader,
            data_blocks: 256,
            journal_blocks: 4096,
            ino_groups: 16,
            ino_spare: 2,
            // A larger cache also gives compactions frames for readahead and batched writes.
            compaction: CompactLimits { at_once: 2, frames: 32 + reader.frames / 8 },
            session: ClientSessionLimits { session, buffers },
        }
    }

    /// Checks that the limits guarantee progress.
    pub fn validate(&self) -> Result<(), LimitsError> {
        if self.requests < 2 || [self.active, self.deletions].contains(&0) {
            return Err(LimitsError::Slots);
        }
        self.items.validate().map_err(LimitsError::Items)?;
        if !fs::change_needs().fits(self.items.change) {
            return Err(LimitsError::Change);
        }
        self.locks.validate().map_err(LimitsError::Locks)?;
        // Forget requests use one operation id beyond the slots.
        let ops = self.requests.saturating_add(self.deletions).saturating_add(1);
        if self.locks.ops < ops.saturating_add(self.prefetches).saturating_add(RELOCATIONS_MAX)
            || self.locks.holds_per_op < fs::HOLDS_MAX as u32
        {
            return Err(LimitsError::Holds);
        }
        // Each operation works on up to six inodes, beside the open ones. Inodes that only the
        // kernel references can be evicted.
        if self.fs.inodes < ops.saturating_mul(6) || self.fs.handles == 0 {
            return Err(LimitsError::Fs);
        }
        self.reader.validate().map_err(LimitsError::Reader)?;
        self.loans().validate().map_err(|_| LimitsError::Loans)?;
        self.compaction.validate().map_err(LimitsError::Compaction)?;
        let SessionLimits { own_requests_max, peer_requests_max } = self.session.session;
        if !self.session.buffers.is_valid() || own_requests_max == 0 || peer_requests_max == 0 {
            return Err(LimitsError::Link);
        }
        Ok(())
    }

    /// The dirty budget, all of which fits one transaction.
    pub(super) fn dirty(&self) -> DirtyBudget {
        let items::Limits { dirty_items, dirty_chunks, .. } = self.items;
        DirtyBudget { dirty_items, dirty_chunks }
    }

    /// Journal size on this volume: at most 1/256 of it, but at least the minimum size.
    pub(super) fn journal(&self, volume: &Super) -> u16 {
        if self.journal_blocks == 0 {
            return 0;
        }
        let part = u16::try_from(volume.blocks() / 256).unwrap_or(u16::MAX);
        self.journal_blocks.min(part).max(JOURNAL_BLOCKS_MIN)
    }

    /// The compaction limits. A read-only mount runs no compactions.
    pub(super) fn compact(&self, read_only: bool) -> CompactLimits {
        let CompactLimits { at_once, frames } = self.compaction;
        CompactLimits { at_once: if read_only { 0 } else { at_once }, frames }
    }

    pub(super) fn loans(&self) -> LoanLimits {
        LoanLimits {
            data_blocks: self.data_blocks,
            ino_groups: self.ino_groups,
            ino_spare: self.ino_spare,
            dirty: self.dirty(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::MountLimits;

    #[test]
    fn predefined_limits_are_valid() {
        assert_eq!(MountLimits::DEFAULT.validate(), Ok(()));
        assert_eq!(MountLimits::small().validate(), Ok(()));
    }
}
