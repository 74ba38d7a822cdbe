//! File data operations: block mapping, writes and size changes.
//!
//! A write takes up to [`IO_RANGES_MAX`] ranges at a time through these states:
//!
//! ```text
//!   hole --allocate--> reserved --Step::Transfer--> (on the device) --written--> data
//! ```
//!
//! The inode changes only in the last step, which updates size, times, block counts and extents
//! atomically. Existing data is overwritten in place, unless it is [shared](super::redirects).
//!
//! # The order of preparations
//!
//! A write, a resize, a fallocate, a move and a clone take these steps before they change bytes of
//! a file on the device. Each leaves out those that it does not need.
//!
//! 1. Claim and lock the file, wait until it is not retained, and finish its truncation.
//! 2. Refuse what cannot succeed, while nothing has changed: for the file's flags, its offline
//!    data, its quotas, or the space to redirect a shared block.
//! 3. Verify the other bytes of their units, note the sums of the blocks that change in part, and
//!    remove the checksums in which the bytes count. That can make the file *pending*.
//! 4. Pass the barrier, [`await_writable`](OpAttempt::await_writable), which clears a seal and
//!    waits until the file is not pending. A redirected overwrite does not wait for step 3.
//! 5. Zero the bytes past EOF that become part of the file, and transfer the data.
//!
//! Step 3 may follow the barrier only if the operation writes none of those bytes, as in a
//! truncation. [`start_transfer`](OpAttempt::start_transfer) asserts that no write goes to the
//! blocks of a pending file.

use super::access::{may_add, may_alter};
use super::map::{Change, PATCH_MAX, Patch};
use super::pools::DataUse;
use super::pools::admission::Effect;
use super::{OpAttempt, Stop, TransferState, Wait, ZeroStage};
use crate::client::op::archive::WaitKind;
use crate::client::op::{
    Direction, Handle, IO_BYTES_MAX, IO_RANGES_MAX, IoRange, OpError, Place, Reply, SetAttr,
    SyncScope, Transfer, WriteAt,
};
use crate::format::checksums::Unit;
use crate::format::extent::Extent;
use crate::format::item::{FILE_BYTES_MAX, FileExtent, Inode};
use crate::format::key::{FileBlock, Key};
use crate::format::{BLOCK_BYTES, Ino};
use crate::lock::Mode;
use crate::mutant;
use core::ops::Range;
use heapless::Vec;
use zerocopy::IntoBytes;

mod reads;

pub(super) const BLOCK: u64 = BLOCK_BYTES as u64;

/// Maximum blocks per allocation, including speculative preallocation: 8 MiB.
const ALLOCATE_MAX: u64 = 2048;

pub(super) type IoRanges = Vec<IoRange, IO_RANGES_MAX, u8>;

/// A write whose place in its file is known.
struct Write {
    ino: Ino,
    handle: Handle,
    bytes: Range<u64>,
    /// What the blocks of its redirects are for.
    usage: DataUse,
    /// It comes from the guest of a virtual disk.
    is_disk: bool,
    /// It may report fewer bytes in place of an error. The kernel ignores that for write-back.
    may_be_short: bool,
    clear_setid: bool,
}

impl OpAttempt<'_, '_, '_, '_> {
    pub(super) fn start_transfer(
        &mut self,
        (ino, inode): (Ino, &Inode),
        direction: Direction,
        ranges: IoRanges,
        bytes: u64,
    ) -> Stop {
        assert!(
            direction == Direction::Read
                || self.fs.redirects.contains(self.cx.op)
                || !self.is_pending(ino)
                || mutant::is_any_active(),
            "no task writes to a pending file"
        );
        let file_bytes = inode.size;
        let extends = direction == Direction::Write && ranges[0].at + bytes > file_bytes;
        mutant!(AppendTakenForOverwrite => let extends = false);
        self.task.transfer_state = TransferState::InFlight(bytes as u32);
        self.task.has_begun_read |= direction == Direction::Read;
        let epochs = self.transfer_epochs((ino, inode), direction.reads());
        let copy = self.fs.redirects.copy(self.cx.op);
        let mut transfer =
            Transfer { epochs, extends, copy, ..Transfer::new(ino, file_bytes, direction, ranges) };

        if !direction.reads() {
            self.fs.unchanged.begin_write(self.task, ino);
            self.add_old_sums(&mut transfer);
        }
        self.task.transfer = Some(transfer);
        Stop::Transfer
    }

