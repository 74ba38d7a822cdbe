//! The requests of a guest that are in progress, and their transfers.
//!
//! A transfer of whole blocks goes through io_uring, between guest memory and the device. Any other
//! is passed to the I/O workers with a copy. So is one that must wait for the lease, the write
//! barrier or an earlier write, and one that has failed: a guest may change a buffer in flight,
//! which a device with digests refuses.
//!
//! # Invariants
//!
//! * A request has one operation in the client at a time, and that has one transfer.
//! * The client learns of a transfer's end when the ring has none of its parts, and the data cache
//!   none of the blocks that it wrote.

use super::Event;
use super::image::Image;
use super::mappings::has_faulted;
use super::request::{Buffers, Command, DiskRequest, SECTOR, Status};
use crate::fuse::Buffer;
use crate::mount::inbox::Notice;
use crate::platform::io_ring::{IoRing, RingTransfer};
use outrider_core::client::op::{
    Direction, FallocateMode, IO_BYTES_MAX, IoRange, Op, OpError, Place, Reply, RequestId,
    Transfer, WriteAt,
};
use outrider_hal::{BLOCK_BYTES, BlockNo};
use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use vm_memory::{GuestMemoryMmap, VolatileSlice};

/// Most requests of an export in flight: half of those that the client runs at once.
const REQUESTS_MAX: usize = 64;
/// The requests that are started, and the transfers that are ended, in one turn. With whole queues,
/// the guest, this thread and the device would take turns instead of working together.
pub(super) const BATCH: usize = 8;
/// Most parts of transfers in the ring.
const RING_DEPTH: usize = 256;

/// A request, and its place in the guest's queues.
pub(super) struct Taken {
    pub(super) queue: usize,
    pub(super) head: u16,
    pub(super) request: DiskRequest,
    pub(super) memory: Arc<GuestMemoryMmap>,
    /// The guest sends no flushes, so a write must be durable when it ends.
    pub(super) is_write_through: bool,
}

struct Running {
    taken: Taken,
    /// The bytes of data that earlier operations have moved.
    done: usize,
    /// The byte of the data from which this operation's transfers are passed on.
    copied_from: Option<usize>,
    /// The transfer in the ring, the number of its parts there, and whether one has failed.
    transfer: Option<Transfer>,
    parts: usize,
    has_failed: bool,
}

impl Running {
    /// The position in the request's data of this offset in the file.
    fn position(&self, at: u64) -> usize {
        match self.taken.request.command {
            Command::Read(start) | Command::Write(start) => (at - start) as usize,
            _ => unreachable!("only reads and writes have transfers"),
        }
    }

    fn buffers(&self, at: u64, len: usize) -> Buffers {
        let from = self.position(at);
        self.taken.request.data.within(from..from + len)
    }
}

/// One range of a transfer.
struct Part {
    id: RequestId,
    offset: u64,
    buffers: Buffers,
    memory: Arc<GuestMemoryMmap>,
}

impl RingTransfer for Part {
    fn offset(&self) -> u64 {
        self.offset
    }

    fn buffers(&mut self) -> impl Iterator<Item = VolatileSlice<'_>> {
        self.buffers.slices(&self.memory)
    }
}

/// The requests of one export.
pub(super) struct InFlight {
    running: BTreeMap<RequestId, Box<Running>>,
    ring: Option<IoRing<Part>>,
    /// The requests that have ended, for the guest.
    pub(super) ended: Vec<(Taken, Status)>,
    /// The kernel has not heard of a write.
    has_written: bool,
}

impl InFlight {
    pub(super) fn new(image: &Image) -> InFlight {
        let device = image.requests.workers().device();
        let ring = IoRing::open(&device.file, device.blocks(), RING_DEPTH);
        InFlight { running: BTreeMap::new(), ring, ended: Vec::new(), has_written: false }
    }

