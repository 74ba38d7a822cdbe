//! The mount: connects the kernel's FUSE requests to a client, and moves file data between request
//! buffers and the device.
//!
//! ```text
//!   kernel -> readers -> Dispatcher -> [ file queue ] -> [ slot queue ] - submit -> client
//!                                                                                     |
//!   kernel <-- reply <-- Dispatcher <--------------- Done ----------------------------+
//!                           |   <--------------- Ask --------> /proc -----------------+
//!                           +-- I/O workers <--- Transfer ----------------------------+
//!                                 pread, pwrite, then Transferred
//! ```
//!
//! `dispatch` lists the stages of a request in order. [`coherence`] keeps the kernel's caches
//! coherent with the cluster locks. [`continuity`] has what outlives a client: it translates file
//! handles, and carries them over an eviction, a reload or a crash. [`exports`] serves files to
//! virtual machines, whose requests take the same way without the kernel.
//!
//! # Invariants
//!
//! * Some thread always reads requests. A request that conflicts with cached pages, or finds no
//!   free slot in the client for its user, waits in a queue and occupies no thread.
//! * A reader blocks on the device only after it has handed off the reader token, and only for its
//!   own request's read. That saves two context switches.
//! * The kernel bounds the queues: each request has a waiting process, or is one of the negotiated
//!   number of background requests.
//! * Allocating a buffer for the client never blocks. The client never sees write data, which stays
//!   in the request's buffer.
//! * Data is transferred outside the client's lock. The client is resumed after the last byte or,
//!   for most writes, when [write-behind](crate::platform::write_behind) accepts them.
//! * Every request that takes a reply gets exactly one. The client and the I/O workers have
//!   returned its buffers by then.
//!
//! # Lock order
//!
//! * `queue`, then the client's lock.
//! * `starved`, then `pending`, then the buffer pool's lock.
//! * `pending`, then the page records and late drops in [`coherence`].
//! * The I/O workers' job queue, then the write-behind state.
//! * The client's lock, then the schedule of waiters for offline data, then `pending`.
//!
//! While `queue` is held, a submission also briefly takes `pending` and the locks of the buffer
//! pool, [`coherence`] and the invalidation pool. Nothing acquires `queue` or the client's lock
//! under any of these.
//!
//! # Status attributes
//!
//! Every inode has unlisted extended attributes that do not go through the client's request slots,
//! so they can be read even while the client is blocked:
//!
//! | attribute | contents | readable by |
//! |---|---|---|
//! | `outrider.pid` | the process to wait for after unmounting | all |
//! | `outrider.snapshot` | whether this is a serverless mount, without a server | all |
//! | `outrider.read_only` | whether the process rejects all changes | all |
//! | `outrider.space` | the volume's total and free blocks, also inside a project | all |
//! | `outrider.saved` | the blocks that clones save, if the volume has that feature | all |
//! | `outrider.held` | the blocks that only snapshots hold, likewise | all |
//! | `outrider.counters`, `outrider.statfs` | lines of a name and a value | root |
//! | `outrider.identity` | the volume's UUID, features and a hash of its key | root |
//! | `outrider.latencies` | a latency histogram for each operation | root |
//! | `outrider.export_latencies.SKIP` | the same for each export, after SKIP lines | root |
//! | `outrider.locks.SKIP`, `outrider.file_locks.SKIP` | a line for each lock after the first SKIP, as many as fit | privileged callers |
//!
//! Queries by inode number also use extended attributes, but the client answers them.
//! `control::queries` describes them, and defines which callers are privileged.

mod atime;
mod buffers;
mod client;
pub mod coherence;
pub mod continuity;
mod control;
mod data_log;
mod dispatch;
pub mod exports;
mod inbox;
mod interrupts;
mod io;
mod limit_log;
mod lock_holders;
mod node;
mod options;
mod timed_queue;
mod waiters;

pub use buffers::PoolBuf;
pub use client::{Client, ClientHandle};
pub use continuity::{CrashState, State, rejoin};
pub use control::latency::{LATENCY_BUCKETS, bucket_bound};
pub use control::status::{
    COUNTERS_XATTR, EXPORT_LATENCIES_XATTR, FILE_LOCKS_XATTR, LATENCIES_XATTR, LOCKS_XATTR,
    PID_XATTR, READ_ONLY_XATTR, SNAPSHOT_XATTR, SPACE_XATTR, STATFS_XATTR, SYNC_POLICY_XATTR,
    VolumeStatus,
};
pub use data_log::DataLog;
pub use dispatch::{Busy, Dispatcher};
pub use io::cache::reclaimable::{ReclaimableArea, ReclaimablePages};
pub use io::transfer::DataDevice;
pub use io::workers::IoDeadline;
pub use limit_log::LimitLog;
pub use node::{MountNode, NewClient};
pub use options::{MOUNT_OPTIONS, MountOption, MountOptions, NoServer, OptionError};
