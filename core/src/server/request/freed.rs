//! Draining of the freed lists into the free trees, and release of the space that is quarantined
//! for earlier leaders.
//!
//! # Invariants
//!
//! * Freed lists are drained at least as fast as they are created. Each commit drains as many
//!   extents as it has room for. While a list is older than [`COMMITS_MAX`] commits, requests that
//!   would add to the lists are throttled, and commits follow each other without delay. Whatever
//!   clients free, at any rate and in any number of extents, is therefore free within a bounded
//!   number of commits.
//! * Lists that are deferred for readers are skipped. Their age counts from their release.
//! * Draining leaves half of a commit's reserve to requests.

use super::freed_regions::FreedRegions;
use super::{Context, Halt, Progress, corrupt};
use crate::btree::Tree;
use crate::error::{Corruption, Error, Stop};
use crate::format::CommitNo;
use crate::format::extent::Extent;
use crate::format::records::{FreedKey, LIST_MAX, OwnerKind, QuarantineKey, list};
use crate::mutant;
use crate::server::counters::Counters;
use crate::store::Store;
use crate::store::fenced::FencedLeaders;
use crate::store::finalize::RESERVE_MIN;
use heapless::Vec;
use zerocopy::big_endian::{U16 as BigU16, U32 as BigU32, U64 as BigU64};
use zerocopy::{FromBytes, IntoBytes};

/// Extents drained in each commit, however little room it has.
const DRAIN_MIN: u32 = 16;
/// The maximum number of extents drained in one commit.
const DRAIN_MAX: u32 = 2048;
/// Draining stops when the commit's reserve has fewer blocks left.
const SPACE_MIN: u64 = RESERVE_MIN / 2;
/// A list that is older than this many commits throttles the requests that free space.
pub(in crate::server) const COMMITS_MAX: u64 = 16;

/// A key that precedes all freed lists.
pub(in crate::server) const FIRST_FREED: FreedKey =
    FreedKey { commit: BigU64::ZERO, part: BigU32::ZERO };
/// A key that precedes all lists quarantined for leaders.
pub(in crate::server) const FIRST_OF_LEADERS: QuarantineKey =
    QuarantineKey { kind: OwnerKind::Round as u8, owner: BigU64::ZERO, part: BigU16::ZERO };

/// The progress of draining the freed lists.
#[derive(Debug, Clone, Copy)]
pub(in crate::server) struct FreedDrain {
    /// Lists before this key are drained or unreadable.
    from: FreedKey,
    /// Draining has finished for this commit.
    pub(in crate::server) is_over: bool,
    /// This commit had no room for the remainder, so the next one continues.
    pub(in crate::server) is_truncated: bool,
    /// Extents drained in this commit.
    drained: u32,
    /// The last list examined was too old.
    is_behind: bool,
    /// The commit in which the deferred lists were released.
    released: CommitNo,
}

impl FreedDrain {
    /// The state at the start of a term.
    pub(in crate::server) const NEW: FreedDrain = FreedDrain {
        from: FIRST_FREED,
        is_over: true,
        is_truncated: false,
        drained: 0,
        is_behind: false,
        released: CommitNo(0),
    };

    /// Called when a commit is confirmed, so that the next one can be joined.
    pub(in crate::server) fn on_confirmed(&mut self) {
        (self.is_over, self.is_truncated, self.drained) = (false, false, 0);
    }

    /// Called when draining has failed. No request is throttled for it.
    pub(in crate::server) fn on_refused(&mut self) {
        (self.is_over, self.is_behind) = (true, false);
    }

    /// Takes the lists that are no longer deferred.
    pub(in crate::server) fn take_released(&mut self, store: &mut Store<'_>) {
        if let Some(first) = store.deferred.take_released() {
            self.on_released(first, store.current_commit());
        }
    }

    /// Called when the deferred lists from `first` on are released in `commit`. While lists from an
    /// earlier release remain, the new ones inherit their age.
    pub(in crate::server) fn on_released(&mut self, first: FreedKey, commit: CommitNo) {
        if self.from.commit.get() >= self.released.0 {
            self.released = commit;
        }
        self.is_over = self.is_truncated;
        let place = |key: &FreedKey| (key.commit.get(), key.part.get());
        if place(&first) < place(&self.from) {
            self.from = first;
        }
    }

    /// Whether requests that free space are throttled. `freed` holds the remaining lists; the last
    /// one examined may have been the only one.
    pub(in crate::server) fn is_behind(&self, freed: &Tree) -> bool {
        self.is_behind && !freed.is_empty()
    }

