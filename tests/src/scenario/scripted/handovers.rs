//! Scripts of lock handovers: what one costs, and how a lock is shared among busy mounts.

use super::Script;
use super::calls::{begin_with, call, end};
use super::costs::{Cost, Latency, PAIR, Work, append, measure};
use crate::check::Violation;
use crate::check::image::first_corruption;
use crate::model::name;
use crate::sim::cluster::Cluster;
use crate::sim::cluster::volume::volume;
use crate::sim::platform::Platform;
use crate::sim::time::{MILLI, MINUTE, SECOND, Time};
use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::client::fs::ROOT;
use outrider_core::client::op::{Op, OpError};
use std::time::Duration;

/// Each of two mounts reads what the other wrote, and overwrites it.
pub const IN_TURN: Script = Script { name: "two mounts write a file in turn", run: in_turn };

fn in_turn() -> Result<(), Violation> {
    let cost = measure(Work::WriteThenReadInTurn, Latency::DEVICE, 40)?;
    let Cost { reads, writes, flushes, sends, lock_messages, ms, .. } = cost;
    // The search for the checksum and the mark of the file costs one of these reads.
    let is_cheap = reads <= 5.6 && writes <= 5.6 && flushes <= 3.4 && sends <= 7.0;
    // Without latencies, one linger time would more than double this.
    let idle_ms = measure(Work::WriteThenRead, Latency::NONE, 20)?.ms;
    if is_cheap && lock_messages <= 2.2 && ms <= 12.7 && idle_ms <= 0.8 {
        return Ok(());
    }
    Err(Violation {
        at: Time(0),
        checker: "script",
        what: format!("a handover costs {cost:?}, or {idle_ms} ms"),
    })
}

/// One mount changes more than the leader forwards, and the other looks at all of it.
pub const LARGER_RUN: Script =
    Script { name: "a mount reads a run that was not forwarded", run: larger_run };

fn larger_run() -> Result<(), Violation> {
    let mut cluster = Cluster::with_latency(2, Latency::DEVICE)?;
    cluster.shared_file()?;
    let links = || (0..48).map(|number| name(&format!("link-{number}")));
    for name in links() {
        let id =
            begin_with(&mut cluster.world, PAIR[0], Op::Symlink { dir: ROOT, name }, b"target");
        end(&mut cluster.world, PAIR[0], id)?;
    }
    let before = cluster.world.disk().requests().reads;
    for name in links() {
        call(&mut cluster.world, PAIR[1], Op::Lookup { dir: ROOT, name })?;
    }
    let reads = cluster.world.disk().requests().reads - before;
    // The count includes the reads of the leader.
    cluster.require(&format!("the run is read in one request: {reads} reads"), reads <= 6)
}

/// Two mounts stop writing in turn, and both go on reading.
pub const WRITES_END: Script = Script { name: "two writers become readers", run: writes_end };

fn writes_end() -> Result<(), Violation> {
    let mut cluster = Cluster::with_latency(2, Latency::DEVICE)?;
    let files = cluster.shared_file()?;
    (0..12).try_for_each(|number| cluster.perform(Work::WriteThenReadInTurn, files, number))?;
    let mut lock_messages = [0; 2];
    for count in &mut lock_messages {
        let before = cluster.lock_messages();
        for file in files.iter().cycle().take(8) {
            call(&mut cluster.world, file.host, Op::Getattr { ino: file.ino })?;
        }
        *count = cluster.lock_messages() - before;
    }
    let [first, later] = lock_messages;
    cluster.require(&format!("readers share the lock: {first}, {later}"), first <= 8 && later == 0)
}

/// Two slow hosts append to one file as fast as they can.
pub const ONE_LOG: Script = Script { name: "two slow mounts append to one log", run: one_log };

fn one_log() -> Result<(), Violation> {
    let mut cluster = Cluster::with_latency(2, Latency::DEVICE)?;
    let files = cluster.shared_file()?;
    let line = |mount: usize, number: u32| format!("{mount} {number:05}\n");
    let before = cluster.lock_messages();
    let shares = compete(&mut cluster, 2, 2 * MILLI, SECOND, |mount, number| {
        (append(files[mount], 8), line(mount, number).into_bytes())
    })?;
    let handovers = (cluster.lock_messages() - before) / 2;
    let lines: u32 = shares.iter().map(|share| share.calls).sum();
    let is_batched = u64::from(lines) >= 10 * handovers;
    cluster.require(&format!("{lines} lines take few handovers: {handovers}"), is_batched)?;
    require_fairness(&cluster, &shares)?;
    let read = Op::Read { ino: files[0].ino, handle: files[0].handle, at: 0, len: 1 << 16 };
    let log = String::from_utf8_lossy(&call(&mut cluster.world, PAIR[0], read)?.data).into_owned();
    for (mount, share) in shares.iter().enumerate() {
        let own = log.split_inclusive('\n').filter(|at| at.starts_with(&format!("{mount} ")));
        let is_whole = own.eq((0..share.calls).map(|number| line(mount, number)));
        cluster.require("the log has each line once, in order", is_whole)?;
    }
    cluster.require("the log has nothing else", log.len() == lines as usize * 8)
}

