//! A cluster on this machine: servers, mounts of their volume, and a command that uses them.
//!
//! ```text
//!   build -> volume -> servers -> one listens -> mounts -> command, or until Ctrl-C
//!         -> unmount -> stop the servers -> remove the directories
//! ```
//!
//! # Invariants
//!
//! * On every exit path, mounts are unmounted, servers stopped and directories removed, in that
//!   order and each with a timeout. A second interrupt kills the remaining processes.
//! * Only processes that were started here are signalled, through their handles.
//! * A guest whose QEMU process is paused for longer than a lease is killed, because it could act
//!   on an expired lease. This detects signals and debuggers, but not a guest that is paused
//!   through QEMU's monitor or delayed by a busy machine.

mod guide;

use crate::guest::{Accel, Guest, MEMORY, Machine, Setup};
use crate::interrupt::Interrupt;
use crate::tools::{FUSERMOUNT, Failure, Profile, QEMU, Tools, build_program, check_fuse};
use crate::wait::{POLL_INTERVAL, until};
use crate::{image, trace};
use guide::Guide;
use outrider_cluster::image::{Image, Trace};
use outrider_cluster::machine::Scratch;
use outrider_cluster::process::{Log, Process};
use outrider_cluster::volume::Volume;
use outrider_cluster::{Cluster, Node};
use rustix::process::Signal;
use std::fs::File;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus};
use std::thread;
use std::time::{Duration, Instant};

/// Timeout for a guest's first line of output. After it, the accelerator counts as broken.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for the command to exit after SIGTERM.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest allowed pause of a guest's process: the leader's lease.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Poll interval for the state of processes.
const WATCH_INTERVAL: Duration = Duration::from_millis(200);
/// Delay before a dead server is restarted.
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// The shell's exit status for an interrupted process.
pub(crate) const INTERRUPTED: u8 = 130;

/// The kind of servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Guests that run the image in QEMU.
    Qemu,
    /// `outrider server` processes.
    Hosted,
}

/// The accelerator for guests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum AccelChoice {
    /// KVM if a guest boots with it, otherwise TCG.
    Auto,
    /// Hardware virtualisation.
    Kvm,
    /// QEMU's emulator.
    Tcg,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Number of servers, in slots 0, 1, ...
    #[arg(long, value_name = "N", default_value_t = 1,
          value_parser = clap::value_parser!(u8).range(1..=7))]
    slots: u8,
    /// Number of mounts.
    #[arg(long, value_name = "N", default_value_t = 1)]
    mounts: u16,
    /// Number of mounts that embed a server, in the slots after those of the servers.
    #[arg(long, value_name = "N", default_value_t = 0)]
    voting: u8,
    /// The volume: a block device or a file, created if missing. The default is a temporary file.
    #[arg(long, value_name = "FILE")]
    volume: Option<PathBuf>,
    /// Size of a new volume, with K, M, G or T.
    #[arg(long, default_value = "8G")]
    size: String,
    /// The guests' machine type.
    #[arg(long, value_enum, default_value_t = Machine::Microvm)]
    machine: Machine,
    /// The guests' accelerator.
    #[arg(long, value_enum, default_value_t = AccelChoice::Auto)]
    accel: AccelChoice,
    /// The guests' memory.
    #[arg(long, default_value = MEMORY)]
    memory: String,
    /// Run this with sh, then exit with its status, instead of running until Ctrl-C. Its
    /// environment has MNT (the first mount), MNT0, MNT1, ..., VOLUME, OUTRIDER (the program) and
    /// NODE0, ... (the servers' process ids).
    #[arg(long, value_name = "COMMAND")]
    run: Option<String>,
    /// Show the guests' decoded trace, with this filter: debug, election=trace, ...
    #[arg(long, value_name = "FILTER")]
    trace: Option<String>,
    /// Restart servers that die. Their process ids then differ from NODE0, ...
    #[arg(long)]
    restart: bool,
    /// Use the tests' quick build of the program. This is the default.
    #[arg(long, conflicts_with = "release")]
    dev: bool,
    /// Use the optimised program, which takes longer to build.
    #[arg(long)]
    release: bool,
    /// The profile that another task has chosen.
    #[arg(skip)]
    chosen: Option<Profile>,
}

