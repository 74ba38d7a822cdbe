//! The end of a commit: where the blocks it freed go, and where the next commit's come from.
//!
//! # Invariants
//!
//! * The next reserve consists of blocks that nothing refers to once this commit is durable: what
//!   is left of this one's reserve, what this commit has freed of its trees, and extents that this
//!   commit takes out of the free tree. None of these last is written in this commit, because no
//!   durable root names them yet.
//! * It fits the root: at most [`RESERVE_EXTENTS`] pieces.
//! * When nothing is free, what a leader might have written who is proven gone is taken too: a
//!   volume whose leaders died one after the other gets its space back though no request has room.
//! * Settling ends. A tree's node is copied once in a commit, so each round of changes frees fewer
//!   blocks than the one before, down to none; and each list that is put away takes more pieces
//!   than putting it away makes.
//! * Nodes that merged away leave single blocks of this commit's reserve behind. As many of them as
//!   are too many pieces are given up and put away. The reserve is filled up before, not after:
//!   that takes more blocks than the pieces that are left may have.
//! * What settling may need is kept back from requests by [`MARGIN`].
//! * What is kept for readers goes onto lists before all else, if without it the next reserve has
//!   as many blocks as a commit must have; otherwise nothing is kept any more, and it is part of
//!   the reserve. So a commit never has less because somebody reads.
//!
//! What this module deliberately doesn't know: how a commit is written.

use super::deferred_frees::Kept;
use super::edits::{Edits, Place};
use super::fenced::Gone;
use super::trees::Trees;
use crate::block::{Cache, Margin, Pins};
use crate::error::{Corruption, Error, Stop};
use crate::format::CommitNo;
use crate::format::extent::Extent;
use crate::format::records::{FreedKey, LIST_MAX, OwnerKind, QuarantineKey, list};
use crate::format::root::RESERVE_EXTENTS;
use heapless::Vec;
use zerocopy::{FromBytes, IntoBytes};

/// What requests leave for settling.
///
/// | for | blocks |
/// |---|---|
/// | taking an extent out of the free trees: a path and both siblings in one, two such paths in the other, and what may be split | 16 + 32 + 14 |
/// | up to 24 lists put away at the right edge of the tree of freed extents: a path, and a leaf and its parents for every fourth | 6 + 12 |
/// | | 80 |
pub const MARGIN: Margin = Margin { dirty: 80, blocks: 80, freed: 80 };

/// With fewer blocks than this the reserve is filled up: what the largest transaction and settling
/// may take, and a merge's change, whose path in the manifest is no longer than four blocks: that
/// is a million runs.
pub const RESERVE_MIN: u64 = 448;
/// How large it is made then.
pub const RESERVE_TARGET: u64 = 640;
/// With more blocks than this some are put away.
pub const RESERVE_MAX: u64 = 1024;

/// Free blocks that nothing is lent from. They are for reserves: with them a full volume can be
/// deleted from, and several leaders in a row can take over although none of those before them is
/// proven gone.
pub const FREE_MIN: u64 = 4 * RESERVE_TARGET;

/// Pieces the reserve may have before settling puts some away. The rest of the root's room is for
/// the extents taken last, and for what that frees.
const PIECES_MAX: usize = RESERVE_EXTENTS - 24;

/// What putting lists away may take: see [`MARGIN`].
const LISTS_BLOCKS: u64 = 18;

/// The extents of a reserve, as they are collected.
pub type Reserve = Vec<Extent, RESERVE_EXTENTS>;

/// What one commit's settling has done so far.
#[derive(Debug, Default)]
pub struct Settling {
    /// Extents for the next commit that this one must not write.
    pub(super) taken: Vec<Extent, 4>,
    /// Nothing is left to be taken.
    exhausted: bool,
    /// Lists put away in this commit, by requests too.
    lists: u32,
}

/// What a commit has freed: this pile of it goes onto a list.
#[derive(Debug, Clone, Copy)]
enum Pile {
    /// What nobody reads.
    Freed,
    /// What is kept for readers.
    Kept,
}

/// What is known of those who led before.
#[derive(Debug, Clone, Default)]
pub struct Earlier {
    /// Leaders of rounds before this one.
    pub than: u64,
    /// Which of them are gone.
    pub gone: Gone,
}

impl Settling {
    /// Lists of extents freed by this commit so far: the number of the next one.
    #[must_use]
    pub fn lists(&self) -> u32 {
        self.lists
    }

    /// There are so many lists now, those of this commit's requests included.
    pub fn count_lists(&mut self, lists: u32) {
        self.lists = lists;
    }

    /// Whether nothing more could be found for the next reserve.
    #[must_use]
    pub fn is_exhausted(&self) -> bool {
        self.exhausted
    }

