//! The results of a check: findings, each with a stable name, and counts of what was checked.
//!
//! # Invariants
//!
//! * A released name keeps its meaning; a new kind of finding gets a new name.
//!   `docs/reference/check.md` lists all names, and a test compares that list with [`Id::ALL`].

use crate::error::{Corruption, Error};
use crate::format::bad_block::{BadBlock, Cause};
use crate::format::block::Magic;
use crate::format::extent::Extent;
use crate::format::key::Key;
use crate::format::run::RunBlock;
use crate::format::snapshots::Era;
use crate::format::{BlockNo, RunId};
use outrider_hal::IoError;

/// The location of an item: its block and key.
pub(super) type Place = (BlockNo, Key);

/// Capacity of the queue of findings.
pub(super) const FINDINGS: usize = 64;
/// Maximum number of findings per step, which is the most that one inode can cause at once.
pub(super) const FINDINGS_PER_STEP: usize = 16;

macro_rules! ids {
    ($( $(#[doc = $doc:literal])* $variant:ident = $name:literal, )*) => {
        /// The kind of a finding.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Id { $( $(#[doc = $doc])* $variant, )* }

        impl Id {
            /// All kinds.
            pub const ALL: &[Id] = &[ $( Id::$variant, )* ];

            /// The stable name used in reports.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $( Id::$variant => $name, )* }
            }
        }
    };
}

ids! {
    /// The super block.
    Super = "E-SUPER",
    /// The spare super block.
    Spare = "E-SPARE",
    /// A quorum block.
    Quorum = "E-QUORUM",
    /// A root of the ring.
    Ring = "E-RING",
    /// There is no valid root, or the newest is older than a confirmed commit.
    Root = "E-ROOT",
    /// A node of a tree.
    Node = "E-NODE",
    /// One copy of the newest root, whose other copy is valid.
    RootCopy = "E-ROOT-COPY",
    /// One copy of a node, whose other copy is valid.
    NodeCopy = "E-NODE-COPY",
    /// A record in a leaf of a tree.
    Record = "E-RECORD",
    /// Blocks that are in only one of the two free trees.
    FreeTrees = "E-FREE-TREES",
    /// The root's count of free blocks is wrong.
    FreeBlocks = "E-FREE-BLOCKS",
    /// The root's run count for a level is wrong.
    Levels = "E-LEVEL-RUNS",
    /// Two runs overlap although neither is newer than the other.
    LevelOrder = "E-LEVEL-ORDER",
    /// A number is in use that, according to the root, was never assigned.
    Next = "E-NEXT",
    /// A number is assigned twice: to two runs, in two loans, or lent while in use.
    Number = "E-NUMBER",
    /// A record belongs to a client that has no client record.
    Client = "E-CLIENT",
    /// A client's number of open transactions does not match its state.
    OpenSeq = "E-OPEN-SEQ",
    /// A client's stored replies do not match its record.
    Answer = "E-ANSWER",
    /// The extent lists of one client and pool, or of one owner, are not consecutive.
    Lists = "E-LISTS",
    /// A manifest entry does not match its run.
    Manifest = "E-MANIFEST",
    /// An item block of a run.
    RunItems = "E-RUN-ITEMS",
    /// An index block of a run is invalid or does not match an item block.
    RunIndex = "E-RUN-INDEX",
    /// A filter block of a run is invalid or excludes an item that is present.
    RunFilter = "E-RUN-FILTER",
    /// A parity block of a run is invalid or is not the XOR of the item blocks.
    RunParity = "E-RUN-PARITY",
    /// An item block of a run is invalid, but can be computed from the run's other blocks.
    RunRecovered = "E-RUN-RECOVERED",
    /// An item in an item block.
    Item = "E-ITEM",
    /// Blocks with two owners.
    Double = "E-DOUBLE",
    /// Blocks without an owner.
    Leak = "E-LEAK",
    /// The counts of shared blocks are not the number of extents that map them.
    SharedCount = "E-SHARED-COUNT",
    /// An extent on shared blocks is not marked as cloned.
    SharedFlag = "E-SHARED-FLAG",
    /// The root's count of queued references is wrong.
    QueuedReferences = "E-QUEUED-REFERENCES",
    /// The root's count of the blocks that sharing saves is wrong.
    SavedBlocks = "E-SAVED-BLOCKS",
    /// The root's count of the blocks that are held for snapshots is wrong.
    HeldBlocks = "E-HELD-BLOCKS",
    /// A number in the root or in a snapshot's record does not match the snapshots.
    SnapshotCount = "E-SNAPSHOT-COUNT",
    /// Blocks of a snapshot may be overwritten or freed.
    SnapshotBlocks = "E-SNAPSHOT-BLOCKS",
    /// Some items of a snapshot cannot be read. Another finding has the cause.
    SnapshotCorrupt = "E-SNAPSHOT-CORRUPT",
    /// A tree or a flag needs a feature that the volume lacks.
    Feature = "E-FEATURE",
    /// The root inode is missing or is not a valid root directory.
    RootDirectory = "E-ROOT-DIR",
    /// Items belong to an inode that does not exist.
    InodeNone = "E-INODE-NONE",
    /// An item is not valid for its inode's file type.
    InodeKind = "E-INODE-KIND",
    /// A device, FIFO or socket has a nonzero size.
    InodeSize = "E-INODE-SIZE",
    /// The index by metadata change and the inodes disagree.
    MetaIndex = "E-META-INDEX",
    /// The index by data change and the files disagree.
    DataIndex = "E-DATA-INDEX",
    /// The orphan index and the inodes without links disagree.
    Orphan = "E-ORPHAN",
    /// The link count is not the number of names or, for a directory, 2 plus its subdirectories.
    LinkCount = "E-NLINK",
    /// A directory has the wrong number of names: it needs one, or none once removed.
    Parent = "E-PARENT",
    /// Directories form a cycle that is unreachable from the root directory.
    DirLoop = "E-DIR-LOOP",
    /// A removed directory has entries.
    DirRemoved = "E-DIR-REMOVED",
    /// A directory's size is not the sum of its names' lengths.
    DirSize = "E-DIR-SIZE",
    /// An entry's position is not below the directory's `next_readdir_pos`.
    DirPos = "E-DIR-POS",
    /// An entry by name and the one by position disagree, or one is missing.
    DirentTwin = "E-DIRENT-TWIN",
    /// An entry and its back reference disagree, or one is missing.
    Backref = "E-BACKREF",
    /// An entry's hash does not match its name.
    DirentHash = "E-DIRENT-HASH",
    /// A directory has two entries with the same name.
    DirentName = "E-DIRENT-NAME",
    /// An entry's file type differs from that of its inode.
    DirentKind = "E-DIRENT-KIND",
    /// The parts of an extended attribute are incomplete or inconsistent.
    XattrParts = "E-XATTR-PARTS",
    /// An extended attribute's hash does not match its name.
    XattrHash = "E-XATTR-HASH",
    /// An inode has two extended attributes with the same name.
    XattrName = "E-XATTR-NAME",
    /// An extended attribute's ID is not below the inode's `next_xattr_id`.
    XattrNumber = "E-XATTR-NUMBER",
    /// The parts of a symlink's target are invalid, or do not add up to its size.
    Symlink = "E-SYMLINK",
    /// Extents of a file overlap.
    ExtentOrder = "E-EXTENT-ORDER",
    /// A file that is not being truncated has data past EOF.
    ExtentEnd = "E-EXTENT-END",
    /// A file's block counts do not match its extents.
    FileBlocks = "E-FILE-BLOCKS",
    /// A file has offline data, but is neither sealed nor being truncated to size 0.
    Unsealed = "E-UNSEALED",
    /// An account's usage counters do not add up to the number of its counted inodes.
    UsageInodes = "E-USAGE-INODES",
    /// An account's usage counters do not add up to the blocks of its counted inodes.
    UsageBlocks = "E-USAGE-BLOCKS",
    /// An inode is not counted, although the volume is marked as completely counted.
    Uncounted = "E-UNCOUNTED",
    /// The search or index entries and the tagged attributes disagree.
    TagEntry = "E-TAG-ENTRY",
    /// The counters of a total do not add up to its attributes.
    TagTotal = "E-TAG-TOTAL",
    /// Entries or indexes disagree in too many places to list individually.
    Unnamed = "E-UNNAMED",
}

/// The details of a finding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Problem {
    /// This check failed.
    Corrupt(Corruption),
    /// The device failed.
    Io(IoError),
    /// A number has the wrong value.
    Count {
        /// The stored value.
        stored: u64,
        /// The expected value, or its exclusive upper bound.
        expected: u64,
    },
}

