//! A sum that proves that no byte of a block has become zero.

use crate::format::BLOCK_BYTES;

/// The sum of a block's 16-bit words. It cannot overflow, so it falls whenever bits are cleared,
/// and is 0 only for a block of zeros.
#[must_use]
pub fn word_sum(block: &[u8; BLOCK_BYTES]) -> u32 {
    const { assert!(BLOCK_BYTES <= 2 << 16) };
    let pairs = block.as_chunks().0.iter().map(|bytes| u32::from_ne_bytes(*bytes));
    // Without checks for overflow, this compiles to vector instructions.
    pairs.fold(0, |sum: u32, pair| sum.wrapping_add(pair & 0xffff).wrapping_add(pair >> 16))
}
