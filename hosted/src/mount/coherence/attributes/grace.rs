//! The grace period, after which a file's size may rise without showing zeros to a reader.
//!
//! A read through the page cache takes no lock. It finds a page, then reads the kernel's size, and
//! copies up to that. The kernel fills the last page of a file with zeros, which are its *padding*.
//! If the size rises between the first two steps, the reader gets zeros that the file never had:
//!
//! ```text
//!   reader                           meanwhile
//!   finds the page, with 100 bytes
//!                                    an append of 50 bytes drops that page; the size becomes 150
//!   reads the size, 150
//!   copies 100 bytes and 50 zeros
//! ```
//!
//! The mount cannot know the readers, because a cached `read` or `splice` sends no request. But
//! with the last page in hand, a thread neither sleeps nor loops before it reads the size. So after
//! the pages are dropped, the mount lists the runnable threads of the host, and waits until each
//! has slept or run.
//!
//! # Invariants
//!
//! * While a reader may find or hold a page, [`Padding`] has an offset at or below its padding.
//! * A reply raises the size past that offset only after a grace period that began after its
//!   result.
//! * A grace period ends only by evidence about each thread that may read the file.

use super::{Call, Tick};
use crate::mount::coherence::kernel::waits::{Backoff, Progress, until};
use crate::mount::coherence::{Action, Coherence, Kernel};
use crate::sync::locked;
use outrider_core::format::Ino;
use outrider_core::mutant;
use outrider_hal::Instant;
use std::collections::BTreeMap;
use std::time::Duration;

/// After this time, only threads that have the file open are waited for. Otherwise any starved
/// thread of the host would hold the file up.
const ALL_THREADS_FOR: Duration = Duration::from_millis(50);

/// After a file's first grace period, smaller files than this are opened directly, for this
/// multiple of its duration. So a program that appends to many files loses at most a twentieth of
/// its time.
pub(super) const SMALL_FILE_BYTES: u64 = 16 << 20;
const DIRECT_FACTOR: u32 = 20;

/// After a write's grace period, the new reads of other threads wait for this multiple of its
/// duration. So a follower does not load the last page again for each append.
const READERS_FACTOR: u32 = 4;

/// The kind of a grace period.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::mount::coherence) struct Grace {
    /// The size to which the reply raises the kernel's.
    size: u64,
    drops_pages: bool,
    /// The thread whose write it precedes.
    writer: Option<u32>,
    /// It lasts until the reads in progress have ended, and no longer request pages.
    drains_readers: bool,
}

impl Grace {
    /// For a reply beside which the kernel may write no page back. The pages that it still has are
    /// current, and their padding stays zeros.
    pub(super) fn keeping(size: u64) -> Grace {
        Grace { size, drops_pages: false, writer: None, drains_readers: false }
    }

    pub(super) fn dropping(size: u64) -> Grace {
        Grace { drops_pages: true, ..Grace::keeping(size) }
    }

    pub(super) fn for_write(size: u64, writer: u32) -> Grace {
        Grace { writer: Some(writer), ..Grace::dropping(size) }
    }

    /// For a misplaced append.
    pub(super) fn draining(size: u64, writer: u32) -> Grace {
        Grace { drains_readers: true, ..Grace::for_write(size, writer) }
    }
}

/// The padded pages of one file that readers may find or hold.
#[derive(Debug, Default)]
pub(super) struct Padding {
    /// The lowest offset at which padding begins.
    lowest: Option<u64>,
    /// The grace periods in progress, each with that offset for the pages that it does not cover.
    graces: BTreeMap<Tick, Option<u64>>,
    /// When a thread was last known to have cleared a page, which pads it.
    cleared: Tick,
    /// The page reads without a reply, and the count of those that have got pages.
    reads_in_flight: usize,
    reads: u64,
    has_had_grace: bool,
    /// The end of the delay of reads, and the writer that it is for.
    readers_wait: Option<(Instant, u32)>,
}

impl Padding {
    /// Records a page with padding from this offset on.
    pub(super) fn add(&mut self, offset: u64) {
        for lowest in self.graces.values_mut().chain([&mut self.lowest]) {
            *lowest = Some(lowest.map_or(offset, |lowest| lowest.min(offset)));
        }
    }

    /// Records the reply to a page read.
    pub(super) fn add_pages(&mut self, padded: Option<u64>) {
        self.reads += 1;
        if let Some(offset) = padded {
            self.add(offset);
        }
    }

    /// Records that a thread may have cleared the last page behind this size.
    pub(super) fn add_cleared(&mut self, tick: Tick, size: u64) {
        self.cleared = tick;
        self.add(size);
    }

    pub(super) fn begin_page_read(&mut self) {
        self.reads_in_flight += 1;
    }

    pub(super) fn end_page_read(&mut self) {
        assert!(self.reads_in_flight > 0, "each page read that keeps the record is counted");
        self.reads_in_flight -= 1;
    }

