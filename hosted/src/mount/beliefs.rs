//! What the kernel goes by without asking the mount, and how it is made to forget that before the
//! lock goes which covers it.
//!
//! ```text
//!   core -- answer, Valid --> tell: noted, and written --> kernel
//!   core -- Recall ---------> queue -> a thread: heard? -- expire names, drop attributes -> kernel
//!   core <- forgotten ------------------'
//! ```
//!
//! # Invariants
//!
//! * What is told for some time is noted before the kernel hears it, and either noted before a
//!   recall takes the notes of its lock, or told for no time.
//! * That a name has expired counts only when everybody has *heard* what was written before: the
//!   thread that an answer wakes enters it into the kernel's memory itself, a while later, and
//!   would bring back what was just taken out. It has heard when it has slept since, or has run for
//!   longer than that takes. Somebody who can't be seen is told nothing for any time.
//! * Attributes that were asked for before they are dropped the kernel doesn't take afterwards, of
//!   inodes that it knows: their thread goes on with the size and the rights from before. So they
//!   are dropped when everybody has run since he was told some, if only for no time.
//! * Names expire and are not dropped: what is mounted on them, or below, stays.
//! * A name that is moved takes its validity along. So while it is being moved nothing about it is
//!   told for any time, and where it goes is noted if it may have some.
//! * Threads that read requests send no recall: expiring a name waits for requests in its
//!   directory. They may drop attributes, which waits for nothing.
//! * A recall that can't be carried out is not reported. The lock goes when the time has passed.
//! * The number of notes is bounded. Without room, what is told holds for no time.
//!
//! What this module deliberately doesn't know: what may be believed, and for how long.

use crate::fuse::{Delivery, Notified, Notifier, have_heard, have_run};
use outrider_core::client::op::{Attr, EntryReader, Op, OpError, Reply, Valid};
use outrider_core::format::Ino;
use outrider_core::lock::LockName;
use outrider_core::lock::client::beliefs::Recall;
use std::collections::{HashMap, HashSet, VecDeque};
use std::io;
use std::sync::{Condvar, Mutex, MutexGuard, OnceLock, PoisonError, RwLock};
use std::time::{Duration, Instant};

/// Names and inodes that are noted at a time: some 10 MiB.
const NOTES_MAX: usize = 1 << 16;

/// So late a thread may hear an answer, though that holds for a shorter time.
const LATE: Duration = Duration::from_millis(500);

/// A name in a directory.
type Place = (Ino, Box<[u8]>);

/// What a request is about, as far as names go.
#[derive(Debug)]
pub(super) enum Subject {
    /// None that the kernel remembers.
    None,
    Name(Place),
    /// The names of a directory.
    List(Ino),
    /// From one place to another; the other way, too, if they are exchanged.
    Move([Place; 2]),
    /// A file that was open for writing is closed, whose blocks behind its end are given back then.
    Close(Ino),
}

impl Subject {
    pub(super) fn of(op: &Op) -> Subject {
        match op {
            Op::Lookup { dir, name }
            | Op::Create { dir, name, .. }
            | Op::Mkdir { dir, name, .. }
            | Op::Mknod { dir, name, .. }
            | Op::Symlink { dir, name }
            | Op::Link { dir, name, .. } => Subject::Name((*dir, name.bytes().into())),
            Op::Readdir { ino, plus: true, .. } => Subject::List(*ino),
            Op::Rename { dir, name, to_dir, to_name, .. } => {
                Subject::Move([(*dir, name.bytes().into()), (*to_dir, to_name.bytes().into())])
            }
            _ => Subject::None,
        }
    }
}

/// Until when the kernel may go by something: none if that isn't known yet.
type Until = Option<Instant>;

/// What the kernel was told under one lock.
#[derive(Debug, Default)]
struct Notes {
    names: HashMap<Place, Until>,
    inodes: HashMap<Ino, Until>,
    /// The threads that were told.
    hearers: HashMap<u32, Until>,
}

