//! Unchanged files, whose cached blocks stay valid while their lock is with other clients.
//!
//! One lock covers many files. So the mount remembers the `data_version` of those that it reads,
//! and the [epoch](crate::lock::client::epochs) since which their copies are valid.
//!
//! The version alone is no proof. A write whose client ends before the commit changes the device
//! but not the version: it is *unversioned*. So is a removal of checksums that no change follows,
//! and any failed write counts as such. The leader sends a *notice* after each of these, before it
//! grants the file's lock again.
//!
//! # Invariants
//!
//! * A file keeps its `since` under a new grant only if it has the same version, is not sealed, and
//!   no notice has arrived since its last use. A release and a stage change the addresses and not
//!   the version, but they need a seal, and clearing that raises the version.
//! * No file keeps it between a greeting and the first notice, nor while the leader says that some
//!   client does not report its unversioned writes.
//! * The kernel's pages of a file are valid while its record says so. That ends when `since` moves,
//!   and when the record leaves the table.
//! * This client reports its own before it sends another lock message.

use super::{OpAttempt, Task};
use crate::arena::{Arena, ArenaFull};
use crate::format::Ino;
use crate::format::item::Inode;
use crate::format::snapshots::InoKind;
use crate::indexed::{Indexed, Record};
use crate::lock::client::epochs::{Epoch, Epochs};
use crate::mutant;

/// How often the replacement passes over a file whose copies are older than its grant. One pass
/// over a large tree then does not displace it.
const SPARED_TURNS: u8 = 64;

#[derive(Debug, Clone, Copy)]
struct File {
    ino: Ino,
    version: u64,
    since: Epoch,
    /// The epoch of the grant, and the number of notices, at its last use.
    granted: Epoch,
    notices: u64,
    /// If the kernel's pages are valid: the epoch of the grant that last covered them.
    pages: Option<Epoch>,
    spared_turns: u8,
    /// This client has read it at this version.
    is_read: bool,
}

impl Record for File {
    type Key = Ino;

    fn index_of(_: &Ino) -> usize {
        0
    }

    fn key(&self, _: usize) -> Option<Ino> {
        Some(self.ino)
    }
}

/// A change of this client to the version of a file.
#[derive(Debug, Clone, Copy)]
pub(super) struct NewVersion {
    ino: Ino,
    /// `None` if the file was sealed.
    old: Option<u64>,
    new: u64,
}

impl NewVersion {
    /// That of a rewritten inode, if it has one.
    pub(super) fn of(ino: Ino, old: &Inode, new: &Inode) -> Option<NewVersion> {
        let is_sealed = old.sealed;
        mutant!(UnsealingKeepsCopies => let is_sealed = false);
        let (old, new) = (old.data_version, new.data_version);
        (new > old).then_some(NewVersion { ino, old: (!is_sealed).then_some(old), new })
    }
}

/// The remembered files. See the module.
pub(in crate::client) struct Unchanged<'m> {
    files: Indexed<'m, File, 1>,
    /// The next slot to replace.
    hand: u32,
    notices: u64,
    are_versions_reliable: bool,
    /// The leader has yet to learn of an unversioned write.
    is_report_due: bool,
}

