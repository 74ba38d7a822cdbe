//! File space operations: fallocate, release of preallocated blocks, and lseek for data and holes.
//!
//! A zeroing both changes bytes and reserves blocks. Its check for space holds none, so other
//! writers can take the blocks before it does.
//!
//! # Invariants
//!
//! * A zeroing fills the holes of its range before it changes a byte or removes a checksum. Only
//!   shared blocks, and the items of split extents, need space after that.
//! * Each step that changes bytes [stamps](super::versions) the file.
//! * A call that fails frees the blocks that it has reserved past EOF.

use super::access::{may_add, may_alter};
use super::data::BLOCK;
use super::map::Change;
use super::{OpAttempt, Stop, Wait, ZeroStage};
use crate::client::op::archive::WaitKind;
use crate::client::op::{FallocateMode, Handle, OpError, Reply, Whence};
use crate::format::Ino;
use crate::format::item::{EXPORT_MARK, FILE_BYTES_MAX, Inode, Mapping, XattrName};
use crate::format::key::FileBlock;
use crate::lock::Mode;
use crate::mutant;
use core::ops::Range;

/// The first and the last block that have any of these bytes.
fn touched(bytes: &Range<u64>) -> (FileBlock, FileBlock) {
    (FileBlock(bytes.start / BLOCK), FileBlock((bytes.end - 1) / BLOCK))
}

impl OpAttempt<'_, '_, '_, '_> {
    pub(super) fn fallocate(
        &mut self,
        ino: Ino,
        handle: Handle,
        at: u64,
        len: u64,
        mode: FallocateMode,
    ) -> Result<Reply, Stop> {
        self.check_handle(ino, handle)?;
        let end = at.checked_add(len).filter(|end| *end <= FILE_BYTES_MAX);
        let end = end.ok_or(OpError::FileTooBig)?;
        self.claim(ino, true)?;
        self.lock_inodes(&[(ino, Mode::Write)])?;
        self.await_fence(ino)?;
        self.finish_earlier_truncation(ino)?;
        let inode = self.file(ino)?;
        if len == 0 {
            return Err(OpError::Invalid.into());
        }
        match mode {
            FallocateMode::Allocate | FallocateMode::AllocateKeepSize => may_add(&inode)?,
            FallocateMode::PunchHole | FallocateMode::Zero | FallocateMode::ZeroKeepSize => {
                may_alter(&inode)?;
            }
        }
        self.require_online(ino, &inode, WaitKind::Write)?;
        if let Some(error) = self.task.fallocate().refused {
            self.free_preallocation(ino)?;
            return Err(error.into());
        }

        if self.task.zeroed.is_none() && self.task.is_at_start() && !self.task.changed {
            match mode {
                FallocateMode::AllocateKeepSize => {}
                FallocateMode::Allocate if end <= inode.size => {}
                FallocateMode::Allocate => self.await_stable_edges(ino, &(inode.size..end))?,
                FallocateMode::PunchHole | FallocateMode::Zero | FallocateMode::ZeroKeepSize => {
                    self.await_stable_edges(ino, &(at..end))?;
                }
            }
        }

        let zeroes = matches!(mode, FallocateMode::Zero | FallocateMode::ZeroKeepSize);
        if mode != FallocateMode::PunchHole && !self.has_space(ino, touched(&(at..end)), zeroes)? {
            return Err(OpError::NoSpace.into());
        }

        match self.change_range(ino, at..end, mode) {
            Err(Stop::Fail(error)) if self.task.fallocate().is_filling => {
                // Free the partial allocation: it is invisible, and other tasks need the space.
                self.task.fallocate().refused = Some(error);
                self.free_preallocation(ino)?;
                Err(error.into())
            }
            result => result,
        }
    }

