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
//! * Nor has a block that is newer than [the bound of its region](Doubts).

mod doubts;
mod regions;

pub use doubts::{Doubts, LAYERS};
pub use regions::Regions;

use super::checksums::Unit;
use super::item::Written;
use super::snapshots::Era;
use crate::error::Corruption;
use crate::{mutant, record};
use core::ops::{Range, RangeInclusive};
use doubts::Layer;
use heapless::Vec;
use regions::WORDS;
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, IntoBytes};

/// The regions of a file. They double in size until they reach its last marked byte.
pub const REGIONS: u64 = 1024;
/// The logarithm of the size with which regions begin: 16 MiB.
pub const SHIFT_DEFAULT: u8 = 24;
/// The valid logarithms. A region has whole units, and the largest ones cover any file.
pub const SHIFTS: RangeInclusive<u8> = Unit::Large as u8..=63 - REGIONS.ilog2() as u8;

const VALUE_BYTES_MAX: usize = size_of::<MarkRecord>() + WORDS * size_of::<MarkWords>();

record! {
    /// The start of a mark item. Up to 16 `MarkWords` follow, of which the last is not zero.
    pub struct MarkRecord [32] {
        /// The logarithm of the size of a region, from 16 to 53.
        shift: u8,
        /// 1 if blocks in doubt have been cloned, and otherwise 0.
        has_clones: u8,
        /// Zero.
        reserved: [u8; 2],
        /// The lowest horizon under which a marked region was overwritten.
        horizon: U32,
        /// The offset below which the doubted regions are settled; a multiple of 64 KiB.
        settled: U64,
        /// The newest birth of a block that may be overwritten in a written region.
        newest_written: U32,
        /// The same for the doubted regions of layers 1 to 3, descending; 0 for an unused layer.
        newest_doubted: [U32; LAYERS],
    }

    /// One bit for each of 64 regions, lowest first.
    pub struct MarkWords [24] {
        /// The regions that the last holder of the write lock has marked.
        written: U64,
        /// The low bit of the layer of those that earlier writers have left behind; 0 for none.
        layer_low: U64,
        /// The high bit of that number.
        layer_high: U64,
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
    /// The offset below which the doubted regions are settled.
    pub settled: u64,
    /// The regions that the last holder of the write lock has marked. For anyone else they are
    /// [doubts](Self::abandoned).
    pub written: Regions,
    /// The newest birth of a block that may be overwritten in those.
    pub newest_written: Era,
    /// The regions that earlier writers have left behind.
    pub doubted: Doubts,
}

impl Mark {
    /// A mark without regions, which stands for a missing item.
    #[must_use]
    pub fn new(shift: u8, horizon: Era) -> Mark {
        Mark {
            shift,
            horizon,
            has_clones: false,
            settled: 0,
            written: Regions::EMPTY,
            newest_written: Era(0),
            doubted: Doubts::default(),
        }
    }

    /// A doubt about every block of a file of this size, whatever its birth.
    #[must_use]
    pub fn of_whole_file(size: u64) -> Mark {
        let mut mark = Mark { has_clones: true, ..Mark::new(SHIFT_DEFAULT, Era(0)) };
        while !mark.reaches(size) {
            mark = mark.doubled();
        }
        mark.with_doubts(Regions::of(mark.touched(&(0..size.max(1)))), Era::NEVER)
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
        mark.newest_written = Era(record.newest_written.get());
        let mut layers = record
            .newest_doubted
            .map(|newest| Layer { regions: Regions::EMPTY, newest: Era(newest.get()) });
        for (index, word) in words.iter().enumerate() {
            let low = word.layer_low.get();
            let high = word.layer_high.get();
            mark.written.0[index] = word.written.get();
            layers[0].regions.0[index] = low & !high;
            layers[1].regions.0[index] = high & !low;
            layers[2].regions.0[index] = high & low;
        }
        mark.doubted = Doubts::of(layers);

        let is_valid = SHIFTS.contains(&mark.shift)
            && mark.doubted.0 == layers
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
            newest_written: self.newest_written.0.into(),
            newest_doubted: self.doubted.0.map(|layer| layer.newest.0.into()),
        };
        let mut value = Vec::from_iter(record.as_bytes().iter().copied());
        for index in 0..self.words() {
            let [first, second, third] = self.doubted.0.map(|layer| layer.regions.0[index]);
            let words = MarkWords {
                written: self.written.0[index].into(),
                layer_low: (first | third).into(),
                layer_high: (second | third).into(),
            };
            value.extend(words.as_bytes().iter().copied());
        }
        value
    }

