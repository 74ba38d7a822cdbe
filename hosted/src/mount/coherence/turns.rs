//! Reads through the page cache, and changes of the file's size, take turns.
//!
//! A descriptor that reads through the page cache is *paged*; the [policy](super::policy) decides
//! which are. Its `read` takes no lock. It finds a page, then reads the size that the kernel has
//! cached, and copies up to that. The kernel fills the last page of a file with zeros: it is
//! *padded*. If the size lies beyond the page's data at that moment, the program gets zeros that
//! the file never had. `docs/internals/mount/file-size.md` shows the races.
//!
//! The kernel's size changes only through replies. So for a file with paged descriptors, this
//! module decides when such a reply may be written. Locks move as for any other file, and so only
//! this host waits.
//!
//! A reply waits for the threads that may be in a `read`, until there is *evidence* that they have
//! gone on: a further request, or their state in `/proc`. Without a TTL for the attributes, each
//! `read` *announces* itself by a GETATTR. The kernel may discard attributes that have waited. If
//! those had a new mode or owner, this module also keeps the thread from going on with the old one.
//!
//! | module | knows |
//! |---|---|
//! | [`request`] | how a reply affects the kernel's size |
//! | [`paged_file`] | the rules for one file |
//! | [`cached`] | where the data in the kernel's pages ends |
//! | [`readers`] | which threads may be in a `read` |
//! | [`kernel_size`] | how large the kernel's size may be, and which replies are yet to change it |
//! | [`waits`] | how to wait for those threads |
//!
//! # Invariants
//!
//! * While a padded page is cached, or a reader holds one that was dropped, the kernel's size does
//!   not exceed its data.
//! * The kernel clears the rest of the last page when its size changes. It never does that to data
//!   that a reader is copying.
//! * A reply is checked and recorded in one step.
//! * Only evidence ends a wait early. Without any, a thread is taken to have run after 0.5 s,
//!   or later if it may have waited for a page.

use super::byte_ranges::PageSize;
use super::{Action, Kernel, Work};
use crate::fuse::{Buffer, Details};
use crate::sync::locked;
use outrider_core::client::op::{
    EntryReader, FileState, Handle, Op, OpError, Reply, Request, RequestId,
};
use outrider_core::format::Ino;
use outrider_core::mutant;
use outrider_hal::Instant;
use paged_file::{Missed, PagedFile};
use request::{Call, Kind};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use time::{Moment, Tick};

mod cached;
mod kernel_size;
mod paged_file;
mod readers;
mod request;
#[cfg(test)]
mod tests;
mod time;
mod waits;

pub(super) use paged_file::{Obstacle, Verdict};
pub(super) use request::Turn;

/// The index of threads is not cleaned while it is smaller.
const INDEX_MIN: usize = 1024;

/// The paged files of one kernel.
#[derive(Debug)]
pub(super) struct Turns {
    page_size: PageSize,
    table: Mutex<Table>,
}

#[derive(Debug, Default)]
struct Table {
    files: BTreeMap<Ino, PagedFile>,
    tick: Tick,
    /// The threads of which a file may have records.
    threads: BTreeSet<(u32, Ino)>,
    /// The size of `threads` after it was last cleaned.
    threads_kept: usize,
    /// The threads whose last attributes of a file may have been discarded, although they had a new
    /// mode or owner.
    misinformed: BTreeMap<u32, (Ino, Missed)>,
    /// The GETATTRs that announce a read which may not begin yet.
    held: BTreeMap<RequestId, Request<Buffer>>,
}

impl Table {
    /// Gives an event its place in the order.
    fn tick(&mut self) -> Tick {
        self.tick.0 += 1;
        self.tick
    }

    /// A paged file, without the records that have expired.
    fn file(
        &mut self,
        ino: Ino,
        now: impl FnOnce() -> Instant,
    ) -> Option<(&mut PagedFile, Moment)> {
        let tick = self.tick();
        let file = self.files.get_mut(&ino)?;
        let moment = Moment { now: now(), tick };
        file.expire(moment);
        Some((file, moment))
    }

