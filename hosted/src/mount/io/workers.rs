//! The I/O workers: threads that transfer file data, so that other threads need not block on the
//! device.
//!
//! # Invariants
//!
//! * Every accepted job finishes and returns its buffer with its result, even during shutdown.
//! * A [write-behind](crate::platform::write_behind) write counts as complete once it is accepted,
//!   and every later job on its blocks is ordered after it. Queued writes to adjacent blocks are
//!   merged. Small ones are [delayed briefly](coalescing) for that, unless a thread waits for them.
//!   One that fails returns to the queue.
//! * While several are runnable, those of whole blocks go to [io_uring](ring), but only once.
//! * While a job is runnable, some worker is about to check the queue. A worker that leaves jobs in
//!   the queue wakes the next.
//! * No job starts after `Jobs::deadline`, the last known end of the lease. Queued jobs start when
//!   the lease is renewed, and fail if it is lost permanently. Until then they can be withdrawn.

use super::cache::Area;
use super::streams::Streams;
use super::transfer::{Bounce, DataDevice, area};
use crate::fuse::Buffer;
use crate::mount::buffers::PoolBuf;
use crate::platform::clock::BootClock;
use crate::platform::write_behind::{RETRY_DELAY, WriteBehind, WriteSeq, extents, overlap};
use crate::sync::locked;
use coalescing::{CoalesceTimer, SmallWrite};
use outrider_core::client::op::{IO_BYTES_MAX, IoRange, Place, RequestId, Transfer};
use outrider_core::format::extent::Extent;
use outrider_core::lock::client::epochs::Epochs;
use outrider_hal::{BLOCK_BYTES, Clock, Instant, IoError};
use ring::{Entry, Ring};
use sleepers::Sleepers;
use std::collections::VecDeque;
use std::io::IoSlice;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};

mod coalescing;
mod ring;
mod sleepers;

/// The buffer of a job.
#[derive(Debug)]
pub(in crate::mount) enum Data {
    /// The destination of a read, starting with the block that holds the first byte.
    Read(PoolBuf),
    /// The data of a write.
    Write(Buffer),
    /// The data of a zeroing, which is not the request's.
    Zeros(Buffer),
}

/// A transfer for a request.
#[derive(Debug)]
pub(in crate::mount) struct Job {
    /// The request.
    pub(in crate::mount) id: RequestId,
    /// The ranges to transfer.
    pub(in crate::mount) transfer: Transfer,
    /// The file offset of the request's first byte.
    pub(in crate::mount) base: u64,
    /// The source or destination.
    pub(in crate::mount) data: Data,
}

/// A finished job: its request, its buffer and its result.
pub(in crate::mount) type Finished = (RequestId, Data, Result<(), IoError>);

/// An entry in the job queue.
#[derive(Debug)]
struct Queued {
    work: Work,
    /// It is ordered after write-behind writes with a lower sequence number.
    seq: WriteSeq,
    extents: Vec<Extent>,
}

#[derive(Debug)]
enum Work {
    /// A job whose request waits for the result.
    Sync(Job),
    /// A write-behind write. The buffer holds exactly the bytes of its ranges.
    WriteBehind(Transfer, Buffer),
    /// A write-behind write of a few blocks in one extent, which can be coalesced.
    Small(SmallWrite),
    /// Chunks to read ahead.
    Readahead(Range<u64>, (Epochs, Area)),
}

impl Work {
    /// Whether it is a write-behind write to unwritten blocks, or past the end of a file.
    fn is_initializing(&self) -> bool {
        match self {
            Work::WriteBehind(transfer, _) => transfer.is_initializing(),
            Work::Small(patch) => patch.is_initializing,
            Work::Sync(_) | Work::Readahead(..) => false,
        }
    }
}

impl Queued {
    /// The blocks to write, if the write can be merged with adjacent ones.
    fn whole(&self) -> Option<&[u8]> {
        match &self.work {
            Work::Small(patch) => patch.whole(),
            Work::Sync(_) | Work::WriteBehind(..) | Work::Readahead(..) => None,
        }
    }
}

/// Number of I/O workers, and so the queue depth of blocking writes on the device.
pub(in crate::mount) const WORKERS: usize = 32;
/// Writes up to this size are copied, which frees their buffer for the next request. Larger ones
/// keep it.
const COPIED_BYTES_MAX: usize = 64 << 10;
/// How far into the queue a worker searches for a runnable job.
const SCAN_MAX: usize = 64;
/// Most writes in one merged transfer.
const MERGED_MAX: usize = 64;
/// Most chunks in one readahead transfer.
const READAHEAD_CHUNKS_MAX: u64 = 16;