impl Notes {
    fn len(&self) -> usize {
        self.names.len() + self.inodes.len() + self.hearers.len()
    }

    fn drop_old(&mut self, now: Instant) {
        self.names.retain(|_, until| holds(until, now));
        self.inodes.retain(|_, until| holds(until, now));
        self.hearers.retain(|_, until| holds(until, now));
    }
}

/// What one thread is told.
#[derive(Debug, Clone, Copy)]
struct Telling<'v> {
    pid: u32,
    valid: &'v Valid,
    now: Instant,
}

impl Telling<'_> {
    /// When something is over that holds for so long. It begins for the kernel when the thread has
    /// heard.
    fn until(&self, valid: Duration) -> Option<Until> {
        (!valid.is_zero()).then(|| Some(self.now + 2 * valid.max(LATE)))
    }
}

#[derive(Debug, Default)]
struct Told {
    locks: HashMap<LockName, Notes>,
    /// Notes of all locks.
    count: usize,
    /// Names that are being moved.
    moving: HashSet<Place>,
    /// Names whose notes were taken, and that the kernel may still go by.
    expiring: HashSet<Place>,
    /// The longest time that anything was told for.
    valid: Duration,
    /// There is no use in looking for notes that are over before this.
    sweep_at: Option<Instant>,
}

impl Told {
    fn note_name(&mut self, place: Place, until: Until) {
        let notes = self.locks.entry(LockName::inode(place.0)).or_default();
        self.count += usize::from(notes.names.insert(place, until).is_none());
    }

    /// Notes that a thread is told of a name, if that holds for any time.
    fn tell_name(&mut self, place: Place, telling: &Telling<'_>) {
        if let Some(until) = telling.until(telling.valid.names) {
            self.note_hearer(place.0, telling.pid, until);
            self.note_name(place, until);
        }
    }

    /// The same of attributes.
    fn tell_attributes(&mut self, attr: &Attr, telling: &Telling<'_>) {
        let until = telling.until(telling.valid.of(attr));
        self.note_hearer(attr.ino, telling.pid, until.unwrap_or(Some(telling.now + 2 * LATE)));
        if let Some(until) = until {
            let notes = self.locks.entry(LockName::inode(attr.ino)).or_default();
            self.count += usize::from(notes.inodes.insert(attr.ino, until).is_none());
        }
    }

    fn note_hearer(&mut self, ino: Ino, pid: u32, until: Until) {
        let notes = self.locks.entry(LockName::inode(ino)).or_default();
        self.count += usize::from(!notes.hearers.contains_key(&pid));
        notes.hearers.entry(pid).and_modify(|known| *known = until.max(*known)).or_insert(until);
    }

    /// Whether the kernel may go by what it was told of a name.
    fn knows(&self, place: &Place, now: Instant) -> bool {
        let notes = self.locks.get(&LockName::inode(place.0));
        let until = notes.and_then(|notes| notes.names.get(place));
        until.is_some_and(|until| holds(until, now)) || self.expiring.contains(place)
    }

    fn take(&mut self, recall: &Recall) -> Notes {
        let mut notes = self.locks.remove(&recall.name).unwrap_or_default();
        if !recall.names && !notes.names.is_empty() {
            let names = std::mem::take(&mut notes.names);
            self.locks.insert(recall.name, Notes { names, ..Notes::default() });
        }
        self.count -= notes.len();
        notes
    }

    /// Whether so many notes find room.
    fn has_room(&mut self, more: usize, now: Instant, valid: Duration) -> bool {
        self.valid = self.valid.max(valid);
        if self.count + more > NOTES_MAX && self.sweep_at.is_none_or(|at| at <= now) {
            self.sweep_at = Some(now + valid);
            self.locks.retain(|_, notes| {
                notes.drop_old(now);
                notes.len() > 0
            });
            self.count = self.locks.values().map(Notes::len).sum();
        }
        self.count + more <= NOTES_MAX
    }
}

fn holds(until: &Until, now: Instant) -> bool {
    until.is_none_or(|until| until > now)
}