    /// Records that a file has a record of this thread.
    fn index(&mut self, thread: u32, ino: Ino) {
        if self.threads.len() >= INDEX_MIN.max(2 * self.threads_kept) {
            // A thread that exits sends no request, which would remove it.
            let files = &self.files;
            self.threads
                .retain(|(thread, ino)| files.get(ino).is_some_and(|file| file.knows(*thread)));
            self.threads_kept = self.threads.len();
        }
        self.threads.insert((thread, ino));
    }

    /// Takes a request as evidence about its thread's earlier replies.
    fn on_request(&mut self, thread: u32, op: &Op) {
        let is_page_read = matches!(op, Op::ReadPages { .. });
        if thread == 0 || self.threads.is_empty() || !super::barrier::proves_applied(op, false) {
            return;
        }

        let tick = self.tick;
        let own = (thread, Ino(0))..=(thread, Ino(u64::MAX));

        // A page read does not end a `read`, so its thread stays in the index.
        let entries = self.threads.extract_if(own, |(_, ino)| {
            if let Some(file) = self.files.get_mut(ino) {
                file.on_request(thread, is_page_read, tick);
            }
            !is_page_read
        });
        entries.for_each(drop);
    }

    fn close(&mut self, ino: Ino, handle: Handle) {
        if self.files.get_mut(&ino).is_some_and(|file| file.close(handle)) {
            self.files.remove(&ino);
            self.misinformed.retain(|_, (file, _)| *file != ino);
        }
    }
}

impl Turns {
    pub(super) fn new(page_size: PageSize) -> Turns {
        Turns { page_size, table: Mutex::default() }
    }

    /// Records a paged handle, with the file's state if that is known. If the open `is_prompt`, no
    /// other host has changed the file since the kernel checked its attributes.
    pub(super) fn open(
        &self,
        (ino, handle): (Ino, Handle),
        state: Option<FileState>,
        is_prompt: bool,
        has_pages: bool,
    ) {
        let new = || PagedFile::new(self.page_size, state, is_prompt, has_pages);
        locked(&self.table).files.entry(ino).or_insert_with(new).open(handle);
    }

    /// Records a request, in the order in which the kernel sent them.
    pub(super) fn begin(&self, id: RequestId, request: &Request<Buffer>, details: Details) -> Turn {
        let table = &mut *locked(&self.table);
        let thread = request.caller.pid;
        let user = request.caller.uid;
        let arrived = table.tick();
        let mut turn = Turn::new(Call { id, thread, user, arrived }, &request.op, details);
        table.on_request(thread, &request.op);

        match (&request.op, turn.kind) {
            (Op::Release { ino, handle }, _) => table.close(*ino, *handle),
            (Op::Open { ino, .. }, _) => {
                turn.finds_restless_file = table.files.get(ino).is_some_and(PagedFile::is_restless);
            }
            (Op::Getattr { ino }, _) => {
                if let Some(file) = table.files.get_mut(ino)
                    && let Some(handle) = details.file
                {
                    turn.announces_read = file.announce(id, handle);
                    if turn.announces_read {
                        turn.recorded_in = Some(*ino);
                    }
                }
            }
            (_, Kind::Truncation(ino) | Kind::Allocation { ino, .. }) => {
                if let Some(file) = table.files.get_mut(&ino) {
                    file.begin_resize(turn.call);
                    turn.recorded_in = Some(ino);
                }
            }
            _ => {}
        }
        turn
    }

