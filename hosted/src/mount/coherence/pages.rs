//! Invalidation of cached pages: before their lock is released, and around a local write, which
//! bypasses them.
//!
//! ```text
//!   page read --> [ queue of ] ---------------------------------------> client: transfer, recorded
//!   write ------> [ its file ] --> invalidation, if they can be dirty -> client -> or one after
//!   client: Invalidation --------> invalidation ----------------------> client: invalidated
//! ```
//!
//! The kernel serves a cached page without a request, so it would go on serving one that a write
//! has made stale. An *invalidation* drops a range of the pages of some files, one file at a time.
//! An *attempt* is one thread's try at the current file. Each file has a *queue* of its page reads
//! and writes that have no reply yet. See `docs/internals/mount/page-cache.md`.
//!
//! # Invariants
//!
//! * A page that a program can reach is covered by its lock. Those of [closed](closed_files) files
//!   need not be.
//! * A file is recorded before its pages are read, under their lock. It stays recorded until all of
//!   them were dropped while none could be read.
//! * While a file is open for reading and writing, its pages are read under the write lock. The
//!   kernel drops older pages itself, at each mmap(2) of that descriptor.
//! * If pages can be dirty, a write and a read of them reach the client in their order of arrival,
//!   the second after the first has been executed. So no such page is cached while a write bypasses
//!   it. Two appends keep their order too: they may be parts of one asynchronous append.
//! * Other page reads pass a write, which may be waiting for a thaw, for space or for offline data.
//!   Their pages are dropped after the write, and before its reply.
//! * The kernel locks a page while it reads it, and invalidation waits for that lock. So an
//!   invalidation skips the reads that wait for it. When another read arrives, a new attempt
//!   starts, and the first attempt to finish counts.
//! * A page read is in [`Act::Reads`] only while it needs nothing but the device. One that leaves
//!   the client without a result waits for its lock again, and a new attempt starts then too.

use super::inode_bits::{WORD, inodes};
use super::{Action, Work};
use crate::fuse::{Buffer, Caching};
use crate::mount::continuity::{CrashState, Record};
use byte_ranges::{overlap, without};
use cached_inodes::CachedInodes;
use late_copies::LateCopies;
use lost_pages::LostPages;
use outrider_core::client::op::archive::ArchiveOp;
use outrider_core::client::op::clones::CloneMode;
use outrider_core::client::op::{
    Handle, Op, OpError, OpenAccess, Reply, Request, RequestId, WriteAt, WriteCondition,
};
use outrider_core::format::Ino;
use outrider_core::format::snapshots::Snapshot;
use outrider_core::lock::Mode;
use outrider_core::lock::client::epochs::Epoch;
use outrider_core::lock::client::kernel_cache::Invalidation;
use outrider_core::mutant;
use outrider_hal::Instant;
use rereads::Rereads;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

mod byte_ranges;
mod cached_inodes;
mod closed_files;
mod drops;
mod late_copies;
mod lost_pages;
mod policy;
mod replies;
mod rereads;
#[cfg(test)]
mod tests;

pub(super) use byte_ranges::ALL;
pub use byte_ranges::PageSize;
pub(super) use lost_pages::Replaced;
pub use policy::PagePolicy;

/// A request's effect on the page cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Role {
    #[default]
    None,
    /// It opens this file, or the one that its reply names.
    Opens(Option<Ino>, OpenAccess),
    /// It passes through this file's queue.
    Queued(Ino),
    /// It writes back pages of this file, or the kernel holds write-back until it ends.
    WritesBack(Ino),
    /// It closes one descriptor of this open file.
    Flushes(Ino, Handle),
    /// It takes data of this file offline.
    Releases(Ino),
}

