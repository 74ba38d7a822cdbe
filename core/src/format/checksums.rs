//! Checksums of file data: their units, their items, and their fields in an inode.
//!
//! A checksum covers one *unit* of a file. It is the raw CRC-32C state, from 0 and not inverted.
//! Blocks that hold no data, and bytes past the end of the file, count as zeros. That function is
//! linear: new bytes change a checksum by that of an otherwise zero unit, so an append reads
//! nothing.
//!
//! # Invariants
//!
//! * A checksum is *in force* if its file's checksums are [on](ChecksumState::is_on), and its unit
//!   has a data block below the file's size. Any other checksum means nothing.
//! * Only a regular file with a [unit](ChecksumState::unit) has checksum items.
//! * A *single sum* overrides one checksum of its item, which need not exist. That of a large unit
//!   can be [split](SplitSum).
//! * An item is not empty, and its last checksum is not [`NO_CHECKSUM`].

use super::BLOCK_BYTES;
use super::key::{CHECKSUM_ITEM_UNITS, FileBlock};
use crate::crc32c::{ZeroRun, update};
use crate::error::Corruption;
use core::ops::Range;
use zerocopy::little_endian::U32;
use zerocopy::{FromBytes, IntoBytes};

/// The units of one item. Its key has the number of its first unit, divided by this.
pub const ITEM_UNITS: u64 = CHECKSUM_ITEM_UNITS;
/// The value of a unit that has no checksum. Data with this sum stays unprotected.
pub const NO_CHECKSUM: u32 = u32::MAX;
/// The bound of [`ChecksumState::removals`]. A stored file that has reached it may have its
/// checksums off without an operator's exclusion.
pub const REMOVALS_MAX: u8 = 8;
/// Volumes with this many blocks, 8 TiB, or more give new files large units.
const LARGE_VOLUME_BLOCKS: u64 = 1 << 31;

/// The part of a file that one checksum covers. An inode stores the logarithm of its size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Unit {
    /// 4 KiB.
    Small = 12,
    /// 64 KiB.
    Large = 16,
}

impl Unit {
    /// The unit of this size, if there is one.
    #[must_use]
    pub fn of_bytes(bytes: u64) -> Option<Unit> {
        [Unit::Small, Unit::Large].into_iter().find(|unit| unit.bytes() == bytes)
    }

    /// The default on a volume with this many blocks.
    #[must_use]
    pub fn for_volume(blocks: u64) -> Unit {
        if blocks < LARGE_VOLUME_BLOCKS { Unit::Small } else { Unit::Large }
    }

    /// Decodes the field of an inode, in which 0 means none.
    pub(super) fn parse(shift: u8) -> Result<Option<Unit>, Corruption> {
        let unit = 1u64.checked_shl(shift.into()).and_then(Unit::of_bytes);
        if unit.is_some() || shift == 0 { Ok(unit) } else { Err(Corruption::Value) }
    }

    /// Its size in bytes.
    #[must_use]
    pub const fn bytes(self) -> u64 {
        1 << self as u8
    }

    /// Its size in blocks.
    #[must_use]
    pub const fn blocks(self) -> u64 {
        self.bytes() / BLOCK_BYTES as u64
    }

    /// The numbers of the units that have any of these bytes, of which there is at least one.
    #[must_use]
    pub fn touched(self, bytes: &Range<u64>) -> Range<u64> {
        bytes.start / self.bytes()..bytes.end.div_ceil(self.bytes())
    }

    /// The bytes of the units with these numbers.
    #[must_use]
    pub fn span(self, units: Range<u64>) -> Range<u64> {
        units.start * self.bytes()..units.end * self.bytes()
    }

    /// The checksum of unit `number`, from the [sums](block_sum) of the blocks from `first` on. Its
    /// other blocks count as zeros.
    #[must_use]
    pub fn combine(self, number: u64, first: FileBlock, sums: &[u32]) -> u32 {
        static SKIP: ZeroRun = ZeroRun::of(BLOCK_BYTES);
        let sum = |block: u64| sums.get(usize::try_from(block.checked_sub(first.0)?).ok()?);
        let blocks = number * self.blocks()..(number + 1) * self.blocks();
        blocks.fold(0, |crc, block| SKIP.advance(crc) ^ sum(block).unwrap_or(&0))
    }
}

/// The sum of a block that has these bytes at offset `at`, and zeros elsewhere.
#[must_use]
pub fn block_sum(at: usize, bytes: &[u8]) -> u32 {
    static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
    update(update(0, bytes), &ZEROS[at + bytes.len()..])
}

/// The fields of an inode that concern checksums.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ChecksumState {
    /// The file's checksums are maintained and verified.
    pub is_on: bool,
    /// An operator has turned them off. A directory passes this on to new inodes.
    pub is_excluded: bool,
    /// Versions up to 0.6 have counted the removals of the file's checksums here. So if it is not
    /// zero, the file has gaps.
    pub removals: u8,
    /// The file's unit, or the one that a directory passes on.
    pub unit: Option<Unit>,
}

impl ChecksumState {
    /// The state of a file whose checksums have just been turned on.
    #[must_use]
    pub fn on(unit: Unit) -> ChecksumState {
        ChecksumState { is_on: true, is_excluded: false, removals: 0, unit: Some(unit) }
    }

    /// The unit, if the checksums are on.
    #[must_use]
    pub fn active_unit(self) -> Option<Unit> {
        self.unit.filter(|_| self.is_on)
    }
}

/// The checksums of [`ITEM_UNITS`] consecutive units. Its methods take a unit's number in the file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChecksumItem([U32; ITEM_UNITS as usize]);