/// What the kernel believes.
#[derive(Debug, Default)]
pub(super) struct Beliefs {
    notifier: OnceLock<Notifier>,
    /// The last recall that was begun. Held while an answer is written.
    begun: RwLock<u64>,
    told: Mutex<Told>,
    recalls: Mutex<Queue>,
    news: Condvar,
}

#[derive(Debug, Default)]
struct Queue {
    waiting: VecDeque<Recall>,
    closed: bool,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // A thread that panicked here left notes too many at worst. The program aborts anyway.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Beliefs {
    /// Says how the kernel is told to forget. Without that it is told nothing for any time.
    pub(super) fn attach(&self, notifier: Notifier) {
        // Who attaches a second time changes nothing.
        let _ = self.notifier.set(notifier);
    }

    /// A request has come that may move a name.
    pub(super) fn begin(&self, subject: &Subject) {
        let Subject::Move([from, to]) = subject else { return };
        let now = Instant::now();
        let mut told = locked(&self.told);
        for (from, to) in [(from, to), (to, from)] {
            if told.knows(from, now) {
                told.note_name(to.clone(), None);
            }
            told.moving.insert(from.clone());
        }
    }

    /// Writes the answer to a request of a thread, which holds for as long as is said, or less.
    pub(super) fn tell(
        &self,
        pid: u32,
        subject: &Subject,
        result: &Result<Reply, OpError>,
        lent: &[u8],
        valid: Valid,
        write: impl FnOnce(&Valid) -> Delivery,
    ) -> Delivery {
        if let Subject::Move(places) = subject {
            let written = write(&Valid::default());
            self.end_move(places);
            return written;
        }
        if let Subject::Close(ino) = subject {
            let written = write(&Valid::default());
            self.drop_attributes(*ino);
            return written;
        }
        if valid.recalled.is_none() {
            return write(&valid);
        }
        let Some(notifier) = self.notifier.get().filter(|_| pid != 0) else {
            return write(&Valid::default());
        };
        let begun = self.begun.read().unwrap_or_else(PoisonError::into_inner);
        let mut valid = valid.heard_at(*begun);
        if !notifier.can_expire() {
            valid.names = Duration::ZERO;
        }
        if !self.note(pid, subject, result, lent, &valid) {
            drop(begun);
            return write(&Valid::default());
        }
        write(&valid)
    }

    /// Notes what an answer tells a thread. Says whether it may be told for some time.
    fn note(
        &self,
        pid: u32,
        subject: &Subject,
        result: &Result<Reply, OpError>,
        lent: &[u8],
        valid: &Valid,
    ) -> bool {
        let telling = Telling { pid, valid, now: Instant::now() };
        let longest = valid.names.max(valid.attributes).max(LATE);
        let mut told = locked(&self.told);
        let (named, attr) = match (subject, result) {
            (Subject::Name(place), Ok(Reply::Entry(attr) | Reply::Created(attr, _))) => {
                (Some(place), Some(attr))
            }
            (Subject::Name(place), Err(OpError::NotFound)) => (Some(place), None),
            (_, Ok(Reply::Attr(attr))) => (None, Some(attr)),
            (Subject::List(dir), Ok(Reply::Bytes)) => {
                let notes = 4 * EntryReader::new(lent).count();
                if !told.moving.is_empty() || !told.has_room(notes, telling.now, longest) {
                    return false;
                }
                for entry in EntryReader::new(lent) {
                    told.tell_name((*dir, entry.name.into()), &telling);
                    entry.attr.iter().for_each(|attr| told.tell_attributes(attr, &telling));
                }
                return true;
            }
            (_, _) => return false,
        };
        let moves = named.is_some_and(|place| told.moving.contains(place));
        if moves || !told.has_room(4, telling.now, longest) {
            return false;
        }
        named.into_iter().for_each(|place| told.tell_name(place.clone(), &telling));
        attr.into_iter().for_each(|attr| told.tell_attributes(attr, &telling));
        true
    }

