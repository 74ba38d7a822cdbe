//! Exposed blocks: those to which an evicted client may still write, until it is fenced.
//!
//! A write that a host has submitted can land at any time, also after its eviction. But a mount
//! [declares](super::file_set) the files that it writes, and [marks](super::marks) what it
//! overwrites. So the volume says where such a write can go. Each eviction begins an
//! [era](super::snapshots), by which the blocks that were allocated afterwards are told apart. See
//! `docs/internals/cluster/late-writes.md`.
//!
//! # Invariants
//!
//! * A block is exposed only if its file is declared, it is older than the eviction, and it is not
//!   shared. It must also be unwritten, in a doubt, or the partial block at EOF.
//! * A set of files may have too many files, and too wide a range of eras. That costs only copies.

use super::file_set::{FILE_RANGES_MAX, FileSet};
use super::item::Mapping;
use super::marks::{Mark, REGIONS};
use super::records::{OwnerKind, QuarantineKey};
use super::snapshots::Era;
pub use super::wire::message::{Evictions, ExposedRange, ExposedRanges};
use super::{BLOCK_BYTES, BlockNo, Ino};
use crate::mutant;
use heapless::Vec;

const BLOCK: u64 = BLOCK_BYTES as u64;
/// The bits of a [`QuarantineKey`]'s owner that follow the era.
const ADDRESS_BITS: u32 = 40;

/// The files that may have exposed blocks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExposedSet(Vec<ExposedRange, { FILE_RANGES_MAX + 1 }>);

impl ExposedSet {
    /// A copy of these ranges.
    #[must_use]
    pub fn of(ranges: ExposedRanges<'_>) -> ExposedSet {
        ExposedSet(Vec::from_slice(ranges.0).expect("a list is bounded"))
    }

    /// The union of these declarations.
    #[must_use]
    pub fn union<'a>(all: &(impl Iterator<Item = (&'a FileSet, Evictions)> + Clone)) -> ExposedSet {
        let mut set = ExposedSet::default();
        let mut next = Some(0);
        while let Some(first) = next {
            // Up to `last`, each declaration has all files or none.
            let (mut last, mut found) = (u64::MAX, None::<Evictions>);
            for (files, evictions) in all.clone() {
                match files.range_from(Ino(first)) {
                    Some(range) if range.first.get() <= first => {
                        last = last.min(range.last.get());
                        found = Some(found.map_or(evictions, |found| found.joined(evictions)));
                    }
                    Some(range) => last = last.min(range.first.get() - 1),
                    None => {}
                }
            }

            if let Some(evictions) = found {
                let range = ExposedRange::new(Ino(first), Ino(last), evictions);
                assert!(set.push(range), "the ranges ascend");
            }
            next = last.checked_add(1);
        }
        set
    }

    /// Appends a range, unless it is invalid or out of order. A full set is widened, if possible
    /// between ranges of the same evictions.
    pub fn push(&mut self, range: ExposedRange) -> bool {
        let ranges = &mut self.0;
        let follows = ranges.last().is_none_or(|last| last.last.get() < range.first.get());
        if !follows || !range.is_valid() {
            return false;
        }

        ranges.push(range).expect("the last place is free between two calls");
        if ranges.is_full() {
            let cost = |at: &usize| {
                let (one, next) = (&ranges[at - 1], &ranges[*at]);
                (one.evictions() != next.evictions(), next.first.get() - one.last.get())
            };
            let at = (1..ranges.len()).min_by_key(cost).expect("it is full");
            let (next, one) = (ranges.remove(at), ranges[at - 1]);
            let evictions = one.evictions().joined(next.evictions());
            ranges[at - 1] =
                ExposedRange::new(Ino(one.first.get()), Ino(next.last.get()), evictions);
        }
        true
    }

    /// The ranges.
    #[must_use]
    pub fn ranges(&self) -> ExposedRanges<'_> {
        ExposedRanges(&self.0)
    }

    /// Whether it has no files.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The evictions that concern this file, if any.
    #[must_use]
    pub fn find(&self, ino: Ino) -> Option<Evictions> {
        let range = self.0.get(self.0.partition_point(|range| range.last.get() < ino.0))?;
        (range.first.get() <= ino.0).then(|| range.evictions())
    }

    /// The first file from this one on that an eviction of this era, or a later one, concerns.
    #[must_use]
    pub fn next_file(&self, from: Ino, era: Era) -> Option<Ino> {
        let is_next = |it: &&ExposedRange| it.last.get() >= from.0 && it.evictions().newest >= era;
        self.0.iter().find(is_next).map(|range| from.max(Ino(range.first.get())))
    }

    /// The era of its newest eviction; 0 if it is empty.
    #[must_use]
    pub fn newest(&self) -> Era {
        self.0.iter().map(|range| range.evictions().newest).max().unwrap_or_default()
    }
}

