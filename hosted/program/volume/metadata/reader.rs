//! Offline reader of a volume's metadata: the root ring, the B-trees and the manifest.
//!
//! # Invariants
//!
//! * Nothing is written. Corrupt metadata is reported, never interpreted.
//! * With redundancy, a bad node or root is read from its copy.
//! * A tree is read only while its keys ascend, and no node twice, so every traversal is bounded.

use crate::failure::Failure;
use crate::volume::device::{DeviceReader, corruption_name};
use crate::volume::exclusive::in_use::QuorumBlocks;
use outrider_core::error::Corruption;
use outrider_core::format::admin_block::AdminState;
use outrider_core::format::btree::{Node, TreeRoot};
use outrider_core::format::extent::Extent;
use outrider_core::format::layout::{RING_BLOCKS, ROOT_BLKNO};
use outrider_core::format::quorum::Slot;
use outrider_core::format::records::{
    BlockKey, ClientKey, ClientPart, ClientRecord, ClientState, LengthKey, LoanKey, ManifestEntry,
    ManifestKey, OpenSeq, OwnerKind, Pool, QuarantineKey, list,
};
use outrider_core::format::references::{SharedExtent, queued};
use outrider_core::format::root::Root;
use outrider_core::format::slot_copies::{LostSlots, SlotCopies, is_intact};
use outrider_core::format::snapshots::Snapshot;
use outrider_core::format::super_block::Super;
use outrider_core::format::{Block, BlockNo, Seq};
use outrider_direct::read::walk::{Place, Tree, Walk};
use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::path::Path;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// The nodes of a tree that are read together.
const AHEAD_NODES: usize = 64;

/// A volume opened for offline reading.
pub(crate) struct Volume {
    pub(crate) device: DeviceReader,
    pub(crate) super_block: Super,
}

/// A run in the manifest.
#[derive(Clone, Copy)]
pub(crate) struct Run {
    pub(crate) key: ManifestKey,
    pub(crate) entry: ManifestEntry,
}

/// Interprets `bytes` as a record of exactly that size.
pub(crate) fn whole<T>(bytes: &[u8]) -> Result<&T, Corruption>
where
    T: FromBytes + Immutable + KnownLayout + Unaligned,
{
    T::ref_from_bytes(bytes).map_err(|_| Corruption::Bounds)
}

/// A visitor of a tree's keys and values.
type Each<'a> = dyn FnMut(&[u8], &[u8]) -> Result<(), Corruption> + 'a;

impl Volume {
    /// Opens the volume on a device.
    pub(crate) fn open(path: &Path) -> Result<Volume, Failure> {
        let device = DeviceReader::open(path)?;
        Ok(Volume { super_block: device.volume()?, device })
    }

    pub(crate) fn corrupt(&self, blkno: BlockNo, what: Corruption) -> Failure {
        let (name, what) = (self.device.name(), corruption_name(what));
        Failure::new(format!("block {blkno} of {name} is corrupt ({what}); run outrider check"))
    }

    /// Reads the root ring, and those blocks of the mirror ring that differ from it. An unreadable
    /// block is left out if its copy is blank or valid.
    pub(crate) fn ring(&self) -> Result<Vec<RingBlock>, Failure> {
        let rank = |(_, root): &RingBlock| root.map(|root| root.as_ref().map(Root::rank));
        let mut blocks = Vec::new();
        for blkno in (0..RING_BLOCKS).map(|at| ROOT_BLKNO.plus(at)) {
            let mirror = self.super_block.other_root_copy(blkno).map(|at| self.ring_block(at));
            match (self.ring_block(blkno), mirror) {
                (Ok(first), Some(Ok(mirror))) if rank(&first) != rank(&mirror) => {
                    blocks.extend([first, mirror]);
                }
                (Ok(first), None | Some(Ok(_))) => blocks.push(first),
                (Ok(copy @ (_, Ok(_))), Some(Err(_))) | (Err(_), Some(Ok(copy @ (_, Ok(_))))) => {
                    blocks.push(copy);
                }
                (Err(failure), _) | (_, Some(Err(failure))) => return Err(failure),
            }
        }
        Ok(blocks)
    }

