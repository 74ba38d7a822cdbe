//! Of which files the kernel has pages, and when it must drop them: before their lock goes, and
//! before a write of this host goes past them.
//!
//! ```text
//!   read of pages --> [ line of ] ----------------------------------> core: transfer, noted
//!   write ----------> [ its file] --> dropping, if there are pages --> core
//!   core: recall -------------------> dropping ---------------------> core: forgotten
//! ```
//!
//! # Invariants
//!
//! * A file is noted before its pages are read, under their lock, and until all were dropped while
//!   none could be read. The notes are two bits for each inode of a lock that is held.
//! * While a file is open for reading and writing, its pages are read for stores. Those from before
//!   the kernel drops itself, before it lets that opening return.
//! * A write and a read of the same pages reach the core in the order in which they came, the
//!   second when the first has been answered. So no page is there while it is written past.
//! * So do two appends, which may be parts of one that is asynchronous.
//! * The kernel locks a page that it asks for, and dropping that page waits for the answer, which
//!   may wait for the dropping. So a dropping leaves out what is asked for and can't be read before
//!   its end. When more is asked for, another attempt is made: the first to get through counts.
//!
//! What this module deliberately doesn't know: threads, the kernel, the core.

use crate::fuse::{Buffer, Caching};
use noted::Noted;
use outrider_core::client::op::{Handle, Op, OpenAccess, Request, RequestId, WriteAt};
use outrider_core::format::Ino;
use outrider_core::lock::Mode;
use outrider_core::lock::client::beliefs::Recall;
use std::collections::BTreeMap;
use std::ops::Range;

mod noted;
#[cfg(test)]
mod tests;

/// All bytes that a file can have.
const ALL: Range<u64> = 0..u64::MAX;

/// What is to be done.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "most are requests, and passed on at once")]
pub(super) enum Next {
    /// The core may have this request.
    Submit(RequestId, Request<Buffer>),
    /// A thread that may wait for long is to [attempt](Pages::attempt) this.
    Attempt(DroppingId),
    /// The same, unless the attempt that is at work gets through in a moment.
    Retry(DroppingId),
    /// The core is to hear that this is done.
    Forgotten(Recall),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DroppingId(u64);

/// Pages of one file that are to be dropped now.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Attempt {
    pub(super) ino: Ino,
    pub(super) ranges: Vec<Range<u64>>,
    /// They may have been stored into.
    pub(super) stored: bool,
}

#[derive(Debug)]
struct Dropping {
    /// From the last to the first.
    files: Vec<Ino>,
    range: Range<u64>,
    /// What waits for it. If nothing does, nothing keeps pages from being read meanwhile.
    then: Option<Next>,
    /// An attempt is about to begin.
    is_due: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Act {
    /// It asks for pages.
    Asks {
        stores: bool,
    },
    /// They are being read.
    Reads,
    Writes,
}

/// A request that has not been answered.
#[derive(Debug)]
struct Entry {
    id: RequestId,
    act: Act,
    appends: bool,
    /// Whole pages.
    range: Range<u64>,
    /// Until its turn has come.
    held: Option<Box<Request<Buffer>>>,
}

impl Entry {
    fn excludes(&self, other: &Entry) -> bool {
        let differs = (self.act == Act::Writes) != (other.act == Act::Writes);
        (differs && meet(&self.range, &other.range)) || (self.appends && other.appends)
    }
}

/// A file that is open.
#[derive(Debug, Default)]
struct File {
    handles: BTreeMap<Handle, OpenAccess>,
    /// How many of them write; and read, too.
    writing: usize,
    storing: usize,
    /// Where pages may have zeros that are not the file's: anywhere, if they were read before it
    /// was opened.
    padding: Option<Range<u64>>,
    line: Vec<Entry>,
}

impl File {
    /// The counts to which such a handle belongs.
    fn counts(&mut self, access: OpenAccess) -> impl Iterator<Item = &mut usize> {
        let counts = [(&mut self.writing, access.writes()), (&mut self.storing, may_store(access))];
        counts.into_iter().filter_map(|(count, belongs)| belongs.then_some(count))
    }

    fn pad(&mut self, zeros: Range<u64>) {
        if !zeros.is_empty() {
            let before = self.padding.take().unwrap_or(zeros.clone());
            self.padding = Some(before.start.min(zeros.start)..before.end.max(zeros.end));
        }
    }
}

/// The pages of one kernel.
#[derive(Debug, Default)]
pub(super) struct Pages {
    noted: Noted,
    files: BTreeMap<Ino, File>,
    droppings: BTreeMap<DroppingId, Dropping>,
    droppings_begun: u64,
}

impl Pages {
    /// A thread has opened a file, and is about to hear that: what it does with pages, if files
    /// of this mount do that at `most`.
    pub(super) fn open(
        &mut self,
        (ino, handle): (Ino, Handle),
        access: OpenAccess,
        most: Caching,
    ) -> Caching {
        let file = self.file(ino);
        let caching = if most == Caching::Drops || may_store(access) {
            Caching::Drops
        } else if access.writes() || file.writing > 0 {
            Caching::Keeps
        } else {
            most
        };
        file.handles.insert(handle, access);
        file.counts(access).for_each(|count| *count += 1);
        caching
    }

