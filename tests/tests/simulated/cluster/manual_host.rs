//! A mount's record of the kernel's caches, without a client.

use outrider_core::format::Ino;
use outrider_hal::Instant;
use outrider_hosted::fuse::Notified;
use outrider_hosted::mount::coherence::{Coherence, Kernel, Observed, PageSize};
use std::cell::Cell;
use std::io;
use std::ops::Range;
use std::time::Duration;

/// A mount whose tasks run only when the test says so, and whose kernel never blocks.
pub(crate) struct Host {
    pub(crate) coherence: Coherence,
    now: Cell<Instant>,
}

impl Default for Host {
    /// A host with the largest pages.
    fn default() -> Host {
        Host { coherence: Coherence::new(PageSize::new(64 << 10)), now: Cell::default() }
    }
}

impl Kernel for Host {
    fn now(&self) -> Instant {
        self.now.get()
    }

    async fn sleep(&self, duration: Duration) {
        self.now.set(self.now().plus(duration));
    }

    fn can_expire_entries(&self) -> bool {
        true
    }

    async fn expire_entry(&self, _: Ino, _: &[u8]) -> io::Result<Notified> {
        Ok(Notified::Invalidated)
    }

    fn invalidate_attributes(&self, _: Ino) -> io::Result<Notified> {
        Ok(Notified::Invalidated)
    }

    async fn invalidate_pages(&self, _: Ino, _: Range<u64>) -> io::Result<Notified> {
        Ok(Notified::Invalidated)
    }

    async fn write_back(&self, _: Ino) {}

    fn may_stat_own_files(&self) -> bool {
        false
    }

    async fn cached_size(&self, _: Ino) -> Option<u64> {
        None
    }

    fn ask_for_attributes(&self, _: Ino) {}

    fn writes_back_copies(&self) -> bool {
        false
    }

    async fn drain_requests(&self) {}

    async fn observe(&self, _: u32) -> Observed {
        Observed::LeftCall
    }

    async fn completed_reads(&self, _: u32) -> Option<u64> {
        None
    }
}
