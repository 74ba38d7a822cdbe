//! The job that applies queued additions and drops to the [counts](crate::format::references) of
//! shared blocks, and frees the blocks whose count reaches 0.
//!
//! # Invariants
//!
//! * Entries are applied in the order of the queue. One that cannot be read or applied stops the
//!   job until the next commit: after a skipped addition, a drop would free blocks in use.
//! * One plan changes the records, frees their blocks and shortens the entry.
//! * While the job progresses and has more than [`QUEUED_MAX`] entries left, transactions with
//!   further entries are throttled.

mod recount;

use super::freed::has_budget;
use super::freed_regions::FreedRegions;
use super::table::Slot;
use super::transaction::parse_transaction;
use super::{Context, Halt, Progress};
use crate::error::{Corruption, Error, Stop};
use crate::format::BlockNo;
use crate::format::extent::Extent;
use crate::format::records::{BlockKey, FreedKey, LIST_MAX};
use crate::format::references::{SharedExtent, SharedRecord, queued};
use crate::format::wire::message::{PoolPart, PoolPartRecord};
use crate::server::counters::Counters;
use crate::store::edits::TreeKey;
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
    ) -> Result<Progress, Halt> {
        let head = if has_budget(self.steps, cx) { first_list(cx)? } else { None };
        let Some((key, entry, mut list)) = head else {
            self.is_over = true;
            return Ok(Progress::Done);
        };
        let mut recount = Recount::plan(records_near(cx, entry.extent())?, entry);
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
        self.has_grown |= recount.new.len() > recount.old.len();
        (self.steps, self.is_stopped) = (self.steps + 1, false);
        Ok(Progress::More)
    }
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
    let Recount { old, new, freed, rest } = recount;
    let values: Vec<SharedRecord, NEW_MAX> = new.iter().map(SharedExtent::emit).collect();
    let mut edits = cx.store.edits();
    for gone in old.iter().filter(|old| new.iter().all(|new| new.key() != old.key())) {
        edits.delete(TreeKey::Shared(gone.key()));
    }
    for (record, value) in new.iter().zip(&values).filter(|(record, _)| !old.contains(record)) {
        edits.put(TreeKey::Shared(record.key()), value.as_bytes());
    }
    match list.is_empty() {
        true => edits.delete(TreeKey::References(key)),
        false => edits.replace(TreeKey::References(key), list.as_bytes()),
    }
    freed.iter().for_each(|extent| edits.give_unlisted(*extent));
    cx.store.apply(&edits, cx.pins)?;

    let trees = &mut cx.store.trees;
    let without =
        old.iter().fold(trees.saved_blocks, |sum, it| sum.wrapping_sub(it.saved_blocks()));
    trees.saved_blocks = new.iter().fold(without, |sum, it| sum.wrapping_add(it.saved_blocks()));
    trees.queued_references = trees.queued_references.saturating_sub(rest.is_none().into());
    Ok(())
}
