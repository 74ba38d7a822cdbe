//! The expected effect of all applied transactions: block usage, recorded runs, and the newest
//! version of each item.
//!
//! # Invariants
//!
//! * A transaction is added once, when a confirmed root first shows it as applied. It stays applied
//!   in every later root, so nothing is ever removed.

use crate::fixtures::journals::{manifest, newest_root};
use crate::scenario::server::BLOCKS;
use crate::sim::world::World;
use outrider_core::format::extent::Extent;
use outrider_core::format::key::KeyBytes;
use outrider_core::format::records::ManifestEntry;
use outrider_core::format::run::{Items, RunBlock, Value};
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::message::{Pool, PoolPart};
use outrider_core::format::{ClientId, Seq};
use outrider_hal::Block;
use std::collections::BTreeMap;
use std::rc::Rc;

/// The order of versions: the sequence number that a transaction opened, then the run's index in
/// it.
type Order = (Seq, usize);

/// The accumulated effect of the applied transactions.
#[derive(Debug, Default)]
pub(super) struct Applied {
    /// Each client's last transaction.
    last: BTreeMap<ClientId, u64>,
    /// Allocations minus frees, for each block.
    files: Vec<i32>,
    runs: BTreeMap<u64, WrittenRun>,
    /// The newest version of each key, with its order.
    newest: BTreeMap<KeyBytes, (Order, Option<Vec<u8>>)>,
}

/// A transaction as its mount sent it.
#[derive(Debug, Default)]
pub(crate) struct Planned {
    pub(crate) runs: Vec<WrittenRun>,
    /// The blocks that files have gained and lost.
    pub(crate) used: Vec<u64>,
    pub(crate) freed: Vec<u64>,
    pub(crate) references: Vec<PoolPart>,
    /// The sequence number that it has opened, once it is answered. It orders the runs.
    pub(crate) opened: Option<Seq>,
}

/// A run as its mount wrote it.
#[derive(Debug)]
pub(crate) struct WrittenRun {
    entry: ManifestEntry,
    blocks: Vec<Rc<Block>>,
}

impl WrittenRun {
    /// Copies a run from the device, and verifies the blocks with its items.
    pub(crate) fn read(
        world: &World,
        volume: &Super,
        entry: &ManifestEntry,
    ) -> Result<WrittenRun, String> {
        let blocks: Vec<_> = blocks_of(world, entry).cloned().collect();
        for (index, block) in (0..u32::from(entry.item_blocks.get())).zip(&blocks) {
            let blkno = entry.extent().start().plus(index.into());
            let at = RunBlock { blkno, run: entry.run(), index };
            Items::open(block, &volume.volume(), &at)
                .map_err(|what| format!("{at:?}: {what:?}"))?;
        }
        Ok(WrittenRun { entry: *entry, blocks })
    }

    fn items(&self) -> impl Iterator<Item = (&KeyBytes, Value<'_>)> {
        self.blocks[..self.entry.item_blocks.get() as usize].iter().flat_map(|block| {
            let items = Items::opened(block);
            (0..items.count()).map(move |index| items.get(index))
        })
    }
}

fn blocks_of<'w>(world: &'w World, entry: &ManifestEntry) -> impl Iterator<Item = &'w Rc<Block>> {
    (0..entry.blocks()).map(|at| world.disk().content(entry.extent().start().plus(at)))
}

impl Applied {
    /// The state that mkfs has left.
    pub(super) fn new(world: &World, volume: &Super) -> Applied {
        let image = world.disk().image();
        let runs = manifest(&image, volume, &newest_root(&image, volume).expect("a new volume"));
        let runs = runs.iter().map(|run| WrittenRun::read(world, volume, run).expect("a new run"));
        let mut applied = Applied { files: vec![0; BLOCKS as usize], ..Applied::default() };
        applied.add(ClientId(0), 0, Seq(0), Planned { runs: runs.collect(), ..Planned::default() });
        applied
    }

    /// The number of the client's last applied transaction.
    pub(super) fn last(&self, client: ClientId) -> u64 {
        self.last.get(&client).copied().unwrap_or_default()
    }

    /// Adds a transaction, which opened sequence number `opened`.
    pub(super) fn add(&mut self, client: ClientId, number: u64, opened: Seq, planned: Planned) {
        self.last.insert(client, number);
        planned.used.iter().for_each(|blkno| self.files[*blkno as usize] += 1);
        planned.freed.iter().for_each(|blkno| self.files[*blkno as usize] -= 1);
        for PoolPart { pool, start, count, .. } in planned.references {
            let blocks = &mut self.files[start as usize..][..count as usize];
            blocks.iter_mut().for_each(|it| *it += if pool == Pool::Add { 1 } else { -1 });
        }
        for (index, run) in planned.runs.into_iter().enumerate() {
            let order = (opened, index);
            for (key, value) in run.items() {
                if self.newest.get(key).is_none_or(|(newest, _)| *newest <= order) {
                    let stored =
                        if let Value::Bytes(it) = value { Some(it.to_vec()) } else { None };
                    self.newest.insert(*key, (order, stored));
                }
            }
            self.runs.insert(run.entry.run.get(), run);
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
        &self,
        world: &World,
        live: &BTreeMap<u64, Extent>,
    ) -> Result<(), String> {
        for run in live.keys() {
            let Some(WrittenRun { entry, blocks }) = self.runs.get(run) else { continue };
            let same =
                |(old, new): (&Rc<Block>, &Rc<Block>)| Rc::ptr_eq(old, new) || old.0 == new.0;
            if !blocks.iter().zip(blocks_of(world, entry)).all(same) {
                return Err(format!("run {run} differs from what its mount wrote"));
            }
        }
        Ok(())
    }
}
