//! Model test of the item cache. The model has a map of the live items, a map for each root, and
//! sets of dirty keys. Every lookup must match the model or miss.

extern crate std;

use super::Region;
use super::audit;
use crate::arena::Arena;
use crate::client::items::key::{FIRST, Key};
use crate::client::items::{
    BatchRefused, Counters, Edit, FillEnd, FillId, FillRefused, Generation, ItemCache, Limits,
    Needs, Range, Stop, VALUE_BYTES_MAX, Wait,
};
use crate::error::Error;
use crate::format::CommitNo;
use crate::mutant::{Mutant, activate, is_active};
use crate::node::More;
use crate::rng::Rng;
use proptest::prelude::*;
use proptest::test_runner::{TestCaseError, TestRunner};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::vec;
use std::vec::Vec;

/// Keys per readable lock, and the number of such locks.
const KEYS: u8 = 24;
const LOCKS: u8 = 4;
/// Keys under the write-only lock.
const BLIND_KEYS: u8 = 8;

type Items = BTreeMap<Key, Vec<u8>>;

/// Under odd locks the keys are directory entries, with two names per hash.
fn key(lock: u8, number: u8) -> Key {
    let (mut key, number) = (FIRST, number % KEYS);
    (key[0], key[3]) = (3, lock % LOCKS);
    if lock.is_multiple_of(2) {
        key[20] = number;
    } else {
        (key[9], key[17], key[20]) = (3, number / 2, number % 2);
    }
    key
}

fn blind_key(number: u8) -> Key {
    let mut key = FIRST;
    (key[0], key[26]) = (1, number % BLIND_KEYS);
    key
}

fn lock_range(lock: u8) -> Range {
    let (first, mut last) = (key(lock, 0), [0xff; 27]);
    last[..4].copy_from_slice(&first[..4]);
    Range { first, last }
}

fn is_blind(key: &Key) -> bool {
    key[0] == 1
}

#[derive(Debug, Clone)]
enum Op {
    Lookup(u8, u8),
    Next(u8, u8, u8),
    /// Edits of these keys; the bool says whether to delete what exists.
    Change(Vec<(u8, u8, bool)>, u16),
    /// Edits that must fail if their precondition is false.
    Assume(u8, u8, u8),
    Blind(u8, bool, u16),
    /// Lock, key, age of the root, and whether to fill only that key.
    FillBegin(u8, u8, u8, bool),
    FillItems(u8, u8),
    FillRest(u8),
    FillAbort(u8),
    BatchBegin,
    Copy(u8),
    BatchDone,
    BatchFailed,
    Step(u8),
    Revoke(u8, u8),
    OtherRoot(bool),
}

fn op() -> impl Strategy<Value = Op> {
    let lock = 0..LOCKS;
    let number = 0..KEYS;
    let one = (lock.clone(), number.clone());
    let edits = prop::collection::vec((lock.clone(), number.clone(), any::<bool>()), 1..=4);
    let bytes = 0..=VALUE_BYTES_MAX as u16;
    prop_oneof![
        12 => one.clone().prop_map(|(l, n)| Op::Lookup(l, n)),
        6 => (lock.clone(), number.clone(), number.clone()).prop_map(|(l, n, e)| Op::Next(l, n, e)),
        16 => (edits, bytes.clone()).prop_map(|(edits, bytes)| Op::Change(edits, bytes)),
        4 => (lock.clone(), number.clone(), 0..3u8).prop_map(|(l, n, k)| Op::Assume(l, n, k)),
        4 => (0..BLIND_KEYS, any::<bool>(), bytes).prop_map(|(n, d, b)| Op::Blind(n, d, b)),
        14 => (lock.clone(), number, 0..3u8, prop::bool::weighted(0.2))
            .prop_map(|(l, n, age, alone)| Op::FillBegin(l, n, age, alone)),
        10 => (any::<u8>(), 1..12u8).prop_map(|(fill, n)| Op::FillItems(fill, n)),
        10 => any::<u8>().prop_map(Op::FillRest),
        1 => any::<u8>().prop_map(Op::FillAbort),
        4 => Just(Op::BatchBegin),
        6 => (1..30u8).prop_map(Op::Copy),
        4 => Just(Op::BatchDone),
        1 => Just(Op::BatchFailed),
        6 => (1..30u8).prop_map(Op::Step),
        2 => (lock, any::<u8>()).prop_map(|(l, seed)| Op::Revoke(l, seed)),
        1 => any::<bool>().prop_map(Op::OtherRoot),
    ]
}

