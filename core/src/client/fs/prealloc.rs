//! Speculative preallocation: its size, and its reclaim when the volume is full.
//!
//! A file that grows by appends gets unwritten blocks past its end. They are released at close.
//! When space runs out, a background task releases what this mount has preallocated. A scan of all
//! inodes finds what a crashed mount has left.
//!
//! A *log* is a file that has been reopened and extended twice. It keeps its preallocation at
//! close, until another file takes its place in a table of logs, or the mount leaves.
//!
//! # Invariants
//!
//! * A closed log keeps no more blocks than it has written, nor more than [`LOG_BLOCKS_MAX`].
//! * A release holds the inode's write lock, and frees only unwritten blocks past the end of a file
//!   on which fallocate(2) has reserved none.
//! * One background task runs at a time. It skips a file that another task works on, since that
//!   task may be the one that waits for space.

use super::data::BLOCK;
use super::read::value_buf;
use super::{Fs, OpAttempt, Purpose, Stop, Task, Wait};
use crate::arena::{Arena, ArenaFull};
use crate::format::Ino;
use crate::format::item::{FileKind, Inode};
use crate::format::key::{FileBlock, ItemKey, Key};
use crate::lock::client::LockClient;
use crate::lock::{GROUP_KEYS, Mode};
use crate::mutant;

/// Files of one mount that have speculative preallocation at a time. Further ones get none.
const FILES_MAX: u32 = 4096;
/// The table of logs has a place for this part of those files.
const LOGS_PART: u32 = 4;
/// The most blocks that a log keeps past its end: 1 MiB.
const LOG_BLOCKS_MAX: u64 = 256;
/// Growing files together aim at no more than this part of the free space.
const FREE_PART: u64 = 4;

/// The files with speculative preallocation, and the progress of its reclaim.
pub(super) struct Prealloc<'m> {
    files: &'m mut [Ino],
    len: usize,
    /// The files that were last extended after a reopen, in a direct-mapped table.
    logs: &'m mut [Ino],
    /// A former log whose preallocation is still to be released.
    displaced: Option<Ino>,
    /// The preallocation of the files before this index is still to be released.
    to_release: usize,
    /// The inode numbers that are still to be scanned.
    to_scan: core::ops::Range<u64>,
    /// A file that the scan has found.
    found: Option<Ino>,
    is_running: bool,
}

impl<'m> Prealloc<'m> {
    pub(super) fn carve(arena: &mut Arena<'m>, handles: u32) -> Result<Prealloc<'m>, ArenaFull> {
        let files = arena.slice(handles.min(FILES_MAX), |_| Ino(0))?;
        let logs = arena.slice(handles.min(FILES_MAX).div_ceil(LOGS_PART), |_| Ino(0))?;
        Ok(Prealloc {
            files,
            len: 0,
            logs,
            displaced: None,
            to_release: 0,
            to_scan: 0..0,
            found: None,
            is_running: false,
        })
    }

    pub(super) fn files(&self) -> &[Ino] {
        &self.files[..self.len]
    }

    fn position(&self, ino: Ino) -> Option<usize> {
        self.files[..self.len].iter().position(|file| *file == ino)
    }

    /// The most blocks to preallocate for a file when the volume has `free` blocks.
    pub(super) fn limit(&self, ino: Ino, free: u64) -> u64 {
        if self.len >= self.files.len() && self.position(ino).is_none() {
            return 0;
        }
        mutant!(PreallocationKept => return u64::MAX);
        free / (FREE_PART * (self.len as u64 + 1))
    }

    /// Records that a new handle has extended a file.
    pub(super) fn note_reopened(&mut self, ino: Ino) {
        let index = self.log_index(ino);
        let old = self.logs[index];
        if old != ino && self.displaced.is_none() {
            self.displaced = self.position(old).map(|_| old);
            self.logs[index] = ino;
        }
    }

    /// The blocks to preallocate when a new handle extends a file that has this many.
    pub(super) fn for_log(&self, ino: Ino, blocks: u64) -> u64 {
        let is_log = self.logs[self.log_index(ino)] == ino;
        if is_log { blocks.min(LOG_BLOCKS_MAX) } else { 0 }
    }

    /// Consecutive files have different places, and so mostly do the first of each directory.
    fn log_index(&self, ino: Ino) -> usize {
        let offset = (ino.0 / GROUP_KEYS).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        (ino.0.wrapping_add(offset) % self.logs.len() as u64) as usize
    }

    /// Records a file for which [`limit`](Self::limit) has allowed some blocks.
    pub(super) fn insert(&mut self, ino: Ino) {
        if self.position(ino).is_none() {
            self.files[self.len] = ino;
            self.len += 1;
        }
    }

    pub(super) fn remove(&mut self, ino: Ino) {
        if let Some(at) = self.position(ino) {
            self.len -= 1;
            self.files[at] = self.files[self.len];
            self.to_release = self.to_release.min(self.len);
        }
    }

    /// The background task has ended.
    pub(super) fn on_ended(&mut self) {
        self.is_running = false;
    }
}

impl Fs<'_> {
    /// Schedules a release of all that this mount has preallocated.
    pub fn release_all_preallocation(&mut self) {
        mutant!(PreallocationKept => return);
        self.prealloc.to_release = self.prealloc.len;
    }

