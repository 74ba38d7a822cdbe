//! The rules for one file with paged descriptors.
//!
//! The file becomes *restless* when its size changes, and stays so until those descriptors are
//! closed. Its attributes then get no TTL, and new opens read directly.
//!
//! | a reply | waits until |
//! |---|---|
//! | raises the size | padded pages below it are dropped, and no reader holds one |
//! | | no thread can still clear the last page for a smaller size |
//! | lowers the size | the page that the kernel would clear is dropped |
//! | has attributes | no earlier write can still raise the size beyond theirs |
//! | announces a read | no local change of the size waits |
//! | | the kernel has its size, if the file has grown |
//! | has attributes that a revoke has overtaken | the kernel has their size |
//! | is that of a write | no short read is lowering the size |
//! | has a padded page within the kernel's size | that size is lowered |
//!
//! For the last, the mount stats the file through its own mount point, from the kernel's cache, and
//! makes the kernel ask for the attributes if that size is too large. A mount that cannot do so
//! sends the page if the kernel will honour the short reply. Otherwise it refuses the request.
//!
//! See `docs/internals/mount/file-size.md`.

use super::cached::{Cached, Ends};
use super::kernel_size::KernelSize;
use super::readers::Readers;
use super::request::{Call, Effect, Kind, Told, Turn};
use super::time::{Moment, Tick};
use crate::mount::coherence::byte_ranges::PageSize;
use outrider_core::client::op::{FileState, Handle, RequestId};
use outrider_core::mutant;
use outrider_hal::Instant;
use std::collections::{BTreeMap, BTreeSet};

/// How often a page read waits for the kernel's size to fall.
const PAGE_WAITS_MAX: u32 = 4;

/// What keeps a reply from its turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::mount::coherence) enum Obstacle {
    /// Cached pages, which must be dropped.
    Pages,
    /// Threads, which must give evidence or time out.
    Threads,
    /// The kernel may discard the reply. Its thread would go on with an older size, and a read
    /// would end early. So the kernel must get this size in another way first.
    Lag(u64),
}

/// What becomes of the result of a page read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::mount::coherence) enum Verdict {
    Send,
    /// It waits until the kernel's size is lowered or at rest, and is then executed again.
    ReadAgain,
    /// It fails. The kernel then requests the page that it needs once more.
    Refuse,
}

/// A change that the kernel may have missed when it checks a thread's next call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Missed {
    /// The file has another mode, owner or group.
    Access,
    /// The thread's user no longer owns it.
    Ownership,
}

/// The next step of a page read that waits for the kernel's size to fall.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Lowering {
    /// It need wait no longer.
    Done,
    /// It waits for threads.
    Awaited,
    /// The kernel's size must be at most this. No reply is on its way to raise it.
    To(u64),
}

/// A page read without a reply.
#[derive(Debug)]
struct PageRead {
    thread: u32,
    began: Instant,
    /// The end of its last result, if that had to wait.
    waits_with: Option<u64>,
    /// A reply with a larger size has been admitted since.
    is_outdated: bool,
}

/// A file with paged descriptors.
#[derive(Debug)]
pub(super) struct PagedFile {
    page_size: PageSize,
    handles: BTreeSet<Handle>,
    is_restless: bool,
    /// The permissions, owner and group in the last attributes that the kernel has surely taken.
    access: Option<(u16, u32, u32)>,
    size: KernelSize,
    cached: Cached,
    /// It has pages from before a reload, and its lock has not moved since.
    has_inherited_pages: bool,
    readers: Readers,
    /// The announcements without a reply, with the count of their threads' earlier reads.
    announcing: BTreeMap<RequestId, Option<u64>>,
    page_reads: BTreeMap<RequestId, PageRead>,
    /// The local changes that wait for their turn. No new read begins meanwhile.
    waiting_changes: BTreeSet<RequestId>,
    /// The notifications of revokes in progress, and when the last has ended.
    revokes: u32,
    revoked: Tick,
    /// The lowest size behind which a thread may clear data that the kernel has read since.
    cleared_from: Option<u64>,
}