/// What a late write can do to a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Risk {
    /// Nothing.
    None,
    /// It can hit the block, but changes no byte that a read returns.
    Exposed,
    /// It can change what a read returns.
    Unstable,
}

/// What decides which blocks of one file are exposed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Exposure {
    /// The evictions of the clients that have declared the file.
    pub evictions: Evictions,
    /// The horizon of the snapshots.
    pub horizon: Era,
    /// The size of the file.
    pub size: u64,
    /// Its mark, if that has doubts.
    pub mark: Option<Mark>,
}

impl Exposure {
    /// The risk of a block with this mapping, and the number of blocks of its extent from it on, up
    /// to `most`, that have the same.
    #[must_use]
    pub fn run(&self, block: u64, mapping: Mapping, most: u64) -> (Risk, u64) {
        let era = self.evictions.newest;
        let data = match mapping {
            Mapping::Reserved(_, birth) if birth < era => {
                mutant!(ReservationNotExposed => return (Risk::None, most));
                return (Risk::Exposed, most);
            }
            Mapping::Data(data) if data.birth < era && !data.is_shared(self.horizon) => data,
            Mapping::Reserved(..)
            | Mapping::Data(_)
            | Mapping::Offline
            | Mapping::OfflineReserved(_) => return (Risk::None, most),
        };
        mutant!(FileAtRestExposed => return (Risk::Exposed, most));

        let len = self.same_doubt(block, most);
        if self.mark.as_ref().is_some_and(|mark| mark.excuses(block * BLOCK, data)) {
            return (Risk::Unstable, len);
        }
        match self.partial_block() {
            Some(last) if last == block => (Risk::Exposed, 1),
            Some(last) if last > block => (Risk::None, len.min(last - block)),
            Some(_) | None => (Risk::None, len),
        }
    }

    /// The block in which the file ends, unless that is full. An append needs no mark for it.
    #[must_use]
    pub fn partial_block(&self) -> Option<u64> {
        mutant!(LastBlockNotExposed => return None);
        (!self.size.is_multiple_of(BLOCK)).then_some(self.size / BLOCK)
    }

    /// The number of blocks from this one on, up to `most`, in which the same births are in doubt.
    #[must_use]
    pub fn same_doubt(&self, block: u64, most: u64) -> u64 {
        let Some(mark) = &self.mark else { return most };
        let settled = mark.settled / BLOCK;
        if block < settled {
            return most.min(settled - block);
        }

        let shift = u32::from(mark.shift) - BLOCK.ilog2();
        let first = block >> shift;
        let last = (block.saturating_add(most) >> shift).min(REGIONS);
        let newest = mark.doubted.newest_in(first);
        let other = (first..=last).find(|number| mark.doubted.newest_in(*number) != newest);
        other.map_or(most, |number| most.min((number << shift) - block))
    }

    /// The first block from this one on that is exposed if it is written, old and unshared.
    #[must_use]
    pub fn next_candidate(&self, block: u64) -> Option<u64> {
        let doubt = self.mark.as_ref().and_then(|mark| mark.doubts_from(block * BLOCK).next());
        let doubt = doubt.map(|doubt| doubt.start / BLOCK);
        doubt.into_iter().chain(self.partial_block().filter(|last| *last >= block)).min()
    }

    /// The era of the oldest eviction that can have exposed blocks with this birth.
    #[must_use]
    pub fn oldest_after(&self, birth: Era) -> Era {
        mutant!(ExposedHeldForOthers => return Era(birth.0 + 1));
        self.evictions.oldest.max(Era(birth.0 + 1))
    }
}

impl QuarantineKey {
    /// The key of a list of exposed blocks that begins with this one. They stay in the quarantine
    /// while a client of this era, or a later one, is not fenced.
    #[must_use]
    pub fn of_exposed(era: Era, first: BlockNo) -> QuarantineKey {
        let owner = u64::from(era.0) << ADDRESS_BITS | first.0 >> u16::BITS;
        let (kind, part) = (OwnerKind::Exposed as u8, first.0 as u16);
        QuarantineKey { kind, owner: owner.into(), part: part.into() }
    }

    /// The era and the first block, if it is such a key.
    #[must_use]
    pub fn exposed(&self) -> Option<(Era, BlockNo)> {
        let owner = self.owner.get();
        let first = (owner % (1 << ADDRESS_BITS)) << u16::BITS | u64::from(self.part.get());
        let era = Era((owner >> ADDRESS_BITS) as u32);
        (self.kind == OwnerKind::Exposed as u8).then_some((era, BlockNo(first)))
    }
}

#[cfg(test)]
mod tests;