    fn words(&self) -> usize {
        let all = self.written | self.doubted.regions();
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
        Mark {
            shift: self.shift + 1,
            written: self.written.doubled_if_either(),
            doubted: self.doubted.map(Regions::doubled_if_either),
            ..self
        }
    }

    /// The same with a doubt about the blocks of these regions that were born up to this era.
    /// Settling begins again, because it may have passed them.
    #[must_use]
    pub fn with_doubts(self, regions: Regions, newest: Era) -> Mark {
        if regions.is_empty() {
            return self;
        }
        let settled = 0;
        mutant!(SettlingPassesNewDoubt => let settled = self.settled);
        Mark { doubted: self.doubted.with(regions, newest), settled, ..self }
    }

    /// What it means to anyone but its writer: each written region is a doubt.
    #[must_use]
    pub fn abandoned(self) -> Mark {
        let doubted = self.with_doubts(self.written, self.newest_written);
        Mark { written: Regions::EMPTY, newest_written: Era(0), ..doubted }
    }

    /// The same after the doubts below this offset have been settled.
    #[must_use]
    pub fn settled_below(self, end: u64) -> Mark {
        let passed = Regions::of(0..end >> self.shift);
        let doubted = self.doubted.map(|regions| regions.without(passed));
        let settled = if doubted.is_empty() { 0 } else { end - end % Unit::Large.bytes() };
        Mark { doubted, settled, has_clones: self.has_clones && !doubted.is_empty(), ..self }
    }

    /// The bytes of each doubted region that are not settled, in ascending order.
    pub fn doubts(&self) -> impl Iterator<Item = Range<u64>> + use<> {
        self.doubts_from(0)
    }

    /// The same from this offset on.
    pub fn doubts_from(&self, at: u64) -> impl Iterator<Item = Range<u64>> + use<> {
        let shift = self.shift;
        let from = at.max(self.settled);
        let regions = self.doubted.regions().without(Regions::of(0..from >> shift));
        regions.numbers().map(move |number| from.max(number << shift)..(number + 1) << shift)
    }

    /// The one of those that has this offset.
    #[must_use]
    pub fn doubt_at(&self, at: u64) -> Option<Range<u64>> {
        self.doubts().find(|doubt| doubt.contains(&at))
    }

    /// Whether it [excuses](Self::excuses) every block with any of these bytes of an extent.
    #[must_use]
    pub fn excuses_all(&self, bytes: &Range<u64>, extent: Written) -> bool {
        let first_byte_in = |region: u64| bytes.start.max(region << self.shift);
        self.touched(bytes).all(|region| self.excuses(first_byte_in(region), extent))
    }

    /// Whether a mismatch proves nothing about the block at this offset, which lies in this extent.
    #[must_use]
    pub fn excuses(&self, at: u64, extent: Written) -> bool {
        let was_shared = extent.is_cloned && !self.has_clones;
        mutant!(ClonedExtentExcused => let was_shared = false);
        let may_be_overwritten = extent.birth >= self.horizon && !was_shared;
        mutant!(OldExtentExcused => let may_be_overwritten = true);

        let Some(newest) = self.doubted.newest_in(at >> self.shift) else { return false };
        mutant!(NewExtentExcused => let newest = Era::NEVER);
        may_be_overwritten && extent.birth <= newest && at >= self.settled
    }
}

