//! An iterator over the newest version of every item of the volume, in key order.
//!
//! Each level-0 run has a cursor, and each deeper level has one that moves through its runs in
//! order. The cursors form a min-heap ordered by key, and for equal keys by newest run.
//!
//! # Invariants
//!
//! * Each key is returned once, with its newest version, which may be a tombstone.
//! * A call that stops to wait for a block changes nothing. Each cursor reads ahead.
//! * The runs have been checked: their keys ascend and start at the key in the manifest.

use super::runs::{Run, Runs};
use crate::arena::{Arena, ArenaFull};
use crate::block::{Cache, FrameId, Pins};
use crate::error::{Corruption, Error, Stop};
use crate::format::BlockNo;
use crate::format::block::Magic;
use crate::format::key::KeyBytes;
use crate::format::run::Items;

/// Maximum readahead per cursor, in blocks.
const AHEAD_MAX: u32 = 64;

#[derive(Clone, Copy)]
struct Cursor {
    /// The key of the current item.
    key: KeyBytes,
    age: (u8, u64),
    /// The index of the current run, and the index after the cursor's last run.
    run: u32,
    end: u32,
    block: u16,
    item: u16,
}

const BLANK: Cursor =
    Cursor { key: KeyBytes::ZERO, age: (0, 0), run: 0, end: 0, block: 0, item: 0 };

/// The location of an item: its cache frame, its index in the block, and the block's address.
pub(super) struct At {
    pub(super) frame: FrameId,
    pub(super) item: u16,
    pub(super) blkno: BlockNo,
    pub(super) key: KeyBytes,
}

/// The result of one merge step.
pub(super) enum Next {
    /// An item.
    Item(At),
    /// An item that was already returned, or an older version of it, was skipped.
    Skipped,
    /// There are no more items.
    End,
}

pub(super) struct Merge<'m> {
    cursors: &'m mut [Cursor],
    /// The heap is `cursors[..len]`.
    len: usize,
    last: Option<KeyBytes>,
    ahead: u32,
}

impl<'m> Merge<'m> {
    pub(super) fn carve(arena: &mut Arena<'m>, runs: u32) -> Result<Merge<'m>, ArenaFull> {
        let cursors = arena.slice(runs, |_| BLANK)?;
        Ok(Merge { cursors, len: 0, last: None, ahead: 1 })
    }

    /// Starts from the first item.
    pub(super) fn begin(&mut self, runs: &Runs<'_>, frames: u32) {
        (self.len, self.last) = (0, None);
        let mut at = 0;
        while let Some(run) = runs.get(at) {
            let level = run.key.level;
            let mut end = at + 1;
            while level > 0 && runs.get(end).is_some_and(|next| next.key.level == level) {
                end += 1;
            }
            let (key, age) = (run.first(), run.age());
            self.cursors[self.len] = Cursor { key, age, run: at as u32, end: end as u32, ..BLANK };
            self.len += 1;
            at = end;
        }
        for at in (0..self.len).rev() {
            self.sift_down(at);
        }
        self.ahead = (frames / 2 / (self.len as u32).max(1)).clamp(1, AHEAD_MAX);
    }

    /// Returns or skips one item, pinning at most three blocks.
    pub(super) fn next(
        &mut self,
        runs: &Runs<'_>,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<Next, Stop> {
        if self.len == 0 {
            return Ok(Next::End);
        }
        if Some(self.cursors[0].key) == self.last {
            self.advance(runs, cache, pins)?;
            return Ok(Next::Skipped);
        }
        let Cursor { key, run, block, item, .. } = self.cursors[0];
        let run = runs.get(run as usize).expect("a cursor is in a run");
        let frame = self.obtain(run, block, item == 0, cache, pins)?;
        let blkno = run.block(block.into()).blkno;
        let items = Items::opened(cache.block(frame));
        // The item was there when the run was checked, so the block has changed since.
        if item >= items.count() || *items.get(item).0 != key {
            return Err(Error::Corrupt { blkno, what: Corruption::Mismatch }.into());
        }
        self.last = Some(key);
        Ok(Next::Item(At { frame, item, blkno, key }))
    }

    /// Advances the top cursor to its next item.
    fn advance(
        &mut self,
        runs: &Runs<'_>,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<(), Stop> {
        let mut cursor = self.cursors[0];
        let run = runs.get(cursor.run as usize).expect("a cursor is in a run");
        let frame = self.obtain(run, cursor.block, false, cache, pins)?;
        let items = Items::opened(cache.block(frame));
        if cursor.item + 1 < items.count() {
            cursor.item += 1;
            cursor.key = *items.get(cursor.item).0;
        } else if cursor.block + 1 < run.entry.item_blocks.get() {
            (cursor.block, cursor.item) = (cursor.block + 1, 0);
            let frame = self.obtain(run, cursor.block, true, cache, pins)?;
            cursor.key = *Items::opened(cache.block(frame)).get(0).0;
        } else if cursor.run + 1 < cursor.end {
            let run = runs.get(cursor.run as usize + 1).expect("before the end");
            let (key, age) = (run.first(), run.age());
            cursor = Cursor { key, age, run: cursor.run + 1, end: cursor.end, ..BLANK };
        } else {
            self.len -= 1;
            self.cursors[0] = self.cursors[self.len];
            self.sift_down(0);
            return Ok(());
        }
        self.cursors[0] = cursor;
        self.sift_down(0);
        Ok(())
    }

    fn obtain(
        &self,
        run: &Run,
        block: u16,
        is_new: bool,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<FrameId, Stop> {
        if is_new {
            let end = u32::from(run.entry.item_blocks.get());
            for index in (u32::from(block) + 1..end).take(self.ahead as usize) {
                cache.hint_run(&run.block(index), Magic::RunItems);
            }
        }
        cache.get_items(&run.block(block.into()), run.entry.stripe(), pins)
    }

    /// Restores the heap order by sifting the cursor at `at` down.
    fn sift_down(&mut self, mut at: usize) {
        let order = |cursor: &Cursor| (cursor.key, cursor.age);
        loop {
            let child = 2 * at + 1;
            if child >= self.len {
                return;
            }
            let right = child + 1;
            let is_right =
                right < self.len && order(&self.cursors[right]) < order(&self.cursors[child]);
            let least = if is_right { right } else { child };
            if order(&self.cursors[at]) <= order(&self.cursors[least]) {
                return;
            }
            self.cursors.swap(at, least);
            at = least;
        }
    }
}