/// Limits from the smallest valid ones to a few times those.
fn limits() -> impl Strategy<Value = Limits> {
    let extra = || prop_oneof![Just(0u32), 0..40u32];
    ([extra(), extra(), extra(), extra(), extra()], 0..3u32).prop_map(|(extra, fills)| {
        let change = Needs { items: 4, value_bytes: 4 * VALUE_BYTES_MAX as u32 };
        let least = Limits::least(change);
        Limits {
            items: least.items + extra[0] + extra[1],
            chunks: least.chunks + extra[2] + 9 * extra[1],
            dirty_items: least.dirty_items + extra[1],
            dirty_chunks: least.dirty_chunks + 9 * extra[1],
            ranges: least.ranges + extra[4],
            evicted_names: 3 * extra[0],
            fills: least.fills + fills,
            change,
        }
    })
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Idle,
    Copying(Generation),
    InFlight(Generation),
    Durable,
    Failed,
}

struct Reading {
    id: FillId,
    root: usize,
    next: Key,
    last: Key,
}

/// The expected state.
struct Model {
    /// Every root's items.
    roots: Vec<Items>,
    root_min: usize,
    /// The items that this client sees under its locks, and those it has written blindly.
    live: Items,
    /// Dirty in the open generation.
    open: BTreeSet<Key>,
    /// In the batch, and not yet processed by `step`.
    batch: BTreeSet<Key>,
    /// The batch's copies.
    copies: BTreeMap<Key, Option<Vec<u8>>>,
    phase: Phase,
    /// Created here, and never copied.
    fresh: BTreeSet<Key>,
    reading: Vec<Reading>,
    random: Rng,
}

type Outcome = Result<(), TestCaseError>;

impl Model {
    fn new() -> Model {
        let mut random = Rng::new(5);
        let mut items = Items::new();
        for lock in 0..LOCKS {
            for number in (0..KEYS).filter(|number| number % 3 != 0) {
                let bytes = random.below(VALUE_BYTES_MAX as u64 + 1) as usize;
                items.insert(key(lock, number), std::vec![number; bytes]);
            }
        }
        Model {
            roots: std::vec![items.clone()],
            root_min: 0,
            live: items,
            open: BTreeSet::new(),
            batch: BTreeSet::new(),
            copies: BTreeMap::new(),
            phase: Phase::Idle,
            fresh: BTreeSet::new(),
            reading: Vec::new(),
            random,
        }
    }

    fn newest(&self) -> usize {
        self.roots.len() - 1
    }

    fn value(&mut self, bytes: u16) -> Vec<u8> {
        let bytes = self.random.below(u64::from(bytes) + 1) as usize;
        let byte = self.random.number() as u8;
        std::vec![byte; bytes]
    }

