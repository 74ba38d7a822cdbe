//! Write-backs that arrive after their lock has left, on kernels before Linux 6.16.
//!
//! Those kernels write back a copy of a dirty page, and take the page itself for clean. An
//! invalidation drops it at once, while the kernel may still hold the copy back. That would later
//! overwrite what another host has written.
//!
//! Closing a file waits for all its copies. So the mount opens and closes the file before it
//! releases the lock: that is the *barrier*. But it takes the inode lock, whose holder may wait for
//! another host, which waits for this lock. So the lock leaves without the barrier if need be.
//!
//! # Invariants
//!
//! * A lock waits at most [`BARRIER_MAX`] for the barrier of a file.
//! * Until a barrier has passed, a write-back of a page that has not been read again succeeds only
//!   if no other host has changed the file. The kernel reads no page that still has a copy.
//! * An error of write-back that a barrier has consumed goes to the next close that can store.

use super::InvalidationId;
use super::byte_ranges::PageSize;
use crate::mount::coherence::kernel::waits::until;
use crate::mount::coherence::{Action, Coherence, Kernel, Work};
use crate::sync::locked;
use outrider_core::client::op::WriteCondition;
use outrider_core::format::Ino;
use outrider_core::lock::client::epochs::Epoch;
use outrider_core::mutant;
use rangemap::RangeSet;
use std::ops::Range;
use std::time::Duration;

/// How long a lock waits for a barrier.
const BARRIER_MAX: Duration = Duration::from_secs(1);
/// With more ranges than this, the pages between them count as read again too.
const RANGES_MAX: usize = 1 << 16;

/// The copies that the kernel may have of one open file's pages.
#[derive(Debug, Default)]
pub(super) struct LateCopies {
    /// The grant under which pages were last read.
    read_under: Epoch,
    /// The copies whose lock has left.
    late: Option<Late>,
    /// The barrier that is running, if any, and whether it covers all copies of dropped pages.
    barrier: Option<bool>,
    /// The invalidation that has last dropped the pages.
    dropped_by: Option<InvalidationId>,
    /// A barrier has passed since pages were last dropped.
    has_passed: bool,
    has_consumed_error: bool,
}

#[derive(Debug)]
struct Late {
    /// The earliest grant under which they were read.
    read_under: Epoch,
    read_again: RangeSet<u64>,
}

impl LateCopies {
    /// Records that these pages were read under this grant.
    pub(super) fn on_read(&mut self, pages: Range<u64>, grant: Epoch) {
        self.read_under = grant;
        let Some(Late { read_again, .. }) = &mut self.late else { return };
        if !pages.is_empty() {
            read_again.insert(pages);
        }
        if read_again.len() > RANGES_MAX
            && let Some((first, last)) = read_again.first().zip(read_again.last())
        {
            read_again.insert(first.start..last.end);
        }
    }

    /// Records that an invalidation has dropped all pages. Returns whether a barrier is to begin.
    pub(super) fn on_dropped(&mut self, id: InvalidationId, has_barrier: bool) -> bool {
        // Several attempts of one invalidation can get here.
        if self.dropped_by.replace(id) == Some(id) {
            return false;
        }

        let begins = has_barrier && self.barrier.is_none();
        if begins || self.barrier.is_some() {
            self.barrier = Some(begins);
        }
        self.has_passed = false;
        begins
    }

    /// Whether a barrier is running that the lock should wait for.
    pub(super) fn awaits_barrier(&self) -> bool {
        self.barrier == Some(true)
    }

    /// Records the end of a barrier: whether the close has succeeded, if there was one.
    pub(super) fn end_barrier(&mut self, closed: Option<bool>) {
        self.has_consumed_error |= closed == Some(false);
        if self.barrier.take() == Some(true) && closed.is_some() {
            self.has_passed = true;
            self.late = None;
        }
    }

    /// Records that the lock leaves, after all pages were dropped.
    pub(super) fn on_released(&mut self) {
        if !self.has_passed {
            let read_under = self.late.take().map_or(self.read_under, |late| late.read_under);
            self.late = Some(Late { read_under, read_again: RangeSet::new() });
        }
    }

