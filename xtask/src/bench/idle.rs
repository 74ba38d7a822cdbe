//! The `idle` benchmark: CPU and device use of three servers and two mounts without any workload.
//!
//! * CPU time is the scheduler's count for all threads of a node and its watchdog, so it is
//!   accurate on a busy machine too.
//! * I/Os are the blocks that a node's disk threads read and write, derived from the kernel's byte
//!   counters, plus one flush for each write: a server writes only its own quorum block. An idle
//!   mount should have none.
//! * Nothing is asserted.

use crate::cluster::launcher::Launcher;
use crate::cluster::mount::Mount;
use crate::cluster::process::Process;
use crate::cluster::volume::{self, Volume};
use crate::cluster::{STOP_TIMEOUT, endpoints};
use crate::interrupt::Interrupt;
use crate::tools::{Failure, Tools, build_program};
use crate::wait::until;
use outrider_cluster::machine::Scratch;
use std::fs;
use std::time::{Duration, Instant};

const SERVERS: u8 = 3;
const MOUNTS: u32 = 2;
const SECONDS: u64 = 30;
/// Timeout for a leader to be elected.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Delay before measuring, so that start-up work and its messages are over.
const SETTLE_DELAY: Duration = Duration::from_secs(20);
/// Targets for each node: percent of one core, and I/Os a second.
const PERCENT_MAX: f64 = 1.0;
const IOS_MAX: f64 = 20.0;
const BLOCK_BYTES: f64 = 4096.0;

/// Runs the benchmark and prints the results.
pub(crate) fn run(tools: &Tools, options: &[String]) -> Result<(), Failure> {
    let seconds = parse(options)?;
    tools.need_mounts()?;
    let outrider = build_program(true)?;
    let interrupt = Interrupt::catch()?;
    let scratch = Scratch::in_memory("idle").map_err(Failure)?;
    let path = scratch.0.join("volume");
    volume::make(&outrider, &path, "1G", SERVERS, &[])?;
    let volume = Volume::prepare(&outrider, &path, "1G", SERVERS)?;
    let (endpoints, _) = endpoints(&volume, SERVERS, &scratch.0, false)?;
    let mut servers = Vec::new();
    for endpoint in &endpoints {
        servers.push(Launcher::Hosted.start(&outrider, &volume, endpoint)?);
    }
    let outcome = measure(&outrider, &volume, &scratch, &servers, seconds, &interrupt);
    for server in servers {
        server.end(STOP_TIMEOUT);
    }
    outcome?.iter().for_each(|line| println!("{line}"));
    Ok(())
}

fn parse(options: &[String]) -> Result<u64, Failure> {
    let wrong = || Failure::new("usage: idle [--seconds N]");
    match options {
        [] => Ok(SECONDS),
        [option, count] if option == "--seconds" => {
            count.parse().ok().filter(|count| *count > 0).ok_or_else(wrong)
        }
        _ => Err(wrong()),
    }
}

fn measure(
    outrider: &std::path::Path,
    volume: &Volume,
    scratch: &Scratch,
    servers: &[Process],
    seconds: u64,
    interrupt: &Interrupt,
) -> Result<Vec<String>, Failure> {
    let mut mounts = Vec::new();
    for number in 0..MOUNTS {
        let dir = scratch.0.join(format!("mnt{number}"));
        let name = format!("mount {number}");
        let mount = Mount::start(&name, outrider, &volume.path, dir, None)?;
        mounts.push(mount);
    }
    let measured = mounts.iter_mut().try_for_each(|mount| mount.wait(|| interrupt.is_requested()));
    let measured = measured.and_then(|()| measure_idle(servers, &mounts, seconds, interrupt));
    let mut is_clean = true;
    for mount in mounts {
        is_clean &= mount.end();
    }
    match (measured, is_clean) {
        (measured, true) | (measured @ Err(_), false) => measured,
        (Ok(_), false) => Err(Failure::new("a mount did not shut down cleanly")),
    }
}

