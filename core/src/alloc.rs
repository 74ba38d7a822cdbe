//! The free space allocator: the extents of the volume that have no owner.
//!
//! # Invariants
//!
//! * `by_block` (keyed by last block) and `by_length` hold the same extents. Each change is planned
//!   for both and applied to both at once.
//! * Free extents are disjoint and never adjacent: a freed extent is merged with its neighbours.
//! * [`free_blocks`](FreeSpace::free_blocks) changes only in the same apply step as the trees.
//! * `long.blocks` is the sum of the long extents whose keys by length are above `long.next`.
//! * A double free is detected during planning and changes nothing. The same holds for a wrong
//!   count in the root, once it would exceed `volume_blocks` or drop below zero.
//!
//! A plan allocates or frees a single extent, because a second one could depend on the result of
//! the first.

use crate::block::{Cache, Pins, Plan, Reservation};
use crate::btree::{Edit, Tree, TreeKind};
use crate::error::{Corruption, Error, Stop};
use crate::format::BlockNo;
use crate::format::extent::Extent;
use crate::format::records::{BlockKey, Length, LengthKey, extent};
use crate::format::root::RootBlock;
use zerocopy::{FromBytes, IntoBytes};

/// Node kind of the tree by address.
pub const BY_BLOCK: TreeKind = TreeKind(1);
/// Node kind of the tree by length.
pub const BY_LENGTH: TreeKind = TreeKind(2);
/// Length from which a free extent is long. The smallest compaction fits into the number of long
/// extents that one change of the manifest can name. Shorter extents are fragments.
pub const LONG_BLOCKS: u64 = 32;

/// The free extents of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FreeSpace {
    by_block: Tree,
    by_length: Tree,
    free_blocks: u64,
    volume_blocks: u64,
    long: LongCount,
}

/// A running count of the blocks in long extents. It is not stored: each leader counts from the
/// longest extent down, as far as it needs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct LongCount {
    blocks: u64,
    /// The highest length and last block that are not counted. `None` if all are.
    next: Option<(u64, u64)>,
}

impl LongCount {
    const NOT_BEGUN: LongCount = LongCount { blocks: 0, next: Some((u64::MAX, 0)) };

    /// The blocks of those of these extents that the count covers.
    fn of(&self, extents: &[Option<Extent>]) -> u64 {
        let counted =
            extents.iter().flatten().filter(|it| Some((it.len(), it.last().0)) > self.next);
        counted.map(Extent::len).filter(|len| *len >= LONG_BLOCKS).sum()
    }
}

/// A planned change that replaces some free extents with others. One walk over it drives both the
/// plan and the update of both trees.
#[derive(Debug, Clone, Copy)]
pub struct Replacement {
    old: [Option<Extent>; 2],
    new: [Option<Extent>; 2],
    /// The number of free blocks after the change.
    free_blocks: u64,
}

impl FreeSpace {
    /// Empty free space for a volume of `volume_blocks`.
    #[must_use]
    pub fn empty(volume_blocks: u64) -> FreeSpace {
        FreeSpace {
            by_block: Tree::empty(BY_BLOCK),
            by_length: Tree::empty(BY_LENGTH),
            free_blocks: 0,
            volume_blocks,
            long: LongCount::NOT_BEGUN,
        }
    }

    /// Opens the free space that `root` references.
    pub fn open(root: &RootBlock, volume_blocks: u64) -> Result<FreeSpace, Corruption> {
        Ok(FreeSpace {
            by_block: Tree::open(BY_BLOCK, &root.free_by_block)?,
            by_length: Tree::open(BY_LENGTH, &root.free_by_length)?,
            free_blocks: root.free_blocks.get(),
            volume_blocks,
            long: LongCount::NOT_BEGUN,
        })
    }

    /// Stores the tree roots and the count in `root`.
    pub fn store(&self, root: &mut RootBlock) {
        root.free_by_block = self.by_block.root();
        root.free_by_length = self.by_length.root();
        root.free_blocks = self.free_blocks.into();
    }

    /// Both trees, for changes that leave their items as they are.
    pub(crate) fn trees_mut(&mut self) -> [&mut Tree; 2] {
        [&mut self.by_block, &mut self.by_length]
    }

    /// Blocks in all free extents.
    #[must_use]
    pub fn free_blocks(&self) -> u64 {
        self.free_blocks
    }

