//! Writes of file data that were answered before they are on the device.
//!
//! For whoever goes on with such an answer the device is one with a cache of its own: what it has
//! taken may be lost until a flush has succeeded.
//!
//! # Invariants
//!
//! * Who transfers a block after such a write was taken comes after it: `is_before` says whether
//!   there is one, `settle_block` waits for it.
//! * A flush begins when every write that was taken before it has ended. It fails if one of them
//!   has: so does the first flush after a write that fails later.
//! * There are at most `WRITES_MAX` of them, with `BYTES_MAX`, and for a moment in each
//!   `STRETCH` there is none, however many follow each other: some things wait for that.
//!
//! What this module deliberately doesn't know: who writes them.

use outrider_core::client::op::{Place, Stretch};
use outrider_core::format::extent::Extent;
use outrider_hal::{BlockNo, IoError};
use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

/// Writes that may be behind.
const WRITES_MAX: usize = 256;
/// Bytes that they may have.
const BYTES_MAX: usize = 16 << 20;
/// How long there may always be some.
const STRETCH: Duration = Duration::from_millis(500);

/// The place of a write among all that were taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Turn(u64);

impl Turn {
    /// Nothing is before it.
    pub(crate) const FIRST: Turn = Turn(0);
}

#[derive(Debug)]
struct Write {
    turn: Turn,
    extents: Vec<Extent>,
    bytes: usize,
}

#[derive(Debug, Default)]
struct Writes {
    turns: u64,
    under_way: Vec<Write>,
    bytes: usize,
    /// Since when there have always been some.
    since: Option<Instant>,
    /// One has failed since the last flush.
    is_lost: bool,
    /// Threads that wait for some.
    waiting: usize,
    /// Nobody waits for any more.
    is_over: bool,
}

/// The writes of one mount.
#[derive(Default)]
pub struct Behind {
    writes: Mutex<Writes>,
    ended: Condvar,
    count: AtomicUsize,
    hurry: OnceLock<Box<dyn Fn() + Send + Sync>>,
}

impl fmt::Debug for Behind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.writes.fmt(f)
    }
}

/// The blocks that these stretches are in, if a device can have them.
pub(crate) fn extents(stretches: &[Stretch]) -> Vec<Extent> {
    let extent = |stretch: &Stretch| match stretch.place {
        Place::Hole => None,
        Place::Blocks(first) | Place::Fresh(first) => Some(Extent::new(first, stretch.blocks())),
    };
    let extents = stretches.iter().filter_map(extent);
    extents.filter(|extent| extent.checked_end().is_some()).collect()
}

/// Whether they have a block in common.
pub(crate) fn meet(some: &[Extent], others: &[Extent]) -> bool {
    let meets =
        |one: &Extent, other: &Extent| one.contains(other.start()) || other.contains(one.start());
    some.iter().any(|one| others.iter().any(|other| meets(one, other)))
}

impl Behind {
    fn writes(&self) -> MutexGuard<'_, Writes> {
        // A thread that panicked here holds no half-made state: each critical section is a few
        // assignments.
        self.writes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Who writes them wants this called before anybody waits for some.
    pub(crate) fn hurry_with(&self, hurry: impl Fn() + Send + Sync + 'static) {
        assert!(self.hurry.set(Box::new(hurry)).is_ok(), "they have one writer");
    }

    /// Whether there are any.
    pub fn is_there(&self) -> bool {
        self.count.load(Ordering::SeqCst) > 0
    }

    /// Takes a write, which has to be made and [ended](Self::end); none if there are enough.
    pub(crate) fn begin(&self, extents: &[Extent], bytes: usize) -> Option<Turn> {
        let mut writes = self.writes();
        let has_room = writes.under_way.len() < WRITES_MAX && writes.bytes + bytes <= BYTES_MAX;
        let since = *writes.since.get_or_insert_with(Instant::now);
        if !has_room || since.elapsed() > STRETCH {
            return None;
        }
        let turn = Turn(writes.turns);
        writes.turns += 1;
        writes.bytes += bytes;
        writes.under_way.push(Write { turn, extents: extents.to_vec(), bytes });
        self.count.store(writes.under_way.len(), Ordering::SeqCst);
        Some(turn)
    }

    /// A write has ended. Says whether it was the last.
    pub(crate) fn end(&self, turn: Turn, result: Result<(), IoError>) -> bool {
        let mut writes = self.writes();
        if let Some(at) = writes.under_way.iter().position(|write| write.turn == turn) {
            writes.bytes -= writes.under_way.swap_remove(at).bytes;
        }
        writes.is_lost |= result.is_err();
        let is_last = writes.under_way.is_empty();
        if is_last {
            writes.since = None;
        }
        self.count.store(writes.under_way.len(), Ordering::SeqCst);
        let is_awaited = writes.waiting > 0;
        drop(writes);
        if is_awaited {
            self.ended.notify_all();
        }
        is_last
    }

    /// The turn of whoever comes now and isn't behind.
    pub(crate) fn turn(&self) -> Turn {
        if self.is_there() { Turn(self.writes().turns) } else { Turn::FIRST }
    }

    /// Whether something is still to be written to one of these blocks that was taken before.
    pub(crate) fn is_before(&self, turn: Turn, extents: &[Extent]) -> bool {
        let is_before = |write: &Write| write.turn < turn && meet(&write.extents, extents);
        self.is_there() && self.writes().under_way.iter().any(is_before)
    }

