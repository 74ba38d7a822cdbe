//! The reader: fills a client's item cache from the runs on the device.
//!
//! ```text
//!   a task misses a key --> want ----> [ reading .. inserting ] ---> Filled: run the task again
//!                            |                |
//!                            v Busy           | the root is out of date
//!                  after the next event       v
//!                            RootWanted --> leader --> answer_root, set_root: resumes
//! ```
//!
//! A task that can retry immediately calls [`request_fill_now`](Reader::request_fill_now). If all
//! blocks of its fill are cached, the fill completes in that call with [`FillStatus::Filled`],
//! without an event or parking. If a block must be read, or the work exceeds one slice, the fill
//! continues like any other.
//!
//! A fill is a read of the LSM tree ([`Fill`](crate::lsm::read::Fill)). It is registered with the
//! item cache throughout, so that it cannot overwrite items that become durable or are invalidated
//! meanwhile.
//!
//! # Invariants
//!
//! * Each accepted fill request is answered by an event whose range contains its key. An event
//!   answers all requests in its range, even those that another fill still serves; a repeated
//!   request for such a key joins that fill.
//! * A fill that the item cache has made stale (its root may be too old, or its lock released) is
//!   ended and never restarted here: only the waiting task knows whether it may still read the key.
//! * A fill drops the keys that it will not reach as soon as it knows them, and wakes their
//!   waiters. So it delays them by at most one step, and changes to keys that it does not read
//!   cannot make it stale.
//! * No block from the device is used unverified: the block cache checks it against the run,
//!   position and version that the root expects. A cached block of another version is dropped and
//!   read again, so only the device can make a root appear out of date.
//! * At most one root request is outstanding. A block is corrupt if it fails a check under a root
//!   that the leader confirmed as the newest after that failure, and then fails the same check
//!   again.
//!
//! # The extent of a fill
//!
//! If the unknown range starts exactly at the missed key, the preceding keys were just read: a scan
//! is in progress, and the fill extends as far as it can ([`Reach::Wide`]). Otherwise it reads as
//! few blocks as possible and inserts the items in them ([`Reach::Point`]). So a scan takes one
//! fill per block of items, even where the runs' filters can answer for single keys.
//!
//! # Prefetch
//!
//! When the first root is known and no fill is runnable, the manifest's upper nodes and the filters
//! of the upper levels are read, up to [`ReaderLimits::prefetch`] blocks.
//!
//! # Progress
//!
//! The waiting task restarts a stale fill under a newer root, for its key alone. This client's
//! batches cannot make that fill stale again, because an unknown key has no dirty item. A root
//! becomes unreadable only when its blocks are reused, which the leader defers.

mod ahead;
mod job;
mod limits;
mod search;
mod snapshots;

pub use limits::{ReaderLimits, ReaderLimitsError};
pub use search::Scanned;
pub use snapshots::{KnownSnapshots, inode_of};

use super::items::fill::one_key;
use super::items::key::{FIRST, predecessor, successor};
use super::items::{self, FillEnd, FillId, FillRefused, ItemCache, Key, Range};
use crate::arena::{Arena, ArenaFull};
use crate::block::{Cache, Chaos, RequestId};
use crate::btree::{Tree, TreeKind};
use crate::error::{Corruption, Error};
use crate::format::bad_block::BadBlock;
use crate::format::btree::{BlockRef, TreeRoot};
use crate::format::records::ManifestEntry;
use crate::format::run::{self, Value};
use crate::format::snapshots::Era;
use crate::format::super_block::Super;
use crate::format::wire::blocks::PackedBlocks;
use crate::format::wire::message::ManifestRoot;
use crate::lsm::KeyRange;
use crate::lsm::manifest::Manifest;
use crate::lsm::read::Reach;
use crate::mutant;
use crate::node::More;
use crate::store::trees::{MANIFEST, SNAPSHOT_MANIFEST};
use ahead::Prefetch;
use job::{Job, Root, State, Target};
use outrider_hal::{Block, BlockRequest, Completion};
use search::Search;
use snapshots::{shown_key, shown_value, stored_key};
use zerocopy::transmute;

