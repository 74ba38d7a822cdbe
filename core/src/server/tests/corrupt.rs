//! What becomes of a volume on which an item block of some run can't be read.

use super::*;
use crate::lsm::manifest::{self, Rank, Run};

impl Rig {
    /// All runs there are.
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

    /// Damages the first item block of a run. The block as it was.
    fn damage(&mut self, run: &Run) -> (u64, Block) {
        let blkno = run.place().items(0).blkno.0;
        let block = self.disk[&blkno].clone();
        self.disk.get_mut(&blkno).unwrap().0[2000] ^= 1;
        (blkno, block)
    }
}

/// All else is merged as ever, however much comes. The damaged run stays as it is, between what is
/// older and what is newer: once its block is as it was, all items are.
#[test]
fn a_damaged_run_holds_nothing_up() {
    for (seed, level) in (0..12).zip([0, 1, 0, 2].into_iter().cycle()) {
        let mut rig = Rig::new(seed);
        let damaged = loop {
            rig.record();
            if rig.rng.one_in(3) {
                rig.merge_all();
            }
            let runs = rig.runs();
            if let Some(run) = runs.iter().find(|run| run.level == level && runs.len() > 5) {
                break *run;
            }
        };
        let (blkno, block) = rig.damage(&damaged);
        for _ in 0..120 {
            rig.record();
            (0..rig.rng.below(300)).for_each(|_| rig.turn());
        }
        rig.merge_all();
        let level_0 = rig.store.trees.level_runs[0];
        assert!(level_0 < 4, "seed {seed}: {level_0} runs of level 0 are left");
        rig.disk.insert(blkno, block);
        assert!(rig.read() == rig.model, "seed {seed}");
    }
}
