//! The transfer of snapshots' metadata, and its correction on a replica.
//!
//! A snapshot's bad blocks are never healed on the source, so they are healed on the way: a node
//! from its mirror, and an item block from the parity block. Mirrors are not sent. See
//! `docs/internals/storage/replicas.md`.
//!
//! # Invariants
//!
//! * A node is written only if it verifies, and a run only if all its item blocks do.
//! * What has been written counts only after [`Fetcher::read_back`].

use super::disk::Disk;
use super::error::Error;
use super::guard::Guard;
use super::items::{Tables, is_node, walk};
use super::remote::Remote;
use super::storage::Replica;
use crate::read::run_reader::{ItemBlock, RunReader};
use crate::read::walk::Place;
use outrider_core::crc32c::update;
use outrider_core::format::block::{self, Magic, Volume};
use outrider_core::format::extent::Extent;
use outrider_core::format::records::ManifestEntry;
use outrider_core::format::run_faults::{nth_block, verify_block};
use outrider_core::format::snapshots::Snapshot;
use outrider_core::format::super_block::Super;
use outrider_core::format::{Block, BlockNo};
use std::collections::{BTreeMap, HashSet};
use zerocopy::IntoBytes;

/// The nodes that are requested together.
const AHEAD_NODES: usize = 1024;

/// A pass over the metadata of some snapshots, which visits each run once.
pub(super) struct Fetcher<'d> {
    disk: Disk<'d>,
    volume: Super,
    /// The entries of the runs that are on the replica.
    runs: HashSet<Vec<u8>>,
    /// The blocks that were written, with their checksum.
    written: Vec<(Extent, u32)>,
    guard: Option<Guard<'d>>,
}