    /// Does the work of a fallocate(2) that has passed its checks.
    fn change_range(
        &mut self,
        ino: Ino,
        bytes: Range<u64>,
        mode: FallocateMode,
    ) -> Result<Reply, Stop> {
        let Range { start: at, end } = bytes;
        let zeroes = matches!(mode, FallocateMode::Zero | FallocateMode::ZeroKeepSize);
        let size = self.file(ino)?.size;

        // Take the space, while a refusal still leaves the file as it was.
        if zeroes {
            self.fill_before_zeroing(ino, &bytes)?;
        }
        if zeroes || mode == FallocateMode::PunchHole {
            for edge in [at, end].into_iter().filter(|edge| *edge < size) {
                self.await_cut_space(ino, edge, true)?;
            }
        }

        // Pass the barrier.
        self.drop_capabilities(ino)?;
        let inode = self.file(ino)?;
        match mode {
            _ if self.cx.has_marks => {}
            FallocateMode::Allocate | FallocateMode::AllocateKeepSize => {}
            FallocateMode::PunchHole => self.remove_edge_checksums(ino, &inode, &bytes)?,
            FallocateMode::Zero | FallocateMode::ZeroKeepSize => {
                self.remove_checksums(ino, &inode, at..end)?;
                mutant!(UnwriteNotPending => self.fs.pending.forget(ino));
            }
        }
        self.await_writable(ino, &inode)?;
        self.free_uncounted(ino, &inode)?;

        if matches!(mode, FallocateMode::Allocate | FallocateMode::Zero) {
            // A last block within a zeroed range has lost its checksum, so it is not rewritten.
            self.clear_tail(ino, size, if zeroes { at } else { end })?;
        }

        // A range that reaches EOF covers the rest of the last block.
        let upto = if end < size { end } else { end.next_multiple_of(BLOCK) };
        match mode {
            FallocateMode::Allocate | FallocateMode::AllocateKeepSize => {}
            FallocateMode::PunchHole => {
                self.zero_range(ino, at..upto, Change::Free)?;
                self.discard_checksums(ino, &inode, &bytes)?;
            }
            FallocateMode::Zero | FallocateMode::ZeroKeepSize => {
                self.zero_range(ino, at..upto, Change::Unwrite)?;
            }
        }

        // A zeroing has left holes in place of shared blocks.
        if mode != FallocateMode::PunchHole {
            self.fill_holes(ino, touched(&bytes))?;
        }
        self.finish_fallocate(ino, bytes, mode)
    }

    /// Reserves blocks for the holes that a range has before it is zeroed.
    fn fill_before_zeroing(&mut self, ino: Ino, bytes: &Range<u64>) -> Result<(), Stop> {
        if self.task.fallocate().has_filled_holes {
            return Ok(());
        }

        let fills = true;
        mutant!(ZeroedBeforeFilled => let fills = false);
        if fills {
            let inode = self.file(ino)?;
            self.free_uncounted(ino, &inode)?;
            self.fill_holes(ino, touched(bytes))?;
        }

        // The walk after the zeroing begins at the start again.
        let state = self.task.fallocate();
        state.has_filled_holes = true;
        state.unreplaced = state.shared;
        state.filled = 0;
        state.unwritten.0 = 0;
        Ok(())
    }

    /// Speculative preallocation is not counted as unwritten. This frees it before it can take the
    /// place of blocks that must be.
    fn free_uncounted(&mut self, ino: Ino, inode: &Inode) -> Result<(), Stop> {
        let is_filling = self.task.fallocate().is_filling;
        if !is_filling && inode.unwritten_blocks == 0 {
            self.free_preallocation(ino)?;
        }
        Ok(())
    }

    /// Updates the inode after the extents of these bytes.
    fn finish_fallocate(
        &mut self,
        ino: Ino,
        Range { start, end }: Range<u64>,
        mode: FallocateMode,
    ) -> Result<Reply, Stop> {
        let zeroes = matches!(mode, FallocateMode::Zero | FallocateMode::ZeroKeepSize);
        let inode = self.file(ino)?;
        let mut new = self.stamped(inode, !self.is_root())?;
        if matches!(mode, FallocateMode::Allocate | FallocateMode::Zero) {
            new.size = new.size.max(end);
        } else if mode != FallocateMode::PunchHole {
            new.preallocated |= (end - 1) / BLOCK * BLOCK >= new.size;
        }
        // Guests and qemu-img zero ranges within an image, and mean to reserve nothing.
        let reserves = mode != FallocateMode::PunchHole && (!zeroes || end > inode.size);
        new.allocated |= self.cx.has_clones && reserves;
        if reserves && start == 0 && end >= inode.size && inode.next_xattr_id > 0 {
            // The counts of blocks cannot tell this from an image that its guest has filled.
            let mark = XattrName::parse(EXPORT_MARK).expect("the name is valid");
            new.preallocated |= self.find_xattr(ino, mark)?.is_some();
        }
        // The range may have speculative preallocation, which was not counted.
        let in_range = u32::try_from(self.task.fallocate().unwritten.0).unwrap_or(u32::MAX);
        new.unwritten_blocks = new.unwritten_blocks.max(in_range);
        self.lock_indices(&[(Some(&inode), true)])?;
        self.fs.changes.clear();
        self.rewrite_inode(ino, &inode, new, true);
        self.apply()?;
        Ok(Reply::Empty)
    }

