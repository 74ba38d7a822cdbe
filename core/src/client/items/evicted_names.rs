//! A Bloom filter of evicted directory entries, for negative lookups in large directories.
//!
//! Creating a file requires knowing that its name is free. While all of a directory's entries are
//! cached, a known range proves that; after the first eviction, each further name would have to be
//! searched for in every run. So such a directory is *tracked* instead: each entry evicted from it
//! is added to a Bloom filter (Bloom 1970), with all of an entry's bits in one CPU cache line
//! (Putze, Sanders, Singler 2007). A name that is neither cached nor in the filter is free, without
//! any read.
//!
//! # Invariants
//!
//! * Every existing name entry in a tracked range is cached or in the filter. So tracking can start
//!   when the whole range is known and last until its lock is released. It is always safe to stop.
//! * Names are never removed individually. When the filter reaches its capacity (`names_max`), it
//!   is cleared and all tracking stops.

use super::key::{FIRST, LAST};
use super::ranges::Ranges;
use super::{Key, Range};
use crate::arena::{Arena, ArenaFull, LazyVec};
use crate::format::key::{FsKind, Zone};
use crate::mutant;

/// Offsets of the zone and the kind in a key.
const ZONE: usize = 0;
const KIND: usize = 9;
/// Length of the key prefix that identifies a directory's entries.
const DIRECTORY_BYTES: usize = 10;
/// Length of the key prefix that also includes the name hash.
const NAME_BYTES: usize = 18;

/// Names per cache line: 5.3 bits per name, four probes. The false positive rate is 1 in 100 when
/// the filter is half full, and 1 in 11 when it is full. A false positive costs a read.
const NAMES_PER_LINE: u32 = 96;
const PROBES: u32 = 4;

/// One cache line of the filter.
#[repr(align(64))]
struct Line([u64; 8]);

/// The filter and the key ranges that it tracks.
pub(super) struct EvictedNameFilter<'m> {
    tracked: Ranges<'m>,
    /// Empty until a directory is tracked.
    lines: LazyVec<'m, Line>,
    names: u32,
    names_max: u32,
}

