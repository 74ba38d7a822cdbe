//! Orders runs whose place in the manifest is lost or contradictory.
//!
//! Of two runs that overlap, one is newer in all keys that they share. The items tell which:
//!
//! * An inode or a directory entry is older than its tombstone, because numbers and positions are
//!   never reused. An inode's next position, next attribute ID and data version only grow.
//! * Failing that, an index entry or a back reference is older than its tombstone, and an inode is
//!   older than one with both a later `meta_seq` and a later ctime. These have rare exceptions, so
//!   they count only if all of them agree.
//! * Failing that, the number of runs in each level may decide: see [`levels`].
//!
//! # Invariants
//!
//! * Afterwards the runs are sorted by age, and runs of equal age are disjoint.
//! * If the order of two runs stays unknown, each key in which they differ becomes a hole of the
//!   one that is put first. The other's value is then uncertain.
//! * They may also differ in a key that one has, and that lies in a hole of the other. The run with
//!   the hole is put first if possible, which makes the value uncertain without losing it.

use super::context::Context;
use super::error::Error;
use super::levels;
use super::report::NoteKind;
use super::run::Run;
use outrider_core::format::item::Inode;
use outrider_core::format::key::{ItemKey, Key, KeyRange};
use outrider_core::format::root::LEVELS;
use std::cmp::{Ordering, Reverse};
use std::collections::BTreeSet;

/// What the items of two runs say about their order.
#[derive(Default)]
struct Comparison {
    /// `Less` if the first run is newer.
    order: Option<Ordering>,
    differing: Vec<Key>,
    /// For each of the two runs, its keys that lie in holes of the other.
    in_holes: [Vec<Key>; 2],
}

impl Comparison {
    /// Whether the order is unknown, and matters.
    fn is_open(&self) -> bool {
        let [mine, theirs] = &self.in_holes;
        self.order.is_none() && [&self.differing, mine, theirs].iter().any(|keys| !keys.is_empty())
    }
}

/// Gives each run a level and an order, and sorts the runs, newest first. `counts` are the runs
/// in each level, if a root tells them.
pub(crate) fn settle(
    cx: &mut Context<'_, '_>,
    runs: &mut Vec<Run>,
    counts: Option<[u64; LEVELS]>,
) -> Result<(), Error> {
    runs.retain(|run| !run.is_empty());
    sort(runs);
    let is_placed =
        |run: &Run| run.level == run.level_max && (run.level > 0 || run.order.is_some());
    let clash = |[a, b]: &[Run; 2]| a.age() == b.age() && a.range.overlaps(&b.range);
    if runs.iter().all(is_placed) && !runs.array_windows().any(clash) {
        return Ok(());
    }
    let pairs = overlapping(runs);
    let mut older = vec![Vec::new(); runs.len()];
    let (mut compared, mut overlaps) = (Vec::new(), Vec::new());
    for &(a, b) in &pairs {
        let mut order = by_place(&runs[a], &runs[b]);
        if order.is_none() {
            let comparison = by_items(cx, &runs[a], &runs[b])?;
            order = comparison.order;
            compared.push((a, b, comparison));
        }
        overlaps.push((a, b, order));
        match order {
            Some(Ordering::Less) => older[a].push(b),
            Some(Ordering::Greater) => older[b].push(a),
            Some(Ordering::Equal) | None => {}
        }
    }
    let open = compared.iter().filter(|(.., it)| it.is_open());
    let open: Vec<_> = open.map(|(a, b, _)| (*a, *b)).collect();
    for (a, b) in counts.into_iter().flat_map(|it| levels::decide(runs, &overlaps, &open, it)) {
        older[a].push(b);
    }
    let ranks = ranks(runs, &with_holes_first(&older, &compared));
    for (a, b, Comparison { mut differing, mut in_holes, .. }) in compared {
        let (first, second) = if ranks[a] < ranks[b] { (a, b) } else { (b, a) };
        differing.append(&mut in_holes[usize::from(first == b)]);
        if differing.is_empty() || leads_to(&older, &ranks, first, second) {
            continue;
        }
        let (one, other) = (runs[a].entry.run(), runs[b].entry.run());
        let count = differing.len();
        let text = format!(
            "runs {one} and {other} may differ in {count} items, and their order is unknown"
        );
        cx.note(NoteKind::Manifest, None, text);
        let run = &mut runs[first];
        run.holes.extend(differing.iter().filter_map(|key| KeyRange::new(*key, *key)));
        run.holes.sort_by_key(KeyRange::first);
        run.holes.dedup();
        run.needs_rewrite = true;
    }
    assign_levels(runs, &pairs, &ranks);
    sort(runs);
    Ok(())
}

