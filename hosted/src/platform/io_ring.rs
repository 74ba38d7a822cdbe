//! Transfers through io_uring: many per system call, without a thread for each.
//!
//! A kernel that lacks memory refuses a submission, for any length of time. Its entries then stay
//! in the submission queue, where the next system call would start them, although the lease may
//! have ended meanwhile. An entry cannot be taken out of that queue. But the kernel reads the
//! lengths of its buffers only when it takes it, so a write is *withdrawn* by setting them to 0.
//!
//! # Invariants
//!
//! * A queued transfer stays untouched in its slot until its completion, and the slots never move.
//!   If the ring is dropped before that, they are leaked.
//! * Submission never blocks on the device.
//! * The lease is checked before each system call that can start a write.
//! * A write can outlive a killed process. So it goes through an [`AsyncWriter`], and the ring
//!   keeps the lock files of the write barrier open: Linux closes them after its last request.
#![expect(unsafe_code, reason = "the kernel keeps using buffers after the call")]

use crate::platform::async_writes::AsyncWriter;
use io_uring::{IoUring, opcode, types};
use nix::libc::iovec;
use outrider_core::mutant;
use outrider_core::reservation::Passage;
use outrider_hal::{BLOCK_BYTES, Block};
use rustix::io::{Errno, ReadWriteFlags, preadv2};
use std::fs::File;
use std::io::{self, IoSliceMut, PipeWriter};
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use vm_memory::VolatileSlice;

pub(crate) mod batch;

/// A transfer of consecutive bytes, which owns its buffers.
pub(crate) trait RingTransfer: Send + 'static {
    /// Its position on the device, in bytes.
    fn offset(&self) -> u64;

    /// The buffers, in order.
    fn buffers(&mut self) -> impl Iterator<Item = VolatileSlice<'_>>;

    /// Further buffers of a write, which other threads may read meanwhile.
    fn shared_buffers(&self) -> impl Iterator<Item = &[u8]> {
        std::iter::empty()
    }
}

/// A ring for the transfers of one device.
pub(crate) struct IoRing<R> {
    ring: IoUring,
    readiness: Arc<OwnedFd>,
    slots: Vec<Slot<R>>,
    free: Vec<usize>,
    /// The serial numbers of the last queued transfer and of the last queued write, or 0.
    last_serial: u64,
    last_write_serial: u64,
    /// Whether it has the barrier's lock files; `None` before the first write.
    has_lock_files: Option<bool>,
    /// The writing end of its probe.
    probed: Option<PipeWriter>,
}

struct Slot<R> {
    transfer: Option<R>,
    /// Set for a write.
    writer: Option<Arc<AsyncWriter>>,
    /// The addresses of its buffers.
    parts: Vec<iovec>,
    /// Its place in the order of queueing, in which the kernel takes the transfers.
    serial: u64,
    is_withdrawn: bool,
}

impl<R> Slot<R> {
    fn empty() -> Slot<R> {
        Slot { transfer: None, writer: None, parts: Vec::new(), serial: 0, is_withdrawn: false }
    }
}

// SAFETY: the pointers are those of the buffers that the transfer owns, which may be sent.
unsafe impl<R: Send> Send for Slot<R> {}

impl<R: RingTransfer> IoRing<R> {
    /// A ring for `depth` transfers on a device of `blocks` blocks. `None` if io_uring is
    /// forbidden, as in most containers, or if the kernel would need a thread to read this file.
    pub(crate) fn open(file: &File, blocks: u64, depth: usize) -> Option<IoRing<R>> {
        // Probe past EOF, so that no I/O reaches the device.
        let (mut block, at) = (Block::ZERO, (blocks + 1) * BLOCK_BYTES as u64);
        preadv2(file, &mut [IoSliceMut::new(&mut block.0)], at, ReadWriteFlags::NOWAIT).ok()?;
        let ring = IoUring::builder().dontfork().build(depth as u32).ok()?;
        ring.submit().ok()?;
        // SAFETY: the ring keeps it open.
        let fd = unsafe { BorrowedFd::borrow_raw(ring.as_raw_fd()) };
        let readiness = Arc::new(fd.try_clone_to_owned().ok()?);
        Some(IoRing {
            ring,
            readiness,
            slots: (0..depth).map(|_| Slot::empty()).collect(),
            free: (0..depth).collect(),
            last_serial: 0,
            last_write_serial: 0,
            has_lock_files: None,
            probed: None,
        })
    }