/// The time until which I/O may be issued.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IoDeadline {
    /// Jobs may start until this time.
    Until(Instant),
    /// No job may start again: all fail.
    Ended,
}

impl IoDeadline {
    /// Whether I/O may be issued now.
    pub(in crate::mount) fn allows_io(self) -> bool {
        matches!(self, IoDeadline::Until(end) if BootClock.now() < end)
    }
}

#[derive(Debug)]
struct Jobs {
    waiting: VecDeque<Queued>,
    /// A worker is about to check the queue.
    is_notified: bool,
    coalescer: CoalesceTimer,
    streams: Streams,
    deadline: IoDeadline,
    closing: bool,
}

impl Jobs {
    /// Removes the next runnable job, with any writes to the following blocks. The flag is false if
    /// they must fail. `None` if no job is runnable, or the lease may still be renewed.
    fn next(&mut self, write_behind: Option<&WriteBehind>) -> Option<(Vec<Queued>, bool)> {
        let is_allowed = self.deadline.allows_io();
        if !is_allowed && !self.closing && self.deadline != IoDeadline::Ended {
            return None;
        }
        let mut taken = vec![self.take(write_behind, |_| true)?];
        while let Some(last) = taken.last().filter(|last| last.whole().is_some())
            && taken.len() < MERGED_MAX
            && let end = last.extents[0].end()
            && let Some(next) = self.take(write_behind, |waiting| {
                waiting.whole().is_some() && waiting.extents[0].start() == end
            })
        {
            taken.push(next);
        }
        Some((taken, is_allowed))
    }

    /// Merges a write into the last queued job on its blocks, if possible. Returns whether it did.
    fn absorb(&mut self, later: &SmallWrite, extents: &[Extent]) -> bool {
        let last = self.waiting.iter_mut().rfind(|waiting| overlap(&waiting.extents, extents));
        let Some(Queued { work: Work::Small(patch), .. }) = last else { return false };
        patch.absorb(later)
    }

    /// Removes the first runnable job that `is_wanted` accepts.
    fn take(
        &mut self,
        write_behind: Option<&WriteBehind>,
        is_wanted: impl Fn(&Queued) -> bool,
    ) -> Option<Queued> {
        let can_begin = |waiting: &Queued| {
            write_behind.is_none_or(|write_behind| {
                !write_behind.has_earlier_write(waiting.seq, &waiting.extents)
            })
        };
        let mut first = self.waiting.iter().take(SCAN_MAX);
        let at = first.position(|waiting| is_wanted(waiting) && can_begin(waiting))?;
        self.waiting.remove(at)
    }
}

/// The job queue of the threads that call [`run`](IoPool::run).
#[derive(Debug)]
pub(in crate::mount) struct IoPool {
    device: DataDevice,
    jobs: Mutex<Jobs>,
    sleepers: Sleepers,
    ring: Ring,
}

impl IoPool {
    pub(in crate::mount) fn new(device: DataDevice) -> Arc<IoPool> {
        // Without a lease there is no deadline.
        let deadline = IoDeadline::Until(Instant(u64::MAX));
        let (waiting, coalescer, streams, sleepers, ring) = Default::default();
        let jobs =
            Jobs { waiting, is_notified: false, coalescer, streams, deadline, closing: false };
        let pool = Arc::new(IoPool { device, jobs: Mutex::new(jobs), sleepers, ring });
        if let Some(write_behind) = &pool.device.write_behind {
            let pool = Arc::downgrade(&pool);
            write_behind
                .set_wait_hook(move || pool.upgrade().iter().for_each(|pool| pool.expedite()));
        }
        pool
    }