    /// Takes a request after [`begin`](Self::begin). Returns it, or what to do instead.
    pub(super) fn enqueue(
        &self,
        now: impl FnOnce() -> Instant,
        id: RequestId,
        request: Request<Buffer>,
    ) -> Result<Request<Buffer>, Box<Action>> {
        let table = &mut *locked(&self.table);
        let thread = request.caller.pid;

        // A permission check reads the ACL after the attributes.
        let is_check = matches!(request.op, Op::Getxattr { .. });
        let misinformed = if is_check { None } else { table.misinformed.remove(&thread) };
        mutant!(DiscardedModeTrusted => let misinformed = None);

        if misinformed.is_some_and(|(ino, missed)| needs_new_check(&request.op, ino, missed)) {
            return Err(Box::new(Action::Fail(id, OpError::Stale)));
        }

        match request.op {
            Op::Getattr { ino }
                if table.files.get(&ino).is_some_and(|file| file.holds_reader(id)) =>
            {
                table.held.insert(id, request);
                return Err(Box::new(Work::AdmitReader(id).into()));
            }
            Op::ReadPages { ino, .. } => {
                if let Some((file, moment)) = table.file(ino, now)
                    && file.begin_page_read(moment, id, (thread, request.caller.uid))
                {
                    table.index(thread, ino);
                }
            }
            _ => {}
        }
        Ok(request)
    }

    /// Takes back a request that is held. Returns whether it was.
    pub(super) fn withdraw(&self, id: RequestId) -> bool {
        locked(&self.table).held.remove(&id).is_some()
    }

    /// Records that a request waits for offline data. No turn waits with it.
    pub(super) fn pause(&self, turn: &Turn) {
        if let Kind::PageRead { ino, .. } = turn.kind
            && let Some(file) = locked(&self.table).files.get_mut(&ino)
        {
            file.forget_page_read(turn.call.id);
        }
    }

    /// Decides on the result of a page read, and records it if it is to be sent.
    pub(super) fn judge_page_read(
        &self,
        now: impl FnOnce() -> Instant,
        turn: &mut Turn,
        result: &Result<Reply, OpError>,
    ) -> Verdict {
        let Kind::PageRead { ino, at, len, .. } = turn.kind else { return Verdict::Send };
        let table = &mut *locked(&self.table);
        let Some((file, moment)) = table.file(ino, now) else { return Verdict::Send };
        turn.recorded_in = Some(ino);
        let Ok(Reply::Count(count)) = *result else { return Verdict::Send };

        let verdict = file.judge_page_read(moment, turn, (at, len), count);
        if file.knows(turn.call.thread) {
            table.index(turn.call.thread, ino);
        }
        turn.attempts += 1;
        turn.is_refused = verdict == Verdict::Refuse;
        verdict
    }

    /// Whether a reply could have its turn now. If not, returns its file and what it waits for.
    pub(super) fn check(&self, now: Instant, turn: &mut Turn) -> Result<(), (Ino, Obstacle)> {
        let Some(told) = turn.told else { return Ok(()) };
        let table = &mut *locked(&self.table);
        let Some((file, moment)) = table.file(told.ino, || now) else { return Ok(()) };
        file.check(moment, turn, told).map_err(|obstacle| (told.ino, obstacle))
    }

    /// Records a reply if it has its turn, and it must then follow at once. If not, returns its
    /// file and what it waits for.
    pub(super) fn take(
        &self,
        now: impl FnOnce() -> Instant,
        turn: &mut Turn,
    ) -> Result<(), (Ino, Obstacle)> {
        let Some(told) = turn.told else { return Ok(()) };
        let table = &mut *locked(&self.table);
        let Some((file, moment)) = table.file(told.ino, now) else { return Ok(()) };
        file.check(moment, turn, told).map_err(|obstacle| (told.ino, obstacle))?;

        let thread = turn.call.thread;
        turn.may_be_discarded = file.may_discard(turn);
        let missed = file.admit(moment, turn, told);
        turn.forbids_ttl = file.is_restless();
        mutant!(RestlessFileKeepsTtl => turn.forbids_ttl = false);

        if file.knows(thread) {
            turn.recorded_in = Some(told.ino);
            table.index(thread, told.ino);
        }
        if let Some(missed) = missed
            && thread != 0
        {
            table.misinformed.insert(thread, (told.ino, missed));
        }
        Ok(())
    }