/// Extends the known order so that a run with a hole precedes the runs that have keys in it, unless
/// that contradicts the rest.
fn with_holes_first(
    older: &[Vec<usize>],
    compared: &[(usize, usize, Comparison)],
) -> Vec<Vec<usize>> {
    let mut older = older.to_vec();
    for (a, b, comparison) in compared.iter().filter(|(.., it)| it.order.is_none()) {
        for ((first, second), keys) in [(*b, *a), (*a, *b)].into_iter().zip(&comparison.in_holes) {
            if !keys.is_empty() && !has_chain(&older, second, first, |_| true) {
                older[first].push(second);
            }
        }
    }
    older
}

fn sort(runs: &mut [Run]) {
    runs.sort_by_key(|run| (run.age(), run.range.first()));
}

/// The indexes of all pairs of runs whose ranges overlap.
fn overlapping(runs: &[Run]) -> Vec<(usize, usize)> {
    let mut by_first: Vec<usize> = (0..runs.len()).collect();
    by_first.sort_by_key(|at| runs[*at].range.first());
    let mut pairs = Vec::new();
    for (nth, &a) in by_first.iter().enumerate() {
        let later = by_first[nth + 1..].iter();
        let reached = later.take_while(|b| runs[**b].range.first() <= runs[a].range.last());
        pairs.extend(reached.map(|b| (a, *b)));
    }
    pairs
}

/// The order of two overlapping runs, if their possible places decide it.
fn by_place(a: &Run, b: &Run) -> Option<Ordering> {
    // Overlapping runs share no level but level 0.
    let is_above =
        |a: &Run, b: &Run| a.level_max < b.level || a.level_max == b.level && b.level > 0;
    match (is_above(a, b), is_above(b, a), a.order.zip(b.order)) {
        (true, false, _) => Some(Ordering::Less),
        (false, true, _) => Some(Ordering::Greater),
        (_, _, Some((x, y))) if a.level_max == 0 && b.level_max == 0 && x != y => Some(y.cmp(&x)),
        _ => None,
    }
}

