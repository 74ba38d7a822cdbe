//! The requests of a guest that are in progress, and their transfers.
//!
//! A guest's *request* becomes one or more *operations* of the client. For a read or a write, the
//! client hands back a *transfer*, which says where the data is on the device. Each of its ranges
//! in the ring is a *part*. See `docs/internals/mount/disks.md`.
//!
//! A transfer of whole blocks, or of whole sectors of written blocks, goes through io_uring,
//! between guest memory and the device. Any other is passed to the I/O workers with a copy. So is
//! one that must wait for the lease, the write barrier or an earlier write, and one that has
//! failed: a guest may change a buffer in flight, which a device with digests refuses. The workers
//! also do the redirected writes that copy from shared blocks.
//!
//! For the same reason, sums are computed in [a copy](super::part). The ring takes such a
//! transfer if it has one range.
//!
//! # Invariants
//!
//! * A request has one operation in the client at a time, and that has one transfer.
//! * The client learns of a transfer's end when the ring has none of its parts, and the data cache
//!   none of the blocks that it wrote.
//! * A write is acknowledged only when the device has it, so its failure concerns no other request.
//! * Any request can be executed again from its start.

use super::image::Image;
use super::ledger::Entry;
use super::mappings::has_faulted;
use super::ownership::Ownership;
use super::part::Part;
use super::request::{Buffers, Command, DiskRequest, SECTOR, Status};
use super::share::Share;
use super::unsynced::Covered;
use super::{Event, SERIAL_BYTES_MAX};
use crate::fuse::Buffer;
use crate::mount::inbox::Notice;
use crate::platform::io_ring::IoRing;
use crate::sync::locked;
use outrider_core::client::op::{
    BlockSums, Direction, FallocateMode, IO_BYTES_MAX, IoRange, Op, OpError, Place, Reply,
    RequestId, Transfer, WriteAt,
};
use outrider_hal::{BLOCK_BYTES, BlockNo, Instant};
use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;
use vm_memory::GuestMemoryMmap;

const BLOCK: u64 = BLOCK_BYTES as u64;
/// The pause before requests that lack space are tried again.
const SPACE_RETRY: Duration = Duration::from_millis(500);
/// The requests that are started, and the transfers that are ended, in one turn. With whole queues,
/// the guest, this thread and the device would take turns instead of working together.
pub(super) const BATCH: usize = 8;
/// Most parts of transfers in the ring.
const RING_DEPTH: usize = 256;

/// A request, and its place in the guest's queues.
pub(super) struct Taken {
    pub(super) entry: Entry,
    pub(super) request: DiskRequest,
    memory: Arc<GuestMemoryMmap>,
    /// The guest sends no flushes, so a write must be durable when it ends.
    is_write_through: bool,
    taken_at: std::time::Instant,
    /// The bytes of data that earlier operations have moved.
    done: usize,
    /// Only a sync is left to do.
    is_syncing: bool,
    has_lacked_space: bool,
}

impl Taken {
    pub(super) fn new(
        entry: Entry,
        request: DiskRequest,
        memory: Arc<GuestMemoryMmap>,
        is_write_through: bool,
    ) -> Taken {
        let is_syncing = request.command == Command::Flush;
        Taken {
            entry,
            request,
            memory,
            is_write_through,
            taken_at: std::time::Instant::now(),
            done: 0,
            is_syncing,
            has_lacked_space: false,
        }
    }
}

/// A request that has an operation in the client.
struct Running {
    taken: Taken,
    /// The changes that the operation makes durable, if it is a sync.
    covered: Covered,
    /// The operation may change the image's block map.
    changes_map: bool,
    /// The operation has been cancelled, and its request is to be repeated.
    is_withdrawn: bool,
    /// The byte of the data from which this operation's transfers are passed on.
    copied_from: Option<usize>,
    /// The transfer in the ring, the number of its parts there, and whether one has failed.
    transfer: Option<Transfer>,
    parts: usize,
    has_failed: bool,
    /// The sums of that transfer, once it has ended.
    sums: Option<BlockSums>,
}

impl Running {
    /// The position in the request's data of this offset in the file.
    fn position(&self, at: u64) -> usize {
        match self.taken.request.command {
            Command::Read(start) | Command::Write(start) => at.saturating_sub(start) as usize,
            _ => unreachable!("only reads and writes have transfers"),
        }
    }

