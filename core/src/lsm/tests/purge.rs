//! Tests of the purge of tombstones, on a tree that is never idle.

use super::*;

const FILES: u64 = 2000;
const BATCH: u64 = 50;

/// Creates files, and from `FILES` on deletes this many random ones with each batch. Returns the
/// most items that the tree has had, and the items that were merged.
fn turn_over(deleted: u64) -> (u64, u64) {
    let (mut fixture, mut rng) = (Fixture::new(1, CHANGE_MAX as u32), Rng::new(1));
    let policy = Policy { level_0_runs: 2, level_0_blocks: 8, small_blocks: 2, fanout: 4 };
    *fixture.shared.picker.borrow_mut() = Picker::new(policy);
    fixture.shared.segment.set(9);
    fixture.shared.purges.set(true);
    let (mut live, mut most) = (Vec::<KeyBytes>::new(), 0);
    for first in (1..4 * FILES).step_by(BATCH as usize) {
        let mut items = Items::new();
        for _ in (0..deleted).filter(|_| first > FILES) {
            items.insert(live.swap_remove(rng.below(live.len() as u64) as usize), None);
        }
        for key in (first..first + BATCH).map(|ino| Key::inode(Ino(ino)).into()) {
            live.push(key);
            items.insert(key, Some(std::vec![1; 400]));
        }
        fixture.record(items);
        fixture.settle();
        // Each call ends at a pick that finds nothing, as the last one of a purge does.
        (0..3).for_each(|_| merge_all(&mut fixture));
        let runs = list_runs(&mut fixture);
        most = most.max(runs.iter().map(|run| u64::from(run.entry.items.get())).sum());
    }
    assert!(!fixture.shared.picker.borrow().is_purge_due(|_| false));
    fixture.commit();
    for ino in (1..4 * FILES).step_by(37) {
        let [first, last] = [ino, ino + 37].map(|ino| Key::inode(Ino(ino)).into());
        fixture.read(Query::First(KeyRange { first, last }), SMALLEST);
    }
    fixture.settle();
    (most, fixture.shared.merged_items.get())
}

#[test]
fn garbage_is_bounded_under_constant_turnover() {
    let (most, merged) = turn_over(BATCH);
    assert!(most <= 2 * FILES && merged <= 20 * 4 * FILES, "{most} items, {merged} merged");
}

#[cfg(debug_assertions)]
fn without_purges(deleted: u64) -> (u64, u64) {
    activate(Some(Mutant::TombstonesNotPurged));
    let counts = turn_over(deleted);
    activate(None);
    counts
}

#[cfg(debug_assertions)]
#[test]
fn garbage_without_purges_is_caught() {
    let (most, _) = without_purges(BATCH);
    assert!(most > 2 * FILES, "{most} items");
}

#[cfg(debug_assertions)]
#[test]
fn load_with_few_deletions_pays_for_no_purge() {
    let [(_, with), (_, without)] = [turn_over, without_purges].map(|load| load(BATCH / 10));
    assert!(with <= without + without / 20, "{with} merged instead of {without}");
}
