//! The removal of checksums before their data changes. The task has the file's exclusive claim and
//! its write lock.
//!
//! A removal costs a sync, unless the write is redirected. So that a database pays for few, a file
//! that has [paid for one](super::sync_costs) also loses the checksums of a growing *margin* on
//! both sides of its next change.
//!
//! # Invariants
//!
//! * A change of a part of a corrupt or unreadable unit fails, before any checksum is removed.
//!   So does a write that would replace one, if a lack of space may end it before that.
//! * A margin is verified first. Its corrupt or unreadable units keep their checksums, and do not
//!   fail the change.
//! * A removal counts as an [unversioned write](crate::client::fs::unchanged) until the change has
//!   raised the file's version. So no other mount keeps an unverified copy of those units.

use super::Overwritten;
use super::items::overlap;
use super::pieces::Rest;
use crate::client::fs::data::BLOCK;
use crate::client::fs::disks::AVAILABLE_MIN;
use crate::client::fs::pools::admission::Effect;
use crate::client::fs::read::value_buf;
use crate::client::fs::{OpAttempt, Stop};
use crate::client::op::OpError;
use crate::client::op::checksums::PIECE_BYTES;
use crate::format::Ino;
use crate::format::checksums::{ChecksumState, REMOVALS_OFTEN, Unit};
use crate::format::item::{Dirent, Inode, Mapping};
use crate::format::key::Key;
use crate::mutant;
use core::ops::Range;

/// The widest margins divide a file into about this many parts, within these bounds. The upper one
/// limits what a write must read first.
const PARTS: u64 = 32;
const PART_BYTES_MIN: u64 = 1 << 20;
const PART_BYTES_MAX: u64 = 8 << 20;

/// The margins of a removal of these units. They end at multiples of a size that doubles with each
/// removal.
fn margins(inode: &Inode, unit: Unit, units: &Range<u64>) -> [Range<u64>; 2] {
    let widest = (inode.size / PARTS).clamp(PART_BYTES_MIN, PART_BYTES_MAX).next_power_of_two();
    let width = match inode.checksums.removals {
        0 => 1,
        removals => (widest >> REMOVALS_OFTEN.saturating_sub(removals)).div_ceil(unit.bytes()),
    };
    [units.start - units.start % width..units.start, units.end..units.end.next_multiple_of(width)]
}

impl OpAttempt<'_, '_, '_, '_> {
    /// Removes the checksums in which any of these bytes count. The bytes may change on the device
    /// after [`await_writable`](Self::await_writable), which waits until that is durable.
    pub(in crate::client::fs) fn remove_checksums(
        &mut self,
        ino: Ino,
        inode: &mut Inode,
        bytes: Range<u64>,
    ) -> Result<(), Stop> {
        let bytes = self.without_empty_edges((ino, inode), &bytes)?;
        self.remove_touched(ino, inode, &bytes, Rest::Rewritten)?;
        self.remove_margins(ino, inode)
    }

    /// Before these bytes lose their blocks, removes the checksums of the units that keep others.
    pub(in crate::client::fs) fn remove_edge_checksums(
        &mut self,
        ino: Ino,
        inode: &mut Inode,
        bytes: &Range<u64>,
    ) -> Result<(), Stop> {
        let Some(unit) = inode.checksums.active_unit() else { return Ok(()) };
        let head = 0..bytes.start.next_multiple_of(unit.bytes());
        let tail = match bytes.end < inode.size {
            true => bytes.end - bytes.end % unit.bytes()..u64::MAX,
            false => 0..0,
        };
        let mut edges = [head, tail];
        for edge in &mut edges {
            *edge = self.without_empty_edges((ino, inode), &overlap(bytes, edge.clone()))?;
            if !edge.is_empty() {
                self.require_sound_edges((ino, inode), edge, Rest::Untouched)?;
            }
        }
        edges.iter().try_for_each(|edge| self.remove_touched(ino, inode, edge, Rest::Untouched))?;
        self.remove_margins(ino, inode)
    }