impl Problem {
    /// Two structures that must agree do not.
    pub(super) const MISMATCH: Problem = Problem::Corrupt(Corruption::Mismatch);

    /// Whether the finding may be caused by a stale root: a block that the root refers to has been
    /// reused.
    pub(super) fn is_stale(&self) -> bool {
        match self {
            Problem::Corrupt(what) => what.is_stale(),
            Problem::Io(_) | Problem::Count { .. } => false,
        }
    }
}

impl From<Corruption> for Problem {
    fn from(what: Corruption) -> Problem {
        Problem::Corrupt(what)
    }
}

impl From<Error> for Problem {
    fn from(error: Error) -> Problem {
        match error {
            Error::Corrupt { what, .. } => Problem::Corrupt(what),
            Error::Io { error, .. } => Problem::Io(error),
            Error::NoSpace | Error::Exists | Error::NotFound => Problem::Corrupt(Corruption::Value),
        }
    }
}

/// An inconsistency found on the volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Finding {
    /// The kind of finding.
    pub id: Id,
    /// The first affected block; for an item, the block that contains it.
    pub blkno: BlockNo,
    /// Number of affected blocks.
    pub blocks: u64,
    /// The key of the affected item, if any.
    pub key: Option<Key>,
    /// The details.
    pub wrong: Problem,
    /// The run, if the finding is a bad block of a run.
    pub run: Option<RunId>,
    /// The snapshot that it concerns; for a run that is not live, the oldest that lists it.
    pub snapshot: Option<Era>,
}

