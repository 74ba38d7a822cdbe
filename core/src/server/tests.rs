//! Tests of the server's jobs over a store and a disk, without elections or connections: compaction
//! under random I/O errors, and invalid freed lists.

extern crate std;

mod answers;
mod corrupt;
mod full;
mod readers;
mod snapshots;

use super::clients::members::Members;
use super::compaction::local::{LocalCompaction, Outcome};
use super::compaction::planner::{Planned, Planner};
use super::limits::ServerLimits;
use super::request::freed::{Drained, FIRST_FREED, drain_freed};
use super::request::{Context, Halt, Progress, Scratch};
use crate::block::{Chaos, Pins, RequestId};
use crate::btree::rig::carve;
use crate::error::{Error, Stop, Wait};
use crate::format::extent::Extent;
use crate::format::key::{Key, KeyBytes};
use crate::format::records::{FreedKey, LIST_MAX, ManifestEntry, ManifestKey, list};
use crate::format::run::Value;
use crate::format::super_block::tests::identity;
use crate::format::super_block::{Identity, Super};
use crate::format::wire::message::RUNS_MAX;
use crate::format::{Block, BlockNo, ClientId, CommitNo, Ino, RunId};
use crate::lsm::KeyRange;
use crate::lsm::build::{BuildSpace, Refused, RunBuilder};
use crate::lsm::manifest::Manifest;
use crate::lsm::picker::Policy;
use crate::lsm::read::{Fill, Reach};
use crate::lsm::window::{ITEM_BYTES_MAX, WindowLimits};
use crate::node::More;
use crate::rng::Rng;
use crate::store::finalize::FREE_MIN;
use crate::store::{Store, StoreEvent};
use outrider_hal::{BlockOp, BlockRequest, Completion, Instant, IoError, Tag};
use std::boxed::Box;
use std::collections::BTreeMap;
use std::vec::Vec;
use zerocopy::IntoBytes;

const BLOCKS: u64 = 1 << 14;
const JOB: RequestId = RequestId { index: 0, generation: 0 };
const REQUEST: RequestId = RequestId { index: 1, generation: 0 };
const MERGE: RequestId = RequestId { index: 2, generation: 0 };
const PLAN: RequestId = RequestId { index: 3, generation: 0 };
const TAG_MERGE: Tag = Tag(Store::TAGS);

fn volume() -> Super {
    Super::new(&Identity { blocks: BLOCKS, ..identity() }).unwrap()
}

fn limits() -> ServerLimits {
    let compaction = Policy { level_0_runs: 4, level_0_blocks: 40, small_blocks: 4, fanout: 2 };
    ServerLimits { compaction, run_blocks: 6, ..ServerLimits::for_clients(1) }
}

struct Rig {
    holds_compactions: bool,
    store: Store<'static>,
    planner: Planner<'static>,
    local_compaction: LocalCompaction<'static>,
    members: Members<'static>,
    pins: Pins<'static>,
    /// The picker and the local compaction.
    jobs: [Job; 2],
    scratch: Scratch,
    disk: BTreeMap<u64, Block>,
    in_flight: Vec<BlockRequest<'static>>,
    rng: Rng,
    model: BTreeMap<KeyBytes, Vec<u8>>,
    /// One in this many compaction I/Os fails; 0 for none.
    errors: u64,
    woken: bool,
    now: Instant,
}

/// A job's request.
struct Job {
    request: RequestId,
    pins: Pins<'static>,
    /// It can run.
    ready: bool,
    joined: Option<CommitNo>,
}

impl Job {
    fn new(request: RequestId, limits: &ServerLimits) -> Job {
        let mut pins = carve(|arena| Pins::carve(arena, &limits.cache));
        pins.begin(request);
        Job { request, pins, ready: false, joined: None }
    }
}

type Ran<T> = Result<T, Error>;

