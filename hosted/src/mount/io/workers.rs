//! The I/O workers: threads that transfer file data, so that other threads need not block on the
//! device.
//!
//! # Invariants
//!
//! * Every accepted job finishes and returns its buffer with its result, even during shutdown.
//! * The workers also write the blocks of [write-behind](crate::platform::write_behind). In a burst
//!   those are [delayed briefly](coalescing), unless a thread waits for them.
//! * A write job starts only when none of its blocks is pending. A read never waits for that.
//! * A write that lacks old contents enters write-behind only after a worker has read them. If that
//!   read fails, only its own request does.
//! * While more blocks are ready, small batches go to [io_uring](ring), but only once.
//! * While a job is runnable, some worker is about to check the queue. A worker that leaves jobs in
//!   the queue wakes the next.
//! * No job starts after `Jobs::deadline`, the last known end of the lease. Queued jobs start when
//!   the lease is renewed, and fail if it is lost permanently. Until then they can be withdrawn.
//! * Nor does any write of a job start after it: the job's earlier I/O may have taken long. Such a
//!   job is queued again.

use super::cache::{Area, Destination};
use super::streams::Streams;
use super::transfer::partial::{OldBlocks, partial_blocks};
use super::transfer::{DataDevice, caching, extents};
use crate::fuse::Buffer;
use crate::mount::buffers::PoolBuf;
use crate::mount::data_log::{DataLog, FailedTransfer, Step};
use crate::platform::clock::BootClock;
use crate::platform::write_behind::RETRY_DELAY;
use crate::platform::write_behind::blocks::Batch;
use crate::sync::locked;
use crate::sys::log;
use coalescing::CoalesceTimer;
use outrider_core::client::op::{BlockCopy, IoRange, Place, RequestId, Transfer};
use outrider_core::format::Ino;
use outrider_core::format::extent::Extent;
use outrider_core::lock::client::epochs::Epochs;
use outrider_core::mutant;
use outrider_hal::{BLOCK_BYTES, BlockNo, Clock, Instant, IoError};
use readahead::MapAhead;
use ring::{Entry, Ring};
use sleepers::Sleepers;
use std::cell::Cell;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};

mod coalescing;
mod readahead;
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

impl Data {
    /// The bytes to write, and their variant.
    fn into_source(self) -> (Buffer, fn(Buffer) -> Data) {
        match self {
            Data::Write(bytes) => (bytes, Data::Write),
            Data::Zeros(bytes) => (bytes, Data::Zeros),
            Data::Read(_) => unreachable!("the job is a write"),
        }
    }
}

/// A write that write-behind has taken, with its buffer if the bytes were copied.
#[derive(Debug)]
pub(in crate::mount) struct Accepted(pub(in crate::mount) Option<Data>);

/// A transfer for a request.
#[derive(Debug)]
pub(in crate::mount) struct Job {
    /// The request.
    pub(in crate::mount) id: RequestId,
    /// Its file, for messages.
    pub(in crate::mount) ino: Option<Ino>,
    /// The ranges to transfer.
    pub(in crate::mount) transfer: Transfer,
    /// The file offset of the request's first byte.
    pub(in crate::mount) base: u64,
    /// The source or destination.
    pub(in crate::mount) data: Data,
    /// Where the data goes next, if it is a read.
    pub(in crate::mount) to: Destination,
}

/// A finished job: its request, its buffer and its result.
pub(in crate::mount) type Finished = (RequestId, Data, Result<(), IoError>);

#[derive(Debug)]
enum Work {
    /// A job whose request waits for the result.
    Sync(Job),
    /// A write whose request waits only until the old contents of its partial blocks are read.
    Partial(Job),
    /// Blocks of write-behind. They are never in the queue.
    Blocks(Batch),
    /// Extents to read ahead together.
    Readahead(Vec<Extent>, (Epochs, Area)),
}

