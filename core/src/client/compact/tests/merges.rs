//! Output of remote compaction for any valid request: it matches a model, and is block for block
//! what a local compaction on the server would write.

extern crate std;

use super::{Items, LIMITS, Rig, SPACE, fresh, key, volume};
use crate::block::{Cache, Pins, RequestId};
use crate::btree::rig::carve;
use crate::client::compact::parse_pick;
use crate::error::Stop;
use crate::format::extent::Extent;
use crate::format::key::KeyBytes;
use crate::format::run::{self, SEGMENT_BLOCKS, Value};
use crate::format::wire::message::{Compact, CompactRunRecord, CompactSpaceRecord};
use crate::format::{Block, BlockNo, RunId};
use crate::lsm::manifest::{CHANGE_MAX, Run};
use crate::lsm::merge::{Merge, POOL_SMALL, Progress};
use crate::lsm::picker::Pick;
use outrider_hal::{BlockOp, BlockRequest, Completion};
use std::collections::BTreeMap;
use std::vec::Vec;

/// A compaction request, and its model.
struct Case {
    uppers: Vec<CompactRunRecord>,
    lowers: Vec<CompactRunRecord>,
    spaces: Vec<CompactSpaceRecord>,
    target: u8,
    tail_after: Option<KeyBytes>,
    drop_tombstones: bool,
    /// The highest order number among the upper runs.
    order: u64,
    /// The newest item of each key, including tombstones.
    newest: Items,
}

impl Case {
    /// A random valid request: several runs of level 0 or one of another level, over zero or more
    /// runs of the next level; or an intra-L0 compaction.
    fn any(rig: &mut Rig) -> Case {
        let joins = rig.rng.one_in(4);
        let target = if joins { 0 } else { 1 + rig.rng.below(3) as u8 };
        let mut newest = Items::new();
        let lowers = if joins { Vec::new() } else { lowers(rig, &mut newest) };
        let count = if target > 1 { 1 } else { 1 + rig.rng.below(6) };
        let (mut uppers, mut order) = (Vec::new(), 0);
        for _ in 0..count {
            order += 1 + rig.rng.below(9);
            let (items, entry) = rig.run();
            uppers.push(CompactRunRecord::new(order, &entry));
            newest.extend(items);
        }
        // Order numbers determine age; position in the request does not.
        rig.rng.shuffle(&mut uppers);
        let drop_tombstones = !joins && rig.rng.one_in(2);
        let in_parts = !joins && rig.rng.one_in(3);
        let tail_after = in_parts.then(|| key(rig.rng.below(500)));
        let blocks = [SEGMENT_BLOCKS, 6, 40][rig.rng.below(3) as usize];
        let spaces = (0..CHANGE_MAX - uppers.len() - lowers.len()).map(|piece| {
            let extent = Extent::new(BlockNo(SPACE + piece as u64 * blocks), blocks);
            CompactSpaceRecord::new(RunId(1000 + piece as u64), extent)
        });
        let spaces = spaces.take((4 * SEGMENT_BLOCKS / blocks) as usize).collect();
        Case { uppers, lowers, spaces, target, tail_after, drop_tombstones, order, newest }
    }

    fn message(&self) -> Compact<'_> {
        let fixed = Compact::fixed(1, self.target, self.drop_tombstones, self.tail_after);
        Compact::new(fixed, &self.uppers, &self.lowers, &self.spaces).unwrap()
    }

    /// The output level of this key.
    fn level_of(&self, key: &KeyBytes) -> u8 {
        match self.tail_after.is_some_and(|after| *key > after) {
            true => self.target - 1,
            false => self.target,
        }
    }

    /// The expected output, by level. Tombstones are dropped in the last populated level, and kept
    /// above it.
    fn expected(&self) -> BTreeMap<(u8, KeyBytes), Option<Vec<u8>>> {
        let dropped = |key: &KeyBytes, stored: &Option<Vec<u8>>| {
            stored.is_none() && self.drop_tombstones && self.level_of(key) == self.target
        };
        let kept = self.newest.iter().filter(|(key, stored)| !dropped(key, stored));
        kept.map(|(key, stored)| ((self.level_of(key), *key), stored.clone())).collect()
    }
}

/// Non-overlapping runs for one level.
fn lowers(rig: &mut Rig, newest: &mut Items) -> Vec<CompactRunRecord> {
    let all: Vec<_> = rig.items(300).into_iter().collect();
    let pieces = rig.rng.below(5) as usize;
    let piece = all.chunks(all.len().div_ceil(pieces.max(1))).take(pieces);
    let mut records = Vec::new();
    for items in piece {
        let items: Items = items.iter().cloned().collect();
        records.push(CompactRunRecord::new(1 + rig.rng.below(99), &rig.build(&items)));
        newest.extend(items);
    }
    records
}

