//! The [relocations](super::relocation) that are not durable yet.
//!
//! After a crash the file would have its old blocks again, and a late write could change those. So
//! the new ones may not be read yet, whereas the rest of the file may.
//!
//! # Invariants
//!
//! * Each relocated block is in a listed piece until its change is durable, also after a fence.
//! * A write need not wait: its sync makes the relocation durable too.

use super::PIECE_BLOCKS;
use crate::client::fs::data::BLOCK;
use crate::client::fs::unsynced::{SYNC, Unsynced, UnsyncedChange};
use crate::client::fs::{OpAttempt, Stop};
use crate::format::Ino;
use crate::mutant;
use core::ops::Range;

/// The pieces with such blocks.
pub(super) type UnsyncedRelocations = Unsynced<32>;

impl OpAttempt<'_, '_, '_, '_> {
    /// Waits until another relocation can be listed.
    pub(super) fn reserve_unsynced(&mut self) -> Result<(), Stop> {
        self.unsynced_relocations().await_room(1)
    }

    /// Lists the blocks that the last change has relocated.
    pub(super) fn note_unsynced(&mut self, ino: Ino, blocks: &Range<u64>) {
        let edits = self.cx.items.edits();
        let pieces = &mut self.fs.relocations.unsynced;

        // A piece with many extents takes as many changes.
        let is_in_piece = |last: &UnsyncedChange| {
            let is_same_piece = last.blocks.start / PIECE_BLOCKS == blocks.start / PIECE_BLOCKS;
            last.ino == ino && is_same_piece && last.blocks.end <= blocks.start
        };
        let start = pieces.pop_if(is_in_piece).map_or(blocks.start, |last| last.blocks.start);
        pieces.push(UnsyncedChange { ino, blocks: start..blocks.end, edits });
    }

    /// Waits until the relocations of these bytes of a file are durable.
    #[inline]
    pub(super) fn await_synced_relocations(
        &mut self,
        ino: Ino,
        bytes: &Range<u64>,
    ) -> Result<(), Stop> {
        mutant!(RelocatedReadBeforeSync => return Ok(()));
        let blocks = bytes.start / BLOCK..bytes.end.div_ceil(BLOCK);
        if self.unsynced_relocations().has(ino, &blocks) { Err(SYNC.into()) } else { Ok(()) }
    }

    fn unsynced_relocations(&mut self) -> &UnsyncedRelocations {
        self.unsynced(|fs| &mut fs.relocations.unsynced)
    }
}