impl Role {
    pub(super) fn of(op: &Op) -> Role {
        match op {
            Op::Open { ino, how } => Role::Opens(Some(*ino), how.access),
            Op::Create { how, .. } => Role::Opens(None, how.access),
            Op::Flush { ino, handle } => Role::Flushes(*ino, *handle),
            Op::Tmpfile { .. } => Role::Opens(None, OpenAccess::ReadWrite),
            Op::Write { ino, at: WriteAt::Mapped(_), .. } => Role::WritesBack(*ino),
            Op::Setattr { ino, set, .. } if set.size.is_some() => Role::WritesBack(*ino),
            Op::ReadPages { ino, .. } | Op::Write { ino, .. } => Role::Queued(*ino),
            // A mapping of the source must not change between its write-back and the clone.
            Op::Clone(clone) if clone.mode == CloneMode::Whole => Role::Queued(clone.source),
            Op::Clone(clone) => Role::Queued(clone.ino),
            Op::Archive(ArchiveOp::Release { ino, .. } | ArchiveOp::ReleaseUnheld { ino, .. }) => {
                Role::Releases(*ino)
            }
            _ => Role::None,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct InvalidationId(u64);

/// Pages of one file to invalidate now.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Attempt {
    pub(super) ino: Ino,
    pub(super) ranges: Vec<Range<u64>>,
    /// They may have been modified through a mapping.
    pub(super) may_be_dirty: bool,
    /// Their lock leaves afterwards.
    pub(super) precedes_release: bool,
}

/// An invalidation in progress.
#[derive(Debug)]
struct PageInvalidation {
    /// Processed from the last to the first.
    files: Vec<Ino>,
    range: Range<u64>,
    /// The action that waits for it. Without one, pages can be read meanwhile.
    then: Option<Action>,
    /// It waits for page reads that have their lock.
    awaits_reads: bool,
    /// An attempt is about to begin.
    is_due: bool,
    /// Although pages can be read meanwhile, none of the current file has been.
    is_undisturbed: bool,
    /// It forgets the files whose pages it has dropped undisturbed.
    forgets: bool,
}

/// What a request in a file's queue is doing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Act {
    /// A page read that may still wait for its lock.
    AwaitsLock {
        stores: bool,
    },
    /// A page read that has its lock.
    Reads,
    Writes,
}

/// A request in a file's queue.
#[derive(Debug)]
struct Entry {
    id: RequestId,
    act: Act,
    appends: bool,
    /// Its pages can be dirty.
    is_ordered: bool,
    /// It changes the file.
    is_change: bool,
    /// Whole pages.
    range: Range<u64>,
    /// The request, until it may be submitted.
    held: Option<Box<Request<Buffer>>>,
}

impl Entry {
    /// Whether the later of the two requests must wait until the earlier has left the queue.
    fn excludes(&self, other: &Entry) -> bool {
        let differs = (self.act == Act::Writes) != (other.act == Act::Writes);
        let is_ordered = self.is_ordered || other.is_ordered;
        mutant!(WaitingWriteBlocksReads => let is_ordered = true);
        (differs && is_ordered && overlap(&self.range, &other.range))
            || (self.appends && other.appends)
    }
}

/// An open file.
#[derive(Debug, Default)]
struct File {
    handles: BTreeMap<Handle, OpenAccess>,
    /// Those that read through the page cache.
    paged: BTreeSet<Handle>,
    /// Its pages may be those of such a handle. A write then drops them all, as the kernel would at
    /// the next `read`, so that later writes need no invalidation.
    was_paged: bool,
    /// The opens that have no reply yet.
    opening: usize,
    /// How many handles write, and how many of those also read.
    writing: usize,
    storing: usize,
    /// It has been written or allocated while open, so a close may free preallocated blocks.
    is_written: bool,
    /// Its newest handle bypasses the page cache, so that an `mmap` of it drops the pages.
    is_bypassed: bool,
    /// The range in which cached pages may have zeros past EOF: anywhere, if they were read before
    /// the file was opened.
    padding: Option<Range<u64>>,
    queue: Vec<Entry>,
    lost: LostPages,
    copies: LateCopies,
}

impl File {
    /// Records an open handle, and counts it by its access.
    fn add_handle(&mut self, handle: Handle, access: OpenAccess) {
        self.handles.insert(handle, access);
        if access.writes() {
            self.writing += 1;
        }
        if may_store(access) {
            self.storing += 1;
        }
    }

    /// Returns the handle's access, if it was open.
    fn remove_handle(&mut self, handle: Handle) -> Option<OpenAccess> {
        let access = self.handles.remove(&handle)?;
        self.paged.remove(&handle);

        // The counts decide whether a handle is paged, and under which lock pages are read.
        if access.writes() {
            assert!(self.writing > 0, "each handle that writes is counted");
            self.writing -= 1;
        }
        if may_store(access) {
            assert!(self.storing > 0, "each handle that can store is counted");
            self.storing -= 1;
        }
        Some(access)
    }

