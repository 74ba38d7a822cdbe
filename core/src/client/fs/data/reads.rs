//! Reads of file data.

use super::{BLOCK, IoRanges};
use crate::client::fs::{Context, Fs, OpAttempt, Stop, Task, TransferState, Wait};
use crate::client::op::archive::WaitKind;
use crate::client::op::{
    Direction, Handle, IO_BYTES_MAX, IO_RANGES_MAX, IoRange, OpError, Place, Reply, Request,
};
use crate::format::checksums::Unit;
use crate::format::extent::Extent;
use crate::format::item::{FileExtent, Inode, Mapping, Written};
use crate::format::key::FileBlock;
use crate::format::{BlockNo, Ino};
use crate::lock::Mode;
use crate::lock::client::Class;
use crate::mutant;
use core::ops::Range;

/// Most cache misses that are filled in one call of [`Fs::map_ahead`]. Each gives a block of items.
const FILLS_AHEAD: u32 = 32;

/// The device block of file block `block`, in an extent that starts at device block `at`.
fn block_at(extent: &FileExtent, at: BlockNo, block: FileBlock) -> BlockNo {
    BlockNo(at.0 + (block.0 - extent.first().0))
}

/// Appends a range to a transfer, merging adjacent holes. Returns false if the list is full.
fn add(ranges: &mut IoRanges, at: u64, end: u64, place: Place) -> bool {
    let len = (end - at) as u32;
    if let (Some(last), Place::Hole) = (ranges.last_mut(), place)
        && matches!(last.place, Place::Hole)
    {
        last.len += len;
        return true;
    }
    ranges.push(IoRange { at, len, place }).is_ok()
}

impl<'m> Fs<'m> {
    /// See [`Mount::map_ahead`](crate::client::node::Mount::map_ahead). The task is not changed.
    pub(in crate::client) fn map_ahead(
        &mut self,
        cx: &mut Context<'_, 'm>,
        (task, request): (&mut Task, &Request<&mut [u8]>),
        blocks: Range<u64>,
        on_extent: &mut dyn FnMut(Extent),
    ) -> u64 {
        let is_locked = |ino: &Ino| task.held.contains(&cx.locks.lock_of(*ino));
        let Some(ino) = request.op.subject().filter(is_locked) else { return blocks.start };
        let (caller, now, fills) = (&request.caller, request.now, FILLS_AHEAD);
        let mut attempt = OpAttempt { fs: self, cx, task, caller, now, buffer: None, fills };
        let (mut from, end) = (blocks.start, blocks.end.min(u64::MAX / BLOCK));
        // The read that needs a missing item waits for it, and reports its error.
        while from < end
            && let Ok((place, to)) = attempt.map_range(ino, from * BLOCK, end * BLOCK, true)
        {
            if let Place::Blocks(first) = place {
                on_extent(Extent::new(first, to / BLOCK - from));
            }
            from = to / BLOCK;
        }
        from
    }
}

impl OpAttempt<'_, '_, '_, '_> {
    pub(in crate::client::fs) fn read(
        &mut self,
        ino: Ino,
        handle: Handle,
        at: u64,
        len: u32,
    ) -> Result<Reply, Stop> {
        self.check_handle(ino, handle)?;
        if len > IO_BYTES_MAX {
            return Err(OpError::Invalid.into());
        }
        self.claim_to_read(ino, at, len)?;
        self.lock_inodes(&[(ino, Mode::Read)])?;
        let inode = self.file(ino)?;
        self.task.file_state = Some((&inode).into());
        match self.task.transfer_state {
            TransferState::Idle => {}
            TransferState::InFlight(_) => return Err(Wait::Busy(ino).into()),
            TransferState::Succeeded(bytes) => {
                if self.verify_read(ino, &inode)? {
                    self.task.progress += bytes;
                }
            }
            TransferState::Failed(bytes) => {
                let from = at + u64::from(self.task.progress);
                self.note_failed_read(ino, from..from + u64::from(bytes))?;
                return Err(OpError::Io.into());
            }
        }
        self.task.transfer_state = TransferState::Idle;
        let end = at.saturating_add(len.into()).min(inode.size);
        let from = at.saturating_add(self.task.progress.into());
        mutant!(OfflineReadShort if from > at && inode.is_offline() => let end = from);
        if from >= end {
            return Ok(Reply::Count(self.task.progress));
        }
        let end = match inode.is_offline().then(|| self.readable_end(ino, from..end)) {
            // No agent can stage into a snapshot.
            Some(Err(Stop::Fail(OpError::Offline(_)))) if self.snapshot_view(ino)?.is_some() => {
                return Err(OpError::NoData.into());
            }
            readable => readable.unwrap_or(Ok(end))?,
        };
        self.refuse_withheld(ino, from..end)?;
        let is_first = !self.task.has_begun_read;
        mutant!(UnstableRead => let is_first = false);
        if is_first {
            // It can wait for no other task once it has a buffer.
            self.await_stable(ino, &(from..at.saturating_add(len.into()).min(inode.size)))?;
        }

        let unit = self.unit_to_verify((ino, &inode), &(at..end))?;
        let widen = |unit: Option<Unit>, bytes: Range<u64>| {
            unit.map_or(bytes.clone(), |unit| unit.span(unit.touched(&bytes)))
        };
        let whole = widen(unit, at..end);
        let size = inode.size;
        mutant!(TailBytesSummed => let size = size.next_multiple_of(BLOCK));
        let unit = unit.map(|unit| self.unit_to_read(ino, unit, &(from..end))).transpose()?;
        let widened = widen(unit, from..end);
        let bytes = widened.start..widened.end.min(size);
        let (ranges, to) = self.map_read((ino, &inode), &bytes, unit)?;
        // A write past the end of the file zeroes the tail of its last block.
        if to.min(end) - at == u64::from(len)
            && whole.end.next_multiple_of(BLOCK) <= inode.size
            && !self.fs.last_transfers.contains(self.cx.op)
        {
            mutant!(ReadListedNarrow => let whole = at..end);
            let listed = (whole.start, (whole.end - whole.start) as u32);
            self.fs.last_transfers.add(self.cx.op, ino, Direction::Read, listed);
        }
        let stop = self.start_transfer((ino, &inode), Direction::Read, ranges, to.min(end) - from);
        if let Some(unit) = unit {
            self.request_sums(unit, bytes.start..to);
            self.drop_copies_if_reread();
        }
        Err(stop)
    }

