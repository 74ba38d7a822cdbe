//! A client's allocation pools: inode numbers and data blocks on loan from the leader.
//!
//! # Invariants
//!
//! * Each inode number is allocated once. Each directory allocates from its own lock group, and a
//!   new directory starts a group whose other numbers go to its children. So clients that work in
//!   sibling directories do not contend.
//! * Allocations and frees are recorded in the same attempt that changes the items. Between
//!   attempts the items and the records agree, and a transaction takes both together.
//! * Freed blocks never return to the pool. They go to the leader, which may lend them again once
//!   the free is durable. Only blocks that never held data, and that no transaction or journal
//!   entry has listed yet, can be reused directly.
//! * A task that finds a pool empty fails only on the refusal of a loan request made after that:
//!   see [`need`].
//! * After a loan for overwrites, all data blocks in the pool serve only `DataUse::Overwrite`. A
//!   later loan for growth ends that: it proves that the reserve is full without them.
//! * Nothing is allocated or freed unless it fits in one transaction together with the extents of
//!   the transaction in flight: if that one fails, the next must list both.

use super::map::{PATCH_MAX, Patch};
use crate::arena::{Arena, ArenaFull};
use crate::format::extent::Extent;
use crate::format::extents::CarvedExtents;
use crate::format::snapshots::Era;
use crate::format::wire::message::{FREED_MAX, Pool, USED_MAX};
use crate::format::{BlockNo, Ino};
use crate::mutant;
use admission::Admission;
use core::ops::Range;
use need::{Need, Since};
use references::TxnReferences;

pub mod admission;
pub mod need;
pub mod references;

/// Maximum number of used block extents in the open and the in-flight transaction together.
pub const USES_MAX: usize = USED_MAX - INO_USES_MAX;
/// The same limit for inode number extents. Each lock group allocates consecutively, so there are
/// about as many extents as groups, however many files are created.
pub const INO_USES_MAX: usize = 72;
/// The number of such extents at which the open transaction should be closed.
const INO_USES_LONG: usize = INO_USES_MAX - 4;

/// Maximum number of extents that one change frees. An exposed block at EOF divides one.
pub const FREED_PER_CHANGE: usize = PATCH_MAX + 1;

/// Maximum number of extents that are set aside. They leave room for a transaction that is due.
pub(super) const ASIDE_MAX: usize = USES_MAX / 2;
/// Maximum length of an extent, limited by the wire format.
pub(in crate::client) const EXTENT_BLOCKS_MAX: u64 = u32::MAX as u64;

/// The block extents that the open transaction lists, and counts for the one in flight.
pub struct TxnExtents<'m> {
    open: CarvedExtents<'m>,
    /// The part of `open` that a journal entry lists.
    logged: CarvedExtents<'m>,
    /// Number of extents in the transaction in flight.
    in_flight: usize,
    /// Blocks in the transaction in flight, and in all durable transactions.
    in_flight_blocks: u64,
    durable_blocks: u64,
    max: usize,
}

