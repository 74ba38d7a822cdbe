//! One range of an export's transfer, on its way through io_uring.
//!
//! # Invariants
//!
//! * Sums are those of the bytes that the device has transferred. A guest can change its buffers at
//!   any time, so a transfer with sums uses a copy.

use super::request::Buffers;
use crate::fuse::Buffer;
use crate::platform::io_ring::RingTransfer;
use outrider_core::client::op::{BlockSums, Direction, RequestId, Transfer};
use outrider_core::mutant;
use std::sync::Arc;
use vm_memory::{GuestMemoryMmap, VolatileSlice};

/// One range of a transfer.
pub(super) struct Part {
    pub(super) id: RequestId,
    /// Its place on the device.
    pub(super) offset: u64,
    buffers: Buffers,
    memory: Arc<GuestMemoryMmap>,
    /// What the device transfers in place of the guest's buffers.
    copy: Option<Buffer>,
}

impl Part {
    /// A transfer with sums must have only this part.
    pub(super) fn new(
        id: RequestId,
        offset: u64,
        buffers: Buffers,
        memory: Arc<GuestMemoryMmap>,
        transfer: &Transfer,
    ) -> Part {
        let mut copy = transfer.sums.map(|_| Buffer::new(buffers.bytes()));
        if let Some(copy) = copy.as_mut().filter(|_| transfer.direction == Direction::Write) {
            buffers.read(&memory, copy);
        }
        Part { id, offset, buffers, memory, copy }
    }

    pub(super) fn bytes(&self) -> usize {
        self.buffers.bytes()
    }

    /// Ends a part that the device has completed. Returns its sums, if the transfer wants them.
    pub(super) fn finish(&self, transfer: &Transfer) -> Option<BlockSums> {
        let copy = self.copy.as_deref()?;

        // The guest may not use these bytes before the client has verified them.
        if transfer.direction == Direction::Read {
            self.buffers.write(&self.memory, copy);
        }
        transfer.sum(transfer.ranges[0].at, copy)
    }
}

impl RingTransfer for Part {
    fn offset(&self) -> u64 {
        self.offset
    }

    fn buffers(&mut self) -> impl Iterator<Item = VolatileSlice<'_>> {
        let copy = self.copy.as_deref_mut().map(VolatileSlice::from);
        mutant!(GuestBufferSummed => let copy = copy.filter(|_| false));
        let of_guest = copy.is_none().then(|| self.buffers.slices(&self.memory));
        of_guest.into_iter().flatten().chain(copy)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use outrider_core::client::op::{IoRange, Place};
    use outrider_core::format::Ino;
    use outrider_core::format::checksums::Unit;
    use outrider_hal::{BLOCK_BYTES, BlockNo};
    use vm_memory::GuestAddress;

    /// Whether a write has the sums of what the device takes, if the guest changes its buffer.
    fn sums_are_those_of_the_written_bytes() -> bool {
        let memory = GuestMemoryMmap::from_ranges(&[(GuestAddress(0), BLOCK_BYTES)]).unwrap();
        let memory = Arc::new(memory);
        let mut buffers = Buffers::default();
        buffers.push(&memory, GuestAddress(0), BLOCK_BYTES as u64).unwrap();

        let range = IoRange { at: 0, len: BLOCK_BYTES as u32, place: Place::Blocks(BlockNo(9)) };
        let mut write = Transfer::new(Ino(2), 1 << 20, Direction::Write, [range].into());
        write.sums = Some(Unit::Small);

        buffers.write(&memory, &[1; BLOCK_BYTES]);
        let mut part = Part::new(RequestId(1), 0, buffers.clone(), Arc::clone(&memory), &write);
        buffers.write(&memory, &[2; BLOCK_BYTES]);
        let mut written = [0u8; BLOCK_BYTES];
        part.buffers().next().unwrap().copy_to(&mut written);
        buffers.write(&memory, &[3; BLOCK_BYTES]);

        part.finish(&write).unwrap() == write.sum(0, &written).unwrap()
    }

    #[test]
    fn guest_may_change_its_buffer_in_flight() {
        assert!(sums_are_those_of_the_written_bytes());
    }

    #[cfg(debug_assertions)]
    #[test]
    fn summed_guest_buffer_is_caught() {
        use outrider_core::mutant::{Mutant, activate};
        activate(Some(Mutant::GuestBufferSummed));
        assert!(!sums_are_those_of_the_written_bytes());
    }
}
