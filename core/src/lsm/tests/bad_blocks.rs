//! Tests of lookups and merges in runs with corrupt or unreadable blocks.

use super::{FILTER_KEY, Items, KIND, Model, VOLUME_BLOCKS, build_on, compare, fresh, std};
use crate::block::{Cache, Chaos, Limits, Pins, RequestId};
use crate::btree::Tree;
use crate::btree::rig::{Disk, VOLUME, carve};
use crate::error::{Corruption, Error, Stop, Wait};
use crate::format::bad_block::{BadBlock, Cause};
use crate::format::block::{Magic, Volume, header};
use crate::format::extent::Extent;
use crate::format::key::{Key, KeyBytes};
use crate::format::records::ManifestEntry;
use crate::format::run::SEGMENT_BLOCKS;
use crate::format::{Block, BlockNo, Ino, RunId, parity};
use crate::lsm::KeyRange;
use crate::lsm::build::run_blocks;
use crate::lsm::manifest::{Manifest, Run};
use crate::lsm::merge::{Merge, POOL_MIN, Progress};
use crate::lsm::picker::Pick;
use crate::lsm::read::{Fill, Reach, is_stale};
use crate::lsm::window::WindowLimits;
use crate::mutant::{Mutant, activate};
use crate::node::More;
use crate::rng::Rng;
use core::assert_matches;
use outrider_hal::{BlockOp, BlockRequest, Completion, IoError};
use std::collections::{BTreeMap, BTreeSet};
use std::vec::Vec;

const REDUNDANT: Volume = Volume { is_redundant: true, ..VOLUME };
const START: BlockNo = BlockNo(5000);
const RUN: RunId = RunId(7);
/// Number of items in each item block of these tests.
const PER_BLOCK: u64 = 7;
/// The fewest frames for a probe: a filter block, two index blocks and an item block.
const LIMITS: Limits =
    Limits { frames: 4, dirty: 0, pins: 4, creates: 0, requests: 3, fresh: 0, freed: 0 };

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Noise,
    Zeros,
    /// The block of an earlier run at the same address.
    Older,
    Unreadable,
}

const FAULTS: [Fault; 4] = [Fault::Noise, Fault::Zeros, Fault::Older, Fault::Unreadable];

/// Item n has the key of inode 2n + 2, so that there is a key on each side of each item.
fn key(ino: u64) -> KeyBytes {
    Key::inode(Ino(ino)).into()
}

/// The inode numbers of an item block's first and last item.
fn bounds(block: u64) -> [u64; 2] {
    [2 * PER_BLOCK * block + 2, 2 * PER_BLOCK * (block + 1)]
}

/// Writes a run with this many item blocks, whose values depend on its ID.
fn write_run(volume: &Volume, run: RunId, blocks: u64) -> (Disk, ManifestEntry, Model) {
    let mut rng = Rng::new(run.0);
    let value = |n| (key(2 * n + 2), std::vec![rng.number() as u8; 500 + rng.below(13) as usize]);
    let model: Model = (0..blocks * PER_BLOCK).map(value).collect();
    let items: Items = model.iter().map(|(key, value)| (*key, Some(value.clone()))).collect();
    let extent = Extent::new(START, run_blocks(blocks, 1, volume.is_redundant));
    let mut disk = Disk::default();
    let entry = build_on(volume, &items, run, extent, |blkno, block| {
        assert_eq!(blkno, START.plus(disk.0.len() as u64), "not in device order");
        disk.0.insert(blkno.0, block);
    });
    assert_eq!((entry.extent(), entry.check(VOLUME_BLOCKS)), (extent, Ok(())));
    assert_eq!(u64::from(entry.item_blocks.get()), blocks);
    (disk, entry, model)
}

/// One run on a device, and a reader with the smallest cache.
struct Bench {
    volume: Volume,
    entry: ManifestEntry,
    model: Model,
    intact: Disk,
    older: Disk,
    disk: Disk,
    unreadable: BTreeSet<BlockNo>,
    reads: u64,
    cache: Cache<'static>,
    pins: Vec<Pins<'static>>,
    fill: Fill<'static>,
}

