//! Writes to shared extents, which are *redirected* to new blocks.
//!
//! A clone or a snapshot may have the same blocks as the file, so an overwrite in place would
//! change that too. The write goes to new blocks instead, and the file *drops* its reference to the
//! old ones. `docs/internals/storage/clones.md` describes when those are freed.
//!
//! ```text
//!   shared --set aside--> one transfer copies and writes --one change--> new blocks, and a drop
//! ```
//!
//! A write to an [exposed](super::exposed) block is redirected in the same way.
//!
//! A few small overwrites of other data are redirected too. In place, they would have to wait until
//! the file's first [mark](super::marks) is durable, or, if they are listed as bad, until they have
//! lost their checksum.
//!
//! # Invariants
//!
//! * No write to a shared or an exposed block begins: see [`writable`](OpAttempt::writable).
//! * The file keeps its old blocks until all new ones are on the device. So a failure, a crash and
//!   a lack of space leave the old data.
//! * A redirect takes only the blocks of its write, so it reads only those that change in part.
//!   The platform verifies the copied bytes, as it does for a write in place.

use super::data::{BLOCK, MayRedirect};
use super::disks::AVAILABLE_MIN;
use super::map::{Change, Patch};
use super::pools::admission::Effect;
use super::pools::{ASIDE_MAX, BlockPool, DataUse};
use super::{OpAttempt, Stop, Wait, ZeroStage};
use crate::client::op::{BlockCopy, IoRange, OpError, Place};
use crate::format::extent::Extent;
use crate::format::item::{FileExtent, Inode, Mapping, Written};
use crate::format::key::FileBlock;
use crate::format::{BlockNo, Ino};
use crate::lock::client::OpId;
use crate::mutant;
use core::ops::Range;
use heapless::Vec;

/// A write on its way to new blocks.
#[derive(Debug, Clone, Copy)]
struct Redirect {
    op: OpId,
    /// The place of the blocks in the file.
    first: FileBlock,
    /// The old blocks, if any of their bytes are needed.
    from: Option<BlockNo>,
    /// The new blocks, which are set aside in the pool.
    to: Extent,
}

/// The redirects in progress: at most one for each task, which has a claim.
#[derive(Debug, Default)]
pub(super) struct Redirects(Vec<Redirect, ASIDE_MAX>);

impl Redirects {
    fn of(&self, op: OpId) -> Option<&Redirect> {
        self.0.iter().find(|redirect| redirect.op == op)
    }

    /// What the task's transfer must copy.
    pub(super) fn copy(&self, op: OpId) -> Option<BlockCopy> {
        let redirect = self.of(op)?;
        Some(BlockCopy { from: redirect.from?, to: redirect.to })
    }

    /// The new blocks of the task's redirect.
    pub(super) fn target(&self, op: OpId) -> Option<Extent> {
        self.of(op).map(|redirect| redirect.to)
    }

    /// Whether the task has a redirect.
    pub(super) fn contains(&self, op: OpId) -> bool {
        self.of(op).is_some()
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
        let at = self.0.iter().position(|redirect| redirect.op == op)?;
        Some(self.0.swap_remove(at))
    }
}

