//! The `failover` benchmark: how long a mount blocks when the leader of three servers (processes or
//! guests) is killed or shut down, and the time from a cold start to a usable mount.
//!
//! The workload creates and syncs files on a mount without a journal, so each file needs a commit
//! and thus a leader. Files are written back to back, from the signal until one has been started
//! after the leader's exit. The longest one counts. The same operation without a fault is the
//! baseline. Nothing is asserted.
//!
//! A stopped server is restarted at once. The next fault comes several leases later, each time at a
//! different phase of the leader's lease renewal.

use crate::cluster::launcher::{Endpoint, Launcher};
use crate::cluster::mount::Mount;
use crate::cluster::process::Process;
use crate::cluster::volume::{self, Volume};
use crate::cluster::{Options, STATUS_STOPPED, STOP_TIMEOUT, endpoints};
use crate::image;
use crate::interrupt::Interrupt;
use crate::tools::{FUSERMOUNT, Failure, QEMU, Tools, build_program};
use outrider_cluster::machine::Scratch;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

const SERVERS: u8 = 3;
const KILLS: u32 = 20;
/// Number of cold starts that are measured.
const STARTS: u32 = 5;

/// A lease period, and the target for failover after a kill.
struct Setting {
    name: &'static str,
    lease: Duration,
    killed_max: Duration,
}

const SETTINGS: [Setting; 2] = [
    Setting { name: "default", lease: Duration::from_secs(1), killed_max: Duration::from_secs(3) },
    Setting { name: "fast", lease: Duration::from_millis(200), killed_max: Duration::from_secs(1) },
];
const SHUTDOWN_MAX: Duration = Duration::from_millis(200);
const STARTED_MAX: Duration = Duration::from_secs(2);

/// Runs the benchmark and prints the results.
pub(crate) fn run(tools: &Tools, options: &[String]) -> Result<(), Failure> {
    let Arguments { kills, qemu } = Arguments::parse(options)?;
    for (tool, needed) in [(&FUSERMOUNT, true), (&QEMU, qemu)] {
        if needed && !tools.have(tool) {
            return Err(Failure(format!("{} is required", tool.program)));
        }
    }
    let image = if qemu { Some(image::build()?) } else { None };
    let outrider = build_program(true)?;
    let interrupt = Interrupt::catch()?;
    let scratch = Scratch::in_memory("failover").map_err(Failure)?;
    let mut report = vec![format!(
        "failover: {SERVERS} {}, one mount, the volume in {}; a file written and synced",
        if qemu { "guests" } else { "servers" },
        scratch.0.display()
    )];
    // The times mean little on a busy machine.
    let load = || fs::read_to_string("/proc/loadavg").unwrap_or_default();
    report.push(format!("  load average before: {}", load().trim_end()));
    // Emulated guests are too slow for the short lease.
    let settings = if qemu { &SETTINGS[..1] } else { &SETTINGS[..] };
    for setting in settings {
        let dir = scratch.0.join(setting.name);
        fs::create_dir(&dir).map_err(|error| Failure(format!("{}: {error}", dir.display())))?;
        let mut fixture =
            Fixture::new(setting, &outrider, &dir, image.as_deref(), &interrupt, &scratch)?;
        measure(setting, &mut fixture, kills, &mut report)?;
    }
    report.push(format!("  load average after: {}", load().trim_end()));
    for line in report {
        println!("{line}");
    }
    Ok(())
}

/// The benchmark's command-line options.
struct Arguments {
    kills: u32,
    qemu: bool,
}

impl Arguments {
    fn parse(options: &[String]) -> Result<Arguments, Failure> {
        let mut arguments = Arguments { kills: KILLS, qemu: false };
        let mut options = options.iter();
        while let Some(option) = options.next() {
            match option.as_str() {
                "--qemu" => arguments.qemu = true,
                "--kills" => {
                    let count = options.next().and_then(|count| count.parse().ok());
                    let count = count.filter(|count| *count > 0);
                    arguments.kills =
                        count.ok_or_else(|| Failure::new("--kills takes a positive number"))?;
                }
                _ => return Err(Failure::new("usage: failover [--kills N] [--qemu]")),
            }
        }
        Ok(arguments)
    }
}