impl Rig {
    fn new(seed: u64) -> Rig {
        let limits = limits();
        let mut store = carve(|arena| Store::carve(arena, &limits.cache, &volume(), JOB));
        store.format();
        let mut rig = Rig {
            holds_compactions: false,
            store,
            planner: carve(|arena| Planner::carve(arena, &limits)),
            local_compaction: carve(|arena| LocalCompaction::carve(arena, &limits, &volume())),
            members: carve(|arena| Members::carve(arena, 1)),
            pins: carve(|arena| Pins::carve(arena, &limits.cache)),
            jobs: [Job::new(PLAN, &limits), Job::new(MERGE, &limits)],
            scratch: Scratch::default(),
            disk: BTreeMap::new(),
            in_flight: Vec::new(),
            rng: Rng::new(seed),
            model: BTreeMap::new(),
            errors: 0,
            woken: false,
            now: Instant(0),
        };
        rig.pins.begin(REQUEST);
        while rig.store.open_commit().is_none() {
            rig.turn();
        }
        rig
    }

    /// Steps the device, the store and the compaction once.
    fn turn(&mut self) {
        self.in_flight.extend(std::iter::from_fn(|| self.store.poll_request()));
        self.in_flight.extend(std::iter::from_fn(|| self.local_compaction.poll_request(TAG_MERGE)));
        if !self.in_flight.is_empty() {
            let at = self.rng.below(self.in_flight.len() as u64) as usize;
            let request = self.in_flight.swap_remove(at);
            self.transfer(request);
        }
        while self.store.step() == More::Yes {}
        while let Some(woken) = self.store.poll_wake() {
            self.woken |= woken == REQUEST;
            self.jobs.iter_mut().for_each(|job| job.ready |= woken == job.request);
        }
        match self.store.poll_event() {
            Some(StoreEvent::Durable(commit)) => {
                self.store.confirm(commit);
                for at in 0..2 {
                    if self.jobs[at].joined.is_some_and(|joined| joined <= commit) {
                        self.jobs[at].joined = None;
                        self.on_durable(at);
                    }
                }
            }
            Some(event) => panic!("{event:?}"),
            None => {}
        }
        if self.store.is_commit_wanted() || self.rng.one_in(20) {
            self.store.commit();
        }
        self.step_compaction();
    }

    fn transfer(&mut self, request: BlockRequest<'static>) {
        let BlockRequest { tag, mut op } = request;
        let of_merge = tag >= TAG_MERGE;
        let fails = self.errors > 0 && self.rng.one_in(self.errors);
        let result = match &mut op {
            // Tree nodes must stay readable, or there is nothing to test.
            BlockOp::Read(blkno, block) => {
                block.0 = self.disk.get(&blkno.0).map_or([0; 4096], |block| block.0);
                let of_run = block.0[4..8] == *b"ORri";
                if of_run && fails { Err(IoError::Device) } else { Ok(()) }
            }
            BlockOp::Write(blkno, block) => {
                self.disk.insert(blkno.0, (**block).clone());
                if of_merge && fails { Err(IoError::Device) } else { Ok(()) }
            }
            BlockOp::Flush => Ok(()),
            BlockOp::Discard(..) => unreachable!("nothing is discarded"),
        };
        let done = Completion { tag, op, result };
        match of_merge {
            true => self.local_compaction.handle_completion(TAG_MERGE, done),
            false => self.store.handle_completion(done),
        }
    }

    fn step_compaction(&mut self) {
        if self.holds_compactions {
            return;
        }
        self.now = Instant(self.now.0 + 20_000_000);
        let due = self.planner.due(self.now, &self.store, self.local_compaction.inputs());
        if let Ok(aim) = due
            && self.local_compaction.is_idle()
        {
            self.planner.begin_local(0, aim);
            self.jobs[0].ready = true;
        }
        self.jobs[1].ready |= self.local_compaction.wake().is_some();
        (0..2).for_each(|at| self.run_job(at));
    }

    fn run_job(&mut self, at: usize) {
        let job = &mut self.jobs[at];
        if job.joined.is_some() || !std::mem::take(&mut job.ready) {
            return;
        }
        let (store, pins) = (&mut self.store, &mut job.pins);
        let scratch = &mut self.scratch;
        let mut cx = Context {
            store,
            pins,
            scratch,
            volume_blocks: BLOCKS,
            recent_runs: None,
            snapshots: None,
        };
        let ran = match at {
            0 => self.planner.run(&mut cx, &mut self.members, self.local_compaction.inputs()),
            _ => self.local_compaction.run(&mut cx),
        };
        if at == 1 && matches!(ran, Ok(Progress::Done)) && self.local_compaction.has_installed() {
            self.planner.on_changed();
        }
        if ran.is_ok() {
            self.store.cache.release(&mut job.pins);
            job.pins.begin(job.request);
        }
        match ran {
            Ok(Progress::More) | Err(Halt::Stop(Stop::Wait(Wait::Again))) => job.ready = true,
            Ok(Progress::Done) => job.joined = self.store.open_commit(),
            Ok(Progress::AlreadyDone) => self.on_durable(at),
            Ok(Progress::Parked) | Err(Halt::Stop(Stop::Wait(_))) => {}
            other => panic!("{other:?}"),
        }
    }