    /// Whether the ring can do a transfer with sums. A repeated read must bypass all caches, and a
    /// widened one has bytes that the request lacks.
    fn can_sum(&self, transfer: &Transfer) -> bool {
        let (Command::Read(start) | Command::Write(start)) = self.taken.request.command else {
            return false;
        };
        let [IoRange { at, len, place }] = transfer.ranges[..] else { return false };
        let end = start + self.taken.request.data.bytes() as u64;
        let has_data = transfer.direction == Direction::Write || matches!(place, Place::Blocks(_));
        has_data && !transfer.drops_copies && start <= at && at + u64::from(len) <= end
    }

    /// The guest's buffers for these bytes of the file.
    fn buffers(&self, at: u64, len: usize) -> Buffers {
        let from = self.position(at);
        self.taken.request.data.within(from..from + len)
    }
}

/// The requests of one export.
pub(super) struct InFlight {
    running: BTreeMap<RequestId, Box<Running>>,
    /// The requests without an operation: they wait for space or for the image's mark, or have been
    /// withdrawn or met an eviction.
    waiting: Vec<Taken>,
    retry_at: Option<Instant>,
    /// The number of requests that have lacked space, and have not ended.
    without_space: usize,
    share: Share,
    ring: Option<IoRing<Part>>,
    probe: Option<OwnedFd>,
    /// The least that the device transfers.
    sector_bytes: u64,
    /// The requests that have ended, for the guest.
    pub(super) ended: Vec<(Taken, Status)>,
    /// The kernel has not heard of a write.
    has_written: bool,
}

impl InFlight {
    pub(super) fn new(image: &Image) -> InFlight {
        let device = image.requests.workers().device();
        let ring = IoRing::open(&device.file, device.blocks(), RING_DEPTH);
        let (probe, ring) = ring.and_then(|mut ring| Some((ring.open_probe().ok()?, ring))).unzip();
        let share = Share::new(Arc::clone(&image.export.busy));

        InFlight {
            running: BTreeMap::new(),
            waiting: Vec::new(),
            retry_at: None,
            without_space: 0,
            share,
            ring,
            probe,
            sector_bytes: rustix::fs::ioctl_blksszget(&device.file).map_or(BLOCK, u64::from),
            ended: Vec::new(),
            has_written: false,
        }
    }

    /// A pipe that ends when this process and its transfers have.
    pub(super) fn probe(&self) -> Option<&OwnedFd> {
        self.probe.as_ref()
    }

    /// A descriptor that is readable when a transfer has ended.
    pub(super) fn readiness(&self) -> Option<Arc<OwnedFd>> {
        self.ring.as_ref().map(IoRing::readiness)
    }

    pub(super) fn is_empty(&self) -> bool {
        !self.is_running() && self.waiting.is_empty()
    }

    /// Whether a request has an operation in the client.
    pub(super) fn is_running(&self) -> bool {
        !self.running.is_empty()
    }

    pub(super) fn lacks_space(&self) -> bool {
        self.without_space > 0
    }

    pub(super) fn has_room(&self, image: &Image) -> bool {
        image.ledger.has_room() && self.share.has_room()
    }

    /// Cancels the operations that wait, for example for a thaw or for offline data.
    pub(super) fn withdraw(&mut self, image: &Image) {
        for (id, running) in self.running.iter_mut().filter(|(_, running)| running.parts == 0) {
            running.is_withdrawn = true;
            image.requests.cancel(*id);
        }
    }

    /// Removes all requests, none of which has an operation. The oldest is the first.
    pub(super) fn take_waiting(&mut self) -> Vec<Taken> {
        self.without_space = 0;
        self.retry_at = None;
        self.waiting.sort_by_key(|taken| taken.taken_at);
        std::mem::take(&mut self.waiting)
    }

    /// When [`retry`](Self::retry) is due.
    pub(super) fn retry_at(&self) -> Option<Instant> {
        self.retry_at
    }

