//! What the trees other than the manifest say: which blocks are unused, and which clients exist.
//!
//! Repair builds the free trees and the table of shared blocks again, and drops the others. Their
//! records serve only as evidence.

use super::block_map::BlockMap;
use super::context::Context;
use super::shared::Counts;
use super::tree;
use crate::read::walk::Tree;
use outrider_core::format::btree::TreeRoot;
use outrider_core::format::extent::Extent;
use outrider_core::format::records::{
    self, BlockKey, ClientKey, ClientPart, ClientRecord, Length, LengthKey, LoanKey, OpenSeqKey,
    Pool,
};
use outrider_core::format::references::{SharedExtent, queued};
use outrider_core::format::root::{Root, TAKEOVER_ROUNDS};
use outrider_core::format::{BlockNo, ClientId};
use outrider_core::mutant;
use std::collections::BTreeMap;
use zerocopy::FromBytes;

/// The lowest numbers that are known to be unused.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Counters {
    pub(crate) client: u64,
    pub(crate) ino: u64,
    pub(crate) seq: u64,
    pub(crate) run: u64,
    pub(crate) job: u64,
}

/// Raises a counter above a number that is in use.
pub(crate) fn raise(next: &mut u64, used: u64) {
    *next = used.saturating_add(1).max(*next);
}

/// The readable records of the trees other than the manifest.
pub(crate) struct Holdings {
    /// The blocks that are free, freed, lent, in a reserve, quarantined or queued for that, and the
    /// runs that have left the manifest and are queued or held.
    pub(crate) unused: BlockMap,
    /// The first blocks of the trees' nodes.
    pub(crate) nodes: Vec<BlockNo>,
    pub(crate) clients: BTreeMap<ClientId, ClientRecord>,
    /// The first extent of each journal loan.
    pub(crate) journals: BTreeMap<ClientId, Extent>,
    pub(crate) has_all_clients: bool,
    pub(crate) has_all_loans: bool,
    /// Whether `unused` is complete.
    pub(crate) has_all_unused: bool,
    /// The references to each block beyond its first, by the table and the queue.
    pub(crate) further_references: Counts,
    pub(crate) has_all_references: bool,
    /// The blocks that are held for snapshots, or that they may get from the queue.
    pub(crate) held: Vec<Extent>,
    pub(crate) next: Counters,
}

/// The commit reserve and the takeover reserves of a root.
pub(crate) fn reserves(root: &Root) -> impl Iterator<Item = Extent> {
    let rounds = (1..=TAKEOVER_ROUNDS as u64).map(|later| root.term().round() + later);
    root.reserve().iter().copied().chain(rounds.filter_map(|round| root.takeover(round)))
}

/// Adds the readable client records to `clients`.
pub(crate) fn read_clients(
    cx: &mut Context<'_, '_>,
    root: &TreeRoot,
    clients: &mut BTreeMap<ClientId, ClientRecord>,
) -> tree::Walked {
    tree::walk(cx, Tree::Clients, root, |key, value| {
        let key = ClientKey::ref_from_bytes(key).ok()?;
        if ClientPart::parse(key.part).ok()? == ClientPart::Client {
            clients.insert(ClientId(key.client.get()), ClientRecord::read_from_bytes(value).ok()?);
        }
        Some(())
    })
}