    fn ring_block(&self, blkno: BlockNo) -> Result<RingBlock, Failure> {
        let block = self.device.read(blkno)?;
        Ok((blkno, Root::open_or_blank(&block, &self.super_block, blkno)))
    }

    /// Reads a node or, if it is bad, its mirror.
    fn node(&self, place: &Place) -> Result<Box<Block>, Failure> {
        let read = |blkno| {
            let block = self.device.read(blkno)?;
            let opened = place.open(&block, &self.super_block.volume(), blkno);
            opened.map_err(|what| self.corrupt(blkno, what))?;
            Ok(block)
        };
        read(place.blkno()).or_else(|failure| {
            let mirror = place.blkno().0.checked_add(1).filter(|_| self.super_block.is_redundant());
            mirror.and_then(|blkno| read(BlockNo(blkno)).ok()).ok_or(failure)
        })
    }

    /// The newest valid root.
    pub(crate) fn newest_root(&self) -> Result<Root, Failure> {
        let roots = self.ring()?.into_iter().filter_map(|(_, root)| root.ok().flatten());
        roots.max_by_key(|root| root.fields().precedence()).ok_or_else(|| {
            let name = self.device.name();
            Failure::new(format!("{name} has no valid root; run outrider check"))
        })
    }

    /// The newest valid root, provided that it includes every confirmed commit. An older root lacks
    /// durable changes, and its blocks may have been reused.
    pub(crate) fn confirmed_root(&self) -> Result<Root, Failure> {
        // The leader writes its quorum block after the root, so read it before the root.
        let confirmed = QuorumBlocks::read(&self.device)?.confirmed(&self.super_block);
        let root = self.newest_root()?;
        match root.rank() < confirmed {
            false => Ok(root),
            true => Err(Failure::new(format!(
                "{} lacks commit {}, which its servers have confirmed: the newest root is commit \
                 {}. Is it a copy that was not taken atomically? Run outrider check",
                self.device.name(),
                confirmed.1,
                root.commit()
            ))),
        }
    }

    /// Visits each item of a tree in key order.
    pub(crate) fn each(&self, root: &Root, tree: Tree, each: &mut Each<'_>) -> Result<(), Failure> {
        self.each_below(&tree.root(root.fields()), tree, each)
    }

    fn each_below(&self, top: &TreeRoot, tree: Tree, each: &mut Each<'_>) -> Result<(), Failure> {
        let (mut walk, mut last) = (Walk::new(tree, top), Vec::new());
        let (mut visited, mut ahead) = (HashSet::new(), HashMap::new());
        while let Some(place) = walk.pop() {
            let corrupt = |what| self.corrupt(place.blkno(), what);
            if !visited.insert(place.blkno().0) {
                return Err(corrupt(Corruption::Order));
            }
            if !ahead.contains_key(&place.blkno().0) {
                let next =
                    [&place].into_iter().chain(walk.ahead()).take(AHEAD_NODES).map(Place::blkno);
                let next = Vec::from_iter(next.filter(|it| !ahead.contains_key(&it.0)));
                ahead.extend(next.iter().map(|it| it.0).zip(self.device.read_ahead(&next)));
            }
            let block = match ahead.remove(&place.blkno().0).flatten() {
                Some(it) if place.open(&it, &self.super_block.volume(), place.blkno()).is_ok() => {
                    it
                }
                Some(_) | None => self.node(&place)?,
            };
            for (key, value) in walk.enter(&place, Node::new(&block)) {
                if !last.is_empty() && key <= &last[..] {
                    return Err(corrupt(Corruption::Order));
                }
                key.clone_into(&mut last);
                each(key, value).map_err(corrupt)?;
            }
        }
        Ok(())
    }