    fn run(&mut self, cache: &mut ItemCache<'_>, op: &Op) -> Outcome {
        match op {
            Op::Lookup(lock, number) => self.lookup(cache, &key(*lock, *number)),
            Op::Next(lock, number, end) => self.next(cache, key(*lock, *number), key(*lock, *end)),
            Op::Change(edits, bytes) => self.change(cache, edits, *bytes),
            Op::Assume(lock, number, kind) => self.assume(cache, key(*lock, *number), *kind),
            Op::Blind(number, delete, bytes) => self.blind(cache, *number, *delete, *bytes),
            Op::FillBegin(lock, number, age, alone) => {
                self.fill_begin(cache, *lock, *number, *age, *alone)
            }
            Op::FillItems(fill, items) => self.fill_items(cache, *fill, *items, false),
            Op::FillRest(fill) => self.fill_items(cache, *fill, u8::MAX, true),
            Op::FillAbort(fill) => {
                if !self.reading.is_empty() {
                    let at = usize::from(*fill) % self.reading.len();
                    cache.fill_abort(self.reading.swap_remove(at).id);
                }
                Ok(())
            }
            Op::BatchBegin => self.begin_batch(cache),
            Op::Copy(items) => self.copy(cache, *items),
            Op::BatchDone => self.batch_done(cache),
            Op::BatchFailed => self.batch_failed(cache),
            Op::Step(work) => self.step(cache, *work),
            Op::Revoke(lock, seed) => self.revoke(cache, *lock, *seed),
            Op::OtherRoot(noted) => {
                self.roots.push(self.roots[self.newest()].clone());
                if *noted {
                    self.root_min = self.newest();
                    cache.note_root(CommitNo(self.root_min as u64));
                }
                Ok(())
            }
        }
    }

    fn lookup(&mut self, cache: &mut ItemCache<'_>, key: &Key) -> Outcome {
        let mut buffer = [0; VALUE_BYTES_MAX];
        match cache.lookup(key) {
            Ok(found) => {
                let found = found.map(|value| value.copy_to(&mut buffer).to_vec());
                prop_assert_eq!(found.as_ref(), self.live.get(key));
            }
            Err(miss) => {
                prop_assert_eq!(miss.at, *key);
                prop_assert!(miss.gap.contains(key));
            }
        }
        Ok(())
    }

    fn next(&mut self, cache: &mut ItemCache<'_>, from: Key, last: Key) -> Outcome {
        let mut buffer = [0; VALUE_BYTES_MAX];
        let there = (from <= last).then(|| self.live.range(from..=last).next()).flatten();
        match cache.next(&from, &last) {
            Ok(found) => {
                let found = found.map(|i| (i.key, i.value.copy_to(&mut buffer).to_vec()));
                prop_assert_eq!(found, there.map(|(key, value)| (*key, value.clone())));
            }
            Err(miss) => {
                prop_assert!(from <= miss.at && miss.at <= last);
                prop_assert!(there.is_none_or(|(key, _)| miss.at <= *key));
            }
        }
        Ok(())
    }

    fn is_dirty(&self, key: &Key) -> bool {
        self.open.contains(key) || self.batch.contains(key)
    }

    fn change(
        &mut self,
        cache: &mut ItemCache<'_>,
        wanted: &[(u8, u8, bool)],
        bytes: u16,
    ) -> Outcome {
        let wanted: BTreeMap<Key, bool> =
            wanted.iter().map(|(lock, number, delete)| (key(*lock, *number), *delete)).collect();
        let values: Vec<Vec<u8>> = wanted.iter().map(|_| self.value(bytes)).collect();
        let edits: Vec<Edit<'_>> = (wanted.iter().zip(&values))
            .map(|((key, delete), value)| match (self.live.contains_key(key), delete) {
                (false, _) => Edit::Create { key: *key, value },
                (true, false) => Edit::Replace { key: *key, value },
                (true, true) => Edit::Delete { key: *key },
            })
            .collect();
        match cache.plan(&edits) {
            Ok(plan) => cache.apply(plan, &edits),
            Err(Stop::Wait(wait)) => return self.may_wait(cache, wait),
            Err(Stop::Fail(error)) => prop_assert!(false, "{:?}", error),
        }
        for edit in edits {
            match edit {
                Edit::Create { key, value } => {
                    if !self.is_dirty(&key) {
                        self.fresh.insert(key);
                    }
                    self.live.insert(key, value.to_vec());
                    self.open.insert(key);
                }
                Edit::Replace { key, value } => {
                    self.live.insert(key, value.to_vec());
                    self.open.insert(key);
                }
                Edit::Delete { key } => {
                    self.live.remove(&key);
                    if self.fresh.remove(&key) {
                        self.open.remove(&key);
                        self.batch.remove(&key);
                    } else {
                        self.open.insert(key);
                    }
                }
                Edit::Put { .. } | Edit::CreateBlind { .. } | Edit::DeleteBlind { .. } => {
                    unreachable!()
                }
            }
        }
        Ok(())
    }

