//! File data operations: block mapping and writes.
//!
//! The core decides where a write goes, but never sees its bytes. It answers with a *transfer*, a
//! list of ranges on the device. The platform writes those, and runs the operation again. Each such
//! run is an *attempt*, which starts from the top, so the task records how far it has come.
//! `docs/internals/routes.md` follows a write through all files.
//!
//! A crash can come between any two steps, and must never show blocks that were not written. So a
//! write takes up to [`IO_RANGES_MAX`] ranges at a time through these states:
//!
//! ```text
//!   hole --allocate--> reserved --Step::Transfer--> (on the device) --written--> data
//! ```
//!
//! The last step updates size, times, block counts and extents atomically. Existing data is
//! overwritten in place, unless it is [shared](super::redirects). A failure can leave a part of an
//! overwrite, so the file is also [stamped](super::versions) before that transfer.
//!
//! # The order of preparations
//!
//! A write, a resize, a fallocate, a move and a clone take these steps before they change bytes of
//! a file on the device. Each leaves out those that it does not need.
//!
//! 1. Claim and lock the file, wait until it is not retained, and finish its truncation. Wait until
//!    the blocks that change in part are [stable](super::exposed).
//! 2. Refuse what cannot succeed, while nothing has changed: for the file's flags, its offline
//!    data, its quotas, or the space to redirect a shared block.
//! 3. On a volume without [marks](super::marks), remove the checksums in which the bytes count.
//!    That can make the file *pending*.
//! 4. Pass the barrier, [`await_writable`](OpAttempt::await_writable), which clears a seal and
//!    waits until the file is not pending.
//! 5. Zero the bytes past EOF that become part of the file, and transfer the data. With marks,
//!    each transfer in place first waits for its mark, and verifies the other bytes of its units.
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
    Direction, Handle, IO_BYTES_MAX, IO_RANGES_MAX, IoRange, OpError, Place, Reply, SyncScope,
    Transfer, WriteAt, WriteCondition,
};
use crate::format::checksums::Unit;
use crate::format::extent::Extent;
use crate::format::item::{FILE_BYTES_MAX, FileExtent, Inode, Mapping};
use crate::format::key::{FileBlock, Key};
use crate::format::{BLOCK_BYTES, Ino};
use crate::lock::Mode;
use crate::mutant;
use core::ops::Range;
use heapless::Vec;
use zerocopy::IntoBytes;

mod reads;
mod sizes;

pub(super) const BLOCK: u64 = BLOCK_BYTES as u64;

/// Maximum blocks per allocation, including speculative preallocation: 8 MiB.
const ALLOCATE_MAX: u64 = 2048;

pub(super) type IoRanges = Vec<IoRange, IO_RANGES_MAX, u8>;

/// Only a write of less than this size is redirected without need.
const SMALL_BYTES: u64 = 64 << 10;

