//! The notes of what the kernel was told, by the locks that cover it.
//!
//! # Invariants
//!
//! * A note stays until it is taken, or its time is over.
//! * Attributes take a bit for each inode of a lock, so they always find room. Names are bounded:
//!   when half of their room is taken they hold for a shorter time, and without room for none.
//!
//! What this module deliberately doesn't know: how the kernel forgets.

use outrider_core::client::op::{Attr, Valid};
use outrider_core::format::Ino;
use outrider_core::lock::LockName;
use outrider_core::lock::client::beliefs::{LATE, Recall};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::{Duration, Instant};

/// Names that are noted at a time: some 8 MiB.
const NAMES_MAX: usize = 100_000;
/// How long they hold when there are many, and how often notes are dropped that are over.
const SHORT: Duration = Duration::from_millis(500);
/// Inodes in one word.
const WORD: u64 = u64::BITS as u64;

/// A name in a directory.
pub(super) type Place = (Ino, Box<[u8]>);

/// Until when the kernel may go by something.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Until {
    At(Instant),
    /// That isn't known before a name has been moved.
    Moved,
}

/// What the kernel was told under one lock.
#[derive(Debug, Default)]
pub(super) struct Notes {
    names: HashMap<Place, Until>,
    /// A bit for each of some inodes that follow each other, and when the last is over.
    inodes: BTreeMap<u64, (u64, Instant)>,
    /// The threads that were told, and when they have heard at the latest.
    hearers: BTreeMap<u32, Instant>,
}

impl Notes {
    pub(super) fn names(&self) -> impl ExactSizeIterator<Item = &Place> {
        self.names.keys()
    }

    pub(super) fn inodes(&self) -> impl Iterator<Item = Ino> {
        self.inodes.iter().flat_map(|(word, (bits, _))| {
            (0..WORD).filter(move |at| bits >> at & 1 == 1).map(move |at| Ino(word * WORD + at))
        })
    }

    pub(super) fn hearers(&self) -> impl Iterator<Item = u32> {
        self.hearers.keys().copied()
    }

    fn note_inodes(&mut self, word: u64, bits: u64, until: Instant) {
        let noted = self.inodes.entry(word).or_insert((0, until));
        *noted = (noted.0 | bits, noted.1.max(until));
    }

    /// Says whether any are left.
    fn drop_old(&mut self, now: Instant) -> bool {
        self.names.retain(|_, until| *until > Until::At(now));
        self.names.shrink_to(2 * self.names.len());
        self.inodes.retain(|_, (_, until)| *until > now);
        self.hearers.retain(|_, until| *until > now);
        self.names.len() + self.inodes.len() + self.hearers.len() > 0
    }
}

/// What one thread is told.
#[derive(Debug, Clone, Copy)]
pub(super) struct Telling {
    pub(super) pid: u32,
    pub(super) valid: Valid,
    pub(super) now: Instant,
}

/// When something is over that holds for so long from when it is heard.
fn over(now: Instant, valid: Duration) -> Instant {
    now + valid.max(LATE) + LATE
}

/// All notes.
#[derive(Debug, Default)]
pub(super) struct Told {
    locks: BTreeMap<LockName, Notes>,
    /// Names of all locks.
    names: usize,
    /// Names that are being moved.
    moving: HashSet<Place>,
    /// The longest time that a name was told for.
    longest: Duration,
    sweep_at: Option<Instant>,
}

impl Told {
    /// For how long so many names may be told that hold for `valid`.
    pub(super) fn allow(&mut self, now: Instant, names: usize, valid: Duration) -> Duration {
        self.longest = self.longest.max(valid);
        if self.sweep_at.is_none_or(|at| at <= now) {
            self.sweep_at = Some(now + SHORT);
            self.locks.retain(|_, notes| notes.drop_old(now));
            self.names = self.locks.values().map(|notes| notes.names.len()).sum();
        }
        match self.names + names {
            all if all > NAMES_MAX => Duration::ZERO,
            all if all > NAMES_MAX / 2 => valid.min(SHORT),
            _ => valid,
        }
    }

    /// Notes that a thread is told of a name, if that holds for any time.
    pub(super) fn tell_name(&mut self, dir: Ino, name: &[u8], telling: &Telling) {
        if !telling.valid.names.is_zero() {
            self.note_hearer(dir, telling);
            self.note_name((dir, name.into()), Until::At(over(telling.now, telling.valid.names)));
        }
    }

    /// The same of attributes; the thread is noted in any case.
    pub(super) fn tell_attributes(&mut self, attr: &Attr, telling: &Telling) {
        let (notes, valid) = (self.note_hearer(attr.ino, telling), telling.valid.of(attr));
        if !valid.is_zero() {
            notes.note_inodes(
                attr.ino.0 / WORD,
                1 << (attr.ino.0 % WORD),
                over(telling.now, valid),
            );
        }
    }

