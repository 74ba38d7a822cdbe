//! The difference of two large sets, in the checker's table but of any size. Decoding returns the
//! whole difference, or fails.

use outrider_core::check::bloom::{BloomTable, Bucket};
pub(super) use outrider_core::check::bloom::{Side, Words as Element};

pub(super) struct Differences {
    table: BloomTable<Vec<Bucket>>,
    buckets: usize,
}

/// The finalizer of SplitMix64.
pub(super) fn mix(mut word: u64) -> u64 {
    word = (word ^ word >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    word = (word ^ word >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ word >> 31
}

impl Differences {
    /// A table that decodes about `capacity` elements.
    pub(super) fn new(capacity: usize, seed: u64) -> Differences {
        let (buckets, key) = (capacity * 3 / 2, u128::from(seed).to_le_bytes());
        Differences { table: BloomTable::new(vec![Bucket::default(); buckets], key), buckets }
    }

    pub(super) fn add(&mut self, element: Element, side: Side) {
        self.table.add(element, side);
    }

    /// The elements that are on one side only, or `None` if they are too many.
    pub(super) fn decode(mut self) -> Option<Vec<(Element, Side)>> {
        let mut found = Vec::new();
        let mut take = |element, side| {
            found.push((element, side));
            found.len() <= self.buckets
        };
        while self.table.peel(&mut take) {}
        self.table.is_empty().then_some(found)
    }
}

#[cfg(test)]
mod tests {
    use super::{Differences, Side};

    fn table(common: u64, different: u64) -> Differences {
        let mut table = Differences::new(1000, 7);
        for number in 0..common + different {
            if number >= different || number % 2 == 0 {
                table.add([1, number, 0, 0, 0], Side::Left);
            }
            if number >= different || number % 2 == 1 {
                table.add([1, number, 0, 0, 0], Side::Right);
            }
        }
        table
    }

    #[test]
    fn decodes_the_whole_difference_or_nothing() {
        let mut found = table(10_000, 1000).decode().unwrap();
        found.sort();
        let side = |number| if number % 2 == 0 { Side::Left } else { Side::Right };
        assert!(found.into_iter().eq((0..1000).map(|number| ([1, number, 0, 0, 0], side(number)))));
        assert_eq!(table(0, 2000).decode(), None);
    }
}
