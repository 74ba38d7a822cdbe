//! Staging: first the windows that programs wait for, then what they will probably read next.
//!
//! # Invariants
//!
//! * Only bytes with the recorded hash are staged, and only into the recorded version.
//! * A waiter is refused only for a window that it waits for.
//! * A want whose window another thread has gets that thread's result. Only its own success
//!   restarts its timeout.
//! * The target file is never opened or looked up: a waiter may hold its kernel locks.
//! * Only [`Stager::guess`] reads directories, on a thread of its own, so no tree delays a want.

mod file;
mod queue;
mod trails;

use crate::context::Context;
use crate::doubt;
use crate::error::{Error, Result, unless_stale};
use crate::parallel::lock;
use crate::record::{Attributes, Record, STRANDED, move_mark};
use crate::report::Activity;
use crate::volume::{BLOCK, Ino, Stat, data_ranges};
use file::File;
use queue::{Class, Guess, Queue, Task, Want};
use rustix::io::Errno;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;
use trails::Trails;

/// The largest file that is staged before a program waits for it.
pub(crate) const SMALL_BYTES_MAX: u64 = 1 << 20;
/// The files whose lists are kept, and the windows in those, unless the latest alone has more.
const LISTS_MAX: usize = 64;
const LISTED_WINDOWS_MAX: usize = 1 << 20;
/// With more wants than this no guess is made: their programs read in parallel.
const GUESS_WANTS_MAX: usize = 16;

/// The number of threads that should call [`Stager::work`]. Most are only for small files.
pub(crate) fn threads(cx: &Context<'_>) -> usize {
    4 * cx.policy.stage_threads
}

fn is_small(cx: &Context<'_>, stat: &Stat) -> bool {
    stat.size <= SMALL_BYTES_MAX.min(cx.policy.window_bytes)
}

/// Stages all of a file on this thread.
pub(crate) fn stage_whole(cx: &Context<'_>, ino: Ino, record: Record) -> Result<()> {
    let file = File::read(cx, ino, record);
    file.and_then(|file| (0..file.spans()).try_for_each(|index| file.stage(cx, index)))
        .or_else(|error| record_doubt(cx, ino, &error).and(Err(error)))
}

/// Marks a file if an error is the fault of its copy. The report forgets a problem after a day, but
/// must do if the file takes no attribute.
fn record_doubt(cx: &Context<'_>, ino: Ino, error: &Error) -> Result<()> {
    let mark = || doubt::mark_offline(cx.volume, ino);
    match matches!(error, Error::Object { .. } | Error::Refused(_)).then(mark) {
        Some(Err(error)) if !error.is_transient() => cx.volume.sync(),
        Some(_) | None => Ok(()),
    }
}

