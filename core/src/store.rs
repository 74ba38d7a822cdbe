//! The store: the server's trees, which change together, and the commits that make them durable.
//!
//! * [`trees`]: the trees and counters that a root references.
//! * [`edits`]: the description of a request's changes to them.
//! * [`finalize`]: the last step of a commit, which finds the space for the next one.
//! * [`deferred_frees`]: freed space that is withheld for readers of older roots.
//! * [`loans`]: a client's loans from one pool.
//! * [`reserves`]: the space that must stay free.
//! * `settings`: a change of the settings, such as the size.
//! * [`takeover`]: the first commit of a term, which quarantines what earlier leaders may write.
//! * [`heal`]: the replacement of a node or root that has a bad copy.
//! * [`fenced`]: the leaders of earlier rounds that can no longer write.
//!
//! ```text
//!   front (the open commit)
//!                                      format()
//!   Closed ---> Loading ---> Loaded    Closed ---> Formatting ---+
//!                              |                                 v
//!                              +---> TakingOver --> Finalizing  Open
//!                                take_over()          ^  |       ^ |
//!                                                     |  v       | |
//!                                                     | Writing -+ | all written: the tail starts
//!                                                     +------------+ commit(), and the tail is
//!                                                     idle
//!
//!   tail (the commit before it)
//!   Idle ----> FlushingBlocks ----> WritingRoot ----> FlushingRoot ----> Durable ----> Idle
//!     blocks written          flushed           written            flushed     confirm()
//! ```
//!
//! # Invariants
//!
//! * Blocks are flushed before the root that references them is written. The root is flushed before
//!   `StoreEvent::Durable` is reported.
//! * With redundancy, both copies of each node precede the first flush, and both copies of the root
//!   the second. A failed write of either copy fails the commit.
//! * The open commit writes only to the reserve that the last root names. It writes nothing until
//!   that root is durable and [`confirm`](Store::confirm)ed, which means that no later leader has a
//!   claim. Until then its changes are in memory only.
//! * The first commit of a term writes only to the takeover reserve of its round, or of a round
//!   whose leader is fenced.
//! * Any error is final: the store reports that it has [failed](Store::poll_event) and does nothing
//!   more. An unconfirmed commit may or may not be durable; the next leader finds out.

pub mod deferred_frees;
pub mod edits;
pub mod fenced;
pub mod finalize;
pub mod heal;
pub mod loans;
pub mod reserves;
mod ring;
mod settings;
pub mod takeover;
pub mod trees;

#[cfg(test)]
mod tests;

use self::edits::Edits;
use self::reserves::Floors;
use self::ring::{ROOTS, RingScan};
use self::takeover::{Outcome, TakeoverJob, usable_round};
use self::trees::Trees;
use crate::arena::{Arena, ArenaFull};
use crate::block::{Cache, Limits, Margin, Pins, RequestId};
use crate::error::{Corruption, Error, Stop, Wait};
use crate::format::bad_block::BadBlock;
use crate::format::block::Volume;
use crate::format::extent::Extent;
use crate::format::layout::{FIRST_BLKNO, ROOT_BLKNO, root_blkno, spare_blkno};
use crate::format::records::FreedKey;
use crate::format::root::{Root, RootBlock, TAKEOVER_ROUNDS, takeover_blocks};
use crate::format::super_block::Super;
use crate::format::{Block, BlockNo, CommitNo, Term};
use crate::mutant;
use crate::node::More;
use deferred_frees::{DeferredFrees, PinnedRange};
use fenced::FencedLeaders;
use finalize::{
    EarlierLeaders, Finalizer, MARGIN, RESERVE_MIN, RESERVE_TARGET, Reserve, with_mirrors,
};
use heapless::Vec;
use outrider_hal::{BlockOp, BlockRequest, BlockResult, Completion, Tag};

/// Blocks that one step seals for writing.
const SEALS_PER_STEP: u32 = 16;

/// An event of the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StoreEvent {
    /// The newest root has been found.
    Loaded,
    /// This commit is durable. Its answers wait for [`Store::confirm`].
    Durable(CommitNo),
    /// The new term cannot begin. The store must be loaded again.
    Refused(TakeoverError),
    /// The store has failed permanently.
    Failed(Error),
}

