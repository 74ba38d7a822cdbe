//! Epochs: validity of block copies that the platform has read or written.
//!
//! # Invariants
//!
//! * A new epoch begins whenever read access is granted, when the core itself changes file data,
//!   and when a flush fails.
//! * While a file's lock is held, no other client changes its data or its block map. So each of its
//!   blocks is unchanged since the grant, except for this host's writes. A copy is therefore valid
//!   even if the block's owner was unknown when it was read.

use super::{LockClient, LockName};
use crate::mutant::{Mutant, is_active};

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

impl LockClient<'_> {
    /// The valid epochs for blocks of files under a lock that is in use.
    #[must_use]
    pub fn epochs(&self, name: &LockName) -> Option<Epochs> {
        let granted = self.locks[self.table.find(name)? as usize].refresh;
        let granted = Epoch(if is_active(Mutant::ReadaheadOutlivesLock) { 0 } else { granted });
        Some(Epochs { since: granted.max(self.copies_since), now: Epoch(self.refresh) })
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

    /// Invalidates all copies, because file data has changed without the platform's knowledge.
    pub fn invalidate_copies(&mut self) {
        if !is_active(Mutant::ReadaheadOutlivesZeroing) {
            self.refresh += 1;
            self.copies_since = Epoch(self.refresh);
        }
    }
}
