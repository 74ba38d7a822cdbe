//! Marks: the regions of a file that may have been overwritten since their checksums were stored.
//!
//! An overwrite and its checksum reach the device at different times, so a crash between the two
//! would make sound data look corrupt. A region is therefore *marked* before it is overwritten. A
//! mark that has outlived its writer is a *doubt*: there, a mismatch proves nothing until the
//! region has been *settled*. See `docs/internals/storage/checksums.md`.
//!
//! # Invariants
//!
//! * Only a regular file has a mark item, and that has at least one region.
//! * No block whose birth is before [`Mark::horizon`] has been overwritten under the mark. Nor has
//!   a cloned one, unless it was [cloned in doubt](Mark::has_clones).

use super::checksums::Unit;
use super::item::Written;
use super::snapshots::Era;
use crate::error::Corruption;
use crate::{mutant, record};
use core::ops::{BitAnd, BitOr, Range, RangeInclusive};
use heapless::Vec;
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, IntoBytes};

/// The regions of a file. They double in size until they reach its last marked byte.
pub const REGIONS: u64 = 1024;
/// The logarithm of the size with which regions begin: 16 MiB.
pub const SHIFT_DEFAULT: u8 = 24;
/// The valid logarithms. A region has whole units, and the largest ones cover any file.
pub const SHIFTS: RangeInclusive<u8> = Unit::Large as u8..=63 - REGIONS.ilog2() as u8;

const WORDS: usize = (REGIONS / u64::BITS as u64) as usize;
const VALUE_BYTES_MAX: usize = size_of::<MarkRecord>() + WORDS * size_of::<MarkWords>();

record! {
    /// The start of a mark item. Up to 16 `MarkWords` follow, of which the last is not zero.
    pub struct MarkRecord [16] {
        /// The logarithm of the size of a region, from 16 to 53.
        shift: u8,
        /// 1 if blocks in doubt have been cloned, and otherwise 0.
        has_clones: u8,
        /// Zero.
        reserved: [u8; 2],
        /// The lowest horizon under which a marked region was overwritten.
        horizon: U32,
        /// The offset up to which its own region is settled; a multiple of 64 KiB.
        settled: U64,
    }

    /// One bit for each of 64 regions, lowest first.
    pub struct MarkWords [16] {
        /// The regions that the last holder of the write lock has marked.
        written: U64,
        /// Those that earlier writers have left behind.
        doubted: U64,
    }
}

/// A set of regions, by their numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Regions([u64; WORDS]);

impl Regions {
    /// No region.
    pub const EMPTY: Regions = Regions([0; WORDS]);

    /// Those of these regions that exist.
    #[must_use]
    pub fn of(numbers: Range<u64>) -> Regions {
        Regions(core::array::from_fn(|index| {
            let below = |bound: u64| {
                let bits = bound.saturating_sub(index as u64 * 64).min(64);
                !u64::MAX.unbounded_shl(bits as u32)
            };
            below(numbers.end) & !below(numbers.start)
        }))
    }

    /// Whether it has no region.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Regions::EMPTY
    }

    /// Whether it has this region.
    #[must_use]
    pub fn contains(&self, number: u64) -> bool {
        number < REGIONS && self.0[(number / 64) as usize] >> (number % 64) & 1 == 1
    }

    /// Whether it has every region of `other`.
    #[must_use]
    pub fn covers(&self, other: &Regions) -> bool {
        *self & *other == *other
    }

    /// The numbers of its regions, in ascending order.
    pub fn numbers(self) -> impl Iterator<Item = u64> {
        (0..REGIONS).filter(move |number| self.contains(*number))
    }

    /// The regions of twice the size of which it has either half.
    #[must_use]
    pub fn doubled_if_either(self) -> Regions {
        self.doubled(|first, second| first || second)
    }

    /// The regions of twice the size of which it has both halves.
    #[must_use]
    pub fn doubled_if_both(self) -> Regions {
        self.doubled(|first, second| first && second)
    }

    fn doubled(self, is_kept: impl Fn(bool, bool) -> bool) -> Regions {
        let mut doubled = Regions::EMPTY;
        for number in 0..REGIONS / 2 {
            if is_kept(self.contains(2 * number), self.contains(2 * number + 1)) {
                doubled.0[(number / 64) as usize] |= 1 << (number % 64);
            }
        }
        doubled
    }
}

