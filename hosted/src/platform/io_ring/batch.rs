//! Batches of reads that are in flight together, while the calling thread waits for all.
//!
//! # Invariants
//!
//! * No call returns while the kernel has one of its buffers, so they need only be borrowed.
//! * A ring in `idle` has no transfer. Rings are opened on demand, one for each concurrent batch.
#![expect(unsafe_code, reason = "adjacent buffers are joined, and the kernel fills them")]

use super::{IoRing, RingTransfer};
use crate::sync::locked;
use nix::libc::{iovec, preadv};
use std::fs::File;
use std::marker::PhantomData;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::ptr::with_exposed_provenance_mut;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fmt, io, thread};
use vm_memory::VolatileSlice;

/// Most reads of one batch in flight.
const DEPTH: usize = 256;
/// The same without io_uring, where each needs a thread.
const THREADS: usize = 16;
/// Delay before resubmitting reads for which the kernel had no memory.
const RETRY: Duration = Duration::from_millis(1);

/// A read of consecutive bytes.
#[derive(Debug)]
pub(crate) struct BatchRead<'a> {
    /// Its position on the device, in bytes.
    at: u64,
    /// The addresses of its buffers.
    memory: Vec<Range<usize>>,
    borrow: PhantomData<&'a mut [u8]>,
    is_complete: bool,
}

impl<'a> BatchRead<'a> {
    /// Buffers that are adjacent in memory are joined, because the kernel pins each separately.
    pub(crate) fn new(at: u64, buffers: impl IntoIterator<Item = &'a mut [u8]>) -> BatchRead<'a> {
        let mut memory = Vec::<Range<usize>>::new();
        for buffer in buffers {
            let start = buffer.as_mut_ptr().expose_provenance();
            match memory.last_mut().filter(|last| last.end == start) {
                Some(last) => last.end += buffer.len(),
                None => memory.push(start..start + buffer.len()),
            }
        }
        BatchRead { at, memory, borrow: PhantomData, is_complete: false }
    }

    fn read_blocking(&mut self, file: &File) {
        let part = |it: &Range<usize>| iovec {
            iov_base: with_exposed_provenance_mut(it.start),
            iov_len: it.len(),
        };
        let parts: Vec<iovec> = self.memory.iter().map(part).collect();
        // SAFETY: the parts are exactly the buffers that `self` has borrowed.
        let read =
            unsafe { preadv(file.as_raw_fd(), parts.as_ptr(), parts.len() as _, self.at as _) };
        self.is_complete = usize::try_from(read) == Ok(parts.iter().map(|it| it.iov_len).sum());
    }
}

/// A read in a ring, with its position in its batch.
struct Queued {
    nth: usize,
    at: u64,
    memory: Vec<Range<usize>>,
}

impl RingTransfer for Queued {
    fn offset(&self) -> u64 {
        self.at
    }

    fn buffers(&mut self) -> impl Iterator<Item = VolatileSlice<'_>> {
        self.memory.iter().map(|it| {
            // SAFETY: `read_in_ring` has borrowed the buffers, and outlasts this value.
            unsafe { VolatileSlice::new(with_exposed_provenance_mut(it.start), it.len()) }
        })
    }
}

/// The rings for the batches of one device.
#[derive(Default)]
pub(crate) struct BatchReader {
    idle: Mutex<Vec<IoRing<Queued>>>,
    /// A ring could not be opened, so no further one is tried.
    is_refused: AtomicBool,
}

impl fmt::Debug for BatchReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BatchReader").finish_non_exhaustive()
    }
}

impl BatchReader {
    /// Reads from a device of `blocks` blocks. Returns whether each read has filled its buffers.
    #[must_use]
    pub(crate) fn read(
        &self,
        file: &File,
        blocks: u64,
        mut reads: Vec<BatchRead<'_>>,
    ) -> Vec<bool> {
        if reads.len() <= 1 {
            reads.iter_mut().for_each(|read| read.read_blocking(file));
        } else if let Some(mut ring) = self.take_ring(file, blocks) {
            read_in_ring(&mut ring, file, &mut reads);
            locked(&self.idle).push(ring);
        } else {
            read_in_threads(file, &mut reads);
        }
        reads.iter().map(|read| read.is_complete).collect()
    }

    fn take_ring(&self, file: &File, blocks: u64) -> Option<IoRing<Queued>> {
        let idle = locked(&self.idle).pop();
        if idle.is_some() || self.is_refused.load(Ordering::Relaxed) {
            return idle;
        }
        let opened = IoRing::open(file, blocks, DEPTH);
        self.is_refused.fetch_or(opened.is_none(), Ordering::Relaxed);
        opened
    }
}

fn read_in_ring(ring: &mut IoRing<Queued>, file: &File, reads: &mut [BatchRead<'_>]) {
    for reads in reads.chunks_mut(DEPTH) {
        for (nth, read) in reads.iter_mut().enumerate() {
            ring.read(file, Queued { nth, at: read.at, memory: std::mem::take(&mut read.memory) });
        }
        while ring.room() < DEPTH {
            let waited = ring.ring.submit_and_wait(DEPTH - ring.room());
            if waited.is_err_and(|error| error.kind() != io::ErrorKind::Interrupted) {
                thread::sleep(RETRY);
            }
            while let Some((queued, is_complete)) = ring.poll() {
                reads[queued.nth].is_complete = is_complete;
            }
        }
    }
}

fn read_in_threads(file: &File, reads: &mut [BatchRead<'_>]) {
    let helpers = reads.len().min(THREADS) - 1;
    let left = Mutex::new(reads.iter_mut());
    let work = || std::iter::from_fn(|| locked(&left).next()).for_each(|it| it.read_blocking(file));
    thread::scope(|scope| {
        for _ in 0..helpers {
            let is_done = locked(&left).len() <= 1;
            // With fewer threads, the reads only take longer.
            if is_done || thread::Builder::new().spawn_scoped(scope, work).is_err() {
                break;
            }
        }
        work();
    });
}

#[cfg(test)]
mod tests {
    use super::{BatchRead, BatchReader, DEPTH};
    use std::io::Write;

    #[test]
    fn only_adjacent_buffers_are_joined() {
        let [a, b, _, d, e] = &mut [[0; 8]; 5];
        let read = BatchRead::new(0, [a, b, e, d].map(|it| &mut it[..]));
        assert!(read.memory.iter().map(|it| it.len()).eq([16, 8, 8]));
    }

    #[test]
    fn each_read_has_its_own_result_with_and_without_io_uring() {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&Vec::from_iter(0..200)).unwrap();
        for is_refused in [false, true] {
            let reader = BatchReader { is_refused: is_refused.into(), ..BatchReader::default() };
            let (mut buffers, at) = ([[0; 2]; 2 * DEPTH + 1], |nth: usize| (nth * 7) as u8);
            let reads = buffers.iter_mut().enumerate();
            let reads = reads.map(|(nth, it)| BatchRead::new(at(nth).into(), it.rchunks_mut(1)));
            for (nth, is_complete) in reader.read(&file, 1, reads.collect()).into_iter().enumerate()
            {
                assert_eq!(is_complete, at(nth) < 199);
                assert!(!is_complete || buffers[nth] == [at(nth) + 1, at(nth)]);
            }
        }
    }
}