    fn may_wait(&self, cache: &ItemCache<'_>, wait: Wait) -> Outcome {
        match wait {
            Wait::Batch => prop_assert!(matches!(self.phase, Phase::Copying(_))),
            Wait::Durable => {
                let usage = cache.usage();
                let limits = &cache.limits;
                prop_assert!(
                    usage.dirty_items + limits.change.items > limits.dirty_items
                        || usage.dirty_chunks + limits.change.chunks() > limits.dirty_chunks
                );
            }
            Wait::Fill(miss) => prop_assert!(miss.gap.contains(&miss.at)),
        }
        Ok(())
    }

    /// Plans an edit whose precondition may be false.
    fn assume(&mut self, cache: &mut ItemCache<'_>, key: Key, kind: u8) -> Outcome {
        let exists = self.live.contains_key(&key);
        let (edit, wrong) = match kind {
            0 => (Edit::Create { key, value: &[] }, exists.then_some(Error::Exists)),
            1 => (Edit::Replace { key, value: &[] }, (!exists).then_some(Error::NotFound)),
            _ => (Edit::Delete { key }, (!exists).then_some(Error::NotFound)),
        };
        match cache.plan(&[edit]) {
            Ok(_) => prop_assert_eq!(wrong, None),
            Err(Stop::Fail(error)) => prop_assert_eq!(wrong, Some(error)),
            Err(Stop::Wait(_)) => {}
        }
        Ok(())
    }

    fn blind(&mut self, cache: &mut ItemCache<'_>, number: u8, del: bool, bytes: u16) -> Outcome {
        let (key, value) = (blind_key(number), self.value(bytes));
        let edits = match del {
            true => [Edit::DeleteBlind { key }],
            false => [Edit::CreateBlind { key, value: &value }],
        };
        match cache.plan(&edits) {
            Ok(plan) => cache.apply(plan, &edits),
            Err(Stop::Wait(wait)) => return self.may_wait(cache, wait),
            Err(Stop::Fail(error)) => prop_assert!(false, "{:?}", error),
        }
        match del {
            true => self.live.remove(&key),
            false => self.live.insert(key, value),
        };
        self.open.insert(key);
        // A blind item is never visible to lookups.
        prop_assert!(cache.lookup(&key).is_err());
        Ok(())
    }

    fn fill_begin(
        &mut self,
        cache: &mut ItemCache<'_>,
        lock: u8,
        number: u8,
        age: u8,
        alone: bool,
    ) -> Outcome {
        let at = key(lock, number);
        let Err(miss) = cache.lookup(&at) else {
            return Ok(());
        };
        let lock = lock_range(lock);
        let mut range =
            Range { first: miss.gap.first.max(lock.first), last: miss.gap.last.min(lock.last) };
        if alone {
            range = Range { first: at, last: at };
        }
        let root = self.newest().saturating_sub(usize::from(age));
        match cache.fill_begin(&range, &at, CommitNo(root as u64)) {
            Ok(id) => {
                prop_assert!(root >= self.root_min || is_active(Mutant::FillUnderOldRoot));
                self.reading.push(Reading { id, root, next: range.first, last: range.last });
            }
            Err(FillRefused::OldRoot(min)) => {
                prop_assert_eq!(min.0, self.root_min as u64);
                prop_assert!(root < self.root_min);
            }
            Err(FillRefused::Running(id)) => {
                let running = self.reading.iter().find(|reading| reading.id == id).unwrap();
                prop_assert!(running.next <= at && at <= running.last);
            }
            Err(FillRefused::Busy) => {
                prop_assert_eq!(self.reading.len(), cache.limits.fills as usize);
            }
        }
        Ok(())
    }