    /// Whether a program may reach its pages, now or without another request.
    fn is_open(&self) -> bool {
        !self.handles.is_empty() || self.opening > 0
    }

    /// Widens `padding` to include these bytes.
    fn pad(&mut self, zeros: Range<u64>) {
        if !zeros.is_empty() {
            let before = self.padding.take().unwrap_or(zeros.clone());
            self.padding = Some(before.start.min(zeros.start)..before.end.max(zeros.end));
        }
    }
}

/// The pages of one kernel.
#[derive(Debug)]
pub(super) struct Pages {
    size: PageSize,
    cached: CachedInodes,
    files: BTreeMap<Ino, File>,
    invalidations: BTreeMap<InvalidationId, PageInvalidation>,
    invalidations_begun: u64,
    write_backs: BTreeMap<RequestId, Ino>,
    /// Files with pages that the kernel takes for clean although their write-back may have failed.
    unwritten: BTreeSet<Ino>,
    /// The last invalidation of all uncovered pages.
    uncovered_drop: Option<InvalidationId>,
    pub(super) rereads: Rereads,
}

impl Pages {
    pub(super) fn new(size: PageSize) -> Pages {
        Pages {
            size,
            cached: CachedInodes::default(),
            files: BTreeMap::new(),
            invalidations: BTreeMap::new(),
            invalidations_begun: 0,
            write_backs: BTreeMap::new(),
            unwritten: BTreeSet::new(),
            uncovered_drop: None,
            rereads: Rereads::default(),
        }
    }

    /// Records an open. Returns how the descriptor uses the page cache, which is at most `most`.
    pub(super) fn open(
        &mut self,
        (ino, handle): (Ino, Handle),
        access: OpenAccess,
        most: Caching,
    ) -> Caching {
        let file = self.file(ino);
        let caching = if most == Caching::DropAndBypass {
            Caching::DropAndBypass
        } else if access.writes() || file.writing > 0 {
            Caching::Bypass
        } else {
            most
        };

        file.is_bypassed = caching != Caching::ReadThrough;
        file.add_handle(handle, access);
        if caching == Caching::ReadThrough {
            file.paged.insert(handle);
            file.was_paged = true;
        }

        if !access.writes() {
            self.cached.crash_state.set_reader(handle, Some(ino));
        }
        caching
    }

    /// Records a close. Returns the handle's access.
    pub(super) fn close(&mut self, ino: Ino, handle: Handle) -> Option<OpenAccess> {
        let file = self.files.get_mut(&ino)?;
        let access = file.remove_handle(handle)?;

        if !access.writes() {
            self.cached.crash_state.set_reader(handle, None);
        }
        self.remove_if_unused(ino);
        Some(access)
    }

    /// Whether this process has let a handle read through the page cache.
    pub(super) fn is_paged(&self, ino: Ino, handle: Handle) -> bool {
        self.files.get(&ino).is_some_and(|file| file.paged.contains(&handle))
    }

    /// Records a request that may preallocate blocks for an open file.
    pub(super) fn note_write(&mut self, ino: Ino) {
        if let Some(file) = self.files.get_mut(&ino) {
            file.is_written = true;
        }
    }

    /// Whether a request may have preallocated blocks since the file was last not open.
    pub(super) fn is_written(&self, ino: Ino) -> bool {
        self.files.get(&ino).is_some_and(|file| file.is_written)
    }

    pub(super) fn set_crash_state(&mut self, crash_state: CrashState) {
        self.cached.crash_state = crash_state;
    }

    /// Saves the files with pages, and then the open ones: their pages may be padded anywhere.
    pub(super) fn save(&self, records: &mut Vec<Record>) {
        let Pages {
            // The next process has the same kernel.
            size: _,
            cached,
            files,
            // None is in progress.
            invalidations: _,
            invalidations_begun: _,
            write_backs: _,
            uncovered_drop: _,
            // A restore assumes the worst.
            unwritten: _,
            // The counts start again.
            rereads: _,
        } = self;

        cached.save(records);
        for (&ino, file) in files {
            for (&handle, &access) in &file.handles {
                records.push(Record::PageUser { ino, handle, access });
            }
            for Range { start, end } in file.lost.ranges() {
                records.push(Record::LostPages { ino, start, end });
            }
        }
    }

