//! Threads that move file data, so that no other thread waits for the device.
//!
//! # Invariants
//!
//! * A job that was taken ends, and its memory comes back with how it ended, also when the movers
//!   are told to close.
//! * A write may be [behind](crate::platform::write_behind): then it counts as made when it is taken, and all
//!   jobs that touch its blocks come after it. Those of neighbouring blocks that wait at the same
//!   time are made together, and small ones [wait a moment](coalescing) for that, unless anybody
//!   waits for them.
//! * While a job could begin, some thread is on its way to it. Who takes some and leaves some calls
//!   the next.
//! * No job begins past the lease, as far as that is known here: those that wait begin when it is
//!   renewed, or fail when it never will be. Meanwhile they can be withdrawn.
//!
//! What this module deliberately doesn't know: who waits for a job.

use super::streams::Streams;
use super::transfer::{Bounce, DataDevice};
use crate::fuse::Buffer;
use crate::mount::buffers::Piece;
use crate::platform::clock::BootClock;
use crate::platform::write_behind::{Behind, Turn, extents, meet};
use coalescing::{Pace, Patch};
use outrider_core::client::op::{IO_BYTES_MAX, RequestId, Transfer};
use outrider_core::format::extent::Extent;
use outrider_core::lock::client::epochs::Epochs;
use outrider_hal::{Clock, Instant, IoError};
use ring::Ring;
use std::collections::VecDeque;
use std::io::IoSlice;
use std::ops::Range;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

mod coalescing;
mod ring;

/// Data of a request.
#[derive(Debug)]
pub(in crate::mount) enum Data {
    /// Room for what is read, from the block that holds the first byte on.
    Room(Piece),
    /// What is to be written.
    Bytes(Buffer),
}

/// A transfer to be made.
#[derive(Debug)]
pub(in crate::mount) struct Job {
    /// For this request.
    pub(in crate::mount) id: RequestId,
    /// This.
    pub(in crate::mount) transfer: Transfer,
    /// The request's first byte in the file.
    pub(in crate::mount) base: u64,
    /// From or to here.
    pub(in crate::mount) data: Data,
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
    /// The same, of a few blocks in one extent.
    Small(Patch),
    /// Tracks to be read ahead.
    Ahead(Range<u64>, Epochs),
}

impl Waiting {
    /// The blocks that it writes, if that can be together with others.
    fn whole(&self) -> Option<&[u8]> {
        match &self.work {
            Work::Small(patch) => patch.whole(),
            Work::Asked(_) | Work::Behind(..) | Work::Ahead(..) => None,
        }
    }
}

/// So many bytes are copied, which frees their memory for the next request. More keep it.
const SMALL: usize = 64 << 10;
/// How far what waits may be overtaken.
const OVERTAKEN_MAX: usize = 64;
/// Writes that are made together.
const TOGETHER: usize = 64;
/// Tracks that are read together.
const TRACKS_TOGETHER: u64 = 16;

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
    pub(in crate::mount) fn holds(self) -> bool {
        matches!(self, Leave::Until(end) if BootClock.now() < end)
    }
}