    /// Writes as much as possible. `task.progress` counts the bytes written.
    pub(super) fn write(
        &mut self,
        ino: Ino,
        handle: Handle,
        at: WriteAt,
        len: u32,
        clear_setid: bool,
    ) -> Result<(), Stop> {
        self.check_handle(ino, handle)?;
        if len > IO_BYTES_MAX {
            return Err(OpError::Invalid.into());
        }
        let mut inode = self.lock_for_write(ino, at, len)?;
        let bytes = self.bytes_to_write(&inode, at, len)?;
        let mut write = Write {
            ino,
            handle,
            usage: if bytes.start < inode.size { DataUse::Overwrite } else { DataUse::Growth },
            bytes,
            is_disk: matches!(at, WriteAt::Disk(_)),
            may_be_short: !matches!(at, WriteAt::Mapped(_)),
            clear_setid,
        };
        self.require_online(ino, &inode, WaitKind::Write)?;
        if write.may_be_short {
            self.prepare_write(&write, &mut inode)?;
            return self.transfer_write(&write, &inode);
        }

        // A write-back reports the stores that it cannot write, after it has written the others.
        let stored = write.bytes.clone();
        if !stored.is_empty() {
            write.bytes = self.without_bad_edges((ino, &inode), &stored)?;
        }
        if !write.bytes.is_empty() {
            self.prepare_write(&write, &mut inode)?;
            self.transfer_write(&write, &inode)?;
        }
        if write.bytes == stored { Ok(()) } else { Err(OpError::Io.into()) }
    }

    /// Claims and locks a file for a write, and returns its inode.
    fn lock_for_write(&mut self, ino: Ino, at: WriteAt, len: u32) -> Result<Inode, Stop> {
        match at {
            WriteAt::Offset(at) => {
                self.claim_past(ino, true, self.fs.last_transfers.count_disjoint(ino, at, len))?;
            }
            WriteAt::End | WriteAt::Mapped(_) => self.claim(ino, true)?,
            WriteAt::Disk(at) => self.claim_disk(ino, at, len)?,
        }
        self.lock_inodes(&[(ino, Mode::Write)])?;
        // A dirty page was read under this grant, while the file was not retained.
        if !matches!(at, WriteAt::Mapped(_))
            || !self.cx.locks.may_have_dirty_pages(&self.cx.locks.lock_of(ino))
        {
            self.await_fence(ino)?;
        }
        match at {
            // A revoke waits for write-back.
            WriteAt::Mapped(_) => self.finish_truncation(ino)?,
            _ => self.finish_earlier_truncation(ino)?,
        }
        let inode = self.file(ino)?;
        self.task.file_state = Some((&inode).into());
        Ok(inode)
    }

    /// The bytes that a write covers, if the file permits it. Write-back ends at EOF.
    fn bytes_to_write(&mut self, inode: &Inode, at: WriteAt, len: u32) -> Result<Range<u64>, Stop> {
        if at == WriteAt::End {
            may_add(inode)?;
        } else {
            may_alter(inode)?;
        }
        let (wanted, end_max) = match at {
            WriteAt::Offset(at) => (at, u64::MAX),
            WriteAt::End => (inode.size, u64::MAX),
            WriteAt::Disk(at) if at.saturating_add(len.into()) > inode.size => {
                return Err(OpError::Invalid.into());
            }
            WriteAt::Mapped(at) | WriteAt::Disk(at) => (at, inode.size),
        };
        // The offset of an append is chosen once.
        let at = *self.task.at.get_or_insert(wanted);
        let end = at.checked_add(len.into()).filter(|end| *end <= FILE_BYTES_MAX);
        Ok(at..end.ok_or(OpError::FileTooBig)?.min(end_max))
    }