/// The reason why a leader cannot take over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TakeoverError {
    /// The newest root has no reserve for this round, nor for a round whose leader is fenced; or an
    /// unfenced leader last wrote this round's pair of the ring. Another round may succeed.
    Round,
    /// The newest root is of this term or a later one.
    Late,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Front {
    Closed,
    Loading,
    /// The newest root is known; no term has begun.
    Loaded,
    /// Adding the takeover's changes to the commit.
    TakingOver,
    /// Adding the free space of a new volume.
    Formatting(Extent),
    Open,
    Finalizing,
    Writing,
    Failed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Tail {
    Idle,
    FlushingBlocks,
    WritingRoot,
    FlushingRoot,
    Durable,
}

/// The trees of the volume, and their commits. See the module.
pub struct Store<'m> {
    /// The trees as of the open commit. Change them only while it is [open](Store::open_commit).
    pub trees: Trees,
    /// The cache of their nodes.
    pub cache: Cache<'m>,
    /// The frees that are deferred for readers of older roots.
    pub deferred: DeferredFrees<'m>,
    volume: Super,
    front: Front,
    tail: Tail,
    /// The newest root known to be durable.
    root: Option<Root>,
    term: Term,
    /// The open commit.
    commit: CommitNo,
    takeover: [u64; TAKEOVER_ROUNDS],
    finalizer: Finalizer,
    /// See [`freed_blocks`](Self::freed_blocks).
    freed_blocks: u64,
    /// The leaders of earlier rounds.
    earlier: EarlierLeaders,
    /// The reserve of the next commit, usable once this commit's blocks are written.
    reserve: Reserve,
    takeover_job: TakeoverJob,
    commit_wanted: bool,
    /// The last finalization found no more space for the reserve.
    exhausted: bool,
    /// The root of the commit that is being made durable. It is written to `root_blkno`.
    sealed: Option<Root>,
    root_blkno: BlockNo,
    root_buffer: Option<&'m mut Block>,
    /// The buffers for reading the rings. One of them later serves for writing the mirror ring.
    ring_buffers: &'m mut [Option<&'m mut Block>],
    scan: RingScan,
    /// A bad copy of the loaded root that has not been reported.
    bad_root: Option<BadBlock>,
    /// A root write or a flush that is to be submitted.
    wanted: Option<Wanted>,
    job: RequestId,
    pins: Pins<'m>,
    runnable: bool,
    event: Option<StoreEvent>,
}

/// An I/O request of the store itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Wanted {
    Root,
    MirrorRoot,
    Flush,
}

const TAG_ROOT: Tag = Tag(Cache::TAGS);
const TAG_FLUSH: Tag = Tag(Cache::TAGS + 1);
const TAG_MIRROR_ROOT: Tag = Tag(Cache::TAGS + 2);
/// Reads of the rings have this tag and those after it.
const TAG_RING: u64 = Cache::TAGS + 3;
/// Tags of the store's requests lie below this.
const TAGS: u64 = TAG_RING + ROOTS as u64;
/// The maximum number of ring reads in flight.
const RING_READS: u32 = 8;

impl core::fmt::Debug for Store<'_> {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.debug_struct("Store")
            .field("term", &self.term)
            .field("commit", &self.commit)
            .field("front", &self.front)
            .field("tail", &self.tail)
            .field("free_blocks", &self.trees.free.free_blocks())
            .field("finalizer", &self.finalizer)
            .finish_non_exhaustive()
    }
}

impl<'m> Store<'m> {
    /// Tags of the store's requests are below this.
    pub const TAGS: u64 = TAGS;