    /// A descriptor that is readable when [`poll`](Self::poll) has a completion.
    pub(crate) fn readiness(&self) -> Arc<OwnedFd> {
        Arc::clone(&self.readiness)
    }

    /// A non-blocking pipe that ends when the ring is closed and all its transfers have ended. Call
    /// this before the first transfer.
    pub(crate) fn open_probe(&mut self) -> io::Result<OwnedFd> {
        let (reader, writer) = io::pipe()?;
        rustix::io::ioctl_fionbio(&reader, true)?;
        self.ring.submitter().register_files(&[writer.as_raw_fd()])?;
        self.probed = Some(writer);
        Ok(reader.into())
    }

    /// The number of further transfers that it takes.
    pub(crate) fn room(&self) -> usize {
        self.free.len()
    }

    /// Queues a read, for which there must be [room](Self::room).
    pub(crate) fn read(&mut self, file: &File, read: R) {
        self.push(file, read, None);
    }

    /// Queues a write, for which there must be room. Returns it if it must be a blocking one.
    pub(crate) fn write(&mut self, writer: &Arc<AsyncWriter>, write: R) -> Result<(), R> {
        let register = || {
            let mut files: Vec<_> =
                writer.barrier.lock_files().iter().map(File::as_raw_fd).collect();
            if files.is_empty() {
                return true;
            }
            let (submitter, probed) = (self.ring.submitter(), self.probed.as_ref());
            files.extend(probed.map(PipeWriter::as_raw_fd));
            (probed.is_none() || submitter.unregister_files().is_ok())
                && submitter.register_files(&files).is_ok()
        };
        if !*self.has_lock_files.get_or_insert_with(register)
            || writer.barrier.begin() != Passage::Open
        {
            return Err(write);
        }
        self.push(&writer.file, write, Some(Arc::clone(writer)));
        self.last_write_serial = self.last_serial;
        Ok(())
    }

    fn push(&mut self, file: &File, transfer: R, writer: Option<Arc<AsyncWriter>>) {
        let index = self.free.pop().expect("the ring has room");
        let (slot, file, at) =
            (&mut self.slots[index], types::Fd(file.as_raw_fd()), transfer.offset());
        let part = |at: VolatileSlice<'_>| iovec {
            iov_base: at.ptr_guard_mut().as_ptr().cast(),
            iov_len: at.len(),
        };
        let transfer = slot.transfer.insert(transfer);
        slot.parts.extend(transfer.buffers().map(part));
        if writer.is_some() {
            let shared =
                |at: &[u8]| iovec { iov_base: at.as_ptr().cast_mut().cast(), iov_len: at.len() };
            slot.parts.extend(transfer.shared_buffers().map(shared));
        }
        slot.writer = writer;
        self.last_serial += 1;
        slot.serial = self.last_serial;

