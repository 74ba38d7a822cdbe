//! The checks other than tests: formatting, lints, rustdoc, the absence of `std` and `alloc` in the
//! core, the image's audit, the package, and short runs of the simulator and the fuzzers.

use crate::ci::timetable::Timetable;
use crate::image::{self, PACKAGE};
use crate::package;
use crate::stress::fuzz;
use crate::tools::{
    Failure, Tool, Tools, build_test_program, cargo, output, root, succeed, target,
};
use std::fs;
use std::ops::Range;
use std::path::Path;
use std::process::Command;

/// Crates that must do without std and without an allocator, with everything they depend on.
const BARE: [&str; 3] = ["outrider-hal", "outrider-core", PACKAGE];

/// Scenarios and their seeds. The simulator's own tests run seed 0 of these twice, and
/// `cargo xtask nightly` runs hundreds.
const SMOKE: [(&str, Range<u32>); 3] = [("server", 2..6), ("mount", 2..4), ("coherence", 2..4)];

const FLAKE8: Tool = Tool { program: "flake8", package: "flake8" };
const MYPY: Tool = Tool { program: "mypy", package: "mypy" };

/// Fuzzing time for each decoder. Each is also a test with a fixed number of inputs.
const FUZZ_SECONDS: u64 = 1;

/// Runs all checks; the first that fails ends it.
pub(crate) fn run(tools: &Tools) -> Result<(), Failure> {
    let times = Timetable::default();
    let done = tidy(&times);
    let done = done.and_then(|()| check_sources(tools, &times));
    let done = done.and_then(|()| check_programs(tools, &times));
    times.print();
    done
}

/// Runs the tidy and document tests, which need no other crate.
pub(crate) fn tidy(times: &Timetable) -> Result<(), Failure> {
    let mut tests = cargo();
    tests.args(["test", "--quiet", "--package", "outrider-tidy"]);
    times.time("tidy and document tests", || succeed("the tidy and document tests", &mut tests))
}

/// Runs the checks that need no built program, except the tidy test, and records their durations.
pub(crate) fn check_sources(tools: &Tools, times: &Timetable) -> Result<(), Failure> {
    times.time("format", || succeed("cargo fmt", cargo().args(["fmt", "--all", "--check"])))?;
    times.time("lints", lint_workspace)?;
    times.time("lints of the image", lint_image)?;
    times.time("Python lints", || lint_python(tools))?;
    times.time("documents", document)?;
    for package in BARE {
        check_features(package)?;
    }
    for dir in ["hal", "core", "unikernel"] {
        check_no_std(&root().join(dir).join("src"))?;
    }
    Ok(())
}

/// Runs the checks of built programs, and records their durations.
pub(crate) fn check_programs(tools: &Tools, times: &Timetable) -> Result<(), Failure> {
    if image::IS_BUILT_HERE {
        times.time("audit of the image", image::run)?;
    }
    times.time("the package", || package::uncompressed(tools, true).map(drop))?;
    times.time("the archiver's package", package::check_archiver)?;
    simulate(&SMOKE, times)?;
    times.time("fuzzing", || fuzz::run(&fuzz::Options::short(FUZZ_SECONDS)))
}

/// Runs these seeds of these scenarios.
pub(crate) fn simulate(seeds: &[(&str, Range<u32>)], times: &Timetable) -> Result<(), Failure> {
    // The dev build that came with the tests is fast enough; a release build would take longer.
    let sim = build_test_program("sim")?;
    for (scenario, seeds) in seeds {
        let mut run = Command::new(&sim);
        run.args(["--scenario", scenario, "--jobs", "2"]);
        run.args([format!("--seed={}", seeds.start), format!("--seeds={}", seeds.len())]);
        let what = format!("simulation of {scenario}");
        let printed = times.time(&what, || output(&what, &mut run))?;
        println!("{}", printed.lines().next().unwrap_or_default());
    }
    Ok(())
}