impl Options {
    /// One server and one mount on a temporary volume, to run a command.
    pub(crate) fn for_command(run: String, profile: Profile) -> Options {
        Options {
            slots: 1,
            mounts: 1,
            voting: 0,
            volume: None,
            size: "1G".to_owned(),
            machine: Machine::Microvm,
            accel: AccelChoice::Auto,
            memory: MEMORY.to_owned(),
            run: Some(run),
            trace: None,
            restart: false,
            dev: false,
            release: false,
            chosen: Some(profile),
        }
    }

    fn profile(&self) -> Profile {
        self.chosen.unwrap_or(Profile::Release.unless_dev(!self.release))
    }

    /// Sets the number of mounts and the size of the volume.
    pub(crate) fn with_mounts(self, mounts: u16, size: &str) -> Options {
        Options { mounts, size: size.to_owned(), ..self }
    }
}

/// Runs a cluster, and returns the exit status.
pub(crate) fn run(kind: Kind, tools: &Tools, options: &Options) -> Result<u8, Failure> {
    if kind == Kind::Hosted && options.trace.is_some() {
        return Err(Failure::new("--trace is for guests; set OUTRIDER_LOG=FILTER for processes"));
    }
    if options.mounts > 0 {
        check_fuse()?;
    }
    let needed = [(kind == Kind::Qemu).then_some(QEMU), (options.mounts > 0).then_some(FUSERMOUNT)];
    tools.need_all(needed.iter().flatten())?;
    let outrider = build_program(options.profile())?;
    let image = match kind {
        Kind::Qemu => Some(image::build()?),
        Kind::Hosted => None,
    };
    if options.chosen.is_none() && !options.release {
        eprintln!(
            "xtask: this is a quick build, not for measurements; --release gives the fast one"
        );
    }
    let interrupt = Interrupt::catch()?;
    let (volume, addresses) = prepare_volume(&outrider, options)?;
    let mut cluster = Cluster::new(volume, options.slots, options.mounts, interrupt.clone());
    if let Some(image) = image {
        use_guests(&mut cluster, image, options)?;
    }
    for (mount, slot) in cluster.mounts.iter_mut().zip(options.slots.into()..addresses.len()) {
        mount.options = vec!["-o".into(), format!("quorum_slot_nr={slot}")];
    }
    let watches = vec![Watch::default(); options.slots.into()];
    let mut run = Run { options, outrider, cluster, watches, watched: Instant::now() };
    let outcome = run.cluster.start().and_then(|()| run.work());
    let is_clean = run.tear_down();
    match outcome {
        _ if interrupt.is_forced() => Ok(INTERRUPTED),
        Ok(0) if !is_clean => Err(Failure::new("the cluster did not shut down cleanly")),
        Err(_) if interrupt.is_requested() => Ok(INTERRUPTED),
        outcome => outcome,
    }
}

/// Creates the volume if it is missing. Returns it with the addresses of the slots to be used.
fn prepare_volume(
    outrider: &Path,
    options: &Options,
) -> Result<(Volume, Vec<SocketAddr>), Failure> {
    let volume = Volume::new(outrider, Scratch::new("cluster").map_err(Failure)?);
    let path = options.volume.clone().unwrap_or_else(|| volume.device());
    let (volume, slots) = (volume.on(&path), options.slots + options.voting);
    if !path.exists() {
        print!("{}", volume.format(slots, &["-s", &options.size])?);
    }
    let volume = volume.on(&path.canonicalize().map_err(|error| Failure::at(&path, error))?);
    let local = |slot: u8| {
        volume.address(slot)?.filter(|at| TcpListener::bind((at.ip(), 0)).is_ok()).ok_or_else(|| {
            Failure(format!(
                "{} has no local address in quorum slot {slot}; use fewer --slots, or create it \
                 with outrider mkfs -Q {slot},ADDR,PORT",
                path.display()
            ))
        })
    };
    let addresses = (0..slots).map(local).collect::<Result<_, _>>()?;
    Ok((volume, addresses))
}

