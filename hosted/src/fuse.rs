//! A mount point: what processes ask of it becomes [`Request`]s, and what a [`Filesystem`] answers
//! goes back to them, through Linux's FUSE.
//!
//! ```text
//!   processes -> kernel -> /dev/fuse -> readers -> Filesystem::handle_request   (never waits)
//!   processes <- kernel <- /dev/fuse <------------ Replies::reply              (any thread)
//!                kernel <- /dev/fuse <------------ Notifier                    (may wait)
//! ```
//!
//! # Invariants
//!
//! * The [`Filesystem`] gets requests one at a time, in the kernel's order.
//! * A reader waits for nothing but the next request, unless it has
//!   [stepped aside](Replies::step_aside). What can't be answered at once is parked by the
//!   [`Filesystem`] and answered later by its [`RequestId`], from any thread. A reader that waited
//!   could be waiting for a request that only it would read (`docs/internals/fuse.md`: threads).
//! * Notifications wait inside the kernel for requests under way, so a reader must never send one:
//!   their threads are the caller's.
//! * A signal reaches the request: the kernel keeps its process waiting until the answer, even when
//!   it is being killed, so a mount whose requests may wait for another host must be told. An
//!   interrupt that overtakes its request is sent back to the kernel, which repeats it.
//! * The kernel goes by names and attributes for as long as an answer [says](Replies::reply_for);
//!   the shortest time it takes for up to two ticks of its clock. A mount keeps the
//!   locks they were read under until that is over, or until it has made the kernel forget. So it
//!   does for pages. Writes go past these, and there is no write-back cache. Two mounts then see
//!   each other's files like two processes on one host, but for what is said below of sizes.
//!
//! # Why not a library
//!
//! The protocol is spoken here because the crate `fuser` (0.18), the best kept there is, can't do
//! what a cluster file system needs, and hides what would be needed to add it: it answers
//! interrupts with ENOSYS, which switches them off for good, so that a process that waits for
//! another host can't be killed; it drops the flags that say when set-user-ID is to be cleared (of
//! SETATTR and OPEN), without which a mount that checks permissions itself gets that wrong in one
//! way or the other; a notification that found nothing looks like one that did; and there is no
//! notification that only expires, nor that of the epoch. Data of writes lies unaligned in its
//! buffer, where it would have to be copied before a direct transfer. The others answer in the
//! thread that reads, or belong to an executor.
//!
//! # What is negotiated
//!
//! | with the kernel | why |
//! |---|---|
//! | ATOMIC_O_TRUNC | opening with truncation is one request, not two with a gap between |
//! | DONT_MASK | the mount applies the umask, which a default ACL would replace |
//! | HANDLE_KILLPRIV_V2 | the kernel says when to clear set-user-ID, and doesn't itself, by old attributes |
//! | PARALLEL_DIROPS | lookups in one directory don't wait for each other |
//! | MAX_PAGES, BIG_WRITES | requests of 1 MiB |
//! | DO_READDIRPLUS, AUTO | attributes with entries, when the kernel expects to want them |
//! | CACHE_SYMLINKS | where a symbolic link leads is asked once: it never changes, and its inode's number is never another's |
//! | EXPORT_SUPPORT | a file handle, as NFS servers keep them, leads to its file on every host, and after the mount has come back |
//! | HAS_EXPIRE_ONLY | names can be taken back without unmounting what is mounted on them |
//! | ABORT_ERROR | a connection that was aborted is told from one that was unmounted |
//! | DIRECT_IO_ALLOW_MMAP | shared mappings of files that are opened for direct I/O |
//! | `default_permissions` | the kernel checks who may do what, before it asks for a name: an error to that question has it unmount what is mounted there |
//! | POSIX_ACL, if the volume has access control lists | the kernel checks who may do what by them, too. It caches them without a TTL |
//! | POSIX_LOCKS, FLOCK_LOCKS, unless told otherwise | what a program locks is locked on all hosts |
//! | ALLOW_IDMAP, if asked for | others can mount it again with other owners. The kernel then says who asks only when something is made |
//! | AUTO_INVAL_DATA, if files are read through pages | each read(2) needs attributes that hold, so it ends with them when the mount has died |
//! | ASYNC_DIO | what one thread submits by native AIO or io_uring is under way together, as a virtual machine's disk needs it. The mount keeps the parts of an append in order |
//! | not WRITEBACK_CACHE | it trusts the size and times it has |
//!
//! # Sizes
//!
//! The kernel's idea of a file's end may be old: it is what the last answer said that had
//! attributes of the file.
//!
//! | the kernel goes by it when a program | so |
//! |---|---|
//! | appends | the mount places what is appended. The file position after that is still the kernel's: who asks for it (`lseek(fd, 0, SEEK_CUR)`) while another host appends too may be told a smaller number |
//! | writes with RWF_APPEND to a file that isn't open for appending | the kernel places it, and what another host has appended meanwhile is written over: open the file with O_APPEND |
//! | writes asynchronously, and fails | it cuts the file back to that size. The mount refuses to, see `mount::failed_writes` |
//! | copies by sendfile, splice or copy_file_range, or touches a mapping; or reads asynchronously (native AIO, io_uring) past the pages | the call can end early, until `stat` or `open` refreshes the size: `docs/internals/sizes.md` |
//!
//! What this module deliberately doesn't know: what a request does.

