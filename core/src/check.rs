//! The read-only consistency checker (fsck). It reports problems and repairs nothing.
//!
//! ```text
//! Fixed       verify the super block, its spare, the quorum blocks and the root ring
//! Reserves    claim the reserves of the newest root
//! Trees       verify the nodes and records of every btree but those of sharing
//! Clients     cross-check the records of each client
//! FreeTrees   compare the free trees by block and by length
//! Trees       verify the snapshots' records, the queue of references and the shared blocks
//! Counted     claim the blocks that the last two have
//! Clashes     find runs that overlap illegally or share an ID
//! Runs        verify every block and item of every run
//! Items       cross-check the newest version of every item (see `items`)
//! Counts      compare the counts of shared blocks with the extents (see `shared`)
//! Snapshot    verify each snapshot's manifest, and its runs that are not live (see `snapshots`)
//! Leaks       find blocks without an owner
//! SnapshotData  on request (see `snapshot_data`) ------> Done, unless a block may be stale
//! Reread      read the ring again ---------------------> Done, unless there is a newer root
//!   |   |
//!   |   +--> ConfirmPin (pinned, same term) -----------> Done, if the pin held
//!   v          v
//! Fixed again, or Busy after the last attempt
//! ```
//!
//! `docs/reference/check.md` lists and explains the findings.
//!
//! # What is checked
//!
//! * The super block and its spare, all quorum blocks, and the root rings (`ring`).
//! * Starting from the newest root: every node (checksum, kind, level, order, range, mirror), every
//!   record of every tree, the consistency of each client's records, that both free trees hold the
//!   same extents and add up to `free_blocks`, the run count of each level, and that runs overlap
//!   only where they may.
//! * Every block of every run, and every item in isolation: order, index, filter, key, value.
//! * Across the newest versions of all items: the consistency of each inode's items (`inode`); that
//!   each directory entry has its three items, and that inodes and index entries match in both
//!   directions (`differences`); that every directory is reachable from the root directory
//!   (`directories`); that usage counters match the inodes (`accounts`).
//! * That every block has exactly one owner: free, freed, lent, quarantined, a reserve, a node, a
//!   run, or a file. Blocks with two owners are reported as [`Id::Double`], blocks with none as
//!   [`Id::Leak`]. Cloned extents may share the blocks whose counts say so (`shared`).
//!
//! # Passes and memory
//!
//! Nodes are read once. Run blocks are read twice, and a third time if entries or indexes differ.
//! Memory is a fixed part, three bits per block for the block map, and the [`Room`] for runs and
//! directories. There is no inode table.
//! Anything that exceeds its table is not checked, and [`Check::limit`] reports that.
//!
//! # Checking a volume in use
//!
//! Blocks reachable from a root are never modified, and are reused only after a newer root exists.
//! A check in which every block matches its reference has therefore seen one consistent state, even
//! if that is no longer the newest. If a block does not match its reference and a newer root exists
//! at the end, the check restarts. After [`ATTEMPTS`] attempts it ends as [`busy`](Check::is_busy),
//! with no result. Fixed blocks, which may be in the middle of a write, are read several times.
//!
//! The caller may hold a pin that prevents reuse of the root's blocks. If the pin held until
//! everything was read and the newer root is from the same term, a mismatch is real corruption; see
//! [`pin`](Check::pin).
//!
//! # Invariants
//!
//! * The check terminates on any input: each node is visited once, and runs and attempts are
//!   bounded.
//! * Corruption is reported and checking continues around it. Findings that could merely result
//!   from unreadable blocks are suppressed: items are cross-checked only if all were readable
//!   (`items_partial` is false), and leaks are reported only if every possible owner was (`partial`
//!   is false).
//! * One unit of work handles one node, a bounded number of items, or one pass over a table.
//!
//! A root torn by a power failure cannot be distinguished from one that was corrupted later. Both
//! are reported as [`Id::Ring`] or, if the root has a valid copy, as [`Id::RootCopy`].

mod accounts;
pub mod bloom;
mod clients;
mod differences;
mod directories;
mod finding;
mod inode;
mod items;
mod map;
mod merge;
mod names;
mod records;
mod ring;
mod room;
mod run;
mod runs;
mod shared;
mod snapshot_data;
mod snapshots;
mod table;
mod walk;
mod xattr;

pub use finding::{Counts, Finding, Holder, Id, Limit, Problem};

