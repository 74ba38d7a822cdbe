//! The checksums of a file whose data changes. The task has its exclusive claim and its write lock.

use super::items::{ALL_UNITS, overlap};
use super::{GapState, Overwritten};
use crate::client::fs::data::BLOCK;
use crate::client::fs::map::Patch;
use crate::client::fs::pools::admission::Effect;
use crate::client::fs::read::value_buf;
use crate::client::fs::{OpAttempt, Stop};
use crate::client::op::OpError;
use crate::format::Ino;
use crate::format::checksums::{ChecksumState, REMOVALS_MAX};
use crate::format::item::{Dirent, Inode, Mapping};
use crate::format::key::{FileBlock, Key};
use crate::mutant;
use core::ops::Range;

impl OpAttempt<'_, '_, '_, '_> {
    /// Prepares a write of these bytes. A virtual disk loses all its checksums, because its guest
    /// can change a buffer during the transfer.
    pub(in crate::client::fs) fn prepare_checksums(
        &mut self,
        ino: Ino,
        inode: &mut Inode,
        bytes: Range<u64>,
        is_disk: bool,
    ) -> Result<(), Stop> {
        let state = inode.checksums;
        if is_disk && state.is_on {
            return self.change_checksum_state(ino, inode, ChecksumState { is_on: false, ..state });
        }
        if inode.online_blocks == 0 && !is_disk && state.unit.is_some() && !state.is_excluded {
            self.fs.table.update_gaps(ino, |_| {
                if state.is_on { GapState::Watched } else { GapState::Found }
            });
        }
        mutant!(AppendRemovesChecksum => let bytes = bytes.start - bytes.start % BLOCK..bytes.end);
        self.remove_checksums(ino, inode, bytes)?;
        mutant!(OverwriteBeforeRemoval => self.fs.pending.forget(ino));
        mutant!(RemovalAwaitedOnce => {
            let awaited = self.await_writable(ino, inode);
            self.fs.pending.forget(ino);
            return awaited;
        });
        Ok(())
    }

    /// Removes the checksums in which any of these bytes count. The bytes may change on the device
    /// after [`await_writable`](Self::await_writable), which waits until that is durable.
    pub(in crate::client::fs) fn remove_checksums(
        &mut self,
        ino: Ino,
        inode: &mut Inode,
        bytes: Range<u64>,
    ) -> Result<(), Stop> {
        let bytes = overlap(&bytes, 0..inode.size);
        let Some(unit) = inode.checksums.active_unit().filter(|_| !bytes.is_empty()) else {
            return Ok(());
        };
        let units = unit.touched(&bytes);
        let mut is_spared = |number: u64| {
            let data = self.first_data(ino, overlap(&bytes, unit.span(number..number + 1)));
            data.map(|blkno| u64::from(blkno.is_none()))
        };
        let mut units =
            units.start + is_spared(units.start)?..units.end - is_spared(units.end - 1)?;
        while !units.is_empty() && inode.checksums.is_on {
            if self.plan_removal(ino, &mut units)? {
                self.count_removal(ino, inode)?;
            }
            if !self.fs.changes.is_empty() {
                self.note_gap(ino);
            }
            self.apply_invisible(Effect::Frees)?;
        }
        Ok(())
    }

