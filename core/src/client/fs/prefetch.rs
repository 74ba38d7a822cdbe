//! Prefetch for tree walks: the locks and items of the directories that a walk opens next.
//!
//! Each listing puts its subdirectories on a stack. A listing of one of those is a *descent*. After
//! a few descents, and while listings miss the caches, background tasks load the directories at the
//! top of the stack.
//!
//! # Invariants
//!
//! * A prefetch changes nothing and replies nothing. It reads under locks, like any other task.
//! * It requests only the read lock of a subdirectory that a walk has just listed, and only if no
//!   other host has recently taken that lock from this one. It loads the inodes of entries only
//!   under locks that are already held.
//! * A listing returns the same entries whether or not their inodes could be loaded.

use super::read::value_buf;
use super::{Fs, Loading, OpAttempt, Purpose, Stop, Task, Wait};
use crate::arena::{Arena, ArenaFull};
use crate::client::op::{EntryReader, Op};
use crate::format::Ino;
use crate::format::item::{Dirent, FileKind};
use crate::format::key::FIRST_POS;
use crate::lock::client::LockClient;
use crate::lock::{LockName, Mode};
use core::time::Duration;
use outrider_hal::Instant;

/// Subdirectories that are remembered.
const STACK_MAX: u32 = 1024;
/// How many of them, from the top, are prefetched.
const WINDOW: usize = 16;
/// Descents that make a walk.
const DESCENTS_MIN: u32 = 2;
/// A walk has ended after this time without a listing.
const IDLE: Duration = Duration::from_secs(1);
/// Descents after a cache miss for which a walk counts as cold.
const COLD_DESCENTS: u32 = 2 * WINDOW as u32;
/// Entries of one directory whose inodes are loaded: about one reply with attributes.
const ENTRIES_MAX: u32 = 256;

/// The subdirectories that were listed recently, but not opened.
pub(super) struct Walks<'m> {
    /// The last one is expected next. The flag is set once its prefetch was considered.
    stack: &'m mut [(Ino, bool)],
    len: usize,
    /// The directory that was listed last, and where its further subdirectories belong.
    listed: (Ino, usize),
    listed_at: Instant,
    descents: u32,
    is_descending: bool,
    /// The descents until the walk counts as warm.
    cold: u32,
    /// The window may have a directory to prefetch.
    is_due: bool,
}

impl<'m> Walks<'m> {
    pub(super) fn carve(arena: &mut Arena<'m>) -> Result<Walks<'m>, ArenaFull> {
        Ok(Walks {
            stack: arena.slice(STACK_MAX, |_| (Ino(0), false))?,
            len: 0,
            listed: (Ino(0), 0),
            listed_at: Instant(0),
            descents: 0,
            is_descending: false,
            cold: 0,
            is_due: false,
        })
    }

    /// Records a reply to a listing that began at this position.
    pub(super) fn on_listed(&mut self, now: Instant, dir: Ino, from: u64, entries: &[u8]) {
        if core::mem::replace(&mut self.listed_at, now).plus(IDLE) <= now {
            (self.len, self.descents, self.listed) = (0, 0, (Ino(0), 0));
        }
        if from == 0 {
            let at = self.stack[..self.len].iter().rposition(|(ino, _)| *ino == dir);
            self.is_descending = at.is_some();
            if let Some(at) = at {
                self.remove(at);
                self.descents = self.descents.saturating_add(1);
                self.cold = self.cold.saturating_sub(1);
            }
        }
        if from == 0 || self.listed.0 != dir {
            self.listed = (dir, self.len);
        }
        for entry in EntryReader::new(entries) {
            if entry.kind == FileKind::Directory && entry.next > FIRST_POS {
                self.insert(entry.ino);
            }
        }
        self.is_due = self.is_descending && self.descents >= DESCENTS_MIN && self.cold > 0;
    }

    /// Inserts a subdirectory below those that its directory has listed before.
    fn insert(&mut self, ino: Ino) {
        if self.len == self.stack.len() {
            let Some(base) = self.listed.1.checked_sub(1) else { return };
            self.remove(0);
            self.listed.1 = base;
        }
        let base = self.listed.1;
        self.stack.copy_within(base..self.len, base + 1);
        self.stack[base] = (ino, false);
        self.len += 1;
    }

    fn remove(&mut self, at: usize) {
        self.stack.copy_within(at + 1..self.len, at);
        self.len -= 1;
    }

    /// Records that a task has to wait.
    pub(super) fn on_wait(&mut self, task: &Task, op: &Op, wait: &Wait) {
        let walks = task.is_prefetch() || matches!(op, Op::Opendir { .. } | Op::Readdir { .. });
        if walks && matches!(wait, Wait::Fill { .. } | Wait::Lock(_)) {
            self.cold = COLD_DESCENTS;
        }
    }
}

impl Fs<'_> {
    /// Whether the last listing that began is of a subdirectory that was just listed itself.
    #[must_use]
    pub fn is_descending(&self) -> bool {
        self.walks.is_descending
    }

