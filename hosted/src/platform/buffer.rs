//! Buffers that are aligned for direct I/O, and a pool that reuses the large ones.
//!
//! # Invariants
//!
//! * Allocation never blocks. A reader that waited for a buffer could be waiting for a write that
//!   completes only after another request has been read. The pool keeps up to `POOLED_MAX` large
//!   buffers. All others come from the heap, bounded by the number of concurrent write(2) calls.

use crate::sync::locked;
use std::fmt;
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, Mutex};

/// Size of a pooled buffer: the largest write.
pub(crate) const BUFFER_BYTES: usize = outrider_core::client::op::IO_BYTES_MAX as usize;

/// Most free buffers in a pool.
const POOLED_MAX: usize = 18;
/// Alignment for direct I/O.
const ALIGN: usize = 4096;

/// A request's buffer. It starts at a page boundary.
pub struct Buffer {
    bytes: Vec<u8>,
    start: usize,
    len: usize,
    pool: Option<Arc<Pool>>,
}

/// Free list of buffers of [`BUFFER_BYTES`]. They return to it when dropped.
#[derive(Debug, Default)]
pub(crate) struct Pool(Mutex<Vec<Vec<u8>>>);

impl Buffer {
    /// A zeroed buffer of `len` bytes.
    #[must_use]
    pub fn new(len: usize) -> Buffer {
        Buffer::align(vec![0; len + ALIGN], len, None)
    }

    /// A copy of these bytes.
    #[must_use]
    pub fn copy(bytes: &[u8]) -> Buffer {
        let mut buffer = Buffer::align(Vec::with_capacity(bytes.len() + ALIGN), bytes.len(), None);
        buffer.bytes.resize(buffer.start, 0);
        buffer.bytes.extend_from_slice(bytes);
        buffer
    }

    /// Shortens the buffer to at most `len` bytes.
    #[must_use]
    pub fn truncate(mut self, len: usize) -> Buffer {
        self.len = self.len.min(len);
        self
    }

    /// Whether it belongs to a pool, and so is large whatever its length.
    #[must_use]
    pub fn is_pooled(&self) -> bool {
        self.pool.is_some()
    }

    fn align(bytes: Vec<u8>, len: usize, pool: Option<Arc<Pool>>) -> Buffer {
        let start = bytes.as_ptr().addr().next_multiple_of(ALIGN) - bytes.as_ptr().addr();
        Buffer { bytes, start, len, pool }
    }
}

impl Pool {
    /// A buffer of [`BUFFER_BYTES`]. A reused one is not cleared.
    pub(crate) fn take(self: &Arc<Pool>) -> Buffer {
        let free = locked(&self.0).pop();
        let bytes = free.unwrap_or_else(|| vec![0; BUFFER_BYTES + ALIGN]);
        Buffer::align(bytes, BUFFER_BYTES, Some(Arc::clone(self)))
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        if let Some(pool) = &self.pool {
            let mut free = locked(&pool.0);
            if free.len() < POOLED_MAX {
                free.push(std::mem::take(&mut self.bytes));
            }
        }
    }
}

impl Deref for Buffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes[self.start..self.start + self.len]
    }
}

impl DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.bytes[self.start..self.start + self.len]
    }
}

impl fmt::Debug for Buffer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Buffer({} bytes)", self.len)
    }
}