    fn on_durable(&mut self, at: usize) {
        if at == 0 {
            match self.planner.on_durable(self.now) {
                Planned::Nothing => {}
                Planned::Begin => {
                    self.local_compaction.begin(1, self.planner.picked(), self.planner.placement);
                    self.jobs[1].ready = true;
                }
                Planned::Ask(..) => panic!("the rig has no clients"),
            }
            return;
        }
        match self.local_compaction.on_durable() {
            Outcome::Continues => self.jobs[1].ready = true,
            Outcome::Succeeded => self.planner.on_local_done(self.now, None),
            Outcome::Failed(error) => {
                if let Some(run) = self.local_compaction.unreadable_input(error) {
                    self.planner.on_unreadable(run);
                }
                self.planner.on_local_done(self.now, Some(error));
            }
        }
    }

    fn is_compacting(&self) -> bool {
        self.planner.is_active() || !self.local_compaction.is_idle()
    }

    /// Runs a request to its end.
    fn run<T>(
        &mut self,
        mut request: impl FnMut(&mut Context<'_, 'static>) -> Result<T, Stop>,
    ) -> Ran<T> {
        for _ in 0..100_000 {
            let (store, pins) = (&mut self.store, &mut self.pins);
            let scratch = &mut self.scratch;
            let ran = request(&mut Context {
                store,
                pins,
                scratch,
                volume_blocks: BLOCKS,
                recent_runs: None,
                snapshots: None,
            });
            match ran {
                Err(Stop::Wait(Wait::Again)) => {}
                Err(Stop::Wait(_)) => {
                    while !std::mem::take(&mut self.woken) {
                        self.turn();
                    }
                }
                ended => {
                    self.store.cache.release(&mut self.pins);
                    self.pins.begin(REQUEST);
                    return ended.map_err(|stop| match stop {
                        Stop::Fail(error) => error,
                        Stop::Wait(_) => unreachable!("it was run again"),
                    });
                }
            }
        }
        panic!("the request makes no progress");
    }

    /// Allocates space at the start of a free extent.
    fn take(&mut self, blocks: u64) -> Ran<Extent> {
        self.run(|cx| {
            let (trees, cache) = (&cx.store.trees, &mut cx.store.cache);
            let whole = trees.free.find(blocks, cache, cx.pins)?.ok_or(Error::NoSpace)?;
            let part = Extent::new(whole.start(), blocks.min(whole.len()));
            let mut edits = cx.store.edits();
            edits.take(whole, part);
            cx.store.apply(&edits, cx.pins).map(|()| part)
        })
    }

    fn put_freed(&mut self, extents: &[Extent]) {
        self.run(|cx| {
            let mut edits = cx.store.edits();
            edits.free(extents);
            cx.store.apply(&edits, cx.pins)
        })
        .unwrap();
    }

    /// Writes a run as a client does, and records it.
    fn record(&mut self) {
        let extent = self.take(6).unwrap();
        let run = self.store.trees.next_run;
        self.store.trees.next_run = run.next();
        let near = self.rng.below(400);
        let mut items = BTreeMap::new();
        for _ in 0..10 + self.rng.below(40) {
            let key: KeyBytes = Key::inode(Ino(1 + near + self.rng.below(60))).into();
            let bytes = std::vec![self.rng.number() as u8; 40 + self.rng.below(60) as usize];
            items.insert(key, (!self.rng.one_in(4)).then_some(bytes));
        }
        let entry = self.build(&items, run, extent);
        let rest = Extent::new(entry.extent().end(), extent.len() - entry.blocks());
        if !rest.is_empty() {
            self.put_freed(&[rest]);
        }
        self.run(|cx| {
            let order = cx.store.trees.next_seq.0 * RUNS_MAX as u64;
            let first = entry.range().unwrap().0;
            let mut edits = cx.store.edits();
            edits.insert(ManifestKey { level: 0, first, order: order.into() }, entry.as_bytes());
            cx.store.apply(&edits, cx.pins)?;
            cx.store.trees.next_seq = cx.store.trees.next_seq.next();
            Ok(())
        })
        .unwrap();
        for (key, stored) in items {
            match stored {
                Some(bytes) => drop(self.model.insert(key, bytes)),
                None => drop(self.model.remove(&key)),
            }
        }
    }