use crate::arena::{Arena, ArenaFull};
use crate::block::{Cache, Limits, Pins, RequestId};
use crate::error::{Corruption, Error, Stop};
use crate::format::btree::{HEIGHT_MAX, TreeRoot};
use crate::format::extent::Extent;
use crate::format::layout::spare_blkno;
use crate::format::layout::{FIRST_BLKNO, QUORUM_BLKNO, RING_BLOCKS, ROOT_BLKNO, SUPER_BLKNO};
use crate::format::quorum::{self, SLOTS, Slot};
use crate::format::root::{RESERVE_EXTENTS, Root, RootBlock, TAKEOVER_ROUNDS};
use crate::format::snapshots::Snapshot;
use crate::format::super_block::{Super, SuperError, Unverified};
use crate::format::{Block, BlockNo, CommitNo, RunId, Term};
use crate::node::{More, OnDevice};
use clients::Clients;
use finding::FindingQueue;
use items::Items;
use map::Map;
use outrider_hal::{BlockOp, BlockRequest, BlockResult, Completion, Tag};
use records::{Claim, Context, Records};
use ring::Rings;
pub use room::Room;
use run::{Progress, RunCheck};
use runs::{RunConflict, Runs};
use shared::Shared;
use snapshot_data::Pass;
use snapshots::Snapshots;
use walk::{Advance, Walk};

/// Maximum number of attempts on a volume that changes during the check.
pub const ATTEMPTS: u32 = 5;
/// Number of reads of a fixed block before it is reported as invalid.
const READS: u32 = 3;
/// Units of work per step.
const BATCH: u32 = 128;
/// The kinds in the nodes of the table of shared blocks, and of a snapshot's manifest.
const SHARED: u8 = 10;
const SNAPSHOT_MANIFEST: u8 = 12;
const JOB: RequestId = RequestId { index: 0, generation: 0 };
const TAG_FIXED: Tag = Tag(Cache::TAGS);
/// Number of fixed blocks before the rings: the super block, its spare and the quorum blocks.
const RINGS_FROM: u64 = 2 + SLOTS as u64;

/// The cache limits for checking a volume of `blocks` blocks.
const fn limits(blocks: u64) -> Limits {
    // Enough for a whole run, and more on large volumes, which have many runs to merge.
    let frames = if blocks / 32 < 2048 { blocks as u32 / 32 } else { 2048 };
    Limits {
        frames: if frames < 320 { 320 } else { frames },
        dirty: 0,
        // A node; a run's item block with its index and its filter; three blocks of a merge; two
        // paths through the table of shared blocks.
        pins: 2 * HEIGHT_MAX as u32,
        creates: 0,
        requests: 1,
        fresh: 0,
        freed: 0,
    }
}

/// The trees of a volume, in the order in which they are checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TreeName {
    Manifest,
    FreeByBlock,
    FreeByLength,
    Clients,
    Loans,
    OpenSeqs,
    Freed,
    Quarantine,
    Snapshots,
    Working,
    References,
    Shared,
}

impl TreeName {
    const ALL: [TreeName; 12] = [
        TreeName::Manifest,
        TreeName::FreeByBlock,
        TreeName::FreeByLength,
        TreeName::Clients,
        TreeName::Loans,
        TreeName::OpenSeqs,
        TreeName::Freed,
        TreeName::Quarantine,
        TreeName::Snapshots,
        TreeName::Working,
        TreeName::References,
        TreeName::Shared,
    ];

    /// The tree's kind number as stored in its nodes, and its field in the root block.
    fn place(self, root: &RootBlock) -> (u8, &TreeRoot) {
        match self {
            TreeName::FreeByBlock => (1, &root.free_by_block),
            TreeName::FreeByLength => (2, &root.free_by_length),
            TreeName::Manifest => (3, &root.manifest),
            TreeName::Clients => (4, &root.clients),
            TreeName::Loans => (5, &root.loans),
            TreeName::OpenSeqs => (6, &root.open_seqs),
            TreeName::Freed => (7, &root.freed),
            TreeName::Quarantine => (8, &root.quarantine),
            TreeName::References => (9, &root.references),
            TreeName::Shared => (SHARED, &root.shared),
            TreeName::Snapshots => (11, &root.snapshots),
            TreeName::Working => (SNAPSHOT_MANIFEST, &root.working),
        }
    }

