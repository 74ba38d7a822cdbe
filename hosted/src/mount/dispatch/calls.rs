//! The kernel's caches around the calls of an archive agent.
//!
//! # Invariants
//!
//! * The kernel does not know what an ioctl changes. Its attributes and pages of those files are
//!   therefore invalidated before the reply, even if the call has failed.
//! * Pages that were dirty when a call began are written back before it runs.
//! * A call whose files have no cached pages needs no thread.

use super::pending::Changed;
use super::{CoreHandle, Dispatcher};
use crate::mount::coherence::{Kernel, block_on};

impl<H: CoreHandle> Dispatcher<H> {
    /// Invalidates what the kernel caches of these files, and then calls `then`. Does not block.
    pub(super) fn after_invalidating(
        &self,
        changed: Changed,
        then: impl FnOnce(&Self) + Send + 'static,
    ) {
        let Some((this, kernel)) = self.this.upgrade().zip(self.kernel.get()) else {
            return then(self);
        };
        let files = changed.files.into_iter().flatten();
        for ino in files.clone() {
            // An error means that the connection has ended.
            let _ = kernel.invalidate_attributes(ino);
        }
        if !changed.has_contents || !files.clone().any(|ino| self.coherence.has_pages(ino)) {
            return then(self);
        }
        self.pool.run(move || {
            if let Some(kernel) = this.kernel.get() {
                files.for_each(|ino| block_on(this.coherence.drop_pages(kernel, ino)));
            }
            then(&this);
        });
    }
}