    /// The bytes of a write-back, without those in a corrupt or unreadable unit that it changes in
    /// part. Such a unit may be sound behind a faulty path, so it must stay as it is. But to refuse
    /// the whole write-back would also lose its stores to sound units.
    pub(in crate::client::fs) fn without_bad_edges(
        &mut self,
        (ino, inode): (Ino, &Inode),
        bytes: &Range<u64>,
    ) -> Result<Range<u64>, Stop> {
        mutant!(WritebackFailsWhole => return Ok(bytes.clone()));
        let Some(unit) = inode.checksums.active_unit() else { return Ok(bytes.clone()) };
        let mut units = unit.touched(bytes);

        for (side, number) in [units.start, units.end - 1].into_iter().enumerate() {
            if units.is_empty() {
                break;
            }
            if !self.task.checksums.bad_edges[side] && self.task.is_at_start() {
                let part = overlap(bytes, unit.span(number..number + 1));
                self.task.checksums.bad_edges[side] = self.has_bad_rest((ino, inode), &part)?;
            }
            match (self.task.checksums.bad_edges[side], side) {
                (true, 0) => units.start += 1,
                (true, _) => units.end -= 1,
                (false, _) => {}
            }
        }
        Ok(overlap(bytes, unit.span(units)))
    }

    /// Whether a change of these bytes of one unit would fail, because that unit is bad.
    fn has_bad_rest(&mut self, file: (Ino, &Inode), part: &Range<u64>) -> Result<bool, Stop> {
        let part = self.without_empty_edges(file, part)?;
        if part.is_empty() {
            return Ok(false);
        }
        match self.require_sound_edges(file, &part, Rest::Untouched) {
            Err(Stop::Fail(OpError::Io)) => Ok(true),
            verified => verified.map(|()| false),
        }
    }

    /// Verifies the units of a write from the first block on for which it may get no space. They
    /// would lose their checksums, and keep their data.
    pub(in crate::client::fs) fn verify_if_short_of_space(
        &mut self,
        (ino, inode): (Ino, &Inode),
        bytes: &Range<u64>,
    ) -> Result<(), Stop> {
        mutant!(ShortWriteUnprotects => return Ok(()));
        let is_short = self.cx.volume.blocks_available < AVAILABLE_MIN;
        let (bytes, is_limited) =
            (overlap(bytes, 0..inode.size), is_short || self.fs.accounts.is_enabled());
        if !is_limited || !self.task.is_at_start() || self.task.wiped {
            return Ok(());
        }
        let bytes = self.without_empty_edges((ino, inode), &bytes)?;
        let (mut at, end) = (bytes.start / BLOCK, bytes.end.div_ceil(BLOCK));
        while !bytes.is_empty() && at < end {
            match self.run_at(ino, at, end - at)? {
                (Some(mapping @ Mapping::Data(_)), len)
                    if !is_short || !mapping.is_shared(self.cx.horizon) =>
                {
                    at += len;
                }
                _ => return self.require_sound((ino, inode), &(at * BLOCK..bytes.end)),
            }
        }
        Ok(())
    }

    /// These bytes up to EOF, without those in their first and their last unit if they have no data
    /// there. Empty if they have no checksum at all.
    fn without_empty_edges(
        &mut self,
        (ino, inode): (Ino, &Inode),
        bytes: &Range<u64>,
    ) -> Result<Range<u64>, Stop> {
        let bytes = overlap(bytes, 0..inode.size);
        let has_any = self.has_checksums((ino, inode), &bytes)?;
        let Some(unit) = inode.checksums.unit.filter(|_| has_any) else { return Ok(0..0) };
        let units = unit.touched(&bytes);
        let mut is_spared = |number: u64| {
            let data = self.first_data(ino, overlap(&bytes, unit.span(number..number + 1)));
            data.map(|blkno| u64::from(blkno.is_none()))
        };
        let units = units.start + is_spared(units.start)?..units.end - is_spared(units.end - 1)?;
        Ok(overlap(&bytes, unit.span(units)))
    }

    /// Removes the checksum of each unit that has any of these bytes.
    pub(super) fn remove_touched(
        &mut self,
        ino: Ino,
        inode: &mut Inode,
        bytes: &Range<u64>,
        rest: Rest,
    ) -> Result<(), Stop> {
        let has_any = self.has_checksums((ino, inode), bytes)?;
        let Some(unit) = inode.checksums.unit.filter(|_| has_any) else { return Ok(()) };
        self.require_sound_edges((ino, inode), bytes, rest)?;
        self.note_edge_sums((ino, inode), bytes)?;
        self.announce_removal(ino);

        let deserves_margin = self.deserves_margin((ino, inode), bytes)?;
        let mut units = unit.touched(bytes);
        while !units.is_empty() {
            if self.plan_removal(ino, &mut units)? {
                self.fs.changes.make_pending_in_place(ino);
                // Such a file needs a sync anyway.
                if !inode.sealed && !self.is_pending(ino) {
                    self.note_overwritten(ino)?;
                    if deserves_margin {
                        self.task.checksums.margins = margins(inode, unit, &unit.touched(bytes));
                        self.count_removal(ino, inode);
                    }
                }
            }
            self.note_gap(ino);
            self.apply_invisible(Effect::Frees)?;
        }
        Ok(())
    }