    /// A descriptor that is readable when a transfer has ended.
    pub(super) fn readiness(&self) -> Option<Arc<OwnedFd>> {
        self.ring.as_ref().map(IoRing::readiness)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.running.is_empty() && self.ended.is_empty()
    }

    pub(super) fn has_room(&self) -> bool {
        self.running.len() + self.ended.len() < REQUESTS_MAX
    }

    /// Fails the requests that wait, for example for offline data.
    pub(super) fn cancel(&self, image: &Image) {
        let waiting = self.running.iter().filter(|(_, running)| running.parts == 0);
        waiting.for_each(|(id, _)| image.requests.cancel(*id));
    }

    /// Starts a request, or the part of it after `done` bytes.
    pub(super) fn begin(&mut self, image: &Image, taken: Taken, done: usize) {
        let Some(handle) = image.handle() else { return self.end(image, taken, Status::Error) };
        let (ino, DiskRequest { command, data, .. }) = (image.export.spec.ino, &taken.request);
        let len = (data.bytes() - done).min(IO_BYTES_MAX as usize) as u32;
        let op = match *command {
            Command::Read(at) => Op::Read { ino, handle, at: at + done as u64, len },
            Command::Write(at) => {
                let (at, sync) = (WriteAt::Disk(at + done as u64), taken.is_write_through);
                Op::Write { ino, handle, at, len, clear_setid: true, sync }
            }
            Command::Flush => Op::Fsync { ino, handle, data_only: true },
            Command::Zero { at, len, frees } => {
                let mode =
                    if frees { FallocateMode::PunchHole } else { FallocateMode::ZeroKeepSize };
                Op::Fallocate { ino, handle, at, len, mode }
            }
            Command::Identify => {
                data.write(&taken.memory, format!("{:\0<20}", ino.0).as_bytes());
                return self.end(image, taken, Status::Ok);
            }
            Command::End(status) => return self.end(image, taken, status),
        };
        let running =
            Running { taken, done, copied_from: None, transfer: None, parts: 0, has_failed: false };
        self.running.insert(image.submit(op), Box::new(running));
    }

    /// Counts a request, and leaves it for the guest.
    pub(super) fn end(&mut self, image: &Image, taken: Taken, status: Status) {
        let bytes = taken.request.data.bytes() as u64;
        let events: &[(Event, u64)] = match taken.request.command {
            _ if status != Status::Ok => &[(Event::Error, 1)],
            Command::Read(_) => &[(Event::Read, 1), (Event::BytesRead, bytes)],
            Command::Write(_) => &[(Event::Write, 1), (Event::BytesWritten, bytes)],
            Command::Flush => &[(Event::Flush, 1)],
            Command::Zero { .. } => &[(Event::Discard, 1)],
            Command::Identify | Command::End(_) => &[],
        };
        events.iter().for_each(|(event, by)| image.export.count(*event, *by));
        self.has_written |= matches!(taken.request.command, Command::Write(_));
        self.ended.push((taken, status));
    }

    /// Handles the transfers that have ended, and the client's answers. Returns false if the kernel
    /// has not taken all new transfers.
    pub(super) fn advance(&mut self, image: &Image) -> bool {
        for _ in 0..BATCH {
            let Some((part, is_complete)) = self.ring.as_mut().and_then(IoRing::poll) else {
                break;
            };
            let running = self.running.get_mut(&part.id).expect("its request is running");
            (running.parts, running.has_failed) =
                (running.parts - 1, running.has_failed || !is_complete);
            if let Command::Write(_) = running.taken.request.command {
                let first = BlockNo(part.offset / BLOCK_BYTES as u64);
                image.requests.workers().device().cache.invalidate(first, part.buffers.bytes());
            }
            end_transfer(image, part.id, running);
        }
        for (id, notice) in image.export.inbox.take() {
            match notice {
                Notice::Transfer(transfer) => self.begin_transfer(image, id, transfer),
                Notice::Done(result, data) => self.on_done(image, id, result, &data),
            }
        }
        if std::mem::take(&mut self.has_written) {
            image.requests.note_internal_writes(image.export.spec.ino);
        }
        self.ring.as_mut().is_none_or(IoRing::submit)
    }

