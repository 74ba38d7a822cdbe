//! A rolling upgrade: the servers and mounts of three hosts are replaced one at a time, under load.
//!
//! ```text
//!   all run the old program -> each host reloads its mount, and restarts its server
//!                           -> each mount is mounted again -> further features are enabled
//! ```
//!
//! # Invariants
//!
//! * While a server is replaced or a mount reloaded, every mount is in use. While a mount is
//!   replaced, the others are.
//! * Every acknowledged file stays unchanged, read through any mount of either version.
//! * On every exit path, all mounts are unmounted and all started processes are stopped.

use crate::interrupt::Interrupt;
use crate::tools::{
    Failure, PYTHON, Profile, Tools, build_program, cargo_build, output, root, succeed, target,
};
use outrider_cluster::machine::Scratch;
use outrider_cluster::process::{Log, Process};
use outrider_cluster::volume::Volume;
use outrider_cluster::{Cluster, Node};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::Duration;

/// Number of hosts, each with a server and a mount.
const HOSTS: u8 = 3;
/// Time that the workload runs before a node is replaced.
const WARM_UP: Duration = Duration::from_secs(2);
/// Timeout for the workload to verify its files and exit, in addition to its duration.
const WORK_TIMEOUT: Duration = Duration::from_secs(120);
/// The features that the last step enables.
const NEW_FEATURES: [&str; 4] = ["wire-encryption", "clones", "snapshots", "checksums"];
/// The commit of the release from which a running cluster can be upgraded.
pub(crate) const PREVIOUS_RELEASE: &str = "c7855479";

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// The old program: a file, or a commit of this repository, which is built.
    #[arg(long, value_name = "PROGRAM|COMMIT", default_value = PREVIOUS_RELEASE)]
    from: String,
    /// Duration of the workload for each replaced server or mount.
    #[arg(long, default_value_t = 10)]
    seconds: u32,
    /// Seed for the random choices.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Use the tests' quick build of the programs.
    #[arg(long)]
    dev: bool,
}

/// Upgrades a cluster.
pub(crate) fn run(tools: &Tools, options: &Options) -> Result<(), Failure> {
    tools.need_mounts()?;
    tools.need(&PYTHON)?;
    let old = old_program(&options.from, options.dev)?;
    let new = build_program(Profile::Release.unless_dev(options.dev))?;

    let interrupt = Interrupt::catch()?;
    let volume = Volume::new(&old, Scratch::new("upgrade").map_err(Failure)?);
    volume.format(HOSTS, &["-s", "1G"])?;
    let device = volume.device();
    let check = || succeed("outrider check", Command::new(&new).arg("check").arg(&device));
    let mut cluster = Cluster::new(volume, HOSTS, HOSTS.into(), interrupt);
    cluster.mounts.iter_mut().try_for_each(|mount| install(mount, &old))?;
    cluster.start()?;

    // In this order, new mounts meet an old leader, and old mounts can meet a new one.
    let mut upgrade = Upgrade { options, cluster, steps: 0, seen: BTreeMap::new() };
    for host in 0..HOSTS.into() {
        upgrade.step(&format!("mount {host} is reloaded"), Part::Reload(host), &new)?;
        upgrade.step(&format!("server {host} is restarted"), Part::Server(host), &new)?;
    }
    check()?;

    for host in 0..HOSTS.into() {
        upgrade.step(&format!("mount {host} is mounted again"), Part::Mount(host), &new)?;
    }
    upgrade.step("further features are enabled", Part::Features, &new)?;
    upgrade.cluster.stop()?;
    check()?;
    println!("upgrade: {} acknowledged files are intact", upgrade.seen.len());
    Ok(())
}

/// The path of the old program: the file `from`, or a build of the commit `from`.
fn old_program(from: &str, dev: bool) -> Result<PathBuf, Failure> {
    let file = Path::new(from);
    if file.is_file() {
        return file.canonicalize().map_err(|error| Failure(format!("{from}: {error}")));
    }
    Ok(build_commit(from, dev, &[("outrider", "outrider-hosted")])?.join("outrider"))
}

/// Builds programs of a commit, each given with its crate. Returns their directory.
pub(crate) fn build_commit(
    from: &str,
    dev: bool,
    programs: &[(&str, &str)],
) -> Result<PathBuf, Failure> {
    let git = |args: &[&str]| {
        let mut git = Command::new("git");
        git.current_dir(root()).args(args);
        git
    };
    let commit = format!("{from}^{{commit}}");
    let commit = output("git rev-parse", &mut git(&["rev-parse", "--verify", "--quiet", &commit]));
    let commit = commit
        .map_err(|_| Failure(format!("{from} is neither a program nor a commit of this clone")))?;
    let dir = target().join("upgrade").join(commit.trim());
    fs::create_dir_all(&dir).map_err(|error| failed(&dir, &error))?;
    let sources = dir.join("sources.tar");
    let mut archive = git(&["archive", "--output"]);
    succeed("git archive", archive.arg(&sources).arg(commit.trim()))?;
    succeed("tar", Command::new("tar").current_dir(&dir).arg("-xf").arg(&sources))?;
    let mut build = cargo_build();
    build.current_dir(&dir).arg("--locked");
    build.args(programs.iter().flat_map(|&(name, package)| ["--package", package, "--bin", name]));
    build.arg("--target-dir").arg(dir.join("target"));
    if !dev {
        build.arg("--release");
    }
    succeed(&format!("building outrider of {from}"), &mut build)?;
    Ok(dir.join("target").join(if dev { "debug" } else { "release" }))
}

/// What a step changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Part {
    Server(usize),
    Mount(usize),
    /// The program of a mount, which stays mounted.
    Reload(usize),
    /// The volume, which gets the [`NEW_FEATURES`].
    Features,
}

