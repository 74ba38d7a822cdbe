//! Execution of the [coherence](crate::mount::coherence) module's actions on real threads.

use super::{Core, CoreHandle, FrontEnd, Waiting};
use crate::mount::coherence::{Action, block_on};

impl<H: CoreHandle> FrontEnd<H> {
    /// Performs an action. May enter the core, but does not block.
    pub(super) fn perform(&self, action: Action) {
        match action {
            Action::Submit(id, request) => match self.refusal(&request) {
                Some(error) => self.finish(id, Err(error), None),
                None => self.deliver(&mut self.feed(Some(Waiting { id, request }))),
            },
            Action::Run(_) => self.defer(action),
            Action::RepliesApplied(recall) => self.enter(|core, now| core.heard(now, &recall)),
            Action::Invalidated(recall) => self.enter(|core, now| core.forgotten(now, &recall)),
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
