//! Freed extents on their way into the free trees, and onto their lists what earlier leaders might
//! have written.
//!
//! # Invariants
//!
//! * Lists of freed extents are entered into the free trees at least as quickly as they are made:
//!   in each commit as many extents as it has room for, and if some list is older than
//!   [`COMMITS_MAX`] commits, requests that would add to the lists wait until none is, and commits
//!   follow each other without a pause. So what clients free, however quickly and in however many
//!   pieces, is free a bounded number of commits later.
//! * Lists that are kept for readers are passed over, and count as made when they are not kept any
//!   more.
//! * That is never at the cost of requests: entering leaves half of a commit's reserve to them.
//!
//! What this module deliberately doesn't know: who waits for free space.

use super::{Context, Halt, Progress, corrupt};
use crate::btree::Tree;
use crate::error::{Corruption, Error, Stop};
use crate::format::CommitNo;
use crate::format::extent::Extent;
use crate::format::records::{FreedKey, LIST_MAX, OwnerKind, QuarantineKey, list};
use crate::mutant::{Mutant, is_active};
use crate::server::counters::Counters;
use crate::store::fenced::Gone;
use crate::store::finalize::RESERVE_MIN;
use heapless::Vec;
use zerocopy::big_endian::{U16 as BigU16, U32 as BigU32, U64 as BigU64};
use zerocopy::{FromBytes, IntoBytes};

/// Extents entered in each commit, whatever room it has.
const ENTERED_MIN: u32 = 16;
/// And at the most.
const ENTERED_MAX: u32 = 2048;
/// With fewer blocks left of its reserve a commit is left to others.
const SPACE_MIN: u64 = RESERVE_MIN / 2;
/// A list that is older than so many commits holds up those who would add to the lists.
pub(in crate::server) const COMMITS_MAX: u64 = 16;

/// Before all lists of freed extents.
pub(in crate::server) const FIRST_FREED: FreedKey =
    FreedKey { commit: BigU64::ZERO, part: BigU32::ZERO };
/// Before all lists that are quarantined because of leaders.
pub(in crate::server) const FIRST_OF_LEADERS: QuarantineKey =
    QuarantineKey { kind: OwnerKind::Round as u8, owner: BigU64::ZERO, part: BigU16::ZERO };

/// How far the entering of freed extents is.
#[derive(Debug, Clone, Copy)]
pub(in crate::server) struct Entering {
    /// Lists before this one are gone, or can't be read.
    from: FreedKey,
    /// Nothing more is to be entered in this commit.
    pub(in crate::server) is_over: bool,
    /// It had no room for what is left, which the next one takes.
    pub(in crate::server) is_cut: bool,
    /// Entered in this commit.
    entered: u32,
    /// The list looked at last was too old.
    is_behind: bool,
    /// The commit until which the lists were kept that were.
    released: CommitNo,
}

impl Entering {
    /// At the beginning of a term.
    pub(in crate::server) const NEW: Entering = Entering {
        from: FIRST_FREED,
        is_over: true,
        is_cut: false,
        entered: 0,
        is_behind: false,
        released: CommitNo(0),
    };

    /// A commit is confirmed: there is a new one to join.
    pub(in crate::server) fn on_confirmed(&mut self) {
        (self.is_over, self.is_cut, self.entered) = (false, false, 0);
    }

    /// It can't go on now, and nobody is to wait for it.
    pub(in crate::server) fn on_refused(&mut self) {
        (self.is_over, self.is_behind) = (true, false);
    }

    /// Lists from this one on were kept until this commit, and aren't any more. While there are
    /// some that were kept before, these are no newer than they are.
    pub(in crate::server) fn on_released(&mut self, first: FreedKey, commit: CommitNo) {
        if self.from.commit.get() >= self.released.0 {
            self.released = commit;
        }
        self.is_over = self.is_cut;
        let place = |key: &FreedKey| (key.commit.get(), key.part.get());
        if place(&first) < place(&self.from) {
            self.from = first;
        }
    }

    /// Whether those who free something are to wait, these being the lists that are left. The one
    /// looked at last may have been the last of them.
    pub(in crate::server) fn is_behind(&self, freed: &Tree) -> bool {
        self.is_behind && !freed.is_empty()
    }