    /// The condition for a write-back of these bytes, if it is late.
    pub(super) fn condition(&self, size: PageSize, at: u64, len: u32) -> Option<WriteCondition> {
        mutant!(LateCopyTakenForCurrent => return None);
        let Late { read_under, read_again } = self.late.as_ref()?;
        let is_late = read_again.gaps(&size.whole_pages(at, len)).next().is_some();
        is_late.then_some(WriteCondition::UnchangedSince(*read_under))
    }

    /// Whether a barrier has consumed an error since the last call.
    pub(super) fn take_error(&mut self) -> bool {
        std::mem::take(&mut self.has_consumed_error)
    }
}

impl Coherence {
    /// Runs the barrier for a file whose pages were dropped, and waits for it while that can help.
    pub(super) async fn pass_barrier(
        &self,
        kernel: &impl Kernel,
        (id, ino): (InvalidationId, Ino),
        perform: &impl Fn(Action),
    ) {
        let has_barrier = kernel.may_call_own_files();
        let begins = {
            let mut pages = locked(&self.pages);
            pages.is_at(id, ino)
                && pages.copies(ino).is_some_and(|copies| copies.on_dropped(id, has_barrier))
        };
        if begins {
            perform(Work::AwaitCopies(ino).into());
        }

        let overdue = kernel.now().plus(BARRIER_MAX);
        until(kernel, || {
            let mut pages = locked(&self.pages);
            // A write that is held has the inode lock, and waits for the lock to come back.
            let may_end = !pages.holds_write(ino) && kernel.now() < overdue;
            let waits = may_end && pages.copies(ino).is_some_and(|copies| copies.awaits_barrier());
            (!waits).then_some(())
        })
        .await;
    }

    /// The task of a barrier.
    pub(in crate::mount::coherence) async fn await_copies(&self, kernel: &impl Kernel, ino: Ino) {
        let closed = kernel.await_write_backs(ino).await.map(|result| result.is_ok());
        if let Some(copies) = locked(&self.pages).copies(ino) {
            copies.end_barrier(closed);
        }
        kernel.wake();
    }
}

#[cfg(test)]
mod tests {
    use super::{Epoch, InvalidationId, LateCopies, PageSize, WriteCondition};

    const SIZE: PageSize = PageSize::new(4096);
    const LATE: Option<WriteCondition> = Some(WriteCondition::UnchangedSince(Epoch(5)));

    /// Two pages were read and dropped, and the lock has left before the barrier's end.
    fn released_early() -> LateCopies {
        let mut copies = LateCopies::default();
        copies.on_read(0..8192, Epoch(5));
        assert!(copies.on_dropped(InvalidationId(1), true));
        assert!(!copies.on_dropped(InvalidationId(1), true) && copies.awaits_barrier());
        assert_eq!(copies.condition(SIZE, 0, 4096), None, "the lock is still held");
        copies.on_released();
        copies
    }

    #[test]
    fn page_is_late_until_it_is_read_again_or_a_barrier_passes() {
        let mut copies = released_early();
        copies.on_read(0..4096, Epoch(9));
        assert_eq!(copies.condition(SIZE, 0, 100), None);
        assert_eq!(copies.condition(SIZE, 0, 4097), LATE);

        copies.end_barrier(Some(true));
        assert_eq!(copies.condition(SIZE, 4096, 4096), None);
        assert!(!copies.take_error());
    }

    #[test]
    fn barrier_does_not_cover_the_pages_of_a_later_drop() {
        let mut copies = released_early();
        copies.on_read(0..4096, Epoch(9));
        assert!(!copies.on_dropped(InvalidationId(2), true) && !copies.awaits_barrier());
        copies.end_barrier(Some(false));
        copies.on_released();

        assert_eq!(copies.condition(SIZE, 0, 4096), LATE);
        assert!(copies.take_error() && !copies.take_error());
    }

    #[test]
    fn barrier_that_cannot_open_its_file_covers_nothing() {
        let mut copies = released_early();
        copies.end_barrier(None);
        assert_eq!(copies.condition(SIZE, 0, 4096), LATE);
    }

    #[cfg(debug_assertions)]
    #[test]
    fn unconditional_late_copy_is_caught() {
        use outrider_core::mutant::{Mutant, activate};
        activate(Some(Mutant::LateCopyTakenForCurrent));
        assert_ne!(released_early().condition(SIZE, 0, 4096), LATE);
    }
}
