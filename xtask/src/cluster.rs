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

mod faults;
mod guide;
pub(crate) mod launcher;
pub(crate) mod mount;
pub(crate) mod process;
pub(crate) mod volume;

use crate::guest::{MEMORY, Machine};
use crate::image;
use crate::interrupt::Interrupt;
use crate::tools::{Failure, QEMU, Tools, build_program, free_ports, succeed};
use crate::wait::{POLL_INTERVAL, until};
use faults::Faults;
pub(crate) use faults::Plan;
use guide::Guide;
use launcher::{Endpoint, Launcher};
use mount::Mount;
use outrider_cluster::machine::Scratch;
use outrider_cluster::proxy::Proxy;
use process::Process;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus};
use std::thread;
use std::time::{Duration, Instant};
use volume::Volume;

/// Timeout for the first server to listen.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for a server to shut down cleanly.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(20);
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
/// QEMU's exit status after a clean shutdown of the image.
pub(crate) const STATUS_STOPPED: i32 = 33;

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
    /// Build the program without optimisation.
    #[arg(long)]
    dev: bool,
}

impl Options {
    /// One server and one mount on a temporary volume, to run a command.
    pub(crate) fn for_command(run: String) -> Options {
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
        }
    }

    /// Sets the numbers of servers, mounts and mounts with an embedded server. Dead servers are
    /// restarted.
    pub(crate) fn with_servers(
        self,
        slots: u8,
        mounts: u16,
        voting: u8,
        machine: Machine,
    ) -> Options {
        Options { slots, mounts, voting, machine, restart: true, ..self }
    }

    /// Selects the unoptimised program if `dev` is true.
    pub(crate) fn with_dev_build(self, dev: bool) -> Options {
        Options { dev, ..self }
    }

    /// Sets the number of mounts and the size of the volume.
    pub(crate) fn with_mounts(self, mounts: u16, size: &str) -> Options {
        Options { mounts, size: size.to_owned(), ..self }
    }
}

/// Runs a cluster, and returns the exit status.
pub(crate) fn run(kind: Kind, tools: &Tools, options: &Options) -> Result<u8, Failure> {
    run_with_faults(kind, tools, options, None)
}

/// Like [`run`]. With a `plan`, injects faults and checks the volume afterwards.
pub(crate) fn run_with_faults(
    kind: Kind,
    tools: &Tools,
    options: &Options,
    plan: Option<Plan>,
) -> Result<u8, Failure> {
    if kind == Kind::Qemu {
        tools.need(&QEMU)?;
    }
    if kind == Kind::Hosted && options.trace.is_some() {
        return Err(Failure::new("--trace is for guests; set OUTRIDER_LOG=FILTER for processes"));
    }
    if options.mounts > 0 {
        tools.need_mounts()?;
    }
    let outrider = build_program(options.dev)?;
    let image = match kind {
        Kind::Qemu => Some(image::build()?),
        Kind::Hosted => None,
    };
    let interrupt = Interrupt::catch()?;
    let scratch = Scratch::new("cluster").map_err(Failure)?;
    let path = options.volume.clone().unwrap_or_else(|| scratch.0.join("volume"));
    let voters = options.slots + options.voting;
    let volume = Volume::prepare(&outrider, &path, &options.size, voters)?;
    let launcher = match image {
        Some(image) => Launcher::guests(image, &volume, options, &scratch)?,
        None => Launcher::Hosted,
    };
    let (endpoints, proxies) = endpoints(&volume, options.slots, &scratch.0, plan.is_some())?;
    let mut cluster = Cluster {
        options,
        outrider,
        volume,
        launcher,
        interrupt,
        servers: Vec::new(),
        mounts: Vec::new(),
        faults: plan.map(|plan| Faults::new(plan, proxies)),
        watched: Instant::now(),
    };
    let outcome = cluster.start(endpoints, &scratch.0).and_then(|()| cluster.work());
    let is_clean = cluster.tear_down();
    let outcome = outcome.and_then(|status| cluster.verify().map(|()| status));
    match outcome {
        _ if cluster.interrupt.is_forced() => Ok(INTERRUPTED),
        Ok(0) if !is_clean => Err(Failure::new("the cluster did not shut down cleanly")),
        Err(_) if cluster.interrupt.is_requested() => Ok(INTERRUPTED),
        outcome => outcome,
    }
}

/// Chooses the servers' endpoints: behind proxies if `proxied`, and otherwise at the addresses in
/// the volume's configuration.
pub(crate) fn endpoints(
    volume: &Volume,
    slots: u8,
    scratch: &Path,
    proxied: bool,
) -> Result<(Vec<Endpoint>, Vec<Proxy>), Failure> {
    let ports = free_ports(slots.into())?;
    let (mut endpoints, mut proxies) = (Vec::new(), Vec::new());
    for (slot, port) in (0..slots).zip(ports) {
        let mut at = volume.voters[usize::from(slot)];
        if proxied {
            let backend = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
            proxies.push(Proxy::new(at, backend)?);
            at = backend;
        }
        endpoints.push(Endpoint { slot, at, control: scratch.join(format!("monitor{slot}")) });
    }
    Ok((endpoints, proxies))
}

