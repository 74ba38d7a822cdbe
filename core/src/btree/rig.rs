//! A test rig for all code that stores data in btrees. It is a node without a network: restartable
//! requests, a cache, a simulated disk and commits, driven in a seeded random order.
//!
//! The parts that are not under test are modelled as simply as possible: free blocks are a set, a
//! root is a clone of the world, and a commit is durable when its last block is written.

extern crate std;

use crate::arena::Arena;
use crate::arena::tests::region;
use crate::block::{Cache, Chaos, Limits, Margin, Pins, RequestId};
use crate::error::{Error, Stop, Wait};
use crate::format::block::Volume;
use crate::format::extent::Extent;
use crate::rng::Rng;
use outrider_hal::{Block, BlockNo, BlockOp, BlockRequest, Completion, IoError};
use std::boxed::Box;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::vec::Vec;

pub(crate) const VOLUME: Volume =
    Volume { fsid: 0x0123_4567_89ab_cdef, crc_seed: 0xfeed_beef, is_redundant: false };

/// A simulated disk that stores only the blocks that were written.
#[derive(Clone, Default)]
pub(crate) struct Disk(pub(crate) BTreeMap<u64, Block>);

impl Disk {
    pub(crate) fn read(&self, blkno: BlockNo) -> Block {
        self.0.get(&blkno.0).cloned().unwrap_or(Block::ZERO)
    }
}

/// Carves a value from leaked memory.
pub(crate) fn carve<T>(
    mut with: impl FnMut(&mut Arena<'static>) -> Result<T, crate::arena::ArenaFull>,
) -> T {
    let mut measure = Arena::measuring();
    with(&mut measure).map(drop).unwrap();
    with(&mut Arena::new(region(measure.bytes_used())).unwrap()).unwrap()
}

/// A restartable function.
pub(crate) type Op<W> =
    Box<dyn FnMut(&mut W, &mut Cache<'static>, &mut Pins<'static>) -> Result<(), Stop>>;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    Idle,
    Ready,
    Waiting(Wait),
}

struct Slot<W> {
    pins: Pins<'static>,
    request: RequestId,
    phase: Phase,
    op: Option<Op<W>>,
    /// The caller's id for the request.
    name: u64,
    runs: u32,
}

/// The configuration of a rig.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Setup {
    pub(crate) limits: Limits,
    /// Size of the simulated device in blocks. Addresses start at 1.
    pub(crate) blocks: u64,
    /// Number of blocks that each commit is given to write.
    pub(crate) commit_blocks: u64,
    pub(crate) chaos: bool,
    /// One in this many reads fails; 0 for none.
    pub(crate) read_errors: u64,
    /// One in this many writes fails; 0 for none.
    pub(crate) write_errors: u64,
    /// True if the device was tampered with, so that the free block accounting may be inconsistent.
    pub(crate) hostile: bool,
}

/// The state that survives a crash: the world and the free blocks as of the last commit.
#[derive(Clone)]
pub(crate) struct Durable<W> {
    pub(crate) world: W,
    pub(crate) free: BTreeSet<u64>,
    pub(crate) number: u64,
}

/// Event counts, used to detect a test that exercised nothing.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Counts {
    pub(crate) done: u64,
    pub(crate) failed: u64,
    pub(crate) commits: u64,
    pub(crate) reads: u64,
    pub(crate) wakes: u64,
    pub(crate) waits_frame: u64,
    pub(crate) waits_commit: u64,
    pub(crate) waits_block: u64,
}

/// The test rig. See the module documentation.
pub(crate) struct Rig<W> {
    pub(crate) setup: Setup,
    pub(crate) rng: Rng,
    pub(crate) cache: Cache<'static>,
    pub(crate) disk: Disk,
    pub(crate) world: W,
    pub(crate) durable: Durable<W>,
    pub(crate) counts: Counts,
    /// Finished requests and their results.
    pub(crate) finished: VecDeque<(u64, Result<(), Error>)>,
    slots: Vec<Slot<W>>,
    in_flight: Vec<BlockRequest<'static>>,
    /// Free blocks that were not given to the open commit.
    free: BTreeSet<u64>,
    /// The world as of the commit being written.
    closing: Option<W>,
}

impl<W: Clone> Rig<W> {
    /// Creates a rig on an empty device.
    pub(crate) fn new(setup: Setup, world: W, seed: u64) -> Rig<W> {
        let durable = Durable { world, free: (1..=setup.blocks).collect(), number: 0 };
        Rig::open(setup, Disk::default(), durable, seed)
    }