impl Bench {
    fn new(volume: Volume, blocks: u64) -> Bench {
        let (disk, entry, model) = write_run(&volume, RUN, blocks);
        let window = WindowLimits { items: 16, bytes: 1 << 13 };
        let mut fill = carve(|arena| Fill::carve(arena, &window, &FILTER_KEY));
        fill.overlay(std::vec![entry].leak());
        let pins = (0..LIMITS.requests).map(|index| {
            let mut pins = carve(|arena| Pins::carve(arena, &LIMITS));
            pins.begin(RequestId { index, generation: 1 });
            pins
        });
        Bench {
            volume,
            entry,
            model,
            intact: disk.clone(),
            older: write_run(&volume, RunId(RUN.0 - 1), blocks).0,
            disk,
            unreadable: BTreeSet::new(),
            reads: 0,
            cache: carve(|arena| Cache::carve(arena, &LIMITS, volume)),
            pins: pins.collect(),
            fill,
        }
    }

    /// Restores the run, gives these of its blocks a fault, and starts with a new cache.
    fn spoil(&mut self, indexes: &[u64], fault: Fault) {
        (self.disk, self.unreadable, self.reads) = (self.intact.clone(), BTreeSet::new(), 0);
        self.cache = carve(|arena| Cache::carve(arena, &LIMITS, self.volume));
        self.cache.inject(Some(Chaos::new(indexes.iter().sum(), 5)));
        for blkno in indexes.iter().map(|index| START.plus(*index)) {
            let block = self.disk.0.get_mut(&blkno.0).unwrap();
            match fault {
                Fault::Noise => {
                    block.0[100..200].iter_mut().for_each(|byte| *byte ^= blkno.0 as u8);
                }
                Fault::Zeros => *block = Block::ZERO,
                Fault::Older => *block = self.older.read(blkno),
                Fault::Unreadable => drop(self.unreadable.insert(blkno)),
            }
        }
    }

    fn complete(&mut self, request: BlockRequest<'static>) {
        let BlockOp::Read(blkno, buffer) = request.op else { panic!("a reader wrote") };
        // The buffer of a failed read may hold anything, even a valid block.
        *buffer = self.disk.read(blkno);
        let result = if self.unreadable.contains(&blkno) { Err(IoError::Device) } else { Ok(()) };
        let op = BlockOp::Read(blkno, buffer);
        self.cache.handle_completion(Completion { tag: request.tag, op, result });
        self.cache.check();
        self.reads += 1;
    }

    fn serve(&mut self) {
        while let Some(request) = self.cache.poll_transfer() {
            self.complete(request);
        }
    }

    /// Runs a restartable function as request 0 until it ends.
    fn run<T>(&mut self, mut op: impl FnMut(&mut Bench) -> Result<T, Stop>) -> Result<T, Error> {
        for _ in 0..10_000 {
            let result = match op(self) {
                Ok(done) => Ok(done),
                Err(Stop::Fail(error)) => Err(error),
                Err(Stop::Wait(Wait::Again)) => continue,
                Err(Stop::Wait(_)) => {
                    self.serve();
                    assert!(self.cache.poll_wake().is_some(), "a wakeup was lost");
                    continue;
                }
            };
            self.cache.release(&mut self.pins[0]);
            return result;
        }
        panic!("a request is restarted endlessly");
    }

    /// Looks up an inode, and compares the window with the model unless the lookup fails.
    fn lookup(&mut self, ino: u64, reach: Reach) -> Result<(), Error> {
        let manifest = Manifest::new(Tree::empty(KIND), VOLUME_BLOCKS);
        self.fill.begin(&manifest, &key(ino), &KeyRange::all(), reach);
        self.run(|bench| {
            while bench.fill.step(4, &mut bench.cache, &mut bench.pins[0])? == More::Yes {}
            Ok(())
        })?;
        compare(&self.fill, &self.model, &key(ino), &KeyRange::all());
        Ok(())
    }

    /// Looks up the first and last key of an item block, and the absent keys beside them.
    fn read_block(&mut self, block: u64) -> Result<(), Error> {
        let [first, last] = bounds(block);
        self.lookup(first, Reach::Point)?;
        self.lookup(last, Reach::Point)?;
        self.lookup(first - 1, Reach::Wide)?;
        self.lookup(last + 1, Reach::Wide)
    }

