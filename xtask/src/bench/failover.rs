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

use crate::cluster::{Options, use_guests};
use crate::image;
use crate::interrupt::Interrupt;
use crate::tools::{FUSERMOUNT, Failure, Profile, QEMU, Tools, build_program};
use outrider_cluster::machine::Scratch;
use outrider_cluster::volume::Volume;
use outrider_cluster::{Cluster, Node};
use rustix::process::Signal;
use std::fs::{self, File};
use std::io::Write;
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
    let outrider = build_program(Profile::Dist)?;
    let interrupt = Interrupt::catch()?;
    let mut report = vec![format!(
        "failover: {SERVERS} {}, one mount, the volume in memory; a file written and synced",
        if qemu { "guests" } else { "servers" },
    )];
    // The times mean little on a busy machine.
    let load = || fs::read_to_string("/proc/loadavg").unwrap_or_default();
    report.push(format!("  load average before: {}", load().trim_end()));
    // Emulated guests are too slow for the short lease.
    let settings = if qemu { &SETTINGS[..1] } else { &SETTINGS[..] };
    for setting in settings {
        let volume = Volume::new(&outrider, Scratch::in_memory("failover").map_err(Failure)?);
        let lease_ms = setting.lease.as_millis().to_string();
        volume.format(SERVERS, &["-s", "1G", "--lease-ms", &lease_ms])?;
        let mut cluster = Cluster::new(volume, SERVERS, 1, interrupt.clone());
        cluster.mounts[0].options = vec!["-o".into(), "nojournal".into()];
        if let Some(image) = image.clone() {
            use_guests(&mut cluster, image, &Options::for_command(String::new(), Profile::Dist))?;
        }
        let mut fixture = Fixture { cluster, lease: setting.lease, files: 0, died: 0 };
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
        killed.push(fixture.end_leader(|leader| leader.signal(Signal::KILL))?);
        fixture.settle(round)?;
        stopped.push(fixture.end_leader(Node::request_stop)?);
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

/// The cluster under test.
struct Fixture {
    cluster: Cluster,
    lease: Duration,
    files: u32,
    /// Servers that exited unasked: their watchdog killed them because they were not scheduled for
    /// a whole lease.
    died: u32,
}

impl Fixture {
    /// Starts the servers and the mount together, and returns the time until the mount is usable.
    fn start(&mut self) -> Result<Duration, Failure> {
        let began = Instant::now();
        self.cluster.servers.iter_mut().try_for_each(Node::start)?;
        self.cluster.start_mounts()?;
        Ok(began.elapsed())
    }

    /// Shuts everything down cleanly.
    fn stop(&mut self) -> Result<(), Failure> {
        self.cluster.stop_mounts()?;
        self.cluster.servers.iter_mut().try_for_each(|server| {
            self.died += u32::from(server.reap().is_some());
            server.stop()
        })
    }

    /// Restarts dead servers, then waits for two leases and a varying fraction of a third.
    fn settle(&mut self, round: u32) -> Result<(), Failure> {
        for server in &mut self.cluster.servers {
            if server.reap().is_some() {
                self.died += 1;
                server.start()?;
            }
        }
        let part = self.lease * (round * 37 % 100) / 100;
        thread::sleep(self.lease * 2 + Duration::from_millis(500) + part);
        Ok(())
    }

    /// Writes and syncs a file, and returns the time that this took.
    fn write(&mut self) -> Result<Duration, Failure> {
        if self.cluster.interrupt.is_requested() {
            return Err(Failure::new("interrupted"));
        }
        self.files += 1;
        let path = self.cluster.mounts[0].at.join(format!("file{}", self.files));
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
    fn end_leader(&mut self, end: impl FnOnce(&mut Node)) -> Result<Duration, Failure> {
        // Several leases have passed, so the last server that began to listen is the leader.
        let leader = self.cluster.leader().ok_or_else(|| Failure::new("no leader"))?;
        end(&mut self.cluster.servers[leader]);
        let mut longest = Duration::ZERO;
        loop {
            let ended = self.cluster.servers[leader].reap().is_some();
            longest = longest.max(self.write()?);
            if ended {
                break;
            }
        }
        self.cluster.servers[leader].start()?;
        Ok(longest)
    }
}