    /// Whether there is space for all holes in a range. Checked first, so that an allocation that
    /// will fail does not exhaust the space for other tasks meanwhile.
    /// A task that `zeroes` replaces the shared and the exposed blocks too.
    fn has_space(
        &mut self,
        ino: Ino,
        (first, last): (FileBlock, FileBlock),
        zeroes: bool,
    ) -> Result<bool, Stop> {
        if let Some(known) = self.task.fallocate().has_space {
            return Ok(known);
        }
        let (counted, mut blocks) = self.task.fallocate().counted;
        let mut at = first.max(FileBlock(counted));
        while at <= last {
            let extent = self.extent(ino, at)?.filter(|extent| extent.first() <= last);
            let hole_end = extent.map_or(last.0 + 1, |extent| extent.first().0.max(at.0));
            let exposure = if zeroes { self.exposure(ino)? } else { None };
            blocks += hole_end - at.0;
            at = FileBlock(extent.map_or(hole_end, |extent| extent.last.0 + 1));
            self.task.fallocate().counted = (at.0, blocks);
            if let Some(extent) = extent.filter(|_| zeroes) {
                let blocks = hole_end..at.0.min(last.0 + 1);
                self.task.fallocate().shared +=
                    self.eras(exposure.as_ref()).unmapped_by_unwrite(extent.mapping, blocks);
            }
        }
        if blocks > 0 {
            self.check_room(ino, blocks)?;
        }
        blocks += self.task.fallocate().shared;
        if blocks > 0 {
            return Err(Wait::Space(blocks).into());
        }
        self.task.fallocate().has_space = Some(true);
        Ok(true)
    }

    /// Makes a range read as zeros: partial blocks are zeroed on the device, full blocks are
    /// remapped.
    fn zero_range(&mut self, ino: Ino, bytes: Range<u64>, change: Change) -> Result<(), Stop> {
        let Range { start: at, end } = bytes;
        let head = end.min(at.next_multiple_of(BLOCK));
        self.zero(ino, at, head, ZeroStage::RangeHead)?;
        let tail = (end - end % BLOCK).max(head);
        self.zero(ino, tail, end, ZeroStage::RangeTail)?;

        let first = FileBlock(at.div_ceil(BLOCK));
        let Some(last) = (end / BLOCK).checked_sub(1).map(FileBlock) else { return Ok(()) };
        loop {
            let from = self.task.at.map_or(first, FileBlock);
            if from > last {
                return Ok(());
            }
            let (old, reached) = self.extents_by_unit(ino, from, last)?;
            let patch = self.plan((ino, &old), from, reached, change)?;
            if patch.old != patch.new {
                let inode = self.file(ino)?;
                let bytes = from.0 * BLOCK..inode.size.min((reached.0 + 1) * BLOCK);
                let mut rests = None;
                let mut is_listed = false;
                if self.cx.has_marks && patch.online != 0 && !bytes.is_empty() {
                    // Unwritten blocks are written again in place, and as new data.
                    let is_rewritten = change == Change::Unwrite;
                    mutant!(UnwriteUnmarked => let is_rewritten = false);
                    if is_rewritten {
                        let newest = old.iter().map(|extent| extent.mapping.birth()).max();
                        self.await_mark((ino, &inode), &bytes, newest.unwrap_or_default())?;
                        is_listed = self.was_listed_as_bad((ino, &inode), &bytes)?;
                    }
                    rests = self.rests((ino, &inode), &bytes)?;
                }

                let removes_data = patch.online != 0;
                mutant!(RemappingUnmarked => let removes_data = false);
                let new = if removes_data { self.stamped(inode, !self.is_root())? } else { inode };
                self.plan_patch(ino, &inode, new, &patch, true)?;
                if let Some(rests) = rests {
                    self.put_rests((ino, &inode), &bytes, rests)?;
                }

                // No mark excuses listed data.
                mutant!(ListedUnwriteNotPending => let is_listed = false);
                if is_listed {
                    self.fs.changes.make_pending(ino);
                }
                self.apply_planned(&patch)?;
            }
            // Do not revisit these blocks: they may get extents again, but only reserved ones.
            self.task.at = Some(reached.0 + 1);
        }
    }

    /// Reserves blocks for all holes in a range, and counts its unwritten blocks.
    fn fill_holes(&mut self, ino: Ino, (first, last): (FileBlock, FileBlock)) -> Result<(), Stop> {
        self.task.fallocate().is_filling = true;
        let version = self.file(ino)?.data_version;
        if self.task.fallocate().unwritten.1 != version {
            self.task.fallocate().unwritten = (0, version);
        }
        let mut at = first.max(FileBlock(self.task.fallocate().filled));
        while at <= last {
            match self.extent(ino, at)? {
                Some(extent) if extent.first() <= at => {
                    if let Mapping::Reserved(..) = extent.mapping {
                        self.task.fallocate().unwritten.0 += extent.last.min(last).0 + 1 - at.0;
                    }
                    at = FileBlock(extent.last.0 + 1);
                }
                Some(extent) => {
                    let end = FileBlock(last.0.min(extent.first().0 - 1));
                    self.fill_hole(ino, at, end, None)?;
                }
                None => self.fill_hole(ino, at, last, None)?,
            }
            self.task.fallocate().filled = at.0;
        }
        Ok(())
    }