    /// Rewrites the run with a merge, and returns the blocks written.
    fn merge(&mut self) -> Result<BTreeMap<u64, [u8; 4096]>, Error> {
        let mut merge = carve(|arena| Merge::carve(arena, &self.volume, &FILTER_KEY));
        (0..POOL_MIN).for_each(|_| merge.give_block(fresh()));
        merge.begin(&Pick {
            uppers: [Run::new(0, 1, self.entry)].into_iter().collect(),
            lowers: heapless::Vec::new(),
            target: 1,
            tail_after: None,
            drop_tombstones: false,
        });
        merge.give_space(RunId(9), Extent::new(BlockNo(9000), SEGMENT_BLOCKS)).unwrap();
        let mut written = BTreeMap::new();
        self.run(|bench| {
            loop {
                match merge.step(20, &mut bench.cache, &mut bench.pins[0])? {
                    Progress::Step => {}
                    Progress::Write => {
                        let sealed = merge.poll_write().unwrap();
                        written.insert(sealed.blkno.0, sealed.block.0);
                        merge.give_block(sealed.block);
                    }
                    Progress::Block | Progress::Space => panic!("the merge has all it needs"),
                    Progress::Change => return Ok(()),
                }
            }
        })?;
        Ok(written)
    }

    fn bad_blocks(&mut self) -> Vec<BadBlock> {
        core::iter::from_fn(|| self.cache.poll_bad_block()).collect()
    }

    /// Asks for an item block as this request, and returns whether it has the right contents.
    fn get(&mut self, request: usize, nth: u16) -> Result<bool, Stop> {
        let stripe = self.entry.stripe().unwrap();
        let at = stripe.items(nth);
        let frame = self.cache.get_items(&at, Some(stripe), &mut self.pins[request])?;
        Ok(self.cache.block(frame).0 == self.intact.read(at.blkno).0)
    }
}

fn cause(fault: Fault) -> Cause {
    match fault {
        Fault::Noise | Fault::Zeros => Cause::Corrupt(Corruption::Checksum),
        Fault::Older => Cause::Corrupt(Corruption::Stale),
        Fault::Unreadable => Cause::Unreadable,
    }
}

fn read_with_each_block_bad(blocks: u64) {
    let mut bench = Bench::new(REDUNDANT, blocks);
    let kinds = [Magic::RunItems, Magic::RunIndex, Magic::RunFilter];
    for index in 0..bench.entry.blocks() {
        let blkno = START.plus(index);
        let magic = header(&bench.intact.read(blkno)).magic.get();
        let kind = kinds.into_iter().find(|kind| *kind as u32 == magic);
        for fault in FAULTS {
            bench.spoil(&[index], fault);
            for block in 0..blocks {
                assert_eq!(bench.read_block(block), Ok(()), "bad block {index}, {fault:?}");
            }
            // Nothing reads the parity block of an intact run.
            let (seq, cause) = (RUN.0, cause(fault));
            let bad = kind.map(|kind| BadBlock { blkno, kind, seq, cause, is_recovered: true });
            assert_eq!(bench.bad_blocks(), bad.as_slice());
        }
    }
}

#[test]
fn one_bad_block_of_a_run_with_parity_loses_nothing() {
    [1, 2, 8, 9].into_iter().for_each(read_with_each_block_bad);
}

#[test]
fn parity_adds_at_most_a_tenth_and_nothing_to_a_small_run() {
    for blocks in 1..SEGMENT_BLOCKS {
        let (with, without) = (run_blocks(blocks, 1, true), run_blocks(blocks, 1, false));
        assert!(with * 10 <= without * 11 && (blocks > 8 || with == without), "{blocks}");
    }
}