    /// Carves a store for a volume. `job` names the store among the cache's requests.
    pub fn carve(
        arena: &mut Arena<'m>,
        limits: &Limits,
        volume: &Super,
        job: RequestId,
    ) -> Result<Store<'m>, ArenaFull> {
        let cache = Cache::carve(arena, limits, volume.volume())?;
        let mut buffers = arena.slice(RING_READS + 1, |_| Block::ZERO)?.iter_mut();
        let root_buffer = buffers.next();
        let mut pins = Pins::carve(arena, limits)?;
        pins.begin(job);
        Ok(Store {
            trees: Trees::empty(volume.blocks()),
            cache,
            deferred: DeferredFrees::carve(arena)?,
            volume: *volume,
            front: Front::Closed,
            tail: Tail::Idle,
            root: None,
            term: Term::NONE,
            commit: CommitNo(0),
            takeover: [0; TAKEOVER_ROUNDS],
            finalizer: Finalizer::default(),
            freed_blocks: 0,
            earlier: EarlierLeaders::default(),
            reserve: Reserve::new(),
            takeover_job: TakeoverJob::default(),
            commit_wanted: false,
            exhausted: false,
            sealed: None,
            root_blkno: ROOT_BLKNO,
            root_buffer,
            ring_buffers: arena.slice(RING_READS, |_| buffers.next())?,
            scan: RingScan::new(volume),
            bad_root: None,
            wanted: None,
            job,
            pins,
            runnable: false,
            event: None,
        })
    }

    /// Starts the search for the newest root.
    pub fn load(&mut self) {
        assert!(matches!(self.front, Front::Closed | Front::Loaded));
        (self.front, self.scan) = (Front::Loading, RingScan::new(&self.volume));
        self.root = None;
    }

    /// The newest root that is known to be durable.
    #[must_use]
    pub fn root(&self) -> Option<&Root> {
        self.root.as_ref()
    }

    /// The free space that each kind of allocation must leave.
    #[must_use]
    pub fn floors(&self) -> Floors {
        Floors::of(&self.volume).with_snapshots(self.trees.snapshot_run_blocks)
    }

    /// The term that has begun.
    #[must_use]
    pub fn term(&self) -> Term {
        self.term
    }

    /// The commit that changes join, while one is open.
    #[must_use]
    pub fn open_commit(&self) -> Option<CommitNo> {
        (self.front == Front::Open).then_some(self.commit)
    }

    /// Begins a term on the loaded root. Space that the `fenced` leaders could have written is
    /// freed instead of quarantined.
    pub fn take_over(&mut self, term: Term, fenced: &FencedLeaders) -> Result<(), TakeoverError> {
        assert!(self.front == Front::Loaded && self.tail == Tail::Idle);
        let root = self.root.as_ref().expect("loaded");
        if root.term() >= term {
            return Err(TakeoverError::Late);
        }
        let used = usable_round(root, term, fenced).ok_or(TakeoverError::Round)?;
        let own = root.takeover(used).expect("usable_round checked it");
        self.commit = root.commit().next();
        self.takeover = shifted(root, term);
        self.earlier = EarlierLeaders { round: term.round(), fenced: fenced.clone() };
        self.takeover_job = TakeoverJob::begin(term, self.commit, fenced.clone(), used);
        self.term = term;
        let reserve: &[Extent] = &[own];
        mutant!(TakeoverOutsideReserve if root.term() != Term::NONE =>
            let reserve = &Reserve::from_slice(root.reserve()).expect("as many as in a root")[..]
        );
        self.begin_commit(reserve, Margin::default());
        self.front = Front::TakingOver;
        Ok(())
    }

    /// Begins the first commit of a new volume, in which everything but the reserves is free. mkfs
    /// adds its changes once that commit is open.
    pub fn format(&mut self) {
        assert!(self.front == Front::Closed);
        let mut next = FIRST_BLKNO;
        let mut cut = |blocks| {
            let extent = Extent::new(next, blocks);
            next = extent.end();
            extent
        };
        let reserve = cut(with_mirrors(RESERVE_TARGET, self.volume.volume().node_blocks()));
        let length = takeover_blocks(&self.volume.volume());
        self.takeover = core::array::from_fn(|_| cut(length).start().0);
        self.term = Term::NONE;
        self.commit = CommitNo(1);
        self.begin_commit(&[reserve], MARGIN);
        let spare = spare_blkno(self.volume.blocks());
        let end = self.volume.mirror_ring().map_or(spare, |ring| ring.start());
        self.front = Front::Formatting(Extent::between(next, end));
    }

    fn step_formatting(&mut self, free: Extent) -> More {
        let (trees, cache, pins) = (&mut self.trees, &mut self.cache, &mut self.pins);
        let mut edits = Edits::default();
        edits.give(free);
        match edits.make(trees, cache, pins) {
            Ok(()) => {
                self.cache.release(&mut self.pins);
                self.pins.begin(self.job);
                self.front = Front::Open;
                More::Yes
            }
            Err(stop) => self.on_stop(stop),
        }
    }

    fn begin_commit(&mut self, reserve: &[Extent], margin: Margin) {
        finalize::give(reserve, &self.volume.volume(), &mut self.cache)
            .expect("limits have room for a root's reserve");
        self.finalizer = Finalizer::default();
        self.cache.open_commit(self.commit.0, margin);
        self.cache.space().keep_to(self.deferred.version(self.commit));
        self.pins.restart();
        self.runnable = true;
    }

    /// The current commit. Only later commits can free what its root references.
    #[must_use]
    pub fn current_commit(&self) -> CommitNo {
        self.commit
    }

    /// The last commit with a change. Once it is durable, so are the current contents of the trees.
    #[must_use]
    pub fn last_changed_commit(&self) -> CommitNo {
        match self.cache.is_unchanged() {
            true => CommitNo(self.commit.0.saturating_sub(1)),
            false => self.commit,
        }
    }

    /// Sets the range that readers have pinned, or clears it. Its `since` must be
    /// [`current_commit`](Self::current_commit), or a commit that has been pinned ever since it was
    /// current.
    pub fn set_pinned(&mut self, pinned: Option<PinnedRange>) {
        assert!(pinned.is_none_or(|pinned| pinned.since <= self.commit));
        self.deferred.set_pinned(pinned);
        self.cache.space().keep_to(self.deferred.version(self.commit));
    }

    /// Sets which leaders of earlier rounds are fenced. Their quarantined space can be reused.
    pub fn set_fenced_leaders(&mut self, fenced: FencedLeaders) {
        if fenced != self.earlier.fenced {
            (self.earlier.fenced, self.exhausted) = (fenced, false);
        }
    }

    /// Ends the open commit as soon as the one before it is confirmed.
    pub fn commit(&mut self) {
        self.commit_wanted = true;
    }

    /// Whether the open commit should be closed without a request: requests wait for the next one,
    /// or the reserve is low.
    #[must_use]
    pub fn is_commit_wanted(&mut self) -> bool {
        self.front == Front::Open
            && (self.cache.is_commit_wanted()
                || (self.cache.space().available() < RESERVE_MIN && !self.exhausted))
    }

    /// Confirms that no later leader had a claim when this commit became durable. Its requests may
    /// be answered, and the next commit may be written.
    pub fn confirm(&mut self, commit: CommitNo) {
        let durable = self.root.as_ref().is_some_and(|root| root.commit() == commit);
        assert!(self.tail == Tail::Durable && durable, "not the commit that is durable");
        self.tail = Tail::Idle;
        self.runnable = true;
    }

    /// Begins the description of a request's changes.
    #[must_use]
    pub fn edits<'a>(&self) -> Edits<'a> {
        // While no commit is open, no plan is applied.
        let commit = self.open_commit().unwrap_or(CommitNo(u64::MAX));
        let part = self.finalizer.lists().into();
        Edits::new(FreedKey { commit: commit.0.into(), part })
    }

    /// The number of freed lists that this commit has created so far.
    #[must_use]
    pub fn freed_lists(&self) -> u32 {
        self.finalizer.lists()
    }

    /// Applies all edits or none. This is the last call of an attempt that may return `Stop`.
    pub fn apply(&mut self, edits: &Edits<'_>, pins: &mut Pins<'_>) -> Result<(), Stop> {
        edits.make(&mut self.trees, &mut self.cache, pins)?;
        if let Some(lists) = edits.freed_lists() {
            self.finalizer.count_lists(lists);
        }
        self.freed_blocks = match self.trees.freed.is_empty() {
            true => 0,
            false => edits.count_freed(self.freed_blocks),
        };
        Ok(())
    }

    /// An estimate of the blocks that are freed and not yet in the free trees. It omits what
    /// earlier terms and the ends of commits have freed.
    #[must_use]
    pub fn freed_blocks(&self) -> u64 {
        self.freed_blocks
    }

    /// Drops the term and its changes; [`load`](Self::load) finds the durable state again. Every
    /// request must have been released, and no I/O of the store may be in flight.
    pub fn reset(&mut self) {
        assert!(self.has_all_buffers() && self.cache.in_flight() == 0, "a request is in flight");
        self.cache.release(&mut self.pins);
        self.pins.begin(self.job);
        self.cache.reset(self.volume.volume());
        self.volume = self.volume.with_settings(None);
        self.trees = Trees::empty(self.volume.blocks());
        (self.front, self.tail) = (Front::Closed, Tail::Idle);
        (self.root, self.sealed, self.wanted, self.event) = (None, None, None, None);
        (self.commit_wanted, self.exhausted, self.runnable) = (false, false, false);
        self.term = Term::NONE;
        (self.finalizer, self.earlier) = (Finalizer::default(), EarlierLeaders::default());
        self.freed_blocks = 0;
        self.reserve.clear();
        self.deferred.reset();
        self.cache.space().keep_to(0);
    }

    /// Returns the pending event. No event follows a failure.
    pub fn poll_event(&mut self) -> Option<StoreEvent> {
        self.event.take()
    }

    /// Returns the next block that was found corrupt or unreadable: a copy of the loaded root,
    /// which the term's first commit supersedes, or a block of the [cache](Cache::poll_bad_block).
    pub fn poll_bad_block(&mut self) -> Option<BadBlock> {
        self.bad_root.take().or_else(|| self.cache.poll_bad_block())
    }

    /// Does a bounded amount of work.
    pub fn step(&mut self) -> More {
        match self.front {
            Front::TakingOver if self.runnable => self.step_taking_over(),
            Front::Formatting(free) if self.runnable => self.step_formatting(free),
            Front::Open if self.commit_wanted && self.tail == Tail::Idle => {
                self.commit_wanted = false;
                self.cache.close_commit();
                (self.front, self.runnable) = (Front::Finalizing, true);
                More::Yes
            }
            Front::Finalizing if self.runnable => self.step_finalizing(),
            Front::Writing => self.step_writing(),
            Front::Closed
            | Front::Loading
            | Front::Loaded
            | Front::TakingOver
            | Front::Formatting(_)
            | Front::Open
            | Front::Finalizing
            | Front::Failed => More::No,
        }
    }

    /// Returns a request to run again, as [`Cache::poll_wake`] does. Handles the store's own
    /// request.
    pub fn poll_wake(&mut self) -> Option<RequestId> {
        loop {
            let woken = self.cache.poll_wake()?;
            if woken != self.job {
                return Some(woken);
            }
            self.runnable = true;
        }
    }

    fn step_taking_over(&mut self) -> More {
        let root = self.root.as_ref().expect("loaded");
        let (trees, cache) = (&mut self.trees, &mut self.cache);
        let job = &mut self.takeover_job;
        let (settling, pins, kept) = (&mut self.finalizer, &mut self.pins, &mut self.deferred);
        match job.run(root, settling, trees, cache, pins, kept) {
            Ok(Outcome::Done(taken)) => {
                if let Some(taken) = taken {
                    let rest = name_rounds(taken, &self.volume.volume(), &mut self.takeover);
                    self.finalizer.taken = Vec::from_slice(&[rest]).expect("room for one");
                }
                self.cache.close_commit();
                self.front = Front::Finalizing;
                self.pins.restart();
                More::Yes
            }
            Ok(Outcome::Unfenced) => {
                self.front = Front::Failed;
                self.event = Some(StoreEvent::Refused(TakeoverError::Round));
                More::No
            }
            Err(stop) => self.on_stop(stop),
        }
    }

    fn step_finalizing(&mut self) -> More {
        let (trees, cache) = (&mut self.trees, &mut self.cache);
        let (pins, kept) = (&mut self.pins, &mut self.deferred);
        match self.finalizer.run(self.commit, trees, cache, pins, kept, &self.earlier) {
            Ok(reserve) => {
                self.exhausted = self.finalizer.is_exhausted();
                if let Err(what) = self.seal_root(reserve) {
                    self.fail(Error::Corrupt { blkno: self.root_blkno, what });
                    return More::No;
                }
                self.cache.release(&mut self.pins);
                self.pins.begin(self.job);
                assert!(self.tail == Tail::Idle, "the previous commit is confirmed");
                self.cache.write_back();
                self.front = Front::Writing;
                More::Yes
            }
            Err(stop) => self.on_stop(stop),
        }
    }

    fn on_stop(&mut self, stop: Stop) -> More {
        match stop {
            Stop::Wait(Wait::Again) => More::Yes,
            Stop::Wait(Wait::Block(_) | Wait::Frame | Wait::Commit) => {
                self.runnable = false;
                More::No
            }
            Stop::Fail(error) => {
                self.fail(error);
                More::No
            }
        }
    }

    fn fail(&mut self, error: Error) {
        if self.front != Front::Failed {
            self.front = Front::Failed;
            self.event = Some(StoreEvent::Failed(error));
        }
    }

    /// Builds and seals the root of this commit, after which the trees may change again. Fails if
    /// the root would be invalid, which means that the trees are inconsistent.
    fn seal_root(&mut self, reserve: Reserve) -> Result<(), Corruption> {
        let mut fields = RootBlock::empty();
        self.trees.store(&mut fields);
        fields.term = self.term.into();
        fields.takeover = self.takeover.map(Into::into);
        fields.reserve[..reserve.len()].copy_from_slice(&reserve);
        mutant!(NoCommitReserve => fields.reserve = RootBlock::empty().reserve);
        let volume = self.volume.volume();
        let buffer = self.root_buffer.as_deref_mut().expect("no root is being written");
        self.root_blkno = Root::seal(&fields, &volume, self.commit, buffer);
        self.sealed = Some(Root::open(buffer, &volume, self.root_blkno, self.volume.blocks())?);
        self.reserve = reserve;
        Ok(())
    }

    fn step_writing(&mut self) -> More {
        if self.cache.step_write_back(SEALS_PER_STEP) == More::Yes {
            return More::Yes;
        }
        match self.cache.poll_written() {
            None => More::No,
            Some(Err(error)) => {
                self.fail(error);
                More::No
            }
            Some(Ok(())) => {
                (self.tail, self.wanted) = (Tail::FlushingBlocks, Some(Wanted::Flush));
                mutant!(RootBeforeFlush => {
                    (self.tail, self.wanted) = (Tail::WritingRoot, Some(Wanted::Root));
                });
                self.commit = self.commit.next();
                let reserve = core::mem::take(&mut self.reserve);
                self.begin_commit(&reserve, MARGIN);
                self.front = Front::Open;
                More::Yes
            }
        }
    }

    /// The next request for the device.
    pub fn poll_request(&mut self) -> Option<BlockRequest<'m>> {
        if self.front == Front::Failed {
            return None;
        }
        if self.front == Front::Loading
            && !self.scan.is_submitted()
            && let Some(buffer) = self.ring_buffers.iter_mut().find_map(Option::take)
        {
            let (number, blkno) = self.scan.next_read(&self.volume);
            let op = BlockOp::Read(blkno, buffer);
            return Some(BlockRequest { tag: Tag(TAG_RING + number as u64), op });
        }
        match self.wanted.take() {
            Some(Wanted::Flush) => Some(BlockRequest { tag: TAG_FLUSH, op: BlockOp::Flush }),
            Some(Wanted::Root) => {
                self.assert_may_write_root();
                let buffer = self.root_buffer.take().expect("sealed");
                let op = BlockOp::Write(self.root_blkno, buffer);
                mutant!(MirrorRootNotWritten => return Some(BlockRequest { tag: TAG_ROOT, op }));
                if self.volume.is_redundant() {
                    self.wanted = Some(Wanted::MirrorRoot);
                }
                Some(BlockRequest { tag: TAG_ROOT, op })
            }
            Some(Wanted::MirrorRoot) => {
                self.assert_may_write_root();
                let root = self.sealed.as_ref().expect("sealed");
                let buffer = self.ring_buffers[0].take().expect("the rings have been read");
                let blkno = Root::seal_mirror(root.fields(), &self.volume, root.commit(), buffer);
                let op = BlockOp::Write(blkno.expect("the volume has a mirror ring"), buffer);
                Some(BlockRequest { tag: TAG_MIRROR_ROOT, op })
            }
            None => self.cache.poll_transfer(),
        }
    }

    /// Asserts the module's invariants for a copy of the root that is about to be written.
    fn assert_may_write_root(&self) {
        if mutant::is_any_active() {
            return;
        }
        let (term, commit) = self.sealed.as_ref().expect("sealed").rank();
        assert!(self.tail == Tail::WritingRoot, "a root is written between its two flushes");
        assert!(self.open_commit() == Some(commit.next()), "the next commit is in memory only");
        assert!(term == self.term, "a leader writes only roots of its own term");
        assert!(self.root_blkno == root_blkno(term, commit), "a root goes to its round's pair");
        let follows = |last: &Root| last.term() <= term && last.commit().next() == commit;
        assert!(self.root.as_ref().is_none_or(follows), "a root follows the last durable one");
    }

    /// Handles the completion of a request whose tag is below [`TAGS`](Self::TAGS).
    pub fn handle_completion(&mut self, completion: Completion<'m>) {
        if completion.tag.0 < Cache::TAGS {
            self.cache.handle_completion(completion);
            return;
        }
        let failed = |blkno| completion.result.err().map(|error| Error::Io { blkno, error });
        match completion.op {
            BlockOp::Flush => self.on_flushed(failed(BlockNo(0))),
            BlockOp::Discard(..) => unreachable!("servers issue no discards"),
            BlockOp::Write(blkno, buffer) => {
                self.on_root_written(completion.tag, buffer, failed(blkno));
            }
            BlockOp::Read(_, buffer) => {
                let number = (completion.tag.0 - TAG_RING) as usize;
                self.on_ring_read(number, buffer, completion.result);
            }
        }
    }

    fn on_flushed(&mut self, failed: Option<Error>) {
        if let Some(error) = failed {
            self.fail(error);
            return;
        }
        match self.tail {
            Tail::FlushingBlocks => {
                (self.tail, self.wanted) = (Tail::WritingRoot, Some(Wanted::Root));
            }
            Tail::FlushingRoot => {
                self.tail = Tail::Durable;
                self.root = self.sealed.take();
                let commit = self.root.as_ref().expect("sealed").commit();
                if self.front != Front::Failed {
                    self.event = Some(StoreEvent::Durable(commit));
                }
            }
            Tail::Idle | Tail::WritingRoot | Tail::Durable => unreachable!("no flush was wanted"),
        }
    }

    fn on_root_written(&mut self, tag: Tag, buffer: &'m mut Block, failed: Option<Error>) {
        match tag {
            TAG_ROOT => self.root_buffer = Some(buffer),
            _ => self.return_ring_buffer(buffer),
        }
        if let Some(error) = failed {
            return self.fail(error);
        }
        if self.wanted.is_none() && self.has_all_buffers() {
            (self.tail, self.wanted) = (Tail::FlushingRoot, Some(Wanted::Flush));
        }
    }

    fn return_ring_buffer(&mut self, buffer: &'m mut Block) {
        let slot = self.ring_buffers.iter_mut().find(|slot| slot.is_none());
        *slot.expect("as many slots as buffers") = Some(buffer);
    }

    /// Whether no read or write of a root is in flight.
    fn has_all_buffers(&self) -> bool {
        self.root_buffer.is_some() && self.ring_buffers.iter().all(Option::is_some)
    }

    fn on_ring_read(&mut self, number: usize, buffer: &'m mut Block, result: BlockResult) {
        let found = self.scan.on_read(&self.volume, number, buffer, result);
        self.return_ring_buffer(buffer);
        if let Some(root) = &found {
            root.keep_if_newest(&mut self.root);
        }
        let is_read = self.scan.is_submitted() && self.has_all_buffers();
        if self.front == Front::Loading && is_read && !self.scan.repeat() {
            self.on_loaded();
        }
    }

    fn on_loaded(&mut self) {
        if let Err(error) = self.scan.check_readable(&self.volume) {
            return self.fail(error);
        }
        let corrupt = |what| Error::Corrupt { blkno: ROOT_BLKNO, what };
        let Some(root) = &self.root else {
            return self.fail(corrupt(Corruption::Mismatch));
        };
        self.bad_root = self.scan.bad_copy(&self.volume, root);
        self.volume = self.volume.with_settings(root.settings().as_ref());
        match Trees::open(root.fields(), self.volume.blocks()) {
            Ok(trees) => {
                self.trees = trees;
                self.front = Front::Loaded;
                self.event = Some(StoreEvent::Loaded);
            }
            Err(what) => self.fail(corrupt(what)),
        }
    }
}

/// The takeover reserves that a root of this term inherits: those of the later rounds.
fn shifted(root: &Root, term: Term) -> [u64; TAKEOVER_ROUNDS] {
    let mut takeover = [0; TAKEOVER_ROUNDS];
    for (round, start) in (term.round() + 1..).zip(&mut takeover) {
        *start = root.takeover(round).map_or(0, |extent| extent.start().0);
    }
    takeover
}

/// Cuts takeover reserves for the rounds that have none from the end of an extent, as long as it
/// stays large enough for a commit. Returns the remainder.
fn name_rounds(taken: Extent, volume: &Volume, takeover: &mut [u64; TAKEOVER_ROUNDS]) -> Extent {
    let (mut blocks, length) = (taken.len(), takeover_blocks(volume));
    for start in takeover.iter_mut().filter(|start| **start == 0) {
        if blocks < RESERVE_MIN * volume.node_blocks() + length {
            break;
        }
        blocks -= length;
        *start = taken.start().0 + blocks;
    }
    Extent::new(taken.start(), blocks)
}