fn by_items(cx: &mut Context<'_, '_>, a: &Run, b: &Run) -> Result<Comparison, Error> {
    let (runs, a, b) = ([a, b], a.items(cx)?, b.items(cx)?);
    let in_holes = [(&a, runs[1]), (&b, runs[0])].map(|(items, other)| {
        items.iter().map(|(key, _)| *key).filter(|key| other.is_in_hole(key)).collect()
    });
    let (mut certain, mut likely) = (BTreeSet::new(), BTreeSet::new());
    let mut differing = Vec::new();
    for (key, mine) in &a {
        let Ok(at) = b.binary_search_by_key(key, |(key, _)| *key) else { continue };
        let theirs = &b[at].1;
        if mine == theirs {
            continue;
        }
        differing.push(*key);
        let by_tombstone = mine.is_some().cmp(&theirs.is_some());
        match (ItemKey::parse(key), mine, theirs) {
            (Ok(ItemKey::Inode(_)), Some(mine), Some(theirs)) => {
                if let (Ok(mine), Ok(theirs)) = (Inode::parse(mine), Inode::parse(theirs)) {
                    certain.insert(theirs.next_readdir_pos.cmp(&mine.next_readdir_pos));
                    certain.insert(theirs.next_xattr_id.cmp(&mine.next_xattr_id));
                    certain.insert(theirs.data_version.cmp(&mine.data_version));
                    let by_seq = theirs.meta_seq.cmp(&mine.meta_seq);
                    likely.extend((by_seq == theirs.ctime.cmp(&mine.ctime)).then_some(by_seq));
                }
            }
            (Ok(ItemKey::Inode(_) | ItemKey::Dirent { .. } | ItemKey::Readdir { .. }), ..) => {
                certain.insert(by_tombstone);
            }
            (
                Ok(ItemKey::MetaSeq { .. } | ItemKey::DataSeq { .. } | ItemKey::Backref { .. }),
                ..,
            ) => {
                likely.insert(by_tombstone);
            }
            _ => {}
        }
    }
    certain.remove(&Ordering::Equal);
    likely.remove(&Ordering::Equal);
    let votes = if certain.is_empty() { likely } else { certain };
    let order = votes.first().copied().filter(|_| votes.len() == 1);
    Ok(Comparison { order, differing, in_holes })
}

/// A topological order, newest first: the position of each run. It breaks a cycle at the run that
/// is presumably the newest.
fn ranks(runs: &[Run], older: &[Vec<usize>]) -> Vec<usize> {
    let mut newer = vec![0usize; runs.len()];
    older.iter().flatten().for_each(|at| newer[*at] += 1);
    let priority = |at: usize, is_waiting: bool| {
        let run = &runs[at];
        (is_waiting, run.level, Reverse(run.seq_max), at)
    };
    let mut queue: BTreeSet<_> = (0..runs.len()).map(|at| priority(at, newer[at] > 0)).collect();
    let mut ranks = vec![0; runs.len()];
    while let Some((.., at)) = queue.pop_first() {
        ranks[at] = runs.len() - 1 - queue.len();
        for &next in &older[at] {
            newer[next] -= 1;
            if newer[next] == 0 && queue.remove(&priority(next, true)) {
                queue.insert(priority(next, false));
            }
        }
    }
    ranks
}

/// Whether a chain of evidence that agrees with `ranks` shows `from` to be newer than `to`.
fn leads_to(older: &[Vec<usize>], ranks: &[usize], from: usize, to: usize) -> bool {
    has_chain(older, from, to, |(at, next)| (ranks[at]..ranks[to]).contains(&ranks[next]))
}

/// Whether `older` leads from one run to another. `may_step` judges each step but the last.
fn has_chain(
    older: &[Vec<usize>],
    from: usize,
    to: usize,
    may_step: impl Fn((usize, usize)) -> bool,
) -> bool {
    let (mut pending, mut seen) = (vec![from], BTreeSet::new());
    while let Some(at) = pending.pop() {
        if older[at].contains(&to) {
            return true;
        }
        pending.extend(older[at].iter().filter(|to| may_step((at, **to)) && seen.insert(**to)));
    }
    false
}

/// Puts each run, oldest first, into its deepest level that is above all older runs it overlaps.
fn assign_levels(runs: &mut [Run], pairs: &[(usize, usize)], ranks: &[usize]) {
    let mut below = vec![Vec::new(); runs.len()];
    for &(a, b) in pairs {
        if ranks[a] < ranks[b] { below[a].push(b) } else { below[b].push(a) }
    }
    let mut oldest_first: Vec<usize> = (0..runs.len()).collect();
    oldest_first.sort_by_key(|at| Reverse(ranks[*at]));
    for (order, at) in (0..).zip(oldest_first) {
        let above = below[at].iter().map(|older| runs[*older].level.saturating_sub(1));
        let level = above.fold(runs[at].level_max, u8::min);
        let run = &mut runs[at];
        (run.level, run.level_max, run.order) = (level, level, Some(order));
    }
}
