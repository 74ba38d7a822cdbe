//! Writes to shared extents, which are *redirected* to new blocks.
//!
//! ```text
//!   shared --set aside--> one transfer copies and writes --one change--> new blocks, and a drop
//! ```
//!
//! # Invariants
//!
//! * No write to a shared extent's blocks begins: see [`writable`](OpAttempt::writable).
//! * The file keeps its old blocks until all new ones are on the device. So a failure, a crash and
//!   a lack of space leave the old data.
//! * No other task transfers the file blocks of a redirect, including those that it only copies.
//! * A redirect is not widened over a unit with a checksum, so a bad read cannot make a sound
//!   neighbour corrupt. The one such unit that it can copy, at EOF, is verified first.

use super::data::BLOCK;
use super::disks::AVAILABLE_MIN;
use super::map::{Change, Patch};
use super::pools::admission::Effect;
use super::pools::{ASIDE_MAX, BlockPool, DataUse};
use super::{OpAttempt, Stop, Wait};
use crate::client::op::{BlockCopy, IoRange, OpError, Place};
use crate::format::extent::Extent;
use crate::format::item::{FileExtent, Inode, Mapping, Written};
use crate::format::key::FileBlock;
use crate::format::{BlockNo, Ino};
use crate::lock::client::OpId;
use crate::mutant;
use core::ops::Range;
use heapless::Vec;

/// An overwrite is widened to multiples of this many blocks, 64 KiB, which limits fragmentation.
const WIDENED_BLOCKS: u64 = 16;

#[derive(Debug, Clone, Copy)]
struct Redirect {
    op: OpId,
    first: FileBlock,
    /// The old blocks, if any of their bytes are needed.
    from: Option<BlockNo>,
    to: Extent,
    is_widened: bool,
}

/// The redirects in progress: at most one for each task, which has a claim.
#[derive(Debug, Default)]
pub(super) struct Redirects(Vec<Redirect, ASIDE_MAX>);

impl Redirects {
    fn of(&self, op: OpId) -> Option<&Redirect> {
        self.0.iter().find(|it| it.op == op)
    }

    /// What the task's transfer must copy.
    pub(super) fn copy(&self, op: OpId) -> Option<BlockCopy> {
        self.of(op).and_then(|it| Some(BlockCopy { from: it.from?, to: it.to }))
    }

    /// The offset and length of a write, together with the blocks that it redirects.
    pub(super) fn span(&self, op: OpId, (at, len): (u64, u32)) -> (u64, u32) {
        mutant!(RedirectClaimsNarrow => return (at, len));
        let Some(Redirect { first, to, .. }) = self.of(op) else { return (at, len) };
        let start = at.min(first.0 * BLOCK);
        (start, ((first.0 + to.len()) * BLOCK - start) as u32)
    }

    /// Whether the task has a redirect that covers more blocks than its write.
    pub(super) fn is_widened(&self, op: OpId) -> bool {
        self.of(op).is_some_and(|it| it.is_widened)
    }

    /// Ends the task's redirect, if it has one, after the file has mapped its new blocks.
    pub(super) fn finish(&mut self, op: OpId, pool: &mut BlockPool<'_>) {
        if let Some(redirect) = self.remove(op) {
            pool.use_aside(redirect.to);
        }
    }

    /// Ends the task's redirect, if it has one, and returns its new blocks to the pool.
    pub(super) fn cancel(&mut self, op: OpId, pool: &mut BlockPool<'_>) {
        if let Some(redirect) = self.remove(op) {
            pool.return_aside(redirect.to);
        }
    }

    fn remove(&mut self, op: OpId) -> Option<Redirect> {
        let at = self.0.iter().position(|it| it.op == op)?;
        Some(self.0.swap_remove(at))
    }
}

impl OpAttempt<'_, '_, '_, '_> {
    /// The place to write these bytes of an extent. If that is shared, this begins a redirect,
    /// which may take fewer of them, and must be the only range of its transfer.
    pub(super) fn writable(
        &mut self,
        (ino, extent): (Ino, &FileExtent),
        bytes: Range<u64>,
        usage: DataUse,
        may_widen: bool,
    ) -> Result<IoRange, Stop> {
        let skip = bytes.start / BLOCK - extent.first().0;
        let is_shared = extent.mapping.is_shared(self.cx.horizon);
        mutant!(SharedOverwritten if may_widen => let is_shared = false);
        mutant!(TailZeroedInPlace if self.task.zeroed.is_none() => let is_shared = false);
        let place = match extent.mapping {
            Mapping::Data(_) if is_shared => {
                return self.redirect((ino, extent), bytes, usage, may_widen);
            }
            Mapping::Data(data) => Place::Blocks(data.at.plus(skip)),
            Mapping::Reserved(at) => Place::Unwritten(at.plus(skip)),
            Mapping::Offline | Mapping::OfflineReserved(_) => return Err(OpError::Io.into()),
        };
        Ok(IoRange { at: bytes.start, len: (bytes.end - bytes.start) as u32, place })
    }

    /// Fails a write whose first redirect has no space, before it removes any checksum.
    pub(super) fn await_redirect_space(
        &mut self,
        (ino, inode): (Ino, &Inode),
        bytes: &Range<u64>,
        usage: DataUse,
    ) -> Result<(), Stop> {
        let block = FileBlock(bytes.start / BLOCK);
        if self.cx.has_clones
            && inode.checksums.is_on
            && self.task.is_at_start()
            && self
                .extent(ino, block)?
                .is_some_and(|it| it.mapping.is_shared(self.cx.horizon) && it.first() <= block)
        {
            self.peek_new_blocks(1, usage)?;
        }
        Ok(())
    }

