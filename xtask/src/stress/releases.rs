//! Released behaviour as a test: the shell examples of each release's manual, and its tests of the
//! command line, run against the programs of this tree.
//!
//! * Both run under `tests/releases/confined.sh`, so they change nothing on this machine.
//! * `tests/releases/example.sh` has the setting and the check of each example.
//! * `tests/releases/VERSION.sed` adapts the tests of that and earlier versions to the intended
//!   differences. Each of its paragraphs quotes the words of the manual that announce one.
//! * `tests/releases/races.sed` narrows races in old tests, which still expect the same results.

use crate::stress::upgrade::RELEASES;
use crate::tools::{
    Failure, GETFATTR, IP, PYTHON, RSYNC, Tools, build_test_program, cargo, output, root, succeed,
    target,
};
use outrider_cluster::machine::Scratch;
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, fs};

/// The programs that examples and tests run.
const PROGRAMS: [&str; 2] = ["outrider", "outrider-archive"];
const EXAMPLE_TIMEOUT_S: u32 = 600;
const TESTS_TIMEOUT_S: u32 = 1800;
/// The exit code of `example.sh` for a block that it does not run.
const NOT_RUN: i32 = 77;

/// The tests of a release's command line.
struct Suite {
    /// The files that adapt them.
    edits: &'static str,
    /// The test programs, and the filters that select from them.
    targets: &'static str,
    filters: &'static str,
}

/// One for each of [`RELEASES`].
const SUITES: [Suite; RELEASES.len()] = [
    Suite {
        edits: "0.1.sed 0.2.sed 0.3.sed 0.4.sed 0.5.sed",
        targets: "outrider_program outrider_server tune check_live",
        filters: "",
    },
    Suite {
        edits: "0.1.sed 0.2.sed 0.3.sed 0.4.sed 0.5.sed",
        targets: "real",
        filters: "outrider_program:: outrider_server:: tune:: check_live:: changes:: fencing:: \
                  health:: json:: metrics:: mistakes:: named_volume:: odd_names:: remount:: \
                  snapshots::",
    },
    Suite { edits: "0.2.sed 0.3.sed 0.4.sed 0.5.sed", targets: "real", filters: "cli::" },
    Suite { edits: "0.2.sed 0.3.sed 0.4.sed 0.5.sed races.sed", targets: "real", filters: "cli::" },
    Suite {
        edits: "0.3.sed 0.4.sed 0.5.sed races.sed",
        targets: "real",
        filters: "cli:: exports::",
    },
    Suite {
        edits: "0.4.sed 0.5.sed races.sed",
        targets: "real",
        filters: "cli:: exports:: checksums:: clones:: snapshots::",
    },
    Suite {
        edits: "0.5.sed",
        targets: "real",
        filters: "cli:: exports:: checksums:: clones:: snapshots:: bad_data:: replicas::",
    },
];

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// The releases, by the start of their commits. The default is all.
    #[arg(value_name = "COMMIT")]
    commits: Vec<String>,
    /// Run only the examples; with TEXT, those that contain it.
    #[arg(long, value_name = "TEXT", num_args = 0..)]
    examples: Option<Vec<String>>,
    /// Run only the tests; with NAME, those whose names contain it.
    #[arg(long, value_name = "NAME", num_args = 0.., conflicts_with = "examples")]
    tests: Option<Vec<String>>,
    /// Test the programs in this directory, instead of building them.
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
}

/// Runs the examples and tests. A failure does not stop the remaining ones.
pub(crate) fn run(tools: &Tools, options: &Options) -> Result<(), Failure> {
    let is_known = |start: &&String| RELEASES.iter().any(|commit| commit.starts_with(*start));
    if let Some(unknown) = options.commits.iter().find(|start| !is_known(start)) {
        return Err(Failure(format!(
            "{unknown} is not a release; docs/releases/README.md lists them"
        )));
    }
    tools.need_mounts()?;
    tools.need_all(&[IP, PYTHON, RSYNC, GETFATTR])?;
    if options.programs.is_none() {
        PROGRAMS.iter().try_for_each(|name| build_test_program(name).map(drop))?;
    }
    let programs = options.programs.clone().unwrap_or_else(|| target().join("debug"));
    let (mut seen, mut failures) = (BTreeSet::new(), Vec::new());
    for (commit, suite) in RELEASES.iter().zip(&SUITES) {
        if !is_selected(&options.commits, |start| commit.starts_with(start)) {
            continue;
        }
        let release = Release::unpack(commit, suite, &programs)?;
        if options.tests.is_none() {
            let texts = options.examples.as_deref().unwrap_or_default();
            for (page, text) in release.examples()? {
                if is_selected(texts, |part| text.contains(part)) && seen.insert(text.clone()) {
                    failures.extend(release.run_example(&page, &text).err());
                }
            }
        }
        if options.examples.is_none() {
            let names = options.tests.as_deref().unwrap_or_default();
            let run = |program| release.run_tests(program, names).err();
            failures.extend(suite.targets.split(' ').filter_map(run));
        }
    }
    failures.iter().for_each(|failure| println!("releases: {failure}"));
    match failures.len() {
        0 if options.tests.is_none() && seen.is_empty() => Err(Failure::new("no example matches")),
        0 => Ok(()),
        count => Err(Failure(format!("{count} examples or test programs of releases failed"))),
    }
}

