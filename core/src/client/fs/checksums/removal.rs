//! The removal of checksums before their data changes, on a volume without
//! [marks](crate::client::fs::marks), and on any volume at the edges of a release. It costs a sync.
//! The task has the file's exclusive claim and its write lock.
//!
//! # Invariants
//!
//! * A change of a part of a corrupt or unreadable unit fails, before any checksum is removed.
//!   So does a write that would replace one, if a lack of space may end it before that.
//! * A removal counts as an [unversioned write](crate::client::fs::unchanged) until the change has
//!   raised the file's version. So no other mount keeps an unverified copy of those units.

use super::items::overlap;
use crate::client::fs::data::BLOCK;
use crate::client::fs::disks::AVAILABLE_MIN;
use crate::client::fs::pools::admission::Effect;
use crate::client::fs::{OpAttempt, Stop};
use crate::client::op::OpError;
use crate::format::Ino;
use crate::format::item::{Inode, Mapping};
use crate::mutant;
use core::ops::Range;

impl OpAttempt<'_, '_, '_, '_> {
    /// Removes the checksums in which any of these bytes count. The bytes may change on the device
    /// after [`await_writable`](Self::await_writable), which waits until that is durable.
    pub(in crate::client::fs) fn remove_checksums(
        &mut self,
        ino: Ino,
        inode: &Inode,
        bytes: Range<u64>,
    ) -> Result<(), Stop> {
        let bytes = self.without_empty_edges((ino, inode), &bytes)?;
        self.remove_touched(ino, inode, &bytes)
    }

    /// Before these bytes lose their blocks, removes the checksums of the units that keep others.
    pub(in crate::client::fs) fn remove_edge_checksums(
        &mut self,
        ino: Ino,
        inode: &Inode,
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
                self.require_sound_edges((ino, inode), edge)?;
            }
        }
        edges.iter().try_for_each(|edge| self.remove_touched(ino, inode, edge))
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
        match self.require_sound_edges(file, &part) {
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
    fn remove_touched(&mut self, ino: Ino, inode: &Inode, bytes: &Range<u64>) -> Result<(), Stop> {
        let has_any = self.has_checksums((ino, inode), bytes)?;
        let Some(unit) = inode.checksums.unit.filter(|_| has_any) else { return Ok(()) };
        self.require_sound_edges((ino, inode), bytes)?;
        self.note_edge_sums((ino, inode), bytes)?;
        self.announce_removal(ino);

        let mut units = unit.touched(bytes);
        while !units.is_empty() {
            if self.plan_removal(ino, &mut units)? {
                self.fs.changes.make_pending(ino);
            }
            self.note_gap(ino);
            self.apply_invisible(Effect::Frees)?;
        }
        Ok(())
    }

    /// Has other mounts drop their copies of a file that loses checksums, even if the task ends
    /// without raising its version.
    pub(super) fn announce_removal(&mut self, ino: Ino) {
        mutant!(RemovalUnannounced => return);
        self.fs.unchanged.begin_write(self.task, ino);
    }
}
