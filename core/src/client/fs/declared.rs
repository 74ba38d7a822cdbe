//! The client's declaration: the files to which it may have writes in flight.
//!
//! The leader records the declaration. If it evicts the client, only these files wait for a fence.
//!
//! ```text
//!            a write waits, or a period ends      begin_request       on_recorded
//!   recorded -------------------------------> due --------------> sent ------------> recorded
//! ```
//!
//! # Invariants
//!
//! * From its submission until it is flushed, a write of file data goes to a file that is in the
//!   durable declaration, or whose creation is not durable. The leader adds such a file in the plan
//!   that makes it durable, from a transaction or from the journal. So new files need no request.
//! * `recorded` is a subset of the leader's record. While a request is unanswered the leader may
//!   have either set, so only the files in both are written.
//! * Every request lists the files that were written in the current and the previous period. A
//!   period is forgotten only when its writers have ended and their changes are durable, which is
//!   also when their locks could be released. Files that are still open carry over.
//! * Locks play no part: a file that hosts write in turn stays declared by all of them.
//! * No file is written under a lock of its own before the first declaration is durable. Of a
//!   client without one, a new leader retains only the groups that no other client holds.
//! * On a volume with marks, that holds for any file that the client has not just created. A
//!   request promises marks only when no write from before the feature can be in flight.
//! * The more requests writes have waited for recently, the more neighbours of a file are declared
//!   with it. So a pass over any number of files waits for a bounded number of commits per period.

use super::{Fs, OpAttempt, Stop, Wait};
use crate::format::file_set::{FileRange, FileRanges, FileSet};
use crate::format::reload::{Record, RestoreError, Sink};
use crate::format::{Ino, Seq};
use crate::lock::GROUP_KEYS;
use crate::mutant;

/// Recent requests up to which a write declares only its own file.
const MISSES_EXACT: u32 = 8;
/// Recent requests up to which it declares its lock group. Each further one declares 16 times more.
const MISSES_GROUP: u32 = 12;

/// The files written in one period.
#[derive(Debug, Clone, Copy)]
struct Period {
    files: FileSet,
    /// Tasks that began to write in it, and have not ended.
    writers: u32,
    /// The transaction that follows the writes of the others.
    seq: Seq,
    /// One of them began on a volume without marks.
    has_unmarked: bool,
}

impl Period {
    const NEW: Period =
        Period { files: FileSet::EMPTY, writers: 0, seq: Seq(0), has_unmarked: false };
}

/// The state of the declaration. See the module.
#[derive(Debug)]
pub(in crate::client) struct Declared {
    /// `None` until the first request. The leader then retains this client's locks instead.
    recorded: Option<FileSet>,
    /// The leader has durably recorded a request.
    is_durable: bool,
    /// The unanswered request.
    sent: Option<FileSet>,
    periods: [Period; 2],
    /// The index of the current period.
    current: usize,
    /// Files that were declared in this period because writes to them are likely.
    ahead: FileSet,
    /// Requests that writes have waited for. Halved after each period.
    misses: u32,
    is_awaited: bool,
    /// The record may have files that are no longer written.
    has_surplus: bool,
    /// The leader has added new files to the record since the last request.
    has_created: bool,
    /// A request has promised that the client marks its overwrites. All later ones do too.
    promises_marks: bool,
}

impl Declared {
    pub(super) const NEW: Declared = Declared {
        recorded: None,
        is_durable: false,
        sent: None,
        periods: [Period::NEW; 2],
        current: 0,
        ahead: FileSet::EMPTY,
        misses: 0,
        is_awaited: false,
        has_surplus: false,
        has_created: false,
        promises_marks: false,
    };

    /// Whether a request should begin.
    pub(in crate::client) fn is_due(&self, has_marks: bool) -> bool {
        let has_news = self.may_promise_marks(has_marks) && !self.promises_marks;
        self.sent.is_none()
            && (self.recorded.is_none() || self.is_awaited || self.has_surplus || has_news)
    }

    fn may_promise_marks(&self, has_marks: bool) -> bool {
        mutant!(MarksPromisedEarly => return has_marks);
        has_marks && !self.periods.iter().any(|period| period.has_unmarked)
    }

    /// Whether the request promises that the client marks its overwrites.
    pub(in crate::client) fn promises_marks(&self) -> bool {
        self.promises_marks
    }

    /// Begins a request. No transaction may be sent until it is answered, and none may be
    /// unanswered: the request would replace the files that the transaction adds.
    pub(in crate::client) fn begin_request(&mut self, has_marks: bool) {
        let files = self.wanted();
        self.promises_marks = self.may_promise_marks(has_marks);
        // Until the leader has the first one it relies on locks, which cover every write.
        self.recorded.get_or_insert(files);
        self.sent = Some(files);
        self.misses += u32::from(self.is_awaited);
        (self.is_awaited, self.has_surplus, self.has_created) = (false, false, false);
    }

