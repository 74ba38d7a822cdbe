//! A mounted volume after power cuts: whatever was promised to be durable is there, all else is
//! there wholly or not at all, and the check of the volume is clean.

use outrider_tests::crash::Bounds;
use outrider_tests::crash::cuts::Cuts;
use outrider_tests::crash::workload::{Act, all};

/// Of workloads of three operations, every so manieth is tried; `cargo xtask crash` tries all. It
/// shares no factor with the number of operations, or some would never come last.
const EVERY: usize = 11;
/// Power cuts in recoveries tear writes in these two ways.
const FEW_TEARS: Bounds = Bounds { tears: &[0x01, 0xfe], ..Bounds::USUAL };

/// Says how much was tried, for all to read.
fn tell(cuts: &Cuts) {
    let totals = cuts.totals().to_string();
    totals
        .lines()
        .filter(|line| !line.starts_with("0 "))
        .for_each(|line| println!("counted: {line}"));
}

#[test]
fn every_power_cut_in_a_workload_leaves_what_was_promised() {
    let mut cuts = Cuts::new().expect("nothing fails");
    let of_three: Vec<Vec<Act>> = all(3).into_iter().step_by(EVERY).collect();
    for last in all(2) {
        assert!(of_three.iter().any(|acts| acts.ends_with(&last)), "none ends with {last:?}");
    }
    for acts in [all(1), all(2), of_three].concat() {
        cuts.of_workload(&acts, &Bounds::USUAL).unwrap_or_else(|what| panic!("{what}"));
    }
    tell(&cuts);
    assert!(cuts.totals().cuts.subsets > 10_000);
}

#[test]
fn every_power_cut_in_a_recovery_leaves_what_was_promised() {
    let mut cuts = Cuts::new().expect("nothing fails");
    for acts in all(1) {
        cuts.of_recoveries(&acts, &FEW_TEARS).unwrap_or_else(|what| panic!("{what}"));
    }
    tell(&cuts);
    assert!(cuts.totals().recoveries > 20);
}

/// Several entries of a journal follow each other before any server hears of them.
const LOGGED: [&[Act]; 3] = [
    // So much that the second entry has two runs, and more than one sector.
    &[
        Act::Create,
        Act::Mkdir,
        Act::Create,
        Act::Mkdir,
        Act::Link,
        Act::Link,
        Act::RenameOver,
        Act::Rmdir,
        Act::Fsync,
        Act::Append,
        Act::Fsync,
    ],
    &[Act::Create, Act::Append, Act::Fsync, Act::Write, Act::Fsync, Act::Truncate, Act::Fsync],
    &[Act::Append, Act::Fsync, Act::RenameOver, Act::Fsync, Act::Unlink, Act::FsyncOther],
];

#[test]
fn every_power_cut_between_entries_and_in_their_replay_leaves_what_was_synced() {
    let mut cuts = Cuts::new().expect("nothing fails");
    for acts in LOGGED {
        cuts.of_workload(acts, &Bounds::USUAL).unwrap_or_else(|what| panic!("{what}"));
    }
    cuts.of_recoveries(&[Act::Append, Act::Fsync], &FEW_TEARS)
        .unwrap_or_else(|what| panic!("{what}"));
    tell(&cuts);
}

/// An append is written behind the end of the file, in its last block. A power cut leaves that, and
/// the file as it was; when it grows, zeros are found there. What a truncation has cut off stays
/// on the device until then, so that it is still there if a power cut undoes the truncation.
#[test]
fn what_is_behind_the_end_of_a_file_means_nothing() {
    let mut cuts = Cuts::new().expect("nothing fails");
    for acts in [[Act::Fsync, Act::Append], [Act::Fsync, Act::Truncate]] {
        cuts.of_workload(&acts, &Bounds::USUAL).unwrap_or_else(|what| panic!("{what}"));
    }
}

/// With `RUSTFLAGS="--cfg outrider_mutants"`: forgotten flushes are noticed.
#[cfg(outrider_mutants)]
#[test]
fn forgotten_flushes_are_noticed() {
    use outrider_core::mutant::{Mutant, activate};
    for mutant in [Mutant::RootBeforeFlush, Mutant::TransactionBeforeFlush] {
        let mut cuts = Cuts::new().expect("nothing fails");
        activate(Some(mutant));
        let found = all(2).iter().find_map(|acts| cuts.of_workload(acts, &Bounds::USUAL).err());
        activate(None);
        println!("{mutant:?} after {} workloads:", cuts.totals().workloads);
        println!("{}", found.unwrap_or_else(|| panic!("{mutant:?} is not noticed")));
    }
}

#[cfg(outrider_mutants)]
#[test]
fn mistakes_with_entries_are_noticed() {
    use outrider_core::mutant::{Mutant, activate};
    for mutant in [
        Mutant::EntryBeforeFlush,
        Mutant::LoggedBeforeFlush,
        Mutant::EntryInPlace,
        Mutant::FrozenWithoutJournals,
    ] {
        let mut cuts = Cuts::new().expect("nothing fails");
        activate(Some(mutant));
        let found = LOGGED.iter().find_map(|acts| cuts.of_workload(acts, &Bounds::USUAL).err());
        activate(None);
        println!("{}", found.unwrap_or_else(|| panic!("{mutant:?} is not noticed")));
    }
}