    fn build(
        &mut self,
        items: &BTreeMap<KeyBytes, Option<Vec<u8>>>,
        run: RunId,
        extent: Extent,
    ) -> ManifestEntry {
        let fresh = || Box::leak(Box::new(Block::ZERO));
        let (of, filter_key) = (volume().volume(), volume().fields().name_key);
        let space = carve(BuildSpace::carve);
        let mut builder = RunBuilder::new(&of, &filter_key, run, extent, space, [fresh()]);
        for (key, stored) in items {
            let value = stored.as_deref().map_or(Value::Tombstone, Value::Bytes);
            while let Err(refused) = builder.push(key, &value) {
                assert_eq!(refused, Refused::Block, "the run must fit");
                if let Some(sealed) = builder.turn(fresh()) {
                    self.disk.insert(sealed.blkno.0, sealed.block.clone());
                }
            }
        }
        while let (Some(sealed), _) = builder.finish(fresh()) {
            self.disk.insert(sealed.blkno.0, sealed.block.clone());
        }
        builder.entry().0
    }

    /// Reads all items.
    fn read(&mut self) -> BTreeMap<KeyBytes, Vec<u8>> {
        let window = WindowLimits { items: 64, bytes: 16 * ITEM_BYTES_MAX };
        let mut fill = carve(|arena| Fill::carve(arena, &window, &volume().fields().name_key));
        let mut found = BTreeMap::new();
        let mut left = Some(KeyRange::all());
        while let Some(range) = left {
            let manifest = Manifest::new(self.store.trees.manifest, BLOCKS);
            fill.begin(&manifest, &range.first, &range, Reach::Wide);
            self.run(|cx| {
                while fill.step(16, &mut cx.store.cache, cx.pins)? == More::Yes {}
                Ok(())
            })
            .unwrap();
            for index in 0..fill.window().len() {
                if let (key, Value::Bytes(bytes)) = fill.window().get(index) {
                    found.insert(*key, bytes.to_vec());
                }
            }
            let end = fill.window().range().last;
            let next = crate::lsm::range::after(&end).filter(|next| *next <= range.last);
            left = next.map(|first| KeyRange { first, last: range.last });
        }
        found
    }

    /// Steps for one simulated minute, and until no compaction is in progress.
    fn compact_all(&mut self) {
        let end = self.now.0 + 60_000_000_000;
        for _ in 0..200_000 {
            self.turn();
            if self.now.0 > end && !self.is_compacting() {
                return;
            }
        }
        panic!("compaction does not terminate: {:?}", self.planner.counters());
    }

    /// Drains all freed extents. Returns the counts of skipped extents and unreadable lists.
    fn drain_freed(&mut self) -> (u64, u64) {
        let (mut from, mut skipped, mut unreadable) = (FIRST_FREED, 0, 0);
        loop {
            let entered = self.run(|cx| match drain_freed(cx, &mut from) {
                Ok(entered) => Ok(entered),
                Err(Halt::Stop(stop)) => Err(stop),
                Err(Halt::Refuse(error)) => panic!("{error}"),
            });
            match entered.unwrap() {
                Drained::Free(_) | Drained::Deferred => {}
                Drained::Skipped => skipped += 1,
                Drained::Unreadable => unreadable += 1,
                Drained::Nothing => return (skipped, unreadable),
            }
        }
    }
}

