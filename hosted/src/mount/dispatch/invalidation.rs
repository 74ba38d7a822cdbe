//! Execution of the [coherence](crate::mount::coherence) module's actions on real threads.

use super::admission::Waiting;
use super::{Core, CoreHandle, FrontEnd};
use crate::mount::coherence::{Action, block_on};
use crate::mount::io::workers::Leave;
use outrider_core::lock::client::kernel_cache::Recall;

impl<H: CoreHandle> FrontEnd<H> {
    /// Starts the invalidations that the core requests. Does not block.
    pub fn recall(&self, recalls: impl IntoIterator<Item = Recall>) {
        for recall in recalls {
            self.coherence.recall(recall).into_iter().for_each(|action| self.defer(action));
        }
    }

    /// Sets the I/O deadline to the end of the core's lease. If that has passed, also invalidates
    /// the kernel's caches.
    pub fn allow_transfers(&self, deadline: Leave) {
        if self.workers.allow(deadline) && !deadline.holds() {
            let actions = self.coherence.lose_lease(deadline == Leave::Ended);
            actions.into_iter().for_each(|action| self.defer(action));
        }
    }

    /// Performs an action. May enter the core, but does not block.
    pub(super) fn perform(&self, action: Action) {
        match action {
            Action::Submit(id, request) => match self.rejection(&request) {
                Some(error) => self.fail(id, error, None),
                None => self.deliver(&mut self.admit(Some(Waiting { id, request }))),
            },
            Action::Run(_) => self.defer(action),
            Action::RepliesApplied(recall) => self.drive_core(|core, now| core.heard(now, &recall)),
            Action::Invalidated(recall) => {
                self.drive_core(|core, now| core.forgotten(now, &recall));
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