    /// Does all that precedes the transfers of a write. Each attempt repeats it.
    fn prepare_write(&mut self, write: &Write, inode: &mut Inode) -> Result<(), Stop> {
        let Write { ino, bytes: Range { start, end }, is_disk, .. } = *write;
        self.recheck_write((ino, inode), start, end)?;
        if start == end {
            // An empty write does not extend the file.
            self.fs.table.note_written(ino);
            return Ok(());
        }
        self.declare(ino)?;
        if inode.next_xattr_id > 0 {
            self.drop_capabilities(ino)?;
            *inode = self.file(ino)?;
        }
        // The bytes that it has already written keep their checksums.
        let rest = start + u64::from(self.task.progress)..end;
        self.await_redirect_space((ino, inode), &rest, write.usage)?;
        self.verify_if_short_of_space((ino, inode), &rest)?;
        self.prepare_checksums(ino, inode, rest, is_disk)?;
        if inode.sealed || end > inode.size {
            self.await_writable(ino, inode)?;
        }
        self.free_skipped(ino, inode.size, start)?;
        self.fs.table.note_written(ino);
        self.clear_tail(ino, inode.size, start)
    }

    /// Records the transfer of a write that has ended, if any, and requests the next.
    fn transfer_write(&mut self, write: &Write, inode: &Inode) -> Result<(), Stop> {
        let Write { ino, bytes: Range { start, end }, .. } = *write;
        loop {
            let from = start + u64::from(self.task.progress);
            let can_end_short = write.may_be_short && from > start;
            mutant!(SwapBeforeData if self.fs.redirects.copy(self.cx.op).is_some() => {
                if let TransferState::Failed(bytes) = self.task.transfer_state {
                    self.task.transfer_state = TransferState::Succeeded(bytes);
                }
            });
            match self.task.transfer_state {
                TransferState::Idle if from >= end => return Ok(()),
                TransferState::Idle => {
                    // The last transfer may have cost the file a checksum.
                    self.await_redirectable(ino)?;
                    self.note_old_sum((ino, inode), from)?;
                    return match self.allocate(write, from) {
                        Ok((ranges, to)) => Err(self.start_write(write, inode, ranges, from..to)),
                        Err(Stop::Fail(_)) if can_end_short => Ok(()),
                        Err(stop) => Err(stop),
                    };
                }
                TransferState::InFlight(_) => return Err(Wait::Busy(ino).into()),
                TransferState::Succeeded(bytes) => {
                    match self.finish_write(ino, from, from + u64::from(bytes), write.clear_setid) {
                        Err(Stop::Fail(OpError::NoSpace)) if can_end_short => return Ok(()),
                        result => result?,
                    }
                    self.task.progress += bytes;
                }
                TransferState::Failed(bytes) => {
                    self.note_failed_write(ino, from..from + u64::from(bytes))?;
                    self.fs.redirects.cancel(self.cx.op, self.cx.blocks);
                    return if can_end_short { Ok(()) } else { Err(OpError::Io.into()) };
                }
            }
            self.task.transfer_state = TransferState::Idle;
        }
    }

    /// Requests the transfer of this part of a write.
    fn start_write(
        &mut self,
        write: &Write,
        inode: &Inode,
        ranges: IoRanges,
        part: Range<u64>,
    ) -> Stop {
        let Write { ino, bytes: Range { start, end }, .. } = *write;
        if write.is_disk && part.end == end {
            self.share_claim(ino, inode.size, (start, (end - start) as u32));
        }
        let len = part.end - part.start;
        let stop = self.start_transfer((ino, inode), Direction::Write, ranges, len);
        if let Some(unit) = inode.checksums.active_unit()
            && !write.is_disk
            && self.task.transfer.as_ref().is_some_and(Transfer::is_initializing)
        {
            self.request_sums(unit, part);
        }
        stop
    }

    /// Replies with the byte count. A synchronous write first releases the file and waits for
    /// durability.
    pub(super) fn write_reply(
        &mut self,
        ino: Ino,
        handle: Handle,
        sync: Option<SyncScope>,
    ) -> Result<Reply, Stop> {
        if let Some(scope) = sync
            && self.task.progress > 0
        {
            self.fs.release_locks(self.cx, self.task);
            self.fsync(ino, handle, scope == SyncScope::Data)?;
        }
        Ok(Reply::Count(self.task.progress))
    }

