//! Threads that move file data, so that no other thread waits for the device.
//!
//! # Invariants
//!
//! * A job that was taken ends, and its memory comes back with how it ended, also when the movers
//!   are told to close.
//! * A write may be [behind](crate::behind): then it counts as made when it is taken, and all
//!   jobs that touch its blocks come after it. Those of neighbouring blocks that wait at the same
//!   time are made together.
//! * No job begins past the lease, as far as that is known here: those that wait begin when it is
//!   renewed, or fail when it never will be.
//!
//! What this module deliberately doesn't know: who waits for a job.

use super::data::{Bounce, DataDevice};
use super::memory::Piece;
use crate::behind::{Behind, Turn, extents};
use crate::clock::BootClock;
use crate::fuse::Buffer;
use outrider_core::client::op::{Place, RequestId, Stretch, Transfer};
use outrider_core::format::extent::Extent;
use outrider_hal::{BLOCK_BYTES, Clock, Instant, IoError};
use std::collections::VecDeque;
use std::io::IoSlice;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

/// Data of a request.
#[derive(Debug)]
pub(super) enum Data {
    /// Room for what is read, from the block that holds the first byte on.
    Room(Piece),
    /// What is to be written.
    Bytes(Buffer),
}

/// A transfer to be made.
#[derive(Debug)]
pub(super) struct Job {
    /// For this request.
    pub(super) id: RequestId,
    /// This.
    pub(super) transfer: Transfer,
    /// The request's first byte in the file.
    pub(super) base: u64,
    /// From or to here.
    pub(super) data: Data,
}

/// What waits for a thread.
#[derive(Debug)]
struct Waiting {
    work: Work,
    /// It comes after writes that are behind and were taken before.
    turn: Turn,
    extents: Vec<Extent>,
}

#[derive(Debug)]
enum Work {
    /// Somebody waits for its end.
    Asked(Job),
    /// Nobody waits for this write, whose bytes are those of its stretches.
    Behind(Transfer, Buffer),
    /// The same, of the whole blocks of one extent.
    Whole(Buffer),
}

/// So many bytes are copied, which frees their memory for the next request. More keep it.
const SMALL: usize = 64 << 10;
/// How far what waits may be overtaken.
const OVERTAKEN_MAX: usize = 64;
/// Writes that are made together.
const TOGETHER: usize = 64;

/// Whether jobs may begin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Leave {
    /// Until then.
    Until(Instant),
    /// Never again: they fail.
    Ended,
}

impl Leave {
    /// Whether they may now.
    pub(super) fn holds(self) -> bool {
        matches!(self, Leave::Until(end) if BootClock.now() < end)
    }
}

#[derive(Debug)]
struct Jobs {
    waiting: VecDeque<Waiting>,
    /// Threads wait although there is something to do, which comes after what is behind.
    is_held: bool,
    leave: Leave,
    closing: bool,
}

impl Jobs {
    /// What can begin next, with writes of the blocks that follow; and whether it may be done, if
    /// that is known already.
    fn next(&mut self, behind: Option<&Behind>) -> Option<(Vec<Waiting>, bool)> {
        let may = self.leave.holds();
        if !may && !self.closing && self.leave != Leave::Ended {
            return None;
        }
        let Some(first) = self.take(behind, |_| true) else {
            self.is_held = !self.waiting.is_empty();
            return None;
        };
        let mut taken = vec![first];
        while let Some(Waiting { work: Work::Whole(_), extents, .. }) = taken.last()
            && taken.len() < TOGETHER
            && let end = extents[0].end()
            && let Some(next) = self.take(behind, |waiting| {
                matches!(waiting.work, Work::Whole(_)) && waiting.extents[0].start() == end
            })
        {
            taken.push(next);
        }
        Some((taken, may))
    }

    /// The first of these that can begin.
    fn take(
        &mut self,
        behind: Option<&Behind>,
        is_wanted: impl Fn(&Waiting) -> bool,
    ) -> Option<Waiting> {
        let can_begin = |waiting: &Waiting| {
            behind.is_none_or(|behind| !behind.is_before(waiting.turn, &waiting.extents))
        };
        let mut first = self.waiting.iter().take(OVERTAKEN_MAX);
        let at = first.position(|waiting| is_wanted(waiting) && can_begin(waiting))?;
        self.waiting.remove(at)
    }
}

