//! The health verdict: a volume's problems with their remedies, worst first.
//!
//! | state | meaning |
//! |---|---|
//! | healthy | no request is blocked, and every server and client is reachable |
//! | degraded | files are usable, but requests are blocked or soon will be, or a part has failed |
//! | down | only files that a client has cached are usable |
//!
//! # Invariants
//!
//! * Each reason names its subject and the remedy.
//! * A condition that clears by itself within seconds is not reported.

use super::bad_blocks;
use super::exports;
use super::names::{Names, duration};
use super::retained::Retained;
use super::silence;
use crate::admin::leader_status::LeaderStatus;
use crate::admin::local_mounts::{LocalMount, MountHealth};
use crate::size;
use crate::volume::closed;
use crate::volume::servers::{ServerSlot, SlotState};
use outrider_core::format::BLOCK_BYTES;
use outrider_core::format::quorum::Slot;
use outrider_core::format::snapshots::SnapshotState;
use outrider_core::format::wire::ErrorCode;
use outrider_core::format::wire::message::{ClientLifecycle, ClientStatusRecord, LockWaitRecord};
use serde_json::Value;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

/// A lock wait of this length is reported.
const LONG_WAIT: Duration = Duration::from_secs(5);
/// A wait for offline data of this length is reported.
const LONG_DATA_WAIT: Duration = Duration::from_secs(60);
/// A block read of this length marks the device as slow.
const SLOW_READ: Duration = Duration::from_millis(500);
/// Clock skew of this size is reported.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(5);
/// The usage, in percent, from which a volume is nearly full.
const NEARLY_FULL: u64 = 95;
/// A volume with fewer free blocks is full. Commits and compactions vary the count by up to this.
const FULL_BLOCKS: u64 = 256;

/// The health of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum State {
    Healthy,
    Degraded,
    Down,
}

impl State {
    /// The state's name in text and JSON.
    pub(super) fn name(self) -> &'static str {
        match self {
            State::Healthy => "healthy",
            State::Degraded => "degraded",
            State::Down => "down",
        }
    }

    /// The monitoring exit code: 0 OK, 1 warning, 2 critical.
    pub(super) fn severity(self) -> u8 {
        self as u8
    }
}

/// The observations on which a verdict is based.
#[derive(Debug, Clone)]
pub(super) struct Observations<'a> {
    /// The device, as it is passed to commands.
    pub(super) device: &'a str,
    pub(super) is_closed: bool,
    /// The leader's status, or the reason why there is none.
    pub(super) leader: Result<&'a LeaderStatus, &'a str>,
    /// The corruption that keeps any server from serving, if there is no leader.
    pub(super) unservable: Option<&'a str>,
    pub(super) voters: &'a [ServerSlot],
    /// The standbys that are running, and that this host cannot reach.
    pub(super) unreachable: &'a [Slot],
    /// The files that evicted clients may still write.
    pub(super) retained: &'a [Retained],
    /// This host's mounts.
    pub(super) mounts_here: &'a [LocalMount],
    /// Their exports, if this user can list them.
    pub(super) exports: &'a [Value],
    /// The latency of the slowest block read.
    pub(super) slowest_read: Duration,
    pub(super) names: Names,
    /// This host's time in milliseconds since the Unix epoch.
    pub(super) clock_ms: u64,
}

/// A volume's state and the reasons for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Verdict {
    pub(super) state: State,
    /// The problems, worst first; or a summary if there are none.
    pub(super) reasons: Vec<String>,
}

