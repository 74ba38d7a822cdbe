//! The job that applies queued additions and drops to the [counts](crate::format::references) of
//! shared blocks, and frees the blocks whose count reaches 0, unless snapshots hold them. It
//! passes [exposed](super::exposed) blocks on to the quarantine.
//!
//! # Invariants
//!
//! * Entries are applied in the order of the queue. One that cannot be read or applied stops the
//!   job until the next commit: after a skipped addition, a drop would free blocks in use.
//! * One plan changes the records, frees their blocks and shortens the entry.
//! * While the job progresses and has more than [`QUEUED_MAX`] entries left, transactions with
//!   further entries are throttled.

mod recount;
pub(in crate::server) mod runs;
pub(in crate::server) mod unshare;

use super::exposed::ExposedBlocks;
use super::freed::has_budget;
use super::freed_regions::FreedRegions;
use super::table::Slot;
use super::transaction::parse_transaction;
use super::{Context, Halt, Progress};
use crate::error::{Corruption, Error, Stop};
use crate::format::extent::Extent;
use crate::format::records::{BlockKey, FreedKey, LIST_MAX};
use crate::format::references::{Hold, SharedExtent, SharedValue, queued};
use crate::format::snapshots::Era;
use crate::format::wire::message::{Pool, PoolPart, PoolPartRecord, PoolParts};
use crate::format::{BlockNo, CommitNo};
use crate::mutant;
use crate::server::counters::Counters;
use crate::store::edits::{Edits, TreeKey};
use crate::store::trees::Trees;
use heapless::Vec;
use recount::{NEW_MAX, Recount, Window};
use zerocopy::{FromBytes, IntoBytes};

/// The length of the queue above which it is not extended. An entry may need two records of 30
/// bytes, in mirrored nodes that are half full. So all need at most 256 blocks, which is half of
/// what the smallest volume has between its floors for splits and for deletes.
const QUEUED_MAX: u64 = 4096;

type List = Vec<PoolPartRecord, LIST_MAX>;

/// The progress of the job.
#[derive(Debug, Default)]
pub(in crate::server) struct ReferenceDrain {
    /// It waits for the next commit.
    is_over: bool,
    /// Its last step has failed.
    is_stopped: bool,
    /// Its steps in this commit.
    steps: u32,
    /// A step has added records.
    has_grown: bool,
    /// The commit that queued the last list which it has read.
    reached: CommitNo,
}

impl ReferenceDrain {
    /// Called when a commit is confirmed, so that the next one can be joined.
    pub(in crate::server) fn on_confirmed(&mut self) {
        (self.is_over, self.steps) = (false, 0);
    }

    /// Called when a step has failed.
    pub(in crate::server) fn on_refused(&mut self) {
        (self.is_over, self.is_stopped) = (true, true);
    }

    /// Whether it has work for the open commit.
    pub(in crate::server) fn is_due(&self, trees: &Trees) -> bool {
        !self.is_over && !trees.references.is_empty()
    }

    /// Whether it has entries, and can apply them.
    pub(in crate::server) fn is_progressing(&self, trees: &Trees) -> bool {
        !self.is_stopped && !trees.references.is_empty()
    }

    /// Whether it has applied all entries that were queued up to this commit.
    pub(in crate::server) fn has_applied(&self, commit: CommitNo, trees: &Trees) -> bool {
        trees.references.is_empty() || self.reached > commit
    }

    /// Whether it has added records since the last call.
    pub(in crate::server) fn take_growth(&mut self) -> bool {
        core::mem::take(&mut self.has_grown)
    }

    /// Whether this transaction must wait for the queue to shrink.
    pub(in crate::server) fn throttles(&self, slot: &Slot<'_>, trees: &Trees) -> bool {
        trees.queued_references > QUEUED_MAX
            && self.is_progressing(trees)
            && parse_transaction(&slot.payload[..slot.payload_len])
                .is_ok_and(|it| it.freed.iter().any(|part| part.pool.is_reference()))
    }

    /// Applies the first entry, or its beginning, if the commit has room for that.
    pub(in crate::server) fn step(
        &mut self,
        cx: &mut Context<'_, '_>,
        counters: &mut Counters,
        regions: &mut FreedRegions,
        exposed: &mut ExposedBlocks,
    ) -> Result<Progress, Halt> {
        let head = if has_budget(self.steps, cx) { first_list(cx)? } else { None };
        let Some((key, entry, mut list)) = head else {
            self.is_over = true;
            return Ok(Progress::Done);
        };
        self.reached = CommitNo(key.commit.get());
        if entry.pool == Pool::DropRun {
            runs::apply_drops(cx, key, &list)?;
            (self.steps, self.is_stopped) = (self.steps + 1, false);
            return Ok(Progress::More);
        }
        if entry.pool == Pool::Exposed {
            let dequeue = |count: usize| {
                let mut edits = Edits::default();
                shorten(key, &list[count..], &mut edits);
                edits
            };
            let entries = PoolParts::new(&list).expect("it was parsed").iter();
            let (count, is_twice) = exposed.quarantine(cx, entries, dequeue)?;
            let queued = &mut cx.store.trees.queued_references;
            *queued = queued.saturating_sub(count as u64);
            counters.freed_twice += u64::from(is_twice);
            (self.steps, self.is_stopped) = (self.steps + 1, false);
            return Ok(Progress::More);
        }
        let hold = hold_for(entry, &cx.store.trees);
        let mut recount = Recount::plan(records_near(cx, entry.extent())?, entry, hold);
        match recount.rest {
            Some(rest) => list[0] = PoolPartRecord::new(rest),
            None => _ = list.remove(0),
        }
        match apply(cx, &recount, key, &list) {
            // As in a freed list, the blocks were freed twice, and their owner is unknown.
            Err(Stop::Fail(Error::Exists)) if recount.freed.take().is_some() => {
                apply(cx, &recount, key, &list)?;
                counters.freed_twice += 1;
            }
            result => result?,
        }
        recount.freed.into_iter().for_each(|extent| regions.mark(extent));
        counters.freed_twice += u64::from(recount.is_dropped_twice);
        self.has_grown |= recount.new.len() > recount.old.len();
        (self.steps, self.is_stopped) = (self.steps + 1, false);
        Ok(Progress::More)
    }
}

