//! Healing: replacing a tree node or a root of which one copy is bad.
//!
//! # Invariants
//!
//! * Nothing is repaired in place, because that write could land after the block has been reused.
//!   A node is copied on write together with its path, and a root is superseded by the next.
//! * A report is only a hint. If the trees do not reference the block, nothing changes.
//! * A bad ring block that does not hold the newest root needs no healing: no reader needs it, and
//!   its round overwrites it before any does. No other round may write it.

use super::Store;
use super::trees::Trees;
use crate::block::Pins;
use crate::btree::{Key, Search, Tree};
use crate::error::Stop;
use crate::format::BlockNo;
use crate::format::bad_block::BadBlock;
use crate::format::block::Magic;
use crate::format::btree::BlockRef;
use crate::format::root::Root;

/// The progress of healing one block.
#[derive(Debug, Clone)]
pub struct HealJob {
    blkno: BlockNo,
    kind: Magic,
    /// The commit that wrote the node; 0 if it is unknown.
    seq: u64,
    /// The tree that is being searched, and the key from which the search continues.
    tree: u8,
    from: Key,
}

/// The result of one step of healing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Healing {
    /// More steps are needed. The pins may be released in between.
    Searching,
    /// The block is out of use once the open commit is durable.
    Rewritten,
    /// Neither the trees of the open commit nor the newest root use the block.
    Unreferenced,
}

impl HealJob {
    /// Begins to heal either copy of a tree node or a root.
    #[must_use]
    pub fn new(bad: &BadBlock) -> HealJob {
        HealJob { blkno: bad.blkno, kind: bad.kind, seq: bad.seq, tree: 0, from: Key::new() }
    }
}

impl Store<'_> {
    /// Does one step of healing, which reads at most two paths of a tree. A commit must be open.
    /// Restartable. Fails if a node that it needs has no valid copy.
    pub fn heal(&mut self, job: &mut HealJob, pins: &mut Pins<'_>) -> Result<Healing, Stop> {
        match job.kind {
            Magic::Btree => self.heal_node(job, pins),
            Magic::Root => self.heal_root(job.blkno, pins),
            _ => Ok(Healing::Unreferenced),
        }
    }

    fn heal_node(&mut self, job: &mut HealJob, pins: &mut Pins<'_>) -> Result<Healing, Stop> {
        let Some(tree) = all(&mut self.trees).into_iter().nth(job.tree.into()) else {
            return Ok(Healing::Unreferenced);
        };
        let node_blocks = self.volume.volume().node_blocks();
        let is_wanted = |at: BlockRef| {
            let offset = job.blkno.0.checked_sub(at.blkno().0);
            offset.is_some_and(|offset| offset < node_blocks) && [0, at.seq()].contains(&job.seq)
        };
        match tree.search_node(&job.from, is_wanted, &mut self.cache, pins)? {
            Search::Found(key) => {
                tree.rewrite_path(&key, &mut self.cache, pins)?;
                return Ok(Healing::Rewritten);
            }
            Search::From(key) => job.from = key,
            Search::Absent => (job.tree, job.from) = (job.tree + 1, Key::new()),
        }
        Ok(Healing::Searching)
    }

    /// Any change gives the volume a new root. The smallest is to copy a path.
    fn heal_root(&mut self, blkno: BlockNo, pins: &mut Pins<'_>) -> Result<Healing, Stop> {
        let copies = [Some(blkno), self.volume.other_root_copy(blkno)];
        let is_at = |root: &Root| copies.contains(&Some(root.blkno()));
        if !self.root.iter().chain(&self.sealed).any(is_at) {
            return Ok(Healing::Unreferenced);
        }
        let tree = all(&mut self.trees).into_iter().find(|tree| !tree.is_empty());
        match tree {
            Some(tree) => tree.rewrite_path(&[], &mut self.cache, pins)?,
            None => self.commit(),
        }
        Ok(Healing::Rewritten)
    }
}

/// All trees, those that are usually small first.
fn all(trees: &mut Trees) -> [&mut Tree; 12] {
    let Trees {
        free,
        manifest,
        clients,
        loans,
        open_seqs,
        freed,
        quarantine,
        references,
        shared,
        snapshots,
        working,
        ..
    } = trees;
    let [by_block, by_length] = free.trees_mut();
    [
        open_seqs, clients, loans, quarantine, freed, by_block, by_length, manifest, references,
        shared, snapshots, working,
    ]
}
