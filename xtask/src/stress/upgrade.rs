//! A rolling upgrade: the servers and mounts of three hosts go over from one program to another,
//! each in turn, while the other mounts are worked on; and then back.
//!
//! ```text
//!   all run the old one -> each server -> each mount -> all run the new one
//!                       <- each mount  <- each server <-
//! ```
//!
//! # Invariants
//!
//! * While a server is replaced, every mount is in use. While a mount is replaced, the others are.
//! * What was acknowledged stays as it was, seen through every mount, whatever runs it.
//! * The check of either program finds nothing.
//! * However it ends, what was mounted is unmounted, and what was started is stopped.

use crate::cluster::mount::Mount;
use crate::cluster::process::{Farewell, Process};
use crate::cluster::volume::Volume;
use crate::cluster::{Interrupt, STOP_PATIENCE};
use crate::guest::Scratch;
use crate::tools::{
    Failure, Tools, build_program, build_test_program, cargo_build, output, root, succeed, target,
};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::thread;
use std::time::Duration;

/// Hosts, each with a server and a mount.
const HOSTS: u8 = 3;
/// The work goes on for so long before something is replaced, and afterwards.
const SETTLE: Duration = Duration::from_secs(2);
/// Time for the work to end, and to account for itself, beyond what it was given.
const WORK_PATIENCE: Duration = Duration::from_secs(120);
/// The first program that volumes were made with.
const FIRST: &str = "409f197588377ff51b8ee68018b1a789cb46ee83";

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// The old program: a file, or a commit of this repository, which is built.
    #[arg(long, value_name = "PROGRAM|COMMIT", default_value = FIRST)]
    from: String,
    /// How long the mounts are worked on while a server or a mount is replaced.
    #[arg(long, default_value_t = 10)]
    seconds: u32,
    /// What is drawn differs from seed to seed.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Build the programs without optimisation.
    #[arg(long)]
    dev: bool,
}

/// Upgrades a cluster, and takes it back.
pub(crate) fn run(tools: &Tools, options: &Options) -> Result<(), Failure> {
    tools.need_mounts()?;
    let old = old_program(&options.from, options.dev)?;
    let new = build_program(options.dev)?;
    let torture = build_test_program("torture")?;
    let interrupt = Interrupt::catch()?;
    let scratch = Scratch::new("upgrade").map_err(Failure)?;
    let volume = Volume::prepare(&old, &scratch.0.join("volume"), "1G", HOSTS)?;
    let mut cluster = Cluster {
        options,
        torture,
        interrupt,
        scratch: &scratch.0,
        volume,
        servers: BTreeMap::new(),
        mounts: BTreeMap::new(),
        steps: 0,
        seen: BTreeMap::new(),
    };
    for host in 0..HOSTS {
        cluster.serve(host, &old)?;
    }
    for host in 0..HOSTS {
        cluster.mount(host, &old)?;
    }
    for (program, name) in [(&new, "the new program"), (&old, "the old program")] {
        for host in 0..HOSTS {
            cluster.step(&format!("server {host} runs {name}"), Part::Server(host), program)?;
        }
        for host in 0..HOSTS {
            cluster.step(&format!("mount {host} runs {name}"), Part::Mount(host), program)?;
        }
        succeed("outrider check", Command::new(&new).arg("check").arg(&cluster.volume.path))?;
    }
    cluster.stop()?;
    for program in [&new, &old] {
        succeed("outrider check", Command::new(program).arg("check").arg(&cluster.volume.path))?;
    }
    println!(
        "upgrade: {} files are as they were acknowledged, in both directions",
        cluster.seen.len()
    );
    Ok(())
}

/// The file of this name, or the program of this commit.
fn old_program(from: &str, dev: bool) -> Result<PathBuf, Failure> {
    let file = Path::new(from);
    if file.is_file() {
        return file.canonicalize().map_err(|error| Failure(format!("{from}: {error}")));
    }
    let git = |args: &[&str]| {
        let mut git = Command::new("git");
        git.current_dir(root()).args(args);
        git
    };
    let commit = format!("{from}^{{commit}}");
    let commit = output("git rev-parse", &mut git(&["rev-parse", "--verify", "--quiet", &commit]));
    let commit = commit.map_err(|_| {
        Failure(format!("{from} is neither a program nor a commit that this clone has"))
    })?;
    let dir = target().join("upgrade").join(commit.trim());
    fs::create_dir_all(&dir).map_err(|error| failed(&dir, &error))?;
    let sources = dir.join("sources.tar");
    let mut archive = git(&["archive", "--output"]);
    succeed("git archive", archive.arg(&sources).arg(commit.trim()))?;
    succeed("tar", Command::new("tar").current_dir(&dir).arg("-xf").arg(&sources))?;
    let mut build = cargo_build();
    build.current_dir(&dir).args(["--locked", "--package", "outrider-hosted", "--bin", "outrider"]);
    build.arg("--target-dir").arg(dir.join("target"));
    if !dev {
        build.arg("--release");
    }
    succeed(&format!("building outrider of {from}"), &mut build)?;
    Ok(dir.join("target").join(if dev { "debug" } else { "release" }).join("outrider"))
}

/// What is replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Part {
    Server(u8),
    Mount(u8),
}