impl<'m> TxnExtents<'m> {
    fn carve(arena: &mut Arena<'m>, max: usize) -> Result<TxnExtents<'m>, ArenaFull> {
        let mut carve = || CarvedExtents::carve(arena, max as u32, EXTENT_BLOCKS_MAX);
        Ok(TxnExtents {
            open: carve()?,
            logged: carve()?,
            in_flight: 0,
            in_flight_blocks: 0,
            durable_blocks: 0,
            max,
        })
    }

    /// Number of extents that can still be added.
    fn room(&self) -> usize {
        self.max.saturating_sub(self.in_flight + self.open.len())
    }

    /// Records an extent. A duplicate can only come from corrupt items, and is not reported to the
    /// leader.
    fn note(&mut self, extent: Extent) {
        let _ = self.open.add(extent);
    }

    /// Removes an extent if the open transaction lists all of it, no journal entry lists any of it,
    /// and there is room to split the extent that contains it. Returns whether it was removed.
    fn try_remove(&mut self, extent: Extent) -> bool {
        let meets =
            |other: &Extent| other.contains(extent.start()) || extent.contains(other.start());
        self.room() > 0
            && !self.logged.extents().iter().any(meets)
            && self.open.remove(extent).is_ok()
    }

    /// Records that a journal entry lists the open transaction's extents.
    pub fn log(&mut self) {
        mutant!(LoggedBlocksReturned => return);
        self.logged.copy_from(&self.open);
    }

    /// The extents of the open transaction.
    #[must_use]
    pub fn extents(&self) -> &[Extent] {
        self.open.extents()
    }

    /// Moves the open transaction to in flight, and starts an empty one.
    pub fn cut(&mut self) {
        (self.in_flight, self.in_flight_blocks) = (self.open.len(), self.open.count());
        self.logged.clear();
        self.open.clear();
    }

    /// Records that the transaction in flight is durable.
    pub fn on_durable(&mut self) {
        self.in_flight = 0;
        self.durable_blocks += core::mem::take(&mut self.in_flight_blocks);
    }

    /// Adds the `extents` of the failed in-flight transaction back to the open one.
    pub fn restore(&mut self, extents: impl Iterator<Item = Extent>) {
        (self.in_flight, self.in_flight_blocks) = (0, 0);
        extents.for_each(|extent| self.note(extent));
    }

    /// Whether neither the open nor the in-flight transaction lists any extent.
    #[must_use]
    pub fn is_durable(&self) -> bool {
        self.open.is_empty() && self.in_flight == 0
    }

    /// Number of blocks in the open transaction.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.open.count()
    }

    /// Number of blocks in the transaction in flight.
    #[must_use]
    pub fn in_flight_blocks(&self) -> u64 {
        self.in_flight_blocks
    }

    /// Number of blocks in all durable transactions.
    #[must_use]
    pub fn durable_blocks(&self) -> u64 {
        self.durable_blocks
    }

    /// Number of blocks listed since the mount started.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.durable_blocks + self.in_flight_blocks + self.count()
    }

    /// Whether the open transaction lists so many extents that it should be closed.
    #[must_use]
    pub fn is_long(&self) -> bool {
        self.open.len() >= self.max / 2
    }
}

/// The inode numbers that transactions list as used.
pub struct TxnInos<'m> {
    /// Those of the open transaction.
    open: CarvedExtents<'m>,
    /// Those of the open and the in-flight transaction.
    both: CarvedExtents<'m>,
}

impl<'m> TxnInos<'m> {
    fn carve(arena: &mut Arena<'m>) -> Result<TxnInos<'m>, ArenaFull> {
        let mut carve = || CarvedExtents::carve(arena, INO_USES_MAX as u32, EXTENT_BLOCKS_MAX);
        Ok(TxnInos { open: carve()?, both: carve()? })
    }

    /// Whether this number can be recorded: there is room, or it extends an extent in both lists.
    fn has_room_for(&self, number: u64) -> bool {
        let follows = |named: &CarvedExtents<'_>| {
            named.extents().iter().any(|extent| extent.end() == BlockNo(number))
        };
        let room = self.open.room().min(self.both.room());
        room > 0 || (follows(&self.open) && follows(&self.both))
    }

    /// Whether the open transaction or the one in flight creates this inode.
    pub(super) fn contains(&self, ino: Ino) -> bool {
        self.both.extents().iter().any(|extent| extent.contains(BlockNo(ino.0)))
    }

    /// Records a number. A duplicate means that the leader lent it twice; it is not reported again.
    fn note(&mut self, number: u64) {
        let one = Extent::new(BlockNo(number), 1);
        if self.both.add(one).is_ok() {
            let _ = self.open.add(one);
        }
    }

    /// The extents of the open transaction.
    #[must_use]
    pub fn extents(&self) -> &[Extent] {
        self.open.extents()
    }

    /// Moves the open transaction to in flight, and starts an empty one.
    pub fn cut(&mut self) {
        self.open.clear();
    }

    /// Records that the transaction in flight is durable.
    pub fn on_durable(&mut self) {
        self.both.copy_from(&self.open);
    }

    /// Adds the numbers of the failed in-flight transaction back to the open one.
    pub fn restore(&mut self) {
        self.open.copy_from(&self.both);
    }