    /// Schedules a scan of the inodes below `end` for preallocation that no mount remembers.
    pub fn scan_all(&mut self, end: Ino) {
        mutant!(PreallocationKept => return);
        if !self.is_scanning() {
            self.prealloc.to_scan = 0..end.0;
        }
    }

    /// Whether releases are scheduled that have not started.
    #[must_use]
    pub fn is_releasing(&self) -> bool {
        self.prealloc.to_release > 0 || self.prealloc.found.or(self.prealloc.displaced).is_some()
    }

    /// Whether inodes are still to be scanned.
    #[must_use]
    pub fn is_scanning(&self) -> bool {
        !self.prealloc.to_scan.is_empty()
    }

    /// A file with preallocation to release before the mount leaves. That must not wait for another
    /// host's lock.
    #[must_use]
    pub fn last_release(&self, locks: &LockClient<'_>) -> Option<Ino> {
        let is_held = |ino: &Ino| {
            let name = locks.lock_of(*ino);
            locks.mode(&name) == Mode::Write && locks.is_settled(&name)
        };
        self.prealloc.files().iter().copied().rfind(is_held)
    }

    /// The background task that releases it, which must then be run.
    pub fn poll_last_release(&mut self, locks: &LockClient<'_>) -> Option<(Ino, Task)> {
        let ino = self.last_release(locks).filter(|_| !self.prealloc.is_running)?;
        self.prealloc.remove(ino);
        self.prealloc.is_running = true;
        Some((ino, Task::new(Purpose::Release(ino))))
    }

    /// The next background task, which must then be run, and its file. For a scan
    /// that is inode 0.
    pub fn poll_reclaim(&mut self) -> Option<(Ino, Task)> {
        let prealloc = &mut self.prealloc;
        if prealloc.is_running {
            return None;
        }
        let (ino, purpose) =
            if let Some(ino) = prealloc.found.take().or_else(|| prealloc.displaced.take()) {
                (ino, Purpose::Release(ino))
            } else if prealloc.to_release > 0 {
                prealloc.to_release -= 1;
                let ino = prealloc.files[prealloc.to_release];
                (ino, Purpose::Release(ino))
            } else if !prealloc.to_scan.is_empty() {
                // Advanced first, so that a group that cannot be read is passed over.
                let from = prealloc.to_scan.start;
                prealloc.to_scan.start = (from | (GROUP_KEYS - 1)).saturating_add(1);
                (Ino(0), Purpose::Scan(Ino(from.max(1))))
            } else {
                return None;
            };
        prealloc.is_running = true;
        Some((ino, Task::new(purpose)))
    }
}

impl OpAttempt<'_, '_, '_, '_> {
    /// Frees the speculative preallocation of a file, unless another task works on the file.
    pub(super) fn release_preallocation(&mut self, ino: Ino) -> Result<(), Stop> {
        match self.free_preallocation(ino) {
            Err(Stop::Wait(Wait::Busy(_))) => Ok(()),
            Err(Stop::Fail(error)) => {
                // The file is deleted or unreadable. A later scan finds it if it still has blocks.
                self.fs.prealloc.remove(ino);
                Err(error.into())
            }
            result => result,
        }
    }

    /// Looks for the next file with preallocation to release, from this inode to the end of its
    /// lock group.
    pub(super) fn scan(&mut self, from: Ino) -> Result<(), Stop> {
        loop {
            let at = self.task.at.unwrap_or(from.0);
            if at > from.0 | (GROUP_KEYS - 1) {
                return Ok(());
            }
            self.lock_only(&[(Ino(at), Mode::Read)])?;
            let (last, mut room) = (self.cx.locks.span(Ino(at)).last(), value_buf());
            let Some(item) = self.next(Key::inode(Ino(at)), last, &mut room)? else {
                self.task.at = Some(last.first.saturating_add(1));
                continue;
            };
            let ItemKey::Inode(ino) = item.key else { return Ok(()) };
            let inode = Inode::parse(item.value)?;
            if inode.kind == FileKind::Regular
                && inode.nlink > 0
                && !inode.preallocated
                && self.extent(ino, FileBlock(inode.size.div_ceil(BLOCK)))?.is_some()
            {
                let prealloc = &mut self.fs.prealloc;
                (prealloc.found, prealloc.to_scan.start) = (Some(ino), ino.0.saturating_add(1));
                return Ok(());
            }
            self.task.at = Some(ino.0.saturating_add(1));
        }
    }
}
