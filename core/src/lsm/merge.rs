//! The k-way merge of a compaction, which keeps only the newest version of each key.
//!
//! ```text
//!          begin                     all items taken             the last block is out
//!   Idle ---------> Merging ------------------------> Finishing -----------------------> Done
//!                     ^  |  the run is full, or the tail begins   |
//!                     |  +--------------------------------------> |
//!                     +-------------------------------------------+ more items
//! ```
//!
//! # Invariants
//!
//! * A merge has no visible effect until its [`change`](Merge::change) is applied, so it can be
//!   abandoned at any point.
//! * `inputs` holds the upper runs from newest to oldest, followed by the disjoint runs of the
//!   target level. For equal keys, the earliest input wins.
//! * Tombstones are dropped only with `drop_tombstones`, which the picker sets if no older version
//!   can exist in a deeper level.
//! * Keys after `tail_after` (the *tail*) stay in their source level, including tombstones. The
//!   output for the target level ends there, before the next run of that level.
//! * An output fits in its extent. The outputs of one level are disjoint.
//! * Only item blocks are read, so a merge replaces a run's bad index, filter or parity block. It
//!   also replaces a bad item block that the cache can recover.
//! * A step pins at most one block per source and saves its position as indexes in `sources`, so no
//!   block has to stay cached between steps.
//! * Each source is read ahead, in requests of up to [`READAHEAD_MAX`] blocks. A block leaves the
//!   cache when it is used up, so that a fast source does not evict the readahead of a slow one.
//!
//! The caller picks the inputs, supplies the output space and performs the writes.

use super::build::{BuildSpace, FILTER_BLOCKS_MAX, Refused, RunBuilder, Sealed, filter_blocks};
use super::manifest::{CHANGE_MAX, Change, Run};
use super::picker::{LOWERS_MAX, Pick, UPPERS_MAX};
use crate::arena::{Arena, ArenaFull};
use crate::block::{Cache, FrameId, Pins};
use crate::error::{Corruption, Error, Stop};
use crate::format::block::{Magic, Volume};
use crate::format::extent::Extent;
use crate::format::key::KeyBytes;
use crate::format::run::{Items, SEGMENT_BLOCKS, Value};
use crate::format::{Block, RunId};
use crate::mutant;
use heapless::Vec;

/// Maximum number of blocks that one merge step pins.
pub const PINS_PER_MERGE: u32 = UPPERS_MAX as u32 + 1;
/// Maximum number of buffers that a merge can hold.
pub const POOL_MAX: usize = 127;
/// The buffers of a merge where memory is scarce: a run's filter, an item block, and spares so that
/// blocks can be written while others are filled.
pub const POOL_SMALL: usize = FILTER_BLOCKS_MAX + 6;
/// Minimum number of buffers; with fewer, a merge stalls.
pub const POOL_MIN: usize = FILTER_BLOCKS_MAX + 2;
/// Maximum number of a source's blocks that are read together.
pub const READAHEAD_MAX: u32 = 64;
/// Minimum number of blocks in a read that begins before its first block is needed.
const EARLY_READ_MIN: u16 = 16;
const INPUTS_MAX: usize = UPPERS_MAX + LOWERS_MAX;

/// The next action that a merge needs from its caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub enum Progress {
    /// Call [`Merge::step`] again.
    Step,
    /// Call [`Merge::poll_write`] until it returns `None`, then step again.
    Write,
    /// Supply a buffer with [`Merge::give_block`], for instance once a write has completed.
    Block,
    /// Supply an extent for another output run with [`Merge::give_space`].
    Space,
    /// Apply [`Merge::change`] once all writes have completed and are flushed.
    Change,
}

/// Error: the merge already has the maximum number of output extents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OutputsFull;

/// A cursor over consecutive input runs whose items are in key order.
#[derive(Debug, Clone, Copy)]
struct Source {
    /// The index in `inputs` of the current run, and the index after the source's last run.
    input: usize,
    end: usize,
    /// The position of the next item.
    block: u16,
    item: u16,
}

