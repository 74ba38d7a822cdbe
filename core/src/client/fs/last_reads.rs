//! Reads that wait only for their final transfer. A write to other blocks need not wait for them,
//! so a virtual machine's disk image can have reads and writes in flight together.
//!
//! # Invariants
//!
//! * A listed read has mapped all its blocks and does not extend past EOF. Only a write to these
//!   blocks can change its result.
//! * A read that does not fit in the list blocks writes as usual.

use crate::format::{BLOCK_BYTES, Ino};
use crate::lock::client::OpId;
use crate::mutant;
use core::ops::Range;
use heapless::Vec;

/// The task, file and block range of each such read.
#[derive(Debug, Default)]
pub(super) struct LastReads(Vec<(OpId, Ino, Range<u64>), 128>);

impl LastReads {
    pub(super) fn add(&mut self, op: OpId, ino: Ino, at: u64, len: u32) {
        let _ = self.0.push((op, ino, blocks(at, len)));
    }

    pub(super) fn remove(&mut self, op: OpId) {
        if let Some(at) = self.0.iter().position(|(reader, _, _)| *reader == op) {
            self.0.swap_remove(at);
        }
    }

    /// The number of listed reads of the file that a write of these bytes does not overlap.
    pub(super) fn count_disjoint(&self, ino: Ino, at: u64, len: u32) -> u32 {
        let written = blocks(at, len);
        mutant!(WriteIntoRead => let written = 0..0);
        let is_disjoint =
            |read: &Range<u64>| read.end <= written.start || written.end <= read.start;
        self.0.iter().filter(|(_, file, read)| *file == ino && is_disjoint(read)).count() as u32
    }
}

fn blocks(at: u64, len: u32) -> Range<u64> {
    at / BLOCK_BYTES as u64..at.saturating_add(len.into()).div_ceil(BLOCK_BYTES as u64)
}
