//! The directory entries that the kernel may have cached, by the lock group of their directory.
//!
//! A notification names one entry, and the kernel does not tell what it has cached. So the mount
//! remembers what its replies have allowed, and a [revoke](super::metadata) expires that. [`late`]
//! has the names that a starved thread may cache afterwards, and [`checks`] keeps walks from using
//! those. See `docs/internals/mount/metadata-cache.md`.
//!
//! # Invariants
//!
//! * A record stays until an invalidation that covers its directory takes it, or its TTL has
//!   expired.
//! * `count` is the number of records. Above half of their limit entries get a short TTL, and at
//!   the limit none.
//! * A renamed entry keeps its TTL. So its target is recorded, and no reply about either name gets
//!   a TTL while the rename is in flight.

use crate::mount::continuity::Record;
use outrider_core::format::Ino;
use outrider_core::lock::LockName;
use outrider_core::lock::client::kernel_cache::Invalidation;
use outrider_core::mutant;
use outrider_hal::Instant;
use std::collections::BTreeMap;
use std::time::Duration;

pub(super) mod checks;
pub(super) mod late;

/// Entries that are recorded at a time: about 8 MiB.
const ENTRIES_MAX: usize = 100_000;
/// The entry TTL above half of that.
const SHORT_TTL: Duration = Duration::from_millis(500);

/// A directory and a name in it.
pub(super) type EntryKey = (Ino, Box<[u8]>);

/// The latest expiry time of a cached entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Expiry {
    At(Instant),
    /// Not known until a rename to this name has finished.
    AfterRename,
}

/// The entries of one kernel.
#[derive(Debug, Default)]
pub(super) struct Names {
    locks: BTreeMap<LockName, BTreeMap<EntryKey, Expiry>>,
    count: usize,
    /// The sources and targets of renames in flight.
    /// They are counted: a rename ends after its reply, and so possibly after the next has begun.
    renaming: BTreeMap<EntryKey, u32>,
}

impl Names {
    /// Drops the records whose TTL has expired.
    pub(super) fn sweep(&mut self, now: Instant) {
        self.locks.retain(|_, entries| {
            entries.retain(|_, expiry| *expiry > Expiry::At(now));
            !entries.is_empty()
        });
        self.count = self.locks.values().map(BTreeMap::len).sum();
    }

    /// The TTL, at most `ttl`, that the table's capacity allows for `count` more entries.
    pub(super) fn limit_ttl(&self, count: usize, ttl: Duration) -> Duration {
        match self.count + count {
            total if total > ENTRIES_MAX => Duration::ZERO,
            total if total > ENTRIES_MAX / 2 => ttl.min(SHORT_TTL),
            _ => ttl,
        }
    }

    /// Records an entry that the kernel may use until then.
    pub(super) fn add(&mut self, dir: Ino, name: &[u8], expiry: Instant) {
        self.insert((dir, name.into()), Expiry::At(expiry));
    }

    pub(super) fn has(&self, place: &EntryKey) -> bool {
        self.locks.get(&LockName::inode(place.0)).is_some_and(|entries| entries.contains_key(place))
    }

    /// A rename may move an entry here, with its TTL if it `is_cached`.
    pub(super) fn begin_rename(&mut self, to: &EntryKey, is_cached: bool) {
        mutant!(RenameTargetNotRecorded => let is_cached = false);
        if is_cached {
            self.insert(to.clone(), Expiry::AfterRename);
        }
        *self.renaming.entry(to.clone()).or_default() += 1;
    }

    /// A rename to this name has its reply. The TTL that the entry has brought along is not known,
    /// so the last rename to end gives it the `last_expiry` of all.
    pub(super) fn end_rename(&mut self, to: &EntryKey, last_expiry: Instant) {
        if let Some(count @ 2..) = self.renaming.get_mut(to) {
            *count -= 1;
            return;
        }
        self.renaming.remove(to);

        let entries = self.locks.get_mut(&LockName::inode(to.0));
        if let Some(expiry @ Expiry::AfterRename) = entries.and_then(|entries| entries.get_mut(to))
        {
            *expiry = Expiry::At(last_expiry);
        }
    }

