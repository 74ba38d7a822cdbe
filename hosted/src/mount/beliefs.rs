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
//! * Recalls of names under one lock follow each other: a later one would find no notes, and be
//!   through while the kernel still goes by what the earlier has taken.
//!
//! What this module deliberately doesn't know: what may be believed, and for how long.

use crate::fuse::{Delivery, Notified, Notifier, have_heard, have_run};
use outrider_core::client::op::{EntryReader, Op, OpError, Reply, Valid};
use outrider_core::format::Ino;
use outrider_core::lock::LockName;
use outrider_core::lock::client::beliefs::Recall;
use std::collections::VecDeque;
use std::io;
use std::sync::{Condvar, Mutex, MutexGuard, OnceLock, PoisonError, RwLock};
use std::time::{Duration, Instant};
use told::{Notes, Place, Telling, Told};

mod told;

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
    /// Locks whose names a thread is having expire.
    expiring: Vec<LockName>,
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
        let mut told = locked(&self.told);
        // The notes of a lock may have been taken, and the kernel still go by them.
        let is_believed = |place: &Place| {
            told.has_name(place)
                || locked(&self.recalls).expiring.contains(&LockName::inode(place.0))
        };
        for (to, is_believed) in [(to, is_believed(from)), (from, is_believed(to))] {
            told.begin_move(to, is_believed);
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
            places.iter().for_each(|place| locked(&self.told).end_move(Instant::now(), place));
            return written;
        }
        if let Subject::Close(ino) = subject {
            let written = write(&Valid::default());
            if locked(&self.told).has_attributes(*ino) {
                self.drop_attributes(*ino);
            }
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
        write(&self.note(pid, subject, result, lent, valid).unwrap_or_default())
    }

    /// Notes what an answer tells a thread. Says for how long it may be told, if for any time.
    fn note(
        &self,
        pid: u32,
        subject: &Subject,
        result: &Result<Reply, OpError>,
        lent: &[u8],
        valid: Valid,
    ) -> Option<Valid> {
        let mut telling = Telling { pid, valid, now: Instant::now() };
        let mut told = locked(&self.told);
        let (named, attr) = match (subject, result) {
            (Subject::Name(place), Ok(Reply::Entry(attr) | Reply::Created(attr, _))) => {
                (Some(place), Some(attr))
            }
            (Subject::Name(place), Err(OpError::NotFound)) => (Some(place), None),
            (_, Ok(Reply::Attr(attr))) => (None, Some(attr)),
            (Subject::List(dir), Ok(Reply::Bytes)) if !told.is_moving(*dir, None) => {
                let names = EntryReader::new(lent).count();
                telling.valid.names = told.allow(telling.now, names, valid.names);
                for entry in EntryReader::new(lent) {
                    told.tell_name(*dir, entry.name, &telling);
                    entry.attr.iter().for_each(|attr| told.tell_attributes(attr, &telling));
                }
                return Some(telling.valid);
            }
            (_, _) => return None,
        };
        if named.is_some_and(|(dir, name)| told.is_moving(*dir, Some(name))) {
            return None;
        }
        telling.valid.names = told.allow(telling.now, 1, valid.names);
        named.into_iter().for_each(|(dir, name)| told.tell_name(*dir, name, &telling));
        attr.into_iter().for_each(|attr| told.tell_attributes(attr, &telling));
        Some(telling.valid)
    }

    /// Has the kernel ask for these attributes again. This never waits.
    pub(super) fn drop_attributes(&self, ino: Ino) {
        if let Some(notifier) = self.notifier.get() {
            // One that it can't be told of it doesn't know, or the connection has ended.
            let _ = notifier.drop_attributes(ino);
        }
    }

    /// The lease is over, perhaps long since: the kernel's clock may have stood still with the
    /// host. Without the attributes of a directory it goes by no name there either.
    pub(super) fn lose_lease(&self) {
        let inodes = locked(&self.told).inodes();
        inodes.into_iter().for_each(|ino| self.drop_attributes(ino));
    }

    /// Something is to be forgotten. Doesn't wait.
    pub(super) fn recall(&self, recall: Recall) {
        let mut queue = locked(&self.recalls);
        match queue.waiting.iter_mut().find(|at| at.names && recall.names && at.name == recall.name)
        {
            // Only the newest counts for the core.
            Some(waiting) => waiting.number = waiting.number.max(recall.number),
            None => queue.waiting.push_back(recall),
        }
        drop(queue);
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
            let may_begin =
                |at: &Recall| !at.names || may_wait && !queue.expiring.contains(&at.name);
            let next = queue.waiting.iter().position(may_begin);
            if let Some(recall) = next.and_then(|at| queue.waiting.remove(at)) {
                queue.expiring.extend(recall.names.then_some(recall.name));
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
            locked(&self.told).take(Instant::now(), recall)
        };
        let forgotten = self.notify(recall, &notes, heard);
        if forgotten.is_err() {
            locked(&self.told).put_back(Instant::now(), recall.name, notes);
        }
        if recall.names {
            // This thread takes the one that has waited for it.
            locked(&self.recalls).expiring.retain(|name| *name != recall.name);
        }
        forgotten
    }

    fn notify(&self, recall: &Recall, notes: &Notes, heard: impl FnOnce()) -> io::Result<()> {
        let Some(notifier) = self.notifier.get() else { return Ok(()) };
        let await_hearers = || match have_heard(notes.hearers()) {
            true => Ok(()),
            false => Err(io::Error::from(io::ErrorKind::TimedOut)),
        };
        if notes.names().len() == 0 {
            have_run(notes.hearers());
        } else {
            await_hearers()?;
            heard();
        }
        for (dir, name) in notes.names() {
            notifier.expire_entry(*dir, name)?;
        }
        let mut unknown = Vec::new();
        for ino in notes.inodes() {
            if notifier.drop_attributes(ino)? == Notified::Unknown {
                unknown.push(ino);
            }
        }
        if recall.names && notes.names().len() == 0 && !unknown.is_empty() {
            await_hearers()?;
            for ino in unknown {
                notifier.drop_attributes(ino)?;
            }
        }
        Ok(())
    }
}