/// A server's slot and its current process.
struct Server {
    endpoint: Endpoint,
    process: Option<Process>,
    pid: u32,
    stopped_since: Option<Instant>,
    restart_at: Option<Instant>,
}

/// The processes of a running cluster.
struct Cluster<'a> {
    options: &'a Options,
    outrider: PathBuf,
    volume: Volume,
    launcher: Launcher,
    interrupt: Interrupt,
    servers: Vec<Server>,
    mounts: Vec<Mount>,
    faults: Option<Faults>,
    watched: Instant,
}

impl Cluster<'_> {
    fn start(&mut self, endpoints: Vec<Endpoint>, scratch: &Path) -> Result<(), Failure> {
        for endpoint in endpoints {
            let process = self.launcher.start(&self.outrider, &self.volume, &endpoint)?;
            let pid = process.pid();
            let process = Some(process);
            self.servers.push(Server {
                endpoint,
                process,
                pid,
                stopped_since: None,
                restart_at: None,
            });
        }
        self.wait_for_leader()?;
        let slots = u16::from(self.options.slots);
        for number in 0..self.options.mounts {
            let (name, dir) = (format!("mount {number}"), scratch.join(format!("mnt{number}")));
            let slot = (number < self.options.voting.into()).then_some(slots + number);
            let slot = slot.and_then(|slot| u8::try_from(slot).ok());
            let options = slot.map(|slot| format!("quorum_slot_nr={slot}"));
            let mount =
                Mount::start(&name, &self.outrider, &self.volume.path, dir, options.as_deref())?;
            self.mounts.push(mount);
        }
        let interrupt = self.interrupt.clone();
        self.mounts.iter_mut().try_for_each(|mount| mount.wait(|| interrupt.is_requested()))
    }

    fn wait_for_leader(&mut self) -> Result<(), Failure> {
        let outcome = until(LISTEN_TIMEOUT, || {
            if self.interrupt.is_requested() {
                return Some(Err(Failure::new("interrupted")));
            }
            for server in &mut self.servers {
                let process = server.process.as_mut()?;
                if let Some(status) = process.ended() {
                    let what = format!("{} exited: {status}", process.name());
                    return Some(Err(Failure(what)));
                }
            }
            let mut processes = self.servers.iter().filter_map(|server| server.process.as_ref());
            processes.any(Process::is_listening).then_some(Ok(()))
        });
        outcome.unwrap_or_else(|| {
            Err(Failure(format!(
                "no server listened within {LISTEN_TIMEOUT:?}; see the logs above"
            )))
        })
    }

    /// The usage hints for an interactive cluster.
    fn guide(&self) -> Guide<'_> {
        let others = self.servers.len() > 1 || self.options.voting > 0 || self.options.restart;
        Guide {
            dirs: self.mounts.iter().map(|mount| mount.dir.as_path()).collect(),
            outrider: &self.outrider,
            volume: &self.volume.path,
            stays: self.options.volume.is_some(),
            expendable: self.servers.first().filter(|_| others).map(|server| server.pid),
        }
    }

    /// Runs the command or waits for Ctrl-C, and returns the exit status.
    fn work(&mut self) -> Result<u8, Failure> {
        let Some(line) = &self.options.run else {
            self.guide().text().lines().for_each(|line| eprintln!("xtask: {line}"));
            while !self.interrupt.is_requested() {
                self.watch();
                thread::sleep(POLL_INTERVAL);
            }
            return Ok(0);
        };
        let mut command = Command::new("sh");
        command.arg("-c").arg(line);
        for (number, mount) in self.mounts.iter().enumerate() {
            command.env(format!("MNT{number}"), &mount.dir);
        }
        if let Some(first) = self.mounts.first() {
            command.env("MNT", &first.dir);
        }
        for server in &self.servers {
            command.env(format!("NODE{}", server.endpoint.slot), server.pid.to_string());
        }
        command.env("VOLUME", &self.volume.path).env("OUTRIDER", &self.outrider);
        let mut child =
            command.spawn().map_err(|error| Failure(format!("cannot run sh: {error}")))?;
        loop {
            if let Some(status) = child.try_wait().map_err(Failure::new)? {
                return Ok(shell_status(status));
            }
            if self.interrupt.is_requested() {
                end_command(child);
                return Ok(INTERRUPTED);
            }
            self.watch();
            if let Some(faults) = &mut self.faults {
                faults.tick(&mut self.servers, &self.mounts, self.launcher.is_guests());
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Reports processes that have exited, and supervises the servers.
    fn watch(&mut self) {
        if self.watched.elapsed() < WATCH_INTERVAL {
            return;
        }
        self.watched = Instant::now();
        for mount in &mut self.mounts {
            if let Some((name, status)) = mount.lost() {
                eprintln!("xtask: {name} exited: {status}");
            }
        }
        for index in 0..self.servers.len() {
            self.watch_server(index);
        }
    }

    fn watch_server(&mut self, index: usize) {
        let is_guest = self.launcher.is_guests();
        let server = &mut self.servers[index];
        if let Some(process) = &mut server.process {
            if let Some(status) = process.ended() {
                eprintln!("xtask: {} exited: {status}", process.name());
                server.process = None;
                server.restart_at = self.options.restart.then(|| Instant::now() + RESTART_DELAY);
            } else if is_guest && process.is_stopped() {
                let since = *server.stopped_since.get_or_insert_with(Instant::now);
                if since.elapsed() >= PAUSE_MAX {
                    eprintln!("xtask: {} was paused for a whole lease; killing it", process.name());
                    process.kill();
                }
            } else {
                server.stopped_since = None;
            }
        } else if server.restart_at.is_some_and(|at| at <= Instant::now()) {
            let started = self.launcher.start(&self.outrider, &self.volume, &server.endpoint);
            let server = &mut self.servers[index];
            match started {
                Ok(process) => {
                    (server.process, server.restart_at) = (Some(process), None);
                }
                Err(failure) => {
                    eprintln!("xtask: {failure}");
                    server.restart_at = Some(Instant::now() + RESTART_DELAY);
                }
            }
        }
    }

    /// After a run with faults, prints their counts and checks the volume.
    fn verify(&self) -> Result<(), Failure> {
        let Some(faults) = &self.faults else { return Ok(()) };
        println!("torture: {faults}");
        succeed("outrider check", Command::new(&self.outrider).arg("check").arg(&self.volume.path))
    }

    /// Whether there are mounts but no live server.
    fn has_no_server(&mut self) -> bool {
        let has_died = |server: &mut Server| {
            server.process.as_mut().is_none_or(|process| process.ended().is_some())
        };
        let has_server = self.mounts.iter().any(|mount| mount.has_server);
        !self.mounts.is_empty() && !has_server && self.servers.iter_mut().all(has_died)
    }

    /// Restarts one server, because a mount needs a leader to unmount cleanly.
    fn restart_one_server(&mut self) {
        let Some(server) = self.servers.first_mut() else { return };
        eprintln!("xtask: no server is running; starting one so that the mounts can unmount");
        match self.launcher.start(&self.outrider, &self.volume, &server.endpoint) {
            Ok(process) => server.process = Some(process),
            Err(failure) => eprintln!("xtask: {failure}"),
        }
    }

    /// Stops all processes. Returns `false` if one had to be forced.
    fn tear_down(&mut self) -> bool {
        let interrupt = self.interrupt.clone();
        interrupt.begin_shutdown();
        if let Some(faults) = &mut self.faults {
            faults.heal();
        }
        let has_no_server = self.has_no_server();
        // The volume is temporary, so the mounts' unwritten changes do not matter.
        let is_lost = has_no_server && self.options.volume.is_none() && interrupt.is_requested();
        if has_no_server && !is_lost {
            self.restart_one_server();
        }
        let mut is_clean = true;
        for mount in self.mounts.drain(..).rev() {
            let ended = mount.end_unless(&|| is_lost || interrupt.is_forced());
            is_clean &= ended || is_lost;
        }
        let expected = if self.launcher.is_guests() { STATUS_STOPPED } else { 0 };
        for server in self.servers.drain(..) {
            let Some(mut process) = server.process else { continue };
            // A server that died earlier is not a failure of the shutdown.
            let died = process.ended().is_some();
            let status = process.end_unless(STOP_TIMEOUT, &|| interrupt.is_forced());
            if !died && status.is_none_or(|status| status.code() != Some(expected)) {
                let status = status.map_or("unknown".into(), |status| status.to_string());
                eprintln!(
                    "xtask: server {} did not shut down cleanly: {status}",
                    server.endpoint.slot
                );
                is_clean = false;
            }
        }
        is_clean
    }
}

impl Drop for Cluster<'_> {
    fn drop(&mut self) {
        self.tear_down();
    }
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
        let _ = rustix::process::kill_process(pid, rustix::process::Signal::TERM);
    }
    if until(COMMAND_TIMEOUT, || child.try_wait().ok().flatten()).is_none() {
        // As above.
        let _ = child.kill();
        let _ = child.wait();
    }
}
