//! The programs of a simulated cluster: the real server and the real client.

use super::volume::PORT;
use crate::sim::disk::abandoned::UNTIL_FENCED;
use crate::sim::net::Net;
use crate::sim::node::{Boot, Guest, Program};
use crate::sim::platform::{self, Platform};
use crate::sim::rng::Rng;
use crate::sim::trace::HostId;
use outrider_core::arena::Arena;
use outrider_core::block::Chaos;
use outrider_core::client::fs::{ShownSnapshots, SyncPolicy};
use outrider_core::client::node::{MountConfig, MountLimits, MountTiming, ServerlessVolume};
use outrider_core::format::quorum::{BootId, HostId as QuorumHost, Incarnation, Slot};
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::greeting::Machine;
use outrider_core::lock::client::kernel_cache::HOLD_TIME_MIN;
use outrider_core::lsm::picker::Policy;
use outrider_core::net::Timing as NetTiming;
use outrider_core::quorum::{Exclusion, Identity, ManualFence, Timing};
use outrider_core::server::{Server, ServerConfig, ServerLimits, ServerTiming};
use outrider_hal::Endpoint;
use outrider_hosted::mount::rejoin::RejoinPolicy;
use std::net::Ipv6Addr;
use std::time::Duration;

/// All addresses of a machine.
const EVERYWHERE: Endpoint = Endpoint { addr: Ipv6Addr::UNSPECIFIED, port: PORT };

/// The most client records at once. A mount that crashes leaves its record.
pub const CLIENTS: u16 = 100;

/// Short enough for evictions to happen during the fault phase.
const TIMING: ServerTiming = ServerTiming {
    recovery: Duration::from_secs(10),
    io_lifetime: Duration::from_secs(12),
    courtesy: Duration::ZERO,
    is_io_bounded: true,
    ..ServerTiming::NORMAL
};

/// Limits under which the mounts compact all the time.
fn limits() -> ServerLimits {
    let compaction = Policy { level_0_runs: 2, level_0_blocks: 64, small_blocks: 2, fanout: 2 };
    ServerLimits { compaction, run_blocks: 16, ..ServerLimits::for_clients(CLIENTS) }
}

/// A server's program.
pub struct ServerProgram {
    /// Its slot.
    pub me: u16,
    /// The volume.
    pub volume: Super,
    /// Whether it recalls spare blocks from mounts even when there is free space.
    pub recalls: bool,
    /// Whether it listens on its host's address instead of the one in the super block.
    pub is_elsewhere: bool,
    /// The size of the server, and its compaction policy.
    pub limits: ServerLimits,
    /// Its timeouts.
    pub timing: ServerTiming,
    /// Its boot id, if that does not follow the boots in this world.
    pub boot: Option<BootId>,
}

impl ServerProgram {
    /// A server that recalls blocks only when it has none to lend.
    #[must_use]
    pub fn new(me: u16, volume: Super) -> ServerProgram {
        ServerProgram {
            me,
            volume,
            timing: TIMING,
            boot: None,
            recalls: false,
            is_elsewhere: false,
            limits: limits(),
        }
    }

    fn config(&self, entropy: &mut Rng, boots: u32) -> ServerConfig {
        let mut incarnation = [0; 16];
        entropy.fill(&mut incarnation);
        let mut secret = [0; 32];
        entropy.fill(&mut secret);
        let own = Endpoint { addr: Net::addr(HostId(self.me)), port: PORT };
        ServerConfig {
            volume: self.volume,
            slot: Slot::new(self.me as u8).expect("a slot"),
            address: self.volume.voter(self.me as u8).is_none().then_some(own.into()),
            listen: self.is_elsewhere.then_some(EVERYWHERE),
            identity: Identity {
                incarnation: Incarnation(incarnation),
                host: QuorumHost([self.me as u8 + 1; 16]),
                boot: self.boot.unwrap_or(BootId([boots as u8; 16])),
                exclusion: Exclusion::Host,
                manual_fence: ManualFence::None,
                seed: entropy.number(),
            },
            quorum: Timing::NORMAL,
            net: NetTiming::DEFAULT,
            timing: self.timing,
            secret,
        }
    }
}

impl Program for ServerProgram {
    fn io_lifetime(&self) -> Duration {
        Duration::ZERO
    }

    fn lease(&self) -> Duration {
        Duration::from_millis(Timing::NORMAL.lease_ms.into())
    }

    fn region_bytes(&self) -> usize {
        let mut arena = Arena::measuring();
        drop(Server::carve(&mut arena, &self.limits, &self.config(&mut Rng::new(0), 0)));
        arena.bytes_used()
    }

    fn start(&self, mut boot: Boot) -> Box<dyn Guest> {
        let config = self.config(&mut boot.entropy, boot.boots);
        let mut arena = Arena::new(boot.region).expect("regions are aligned");
        let mut server = Server::carve(&mut arena, &self.limits, &config).expect("measured");
        if self.recalls {
            server.inject(Chaos::new(boot.entropy.number(), 3));
        }
        Box::new(server)
    }
}

