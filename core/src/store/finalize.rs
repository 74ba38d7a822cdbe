//! Commit finalization: records the blocks that the commit freed, and collects the next commit's
//! reserve.
//!
//! # Invariants
//!
//! * The next reserve consists of blocks that are unreferenced once this commit is durable: the
//!   rest of this commit's reserve, the tree nodes that it freed, and extents that it allocates
//!   from the free trees. This commit writes none of those extents, because no durable root names
//!   them.
//! * Each extent of the reserve holds a whole number of nodes. With redundancy, a refill leaves the
//!   odd block of an extent where it is.
//! * The reserve fits the root: it has at most [`RESERVE_EXTENTS`] extents.
//! * If no space is free, the quarantined space of fenced leaders is used. A volume whose leaders
//!   crashed in succession thus recovers its space even if no request has room to run.
//! * Finalization terminates. A node is copied once in a commit, so each round of changes frees
//!   fewer blocks than the previous one, down to none. Each list that is spilled to the freed tree
//!   removes more extents than spilling it creates.
//! * Nodes that were merged away leave single blocks in this commit's reserve. Those that exceed
//!   the extent limit are freed and spilled. The reserve is refilled before that, not after,
//!   because refilling needs more blocks than the remaining extents may have.
//! * [`MARGIN`] reserves what finalization may need, so that requests cannot use it.
//! * Blocks deferred for readers are spilled to freed lists first, provided that the next reserve
//!   reaches its minimum without them. Otherwise the pins are dropped and the blocks join the
//!   reserve. Readers therefore never reduce a commit's reserve.

use super::deferred_frees::DeferredFrees;
use super::edits::{Edits, TreeKey};
use super::fenced::FencedLeaders;
use super::trees::Trees;
use crate::block::{Cache, Margin, Pins};
use crate::btree::Tree;
use crate::error::{Corruption, Error, Stop};
use crate::format::CommitNo;
use crate::format::block::Volume;
use crate::format::extent::Extent;
use crate::format::records::{FreedKey, LIST_MAX, OwnerKind, QuarantineKey, list};
use crate::format::root::RESERVE_EXTENTS;
use crate::mutant;
use heapless::Vec;
use zerocopy::{FromBytes, IntoBytes};

/// The resources that requests leave for finalization.
///
/// | for | nodes |
/// |---|---|
/// | taking an extent out of the free trees: a path and both siblings in one, two such paths in the other, and what may be split | 16 + 32 + 14 |
/// | up to 24 lists spilled at the right edge of the tree of freed extents: a path, and a leaf and its parents for every fourth | 6 + 12 |
/// | | 80 |
pub const MARGIN: Margin = Margin { dirty: 80, blocks: 80, freed: 80 };

/// The reserve is refilled below this many nodes. It covers the largest transaction, finalization,
/// and a compaction's change to a manifest of height four, which holds a million runs.
pub const RESERVE_MIN: u64 = 448;
/// The blocks of a refill, and of a new reserve before [`with_mirrors`].
pub const RESERVE_TARGET: u64 = 640;
/// Above this many blocks, before [`with_mirrors`], freed blocks are spilled to freed lists.
pub const RESERVE_MAX: u64 = 1024;

/// Adds the mirrors of [`RESERVE_MIN`] nodes to a size of the reserve. The distance from the
/// minimum, and so the space that the reserve takes and returns over time, is the same on all
/// volumes.
#[must_use]
pub const fn with_mirrors(blocks: u64, node_blocks: u64) -> u64 {
    blocks + (node_blocks - 1) * RESERVE_MIN
}

/// Free blocks that are never lent. They supply commit reserves, so that files can be deleted from
/// a full volume, and several leaders in a row can take over while none of their predecessors is
/// fenced.
pub const FREE_MIN: u64 = 4 * RESERVE_TARGET;

/// The number of extents in the reserve above which finalization spills some. The rest of the
/// root's capacity is for the last refill, and for the blocks that it frees.
const PIECES_MAX: usize = RESERVE_EXTENTS - 24;

/// The nodes that spilling lists may need: see [`MARGIN`].
const LISTS_NODES: u64 = 18;

/// The extents of a reserve, as they are collected.
pub type Reserve = Vec<Extent, RESERVE_EXTENTS>;

/// The progress of one commit's finalization.
#[derive(Debug, Default)]
pub struct Finalizer {
    /// Extents for the next commit that this one must not write.
    pub(super) taken: Vec<Extent, 4>,
    /// No more space is available for the reserve.
    exhausted: bool,
    /// The freed lists created in this commit, including those of requests.
    lists: u32,
}

/// A class of the blocks that a commit has freed.
#[derive(Debug, Clone, Copy)]
enum FreedClass {
    /// Blocks that no reader has pinned.
    Unpinned,
    /// Blocks that are deferred for readers.
    Deferred,
}

/// The known state of the earlier leaders.
#[derive(Debug, Clone, Default)]
pub struct EarlierLeaders {
    /// The current round. Earlier leaders have lower ones.
    pub round: u64,
    /// The earlier leaders that are fenced.
    pub fenced: FencedLeaders,
}

