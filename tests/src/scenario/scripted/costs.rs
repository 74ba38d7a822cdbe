//! The costs of operations, counted on a simulated cluster with fixed latencies.
//!
//! With a device latency of 1 ms and no network latency, the added virtual time in milliseconds is
//! the number of device requests that an operation waits for in series. The reverse gives its
//! serial network trips. The counts are those of all nodes, with compaction and heartbeats.

use super::calls::{File, begin_with, call, create_named, end, fsync, open, outcome, write};
use super::snapshots;
use crate::check::Violation;
use crate::model::name;
use crate::sim::cluster::{Builder, Cluster};
use crate::sim::disk::meter::Requests;
use crate::sim::net::NetStats;
use crate::sim::platform::Platform;
use crate::sim::time::{MILLI, MINUTE, SECOND, Time};
use crate::sim::trace::HostId;
use outrider_core::client::fs::ROOT;
use outrider_core::client::op::{Op, OpError, WriteAt};
use std::time::Duration;

/// The first two mounts. The server is host 0.
pub(super) const PAIR: [HostId; 2] = [HostId(1), HostId(2)];
/// Operations before the counting starts.
const WARM_UP: u32 = 12;

/// The latencies of a cluster.
#[derive(Debug, Clone, Copy)]
pub struct Latency {
    /// Of each device request.
    pub device: Duration,
    /// Of each message, one way.
    pub network: Duration,
}

impl Latency {
    /// Only the nodes' steps and timers take time.
    pub const NONE: Latency = Latency { device: Duration::ZERO, network: Duration::ZERO };
    /// A device request takes 1 ms.
    pub const DEVICE: Latency = Latency { device: MILLI, ..Latency::NONE };
    /// A message takes 1 ms.
    pub const NETWORK: Latency = Latency { network: MILLI, ..Latency::NONE };
}

/// A repeated operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Work {
    /// One mount looks up a new name, creates the file and closes it.
    Create,
    /// The same, with a write and an fsync.
    SyncedCreate,
    /// A mount looks up a file that another created long before.
    ColdStat,
    /// One mount overwrites 8 bytes of a longer file, and the other reads them.
    WriteThenRead,
    /// The same, and then they change roles.
    WriteThenReadInTurn,
    /// Two mounts create files in one directory in turn.
    CreateInTurn,
    /// Two mounts append a line to one file in turn.
    AppendInTurn,
}

impl Work {
    /// All kinds, with their names.
    pub const ALL: [(Work, &str); 7] = [
        (Work::Create, "create"),
        (Work::SyncedCreate, "create, write, fsync"),
        (Work::ColdStat, "cold stat"),
        (Work::WriteThenRead, "write on A, read on B"),
        (Work::WriteThenReadInTurn, "the same, in turn"),
        (Work::CreateInTurn, "create in turn"),
        (Work::AppendInTurn, "append in turn"),
    ];
}

/// The mean cost of an operation.
#[derive(Debug, Clone, Copy)]
pub struct Cost {
    /// Device reads.
    pub reads: f64,
    /// Device writes.
    pub writes: f64,
    /// Device flushes.
    pub flushes: f64,
    /// Messages in both directions, with replies.
    pub messages: f64,
    /// Writes to connections, each with one or more messages.
    pub sends: f64,
    /// Lock requests and releases.
    pub lock_messages: f64,
    /// Virtual time, in milliseconds.
    pub ms: f64,
}

pub(super) fn append(File { ino, handle, .. }: File, len: usize) -> Op {
    Op::Write { ino, handle, at: WriteAt::End, len: len as u32, clear_setid: false, sync: None }
}

impl Cluster {
    /// Starts the hosts, and waits until all have mounted and are idle.
    pub(super) fn with_latency(mounts: u16, latency: Latency) -> Result<Cluster, Violation> {
        Cluster::start_with_latency(Builder::new(1), mounts, latency)
    }

    fn start_with_latency(
        plan: Builder<'_>,
        mounts: u16,
        latency: Latency,
    ) -> Result<Cluster, Violation> {
        let mut cluster = plan.mounts(mounts).clients_max(mounts.max(8)).build();
        cluster.world.disk_mut().fix_latency(latency.device);
        cluster.world.net_mut().fix_latency(latency.network);
        cluster.await_mounts()?;
        cluster.wait(100 * MILLI)?;
        Ok(cluster)
    }

    /// Creates a file, and opens it on both mounts of [`PAIR`].
    pub(super) fn shared_file(&mut self) -> Result<[File; 2], Violation> {
        let first = create_named(&mut self.world, PAIR[0], "shared")?;
        Ok([first, open(&mut self.world, PAIR[1], first)?])
    }

    /// The lock requests and releases that the mounts have sent.
    pub(super) fn lock_messages(&self) -> u64 {
        let mounts = self.world.hosts().filter_map(|host| self.world.guest::<Platform>(host));
        mounts.map(|at| at.mount.counters().lock_messages).sum()
    }