/// The runs and blocks that a local compaction of the same inputs produces.
fn compact_locally(rig: &Rig, pick: &Pick, case: &Case) -> (Vec<Run>, BTreeMap<u64, Block>) {
    let (of, filter_key) = (volume().volume(), volume().fields().name_key);
    let limits = LIMITS.cache();
    let mut cache = carve(|arena| Cache::carve(arena, &limits, of));
    let mut pins = carve(|arena| Pins::carve(arena, &limits));
    let mut merge = carve(|arena| Merge::carve(arena, &of, &filter_key));
    (0..POOL_SMALL).for_each(|_| merge.give_block(fresh()));
    merge.begin(pick);
    for (run, extent) in case.message().spaces() {
        merge.give_space(run, extent).unwrap();
    }
    let request = RequestId { index: 0, generation: 1 };
    pins.begin(request);
    let mut written = BTreeMap::new();
    loop {
        match merge.step(7, &mut cache, &mut pins) {
            Ok(Progress::Step) => {}
            Ok(Progress::Write) => {
                let sealed = merge.poll_write().unwrap();
                written.insert(sealed.blkno.0, sealed.block.clone());
                merge.give_block(sealed.block);
            }
            Ok(Progress::Change) => return (merge.change().add.to_vec(), written),
            Ok(progress @ (Progress::Block | Progress::Space)) => panic!("unexpected {progress:?}"),
            Err(Stop::Fail(error)) => panic!("{error:?}"),
            Err(Stop::Wait(_)) => {
                while let Some(BlockRequest { tag, mut op }) = cache.poll_transfer() {
                    let BlockOp::Read(blkno, block) = &mut op else { panic!("not a read") };
                    block.0 = rig.disk[&blkno.0].0;
                    cache.handle_completion(Completion { tag, op, result: Ok(()) });
                }
                while cache.poll_wake().is_some() {}
                continue;
            }
        }
        cache.release(&mut pins);
        pins.begin(request);
    }
}

/// Reads the items of these runs from the disk, by level.
fn read(rig: &Rig, runs: &[Run]) -> BTreeMap<(u8, KeyBytes), Option<Vec<u8>>> {
    let mut found = BTreeMap::new();
    for run in runs {
        for nth in 0..run.place().item_blocks() {
            let at = run.place().items(nth);
            let items = run::Items::open(&rig.disk[&at.blkno.0], &volume().volume(), &at).unwrap();
            for n in 0..items.count() {
                let (key, value) = items.get(n);
                let stored = match value {
                    Value::Bytes(bytes) => Some(bytes.to_vec()),
                    Value::Tombstone => None,
                };
                let twice = found.insert((run.level, *key), stored);
                assert!(twice.is_none(), "{key:?} is there twice");
            }
        }
    }
    found
}

#[test]
fn remote_compaction_matches_model_and_local_compaction() {
    let (mut tails, mut drops, mut several) = (0, 0, 0);
    for seed in 0..120 {
        let mut rig = Rig::new(seed);
        let case = Case::any(&mut rig);
        let pick = parse_pick(&case.message(), volume().blocks()).unwrap();
        let (runs, blocks) = compact_locally(&rig, &pick, &case);
        rig.compactor.handle_compact(&case.message()).unwrap();
        while !rig.compactor.has_result() {
            assert!(rig.turn() || rig.compactor.has_result(), "no progress");
        }
        let result = rig.compactor.result().unwrap();
        assert_eq!(result.error, None);
        let reported: Vec<_> = result.runs().copied().collect();
        assert!(reported.iter().eq(runs.iter().map(|run| &run.entry)), "seed {seed}");
        for (blkno, block) in blocks {
            assert!(rig.disk[&blkno].0 == block.0, "seed {seed}: block {blkno}");
        }
        assert_eq!(pick.check_outputs(&runs), Ok(()), "seed {seed}");
        assert!(runs.iter().all(|run| run.order == case.order), "order of the newest input");
        assert!(read(&rig, &runs) == case.expected(), "seed {seed}");
        tails += u32::from(runs.iter().any(|run| run.level != case.target));
        drops += u32::from(case.expected().len() < case.newest.len());
        several += u32::from(runs.len() > 2);
    }
    assert!(tails > 10 && drops > 10 && several > 3, "{tails} {drops} {several}");
}
