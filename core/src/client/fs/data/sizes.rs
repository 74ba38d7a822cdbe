//! Changes of a file's size. The size changes at once, and a truncation then frees what lies past
//! it in steps.

use super::BLOCK;
use crate::client::fs::map::{Change, Patch};
use crate::client::fs::pools::admission::Effect;
use crate::client::fs::{OpAttempt, Stop};
use crate::client::items::key::key_bytes;
use crate::client::op::SetAttr;
use crate::client::op::archive::WaitKind;
use crate::format::Ino;
use crate::format::item::Inode;
use crate::format::key::{FileBlock, Key};
use crate::lock::Mode;
use crate::mutant;

impl OpAttempt<'_, '_, '_, '_> {
    /// Sets the file's size and the other attributes, then calls
    /// [`finish_truncation`](Self::finish_truncation).
    pub(in crate::client::fs) fn resize(
        &mut self,
        ino: Ino,
        size: u64,
        set: &SetAttr,
    ) -> Result<(), Stop> {
        self.claim(ino, true)?;
        self.lock_inodes(&[(ino, Mode::Write)])?;
        self.await_fence(ino)?;
        self.finish_earlier_truncation(ino)?;

        // Refuse what cannot succeed, while nothing has changed.
        let inode = self.file(ino)?;
        if size != 0 && size != inode.size {
            self.require_online(ino, &inode, WaitKind::Resize)?;
        }
        if size < inode.size {
            self.await_cut_space(ino, size, false)?;
        }
        // The kernel holds write-back meanwhile, for which a revoke may wait.
        if size > inode.size && !self.cx.locks.may_have_dirty_pages(&self.cx.locks.lock_of(ino)) {
            self.await_stable_edges(ino, &(inode.size..size))?;
        }

        // Pass the barrier. Offline blocks need the seal until the size is 0.
        let is_resized = size != inode.size;
        mutant!(TruncatedBeforeUnseal if size == 0 => let is_resized = false);
        if is_resized && !inode.is_offline() {
            self.await_writable(ino, &inode)?;
        }

        // These steps change the inode, so it is read again.
        self.free_skipped(ino, inode.size, size.next_multiple_of(BLOCK))?;
        self.drop_capabilities(ino)?;
        let inode = self.file(ino)?;
        let cut = size..inode.size;
        let mut rests = None;
        if !self.cx.has_marks {
            self.remove_edge_checksums(ino, &inode, &(size..u64::MAX))?;
            mutant!(TruncationNotPending => self.fs.pending.forget(ino));
        } else if !cut.is_empty() {
            rests = self.rests((ino, &inode), &cut)?;
        }

        let mut new = Inode { sealed: inode.sealed && size == inode.size, ..inode };
        self.set_attrs(&mut new, set)?;
        self.clear_tail(ino, inode.size, size)?;
        new.checksums = self.checksums_after_extension(&inode, size);

        // The size changes at once. If anything lies past it, the flag has that freed in steps.
        let mut cuts_shared = false;
        if size <= inode.size {
            let past_end = self.extent(ino, FileBlock(size.div_ceil(BLOCK)))?;
            cuts_shared = past_end.is_some_and(|extent| {
                extent.mapping.is_shared(self.cx.horizon) && extent.first().0 * BLOCK < size
            });
            new.truncating = past_end.is_some() || self.has_checksums_past(ino, &inode, size)?;
            if !new.truncating {
                new.checksums = self.checksums_after_truncation(&new);
            }
            new.preallocated = false;
            new.allocated &= size > 0;
        }

        let last_block = self.plan_cut_of_last_block(ino, size)?;
        self.lock_indices(&[(Some(&inode), true)])?;
        self.fs.changes.clear();
        if let Some(patch) = &last_block {
            new = self.patched(&inode, new, patch)?;
            self.put_patch(ino, patch);
        }
        if set.permissions.is_some() {
            self.chmod_acl(ino, &mut new)?;
        }
        self.rewrite_inode(ino, &inode, new, true);

        // An append needs no mark. But it would change bytes that count in the old checksum, and
        // that a crash would bring back as a part of the file.
        let mut is_persistent = self.cx.has_marks
            && !cut.is_empty()
            && !size.is_multiple_of(BLOCK)
            && self.cx.items.is_persistent(&key_bytes(&Key::inode(ino)));
        if let Some(rests) = rests {
            is_persistent |= self.put_rests((ino, &inode), &cut, rests)?;
        }
        mutant!(CutUnitNotPending => is_persistent = false);
        if is_persistent {
            self.fs.changes.make_pending(ino);
        }

        let is_unsealed = inode.sealed && !new.sealed;
        mutant!(TruncatedBeforeUnseal if size == 0 => let is_unsealed = false);
        if is_unsealed {
            self.fs.changes.make_pending(ino);
        }
        let cut_effect = last_block.is_some().then_some(Effect::Frees);
        self.apply_as(cuts_shared.then_some(Effect::Converts).or(cut_effect))?;
        last_block.iter().for_each(|patch| self.cx.blocks.release(patch));

        self.task.resized = true;
        self.finish_truncation(ino)
    }

    /// Continues the task's own truncation, which a freeze or a revoke may have paused.
    pub(in crate::client::fs) fn resume_truncation(&mut self, ino: Ino) -> Result<(), Stop> {
        self.claim(ino, true)?;
        self.lock_inodes(&[(ino, Mode::Write)])?;
        // An evicted client may have written meanwhile. The next writer waits for it, and goes on.
        if self.is_retained(ino)? { Ok(()) } else { self.finish_truncation(ino) }
    }

    /// Finishes the truncation of another task, and can pause as that one did. The task must not
    /// have begun its own changes.
    pub(in crate::client::fs) fn finish_earlier_truncation(
        &mut self,
        ino: Ino,
    ) -> Result<(), Stop> {
        if self.find_inode(ino)?.is_some_and(|inode| inode.truncating) {
            self.task.removes_in_steps = true;
            self.finish_truncation(ino)?;
        }
        self.task.removes_in_steps = false;
        Ok(())
    }

    /// Frees the extents and checksums past EOF of a file that is being truncated, in steps.
    pub(in crate::client::fs) fn finish_truncation(&mut self, ino: Ino) -> Result<(), Stop> {
        loop {
            let Some(inode) = self.find_inode(ino)?.filter(|inode| inode.truncating) else {
                return Ok(());
            };

            let first = FileBlock(inode.size.div_ceil(BLOCK));
            let last = FileBlock::MAX;
            let step_end = self.end_of_same_risk(ino, first, last)?;
            let (old, reached) = self.extents_near(ino, first, step_end)?;
            // The cut was admitted together with the new size.
            let patch = Patch {
                cuts_shared: false,
                ..self.plan((ino, &old), first, reached, Change::Free)?
            };

            // The blocks come first, since a full volume needs them to delete many checksums.
            let truncating = reached < last
                || patch.old != patch.new && self.has_checksums_past(ino, &inode, inode.size)?;
            let mut new = Inode { truncating, ..inode };
            if !truncating {
                self.discard_checksums(ino, &inode, &(inode.size..u64::MAX))?;
                new.checksums = self.checksums_after_truncation(&inode);
            }
            self.apply_patch(ino, &inode, new, &patch)?;

            if reached < last {
                self.yield_removal(ino)?;
            }
        }
    }
}