/// Items that count as one unit of work.
const ITEMS_PER_UNIT: u32 = 8;
/// Units of work that a fill does before the next job runs.
const SLICE: u32 = 32;

const _: () = assert!(run::VALUE_BYTES_MAX <= items::VALUE_BYTES_MAX);

/// No fill can begin now. Retry after the next event or root.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Busy;

/// The result of [`Reader::request_fill_now`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FillStatus {
    /// The fill is complete, as with [`ReaderEvent::Filled`]; no event follows.
    Filled,
    /// The fill is in progress and will be answered by an event.
    Pending,
}

/// An event for the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReaderEvent {
    /// All accepted requests for keys in this range are answered. Run their tasks again: each finds
    /// its key cached or requests it again.
    Filled {
        /// From the lowest to the highest requested key of one fill.
        range: Range,
    },
    /// As `Filled`, but one key cannot be read, and the tasks that wait for it fail.
    Failed {
        /// The key.
        at: Key,
        /// As in [`Filled`](Self::Filled); contains `at`.
        range: Range,
        /// The cause.
        error: Error,
    },
    /// Every known root is out of date. Request the leader's root, and pass the reply to
    /// [`Reader::answer_root`], however late it comes. Not repeated until then.
    RootWanted,
    /// The search has ended: the key of the first item, if there is one.
    Searched(Result<Option<Key>, Error>),
    /// The scan has ended. On success, [`Reader::scanned`] has the result until
    /// [`Reader::end_scan`].
    Scanned(Result<(), Error>),
}

/// Cumulative statistics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counters {
    /// Requests that began a fill.
    pub fills: u64,
    /// Those that completed immediately.
    pub prompt: u64,
    /// Requests that joined a running fill.
    pub joins: u64,
    /// Requests refused as [`Busy`].
    pub refusals: u64,
    /// Fills that the item cache made stale.
    pub overtaken: u64,
    /// Items passed to the item cache.
    pub items: u64,
    /// Blocks read.
    pub reads: u64,
    /// Times that a fill or a search has waited for a block.
    pub waits: u64,
    /// Fills and searches that found their root out of date or a block corrupt.
    pub roots_stale: u64,
    /// Root requests.
    pub roots_asked: u64,
    /// Reads that the device failed.
    pub io_errors: u64,
    /// Fills and searches that failed.
    pub failures: u64,
    /// Searches and scans.
    pub searches: u64,
}

/// The state of a fill.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Free,
    /// Its job is reading.
    Reading,
    /// Items from this index on have yet to be inserted into the cache.
    Inserting(usize),
    /// Finished; the event is pending.
    Done(Result<(), Error>),
}

/// A fill. Its job has the same index.
#[derive(Debug, Clone, Copy)]
struct Slot {
    phase: Phase,
    /// Its id in the item cache.
    id: Option<FillId>,
    /// The missed key.
    at: Key,
    /// From the lowest to the highest requested key.
    wanted: Range,
    /// Requested keys that it has dropped, below and above its remaining range. Their events are
    /// pending.
    dropped: [Option<Range>; 2],
    /// The key of this slot's last fill, if that became stale and has not been restarted.
    stale_key: Option<Key>,
}

/// The reader of a client.
pub struct Reader<'m> {
    /// The snapshots whose items it can fill.
    pub snapshots: KnownSnapshots<'m>,
    cache: Cache<'m>,
    volume_blocks: u64,
    /// The kind of the tree that a root names.
    root_kind: TreeKind,
    newest: Option<Root>,
    jobs: &'m mut [Option<Job<'m>>],
    slots: &'m mut [Slot],
    /// Some slot may be active or have a pending event.
    has_fills: bool,
    search: Search,
    /// The prefetch, which runs when no job can. Its block cache request index follows the jobs'.
    prefetch: Prefetch<'m>,
    /// The next job in round-robin order.
    turn: usize,
    /// A request was refused because no known root is new enough.
    needs_root: bool,
    /// A root request is outstanding.
    root_requested: bool,
    counters: Counters,
}

