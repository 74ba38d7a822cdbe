//! The usual cluster of a script, and its steps: two servers, a mount that syncs, and a second
//! mount.
//!
//! # Invariants
//!
//! * [`Cluster::synced`] records everything that was reported durable to the writer. At the end the
//!   other mount must find it.

use super::super::calls::{File, begin, call, create_named, fsync, outcome, write};
use super::super::partition;
use crate::check::Violation;
use crate::check::checksums::scrub;
use crate::check::image::first_corruption;
use crate::check::shared_blocks::census;
use crate::fixtures::journals::{self, Journal};
use crate::model::name;
use crate::scenario::operator::{AdminRequest, Operator};
use crate::sim::cluster::volume::{formatted, formatted_without_redundancy};
use crate::sim::cluster::{Builder, Cluster};
use crate::sim::faults::Fault;
use crate::sim::platform::Platform;
use crate::sim::time::MINUTE;
use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::client::fs::ROOT;
use outrider_core::client::node::{Mount, MountLimits};
use outrider_core::client::op::{Op, OpenAccess, OpenHow, Reply};
use outrider_core::format::ClientId;
use outrider_core::format::wire::message::{ClientRequest, FenceConfirmation};
use outrider_core::server::{Counters, Server};
use std::time::Duration;

const SERVERS: u16 = 2;
pub(in crate::scenario::scripted) const WRITER: HostId = HostId(SERVERS);
pub(in crate::scenario::scripted) const OTHER: HostId = HostId(SERVERS + 1);

/// The sum of a counter of the servers that run.
pub(in crate::scenario::scripted) fn counted(world: &World, counter: fn(Counters) -> u64) -> u64 {
    let servers = world.hosts().filter_map(|host| world.guest::<Server<'static>>(host));
    servers.map(|server| counter(server.counters())).sum()
}

pub(in crate::scenario::scripted) fn writer(world: &World) -> &Mount<'static> {
    &world.guest::<Platform>(WRITER).expect("it runs").mount
}

/// The plan of two servers, [`WRITER`] and [`OTHER`].
pub(in crate::scenario::scripted) fn pair<'c>(seed: u64) -> Builder<'c> {
    Builder::new(seed).servers(SERVERS).mounts(2)
}

impl Cluster {
    /// Starts all hosts. The given faults occur at every opportunity.
    pub(in crate::scenario::scripted) fn new(faults: &[Fault]) -> Result<Cluster, Violation> {
        Cluster::with_limits(faults, MountLimits::small())
    }

    /// As [`new`](Self::new), with these limits for both mounts.
    pub(in crate::scenario::scripted) fn with_limits(
        faults: &[Fault],
        limits: MountLimits,
    ) -> Result<Cluster, Violation> {
        pair(15).certain_faults(faults).each_mount(|it| it.limits = limits).start()
    }

    /// Starts all hosts without faults. The servers compact as rarely as real ones.
    pub(in crate::scenario::scripted) fn on_volume(
        is_redundant: bool,
    ) -> Result<Cluster, Violation> {
        let formatted = if is_redundant { formatted } else { formatted_without_redundancy };
        pair(15).on(formatted(SERVERS)).certain_faults(&[]).clients_max(8).start()
    }

    /// The same on a volume whose overwrites stay [in
    /// place](Builder::in_place).
    pub(in crate::scenario::scripted) fn in_place() -> Result<Cluster, Violation> {
        pair(15).in_place().clients_max(8).start()
    }

    /// That volume, and one without marks. There, neither the sync of a mark nor a checksum hides
    /// a fault of an overwrite.
    pub(in crate::scenario::scripted) fn in_place_both() -> Result<[Cluster; 2], Violation> {
        Ok([Cluster::in_place()?, pair(15).in_place().without_marks().clients_max(8).start()?])
    }

    /// Partitions the writer from all servers.
    pub(in crate::scenario::scripted) fn partition(&mut self, how_long: Duration) {
        partition(&mut self.world, WRITER, SERVERS, how_long);
    }

