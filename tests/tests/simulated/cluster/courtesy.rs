//! Freezes beside the workloads of the mount scenario.
#![allow(clippy::unwrap_used, reason = "tests")]

use outrider_tests::scenario::events::freezes::HELD;
use outrider_tests::scenario::mount;
use std::time::Duration;

#[test]
fn freeze_holds_under_load() {
    let mut world = mount::with_freezes(1);
    let has_held = (0..200).any(|_| {
        world.run(Duration::from_millis(250)).unwrap();
        world.stats_report().iter().any(|(name, count)| *name == HELD && *count > 0)
    });
    assert!(has_held);
}
