//! Blocks that replace those of a device for its readers, so that a volume can be read as if it had
//! been repaired.
//!
//! # Invariants
//!
//! * The device is never asked for a replaced block, which may be unreadable there.
//! * The blocks are in a local file, so memory holds only their addresses.

use outrider_hal::{BLOCK_BYTES, Block, BlockNo};
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

const BLOCK: u64 = BLOCK_BYTES as u64;

/// Replacements for some blocks of a device.
#[derive(Debug)]
pub struct Overlay {
    store: File,
    /// The offset in `store` of each replaced block.
    offsets: BTreeMap<u64, u64>,
}

impl Overlay {
    /// An empty overlay that keeps its blocks in `store`, a file without direct I/O.
    #[must_use]
    pub fn new(store: File) -> Overlay {
        Overlay { store, offsets: BTreeMap::new() }
    }

    /// Replaces a block.
    ///
    /// # Errors
    ///
    /// If the store cannot be written.
    pub fn insert(&mut self, blkno: BlockNo, block: &Block) -> io::Result<()> {
        let end = self.offsets.len() as u64 * BLOCK;
        self.store.write_all_at(&block.0, *self.offsets.entry(blkno.0).or_insert(end))
    }

    /// Whether any of these blocks is replaced.
    #[must_use]
    pub fn overlaps(&self, blknos: Range<u64>) -> bool {
        !blknos.is_empty() && self.offsets.range(blknos).next().is_some()
    }

    /// Reads a replaced block. Returns `None` for any other.
    pub fn read_block(&self, blkno: BlockNo, block: &mut Block) -> Option<io::Result<()>> {
        self.offsets.get(&blkno.0).map(|offset| self.store.read_exact_at(&mut block.0, *offset))
    }

    /// Reads whole blocks from `first` on: replaced ones from the store, the rest from `device`.
    ///
    /// # Errors
    ///
    /// If either cannot be read.
    pub fn read(&self, device: &File, first: BlockNo, mut bytes: &mut [u8]) -> io::Result<()> {
        let mut next = first.0;
        for (blkno, offset) in self.offsets.range(next..next + bytes.len() as u64 / BLOCK) {
            let (before, rest) = bytes.split_at_mut(((blkno - next) * BLOCK) as usize);
            let (replaced, rest) = rest.split_at_mut(BLOCK_BYTES);
            device.read_exact_at(before, next * BLOCK)?;
            self.store.read_exact_at(replaced, *offset)?;
            (next, bytes) = (blkno + 1, rest);
        }
        device.read_exact_at(bytes, next * BLOCK)
    }
}

#[cfg(test)]
mod tests {
    use super::{BLOCK_BYTES, Block, BlockNo, Overlay};
    use std::io::Write;

    #[test]
    fn every_range_has_the_replaced_blocks_and_the_others() {
        // The device ends before the last replaced block.
        let mut device = tempfile::tempfile().unwrap();
        (0..6).for_each(|blkno| device.write_all(&[blkno; BLOCK_BYTES]).unwrap());
        let mut overlay = Overlay::new(tempfile::tempfile().unwrap());
        for (blkno, byte) in [(3, 99), (6, 16), (0, 10), (3, 13), (4, 14)] {
            overlay.insert(BlockNo(blkno), &Block([byte; BLOCK_BYTES])).unwrap();
        }
        let all = [10, 1, 2, 13, 14, 5, 16];
        for (first, end) in (0..7).flat_map(|first| (first..=7).map(move |end| (first, end))) {
            let mut bytes = vec![0xff; (end - first) * BLOCK_BYTES];
            overlay.read(&device, BlockNo(first as u64), &mut bytes).unwrap();
            let expected = all[first..end].iter().flat_map(|byte| [*byte; BLOCK_BYTES]);
            assert!(bytes.into_iter().eq(expected), "{first}..{end}");
            let is_replaced = all[first..end].iter().any(|byte| *byte >= 10);
            assert_eq!(overlay.overlaps(first as u64..end as u64), is_replaced);
        }
    }
}
