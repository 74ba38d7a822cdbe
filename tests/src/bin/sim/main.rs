//! Runs simulated clusters, seed after seed, and stops at the first failure.
//!
//! ```text
//! sim [--scenario NAME] [--seed FIRST] [--seeds COUNT] [--jobs COUNT] [--twice] [--demand]
//!     [--minutes COUNT] [--hashes] [--pairs] [--trace]
//! sim --scenario mount --read-back [--seed FIRST] [--seeds COUNT]
//! sim --scenario NAME --goals
//! sim --script NAME
//! sim --mutants [--mutant NAME] [--jobs COUNT] [--scripts-only]
//! ```
//!
//! Built with debug assertions, it takes `--mutant NAME`: a clean run then shows a gap in
//! the checkers. `--mutants` runs every mutant against its script or seed, and prints the
//! violation.
//!
//! # Invariants
//!
//! * The exit status is 0 only if every run was clean and, with `--demand`, all faults and work
//!   that the scenario requires have occurred.
//! * Every failure, including a node's panic, prints the command that replays it.
//! * Each seed runs on one thread, and its result does not depend on the number of threads.

mod options;

use clap::Parser;
use options::Options;
use outrider_core::format::features::FEATURES;
use outrider_tests::fixtures::second_reader::{Agreed, agree};
use outrider_tests::scenario::events::pairs::Pairs;
use outrider_tests::scenario::{ALL, Report, Scenario, scripted};
use outrider_tests::sim::cluster::programs::CLIENTS;
use outrider_tests::sim::cluster::volume::volume;
use outrider_tests::sim::faults::Coverage;
use outrider_tests::sim::world::World;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::process::ExitCode;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Prefix of the line that reports the work done before a failure.
const WORK_BEFORE: &str = "work: ";

/// Work counters, summed over the seeds run so far.
static WORK: Mutex<BTreeMap<&str, u64>> = Mutex::new(BTreeMap::new());

/// The pairs of the seeds run so far.
static PAIRS: Mutex<Pairs> = Mutex::new(Pairs::new());

/// Stack size of a worker thread.
const STACK_BYTES: usize = 32 << 20;

std::thread_local! {
    /// The command that replays the seed that this thread runs.
    static REPLAY: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Formats the work done so far, as a measure of how hard a failure was to find.
fn work_so_far() -> String {
    let work = WORK.lock().map(|work| work.clone()).unwrap_or_default();
    let count = |what| work.get(what).copied().unwrap_or_default();
    let [commits, crashes, steps] = ["commits confirmed", "crashes", "steps"].map(count);
    format!("{WORK_BEFORE}{commits} commits, {crashes} crashes, {steps} steps")
}

fn add_work(report: &Report) {
    if let Ok(mut work) = WORK.lock() {
        for (what, count) in &report.work {
            *work.entry(what).or_default() += count;
        }
    }
}

fn main() -> ExitCode {
    let options = Options::parse();
    let scenarios: Vec<&Scenario> = match &options.scenario {
        None => ALL.iter().collect(),
        Some(name) => match Scenario::find(name) {
            Some(scenario) => vec![scenario],
            None => {
                let names: Vec<&str> = ALL.iter().map(|scenario| scenario.name).collect();
                eprintln!("there is no scenario {name}; there are {}", names.join(", "));
                return ExitCode::FAILURE;
            }
        },
    };
    #[cfg(debug_assertions)]
    if let Err(what) = activate_mutant(&options) {
        eprintln!("{what}");
        return ExitCode::FAILURE;
    }
    #[cfg(debug_assertions)]
    if options.mutants {
        return matrix::run(&options);
    }
    if options.goals {
        for (what, count) in scenarios.iter().flat_map(|scenario| scenario.all_goals()) {
            println!("  {what:<30}{count:>14}");
        }
        return ExitCode::SUCCESS;
    }
    name_seeds_of_panics();
    if let Some(name) = &options.with {
        let Some(feature) = FEATURES.iter().find(|feature| feature.name == name) else {
            eprintln!("there is no feature {name:?}");
            return ExitCode::FAILURE;
        };
        outrider_tests::scenario::features::add_to_all(feature.bit);
    }
    outrider_util::panics::abort_on_panic();
    if let Some(name) = &options.script {
        return run_script(name);
    }
    let share = options.minutes.map(|all| Duration::from_mins(all.into()) / scenarios.len() as u32);
    let mut is_complete = options.scenario.is_none();
    for scenario in scenarios {
        match run_seeds(scenario, &options, share) {
            Ok(has_run_all) => is_complete &= has_run_all,
            Err(what) => {
                eprintln!("{what}");
                return ExitCode::FAILURE;
            }
        }
    }
    if options.pairs { print_pairs(options.demand && is_complete) } else { ExitCode::SUCCESS }
}

/// Prints the table of pairs. Fails if a demanded pair has never occurred.
fn print_pairs(demands_all: bool) -> ExitCode {
    let pairs = PAIRS.lock().unwrap_or_else(PoisonError::into_inner);
    println!("{pairs}");
    let missing = pairs.missing();
    if demands_all && !missing.is_empty() {
        eprintln!("these pairs never occurred: {missing:?}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

/// Activates the requested mutant on this thread.
#[cfg(debug_assertions)]
fn activate_mutant(options: &Options) -> Result<(), String> {
    use outrider_core::mutant::{Mutant, activate};
    let Some(name) = &options.mutant else { return Ok(()) };
    let named = Mutant::ALL.iter().find(|mutant| format!("{mutant:?}") == *name);
    let mutant = named.ok_or(format!("there is no mutant {name}; there are {:?}", Mutant::ALL))?;
    activate(Some(*mutant));
    Ok(())
}

/// Installs a panic hook that prints the command that replays the seed.
fn name_seeds_of_panics() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        if let Some(replay) = REPLAY.with_borrow(Option::clone) {
            eprintln!("{replay}");
            eprintln!("{}", work_so_far());
        }
    }));
}