    /// It is closed; for what it was open.
    pub(super) fn close(&mut self, ino: Ino, handle: Handle) -> Option<OpenAccess> {
        let file = self.files.get_mut(&ino)?;
        let access = file.handles.remove(&handle)?;
        file.counts(access).for_each(|count| *count -= 1);
        self.tidy(ino);
        Some(access)
    }

    /// The file in whose line such a request must stand.
    pub(super) fn line_of(op: &Op) -> Option<Ino> {
        match op {
            Op::ReadPages { ino, .. }
            | Op::Write { ino, at: WriteAt::Offset(_) | WriteAt::End, .. } => Some(*ino),
            _ => None,
        }
    }

    /// Puts it there.
    pub(super) fn enter(
        &mut self,
        ino: Ino,
        id: RequestId,
        mut request: Request<Buffer>,
    ) -> Vec<Next> {
        let file = self.file(ino);
        let (act, range) = match &mut request.op {
            Op::ReadPages { at, len, stores, .. } => {
                *stores = file.storing > 0;
                (Act::Asks { stores: *stores }, whole_pages(*at, *len))
            }
            Op::Write { at: WriteAt::Offset(at), len, .. } if file.padding != Some(ALL) => {
                (Act::Writes, whole_pages(*at, *len))
            }
            _ => (Act::Writes, ALL),
        };
        let appends = matches!(request.op, Op::Write { at: WriteAt::End, .. });
        file.line.push(Entry {
            id,
            act,
            appends,
            range: range.clone(),
            held: Some(Box::new(request)),
        });
        let mut next = self.advance(ino);
        if act != Act::Writes {
            let may_hang = |at: &Dropping| at.files.last() == Some(&ino) && meet(&at.range, &range);
            for (id, dropping) in &mut self.droppings {
                if may_hang(dropping) && !std::mem::replace(&mut dropping.is_due, true) {
                    next.push(Next::Retry(*id));
                }
            }
        }
        next
    }

    /// The core has data moved for it.
    pub(super) fn transfer(&mut self, ino: Ino, id: RequestId) {
        if let Some(entry) = self.file(ino).line.iter_mut().find(|entry| entry.id == id)
            && let Act::Asks { stores } = entry.act
        {
            entry.act = Act::Reads;
            self.noted.add(ino, stores);
        }
    }

    /// It is being answered, with so many bytes if with any.
    pub(super) fn leave(&mut self, ino: Ino, id: RequestId, bytes: Option<u32>) -> Vec<Next> {
        let file = self.file(ino);
        if let Some(at) = file.line.iter().position(|entry| entry.id == id)
            && let Entry { act: Act::Reads, range, .. } = file.line.remove(at)
            && let Some(bytes) = bytes
        {
            file.pad(range.start + u64::from(bytes)..range.end);
        }
        let next = self.advance(ino);
        self.tidy(ino);
        next
    }

    /// The core wants the pages under a lock gone, but those that `kept` covers.
    pub(super) fn recall(&mut self, recall: Recall, kept: Mode) -> Next {
        let files = self.noted.under(&recall.name, kept);
        if files.is_empty() {
            return Next::Forgotten(recall);
        }
        self.begin(files, ALL, Some(Next::Forgotten(recall)))
    }

    /// The lease is over, and others may soon have all locks. What was stored can't be written now:
    /// it stays, unless that is `for_good`.
    pub(super) fn lose_lease(&mut self, for_good: bool) -> Option<Next> {
        let files = self.noted.all(for_good);
        (!files.is_empty()).then(|| self.begin(files, ALL, None))
    }

    /// What is to be dropped next; nothing if another attempt has ended it.
    pub(super) fn attempt(&mut self, id: DroppingId) -> Option<Attempt> {
        let Dropping { files, range, then, is_due } = self.droppings.get_mut(&id)?;
        *is_due = false;
        let ino = *files.last()?;
        let stored = self.noted.has_stored(ino);
        let mut attempt = Attempt { ino, stored, ranges: vec![range.clone()] };
        let Some(file) = self.files.get(&ino) else { return Some(attempt) };
        let waits = |entry: &&Entry| match entry.act {
            Act::Asks { .. } => true,
            // Without a lease nothing is answered.
            Act::Reads => then.is_none(),
            Act::Writes => false,
        };
        let asked = file.line.iter().filter(waits).map(|entry| entry.range.clone());
        attempt.ranges = without(range, asked.collect());
        Some(attempt)
    }

