//! The key ranges in which runs have lost items, and what may have been in them.
//!
//! # Invariants
//!
//! * A hole *may hold* a key if it contains the key and the run's filter does not exclude it.
//! * A version is *uncertain* if a hole of a newer run may hold its key. An absence is
//!   uncertain if any hole may. All else is *certain*.

use super::input::Source;
use outrider_core::format::Ino;
use outrider_core::format::key::{FsKind, IndexKind, Key, KeyRange, Zone};
use outrider_core::format::run::{Filter, filter_block, filter_hash};
use outrider_core::mutant;

/// The keys of an inode's items of one kind.
pub(super) fn of_kind(ino: Ino, kind: FsKind) -> KeyRange {
    let (zone, first, kind) = (Zone::Fs as u8, ino.0, kind as u8);
    between(Key { zone, first, kind, ..Key::MIN }, Key { zone, first, kind, ..Key::MAX })
}

/// The keys of an inode's entries or attributes whose names have this hash.
pub(super) fn of_hash(ino: Ino, kind: FsKind, hash: u64) -> KeyRange {
    let all = of_kind(ino, kind);
    between(Key { second: hash, ..all.first() }, Key { second: hash, ..all.last() })
}

/// The keys of an index.
pub(super) fn of_index(kind: IndexKind) -> KeyRange {
    let (zone, first, kind) = (Zone::Index as u8, 0, kind as u8);
    between(Key { zone, first, kind, ..Key::MIN }, Key { zone, first, kind, ..Key::MAX })
}

/// The range from `first` to `last`, which is not less.
pub(super) fn between(first: Key, last: Key) -> KeyRange {
    KeyRange::new(first, last).expect("the bounds are in order")
}

/// The holes of all runs, as a partition of the key space.
pub(crate) struct Holes<'a> {
    sources: &'a [Source],
    name_key: [u8; 16],
    /// The first key of each interval, starting with [`Key::MIN`].
    starts: Vec<Key>,
    /// The sources that have a hole over each interval.
    covering: Vec<Vec<usize>>,
}

impl<'a> Holes<'a> {
    pub(crate) fn new(sources: &'a [Source], name_key: [u8; 16]) -> Holes<'a> {
        let all = sources.iter().flat_map(|source| &source.holes);
        let bounds = all.flat_map(|hole| [Some(hole.first()), hole.last().next()]).flatten();
        let mut starts: Vec<Key> = bounds.chain([Key::MIN]).collect();
        starts.sort_unstable();
        starts.dedup();
        let covering = vec![Vec::new(); starts.len()];
        let mut holes = Holes { sources, name_key, starts, covering };
        for (number, source) in sources.iter().enumerate() {
            for hole in &source.holes {
                for at in holes.interval(&hole.first())..=holes.interval(&hole.last()) {
                    holes.covering[at].push(number);
                }
            }
        }
        holes
    }

    fn interval(&self, key: &Key) -> usize {
        self.starts.partition_point(|start| start <= key) - 1
    }

    /// The sources with a hole that overlaps the range. Some may repeat.
    fn over(&self, range: KeyRange) -> impl Iterator<Item = &Source> {
        let intervals =
            &self.covering[self.interval(&range.first())..=self.interval(&range.last())];
        intervals.iter().flatten().map(|number| &self.sources[*number])
    }

    fn admits(&self, source: &Source, key: &Key) -> bool {
        let hash = filter_hash(&self.name_key, &(*key).into());
        match source.filter.get(filter_block(hash, source.filter.len() as u32) as usize) {
            Some(Some(block)) => Filter::opened(block).may_contain(hash),
            Some(None) | None => true,
        }
    }

    /// Whether the key lies in a hole of this source.
    pub(super) fn is_in(&self, source: usize, key: &Key) -> bool {
        !self.sources[source].holes.is_empty()
            && self.covering[self.interval(key)].contains(&source)
    }

    /// Whether a version of this age is uncertain or, without an age, an absence.
    pub(crate) fn is_uncertain(&self, key: &Key, age: Option<(u8, u64)>) -> bool {
        mutant!(UncertainTakenAsCertain => return false);
        let mut sources = self.covering[self.interval(key)].iter().map(|at| &self.sources[*at]);
        sources.any(|source| age.is_none_or(|age| source.age < age) && self.admits(source, key))
    }

    /// Whether a hole may hold a key of a range whose keys all have the same filter hash.
    pub(super) fn may_hold(&self, range: KeyRange) -> bool {
        self.over(range).any(|source| self.admits(source, &range.first()))
    }

    /// Whether a hole overlaps the range. Filters say nothing about names that are unknown.
    pub(super) fn overlaps(&self, range: KeyRange) -> bool {
        self.over(range).next().is_some()
    }
}
