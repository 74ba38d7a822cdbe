//! The threads that may be in a `read` of one file, and may hold a padded page that was dropped.
//!
//! A `read` sends no request while the file's attributes have a TTL, so such readers are *unknown*.
//! Without a TTL, each begins with a GETATTR that names its handle: it *announces* itself. So only
//! the first change of a file waits for the full time, and later ones only for a few threads.
//!
//! See "The evidence" in `docs/internals/mount/file-size.md`.
//!
//! # Invariants
//!
//! * A reader's record ends by evidence, or at a [`Deadline`] that starts when the pages are gone.
//!   A reader that is still in its call by then has had to request a page, which renews the record.
//! * A page read is no evidence that a `read` has ended, and neither is a sleep in one.
//! * A user whose readers have delayed a change waits nine times as long before the next read.

use super::time::{Deadline, Moment, Tick};
use outrider_core::lock::client::kernel_cache::REPLY_DELAY_MAX;
use outrider_core::mutant;
use outrider_hal::Instant;
use std::collections::BTreeMap;

/// The thread that stands for all unknown readers, and for those that the mount cannot identify.
const UNKNOWN: u32 = 0;
/// With more readers than this, they count as unknown. Threads that exit give no notice.
const READERS_MAX: usize = 4096;
/// So a user's readers cost a writer at most a tenth of its time.
const HOLD_FACTOR: u32 = 9;

#[derive(Debug)]
struct Reader {
    user: u32,
    announced: Tick,
    /// When it last got a reply, unless it waits for that to its announcement.
    answered: Option<Tick>,
    /// The number of reads that it had completed before this one.
    reads_before: Option<u64>,
    deadline: Option<Deadline>,
}

/// A padded page that was dropped.
#[derive(Debug, Clone, Copy)]
struct Dropped {
    padding: u64,
    at: Moment,
}

/// The readers of one file.
#[derive(Debug, Default)]
pub(super) struct Readers {
    threads: BTreeMap<u32, Reader>,
    /// The kernel may have attributes with a TTL.
    has_ttl: bool,
    /// The padded page that was dropped, while a reader may hold it.
    dropped: Option<Dropped>,
    /// The users whose reads wait, and until when.
    held_back: BTreeMap<u32, Instant>,
}

impl Readers {
    /// Records that the kernel may get attributes with a TTL.
    pub(super) fn note_ttl(&mut self) {
        self.has_ttl = true;
    }

    /// Records a reader before the reply to its announcement.
    pub(super) fn announce(
        &mut self,
        tick: Tick,
        (thread, user): (u32, u32),
        reads_before: Option<u64>,
    ) {
        if self.threads.len() >= READERS_MAX {
            self.threads.clear();
            self.add_unknown(Tick(0));
        }

        if thread == UNKNOWN {
            self.add_unknown(tick);
        } else {
            let reader =
                Reader { user, announced: tick, answered: None, reads_before, deadline: None };
            self.threads.insert(thread, reader);
        }
    }

    /// Records that unknown readers may be in their calls. A record from before keeps its tick, and
    /// loses its deadline.
    fn add_unknown(&mut self, tick: Tick) {
        let new =
            Reader { user: 0, announced: tick, answered: None, reads_before: None, deadline: None };
        self.threads.entry(UNKNOWN).or_insert(new).deadline = None;
    }

    /// A thread requests pages. While unknown readers may be in their calls, it may be one of them.
    pub(super) fn begin_page_read(&mut self, tick: Tick, (thread, user): (u32, u32)) {
        if thread == UNKNOWN {
            return;
        }
        if self.threads.contains_key(&UNKNOWN) && !self.threads.contains_key(&thread) {
            self.announce(tick, (thread, user), None);
        }
        if let Some(reader) = self.threads.get_mut(&thread) {
            reader.deadline = None;
        }
    }

    /// A page read that `began` then has ended.
    pub(super) fn end_page_read(&mut self, now: Instant, began: Instant) {
        let deadlines = self.threads.values_mut().filter_map(|reader| reader.deadline.as_mut());
        for deadline in deadlines {
            deadline.extend(now, began);
        }
    }