impl PagedFile {
    pub(super) fn new(
        page_size: PageSize,
        state: Option<FileState>,
        is_prompt: bool,
        has_pages: bool,
    ) -> PagedFile {
        let size = state.map(|state| state.size);
        let mut file = PagedFile {
            page_size,
            handles: BTreeSet::new(),
            is_restless: false,
            access: state.map(|state| state.access),
            size: KernelSize::new(size, is_prompt),
            cached: Cached::default(),
            has_inherited_pages: has_pages && size.is_none(),
            readers: Readers::default(),
            announcing: BTreeMap::new(),
            page_reads: BTreeMap::new(),
            waiting_changes: BTreeSet::new(),
            revokes: 0,
            revoked: Tick(0),
            cleared_from: None,
        };

        file.readers.note_ttl();
        if has_pages && let Some(size) = size {
            file.cached.add(Ends::at(size));
        }
        file
    }

    pub(super) fn open(&mut self, handle: Handle) {
        self.handles.insert(handle);
    }

    /// Returns whether no paged descriptor is left.
    pub(super) fn close(&mut self, handle: Handle) -> bool {
        self.handles.remove(&handle);
        self.handles.is_empty()
    }

    pub(super) fn is_restless(&self) -> bool {
        self.is_restless
    }

    /// Whether it has a record that evidence about this thread could end.
    pub(super) fn knows(&self, thread: u32) -> bool {
        self.readers.knows(thread) || self.size.knows(thread)
    }

    /// Ends the records whose time has passed.
    pub(super) fn expire(&mut self, at: Moment) {
        let oldest_page_read = self.page_reads.values().map(|read| read.began).min();
        self.size.expire(at, oldest_page_read);

        // A cleared page is like a padded one. The thread that clears it also drops it.
        if let Some(from) = self.cleared_from
            && self.size.sizes(Effect::Attributes, at.tick).all(|size| size > from)
        {
            self.readers.end_drop(at, Some(from));
            self.cleared_from = self.lowest_clearing(at.tick, self.cached.ends().data);
        }
        self.readers.expire(at.now, oldest_page_read);
    }

    /// The lowest size below this end, behind which a thread may still clear the last page.
    fn lowest_clearing(&self, tick: Tick, end: u64) -> Option<u64> {
        mutant!(LateClearingNotAwaited => return None);
        let sizes = self.size.sizes(Effect::Attributes, tick);
        sizes.filter(|size| *size < end && !self.page_size.is_boundary(*size)).min()
    }

    /// Whether a record would be lost by a reload.
    pub(super) fn awaits_threads(&self) -> bool {
        self.readers.held_padding().is_some()
            || (self.is_restless && self.size.awaited().next().is_some())
    }

    /// Records that the pages from before a reload need not fit the next attributes.
    pub(super) fn distrust_inherited(&mut self) {
        if std::mem::take(&mut self.has_inherited_pages) {
            self.cached.add(Ends::UNKNOWN);
        }
    }
}

/// Replies that tell a size.
impl PagedFile {
    /// Whether a writer has given no evidence since its reply.
    pub(super) fn awaits_writer(&self) -> bool {
        self.is_restless && self.size.has(Effect::Raise)
    }

    /// Records that a truncation or an allocation has arrived.
    pub(super) fn begin_resize(&mut self, call: Call) {
        self.size.add(call.arrived, call, (Effect::Resizing, 0), false);
    }

    /// Whether a reply may be written now.
    pub(super) fn check(
        &mut self,
        at: Moment,
        turn: &mut Turn,
        told: Told,
    ) -> Result<(), Obstacle> {
        if told.effect == Effect::Attributes && std::mem::take(&mut self.has_inherited_pages) {
            self.cached.add(Ends::at(told.size));
        }
        self.distrust_inherited();

        // This raises the kernel's size beyond the file's end. A reader could then not get the last
        // page until the writer has run, which may be waiting for that page. So all readers finish.
        if let Some(end) = turn.appends_at.take() {
            self.cached.add(Ends::at(end));
        }

        let changes_size = match (told.effect, self.size.newest()) {
            (Effect::Raise, newest) => newest.is_none_or(|size| told.size > size),
            (_, newest) => newest.is_some_and(|size| told.size != size),
        };
        self.is_restless |= changes_size;

        let Some(obstacle) = self.obstacle(at.tick, turn, told) else { return Ok(()) };
        turn.waits_since.get_or_insert(at.tick);
        if told.effect != Effect::Attributes {
            self.waiting_changes.insert(turn.call.id);
        }
        Err(obstacle)
    }

