//! A mount: what a kernel asks through FUSE goes to a core, what the core says goes back, and file
//! data go between the kernel's memory and the device.
//!
//! ```text
//!   kernel -> readers -> FrontEnd -- [ queue ] -- lend memory, submit, step --> core (locked)
//!                                                                                |
//!   kernel <-- reply <-- FrontEnd <----------------- Done -----------------------+
//!                           |   <--------------- Ask --------> /proc ------------+
//!                           +-- movers <-------- Transfer -----------------------+
//!                                 pread, pwrite, then Transferred
//! ```
//!
//! # Invariants
//!
//! * Some thread always reads requests: one that finds no free slot in the core for its user
//!   waits in a queue, and nothing but memory and a lock held for microseconds stands between a
//!   request and the core. Only who leaves another thread reading waits for the device itself, for
//!   what its own request reads: that spares two switches of threads.
//! * What waits in the queue is bounded by the kernel: each request stands for a process that waits
//!   for it, or is one of the background requests whose number was agreed on.
//! * Lending memory to the core never waits. Data of a write stay where the kernel put them.
//! * Data are moved outside the core's lock. The core hears of it after the last byte, or, of most
//!   writes, when they are taken: see [`behind`](crate::platform::write_behind).
//! * Every request is answered once, and its memory is back before that.
//!
//! # Order of locks
//!
//! The queue's lock comes before the core's. A transfer takes `starved`, then `pending`, then the
//! lock of the free memory. The others are held for one push or pop.
//!
//! # What a mount tells of itself
//!
//! Extended attributes of the root, which are in no list and don't reach the core, so that they can
//! be read whatever it waits for: `outrider.pid`, the process to wait for after unmounting,
//! `outrider.snapshot`, whether it is one that has no server, and for user 0 `outrider.counters`
//! and `outrider.statfs` (lines of a name and a value), `outrider.latencies` (how long each kind of
//! operation took), and `outrider.locks.SKIP` (a line for each lock but the first so many, as many
//! as fit).
//!
//! What is known of inodes by their number is asked by names of extended attributes as well, and
//! answered by the core: see `queries`.
//!
//! What this module deliberately doesn't know: what an operation does, and who drives the core.

mod atime;
mod blocking_pool;
mod buffers;
pub mod coherence;
mod control;
mod core;
mod dispatch;
mod interrupts;
mod io;
mod limit_log;
mod options;

pub use self::core::{Core, CoreHandle};
pub use buffers::Piece;
pub use control::latency::{RANGES, range_end};
pub use control::queries::{STAT_XATTR, TRUSTED, feed_name, path_xattr, walk_xattr};
pub use control::status::{
    COUNTERS_XATTR, FILE_LOCKS_XATTR, Facts, LATENCIES_XATTR, LOCKS_XATTR, PID_XATTR,
    READ_ONLY_XATTR, SNAPSHOT_XATTR, STATFS_XATTR,
};
pub use dispatch::FrontEnd;
pub use io::transfer::DataDevice;
pub use io::workers::Leave;
pub use limit_log::LimitLog;
pub use options::{MountOptions, NoServer, OptionError, metrics_address};
