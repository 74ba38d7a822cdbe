//! The kernel's caches around the calls of an archive agent.
//!
//! # Invariants
//!
//! * The kernel does not know what an ioctl changes. Its attributes and pages of those files are
//!   therefore invalidated before the reply, even if the call has failed.
//! * Pages that were dirty when a call began are written back before it runs.
//! * A call whose files have no cached pages needs no thread.
//! * A call never waits for a page whose read waits for offline data: its caller may be the agent.

use super::pending::Changed;
use super::{ClientHandle, Dispatcher};
use crate::mount::coherence::block_on;
use outrider_core::format::Ino;
use std::sync::{Arc, mpsc};
use std::time::Duration;

/// How long the first attempt to drop pages gets. Each further one gets twice as long.
const FIRST_ATTEMPT: Duration = Duration::from_millis(20);

impl<H: ClientHandle> Dispatcher<H> {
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
            self.coherence.invalidate_attributes(kernel, ino);
        }
        if !changed.has_contents || !files.clone().any(|ino| self.coherence.has_pages(ino)) {
            return then(self);
        }
        self.pool.run(move || {
            files.for_each(|ino| this.drop_pages(ino));
            then(&this);
        });
    }

    /// Drops a file's pages. An attempt skips only the page reads that wait when it begins, and a
    /// later one can block it until a stage. So attempts are added, and the first to finish counts.
    fn drop_pages(self: &Arc<Self>, ino: Ino) {
        let ((finish, finished), mut timeout) = (mpsc::channel(), FIRST_ATTEMPT);
        loop {
            let (this, finish) = (Arc::clone(self), finish.clone());
            self.pool.run(move || {
                if let Some(kernel) = this.kernel.get() {
                    block_on(this.coherence.drop_pages(kernel, ino));
                }
                // An error means that another attempt was first.
                let _ = finish.send(());
            });
            if finished.recv_timeout(timeout).is_ok() {
                return;
            }
            timeout = timeout.saturating_mul(2);
        }
    }
}