impl Finding {
    /// A finding about blocks.
    #[must_use]
    pub fn new(id: Id, extent: Extent, wrong: Problem) -> Finding {
        let (blkno, blocks) = (extent.start(), extent.len());
        Finding { id, blkno, blocks, key: None, wrong, run: None, snapshot: None }
    }

    /// Whether it concerns only what snapshots read, and ends with their deletion.
    #[must_use]
    pub fn is_confined_to_snapshots(&self) -> bool {
        self.snapshot.is_some()
            && !matches!(self.id, Id::Double | Id::SnapshotCount | Id::SnapshotBlocks)
    }

    /// The finding as a report for the leader, if it is a bad block of a run, a tree node or a
    /// copy of the newest root. The `seq` of a node or root is unknown.
    #[must_use]
    pub fn bad_block(&self) -> Option<BadBlock> {
        let (kind, is_recovered) = match (self.id, self.run) {
            (Id::RunItems, Some(_)) => (Magic::RunItems, false),
            (Id::RunRecovered, Some(_)) => (Magic::RunItems, true),
            (Id::RunIndex, Some(_)) => (Magic::RunIndex, true),
            (Id::RunFilter, Some(_)) => (Magic::RunFilter, true),
            (Id::RunParity, Some(_)) => (Magic::RunParity, true),
            (Id::Node, _) => (Magic::Btree, false),
            (Id::NodeCopy, _) => (Magic::Btree, true),
            (Id::RootCopy, _) => (Magic::Root, true),
            _ => return None,
        };
        let cause = match self.wrong {
            Problem::Corrupt(what) => Cause::Corrupt(what),
            Problem::Io(_) => Cause::Unreadable,
            Problem::Count { .. } => return None,
        };
        let seq = self.run.map_or(0, |run| run.0);
        Some(BadBlock { blkno: self.blkno, kind, seq, cause, is_recovered })
    }
}

/// The kind of owner of a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Holder {
    /// The free trees.
    Free,
    /// The freed tree: blocks that are not yet in the free trees.
    Freed,
    /// Clients' loans.
    Lent,
    /// The quarantine: blocks that cannot be reused until a node is fenced.
    Quarantine,
    /// The root's commit and takeover reserves, and the mirror ring.
    Reserve,
    /// Nodes of trees.
    Nodes,
    /// Runs.
    Runs,
    /// Files, and all that is held for snapshots. A shared block counts once.
    Files,
}