/// Runs a scripted scenario, and prints its violation, if any.
fn run_script(name: &str) -> ExitCode {
    let Some(script) = scripted::ALL.iter().find(|script| script.name == name) else {
        let names: Vec<&str> = scripted::ALL.iter().map(|script| script.name).collect();
        eprintln!("there is no script {name:?}; there are {names:?}");
        return ExitCode::FAILURE;
    };
    match (script.run)() {
        Ok(()) => ExitCode::SUCCESS,
        Err(violation) => {
            eprintln!("{name}: {violation}");
            ExitCode::FAILURE
        }
    }
}

/// Progress and totals of a scenario's seeds.
struct Seeds {
    next: u64,
    end: u64,
    deadline: Option<Instant>,
    coverage: Coverage,
    work: BTreeMap<&'static str, u64>,
    agreed: Agreed,
    failure: Option<String>,
}

/// Runs seeds until none is left or one has failed.
fn run_some(scenario: &'static Scenario, options: &Options, seeds: &Mutex<Seeds>) {
    fn lock(seeds: &Mutex<Seeds>) -> MutexGuard<'_, Seeds> {
        seeds.lock().unwrap_or_else(PoisonError::into_inner)
    }
    #[cfg(debug_assertions)]
    activate_mutant(options).expect("the main thread has checked the name");
    loop {
        let seed = {
            let mut seeds = lock(seeds);
            let is_late = seeds.deadline.is_some_and(|deadline| deadline <= Instant::now());
            if seeds.next == seeds.end
                || is_late && seeds.next > options.seed
                || seeds.failure.is_some()
            {
                return;
            }
            seeds.next += 1;
            seeds.next - 1
        };
        let result = run_seed(scenario, seed, options);
        let mut seeds = lock(seeds);
        match result {
            Ok((report, agreed)) => {
                seeds.coverage.add(&report.coverage);
                seeds.agreed.add(agreed);
                for (what, count) in &report.work {
                    *seeds.work.entry(what).or_default() += count;
                }
                if options.hashes || options.seeds == 1 {
                    println!("{} seed {seed}: trace hash {:016x}", scenario.name, report.hash);
                }
            }
            Err(what) => seeds.failure = seeds.failure.take().or(Some(what)),
        }
    }
}

/// Runs a scenario's seeds, and prints the work and fault counters. Returns whether it had the
/// time for all seeds.
fn run_seeds(
    scenario: &'static Scenario,
    options: &Options,
    time_limit: Option<Duration>,
) -> Result<bool, String> {
    let seeds = Mutex::new(Seeds {
        next: options.seed,
        end: options.seed.saturating_add(options.seeds),
        deadline: time_limit.map(|limit| Instant::now() + limit),
        coverage: Coverage::new(),
        work: BTreeMap::new(),
        agreed: Agreed::default(),
        failure: None,
    });
    std::thread::scope(|scope| -> Result<(), String> {
        for _ in 0..options.jobs {
            let thread = std::thread::Builder::new().stack_size(STACK_BYTES);
            let run = || run_some(scenario, options, &seeds);
            thread
                .spawn_scoped(scope, run)
                .map_err(|error| format!("cannot start a thread: {error}"))?;
        }
        Ok(())
    })?;
    let Seeds { next, end, coverage, work, agreed, failure, .. } =
        seeds.into_inner().unwrap_or_else(PoisonError::into_inner);
    if let Some(failure) = failure {
        return Err(failure);
    }
    println!("{}: {} seeds from {}, all clean", scenario.name, next - options.seed, options.seed);
    for (what, count) in &work {
        println!("  {what:<30}{count:>12}");
    }
    if options.read_back {
        let Agreed { paths, items, runs } = agreed;
        println!("both readers agree: {paths} paths, {items} items in {runs} runs");
    }
    println!("faults that happened:\n{}", coverage.report());
    if next < end {
        println!("{}: the time is over, so nothing is demanded", scenario.name);
        return Ok(false);
    }
    let undone = |what: &&&str| work.get(**what).is_none_or(|count| *count == 0);
    let undone: Vec<_> = scenario.required_work.iter().filter(undone).collect();
    if options.demand && !undone.is_empty() {
        return Err(format!("{}: required work never occurred: {undone:?}", scenario.name));
    }
    let missing = coverage.missing((scenario.required_faults)());
    if options.demand && !missing.is_empty() {
        return Err(format!("{}: required faults never occurred: {missing:?}", scenario.name));
    }
    Ok(true)
}

