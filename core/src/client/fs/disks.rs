//! [Writes to a virtual disk](crate::client::op::WriteAt::Disk), which run concurrently.
//!
//! Such a write begins like any other, under an exclusive claim. For its [last
//! transfer](super::last_transfers) it keeps only a shared one. So does any overwrite that must
//! first read a unit for its checksum.
//!
//! # Invariants
//!
//! * It uses the cluster lock and the declaration until it ends. So a revoke, a freeze and a reload
//!   wait for it, and so does whatever frees, moves or seals blocks: that needs an exclusive claim.
//! * A new one queues behind a task that waits for the file, so a busy disk starves no task.
//! * Blocks that it reserves around itself are counted as unwritten, as those of fallocate(2) are.

use super::data::BLOCK;
use super::{OpAttempt, Stop};
use crate::client::op::Direction;
use crate::format::Ino;
use crate::format::item::Inode;
use crate::format::key::FileBlock;
use crate::mutant;
use core::ops::Range;

/// The holes of a disk are filled in aligned pieces of this many blocks: 1 MiB.
const PIECE_BLOCKS: u64 = 256;
/// A volume with fewer free blocks than this gives a write only those that it needs.
pub(super) const AVAILABLE_MIN: u64 = 32 * PIECE_BLOCKS;

impl OpAttempt<'_, '_, '_, '_> {
    /// Claims a file for a write to these bytes of a disk.
    pub(super) fn claim_disk(&mut self, ino: Ino, at: u64, len: u32) -> Result<(), Stop> {
        if self.task.claim.is_some() {
            return Ok(());
        }
        let queues = self.task.pending_claim.is_none() && self.fs.table.is_awaited(ino);
        mutant!(DiskWritesOvertake => let queues = false);
        let passed = if queues { 0 } else { self.fs.last_transfers.count_disjoint(ino, at, len) };
        self.claim_past(ino, true, passed)
    }

    /// Claims a file for a read of these bytes.
    pub(super) fn claim_to_read(&mut self, ino: Ino, at: u64, len: u32) -> Result<(), Stop> {
        // The exclusive claim is refused, and keeps further writes from overtaking the read.
        let waits = self.task.claim.is_none() && self.fs.last_transfers.is_written(ino, at, len);
        self.claim(ino, waits)
    }

    /// Claims a file for a task that reads any of its data. It waits for the writes in flight.
    pub(super) fn claim_to_read_all(&mut self, ino: Ino) -> Result<(), Stop> {
        let waits = self.task.claim.is_none() && self.fs.last_transfers.has_write(ino);
        mutant!(VerifiedBesideWrite => let waits = false);
        self.claim(ino, waits)
    }

    /// Lets other tasks use the file during the rest of a write to these bytes. The write keeps
    /// their whole units, so that checksums change in the order of the data. A partial block at EOF
    /// is the exception: a write past it zeroes its tail.
    pub(super) fn share_units(&mut self, (ino, inode): (Ino, &Inode), bytes: &Range<u64>) {
        let unit = inode.checksums.active_unit();
        mutant!(WriteListedNarrow => let unit = unit.filter(|_| false));
        let kept = unit.map_or(bytes.clone(), |unit| unit.span(unit.touched(bytes)));
        let listed = (kept.start, (kept.end - kept.start) as u32);

        let has_tail = kept.end.next_multiple_of(BLOCK) > inode.size;
        let transfers = &mut self.fs.last_transfers;
        if !has_tail
            && !transfers.contains(self.cx.op)
            && transfers.add(self.cx.op, ino, Direction::Write, listed)
        {
            self.fs.table.share_claim(ino);
            self.task.claim = Some((ino, false));
            self.task.note_released(ino);
            mutant!(DiskWriteOutlivesLock => self.cx.locks.release_all(self.cx.now, self.cx.op));
            mutant!(DiskWriteOutlivesClaim => self.fs.release_claims(self.cx, self.task));
        }
    }

    /// Reserves blocks for the hole from `first` up to `last`, and for the rest of the hole in
    /// their pieces unless a quota `is_limited`. A disk that is filled at random then has few
    /// extents in the end.
    pub(super) fn fill_disk_hole(
        &mut self,
        ino: Ino,
        (first, last): (FileBlock, FileBlock),
        is_limited: bool,
    ) -> Result<(), Stop> {
        let inode = self.file(ino)?;
        let is_ample = self.cx.volume.blocks_available >= AVAILABLE_MIN
            && inode.unwritten_blocks < u32::MAX / 2;
        let has_pieces = is_ample && !is_limited;
        let piece = if has_pieces { PIECE_BLOCKS } else { 1 };
        let mut start = first.0 - first.0 % piece;
        let mut end = (last.0 + 1).next_multiple_of(piece).min(inode.size.div_ceil(BLOCK));
        while let Some(extent) = self.extent(ino, FileBlock(start))? {
            if extent.first() > first {
                end = end.min(extent.first().0);
                break;
            }
            start = extent.last.0 + 1;
        }
        let run = self.peek_blocks(end - start)?;
        self.reserve_run((ino, &inode), FileBlock(start), run, has_pieces)
    }
}