impl<'m> EvictedNameFilter<'m> {
    /// Allocates a filter for this many names and tracked ranges (at least one).
    pub(super) fn carve(
        arena: &mut Arena<'m>,
        names: u32,
        ranges: u32,
    ) -> Result<EvictedNameFilter<'m>, ArenaFull> {
        let lines = names.div_ceil(NAMES_PER_LINE).max(1);
        Ok(EvictedNameFilter {
            tracked: Ranges::carve(arena, ranges.max(1))?,
            lines: arena.vec(lines)?,
            names: 0,
            names_max: names,
        })
    }

    /// Whether `first..=last` is one name hash of a tracked directory that has no evicted entry.
    pub(super) fn rules_out(&mut self, first: &Key, last: &Key) -> bool {
        first[..NAME_BYTES] == last[..NAME_BYTES]
            && is_entry(first)
            && self.tracked.touch(first).is_some()
            && !self.may_contain(first)
    }

    /// Starts to track a directory, if `hole` lies among its entries and `known` covers all of
    /// them. Returns the key range of the entries.
    pub(super) fn track(&mut self, known: &Range, hole: &Range) -> Option<Range> {
        let (mut first, mut last) = (FIRST, LAST);
        first[..DIRECTORY_BYTES].copy_from_slice(&hole.first[..DIRECTORY_BYTES]);
        last[..DIRECTORY_BYTES].copy_from_slice(&hole.first[..DIRECTORY_BYTES]);
        let has_all = known.first <= first && last <= known.last;
        if !is_entry(&hole.first) || hole.last > last || !has_all || self.names_max == 0 {
            return None;
        }
        self.lines.grow_to(self.lines.capacity(), || Line([0; 8]));
        self.tracked.add(Range { first, last });
        Some(Range { first, last })
    }

    /// Adds an evicted item to the filter if it is an entry of a tracked directory.
    pub(super) fn on_evicted(&mut self, key: &Key) {
        mutant!(EvictedNameNotFiltered => return);
        if !is_entry(key) || self.tracked.find(key).is_none() {
            return;
        }
        let (line, bits) = self.place(key);
        let line = &mut self.lines[line].0;
        let mut is_new = false;
        for (word, bit) in bits {
            is_new |= line[word] & bit == 0;
            line[word] |= bit;
        }
        self.names += u32::from(is_new);
    }

    /// Stops tracking these keys, because other clients may now change them.
    pub(super) fn untrack(&mut self, range: &Range) {
        mutant!(NameFilterOutlivesLock => return);
        self.tracked.subtract(range);
    }

    /// Clears the filter and stops all tracking if the filter is full.
    pub(super) fn clear_if_full(&mut self) {
        if self.names > 0 && self.names >= self.names_max {
            self.tracked.clear();
            self.lines.clear();
            self.names = 0;
        }
    }

    fn may_contain(&self, key: &Key) -> bool {
        let (line, mut bits) = self.place(key);
        bits.all(|(word, bit)| self.lines[line].0[word] & bit != 0)
    }

    /// The line of an entry, and its bits in that line.
    fn place(&self, key: &Key) -> (usize, impl Iterator<Item = (usize, u64)> + use<>) {
        let number = |at: usize| {
            u64::from_be_bytes(*key[at..].first_chunk().expect("a key is longer than its parts"))
        };
        // The name hash is already uniform. Equal names in different directories must not collide,
        // so mix in the inode number, multiplied by 2^64 / golden ratio to spread neighbours.
        let hash = number(KIND + 1) ^ number(ZONE + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let line = (u128::from(hash) * self.lines.len() as u128) >> 64;
        // An odd multiplier is a bijection, and makes the upper bits depend on all others.
        let mixed = hash.wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let bits = (1..=PROBES).map(move |probe| {
            let bit = (mixed >> (u64::BITS - 9 * probe)) & 511;
            ((bit / 64) as usize, 1 << (bit % 64))
        });
        (line as usize, bits)
    }
}

fn is_entry(key: &Key) -> bool {
    key[ZONE] == Zone::Fs as u8 && key[KIND] == FsKind::Dirent as u8
}

#[cfg(test)]
mod tests {
    use super::{EvictedNameFilter, NAMES_PER_LINE};
    use crate::btree::rig::carve;
    use crate::client::items::Range;
    use crate::client::items::key::{FIRST, Key, LAST};

    fn entry(dir: u8, hash: u64) -> Key {
        let mut key = FIRST;
        (key[0], key[8], key[9]) = (3, dir, 3);
        key[10..18].copy_from_slice(&hash.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes());
        key
    }

    #[test]
    fn false_positive_rate_is_low() {
        assert!(false_positives(500 * NAMES_PER_LINE) < 1_500);
        assert!(false_positives(1000 * NAMES_PER_LINE) < 9_500);
    }

    /// False positives among 100,000 free names, when a filter of 1000 lines holds this many.
    fn false_positives(names: u32) -> usize {
        let mut filter = carve(|arena| EvictedNameFilter::carve(arena, 1000 * NAMES_PER_LINE, 2));
        let known = Range { first: FIRST, last: LAST };
        for dir in [1, 2] {
            let hole = Range { first: entry(dir, 0), last: entry(dir, 0) };
            assert!(filter.track(&known, &hole).is_some());
        }
        for hash in 0..u64::from(names) / 2 {
            filter.on_evicted(&entry(1, hash));
            filter.on_evicted(&entry(2, hash));
        }
        assert!((0..100).all(|hash| !filter.rules_out(&entry(1, hash), &entry(1, hash))));
        let free = u64::from(names)..u64::from(names) + 100_000;
        free.filter(|hash| !filter.rules_out(&entry(2, *hash), &entry(2, *hash))).count()
    }
}
