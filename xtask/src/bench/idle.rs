//! The `idle` benchmark: CPU and device use of three servers and two mounts without any workload.
//!
//! * CPU time is the scheduler's count for all threads of a node and its watchdog, so it is
//!   accurate on a busy machine too.
//! * I/Os are the blocks that a node's disk threads read and write, derived from the kernel's byte
//!   counters, plus one flush for each write: a server writes only its own quorum block. An idle
//!   mount should have none.
//! * Nothing is asserted.

use crate::interrupt::Interrupt;
use crate::tools::{Failure, Profile, Tools, build_program};
use crate::wait::until;
use outrider_cluster::machine::Scratch;
use outrider_cluster::volume::Volume;
use outrider_cluster::{Cluster, Node};
use std::fs;
use std::time::{Duration, Instant};

const SERVERS: u8 = 3;
const MOUNTS: u16 = 2;
const SECONDS: u64 = 30;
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
    let outrider = build_program(Profile::Dist)?;
    let interrupt = Interrupt::catch()?;
    let volume = Volume::new(&outrider, Scratch::in_memory("idle").map_err(Failure)?);
    volume.format(SERVERS, &["-s", "1G"])?;
    let mut cluster = Cluster::new(volume, SERVERS, MOUNTS, interrupt);
    cluster.start()?;
    let report = measure(&cluster, seconds)?;
    cluster.stop()?;
    report.iter().for_each(|line| println!("{line}"));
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

/// Measures all nodes while they are idle.
fn measure(cluster: &Cluster, seconds: u64) -> Result<Vec<String>, Failure> {
    let Cluster { servers, mounts, interrupt, .. } = cluster;
    let mut nodes: Vec<(String, u32)> = Vec::new();
    for (index, server) in servers.iter().enumerate() {
        let leads = if Some(index) == cluster.leader() { "leader" } else { "standby" };
        nodes.extend(server.pid().map(|pid| (format!("{} ({leads})", server.name), pid)));
    }
    let pids = mounts.iter().filter_map(Node::pid).enumerate();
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