/// Makes a file that is being read the last to be released, to within a second.
fn postpone(cx: &Context<'_>, ino: Ino, now_ms: u64) -> Result<()> {
    let marks = Attributes::list(cx.volume, ino)?.marks.into_iter();
    let mut old = marks.filter(|mark| mark.time_ms.saturating_add(1000) <= now_ms);
    old.try_for_each(|mark| move_mark(cx.volume, ino, mark, now_ms))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Staging {
    Done,
    /// Another thread has the window.
    Joined,
}

#[derive(Debug, Default)]
struct State {
    queue: Queue,
    /// The wants that are queued or being served.
    known: BTreeSet<Want>,
    /// The files that had waiters at the last poll.
    awaited: BTreeSet<Ino>,
    /// Those that have got one since the last guess.
    missed: VecDeque<Ino>,
    /// The windows in progress, by file, version and index, and the wants that have joined each.
    running: BTreeMap<(Ino, u64, usize), Vec<Want>>,
    /// For files whose stage has failed: since when, and when it was last tried.
    stalled: BTreeMap<Ino, (u64, u64)>,
    /// Likewise since when for each want, which the success of another window does not change.
    failing: BTreeMap<Want, u64>,
    /// Files that have a list, the latest first.
    recent: VecDeque<Arc<File>>,
}

#[derive(Debug, Default)]
pub(crate) struct Stager {
    state: Mutex<State>,
    has_work: Condvar,
    has_missed: Condvar,
    trails: Mutex<Trails>,
}

impl Stager {
    /// Queues the present waiters.
    pub(crate) fn poll(&self, cx: &Context<'_>, now_ms: u64, waiters: Vec<Want>) {
        let inos: BTreeSet<Ino> = waiters.iter().map(|(ino, _)| *ino).collect();
        let state = &mut *lock(&self.state);
        state.stalled.retain(|ino, _| inos.contains(ino));
        let waiting: BTreeSet<&Want> = waiters.iter().collect();
        state.failing.retain(|want, _| waiting.contains(want));
        for want in waiters {
            let tried = state.stalled.get(&want.0).map(|(_, tried_ms)| *tried_ms);
            let is_due = tried.is_none_or(|tried| now_ms.abs_diff(tried) >= cx.policy.retry_ms);
            if is_due && state.known.insert(want) {
                state.queue.add_new(want);
                self.has_work.notify_one();
            }
        }
        if state.stalled.is_empty() && state.failing.is_empty() {
            cx.report().set_error(Activity::Stage, None);
        }
        for ino in inos.difference(&state.awaited) {
            if state.known.len().max(state.missed.len()) < GUESS_WANTS_MAX {
                state.missed.push_back(*ino);
                self.has_missed.notify_one();
            }
        }
        lock(&cx.in_use).extend(inos.iter().map(|ino| (*ino, now_ms)));
        state.awaited = inos;
    }

    /// Makes the guesses for one new waiter, for which it waits up to `timeout`. Returns whether
    /// there was one.
    pub(crate) fn guess(
        &self,
        cx: &Context<'_>,
        clock: &dyn Fn() -> u64,
        timeout: Duration,
    ) -> bool {
        let mut missed = None;
        drop(self.has_missed.wait_timeout_while(lock(&self.state), timeout, |state| {
            missed = state.missed.pop_front();
            missed.is_none()
        }));
        let Some(ino) = missed else { return false };
        let add = |guess| {
            lock(&self.state).queue.add_guess(guess);
            self.has_work.notify_one();
        };
        // Otherwise a program would wait for each of those files in turn.
        if lock(&self.state).queue.take_dropped() {
            lock(&self.trails).forget();
        }
        if cx.room.load(Ordering::Relaxed) > 0 {
            // Without a guess the program only waits, and its want meets any error that matters.
            drop(lock(&self.trails).follow(cx, clock(), ino, &add));
        }
        true
    }

    /// Does one task, for which it waits up to `timeout`. Returns whether there was one.
    pub(crate) fn work(
        &self,
        cx: &Context<'_>,
        clock: &dyn Fn() -> u64,
        timeout: Duration,
    ) -> Result<bool> {
        let mut task = None;
        drop(self.has_work.wait_timeout_while(lock(&self.state), timeout, |state| {
            task = state.queue.take(cx);
            task.is_none()
        }));
        let Some(task) = task else { return Ok(false) };
        let result = match &task {
            Task::Classify(want) => self.classify(cx, clock, *want),
            Task::Wanted(want, _) => match self.stage_wanted(cx, clock, *want) {
                Ok(Staging::Joined) => Ok(()),
                result => self.conclude(cx, clock, *want, result.map(drop)),
            },
            Task::Conclude(want, result) => self.conclude(cx, clock, *want, result.clone()),
            Task::Window(file, index) => {
                self.has_work.notify_one();
                let result = self.stage_window(cx, clock, file, *index, None).map(drop);
                self.conclude_ahead(cx, clock(), file.ino, result)
            }
            Task::Guess(guess) => {
                self.conclude_ahead(cx, clock(), guess.ino, self.stage_guess(cx, clock, *guess))
            }
        };
        lock(&self.state).queue.end(&task);
        result.map(|()| true)
    }

    fn classify(&self, cx: &Context<'_>, clock: &dyn Fn() -> u64, want: Want) -> Result<()> {
        match cx.volume.stat(want.0) {
            Ok(stat) if stat.offline_blocks > 0 => {
                let class = Class { uid: stat.uid, is_large: !is_small(cx, &stat) };
                lock(&self.state).queue.add_wanted(want, class);
                Ok(())
            }
            result => self.conclude(cx, clock, want, result.map(drop)),
        }
    }

    fn stage_wanted(
        &self,
        cx: &Context<'_>,
        clock: &dyn Fn() -> u64,
        want: Want,
    ) -> Result<Staging> {
        let (ino, offset) = want;
        // The version first: if the block is offline afterwards, that version was released too.
        let Stat { version, online_blocks, offline_blocks, .. } = cx.volume.stat(ino)?;
        // A want outlasts its wait by a moment.
        let block = offset..offset.saturating_add(BLOCK);
        if offline_blocks == 0
            || online_blocks > 0 && data_ranges(cx.volume, ino, &block, true)?.is_empty()
        {
            return Ok(Staging::Done);
        }
        let file = match self.file(cx, ino, version)? {
            Some(file) => file,
            None if cx.volume.stat(ino)?.version != version => return Ok(Staging::Done),
            None => return Err(Error::Refused(STRANDED.into())),
        };
        if file.windows.len() > 1 {
            let ahead = file.ahead_of(cx, offset)?;
            lock(&self.state).queue.add_windows(&file, ahead);
            self.has_work.notify_one();
        }
        let staging = self.stage_window(cx, clock, &file, file.index_of(offset), Some(want))?;
        if file.windows.len() == 1 || staging == Staging::Joined {
            return Ok(staging);
        }
        // Its first window may have got it a mark long ago.
        match postpone(cx, ino, cx.wall_ms(clock())) {
            Err(error) if !error.is_transient() => Err(error),
            Ok(()) | Err(_) => Ok(Staging::Done),
        }
    }

    fn stage_guess(&self, cx: &Context<'_>, clock: &dyn Fn() -> u64, guess: Guess) -> Result<()> {
        let Some(file) = self.file(cx, guess.ino, guess.version)? else { return Ok(()) };
        (0..file.spans())
            .try_for_each(|index| self.stage_window(cx, clock, &file, index, None).map(drop))
    }

    /// A version of a file with its windows. `None` if it has no record.
    fn file(&self, cx: &Context<'_>, ino: Ino, version: u64) -> Result<Option<Arc<File>>> {
        let Some(record) = Record::read(cx.volume, ino, version)? else { return Ok(None) };
        let is_it = |file: &Arc<File>| file.ino == ino && file.record == record;
        let known = lock(&self.state).recent.iter().find(|file| is_it(file)).cloned();
        let file = known.map_or_else(|| File::read(cx, ino, record.clone()).map(Arc::new), Ok)?;
        if file.windows.len() > 1 {
            let (recent, mut windows) = (&mut lock(&self.state).recent, 0);
            recent.retain(|other| {
                windows += other.windows.len();
                other.ino != ino && windows <= LISTED_WINDOWS_MAX
            });
            recent.truncate(LISTS_MAX - 1);
            recent.push_front(file.clone());
        }
        Ok(Some(file))
    }

    fn conclude_ahead(
        &self,
        cx: &Context<'_>,
        now_ms: u64,
        ino: Ino,
        result: Result<()>,
    ) -> Result<()> {
        match result {
            Err(error @ Error::Object { .. }) => {
                cx.add_problem(now_ms, ino, &error);
                return record_doubt(cx, ino, &error);
            }
            Err(error) if error.is_transient() => lock(&self.state).queue.stop_ahead(),
            // A program that needs the data meets the error again.
            Ok(()) | Err(_) => {}
        }
        Ok(())
    }

    /// Ends a want.
    fn conclude(
        &self,
        cx: &Context<'_>,
        clock: &dyn Fn() -> u64,
        want: Want,
        result: Result<()>,
    ) -> Result<()> {
        let result = self.answer(cx, clock(), want, unless_stale(result).map(drop));
        lock(&self.state).known.remove(&want);
        result
    }

    /// Lets the waiters for a block wait on, or refuses them.
    fn answer(
        &self,
        cx: &Context<'_>,
        now_ms: u64,
        (ino, offset): Want,
        result: Result<()>,
    ) -> Result<()> {
        let mut state = lock(&self.state);
        let Err(error) = result else {
            state.stalled.remove(&ino);
            state.failing.remove(&(ino, offset));
            return Ok(());
        };
        let (errno, timeout_ms) = match error.is(Errno::NOSPC) {
            true => (Errno::NOSPC, Some(cx.policy.space_timeout_ms)),
            false => (Errno::IO, cx.policy.stage_timeout_ms),
        };
        let since_ms = state.stalled.get(&ino).map_or(now_ms, |(since_ms, _)| *since_ms);
        state.stalled.insert(ino, (since_ms, now_ms));
        let since_ms = *state.failing.entry((ino, offset)).or_insert(since_ms);
        drop(state);
        if error.is_transient() {
            cx.is_starved.fetch_or(errno == Errno::NOSPC, Ordering::Relaxed);
            cx.report().set_error(Activity::Stage, Some(&error));
            if timeout_ms.is_none_or(|timeout_ms| now_ms.saturating_sub(since_ms) < timeout_ms) {
                return Ok(());
            }
        } else if matches!(error, Error::Volume { .. }) {
            // The fault is the file's only if the mount works. Otherwise a successor serves it.
            cx.volume.sync()?;
        }
        cx.add_problem(now_ms, ino, &error);
        cx.report().counters.refusals += 1;
        unless_stale(cx.volume.refuse(ino, offset, errno))?;
        record_doubt(cx, ino, &error)
    }

    /// Stages what is offline in a window's span, unless another thread is doing so.
    fn stage_window(
        &self,
        cx: &Context<'_>,
        clock: &dyn Fn() -> u64,
        file: &File,
        index: usize,
        want: Option<Want>,
    ) -> Result<Staging> {
        let key = (file.ino, file.record.version, index);
        match lock(&self.state).running.entry(key) {
            Entry::Vacant(entry) => _ = entry.insert(Vec::new()),
            Entry::Occupied(mut joined) => {
                joined.get_mut().extend(want);
                return Ok(Staging::Joined);
            }
        }
        let result = file.stage(cx, index);
        lock(&cx.in_use).insert(file.ino, clock());
        let mut state = lock(&self.state);
        for want in state.running.remove(&key).unwrap_or_default() {
            state.queue.add_result(want, result.clone());
            self.has_work.notify_one();
        }
        result.map(|()| Staging::Done)
    }
}
