//! Tests of idle compactions, which reclaim the space of deleted items.

use super::*;

/// Runs idle compactions to completion, doubling `rewrite_ratio` up to `last`.
fn compact_all(story: &mut Story, last: u64) {
    let mut rewrite_ratio = 4;
    while rewrite_ratio <= last {
        story.shared.idle_ratio.set(Some(rewrite_ratio));
        merge_all(story);
        rewrite_ratio *= 2;
    }
    story.shared.idle_ratio.set(None);
}

/// Builds a tree of random items, compacting it as it grows.
fn grown(seed: u64) -> Story {
    let mut story = Story::new(seed, CHANGE_MAX as u32);
    let mut rng = Rng(!seed);
    *story.shared.picker.borrow_mut() = Picker::new(random_policy(&mut rng));
    story.shared.segment.set([9, 16, SEGMENT_BLOCKS][rng.below(3) as usize]);
    for _ in 0..60 + rng.below(60) {
        story.record(random_items(&mut rng, 60, 300));
        if rng.one_in(3) {
            let op = compact(story.shared.clone(), Rng(rng.next()));
            story.run(op);
        }
    }
    story.settle();
    story
}

/// Reads all keys.
fn read_all(story: &mut Story) {
    story.commit();
    for n in 0..KEYS {
        story.read(point(n), SMALLEST);
    }
    story.settle();
}

#[test]
fn idle_compaction_empties_fully_deleted_tree() {
    for seed in 0..20 {
        let mut story = grown(seed);
        merge_all(&mut story);
        let model = Model::clone(&story.rig.world.model);
        let keys: Vec<KeyBytes> = model.into_keys().collect();
        for some in keys.chunks(60) {
            story.record(some.iter().map(|key| (*key, None)).collect());
        }
        story.settle();
        merge_all(&mut story);
        compact_all(&mut story, 64);
        let left = list_runs(&mut story);
        assert!(left.is_empty(), "seed {seed}: {left:?}");
        read_all(&mut story);
    }
}

/// Idle compaction terminates even with unlimited `rewrite_ratio`, and leaves no tombstones.
#[test]
fn idle_compaction_terminates() {
    for seed in 0..10 {
        let mut story = grown(seed);
        merge_all(&mut story);
        story.shared.idle_ratio.set(Some(u64::MAX));
        merge_all(&mut story);
        let runs = list_runs(&mut story);
        let tombstones = runs.iter().map(|run| run.entry.tombstones.get()).sum::<u32>();
        assert_eq!(tombstones, 0, "seed {seed}: {runs:?}");
        read_all(&mut story);
    }
}

#[test]
fn idle_compaction_skips_unprofitable_work() {
    let mut story = Story::new(3, CHANGE_MAX as u32);
    let many: Items = (0..KEYS).map(|n| (key(n), Some(std::vec![1; 400]))).collect();
    story.record(many.clone());
    story.settle();
    let policy = Policy { level_0_runs: 1, level_0_blocks: 1, ..Policy::STANDARD };
    *story.shared.picker.borrow_mut() = Picker::new(policy);
    merge_all(&mut story);
    // Delete one key in fifty.
    let deleted = KEYS / 50;
    let some = many.keys().step_by(50).take(deleted as usize);
    story.record(some.map(|key| (*key, None)).collect());
    story.settle();
    let before = story.shared.merges.get();
    compact_all(&mut story, 16);
    assert_eq!(story.shared.merges.get(), before, "a tree is rewritten for {deleted} items");
    compact_all(&mut story, 64);
    assert!(story.shared.merges.get() > before);
    assert!(list_runs(&mut story).iter().all(|run| run.entry.tombstones == 0 && run.level > 0));
    read_all(&mut story);
}

/// Tiny runs are cheap to combine, so an idle compaction does it.
#[test]
fn idle_compaction_combines_tiny_runs() {
    let mut story = Story::new(4, CHANGE_MAX as u32);
    for n in 0..5 {
        story.record(Items::from([(key(n), Some(std::vec![1; 9]))]));
    }
    story.settle();
    compact_all(&mut story, 4);
    assert_eq!(list_runs(&mut story).len(), 1);
    read_all(&mut story);
}