    fn fill_items(&mut self, cache: &mut ItemCache<'_>, fill: u8, items: u8, end: bool) -> Outcome {
        if self.reading.is_empty() {
            return Ok(());
        }
        let at = usize::from(fill) % self.reading.len();
        let Reading { id, root, next, last } = self.reading[at];
        let mut result = Ok(());
        if next <= last {
            for (key, value) in self.roots[root].range(next..=last).take(items.into()) {
                result = cache.fill_item(id, key, value);
                if result.is_err() {
                    break;
                }
                self.reading[at].next = crate::client::items::key::successor(key).unwrap();
            }
        }
        if result.is_ok() && end {
            result = cache.fill_end(id, &last);
            self.reading.swap_remove(at);
            prop_assert!(matches!(result, Ok(()) | Err(FillEnd::Stale)));
        } else if let Err(ended) = result {
            prop_assert_eq!(ended, FillEnd::Stale);
            self.reading.swap_remove(at);
        }
        Ok(())
    }

    fn begin_batch(&mut self, cache: &mut ItemCache<'_>) -> Outcome {
        match cache.begin_batch() {
            Ok(batch) => {
                prop_assert_eq!(self.phase, Phase::Idle);
                prop_assert!(!self.open.is_empty());
                self.batch = core::mem::take(&mut self.open);
                self.phase = Phase::Copying(batch);
                self.copies.clear();
            }
            Err(BatchRefused::Clean) => {
                prop_assert_eq!(self.phase, Phase::Idle);
                prop_assert!(self.open.is_empty());
            }
            Err(BatchRefused::Busy) => prop_assert_ne!(self.phase, Phase::Idle),
        }
        Ok(())
    }

    fn copy(&mut self, cache: &mut ItemCache<'_>, items: u8) -> Outcome {
        let mut buffer = [0; VALUE_BYTES_MAX];
        for _ in 0..items {
            let Phase::Copying(batch) = self.phase else {
                prop_assert!(cache.peek_batch().is_none());
                return Ok(());
            };
            let copied = cache.peek_batch().unwrap();
            let value = copied.value.map(|value| value.copy_to(&mut buffer).to_vec());
            let expected = self.batch.iter().find(|key| !self.copies.contains_key(*key));
            prop_assert_eq!(Some(&copied.key), expected);
            prop_assert_eq!(value.as_ref(), self.live.get(&copied.key));
            self.fresh.remove(&copied.key);
            self.copies.insert(copied.key, value);
            cache.advance_batch();
            if self.copies.len() == self.batch.len() {
                self.phase = Phase::InFlight(batch);
            }
        }
        Ok(())
    }

    fn batch_done(&mut self, cache: &mut ItemCache<'_>) -> Outcome {
        let Phase::InFlight(batch) = self.phase else {
            // No batch is in flight, so the reply must be ignored.
            let root = CommitNo(self.root_min as u64);
            prop_assert!(!cache.batch_done(Generation(0), root));
            return Ok(());
        };
        let mut items = self.roots[self.newest()].clone();
        for (key, value) in core::mem::take(&mut self.copies) {
            match value {
                Some(value) => items.insert(key, value),
                None => items.remove(&key),
            };
        }
        self.roots.push(items);
        self.root_min = self.newest();
        prop_assert!(cache.batch_done(batch, CommitNo(self.root_min as u64)));
        prop_assert!(!cache.batch_done(batch, CommitNo(self.root_min as u64)));
        self.phase = Phase::Durable;
        Ok(())
    }

    fn batch_failed(&mut self, cache: &mut ItemCache<'_>) -> Outcome {
        let (Phase::Copying(batch) | Phase::InFlight(batch)) = self.phase else {
            prop_assert!(!cache.batch_failed(cache.open));
            return Ok(());
        };
        prop_assert!(cache.batch_failed(batch));
        self.phase = Phase::Failed;
        Ok(())
    }

