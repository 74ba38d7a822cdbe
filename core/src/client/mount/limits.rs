//! How much a mount may hold, and why that is enough.

use crate::client::budget::DirtyBudget;
use crate::client::compact::{CompactLimits, CompactLimitsError};
use crate::client::loans::LoanLimits;
use crate::client::reader::{ReaderLimits, ReaderLimitsError};
use crate::client::{fs, items};
use crate::file_locks;
use crate::format::journal::JOURNAL_BLOCKS_MIN;
use crate::format::super_block::Super;
use crate::lock;
use crate::lsm::window::WindowLimits;
use crate::net::{ClientSessionLimits, LineLimits, SessionLimits};
use core::time::Duration;

/// Sizes of a mount's pools.
///
/// What they take is what [`Mount::carve`](super::Mount::carve) says of a measuring arena.
#[derive(Debug, Clone, Copy)]
pub struct MountLimits {
    /// Requests at a time, parked ones included. One is kept for writing pages; users share the
    /// others by a [`Quota`](crate::quota::Quota).
    pub requests: u32,
    /// Operations that run or use the device at a time.
    pub active: u32,
    /// Inodes without names that are deleted at a time.
    pub deletions: u32,
    /// Blocks in which zeros are written at a time.
    pub zeroings: u32,
    /// The item cache.
    pub items: items::Limits,
    /// The lock client.
    pub locks: lock::client::Limits,
    /// What programs lock by flock(2) and fcntl(2).
    pub file_locks: file_locks::client::Limits,
    /// Inodes and handles in use.
    pub fs: fs::Limits,
    /// The reader.
    pub reader: ReaderLimits,
    /// Blocks for file data that are borrowed at a time.
    pub data_blocks: u32,
    /// Blocks of the journal on a large volume; 0: there is none.
    pub journal_blocks: u16,
    /// Lock groups of inode numbers: one for each directory that things are made in.
    pub ino_groups: u32,
    /// Of those, how many nobody uses yet after a request.
    pub ino_spare: u32,
    /// What is merged for the server.
    pub compaction: CompactLimits,
    /// The connection to the server.
    pub session: ClientSessionLimits,
}