/// A key as a pair of integers with the same ordering.
type Order = (u128, u128);

/// A `tail_after` that no key exceeds.
const NO_TAIL: Order = (u128::MAX, u128::MAX);

/// The next item of a source.
struct Head<'c> {
    /// The index of the source, and the items of its current block.
    source: usize,
    items: Items<'c>,
    item: (&'c KeyBytes, Value<'c>),
    /// The item's key, in the form used to compare sources.
    order: Order,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Idle,
    Merging,
    Finishing,
    Done,
}

/// The state of a merge. Carved once and reused for successive compactions.
pub struct Merge<'m> {
    volume: Volume,
    filter_key: [u8; 16],
    phase: Phase,
    inputs: Vec<Run, INPUTS_MAX>,
    sources: Vec<Source, { UPPERS_MAX + 1 }>,
    /// The source level, the target level, and the order number of the newest input.
    level: u8,
    target: u8,
    order: u64,
    /// Keys after this one form the tail.
    tail_after: Order,
    in_tail: bool,
    drop_tombstones: bool,
    /// The last key consumed; 0 before the first.
    last: Order,
    grants: Vec<(RunId, Extent), CHANGE_MAX>,
    grants_used: usize,
    outputs: Vec<Run, CHANGE_MAX>,
    space: Option<BuildSpace<'m>>,
    builder: Option<RunBuilder<'m>>,
    builder_items: u64,
    sealed: Option<Sealed<'m>>,
    pool: Vec<&'m mut Block, POOL_MAX>,
    readahead_frames: u32,
}