    pub(super) fn page_reads(&self) -> u64 {
        self.reads
    }

    /// Records that no descriptor reads through the page cache any more.
    pub(super) fn forget(&mut self) {
        self.lowest = None;
        self.has_had_grace = false;
        self.readers_wait = None;
    }

    /// Whether the size may rise to this end only after a grace period, given when the last one for
    /// that reply `began`. The pages that were read since have all its data.
    pub(super) fn needs_grace(&self, end: u64, began: Option<Tick>) -> bool {
        let has_had_one = began.is_some_and(|began| self.cleared < began);
        !has_had_one && self.lowest.is_some_and(|offset| offset < end)
    }

    pub(super) fn has_had_grace(&self) -> bool {
        self.has_had_grace
    }

    pub(super) fn delays_readers(&self, kernel: &impl Kernel) -> bool {
        self.readers_wait.is_some_and(|(until, _)| kernel.now() < until)
    }

    /// Whether a new read of this thread must wait. A writer that reads back gains nothing by that.
    pub(super) fn delays(&self, kernel: &impl Kernel, thread: u32) -> bool {
        self.delays_readers(kernel) && self.readers_wait.is_some_and(|(_, writer)| writer != thread)
    }
}

impl Coherence {
    /// Waits for the grace period of a reply.
    pub(in crate::mount::coherence) async fn await_grace(
        &self,
        kernel: &impl Kernel,
        (ino, call): (Ino, &mut Call),
        grace: Grace,
        perform: &impl Fn(Action),
    ) {
        call.grace = Some(self.grace_period(kernel, ino, grace, perform).await);
    }

    /// Runs a grace period. Returns its beginning.
    pub(super) async fn grace_period(
        &self,
        kernel: &impl Kernel,
        ino: Ino,
        grace: Grace,
        perform: &impl Fn(Action),
    ) -> Tick {
        let attributes = &self.attributes;
        let began = attributes.with_file(ino, |file, tick| {
            file.padding.graces.insert(tick, None);
            tick
        });

        // Pages that can be dirty are dropped before a write, and their write-back could wait long.
        let has_clean_pages = locked(&self.pages).has_only_clean(ino);
        if grace.drops_pages && has_clean_pages {
            self.drop_all_pages(kernel, ino, perform).await;
        }
        if self.has_pages(ino) {
            attributes.with_file(ino, |file, _| file.padding.add(grace.size));
        }

        let start = kernel.now();
        loop {
            let before = attributes.with_file(ino, |file, _| file.padding.reads);
            self.await_readers(kernel, ino).await;
            if !grace.drains_readers || self.await_page_reads(kernel, ino).await == before {
                break;
            }
        }

        // A starved reader must not decide how other reads and files are treated.
        let now = kernel.now();
        let cost = now.since(start).min(2 * ALL_THREADS_FOR);
        let is_first = attributes.with_file(ino, |file, _| {
            let is_paged = file.is_paged();
            let padding = &mut file.padding;
            let uncovered = padding.graces.remove(&began).expect("only its task ends it");
            padding.lowest = uncovered.filter(|_| is_paged);
            if let Some(writer) = grace.writer {
                padding.readers_wait = Some((now.plus(cost * READERS_FACTOR), writer));
            }
            !std::mem::replace(&mut padding.has_had_grace, is_paged)
        });
        if is_first {
            locked(&attributes.table).direct_until = now.plus(cost * DIRECT_FACTOR);
        }
        began
    }

    /// Waits until no thread can have found a page before this call, and not yet read the size.
    async fn await_readers(&self, kernel: &impl Kernel, ino: Ino) {
        mutant!(GraceListsNoThread => return);
        let mut progress = Progress::of(kernel.runnable_threads().await);
        let mut backoff = Backoff::new();
        let mut filter_at = Some(kernel.now().plus(ALL_THREADS_FOR));

        while !progress.poll(kernel).await {
            let openers = self
                .attributes
                .with_file(ino, |file, _| Vec::from_iter(file.paged.values().copied()));
            if openers.is_empty() {
                return;
            }

            if filter_at.take_if(|at| *at <= kernel.now()).is_some() {
                mutant!(StrangerHoldsGrace => continue);
                progress.retain(async |thread| kernel.may_read(thread, ino, &openers).await).await;
            }
            backoff.pause(kernel).await;
        }
    }

    /// Waits until no page read of a file is in progress. Returns the count of those that have
    /// ended.
    async fn await_page_reads(&self, kernel: &impl Kernel, ino: Ino) -> u64 {
        // A reader may have gone to sleep for a request that the mount has not read yet.
        kernel.drain_requests().await;
        until(kernel, || {
            self.attributes.with_file(ino, |file, _| {
                (file.padding.reads_in_flight == 0).then_some(file.padding.reads)
            })
        })
        .await
    }
}
