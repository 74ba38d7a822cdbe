//! Reads through io_uring: many per system call, without a thread for each.
//!
//! # Invariants
//!
//! * A submitted request stays untouched in `Ring::in_flight` until its completion. Its blocks are
//!   `'static`, so if the ring is dropped, only the kernel still refers to them.
//! * Submission never blocks on the device.
#![expect(unsafe_code, reason = "the kernel keeps using buffers after the call")]

use super::QUEUE_DEPTH;
use super::neighbours::{Requests, blocks, target};
use io_uring::{IoUring, opcode, types};
use nix::libc::iovec;
use outrider_hal::{BLOCK_BYTES, Block};
use rustix::io::{ReadWriteFlags, preadv2};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::IoSliceMut;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

/// Opens a ring for a device of `blocks` blocks, with a descriptor that is readable when there is a
/// completion. `None` if io_uring is forbidden, as in most containers, or if the kernel would need
/// a worker thread to read this file.
pub(crate) fn open_ring(file: &File, blocks: u64, entries: u32) -> Option<(IoUring, OwnedFd)> {
    // Probe past EOF, so that no I/O reaches the device.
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
    in_flight: BTreeMap<u64, Read>,
    reads: u64,
}

struct Read {
    requests: Requests,
    /// The addresses of the requests' blocks.
    parts: Vec<iovec>,
}

// SAFETY: the pointers are those of the blocks that the requests own, which may be sent.
unsafe impl Send for Read {}

impl Ring {
    /// A ring for a device of `blocks` blocks, if [one is available](open_ring).
    pub(super) fn new(file: Arc<File>, blocks: u64) -> Option<Ring> {
        let (ring, readiness) = open_ring(&file, blocks, QUEUE_DEPTH as u32)?;
        let readiness = Arc::new(readiness);
        Some(Ring { ring, readiness, file, in_flight: BTreeMap::new(), reads: 0 })
    }

    /// A descriptor that is readable when [`poll`](Self::poll) has a completion.
    pub(super) fn readiness(&self) -> Arc<OwnedFd> {
        Arc::clone(&self.readiness)
    }

    /// Queues one read of consecutive blocks.
    pub(super) fn read(&mut self, mut requests: Requests) {
        let (_, first) = target(&requests[0].op).expect("the request is a read");
        let part = |at: &mut [u8]| iovec { iov_base: at.as_mut_ptr().cast(), iov_len: at.len() };
        let parts = blocks(&mut requests).map(part).collect();
        self.reads += 1;
        let read = self.in_flight.entry(self.reads).or_insert(Read { requests, parts });
        let file = types::Fd(self.file.as_raw_fd());
        let entry = opcode::Readv::new(file, read.parts.as_ptr(), read.parts.len() as u32);
        let entry = entry.offset(first * BLOCK_BYTES as u64).build().user_data(self.reads);
        // SAFETY: the iovecs are on the heap, and the kernel copies them when it consumes the
        // entry. Nothing else accesses the blocks until the completion: see the invariants.
        let pushed = unsafe { self.ring.submission().push(&entry) };
        pushed.expect("the submission queue is as deep as the device's queue");
    }

    /// Submits the queued reads. Returns `false` if the kernel lacked memory for some, which stay
    /// queued for the next call.
    pub(super) fn submit(&mut self) -> bool {
        let waiting = self.ring.submission().len();
        waiting == 0 || self.ring.submit().is_ok_and(|taken| taken == waiting)
    }

    /// The requests of a completed read, as an error if the read failed or was short.
    pub(super) fn poll(&mut self) -> Option<Result<Requests, Requests>> {
        let completion = self.ring.completion().next()?;
        let read = self
            .in_flight
            .remove(&completion.user_data())
            .expect("a completion has a read in flight");
        let is_complete =
            usize::try_from(completion.result()) == Ok(read.requests.len() * BLOCK_BYTES);
        Some(if is_complete { Ok(read.requests) } else { Err(read.requests) })
    }
}