    /// Maps as much of a write, from this offset on, as fits in one transfer. Holes get blocks.
    fn allocate(&mut self, write: &Write, from: u64) -> Result<(IoRanges, u64), Stop> {
        let Write { ino, handle, bytes: Range { end, .. }, is_disk, .. } = *write;
        let admitted = self.admit_write(ino, from, end)?;
        let end = admitted.unwrap_or(end);
        let mut ranges = IoRanges::new();
        let mut at = from;
        while at < end && !ranges.is_full() {
            let block = FileBlock(at / BLOCK);
            let extent = self.extent(ino, block)?.filter(|extent| extent.first() <= block);
            let Some(extent) = extent else {
                let last = FileBlock((end - 1) / BLOCK);
                let changed = self.task.changed;
                let filled = match is_disk {
                    true => self.fill_disk_hole(ino, (block, last), admitted.is_some()),
                    false => self.fill_hole(ino, block, last, Some(handle)),
                };
                match filled {
                    Ok(()) => {
                        // Reserved blocks are invisible, so the write can still be aborted.
                        self.task.changed = changed;
                        continue;
                    }
                    // Without space the write is short. If space is only pending, it waits instead,
                    // so that no reader sees a partial write meanwhile.
                    Err(Stop::Fail(_)) if !ranges.is_empty() => break,
                    Err(stop) => return Err(stop),
                }
            };
            if extent.mapping.is_shared(self.cx.horizon) && !ranges.is_empty() {
                break;
            }
            let to = end.min((extent.last.0 + 1) * BLOCK);
            let range = self.writable((ino, &extent), at..to, write.usage)?;
            ranges.push(range).expect("it is not full");
            at += u64::from(range.len);
            if self.fs.redirects.contains(self.cx.op) {
                // The file's charge stays the same.
                return Ok((ranges, at));
            }
        }
        if admitted.is_some() {
            self.hold_blocks(ino, &ranges)?;
        }
        Ok((ranges, at))
    }

    /// Reserves blocks for the hole from `first` up to `last`. For a file that grows by appends it
    /// also preallocates as many blocks as this handle has reserved so far. The first allocation of
    /// a handle preallocates only for a [log](super::prealloc), and that outlasts the close.
    pub(super) fn fill_hole(
        &mut self,
        ino: Ino,
        first: FileBlock,
        last: FileBlock,
        writes: Option<Handle>,
    ) -> Result<(), Stop> {
        let inode = self.file(ino)?;
        let next = self.extent(ino, first)?;
        let room = next.map_or(FileBlock::MAX.0 + 1, |extent| extent.first().0) - first.0;
        let wanted = last.0 - first.0 + 1;
        // No speculative preallocation after fallocate(2). With quotas it would also be charged,
        // and inside the file it would stay without ever being charged.
        let is_inside = (last.0 + 1) * BLOCK < inode.size;
        let is_exact = self.fs.accounts.is_enabled() && (inode.unwritten_blocks > 0 || is_inside);
        // The hole may follow blocks that this write has yet to fill.
        let from = self.task.at.map(|at| (at + u64::from(self.task.progress)).div_ceil(BLOCK));
        let is_at_end = first.0 == inode.online_blocks
            || from == Some(inode.online_blocks) && first.0 * BLOCK >= inode.size;
        let grows = is_at_end && !inode.preallocated && !is_exact;
        let reserved = writes.filter(|_| grows).map(|it| self.fs.table.blocks_reserved(it).0);
        let is_reopened = reserved == Some(0) && first.0 > 0;
        let ahead = match reserved {
            Some(_) if is_reopened => self.fs.prealloc.for_log(ino, first.0),
            Some(blocks) => blocks.min(first.0),
            None => 0,
        };
        let ahead = match ahead {
            0 => 0,
            _ => ahead.min(self.fs.prealloc.limit(ino, self.cx.volume.blocks_available)),
        };
        let most = (wanted + ahead).min(ALLOCATE_MAX).min(room);
        // The shared blocks that a zeroing has dropped were charged, so their successors are
        // admitted.
        let most = match writes.is_none().then(|| self.task.fallocate().shared) {
            Some(0) => self.admit_unwritten(&inode, most)?,
            Some(replaced) => most.min(replaced),
            None => most,
        };
        let frees_on_failure = writes.is_none() && self.task.changed;
        let run = self.peek_blocks_for(most, frees_on_failure)?;
        self.reserve_run((ino, &inode), first, run, writes.is_none())?;
        if writes.is_none() {
            let shared = &mut self.task.fallocate().shared;
            *shared = shared.saturating_sub(run.len());
        }
        if run.len() > wanted {
            self.fs.prealloc.insert(ino);
        }
        if is_reopened {
            self.fs.prealloc.note_reopened(ino);
        }
        if let Some(handle) = writes {
            self.fs.table.reserve_blocks(handle, run.len(), run.len() > wanted && !is_reopened);
        }
        Ok(())
    }