    fn wait(&self, is_waited_for: impl Fn(&Write) -> bool) -> MutexGuard<'_, Writes> {
        self.hurry.get().into_iter().for_each(|hurry| hurry());
        let mut writes = self.writes();
        writes.waiting += 1;
        while !writes.is_over && writes.under_way.iter().any(&is_waited_for) {
            writes = self.ended.wait(writes).unwrap_or_else(PoisonError::into_inner);
        }
        writes.waiting -= 1;
        writes
    }

    /// Whether something is still to be written to this block.
    pub(crate) fn has_block(&self, blkno: BlockNo) -> bool {
        self.is_before(self.turn(), &[Extent::new(blkno, 1)])
    }

    /// Waits until this block can be transferred.
    pub(crate) fn settle_block(&self, blkno: BlockNo) {
        if self.has_block(blkno) {
            drop(self.wait(|write| meet(&write.extents, &[Extent::new(blkno, 1)])));
        }
    }

    /// Waits until the device can be flushed.
    ///
    /// # Errors
    ///
    /// If something was lost.
    pub(crate) fn settle(&self) -> Result<(), IoError> {
        self.settle_before(self.turn())
    }

    fn settle_before(&self, turn: Turn) -> Result<(), IoError> {
        let mut writes = self.wait(|write| write.turn < turn);
        match std::mem::take(&mut writes.is_lost) || writes.is_over {
            true => Err(IoError::Device),
            false => Ok(()),
        }
    }

    /// Nobody waits any more: the mount has ended.
    pub(crate) fn abandon(&self) {
        self.writes().is_over = true;
        self.ended.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::{BYTES_MAX, Behind, STRETCH, WRITES_MAX};
    use outrider_core::format::extent::Extent;
    use outrider_hal::{BlockNo, IoError};
    use std::sync::Arc;
    use std::sync::mpsc::{RecvTimeoutError, channel};
    use std::thread;
    use std::time::Duration;

    const SOON: Duration = Duration::from_millis(50);
    const LATE: Duration = Duration::from_secs(10);

    /// Whether this ends before and after something else is done.
    fn waits(act: impl FnOnce() + Send + 'static, ends: impl FnOnce()) {
        let (say, hear) = channel();
        thread::spawn(move || {
            act();
            let _ = say.send(());
        });
        assert_eq!(hear.recv_timeout(SOON), Err(RecvTimeoutError::Timeout));
        ends();
        hear.recv_timeout(LATE).unwrap();
    }

    fn extent(start: u64, blocks: u64) -> Extent {
        Extent::new(BlockNo(start), blocks)
    }

    #[test]
    fn a_flush_waits_for_what_was_taken_before_it_and_fails_with_it() {
        let behind = Arc::new(Behind::default());
        let first = behind.begin(&[extent(4, 2)], 1).unwrap();
        let (flushes, turn) = (Arc::clone(&behind), behind.turn());
        let later = behind.begin(&[extent(8, 1)], 1).unwrap();
        waits(
            move || assert_eq!(flushes.settle_before(turn), Err(IoError::Device)),
            || assert!(!behind.end(first, Err(IoError::Device))),
        );
        assert!(behind.is_there());
        assert!(behind.end(later, Ok(())));
        assert_eq!(behind.settle(), Ok(()), "it is told once");
    }

    #[test]
    fn who_wants_a_block_comes_after_it_was_written() {
        let behind = Arc::new(Behind::default());
        let turn = behind.begin(&[extent(4, 2), extent(9, 1)], 1).unwrap();
        for (extent, meets) in [
            (extent(3, 1), false),
            (extent(5, 2), true),
            (extent(6, 3), false),
            (extent(0, 99), true),
        ] {
            assert_eq!(behind.is_before(behind.turn(), &[extent]), meets, "{extent:?}");
            assert!(!behind.is_before(turn, &[extent]), "nobody waits for himself");
        }
        behind.settle_block(BlockNo(6));
        let reads = Arc::clone(&behind);
        waits(move || reads.settle_block(BlockNo(9)), || assert!(behind.end(turn, Ok(()))));
    }

    #[test]
    fn there_are_never_too_many_nor_always_some() {
        let behind = Behind::default();
        let first = behind.begin(&[], BYTES_MAX).unwrap();
        assert_eq!(behind.begin(&[], 1), None);
        behind.end(first, Ok(()));
        let turns: Vec<_> = (0..WRITES_MAX).map(|_| behind.begin(&[], 1).unwrap()).collect();
        assert_eq!(behind.begin(&[], 1), None);
        turns[1..].iter().for_each(|turn| assert!(!behind.end(*turn, Ok(()))));
        thread::sleep(STRETCH + SOON);
        assert_eq!(behind.begin(&[], 1), None);
        assert!(behind.end(turns[0], Ok(())));
        assert!(behind.begin(&[], 1).is_some());
    }

    #[test]
    fn nobody_waits_for_a_mount_that_has_ended() {
        let behind = Arc::new(Behind::default());
        let _turn = behind.begin(&[extent(4, 2)], 1).unwrap();
        let flushes = Arc::clone(&behind);
        waits(move || assert!(flushes.settle().is_err()), || behind.abandon());
    }
}