    pub(super) fn restore(&mut self, record: &Record) {
        match *record {
            Record::Pages { first, cached, writable } => {
                self.cached.restore(first, cached, writable);
                // The earlier process may have failed to write back any page that could be dirty.
                self.unwritten.extend(inodes(first.0 / WORD, cached & writable));
            }
            Record::PageUser { ino, handle, access } => {
                self.open((ino, handle), access, Caching::Bypass);
                self.note_write(ino);
            }
            Record::LostPages { ino, start, end } => self.file(ino).lost.add(start..end),
            _ => {}
        }
    }

    /// Appends a page read or a write to its file's queue.
    pub(super) fn enqueue(
        &mut self,
        ino: Ino,
        id: RequestId,
        mut request: Request<Buffer>,
    ) -> Vec<Action> {
        let has_pages = self.cached.has(ino);
        let size = self.size;
        let file = self.file(ino);

        // A write affects only its own pages if it has an offset, the padding is known, and no
        // cached page is from a paged handle.
        let drops_all = has_pages && file.was_paged;
        let (act, range) = match &mut request.op {
            Op::ReadPages { at, len, stores, .. } => {
                *stores = file.storing > 0;
                (Act::AwaitsLock { stores: *stores }, size.whole_pages(*at, *len))
            }
            Op::Write { at: WriteAt::Offset(at) | WriteAt::Disk(at), len, .. }
                if file.padding != Some(ALL) && !drops_all =>
            {
                (Act::Writes, size.whole_pages(*at, *len))
            }
            _ => (Act::Writes, ALL),
        };
        let appends = matches!(request.op, Op::Write { at: WriteAt::End, .. });
        let is_change = match request.op {
            Op::Clone(clone) => clone.ino == ino,
            _ => act == Act::Writes,
        };

        file.queue.push(Entry {
            id,
            act,
            appends,
            is_ordered: file.storing > 0,
            is_change,
            range: range.clone(),
            held: Some(Box::new(request)),
        });

        let mut next = self.advance(ino);
        if act != Act::Writes {
            next.extend(self.retry_around(ino, &range));
        }
        next
    }

    /// A read of these pages waits, and keeps them locked. Starts another attempt of each
    /// invalidation that may hang at them.
    fn retry_around(&mut self, ino: Ino, range: &Range<u64>) -> Vec<Action> {
        let mut retries = Vec::new();
        for (id, invalidation) in &mut self.invalidations {
            if invalidation.files.last() != Some(&ino) {
                continue;
            }

            invalidation.is_undisturbed = false;
            if overlap(&invalidation.range, range) && !invalidation.is_due {
                invalidation.is_due = true;
                retries.push(Work::RetryPages(*id).into());
            }
        }
        retries
    }

    /// A page read gives up its result, and will need its lock again. Returns whether its pages can
    /// become dirty, and the actions that follow.
    pub(super) fn restart_read(&mut self, ino: Ino, id: RequestId) -> (bool, Vec<Action>) {
        let queue = &mut self.file(ino).queue;
        let entry = queue.iter_mut().find(|entry| entry.id == id).expect("it has no reply yet");
        let stores = entry.is_ordered;
        let range = entry.range.clone();
        entry.act = Act::AwaitsLock { stores };
        (stores, self.retry_around(ino, &range))
    }

    /// The range that must be dropped after a write, because page reads were able to pass it.
    pub(super) fn stale_after_write(&self, ino: Ino, id: RequestId) -> Option<Range<u64>> {
        mutant!(WriteKeepsPages => return None);
        let queue = &self.files.get(&ino)?.queue;
        let write = queue.iter().find(|entry| entry.id == id && entry.is_change)?;

        let has_pages = self.cached.has(ino) || queue.iter().any(|entry| entry.act != Act::Writes);
        if has_pages && !write.is_ordered { Some(write.range.clone()) } else { None }
    }

    /// Starts to drop pages of a file while others can be read.
    pub(super) fn drop_range(&mut self, ino: Ino, range: Range<u64>) -> (InvalidationId, Action) {
        self.begin_forgetting(vec![ino], range)
    }