impl ChecksumItem {
    /// What a missing item stands for.
    pub const EMPTY: ChecksumItem = ChecksumItem([U32::new(NO_CHECKSUM); _]);

    /// Parses the value of an item.
    pub fn parse(value: &[u8]) -> Result<ChecksumItem, Corruption> {
        if !(1..=size_of::<ChecksumItem>()).contains(&value.len()) || !value.len().is_multiple_of(4)
        {
            return Err(Corruption::Bounds);
        }
        if value.ends_with(&NO_CHECKSUM.to_le_bytes()) {
            return Err(Corruption::Value);
        }
        let mut item = ChecksumItem::EMPTY;
        item.0.as_mut_bytes()[..value.len()].copy_from_slice(value);
        Ok(item)
    }

    /// Parses the value of an item, or of the single sum at this position.
    pub fn parse_part(single: Option<u8>, value: &[u8]) -> Result<ChecksumItem, Corruption> {
        let mut item = ChecksumItem::EMPTY;
        item.merge(single, value).map(|()| item)
    }

    /// Adds the value of the item, or of a single sum. Those must come in the order of their keys.
    pub fn merge(&mut self, single: Option<u8>, value: &[u8]) -> Result<(), Corruption> {
        let Some(position) = single else {
            return ChecksumItem::parse(value).map(|item| *self = item);
        };
        let sum = match SplitSum::parse(value) {
            Some(split) => split.checksum(),
            None => u32::from_le_bytes(value.try_into().map_err(|_| Corruption::Bounds)?),
        };
        match sum {
            NO_CHECKSUM => return Err(Corruption::Value),
            sum => self.put(position.into(), Some(sum)),
        }
        Ok(())
    }

    /// The value of the item. If that is empty, the item must not exist.
    #[must_use]
    pub fn emit(&self) -> &[u8] {
        let last = self.0.iter().rposition(|sum| *sum != NO_CHECKSUM);
        self.0[..last.map_or(0, |last| last + 1)].as_bytes()
    }

    /// The checksum of a unit.
    #[must_use]
    pub fn get(&self, number: u64) -> Option<u32> {
        Some(self.0[(number % ITEM_UNITS) as usize].get()).filter(|sum| *sum != NO_CHECKSUM)
    }

    /// Stores or removes the checksum of a unit.
    pub fn put(&mut self, number: u64, sum: Option<u32>) {
        self.0[(number % ITEM_UNITS) as usize].set(sum.unwrap_or(NO_CHECKSUM));
    }
}

/// The single sum of a large unit, as the sums of its blocks. Its methods take a block's number in
/// the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SplitSum([U32; Unit::Large.blocks() as usize]);

impl SplitSum {
    /// That of a unit without data.
    pub const ZERO: SplitSum = SplitSum([U32::ZERO; _]);

    /// Parses the value of a single sum, if that is split.
    #[must_use]
    pub fn parse(value: &[u8]) -> Option<SplitSum> {
        FromBytes::read_from_bytes(value).ok().map(SplitSum)
    }

    /// The value of the single sum.
    #[must_use]
    pub fn emit(&self) -> &[u8] {
        self.0.as_bytes()
    }

    /// The checksum of the unit.
    #[must_use]
    pub fn checksum(&self) -> u32 {
        Unit::Large.combine(0, FileBlock(0), &self.0.map(U32::get))
    }

    /// The sum of a block.
    #[must_use]
    pub fn get(&self, block: u64) -> u32 {
        self.0[(block % Unit::Large.blocks()) as usize].get()
    }

    /// The same, with the result of `sum` for each of these blocks of the unit.
    #[must_use]
    pub fn with(mut self, blocks: Range<u64>, sum: impl Fn(u64) -> u32) -> SplitSum {
        for block in blocks {
            self.0[(block % Unit::Large.blocks()) as usize].set(sum(block));
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn split_sum_gives_the_checksum_of_its_unit() {
        let mut unit = [0; 1 << 16];
        unit[2 * BLOCK_BYTES..][..BLOCK_BYTES].fill(7);
        let split = SplitSum::ZERO.with(34..35, |_| block_sum(0, &[7; BLOCK_BYTES]));
        let item = ChecksumItem::parse_part(Some(2), split.emit()).unwrap();
        assert_eq!(item.get(2), Some(update(0, &unit)));
        assert_eq!(ChecksumItem::parse_part(Some(2), &[0; 60]), Err(Corruption::Bounds));
    }

    #[test]
    fn append_changes_a_checksum_by_the_sum_of_the_new_bytes() {
        let mut unit = [0; 1 << 16];
        unit[..5000].fill(7);
        let before = update(0, &unit);
        unit[5000..9000].fill(9);
        let sums = [block_sum(904, &unit[5000..8192]), block_sum(0, &unit[8192..9000])];
        assert_eq!(before ^ Unit::Large.combine(2, FileBlock(33), &sums), update(0, &unit));
        let block = &unit[8192..][..BLOCK_BYTES];
        assert_eq!(Unit::Small.combine(34, FileBlock(33), &sums), update(0, block));
    }

    #[test]
    fn item_ends_with_its_last_checksum() {
        let mut item = ChecksumItem::EMPTY;
        item.put(129, Some(1));
        assert_eq!(item.emit(), [255, 255, 255, 255, 1, 0, 0, 0]);
        assert_eq!(ChecksumItem::parse(item.emit()).as_ref(), Ok(&item));
        assert_eq!(ChecksumItem::parse(&[255; 4]), Err(Corruption::Value));
        for len in [0, 5, 516] {
            assert_eq!(ChecksumItem::parse(&[0; 516][..len]), Err(Corruption::Bounds));
        }
    }
}