    /// Up to `most` free blocks in a row.
    pub(super) fn peek_blocks(&mut self, most: u64) -> Result<Extent, Stop> {
        let frees_on_failure = false;
        self.peek_blocks_for(most, frees_on_failure)
    }

    /// The same for a task that may hold other blocks, which it frees if it fails.
    fn peek_blocks_for(&mut self, most: u64, frees_on_failure: bool) -> Result<Extent, Stop> {
        match self.cx.blocks.peek(most) {
            Some(run) => Ok(run),
            None if self.cx.blocks.want(&mut self.task.needs_since, frees_on_failure) => {
                Err(OpError::NoSpace.into())
            }
            None => Err(Wait::Blocks.into()),
        }
    }

    /// Maps a hole to those blocks. They count as unwritten if `is_counted`, or if others do.
    pub(super) fn reserve_run(
        &mut self,
        (ino, inode): (Ino, &Inode),
        first: FileBlock,
        run: Extent,
        is_counted: bool,
    ) -> Result<(), Stop> {
        let last = FileBlock(first.0 + run.len() - 1);
        let (old, _) = self.extents_near(ino, first, last)?;
        let patch = Patch::plan(&old, first, last, Change::Fill(run.start()), self.cx.horizon);
        self.fs.changes.clear();
        self.put_patch(ino, &patch);
        if is_counted || inode.unwritten_blocks > 0 {
            self.put_unwritten(ino, inode, &patch);
        }
        self.apply()?;
        self.cx.blocks.take(run);
        Ok(())
    }

    /// Updates extents and inode after the data of these bytes has reached the device.
    fn finish_write(
        &mut self,
        ino: Ino,
        from: u64,
        to: u64,
        clear_setid: bool,
    ) -> Result<(), Stop> {
        let inode = self.file(ino)?;
        let mut new = inode;
        if clear_setid {
            self.clear_setid(&mut new)?;
        }
        let patch = match self.redirect_patch(ino)? {
            Some(patch) => patch,
            None => {
                let (first, last) = (FileBlock(from / BLOCK), FileBlock((to - 1) / BLOCK));
                let (old, reached) = self.extents_near(ino, first, last)?;
                assert!(reached >= last, "a transfer has fewer ranges than a patch");
                Patch::plan(&old, first, last, Change::Write, self.cx.horizon)
            }
        };
        new.size = new.size.max(to);
        new.data_version += 1;
        self.touch(&mut new);
        self.apply_write(ino, &inode, new, (&(from..to), &patch))?;
        self.fs.redirects.finish(self.cx.op, self.cx.blocks);
        Ok(())
    }