        let (parts, count) = (slot.parts.as_ptr(), slot.parts.len() as u32);
        let entry = match slot.writer {
            Some(_) => opcode::Writev::new(file, parts, count).offset(at).build(),
            None => opcode::Readv::new(file, parts, count).offset(at).build(),
        };
        let entry = entry.user_data(index as u64);
        // SAFETY: the iovecs and the buffers stay in place until the completion, and this process
        // holds no reference to bytes that the kernel changes: see the invariants.
        let pushed = unsafe { self.ring.submission().push(&entry) };
        pushed.expect("the submission queue has an entry for each slot");
    }

    /// Submits what is queued. Returns `false` if the kernel lacked memory for some, which stay
    /// queued for the next call. Unless the caller `has_lease`, the queued writes complete as
    /// failed, and write nothing.
    pub(crate) fn submit(&mut self, has_lease: impl FnOnce() -> bool) -> bool {
        let waiting = self.ring.submission().len();
        if waiting == 0 {
            return true;
        }

        let last_taken_serial = self.last_serial - waiting as u64;
        if self.last_write_serial > last_taken_serial {
            super::generation::check();
            if !has_lease() {
                self.withdraw_writes_after(last_taken_serial);
            }
        }

        self.ring.submit().is_ok_and(|taken| taken == waiting)
    }

    /// Empties the writes that follow this serial number. The kernel must not have taken them.
    fn withdraw_writes_after(&mut self, serial: u64) {
        mutant!(TransferOutlivesLease => return);
        for slot in self.slots.iter_mut().filter(|slot| slot.serial > serial) {
            assert!(slot.transfer.is_some(), "a transfer completes only after its submission");
            if slot.writer.is_some() {
                slot.is_withdrawn = true;
                slot.parts.iter_mut().for_each(|part| part.iov_len = 0);
            }
        }
    }

    /// Whether [`poll`](Self::poll) has a completion.
    pub(crate) fn is_ready(&mut self) -> bool {
        !self.ring.completion().is_empty()
    }

    /// A completed transfer, and whether it has moved all its bytes.
    pub(crate) fn poll(&mut self) -> Option<(R, bool)> {
        let completion = self.ring.completion().next()?;
        let index = completion.user_data() as usize;
        let transfer = self.slots[index].transfer.take().expect("a transfer is in flight");
        if let Some(writer) = self.slots[index].writer.take() {
            let error =
                (completion.result() < 0).then(|| Errno::from_raw_os_error(-completion.result()));
            // A write that the barrier now holds has failed, so the caller repeats it.
            let _ = writer.barrier.end(error);
        }
        let len = self.slots[index].parts.drain(..).map(|part| part.iov_len).sum();
        let is_withdrawn = std::mem::take(&mut self.slots[index].is_withdrawn);
        assert!(!is_withdrawn || completion.result() <= 0, "a withdrawn write writes nothing");
        self.free.push(index);
        Some((transfer, !is_withdrawn && usize::try_from(completion.result()) == Ok(len)))
    }
}

impl<R> Drop for IoRing<R> {
    fn drop(&mut self) {
        if self.free.len() < self.slots.len() {
            std::mem::forget(std::mem::take(&mut self.slots));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{AsyncWriter, IoRing, RingTransfer};
    use outrider_cluster::needs::skip;
    use std::io::Write;
    use std::sync::Arc;
    use vm_memory::VolatileSlice;

    /// A transfer of one byte.
    struct Byte {
        at: u64,
        value: [u8; 1],
    }

    impl RingTransfer for Byte {
        fn offset(&self) -> u64 {
            self.at
        }

        fn buffers(&mut self) -> impl Iterator<Item = VolatileSlice<'_>> {
            std::iter::once(VolatileSlice::from(&mut self.value[..]))
        }
    }

    /// Submits writes of the bytes 0, 1 and 3 of a file, and a read of byte 2. There is no lease
    /// for the second write and the read. Returns whether each was complete, and the file.
    fn transfer_around_a_lapse() -> Option<([bool; 4], Vec<u8>)> {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(b"----").unwrap();
        let Some(mut ring) = IoRing::open(file.as_file(), 1, 4) else {
            skip("io_uring for temporary files");
            return None;
        };
        let (writer, _probe) = AsyncWriter::open(file.as_file(), Arc::default()).unwrap();
        let writer = Arc::new(writer);
        let byte = |at| Byte { at, value: *b"w" };

        assert!(ring.write(&writer, byte(0)).is_ok());
        assert!(ring.submit(|| true));
        assert!(ring.write(&writer, byte(1)).is_ok());
        ring.read(file.as_file(), byte(2));
        assert!(ring.submit(|| false));
        assert!(ring.write(&writer, byte(3)).is_ok());
        assert!(ring.submit(|| true));

        let mut are_complete = [false; 4];
        ring.ring.submit_and_wait(4).unwrap();
        for _ in 0..4 {
            let (byte, is_complete) = ring.poll().unwrap();
            are_complete[byte.at as usize] = is_complete;
        }
        Some((are_complete, std::fs::read(file.path()).unwrap()))
    }

    #[test]
    fn only_writes_that_are_submitted_without_the_lease_fail() {
        let Some((are_complete, contents)) = transfer_around_a_lapse() else { return };
        assert_eq!(are_complete, [true, false, true, true]);
        assert_eq!(contents, b"w--w");
    }

    #[cfg(debug_assertions)]
    #[test]
    fn submission_after_the_lease_is_caught() {
        outrider_core::mutant::activate(Some(outrider_core::mutant::Mutant::TransferOutlivesLease));
        let Some((_, contents)) = transfer_around_a_lapse() else { return };
        assert_eq!(contents, b"ww-w");
    }
}
