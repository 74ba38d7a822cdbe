//! Does what the book of [sizes](crate::mount::sizes) says: corrects the size that the kernel knows
//! of a file, and writes the answers that have waited for that.
//!
//! What this module deliberately doesn't know: which size, and why.

use super::{CoreHandle, Ended, FrontEnd, Pending, Waiting, What, locked};
use crate::fuse::{Replies, have_cut, have_run, held_up_cutters, is_stuck};
use crate::mount::sizes::{Act, Answer, Job, Mention, Report};
use outrider_core::client::op::{
    Attr, Caller, EntryReader, FallocateMode, Op, OpenHow, Reply, Request, RequestId, Seen, WriteAt,
};
use outrider_core::format::Ino;
use outrider_core::format::item::{FileKind, Time};
use outrider_core::lock::LockName;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

/// How soon a thread is looked at again that may have come to wait for a page.
const AGAIN: Duration = Duration::from_micros(100);
/// How long it is tried to correct a size. A lock may be waiting for the pages that are held.
const CORRECTING_MAX: Duration = Duration::from_secs(1);

/// The request by which the mount itself looks at a size. The kernel's have even numbers.
const LOOK: RequestId = RequestId(1);
/// No file has a byte here.
const BEHIND_ALL: u64 = 1 << 63;
/// How soon it is seen that a look has ended.
const LOOK_PAUSE: Duration = Duration::from_micros(500);
/// How long one waits for its lock, and keeps the others waiting.
const LOOK_MAX: Duration = Duration::from_secs(5);

/// What a request has to do with the size of a file, as far as its answer doesn't say.
#[derive(Debug, Clone, Copy)]
pub(super) enum Sizing {
    None,
    Sets,
    Lists,
    Creates(OpenHow),
    Opens(Ino, OpenHow),
    Reads(Ino),
    /// So many bytes.
    ReadsPages(Ino, u32),
    Writes(Ino, WriteAt),
    /// Up to there.
    Allocates(Ino, u64),
    Looks(Ino),
}

impl Sizing {
    pub(super) fn of(op: &Op) -> Sizing {
        match *op {
            Op::Setattr { .. } => Sizing::Sets,
            Op::Readdir { plus: true, .. } => Sizing::Lists,
            Op::Create { how, .. } => Sizing::Creates(how),
            Op::Open { ino, how } => Sizing::Opens(ino, how),
            Op::Read { ino, .. } => Sizing::Reads(ino),
            Op::ReadPages { ino, len, .. } => Sizing::ReadsPages(ino, len),
            Op::Write { ino, at: at @ (WriteAt::Offset(_) | WriteAt::End), .. } => {
                Sizing::Writes(ino, at)
            }
            Op::Fallocate {
                ino,
                at,
                len,
                mode: FallocateMode::Allocate | FallocateMode::Zero,
                ..
            } => Sizing::Allocates(ino, at.saturating_add(len)),
            _ => Sizing::None,
        }
    }
}

/// What an answer has to do with sizes.
fn mentions(replies: &Replies, Ended { id, pending, result, lent, valid }: &Ended) -> Vec<Mention> {
    let Ok(reply) = result else { return Vec::new() };
    let seen = |ino, Seen { size, rights }, act| Mention { ino, size, rights: Some(rights), act };
    let of = |attr: &Attr, act| {
        (attr.kind == FileKind::Regular).then(|| seen(attr.ino, attr.into(), act))
    };
    let tells = |attr: &Attr| of(attr, Act::Tells { is_prompt: !valid.attributes.is_zero() });
    let found = |ino, act| valid.seen.map(|file| seen(ino, file, act));
    let resizes = |ino, size, act| Mention { ino, size, rights: None, act };
    let extends = |ino, size, appends| resizes(ino, size, Act::Extends { appends });
    let opens = |how: OpenHow| Act::Opens { writes: how.access.writes() };
    let mentions = match (pending.sizing, reply) {
        (Sizing::Lists, _) => {
            let entries = lent.iter().flat_map(|lent| EntryReader::new(&lent.buf[..lent.len]));
            return entries.filter_map(|entry| tells(&entry.attr?)).collect();
        }
        (_, Reply::Attr(_)) if replies.is_ioctl(*id) => [None, None],
        (Sizing::Sets, Reply::Attr(attr)) => [of(attr, Act::Sets), None],
        (_, Reply::Attr(attr) | Reply::Entry(attr)) => [tells(attr), None],
        (Sizing::Creates(how), Reply::Created(attr, _)) => [of(attr, opens(how)), tells(attr)],
        (_, Reply::Created(attr, _)) => [of(attr, Act::Opens { writes: true }), tells(attr)],
        (Sizing::Opens(ino, how), _) => {
            [found(ino, opens(how)), how.truncate.then(|| resizes(ino, 0, Act::Sets))]
        }
        (Sizing::Reads(ino) | Sizing::Looks(ino), _) => [found(ino, Act::Reads), None],
        (Sizing::ReadsPages(ino, len), Reply::Count(count)) => {
            [found(ino, Act::ReadsPages { is_short: *count < len }), None]
        }
        (Sizing::Writes(ino, at), Reply::Count(count)) => {
            let end = replies.written_at(*id).map(|at| at + u64::from(*count));
            [end.map(|end| extends(ino, end, at == WriteAt::End)), None]
        }
        (Sizing::Allocates(ino, end), _) => [Some(extends(ino, end, false)), None],
        (_, _) => [None, None],
    };
    mentions.into_iter().flatten().collect()
}