impl BitOr for Regions {
    type Output = Regions;

    fn bitor(self, other: Regions) -> Regions {
        Regions(core::array::from_fn(|index| self.0[index] | other.0[index]))
    }
}

impl BitAnd for Regions {
    type Output = Regions;

    fn bitand(self, other: Regions) -> Regions {
        Regions(core::array::from_fn(|index| self.0[index] & other.0[index]))
    }
}

/// The mark item of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mark {
    /// The logarithm of the size of a region.
    pub shift: u8,
    /// The lowest horizon under which a marked region was overwritten.
    pub horizon: Era,
    /// Blocks have been cloned while they were in doubt.
    pub has_clones: bool,
    /// The position of settling. The region in which it lies is settled up to there.
    pub settled: u64,
    /// The regions that the last holder of the write lock has marked. For anyone else they are
    /// [doubts](Self::abandoned).
    pub written: Regions,
    /// The regions that earlier writers have left behind.
    pub doubted: Regions,
}

impl Mark {
    /// A mark without regions, which stands for a missing item.
    #[must_use]
    pub fn new(shift: u8, horizon: Era) -> Mark {
        let [written, doubted] = [Regions::EMPTY; 2];
        Mark { shift, horizon, has_clones: false, settled: 0, written, doubted }
    }

    /// A doubt about every block of a file of this size, whatever its birth.
    #[must_use]
    pub fn of_whole_file(size: u64) -> Mark {
        let mut mark = Mark { has_clones: true, ..Mark::new(SHIFT_DEFAULT, Era(0)) };
        while !mark.reaches(size) {
            mark = mark.doubled();
        }
        mark.with_doubts(Regions::of(mark.touched(&(0..size.max(1)))))
    }

    /// Parses the value of an item.
    pub fn parse(value: &[u8]) -> Result<Mark, Corruption> {
        let (record, rest) = MarkRecord::read_from_prefix(value).map_err(|_| Corruption::Bounds)?;
        let words = <[MarkWords]>::ref_from_bytes(rest).map_err(|_| Corruption::Bounds)?;
        if !(1..=WORDS).contains(&words.len()) {
            return Err(Corruption::Bounds);
        }
        if record.reserved != [0; 2] {
            return Err(Corruption::Reserved);
        }

        let mut mark = Mark::new(record.shift, Era(record.horizon.get()));
        mark.has_clones = record.has_clones == 1;
        mark.settled = record.settled.get();
        for (index, word) in words.iter().enumerate() {
            mark.written.0[index] = word.written.get();
            mark.doubted.0[index] = word.doubted.get();
        }

        let is_valid = SHIFTS.contains(&mark.shift)
            && record.has_clones <= 1
            && mark.settled.is_multiple_of(Unit::Large.bytes())
            && mark.words() == words.len();
        if is_valid { Ok(mark) } else { Err(Corruption::Value) }
    }

    /// The value of the item, which must not be [empty](Self::is_empty).
    #[must_use]
    pub fn emit(&self) -> Vec<u8, VALUE_BYTES_MAX> {
        let record = MarkRecord {
            shift: self.shift,
            has_clones: self.has_clones.into(),
            reserved: [0; 2],
            horizon: self.horizon.0.into(),
            settled: self.settled.into(),
        };
        let mut value = Vec::from_iter(record.as_bytes().iter().copied());
        for index in 0..self.words() {
            let written = self.written.0[index].into();
            let doubted = self.doubted.0[index].into();
            value.extend(MarkWords { written, doubted }.as_bytes().iter().copied());
        }
        value
    }

    fn words(&self) -> usize {
        let all = self.written | self.doubted;
        all.0.iter().rposition(|word| *word != 0).map_or(0, |last| last + 1)
    }