    /// Enters one extent, if the commit has room for it.
    pub(in crate::server) fn step(
        &mut self,
        cx: &mut Context<'_, '_>,
        counters: &mut Counters,
    ) -> Result<Progress, Halt> {
        let has_room = cx.store.cache.space().available() >= SPACE_MIN;
        if self.entered >= ENTERED_MAX || (self.entered >= ENTERED_MIN && !has_room) {
            (self.is_over, self.is_cut) = (true, true);
            return Ok(Progress::Done);
        }
        let commit = cx.commit();
        match enter_freed(cx, &mut self.from)? {
            Entered::Free => {}
            Entered::Skipped => counters.freed_twice += 1,
            Entered::Unreadable => counters.freed_unreadable += 1,
            // Nothing was looked at but its key.
            Entered::Kept => return Ok(Progress::More),
            Entered::Nothing => {
                (self.is_over, self.is_behind) = (true, false);
                return Ok(Progress::Done);
            }
        }
        self.entered += 1;
        let made = self.released.0.max(self.from.commit.get());
        self.is_behind = commit.0.saturating_sub(made) > COMMITS_MAX;
        Ok(Progress::More)
    }
}

/// What has become of a freed extent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::server) enum Entered {
    /// It is free.
    Free,
    /// It is forgotten: some of it was free already, or can't be.
    Skipped,
    /// Its list can't be read, and is passed over.
    Unreadable,
    /// Its list is kept for a reader, and is passed over.
    Kept,
    /// There is none.
    Nothing,
}

/// Moves one freed extent into the free trees: the last of the first list from `from` on, which is
/// where the next is looked for.
///
/// What is freed is what clients say. An extent that is free already was freed twice, by a client
/// that lies or by one that is broken, and nobody can tell whose it is now. It is dropped from its
/// list: at worst some blocks belong to nobody until `check` tells of them, and everything behind
/// it gets on. A list that can't be read stays where it is.
pub(in crate::server) fn enter_freed(
    cx: &mut Context<'_, '_>,
    from: &mut FreedKey,
) -> Result<Entered, Halt> {
    let (trees, cache) = (&cx.store.trees, &mut cx.store.cache);
    let Some(item) = trees.freed.next(from.as_bytes(), cache, cx.pins)? else {
        return Ok(Entered::Nothing);
    };
    let node = trees.freed.root().node.blkno();
    let unaligned = Error::Corrupt { blkno: node, what: Corruption::Bounds };
    let key = FreedKey::read_from_bytes(item.key).map_err(|_| unaligned)?;
    *from = key;
    let behind = FreedKey { part: key.part.get().saturating_add(1).into(), ..key };
    if cx.store.kept.has(&key) {
        *from = behind;
        return Ok(Entered::Kept);
    }
    let Ok(extents) = list(item.value) else {
        *from = behind;
        return Ok(Entered::Unreadable);
    };
    let extents: Vec<Extent, LIST_MAX> = Vec::from_slice(extents).expect("a list is bounded");
    let (last, rest) = extents.split_last().expect("a list is not empty");
    let mut edits = cx.store.edits();
    edits.give(*last);
    match rest.is_empty() {
        true => edits.delete(key),
        false => edits.replace(key, rest.as_bytes()),
    }
    match cx.store.make(&edits, cx.pins) {
        Err(Stop::Fail(Error::Exists)) => {
            edits.give_nothing();
            cx.store.make(&edits, cx.pins)?;
            Ok(Entered::Skipped)
        }
        made => Ok(made.map(|()| Entered::Free)?),
    }
}

/// Frees the next list, from `from` on, of what leaders of earlier rounds might have written who
/// are proven gone.
pub(in crate::server) fn free_quarantined(
    cx: &mut Context<'_, '_>,
    gone: &Gone,
    from: &mut QuarantineKey,
) -> Result<Progress, Halt> {
    let own = cx.store.term().round();
    let (trees, cache) = (&cx.store.trees, &mut cx.store.cache);
    let Some(item) = trees.quarantine.next(from.as_bytes(), cache, cx.pins)? else {
        return Ok(Progress::Known);
    };
    let key = QuarantineKey::read_from_bytes(item.key);
    let key = key.map_err(|_| corrupt(trees, Corruption::Bounds))?;
    if key.kind != OwnerKind::Round as u8 {
        return Ok(Progress::Known);
    }
    let extents = list(item.value).ok().filter(|_| {
        let round = key.owner.get();
        round < own && (gone.has(round) || is_active(Mutant::QuarantineEndsByTime))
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
    cx.store.make(&edits, cx.pins)?;
    Ok(Progress::More)
}