    fn step(&mut self, cache: &mut ItemCache<'_>, work: u8) -> Outcome {
        let more = cache.step(u32::from(work));
        if let Phase::Durable | Phase::Failed = self.phase {
            for _ in 0..work {
                let Some(key) = self.batch.pop_first() else {
                    self.phase = Phase::Idle;
                    break;
                };
                if self.phase == Phase::Failed {
                    self.open.insert(key);
                }
            }
        }
        let ending = matches!(self.phase, Phase::Durable | Phase::Failed);
        prop_assert_eq!(more == More::Yes, ending);
        Ok(())
    }

    /// Releases a lock if nothing under it is dirty, lets another client change some of its items,
    /// and acquires it again.
    fn revoke(&mut self, cache: &mut ItemCache<'_>, lock: u8, seed: u8) -> Outcome {
        let range = lock_range(lock);
        let has = |keys: &BTreeSet<Key>| keys.range(range.first..=range.last).next().is_some();
        let (open, batch) = (has(&self.open), has(&self.batch));
        let dirty = cache.dirty_in(&range);
        let running = matches!(self.phase, Phase::Copying(_) | Phase::InFlight(_));
        let failed = self.phase == Phase::Failed;
        prop_assert_eq!(dirty.open.is_some(), open || failed && batch);
        prop_assert_eq!(dirty.in_flight.is_some(), running && batch);
        if dirty.open.is_some() || dirty.in_flight.is_some() {
            return Ok(());
        }
        while cache.invalidate(&range, 5) == More::Yes {}
        prop_assert!(cache.index.ceil(&range.first, !0).is_none_or(|e| e.key > range.last));
        self.batch.retain(|key| !range.contains(key));
        let mut items = self.roots[self.newest()].clone();
        let mut random = Rng::new(seed.into());
        for _ in 0..6 {
            let key = key(lock, random.number() as u8);
            match random.below(2) {
                0 => items.remove(&key),
                _ => items.insert(key, std::vec![seed; random.below(100) as usize]),
            };
        }
        self.live.retain(|key, _| !range.contains(key));
        self.live.extend(items.range(range.first..=range.last).map(|(k, v)| (*k, v.clone())));
        self.roots.push(items);
        self.root_min = self.newest();
        cache.note_root(CommitNo(self.root_min as u64));
        Ok(())
    }

    /// Checks the invariants that hold between operations.
    fn check(&self, cache: &mut ItemCache<'_>) -> Outcome {
        audit(cache);
        let dirty: BTreeSet<&Key> = self.open.union(&self.batch).collect();
        prop_assert_eq!(cache.usage().dirty_items as usize, dirty.len());
        prop_assert_eq!(cache.usage().fills as usize, self.reading.len());
        // The blind key range holds only dirty items.
        let blind = dirty.iter().filter(|key| is_blind(key)).count();
        let mut cached = 0;
        let mut at = FIRST;
        while let Some(entry) = cache.index.ceil(&at, !0).filter(|entry| is_blind(&entry.key)) {
            cached += 1;
            at = crate::client::items::key::successor(&entry.key).unwrap();
        }
        prop_assert_eq!(cached, blind);
        // Self-check of the model: clean items match the newest root.
        let clean = |(key, _): &(&Key, &Vec<u8>)| !dirty.contains(key) && !is_blind(key);
        let in_tree = self.roots[self.newest()].iter().filter(clean);
        if self.phase == Phase::Idle {
            prop_assert!(self.live.iter().filter(clean).eq(in_tree));
        }
        Ok(())
    }
}