#[test]
fn compaction_progresses_despite_io_errors() {
    let mut totals = super::CompactionCounters::default();
    for seed in 0..8 {
        let mut rig = Rig::new(seed);
        rig.store.cache.inject((seed % 2 == 0).then(|| Chaos::new(seed, 9)));
        for _ in 0..150 {
            rig.errors = [0, 60, 12][rig.rng.below(3) as usize];
            rig.record();
            (0..rig.rng.below(300)).for_each(|_| rig.turn());
        }
        rig.errors = 0;
        rig.compact_all();
        rig.store.cache.inject(None);
        assert!(rig.read() == rig.model, "seed {seed}");
        assert!(rig.store.trees.quarantine.is_empty(), "seed {seed}: space was not freed");
        assert!(!limits().compaction.is_due(&rig.store.trees.level_runs), "seed {seed}");
        let counters = rig.planner.counters();
        totals.merges += counters.merges;
        totals.moves += counters.moves;
        totals.failures += counters.failures;
        totals.blocks += rig.local_compaction.blocks();
    }
    std::println!("{totals:?}");
    assert!(totals.merges > 150 && totals.moves > 5 && totals.failures > 15);
}

#[test]
fn level_0_trigger_counts_only_durable_runs() {
    let mut rig = Rig::new(3);
    let durable = |rig: &Rig| rig.store.root().map_or(0, |root| root.fields().level_runs[0].get());
    while rig.store.trees.level_runs[0] < 4 {
        rig.record();
    }
    assert!(durable(&rig) < 4);
    assert_eq!(rig.planner.due(rig.now, &rig.store, &[]).ok(), None);
    let mut enough = 0;
    for _ in 0..1000 {
        if rig.store.trees.level_runs[0] < 4 {
            break;
        }
        enough = durable(&rig);
        rig.turn();
    }
    assert_eq!((enough, rig.planner.counters().merges), (4, 1));
}

#[test]
fn compaction_without_space_does_not_throttle() {
    let mut rig = Rig::new(1);
    let space = rig.store.trees.free.free_blocks() - FREE_MIN - 30;
    let mut held = Vec::new();
    while held.iter().map(Extent::len).sum::<u64>() < space {
        held.push(rig.take(space).unwrap());
    }
    for _ in 0..12 {
        rig.record();
    }
    rig.compact_all();
    assert!(rig.planner.counters().failures > 0);
    assert!(rig.store.trees.quarantine.is_empty());
    let crowded = [u64::MAX; crate::format::root::LEVELS];
    assert!(
        !rig.planner.throttles_writes(&crowded, false),
        "a stalled compaction must not throttle"
    );
    assert!(rig.store.trees.level_runs[0] >= 4 && rig.read() == rig.model);
    for extents in held.chunks(LIST_MAX) {
        rig.put_freed(extents);
    }
    rig.drain_freed();
    rig.compact_all();
    assert!(rig.store.trees.level_runs[0] < 4 && rig.read() == rig.model);
}

#[test]
fn term_may_end_at_any_point_of_compaction() {
    let mut in_a_merge = 0;
    for turns in 0..60 {
        let mut rig = Rig::new(7);
        for _ in 0..5 {
            rig.record();
        }
        while !rig.is_compacting() {
            rig.turn();
        }
        (0..turns * 2).for_each(|_| rig.turn());
        in_a_merge += u32::from(rig.is_compacting());
        // I/O in flight completes in the next term at the latest.
        rig.local_compaction.reset();
        rig.planner.reset();
        for job in &mut rig.jobs {
            (job.ready, job.joined) = (false, None);
            rig.store.cache.release(&mut job.pins);
            job.pins.begin(job.request);
        }
        rig.compact_all();
        assert!(rig.read() == rig.model, "after {turns}");
    }
    assert!(in_a_merge > 10);
}

#[test]
fn double_free_does_not_block_draining() {
    let mut rig = Rig::new(3);
    let taken: Vec<Extent> = (0..8).map(|_| rig.take(10).unwrap()).collect();
    let free = rig.store.trees.free.free_blocks();
    let outside = Extent::new(BlockNo(BLOCKS - 3), 9);
    rig.put_freed(&taken[..4]);
    rig.put_freed(&taken[2..6]);
    rig.put_freed(&[taken[7], outside]);
    // An invalid list.
    let backwards = [taken[6], taken[5]];
    assert!(list(backwards.as_bytes()).is_err());
    rig.put_freed(&backwards);
    rig.put_freed(&taken[6..7]);
    let (skipped, unreadable) = rig.drain_freed();
    assert_eq!((skipped, unreadable), (3, 1));
    assert_eq!(rig.store.trees.free.free_blocks(), free + 80);
}