    /// Shuts down all servers.
    pub(in crate::scenario::scripted) fn stop_servers(&mut self) {
        for host in (0..SERVERS).map(HostId) {
            self.world.with(host, |server: &mut Server<'_>, _| server.stop());
        }
    }

    /// The writer's journal.
    pub(in crate::scenario::scripted) fn journal(&self) -> Journal {
        let (image, client) = (self.world.disk().image(), writer(&self.world).client());
        let root = journals::newest_root(&image, &self.volume).expect("it is in use");
        let mut all = journals::read(&image, &self.volume, &root).into_iter();
        all.find(|journal| Some(journal.client) == client).expect("it has one")
    }

    /// Creates a file on the writer, with its name as its contents.
    pub(in crate::scenario::scripted) fn put(&mut self, name: &str) -> Result<File, Violation> {
        let file = create_named(&mut self.world, WRITER, name)?;
        write(&mut self.world, file, 0, name.as_bytes())?;
        Ok(file)
    }

    /// As [`put`](Self::put), followed by fsync.
    pub(in crate::scenario::scripted) fn sync(&mut self, name: &str) -> Result<File, Violation> {
        let file = self.put(name)?;
        call(&mut self.world, WRITER, fsync(file))?;
        self.expect_file(name, name.as_bytes());
        Ok(file)
    }

    pub(in crate::scenario::scripted) fn expect_file(&mut self, name: &str, data: &[u8]) {
        self.synced.insert(name.to_owned(), Some(data.to_vec()));
    }

    /// Waits up to `how_long` for an fsync. If it succeeds, the audit will expect the file.
    pub(in crate::scenario::scripted) fn try_sync(
        &mut self,
        name: &str,
        call: u64,
        how_long: Duration,
    ) -> Result<bool, Violation> {
        let is_synced = matches!(outcome(&mut self.world, WRITER, call, how_long)?, Some(Ok(_)));
        if is_synced {
            self.expect_file(name, name.as_bytes());
        }
        Ok(is_synced)
    }

    /// Waits until the writer has handed another transaction to its session.
    pub(in crate::scenario::scripted) fn await_transaction(&mut self) -> Result<(), Violation> {
        let before = writer(&self.world).counters().transactions;
        self.until("a transaction is sent", |world| writer(world).counters().transactions > before)
    }

    /// Fences the client manually, and waits until the leader has accepted that.
    pub(in crate::scenario::scripted) fn fence_manually(
        &mut self,
        client: ClientId,
    ) -> Result<(), Violation> {
        let request = ClientRequest::Fence(FenceConfirmation { client, nonce: None });
        let host = self.world.add_host("operator", AdminRequest { volume: self.volume, request });
        self.until("the manual fence is accepted", |world| {
            world.guest(host).is_some_and(|at: &Operator| at.is_accepted)
        })
    }

    /// Opens a file, if it is there.
    pub(in crate::scenario::scripted) fn open(
        &mut self,
        host: HostId,
        file: &str,
    ) -> Result<Option<File>, Violation> {
        let lookup = begin(&mut self.world, host, Op::Lookup { dir: ROOT, name: name(file) });
        let found = outcome(&mut self.world, host, lookup, MINUTE)?;
        self.require("a lookup ends", found.is_some())?;
        let Some(Ok(Reply::Entry(attr))) = found.map(|found| found.map(|done| done.reply)) else {
            return Ok(None);
        };
        let how = OpenHow::new(OpenAccess::ReadWrite);
        match call(&mut self.world, host, Op::Open { ino: attr.ino, how })?.reply {
            Reply::Opened(handle) => Ok(Some(File { host, ino: attr.ino, handle })),
            reply => panic!("{reply:?} to an open"),
        }
    }

    /// Checks that the other mount finds everything synced, and that the volume is consistent.
    pub(in crate::scenario::scripted) fn audit(&mut self) -> Result<(), Violation> {
        self.audit_files()?;
        self.audit_volume()
    }

    pub(in crate::scenario::scripted) fn audit_files(&mut self) -> Result<(), Violation> {
        for (name, synced) in self.synced.clone() {
            let mut found = None;
            if let Some(File { ino, handle, .. }) = self.open(OTHER, &name)? {
                let read = Op::Read { ino, handle, at: 0, len: 1 << 16 };
                found = Some(call(&mut self.world, OTHER, read)?.data);
                call(&mut self.world, OTHER, Op::Release { ino, handle })?;
            }
            self.require(&format!("the file {name:?} is as it was synced"), found == synced)?;
        }
        Ok(())
    }

    pub(in crate::scenario::scripted) fn audit_volume(&self) -> Result<(), Violation> {
        let wrong = first_corruption(&self.world.disk().image(), &self.volume);
        self.require(&format!("the volume is consistent: {wrong:?}"), wrong.is_none())?;
        let miscounted = census(&self.world.disk().image(), &self.volume).err();
        self.require(&format!("the counts match: {miscounted:?}"), miscounted.is_none())?;
        let scrubbed = scrub(&self.world.disk().image(), &self.volume);
        self.require(&format!("the checksums match: {scrubbed:?}"), scrubbed.is_ok())
    }

    /// Crashes the writer, and checks that nothing is lost.
    pub(in crate::scenario::scripted) fn crash_and_audit(&mut self) -> Result<(), Violation> {
        self.world.crash(WRITER);
        self.audit()
    }
}