/// Measures all nodes while they are idle.
fn measure_idle(
    servers: &[Process],
    mounts: &[Mount],
    seconds: u64,
    interrupt: &Interrupt,
) -> Result<Vec<String>, Failure> {
    let leads = || servers.iter().any(Process::is_listening).then_some(());
    until(TIMEOUT, leads).ok_or_else(|| Failure::new("no leader was elected"))?;
    let leader = servers.iter().map(Process::listening).max();
    let mut nodes: Vec<(String, u32)> = Vec::new();
    for server in servers {
        let leads = if Some(server.listening()) == leader { "leader" } else { "standby" };
        nodes.push((format!("{} ({leads})", server.name()), server.pid()));
    }
    let pids = mounts.iter().filter_map(Mount::pid).enumerate();
    nodes.extend(pids.map(|(number, pid)| (format!("mount {number}"), pid)));
    sleep(SETTLE_DELAY, interrupt)?;
    let sample = || nodes.iter().map(|(_, pid)| Usage::of(*pid)).collect::<Result<Vec<_>, _>>();
    let (began, before) = (Instant::now(), sample()?);
    sleep(Duration::from_secs(seconds), interrupt)?;
    let (took, after) = (began.elapsed().as_secs_f64(), sample()?);
    let mut report = vec![format!(
        "idle: {SERVERS} servers, {} mounts, leases of 1 s, idle for {took:.0} s",
        mounts.len()
    )];
    for ((name, _), (before, after)) in nodes.iter().zip(before.iter().zip(&after)) {
        report.push(row(name, before, after, took));
    }
    Ok(report)
}

fn row(name: &str, before: &Usage, after: &Usage, seconds: f64) -> String {
    let percent = after.cpu_time.saturating_sub(before.cpu_time).as_secs_f64() / seconds * 100.0;
    let blocks = |now: u64, then: u64| now.saturating_sub(then) as f64 / BLOCK_BYTES / seconds;
    let reads = blocks(after.bytes_read, before.bytes_read);
    let writes = blocks(after.bytes_written, before.bytes_written);
    let ios = reads + 2.0 * writes;
    let missed = if percent < PERCENT_MAX && ios < IOS_MAX { "" } else { ": MISSED" };
    format!(
        "    {name:<24} {percent:>5.2} % of a core (target: below {PERCENT_MAX}), {reads:>4.1} \
         reads, {writes:>3.1} writes and flushes: {ios:>4.1} I/Os a second \
         (target: below {IOS_MAX}){missed}"
    )
}

fn sleep(duration: Duration, interrupt: &Interrupt) -> Result<(), Failure> {
    let interrupted =
        until(duration, || interrupt.is_requested().then(|| Failure::new("interrupted")));
    interrupted.map_or(Ok(()), Err)
}

/// The resources that a node has used since it started.
#[derive(Debug, Default)]
struct Usage {
    cpu_time: Duration,
    /// Bytes of the disk threads. The few bytes that they write to wake the node are negligible.
    bytes_read: u64,
    bytes_written: u64,
}

impl Usage {
    /// The usage of a process and its descendants.
    fn of(pid: u32) -> Result<Usage, Failure> {
        let failed = |error| Failure(format!("cannot inspect process {pid}: {error}"));
        let mut usage = Usage::default();
        for task in fs::read_dir(format!("/proc/{pid}/task")).map_err(failed)? {
            let task = task.map_err(failed)?.path();
            let read = |name| fs::read_to_string(task.join(name)).map_err(failed);
            let run = read("schedstat")?;
            let run = run.split_whitespace().next().and_then(|run| run.parse().ok());
            usage.cpu_time += Duration::from_nanos(run.unwrap_or(0));
            if read("comm")?.starts_with("disk-") {
                let io = read("io")?;
                usage.bytes_read += io_counter(&io, "rchar");
                usage.bytes_written += io_counter(&io, "wchar");
            }
            for child in read("children")?.split_whitespace().filter_map(|pid| pid.parse().ok()) {
                usage.cpu_time += Usage::of(child)?.cpu_time;
            }
        }
        Ok(usage)
    }
}

/// The value of a counter in a thread's `/proc/PID/task/TID/io`.
fn io_counter(io: &str, name: &str) -> u64 {
    let line = io.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    line.and_then(|count| count.trim().parse().ok()).unwrap_or(0)
}