/// Number of I/O workers, and so the queue depth of blocking writes on the device.
pub(in crate::mount) const WORKERS: usize = 32;
/// A transfer up to this size is not worth a thread: it uses io_uring, or is copied at once.
const SMALL_BYTES_MAX: usize = 64 << 10;
/// How far into the queue a worker searches for a runnable job.
const SCAN_MAX: usize = 64;
/// This many ready blocks, or pending extents, end the delay of writes.
const DELAYED_BLOCKS_MAX: usize = 256;
const DELAYED_EXTENTS_MAX: usize = 64;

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
    waiting: VecDeque<Work>,
    /// A worker is about to check the queue.
    is_notified: bool,
    coalescer: CoalesceTimer,
    /// The number of workers that sleep until the end of its delay.
    timers: usize,
    /// The last work was a job, so pending blocks come next.
    prefers_blocks: bool,
    streams: Streams,
    deadline: IoDeadline,
    closing: bool,
}

impl Jobs {
    /// Removes the next runnable work. Jobs and pending blocks take turns.
    fn next(&mut self, device: &DataDevice, is_delayed: bool) -> Option<Work> {
        let blocks =
            || if is_delayed { None } else { device.write_behind.take().map(Work::Blocks) };
        let can_begin = |work: &Work| match work {
            Work::Sync(job) => {
                matches!(job.data, Data::Read(_)) || !device.has_pending(&job.transfer)
            }
            Work::Partial(_) | Work::Blocks(_) | Work::Readahead(..) => true,
        };
        let mut job = || {
            let at = self.waiting.iter().take(SCAN_MAX).position(can_begin)?;
            self.waiting.remove(at)
        };
        let next = if self.prefers_blocks { blocks().or_else(job) } else { job().or_else(blocks) }?;
        self.prefers_blocks = !matches!(next, Work::Blocks(_));
        Some(next)
    }
}

/// The job queue of the threads that call [`run`](IoPool::run).
#[derive(Debug)]
pub(in crate::mount) struct IoPool {
    device: DataDevice,
    jobs: Mutex<Jobs>,
    sleepers: Sleepers,
    ring: Ring,
    failures: Mutex<DataLog>,
}

impl IoPool {
    pub(in crate::mount) fn new(device: DataDevice) -> Arc<IoPool> {
        // Without a lease there is no deadline.
        let deadline = IoDeadline::Until(Instant(u64::MAX));
        let (waiting, coalescer, streams, sleepers, ring, failures) = Default::default();
        let jobs = Jobs {
            waiting,
            is_notified: false,
            coalescer,
            timers: 0,
            prefers_blocks: false,
            streams,
            deadline,
            closing: false,
        };
        let pool = Arc::new(IoPool { device, jobs: Mutex::new(jobs), sleepers, ring, failures });
        let weak = Arc::downgrade(&pool);
        let expedite = move || weak.upgrade().iter().for_each(|pool| pool.expedite());
        pool.device.write_behind.set_wait_hook(expedite);
        pool
    }

