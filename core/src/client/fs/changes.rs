//! The edits of one change: collected during planning, then applied atomically.
//!
//! One operation changes several items, such as an inode, its extents and its index entries, and no
//! transaction may have only some of them. But an operation can stop at any read. So it collects
//! its edits here, where they have no effect, and the next attempt begins again with none. See
//! "Operations are atomic" in `docs/internals/README.md`.
//!
//! # Invariants
//!
//! * Each key is edited once.
//! * No change is larger than [`change_needs`].
//! * A change is applied only if the client holds blocks that its [`Effect`] may use.

use super::pools::admission::{Attempts, Effect};
use super::quotas::Charges;
use super::read::{FoundEntry, fill, value_buf};
use super::unchanged::NewVersion;
use super::{OpAttempt, Stop, Wait};
use crate::arena::{Arena, ArenaFull};
use crate::client::items::key::key_bytes;
use crate::client::items::{self, Edit, Needs};
use crate::client::op::OpError;
use crate::format::counter::Figure;
use crate::format::item::{Dirent, FileExtent, FileKind, INODE_BYTES_MAX, Inode, VALUE_BYTES_MAX};
use crate::format::key::{ItemKey, Key, XATTR_PARTS_MAX};
use crate::format::run::RunItemHeader;
use crate::format::{BLOCK_BYTES, Ino};
use crate::lock::{LockName, Scope};
use heapless::Vec;
use zerocopy::IntoBytes;

/// Edits in the largest change: all parts of an xattr, the inode, its move in one index, and the
/// counters of its three accounts. An xattr with tags is not charged, and implies two items.
const EDITS_MAX: usize = XATTR_PARTS_MAX as usize + 6;

/// Total value bytes in such a change. The last part is short, which leaves room for the counters.
const BYTES_MAX: usize = XATTR_PARTS_MAX as usize * VALUE_BYTES_MAX + INODE_BYTES_MAX;

/// Per-item overhead in a run, in bytes.
const ITEM_BYTES: usize = size_of::<RunItemHeader>() + 2;

/// The size of the largest change: the minimum for [`items::Limits::change`].
#[must_use]
pub const fn change_needs() -> Needs {
    Needs { items: EDITS_MAX as u32, value_bytes: BYTES_MAX as u32 }
}

/// The kinds of [`Edit`]. A *blind* one does not read the item first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Create,
    Replace,
    Put,
    Delete,
    CreateBlind,
    DeleteBlind,
}

#[derive(Debug, Clone, Copy)]
struct Entry {
    kind: Kind,
    key: Key,
    /// The place of the value in [`Changes::bytes`].
    at: u32,
    len: u32,
}

/// The edits collected so far.
pub(super) struct Changes<'m> {
    entries: Vec<Entry, EDITS_MAX>,
    bytes: &'m mut [u8],
    len: usize,
    /// The changes of usage that the edits of inodes imply.
    pub(super) charges: Charges,
    /// The files that the change makes [pending](super::seals).
    pending: Vec<Ino, 2>,
    versions: Vec<NewVersion, 2>,
}