    /// Starts to drop the pages of a file whose data has gone offline, so that reads get what is
    /// staged later. Dirty pages stay, because their write-back would wait for that stage.
    pub(super) fn drop_released(&mut self, ino: Ino) -> Option<(InvalidationId, Action)> {
        if !self.cached.has(ino) || self.cached.may_be_dirty(ino) {
            return None;
        }
        Some(self.drop_range(ino, ALL))
    }

    /// Whether an invalidation has not finished yet.
    pub(super) fn is_running(&self, id: InvalidationId) -> bool {
        self.invalidations.contains_key(&id)
    }

    /// Drops a request that is held in its file's queue. Returns whether it was.
    pub(super) fn withdraw(&mut self, ino: Ino, id: RequestId) -> bool {
        let Some(file) = self.files.get_mut(&ino) else { return false };
        let Some(entry) = file.queue.iter_mut().find(|entry| entry.id == id) else { return false };
        entry.held.take().is_some()
    }

    /// Whether a file may have cached pages.
    pub(super) fn has(&self, ino: Ino) -> bool {
        self.cached.has(ino)
    }

    /// Whether it may have some, and none can be dirty.
    pub(super) fn has_only_clean(&self, ino: Ino) -> bool {
        self.cached.has(ino) && !self.cached.may_be_dirty(ino)
    }

    /// The ranges of a file in which no page read waits.
    pub(super) fn readable(&self, ino: Ino) -> Vec<Range<u64>> {
        let queue = self.files.get(&ino).into_iter().flat_map(|file| &file.queue);
        let waiting = queue.filter(|entry| matches!(entry.act, Act::AwaitsLock { .. }));
        without(&ALL, waiting.map(|entry| entry.range.clone()).collect())
    }

    /// The client has started the request's transfer.
    pub(super) fn begin_transfer(&mut self, ino: Ino, id: RequestId) {
        if let Some(entry) = self.file(ino).queue.iter_mut().find(|entry| entry.id == id)
            && let Act::AwaitsLock { stores } = entry.act
        {
            entry.act = Act::Reads;
            self.cached.add(ino, stores);
        }
    }

    /// The client has given a request back without a result. Returns the attempts that follow.
    pub(super) fn abandon_transfer(&mut self, ino: Ino, id: RequestId) -> Vec<Action> {
        mutant!(InvalidationAwaitsAbortedRead => return Vec::new());
        let queue = &self.file(ino).queue;
        let has_begun = queue.iter().any(|entry| entry.id == id && entry.act == Act::Reads);
        if !has_begun {
            return Vec::new();
        }

        let (_, retries) = self.restart_read(ino, id);
        retries
    }

    /// Counts the bytes of a request if it is a page read that reading through the page cache could
    /// save. A file with a writer cannot be read that way.
    pub(super) fn count_read(
        &mut self,
        now: impl FnOnce() -> Instant,
        ino: Ino,
        id: RequestId,
        bytes: u32,
    ) {
        if let Some(file) = self.files.get(&ino)
            && file.is_bypassed
            && file.writing == 0
            && let Some(Entry { act: Act::Reads, range, .. }) =
                file.queue.iter().find(|entry| entry.id == id)
        {
            self.rereads.add(now(), ino, range.start..range.start + u64::from(bytes));
        }
    }

    /// Removes a request before its reply, which has this many bytes unless it is an error.
    pub(super) fn dequeue(&mut self, ino: Ino, id: RequestId, bytes: Option<u32>) -> Vec<Action> {
        let file = self.file(ino);
        if let Some(at) = file.queue.iter().position(|entry| entry.id == id)
            && let Entry { act: act @ (Act::AwaitsLock { .. } | Act::Reads), range, .. } =
                file.queue.remove(at)
            && let Some(bytes) = bytes
        {
            file.pad(range.start + u64::from(bytes)..range.end);
            // A read past EOF has no transfer, and still leaves a page of zeros.
            if let Act::AwaitsLock { stores } = act {
                self.cached.add(ino, stores);
            }
        }

        let next = self.advance(ino);
        self.remove_if_unused(ino);
        next
    }