impl<'m> Unchanged<'m> {
    /// Reserves room for this many files.
    pub(super) fn carve(arena: &mut Arena<'m>, files: u32) -> Result<Unchanged<'m>, ArenaFull> {
        Ok(Unchanged {
            files: Indexed::carve(arena, files.max(1))?,
            hand: 0,
            notices: 0,
            are_versions_reliable: false,
            is_report_due: false,
        })
    }

    /// Handles a notice. A greeting counts as one that promises nothing.
    pub(in crate::client) fn on_notice(&mut self, are_versions_reliable: bool) {
        (self.notices, self.are_versions_reliable) = (self.notices + 1, are_versions_reliable);
    }

    /// Whether the leader has yet to learn of an unversioned write.
    pub(in crate::client) fn is_report_due(&self) -> bool {
        self.is_report_due
    }

    /// Records that the report is sent, or that this leader needs none.
    pub(in crate::client) fn on_reported(&mut self) {
        self.is_report_due = false;
    }

    /// Records that a task begins a transfer which changes this file.
    pub(super) fn begin_write(&mut self, task: &mut Task, ino: Ino) {
        self.is_report_due |= task.unversioned.replace(ino).is_some_and(|other| other != ino);
    }

    /// Records that a task releases the lock of an inode.
    pub(super) fn on_released(&mut self, task: &mut Task) {
        mutant!(FailedWriteUnreported => return);
        self.is_report_due |= task.unversioned.take().is_some();
    }

    /// Records a task's change. The platform keeps its copies current through that.
    pub(super) fn on_changed(&mut self, task: &mut Task, NewVersion { ino, old, new }: NewVersion) {
        task.unversioned.take_if(|it| *it == ino);
        if let Some(slot) = self.files.find(ino).filter(|at| Some(self.files[*at].version) == old) {
            self.files.update(slot, |file| *file = File { version: new, is_read: false, ..*file });
        }
    }

    /// The epoch since which no other client has changed a file, whose lock is in use. The
    /// grant alone proves that for `since`.
    fn since(
        &mut self,
        (ino, inode): (Ino, &Inode),
        (granted, since): (Epoch, Epoch),
        is_read: bool,
    ) -> Epoch {
        let (version, notices) = (inode.data_version, self.notices);
        let mut new =
            File { ino, version, since, granted, notices, pages: None, spared_turns: 0, is_read };
        let Some(slot) = self.files.find(ino) else {
            if is_read {
                self.insert(new);
            }
            return since;
        };
        let (old, is_sealed) = (self.files[slot], inode.sealed);
        new.is_read |= old.is_read && old.version == version;
        mutant!(SealedFileKeepsCopies => let is_sealed = false);
        mutant!(ChangedFileKeepsCopies => let version = old.version);
        let is_proof = self.are_versions_reliable && old.notices == notices && !is_sealed;
        if old.granted == granted || (is_proof && old.version == version) {
            // Between its transfers, a write does not read the inode again.
            (new.since, new.version) = (old.since, old.version.max(version));
            new.spared_turns = if old.since < granted { SPARED_TURNS } else { 0 };
            new.pages = old.pages;
        }
        mutant!(ChangedFileKeepsPages => new.pages = old.pages);
        self.files.update(slot, |file| *file = new);
        new.since
    }

    /// Whether this client has read a file at its current version.
    pub(super) fn is_as_last_read(&self, ino: Ino, inode: &Inode) -> bool {
        let file = self.files.find(ino).map(|slot| &self.files[slot]);
        file.is_some_and(|file| file.is_read && file.version == inode.data_version)
    }

    /// The epoch of the grant that last covered a file's pages, if they were valid at its last use.
    fn pages(&self, ino: Ino) -> Option<Epoch> {
        self.files[self.files.find(ino)?].pages
    }

    fn set_pages(&mut self, ino: Ino, granted: Option<Epoch>) {
        if let Some(slot) = self.files.find(ino) {
            self.files.update(slot, |file| file.pages = granted);
        }
    }

    /// Adds a file, unless the table is full and the one at the hand is spared.
    fn insert(&mut self, new: File) {
        if self.files.insert(new).is_none() {
            self.hand = (self.hand + 1) % self.files.len();
            self.files.update(self.hand, |old| match old.spared_turns {
                0 => *old = new,
                _ => old.spared_turns -= 1,
            });
        }
    }
}

impl OpAttempt<'_, '_, '_, '_> {
    /// The epochs for a transfer of a file whose lock the task holds.
    pub(super) fn transfer_epochs(&mut self, file: (Ino, &Inode), is_read: bool) -> Option<Epochs> {
        let (granted, epochs) = self.cx.locks.granted(file.0).zip(self.cx.locks.epochs(file.0))?;
        if self.kind_of(file.0) != InoKind::Live {
            return Some(epochs);
        }
        let since = self.fs.unchanged.since(file, (granted, epochs.since), is_read);
        Some(self.cx.locks.epochs_since(since))
    }

    /// Records that the kernel gets pages of a file, after their transfer.
    pub(super) fn note_pages_read(&mut self, ino: Ino) {
        self.fs.unchanged.set_pages(ino, self.cx.locks.granted(ino));
    }

    /// Whether a file's pages were read under an earlier grant, and no open has followed.
    pub(super) fn has_lost_pages_while_open(&self, ino: Ino) -> bool {
        let covered = self.fs.unchanged.pages(ino);
        covered.is_some() && covered != self.cx.locks.granted(ino)
    }

    /// Lets the lock that the task holds cover the kernel's pages of a file, if they are still
    /// valid. Returns whether it does.
    pub(super) fn cover_unchanged_pages(&mut self, ino: Ino, inode: &Inode) -> bool {
        if self.fs.unchanged.pages(ino).is_none() {
            return false;
        }

        // This compares the record with the inode.
        self.transfer_epochs((ino, inode), false);
        let locks = &mut *self.cx.locks;
        let is_valid = |covered: Epoch| locks.epochs_since(covered).since == covered;
        let is_covered =
            self.fs.unchanged.pages(ino).is_some_and(is_valid) && locks.cover_pages(ino);
        self.fs.unchanged.set_pages(ino, locks.granted(ino).filter(|_| is_covered));
        if is_covered {
            self.fs.retained.note_pages(ino);
        }
        is_covered
    }

    /// Invalidates the copies of a file. The lock client does that for a class of inode numbers,
    /// which does not concern the other files that are remembered.
    pub(super) fn invalidate_copies_of(&mut self, ino: Ino) {
        self.cx.locks.invalidate_copies_of(ino);
        if let Some(slot) = self.fs.unchanged.files.find(ino) {
            self.fs.unchanged.files.remove(slot);
        }
    }
}
