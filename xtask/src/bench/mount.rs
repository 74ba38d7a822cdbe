//! The benchmark `mount`: what programs do with files, as fast as they can, on a mount and on other
//! file systems.
//!
//! # Invariants
//!
//! * All file systems are measured in turn, phase by phase, on files that lie side by side: what
//!   else the machine does meets all of them. A ratio is one of neighbours in time, and stands with
//!   its quartiles.
//! * Processor time and switches of threads are those of the threads that ask and of the processes
//!   that answer, as the scheduler counts them. What the kernel does in threads of its own isn't in
//!   them.
//! * Nothing is asserted.
//! * However it ends, what was mounted is unmounted, and what was started is stopped.

mod figures;
mod passthrough;
mod phases;
mod spent;
mod systems;

use crate::cluster::Interrupt;
use crate::guest::Scratch;
use crate::tools::{Failure, Tools, build_program};
use clap::Parser;
use figures::Figures;
use phases::{CHAINS, Chain, Place, Spread, Step};
use rustix::process::{Resource, getrlimit};
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;
use systems::System;

#[derive(Parser)]
#[command(name = "cargo xtask bench mount", about = "Measures a mount beside other file systems")]
struct Options {
    /// Only groups of phases with one of these words in their names: names,
    /// directories, small, synced, fresh, mounts, one, large, transfers.
    phases: Vec<String>,
    /// How often each phase is measured.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// How long each phase takes.
    #[arg(long, value_name = "MS", default_value_t = 300)]
    phase_ms: u64,
    /// Measure another program `outrider` too, for instance one of before a change; repeatable.
    #[arg(long, value_name = "PROGRAM")]
    beside: Vec<PathBuf>,
    /// Leave ext4 and passthrough_hp out.
    #[arg(long)]
    alone: bool,
    /// Build the program without optimisation.
    #[arg(long)]
    dev: bool,
}

/// Measures, and prints what came of it.
pub(crate) fn run(tools: &Tools, options: &[String]) -> Result<(), Failure> {
    let name = "cargo xtask bench mount".to_owned();
    let options = Options::try_parse_from(std::iter::once(&name).chain(options));
    let options = options.unwrap_or_else(|error| error.exit());
    let wanted = |chain: &&Chain| {
        let named = |word: &String| chain.name.contains(word.as_str());
        options.phases.is_empty() || options.phases.iter().any(named)
    };
    let chains: Vec<&Chain> = CHAINS.iter().filter(wanted).collect();
    if chains.is_empty() {
        return Err(Failure::new("no phase has such a name; --help has them all"));
    }
    tools.need_mounts()?;
    let outrider = build_program(options.dev)?;
    let passthrough = if options.alone { None } else { passthrough::build() };
    let interrupt = Interrupt::catch()?;
    let scratch = Scratch::new("yardstick").map_err(Failure)?;
    let mut systems = vec![System::outrider("this mount", &outrider, &scratch.0.join("this"))?];
    for (number, other) in options.beside.iter().enumerate() {
        let name = other.file_name().unwrap_or_default().to_string_lossy();
        systems.push(System::outrider(&name, other, &scratch.0.join(format!("other{number}")))?);
    }
    if let Some(program) = &passthrough {
        let dir = scratch.0.join("passed");
        systems.push(System::passthrough("passthrough_hp", program, &dir)?);
    }
    if !options.alone {
        systems.push(System::ext4("ext4", &scratch.0.join("ext4"))?);
    }
    let mut figures = Figures::new(systems.iter().map(|system| system.name.clone()).collect());
    let time = Duration::from_millis(options.phase_ms);
    for round in 0..options.rounds {
        eprintln!("xtask: round {} of {}", round + 1, options.rounds);
        for chain in &chains {
            for threads in chain.threads {
                for turn in 0..systems.len() {
                    let index = (turn + round as usize) % systems.len();
                    let mut run = Run { chain, threads: *threads, time, interrupt: &interrupt };
                    run.on(&mut systems[index], |step, sample| {
                        figures.add(chain, step, *threads, index, sample);
                    })?;
                }
            }
        }
    }
    drop(systems);
    figures.report(options.rounds, time).iter().for_each(|line| println!("{line}"));
    if let Ok(took) = phases::bare_sync(&scratch.0.join("bare"), time) {
        println!("  the bare disk writes and flushes 4 KiB in {} us", took.as_micros());
    }
    Ok(())
}

