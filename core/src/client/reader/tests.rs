//! Unit tests and model tests of the reader.

extern crate std;

mod model;

use super::{Busy, FillStatus, Reader, ReaderEvent, ReaderLimits, ReaderLimitsError};
use crate::btree::rig::{VOLUME, carve};
use crate::client::items::key::{FIRST, LAST, successor};
use crate::client::items::{ItemCache, Key, Limits, Miss, Needs, Range};
use crate::error::{Corruption, Error};
use crate::format::CommitNo;
use crate::format::Ino;
use crate::format::block::{Magic, header};
use crate::format::key::{Key as Fields, KeyBytes};
use crate::format::snapshots::Era;
use crate::format::super_block::{Identity, Super, tests::identity};
use crate::format::wire::message::ManifestRoot;
use crate::lsm::manifest::CHANGE_MAX;
use crate::lsm::tests::{FILTER_KEY, Fixture, Items, VOLUME_BLOCKS};
use crate::lsm::window::{WindowLimits, WindowLimitsError};
use crate::mutant::{Mutant, activate};
use crate::node::More;
use crate::rng::Rng;
use core::assert_matches;
use outrider_hal::{BlockNo, BlockOp, BlockRequest, Completion, IoError};
use std::string::String;
use std::vec::Vec;
use zerocopy::transmute;

const ROOMY: ReaderLimits = ReaderLimits {
    fills: 4,
    frames: 256,
    prefetch: 0,
    window: WindowLimits { items: 256, bytes: 1 << 15 },
};

fn bytes(key: Fields) -> Key {
    transmute!(KeyBytes::from(key))
}

fn inode(ino: u64) -> Key {
    bytes(Fields::inode(Ino(ino)))
}

fn item_limits(fills: u32) -> Limits {
    let least = Limits::least(Needs { items: 8, value_bytes: 4096 });
    Limits { items: 2000, chunks: 6000, ranges: 200, fills, ..least }
}

/// A client's item cache and reader, on a device that another node writes.
struct Bench {
    fixture: Fixture,
    items: ItemCache<'static>,
    reader: Reader<'static>,
    in_flight: Vec<BlockRequest<'static>>,
    /// One read in this many fails; 0 for none.
    read_errors: u64,
    rng: Rng,
}

impl Bench {
    fn new(seed: u64, limits: &ReaderLimits, item_limits: &Limits) -> Bench {
        assert_eq!((limits.validate(), item_limits.validate()), (Ok(()), Ok(())));
        let identity = Identity {
            crc_seed: VOLUME.crc_seed,
            name_key: FILTER_KEY,
            blocks: VOLUME_BLOCKS,
            ..identity()
        };
        let volume = Super::new(&identity).unwrap().without_redundancy();
        assert_eq!(volume.volume(), VOLUME);
        Bench {
            fixture: Fixture::new(seed, CHANGE_MAX as u32),
            items: carve(|arena| ItemCache::carve(arena, item_limits)),
            reader: carve(|arena| Reader::carve(arena, limits, &volume)),
            in_flight: Vec::new(),
            read_errors: 0,
            rng: Rng::new(!seed),
        }
    }

    /// A bench whose device holds these runs.
    fn with(seed: u64, runs: impl IntoIterator<Item = Items>) -> Bench {
        let mut bench = Bench::new(seed, &ROOMY, &item_limits(ROOMY.fills));
        bench.record(runs);
        bench.reader.set_root(&bench.root()).unwrap();
        bench
    }

    fn record(&mut self, runs: impl IntoIterator<Item = Items>) {
        for items in runs {
            self.fixture.record(items);
            self.fixture.settle();
        }
        self.fixture.commit();
    }

    /// The durable root.
    fn root(&self) -> ManifestRoot {
        let durable = &self.fixture.rig.durable;
        let root = durable.world.manifest.root();
        ManifestRoot {
            horizon: Default::default(),
            commit: CommitNo(durable.number),
            blkno: root.node.blkno(),
            seq: root.node.seq(),
            height: root.height,
        }
    }

    fn want(&mut self, at: Key) -> Result<(), Busy> {
        let miss = self.items.lookup(&at).map(drop).expect_err("the key is already known");
        self.reader.request_fill(&mut self.items, at, miss.gap)
    }

