//! Value storage in linked 64-byte chunks.
//!
//! A value of n bytes takes n / 64 chunks, rounded up. The overhead is under 64 bytes per value
//! plus a 4-byte link per chunk, for any mix of sizes, and any free chunk can serve any value.
//! (Size classes would give contiguous slices, but could exhaust one class while others are
//! unused.) Readers copy a value out or iterate over its chunks.

use crate::arena::{Arena, ArenaFull, LazyVec};
use crate::list::NONE;

/// Bytes of a chunk.
pub const CHUNK_BYTES: usize = 64;

/// The largest value.
pub const VALUE_BYTES_MAX: usize = 544;

/// Chunks of a value of this many bytes.
pub(super) fn chunks_of(value_bytes: usize) -> u32 {
    value_bytes.div_ceil(CHUNK_BYTES) as u32
}

/// The chunks.
pub(super) struct Values<'m> {
    chunks: LazyVec<'m, [u8; CHUNK_BYTES]>,
    /// The next chunk of each chunk, in its value or in the free list.
    links: LazyVec<'m, u32>,
    free: u32,
    free_count: u32,
}

impl<'m> Values<'m> {
    /// Allocates `count` chunks.
    pub(super) fn carve(arena: &mut Arena<'m>, count: u32) -> Result<Values<'m>, ArenaFull> {
        let (chunks, links) = (arena.lazy(count)?, arena.lazy(count)?);
        Ok(Values { chunks, links, free: 0, free_count: count })
    }

    /// Chunks not in use.
    pub(super) fn free_count(&self) -> u32 {
        self.free_count
    }

    /// Stores a value, for which there must be room, and returns its first chunk.
    pub(super) fn store(&mut self, value: &[u8]) -> u32 {
        let mut head = NONE;
        // Back to front, so that each chunk can link to its successor.
        for piece in value.chunks(CHUNK_BYTES).rev() {
            let id = self.free;
            self.chunks.grow_to(id as usize + 1, || [0; CHUNK_BYTES]);
            self.links.grow_to(id as usize + 1, || id + 1);
            self.free = self.links[id as usize];
            self.free_count -= 1;
            self.chunks[id as usize][..piece.len()].copy_from_slice(piece);
            self.links[id as usize] = head;
            head = id;
        }
        head
    }

    /// Frees a value by splicing its chunks onto the free list. For a single chunk, the common
    /// case, no link is read.
    pub(super) fn release(&mut self, head: u32, len: u16) {
        let count = chunks_of(usize::from(len));
        if count > 0 {
            let last = (1..count).fold(head, |id, _| self.links[id as usize]);
            self.links[last as usize] = self.free;
            self.free = head;
            self.free_count += count;
        }
    }

    /// The chunks of a value.
    #[cfg(test)]
    pub(super) fn chunks(&self, head: u32, count: u32) -> impl Iterator<Item = u32> {
        let after = |id: &u32| self.links.get(*id as usize).copied().or(id.checked_add(1));
        core::iter::successors(Some(head), after).take(count as usize)
    }

    /// The free chunks.
    #[cfg(test)]
    pub(super) fn free_chunks(&self) -> impl Iterator<Item = u32> {
        self.chunks(self.free, self.free_count)
    }

    /// A stored value.
    pub(super) fn value(&self, head: u32, len: u16) -> Value<'_> {
        Value { chunks: &self.chunks, links: &self.links, head, left: len }
    }
}

/// The value of a cached item. As an iterator, it yields the remaining bytes chunk by chunk.
#[derive(Clone, Copy)]
pub struct Value<'a> {
    chunks: &'a [[u8; CHUNK_BYTES]],
    links: &'a [u32],
    head: u32,
    left: u16,
}

impl Value<'_> {
    /// Its size in bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        usize::from(self.left)
    }

    /// Whether there are no bytes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.left == 0
    }

    /// Copies as much as fits and returns the filled part of the buffer.
    pub fn copy_to<'b>(&self, buffer: &'b mut [u8]) -> &'b mut [u8] {
        let len = buffer.len().min(self.len());
        let buffer = &mut buffer[..len];
        for (to, piece) in buffer.chunks_mut(CHUNK_BYTES).zip(*self) {
            to.copy_from_slice(&piece[..to.len()]);
        }
        buffer
    }
}

impl<'a> Iterator for Value<'a> {
    type Item = &'a [u8];

    fn next(&mut self) -> Option<&'a [u8]> {
        let chunk = self.chunks.get(self.head as usize).filter(|_| self.left > 0)?;
        let len = self.len().min(CHUNK_BYTES);
        self.left -= len as u16;
        self.head = self.links[self.head as usize];
        Some(&chunk[..len])
    }
}
