//! The table of held locks, in a client and in the leader.
//!
//! # Invariants
//!
//! * No two locks of one owner and file overlap, and no two of one kind are adjacent.
//! * A change is applied completely or, if there is no room, not at all. Unlocking whole locks
//!   needs no room.
//! * An operation takes logarithmic time for each lock that it overlaps.

use super::{File, FileLock, Kind, Owner, Span};
use crate::arena::{Arena, ArenaFull};
use crate::format::{ClientId, Ino};
use crate::indexed::{Indexed, Record};
use core::ops::RangeInclusive;

/// The table is full.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Full;

#[derive(Debug, Clone, Copy)]
struct Held {
    lock: FileLock,
    /// The user whose share it counts against.
    user: u32,
    /// The client has yet to report it to the leader.
    is_unreported: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    /// By first byte.
    Span(File, Kind, u64),
    /// By last byte.
    Owned(Owner, File, u64),
    /// By open file and owner id.
    Handle(File, u64, u64),
    Unreported(File),
    User(u32),
}

impl Record for Held {
    type Key = Key;

    fn index_of(key: &Key) -> usize {
        match key {
            Key::Span(..) => 0,
            Key::Owned(..) => 1,
            Key::Handle(..) => 2,
            Key::Unreported(_) => 3,
            Key::User(_) => 4,
        }
    }

    fn key(&self, index: usize) -> Option<Key> {
        let FileLock { file, owner, kind, span, handle, .. } = self.lock;
        match index {
            0 => Some(Key::Span(file, kind, span.first)),
            1 => Some(Key::Owned(owner, file, span.last)),
            2 => Some(Key::Handle(file, handle, owner.id)),
            3 => self.is_unreported.then_some(Key::Unreported(file)),
            _ => Some(Key::User(self.user)),
        }
    }

    fn reach(&self) -> u64 {
        self.lock.span.last
    }
}

/// Held locks, with the first `N` indexes of [`Key`].
pub(super) struct Table<'m, const N: usize>(Indexed<'m, Held, N>);

/// The leader's table.
pub(super) type LeaderTable<'m> = Table<'m, 2>;
/// A client's table.
pub(super) type ClientTable<'m> = Table<'m, 5>;

fn of_files(first: File, last: File) -> RangeInclusive<Key> {
    Key::Span(first, Kind::Shared, 0)..=Key::Span(last, Kind::Exclusive, u64::MAX)
}

impl<'m, const N: usize> Table<'m, N> {
    /// Reserves room for this many locks.
    pub(super) fn carve(arena: &mut Arena<'m>, locks: u32) -> Result<Self, ArenaFull> {
        Indexed::carve(arena, locks).map(Table)
    }

    pub(super) fn clear(&mut self) {
        self.0.clear();
    }

    pub(super) fn len(&self) -> u32 {
        self.0.len()
    }

    /// The locks of a file.
    pub(super) fn of(&self, file: File) -> impl Iterator<Item = &FileLock> {
        self.0.range(of_files(file, file)).map(|slot| &self.0[slot].lock)
    }

    /// The number of locks of a file.
    pub(super) fn count(&self, file: File) -> u32 {
        self.0.count(of_files(file, file))
    }

    /// The lock that follows `skip` others of a file.
    pub(super) fn nth(&self, file: File, skip: u32) -> Option<&FileLock> {
        self.0.nth(of_files(file, file), skip).map(|slot| &self.0[slot].lock)
    }

    /// All locks.
    pub(super) fn all(&self) -> impl Iterator<Item = &FileLock> {
        self.0.iter().map(|held| &held.lock)
    }

    /// All locks, each with its user and whether it is still to be reported.
    pub(super) fn records(&self) -> impl Iterator<Item = (&FileLock, u32, bool)> {
        self.0.iter().map(|held| (&held.lock, held.user, held.is_unreported))
    }

