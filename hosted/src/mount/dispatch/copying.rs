//! The steps of a copy_file_range(2): clones, reads and writes under one request id.
//!
//! ```text
//!   Clone, repeated
//!     |  what cannot be cloned
//!     v      data                            more to copy
//!   Read ------------> Write ------------------------------------> Read
//!     |  only holes                                                 ^
//!     +--------------> Punch ---------------------------------------+
//!                        |  the copy ends in a hole
//!                        +-------------------------> Write of its last byte
//! ```
//!
//! # Invariants
//!
//! * Each step is an ordinary request. Locks, declarations, quotas, seals, freezes and rejoins
//!   therefore apply to a copy as they do to reads and writes, and it is no more atomic than those.
//! * The reply counts the bytes up to the end of the last write or clone, so the target is at least
//!   that long. An error is reported only if there are none.
//! * A signal ends a copy after the step in progress, once it has something to report.
//! * A copy never waits for offline data. It ends there, or leaves the work to the kernel.

use crate::fuse::{Buffer, CopyRange};
use crate::mount::io::transfer::block_start;
use outrider_core::client::op::clones::{COPY_BYTES_MIN, CloneMode, CloneOp};
use outrider_core::client::op::{
    Caller, FallocateMode, IO_BYTES_MAX, Op, OpError, Place, Reply, Transfer, WriteAt,
};
use outrider_core::format::checksums::Unit;
use outrider_core::format::snapshots::InoKind;

/// The most that one request copies. The kernel locks the target meanwhile, and a reload waits.
const COPY_BYTES_MAX: u32 = 256 << 20;
/// The least that is cloned of a large file's end, or of its data between two holes.
const CLONED_PART_BYTES_MIN: u64 = 64 << 10;

/// The bytes from an offset up to a multiple of this unit.
fn bytes_to(unit: Unit, at: u64) -> u32 {
    (at.wrapping_neg() % unit.bytes()) as u32
}

/// Whether to try a clone for this copy.
pub(super) fn suits_clone(&CopyRange { from, to, len }: &CopyRange) -> bool {
    let is_part = from.at == to.at && from.at >= COPY_BYTES_MIN;
    let is_large = len >= if is_part { CLONED_PART_BYTES_MIN } else { COPY_BYTES_MIN };
    from.ino != to.ino
        && from.at.abs_diff(to.at).is_multiple_of(Unit::Small.bytes())
        && (is_large || InoKind::of(from.ino) == InoKind::InView)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Clone,
    /// It reads this many bytes.
    Read(u32),
    Write(u32),
    Punch(u32),
}

/// A copy in progress.
#[derive(Debug)]
pub(super) struct Copying {
    pub(super) caller: Caller,
    pub(super) range: CopyRange,
    step: Step,
    /// Bytes to copy; lowered at the end of the source, and by a signal.
    len: u32,
    /// The bytes after which a clone is tried. Past 2 GiB, qemu-img's ranges begin within blocks.
    clones_from: Option<u32>,
    /// Bytes cloned, written or punched.
    done: u32,
    /// Bytes up to the end of the last write or clone.
    written: u32,
    /// The read has met a block with data.
    has_data: bool,
    pub(super) has_signal: bool,
}

/// What follows a step.
#[expect(clippy::large_enum_variant, reason = "it is passed on at once, and never kept")]
pub(super) enum Next {
    Step(Op, Option<Buffer>),
    End(Result<Reply, OpError>),
}

impl Copying {
    pub(super) fn new(caller: Caller, range: CopyRange, clones: bool) -> Copying {
        Copying {
            caller,
            range,
            step: Step::Read(0),
            len: range.len.min(COPY_BYTES_MAX.into()) as u32,
            clones_from: clones.then(|| bytes_to(Unit::Small, range.to.at)),
            done: 0,
            written: 0,
            has_data: false,
            has_signal: false,
        }
    }

    /// Records a transfer of the step in progress.
    pub(super) fn note_transfer(&mut self, transfer: &Transfer) {
        self.has_data |= transfer.ranges.iter().any(|range| !matches!(range.place, Place::Hole));
    }