/// Derives the verdict from the observations.
pub(super) fn evaluate(observations: &Observations<'_>) -> Verdict {
    let (mut down, mut degraded) = (Vec::new(), Vec::new());
    degraded.extend(observations.is_closed.then(|| closed::notice(observations.device)));
    match observations.leader {
        Err(why) => {
            // Corruption or a slow device can be the reason why there is no leader.
            down.extend(observations.unservable.map(str::to_owned));
            down.extend(slow(observations).into_iter().chain([why.to_owned()]));
        }
        Ok(answer) => {
            down.extend(recovery(observations, answer));
            down.extend(corrupt(observations));
            let lists = answer.bad_blocks.iter();
            degraded.extend(lists.flat_map(|list| bad_blocks::problems(observations.device, list)));
            degraded.extend(full(answer));
            degraded.extend(broken(observations));
            let problem = |export| exports::problem(export, observations.clock_ms);
            degraded.extend(observations.exports.iter().filter_map(problem));
            let health = answer.health.as_ref();
            degraded.extend(health.and_then(|it| silence::frozen(observations.device, it)));
            degraded.extend(health.and_then(silence::link_down));
            degraded.extend(waits(observations, answer));
            degraded.extend(data_waits(answer));
            degraded.extend(unresponsive(observations, answer));
            degraded.extend(evicted(observations, answer));
            degraded.extend(snapshots(observations, answer));
            degraded.extend(missing(observations));
            degraded.extend(silence::unreachable(observations.voters, observations.unreachable));
            degraded.extend(health.and_then(silence::recent_eviction));
            degraded.extend(slow(observations));
            degraded.extend(nearly_full(answer));
            degraded.extend(clocks(observations, answer));
        }
    }
    let state = match (down.is_empty(), degraded.is_empty()) {
        (false, _) => State::Down,
        (true, false) => State::Degraded,
        (true, true) => State::Healthy,
    };
    down.append(&mut degraded);
    if let (true, Ok(answer)) = (down.is_empty(), observations.leader) {
        down.push(summary(answer));
    }
    Verdict { state, reasons: down }
}

/// Explains why there is no leader, with the remedy. `has_led`: a quorum block still names one.
pub(super) fn why_no_leader(device: &str, voters: &[ServerSlot], has_led: bool) -> String {
    let find = |state| voters.iter().find(|voter| voter.state == state);
    if let Some(voter) = find(SlotState::Corrupt) {
        return format!("no server can be elected: {}", remedy(device, voter));
    }
    if let Some(voter) = find(SlotState::Running) {
        return format!(
            "there is no leader, but the server of slot {} is running; retry in a few seconds, or \
             see its log",
            voter.slot
        );
    }
    let Some(voter) = find(SlotState::Down).or(voters.first()) else {
        return "no server is running".to_owned();
    };
    let (slot, at) = (voter.slot, SocketAddr::from(voter.at).ip());
    let copy = match has_led {
        true => format!(" (unless {device} is a copy of a volume that is served elsewhere)"),
        false => String::new(),
    };
    format!(
        "no server is running; on the host with address {at}, run `outrider server --slot {slot} \
         {device}` or start its service{copy}"
    )
}

/// The remedy for a corrupt quorum block.
fn remedy(device: &str, voter: &ServerSlot) -> String {
    let (slot, at) = (voter.slot, voter.at);
    // The block was the only record of the address of a server that was added online.
    let (at, option) = match at.port {
        0 => ("address lost".to_owned(), " --address ADDR:PORT"),
        _ => (at.to_string(), ""),
    };
    format!(
        "the quorum block of slot {slot} ({at}) is corrupt; make sure that no other server of that \
         slot is running, then run `outrider server --slot {slot}{option} --fenced any {device}` \
         there, which rewrites the block within minutes"
    )
}

/// Corrupt quorum blocks. One may hide another leader, so no commit is confirmed until it is valid.
fn corrupt(observations: &Observations<'_>) -> Vec<String> {
    let corrupt = observations.voters.iter().filter(|voter| voter.state == SlotState::Corrupt);
    corrupt
        .map(|voter| {
            format!("changes cannot become durable: {}", remedy(observations.device, voter))
        })
        .collect()
}