    /// Adds one of another table's [`records`](Self::records).
    pub(super) fn restore(
        &mut self,
        lock: &FileLock,
        user: u32,
        is_unreported: bool,
    ) -> Result<(), Full> {
        self.0.insert(Held { lock: *lock, user, is_unreported }).map(drop).ok_or(Full)
    }

    fn conflicts_of_kind(&self, wanted: FileLock, kind: Kind) -> impl Iterator<Item = &FileLock> {
        let FileLock { file, owner, span, .. } = wanted;
        let keys = Key::Span(file, kind, 0)..=Key::Span(file, kind, span.last);
        let locks = self.0.reaching(keys, span.first).map(|slot| &self.0[slot].lock);
        locks.filter(move |lock| lock.owner != owner)
    }

    /// The locks that conflict with this one.
    pub(super) fn conflicts(&self, wanted: FileLock) -> impl Iterator<Item = &FileLock> {
        wanted.kind.conflicts().iter().flat_map(move |kind| self.conflicts_of_kind(wanted, *kind))
    }

    /// The conflicting lock that starts first.
    pub(super) fn first_conflict(&self, wanted: &FileLock) -> Option<&FileLock> {
        let kinds = wanted.kind.conflicts().iter();
        let firsts = kinds.filter_map(|kind| self.conflicts_of_kind(*wanted, *kind).next());
        firsts.min_by_key(|lock| lock.span.first)
    }

    fn owned_slots(&self, file: File, owner: Owner, span: Span) -> impl Iterator<Item = u32> {
        let keys = Key::Owned(owner, file, span.first)..=Key::Owned(owner, file, u64::MAX);
        self.0.range(keys).take_while(move |slot| self.0[*slot].lock.span.first <= span.last)
    }

    /// The locks of an owner that overlap a span, in the order of their bytes.
    pub(super) fn owned(
        &self,
        file: File,
        owner: Owner,
        span: Span,
    ) -> impl Iterator<Item = &FileLock> {
        self.owned_slots(file, owner, span).map(|slot| &self.0[slot].lock)
    }

    /// Whether an owner holds any byte of a span.
    pub(super) fn has(&self, file: File, owner: Owner, span: Span) -> bool {
        self.owned(file, owner, span).next().is_some()
    }

    /// Whether an owner holds a lock of any file.
    pub(super) fn has_any(&self, owner: Owner) -> bool {
        self.first_of_owners(owner, owner).is_some()
    }

    fn first_of_owners(&self, first: Owner, last: Owner) -> Option<u32> {
        self.0.first(Key::Owned(first, File::MIN, 0)..=Key::Owned(last, File::MAX, u64::MAX))
    }

    /// Locks the bytes for the lock's owner, replacing the owner's existing locks on them. The
    /// caller has checked for conflicts.
    pub(super) fn lock(&mut self, lock: &FileLock, user: u32) -> Result<(), Full> {
        self.change(Held { lock: *lock, user, is_unreported: false }, Some(lock.kind))
    }

    /// Unlocks the lock's bytes for its owner, whatever their kind.
    pub(super) fn unlock(&mut self, lock: &FileLock) -> Result<(), Full> {
        self.change(Held { lock: *lock, user: 0, is_unreported: false }, None)
    }

    /// The owner's locks that a change overlaps or merges with.
    fn affected(&self, lock: FileLock, kind: Option<Kind>) -> impl Iterator<Item = u32> {
        let Span { first, last } = lock.span;
        let around = Span { first: first.saturating_sub(1), last: last.saturating_add(1) };
        self.owned_slots(lock.file, lock.owner, around).filter(move |slot| {
            let other = &self.0[*slot].lock;
            Some(other.kind) == kind || other.span.overlaps(lock.span)
        })
    }

