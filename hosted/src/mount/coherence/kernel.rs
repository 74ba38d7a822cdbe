//! The kernel's side of a mount, as the coherence code uses it.
//!
//! [`linux`] implements it for a real mount, and the simulator for its model. [`waits`] has the
//! waits that all parts share.

use crate::fuse::{CachedAttributes, Notified, Values};
use outrider_core::format::Ino;
use outrider_hal::Instant;
use std::io;
use std::ops::Range;
use std::time::Duration;

pub(super) mod linux;
pub(super) mod waits;

/// Notifications, calls on the mount's own files, evidence about threads, and time.
///
/// The `async` methods can block. Linux implements them as blocking calls, and the simulator
/// suspends them.
#[expect(async_fn_in_trait, reason = "each future stays on the thread that made it")]
pub trait Kernel {
    /// The clock by which the kernel's TTLs expire.
    fn now(&self) -> Instant;

    /// Pauses the calling task.
    async fn sleep(&self, duration: Duration);

    /// The number of calls of [`wake`](Self::wake) so far.
    fn wakeups(&self) -> u64;

    /// Ends the wait of all tasks in [`await_wakeup`](Self::await_wakeup).
    fn wake(&self);

    /// Pauses the calling task until there are more wakeups than it has `seen`, or for this time.
    async fn await_wakeup(&self, seen: u64, most: Duration);

    /// Waits until the mount has received the requests that the kernel has queued so far.
    async fn drain_requests(&self);

    /// Whether an entry can be expired without unmounting what is mounted on it (Linux 6.2).
    fn can_expire_entries(&self) -> bool;

    /// Expires a directory entry. Waits for the directory's inode lock.
    async fn expire_entry(&self, dir: Ino, name: &[u8]) -> io::Result<Notified>;

    /// Drops a directory entry, so that no thread can renew it, and unmounts what is mounted on or
    /// below it. Waits for the directory's inode lock.
    async fn drop_entry(&self, dir: Ino, name: &[u8]) -> io::Result<Notified>;

    /// Invalidates an inode's attributes and ACLs. The kernel then discards the replies to GETATTR,
    /// LOOKUP and ACL requests that it has already sent for the inode.
    fn invalidate_attributes(&self, ino: Ino) -> io::Result<Notified>;

    /// Invalidates an inode's attributes and ACLs, and drops the pages of a byte range. Waits for
    /// locked pages, and writes back dirty ones.
    async fn invalidate_pages(&self, ino: Ino, bytes: Range<u64>) -> io::Result<Notified>;

    /// Has the kernel write a file's dirty pages back in large requests, if it can. An invalidation
    /// would send each page by itself.
    async fn write_back(&self, ino: Ino);

    /// Whether a page can be dropped while a copy of it is still being written back (before Linux
    /// 6.16).
    fn writes_back_copies(&self) -> bool;

    /// Whether the mount has the privileges for the next four calls. Even so they fail if no mount
    /// point leads to it.
    fn may_call_own_files(&self) -> bool;

    /// The attributes that the kernel has for a file. That sends no request for the file.
    async fn cached_attributes(&self, ino: Ino) -> Option<CachedAttributes>;

    /// Makes the kernel send a GETATTR for a file and apply the reply, `unless` it has these
    /// values. Returns the attributes that it has afterwards. Can wait for the file's pages.
    async fn refresh_attributes(
        &self,
        ino: Ino,
        unless: Option<Values>,
    ) -> Option<CachedAttributes>;

    /// Seeks to the end of a file. That takes its inode lock, and sends a GETATTR under that lock
    /// if its attributes are invalid.
    async fn seek_end(&self, ino: Ino);

    /// Opens and closes a file, which takes its inode lock and waits for all its write-backs.
    /// Returns the result of the close, if the file could be opened.
    async fn await_write_backs(&self, ino: Ino) -> Option<io::Result<()>>;

    /// Whether a thread is known to have exited.
    fn has_exited(&self, thread: u32) -> bool;

    /// Observes a thread, and returns only what can be proven about it.
    async fn observe(&self, thread: u32) -> Observed;

    /// Whether a thread that awaits a reply is known to be in a call that looks up no name.
    async fn is_in_call_without_path(&self, thread: u32) -> bool;

    /// The other threads of the host that run, or wait for a processor.
    async fn runnable_threads(&self) -> Vec<u32>;

    /// The processor time that a thread has used, if it is runnable.
    async fn run_time(&self, thread: u32) -> Option<Duration>;

    /// Whether a thread's process has a descriptor of a file, or is that of one of its `openers`.
    async fn may_read(&self, thread: u32, ino: Ino, openers: &[u32]) -> bool;
}

/// The observed activity of a thread.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Observed {
    /// It has exited, or is in no call that can receive entries or attributes.
    LeftCall,
    /// It sleeps interruptibly, and has run since any earlier wake-up.
    Asleep,
    /// It sleeps otherwise, such as for a locked page, and has run since any earlier wake-up.
    Blocked,
    /// Nothing is proven.
    Unknown,
}
