//! Requests about the mount as a whole: SYNCFS and DESTROY.
//!
//! The kernel holds the superblock's `s_umount` lock while it waits for either reply, and sync(2)
//! needs that lock for every mount. A handler must therefore reply within a bounded time.
//!
//! A write of the [sync page](super::sync_page) reaches the handler as a SYNCFS.

use super::reader_pause::Busy;
use super::sync_page::hides_syncfs;
use super::{Device, Replies};
use outrider_util::polling::Polling;
use rustix::io::Errno;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// An own call that lasts this long after a DESTROY has sent that.
const OWN_CALL_TIMEOUT: Duration = Duration::from_secs(1);
const OWN_CALL_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The receiver of these requests. It runs on a reader thread, so it must not block.
pub trait SuperblockHandler: Send + Sync + std::fmt::Debug {
    /// sync(2), syncfs(2) or a remount waits until all earlier changes are durable.
    fn handle_syncfs(&self, reply: PendingReply);

    /// The last reference to the mount is gone, and the thread that dropped it waits, usually in
    /// umount(2). No further request comes. The exit of this process also ends that wait.
    fn handle_destroy(&self, reply: PendingReply);
}

/// A request that has not been answered.
#[derive(Debug)]
#[must_use]
pub struct PendingReply {
    device: Arc<Device>,
    request: Asked,
}

#[derive(Debug)]
enum Asked {
    /// A request of the mount's own connection, by its id.
    Directly(u64),
    /// A write of the sync page, whose thread waits here.
    ByPage(Sender<Result<(), Errno>>),
}

impl Drop for PendingReply {
    fn drop(&mut self) {
        self.device.reader_pause.end();
    }
}

impl PendingReply {
    fn new(device: &Arc<Device>, request: Asked) -> PendingReply {
        device.reader_pause.begin();
        PendingReply { device: Arc::clone(device), request }
    }

    /// Whether a program is known to wait for it. The kernel also writes a sync page by itself.
    #[must_use]
    pub fn has_caller(&self) -> bool {
        matches!(self.request, Asked::Directly(_))
    }

    /// Replies with success or an errno. Does nothing if the connection has ended.
    pub fn send(self, result: Result<(), Errno>) {
        match &self.request {
            Asked::Directly(unique) => {
                let error = result.err().map_or(0, |errno| -errno.raw_os_error());
                let _ = self.device.write_reply(*unique, error, &[]);
            }
            Asked::ByPage(waiting) => _ = waiting.send(result),
        }
    }
}

/// The connection's state for these requests.
#[derive(Debug, Default)]
pub(super) struct Superblock {
    handler: OnceLock<Arc<dyn SuperblockHandler>>,
    /// A SYNCFS has arrived.
    pub(super) has_synced: AtomicBool,
    /// DESTROY has arrived.
    pub(super) is_destroyed: AtomicBool,
    /// The daemon's system calls in progress that may drop the last reference to its own mount.
    own_calls: AtomicUsize,
}

impl Superblock {
    /// Runs such a call. DESTROY is answered at once meanwhile: the daemon cannot wait for itself.
    pub(super) fn own_call<R>(&self, call: impl FnOnce() -> R) -> R {
        self.own_calls.fetch_add(1, SeqCst);
        let result = call();
        self.own_calls.fetch_sub(1, SeqCst);
        result
    }
}

impl Device {
    pub(super) fn on_syncfs(self: &Arc<Self>, unique: u64) {
        let reply = PendingReply::new(self, Asked::Directly(unique));
        if hides_syncfs() {
            return reply.send(Err(Errno::NOSYS));
        }

        self.superblock.has_synced.store(true, SeqCst);
        self.begin_sync(reply);
    }

    fn begin_sync(&self, reply: PendingReply) {
        match self.superblock.handler.get() {
            Some(handler) => handler.handle_syncfs(reply),
            None => reply.send(Err(Errno::NOSYS)),
        }
    }

    /// Syncs the mount for a write of its sync page, and waits for the result.
    pub(super) fn sync_for_page(self: &Arc<Self>) -> Result<(), Errno> {
        let (sender, result) = channel();
        self.begin_sync(PendingReply::new(self, Asked::ByPage(sender)));
        result.recv().unwrap_or(Err(Errno::IO))
    }

    /// Whether any request has no reply yet.
    pub(super) fn has_requests(&self) -> bool {
        !self.in_flight().is_empty()
    }

    /// Waits until no reload pauses the reading, and keeps one from beginning.
    pub(super) fn await_reading(&self) -> Busy<'_> {
        self.reader_pause.pass()
    }

    /// Makes the next sync cover a change, which is in flight and has not been executed.
    pub(super) fn on_change(&self) {
        if let Some(page) = &self.sync_page {
            page.ensure_dirty();
        }
    }

    pub(super) fn on_destroy(self: &Arc<Self>, unique: u64) {
        if let Some(page) = &self.sync_page {
            page.end();
        }

        let superblock = &self.superblock;
        let reply = PendingReply::new(self, Asked::Directly(unique));

        // The request does not name its sender. An own call that is not that ends by itself.
        let polling = Polling::start(OWN_CALL_TIMEOUT, OWN_CALL_POLL_INTERVAL);
        let has_own_call = || superblock.own_calls.load(SeqCst) > 0;
        while has_own_call() && polling.pause() {}

        match superblock.handler.get().filter(|_| !has_own_call()) {
            Some(handler) => {
                superblock.is_destroyed.store(true, SeqCst);
                handler.handle_destroy(reply);
            }
            None => {
                // The process must not exit while one of its threads waits for this reply.
                reply.send(Ok(()));
                superblock.is_destroyed.store(true, SeqCst);
            }
        }
    }
}

impl Replies {
    /// Drops something that may hold the last reference to the mount.
    pub fn drop_reference<T>(&self, holder: T) {
        self.0.superblock.own_call(|| drop(holder));
    }

    /// Sets the handler of SYNCFS and DESTROY. Only the first call counts.
    pub fn handle_superblock_with(&self, handler: Arc<dyn SuperblockHandler>) {
        let _ = self.0.superblock.handler.set(handler);
    }
}
