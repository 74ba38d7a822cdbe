//! The stack of runs that holds the open transaction's logged items.
//!
//! Each entry adds one run, which absorbs the runs on top of the stack that are no larger than it,
//! like the carry of a binary counter. So n entries leave about log n runs, and copy each item
//! about log n times. The dirty items stay in the item cache; only their keys are kept here.
//!
//! # Invariants
//!
//! * For each logged key, the topmost run that contains it has its version as of the last entry.
//! * `runs` holds at most as many runs as a transaction may have.

use crate::arena::{Arena, ArenaFull};
use crate::client::items::key::FIRST;
use crate::client::items::{ItemCache, Key, UNLOGGED_MAX};
use crate::client::run_blocks::RunBlocks;
use crate::format::RunId;
use crate::format::block::Volume;
use crate::format::extent::Extent;
use crate::format::run::FILTER_ITEMS;
use crate::format::super_block::Super;
use crate::format::wire::message::{RUNS_MAX, RunRecord};
use crate::lsm::build::{BuildSpace, RunBuilder};
use heapless::Vec;

/// Maximum blocks of a run. A run is built in one step, during which all changes wait.
pub(super) const RUN_BLOCKS_MAX: u32 = 64;
/// Maximum keys in all runs together.
const KEYS_MAX: u32 = 4 * UNLOGGED_MAX;
/// This many items usually fit one block, so absorbing them costs no extra I/O.
const ITEMS_FEW: usize = 40;

// One filter block suffices.
const _: () = assert!(UNLOGGED_MAX <= FILTER_ITEMS);

/// The changes do not fit. The stack is unusable until it is cleared.
#[derive(Debug, Clone, Copy)]
pub(super) struct Overflow;

/// The logged runs and their keys.
pub(super) struct Stack<'m> {
    volume: Volume,
    filter_key: [u8; 16],
    space: Option<BuildSpace<'m>>,
    /// Oldest first.
    runs: Vec<RunRecord, RUNS_MAX>,
    /// The keys of all runs, concatenated in run order.
    keys: &'m mut [Key],
}

impl<'m> Stack<'m> {
    pub(super) fn carve(arena: &mut Arena<'m>, volume: &Super) -> Result<Stack<'m>, ArenaFull> {
        Ok(Stack {
            volume: volume.volume(),
            filter_key: volume.fields().name_key,
            space: Some(BuildSpace::carve(arena)?),
            runs: Vec::new(),
            keys: arena.slice(KEYS_MAX, |_| FIRST)?,
        })
    }

    pub(super) fn runs(&self) -> &[RunRecord] {
        &self.runs
    }

    pub(super) fn clear(&mut self) {
        self.runs.clear();
    }

    /// Whether the stack is nearly full.
    pub(super) fn is_nearly_full(&self) -> bool {
        self.keys_used() > (KEYS_MAX - UNLOGGED_MAX) as usize
    }

    fn keys_used(&self) -> usize {
        self.runs.iter().map(items_of).sum()
    }

    /// Builds a run of all changes since the last one, at the start of `room`. Returns its size in
    /// blocks: 0 if nothing has changed.
    pub(super) fn push(
        &mut self,
        items: &mut ItemCache<'_>,
        id: RunId,
        room: Extent,
        blocks: &mut RunBlocks<'m>,
    ) -> Result<u64, Overflow> {
        let used = self.keys_used();
        let mut count = items.take_unlogged(&mut self.keys[used..]).ok_or(Overflow)?;
        if count == 0 {
            return Ok(0);
        }
        while let Some(top) = self.runs.last().map(items_of)
            && (self.runs.is_full() || absorbs(count, top))
        {
            self.runs.pop();
            count += top;
        }
        let first = self.keys_used();
        let keys = &mut self.keys[first..][..count];
        keys.sort_unstable();
        let (room, _) = room.split(RUN_BLOCKS_MAX.into());
        let (space, filter) = (self.space.take().expect("one run at a time"), [blocks.take()]);
        let mut builder = RunBuilder::new(&self.volume, &self.filter_key, id, room, space, filter);
        let mut kept = 0;
        for at in 0..count {
            if kept > 0 && keys[kept - 1] == keys[at] {
                continue;
            }
            let Some(item) = items.log(&keys[at]) else { continue };
            if !blocks.push(&mut builder, &item) {
                self.space = Some(blocks.abandon(builder));
                return Err(Overflow);
            }
            keys[kept] = item.key;
            kept += 1;
        }
        let (run, space) = blocks.finish(builder);
        self.space = Some(space);
        self.runs.push(RunRecord::new(&run)).expect("a full stack was popped");
        Ok(run.blocks())
    }
}

fn items_of(run: &RunRecord) -> usize {
    run.entry.items.get() as usize
}

/// Whether a new run of `new` items absorbs the run of `top` items below it.
fn absorbs(new: usize, top: usize) -> bool {
    new + top <= ITEMS_FEW || (top <= new && new + top <= UNLOGGED_MAX as usize)
}