fn measure(
    setting: &Setting,
    fixture: &mut Fixture,
    kills: u32,
    report: &mut Vec<String>,
) -> Result<(), Failure> {
    let mut started = Vec::new();
    for start in 0..STARTS {
        started.push(fixture.start()?);
        if start + 1 < STARTS {
            fixture.stop()?;
        }
    }
    let (mut baseline, mut killed, mut stopped) = (Vec::new(), Vec::new(), Vec::new());
    for round in 0..kills {
        fixture.settle(round)?;
        baseline.push(fixture.write()?);
        killed.push(fixture.end_leader(Process::kill)?);
        fixture.settle(round)?;
        stopped.push(fixture.end_leader(Process::request_stop)?);
    }
    fixture.stop()?;
    let lease_ms = setting.lease.as_millis();
    report.push(format!("  {}: leases of {lease_ms} ms, {kills} rounds", setting.name));
    report.push(row("no fault", baseline, None));
    report.push(row("leader killed", killed, Some(setting.killed_max)));
    report.push(row("leader shut down", stopped, Some(SHUTDOWN_MAX)));
    report.push(row("cold start to mounted", started, Some(STARTED_MAX)));
    report.push(format!("    unexpected server exits: {}", fixture.died));
    Ok(())
}

fn row(what: &str, mut times: Vec<Duration>, target: Option<Duration>) -> String {
    times.sort_unstable();
    let (middle, most) = (times[times.len() / 2].as_millis(), times[times.len() - 1].as_millis());
    let target = target.map_or(String::new(), |target| {
        let missed = times.iter().filter(|time| **time >= target).count();
        format!(", target: below {} ms, missed {missed} of {}", target.as_millis(), times.len())
    });
    format!("    {what:<26} p50 {middle:>5} ms, max {most:>5} ms{target}")
}

struct Server {
    endpoint: Endpoint,
    process: Process,
}

/// The cluster under test. Dropping it shuts its processes down, cleanly if possible.
struct Fixture {
    outrider: PathBuf,
    volume: Volume,
    launcher: Launcher,
    endpoints: Vec<Endpoint>,
    dir: PathBuf,
    lease: Duration,
    interrupt: Interrupt,
    servers: Vec<Server>,
    mount: Option<Mount>,
    files: u32,
    mounts: u32,
    /// Servers that exited unasked: their watchdog killed them because they were not scheduled for
    /// a whole lease.
    died: u32,
}

impl Fixture {
    /// Creates a volume in `dir`. The servers are guests if there is an `image`.
    fn new(
        setting: &Setting,
        outrider: &Path,
        dir: &Path,
        image: Option<&Path>,
        interrupt: &Interrupt,
        scratch: &Scratch,
    ) -> Result<Fixture, Failure> {
        let path = dir.join("volume");
        let lease_ms = setting.lease.as_millis().to_string();
        volume::make(outrider, &path, "1G", SERVERS, &["--lease-ms", &lease_ms])?;
        let volume = Volume::prepare(outrider, &path, "1G", SERVERS)?;
        let launcher = match image {
            Some(image) => {
                let options = Options::for_command(String::new());
                Launcher::guests(image.to_path_buf(), &volume, &options, scratch)?
            }
            None => Launcher::Hosted,
        };
        let (endpoints, _) = endpoints(&volume, SERVERS, dir, false)?;
        Ok(Fixture {
            outrider: outrider.to_path_buf(),
            volume,
            launcher,
            endpoints,
            dir: dir.to_path_buf(),
            lease: setting.lease,
            interrupt: interrupt.clone(),
            servers: Vec::new(),
            mount: None,
            files: 0,
            mounts: 0,
            died: 0,
        })
    }