impl Finalizer {
    /// The number of freed lists in this commit so far, which is the part number of the next one.
    #[must_use]
    pub fn lists(&self) -> u32 {
        self.lists
    }

    /// Sets the number of freed lists, including those of this commit's requests.
    pub fn count_lists(&mut self, lists: u32) {
        self.lists = lists;
    }

    /// Whether no more space was found for the next reserve.
    #[must_use]
    pub fn is_exhausted(&self) -> bool {
        self.exhausted
    }

    /// Finishes the commit and returns the next commit's reserve. Restartable: run it again after
    /// it has waited for a block.
    pub fn run(
        &mut self,
        commit: CommitNo,
        trees: &mut Trees,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
        deferred: &mut DeferredFrees<'_>,
        earlier: &EarlierLeaders,
    ) -> Result<Reserve, Stop> {
        loop {
            if deferred.version(commit) == 0 {
                // No reader is left.
                cache.space().free_kept();
            }
            let blocks = self.blocks(cache);
            let space = cache.space();
            let pieces = space.extents_available() + space.freed().len();
            let freed = !space.freed().is_empty();
            let excess = pieces.saturating_sub(PIECES_MAX).min(space.returned());
            let nodes = blocks / space.node_blocks();
            let is_short = match excess {
                0 => nodes < RESERVE_MIN,
                _ => nodes < RESERVE_MIN + excess as u64 + LISTS_NODES,
            };
            let is_long = blocks > with_mirrors(RESERVE_MAX, space.node_blocks());
            let may_fill = !self.exhausted && !self.taken.is_full();
            if freed && (pieces > PIECES_MAX || is_long) {
                self.spill(FreedClass::Unpinned, commit, trees, cache, pins, deferred)?;
            } else if !space.kept().is_empty() {
                match is_short {
                    false => {
                        self.spill(FreedClass::Deferred, commit, trees, cache, pins, deferred)?;
                    }
                    true if may_fill => {
                        self.refill_or_drop_pins(trees, cache, pins, deferred, earlier)?;
                    }
                    true => deferred.drop_pins(),
                }
            } else if is_short && may_fill {
                self.refill(RESERVE_TARGET, trees, cache, pins, deferred, earlier)?;
            } else if excess > 0 {
                space.free_returned(excess);
            } else {
                return self.collect(cache).ok_or(Error::NoSpace.into());
            }
            pins.restart();
        }
    }

    /// The blocks of the next reserve so far.
    fn blocks(&self, cache: &mut Cache<'_>) -> u64 {
        let taken: u64 = self.taken.iter().map(Extent::len).sum();
        let freed: u64 = cache.space().freed().iter().map(Extent::len).sum();
        cache.space().available() * cache.space().node_blocks() + freed + taken
    }

    /// Moves one list of this class of extents into the freed tree.
    fn spill(
        &mut self,
        class: FreedClass,
        commit: CommitNo,
        trees: &mut Trees,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
        deferred: &mut DeferredFrees<'_>,
    ) -> Result<(), Stop> {
        let key = FreedKey { commit: commit.0.into(), part: self.lists.into() };
        let space = cache.space();
        let pending = match class {
            FreedClass::Unpinned => space.freed(),
            FreedClass::Deferred => space.kept(),
        };
        let first = pending.len().saturating_sub(LIST_MAX);
        let extents: Vec<Extent, LIST_MAX> = Vec::from_slice(&pending[first..]).expect("bounded");
        let mut edits = Edits::default();
        edits.insert(key, extents.as_bytes());
        let put = edits.make_once(trees, cache, pins, |cache, plan, pins| {
            let update = cache.reserve_closing(plan, pins)?;
            // The extents are removed before the change adds the blocks that it frees itself.
            for extent in extents.iter().rev() {
                let space = cache.space();
                let popped = match class {
                    FreedClass::Unpinned => space.pop_freed(),
                    FreedClass::Deferred => space.pop_kept(),
                };
                assert_eq!(popped.as_ref(), Some(extent), "a reservation frees nothing");
            }
            Ok(update)
        });
        match (put, class) {
            // Readers have the lowest priority.
            (Err(Stop::Fail(Error::NoSpace)), FreedClass::Deferred) => {
                deferred.drop_pins();
                return Ok(());
            }
            (put, FreedClass::Unpinned | FreedClass::Deferred) => put?,
        }
        self.lists += 1;
        match class {
            FreedClass::Unpinned => {}
            FreedClass::Deferred => deferred.defer(&key, &extents),
        }
        Ok(())
    }

    /// Refills the reserve, which is short without the deferred blocks. If that fails, drops the
    /// pins so that those blocks join the reserve.
    fn refill_or_drop_pins(
        &mut self,
        trees: &mut Trees,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
        deferred: &mut DeferredFrees<'_>,
        earlier: &EarlierLeaders,
    ) -> Result<(), Stop> {
        match self.refill(RESERVE_TARGET, trees, cache, pins, deferred, earlier) {
            Err(Stop::Fail(Error::NoSpace)) => deferred.drop_pins(),
            filled => drop(filled?),
        }
        Ok(())
    }

