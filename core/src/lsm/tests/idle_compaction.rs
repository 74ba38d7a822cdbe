//! Tests of idle compactions, which reclaim the space of deleted items.

use super::*;

/// Runs idle compactions to completion, doubling `rewrite_ratio` up to `last`.
fn compact_all(fixture: &mut Fixture, last: u64) {
    let mut rewrite_ratio = 4;
    while rewrite_ratio <= last {
        fixture.shared.idle_ratio.set(Some(rewrite_ratio));
        merge_all(fixture);
        rewrite_ratio *= 2;
    }
    fixture.shared.idle_ratio.set(None);
}

/// Builds a tree of random items, compacting it as it grows.
fn grown(seed: u64) -> Fixture {
    let mut fixture = Fixture::new(seed, CHANGE_MAX as u32);
    let mut rng = Rng::new(!seed);
    *fixture.shared.picker.borrow_mut() = Picker::new(random_policy(&mut rng));
    fixture.shared.segment.set([9, 16, SEGMENT_BLOCKS][rng.below(3) as usize]);
    for _ in 0..60 + rng.below(60) {
        fixture.record(random_items(&mut rng, 60, 300));
        if rng.one_in(3) {
            let op = compact(fixture.shared.clone(), Rng::new(rng.number()));
            fixture.run(op);
        }
    }
    fixture.settle();
    fixture
}

/// Reads all keys.
fn read_all(fixture: &mut Fixture) {
    fixture.commit();
    for n in 0..KEYS {
        fixture.read(point(n), SMALLEST);
    }
    fixture.settle();
}

#[test]
fn idle_compaction_empties_fully_deleted_tree() {
    for seed in 0..20 {
        let mut fixture = grown(seed);
        merge_all(&mut fixture);
        let model = Model::clone(&fixture.rig.world.model);
        let keys: Vec<KeyBytes> = model.into_keys().collect();
        for some in keys.chunks(60) {
            fixture.record(some.iter().map(|key| (*key, None)).collect());
        }
        fixture.settle();
        merge_all(&mut fixture);
        compact_all(&mut fixture, 64);
        let left = list_runs(&mut fixture);
        assert!(left.is_empty(), "seed {seed}: {left:?}");
        read_all(&mut fixture);
    }
}

/// Idle compaction terminates even with unlimited `rewrite_ratio`, and leaves no tombstones.
#[test]
fn idle_compaction_terminates() {
    for seed in 0..10 {
        let mut fixture = grown(seed);
        merge_all(&mut fixture);
        fixture.shared.idle_ratio.set(Some(u64::MAX));
        merge_all(&mut fixture);
        let runs = list_runs(&mut fixture);
        let tombstones = runs.iter().map(|run| run.entry.tombstones.get()).sum::<u32>();
        assert_eq!(tombstones, 0, "seed {seed}: {runs:?}");
        read_all(&mut fixture);
    }
}

#[test]
fn idle_compaction_skips_unprofitable_work() {
    let mut fixture = Fixture::new(3, CHANGE_MAX as u32);
    let many: Items = (0..KEYS).map(|n| (key(n), Some(std::vec![1; 400]))).collect();
    fixture.record(many.clone());
    fixture.settle();
    let policy = Policy { level_0_runs: 1, level_0_blocks: 1, ..Policy::STANDARD };
    *fixture.shared.picker.borrow_mut() = Picker::new(policy);
    merge_all(&mut fixture);
    // Delete one key in fifty.
    let deleted = KEYS / 50;
    let some = many.keys().step_by(50).take(deleted as usize);
    fixture.record(some.map(|key| (*key, None)).collect());
    fixture.settle();
    let before = fixture.shared.merges.get();
    compact_all(&mut fixture, 16);
    assert_eq!(fixture.shared.merges.get(), before, "a tree is rewritten for {deleted} items");
    compact_all(&mut fixture, 64);
    assert!(fixture.shared.merges.get() > before);
    assert!(list_runs(&mut fixture).iter().all(|run| run.entry.tombstones == 0 && run.level > 0));
    read_all(&mut fixture);
}

/// Tiny runs are cheap to combine, so an idle compaction does it.
#[test]
fn idle_compaction_combines_tiny_runs() {
    let mut fixture = Fixture::new(4, CHANGE_MAX as u32);
    for n in 0..5 {
        fixture.record(Items::from([(key(n), Some(std::vec![1; 9]))]));
    }
    fixture.settle();
    compact_all(&mut fixture, 4);
    assert_eq!(list_runs(&mut fixture).len(), 1);
    read_all(&mut fixture);
}