    fn jobs(&self) -> MutexGuard<'_, Jobs> {
        locked(&self.jobs)
    }

    /// Queues a job.
    pub(in crate::mount) fn start(&self, job: Job) {
        if !matches!(job.data, Data::Read(_)) {
            self.jobs().coalescer.reset();
        }
        self.enqueue(Work::Sync(job));
    }

    /// Removes a request's job, if it has not started.
    pub(in crate::mount) fn withdraw(&self, id: RequestId) -> Option<Job> {
        let mut jobs = self.jobs();
        let matches =
            |work: &Work| matches!(work, Work::Sync(job) | Work::Partial(job) if job.id == id);
        let at = jobs.waiting.iter().position(matches)?;
        let (Work::Sync(job) | Work::Partial(job)) = jobs.waiting.remove(at)? else { return None };
        Some(job)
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
        if let Job { transfer, base, data: Data::Read(buf), to, .. } = &mut job
            && self.deadline().allows_io()
        {
            // A large copy takes as long as a read, and would delay other requests.
            let is_small = buf.len() <= SMALL_BYTES_MAX;
            if is_small && self.device.read_cached(transfer, *base, buf, *to) {
                return Some((job.data, Ok(())));
            }
            let is_first = transfer.ranges[0].at == *base;
            let place = self
                .device
                .contiguous_range(transfer)
                .filter(|_| is_busy && is_small && is_first && !transfer.drops_copies)
                .filter(|_| !self.device.has_pending(transfer));
            if let Some((at, len)) = place {
                match self.ring.offer(Entry::Read(job, len), at)? {
                    Entry::Read(refused, _) => job = refused,
                    Entry::Write(_) => unreachable!("the same entry is returned"),
                }
            } else if may_wait() {
                let (_, data, result) = self.execute(job)?;
                return Some((data, result));
            }
        }
        self.start(job);
        None
    }

    /// Whether a transfer can start now: the lease is valid, and no write to its blocks is pending.
    pub(in crate::mount) fn can_begin(&self, transfer: &Transfer) -> bool {
        self.deadline().allows_io() && !self.device.has_pending(transfer)
    }

    /// Accepts a write for write-behind, after which it counts as complete, or queues it and
    /// returns `None`.
    pub(in crate::mount) fn write(&self, job: Job, map: MapAhead<'_>) -> Option<Accepted> {
        if !self.device.has_write_behind || job.transfer.copy.is_some() {
            self.start(job);
            return None;
        }
        let cached = |transfer: &Transfer, blkno| self.device.cached_block(transfer, blkno, false);
        let job = match self.write_behind(job, cached) {
            Ok(accepted) => return Some(accepted),
            Err(refused) => *refused,
        };
        let ranges = &job.transfer.ranges;
        let is_partial = ranges.iter().any(|range| !partial_blocks(range).is_empty());
        if is_partial && self.device.write_behind.has_room() {
            // Small sequential overwrites would otherwise wait for each block.
            if !job.transfer.is_initializing()
                && ranges.iter().all(|range| range.len as usize <= SMALL_BYTES_MAX)
            {
                self.read_ahead(&job, 0, false, map);
            }
            self.enqueue(Work::Partial(job));
        } else {
            self.start(job);
        }
        None
    }

    /// Offers a write to write-behind, with the `old` contents of blocks.
    fn write_behind(
        &self,
        job: Job,
        mut old: impl FnMut(&Transfer, u64) -> Option<Buffer>,
    ) -> Result<Accepted, Box<Job>> {
        let old = |blkno| old(&job.transfer, blkno);
        let (ready_before, _) = self.device.write_behind.backlog();
        let ((bytes, kind), origin) = (job.data.into_source(), (job.ino, caching(&job.transfer)));
        let left =
            match self.device.write_behind.accept(&job.transfer, (job.base, bytes), origin, old) {
                Ok(left) => left.map(kind),
                Err(bytes) => return Err(Box::new(Job { data: kind(bytes), ..job })),
            };
        let (ready, extents) = self.device.write_behind.backlog();
        let mut jobs = self.jobs();
        jobs.coalescer.note_write(ready_before == 0);
        if ready >= DELAYED_BLOCKS_MAX || extents >= DELAYED_EXTENTS_MAX {
            jobs.coalescer.end_delay();
        }
        self.notify(jobs);
        Ok(Accepted(left))
    }

    /// Whether any write-behind write is pending.
    pub(in crate::mount) fn has_pending_writes(&self) -> bool {
        self.device.write_behind.has_pending()
    }

    fn has_ready_blocks(&self) -> bool {
        self.has_pending_writes() && self.device.write_behind.backlog().0 > 0
    }

    fn enqueue(&self, work: Work) {
        let mut jobs = self.jobs();
        jobs.waiting.push_back(work);
        self.notify(jobs);
    }

    /// Ends the coalescing delay, because a thread waits for a pending write.
    fn expedite(&self) {
        let mut jobs = self.jobs();
        jobs.coalescer.reset();
        self.notify(jobs);
    }

    fn notify(&self, mut jobs: MutexGuard<'_, Jobs>) {
        let is_timed = jobs.timers > 0 && jobs.coalescer.remaining().is_some();
        let has_work = !jobs.waiting.is_empty() || !is_timed && self.has_ready_blocks();
        if has_work && !std::mem::replace(&mut jobs.is_notified, true) {
            drop(jobs);
            self.sleepers.wake_one();
        }
    }

    /// Sets the I/O deadline. Returns whether it has changed.
    pub(in crate::mount) fn set_deadline(&self, deadline: IoDeadline) -> bool {
        let mut jobs = self.jobs();
        let is_new = std::mem::replace(&mut jobs.deadline, deadline) != deadline;
        if is_new && (!jobs.waiting.is_empty() || self.has_pending_writes()) {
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

    /// Waits for work. The flag is false if it must fail. `None` when the thread is to exit.
    fn next(&self) -> Option<(Work, bool)> {
        let mut is_timer = false;
        loop {
            let mut jobs = self.jobs();
            jobs.is_notified = false;
            jobs.timers -= usize::from(std::mem::take(&mut is_timer));
            let is_allowed = jobs.deadline.allows_io();
            let delay = jobs.coalescer.remaining().filter(|_| !jobs.closing);
            // Otherwise the lease may still be renewed.
            if (is_allowed || jobs.closing || jobs.deadline == IoDeadline::Ended)
                && let Some(work) = jobs.next(&self.device, delay.is_some())
            {
                let work = match work {
                    // This thread has nothing else to do after the last batch.
                    Work::Blocks(batch) if is_allowed && self.has_ready_blocks() => {
                        let Some(refused) = self.offer_to_ring(batch) else { continue };
                        Work::Blocks(refused)
                    }
                    work => work,
                };
                self.notify(jobs);
                return Some((work, is_allowed));
            }
            if jobs.closing && jobs.waiting.is_empty() && !self.has_pending_writes() {
                // The other workers can exit too.
                self.sleepers.wake_all();
                return None;
            }
            is_timer = delay.is_some() && jobs.timers == 0;
            jobs.timers += usize::from(is_timer);
            self.sleepers.sleep(jobs, delay.filter(|_| is_timer));
        }
    }

    /// Passes a batch to the ring. Returns it if a worker must write it.
    fn offer_to_ring(&self, batch: Batch) -> Option<Batch> {
        let bytes = batch.images.len() * BLOCK_BYTES;
        let suits = bytes <= SMALL_BYTES_MAX
            && self.device.async_writer.get().is_some()
            && batch.writes.iter().all(|write| !write.is_repeated);
        let at = self.device.ring_offset(BlockNo(batch.first), bytes);
        let Some(at) = at.filter(|_| suits) else { return Some(batch) };
        match self.ring.offer(Entry::Write(batch), at)? {
            Entry::Write(refused) => Some(refused),
            Entry::Read(..) => unreachable!("the same entry is returned"),
        }
    }

    /// Ends a batch of the ring, or leaves it to the workers. Returns whether none is pending now.
    fn end_ring_write(&self, batch: &Batch, is_complete: bool) -> bool {
        let caching = is_complete.then_some(|nth: usize| batch.writes[nth].caching);
        self.device.end_write(BlockNo(batch.first), &batch.images, caching);
        if !is_complete {
            self.device.write_behind.requeue(batch);
        }
        let is_drained = is_complete && self.device.write_behind.end(batch);
        let jobs = self.jobs();
        if jobs.closing {
            self.sleepers.wake_all();
        }
        // A job, or a later write of these blocks, may have waited for it.
        self.notify(jobs);
        is_drained
    }

    /// The device.
    pub(in crate::mount) fn device(&self) -> &DataDevice {
        &self.device
    }

    /// The main loop of the io_uring thread. Calls `on_done` with the reads that finish together,
    /// which may be none if the last pending write has finished.
    pub(in crate::mount) fn run_ring(&self, on_done: impl Fn(Vec<Finished>)) {
        let finish = |mut job: Job, is_complete: bool| {
            if !is_complete {
                // A blocking read completes a short read, or reports the error.
                job.transfer.epochs = None;
                return self.execute(job);
            }
            if let Data::Read(buf) = &job.data
                && let Some(epochs) = job.transfer.epochs
                && let [range @ IoRange { place: Place::Blocks(first), .. }] =
                    job.transfer.ranges[..]
            {
                let bytes = &buf[..range.blocks() as usize * BLOCK_BYTES];
                self.device.cache.keep_read(job.to, first, bytes, epochs, true);
            }
            Some((job.id, job.data, Ok(())))
        };
        let has_lease = || self.deadline().allows_io();
        self.ring.run(&self.device, has_lease, |entries| {
            let (mut reads, mut is_drained) = (Vec::new(), false);
            for (entry, is_complete) in entries {
                match entry {
                    Entry::Read(job, _) => reads.extend(finish(job, is_complete)),
                    Entry::Write(batch) => is_drained |= self.end_ring_write(&batch, is_complete),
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
        on_done: impl Fn(RequestId, Option<Data>, Result<(), IoError>),
        on_lost: impl Fn(bool),
        on_drained: impl Fn(),
    ) {
        // After a write, this thread finds whatever has waited for it.
        while let Some((work, is_allowed)) = self.next() {
            match work {
                Work::Sync(job) if is_allowed => {
                    if let Some((id, data, result)) = self.execute(job) {
                        on_done(id, Some(data), result);
                    }
                }
                Work::Partial(job) if is_allowed => match (job.id, self.old_blocks(&job)) {
                    (id, Ok(mut old)) => match self.write_behind(job, |_, at| old.remove(&at)) {
                        Ok(Accepted(left)) => on_done(id, left, Ok(())),
                        Err(refused) => self.start(*refused),
                    },
                    (id, Err(error)) => on_done(id, Some(job.data), Err(error)),
                },
                Work::Sync(job) | Work::Partial(job) => {
                    on_done(job.id, Some(job.data), Err(IoError::Device));
                }
                Work::Readahead(extents, into) if is_allowed => {
                    self.device.read_ahead(extents, into);
                }
                Work::Readahead(..) => {}
                Work::Blocks(batch) => {
                    if self.write_batch(batch, is_allowed, &on_lost) {
                        on_drained();
                    }
                }
            }
        }
    }

    /// Does a job's transfer on the device, and logs its failure. If the lease ends before one of
    /// its writes, it queues the job again, and returns `None`.
    fn execute(&self, job: Job) -> Option<Finished> {
        let has_lapsed = Cell::new(false);
        let writes_begun = Cell::new(0);
        let has_lease = || {
            mutant!(TransferOutlivesLease => return true);
            has_lapsed.set(!self.deadline().allows_io());
            writes_begun.set(writes_begun.get() + usize::from(!has_lapsed.get()));
            !has_lapsed.get()
        };
        let is_in_place = !matches!(job.data, Data::Read(_)) && job.transfer.copy.is_none();
        let old = match is_in_place.then(|| self.old_blocks(&job)).transpose() {
            Ok(old) => old.unwrap_or_default(),
            Err(error) => return Some((job.id, job.data, Err(error))),
        };
        let Job { id, ino, mut transfer, base, data, to } = job;
        let (step, result, data) = match (data, transfer.copy) {
            (Data::Read(buf), _) => {
                (Step::Read, self.device.read(&transfer, base, buf, to), Data::Read(buf))
            }
            (data, Some(copy)) => {
                let (bytes, kind) = data.into_source();
                (
                    Step::Copy,
                    self.device.redirect(&transfer, copy, base, &bytes, has_lease),
                    kind(bytes),
                )
            }
            (data, None) => {
                let (bytes, kind) = data.into_source();
                let (bytes, result) = self.device.write_over(
                    old,
                    &transfer.ranges,
                    caching(&transfer),
                    (base, bytes),
                    has_lease,
                );
                (Step::Write, result, kind(bytes))
            }
        };
        if has_lapsed.get() {
            if is_in_place {
                forget_outdated_sums(&mut transfer, writes_begun.get());
                transfer.may_have_begun |= writes_begun.get() > 0;
            }
            self.start(Job { id, ino, transfer, base, data, to });
            return None;
        }
        if let Err(error) = result {
            let blocks = match transfer.copy {
                Some(BlockCopy { from, to }) => {
                    [from.0, to.start().0].map(|at| at..at.saturating_add(to.len())).into()
                }
                None => extents(&transfer.ranges).map(|at| at.start().0..at.end().0).collect(),
            };
            self.log_failure(&FailedTransfer { step, ino, blocks, error });
        }
        Some((id, data, result))
    }

    /// Reads the old contents that a write needs, and logs a failure.
    fn old_blocks(&self, Job { ino, transfer, .. }: &Job) -> Result<OldBlocks, IoError> {
        self.device.old_blocks(transfer).map_err(|(at, error)| {
            let blocks = std::iter::once(at..at.saturating_add(1)).collect();
            self.log_failure(&FailedTransfer {
                step: Step::ReadForWrite,
                ino: *ino,
                blocks,
                error,
            });
            error
        })
    }

    fn log_failure(&self, failed: &FailedTransfer) {
        let line = locked(&self.failures).failure(BootClock.now(), failed);
        line.inspect(|line| log::warn(line));
    }

    /// Writes pending blocks. Those that fail are ready again after a pause, or are lost. Returns
    /// whether it has ended the last pending ones.
    fn write_batch(&self, batch: Batch, is_allowed: bool, on_lost: impl Fn(bool)) -> bool {
        let write_behind = &self.device.write_behind;
        // A write that stops at the end of the lease is no failure of the device.
        let has_lapsed = Cell::new(false);
        let has_lease = || {
            has_lapsed.set(!self.deadline().allows_io());
            !has_lapsed.get()
        };
        let write = |batch @ Batch { first, images, writes }: &Batch| {
            let caching = |nth: usize| writes[nth].caching;
            let written = self.device.write_images(BlockNo(*first), images, caching, has_lease);
            // The blocks of several requests are repeated apart, and logged then.
            if let Err(error) = written
                && batch.is_first_attempt()
                && !has_lapsed.get()
            {
                let (ino, blocks) = (writes[0].ino, vec![batch.blocks()]);
                self.log_failure(&FailedTransfer { step: Step::Write, ino, blocks, error });
            }
            written.is_ok()
        };
        if is_allowed && write(&batch) {
            return write_behind.end(&batch);
        }
        let (parts, mut failed, mut is_drained) = (batch.split(), Vec::new(), false);
        let was_merged = is_allowed && parts.len() > 1;
        for mut part in parts {
            if has_lapsed.get() || was_merged && !self.deadline().allows_io() {
                failed.push(part);
            } else if was_merged && write(&part) {
                is_drained |= write_behind.end(&part);
            } else if is_allowed && write_behind.note_failure(&mut part, std::time::Instant::now())
            {
                failed.push(part);
            } else {
                on_lost(part.writes.iter().any(|write| write.is_initializing));
                is_drained |= write_behind.end(&part);
            }
        }
        if !failed.is_empty() {
            std::thread::sleep(RETRY_DELAY);
            failed.iter().rev().for_each(|part| write_behind.requeue(part));
        }
        is_drained
    }
}

/// Prepares the repetition of a write in place that has made this many system calls. Each has
/// changed at most one range, whose blocks then have other sums. Only bytes past the end of the
/// file do not count in those.
fn forget_outdated_sums(transfer: &mut Transfer, writes_begun: usize) {
    if transfer.ranges[0].at >= transfer.file_bytes {
        return;
    }

    let changed = &transfer.ranges[..writes_begun.min(transfer.ranges.len())];
    transfer.old_sums.retain(|old| !extents(changed).any(|blocks| blocks.contains(old.blkno)));
}

#[cfg(test)]
mod tests {
    use super::{Arc, Data, Ino, Instant, IoDeadline, IoPool, Job};
    use crate::fuse::Buffer;
    use crate::mount::io::cache::Destination::Caller;
    use crate::mount::io::transfer::DataDevice;
    use crate::platform::disk::Access;
    use crate::platform::write_behind::WriteBehind;
    use outrider_core::client::op::{
        BlockCopy, Direction, IoRange, OldSum, Place, RequestId, Transfer,
    };
    use outrider_core::format::checksums::block_sum;
    use outrider_core::format::extent::Extent;
    use outrider_core::lock::client::epochs::{Epoch, Epochs};
    use outrider_hal::{BLOCK_BYTES, BlockNo, IoError};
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
        let file_bytes = (BLOCKS * BLOCK_BYTES) as u64;
        let ranges = io_ranges.into_iter().collect();
        Transfer { epochs, ..Transfer::new(Ino(2), file_bytes, direction, ranges) }
    }

    fn map(blocks: std::ops::Range<u64>) -> (Vec<Extent>, u64) {
        (vec![Extent::between(BlockNo(blocks.start), BlockNo(blocks.end))], blocks.end)
    }

    /// No worker runs, so the first write stays pending.
    #[test]
    fn redirect_copies_pending_bytes_and_waits_for_its_new_blocks() {
        let volume = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&volume, [0; BLOCKS * BLOCK_BYTES]).unwrap();
        let device = DataDevice::open(volume.path(), Access::ReadWrite, 1 << 20).unwrap();
        let pool = IoPool::new(device.with_write_behind(Arc::default()));
        let write = |block, copy| Transfer {
            epochs: None,
            copy,
            ..transfer(Direction::Write, &[false; BLOCKS], block * BLOCK_BYTES, BLOCK_BYTES)
        };
        let redirect = |from, to| {
            let copy = BlockCopy { from: BlockNo(from), to: Extent::new(BlockNo(to), 2) };
            let at = (to as usize + 1) * BLOCK_BYTES - 1;
            let transfer = Transfer {
                epochs: None,
                copy: Some(copy),
                ..transfer(Direction::Write, &[false; BLOCKS], at, BLOCK_BYTES + 1)
            };
            let data = Data::Write(Buffer::copy(&[2; BLOCK_BYTES + 1]));
            Job { id: RequestId(0), ino: None, transfer, base: at as u64, data, to: Caller }
        };
        let (transfer, data) = (write(0, None), Data::Write(Buffer::copy(&[1; BLOCK_BYTES])));
        let job = Job { id: RequestId(0), ino: None, transfer, base: 0, data, to: Caller };
        assert!(pool.write(job, &map).is_some());

        assert_eq!(pool.execute(redirect(0, 2)).unwrap().2, Ok(()));
        let mut expected = [0, 0, 1, 2].map(|byte| [byte; BLOCK_BYTES]);
        expected[2][BLOCK_BYTES - 1] = 2;
        assert!(std::fs::read(&volume).unwrap().starts_with(expected.as_flattened()));

        for (to, is_runnable) in [(0, false), (4, true)] {
            pool.start(redirect(2, to));
            assert_eq!(pool.jobs().next(&pool.device, true).is_some(), is_runnable, "to {to}");
        }
    }

    /// The lease has ended after a worker has taken a job that reads before it writes.
    fn write_waits_for_the_lease(copy: Option<BlockCopy>) -> bool {
        let volume = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&volume, [0; BLOCKS * BLOCK_BYTES]).unwrap();
        let pool = IoPool::new(DataDevice::open(volume.path(), Access::ReadWrite, 0).unwrap());
        let transfer = Transfer { copy, ..transfer(Direction::Write, &[false; BLOCKS], 0, 1) };
        let (id, data) = (RequestId(0), Data::Write(Buffer::copy(&[7])));
        pool.set_deadline(IoDeadline::Until(Instant(0)));
        let ended = pool.execute(Job { id, ino: None, transfer, base: 0, data, to: Caller });
        let has_waited = ended.is_none() && std::fs::read(&volume).unwrap()[0] == 0;
        pool.set_deadline(IoDeadline::Until(Instant(u64::MAX)));
        pool.close();
        pool.run(|_, _, result| assert_eq!(result, Ok(())), |_| {}, || {});
        assert_eq!(std::fs::read(&volume).unwrap()[0], 7);
        has_waited
    }

    #[test]
    fn job_writes_only_under_the_lease() {
        let copy = BlockCopy { from: BlockNo(1), to: Extent::new(BlockNo(0), 1) };
        assert_eq!([None, Some(copy)].map(write_waits_for_the_lease), [true; 2]);
    }

    #[test]
    fn job_that_has_written_nothing_verifies_its_old_block_again() {
        let volume = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&volume, [0; BLOCKS * BLOCK_BYTES]).unwrap();
        let pool = IoPool::new(DataDevice::open(volume.path(), Access::ReadWrite, 0).unwrap());
        let mut transfer = transfer(Direction::Write, &[false; BLOCKS], 0, 1);
        let sum = block_sum(0, &[0; BLOCK_BYTES]);
        transfer.old_sums.push(OldSum { blkno: BlockNo(0), len: 4096, sum }).unwrap();
        let id = RequestId(0);
        let data = Data::Write(Buffer::copy(&[7]));

        pool.set_deadline(IoDeadline::Until(Instant(0)));
        assert!(pool.execute(Job { id, ino: None, transfer, base: 0, data, to: Caller }).is_none());
        std::fs::write(&volume, [1; BLOCKS * BLOCK_BYTES]).unwrap();

        pool.set_deadline(IoDeadline::Until(Instant(u64::MAX)));
        pool.close();
        pool.run(|_, _, result| assert_eq!(result, Err(IoError::Mismatch)), |_| {}, || {});
        assert_eq!(std::fs::read(&volume).unwrap()[0], 1);
    }

    #[cfg(debug_assertions)]
    #[test]
    fn write_after_the_lease_is_caught() {
        outrider_core::mutant::activate(Some(outrider_core::mutant::Mutant::TransferOutlivesLease));
        assert!(!write_waits_for_the_lease(None));
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]
        #[test]
        fn reads_see_acknowledged_writes(
            steps in prop::collection::vec(
                (weighted(0.8), 0..(BLOCKS - 3) * BLOCK_BYTES, 1..3 * BLOCK_BYTES, weighted(0.3)),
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
                    let send = |(_, data, end)| ring_sender.send((Some(data), end)).unwrap();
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
                    let ahead = Job {
                        id: RequestId(0),
                        ino: Some(Ino(number as u64 / 8)),
                        transfer: transfer(Direction::Read, &fresh, at, len),
                        base: at as u64,
                        data: Data::Read(&mut []),
                        to: Caller,
                    };
                    pool.read_ahead(&ahead, (BLOCKS * BLOCK_BYTES) as u64, false, &map);
                    if writes {
                        let bytes = vec![number as u8; len];
                        let transfer = transfer(Direction::Write, &fresh, at, len);
                        // Some writes are synchronous, as when write-behind is full.
                        let (base, data) = (at as u64, Data::Write(Buffer::copy(&bytes)));
                        let mut job = Job {
                            id: RequestId(0), ino: None, transfer, base, data, to: Caller
                        };
                        // Some bypass the cache, and so must read old contents.
                        job.transfer.epochs.take_if(|_| number % 3 == 0);
                        let mut accepted = None;
                        match number.is_multiple_of(23) {
                            true => pool.start(job),
                            false => accepted = pool.write(job, &map),
                        }
                        if accepted.is_none() {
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
                    let job = Job {
                        id: RequestId(0), ino: None, transfer, base: at as u64, data, to: Caller
                    };
                    let read = pool.read(job, number % 3 == 0, || number % 3 == 1);
                    let read = read.map(|(data, result)| (Some(data), result));
                    let read = read.unwrap_or_else(|| receiver.recv().unwrap());
                    let (Some(Data::Read(buf)), Ok(())) = read else { panic!() };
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