    /// Closes a file, after freeing the blocks preallocated through the handle. If that fails, they
    /// stay with the file.
    pub(super) fn release_file(&mut self, ino: Ino, handle: Handle) -> Result<Reply, Stop> {
        self.check_handle(ino, handle)?;
        // The handle is closed however the task ends.
        self.task.opened = Some(handle);
        if self.fs.table.blocks_reserved(handle).1 {
            match self.free_preallocation(ino) {
                Ok(()) | Err(Stop::Fail(_)) => {}
                Err(stop) => return Err(stop),
            }
        }
        Ok(Reply::Empty)
    }

    /// Frees the unwritten blocks past the end of a file, unless fallocate(2) has reserved any.
    pub(super) fn free_preallocation(&mut self, ino: Ino) -> Result<(), Stop> {
        self.free_past_end(ino, FileBlock::MAX)?;
        self.fs.prealloc.remove(ino);
        Ok(())
    }

    /// With quotas, frees the speculative preallocation between EOF (`size`) and `to`, before the
    /// file grows over it. Inside the file it would never be charged or released.
    pub(super) fn free_skipped(&mut self, ino: Ino, size: u64, to: u64) -> Result<(), Stop> {
        if !self.fs.accounts.is_enabled() || to / BLOCK <= size.div_ceil(BLOCK) {
            return Ok(());
        }
        // Those blocks are invisible, so the task can still be aborted.
        let changed = self.task.changed;
        let freed = self.free_past_end(ino, FileBlock(to / BLOCK - 1));
        self.task.changed = changed;
        freed
    }

    fn free_past_end(&mut self, ino: Ino, last: FileBlock) -> Result<(), Stop> {
        self.claim(ino, true)?;
        self.lock_inodes(&[(ino, Mode::Write)])?;
        loop {
            let inode = self.file(ino)?;
            // Truncation and deletion free everything anyway. An `O_TMPFILE` file may still be
            // linked.
            let is_deleted = inode.nlink == 0 && !self.fs.table.is_tmpfile(ino);
            if inode.preallocated || inode.truncating || is_deleted || self.is_retained(ino)? {
                return Ok(());
            }
            let first = FileBlock(inode.size.div_ceil(BLOCK));
            let (old, reached) = self.extents_near(ino, first, last)?;
            let patch = self.plan((ino, &old), first, reached, Change::Free)?;
            if patch.released() == 0 || patch.online != 0 || patch.offline != 0 {
                return Ok(());
            }
            if !self.cx.blocks.has_room(patch.released()) {
                return Err(Wait::Durable.into());
            }
            self.fs.changes.clear();
            self.put_patch(ino, &patch);
            self.put_unwritten(ino, &inode, &patch);
            self.apply()?;
            for run in &patch.freed {
                self.cx.blocks.put_back(*run);
            }
            self.cx.blocks.quarantine(&patch);
        }
    }

    pub(super) fn lseek(
        &mut self,
        ino: Ino,
        handle: Handle,
        at: u64,
        whence: Whence,
    ) -> Result<Reply, Stop> {
        self.check_handle(ino, handle)?;
        self.lock_inodes(&[(ino, Mode::Read)])?;
        let inode = self.file(ino)?;
        let mut from = self.task.at.unwrap_or(at);
        while from < inode.size {
            let extent = self.extent(ino, FileBlock(from / BLOCK))?;
            let Some(extent) = extent else {
                return match whence {
                    Whence::Data => Err(OpError::NoSuchAddress.into()),
                    Whence::Hole => Ok(Reply::Offset(from)),
                };
            };
            let start = extent.first().0 * BLOCK;
            let data = match extent.mapping {
                Mapping::Data(_) | Mapping::Offline | Mapping::OfflineReserved(_) => true,
                Mapping::Reserved(..) => false,
            };
            match whence {
                Whence::Hole if start > from || !data => return Ok(Reply::Offset(from)),
                Whence::Data if data && from.max(start) < inode.size => {
                    return Ok(Reply::Offset(from.max(start)));
                }
                Whence::Hole | Whence::Data => {}
            }
            from = (extent.last.0 + 1) * BLOCK;
            self.task.at = Some(from);
        }
        match whence {
            Whence::Hole if at < inode.size => Ok(Reply::Offset(inode.size)),
            Whence::Hole | Whence::Data => Err(OpError::NoSuchAddress.into()),
        }
    }
}
