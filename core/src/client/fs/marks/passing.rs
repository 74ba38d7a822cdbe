//! The doubts of blocks that a clone or a move takes to another file.
//!
//! Those blocks take their doubts along, as they do their checksums. But a mark has only whole
//! regions, and the target may have doubts of its own. So the target's mark can come to excuse
//! blocks that no failed writer has touched, and settling would give their corruption a checksum.
//! Such blocks are verified first. A whole file that is cloned into an empty one has few of them.
//!
//! # Invariants
//!
//! * The target excuses a block that enters it only if the source does, or if it has matched.
//! * A region of the target gets a doubt only after its other bytes have matched, apart from those
//!   that the clone is to replace. Regions that have one already share the wider bounds.
//! * Listed blocks in a doubt must match too, because their entry stays behind. That is left to the
//!   [caller](crate::client::fs::checksums).

use super::table::MarkedFile;
use crate::client::fs::data::BLOCK;
use crate::client::fs::{OpAttempt, Stop};
use crate::format::Ino;
use crate::format::item::{Inode, Mapping, Written};
use crate::format::marks::{Mark, Regions};
use crate::mutant;
use core::ops::Range;

/// Bytes of one extent or hole that go from a source to a target.
#[derive(Debug)]
pub(in crate::client::fs) struct PassedPiece<'i> {
    pub(in crate::client::fs) source: (Ino, &'i Inode),
    pub(in crate::client::fs) target: (Ino, &'i Inode),
    /// Their offset in the source.
    pub(in crate::client::fs) from: u64,
    /// Their offset in the target.
    pub(in crate::client::fs) to: u64,
    pub(in crate::client::fs) len: u64,
    /// The extent that the target gets; `None` for a hole.
    pub(in crate::client::fs) data: Option<Written>,
    /// The offset up to which this piece and the next ones replace the target's bytes.
    pub(in crate::client::fs) replaced_end: u64,
}

impl PassedPiece<'_> {
    /// Its bytes in the doubts of a mark, by their offsets in the piece. It begins at `start` in
    /// that mark's file.
    fn doubted_parts(&self, mark: &Mark, start: u64) -> impl Iterator<Item = Range<u64>> + use<> {
        let end = start + self.len;
        let doubts = mark.doubts_from(start).take_while(move |doubt| doubt.start < end);
        doubts.map(move |doubt| doubt.start - start..doubt.end.min(end) - start)
    }
}

impl OpAttempt<'_, '_, '_, '_> {
    /// Prepares a target for the checksums of a piece. The task has the target's write lock.
    pub(in crate::client::fs) fn pass_on_doubts(
        &mut self,
        piece: &PassedPiece<'_>,
    ) -> Result<(), Stop> {
        let source = piece.source.0;
        let target = piece.target.0;

        // The source's own mark does not cover the target.
        if let Some(written_edits) = self.fs.marks.get(source).map(|own| own.written_edits) {
            self.fs.marks.expose(written_edits);
        }

        mutant!(CloneDropsDoubt => return Ok(()));
        let source_mark = self.doubts(source)?;
        let old = self.mark_or_empty(target)?;
        let own = self.fs.marks.get(target).copied();
        let mut file = own.unwrap_or(MarkedFile::new(self.cx.locks.lock_of(target), old));
        if let Some(source_mark) = &source_mark {
            inherit_doubts(&mut file, source_mark, piece);
        }

        self.verify_entering_blocks(piece, source_mark.as_ref(), &file.stored)?;
        if file.stored == old {
            return Ok(());
        }
        self.verify_neighbours(piece, &old, &file.stored)?;

        self.add_to_index(target)?;
        self.store_mark(target, &file.stored)?;
        if own.is_some() {
            file.on_stored(self.cx.items.edits(), self.cx.now);
            self.fs.marks.insert(target, file);
        }
        self.fs.fill_in_soon(target);
        Ok(())
    }

    /// Fails if the target's mark would excuse a mismatch of the piece that the source's does not.
    fn verify_entering_blocks(
        &mut self,
        piece: &PassedPiece<'_>,
        source_mark: Option<&Mark>,
        target_mark: &Mark,
    ) -> Result<(), Stop> {
        mutant!(BlockEntersDoubtUnverified => return Ok(()));
        let Some(given) = piece.data else { return Ok(()) };

        for part in piece.doubted_parts(target_mark, piece.to) {
            if !target_mark.excuses(piece.to + part.start, given) {
                continue;
            }

            let (mapping, _) = self.run_at(piece.source.0, piece.from / BLOCK, 1)?;
            let Some(Mapping::Data(taken)) = mapping else { unreachable!("the piece has data") };
            let in_source = piece.from + part.start..piece.from + part.end;
            if !source_mark.is_some_and(|mark| mark.excuses_all(&in_source, taken)) {
                return self.require_sound(piece.source, &(piece.from..piece.from + piece.len));
            }
        }
        Ok(())
    }

    /// Fails if the target has corrupt bytes beside the piece that only its `new` mark doubts.
    fn verify_neighbours(
        &mut self,
        piece: &PassedPiece<'_>,
        old: &Mark,
        new: &Mark,
    ) -> Result<(), Stop> {
        mutant!(DoubtTakesNeighboursUnverified => return Ok(()));
        let new_doubt_at = |at: u64| new.doubt_at(at).filter(|_| old.doubt_at(at).is_none());

        if let Some(first) = new_doubt_at(piece.to)
            && first.start < piece.to
        {
            self.require_sound(piece.target, &(first.start..piece.to))?;
        }

        // Bytes that are about to be replaced may be corrupt. A restore is made for that reason.
        if let Some(last) = new_doubt_at(piece.to + piece.len - 1)
            && piece.replaced_end < last.end
        {
            self.require_sound(piece.target, &(piece.replaced_end..last.end))?;
        }
        Ok(())
    }
}

/// Extends the mark of a target by the doubts that the source has about a piece.
fn inherit_doubts(target: &mut MarkedFile, source: &Mark, piece: &PassedPiece<'_>) {
    for part in piece.doubted_parts(source, piece.from) {
        let doubt = piece.to + part.start..piece.to + part.end;
        target.grow_to(doubt.end);

        let mark = &mut target.stored;
        mark.has_clones = true;
        mark.horizon = mark.horizon.min(source.horizon);
        *mark = mark.with_doubts(Regions::of(mark.touched(&doubt)), source.doubted.newest());
    }
}
