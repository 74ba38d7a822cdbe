//! Reads and writes that wait only for their last transfer. Tasks that use other blocks need not
//! wait for them, so a virtual machine's disk image can have many transfers in flight.
//!
//! # Invariants
//!
//! * A listed task has a shared claim, has mapped all its blocks, and none of them extends past
//!   EOF. A verified read is listed with its whole units.
//! * No other task transfers the blocks of a listed write, or writes those of a listed read.
//! * A task that does not fit in the list keeps its claim as it is, and delays others as usual.

use crate::client::op::Direction;
use crate::format::{BLOCK_BYTES, Ino};
use crate::lock::client::OpId;
use crate::mutant;
use core::ops::Range;
use heapless::Vec;

#[derive(Debug)]
struct Listed {
    op: OpId,
    ino: Ino,
    direction: Direction,
    blocks: Range<u64>,
}

impl Listed {
    fn overlaps(&self, blocks: &Range<u64>) -> bool {
        self.blocks.start < blocks.end && blocks.start < self.blocks.end
    }
}

/// The list of those tasks.
#[derive(Debug, Default)]
pub(super) struct LastTransfers(Vec<Listed, 128>);

impl LastTransfers {
    /// Lists a task with its offset and length in bytes. Returns whether there was room.
    pub(super) fn add(
        &mut self,
        op: OpId,
        ino: Ino,
        direction: Direction,
        (at, len): (u64, u32),
    ) -> bool {
        self.0.push(Listed { op, ino, direction, blocks: blocks(at, len) }).is_ok()
    }

    pub(super) fn remove(&mut self, op: OpId) {
        if let Some(at) = self.0.iter().position(|listed| listed.op == op) {
            self.0.swap_remove(at);
        }
    }

    pub(super) fn contains(&self, op: OpId) -> bool {
        self.0.iter().any(|listed| listed.op == op)
    }

    /// Whether a task is a listed write.
    pub(super) fn is_write(&self, op: OpId) -> bool {
        self.0.iter().any(|listed| listed.op == op && listed.direction == Direction::Write)
    }

    /// Whether the file has a listed write.
    pub(super) fn has_write(&self, ino: Ino) -> bool {
        self.0.iter().any(|listed| listed.ino == ino && listed.direction == Direction::Write)
    }

    /// Whether a listed write has a block of these bytes.
    pub(super) fn is_written(&self, ino: Ino, at: u64, len: u32) -> bool {
        mutant!(ReadIntoWrite => return false);
        let read = blocks(at, len);
        self.0
            .iter()
            .any(|it| it.ino == ino && it.direction == Direction::Write && it.overlaps(&read))
    }

    /// The number of the file's listed tasks that a write of these bytes does not overlap.
    pub(super) fn count_disjoint(&self, ino: Ino, at: u64, len: u32) -> u32 {
        let written = blocks(at, len);
        let is_disjoint = |listed: &Listed| {
            mutant!(WriteIntoRead if listed.direction == Direction::Read => return true);
            mutant!(WriteIntoWrite if listed.direction == Direction::Write => return true);
            !listed.overlaps(&written)
        };
        self.0.iter().filter(|listed| listed.ino == ino && is_disjoint(listed)).count() as u32
    }
}

fn blocks(at: u64, len: u32) -> Range<u64> {
    at / BLOCK_BYTES as u64..at.saturating_add(len.into()).div_ceil(BLOCK_BYTES as u64)
}