    /// Whether the open transaction lists so many extents that it should be closed.
    #[must_use]
    pub fn is_long(&self) -> bool {
        self.open.len() >= INO_USES_LONG
    }
}

/// The free inode numbers `next..end` of one lock group.
#[derive(Debug, Clone, Copy)]
struct Group {
    /// The directory that allocates from the group; 0 if unassigned.
    dir: Ino,
    next: u64,
    end: u64,
    used: u64,
}

impl Group {
    fn is_empty(&self) -> bool {
        self.next >= self.end
    }
}

/// The pool of inode numbers.
pub struct InoPool<'m> {
    groups: &'m mut [Group],
    /// Cached result of [`spare`](Self::spare), which the mount calls in every step.
    spare: usize,
    clock: u64,
    /// Allocated numbers.
    pub used: TxnInos<'m>,
    /// Tasks that wait for a number.
    pub need: Need,
    is_closed: bool,
}

impl<'m> InoPool<'m> {
    /// Allocates an empty pool for up to `groups` lock groups.
    pub fn carve(arena: &mut Arena<'m>, groups: u32) -> Result<InoPool<'m>, ArenaFull> {
        let empty = Group { dir: Ino(0), next: 0, end: 0, used: 0 };
        Ok(InoPool {
            groups: arena.slice(groups, |_| empty)?,
            spare: 0,
            clock: 0,
            used: TxnInos::carve(arena)?,
            need: Need::default(),
            is_closed: false,
        })
    }

    /// Adds `count` numbers of one lock group, from `first` on. Returns whether there was room.
    pub fn add_loan(&mut self, first: Ino, count: u64) -> bool {
        self.need.on_lent();
        let Some(group) = self.groups.iter_mut().find(|group| group.is_empty()) else {
            return false;
        };
        *group = Group { dir: Ino(0), next: first.0, end: first.0 + count, used: 0 };
        self.spare += usize::from(count > 0);
        true
    }

    /// The free numbers of each lock group, and the directory that allocates from them.
    pub(in crate::client) fn groups(&self) -> impl Iterator<Item = (Ino, Range<u64>)> {
        self.groups.iter().filter(|it| !it.is_empty()).map(|it| (it.dir, it.next..it.end))
    }

    /// Adds one of another pool's groups. Returns whether there was room.
    pub(in crate::client) fn restore_group(&mut self, dir: Ino, numbers: Range<u64>) -> bool {
        let Some(group) = self.groups.iter_mut().find(|group| group.is_empty()) else {
            return false;
        };
        *group = Group { dir, next: numbers.start, end: numbers.end, used: 0 };
        self.spare += usize::from(dir == Ino(0));
        true
    }

    /// Number of lock groups that are not assigned to a directory.
    #[must_use]
    pub fn spare(&self) -> usize {
        self.spare
    }

    /// Number of lock groups that can still be added.
    #[must_use]
    pub fn room(&self) -> usize {
        self.groups.iter().filter(|group| group.is_empty()).count()
    }

    /// Whether the pool has any number in `first..end`.
    #[must_use]
    pub fn has_some_of(&self, first: u64, end: u64) -> bool {
        let mut full = self.groups.iter().filter(|group| !group.is_empty());
        full.any(|group| group.next < end && first < group.end)
    }

    /// Number of free inode numbers.
    #[must_use]
    pub fn available(&self) -> u64 {
        self.groups.iter().map(|group| group.end - group.next).sum()
    }

    /// Makes all further allocations fail.
    pub fn close(&mut self) {
        self.is_closed = true;
    }

    /// Registers a task that cannot get a number now. Returns whether it must fail.
    pub(in crate::client) fn want(&mut self, since: &mut Since) -> bool {
        let lacks = self.available() == 0;
        self.is_closed || (lacks && self.need.want(since, false))
    }

    /// The number that the next inode created in this directory gets.
    pub(in crate::client) fn peek(&self, dir: Ino, directory: bool) -> Option<Ino> {
        let next = self.groups[self.find(dir, directory)?].next;
        (!self.is_closed && self.used.has_room_for(next)).then_some(Ino(next))
    }

    /// Allocates the number that `peek` returned.
    pub(in crate::client) fn take(&mut self, dir: Ino, directory: bool) {
        let at = self.find(dir, directory).expect("`peek` succeeded");
        self.clock += 1;
        let group = &mut self.groups[at];
        let is_spare = group.dir == Ino(0);
        self.spare -= usize::from(is_spare);
        group.dir = if directory && is_spare { Ino(group.next) } else { dir };
        self.used.note(group.next);
        group.next += 1;
        group.used = self.clock;
    }

    /// Picks the directory's own group, else an unassigned one, else the least recently used.
    fn find(&self, dir: Ino, directory: bool) -> Option<usize> {
        let rank = |group: &Group| match group.dir {
            Ino(0) => (0, group.next),
            Ino(_) => (1, group.used),
        };
        let full = || self.groups.iter().enumerate().filter(|(_, group)| !group.is_empty());
        let own = full().find(|(_, group)| group.dir == dir && !directory);
        own.or_else(|| full().min_by_key(|(_, group)| rank(group))).map(|(at, _)| at)
    }
}

/// What data blocks are needed for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::client) enum DataUse {
    /// Anything that has no reserve.
    Growth,
    /// A write that replaces shared or exposed blocks before EOF.
    Overwrite,
}

