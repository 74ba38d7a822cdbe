//! Reads through io_uring: any number of them for one system call, and no thread for each.
//!
//! # Invariants
//!
//! * Requests that the kernel has stay here, untouched, until it says that it is through with them.
//!   Their blocks live for ever, so those of a ring that is dropped are nobody's but the kernel's.
//! * Submitting never waits for the device.
//!
//! What this module deliberately doesn't know: why a read has failed.
#![expect(unsafe_code, reason = "the kernel is lent memory for longer than a call")]

use super::QUEUE;
use super::neighbours::{Requests, blocks, place};
use io_uring::{IoUring, opcode, types};
use nix::libc::iovec;
use outrider_hal::{BLOCK_BYTES, Block};
use rustix::io::{ReadWriteFlags, preadv2};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::IoSliceMut;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

/// A ring for a device of so many blocks, and what can be read when it has a completion. None where
/// io_uring is forbidden, as in most containers, or where the kernel would need a thread of its own
/// to read this file.
pub(crate) fn open_ring(file: &File, blocks: u64, entries: u32) -> Option<(IoUring, OwnedFd)> {
    // Behind the end, so that the device isn't asked.
    let (mut block, at) = (Block::ZERO, (blocks + 1) * BLOCK_BYTES as u64);
    preadv2(file, &mut [IoSliceMut::new(&mut block.0)], at, ReadWriteFlags::NOWAIT).ok()?;
    let ring = IoUring::builder().dontfork().build(entries).ok()?;
    ring.submit().ok()?;
    // SAFETY: the ring keeps it open.
    let fd = unsafe { BorrowedFd::borrow_raw(ring.as_raw_fd()) };
    let readiness = fd.try_clone_to_owned().ok()?;
    Some((ring, readiness))
}

/// The ring of one device.
pub(super) struct Ring {
    ring: IoUring,
    readiness: Arc<OwnedFd>,
    file: Arc<File>,
    under_way: BTreeMap<u64, Read>,
    reads: u64,
}

struct Read {
    requests: Requests,
    /// Where their blocks are.
    parts: Vec<iovec>,
}

// SAFETY: the pointers are those of the blocks that the requests own, which may be sent.
unsafe impl Send for Read {}

impl Ring {
    /// For a device of so many blocks, if it can [have one](open_ring).
    pub(super) fn new(file: Arc<File>, blocks: u64) -> Option<Ring> {
        let (ring, readiness) = open_ring(&file, blocks, QUEUE as u32)?;
        let readiness = Arc::new(readiness);
        Some(Ring { ring, readiness, file, under_way: BTreeMap::new(), reads: 0 })
    }

    /// It can be read when [`poll`](Self::poll) has something.
    pub(super) fn readiness(&self) -> Arc<OwnedFd> {
        Arc::clone(&self.readiness)
    }

    /// Takes reads of blocks that follow each other.
    pub(super) fn read(&mut self, mut requests: Requests) {
        let (_, first) = place(&requests[0].op).expect("it is a read");
        let part = |at: &mut [u8]| iovec { iov_base: at.as_mut_ptr().cast(), iov_len: at.len() };
        let parts = blocks(&mut requests).map(part).collect();
        self.reads += 1;
        let read = self.under_way.entry(self.reads).or_insert(Read { requests, parts });
        let file = types::Fd(self.file.as_raw_fd());
        let entry = opcode::Readv::new(file, read.parts.as_ptr(), read.parts.len() as u32);
        let entry = entry.offset(first * BLOCK_BYTES as u64).build().user_data(self.reads);
        // SAFETY: the list is on the heap, and the kernel has copied it when it has taken the
        // entry. Nobody else has the blocks until the completion has come: see the invariants.
        let pushed = unsafe { self.ring.submission().push(&entry) };
        pushed.expect("there is an entry for each request that the device takes");
    }

    /// Hands them to the kernel. `false` if it has had no memory for some: they wait for the next
    /// call.
    pub(super) fn submit(&mut self) -> bool {
        let waiting = self.ring.submission().len();
        waiting == 0 || self.ring.submit().is_ok_and(|taken| taken == waiting)
    }

    /// The requests of a read that has ended; an error if not all their blocks were read.
    pub(super) fn poll(&mut self) -> Option<Result<Requests, Requests>> {
        let ended = self.ring.completion().next()?;
        let read = self.under_way.remove(&ended.user_data()).expect("it was submitted");
        let is_whole = usize::try_from(ended.result()) == Ok(read.requests.len() * BLOCK_BYTES);
        Some(if is_whole { Ok(read.requests) } else { Err(read.requests) })
    }
}