/// Makes the cluster's servers guests that run the image.
pub(crate) fn use_guests(
    cluster: &mut Cluster,
    image: PathBuf,
    options: &Options,
) -> Result<(), Failure> {
    let mut setup = Setup::new(options.machine, "");
    setup.memory.clone_from(&options.memory);
    setup.accel = match options.accel {
        AccelChoice::Kvm => Accel::Kvm,
        AccelChoice::Auto if has_kvm(&setup, &image) => Accel::Kvm,
        AccelChoice::Tcg | AccelChoice::Auto => Accel::Tcg,
    };
    let trace = match options.trace.clone() {
        Some(filter) => Some(Trace { filter, decoder: trace::build_decoder(true)? }),
        None => None,
    };
    let image = Image::new(image, setup, trace, &cluster.volume)?;
    for server in &mut cluster.servers {
        (server.image, server.log) = (Some(image.clone()), Log::Decoded(trace::show_dump));
    }
    Ok(())
}

/// Whether a guest boots with KVM. The presence of `/dev/kvm` does not prove that.
fn has_kvm(setup: &Setup, image: &Path) -> bool {
    if File::options().read(true).write(true).open("/dev/kvm").is_err() {
        return false;
    }
    // The image rejects this command line with a message.
    let setup = Setup { accel: Accel::Kvm, append: "kvm".into(), quiet: true, ..setup.clone() };
    let printed = Scratch::new("kvm").and_then(|scratch| {
        let guest = Guest::start(&setup, image, &scratch.disk()?, &scratch, PROBE_TIMEOUT)?;
        guest.wait()
    });
    let works = printed.is_ok_and(|ended| ended.lines.iter().any(|line| line.contains("'kvm'")));
    eprintln!("xtask: guests run under {}", if works { "KVM" } else { "TCG; KVM does not work" });
    works
}

/// The supervision of one server.
#[derive(Clone, Default)]
struct Watch {
    stopped_since: Option<Instant>,
    restart_at: Option<Instant>,
}

/// A cluster, and its supervision while the command runs.
struct Run<'a> {
    options: &'a Options,
    outrider: PathBuf,
    cluster: Cluster,
    /// One for each server.
    watches: Vec<Watch>,
    watched: Instant,
}