use outrider_core::client::op::{Request, RequestId};
use outrider_core::file_locks::FileLock;
use outrider_core::file_locks::client::Want;
use outrider_core::format::Ino;
use outrider_core::format::item::Time;

mod abandoned;
mod atime;
mod buffer;
mod caller;
mod chattr;
mod credentials;
mod decode;
mod device;
mod encode;
mod mounting;
mod notify;
mod reader_token;
mod spinning;
mod wire;

pub use abandoned::{Connection, Spare};
pub use buffer::Buffer;
pub use caller::{has_fatal_signal, is_dying, is_truncating};
pub use credentials::verdict;
pub use decode::Caching;
pub use device::{Delivery, Mount, PendingReply, Replies, SuperblockHandler};
pub use mounting::{Fuseblk, Options, clear_away, mount_point};
pub use notify::{Notified, Notifier};

/// Who executes requests.
pub trait Filesystem: Send + Sync + 'static {
    /// Takes a request, without waiting; it is answered through [`Replies`], also from within.
    /// Nothing is ever answered to [`Op::Forget`](outrider_core::client::op::Op::Forget).
    ///
    /// [`Request::lent`] is the memory the operation wants. For
    /// [`Op::Write`](outrider_core::client::op::Op::Write) it holds the data, from its aligned
    /// start.
    fn handle_request(&self, id: RequestId, request: Request<Buffer>);

    /// Takes what this process asks about a lock of a file, without waiting; it is answered as a
    /// request is. Comes only with [`Options::file_locks`].
    fn handle_lock(&self, id: RequestId, pid: u32, want: Want, lock: &FileLock);

    /// The next request reads this inode. Comes only with [`Options::relatime`], and is not
    /// answered.
    fn handle_access(&self, _ino: Ino, _now: Time) {}

    /// A process has closed a descriptor of a file, so that its locks by fcntl(2) end. Comes only
    /// with [`Options::file_locks`], and is not answered.
    fn handle_close(&self, ino: Ino, owner: u64);

    /// The thread that waits for the request has got a signal. If it is [fatal](is_dying), an
    /// answer is still to be given, soon; see
    /// [`Resume::Interrupted`](outrider_core::client::op::Resume::Interrupted). `false` for a
    /// request that it doesn't know (yet, or any more): the kernel then repeats the interrupt if it
    /// still waits.
    fn handle_interrupt(&self, id: RequestId) -> bool;
}
