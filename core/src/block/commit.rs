//! The open commit: its dirty frames, reservations for plans, and writeback.
//!
//! ```text
//!            open_commit            close_commit             write_back       all written
//!   Closed --------------> Open ------------------> Closing -----------> Writing ------> Closed
//!                           reserve                  reserve_closing         |
//!                                                       ^                    |
//!                                                       +---- a write failed +
//! ```
//!
//! # Invariants
//!
//! * A block whose version equals the open commit's `number` is modified in place. Any other block
//!   first gets a new address, in the same frame, and its old address is freed.
//! * A plan counts each clean block that it may modify once in `touches`, however many of its
//!   updates may modify it.
//! * Everything that a reservation grants is available, so apply takes frames and blocks without
//!   further checks. A reservation is used in the same attempt that made it, so no other request
//!   intervenes.
//! * Plans and margins count nodes. With redundancy a node has two blocks. They are written
//!   together if a frame is spare for a copy, and otherwise one after the other. The node is clean
//!   only when both writes have succeeded.
//! * Ordinary plans never use `margin`, which is reserved for closing the commit.
//!
//! The caller writes the root and makes the commit durable.

use super::{Cache, FrameId, Pins, RequestId, Space, State};
use crate::error::{Corruption, Error, Stop, Wait};
use crate::format::block::{Magic, header, seal};
use crate::format::btree::BlockRef;
use crate::list::List;
use crate::mutant;
use crate::node::More;
use outrider_hal::Block;

const MISMATCH: Corruption = Corruption::Mismatch;
/// Nodes get no copy while this many are being written, so that a large commit evicts little.
const COPIES_MAX: u32 = 32;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Closed,
    Open,
    Closing,
    Writing,
}

/// The resources that ordinary plans must leave for closing the commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Margin {
    /// Frames that may still become dirty.
    pub dirty: u32,
    /// Nodes that can still be allocated.
    pub blocks: u64,
    /// Extents that may still be freed.
    pub freed: u32,
}

pub(super) struct Commit {
    phase: Phase,
    number: u64,
    dirty: List,
    /// Number of sealed frames whose write has not completed.
    writes: u32,
    margin: Margin,
    /// The first request in the commit queue did not fit in this commit.
    refused: bool,
    error: Option<Error>,
}

impl Commit {
    pub(super) const CLOSED: Commit = Commit {
        phase: Phase::Closed,
        number: 0,
        dirty: List::EMPTY,
        writes: 0,
        margin: Margin { dirty: 0, blocks: 0, freed: 0 },
        refused: false,
        error: None,
    };
}

/// The worst-case resource needs of one request's updates.
#[derive(Debug)]
pub struct Plan {
    id: u64,
    touches: u32,
    creates: u32,
    /// Number of updates planned so far.
    pub(crate) updates: u32,
    /// Number of those updates that are deletions.
    pub(crate) deletes: u32,
    /// Bytes that the updates remove from leaves.
    pub(crate) bytes_removed: usize,
}

impl Plan {
    /// Accounts for `count` new blocks.
    pub(crate) fn add_creates(&mut self, count: u32) {
        self.creates += count;
    }
}

/// The resources reserved for a plan. Dropping the reservation forfeits the unused part.
#[derive(Debug)]
#[must_use]
pub struct Reservation {
    id: u64,
    creates: u32,
}

impl<'m> Cache<'m> {
    /// Opens commit `number`. The caller must have filled [`space`](Self::space).
    pub fn open_commit(&mut self, number: u64, margin: Margin) {
        assert!(self.commit.phase == Phase::Closed && self.limits.dirty > 0);
        self.commit = Commit { phase: Phase::Open, number, margin, ..Commit::CLOSED };
        self.waiters.wake_commit_waiter();
    }

    /// Closes the commit to changes by requests. The node may still call
    /// [`reserve_closing`](Self::reserve_closing).
    pub fn close_commit(&mut self) {
        assert!(self.commit.phase == Phase::Open);
        self.commit.phase = Phase::Closing;
    }

    /// Returns true if a request is waiting for a commit, and the open commit has no room for it or
    /// no commit is open.
    #[must_use]
    pub fn is_commit_wanted(&self) -> bool {
        self.waiters.wants_commit() && (self.commit.refused || self.commit.phase != Phase::Open)
    }