    /// The extents that overlap or adjoin these blocks, and the last block up to which the list is
    /// complete.
    pub(super) fn extents_near(
        &mut self,
        ino: Ino,
        first: FileBlock,
        last: FileBlock,
    ) -> Result<(Vec<FileExtent, PATCH_MAX>, FileBlock), Stop> {
        let mut extents = Vec::new();
        let mut from = FileBlock(first.0.saturating_sub(1));
        while let Some(extent) = self.extent(ino, from)? {
            if extent.first().0 > last.0.saturating_add(1) {
                break;
            }
            let added = extents.push(extent);
            assert!(added.is_ok(), "the loop ends when the list is full");
            if extents.is_full() {
                return Ok((extents, last.min(extent.last)));
            }
            if extent.last >= FileBlock::MAX {
                break;
            }
            from = FileBlock(extent.last.0 + 1);
        }
        Ok((extents, last))
    }

    /// As [`extents_near`](Self::extents_near). A list that ends early divides no unit, so that a
    /// checksum in force never loses only some of its blocks.
    pub(super) fn extents_by_unit(
        &mut self,
        ino: Ino,
        first: FileBlock,
        last: FileBlock,
    ) -> Result<(Vec<FileExtent, PATCH_MAX>, FileBlock), Stop> {
        const { assert!(Unit::Large.blocks() < PATCH_MAX as u64) };
        let (extents, reached) = self.extents_near(ino, first, last)?;
        let excess = if reached < last { (reached.0 + 1) % Unit::Large.blocks() } else { 0 };
        mutant!(PatchDividesUnit => let excess = 0);
        Ok((extents, FileBlock(reached.0 - excess)))
    }

    pub(super) fn put_patch(&mut self, ino: Ino, patch: &Patch) {
        let changes = &mut self.fs.changes;
        for old in &patch.old {
            if patch.new.iter().all(|new| new.last != old.last) {
                changes.delete(Key::extent(ino, old.last));
            }
        }
        for new in &patch.new {
            let before = patch.old.iter().find(|old| old.last == new.last);
            if before != Some(new) {
                changes.put_extent(ino, new, before.is_some());
            }
        }
    }

    /// The inode's count of unwritten blocks after a patch. Blocks that writes reserve are not
    /// counted while the count is zero, so most files never pay for maintaining it.
    fn unwritten(&self, inode: &Inode, patch: &Patch) -> u32 {
        let most = if self.counts_unwritten(inode) { u32::MAX } else { 0 };
        (i64::from(inode.unwritten_blocks) + patch.unwritten()).clamp(0, most.into()) as u32
    }

    /// Adds an edit that updates only that count. The inode does not move in the change feeds.
    pub(super) fn put_unwritten(&mut self, ino: Ino, old: &Inode, patch: &Patch) {
        let new = Inode { unwritten_blocks: self.unwritten(old, patch), ..*old };
        if new != *old {
            let new = self.charge(Some(old), new);
            self.fs.changes.replace(Key::inode(ino), new.emit().as_bytes());
        }
    }

    /// Applies a patch to the extents and updates the inode.
    pub(super) fn apply_patch(
        &mut self,
        ino: Ino,
        old: &Inode,
        new: Inode,
        patch: &Patch,
    ) -> Result<(), Stop> {
        self.apply_patch_as(ino, old, new, patch, true)
    }

    /// The inode `new` with the block counts after a patch.
    pub(super) fn patched(
        &self,
        old: &Inode,
        mut new: Inode,
        patch: &Patch,
    ) -> Result<Inode, Stop> {
        let online = new.online_blocks.checked_add_signed(patch.online);
        new.online_blocks = online.ok_or(OpError::Io)?;
        let offline = new.offline_blocks.checked_add_signed(patch.offline);
        new.offline_blocks = offline.ok_or(OpError::Io)?;
        new.unwritten_blocks = self.unwritten(old, patch);
        Ok(new)
    }

    /// As [`apply_patch`](Self::apply_patch). The inode moves in the data feed only if `data`.
    pub(super) fn apply_patch_as(
        &mut self,
        ino: Ino,
        old: &Inode,
        new: Inode,
        patch: &Patch,
        data: bool,
    ) -> Result<(), Stop> {
        self.plan_patch(ino, old, new, patch, data)?;
        self.apply_planned(patch)
    }