    fn step(&mut self) {
        while self.reader.step(&mut self.items, 7) == More::Yes {}
        while let Some(request) = self.reader.poll_request() {
            self.in_flight.push(request);
        }
        assert_eq!(self.reader.in_flight(), self.in_flight.len() as u32);
    }

    /// Completes the in-flight read at this index.
    fn complete(&mut self, at: usize) {
        let BlockRequest { tag, mut op } = self.in_flight.remove(at);
        let BlockOp::Read(blkno, buffer) = &mut op else { panic!("the reader must only read") };
        assert!(tag.0 < Reader::TAGS);
        buffer.0.copy_from_slice(&self.fixture.rig.disk.read(*blkno).0);
        let fails = self.read_errors > 0 && self.rng.one_in(self.read_errors);
        let result = if fails { Err(IoError::Device) } else { Ok(()) };
        self.reader.handle_completion(Completion { tag, op, result });
    }

    /// Runs until idle and returns the events.
    fn run(&mut self) -> Vec<ReaderEvent> {
        let mut events = Vec::new();
        loop {
            self.step();
            events.extend(core::iter::from_fn(|| self.reader.poll_event()));
            if self.in_flight.is_empty() {
                return events;
            }
            let at = self.rng.below(self.in_flight.len() as u64) as usize;
            self.complete(at);
        }
    }

    fn value(&mut self, key: Key) -> Result<Option<Vec<u8>>, Miss> {
        let value = self.items.lookup(&key)?;
        Ok(value.map(|value| value.copy_to(&mut [0; 600]).to_vec()))
    }

    /// Looks up a key, filling until it is known.
    fn lookup(&mut self, key: Key) -> Option<Vec<u8>> {
        loop {
            match self.value(key) {
                Ok(value) => return value,
                Err(miss) => self.fill(&miss),
            }
        }
    }

    fn fill(&mut self, miss: &Miss) {
        self.reader.request_fill(&mut self.items, miss.at, miss.gap).unwrap();
        assert_matches!(
            self.run()[..],
            [ReaderEvent::Filled { range }] if range.contains(&miss.at)
        );
    }

    /// Every key of a range, as a scan finds them.
    fn scan(&mut self, range: Range) -> Vec<Key> {
        let (mut keys, mut from) = (Vec::new(), Some(range.first));
        while let Some(at) = from.filter(|at| *at <= range.last) {
            match self.items.next(&at, &range.last).map(|item| item.map(|item| item.key)) {
                Ok(Some(key)) => {
                    keys.push(key);
                    from = successor(&key);
                }
                Ok(None) => return keys,
                Err(miss) => {
                    let last = miss.gap.last.min(range.last);
                    let first = miss.gap.first.max(range.first);
                    self.fill(&Miss { gap: Range { first, last }, ..miss });
                }
            }
        }
        keys
    }

    /// Number of blocks in all runs.
    fn run_blocks(&self) -> u64 {
        // Runs are stored consecutively from this block on, until they are compacted.
        self.fixture.rig.disk.0.range(4096..).count() as u64
    }

    fn flip_bit(&mut self, blkno: BlockNo) {
        self.fixture.rig.disk.0.get_mut(&blkno.0).unwrap().0[2000] ^= 1;
    }
}

fn one(key: Key) -> Range {
    Range { first: key, last: key }
}

/// Inodes with these numbers, one item each.
fn inodes(inos: impl IntoIterator<Item = u64>, value: &str) -> Items {
    let item = |ino| (Fields::inode(Ino(ino)).into(), Some(value.as_bytes().to_vec()));
    inos.into_iter().map(item).collect()
}

fn text(value: Option<Vec<u8>>) -> Option<String> {
    value.map(|bytes| String::from_utf8(bytes).unwrap())
}

#[test]
fn fill_includes_neighbours_of_missed_key() {
    let mut bench = Bench::with(1, [inodes(1..=20, "old"), inodes([7], "new")]);
    assert_eq!(text(bench.lookup(inode(7))).as_deref(), Some("new"));
    assert_eq!(text(bench.value(inode(7)).unwrap()).as_deref(), Some("new"));
    assert_eq!(text(bench.lookup(inode(9))).as_deref(), Some("old"));
    assert!(bench.reader.counters().fills <= 2);
    assert_eq!(bench.lookup(inode(99)), None);
}