impl<'m> Merge<'m> {
    /// Carves a merge without block buffers. `filter_key` is the volume's `name_key`.
    pub fn carve(
        arena: &mut Arena<'m>,
        volume: &Volume,
        filter_key: &[u8; 16],
    ) -> Result<Merge<'m>, ArenaFull> {
        Ok(Merge::new(BuildSpace::carve(arena)?, volume, filter_key))
    }

    /// Like [`carve`](Self::carve), but infallible, so that this large value can be built in place.
    #[must_use]
    pub fn new(space: BuildSpace<'m>, volume: &Volume, filter_key: &[u8; 16]) -> Merge<'m> {
        Merge {
            volume: *volume,
            filter_key: *filter_key,
            phase: Phase::Idle,
            inputs: Vec::new(),
            sources: Vec::new(),
            level: 0,
            target: 0,
            order: 0,
            tail_after: NO_TAIL,
            in_tail: false,
            drop_tombstones: false,
            last: (0, 0),
            grants: Vec::new(),
            grants_used: 0,
            outputs: Vec::new(),
            space: Some(space),
            builder: None,
            builder_items: 0,
            sealed: None,
            pool: Vec::new(),
            readahead_frames: 0,
        }
    }

    /// Lets it read ahead into this many frames of its cache, for all sources together.
    pub fn set_readahead(&mut self, frames: u32) {
        self.readahead_frames = frames;
    }

    /// Starts merging the runs of `pick`.
    pub fn begin(&mut self, pick: &Pick) {
        assert!(
            self.builder.is_none() && self.sealed.is_none(),
            "the previous merge has not ended"
        );
        self.inputs.clear();
        self.sources.clear();
        for run in pick.uppers.iter().chain(&pick.lowers) {
            self.inputs.push(*run).expect("the picker's limits fit");
        }
        let uppers = pick.uppers.len();
        self.inputs[..uppers].sort_unstable_by_key(|run| core::cmp::Reverse(run.rank()));
        mutant!(OlderVersionKept => self.inputs[..uppers].reverse());
        let source = |input, end| Source { input, end, block: 0, item: 0 };
        self.sources.extend((0..uppers).map(|input| source(input, input + 1)));
        if !pick.lowers.is_empty() {
            self.sources.extend([source(uppers, self.inputs.len())]);
        }
        self.order = pick
            .uppers
            .iter()
            .map(|run| run.order)
            .max()
            .expect("a merge has at least one upper run");
        (self.level, self.target) = (pick.uppers[0].level, pick.target);
        self.tail_after = pick.tail_after.map_or(NO_TAIL, |after| after.numbers());
        self.in_tail = false;
        self.drop_tombstones = pick.drop_tombstones;
        (self.last, self.phase) = ((0, 0), Phase::Merging);
        self.grants.clear();
        self.outputs.clear();
        self.grants_used = 0;
    }

    /// Adds a buffer to the merge's pool.
    pub fn give_block(&mut self, block: &'m mut Block) {
        self.pool.push(block).map_err(drop).expect("more memory than a merge can hold");
    }

    /// Supplies an extent of at most one segment for the output run `run`. Shorter extents produce
    /// more runs, and inputs and outputs together cannot exceed [`CHANGE_MAX`].
    pub fn give_space(&mut self, run: RunId, extent: Extent) -> Result<(), OutputsFull> {
        assert!(extent.len() <= SEGMENT_BLOCKS);
        if self.inputs.len() + self.grants.len() >= CHANGE_MAX {
            return Err(OutputsFull);
        }
        self.grants.push((run, extent)).map_err(|_| OutputsFull)
    }

    /// The next block to write. Return its buffer with [`give_block`](Self::give_block).
    pub fn poll_write(&mut self) -> Option<Sealed<'m>> {
        self.sealed.take()
    }

    /// Merges at most `budget` more items.
    ///
    /// Restartable: may stop to wait for a block. If it fails because an input cannot be read, the
    /// caller must [abandon](Self::abandon) the merge.
    pub fn step(
        &mut self,
        budget: u32,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<Progress, Stop> {
        if self.sealed.is_some() {
            return Ok(Progress::Write);
        }
        match self.phase {
            Phase::Merging => self.merge(budget, cache, pins),
            Phase::Finishing => Ok(self.finish()),
            Phase::Idle | Phase::Done => Ok(Progress::Change),
        }
    }

    /// The manifest change of a completed merge.
    #[must_use]
    pub fn change(&self) -> Change<'_> {
        assert!(self.phase == Phase::Done, "the merge is not done");
        Change { remove: &self.inputs, add: &self.outputs }
    }

    /// The runs that are being merged.
    #[must_use]
    pub fn inputs(&self) -> &[Run] {
        &self.inputs
    }

    /// The supplied blocks that belong to no output run. Until the merge is done, that is all of
    /// them.
    pub fn unused(&self) -> impl Iterator<Item = Extent> {
        self.grants.iter().filter_map(|(run, extent)| {
            let output = self.outputs.iter().find(|output| output.id() == *run);
            let used = output.filter(|_| self.phase == Phase::Done);
            let used = used.map_or(0, |output| output.entry.blocks());
            let rest = Extent::new(extent.start().plus(used), extent.len() - used);
            (!rest.is_empty()).then_some(rest)
        })
    }

    /// Aborts the merge; its output is garbage. The caller must not reuse the space until the last
    /// write has completed.
    pub fn abandon(&mut self) {
        self.drop_builder();
        if let Some(sealed) = self.sealed.take() {
            self.give_block(sealed.block);
        }
        self.phase = Phase::Idle;
        self.outputs.clear();
    }

    fn drop_builder(&mut self) {
        if let Some(builder) = self.builder.take() {
            let (space, blocks) = builder.abandon();
            self.space = Some(space);
            blocks.into_iter().for_each(|block| self.give_block(block));
        }
    }

    /// Consumes items until an input block ends, the budget is spent, or a resource is needed.
    fn merge(
        &mut self,
        budget: u32,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<Progress, Stop> {
        self.read_ahead(cache);
        let mark = pins.mark();
        let mut frames = Vec::<(usize, FrameId), { UPPERS_MAX + 1 }>::new();
        for (number, source) in self.sources.iter().enumerate() {
            if source.input < source.end {
                let run = self.inputs[source.input].place();
                let frame = cache.get_items(&run.items(source.block), run.stripe(), pins)?;
                frames.push((number, frame)).expect("one for each source");
            }
        }
        cache.drop_leftovers(pins);
        pins.drop_to(mark);
        if frames.is_empty() {
            return Ok(self.end());
        }
        let mut heads = Vec::<Head<'_>, { UPPERS_MAX + 1 }>::new();
        for (number, frame) in frames {
            heads.extend([self.head(number, cache.block(frame))?]);
        }
        let mut left = budget;
        while left > 0 {
            let (first, others) = least(&heads);
            // While this source's keys are below all others, skip comparing the other sources.
            loop {
                let Head { item: (key, value), order, .. } = heads[first];
                if let Some(progress) = self.take(order, key, &value) {
                    return Ok(progress);
                }
                (self.last, left) = (order, left - 1);
                let mut block_ends = self.advance(&mut heads[first]);
                if order == others {
                    // Skip older versions of the key, which can only be in later sources.
                    let older = heads[first + 1..].iter_mut().filter(|head| head.order == order);
                    older.for_each(|head| block_ends |= self.advance(head));
                }
                if block_ends {
                    return Ok(Progress::Step);
                }
                if left == 0 || heads[first].order >= others {
                    break;
                }
            }
        }
        Ok(Progress::Step)
    }

    /// Drops the block that each source has used up, and reads ahead of those that have used half
    /// of their readahead, or all of a short one.
    fn read_ahead(&self, cache: &mut Cache<'_>) {
        let share = self.readahead_frames / self.sources.len() as u32;
        let depth = share.clamp(1, READAHEAD_MAX) as u16;
        let lead = (depth / 2).min(depth.saturating_sub(EARLY_READ_MIN));
        for source in self.sources.iter().filter(|it| it.input < it.end && it.item == 0) {
            let run = self.inputs[source.input].place();
            if source.block > 0 {
                cache.forget_run(&run.items(source.block - 1));
            }
            let ahead = (source.block + lead).min(run.item_blocks() - 1);
            if cache.has_run(&run.items(source.block)) && cache.has_run(&run.items(ahead)) {
                continue;
            }
            for at in (source.block..run.item_blocks()).take(depth.into()).map(|it| run.items(it)) {
                if !cache.is_known_bad(&at) {
                    cache.hint_run(&at, Magic::RunItems);
                }
            }
        }
    }

    /// Returns the next item of a source from `block`. A valid checksum does not prove valid
    /// contents, so this also checks that the keys ascend and lie within the run's range.
    fn head<'c>(&self, number: usize, block: &'c Block) -> Result<Head<'c>, Error> {
        let source = &self.sources[number];
        let run = &self.inputs[source.input];
        let items = Items::opened(block);
        let item = items.get(source.item);
        let head = Head { source: number, items, order: item.0.numbers(), item };
        let (range, last) = (run.range(), items.get(items.count() - 1).0);
        let what = if head.order <= self.last {
            Corruption::Order
        } else if !range.contains(item.0) || !range.contains(last) {
            Corruption::Mismatch
        } else {
            return Ok(head);
        };
        Err(Error::Corrupt { blkno: run.place().items(source.block).blkno, what })
    }

    /// Consumes one item, or returns what is needed before it can be consumed.
    fn take(&mut self, order: Order, key: &KeyBytes, value: &Value<'_>) -> Option<Progress> {
        if !self.in_tail && order > self.tail_after {
            if self.builder.is_some() {
                return Some(self.begin_finishing());
            }
            self.in_tail = true;
        }
        if *value == Value::Tombstone && self.drop_tombstones && !self.in_tail {
            return None;
        }
        if self.builder.is_none()
            && let Some(missing) = self.start_output()
        {
            return Some(missing);
        }
        let builder = self.builder.as_mut().expect("started");
        match builder.push(key, value) {
            Ok(()) => {
                self.builder_items += 1;
                None
            }
            Err(Refused::Block) => {
                let Some(block) = self.pool.pop() else { return Some(Progress::Block) };
                self.sealed = builder.turn(block);
                Some(if self.sealed.is_some() { Progress::Write } else { Progress::Step })
            }
            Err(Refused::Full) if self.builder_items == 0 => {
                // An extent that can't hold even one item.
                self.drop_builder();
                Some(Progress::Step)
            }
            Err(Refused::Full) => Some(self.begin_finishing()),
        }
    }

    /// Starts the next output run, or returns the resource that is missing.
    fn start_output(&mut self) -> Option<Progress> {
        let Some(&(run, extent)) = self.grants.get(self.grants_used) else {
            return Some(Progress::Space);
        };
        let items: u64 = self.inputs.iter().map(|run| u64::from(run.entry.items.get())).sum();
        let blocks: u64 =
            self.inputs.iter().map(|run| u64::from(run.entry.item_blocks.get())).sum();
        let items = (items * extent.len()).div_ceil(blocks.max(1)).min(items);
        let filter = filter_blocks(items);
        if self.pool.len() < filter {
            return Some(Progress::Block);
        }
        let first = self.pool.len() - filter;
        let mut memory = Vec::<&'m mut Block, FILTER_BLOCKS_MAX>::new();
        while self.pool.len() > first {
            memory.extend(self.pool.pop());
        }
        let space = self.space.take().expect("one output at a time");
        let (volume, key) = (&self.volume, &self.filter_key);
        self.builder = Some(RunBuilder::new(volume, key, run, extent, space, memory));
        (self.builder_items, self.grants_used) = (0, self.grants_used + 1);
        None
    }

    /// Advances a source past its current item. Returns whether that was the last of its block.
    fn advance(&mut self, head: &mut Head<'_>) -> bool {
        let source = &mut self.sources[head.source];
        source.item += 1;
        if source.item < head.items.count() {
            head.item = head.items.get(source.item);
            head.order = head.item.0.numbers();
            return false;
        }
        (source.item, source.block) = (0, source.block + 1);
        if source.block == self.inputs[source.input].place().item_blocks() {
            (source.block, source.input) = (0, source.input + 1);
        }
        true
    }

    /// Handles the end of all inputs.
    fn end(&mut self) -> Progress {
        if self.builder.is_some() {
            return self.begin_finishing();
        }
        self.phase = Phase::Done;
        Progress::Change
    }

    /// Starts finishing the current output. Its filter is trimmed, because dropping deleted items
    /// and their tombstones often leaves far fewer items than the inputs had.
    fn begin_finishing(&mut self) -> Progress {
        let builder = self.builder.as_mut().expect("an output was begun");
        builder.trim().into_iter().for_each(|block| self.give_block(block));
        self.phase = Phase::Finishing;
        Progress::Step
    }

    /// Produces the next of the output's remaining blocks.
    fn finish(&mut self) -> Progress {
        let Some(block) = self.pool.pop() else { return Progress::Block };
        let builder = self.builder.as_mut().expect("an output is being finished");
        let (sealed, unused) = builder.finish(block);
        if let Some(unused) = unused {
            self.give_block(unused);
        }
        if sealed.is_some() {
            self.sealed = sealed;
            return Progress::Write;
        }
        let (entry, space) = self.builder.take().expect("checked above").entry();
        self.space = Some(space);
        let level = if self.in_tail { self.level } else { self.target };
        self.outputs.push(Run::new(level, self.order, entry)).expect("no more than were granted");
        self.phase = Phase::Merging;
        Progress::Step
    }
}

/// Returns the index of the first head with the smallest key, and the smallest key of all other
/// heads.
fn least(heads: &[Head<'_>]) -> (usize, Order) {
    let (mut first, mut others) = (0, (u128::MAX, u128::MAX));
    for (at, head) in heads.iter().enumerate().skip(1) {
        if head.order < heads[first].order {
            (first, others) = (at, heads[first].order);
        } else {
            others = others.min(head.order);
        }
    }
    (first, others)
}
