//! The tasks that have the kernel drop pages. [`Pages`](super::Pages) tells them which.

use super::{ALL, InvalidationId, Role};
use crate::mount::coherence::kernel::waits::Backoff;
use crate::mount::coherence::{Action, Coherence, Kernel, Tracked};
use crate::sync::locked;
use outrider_core::client::op::RequestId;
use outrider_core::format::Ino;
use std::time::Duration;

/// How long a page invalidation gets before a second attempt starts. Pages are requested in bursts,
/// and each blocked attempt keeps a thread.
const RETRY_DELAY: Duration = Duration::from_millis(1);
/// A write-back can be held up by a truncation, which is held up by earlier write-backs.
const WRITE_BACK_ROUNDS: u32 = 3;
/// A late write-back that has waited this long for its lock may be part of a deadlock.
const LATE_WRITE_BACK: Duration = Duration::from_secs(1);

impl Coherence {
    /// Writes back and drops a file's pages, except those that are yet to be read. Can block.
    pub async fn drop_pages(&self, kernel: &impl Kernel, ino: Ino) {
        let ranges = locked(&self.pages).readable(ino);
        for range in ranges {
            // An error means that the connection has ended.
            let _ = kernel.invalidate_pages(ino, range).await;
        }

        if kernel.writes_back_copies() {
            self.await_write_backs(kernel, ino).await;
        }
    }

    /// Records that the client has given a request back, which will be submitted again. A page read
    /// then keeps its pages locked without its cluster lock, so no invalidation may wait for them.
    #[must_use]
    pub fn abandon_transfer(&self, id: RequestId, tracked: &Tracked) -> Vec<Action> {
        let Role::Queued(ino) = tracked.role else { return Vec::new() };
        locked(&self.pages).abandon_transfer(ino, id)
    }

    /// Drops all pages of a file, including those that are being read.
    pub(in crate::mount::coherence) async fn drop_all_pages(
        &self,
        kernel: &impl Kernel,
        ino: Ino,
        perform: &impl Fn(Action),
    ) {
        let (id, action) = locked(&self.pages).drop_range(ino, ALL);
        perform(action);
        self.await_drop(kernel, id).await;
    }

    /// Waits for an invalidation of pages.
    pub(in crate::mount::coherence) async fn await_drop(
        &self,
        kernel: &impl Kernel,
        id: InvalidationId,
    ) {
        let mut backoff = Backoff::new();
        while locked(&self.pages).is_running(id) {
            backoff.pause(kernel).await;
        }
    }

    /// Makes another attempt, unless the current one finishes within [`RETRY_DELAY`].
    pub(in crate::mount::coherence) async fn retry_pages(
        &self,
        kernel: &impl Kernel,
        id: InvalidationId,
        perform: &impl Fn(Action),
    ) {
        kernel.sleep(RETRY_DELAY).await;
        self.invalidate_pages(kernel, id, perform).await;
    }

    /// Makes an attempt at each file that an invalidation has left, until another overtakes it.
    pub(in crate::mount::coherence) async fn invalidate_pages(
        &self,
        kernel: &impl Kernel,
        id: InvalidationId,
        perform: &impl Fn(Action),
    ) {
        loop {
            let Some(attempt) = locked(&self.pages).attempt(id) else { return };
            let ino = attempt.ino;
            if attempt.may_be_dirty {
                kernel.write_back(ino).await;
            }

            for range in attempt.ranges {
                // An error means that the connection has ended, and nothing more can be done.
                let _ = kernel.invalidate_pages(ino, range).await;
                if !locked(&self.pages).is_at(id, ino) {
                    return;
                }
            }

            let may_have_copies = attempt.may_be_dirty && kernel.writes_back_copies();
            let may_have_late_copies = may_have_copies && attempt.precedes_release;
            if may_have_copies {
                self.await_write_backs(kernel, ino).await;
            }
            if may_have_late_copies {
                self.pass_barrier(kernel, (id, ino), perform).await;
            }

            let next = {
                let mut pages = locked(&self.pages);
                if may_have_late_copies
                    && pages.is_at(id, ino)
                    && let Some(copies) = pages.copies(ino)
                {
                    copies.on_released();
                }
                pages.finish_attempt(id, ino)
            };
            match next {
                // This task goes on with the next file itself.
                Some(Action::Run(_)) => {}
                Some(action) => return perform(action),
                None => return,
            }
        }
    }

    /// Waits for the write-backs that the kernel started before it dropped a file's pages. One that
    /// it still holds back is missed: see [`late_copies`](super::late_copies).
    async fn await_write_backs(&self, kernel: &impl Kernel, ino: Ino) {
        for _ in 0..WRITE_BACK_ROUNDS {
            kernel.drain_requests().await;
            let in_flight = locked(&self.pages).write_backs(ino);
            for id in in_flight {
                while locked(&self.pages).is_writing_back(id) {
                    kernel.sleep(RETRY_DELAY).await;
                }
                // Gives the kernel time to send what it held back for this request.
                kernel.sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Breaks the deadlock around a write-back that arrives after its lock was released. A reader
    /// locks the page and waits for the write-back, the write-back waits for the cluster lock, and
    /// that can wait for the page to be dropped.
    pub(in crate::mount::coherence) async fn watch_late_write_back(
        &self,
        kernel: &impl Kernel,
        id: RequestId,
        ino: Ino,
        perform: &impl Fn(Action),
    ) {
        loop {
            kernel.sleep(LATE_WRITE_BACK).await;
            if !locked(&self.pages).is_writing_back(id) {
                return;
            }

            let actions = locked(&self.pages).skip_file(ino);
            for action in actions {
                perform(action);
            }
        }
    }
}
