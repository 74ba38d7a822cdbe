//! The `mount` benchmark: file operations at full speed, on Outrider and on other file systems.
//!
//! # Invariants
//!
//! * The file systems take turns in each phase, and their backing files are on the same disk, so
//!   other load on the machine affects them all. Each ratio compares samples of the same round, and
//!   is reported with its quartiles.
//! * CPU time and context switches are the scheduler's counts for the workload threads and the
//!   serving processes. Kernel threads, the servers of peers, and the programs that a phase starts,
//!   are not included.
//! * The workload runs as an ordinary user that does not own the file system's root.
//! * No rate is asserted. A stale read or a lost line fails the benchmark.
//! * On every exit path, all mounts are unmounted and all started processes are stopped.

mod applications;
mod cpu;
mod groups;
mod mapper;
mod operations;
mod passthrough;
mod phases;
mod profile;
mod results;
mod reuse;
mod systems;
mod user;

use crate::interrupt::Interrupt;
use crate::tools::{self, Failure, Tools, build_program};
use clap::Parser;
use groups::{GROUPS, Group, Placement, TREE};
use operations::{Place, Worker};
use outrider_cluster::machine::Scratch;
use phases::Phase;
use profile::Profile;
use results::Results;
use rustix::fs::Mode;
use rustix::process::{Resource, getrlimit, umask};
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;
use systems::{Peer, Speed, System};
use user::User;

#[derive(Parser)]
#[command(name = "cargo xtask bench mount", about = "Compare a mount with other file systems")]
struct Options {
    /// Run only the groups of phases whose names contain one of these words: names, directories,
    /// small, synced, fresh, mounts, one, sharing, applications, large, transfers, stat, streams,
    /// programs, writers, reused, tree.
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
    /// Also measure the same program on a volume without this feature; may be repeated.
    #[arg(long, value_name = "FEATURE")]
    beside_without: Vec<String>,
    /// Also measure the same program on a volume with this many snapshots.
    #[arg(long, value_name = "COUNT")]
    beside_snapshots: Option<u8>,
    /// Also measure a file system that is already mounted, beside the fast disk; may be repeated.
    /// Each DIR is the same directory through another mount. The benchmark makes a directory there,
    /// and removes it again.
    #[arg(long, value_name = "NAME=DIR,DIR")]
    peer: Vec<Peer>,
    /// A shell command that unmounts and mounts the peer whose name is $1. Without it, the phases
    /// that need empty caches are not reported for peers.
    #[arg(long, value_name = "COMMAND", requires = "peer")]
    peer_remount: Option<String>,
    /// Measure this `outrider` program, instead of building one.
    #[arg(long, value_name = "PROGRAM", conflicts_with = "dev")]
    program: Option<PathBuf>,
    /// Skip ext4 and passthrough_hp.
    #[arg(long)]
    alone: bool,
    /// Skip passthrough_hp.
    #[arg(long)]
    no_passthrough: bool,
    /// The disks to measure on, one after the other.
    #[arg(long, value_delimiter = ',', default_value = "fast,slow")]
    disks: Vec<Speed>,
    /// Run the workload as root, instead of as user 65534.
    #[arg(long)]
    root: bool,
    /// Number of files in the tree, which is measured once, after the last round.
    #[arg(long, value_name = "FILES", default_value_t = 200_000)]
    tree_files: u64,
    /// Also measure Python's imports from a copy of this directory, which is made by
    /// `pip install --target DIR numpy scipy pandas`.
    #[arg(long, value_name = "DIR")]
    packages: Option<PathBuf>,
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
    let mut groups: Vec<&Group> = GROUPS.iter().filter(wanted).collect();
    if groups.is_empty() {
        return Err(Failure::new("no group of phases has that name; see --help"));
    }
    groups.retain(|group| group.name != reuse::PACKAGES || options.packages.is_some());
    if groups.is_empty() {
        return Err(Failure::new("that group needs --packages; see --help"));
    }
    if !options.peer.is_empty() && !options.disks.contains(&Speed::Fast) {
        return Err(Failure::new("peers are measured beside the fast disk; add it to --disks"));
    }
    tools.need_mounts()?;
    let outrider = options
        .program
        .clone()
        .map_or_else(|| build_program(tools::Profile::Dist.unless_dev(options.dev)), Ok)?;
    let passthrough =
        if options.alone || options.no_passthrough { None } else { passthrough::build() };
    let interrupt = Interrupt::catch()?;
    // The user reads the inputs, and passes through the directories of the mount points.
    umask(Mode::from_raw_mode(0o022));
    let inputs = Scratch::new("bench-inputs").map_err(Failure)?;
    groups.iter().try_for_each(|group| applications::prepare(tools, group.name, &inputs.0))?;
    options.packages.iter().try_for_each(|dir| reuse::pack(tools, dir, &inputs.0))?;
    let time = Duration::from_millis(options.phase_ms);
    for speed in &options.disks {
        let disks = Scratch::new("bench-disks").map_err(Failure)?;
        let systems = start(&options, &outrider, passthrough.as_deref(), *speed, &disks.0)?;
        let results = measure(&options, &groups, systems, &inputs.0, &interrupt)?;
        results.report(*speed, options.rounds, time).iter().for_each(|line| println!("{line}"));
        if options.profile {
            results.profiles().iter().for_each(|line| println!("{line}"));
        }
    }
    if options.disks.contains(&Speed::Fast)
        && let Ok(took) = operations::bare_sync(&inputs.0.join("bare"), time)
    {
        println!("  the bare fast disk writes and flushes 4 KiB in {} us", took.as_micros());
    }
    Ok(())
}