    /// The size of the volume in blocks.
    #[must_use]
    pub fn volume_blocks(&self) -> u64 {
        self.volume_blocks
    }

    /// Changes the size against which extents are checked.
    pub fn set_volume_blocks(&mut self, blocks: u64) {
        self.volume_blocks = blocks;
    }

    /// The shortest free extent of at least `blocks`, or the longest if none is large enough.
    /// `None` if no space is free.
    pub fn find(
        &self,
        blocks: u64,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<Option<Extent>, Stop> {
        let mark = pins.mark();
        let wanted = LengthKey::at_least(blocks);
        let mut found = self.by_length.next(wanted.as_bytes(), cache, pins)?.map(|item| item.key);
        if found.is_none() {
            pins.drop_to(mark);
            found = self.by_length.last(cache, pins)?.map(|item| item.key);
        }
        let found = found.map(|key| self.length_key(key)).transpose()?;
        pins.drop_to(mark);
        Ok(found)
    }

    /// The longest free extent with fewer than this many blocks.
    pub fn find_shorter(
        &self,
        blocks: u64,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<Option<Extent>, Stop> {
        self.find_up_to(LengthKey::at_least(blocks), cache, pins)
    }

    /// The shortest free extent that has this many blocks before `end`.
    pub fn find_before(
        &self,
        blocks: u64,
        end: BlockNo,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<Option<Extent>, Stop> {
        let mut least = blocks;
        loop {
            match self.find(least, cache, pins)?.filter(|it| it.len() >= least) {
                // The others of its length lie after it.
                Some(late) if late.start().plus(blocks) > end => least = late.len() + 1,
                found => return Ok(found),
            }
        }
    }

    /// The longest free extent with fewer than this many blocks that begins before `end`.
    pub fn find_shorter_before(
        &self,
        blocks: u64,
        end: BlockNo,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<Option<Extent>, Stop> {
        let mut key = LengthKey::at_least(blocks);
        loop {
            match self.find_up_to(key, cache, pins)? {
                Some(late) if late.start() >= end => {
                    key = LengthKey::of(&Extent::new(BlockNo(end.0 - 1), late.len()));
                }
                found => return Ok(found),
            }
        }
    }

    /// The free blocks in long extents. A result of at least `enough` may omit some.
    pub fn count_long(
        &mut self,
        enough: u64,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<u64, Stop> {
        while let Some((blocks, last)) = self.long.next.filter(|_| self.long.blocks < enough) {
            let key = LengthKey { blocks: blocks.into(), last: last.into() };
            let found = self.find_up_to(key, cache, pins)?.filter(|it| it.len() >= LONG_BLOCKS);
            self.long.blocks += found.map_or(0, |it| it.len());
            self.long.next = found.map(|it| (it.len(), it.last().0 - 1));
        }
        Ok(self.long.blocks)
    }

    /// The free blocks in long extents, if they have been so few that all were counted.
    #[must_use]
    pub fn long_blocks(&self) -> Option<u64> {
        self.long.next.is_none().then_some(self.long.blocks)
    }

    /// The extent with the highest key by length that is not above this one.
    fn find_up_to(
        &self,
        key: LengthKey,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<Option<Extent>, Stop> {
        let mark = pins.mark();
        let found = self.by_length.prev(key.as_bytes(), cache, pins)?;
        let found = found.map(|item| self.length_key(item.key)).transpose()?;
        pins.drop_to(mark);
        Ok(found)
    }

    fn length_key(&self, key: &[u8]) -> Result<Extent, Stop> {
        let corrupt = |what| Error::Corrupt { blkno: self.by_length.root().node.blkno(), what };
        let key = LengthKey::ref_from_bytes(key).map_err(|_| corrupt(Corruption::Bounds))?;
        Ok(key.extent(self.volume_blocks).map_err(corrupt)?)
    }

    /// The free extent that contains `blkno`, or else the next one.
    pub fn find_at(
        &self,
        blkno: BlockNo,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<Option<Extent>, Stop> {
        let node = self.by_block.root().node.blkno();
        let corrupt = |what| Error::Corrupt { blkno: node, what };
        let Some(item) = self.by_block.next(BlockKey::at(blkno).as_bytes(), cache, pins)? else {
            return Ok(None);
        };
        let key = BlockKey::ref_from_bytes(item.key).map_err(|_| corrupt(Corruption::Bounds))?;
        let length = Length::ref_from_bytes(item.value).map_err(|_| corrupt(Corruption::Bounds))?;
        Ok(Some(extent(key.last, length, self.volume_blocks).map_err(corrupt)?))
    }

    /// Plans to allocate `part` of the free extent `whole`, which was found in the same attempt.
    pub fn plan_take(
        &mut self,
        whole: Extent,
        part: Extent,
        plan: &mut Plan,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<Replacement, Stop> {
        assert!(!part.is_empty() && whole.covers(&part));
        let free_blocks = self.free_blocks.checked_sub(part.len());
        let free_blocks = free_blocks.ok_or_else(|| self.miscounted())?;
        let (left, right) = whole.without(&part);
        let new = [left, right].map(|rest| (!rest.is_empty()).then_some(rest));
        self.plan(Replacement { old: [Some(whole), None], new, free_blocks }, plan, cache, pins)
    }

    /// The error for a `free_blocks` that disagrees with the trees.
    fn miscounted(&self) -> Stop {
        let blkno = self.by_block.root().node.blkno();
        Error::Corrupt { blkno, what: Corruption::Value }.into()
    }

    /// Plans to free an extent. Fails with [`Error::Exists`] if part of it is already free, or if
    /// it lies outside the volume.
    pub fn plan_free(
        &mut self,
        extent: Extent,
        plan: &mut Plan,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<Replacement, Stop> {
        if !extent.is_inside(self.volume_blocks) {
            return Err(Error::Exists.into());
        }
        // Finds the first extent that ends directly before this one, or later.
        let probe = BlockNo(extent.start().0 - 1);
        let mut next = self.find_at(probe, cache, pins)?;
        let before = next.filter(|found| found.end() == extent.start());
        if before.is_some() {
            next = self.find_at(extent.start(), cache, pins)?;
        }
        if next.is_some_and(|next| next.start() < extent.end()) {
            return Err(Error::Exists.into());
        }
        let free_blocks = self.free_blocks + extent.len();
        if free_blocks > self.volume_blocks {
            return Err(self.miscounted());
        }
        let after = next.filter(|next| next.start() == extent.end());
        let start = before.map_or(extent.start(), |before| before.start());
        let joined = Extent::between(start, after.map_or(extent.end(), |after| after.end()));
        let change = Replacement { old: [before, after], new: [Some(joined), None], free_blocks };
        self.plan(change, plan, cache, pins)
    }

    fn plan(
        &mut self,
        change: Replacement,
        plan: &mut Plan,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<Replacement, Stop> {
        self.walk(&change, |tree, key, edit| tree.plan_edit(key, edit, plan, cache, pins))?;
        Ok(change)
    }

    /// Applies a planned change.
    pub fn apply(&mut self, change: &Replacement, update: &mut Reservation, cache: &mut Cache<'_>) {
        let Ok(()) = self.walk(change, |tree, key, edit| {
            tree.edit(key, edit, update, cache);
            Ok::<(), !>(())
        });
        self.free_blocks = change.free_blocks;
        self.long.blocks = (self.long.blocks + self.long.of(&change.new))
            .saturating_sub(self.long.of(&change.old));
    }

    /// Calls `each` with the tree, key and edit of every key that the change affects.
    fn walk<E>(
        &mut self,
        change: &Replacement,
        mut each: impl FnMut(&mut Tree, &[u8], &Edit<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let new = change.new.iter().flatten();
        for old in change.old.iter().flatten() {
            each(&mut self.by_length, LengthKey::of(old).as_bytes(), &Edit::Delete)?;
            // `by_block` is keyed by the last block, so an existing key may just get a new value.
            if new.clone().all(|new| new.end() != old.end()) {
                each(&mut self.by_block, BlockKey::of(old).as_bytes(), &Edit::Delete)?;
            }
        }
        for new in new {
            let length = Length::new(new.len());
            let put = Edit::Put(length.as_bytes());
            each(&mut self.by_block, BlockKey::of(new).as_bytes(), &put)?;
            each(&mut self.by_length, LengthKey::of(new).as_bytes(), &Edit::Put(&[]))?;
        }
        Ok(())
    }
}