/// The pool of data blocks, and the blocks used and freed by transactions.
pub struct BlockPool<'m> {
    free: CarvedExtents<'m>,
    /// The purpose of the last loan.
    pub(in crate::client) lent_for: DataUse,
    /// Allocated blocks.
    pub used: TxnExtents<'m>,
    /// Freed blocks.
    pub freed: TxnExtents<'m>,
    /// Additions and drops of references. They take room from `freed`.
    pub references: TxnReferences<'m>,
    /// The number of extents that are [set aside](Self::set_aside).
    aside: usize,
    /// Tasks that wait for blocks.
    pub need: Need,
    /// Which changes may use the blocks for runs.
    pub runs: Admission,
    /// Allocated blocks have been returned to the pool, or more can be set aside.
    is_returned: bool,
    is_closed: bool,
}

impl<'m> BlockPool<'m> {
    /// Allocates a pool of up to `free` extents. `freed` limits the extents freed by the open and
    /// the in-flight transaction together: at least [`FREED_PER_CHANGE`], at most what fits in a
    /// message.
    pub fn carve(arena: &mut Arena<'m>, free: u32, freed: u32) -> Result<BlockPool<'m>, ArenaFull> {
        let freed = freed as usize;
        assert!((FREED_PER_CHANGE..=FREED_MAX).contains(&freed));
        Ok(BlockPool {
            free: CarvedExtents::carve(arena, free, EXTENT_BLOCKS_MAX)?,
            used: TxnExtents::carve(arena, USES_MAX)?,
            freed: TxnExtents::carve(arena, freed)?,
            references: TxnReferences::carve(arena, freed)?,
            lent_for: DataUse::Growth,
            aside: 0,
            need: Need::default(),
            runs: Admission::new(),
            is_returned: false,
            is_closed: false,
        })
    }

    /// Adds blocks, unless the pool is full or already has them. Returns whether they were added.
    pub fn add_loan(&mut self, run: Extent) -> bool {
        if run.len() > EXTENT_BLOCKS_MAX {
            return false;
        }
        match self.lent_for {
            DataUse::Growth => self.need.on_lent(),
            DataUse::Overwrite => self.need.on_lent_for_overwrites(),
        }
        self.free.add(run).is_ok()
    }

    /// Whether the free blocks may be from the reserve for overwrites.
    pub(in crate::client) fn is_reserve(&self) -> bool {
        mutant!(OverwriteReserveServesGrowth => return false);
        self.lent_for == DataUse::Overwrite
    }

    /// Registers a task that cannot get blocks now. Returns whether it must fail. `holds` means
    /// that the task frees its blocks if it fails.
    pub(in crate::client) fn want(&mut self, since: &mut Since, holds: bool) -> bool {
        let lacks = self.free.is_empty() || self.is_reserve();
        self.is_closed || (lacks && self.need.want(since, holds))
    }

    /// The same for an overwrite of shared data.
    pub(super) fn want_for_overwrite(&mut self, since: &mut Since) -> bool {
        self.is_closed || (self.free.is_empty() && self.need.want_for_overwrite(since))
    }

    /// Whether allocated blocks have been returned to the pool since the last call.
    pub fn poll_returned(&mut self) -> bool {
        core::mem::take(&mut self.is_returned)
    }

    /// Makes all further allocations fail.
    pub fn close(&mut self) {
        self.is_closed = true;
        self.runs.close();
    }

    /// The free blocks in the pool.
    pub(in crate::client) fn free_extents(&self) -> &[Extent] {
        self.free.extents()
    }

    /// Number of free blocks in the pool.
    #[must_use]
    pub fn available(&self) -> u64 {
        self.free.count()
    }

    /// Number of extents that can still be added.
    #[must_use]
    pub fn room(&self) -> usize {
        self.free.room()
    }

    /// Removes up to `wanted` blocks to return to the leader: the highest.
    pub fn give_back(&mut self, wanted: u64) -> Option<Extent> {
        let last = self.free.extents().last()?;
        let (_, given) = last.split(last.len().saturating_sub(wanted));
        self.free.remove(given).ok()?;
        Some(given)
    }

    /// Whether this many more extents can be freed, dropped or added.
    pub(in crate::client) fn has_room(&self, extents: usize) -> bool {
        self.freed.room() >= extents + self.references.uncommitted().len()
    }

    /// Whether the open transaction lists so many extents that it should be closed.
    #[must_use]
    pub fn is_long(&self) -> bool {
        self.used.is_long()
            || self.freed.open.len() + self.references.open().len() >= self.freed.max / 2
    }

    /// The most blocks that the open transaction frees. A drop may free none.
    #[must_use]
    pub fn released(&self) -> u64 {
        let drops = self.references.open().iter().filter(|it| it.pool == Pool::Drop);
        self.freed.count() + drops.map(|it| u64::from(it.count)).sum::<u64>()
    }

    /// Whether a commit may free blocks.
    #[must_use]
    pub fn is_releasing(&self) -> bool {
        !self.freed.is_durable()
            || self.references.uncommitted().iter().any(|it| it.pool == Pool::Drop)
    }

    /// The extent that an allocation of up to `wanted` blocks would get: the start of the shortest
    /// that has so many, or else the longest.
    pub(in crate::client) fn peek(&self, wanted: u64) -> Option<Extent> {
        self.peek_for_overwrite(wanted).filter(|_| !self.is_reserve())
    }

    /// The same for an overwrite of shared data.
    pub(super) fn peek_for_overwrite(&self, wanted: u64) -> Option<Extent> {
        let can = !self.is_closed && self.used.room() > self.aside;
        let misfit = |it: &&Extent| (wanted.saturating_sub(it.len()), it.len());
        let best = self.free.extents().iter().min_by_key(misfit);
        best.filter(|_| can).map(|best| best.split(wanted).0)
    }

    /// Allocates the extent that `peek` returned.
    pub(in crate::client) fn take(&mut self, taken: Extent) {
        self.free.remove(taken).expect("`peek` succeeded");
        self.used.note(taken);
    }

    /// Takes the beginning of the extent that `peek` returned, and keeps room for it in `used`. No
    /// transaction lists it yet, so after a crash it is still lent.
    pub(in crate::client) fn set_aside(&mut self, run: Extent) {
        self.free.remove(run).expect("`peek` succeeded");
        self.aside += 1;
    }

    /// Allocates an extent that was set aside.
    pub(in crate::client) fn use_aside(&mut self, run: Extent) {
        self.is_returned |= self.aside >= ASIDE_MAX.min(self.used.room());
        self.aside -= 1;
        self.used.note(run);
    }

    /// Returns an extent that was set aside. If the pool has no room, it stays lent and unused
    /// until the farewell.
    pub(in crate::client) fn return_aside(&mut self, run: Extent) {
        self.is_returned = true;
        self.aside -= 1;
        _ = self.free.add(run);
    }

    /// Frees, drops and quarantines the extents of a patch; the caller has checked `has_room`.
    pub(in crate::client) fn release(&mut self, patch: &Patch) {
        patch.freed.iter().for_each(|run| self.free(*run));
        for (run, birth) in &patch.dropped {
            self.release_run(*run, Pool::Drop, *birth);
        }
        self.quarantine(patch);
    }

    /// Passes the exposed extents of a patch to the leader; the caller has checked `has_room`.
    pub(in crate::client) fn quarantine(&mut self, patch: &Patch) {
        for (run, era) in &patch.exposed {
            self.release_run(*run, Pool::Exposed, *era);
        }
    }

    /// Takes back an extent that never held data. It returns to the pool if no transaction has
    /// listed it yet, and is freed otherwise. The caller has checked `has_room`.
    pub(in crate::client) fn put_back(&mut self, run: Extent) {
        if self.free.room() > 0 && self.used.room() > self.aside && self.used.try_remove(run) {
            self.is_returned |= self.free.add(run).is_ok();
        } else {
            self.free(run);
        }
    }

    /// Frees an extent; the caller has checked `has_room`. An extent longer than
    /// `EXTENT_BLOCKS_MAX` is split, and parts that do not fit in the list are not reported.
    pub(in crate::client) fn free(&mut self, run: Extent) {
        self.release_run(run, Pool::Data, Era(0));
    }

    /// Lists blocks among the freed extents, in this pool.
    fn release_run(&mut self, run: Extent, pool: Pool, era: Era) {
        let mut left = run;
        while !left.is_empty() && self.has_room(1) {
            let (first, rest) = left.split(EXTENT_BLOCKS_MAX);
            match pool.is_reference() {
                true => self.references.push(pool, first, era),
                false => self.freed.note(first),
            }
            left = rest;
        }
    }
}

#[cfg(test)]
mod tests {
    extern crate std;

