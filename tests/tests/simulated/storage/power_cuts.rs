//! A volume after power cuts: everything reported durable is present, other operations are atomic,
//! and `check` is clean.

use outrider_tests::crash::Bounds;
use outrider_tests::crash::cuts::CrashTester;
use outrider_tests::crash::workload::{BaseVolume, WorkloadOp, all};
use outrider_tests::sim::cluster::volume::{formatted_with_quotas, formatted_without_redundancy};

/// The stride through the workloads of three operations; `cargo xtask crash` tries all. It is
/// coprime to the number of operations, or some would never come last.
const EVERY: usize = 11;
/// Power cuts in recoveries tear writes in these two ways.
const FEW_TEARS: Bounds = Bounds { tears: &[0x01, 0xfe], ..Bounds::USUAL };

/// Second copies multiply the states that a power cut can leave, so the longest searches run
/// without them. `cargo xtask crash` runs with them.
fn without_redundancy() -> CrashTester {
    CrashTester::on(BaseVolume::on(formatted_without_redundancy(1)).expect("nothing fails"))
}

/// Prints the totals.
fn print_totals(cuts: &CrashTester) {
    let totals = cuts.totals().to_string();
    totals
        .lines()
        .filter(|line| !line.starts_with("0 "))
        .for_each(|line| println!("counted: {line}"));
}

#[test]
fn power_cut_in_workload_keeps_durable_data() {
    let mut cuts = without_redundancy();
    let of_three: Vec<Vec<WorkloadOp>> = all(3).into_iter().step_by(EVERY).collect();
    for last in all(2) {
        assert!(of_three.iter().any(|acts| acts.ends_with(&last)), "none ends with {last:?}");
    }
    for acts in [all(1), all(2), of_three].concat() {
        cuts.of_workload(&acts, &Bounds::USUAL).unwrap_or_else(|what| panic!("{what}"));
    }
    print_totals(&cuts);
    assert!(cuts.totals().cuts.subsets > 10_000);
}

#[test]
fn power_cut_between_copies_keeps_durable_data() {
    let mut cuts = CrashTester::new().expect("nothing fails");
    for acts in all(1).into_iter().chain(all(2).into_iter().step_by(EVERY)) {
        cuts.of_workload(&acts, &Bounds::USUAL).unwrap_or_else(|what| panic!("{what}"));
    }
    cuts.of_recoveries(&[WorkloadOp::Create], &FEW_TEARS).unwrap_or_else(|what| panic!("{what}"));
    print_totals(&cuts);
    assert!(cuts.totals().cuts.subsets > 3000 && cuts.totals().recoveries > 0);
}

#[test]
fn power_cut_keeps_quota_counters_exact() {
    use WorkloadOp::{Append, Create, Fsync, Truncate, Unlink};
    let mut cuts =
        CrashTester::on(BaseVolume::on(formatted_with_quotas(1)).expect("nothing fails"));
    for acts in
        [&[Create, Append][..], &[Truncate, Unlink], &[Create, Append, Fsync, Unlink, Fsync]]
    {
        cuts.of_workload(acts, &FEW_TEARS).unwrap_or_else(|what| panic!("{what}"));
    }
    print_totals(&cuts);
}

#[test]
fn power_cut_in_recovery_keeps_durable_data() {
    let mut cuts = without_redundancy();
    for acts in all(1) {
        cuts.of_recoveries(&acts, &FEW_TEARS).unwrap_or_else(|what| panic!("{what}"));
    }
    print_totals(&cuts);
    assert!(cuts.totals().recoveries > 20);
}

/// Workloads that write several journal entries before any server receives them.
const LOGGED: [&[WorkloadOp]; 3] = [
    // So much that the second entry has two runs, and more than one sector.
    &[
        WorkloadOp::Create,
        WorkloadOp::Mkdir,
        WorkloadOp::Create,
        WorkloadOp::Mkdir,
        WorkloadOp::Link,
        WorkloadOp::Link,
        WorkloadOp::RenameOver,
        WorkloadOp::Rmdir,
        WorkloadOp::Fsync,
        WorkloadOp::Append,
        WorkloadOp::Fsync,
    ],
    &[
        WorkloadOp::Create,
        WorkloadOp::Append,
        WorkloadOp::Fsync,
        WorkloadOp::Write,
        WorkloadOp::Fsync,
        WorkloadOp::Truncate,
        WorkloadOp::Fsync,
    ],
    &[
        WorkloadOp::Append,
        WorkloadOp::Fsync,
        WorkloadOp::RenameOver,
        WorkloadOp::Fsync,
        WorkloadOp::Unlink,
        WorkloadOp::FsyncOther,
    ],
];

#[test]
fn power_cut_in_journal_or_replay_keeps_synced_data() {
    let mut cuts = CrashTester::new().expect("nothing fails");
    for acts in LOGGED {
        cuts.of_workload(acts, &Bounds::USUAL).unwrap_or_else(|what| panic!("{what}"));
    }
    cuts.of_recoveries(&[WorkloadOp::Append, WorkloadOp::Fsync], &FEW_TEARS)
        .unwrap_or_else(|what| panic!("{what}"));
    print_totals(&cuts);
}

/// An append writes past EOF in the file's last block. A power cut may leave those bytes with the
/// old size, and extending the file must then show zeros. Truncated bytes stay on the device until
/// that time, in case a power cut undoes the truncation.
#[test]
fn bytes_past_eof_are_never_exposed() {
    let mut cuts = CrashTester::new().expect("nothing fails");
    for acts in [[WorkloadOp::Fsync, WorkloadOp::Append], [WorkloadOp::Fsync, WorkloadOp::Truncate]]
    {
        cuts.of_workload(&acts, &Bounds::USUAL).unwrap_or_else(|what| panic!("{what}"));
    }
}

#[cfg(debug_assertions)]
#[test]
fn missing_flush_mutants_are_caught() {
    use outrider_core::mutant::{Mutant, activate};
    for mutant in [Mutant::RootBeforeFlush, Mutant::TransactionBeforeFlush] {
        let mut cuts = CrashTester::new().expect("nothing fails");
        activate(Some(mutant));
        let found = all(2).iter().find_map(|acts| cuts.of_workload(acts, &Bounds::USUAL).err());
        activate(None);
        println!("{mutant:?} after {} workloads:", cuts.totals().workloads);
        println!("{}", found.unwrap_or_else(|| panic!("{mutant:?} is not caught")));
    }
}

#[cfg(debug_assertions)]
#[test]
fn journal_entry_mutants_are_caught() {
    use outrider_core::mutant::{Mutant, activate};
    for mutant in [
        Mutant::EntryBeforeFlush,
        Mutant::LoggedBeforeFlush,
        Mutant::EntryInPlace,
        Mutant::ServerlessWithoutJournals,
    ] {
        let mut cuts = CrashTester::new().expect("nothing fails");
        activate(Some(mutant));
        let found = LOGGED.iter().find_map(|acts| cuts.of_workload(acts, &Bounds::USUAL).err());
        activate(None);
        println!("{}", found.unwrap_or_else(|| panic!("{mutant:?} is not caught")));
    }
}
