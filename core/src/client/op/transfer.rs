//! Where file data is, and where it goes.

use crate::format::{BLOCK_BYTES, BlockNo};
use crate::lock::client::epochs::Epochs;
use heapless::Vec;

/// Most stretches one [`Transfer`] names. What is left is named by the next one.
pub const STRETCHES_MAX: usize = 16;

/// Where file data is on the device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transfer {
    /// Which way.
    pub direction: Direction,
    /// Stretches in the order of the file, without gaps.
    pub stretches: Vec<Stretch, STRETCHES_MAX>,
    /// Which blocks that were read ahead a read may use, if any.
    pub epochs: Option<Epochs>,
}

/// Which way data goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    /// From the device to the caller.
    Read,
    /// From the caller to the device.
    Write,
}

/// Some of a file's bytes, one after the other, that are in one place.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stretch {
    /// Offset in the file, in bytes.
    pub at: u64,
    /// How many bytes, at least 1.
    pub len: u32,
    /// Where they are.
    pub place: Place,
}

/// Where bytes of a file are. The block is the one that holds the stretch's first byte, at the same
/// offset in the block as in the file's block; those that follow hold the rest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Place {
    /// Nowhere: they are zero. Not in a write.
    Hole,
    /// In these blocks. A write reads the first and the last if it covers only part of them, and
    /// writes them whole.
    Blocks(BlockNo),
    /// In blocks whose contents mean nothing yet: read as zeros, and a write fills with zeros what
    /// it doesn't cover of the first and the last.
    Fresh(BlockNo),
}

impl Stretch {
    /// How many blocks it touches.
    #[must_use]
    pub fn blocks(&self) -> u64 {
        let block = BLOCK_BYTES as u64;
        (self.at % block + u64::from(self.len)).div_ceil(block)
    }
}