    /// Attributes have changed in a way that the kernel doesn't know of. This never waits.
    fn drop_attributes(&self, ino: Ino) {
        let told = locked(&self.told);
        let notes = told.locks.get(&LockName::inode(ino));
        let is_noted = notes.is_some_and(|notes| notes.inodes.contains_key(&ino));
        drop(told);
        if let Some(notifier) = self.notifier.get().filter(|_| is_noted) {
            // One that it can't be told of it doesn't know, or the connection has ended.
            let _ = notifier.drop_attributes(ino);
        }
    }

    fn end_move(&self, places: &[Place; 2]) {
        let mut told = locked(&self.told);
        let until = Instant::now() + 2 * told.valid;
        for place in places {
            told.moving.remove(place);
            let notes = told.locks.get_mut(&LockName::inode(place.0));
            if let Some(noted @ None) = notes.and_then(|notes| notes.names.get_mut(place)) {
                *noted = Some(until);
            }
        }
    }

    /// Something is to be forgotten. Doesn't wait.
    pub(super) fn recall(&self, recall: Recall) {
        locked(&self.recalls).waiting.push_back(recall);
        // Not all take names.
        if recall.names { self.news.notify_all() } else { self.news.notify_one() }
    }

    /// Ends the threads that forget.
    pub(super) fn close(&self) {
        locked(&self.recalls).closed = true;
        self.news.notify_all();
    }

    /// The next recall, when there is one, with names only for who may be kept waiting; none when
    /// all is over.
    pub(super) fn next(&self, may_wait: bool) -> Option<Recall> {
        let mut queue = locked(&self.recalls);
        loop {
            if queue.closed {
                return None;
            }
            let next = queue.waiting.iter().position(|recall| may_wait || !recall.names);
            if let Some(recall) = next.and_then(|at| queue.waiting.remove(at)) {
                return Some(recall);
            }
            queue = self.news.wait(queue).unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// Has the kernel forget what it was told under a lock. May wait for requests under way: says
    /// before that everybody has heard what he was told.
    ///
    /// # Errors
    ///
    /// If it can't be known that it has.
    pub(super) fn forget(&self, recall: &Recall, heard: impl FnOnce()) -> io::Result<()> {
        let notes = {
            // Whoever writes an answer is waited for; who comes later sees the number.
            let mut begun = self.begun.write().unwrap_or_else(PoisonError::into_inner);
            *begun = recall.number.max(*begun);
            let now = Instant::now();
            let mut told = locked(&self.told);
            let mut notes = told.take(recall);
            notes.drop_old(now);
            told.expiring.extend(notes.names.keys().cloned());
            notes
        };
        if notes.len() == 0 {
            return Ok(());
        }
        let forgotten = self.notify(recall, &notes, heard);
        let mut told = locked(&self.told);
        for (place, until) in notes.names {
            told.expiring.remove(&place);
            if forgotten.is_err() {
                told.note_name(place, until);
            }
        }
        forgotten
    }

    fn notify(&self, recall: &Recall, notes: &Notes, heard: impl FnOnce()) -> io::Result<()> {
        let notifier = self.notifier.get().ok_or(io::ErrorKind::NotConnected)?;
        let await_hearers = || match have_heard(notes.hearers.keys().copied()) {
            true => Ok(()),
            false => Err(io::Error::from(io::ErrorKind::TimedOut)),
        };
        if notes.names.is_empty() {
            have_run(notes.hearers.keys().copied());
        } else {
            await_hearers()?;
            heard();
        }
        for (dir, name) in notes.names.keys() {
            notifier.expire_entry(*dir, name)?;
        }
        let mut unknown = Vec::new();
        for ino in notes.inodes.keys() {
            if notifier.drop_attributes(*ino)? == Notified::Unknown {
                unknown.push(*ino);
            }
        }
        if recall.names && notes.names.is_empty() && !unknown.is_empty() {
            await_hearers()?;
            for ino in unknown {
                notifier.drop_attributes(ino)?;
            }
        }
        Ok(())
    }
}