fn is_selected(wanted: &[String], matches: impl Fn(&str) -> bool) -> bool {
    wanted.is_empty() || wanted.iter().any(|text| matches(text))
}

/// The sources of a release, whose `target/debug` has the programs under test.
struct Release {
    name: &'static str,
    suite: &'static Suite,
    dir: PathBuf,
}

impl Release {
    fn unpack(
        commit: &'static str,
        suite: &'static Suite,
        programs: &Path,
    ) -> Result<Release, Failure> {
        // The old tests would build their own programs, and expect their own version number.
        const SCRIPT: &str = r#"commit=$1 dir=$2
            edits=$(cd tests/releases && cat /dev/null $3 && echo 's/env!("CARGO")/"true"/
                s/env!("CARGO_PKG_VERSION")/"'$4'"/')
            shift 4
            mkdir -p "$dir/target/debug/deps"
            cp --remove-destination "$@" "$dir/target/debug"
            [ -e "$dir/applied.sed" ] && [ "$(cat "$dir/applied.sed")" = "$edits" ] && exit
            git archive "$commit" | tar -xC "$dir"
            ln -sf /usr/bin/env "$dir/env"
            ln -sfn "$PWD/docs" "$dir/today"
            find "$dir/tests/tests" "$dir/tests/scripts" -type f -print0 |
                xargs -0 sed -i -e "$edits"
            printf %s "$edits" >"$dir/applied.sed""#;
        let name = &commit[..7];
        let dir = root().join(target()).join("releases").join(name);
        let programs = programs.canonicalize().map_err(|error| Failure::at(programs, error))?;
        let mut sh = Command::new("sh");
        sh.current_dir(root()).args(["-ec", SCRIPT, "sh", commit]).arg(&dir);
        sh.args([suite.edits, env!("CARGO_PKG_VERSION")]);
        succeed(&format!("unpacking {name}"), sh.args(PROGRAMS.map(|name| programs.join(name))))?;
        Ok(Release { name, suite, dir })
    }

    /// The examples of the pages for users, each with its page.
    fn examples(&self) -> Result<Vec<(String, String)>, Failure> {
        let mut list = Command::new("git");
        list.current_dir(root()).args(["ls-tree", "--name-only", self.name]);
        let files = output("git ls-tree", list.args(["README.md", "docs/", "docs/reference/"]))?;
        let mut all = Vec::new();
        for page in files.lines().filter(|file| file.ends_with(".md")) {
            let path = self.dir.join(page);
            let text = fs::read_to_string(&path).map_err(|error| Failure::at(&path, error))?;
            all.extend(examples(&text).into_iter().map(|example| (page.to_owned(), example)));
        }
        Ok(all)
    }

    fn run_example(&self, page: &str, text: &str) -> Result<(), Failure> {
        let what = format!("{} {page}: {:.50}", self.name, text.lines().next().unwrap_or_default());
        let (mut bash, _scratch) = confined(EXAMPLE_TIMEOUT_S)?;
        bash.current_dir(root()).args(["bash", "tests/releases/example.sh"]).env("EXAMPLE", text);
        bash.env("PROGRAMS", self.dir.join("target/debug"));
        let done = bash.env("XTASK", env::current_exe().map_err(Failure::new)?).output();
        let done = done.map_err(|error| Failure(format!("cannot run unshare: {error}")))?;
        let printed = String::from_utf8_lossy(&done.stdout);
        match done.status.code() {
            Some(0) => println!("{what} ... ok"),
            Some(NOT_RUN) => println!("{what} ... not run: {}", printed.trim_end()),
            _ => {
                println!("{what} ... FAILED\n{printed}{}", String::from_utf8_lossy(&done.stderr));
                return Err(Failure(format!("{what}: {}", done.status)));
            }
        }
        Ok(())
    }

    /// Builds a test program without optimisation. All releases share their dependencies.
    fn build_tests(&self, program: &str) -> Result<PathBuf, Failure> {
        let mut build = cargo();
        build.current_dir(self.dir.join("tests")).args(["build", "--locked", "--quiet"]);
        build.args(["--message-format=json-render-diagnostics", "--test", program]);
        let build_dir = self.dir.with_file_name("build");
        build.arg("--target-dir").arg(&build_dir);
        // From 0.3 on, scripts start their nodes through the release's own helper.
        let has_helper = self.dir.join("tests/cluster").exists();
        if has_helper {
            build.args(["--package=outrider-tests", "--package=outrider-cluster", "--bin=hosts"]);
        }
        // The wrapper's path keeps apart the crates of two releases with one version number.
        build.env("RUSTC_WORKSPACE_WRAPPER", self.dir.join("env")).env("CARGO_INCREMENTAL", "0");
        for (key, value) in [("OPT_LEVEL", "0"), ("DEBUG", "false"), ("PANIC", "unwind")] {
            build.env(format!("CARGO_PROFILE_DEV_{key}"), value);
        }
        let messages = output(&format!("building {program} of {}", self.name), &mut build)?;
        let mut messages = messages.lines().filter_map(|line| line.parse::<Value>().ok());
        let built = messages.find(|message| message["profile"]["test"] == true).unwrap_or_default();
        let built =
            built["executable"].as_str().ok_or_else(|| Failure::new("no test was built"))?;
        if has_helper {
            let (from, to) = (build_dir.join("debug/hosts"), self.dir.join("target/debug/hosts"));
            fs::copy(from, &to).map_err(|error| Failure::at(&to, error))?;
        }
        // Before 0.3, it looks for the programs in the directory above its own.
        let copy = self.dir.join("target/debug/deps").join(program);
        fs::copy(built, &copy).map_err(|error| Failure::at(&copy, error))?;
        Ok(copy)
    }

    /// Runs each test in a process of its own, so that no fork of one holds the files of another.
    fn run_tests(&self, program: &str, names: &[String]) -> Result<(), Failure> {
        const SCRIPT: &str = r#""$0" --list "$@" | sed -n 's/: test$//p' | xargs -n1 -P4 sh -c '
            log=$(mktemp)
            "$0" --exact --nocapture "$1" >$log 2>&1 && grep -q " 1 passed" $log &&
                    ! { [ "$CI" ] && grep -q "skipped: " $log; } &&
                exec echo "$1 ... ok" $(grep -o "skipped: .*" $log)
            echo "${1:-no test matches} ... FAILED"; cat $log; exit 1' "$0""#;
        let (mut tests, _scratch) = confined(TESTS_TIMEOUT_S)?;
        tests.current_dir(self.dir.join("tests")).args(["sh", "-c", SCRIPT]);
        tests.env("OUTRIDER_PROGRAMS", self.dir.join("target/debug"));
        tests.arg(self.build_tests(program)?).args(names);
        if names.is_empty() {
            tests.args(self.suite.filters.split_whitespace());
        }
        succeed(&format!("{} tests {program}", self.name), &mut tests)
    }
}

/// A command whose further arguments run confined, without this process's environment. The
/// directory must outlive it.
fn confined(timeout_s: u32) -> Result<(Command, Scratch), Failure> {
    let (scratch, target) = (Scratch::new("release").map_err(Failure)?, root().join(target()));
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh"]).arg(root().join("tests/releases/confined.sh")).arg(&scratch.0);
    command.arg(timeout_s.to_string()).arg(root()).arg(&target).arg("--").stdin(Stdio::null());
    command.env_clear().env("HOME", "/tmp");
    // The gate installs it there.
    let rclone = target.join("rclone/bin/rclone");
    command.envs(rclone.exists().then_some(("RCLONE", rclone)));
    command.envs(
        env::vars_os().filter(|(name, _)| name == "PATH" || name == "RCLONE" || name == "CI"),
    );
    Ok((command, scratch))
}

/// The code blocks of a page that may be shell commands. Those marked `sh` form one session.
fn examples(page: &str) -> Vec<String> {
    let (mut examples, mut session) = (Vec::new(), String::new());
    for block in page.split("```").skip(1).step_by(2) {
        match block.split_once('\n') {
            Some(("sh", text)) => session.push_str(text),
            Some(("" | "bash" | "console", text)) => examples.push(text.to_owned()),
            Some(_) | None => {}
        }
    }
    examples.extend((!session.is_empty()).then_some(session));
    examples
}

#[cfg(test)]
mod tests {
    use super::{SUITES, examples};

    #[test]
    fn shell_blocks_are_examples() {
        let page = "```sh\na\n```\nno\n```\nb\n```\n```rust\nno\n```\n```sh\nc\n```\n";
        assert_eq!(examples(page), ["b\n", "a\nc\n"]);
    }

    #[test]
    fn each_edit_of_an_old_test_quotes_the_manual() {
        let docs = crate::tools::root().join("docs");
        let releases = std::fs::read_dir(docs.join("releases")).unwrap();
        let others = ["operate/upgrade.md", "reference/features.md"].map(|page| docs.join(page));
        let pages = releases.map(|entry| entry.unwrap().path()).chain(others);
        let text: String = pages.map(|page| std::fs::read_to_string(page).unwrap()).collect();
        let page: Vec<&str> = text.split_whitespace().collect();

        for file in SUITES[0].edits.split(' ') {
            let path = crate::tools::root().join("tests/releases").join(file);
            for paragraph in std::fs::read_to_string(path).unwrap().split("\n\n") {
                let quote = paragraph.lines().next().and_then(|it| it.strip_prefix("# manual: "));
                assert!(quote.is_some_and(|quote| page.join(" ").contains(quote)), "{paragraph}");
            }
        }
    }
}
