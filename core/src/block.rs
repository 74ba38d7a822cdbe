//! The block cache: a fixed pool of frames that hold verified blocks, including the dirty blocks of
//! the open commit.
//!
//! ```text
//!                  get                  completion, verified             last pin dropped
//!   Free (idle) --------->  Reading  -------------------------> Clean ---------------------> Clean
//!     ^   ^                    |  \                             |  ^                        (idle)
//!     |   |   I/O error or     |   \ no longer needed           |  | written                  |
//!     |   +--- corruption -----+    +-> Doomed --> Free   dirty |  |                     get  |
//!     |                                                         v  |                          v
//!     +------------------- discard ------------------------- Dirty -- seal --> Writing      Clean
//! ```
//!
//! # Invariants
//!
//! * A frame's `buffer` is `None` before its first use, and while its I/O is in flight, so it
//!   cannot be accessed then.
//! * A block is verified once, when its read completes. The frame's contents are trusted
//!   afterwards.
//! * A bad block that has a mirror or a parity block is recovered before the read counts as failed.
//!   The `recovery` module does that, and records each bad block for
//!   [`poll_bad_block`](Cache::poll_bad_block).
//! * At most one frame is hashed under each address. A frame whose block becomes stale or is freed
//!   while it is pinned is an *orphan*: `get` cannot find it, and dropping its last pin frees it.
//! * Only *idle* frames (free, or clean and unpinned) are reused for another block. The `idle`
//!   module sets the eviction order.
//! * A frame is pinned as soon as a request asks for it, even while it is being read, so that the
//!   block cannot be evicted before the request runs.
//! * A failed read is reported to each request that waited for that block, and to no other. In
//!   particular it is not reported to a request that wants another version of the block and was
//!   only waiting for the frame.
//!
//! # Why no wakeup is lost or wasted
//!
//! A request waits for one thing at a time, and is queued for it by the same call that returns
//! [`Stop::Wait`].
//!
//! *Blocks.* A frame's wait list is emptied when its I/O completes, which the device guarantees.
//! The list holds only requests for this block.
//!
//! *Frames.* Requests that find too few idle frames form a queue. While it is not empty, only its
//! head may take a frame, so no request overtakes another. `wake_frame_waiter` runs whenever the
//! number of idle frames grows, the head changes, or the head needs fewer frames. It wakes the head
//! if *the head has not been woken yet and enough frames are idle*. That condition can therefore
//! never hold unnoticed, and each frame that becomes idle wakes at most one request. The woken
//! request takes its frame, waits for something else, or finishes. In each case the next request
//! becomes the head.
//!
//! *Deadlock avoidance.* Of all unfinished requests, the one that first ran out of frames is the
//! *senior*. It keeps its pins and goes to the head of the queue. Any other request that runs out
//! drops its pins, and is not woken until as many frames as it dropped plus one are idle, so that
//! it does not retry in vain. While the senior waits, no read is started, the I/O in flight
//! completes, and every other request finishes or runs out of frames. All frames except the dirty
//! ones and the senior's are then idle, and `Limits::validate` guarantees at least one such frame.
//! So the senior finishes, the next oldest request becomes the senior, and every request eventually
//! finishes.
//!
//! *Commits.* Requests that do not fit in the open commit are served in the order of their first
//! failure. Opening a commit wakes the first. When it has been served or released, the next is
//! woken. If a request does not fit, no other is woken until the next commit opens. Because no
//! request overtakes another, even the largest plan eventually gets an empty commit.
//! [`Cache::is_commit_wanted`] tells the node to close the open commit.
//!
//! A request must call [`release`](Cache::release) before it waits for anything outside the cache.
//! That also wakes the next waiter.
//!
//! The cache checks each block in isolation. The node decides when commits open and close.

mod bad_blocks;
mod commit;
mod copies;
mod idle;
mod limits;
mod pins;
mod recovery;
pub mod space;
mod wait;

pub use commit::{Margin, Plan, Reservation};
pub use limits::{Limits, LimitsError};
pub use pins::Pins;
pub use space::{Space, SpaceFull};

