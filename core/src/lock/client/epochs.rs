//! How long a copy of a block holds that somebody outside has read, under whatever lock or none.
//!
//! # Invariants
//!
//! * An epoch begins whenever a right to read is granted, and when the mount has changed file data
//!   itself.
//! * Nobody else changes a file, nor which blocks it has, while its lock is held here. So a block
//!   of it is what it was at any time since the grant, but for what this host has written: it need
//!   not have been known whose block it is when it was read.
//!
//! What this module deliberately doesn't know: who keeps copies, and what he writes.

use super::{LockClient, LockName};
use crate::mutant::{Mutant, is_active};

/// A part of a mount's life.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Epoch(pub u64);

/// Which copies may stand in for some blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Epochs {
    /// Those whose reading began in this one or later, unless their keeper has written there since.
    pub since: Epoch,
    /// What is read from now on is of this one at least.
    pub now: Epoch,
}

impl LockClient<'_> {
    /// Which copies hold of blocks of the files under a lock that is being used.
    #[must_use]
    pub fn epochs(&self, name: &LockName) -> Option<Epochs> {
        let granted = self.locks[self.table.find(name)? as usize].refresh;
        let granted = Epoch(if is_active(Mutant::AheadOutlivesLock) { 0 } else { granted });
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

    /// File data have changed behind the keeper's back: no copy holds any more.
    pub fn outdate_copies(&mut self) {
        if !is_active(Mutant::AheadOutlivesZeroing) {
            self.refresh += 1;
            self.copies_since = Epoch(self.refresh);
        }
    }
}