/// Sixteen mounts look up and create names in one directory without a pause.
pub const ONE_DIRECTORY: Script =
    Script { name: "sixteen mounts create in one directory", run: one_directory };

fn one_directory() -> Result<(), Violation> {
    let latency = Latency { device: MILLI / 2, network: MILLI / 10 };
    let mut cluster = Cluster::with_latency(16, latency)?;
    let link = |mount: usize, number: u32| name(&format!("{mount}-{}", number / 2));
    let shares = compete(&mut cluster, 16, 2 * MILLI, 3 * SECOND, |mount, number| {
        let (dir, name) = (ROOT, link(mount, number));
        match number % 2 {
            0 => (Op::Lookup { dir, name }, Vec::new()),
            _ => (Op::Symlink { dir, name }, b"target".to_vec()),
        }
    })?;
    require_fairness(&cluster, &shares)?;
    for (mount, share) in shares.iter().enumerate() {
        for number in (1..share.calls).step_by(2) {
            call(&mut cluster.world, PAIR[0], Op::Lookup { dir: ROOT, name: link(mount, number) })?;
        }
    }
    let image = cluster.world.disk().image();
    let wrong = first_corruption(&image, &volume(&image).expect("it is in use"));
    cluster.require(&format!("the volume is consistent: {wrong:?}"), wrong.is_none())
}

/// What one mount achieved.
#[derive(Debug, Clone, Copy, Default)]
struct Share {
    calls: u32,
    longest: Duration,
}

/// No call waits for more than the longest grace period and a handover of each other mount, and
/// no mount makes less than a third of the calls of another.
fn require_fairness(cluster: &Cluster, shares: &[Share]) -> Result<(), Violation> {
    let longest = 130 * MILLI * (shares.len() as u32 - 1);
    let most = shares.iter().map(|share| share.calls).max().unwrap_or(0);
    let is_fair = shares.iter().all(|share| share.longest <= longest && share.calls * 3 >= most);
    cluster.require(&format!("no mount starves: {shares:?}"), is_fair && most > 0)
}

/// Has each mount make one call after the other for `how_long`, with `gap` between them. Only a
/// lookup may fail.
fn compete(
    cluster: &mut Cluster,
    mounts: usize,
    gap: Duration,
    how_long: Duration,
    next: impl Fn(usize, u32) -> (Op, Vec<u8>),
) -> Result<Vec<Share>, Violation> {
    let host = |mount: usize| HostId(mount as u16 + 1);
    let end = cluster.world.now().plus(how_long);
    let mut shares = vec![Share::default(); mounts];
    // For each mount: when its call began or is due, and the call with whether it may fail.
    let mut calls: Vec<(Time, Option<(u64, bool)>)> = vec![(cluster.world.now(), None); mounts];
    while calls.iter().any(|(at, call)| call.is_some() || *at < end) {
        let now = cluster.world.now();
        cluster.require("the calls end", now < end.plus(MINUTE))?;
        for (mount, (at, call)) in calls.iter_mut().enumerate() {
            if let Some((id, may_fail)) = *call
                && has_ended(&cluster.world, host(mount), id)
            {
                let result = cluster.world.with(host(mount), |it: &mut Platform, _| it.take(id));
                let error = result.flatten().expect("it has ended").err();
                let expected = may_fail.then_some(OpError::NotFound);
                cluster
                    .require(&format!("a call ends as expected: {error:?}"), error == expected)?;
                let Share { calls, longest } = shares[mount];
                shares[mount] = Share { calls: calls + 1, longest: longest.max(now.since(*at)) };
                (*at, *call) = (now.plus(gap), None);
            } else if call.is_none() && *at <= now && *at < end {
                let (op, data) = next(mount, shares[mount].calls);
                let may_fail = matches!(op, Op::Lookup { .. });
                *call = Some((begin_with(&mut cluster.world, host(mount), op, &data), may_fail));
            }
        }
        let due = calls.iter().filter(|(at, call)| call.is_none() && *at < end).map(|(at, _)| *at);
        cluster.world.run_until(due.min().map_or(gap, |at| at.since(now)), |world| {
            let mut calls = calls.iter().enumerate();
            calls.any(|(mount, (_, call))| {
                call.is_some_and(|it| has_ended(world, host(mount), it.0))
            })
        })?;
    }
    Ok(shares)
}

fn has_ended(world: &World, host: HostId, call: u64) -> bool {
    world.guest(host).is_some_and(|at: &Platform| at.has_ended(call))
}
