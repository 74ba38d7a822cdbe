//! The order in which the threads take their tasks.
//!
//! # Invariants
//!
//! * A want goes before all work ahead that could have its thread, and that takes at most half.
//! * The owners of the wanted files take turns, so one user's many waiters delay no other's.
//! * At most `stage_threads` tasks are `large`, which bounds the memory.
//! * Work ahead takes only [room](Context::take_room) below the high watermark.

use super::file::File;
use crate::context::Context;
use crate::error::Result;
use crate::volume::Ino;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

/// The most guesses that wait for a thread.
const GUESSES_MAX: usize = 4096;

/// A file and an offset that a program waits for.
pub(super) type Want = (Ino, u64);

/// Wants that share a turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Class {
    pub(super) uid: u32,
    pub(super) is_large: bool,
}

/// A small file that a program will probably read.
#[derive(Debug, Clone, Copy)]
pub(super) struct Guess {
    pub(super) ino: Ino,
    pub(super) version: u64,
    pub(super) size: u64,
}

#[derive(Debug)]
pub(super) enum Task {
    /// Find the class of a new want.
    Classify(Want),
    Wanted(Want, Class),
    /// End a want with the result of the thread that had its window.
    Conclude(Want, Result<()>),
    /// A window ahead of a reader.
    Window(Arc<File>, usize),
    Guess(Guess),
}

impl Task {
    fn is_large(&self) -> bool {
        matches!(self, Task::Window(..) | Task::Wanted(_, Class { is_large: true, .. }))
    }
}

#[derive(Debug, Default)]
pub(super) struct Queue {
    /// Tasks that need neither the target nor a turn.
    short: VecDeque<Task>,
    /// No class is here twice, or without a want.
    turns: VecDeque<(Class, VecDeque<Want>)>,
    /// No range is empty.
    windows: VecDeque<(Arc<File>, Range<usize>)>,
    guesses: VecDeque<Guess>,
    has_dropped_guesses: bool,
    /// The tasks in progress: large ones, windows ahead, and guesses.
    large: usize,
    ahead: usize,
    guessing: usize,
}

impl Queue {
    pub(super) fn add_new(&mut self, want: Want) {
        self.short.push_back(Task::Classify(want));
    }

    pub(super) fn add_result(&mut self, want: Want, result: Result<()>) {
        self.short.push_back(Task::Conclude(want, result));
    }

    pub(super) fn add_wanted(&mut self, want: Want, class: Class) {
        match self.turns.iter_mut().find(|(other, _)| *other == class) {
            Some((_, wants)) => wants.push_back(want),
            None => self.turns.push_back((class, [want].into())),
        }
    }

    /// Stages these windows ahead. A range that overlaps one of the same file extends that.
    pub(super) fn add_windows(&mut self, file: &Arc<File>, range: Range<usize>) {
        if range.is_empty() {
            return;
        }
        let overlaps = |(other, old): &&mut (Arc<File>, Range<usize>)| {
            Arc::ptr_eq(other, file) && old.start <= range.end && range.start <= old.end
        };
        match self.windows.iter_mut().find(overlaps) {
            Some((_, old)) => old.end = old.end.max(range.end),
            None => self.windows.push_back((file.clone(), range)),
        }
    }

    pub(super) fn add_guess(&mut self, guess: Guess) {
        self.guesses.extend((self.guesses.len() < GUESSES_MAX).then_some(guess));
    }

    /// Drops all work ahead.
    pub(super) fn stop_ahead(&mut self) {
        self.windows.clear();
        self.has_dropped_guesses = true;
        self.guesses.clear();
    }

    /// Whether the work ahead was dropped since the last call.
    pub(super) fn take_dropped(&mut self) -> bool {
        std::mem::take(&mut self.has_dropped_guesses)
    }

    /// The next task, for which the caller must call [`end`](Self::end).
    pub(super) fn take(&mut self, cx: &Context<'_>) -> Option<Task> {
        let task = self.short.pop_front();
        let task = task.or_else(|| self.take_wanted(cx)).or_else(|| self.take_ahead(cx))?;
        self.count(&task, 1);
        Some(task)
    }

    pub(super) fn end(&mut self, task: &Task) {
        self.count(task, -1);
    }

    fn count(&mut self, task: &Task, change: isize) {
        let add = |count: &mut usize, applies: bool| {
            *count = count.strict_add_signed(if applies { change } else { 0 });
        };
        add(&mut self.large, task.is_large());
        add(&mut self.ahead, matches!(task, Task::Window(..)));
        add(&mut self.guessing, matches!(task, Task::Guess(_)));
    }

    fn take_wanted(&mut self, cx: &Context<'_>) -> Option<Task> {
        let may_be_large = self.large < cx.policy.stage_threads;
        let at = self.turns.iter().position(|(class, _)| may_be_large || !class.is_large)?;
        let (class, mut wants) = self.turns.remove(at)?;
        let want = wants.pop_front()?;
        self.turns.extend((!wants.is_empty()).then_some((class, wants)));
        Some(Task::Wanted(want, class))
    }

    fn take_ahead(&mut self, cx: &Context<'_>) -> Option<Task> {
        let large_max = cx.policy.stage_threads;
        if self.ahead + self.guessing >= super::threads(cx) / 2 {
            return None;
        }
        let (task, bytes) = if self.large < large_max
            && self.ahead < large_max.div_ceil(2)
            && let Some((file, mut range)) = self.windows.pop_front()
        {
            let index = range.next()?;
            self.windows.extend((!range.is_empty()).then(|| (file.clone(), range)));
            let bytes = file.windows[index].bytes();
            (Task::Window(file, index), bytes)
        } else {
            self.guesses.pop_front().map(|guess| (Task::Guess(guess), guess.size))?
        };
        if !cx.take_room(bytes) {
            self.stop_ahead();
            return None;
        }
        Some(task)
    }
}
