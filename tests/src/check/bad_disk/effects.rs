//! What each call may do to the checksums of data that it has not verified.

use outrider_core::client::op::archive::ArchiveOp;
use outrider_core::client::op::checksums::ChecksumAction;
use outrider_core::client::op::{FallocateMode, Op, OpError, Reply, WriteAt};
use outrider_core::format::Ino;
use std::ops::Range;

/// The effect of a call.
#[derive(Debug, Clone)]
pub(super) enum Effect {
    None,
    /// It replaces these bytes. If it fails or its host crashes, they are unspecified.
    Replaces(Ino, Range<u64>),
    /// An operator drops the file's checksums, to turn them off or to change their unit.
    TurnsOff {
        ino: Ino,
        adds: bool,
    },
    Adds,
    Remaps(Remap),
}

/// A clone, a move or a stage.
#[derive(Debug, Clone)]
pub(super) struct Remap {
    source: Ino,
    bytes: Range<u64>,
    pub(super) target: Ino,
    to: u64,
    /// The source keeps its blocks, and the reply counts the bytes that are done.
    is_clone: bool,
}

fn span(at: u64, len: u64) -> Range<u64> {
    at..at.saturating_add(len)
}

impl Effect {
    pub(super) fn of(op: &Op) -> Effect {
        let remap = |source, bytes, target, to, is_clone| {
            Effect::Remaps(Remap { source, bytes, target, to, is_clone })
        };
        match *op {
            Op::Write { at: WriteAt::End, .. } => Effect::None,
            Op::Write {
                ino,
                at: WriteAt::Offset(at) | WriteAt::Mapped(at) | WriteAt::Disk(at),
                len,
                ..
            } => Effect::Replaces(ino, span(at, len.into())),
            Op::Fallocate { ino, at, len, mode, .. } => match mode {
                FallocateMode::Allocate | FallocateMode::AllocateKeepSize => Effect::None,
                _ => Effect::Replaces(ino, span(at, len)),
            },
            Op::Checksums(op) => match op.action {
                ChecksumAction::Show | ChecksumAction::Verify => Effect::None,
                ChecksumAction::Add { unit: None, .. } => Effect::Adds,
                ChecksumAction::Add { .. } => Effect::TurnsOff { ino: op.ino, adds: true },
                ChecksumAction::Off => Effect::TurnsOff { ino: op.ino, adds: false },
            },
            Op::Clone(op) => remap(op.source, span(op.from, op.len), op.ino, op.to, true),
            Op::Archive(ArchiveOp::Move { source, range, ino, to }) => {
                remap(source, span(range.at, range.len), ino, to, false)
            }
            Op::Archive(ArchiveOp::Stage { source, from, ino, range, .. }) => {
                remap(source, span(from, range.len), ino, range.at, false)
            }
            _ => Effect::None,
        }
    }

    /// Whether this byte of a file may lose its checksum, or its block, without a verification.
    pub(super) fn excuses(&self, file: Ino, at: u64) -> bool {
        match self {
            Effect::None | Effect::Adds => false,
            Effect::Replaces(ino, bytes) => *ino == file && bytes.contains(&at),
            Effect::TurnsOff { ino, .. } => *ino == file,
            Effect::Remaps(Remap { target, to, bytes, .. }) => {
                *target == file && span(*to, bytes.end - bytes.start).contains(&at)
            }
        }
    }

    /// Whether it leaves the data as it is. A wrong copy in a cache must then still be dropped.
    pub(super) fn is_off(&self) -> bool {
        matches!(self, Effect::TurnsOff { .. })
    }

    pub(super) fn adds_checksums(&self) -> bool {
        matches!(self, Effect::Adds | Effect::TurnsOff { adds: true, .. })
    }
}

impl Remap {
    /// The offset in the target that has got this byte of a file, after a call with this result.
    pub(super) fn target_of(
        &self,
        file: Ino,
        at: u64,
        result: &Result<Reply, OpError>,
    ) -> Option<u64> {
        let Ok(Reply::Offset(count)) = *result else { return None };
        let done = if self.is_clone { span(self.bytes.start, count) } else { self.bytes.clone() };
        (file == self.source && done.contains(&at)).then(|| at - self.bytes.start + self.to)
    }

    /// Whether a file may have lost the block at this offset.
    pub(super) fn may_take(&self, file: Ino, at: u64) -> bool {
        !self.is_clone && file == self.source && self.bytes.contains(&at)
    }
}