impl<H: CoreHandle> FrontEnd<H> {
    /// Has an answer written when the kernel's sizes allow it. Doesn't wait.
    pub(super) fn answer_sized(&self, ended: Ended) {
        if let Sizing::Looks(ino) = ended.pending.sizing {
            self.watch.note_look(LockName::inode(ino), ended.result.is_ok());
        }
        let mentions = self.replies.get().map(|at| mentions(at, &ended)).unwrap_or_default();
        if mentions.is_empty() {
            return self.answer(ended);
        }
        let (id, pid, order) = (ended.id, ended.pending.pid, ended.valid.order);
        let sizing = ended.pending.sizing;
        let passed = locked(&self.sizes).enter(Answer { pid, order, mentions, body: ended });
        match passed {
            Ok(ended) => return self.answer_passed(ended),
            Err(job) => job.into_iter().for_each(|job| self.start(job)),
        }
        if let Sizing::Writes(ino, _) = sizing {
            // It waits for a cutter, who may wait for a page that stands in line behind it.
            let next = locked(&self.pages).leave(ino, id, None);
            next.into_iter().for_each(|next| self.hand_on(next));
        }
    }

    fn answer_passed(&self, ended: Ended) {
        let order = ended.valid.order;
        self.answer(ended);
        locked(&self.sizes).written(order);
    }

    /// Until its answer is written a thread sleeps, as one does that has heard it.
    fn await_written(&self, ino: Ino) {
        let (began, mut left) = (Instant::now(), locked(&self.sizes).unwritten(ino));
        while !left.is_empty() && began.elapsed() < CORRECTING_MAX {
            std::thread::sleep(AGAIN);
            let unwritten = locked(&self.sizes).unwritten(ino);
            left.retain(|order| unwritten.contains(order));
        }
    }

    fn start(&self, job: Job) {
        let Some((this, replies)) = self.this.upgrade().zip(self.replies.get().cloned()) else {
            return;
        };
        self.droppers.run(move || match job {
            Job::Raise(ino) => this.raise(replies, ino),
            Job::Lower(ino, pid) => this.lower(&replies, ino, pid),
        });
    }

    fn report(&self, ino: Ino, report: Report) {
        let (answers, jobs) = locked(&self.sizes).report(ino, report);
        answers.into_iter().for_each(|ended| self.answer_passed(ended));
        jobs.into_iter().for_each(|job| self.start(job));
        // The answers may have had memory that others wait for, and pages that were left out.
        self.deliver(&mut self.feed(None));
        let leave = self.movers.leave();
        if !leave.holds() {
            self.lose_lease(leave);
        }
    }

    fn raise(&self, replies: Replies, ino: Ino) {
        self.watch.note_resized(LockName::inode(ino));
        let size = loop {
            let next = locked(&self.sizes).raise(ino);
            match next {
                Ok(size) => break size,
                Err(cutters) => self.await_cutters(ino, cutters),
            }
        };
        let overreached = locked(&self.sizes).overreached(ino);
        if let Some(end) = overreached {
            self.drop_padding(&replies, ino, end);
        }
        self.call_aside(|_| (), || false, move || replies.raise_size(ino, size));
        self.report(ino, Report::Raised(size));
    }

