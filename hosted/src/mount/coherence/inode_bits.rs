//! Sets of inodes as bitmaps, in *words* of [`WORD`] consecutive numbers.

use outrider_core::format::Ino;

/// Inodes in one word of a bitmap.
pub(super) const WORD: u64 = u64::BITS as u64;

/// An inode's bit in its word.
pub(super) fn bit(ino: Ino) -> u64 {
    1 << (ino.0 % WORD)
}

/// The inodes whose bits are set in the word with this index.
pub(super) fn inodes(word: u64, bits: u64) -> impl Iterator<Item = Ino> {
    (0..WORD).map(move |at| Ino(word * WORD + at)).filter(move |ino| bits & bit(*ino) != 0)
}