    /// Starts the waiting requests again, if that is due.
    pub(super) fn retry(&mut self, image: &mut Image, now: Instant) {
        self.retry_at.take_if(|at| *at <= now);
        if self.retry_at.is_none() {
            for taken in std::mem::take(&mut self.waiting) {
                self.begin(image, taken);
            }
        }
    }

    /// Starts a request, or its next operation.
    pub(super) fn begin(&mut self, image: &mut Image, taken: Taken) {
        let handle = match image.handle() {
            Some(handle) if !image.refuses() && !has_faulted() => handle,
            _ => return self.end(image, taken, Status::Error),
        };

        let DiskRequest { command, data, .. } = &taken.request;
        if command.writes() && !image.owner().is_some_and(Ownership::may_write) {
            image.with_owner(Ownership::want_write);
            return self.waiting.push(taken);
        }

        let spec = &image.export.spec;
        let ino = image.ino();
        let done = taken.done;
        let len = (data.bytes() - done).min(IO_BYTES_MAX as usize) as u32;
        let next = if taken.is_syncing { Command::Flush } else { *command };
        let op = match next {
            Command::Read(at) => Op::Read { ino, handle, at: at + done as u64, len },
            Command::Write(at) => {
                let at = WriteAt::Disk(at + done as u64);
                Op::Write { ino, handle, at, len, clear_setid: true, sync: None }
            }
            Command::Flush => Op::Fsync { ino, handle, data_only: true },
            // A discard is only a hint, and must not take space.
            Command::Zero { is_discard: true, .. }
                if image.keeps_blocks() && image.may_lack_blocks() =>
            {
                return self.end(image, taken, Status::Ok);
            }
            Command::Zero { at, len, frees, .. } => {
                let mode = if frees && !image.keeps_blocks() {
                    FallocateMode::PunchHole
                } else {
                    FallocateMode::ZeroKeepSize
                };
                Op::Fallocate { ino, handle, at, len, mode }
            }
            Command::Identify => {
                let serial = format!("{:\0<SERIAL_BYTES_MAX$}", spec.serial());
                data.write(&taken.memory, serial.as_bytes());
                return self.end(image, taken, Status::Ok);
            }
            Command::End(status) => return self.end(image, taken, status),
        };

        // On a shared image, a write may depend on another writer's change of the map.
        let changes_map = matches!(op, Op::Fallocate { .. })
            || (spec.is_shared && matches!(op, Op::Write { .. }));
        self.share.begin(data.bytes());
        let running = Running {
            taken,
            covered: image.unsynced.covered(),
            changes_map,
            is_withdrawn: false,
            copied_from: None,
            transfer: None,
            parts: 0,
            has_failed: false,
            sums: None,
        };
        self.running.insert(image.submit(op), Box::new(running));
    }

    /// Counts a request, and leaves it for the guest.
    fn end(&mut self, image: &Image, taken: Taken, status: Status) {
        let bytes = taken.request.data.bytes() as u64;
        let events: &[(Event, u64)] = match taken.request.command {
            _ if status != Status::Ok => &[(Event::Error, 1)],
            Command::Read(_) => &[(Event::Read, 1), (Event::BytesRead, bytes)],
            Command::Write(_) => &[(Event::Write, 1), (Event::BytesWritten, bytes)],
            Command::Flush => &[(Event::Flush, 1)],
            Command::Zero { .. } => &[(Event::Discard, 1)],
            Command::Identify | Command::End(_) => &[],
        };
        for (event, by) in events {
            image.export.count(*event, *by);
        }

        self.has_written |= matches!(taken.request.command, Command::Write(_));
        if let Some((event, _)) = events.first() {
            image.export.note_latency(*event, taken.taken_at.elapsed());
        }
        self.without_space -= usize::from(taken.has_lacked_space);
        self.ended.push((taken, status));
    }

    /// Handles the transfers that have ended, and the client's answers. Returns false if the kernel
    /// has not taken all new transfers.
    pub(super) fn advance(&mut self, image: &mut Image, now: Instant) -> bool {
        for _ in 0..BATCH {
            let Some((part, is_complete)) = self.ring.as_mut().and_then(IoRing::poll) else {
                break;
            };
            self.on_part_done(image, &part, is_complete);
        }

        for (id, notice) in image.export.inbox.take() {
            match notice {
                Notice::Transfer(transfer) => self.begin_transfer(image, id, transfer),
                Notice::Done(result, data) => match self.running.remove(&id) {
                    Some(running) => self.on_done(image, now, *running, result, &data),
                    None => image.handle_answer(id, result, &data),
                },
            }
        }

        if std::mem::take(&mut self.has_written) {
            image.requests.note_internal_writes(image.ino());
        }

        let has_lease = || image.requests.workers().deadline().allows_io();
        self.ring.as_mut().is_none_or(|ring| ring.submit(has_lease))
    }