    /// Begins a change with the edits of a patch.
    pub(super) fn plan_patch(
        &mut self,
        ino: Ino,
        old: &Inode,
        new: Inode,
        patch: &Patch,
        data: bool,
    ) -> Result<(), Stop> {
        let new = self.patched(old, new, patch)?;
        if !self.cx.blocks.has_room(patch.released()) {
            return Err(Wait::Durable.into());
        }
        self.lock_indices(&[(Some(old), data)])?;
        self.fs.changes.clear();
        self.put_patch(ino, patch);
        self.rewrite_inode(ino, old, new, data);
        Ok(())
    }

    /// Applies that change, and frees the blocks of its patch.
    pub(super) fn apply_planned(&mut self, patch: &Patch) -> Result<(), Stop> {
        // A hole that splits an extent frees more than its item takes. A drop may free nothing.
        let splits =
            (patch.new.len() > patch.old.len() || patch.cuts_shared) && patch.freed.is_empty();
        mutant!(RedirectUsesReserve if patch.cuts_shared => let splits = false);
        self.apply_as(Some(if splits { Effect::Converts } else { Effect::Frees }))?;
        self.cx.blocks.release(patch);
        Ok(())
    }

    /// Sets the file's size and the other attributes, then calls
    /// [`finish_truncation`](Self::finish_truncation).
    pub(super) fn resize(&mut self, ino: Ino, size: u64, set: &SetAttr) -> Result<(), Stop> {
        self.claim(ino, true)?;
        self.lock_inodes(&[(ino, Mode::Write)])?;
        self.await_fence(ino)?;
        self.finish_earlier_truncation(ino)?;
        let inode = self.file(ino)?;
        if size != 0 && size != inode.size {
            self.require_online(ino, &inode, WaitKind::Resize)?;
        }
        if size < inode.size {
            self.await_cut_space(ino, size, false)?;
        }
        let is_resized = size != inode.size;
        mutant!(TruncatedBeforeUnseal if size == 0 => let is_resized = false);
        // Offline blocks need the seal until the size is 0.
        if is_resized && !inode.is_offline() {
            self.await_writable(ino, &inode)?;
        }
        self.free_skipped(ino, inode.size, size.next_multiple_of(BLOCK))?;
        self.drop_capabilities(ino)?;
        let mut inode = self.file(ino)?;
        self.remove_edge_checksums(ino, &mut inode, &(size..u64::MAX))?;
        mutant!(TruncationNotPending => self.fs.pending.forget(ino));
        let mut new = Inode { sealed: inode.sealed && size == inode.size, ..inode };
        self.set_attrs(&mut new, set)?;
        self.clear_tail(ino, inode.size, size)?;
        let mut cuts_shared = false;
        if size <= inode.size {
            let past_end = self.extent(ino, FileBlock(size.div_ceil(BLOCK)))?;
            cuts_shared = past_end.is_some_and(|it| {
                it.mapping.is_shared(self.cx.horizon) && it.first().0 * BLOCK < size
            });
            new.truncating = past_end.is_some() || self.has_checksums_past(ino, &inode, size)?;
            if !new.truncating {
                new.checksums = self.checksums_after_truncation(ino, &new);
            }
            new.preallocated = false;
            new.allocated &= size > 0;
        }
        self.lock_indices(&[(Some(&inode), true)])?;
        self.fs.changes.clear();
        if set.permissions.is_some() {
            self.chmod_acl(ino, &mut new)?;
        }
        self.rewrite_inode(ino, &inode, new, true);
        let is_unsealed = inode.sealed && !new.sealed;
        mutant!(TruncatedBeforeUnseal if size == 0 => let is_unsealed = false);
        if is_unsealed {
            self.fs.changes.make_pending(ino);
        }
        self.apply_as(cuts_shared.then_some(Effect::Converts))?;
        self.task.resized = true;
        self.finish_truncation(ino)
    }

    /// Zeroes the last block from EOF (`size`) up to `to`, before the file grows. Those bytes may
    /// be left from a truncation, or from an append that a crash rolled back.
    pub(super) fn clear_tail(&mut self, ino: Ino, size: u64, to: u64) -> Result<(), Stop> {
        let end = to.min(size.next_multiple_of(BLOCK)).max(size);
        self.zero(ino, size, end, ZeroStage::Tail)
    }

