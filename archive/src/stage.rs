//! Staging: first the windows that programs wait for, then the rest of their files.
//!
//! # Invariants
//!
//! * Only bytes with the recorded hash are staged, and only into the recorded version.
//! * A waiter is refused only for a window that it waits for.
//! * Staging ahead uses at most half of the threads, and stops when space is short.
//! * The target file is never opened or looked up: a waiter may hold its kernel locks.

use crate::context::Context;
use crate::error::{Error, Result, unless_stale};
use crate::objects;
use crate::parallel::lock;
use crate::record::{Record, STRANDED, Window, gaps};
use crate::report::Activity;
use crate::volume::{BLOCK, Ino, data_ranges};
use rustix::io::Errno;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

/// Reads of a bad object before its waiters are refused.
const ATTEMPTS: usize = 3;

/// A file and its copy.
#[derive(Debug)]
struct File {
    ino: Ino,
    record: Record,
    windows: Vec<Window>,
}

impl File {
    /// The index of the window whose span has this offset.
    fn index_of(&self, offset: u64) -> usize {
        self.windows.partition_point(|window| window.start() <= offset).saturating_sub(1)
    }

    /// A window's ranges with the holes around them. The spans cover the file.
    fn span(&self, index: usize) -> Range<u64> {
        let start = if index == 0 { 0 } else { self.windows[index].start() };
        start..self.windows.get(index + 1).map_or(self.record.size, Window::start)
    }
}

/// The windows of a file that remain to be staged ahead: `left` from `next` on, wrapping around.
#[derive(Debug)]
struct Ahead {
    file: Arc<File>,
    next: usize,
    left: usize,
}

#[derive(Debug)]
enum Task {
    Wanted(Ino, u64),
    Ahead(Arc<File>, usize),
}

#[derive(Debug, Default)]
struct Queue {
    wanted: VecDeque<(Ino, u64)>,
    /// The wants that are queued or being served.
    known: BTreeSet<(Ino, u64)>,
    ahead: VecDeque<Ahead>,
    threads_ahead: usize,
    /// The windows in progress.
    running: BTreeSet<(Ino, usize)>,
    /// For files whose stage has failed: since when, and when it was last tried.
    stalled: BTreeMap<Ino, (u64, u64)>,
}

#[derive(Debug, Default)]
pub(crate) struct Stager {
    queue: Mutex<Queue>,
    has_work: Condvar,
}

impl Stager {
    /// Queues the present waiters.
    pub(crate) fn poll(&self, cx: &Context<'_>, now_ms: u64) -> Result<()> {
        let waiters = cx.volume.waiters()?;
        let inos: BTreeSet<Ino> = waiters.iter().map(|(ino, _)| *ino).collect();
        let mut queue = lock(&self.queue);
        queue.stalled.retain(|ino, _| inos.contains(ino));
        for want in waiters {
            let tried = queue.stalled.get(&want.0).map(|(_, tried_ms)| *tried_ms);
            let is_due = tried.is_none_or(|tried| now_ms.abs_diff(tried) >= cx.policy.retry_ms);
            if is_due && queue.known.insert(want) {
                queue.wanted.push_back(want);
                self.has_work.notify_one();
            }
        }
        if queue.stalled.is_empty() {
            cx.report().set_error(Activity::Stage, None);
        }
        let mut in_use = lock(&cx.in_use);
        in_use.retain(|_, used_ms| now_ms < used_ms.saturating_add(cx.policy.min_resident_ms));
        in_use.extend(inos.into_iter().map(|ino| (ino, now_ms)));
        Ok(())
    }

    /// Does one task, for which it waits up to `timeout`. Returns whether there was one.
    pub(crate) fn work(
        &self,
        cx: &Context<'_>,
        clock: &dyn Fn() -> u64,
        timeout: Duration,
    ) -> Result<bool> {
        let mut task = None;
        drop(self.has_work.wait_timeout_while(lock(&self.queue), timeout, |queue| {
            task = queue.take(cx);
            task.is_none()
        }));
        match task {
            None => return Ok(false),
            Some(Task::Wanted(ino, offset)) => {
                let result = unless_stale(self.stage_wanted(cx, clock, ino, offset));
                let result = self.conclude(cx, clock(), (ino, offset), result.map(drop));
                lock(&self.queue).known.remove(&(ino, offset));
                result?;
            }
            Some(Task::Ahead(file, index)) => {
                self.has_work.notify_one();
                let result = self.stage_window(cx, clock, &file, index);
                let mut queue = lock(&self.queue);
                queue.threads_ahead -= 1;
                match result {
                    Ok(()) => {}
                    Err(error @ Error::Object { .. }) => {
                        cx.report().add_problem(clock(), file.ino, &error);
                    }
                    // A program that needs the rest meets the error again.
                    Err(_) => queue.ahead.retain(|ahead| ahead.file.ino != file.ino),
                }
            }
        }
        Ok(true)
    }

