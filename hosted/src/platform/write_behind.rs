//! Write-behind: tracking of file data that was acknowledged before it reached the device.
//!
//! To the client this looks like a device with a volatile cache: an acknowledged write can be lost
//! until a flush has succeeded.
//!
//! # Invariants
//!
//! * A write is accepted only with the old contents of the blocks that it changes in part. So an
//!   unreadable block cannot lose an acknowledged write.
//! * A read of a pending block uses its [`image`]. Any other transfer of it waits.
//! * A flush starts when every write accepted before it has finished.
//! * A failed write stays pending and is retried, until [`RETRY_LIMIT`] has passed since its first
//!   failure or another pending write is lost. It is then retried `LAST_RETRIES` more times, since
//!   it may have spent that time waiting. It finishes only after the client has learnt of its loss.
//! * No write is accepted while `EXTENTS_MAX` extents or `BYTES_MAX` bytes are pending. After
//!   `BUSY_MAX` without a gap, none is until all have finished, because some operations wait until
//!   none is pending.

use crate::platform::buffer::Buffer;
use crate::sync::{locked, unpoisoned};
use crate::sys::fault::{self, IncidentKind};
use crate::sys::log;
use blocks::{Batch, Caching, PendingBlocks, WriteSeq};
use image::{Image, Memory, WriteData};
use outrider_core::client::op::Transfer;
use outrider_core::format::Ino;
use outrider_hal::{BlockNo, IoError};
use std::fmt;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant};

pub mod blocks;
pub mod image;

/// Most separate extents that are pending, which bounds the time of a flush on a disk that seeks.
const EXTENTS_MAX: usize = 256;
/// Most memory of pending blocks.
const BYTES_MAX: usize = 16 << 20;
/// How long new writes are accepted while the pending set is never empty.
const BUSY_MAX: Duration = Duration::from_millis(500);
/// How long failed writes are retried. Flushes, and so lock releases, wait meanwhile.
pub const RETRY_LIMIT: Duration = Duration::from_secs(5);
/// The retries of a write after that.
const LAST_RETRIES: u8 = 2;
/// The pause before a failed write is retried.
pub const RETRY_DELAY: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
struct Writes {
    pending: PendingBlocks,
    /// The time at which `pending` was last empty.
    busy_since: Option<Instant>,
    /// A write has failed since then.
    has_failed: bool,
    /// A write has been given up since then.
    has_lost: bool,
    /// Threads that wait for a write.
    waiters: usize,
    /// The mount has shut down, so threads no longer wait.
    is_abandoned: bool,
}

/// The pending writes of one mount.
#[derive(Default)]
pub struct WriteBehind {
    writes: Mutex<Writes>,
    ended: Condvar,
    has_pending: AtomicBool,
    memory: Memory,
    wait_hook: OnceLock<Box<dyn Fn() + Send + Sync>>,
}

impl fmt::Debug for WriteBehind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.writes.fmt(f)
    }
}