/// The cluster, and what the steps so far have written.
struct Upgrade<'a> {
    options: &'a Options,
    cluster: Cluster,
    steps: u32,
    /// The contents of the files of finished steps, by their paths in a mount.
    seen: BTreeMap<PathBuf, Vec<u8>>,
}

impl Upgrade<'_> {
    /// Replaces one node under load, then verifies all files.
    fn step(&mut self, what: &str, part: Part, program: &Path) -> Result<(), Failure> {
        self.steps += 1;
        eprintln!("xtask: {what}");
        let dir = format!("step{}", self.steps);
        let others =
            self.cluster.mounts.iter().enumerate().filter(|(host, _)| part != Part::Mount(*host));
        let places: Vec<PathBuf> = others.map(|(_, mount)| mount.at.join(&dir)).collect();
        let first = places.first().expect("there are other mounts");
        fs::create_dir(first).map_err(|error| failed(first, &error))?;
        let work = self.work(&places)?;
        thread::sleep(WARM_UP);
        let replaced = self.replace(part, program);
        let timeout = match &replaced {
            Ok(()) => Duration::from_secs(self.options.seconds.into()) + WORK_TIMEOUT,
            Err(_) => Duration::ZERO,
        };
        let ended = work.wait_or_kill(timeout, || false);
        replaced?;
        if self.cluster.interrupt.is_requested() {
            return Err(Failure::new("interrupted"));
        }
        match ended {
            Some(status) if status.success() => self.verify(&dir),
            Some(status) => Err(Failure(format!("the workload exited: {status}"))),
            None => Err(Failure::new("the workload did not exit in time")),
        }
    }

    fn replace(&mut self, part: Part, program: &Path) -> Result<(), Failure> {
        match part {
            Part::Server(host) => {
                let server = &mut self.cluster.servers[host];
                server.stop()?;
                server.program = program.into();
                server.start()
            }
            Part::Mount(host) => {
                let mount = &mut self.cluster.mounts[host];
                mount.stop()?;
                install(mount, program)?;
                mount.start()?;
                mount.wait_mounted()
            }
            Part::Reload(host) => reload(&mut self.cluster.mounts[host], program),
            Part::Features => NEW_FEATURES.into_iter().try_for_each(|feature| {
                let mut enable = Command::new(program);
                enable.args(["enable", feature]).arg(self.cluster.volume.device());
                succeed("outrider enable", &mut enable)
            }),
        }
    }

    /// Starts the workload on one directory, given by its path on each mount.
    fn work(&self, places: &[PathBuf]) -> Result<Process, Failure> {
        let Options { seconds, seed, .. } = self.options;
        let mut command = Command::new(PYTHON.program);
        command.arg("-B").arg(root().join("tests/scripts/upgrade_load.py"));
        command.args([seconds.to_string(), (seed + u64::from(self.steps)).to_string()]);
        command.args(places);
        Process::supervise("work", &command, &Log::Printed)
    }

    /// Verifies the recorded files through every mount, and records those in `dir`.
    fn verify(&mut self, dir: &str) -> Result<(), Failure> {
        for mount in &self.cluster.mounts {
            let mut found = BTreeMap::new();
            read(&mount.at, Path::new(""), &mut found)?;
            if let Some((path, _)) =
                self.seen.iter().find(|(path, text)| found.get(*path) != Some(text))
            {
                let path = mount.at.join(path);
                return Err(Failure(format!("{} has changed or is missing", path.display())));
            }
            found.retain(|path, _| path.starts_with(dir));
            if found.is_empty() {
                return Err(Failure(format!("{}/{dir} is empty", mount.at.display())));
            }
            self.seen.append(&mut found);
        }
        Ok(())
    }
}

/// Replaces the file from which a mount is started, as a package does.
fn install(mount: &mut Node, program: &Path) -> Result<(), Failure> {
    let dir = mount.at.with_extension("bin");
    let copy = dir.join("outrider.new");
    mount.program = dir.join("outrider");
    fs::create_dir_all(&dir)
        .and_then(|()| fs::copy(program, &copy))
        .and_then(|_| fs::rename(&copy, &mount.program))
        .map_err(|error| failed(&mount.program, &error))
}

fn reload(mount: &mut Node, program: &Path) -> Result<(), Failure> {
    install(mount, program)?;
    succeed("outrider reload", Command::new(&mount.program).arg("reload").arg(&mount.at))?;
    // The link of a replaced file ends with " (deleted)".
    let running = mount.pid().and_then(|pid| fs::read_link(format!("/proc/{pid}/exe")).ok());
    match running.is_some() && running == mount.program.canonicalize().ok() {
        true => Ok(()),
        false => Err(Failure(format!("{} runs {running:?} after its reload", mount.name))),
    }
}

/// Reads all files below a directory.
fn read(top: &Path, below: &Path, found: &mut BTreeMap<PathBuf, Vec<u8>>) -> Result<(), Failure> {
    let dir = top.join(below);
    for entry in fs::read_dir(&dir).map_err(|error| failed(&dir, &error))? {
        let entry = entry.map_err(|error| failed(&dir, &error))?;
        let (path, below) = (entry.path(), below.join(entry.file_name()));
        if entry.file_type().map_err(|error| failed(&path, &error))?.is_dir() {
            read(top, &below, found)?;
        } else {
            found.insert(below, fs::read(&path).map_err(|error| failed(&path, &error))?);
        }
    }
    Ok(())
}

fn failed(path: &Path, error: &std::io::Error) -> Failure {
    Failure(format!("{}: {error}", path.display()))
}