#[derive(Debug)]
struct Jobs {
    waiting: VecDeque<Waiting>,
    /// A thread will look at what waits.
    is_called: bool,
    pace: Pace,
    streams: Streams,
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
        let mut taken = vec![self.take(behind, |_| true)?];
        while let Some(last) = taken.last().filter(|last| last.whole().is_some())
            && taken.len() < TOGETHER
            && let end = last.extents[0].end()
            && let Some(next) = self.take(behind, |waiting| {
                waiting.whole().is_some() && waiting.extents[0].start() == end
            })
        {
            taken.push(next);
        }
        Some((taken, may))
    }

    /// Has the last that waits to write these blocks write this too; says whether it does.
    fn absorb(&mut self, later: &Patch, extents: &[Extent]) -> bool {
        let last = self.waiting.iter_mut().rfind(|waiting| meet(&waiting.extents, extents));
        let Some(Waiting { work: Work::Small(patch), .. }) = last else { return false };
        patch.absorb(later)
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
pub(in crate::mount) struct Movers {
    device: DataDevice,
    jobs: Mutex<Jobs>,
    work: Condvar,
    ring: Ring,
}

impl Movers {
    pub(in crate::mount) fn new(device: DataDevice) -> Arc<Movers> {
        // Who says nothing of a lease has none.
        let leave = Leave::Until(Instant(u64::MAX));
        let (waiting, pace, streams, ring) = Default::default();
        let jobs = Jobs { waiting, is_called: false, pace, streams, leave, closing: false };
        let movers =
            Arc::new(Movers { device, jobs: Mutex::new(jobs), work: Condvar::new(), ring });
        if let Some(behind) = &movers.device.behind {
            let movers = Arc::downgrade(&movers);
            behind.hurry_with(move || movers.upgrade().iter().for_each(|movers| movers.hurry()));
        }
        movers
    }

    fn jobs(&self) -> MutexGuard<'_, Jobs> {
        // A thread that panicked here holds no half-made state: each critical section is one push
        // or pop.
        self.jobs.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes a job.
    pub(in crate::mount) fn start(&self, job: Job) {
        let turn = self.device.behind.as_ref().map_or(Turn::FIRST, |behind| behind.turn());
        let extents = extents(&job.transfer.stretches);
        self.wait_for_thread(Waiting { work: Work::Asked(job), turn, extents });
    }

    /// Gives the job of a request back, if it has not begun.
    pub(in crate::mount) fn withdraw(&self, id: RequestId) -> Option<Job> {
        let mut jobs = self.jobs();
        let is_it = |waiting: &Waiting| matches!(&waiting.work, Work::Asked(job) if job.id == id);
        let at = jobs.waiting.iter().position(is_it)?;
        let Work::Asked(job) = jobs.waiting.remove(at)?.work else { return None };
        Some(job)
    }

    /// Has read what is likely to be wanted after this read, unless much waits already.
    fn read_ahead(&self, transfer: &Transfer) {
        let Some(epochs) = transfer.epochs else { return };
        for extent in extents(&transfer.stretches).into_iter().filter(|at| self.device.has(at)) {
            let mut jobs = self.jobs();
            if jobs.waiting.len() >= OVERTAKEN_MAX {
                return;
            }
            let tracks = jobs.streams.follow(extent, epochs);
            drop(jobs);
            for first in tracks.clone().step_by(TRACKS_TOGETHER as usize) {
                let work = Work::Ahead(first..tracks.end.min(first + TRACKS_TOGETHER), epochs);
                self.wait_for_thread(Waiting { work, turn: Turn::FIRST, extents: Vec::new() });
            }
        }
    }

    /// Takes a read, or makes it on the caller's thread: if it was read ahead, or if the caller may
    /// wait and it isn't one of a crowd of small ones.
    pub(in crate::mount) fn read(
        &self,
        mut job: Job,
        is_in_crowd: bool,
        may_wait: impl FnOnce() -> bool,
    ) -> Option<(Data, Result<(), IoError>)> {
        self.read_ahead(&job.transfer);
        if let Job { transfer, base, data: Data::Room(room), .. } = &mut job
            && self.can_begin(transfer)
        {
            // To copy much takes as long as a read, for which other requests shall not wait.
            let is_small = room.len() <= SMALL;
            if is_small && self.device.copy(transfer, *base, room) {
                return Some((job.data, Ok(())));
            }
            let is_first = transfer.stretches[0].at == *base;
            let place = self.device.place(transfer).filter(|_| is_in_crowd && is_small && is_first);
            if let Some((at, len)) = place {
                job = self.ring.offer(job, at, len)?;
            } else if may_wait() {
                let result = self.device.read(&transfer.stretches, transfer.epochs, *base, room);
                return Some((job.data, result));
            }
        }
        self.start(job);
        None
    }

    /// Whether it need not wait for the lease, nor for a write that is behind.
    fn can_begin(&self, transfer: &Transfer) -> bool {
        let is_after = |behind: &Arc<Behind>| {
            behind.is_there() && behind.is_before(behind.turn(), &extents(&transfer.stretches))
        };
        let may = self.jobs().leave.holds();
        may && !self.device.behind.as_ref().is_some_and(is_after)
    }

    /// Takes a write that counts as made from now on: the bytes from the `from`th on, or only the
    /// first of these. What it doesn't take comes back, and what it has copied.
    pub(in crate::mount) fn write_behind(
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
        let patch = match &stretches[..] {
            [stretch] if len <= SMALL => Patch::new(stretch, bytes),
            _ => None,
        };
        if patch.as_ref().is_some_and(|patch| self.jobs().absorb(patch, &extents)) {
            return Ok(Some(data));
        }
        let kept = if len > SMALL { IO_BYTES_MAX as usize } else { len };
        let Some(turn) = behind.begin(&extents, kept) else { return Err(data) };
        let (work, left) = match patch {
            Some(patch) => (Work::Small(patch), Some(data)),
            None if len > SMALL => (Work::Behind(transfer.clone(), data), None),
            None => (Work::Behind(transfer.clone(), Buffer::copy(bytes)), Some(data)),
        };
        self.wait_for_thread(Waiting { work, turn, extents });
        Ok(left)
    }

    /// Whether a write that counts as made is still to be made.
    pub(in crate::mount) fn is_behind(&self) -> bool {
        self.device.behind.as_ref().is_some_and(|behind| behind.is_there())
    }

    fn wait_for_thread(&self, waiting: Waiting) {
        let mut jobs = self.jobs();
        let before = jobs.waiting.len();
        match waiting.work {
            Work::Small(_) if before < TOGETHER => jobs.pace.note_write(before == 0),
            Work::Small(_) | Work::Behind(..) | Work::Ahead(..) => jobs.pace.go(),
            Work::Asked(_) => jobs.pace.hurry(),
        }
        jobs.waiting.push_back(waiting);
        // Who was called for the first keeps the time.
        if before == 0 || jobs.pace.left().is_none() {
            self.call(jobs);
        }
    }

    /// Somebody waits for what is behind.
    fn hurry(&self) {
        let mut jobs = self.jobs();
        jobs.pace.hurry();
        self.call(jobs);
    }

    fn call(&self, mut jobs: MutexGuard<'_, Jobs>) {
        if !jobs.waiting.is_empty() && !std::mem::replace(&mut jobs.is_called, true) {
            drop(jobs);
            self.work.notify_one();
        }
    }

    /// Says whether jobs may begin; whether that is news.
    pub(in crate::mount) fn allow(&self, leave: Leave) -> bool {
        let mut jobs = self.jobs();
        let is_new = std::mem::replace(&mut jobs.leave, leave) != leave;
        if is_new && !jobs.waiting.is_empty() {
            self.work.notify_all();
        }
        is_new
    }

    /// What was allowed last.
    pub(in crate::mount) fn leave(&self) -> Leave {
        self.jobs().leave
    }

    /// Lets the threads end when there are no jobs left.
    pub(in crate::mount) fn close(&self) {
        self.ring.close();
        self.jobs().closing = true;
        self.work.notify_all();
    }

    fn next(&self) -> Option<(Vec<Waiting>, bool)> {
        let mut jobs = self.jobs();
        loop {
            jobs.is_called = false;
            if let Some(left) = jobs.pace.left() {
                jobs = self.work.wait_timeout(jobs, left).unwrap_or_else(PoisonError::into_inner).0;
                continue;
            }
            if let Some(next) = jobs.next(self.device.behind.as_deref()) {
                if jobs.closing {
                    // Those that wait may have nothing left to wait for.
                    self.work.notify_all();
                }
                self.call(jobs);
                return Some(next);
            }
            if jobs.closing && jobs.waiting.is_empty() {
                return None;
            }
            jobs = self.work.wait(jobs).unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// What one more thread does. `ended` is told of each of its jobs.
    pub(in crate::mount) fn run_ring(&self, ended: impl Fn(RequestId, Data, Result<(), IoError>)) {
        self.ring.run(&self.device, |Job { id, transfer, base, mut data }, is_whole| {
            let result = match &mut data {
                // The plain way brings the rest, or says what is wrong.
                Data::Room(room) if !is_whole => {
                    self.device.read(&transfer.stretches, None, base, room)
                }
                Data::Room(_) | Data::Bytes(_) => Ok(()),
            };
            ended(id, data, result);
        });
    }

    /// What each thread does. `ended` is told of each job, and `caught_up` when no write is behind
    /// any more.
    pub(in crate::mount) fn run(
        &self,
        ended: impl Fn(RequestId, Data, Result<(), IoError>),
        caught_up: impl Fn(),
    ) {
        let mut bounce = Bounce::new();
        while let Some((taken, may)) = self.next() {
            let together = may && taken.len() > 1 && self.write_together(&taken);
            for Waiting { work, turn, .. } in taken {
                let result = match work {
                    Work::Asked(Job { id, transfer, base, mut data }) => {
                        let result = match &mut data {
                            _ if !may => Err(IoError::Device),
                            Data::Room(piece) => {
                                self.device.read(&transfer.stretches, transfer.epochs, base, piece)
                            }
                            Data::Bytes(bytes) => {
                                self.device.write(&transfer.stretches, base, bytes, &mut bounce)
                            }
                        };
                        ended(id, data, result);
                        continue;
                    }
                    Work::Ahead(tracks, epochs) => {
                        if may {
                            self.device.read_ahead(tracks, epochs);
                        }
                        continue;
                    }
                    _ if together => Ok(()),
                    _ if !may => Err(IoError::Device),
                    Work::Behind(Transfer { stretches, .. }, bytes) => {
                        self.device.write(&stretches, stretches[0].at, &bytes, &mut bounce)
                    }
                    Work::Small(patch) => {
                        let (stretch, bytes) = patch.written();
                        self.device.write(&[stretch], stretch.at, bytes, &mut bounce)
                    }
                };
                // What has waited for it this thread finds next.
                if self.device.behind.as_ref().is_some_and(|behind| behind.end(turn, result)) {
                    caught_up();
                }
            }
        }
    }

    /// Makes writes of whole blocks that follow each other at one go. `false` if not all were made.
    fn write_together(&self, taken: &[Waiting]) -> bool {
        let parts = taken.iter().filter_map(Waiting::whole).map(IoSlice::new);
        self.device.write_parts(taken[0].extents[0].start(), &parts.collect::<Vec<_>>())
    }
}

#[cfg(test)]
mod tests {
    use super::{Arc, Data, Job, Movers};
    use crate::fuse::Buffer;
    use crate::mount::io::transfer::DataDevice;
    use crate::platform::disk::Access;
    use crate::platform::write_behind::Behind;
    use outrider_core::client::op::{Direction, Place, RequestId, Stretch, Transfer};
    use outrider_core::lock::client::epochs::{Epoch, Epochs};
    use outrider_hal::{BLOCK_BYTES, BlockNo};
    use proptest::bool::weighted;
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
        let epochs = Some(Epochs { since: Epoch(1), now: Epoch(1) });
        Transfer { direction, stretches: stretches.into_iter().collect(), epochs }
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
        let transfer = Transfer { direction: Direction::Write, stretches, epochs: None };
        assert!(movers.write_behind(&transfer, Buffer::new(4096), 0).is_err());
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]
        #[test]
        fn whoever_reads_sees_what_counts_as_written(
            steps in prop::collection::vec(
                (weighted(0.95), 0..(BLOCKS - 3) * BLOCK_BYTES, 1..3 * BLOCK_BYTES, weighted(0.3)),
                1..100,
            ),
        ) {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("volume");
            std::fs::write(&path, vec![0xee; 8 * BLOCKS * BLOCK_BYTES]).unwrap();
            let behind = Arc::<Behind>::default();
            let device = DataDevice::open(&path, Access::ReadWrite).unwrap();
            let movers = Movers::new(device.with_behind(Arc::clone(&behind)));
            let (mut file, mut fresh) = (vec![0; BLOCKS * BLOCK_BYTES], [true; BLOCKS]);
            std::thread::scope(|scope| {
                let (say, hear) = channel();
                let (ring, told) = (&movers, say.clone());
                scope.spawn(move || ring.run_ring(|_, data, end| told.send((data, end)).unwrap()));
                for _ in 0..3 {
                    let (say, movers) = (say.clone(), &movers);
                    scope.spawn(move || {
                        movers.run(|_, data, result| say.send((data, result)).unwrap(), || ());
                    });
                }
                for (number, (writes, at, len, whole)) in steps.into_iter().enumerate() {
                    let (at, len) = match whole {
                        true => (at - at % BLOCK_BYTES, len.next_multiple_of(BLOCK_BYTES)),
                        // Short ones meet in a block.
                        false if len % 2 == 0 => (at % 300 + BLOCK_BYTES - 100, len % 200 + 1),
                        false => (at, len),
                    };
                    movers.read_ahead(&transfer(Direction::Read, &fresh, at, len));
                    if writes {
                        let bytes = vec![number as u8; len];
                        let transfer = transfer(Direction::Write, &fresh, at, len);
                        // Some wait for their end, as those that are too many do.
                        let data = Buffer::copy(&bytes);
                        let data = match number.is_multiple_of(23) {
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
                    let job = Job { id: RequestId(0), transfer, base: at as u64, data };
                    let read = movers.read(job, number % 3 == 0, || number % 3 == 1);
                    let read = read.unwrap_or_else(|| hear.recv().unwrap());
                    let (Data::Room(room), Ok(())) = read else { panic!() };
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
