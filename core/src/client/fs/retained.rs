//! Retained files: those that evicted clients have declared, and may still write anywhere, because
//! they have not [marked](super::marks) their overwrites.
//!
//! The leader sends the set before it grants a lock that such a client has held.
//!
//! # Invariants
//!
//! * No block of a retained file is written or freed. A write, a truncation or a fallocate waits
//!   before it has changed anything, and holds no lock and no claim meanwhile. A deletion or a
//!   release is put off. Names, attributes and reads are not affected.
//! * No page of a retained file becomes dirty: a page read that a store may follow waits too. So
//!   write-back, which a revoke waits for, never waits for a fence.
//! * A file is retained only if it has been in the set, and has had blocks, ever since its lock was
//!   granted. So a file never becomes retained under a held lock, and a stale or widened
//!   declaration stops neither what this host was writing, nor its new files.
//! * When files leave the set, cached copies of their blocks are dropped: a late write may have
//!   changed them.

use super::{OpAttempt, Stop, Wait};
use crate::arena::{Arena, ArenaFull, LazyVec};
use crate::format::Ino;
use crate::format::file_set::{FileRange, FileSet};
use crate::format::key::FileBlock;
use crate::format::reload::{Record, RestoreError, Sink};
use crate::format::wire::message::Exclusions;
use crate::lock::client::LockClient;
use crate::lock::client::epochs::{Epoch, InodeGrant};
use crate::mutant;

/// Some of the inodes of one lock group.
type Bitmap = Exclusions;

/// The retained files under the grant that began an epoch.
#[derive(Debug, Clone, Copy, Default)]
struct UnderGrant {
    epoch: Epoch,
    files: Bitmap,
}

/// The retained files. See the module.
pub(in crate::client) struct Retained<'m> {
    /// The set that the leader has sent.
    files: FileSet,
    /// By the lock's slot. A grant without an entry is newer than the set, and retains all of it.
    by_lock: LazyVec<'m, UnderGrant>,
    /// The kernel has been given pages of a retained file.
    has_pages: bool,
    /// Such pages must be dropped.
    has_stale_pages: bool,
}

/// The files of these ranges in the group of a grant.
fn in_group(ranges: &[FileRange], grant: &InodeGrant) -> Bitmap {
    let mut files = Bitmap::NONE;
    for range in ranges {
        files.insert_range(grant.first, Ino(range.first.get())..=Ino(range.last.get()));
    }
    files
}

