//! The trees and counters that a root references, as of the open commit.
//!
//! # Invariants
//!
//! * Each field has the value of the durable root, or the value that the open commit gave it.
//!   Storing `Trees` in a root and opening that root yields an equal value.

use crate::alloc::FreeSpace;
use crate::btree::{Tree, TreeKind};
use crate::error::Corruption;
use crate::format::root::{LEVELS, RootBlock};
use crate::format::settings::{Settings, SettingsRecord};
use crate::format::snapshots::Era;
use crate::format::{BlockNo, ClientId, Ino, RunId, Seq};

/// Node kind of the manifest.
pub const MANIFEST: TreeKind = TreeKind(3);
/// Node kind of the client tree.
pub const CLIENTS: TreeKind = TreeKind(4);
/// Node kind of the loan tree.
pub const LOANS: TreeKind = TreeKind(5);
/// Node kind of the tree of open transactions.
pub const OPEN_SEQS: TreeKind = TreeKind(6);
/// Node kind of the tree of freed lists.
pub const FREED: TreeKind = TreeKind(7);
/// Node kind of the quarantine tree.
pub const QUARANTINE: TreeKind = TreeKind(8);
/// Node kind of the queue of additions and drops.
pub const REFERENCES: TreeKind = TreeKind(9);
/// Node kind of the table of shared blocks.
pub const SHARED: TreeKind = TreeKind(10);
/// Node kind of the tree of snapshots.
pub const SNAPSHOTS: TreeKind = TreeKind(11);
/// Node kind of the manifests of snapshots.
pub const SNAPSHOT_MANIFEST: TreeKind = TreeKind(12);

/// The trees and the monotonic counters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trees {
    /// Free space.
    pub free: FreeSpace,
    /// The runs.
    pub manifest: Tree,
    /// Mounted clients.
    pub clients: Tree,
    /// Their loans.
    pub loans: Tree,
    /// Their open transactions.
    pub open_seqs: Tree,
    /// Extents that were freed.
    pub freed: Tree,
    /// Extents that an unfenced client or leader may still write.
    pub quarantine: Tree,
    /// The queue of changes to reference counts.
    pub references: Tree,
    /// The reference counts.
    pub shared: Tree,
    /// The number of additions and drops in `references`.
    pub queued_references: u64,
    /// The blocks that sharing saves, according to `shared`.
    pub saved_blocks: u64,
    /// The blocks that are held for snapshots, according to `shared`.
    pub held_blocks: u64,
    /// The records of the snapshots.
    pub snapshots: Tree,
    /// The manifest of a snapshot, while it is being copied or removed.
    pub working: Tree,
    /// The era of the last snapshot that was ever created.
    pub era: Era,
    /// The era of the newest snapshot that holds blocks, or 0.
    pub horizon: Era,
    /// The lowest inode number that no view ever had; 0 before the first snapshot.
    pub next_view_ino: Ino,
    /// The blocks of the runs of the newest snapshot that is ready or closing.
    pub snapshot_run_blocks: u64,
    /// The next new client's number.
    pub next_client: ClientId,
    /// The lowest inode number that was never lent.
    pub next_ino: Ino,
    /// The next transaction's number.
    pub next_seq: Seq,
    /// The lowest run number that was never lent.
    pub next_run: RunId,
    /// The next compaction's number.
    pub next_job: u64,
    /// The start of the next search for a segment's space.
    pub cursor: BlockNo,
    /// Runs in each level.
    pub level_runs: [u64; LEVELS],
    /// The settings, if they were ever changed.
    pub settings: Option<Settings>,
}

