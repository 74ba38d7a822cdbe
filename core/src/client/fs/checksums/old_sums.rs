//! The sums of the blocks that a write changes in part.
//!
//! The device takes only whole blocks. So the platform merges such a write into the block's old
//! contents, from its cache or from a new read. If those are wrong, the write stores the error. It
//! then hides the error where the checksum was removed, and destroys sound data where an append
//! keeps the checksum. An earlier verification does not prevent that, because it has read another
//! copy. So the transfer names the sum that the old contents must have, and the platform compares
//! the very bytes that it merges.
//!
//! See `docs/internals/storage/checksums.md`.
//!
//! # Invariants
//!
//! * A task notes a block's sum while its unit has a checksum, and keeps it until it changes those
//!   bytes or loses its claim.
//! * A noted sum is the checksum of a small unit, or comes from bytes that have matched that of a
//!   large one.

use super::pieces::{Copies, CorruptUnits};
use crate::arena::{Arena, ArenaFull};
use crate::client::fs::data::BLOCK;
use crate::client::fs::{OpAttempt, Stop};
use crate::client::op::{OldSum, OpError, Place, Transfer};
use crate::format::Ino;
use crate::format::checksums::Unit;
use crate::format::item::Inode;
use crate::mutant;
use core::ops::Range;
use heapless::Vec;

/// The files whose last block is remembered. A prime, since inode groups begin at powers of two.
const LAST_BLOCKS: u32 = 509;

/// A block of a file, and the sum of its first `len` bytes. It has no others below EOF.
#[derive(Debug, Clone, Copy)]
struct KnownBlock {
    ino: Ino,
    block: u64,
    len: u16,
    sum: u32,
}

/// The blocks of one task: at most both ends of a range, and the block at EOF.
#[derive(Debug, Default)]
pub(super) struct KnownBlocks(Vec<KnownBlock, 3>);

impl KnownBlocks {
    fn find(&self, ino: Ino, block: u64) -> Option<&KnownBlock> {
        self.0.iter().find(|known| known.ino == ino && known.block == block)
    }
}

/// The sum of a file's last block, which holds for as long as the file has this size and the
/// block's unit has this checksum.
#[derive(Debug, Clone, Copy, Default)]
struct LastBlock {
    ino: Ino,
    size: u64,
    checksum: u32,
    sum: u32,
}

/// The last blocks of the files with large units that were appended to. Without them, each small
/// append would have to verify a whole unit.
pub(super) struct LastBlocks<'m>(&'m mut [LastBlock]);

impl<'m> LastBlocks<'m> {
    pub(super) fn carve(arena: &mut Arena<'m>) -> Result<LastBlocks<'m>, ArenaFull> {
        Ok(LastBlocks(arena.slice(LAST_BLOCKS, |_| LastBlock::default())?))
    }

    fn place(&mut self, ino: Ino) -> &mut LastBlock {
        &mut self.0[(ino.0 % u64::from(LAST_BLOCKS)) as usize]
    }

    fn sum(&mut self, ino: Ino, size: u64, checksum: u32) -> Option<u32> {
        let last = self.place(ino);
        (last.ino == ino && last.size == size && last.checksum == checksum).then_some(last.sum)
    }
}

impl OpAttempt<'_, '_, '_, '_> {
    /// Notes the sums of the blocks that keep some of their bytes when these bytes change.
    pub(super) fn note_edge_sums(
        &mut self,
        (ino, inode): (Ino, &Inode),
        bytes: &Range<u64>,
    ) -> Result<(), Stop> {
        if !bytes.start.is_multiple_of(BLOCK) {
            self.note_old_sum((ino, inode), bytes.start)?;
        }
        if !bytes.end.is_multiple_of(BLOCK) && bytes.end < inode.size {
            self.note_old_sum((ino, inode), bytes.end)?;
        }
        Ok(())
    }