    /// Creates a rig from the state left by a crash.
    pub(crate) fn open(setup: Setup, disk: Disk, durable: Durable<W>, seed: u64) -> Rig<W> {
        let limits = setup.limits;
        assert_eq!(limits.validate(), Ok(()));
        let mut rng = Rng::new(seed);
        let mut cache = carve(|arena| Cache::carve(arena, &limits, VOLUME));
        cache.inject(setup.chaos.then(|| Chaos::new(rng.number(), 12)));
        let slots = (0..limits.requests).map(|index| Slot {
            pins: carve(|arena| Pins::carve(arena, &limits)),
            request: RequestId { index, generation: 0 },
            phase: Phase::Idle,
            op: None,
            name: 0,
            runs: 0,
        });
        let mut rig = Rig {
            setup,
            rng,
            cache,
            disk,
            world: durable.world.clone(),
            free: durable.free.clone(),
            durable,
            counts: Counts::default(),
            finished: VecDeque::new(),
            slots: slots.collect(),
            in_flight: Vec::new(),
            closing: None,
        };
        rig.open_commit();
        rig
    }

    /// Starts a request, or returns it if no slot is free.
    pub(crate) fn offer(&mut self, name: u64, op: Op<W>) -> Option<Op<W>> {
        let Some(slot) = self.slots.iter_mut().find(|slot| slot.phase == Phase::Idle) else {
            return Some(op);
        };
        slot.request.generation += 1;
        slot.pins.begin(slot.request);
        (slot.phase, slot.op, slot.name, slot.runs) = (Phase::Ready, Some(op), name, 0);
        None
    }

    /// Starts a request. Returns false if no slot is free.
    pub(crate) fn submit(&mut self, name: u64, op: Op<W>) -> bool {
        self.offer(name, op).is_none()
    }

    /// Returns true if every request has finished.
    pub(crate) fn is_idle(&self) -> bool {
        self.slots.iter().all(|slot| slot.phase == Phase::Idle)
    }

    /// Performs one action: runs a request, completes an I/O, or advances a commit. Panics if there
    /// is nothing to do while a request waits, which means that a wakeup was lost.
    pub(crate) fn turn(&mut self) {
        self.take_turn();
        if self.rng.one_in(8) {
            self.cache.check();
        }
    }

    fn take_turn(&mut self) {
        if self.rng.one_in(2) && self.run_one() {
            return;
        }
        if self.rng.one_in(2) && self.complete_one() {
            return;
        }
        if self.advance_commit() || self.run_one() || self.complete_one() {
            return;
        }
        if self.cache.is_commit_wanted() || self.rng.one_in(4) && !self.cache.is_unchanged() {
            return self.begin_commit();
        }
        let waits: Vec<Phase> = self.slots.iter().map(|slot| slot.phase).collect();
        assert!(self.is_idle(), "nothing is in flight, but {waits:?}");
    }

    /// Runs until every request has finished.
    pub(crate) fn settle(&mut self) {
        while !self.is_idle() {
            self.turn();
        }
    }

    /// Commits all changes and waits until they are durable.
    pub(crate) fn commit(&mut self) {
        while self.closing.is_some() {
            self.turn();
        }
        self.begin_commit();
        while self.closing.is_some() {
            self.turn();
        }
    }

    /// Starts writing the open commit, unless the previous one is still being written.
    pub(crate) fn start_commit(&mut self) {
        if self.closing.is_none() {
            self.begin_commit();
        }
    }

    fn run_one(&mut self) -> bool {
        self.wake();
        let ready = self.slots.iter().filter(|slot| slot.phase == Phase::Ready).count() as u64;
        if ready == 0 {
            return false;
        }
        let nth = self.rng.below(ready) as usize;
        let slot = self.slots.iter_mut().filter(|slot| slot.phase == Phase::Ready).nth(nth);
        let slot = slot.unwrap();
        let op = slot.op.as_mut().unwrap();
        slot.runs += 1;
        assert!(slot.runs < 60_000, "a request is restarted endlessly");
        let result = match op(&mut self.world, &mut self.cache, &mut slot.pins) {
            Err(Stop::Wait(wait)) => {
                match wait {
                    Wait::Block(_) => self.counts.waits_block += 1,
                    Wait::Frame => self.counts.waits_frame += 1,
                    Wait::Commit => self.counts.waits_commit += 1,
                    Wait::Again => {}
                }
                let again = wait == Wait::Again;
                slot.phase = if again { Phase::Ready } else { Phase::Waiting(wait) };
                return true;
            }
            Err(Stop::Fail(error)) => Err(error),
            Ok(()) => Ok(()),
        };
        self.cache.release(&mut slot.pins);
        (slot.phase, slot.op) = (Phase::Idle, None);
        self.counts.done += 1;
        self.counts.failed += u64::from(result.is_err());
        self.finished.push_back((slot.name, result));
        true
    }