    /// Starts to invalidate the pages under a lock that the mode `kept` does not cover.
    pub(super) fn start_invalidation(&mut self, invalidation: Invalidation, kept: Mode) -> Action {
        let mut files = self.cached.under(&invalidation, kept);
        self.uncover_closed(&mut files);
        if files.is_empty() {
            return Action::Invalidated(invalidation);
        }
        self.begin(files, ALL, Some(Action::Invalidated(invalidation)))
    }

    /// The lease has expired. Dirty pages cannot be written back now, so they stay unless the loss
    /// `is_permanent`.
    pub(super) fn lose_lease(&mut self, is_permanent: bool) -> Option<Action> {
        let files = self.cached.all(is_permanent);
        if is_permanent {
            // An open must not overtake the drop.
            self.uncover_closed(&mut files.clone());
        }

        if files.is_empty() {
            return None;
        }
        Some(self.begin(files, ALL, None))
    }

    /// Drops the pages that cannot be dirty, including those that are being read.
    pub(super) fn drop_clean(&mut self) -> Option<Action> {
        let action = self.lose_lease(false)?;
        self.invalidations.last_entry()?.get_mut().awaits_reads = true;
        Some(action)
    }

    /// Starts to invalidate the pages of all snapshots but the `kept` ones.
    pub(super) fn drop_snapshots(&mut self, kept: &[Snapshot], then: Action) -> Action {
        let files = self.cached.in_other_snapshots(kept);
        if files.is_empty() { then } else { self.begin(files, ALL, Some(then)) }
    }

    /// The client is gone, so its invalidations no longer keep pages from being read. The `held`
    /// requests, in ascending order, wait for the next client.
    pub(super) fn forget_client(&mut self, held: &[RequestId]) {
        // The rejoin would wait for the pages of such a read, which waits for the rejoin.
        let entries = self.files.values().flat_map(|file| &file.queue);
        let mut reads = entries.filter(|entry| entry.act == Act::Reads);
        let is_any_held = reads.any(|read| held.binary_search(&read.id).is_ok());
        assert!(
            !is_any_held || mutant::is_any_active(),
            "a read abandons its transfer before it is submitted again"
        );

        for invalidation in self.invalidations.values_mut() {
            invalidation.then.take_if(|then| matches!(then, Action::Invalidated(_)));
        }
    }

    /// Starts to invalidate all pages, while no client lets any be read.
    pub(super) fn invalidate_all(&mut self) -> Action {
        let files = self.cached.all(true);
        if files.is_empty() {
            return Action::AllInvalidated;
        }
        self.begin(files, ALL, Some(Action::AllInvalidated))
    }

    /// The pages to invalidate next; [`None`] if another attempt has finished the invalidation.
    pub(super) fn attempt(&mut self, id: InvalidationId) -> Option<Attempt> {
        let PageInvalidation { files, range, then, awaits_reads, is_due, is_undisturbed, .. } =
            self.invalidations.get_mut(&id)?;
        *is_due = false;
        let ino = *files.last()?;

        let may_be_dirty = self.cached.may_be_dirty(ino);
        let ranges = vec![range.clone()];
        let precedes_release =
            matches!(then, Some(Action::Invalidated(_) | Action::AllInvalidated));
        let mut attempt = Attempt { ino, ranges, may_be_dirty, precedes_release };
        let Some(file) = self.files.get(&ino) else { return Some(attempt) };

        *is_undisturbed &= file.queue.iter().all(|entry| entry.act == Act::Writes);

        // A read that waits keeps its pages locked, so the attempt would hang at them.
        let waits = |entry: &&Entry| match entry.act {
            Act::AwaitsLock { .. } => {
                mutant!(InvalidationAwaitsBlockedRead => return false);
                true
            }
            // Without a lease no read completes.
            Act::Reads => !*awaits_reads,
            Act::Writes => false,
        };
        let blocked = file.queue.iter().filter(waits).map(|entry| entry.range.clone());
        attempt.ranges = without(range, blocked.collect());
        Some(attempt)
    }

    /// Whether no attempt has finished this file yet.
    pub(super) fn is_at(&self, id: InvalidationId, ino: Ino) -> bool {
        self.invalidations
            .get(&id)
            .is_some_and(|invalidation| invalidation.files.last() == Some(&ino))
    }