    fn jobs(&self) -> MutexGuard<'_, Jobs> {
        locked(&self.jobs)
    }

    /// Queues a job.
    pub(in crate::mount) fn start(&self, job: Job) {
        let seq = self
            .device
            .write_behind
            .as_ref()
            .map_or(WriteSeq::FIRST, |write_behind| write_behind.next_seq());
        let extents = extents(&job.transfer.ranges);
        self.enqueue(Queued { work: Work::Sync(job), seq, extents });
    }

    /// Removes a request's job, if it has not started.
    pub(in crate::mount) fn withdraw(&self, id: RequestId) -> Option<Job> {
        let mut jobs = self.jobs();
        let matches = |waiting: &Queued| matches!(&waiting.work, Work::Sync(job) if job.id == id);
        let at = jobs.waiting.iter().position(matches)?;
        let Work::Sync(job) = jobs.waiting.remove(at)?.work else { return None };
        Some(job)
    }

    /// Queues readahead for this read, unless the queue is already long.
    fn read_ahead(&self, transfer: &Transfer) {
        let Some(epochs) = transfer.epochs else { return };
        let Some(into) = transfer.ranges.first().map(|first| (epochs, area(first))) else { return };
        for extent in extents(&transfer.ranges).into_iter().filter(|at| self.device.contains(at)) {
            let bytes = extent.len() as usize * BLOCK_BYTES;
            if self.device.cache.has_used(extent.start(), bytes, epochs.since) {
                continue;
            }
            let mut jobs = self.jobs();
            if jobs.waiting.len() >= SCAN_MAX {
                return;
            }
            let chunks = jobs.streams.on_read(extent, epochs);
            drop(jobs);
            for first in chunks.clone().step_by(READAHEAD_CHUNKS_MAX as usize) {
                let work =
                    Work::Readahead(first..chunks.end.min(first + READAHEAD_CHUNKS_MAX), into);
                self.enqueue(Queued { work, seq: WriteSeq::FIRST, extents: Vec::new() });
            }
        }
    }

    /// Executes a read on the calling thread and returns its result, or queues it and returns
    /// `None`. It runs inline if it is small and cached, or if `may_wait` allows blocking. Small
    /// reads go to io_uring while the mount `is_busy`.
    pub(in crate::mount) fn read(
        &self,
        mut job: Job,
        is_busy: bool,
        may_wait: impl FnOnce() -> bool,
    ) -> Option<(Data, Result<(), IoError>)> {
        self.read_ahead(&job.transfer);
        if let Job { transfer, base, data: Data::Read(buf), .. } = &mut job
            && self.can_begin(transfer)
        {
            // A large copy takes as long as a read, and would delay other requests.
            let is_small = buf.len() <= COPIED_BYTES_MAX;
            if is_small && self.device.read_cached(transfer, *base, buf) {
                return Some((job.data, Ok(())));
            }
            let is_first = transfer.ranges[0].at == *base;
            let place =
                self.device.contiguous_range(transfer).filter(|_| is_busy && is_small && is_first);
            if let Some((at, len)) = place {
                match self.ring.offer(Entry::Read(job, len), at)? {
                    Entry::Read(refused, _) => job = refused,
                    Entry::Write(_) => unreachable!("the same entry is returned"),
                }
            } else if may_wait() {
                let result = self.device.read(&transfer.ranges, transfer.epochs, *base, buf);
                return Some((job.data, result));
            }
        }
        self.start(job);
        None
    }

    /// Whether a transfer can start now: the lease is valid, and no write to its blocks is pending.
    pub(in crate::mount) fn can_begin(&self, transfer: &Transfer) -> bool {
        let is_after = |write_behind: &Arc<WriteBehind>| {
            write_behind.has_pending()
                && write_behind
                    .has_earlier_write(write_behind.next_seq(), &extents(&transfer.ranges))
        };
        let is_allowed = self.jobs().deadline.allows_io();
        is_allowed && !self.device.write_behind.as_ref().is_some_and(is_after)
    }

    /// Accepts a write for write-behind, after which it counts as complete. Its bytes start at
    /// `data[from]`.
    ///
    /// Returns the buffer in `Err` if the write is not accepted, and in `Ok` if the bytes were
    /// copied.
    pub(in crate::mount) fn write_behind(
        &self,
        transfer: &Transfer,
        data: Buffer,
        from: usize,
    ) -> Result<Option<Buffer>, Buffer> {
        let io_ranges = &transfer.ranges;
        let len = io_ranges.iter().map(|range| range.len as usize).sum();
        let is_all = from == 0 && len == data.len();
        let Some(write_behind) =
            self.device.write_behind.as_ref().filter(|_| is_all || len <= COPIED_BYTES_MAX)
        else {
            return Err(data);
        };
        let Some(bytes) = data.get(from..from + len) else { return Err(data) };
        let extents = extents(io_ranges);
        // A corrupt item can name impossible blocks. The synchronous path reports that error.
        if extents.len() < io_ranges.len() {
            return Err(data);
        }
        let small = match &io_ranges[..] {
            [range] if len <= COPIED_BYTES_MAX => Some(range),
            _ => None,
        };
        // Whole blocks in a buffer of their own size, as from O_DIRECT, need no copy.
        if let Some(range) = small.filter(|_| is_all && !data.is_pooled())
            && range.blocks() as usize * BLOCK_BYTES == len
        {
            let patch = SmallWrite::of_blocks(extents[0].start(), transfer, data);
            if self.jobs().absorb(&patch, &extents) {
                return Ok(Some(patch.into_blocks()));
            }
            let Some(seq) = write_behind.begin(&extents, len) else {
                return Err(patch.into_blocks());
            };
            self.enqueue(Queued { work: Work::Small(patch), seq, extents });
            return Ok(None);
        }
        let patch = small.and_then(|range| SmallWrite::new(range, transfer, bytes));
        if patch.as_ref().is_some_and(|patch| self.jobs().absorb(patch, &extents)) {
            return Ok(Some(data));
        }
        let kept = if len > COPIED_BYTES_MAX { IO_BYTES_MAX as usize } else { len };
        let Some(seq) = write_behind.begin(&extents, kept) else { return Err(data) };
        let (work, left) = match patch {
            Some(patch) => (Work::Small(patch), Some(data)),
            None if len > COPIED_BYTES_MAX => (Work::WriteBehind(transfer.clone(), data), None),
            None => (Work::WriteBehind(transfer.clone(), Buffer::copy(bytes)), Some(data)),
        };
        self.enqueue(Queued { work, seq, extents });
        Ok(left)
    }

    /// Whether any write-behind write is pending.
    pub(in crate::mount) fn has_pending_writes(&self) -> bool {
        self.device.write_behind.as_ref().is_some_and(|write_behind| write_behind.has_pending())
    }

    fn enqueue(&self, waiting: Queued) {
        let mut jobs = self.jobs();
        let before = jobs.waiting.len();
        match waiting.work {
            Work::Small(_) if before < MERGED_MAX => jobs.coalescer.note_write(before == 0),
            Work::Small(_) | Work::WriteBehind(..) | Work::Readahead(..) => {
                jobs.coalescer.end_delay();
            }
            Work::Sync(_) => jobs.coalescer.reset(),
        }
        jobs.waiting.push_back(waiting);
        // The worker that was woken for the first entry runs the coalescing timer.
        if before == 0 || jobs.coalescer.remaining().is_none() {
            self.notify(jobs);
        }
    }

    /// Ends the coalescing delay, because a thread waits for a pending write.
    fn expedite(&self) {
        let mut jobs = self.jobs();
        jobs.coalescer.reset();
        self.notify(jobs);
    }

    fn notify(&self, mut jobs: MutexGuard<'_, Jobs>) {
        if !jobs.waiting.is_empty() && !std::mem::replace(&mut jobs.is_notified, true) {
            drop(jobs);
            self.sleepers.wake_one();
        }
    }

    /// Sets the I/O deadline. Returns whether it has changed.
    pub(in crate::mount) fn set_deadline(&self, deadline: IoDeadline) -> bool {
        let mut jobs = self.jobs();
        let is_new = std::mem::replace(&mut jobs.deadline, deadline) != deadline;
        if is_new && !jobs.waiting.is_empty() {
            self.sleepers.wake_all();
        }
        is_new
    }

    /// The current I/O deadline.
    pub(in crate::mount) fn deadline(&self) -> IoDeadline {
        self.jobs().deadline
    }

    /// Makes the threads exit once the queue is empty.
    pub(in crate::mount) fn close(&self) {
        self.ring.close();
        self.jobs().closing = true;
        self.sleepers.wake_all();
    }

    fn next(&self) -> Option<(Vec<Queued>, bool)> {
        loop {
            let mut jobs = self.jobs();
            jobs.is_notified = false;
            if let Some(left) = jobs.coalescer.remaining() {
                self.sleepers.sleep(jobs, Some(left));
                continue;
            }
            if let Some(mut next) = jobs.next(self.device.write_behind.as_deref()) {
                // This thread has nothing else to do after the last job.
                if next.1 && !jobs.waiting.is_empty() {
                    let Some(refused) = self.offer_to_ring(next.0) else { continue };
                    next.0 = refused;
                }
                if jobs.closing {
                    // The other workers may now be able to exit.
                    self.sleepers.wake_all();
                }
                self.notify(jobs);
                return Some(next);
            }
            if jobs.closing && jobs.waiting.is_empty() {
                return None;
            }
            self.sleepers.sleep(jobs, None);
        }
    }

    /// Passes merged writes to the ring. Returns the jobs if a worker must execute them.
    fn offer_to_ring(&self, mut taken: Vec<Queued>) -> Option<Vec<Queued>> {
        let mut is_new = self.device.async_writer.get().is_some();
        for queued in &mut taken {
            if let Work::Small(patch) = &mut queued.work {
                is_new &= !std::mem::replace(&mut patch.was_offered, true);
            }
        }
        let bytes: Option<usize> = taken.iter().map(|it| it.whole().map(<[u8]>::len)).sum();
        let place = |bytes| self.device.ring_offset(taken[0].extents[0].start(), bytes);
        let Some(at) = bytes.filter(|_| is_new).and_then(place) else { return Some(taken) };
        match self.ring.offer(Entry::Write(taken), at)? {
            Entry::Write(refused) => Some(refused),
            Entry::Read(..) => unreachable!("the same entry is returned"),
        }
    }

    /// Ends writes of the ring, or returns them to the queue. Returns whether none is pending now.
    fn end_ring_writes(&self, writes: Vec<Queued>, is_complete: bool) -> bool {
        let mut is_drained = false;
        for Queued { work, extents, seq } in &writes {
            let Work::Small(patch) = work else { continue };
            self.device.cache.invalidate(extents[0].start(), patch.written().1.len());
            if is_complete {
                self.device.keep(extents[0].start(), patch.written().1, patch.epochs);
                is_drained |= self.device.write_behind.as_ref().is_some_and(|it| it.end(*seq));
            }
        }
        let mut jobs = self.jobs();
        if !is_complete {
            writes.into_iter().rev().for_each(|queued| jobs.waiting.push_front(queued));
            jobs.coalescer.end_delay();
        }
        // A job may have waited for them. During a delay, a worker runs the timer.
        if jobs.coalescer.remaining().is_none() {
            self.notify(jobs);
        }
        is_drained
    }

    /// The device.
    pub(in crate::mount) fn device(&self) -> &DataDevice {
        &self.device
    }

    /// The main loop of the io_uring thread. Calls `on_done` with the reads that finish together,
    /// which may be none if the last pending write has finished.
    pub(in crate::mount) fn run_ring(&self, on_done: impl Fn(Vec<Finished>)) {
        let finish = |(Job { id, transfer, base, mut data }, is_complete): (Job, bool)| {
            let result = match &mut data {
                // A blocking read completes a short read, or reports the error.
                Data::Read(buf) if !is_complete => {
                    self.device.read(&transfer.ranges, None, base, buf)
                }
                Data::Read(buf) => {
                    if let [range @ IoRange { place: Place::Blocks(first), .. }] =
                        transfer.ranges[..]
                    {
                        let bytes = &buf[..range.blocks() as usize * BLOCK_BYTES];
                        self.device.keep(first, bytes, transfer.epochs);
                    }
                    Ok(())
                }
                Data::Write(_) | Data::Zeros(_) => Ok(()),
            };
            (id, data, result)
        };
        let has_lease = || self.deadline().allows_io();
        self.ring.run(&self.device, has_lease, |entries| {
            let (mut reads, mut is_drained) = (Vec::new(), false);
            for (entry, is_complete) in entries {
                match entry {
                    Entry::Read(job, _) => reads.push(finish((job, is_complete))),
                    Entry::Write(writes) => is_drained |= self.end_ring_writes(writes, is_complete),
                }
            }
            if is_drained || !reads.is_empty() {
                on_done(reads);
            }
        });
    }

    /// The main loop of a worker. Calls `on_done` for each job, `on_lost` before it gives up a
    /// write-behind write (true if it is initializing), and `on_drained` when the last pending
    /// one has finished.
    pub(in crate::mount) fn run(
        &self,
        on_done: impl Fn(RequestId, Data, Result<(), IoError>),
        on_lost: impl Fn(bool),
        on_drained: impl Fn(),
    ) {
        let mut bounce = Bounce::new();
        while let Some((taken, is_allowed)) = self.next() {
            let is_merged = is_allowed && taken.len() > 1 && self.write_merged(&taken);
            let mut failed = Vec::new();
            for queued in taken {
                let result = match queued.work {
                    Work::Sync(Job { id, transfer, base, mut data }) => {
                        let result = match &mut data {
                            _ if !is_allowed => Err(IoError::Device),
                            Data::Read(buf) => {
                                self.device.read(&transfer.ranges, transfer.epochs, base, buf)
                            }
                            Data::Write(bytes) | Data::Zeros(bytes) => self.device.write(
                                &transfer.ranges,
                                transfer.epochs,
                                base,
                                bytes,
                                &mut bounce,
                            ),
                        };
                        on_done(id, data, result);
                        continue;
                    }
                    Work::Readahead(chunks, into) => {
                        if is_allowed {
                            self.device.read_ahead(chunks, into);
                        }
                        continue;
                    }
                    _ if is_merged => Ok(()),
                    _ if !is_allowed => Err(IoError::Device),
                    Work::WriteBehind(Transfer { ref ranges, epochs, .. }, ref bytes) => {
                        self.device.write(ranges, epochs, ranges[0].at, bytes, &mut bounce)
                    }
                    Work::Small(ref patch) => {
                        let (range, bytes) = patch.written();
                        self.device.write(&[range], patch.epochs, range.at, bytes, &mut bounce)
                    }
                };
                let Some(write_behind) = &self.device.write_behind else { continue };
                if result.is_err() {
                    if is_allowed
                        && write_behind.note_failure(queued.seq, std::time::Instant::now())
                    {
                        failed.push(queued);
                        continue;
                    }
                    on_lost(queued.work.is_initializing());
                }
                // This thread next finds any job that was waiting for the write.
                if write_behind.end(queued.seq) {
                    on_drained();
                }
            }
            self.retry(failed);
        }
    }

    /// Returns failed writes to the queue after a pause, ahead of the jobs that wait for them.
    fn retry(&self, failed: Vec<Queued>) {
        if !failed.is_empty() {
            std::thread::sleep(RETRY_DELAY);
            let mut jobs = self.jobs();
            failed.into_iter().rev().for_each(|queued| jobs.waiting.push_front(queued));
        }
    }

    /// Writes consecutive whole blocks in one call. Returns `false` if it failed or was short.
    fn write_merged(&self, taken: &[Queued]) -> bool {
        let parts = taken.iter().filter_map(Queued::whole).map(IoSlice::new);
        if !self.device.write_parts(taken[0].extents[0].start(), &parts.collect::<Vec<_>>()) {
            return false;
        }
        for Queued { work, extents, .. } in taken {
            if let Work::Small(patch) = work {
                self.device.keep(extents[0].start(), patch.written().1, patch.epochs);
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::{Arc, Data, IoPool, Job};
    use crate::fuse::Buffer;
    use crate::mount::io::transfer::DataDevice;
    use crate::platform::disk::Access;
    use crate::platform::write_behind::WriteBehind;
    use outrider_core::client::op::{Direction, IoRange, Place, RequestId, Transfer};
    use outrider_core::lock::client::epochs::{Epoch, Epochs};
    use outrider_hal::{BLOCK_BYTES, BlockNo};
    use proptest::bool::weighted;
    use proptest::prelude::*;
    use std::sync::mpsc::channel;

    const BLOCKS: usize = 8;

    /// A transfer of `len` bytes at `at`, in a file whose blocks map one-to-one to the device.
    fn transfer(direction: Direction, fresh: &[bool], at: usize, len: usize) -> Transfer {
        let mut io_ranges = Vec::new();
        let mut from = at;
        while from < at + len {
            let block = from / BLOCK_BYTES;
            let is_fresh = fresh[block];
            let same = fresh[block..].iter().take_while(|fresh| **fresh == is_fresh).count();
            let to = ((block + same) * BLOCK_BYTES).min(at + len);
            let first = BlockNo(block as u64);
            let place = if is_fresh { Place::Unwritten(first) } else { Place::Blocks(first) };
            let range = IoRange { at: from as u64, len: (to - from) as u32, place };
            io_ranges.push(range);
            from = to;
        }
        let epochs = Some(Epochs { since: Epoch(1), now: Epoch(1) });
        Transfer {
            direction,
            ranges: io_ranges.into_iter().collect(),
            epochs,
            extends: false,
            file_bytes: 0,
        }
    }

    #[test]
    fn write_behind_rejects_impossible_blocks() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("volume");
        std::fs::write(&path, vec![0; BLOCKS * BLOCK_BYTES]).unwrap();
        let device = DataDevice::open(&path, Access::ReadWrite, 1 << 20).unwrap();
        let pool = IoPool::new(device.with_write_behind(Arc::default()));
        let range = IoRange { at: 0, len: 4096, place: Place::Blocks(BlockNo(u64::MAX)) };
        let ranges = [range].into_iter().collect();
        let transfer = Transfer {
            direction: Direction::Write,
            ranges,
            epochs: None,
            extends: false,
            file_bytes: 0,
        };
        assert!(pool.write_behind(&transfer, Buffer::new(4096), 0).is_err());
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]
        #[test]
        fn reads_see_acknowledged_writes(
            steps in prop::collection::vec(
                (weighted(0.95), 0..(BLOCKS - 3) * BLOCK_BYTES, 1..3 * BLOCK_BYTES, weighted(0.3)),
                1..100,
            ),
        ) {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("volume");
            std::fs::write(&path, vec![0xee; 8 * BLOCKS * BLOCK_BYTES]).unwrap();
            let write_behind = Arc::<WriteBehind>::default();
            let device = DataDevice::open(&path, Access::ReadWrite, 1 << 20).unwrap();
            let pool = IoPool::new(device.with_write_behind(Arc::clone(&write_behind)));
            let (mut file, mut fresh) = (vec![0; BLOCKS * BLOCK_BYTES], [true; BLOCKS]);
            std::thread::scope(|scope| {
                let (sender, receiver) = channel();
                let (ring, ring_sender) = (&pool, sender.clone());
                scope.spawn(move || {
                    let send = |(_, data, end)| ring_sender.send((data, end)).unwrap();
                    ring.run_ring(|reads| reads.into_iter().for_each(send));
                });
                for _ in 0..3 {
                    let (sender, pool) = (sender.clone(), &pool);
                    scope.spawn(move || {
                        let on_done = |_, data, result| sender.send((data, result)).unwrap();
                        pool.run(on_done, |_| panic!("no write fails"), || ());
                    });
                }
                for (number, (writes, at, len, whole)) in steps.into_iter().enumerate() {
                    let (at, len) = match whole {
                        true => (at - at % BLOCK_BYTES, len.next_multiple_of(BLOCK_BYTES)),
                        // Short writes overlap within a block.
                        false if len % 2 == 0 => (at % 300 + BLOCK_BYTES - 100, len % 200 + 1),
                        false => (at, len),
                    };
                    pool.read_ahead(&transfer(Direction::Read, &fresh, at, len));
                    if writes {
                        let bytes = vec![number as u8; len];
                        let transfer = transfer(Direction::Write, &fresh, at, len);
                        // Some writes are synchronous, as when write-behind is full.
                        let data = Buffer::copy(&bytes);
                        let data = match number.is_multiple_of(23) {
                            true => Err(data),
                            false => pool.write_behind(&transfer, data, 0),
                        };
                        if let Err(data) = data {
                            let data = Data::Write(data);
                            pool.start(Job { id: RequestId(0), transfer, base: at as u64, data });
                            assert_eq!(receiver.recv().unwrap().1, Ok(()));
                        }
                        file[at..at + len].copy_from_slice(&bytes);
                        fresh[at / BLOCK_BYTES..=(at + len - 1) / BLOCK_BYTES].fill(false);
                        continue;
                    }
                    let buf = Buffer::new(4 * BLOCK_BYTES);
                    let transfer = transfer(Direction::Read, &fresh, at, len);
                    let buf: &'static mut Buffer = Box::leak(Box::new(buf));
                    let data = Data::Read(buf);
                    let job = Job { id: RequestId(0), transfer, base: at as u64, data };
                    let read = pool.read(job, number % 3 == 0, || number % 3 == 1);
                    let read = read.unwrap_or_else(|| receiver.recv().unwrap());
                    let (Data::Read(buf), Ok(())) = read else { panic!() };
                    let start = at % BLOCK_BYTES;
                    assert!(buf[start..start + len] == file[at..at + len]);
                }
                pool.close();
            });
            assert_eq!((write_behind.drain(), write_behind.has_pending()), (Ok(()), false));
            let written = std::fs::read(&path).unwrap();
            for (block, bytes) in file.chunks(BLOCK_BYTES).enumerate() {
                let there = &written[block * BLOCK_BYTES..][..BLOCK_BYTES];
                assert!(fresh[block] || there == bytes, "block {block}");
            }
        }
    }
}
