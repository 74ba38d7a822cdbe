//! The kernel's services to the coherence code: notifications, and evidence about threads.
//!
//! Every notification fails once the connection is aborted.

use super::calls::Process;
use super::sema::RwMode;
use super::{Kernel, Pid};
use crate::model::kernel::threads::until;
use outrider_core::client::op::{Handle, NameBuf};
use outrider_core::format::Ino;
use outrider_hal::Instant;
use outrider_hosted::fuse::{CachedAttributes, Details, Notified, OwnCall, Values};
use outrider_hosted::mount::coherence::{self, Observed};
use std::io;
use std::ops::Range;
use std::time::Duration;

/// The id of the mount's threads that notify.
const MOUNT_THREAD: Pid = Pid(u32::MAX);
/// Those that make calls on its own files have ids above this.
const OWN_THREADS: u32 = 1 << 30;

impl Kernel {
    fn notified(&self, is_cached: impl FnOnce() -> bool) -> io::Result<Notified> {
        if self.0.borrow().aborted {
            return Err(io::ErrorKind::NotConnected.into());
        }
        Ok(if is_cached() { Notified::Invalidated } else { Notified::Unknown })
    }

    /// A new thread of the mount.
    fn own_thread(&self) -> Process {
        let counts = std::rc::Rc::clone(&self.0.borrow().counts);
        counts.borrow_mut().own_calls += 1;
        let pid = Pid(OWN_THREADS + counts.borrow().own_calls as u32);
        Process::new(self, pid)
    }

    fn read_back(&self, ino: Ino) -> Option<CachedAttributes> {
        let state = self.0.borrow();
        let cached = &state.inodes.get(&ino).filter(|_| !state.aborted)?.cached;
        let attr = cached.attr?;
        let values = Values { size: cached.size, ..Values::from(&attr) };
        Some(CachedAttributes { values, ctime: attr.ctime })
    }
}

impl coherence::Kernel for Kernel {
    fn now(&self) -> Instant {
        Kernel::now(self)
    }

    async fn sleep(&self, duration: Duration) {
        Kernel::sleep(self, duration).await;
    }

    fn wakeups(&self) -> u64 {
        self.0.borrow().wakeups
    }

    fn wake(&self) {
        self.0.borrow_mut().wakeups += 1;
        self.progress().note();
    }

    async fn await_wakeup(&self, seen: u64, most: Duration) {
        let end = Kernel::now(self).plus(most);
        until(|| (self.wakeups() != seen || Kernel::now(self) >= end).then_some(())).await;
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

    async fn drop_entry(&self, dir: Ino, name: &[u8]) -> io::Result<Notified> {
        let _held = self.lock(Some(dir), RwMode::Exclusive).await;
        let name = NameBuf::parse(name).expect("it was looked up");
        self.notified(|| {
            let mut state = self.0.borrow_mut();
            state.drop_name(dir, &name);
            state.cache.unhash(&(dir, name))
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

    fn may_call_own_files(&self) -> bool {
        self.0.borrow().behaviour.reaches_own_files
    }

    async fn cached_attributes(&self, ino: Ino) -> Option<CachedAttributes> {
        let cached = self.read_back(ino);
        self.preempt(MOUNT_THREAD).await;
        cached
    }

    async fn refresh_attributes(
        &self,
        ino: Ino,
        unless: Option<Values>,
    ) -> Option<CachedAttributes> {
        let cached = self.cached_attributes(ino).await?;
        if Some(cached.values) == unless {
            return Some(cached);
        }

        let thread = self.own_thread();
        let details = Details { own_call: Some(OwnCall::Refresh), ..Details::default() };
        // The mount fails that request if the kernel may not have new attributes yet.
        let _ = thread.refresh(&self.pin(ino), details).await;
        thread.exit();
        self.cached_attributes(ino).await
    }

    async fn seek_end(&self, ino: Ino) {
        let thread = self.own_thread();
        let file = Some(Handle(u64::MAX));
        let own_call = Some(OwnCall::Seek);
        let details = Details { file, own_call, ..Details::default() };
        // The mount fails that request when it no longer needs the inode lock.
        let _ = thread.seek_end(&self.pin(ino), details).await;
        thread.exit();
    }

    async fn await_write_backs(&self, _: Ino) -> Option<io::Result<()>> {
        unreachable!("this kernel writes back no copies")
    }

    fn writes_back_copies(&self) -> bool {
        false
    }

    async fn drain_requests(&self) {
        let last = self.0.borrow().ids;
        until(|| self.0.borrow().queue.front().is_none_or(|id| *id > last).then_some(())).await;
    }

    fn has_exited(&self, thread: u32) -> bool {
        !self.has_process(Pid(thread))
    }

    async fn observe(&self, thread: u32) -> Observed {
        let state = self.0.borrow();
        match state.processes.get(&Pid(thread)) {
            None => Observed::LeftCall,
            Some(process) if process.is_idle && thread.is_multiple_of(2) => Observed::LeftCall,
            // As in a request to another mount.
            Some(process) if process.is_idle => Observed::Asleep,
            Some(_) if state.awaits_reply(Pid(thread)) => Observed::Asleep,
            Some(process) if process.is_blocked => Observed::Blocked,
            Some(_) => Observed::Unknown,
        }
    }

    async fn is_in_call_without_path(&self, thread: u32) -> bool {
        let mut state = self.0.borrow_mut();
        let Some(process) = state.processes.get_mut(&Pid(thread)) else { return false };
        process.awaits_name_drop = !process.is_listing;
        process.is_listing
    }

    async fn runnable_threads(&self) -> Vec<u32> {
        let state = self.0.borrow();
        state.counts.borrow_mut().grace_periods += 1;
        let runnable = state.processes.keys().filter(|pid| state.run_time(**pid).is_some());
        runnable.map(|pid| pid.0).collect()
    }

    async fn run_time(&self, thread: u32) -> Option<Duration> {
        self.0.borrow().run_time(Pid(thread))
    }

    async fn may_read(&self, thread: u32, ino: Ino, _: &[u32]) -> bool {
        let processes = &self.0.borrow().processes;
        processes.get(&Pid(thread)).is_some_and(|process| process.opened.contains(&ino))
    }
}