/// What runs, by its host.
struct Cluster<'a> {
    options: &'a Options,
    torture: PathBuf,
    interrupt: Interrupt,
    scratch: &'a Path,
    volume: Volume,
    servers: BTreeMap<u8, Process>,
    mounts: BTreeMap<u8, Mount>,
    steps: u32,
    /// Files that nobody changes any more, by their paths in a mount.
    seen: BTreeMap<PathBuf, Vec<u8>>,
}

impl Cluster<'_> {
    fn serve(&mut self, host: u8, program: &Path) -> Result<(), Failure> {
        let mut command = Command::new(program);
        command.args(["server", "--slot", &host.to_string()]).arg(&self.volume.path);
        let name = format!("server {host}");
        let server = Process::start(&name, &command, Farewell::Signal)?;
        self.servers.insert(host, server);
        Ok(())
    }

    fn mount(&mut self, host: u8, program: &Path) -> Result<(), Failure> {
        let name = format!("mount {host}");
        let dir = self.scratch.join(format!("host{host}-{}", self.steps));
        let mut mount = Mount::start(&name, program, &self.volume.path, dir, None)?;
        let ready = mount.wait(|| self.interrupt.came());
        self.mounts.insert(host, mount);
        ready
    }

    /// Replaces something under load, then looks whether all is there.
    fn step(&mut self, what: &str, part: Part, program: &Path) -> Result<(), Failure> {
        self.steps += 1;
        eprintln!("xtask: {what}");
        let dir = format!("step{}", self.steps);
        let others = self.mounts.iter().filter(|(host, _)| part != Part::Mount(**host));
        let places: Vec<PathBuf> = others.map(|(_, mount)| mount.dir.join(&dir)).collect();
        let first = places.first().expect("there are other mounts");
        fs::create_dir(first).map_err(|error| failed(first, &error))?;
        let work = self.work(&places)?;
        thread::sleep(SETTLE);
        let replaced = self.replace(part, program);
        let patience = match &replaced {
            Ok(()) => Duration::from_secs(self.options.seconds.into()) + WORK_PATIENCE,
            Err(_) => Duration::ZERO,
        };
        let ended = work.wait_or_kill(patience);
        replaced?;
        if self.interrupt.came() {
            return Err(Failure::new("interrupted"));
        }
        in_order("the work on the mounts", ended)?;
        self.account(&dir)
    }

    fn replace(&mut self, part: Part, program: &Path) -> Result<(), Failure> {
        match part {
            Part::Server(host) => {
                self.stop_server(host)?;
                self.serve(host, program)
            }
            Part::Mount(host) => {
                self.unmount(host)?;
                self.mount(host, program)
            }
        }
    }

    fn stop_server(&mut self, host: u8) -> Result<(), Failure> {
        let ended = self.servers.remove(&host).and_then(|server| server.end(STOP_PATIENCE));
        in_order(&format!("server {host}"), ended)
    }

    fn unmount(&mut self, host: u8) -> Result<(), Failure> {
        match self.mounts.remove(&host).is_none_or(Mount::end) {
            true => Ok(()),
            false => Err(Failure(format!("mount {host} did not leave in order"))),
        }
    }

    /// Starts work on these directories, which are one.
    fn work(&self, places: &[PathBuf]) -> Result<Process, Failure> {
        let mut command = Command::new("env");
        for (number, place) in places.iter().enumerate() {
            command.arg(format!("MNT{number}={}", place.display()));
        }
        let Options { seconds, seed, .. } = self.options;
        command.arg(&self.torture).arg("--source").arg(root().join("core/src"));
        command.args(["--seconds", &seconds.to_string()]);
        command.args(["--seed", &(seed + u64::from(self.steps)).to_string()]);
        Process::start("work", &command, Farewell::Signal)
    }

    /// Notes what this directory holds, and that all that was noted is there, through every mount.
    fn account(&mut self, dir: &str) -> Result<(), Failure> {
        for mount in self.mounts.values() {
            let mut found = BTreeMap::new();
            read(&mount.dir, Path::new(""), &mut found)?;
            if let Some((path, _)) =
                self.seen.iter().find(|(path, text)| found.get(*path) != Some(text))
            {
                let path = mount.dir.join(path);
                return Err(Failure(format!("{} is not what it was", path.display())));
            }
            found.retain(|path, _| path.starts_with(dir));
            if found.is_empty() {
                return Err(Failure(format!("{}/{dir} is empty", mount.dir.display())));
            }
            self.seen.append(&mut found);
        }
        Ok(())
    }

    /// Unmounts all, then stops all servers. What fails keeps nothing else from being ended.
    fn stop(&mut self) -> Result<(), Failure> {
        let mounts: Vec<u8> = self.mounts.keys().copied().collect();
        let left = mounts.into_iter().map(|host| self.unmount(host)).fold(Ok(()), Result::and);
        let servers: Vec<u8> = self.servers.keys().copied().collect();
        let stopped = servers.into_iter().map(|host| self.stop_server(host));
        stopped.fold(left, Result::and)
    }
}

impl Drop for Cluster<'_> {
    fn drop(&mut self) {
        if let Err(failure) = self.stop() {
            eprintln!("xtask: {failure}");
        }
    }
}

fn in_order(what: &str, ended: Option<ExitStatus>) -> Result<(), Failure> {
    match ended {
        Some(status) if status.success() => Ok(()),
        Some(status) => Err(Failure(format!("{what} ended: {status}"))),
        None => Err(Failure(format!("{what} did not end in time"))),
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