    /// Whether `wanted` blocks are free in extents of these lengths. It reads no further.
    pub(crate) fn has_free(
        &self,
        root: &Root,
        lengths: Range<u64>,
        mut wanted: u64,
    ) -> Result<bool, Failure> {
        let [first, last] = [lengths.start, lengths.end].map(LengthKey::at_least);
        let mut walk = Walk::new(Tree::FreeByLength, &root.fields().free_by_length);
        let mut visited = HashSet::new();
        while let Some(place) = walk.pop().filter(|_| wanted > 0) {
            let corrupt = |what| self.corrupt(place.blkno(), what);
            if !visited.insert(place.blkno().0) {
                return Err(corrupt(Corruption::Order));
            }
            if place.may_hold(first.as_bytes(), last.as_bytes()) {
                let block = self.node(&place)?;
                for (key, _) in walk.enter(&place, Node::new(&block)) {
                    let blocks = whole::<LengthKey>(key).map_err(corrupt)?.blocks.get();
                    if lengths.contains(&blocks) {
                        wanted = wanted.saturating_sub(blocks);
                    }
                }
            }
        }
        Ok(wanted == 0)
    }

    /// Whether the table of shared blocks, or the queue of its changes, has any of these blocks.
    pub(crate) fn shares_any(&self, root: &Root, blocks: &[Extent]) -> Result<bool, Failure> {
        let overlaps = |other: Extent| {
            blocks.iter().any(|own| own.start() < other.end() && other.start() < own.end())
        };

        let mut is_shared = false;
        self.each(root, Tree::References, &mut |_, value| {
            let parts = queued(value, self.super_block.blocks())?;
            is_shared |= parts.iter().any(|part| overlaps(part.extent()));
            Ok(())
        })?;

        for extent in blocks {
            is_shared = is_shared || self.next_shared(root, extent.start())?.is_some_and(overlaps);
        }
        Ok(is_shared)
    }

    /// The blocks of the record of the table of shared blocks that has this one, or of the next.
    fn next_shared(&self, root: &Root, blkno: BlockNo) -> Result<Option<Extent>, Failure> {
        let [first, last] = [blkno, BlockNo(u64::MAX)].map(BlockKey::at);
        let mut walk = Walk::new(Tree::Shared, &root.fields().shared);
        let mut visited = HashSet::new();
        while let Some(place) = walk.pop() {
            let corrupt = |what| self.corrupt(place.blkno(), what);
            if !visited.insert(place.blkno().0) {
                return Err(corrupt(Corruption::Order));
            }
            if !place.may_hold(first.as_bytes(), last.as_bytes()) {
                continue;
            }

            let block = self.node(&place)?;
            for (key, value) in walk.enter(&place, Node::new(&block)) {
                if key >= first.as_bytes() {
                    let record = SharedExtent::parse(key, value, self.super_block.blocks());
                    return Ok(Some(record.map_err(corrupt)?.extent));
                }
            }
        }
        Ok(None)
    }

    /// The runs, in the order of the manifest.
    pub(crate) fn runs(&self) -> Result<Vec<Run>, Failure> {
        self.runs_of(&self.newest_root()?.fields().manifest, Tree::Manifest)
    }

    /// The runs of the live manifest, or of a snapshot's.
    pub(crate) fn runs_of(&self, top: &TreeRoot, tree: Tree) -> Result<Vec<Run>, Failure> {
        let mut runs = Vec::new();
        self.each_below(top, tree, &mut |key, value| {
            let entry = *whole::<ManifestEntry>(value)?;
            entry.check(self.super_block.blocks())?;
            runs.push(Run { key: *whole(key)?, entry });
            Ok(())
        })?;
        Ok(runs)
    }

    /// The newest version of the admin block.
    pub(crate) fn admin_state(&self) -> Result<AdminState, Failure> {
        self.newest_copy()
    }

