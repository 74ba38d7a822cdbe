//! Buffers for requests: a pool that is aligned for direct I/O, and the heap beyond it.
//!
//! # Invariants
//!
//! * Reads take their buffers from the pool, and wait if it is empty. They hold a buffer only while
//!   they wait for the device.
//! * A buffer that is lent to the core may be held for as long as another host keeps a lock. Such
//!   buffers take at most half of each class, and then come from the heap, so lending never waits
//!   and never starves reads.
//! * A piece keeps its length, by which it finds its way back to its class.

use crate::platform::memory::{HeapBuffers, zeroed};
use outrider_core::client::op::IO_BYTES_MAX;
use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// A buffer. Those of the pool start at a page boundary.
pub type Piece = &'static mut [u8];

/// What direct transfers want.
const ALIGN: usize = 4096;

/// How long the pieces of a class are, and how many there are.
const CLASSES: [(usize, usize); 4] = [
    // Targets of symlinks, most attributes, small reads and lists.
    (4096, 128),
    // What getdents(2) of the C library asks for.
    (32 << 10, 32),
    // The longest extended attribute, and the longest list of their names.
    (64 << 10, 32),
    // The largest read, begun in the middle of a block.
    (IO_BYTES_MAX as usize + ALIGN, 16),
];

/// Buys pieces for as long as the process lives: a core keeps what it was lent.
pub(super) fn pieces(bytes: usize, count: usize) -> io::Result<Vec<Piece>> {
    Ok(zeroed(bytes * count)?.chunks_mut(bytes).rev().collect())
}

/// The pieces that nobody uses.
#[derive(Debug)]
pub(super) struct Memory {
    free: Mutex<[Vec<Piece>; CLASSES.len()]>,
    on_heap: Mutex<HeapBuffers>,
}

impl Memory {
    /// Buys all there will be.
    pub(super) fn new() -> io::Result<Memory> {
        let mut free = CLASSES.map(|_| Vec::new());
        for (class, (bytes, count)) in free.iter_mut().zip(CLASSES) {
            *class = pieces(bytes, count)?;
        }
        Ok(Memory { free: Mutex::new(free), on_heap: Mutex::default() })
    }

    fn free(&self) -> MutexGuard<'_, [Vec<Piece>; CLASSES.len()]> {
        // A thread that panicked here holds no half-made state: each critical section is one push
        // or pop.
        self.free.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The shortest free piece with this many bytes or more.
    pub(super) fn take(&self, bytes: usize) -> Option<Piece> {
        let mut free = self.free();
        let classes = CLASSES.iter().zip(free.iter_mut());
        classes.filter(|((len, _), _)| *len >= bytes).find_map(|(_, pieces)| pieces.pop())
    }

    fn on_heap(&self) -> MutexGuard<'_, HeapBuffers> {
        self.on_heap.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A piece for the core with this many bytes or more.
    pub(super) fn lend(&self, bytes: usize) -> Piece {
        let class = CLASSES.iter().position(|(len, _)| *len >= bytes);
        let pooled = class.and_then(|class| {
            let pieces = &mut self.free()[class];
            if pieces.len() > CLASSES[class].1 / 2 { pieces.pop() } else { None }
        });
        let len = class.map_or(bytes, |class| CLASSES[class].0);
        pooled.unwrap_or_else(|| self.on_heap().lend(len))
    }

    /// The longest piece for the core with this many bytes or fewer, but at least the shortest.
    pub(super) fn lend_within(&self, bytes: usize) -> Piece {
        let lens = CLASSES.iter().map(|(len, _)| *len);
        self.lend(lens.filter(|len| *len <= bytes).max().unwrap_or(PIECE_BYTES_MIN))
    }

    /// Takes a piece back.
    pub(super) fn give(&self, piece: Piece) {
        let Some(piece) = self.on_heap().free(piece) else { return };
        let class = CLASSES.iter().position(|(len, _)| *len == piece.len());
        let class = class.expect("pieces keep their length");
        self.free()[class].push(piece);
    }
}

/// The shortest piece there is: a list must have room for it.
pub(super) const PIECE_BYTES_MIN: usize = CLASSES[0].0;
/// The longest.
#[cfg(test)]
const PIECE_BYTES_MAX: usize = CLASSES[CLASSES.len() - 1].0;

#[cfg(test)]
mod tests {
    use super::{ALIGN, CLASSES, Memory, PIECE_BYTES_MAX};

    #[test]
    fn pieces_are_aligned_and_fit() {
        let memory = Memory::new().unwrap();
        for (asked, given) in [(0, 4096), (1, 4096), (4097, 32768), (65536, 65536)] {
            let piece = memory.take(asked).unwrap();
            assert_eq!((piece.len(), piece.as_ptr().addr() % ALIGN), (given, 0));
            memory.give(piece);
        }
        assert!(memory.take(PIECE_BYTES_MAX + 1).is_none());
        for (room, given) in [(4096, 4096), (40_000, 32768), (1 << 20, 65536)] {
            let piece = memory.lend_within(room);
            assert_eq!(piece.len(), given);
            memory.give(piece);
        }
    }

    #[test]
    fn lent_buffers_never_run_out_and_leave_half_of_the_pool_to_reads() {
        let memory = Memory::new().unwrap();
        let lent: Vec<_> = (0..1000).map(|at| memory.lend(CLASSES[at % 3].0)).collect();
        let free = |memory: &Memory| memory.free().each_ref().map(Vec::len);
        assert_eq!(free(&memory), [64, 16, 16, 16]);
        lent.into_iter().for_each(|piece| memory.give(piece));
        assert_eq!(free(&memory), CLASSES.map(|(_, count)| count));
        assert!(memory.on_heap().is_empty());
    }

    #[test]
    fn what_is_gone_is_gone_until_it_comes_back() {
        let memory = Memory::new().unwrap();
        let mut taken: Vec<_> = std::iter::from_fn(|| memory.take(1)).collect();
        assert_eq!(taken.len(), CLASSES.iter().map(|(_, count)| count).sum::<usize>());
        assert!(memory.take(0).is_none());
        let large = taken.iter().position(|piece| piece.len() == PIECE_BYTES_MAX).unwrap();
        memory.give(taken.swap_remove(large));
        assert_eq!(memory.take(1).unwrap().len(), PIECE_BYTES_MAX);
    }
}
