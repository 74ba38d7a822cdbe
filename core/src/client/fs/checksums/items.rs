//! Reads and edits of checksum items, by the numbers of their units.

use crate::client::fs::data::BLOCK;
use crate::client::fs::pools::admission::Effect;
use crate::client::fs::read::value_buf;
use crate::client::fs::{OpAttempt, Stop};
use crate::client::items::key::key_bytes;
use crate::client::op::SUMMED_BYTES_MAX;
use crate::format::checksums::{ChecksumItem, ChecksumState, ITEM_UNITS};
use crate::format::item::{Inode, Mapping};
use crate::format::key::{FileBlock, Key};
use crate::format::{BLOCK_BYTES, BlockNo, Ino};
use core::ops::Range;
use heapless::Vec;
use zerocopy::IntoBytes;

/// Every unit that a file can have.
pub(super) const ALL_UNITS: Range<u64> = 0..FileBlock::MAX.0 + 1;
/// The items that one change removes.
const BATCH: usize = 32;
/// The items that one transfer can touch.
const LOADED_MAX: usize = (SUMMED_BYTES_MAX / BLOCK_BYTES).div_ceil(ITEM_UNITS as usize) + 1;

/// A copy of consecutive items.
#[derive(Default)]
pub(super) struct Loaded {
    first_index: u64,
    items: Vec<ChecksumItem, LOADED_MAX>,
}

impl Loaded {
    pub(super) fn get(&self, number: u64) -> Option<u32> {
        self.items.get((number / ITEM_UNITS - self.first_index) as usize)?.get(number)
    }
}

/// The items of these units.
pub(super) fn indices(units: &Range<u64>) -> Range<u64> {
    units.start / ITEM_UNITS..units.end.div_ceil(ITEM_UNITS)
}

/// The part that two ranges have in common.
pub(super) fn overlap(one: &Range<u64>, other: Range<u64>) -> Range<u64> {
    one.start.max(other.start)..one.end.min(other.end)
}

impl OpAttempt<'_, '_, '_, '_> {
    /// An item without its single sums.
    pub(super) fn checksum_item(&mut self, ino: Ino, index: u64) -> Result<ChecksumItem, Stop> {
        let mut room = value_buf();
        let value = self.get(Key::checksums(ino, index), &mut room)?;
        Ok(value.map_or(Ok(ChecksumItem::EMPTY), ChecksumItem::parse)?)
    }

    /// An item in which the checksums of these units are current.
    fn merged_item(
        &mut self,
        ino: Ino,
        index: u64,
        units: &Range<u64>,
    ) -> Result<ChecksumItem, Stop> {
        let mut item = self.checksum_item(ino, index)?;
        let units = overlap(units, index * ITEM_UNITS..(index + 1) * ITEM_UNITS);
        self.merge_single_sums(ino, units, &mut item, |_, _| ())?;
        Ok(item)
    }

    /// The checksums of at most as many units as a transfer has.
    pub(super) fn load_checksums(&mut self, ino: Ino, units: &Range<u64>) -> Result<Loaded, Stop> {
        let mut items = Vec::new();
        for index in indices(units) {
            items.push(self.merged_item(ino, index, units)?).expect("a transfer has few units");
        }
        Ok(Loaded { first_index: units.start / ITEM_UNITS, items })
    }

    /// Those of the units that lie in the first item that exists for any of them.
    pub(super) fn next_checksums(
        &mut self,
        ino: Ino,
        units: &Range<u64>,
    ) -> Result<Option<Range<u64>>, Stop> {
        if units.is_empty() {
            return Ok(None);
        }
        let first = Key::checksums(ino, units.start / ITEM_UNITS);
        let last = Key::single_sum(ino, units.end - 1);
        let index = self.next(first, last, &mut value_buf())?.map(|item| item.key.key().second);
        Ok(index.map(|index| overlap(units, index * ITEM_UNITS..(index + 1) * ITEM_UNITS)))
    }

    /// The first of these units that has a stored checksum.
    pub(super) fn first_checksum(
        &mut self,
        ino: Ino,
        units: &Range<u64>,
    ) -> Result<Option<u64>, Stop> {
        let mut from = units.start;
        while let Some(mut part) = self.next_checksums(ino, &(from..units.end))? {
            let item = self.merged_item(ino, part.start / ITEM_UNITS, &part)?;
            if let Some(number) = part.find(|number| item.get(*number).is_some()) {
                return Ok(Some(number));
            }
            from = part.end;
        }
        Ok(None)
    }

    /// Whether a unit with any of these bytes has a stored checksum, and those of the file are on.
    pub(in crate::client::fs) fn has_checksums(
        &mut self,
        (ino, inode): (Ino, &Inode),
        bytes: &Range<u64>,
    ) -> Result<bool, Stop> {
        let Some(unit) = inode.checksums.active_unit() else { return Ok(false) };
        Ok(!bytes.is_empty() && self.first_checksum(ino, &unit.touched(bytes))?.is_some())
    }