#[test]
fn parity_block_is_the_xor_of_the_item_blocks() {
    let (disk, entry, _) = write_run(&REDUNDANT, RUN, 11);
    let stripe = entry.stripe().unwrap();
    let mut sum = disk.read(stripe.parity().blkno);
    assert_eq!(parity::open(&sum, &REDUNDANT, &stripe.parity()), Ok(stripe));
    let other = parity::Stripe { item_blocks: 10, ..stripe };
    assert_eq!(parity::verify(&sum, &REDUNDANT, &other), Err(Corruption::Mismatch));
    for nth in 0..11 {
        assert!(!parity::is_zero(&sum));
        parity::accumulate(&mut sum, &disk.read(stripe.items(nth).blkno));
    }
    assert!(parity::is_zero(&sum));
    assert_eq!(write_run(&VOLUME, RUN, 11).1.stripe(), None);
}

#[test]
fn merge_of_a_run_with_a_bad_block_writes_the_same_blocks() {
    let mut bench = Bench::new(REDUNDANT, 9);
    let expected = bench.merge().unwrap();
    assert_eq!(expected.len() as u64, bench.entry.blocks());
    for (index, fault) in (0..bench.entry.blocks()).zip(FAULTS.into_iter().cycle()) {
        bench.spoil(&[index], fault);
        assert!(bench.merge().unwrap() == expected, "bad block {index}");
    }
}

#[test]
fn largest_run_is_read_without_either_index_block() {
    let mut bench = Bench::new(VOLUME, 253);
    for (bad, fault) in [&[253][..], &[254], &[253, 254, 255]].into_iter().zip(FAULTS) {
        bench.spoil(bad, fault);
        for block in [0, 1, 77, 148, 149, 150, 151, 251, 252] {
            assert_eq!(bench.read_block(block), Ok(()));
        }
        assert_eq!(bench.bad_blocks().len(), bad.len());
        // A bad block is not read again, and the search is logarithmic.
        bench.reads = 0;
        bench.lookup(bounds(if bad == [254] { 200 } else { 40 })[0], Reach::Point).unwrap();
        assert!(bench.reads <= 10 && bench.bad_blocks().is_empty(), "{} reads", bench.reads);
    }
}

#[test]
fn search_without_index_loses_only_the_keys_of_a_bad_item_block() {
    for blocks in [1, 2, 3, 6, 11] {
        let mut bench = Bench::new(VOLUME, blocks);
        for (bad, fault) in (0..blocks).zip(FAULTS.into_iter().cycle()) {
            bench.spoil(&[bad, blocks, blocks + 1], fault);
            for block in 0..blocks {
                for ino in bounds(block) {
                    let error = bench.lookup(ino, Reach::Point).err();
                    let expected = (block == bad).then_some((START.plus(bad), cause(fault)));
                    assert_eq!(error.and_then(|error| Cause::of(&error)), expected);
                }
            }
            let lost = bench.bad_blocks().into_iter().filter(|block| !block.is_recovered);
            assert_eq!(lost.map(|block| block.blkno).collect::<Vec<_>>(), [START.plus(bad)]);
        }
    }
}

#[test]
fn two_bad_blocks_of_a_stripe_give_the_first_error() {
    let mut bench = Bench::new(REDUNDANT, 9);
    for other in [0, 3, 5, 8, 11] {
        for fault in FAULTS {
            bench.spoil(&[4, other], fault);
            let error = bench.lookup(bounds(4)[0], Reach::Point).unwrap_err();
            assert_eq!(Cause::of(&error), Some((START.plus(4), cause(fault))));
            assert_matches!(bench.bad_blocks()[..], [BadBlock { is_recovered: false, .. }]);
            assert_eq!(bench.read_block(7), Ok(()));
        }
    }
}

#[test]
fn reused_run_is_detected_with_few_reads() {
    let mut bench = Bench::new(REDUNDANT, 100);
    // All of the run was reused, or only its item blocks.
    for reused in [bench.entry.blocks(), 100] {
        bench.spoil(&(0..reused).collect::<Vec<_>>(), Fault::Older);
        assert!(is_stale(&bench.lookup(bounds(30)[0], Reach::Point).unwrap_err()));
        assert!(bench.reads <= 6, "{} reads", bench.reads);
    }
}