    /// Starts the servers and the mount together, and returns the time until the mount is usable.
    fn start(&mut self) -> Result<Duration, Failure> {
        let began = Instant::now();
        for endpoint in self.endpoints.clone() {
            let server = self.server(endpoint)?;
            self.servers.push(server);
        }
        self.mounts += 1;
        let dir = self.dir.join(format!("mnt{}", self.mounts));
        let mount =
            Mount::start("mount", &self.outrider, &self.volume.path, dir, Some("nojournal"))?;
        let interrupt = self.interrupt.clone();
        self.mount.insert(mount).wait(|| interrupt.is_requested())?;
        Ok(began.elapsed())
    }

    fn server(&self, endpoint: Endpoint) -> Result<Server, Failure> {
        let process = self.launcher.start(&self.outrider, &self.volume, &endpoint)?;
        Ok(Server { endpoint, process })
    }

    /// Shuts everything down cleanly.
    fn stop(&mut self) -> Result<(), Failure> {
        let mut is_clean = self.mount.take().is_none_or(Mount::end);
        let expected = if self.launcher.is_guests() { STATUS_STOPPED } else { 0 };
        for mut server in self.servers.drain(..) {
            if server.process.ended().is_some() {
                self.died += 1;
                continue;
            }
            let status = server.process.end(STOP_TIMEOUT).and_then(|status| status.code());
            is_clean &= status == Some(expected);
        }
        if is_clean { Ok(()) } else { Err(Failure::new("the cluster did not shut down cleanly")) }
    }

    /// Restarts dead servers, then waits for two leases and a varying fraction of a third.
    fn settle(&mut self, round: u32) -> Result<(), Failure> {
        for at in 0..self.servers.len() {
            if self.servers[at].process.ended().is_some() {
                self.died += 1;
                self.servers[at] = self.server(self.servers[at].endpoint.clone())?;
            }
        }
        let part = self.lease * (round * 37 % 100) / 100;
        thread::sleep(self.lease * 2 + Duration::from_millis(500) + part);
        Ok(())
    }

    /// Writes and syncs a file, and returns the time that this took.
    fn write(&mut self) -> Result<Duration, Failure> {
        if self.interrupt.is_requested() {
            return Err(Failure::new("interrupted"));
        }
        self.files += 1;
        let mount = self.mount.as_ref().ok_or_else(|| Failure::new("nothing is mounted"))?;
        let path = mount.dir.join(format!("file{}", self.files));
        let began = Instant::now();
        let written = File::create(&path).and_then(|mut file| {
            file.write_all(b"it is there")?;
            file.sync_all()
        });
        written.map_err(|error| Failure(format!("{}: {error}", path.display())))?;
        Ok(began.elapsed())
    }

    /// Stops the leader with `end` and restarts it. Writes files until one has been started after
    /// the leader's exit, and returns the longest time that one took.
    fn end_leader(&mut self, end: impl FnOnce(&mut Process)) -> Result<Duration, Failure> {
        // Several leases have passed, so the last server that began to listen is the leader.
        let by_time = |server: &Server| server.process.listening();
        let leader = (0..self.servers.len()).max_by_key(|at| by_time(&self.servers[*at]));
        let mut server = self.servers.remove(leader.ok_or_else(|| Failure::new("no servers"))?);
        end(&mut server.process);
        let mut longest = Duration::ZERO;
        loop {
            let ended = server.process.ended().is_some();
            longest = longest.max(self.write()?);
            if ended {
                break;
            }
        }
        server.process.wait_or_kill(STOP_TIMEOUT);
        let again = self.server(server.endpoint)?;
        self.servers.push(again);
        Ok(longest)
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        // This fails only after another failure, which has been reported.
        let _ = self.stop();
    }
}