    /// Whether a crash could leave some version of a unit's item, which was just looked up.
    pub(super) fn is_checksum_persistent(&mut self, ino: Ino, number: u64) -> bool {
        self.cx.items.is_persistent(&key_bytes(&Key::checksums(ino, number / ITEM_UNITS)))
    }

    /// The device block of the first data block among these bytes, which lie in one unit.
    pub(super) fn first_data(
        &mut self,
        ino: Ino,
        bytes: Range<u64>,
    ) -> Result<Option<BlockNo>, Stop> {
        let mut at = bytes.start;
        while at < bytes.end
            && let Some(extent) = self.extent(ino, FileBlock(at / BLOCK))?
        {
            let first = extent.first().0;
            if let Mapping::Data(data) = extent.mapping
                && first * BLOCK < bytes.end
            {
                return Ok(Some(data.at.plus((at / BLOCK).saturating_sub(first))));
            }
            at = (extent.last.0 + 1) * BLOCK;
        }
        Ok(None)
    }

    /// Whether checksums may take more space. Writes to preallocated blocks must succeed on a full
    /// volume, so they leave gaps there.
    pub(super) fn has_room_for_checksums(&self) -> bool {
        self.cx.blocks.runs.admits(Effect::Grows)
    }

    /// Adds the edits that give each unit the result of `update` for its number and its checksum.
    /// Unless the items `may_grow`, only checksums that they have room for are stored. Returns
    /// whether a checksum is removed that a crash could bring back.
    pub(super) fn put_checksums(
        &mut self,
        ino: Ino,
        units: &Range<u64>,
        may_grow: bool,
        mut update: impl FnMut(u64, Option<u32>) -> Option<u32>,
    ) -> Result<bool, Stop> {
        let mut needs_sync = false;
        for index in indices(units) {
            let (key, mut item) = (Key::checksums(ino, index), self.checksum_item(ino, index)?);
            self.fold(ino, index, item.clone())?;

            let stored = (item.emit().len() / size_of::<u32>()) as u64;
            let (first, room) = (index * ITEM_UNITS, if may_grow { ITEM_UNITS } else { stored });
            let (mut is_changed, mut has_removed) = (false, false);
            for number in overlap(units, first..first + room) {
                let old = item.get(number);
                item.put(number, update(number, old));
                is_changed |= item.get(number) != old;
                has_removed |= old.is_some() && item.get(number).is_none();
            }
            needs_sync |= has_removed && self.is_checksum_persistent(ino, first);
            match item.emit() {
                _ if !is_changed => {}
                [] => self.fs.changes.delete(key),
                value if stored == 0 => self.fs.changes.create(key, value),
                value => self.fs.changes.replace(key, value),
            }
        }
        Ok(needs_sync)
    }

    /// Begins a change that removes the checksums of the first of these units, and advances the
    /// range. The result is that of [`put_checksums`](Self::put_checksums).
    pub(super) fn plan_removal(&mut self, ino: Ino, units: &mut Range<u64>) -> Result<bool, Stop> {
        self.fs.changes.clear();
        let mut needs_sync = false;
        for _ in 0..BATCH {
            let Some(part) = self.next_checksums(ino, units)? else {
                units.start = units.end;
                break;
            };
            needs_sync |= self.put_checksums(ino, &part, false, |_, _| None)?;
            units.start = part.end;
        }
        Ok(needs_sync)
    }

    /// Removes checksums that are not in force.
    pub(super) fn discard_units(&mut self, ino: Ino, mut units: Range<u64>) -> Result<(), Stop> {
        while !units.is_empty() {
            self.plan_removal(ino, &mut units)?;
            self.apply_invisible(Effect::Frees)?;
            if units.is_empty() {
                break;
            }
            self.yield_removal(ino)?;
        }
        Ok(())
    }

    /// Adds an edit that changes only this part of an inode, which keeps its place in the feeds.
    pub(super) fn put_checksum_state(&mut self, ino: Ino, inode: &mut Inode, new: ChecksumState) {
        if inode.checksums.is_on && !new.is_on && inode.online_blocks > 0 {
            self.fs.changes.make_pending(ino);
            // No copy was verified for this, and none can be afterwards.
            self.invalidate_copies_of(ino);
            self.announce_removal(ino);
        }
        inode.checksums = new;
        self.fs.changes.replace(Key::inode(ino), inode.emit().as_bytes());
    }

    /// Makes that edit a change of its own.
    pub(super) fn change_checksum_state(
        &mut self,
        ino: Ino,
        inode: &mut Inode,
        new: ChecksumState,
    ) -> Result<(), Stop> {
        self.fs.changes.clear();
        self.put_checksum_state(ino, inode, new);
        self.apply_invisible(Effect::Frees)
    }

    /// Drops all of a file's checksums, and then gives it this state.
    pub(super) fn reset_checksums(
        &mut self,
        ino: Ino,
        inode: &mut Inode,
        new: ChecksumState,
    ) -> Result<(), Stop> {
        if inode.checksums.is_on {
            self.change_checksum_state(
                ino,
                inode,
                ChecksumState { is_on: false, ..inode.checksums },
            )?;
        }
        self.discard_units(ino, ALL_UNITS)?;
        self.change_checksum_state(ino, inode, new)
    }
}
