//! Write-behind: tracking of file data that was acknowledged before it reached the device.
//!
//! To the client this looks like a device with a volatile cache: an acknowledged write can be lost
//! until a flush has succeeded.
//!
//! # Invariants
//!
//! * A transfer is ordered after every pending write to its blocks that was accepted earlier.
//!   `is_before` tests for one, and `wait_for_block` waits for it.
//! * A flush starts when every write accepted before it has finished.
//! * A failed write stays pending and is retried, until [`RETRY_LIMIT`] has passed since its first
//!   failure or another pending write is lost. It is then retried `LAST_RETRIES` more times, since
//!   it may have spent that time waiting. It finishes only after the client has learnt of its loss.
//! * At most `WRITES_MAX` writes and `BYTES_MAX` bytes are pending. After `BUSY_MAX` without a gap,
//!   no write is accepted until all have finished, because some operations wait until none is
//!   pending.

use crate::sync::{locked, unpoisoned};
use crate::sys::log;
use outrider_core::client::op::{IoRange, Place};
use outrider_core::format::extent::Extent;
use outrider_hal::{BlockNo, IoError};
use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant};

/// Most pending writes.
const WRITES_MAX: usize = 256;
/// Most pending bytes.
const BYTES_MAX: usize = 16 << 20;
/// How long new writes are accepted while the pending set is never empty.
const BUSY_MAX: Duration = Duration::from_millis(500);
/// How long failed writes are retried. Flushes, and so lock releases, wait meanwhile.
pub const RETRY_LIMIT: Duration = Duration::from_secs(5);
/// The retries of a write after that.
const LAST_RETRIES: u8 = 2;
/// The pause before a failed write is retried.
pub const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A write's position in the order of acceptance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WriteSeq(u64);

impl WriteSeq {
    /// The position that no write precedes.
    pub(crate) const FIRST: WriteSeq = WriteSeq(0);
}

#[derive(Debug)]
struct Write {
    seq: WriteSeq,
    extents: Vec<Extent>,
    bytes: usize,
    /// The time of its first failure.
    failing_since: Option<Instant>,
    /// Its failures since the limit has passed.
    late_failures: u8,
}

#[derive(Debug, Default)]
struct Writes {
    seqs: u64,
    pending: Vec<Write>,
    bytes: usize,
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
    count: AtomicUsize,
    wait_hook: OnceLock<Box<dyn Fn() + Send + Sync>>,
}

impl fmt::Debug for WriteBehind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.writes.fmt(f)
    }
}

/// The extents of these ranges, without holes and without extents whose end overflows.
pub(crate) fn extents(ranges: &[IoRange]) -> Vec<Extent> {
    let extent = |range: &IoRange| match range.place {
        Place::Hole => None,
        Place::Blocks(first) | Place::Unwritten(first) => Some(Extent::new(first, range.blocks())),
    };
    let extents = ranges.iter().filter_map(extent);
    extents.filter(|extent| extent.checked_end().is_some()).collect()
}