    fn walk(self, root: &RootBlock) -> Walk {
        let (kind, at) = self.place(root);
        Walk::new(kind, at)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Reading the fixed block with this index.
    Fixed(u64),
    /// Claiming the reserve with this index.
    Reserves(usize),
    /// Walking the tree with this index.
    Trees(usize),
    /// Checking the client, and the range of lent numbers, with this index.
    Clients(usize),
    /// Searching from this block for extents that are in only one free tree.
    FreeTrees(BlockNo),
    /// Claiming the counted blocks from this one on.
    Counted(BlockNo),
    /// Comparing the run at this sorted position with its predecessor.
    Clashes(RunConflict, usize),
    /// Checking the run with this index.
    Runs(usize),
    /// Cross-checking all items.
    Items,
    /// Comparing the counts of shared blocks, from the region with this index on.
    Counts(usize),
    /// Checking the manifest and the runs of the snapshot with this index.
    Snapshot(usize),
    /// Searching from this block for blocks without an owner.
    Leaks(BlockNo),
    /// Checking that the blocks of the snapshot with this index are protected.
    SnapshotData(usize, Pass),
    /// Rereading the ring block with this index, to detect a newer root.
    Reread(u64),
    /// Waiting for the caller to report whether the pin held.
    ConfirmPin,
    Done,
    Busy,
}

/// A check of a volume.
pub struct Check<'m> {
    volume: Super,
    phase: Phase,
    attempt: u32,
    cache: Cache<'m>,
    pins: Pins<'m>,
    map: Map<'m>,
    buffer: Option<&'m mut Block>,
    /// The XOR of the blocks of the run being checked.
    sum: Option<&'m mut Block>,
    /// Number of failed reads of the current fixed block.
    reads: u32,
    rings: Rings,
    root: Option<Root>,
    /// The newest commit that a voter has seen confirmed.
    confirmed: (Term, CommitNo),
    /// A root newer than `root` has been seen.
    is_outdated: bool,
    /// A root from a later term has been seen.
    is_of_old_term: bool,
    /// The caller holds a pin on the blocks reachable from `root`.
    is_pinned: bool,
    walk: Walk,
    records: Records,
    runs: Runs<'m>,
    clients: Clients<'m>,
    shared: Shared<'m>,
    snapshots: Snapshots<'m>,
    wants_snapshot_data: bool,
    run: Option<RunCheck>,
    items: Items<'m>,
    /// A structure that could own blocks was not read.
    partial: bool,
    /// Not all items could be read.
    items_partial: bool,
    runnable: bool,
    log: FindingQueue,
    counts: Counts,
}

impl<'m> Check<'m> {
    /// Carves a checker for a volume whose super block, or its spare, has been verified.
    pub fn carve(arena: &mut Arena<'m>, volume: &Super) -> Result<Check<'m>, ArenaFull> {
        Check::carve_with(arena, volume, Room::typical(volume.blocks()))
    }

    /// Carves a checker whose tables have this room.
    pub fn carve_with(
        arena: &mut Arena<'m>,
        volume: &Super,
        room: Room,
    ) -> Result<Check<'m>, ArenaFull> {
        let (blocks, limits) = (volume.blocks(), limits(volume.blocks()));
        let mut pins = Pins::carve(arena, &limits)?;
        pins.begin(JOB);
        Ok(Check {
            volume: *volume,
            phase: Phase::Fixed(0),
            attempt: 1,
            cache: Cache::carve(arena, &limits, volume.volume())?,
            pins,
            map: Map::carve(arena, blocks)?,
            buffer: arena.one(Block::ZERO)?,
            sum: arena.one(Block::ZERO)?,
            reads: 0,
            rings: Rings::default(),
            root: None,
            confirmed: (Term::NONE, CommitNo(0)),
            is_outdated: false,
            is_of_old_term: false,
            is_pinned: false,
            walk: Walk::none(),
            records: Records::new(blocks),
            runs: Runs::carve(arena, room.runs)?,
            clients: Clients::carve(arena, volume.fields().limits.clients.get())?,
            shared: Shared::carve(arena, volume)?,
            snapshots: Snapshots::carve(arena)?,
            wants_snapshot_data: false,
            run: None,
            items: Items::carve(arena, volume, room)?,
            partial: false,
            items_partial: false,
            runnable: true,
            log: FindingQueue::new(),
            counts: Counts::default(),
        })
    }

    /// Also checks that no block of a snapshot's files can be overwritten or freed. For each
    /// snapshot, that reads its items and the live ones again. Call it before the first step.
    pub fn include_snapshot_data(&mut self) {
        self.wants_snapshot_data = true;
    }

    /// The snapshots whose records have been read, oldest first.
    #[must_use]
    pub fn snapshots(&self) -> &[Snapshot] {
        &self.snapshots.all
    }

    /// Takes the next finding. The check pauses while its queue of findings is full.
    pub fn poll_finding(&mut self) -> Option<Finding> {
        self.log.findings.pop_front()
    }

    /// Counts a finding that the caller has made outside the root's trees, in a journal.
    pub fn count_finding(&mut self) {
        self.log.count += 1;
    }

    /// Whether the check has ended.
    #[must_use]
    pub fn is_done(&self) -> bool {
        matches!(self.phase, Phase::Done | Phase::Busy)
    }