    fn wake(&mut self) {
        while let Some(request) = self.cache.poll_wake() {
            let slot = &mut self.slots[request.index as usize];
            assert_eq!(slot.request, request, "woken after it finished");
            assert!(matches!(slot.phase, Phase::Waiting(_)), "woken without having waited");
            slot.phase = Phase::Ready;
            self.counts.wakes += 1;
        }
    }

    fn complete_one(&mut self) -> bool {
        while let Some(request) = self.cache.poll_transfer() {
            self.in_flight.push(request);
        }
        if self.in_flight.is_empty() {
            return false;
        }
        let at = self.rng.below(self.in_flight.len() as u64) as usize;
        let BlockRequest { tag, mut op } = self.in_flight.swap_remove(at);
        let fails = |one_in, rng: &mut Rng| one_in > 0 && rng.one_in(one_in);
        let result = match &mut op {
            BlockOp::Read(_, _) if fails(self.setup.read_errors, &mut self.rng) => {
                Err(IoError::Device)
            }
            BlockOp::Write(_, _) if fails(self.setup.write_errors, &mut self.rng) => {
                Err(IoError::Device)
            }
            BlockOp::Read(blkno, buffer) => {
                buffer.0.copy_from_slice(&self.disk.read(*blkno).0);
                self.counts.reads += 1;
                Ok(())
            }
            BlockOp::Write(blkno, buffer) => {
                self.disk.0.insert(blkno.0, buffer.clone());
                Ok(())
            }
            BlockOp::Flush | BlockOp::Discard(..) => unreachable!(),
        };
        self.cache.handle_completion(Completion { tag, op, result });
        true
    }

    fn begin_commit(&mut self) {
        self.cache.close_commit();
        self.cache.write_back();
        self.closing = Some(self.world.clone());
    }

    fn advance_commit(&mut self) -> bool {
        if self.closing.is_none() {
            return false;
        }
        let budget = 1 + self.rng.below(3) as u32;
        let _ = self.cache.step_write_back(budget);
        match self.cache.poll_written() {
            None => self.complete_one(),
            Some(Err(_)) => {
                self.cache.write_back();
                true
            }
            Some(Ok(())) => {
                self.end_commit();
                true
            }
        }
    }

    /// Finishes a durable commit: releases its freed and unused blocks, and opens the next commit.
    fn end_commit(&mut self) {
        let space = self.cache.space();
        let hostile = self.setup.hostile;
        assert!(space.freed().is_sorted_by(|a, b| a.end() < b.start()));
        while let Some(extent) = space.pop_unused().or_else(|| space.pop_freed()) {
            for blkno in extent.start().0..extent.end().0 {
                assert!(self.free.insert(blkno) || hostile, "double free");
            }
        }
        assert_eq!(space.available(), 0);
        let world = self.closing.take().unwrap();
        let number = self.durable.number + 1;
        self.durable = Durable { world, free: self.free.clone(), number };
        self.counts.commits += 1;
        self.open_commit();
    }

    fn open_commit(&mut self) {
        self.cache.space().clear();
        let (mut left, extents) = (self.setup.commit_blocks, self.setup.limits.fresh);
        for nth in 0..extents {
            if left == 0 {
                break;
            }
            // Short extents from random places first, then the longest extents available.
            let run = if nth < extents / 2 {
                let from = self.rng.below(self.setup.blocks) + 1;
                let most = 1 + self.rng.below(8);
                self.free_runs(from).next().map(|(first, blocks)| (first, blocks.min(most)))
            } else {
                self.free_runs(0).max_by_key(|&(_, blocks)| blocks)
            };
            let Some((first, blocks)) = run else { continue };
            let blocks = blocks.min(left);
            (first..first + blocks).for_each(|blkno| assert!(self.free.remove(&blkno)));
            self.cache.space().give(Extent::new(BlockNo(first), blocks)).unwrap();
            left -= blocks;
        }
        self.cache.open_commit(self.durable.number + 1, Margin::default());
    }

    /// Returns the free extents from block `from` on, as first block and length.
    fn free_runs(&self, from: u64) -> impl Iterator<Item = (u64, u64)> {
        let mut free = self.free.range(from..).copied().peekable();
        core::iter::from_fn(move || {
            let first = free.next()?;
            let mut end = first + 1;
            while free.next_if_eq(&end).is_some() {
                end += 1;
            }
            Some((first, end - first))
        })
    }

    /// Simulates a crash. Returns the last durable world, and a disk that a random subset of the
    /// writes in flight has reached.
    pub(crate) fn crash(mut self) -> (Disk, Durable<W>) {
        while let Some(request) = self.cache.poll_transfer() {
            self.in_flight.push(request);
        }
        for request in self.in_flight {
            if let BlockOp::Write(blkno, buffer) = request.op
                && self.rng.one_in(2)
            {
                self.disk.0.insert(blkno.0, buffer.clone());
            }
        }
        (self.disk, self.durable)
    }
}