impl Holder {
    /// All kinds.
    pub const ALL: [Holder; 8] = [
        Holder::Free,
        Holder::Freed,
        Holder::Lent,
        Holder::Quarantine,
        Holder::Reserve,
        Holder::Nodes,
        Holder::Runs,
        Holder::Files,
    ];

    /// The stable name used in reports.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Holder::Free => "free",
            Holder::Freed => "freed",
            Holder::Lent => "lent",
            Holder::Quarantine => "quarantine",
            Holder::Reserve => "reserve",
            Holder::Nodes => "nodes",
            Holder::Runs => "runs",
            Holder::Files => "files",
        }
    }
}

/// Counts of what was checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counts {
    /// Valid roots.
    pub roots: u64,
    /// Nodes of trees.
    pub nodes: u64,
    /// Records in the trees' leaves.
    pub records: u64,
    /// Runs.
    pub runs: u64,
    /// Items in the runs, counting all versions.
    pub items: u64,
    /// Live items: the newest version of each key, unless it is a tombstone.
    pub items_newest: u64,
    /// Inodes.
    pub inodes: u64,
    /// Inodes that are directories.
    pub directories: u64,
    /// Blocks per owner, in the order of [`Holder::ALL`].
    pub blocks: [u64; Holder::ALL.len()],
    /// Findings.
    pub findings: u64,
}

/// A table that overflowed, so that its contents were not fully checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Limit {
    /// Runs.
    Runs,
    /// Clients.
    Clients,
    /// Ranges of lent numbers.
    Numbers,
    /// Directories.
    Directories,
}

/// The queue of findings that the caller has not taken yet.
pub(super) struct FindingQueue {
    pub(super) findings: heapless::Deque<Finding, FINDINGS>,
    pub(super) count: u64,
    /// At least one finding may be caused by a stale root.
    pub(super) is_stale: bool,
    pub(super) limit: Option<Limit>,
    /// The snapshot that new findings concern.
    pub(super) snapshot: Option<Era>,
}

impl FindingQueue {
    pub(super) const fn new() -> FindingQueue {
        FindingQueue {
            findings: heapless::Deque::new(),
            count: 0,
            is_stale: false,
            limit: None,
            snapshot: None,
        }
    }

    /// Whether the queue has room for all findings of one step.
    pub(super) fn has_room(&self) -> bool {
        self.findings.len() + FINDINGS_PER_STEP <= FINDINGS
    }

    /// Reports a finding about blocks.
    pub(super) fn put(&mut self, id: Id, extent: Extent, wrong: impl Into<Problem>) {
        self.add(Finding::new(id, extent, wrong.into()));
    }

    /// Reports a mismatch about blocks, with the key of the item that refers to them, if any.
    pub(super) fn put_blocks(&mut self, id: Id, extent: Extent, key: Option<Key>) {
        self.add(Finding { key, ..Finding::new(id, extent, Problem::MISMATCH) });
    }

    /// Reports a bad block of a run.
    pub(super) fn put_run_block(&mut self, id: Id, at: &RunBlock, wrong: impl Into<Problem>) {
        let (blkno, run) = (at.blkno, Some(at.run));
        self.add(Finding { run, ..Finding::new(id, Extent::new(blkno, 1), wrong.into()) });
    }

    /// Reports a finding about an item.
    pub(super) fn put_item(&mut self, id: Id, at: (BlockNo, Key), wrong: impl Into<Problem>) {
        let (blkno, key) = at;
        self.add(Finding {
            key: Some(key),
            ..Finding::new(id, Extent::new(blkno, 1), wrong.into())
        });
    }

    fn add(&mut self, finding: Finding) {
        let finding = Finding { snapshot: self.snapshot, ..finding };
        self.findings.push_back(finding).expect("a step begins with room for all it can find");
        self.count += 1;
        let fixed =
            matches!(finding.id, Id::Super | Id::Spare | Id::Quorum | Id::Ring | Id::RootCopy);
        self.is_stale |= !fixed && finding.wrong.is_stale();
    }
}