fn hull(a: &Range, b: &Range) -> Range {
    Range { first: a.first.min(b.first), last: a.last.max(b.last) }
}

fn key_range(range: &Range) -> KeyRange {
    KeyRange { first: transmute!(range.first), last: transmute!(range.last) }
}

impl<'m> Reader<'m> {
    /// Upper bound of the tags of its block requests. A node with other requests offsets them.
    pub const TAGS: u64 = Cache::TAGS;

    /// Allocates a reader for this volume, without a root. The limits must be valid.
    pub fn carve(
        arena: &mut Arena<'m>,
        limits: &ReaderLimits,
        volume: &Super,
    ) -> Result<Reader<'m>, ArenaFull> {
        assert!(limits.validate().is_ok(), "the node has validated the limits");
        let (cache, key) = (limits.cache(), &volume.fields().name_key);
        let count = limits.fills + 1;
        let jobs = arena.slice(count, |_| None)?;
        for index in 0..count {
            let job = Job::carve(arena, index, &cache, &limits.window, key)?;
            // A measuring arena returns no slots, but still counts each job's memory.
            if let Some(place) = jobs.get_mut(index as usize) {
                *place = Some(job);
            }
        }
        let nothing = one_key(&FIRST);
        let slots = arena.slice(limits.fills, |_| Slot {
            phase: Phase::Free,
            id: None,
            at: nothing.first,
            wanted: nothing,
            dropped: [None; 2],
            stale_key: None,
        })?;
        Ok(Reader {
            snapshots: KnownSnapshots::carve(arena)?,
            cache: Cache::carve(arena, &cache, volume.volume())?,
            volume_blocks: volume.blocks(),
            root_kind: MANIFEST,
            newest: None,
            jobs,
            slots,
            has_fills: false,
            search: Search::Idle,
            prefetch: Prefetch::carve(arena, count, &cache, limits.prefetch)?,
            turn: 0,
            needs_root: false,
            root_requested: false,
            counters: Counters::default(),
        })
    }

    /// Also reads these already verified runs, oldest first, as newer than all runs of any root.
    pub fn overlay(&mut self, runs: &'m [ManifestEntry]) {
        self.jobs.iter_mut().flatten().for_each(|job| job.overlay = runs);
    }

    /// The horizon of the newest known root.
    #[must_use]
    pub fn horizon(&self) -> Era {
        self.newest.as_ref().map_or(Era(0), |root| root.horizon)
    }

    /// Whether a fill of a view is in progress.
    #[must_use]
    pub fn is_reading_snapshot(&self) -> bool {
        self.jobs.iter().flatten().any(|job| job.view.is_some())
    }

    /// Starts or stops injecting spurious waits.
    pub fn inject(&mut self, chaos: Option<Chaos>) {
        self.cache.inject(chaos);
    }

    /// Cumulative statistics.
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.counters
    }

    /// Changes the size against which later roots are checked.
    pub fn set_volume_blocks(&mut self, blocks: u64) {
        self.volume_blocks = blocks;
    }

    /// Makes the manifests of all later roots those of snapshots, as on a replica.
    pub fn expect_snapshot_roots(&mut self) {
        self.root_kind = SNAPSHOT_MANIFEST;
    }

    /// Records a durable root, unless a newer one is known. Fails if the root is invalid.
    ///
    /// Call it with each root given to the item cache, before the next
    /// [`request_fill`](Self::request_fill).
    pub fn set_root(&mut self, root: &ManifestRoot) -> Result<(), Corruption> {
        let node = BlockRef::new(root.blkno, root.seq);
        let tree = TreeRoot { node, height: root.height, reserved: [0; 7] };
        let tree = Tree::open(self.root_kind, &tree)?;
        if root.blkno.0 >= self.volume_blocks {
            return Err(Corruption::Bounds);
        }
        mutant!(OlderHorizonAdopted => {
            self.newest = self.newest.map(|newest| Root { horizon: root.horizon, ..newest });
        });
        if self.newest.is_none_or(|newest| newest.commit < root.commit) {
            let manifest = Manifest::new(tree, self.volume_blocks);
            if self.newest.is_none() {
                self.prefetch.begin();
            } else {
                self.jobs.iter_mut().flatten().for_each(|job| job.fill.expect_new_runs());
            }
            self.newest = Some(Root { commit: root.commit, manifest, horizon: root.horizon });
            self.needs_root = false;
        }
        Ok(())
    }

    /// Records the root that the leader returned *after* [`ReaderEvent::RootWanted`]. If it is the
    /// newest known, blocks that still fail under it are corrupt.
    pub fn answer_root(&mut self, root: &ManifestRoot) -> Result<(), Corruption> {
        self.root_requested = false;
        let known = self.set_root(root);
        let commit = known.is_ok().then_some(root.commit);
        self.jobs.iter_mut().flatten().for_each(|job| job.on_answer(commit));
        known
    }

    /// Requests a fill of the missing key `at`, and possibly more of `range`, which must be unknown
    /// and under a readable lock. The request may join a running fill.
    ///
    /// Each accepted request is answered by a [`ReaderEvent::Filled`] or [`ReaderEvent::Failed`]
    /// whose range contains the key; one event answers all requests for a key. No event follows
    /// [`Busy`].
    pub fn request_fill(
        &mut self,
        items: &mut ItemCache<'_>,
        at: Key,
        range: Range,
    ) -> Result<(), Busy> {
        let begun = self.try_begin_fill(items, &at, &range);
        if begun.is_err() {
            self.counters.refusals += 1;
        }
        begun.map(drop)
    }

    /// As [`request_fill`](Self::request_fill), but a new fill runs immediately: one slice of work
    /// to read and, if that suffices, one to insert the items.
    pub fn request_fill_now(
        &mut self,
        items: &mut ItemCache<'_>,
        at: Key,
        range: Range,
    ) -> Result<FillStatus, Busy> {
        let begun = self.try_begin_fill(items, &at, &range);
        if begun.is_err() {
            self.counters.refusals += 1;
        }
        let Some(index) = begun? else { return Ok(FillStatus::Pending) };
        self.run_fill(index, items, SLICE);
        if matches!(self.slots[index].phase, Phase::Inserting(_)) {
            self.run_fill(index, items, SLICE);
        }
        let slot = &mut self.slots[index];
        if slot.phase != Phase::Done(Ok(())) || slot.stale_key.is_some() {
            return Ok(FillStatus::Pending);
        }
        // No other request can have joined it.
        slot.phase = Phase::Free;
        self.counters.prompt += 1;
        Ok(FillStatus::Filled)
    }

    /// Returns the slot of the new fill, or `None` if the request joined a running one.
    fn try_begin_fill(
        &mut self,
        items: &mut ItemCache<'_>,
        at: &Key,
        range: &Range,
    ) -> Result<Option<usize>, Busy> {
        let Some(root) = self.newest else {
            self.needs_root = true;
            return Err(Busy);
        };
        let again = self.slots.iter().position(|slot| slot.stale_key == Some(*at));
        let range = if again.is_some() { one_key(at) } else { *range };
        let id = match items.fill_begin(&range, at, root.commit) {
            Ok(id) => id,
            Err(FillRefused::Running(id)) => {
                let slot = self.slots.iter_mut().find(|slot| slot.id == Some(id)).ok_or(Busy)?;
                slot.wanted = hull(&slot.wanted, &one_key(at));
                self.counters.joins += 1;
                return Ok(None);
            }
            Err(FillRefused::OldRoot(_)) => {
                self.needs_root = true;
                return Err(Busy);
            }
            Err(FillRefused::Busy) => return Err(Busy),
        };
        let Some(index) = self.free_slot() else {
            items.fill_abort(id);
            return Err(Busy);
        };
        again.into_iter().for_each(|again| self.slots[again].stale_key = None);
        let slot = &mut self.slots[index];
        (slot.phase, slot.id) = (Phase::Reading, Some(id));
        (slot.at, slot.wanted, slot.stale_key) = (*at, one_key(at), None);
        let reach = reach(at, &range);
        let job = job(self.jobs, index);
        job.view = self.snapshots.view_of(at);
        let [at, first, last] =
            [at, &range.first, &range.last].map(|key| stored_key(job.view.as_ref(), key));
        job.begin(Target::Around(at, KeyRange { first, last }, reach), &root);
        self.has_fills = true;
        self.counters.fills += 1;
        Ok(Some(index))
    }

    /// Whether all jobs are idle, as in most steps of a mount.
    fn is_idle(&self) -> bool {
        !self.has_fills && matches!(self.search, Search::Idle)
    }

    /// A free slot, preferably one without the key of a stale fill.
    fn free_slot(&self) -> Option<usize> {
        let free = |slot: &Slot| slot.phase == Phase::Free;
        let blank = |slot: &Slot| free(slot) && slot.stale_key.is_none();
        self.slots.iter().position(blank).or_else(|| self.slots.iter().position(free))
    }

    /// Advances runnable jobs by at most `budget` units: runs, manifest leaves or batches of items.
    /// Call it after fill requests, roots and completions, until it returns [`More::No`].
    pub fn step(&mut self, items: &mut ItemCache<'_>, budget: u32) -> More {
        let mut left = budget;
        loop {
            self.wake();
            let Some(index) = self.next_runnable() else { return self.step_prefetch(left) };
            if left == 0 {
                return More::Yes;
            }
            let slice = left.min(SLICE);
            if index < self.slots.len() {
                self.run_fill(index, items, slice);
            } else {
                self.run_search(slice);
            }
            self.turn = (index + 1) % self.jobs.len();
            left -= slice;
        }
    }

    fn step_prefetch(&mut self, budget: u32) -> More {
        match &self.newest {
            Some(root) => self.prefetch.step(budget, &root.manifest, &mut self.cache),
            None => More::No,
        }
    }

    fn wake(&mut self) {
        while let Some(RequestId { index, generation }) = self.cache.poll_wake() {
            if index as usize == self.jobs.len() {
                self.prefetch.wake();
                continue;
            }
            let job = job(self.jobs, index as usize);
            if job.id.generation == generation && job.state == State::Asleep {
                job.state = State::Ready;
            }
        }
    }

    /// The next runnable job, round-robin.
    fn next_runnable(&self) -> Option<usize> {
        if self.is_idle() {
            return None;
        }
        let count = self.jobs.len();
        (self.turn..self.turn + count).map(|at| at % count).find(|&index| {
            let slot = self.slots.get(index);
            let job = self.jobs[index].as_ref();
            slot.is_some_and(|slot| matches!(slot.phase, Phase::Inserting(_)))
                || job.is_some_and(|job| job.is_runnable(self.newest.as_ref()))
        })
    }

    fn run_fill(&mut self, index: usize, items: &mut ItemCache<'_>, slice: u32) {
        let id = self.slots[index].id.expect("an active fill has an id");
        if let Phase::Inserting(from) = self.slots[index].phase {
            return self.insert_items(index, id, from, items, slice);
        }
        let newest = self.newest.expect("a fill has a root");
        if matches!(job(self.jobs, index).state, State::Parked(_, _))
            && items.fill_renew(id, newest.commit).is_err()
        {
            return self.on_stale(index);
        }
        let done = self.advance(index, slice);
        let job = job(self.jobs, index);
        let KeyRange { first, last } = job.narrow();
        let [first, last] = [first, last].map(|key| shown_key(job.view.as_ref(), &key));
        let narrowed = Range { first, last };
        if items.fill_narrow(id, &narrowed).is_err() {
            return self.on_stale(index);
        }
        self.slots[index].narrow(&narrowed);
        match done {
            None => {}
            Some(Ok(())) => self.slots[index].phase = Phase::Inserting(0),
            Some(Err(error)) => {
                items.fill_abort(id);
                self.end(index, Err(error));
            }
        }
    }

    /// Advances a runnable job. Returns its result if it has ended.
    fn advance(&mut self, index: usize, slice: u32) -> Option<Result<(), Error>> {
        let newest = self.newest.expect("a job has a root");
        let job = job(self.jobs, index);
        if let State::Parked(_, _) = job.state {
            job.renew(&newest);
        }
        let failure = job.step(slice, &mut self.cache, &newest);
        self.counters.waits += u64::from(job.state == State::Asleep);
        self.counters.io_errors += u64::from(matches!(failure, Some(Error::Io { .. })));
        match job.state {
            State::Done(result) => {
                if let Err(error) = &result {
                    self.counters.failures += 1;
                    self.cache.record_failure(error);
                }
                Some(result)
            }
            State::Parked(_, _) => {
                self.counters.roots_stale += 1;
                None
            }
            State::Idle | State::Ready | State::Asleep => None,
        }
    }

    /// Inserts the items read into the cache, from index `from` on.
    fn insert_items(
        &mut self,
        index: usize,
        id: FillId,
        from: usize,
        items: &mut ItemCache<'_>,
        slice: u32,
    ) {
        let job = job(self.jobs, index);
        let (window, view, mut room) = (job.window(), job.view.as_ref(), [0; run::VALUE_BYTES_MAX]);
        let end = window.len().min(from + (slice * ITEMS_PER_UNIT) as usize);
        let mut result = Ok(());
        for nth in from..end {
            let (key, value) = window.get(nth);
            let Value::Bytes(bytes) = value else { unreachable!("the window has no tombstones") };
            let bytes = view.map_or(bytes, |view| shown_value(view, key, bytes, &mut room));
            result = result.and_then(|()| items.fill_item(id, &shown_key(view, key), bytes));
        }
        let complete = end == window.len();
        if complete {
            result =
                result.and_then(|()| items.fill_end(id, &shown_key(view, &window.range().last)));
        }
        match result {
            Ok(()) if complete => self.end(index, Ok(())),
            Ok(()) => self.slots[index].phase = Phase::Inserting(end),
            Err(FillEnd::Stale) => return self.on_stale(index),
            Err(FillEnd::Order | FillEnd::TooLong) => {
                unreachable!("a window is in order, and its values fit")
            }
        }
        self.counters.items += (end - from) as u64;
    }

    /// Ends a fill that the item cache has made stale.
    fn on_stale(&mut self, index: usize) {
        self.counters.overtaken += 1;
        let slot = &mut self.slots[index];
        slot.stale_key = Some(slot.at);
        self.end(index, Ok(()));
    }

    fn end(&mut self, index: usize, result: Result<(), Error>) {
        job(self.jobs, index).reset(&mut self.cache);
        let slot = &mut self.slots[index];
        (slot.phase, slot.id) = (Phase::Done(result), None);
    }

    /// The next event.
    pub fn poll_event(&mut self) -> Option<ReaderEvent> {
        if self.is_idle() && !self.needs_root {
            return None;
        }
        if let Some(event) = self.slots.iter_mut().find_map(Slot::poll_event) {
            return Some(event);
        }
        self.has_fills = self.slots.iter().any(|slot| slot.phase != Phase::Free);
        if let Search::Over(result) = self.search {
            self.search = Search::Idle;
            return Some(ReaderEvent::Searched(result));
        }
        if let Search::Scanned(result) = self.search {
            self.search = Search::ResultReady;
            if result.is_err() {
                self.end_scan();
            }
            return Some(ReaderEvent::Scanned(result));
        }
        self.poll_root_request().then_some(ReaderEvent::RootWanted)
    }

    /// Whether to request the leader's root now. Marks the request as outstanding.
    fn poll_root_request(&mut self) -> bool {
        let newest = self.newest.as_ref();
        let due = self.jobs.iter().flatten().any(|job| job.needs_root_request(newest));
        if self.root_requested || !due && !self.needs_root {
            return false;
        }
        (self.root_requested, self.needs_root) = (true, false);
        self.jobs.iter_mut().flatten().for_each(Job::on_root_requested);
        self.counters.roots_asked += 1;
        true
    }

    /// The next read to submit. Its completion must be given to
    /// [`handle_completion`](Self::handle_completion).
    pub fn poll_request(&mut self) -> Option<BlockRequest<'m>> {
        let request = self.cache.poll_transfer();
        self.counters.reads += u64::from(request.is_some());
        request
    }

    /// Handles a completed read.
    pub fn handle_completion(&mut self, completion: Completion<'m>) {
        self.cache.handle_completion(completion);
    }

    /// Caches a block of a run that this client has written.
    pub fn adopt(&mut self, block: &Block) {
        self.cache.adopt(block);
    }

    /// Caches the blocks that the leader has forwarded.
    pub fn adopt_packed(&mut self, blocks: PackedBlocks<'_>) {
        blocks.for_each(|block| self.cache.adopt_packed(&block));
    }

    /// The cached blocks.
    pub(super) fn cache(&self) -> &Cache<'m> {
        &self.cache
    }

    /// The next block whose read has failed. A stale root may explain the failure.
    pub fn poll_bad_block(&mut self) -> Option<BadBlock> {
        self.cache.poll_bad_block()
    }

    /// Number of reads in flight.
    #[must_use]
    pub fn in_flight(&self) -> u32 {
        self.cache.in_flight()
    }
}

