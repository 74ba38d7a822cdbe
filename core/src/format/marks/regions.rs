//! Sets of the regions of one file.

use super::REGIONS;
use core::ops::{BitAnd, BitOr, Range};

/// The words of a set.
pub(super) const WORDS: usize = (REGIONS / u64::BITS as u64) as usize;

/// A set of regions, by their numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Regions(pub(super) [u64; WORDS]);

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

    /// Its regions that `other` lacks.
    #[must_use]
    pub fn without(self, other: Regions) -> Regions {
        Regions(core::array::from_fn(|index| self.0[index] & !other.0[index]))
    }

    /// The numbers of its regions, in ascending order.
    pub fn numbers(self) -> impl Iterator<Item = u64> {
        let used = self.0.into_iter().zip(0..).filter(|(word, _)| *word != 0);
        let candidates = used.flat_map(|(_, index)| index * 64..(index + 1) * 64);
        candidates.filter(move |number| self.contains(*number))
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