    /// Likewise for a caller that is waited for. It reads all copies concurrently.
    pub(crate) fn admin_state_at_once(&self) -> Result<AdminState, Failure> {
        let blknos = Vec::from_iter(Slot::ALL.into_iter().flat_map(AdminState::copies));
        let blocks = self.device.read_ahead(&blknos);
        let mut blocks: HashMap<_, _> = blknos.into_iter().zip(blocks).collect();
        self.newest_copy_by(|blkno| {
            blocks.remove(&blkno).flatten().map_or_else(|| self.device.read(blkno), Ok)
        })
    }

    /// The newest version of a state that has two copies for each slot.
    pub(crate) fn newest_copy<S: SlotCopies>(&self) -> Result<S, Failure> {
        self.newest_copy_by(|blkno| self.device.read(blkno))
    }

    fn newest_copy_by<S: SlotCopies>(
        &self,
        mut read: impl FnMut(BlockNo) -> Result<Box<Block>, Failure>,
    ) -> Result<S, Failure> {
        let volume = self.super_block.volume();
        let mut state = S::default();
        let mut lost = LostSlots::default();
        for slot in Slot::ALL {
            let [first, second] = S::copies(slot).map(|blkno| {
                let block = read(blkno)?;
                state.keep_if_newer(&block, &volume, blkno);
                Ok::<bool, Failure>(is_intact(&block, &volume, blkno))
            });
            lost[slot.index()] = !matches!((&first, &second), (Ok(true), _) | (_, Ok(true)));
            first.or(second)?;
        }

        state.note_lost_slots(lost);
        Ok(state)
    }

    /// The records of the snapshots, oldest first.
    pub(crate) fn snapshots(&self, root: &Root) -> Result<Vec<Snapshot>, Failure> {
        let mut all = Vec::new();
        self.each(root, Tree::Snapshots, &mut |key, value| {
            Snapshot::parse_item(key, value).map(|it| all.push(it))
        })?;
        Ok(all)
    }

    /// The ID and state of each recorded client.
    pub(crate) fn recorded_clients(&self) -> Result<Vec<(u64, &'static str)>, Failure> {
        let root = self.newest_root()?;
        let mut clients = Vec::new();
        self.each(&root, Tree::Clients, &mut |key, value| {
            let key = whole::<ClientKey>(key)?;
            if key.part == ClientPart::Client as u8 {
                let record = whole::<ClientRecord>(value)?;
                let state = match ClientState::parse(record.state)? {
                    ClientState::Mounted => "mounted",
                    ClientState::Leaving => "leaving",
                    ClientState::Evicted => "evicted",
                };
                clients.push((key.client.get(), state));
            }
            Ok(())
        })?;
        Ok(clients)
    }

    /// The lowest sequence number that an uncommitted change may have, if any client has an open
    /// transaction.
    pub(crate) fn first_open(&self, root: &Root) -> Result<Option<Seq>, Failure> {
        let mut first: Option<Seq> = None;
        self.each(root, Tree::OpenSeqs, &mut |_, value| {
            let floor = Seq(whole::<OpenSeq>(value)?.floor.get());
            first = Some(first.map_or(floor, |first| first.min(floor)));
            Ok(())
        })?;
        Ok(first)
    }

    /// The number of blocks that are quarantined until evicted clients are fenced.
    pub(crate) fn quarantined(&self, root: &Root) -> Result<u64, Failure> {
        let mut blocks = 0u64;
        self.each(root, Tree::Quarantine, &mut |key, value| {
            let kind = OwnerKind::parse(whole::<QuarantineKey>(key)?.kind)?;
            if matches!(kind, OwnerKind::Client | OwnerKind::Exposed) {
                blocks = list(value)?.iter().map(Extent::len).fold(blocks, u64::saturating_add);
            }
            Ok(())
        })?;
        Ok(blocks)
    }

    /// The number of data blocks that are lent to clients and unused.
    pub(crate) fn lent(&self, root: &Root) -> Result<u64, Failure> {
        let mut blocks = 0u64;
        self.each(root, Tree::Loans, &mut |key, value| {
            if whole::<LoanKey>(key)?.pool == Pool::Data as u8 {
                let lent: u64 = list(value)?.iter().map(|extent| extent.len()).sum();
                blocks = blocks.saturating_add(lent);
            }
            Ok(())
        })?;
        Ok(blocks)
    }
}