    /// Handles a part that has left the ring.
    fn on_part_done(&mut self, image: &Image, part: &Part, is_complete: bool) {
        let running = self.running.get_mut(&part.id).expect("its request is running");
        running.parts -= 1;
        running.has_failed |= !is_complete;

        // Even a failed write may have changed the blocks.
        if let Command::Write(_) = running.taken.request.command {
            let first = BlockNo(part.offset / BLOCK);
            let bytes = block_bytes(part.offset, part.bytes());
            image.requests.workers().device().cache.invalidate(first, bytes);
        }

        if let Some(transfer) = running.transfer.as_ref().filter(|_| is_complete) {
            running.sums = part.finish(transfer);
        }
        end_transfer(image, part.id, running);
    }

    /// Puts a transfer's ranges into the ring. If one cannot go there, the I/O workers do them all.
    fn begin_transfer(&mut self, image: &Image, id: RequestId, transfer: Transfer) {
        let running = self.running.get_mut(&id).expect("the request is running");
        running.changes_map |= transfer.is_initializing() || transfer.heals;

        let workers = image.requests.workers();
        let memory = Arc::clone(&running.taken.memory);
        let device = workers.device();
        let may_begin = running.copied_from.is_none()
            && (transfer.sums.is_none() || running.can_sum(&transfer))
            && transfer.copy.is_none()
            && transfer.old_sums.is_empty()
            && !has_faulted()
            && workers.can_begin(&transfer);

        // Starts one range. Returns `None` if the ring cannot take it.
        let queue = |&IoRange { at, len, place }: &IoRange| {
            let buffers = running.buffers(at, len as usize);
            let ((Place::Blocks(first), _) | (Place::Unwritten(first), Direction::Write)) =
                (place, transfer.direction)
            else {
                // The range has no data on the device.
                buffers.write(&memory, &vec![0; len as usize]);
                return Some(());
            };

            // The first write to a block must fill the rest of it with zeros.
            let unit = if let Place::Blocks(_) = place { self.sector_bytes } else { BLOCK };
            let is_aligned = (at | u64::from(len)).is_multiple_of(unit)
                && (transfer.sums.is_some() || is_sector_aligned(&buffers));
            let ring = self.ring.as_mut()?;
            if !is_aligned || ring.room() == 0 {
                return None;
            }

            let offset = device.ring_offset(first, block_bytes(at, len as usize))? + at % BLOCK;
            let part = Part::new(id, offset, buffers, Arc::clone(&memory), &transfer);
            // After a fault, a copy may not be the guest's data.
            if has_faulted() {
                return None;
            }

            match transfer.direction {
                Direction::Read => ring.read(&device.file, part),
                Direction::Write => ring.write(device.async_writer.get()?, part).ok()?,
                Direction::Zero | Direction::Sum => unreachable!("the dispatcher does these"),
            }
            running.parts += 1;
            Some(())
        };

        let is_queued = may_begin && transfer.ranges.iter().try_for_each(queue).is_some();
        running.has_failed = !is_queued;
        running.transfer = Some(transfer);
        end_transfer(image, id, running);
    }