    /// Does what is left to be done, and gives the next commit's reserve. Run again from the top
    /// when it was stopped for a block.
    pub fn run(
        &mut self,
        commit: CommitNo,
        trees: &mut Trees,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
        kept: &mut Kept<'_>,
        earlier: &Earlier,
    ) -> Result<Reserve, Stop> {
        loop {
            if kept.version(commit) == 0 {
                // Nobody reads any more.
                cache.space().forget_kept();
            }
            let blocks = self.blocks(cache);
            let space = cache.space();
            let pieces = space.pieces() + space.freed().len();
            let freed = !space.freed().is_empty();
            let excess = pieces.saturating_sub(PIECES_MAX).min(space.returned());
            let is_short = match excess {
                0 => blocks < RESERVE_MIN,
                _ => blocks < RESERVE_MIN + excess as u64 + LISTS_BLOCKS,
            };
            let may_fill = !self.exhausted && !self.taken.is_full();
            if freed && (pieces > PIECES_MAX || blocks > RESERVE_MAX) {
                self.put_away(Pile::Freed, commit, trees, cache, pins, kept)?;
            } else if !space.kept().is_empty() {
                match is_short {
                    false => self.put_away(Pile::Kept, commit, trees, cache, pins, kept)?,
                    true if may_fill => self.fill_up_beside(trees, cache, pins, kept, earlier)?,
                    true => kept.give_up(),
                }
            } else if is_short && may_fill {
                self.fill_up(RESERVE_TARGET, trees, cache, pins, kept, earlier)?;
            } else if excess > 0 {
                space.give_up(excess);
            } else {
                return self.collect(cache).ok_or(Error::NoSpace.into());
            }
            pins.restart();
        }
    }

    /// Blocks the next reserve has so far.
    fn blocks(&self, cache: &mut Cache<'_>) -> u64 {
        let taken: u64 = self.taken.iter().map(Extent::len).sum();
        let freed: u64 = cache.space().freed().iter().map(Extent::len).sum();
        cache.space().available() + freed + taken
    }

    /// Puts a list of extents of this pile into the tree of freed extents.
    fn put_away(
        &mut self,
        pile: Pile,
        commit: CommitNo,
        trees: &mut Trees,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
        kept: &mut Kept<'_>,
    ) -> Result<(), Stop> {
        let key = FreedKey { commit: commit.0.into(), part: self.lists.into() };
        let space = cache.space();
        let piled = match pile {
            Pile::Freed => space.freed(),
            Pile::Kept => space.kept(),
        };
        let first = piled.len().saturating_sub(LIST_MAX);
        let extents: Vec<Extent, LIST_MAX> = Vec::from_slice(&piled[first..]).expect("bounded");
        let mut edits = Edits::default();
        edits.insert(key, extents.as_bytes());
        let put = edits.make_once(trees, cache, pins, |cache, plan, pins| {
            let update = cache.reserve_closing(plan, pins)?;
            // They leave the pile before the change adds what it frees itself.
            for extent in extents.iter().rev() {
                let space = cache.space();
                let popped = match pile {
                    Pile::Freed => space.pop_freed(),
                    Pile::Kept => space.pop_kept(),
                };
                assert_eq!(popped.as_ref(), Some(extent), "a reservation frees nothing");
            }
            Ok(update)
        });
        match (put, pile) {
            // Readers come last.
            (Err(Stop::Fail(Error::NoSpace)), Pile::Kept) => {
                kept.give_up();
                return Ok(());
            }
            (put, Pile::Freed | Pile::Kept) => put?,
        }
        self.lists += 1;
        match pile {
            Pile::Freed => {}
            Pile::Kept => kept.note(&key, &extents),
        }
        Ok(())
    }

    /// Fills up the reserve because what is kept isn't part of it; or, if that can't be, has it be
    /// part of it.
    fn fill_up_beside(
        &mut self,
        trees: &mut Trees,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
        kept: &mut Kept<'_>,
        earlier: &Earlier,
    ) -> Result<(), Stop> {
        match self.fill_up(RESERVE_TARGET, trees, cache, pins, kept, earlier) {
            Err(Stop::Fail(Error::NoSpace)) => kept.give_up(),
            filled => drop(filled?),
        }
        Ok(())
    }

    /// Takes an extent for the next commit: a free one of at most this many blocks, one of what
    /// earlier leaders might have written who are gone, or one that was freed by an earlier commit.
    /// If nothing else is free, nothing is kept any more.
    pub fn fill_up(
        &mut self,
        blocks: u64,
        trees: &mut Trees,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
        kept: &mut Kept<'_>,
        earlier: &Earlier,
    ) -> Result<Option<Extent>, Stop> {
        let taken = match trees.free.find(blocks, cache, pins)? {
            Some(whole) => {
                let part = Extent::new(whole.start(), whole.len().min(blocks));
                let mut edits = Edits::default();
                edits.take(whole, part);
                edits.make_closing(trees, cache, pins)?;
                Some(part)
            }
            None => match take_quarantined(earlier, trees, cache, pins)? {
                Some(extent) => Some(extent),
                None => {
                    kept.give_up();
                    take_freed(trees, cache, pins)?
                }
            },
        };
        match taken {
            Some(extent) => self.taken.push(extent).expect("asked only while there is room"),
            None => self.exhausted = true,
        }
        Ok(taken)
    }