/// Compares what both readers find on a world's disk.
fn read_back(world: &World) -> Result<Agreed, String> {
    let image = world.disk().image();
    let volume = volume(&image).ok_or("no volume")?;
    agree(&image, &volume, CLIENTS)
}

fn run_seed(
    scenario: &'static Scenario,
    seed: u64,
    options: &Options,
) -> Result<(Report, Agreed), String> {
    let replay = format!(
        "replay: cargo run --bin sim -- --scenario {} --seed {seed}{} --trace",
        scenario.name,
        options.with.as_ref().map_or(String::new(), |name| format!(" --with {name}"))
    );
    REPLAY.set(Some(replay.clone()));
    let mut agreed = Agreed::default();
    let mut world = (scenario.world)(seed);
    if options.trace {
        world.trace_mut().print_lines();
    }
    let report = scenario.run(&mut world);
    add_work(&report);
    PAIRS.lock().unwrap_or_else(PoisonError::into_inner).add(scenario, seed, &report);
    if let Some(violation) = &report.violation {
        eprintln!("{}", work_so_far());
        return Err(format!("{} seed {seed}: {violation}\n{replay}", scenario.name));
    }
    if options.read_back {
        agreed.add(read_back(&world).map_err(|what| format!("seed {seed}: {what}\n{replay}"))?);
    }
    if options.twice {
        // The first world is still allocated, so addresses differ between the two.
        let again = scenario.run(&mut (scenario.world)(seed));
        if again.hash != report.hash {
            let line = first_difference(scenario, seed);
            return Err(format!(
                "{} seed {seed}: two runs differ: {line}\n{replay}",
                scenario.name
            ));
        }
    }
    REPLAY.set(None);
    Ok((report, agreed))
}

/// Runs the seed twice more with text traces, and returns the first differing lines.
fn first_difference(scenario: &Scenario, seed: u64) -> String {
    let worlds = [(); 2].map(|()| {
        let mut world = (scenario.world)(seed);
        world.trace_mut().keep_lines();
        scenario.run(&mut world);
        world
    });
    let [one, two] = worlds.each_ref().map(|world| world.trace().lines());
    let differ = one.iter().zip(two).find(|(one, two)| one != two);
    match differ {
        Some((one, two)) => format!("\n  {one}\n  {two}"),
        None => "not reproducible".to_owned(),
    }
}

/// Runs the mutation matrix. Each mutant gets its own processes, because some panic or hang.
#[cfg(debug_assertions)]
mod matrix {
    use super::{Options, WORK_BEFORE};
    use outrider_core::mutant::Mutant;
    use outrider_tests::scenario::mutation_matrix::{Detector, detector};
    use std::collections::BTreeSet;
    use std::io::Read;
    use std::process::{Command, ExitCode, Stdio};
    use std::sync::Mutex;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::{Duration, Instant};

    /// Time allowed for catching one mutant.
    const TIMEOUT: Duration = Duration::from_secs(900);
    /// The number of seeds that are searched, from the listed one on.
    const SEEDS_MAX: u64 = 200;

    /// Runs the mutants, and prints what caught each.
    pub(super) fn run(options: &Options) -> ExitCode {
        let (next, missed) = (AtomicUsize::new(0), AtomicUsize::new(0));
        let work = || {
            while let Some(mutant) = Mutant::ALL.get(next.fetch_add(1, Ordering::Relaxed)) {
                let name = format!("{mutant:?}");
                let is_wanted =
                    !options.scripts_only || matches!(detector(*mutant), Detector::Script(_));
                if is_wanted && options.mutant.as_ref().is_none_or(|only| *only == name) {
                    let caught = catch(&name, detector(*mutant), options);
                    missed.fetch_add(caught.is_none().into(), Ordering::Relaxed);
                    println!("{name:<30}{}", caught.as_deref().unwrap_or("NOT CAUGHT"));
                }
            }
        };
        std::thread::scope(|scope| (0..options.jobs).for_each(|_| drop(scope.spawn(work))));
        match missed.into_inner() {
            0 => ExitCode::SUCCESS,
            missed => {
                eprintln!("{missed} mutants were not caught");
                ExitCode::FAILURE
            }
        }
    }

