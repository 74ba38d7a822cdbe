//! Request buffers: a pool that is aligned for direct I/O, with the heap as overflow.
//!
//! # Invariants
//!
//! * Reads take their buffers from the pool, and wait if it is empty. They hold a buffer only while
//!   they wait for the device, which the client asserts. A read that must wait for anything else
//!   leaves the client, frees its buffer, and is submitted again.
//! * The client may hold a buffer for as long as another host keeps a lock. Such buffers take at
//!   most half of each size class, and then come from the heap. So allocating one never waits, and
//!   never starves reads.
//! * A buffer's length never changes, and identifies its size class when it is freed.

use crate::platform::memory::{HeapBuffers, zeroed};
use crate::sync::locked;
use outrider_core::client::op::SUMMED_BYTES_MAX;
use std::io;
use std::sync::{Mutex, MutexGuard};

/// A buffer. Those of the pool start at a multiple of 4 KiB.
pub type PoolBuf = &'static mut [u8];

/// Buffer size and count of each size class.
const CLASSES: [(usize, usize); 4] = [
    // Symlink targets, most xattrs, small reads and listings.
    (4096, 128),
    // The size of the C library's getdents(2) calls.
    (32 << 10, 32),
    // The longest extended attribute, and the longest list of their names.
    (64 << 10, 32),
    // The largest read, widened to whole units of checksums.
    (SUMMED_BYTES_MAX, 16),
];

/// Allocates buffers that are never freed, because the client needs `'static` buffers.
fn alloc_static(bytes: usize, count: usize) -> io::Result<Vec<PoolBuf>> {
    Ok(zeroed(bytes * count)?.chunks_mut(bytes).rev().collect())
}

/// The free buffers.
#[derive(Debug)]
pub(super) struct BufferPool {
    free: Mutex<[Vec<PoolBuf>; CLASSES.len()]>,
    on_heap: Mutex<HeapBuffers>,
}

impl BufferPool {
    /// Allocates the whole pool.
    pub(super) fn new() -> io::Result<BufferPool> {
        let mut free = CLASSES.map(|_| Vec::new());
        for (class, (bytes, count)) in free.iter_mut().zip(CLASSES) {
            *class = alloc_static(bytes, count)?;
        }
        Ok(BufferPool { free: Mutex::new(free), on_heap: Mutex::default() })
    }

    fn free(&self) -> MutexGuard<'_, [Vec<PoolBuf>; CLASSES.len()]> {
        locked(&self.free)
    }

    /// The smallest free buffer of at least `bytes`.
    pub(super) fn take(&self, bytes: usize) -> Option<PoolBuf> {
        let mut free = self.free();
        let classes = CLASSES.iter().zip(free.iter_mut());
        classes.filter(|((len, _), _)| *len >= bytes).find_map(|(_, bufs)| bufs.pop())
    }

    fn on_heap(&self) -> MutexGuard<'_, HeapBuffers> {
        locked(&self.on_heap)
    }

    /// A buffer of at least `bytes` for the client.
    pub(super) fn alloc_for_client(&self, bytes: usize) -> PoolBuf {
        let class = CLASSES.iter().position(|(len, _)| *len >= bytes);
        let pooled = class.and_then(|class| {
            let bufs = &mut self.free()[class];
            if bufs.len() > CLASSES[class].1 / 2 { bufs.pop() } else { None }
        });
        let len = class.map_or(bytes, |class| CLASSES[class].0);
        pooled.unwrap_or_else(|| self.on_heap().lend(len))
    }

    /// A buffer for the client from the largest class of at most `bytes`, or else the smallest
    /// class.
    pub(super) fn alloc_for_client_within(&self, bytes: usize) -> PoolBuf {
        let lens = CLASSES.iter().map(|(len, _)| *len);
        self.alloc_for_client(lens.filter(|len| *len <= bytes).max().unwrap_or(BUFFER_BYTES_MIN))
    }

    /// Frees a buffer.
    pub(super) fn release(&self, buf: PoolBuf) {
        let Some(buf) = self.on_heap().free(buf) else { return };
        let class = CLASSES.iter().position(|(len, _)| *len == buf.len());
        let class = class.expect("a buffer's length matches a size class");
        self.free()[class].push(buf);
    }
}

/// The size of the smallest buffer. A READDIR request must accept at least this much.
pub(super) const BUFFER_BYTES_MIN: usize = CLASSES[0].0;
/// The size of the largest buffer.
#[cfg(test)]
const BUFFER_BYTES_MAX: usize = CLASSES[CLASSES.len() - 1].0;

#[cfg(test)]
mod tests {
    use super::{BUFFER_BYTES_MAX, BufferPool, CLASSES};

    #[test]
    fn buffers_are_aligned_and_sized_by_class() {
        let pool = BufferPool::new().unwrap();
        for (requested, given) in [(0, 4096), (1, 4096), (4097, 32768), (65536, 65536)] {
            let buf = pool.take(requested).unwrap();
            assert_eq!((buf.len(), buf.as_ptr().addr() % 4096), (given, 0));
            pool.release(buf);
        }
        assert!(pool.take(BUFFER_BYTES_MAX + 1).is_none());
        for (limit, given) in [(4096, 4096), (40_000, 32768), (1 << 20, 65536)] {
            let buf = pool.alloc_for_client_within(limit);
            assert_eq!(buf.len(), given);
            pool.release(buf);
        }
    }

    #[test]
    fn client_buffers_never_run_out_and_leave_half_the_pool_for_reads() {
        let pool = BufferPool::new().unwrap();
        let lent: Vec<_> = (0..1000).map(|at| pool.alloc_for_client(CLASSES[at % 3].0)).collect();
        let free = |pool: &BufferPool| pool.free().each_ref().map(Vec::len);
        assert_eq!(free(&pool), [64, 16, 16, 16]);
        lent.into_iter().for_each(|buf| pool.release(buf));
        assert_eq!(free(&pool), CLASSES.map(|(_, count)| count));
        assert!(pool.on_heap().is_empty());
    }

    #[test]
    fn exhausted_pool_recovers_when_a_buffer_is_freed() {
        let pool = BufferPool::new().unwrap();
        let mut taken: Vec<_> = std::iter::from_fn(|| pool.take(1)).collect();
        assert_eq!(taken.len(), CLASSES.iter().map(|(_, count)| count).sum::<usize>());
        assert!(pool.take(0).is_none());
        let large = taken.iter().position(|buf| buf.len() == BUFFER_BYTES_MAX).unwrap();
        pool.release(taken.swap_remove(large));
        assert_eq!(pool.take(1).unwrap().len(), BUFFER_BYTES_MAX);
    }
}