    /// Whether [`poll_prefetch`](Self::poll_prefetch) may return a task.
    #[must_use]
    pub fn is_prefetch_due(&self) -> bool {
        self.walks.is_due
    }

    /// The next background task that loads a directory.
    pub fn poll_prefetch(&mut self, now: Instant, locks: &LockClient<'_>) -> Option<Task> {
        let Walks { stack, len, is_due, .. } = &mut self.walks;
        let window = stack[..*len].iter_mut().rev().take(if *is_due { WINDOW } else { 0 });
        for (ino, is_considered) in window {
            if !core::mem::replace(is_considered, true)
                && !locks.was_contended(now, &LockName::inode(*ino))
            {
                return Some(Task::new(Purpose::Prefetch(*ino)));
            }
        }
        *is_due = false;
        None
    }
}

impl OpAttempt<'_, '_, '_, '_> {
    /// Loads what the first listing of a directory reads.
    pub(super) fn prefetch(&mut self, dir: Ino) -> Result<(), Stop> {
        if *self.task.loading() == Loading::NotBegun {
            self.lock_only(&[(dir, Mode::Read)])?;
            self.directory(dir)?;
            self.parent(dir)?;
            *self.task.loading() = Loading::At(FIRST_POS, ENTRIES_MAX);
        }
        self.load_entries(dir)
    }

    /// Called when a listing with attributes has to `stop` at `pos`, after these entries. Returns
    /// whether it must start again, after loading the inodes that follow. After a short reply the
    /// rest could be listed without attributes, and the kernel would look up each name.
    pub(super) fn restarts_listing(&mut self, stop: &Stop, pos: u64, entries: &[u8]) -> bool {
        if !matches!(stop, Stop::Wait(Wait::Fill { .. }))
            || *self.task.loading() != Loading::NotBegun
        {
            return false;
        }
        let mut left = ENTRIES_MAX;
        for entry in EntryReader::new(entries).filter(|entry| entry.next > FIRST_POS) {
            self.fs.table.forget(entry.ino, entry.attr.is_some().into());
            left = left.saturating_sub(1);
        }
        *self.task.loading() = Loading::At(pos.max(FIRST_POS), left);
        true
    }

    /// Continues to load the inodes of a directory's entries, if the task has begun to.
    pub(super) fn load_entries(&mut self, dir: Ino) -> Result<(), Stop> {
        while let Loading::At(pos, left) = *self.task.loading() {
            *self.task.loading() = match self.load_entry(dir, pos) {
                Ok(Some(next)) if left > 1 => Loading::At(next, left - 1),
                Err(stop @ Stop::Wait(_)) => return Err(stop),
                // A listing reports an error when it gets there.
                Ok(_) | Err(_) => Loading::Ended,
            };
        }
        Ok(())
    }

    /// Loads the first entry from this position on, and its inode. Returns the next position.
    fn load_entry(&mut self, dir: Ino, pos: u64) -> Result<Option<u64>, Stop> {
        self.lock_inodes(&[(dir, Mode::Read)])?;
        let mut room = value_buf();
        let Some(item) = self.entry_at(dir, pos, u64::MAX, &mut room)? else { return Ok(None) };
        let Dirent { ino, pos: found, .. } = Dirent::parse(item.value)?;
        if self.cx.locks.is_settled(&self.cx.locks.lock_of(ino)) {
            self.lock_only(&[(dir, Mode::Read), (ino, Mode::Read)])?;
            self.find_inode(ino)?;
        }
        Ok(found.checked_add(1).filter(|next| *next > pos))
    }
}