/// Cargo with a separate target folder, so that lints and test builds do not wait for each other.
fn lint_cargo() -> Command {
    let mut command = cargo();
    command.env("CARGO_TARGET_DIR", target().join("lints"));
    command
}

/// Runs clippy on these targets.
fn clippy(what: &str, targets: &[&str]) -> Result<(), Failure> {
    let mut clippy = lint_cargo();
    clippy.args(["clippy", "--quiet"]).args(targets).args(["--", "-D", "warnings"]);
    succeed(what, &mut clippy)
}

/// Lints everything but the image's program.
pub(crate) fn lint_workspace() -> Result<(), Failure> {
    clippy("cargo clippy", &["--all-targets"])
}

/// Lints the image's program, without the crates that [`lint_workspace`] covers. It compiles only
/// for x86-64.
pub(crate) fn lint_image() -> Result<(), Failure> {
    if !image::IS_BUILT_HERE {
        return Ok(());
    }
    let targets = [image::SELECTION.as_slice(), &["--no-deps", "--bins"]].concat();
    clippy("cargo clippy of the image", &targets)
}

/// Lints all Python files, and checks the types of those that control guests and Kubernetes.
pub(crate) fn lint_python(tools: &Tools) -> Result<(), Failure> {
    tools.need_all(&[FLAKE8, MYPY])?;
    let mut flake8 = Command::new(FLAKE8.program);
    // E203 rejects the usual spacing in slices.
    flake8.args(["--max-line-length=100", "--extend-ignore=E203", "tests"]);
    succeed("flake8", flake8.current_dir(root()))?;
    // One run each, because both have a module `main`.
    ["tests/guests", "tests/kubernetes"].iter().try_for_each(|folder| {
        let mut mypy = Command::new(MYPY.program);
        mypy.args(["--strict", "--no-error-summary", "--cache-dir=/dev/null", folder]);
        succeed("mypy", mypy.current_dir(root()))
    })
}

fn document() -> Result<(), Failure> {
    let doc = ["doc", "--quiet", "--no-deps"];
    let deny = ("RUSTDOCFLAGS", "-D warnings");
    succeed("cargo doc", lint_cargo().args(doc).env(deny.0, deny.1))?;
    if !image::IS_BUILT_HERE {
        return Ok(());
    }
    let mut image = lint_cargo();
    image.args(doc).args(image::SELECTION).env(deny.0, deny.1);
    succeed("cargo doc of the image", &mut image)
}

/// Checks that no dependency of `package` has its feature `std` or `alloc` enabled.
fn check_features(package: &str) -> Result<(), Failure> {
    let what = format!("the dependencies of {package}");
    let mut command = cargo();
    command.args(["tree", "--package", package, "--edges", "normal,no-proc-macro"]);
    command.args(["--prefix", "none", "--format", "{p} features:{f}", "--all-features"]);
    let tree = output(&what, &mut command)?;
    if !tree.contains("outrider-hal") {
        return Err(Failure(format!("{what} are not what this check expects:\n{tree}")));
    }
    for line in tree.lines() {
        let (name, features) = line.split_once(" features:").unwrap_or((line, ""));
        let features = features.trim_end_matches(" (*)");
        if let Some(feature) = features.split(',').find(|f| matches!(*f, "std" | "alloc")) {
            return Err(Failure(format!("{package} uses {name} with the feature {feature}")));
        }
    }
    Ok(())
}

/// Checks for `#![no_std]`. The tidy test checks the sources, and the image's audit what is linked.
fn check_no_std(dir: &Path) -> Result<(), Failure> {
    let lib = dir.join("lib.rs");
    let text =
        fs::read_to_string(&lib).map_err(|error| Failure(format!("{}: {error}", lib.display())))?;
    match text.contains("#![no_std]") {
        true => Ok(()),
        false => Err(Failure(format!("{} is not #![no_std]", dir.display()))),
    }
}
