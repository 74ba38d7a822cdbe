//! Execution of the [coherence](crate::mount::coherence) module's actions, and of the tasks of a
//! [rejoin](crate::mount::rejoin), on real threads.

use super::admission::Waiting;
use super::{Client, ClientHandle, Dispatcher};
use crate::mount::coherence::{Action, block_on};
use crate::mount::io::workers::IoDeadline;
use crate::mount::rejoin::Task;
use outrider_core::lock::client::kernel_cache::Invalidation;

impl<H: ClientHandle> Dispatcher<H> {
    /// Starts the invalidations that the client requests. Does not block.
    pub fn start_invalidations(&self, invalidations: impl IntoIterator<Item = Invalidation>) {
        for invalidation in invalidations {
            self.coherence
                .start_invalidation(invalidation)
                .into_iter()
                .for_each(|action| self.defer(action));
        }
    }

    /// Starts to drop the kernel's clean pages. Does not block.
    pub fn drop_clean_pages(&self) {
        self.coherence.drop_clean_pages().into_iter().for_each(|action| self.defer(action));
    }

    /// Starts to drop the kernel's pages that no lock covers. Returns whether any are left.
    pub fn drop_uncovered_pages(&self) -> bool {
        self.coherence.drop_uncovered_pages().into_iter().for_each(|action| self.defer(action));
        self.coherence.has_uncovered_pages()
    }

    /// Starts the tasks of the client and of a rejoin. Does not block.
    pub fn start_tasks(&self, tasks: impl IntoIterator<Item = Task>) {
        for task in tasks {
            match task {
                Task::InvalidateAll { held, number } => {
                    self.defer(self.coherence.invalidate_all(&held, number));
                }
                Task::DropSnapshotPages { kept, number } => {
                    self.defer(self.coherence.drop_snapshot_pages(&kept, number));
                }
                Task::Retry(ino) => self.waiters.wake_file(ino),
                Task::Explain(bar) => crate::sys::log::warn(&bar.to_string()),
                Task::Inquire(inquiry) => {
                    let Some(this) = self.this.upgrade() else { return };
                    self.pool.run(move || {
                        let is_holder = this.lock_holders.is_holder(&inquiry);
                        this.drive_client(|client, _| client.resolve(&inquiry, is_holder));
                    });
                }
            }
        }
    }

    /// Sets the I/O deadline to the end of the client's lease. If that has passed, also invalidates
    /// the kernel's caches.
    pub fn set_io_deadline(&self, deadline: IoDeadline) {
        if self.workers.set_deadline(deadline) && !deadline.allows_io() {
            let actions = self.coherence.lose_lease(deadline == IoDeadline::Ended);
            actions.into_iter().for_each(|action| self.defer(action));
        }
    }

    /// Performs an action. May enter the client, but does not block.
    pub(super) fn perform(&self, action: Action) {
        match action {
            Action::Submit(id, request) => match self.rejection(&request) {
                Some(error) => self.fail(id, error, None),
                None => self.handle_answers(&mut self.admit(Some(Waiting { id, request }))),
            },
            Action::Fail(id, error) => self.fail(id, error, None),
            Action::Forget(ino) => self.forget_lookup(ino),
            Action::Run(_) => self.defer(action),
            Action::RepliesApplied(invalidation) => {
                self.drive_client(|client, now| client.replies_applied(now, &invalidation));
            }
            Action::Invalidated(invalidation) => {
                self.drive_client(|client, now| client.invalidated(now, &invalidation));
                if invalidation.pages.is_none() {
                    self.expect_renames();
                }
            }
            // This wakes the client's driver, which starts the rejoin.
            Action::AllInvalidated => {
                self.client.with(|client, _| client.caches_invalidated());
                self.expect_renames();
            }
            Action::SnapshotPagesDropped(number) => {
                self.client.with(|client, _| client.snapshot_pages_dropped(number));
            }
        }
    }

    /// Performs an action on a thread that holds no lock and may block.
    pub(super) fn defer(&self, action: Action) {
        let Some(this) = self.this.upgrade() else { return };
        self.pool.run(move || match (action, this.kernel.get()) {
            (Action::Run(task), Some(kernel)) => {
                block_on(this.coherence.run(kernel, task, |action| this.perform(action)));
            }
            // Before the mount is attached, the kernel has cached nothing.
            (Action::Run(_), None) => {}
            (action, _) => this.perform(action),
        });
    }
}
