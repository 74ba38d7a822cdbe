//! Which size the kernel may know of each open file, and which answers wait until that is put
//! right. It reads through pages, and asynchronously, up to that size; and it throws a new one away
//! if anything has happened to the inode since it asked.
//!
//! ```text
//!   core -- answer --+-- the kernel's size will do ----------------------------------+--> kernel
//!                    +-- it may be too small --> held: cutters have heard, raised ---+
//!                    +-- too large for pages --> held: lowered ----------------------+
//! ```
//!
//! # Invariants
//!
//! * The kernel's size lies between `least` and `most`, once all have heard their answers.
//! * Who hears of a file, or gets data of it, finds the kernel's size no smaller than the file was.
//! * Pages that end in zeros are given only when the kernel's size doesn't reach those.
//! * A thread that enters another size than the kernel had is a *cutter*: it then clears the page
//!   behind that size, however long it must wait for that page. The size grows only when cutters
//!   have heard. Reads of pages don't wait for one who may be waiting for them.
//! * Pages that were given meanwhile go again before an append is answered whose end, as the kernel
//!   counts it, lies behind the file's.
//! * The kernel's size counts as lowered only when all have heard who were told a larger one.
//! * Nobody counts as having heard an answer that has passed and isn't written yet.
//! * No size is set while one is being raised, which could come later.
//! * Raising has the kernel throw away all attributes that are on their way. So nothing is raised
//!   while it may not know the file's rights: those come first.
//! * While an answer is held, a job is at work for it.
//!
//! What this module deliberately doesn't know: threads, the kernel, the core.

use outrider_core::client::op::Rights;
use outrider_core::format::Ino;
use std::collections::{BTreeMap, VecDeque};

#[cfg(test)]
mod tests;

/// Of so many files that aren't open it is remembered what the kernel was told. One may be opened
/// next, and have changed in between.
const RECENT: usize = 4093;
/// Cutters that are remembered of one file, and as many lengtheners.
const THREADS_MAX: usize = 32;

/// What an answer does with the size of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Act {
    /// It tells it, with the other attributes. If it is prompt, no recall has come in between.
    Tells { is_prompt: bool },
    /// The kernel takes it in any case.
    Sets,
    /// The kernel takes it if it knows a smaller one. The file may be longer; and shorter, if it
    /// appends, for the kernel counts on from the size that it knew.
    Extends { appends: bool },
    /// It opens a file that has it.
    Opens { writes: bool },
    /// It reads one, past the pages.
    Reads,
    /// It reads pages, which may end in zeros.
    ReadsPages { is_short: bool },
}

/// What an answer has to do with one file.
#[derive(Debug, Clone, Copy)]
pub(super) struct Mention {
    pub(super) ino: Ino,
    pub(super) size: u64,
    /// None of an answer that sets or extends the size only.
    pub(super) rights: Option<Rights>,
    pub(super) act: Act,
}

/// An answer to a thread.
#[derive(Debug)]
pub(super) struct Answer<T> {
    pub(super) pid: u32,
    /// See [`Valid::order`](outrider_core::client::op::Valid::order).
    pub(super) order: u64,
    pub(super) mentions: Vec<Mention>,
    pub(super) body: T,
}

/// What a thread that may wait is to do, and to [report](Sizes::report) of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Job {
    /// To [raise](Sizes::raise) the size.
    Raise(Ino),
    /// To [lower](Sizes::lower) it, for this thread.
    Lower(Ino, u32),
}

/// How far a job has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Report {
    /// A cutter waits for a page.
    CutterWaits,
    /// The kernel's size is this at least. The job is over.
    Raised(u64),
    /// This thread is about to ask for the size.
    Asks(u32),
    /// The kernel's size is the file's at most, or nothing can be done. The job is over.
    Lowered,
}

/// What the kernel knows of a file.
#[derive(Debug, Clone, Copy)]
struct Known {
    least: u64,
    most: u64,
    rights: Option<Rights>,
}