/// The summary of a healthy volume.
fn summary(answer: &LeaderStatus) -> String {
    let mounts = match answer.clients.len() {
        0 => "no clients".to_owned(),
        1 => "1 client active".to_owned(),
        many => format!("{many} clients active"),
    };
    let bytes = answer.space.blocks.saturating_mul(BLOCK_BYTES as u64);
    format!("{mounts}, {}% of {} used", used(answer), size::show(bytes))
}

/// The volume's usage in percent.
fn used(answer: &LeaderStatus) -> u64 {
    let (all, free) = (answer.space.blocks.max(1), answer.space.blocks_free);
    u64::try_from(u128::from(all.saturating_sub(free)) * 100 / u128::from(all)).unwrap_or(100)
}

fn millis(ms: u32) -> Duration {
    Duration::from_millis(ms.into())
}

/// Whether lock requests wait for this client's report. For a courtesy client they do not: the
/// first one evicts it.
fn delays_recovery(answer: &LeaderStatus, client: &ClientStatusRecord) -> bool {
    client.flags & ClientStatusRecord::RECOVERING != 0 && !answer.is_courtesy(client)
}

/// The clients whose locks a new leader must recover before it grants any.
fn recovery(observations: &Observations<'_>, answer: &LeaderStatus) -> Option<String> {
    let awaited = answer.clients.iter();
    let mut awaited = awaited.filter(|at| delays_recovery(answer, at));
    let first = awaited.next()?;
    let more = match awaited.count() {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    let until = match first.awaited_ms.get() {
        0 => "this should finish shortly".to_owned(),
        _ => format!("it {}", silence::outlook(answer, first)),
    };
    let name = observations.names.client(first);
    Some(format!("the new leader is waiting to recover the locks of {name}{more}: {until}"))
}

/// Local mounts that are dead, evicted or hung, or have lost files.
fn broken(observations: &Observations<'_>) -> Vec<String> {
    let describe = |mount: &LocalMount| {
        let at = mount.at.display();
        Some(match &mount.health {
            MountHealth::Responsive { lost: 0, failed_exports: 0, .. } => return None,
            // Each export then has its own reason.
            MountHealth::Responsive { lost: 0, .. } if !observations.exports.is_empty() => {
                return None;
            }
            MountHealth::Responsive { lost: 0, .. } => format!(
                "the mount at {at} has an export that is lost, blocked or without space; see \
                 `outrider export list` and the mount's log"
            ),
            MountHealth::Responsive { lost, .. } => format!(
                "the mount at {at} was evicted, and {} with EIO until closed; restart the \
                 programs that were writing or held locks, which `fuser -vm {at}` lists",
                match lost {
                    1 => "1 open file there fails".to_owned(),
                    _ => format!("{lost} open files there fail"),
                }
            ),
            MountHealth::Dead => format!(
                "the mount at {at} is dead; remove it with `umount -l {at}` and mount it again"
            ),
            MountHealth::Evicted => format!(
                "the mount at {at} was evicted and fails all requests; unmount it and mount it \
                 again"
            ),
            MountHealth::Hung(stopped) if stopped.is_empty() => format!(
                "the mount at {at} is hung; see the system log, or abort it with `umount -f {at}`"
            ),
            MountHealth::Hung(stopped) => {
                let ids: Vec<String> = stopped.iter().map(u32::to_string).collect();
                let ids = ids.join(" ");
                format!(
                    "the mount at {at} is hung because its process is paused; resume it with `kill \
                     -CONT {ids}`"
                )
            }
        })
    };
    observations.mounts_here.iter().filter_map(describe).collect()
}

/// Clients that have blocked other clients' lock requests for a long time.
fn waits(observations: &Observations<'_>, answer: &LeaderStatus) -> Vec<String> {
    let mut blocked: BTreeMap<u64, (usize, u32, bool)> = BTreeMap::new();
    for wait in &answer.waits {
        if millis(wait.waits_ms.get()) >= LONG_WAIT && wait.holder.get() > 0 {
            let (count, longest, is_evicted) = blocked.entry(wait.holder.get()).or_default();
            *count += 1;
            *longest = (*longest).max(wait.waits_ms.get());
            *is_evicted |= wait.flags & LockWaitRecord::HOLDER_EVICTED != 0;
        }
    }
    let describe = |(holder, (count, longest, is_evicted)): (u64, (usize, u32, bool))| {
        let client = answer.clients.iter().find(|client| client.client.get() == holder);
        let name =
            client.map_or(format!("client {holder}"), |client| observations.names.client(client));
        let what = match count {
            1 => "1 request".to_owned(),
            many => format!("{many} requests"),
        };
        let remedy = match client {
            _ if is_evicted => {
                "it is evicted, and keeps its write locks until it is fenced".to_owned()
            }
            Some(client) if client.is_connected() => {
                "check the load on its host, or unmount it there".to_owned()
            }
            Some(client) => {
                let left = silence::evictable_in(answer, client);
                format!("it is unresponsive and will be evicted in {left}; is its host up?")
            }
            None => "it is unresponsive and will be evicted".to_owned(),
        };
        format!(
            "{name} blocks {what} of other clients, the oldest for {}: {remedy}",
            duration(millis(longest))
        )
    };
    blocked.into_iter().map(describe).collect()
}

/// Reports that offline data is not being staged.
fn data_waits(answer: &LeaderStatus) -> Option<String> {
    let (count, longest) = (answer.status.data_waiters, millis(answer.status.data_wait_ms));
    let what =
        if count == 1 { "1 request waits".to_owned() } else { format!("{count} requests wait") };
    (longest >= LONG_DATA_WAIT).then(|| {
        format!(
            "{what} for offline data, the oldest for {}: check that the archiver runs and reaches \
             its target; outrider data-waiting lists the files",
            duration(longest)
        )
    })
}

/// Unresponsive clients.
fn unresponsive(observations: &Observations<'_>, answer: &LeaderStatus) -> Vec<String> {
    let is_unresponsive = |client: &&ClientStatusRecord| {
        client.standing == ClientLifecycle::Mounted as u8
            && !client.is_connected()
            && !delays_recovery(answer, client)
    };
    let describe = |client: &ClientStatusRecord| {
        let name = observations.names.client(client);
        format!("{name} {}; is its host up?", silence::outlook(answer, client))
    };
    answer.clients.iter().filter(is_unresponsive).map(describe).collect()
}

/// Evicted clients that are not fenced.
fn evicted(observations: &Observations<'_>, answer: &LeaderStatus) -> Vec<String> {
    let retained = |client: &ClientStatusRecord| {
        observations.retained.iter().find(|files| files.client == client.client.get())
    };
    let is_awaited = |client: &&ClientStatusRecord| {
        client.is_evicted() && (client.blocks_quarantined.get() > 0 || retained(client).is_some())
    };
    let describe = |client: &ClientStatusRecord| {
        let name = observations.names.client(client);
        let bytes = client.blocks_quarantined.get().saturating_mul(BLOCK_BYTES as u64);
        let (bytes, device, number) = (size::show(bytes), observations.device, client.client);
        let failed = match client.fences_failed.get() {
            0 => String::new(),
            1 => ". The fencing program has failed once".to_owned(),
            times => format!(". The fencing program has failed {times} times"),
        };
        let writes = retained(client).map_or(String::new(), |it| format!(". {}", it.consequence()));
        format!(
            "{name} is evicted but not fenced; {bytes} quarantined. Reboot its host, or power it \
             off and run `outrider fenced {device} {number}`{writes}{failed}"
        )
    };
    answer.clients.iter().filter(is_awaited).map(describe).collect()
}

/// Hosts whose clocks differ from this host's.
fn clocks(observations: &Observations<'_>, answer: &LeaderStatus) -> Vec<String> {
    let mut named = Vec::new();
    for client in &answer.clients {
        let Some(clock) = observations.names.client_info(client).map(|info| info.clock_ms.get())
        else {
            continue;
        };
        let apart = Duration::from_millis(clock.abs_diff(observations.clock_ms));
        if clock > 0 && apart >= CLOCK_SKEW_MAX {
            let (host, apart) = (observations.names.host(client), duration(apart));
            let order = if clock < observations.clock_ms { "behind" } else { "ahead of" };
            named.push(format!(
                "the clock of {host} is {apart} {order} this host's, so file times will be wrong; \
                 synchronize both with NTP"
            ));
        }
    }
    // A host can have several mounts.
    named.dedup();
    named
}

/// Reports a full volume.
fn full(answer: &LeaderStatus) -> Option<String> {
    let quarantined = answer.status.blocks_quarantined.saturating_mul(BLOCK_BYTES as u64);
    let quarantined = match quarantined {
        0 => String::new(),
        bytes => {
            format!("; {} quarantined for evicted clients", size::show(bytes))
        }
    };
    let is_full = answer.space.blocks_free < FULL_BLOCKS;
    let remedy = "delete files, or enlarge the device and run `outrider resize`";
    is_full.then(|| format!("the volume is full: {remedy}{quarantined}{}", held(answer)))
}

/// Reports a nearly full volume.
fn nearly_full(answer: &LeaderStatus) -> Option<String> {
    let left = size::show(answer.space.blocks_free.saturating_mul(BLOCK_BYTES as u64));
    let is_near = used(answer) >= NEARLY_FULL && answer.space.blocks_free >= FULL_BLOCKS;
    is_near
        .then(|| format!("the volume is nearly full ({left} free): delete files{}", held(answer)))
}

/// The further remedy for a lack of space, if there are snapshots.
fn held(answer: &LeaderStatus) -> String {
    if answer.snapshots.as_ref().is_ok_and(Vec::is_empty) {
        return String::new();
    }
    format!(
        "; snapshots hold {}, and deleting their files frees nothing and may wait: see `outrider \
         snapshot list`, and delete the oldest",
        size::show(answer.space.blocks_held.saturating_mul(BLOCK_BYTES as u64))
    )
}

/// Reports unreadable records of snapshots, or a deletion that waits for a client.
fn snapshots(observations: &Observations<'_>, answer: &LeaderStatus) -> Option<String> {
    let closing = match &answer.snapshots {
        Ok(all) => all.iter().find(|it| it.state == SnapshotState::Closing)?,
        Err(ErrorCode::Busy) => return None,
        Err(error) => {
            return Some(format!(
                "the list of snapshots cannot be read ({error}), so deleted data may keep its \
                 space; run `outrider check {}`, and then repair the volume",
                observations.device
            ));
        }
    };
    let silent = answer.clients.iter().find(|it| !it.is_connected() && !it.is_evicted())?;
    Some(format!(
        "the deletion of the snapshot {:?} waits until {} answers or is evicted",
        closing.spec.name,
        observations.names.client(silent)
    ))
}

/// Reports a slow device.
fn slow(observations: &Observations<'_>) -> Option<String> {
    let (device, took) = (observations.device, duration(observations.slowest_read));
    (observations.slowest_read >= SLOW_READ).then(|| {
        format!("{device} took {took} to read a 4 KiB block; check the device and the path to it")
    })
}

/// Servers that are down without a clean shutdown.
fn missing(observations: &Observations<'_>) -> Vec<String> {
    let is_missing = |voter: &&ServerSlot| voter.state == SlotState::Down;
    let describe = |voter: &ServerSlot| {
        let (slot, device) = (voter.slot.number(), observations.device);
        format!(
            "the server of slot {slot} ({}) is down and cannot take over; run `outrider server \
             --slot {slot} {device}` on its host",
            voter.at
        )
    };
    observations.voters.iter().filter(is_missing).map(describe).collect()
}

#[cfg(test)]
mod tests;
