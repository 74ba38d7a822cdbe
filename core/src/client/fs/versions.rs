//! The data version and the mtime, which tell that a file's bytes have changed.
//!
//! Backups, the archiver and the caches of other hosts trust these two. But a call can end after
//! any of its steps: space runs out, the device fails, or the caller is killed. A *stamp*, which
//! raises the version and sets the times, therefore cannot wait for the end of the call. Nor can
//! it follow the failure, since it could fail for the same reason.
//!
//! | bytes change by | the stamp is |
//! |---|---|
//! | a new mapping or size: a redirect, a first write, a punch, a truncation, a clone or a move | part of the same change |
//! | a transfer to blocks that hold the file's data | a change of its own, before the transfer |
//!
//! # Invariants
//!
//! * No byte below EOF changes before its stamp is applied. The task keeps the file's write lock
//!   from the stamp to the end of the transfer, so no other host reads the old bytes in between.
//! * A call that clears the set-ID bits does so with its first stamp.
//! * A stamp before a transfer need not be durable. Only a [seal](super::seals) covers a crash.

use super::pools::admission::Effect;
use super::{OpAttempt, Stop};
use crate::format::Ino;
use crate::format::item::Inode;

impl OpAttempt<'_, '_, '_, '_> {
    /// An inode with the next data version, and the request's time.
    pub(super) fn with_new_data(&self, mut inode: Inode) -> Inode {
        inode.data_version += 1;
        self.touch(&mut inode);
        inode
    }

    /// As [`with_new_data`](Self::with_new_data), for a call that may clear the set-ID bits.
    pub(super) fn stamped(&self, inode: Inode, clear_setid: bool) -> Result<Inode, Stop> {
        let mut new = self.with_new_data(inode);
        if clear_setid {
            self.clear_setid(&mut new)?;
        }
        Ok(new)
    }

    /// Stamps a file whose data the task is about to overwrite in place, and returns its inode. The
    /// transfer must begin in the same attempt.
    pub(super) fn stamp_before_overwrite(
        &mut self,
        ino: Ino,
        clear_setid: bool,
    ) -> Result<Inode, Stop> {
        let old = self.file(ino)?;
        let new = self.stamped(old, clear_setid)?;
        assert!(!old.sealed || crate::mutant::is_any_active(), "the barrier has cleared the seal");

        let needed_for_data = self.fs.needed_for_data;
        self.lock_indices(&[(Some(&old), true)])?;
        self.fs.changes.clear();
        self.rewrite_inode(ino, &old, new, true);
        self.apply_invisible(Effect::Frees)?;

        // As after the transfer, an fdatasync need not wait for only the times and the version.
        if self.is_in_feeds(&old) && new.permissions == old.permissions {
            self.fs.needed_for_data = needed_for_data;
        }

        // The transfer can take long, and needs no index.
        self.release_indices();
        Ok(new)
    }
}