    /// An attempt has finished a file. Returns the next step, if it is the first to do so.
    pub(super) fn finish_attempt(&mut self, id: InvalidationId, ino: Ino) -> Option<Action> {
        let PageInvalidation { files, range, then, is_undisturbed, forgets, .. } =
            self.invalidations.get_mut(&id)?;
        files.pop_if(|last| *last == ino)?;
        self.rereads.forget(ino);

        let was_undisturbed = std::mem::replace(is_undisturbed, true);
        let reads_were_blocked = then.is_some();
        let may_forget = *forgets && was_undisturbed && !self.cached.may_be_dirty(ino);

        // Otherwise a page may have been read meanwhile, so the file stays recorded.
        if reads_were_blocked || may_forget {
            if *range == ALL {
                self.cached.remove(ino);
                self.unwritten.remove(&ino);
            }
            if let Some(file) = self.files.get_mut(&ino) {
                file.padding.take_if(|zeros| range.start <= zeros.start && zeros.end <= range.end);
                if *range == ALL && file.paged.is_empty() {
                    file.was_paged = false;
                }
            }
        }
        self.next_step(id)
    }

    /// The condition for a write-back, if it is of a copy of pages whose lock has left.
    pub(super) fn condition_if_late(&self, op: &Op) -> Option<WriteCondition> {
        let Op::Write { ino, at: WriteAt::Mapped(at), len, .. } = *op else { return None };
        self.files.get(&ino)?.copies.condition(self.size, at, len)
    }

    /// The copies of an open file's pages. A file is not released while it has any.
    fn copies(&mut self, ino: Ino) -> Option<&mut LateCopies> {
        self.files.get_mut(&ino).map(|file| &mut file.copies)
    }

    /// Records the grant under which a request has read pages, if it has.
    fn note_grant(&mut self, ino: Ino, id: RequestId, grant: Epoch) {
        let File { queue, copies, .. } = self.file(ino);
        if let Some(read) = queue.iter().find(|entry| entry.id == id && entry.act != Act::Writes) {
            copies.on_read(read.range.clone(), grant);
        }
    }

    /// Whether a write of this file has yet to reach the client.
    fn holds_write(&self, ino: Ino) -> bool {
        let mut queue = self.files.get(&ino).into_iter().flat_map(|file| &file.queue);
        queue.any(|entry| entry.act == Act::Writes && entry.held.is_some())
    }

    pub(super) fn begin_write_back(&mut self, id: RequestId, ino: Ino) {
        self.write_backs.insert(id, ino);
    }

    pub(super) fn end_write_back(&mut self, id: RequestId, has_succeeded: bool) {
        let Some(ino) = self.write_backs.remove(&id) else { return };
        if !has_succeeded && self.cached.has(ino) {
            self.unwritten.insert(ino);
        }
    }

    /// Records the effect of a request on the lost pages of a file, if it is open.
    pub(super) fn note_replaced(
        &mut self,
        ino: Ino,
        replaced: Replaced,
        result: &Result<Reply, OpError>,
    ) {
        if let Some(file) = self.files.get_mut(&ino) {
            file.lost.note(self.size, replaced, result);
        }
    }

    /// Whether any of these bytes of a file is in a lost page.
    pub(super) fn is_lost(&self, ino: Ino, at: u64, len: u32) -> bool {
        self.files.get(&ino).is_some_and(|file| file.lost.has_any(self.size, at, len))
    }

    /// Whether stores through this handle may be among the file's lost pages, or a barrier has
    /// consumed the error that its close would get.
    pub(super) fn may_have_lost_stores(&mut self, ino: Ino, handle: Handle) -> bool {
        let Some(file) = self.files.get_mut(&ino) else { return false };
        let can_store = file.handles.get(&handle).is_some_and(|access| may_store(*access));
        can_store && (file.copies.take_error() || file.lost.ranges().next().is_some())
    }

    /// A writer has closed this file. Drops its pages if some differ from the volume.
    pub(super) fn drop_unwritten(&mut self, ino: Ino) -> Option<Action> {
        if !self.unwritten.remove(&ino) {
            return None;
        }
        Some(self.begin(vec![ino], ALL, None))
    }

    pub(super) fn is_writing_back(&self, id: RequestId) -> bool {
        self.write_backs.contains_key(&id)
    }

    /// The requests in flight with [`Role::WritesBack`] for this file.
    pub(super) fn write_backs(&self, ino: Ino) -> Vec<RequestId> {
        self.write_backs.iter().filter(|(_, file)| **file == ino).map(|(id, _)| *id).collect()
    }