    /// Fails a task that would cut a shared extent at this offset without space, before it has any
    /// effect. If it `zeroes` from or up to there, a partial block needs a new one.
    pub(super) fn await_cut_space(&mut self, ino: Ino, at: u64, zeroes: bool) -> Result<(), Stop> {
        if !self.cx.has_clones || self.task.wiped {
            return Ok(());
        }
        let block = FileBlock(if zeroes { at / BLOCK } else { at.div_ceil(BLOCK) });
        let extent = self.extent(ino, block.min(FileBlock::MAX))?;
        if extent
            .is_some_and(|it| it.mapping.is_shared(self.cx.horizon) && it.first().0 * BLOCK < at)
        {
            mutant!(RedirectUsesReserve if at.is_multiple_of(BLOCK) => return Ok(()));
            self.await_admission(Effect::Converts)?;
            if zeroes && !at.is_multiple_of(BLOCK) {
                self.peek_blocks(1)?;
            }
        }
        Ok(())
    }

    /// Up to `most` free blocks in a row for a redirect.
    fn peek_new_blocks(&mut self, most: u64, usage: DataUse) -> Result<Extent, Stop> {
        if usage == DataUse::Growth || !self.cx.has_snapshots {
            return self.peek_blocks(most);
        }
        match self.cx.blocks.peek_for_overwrite(most) {
            Some(run) => Ok(run),
            None if self.cx.blocks.want_for_overwrite(&mut self.task.needs_since) => {
                Err(OpError::NoSpace.into())
            }
            None => Err(Wait::Blocks.into()),
        }
    }

    fn redirect(
        &mut self,
        (ino, extent): (Ino, &FileExtent),
        bytes: Range<u64>,
        usage: DataUse,
        may_widen: bool,
    ) -> Result<IoRange, Stop> {
        assert!(self.fs.redirects.of(self.cx.op).is_none(), "a task has one transfer");
        if self.fs.redirects.0.is_full() {
            return Err(Wait::Blocks.into());
        }
        let narrow = bytes.start / BLOCK..bytes.end.div_ceil(BLOCK);
        let wide = (narrow.start - narrow.start % WIDENED_BLOCKS).max(extent.first().0)
            ..narrow.end.next_multiple_of(WIDENED_BLOCKS).min(extent.last.0 + 1);
        let run = self.peek_new_blocks(wide.end - wide.start, usage)?;
        let is_idle = !self.fs.last_transfers.overlaps(ino, &wide);
        mutant!(RedirectWidensOverRead => let is_idle = true);
        let inode = self.file(ino)?;
        let is_protected =
            self.has_checksums((ino, &inode), &(wide.start * BLOCK..wide.end * BLOCK))?;
        let verifies = is_protected;
        mutant!(RedirectUnverified => let verifies = false);
        if verifies {
            self.require_sound((ino, &inode), &bytes)?;
        }
        mutant!(RedirectCopiesProtected => let is_protected = false);
        let is_widened = may_widen
            && !is_protected
            && is_idle
            && wide != narrow
            && run.len() == wide.end - wide.start
            && self.cx.volume.blocks_available >= AVAILABLE_MIN;
        let blocks = if is_widened { wide } else { narrow };
        let (to, _) = run.split(blocks.end - blocks.start);
        let whole = blocks.start * BLOCK..(blocks.start + to.len()) * BLOCK;
        let bytes = bytes.start..bytes.end.min(whole.end);

        let copies = bytes != whole;
        mutant!(CopiedBytesZeroed if !is_widened => let copies = false);
        let old = extent.mapping.blkno().filter(|_| copies);
        let from = old.map(|old| old.plus(blocks.start - extent.first().0));
        let (op, first) = (self.cx.op, FileBlock(blocks.start));
        self.fs.redirects.0.push(Redirect { op, first, from, to, is_widened }).expect("not full");
        self.cx.blocks.set_aside(to);
        let at = to.start().plus(bytes.start / BLOCK - blocks.start);
        let place = if copies { Place::Blocks(at) } else { Place::Unwritten(at) };
        Ok(IoRange { at: bytes.start, len: (bytes.end - bytes.start) as u32, place })
    }

    /// The patch that maps the new blocks, if the task's transfer was redirected.
    pub(super) fn redirect_patch(&mut self, ino: Ino) -> Result<Option<Patch>, Stop> {
        let Some(&Redirect { first, to, .. }) = self.fs.redirects.of(self.cx.op) else {
            return Ok(None);
        };
        self.patch_run(
            ino,
            first.0,
            to.len(),
            Change::Map(Written::new(to.start(), self.cx.horizon)),
        )
        .map(Some)
    }

    /// Maps the new block of a zeroing, if that was redirected. As in place, the inode stays.
    pub(super) fn finish_zeroing(&mut self, ino: Ino) -> Result<(), Stop> {
        let Some(patch) = self.redirect_patch(ino)? else { return Ok(()) };
        if !self.cx.blocks.has_room(patch.released()) {
            return Err(Wait::Durable.into());
        }
        self.fs.changes.clear();
        self.put_patch(ino, &patch);
        self.apply_planned(&patch)?;
        self.fs.redirects.finish(self.cx.op, self.cx.blocks);
        Ok(())
    }
}