    /// The reply to a request has been written.
    pub(super) fn on_written(&self, now: impl FnOnce() -> Instant, turn: &Turn) {
        if let Some(ino) = turn.recorded_in
            && let Some((file, moment)) = locked(&self.table).file(ino, now)
        {
            file.on_written(moment, turn.call);
        }
    }

    /// The paged files to which a listing may not give attributes.
    pub(super) fn changed_in(&self, listing: &[u8]) -> Vec<Ino> {
        let files = &mut locked(&self.table).files;
        mutant!(ListingChangesSize => return Vec::new());
        if files.is_empty() {
            return Vec::new();
        }

        let mut changed = Vec::new();
        for entry in EntryReader::new(listing).with_attrs() {
            if let Some(attr) = entry.attr
                && let Some(file) = files.get_mut(&attr.ino)
                && !file.admit_listed(attr.size)
            {
                changed.push(attr.ino);
            }
        }
        changed
    }

    /// Records that all pages of a file are about to be dropped. Returns a mark for
    /// [`end_drop`](Self::end_drop), if the file is paged.
    pub(super) fn begin_drop(&self, ino: Ino) -> Option<Tick> {
        let table = &mut *locked(&self.table);
        let tick = table.tick();
        table.files.get_mut(&ino)?.begin_drop(tick);
        Some(tick)
    }

    /// Records that the pages of the drop that has `begun` then are gone.
    pub(super) fn end_drop(&self, now: Instant, ino: Ino, begun: Tick) {
        if let Some((file, moment)) = locked(&self.table).file(ino, || now) {
            file.end_drop(moment, begun);
        }
    }

    /// Goes on as if a file's pages were dropped, because dirty pages wait for the very reply that
    /// waits for them.
    pub(super) fn give_up_drop(&self, now: Instant, ino: Ino) {
        if let Some(begun) = self.begin_drop(ino) {
            self.end_drop(now, ino, begun);
        }
    }

    /// Invalidates a file's attributes, on a thread that may not wait.
    pub(super) fn invalidate_attributes(&self, kernel: &impl Kernel, ino: Ino) {
        let begun = self.begin_notification(kernel, ino);
        // An error means that the connection has ended.
        let _ = kernel.invalidate_attributes(ino);
        self.end_notification(kernel, ino, begun);
    }

    fn begin_notification(&self, kernel: &impl Kernel, ino: Ino) -> Option<Tick> {
        let table = &mut *locked(&self.table);
        let (file, moment) = table.file(ino, || kernel.now())?;
        file.begin_notification(moment);
        Some(moment.tick)
    }

    fn end_notification(&self, kernel: &impl Kernel, ino: Ino, begun: Option<Tick>) {
        if let Some((file, moment)) = locked(&self.table).file(ino, || kernel.now()) {
            file.end_notification(moment, begun);
        }
    }

    /// The locks are lost, so the pages from before a restart need not fit the next attributes.
    pub(super) fn lose_locks(&self) {
        for file in locked(&self.table).files.values_mut() {
            file.distrust_inherited();
        }
    }

    /// Whether a thread may still change the size of a file, or hold a page that was dropped.
    pub(super) fn awaits_threads(&self, now: Instant) -> bool {
        let table = &mut *locked(&self.table);
        let moment = Moment { now, tick: table.tick() };
        for file in table.files.values_mut() {
            file.expire(moment);
            if file.awaits_threads() {
                return true;
            }
        }
        false
    }
}

/// Whether the kernel's permission check of this operation is void, if it has missed a change of
/// this file. ESTALE makes it repeat a call by path. A call on a descriptor, such as `fchmod`,
/// fails instead, so that is refused only if the new owner forbids it.
fn needs_new_check(op: &Op, file: Ino, missed: Missed) -> bool {
    match op {
        Op::Open { ino, .. } => *ino == file,
        Op::Setattr { ino, handle: None, set, .. } => {
            *ino == file && (set.size.is_some() || missed == Missed::Ownership)
        }
        _ => false,
    }
}