impl Holdings {
    /// Reads the trees that `root_of` gives, and the reserves and counters of `root`.
    pub(crate) fn read(
        cx: &mut Context<'_, '_>,
        root: Option<&Root>,
        root_of: impl Fn(Tree) -> TreeRoot,
    ) -> Holdings {
        let blocks = cx.volume.blocks();
        let mut holdings = Holdings {
            unused: BlockMap::new(blocks),
            nodes: Vec::new(),
            clients: BTreeMap::new(),
            journals: BTreeMap::new(),
            has_all_clients: true,
            has_all_loans: true,
            has_all_unused: true,
            further_references: Counts::default(),
            has_all_references: true,
            held: Vec::new(),
            next: Counters { client: 1, ino: 2, seq: 1, run: 1, job: 1 },
        };
        if let Some(root) = root {
            reserves(root).for_each(|extent| holdings.unused.insert(extent));
            let (fields, next) = (root.fields(), &mut holdings.next);
            next.client = next.client.max(fields.next_client.get());
            next.ino = next.ino.max(fields.next_ino.get());
            next.seq = next.seq.max(fields.next_seq.get());
            next.run = next.run.max(fields.next_run.get());
            next.job = next.job.max(fields.next_job.get());
        }
        let walked = read_clients(cx, &root_of(Tree::Clients), &mut holdings.clients);
        walked.note(cx, Tree::Clients);
        holdings.has_all_clients = walked.is_whole();
        holdings.nodes.extend(walked.nodes);
        holdings.clients.keys().for_each(|client| raise(&mut holdings.next.client, client.0));
        let mut broken = Vec::new();
        for tree in [
            Tree::FreeByBlock,
            Tree::FreeByLength,
            Tree::Loans,
            Tree::OpenSeqs,
            Tree::Freed,
            Tree::Quarantine,
            Tree::References,
            Tree::Shared,
        ] {
            let take = |key: &[u8], value: &[u8]| holdings.take(tree, key, value, blocks);
            let walked = tree::walk(cx, tree, &root_of(tree), take);
            walked.note(cx, tree);
            broken.extend((!walked.is_whole()).then_some(tree));
            holdings.nodes.extend(walked.nodes);
        }
        holdings.has_all_loans = !broken.contains(&Tree::Loans);
        let is_whole = |tree| !broken.contains(&tree);
        holdings.has_all_unused =
            [Tree::Loans, Tree::Freed, Tree::Quarantine].into_iter().all(is_whole)
                && [Tree::FreeByBlock, Tree::FreeByLength].into_iter().any(is_whole);
        holdings.has_all_references = is_whole(Tree::References) && is_whole(Tree::Shared);

        // Only after a snapshot or an eviction can those two trees list unused blocks.
        let has_eras = root.is_some_and(|root| root.fields().era.get() > 0);
        holdings.has_all_unused &= holdings.has_all_references || !has_eras;
        holdings
    }

    fn take(&mut self, tree: Tree, key: &[u8], value: &[u8], blocks: u64) -> Option<()> {
        match tree {
            Tree::FreeByBlock => {
                let last = BlockKey::ref_from_bytes(key).ok()?.last;
                let length = Length::ref_from_bytes(value).ok()?;
                self.unused.insert(records::extent(last, length, blocks).ok()?);
            }
            Tree::FreeByLength => {
                self.unused.insert(LengthKey::ref_from_bytes(key).ok()?.extent(blocks).ok()?);
            }
            Tree::Loans => {
                let (key, list) = (LoanKey::ref_from_bytes(key).ok()?, records::list(value).ok()?);
                let last = list.last()?.last().0;
                match Pool::parse(key.pool).ok()? {
                    Pool::Add | Pool::Drop | Pool::DropRun | Pool::Exposed => return None,
                    Pool::Inodes => raise(&mut self.next.ino, last),
                    Pool::RunIds => raise(&mut self.next.run, last),
                    Pool::Data | Pool::Runs | Pool::Compaction | Pool::Trim => {
                        self.take_list(list, blocks)?;
                    }
                    Pool::Journal => {
                        self.take_list(list, blocks)?;
                        self.journals.entry(ClientId(key.client.get())).or_insert(list[0]);
                    }
                }
            }
            Tree::OpenSeqs => {
                raise(&mut self.next.seq, OpenSeqKey::ref_from_bytes(key).ok()?.seq.get());
            }
            Tree::Freed | Tree::Quarantine => self.take_list(records::list(value).ok()?, blocks)?,
            Tree::References => {
                for part in queued(value, blocks).ok()?.iter() {
                    self.further_references.apply(part);
                    self.take_held(part.extent(), part.pool == Pool::DropRun);
                    if part.pool == Pool::Exposed {
                        self.unused.insert(part.extent());
                    }
                }
            }
            Tree::Shared => {
                let record = SharedExtent::parse(key, value, blocks).ok()?;
                self.further_references.add(record.extent, i64::from(record.count) - 1);
                record.hold.into_iter().for_each(|it| self.take_held(record.extent, it.is_run));
            }
            Tree::Manifest | Tree::Clients | Tree::Snapshots | Tree::SnapshotManifest => {}
        }
        Some(())
    }

    fn take_held(&mut self, extent: Extent, is_run: bool) {
        mutant!(RepairAdoptsHeldRun => let is_run = false);
        self.held.push(extent);
        if is_run {
            self.unused.insert(extent);
        }
    }

    fn take_list(&mut self, list: &[Extent], blocks: u64) -> Option<()> {
        let is_valid = list.iter().all(|extent| extent.is_inside(blocks));
        is_valid.then(|| list.iter().for_each(|extent| self.unused.insert(*extent)))
    }
}