    use super::*;
    use crate::arena::tests::region;

    const GROUP: u64 = 1024;

    fn group(ino: Ino) -> u64 {
        ino.0 / GROUP
    }

    fn make(inos: &mut InoPool<'_>, dir: Ino, directory: bool) -> Option<Ino> {
        let ino = inos.peek(dir, directory)?;
        inos.take(dir, directory);
        Some(ino)
    }

    /// Each directory allocates from its own lock group, however the calls interleave, so clients
    /// in different directories do not contend.
    #[test]
    fn each_directory_allocates_from_its_own_group() {
        let mut arena = Arena::new(region(1 << 16)).unwrap();
        let mut inos = InoPool::carve(&mut arena, 8).unwrap();
        for lent in 5..11 {
            assert!(inos.add_loan(Ino(lent * GROUP), GROUP));
        }
        let [a, b] = [Ino(1), Ino(2)];
        let groups = |inos: &mut InoPool<'_>, dir| {
            let made: std::vec::Vec<Ino> =
                (0..100).map(|_| make(inos, dir, false).unwrap()).collect();
            assert!(
                made.windows(2).all(|pair| pair[0].0 + 1 == pair[1].0),
                "numbers are consecutive"
            );
            (group(made[0]), group(made[99]))
        };
        let of_a = groups(&mut inos, a);
        let of_b = groups(&mut inos, b);
        assert_eq!((of_a.0, of_b.0), (of_a.1, of_b.1));
        assert_ne!(of_a.0, of_b.0);
        // A new subdirectory starts a group, from which its children are numbered.
        let sub = make(&mut inos, a, true).unwrap();
        assert!(group(sub) != of_a.0 && group(sub) != of_b.0);
        assert_eq!(make(&mut inos, sub, false), Some(Ino(sub.0 + 1)));
        assert_eq!(groups(&mut inos, a).0, of_a.0);
    }

