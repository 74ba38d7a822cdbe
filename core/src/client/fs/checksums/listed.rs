//! Overwrites in place of data that is [listed as bad](crate::format::bad_data).
//!
//! No doubt excuses a listed unit. But an entry outlasts the write that heals its unit, and one of
//! the kind `More` covers sound units too. If a crash cut an overwrite of such a unit, sound data
//! would fail. So these overwrites do not rely on their mark:
//!
//! | the unit | before the write | after it |
//! |---|---|---|
//! | matches | it durably loses its checksum | it gets the new one |
//! | does not, or is unreadable | it keeps its checksum, and so stays unreadable | an fdatasync stores the new one |
//!
//! That costs a read and a sync, so small writes are [redirected](crate::client::fs::redirects)
//! instead. Large ones must reach the old blocks, for `shred`.

use super::overwrites::Rests;
use super::pieces::Piece;
use crate::client::fs::data::BLOCK;
use crate::client::fs::pools::admission::Effect;
use crate::client::fs::{OpAttempt, Stop, Wait};
use crate::client::op::OpError;
use crate::format::Ino;
use crate::format::item::Inode;
use crate::format::key::FileBlock;
use crate::mutant;
use core::ops::Range;

/// A transfer in place to listed data.
#[derive(Debug, Clone)]
pub(super) struct ListedOverwrite {
    pub(super) bytes: Range<u64>,
    /// Its units may have lost the checksums from which these came.
    pub(super) rests: Rests,
    /// The first unit that has not been examined.
    next_unit: u64,
    /// A read has failed, so the units are read one by one.
    reads_singly: bool,
}

impl OpAttempt<'_, '_, '_, '_> {
    /// Prepares a transfer in place to these bytes, if any of them are listed. Each step ends the
    /// attempt, so the next one passes the barrier for pending files again.
    pub(super) fn prepare_if_listed(
        &mut self,
        (ino, inode): (Ino, &Inode),
        bytes: &Range<u64>,
        rests: Rests,
    ) -> Result<(), Stop> {
        let Some(unit) = inode.checksums.active_unit() else { return Ok(()) };
        let units = unit.touched(bytes);
        let begun = self.task.checksums.listed.as_ref().filter(|listed| listed.bytes == *bytes);
        let mut listed = match begun.cloned() {
            Some(listed) => listed,
            None if self.was_listed_as_bad((ino, inode), bytes)? => {
                let next_unit = units.start;
                ListedOverwrite { bytes: bytes.clone(), rests, next_unit, reads_singly: false }
            }
            None => return Ok(()),
        };
        self.task.checksums.listed = Some(listed.clone());
        mutant!(ListedUnitKeepsChecksum => return Ok(()));

        let Some(first) = self.first_checksum(ino, &(listed.next_unit..units.end))? else {
            return Ok(());
        };
        let end = if listed.reads_singly { first + 1 } else { units.end };
        let Some(piece) = self.next_piece((ino, inode), unit, &(first..end))? else {
            return Ok(());
        };

        match self.read_piece((ino, inode), &piece) {
            Ok(()) => {
                self.remove_matching_checksums(ino, &piece)?;
                listed.next_unit = unit.touched(&piece.bytes).end;
            }
            // The write may heal that unit too.
            Err(Stop::Fail(OpError::Io)) if listed.reads_singly => listed.next_unit = end,
            Err(Stop::Fail(OpError::Io)) => listed.reads_singly = true,
            Err(stop) => return Err(stop),
        }
        self.task.checksums.listed = Some(listed);
        Err(Wait::Again.into())
    }

    /// Removes the checksums that the last reading of a piece has matched.
    fn remove_matching_checksums(&mut self, ino: Ino, piece: &Piece) -> Result<(), Stop> {
        let units = piece.unit.touched(&piece.bytes);
        let first = FileBlock(piece.bytes.start / BLOCK);
        let sums = self.task.checksums.sums.clone();

        self.announce_removal(ino);
        self.fs.changes.clear();
        let needs_sync = self.put_checksums(ino, &units, false, |number, stored| {
            mutant!(CorruptListedUnitUnprotected => return None);
            stored.filter(|stored| *stored != piece.unit.combine(number, first, &sums))
        })?;
        if needs_sync {
            self.fs.changes.make_pending(ino);
        }

        // The task may end before it has written them.
        self.note_gap(ino);
        self.apply_invisible(Effect::Frees)
    }
}
