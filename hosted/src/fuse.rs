//! The FUSE protocol: decodes the kernel's messages into [`Request`]s for a [`Filesystem`], and
//! encodes its replies.
//!
//! ```text
//!   processes -> kernel -> /dev/fuse -> readers -> Filesystem::handle_request  (never blocks)
//!   processes <- kernel <- /dev/fuse <------------ Replies::reply              (any thread)
//!                kernel <- /dev/fuse <------------ Notifier                    (may block)
//! ```
//!
//! # Invariants
//!
//! * The [`Filesystem`] receives requests one at a time, in the kernel's order.
//! * A reader thread blocks only for the next request, unless it has [handed
//!   off](Replies::hand_off) the reader token. The [`Filesystem`] parks a request that it cannot
//!   complete at once, and replies later by [`RequestId`], from any thread. A blocked reader could
//!   be waiting for a request that only it would read (`docs/internals/mount/fuse.md`: threads).
//! * A notification can block in the kernel on requests in flight, so a reader never sends one. The
//!   caller provides the threads for notifications.
//! * Interrupts reach the [`Filesystem`]. The kernel keeps even a killed process waiting for its
//!   reply, and a request may be waiting for another host. An interrupt that overtakes its request
//!   is answered with EAGAIN, and the kernel repeats it.
//! * The kernel caches entries and attributes for the [TTL of the reply](Replies::reply_with_ttl),
//!   and rounds the shortest TTL up to at most two clock ticks. A mount keeps the covering locks
//!   until the TTL has expired or it has invalidated the cache. The same holds for pages. Writes
//!   bypass the page cache, and there is no write-back cache. Two mounts are therefore as coherent
//!   as two processes on one host, except for the [cached size](#cached-file-size).
//!
//! # Why not a library
//!
//! `fuser` (0.18), the best maintained crate, lacks what a cluster file system needs, and does not
//! expose enough to add it:
//!
//! * It answers interrupts with ENOSYS, which disables them permanently. A process that waits for
//!   another host could not be killed.
//! * It drops the SETATTR and OPEN flags that indicate when to clear set-user-ID. Without them, a
//!   mount that checks permissions itself clears the bit too often or too rarely.
//! * It does not report whether a notification found its target.
//! * It has neither the expire-only notification nor the epoch notification.
//! * Write data is unaligned in its buffer, and would have to be copied for direct I/O.
//!
//! The other crates reply on the reading thread, or depend on an executor.
//!
//! # Negotiated features
//!
//! | feature | purpose |
//! |---|---|
//! | ATOMIC_O_TRUNC | an open with O_TRUNC is one request, not two with a gap between them |
//! | DONT_MASK | the mount applies the umask, because a default ACL overrides it |
//! | HANDLE_KILLPRIV_V2 | the kernel flags requests that must clear set-user-ID, instead of clearing it based on stale attributes |
//! | PARALLEL_DIROPS | lookups in one directory run concurrently |
//! | MAX_PAGES, BIG_WRITES | requests of 1 MiB |
//! | DO_READDIRPLUS, not AUTO | the mount decides which entries of a listing carry attributes |
//! | CACHE_SYMLINKS | a symlink is read once: its target never changes, and inode numbers are never reused |
//! | EXPORT_SUPPORT | NFS file handles are valid on every host, and after mounting again |
//! | HAS_EXPIRE_ONLY | an entry can be expired without unmounting what is mounted on it |
//! | HAS_RESEND | after a crash, the kernel can send the unanswered requests again |
//! | ABORT_ERROR | distinguishes an aborted connection from an unmount |
//! | DIRECT_IO_ALLOW_MMAP | shared mappings of files that are opened for direct I/O |
//! | `default_permissions` | the kernel checks permissions before it sends a LOOKUP; a failed LOOKUP would unmount what is mounted on the name |
//! | POSIX_ACL, if the volume has ACLs | the kernel checks ACLs too. It caches them without a TTL |
//! | POSIX_LOCKS, FLOCK_LOCKS, unless disabled | file locks are cluster-wide |
//! | ALLOW_IDMAP, if requested | id-mapped mounts. The kernel then sends the caller's ids only in requests that create an inode |
//! | AUTO_INVAL_DATA, if reads use the page cache | each read(2) needs unexpired attributes, so cached reads fail once the mount has died and the TTL has passed |
//! | ASYNC_DIO | one thread's native AIO or io_uring requests are in flight together, as virtual disks need. The mount keeps the parts of an append in order |
//! | not WRITEBACK_CACHE | with it, the kernel would trust its cached size and times |
//!
//! # Cached file size
//!
//! The kernel's `i_size` can be stale: it comes from the last reply with the file's attributes.
//!
//! | the kernel uses it when a program | consequence |
//! |---|---|
//! | appends | the mount chooses the offset. The kernel still computes the file position, so `lseek(fd, 0, SEEK_CUR)` can return too small a value while another host appends too |
//! | writes with RWF_APPEND to a file opened without O_APPEND | the kernel chooses the offset, and drops the flag. The mount reads it from the call; see `mount::dispatch::placement` |
//! | has an asynchronous write fail | the kernel truncates the file to that size. The mount refuses; see `mount::dispatch::failed_writes` |
//! | copies by sendfile, splice or copy_file_range, touches a mapping, or makes an asynchronous direct read (native AIO, io_uring) | the call can end early, until `stat` or `open` refreshes the size: `docs/internals/mount/file-size.md` |

