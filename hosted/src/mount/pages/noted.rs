//! The set of files of which the kernel may have pages, by the locks that cover them.
//!
//! What this module deliberately doesn't know: when pages come and go.

use outrider_core::format::Ino;
use outrider_core::lock::{GROUP_KEYS, LockName, Mode, Scope};
use std::collections::BTreeMap;

/// Inodes in one word.
const WORD: u64 = u64::BITS as u64;

/// A bit for each of some inodes that follow each other.
#[derive(Debug, Default, Clone, Copy)]
struct Bits {
    read: u64,
    /// Of these, pages may have been stored into.
    stored: u64,
}

#[derive(Debug, Default)]
pub(super) struct Noted(BTreeMap<u64, Bits>);

impl Noted {
    pub(super) fn add(&mut self, ino: Ino, stores: bool) {
        let bits = self.0.entry(ino.0 / WORD).or_default();
        bits.read |= bit(ino);
        bits.stored |= if stores { bit(ino) } else { 0 };
    }

    pub(super) fn remove(&mut self, ino: Ino) {
        let Some(bits) = self.0.get_mut(&(ino.0 / WORD)) else { return };
        bits.read &= !bit(ino);
        bits.stored &= !bit(ino);
        if bits.read == 0 {
            self.0.remove(&(ino.0 / WORD));
        }
    }

    pub(super) fn has(&self, ino: Ino) -> bool {
        self.0.get(&(ino.0 / WORD)).is_some_and(|bits| bits.read & bit(ino) != 0)
    }

    pub(super) fn has_stored(&self, ino: Ino) -> bool {
        self.0.get(&(ino.0 / WORD)).is_some_and(|bits| bits.stored & bit(ino) != 0)
    }

    /// Those under a lock whose pages it doesn't cover in this mode.
    pub(super) fn under(&self, name: &LockName, kept: Mode) -> Vec<Ino> {
        let Scope::Group(first) = name.scope() else { return Vec::new() };
        let words = self.0.range(first.0 / WORD..first.0 / WORD + GROUP_KEYS / WORD);
        let beyond = |bits: &Bits| if kept.reads() { bits.stored } else { bits.read };
        words.flat_map(|(word, bits)| inodes(*word, beyond(bits))).collect()
    }

    /// All, with or without those that may have been stored into.
    pub(super) fn all(&self, with_stored: bool) -> Vec<Ino> {
        let meant = |bits: &Bits| if with_stored { bits.read } else { bits.read & !bits.stored };
        self.0.iter().flat_map(|(word, bits)| inodes(*word, meant(bits))).collect()
    }
}

fn bit(ino: Ino) -> u64 {
    1 << (ino.0 % WORD)
}

fn inodes(word: u64, bits: u64) -> impl Iterator<Item = Ino> {
    (0..WORD).map(move |at| Ino(word * WORD + at)).filter(move |ino| bits & bit(*ino) != 0)
}