    /// Runs a mutant's detector. Returns a description of the catch, if there is one.
    fn catch(mutant: &str, detector: Detector, options: &Options) -> Option<String> {
        match detector {
            Detector::Hosted(test) => Some(format!("left to the unit test {test}")),
            Detector::Core(test) => Some(format!("left to the core's test {test}")),
            Detector::Test(test) => Some(format!("left to the test {test}")),
            Detector::Seed(scenario, seed) => search(mutant, scenario.name, seed),
            Detector::Script(script) => {
                let arguments = ["--script", script.name];
                let found = found(mutant, &arguments, &format!("{}: ", script.name))?;
                (options.scripts_only || is_clean(&arguments))
                    .then(|| format!("{:?}: {}", script.name, found.output))
            }
        }
    }

    /// Searches for a seed that fails only with the mutant.
    fn search(mutant: &str, scenario: &str, listed: u64) -> Option<String> {
        let (mut first, end) = (listed, listed + SEEDS_MAX);
        loop {
            let [from, count] = [first, end - first].map(|number| number.to_string());
            let arguments = ["--scenario", scenario, "--seed", &from, "--seeds", &count];
            let Found { seed, output } = found(mutant, &arguments, &format!("{scenario} seed "))?;
            let seed = seed?;
            if is_clean(&["--scenario", scenario, "--seed", &seed.to_string()]) {
                let note = if seed == listed { "" } else { "NEW SEED: " };
                return Some(format!("{note}{scenario} {output}"));
            }
            first = seed + 1;
        }
    }

    /// Whether this run passes without a mutant. A run that has passed is not repeated.
    fn is_clean(arguments: &[&str]) -> bool {
        static PASSED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
        let passed = || PASSED.lock().expect("a panic ends the run");
        let run = arguments.join(" ");
        if passed().contains(&run) {
            return true;
        }
        let output =
            std::env::current_exe().and_then(|sim| Command::new(sim).args(arguments).output());
        let is_clean = output.is_ok_and(|output| output.status.success());
        if is_clean {
            passed().insert(run);
        } else {
            eprintln!("{run}: fails without a mutant");
        }
        is_clean
    }

    /// A failure that a child process reported.
    struct Found {
        /// The failing seed, if any.
        seed: Option<u64>,
        /// The violation, and the work done before it.
        output: String,
    }

    /// Runs a child process with the mutant, and returns its failure. `before` is the prefix of a
    /// violation's line.
    fn found(mutant: &str, arguments: &[&str], before: &str) -> Option<Found> {
        let mut child = Command::new(std::env::current_exe().ok()?)
            .args(["--mutant", mutant])
            .args(arguments)
            .env("RUST_BACKTRACE", "0")
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .ok()?;
        let end = Instant::now() + TIMEOUT;
        let status = loop {
            match child.try_wait().ok()? {
                Some(status) => break status,
                None if Instant::now() > end => {
                    child.kill().and_then(|()| child.wait()).ok()?;
                    return None;
                }
                None => std::thread::sleep(Duration::from_millis(20)),
            }
        };
        let mut output = String::new();
        child.stderr.take()?.read_to_string(&mut output).ok()?;
        if status.success() {
            return None;
        }
        let work = output.lines().find_map(|line| line.strip_prefix(WORK_BEFORE));
        let seed = output.lines().find_map(|line| Some(line.split_once("--seed ")?.1));
        let seed = seed.and_then(|seed| seed.split(' ').next()?.parse().ok());
        // A panic prints its location on one line and its message on the next.
        let panic = || output.lines().skip_while(|line| !line.contains("panicked at")).nth(1);
        let what = output.lines().find_map(|line| line.strip_prefix(before)).or_else(panic)?;
        let of_seed = what.split_once(": ").filter(|(seed, _)| seed.parse::<u64>().is_ok());
        let what: String = of_seed.map_or(what, |of_seed| of_seed.1).chars().take(120).collect();
        let number = seed.map(|seed: u64| format!("seed {seed}"));
        let parts = [number.as_deref(), work, Some(&what)];
        let output = parts.into_iter().flatten().collect::<Vec<_>>().join(", ");
        Some(Found { seed, output })
    }
}