    /// Handles the result of an operation: its request goes on, waits or ends.
    fn on_done(
        &mut self,
        image: &mut Image,
        now: Instant,
        Running { mut taken, covered, changes_map, is_withdrawn, copied_from, .. }: Running,
        result: Result<Reply, OpError>,
        read: &[u8],
    ) {
        self.share.end(taken.request.data.bytes());
        if changes_map {
            image.unsynced.note_change(now);
        }

        let (at, is_discard) = match taken.request.command {
            Command::Write(at) => (at, false),
            Command::Zero { at, is_discard, .. } => (at, is_discard && !taken.is_syncing),
            _ => (0, false),
        };
        match result {
            Ok(Reply::Count(count @ 1..)) => {
                let end = taken.done + count as usize;
                if let Some(from) = copied_from {
                    let bytes = read.get(from - taken.done..).unwrap_or_default();
                    taken.request.data.within(from..end).write(&taken.memory, bytes);
                }
                taken.done = end;
                if end < taken.request.data.bytes() {
                    self.begin(image, taken);
                } else {
                    self.acknowledge(image, taken);
                }
            }
            Ok(Reply::Empty) if taken.is_syncing => {
                image.unsynced.note_sync(covered);
                match image.with_owner(Ownership::take_sync_error) {
                    Some(false) => self.end(image, taken, Status::Ok),
                    Some(true) | None => self.fail(image, taken, Some(OpError::Io)),
                }
            }
            Ok(Reply::Empty) => self.acknowledge(image, taken),
            // A sync reports a lost write only once.
            Err(error)
                if image.notices_eviction()
                    || is_withdrawn && !(taken.is_syncing && error == OpError::Io) =>
            {
                self.retry_at.get_or_insert(now);
                self.waiting.push(taken);
            }
            Err(OpError::NoSpace | OpError::Quota) if is_discard => self.acknowledge(image, taken),
            Err(error @ (OpError::NoSpace | OpError::Quota)) if image.waits_after(error, at) => {
                if self.without_space == 0 {
                    image.export.log_wait(error);
                }
                self.without_space += usize::from(!taken.has_lacked_space);
                self.retry_at.get_or_insert(now.plus(SPACE_RETRY));
                self.waiting.push(Taken { has_lacked_space: true, ..taken });
            }
            failure => self.fail(image, taken, failure.err()),
        }
    }

    /// Ends a request that has been executed, after a sync if it needs one.
    fn acknowledge(&mut self, image: &mut Image, taken: Taken) {
        if taken.request.command.writes() {
            let syncs_map = locked(&image.export.spec.settings).sync_first_writes;
            if taken.is_write_through || (syncs_map && image.unsynced.has_changes()) {
                return self.begin(image, Taken { is_syncing: true, ..taken });
            }
            image.unsynced.acknowledge();
        }
        self.end(image, taken, Status::Ok);
    }

    fn fail(&mut self, image: &Image, taken: Taken, error: Option<OpError>) {
        image.export.log_failure(error);
        // Any other failure is the guest's, or comes from a lack of space.
        if error == Some(OpError::Io) {
            let message = format!("requests of the export {} fail", image.export.spec.socket);
            image.requests.report_failure(Some(image.ino()), &message);
        }
        self.end(image, taken, Status::Error);
    }
}

/// Whether the address and the length of each buffer are multiples of a sector.
fn is_sector_aligned(buffers: &Buffers) -> bool {
    buffers.parts().iter().all(|(address, len)| (address.0 | *len as u64).is_multiple_of(SECTOR))
}

/// The size of the blocks that these bytes touch.
fn block_bytes(at: u64, len: usize) -> usize {
    ((at % BLOCK) as usize + len).next_multiple_of(BLOCK_BYTES)
}

/// Reports a transfer, or passes it to the I/O workers, once the ring has none of its parts.
fn end_transfer(image: &Image, id: RequestId, running: &mut Running) {
    if running.parts > 0 {
        return;
    }
    let Some(transfer) = running.transfer.take() else { return };
    if !running.has_failed {
        return image.requests.end_own_transfer(id, running.sums.take());
    }

    image.export.count(Event::Copy, 1);
    let at = transfer.ranges[0].at;
    let len = transfer.ranges.iter().map(|range| range.len as usize).sum();

    // A verified read can begin before its request.
    let from = running.position(at).max(running.taken.done);
    running.copied_from = Some(from.min(running.copied_from.unwrap_or(usize::MAX)));

    let mut copy = None;
    if transfer.direction == Direction::Write {
        let mut data = Buffer::new(len);
        running.buffers(at, len).read(&running.taken.memory, &mut data);
        // After a fault, the copy may not be the guest's data. A write without data fails.
        if !has_faulted() {
            copy = Some(data);
        }
    }
    image.requests.pass_transfer(id, transfer, copy);
}