    /// No number is allocated twice, and allocation continues in the next group when one runs out.
    #[test]
    fn each_inode_number_is_allocated_once() {
        let mut arena = Arena::new(region(1 << 16)).unwrap();
        let mut inos = InoPool::carve(&mut arena, 2).unwrap();
        assert!(inos.add_loan(Ino(GROUP), 3) && inos.add_loan(Ino(2 * GROUP), 2));
        assert!(!inos.add_loan(Ino(9 * GROUP), 1), "the pool is full");
        let made: std::vec::Vec<Ino> =
            core::iter::from_fn(|| make(&mut inos, Ino(1), false)).collect();
        let numbers = [GROUP, GROUP + 1, GROUP + 2, 2 * GROUP, 2 * GROUP + 1];
        assert_eq!(made, numbers.map(Ino));
    }
    /// With files created round-robin in directories that each have a group, the extent list does
    /// not grow with the number of files, nor after a failed transaction.
    #[test]
    fn round_robin_creates_fit_one_transaction() {
        let mut arena = Arena::new(region(1 << 16)).unwrap();
        let dirs = INO_USES_MAX as u64 - 12;
        let mut inos = InoPool::carve(&mut arena, dirs as u32).unwrap();
        // The groups are not adjacent, so that their extents cannot merge.
        for dir in 1..=dirs {
            assert!(inos.add_loan(Ino(2 * dir * GROUP), GROUP));
        }
        let round = |inos: &mut InoPool<'_>| {
            (1..=dirs).for_each(|dir| assert!(make(inos, Ino(dir), false).is_some()));
        };
        (0..400).for_each(|_| round(&mut inos));
        assert_eq!(inos.used.extents().len() as u64, dirs);
        assert!(!inos.used.is_long());
        // The open transaction continues the in-flight one. When that fails, the extents merge.
        inos.used.cut();
        (0..400).for_each(|_| round(&mut inos));
        inos.used.restore();
        assert!(inos.used.extents().iter().all(|extent| extent.len() == 800));
        assert_eq!(inos.used.extents().len() as u64, dirs);
        inos.used.cut();
        round(&mut inos);
        inos.used.on_durable();
        inos.used.restore();
        assert!(inos.used.extents().iter().all(|extent| extent.len() == 1));
    }

    /// Returned blocks are allocated next and never listed, unless a transaction already lists
    /// them.
    #[test]
    fn returned_blocks_are_reused_until_a_transaction_lists_them() {
        let mut arena = Arena::new(region(1 << 16)).unwrap();
        let mut blocks = BlockPool::carve(&mut arena, 8, 32).unwrap();
        let run = |first, len| Extent::new(BlockNo(first), len);
        assert!(blocks.add_loan(run(100, 50)));
        (0..3).for_each(|at| blocks.take(run(100 + 10 * at, 10)));
        blocks.put_back(run(115, 5));
        assert_eq!(blocks.used.extents(), [run(100, 15), run(120, 10)]);
        let found = [5, 10, 30].map(|wanted| blocks.peek(wanted).unwrap());
        assert_eq!(found, [run(115, 5), run(130, 10), run(130, 20)]);
        blocks.take(run(115, 5));
        assert_eq!(blocks.used.extents(), [run(100, 30)]);
        blocks.used.cut();
        blocks.put_back(run(125, 5));
        assert_eq!((blocks.freed.extents(), blocks.available()), (&[run(125, 5)][..], 20));
    }

    /// When the extent list is full, numbers that extend an extent can still be allocated.
    #[test]
    fn full_extent_list_accepts_consecutive_numbers() {
        let mut arena = Arena::new(region(1 << 16)).unwrap();
        let groups = INO_USES_MAX as u64 + 1;
        let mut inos = InoPool::carve(&mut arena, groups as u32).unwrap();
        for dir in 1..=groups {
            assert!(inos.add_loan(Ino(2 * dir * GROUP), GROUP));
        }
        let made: std::vec::Vec<_> =
            (1..=groups).map(|dir| make(&mut inos, Ino(dir), false)).collect();
        assert!(made[..INO_USES_MAX].iter().all(Option::is_some) && made[INO_USES_MAX].is_none());
        assert!(inos.used.is_long() && make(&mut inos, Ino(1), false).is_some());
        // Allocation waits until the transaction in flight is durable.
        inos.used.cut();
        assert_eq!(make(&mut inos, Ino(1), false), None);
        inos.used.on_durable();
        assert!(
            (1..=groups).all(|dir| make(&mut inos, Ino(dir), false).is_some() == (dir < groups))
        );
    }
}
