//! Seals, which make a file's `data_version` name one content, whatever crashes.
//!
//! Data is overwritten in place before the inode is durable. So after a crash a file can hold new
//! bytes under its old version. A seal rules that out for the version that an archive holds. See
//! `docs/internals/storage/offline.md`.
//!
//! ```text
//!              Seal, sync             unseal                sync
//!   unsealed -------------> sealed ------------> pending ----------> unsealed
//!                              |                    ^
//!                              +--------------------+
//!                        truncation of offline data to 0
//! ```
//!
//! # Invariants
//!
//! * No byte of a file changes on the device while its durable inode is sealed. Whatever changes
//!   data calls [`await_writable`](OpAttempt::await_writable) first.
//! * Nor can other content be read meanwhile, although a truncation to 0 and later writes overwrite
//!   nothing: an eviction would bring the version back, and an agent would keep its wrong copy. A
//!   file with offline blocks needs its seal until it is empty, and then stays so until the sync.
//! * Each change that clears a seal raises the version.
//! * A file is *pending* from such a change until that is durable, also if its task ends. So is a
//!   file that has got another's blocks, has lost a [checksum](super::checksums), or has had its
//!   [exposed](super::exposed) last block copied. No task writes to a pending file.
//! * A file is sealed only while no write to it can be in flight: under its exclusive claim and
//!   its write lock, and not while it is [retained](super::retained) or has
//!   [unstable](super::exposed) blocks. So no evicted client can change a sealed file.

use super::unsynced::{ALL_BLOCKS, SYNC, Unsynced, UnsyncedChange};
use super::{OpAttempt, Stop};
use crate::client::op::Reply;
use crate::format::Ino;
use crate::format::exposure::Risk;
use crate::format::item::Inode;
use crate::mutant;

/// The pending files.
pub(super) type Pending = Unsynced<256>;

impl OpAttempt<'_, '_, '_, '_> {
    /// Seals a file, and answers with its version when that is durable.
    pub(super) fn seal(&mut self, ino: Ino) -> Result<Reply, Stop> {
        if self.task.sync.is_none() {
            let inode = self.lock_archived(ino)?;
            if !inode.sealed {
                mutant!(RetainedFileSealed => {
                    self.put_seal(ino, &inode, Inode { sealed: true, ..inode }, false)?;
                    return self.seal(ino);
                });
                self.await_fence(ino)?;
                self.await_risk_below(Risk::Unstable, ino, &(0..inode.size))?;
                self.put_seal(ino, &inode, Inode { sealed: true, ..inode }, false)?;
            }

            self.task.archive().answer = inode.data_version;
            self.fs.release_locks(self.cx, self.task);
        }

        mutant!(SealNotSynced => return Ok(Reply::Offset(self.task.archive().answer)));
        // An earlier seal, too, may not be durable yet.
        self.await_sync()?;
        Ok(Reply::Offset(self.task.archive().answer))
    }

    /// The barrier before a change of a file's data on the device. It clears the file's seal, and
    /// waits until that and every removal of a checksum are durable.
    ///
    /// If the file is sealed, the task must have its exclusive claim and its write lock. `seen` is
    /// its inode as read in this attempt, and has no offline data.
    pub(super) fn await_writable(&mut self, ino: Ino, seen: &Inode) -> Result<(), Stop> {
        if seen.sealed {
            let inode = self.archived_file(ino)?;
            let mut new = Inode { sealed: false, data_version: inode.data_version + 1, ..inode };
            // Programs that compare times must notice the change after a crash too.
            self.touch(&mut new);
            self.put_seal(ino, &inode, new, true)?;
            mutant!(UnsealAwaitedOnce => {
                self.fs.pending = Pending::default();
                return Err(SYNC.into());
            });
        }
        self.await_not_pending(ino)
    }

    /// Waits until the file is not pending. That is the whole barrier for a file without a seal.
    pub(super) fn await_not_pending(&mut self, ino: Ino) -> Result<(), Stop> {
        let is_pending = self.is_pending(ino);
        mutant!(WriteBeforeUnseal => let is_pending = false);
        if is_pending { Err(SYNC.into()) } else { Ok(()) }
    }

    /// Sets or clears a seal. That leaves the content, so the task can still be aborted.
    fn put_seal(&mut self, ino: Ino, old: &Inode, new: Inode, data: bool) -> Result<(), Stop> {
        let had_changed = self.task.changed;
        self.lock_indices(&[(Some(old), data)])?;

        self.fs.changes.clear();
        self.rewrite_inode(ino, old, new, data);
        if !new.sealed {
            self.fs.changes.make_pending(ino);
        }
        self.apply()?;

        self.task.changed = had_changed;
        Ok(())
    }

    /// Whether writes to the file still wait for a change to become durable.
    pub(super) fn is_pending(&mut self, ino: Ino) -> bool {
        self.pending().has(ino, &ALL_BLOCKS)
    }

    /// Waits until this many more files can be pending.
    pub(super) fn reserve_pending(&mut self, files: usize) -> Result<(), Stop> {
        self.pending().await_room(files)
    }

    /// Makes a file pending until all changes so far are durable.
    pub(super) fn note_pending(&mut self, ino: Ino) {
        self.fs.pending.forget(ino);
        self.fs.pending.push(UnsyncedChange {
            ino,
            blocks: ALL_BLOCKS,
            edits: self.cx.items.edits(),
        });
    }

    fn pending(&mut self) -> &Pending {
        self.unsynced(|fs| &mut fs.pending)
    }
}