    /// Whether it has no region, so that the item must not exist.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.written.is_empty() && self.doubted.is_empty()
    }

    /// The numbers of the regions that have any of these bytes.
    #[must_use]
    pub fn touched(&self, bytes: &Range<u64>) -> Range<u64> {
        bytes.start >> self.shift..bytes.end.div_ceil(1 << self.shift)
    }

    /// Whether its regions reach this offset.
    #[must_use]
    pub fn reaches(&self, end: u64) -> bool {
        end <= REGIONS << self.shift
    }

    /// The same with regions of twice the size.
    #[must_use]
    pub fn doubled(self) -> Mark {
        // The position must not come to cover a doubt in the first half of its new region.
        let number = self.settled >> self.shift;
        let follows_doubt = number % 2 == 1 && self.doubted.contains(number - 1);
        mutant!(GrowthSettlesDoubt => let follows_doubt = false);

        Mark {
            shift: self.shift + 1,
            settled: if follows_doubt { 0 } else { self.settled },
            written: self.written.doubled_if_either(),
            doubted: self.doubted.doubled_if_either(),
            ..self
        }
    }

    /// The same with these doubts too. Settling begins again, because it may have passed them.
    #[must_use]
    pub fn with_doubts(self, regions: Regions) -> Mark {
        if regions.is_empty() {
            return self;
        }
        let settled = 0;
        mutant!(SettlingPassesNewDoubt => let settled = self.settled);
        Mark { doubted: self.doubted | regions, settled, ..self }
    }

    /// What it means to anyone but its writer: each written region is a doubt.
    #[must_use]
    pub fn abandoned(self) -> Mark {
        Mark { written: Regions::EMPTY, ..self.with_doubts(self.written) }
    }

    /// The same after these bytes have been settled, which begin where a doubt does. If they are
    /// in another region than the position, the settled part of that is in doubt again.
    #[must_use]
    pub fn with_settled(self, bytes: &Range<u64>) -> Mark {
        let doubt_start = self.doubts_from(bytes.start).next().map(|doubt| doubt.start);
        assert!(doubt_start == Some(bytes.start), "no doubt is skipped");

        let before = Regions::of(0..bytes.start >> self.shift);
        let after = Regions::of(bytes.end >> self.shift..REGIONS);
        let doubted = self.doubted & (before | after);

        let end = bytes.end.min(REGIONS << self.shift);
        let settled = if doubted.is_empty() { 0 } else { end - end % Unit::Large.bytes() };
        Mark { doubted, settled, has_clones: self.has_clones && !doubted.is_empty(), ..self }
    }

    /// The bytes of each doubted region that are not settled, in ascending order.
    pub fn doubts(self) -> impl Iterator<Item = Range<u64>> {
        self.doubts_from(0)
    }

    /// The same from the region with this offset on.
    pub fn doubts_from(self, at: u64) -> impl Iterator<Item = Range<u64>> {
        let is_doubted = move |number: &u64| self.doubted.contains(*number);
        (at >> self.shift..REGIONS).filter(is_doubted).map(move |number| {
            let region = number << self.shift..(number + 1) << self.shift;
            if region.contains(&self.settled) { self.settled..region.end } else { region }
        })
    }

    /// The bytes that are settled in the region of the position.
    #[must_use]
    pub fn settled_part(&self) -> Range<u64> {
        self.settled >> self.shift << self.shift..self.settled
    }

    /// Whether a mismatch proves nothing about the block at this offset, which lies in this extent.
    #[must_use]
    pub fn excuses(&self, at: u64, extent: Written) -> bool {
        let was_shared = extent.is_cloned && !self.has_clones;
        mutant!(ClonedExtentExcused => let was_shared = false);
        let may_be_overwritten = extent.birth >= self.horizon && !was_shared;
        mutant!(OldExtentExcused => let may_be_overwritten = true);
        let is_settled = self.settled_part().contains(&at);
        may_be_overwritten && !is_settled && self.doubted.contains(at >> self.shift)
    }
}