    /// The unanswered request. It does not change until it has succeeded.
    pub(in crate::client) fn request(&self) -> Option<FileRanges<'_>> {
        self.sent.as_ref().map(FileSet::ranges)
    }

    /// Records that the request is durable.
    pub(in crate::client) fn on_recorded(&mut self) {
        self.recorded = self.sent.take().or(self.recorded);
        self.is_durable = true;
    }

    /// Records that a transaction which created these files is durable.
    pub(in crate::client) fn on_created(&mut self, created: impl Iterator<Item = FileRange>) {
        let Some(recorded) = &mut self.recorded else { return };
        for range in created {
            recorded.add_if_exact(range);
            self.has_created = true;
        }
    }

    /// Whether the leader's record may have files, so that periods need to end.
    pub(in crate::client) fn has_files(&self) -> bool {
        self.recorded.as_ref().is_some_and(|recorded| !recorded.is_empty())
            || self.periods.iter().any(|period| period.has_unmarked)
    }

    /// Saves the declaration. No request is unanswered, and every write is flushed.
    pub(in crate::client) fn save(&self, sink: &mut Sink<'_>) {
        sink(Record::Declarations { is_recorded: self.recorded.is_some() });
        for range in self.recorded.iter().flat_map(|files| files.ranges().records()) {
            sink(Record::Declared { files: *range });
        }
    }

    /// Restores a [`Record::Declarations`].
    pub(in crate::client) fn restore(&mut self, is_recorded: bool) {
        self.recorded = is_recorded.then_some(FileSet::EMPTY);
        self.is_durable = is_recorded;
        self.has_created = true;
    }

    /// Restores a [`Record::Declared`]. Its files count as written in the current period.
    pub(in crate::client) fn restore_range(
        &mut self,
        range: FileRange,
    ) -> Result<(), RestoreError> {
        self.recorded.as_mut().ok_or(RestoreError::Invalid)?.add_if_exact(range);
        self.periods[self.current].files.add(range);
        Ok(())
    }

    fn wanted(&self) -> FileSet {
        let mut files = self.ahead;
        self.periods.iter().for_each(|period| files.add_all(&period.files));
        files
    }

    fn covers(&self, ino: Ino) -> bool {
        let sets = [&self.recorded, &self.sent];
        sets.into_iter().flatten().all(|set| set.contains(ino))
    }

    /// Makes a request due that has this file, unless the unanswered one has it.
    fn want(&mut self, ino: Ino) {
        if self.sent.as_ref().is_some_and(|sent| sent.contains(ino)) {
            return;
        }
        let bits = match self.misses {
            ..MISSES_EXACT => 0,
            MISSES_EXACT..MISSES_GROUP => GROUP_KEYS.ilog2(),
            misses => GROUP_KEYS.ilog2() + 4 * (misses - MISSES_GROUP + 1).min(13),
        };
        let mask = (1 << bits) - 1;
        self.ahead.add(FileRange::new(Ino(ino.0 & !mask), Ino(ino.0 | mask)));
        self.is_awaited = true;
    }

    /// Records the end of a task that began to write in this period.
    pub(super) fn end_writer(&mut self, period: usize, seq: Seq) {
        let period = &mut self.periods[period];
        (period.writers, period.seq) = (period.writers - 1, seq);
    }
}

impl Fs<'_> {
    /// Begins a period and forgets the one before the last, unless its writes may be unflushed.
    /// Changes up to `durable` are durable; `None` means that all are.
    pub fn end_period(&mut self, durable: Option<Seq>) {
        let declared = &mut self.declared;
        let next = 1 - declared.current;
        let Period { files, writers, seq, .. } = declared.periods[next];
        let is_flushed = writers == 0 && durable.is_none_or(|durable| seq <= durable);
        mutant!(DeclarationDroppedEarly => let is_flushed = true);
        if !is_flushed {
            return;
        }
        let mut open = FileSet::EMPTY;
        for range in files.ranges().records() {
            let inos = (range.first.get()..=range.last.get()).take(GROUP_KEYS as usize).map(Ino);
            let kept = inos.filter(|ino| self.table.is_open_and_written(*ino));
            kept.for_each(|ino| open.add(FileRange::one(ino)));
        }
        (declared.periods[next].files, declared.periods[next].has_unmarked) = (open, false);
        (declared.current, declared.misses) = (next, declared.misses / 2);
        if !declared.is_awaited {
            declared.ahead = FileSet::EMPTY;
        }
        let wanted = declared.wanted();
        declared.has_surplus = declared.has_created
            || declared.recorded.as_ref().is_some_and(|recorded| !wanted.covers(recorded));
    }
}

impl OpAttempt<'_, '_, '_, '_> {
    /// Waits until this file is declared, and keeps it so until the task's writes are flushed.
    pub(super) fn declare(&mut self, ino: Ino) -> Result<(), Stop> {
        if self.task.period.is_some() {
            return Ok(());
        }
        let declared = &mut self.fs.declared;
        let is_new = self.cx.inos.used.contains(ino);
        if !declared.is_durable
            && (self.cx.has_marks && !is_new || self.cx.locks.lock_of(ino).is_single())
        {
            return Err(Wait::Declared.into());
        }
        let may_write = declared.covers(ino) || is_new;
        mutant!(WriteUndeclared => let may_write = true);
        if !may_write {
            declared.want(ino);
            return Err(Wait::Declared.into());
        }
        let period = &mut declared.periods[declared.current];
        if !period.files.contains(ino) {
            period.files.add(FileRange::one(ino));
        }
        period.writers += 1;
        period.has_unmarked |= !self.cx.has_marks;
        self.task.period = Some(declared.current);
        Ok(())
    }
}