    /// Requests zeroing of bytes within one block, if the block holds data.
    pub(super) fn zero(
        &mut self,
        ino: Ino,
        at: u64,
        end: u64,
        stage: ZeroStage,
    ) -> Result<(), Stop> {
        let is_done = |(done, from)| done > stage || (done == stage && from <= at);
        if self.task.zeroed.is_some_and(is_done) {
            return Ok(());
        }
        if at == end {
            self.task.zeroed = Some((stage, at));
            return Ok(());
        }
        match self.task.transfer_state {
            TransferState::Idle => {}
            TransferState::InFlight(_) => return Err(Wait::Busy(ino).into()),
            TransferState::Succeeded(_) | TransferState::Failed(_) => {
                let ok = matches!(self.task.transfer_state, TransferState::Succeeded(_));
                if ok {
                    self.finish_zeroing(ino)?;
                } else {
                    self.note_failed_write(ino, at..end)?;
                }
                self.task.transfer_state = TransferState::Idle;
                self.task.zeroed = Some((stage, at));
                return if ok { Ok(()) } else { Err(OpError::Io.into()) };
            }
        }
        let (place, _) = self.map_range(ino, at, end, false)?;
        match place {
            Place::Blocks(_) => {
                self.declare(ino)?;
                let inode = self.file(ino)?;
                self.note_old_sum((ino, &inode), at)?;
                let extent = self.extent(ino, FileBlock(at / BLOCK))?.ok_or(OpError::Io)?;
                let range = self.writable((ino, &extent), at..end, DataUse::Growth)?;
                let range = IoRanges::from_iter([range]);
                (self.task.wiped, self.task.zeroing) = (true, Some(ino));
                Err(self.start_transfer((ino, &inode), Direction::Zero, range, 0))
            }
            Place::Hole | Place::Unwritten(_) => {
                self.task.zeroed = Some((stage, at));
                Ok(())
            }
        }
    }

    /// Continues the task's own truncation, which a freeze or a revoke may have paused.
    pub(super) fn resume_truncation(&mut self, ino: Ino) -> Result<(), Stop> {
        self.claim(ino, true)?;
        self.lock_inodes(&[(ino, Mode::Write)])?;
        // An evicted client may have written meanwhile. The next writer waits for it, and goes on.
        if self.is_retained(ino)? { Ok(()) } else { self.finish_truncation(ino) }
    }

    /// Finishes the truncation of another task, and can pause as that one did. The task must not
    /// have begun its own changes.
    pub(super) fn finish_earlier_truncation(&mut self, ino: Ino) -> Result<(), Stop> {
        if self.find_inode(ino)?.is_some_and(|inode| inode.truncating) {
            self.task.removes_in_steps = true;
            self.finish_truncation(ino)?;
        }
        self.task.removes_in_steps = false;
        Ok(())
    }

    /// Frees the extents and checksums past EOF of a file that is being truncated, in steps.
    pub(super) fn finish_truncation(&mut self, ino: Ino) -> Result<(), Stop> {
        loop {
            let Some(inode) = self.find_inode(ino)?.filter(|inode| inode.truncating) else {
                return Ok(());
            };
            let (first, last) = (FileBlock(inode.size.div_ceil(BLOCK)), FileBlock::MAX);
            let (old, reached) = self.extents_near(ino, first, last)?;
            // The cut was admitted together with the new size.
            let patch = Patch {
                cuts_shared: false,
                ..Patch::plan(&old, first, reached, Change::Free, self.cx.horizon)
            };
            // The blocks come first, since a full volume needs them to delete many checksums.
            let truncating = reached < last
                || patch.old != patch.new && self.has_checksums_past(ino, &inode, inode.size)?;
            let mut new = Inode { truncating, ..inode };
            if !truncating {
                self.discard_checksums(ino, &inode, &(inode.size..u64::MAX))?;
                new.checksums = self.checksums_after_truncation(ino, &inode);
            }
            self.apply_patch(ino, &inode, new, &patch)?;
            if reached < last {
                self.yield_removal(ino)?;
            }
        }
    }
}