    /// Makes the file pending when the current change is applied. Counts the sync that this costs,
    /// and turns the checksums of the file off after too many.
    fn count_removal(&mut self, ino: Ino, inode: &mut Inode) -> Result<(), Stop> {
        self.fs.changes.make_pending(ino);
        // A write to such a file waits for a sync anyway.
        if inode.sealed || self.is_pending(ino) {
            return Ok(());
        }
        let removals = inode.checksums.removals + 1;
        let new = ChecksumState { removals, is_on: removals < REMOVALS_MAX, ..inode.checksums };
        self.put_checksum_state(ino, inode, new);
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

    /// Before these bytes lose their blocks, removes the checksums of the units that keep others.
    pub(in crate::client::fs) fn remove_edge_checksums(
        &mut self,
        ino: Ino,
        inode: &mut Inode,
        bytes: &Range<u64>,
    ) -> Result<(), Stop> {
        let Some(unit) = inode.checksums.active_unit() else { return Ok(()) };
        let head = overlap(bytes, 0..bytes.start.next_multiple_of(unit.bytes()));
        self.remove_checksums(ino, inode, head)?;
        if bytes.end >= inode.size {
            return Ok(());
        }
        self.remove_checksums(
            ino,
            inode,
            overlap(bytes, bytes.end - bytes.end % unit.bytes()..u64::MAX),
        )
    }

    /// Removes the checksums of the whole units among these bytes, which no longer have data.
    pub(in crate::client::fs) fn discard_checksums(
        &mut self,
        ino: Ino,
        inode: &Inode,
        bytes: &Range<u64>,
    ) -> Result<(), Stop> {
        let Some(unit) = inode.checksums.unit else { return Ok(()) };
        let end = if bytes.end < inode.size { bytes.end / unit.bytes() } else { ALL_UNITS.end };
        self.discard_units(ino, bytes.start.div_ceil(unit.bytes())..end)
    }

    /// Removes all checksums of a file that is being deleted, and has no blocks any more.
    pub(in crate::client::fs) fn delete_checksums(
        &mut self,
        ino: Ino,
        inode: &Inode,
    ) -> Result<(), Stop> {
        self.fs.checksums.gaps.remove(ino);
        self.discard_checksums(ino, inode, &(0..u64::MAX))
    }

    /// Whether the file may have checksums of units past this size.
    pub(in crate::client::fs) fn has_checksums_past(
        &mut self,
        ino: Ino,
        inode: &Inode,
        size: u64,
    ) -> Result<bool, Stop> {
        let Some(unit) = inode.checksums.unit else { return Ok(false) };
        Ok(self.next_checksums(ino, &(size.div_ceil(unit.bytes())..ALL_UNITS.end))?.is_some())
    }

    /// Adds the edits for the bytes that a transfer has written. `old` and the extents are still
    /// those from before it.
    pub(in crate::client::fs) fn put_written_checksums(
        &mut self,
        (ino, old): (Ino, &Inode),
        bytes: &Range<u64>,
        patch: &Patch,
    ) -> Result<(), Stop> {
        let is_initializing = patch.online > 0 || bytes.end > old.size;
        let Some(unit) = old.checksums.active_unit().filter(|_| is_initializing) else {
            return Ok(());
        };
        let (first, sums) = (FileBlock(bytes.start / BLOCK), self.task.checksums().sums.clone());
        if first.0 + sums.len() as u64 != bytes.end.div_ceil(BLOCK) {
            return Err(OpError::Io.into());
        }
        let units = unit.touched(bytes);
        let (whole, last) = (unit.span(units.clone()), units.end - 1);
        let has_head = self.first_data(ino, whole.start..first.0 * BLOCK)?.is_some();
        let tail = bytes.end.next_multiple_of(BLOCK)..whole.end.min(old.size);
        let has_tail = self.first_data(ino, tail)?.is_some();
        let had_data = |number: u64| {
            let mut written = patch.old.iter().filter(|it| matches!(it.mapping, Mapping::Data(_)));
            number == units.start && has_head
                || number == last && has_tail
                || written.any(|it| {
                    (it.first().0 / unit.blocks()..=it.last.0 / unit.blocks()).contains(&number)
                })
        };
        // The write of such a block's other bytes would have to remove the checksum again.
        let is_partial = |number: u64| {
            number == units.start
                && !bytes.start.is_multiple_of(BLOCK)
                && first.0 * BLOCK < old.size
                || number == last && !bytes.end.is_multiple_of(BLOCK) && bytes.end < old.size
        };
        let may_grow = self.has_room_for_checksums();
        let mut has_gap = !may_grow;
        let needs_sync = self.put_checksums(ino, &units, may_grow, |number, stored| {
            let before = if had_data(number) { stored } else { (!is_partial(number)).then_some(0) };
            mutant!(AppendKeepsChecksum if had_data(number) => return stored);
            has_gap |= before.is_none();
            before.map(|before| before ^ unit.combine(number, first, &sums))
        })?;
        if needs_sync {
            self.fs.changes.make_pending(ino);
        }
        if has_gap {
            self.note_gap(ino);
        }
        Ok(())
    }
}
