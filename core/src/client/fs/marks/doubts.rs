//! Doubts: the marks that have outlived their writers.
//!
//! # Invariants
//!
//! * A mismatch is excused only in a doubt, only in a block that an overwrite can have touched, and
//!   never in one that is listed as bad.
//! * Only [settling](crate::client::fs::checksums) ends the doubt of a region.
//! * A new block leaves it earlier, by its birth. So the change that maps one stores a checksum of
//!   all that its unit then has, or follows the doubt's extension to that birth.
//! * Blocks that go to another file [take their doubts along](super::passing).

use crate::client::fs::data::BLOCK;
use crate::client::fs::pools::admission::Effect;
use crate::client::fs::{OpAttempt, Stop};
use crate::format::Ino;
use crate::format::item::{Inode, Mapping};
use crate::format::key::FileBlock;
use crate::format::marks::{Mark, Regions};
use crate::format::snapshots::Era;
use crate::mutant;
use core::ops::Range;

impl OpAttempt<'_, '_, '_, '_> {
    /// The file's mark, if that has doubts.
    pub(in crate::client::fs) fn doubts(&mut self, ino: Ino) -> Result<Option<Mark>, Stop> {
        Ok(self.find_mark(ino)?.filter(|mark| mark.doubts().next().is_some()))
    }

    /// Whether a mismatch of the unit with these bytes proves nothing.
    pub(in crate::client::fs) fn is_excused(
        &mut self,
        ino: Ino,
        unit: &Range<u64>,
    ) -> Result<bool, Stop> {
        if !self.is_in_doubt(ino, unit)? {
            return Ok(false);
        }
        self.fs.fill_in_soon(ino);
        mutant!(ListedUnitExcused => return Ok(true));
        Ok(!self.is_listed_as_bad(ino, unit)?)
    }

    /// Whether these bytes of a file have both a doubt and listed data.
    pub(in crate::client::fs) fn is_listed_and_in_doubt(
        &mut self,
        (ino, inode): (Ino, &Inode),
        bytes: &Range<u64>,
    ) -> Result<bool, Stop> {
        let Some(unit) = inode.checksums.active_unit() else { return Ok(false) };
        let Some(mark) = self.doubts(ino)? else { return Ok(false) };
        let units = unit.span(unit.touched(bytes));
        let overlaps = |doubt: Range<u64>| doubt.start < units.end && units.start < doubt.end;
        let is_in_doubt = mark.doubts().any(overlaps);
        Ok(is_in_doubt && self.is_listed_as_bad(ino, &units)?)
    }

    /// Whether the unit with these bytes may have changed without its checksum.
    pub(in crate::client::fs) fn is_in_doubt(
        &mut self,
        ino: Ino,
        unit: &Range<u64>,
    ) -> Result<bool, Stop> {
        let Some(mark) = self.doubts(ino)? else { return Ok(false) };
        let mut is_in_doubt = false;
        let mut at = unit.start / BLOCK;
        let end = unit.end.div_ceil(BLOCK);
        while at < end {
            let (mapping, len) = self.run_at(ino, at, end - at)?;
            if let Some(Mapping::Data(data)) = mapping {
                is_in_doubt |= mark.excuses(at * BLOCK, data);
            }
            at += len;
        }
        Ok(is_in_doubt)
    }

    /// Ends the doubts of a file below this offset, together with the edits that are collected.
    pub(in crate::client::fs) fn settle_below(&mut self, ino: Ino, end: u64) -> Result<(), Stop> {
        let settled = self.mark_or_empty(ino)?.settled_below(end);
        self.put_mark(ino, &settled)?;
        self.apply_invisible(Effect::Frees)?;

        // What was read may only be in the device's cache.
        self.fs.marks.expose(self.cx.items.edits());
        if let Some(own) = self.fs.marks.get_mut(ino) {
            own.stored = settled;
        }
        Ok(())
    }

    /// Keeps the doubts of a file's blocks that are about to become cloned. The task has the file's
    /// write lock.
    pub(in crate::client::fs) fn prepare_doubts_for_clone(&mut self, ino: Ino) -> Result<(), Stop> {
        mutant!(CloneEndsSourceDoubt => return Ok(()));
        let Some(old) = self.doubts(ino)?.filter(|mark| !mark.has_clones) else { return Ok(()) };
        self.store_wider_doubts(ino, Mark { has_clones: true, ..old })
    }

    /// Keeps the doubt of a block whose bytes are about to be copied, unverified, to a block with
    /// this birth. The task has the file's write lock.
    pub(in crate::client::fs) fn pass_doubt_to_copy(
        &mut self,
        ino: Ino,
        block: FileBlock,
        birth: Era,
    ) -> Result<(), Stop> {
        mutant!(CopyLeavesDoubt => return Ok(()));
        let bytes = block.0 * BLOCK..(block.0 + 1) * BLOCK;
        if !self.is_in_doubt(ino, &bytes)? {
            return Ok(());
        }

        let old = self.mark_or_empty(ino)?;
        let doubted = old.doubted.with(Regions::of(old.touched(&bytes)), birth);

        // Births fall when a snapshot is deleted, or a client is fenced.
        let horizon = old.horizon.min(birth);
        mutant!(OlderCopyLeavesDoubt => let horizon = old.horizon);
        let new = Mark { doubted, horizon, ..old };
        if new == old { Ok(()) } else { self.store_wider_doubts(ino, new) }
    }

    fn store_wider_doubts(&mut self, ino: Ino, new: Mark) -> Result<(), Stop> {
        self.store_mark(ino, &new)?;
        if let Some(own) = self.fs.marks.get_mut(ino) {
            own.stored = new;

            // The horizon is also that of the written regions. A lower one is not durable yet.
            mutant!(LowerHorizonTakenForDurable => return Ok(()));
            own.on_stored(self.cx.items.edits(), self.cx.now);
        }
        Ok(())
    }
}