/// Makes and mounts the file systems, each on its own disk.
fn start(
    options: &Options,
    outrider: &Path,
    passthrough: Option<&Path>,
    speed: Speed,
    dir: &Path,
) -> Result<Vec<System>, Failure> {
    let mut systems =
        vec![System::outrider("this mount", outrider, &[], "rw", speed, &dir.join("this"))?];
    for (number, other) in options.beside.iter().enumerate() {
        let name = other.file_name().unwrap_or_default().to_string_lossy();
        let dir = dir.join(format!("other{number}"));
        systems.push(System::outrider(&name, other, &[], "rw", speed, &dir)?);
    }
    for (number, other) in options.beside_options.iter().enumerate() {
        let dir = dir.join(format!("options{number}"));
        systems.push(System::outrider(other, outrider, &[], other, speed, &dir)?);
    }
    for (number, feature) in options.beside_without.iter().enumerate() {
        let (name, dir) = (format!("^{feature}"), dir.join(format!("without{number}")));
        systems.push(System::outrider(&name, outrider, &["-O", &name], "rw", speed, &dir)?);
    }
    if let Some(count) = options.beside_snapshots {
        let (name, dir) = (format!("{count} snapshots"), dir.join("snapshots"));
        let system = System::outrider(&name, outrider, &["-O", "snapshots"], "rw", speed, &dir)?;
        // Each snapshot holds a version of a file, and the runs that map it.
        let script =
            r#"for n in $(seq $2); do echo $n > "$1/f"; "$0" snapshot create "$1" $n; done"#;
        let mut shell = std::process::Command::new("sh");
        shell.args(["-ec", script]).arg(outrider).arg(&system.dirs[0]).arg(count.to_string());
        tools::output("outrider snapshot", &mut shell)?;
        systems.push(system);
    }
    if let Some(program) = passthrough {
        systems.push(System::passthrough("passthrough_hp", program, speed, &dir.join("passed"))?);
    }
    if !options.alone {
        systems.push(System::ext4("ext4", speed, &dir.join("ext4"))?);
    }
    for peer in options.peer.iter().filter(|_| speed == Speed::Fast) {
        systems.push(System::peer(peer, options.peer_remount.as_deref())?);
    }
    systems.iter().try_for_each(System::lock_once)?;
    Ok(systems)
}

/// Runs all rounds.
fn measure(
    options: &Options,
    groups: &[&Group],
    mut systems: Vec<System>,
    inputs: &Path,
    interrupt: &Interrupt,
) -> Result<Results, Failure> {
    let mut results = Results::new(systems.iter().map(|system| system.name.clone()).collect());
    for round in 0..options.rounds {
        eprintln!("xtask: round {} of {}", round + 1, options.rounds);
        for group in groups.iter().filter(|it| it.name != TREE || round + 1 == options.rounds) {
            for &threads in group.threads {
                for turn in 0..systems.len() {
                    let index = (turn + round as usize) % systems.len();
                    // passthrough_hp admits only the user that has mounted it.
                    let is_root = options.root || systems[index].below.is_some();
                    let user = if is_root { User::ROOT } else { User::ORDINARY };
                    let mut run = Run { group, threads, user, options, inputs, interrupt };
                    run.on(&mut systems[index], |phase, sample| {
                        results.add(group, phase, threads, index, sample);
                    })?;
                }
            }
        }
    }
    Ok(results)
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
    /// Device waits for each operation, on the slow disk.
    waits: f64,
    /// MiB read from the device in the whole phase, on the slow disk.
    read_mib: f64,
    /// FUSE requests for each operation, on Outrider.
    requests: f64,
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
    user: User,
    options: &'a Options,
    inputs: &'a Path,
    interrupt: &'a Interrupt,
}