    /// Maps as many of these bytes as fit in one transfer, and returns their end too. With a unit,
    /// the bytes begin at its boundary, and the transfer divides none.
    pub(in crate::client::fs) fn map_read(
        &mut self,
        (ino, inode): (Ino, &Inode),
        bytes: &Range<u64>,
        unit: Option<Unit>,
    ) -> Result<(IoRanges, u64), Stop> {
        const { assert!(Unit::Large.blocks() <= IO_RANGES_MAX as u64) };
        let (mut ranges, mut from) = (IoRanges::new(), bytes.start);
        while from < bytes.end {
            let (place, to) = self.map_range(ino, from, bytes.end, inode.is_offline())?;
            if !add(&mut ranges, from, to, place) {
                from -= from % unit.map_or(BLOCK, Unit::bytes);
                ranges.retain(|range| range.at < from);
                ranges.iter_mut().for_each(|it| it.len = it.len.min((from - it.at) as u32));
                break;
            }
            from = to;
        }
        Ok((ranges, from))
    }

    pub(in crate::client::fs) fn read_pages(
        &mut self,
        ino: Ino,
        handle: Handle,
        at: u64,
        len: u32,
        stores: bool,
    ) -> Result<Reply, Stop> {
        self.check_handle(ino, handle)?;
        mutant!(StoresUnderRead => let stores = false);
        self.claim_to_read(ino, at, len)?;
        let locked = match stores {
            true => self.lock_as(Class::Pages, ino, Mode::Write),
            false => self.lock_for_clean_pages(ino),
        };
        mutant!(PagesWaitInFile => locked?);
        if locked.is_err() && self.task.claim.take().is_some() {
            // The lock may be waiting for writeback of other pages of this file, so drop the claim.
            self.fs.table.unclaim(ino, false);
        }
        locked?;
        if stores {
            self.await_fence(ino)?;
            let inode = self.file(ino)?;
            let online = self.require_online(ino, &inode, WaitKind::Write);
            mutant!(StoresWhileOffline => let online = Ok(()));
            online?;
        }
        self.fs.retained.note_pages(ino);
        let is_first = self.task.transfer_state == TransferState::Idle;
        match self.read(ino, handle, at, len)? {
            Reply::Count(0) if is_first => {
                let hole = IoRanges::from_iter([IoRange { at, len: 1, place: Place::Hole }]);
                let inode = Inode { size: at, ..self.file(ino)? };
                Err(self.start_transfer((ino, &inode), Direction::Read, hole, 0))
            }
            reply => {
                self.note_pages_read(ino);
                Ok(reply)
            }
        }
    }

    /// The mapping of the byte at `from`, and the offset at which that mapping ends. Offline
    /// blocks count as a hole if they are expected.
    pub(super) fn map_range(
        &mut self,
        ino: Ino,
        from: u64,
        end: u64,
        expects_offline: bool,
    ) -> Result<(Place, u64), Stop> {
        let block = FileBlock(from / BLOCK);
        let Some(extent) = self.extent(ino, block)? else { return Ok((Place::Hole, end)) };
        if extent.first() > block {
            return Ok((Place::Hole, end.min(extent.first().0 * BLOCK)));
        }
        let to = end.min((extent.last.0 + 1) * BLOCK);
        match extent.mapping {
            Mapping::Data(Written { at, .. }) => {
                Ok((Place::Blocks(block_at(&extent, at, block)), to))
            }
            Mapping::Reserved(at, _) => {
                mutant!(UnwrittenBlockSummed => {
                    return Ok((Place::Blocks(block_at(&extent, at, block)), to));
                });
                Ok((Place::Hole, to))
            }
            Mapping::Offline | Mapping::OfflineReserved(_) if expects_offline => {
                Ok((Place::Hole, to))
            }
            // The inode counts no offline blocks.
            Mapping::Offline | Mapping::OfflineReserved(_) => Err(OpError::Io.into()),
        }
    }
}
