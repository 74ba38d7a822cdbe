//! The builder of simulated clusters: servers, clients, features and faults.

use super::Cluster;
use super::aged::age;
use super::programs::{MountProgram, ServerProgram};
use super::volume::{BLOCKS, formatted_as};
use crate::check::Violation;
use crate::sim::disk_image::DiskImage;
use crate::sim::faults::{Fault, FaultBudget, FaultInjector, FaultSet};
use crate::sim::rng::Rng;
use crate::sim::world::World;
use outrider_core::format::features::{INCOMPAT_DEFAULT, INCOMPAT_OVERWRITE_CHECKSUMS};
use outrider_core::format::layout::BLOCKS_MIN;
use outrider_core::format::super_block::Super;
use outrider_core::server::ServerLimits;
use std::collections::BTreeMap;

/// A change of each program of one kind.
type Change<'c, P> = Box<dyn FnMut(&mut P) + 'c>;

/// The plan of a cluster. By default it has one server, no mount, no faults, and a new volume with
/// the default features.
#[must_use]
pub struct Builder<'c> {
    root: Rng,
    injector: FaultInjector,
    servers: u16,
    mounts: u16,
    blocks: u64,
    features: u64,
    device: Option<(DiskImage, Super)>,
    is_aged: bool,
    server_changes: Vec<Change<'c, ServerProgram>>,
    mount_changes: Vec<Change<'c, MountProgram>>,
}

impl<'c> Builder<'c> {
    /// The default plan. The seed determines the whole run.
    pub fn new(seed: u64) -> Self {
        let root = Rng::new(seed);
        Builder {
            injector: FaultInjector::swarm(&root, FaultBudget::nothing()),
            root,
            servers: 1,
            mounts: 0,
            blocks: BLOCKS,
            features: INCOMPAT_DEFAULT,
            device: None,
            is_aged: false,
            server_changes: Vec::new(),
            mount_changes: Vec::new(),
        }
    }

    /// Sets the number of servers. They are the first hosts, and each has the slot of its number.
    pub fn servers(self, servers: u16) -> Self {
        Builder { servers, ..self }
    }

    /// Sets the number of mounts. Their hosts follow the servers.
    pub fn mounts(self, mounts: u16) -> Self {
        Builder { mounts, ..self }
    }

    /// Sets the size of the new volume.
    pub fn blocks(self, blocks: u64) -> Self {
        Builder { blocks, ..self }
    }

    /// Makes the new volume so small that an overwrite waits for its mark, and stays in place. That
    /// needs the reserves of the feature `redundancy`.
    pub fn in_place(self) -> Self {
        self.blocks(BLOCKS_MIN)
    }

    /// Has the overwrites of the new volume remove their checksums.
    pub fn without_marks(self) -> Self {
        Builder { features: self.features & !INCOMPAT_OVERWRITE_CHECKSUMS, ..self }
    }

    /// Sets the feature bits of the new volume.
    pub fn features(self, features: u64) -> Self {
        Builder { features, ..self }
    }

    /// Uses this device and its super block in place of a new volume.
    pub fn on(self, device: (DiskImage, Super)) -> Self {
        Builder { device: Some(device), ..self }
    }

    /// Sets whether the volume is [aged](super::aged) first.
    pub fn aged(self, is_aged: bool) -> Self {
        Builder { is_aged, ..self }
    }

    /// Injects these faults at rates that the seed draws, on up to three hosts at once.
    pub fn random_faults(self, faults: FaultSet) -> Self {
        self.injector(|root| FaultInjector::swarm(root, budget(faults)))
    }

    /// Injects these faults at every opportunity.
    pub fn certain_faults(self, faults: &[Fault]) -> Self {
        let faults = FaultSet::of(faults);
        self.injector(|root| FaultInjector::fixed(root, budget(faults), faults, 1_000_000))
    }

    /// Uses the injector that `make` derives from the seed's generator.
    pub fn injector(self, make: impl FnOnce(&Rng) -> FaultInjector) -> Self {
        Builder { injector: make(&self.root), ..self }
    }

    /// Changes the program of each server.
    pub fn each_server(mut self, change: impl FnMut(&mut ServerProgram) + 'c) -> Self {
        self.server_changes.push(Box::new(change));
        self
    }

    /// Changes the program of each mount, in the order of their hosts.
    pub fn each_mount(mut self, change: impl FnMut(&mut MountProgram) + 'c) -> Self {
        self.mount_changes.push(Box::new(change));
        self
    }

    /// Sizes the servers for this many clients. They then compact as rarely as real ones.
    pub fn clients_max(self, clients: u16) -> Self {
        self.each_server(move |server| server.limits = ServerLimits::for_clients(clients))
    }

    /// Lets the mounts send their boot ids, so that a reboot fences them.
    pub fn boot_ids(self) -> Self {
        self.each_mount(|mount| mount.sends_boot_id = true)
    }

    /// Makes the cluster. Its hosts boot within the first second.
    #[must_use]
    pub fn build(mut self) -> Cluster {
        let device =
            self.device.unwrap_or_else(|| formatted_as(self.servers, self.blocks, self.features));
        let (image, volume) =
            if self.is_aged { age(device, self.root.fork("ageing")) } else { device };
        let mut world = World::with_injector(&self.root, self.injector, image);
        let add_server = |me| {
            let mut server = ServerProgram::new(me, volume);
            self.server_changes.iter_mut().for_each(|change| change(&mut server));
            world.add_host("server", server)
        };
        let servers = (0..self.servers).map(add_server).collect();
        let mut cluster =
            Cluster { world, volume, servers, mounts: Vec::new(), synced: BTreeMap::new() };
        for _ in 0..self.mounts {
            cluster
                .add_mount_with(|it| self.mount_changes.iter_mut().for_each(|change| change(it)));
        }
        cluster
    }

    /// Makes the cluster, and [boots](Cluster::boot) it.
    pub fn start(self) -> Result<Cluster, Violation> {
        let mut cluster = self.build();
        cluster.boot()?;
        Ok(cluster)
    }
}

fn budget(survives: FaultSet) -> FaultBudget {
    FaultBudget { survives, hosts_impaired_max: 3, ..FaultBudget::nothing() }
}