    fn note_name(&mut self, place: Place, until: Until) {
        let notes = self.locks.entry(LockName::inode(place.0)).or_default();
        let before = notes.names.len();
        notes.names.entry(place).and_modify(|noted| *noted = until.max(*noted)).or_insert(until);
        self.names += notes.names.len() - before;
    }

    fn note_hearer(&mut self, ino: Ino, telling: &Telling) -> &mut Notes {
        let notes = self.locks.entry(LockName::inode(ino)).or_default();
        notes.hearers.insert(telling.pid, over(telling.now, Duration::ZERO));
        notes
    }

    /// Whether the kernel may go by attributes of this inode.
    pub(super) fn has_attributes(&self, ino: Ino) -> bool {
        let notes = self.locks.get(&LockName::inode(ino));
        let word = notes.and_then(|notes| notes.inodes.get(&(ino.0 / WORD)));
        word.is_some_and(|(bits, _)| bits >> (ino.0 % WORD) & 1 == 1)
    }

    /// All of which it may.
    pub(super) fn inodes(&self) -> Vec<Ino> {
        self.locks.values().flat_map(Notes::inodes).collect()
    }

    /// Whether the kernel may go by this name, unless that is being recalled.
    pub(super) fn has_name(&self, place: &Place) -> bool {
        self.locks.get(&LockName::inode(place.0)).is_some_and(|at| at.names.contains_key(place))
    }

    /// A name may come to be here, which may be believed in.
    pub(super) fn begin_move(&mut self, to: &Place, is_believed: bool) {
        if is_believed {
            self.note_name(to.clone(), Until::Moved);
        }
        self.moving.insert(to.clone());
    }

    /// It has, or never will.
    pub(super) fn end_move(&mut self, now: Instant, to: &Place) {
        self.moving.remove(to);
        let notes = self.locks.get_mut(&LockName::inode(to.0));
        if let Some(noted @ Until::Moved) = notes.and_then(|notes| notes.names.get_mut(to)) {
            *noted = Until::At(over(now, self.longest));
        }
    }

    /// Whether this name is being moved; without one, whether any in the directory is.
    pub(super) fn is_moving(&self, dir: Ino, name: Option<&[u8]>) -> bool {
        self.moving.iter().any(|at| at.0 == dir && name.is_none_or(|name| *at.1 == *name))
    }

    /// Takes the notes of what is recalled.
    pub(super) fn take(&mut self, now: Instant, recall: &Recall) -> Notes {
        let mut notes = self.locks.remove(&recall.name).unwrap_or_default();
        if !recall.names && !notes.names.is_empty() {
            let names = std::mem::take(&mut notes.names);
            self.locks.insert(recall.name, Notes { names, ..Notes::default() });
        }
        self.names -= notes.names.len();
        notes.drop_old(now);
        notes
    }

    /// Takes them back: the kernel may not have forgotten that.
    pub(super) fn put_back(&mut self, now: Instant, lock: LockName, mut taken: Notes) {
        for (place, until) in taken.names {
            let has_moved = until == Until::Moved && !self.moving.contains(&place);
            self.note_name(
                place,
                if has_moved { Until::At(over(now, self.longest)) } else { until },
            );
        }
        let notes = self.locks.entry(lock).or_default();
        for (word, (bits, until)) in taken.inodes {
            notes.note_inodes(word, bits, until);
        }
        taken.hearers.append(&mut notes.hearers);
        notes.hearers = taken.hearers;
    }
}

#[cfg(test)]
mod tests {
    use super::{Duration, Ino, Instant, LockName, NAMES_MAX, Recall, SHORT, Telling, Told, Valid};

    #[test]
    fn the_more_names_are_told_the_shorter_they_hold_and_none_is_missed() {
        let (mut told, now, long) = (Told::default(), Instant::now(), Duration::from_secs(3));
        let mut tell = |number: usize| {
            let valid = Valid { names: told.allow(now, 1, long), ..Valid::default() };
            told.tell_name(Ino(1), &number.to_le_bytes(), &Telling { pid: 7, valid, now });
            valid.names
        };
        let mut times: Vec<_> = (0..NAMES_MAX + 9).map(&mut tell).collect();
        times.dedup();
        assert_eq!(times, [long, SHORT, Duration::ZERO]);
        let recall = Recall { name: LockName::inode(Ino(1)), number: 1, names: true, pages: None };
        let notes = told.take(now, &recall);
        assert_eq!((notes.names().len(), notes.hearers().collect()), (NAMES_MAX, vec![7]));
        told.put_back(now, recall.name, notes);
        assert_eq!(told.take(now + long, &recall).names().len(), NAMES_MAX / 2);
        assert_eq!(told.allow(now + long, 1, long), long);
    }
}