#[test]
fn limits_that_make_no_progress_are_refused() {
    let least = ReaderLimits::LEAST;
    assert_eq!(least.validate(), Ok(()));
    let refused = |limits: ReaderLimits| limits.validate().unwrap_err();
    assert_eq!(refused(ReaderLimits { fills: 0, ..least }), ReaderLimitsError::Fills);
    let frames = least.frames - 1;
    assert_eq!(refused(ReaderLimits { frames, ..least }), ReaderLimitsError::Frames);
    let window = WindowLimits { items: 0, ..least.window };
    let error = ReaderLimitsError::Window(WindowLimitsError::Items);
    assert_eq!(refused(ReaderLimits { window, ..least }), error);
}

#[test]
fn fill_without_root_requests_one() {
    let mut bench = Bench::new(1, &ROOMY, &item_limits(4));
    assert_eq!(bench.want(inode(1)), Err(Busy));
    assert_eq!(bench.reader.search(Range { first: FIRST, last: LAST }), Err(Busy));
    assert_eq!(bench.run(), [ReaderEvent::RootWanted]);
    assert_eq!(bench.want(inode(1)), Err(Busy));
    assert_eq!(bench.run(), []);
    bench.reader.answer_root(&bench.root()).unwrap();
    // The manifest is empty, so nothing is read.
    assert_eq!(bench.lookup(inode(1)), None);
    assert_eq!(bench.reader.counters().reads, 0);
    // The item cache knows a root that the reader does not.
    bench.items.note_root(CommitNo(100));
    let _ = bench.items.invalidate(&Range { first: FIRST, last: LAST }, 1);
    assert_eq!(bench.want(inode(1)), Err(Busy));
    assert_eq!(bench.run(), [ReaderEvent::RootWanted]);
}

#[test]
fn invalid_root_is_rejected() {
    let mut bench = Bench::with(1, [inodes([1], "one")]);
    let root = bench.root();
    let commit = CommitNo(root.commit.0 + 1);
    let far = ManifestRoot { commit, blkno: BlockNo(VOLUME_BLOCKS), ..root };
    assert_eq!(bench.reader.set_root(&far), Err(Corruption::Bounds));
    let high = ManifestRoot { commit, height: 99, ..root };
    assert_eq!(bench.reader.answer_root(&high), Err(Corruption::Bounds));
    let empty = ManifestRoot { commit, height: 0, ..root };
    assert_eq!(bench.reader.set_root(&empty), Err(Corruption::Mismatch));
    assert!(bench.lookup(inode(1)).is_some());
}

#[test]
fn prefetched_blocks_are_not_read_again() {
    let run = |owner: u64| -> Items {
        (0..20)
            .map(|n| (KeyBytes::from(Fields::inode(Ino(owner + 16 * n))), Some(Vec::new())))
            .collect()
    };
    for (prefetch, reads) in [(0, 0), (3, 3), (64, 9)] {
        let mut bench = Bench::new(5, &ReaderLimits { prefetch, ..ROOMY }, &item_limits(4));
        bench.record((1..9).map(run));
        assert_eq!(bench.root().height, 1);
        bench.reader.set_root(&bench.root()).unwrap();
        assert_eq!(bench.run(), []);
        // The manifest, and eight filters.
        assert_eq!(bench.reader.counters().reads, reads);
        bench.reader.request_fill(&mut bench.items, inode(19), one(inode(19))).unwrap();
        assert_eq!(bench.run().len(), 1);
        assert_eq!(bench.value(inode(19)), Ok(Some(Vec::new())));
        assert_eq!(bench.reader.counters().reads, 11, "an index block and an item block more");
    }
}