impl<'m> Changes<'m> {
    pub(super) fn carve(arena: &mut Arena<'m>) -> Result<Changes<'m>, ArenaFull> {
        let bytes = arena.slice(BYTES_MAX as u32, |_| 0)?;
        Ok(Changes {
            entries: Vec::new(),
            bytes,
            len: 0,
            charges: Charges::default(),
            pending: Vec::new(),
            versions: Vec::new(),
        })
    }

    pub(super) fn clear(&mut self) {
        self.entries.clear();
        self.charges.clear();
        self.pending.clear();
        self.versions.clear();
        self.len = 0;
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Has writes to this file wait until the change is durable.
    pub(super) fn make_pending(&mut self, ino: Ino) {
        if !self.pending.contains(&ino) {
            self.pending.push(ino).expect("a change concerns the data of at most two files");
        }
    }

    fn add(&mut self, kind: Kind, key: Key, value: &[u8]) {
        self.bytes[self.len..self.len + value.len()].copy_from_slice(value);
        let entry = Entry { kind, key, at: self.len as u32, len: value.len() as u32 };
        self.len += value.len();

        debug_assert!(self.entries.iter().all(|entry| entry.key != key));
        let added = self.entries.push(entry);
        assert!(added.is_ok(), "a change has at most EDITS_MAX edits");
    }

    pub(super) fn create(&mut self, key: Key, value: &[u8]) {
        self.add(Kind::Create, key, value);
    }

    pub(super) fn replace(&mut self, key: Key, value: &[u8]) {
        self.add(Kind::Replace, key, value);
    }

    pub(super) fn put(&mut self, key: Key, value: &[u8]) {
        self.add(Kind::Put, key, value);
    }

    pub(super) fn delete(&mut self, key: Key) {
        self.add(Kind::Delete, key, &[]);
    }

    pub(super) fn create_blind(&mut self, key: Key) {
        self.add(Kind::CreateBlind, key, &[]);
    }

    pub(super) fn put_blind(&mut self, key: Key, value: &[u8]) {
        self.add(Kind::CreateBlind, key, value);
    }

    pub(super) fn delete_blind(&mut self, key: Key) {
        self.add(Kind::DeleteBlind, key, &[]);
    }

    /// Creates the three items of a directory entry.
    pub(super) fn create_entry(&mut self, dir: Ino, entry: &Dirent<'_>) {
        let mut buf = [0; VALUE_BYTES_MAX];
        let value = entry.emit(&mut buf);
        self.create(Key::dirent(dir, entry.hash, entry.pos), value);
        self.create(Key::readdir(dir, entry.pos), value);
        self.create(Key::backref(entry.ino, dir, entry.pos), value);
    }

    /// Points an entry's three items at another inode than `old`.
    pub(super) fn replace_entry(&mut self, dir: Ino, old: Ino, entry: &Dirent<'_>) {
        let mut buf = [0; VALUE_BYTES_MAX];
        let value = entry.emit(&mut buf);
        self.replace(Key::dirent(dir, entry.hash, entry.pos), value);
        self.replace(Key::readdir(dir, entry.pos), value);
        self.delete(Key::backref(old, dir, entry.pos));
        self.create(Key::backref(entry.ino, dir, entry.pos), value);
    }

    /// Deletes an entry's three items.
    pub(super) fn delete_entry(&mut self, dir: Ino, found: &FoundEntry) {
        self.delete(Key::dirent(dir, found.hash, found.pos));
        self.delete(Key::readdir(dir, found.pos));
        self.delete(Key::backref(found.ino, dir, found.pos));
    }

    /// Creates an extent item, or replaces it if it `existed`.
    pub(super) fn put_extent(&mut self, ino: Ino, extent: &FileExtent, existed: bool) {
        let key = Key::extent(ino, extent.last);
        let value = extent.emit();
        let kind = if existed { Kind::Replace } else { Kind::Create };
        self.add(kind, key, value.as_bytes());
    }

    fn edits(&self) -> impl Iterator<Item = Edit<'_>> {
        self.entries.iter().map(|entry| {
            let key = key_bytes(&entry.key);
            let value = &self.bytes[entry.at as usize..(entry.at + entry.len) as usize];
            match entry.kind {
                Kind::Create => Edit::Create { key, value },
                Kind::Replace => Edit::Replace { key, value },
                Kind::Put => Edit::Put { key, value },
                Kind::Delete => Edit::Delete { key },
                Kind::CreateBlind => Edit::CreateBlind { key, value },
                Kind::DeleteBlind => Edit::DeleteBlind { key },
            }
        })
    }
}

impl OpAttempt<'_, '_, '_, '_> {
    /// Adds a new inode, with its index entries.
    pub(super) fn create_inode(&mut self, ino: Ino, mut inode: Inode) -> Inode {
        inode.meta_seq = self.cx.feed_seq;
        inode.data_seq = self.cx.feed_seq;
        let inode = self.charge(None, inode);

        let changes = &mut self.fs.changes;
        changes.create(Key::inode(ino), inode.emit().as_bytes());
        changes.create_blind(Key::meta_seq(inode.meta_seq, ino));
        if inode.kind == FileKind::Regular {
            changes.create_blind(Key::data_seq(inode.data_seq, ino));
        }
        inode
    }

    /// Rewrites an inode, and moves its index entries to the open transaction if they aren't there.
    pub(super) fn rewrite_inode(&mut self, ino: Ino, old: &Inode, new: Inode, data: bool) {
        let mut new = self.charge(Some(old), new);
        let seq = self.cx.feed_seq;
        let changes = &mut self.fs.changes;

        // The inode names its index entries, so they can be moved without being read.
        if old.meta_seq != seq {
            changes.create_blind(Key::meta_seq(seq, ino));
            changes.delete_blind(Key::meta_seq(old.meta_seq, ino));
        }
        if data && new.kind == FileKind::Regular && old.data_seq != seq {
            changes.create_blind(Key::data_seq(seq, ino));
            changes.delete_blind(Key::data_seq(old.data_seq, ino));
        }

        changes.versions.extend(NewVersion::of(ino, old, &new));
        new.meta_seq = seq;
        if data {
            new.data_seq = seq;
        }
        changes.replace(Key::inode(ino), new.emit().as_bytes());
    }

    /// Applies all collected edits, or stops without changing anything.
    pub(super) fn apply(&mut self) -> Result<(), Stop> {
        self.apply_as(None)
    }

    /// The effect of the collected edits, judged by the bytes added and removed. A change that
    /// writes more than a block counts as growth, so that deletes never need much space at a time.
    pub(super) fn effect(&mut self) -> Result<Effect, Stop> {
        let mut added = 0;
        let mut removed = 0;
        for at in 0..self.fs.changes.entries.len() {
            let Entry { kind, key, len, .. } = self.fs.changes.entries[at];
            // A counter nearly always replaces an earlier version.
            if key.is_quota() || ItemKey::parse(&key).is_ok_and(|key| Figure::of(&key).is_some()) {
                continue;
            }

            if matches!(kind, Kind::Create | Kind::CreateBlind | Kind::Replace | Kind::Put) {
                added += ITEM_BYTES + len as usize;
            }
            removed += match kind {
                Kind::Create | Kind::CreateBlind | Kind::Put => 0,
                Kind::DeleteBlind => ITEM_BYTES,
                Kind::Replace | Kind::Delete => {
                    ITEM_BYTES + self.get(key, &mut value_buf())?.map_or(0, <[u8]>::len)
                }
            };
        }

        Ok(if added > removed.min(BLOCK_BYTES) { Effect::Grows } else { Effect::Frees })
    }

