//! Fault injection: servers are killed, paused and partitioned from their clients, and occasionally
//! a mount is paused.
//!
//! * There is one fault at a time. The next comes only after all servers are running again, so some
//!   server can always become the leader soon.
//! * Half of the faults are aimed at the leader, and the others at a random server.
//! * The seed determines the choices, but not their timing.

use outrider_cluster::proxy::{LinkState, Proxy};
use outrider_cluster::{Cluster, Failure, Node};
use rustix::process::{Pid, Signal, kill_process};
use std::fmt;
use std::time::{Duration, Instant};

/// Longest pause or partition, in milliseconds.
const FAULT_MS_MAX: u64 = 4000;
/// All servers must have run for this long before the next fault.
const QUIET_PERIOD: Duration = Duration::from_secs(2);

/// The mean interval, total duration and seed of the faults.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Plan {
    pub(crate) every: Duration,
    pub(crate) duration: Duration,
    pub(crate) seed: u64,
}

/// The server that a fault is aimed at.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Victim {
    Server(usize),
    /// The embedded server of this mount.
    Mount(usize),
}

/// A fault that has to be undone.
#[derive(Debug)]
enum ActiveFault {
    /// A pause of the server with this index.
    Server(usize),
    /// A mount or an embedded server that is paused by SIGSTOP.
    Process(u32),
    /// A partition at the proxy with this index.
    Partition(usize),
}

/// The fault injector.
pub(super) struct Faults {
    plan: Plan,
    /// One for each server.
    pub(super) proxies: Vec<Proxy>,
    end: Option<Instant>,
    next: Instant,
    /// The last time at which a fault was active or a server was down.
    last_disturbed: Instant,
    active: Option<(ActiveFault, Instant)>,
    draws: u64,
    kills: u32,
    pauses: u32,
    partitions: u32,
    mounts: u32,
}

impl Faults {
    pub(super) fn new(plan: Plan, proxies: Vec<Proxy>) -> Faults {
        let now = Instant::now();
        Faults {
            plan,
            proxies,
            end: None,
            next: now,
            last_disturbed: now,
            active: None,
            draws: plan.seed,
            kills: 0,
            pauses: 0,
            partitions: 0,
            mounts: 0,
        }
    }

    /// Ends or injects a fault if one is due. Called regularly while the workload runs.
    pub(super) fn tick(&mut self, cluster: &Cluster) {
        let Cluster { servers, mounts, .. } = cluster;
        let now = Instant::now();
        let end = *self.end.get_or_insert_with(|| now + self.plan.duration);
        if self.active.as_ref().is_some_and(|(_, until)| *until <= now) {
            self.heal(cluster);
        }
        let voters = voters(servers, mounts);
        let running =
            voters.len() == servers.len() + mounts.iter().filter(|m| m.has_server()).count();
        if !running || self.active.is_some() {
            self.last_disturbed = now;
        }
        if now < self.next || now >= end || now < self.last_disturbed + QUIET_PERIOD {
            return;
        }
        let leader = voters.iter().max_by_key(|(_, _, listening)| *listening);
        let drawn = match leader {
            Some(leader) if self.draw(2) == 0 => Some(leader),
            Some(_) | None => {
                let at = self.draw(voters.len() as u64);
                voters.get(at as usize)
            }
        };
        let Some((victim, pid, _)) = drawn.copied() else { return };
        let kind = self.draw(11);
        let length = Duration::from_millis(200 + self.draw(FAULT_MS_MAX - 200));
        let part = u32::try_from(50 + self.draw(100)).unwrap_or(100);
        self.next = now + self.plan.every * part / 100;
        match (kind, victim) {
            (0..4, _) => {
                eprintln!("xtask: killing {victim}");
                signal(pid, Signal::KILL);
                self.kills += 1;
            }
            (4..6, Victim::Server(index)) if index < self.proxies.len() => {
                let state = if kind == 4 { LinkState::Stalled } else { LinkState::Reset };
                self.proxies[index].set_state(state);
                eprintln!("xtask: partitioning {victim} for {length:?}: {state:?}");
                self.active = Some((ActiveFault::Partition(index), now + length));
                self.partitions += 1;
            }
            (10, _) => {
                let at = self.draw(mounts.len() as u64) as usize;
                let Some(pid) = mounts.get(at).and_then(Node::pid) else { return };
                eprintln!("xtask: pausing mount {at} for {length:?}");
                signal(pid, Signal::STOP);
                self.active = Some((ActiveFault::Process(pid), now + length));
                self.mounts += 1;
            }
            _ => {
                let active = match victim {
                    Victim::Server(index) => ActiveFault::Server(index),
                    Victim::Mount(_) => ActiveFault::Process(pid),
                };
                eprintln!("xtask: pausing {victim} for {length:?}");
                self.pauses += u32::from(set_paused(cluster, &active, true).is_ok());
                self.active = Some((active, now + length));
            }
        }
    }

    /// Ends the active fault.
    pub(super) fn heal(&mut self, cluster: &Cluster) {
        match self.active.take() {
            Some((ActiveFault::Partition(index), _)) => {
                self.proxies[index].set_state(LinkState::Up);
            }
            // Its watchdog may have killed the process meanwhile.
            Some((active, _)) => drop(set_paused(cluster, &active, false)),
            None => {}
        }
    }

    /// A number below `bound`: splitmix64.
    fn draw(&mut self, bound: u64) -> u64 {
        self.draws = self.draws.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.draws;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z ^ (z >> 31)) % bound.max(1)
    }
}

impl fmt::Display for Victim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Victim::Server(index) => write!(f, "server {index}"),
            Victim::Mount(index) => write!(f, "the server of mount {index}"),
        }
    }
}

impl fmt::Display for Faults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Faults { kills, pauses, partitions, mounts, .. } = self;
        write!(
            f,
            "servers were killed {kills} times, paused {pauses} times, partitioned {partitions} \
             times; mounts were paused {mounts} times"
        )
    }
}

/// The running servers, each with its process id and [`Node::listening`].
fn voters(servers: &[Node], mounts: &[Node]) -> Vec<(Victim, u32, u64)> {
    let servers = servers.iter().enumerate().filter_map(|(index, server)| {
        Some((Victim::Server(index), server.pid()?, server.listening()))
    });
    let mounts = mounts.iter().enumerate().filter_map(|(index, mount)| {
        let pid = mount.process().filter(|_| mount.has_server())?.children_with("server").pop()?;
        Some((Victim::Mount(index), pid.as_raw_pid().cast_unsigned(), mount.listening()))
    });
    servers.chain(mounts).collect()
}

fn signal(pid: u32, signal: Signal) {
    if let Some(pid) = i32::try_from(pid).ok().and_then(Pid::from_raw) {
        // Fails only if the process has already exited.
        let _ = kill_process(pid, signal);
    }
}

/// Pauses or resumes a guest or process.
fn set_paused(cluster: &Cluster, active: &ActiveFault, pauses: bool) -> Result<(), Failure> {
    match active {
        ActiveFault::Server(index) => cluster.servers[*index].set_paused(pauses),
        ActiveFault::Process(pid) => {
            signal(*pid, if pauses { Signal::STOP } else { Signal::CONT });
            Ok(())
        }
        ActiveFault::Partition(_) => Ok(()),
    }
}
