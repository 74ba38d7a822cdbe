//! Cuts the power at every write of small workloads, and checks recovery.
//!
//! ```text
//! crash [--operations N]        all workloads of up to N operations, and interrupted recoveries
//! crash --acts Append,Fsync     one workload
//! ```
//!
//! With debug assertions it takes `--mutant NAME`, which activates a mutant in all nodes.
//!
//! # Invariants
//!
//! * The exit status is 0 only if every check passed.

mod options;

use clap::Parser;
use options::Options;
use outrider_tests::crash::Bounds;
use outrider_tests::crash::cuts::CrashTester;
use outrider_tests::crash::workload::{WorkloadOp, all};
use std::process::ExitCode;

fn main() -> ExitCode {
    outrider_util::panics::abort_on_panic();
    let options = Options::parse();
    #[cfg(debug_assertions)]
    if let Some(name) = &options.mutant {
        use outrider_core::mutant::{Mutant, activate};
        let named = Mutant::ALL.iter().find(|mutant| format!("{mutant:?}") == *name);
        let Some(mutant) = named else {
            eprintln!("there is no mutant {name}; there are {:?}", Mutant::ALL);
            return ExitCode::FAILURE;
        };
        activate(Some(*mutant));
    }
    match run(&options) {
        Ok(()) => ExitCode::SUCCESS,
        Err(what) => {
            eprintln!("{what}");
            ExitCode::FAILURE
        }
    }
}

fn run(options: &Options) -> Result<(), String> {
    let mut cuts = CrashTester::new()?;
    let bounds = Bounds::USUAL;
    if !options.acts.is_empty() {
        let named = |name: &String| {
            let act = WorkloadOp::ALL.into_iter().find(|act| format!("{act:?}") == *name);
            act.ok_or_else(|| format!("there is no {name}; there are {:?}", WorkloadOp::ALL))
        };
        let acts: Vec<WorkloadOp> = options.acts.iter().map(named).collect::<Result<_, _>>()?;
        cuts.of_workload(&acts, &bounds)?;
        cuts.of_recoveries(&acts, &bounds)?;
    } else {
        for operations in 1..=options.operations {
            for acts in all(operations) {
                cuts.of_workload(&acts, &bounds)?;
                if operations < 3 {
                    cuts.of_recoveries(&acts, &bounds)?;
                }
            }
            println!("up to {operations} operations: {}", cuts.totals());
        }
    }
    println!("{}", cuts.totals());
    Ok(())
}
