//! Single sums, which make a small write to a large file cheap.
//!
//! An item has the checksums of 128 units. To store one of them, a random write would have to read
//! the item and write all of it. So it stores a *single sum*, which overrides the item, and needs
//! no read. Single sums take at most 0.85 % of the data that they cover, which is eight times as
//! much as their items. So `Add`, which a scrub runs, folds the items that have many.
//!
//! # Invariants
//!
//! * An item with single sums is *folded* before any other edit. So no other code meets them.

use super::items::indices;
use super::pieces::Piece;
use crate::client::fs::data::BLOCK;
use crate::client::fs::read::value_buf;
use crate::client::fs::{OpAttempt, Stop, Wait};
use crate::client::op::OpError;
use crate::format::Ino;
use crate::format::checksums::{ChecksumItem, ITEM_UNITS, NO_CHECKSUM, Unit};
use crate::format::item::Inode;
use crate::format::key::{ItemKey, Key};
use crate::mutant;
use core::ops::Range;

/// The most blocks of a write that gets single sums.
const BLOCKS_MAX: usize = 4;
/// One transaction has room for all items of a smaller file, so its writes share their rewrites.
const FILE_BYTES_MIN: u64 = 512 << 20;
/// From this number on, the single sums of an item take more space than it does.
const MANY: usize = 16;

impl OpAttempt<'_, '_, '_, '_> {
    /// Adds single sums for a write with these sums of its blocks, if it suits them. Returns
    /// whether it does.
    pub(super) fn put_single_sums(
        &mut self,
        (ino, inode): (Ino, &Inode),
        bytes: &Range<u64>,
        sums: &[u32],
    ) -> bool {
        let is_large = inode.size >= FILE_BYTES_MIN || self.cx.checksum_policy.prefers_singles;
        let has_whole_units = inode.checksums.active_unit() == Some(Unit::Small)
            && (bytes.start | bytes.end).is_multiple_of(BLOCK)
            && bytes.end <= inode.size;
        let suits = is_large
            && has_whole_units
            && sums.len() <= BLOCKS_MAX
            && !sums.contains(&NO_CHECKSUM)
            && self.has_room_for_checksums();

        if suits {
            for (number, sum) in (bytes.start / BLOCK..).zip(sums) {
                self.fs.changes.put(Key::single_sum(ino, number), &sum.to_le_bytes());
            }
        }
        suits
    }

    /// Merges the single sums of these units of one item into it. `visit` gets the key of each.
    pub(super) fn merge_single_sums(
        &mut self,
        ino: Ino,
        mut units: Range<u64>,
        item: &mut ChecksumItem,
        mut visit: impl FnMut(&mut Self, Key),
    ) -> Result<(), Stop> {
        let mut room = value_buf();
        while !units.is_empty() {
            let first = Key::single_sum(ino, units.start);
            let last = Key::single_sum(ino, units.end - 1);
            let Some(found) = self.next(first, last, &mut room)? else { break };
            let ItemKey::Checksums { index, single: Some(position), .. } = found.key else {
                return Err(OpError::Io.into());
            };
            item.merge(Some(position), found.value)?;
            visit(self, found.key.key());
            units.start = index * ITEM_UNITS + u64::from(position) + 1;
        }
        Ok(())
    }

    /// The index and the value of the first item of a piece that has many single sums. Split sums
    /// do not count, because they save reads.
    pub(super) fn item_to_fold(
        &mut self,
        ino: Ino,
        piece: &Piece,
    ) -> Result<Option<(u64, ChecksumItem)>, Stop> {
        if piece.unit != Unit::Small || piece.protected == 0 {
            return Ok(None);
        }
        for index in indices(&piece.unit.touched(&piece.bytes)) {
            let mut item = self.checksum_item(ino, index)?;
            let mut count = 0;
            let units = index * ITEM_UNITS..(index + 1) * ITEM_UNITS;
            self.merge_single_sums(ino, units, &mut item, |_, _| count += 1)?;
            if count >= MANY {
                return Ok(Some((index, item)));
            }
        }
        Ok(None)
    }

    /// Folds an item that has single sums. That replaces the collected edits, and ends the attempt.
    pub(super) fn fold(
        &mut self,
        ino: Ino,
        index: u64,
        mut item: ChecksumItem,
    ) -> Result<(), Stop> {
        mutant!(SingleOutlivesItem => return Ok(()));
        let units = index * ITEM_UNITS..(index + 1) * ITEM_UNITS;
        let mut has_singles = false;
        self.merge_single_sums(ino, units, &mut item, |attempt, key| {
            if !core::mem::replace(&mut has_singles, true) {
                attempt.fs.changes.clear();
            }
            attempt.fs.changes.delete(key);
        })?;
        if !has_singles {
            return Ok(());
        }

        self.fs.changes.put(Key::checksums(ino, index), item.emit());
        self.apply_bookkeeping()?;
        Err(Wait::Again.into())
    }
}
