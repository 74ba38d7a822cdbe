//! Reads through io_uring: many per system call, without a thread for each.
//!
//! # Invariants
//!
//! * A queued read stays untouched in its slot until its completion, and the slots never move. If
//!   the ring is dropped before that, they are leaked.
//! * Submission never blocks on the device.
//! * Writes never use io_uring: one could outlive a killed process.
#![expect(unsafe_code, reason = "the kernel keeps using buffers after the call")]

use io_uring::{IoUring, opcode, types};
use nix::libc::iovec;
use outrider_hal::{BLOCK_BYTES, Block};
use rustix::io::{ReadWriteFlags, preadv2};
use std::fs::File;
use std::io::IoSliceMut;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

/// A read of consecutive bytes, which owns its buffers.
pub(crate) trait RingRead: Send + 'static {
    /// Its position on the device, in bytes.
    fn offset(&self) -> u64;

    /// The buffers to fill, in order.
    fn buffers(&mut self) -> impl Iterator<Item = &mut [u8]>;
}

/// A ring for the reads of one device.
pub(crate) struct ReadRing<R> {
    ring: IoUring,
    readiness: Arc<OwnedFd>,
    slots: Vec<Slot<R>>,
    free: Vec<usize>,
}

struct Slot<R> {
    read: Option<R>,
    /// The addresses of its buffers.
    parts: Vec<iovec>,
}

// SAFETY: the pointers are those of the buffers that the read owns, which may be sent.
unsafe impl<R: Send> Send for Slot<R> {}

impl<R: RingRead> ReadRing<R> {
    /// A ring for `depth` reads of a device of `blocks` blocks. `None` if io_uring is forbidden, as
    /// in most containers, or if the kernel would need a worker thread to read this file.
    pub(crate) fn open(file: &File, blocks: u64, depth: usize) -> Option<ReadRing<R>> {
        // Probe past EOF, so that no I/O reaches the device.
        let (mut block, at) = (Block::ZERO, (blocks + 1) * BLOCK_BYTES as u64);
        preadv2(file, &mut [IoSliceMut::new(&mut block.0)], at, ReadWriteFlags::NOWAIT).ok()?;
        let ring = IoUring::builder().dontfork().build(depth as u32).ok()?;
        ring.submit().ok()?;
        // SAFETY: the ring keeps it open.
        let fd = unsafe { BorrowedFd::borrow_raw(ring.as_raw_fd()) };
        let readiness = Arc::new(fd.try_clone_to_owned().ok()?);
        let slots = (0..depth).map(|_| Slot { read: None, parts: Vec::new() }).collect();
        Some(ReadRing { ring, readiness, slots, free: (0..depth).collect() })
    }

    /// A descriptor that is readable when [`poll`](Self::poll) has a completion.
    pub(crate) fn readiness(&self) -> Arc<OwnedFd> {
        Arc::clone(&self.readiness)
    }

    /// The number of further reads that it takes.
    pub(crate) fn room(&self) -> usize {
        self.free.len()
    }

    /// Queues a read, for which there must be [room](Self::room).
    pub(crate) fn read(&mut self, file: &File, read: R) {
        let index = self.free.pop().expect("the ring has room");
        let (slot, file, at) = (&mut self.slots[index], types::Fd(file.as_raw_fd()), read.offset());
        let part = |at: &mut [u8]| iovec { iov_base: at.as_mut_ptr().cast(), iov_len: at.len() };
        slot.parts.extend(slot.read.insert(read).buffers().map(part));
        let entry = opcode::Readv::new(file, slot.parts.as_ptr(), slot.parts.len() as u32);
        let entry = entry.offset(at).build().user_data(index as u64);
        // SAFETY: nothing else accesses the iovecs or the buffers until the completion: see the
        // invariants.
        let pushed = unsafe { self.ring.submission().push(&entry) };
        pushed.expect("the submission queue has an entry for each slot");
    }

    /// Submits the queued reads. Returns `false` if the kernel lacked memory for some, which stay
    /// queued for the next call.
    pub(crate) fn submit(&mut self) -> bool {
        let waiting = self.ring.submission().len();
        waiting == 0 || self.ring.submit().is_ok_and(|taken| taken == waiting)
    }

    /// Whether [`poll`](Self::poll) has a completion.
    pub(crate) fn is_ready(&mut self) -> bool {
        !self.ring.completion().is_empty()
    }

    /// A completed read, and whether it has filled its buffers.
    pub(crate) fn poll(&mut self) -> Option<(R, bool)> {
        let completion = self.ring.completion().next()?;
        let index = completion.user_data() as usize;
        let read = self.slots[index].read.take().expect("a completion has a read in flight");
        let len = self.slots[index].parts.drain(..).map(|part| part.iov_len).sum();
        self.free.push(index);
        Some((read, usize::try_from(completion.result()) == Ok(len)))
    }
}

impl<R> Drop for ReadRing<R> {
    fn drop(&mut self) {
        if self.free.len() < self.slots.len() {
            std::mem::forget(std::mem::take(&mut self.slots));
        }
    }
}
