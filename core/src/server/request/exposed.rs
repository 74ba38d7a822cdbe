//! The quarantine of the [exposed](crate::format::exposure) blocks that have left their files.
//!
//! A mount lists such blocks among its freed extents, with the era of the oldest eviction that can
//! have exposed them. They pass the [queue](super::references), because a transaction could need
//! too many lists.
//!
//! # Invariants
//!
//! * A list is freed when no client that was evicted in its era, or a later one, has a record.
//! * That follows from the trees alone, so a new leader goes on with it.

use super::{Context, Halt, Progress, copy_list, corrupt};
use crate::error::{Corruption, Error, Stop};
use crate::format::BlockNo;
use crate::format::extent::Extent;
use crate::format::records::{LIST_MAX, QuarantineKey};
use crate::format::snapshots::Era;
use crate::format::wire::message::{Pool, PoolPart};
use crate::mutant;
use crate::store::edits::Edits;
use heapless::Vec;
use zerocopy::{FromBytes, IntoBytes};

/// The lists that one job frees. The freed lists are not drained meanwhile.
const LISTS_PER_JOB: u32 = 32;

type List = Vec<Extent, LIST_MAX>;

/// The state of that quarantine in one term.
#[derive(Debug, Default)]
pub(in crate::server) struct ExposedBlocks {
    /// The blocks in all lists, or in those that have been counted so far.
    blocks: u64,
    is_counted: bool,
    /// The era and the block from which the count goes on.
    counted_below: (Era, BlockNo),
    /// The newest eviction at the last step of the server.
    newest_eviction: Era,
    /// A job has begun since the lists or the evictions have last changed.
    is_checked: bool,
    /// The lists that the job has freed.
    freed: u32,
}

impl ExposedBlocks {
    /// The number of quarantined blocks.
    pub(in crate::server) fn blocks(&self) -> u64 {
        self.blocks
    }

    /// Notes the era of the newest eviction of a client that has a record.
    pub(in crate::server) fn note_evictions(&mut self, newest: Era) {
        self.is_checked &= newest >= self.newest_eviction;
        self.newest_eviction = newest;
    }

    /// Makes a job due, in case the last has failed.
    pub(super) fn retry(&mut self) {
        self.is_checked = false;
    }

    pub(super) fn is_due(&self) -> bool {
        !self.is_checked && (!self.is_counted || self.blocks > 0)
    }

    pub(super) fn on_begun(&mut self) {
        (self.is_checked, self.freed) = (true, 0);
        if !self.is_counted {
            (self.blocks, self.counted_below) = (0, Default::default());
        }
    }

    /// Counts or frees one list. The first job of a term counts them all.
    pub(in crate::server) fn step(
        &mut self,
        cx: &mut Context<'_, '_>,
        newest_eviction: Era,
    ) -> Result<Progress, Halt> {
        if !self.is_counted {
            match next_list(cx, self.counted_below)? {
                Some((era, list)) => {
                    self.blocks += count(&list);
                    self.counted_below = (era, list[0].start().plus(1));
                }
                None => self.is_counted = true,
            }
            return Ok(Progress::More);
        }

        mutant!(ExposedFreedBeforeFence => let newest_eviction = Era(0));
        let from = (Era(newest_eviction.0 + 1), BlockNo(0));
        let Some((era, list)) = next_list(cx, from)? else { return Ok(Progress::AlreadyDone) };
        if self.freed == LISTS_PER_JOB {
            self.is_checked = false;
            return Ok(Progress::AlreadyDone);
        }

        let mut edits = cx.store.edits();
        edits.delete(QuarantineKey::of_exposed(era, list[0].start()));
        edits.free(&list);
        cx.store.apply(&edits, cx.pins)?;
        (self.blocks, self.freed) = (self.blocks.saturating_sub(count(&list)), self.freed + 1);
        Ok(Progress::More)
    }

    /// Quarantines the first of these queued entries, and as many after it as fit in its list.
    /// `dequeue` adds the edit that removes this many. Returns that number, and whether they were
    /// dropped because they are in the quarantine already.
    pub(super) fn quarantine<'a>(
        &mut self,
        cx: &mut Context<'_, '_>,
        entries: impl Iterator<Item = PoolPart>,
        dequeue: impl Fn(usize) -> Edits<'a>,
    ) -> Result<(usize, bool), Stop> {
        let mut entries = entries.peekable();
        let era = entries.peek().expect("a queued list is not empty").birth;
        let mut list = List::new();
        for entry in entries.take_while(|it| it.pool == Pool::Exposed && it.birth == era) {
            let blocks = entry.extent();
            let at = list.partition_point(|listed| listed.end() <= blocks.start());
            if list.get(at).is_some_and(|next| next.start() < blocks.end()) {
                break;
            }
            list.insert(at, blocks).expect("both lists have the same bound");
        }

        let mut edits = dequeue(list.len());
        edits.insert(QuarantineKey::of_exposed(era, list[0].start()), list.as_bytes());
        match cx.store.apply(&edits, cx.pins) {
            Err(Stop::Fail(Error::Exists)) => {
                cx.store.apply(&dequeue(list.len()), cx.pins)?;
                return Ok((list.len(), true));
            }
            result => result?,
        }

        // The fence may have preceded the transaction.
        self.is_checked &= era <= self.newest_eviction;
        self.blocks += count(&list);
        Ok((list.len(), false))
    }
}

fn count(list: &[Extent]) -> u64 {
    list.iter().map(Extent::len).sum()
}

/// The first list from this era and block on, with its era.
fn next_list(
    cx: &mut Context<'_, '_>,
    (era, first): (Era, BlockNo),
) -> Result<Option<(Era, List)>, Halt> {
    let (trees, cache) = (&cx.store.trees, &mut cx.store.cache);
    let from = QuarantineKey::of_exposed(era, first);
    let Some(item) = trees.quarantine.next(from.as_bytes(), cache, cx.pins)? else {
        return Ok(None);
    };

    let list = copy_list(item.value, trees)?;
    match QuarantineKey::ref_from_bytes(item.key).ok().and_then(QuarantineKey::exposed) {
        Some((era, first)) if first == list[0].start() => Ok(Some((era, list))),
        Some(_) | None => Err(corrupt(trees, Corruption::Mismatch).into()),
    }
}