    /// Empties the commit's space into the next reserve. None: there are more pieces than fit,
    /// which takes a volume so full and so fragmented that none could be put away.
    fn collect(&mut self, cache: &mut Cache<'_>) -> Option<Reserve> {
        let mut reserve = Reserve::new();
        let space = cache.space();
        while let Some(extent) = space.pop_unused() {
            reserve.push(extent).ok()?;
        }
        while let Some(extent) = space.pop_freed() {
            reserve.push(extent).ok()?;
        }
        reserve.extend_from_slice(&self.taken).ok()?;
        reserve.sort_unstable_by_key(|extent| extent.start());
        join(&mut reserve);
        Some(reserve)
    }
}

/// Takes the last extent of the oldest list of freed extents. None: there are no lists.
fn take_freed(
    trees: &mut Trees,
    cache: &mut Cache<'_>,
    pins: &mut Pins<'_>,
) -> Result<Option<Extent>, Stop> {
    let Some(item) = trees.freed.first(cache, pins)? else { return Ok(None) };
    let leaf = item.leaf;
    let corrupt = |what| Error::Corrupt { blkno: leaf, what };
    let key = *FreedKey::ref_from_bytes(item.key).map_err(|_| corrupt(Corruption::Bounds))?;
    let extents = list(item.value).map_err(corrupt)?;
    let extents = Vec::from_slice(extents).expect("a list is bounded");
    take_last(key, &extents, trees, cache, pins).map(Some)
}

/// Takes the last extent of the first list of what earlier leaders might have written who are gone.
/// None: there are no such lists.
fn take_quarantined(
    earlier: &Earlier,
    trees: &mut Trees,
    cache: &mut Cache<'_>,
    pins: &mut Pins<'_>,
) -> Result<Option<Extent>, Stop> {
    if earlier.gone.acting().is_none() {
        return Ok(None);
    }
    let kind = OwnerKind::Round as u8;
    let mut from = QuarantineKey { kind, owner: 0.into(), part: 0.into() };
    let mark = pins.mark();
    loop {
        let item = trees.quarantine.next(from.as_bytes(), cache, pins)?;
        let Some(item) = item else { return Ok(None) };
        let leaf = item.leaf;
        let corrupt = |what| Error::Corrupt { blkno: leaf, what };
        let key = QuarantineKey::ref_from_bytes(item.key);
        let key = *key.map_err(|_| corrupt(Corruption::Bounds))?;
        let round = key.owner.get();
        if key.kind != kind || round >= earlier.than {
            return Ok(None);
        }
        if earlier.gone.has(round) {
            let extents = list(item.value).map_err(corrupt)?;
            let extents = Vec::from_slice(extents).expect("a list is bounded");
            return take_last(key, &extents, trees, cache, pins).map(Some);
        }
        from = QuarantineKey { owner: (round + 1).into(), part: 0.into(), ..key };
        pins.drop_to(mark);
    }
}

/// Takes the last of these extents, which the trees have at this key.
fn take_last(
    key: impl Into<Place>,
    extents: &Vec<Extent, LIST_MAX>,
    trees: &mut Trees,
    cache: &mut Cache<'_>,
    pins: &mut Pins<'_>,
) -> Result<Extent, Stop> {
    let (last, rest) = extents.split_last().expect("a list is not empty");
    let mut edits = Edits::default();
    match rest {
        [] => edits.delete(key),
        rest => edits.replace(key, rest.as_bytes()),
    }
    edits.make_closing(trees, cache, pins)?;
    Ok(*last)
}

/// Joins ascending extents that touch.
fn join(extents: &mut Reserve) {
    let mut kept = 0;
    for index in 1..extents.len() {
        let next = extents[index];
        if let Some(joined) = extents[kept].joined(&next) {
            extents[kept] = joined;
        } else {
            kept += 1;
            extents[kept] = next;
        }
    }
    extents.truncate(kept + 1);
}

/// The block numbers of a reserve that a commit is given to write to.
pub fn give(reserve: &[Extent], cache: &mut Cache<'_>) -> Result<(), Error> {
    cache.space().clear();
    for extent in reserve {
        // The cache's limits have room for all of a root's extents.
        cache.space().give(*extent).map_err(|_| Error::NoSpace)?;
    }
    Ok(())
}
