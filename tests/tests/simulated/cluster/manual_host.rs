//! A mount's record of the kernel's caches, without a client.

use outrider_core::format::Ino;
use outrider_hal::Instant;
use outrider_hosted::fuse::{CachedAttributes, Notified, Values};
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

    fn wakeups(&self) -> u64 {
        0
    }

    fn wake(&self) {}

    async fn await_wakeup(&self, _: u64, most: Duration) {
        self.sleep(most).await;
    }

    async fn drop_entry(&self, _: Ino, _: &[u8]) -> io::Result<Notified> {
        Ok(Notified::Invalidated)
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

    fn may_call_own_files(&self) -> bool {
        false
    }

    async fn cached_attributes(&self, _: Ino) -> Option<CachedAttributes> {
        None
    }

    async fn refresh_attributes(&self, _: Ino, _: Option<Values>) -> Option<CachedAttributes> {
        None
    }

    async fn seek_end(&self, _: Ino) {}

    async fn await_write_backs(&self, _: Ino) -> Option<io::Result<()>> {
        unreachable!("this kernel writes back no copies")
    }

    fn writes_back_copies(&self) -> bool {
        false
    }

    async fn drain_requests(&self) {}

    async fn observe(&self, _: u32) -> Observed {
        Observed::LeftCall
    }

    fn has_exited(&self, _: u32) -> bool {
        false
    }

    async fn is_in_call_without_path(&self, _: u32) -> bool {
        false
    }

    async fn runnable_threads(&self) -> Vec<u32> {
        Vec::new()
    }

    async fn run_time(&self, _: u32) -> Option<Duration> {
        None
    }

    async fn may_read(&self, _: u32, _: Ino, _: &[u32]) -> bool {
        false
    }
}