    /// Notes the sum of the block in which a change begins or ends at this offset, if that block
    /// has data with a checksum. It fails if it must read a unit for that, which is bad.
    pub(in crate::client::fs) fn note_old_sum(
        &mut self,
        (ino, inode): (Ino, &Inode),
        at: u64,
    ) -> Result<(), Stop> {
        let block = at / BLOCK;
        let bytes = block * BLOCK..inode.size.min((block + 1) * BLOCK);
        let Some(unit) = inode.checksums.active_unit() else { return Ok(()) };
        let is_known = self.task.checksums.known.find(ino, block).is_some();
        if at == bytes.start || bytes.is_empty() || is_known {
            return Ok(());
        }

        let units = unit.touched(&bytes);
        let Some(checksum) = self.load_checksums(ino, &units)?.get(units.start) else {
            return Ok(());
        };
        if self.first_data(ino, bytes.clone())?.is_none() {
            return Ok(());
        }

        let is_in_doubt = self.is_in_doubt(ino, &unit.span(units))?;
        mutant!(MergeIgnoresDoubt => let is_in_doubt = false);
        let known_sum = match unit {
            _ if is_in_doubt => None,
            Unit::Small => Some(checksum),
            Unit::Large if bytes.end < inode.size => None,
            Unit::Large => self.fs.checksums.last_blocks.sum(ino, inode.size, checksum),
        };
        let sum = known_sum.map_or_else(|| self.read_block_sum((ino, inode), unit, &bytes), Ok)?;
        let known = KnownBlock { ino, block, len: (bytes.end - bytes.start) as u16, sum };
        self.task.checksums.known.0.push(known).expect("a task changes three blocks in part");
        Ok(())
    }

    /// The sum of the block with these bytes, from a verified read of its unit.
    fn read_block_sum(
        &mut self,
        (ino, inode): (Ino, &Inode),
        unit: Unit,
        bytes: &Range<u64>,
    ) -> Result<u32, Stop> {
        // Any copy that matches gives the right sum.
        let whole = unit.span(unit.touched(bytes));
        let mut piece = self.map_piece((ino, inode), unit, whole)?;
        piece.copies = Copies::Used;
        if self.verify_piece((ino, inode), &piece)? != CorruptUnits::default() {
            return Err(OpError::Io.into());
        }
        Ok(self.task.checksums.sums[((bytes.start - piece.bytes.start) / BLOCK) as usize])
    }

    /// Remembers the last block of a file after the transfer of these bytes has extended it.
    /// `checksum` is the new one of its last unit, which is large.
    pub(super) fn note_last_block(&mut self, ino: Ino, bytes: &Range<u64>, checksum: u32) {
        let state = &self.task.checksums;
        let block = bytes.end / BLOCK;
        let old_sum = if bytes.start <= block * BLOCK {
            Some(0)
        } else {
            state.known.find(ino, block).map(|known| known.sum)
        };

        if let Some((old_sum, added)) = old_sum.zip(state.sums.last())
            && !bytes.end.is_multiple_of(BLOCK)
        {
            let last = LastBlock { ino, size: bytes.end, checksum, sum: old_sum ^ added };
            *self.fs.checksums.last_blocks.place(ino) = last;
        }
    }

    /// Gives a write or a zeroing the noted sums of its blocks.
    pub(in crate::client::fs) fn add_old_sums(&mut self, transfer: &mut Transfer) {
        let Transfer { ino, ranges, copy, old_sums, .. } = transfer;
        self.task.checksums.known.0.retain(|known| {
            let start = known.block * BLOCK;
            let range = ranges.iter().find(|range| {
                (range.at / BLOCK..range.at / BLOCK + range.blocks()).contains(&known.block)
            });
            let Some(range) = range.filter(|_| known.ino == *ino) else { return true };
            let Place::Blocks(first) = range.place else { return true };

            let first = copy.map_or(first, |copy| copy.from);
            let blkno = first.plus(known.block - range.at / BLOCK);
            let old = OldSum { blkno, len: known.len, sum: known.sum };
            old_sums.push(old).expect("only the ends of a transfer are partial");

            // Bytes past EOF do not count, so a change of those leaves the sum as it is.
            range.at >= start + u64::from(known.len)
        });
    }

    /// Called when a write of these bytes has failed. If it has kept the checksum of a block that
    /// it had to merge, the block may be corrupt. That is found and reported here.
    pub(in crate::client::fs) fn verify_merged_blocks(
        &mut self,
        (ino, inode): (Ino, &Inode),
        bytes: &Range<u64>,
    ) -> Result<(), Stop> {
        // An append leaves the bytes that count as they are. So does any write that was refused.
        let state = &self.task.checksums;
        let is_append = state.known.find(ino, bytes.start / BLOCK).is_some();
        let is_refused = state.is_refused;
        mutant!(RefusedBlockUnreported => let is_refused = false);

        if is_append || is_refused && !bytes.start.is_multiple_of(BLOCK) {
            self.require_sound((ino, inode), &(bytes.start..bytes.start + 1))?;
        }
        if is_refused && !bytes.end.is_multiple_of(BLOCK) {
            self.require_sound((ino, inode), &(bytes.end - 1..bytes.end))?;
        }
        Ok(())
    }
}