impl Slot {
    /// Restricts the fill to this range, and queues events for the requested keys outside it.
    fn narrow(&mut self, to: &Range) {
        let Range { first, last } = self.wanted;
        if let Some(below) = predecessor(&to.first).filter(|below| first <= *below) {
            let removed = Range { first, last: below.min(last) };
            self.dropped[0] =
                Some(self.dropped[0].map_or(removed, |before| hull(&before, &removed)));
        }
        if let Some(above) = successor(&to.last).filter(|above| *above <= last) {
            let removed = Range { first: above.max(first), last };
            self.dropped[1] =
                Some(self.dropped[1].map_or(removed, |before| hull(&before, &removed)));
        }
        self.wanted = Range { first: first.max(to.first), last: last.min(to.last) };
    }

    fn poll_event(&mut self) -> Option<ReaderEvent> {
        if let Some(range) = self.dropped.iter_mut().find_map(Option::take) {
            return Some(ReaderEvent::Filled { range });
        }
        let Phase::Done(result) = self.phase else { return None };
        self.phase = Phase::Free;
        let (at, range) = (self.at, self.wanted);
        Some(match result {
            Ok(()) => ReaderEvent::Filled { range },
            Err(error) => ReaderEvent::Failed { at, range, error },
        })
    }
}

fn job<'a, 'm>(jobs: &'a mut [Option<Job<'m>>], index: usize) -> &'a mut Job<'m> {
    jobs[index].as_mut().expect("every job is allocated")
}

/// The extent of a fill: see the module documentation.
fn reach(at: &Key, range: &Range) -> Reach {
    if *at == range.first && range.first < range.last { Reach::Wide } else { Reach::Point }
}

#[cfg(test)]
mod tests;