use crate::arena::{Arena, ArenaFull};
use crate::error::{Corruption, Error, Stop, Wait};
use crate::format::block::{Magic, Volume, header};
use crate::format::btree::BlockRef;
use crate::format::run::RunBlock;
use crate::list::{Link, Linked, List};
use bad_blocks::BadBlocks;
use commit::Commit;
use copies::Pair;
use core::mem::MaybeUninit;
use core::slice::IterMut;
use idle::Idle;
use outrider_hal::{Block, BlockNo, BlockOp, BlockRequest, Completion, Tag};
use recovery::{Failure, Recovery, Redundancy};
use wait::{Waiters, WaitingFor};

/// Identifies a request by its index in the node's table and the generation of that entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct RequestId {
    /// Index in the table; below `Limits::requests`.
    pub index: u32,
    /// Incremented each time the entry is reused.
    pub generation: u32,
}

/// Identifies a frame of the cache. Valid only while the frame is pinned, or during apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FrameId(pub(crate) u32);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// Empty and idle.
    Free,
    /// A read is queued or in flight.
    Reading,
    /// Matches the device. Idle when not pinned.
    Clean,
    /// Modified by the open commit.
    Dirty,
    /// Sealed; a write is queued or in flight.
    Writing,
    /// Unhashed; a write of a copy of a `Writing` node is queued or in flight.
    WritingCopy,
    /// An I/O is queued or in flight, and the contents will be discarded.
    Doomed,
    /// Unhashed; becomes free when its last pin is dropped.
    Orphan,
}

struct Frame<'m> {
    buffer: Option<&'m mut Block>,
    at: BlockRef,
    magic: Magic,
    /// Index of the block within its sorted run; 0 for other blocks.
    index: u32,
    redundancy: Redundancy,
    /// Why the read of the block itself failed, if the block is being recovered or was recovered.
    failure: Option<Failure>,
    state: State,
    pair: Pair,
    pins: u32,
    /// Id of the last plan that accounted for changing this block.
    plan: u64,
    /// The parent frame and slot through which that plan reached this block.
    parent: Option<(FrameId, usize)>,
    /// Next frame in the same hash bucket.
    chain: Option<FrameId>,
    /// Link in the idle list, the dirty list, the I/O queue, or the recovery queue.
    link: Link,
    /// Requests waiting for the frame's I/O.
    waiters: List,
}

impl Linked for Frame<'_> {
    fn link(&self) -> &Link {
        &self.link
    }

    fn link_mut(&mut self) -> &mut Link {
        &mut self.link
    }
}

/// Fault injection: causes spurious waits or cache evictions in a pattern that depends only on the
/// seed. This quickly exposes a request that cannot be restarted from the top.
#[derive(Debug, Clone, Copy)]
pub struct Chaos {
    state: u64,
    one_in: u32,
}

impl Chaos {
    /// Creates an injector that triggers on one call in `one_in`, on average.
    #[must_use]
    pub fn new(seed: u64, one_in: u32) -> Chaos {
        Chaos { state: seed | 1, one_in: one_in.max(2) }
    }

    pub(crate) fn triggers(&mut self) -> bool {
        // Xorshift (Marsaglia 2003): never zero, and the period is long enough.
        self.state ^= self.state << 13;
        self.state ^= self.state >> 7;
        self.state ^= self.state << 17;
        (self.state >> 32).is_multiple_of(u64::from(self.one_in))
    }
}

/// The block cache and the open commit.
pub struct Cache<'m> {
    limits: Limits,
    volume: Volume,
    frames: &'m mut [Frame<'m>],
    buckets: &'m mut [Option<FrameId>],
    idle: Idle,
    /// The memory for the free frames that have never been used, and have no buffer yet.
    untouched: IterMut<'m, MaybeUninit<Block>>,
    transfers: List,
    in_flight: u32,
    waiters: Waiters<'m>,
    commit: Commit,
    space: Space<'m>,
    scratch: Option<&'m mut Block>,
    recovery: Option<Recovery<'m>>,
    bad_blocks: BadBlocks,
    plans: u64,
    chaos: Option<Chaos>,
}

