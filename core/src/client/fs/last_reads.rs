//! Reads that only wait for the device any more. A write of other blocks need not wait for them, so
//! a virtual machine's disk has both under way together.
//!
//! # Invariants
//!
//! * Such a read knows all its blocks, and ends before its file does. No write changes what it
//!   answers, but one to these blocks.
//! * One for which there is no room here is waited for.
//!
//! What this module deliberately doesn't know: who else has claimed the file.

use crate::format::{BLOCK_BYTES, Ino};
use crate::lock::client::OpId;
use crate::mutant::{Mutant, is_active};
use core::ops::Range;
use heapless::Vec;

/// Who reads which blocks of which file.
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

    /// How many of them a write of these bytes may pass.
    pub(super) fn count_beside(&self, ino: Ino, at: u64, len: u32) -> u32 {
        let written = blocks(at, len);
        let is_beside = |read: &Range<u64>| {
            read.end <= written.start
                || written.end <= read.start
                || is_active(Mutant::WriteIntoRead)
        };
        self.0.iter().filter(|(_, file, read)| *file == ino && is_beside(read)).count() as u32
    }
}

fn blocks(at: u64, len: u32) -> Range<u64> {
    at / BLOCK_BYTES as u64..at.saturating_add(len.into()).div_ceil(BLOCK_BYTES as u64)
}