    /// Whether the volume changed too fast to be checked. If so there is no result, and all
    /// findings must be discarded.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        self.phase == Phase::Busy
    }

    /// Whether the check has ended as [busy](Self::is_busy) because the newest root is that of a
    /// larger volume. A checker that is carved for that root's settings can check it.
    #[must_use]
    pub fn is_outgrown(&self) -> bool {
        let settings = self.root.as_ref().and_then(Root::settings);
        settings.is_some_and(|settings| settings.blocks > self.volume.blocks())
    }

    /// The number of the current attempt, from 1. When it changes, earlier findings must be
    /// discarded.
    #[must_use]
    pub fn attempt(&self) -> u32 {
        self.attempt
    }

    /// The table that overflowed, if any.
    #[must_use]
    pub fn limit(&self) -> Option<Limit> {
        self.log.limit
    }

    /// Whether the items were cross-checked. They are not if some were unreadable.
    #[must_use]
    pub fn are_items_compared(&self) -> bool {
        self.is_done() && !self.items_partial
    }

    /// Counts of what has been checked so far.
    #[must_use]
    pub fn counts(&self) -> Counts {
        Counts { findings: self.log.count, ..self.counts }
    }

    /// The newest root, once the ring has been read.
    #[must_use]
    pub fn root(&self) -> Option<&Root> {
        self.root.as_ref().filter(|_| !matches!(self.phase, Phase::Fixed(_)))
    }

    /// Declares that the caller has pinned the blocks reachable from the [root](Self::root) since
    /// before the ring was read, and keeps them pinned. Must be called again in each attempt.
    pub fn pin(&mut self) {
        self.is_pinned = true;
    }

    /// Whether the result depends on the pin having held. The caller must find out now and call
    /// [`pin_held`](Self::pin_held).
    #[must_use]
    pub fn needs_pin_confirmation(&self) -> bool {
        self.phase == Phase::ConfirmPin
    }

    /// Reports whether the pin held continuously until the check
    /// [asked](Self::needs_pin_confirmation).
    pub fn pin_held(&mut self, held: bool) {
        if self.phase == Phase::ConfirmPin {
            match held {
                true => self.phase = Phase::Done,
                false => self.restart_or_give_up(),
            }
            self.runnable = true;
        }
    }

    /// The fixed block that the current phase reads.
    fn fixed_blkno(&self) -> Option<BlockNo> {
        match self.phase {
            Phase::Fixed(0) => Some(SUPER_BLKNO),
            Phase::Fixed(1) => Some(spare_blkno(self.volume.blocks())),
            Phase::Fixed(number @ 2..RINGS_FROM) => Some(QUORUM_BLKNO.plus(number - 2)),
            Phase::Fixed(number) => ring::address(&self.volume, number - RINGS_FROM),
            Phase::Reread(number) => ring::address(&self.volume, number),
            Phase::Reserves(_)
            | Phase::Trees(_)
            | Phase::Clients(_)
            | Phase::FreeTrees(_)
            | Phase::Counted(_)
            | Phase::Clashes(..)
            | Phase::Runs(_)
            | Phase::Items
            | Phase::Counts(_)
            | Phase::Snapshot(_)
            | Phase::Leaks(_)
            | Phase::SnapshotData(..)
            | Phase::ConfirmPin
            | Phase::Done
            | Phase::Busy => None,
        }
    }

    fn on_fixed(&mut self, number: u64, blkno: BlockNo, block: &Block, result: BlockResult) {
        let id = match number {
            0 => Id::Super,
            1 => Id::Spare,
            2..RINGS_FROM => Id::Quorum,
            RINGS_FROM.. => Id::Ring,
        };
        let verdict = result.map_err(Problem::Io).and_then(|()| match id {
            Id::Ring => self.rings.verify(&self.volume, blkno, block),
            _ => self.verify_fixed(id, blkno, block).map(|()| None).map_err(Problem::Corrupt),
        });
        self.reads += 1;
        match verdict {
            // A write to the block may be in flight; read it again.
            Err(_) if self.reads < READS => return,
            _ if id == Id::Ring => self.rings.record(&self.volume, blkno, verdict, &mut self.log),
            Err(wrong) => self.log.put(id, Extent::new(blkno, 1), wrong),
            Ok(_) => {}
        }
        (self.phase, self.reads) = (Phase::Fixed(number + 1), 0);
    }

    fn on_reread(&mut self, number: u64, blkno: BlockNo, block: &Block) {
        let root = Root::open_copy(block, &self.volume, blkno).ok();
        let newest = self.root.as_ref().map(Root::rank);
        self.is_outdated |= root.is_some_and(|root| Some(root.rank()) > newest);
        let term = self.root.as_ref().map(Root::term);
        self.is_of_old_term |= root.is_some_and(|root| Some(root.term()) > term);
        self.phase = Phase::Reread(number + 1);
    }

    /// Verifies a super block or a quorum block.
    fn verify_fixed(&mut self, id: Id, blkno: BlockNo, block: &Block) -> Result<(), Corruption> {
        let (volume, blocks) = (self.volume.volume(), self.volume.blocks());
        match id {
            Id::Super | Id::Spare => match Unverified::new(block).verify(blkno, blocks) {
                Ok(read) if is_same(&read, &self.volume) => Ok(()),
                Ok(_)
                | Err(
                    SuperError::Truncated { .. }
                    | SuperError::UnknownFeatures(_)
                    | SuperError::Times { .. },
                ) => Err(Corruption::Mismatch),
                Err(SuperError::NoVolume) => Err(Corruption::Kind),
                Err(SuperError::Corrupt(what)) => Err(what),
            },
            _ => {
                let slot = (blkno.0 - QUORUM_BLKNO.0) as u8;
                let slot = Slot::new(slot).expect("one of the slots' blocks");
                let record = quorum::parse(block, &volume, QUORUM_BLKNO, slot)?;
                let confirmed = record.map(|record| record.confirmed);
                self.confirmed = self.confirmed.max(confirmed.unwrap_or_default());
                Ok(())
            }
        }
    }

    /// Continues after the ring has been read and the newest root, if any, is known.
    fn begin_reserves(&mut self) {
        self.rings.check_copies(self.confirmed, &mut self.log);
        (self.root, self.counts.roots) = (self.rings.newest, self.rings.roots);
        match &self.root {
            Some(_) if self.is_outgrown() => self.phase = Phase::Busy,
            Some(root) => {
                if root.rank() < self.confirmed {
                    let stale = Problem::Corrupt(Corruption::Stale);
                    self.log.put(Id::Root, Extent::new(ROOT_BLKNO, RING_BLOCKS), stale);
                }
                self.records.begin(root);
                self.shared.begin(&self.volume, root);
                if let Some(ring) = self.volume.mirror_ring() {
                    self.records.claim(ring, Holder::Reserve, None, &mut self.counts);
                }
                self.phase = Phase::Reserves(0);
            }
            None => {
                self.log.put(Id::Root, Extent::new(ROOT_BLKNO, RING_BLOCKS), Problem::MISMATCH);
                (self.phase, self.items_partial) = (Phase::Done, true);
            }
        }
    }

    /// Discards all results and starts the next attempt.
    fn restart(&mut self) {
        self.attempt += 1;
        (self.phase, self.rings, self.root) = (Phase::Fixed(0), Rings::default(), None);
        self.confirmed = (Term::NONE, CommitNo(0));
        (self.is_outdated, self.is_of_old_term, self.is_pinned) = (false, false, false);
        self.map.clear();
        self.runs.clear();
        self.clients.clear();
        self.snapshots.clear();
        self.run = None;
        (self.partial, self.items_partial) = (false, false);
        (self.log, self.counts) = (FindingQueue::new(), Counts::default());
    }

    fn fields(&self) -> &RootBlock {
        self.root.as_ref().expect("there is a root").fields()
    }

    fn step_reserves(&mut self, number: usize) {
        let root = self.root.as_ref().expect("there is a root");
        let extent = match number.checked_sub(TAKEOVER_ROUNDS) {
            None => root.takeover(root.term().round() + 1 + number as u64),
            Some(number) => root.reserve().get(number).copied(),
        };
        if number == TAKEOVER_ROUNDS + RESERVE_EXTENTS {
            self.enter_tree(0);
            return;
        }
        if let Some(extent) = extent {
            self.records.claim(extent, Holder::Reserve, None, &mut self.counts);
        }
        self.phase = Phase::Reserves(number + 1);
    }

    fn enter_tree(&mut self, number: usize) {
        match TreeName::ALL.get(number) {
            Some(name) => {
                self.walk = name.walk(self.fields());
                self.records.begin_tree();
                self.phase = Phase::Trees(number);
            }
            None => self.phase = Phase::Counted(FIRST_BLKNO),
        }
    }

    /// Checks the root's totals against the trees.
    fn check_sums(&mut self) {
        let root = self.root.as_ref().expect("there is a root");
        let extent = Extent::new(root.blkno(), 1);
        let (fields, records) = (root.fields(), &self.records);
        let (stored, expected) = (fields.free_blocks.get(), records.free_sums[0].blocks);
        if !records.is_partial(TreeName::FreeByBlock) && stored != expected {
            self.log.put(Id::FreeBlocks, extent, Problem::Count { stored, expected });
        }
        if records.is_partial(TreeName::Manifest) {
            return;
        }
        let levels = fields.level_runs.iter().zip(records.level_runs);
        for (stored, expected) in
            levels.map(|(says, is)| (says.get(), is)).filter(|(says, is)| says != is)
        {
            self.log.put(Id::Levels, extent, Problem::Count { stored, expected });
        }
    }

    /// Claims the node that the walk has reached. Returns false if the walk must skip it.
    fn admit_node(&mut self, blkno: BlockNo) -> bool {
        let extent = Extent::new(blkno, 1);
        let copies = Extent::new(blkno, self.volume.volume().node_blocks());
        if !copies.is_inside(self.volume.blocks()) {
            self.log.put(Id::Node, extent, Corruption::Bounds);
        } else if !self.map.visit(blkno) {
            self.log.put(Id::Double, extent, Problem::MISMATCH);
        } else {
            self.counts.nodes += 1;
            self.records.claim(copies, Holder::Nodes, None, &mut self.counts);
            return true;
        }
        self.walk.refuse();
        false
    }

    fn step_tree(&mut self, number: usize) -> Result<(), Stop> {
        let name = TreeName::ALL[number];
        match self.walk.advance(self.volume.is_redundant(), &mut self.cache, &mut self.pins)? {
            Advance::Node(blkno) => {
                if !self.admit_node(blkno) {
                    self.records.set_partial(name);
                }
            }
            Advance::Item(blkno, key, value) => {
                self.counts.records += 1;
                let mut context = Context {
                    map: &mut self.map,
                    runs: &mut self.runs,
                    clients: &mut self.clients,
                    shared: &mut self.shared,
                    snapshots: &mut self.snapshots,
                    counts: &mut self.counts,
                    log: &mut self.log,
                };
                if let Err(what) = self.records.take(name, (blkno, key, value), &mut context) {
                    self.records.set_partial(name);
                    self.log.put(Id::Record, Extent::new(blkno, 1), what);
                }
            }
            Advance::Corrupt(error) => {
                self.records.set_partial(name);
                self.log.put(Id::Node, Extent::new(failed_at(error), 1), error);
            }
            Advance::BadCopy(error) => {
                self.log.put(Id::NodeCopy, Extent::new(failed_at(error), 1), error);
            }
            Advance::Passed => {}
            Advance::End if name == TreeName::Quarantine => {
                self.check_sums();
                self.clients.sort();
                self.phase = Phase::Clients(0);
            }
            Advance::End => self.enter_tree(number + 1),
        }
        Ok(())
    }

    fn step_clients(&mut self, at: usize) {
        let all = [TreeName::Clients, TreeName::Loans, TreeName::OpenSeqs];
        let partial = all.iter().any(|name| self.records.is_partial(*name));
        if partial || at >= self.clients.len().max(self.clients.numbers_len()) {
            let (clients, numbers) = self.clients.are_full();
            let limit = if clients { Some(Limit::Clients) } else { None };
            self.log.limit = limit.or(if numbers { Some(Limit::Numbers) } else { None });
            self.phase = Phase::FreeTrees(FIRST_BLKNO);
            return;
        }
        self.clients.check(at, &mut self.log);
        self.clients.check_numbers(at, &mut self.log);
        self.phase = Phase::Clients(at + 1);
    }

    fn step_free_trees(&mut self, from: BlockNo) {
        let trees = [TreeName::FreeByBlock, TreeName::FreeByLength];
        let partial = trees.iter().any(|name| self.records.is_partial(*name));
        if let Some(uneven) = self.map.uneven(from).filter(|_| !partial) {
            self.log.put(Id::FreeTrees, uneven, Problem::MISMATCH);
            self.phase = Phase::FreeTrees(uneven.end().plus(1));
            return;
        }
        let [by_block, by_length] = self.records.free_sums;
        if !partial && from == FIRST_BLKNO && by_block != by_length {
            let node = self.fields().free_by_length.node.blkno();
            self.log.put(Id::FreeTrees, Extent::new(node, 1), Problem::MISMATCH);
        }
        self.map.begin_counted();
        self.enter_tree(TreeName::Snapshots as usize);
    }

    fn step_counted(&mut self, from: BlockNo) {
        let rest = Extent::between(from, spare_blkno(self.volume.blocks()));
        if let Some(counted) = self.map.counted(rest) {
            self.shared.take_counted(counted);
            self.records.claim(counted, Holder::Files, None, &mut self.counts);
            self.phase = Phase::Counted(counted.end());
            return;
        }
        let root = self.root.as_ref().expect("there is a root");
        if self.records.has_all_counts() {
            self.shared.check_root(root, &mut self.log);
        }
        if !self.records.is_partial(TreeName::Snapshots) {
            self.snapshots.check_root(&self.volume, root, &mut self.log);
        }
        self.partial = TreeName::ALL.iter().any(|name| self.records.is_partial(*name));
        if self.runs.is_full() {
            (self.log.limit, self.partial) = (Some(Limit::Runs), true);
        }
        self.items_partial = self.records.is_partial(TreeName::Manifest) || self.runs.is_full();
        self.runs.sort_by_age();
        self.phase = Phase::Clashes(RunConflict::Overlap, 0);
    }

    fn step_clashes(&mut self, clash: RunConflict, at: usize) {
        if at >= self.runs.len() {
            self.phase = match clash {
                RunConflict::Overlap => {
                    self.runs.sort_by_number();
                    Phase::Clashes(RunConflict::Number, 0)
                }
                RunConflict::Number => Phase::Runs(0),
            };
            return;
        }
        let found = self.runs.conflict(at, clash).map(|run| Extent::new(run.leaf, 1));
        match (found, clash) {
            (Some(leaf), RunConflict::Overlap) => {
                self.items_partial = true;
                self.log.put(Id::LevelOrder, leaf, Corruption::Order);
            }
            (Some(leaf), RunConflict::Number) => self.log.put(Id::Number, leaf, Problem::MISMATCH),
            (None, _) => {}
        }
        self.phase = Phase::Clashes(clash, at + 1);
    }

    fn step_runs(&mut self, at: usize) -> Result<(), Stop> {
        let Some(run) = self.runs.get(at) else {
            self.enter_items();
            return Ok(());
        };
        if self.run.is_none() {
            if self.clients.is_run_lent(run.entry.run().0) {
                self.log.put(Id::Number, Extent::new(run.leaf, 1), Problem::MISMATCH);
            }
            self.counts.runs += 1;
            self.run = Some(RunCheck::new(run, &mut self.cache));
        } else if let Some(whole) = self.step_run(run.entry.run())? {
            self.items_partial |= !whole;
            self.phase = Phase::Runs(at + 1);
        }
        Ok(())
    }

    /// Continues the check of the current run. At its end, returns whether all items were readable.
    /// Stops only to wait.
    fn step_run(&mut self, id: RunId) -> Result<Option<bool>, Stop> {
        let run = self.run.as_mut().expect("a run is being checked");
        let volume = self.volume.volume();
        let name_key = &self.volume.fields().name_key;
        let volume_blocks = self.volume.blocks();
        let context = run::Context { volume: &volume, volume_blocks, name_key };
        let sum = self.sum.as_deref_mut().expect("the sum was carved");
        let whole = match run.step(&context, sum, &mut self.cache, &mut self.pins, &mut self.log) {
            Ok(Progress::More) => return Ok(None),
            Ok(Progress::Done { whole, items }) => {
                self.counts.items += u64::from(items);
                whole
            }
            Err(Stop::Fail(error)) => {
                self.log.put(Id::RunItems, Extent::new(failed_at(error), 1), error);
                false
            }
            Err(wait @ Stop::Wait(_)) => return Err(wait),
        };
        if !whole {
            self.snapshots.corrupt_runs.push(id);
        }
        self.run = None;
        Ok(Some(whole))
    }

    fn enter_items(&mut self) {
        self.partial |= self.items_partial;
        let next_ino = self.fields().next_ino.get();
        self.items.begin(next_ino, &self.runs, limits(self.volume.blocks()).frames);
        self.clients.sort();
        match self.items_partial {
            true => self.enter_snapshot(0),
            false => self.phase = Phase::Items,
        }
    }

    fn step_items(&mut self) -> Result<(), Stop> {
        let mut context = items::Context {
            volume_blocks: self.volume.blocks(),
            runs: &self.runs,
            clients: &mut self.clients,
            records: &mut self.records,
            map: &self.map,
            shared: &mut self.shared,
            counts: &mut self.counts,
            log: &mut self.log,
        };
        if self.items.step(&mut context, &mut self.cache, &mut self.pins)? == More::No {
            self.phase = Phase::Counts(0);
        }
        Ok(())
    }

    fn step_counts(&mut self, from: usize) {
        let next = self.records.has_all_counts().then(|| self.shared.compare(from, &mut self.log));
        match next.flatten() {
            Some(next) => self.phase = Phase::Counts(next),
            None => self.enter_snapshot(0),
        }
    }

    fn step_leaks(&mut self, from: BlockNo) {
        match self.map.leak(from).filter(|_| !self.partial) {
            Some(leak) => {
                self.log.put(Id::Leak, leak, Problem::MISMATCH);
                self.phase = Phase::Leaks(leak.end());
            }
            None => self.enter_snapshot_data(0),
        }
    }

    fn end_attempt(&mut self) {
        self.phase = if self.log.is_stale { Phase::Reread(0) } else { Phase::Done };
    }

    /// Decides how to end after the ring has been reread.
    fn finish(&mut self) {
        if !self.is_outdated {
            self.phase = Phase::Done;
        } else if self.is_pinned && !self.is_of_old_term {
            self.phase = Phase::ConfirmPin;
        } else {
            self.restart_or_give_up();
        }
    }

    fn restart_or_give_up(&mut self) {
        match self.attempt {
            ATTEMPTS.. => self.phase = Phase::Busy,
            _ => self.restart(),
        }
    }

    /// Claims one pending extent in the block map. Returns false if none was pending.
    fn step_claim(&mut self) -> bool {
        let Some(Claim { extent, item }) = self.records.claims.pop() else { return false };
        let (double, rest) = self.map.claim(extent);
        if let Some(double) = double {
            self.log.put_blocks(Id::Double, double, item.map(|(_, key)| key));
        }
        if !rest.is_empty() {
            let rest = Claim { extent: rest, item };
            self.records.claims.push(rest).map_err(drop).expect("an entry was just popped");
        }
        true
    }

    fn step_phase(&mut self) -> Result<(), Stop> {
        match self.phase {
            Phase::Fixed(_) if self.fixed_blkno().is_none() => self.begin_reserves(),
            Phase::Reread(_) if self.fixed_blkno().is_none() => self.finish(),
            Phase::Fixed(_) | Phase::Reread(_) | Phase::ConfirmPin | Phase::Done | Phase::Busy => {
                self.runnable = false;
            }
            Phase::Reserves(number) => self.step_reserves(number),
            Phase::Trees(number) => self.step_tree(number)?,
            Phase::Clients(at) => self.step_clients(at),
            Phase::FreeTrees(from) => self.step_free_trees(from),
            Phase::Counted(from) => self.step_counted(from),
            Phase::Clashes(clash, at) => self.step_clashes(clash, at),
            Phase::Runs(at) => self.step_runs(at)?,
            Phase::Items => self.step_items()?,
            Phase::Counts(from) => self.step_counts(from),
            Phase::Snapshot(index) => self.step_snapshot(index)?,
            Phase::Leaks(from) => self.step_leaks(from),
            Phase::SnapshotData(index, pass) => self.step_snapshot_data(index, pass)?,
        }
        Ok(())
    }

    /// Does one unit of work and returns whether more can be done immediately.
    fn work(&mut self) -> More {
        if !self.runnable || !self.log.has_room() {
            return More::No;
        }
        if self.step_claim() {
            return More::Yes;
        }
        match self.step_phase() {
            Ok(()) => {
                self.cache.release(&mut self.pins);
                self.pins.begin(JOB);
            }
            Err(Stop::Wait(_)) => self.runnable = false,
            Err(Stop::Fail(error)) => {
                // A block that verified earlier can no longer be read.
                (self.partial, self.items_partial) = (true, true);
                self.log.put(Id::RunItems, Extent::new(failed_at(error), 1), error);
                self.cache.release(&mut self.pins);
                self.pins.begin(JOB);
                match self.phase {
                    Phase::Items => self.enter_snapshot(0),
                    _ => self.end_attempt(),
                }
            }
        }
        if self.runnable { More::Yes } else { More::No }
    }
}