    /// Waits for a loan of blocks for runs, or fails if there is no space for such a change.
    fn want_runs(&mut self, effect: Effect) -> Stop {
        let task = &mut *self.task;
        let is_full = self.cx.blocks.runs.want(effect, &mut task.needs_since, &mut task.attempts);
        if is_full { OpError::NoSpace.into() } else { Wait::Blocks.into() }
    }

    /// Waits until changes of this effect are admitted.
    pub(super) fn await_admission(&mut self, effect: Effect) -> Result<(), Stop> {
        if self.cx.blocks.runs.admits(effect) { Ok(()) } else { Err(self.want_runs(effect)) }
    }

    /// As [`apply`](Self::apply). `effect` is given where the size of the edits does not show it.
    pub(super) fn apply_as(&mut self, effect: Option<Effect>) -> Result<(), Stop> {
        // Judging the effect reads items, so that is done only when space is short.
        let effect_of = |attempt: &mut Self| effect.map_or_else(|| attempt.effect(), Ok);
        if !self.cx.blocks.runs.admits(Effect::Grows) {
            let effect = effect_of(self)?;
            self.await_admission(effect)?;
        }

        match self.apply_admitted() {
            // Nothing is dirty, so no commit would help: the blocks for runs are too few for this
            // change.
            Err(Stop::Wait(Wait::Durable)) if self.cx.items.usage().dirty_items == 0 => {
                let effect = effect_of(self)?;
                Err(self.want_runs(effect))
            }
            result => result,
        }
    }

    /// Applies edits that leave the file's content, so that the task can still be aborted.
    pub(super) fn apply_invisible(&mut self, effect: Effect) -> Result<(), Stop> {
        if !self.fs.changes.is_empty() {
            let changed = self.task.changed;
            self.apply_as(Some(effect))?;
            self.task.changed = changed;
        }
        Ok(())
    }

    /// Likewise edits that a full volume admits, and for which no fdatasync needs to wait.
    pub(super) fn apply_bookkeeping(&mut self) -> Result<(), Stop> {
        let needed_for_data = self.fs.needed_for_data;
        self.apply_invisible(Effect::Frees)?;
        self.fs.needed_for_data = needed_for_data;
        Ok(())
    }

    /// Plans the edits in the item cache, and applies them.
    fn apply_admitted(&mut self) -> Result<(), Stop> {
        self.reserve_pending(self.fs.changes.pending.len())?;
        self.put_counters()?;

        // Built in place: moving the vector would copy its full capacity.
        let mut edits = Vec::<_, EDITS_MAX>::new();
        edits.extend(self.fs.changes.edits());
        let plan = loop {
            match self.cx.items.plan(&edits) {
                Ok(plan) => break plan,
                Err(items::Stop::Wait(items::Wait::Fill(miss))) => {
                    fill(self.cx, &mut self.fills, &miss)?;
                }
                Err(items::Stop::Wait(items::Wait::Durable)) => return Err(Wait::Durable.into()),
                Err(items::Stop::Wait(items::Wait::Batch)) => {
                    return Err(Wait::Batch.into());
                }
                // Planning has read every item, so this is corruption: an entry lacks one of its
                // items, or an index is inconsistent.
                Err(items::Stop::Fail(_)) => return Err(OpError::Io.into()),
            }
        };

        // From here on, nothing stops.
        self.cx.items.apply(plan, &edits);
        drop(edits);
        self.on_applied();
        Ok(())
    }

    /// Records what follows from the edits that have just been applied.
    fn on_applied(&mut self) {
        self.record_charges();
        while let Some(version) = self.fs.changes.versions.pop() {
            self.fs.unchanged.on_changed(self.task, version);
        }
        while let Some(ino) = self.fs.changes.pending.pop() {
            self.note_pending(ino);
        }

        // A dirty lock is not released before this transaction is durable.
        for entry in self.fs.changes.entries.iter().filter(|entry| !entry.key.is_quota()) {
            let name = LockName::covering(&entry.key).expect("other items are under a lock");
            let is_inode = matches!(name.scope(), Scope::Group(_));
            let name = if is_inode { self.cx.locks.lock_of(Ino(entry.key.first)) } else { name };
            assert!(self.task.held.contains(&name), "the task holds the lock of each edited key");
            self.cx.locks.mark_dirty(&name, self.cx.seq);
        }

        self.fs.needed_for_data = self.cx.items.edits();
        self.task.changed = true;
        self.task.needs_since = None;
        self.task.attempts = Attempts::default();
    }
}
