//! Every scripted scenario passes on unmodified code, and fails with its mutants.
#![allow(clippy::unwrap_used, reason = "tests")]

use outrider_core::mutant::Mutant;
use outrider_tests::scenario::mutation_matrix::{Detector, detector};
use outrider_tests::scenario::scripted;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

#[test]
fn scripts_pass_without_mutants() {
    // The scripts are independent, so they run in parallel.
    let next = AtomicUsize::new(0);
    let work = || {
        while let Some(script) = scripted::ALL.get(next.fetch_add(1, Ordering::Relaxed)) {
            assert_eq!((script.run)(), Ok(()), "{}", script.name);
        }
    };
    let jobs = thread::available_parallelism().map_or(1, |jobs| jobs.get());
    thread::scope(|scope| (0..jobs).for_each(|_| drop(scope.spawn(work))));
}

/// The test above shows that the failures are due to the mutants. Those that only a seed catches
/// are left to the nightly run, because any change of behaviour can shift the seed.
#[cfg(debug_assertions)]
#[test]
fn scripts_fail_with_their_mutants() {
    let jobs = thread::available_parallelism().map_or(1, |jobs| jobs.get().min(256));
    let mut sim = std::process::Command::new(env!("CARGO_BIN_EXE_sim"));
    let ended =
        sim.args(["--mutants", "--scripts-only", &format!("--jobs={jobs}")]).output().unwrap();
    let printed = String::from_utf8(ended.stdout).unwrap();
    let missed: Vec<&str> = printed.lines().filter(|line| line.ends_with("NOT CAUGHT")).collect();
    assert!(ended.status.success(), "{missed:#?} {}", String::from_utf8_lossy(&ended.stderr));
    let (mut by_scripts, mut by_tests) = (0, 0);
    for mutant in Mutant::ALL {
        match detector(*mutant) {
            Detector::Script(_) => by_scripts += 1,
            Detector::Core(_) | Detector::Hosted(_) | Detector::Test(_) => by_tests += 1,
            Detector::Seed(..) => {}
        }
    }
    assert_eq!(printed.lines().count(), by_scripts);
    let (tried, all) = (by_scripts + by_tests, Mutant::ALL.len());
    println!("counted: {tried} of {all} mutants, {by_scripts} here and {by_tests} in other tests");
}

/// Concatenates the sources below a directory, without indentation.
fn sources(at: &Path, text: &mut String) {
    for entry in std::fs::read_dir(at).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            sources(&path, text);
        } else {
            let source = std::fs::read_to_string(path).unwrap_or_default();
            source.lines().for_each(|line| text.extend([line.trim_start(), "\n"]));
        }
    }
}

#[test]
fn mutation_matrix_names_existing_tests() {
    let (mut core, mut hosted, mut here) = Default::default();
    sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../hosted/src"), &mut hosted);
    sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../hosted/program"), &mut hosted);
    sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../core/src"), &mut core);
    sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests"), &mut here);
    for mutant in Mutant::ALL {
        let (text, test) = match detector(*mutant) {
            Detector::Core(test) => (&core, test),
            Detector::Hosted(test) => (&hosted, test),
            Detector::Test(test) => (&here, test),
            Detector::Script(_) | Detector::Seed(..) => continue,
        };
        assert!(text.contains(&format!("#[test]\nfn {test}()")), "{mutant:?}: {test}");
    }
}

/// The random deaths leave writes in flight, and their checker sees another mount's write to the
/// same block.
#[cfg(debug_assertions)]
#[test]
fn late_write_mutants_are_caught() {
    for mutant in [Mutant::WriteUndeclared, Mutant::CreatedNotDeclared, Mutant::RetainedFileWritten]
    {
        outrider_core::mutant::activate(Some(mutant));
        let result = (0..20).try_for_each(scripted::retained::random::hosts_die);
        outrider_core::mutant::activate(None);
        assert_eq!(result.map_err(|violation| violation.checker), Err("late writes"), "{mutant:?}");
    }
}

#[cfg(debug_assertions)]
#[test]
fn deadlocked_mount_is_reported_to_another_host() {
    outrider_core::mutant::activate(Some(Mutant::BegunPageReadRestarted));
    let result = scripted::trouble::deadlock_is_reported();
    outrider_core::mutant::activate(None);
    assert_eq!(result, Ok(()));
}