#[test]
fn large_cache_reads_the_neighbours_at_the_second_miss() {
    let reads = [256, 1 << 14].map(|frames| {
        let mut bench = Bench::new(5, &ReaderLimits { frames, ..ROOMY }, &item_limits(4));
        bench.record([inodes(1..1000, "old")]);
        bench.reader.set_root(&bench.root()).unwrap();
        [1, 150, 300].map(|ino| {
            let before = bench.reader.counters().reads;
            assert!(bench.lookup(inode(ino)).is_some());
            bench.reader.counters().reads - before
        })
    });
    assert_matches!(reads, [[small, 1, 1], [large, 3..16, 0]] if small == large, "{reads:?}");
}

#[test]
fn joined_requests_wake_when_fill_drops_their_keys() {
    // The newer run's filter excludes only inode 900, which narrows the fill.
    let mut bench = Bench::with(1, [inodes(1..1000, "old"), inodes([1, 1500], "new")]);
    let everything = Range { first: FIRST, last: LAST };
    for ino in [900, 3, 901, 900] {
        assert_eq!(bench.reader.request_fill(&mut bench.items, inode(ino), everything), Ok(()));
    }
    assert_eq!(bench.reader.counters().joins, 3);
    let mut events = Vec::new();
    while events.is_empty() {
        bench.step();
        events.extend(core::iter::from_fn(|| bench.reader.poll_event()));
        if !bench.in_flight.is_empty() {
            bench.complete(0);
        }
    }
    // Only the requests outside the narrowed range are answered.
    let answered = |ino| {
        let ranges = events.iter().filter_map(|event| match event {
            ReaderEvent::Filled { range } => Some(range),
            _ => None,
        });
        ranges.filter(|range| range.contains(&inode(ino))).count()
    };
    assert_eq!([answered(900), answered(3), answered(901)], [0, 1, 1]);
    assert_eq!(bench.want(inode(3)), Ok(()));
    assert_eq!(bench.reader.counters().joins, 3, "a fill of its own");
    assert_eq!(bench.run().len(), 2);
    assert!(bench.value(inode(900)).is_ok() && bench.value(inode(3)).is_ok());
}

#[test]
fn fills_run_concurrently_up_to_the_limit() {
    let mut bench = Bench::with(1, [inodes(1..1000, "x")]);
    for ino in 1..=4 {
        assert_eq!(
            bench.reader.request_fill(&mut bench.items, inode(ino), one(inode(ino))),
            Ok(())
        );
    }
    assert_eq!(bench.reader.request_fill(&mut bench.items, inode(5), one(inode(5))), Err(Busy));
    assert_eq!(bench.reader.request_fill(&mut bench.items, inode(4), one(inode(4))), Ok(()));
    assert_eq!(bench.run().len(), 4);
    assert_eq!(bench.reader.request_fill(&mut bench.items, inode(5), one(inode(5))), Ok(()));
    assert_eq!(bench.run().len(), 1);
    let counters = bench.reader.counters();
    assert_eq!((counters.fills, counters.joins, counters.refusals), (5, 1, 1));
}

#[test]
fn fill_from_cached_blocks_completes_immediately() {
    let mut bench = Bench::with(1, [inodes(1..1000, "x"), inodes([7, 3000], "new")]);
    let now = |bench: &mut Bench, ino| {
        bench.reader.request_fill_now(&mut bench.items, inode(ino), one(inode(ino)))
    };
    assert_eq!(now(&mut bench, 7), Ok(FillStatus::Pending), "a block must be read");
    assert_eq!(bench.run(), [ReaderEvent::Filled { range: one(inode(7)) }]);
    assert_eq!(text(bench.value(inode(7)).unwrap()).as_deref(), Some("new"));
    // The item is in the blocks that were read for its neighbour.
    let reads = bench.reader.counters().reads;
    assert_eq!(now(&mut bench, 8), Ok(FillStatus::Pending), "the older run must be read");
    assert_eq!(bench.run().len(), 1);
    assert!(bench.reader.counters().reads > reads);
    let reads = bench.reader.counters().reads;
    assert_eq!(now(&mut bench, 9), Ok(FillStatus::Filled));
    assert_eq!(text(bench.value(inode(9)).unwrap()).as_deref(), Some("x"));
    assert_eq!(bench.run(), [], "no event is pending");
    assert_eq!((bench.reader.counters().reads, bench.reader.counters().prompt), (reads, 1));
    assert_eq!(bench.items.usage().fills, 0);
    // A request joins a running fill.
    assert_eq!(bench.reader.request_fill(&mut bench.items, inode(10), one(inode(10))), Ok(()));
    assert_eq!(now(&mut bench, 10), Ok(FillStatus::Pending));
    assert_eq!(bench.run().len(), 1);
    // The item cache knows a newer root than the reader.
    bench.items.note_root(CommitNo(100));
    assert_eq!(now(&mut bench, 11), Err(Busy));
    assert_eq!(bench.run(), [ReaderEvent::RootWanted]);
}