impl<'m> Cache<'m> {
    /// Upper bound (exclusive) of the cache's I/O tags. A node must use tags from this value up for
    /// its own I/O.
    pub const TAGS: u64 = 1 << 32;

    /// Carves a cache for this volume. The limits must be valid.
    pub fn carve(
        arena: &mut Arena<'m>,
        limits: &Limits,
        volume: Volume,
    ) -> Result<Cache<'m>, ArenaFull> {
        assert!(limits.validate().is_ok(), "the node validates its limits first");
        // A buffer is first written when its frame is used.
        let untouched = arena.reserve(limits.frames)?.iter_mut();
        let scratch = arena.one(Block::ZERO)?;
        let recovery = Recovery::carve(arena)?;
        let frames = arena.slice(limits.frames, |_| Frame {
            buffer: None,
            at: BlockRef::NONE,
            magic: Magic::Btree,
            index: 0,
            redundancy: Redundancy::None,
            failure: None,
            state: State::Free,
            pair: Pair::None,
            pins: 0,
            plan: 0,
            parent: None,
            chain: None,
            link: Link::FREE,
            waiters: List::EMPTY,
        })?;
        let mut idle = Idle::new(limits.frames);
        for index in (0..frames.len() as u32).rev() {
            idle.add(frames, index);
        }
        Ok(Cache {
            limits: *limits,
            volume,
            frames,
            untouched,
            buckets: arena.slice(limits.frames.next_power_of_two(), |_| None)?,
            idle,
            transfers: List::EMPTY,
            in_flight: 0,
            waiters: Waiters::carve(arena, limits)?,
            commit: Commit::CLOSED,
            space: Space::carve(arena, limits)?,
            scratch,
            recovery,
            bad_blocks: BadBlocks::default(),
            plans: 0,
            chaos: None,
        })
    }

    /// The number of frames.
    #[must_use]
    pub fn capacity(&self) -> u32 {
        self.limits.frames
    }

    /// Enables or disables the injection of spurious waits.
    pub fn inject(&mut self, chaos: Option<Chaos>) {
        self.chaos = chaos;
    }

    /// Returns the frame that holds a block, and pins it until the request is released.
    ///
    /// Stops with [`Wait::Block`] while the block's I/O is pending, with [`Wait::Frame`] while no
    /// frame is available, and with the error if the read that this request waited for failed. On a
    /// redundant volume, a bad btree node is read from its mirror.
    pub fn get(
        &mut self,
        at: BlockRef,
        magic: Magic,
        pins: &mut Pins<'_>,
    ) -> Result<FrameId, Stop> {
        let is_mirrored = magic == Magic::Btree && self.volume.is_redundant;
        let redundancy = if is_mirrored { Redundancy::Mirror } else { Redundancy::None };
        self.obtain(at, magic, 0, redundancy, pins)
    }

    /// Like [`get`](Self::get), for a block of a sorted run. The block's structure has been
    /// verified too, so it may be accessed with `Items::opened` and similar functions. Use
    /// [`get_items`](Self::get_items) to have a bad item block recovered.
    pub fn get_run(
        &mut self,
        at: &RunBlock,
        magic: Magic,
        pins: &mut Pins<'_>,
    ) -> Result<FrameId, Stop> {
        self.obtain(BlockRef::new(at.blkno, at.run.0), magic, at.index, Redundancy::None, pins)
    }

    fn obtain(
        &mut self,
        at: BlockRef,
        magic: Magic,
        index: u32,
        redundancy: Redundancy,
        pins: &mut Pins<'_>,
    ) -> Result<FrameId, Stop> {
        if self.chaos.as_mut().is_some_and(Chaos::triggers) {
            pins.restart();
            return Err(Wait::Again.into());
        }
        let blkno = at.blkno();
        if let Some(error) = self.waiters.take_failure(pins.request, at) {
            return Err(error.into());
        }
        if let Some(id) = self.find(blkno) {
            let frame = &self.frames[id.0 as usize];
            let (state, mismatch) = (frame.state, check(frame, at, magic, index));
            match (state, mismatch) {
                (State::Clean | State::Dirty, None) => {
                    self.pin(id, pins);
                    return Ok(id);
                }
                (State::Reading | State::Writing, None) => {
                    // A prefetch does not know the block's redundancy.
                    if frame.redundancy == Redundancy::None {
                        self.frames[id.0 as usize].redundancy = redundancy;
                    }
                    self.pin(id, pins);
                    return Err(self.wait_for(id, pins));
                }
                // The cached block does not match the reference. Read the device to find out which
                // is right.
                (State::Clean, Some(_)) => self.displace(id),
                // Let the read finish. Two requests that cancelled each other's reads would
                // livelock.
                (State::Reading, Some(_)) => return Err(self.wait_for(id, pins)),
                (State::Dirty | State::Writing, Some(what)) => {
                    return Err(Error::Corrupt { blkno, what }.into());
                }
                (State::Free | State::WritingCopy | State::Doomed | State::Orphan, _) => {
                    unreachable!("an unhashed frame was found in the hash table")
                }
            }
        }
        // If the pin list is full, drop a leftover first: the request must not wait for a frame
        // that it pins itself.
        if let Some(dropped) = pins.pop_leftover() {
            self.unpin(dropped);
        }
        self.wait_for_frames(1, pins)?;
        let id = self.start_read(at, magic, index);
        self.frames[id.0 as usize].redundancy = redundancy;
        self.pin(id, pins);
        Err(self.wait_for(id, pins))
    }

    /// Prefetches a block of a sorted run, unless it is cached or frames are scarce. This is only a
    /// hint; correctness does not depend on it.
    pub fn hint_run(&mut self, at: &RunBlock, magic: Magic) {
        if self.make_way(BlockRef::new(at.blkno, at.run.0)) {
            self.start_read(BlockRef::new(at.blkno, at.run.0), magic, at.index);
        }
    }

    /// The same for a node of a current tree. Returns whether it has begun a read.
    pub fn hint_node(&mut self, at: BlockRef) -> bool {
        let reads = self.make_way(at);
        if reads {
            self.start_read(at, Magic::Btree, 0);
        }
        reads
    }

    /// Whether this block is not cached and a spare frame can take it. Evicts an unused block of
    /// another version from its address, which has been reused since.
    fn make_way(&mut self, at: BlockRef) -> bool {
        if let Some(id) = self.find(at.blkno()) {
            let frame = &self.frames[id.0 as usize];
            if frame.at == at || frame.state != State::Clean || frame.pins > 0 {
                return false;
            }
            self.displace(id);
        }
        self.has_spare_frame()
    }

    /// Drops a block of a sorted run that will not be needed again, unless it is being read.
    pub fn forget_run(&mut self, at: &RunBlock) {
        let resident = self.resident(BlockRef::new(at.blkno, at.run.0));
        if let Some(id) = resident.filter(|id| self.frames[id.0 as usize].state == State::Clean) {
            self.displace(id);
        }
    }

    /// Whether a block of a sorted run is cached, or being read.
    #[must_use]
    pub fn has_run(&self, at: &RunBlock) -> bool {
        self.find(at.blkno).is_some_and(|id| self.frames[id.0 as usize].at.seq() == at.run.0)
    }

    /// Takes an idle frame and queues a read into it. There must be an idle frame.
    fn start_read(&mut self, at: BlockRef, magic: Magic, index: u32) -> FrameId {
        let id = self.take_idle();
        let frame = &mut self.frames[id.0 as usize];
        (frame.at, frame.magic, frame.index) = (at, magic, index);
        frame.state = State::Reading;
        self.hash_insert(id);
        self.transfers.push_back(self.frames, id.0);
        id
    }

    /// Returns the block in a frame. No I/O on the frame may be in flight.
    #[must_use]
    pub fn block(&self, id: FrameId) -> &Block {
        self.frames[id.0 as usize].buffer.as_deref().expect("a pinned block has no I/O in flight")
    }

    /// Returns the next I/O to submit. Pass its completion to
    /// [`handle_completion`](Self::handle_completion).
    pub fn poll_transfer(&mut self) -> Option<BlockRequest<'m>> {
        let index = self.transfers.pop_front(self.frames)?;
        let source = self.read_address(FrameId(index));
        let frame = &mut self.frames[index as usize];
        let buffer = frame.buffer.take().expect("a queued frame has its buffer");
        self.in_flight += 1;
        let op = match frame.state {
            State::Reading | State::Doomed => BlockOp::Read(source, buffer),
            // A block is written to the address that it was sealed for, which may be its mirror's.
            State::Writing | State::WritingCopy => {
                BlockOp::Write(BlockNo(header(buffer).blkno.get()), buffer)
            }
            State::Free | State::Clean | State::Dirty | State::Orphan => {
                unreachable!("a queued frame needs no I/O")
            }
        };
        Some(BlockRequest { tag: Tag(u64::from(index)), op })
    }

    /// Handles the completion of an I/O whose tag is below [`TAGS`](Self::TAGS).
    pub fn handle_completion(&mut self, completion: Completion<'m>) {
        let id = FrameId(completion.tag.0 as u32);
        let (BlockOp::Read(_, buffer) | BlockOp::Write(_, buffer)) = completion.op else {
            unreachable!("the cache doesn't flush")
        };
        let frame = &mut self.frames[id.0 as usize];
        assert!(frame.buffer.is_none(), "completion of an I/O that was not in flight");
        frame.buffer = Some(buffer);
        self.in_flight -= 1;
        match frame.state {
            State::Reading => self.on_read(id, completion.result),
            State::Writing | State::WritingCopy => self.on_write_completed(id, completion.result),
            State::Doomed => {
                self.leave_recovery(id);
                self.vacate(id);
                self.wake_waiters(id, None);
            }
            State::Free | State::Clean | State::Dirty | State::Orphan => {
                unreachable!("no transfer in flight")
            }
        }
        self.waiters.wake_frame_waiter(self.idle.len());
    }

    /// Returns the next request to run again. Call this until it returns `None` after any other
    /// call.
    pub fn poll_wake(&mut self) -> Option<RequestId> {
        self.waiters.poll_wake()
    }

    /// Drops all of a request's pins and cancels its waits. Call this when the request has
    /// finished, or before it waits for something outside the cache.
    pub fn release(&mut self, pins: &mut Pins<'_>) {
        self.yield_frames(pins);
        self.leave_commit(pins.request);
        self.waiters.wake_frame_waiter(self.idle.len());
    }

    /// Drops all of a request's pins and cancels its waits, but keeps its position in the commit
    /// queue.
    fn yield_frames(&mut self, pins: &mut Pins<'_>) {
        self.leave_wait(pins.request);
        self.waiters.clear_wakeup(pins.request);
        self.drop_pins(pins);
        if self.waiters.senior == Some(pins.request.index) {
            self.waiters.choose_senior();
        }
    }

    /// Drops the pins that the current attempt has not obtained. For jobs that have made progress
    /// and will not access their earlier blocks again.
    pub fn drop_leftovers(&mut self, pins: &mut Pins<'_>) {
        while pins.len > pins.cursor {
            pins.len -= 1;
            self.unpin(pins.frames[pins.len]);
        }
        self.waiters.wake_frame_waiter(self.idle.len());
    }

    /// Returns the number of I/Os in flight.
    #[must_use]
    pub fn in_flight(&self) -> u32 {
        self.in_flight
    }

    /// Discards all blocks and the open commit, and switches to `volume`. Every request must have
    /// been released. I/Os in flight may complete later, and their data is discarded.
    pub fn reset(&mut self, volume: Volume) {
        self.volume = volume;
        self.commit = Commit::CLOSED;
        self.space.clear();
        self.buckets.fill(None);
        self.recovery.iter_mut().for_each(Recovery::clear);
        (self.idle, self.transfers) = (Idle::new(self.limits.frames), List::EMPTY);
        for index in 0..self.frames.len() as u32 {
            let frame = &mut self.frames[index as usize];
            assert!(frame.pins == 0, "a request was not released");
            (frame.chain, frame.link, frame.pair) = (None, Link::FREE, Pair::None);
            let is_in_flight = frame.buffer.is_none() && frame.state != State::Free;
            frame.state = if is_in_flight { State::Doomed } else { State::Free };
            if frame.state == State::Free {
                self.idle.add(self.frames, index);
            }
        }
    }

    /// Pins the frame for the request, unless the request has already pinned it.
    fn pin(&mut self, id: FrameId, pins: &mut Pins<'_>) {
        if pins.obtain(id) {
            return;
        }
        let frame = &mut self.frames[id.0 as usize];
        frame.pins += 1;
        if frame.pins == 1 && frame.state == State::Clean {
            self.idle.remove(self.frames, id.0);
        }
        if let Some(dropped) = pins.add(id) {
            self.unpin(dropped);
            self.waiters.wake_frame_waiter(self.idle.len());
        }
    }

    fn unpin(&mut self, id: FrameId) {
        let frame = &mut self.frames[id.0 as usize];
        frame.pins -= 1;
        if frame.pins > 0 {
            return;
        }
        match frame.state {
            State::Clean => self.idle.add(self.frames, id.0),
            State::Orphan => {
                frame.state = State::Free;
                self.idle.add(self.frames, id.0);
            }
            State::Reading | State::Dirty | State::Writing | State::Doomed => {}
            State::Free | State::WritingCopy => unreachable!("the frame has no pins"),
        }
    }

    fn drop_pins(&mut self, pins: &mut Pins<'_>) {
        for &frame in &pins.frames[..pins.len] {
            self.unpin(frame);
        }
        (pins.len, pins.cursor) = (0, 0);
    }

    /// Makes the request wait for this frame's I/O.
    fn wait_for(&mut self, id: FrameId, pins: &mut Pins<'_>) -> Stop {
        pins.restart();
        self.leave_wait(pins.request);
        let frame = &mut self.frames[id.0 as usize];
        let blkno = frame.at.blkno();
        self.waiters.put(pins.request, WaitingFor::Block(id), Some(&mut frame.waiters));
        self.waiters.wake_frame_waiter(self.idle.len());
        Wait::Block(blkno).into()
    }

    /// Cancels the request's current wait.
    fn leave_wait(&mut self, request: RequestId) {
        match self.waiters.waiter(request).waiting_for {
            WaitingFor::Nothing => {}
            WaitingFor::Frames(_) => self.waiters.leave_frames(request),
            WaitingFor::Commit => self.waiters.put(request, WaitingFor::Nothing, None),
            WaitingFor::Block(id) => {
                let list = &mut self.frames[id.0 as usize].waiters;
                list.remove(self.waiters.table, request.index);
                self.waiters.put(request, WaitingFor::Nothing, None);
            }
        }
    }

    fn wake_waiters(&mut self, id: FrameId, failure: Option<(BlockRef, Error)>) {
        self.waiters.wake_all(&mut self.frames[id.0 as usize].waiters, failure);
    }

    /// Succeeds if `count` frames are idle and no other request is ahead in the queue. Otherwise
    /// makes the request wait for them.
    fn wait_for_frames(&mut self, count: u32, pins: &mut Pins<'_>) -> Result<(), Stop> {
        let request = pins.request;
        let first = self.waiters.frames.front().is_none_or(|first| first == request.index);
        if count == 0 || first && self.idle.len() >= count {
            self.leave_wait(request);
            return Ok(());
        }
        let held = pins.len as u32;
        if !matches!(self.waiters.waiter(request).waiting_for, WaitingFor::Frames(_)) {
            self.leave_wait(request);
        }
        if self.waiters.is_senior(request) {
            self.waiters.put(request, WaitingFor::Frames(count), None);
            self.waiters.promote(request.index);
            pins.restart();
        } else {
            self.waiters.put(request, WaitingFor::Frames(count + held), None);
            self.drop_pins(pins);
        }
        self.waiters.wake_frame_waiter(self.idle.len());
        Err(Wait::Frame.into())
    }

    /// Evicts and returns the next idle frame in eviction order. There must be one.
    fn take_idle(&mut self) -> FrameId {
        let id = FrameId(self.idle.pop(self.frames).expect("`make_room` ensured an idle frame"));
        match self.frames[id.0 as usize].state {
            State::Clean => self.hash_remove(id),
            State::Free => {}
            State::Reading
            | State::Dirty
            | State::Writing
            | State::WritingCopy
            | State::Doomed
            | State::Orphan => {
                unreachable!("an idle frame is free or clean")
            }
        }
        let frame = &mut self.frames[id.0 as usize];
        if frame.buffer.is_none() {
            frame.buffer = self.untouched.next().map(|it| it.write(Block::ZERO));
        }
        (frame.plan, frame.index) = (0, 0);
        (frame.redundancy, frame.failure) = (Redundancy::None, None);
        id
    }

    /// Marks the frame's block as matching the device.
    fn mark_clean(&mut self, id: FrameId) {
        let frame = &mut self.frames[id.0 as usize];
        frame.state = State::Clean;
        if frame.pins == 0 {
            self.idle.add(self.frames, id.0);
        }
    }

    /// Marks an unhashed frame as empty, or as an orphan if it is still pinned.
    fn vacate(&mut self, id: FrameId) {
        let frame = &mut self.frames[id.0 as usize];
        frame.state = if frame.pins == 0 { State::Free } else { State::Orphan };
        if frame.pins == 0 {
            self.idle.add(self.frames, id.0);
        }
    }

    /// Unhashes a block that is clean or being read, because its address now belongs to another
    /// block.
    fn displace(&mut self, id: FrameId) {
        self.hash_remove(id);
        let frame = &mut self.frames[id.0 as usize];
        match frame.state {
            State::Reading => frame.state = State::Doomed,
            State::Clean => {
                if frame.pins == 0 {
                    self.idle.remove(self.frames, id.0);
                }
                self.vacate(id);
            }
            State::Free
            | State::Dirty
            | State::Writing
            | State::WritingCopy
            | State::Doomed
            | State::Orphan => {
                unreachable!("only a clean or reading frame can be displaced")
            }
        }
    }

    fn bucket(&self, blkno: BlockNo) -> usize {
        // Fibonacci hashing: the upper bits of a product with 2^64 / golden ratio.
        let bits = self.buckets.len().trailing_zeros();
        let product = blkno.0.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        product.checked_shr(64 - bits).unwrap_or(0) as usize
    }

    fn find(&self, blkno: BlockNo) -> Option<FrameId> {
        let mut next = self.buckets[self.bucket(blkno)];
        while let Some(id) = next {
            let frame = &self.frames[id.0 as usize];
            if frame.at.blkno() == blkno {
                return Some(id);
            }
            next = frame.chain;
        }
        None
    }

    /// Inserts the frame into the hash table under its address.
    fn hash_insert(&mut self, id: FrameId) {
        let bucket = self.bucket(self.frames[id.0 as usize].at.blkno());
        self.frames[id.0 as usize].chain = self.buckets[bucket].replace(id);
    }

    /// Removes the frame from the hash table.
    fn hash_remove(&mut self, id: FrameId) {
        let bucket = self.bucket(self.frames[id.0 as usize].at.blkno());
        let after = self.frames[id.0 as usize].chain.take();
        if self.buckets[bucket] == Some(id) {
            self.buckets[bucket] = after;
            return;
        }
        let mut at = self.buckets[bucket].expect("the frame is in its bucket");
        while self.frames[at.0 as usize].chain != Some(id) {
            at = self.frames[at.0 as usize].chain.expect("the frame is in its bucket");
        }
        self.frames[at.0 as usize].chain = after;
    }
}

/// Returns the mismatch between a frame and a block reference, if there is one.
fn check(frame: &Frame<'_>, at: BlockRef, magic: Magic, index: u32) -> Option<Corruption> {
    if frame.magic != magic {
        Some(Corruption::Kind)
    } else if frame.at != at {
        Some(Corruption::Stale)
    } else if frame.index != index {
        Some(Corruption::Misdirected)
    } else {
        None
    }
}

#[cfg(test)]
mod tests;
