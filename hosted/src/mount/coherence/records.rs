//! Records of the entries, attributes and ACLs that the kernel may have cached, by lock group.
//!
//! A notification names one entry or one inode, and the kernel does not tell what it has cached. So
//! the mount remembers what its replies have allowed. Inodes are kept in bitmaps, in *words* of
//! [`WORD`] consecutive numbers. See `docs/internals/mount/metadata-cache.md`.
//!
//! # Invariants
//!
//! * A record stays until an invalidation that covers its inode takes it, or its TTL has expired.
//!   ACLs have no TTL.
//! * Attributes and ACLs take one bit for each inode. Entries are bounded: above half of the limit
//!   they get a short TTL, and at the limit none.

use crate::mount::continuity::Record;
use outrider_core::format::Ino;
use outrider_core::lock::LockName;
use outrider_core::lock::client::kernel_cache::{Invalidation, REPLY_DELAY_MAX};
use outrider_core::mutant;
use outrider_hal::Instant;
use std::collections::BTreeMap;
use std::time::Duration;

/// Entries that are recorded at a time: about 8 MiB.
const ENTRIES_MAX: usize = 100_000;
/// The entry TTL above half of that.
const SHORT_TTL: Duration = Duration::from_millis(500);
/// Inodes in one word of a bitmap.
pub(super) const WORD: u64 = u64::BITS as u64;

/// A directory and a name in it.
pub(super) type EntryKey = (Ino, Box<[u8]>);

/// The latest expiry time of a cached entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Expiry {
    At(Instant),
    /// Not known until a rename to this name has finished.
    AfterRename,
}

/// The entries and attributes of one lock group.
#[derive(Debug, Default)]
struct Cached {
    entries: BTreeMap<EntryKey, Expiry>,
    /// For each word of inodes: those with attributes, and when the last of these expires.
    attributes: BTreeMap<u64, (u64, Instant)>,
}

impl Cached {
    fn drop_expired(&mut self, now: Instant) {
        self.entries.retain(|_, expiry| *expiry > Expiry::At(now));
        self.attributes.retain(|_, (_, expiry)| *expiry > now);
    }

    fn inodes(&self) -> impl Iterator<Item = Ino> {
        self.attributes.iter().flat_map(|(word, (bits, _))| inodes(*word, *bits))
    }
}

/// The ACLs of one lock group.
#[derive(Debug, Default)]
struct Acls {
    words: BTreeMap<u64, u64>,
    /// The inode that was added last, while only this thread has requested its ACLs.
    sole_requester: Option<(Ino, u32)>,
}

impl Acls {
    fn inodes(&self) -> impl Iterator<Item = Ino> {
        self.words.iter().flat_map(|(word, bits)| inodes(*word, *bits))
    }
}

/// The records that an invalidation has taken, and must remove from the kernel's caches.
#[derive(Debug)]
pub(super) struct Taken {
    pub(super) entries: Vec<EntryKey>,
    pub(super) inodes: Vec<Ino>,
}

/// The records of all locks.
#[derive(Debug, Default)]
pub(super) struct Records {
    locks: BTreeMap<LockName, Cached>,
    acls: BTreeMap<LockName, Acls>,
    entry_count: usize,
    /// The sources and targets of renames in flight.
    /// They are counted: a rename ends after its reply, and so possibly after the next has begun.
    renaming: BTreeMap<EntryKey, u32>,
    longest_ttl: Duration,
    expires_by: Instant,
}

impl Records {
    /// The time by which everything that has been replied so far will have expired.
    pub(super) fn last_expiry(&self, now: Instant) -> Instant {
        expiry(now, self.longest_ttl)
    }

    /// The time at which the last TTL that was recorded expires.
    pub(super) fn expires_by(&self) -> Instant {
        self.expires_by
    }

    fn note_ttl(&mut self, now: Instant, ttl: Duration) {
        self.longest_ttl = self.longest_ttl.max(ttl);
        self.expires_by = self.expires_by.max(expiry(now, ttl));
    }

