//! Takeover: the first commit of a term, which quarantines the space that earlier leaders may still
//! write.
//!
//! # Invariants
//!
//! * The commit reserve of the root's leader, and the takeover reserves of the rounds between that
//!   one and ours, are quarantined under their round. If that round's leader is fenced, they are
//!   freed.
//! * The first commit writes to the takeover reserve of our round. The root names none if too many
//!   rounds have ended before their first commit; the commit then uses the reserve of one of those
//!   rounds whose leader is fenced.
//! * The commit changes the quarantine and freed trees, and allocates one extent from the free
//!   trees. That fits a takeover reserve:
//!
//! | change | nodes at the most |
//! |---|---|
//! | lists of quarantined extents, each next to the other: a path, a leaf for every fourth, their parents | 3 + 8 |
//! | some of these lists in the tree of freed extents instead: a path | 6 |
//! | one extent out of a tree by address: a path | 6 |
//! | the same out of the tree by length: two paths, a sibling on each level, one split | 12 + 5 + 7 |
//! | | 47 of [`TAKEOVER_NODES`] |
//!
//! * Our round's pair of the ring is used only if all earlier leaders with the same pair are
//!   fenced, as shown by the quorum area or by the absence of their quarantined space. The latest
//!   of them is not enough: an older one may have been paused for two turns of the ring.

use super::deferred_frees::DeferredFrees;
use super::edits::Edits;
use super::fenced::FencedLeaders;
use super::finalize::{EarlierLeaders, Finalizer, RESERVE_TARGET, with_mirrors};
use super::trees::Trees;
use crate::block::{Cache, Pins};
use crate::error::Stop;
use crate::format::extent::Extent;
use crate::format::layout::ROOT_PAIRS;
use crate::format::records::{FreedKey, LIST_MAX, OwnerKind, QuarantineKey};
use crate::format::root::{Root, TAKEOVER_NODES, TAKEOVER_ROUNDS};
use crate::format::{CommitNo, Term};
use crate::mutant;
use zerocopy::{FromBytes, IntoBytes};

/// The progress of a takeover.
#[derive(Debug, Default)]
pub struct TakeoverJob {
    term: Term,
    commit: CommitNo,
    fenced: FencedLeaders,
    /// The round whose reserve this takeover writes.
    used: u64,
    step: Step,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Step {
    /// Check that our pair of the ring is safe to use.
    #[default]
    Pair,
    /// Quarantine or free this part of the root's commit reserve.
    Reserve(u16),
    /// Quarantine or free the takeover reserve of this round.
    Round(u64),
    /// Find the next commit's reserve.
    Fill,
}

/// The result of a takeover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// It succeeded, and allocated this extent for reserves, if any space was free.
    Done(Option<Extent>),
    /// An unfenced leader may still write our round's pair of the ring.
    Unfenced,
}

impl TakeoverJob {
    /// Begins a takeover in `commit`, which writes to the takeover reserve of round `used`.
    #[must_use]
    pub fn begin(term: Term, commit: CommitNo, fenced: FencedLeaders, used: u64) -> TakeoverJob {
        TakeoverJob { term, commit, fenced, used, step: Step::Pair }
    }

    /// Finishes the takeover. Restartable: run it again after it has waited for a block.
    pub fn run(
        &mut self,
        root: &Root,
        settling: &mut Finalizer,
        trees: &mut Trees,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
        deferred: &mut DeferredFrees<'_>,
    ) -> Result<Outcome, Stop> {
        let commit = self.commit;
        loop {
            self.step = match self.step {
                Step::Pair => {
                    if self.is_pair_shared(root, trees, cache, pins)? {
                        return Ok(Outcome::Unfenced);
                    }
                    Step::Reserve(0)
                }
                Step::Reserve(part) => {
                    let mut lists = root.reserve().chunks(LIST_MAX);
                    match lists.nth(usize::from(part)) {
                        None => Step::Round(root.term().round() + 1),
                        Some(list) => {
                            let round = root.term().round();
                            let unowned = self.fenced.contains(round) || root.term() == Term::NONE;
                            mutant!(ReserveNotQuarantined => let unowned = true);
                            if unowned {
                                put_freed(commit, settling, list, trees, cache, pins)?;
                            } else {
                                put_quarantine(round, part, list, trees, cache, pins)?;
                            }
                            Step::Reserve(part + 1)
                        }
                    }
                }
                Step::Round(round) if round < self.term.round() && is_named(round, root) => {
                    match root.takeover(round).filter(|_| round != self.used) {
                        Some(reserve) if self.fenced.contains(round) => {
                            put_freed(commit, settling, &[reserve], trees, cache, pins)?;
                        }
                        Some(reserve) => {
                            put_quarantine(round, 0, &[reserve], trees, cache, pins)?;
                        }
                        None => {}
                    }
                    Step::Round(round + 1)
                }
                Step::Round(_) => Step::Fill,
                Step::Fill => {
                    let rounds = self.term.round() - root.term().round();
                    let rounds = rounds.min(TAKEOVER_ROUNDS as u64);
                    let node_blocks = cache.space().node_blocks();
                    let blocks = with_mirrors(RESERVE_TARGET, node_blocks)
                        + rounds * TAKEOVER_NODES * node_blocks;
                    let earlier =
                        EarlierLeaders { round: self.term.round(), fenced: self.fenced.clone() };
                    let taken = settling.refill(blocks, trees, cache, pins, deferred, &earlier)?;
                    return Ok(Outcome::Done(taken));
                }
            };
            pins.restart();
        }
    }