    fn stage_wanted(
        &self,
        cx: &Context<'_>,
        clock: &dyn Fn() -> u64,
        ino: Ino,
        offset: u64,
    ) -> Result<()> {
        // The version first: if the block is offline afterwards, that version was released too.
        let version = cx.volume.stat(ino)?.version;
        // A want outlasts its wait by a moment.
        if data_ranges(cx.volume, ino, &(offset..offset.saturating_add(BLOCK)), true)?.is_empty() {
            return Ok(());
        }
        let is_it = |file: &&Arc<File>| file.ino == ino && file.record.version == version;
        let known = lock(&self.queue).ahead.iter().map(|each| &each.file).find(is_it).cloned();
        let file = match (known, Record::read(cx.volume, ino, version)?) {
            (Some(file), _) => file,
            (None, Some(record)) => {
                let windows = with_attempts(|| objects::windows(cx.store, &record))?;
                Arc::new(File { ino, record, windows })
            }
            (None, None) if cx.volume.stat(ino)?.version != version => return Ok(()),
            (None, None) => {
                return Err(Error::Refused(STRANDED.into()));
            }
        };
        let index = file.index_of(offset);
        if lock(&self.queue).running.contains(&(ino, index)) {
            return Ok(());
        }
        self.stage_window(cx, clock, &file, index)?;
        if file.windows.len() > 1 {
            let mut queue = lock(&self.queue);
            queue.ahead.retain(|ahead| ahead.file.ino != ino);
            queue.ahead.push_back(Ahead { next: index + 1, left: file.windows.len() - 1, file });
        }
        Ok(())
    }

    /// Lets the waiters for a block wait on, or refuses them.
    fn conclude(
        &self,
        cx: &Context<'_>,
        now_ms: u64,
        (ino, offset): (Ino, u64),
        result: Result<()>,
    ) -> Result<()> {
        let Err(error) = result else {
            lock(&self.queue).stalled.remove(&ino);
            return Ok(());
        };
        let (errno, timeout_ms) = match error.is(Errno::NOSPC) {
            true => (Errno::NOSPC, Some(cx.policy.space_timeout_ms)),
            false => (Errno::IO, cx.policy.stage_timeout_ms),
        };
        let mut queue = lock(&self.queue);
        let since_ms = queue.stalled.get(&ino).map_or(now_ms, |(since_ms, _)| *since_ms);
        queue.stalled.insert(ino, (since_ms, now_ms));
        drop(queue);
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
        let mut report = cx.report();
        report.add_problem(now_ms, ino, &error);
        report.counters.refusals += 1;
        drop(report);
        unless_stale(cx.volume.refuse(ino, offset, errno)).map(drop)
    }

    /// Stages what is offline in a window's span, unless another thread is doing so.
    fn stage_window(
        &self,
        cx: &Context<'_>,
        clock: &dyn Fn() -> u64,
        file: &File,
        index: usize,
    ) -> Result<()> {
        if !lock(&self.queue).running.insert((file.ino, index)) {
            return Ok(());
        }
        let result = cx.own_changes.during(file.ino, || stage_span(cx, file, index));
        lock(&cx.in_use).insert(file.ino, clock());
        lock(&self.queue).running.remove(&(file.ino, index));
        result
    }
}

impl Queue {
    fn take(&mut self, cx: &Context<'_>) -> Option<Task> {
        if let Some((ino, offset)) = self.wanted.pop_front() {
            return Some(Task::Wanted(ino, offset));
        }
        if cx.is_pressed.load(Ordering::Relaxed) {
            self.ahead.clear();
        }
        if self.threads_ahead >= cx.policy.stage_threads.div_ceil(2) {
            return None;
        }
        let Ahead { file, next, left } = self.ahead.pop_front()?;
        let index = next % file.windows.len();
        if left > 1 {
            self.ahead.push_back(Ahead { file: file.clone(), next: index + 1, left: left - 1 });
        }
        self.threads_ahead += 1;
        Some(Task::Ahead(file, index))
    }
}

fn stage_span(cx: &Context<'_>, file: &File, index: usize) -> Result<()> {
    let (volume, File { ino, record, .. }) = (cx.volume, file);
    let offline = data_ranges(volume, *ino, &file.span(index), true)?;
    let window = file.windows.get(index);
    let ranges = window.map_or(&[][..], |window| &window.ranges);
    // The offset in the file, and the range in the object.
    let (mut pieces, mut at) = (Vec::new(), 0);
    for range in ranges {
        let first = offline.partition_point(|part| part.end <= range.start);
        for part in offline[first..].iter().take_while(|part| part.start < range.end) {
            let (start, end) = (part.start.max(range.start), part.end.min(range.end));
            let within = |offset: u64| (at + offset - range.start) as usize;
            pieces.push((start, within(start)..within(end)));
        }
        at += range.end - range.start;
    }
    // A rebuild that could not read the list has left the holes offline.
    for hole in offline.iter().flat_map(|part| gaps(part, ranges)) {
        volume.punch(*ino, record.version, hole)?;
    }
    let Some(window) = window.filter(|_| !pieces.is_empty()) else { return Ok(()) };
    let data = with_attempts(|| objects::window_data(cx.store, record, window))?;
    let pieces: Vec<(u64, &[u8])> = pieces.into_iter().map(|(at, of)| (at, &data[of])).collect();
    volume.stage(*ino, record.version, &pieces)?;
    let mut staged = lock(&cx.staged);
    if staged.len() < cx.policy.catalog_inodes {
        staged.insert(*ino);
    }
    drop(staged);
    let mut report = cx.report();
    report.counters.staged_bytes += pieces.iter().map(|(_, data)| data.len() as u64).sum::<u64>();
    let good = [record.id.object(window.start()), record.id.object("list")];
    let is_about_others = |object: &String| !good.contains(object);
    report
        .problems
        .retain(|old| old.ino != *ino || old.object.as_ref().is_some_and(is_about_others));
    Ok(())
}

/// Repeats a read whose object seemed bad, since the fault may have been on the way.
fn with_attempts<T>(read: impl Fn() -> Result<T>) -> Result<T> {
    for _ in 1..ATTEMPTS {
        match read() {
            Err(Error::Object { .. }) => {}
            result => return result,
        }
    }
    read()
}
