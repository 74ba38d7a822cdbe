//! The search for commits whose roots are lost.
//!
//! A blank block of a ring was never written, or has lost its root, as in a copy by ddrescue. It
//! counts as a lost root if the device has another trace of a later commit. A crash leaves blank
//! blocks too, so without such a trace it counts as unused.
//!
//! # Invariants
//!
//! * The trace is looked for unless all quorum blocks record a clean stop.
//! * If neither all quorum blocks nor a second ring vouch for the ring, the whole device is read.

use super::context::Context;
use super::fixed::{Fixed, LostRoots};
use super::holdings::reserves;
use super::scan::{Found, scan};
use outrider_core::format::btree::BlockRef;
use outrider_core::format::extent::Extent;
use outrider_core::format::root::Root;
use outrider_core::mutant;
use std::collections::BTreeSet;

/// The distance from the last known commit to the new one. A later scan must not confuse the new
/// nodes with those of a commit that was in flight.
pub(crate) const COMMITS_SKIPPED: u64 = 3;
/// The blocks that are read of each reserve if both rings are blank. A commit begins there.
const PROBE_BLOCKS: u64 = 16;

/// Decides how many roots are lost, and finds the nodes of their commits.
pub(crate) fn search(cx: &mut Context<'_, '_>, fixed: &Fixed) -> (LostRoots, Found) {
    let Some(root) = &fixed.root else { return (LostRoots::Any, scan(cx, &[cx.area()])) };
    let (mut lost, possible) = (fixed.lost_roots(&cx.volume), fixed.possibly_lost_roots());
    let (mut whole, is_redundant) = (None, cx.volume.is_redundant());
    mutant!(BlankBlockHidesRoot => let possible = lost);
    if possible > lost {
        if fixed.has_quorum() || is_redundant {
            let blocks = if is_redundant { PROBE_BLOCKS } else { u64::MAX };
            let heads: Vec<_> = reserves(root).map(|it| it.split(blocks.min(it.len())).0).collect();
            lost = lost.max(shown_by_nodes(&scan(cx, &heads), fixed, root).min(possible));
        } else {
            let found = whole.insert(scan(cx, &[cx.area()]));
            // The runs of an interrupted repair have the number `next_seq` itself.
            let has_later_items = found.highest_seqs.last() > Some(&root.fields().next_seq.get());
            if shown_by_nodes(found, fixed, root) > lost
                || lost == LostRoots::None && has_later_items
            {
                lost = possible;
            }
        }
    }
    let mut found = match lost {
        LostRoots::None => Found::default(),
        LostRoots::One => scan(cx, &reserves(root).collect::<Vec<Extent>>()),
        LostRoots::Any => whole.unwrap_or_else(|| scan(cx, &[cx.area()])),
    };
    // If one root is lost, nodes of still later commits are those of an interrupted repair.
    let commit = root.commit().0;
    found.retain_commits(|at| at > commit && (lost == LostRoots::Any || at - 1 == commit));
    (lost, found)
}

/// How many commits after that of `root` have left nodes, and may have been published.
fn shown_by_nodes(found: &Found, fixed: &Fixed, root: &Root) -> LostRoots {
    let next = root.commit().0.saturating_add(1);
    // The next commit of the same term was in flight if an older root is still in its place.
    let is_unpublished = |node: &BlockRef| {
        let is_of_term = root.reserve().iter().any(|extent| extent.contains(node.blkno()));
        node.seq() == next && is_of_term && fixed.has_root_in_next_place()
    };
    let nodes = found.all_nodes().filter(|node| node.seq() >= next && !is_unpublished(node));
    let mut commits: BTreeSet<u64> = nodes.map(|node| node.seq()).collect();
    // An interrupted repair has left one commit. Lost ones would have left the one before it too.
    let known = fixed.commit_max.max(if commits.contains(&next) { next } else { 0 });
    commits.remove(&known.saturating_add(COMMITS_SKIPPED));
    match commits.last() {
        None => LostRoots::None,
        Some(last) if *last == next => LostRoots::One,
        Some(_) => LostRoots::Any,
    }
}