    /// Lets an invalidation that the client requested skip this file, at which it is blocked, if
    /// the file has no dirty pages. Its pages stay recorded, and are invalidated as soon as
    /// possible.
    pub(super) fn skip_file(&mut self, ino: Ino) -> Vec<Action> {
        let blocked = self.invalidations.iter_mut().find(|(_, invalidation)| {
            let is_for_client = matches!(invalidation.then, Some(Action::Invalidated(_)));
            is_for_client && invalidation.files.last() == Some(&ino)
        });
        let Some((&id, invalidation)) = blocked else { return Vec::new() };
        if self.cached.may_be_dirty(ino) {
            return Vec::new();
        }

        invalidation.files.pop();
        let mut actions = Vec::from_iter(self.next_step(id));
        actions.push(self.begin(vec![ino], ALL, None));
        actions
    }

    /// The next step after an invalidation has finished a file.
    fn next_step(&mut self, id: InvalidationId) -> Option<Action> {
        if self.invalidations.get(&id)?.files.is_empty() {
            self.invalidations.remove(&id)?.then
        } else {
            Some(Work::InvalidatePages(id).into())
        }
    }

    /// Records an invalidation that `then` waits for. Returns the task of its first attempt.
    fn begin(&mut self, files: Vec<Ino>, range: Range<u64>, then: Option<Action>) -> Action {
        // Only the end of a file ends an invalidation, so `then` would wait forever.
        assert!(!files.is_empty(), "an invalidation has a file");

        self.invalidations_begun += 1;
        let id = InvalidationId(self.invalidations_begun);
        let awaits_reads = then.is_some();
        let invalidation = PageInvalidation {
            files,
            range,
            then,
            awaits_reads,
            is_due: true,
            is_undisturbed: true,
            forgets: false,
        };
        self.invalidations.insert(id, invalidation);
        Work::InvalidatePages(id).into()
    }

    /// Starts an invalidation that waits for the page reads in progress, but blocks no new ones.
    fn begin_forgetting(&mut self, files: Vec<Ino>, range: Range<u64>) -> (InvalidationId, Action) {
        let action = self.begin(files, range, None);
        let mut newest = self.invalidations.last_entry().expect("it has just begun");
        let invalidation = newest.get_mut();
        invalidation.awaits_reads = true;
        invalidation.forgets = true;
        (*newest.key(), action)
    }

    /// Releases the requests that no earlier one in the queue conflicts with.
    fn advance(&mut self, ino: Ino) -> Vec<Action> {
        let mut queue = std::mem::take(&mut self.file(ino).queue);
        let mut next = Vec::new();
        for at in 0..queue.len() {
            if queue[at].held.is_none() {
                continue;
            }

            // Pages can still be dirty after the last handle that can store is closed.
            if queue[at].act == Act::Writes && self.cached.may_be_dirty(ino) {
                queue[at].is_ordered = true;
            }
            if queue[..at].iter().any(|other| other.excludes(&queue[at])) {
                continue;
            }

            let Entry { id, act, is_ordered, range, held, .. } = &mut queue[at];
            let then = held.take().map(|request| Action::Submit(*id, *request));
            let conflicts = *act == Act::Writes && *is_ordered && self.cached.has(ino);
            mutant!(WriteKeepsPages => let conflicts = false);
            if conflicts {
                next.push(self.begin(vec![ino], range.clone(), then));
            } else {
                next.extend(then);
            }
        }

        self.file(ino).queue = queue;
        next
    }

    /// The record of a file, which is created if there is none.
    fn file(&mut self, ino: Ino) -> &mut File {
        self.files.entry(ino).or_insert_with(|| File {
            padding: self.cached.has(ino).then_some(ALL),
            ..File::default()
        })
    }

    fn remove_if_unused(&mut self, ino: Ino) {
        if self.files.get(&ino).is_some_and(|file| !file.is_open() && file.queue.is_empty()) {
            self.files.remove(&ino);
        }
    }
}

/// Whether a handle with this access can be mapped writable.
fn may_store(access: OpenAccess) -> bool {
    matches!(access, OpenAccess::ReadWrite | OpenAccess::ReadAppend)
}
