//! Limits on a mount's tables, shared between users so that no user can take all of one.
//!
//! Of each table one user may fill 80 %, and the last 1.25 % are for root alone. Root is subject to
//! the first rule too, so a leak in a system service leaves room for other users.

use crate::arena::{Arena, ArenaFull};
use crate::indexed::{Indexed, Record};
use crate::mutant;

const ROOT: u32 = 0;

/// The size of a table, and the shares of it that follow. Tables below 80 entries have no reserve.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FairShare {
    /// Entries of all users together.
    pub total: u32,
}

impl FairShare {
    /// The most entries that one user may have.
    #[must_use]
    pub const fn per_user(self) -> u32 {
        self.total - 16 * self.root_reserve()
    }

    /// The last entries, which only root may take.
    #[must_use]
    pub const fn root_reserve(self) -> u32 {
        self.total / 80
    }

    /// Checks that a user may take one more entry when `used` are taken. `used_by_user` is called
    /// only when the table is nearly full.
    pub fn check(
        self,
        limit: Limit,
        user: u32,
        used: u32,
        used_by_user: impl FnOnce() -> u32,
    ) -> Result<(), LimitReached> {
        mutant!(ShareWithoutReserve if used < self.total => return Ok(()));
        let shared = self.total - if user == ROOT { 0 } else { self.root_reserve() };
        if used >= shared {
            return Err(LimitReached { limit, user: None, max: shared });
        }
        let max = self.per_user();
        if used >= max && used_by_user() >= max {
            return Err(LimitReached { limit, user: Some(user), max });
        }
        Ok(())
    }
}

/// A limit that programs can reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Limit {
    /// Open files and directories.
    OpenFiles,
    /// Requests in progress.
    Requests,
    /// File locks that are held or requested.
    FileLocks,
    /// Requests that wait for a file lock.
    FileLockWaiters,
    /// The leader's tables of file locks and waiters, which all mounts share.
    LeaderFileLocks,
    /// File locks that a mount can report to a new leader with small tables.
    ReportedFileLocks,
}

const LIMITS: usize = Limit::ReportedFileLocks as usize + 1;

/// A limit that was reached, for the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LimitReached {
    /// Which limit.
    pub limit: Limit,
    /// The user whose share is used up; `None` if the table as a whole is full.
    pub user: Option<u32>,
    /// The number that was reached; 0 if the mount does not know it.
    pub max: u32,
}

/// The latest event of each limit that has not been logged yet.
#[derive(Debug, Default)]
pub(crate) struct LimitLog(heapless::Vec<LimitReached, LIMITS>);

impl LimitLog {
    pub(crate) fn note(&mut self, reached: LimitReached) {
        self.0.retain(|earlier| earlier.limit != reached.limit);
        self.0.push(reached).expect("there is room for one of each limit");
    }

    pub(crate) fn poll(&mut self) -> Option<LimitReached> {
        self.0.pop()
    }
}

#[derive(Debug, Clone, Copy)]
struct Share {
    user: u32,
    entries: u32,
}

impl Record for Share {
    type Key = u32;

    fn index_of(_: &u32) -> usize {
        0
    }

    fn key(&self, _: usize) -> Option<u32> {
        Some(self.user)
    }
}

/// The number of entries that each user has in a table.
pub(crate) struct Usage<'m>(Indexed<'m, Share, 1>);

impl<'m> Usage<'m> {
    /// Reserves room for a table in which each entry may belong to another user.
    pub(crate) fn carve(arena: &mut Arena<'m>, share: FairShare) -> Result<Usage<'m>, ArenaFull> {
        Indexed::carve(arena, share.total).map(Usage)
    }

    pub(crate) fn of(&self, user: u32) -> u32 {
        self.0.find(user).map_or(0, |slot| self.0[slot].entries)
    }

    pub(crate) fn add(&mut self, user: u32) {
        let slot = self.0.find(user).or_else(|| self.0.insert(Share { user, entries: 0 }));
        self.0.update(slot.expect("no more users than entries"), |held| held.entries += 1);
    }

    pub(crate) fn remove(&mut self, user: u32) {
        let slot = self.0.find(user).expect("the user has an entry");
        match self.0[slot].entries {
            1 => _ = self.0.remove(slot),
            _ => self.0.update(slot, |held| held.entries -= 1),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{FairShare, Limit, Usage};
    use crate::arena::tests::carved;
    use crate::mutant::{Mutant, activate};

    /// The share of 160 entries that each of these users gets, taking all that it can in turn.
    fn shares(users: [u32; 3]) -> [u32; 3] {
        let share = FairShare { total: 160 };
        let (mut usage, mut used) = (carved(|arena| Usage::carve(arena, share)), 0);
        users.map(|user| {
            while share.check(Limit::OpenFiles, user, used, || usage.of(user)).is_ok() {
                usage.add(user);
                used += 1;
            }
            usage.of(user)
        })
    }

    #[test]
    fn each_user_leaves_a_reserve_for_other_users_and_for_root() {
        assert_eq!(shares([7, 8, 0]), [128, 30, 2]);
        assert_eq!(shares([0, 7, 8]), [128, 30, 0]);
        activate(Some(Mutant::ShareWithoutReserve));
        let mutated = shares([7, 8, 0]);
        activate(None);
        assert_eq!(mutated, [160, 0, 0]);
    }
}