use outrider_core::client::op::{Caller, Request, RequestId};
use outrider_core::file_locks::FileLock;
use outrider_core::file_locks::client::LockCommand;
use outrider_core::format::Ino;
use outrider_core::format::item::Time;
use outrider_core::format::wire::message::TrimRequest;

mod abandoned;
mod atime;
mod caller;
mod calls;
mod chattr;
mod closed;
mod copy;
mod credentials;
mod decode;
mod device;
mod encode;
mod mount_table_flag;
mod mounting;
mod nfs_server;
mod notify;
mod reader_token;
mod spinning;
mod stranded;
mod trim;
mod wire;

use crate::platform::buffer;
pub use abandoned::{Connection, SpareConnection};
pub use buffer::Buffer;
pub use caller::{has_fatal_signal, is_dying, is_truncating};
pub use calls::token;
pub use copy::{CopyRange, FilePosition};
pub use credentials::verdict;
pub use decode::Caching;
pub(crate) use decode::errno;
pub use device::{
    CachedAttributes, Delivery, Details, FORWARDS_SYNC, Mount, OwnCall, PendingReply, Replies,
    SuperblockHandler, Values, keep_sync_page, wall_clock,
};
pub use encode::Numbering;
pub use mounting::{
    Fuseblk, Options, abort_connection, mount_point, remove_dead_mount, remove_loop_device,
};
pub use notify::{Notified, Notifier};
pub use reader_token::holds_reader_token;
pub use stranded::abort_if_stranded;

/// The receiver of decoded requests. No method may block.
pub trait Filesystem: Send + Sync + 'static {
    /// Handles a request. The reply goes through [`Replies`], during this call or later.
    /// [`Op::Forget`](outrider_core::client::op::Op::Forget) gets no reply.
    ///
    /// [`Request::buffer`] is the operation's buffer. For
    /// [`Op::Write`](outrider_core::client::op::Op::Write) it holds the data, page-aligned.
    fn handle_request(&self, id: RequestId, request: Request<Buffer>);

    /// Reports that no request is queued. The calling reader may sleep next.
    fn handle_idle(&self) {}

    /// Handles a file lock request of process `pid`, which needs a reply like any other. Called
    /// only with [`Options::file_locks`].
    fn handle_lock(&self, id: RequestId, pid: u32, want: LockCommand, lock: &FileLock);

    /// Handles `FITRIM`. The reply is [`Offset`](outrider_core::client::op::Reply::Offset), with
    /// the bytes trimmed. The kernel has not checked the caller.
    fn handle_trim(&self, id: RequestId, caller: &Caller, range: TrimRequest);

    /// Handles copy_file_range(2). The reply is [`Count`](outrider_core::client::op::Reply::Count).
    /// Returns `false` to leave the copy to the kernel.
    fn handle_copy(&self, _id: RequestId, _caller: Caller, _range: CopyRange) -> bool {
        false
    }

    /// Reports that the next request reads this inode. Called only with [`Options::relatime`].
    /// Needs no reply.
    fn handle_access(&self, _ino: Ino, _now: Time) {}

    /// Reports that a process has closed a descriptor of a file, which releases its fcntl(2) locks.
    /// Called only with [`Options::file_locks`]. Needs no reply.
    fn handle_close(&self, ino: Ino, owner: u64);

    /// Reports that the thread waiting for a request has received a signal. If the signal is
    /// [fatal](is_dying), the request needs a prompt reply; see
    /// [`Resume::Interrupted`](outrider_core::client::op::Resume::Interrupted).
    ///
    /// Returns `false` if the request has not arrived or is already complete. The kernel then
    /// repeats the interrupt if it is still waiting.
    fn handle_interrupt(&self, id: RequestId) -> bool;
}
