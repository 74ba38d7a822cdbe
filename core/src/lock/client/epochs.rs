//! Epochs: validity of block copies that the platform has read or written.
//!
//! # Invariants
//!
//! * A new epoch begins whenever read access is granted, when blocks move between files,
//!   and when a flush fails.
//! * While a file's lock is held, no other client changes its data or its block map. So each of its
//!   blocks is unchanged since the grant, except for this host's writes. A copy is therefore valid
//!   even if the block's owner was unknown when it was read.

use super::{LockClient, LockName};
use crate::format::Ino;
use crate::lock::Scope;
use crate::mutant;

/// The files whose copies are invalidated separately. A prime, since groups begin at powers of two.
pub(super) const FILE_EPOCHS: usize = 509;

/// An interval of a mount's life.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Epoch(pub u64);

/// The epochs that decide which copies of some blocks are valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Epochs {
    /// A copy is valid if its read began in this epoch or later, and the platform has not written
    /// the block since.
    pub since: Epoch,
    /// Reads that begin from now on belong to this epoch or a later one.
    pub now: Epoch,
}

/// The grant under which a lock of inodes is held.
#[derive(Debug, Clone, Copy)]
pub struct InodeGrant {
    /// The lock.
    pub name: LockName,
    /// The first inode of its group.
    pub first: Ino,
    /// Its place in the lock table, below [`Limits::locks`](super::Limits::locks).
    pub slot: usize,
    /// The epoch that it began, which no other grant shares. An upgrade keeps it.
    pub epoch: Epoch,
}

impl LockClient<'_> {
    /// The grant that covers an inode, if any.
    #[must_use]
    pub fn grant_of(&self, ino: Ino) -> Option<InodeGrant> {
        self.inode_grant(self.table.find(&self.lock_of(ino))?)
    }

    /// The grants of all held locks of inodes.
    pub fn inode_grants(&self) -> impl Iterator<Item = InodeGrant> {
        (0..self.table.slots_end()).filter_map(|slot| self.inode_grant(slot))
    }

    fn inode_grant(&self, slot: u32) -> Option<InodeGrant> {
        let name = self.table.name(slot)?;
        let (slot, lock) = (slot as usize, &self.locks[slot as usize]);
        let Scope::Group(first) = name.widened().scope() else { return None };
        lock.mode.reads().then_some(InodeGrant { name, first, slot, epoch: Epoch(lock.refresh) })
    }

    /// The valid epochs for the blocks of a file whose lock is in use.
    #[must_use]
    pub fn epochs(&self, ino: Ino) -> Option<Epochs> {
        let remapped = self.file_copies_since[ino.0 as usize % FILE_EPOCHS];
        self.granted(ino).map(|granted| self.epochs_since(granted.max(remapped)))
    }

    /// The epoch that began with the grant of that lock.
    #[must_use]
    pub fn granted(&self, ino: Ino) -> Option<Epoch> {
        let granted = Epoch(self.locks[self.table.find(&self.lock_of(ino))? as usize].refresh);
        mutant!(ReadaheadOutlivesLock => let granted = Epoch(0));
        Some(granted)
    }

    /// The valid epochs for the blocks of a file that only the platform has changed `since` then.
    #[must_use]
    pub fn epochs_since(&self, since: Epoch) -> Epochs {
        Epochs { since: since.max(self.copies_since), now: Epoch(self.refresh) }
    }

    /// The current epoch.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        Epoch(self.refresh)
    }

    /// Whether a lock that is in use was granted in this epoch or earlier, so that no other client
    /// has changed anything under it since.
    #[must_use]
    pub fn is_held_since(&self, name: &LockName, epoch: Epoch) -> bool {
        self.table.find(name).is_some_and(|at| self.locks[at as usize].refresh <= epoch.0)
    }

    /// Continues the epochs and invalidation numbers of an earlier client, above its last.
    pub fn inherit(&mut self, earlier: &LockClient<'_>) {
        self.refresh = earlier.refresh + 1;
        self.invalidations = earlier.invalidations + 1;
    }

    /// Invalidates the copies of a file, because it has got the blocks of another or is corrupt.
    pub fn invalidate_copies_of(&mut self, ino: Ino) {
        self.refresh += 1;
        self.file_copies_since[ino.0 as usize % FILE_EPOCHS] = Epoch(self.refresh);
    }

    /// Invalidates all copies, because file data has changed without the platform's knowledge.
    pub fn invalidate_copies(&mut self) {
        self.refresh += 1;
        self.copies_since = Epoch(self.refresh);
    }
}