    /// Applies the rules for a reply that tells a size. Returns the first obstacle that it meets.
    fn obstacle(&self, tick: Tick, turn: &Turn, told: Told) -> Option<Obstacle> {
        let exceeds = |padding: u64| padding < told.size;
        let ends = self.cached.ends();
        let shows_padding = ends.padding.is_some_and(exceeds);
        mutant!(PaddedPageKept => let shows_padding = false);

        let clears_data = told.effect != Effect::Raise
            && told.size < ends.data
            && !self.page_size.is_boundary(told.size);
        mutant!(TruncationClearsCachedPage => let clears_data = false);
        if shows_padding || clears_data {
            return Some(Obstacle::Pages);
        }

        let is_padding_held = self.readers.held_padding().is_some_and(exceeds)
            || self.cleared_from.is_some_and(exceeds)
            || self.lowest_clearing(tick, told.size).is_some();
        // Later writes do not count, or a stream of them would starve the reply.
        let mut raises = self.size.sizes(Effect::Raise, turn.waits_since.unwrap_or(tick));
        let precedes_raise =
            told.effect == Effect::Attributes && raises.any(|size| size > told.size);
        let defeats_short_read = matches!(turn.kind, Kind::Write { .. }) && self.is_being_lowered();
        let overtakes_change = turn.announces_read && !self.waiting_changes.is_empty();
        if is_padding_held || precedes_raise || defeats_short_read || overtakes_change {
            return Some(Obstacle::Threads);
        }

        // The mount cannot see every reason for which the kernel discards attributes. So a reader
        // relies on its reply only for a size that the kernel was checked for.
        let is_unchecked = turn.announces_read && !self.size.is_checked(told.size);
        mutant!(UncheckedSizeTrusted => let is_unchecked = false);
        let needs_check = is_unchecked || self.is_overtaken(turn);
        mutant!(LaggingSizeKept => let needs_check = false);

        let may_lag = self.is_restless && told.effect == Effect::Attributes && !turn.has_caught_up;
        (needs_check && may_lag).then_some(Obstacle::Lag(told.size))
    }

    /// Whether a revoke may have invalidated the attributes since the kernel sent this request.
    fn is_overtaken(&self, turn: &Turn) -> bool {
        self.revokes > 0 || turn.call.arrived < self.revoked
    }

    /// Whether the kernel has a known reason to discard the attributes in this reply. It never
    /// discards the reply to a change.
    pub(super) fn may_discard(&self, turn: &Turn) -> bool {
        mutant!(DiscardedReplyCounts => return false);
        turn.kind == Kind::Attributes { is_change: false }
            && (turn.waits_since.is_some() || self.is_overtaken(turn))
    }

    /// Whether a reader may hold a padded page that was dropped.
    pub(super) fn is_padding_held(&self) -> bool {
        self.readers.held_padding().is_some()
    }

    /// Records that the kernel has this size, or that the mount cannot find out.
    pub(super) fn note_checked(&mut self, size: u64) {
        self.size.note_checked(size);
    }

    /// Whether a page read is on its way to lower the kernel's size.
    fn is_being_lowered(&self) -> bool {
        mutant!(ChangeOvertakesRepeatedRead => return self.size.has(Effect::ShortRead));
        self.size.has(Effect::ShortRead)
            || self.size.has(Effect::Refusal)
            || self.page_reads.values().any(|read| read.waits_with.is_some())
    }