/// What keeps the blocks of this drop from being freed, if it is their last.
fn hold_for(PoolPart { pool, birth, .. }: PoolPart, trees: &Trees) -> Option<Hold> {
    mutant!(HeldBlocksFreed if pool == Pool::Drop => return None);
    let hold = Hold { birth, death: trees.era, is_run: pool == Pool::DropRun };
    mutant!(DeathAtFirstSnapshot => let hold = Hold { death: Era(birth.0 + 1), ..hold });
    (birth < trees.horizon).then_some(hold)
}

/// Adds the edit that leaves these entries of a list.
fn shorten<'a>(key: FreedKey, rest: &'a [PoolPartRecord], edits: &mut Edits<'a>) {
    match rest.is_empty() {
        true => edits.delete(TreeKey::References(key)),
        false => edits.replace(TreeKey::References(key), rest.as_bytes()),
    }
}

/// Updates the root's sums, after the `old` records were replaced.
pub(in crate::server) fn count_records(
    old: &[SharedExtent],
    new: &[SharedExtent],
    trees: &mut Trees,
) {
    let replace = |sum: u64, blocks: fn(&SharedExtent) -> u64| {
        let without = old.iter().map(blocks).fold(sum, u64::wrapping_sub);
        new.iter().map(blocks).fold(without, u64::wrapping_add)
    };
    trees.saved_blocks = replace(trees.saved_blocks, SharedExtent::saved_blocks);
    trees.held_blocks = replace(trees.held_blocks, SharedExtent::held_blocks);
}

/// The key of the first list, its first entry, and all its entries.
fn first_list(cx: &mut Context<'_, '_>) -> Result<Option<(FreedKey, PoolPart, List)>, Stop> {
    let (trees, cache) = (&cx.store.trees, &mut cx.store.cache);
    let Some(item) = trees.references.first(cache, cx.pins)? else { return Ok(None) };
    let corrupt = |what| Error::Corrupt { blkno: item.leaf, what };
    let key = FreedKey::read_from_bytes(item.key).map_err(|_| corrupt(Corruption::Bounds))?;
    let parts = queued(item.value, cx.volume_blocks).map_err(corrupt)?;
    let first = parts.iter().next().expect("a list is not empty");
    Ok(Some((key, first, List::from_slice(parts.records()).expect("a list is bounded"))))
}

/// The first records that overlap or adjoin these blocks.
fn records_near(cx: &mut Context<'_, '_>, blocks: Extent) -> Result<Window, Stop> {
    let (trees, cache) = (&cx.store.trees, &mut cx.store.cache);
    let (mut window, mut from) = (Window::new(), BlockNo(blocks.start().0 - 1));
    while !window.is_full()
        && from <= blocks.end()
        && let Some(item) = trees.shared.next(BlockKey::at(from).as_bytes(), cache, cx.pins)?
    {
        let corrupt = |what| Error::Corrupt { blkno: item.leaf, what };
        let record =
            SharedExtent::parse(item.key, item.value, cx.volume_blocks).map_err(corrupt)?;
        if !window.is_empty() && record.extent.start() < from {
            return Err(corrupt(Corruption::Order).into());
        }
        if record.extent.start() <= blocks.end() {
            window.push(record).expect("it is not full");
        }
        from = record.extent.end();
    }
    Ok(window)
}

/// Stores a recount, and what it leaves of the first list.
fn apply(
    cx: &mut Context<'_, '_>,
    recount: &Recount,
    key: FreedKey,
    list: &[PoolPartRecord],
) -> Result<(), Stop> {
    let Recount { old, new, freed, rest, .. } = recount;
    let values: Vec<SharedValue, NEW_MAX> = new.iter().map(SharedExtent::emit).collect();
    let mut edits = cx.store.edits();
    for gone in old.iter().filter(|old| new.iter().all(|new| new.key() != old.key())) {
        edits.delete(TreeKey::Shared(gone.key()));
    }
    for (record, value) in new.iter().zip(&values).filter(|(record, _)| !old.contains(record)) {
        edits.put(TreeKey::Shared(record.key()), value.as_bytes());
    }
    shorten(key, list, &mut edits);
    freed.iter().for_each(|extent| edits.give_unlisted(*extent));
    cx.store.apply(&edits, cx.pins)?;

    let trees = &mut cx.store.trees;
    count_records(old, new, trees);
    trees.queued_references = trees.queued_references.saturating_sub(rest.is_none().into());
    Ok(())
}