impl<'d> Fetcher<'d> {
    /// Begins without knowing any run.
    pub(super) fn new(replica: &Replica<'d>) -> Fetcher<'d> {
        Fetcher {
            disk: replica.disk.clone(),
            volume: replica.volume,
            runs: HashSet::new(),
            written: Vec::new(),
            guard: None,
        }
    }

    /// Begins a pass that fails instead of changing a block of a listed snapshot.
    pub(super) fn guarded(replica: &Replica<'d>) -> Fetcher<'d> {
        Fetcher { guard: Some(Guard::new(replica)), ..Fetcher::new(replica) }
    }

    /// Takes these runs as present.
    pub(super) fn know(&mut self, runs: &[ManifestEntry]) {
        self.runs.extend(runs.iter().map(|run| run.as_bytes().to_vec()));
    }

    /// Copies the nodes and the unknown runs of a snapshot. `on_progress` gets the blocks of those
    /// runs that are done, and all of them.
    pub(super) fn fetch(
        &mut self,
        remote: &mut Remote<'_>,
        snapshot: &Snapshot,
        on_progress: &mut dyn FnMut(u64, u64),
    ) -> Result<(), Error> {
        let tables = self.fetch_nodes(remote, snapshot)?;
        self.fetch_runs(remote, &tables, on_progress)
    }

    /// Copies the nodes of a snapshot, and returns what they hold.
    fn fetch_nodes(
        &mut self,
        remote: &mut Remote<'_>,
        snapshot: &Snapshot,
    ) -> Result<Tables, Error> {
        let volume = self.volume;
        let mut ahead = BTreeMap::new();
        walk(snapshot, &volume, Error::SourceCorrupt, &mut |place, walk| {
            // The next nodes are requested with this one, to save round trips.
            if !ahead.contains_key(&place.blkno()) {
                let places = [place].into_iter().chain(walk.ahead().take(AHEAD_NODES));
                let missing = places
                    .map(|next| Extent::new(next.blkno(), 1))
                    .filter(|node| node.is_inside(volume.blocks()))
                    .filter(|node| !ahead.contains_key(&node.start()))
                    .collect();
                ahead.extend(self.theirs(remote, missing)?);
            }

            let first = ahead.remove(&place.blkno()).and_then(|mut blocks| blocks.pop());
            let node = self.their_node(remote, place, first)?;
            self.write(place.blkno(), &copies(&node, place.blkno(), &volume.volume()))?;
            Ok(node)
        })
    }

    /// Copies the unknown runs of `tables`. A lost block fails the call only after the other runs.
    fn fetch_runs(
        &mut self,
        remote: &mut Remote<'_>,
        tables: &Tables,
        on_progress: &mut dyn FnMut(u64, u64),
    ) -> Result<(), Error> {
        let volume = self.volume;
        let runs = self.unknown(tables);
        let total = runs.iter().map(|run| run.blocks()).sum();
        let mut done = 0;
        let mut lost = None;

        let disk = self.disk.clone();
        let mut entries = runs.iter();
        remote.compare(&disk, &mut runs.iter().map(ManifestEntry::extent), &mut |compared| {
            let entry = entries.next().expect("a run is one piece");
            let mut blocks =
                compared.theirs.map_or_else(|| disk.get(entry.extent()), <[_]>::to_vec);
            match heal(entry, &mut blocks, &volume.volume()) {
                Ok(is_healed) if is_healed || compared.theirs.is_some() => {
                    self.write(entry.extent().start(), &blocks)?;
                    self.know(&[*entry]);
                }
                Ok(_) => self.know(&[*entry]),
                Err(blkno) => lost = Some(blkno),
            }
            done += entry.blocks();
            on_progress(done, total);
            Ok(())
        })?;
        lost.map_or(Ok(()), |blkno| Err(Error::SourceCorrupt(blkno)))
    }

    /// Verifies the replica's copy of a snapshot's metadata, and returns the number of bad blocks
    /// for which there are good ones. With `fixes`, those are written.
    pub(super) fn check(
        &mut self,
        remote: &mut Remote<'_>,
        snapshot: &Snapshot,
        fixes: bool,
    ) -> Result<u64, Error> {
        let super_block = self.volume;
        let volume = self.volume.volume();
        let mut bad = 0;
        let mut correct = |this: &mut Self, start: BlockNo, mine: &[Block], good: &[Block]| {
            let pairs = (start.0..).zip(mine.iter().zip(good));
            for (blkno, (_, good)) in pairs.filter(|(_, (mine, good))| mine.0 != good.0) {
                bad += 1;
                if fixes {
                    this.write(BlockNo(blkno), std::slice::from_ref(good))?;
                }
            }
            Ok::<(), Error>(())
        };

        // The source is asked for a node only if no copy of the replica verifies.
        let tables = walk(snapshot, &super_block, Error::Corrupt, &mut |place, _| {
            let mine = self.disk.get(Extent::new(place.blkno(), volume.node_blocks()));
            let mut own = (place.blkno().0..).map(BlockNo).zip(&mine);
            let node = match own.find(|(blkno, copy)| is_node(place, copy, &volume, *blkno)) {
                Some((_, node)) => Box::new(node.clone()),
                None => self.their_node(remote, place, None)?,
            };
            correct(self, place.blkno(), &mine, &copies(&node, place.blkno(), &volume))?;
            Ok(node)
        })?;

        // A bad run is put together from the good blocks of both sides, and then healed.
        for entry in self.unknown(&tables) {
            let is_good = |nth: usize, block: &Block| {
                let (at, kind) = nth_block(&entry, nth as u64).expect("it is in the run");
                verify_block(block, &volume, &at, kind).is_ok()
            };
            let mine = self.disk.get(entry.extent());
            if !mine.iter().enumerate().all(|(nth, block)| is_good(nth, block)) {
                let (_, theirs) = self.theirs(remote, vec![entry.extent()])?.remove(0);
                let best = |(nth, (mine, theirs)): (usize, (&Block, Block))| {
                    if !is_good(nth, mine) && is_good(nth, &theirs) { theirs } else { mine.clone() }
                };
                let mut good = Vec::from_iter(mine.iter().zip(theirs).enumerate().map(best));
                heal(&entry, &mut good, &volume).map_err(Error::SourceCorrupt)?;
                correct(self, entry.extent().start(), &mine, &good)?;
            }
            self.know(&[entry]);
        }
        Ok(bad)
    }

    /// Makes the written blocks durable, and verifies that the device has them.
    pub(super) fn read_back(&mut self) -> Result<(), Error> {
        self.disk.sync()?;
        for (extent, sum) in self.written.drain(..) {
            if checksum(&self.disk.get(extent)) != sum {
                return Err(crate::Error::ReadBack(extent.start()).into());
            }
        }
        Ok(())
    }

    fn unknown(&self, tables: &Tables) -> Vec<ManifestEntry> {
        let runs = tables.manifest.runs.iter().copied();
        let mut runs = Vec::from_iter(runs.filter(|run| !self.runs.contains(run.as_bytes())));
        runs.sort_by_key(|run| run.extent().start());
        runs
    }

    /// The source's blocks in these extents, each of which is one piece.
    fn theirs(
        &self,
        remote: &mut Remote<'_>,
        extents: Vec<Extent>,
    ) -> Result<Vec<(BlockNo, Vec<Block>)>, Error> {
        let mut all = Vec::new();
        remote.compare(&self.disk, &mut extents.into_iter(), &mut |compared| {
            let blocks =
                compared.theirs.map_or_else(|| self.disk.get(compared.extent), <[_]>::to_vec);
            all.push((compared.extent.start(), blocks));
            Ok(())
        })?;
        Ok(all)
    }

    /// A copy of the source's node that verifies. `first` is its first copy, if that is at hand.
    fn their_node(
        &self,
        remote: &mut Remote<'_>,
        place: &Place,
        mut first: Option<Block>,
    ) -> Result<Box<Block>, Error> {
        let volume = self.volume.volume();
        for blkno in (0..volume.node_blocks()).map(|copy| place.blkno().plus(copy)) {
            let block = match first.take() {
                Some(block) => block,
                None => self.theirs(remote, vec![Extent::new(blkno, 1)])?.remove(0).1.remove(0),
            };
            if is_node(place, &block, &volume, blkno) {
                return Ok(Box::new(block));
            }
        }
        Err(Error::SourceCorrupt(place.blkno()))
    }

    fn write(&mut self, start: BlockNo, blocks: &[Block]) -> Result<(), Error> {
        self.written.push((Extent::new(start, blocks.len() as u64), checksum(blocks)));
        let Some(guard) = &mut self.guard else { return self.disk.put(start, blocks) };
        guard.write(start, blocks)?;
        guard.kept.first().map_or(Ok(()), |kept| Err(Error::InTheWay(BlockNo(kept.start))))
    }
}

fn checksum(blocks: &[Block]) -> u32 {
    blocks.iter().fold(0, |sum, block| update(sum, &block.0))
}

/// The node at `first` and its mirror, from either of them.
fn copies(node: &Block, first: BlockNo, volume: &Volume) -> Vec<Block> {
    let mut copies = vec![node.clone(); volume.node_blocks() as usize];
    let commit = block::header(node).seq.get();
    for (blkno, copy) in (first.0..).zip(&mut copies) {
        block::seal(copy, volume, Magic::Btree, BlockNo(blkno), commit);
    }
    copies
}

/// Computes a bad item block of a run from its parity block, and returns whether there was one.
/// Fails with an item block that is lost.
fn heal(entry: &ManifestEntry, blocks: &mut [Block], volume: &Volume) -> Result<bool, BlockNo> {
    let index = |blkno: BlockNo| (blkno.0 - entry.extent().start().0) as usize;
    let read = |blkno| Ok(Box::new(blocks[index(blkno)].clone()));
    let mut reader = RunReader::new(*volume, entry);
    let mut rebuilt = None;
    while let Some((at, found)) = reader.next_block::<!>(&read) {
        match found {
            ItemBlock::Intact(_) => {}
            ItemBlock::Rebuilt(block, _) => rebuilt = Some((at.blkno, block)),
            ItemBlock::Lost(_) => return Err(at.blkno),
        }
    }

    let Some((blkno, block)) = rebuilt else { return Ok(false) };
    blocks[index(blkno)] = *block;
    Ok(true)
}