    /// Records a reply that has passed [`check`](Self::check). Returns what its thread may not
    /// learn, because the kernel can discard attributes that have waited.
    pub(super) fn admit(&mut self, at: Moment, turn: &Turn, told: Told) -> Option<Missed> {
        let Call { id, thread, user, .. } = turn.call;
        self.waiting_changes.remove(&id);
        for read in self.page_reads.values_mut() {
            read.is_outdated |= read.waits_with.is_some_and(|end| end < told.size);
        }

        if told.effect != Effect::Raise {
            self.size.tell(at.tick, told.size);
        }

        // Until the size changes, attributes either have no effect on it or are discarded.
        let only_reads_attributes = turn.kind == Kind::Attributes { is_change: false };
        if self.is_restless || self.size.may_exceed(told.size) || !only_reads_attributes {
            self.size.add(at.tick, turn.call, (told.effect, told.size), false);
        }
        if turn.may_be_discarded {
            self.size.doubt(turn.call);
        }

        if !self.is_restless && told.effect != Effect::Raise {
            self.readers.note_ttl();
        } else if turn.announces_read {
            let reads_before = self.announcing.get(&id).copied().flatten();
            self.readers.announce(at.tick, (thread, user), reads_before);
        }

        // The kernel never discards the reply to a change.
        let has_waited = turn.waits_since.is_some() && only_reads_attributes;
        if !has_waited {
            self.access = told.access.or(self.access);
            return None;
        }
        if told.access == self.access {
            return None;
        }

        let is_owner = |(_, owner, _): (u16, u32, u32)| user == owner || user == 0;
        let loses_ownership =
            self.access.is_none_or(is_owner) && !told.access.is_some_and(is_owner);
        Some(if loses_ownership { Missed::Ownership } else { Missed::Access })
    }

    /// Whether a listing may give the kernel this size. If so, that is recorded.
    pub(super) fn admit_listed(&mut self, size: u64) -> bool {
        let is_unchanged = !self.is_restless && self.size.newest() == Some(size);
        if is_unchanged {
            self.readers.note_ttl();
        }
        is_unchanged
    }

    /// The reply to a request has been written.
    pub(super) fn on_written(&mut self, at: Moment, call: Call) {
        self.announcing.remove(&call.id);
        if let Some(read) = self.page_reads.remove(&call.id) {
            self.readers.end_page_read(at.now, read.began);
            self.size.end_page_read(at.now, read.began);
        }
        self.readers.on_written(at.tick, call.thread);
        self.size.on_written(at, call);
    }
}

/// Reads and their pages.
impl PagedFile {
    /// Records a GETATTR for an open file. Returns whether a paged `read` may begin with it.
    pub(super) fn announce(&mut self, id: RequestId, handle: Handle) -> bool {
        let is_paged = self.handles.contains(&handle);
        if is_paged {
            self.announcing.insert(id, None);
        }
        is_paged
    }

    /// Whether a GETATTR announces a read that must be [admitted](super::Turns::admit_reader). In a
    /// file that ends with a whole page, no change waits for readers.
    pub(super) fn holds_reader(&self, id: RequestId) -> bool {
        let has_partial_page =
            self.size.newest().is_none_or(|size| !self.page_size.is_boundary(size));
        self.is_restless
            && self.announcing.contains_key(&id)
            && (has_partial_page
                || self.readers.holds_back_any()
                || !self.waiting_changes.is_empty())
    }

    /// Whether a read of this user may begin.
    pub(super) fn admits_reader(&self, now: Instant, user: u32) -> bool {
        self.waiting_changes.is_empty() && self.readers.held_until(user) <= now
    }

    /// Records the number of reads that the thread of an announcement has completed.
    pub(super) fn note_completed_reads(&mut self, id: RequestId, count: Option<u64>) {
        if let Some(known) = self.announcing.get_mut(&id) {
            *known = count;
        }
    }

    /// Records a page read. Returns whether its thread counts as a reader.
    pub(super) fn begin_page_read(
        &mut self,
        at: Moment,
        id: RequestId,
        (thread, user): (u32, u32),
    ) -> bool {
        let read = PageRead { thread, began: at.now, waits_with: None, is_outdated: false };
        self.page_reads.insert(id, read);
        self.readers.begin_page_read(at.tick, (thread, user));
        self.readers.knows(thread)
    }

    /// Lets no deadline wait for a page read.
    pub(super) fn forget_page_read(&mut self, id: RequestId) {
        self.page_reads.remove(&id);
    }

