//! Tests of a volume on which one item block of a run is corrupt.

use super::*;
use crate::lsm::manifest::{self, Rank, Run};

impl Rig {
    /// All runs in the manifest.
    fn runs(&mut self) -> Vec<Run> {
        let start = manifest::key(0, &Rank { order: 0, first: Key::MIN.into() });
        let (mut runs, mut from) = (Vec::new(), Some(start));
        while let Some(at) = from {
            let manifest = Manifest::new(self.store.trees.manifest, BLOCKS);
            let found = self.run(|cx| manifest.next(&at, &mut cx.store.cache, cx.pins)).unwrap();
            runs.extend(found);
            from = found.and_then(|run| manifest::key_after(&run.key()));
        }
        runs
    }

    /// Corrupts the first item block of a run. Returns its number and original contents.
    fn corrupt(&mut self, run: &Run) -> (u64, Block) {
        let blkno = run.place().items(0).blkno.0;
        let block = self.disk[&blkno].clone();
        self.disk.get_mut(&blkno).unwrap().0[2000] ^= 1;
        (blkno, block)
    }
}

/// All other runs are compacted as usual, however many arrive. The corrupt run keeps its position
/// between older and newer data, so all items are correct once its block is restored.
#[test]
fn corrupt_run_does_not_block_compaction() {
    for (seed, level) in (0..12).zip([0, 1, 0, 2].into_iter().cycle()) {
        let mut rig = Rig::new(seed);
        let victim = loop {
            rig.record();
            if rig.rng.one_in(3) {
                rig.compact_all();
            }
            let runs = rig.runs();
            if let Some(run) = runs.iter().find(|run| run.level == level && runs.len() > 5) {
                break *run;
            }
        };
        let (blkno, block) = rig.corrupt(&victim);
        for _ in 0..120 {
            rig.record();
            (0..rig.rng.below(300)).for_each(|_| rig.turn());
        }
        rig.compact_all();
        let level_0 = rig.store.trees.level_runs[0];
        assert!(level_0 < 4, "seed {seed}: {level_0} runs of level 0 are left");
        rig.disk.insert(blkno, block);
        assert!(rig.read() == rig.model, "seed {seed}");
    }
}

/// A run is never an input while a block of it is listed as lost, and is compacted afterwards.
#[test]
fn corrupt_run_is_compacted_once_it_is_readable() {
    let mut rig = Rig::new(1);
    rig.record();
    let victim = rig.runs()[0].id();
    let remains = |rig: &mut Rig| {
        for _ in 0..60 {
            rig.record();
            (0..200).for_each(|_| rig.turn());
        }
        rig.compact_all();
        assert!(rig.store.trees.level_runs[0] < 4 && rig.read() == rig.model);
        rig.runs().iter().any(|run| run.id() == victim)
    };
    rig.planner.on_corrupt(victim);
    assert!(remains(&mut rig));
    rig.planner.on_readable(victim);
    assert!((0..4).any(|_| !remains(&mut rig)));
}