/// A bench on which three requests each wait for a recovery, after one transient read error each.
fn three_recoveries() -> Bench {
    let mut bench = Bench::new(REDUNDANT, 5);
    bench.unreadable.extend((0..3).map(|index| START.plus(index)));
    for request in 0..3 {
        assert_matches!(bench.get(request, request as u16), Err(Stop::Wait(Wait::Block(_))));
    }
    let reads: Vec<_> = core::iter::from_fn(|| bench.cache.poll_transfer()).collect();
    reads.into_iter().for_each(|read| bench.complete(read));
    bench.unreadable.clear();
    bench
}

#[test]
fn concurrent_recoveries_take_turns_and_evict_nothing() {
    let mut bench = three_recoveries();
    bench.serve();
    assert_eq!(core::iter::from_fn(|| bench.cache.poll_wake()).count(), 3);
    for request in 0..3 {
        assert_eq!(bench.get(request, request as u16), Ok(true));
    }
    assert_eq!((bench.reads, bench.bad_blocks().len()), (3 + 3 * 5, 3));
}

#[test]
fn reset_during_a_recovery_does_not_block_later_ones() {
    let mut bench = three_recoveries();
    let late = bench.cache.poll_transfer().unwrap();
    bench.pins.iter_mut().for_each(|pins| bench.cache.release(pins));
    bench.cache.reset(REDUNDANT);
    bench.unreadable.insert(START.plus(4));
    assert!(bench.get(0, 4).is_err());
    for _ in 0..3 {
        let read = bench.cache.poll_transfer().unwrap();
        bench.complete(read);
    }
    bench.complete(late);
    bench.serve();
    assert_eq!(bench.get(0, 4), Ok(true));
}

#[test]
fn queue_of_bad_blocks_is_bounded_and_has_no_duplicates() {
    let mut bench = Bench::new(VOLUME, 20);
    bench.spoil(&(0..20).collect::<Vec<_>>(), Fault::Zeros);
    let fail = |bench: &mut Bench, blocks: &[u64]| {
        blocks.iter().for_each(|block| assert!(bench.read_block(*block).is_err()));
        bench.bad_blocks().iter().map(|bad| bad.blkno.0 - START.0).collect::<Vec<_>>()
    };
    assert_eq!(fail(&mut bench, &[3, 3, 3]), [3]);
    let all: Vec<_> = (0..20).collect();
    assert_eq!(fail(&mut bench, &all), all[..16]);
    assert_eq!(fail(&mut bench, &[19, 3]), [19, 3]);
}

fn is_caught(mutant: Mutant, test: fn()) -> bool {
    activate(Some(mutant));
    let result = std::panic::catch_unwind(test);
    activate(None);
    result.is_err()
}

#[test]
fn bad_filter_excluding_keys_caught() {
    assert!(is_caught(Mutant::BadFilterExcludes, || read_with_each_block_bad(2)));
}

#[test]
fn parity_omitting_a_block_caught() {
    assert!(is_caught(Mutant::ParityOmitsBlock, || read_with_each_block_bad(2)));
}

#[test]
fn unverified_input_caught() {
    let test = two_bad_blocks_of_a_stripe_give_the_first_error;
    assert!(is_caught(Mutant::RecoveryInputUnverified, test));
}

#[test]
fn search_skipping_a_block_caught() {
    let test = search_without_index_loses_only_the_keys_of_a_bad_item_block;
    assert!(is_caught(Mutant::SearchSkipsBadBlock, test));
}

#[test]
fn retry_of_search_reads_again() {
    for blocks in 1..=4 {
        let mut bench = Bench::new(REDUNDANT, blocks);
        let all: Vec<u64> = (0..bench.entry.blocks()).collect();
        bench.spoil(&all, Fault::Unreadable);
        assert_matches!(bench.lookup(2, Reach::Point), Err(Error::Io { .. }));
        bench.unreadable.clear();
        let retried = bench.run(|bench| {
            while bench.fill.step(4, &mut bench.cache, &mut bench.pins[0])? == More::Yes {}
            Ok(())
        });
        assert_eq!(retried, Ok(()), "{blocks} blocks");
        compare(&bench.fill, &bench.model, &key(2), &KeyRange::all());
    }
}