    /// Writes a number to one file, and checks that the other returns it.
    pub(super) fn pass(&mut self, from: File, to: File, number: u32) -> Result<(), Violation> {
        let data = u64::from(number).to_le_bytes();
        write(&mut self.world, from, 0, &data)?;
        let read = Op::Read { ino: to.ino, handle: to.handle, at: 0, len: 8 };
        let found = call(&mut self.world, to.host, read)?.data;
        self.require("a read returns the last write", found == data)
    }

    /// Makes the requests with which Linux creates a file.
    fn create_as_linux(&mut self, host: HostId, number: u32, syncs: bool) -> Result<(), Violation> {
        let file = number.to_string();
        let lookup = Op::Lookup { dir: ROOT, name: name(&file) };
        let lookup = begin_with(&mut self.world, host, lookup, &[]);
        let found = outcome(&mut self.world, host, lookup, MINUTE)?;
        self.require("the name is free", matches!(found, Some(Err(OpError::NotFound))))?;
        let file = create_named(&mut self.world, host, &file)?;
        if syncs {
            write(&mut self.world, file, 0, b"synced")?;
            call(&mut self.world, host, fsync(file))?;
        }
        call(&mut self.world, host, Op::Release { ino: file.ino, handle: file.handle }).map(drop)
    }

    pub(super) fn perform(
        &mut self,
        work: Work,
        files: [File; 2],
        number: u32,
    ) -> Result<(), Violation> {
        let turn = number as usize % 2;
        match work {
            Work::Create => self.create_as_linux(PAIR[0], number, false),
            Work::SyncedCreate => self.create_as_linux(PAIR[0], number, true),
            Work::ColdStat => {
                let lookup = Op::Lookup { dir: ROOT, name: name(&number.to_string()) };
                call(&mut self.world, PAIR[1], lookup).map(drop)
            }
            Work::WriteThenRead => self.pass(files[0], files[1], number),
            Work::WriteThenReadInTurn => self.pass(files[turn], files[1 - turn], number),
            Work::CreateInTurn => self.create_as_linux(PAIR[turn], number, false),
            Work::AppendInTurn => {
                let (host, line) = (PAIR[turn], [b'x'; 100]);
                let call = begin_with(&mut self.world, host, append(files[turn], 100), &line);
                end(&mut self.world, host, call).map(drop)
            }
        }
    }

    fn totals(&self) -> (Requests, NetStats, u64, Time) {
        let world = &self.world;
        (world.disk().requests(), world.net().stats(), self.lock_messages(), world.now())
    }
}

/// Measures `count` operations in a steady state. A cold stat has no warm-up.
///
/// # Errors
///
/// If an operation has a wrong result.
pub fn measure(work: Work, latency: Latency, count: u32) -> Result<Cost, Violation> {
    let mut cluster = Cluster::with_latency(2, latency)?;
    let files = cluster.shared_file()?;
    if matches!(work, Work::WriteThenRead | Work::WriteThenReadInTurn) {
        write(&mut cluster.world, files[0], 0, &[0; 16])?;
    }
    measure_on(cluster, files, work, count)
}

/// The same on a volume whose only snapshot has been deleted.
///
/// # Errors
///
/// If an operation has a wrong result.
pub fn measure_after_snapshot(work: Work, latency: Latency, count: u32) -> Result<Cost, Violation> {
    let plan = Builder::new(1).features(snapshots::FEATURES);
    let mut cluster = Cluster::start_with_latency(plan, 2, latency)?;
    let files = cluster.shared_file()?;
    write(&mut cluster.world, files[0], 0, &[0; 16])?;
    let snapshot = snapshots::create(&mut cluster, "s")?;
    snapshots::delete(&mut cluster, &snapshot)?;
    measure_on(cluster, files, work, count)
}

fn measure_on(
    mut cluster: Cluster,
    files: [File; 2],
    work: Work,
    count: u32,
) -> Result<Cost, Violation> {
    let first = if work == Work::ColdStat { 0 } else { WARM_UP };
    if work == Work::ColdStat {
        (0..count).try_for_each(|number| cluster.perform(Work::Create, files, number))?;
        cluster.wait(2 * SECOND)?;
    }
    (0..first).try_for_each(|number| cluster.perform(work, files, number))?;
    let (requests, net, lock_messages, began) = cluster.totals();
    (first..first + count).try_for_each(|number| cluster.perform(work, files, number))?;
    let after = cluster.totals();
    let mean = |before: u64, after: u64| (after - before) as f64 / f64::from(count);
    Ok(Cost {
        reads: mean(requests.reads, after.0.reads),
        writes: mean(requests.writes, after.0.writes),
        flushes: mean(requests.flushes, after.0.flushes),
        messages: mean(net.records, after.1.records),
        sends: mean(net.sends, after.1.sends),
        lock_messages: mean(lock_messages, after.2),
        ms: after.3.since(began).as_secs_f64() * 1e3 / f64::from(count),
    })
}
