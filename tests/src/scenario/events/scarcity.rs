//! The event that makes the [resources](crate::sim::platform::resources) of every mount scarce.
//!
//! On a volume with snapshots it also runs a backup: several programs on one mount read a snapshot
//! at once, for a moment after each change of the list of snapshots has been requested.
//!
//! # Invariants
//!
//! * Every read of the backup ends.

use super::clones::old_files;
use super::{Counter, Setup, Unfinished};
use crate::scenario::operator::Operator;
use crate::scenario::session::{Process, Session};
use crate::sim::platform::Platform;
use crate::sim::platform::resources::Resources;
use crate::sim::rng::Rng;
use crate::sim::time::{MILLI, SECOND, Time};
use crate::sim::trace::HostId;
use crate::sim::world::{Workload, World};
use outrider_core::client::op::{Op, OpenAccess, OpenHow, Reply};
use outrider_core::format::Ino;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

/// The name of the count of the times that a request has found a resource exhausted.
pub(super) const SHORTAGES: &str = "waits for scarce resources";
/// The name of the count of the backup's reads.
const BACKUP_READS: &str = "parallel reads of snapshots";
const READERS: usize = 4;
/// How long they go on reading.
const BURST: Duration = Duration::from_millis(60);

pub(super) fn add_to(world: &mut World, setup: Setup, has_snapshots: bool) {
    let mut rng = setup.rng("scarcity");
    let resources = Resources::draw(&mut rng);
    let shortages = Counter::add_to(world, SHORTAGES);
    let seen = setup.mounts.iter().map(|host| (*host, 0)).collect();
    world.add_workload(Restrictor { resources, shortages, seen });

    if has_snapshots {
        let reads = Counter::add_to(world, BACKUP_READS);
        let work = Unfinished::add_to(world, "the backup of a snapshot");
        world.add_workload(Backup { setup, rng, reads, work, readers: Vec::new(), next: Time(0) });
    }
}

/// Restricts each mount after its start.
struct Restrictor {
    resources: Resources,
    shortages: Counter,
    /// Each mount, and its count of shortages at the last tick.
    seen: BTreeMap<HostId, u64>,
}

impl Workload for Restrictor {
    fn tick(&mut self, world: &mut World) -> Option<Duration> {
        for (&host, seen) in &mut self.seen {
            let Some(platform) = world.guest::<Platform>(host) else { continue };
            self.shortages.add(platform.shortages.saturating_sub(*seen));
            *seen = platform.shortages;

            if !platform.is_restricted_to(self.resources) {
                world.with(host, |platform: &mut Platform, _| platform.restrict(self.resources));
            }
        }
        Some(MILLI * 20)
    }
}

struct Backup {
    setup: Setup,
    rng: Rng,
    reads: Counter,
    work: Unfinished,
    readers: Vec<(HostId, Process)>,
    /// No readers start before this time.
    next: Time,
}

impl Backup {
    fn start_readers(&mut self, world: &World) {
        self.next = world.now().plus(SECOND);
        let files = old_files(world, &self.setup.volume, &mut self.rng).unwrap_or_default();
        let host = self.rng.one_of(&self.setup.mounts);
        let end = world.now().plus(BURST);

        for _ in 0..READERS {
            let Some(&(ino, _)) = self.rng.pick(&files) else { return };
            let reads = self.reads.clone();
            let reader =
                Process::start(world.boots(host), |session| read(session, ino, end, reads));
            self.readers.push((host, reader));
        }
    }
}

impl Workload for Backup {
    fn tick(&mut self, world: &mut World) -> Option<Duration> {
        self.readers.retain(|(host, reader)| {
            reader.program.is_some() && reader.boots == world.boots(*host)
        });
        if self.readers.is_empty() && self.setup.is_over(world) {
            self.work.is_pending.set(false);
            return None;
        }

        let is_asking = |host| world.guest(host).is_some_and(Operator::is_changing_snapshots);
        if self.readers.is_empty() && world.now() >= self.next && world.hosts().any(is_asking) {
            self.start_readers(world);
        }
        for (host, reader) in &mut self.readers {
            reader.poll(world, *host);
        }
        Some(MILLI)
    }
}

/// Reads a file again and again. The snapshot may be deleted at any time, and the calls then fail.
async fn read(session: Rc<Session>, ino: Ino, end: Time, reads: Counter) {
    let opened = session.call(Op::Open { ino, how: OpenHow::new(OpenAccess::Read) }, &[]).await;
    let Ok(Reply::Opened(handle)) = opened.map(|done| done.reply) else { return };

    let op = Op::Read { ino, handle, at: 0, len: 1 << 16 };
    while session.now.get() < end && session.call(op.clone(), &[]).await.is_ok() {
        reads.add(1);
    }
    _ = session.call(Op::Release { ino, handle }, &[]).await;
}
