//! The [relocations](super::relocation) that are not durable yet.
//!
//! After a crash the file would have its old blocks again, and a late write could change those. So
//! the new ones may not be read yet, whereas the rest of the file may.
//!
//! # Invariants
//!
//! * Each relocated block is in a listed piece until its change is durable, also after a fence.
//! * A write need not wait: its sync makes the relocation durable too.
//! * Other clients and a reloaded mount need no list, because they begin after a commit.

use super::PIECE_BLOCKS;
use crate::client::fs::data::BLOCK;
use crate::client::fs::{OpAttempt, Stop, Wait};
use crate::format::Ino;
use crate::mutant;
use core::ops::Range;
use heapless::Deque;

/// A further relocation waits for the sync of the others.
const PIECES_MAX: usize = 32;
const SYNC: Wait = Wait::Synced { data_only: false };

#[derive(Debug)]
struct Piece {
    ino: Ino,
    blocks: Range<u64>,
    /// The edit count that must become durable.
    edits: u64,
}

/// The pieces with such blocks, in the order of their `edits`.
#[derive(Debug, Default)]
pub(super) struct Unsynced(Deque<Piece, PIECES_MAX>);

impl OpAttempt<'_, '_, '_, '_> {
    /// Waits until another relocation can be listed.
    pub(super) fn reserve_unsynced(&mut self) -> Result<(), Stop> {
        self.forget_synced_relocations();
        if self.fs.relocations.unsynced.0.is_full() { Err(SYNC.into()) } else { Ok(()) }
    }

    /// Lists the blocks that the last change has relocated.
    pub(super) fn note_unsynced(&mut self, ino: Ino, blocks: &Range<u64>) {
        let edits = self.cx.items.edits();
        let pieces = &mut self.fs.relocations.unsynced.0;

        // A piece with many extents takes as many changes.
        let is_in_piece = |last: &Piece| {
            let is_same_piece = last.blocks.start / PIECE_BLOCKS == blocks.start / PIECE_BLOCKS;
            last.ino == ino && is_same_piece && last.blocks.end <= blocks.start
        };
        let start = pieces.pop_back_if(|last| is_in_piece(last)).map(|last| last.blocks.start);
        let blocks = start.unwrap_or(blocks.start)..blocks.end;
        pieces.push_back(Piece { ino, blocks, edits }).expect("room was reserved in this attempt");
    }

    /// Waits until the relocations of these bytes of a file are durable.
    #[inline]
    pub(super) fn await_synced_relocations(
        &mut self,
        ino: Ino,
        bytes: &Range<u64>,
    ) -> Result<(), Stop> {
        mutant!(RelocatedReadBeforeSync => return Ok(()));
        if self.fs.relocations.unsynced.0.is_empty() {
            return Ok(());
        }

        self.forget_synced_relocations();
        let (start, end) = (bytes.start / BLOCK, bytes.end.div_ceil(BLOCK));
        let overlaps = |it: &Piece| it.ino == ino && it.blocks.start < end && start < it.blocks.end;
        if self.fs.relocations.unsynced.0.iter().any(overlaps) { Err(SYNC.into()) } else { Ok(()) }
    }

    fn forget_synced_relocations(&mut self) {
        let synced = self.edits_synced();
        let pieces = &mut self.fs.relocations.unsynced.0;
        while pieces.pop_front_if(|oldest| oldest.edits <= synced).is_some() {}
    }
}
