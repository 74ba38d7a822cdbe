//! The expected effect of all applied transactions: block usage, recorded runs, and the newest
//! version of each item.
//!
//! # Invariants
//!
//! * A transaction is added once, when a confirmed root first shows it as applied. It stays applied
//!   in every later root, so nothing is ever removed.

use super::Planned;
use crate::scenario::server::BLOCKS;
use crate::scenario::server::merge::BuiltRun;
use crate::sim::world::World;
use outrider_core::format::extent::Extent;
use outrider_core::format::key::KeyBytes;
use outrider_core::format::{BlockNo, ClientId, Seq};
use outrider_hal::Block;
use std::collections::BTreeMap;
use std::rc::Rc;

/// The order of versions: the sequence number that a transaction opened, then the run's index in
/// it.
type Order = (Seq, usize);

/// The accumulated effect of the applied transactions.
#[derive(Debug)]
pub(super) struct Applied {
    /// Each client's last transaction.
    last: BTreeMap<ClientId, u64>,
    /// Allocations minus frees, for each block.
    files: Vec<i32>,
    runs: BTreeMap<u64, Recorded>,
    /// The newest version of each key, with its order.
    newest: BTreeMap<KeyBytes, (Order, Option<Vec<u8>>)>,
}

/// A run that was recorded.
#[derive(Debug)]
struct Recorded {
    made: BuiltRun,
    /// Its blocks on the device when they were last verified.
    found: Vec<Rc<Block>>,
}

impl Applied {
    pub(super) fn new() -> Applied {
        let files = vec![0; BLOCKS as usize];
        Applied { last: BTreeMap::new(), files, runs: BTreeMap::new(), newest: BTreeMap::new() }
    }

    /// The number of the client's last applied transaction.
    pub(super) fn last(&self, client: ClientId) -> u64 {
        self.last.get(&client).copied().unwrap_or_default()
    }

    /// Adds a transaction, which opened sequence number `opened`.
    pub(super) fn add(&mut self, client: ClientId, number: u64, opened: Seq, planned: &Planned) {
        self.last.insert(client, number);
        for (extents, change) in [(&planned.used, 1), (&planned.freed, -1)] {
            for &(start, len) in extents {
                let blocks = &mut self.files[start as usize..(start + len) as usize];
                blocks.iter_mut().for_each(|uses| *uses += change);
            }
        }
        for (index, made) in planned.runs.iter().enumerate() {
            let order = (opened, index);
            for (key, stored) in made.items.iter() {
                let known = self.newest.get(key);
                if known.is_none_or(|(newest, _)| *newest <= order) {
                    self.newest.insert(*key, (order, stored.clone()));
                }
            }
            let recorded = Recorded { made: made.clone(), found: Vec::new() };
            self.runs.insert(made.entry.run.get(), recorded);
        }
    }

    /// Whether a run was recorded.
    pub(super) fn is_recorded(&self, run: u64) -> bool {
        self.runs.contains_key(&run)
    }

    /// The number of files that use each block.
    pub(super) fn files(&self) -> &[i32] {
        &self.files
    }

    /// The newest version of each key that is not deleted.
    pub(super) fn items(&self) -> BTreeMap<&KeyBytes, &Vec<u8>> {
        let stored =
            self.newest.iter().filter_map(|(key, (_, stored))| Some((key, stored.as_ref()?)));
        stored.collect()
    }

    /// Checks that the live runs hold the blocks that their mounts wrote. A run is written and
    /// flushed before its transaction is sent, and is not overwritten until it has been compacted
    /// away.
    pub(super) fn check_blocks(
        &mut self,
        world: &World,
        live: &BTreeMap<u64, Extent>,
    ) -> Result<(), String> {
        for run in live.keys() {
            let Some(Recorded { made, found }) = self.runs.get_mut(run) else { continue };
            let now = || made.blocks.keys().map(|at| world.disk().content(BlockNo(*at)));
            let same = |(one, other): (&Rc<Block>, &Rc<Block>)| Rc::ptr_eq(one, other);
            if found.len() == made.blocks.len() && found.iter().zip(now()).all(same) {
                continue;
            }
            if !made.blocks.values().zip(now()).all(|(block, now)| block.0 == now.0) {
                return Err(format!("run {run} differs from what its mount wrote"));
            }
            *found = now().cloned().collect();
        }
        Ok(())
    }
}