/// Whether the two lists have a block in common.
pub(crate) fn overlap(some: &[Extent], others: &[Extent]) -> bool {
    let overlaps =
        |one: &Extent, other: &Extent| one.contains(other.start()) || other.contains(one.start());
    some.iter().any(|one| others.iter().any(|other| overlaps(one, other)))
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
        self.count.load(Ordering::SeqCst) > 0
    }

    /// Accepts a write, which the caller must execute and then [`end`](Self::end). `None` if a
    /// limit is reached.
    pub(crate) fn begin(&self, extents: &[Extent], bytes: usize) -> Option<WriteSeq> {
        let mut writes = self.writes();
        let fits = writes.pending.len() < WRITES_MAX && writes.bytes + bytes <= BYTES_MAX;
        let busy_since = *writes.busy_since.get_or_insert_with(Instant::now);
        if !fits || busy_since.elapsed() > BUSY_MAX {
            return None;
        }
        let seq = WriteSeq(writes.seqs);
        writes.seqs += 1;
        writes.bytes += bytes;
        let extents = extents.to_vec();
        writes.pending.push(Write { seq, extents, bytes, failing_since: None, late_failures: 0 });
        self.count.store(writes.pending.len(), Ordering::SeqCst);
        Some(seq)
    }

    /// Records that a pending write has failed, and logs the first failure and the first loss.
    /// Returns whether to retry it.
    pub(crate) fn note_failure(&self, seq: WriteSeq, now: Instant) -> bool {
        let mut writes = self.writes();
        let is_first = !std::mem::replace(&mut writes.has_failed, true);
        let (has_lost, is_abandoned) = (writes.has_lost, writes.is_abandoned);
        let write = writes.pending.iter_mut().find(|write| write.seq == seq);
        let retries = write.is_some_and(|write| {
            let since = *write.failing_since.get_or_insert(now);
            write.late_failures += u8::from(has_lost || now - since >= RETRY_LIMIT);
            write.late_failures <= LAST_RETRIES && !is_abandoned
        });
        let is_first_loss = !retries && !std::mem::replace(&mut writes.has_lost, true);
        drop(writes);
        if is_first {
            let limit = RETRY_LIMIT.as_secs();
            log::warn(&format!("cannot write file data; retrying for {limit} s"));
        }
        if is_first_loss {
            log::error("file data was lost; check the device and its free space");
        }
        retries
    }

    /// Records that a write has finished. Returns whether it was the last pending one.
    pub(crate) fn end(&self, seq: WriteSeq) -> bool {
        let mut writes = self.writes();
        if let Some(at) = writes.pending.iter().position(|write| write.seq == seq) {
            writes.bytes -= writes.pending.swap_remove(at).bytes;
        }
        let is_last = writes.pending.is_empty();
        if is_last {
            (writes.busy_since, writes.has_failed, writes.has_lost) = (None, false, false);
        }
        self.count.store(writes.pending.len(), Ordering::SeqCst);
        let is_awaited = writes.waiters > 0;
        drop(writes);
        if is_awaited {
            self.ended.notify_all();
        }
        is_last
    }

    /// The position of a synchronous transfer that is issued now.
    pub(crate) fn next_seq(&self) -> WriteSeq {
        if self.has_pending() { WriteSeq(self.writes().seqs) } else { WriteSeq::FIRST }
    }

    /// Whether a write accepted before `seq` is pending on one of these blocks.
    pub(crate) fn has_earlier_write(&self, seq: WriteSeq, extents: &[Extent]) -> bool {
        let is_before = |write: &Write| write.seq < seq && overlap(&write.extents, extents);
        self.has_pending() && self.writes().pending.iter().any(is_before)
    }

    fn wait(&self, is_waited_for: impl Fn(&Write) -> bool) -> MutexGuard<'_, Writes> {
        self.wait_hook.get().into_iter().for_each(|wait_hook| wait_hook());
        let mut writes = self.writes();
        writes.waiters += 1;
        while !writes.is_abandoned && writes.pending.iter().any(&is_waited_for) {
            writes = unpoisoned(self.ended.wait(writes));
        }
        writes.waiters -= 1;
        writes
    }

    /// Whether a write to this block is pending.
    pub(crate) fn has_block(&self, blkno: BlockNo) -> bool {
        self.has_earlier_write(self.next_seq(), &[Extent::new(blkno, 1)])
    }

    /// Waits until no write to this block is pending.
    pub(crate) fn wait_for_block(&self, blkno: BlockNo) {
        if self.has_block(blkno) {
            drop(self.wait(|write| overlap(&write.extents, &[Extent::new(blkno, 1)])));
        }
    }

    /// Waits for all writes accepted so far, so that the device can be flushed.
    ///
    /// # Errors
    ///
    /// If the mount has shut down.
    pub(crate) fn drain(&self) -> Result<(), IoError> {
        self.drain_before(self.next_seq())
    }

    fn drain_before(&self, seq: WriteSeq) -> Result<(), IoError> {
        match self.wait(|write| write.seq < seq).is_abandoned {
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
    use super::{BUSY_MAX, BYTES_MAX, LAST_RETRIES, RETRY_LIMIT, WRITES_MAX, WriteBehind};
    use outrider_core::format::extent::Extent;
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

    fn extent(start: u64, blocks: u64) -> Extent {
        Extent::new(BlockNo(start), blocks)
    }

    #[test]
    fn flush_waits_only_for_earlier_writes() {
        let write_behind = Arc::new(WriteBehind::default());
        let first = write_behind.begin(&[extent(4, 2)], 1).unwrap();
        let (flushes, seq) = (Arc::clone(&write_behind), write_behind.next_seq());
        let later = write_behind.begin(&[extent(8, 1)], 1).unwrap();
        assert_blocks(
            move || assert_eq!(flushes.drain_before(seq), Ok(())),
            || assert!(!write_behind.end(first)),
        );
        assert!(write_behind.has_pending());
        assert!(write_behind.end(later));
    }

    #[test]
    fn transfer_waits_for_pending_write_to_its_block() {
        let write_behind = Arc::new(WriteBehind::default());
        let seq = write_behind.begin(&[extent(4, 2), extent(9, 1)], 1).unwrap();
        for (extent, overlaps) in [
            (extent(3, 1), false),
            (extent(5, 2), true),
            (extent(6, 3), false),
            (extent(0, 99), true),
        ] {
            assert_eq!(
                write_behind.has_earlier_write(write_behind.next_seq(), &[extent]),
                overlaps,
                "{extent:?}"
            );
            assert!(
                !write_behind.has_earlier_write(seq, &[extent]),
                "a write does not wait for itself"
            );
        }
        write_behind.wait_for_block(BlockNo(6));
        let reads = Arc::clone(&write_behind);
        assert_blocks(move || reads.wait_for_block(BlockNo(9)), || assert!(write_behind.end(seq)));
    }

    #[test]
    fn pending_writes_are_bounded_in_count_bytes_and_time() {
        let write_behind = WriteBehind::default();
        let first = write_behind.begin(&[], BYTES_MAX).unwrap();
        assert_eq!(write_behind.begin(&[], 1), None);
        write_behind.end(first);
        let seqs: Vec<_> = (0..WRITES_MAX).map(|_| write_behind.begin(&[], 1).unwrap()).collect();
        assert_eq!(write_behind.begin(&[], 1), None);
        seqs[1..].iter().for_each(|seq| assert!(!write_behind.end(*seq)));
        thread::sleep(BUSY_MAX + SOON);
        assert_eq!(write_behind.begin(&[], 1), None);
        assert!(write_behind.end(seqs[0]));
        assert!(write_behind.begin(&[], 1).is_some());
    }

    #[test]
    fn each_write_is_retried_however_late_it_fails() {
        let write_behind = WriteBehind::default();
        let [first, second, third] = [(); 3].map(|()| write_behind.begin(&[], 1).unwrap());
        let retries =
            |seq, now| (0..99).take_while(|_| write_behind.note_failure(seq, now)).count();
        let start = Instant::now();
        assert_eq!(retries(first, start), 99);
        write_behind.end(first);
        // The second has hung meanwhile, and has its own limit.
        assert_eq!(retries(second, start + RETRY_LIMIT * 2), 99);
        // Its next attempt has waited for the lease.
        assert_eq!(retries(second, start + RETRY_LIMIT * 4), usize::from(LAST_RETRIES));
        write_behind.end(second);
        // A device that has lost one write does not hold up a flush for the limit of each other.
        assert_eq!(retries(third, start + RETRY_LIMIT * 4), usize::from(LAST_RETRIES));
    }

    #[test]
    fn shutdown_fails_a_waiting_flush() {
        let write_behind = Arc::new(WriteBehind::default());
        let _turn = write_behind.begin(&[extent(4, 2)], 1).unwrap();
        let flushes = Arc::clone(&write_behind);
        assert_blocks(move || assert!(flushes.drain().is_err()), || write_behind.abandon());
    }
}