/// What a phase came to.
#[derive(Debug, Clone, Copy)]
struct Sample {
    /// In a second.
    rate: f64,
    /// Microseconds of the processor for each.
    processor: f64,
    /// Switches of threads for each.
    switches: f64,
}

/// Some phases that follow each other, on one file system.
struct Run<'a> {
    chain: &'a Chain,
    threads: usize,
    time: Duration,
    interrupt: &'a Interrupt,
}

impl Run<'_> {
    fn on(
        &mut self,
        system: &mut System,
        mut add: impl FnMut(&Step, Sample),
    ) -> Result<(), Failure> {
        let top = Path::new(self.chain.name);
        let top_dir = system.dirs[0].join(top);
        let fail = |error: std::io::Error| Failure(format!("{}: {error}", top_dir.display()));
        fs::create_dir(&top_dir).map_err(fail)?;
        let mut made = vec![0; self.threads];
        for step in self.chain.steps {
            if self.interrupt.came() {
                return Err(Failure::new("interrupted"));
            }
            if step.fresh {
                system.remount()?;
            }
            match self.step(step, system, top, &mut made) {
                Ok(sample) if step.is_told() => add(step, sample),
                Ok(_) => {}
                // Not all can do everything: passthrough_hp writes nothing directly, and makes no
                // holes.
                Err(error)
                    if matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported)
                        && system.below.is_some() => {}
                Err(error) => {
                    return Err(Failure(format!("{} on {}: {error}", step.name, system.name)));
                }
            }
        }
        fs::remove_dir_all(&top_dir).map_err(fail)?;
        // What is left to be written shall not disturb who comes next.
        system.sync().map_err(fail)
    }

    /// One phase, by all threads.
    fn step(
        &self,
        step: &Step,
        system: &System,
        top: &Path,
        made: &mut [u64],
    ) -> std::io::Result<Sample> {
        let mut places = Vec::new();
        for thread in 0..self.threads {
            let (mount, dir) = match self.chain.spread {
                Spread::Directories => (0, top.join(thread.to_string())),
                Spread::Mounts => (thread % system.dirs.len(), top.join(thread.to_string())),
                Spread::OneDirectory => (thread % system.dirs.len(), top.to_path_buf()),
            };
            let below = system.below.as_ref().map(|below| below.join(&dir));
            places.push(Place::new(&system.dirs[mount].join(&dir), below, thread)?);
        }
        // passthrough_hp keeps a descriptor for each file.
        let files = getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX) / 10 * 9;
        let most = files / self.threads as u64;
        let before = system.spent()?;
        let done = thread::scope(|scope| {
            let threads: Vec<_> = places
                .iter_mut()
                .zip(made)
                .map(|(place, made)| scope.spawn(|| step.run(place, made, most, self.time)))
                .collect();
            threads
                .into_iter()
                .map(|thread| thread.join().expect("it does not panic"))
                .collect::<std::io::Result<Vec<_>>>()
        })?;
        let served = system.spent()?.since(&before);
        let count: u64 = done.iter().map(|done| done.count).sum();
        let each = 1.0 / count.max(1) as f64;
        let asked = done.iter().fold(served, |sum, done| sum.plus(&done.spent));
        Ok(Sample {
            rate: done.iter().map(|done| done.count as f64 / done.took.as_secs_f64()).sum(),
            processor: asked.processor.as_secs_f64() * 1e6 * each,
            switches: asked.switches as f64 * each,
        })
    }
}