impl Run<'_> {
    /// The usage hints for an interactive cluster.
    fn guide(&self) -> String {
        let others =
            self.cluster.servers.len() > 1 || self.options.voting > 0 || self.options.restart;
        let leader = self.cluster.leader().map(|index| &self.cluster.servers[index]);
        Guide {
            dirs: self.cluster.mounts.iter().map(|mount| mount.at.as_path()).collect(),
            outrider: &self.outrider,
            volume: &self.cluster.volume.device(),
            stays: self.options.volume.is_some(),
            expendable: leader.filter(|_| others).and_then(Node::pid),
        }
        .text()
    }

    /// Runs the command or waits for Ctrl-C, and returns the exit status.
    fn work(&mut self) -> Result<u8, Failure> {
        let Some(line) = &self.options.run else {
            self.guide().lines().for_each(|line| eprintln!("xtask: {line}"));
            while !self.cluster.interrupt.is_requested() {
                self.watch();
                thread::sleep(POLL_INTERVAL);
            }
            return Ok(0);
        };
        let mut command = Command::new("sh");
        command.arg("-c").arg(line);
        for (number, mount) in self.cluster.mounts.iter().enumerate() {
            command.env(format!("MNT{number}"), &mount.at);
        }
        if let Some(first) = self.cluster.mounts.first() {
            command.env("MNT", &first.at);
        }
        for (slot, pid) in self.cluster.servers.iter().filter_map(Node::pid).enumerate() {
            command.env(format!("NODE{slot}"), pid.to_string());
        }
        command.env("VOLUME", self.cluster.volume.device()).env("OUTRIDER", &self.outrider);
        let mut child =
            command.spawn().map_err(|error| Failure(format!("cannot run sh: {error}")))?;
        loop {
            if let Some(status) = child.try_wait().map_err(Failure::new)? {
                return Ok(shell_status(status));
            }
            if self.cluster.interrupt.is_requested() {
                end_command(child);
                return Ok(INTERRUPTED);
            }
            self.watch();
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Reports processes that have exited, and supervises the servers.
    fn watch(&mut self) {
        if self.watched.elapsed() < WATCH_INTERVAL {
            return;
        }
        self.watched = Instant::now();
        for mount in &mut self.cluster.mounts {
            if let Some(status) = mount.reap() {
                eprintln!("xtask: {} exited: {status}", mount.name);
            }
        }
        for index in 0..self.cluster.servers.len() {
            self.watch_server(index);
        }
    }

    fn watch_server(&mut self, index: usize) {
        let (server, watch) = (&mut self.cluster.servers[index], &mut self.watches[index]);
        if let Some(status) = server.reap() {
            eprintln!("xtask: {} exited: {status}", server.name);
            watch.restart_at = self.options.restart.then(|| Instant::now() + RESTART_DELAY);
        }
        if server.image.is_none() || !server.process().is_some_and(Process::is_stopped) {
            watch.stopped_since = None;
        } else if watch.stopped_since.get_or_insert_with(Instant::now).elapsed() >= PAUSE_MAX {
            eprintln!("xtask: {} was paused for a whole lease; killing it", server.name);
            server.signal(Signal::KILL);
        }
        if watch.restart_at.is_some_and(|at| at <= Instant::now()) {
            watch.restart_at = (!report(server.start())).then(|| Instant::now() + RESTART_DELAY);
        }
    }

    /// Whether there are mounts but no live server.
    fn has_no_server(&mut self) -> bool {
        let Cluster { servers, mounts, .. } = &mut self.cluster;
        let has_died = |server: &mut Node| server.reap().is_some() || server.pid().is_none();
        mounts.iter().any(|mount| mount.pid().is_some())
            && !mounts.iter().any(Node::has_server)
            && servers.iter_mut().all(has_died)
    }

    /// Stops all processes. Returns `false` if one had to be forced.
    fn tear_down(&mut self) -> bool {
        self.cluster.interrupt.begin_shutdown();
        let has_no_server = self.has_no_server();
        if has_no_server && self.options.volume.is_none() && self.cluster.interrupt.is_requested() {
            // The volume is temporary, so the mounts' unwritten changes do not matter.
            self.cluster.mounts.iter_mut().for_each(Node::kill);
        } else if has_no_server && let Some(server) = self.cluster.servers.first_mut() {
            eprintln!("xtask: no server is running; starting one so that the mounts can unmount");
            report(server.start());
        }
        let mut is_clean = report(self.cluster.stop_mounts());
        for server in &mut self.cluster.servers {
            // A server that died earlier is not a failure of the shutdown.
            server.reap();
            is_clean &= report(server.stop());
        }
        is_clean
    }
}

impl Drop for Run<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.tear_down();
        }
    }
}

/// Prints the failure, if any. Returns whether there was none.
fn report(outcome: Result<(), Failure>) -> bool {
    outcome.inspect_err(|failure| eprintln!("xtask: {failure}")).is_ok()
}

/// The exit status as a shell reports it.
fn shell_status(status: ExitStatus) -> u8 {
    let code = status.code().or_else(|| status.signal().map(|signal| 128 + signal));
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(u8::MAX)
}

/// Terminates the command, but not its children.
fn end_command(mut child: Child) {
    if let Some(pid) = i32::try_from(child.id()).ok().and_then(rustix::process::Pid::from_raw) {
        // Fails only if the process has already exited.
        let _ = rustix::process::kill_process(pid, Signal::TERM);
    }
    if until(COMMAND_TIMEOUT, || child.try_wait().ok().flatten()).is_none() {
        // As above.
        let _ = child.kill();
        let _ = child.wait();
    }
}