    /// Whether this name is being renamed; without a name, whether any in the directory is.
    pub(super) fn is_renaming(&self, dir: Ino, name: Option<&[u8]>) -> bool {
        self.renaming.keys().any(|(renamed_dir, renamed)| {
            *renamed_dir == dir && name.is_none_or(|name| **renamed == *name)
        })
    }

    /// Removes the entries that an invalidation covers, and returns those that may still be valid.
    /// Only the first invalidation of a revoke includes entries.
    pub(super) fn take(&mut self, now: Instant, invalidation: &Invalidation) -> Vec<EntryKey> {
        let entries = self.locks.get_mut(&invalidation.name.widened());
        let Some(entries) = entries.filter(|_| invalidation.includes_entries) else {
            return Vec::new();
        };

        let mut taken = Vec::new();
        for (place, expiry) in entries.extract_if(.., |(dir, _), _| invalidation.covers(*dir)) {
            assert!(self.count > 0, "each record is counted");
            self.count -= 1;
            if expiry > Expiry::At(now) {
                taken.push(place);
            }
        }
        taken
    }

    pub(super) fn save(&self, last_expiry: Instant, records: &mut Vec<Record>) {
        let Names { locks, count: _, renaming: _ } = self;
        for ((dir, name), expiry) in locks.values().flatten() {
            let expiry = match expiry {
                Expiry::At(at) => *at,
                Expiry::AfterRename => last_expiry,
            };
            records.push(Record::Entry { dir: *dir, expiry, name: name.clone() });
        }
    }

    pub(super) fn restore(&mut self, record: &Record) {
        if let Record::Entry { dir, expiry, name } = record {
            self.add(*dir, name, *expiry);
        }
    }

    /// Records an entry. One that is recorded already keeps the later expiry.
    fn insert(&mut self, place: EntryKey, expiry: Expiry) {
        let entries = self.locks.entry(LockName::inode(place.0)).or_default();
        let before = entries.len();
        entries.entry(place).and_modify(|old| *old = expiry.max(*old)).or_insert(expiry);
        self.count += entries.len() - before;
    }
}

#[cfg(test)]
mod tests {
    use super::{Duration, ENTRIES_MAX, Ino, Instant, Invalidation, LockName, Names, SHORT_TTL};
    use outrider_core::format::wire::message::Exclusions;

    fn invalidation_of(includes_entries: bool) -> Invalidation {
        let name = LockName::inode(Ino(1));
        let excluded = Exclusions::NONE;
        Invalidation { name, number: 1, includes_entries, pages: None, excluded }
    }

    #[test]
    fn entry_ttl_shrinks_as_the_table_fills_and_no_entry_is_missed() {
        let mut names = Names::default();
        let now = Instant(1);
        let long = Duration::from_secs(3);
        let add = |number: usize| {
            let ttl = names.limit_ttl(1, long);
            if !ttl.is_zero() {
                names.add(Ino(1), &number.to_le_bytes(), now.plus(ttl + SHORT_TTL));
            }
            ttl
        };
        let mut ttls: Vec<_> = (0..ENTRIES_MAX + 9).map(add).collect();
        ttls.dedup();
        assert_eq!(ttls, [long, SHORT_TTL, Duration::ZERO]);
        assert!(names.take(now, &invalidation_of(false)).is_empty());
        assert_eq!(names.take(now.plus(long), &invalidation_of(true)).len(), ENTRIES_MAX / 2);
        assert_eq!(names.limit_ttl(1, long), long);
    }

    #[test]
    fn late_end_of_a_rename_does_not_end_the_next_one() {
        let mut names = Names::default();
        let name = (Ino(1), b"a".as_slice().into());
        names.begin_rename(&name, true);
        names.begin_rename(&name, true);
        names.end_rename(&name, Instant(1));
        assert!(names.is_renaming(Ino(1), Some(b"a")));
        names.end_rename(&name, Instant(1));
        assert!(!names.is_renaming(Ino(1), None));
    }
}