fn play(limits: &Limits, ops: &[Op], mutant: Option<Mutant>) -> Result<Counters, TestCaseError> {
    let mut region = Region::measured(|arena| ItemCache::carve(arena, limits).map(|_| ()));
    let mut arena = Arena::new(region.bytes()).unwrap();
    let mut cache = ItemCache::carve(&mut arena, limits).unwrap();
    activate(mutant);
    let mut model = Model::new();
    for (number, op) in ops.iter().enumerate() {
        model.run(&mut cache, op)?;
        if number % 4 == 0 {
            model.check(&mut cache)?;
        }
    }
    // Finally, everything can become durable, and the tree then matches the live items.
    while model.phase != Phase::Idle || !model.open.is_empty() {
        for op in [Op::BatchBegin, Op::Copy(255), Op::BatchDone, Op::Step(255)] {
            model.run(&mut cache, &op)?;
        }
    }
    model.check(&mut cache)?;
    let now: Vec<_> = model.live.iter().filter(|(key, _)| !is_blind(key)).collect();
    let tree = &model.roots[model.newest()];
    prop_assert!(now.into_iter().eq(tree.iter().filter(|(key, _)| !is_blind(key))));
    prop_assert_eq!(cache.usage().dirty_chunks, 0);
    Ok(cache.counters())
}

fn ops() -> impl Strategy<Value = Vec<Op>> {
    prop::collection::vec(op(), 1..1200)
}

fn config(cases: u32) -> ProptestConfig {
    ProptestConfig { cases, failure_persistence: None, ..Default::default() }
}

/// Adds one run's counters to the total.
fn sum(total: &mut Counters, run: &Counters) {
    let pairs = [
        (&mut total.hits, run.hits),
        (&mut total.negative_hits, run.negative_hits),
        (&mut total.filter_hits, run.filter_hits),
        (&mut total.misses, run.misses),
        (&mut total.fills, run.fills),
        (&mut total.fills_stale, run.fills_stale),
        (&mut total.items_filled, run.items_filled),
        (&mut total.items_refused, run.items_refused),
        (&mut total.items_evicted, run.items_evicted),
        (&mut total.items_invalidated, run.items_invalidated),
        (&mut total.ranges_evicted, run.ranges_evicted),
        (&mut total.edits, run.edits),
        (&mut total.batches, run.batches),
        (&mut total.batches_failed, run.batches_failed),
    ];
    pairs.into_iter().for_each(|(total, run)| *total += run);
}

#[test]
fn every_lookup_matches_model_or_misses() {
    let total = RefCell::new(Counters::default());
    let mut runner = TestRunner::new(config(300));
    let result = runner.run(&(limits(), ops()), |(limits, ops)| {
        sum(&mut total.borrow_mut(), &play(&limits, &ops, None)?);
        Ok(())
    });
    let total = total.into_inner();
    std::println!("{total:#?}");
    result.unwrap();
    // Coverage: each of these cases must have occurred.
    assert!(total.hits > 0 && total.negative_hits > 0 && total.misses > 0);
    assert!(total.filter_hits > 0);
    assert!(total.fills > 0 && total.fills_stale > 0 && total.items_refused > 0);
    assert!(total.items_evicted > 0 && total.ranges_evicted > 0 && total.items_invalidated > 0);
    assert!(total.batches > 0 && total.batches_failed > 0);
}

/// Whether the model test catches this mutant.
fn is_caught(mutant: Mutant) -> bool {
    let config = ProptestConfig { max_shrink_iters: 0, ..config(300) };
    let mut runner = TestRunner::new_with_rng(
        config.clone(),
        proptest::test_runner::TestRng::deterministic_rng(config.rng_algorithm),
    );
    let played =
        runner.run(&(limits(), ops()), |(limits, ops)| play(&limits, &ops, Some(mutant)).map(drop));
    played.is_err()
}

#[test]
fn fill_under_old_root_caught() {
    assert!(is_caught(Mutant::FillUnderOldRoot));
}

#[test]
fn evicted_name_missing_from_filter_caught() {
    assert!(is_caught(Mutant::EvictedNameNotFiltered));
}

#[test]
fn name_filter_outliving_lock_caught() {
    assert!(is_caught(Mutant::NameFilterOutlivesLock));
}