    fn change(&mut self, mut wanted: Held, kind: Option<Kind>) -> Result<(), Full> {
        let lock = wanted.lock;
        let (mut added, mut removed) = (u32::from(kind.is_some()), 0);
        for other in self.affected(lock, kind).map(|slot| &self.0[slot].lock) {
            removed += 1;
            if Some(other.kind) != kind {
                added += u32::from(other.span.first < lock.span.first);
                added += u32::from(other.span.last > lock.span.last);
            }
        }
        if added > removed + self.0.room() {
            return Err(Full);
        }
        // At most one lock extends past each end.
        let (mut before, mut after) = (None, None);
        for _ in 0..removed {
            let slot = self.affected(lock, kind).next().expect("it was counted");
            let other = self.0.remove(slot);
            let span = other.lock.span;
            let part = |span| Some(Held { lock: FileLock { span, ..other.lock }, ..other });
            wanted.is_unreported |= other.is_unreported;
            if Some(other.lock.kind) == kind {
                wanted.lock.span.first = wanted.lock.span.first.min(span.first);
                wanted.lock.span.last = wanted.lock.span.last.max(span.last);
                continue;
            }
            if span.first < lock.span.first {
                before = part(Span { last: lock.span.first - 1, ..span });
            }
            if span.last > lock.span.last {
                after = part(Span { first: lock.span.last + 1, ..span });
            }
        }
        for held in [before, kind.map(|_| wanted), after].into_iter().flatten() {
            self.0.insert(held).expect("the room was checked");
        }
        Ok(())
    }

    /// Removes all locks of a file.
    pub(super) fn drop_file(&mut self, file: File) {
        while let Some(slot) = self.0.first(of_files(file, file)) {
            self.0.remove(slot);
        }
    }

    /// Removes one lock of a client's programs, and returns it.
    pub(super) fn pop_of_client(&mut self, client: ClientId) -> Option<FileLock> {
        let slot = self.first_of_owners(Owner { client, id: 0 }, Owner { client, id: u64::MAX })?;
        Some(self.0.remove(slot).lock)
    }
}

impl ClientTable<'_> {
    /// The number of locks that count against a user.
    pub(super) fn of_user(&self, user: u32) -> u32 {
        self.0.count(Key::User(user)..=Key::User(user))
    }

    /// A lock that was taken through an open file. One owner's locks are returned consecutively.
    pub(super) fn first_of_handle(&self, ino: Ino, handle: u64) -> Option<FileLock> {
        let keys = |file| Key::Handle(file, handle, 0)..=Key::Handle(file, handle, u64::MAX);
        let slot = File::both(ino).into_iter().find_map(|file| self.0.first(keys(file)))?;
        Some(self.0[slot].lock)
    }

    /// Marks exactly those locks as unreported for which `is_due` holds.
    pub(super) fn mark_unreported(&mut self, is_due: impl Fn(&FileLock) -> bool) {
        for slot in 0..self.0.slots_end() {
            if self.0.get(slot).is_some() {
                self.0.update(slot, |held| held.is_unreported = is_due(&held.lock));
            }
        }
    }

    /// Marks the locks of a file as unreported.
    pub(super) fn mark_file_unreported(&mut self, file: File) {
        for skip in 0..self.count(file) {
            let slot = self.0.nth(of_files(file, file), skip).expect("it was counted");
            self.0.update(slot, |held| held.is_unreported = true);
        }
    }

    /// The number of unreported locks.
    pub(super) fn unreported(&self) -> u32 {
        self.0.count(Key::Unreported(File::MIN)..=Key::Unreported(File::MAX))
    }

    /// The next unreported lock of a file, or of any file. It counts as reported from now on.
    pub(super) fn next_to_report(&mut self, file: Option<File>) -> Option<FileLock> {
        let (first, last) = (file.unwrap_or(File::MIN), file.unwrap_or(File::MAX));
        let slot = self.0.first(Key::Unreported(first)..=Key::Unreported(last))?;
        self.0.update(slot, |held| held.is_unreported = false);
        Some(self.0[slot].lock)
    }
}