#[test]
fn invalidated_keys_are_not_filled() {
    let mut bench = Bench::with(1, [inodes(1..100, "x")]);
    bench.want(inode(5)).unwrap();
    bench.step();
    let _ = bench.items.invalidate(&Range { first: inode(1), last: inode(10) }, 100);
    assert_eq!(bench.run(), [ReaderEvent::Filled { range: one(inode(5)) }]);
    assert!(bench.value(inode(5)).is_err());
    assert_eq!(bench.reader.counters().overtaken, 1);
    // The restarted fill is for this key alone.
    bench.want(inode(5)).unwrap();
    bench.step();
    let _ = bench.items.invalidate(&Range { first: inode(6), last: inode(10) }, 100);
    assert_eq!(bench.run(), [ReaderEvent::Filled { range: one(inode(5)) }]);
    assert!(bench.value(inode(5)).is_ok() && bench.value(inode(4)).is_err());
    bench.want(inode(50)).unwrap();
    assert_eq!(bench.run().len(), 1);
    assert!(bench.value(inode(51)).is_ok());
}

#[test]
fn io_errors_are_retried_up_to_the_limit() {
    let mut bench = Bench::with(1, [inodes(1..100, "x")]);
    bench.want(inode(5)).unwrap();
    for _ in 0..3 {
        bench.read_errors = 1;
        bench.step();
        bench.complete(0);
    }
    bench.read_errors = 0;
    assert_eq!(bench.run(), [ReaderEvent::Filled { range: one(inode(5)) }]);
    let mut bench = Bench::with(1, [inodes(1..100, "x")]);
    bench.want(inode(5)).unwrap();
    bench.reader.request_fill(&mut bench.items, inode(6), one(inode(6))).unwrap();
    bench.read_errors = 1;
    let [ReaderEvent::Failed { at, range, error: Error::Io { .. } }] = bench.run()[..] else {
        panic!("expected an I/O failure")
    };
    assert_eq!((at, range), (inode(5), Range { first: inode(5), last: inode(6) }));
    assert_eq!(bench.reader.counters().io_errors, 4);
    assert_eq!(bench.items.usage().fills, 0);
    bench.read_errors = 0;
    assert!(bench.lookup(inode(6)).is_some());
}

/// The first item block that a lookup of this key reads.
fn block_of(bench: &mut Bench, key: Key) -> BlockNo {
    bench.reader.request_fill(&mut bench.items, key, one(key)).unwrap();
    loop {
        bench.step();
        let BlockOp::Read(blkno, _) = bench.in_flight[0].op else {
            panic!("the reader must only read")
        };
        if header(&bench.fixture.rig.disk.read(blkno)).magic.get() == Magic::RunItems as u32 {
            break blkno;
        }
        bench.complete(0);
    }
}

#[test]
fn failure_under_confirmed_root_is_corruption() {
    let mut bench = Bench::with(1, [inodes(1..100, "x")]);
    let blkno = block_of(&mut bench, inode(5));
    bench.flip_bit(blkno);
    assert_eq!(bench.run(), [ReaderEvent::RootWanted]);
    // An unsolicited copy of the same root confirms nothing.
    bench.reader.set_root(&bench.root()).unwrap();
    assert_eq!(bench.run(), []);
    bench.reader.answer_root(&bench.root()).unwrap();
    let error = Error::Corrupt { blkno, what: Corruption::Checksum };
    let failed = ReaderEvent::Failed { at: inode(5), range: one(inode(5)), error };
    assert_eq!(bench.run(), [failed]);
    assert_eq!((bench.items.usage().fills, bench.reader.counters().failures), (0, 1));
    // A later fill requests the root again, and succeeds if the block has become readable.
    bench.want(inode(6)).unwrap();
    assert_eq!(bench.run(), [ReaderEvent::RootWanted]);
    bench.flip_bit(blkno);
    bench.reader.answer_root(&bench.root()).unwrap();
    assert_eq!(bench.run(), [ReaderEvent::Filled { range: one(inode(6)) }]);
    assert!(bench.value(inode(6)).unwrap().is_some());
}