    /// Drops the records whose TTL has expired.
    pub(super) fn sweep(&mut self, now: Instant) {
        self.locks.retain(|_, cached| {
            cached.drop_expired(now);
            !cached.entries.is_empty() || !cached.attributes.is_empty()
        });
        self.entry_count = self.locks.values().map(|cached| cached.entries.len()).sum();
    }

    /// The TTL, at most `ttl`, that the table's capacity allows for `count` more entries.
    pub(super) fn limit_entry_ttl(&self, count: usize, ttl: Duration) -> Duration {
        match self.entry_count + count {
            total if total > ENTRIES_MAX => Duration::ZERO,
            total if total > ENTRIES_MAX / 2 => ttl.min(SHORT_TTL),
            _ => ttl,
        }
    }

    pub(super) fn add_entry(&mut self, now: Instant, dir: Ino, name: &[u8], ttl: Duration) {
        if !ttl.is_zero() {
            self.note_ttl(now, ttl);
            self.insert_entry((dir, name.into()), Expiry::At(expiry(now, ttl)));
        }
    }

    pub(super) fn add_attributes(&mut self, now: Instant, ino: Ino, ttl: Duration) {
        if !ttl.is_zero() {
            self.note_ttl(now, ttl);
            let cached = self.locks.entry(LockName::inode(ino)).or_default();
            let (bits, last) = cached.attributes.entry(ino.0 / WORD).or_insert((0, now));
            *bits |= bit(ino);
            *last = expiry(now, ttl).max(*last);
        }
    }

    /// A thread has requested an ACL. The kernel also caches that there is none.
    pub(super) fn add_acl(&mut self, ino: Ino, thread: u32) {
        mutant!(AclNotRecorded => return);
        let acls = self.acls.entry(LockName::inode(ino)).or_default();
        let bits = acls.words.entry(ino.0 / WORD).or_default();

        let is_first_request = *bits & bit(ino) == 0;
        if is_first_request {
            acls.sole_requester = if thread == 0 { None } else { Some((ino, thread)) };
        }
        acls.sole_requester
            .take_if(|(requested, requester)| *requested == ino && *requester != thread);
        *bits |= bit(ino);
    }

    /// A thread has sent GETATTR, before which it drops the inode's ACLs. If no other thread has
    /// requested them they are gone, and no invalidation need make the kernel discard the reply.
    pub(super) fn on_getattr(&mut self, ino: Ino, thread: u32) {
        if let Some(acls) = self.acls.get_mut(&LockName::inode(ino))
            && acls.sole_requester.take_if(|sole| *sole == (ino, thread)).is_some()
            && let Some(bits) = acls.words.get_mut(&(ino.0 / WORD))
        {
            *bits &= !bit(ino);
        }
    }

    pub(super) fn has_attributes(&self, ino: Ino) -> bool {
        let cached = self.locks.get(&LockName::inode(ino));
        let word = cached.and_then(|cached| cached.attributes.get(&(ino.0 / WORD)));
        word.is_some_and(|(bits, _)| bits & bit(ino) != 0)
    }

    pub(super) fn has_entry(&self, place: &EntryKey) -> bool {
        self.locks
            .get(&LockName::inode(place.0))
            .is_some_and(|cached| cached.entries.contains_key(place))
    }

    /// All inodes with attributes or ACLs.
    pub(super) fn inodes(&self) -> Vec<Ino> {
        let acls = self.acls.values().flat_map(Acls::inodes);
        self.locks.values().flat_map(Cached::inodes).chain(acls).collect()
    }

    /// A rename may move an entry here, with its TTL if it `is_cached`.
    pub(super) fn begin_rename(&mut self, to: &EntryKey, is_cached: bool) {
        mutant!(RenameTargetNotRecorded => let is_cached = false);
        if is_cached {
            self.insert_entry(to.clone(), Expiry::AfterRename);
        }
        *self.renaming.entry(to.clone()).or_default() += 1;
    }

