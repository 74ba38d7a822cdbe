//! The operation that makes a range of one file share the blocks of another.
//!
//! It is a write to its target: mtime, ctime. Clears set-ID. The target is charged in full, and
//! gets the source's checksums. Holes and unwritten blocks become holes. The source keeps its
//! times, its seal and its place in the change feeds.
//!
//! [`Reply::Offset`](super::Reply::Offset) has the number of bytes, and the target is at least long
//! enough for them. That may be fewer than asked for, and is 0 only if the source has no more.
//!
//! | error | cause |
//! |---|---|
//! | `NotSupported` | the volume lacks the feature `clones` |
//! | `Invalid` | the files are the same, or an offset is not a multiple of a block |
//! | `Invalid` | the range is less than a block, and does not end both files |
//! | `NoData` | the target has offline data, or the range begins with some |

use super::Handle;
use crate::format::Ino;

/// A copy of a shorter live file does not share its blocks.
pub const COPY_BYTES_MIN: u64 = 1 << 20;

/// The arguments of a clone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CloneOp {
    /// The file whose blocks are shared.
    pub source: Ino,
    /// The offset in it, in bytes.
    pub from: u64,
    /// The target.
    pub ino: Ino,
    /// The target's handle.
    pub handle: Handle,
    /// The offset in the target, in bytes.
    pub to: u64,
    /// The most bytes to clone.
    pub len: u64,
    /// Its kind.
    pub mode: CloneMode,
}

/// The kinds of clones. All but `Copy` need root.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CloneMode {
    /// A part of a copy, with the source's handle. `NotSupported` means that the caller should copy
    /// the data. It stands for the other errors above, and is also given if either file is retained
    /// or [allocated](crate::format::item::Inode::allocated), if the source is shorter than
    /// [`COPY_BYTES_MIN`], if the target cannot get its checksums, and on a full volume.
    Copy(Handle),
    /// A bounded amount of work. What the target already shares is left alone. If it has to stop
    /// within a unit of checksums, it fails, although it has changed the target.
    Step,
    /// As `Step`, for the whole range at one instant. It fails with `Range` if the target is longer
    /// than that. It is never short, but may fail after it has changed the target.
    Whole,
}