    /// Whether nothing is copied yet. That holds for at most three steps.
    pub(super) fn is_at_start(&self) -> bool {
        self.done == 0
    }

    /// Clones or reads on, or ends the copy.
    pub(super) fn proceed(&mut self) -> Next {
        if self.has_signal && self.done > 0 {
            self.len = self.done;
        }
        if self.done < self.len && self.clones_from.is_some_and(|from| from <= self.done) {
            self.clone_rest()
        } else if self.done < self.len {
            let at = self.range.from.at + u64::from(self.done);
            // Every write but the first begins at a block of the target.
            let to = self.range.to.at + u64::from(self.done);
            let end = self.clones_from.map_or(self.len, |from| from.min(self.len));
            let len = (end - self.done).min(IO_BYTES_MAX - (to - block_start(to)) as u32);
            (self.step, self.has_data) = (Step::Read(len), false);
            let (ino, handle) = (self.range.from.ino, self.range.from.handle);
            Next::Step(Op::Read { ino, handle, at, len }, None)
        } else if self.written < self.done {
            self.done -= 1;
            self.write(&[0])
        } else {
            Next::End(Ok(Reply::Count(self.written)))
        }
    }

    fn clone_rest(&mut self) -> Next {
        let (CopyRange { from, to, .. }, done) = (self.range, u64::from(self.done));
        self.step = Step::Clone;
        let clone = CloneOp {
            source: from.ino,
            from: from.at + done,
            ino: to.ino,
            handle: to.handle,
            to: to.at + done,
            len: u64::from(self.len) - done,
            mode: CloneMode::Copy(from.handle),
        };
        Next::Step(Op::Clone(clone), None)
    }

    fn write(&mut self, data: &[u8]) -> Next {
        let (to, len, clear_setid) = (self.range.to, data.len() as u32, true);
        let at = WriteAt::Offset(to.at + u64::from(self.done));
        self.step = Step::Write(len);
        let op = Op::Write { ino: to.ino, handle: to.handle, at, len, clear_setid, sync: None };
        Next::Step(op, Some(Buffer::copy(data)))
    }

    fn punch(&mut self, len: u32) -> Next {
        let (ino, handle) = (self.range.to.ino, self.range.to.handle);
        let (at, mode) = (self.range.to.at + u64::from(self.done), FallocateMode::PunchHole);
        self.step = Step::Punch(len);
        Next::Step(Op::Fallocate { ino, handle, at, len: len.into(), mode }, None)
    }

    /// Takes the result of a step, and the data if it was a read.
    pub(super) fn advance(
        &mut self,
        result: Result<Reply, OpError>,
        data: &[u8],
        may_punch: bool,
    ) -> Next {
        match (self.step, result) {
            (Step::Clone, Ok(Reply::Offset(count))) => {
                self.done += count as u32;
                self.written = if count > 0 { self.done } else { self.written };
                // Only the source's end gives such a count.
                if count == 0 || block_start(count) < count {
                    self.len = self.done;
                }
                self.proceed()
            }
            (Step::Clone, Err(OpError::NotSupported)) => {
                // With large units of checksums, it may succeed at the next one.
                let skip = bytes_to(Unit::Large, self.range.to.at + u64::from(self.done));
                self.clones_from = (skip > 0).then_some(self.done + skip);
                self.proceed()
            }
            (Step::Read(wanted), Ok(_)) => {
                let len = data.len() as u32;
                if len < wanted {
                    self.len = self.done + len;
                }
                match len {
                    0 => self.proceed(),
                    _ if may_punch && !self.has_data => self.punch(len),
                    _ => self.write(data),
                }
            }
            (Step::Punch(len), Ok(_)) => {
                self.done += len;
                self.proceed()
            }
            (Step::Write(wanted), Ok(Reply::Count(count @ 1..))) => {
                self.done += count;
                self.written = self.done;
                if count < wanted {
                    self.len = self.done;
                }
                self.proceed()
            }
            _ if self.written > 0 => Next::End(Ok(Reply::Count(self.written))),
            (_, Err(OpError::Offline(_))) => Next::End(Err(OpError::NotSupported)),
            (_, result) => Next::End(result.and(Err(OpError::Io))),
        }
    }
}