    /// Decides on a page read that has got `count` of `len` bytes, and records it.
    pub(super) fn judge_page_read(
        &mut self,
        at: Moment,
        turn: &Turn,
        (from, len): (u64, u32),
        count: u32,
    ) -> Verdict {
        let end = from + u64::from(count);
        let is_padded = count < len || !self.page_size.is_boundary(end);
        self.is_restless |= is_padded && self.size.newest() > Some(end);
        let lowers_size = is_padded && self.size.may_exceed(end);
        let verdict = self.verdict(at.tick, turn, end, lowers_size);

        if let Some(read) = self.page_reads.get_mut(&turn.call.id) {
            read.waits_with = if verdict == Verdict::ReadAgain { Some(end) } else { None };
            read.is_outdated = false;
        }

        match verdict {
            Verdict::ReadAgain => {}
            Verdict::Refuse => {
                // No truncation is known, and a second refusal would reach the program.
                self.size.assume(end);
                self.size.restart_deadlines(at.now);
                self.size.add(at.tick, turn.call, (Effect::Refusal, end), false);
            }
            Verdict::Send => {
                let data = if count == 0 { 0 } else { end };
                self.cached.add(Ends { padding: is_padded.then_some(end), data });

                // A thread that has yet to apply a smaller size may clear part of this data.
                let clearing = self.lowest_clearing(at.tick, data);
                self.cleared_from = self.cleared_from.into_iter().chain(clearing).min();

                if is_padded {
                    self.size.end_refusals();
                }
                if lowers_size {
                    // Only readahead asks for several pages, and its reply needs no thread.
                    let is_immediate = self.page_size.is_exceeded_by(len);
                    self.size.add(at.tick, turn.call, (Effect::ShortRead, end), is_immediate);
                }
            }
        }
        verdict
    }

    /// Decides on a page read whose data ends at `end`. It `lowers_size` if its last page is padded
    /// and the kernel's size may be larger.
    fn verdict(&self, tick: Tick, turn: &Turn, end: u64, lowers_size: bool) -> Verdict {
        // A writer that has not run after a whole wait needs this page.
        let blocks_writer = turn.attempts > 0
            && self.size.sizes(Effect::Raise, tick).any(|size| size > end || turn.cannot_ask);
        let may_wait = turn.attempts < PAGE_WAITS_MAX && !blocks_writer;

        // The read was executed before a truncation, which is about to clear its data.
        if may_wait && self.size.sizes(Effect::Truncation, tick).any(|size| size < end) {
            return Verdict::ReadAgain;
        }

        mutant!(ShortReadIgnored => return Verdict::Send);
        if !lowers_size {
            Verdict::Send
        } else if may_wait && !turn.cannot_ask {
            Verdict::ReadAgain
        } else if self.size.honours(turn.call.arrived, end) {
            Verdict::Send
        } else if may_wait && self.size.is_unsettled_for(end) {
            // The repeated request must find the size at rest.
            Verdict::ReadAgain
        } else {
            Verdict::Refuse
        }
    }

    /// The next step of a page read that waits.
    pub(super) fn lowering(&self, turn: &Turn) -> Lowering {
        let read = self.page_reads.get(&turn.call.id).filter(|read| !read.is_outdated);
        let Some(end) = read.and_then(|read| read.waits_with) else { return Lowering::Done };
        let may_rise = self.size.may_rise_above(end);
        mutant!(LoweredBeforeRaise => let may_rise = false);

        if self.size.has(Effect::Truncation) {
            Lowering::Awaited
        } else if !self.size.may_exceed(end) {
            Lowering::Done
        } else if turn.cannot_ask {
            if self.size.is_unsettled_for(end) { Lowering::Awaited } else { Lowering::Done }
        } else if may_rise {
            Lowering::Awaited
        } else {
            Lowering::To(end)
        }
    }

    /// The kernel's size was seen to be at most this end, after [`Lowering::To`] for this request.
    pub(super) fn note_lowered(&mut self, turn: &Turn, end: u64) {
        if self.lowering(turn) == Lowering::To(end) {
            self.size.lower(end);
        }
    }

    /// Whether attributes with this size would wait for a thread that may be waiting for a page.
    pub(super) fn blocks_attributes(&self, size: u64) -> bool {
        self.size.is_blocked_clearing_below(size)
    }
}