impl Known {
    fn may_be(&mut self, size: u64) {
        (self.least, self.most) = (self.least.min(size), self.most.max(size));
    }

    /// It hears an answer, which something that has `stirred` the inode may have overtaken.
    fn hear_rights(&mut self, Mention { rights, act, .. }: Mention, stirred: bool) {
        match act {
            Act::Sets => self.rights = rights.or(self.rights),
            Act::Tells { is_prompt: true } if !stirred => self.rights = rights,
            Act::Tells { .. } if self.rights != rights => self.rights = None,
            _ => {}
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Raising {
    No,
    Due,
    CutterWaits,
    UnderWay,
}

/// A file that is open.
#[derive(Debug)]
struct File {
    opens: usize,
    /// The newest that the core has seen, and the order of that answer.
    size: u64,
    rights: Option<Rights>,
    order: u64,
    known: Known,
    /// Somebody may read through pages.
    is_paged: bool,
    /// It was written or raised since attributes were told.
    is_stirred: bool,
    cutters: VecDeque<u32>,
    /// Who may not have heard yet of an append, or of a size that is too large by now.
    lengtheners: VecDeque<u32>,
    raising: Raising,
    is_lowering: bool,
    /// The thread that asks for that.
    asker: Option<u32>,
}

impl File {
    /// The core has made an answer.
    fn see(&mut self, pid: u32, order: u64, Mention { size, rights, act, .. }: Mention) {
        if rights.is_some() && order >= self.order {
            (self.size, self.rights, self.order) = (size, rights, order);
            self.known.may_be(size);
        }
        self.opens += usize::from(matches!(act, Act::Opens { .. }));
        self.is_paged |= matches!(act, Act::Opens { writes: false } | Act::ReadsPages { .. });
        // Who waits for this has heard what came before. Nobody need be waiting for the others.
        if matches!(act, Act::Tells { .. } | Act::Sets | Act::Opens { .. }) {
            self.cutters.retain(|cutter| *cutter != pid);
        }
    }

    /// The job that an answer waits for.
    fn awaits(&self, pid: u32, Mention { ino, size, act, .. }: Mention) -> Option<Job> {
        let is_small = self.known.least < size.min(self.size) && self.may_raise();
        let is_under_way = self.raising == Raising::UnderWay;
        let waits = match act {
            Act::Tells { .. } if self.asker == Some(pid) => false,
            Act::Tells { .. } => is_small || is_under_way,
            Act::Sets => is_under_way,
            Act::Extends { .. } => self.is_paged && self.known.least < size && self.has_cutters(),
            Act::Opens { .. } | Act::Reads => is_small,
            // What waits for that may let the size grow too far.
            Act::ReadsPages { is_short: true } if is_under_way || self.raising == Raising::Due => {
                true
            }
            Act::ReadsPages { is_short: true } if self.known.most > self.size => {
                return Some(Job::Lower(ino, pid));
            }
            Act::ReadsPages { .. } => is_small && self.raising != Raising::CutterWaits,
        };
        waits.then_some(Job::Raise(ino))
    }

    fn may_raise(&self) -> bool {
        self.known.rights == self.rights
    }

    fn has_cutters(&self) -> bool {
        !self.cutters.is_empty() || self.raising != Raising::No
    }

    /// Says whether the job is a new one.
    fn begin(&mut self, job: Job) -> bool {
        match job {
            Job::Raise(_) if self.raising == Raising::No => self.raising = Raising::Due,
            Job::Lower(..) if !self.is_lowering => self.is_lowering = true,
            Job::Raise(_) | Job::Lower(..) => return false,
        }
        true
    }

    /// An answer is being written.
    fn write(&mut self, pid: u32, mention @ Mention { size, act, .. }: Mention) {
        let known = &mut self.known;
        known.hear_rights(mention, self.is_stirred);
        match act {
            // Beside readers of pages it counts that the thread may not have heard yet.
            Act::Sets if !self.is_paged => (known.least, known.most) = (size, size),
            Act::Extends { appends } => {
                self.is_stirred = true;
                if appends {
                    note(&mut self.lengtheners, pid);
                }
                known.most = known.most.max(size);
                known.least = known.least.max(if self.is_paged { 0 } else { size });
            }
            Act::Tells { .. } | Act::Sets => {
                self.is_stirred = false;
                known.may_be(size);
                if known.least < known.most {
                    note(&mut self.cutters, pid);
                }
                if size > self.size {
                    note(&mut self.lengtheners, pid);
                }
            }
            Act::Opens { .. } | Act::Reads | Act::ReadsPages { .. } => {}
        }
    }
}

/// The sizes that one kernel knows, and the answers that wait.
#[derive(Debug)]
pub(super) struct Sizes<T> {
    files: BTreeMap<Ino, File>,
    /// Each inode has one place here, which it shares with others.
    recent: Vec<Option<(Ino, Known)>>,
    held: Vec<Answer<T>>,
    /// Answers that have passed and may change the size of an open file or pad it, by their order.
    unwritten: Vec<(u64, Ino)>,
}

impl<T> Sizes<T> {
    pub(super) fn new() -> Sizes<T> {
        Sizes {
            files: BTreeMap::new(),
            recent: vec![None; RECENT],
            held: Vec::new(),
            unwritten: Vec::new(),
        }
    }

    /// Takes an answer. Gives it back if it is to be [written](Self::written) now; else a job,
    /// unless that is at work.
    pub(super) fn enter(&mut self, answer: Answer<T>) -> Result<T, Option<Job>> {
        for mention in &answer.mentions {
            if matches!(mention.act, Act::Opens { .. }) {
                self.open(mention);
            }
            if let Some(file) = self.files.get_mut(&mention.ino) {
                file.see(answer.pid, answer.order, *mention);
            }
        }
        self.pass(answer)
    }

    /// The answer of this order, which has passed, is written.
    pub(super) fn written(&mut self, order: u64) {
        self.unwritten.retain(|(unwritten, _)| *unwritten != order);
    }

    /// The orders of such answers about the file that are still to be written.
    pub(super) fn unwritten(&self, ino: Ino) -> Vec<u64> {
        self.unwritten.iter().filter(|(_, file)| *file == ino).map(|(order, _)| *order).collect()
    }

    /// A handle of the file is closed.
    pub(super) fn close(&mut self, ino: Ino) {
        if let Some(file) = self.files.get_mut(&ino) {
            file.opens = file.opens.saturating_sub(1);
            self.tidy(ino);
        }
    }

    /// The answers that wait.
    pub(super) fn held(&self) -> impl Iterator<Item = &T> {
        self.held.iter().map(|answer| &answer.body)
    }

    /// The size to which the kernel's is to be lowered, and who must hear first.
    pub(super) fn lower(&mut self, ino: Ino) -> (u64, Vec<u32>) {
        let file = self.at_work(ino);
        let hearers = file.lengtheners.drain(..).chain(file.cutters.iter().copied());
        (file.size, hearers.collect())
    }

    /// From where on pages must go before a raising is over: a write is held that will let the
    /// kernel's size reach beyond.
    pub(super) fn overreached(&mut self, ino: Ino) -> Option<u64> {
        let end = self.at_work(ino).size;
        let mut held = self.held.iter().flat_map(|answer| &answer.mentions);
        held.any(|at| at.ino == ino && matches!(at.act, Act::Extends { .. }) && at.size > end)
            .then_some(end)
    }

    /// The size to which the kernel's is to be raised now; or cutters who must hear first.
    pub(super) fn raise(&mut self, ino: Ino) -> Result<u64, Vec<u32>> {
        let file = self.at_work(ino);
        if !file.cutters.is_empty() {
            return Err(std::mem::take(&mut file.cutters).into());
        }
        file.raising = Raising::UnderWay;
        Ok(if file.may_raise() { file.size } else { 0 })
    }

    /// Takes what a job says. Gives the answers that are to be written, and jobs for after that.
    pub(super) fn report(&mut self, ino: Ino, report: Report) -> (Vec<T>, Vec<Job>) {
        let file = self.at_work(ino);
        match report {
            Report::CutterWaits => file.raising = Raising::CutterWaits,
            Report::Raised(size) => {
                file.raising = Raising::No;
                file.is_stirred |= size > 0;
                file.known.least = file.known.least.max(size.min(file.size));
                file.known.most = file.known.most.max(size);
            }
            Report::Asks(pid) => file.asker = Some(pid),
            Report::Lowered => {
                (file.is_lowering, file.asker) = (false, None);
                if file.lengtheners.is_empty() {
                    file.known.most = file.size;
                }
            }
        }
        let (mut answers, mut jobs) = (Vec::new(), Vec::new());
        for answer in std::mem::take(&mut self.held) {
            match self.pass(answer) {
                Ok(body) => answers.push(body),
                Err(job) => jobs.extend(job),
            }
        }
        self.tidy(ino);
        (answers, jobs)
    }

    fn pass(&mut self, answer: Answer<T>) -> Result<T, Option<Job>> {
        for mention in &answer.mentions {
            if let Some(file) = self.files.get_mut(&mention.ino)
                && let Some(job) = file.awaits(answer.pid, *mention)
            {
                self.held.push(answer);
                return Err(file.begin(job).then_some(job));
            }
        }
        for mention in answer.mentions {
            let Some(file) = self.files.get_mut(&mention.ino) else {
                self.remember(&mention);
                continue;
            };
            file.write(answer.pid, mention);
            if !matches!(
                mention.act,
                Act::Opens { .. } | Act::Reads | Act::ReadsPages { is_short: false }
            ) {
                self.unwritten.push((answer.order, mention.ino));
            }
        }
        Ok(answer.body)
    }

    fn open(&mut self, mention: &Mention) {
        let known = self.remembered(mention);
        self.files.entry(mention.ino).or_insert(File {
            opens: 0,
            size: mention.size,
            rights: mention.rights,
            order: 0,
            known,
            is_paged: false,
            is_stirred: false,
            cutters: VecDeque::new(),
            lengtheners: VecDeque::new(),
            raising: Raising::No,
            is_lowering: false,
            asker: None,
        });
    }

    /// An answer is being written about a file that isn't open.
    fn remember(&mut self, mention: &Mention) {
        let mut known = self.remembered(mention);
        known.may_be(mention.size);
        if let Act::Tells { is_prompt: true } | Act::Sets = mention.act {
            (known.least, known.most) = (mention.size, mention.size);
        }
        known.hear_rights(*mention, false);
        self.recent[place(mention.ino)] = Some((mention.ino, known));
    }

    /// What was told long ago still holds, or the kernel would have asked before it opens.
    fn remembered(&self, mention: &Mention) -> Known {
        let recent = self.recent[place(mention.ino)].filter(|(ino, _)| *ino == mention.ino);
        let Mention { size, rights, .. } = *mention;
        recent.map_or(Known { least: size, most: size, rights }, |(_, known)| known)
    }

    fn at_work(&mut self, ino: Ino) -> &mut File {
        self.files.get_mut(&ino).expect("a file stays while it has a job")
    }

    fn tidy(&mut self, ino: Ino) {
        if let Some(File { opens: 0, raising: Raising::No, is_lowering: false, known, .. }) =
            self.files.get(&ino)
        {
            self.recent[place(ino)] = Some((ino, *known));
            self.files.remove(&ino);
        }
    }
}

fn note(threads: &mut VecDeque<u32>, pid: u32) {
    if !threads.contains(&pid) {
        threads.truncate(THREADS_MAX - 1);
        threads.push_front(pid);
    }
}

fn place(ino: Ino) -> usize {
    (ino.0 % RECENT as u64) as usize
}