#[test]
fn root_reply_does_not_confirm_later_failure() {
    let mut bench = Bench::with(1, [inodes(1..100, "x")]);
    let blkno = block_of(&mut bench, inode(5));
    bench.flip_bit(blkno);
    assert_eq!(bench.run(), [ReaderEvent::RootWanted]);
    bench.reader.request_fill(&mut bench.items, inode(6), one(inode(6))).unwrap();
    assert_eq!(bench.run(), [], "one root request at a time");
    bench.reader.answer_root(&bench.root()).unwrap();
    let events = bench.run();
    let [ReaderEvent::RootWanted, ReaderEvent::Failed { at, .. }] = events[..] else {
        panic!("expected a root request and one failure: {events:?}")
    };
    assert_eq!(at, inode(5));
    // A newer root restarts the job without waiting for the reply.
    bench.flip_bit(blkno);
    bench.record([inodes([6], "new")]);
    bench.reader.set_root(&bench.root()).unwrap();
    assert_eq!(bench.run(), [ReaderEvent::Filled { range: one(inode(6)) }]);
    assert_eq!(text(bench.value(inode(6)).unwrap()).as_deref(), Some("new"));
}

#[test]
fn a_root_older_than_the_newest_known_confirms_nothing() {
    let mut bench = Bench::with(1, [inodes(1..100, "x")]);
    let blkno = block_of(&mut bench, inode(5));
    bench.flip_bit(blkno);
    assert_eq!(bench.run(), [ReaderEvent::RootWanted]);
    let root = bench.root();
    let old = ManifestRoot { commit: CommitNo(root.commit.0 - 1), ..root };
    bench.reader.answer_root(&old).unwrap();
    assert_eq!(bench.run(), [ReaderEvent::RootWanted]);
    // An invalid root confirms nothing either.
    bench.reader.answer_root(&ManifestRoot { height: 99, ..root }).unwrap_err();
    assert_eq!(bench.run(), [ReaderEvent::RootWanted]);
    bench.reader.answer_root(&root).unwrap();
    assert_matches!(bench.run()[..], [ReaderEvent::Failed { .. }]);
}

#[test]
fn older_root_does_not_change_the_horizon() {
    let horizons = [Some(Mutant::OlderHorizonAdopted), None].map(|mutant| {
        activate(mutant);
        let mut bench = Bench::with(1, [inodes([1], "x")]);
        let old = bench.root();
        let new = ManifestRoot { commit: CommitNo(old.commit.0 + 1), horizon: Era(1), ..old };
        bench.reader.set_root(&new).unwrap();
        bench.reader.set_root(&old).unwrap();
        bench.reader.horizon()
    });
    assert_eq!(horizons, [Era(0), Era(1)]);
}

#[test]
fn parked_fill_ends_when_its_lock_is_released() {
    let mut bench = Bench::with(1, [inodes(1..100, "x")]);
    let blkno = block_of(&mut bench, inode(5));
    bench.flip_bit(blkno);
    assert_eq!(bench.run(), [ReaderEvent::RootWanted]);
    let _ = bench.items.invalidate(&one(inode(5)), 10);
    bench.flip_bit(blkno);
    bench.reader.answer_root(&bench.root()).unwrap();
    assert_eq!(bench.run(), [ReaderEvent::Filled { range: one(inode(5)) }]);
    assert!(bench.value(inode(5)).is_err());
}

