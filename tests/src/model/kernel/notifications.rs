//! The kernel's services to the coherence code: notifications, and evidence about threads.
//!
//! Every notification fails once the connection is aborted.

use super::sema::RwMode;
use super::{Kernel, Pid, Stage};
use crate::model::kernel::threads::until;
use outrider_core::client::op::NameBuf;
use outrider_core::format::Ino;
use outrider_hal::Instant;
use outrider_hosted::fuse::Notified;
use outrider_hosted::mount::coherence::{self, Observed};
use std::io;
use std::ops::Range;
use std::time::Duration;

/// The id of the mount's own threads.
const MOUNT_THREAD: Pid = Pid(u32::MAX);

impl Kernel {
    fn notified(&self, is_cached: impl FnOnce() -> bool) -> io::Result<Notified> {
        if self.0.borrow().aborted {
            return Err(io::ErrorKind::NotConnected.into());
        }
        Ok(if is_cached() { Notified::Invalidated } else { Notified::Unknown })
    }
}

impl coherence::Kernel for Kernel {
    fn now(&self) -> Instant {
        Kernel::now(self)
    }

    async fn sleep(&self, duration: Duration) {
        Kernel::sleep(self, duration).await;
    }

    fn can_expire_entries(&self) -> bool {
        true
    }

    async fn expire_entry(&self, dir: Ino, name: &[u8]) -> io::Result<Notified> {
        if !self.0.borrow().inodes.contains_key(&dir) {
            return self.notified(|| false);
        }
        let _held = self.lock(Some(dir), RwMode::Exclusive).await;
        // A listing also has `.` and `..`, which are no entries.
        self.notified(|| {
            NameBuf::parse(name).is_ok_and(|it| self.0.borrow().cache.expire(&(dir, it)))
        })
    }

    fn invalidate_attributes(&self, ino: Ino) -> io::Result<Notified> {
        self.notified(|| self.0.borrow_mut().invalidate(ino))
    }

    async fn invalidate_pages(&self, ino: Ino, bytes: Range<u64>) -> io::Result<Notified> {
        if self.0.borrow().behaviour.reads_pages {
            self.preempt(MOUNT_THREAD).await;
        }
        let notified = self.invalidate_attributes(ino)?;
        self.0.borrow_mut().inodes.entry(ino).and_modify(|inode| inode.listing.drop_pages());
        self.drop_pages(MOUNT_THREAD, ino, bytes).await;
        Ok(notified)
    }

    /// As for a mount that cannot reach its own files.
    async fn write_back(&self, _: Ino) {}

    fn may_stat_own_files(&self) -> bool {
        self.0.borrow().behaviour.reaches_own_files
    }

    async fn cached_size(&self, ino: Ino) -> Option<u64> {
        let reaches_own_files = self.0.borrow().behaviour.reaches_own_files;
        let size = reaches_own_files.then(|| Kernel::cached_size(self, ino));
        self.preempt(MOUNT_THREAD).await;
        size
    }

    fn ask_for_attributes(&self, ino: Ino) {
        self.0.borrow_mut().own_stats.push(ino);
    }

    fn writes_back_copies(&self) -> bool {
        false
    }

    async fn drain_requests(&self) {
        let last = self.0.borrow().ids;
        until(|| self.0.borrow().queue.front().is_none_or(|id| *id > last).then_some(())).await;
    }

    async fn observe(&self, thread: u32) -> Observed {
        let state = self.0.borrow();
        let own = state.requests.values().filter(|request| request.pid == Some(Pid(thread)));
        let mut own = own.filter(|request| !request.is_readahead);
        match state.processes.get(&Pid(thread)) {
            None => Observed::LeftCall,
            Some(process) if process.is_idle && thread.is_multiple_of(2) => Observed::LeftCall,
            // As in a request to another mount.
            Some(process) if process.is_idle => Observed::Asleep,
            Some(_) if own.any(|it| matches!(it.stage, Stage::Queued | Stage::InFlight)) => {
                Observed::Asleep
            }
            Some(process) if process.is_blocked => Observed::Blocked,
            Some(_) => Observed::Unknown,
        }
    }

    async fn completed_reads(&self, thread: u32) -> Option<u64> {
        self.0.borrow().processes.get(&Pid(thread)).map(|process| process.completed_reads)
    }
}
