//! Locks of single inodes in the randomized scenarios.

use outrider_core::lock::LockName;
use outrider_tests::scenario::{coherence, mount};
use outrider_tests::sim::platform::Platform;
use outrider_tests::sim::time::MINUTE;
use outrider_tests::sim::world::World;

/// Whether a mount holds a file's own lock while another holds the lock of its group.
fn has_narrowed(world: &World) -> bool {
    let held = || {
        let mounts = world.hosts().filter_map(|host| world.guest::<Platform>(host));
        mounts.flat_map(|at| at.mount.locks()).filter(|it| it.mode.reads()).map(|it| it.name)
    };
    held().filter(LockName::is_single).any(|single| held().any(|name| name == single.widened()))
}

fn reaches_narrowing(mut world: World) -> bool {
    world.run_until(MINUTE, has_narrowed).expect("nothing is violated")
}

#[test]
fn random_scenarios_give_files_their_own_locks() {
    assert!((0..4).map(mount::without_faults).any(reaches_narrowing));
    // The threads of this seed use the pages of one file.
    assert!(reaches_narrowing((coherence::SCENARIO.world)(3)));
}