    /// Returns true if the commit has changed nothing.
    #[must_use]
    pub fn is_unchanged(&self) -> bool {
        self.commit.dirty.is_empty() && self.space.is_untouched()
    }

    /// Returns the blocks that the commit may write and those that it has freed.
    pub fn space(&mut self) -> &mut Space<'m> {
        &mut self.space
    }

    /// Starts writeback of all dirty blocks. No block may be modified until
    /// [`poll_written`](Self::poll_written) returns a result.
    pub fn write_back(&mut self) {
        assert!(self.commit.phase == Phase::Closing);
        (self.commit.phase, self.commit.error) = (Phase::Writing, None);
    }

    /// Seals at most `budget` dirty blocks and queues their writes for
    /// [`poll_transfer`](Self::poll_transfer).
    pub fn step_write_back(&mut self, budget: u32) -> More {
        if self.commit.phase != Phase::Writing || self.commit.error.is_some() {
            return More::No;
        }
        for _ in 0..budget {
            let Some(index) = self.commit.dirty.pop_front(self.frames) else { return More::No };
            let frame = &mut self.frames[index as usize];
            let block = frame.buffer.as_deref_mut().expect("a dirty block is not in flight");
            seal(block, &self.volume, frame.magic, frame.at.blkno(), frame.at.seq());
            frame.state = State::Writing;
            self.commit.writes += 1;
            if self.has_mirrors() && self.commit.writes <= COPIES_MAX && self.has_spare_frame() {
                self.queue_copy(FrameId(index));
            }
            self.transfers.push_back(self.frames, index);
        }
        if self.commit.dirty.is_empty() { More::No } else { More::Yes }
    }

    pub(super) fn on_written(&mut self, id: FrameId, result: Result<(), Error>) {
        if result.is_ok() && self.queue_mirror(id) {
            return;
        }
        self.commit.writes -= 1;
        match result {
            Ok(()) => self.mark_clean(id),
            Err(error) => {
                self.commit.error.get_or_insert(error);
                self.frames[id.0 as usize].state = State::Dirty;
                self.commit.dirty.push_back(self.frames, id.0);
            }
        }
        self.wake_waiters(id, None);
    }

    fn has_mirrors(&self) -> bool {
        mutant!(MirrorNotWritten => return false);
        self.space.node_blocks() > 1
    }

    /// Queues the write of a node's mirror, if the frame has just been written to the node's first
    /// block. Returns whether it did.
    fn queue_mirror(&mut self, id: FrameId) -> bool {
        let has_mirrors = self.has_mirrors();
        let frame = &mut self.frames[id.0 as usize];
        let block = frame.buffer.as_deref_mut().expect("the transfer has ended");
        let is_due = has_mirrors && header(block).blkno.get() == frame.at.blkno().0;
        if is_due {
            seal(block, &self.volume, frame.magic, frame.at.blkno().plus(1), frame.at.seq());
            self.transfers.push_back(self.frames, id.0);
        }
        is_due
    }

    /// Returns the result of writeback once every write has completed. After an error the unwritten
    /// blocks are still dirty, and `write_back` may be called again.
    pub fn poll_written(&mut self) -> Option<Result<(), Error>> {
        let commit = &mut self.commit;
        if commit.phase != Phase::Writing || commit.writes > 0 {
            return None;
        }
        if let Some(error) = commit.error {
            commit.phase = Phase::Closing;
            return Some(Err(error));
        }
        if !commit.dirty.is_empty() {
            return None;
        }
        commit.phase = Phase::Closed;
        Some(Ok(()))
    }

    /// Starts a plan for the updates of one request.
    pub fn plan(&mut self) -> Plan {
        self.plans += 1;
        Plan { id: self.plans, touches: 0, creates: 0, updates: 0, deletes: 0, bytes_removed: 0 }
    }

    /// Accounts for modifying a pinned block. The block is referenced from slot `parent.1` of the
    /// block in frame `parent.0`, or from outside the cache if `parent` is `None`.
    ///
    /// Fails with [`Corruption::Mismatch`] if the block is also in the commit's free space, or is
    /// referenced twice. Modifying it would invalidate the other reference.
    pub(crate) fn touch(
        &mut self,
        id: FrameId,
        parent: Option<(FrameId, usize)>,
        plan: &mut Plan,
    ) -> Result<(), Error> {
        let frame = &mut self.frames[id.0 as usize];
        let blkno = frame.at.blkno();
        if frame.plan == plan.id {
            let same = frame.parent == parent;
            return if same { Ok(()) } else { Err(Error::Corrupt { blkno, what: MISMATCH }) };
        }
        if frame.state == State::Clean {
            if self.space.is_fresh(blkno) {
                return Err(Error::Corrupt { blkno, what: MISMATCH });
            }
            plan.touches += 1;
        }
        (frame.plan, frame.parent) = (plan.id, parent);
        Ok(())
    }

    /// Reserves everything that a plan needs.
    ///
    /// Stops with [`Wait::Commit`] if the open commit has no room for the plan, with
    /// [`Wait::Frame`] if there are too few frames for the blocks it may add, and with
    /// [`Error::NoSpace`] if even an empty commit lacks the space.
    pub fn reserve(&mut self, plan: &Plan, pins: &mut Pins<'_>) -> Result<Reservation, Stop> {
        let first = self.waiters.first_for_commit().is_none_or(|first| first == pins.request.index);
        let fits = self.fits(plan, self.commit.margin);
        if self.commit.phase != Phase::Open || !first || !fits {
            if self.commit.phase == Phase::Open && first {
                if self.is_unchanged() {
                    return Err(Error::NoSpace.into());
                }
                self.commit.refused = true;
            }
            return Err(self.wait_for_commit(pins));
        }
        self.grant(plan, pins)
    }

    /// Like [`reserve`](Self::reserve), for the changes that close the commit. May use the margin,
    /// and does not wait for another commit.
    pub fn reserve_closing(
        &mut self,
        plan: &Plan,
        pins: &mut Pins<'_>,
    ) -> Result<Reservation, Stop> {
        assert!(matches!(self.commit.phase, Phase::Open | Phase::Closing));
        if !self.fits(plan, Margin::default()) {
            return Err(Error::NoSpace.into());
        }
        self.grant(plan, pins)
    }

    fn grant(&mut self, plan: &Plan, pins: &mut Pins<'_>) -> Result<Reservation, Stop> {
        self.wait_for_frames(plan.creates, pins)?;
        self.leave_commit(pins.request);
        Ok(Reservation { id: plan.id, creates: plan.creates })
    }

    fn fits(&self, plan: &Plan, margin: Margin) -> bool {
        let Plan { touches, creates, .. } = *plan;
        assert!(touches <= self.limits.pins && creates <= self.limits.creates);
        let dirty = self.commit.dirty.len() + touches + creates;
        let blocks = u64::from(touches + creates) + margin.blocks;
        dirty + margin.dirty <= self.limits.dirty
            && blocks <= self.space.available()
            && touches + margin.freed <= self.space.freed_room()
    }

    fn wait_for_commit(&mut self, pins: &mut Pins<'_>) -> Stop {
        self.yield_frames(pins);
        self.waiters.put_for_commit(pins.request);
        self.waiters.wake_frame_waiter(self.idle.len());
        Wait::Commit.into()
    }

    /// Removes the request from the commit queue, and wakes the next one if the open commit may
    /// have room.
    pub(super) fn leave_commit(&mut self, request: RequestId) {
        let first = self.waiters.first_for_commit();
        if self.waiters.leave_commit(request) && first == Some(request.index) {
            self.commit.refused = false;
            if self.commit.phase == Phase::Open {
                self.waiters.wake_commit_waiter();
            }
        }
    }

    /// Prepares a block for modification by moving it to an address of the open commit, unless it
    /// already has one. Returns its reference.
    pub(crate) fn dirty(&mut self, id: FrameId, update: &Reservation) -> BlockRef {
        let frame = &self.frames[id.0 as usize];
        match frame.state {
            State::Dirty => return frame.at,
            State::Clean => assert!(frame.plan == update.id && frame.pins > 0, "not planned"),
            State::Free
            | State::Reading
            | State::Writing
            | State::WritingCopy
            | State::Doomed
            | State::Orphan => {
                unreachable!("a planned block is resident")
            }
        }
        let old = frame.at;
        let at = self.next_address();
        self.hash_remove(id);
        self.space.free(old.blkno(), old.seq());
        let frame = &mut self.frames[id.0 as usize];
        (frame.at, frame.state) = (at, State::Dirty);
        self.hash_insert(id);
        self.commit.dirty.push_back(self.frames, id.0);
        at
    }

    /// Allocates a zeroed frame for a new block of the open commit.
    pub(crate) fn create(&mut self, update: &mut Reservation) -> FrameId {
        update.creates = update.creates.checked_sub(1).expect("the plan counts the worst case");
        let at = self.next_address();
        let id = self.take_idle();
        let frame = &mut self.frames[id.0 as usize];
        (frame.at, frame.magic, frame.state) = (at, Magic::Btree, State::Dirty);
        frame.plan = update.id;
        frame.buffer.as_deref_mut().expect("an idle frame is not in flight").0.fill(0);
        self.hash_insert(id);
        self.commit.dirty.push_back(self.frames, id.0);
        id
    }

    /// Allocates an address from the commit's space and evicts any stale frame cached under it. The
    /// reference has this commit's version.
    fn next_address(&mut self) -> BlockRef {
        let blkno = self.space.take().expect("the plan counts the worst case");
        if let Some(stale) = self.find(blkno) {
            self.displace(stale);
        }
        BlockRef::new(blkno, self.commit.number)
    }

    /// Frees the address and the frame of a block that is no longer referenced.
    pub(crate) fn discard(&mut self, id: FrameId) {
        let frame = &self.frames[id.0 as usize];
        let at = frame.at;
        match frame.state {
            State::Dirty => {
                self.commit.dirty.remove(self.frames, id.0);
                self.space.put_back(at.blkno());
            }
            State::Clean => {
                assert!(frame.pins > 0, "not planned");
                self.space.free(at.blkno(), at.seq());
            }
            State::Free
            | State::Reading
            | State::Writing
            | State::WritingCopy
            | State::Doomed
            | State::Orphan => {
                unreachable!("a planned block is resident")
            }
        }
        self.hash_remove(id);
        self.vacate(id);
    }

    /// Ends an update, and wakes a waiter if frames have become idle.
    pub(crate) fn end_update(&mut self) {
        self.waiters.wake_frame_waiter(self.idle.len());
    }

    /// Returns the frame for this reference if the block is cached and has no I/O pending.
    pub(crate) fn resident(&self, at: BlockRef) -> Option<FrameId> {
        let id = self.find(at.blkno())?;
        let frame = &self.frames[id.0 as usize];
        let is_resident = matches!(frame.state, State::Clean | State::Dirty) && frame.at == at;
        is_resident.then_some(id)
    }

    /// Returns the frame for this reference if this update's plan accounted for modifying the
    /// block, or created it.
    pub(crate) fn changeable(&self, at: BlockRef, update: &Reservation) -> Option<FrameId> {
        let id = self.resident(at)?;
        (self.frames[id.0 as usize].plan == update.id).then_some(id)
    }

    /// Returns the reference to the block in this frame.
    pub(crate) fn address(&self, id: FrameId) -> BlockRef {
        self.frames[id.0 as usize].at
    }

    /// Returns a dirty block and a scratch block.
    pub(crate) fn block_mut(&mut self, id: FrameId) -> (&mut Block, &mut Block) {
        let frame = &mut self.frames[id.0 as usize];
        assert!(frame.state == State::Dirty, "only dirty blocks are modified in place");
        let block = frame.buffer.as_deref_mut().expect("a dirty block is not in flight");
        (block, self.scratch.as_deref_mut().expect("the scratch block was carved"))
    }

    /// Returns a dirty block to modify, another block to read, and a scratch block.
    pub(crate) fn block_pair(
        &mut self,
        change: FrameId,
        source: FrameId,
    ) -> (&mut Block, &Block, &mut Block) {
        let [change, source] = self
            .frames
            .get_disjoint_mut([change.0 as usize, source.0 as usize])
            .expect("two different frames");
        assert!(change.state == State::Dirty, "only dirty blocks are modified in place");
        let block = change.buffer.as_deref_mut().expect("a dirty block is not in flight");
        let source = source.buffer.as_deref().expect("a planned block is not in flight");
        (block, source, self.scratch.as_deref_mut().expect("the scratch block was carved"))
    }
}