    fn begin_transfer(&mut self, image: &Image, id: RequestId, transfer: Transfer) {
        let running = self.running.get_mut(&id).expect("the request is running");
        let (workers, memory) = (image.requests.workers(), Arc::clone(&running.taken.memory));
        let device = workers.device();
        let may_begin =
            running.copied_from.is_none() && !has_faulted() && workers.can_begin(&transfer);
        let queue = |&IoRange { at, len, place }: &IoRange| {
            let buffers = running.buffers(at, len as usize);
            let ((Place::Blocks(first), _) | (Place::Unwritten(first), Direction::Write)) =
                (place, transfer.direction)
            else {
                buffers.write(&memory, &vec![0; len as usize]);
                return Some(());
            };
            let is_aligned = (at | u64::from(len)).is_multiple_of(BLOCK_BYTES as u64)
                && buffers
                    .parts()
                    .iter()
                    .all(|(at, len)| (at.0 | *len as u64).is_multiple_of(SECTOR));
            let ring = self.ring.as_mut().filter(|ring| is_aligned && ring.room() > 0)?;
            let offset = device.ring_offset(first, len as usize)?;
            let part = Part { id, offset, buffers, memory: Arc::clone(&memory) };
            match transfer.direction {
                Direction::Read => ring.read(&device.file, part),
                Direction::Write => ring.write(device.async_writer.get()?, part).ok()?,
            }
            running.parts += 1;
            Some(())
        };
        let is_queued = may_begin && transfer.ranges.iter().try_for_each(queue).is_some();
        (running.has_failed, running.transfer) = (!is_queued, Some(transfer));
        end_transfer(image, id, running);
    }

    fn on_done(
        &mut self,
        image: &Image,
        id: RequestId,
        result: Result<Reply, OpError>,
        read: &[u8],
    ) {
        let Running { mut taken, done, copied_from, .. } =
            *self.running.remove(&id).expect("the request is running");
        match result {
            Ok(Reply::Count(count @ 1..)) => {
                let end = done + count as usize;
                if let Some(from) = copied_from {
                    let bytes = read.get(from - done..).unwrap_or_default();
                    taken.request.data.within(from..end).write(&taken.memory, bytes);
                }
                match end < taken.request.data.bytes() {
                    true => self.begin(image, taken, end),
                    false => self.end(image, taken, Status::Ok),
                }
            }
            Ok(Reply::Empty)
                if taken.is_write_through && taken.request.command != Command::Flush =>
            {
                taken.request.command = Command::Flush;
                self.begin(image, taken, 0);
            }
            Ok(Reply::Empty) => self.end(image, taken, Status::Ok),
            failure => {
                image.export.log_failure(failure.err());
                self.end(image, taken, Status::Error);
            }
        }
    }
}

/// Reports a transfer, or passes it to the I/O workers, once the ring has none of its parts.
fn end_transfer(image: &Image, id: RequestId, running: &mut Running) {
    let Some(transfer) = running.transfer.take_if(|_| running.parts == 0) else { return };
    if !running.has_failed {
        return image.requests.end_own_transfer(id);
    }
    image.export.count(Event::Copy, 1);
    let (at, len) = (transfer.ranges[0].at, transfer.ranges.iter().map(|it| it.len as usize).sum());
    running.copied_from = Some(running.position(at).min(running.copied_from.unwrap_or(usize::MAX)));
    let copy = (transfer.direction == Direction::Write).then(|| {
        let mut copy = Buffer::new(len);
        running.buffers(at, len).read(&running.taken.memory, &mut copy);
        copy
    });
    // A write without data fails.
    image.requests.pass_transfer(id, transfer, copy.filter(|_| !has_faulted()));
}