impl Run<'_> {
    fn on(
        &mut self,
        system: &mut System,
        mut add: impl FnMut(&Phase, Sample),
    ) -> Result<(), Failure> {
        let is_tree = self.group.name == TREE;
        // passthrough_hp would need a descriptor for each file.
        if is_tree && system.below.is_some() {
            return Ok(());
        }
        let top = Path::new(self.group.name);
        let top_dir = system.dirs[0].join(top);
        let fail = |error: std::io::Error| Failure(format!("{}: {error}", top_dir.display()));
        self.user.make_dir(&top_dir).map_err(fail)?;
        let mut made = vec![0; self.threads];
        let mut last_host = 0;
        for phase in self.group.phases {
            if self.interrupt.is_requested() {
                return Err(Failure::new("interrupted"));
            }
            // A further host has empty caches. Without a mount for it, a remount stands in.
            let needs_remount =
                phase.fresh || phase.host > last_host && phase.host >= system.dirs.len();
            last_host = last_host.max(phase.host);
            let is_valid = !needs_remount || system.can_remount();
            if needs_remount && is_valid {
                system.remount()?;
            }
            if system.is_outrider() {
                thread::sleep(phase.pause);
            }
            match self.phase(phase, system, top, &mut made) {
                Ok(sample) if phase.is_measured() && is_valid => add(phase, sample),
                Ok(_) => {}
                // passthrough_hp, for one, supports neither direct writes nor punching holes.
                Err(error)
                    if matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported)
                        && system.may_lack_operations() => {}
                // A peer need not show one mount's changes on another at once.
                Err(error)
                    if error.kind() == ErrorKind::StaleNetworkFileHandle
                        && system.may_lack_operations() =>
                {
                    let name = if phase.name.is_empty() { self.group.name } else { phase.name };
                    eprintln!("xtask: no figure for {name} on {}: {error}", system.name);
                }
                Err(error) => {
                    return Err(Failure(format!("{} on {}: {error}", phase.name, system.name)));
                }
            }
        }
        if !is_tree {
            fs::remove_dir_all(&top_dir).map_err(fail)?;
        }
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
            let (inputs, tree_files) = (self.inputs.to_path_buf(), self.options.tree_files);
            let place = Place { dir: on(mount), remote: on(mount + 1), below, inputs, tree_files };
            self.user.make_dir(&place.dir)?;
            workers.push(Worker::new(place, thread)?);
        }
        if phase.is_third_use() {
            system.set_instant(true);
            let warm_up = || self.user.enter().and_then(|()| phase.warm_up(&mut workers[0]));
            let warmed = thread::scope(|scope| scope.spawn(warm_up).join());
            system.set_instant(false);
            warmed.expect("it does not panic")?;
        }
        // passthrough_hp keeps a descriptor for each file.
        let files = getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX) / 10 * 9;
        let most = files / self.threads as u64;
        let (profile, before) = (system.profile()?, system.cpu()?);
        let time = Duration::from_millis(self.options.phase_ms);
        system.take_counts();
        let done = thread::scope(|scope| {
            let threads: Vec<_> = workers
                .iter_mut()
                .zip(made)
                .map(|(worker, made)| {
                    scope.spawn(|| {
                        self.user.enter()?;
                        phase.run(worker, made, most, time)
                    })
                })
                .collect();
            threads
                .into_iter()
                .map(|thread| thread.join().expect("it does not panic"))
                .collect::<std::io::Result<Vec<_>>>()
        })?;
        let device = system.take_counts();
        let (served, after) = (system.cpu()?.since(&before), system.profile()?);
        let count: u64 = done.iter().map(|done| done.count).sum();
        let each = 1.0 / count.max(1) as f64;
        let asked = done.iter().fold(served, |sum, done| sum.plus(&done.cpu));
        Ok(Sample {
            rate: done.iter().map(|done| done.count as f64 / done.took.as_secs_f64()).sum(),
            cpu_time: asked.cpu_time.as_secs_f64() * 1e6 * each,
            switches: asked.switches as f64 * each,
            waits: device.waits as f64 * each,
            read_mib: device.blocks_read as f64 / 256.0,
            requests: after.requests_since(&profile) as f64 * each,
            count,
            took: done.iter().map(|done| done.took).max().unwrap_or_default(),
            profile: [profile, after],
        })
    }
}
