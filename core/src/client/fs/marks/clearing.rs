//! The end of a mount's own marks.
//!
//! A revoke and a freeze wait for this, at a time at which no operation may use the lock. So it is
//! no task that waits: it reads nothing, takes no claim, and relies on the lock that the mount
//! holds.
//!
//! # Invariants
//!
//! * A file loses regions only if no write to them is in flight.
//! * It may be skipped. Without space, a mark stays, and becomes a doubt.

use super::index::lock_of_entry;
use crate::client::fs::pools::admission::Effect;
use crate::client::fs::{Context, Fs, OpAttempt, Stop, Task, Wait};
use crate::client::items::key::key_bytes;
use crate::client::op::Caller;
use crate::format::Ino;
use crate::format::item::Time;
use crate::format::key::Key;
use crate::format::marks::{Mark, Regions};
use crate::lock::LockName;
use crate::lock::client::LockClient;
use crate::mutant;
use outrider_hal::Instant;

/// The attempts for one file. The item cache can evict its item while it makes room for the change.
const ATTEMPTS_MAX: u32 = 8;

/// The marks to clear.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::client) enum Selection {
    /// The regions that have not been written lately, and whole files if the table is crowded.
    Unused,
    /// All under this lock, under which no operation can write any more.
    Under(LockName),
    /// All whose lock no task uses for writing. Such a task would mark its file again and again.
    All,
}

/// How far the clearing has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::client) enum Cleared {
    /// Nothing is left that could be cleared now.
    All,
    /// The rest must wait for the end of a transaction.
    AfterCommit,
}

impl<'m> Fs<'m> {
    /// Reduces the selected marks to their doubts. The context has no reader.
    pub(in crate::client) fn clear_marks(
        &mut self,
        cx: &mut Context<'_, 'm>,
        selection: Selection,
    ) -> Cleared {
        while let Some((ino, kept)) = self.next_to_clear(selection, cx.locks) {
            if self.reduce_mark(cx, ino, kept) == Cleared::AfterCommit {
                return Cleared::AfterCommit;
            }
        }
        Cleared::All
    }

    /// Turns the marks under a lock into doubts, because it must go without a further commit.
    pub(in crate::client) fn abandon_marks_under(&mut self, lock: LockName) {
        while let Some(ino) = self.last_marked(|name| *name == lock) {
            self.abandon_marks_of(ino);
        }
    }

    /// The next file to clear, and the regions that it keeps.
    fn next_to_clear(
        &mut self,
        selection: Selection,
        locks: &LockClient<'_>,
    ) -> Option<(Ino, Regions)> {
        let whole = match selection {
            Selection::Under(lock) => {
                return self.last_marked(|name| *name == lock).map(|ino| (ino, Regions::EMPTY));
            }
            Selection::All => self.last_marked(|name| {
                mutant!(FreezeClearsAwaitedMark => return true);
                !locks.has_writers(name)
            }),
            Selection::Unused => None,
        };
        let whole = whole.map(|ino| (ino, Regions::EMPTY));
        whole.or_else(|| self.next_with_unused_regions()).or_else(|| self.displaced())
    }

    /// The last marked file under such a lock.
    fn last_marked(&self, is_wanted: impl Fn(&LockName) -> bool) -> Option<Ino> {
        self.marks.iter().rfind(|(_, file)| is_wanted(&file.lock)).map(|(ino, _)| ino)
    }

    fn next_with_unused_regions(&mut self) -> Option<(Ino, Regions)> {
        while let Some(index) = self.marks.unreduced.checked_sub(1) {
            let ino = self.marks.at(index);
            let file = self.marks.get(ino).expect("it is listed");
            if !file.recent().covers(&file.stored.written) {
                return Some((ino, file.recent()));
            }
            self.marks.unreduced = index;
        }
        None
    }

    /// The file that leaves a crowded table. A write in flight has a claim.
    fn displaced(&self) -> Option<(Ino, Regions)> {
        if !self.marks.is_crowded() {
            return None;
        }
        let idle = self.marks.iter().filter(|(ino, _)| !self.table.is_claimed(*ino));
        idle.min_by_key(|(_, file)| file.last_edits()).map(|(ino, _)| (ino, Regions::EMPTY))
    }

    /// Leaves a file only those of its written regions that are `kept`.
    fn reduce_mark(&mut self, cx: &mut Context<'_, 'm>, ino: Ino, kept: Regions) -> Cleared {
        let file = *self.marks.get(ino).expect("it is listed");
        let reduced = Mark { written: file.stored.written & kept, ..file.stored };

        let mut task = Task::default();
        task.held.push(file.lock).expect("a task can hold a lock");
        task.held.extend(Some(lock_of_entry(ino)).filter(|name| cx.locks.is_writable(name)));
        let caller = Caller::new(0, 0, 0);
        let mut attempt = OpAttempt {
            fs: self,
            cx,
            task: &mut task,
            caller: &caller,
            now: Time::default(),
            buffer: None,
            fills: 0,
        };

        match attempt.replace_own_mark(ino, &file.stored, &reduced) {
            Ok(()) => self.on_mark_reduced(ino, reduced, cx.now),
            Err(Stop::Wait(Wait::Durable | Wait::Batch)) => return Cleared::AfterCommit,
            Err(_) => self.abandon_marks_of(ino),
        }
        Cleared::All
    }

    fn on_mark_reduced(&mut self, ino: Ino, reduced: Mark, now: Instant) {
        if reduced.written.is_empty() {
            self.marks.remember(ino, now);
        }
        let file = self.marks.get_mut(ino).expect("it is listed");
        file.on_reduced(reduced);

        let written_edits = file.written_edits;
        self.marks.expose(written_edits);
        if reduced.written.is_empty() {
            self.marks.remove(ino);
        }
    }
}

impl OpAttempt<'_, '_, '_, '_> {
    /// Stores a mark without reading the old one, which the item cache may have evicted.
    fn replace_own_mark(&mut self, ino: Ino, old: &Mark, new: &Mark) -> Result<(), Stop> {
        if !self.cx.blocks.runs.admits(Effect::Frees) {
            return Err(Wait::Blocks.into());
        }

        let mut attempts = 1;
        loop {
            self.cx.items.recall(&key_bytes(&Key::mark(ino)), &old.emit());
            match self.store_reduced_mark(ino, new) {
                Err(Stop::Wait(Wait::Fill { .. })) if attempts < ATTEMPTS_MAX => attempts += 1,
                result => return result,
            }
        }
    }

    /// The entry of an empty mark goes too, unless that would need the leader.
    fn store_reduced_mark(&mut self, ino: Ino, mark: &Mark) -> Result<(), Stop> {
        self.fs.changes.clear();
        self.put_mark(ino, mark)?;
        if mark.is_empty() && self.task.held.contains(&lock_of_entry(ino)) {
            self.fs.changes.delete_blind(Key::marked(ino));
        }
        self.apply_bookkeeping()
    }
}
