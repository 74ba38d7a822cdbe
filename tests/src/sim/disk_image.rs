//! Copy-on-write disk images: cloning is cheap, and a clone stores only its changes.
//!
//! # Invariants
//!
//! * A block that was never written reads as zeroes.
//! * Changing an image never changes one it was copied from.

use crate::sim::trace::Digest;
use outrider_hal::Block;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;

/// The blocks read from an image, in order of first read.
#[derive(Debug, Default)]
pub struct ReadLog {
    order: Vec<u64>,
    seen: BTreeSet<u64>,
}

/// The read log that an image shares with its clones.
pub type Reads = Rc<RefCell<ReadLog>>;

impl ReadLog {
    /// Each block that was read, once.
    #[must_use]
    pub fn order(&self) -> &[u64] {
        &self.order
    }
}

/// The content of a device.
#[derive(Clone)]
pub struct DiskImage {
    blocks: u64,
    base: Rc<BTreeMap<u64, Rc<Block>>>,
    overlay: BTreeMap<u64, Rc<Block>>,
    zero: Rc<Block>,
    reads: Option<Reads>,
}

impl DiskImage {
    /// A device of `blocks` blocks of zeroes.
    #[must_use]
    pub fn new(blocks: u64) -> DiskImage {
        let zero = Rc::new(Block::ZERO);
        DiskImage { blocks, base: Rc::default(), overlay: BTreeMap::new(), zero, reads: None }
    }

    /// Size of the device in blocks.
    #[must_use]
    pub fn blocks(&self) -> u64 {
        self.blocks
    }

    /// Appends zeroed blocks.
    pub fn grow(&mut self, blocks: u64) {
        self.blocks += blocks;
    }

    /// Returns a clone that logs reads from it and from its clones.
    #[must_use]
    pub fn with_read_log(&self) -> (DiskImage, Reads) {
        let reads = Reads::default();
        (DiskImage { reads: Some(reads.clone()), ..self.clone() }, reads)
    }

    /// The content of a block. Zeroes past the end of the device.
    #[must_use]
    pub fn block(&self, blkno: u64) -> &Rc<Block> {
        if let Some(reads) = &self.reads {
            let mut reads = reads.borrow_mut();
            if reads.seen.insert(blkno) {
                reads.order.push(blkno);
            }
        }
        self.overlay.get(&blkno).or_else(|| self.base.get(&blkno)).unwrap_or(&self.zero)
    }

    /// Replaces the content of a block. Nothing happens past the end of the device.
    pub fn write(&mut self, blkno: u64, block: Rc<Block>) {
        if blkno < self.blocks {
            self.overlay.insert(blkno, block);
        }
    }

    /// Those of these blocks that were ever written, some perhaps twice.
    pub fn written(&self, blocks: Range<u64>) -> impl Iterator<Item = u64> + '_ {
        self.base.range(blocks.clone()).chain(self.overlay.range(blocks)).map(|(blkno, _)| *blkno)
    }

    /// Moves recent writes into the shared base layer, which makes cloning cheap again.
    pub fn merge_overlay(&mut self) {
        let above = std::mem::take(&mut self.overlay);
        if !above.is_empty() {
            Rc::make_mut(&mut self.base).extend(above);
        }
    }

    /// The digest of everything that was ever written.
    #[must_use]
    pub fn digest(&self) -> Digest {
        let mut bytes = Vec::new();
        let numbers = self.base.keys().chain(self.overlay.keys());
        let numbers: std::collections::BTreeSet<u64> = numbers.copied().collect();
        for blkno in numbers {
            let content = Digest::of(&self.block(blkno).0);
            bytes.extend_from_slice(format!("{blkno} {content:?};").as_bytes());
        }
        Digest::of(&bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::DiskImage;
    use outrider_hal::Block;
    use std::rc::Rc;

    #[test]
    fn copies_are_independent() {
        let filled = |byte| Rc::new(Block([byte; 4096]));
        let mut first = DiskImage::new(10);
        first.write(3, filled(1));
        first.merge_overlay();
        let mut second = first.clone();
        second.write(3, filled(2));
        second.merge_overlay();
        second.write(4, filled(3));
        first.write(10, filled(9));
        let bytes = |image: &DiskImage| [3, 4, 10].map(|blkno| image.block(blkno).0[7]);
        assert_eq!(bytes(&first), [1, 0, 0]);
        assert_eq!(bytes(&second), [2, 3, 0]);
        assert_ne!(first.digest(), second.digest());
    }
}