    /// Whether no attempt at this file has got through yet.
    pub(super) fn is_at(&self, id: DroppingId, ino: Ino) -> bool {
        self.droppings.get(&id).is_some_and(|dropping| dropping.files.last() == Some(&ino))
    }

    /// An attempt has got through. What follows, if it is the first.
    pub(super) fn dropped(&mut self, id: DroppingId, ino: Ino) -> Option<Next> {
        let Dropping { files, range, then, .. } = self.droppings.get_mut(&id)?;
        files.pop_if(|last| *last == ino)?;
        if then.is_some() {
            if *range == ALL {
                self.noted.remove(ino);
            }
            if let Some(file) = self.files.get_mut(&ino) {
                file.padding.take_if(|at| range.start <= at.start && at.end <= range.end);
            }
        }
        self.go_on(id)
    }

    /// Whether such a request writes a copy of pages that were dropped.
    pub(super) fn is_late(&self, op: &Op) -> bool {
        matches!(op, Op::Write { ino, at: WriteAt::Mapped(_), .. } if !self.noted.has_stored(*ino))
    }

    /// A recall that is at this file goes on without it, if nothing was stored. Its pages stay
    /// noted, and are dropped as soon as they can be.
    pub(super) fn pass_over(&mut self, ino: Ino) -> Vec<Next> {
        let recalls = self.droppings.iter_mut();
        let mut recalls = recalls.filter(|(_, at)| matches!(at.then, Some(Next::Forgotten(_))));
        let found = recalls.find(|(_, at)| at.files.last() == Some(&ino));
        let Some((&id, recall)) = found.filter(|_| !self.noted.has_stored(ino)) else {
            return Vec::new();
        };
        recall.files.pop();
        self.go_on(id).into_iter().chain([self.begin(vec![ino], ALL, None)]).collect()
    }

    /// What follows when a dropping is through with a file.
    fn go_on(&mut self, id: DroppingId) -> Option<Next> {
        match self.droppings.get(&id)?.files.is_empty() {
            true => self.droppings.remove(&id)?.then,
            false => Some(Next::Attempt(id)),
        }
    }

    fn begin(&mut self, files: Vec<Ino>, range: Range<u64>, then: Option<Next>) -> Next {
        self.droppings_begun += 1;
        let id = DroppingId(self.droppings_begun);
        self.droppings.insert(id, Dropping { files, range, then, is_due: true });
        Next::Attempt(id)
    }

    /// Lets those go whose turn has come.
    fn advance(&mut self, ino: Ino) -> Vec<Next> {
        let mut line = std::mem::take(&mut self.file(ino).line);
        let mut next = Vec::new();
        for at in 0..line.len() {
            if line[at].held.is_none() || line[..at].iter().any(|other| other.excludes(&line[at])) {
                continue;
            }
            let Entry { id, act, range, held, .. } = &mut line[at];
            let then = held.take().map(|request| Next::Submit(*id, *request));
            if *act == Act::Writes && self.noted.has(ino) {
                next.push(self.begin(vec![ino], range.clone(), then));
            } else {
                next.extend(then);
            }
        }
        self.file(ino).line = line;
        next
    }

    fn file(&mut self, ino: Ino) -> &mut File {
        self.files.entry(ino).or_insert_with(|| File {
            padding: self.noted.has(ino).then_some(ALL),
            ..File::default()
        })
    }

    fn tidy(&mut self, ino: Ino) {
        if self.files.get(&ino).is_some_and(|at| at.handles.is_empty() && at.line.is_empty()) {
            self.files.remove(&ino);
        }
    }
}

/// Whether what is open so can be mapped for writing.
fn may_store(access: OpenAccess) -> bool {
    matches!(access, OpenAccess::ReadWrite | OpenAccess::ReadAppend)
}

fn meet(one: &Range<u64>, other: &Range<u64>) -> bool {
    one.start < other.end && other.start < one.end
}

/// The pages that these bytes are in.
fn whole_pages(at: u64, len: u32) -> Range<u64> {
    let page = rustix::param::page_size() as u64;
    let end = at.saturating_add(len.into()).checked_next_multiple_of(page);
    at - at % page..end.unwrap_or(ALL.end)
}

/// What is left of a range.
fn without(range: &Range<u64>, mut holes: Vec<Range<u64>>) -> Vec<Range<u64>> {
    holes.sort_unstable_by_key(|hole| hole.start);
    let (mut left, mut from) = (Vec::new(), range.start);
    for hole in holes {
        left.push(from..hole.start.min(range.end));
        from = from.max(hole.end);
    }
    left.push(from..range.end);
    left.retain(|range| !range.is_empty());
    left
}