/// The reasons for which a write of unshared blocks may go to new ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MayRedirect {
    Never,
    /// To save the steps that precede an overwrite of listed data.
    IfListed,
    /// For that, or to save the wait for a mark.
    IfListedOrUnmarked,
}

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
    /// Hands these ranges to the platform. The attempt must end with the returned stop.
    pub(super) fn start_transfer(
        &mut self,
        (ino, inode): (Ino, &Inode),
        direction: Direction,
        ranges: IoRanges,
        bytes: u64,
    ) -> Stop {
        assert!(
            direction == Direction::Read || !self.is_pending(ino) || mutant::is_any_active(),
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
            transfer.heals = self.task.checksums.overwrites_listed_data();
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
        self.check_write_condition(ino, &inode)?;
        let bytes = self.bytes_to_write(&inode, at, len)?;
        let write = Write {
            ino,
            handle,
            usage: if bytes.start < inode.size { DataUse::Overwrite } else { DataUse::Growth },
            bytes,
            is_disk: matches!(at, WriteAt::Disk(_)),
            may_be_short: !matches!(at, WriteAt::Mapped(_)),
            clear_setid,
        };
        self.require_online(ino, &inode, WaitKind::Write)?;

        if !write.may_be_short {
            return self.write_back_stores(write, &mut inode);
        }
        self.prepare_write(&write, &mut inode)?;
        self.transfer_write(&write, &inode)
    }

    /// Writes the dirty pages of a mapping. If some lie beside bad data, it writes the others, and
    /// then fails.
    fn write_back_stores(&mut self, mut write: Write, inode: &mut Inode) -> Result<(), Stop> {
        let stored = write.bytes.clone();
        if !stored.is_empty() {
            write.bytes = self.without_bad_edges((write.ino, inode), &stored)?;
        }

        if !write.bytes.is_empty() {
            self.prepare_write(&write, inode)?;
            self.transfer_write(&write, inode)?;
        }
        if write.bytes == stored { Ok(()) } else { Err(OpError::Io.into()) }
    }

    /// Claims and locks a file for a write, and returns its inode.
    fn lock_for_write(&mut self, ino: Ino, at: WriteAt, len: u32) -> Result<Inode, Stop> {
        // The claim orders this client's tasks, and the lock orders the clients.
        match at {
            _ if self.fs.last_transfers.is_write(self.cx.op) => {}
            WriteAt::Offset(at) => {
                let disjoint = self.fs.last_transfers.count_disjoint(ino, at, len);
                self.claim_past(ino, true, disjoint)?;
            }
            WriteAt::End | WriteAt::Mapped(_) => self.claim(ino, true)?,
            WriteAt::Disk(at) => self.claim_disk(ino, at, len)?,
        }
        self.lock_inodes(&[(ino, Mode::Write)])?;

        // An evicted client may still write to a retained file. But a dirty page was read under
        // this grant, while the file was not retained.
        let is_write_back = matches!(at, WriteAt::Mapped(_));
        let is_of_this_grant =
            is_write_back && self.cx.locks.may_have_dirty_pages(&self.cx.locks.lock_of(ino));
        if !is_of_this_grant {
            self.await_fence(ino)?;
        }

        if is_write_back {
            // A revoke waits for write-back, so that must not pause for a revoke.
            self.finish_truncation(ino)?;
        } else {
            self.finish_earlier_truncation(ino)?;
        }

        let inode = self.file(ino)?;
        self.task.file_state = Some((&inode).into());

        // A page read has done this for a write-back.
        if self.task.at.is_none() && !is_write_back {
            let start = match at {
                WriteAt::End => inode.size,
                WriteAt::Offset(at) | WriteAt::Mapped(at) | WriteAt::Disk(at) => at,
            };
            self.await_stable_edges(ino, &(start..start.saturating_add(len.into())))?;
        }
        Ok(inode)
    }

    /// Fails a write that has no place yet, unless the file is as its caller requires.
    fn check_write_condition(&mut self, ino: Ino, inode: &Inode) -> Result<(), Stop> {
        mutant!(WriteConditionIgnored => return Ok(()));
        match self.caller.write_if {
            _ if self.task.at.is_some() => Ok(()),
            WriteCondition::SizeIs(size) if size != inode.size => Err(OpError::NotAtEnd.into()),
            WriteCondition::UnchangedSince(grant) => {
                let epochs = self.transfer_epochs((ino, inode), false);
                let is_unchanged = epochs.is_some_and(|epochs| epochs.since <= grant);
                if is_unchanged { Ok(()) } else { Err(OpError::Io.into()) }
            }
            WriteCondition::Always | WriteCondition::SizeIs(_) => Ok(()),
        }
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

        // The offset of an append is chosen once, since its own transfers move EOF.
        let start = *self.task.at.get_or_insert(wanted);
        let end = start.checked_add(len.into()).filter(|end| *end <= FILE_BYTES_MAX);
        let end = end.ok_or(OpError::FileTooBig)?;
        Ok(start..end.min(end_max))
    }

    /// Does all that precedes the transfers of a write. Each attempt repeats it.
    fn prepare_write(&mut self, write: &Write, inode: &mut Inode) -> Result<(), Stop> {
        let Write { ino, bytes: Range { start, end }, .. } = *write;
        self.recheck_write((ino, inode), start, end)?;
        if start == end {
            // An empty write does not extend the file.
            self.fs.table.note_written(ino);
            return Ok(());
        }

        // If this client is evicted, the leader must know which files it may still write.
        self.declare(ino)?;

        // Only a file that has had extended attributes can have capabilities.
        if inode.next_xattr_id > 0 {
            self.drop_capabilities(ino)?;
            *inode = self.file(ino)?;
        }

        // The bytes that it has already written keep their checksums.
        let rest = start + u64::from(self.task.progress)..end;
        if !self.cx.has_marks {
            self.await_redirect_space((ino, inode), &rest, write.usage)?;
            self.verify_if_short_of_space((ino, inode), &rest)?;
            self.prepare_checksums(ino, inode, rest)?;
        }
        self.await_writable(ino, inode)?;

        // What lies between EOF and the write must read as zeros afterwards.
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
                    self.note_old_sum((ino, inode), from)?;

                    let Err(stop) = self.start_write(write, inode, from);
                    if matches!(stop, Stop::Wait(Wait::Synced { .. })) {
                        self.let_others_pass();
                    }
                    let is_refused = matches!(stop, Stop::Fail(_));
                    return if is_refused && can_end_short { Ok(()) } else { Err(stop) };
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
                    // No extent has changed, so a redirected write leaves the old data.
                    self.note_failed_write(ino, from..from + u64::from(bytes))?;
                    self.fs.redirects.cancel(self.cx.op, self.cx.blocks);
                    return if can_end_short { Ok(()) } else { Err(OpError::Io.into()) };
                }
            }
            self.task.transfer_state = TransferState::Idle;
        }
    }

    /// Gives up the claim of a write that waits for its mark before it has had any effect, so that
    /// the file's other regions stay in use. It keeps the lock, and so its mark.
    fn let_others_pass(&mut self) {
        if self.cx.has_marks && self.task.is_at_start() && !self.task.wiped && !self.task.changed {
            self.task.at = None;
            self.fs.release_claims(self.cx, self.task);
        }
    }

    /// Requests the next transfer of a write, from this offset on. That ends the attempt.
    fn start_write(&mut self, write: &Write, inode: &Inode, from: u64) -> Result<!, Stop> {
        let Write { ino, bytes: Range { start, end }, .. } = *write;
        let (ranges, to) = self.allocate(write, inode.size, from)?;
        let part = from..to;

        let is_redirected = self.fs.redirects.contains(self.cx.op);
        let has_data = |it: &IoRange| matches!(it.place, Place::Blocks(_)) && it.at < inode.size;
        let is_in_place = !is_redirected && ranges.iter().any(has_data);
        let continues_unit = self.written_head(from).is_some();
        let replaces_data = is_in_place || (is_redirected || continues_unit) && from < inode.size;
        if let Err(stop) = self.prepare_transfer((ino, inode), (&part, &write.bytes), replaces_data)
        {
            // Other units stay in use while it reads the old contents of its own.
            let is_placed = |it: &IoRange| matches!(it.place, Place::Blocks(_));
            let is_simple = is_in_place && part == write.bytes && ranges.iter().all(is_placed);
            if is_simple && write.may_be_short && matches!(stop, Stop::Transfer) {
                self.share_units((ino, inode), &write.bytes);
            }
            return Err(stop);
        }

        let overwrites = is_in_place;
        mutant!(OverwriteMarkedLate => let overwrites = false);
        let inode =
            if overwrites { self.stamp_before_overwrite(ino, write.clear_setid)? } else { *inode };

        // From here on, nothing stops.
        let has_marks = self.cx.has_marks;
        if has_marks && is_in_place {
            self.begin_overwrite(ino);
        } else if is_redirected {
            self.fs.marks.on_redirect(ino);
        }

        if write.is_disk && part.end == end {
            self.share_units((ino, &inode), &(start..end));
        }

        let len = part.end - part.start;
        let stop = self.start_transfer((ino, &inode), Direction::Write, ranges, len);

        // Without marks only new data gets checksums.
        let is_initializing = self.task.transfer.as_ref().is_some_and(Transfer::is_initializing);
        if let Some(unit) = inode.checksums.active_unit().filter(|_| has_marks || is_initializing) {
            self.request_sums(unit, part);
        }
        Err(stop)
    }

    /// Prepares the checksums of these bytes of a write or a zeroing, which have their places. If
    /// that stops the attempt, the next one chooses those again.
    fn prepare_transfer(
        &mut self,
        file: (Ino, &Inode),
        (bytes, request): (&Range<u64>, &Range<u64>),
        replaces_data: bool,
    ) -> Result<(), Stop> {
        self.task.checksums.has_marks = self.cx.has_marks;
        self.task.checksums.rests = None;
        if !self.cx.has_marks || !replaces_data {
            return Ok(());
        }
        self.prepare_replacement(file, bytes, request)
            .inspect_err(|_| self.fs.redirects.cancel(self.cx.op, self.cx.blocks))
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
    fn allocate(&mut self, write: &Write, size: u64, from: u64) -> Result<(IoRanges, u64), Stop> {
        let Write { ino, handle, bytes: Range { end, .. }, is_disk, .. } = *write;

        // Quotas may admit only the first part.
        let admitted = self.admit_write(ino, from, end)?;
        let end = admitted.unwrap_or(end);

        // `shred` must reach the old blocks, so a write of a whole file is never small.
        let len = write.bytes.end - write.bytes.start;
        let may_redirect = match len < SMALL_BYTES && len < size {
            false => MayRedirect::Never,
            true if is_disk => MayRedirect::IfListed,
            // That serves tag editors, and hosts that write in turn.
            true => MayRedirect::IfListedOrUnmarked,
        };

        let mut ranges = IoRanges::new();
        let mut at = from;
        while at < end && !ranges.is_full() {
            let block = FileBlock(at / BLOCK);
            let extent = self.extent(ino, block)?.filter(|extent| extent.first() <= block);

            // A hole gets blocks, which the next turn finds as an extent.
            let Some(extent) = extent else {
                let last = FileBlock((end - 1) / BLOCK);
                let had_changed = self.task.changed;
                let filled = if is_disk {
                    self.fill_disk_hole(ino, (block, last), admitted.is_some())
                } else {
                    self.fill_hole(ino, block, last, Some(handle))
                };
                match filled {
                    Ok(()) => {
                        // Reserved blocks are invisible, so the write can still be aborted.
                        self.task.changed = had_changed;
                        continue;
                    }
                    // Without space the write is short. If space is only pending, it waits instead,
                    // so that no reader sees a partial write meanwhile.
                    Err(Stop::Fail(_)) if !ranges.is_empty() => break,
                    Err(stop) => return Err(stop),
                }
            };

            let to = end.min((extent.last.0 + 1) * BLOCK);
            let (is_exposed, _) = self.exposed_until((ino, &extent), &(at..to))?;
            if is_exposed && matches!(extent.mapping, Mapping::Reserved(..)) {
                match self.replace_reservation((ino, &extent), &(at..to), write.usage) {
                    Ok(()) => continue,
                    Err(Stop::Fail(_)) if !ranges.is_empty() => break,
                    Err(stop) => return Err(self.note_lack_of_space(stop)),
                }
            }

            // Shared and exposed blocks are redirected, in a transfer of their own.
            if (is_exposed || extent.mapping.is_shared(self.cx.horizon)) && !ranges.is_empty() {
                break;
            }

            let may_redirect = if ranges.is_empty() { may_redirect } else { MayRedirect::Never };
            let range = self.writable((ino, &extent), at..to, write.usage, may_redirect)?;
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

    /// Reserves blocks for the hole from `first` up to `last`. `writer` is the handle of a write,
    /// and `None` for fallocate(2).
    ///
    /// For a file that grows by appends it also preallocates as many blocks as this handle has
    /// reserved so far. The first allocation of a handle preallocates only for a
    /// [log](super::prealloc), and that outlasts the close.
    pub(super) fn fill_hole(
        &mut self,
        ino: Ino,
        first: FileBlock,
        last: FileBlock,
        writer: Option<Handle>,
    ) -> Result<(), Stop> {
        let is_fallocate = writer.is_none();
        let inode = self.file(ino)?;
        let next = self.extent(ino, first)?;
        let hole_end = next.map_or(FileBlock::MAX.0 + 1, |extent| extent.first().0);
        let wanted = last.0 - first.0 + 1;

        // Decide how many blocks to take ahead of the write.
        let reserved = match writer {
            Some(handle) if self.may_preallocate(&inode, first, last) => {
                Some(self.fs.table.blocks_reserved(handle).0)
            }
            Some(_) | None => None,
        };
        let is_reopened = reserved == Some(0) && first.0 > 0;
        let mut ahead = match reserved {
            Some(_) if is_reopened => self.fs.prealloc.for_log(ino, first.0),
            Some(blocks) => blocks.min(first.0),
            None => 0,
        };
        if ahead > 0 {
            ahead = ahead.min(self.fs.prealloc.limit(ino, self.cx.volume.blocks_available));
        }
        let mut most = (wanted + ahead).min(ALLOCATE_MAX).min(hole_end - first.0);

        // A write has been admitted by the quotas already. The shared blocks that a zeroing has
        // dropped were charged, so their successors are admitted too.
        if is_fallocate {
            most = match self.task.fallocate().unreplaced {
                0 => self.admit_unwritten(&inode, most)?,
                replaced => most.min(replaced),
            };
        }

        let frees_on_failure = is_fallocate && self.task.changed;
        let run = self.peek_blocks_for(most, frees_on_failure)?;
        assert!(first.0 + run.len() <= hole_end, "new blocks replace no extent");
        self.reserve_run((ino, &inode), first, run, is_fallocate)?;

        // Record what was taken ahead, so that it can be freed if it stays unused.
        let is_ahead = run.len() > wanted;
        if is_fallocate {
            let unreplaced = &mut self.task.fallocate().unreplaced;
            *unreplaced = unreplaced.saturating_sub(run.len());
        }
        if is_ahead {
            self.fs.prealloc.insert(ino);
        }
        if is_reopened {
            self.fs.prealloc.note_reopened(ino);
        }
        if let Some(handle) = writer {
            self.fs.table.reserve_blocks(handle, run.len(), is_ahead && !is_reopened);
        }
        Ok(())
    }

    /// Whether a write to this hole appends, and may take further blocks for the next appends.
    fn may_preallocate(&self, inode: &Inode, first: FileBlock, last: FileBlock) -> bool {
        // No speculative preallocation after fallocate(2). With quotas it would also be charged,
        // and inside the file it would stay without ever being charged.
        let is_inside = (last.0 + 1) * BLOCK < inode.size;
        let is_exact = self.fs.accounts.is_enabled() && (inode.unwritten_blocks > 0 || is_inside);

        // The hole may follow blocks that this write has yet to fill.
        let from = self.task.at.map(|at| (at + u64::from(self.task.progress)).div_ceil(BLOCK));
        let follows_write = from == Some(inode.online_blocks) && first.0 * BLOCK >= inode.size;
        let is_at_end = first.0 == inode.online_blocks || follows_write;

        is_at_end && !inode.preallocated && !is_exact
    }

    /// Up to `most` free blocks in a row.
    pub(super) fn peek_blocks(&mut self, most: u64) -> Result<Extent, Stop> {
        let frees_on_failure = false;
        self.peek_blocks_for(most, frees_on_failure)
    }

    /// Up to `most` free blocks in a row. `frees_on_failure` says that the task holds other blocks,
    /// which it frees if it fails.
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
        let patch = Patch::plan(&old, first, last, Change::Fill(run.start()), &self.eras(None));

        self.fs.changes.clear();
        self.put_patch(ino, &patch);
        if is_counted || inode.unwritten_blocks > 0 {
            self.put_unwritten(ino, inode, &patch);
        }
        self.apply()?;

        // The blocks leave the pool only now, because `apply` may stop.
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
        let mut new = self.stamped(inode, clear_setid)?;

        // A redirect maps its new blocks. Otherwise reserved blocks become data.
        let patch = match self.redirect_patch(ino)? {
            Some(patch) => patch,
            None => {
                let first = FileBlock(from / BLOCK);
                let last = FileBlock((to - 1) / BLOCK);
                let (old, reached) = self.extents_near(ino, first, last)?;
                assert!(reached >= last, "a transfer has fewer ranges than a patch");
                Patch::plan(&old, first, last, Change::Write, &self.eras(None))
            }
        };

        new.size = new.size.max(to);
        self.apply_write(ino, &inode, new, (&(from..to), &patch))?;

        self.fs.redirects.finish(self.cx.op, self.cx.blocks);
        self.note_written_head(&inode, &(from..to));
        self.end_overwrite();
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
    /// checksum in force never loses only some of its blocks. It also ends where a doubt does.
    pub(super) fn extents_by_unit(
        &mut self,
        ino: Ino,
        first: FileBlock,
        last: FileBlock,
    ) -> Result<(Vec<FileExtent, PATCH_MAX>, FileBlock), Stop> {
        const { assert!(Unit::Large.blocks() < PATCH_MAX as u64) };
        let last = self.end_of_same_risk(ino, first, last)?;
        let (extents, reached) = self.extents_near(ino, first, last)?;
        let excess = if reached < last { (reached.0 + 1) % Unit::Large.blocks() } else { 0 };
        mutant!(PatchDividesUnit => let excess = 0);
        Ok((extents, FileBlock(reached.0 - excess)))
    }

    /// Adds the edits that turn a patch's old extents into its new ones.
    pub(super) fn put_patch(&mut self, ino: Ino, patch: &Patch) {
        let changes = &mut self.fs.changes;

        // An extent's key is its last block, so one with the same end is replaced, not deleted.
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
    fn unwritten(inode: &Inode, patch: &Patch) -> u32 {
        (i64::from(inode.unwritten_blocks) + patch.unwritten()).clamp(0, u32::MAX.into()) as u32
    }

    /// Adds an edit that updates only the count of unwritten blocks. The inode does not move in the
    /// change feeds.
    pub(super) fn put_unwritten(&mut self, ino: Ino, old: &Inode, patch: &Patch) {
        let new = Inode { unwritten_blocks: Self::unwritten(old, patch), ..*old };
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
        // The counts come from the disk, so one that does not fit its extents is corruption.
        let online = new.online_blocks.checked_add_signed(patch.online);
        new.online_blocks = online.ok_or(OpError::Io)?;
        let offline = new.offline_blocks.checked_add_signed(patch.offline);
        new.offline_blocks = offline.ok_or(OpError::Io)?;
        new.unwritten_blocks = Self::unwritten(old, patch);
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

        // A transaction can list only so many freed extents.
        if !self.cx.blocks.has_room(patch.released()) {
            return Err(Wait::Durable.into());
        }
        self.lock_indices(&[(Some(old), data)])?;

        self.fs.changes.clear();
        self.put_patch(ino, patch);
        self.rewrite_inode(ino, old, new, data);
        Ok(())
    }

    /// Applies the collected edits of a patch, and frees the blocks that it unmaps.
    pub(super) fn apply_planned(&mut self, patch: &Patch) -> Result<(), Stop> {
        // A hole that splits an extent frees more than its item takes. A drop may free nothing.
        let splits =
            (patch.new.len() > patch.old.len() || patch.cuts_shared) && patch.freed.is_empty();
        mutant!(RedirectUsesReserve if patch.cuts_shared => let splits = false);
        self.apply_as(Some(if splits { Effect::Converts } else { Effect::Frees }))?;
        self.cx.blocks.release(patch);
        Ok(())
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
        // An earlier attempt may have come this far.
        let is_done = |(done, from)| done > stage || (done == stage && from <= at);
        if self.task.zeroed.is_some_and(is_done) {
            return Ok(());
        }
        if at == end {
            self.task.zeroed = Some((stage, at));
            return Ok(());
        }

        // If this zeroing has been requested before, take its result.
        match self.task.transfer_state {
            TransferState::Idle => {}
            TransferState::InFlight(_) => return Err(Wait::Busy(ino).into()),
            TransferState::Succeeded(_) | TransferState::Failed(_) => {
                let has_succeeded = matches!(self.task.transfer_state, TransferState::Succeeded(_));
                if has_succeeded {
                    self.finish_zeroing(ino, &(at..end), stage)?;
                } else {
                    self.note_failed_write(ino, at..end)?;
                }

                self.task.transfer_state = TransferState::Idle;
                self.task.zeroed = Some((stage, at));
                return if has_succeeded { Ok(()) } else { Err(OpError::Io.into()) };
            }
        }

        let (place, _) = self.map_range(ino, at, end, false)?;
        match place {
            Place::Blocks(_) => {
                self.declare(ino)?;
                let mut inode = self.file(ino)?;
                self.note_old_sum((ino, &inode), at)?;
                let extent = self.extent(ino, FileBlock(at / BLOCK))?.ok_or(OpError::Io)?;
                let range =
                    self.writable((ino, &extent), at..end, DataUse::Growth, MayRedirect::Never)?;
                self.prepare_transfer((ino, &inode), (&(at..end), &(at..end)), at < inode.size)?;

                let is_in_place = !self.fs.redirects.contains(self.cx.op);
                let overwrites = stage.is_visible() && is_in_place;
                mutant!(ZeroingMarkedLate => let overwrites = false);
                if overwrites {
                    inode = self.stamp_before_overwrite(ino, !self.is_root())?;
                }

                if self.cx.has_marks && is_in_place && at < inode.size {
                    self.begin_overwrite(ino);
                }
                self.task.wiped = true;
                self.task.zeroing = Some(ino);
                let ranges = IoRanges::from_iter([range]);
                Err(self.start_transfer((ino, &inode), Direction::Zero, ranges, 0))
            }
            // These read as zeros already.
            Place::Hole | Place::Unwritten(_) => {
                self.task.zeroed = Some((stage, at));
                Ok(())
            }
        }
    }
}