impl OpAttempt<'_, '_, '_, '_> {
    /// The place to write these bytes of an extent. If they must not change there, this begins a
    /// redirect, which must be the only range of its transfer. It may take fewer of the bytes.
    pub(super) fn writable(
        &mut self,
        (ino, extent): (Ino, &FileExtent),
        bytes: Range<u64>,
        usage: DataUse,
        may_redirect: MayRedirect,
    ) -> Result<IoRange, Stop> {
        let skip = bytes.start / BLOCK - extent.first().0;
        assert!(bytes.end.div_ceil(BLOCK) <= extent.last.0 + 1, "a range stays in its extent");

        // The last transfer may have cost the file a checksum.
        self.await_not_pending(ino)?;

        let is_shared = extent.mapping.is_shared(self.cx.horizon);
        mutant!(SharedOverwritten if usage == DataUse::Overwrite => let is_shared = false);
        mutant!(TailZeroedInPlace if self.task.zeroed.is_none() => let is_shared = false);
        if self.replaces_withheld(ino, &bytes)? || is_shared {
            return self.redirect((ino, extent), bytes, usage);
        }

        let (is_exposed, end) = self.exposed_until((ino, extent), &bytes)?;
        mutant!(ExposedOverwritten => let is_exposed = false);
        let bytes = bytes.start..end;
        if is_exposed {
            assert!(matches!(extent.mapping, Mapping::Data(_)), "a reservation is replaced first");
            // Growth would need space anyway, so it does not wait for any.
            return self.redirect((ino, extent), bytes, usage).map_err(|stop| match usage {
                DataUse::Overwrite => self.note_lack_of_space(stop),
                DataUse::Growth => stop,
            });
        }

        if self.cx.has_marks
            && let Mapping::Data(Written { birth, .. }) = extent.mapping
            && let inode = self.file(ino)?
            && bytes.start < inode.size
        {
            let count = bytes.end.div_ceil(BLOCK) - bytes.start / BLOCK;
            let overwritten = bytes.start..bytes.end.min(inode.size);
            let is_marked = self.mark((ino, &inode), &overwritten, birth)?;

            let saves_wait = may_redirect == MayRedirect::IfListedOrUnmarked
                && !is_marked
                && self.fs.marks.may_redirect(ino);
            let saves_removal = !saves_wait
                && may_redirect != MayRedirect::Never
                && !self.task.checksums.overwrites_listed_data()
                && self.was_listed_as_bad((ino, &inode), &overwritten)?;
            if (saves_wait || saves_removal) && self.can_redirect_at_once(count) {
                return self.redirect((ino, extent), bytes, usage);
            }
            if !is_marked {
                self.await_mark((ino, &inode), &overwritten, birth)?;
            }
        }

        let place = match extent.mapping {
            Mapping::Data(data) => Place::Blocks(data.at.plus(skip)),
            Mapping::Reserved(at, _) => Place::Unwritten(at.plus(skip)),
            Mapping::Offline | Mapping::OfflineReserved(_) => return Err(OpError::Io.into()),
        };
        Ok(IoRange { at: bytes.start, len: (bytes.end - bytes.start) as u32, place })
    }