#[cfg(test)]
mod tests {
    extern crate std;

    use super::{ClientTable, Full};
    use crate::arena::tests::carved;
    use crate::file_locks::{Family, File, FileLock, Kind, Owner, Span};
    use crate::format::{ClientId, Ino};
    use proptest::prelude::*;
    use std::collections::BTreeMap;
    use std::vec::Vec;

    const BYTES: u64 = 12;

    /// The model's last byte represents the maximum offset.
    fn span(first: u64, last: u64) -> Span {
        Span { first, last: if last == BYTES - 1 { u64::MAX } else { last } }
    }

    fn steps() -> impl Strategy<Value = Vec<(FileLock, bool)>> {
        let kind = prop_oneof![Just(Kind::Shared), Just(Kind::Exclusive)];
        let family = prop_oneof![3 => Just(Family::Fcntl), 1 => Just(Family::Flock)];
        let lock = (1..3u64, family, 0..3u64, kind, 0..BYTES, 0..BYTES).prop_map(
            |(ino, family, id, kind, a, b)| FileLock {
                file: File { ino: Ino(ino), family },
                owner: Owner { client: ClientId(id % 2), id },
                kind,
                span: span(a.min(b), a.max(b)),
                pid: 7,
                handle: 0,
            },
        );
        prop::collection::vec((lock, any::<bool>()), 0..60)
    }

    /// The model: the lock mode of each owner on each byte.
    type Bytes = BTreeMap<(File, Owner, u64), Kind>;

    fn bytes_of(table: &ClientTable<'_>) -> Bytes {
        let mut bytes = Bytes::new();
        for lock in table.all() {
            for byte in lock.span.first..=lock.span.last.min(BYTES - 1) {
                let before = bytes.insert((lock.file, lock.owner, byte), lock.kind);
                assert_eq!(before, None, "an owner's locks on a file overlap");
            }
        }
        bytes
    }

    /// The minimum number of locks that represent the model.
    fn runs(bytes: &Bytes) -> usize {
        let follows = |(file, owner, byte): &(File, Owner, u64), kind: &Kind| {
            *byte > 0 && bytes.get(&(*file, *owner, byte - 1)) == Some(kind)
        };
        bytes.iter().filter(|(place, kind)| !follows(place, kind)).count()
    }

    proptest! {
        /// The table matches the per-byte model with the fewest possible locks, and a change that
        /// does not fit has no effect.
        #[test]
        fn table_matches_per_byte_model(steps in steps(), room in 4..40u32) {
            let mut table = carved(|arena| ClientTable::carve(arena, room));
            let mut model = Bytes::new();
            for (lock, takes) in steps {
                let mut next = model.clone();
                for byte in lock.span.first..=lock.span.last.min(BYTES - 1) {
                    let place = (lock.file, lock.owner, byte);
                    if takes { next.insert(place, lock.kind) } else { next.remove(&place) };
                }
                let conflicting = model.iter().find(|((file, owner, byte), kind)| {
                    *file == lock.file && *owner != lock.owner
                        && (lock.span.first..=lock.span.last).contains(byte)
                        && (**kind == Kind::Exclusive || lock.kind == Kind::Exclusive)
                });
                prop_assert_eq!(table.first_conflict(&lock).is_some(), conflicting.is_some());
                let done = if takes { table.lock(&lock, 0) } else { table.unlock(&lock) };
                prop_assert_eq!(done, if runs(&next) > room as usize { Err(Full) } else { Ok(()) });
                if done.is_ok() {
                    model = next;
                }
                prop_assert_eq!(bytes_of(&table), model.clone());
                prop_assert_eq!(table.len() as usize, runs(&model));
            }
            while table.pop_of_client(ClientId(1)).is_some() {}
            model.retain(|(_, owner, _), _| owner.client != ClientId(1));
            prop_assert_eq!(bytes_of(&table), model);
        }
    }
}
