//! The `mount` benchmark: file operations at full speed, on Outrider and on other file systems.
//!
//! # Invariants
//!
//! * The file systems take turns in each phase, and their backing files are on the same disk, so
//!   other load on the machine affects them all. Each ratio compares samples of the same round, and
//!   is reported with its quartiles.
//! * CPU time and context switches are the scheduler's counts for the workload threads and the
//!   serving processes. Kernel threads, and the programs that a phase starts, are not included.
//! * No rate is asserted. A stale read or a lost line fails the benchmark.
//! * On every exit path, all mounts are unmounted and all started processes are stopped.

mod applications;
mod cpu;
mod groups;
mod operations;
mod passthrough;
mod phases;
mod profile;
mod results;
mod systems;

use crate::interrupt::Interrupt;
use crate::tools::{self, Failure, Tools, build_program};
use clap::Parser;
use groups::{APPLICATIONS, GROUPS, Group, Placement};
use operations::{Place, Worker};
use outrider_cluster::machine::Scratch;
use phases::Phase;
use profile::Profile;
use results::Results;
use rustix::process::{Resource, getrlimit};
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;
use systems::System;

#[derive(Parser)]
#[command(name = "cargo xtask bench mount", about = "Compare a mount with other file systems")]
struct Options {
    /// Run only the groups of phases whose names contain one of these words: names, directories,
    /// small, synced, fresh, mounts, one, sharing, applications, large, transfers.
    phases: Vec<String>,
    /// Number of times that each phase is measured.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Duration of each phase.
    #[arg(long, value_name = "MS", default_value_t = 300)]
    phase_ms: u64,
    /// Also measure this `outrider` program, such as an older build; may be repeated.
    #[arg(long, value_name = "PROGRAM")]
    beside: Vec<PathBuf>,
    /// Also measure the same program with these mount options; may be repeated.
    #[arg(long, value_name = "OPTIONS")]
    beside_options: Vec<String>,
    /// Measure this `outrider` program, instead of building one.
    #[arg(long, value_name = "PROGRAM", conflicts_with = "dev")]
    program: Option<PathBuf>,
    /// Skip ext4 and passthrough_hp.
    #[arg(long)]
    alone: bool,
    /// Also print where the time of each phase goes: FUSE requests, and shares of the CPUs.
    #[arg(long)]
    profile: bool,
    /// Use the tests' quick build of the program.
    #[arg(long)]
    dev: bool,
}

/// Runs the benchmark and prints the results.
pub(crate) fn run(tools: &Tools, options: &[String]) -> Result<(), Failure> {
    let name = "cargo xtask bench mount".to_owned();
    let options = Options::try_parse_from(std::iter::once(&name).chain(options));
    let options = options.unwrap_or_else(|error| error.exit());
    let wanted = |group: &&Group| {
        let named = |word: &String| group.name.contains(word.as_str());
        options.phases.is_empty() || options.phases.iter().any(named)
    };
    let groups: Vec<&Group> = GROUPS.iter().filter(wanted).collect();
    if groups.is_empty() {
        return Err(Failure::new("no group of phases has that name; see --help"));
    }
    tools.need_mounts()?;
    let outrider = options
        .program
        .clone()
        .map_or_else(|| build_program(tools::Profile::Dist.unless_dev(options.dev)), Ok)?;
    let passthrough = if options.alone { None } else { passthrough::build() };
    let interrupt = Interrupt::catch()?;
    let scratch = Scratch::new("bench-mount").map_err(Failure)?;
    let sources = &scratch.0.join("sources.tar");
    if groups.iter().any(|group| group.name == APPLICATIONS) {
        applications::prepare(tools, sources)?;
    }
    let mut systems =
        vec![System::outrider("this mount", &outrider, "rw", &scratch.0.join("this"))?];
    for (number, other) in options.beside.iter().enumerate() {
        let name = other.file_name().unwrap_or_default().to_string_lossy();
        systems.push(System::outrider(
            &name,
            other,
            "rw",
            &scratch.0.join(format!("other{number}")),
        )?);
    }
    for (number, other) in options.beside_options.iter().enumerate() {
        let dir = scratch.0.join(format!("options{number}"));
        systems.push(System::outrider(other, &outrider, other, &dir)?);
    }
    if let Some(program) = &passthrough {
        let dir = scratch.0.join("passed");
        systems.push(System::passthrough("passthrough_hp", program, &dir)?);
    }
    if !options.alone {
        systems.push(System::ext4("ext4", &scratch.0.join("ext4"))?);
    }
    let mut results = Results::new(systems.iter().map(|system| system.name.clone()).collect());
    let time = Duration::from_millis(options.phase_ms);
    for round in 0..options.rounds {
        eprintln!("xtask: round {} of {}", round + 1, options.rounds);
        for group in &groups {
            for threads in group.threads {
                for turn in 0..systems.len() {
                    let index = (turn + round as usize) % systems.len();
                    let (threads, interrupt) = (*threads, &interrupt);
                    let mut run = Run { group, threads, time, sources, interrupt };
                    run.on(&mut systems[index], |phase, sample| {
                        results.add(group, phase, threads, index, sample);
                    })?;
                }
            }
        }
    }
    drop(systems);
    results.report(options.rounds, time).iter().for_each(|line| println!("{line}"));
    if options.profile {
        results.profiles().iter().for_each(|line| println!("{line}"));
    }
    if let Ok(took) = operations::bare_sync(&scratch.0.join("bare"), time) {
        println!("  the bare disk writes and flushes 4 KiB in {} us", took.as_micros());
    }
    Ok(())
}