/// Whether two super blocks are equal apart from their address and checksum.
fn is_same(one: &Super, other: &Super) -> bool {
    let without_address = |read: &Super| {
        let mut fields = *read.fields();
        fields.header.crc = 0.into();
        fields.header.blkno = 0.into();
        fields
    };
    without_address(one) == without_address(other)
}

impl<'m> OnDevice<'m> for Check<'m> {
    fn step(&mut self) -> More {
        for _ in 0..BATCH {
            if self.work() == More::No {
                return More::No;
            }
        }
        More::Yes
    }

    fn poll_request(&mut self) -> Option<BlockRequest<'m>> {
        if let Some(blkno) = self.fixed_blkno()
            && let Some(buffer) = self.buffer.take()
        {
            return Some(BlockRequest { tag: TAG_FIXED, op: BlockOp::Read(blkno, buffer) });
        }
        self.cache.poll_transfer()
    }

    fn on_completed(&mut self, completion: Completion<'m>) {
        if completion.tag.0 < Cache::TAGS {
            self.cache.handle_completion(completion);
            while self.cache.poll_wake().is_some() {
                self.runnable = true;
            }
            return;
        }
        let (BlockOp::Read(blkno, buffer) | BlockOp::Write(blkno, buffer)) = completion.op else {
            unreachable!("a check doesn't flush")
        };
        match self.phase {
            Phase::Fixed(number) => self.on_fixed(number, blkno, buffer, completion.result),
            Phase::Reread(number) => self.on_reread(number, blkno, buffer),
            _ => {}
        }
        self.buffer = Some(buffer);
        self.runnable = true;
    }
}

/// The block that an error refers to.
fn failed_at(error: Error) -> BlockNo {
    match error {
        Error::Corrupt { blkno, .. } | Error::Io { blkno, .. } => blkno,
        Error::NoSpace | Error::Exists | Error::NotFound => BlockNo(0),
    }
}

#[cfg(test)]
mod tests;
