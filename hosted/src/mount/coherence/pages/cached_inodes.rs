//! The set of files of which the kernel may have pages, by covering lock.
//!
//! A revoke must find every file with pages under its lock, also those that are closed. So each
//! file takes only a few bits.
//!
//! # Invariants
//!
//! * `writable` and `uncovered` are subsets of `cached`.
//! * `uncovered_count` is the number of bits in all `uncovered` words.

use crate::mount::coherence::inode_bits::{WORD, bit, inodes};
use crate::mount::continuity::{CrashState, Record};
use outrider_core::format::Ino;
use outrider_core::format::snapshots::{FIRST_VIEW_INO, Snapshot, View};
use outrider_core::lock::client::kernel_cache::Invalidation;
use outrider_core::lock::{GROUP_KEYS, Mode, Scope};
use outrider_core::mutant;
use std::collections::BTreeMap;

/// One bit for each of [`WORD`] consecutive inodes.
#[derive(Debug, Default, Clone, Copy)]
struct Bits {
    cached: u64,
    /// Those whose pages were read while the file could be mapped writable.
    writable: u64,
    /// Those that were closed when their lock left, and have not been opened since.
    uncovered: u64,
}

#[derive(Debug, Default)]
pub(super) struct CachedInodes {
    words: BTreeMap<u64, Bits>,
    uncovered_count: usize,
    pub(super) crash_state: CrashState,
}

impl CachedInodes {
    pub(super) fn add(&mut self, ino: Ino, is_writable: bool) {
        mutant!(PagesNotRecorded => return);
        let bits = self.words.entry(ino.0 / WORD).or_default();
        bits.cached |= bit(ino);
        mutant!(DirtyPagesKept => let is_writable = false);
        if is_writable {
            bits.writable |= bit(ino);
        }
        self.crash_state.set_pages(ino.0 / WORD, bits.cached, bits.writable);
    }

    pub(super) fn remove(&mut self, ino: Ino) {
        self.set_covered(ino, true);
        let Some(bits) = self.words.get_mut(&(ino.0 / WORD)) else { return };
        bits.cached &= !bit(ino);
        bits.writable &= !bit(ino);
        self.crash_state.set_pages(ino.0 / WORD, bits.cached, bits.writable);

        if bits.cached == 0 {
            // Otherwise dirty or stale pages would be forgotten with the word.
            assert_eq!(bits.writable | bits.uncovered, 0, "only files with pages have marks");
            self.words.remove(&(ino.0 / WORD));
        }
    }

    /// Records whether a lock covers the pages of a file, if it has any.
    pub(super) fn set_covered(&mut self, ino: Ino, is_covered: bool) {
        let Some(bits) = self.words.get_mut(&(ino.0 / WORD)) else { return };
        self.uncovered_count -= bits.uncovered.count_ones() as usize;
        if is_covered {
            bits.uncovered &= !bit(ino);
        } else {
            bits.uncovered |= bits.cached & bit(ino);
        }
        self.uncovered_count += bits.uncovered.count_ones() as usize;
    }

    pub(super) fn is_uncovered(&self, ino: Ino) -> bool {
        self.words.get(&(ino.0 / WORD)).is_some_and(|bits| bits.uncovered & bit(ino) != 0)
    }

    pub(super) fn uncovered_count(&self) -> usize {
        self.uncovered_count
    }

    pub(super) fn uncovered(&self) -> Vec<Ino> {
        self.words.iter().flat_map(|(word, bits)| inodes(*word, bits.uncovered)).collect()
    }

    /// Saves the files. The pages of all are covered.
    pub(super) fn save(&self, records: &mut Vec<Record>) {
        let CachedInodes { words, uncovered_count: _, crash_state: _ } = self;
        for (word, &Bits { cached, writable, uncovered: _ }) in words {
            records.push(Record::Pages { first: Ino(word * WORD), cached, writable });
        }
    }

    pub(super) fn restore(&mut self, first: Ino, cached: u64, writable: u64) {
        for ino in inodes(first.0 / WORD, cached) {
            let is_writable = writable & bit(ino) != 0;
            self.add(ino, is_writable);
        }
    }

    pub(super) fn has(&self, ino: Ino) -> bool {
        self.words.get(&(ino.0 / WORD)).is_some_and(|bits| bits.cached & bit(ino) != 0)
    }

    pub(super) fn may_be_dirty(&self, ino: Ino) -> bool {
        self.words.get(&(ino.0 / WORD)).is_some_and(|bits| bits.writable & bit(ino) != 0)
    }

    /// The files under an invalidation's lock whose pages the mode `kept` does not cover.
    pub(super) fn under(&self, invalidation: &Invalidation, kept: Mode) -> Vec<Ino> {
        let Scope::Group(first) = invalidation.name.widened().scope() else { return Vec::new() };
        let words = self.words.range(first.0 / WORD..first.0 / WORD + GROUP_KEYS / WORD);
        let beyond = |bits: &Bits| if kept.reads() { bits.writable } else { bits.cached };
        let files = words.flat_map(|(word, bits)| inodes(*word, beyond(bits)));
        files.filter(|ino| invalidation.covers(*ino)).collect()
    }

    /// The files of all snapshots but these. A word lies within one lock group, and so one view.
    pub(super) fn in_other_snapshots(&self, kept: &[Snapshot]) -> Vec<Ino> {
        let words = self.words.range(FIRST_VIEW_INO / WORD..);
        let words = words.filter(|(word, _)| View::find(kept, Ino(*word * WORD)).is_none());
        words.flat_map(|(word, bits)| inodes(*word, bits.cached)).collect()
    }

    /// All files, with or without those whose pages may be dirty.
    pub(super) fn all(&self, with_dirty: bool) -> Vec<Ino> {
        let selected =
            |bits: &Bits| if with_dirty { bits.cached } else { bits.cached & !bits.writable };
        self.words.iter().flat_map(|(word, bits)| inodes(*word, selected(bits))).collect()
    }
}