/// The result of one phase.
#[derive(Debug, Clone, Copy)]
struct Sample {
    /// Operations a second.
    rate: f64,
    /// Microseconds of CPU time for each operation.
    cpu_time: f64,
    /// Context switches for each operation.
    switches: f64,
    /// The number of operations, and the time of the slowest thread.
    count: u64,
    took: Duration,
    /// The readings before and after.
    profile: [Profile; 2],
}

/// One run of a group of phases on one file system.
struct Run<'a> {
    group: &'a Group,
    threads: usize,
    time: Duration,
    sources: &'a Path,
    interrupt: &'a Interrupt,
}

impl Run<'_> {
    fn on(
        &mut self,
        system: &mut System,
        mut add: impl FnMut(&Phase, Sample),
    ) -> Result<(), Failure> {
        let top = Path::new(self.group.name);
        let top_dir = system.dirs[0].join(top);
        let fail = |error: std::io::Error| Failure(format!("{}: {error}", top_dir.display()));
        fs::create_dir(&top_dir).map_err(fail)?;
        let mut made = vec![0; self.threads];
        let mut last_host = 0;
        for phase in self.group.phases {
            if self.interrupt.is_requested() {
                return Err(Failure::new("interrupted"));
            }
            if phase.fresh || (phase.host > last_host && system.dirs.len() == 1) {
                system.remount()?;
            }
            last_host = last_host.max(phase.host);
            match self.phase(phase, system, top, &mut made) {
                Ok(sample) if phase.is_measured() => add(phase, sample),
                Ok(_) => {}
                // passthrough_hp supports neither direct writes nor punching holes.
                Err(error)
                    if matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported)
                        && system.below.is_some() => {}
                Err(error) => {
                    return Err(Failure(format!("{} on {}: {error}", phase.name, system.name)));
                }
            }
        }
        fs::remove_dir_all(&top_dir).map_err(fail)?;
        // Pending write-back must not disturb the next run.
        system.sync().map_err(fail)
    }

    /// Runs one phase on all threads.
    fn phase(
        &self,
        phase: &Phase,
        system: &System,
        top: &Path,
        made: &mut [u64],
    ) -> std::io::Result<Sample> {
        let mut workers = Vec::new();
        for thread in 0..self.threads {
            let (mount, dir) = match self.group.placement {
                Placement::Directories => (0, top.join(thread.to_string())),
                Placement::Mounts => (thread, top.join(thread.to_string())),
                Placement::OneDirectory => (thread, top.to_path_buf()),
            };
            let below = system.below.as_ref().map(|below| below.join(&dir));
            let on =
                |mount: usize| system.dirs[(phase.host + mount) % system.dirs.len()].join(&dir);
            let sources = self.sources.to_path_buf();
            let place = Place { dir: on(mount), remote: on(mount + 1), below, sources };
            workers.push(Worker::new(place, thread)?);
        }
        // passthrough_hp keeps a descriptor for each file.
        let files = getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX) / 10 * 9;
        let most = files / self.threads as u64;
        let (profile, before) = (system.profile()?, system.cpu()?);
        let done = thread::scope(|scope| {
            let threads: Vec<_> = workers
                .iter_mut()
                .zip(made)
                .map(|(worker, made)| scope.spawn(|| phase.run(worker, made, most, self.time)))
                .collect();
            threads
                .into_iter()
                .map(|thread| thread.join().expect("it does not panic"))
                .collect::<std::io::Result<Vec<_>>>()
        })?;
        let served = system.cpu()?.since(&before);
        let count: u64 = done.iter().map(|done| done.count).sum();
        let each = 1.0 / count.max(1) as f64;
        let asked = done.iter().fold(served, |sum, done| sum.plus(&done.cpu));
        Ok(Sample {
            rate: done.iter().map(|done| done.count as f64 / done.took.as_secs_f64()).sum(),
            cpu_time: asked.cpu_time.as_secs_f64() * 1e6 * each,
            switches: asked.switches as f64 * each,
            count,
            took: done.iter().map(|done| done.took).max().unwrap_or_default(),
            profile: [profile, system.profile()?],
        })
    }
}
