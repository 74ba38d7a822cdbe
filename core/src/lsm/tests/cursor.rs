//! Tests of the picker's choice of run in a full level, on manifests whose runs are never written.

use super::*;
use crate::format::key::Zone;

/// The run of level 1 that is always busy.
const LAST: u64 = 10;

/// A run of 100 blocks with ID `number` that covers inodes `first..=last`.
fn run(level: u8, number: u64, first: u64, last: u64) -> Run {
    let mut entry: ManifestEntry = zerocopy::FromZeros::new_zeroed();
    let zone = &mut entry.zones[usize::from(Zone::Fs as u8 - Zone::Index as u8)];
    (zone.first, zone.last) = (Key::inode(Ino(first)).into(), Key::inode(Ino(last)).into());
    (entry.run, entry.blkno) = (RunId(number).into(), (RUNS_START + 256 * number).into());
    (entry.items, entry.item_blocks) = (98.into(), 98.into());
    (entry.index_blocks, entry.filter_blocks) = (1.into(), 1.into());
    Run::new(level, 1, entry)
}

/// A tree with these runs, and a picker for which four runs overfill level 1.
fn new_fixture(runs: Vec<Run>) -> (Fixture, Picker) {
    let mut fixture = Fixture::new(1, CHANGE_MAX as u32);
    for run in runs {
        fixture.run(Box::new(move |world, cache, pins| {
            change(&Change { remove: &[], add: &[run] }, world, cache, pins)
        }));
    }
    fixture.settle();
    (fixture, Picker::new(Policy { fanout: 3, ..Policy::STANDARD }))
}

/// Picks a compaction while `busy` and [`LAST`] are busy. Returns the ID of its first input and the
/// number of inputs.
fn pick(fixture: &mut Fixture, picker: &mut Picker, busy: &[u64]) -> Option<(u64, usize)> {
    let busy: Vec<RunId> = busy.iter().chain(&[LAST]).copied().map(RunId).collect();
    let moved = core::mem::replace(picker, Picker::new(Policy::STANDARD));
    let shared = Rc::new(RefCell::new((moved, None)));
    let (of, mut started) = (shared.clone(), false);
    fixture.run(Box::new(move |world, cache, pins| {
        let manifest = &Manifest::new(world.manifest, VOLUME_BLOCKS);
        let (level_runs, busy, pending) = (&world.level_runs, &busy[..], &[0; LEVELS]);
        let (corrupt, merges, next_order) = (&[][..], 0, u64::MAX);
        let field =
            PickerInput { manifest, level_runs, busy, corrupt, pending, merges, next_order };
        let (picker, chosen) = &mut *of.borrow_mut();
        if !core::mem::replace(&mut started, true) {
            picker.begin(&field);
        }
        loop {
            match picker.step(&field, cache, pins)? {
                PickProgress::Step => {}
                PickProgress::Nothing => return Ok(()),
                PickProgress::Choice => {
                    let picked = picker.picked();
                    assert_eq!(picked.check(), Ok(()));
                    *chosen = Some((picked.uppers[0].id().0, picked.runs().count()));
                    return Ok(());
                }
            }
        }
    }));
    fixture.settle();
    let mut shared = shared.borrow_mut();
    core::mem::swap(picker, &mut shared.0);
    shared.1
}

/// Three level-1 runs that overlap three, one and two level-2 runs, and a fourth that overfills the
/// level.
fn four() -> Vec<Run> {
    let mut runs = Vec::from([run(1, 1, 1, 30), run(1, 2, 31, 60), run(1, 3, 61, 90)]);
    runs.push(run(1, LAST, 91, 99));
    runs.extend([run(2, 4, 2, 9), run(2, 5, 10, 19), run(2, 6, 20, 29)]);
    runs.extend([run(2, 7, 40, 50), run(2, 8, 62, 70), run(2, 9, 71, 80)]);
    runs
}

#[test]
fn run_with_least_overlap_is_picked() {
    let (mut fixture, mut picker) = new_fixture(four());
    assert_eq!(pick(&mut fixture, &mut picker, &[]), Some((2, 2)));
    // A run is skipped if it is busy or overlaps a busy run.
    assert_eq!(pick(&mut fixture, &mut picker, &[2]), Some((3, 3)));
    assert_eq!(pick(&mut fixture, &mut picker, &[7]), Some((3, 3)));
    assert_eq!(pick(&mut fixture, &mut picker, &[7, 9]), Some((1, 4)));
    // Any remaining candidate is found.
    assert_eq!(pick(&mut fixture, &mut picker, &[2, 3]), Some((1, 4)));
    assert_eq!(pick(&mut fixture, &mut picker, &[7, 9, 4]), None);
}

#[test]
fn run_with_most_overlap_is_not_starved() {
    let (mut fixture, mut picker) = new_fixture(four());
    let chosen: BTreeSet<u64> =
        (0..64).map(|_| pick(&mut fixture, &mut picker, &[]).expect("nothing is busy").0).collect();
    assert_eq!(chosen, BTreeSet::from([1, 2, 3]));
}

#[test]
fn level_0_compaction_takes_a_few_extra_runs() {
    let runs = (1..=8).map(|number| Run { order: number, ..run(0, number, 1, 99) }).collect();
    let (mut fixture, _) = new_fixture(runs);
    for (level_0_blocks, count) in [(450, 5), (490, 6), (640, 8), (100, 1)] {
        let mut picker = Picker::new(Policy { level_0_blocks, ..Policy::STANDARD });
        assert_eq!(pick(&mut fixture, &mut picker, &[]), Some((1, count)));
    }
}