#[test]
fn a_search_finds_the_first_item_and_fills_nothing() {
    let tombstones = inodes(1..300, "x").into_keys().map(|key| (key, None)).collect();
    let mut bench = Bench::with(1, [inodes(1..400, "x"), tombstones]);
    let range = Range { first: inode(2), last: inode(1000) };
    bench.reader.search(range).unwrap();
    assert_eq!(bench.reader.search(range), Err(Busy));
    assert_eq!(bench.run(), [ReaderEvent::Searched(Ok(Some(inode(300))))]);
    bench.reader.search(Range { first: inode(400), last: LAST }).unwrap();
    assert_eq!(bench.run(), [ReaderEvent::Searched(Ok(None))]);
    let mut bench = Bench::with(1, [inodes(1..400, "x")]);
    bench.read_errors = 1;
    bench.reader.search(range).unwrap();
    assert_matches!(bench.run()[..], [ReaderEvent::Searched(Err(Error::Io { .. }))]);
    bench.read_errors = 0;
    bench.reader.search(range).unwrap();
    assert_eq!(bench.run(), [ReaderEvent::Searched(Ok(Some(inode(2))))]);
}

#[test]
fn scan_result_is_kept_until_end_scan() {
    let tombstones = inodes(1..300, "x").into_keys().map(|key| (key, None)).collect();
    let mut bench = Bench::with(1, [inodes(1..400, "x"), tombstones]);
    let range = Range { first: inode(2), last: inode(1000) };
    let mut found = Vec::new();
    let mut from = range.first;
    loop {
        bench.reader.scan(Range { first: from, ..range }).unwrap();
        assert_eq!(bench.run(), [ReaderEvent::Scanned(Ok(()))]);
        assert_eq!(bench.reader.scan(range), Err(Busy));
        assert_eq!(bench.reader.search(range), Err(Busy));
        let shown = bench.reader.scanned().unwrap();
        found.extend(shown.keys().map(|key| -> Key { transmute!(*key) }));
        let last: Key = transmute!(*shown.last());
        assert!(from <= last && last <= range.last);
        bench.reader.end_scan();
        assert!(bench.reader.scanned().is_none());
        match last == range.last {
            true => break,
            false => from = successor(&last).unwrap(),
        }
    }
    assert_eq!(found, (300..400).map(inode).collect::<Vec<_>>());
    bench.read_errors = 1;
    bench.reader.scan(Range { first: inode(1), last: inode(1) }).unwrap();
    assert_matches!(bench.run()[..], [ReaderEvent::Scanned(_)]);
    bench.reader.end_scan();
    bench.reader.search(range).unwrap();
}

/// Runs that each hold part of a large directory, of an inode's xattrs, and of a range of inodes.
fn long_runs() -> Vec<Items> {
    let dir = Ino(50);
    let entry = |n: u64| Fields::readdir(dir, n);
    let attribute = |n: u64| Fields::xattr(dir, n.wrapping_mul(0x9e37_79b9_7f4a_7c15), n, 0);
    let keys = (0..6000).flat_map(|n| [entry(n), attribute(n), Fields::inode(Ino(100 + n))]);
    let mut runs = std::vec![Items::new(); 3];
    for (n, key) in keys.enumerate() {
        runs[n / 3 % 3].insert(key.into(), Some(std::vec![n as u8; 40]));
    }
    // This run has no item of the directory, as its filter shows.
    runs.push(inodes([1, 1 << 40], "far apart"));
    runs
}

#[test]
fn a_scan_takes_as_many_fills_as_blocks() {
    let mut bench = Bench::with(1, long_runs());
    let blocks = bench.run_blocks();
    let dir = Ino(50);
    for (first, last) in [
        (Fields::readdir(dir, 0), Fields::readdir(dir, u64::MAX)),
        (Fields::xattr(dir, 0, 0, 0), Fields::xattr(dir, u64::MAX, u64::MAX, u8::MAX)),
        (Fields::inode(Ino(100)), Fields::inode(Ino(6099))),
    ] {
        let before = bench.reader.counters();
        let keys = bench.scan(Range { first: bytes(first), last: bytes(last) });
        assert_eq!(keys.len(), 6000);
        let counters = bench.reader.counters();
        let (fills, reads) = (counters.fills - before.fills, counters.reads - before.reads);
        std::println!("{fills} fills, {reads} reads; {blocks} blocks");
        assert!(fills < blocks / 2, "{fills} fills");
        assert!(reads < blocks, "{reads} reads");
    }
}