/// A block of the root ring and its contents: blank, a root, or corrupt.
pub(crate) type RingBlock = (BlockNo, Result<Option<Root>, Corruption>);

#[cfg(test)]
mod tests {
    use super::*;
    use outrider_core::format::block::{self, Magic};
    use outrider_core::format::btree::{BlockRef, NodeHeader, NodeItemHeader, SLOTS_AT};
    use outrider_core::format::root::RootBlock;
    use outrider_core::format::super_block::{ClusterLimits, Identity};
    use outrider_core::format::{BLOCK_BYTES, CommitNo};
    use outrider_hal::Endpoint;
    use std::net::Ipv6Addr;
    use std::os::unix::fs::FileExt;
    use std::path::Path;

    /// An unsealed node of the manifest. Without children, it is an empty leaf.
    fn node(children: &[u64]) -> Block {
        let (mut block, mut heap) = (Block::ZERO, BLOCK_BYTES);
        for (slot, child) in children.iter().enumerate() {
            let (key, child) = (vec![1; slot], BlockRef::new(BlockNo(*child), 1));
            let value_bytes = (size_of::<BlockRef>() as u16).into();
            let header = NodeItemHeader { key_bytes: slot as u8, reserved: 0, value_bytes };
            let item = [header.as_bytes(), &key, child.as_bytes()].concat();
            heap -= item.len();
            block.0[heap..][..item.len()].copy_from_slice(&item);
            block.0[SLOTS_AT + 2 * slot..][..2].copy_from_slice(&(heap as u16).to_le_bytes());
        }
        let (header, _) = NodeHeader::mut_from_prefix(&mut block.0).unwrap();
        (header.kind, header.level) = (Tree::Manifest as u8, u8::from(!children.is_empty()));
        (header.count, header.heap) = ((children.len() as u16).into(), (heap as u16).into());
        block
    }

    /// Counts the runs of a manifest whose top node has these of the empty leaves 1001 and 1002.
    fn count_runs(leaves: &[u64]) -> Result<usize, String> {
        let identity = Identity {
            fsid: 1,
            uuid: [1; 16],
            label: [0; 64],
            blocks: 1 << 20,
            crc_seed: 1,
            name_key: [0; 16],
            cluster_key: [0; 32],
            voters: [Some(Endpoint { addr: Ipv6Addr::LOCALHOST, port: 1 }); 7],
            limits: ClusterLimits::standard(),
        };
        let (super_block, file) = (Super::new(&identity).unwrap(), tempfile::tempfile().unwrap());
        let write = |blkno, block: &Block| file.write_all_at(&block.0, blkno * BLOCK_BYTES as u64);
        for (blkno, mut block) in [(1000, node(leaves)), (1001, node(&[])), (1002, node(&[]))] {
            block::seal(&mut block, &super_block.volume(), Magic::Btree, BlockNo(blkno), 1);
            write(blkno, &block).unwrap();
        }
        let (mut root, mut block) = (RootBlock::empty(), Block::ZERO);
        root.manifest =
            TreeRoot { node: BlockRef::new(BlockNo(1000), 1), height: 2, ..TreeRoot::EMPTY };
        let blkno = Root::seal(&root, &super_block.volume(), CommitNo(1), &mut block);
        write(blkno.0, &block).unwrap();
        let device = DeviceReader::from_file(file, Path::new("image"));
        let runs = device.and_then(|device| Volume { device, super_block }.runs());
        runs.map(|runs| runs.len()).map_err(|failure| failure.what)
    }

    #[test]
    fn node_that_is_reached_twice_is_corrupt() {
        assert_eq!(count_runs(&[1001, 1002]), Ok(0));
        let what = count_runs(&[1001, 1001]).unwrap_err();
        assert!(what.starts_with("block 1001 of image is corrupt"), "{what}");
    }
}