    /// A thread has got a reply.
    pub(super) fn on_written(&mut self, tick: Tick, thread: u32) {
        if let Some(reader) = self.threads.get_mut(&thread) {
            reader.answered = Some(tick);
        }
    }

    /// A thread has left the call in which it was at this tick.
    pub(super) fn on_left(&mut self, thread: u32, tick: Tick) {
        if self.threads.get(&thread).is_some_and(|reader| reader.announced < tick) {
            self.threads.remove(&thread);
        }
    }

    /// Whether a reader has had its last reply since before this tick.
    pub(super) fn was_answered(&self, thread: u32, tick: Tick) -> bool {
        self.threads.get(&thread).and_then(|reader| reader.answered).is_some_and(|at| at < tick)
    }

    pub(super) fn knows(&self, thread: u32) -> bool {
        self.threads.contains_key(&thread)
    }

    /// The kernel is about to drop all pages, and the attributes with them.
    pub(super) fn begin_drop(&mut self, tick: Tick) {
        if std::mem::take(&mut self.has_ttl) {
            self.add_unknown(tick);
        }
    }

    /// The pages are gone. The readers that are in their calls may still hold a padded one.
    pub(super) fn end_drop(&mut self, at: Moment, padding: Option<u64>) {
        if self.has_ttl {
            self.add_unknown(Tick(0));
        }
        mutant!(FirstChangeNotAwaited => self.threads.remove(&UNKNOWN));
        for reader in self.threads.values_mut() {
            reader.deadline.get_or_insert(Deadline::new(at.now));
        }

        if let Some(padding) = padding {
            let padding = self.dropped.map_or(padding, |earlier| earlier.padding.min(padding));
            self.dropped = Some(Dropped { padding, at });
        }
    }

    /// Ends the records whose time has passed.
    pub(super) fn expire(&mut self, now: Instant, oldest_page_read: Option<Instant>) {
        self.threads.retain(|_, reader| {
            !reader.deadline.is_some_and(|deadline| deadline.has_passed(now, oldest_page_read))
        });
        self.held_back.retain(|_, end| now < *end);

        let is_over = |dropped: Dropped| dropped.at.now.plus(REPLY_DELAY_MAX) <= now;
        if self.dropped.is_some_and(is_over) || self.holders().next().is_none() {
            self.dropped = None;
        }
    }

    /// The readers that may hold a padded page that was dropped.
    fn holders(&self) -> impl Iterator<Item = (&u32, &Reader)> {
        let before = self.dropped.map_or(Tick(0), |dropped| dropped.at.tick);
        self.threads.iter().filter(move |(thread, reader)| {
            mutant!(ReadersNotAwaited if **thread != UNKNOWN => return false);
            reader.announced < before
        })
    }

    /// The offset at which the zeros of a dropped page begin, while a reader may hold it.
    pub(super) fn held_padding(&self) -> Option<u64> {
        self.dropped.map(|dropped| dropped.padding)
    }

    /// The identified holders of a dropped page, each with the count of its earlier reads.
    pub(super) fn awaited(&self) -> impl Iterator<Item = (u32, Option<u64>)> {
        let identified = self.holders().filter(|(thread, _)| **thread != UNKNOWN);
        identified.map(|(thread, reader)| (*thread, reader.reads_before))
    }

    /// Holds back the users of the identified holders, for which a change has waited `since` then.
    pub(super) fn hold_back_awaited(&mut self, now: Instant, since: Instant) {
        mutant!(SlowReaderNotHeldBack => return);
        let until = now.plus(now.since(since) * HOLD_FACTOR);
        let identified = self.holders().filter(|(thread, _)| **thread != UNKNOWN);
        let users: Vec<u32> = identified.map(|(_, reader)| reader.user).collect();

        for user in users {
            let end = self.held_back.entry(user).or_default();
            *end = until.max(*end);
        }
    }

    /// Whether the reads of any user may have to wait.
    pub(super) fn holds_back_any(&self) -> bool {
        !self.held_back.is_empty()
    }

    /// The time before which this user's reads may not begin.
    pub(super) fn held_until(&self, user: u32) -> Instant {
        self.held_back.get(&user).copied().unwrap_or_default()
    }
}