    /// A rename to this name has its reply. The last one to end gives a moved entry its expiry.
    pub(super) fn end_rename(&mut self, now: Instant, to: &EntryKey) {
        if let Some(count @ 2..) = self.renaming.get_mut(to) {
            *count -= 1;
            return;
        }
        self.renaming.remove(to);

        // The TTL that the entry has brought along is not known, so the longest is assumed.
        let last = self.last_expiry(now);
        let cached = self.locks.get_mut(&LockName::inode(to.0));
        if let Some(expiry @ Expiry::AfterRename) =
            cached.and_then(|cached| cached.entries.get_mut(to))
        {
            *expiry = Expiry::At(last);
        }
    }

    /// Whether this name is being renamed; without a name, whether any in the directory is.
    pub(super) fn is_renaming(&self, dir: Ino, name: Option<&[u8]>) -> bool {
        self.renaming.keys().any(|(renamed_dir, renamed)| {
            *renamed_dir == dir && name.is_none_or(|name| **renamed == *name)
        })
    }

    /// Removes and returns what an invalidation covers. The first invalidation of a revoke covers
    /// entries and attributes. The last, after which no reply follows, covers attributes and ACLs.
    pub(super) fn take(&mut self, now: Instant, invalidation: &Invalidation) -> Taken {
        let group = invalidation.name.widened();
        let mut taken = Taken { entries: Vec::new(), inodes: Vec::new() };

        // Moves the covered inodes of a word to `taken`, and returns whether any are left.
        let mut take_word = |word: u64, bits: &mut u64| {
            for ino in inodes(word, *bits).filter(|ino| invalidation.covers(*ino)) {
                *bits &= !bit(ino);
                taken.inodes.push(ino);
            }
            *bits != 0
        };

        if let Some(cached) = self.locks.get_mut(&group) {
            cached
                .attributes
                .retain(|word, (bits, expiry)| *expiry > now && take_word(*word, bits));
            if invalidation.includes_entries {
                let before = cached.entries.len();
                let covered =
                    cached.entries.extract_if(.., |(dir, _), _| invalidation.covers(*dir));
                for (place, expiry) in covered {
                    if expiry > Expiry::At(now) {
                        taken.entries.push(place);
                    }
                }
                self.entry_count -= before - cached.entries.len();
            }
        }

        if !invalidation.includes_entries
            && let Some(acls) = self.acls.get_mut(&group)
        {
            acls.words.retain(|word, bits| take_word(*word, bits));
            acls.sole_requester.take_if(|(ino, _)| invalidation.covers(*ino));
            if acls.words.is_empty() {
                self.acls.remove(&group);
            }
        }
        taken
    }

    pub(super) fn save(&self, now: Instant, records: &mut Vec<Record>) {
        let Records { locks, acls, longest_ttl, expires_by, entry_count: _, renaming: _ } = self;
        let ttl_ns = longest_ttl.as_nanos() as u64;
        records.push(Record::LongestTtl { ttl_ns, expires_by: *expires_by });

        for Cached { entries, attributes } in locks.values() {
            for ((dir, name), expiry) in entries {
                let expiry = match expiry {
                    Expiry::At(at) => *at,
                    Expiry::AfterRename => self.last_expiry(now),
                };
                records.push(Record::Entry { dir: *dir, expiry, name: name.clone() });
            }
            for (word, &(bits, expiry)) in attributes {
                records.push(Record::Attributes { first: Ino(word * WORD), bits, expiry });
            }
        }

        for Acls { words, sole_requester: _ } in acls.values() {
            for (word, &bits) in words {
                records.push(Record::Acls { first: Ino(word * WORD), bits });
            }
        }
    }

    pub(super) fn restore(&mut self, record: &Record) {
        match *record {
            Record::LongestTtl { ttl_ns, expires_by } => {
                self.longest_ttl = Duration::from_nanos(ttl_ns);
                self.expires_by = expires_by;
            }
            Record::Entry { dir, expiry, ref name } => {
                self.insert_entry((dir, name.clone()), Expiry::At(expiry));
            }
            Record::Attributes { first, bits, expiry } => {
                let cached = self.locks.entry(LockName::inode(first)).or_default();
                cached.attributes.insert(first.0 / WORD, (bits, expiry));
            }
            Record::Acls { first, bits } => {
                let acls = self.acls.entry(LockName::inode(first)).or_default();
                acls.words.insert(first.0 / WORD, bits);
            }
            _ => {}
        }
    }