impl Trees {
    /// The trees of an empty volume of `volume_blocks`.
    #[must_use]
    pub fn empty(volume_blocks: u64) -> Trees {
        Trees {
            free: FreeSpace::empty(volume_blocks),
            manifest: Tree::empty(MANIFEST),
            clients: Tree::empty(CLIENTS),
            loans: Tree::empty(LOANS),
            open_seqs: Tree::empty(OPEN_SEQS),
            freed: Tree::empty(FREED),
            quarantine: Tree::empty(QUARANTINE),
            references: Tree::empty(REFERENCES),
            shared: Tree::empty(SHARED),
            queued_references: 0,
            saved_blocks: 0,
            held_blocks: 0,
            snapshots: Tree::empty(SNAPSHOTS),
            working: Tree::empty(SNAPSHOT_MANIFEST),
            era: Era(0),
            horizon: Era(0),
            next_view_ino: Ino(0),
            snapshot_run_blocks: 0,
            next_client: ClientId(1),
            next_ino: Ino(2),
            next_seq: Seq(1),
            next_run: RunId(1),
            next_job: 1,
            cursor: BlockNo(0),
            level_runs: [0; LEVELS],
            settings: None,
        }
    }

    /// Opens the trees that a verified root references.
    pub fn open(root: &RootBlock, volume_blocks: u64) -> Result<Trees, Corruption> {
        let settings = root.settings.parse()?;
        let volume_blocks = volume_blocks.max(settings.map_or(0, |settings| settings.blocks));
        Ok(Trees {
            settings,
            free: FreeSpace::open(root, volume_blocks)?,
            manifest: Tree::open(MANIFEST, &root.manifest)?,
            clients: Tree::open(CLIENTS, &root.clients)?,
            loans: Tree::open(LOANS, &root.loans)?,
            open_seqs: Tree::open(OPEN_SEQS, &root.open_seqs)?,
            freed: Tree::open(FREED, &root.freed)?,
            quarantine: Tree::open(QUARANTINE, &root.quarantine)?,
            references: Tree::open(REFERENCES, &root.references)?,
            shared: Tree::open(SHARED, &root.shared)?,
            queued_references: root.queued_references.get(),
            saved_blocks: root.saved_blocks.get(),
            held_blocks: root.held_blocks.get(),
            snapshots: Tree::open(SNAPSHOTS, &root.snapshots)?,
            working: Tree::open(SNAPSHOT_MANIFEST, &root.working)?,
            era: Era(root.era.get()),
            horizon: Era(root.horizon.get()),
            next_view_ino: root.next_view_ino.into(),
            snapshot_run_blocks: root.snapshot_run_blocks.get(),
            next_client: root.next_client.into(),
            next_ino: root.next_ino.into(),
            next_seq: root.next_seq.into(),
            next_run: root.next_run.into(),
            next_job: root.next_job.get(),
            cursor: BlockNo(root.cursor.get()),
            level_runs: root.level_runs.map(|runs| runs.get()),
        })
    }

    /// Stores the tree roots and counters in `root`.
    pub fn store(&self, root: &mut RootBlock) {
        self.free.store(root);
        root.settings = SettingsRecord::new(self.settings.as_ref());
        root.manifest = self.manifest.root();
        root.clients = self.clients.root();
        root.loans = self.loans.root();
        root.open_seqs = self.open_seqs.root();
        root.freed = self.freed.root();
        root.quarantine = self.quarantine.root();
        root.references = self.references.root();
        root.shared = self.shared.root();
        root.queued_references = self.queued_references.into();
        root.saved_blocks = self.saved_blocks.into();
        root.held_blocks = self.held_blocks.into();
        root.snapshots = self.snapshots.root();
        root.working = self.working.root();
        root.era = self.era.0.into();
        root.horizon = self.horizon.0.into();
        root.next_view_ino = self.next_view_ino.into();
        root.snapshot_run_blocks = self.snapshot_run_blocks.into();
        root.next_client = self.next_client.into();
        root.next_ino = self.next_ino.into();
        root.next_seq = self.next_seq.into();
        root.next_run = self.next_run.into();
        root.next_job = self.next_job.into();
        root.cursor = self.cursor.0.into();
        root.level_runs = self.level_runs.map(Into::into);
    }
}