#[cfg(test)]
mod tests {
    use super::{Corruption, Era, LAYERS, Mark, REGIONS, Regions, Written};
    use crate::format::BlockNo;
    use proptest::collection::vec;
    use proptest::prelude::*;

    const REGION: u64 = 1 << 20;

    fn born(era: u32) -> Written {
        Written::new(BlockNo(1000), Era(era))
    }

    proptest! {
        #[test]
        fn item_keeps_its_regions(
            writers in vec((0..REGIONS, 1..200u64, 0..6u32), 1..6), settled in 0..REGIONS,
        ) {
            let mut mark = Mark::new(20, Era(3));
            for (first, len, newest) in writers {
                let written = Regions::of(first..first + len);
                prop_assert!(written.numbers().eq(first..REGIONS.min(first + len)));

                let left = mark.abandoned().settled_below(settled * REGION);
                mark = Mark { written, newest_written: Era(newest), ..left };
                prop_assert_eq!(Mark::parse(&mark.emit()), Ok(mark));
            }
        }

        #[test]
        fn layers_lose_no_doubt(doubts in vec((0..12u64, 1..5u64, 0..6u32), 1..7)) {
            let mut mark = Mark::new(20, Era(0));
            for &(first, len, newest) in &doubts {
                mark = mark.with_doubts(Regions::of(first..first + len), Era(newest));
            }

            for number in 0..17 {
                let own = doubts.iter().filter(|(at, len, _)| (*at..at + len).contains(&number));
                let expected = own.map(|(.., newest)| Era(*newest)).max();
                let found = mark.doubted.newest_in(number);
                prop_assert!(found >= expected && found.is_some() == expected.is_some());
                prop_assert!(found == expected || doubts.len() > LAYERS);
                prop_assert!(mark.doubled().doubted.newest_in(number / 2) >= expected);
            }
        }

        #[test]
        fn whole_regions_have_both_halves(first in 0..REGIONS, len in 1..9u64) {
            let regions = Regions::of(first..first + len);
            let whole = regions.doubled_if_both();
            let mut halves = whole.numbers().flat_map(|it| [2 * it, 2 * it + 1]);
            prop_assert!(halves.all(|number| regions.contains(number)));
        }
    }

    #[test]
    fn only_a_block_of_the_writers_eras_in_an_unsettled_doubt_is_excused() {
        let mark = Mark::new(20, Era(5)).with_doubts(Regions::of(2..4), Era(6));
        let mark = mark.settled_below(5 * REGION / 2);
        assert!(mark.doubts().eq([5 * REGION / 2..3 * REGION, 3 * REGION..4 * REGION]));

        assert!((0..9).filter(|era| mark.excuses(3 * REGION, born(*era))).eq(5..=6));
        assert!(!mark.excuses(2 * REGION, born(5)));
        assert!(mark.excuses_all(&(5 * REGION / 2..4 * REGION), born(5)));
        assert!(!mark.excuses_all(&(2 * REGION..4 * REGION), born(5)));
        assert!(!mark.excuses_all(&(3 * REGION..4 * REGION + 1), born(5)));
        assert!(mark.with_doubts(Regions::of(2..3), Era(5)).excuses(2 * REGION, born(5)));
        assert!(mark.settled_below(4 * REGION).is_empty());
    }

    #[test]
    fn malformed_item_is_refused() {
        let value = Mark::new(20, Era(0)).with_doubts(Regions::of(0..1), Era(1)).emit();
        assert_eq!(Mark::parse(&value[..32]), Err(Corruption::Bounds));
        for (at, byte, error) in [
            (0, 15, Corruption::Value),
            (0, 54, Corruption::Value),
            (1, 2, Corruption::Value),
            (2, 1, Corruption::Reserved),
            (8, 1, Corruption::Value),
            (24, 1, Corruption::Value),
            (40, 0, Corruption::Value),
            (48, 1, Corruption::Value),
        ] {
            let mut forged = value.clone();
            forged[at] = byte;
            assert_eq!(Mark::parse(&forged), Err(error), "byte {at}");
        }
    }
}