    /// Whether a redirect of this many blocks needs nothing from the leader.
    fn can_redirect_at_once(&mut self, blocks: u64) -> bool {
        !self.fs.redirects.0.is_full()
            && self.cx.volume.blocks_available >= AVAILABLE_MIN
            && self.cx.blocks.runs.admits(Effect::Grows)
            && self.cx.blocks.peek(blocks).is_some_and(|run| run.len() == blocks)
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
            && let Some(extent) = self.extent(ino, block)?
            && extent.mapping.is_shared(self.cx.horizon)
            && extent.first() <= block
        {
            self.unshare_or((ino, &extent), block, |attempt| attempt.peek_new_blocks(1, usage))?;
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
        let block = block.min(FileBlock::MAX);
        if let Some(extent) = self.extent(ino, block)?
            && extent.mapping.is_shared(self.cx.horizon)
            && extent.first().0 * BLOCK < at
        {
            mutant!(RedirectUsesReserve if at.is_multiple_of(BLOCK) => return Ok(()));
            self.unshare_or((ino, &extent), block, |attempt| {
                attempt.await_admission(Effect::Converts)?;
                if zeroes && !at.is_multiple_of(BLOCK) {
                    attempt.peek_blocks(1)?;
                }
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Up to `most` free blocks in a row for a redirect.
    pub(super) fn peek_new_blocks(&mut self, most: u64, usage: DataUse) -> Result<Extent, Stop> {
        if usage == DataUse::Growth || !self.cx.has_snapshots {
            return self.peek_blocks(most);
        }

        // Programs expect no ENOSPC from an overwrite, so that may use a reserve.
        match self.cx.blocks.peek_for_overwrite(most) {
            Some(run) => Ok(run),
            None if self.cx.blocks.want_for_overwrite(&mut self.task.needs_since) => {
                Err(OpError::NoSpace.into())
            }
            None => Err(Wait::Blocks.into()),
        }
    }

    /// Sets new blocks aside for these bytes, or for as many of the first as one run takes.
    pub(super) fn redirect(
        &mut self,
        (ino, extent): (Ino, &FileExtent),
        bytes: Range<u64>,
        usage: DataUse,
    ) -> Result<IoRange, Stop> {
        assert!(self.fs.redirects.of(self.cx.op).is_none(), "a task has one transfer");
        if self.fs.redirects.0.is_full() {
            return Err(Wait::Blocks.into());
        }

        let first = FileBlock(bytes.start / BLOCK);
        let blocks = bytes.end.div_ceil(BLOCK) - first.0;
        let to = self
            .unshare_or((ino, extent), first, |attempt| attempt.peek_new_blocks(blocks, usage))?;
        // The file maps all of them, so a further block would show what it held before.
        assert!(to.len() <= blocks, "a redirect takes only the blocks of its write");
        let whole = first.0 * BLOCK..(first.0 + to.len()) * BLOCK;
        let bytes = bytes.start..bytes.end.min(whole.end);

        // A block that changes in part needs its other bytes from the old place.
        let copies = bytes != whole;
        mutant!(CopiedBytesZeroed => let copies = false);
        let old = extent.mapping.blkno().filter(|_| copies);
        let from = old.map(|old| old.plus(first.0 - extent.first().0));
        for edge in [bytes.start, bytes.end] {
            if !edge.is_multiple_of(BLOCK) {
                self.refuse_withheld(ino, edge..edge + 1)?;
            }
        }

        self.fs.redirects.0.push(Redirect { op: self.cx.op, first, from, to }).expect("not full");
        self.cx.blocks.set_aside(to);

        let at = to.start();
        let place = if copies { Place::Blocks(at) } else { Place::Unwritten(at) };
        Ok(IoRange { at: bytes.start, len: (bytes.end - bytes.start) as u32, place })
    }

    /// The patch that maps the new blocks, if the task's transfer was redirected. If that has
    /// copied bytes, this can replace the collected edits.
    pub(super) fn redirect_patch(&mut self, ino: Ino) -> Result<Option<Patch>, Stop> {
        let Some(&Redirect { first, from, to, .. }) = self.fs.redirects.of(self.cx.op) else {
            return Ok(None);
        };

        let written = Written::new(to.start(), self.eras(None).birth());
        if from.is_some() {
            for edge in [first.0, first.0 + to.len() - 1] {
                self.pass_doubt_to_copy(ino, FileBlock(edge), written.birth)?;
            }
        }
        self.patch_run(ino, first.0, to.len(), Change::Map(written)).map(Some)
    }

    /// Records the zeroing of these bytes: its checksum, and its new block if it was redirected.
    /// One past EOF leaves the inode.
    pub(super) fn finish_zeroing(
        &mut self,
        ino: Ino,
        bytes: &Range<u64>,
        stage: ZeroStage,
    ) -> Result<(), Stop> {
        let patch = self.redirect_patch(ino)?;
        let rests = self.task.checksums.rests;
        if patch.as_ref().is_some_and(|patch| !self.cx.blocks.has_room(patch.released())) {
            return Err(Wait::Durable.into());
        }

        let is_visible = stage.is_visible();
        mutant!(RedirectedZeroingUnmarked => let is_visible = false);
        self.fs.changes.clear();
        match &patch {
            Some(patch) if is_visible => {
                let inode = self.file(ino)?;
                let new = self.stamped(inode, !self.is_root())?;
                self.plan_patch(ino, &inode, new, patch, true)?;
            }
            Some(patch) => self.put_patch(ino, patch),
            None => {}
        }
        // A truncation may not have waited for this block's relocation, so this has decided it.
        if patch.as_ref().is_some_and(|patch| !patch.exposed.is_empty()) {
            self.fs.changes.make_pending(ino);
        }
        if let Some(rests) = rests {
            let inode = self.file(ino)?;
            self.put_replaced_checksums((ino, &inode), bytes, rests, &[])?;
        }

        match &patch {
            Some(patch) => self.apply_planned(patch)?,
            None => self.apply_invisible(Effect::Frees)?,
        }
        self.fs.redirects.finish(self.cx.op, self.cx.blocks);
        self.end_overwrite();
        Ok(())
    }
}