    /// Drains one extent, if the commit has room for it.
    pub(in crate::server) fn step(
        &mut self,
        cx: &mut Context<'_, '_>,
        counters: &mut Counters,
        regions: &mut FreedRegions,
    ) -> Result<Progress, Halt> {
        if !has_budget(self.drained, cx) {
            (self.is_over, self.is_truncated) = (true, true);
            return Ok(Progress::Done);
        }
        let commit = cx.commit();
        match drain_freed(cx, &mut self.from)? {
            Drained::Free(extent) => regions.mark(extent),
            Drained::Skipped => counters.freed_twice += 1,
            Drained::Unreadable => counters.freed_unreadable += 1,
            // Only its key was read.
            Drained::Deferred => return Ok(Progress::More),
            Drained::Nothing => {
                (self.is_over, self.is_behind) = (true, false);
                return Ok(Progress::Done);
            }
        }
        self.drained += 1;
        let made = self.released.0.max(self.from.commit.get());
        self.is_behind = commit.0.saturating_sub(made) > COMMITS_MAX;
        Ok(Progress::More)
    }
}

/// Whether a job that has made this many steps in the open commit may make another.
pub(in crate::server) fn has_budget(steps: u32, cx: &mut Context<'_, '_>) -> bool {
    steps < DRAIN_MIN || steps < DRAIN_MAX && cx.store.cache.space().available() >= SPACE_MIN
}

/// The result of draining one extent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::server) enum Drained {
    /// The extent is in the free trees.
    Free(Extent),
    /// The extent was dropped: part of it was already free, or outside the volume.
    Skipped,
    /// Its list is unreadable, and was skipped.
    Unreadable,
    /// Its list is deferred for a reader, and was skipped.
    Deferred,
    /// No list is left.
    Nothing,
}

/// Moves one freed extent into the free trees: the last extent of the first list at or after
/// `from`. Advances `from` to that list.
///
/// Freed extents come from clients. One that is already free was freed twice by a faulty or
/// malicious client, and its owner is unknown. It is dropped from its list, so that draining
/// continues; at worst some blocks leak until `check` reports them. An unreadable list stays in the
/// tree.
pub(in crate::server) fn drain_freed(
    cx: &mut Context<'_, '_>,
    from: &mut FreedKey,
) -> Result<Drained, Halt> {
    let (trees, cache) = (&cx.store.trees, &mut cx.store.cache);
    let Some(item) = trees.freed.next(from.as_bytes(), cache, cx.pins)? else {
        return Ok(Drained::Nothing);
    };
    let node = trees.freed.root().node.blkno();
    let unaligned = Error::Corrupt { blkno: node, what: Corruption::Bounds };
    let key = FreedKey::read_from_bytes(item.key).map_err(|_| unaligned)?;
    *from = key;
    let after = FreedKey { part: key.part.get().saturating_add(1).into(), ..key };
    if cx.store.deferred.is_deferred(&key) {
        *from = after;
        return Ok(Drained::Deferred);
    }
    let extents = match list(item.value) {
        Ok(extents) => extents,
        Err(what) => {
            let error = Error::Corrupt { blkno: item.leaf, what };
            cx.store.cache.record_failure(&error);
            *from = after;
            return Ok(Drained::Unreadable);
        }
    };
    let extents: Vec<Extent, LIST_MAX> = Vec::from_slice(extents).expect("a list is bounded");
    let (last, rest) = extents.split_last().expect("a list is not empty");
    let mut edits = cx.store.edits();
    edits.give(*last);
    match rest.is_empty() {
        true => edits.delete(key),
        false => edits.replace(key, rest.as_bytes()),
    }
    match cx.store.apply(&edits, cx.pins) {
        Err(Stop::Fail(Error::Exists)) => {
            edits.cancel_give();
            cx.store.apply(&edits, cx.pins)?;
            Ok(Drained::Skipped)
        }
        made => Ok(made.map(|()| Drained::Free(*last))?),
    }
}

/// Frees the next quarantined list, at or after `from`, of a fenced leader of an earlier round.
pub(in crate::server) fn free_quarantined(
    cx: &mut Context<'_, '_>,
    fenced: &FencedLeaders,
    from: &mut QuarantineKey,
) -> Result<Progress, Halt> {
    let own = cx.store.term().round();
    let (trees, cache) = (&cx.store.trees, &mut cx.store.cache);
    let Some(item) = trees.quarantine.next(from.as_bytes(), cache, cx.pins)? else {
        return Ok(Progress::AlreadyDone);
    };
    let key = QuarantineKey::read_from_bytes(item.key);
    let key = key.map_err(|_| corrupt(trees, Corruption::Bounds))?;
    if key.kind != OwnerKind::Round as u8 {
        return Ok(Progress::AlreadyDone);
    }
    let extents = list(item.value).ok().filter(|_| {
        let round = key.owner.get();
        mutant!(QuarantineEndsByTime => return round < own);
        round < own && fenced.contains(round)
    });
    let Some(extents) = extents else {
        *from = match key.part.get().checked_add(1) {
            Some(part) => QuarantineKey { part: part.into(), ..key },
            None => QuarantineKey {
                owner: key.owner.get().saturating_add(1).into(),
                part: 0.into(),
                ..key
            },
        };
        return Ok(Progress::More);
    };
    let extents: Vec<Extent, LIST_MAX> = Vec::from_slice(extents).expect("a list is bounded");
    let mut edits = cx.store.edits();
    edits.delete(key);
    edits.free(&extents);
    cx.store.apply(&edits, cx.pins)?;
    Ok(Progress::More)
}