    /// Allocates an extent for the next commit. Tries in order: a free extent of at most `blocks`,
    /// the quarantined space of a fenced leader, and a freed list. The last of these drops all
    /// pins.
    pub fn refill(
        &mut self,
        blocks: u64,
        trees: &mut Trees,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
        deferred: &mut DeferredFrees<'_>,
        earlier: &EarlierLeaders,
    ) -> Result<Option<Extent>, Stop> {
        let node_blocks = cache.space().node_blocks();
        let found = trees.free.find(blocks, cache, pins)?;
        let taken = match found.filter(|whole| whole.len() >= node_blocks) {
            Some(whole) => {
                let (part, _) = split_nodes(whole.split(blocks).0, node_blocks);
                let mut edits = Edits::default();
                edits.take(whole, part);
                edits.make_closing(trees, cache, pins)?;
                Some(part)
            }
            None => match take_quarantined(earlier, trees, cache, pins)? {
                Some(extent) => Some(extent),
                None => {
                    deferred.drop_pins();
                    take_freed(trees, cache, pins)?
                }
            },
        };
        match taken {
            Some(extent) => self.taken.push(extent).expect("the caller checked the capacity"),
            None => self.exhausted = true,
        }
        Ok(taken)
    }

    /// Collects the commit's remaining space into the next reserve. `None` if it has too many
    /// extents, which requires a volume so full and fragmented that none could be spilled.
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

/// Splits an extent into whole nodes and the remainder.
fn split_nodes(extent: Extent, node_blocks: u64) -> (Extent, Extent) {
    let odd = extent.len() % node_blocks;
    mutant!(OddReserve => let odd = 0);
    extent.split(extent.len() - odd)
}

/// Takes an extent of the oldest freed list or, if that has only single blocks, of the newest,
/// where a takeover has put its predecessors' reserves. `None` if neither has room for a node.
fn take_freed(
    trees: &mut Trees,
    cache: &mut Cache<'_>,
    pins: &mut Pins<'_>,
) -> Result<Option<Extent>, Stop> {
    let mark = pins.mark();
    for end in [Tree::first, Tree::last] {
        let Some(item) = end(&trees.freed, cache, pins)? else { break };
        let leaf = item.leaf;
        let corrupt = |what| Error::Corrupt { blkno: leaf, what };
        let key = *FreedKey::ref_from_bytes(item.key).map_err(|_| corrupt(Corruption::Bounds))?;
        let extents = list(item.value).map_err(corrupt)?;
        let extents = Vec::from_slice(extents).expect("a list is bounded");
        if let Some(taken) = take_last(key, extents, trees, cache, pins)? {
            return Ok(Some(taken));
        }
        pins.drop_to(mark);
    }
    Ok(None)
}

/// Takes an extent of the first list that is quarantined for a fenced leader and has room for a
/// node. `None` if there is no such list.
fn take_quarantined(
    earlier: &EarlierLeaders,
    trees: &mut Trees,
    cache: &mut Cache<'_>,
    pins: &mut Pins<'_>,
) -> Result<Option<Extent>, Stop> {
    if earlier.fenced.acting().is_none() {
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
        if key.kind != kind || round >= earlier.round {
            return Ok(None);
        }
        from = QuarantineKey { owner: (round + 1).into(), part: 0.into(), ..key };
        if earlier.fenced.contains(round) {
            let extents = list(item.value).map_err(corrupt)?;
            let extents = Vec::from_slice(extents).expect("a list is bounded");
            if let Some(taken) = take_last(key, extents, trees, cache, pins)? {
                return Ok(Some(taken));
            }
            if let Some(part) = key.part.get().checked_add(1) {
                from = QuarantineKey { part: part.into(), ..key };
            }
        }
        pins.drop_to(mark);
    }
}

/// Takes the whole nodes of the last of `extents` that has any. `extents` are the list stored at
/// `key`.
fn take_last(
    key: impl Into<TreeKey>,
    mut extents: Vec<Extent, LIST_MAX>,
    trees: &mut Trees,
    cache: &mut Cache<'_>,
    pins: &mut Pins<'_>,
) -> Result<Option<Extent>, Stop> {
    let node_blocks = cache.space().node_blocks();
    let Some(at) = extents.iter().rposition(|extent| extent.len() >= node_blocks) else {
        return Ok(None);
    };
    let (taken, odd) = split_nodes(extents[at], node_blocks);
    extents[at] = odd;
    extents.retain(|extent| !extent.is_empty());
    let mut edits = Edits::default();
    match extents.as_slice() {
        [] => edits.delete(key),
        rest => edits.replace(key, rest.as_bytes()),
    }
    edits.make_closing(trees, cache, pins)?;
    Ok(Some(taken))
}

/// Merges adjacent extents of a sorted list.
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

/// Gives the cache the reserve that a commit may write to.
pub fn give(reserve: &[Extent], volume: &Volume, cache: &mut Cache<'_>) -> Result<(), Error> {
    cache.space().begin(volume.node_blocks());
    for extent in reserve {
        // The cache's limits have room for all of a root's extents.
        cache.space().give(*extent).map_err(|_| Error::NoSpace)?;
    }
    Ok(())
}
