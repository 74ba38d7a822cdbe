//! Ghosts: what the cache still knows of the names in a directory when it has let the entries go.
//!
//! Who creates a file must know that its name is free. As long as all of a directory's entries are
//! cached, a known range says so; but the first hole that eviction makes in one would have each
//! further name looked for in every run. So instead of being full of holes such a directory is
//! *followed*: of each entry evicted from it a trace is kept in a Bloom filter (Bloom 1970), whose
//! bits for one entry share a line of the processor's cache (Putze, Sanders, Singler 2007). A name
//! that has neither an entry in the cache nor a trace is free, and nothing need be read.
//!
//! # Invariants
//!
//! * Of the entries by name in a followed range, each that exists is in the cache or has left a
//!   trace. So a range can be followed from a moment when all of it is known, until its lock is
//!   given up; forgetting one is always right.
//! * Traces are never taken back one by one: when there are as many as the filter is made for, it
//!   is emptied, and nothing is followed any more.
//!
//! What this module deliberately doesn't know: the entries themselves.

use super::key::{FIRST, LAST};
use super::ranges::Ranges;
use super::{Key, Range};
use crate::arena::{Arena, ArenaFull};
use crate::format::key::{FsKind, Zone};
use crate::mutant::{Mutant, is_active};

/// Where in a key its zone stands, and its kind.
const ZONE: usize = 0;
const KIND: usize = 9;
/// What the entries of one directory have in common.
const DIRECTORY_BYTES: usize = 10;
/// What those have in common whose names have the same hash.
const NAME_BYTES: usize = 18;

/// Traces for each line: 5.3 bits for each, of which four are set. When half of them are there, one
/// free name in a hundred seems to be taken, and is looked for; in the end one in eleven.
const TRACES_PER_LINE: u32 = 96;
const PROBES: u32 = 4;

/// The bits that may be set for an entry.
#[repr(align(64))]
struct Line([u64; 8]);

/// See the module.
pub(super) struct Ghosts<'m> {
    followed: Ranges<'m>,
    lines: &'m mut [Line],
    traces: u32,
    traces_max: u32,
}

impl<'m> Ghosts<'m> {
    /// Carves room for so many traces, and to follow so many ranges, at least one.
    pub(super) fn carve(
        arena: &mut Arena<'m>,
        traces: u32,
        ranges: u32,
    ) -> Result<Ghosts<'m>, ArenaFull> {
        let lines = traces.div_ceil(TRACES_PER_LINE).max(1);
        Ok(Ghosts {
            followed: Ranges::carve(arena, ranges.max(1))?,
            lines: arena.slice(lines, |_| Line([0; 8]))?,
            traces: 0,
            traces_max: traces,
        })
    }

    /// Whether no entry by name from one key to another exists, but for those in the cache.
    pub(super) fn deny(&mut self, first: &Key, last: &Key) -> bool {
        first[..NAME_BYTES] == last[..NAME_BYTES]
            && is_entry(first)
            && self.followed.touch(first).is_some()
            && !self.has_trace(first)
    }

    /// Follows the directory that a hole is about to be made in, if the hole lies among its entries
    /// and all of them are in this known range: answers where they are.
    pub(super) fn follow(&mut self, known: &Range, hole: &Range) -> Option<Range> {
        let (mut first, mut last) = (FIRST, LAST);
        first[..DIRECTORY_BYTES].copy_from_slice(&hole.first[..DIRECTORY_BYTES]);
        last[..DIRECTORY_BYTES].copy_from_slice(&hole.first[..DIRECTORY_BYTES]);
        let has_all = known.first <= first && last <= known.last;
        if !is_entry(&hole.first) || hole.last > last || !has_all || self.traces_max == 0 {
            return None;
        }
        self.followed.add(Range { first, last });
        Some(Range { first, last })
    }

    /// Keeps a trace of an item that is evicted, if it is to have one.
    pub(super) fn on_evicted(&mut self, key: &Key) {
        if !is_entry(key) || self.followed.find(key).is_none() || is_active(Mutant::GhostForgotten)
        {
            return;
        }
        let (line, bits) = self.place(key);
        let line = &mut self.lines[line].0;
        let mut is_new = false;
        for (word, bit) in bits {
            is_new |= line[word] & bit == 0;
            line[word] |= bit;
        }
        self.traces += u32::from(is_new);
    }

    /// Stops following these keys: others may change them from now on.
    pub(super) fn forget(&mut self, range: &Range) {
        if !is_active(Mutant::GhostsOutliveLock) {
            self.followed.subtract(range);
        }
    }

    /// Makes room for the traces of a few items, by giving up all there are.
    pub(super) fn make_room(&mut self) {
        if self.traces > 0 && self.traces >= self.traces_max {
            self.followed.clear();
            self.lines.iter_mut().for_each(|line| line.0 = [0; 8]);
            self.traces = 0;
        }
    }

    fn has_trace(&self, key: &Key) -> bool {
        let (line, mut bits) = self.place(key);
        bits.all(|(word, bit)| self.lines[line].0[word] & bit != 0)
    }

    /// The line of an entry, and its bits there.
    fn place(&self, key: &Key) -> (usize, impl Iterator<Item = (usize, u64)> + use<>) {
        let number = |at: usize| {
            u64::from_be_bytes(*key[at..].first_chunk().expect("a key is longer than its parts"))
        };
        // The name's hash is as good as random already. Directories with the same name in them must
        // not share its place: multiplied by 2^64 / golden ratio, neighbours are far apart.
        let hash = number(KIND + 1) ^ number(ZONE + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let line = (u128::from(hash) * self.lines.len() as u128) >> 64;
        // An odd factor, so that nothing is lost; the upper bits depend on all others.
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
    use super::{Ghosts, TRACES_PER_LINE};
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
    fn few_free_names_seem_taken() {
        assert!(seem_taken(500 * TRACES_PER_LINE) < 1_500);
        assert!(seem_taken(1000 * TRACES_PER_LINE) < 9_500);
    }

    /// How many of 100,000 do, when a filter of 1000 lines has so many traces.
    fn seem_taken(traces: u32) -> usize {
        let mut ghosts = carve(|arena| Ghosts::carve(arena, 1000 * TRACES_PER_LINE, 2));
        let known = Range { first: FIRST, last: LAST };
        for dir in [1, 2] {
            let hole = Range { first: entry(dir, 0), last: entry(dir, 0) };
            assert!(ghosts.follow(&known, &hole).is_some());
        }
        for hash in 0..u64::from(traces) / 2 {
            ghosts.on_evicted(&entry(1, hash));
            ghosts.on_evicted(&entry(2, hash));
        }
        assert!((0..100).all(|hash| !ghosts.deny(&entry(1, hash), &entry(1, hash))));
        let free = u64::from(traces)..u64::from(traces) + 100_000;
        free.filter(|hash| !ghosts.deny(&entry(2, *hash), &entry(2, *hash))).count()
    }
}
