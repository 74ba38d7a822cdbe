//! Checks that no discard can hit a block that is in use or free to be lent.
//!
//! # Invariants
//!
//! * For as long as a discard can land, the newest durable root has its blocks in a trim loan or in
//!   quarantine.

use super::Checker;
use super::image::amended;
use super::root_of;
use crate::fixtures::journals::{items, newest_root};
use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::format::records::{LoanKey, Pool, list};
use outrider_core::format::super_block::Super;
use outrider_core::format::{CommitNo, Term};
use std::ops::Range;
use zerocopy::FromBytes;

/// The name of the count of checked discards.
pub const DISCARDS: &str = "discards checked";

/// See the module.
#[derive(Debug)]
pub struct DiscardChecker {
    volume: Super,
    /// The discards and the newest root of any server at the last check.
    pending: Vec<(HostId, Range<u64>)>,
    rank: (Term, CommitNo),
    checked: u64,
}

impl DiscardChecker {
    /// Checks this volume.
    #[must_use]
    pub fn new(volume: Super) -> DiscardChecker {
        DiscardChecker { volume, pending: Vec::new(), rank: Default::default(), checked: 0 }
    }
}

impl Checker for DiscardChecker {
    fn name(&self) -> &'static str {
        "discards"
    }

    fn after_step(&mut self, world: &World, host: HostId) -> Result<(), String> {
        let root = root_of(world, host);
        let rank = root.map_or(self.rank, |root| root.rank().max(self.rank));
        let pending: Vec<_> = world.disk().discards().collect();
        let is_known = rank == self.rank && pending == self.pending;
        (self.pending, self.rank) = (pending, rank);
        if is_known || self.pending.is_empty() {
            return Ok(());
        }
        let image = world.disk().durable();
        let volume = amended(image, &self.volume);
        let root = newest_root(image, &volume).ok_or("there is no root")?;
        let mut lists = items(image, &volume, &root.fields().loans);
        lists.retain(|key, _| {
            LoanKey::ref_from_bytes(key).is_ok_and(|it| it.pool == Pool::Trim as u8)
        });
        let quarantine = items(image, &volume, &root.fields().quarantine);
        let lists = lists.into_values().chain(quarantine.into_values());
        let kept: Vec<_> = lists.flat_map(|value| list(value).unwrap_or_default()).collect();
        for (host, blocks) in &self.pending {
            self.checked += 1;
            if !kept.iter().any(|it| it.start().0 <= blocks.start && blocks.end <= it.end().0) {
                return Err(format!("{host} discards {blocks:?}, which are not lent to it"));
            }
        }
        Ok(())
    }

    fn stats(&self) -> Vec<(&'static str, u64)> {
        vec![(DISCARDS, self.checked)]
    }
}