impl<'m> Retained<'m> {
    /// Reserves an entry for each of this many locks.
    pub(super) fn carve(arena: &mut Arena<'m>, locks: u32) -> Result<Retained<'m>, ArenaFull> {
        Ok(Retained {
            files: FileSet::EMPTY,
            by_lock: arena.lazy(locks)?,
            has_pages: false,
            has_stale_pages: false,
        })
    }

    /// The retained files under a grant.
    fn under(&mut self, grant: &InodeGrant) -> &mut Bitmap {
        self.by_lock.grow_to(grant.slot + 1, UnderGrant::default);
        let entry = &mut self.by_lock[grant.slot];
        if entry.epoch != grant.epoch {
            let files = in_group(self.files.ranges().records(), grant);
            *entry = UnderGrant { epoch: grant.epoch, files };
        }
        &mut entry.files
    }

    /// Replaces the set. Returns whether files have left it.
    pub(in crate::client) fn replace(
        &mut self,
        files: &FileSet,
        locks: &mut LockClient<'_>,
    ) -> bool {
        if files.is_empty() {
            self.by_lock.clear();
        } else {
            for grant in locks.inode_grants() {
                let staying = in_group(files.ranges().records(), &grant);
                self.under(&grant).intersect(&staying);
            }
        }
        mutant!(RetainedUnderHeldLock => self.by_lock.clear());
        let has_shrunk = !files.covers(&self.files);
        self.files = *files;
        mutant!(RetainedCopiesKept => return has_shrunk);
        if has_shrunk {
            locks.invalidate_copies();
            self.has_stale_pages |= self.has_pages;
            self.has_pages &= !files.is_empty();
        }
        has_shrunk
    }

    /// Whether the kernel's clean pages must be dropped. Clears the flag.
    pub(in crate::client) fn poll_stale_pages(&mut self) -> bool {
        core::mem::take(&mut self.has_stale_pages)
    }

    /// Saves the set, and the files in it that are not retained.
    pub(in crate::client) fn save(&self, locks: &LockClient<'_>, sink: &mut Sink<'_>) {
        sink(Record::Retention { reserved: [0, 0], has_pages: self.has_pages });
        let ranges = self.files.ranges().records();
        for range in ranges {
            sink(Record::Retained { files: *range });
        }
        for grant in locks.inode_grants() {
            let entry = self.by_lock.get(grant.slot).filter(|entry| entry.epoch == grant.epoch);
            let Some(entry) = entry else { continue };
            let is_exempt =
                |ino: &Ino| !entry.files.contains(*ino) && locks.lock_of(*ino) == grant.name;
            let mut exempt =
                in_group(ranges, &grant).inodes(grant.first).filter(is_exempt).peekable();
            while let Some(first) = exempt.next() {
                let mut last = first;
                while let Some(next) = exempt.next_if(|next| next.0 - 1 == last.0) {
                    last = next;
                }
                let files = FileRange::new(first, last);
                sink(Record::RetainedExempt { files, epoch: grant.epoch.0 });
            }
        }
    }

    /// Restores one of those records, after the locks.
    pub(in crate::client) fn restore(
        &mut self,
        locks: &LockClient<'_>,
        record: &Record,
    ) -> Result<(), RestoreError> {
        match *record {
            Record::Retention { reserved: _, has_pages } => self.has_pages = has_pages,
            Record::Retained { files } => self.restore_range(locks, files),
            Record::RetainedExempt { files: range, epoch } => {
                let first = range.first.get();
                if let Some(grant) = locks.grant_of(Ino(first)).filter(|it| it.epoch.0 <= epoch) {
                    let exempt = in_group(&[range], &grant).inodes(grant.first);
                    let retained = self.under(&grant);
                    exempt.for_each(|ino| retained.remove(ino));
                }
            }
            _ => return Err(RestoreError::Unknown),
        }
        Ok(())
    }

    /// Retains the files of a range under all grants.
    fn restore_range(&mut self, locks: &LockClient<'_>, range: FileRange) {
        let mut files = self.files;
        files.add(range);

        for grant in locks.inode_grants() {
            let retained = self.under(&grant);
            retained.insert_range(grant.first, Ino(range.first.get())..=Ino(range.last.get()));
            retained.intersect(&in_group(files.ranges().records(), &grant));
        }
        self.files = files;
    }

    /// Records that the kernel may be given pages of unstable [exposed](super::exposed) blocks.
    pub(super) fn note_pages_in_place(&mut self) {
        self.has_pages = true;
    }

    /// Has those dropped, because their client may have been fenced.
    pub(in crate::client) fn drop_pages(&mut self) {
        self.has_stale_pages |= self.has_pages;
    }

    /// Records that the kernel is given pages of this file.
    pub(super) fn note_pages(&mut self, ino: Ino) {
        self.has_pages |= self.files.contains(ino);
    }
}

impl OpAttempt<'_, '_, '_, '_> {
    /// Whether an evicted client may still write blocks of this file, whose lock the task holds.
    /// Once that is false, it stays so while the mount has the lock.
    pub(super) fn is_retained(&mut self, ino: Ino) -> Result<bool, Stop> {
        if !self.fs.retained.files.contains(ino) {
            return Ok(false);
        }
        let grant = self.cx.locks.grant_of(ino).expect("the task holds the file's lock");
        if !self.fs.retained.under(&grant).contains(ino) {
            return Ok(false);
        }
        let has_blocks = self.extent(ino, FileBlock(0))?.is_some();
        if !has_blocks {
            self.fs.retained.under(&grant).remove(ino);
        }
        Ok(has_blocks)
    }

    /// Waits, without locks, while the file is [retained](Self::is_retained).
    pub(super) fn await_fence(&mut self, ino: Ino) -> Result<(), Stop> {
        mutant!(RetainedFileWritten => return Ok(()));
        if self.is_retained(ino)? {
            mutant!(FenceAwaitedUnderLock => return Err(Wait::Fence.into()));
            self.fs.release_locks(self.cx, self.task);
            return Err(Wait::Fence.into());
        }
        Ok(())
    }
}