#[cfg(test)]
mod tests {
    use super::{Corruption, Era, Mark, REGIONS, Regions, Written};
    use crate::format::BlockNo;
    use crate::mutant::{Mutant, activate};
    use proptest::prelude::*;

    const REGION: u64 = 1 << 20;

    fn born(era: u32) -> Written {
        Written::new(BlockNo(1000), Era(era))
    }

    proptest! {
        #[test]
        fn item_keeps_its_regions(first in 0..REGIONS, len in 1..200u64, settled in 0..REGIONS) {
            let written = Regions::of(first..first + len);
            prop_assert!(written.numbers().eq(first..REGIONS.min(first + len)));

            let doubts = Mark { written, ..Mark::new(20, Era(3)) }.abandoned();
            let settled = first * REGION..(first + settled) * REGION;
            let mark = Mark { written, ..doubts.with_settled(&settled) };
            prop_assert_eq!(Mark::parse(&mark.emit()), Ok(mark));
        }

        #[test]
        fn larger_regions_lose_no_doubt(first in 0..REGIONS, len in 1..9u64) {
            let regions = Regions::of(first..first + len);
            let doubled = Mark::new(20, Era(0)).with_doubts(regions).doubled();
            prop_assert!(regions.numbers().all(|number| doubled.excuses(number * REGION, born(0))));

            let whole = regions.doubled_if_both();
            let mut halves = whole.numbers().flat_map(|it| [2 * it, 2 * it + 1]);
            prop_assert!(halves.all(|number| regions.contains(number)));
        }
    }

    #[test]
    fn only_a_new_block_in_an_unsettled_doubt_is_excused() {
        let mark = Mark::new(20, Era(5)).with_doubts(Regions::of(2..4));
        let mark = mark.with_settled(&(2 * REGION..5 * REGION / 2));
        assert!(mark.doubts().eq([5 * REGION / 2..3 * REGION, 3 * REGION..4 * REGION]));

        assert!(mark.excuses(3 * REGION, born(5)));
        assert!(!mark.excuses(3 * REGION, born(4)));
        assert!(!mark.excuses(2 * REGION, born(5)));
        assert!(mark.with_doubts(Regions::of(2..3)).excuses(2 * REGION, born(5)));
        assert!(mark.with_settled(&(5 * REGION / 2..4 * REGION)).is_empty());
    }

    /// Three doubted regions, of which half of the second is settled.
    fn half_settled() -> Mark {
        let mark = Mark::new(20, Era(0)).with_doubts(Regions::of(2..5));
        mark.with_settled(&(3 * REGION..7 * REGION / 2))
    }

    #[test]
    fn settling_of_a_later_region_leaves_an_earlier_one_in_doubt() {
        let mark = half_settled();
        assert!(mark.excuses(2 * REGION, born(0)));
        assert!(!mark.excuses(3 * REGION, born(0)));

        let mut left = mark.with_settled(&(7 * REGION / 2..u64::MAX)).doubts();
        assert_eq!(left.next(), Some(2 * REGION..3 * REGION));
        assert_eq!(left.next(), None);
    }

    #[test]
    fn growth_that_settles_a_doubt_caught() {
        let keeps_doubt = || half_settled().doubled().excuses(2 * REGION, born(0));
        assert!(keeps_doubt());
        activate(Some(Mutant::GrowthSettlesDoubt));
        let is_kept = keeps_doubt();
        activate(None);
        assert!(!is_kept);
    }

    #[test]
    fn malformed_item_is_refused() {
        let value = Mark::new(20, Era(0)).with_doubts(Regions::of(0..1)).emit();
        assert_eq!(Mark::parse(&value[..16]), Err(Corruption::Bounds));
        for (at, byte, error) in [
            (0, 15, Corruption::Value),
            (0, 54, Corruption::Value),
            (1, 2, Corruption::Value),
            (2, 1, Corruption::Reserved),
            (8, 1, Corruption::Value),
            (24, 0, Corruption::Value),
        ] {
            let mut forged = value.clone();
            forged[at] = byte;
            assert_eq!(Mark::parse(&forged), Err(error), "byte {at}");
        }
    }
}
