//! Three voters, one of which is the metadata server, with real mounts and a misbehaving client.
//!
//! Each mount commits several transactions, unmounts, and returns as a new client. The server
//! compacts a few runs at a time, so that a short simulation has many compactions. Leadership moves
//! as the servers crash, pause and restart.
//!
//! # Invariants
//!
//! * The mounts have no journals, so every change reaches a server over the network. The checker
//!   reads it there, and thus knows the exact blocks and items of each commit.
//!
//! A crashed voter has no late writes, because starting a voter requires that its predecessor's I/O
//! has ended. A paused voter does have them.

mod checker;
pub(super) mod log;
pub mod reading;
pub(super) mod rogue;
mod users;

use crate::check::compaction::{
    BEGUN, COMPLETED, CompactionChecker, DROPPED, EVICTED, LATE, LOST, REFUSED, REJECTED, UNKNOWN,
};
use crate::check::leaders::LeaderChecker;
use crate::scenario::Scenario;
use crate::scenario::events::{Event, Rules};
use crate::sim::cluster::programs::MountProgram;
use crate::sim::cluster::{Builder, Cluster};
use crate::sim::faults::{Fault, FaultSet};
use crate::sim::net::Net;
use crate::sim::platform::Platform;
use crate::sim::time::{MILLI, MINUTE, SECOND};
use crate::sim::trace::HostId;
use crate::sim::world::World;
use checker::ServerChecker;
use log::Log;
use outrider_core::client::node::{MountLimits, MountTiming};
use outrider_core::format::features::INCOMPAT_DEFAULT;
use outrider_core::format::quorum::HostId as MachineId;
use outrider_core::format::super_block::Super;
use outrider_core::lsm::picker::Policy;
use outrider_core::net::{BufferLimits, ClientSessionLimits, SessionLimits};
use outrider_core::server::{ServerLimits, ServerTiming};
use rogue::RogueProgram;
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;
use users::Users;

/// Blocks of the volume.
pub const BLOCKS: u64 = 1 << 14;
/// Servers; the mounts come after them.
pub const SERVERS: u16 = 3;
/// Mounts.
pub const MOUNTS: u16 = 3;
/// The most client records at once. A mount that crashes leaves its record.
const CLIENTS: u16 = 200;
/// Farewells that each mount must have completed since it booted last.
const FAREWELLS: usize = 2;
/// Locks that each must have been granted since then.
const GRANTS: u64 = 30;

/// The sessions of the clients that are not real mounts.
const LINK: ClientSessionLimits = ClientSessionLimits {
    session: SessionLimits { own_requests_max: 8, peer_requests_max: 16 },
    buffers: BufferLimits::MIN,
};

pub(super) const EVENTS: Rules = Rules {
    own: &[Event::Clone],
    omitted: &[
        (Event::Checksums, "no file data reaches the disk"),
        (Event::BadDisk, "no file data reaches the disk"),
        (Event::Scarcity, "no file data reaches the disk, and it has small limits of its own"),
        (Event::Growth, "its checker accounts for a fixed set of blocks"),
    ],
    ..Rules::lasting(MINUTE)
};

/// The scenario.
pub const SCENARIO: Scenario = Scenario {
    name: "server",
    required_faults,
    required_work: &[BEGUN, COMPLETED, LOST, EVICTED, DROPPED, REFUSED, REJECTED, LATE, UNKNOWN],
    goals: &[
        ("commits confirmed", 100_000),
        ("crashes", 10_000),
        ("evictions begun", 1_000),
        ("wake-ups with queued I/O", 1_000),
    ],
    fault_goal: None,
    events: Some(EVENTS),
    world,
    faulty: MINUTE,
    settles_within: MINUTE.saturating_mul(4),
};

fn required_faults() -> FaultSet {
    FaultSet::harmless()
}

fn world(seed: u64) -> World {
    let setting = Setting { events: Some(EVENTS), ..Setting::new(seed, Compactors::Mixed) };
    populate(Builder::new(seed).random_faults(required_faults()), &setting).0
}

/// The same hosts without random faults. The given faults occur at every opportunity, and no client
/// misbehaves.
#[must_use]
pub fn quiet(seed: u64, faults: &[Fault]) -> World {
    quiet_with(seed, faults, Compactors::Mounts).0
}

/// As [`quiet`], but the only clients that accept compactions never report a result.
#[must_use]
pub fn with_silent_compactors(seed: u64) -> World {
    quiet_with(seed, &[], Compactors::Silent).0
}

/// As [`quiet`], with mounts that accept no compactions, so the servers compact locally.
#[must_use]
pub fn without_remote_compaction(seed: u64) -> World {
    quiet_with(seed, &[], Compactors::None).0
}

/// A world without random faults, and the log of its messages.
pub(super) fn quiet_with(
    seed: u64,
    faults: &[Fault],
    compactors: Compactors,
) -> (World, Rc<RefCell<Log>>) {
    populate(Builder::new(seed).certain_faults(faults), &Setting::new(seed, compactors))
}

/// The clients that accept compactions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Compactors {
    None,
    Mounts,
    /// The mounts and a [`rogue`], whose host comes after theirs.
    Mixed,
    /// Three rogues that never report.
    Silent,
}