/// Why limits can't work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LimitsError {
    /// There is no slot for a request, a deletion, or a block to write zeros in.
    Slots,
    /// The item cache could come to a halt.
    Items(items::LimitsError),
    /// The largest change doesn't fit into the item cache.
    Change,
    /// So could the locks.
    Locks(lock::client::LimitsError),
    /// There are fewer operations, or locks for one of them, than are needed.
    Holds,
    /// No inode or handle could be used.
    Fs,
    /// The reader could come to a halt.
    Reader(ReaderLimitsError),
    /// Nothing could be borrowed, or no directory be made.
    Loans,
    /// What is merged for the server could come to a halt.
    Compaction(CompactLimitsError),
    /// The connection's buffers don't hold every record, or nothing could be asked or answered.
    Link,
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
            items::Limits {
                items: 1 << 18,
                chunks: 1 << 18,
                dirty_items: 1 << 15,
                dirty_chunks: 1 << 15,
                ranges: 1 << 15,
                // 8 MiB.
                ghosts: 12 << 20,
                fills: 32,
                change: fs::change_needs(),
            },
            fs::Limits { inodes: 1 << 17, handles: 5 << 18 },
            ReaderLimits {
                fills: 32,
                frames: 8192,
                ahead: 1024,
                window: WindowLimits { items: 1024, bytes: 1 << 16 },
            },
        )
    };

    /// For tests: little of everything.
    #[must_use]
    pub const fn small() -> MountLimits {
        let items = items::Limits {
            items: 4096,
            chunks: 8192,
            dirty_items: 1024,
            dirty_chunks: 3072,
            ranges: 1024,
            ghosts: 512,
            fills: 4,
            change: fs::change_needs(),
        };
        let window = WindowLimits { items: 64, bytes: 1 << 14 };
        let reader = ReaderLimits { fills: 4, frames: 256, ahead: 32, window };
        MountLimits::of(16, 18, items, fs::Limits { inodes: 1024, handles: 256 }, reader)
    }

    const fn of(
        requests: u32,
        active: u32,
        items: items::Limits,
        fs: fs::Limits,
        reader: ReaderLimits,
    ) -> MountLimits {
        let deletions = 2;
        let ops = requests + deletions + 1;
        let holds = ops * fs::HOLDS_MAX as u32;
        // As many as the active operations and the deletions can hold, and one more can.
        let working = if active < requests { active } else { requests };
        let idle = (working + deletions + 1) * fs::HOLDS_MAX as u32;
        let locks = lock::client::Limits {
            ops,
            holds_per_op: fs::HOLDS_MAX as u32,
            locks: holds + idle + 1,
            idle,
            grace: Duration::from_millis(50),
            linger: Duration::from_millis(1),
            believed: Duration::ZERO,
            valid: Duration::ZERO,
            calm_max: Duration::from_secs(60),
            retry: Duration::from_millis(200),
            retries: 50,
        };
        let session = SessionLimits { asks_max: 32, answers_max: 16 };
        let line = LineLimits {
            recv_bytes: 2 * LineLimits::MIN.recv_bytes,
            send_bytes: 2 * LineLimits::MIN.send_bytes,
        };
        MountLimits {
            requests,
            active,
            deletions,
            zeroings: 4,
            items,
            locks,
            file_locks: file_locks::client::Limits::SMALL,
            fs,
            reader,
            data_blocks: 256,
            journal_blocks: 4096,
            ino_groups: 16,
            ino_spare: 2,
            compaction: CompactLimits { at_once: 2, frames: 64 },
            session: ClientSessionLimits { session, line },
        }
    }

    /// Checks what must hold.
    pub fn validate(&self) -> Result<(), LimitsError> {
        if self.requests < 2 || [self.active, self.deletions, self.zeroings].contains(&0) {
            return Err(LimitsError::Slots);
        }
        self.items.validate().map_err(LimitsError::Items)?;
        if !fs::change_needs().fits(self.items.change) {
            return Err(LimitsError::Change);
        }
        self.locks.validate().map_err(LimitsError::Locks)?;
        // One operation beside those in slots is for what is forgotten.
        let ops = self.requests.saturating_add(self.deletions).saturating_add(1);
        if self.locks.ops < ops || self.locks.holds_per_op < fs::HOLDS_MAX as u32 {
            return Err(LimitsError::Holds);
        }
        // Each operation works on up to six inodes, beside those that are open. What the kernel
        // only knows makes room.
        if self.fs.inodes < ops.saturating_mul(6) || self.fs.handles == 0 {
            return Err(LimitsError::Fs);
        }
        self.reader.validate().map_err(LimitsError::Reader)?;
        self.loans().validate().map_err(|_| LimitsError::Loans)?;
        self.compaction.validate().map_err(LimitsError::Compaction)?;
        let SessionLimits { asks_max, answers_max } = self.session.session;
        if !self.session.line.is_valid() || asks_max == 0 || answers_max == 0 {
            return Err(LimitsError::Link);
        }
        Ok(())
    }

    /// What a transaction may hold: the whole dirty budget.
    pub(super) fn dirty(&self) -> DirtyBudget {
        let items::Limits { dirty_items, dirty_chunks, .. } = self.items;
        DirtyBudget { dirty_items, dirty_chunks }
    }

    /// Blocks of the journal on this volume: a 256th of it at the most, but for the smallest.
    pub(super) fn journal(&self, volume: &Super) -> u16 {
        if self.journal_blocks == 0 || !volume.has_journals() {
            return 0;
        }
        let part = u16::try_from(volume.blocks() / 256).unwrap_or(u16::MAX);
        self.journal_blocks.min(part).max(JOURNAL_BLOCKS_MIN)
    }

    /// Who reads only, writes nothing for others either.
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
    fn the_limits_that_are_offered_hold() {
        assert_eq!(MountLimits::DEFAULT.validate(), Ok(()));
        assert_eq!(MountLimits::small().validate(), Ok(()));
    }
}