/// The jobs, for threads that [`run`](Movers::run).
#[derive(Debug)]
pub(super) struct Movers {
    device: DataDevice,
    jobs: Mutex<Jobs>,
    work: Condvar,
}

impl Movers {
    pub(super) fn new(device: DataDevice) -> Movers {
        // Who says nothing of a lease has none.
        let leave = Leave::Until(Instant(u64::MAX));
        let jobs = Jobs { waiting: VecDeque::new(), is_held: false, leave, closing: false };
        Movers { device, jobs: Mutex::new(jobs), work: Condvar::new() }
    }

    fn jobs(&self) -> MutexGuard<'_, Jobs> {
        // A thread that panicked here holds no half-made state: each critical section is one push
        // or pop.
        self.jobs.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes a job.
    pub(super) fn start(&self, job: Job) {
        let turn = self.device.behind.as_ref().map_or(Turn::FIRST, |behind| behind.turn());
        let extents = extents(&job.transfer.stretches);
        self.wait_for_thread(Waiting { work: Work::Asked(job), turn, extents });
    }

    /// Reads at once, on the caller's thread. None if that has to wait for something else.
    pub(super) fn read_now(
        &self,
        transfer: &Transfer,
        base: u64,
        room: &mut Piece,
    ) -> Option<Result<(), IoError>> {
        let turn = self.device.behind.as_ref().map_or(Turn::FIRST, |behind| behind.turn());
        let is_after = |behind: &Arc<Behind>| {
            turn != Turn::FIRST && behind.is_before(turn, &extents(&transfer.stretches))
        };
        let may = self.jobs().leave.holds();
        if !may || self.device.behind.as_ref().is_some_and(is_after) {
            return None;
        }
        Some(self.device.read(&transfer.stretches, base, room))
    }

    /// Takes a write that counts as made from now on: the bytes from the `from`th on, or only the
    /// first of these. What it doesn't take comes back, and what it has copied.
    pub(super) fn write_behind(
        &self,
        transfer: &Transfer,
        data: Buffer,
        from: usize,
    ) -> Result<Option<Buffer>, Buffer> {
        let stretches = &transfer.stretches;
        let len = stretches.iter().map(|stretch| stretch.len as usize).sum();
        let is_all = from == 0 && len == data.len();
        let Some(behind) = self.device.behind.as_ref().filter(|_| is_all || len <= SMALL) else {
            return Err(data);
        };
        let Some(bytes) = data.get(from..from + len) else { return Err(data) };
        let extents = extents(stretches);
        // A damaged item may name blocks that no device has: then it is told so.
        if extents.len() < stretches.len() {
            return Err(data);
        }
        let Some(turn) = behind.begin(&extents, len) else { return Err(data) };
        let (work, left) = if len > SMALL {
            (Work::Behind(transfer.clone(), data), None)
        } else if let Some(blocks) = whole(stretches, bytes) {
            (Work::Whole(blocks), Some(data))
        } else {
            (Work::Behind(transfer.clone(), Buffer::copy(bytes)), Some(data))
        };
        self.wait_for_thread(Waiting { work, turn, extents });
        Ok(left)
    }

    /// Whether a write that counts as made is still to be made.
    pub(super) fn is_behind(&self) -> bool {
        self.device.behind.as_ref().is_some_and(|behind| behind.is_there())
    }

    fn wait_for_thread(&self, waiting: Waiting) {
        self.jobs().waiting.push_back(waiting);
        self.work.notify_one();
    }

    /// A write that was behind has ended: others may have waited for it. Says whether it was the
    /// last.
    fn caught_up(&self, turn: Turn, result: Result<(), IoError>) -> bool {
        let is_last = self.device.behind.as_ref().is_some_and(|behind| behind.end(turn, result));
        if std::mem::take(&mut self.jobs().is_held) {
            self.work.notify_all();
        }
        is_last
    }

    /// Says whether jobs may begin; whether that is news.
    pub(super) fn allow(&self, leave: Leave) -> bool {
        let mut jobs = self.jobs();
        let is_new = std::mem::replace(&mut jobs.leave, leave) != leave;
        if is_new && !jobs.waiting.is_empty() {
            self.work.notify_all();
        }
        is_new
    }

