//! The reader's list of snapshots, and the translation of a view's inode numbers.
//!
//! A fill lies within one lock group, and so within one view. Keys change only in their inode
//! number, which keeps their order. The directory of a back reference stays the live one.

use crate::arena::{Arena, ArenaFull};
use crate::client::items;
use crate::error::Corruption;
use crate::format::Ino;
use crate::format::item::{DirentRecord, Time, ValueBuf};
use crate::format::key::{ItemKey, Key, KeyBytes, Zone};
use crate::format::snapshots::{Snapshot, SnapshotState, SnapshotTable, View};
use crate::mutant;
use zerocopy::{FromBytes, transmute};

/// What a mount has of the leader's list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Knowledge {
    /// Its first parts, if any.
    Partial,
    Complete,
    /// All of a list that may have changed since.
    Outdated,
}

/// The snapshots that are ready, as far as they are known.
pub struct KnownSnapshots<'m> {
    table: SnapshotTable<'m>,
    knowledge: Knowledge,
    /// The time of their last change, if the leader has told it.
    pub changed: Option<Time>,
    /// The live tree is an earlier state too, as on a copy of the device. Nothing can stage its
    /// offline files.
    pub is_live_tree_old: bool,
}

impl<'m> KnownSnapshots<'m> {
    pub(super) fn carve(arena: &mut Arena<'m>) -> Result<KnownSnapshots<'m>, ArenaFull> {
        Ok(KnownSnapshots {
            table: SnapshotTable::carve(arena)?,
            knowledge: Knowledge::Partial,
            changed: None,
            is_live_tree_old: false,
        })
    }

    /// All of them, if they are known.
    #[must_use]
    pub fn ready(&self) -> Option<&[Snapshot]> {
        (self.knowledge == Knowledge::Complete).then(|| self.table.all())
    }

    /// All that were ready when they were last known. Only reads that began then may use these.
    #[must_use]
    pub fn last_known(&self) -> Option<&[Snapshot]> {
        (self.knowledge != Knowledge::Partial).then(|| self.table.all())
    }

    /// Takes the next snapshots of a list, in any state.
    pub fn extend(
        &mut self,
        next: impl Iterator<Item = Snapshot>,
        is_last: bool,
    ) -> Result<(), Corruption> {
        if self.knowledge == Knowledge::Outdated {
            self.table.clear();
        }
        self.knowledge = Knowledge::Partial;

        next.filter(|it| it.state == SnapshotState::Ready)
            .try_for_each(|it| self.table.push(&it))?;
        if is_last {
            self.knowledge = Knowledge::Complete;
        }
        Ok(())
    }

    /// Makes them unknown. Until they are known again, only a read that has begun may request a
    /// fill of a view.
    pub fn forget(&mut self) {
        match self.knowledge {
            Knowledge::Partial => self.table.clear(),
            Knowledge::Complete | Knowledge::Outdated => self.knowledge = Knowledge::Outdated,
        }
        self.changed = None;
    }

    pub(super) fn view_of(&self, key: &items::Key) -> Option<View> {
        View::find(self.last_known()?, inode_of(key)?)
    }
}

/// The inode whose item has this key.
#[must_use]
pub fn inode_of(key: &items::Key) -> Option<Ino> {
    let bytes: KeyBytes = transmute!(*key);
    let key = Key::from(bytes);
    (key.zone == Zone::Fs as u8).then_some(Ino(key.first))
}

/// A key of the item cache, as the runs have it.
pub(super) fn stored_key(view: Option<&View>, key: &items::Key) -> KeyBytes {
    let bytes: KeyBytes = transmute!(*key);
    let Some(view) = view else { return bytes };
    let key = Key::from(bytes);
    Key { first: view.twin(Ino(key.first)).0, ..key }.into()
}

/// A key of the runs, as the item cache has it.
pub(super) fn shown_key(view: Option<&View>, bytes: &KeyBytes) -> items::Key {
    let Some(view) = view else { return transmute!(*bytes) };
    let key = Key::from(*bytes);
    let first = view.shown(Ino(key.first)).expect("a fill stays within its view").0;
    transmute!(KeyBytes::from(Key { first, ..key }))
}

/// A value of the runs, as the item cache has it. An entry that names no inode of the view becomes
/// invalid.
pub(super) fn shown_value<'v>(
    view: &View,
    key: &KeyBytes,
    value: &'v [u8],
    room: &'v mut ValueBuf,
) -> &'v [u8] {
    mutant!(EntryNotRelocated => return value);
    let Ok(ItemKey::Dirent { .. } | ItemKey::Readdir { .. } | ItemKey::Backref { .. }) =
        ItemKey::parse(&(*key).into())
    else {
        return value;
    };
    let copy = &mut room[..value.len()];
    copy.copy_from_slice(value);
    if let Ok((entry, _)) = DirentRecord::mut_from_prefix(copy) {
        entry.ino = view.shown(entry.ino.into()).unwrap_or_default().into();
    }
    copy
}