/// Parameters of a world with these hosts.
#[derive(Debug, Clone, Copy)]
pub(super) struct Setting {
    pub(super) seed: u64,
    pub(super) compactors: Compactors,
    pub(super) mounts: u16,
    /// The most client records at once.
    pub(super) clients: u16,
    /// A mount that is unresponsive for this long is evicted.
    pub(super) recovery: Duration,
    /// How long the locks of an evicted client are retained.
    pub(super) io_lifetime: Duration,
    /// Whether mounts send their machine id. They never send a new boot id, because I/O from before
    /// a reboot may land after it.
    pub(super) sends_machine_id: bool,
    /// Delay between a user's calls.
    pub(super) rest: Duration,
    /// Data blocks of a file at the most.
    pub(super) data_blocks: u64,
    /// Without these, the volume has the default features, and no event occurs.
    pub(super) events: Option<Rules>,
}

impl Setting {
    pub(super) fn new(seed: u64, compactors: Compactors) -> Setting {
        Setting {
            seed,
            events: None,
            compactors,
            mounts: MOUNTS,
            clients: CLIENTS,
            recovery: SECOND * 12,
            io_lifetime: SECOND * 5,
            sends_machine_id: false,
            // Faults leave less time for work.
            rest: MILLI * if compactors == Compactors::Mixed { 25 } else { 120 },
            data_blocks: 40,
        }
    }

    /// A mount's lease duration.
    fn lease(&self) -> Duration {
        self.recovery * 7 / 12
    }

    fn machine_id(&self, host: HostId) -> Option<MachineId> {
        self.sends_machine_id.then(|| MachineId(Net::addr(host).octets()))
    }

    /// The program of a host's mount.
    fn mount(&self, volume: Super, host: HostId) -> MountProgram {
        let mut limits = MountLimits {
            journal_blocks: 0,
            data_blocks: 64,
            ino_spare: 8,
            ..MountLimits::small()
        };
        if matches!(self.compactors, Compactors::None | Compactors::Silent) {
            limits.compaction.at_once = 0;
        }
        let (lease, renew) = (self.lease(), (self.lease() / 3).min(SECOND / 2));
        MountProgram {
            timing: MountTiming {
                lease,
                renew,
                orphan_scan: SECOND * 2,
                redial_max: SECOND / 2,
                ..MountTiming::NORMAL
            },
            host: self.machine_id(host),
            io_lifetime: MINUTE * 10,
            ..MountProgram::new(volume, limits)
        }
    }
}

/// Adds the hosts, their users and the checkers. Also returns the log of the clients' messages.
pub(super) fn populate(cluster: Builder<'_>, setting: &Setting) -> (World, Rc<RefCell<Log>>) {
    let log = Rc::new(RefCell::new(Log::of_lease(setting.lease())));
    let Setting { seed, compactors, recovery, io_lifetime, .. } = *setting;
    let timing =
        ServerTiming { recovery, io_lifetime, courtesy: Duration::ZERO, ..ServerTiming::NORMAL };
    // A few runs cause frequent compactions, and sometimes throttle transactions.
    let compaction = Policy { level_0_runs: 4, level_0_blocks: 20, small_blocks: 4, fanout: 2 };
    let usual = ServerLimits::for_clients(setting.clients);
    let limits = ServerLimits { compaction, level_0_max: 7, run_blocks: 4, ..usual };
    let cluster = cluster.blocks(BLOCKS).servers(SERVERS).each_server(move |it| {
        (it.limits, it.timing, it.recalls) = (limits, timing, seed % 2 == 1);
    });
    let schedule = setting.events.map(|events| events.draw(seed));
    let features = schedule.as_ref().map_or(INCOMPAT_DEFAULT, |it| it.features());
    let Cluster { mut world, volume, .. } = cluster.features(features).build();
    let mut hosts = (SERVERS..).map(HostId);
    let mounts: Vec<HostId> = hosts.by_ref().take(setting.mounts.into()).collect();
    for &host in &mounts {
        world.add_host("mount", setting.mount(volume, host));
        world.add_workload(Users::new(host, *setting, Rc::clone(&log)));
    }
    let is_silent = compactors == Compactors::Silent;
    for host in hosts.take(if is_silent { 3 } else { (compactors == Compactors::Mixed).into() }) {
        world.add_host("rogue", RogueProgram { volume, host: setting.machine_id(host), is_silent });
    }
    let checker = ServerChecker::new(&mut world, volume, Rc::clone(&log));
    world.add_checker(checker);
    world.add_checker(CompactionChecker::default());
    world.add_checker(LeaderChecker::new(volume));
    if let Some(schedule) = schedule {
        schedule.start(&mut world, volume, &mounts);
    }
    (world, log)
}

/// The first host whose mount is running a compaction.
pub(super) fn merging_mount(world: &World) -> Option<HostId> {
    world.hosts().find(|host| {
        let counts = world.guest(*host).map(|at: &Platform| at.mount.counters().compaction);
        counts.is_some_and(|it| it.begun > it.done + it.failed + it.dropped)
    })
}