/// A mount's program.
pub struct MountProgram {
    /// The volume.
    pub volume: Super,
    /// The size of the mount.
    pub limits: MountLimits,
    /// Whether it sends its boot id, which implies that no I/O of an earlier boot is in flight.
    pub sends_boot_id: bool,
    /// Whether its host is a clone, with the same machine id as all other clones.
    pub is_copy: bool,
    /// The id of its host, which it sends without a boot id.
    pub host: Option<QuorumHost>,
    /// Whether it offers encryption unasked.
    pub encrypts: bool,
    /// Whether the mount is read-only.
    pub read_only: bool,
    /// The changes that are durable before their reply.
    pub sync_policy: SyncPolicy,
    /// The snapshots that the mount shows.
    pub shown_snapshots: ShownSnapshots,
    /// The state for a serverless mount, which needs no server.
    pub serverless: Option<ServerlessVolume<'static>>,
    /// Whether it evicts cache entries at random.
    pub evicts_at_random: bool,
    /// If false, a write-behind write is lost at its first failure.
    pub retries_writes: bool,
    /// Its timeouts and intervals.
    pub timing: MountTiming,
    /// How it rejoins after an eviction, and how often at most.
    pub rejoins: Option<(RejoinPolicy, usize)>,
    /// How long after a crash its writes can land.
    pub io_lifetime: Duration,
    /// The logarithm of the size of the regions that it marks, if they are not the smallest.
    pub region_shift: Option<u8>,
}

impl MountProgram {
    /// A writable mount without random eviction.
    #[must_use]
    pub fn new(volume: Super, limits: MountLimits) -> MountProgram {
        let (with_boot_id, is_copy, read_only, evicts_at_random) = (false, false, false, false);
        MountProgram {
            volume,
            limits,
            sends_boot_id: with_boot_id,
            is_copy,
            read_only,
            sync_policy: SyncPolicy::None,
            host: None,
            shown_snapshots: ShownSnapshots::All,
            serverless: None,
            timing: platform::TIMING,
            rejoins: None,
            io_lifetime: TIMING.io_lifetime,
            region_shift: None,
            evicts_at_random,
            retries_writes: true,
            encrypts: true,
        }
    }

    /// Lets its writes land at any time before its fence, if the volume has to withstand that.
    /// Nothing but the disk may then confirm a fence.
    pub fn unbind_writes(&mut self) {
        if self.volume.has_marks() && self.host.is_none() {
            self.io_lifetime = UNTIL_FENCED;
        }
    }

    /// Has the kernel's listings and ACLs invalidated, although it caches no names.
    pub fn invalidate_without_ttl(&mut self) {
        self.limits.locks.brief_lifetime = self.timing.lease / 10;
    }

    /// Lets the kernel cache names and attributes, also soon after an invalidation.
    pub fn cache_metadata(&mut self) {
        self.limits.locks.ttl = self.timing.lease / 10;
        self.limits.locks.backoff_max = HOLD_TIME_MIN;
    }

    fn carve(&self, arena: &mut Arena<'static>, config: &MountConfig, rng: &mut Rng) -> Platform {
        let mut platform = Platform::carve(arena, &self.limits, config).expect("valid limits");
        if let Some(rejoins) = self.rejoins {
            platform.allow_rejoins(arena, &self.limits, rejoins, rng).expect("valid limits");
        }
        platform
    }
}

impl Program for MountProgram {
    fn io_lifetime(&self) -> Duration {
        self.io_lifetime
    }

    fn lease(&self) -> Duration {
        self.timing.lease
    }

    fn region_bytes(&self) -> usize {
        let mut arena = Arena::measuring();
        let config = Platform::config(self.volume, &mut Rng::new(0));
        drop(self.carve(&mut arena, &config, &mut Rng::new(0)));
        arena.bytes_used()
    }

    fn start(&self, mut boot: Boot) -> Box<dyn Guest> {
        let mut config = Platform::config(self.volume, &mut boot.entropy);
        config.read_only = self.read_only || self.serverless.is_some();
        config.machine.host = self.host.unwrap_or_default();
        config.timing = self.timing;
        config.sync_policy = self.sync_policy;
        config.shown_snapshots = self.shown_snapshots;
        config.encrypts = self.encrypts;
        if self.region_shift.is_some() {
            config.checksum_policy.region_shift = self.region_shift;
        }
        if self.sends_boot_id {
            let own = boot.addr.addr.octets();
            let host = QuorumHost(if self.is_copy { [1; 16] } else { own });
            let of_boot = BootId(own.map(|byte| byte.wrapping_add(boot.boots as u8)));
            config.machine = Machine { host, boot: of_boot };
        }
        let mut arena = Arena::new(boot.region).expect("regions are aligned");
        let mut platform = self.carve(&mut arena, &config, &mut boot.entropy);
        if let Some(snapshot) = &self.serverless {
            assert!(
                platform.mount.mount_serverless(boot.now, snapshot),
                "it was read from the volume"
            );
        }
        if !self.retries_writes {
            platform.retry_limit = Duration::ZERO;
        }
        if self.evicts_at_random {
            platform.mount.inject(Chaos::new(boot.entropy.number(), 4));
        }
        Box::new(platform)
    }
}