    /// Whether an unfenced leader may still write our pair of the ring. If the state of the slots
    /// is unknown, this costs one lookup for each leader with quarantined space.
    fn is_pair_shared(
        &self,
        root: &Root,
        trees: &Trees,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<bool, Stop> {
        let own = self.term.round();
        if let Some(acting) = self.fenced.acting() {
            let shares = |round: &u64| *round < own && (own - round).is_multiple_of(ROOT_PAIRS);
            return Ok(acting.iter().any(shares));
        }
        let last = own.saturating_sub(ROOT_PAIRS);
        if last >= root.term().round().max(1) {
            // The rounds after the root's have no quarantined space yet.
            return Ok(true);
        }
        let mark = pins.mark();
        let mut round = own % ROOT_PAIRS;
        while let Some(found) = quarantined_from(round, trees, cache, pins)? {
            pins.drop_to(mark);
            if found == round || found > last {
                return Ok(found == round);
            }
            round = found + (own - found) % ROOT_PAIRS;
        }
        Ok(false)
    }
}

/// Whether the root has an entry for this round's reserve.
fn is_named(round: u64, root: &Root) -> bool {
    round - root.term().round() <= TAKEOVER_ROUNDS as u64
}

/// The round whose takeover reserve this term may write to, normally its own. If the root has none
/// for it, a round whose leader is fenced. Any earlier leader without its own reserve may have
/// chosen the same one, so all of those must be fenced too.
#[must_use]
pub fn usable_round(root: &Root, term: Term, fenced: &FencedLeaders) -> Option<u64> {
    let (own, named) = (term.round(), root.term().round() + 1);
    let usable = |round: &u64| root.takeover(*round).is_some();
    if usable(&own) {
        return Some(own);
    }
    let mut earlier = fenced.acting()?.iter().filter(|round| (named..own).contains(round));
    let mut named = named..own.min(named + TAKEOVER_ROUNDS as u64);
    named.find(|round| usable(round) && fenced.contains(*round)).filter(|_| earlier.all(usable))
}

/// The first round at or after `round` whose leader has quarantined space.
fn quarantined_from(
    round: u64,
    trees: &Trees,
    cache: &mut Cache<'_>,
    pins: &mut Pins<'_>,
) -> Result<Option<u64>, Stop> {
    let from = QuarantineKey { kind: OwnerKind::Round as u8, owner: round.into(), part: 0.into() };
    let found = trees.quarantine.next(from.as_bytes(), cache, pins)?;
    let found = found.and_then(|item| QuarantineKey::ref_from_bytes(item.key).ok());
    Ok(found.filter(|found| found.kind == from.kind).map(|found| found.owner.get()))
}

fn put_quarantine(
    round: u64,
    part: u16,
    list: &[Extent],
    trees: &mut Trees,
    cache: &mut Cache<'_>,
    pins: &mut Pins<'_>,
) -> Result<(), Stop> {
    let kind = OwnerKind::Round as u8;
    let key = QuarantineKey { kind, owner: round.into(), part: part.into() };
    let mut edits = Edits::default();
    edits.insert(key, list.as_bytes());
    edits.make_closing(trees, cache, pins)
}

fn put_freed(
    commit: CommitNo,
    settling: &mut Finalizer,
    list: &[Extent],
    trees: &mut Trees,
    cache: &mut Cache<'_>,
    pins: &mut Pins<'_>,
) -> Result<(), Stop> {
    let key = FreedKey { commit: commit.0.into(), part: settling.lists().into() };
    let mut edits = Edits::default();
    edits.insert(key, list.as_bytes());
    edits.make_closing(trees, cache, pins)?;
    settling.count_lists(settling.lists() + 1);
    Ok(())
}
