//! Compares the Rust and the Python reader on disks left by clusters under faults.
#![allow(clippy::unwrap_used, reason = "tests")]

use outrider_cluster::needs::Need;
use outrider_core::format::BlockNo;
use outrider_core::format::extent::Extent;
use outrider_tests::fixtures::second_reader::{Agreed, agree, read};
use outrider_tests::fixtures::volumes::{Draft, HELD_DATA};
use outrider_tests::scenario::mount;
use outrider_tests::sim::cluster::programs::CLIENTS;
use outrider_tests::sim::cluster::volume::volume;

#[test]
#[ignore = "slow; cargo xtask nightly runs it"]
fn independent_reader_agrees_on_simulated_disks() {
    if !Need::Python.is_met() {
        return;
    }
    let mut agreed = Agreed::default();
    for seed in 0..6 {
        let mut world = (mount::SCENARIO.world)(seed);
        assert_eq!(mount::SCENARIO.run(&mut world).violation, None);
        let image = world.disk().image();
        let volume = volume(&image).unwrap();
        agreed.add(agree(&image, &volume, CLIENTS).unwrap());
    }
    println!("{agreed:?}");
    assert!(agreed.paths > 60);
}

#[test]
fn independent_reader_verifies_the_counts_of_shared_blocks() {
    if !Need::Python.is_met() {
        return;
    }
    let mut draft = Draft::consistent();
    draft.add_clones();
    read(&draft.lay_out().image()).unwrap();
    draft.shared[0].count += 1;
    assert!(read(&draft.lay_out().image()).unwrap_err().contains("count"));
}

#[test]
fn independent_reader_reads_snapshots_and_verifies_their_holds() {
    if !Need::Python.is_met() {
        return;
    }
    let mut layout = Draft::consistent().lay_out_with_snapshots();
    let seen = read(&layout.image()).unwrap();
    assert_eq!(seen["snapshots"]["new"], seen["tree"]);
    assert!(seen["snapshots"]["old"].as_array().unwrap().iter().any(|it| it["path"] == "/40"));
    layout.put_hold(Extent::new(BlockNo(HELD_DATA), 10), 1, 2);
    assert!(read(&layout.image()).unwrap_err().contains("not kept for snapshot 1"));
}