/// Notifications.
impl PagedFile {
    /// Whether a notification now would defeat a short read. One that `is_for_lock` cannot wait for
    /// a repeated read, which needs the lock.
    pub(super) fn delays_notification(&self, is_for_lock: bool) -> bool {
        mutant!(NotificationOvertakesShortRead => return false);
        mutant!(ChangeOvertakesRepeatedRead => let is_for_lock = true);
        self.size.has(Effect::ShortRead) || (!is_for_lock && self.size.has(Effect::Refusal))
    }

    /// Whether a revoke now could make the kernel discard the only attributes with the newest size.
    pub(super) fn delays_revoke(&self) -> bool {
        mutant!(RevokeOvertakesNewSize => return false);
        self.is_restless && self.size.awaits_newest()
    }

    pub(super) fn begin_revoke(&mut self) {
        self.revokes += 1;
    }

    /// The mount has read the requests from before the notification of a revoke.
    pub(super) fn end_revoke(&mut self, tick: Tick) {
        // The file may have been closed and opened again meanwhile.
        self.revokes = self.revokes.saturating_sub(1);
        self.revoked = tick;
    }

    /// The size in the newest attributes.
    pub(super) fn newest_size(&self) -> Option<u64> {
        self.size.newest()
    }

    pub(super) fn begin_notification(&mut self, at: Moment) {
        self.distrust_inherited();
        self.size.begin_notification(at);
    }

    pub(super) fn end_notification(&mut self, at: Moment, begun: Option<Tick>) {
        self.size.end_notification(at, begun);
    }

    pub(super) fn begin_drop(&mut self, tick: Tick) {
        self.distrust_inherited();
        self.cached.begin_drop(tick);
        self.readers.begin_drop(tick);
    }

    pub(super) fn end_drop(&mut self, at: Moment, begun: Tick) {
        let dropped = self.cached.end_drop(begun);
        self.readers.end_drop(at, dropped.padding);
    }
}

/// Evidence.
impl PagedFile {
    /// A thread has sent a request. A `read` sends page reads while it holds other pages.
    pub(super) fn on_request(&mut self, thread: u32, is_page_read: bool, tick: Tick) {
        self.size.on_request(tick, thread, is_page_read);
        if !is_page_read {
            self.readers.on_left(thread, tick);
        }
    }

    /// The threads that a reply may wait for, with the count of their earlier reads if it is known.
    pub(super) fn awaited(&self) -> BTreeMap<u32, Option<u64>> {
        let others = self.size.awaited().filter(|thread| *thread != 0).map(|thread| (thread, None));
        others.chain(self.readers.awaited()).collect()
    }

    /// A thread was outside its call at some time after the tick `seen`.
    pub(super) fn on_left(&mut self, tick: Tick, thread: u32, seen: Tick) {
        self.readers.on_left(thread, seen);
        self.size.on_thread_ran(tick, thread, seen, true);
    }

    /// A thread slept interruptibly at some time after the tick `seen`, and the mount has since
    /// read every request that it had sent.
    pub(super) fn on_asleep(&mut self, tick: Tick, thread: u32, seen: Tick) {
        let is_in_page_read = self.page_reads.values().any(|read| read.thread == thread);
        let is_idle = !is_in_page_read && self.readers.was_answered(thread, seen);
        mutant!(PageReadEndsCall => let is_idle = true);
        if is_idle {
            self.readers.on_left(thread, seen);
        }
        self.size.on_thread_ran(tick, thread, seen, !is_in_page_read);
    }

    /// A thread slept uninterruptibly at some time after the tick `seen`.
    pub(super) fn on_blocked(&mut self, tick: Tick, thread: u32, seen: Tick) {
        self.size.on_thread_ran(tick, thread, seen, false);
    }

    /// The mount has read every request that the kernel had sent at the tick `seen`.
    pub(super) fn on_drained(&mut self, tick: Tick, seen: Tick) {
        self.size.on_drained(tick, seen);
    }

    /// Holds back the users of the readers for which a change has waited `since` then.
    pub(super) fn hold_back_awaited(&mut self, now: Instant, since: Instant) {
        self.readers.hold_back_awaited(now, since);
    }
}