    /// Records an entry. One that is recorded already keeps the later expiry.
    fn insert_entry(&mut self, place: EntryKey, expiry: Expiry) {
        let entries = &mut self.locks.entry(LockName::inode(place.0)).or_default().entries;
        let before = entries.len();
        entries.entry(place).and_modify(|old| *old = expiry.max(*old)).or_insert(expiry);
        self.entry_count += entries.len() - before;
    }
}

/// The latest expiry time of a reply that is written now. The TTL starts when the calling thread
/// applies the reply, and the kernel rounds it up to clock ticks.
fn expiry(now: Instant, ttl: Duration) -> Instant {
    now.plus(ttl.max(REPLY_DELAY_MAX) + REPLY_DELAY_MAX)
}

/// An inode's bit in its word.
pub(super) fn bit(ino: Ino) -> u64 {
    1 << (ino.0 % WORD)
}

/// The inodes whose bits are set in the word with this index.
pub(super) fn inodes(word: u64, bits: u64) -> impl Iterator<Item = Ino> {
    (0..WORD).map(move |at| Ino(word * WORD + at)).filter(move |ino| bits & bit(*ino) != 0)
}

#[cfg(test)]
mod tests {
    use super::{Duration, ENTRIES_MAX, Ino, Instant, Invalidation, LockName, Records, SHORT_TTL};
    use outrider_core::format::wire::message::Exclusions;

    fn invalidation_of(includes_entries: bool) -> Invalidation {
        let (name, excluded) = (LockName::inode(Ino(1)), Exclusions::NONE);
        Invalidation { name, number: 1, includes_entries, pages: None, excluded }
    }

    #[test]
    fn entry_ttl_shrinks_as_the_table_fills_and_no_entry_is_missed() {
        let (mut records, now, long) = (Records::default(), Instant(1), Duration::from_secs(3));
        let add = |number: usize| {
            let ttl = records.limit_entry_ttl(1, long);
            records.add_entry(now, Ino(1), &number.to_le_bytes(), ttl);
            ttl
        };
        let mut ttls: Vec<_> = (0..ENTRIES_MAX + 9).map(add).collect();
        ttls.dedup();
        assert_eq!(ttls, [long, SHORT_TTL, Duration::ZERO]);
        assert!(records.take(now, &invalidation_of(false)).entries.is_empty());
        assert_eq!(
            records.take(now.plus(long), &invalidation_of(true)).entries.len(),
            ENTRIES_MAX / 2
        );
        assert_eq!(records.limit_entry_ttl(1, long), long);
    }

    #[test]
    fn late_end_of_a_rename_does_not_end_the_next_one() {
        let (mut records, name) = (Records::default(), (Ino(1), b"a".as_slice().into()));
        records.begin_rename(&name, true);
        records.begin_rename(&name, true);
        records.end_rename(Instant(1), &name);
        assert!(records.is_renaming(Ino(1), Some(b"a")));
        records.end_rename(Instant(1), &name);
        assert!(!records.is_renaming(Ino(1), None));
    }

    #[test]
    fn acl_record_ends_only_by_invalidation_or_by_getattr_of_its_sole_requester() {
        for (requesters, is_left) in [(&[7, 7][..], false), (&[8], true), (&[7, 8, 7], true)] {
            let (mut records, later) = (Records::default(), Instant(1 << 60));
            requesters.iter().for_each(|thread| records.add_acl(Ino(2), *thread));
            records.on_getattr(Ino(2), 7);
            records.sweep(later);
            assert_eq!(records.take(later, &invalidation_of(false)).inodes == [Ino(2)], is_left);
            assert!(records.inodes().is_empty());
        }
    }
}
