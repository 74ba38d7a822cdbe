//! Deletion of an unlinked inode.
//!
//! ```text
//!   extents --> checksums --> extended attributes --> the inode, with its symlink parts,
//!                                                     index entries and orphan entry
//! ```
//!
//! Each stage is a series of bounded changes, and the last change removes the orphan entry. Any
//! client that finds an orphan entry can restart the deletion from the beginning. The caller has
//! checked that no other client uses the inode.

use super::locking::{Wanted, want};
use super::pools::admission::Effect;
use super::read::value_buf;
use super::{OpAttempt, Stop};
use crate::client::op::OpError;
use crate::format::Ino;
use crate::format::item::{FileKind, Inode, XattrHead, symlink_parts};
use crate::format::key::{FileBlock, IndexKind, Key, XATTR_PARTS_MAX};
use crate::format::tags::Implied;
use crate::lock::{LockName, Mode};
use crate::mutant;

/// Number of xattr items deleted per change, unless one xattr has more.
const BATCH: usize = 64;

impl OpAttempt<'_, '_, '_, '_> {
    /// Whether the inode has no link, or is gone.
    pub(super) fn is_unlinked(&mut self, ino: Ino) -> Result<bool, Stop> {
        self.lock_inodes(&[(ino, Mode::Write)])?;
        let is_unlinked = self.find_inode(ino)?.is_none_or(|inode| inode.nlink == 0);

        // The scan also finds the files that have been marked.
        self.review_entry(ino)?;
        Ok(is_unlinked)
    }

    /// Returns whether this call deleted the inode; another client may have done so first.
    pub(super) fn delete(&mut self, ino: Ino) -> Result<bool, Stop> {
        self.claim(ino, true)?;
        self.lock_inodes(&[(ino, Mode::Write)])?;
        if self.fs.table.uses(ino) {
            // It is reported as an orphan again when its last use ends.
            self.fs.table.note_unlinked(ino);
            return Ok(false);
        }
        let Some(inode) = self.find_inode(ino)? else {
            return self.delete_orphan(ino).map(|()| false);
        };
        if inode.nlink > 0 {
            return Ok(false);
        }
        if inode.kind == FileKind::Regular {
            let is_retained = self.is_retained(ino)?;
            mutant!(RetainedFileDeleted => let is_retained = false);
            if is_retained {
                // It stays an orphan. The scan starts again when the file is no longer retained.
                return Ok(false);
            }
            self.delete_data(ino, &inode)?;
            self.delete_checksums(ino, &inode)?;
        }
        while self.delete_xattrs(ino)? {}
        self.delete_inode(ino).map(|()| true)
    }

    fn delete_data(&mut self, ino: Ino, inode: &Inode) -> Result<(), Stop> {
        if !inode.truncating && self.extent(ino, FileBlock(0))?.is_some() {
            let new = Inode { size: 0, truncating: true, ..*inode };
            if let Some(patch) = self.plan_cut_of_last_block(ino, 0)? {
                self.plan_patch(ino, inode, new, &patch, true)?;
                self.apply_as(Some(Effect::Frees))?;
                self.cx.blocks.release(&patch);
            } else {
                self.lock_indices(&[(Some(inode), true)])?;
                self.fs.changes.clear();
                self.rewrite_inode(ino, inode, new, true);
                self.apply()?;
            }
        }
        self.finish_truncation(ino)?;
        // An interrupted truncation may have had a larger target size.
        match self.extent(ino, FileBlock(0))? {
            Some(_) => {
                let inode = self.find_inode(ino)?.ok_or(OpError::Io)?;
                self.delete_data(ino, &inode)
            }
            None => Ok(()),
        }
    }

    /// Deletes one batch of whole xattrs, of which only the first may be tagged. Returns whether
    /// there may be more.
    fn delete_xattrs(&mut self, ino: Ino) -> Result<bool, Stop> {
        self.fs.changes.clear();
        let last = Key::xattr(ino, u64::MAX, u64::MAX, u8::MAX);
        let mut first = Key::xattr(ino, 0, 0, 0);
        let (mut count, mut value) = (0, value_buf());
        let has_more = loop {
            let Some(item) = self.next(first, last, &mut value)? else { break false };
            let (key, implied) = (item.key.key(), Implied::by(&item.key, item.value));
            let head = XattrHead::parse(item.value).ok().filter(|_| key.fourth == 0);
            let is_full = head.is_some_and(|head| count + usize::from(head.parts()) > BATCH);
            if count > 0 && (is_full || implied.is_some()) || count == XATTR_PARTS_MAX.into() {
                break true;
            }
            implied.map_or(Ok(()), |implied| self.delete_implied(&implied))?;
            self.fs.changes.delete(key);
            first = key.next().ok_or(OpError::Io)?;
            count += 1;
        };
        if count > 0 {
            self.apply()?;
        }
        Ok(has_more)
    }

    fn delete_inode(&mut self, ino: Ino) -> Result<(), Stop> {
        let inode = self.find_inode(ino)?.ok_or(OpError::Io)?;
        let mut wanted = Wanted::new();
        let regular = inode.kind == FileKind::Regular;
        let index = |kind, number| LockName::index(kind, number);
        want(&mut wanted, index(IndexKind::MetaSeq, inode.meta_seq.0), Mode::WriteOnly);
        if regular {
            want(&mut wanted, index(IndexKind::DataSeq, inode.data_seq.0), Mode::WriteOnly);
        }
        want(&mut wanted, index(IndexKind::Orphan, ino.0), Mode::WriteOnly);
        self.lock(wanted)?;
        let changes = &mut self.fs.changes;
        changes.clear();
        if inode.kind == FileKind::Symlink {
            for part in 0..symlink_parts(inode.size) {
                changes.delete(Key::symlink(ino, part));
            }
        }
        changes.delete_blind(Key::meta_seq(inode.meta_seq, ino));
        if regular {
            changes.delete_blind(Key::data_seq(inode.data_seq, ino));
        }
        changes.delete(Key::inode(ino));
        changes.delete_blind(Key::orphan(ino));
        self.credit(&inode);
        self.apply()
    }

    /// Deletes the orphan entry of an inode that no longer exists.
    fn delete_orphan(&mut self, ino: Ino) -> Result<(), Stop> {
        let mut wanted = Wanted::new();
        want(&mut wanted, LockName::index(IndexKind::Orphan, ino.0), Mode::WriteOnly);
        self.lock(wanted)?;
        self.fs.changes.clear();
        self.fs.changes.delete_blind(Key::orphan(ino));
        self.apply()
    }
}