    /// Has the kernel drop the zeros that it has got behind a file's end. A page that it is asking
    /// for again is as good as gone: its answer is held.
    fn drop_padding(&self, replies: &Replies, ino: Ino, end: u64) {
        let (readers, notifier) = (locked(&self.pages).readers(ino), replies.notifier());
        self.await_written(ino);
        have_run(readers.iter().copied());
        // It fails when the connection has ended.
        self.call_aside(|_| (), || false, move || drop(notifier.drop_range(ino, end..u64::MAX)));
        have_run(readers);
    }

    fn await_cutters(&self, ino: Ino, cutters: Vec<u32>) {
        self.await_written(ino);
        let cutters = held_up_cutters(cutters);
        if !cutters.is_empty() {
            self.report(ino, Report::CutterWaits);
            have_cut(cutters);
        }
        // They may have found the page that was cleared.
        let readers = locked(&self.pages).readers(ino);
        have_run(readers);
    }

    fn lower(&self, replies: &Replies, ino: Ino, pid: u32) {
        let (readers, began) = (locked(&self.pages).readers(ino), Instant::now());
        let is_late = || began.elapsed() > CORRECTING_MAX;
        let find = || [pid].iter().chain(&readers).find_map(|pid| replies.descriptor(*pid, ino));
        // Who has no descriptor has mapped the file, and reads zeros behind its end anyway.
        loop {
            let (size, hearers) = locked(&self.sizes).lower(ino);
            self.await_written(ino);
            have_run(hearers);
            let Some(descriptor) = find().filter(|_| !is_late()) else { break };
            if descriptor.known_size().is_some_and(|known| known <= size) {
                break;
            }
            let asks = |pid| self.report(ino, Report::Asks(pid));
            self.call_aside(asks, is_late, move || descriptor.ask_size());
        }
        self.report(ino, Report::Lowered);
    }

    /// Has another thread make a call, after saying which. Waits until the call has ended or waits
    /// for a page, which may be one whose answer is held.
    fn call_aside(
        &self,
        before: impl FnOnce(u32),
        is_late: impl Fn() -> bool,
        call: impl FnOnce() + Send + 'static,
    ) {
        let (say, said) = sync_channel(0);
        self.droppers.run(move || {
            let pid = rustix::thread::gettid().as_raw_pid().unsigned_abs();
            // The second time it waits until it may begin.
            if say.send(pid).and_then(|()| say.send(pid)).is_ok() {
                call();
            }
        });
        // Without a thread for it the call isn't made.
        let Ok(pid) = said.recv_timeout(CORRECTING_MAX) else { return };
        before(pid);
        let _ = said.recv();
        while said.recv_timeout(AGAIN) == Err(RecvTimeoutError::Timeout)
            && !is_stuck(pid)
            && !is_late()
        {}
    }

    /// Looks at the sizes of open files when the [watch](crate::mount::watch) says so.
    pub(super) fn keep_watch(&self) {
        while let Some(files) = self.watch.next(|name| locked(&self.pages).readable_under(name)) {
            for ino in files {
                self.look(ino);
                if !self.watch.is_kept(LockName::inode(ino)) {
                    break;
                }
            }
        }
    }

    /// Reads a page that there isn't: that tells the size, and later that its lock goes.
    fn look(&self, ino: Ino) {
        let readable_by = || locked(&self.pages).readable_by(ino);
        let Some(handle) = readable_by().filter(|_| !self.is_failing()) else {
            return self.watch.lose(LockName::inode(ino));
        };
        let (at, len, began) = (BEHIND_ALL, 1, Instant::now());
        let pending = Pending::new(0, What::Read { at, len, room: None }, None);
        locked(&self.pending).insert(LOOK, Pending { sizing: Sizing::Looks(ino), ..pending });
        let op = Op::ReadPages { ino, handle, at, len, stores: false };
        let request =
            Request { caller: Caller::checked(0, 0, 0), now: Time::default(), op, lent: None };
        self.deliver(&mut self.feed(Some(Waiting { id: LOOK, request })));
        while locked(&self.pending).contains_key(&LOOK) && !self.watch.is_closed() {
            if readable_by().is_none() || began.elapsed() > LOOK_MAX {
                self.give_up(LOOK);
            }
            std::thread::sleep(LOOK_PAUSE);
        }
        self.give_up(LOOK);
    }
}