impl WriteBehind {
    fn writes(&self) -> MutexGuard<'_, Writes> {
        locked(&self.writes)
    }

    /// Sets the hook that is called before a thread waits for a write, so that the I/O workers stop
    /// delaying it.
    pub(crate) fn set_wait_hook(&self, wait_hook: impl Fn() + Send + Sync + 'static) {
        assert!(self.wait_hook.set(Box::new(wait_hook)).is_ok(), "the wait hook is already set");
    }

    /// Whether any write is pending.
    pub fn has_pending(&self) -> bool {
        self.has_pending.load(Ordering::SeqCst)
    }

    /// Accepts a write whose `data` starts at file offset `base`. `old` gives the contents of a
    /// block that is not pending, and must not block.
    ///
    /// Returns the buffer in `Err` if a limit is reached, a range is invalid or old contents are
    /// missing, and in `Ok` if the bytes were copied.
    pub(crate) fn accept(
        &self,
        transfer: &Transfer,
        (base, data): (u64, Buffer),
        origin: (Option<Ino>, Caching),
        mut old: impl FnMut(u64) -> Option<Buffer>,
    ) -> Result<Option<Buffer>, Buffer> {
        if !self.has_room() {
            return Err(data);
        }
        let data = WriteData::give(data, base, &transfer.ranges, &self.memory);
        let changes = transfer.ranges.iter().map(|range| data.changes(range, &self.memory));
        let Ok(mut changes) = changes.collect::<Result<Vec<_>, _>>() else {
            return Err(data.into_buffer().expect("no image was kept"));
        };
        let mut writes = self.writes();
        if !changes.iter_mut().all(|range| writes.pending.complete(range, &mut old, &self.memory)) {
            drop((writes, changes));
            return Err(data.into_buffer().expect("no image was kept"));
        }
        writes.busy_since.get_or_insert_with(Instant::now);
        for range in changes {
            writes.pending.write(range, transfer.is_initializing(), origin, &self.memory);
        }
        self.has_pending.store(!writes.pending.is_empty(), Ordering::SeqCst);
        // Under the lock, so that no later write can patch the buffer before it is returned.
        Ok(data.into_buffer())
    }

    /// Whether the limits allow another write.
    pub(crate) fn has_room(&self) -> bool {
        let writes = self.writes();
        writes.pending.extents() < EXTENTS_MAX
            && self.memory.bytes() < BYTES_MAX
            && writes.busy_since.is_none_or(|since| since.elapsed() <= BUSY_MAX)
    }

    /// The number of blocks that can be taken, and that of all pending extents.
    pub(crate) fn backlog(&self) -> (usize, usize) {
        let writes = self.writes();
        (writes.pending.ready(), writes.pending.extents())
    }

    /// The next blocks to write. The caller must [`end`](Self::end) or
    /// [`requeue`](Self::requeue) them.
    pub(crate) fn take(&self) -> Option<Batch> {
        self.writes().pending.take()
    }

    /// Has a failed batch written again.
    pub(crate) fn requeue(&self, batch: &Batch) {
        self.writes().pending.requeue(batch);
    }

    /// Records that a batch has failed, logs the first failure, and reports each loss. Returns
    /// whether to retry it.
    pub(crate) fn note_failure(&self, batch: &mut Batch, now: Instant) -> bool {
        let mut writes = self.writes();
        let is_first = !std::mem::replace(&mut writes.has_failed, true);
        let mut retries = false;
        for write in &mut batch.writes {
            let is_late =
                writes.has_lost || now - *write.failing_since.get_or_insert(now) >= RETRY_LIMIT;
            write.late_failures = write.late_failures.saturating_add(is_late.into());
            retries |= write.late_failures <= LAST_RETRIES && !writes.is_abandoned;
        }
        let is_first_loss = !retries && !std::mem::replace(&mut writes.has_lost, true);
        drop(writes);
        if is_first {
            let limit = RETRY_LIMIT.as_secs();
            log::warn(&format!("cannot write file data; retrying for {limit} s"));
        }
        if !retries {
            let files =
                Vec::from_iter(batch.writes.iter().map(|write| write.ino.unwrap_or(Ino(0))));
            let message = "file data was lost; check the device and its free space";
            match is_first_loss {
                true => fault::report(IncidentKind::LostWrite, &files, message),
                false => fault::report_repeated(IncidentKind::LostWrite, &files, message),
            }
        }
        retries
    }

    /// Records that a batch has finished. Returns whether no block is pending now.
    pub(crate) fn end(&self, batch: &Batch) -> bool {
        let mut writes = self.writes();
        writes.pending.end(batch);
        let is_last = writes.pending.is_empty();
        if is_last {
            (writes.busy_since, writes.has_failed, writes.has_lost) = (None, false, false);
        }
        self.has_pending.store(!is_last, Ordering::SeqCst);
        let is_awaited = writes.waiters > 0;
        drop(writes);
        if is_awaited {
            self.ended.notify_all();
        }
        is_last
    }

    /// The current images of those of these blocks that are pending.
    pub(crate) fn images(&self, blocks: Range<u64>) -> Vec<(u64, Image)> {
        if !self.has_pending() {
            return Vec::new();
        }
        self.writes().pending.images(blocks).map(|(at, image)| (at, image.clone())).collect()
    }

    /// Whether any of these blocks is pending.
    pub(crate) fn overlaps(&self, blocks: Range<u64>) -> bool {
        self.has_pending() && self.writes().pending.images(blocks).next().is_some()
    }

    fn wait(&self, must_wait: impl Fn(&PendingBlocks) -> bool) -> MutexGuard<'_, Writes> {
        self.wait_hook.get().into_iter().for_each(|wait_hook| wait_hook());
        let mut writes = self.writes();
        writes.waiters += 1;
        while !writes.is_abandoned && must_wait(&writes.pending) {
            writes = unpoisoned(self.ended.wait(writes));
        }
        writes.waiters -= 1;
        writes
    }

    /// Waits until no write to this block is pending.
    pub(crate) fn wait_for_block(&self, blkno: BlockNo) {
        let block = blkno.0..blkno.0.saturating_add(1);
        if self.overlaps(block.clone()) {
            drop(self.wait(|pending| pending.images(block.clone()).next().is_some()));
        }
    }

    /// Waits for all writes accepted so far, so that the device can be flushed.
    ///
    /// # Errors
    ///
    /// If the mount has shut down.
    pub(crate) fn drain(&self) -> Result<(), IoError> {
        let seq = self.writes().pending.next_seq();
        self.drain_before(seq)
    }

    fn drain_before(&self, seq: WriteSeq) -> Result<(), IoError> {
        match self.wait(|pending| pending.has_write_before(seq)).is_abandoned {
            true => Err(IoError::Device),
            false => Ok(()),
        }
    }

    /// Ends all current and future waits, because the mount has shut down.
    pub(crate) fn abandon(&self) {
        self.writes().is_abandoned = true;
        self.ended.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::{
        BUSY_MAX, BYTES_MAX, Batch, Buffer, Caching, EXTENTS_MAX, LAST_RETRIES, RETRY_LIMIT,
        WriteBehind,
    };
    use outrider_core::client::op::{Direction, IoRange, Place, Transfer};
    use outrider_hal::BlockNo;
    use std::sync::Arc;
    use std::sync::mpsc::{RecvTimeoutError, channel};
    use std::thread;
    use std::time::{Duration, Instant};

    const SOON: Duration = Duration::from_millis(50);
    const LATE: Duration = Duration::from_secs(10);

    /// Asserts that `act` blocks until `unblock` has run.
    fn assert_blocks(act: impl FnOnce() + Send + 'static, unblock: impl FnOnce()) {
        let (sender, receiver) = channel();
        thread::spawn(move || {
            act();
            let _ = sender.send(());
        });
        assert_eq!(receiver.recv_timeout(SOON), Err(RecvTimeoutError::Timeout));
        unblock();
        receiver.recv_timeout(LATE).unwrap();
    }

    /// Accepts a write, and takes its first batch.
    fn begin(write_behind: &WriteBehind, first: u64, bytes: usize) -> Option<Batch> {
        let range = IoRange { at: 0, len: bytes as u32, place: Place::Blocks(BlockNo(first)) };
        let (direction, ranges) = (Direction::Write, [range].into_iter().collect());
        let transfer = Transfer::new(outrider_core::format::Ino(2), 0, direction, ranges);
        let (origin, old) = ((None, Caching::default()), |_| Some(Buffer::new(4096)));
        write_behind.accept(&transfer, (0, Buffer::new(bytes)), origin, old).ok()?;
        Some(write_behind.take().unwrap())
    }

    #[test]
    fn flush_waits_only_for_earlier_writes() {
        let write_behind = Arc::new(WriteBehind::default());
        let first = begin(&write_behind, 4, 5000).unwrap();
        let (flushes, seq) = (Arc::clone(&write_behind), write_behind.writes().pending.next_seq());
        let later = begin(&write_behind, 8, 1).unwrap();
        assert_blocks(
            move || assert_eq!(flushes.drain_before(seq), Ok(())),
            || assert!(!write_behind.end(&first)),
        );
        assert!(write_behind.has_pending());
        assert!(write_behind.end(&later));
    }

    #[test]
    fn transfer_waits_for_pending_write_to_its_block() {
        let write_behind = Arc::new(WriteBehind::default());
        let batch = begin(&write_behind, 4, 5000).unwrap();
        let overlaps = [3..4, 5..7, 6..9, 0..99].map(|blocks| write_behind.overlaps(blocks));
        assert_eq!(overlaps, [false, true, false, true]);
        write_behind.wait_for_block(BlockNo(6));
        let reads = Arc::clone(&write_behind);
        assert_blocks(
            move || reads.wait_for_block(BlockNo(5)),
            || assert!(write_behind.end(&batch)),
        );
    }

    #[test]
    fn pending_writes_are_bounded_in_count_bytes_and_time() {
        let write_behind = WriteBehind::default();
        assert!(
            begin(&write_behind, 9, BYTES_MAX).is_some() && begin(&write_behind, 0, 1).is_none()
        );
        let write_behind = WriteBehind::default();
        let batches: Vec<_> = (1..).map_while(|at| begin(&write_behind, 2 * at, 1)).collect();
        assert_eq!(batches.len(), EXTENTS_MAX);
        batches[1..].iter().for_each(|batch| assert!(!write_behind.end(batch)));
        thread::sleep(BUSY_MAX + SOON);
        assert!(begin(&write_behind, 0, 1).is_none());
        assert!(write_behind.end(&batches[0]));
        assert!(begin(&write_behind, 0, 1).is_some());
    }

    #[test]
    fn impossible_blocks_are_refused() {
        assert!(begin(&WriteBehind::default(), u64::MAX, 4096).is_none());
    }

    #[test]
    fn each_write_is_retried_however_late_it_fails() {
        let write_behind = WriteBehind::default();
        let [mut first, mut second, mut third] =
            [1, 2, 3].map(|at| begin(&write_behind, at, 1).unwrap());
        let retries = |batch: &mut Batch, now| {
            (0..99).take_while(|_| write_behind.note_failure(batch, now)).count()
        };
        let start = Instant::now();
        assert_eq!(retries(&mut first, start), 99);
        write_behind.end(&first);
        // The second has hung meanwhile, and has its own limit.
        assert_eq!(retries(&mut second, start + RETRY_LIMIT * 2), 99);
        // Its next attempt has waited for the lease.
        assert_eq!(retries(&mut second, start + RETRY_LIMIT * 4), usize::from(LAST_RETRIES));
        write_behind.end(&second);
        // A device that has lost one write does not hold up a flush for the limit of each other.
        assert_eq!(retries(&mut third, start + RETRY_LIMIT * 4), usize::from(LAST_RETRIES));
    }

    #[test]
    fn shutdown_fails_a_waiting_flush() {
        let write_behind = Arc::new(WriteBehind::default());
        let _batch = begin(&write_behind, 4, 1).unwrap();
        let flushes = Arc::clone(&write_behind);
        assert_blocks(move || assert!(flushes.drain().is_err()), || write_behind.abandon());
    }
}
