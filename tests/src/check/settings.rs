//! Settings checker: the order of the writes of a change, and what a grow leaves.
//!
//! # Invariants
//!
//! * No root has settings while the super block lacks the feature.
//! * No spare super block lies beyond the largest confirmed size.
//! * No server serves a volume that is larger than its device.
//! * Once the cluster has settled, each former spare super block is quarantined.

use super::Checker;
use super::image::amended;
use crate::fixtures::journals::newest_root;
use crate::sim::disk_image::DiskImage;
use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::format::btree::Node;
use outrider_core::format::layout::spare_blkno;
use outrider_core::format::records::{OwnerKind, QuarantineKey};
use outrider_core::format::super_block::{Super, Unverified};
use outrider_core::server::Server;
use std::collections::BTreeSet;
use zerocopy::FromBytes;

/// The name of the count of confirmed sizes after the first.
pub const GROWS: &str = "grows";

/// See the module.
#[derive(Debug)]
pub struct SettingsChecker {
    volume: Super,
    /// The sizes that may be proposed.
    proposed: Vec<u64>,
    /// The sizes that were confirmed, including the first.
    confirmed: BTreeSet<u64>,
    /// The servers that were running after their last step.
    running: BTreeSet<HostId>,
    /// The largest size that was durable when a server crashed within a step. The server may have
    /// confirmed it in that step.
    durable_at_crash: u64,
}

impl SettingsChecker {
    /// Checks a volume that may be asked to grow to these sizes.
    #[must_use]
    pub fn new(volume: Super, proposed: impl IntoIterator<Item = u64>) -> SettingsChecker {
        let confirmed = BTreeSet::from([volume.blocks()]);
        SettingsChecker {
            volume,
            proposed: proposed.into_iter().collect(),
            confirmed,
            running: BTreeSet::new(),
            durable_at_crash: 0,
        }
    }
}

impl Checker for SettingsChecker {
    fn name(&self) -> &'static str {
        "settings"
    }

    fn after_step(&mut self, world: &World, host: HostId) -> Result<(), String> {
        let server = world.guest::<Server<'static>>(host).filter(|_| !world.is_on_copy(host));
        let Some(server) = server else {
            if self.running.remove(&host) {
                let root = newest_root(world.disk().durable(), &self.volume);
                let blocks = root.and_then(|root| root.settings()).map_or(0, |it| it.blocks);
                self.durable_at_crash = self.durable_at_crash.max(blocks);
            }
            return Ok(());
        };
        self.running.insert(host);
        let (disk, voter) = (world.disk(), server.voter());
        self.confirmed.extend(voter.settings().map(|settings| settings.blocks));
        let largest = self.confirmed.last().copied().unwrap_or(0).max(self.durable_at_crash);
        let has_spare = |blocks| Unverified::new(disk.content(spare_blkno(blocks))).has_signature();
        if let Some(blocks) = self.proposed.iter().find(|it| **it > largest && has_spare(**it)) {
            return Err(format!("the spare of {blocks} blocks precedes their commit"));
        }
        let Some(root) = server.store().root().filter(|_| server.serving().is_some()) else {
            return Ok(());
        };
        let Some(settings) = root.settings() else { return Ok(()) };
        if voter.device_blocks().is_some_and(|device| device < settings.blocks) {
            return Err(format!("{host} serves a volume that is larger than its device"));
        }
        Ok(())
    }

    fn at_rest(&mut self, world: &World) -> Result<(), String> {
        let image = world.disk().image();
        let volume = amended(&image, &self.volume);
        let root = newest_root(&image, &volume).ok_or("there is no root")?;
        let (tree, mut kept) = (root.fields().quarantine, BTreeSet::new());
        if tree.height > 0 {
            former_spares(&image, tree.node.blkno().0, &mut kept);
        }
        let former = self.confirmed.range(..volume.blocks());
        match former.map(|blocks| spare_blkno(*blocks).0).find(|spare| !kept.contains(spare)) {
            Some(spare) => Err(format!("the former spare in block {spare} is not quarantined")),
            None => Ok(()),
        }
    }

    fn stats(&self) -> Vec<(&'static str, u64)> {
        vec![(GROWS, self.confirmed.len() as u64 - 1)]
    }
}

/// Collects the former spares below this node of the quarantine tree.
fn former_spares(image: &DiskImage, blkno: u64, found: &mut BTreeSet<u64>) {
    let node = Node::new(image.block(blkno));
    for index in 0..node.count() {
        if node.level() > 0 {
            former_spares(image, node.child(index).blkno().0, found);
        } else if let Ok(key) = QuarantineKey::ref_from_bytes(node.key(index)) {
            found.extend((key.kind == OwnerKind::Spare as u8).then_some(key.owner.get()));
        }
    }
}
