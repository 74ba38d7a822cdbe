//! The walk of a btree, for repair and for all commands that read a device without a server.
//!
//! The walk says which node comes next, and verifies it. The caller reads the block, and decides
//! what follows from a bad one: repair goes on, and the other commands stop.

use outrider_core::alloc::{BY_BLOCK, BY_LENGTH};
use outrider_core::error::Corruption;
use outrider_core::format::block::{self, ExpectedHeader, Magic, Volume};
use outrider_core::format::btree::{self, BlockRef, Node, TreeRoot};
use outrider_core::format::root::RootBlock;
use outrider_core::format::{Block, BlockNo};
use outrider_core::store::trees::{
    CLIENTS, FREED, LOANS, MANIFEST, OPEN_SEQS, QUARANTINE, REFERENCES, SHARED, SNAPSHOT_MANIFEST,
    SNAPSHOTS,
};

/// The trees, by the kind number in their nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Tree {
    /// Free extents, by block.
    FreeByBlock = BY_BLOCK.0,
    /// Free extents, by length.
    FreeByLength = BY_LENGTH.0,
    /// The runs.
    Manifest = MANIFEST.0,
    /// The clients' records.
    Clients = CLIENTS.0,
    /// What is lent to clients.
    Loans = LOANS.0,
    /// Open transactions.
    OpenSeqs = OPEN_SEQS.0,
    /// Extents that are about to be free.
    Freed = FREED.0,
    /// Extents that an unfenced node may still write.
    Quarantine = QUARANTINE.0,
    /// Queued additions and drops of references.
    References = REFERENCES.0,
    /// The counts of shared blocks.
    Shared = SHARED.0,
    /// The records of the snapshots.
    Snapshots = SNAPSHOTS.0,
    /// The runs of a snapshot. The root has the one that is being copied or removed.
    SnapshotManifest = SNAPSHOT_MANIFEST.0,
}

impl Tree {
    /// The root of this tree in a commit.
    #[must_use]
    pub fn root(self, root: &RootBlock) -> TreeRoot {
        match self {
            Tree::FreeByBlock => root.free_by_block,
            Tree::FreeByLength => root.free_by_length,
            Tree::Manifest => root.manifest,
            Tree::Clients => root.clients,
            Tree::Loans => root.loans,
            Tree::OpenSeqs => root.open_seqs,
            Tree::Freed => root.freed,
            Tree::Quarantine => root.quarantine,
            Tree::References => root.references,
            Tree::Shared => root.shared,
            Tree::Snapshots => root.snapshots,
            Tree::SnapshotManifest => root.working,
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Tree::FreeByBlock => "the tree of free extents by block",
            Tree::FreeByLength => "the tree of free extents by length",
            Tree::Manifest => "the manifest",
            Tree::Clients => "the tree of clients",
            Tree::Loans => "the tree of loans",
            Tree::OpenSeqs => "the tree of open transactions",
            Tree::Freed => "the tree of freed extents",
            Tree::Quarantine => "the tree of quarantined extents",
            Tree::References => "the queue of references",
            Tree::Shared => "the table of shared blocks",
            Tree::Snapshots => "the tree of snapshots",
            Tree::SnapshotManifest => "a snapshot's manifest",
        }
    }
}

/// The keys that a node may hold.
#[derive(Debug, Clone, Default)]
pub(crate) struct Bounds {
    /// Inclusive.
    pub(crate) low: Vec<u8>,
    /// Exclusive.
    pub(crate) high: Option<Vec<u8>>,
}

impl Bounds {
    /// Whether any key from `first` to `last` is within the bounds.
    pub(crate) fn admits(&self, first: &[u8], last: &[u8]) -> bool {
        last >= &self.low[..] && self.high.as_ref().is_none_or(|high| first < &high[..])
    }
}

/// A node, as its parent describes it.
#[derive(Debug)]
pub struct Place {
    tree: Tree,
    at: BlockRef,
    level: u8,
    pub(crate) bounds: Bounds,
}

impl Place {
    /// The address of its first copy. With redundancy, the mirror follows it.
    #[must_use]
    pub fn blkno(&self) -> BlockNo {
        self.at.blkno()
    }

    /// Verifies the copy that was read from `blkno`: its contents, version, tree and level.
    pub fn open<'b>(
        &self,
        block: &'b Block,
        volume: &Volume,
        blkno: BlockNo,
    ) -> Result<Node<'b>, Corruption> {
        let node = open(block, volume, blkno, Some(self.at.seq()))?;
        let fits = node.kind() == self.tree as u8 && node.level() == self.level;
        if fits { Ok(node) } else { Err(Corruption::Level) }
    }

    /// Whether the node or those below it may have a key from `first` to `last`.
    #[must_use]
    pub fn may_hold(&self, first: &[u8], last: &[u8]) -> bool {
        self.bounds.admits(first, last)
    }

    /// Whether all keys of the node are within the bounds.
    pub(crate) fn admits(&self, node: &Node<'_>) -> bool {
        // The first key of an inner node is empty.
        let mut keys = (usize::from(self.level > 0)..node.count()).map(|slot| node.key(slot));
        keys.all(|key| self.bounds.admits(key, key))
    }
}

/// A walk in key order. It leaves out what is below a node that is not [entered](Self::enter).
#[derive(Debug)]
pub struct Walk(Vec<Place>);

impl Walk {
    /// Begins at the root of a tree.
    #[must_use]
    pub fn new(tree: Tree, root: &TreeRoot) -> Walk {
        let top = |level| Place { tree, at: root.node, level, bounds: Bounds::default() };
        Walk(root.height.checked_sub(1).map(top).into_iter().collect())
    }

    /// The next node.
    pub fn pop(&mut self) -> Option<Place> {
        self.0.pop()
    }

    /// The nodes that are known to follow, in order.
    pub fn ahead(&self) -> impl Iterator<Item = &Place> {
        self.0.iter().rev()
    }

    /// Returns the records of a verified leaf, or queues the children of an inner node.
    pub fn enter<'b>(
        &mut self,
        place: &Place,
        node: Node<'b>,
    ) -> impl Iterator<Item = (&'b [u8], &'b [u8])> + use<'b> {
        let (records, children) =
            if place.level == 0 { (node.count(), 0) } else { (0, node.count()) };
        let mut high = place.bounds.high.clone();
        for slot in (0..children).rev() {
            let low = if slot > 0 { node.key(slot).to_vec() } else { place.bounds.low.clone() };
            let bounds = Bounds { high: high.replace(low.clone()), low };
            self.0.push(Place { at: node.child(slot), level: place.level - 1, bounds, ..*place });
        }
        (0..records).map(move |slot| node.item(slot))
    }
}

/// Verifies a node on its own.
pub(crate) fn open<'b>(
    block: &'b Block,
    volume: &Volume,
    blkno: BlockNo,
    seq: Option<u64>,
) -> Result<Node<'b>, Corruption> {
    block::open(block, volume, &ExpectedHeader { magic: Magic::Btree, blkno, seq })?;
    btree::parse(block).map(|()| Node::new(block))
}