    /// Lets the threads end when there are no jobs left.
    pub(super) fn close(&self) {
        self.jobs().closing = true;
        self.work.notify_all();
    }

    fn next(&self) -> Option<(Vec<Waiting>, bool)> {
        let mut jobs = self.jobs();
        loop {
            if let Some(next) = jobs.next(self.device.behind.as_deref()) {
                if jobs.closing {
                    // Those that wait may have nothing left to wait for.
                    self.work.notify_all();
                }
                return Some(next);
            }
            if jobs.closing && jobs.waiting.is_empty() {
                return None;
            }
            jobs = self.work.wait(jobs).unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// What each thread does. `ended` is told of each job, and `caught_up` when no write is behind
    /// any more.
    pub(super) fn run(
        &self,
        ended: impl Fn(RequestId, Data, Result<(), IoError>),
        caught_up: impl Fn(),
    ) {
        let mut bounce = Bounce::new();
        while let Some((taken, may)) = self.next() {
            let together = may && taken.len() > 1 && self.write_together(&taken);
            for Waiting { work, turn, extents } in taken {
                let result = match work {
                    Work::Asked(Job { id, transfer, base, mut data }) => {
                        let result = match &mut data {
                            _ if !may => Err(IoError::Device),
                            Data::Room(piece) => self.device.read(&transfer.stretches, base, piece),
                            Data::Bytes(bytes) => {
                                self.device.write(&transfer.stretches, base, bytes, &mut bounce)
                            }
                        };
                        ended(id, data, result);
                        continue;
                    }
                    _ if together => Ok(()),
                    _ if !may => Err(IoError::Device),
                    Work::Behind(Transfer { stretches, .. }, bytes) => {
                        self.device.write(&stretches, stretches[0].at, &bytes, &mut bounce)
                    }
                    Work::Whole(blocks) => self.device.write_blocks(extents[0].start(), &blocks),
                };
                if self.caught_up(turn, result) {
                    caught_up();
                }
            }
        }
    }

    /// Makes writes of whole blocks that follow each other at one go. `false` if not all were made.
    fn write_together(&self, taken: &[Waiting]) -> bool {
        let parts = taken.iter().filter_map(|waiting| match &waiting.work {
            Work::Whole(blocks) => Some(IoSlice::new(blocks)),
            Work::Asked(_) | Work::Behind(..) => None,
        });
        self.device.write_parts(taken[0].extents[0].start(), &parts.collect::<Vec<_>>())
    }
}

/// The whole blocks that such a write comes to, if it needs not be known what they hold and they
/// follow each other.
fn whole(stretches: &[Stretch], data: &[u8]) -> Option<Buffer> {
    let [stretch] = stretches else { return None };
    let start = (stretch.at % BLOCK_BYTES as u64) as usize;
    let blocks = match stretch.place {
        Place::Fresh(_) => stretch.blocks() as usize,
        Place::Blocks(_) if start == 0 && data.len().is_multiple_of(BLOCK_BYTES) => {
            data.len() / BLOCK_BYTES
        }
        Place::Blocks(_) | Place::Hole => return None,
    };
    let mut whole = Buffer::new(blocks * BLOCK_BYTES);
    whole[start..start + data.len()].copy_from_slice(data);
    Some(whole)
}

#[cfg(test)]
mod tests {
    use super::{Arc, Data, Job, Movers};
    use crate::behind::Behind;
    use crate::disk::Access;
    use crate::fuse::Buffer;
    use crate::mount::data::DataDevice;
    use outrider_core::client::op::{Direction, Place, RequestId, Stretch, Transfer};
    use outrider_hal::{BLOCK_BYTES, BlockNo};
    use proptest::prelude::*;
    use std::sync::mpsc::channel;

    const BLOCKS: usize = 8;

    /// All bytes that follow `at`, in a file whose blocks stand on the device in their order.
    fn transfer(direction: Direction, fresh: &[bool], at: usize, len: usize) -> Transfer {
        let mut stretches = Vec::new();
        let mut from = at;
        while from < at + len {
            let block = from / BLOCK_BYTES;
            let is_fresh = fresh[block];
            let same = fresh[block..].iter().take_while(|fresh| **fresh == is_fresh).count();
            let to = ((block + same) * BLOCK_BYTES).min(at + len);
            let first = BlockNo(block as u64);
            let place = if is_fresh { Place::Fresh(first) } else { Place::Blocks(first) };
            let stretch = Stretch { at: from as u64, len: (to - from) as u32, place };
            stretches.push(stretch);
            from = to;
        }
        Transfer { direction, stretches: stretches.into_iter().collect() }
    }

    #[test]
    fn what_no_device_has_does_not_count_as_written() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("volume");
        std::fs::write(&path, vec![0; BLOCKS * BLOCK_BYTES]).unwrap();
        let device = DataDevice::open(&path, Access::ReadWrite).unwrap();
        let movers = Movers::new(device.with_behind(Arc::default()));
        let stretch = Stretch { at: 0, len: 4096, place: Place::Blocks(BlockNo(u64::MAX)) };
        let stretches = [stretch].into_iter().collect();
        let transfer = Transfer { direction: Direction::Write, stretches };
        assert!(movers.write_behind(&transfer, Buffer::new(4096), 0).is_err());
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]
        #[test]
        fn whoever_reads_sees_what_counts_as_written(
            steps in prop::collection::vec(
                (any::<bool>(), 0..(BLOCKS - 3) * BLOCK_BYTES, 1..3 * BLOCK_BYTES, any::<bool>()),
                1..40,
            ),
        ) {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("volume");
            std::fs::write(&path, vec![0xee; BLOCKS * BLOCK_BYTES]).unwrap();
            let behind = Arc::<Behind>::default();
            let device = DataDevice::open(&path, Access::ReadWrite).unwrap();
            let movers = Movers::new(device.with_behind(Arc::clone(&behind)));
            let (mut file, mut fresh) = (vec![0; BLOCKS * BLOCK_BYTES], [true; BLOCKS]);
            std::thread::scope(|scope| {
                let (say, hear) = channel();
                for _ in 0..3 {
                    let (say, movers) = (say.clone(), &movers);
                    scope.spawn(move || {
                        movers.run(|_, data, result| say.send((data, result)).unwrap(), || ());
                    });
                }
                for (number, (writes, at, len, whole)) in steps.into_iter().enumerate() {
                    let (at, len) = match whole {
                        true => (at - at % BLOCK_BYTES, len.next_multiple_of(BLOCK_BYTES)),
                        false => (at, len),
                    };
                    if writes {
                        let bytes = vec![number as u8; len];
                        let transfer = transfer(Direction::Write, &fresh, at, len);
                        // Every third waits for its end, as those that are too many do.
                        let data = Buffer::copy(&bytes);
                        let data = match number.is_multiple_of(3) {
                            true => Err(data),
                            false => movers.write_behind(&transfer, data, 0),
                        };
                        if let Err(data) = data {
                            let data = Data::Bytes(data);
                            movers.start(Job { id: RequestId(0), transfer, base: at as u64, data });
                            assert_eq!(hear.recv().unwrap().1, Ok(()));
                        }
                        file[at..at + len].copy_from_slice(&bytes);
                        fresh[at / BLOCK_BYTES..=(at + len - 1) / BLOCK_BYTES].fill(false);
                        continue;
                    }
                    let room = Buffer::new(4 * BLOCK_BYTES);
                    let transfer = transfer(Direction::Read, &fresh, at, len);
                    let room: &'static mut Buffer = Box::leak(Box::new(room));
                    let data = Data::Room(room);
                    movers.start(Job { id: RequestId(0), transfer, base: at as u64, data });
                    let (Data::Room(room), Ok(())) = hear.recv().unwrap() else { panic!() };
                    let start = at % BLOCK_BYTES;
                    assert!(room[start..start + len] == file[at..at + len]);
                }
                movers.close();
            });
            assert_eq!((behind.settle(), behind.is_there()), (Ok(()), false));
            let written = std::fs::read(&path).unwrap();
            for (block, bytes) in file.chunks(BLOCK_BYTES).enumerate() {
                let there = &written[block * BLOCK_BYTES..][..BLOCK_BYTES];
                assert!(fresh[block] || there == bytes, "block {block}");
            }
        }
    }
}