    /// Whether a margin around these bytes is likely to save syncs.
    fn deserves_margin(
        &mut self,
        (ino, inode): (Ino, &Inode),
        bytes: &Range<u64>,
    ) -> Result<bool, Stop> {
        if self.fs.checksums.sync_costs.has_earned_margin(ino) {
            return Ok(true);
        }
        if !inode.checksums.is_often_overwritten() {
            return Ok(false);
        }

        // Only the shared blocks of such a file are redirected, so any other write is about to
        // wait.
        let (mapping, _) = self.run_at(ino, bytes.start / BLOCK, 1)?;
        Ok(!mapping.is_some_and(|mapping| mapping.is_shared(self.cx.horizon)))
    }

    /// Has other mounts drop their copies of a file that loses checksums, even if the task ends
    /// without raising its version.
    pub(super) fn announce_removal(&mut self, ino: Ino) {
        mutant!(RemovalUnannounced => return);
        self.fs.unchanged.begin_write(self.task, ino);
    }

    /// Counts a removal with a margin, which makes the next margin wider.
    fn count_removal(&mut self, ino: Ino, inode: &mut Inode) {
        self.fs.checksums.sync_costs.on_margin(ino);
        let state = inode.checksums;
        if !state.is_often_overwritten() {
            let new = ChecksumState { removals: state.removals + 1, ..state };
            self.put_checksum_state(ino, inode, new);
        }
    }

    /// Records that a file becomes pending because it loses a checksum.
    fn note_overwritten(&mut self, ino: Ino) -> Result<(), Stop> {
        let [first, last] = [0, u64::MAX].map(|bound| Key::backref(ino, Ino(bound), bound));
        let name = match self.next(first, last, &mut value_buf())? {
            Some(item) => Some((Ino(item.key.key().second), Dirent::parse(item.value)?.hash)),
            None => None,
        };
        let (file, now) = (Overwritten { ino, name }, self.cx.now);
        if self.fs.checksums.overwritten(now).all(|known| *known != file) {
            self.fs.checksums.overwritten.write((file, now));
        }
        Ok(())
    }

    /// Removes the checksums of the sound units in the task's margins.
    pub(super) fn remove_margins(&mut self, ino: Ino, inode: &Inode) -> Result<(), Stop> {
        let Some(unit) = inode.checksums.active_unit() else { return Ok(()) };
        while let Some(side) = self.task.checksums.margins.iter().position(|it| !it.is_empty()) {
            let rest = self.task.checksums.margins[side].clone();
            self.task.checksums.margins[side].start =
                self.remove_sound((ino, inode), unit, &rest)?;
        }
        Ok(())
    }

    /// Does that for the first piece of these units. Returns the unit at which to go on.
    fn remove_sound(
        &mut self,
        (ino, inode): (Ino, &Inode),
        unit: Unit,
        units: &Range<u64>,
    ) -> Result<u64, Stop> {
        let Some(piece) = self.next_piece((ino, inode), unit, units)? else { return Ok(units.end) };
        let (units, place) = (unit.touched(&piece.bytes), (ino, piece.bytes.start / PIECE_BYTES));
        if self.fs.checksums.unreadable.contains(&place) {
            return Ok(units.end);
        }
        let corrupt = match self.verify_piece((ino, inode), &piece) {
            Err(Stop::Fail(OpError::Io)) => {
                self.fs.checksums.unreadable.write(place);
                return Ok(units.end);
            }
            verified => verified?,
        };
        self.fs.changes.clear();
        if self.put_checksums(ino, &units, false, |number, stored| {
            mutant!(CorruptUnitUnprotected => return None);
            let (byte, bit) = piece.bit(number);
            stored.filter(|_| corrupt[byte] & bit != 0)
        })? {
            self.fs.changes.make_pending_in_place(ino);
        }
        self.apply_invisible(Effect::Frees).map(|()| units.end)
    }
}
