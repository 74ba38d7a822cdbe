//! Guessing the small files that a program reads next as it goes through a tree.
//!
//! The agent sees only the reads that wait. If one is for the next offline file after an earlier
//! one, in an order that programs use, the two form a *walk*.
//!
//! # Invariants
//!
//! * A walk's guesses cost at most twice what its program has passed, and at most [`AHEAD_MAX`].
//!   That includes the guesses of the walk that it replaces, although they may be online by now.
//! * A walk stays below the highest directory in which its program has gone from one entry to
//!   another.
//! * Each wait costs a bounded number of steps.

use super::is_small;
use super::queue::Guess;
use crate::context::Context;
use crate::error::{Result, unless_stale};
use crate::volume::{Child, Ino, Volume, ancestors};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// A file costs 1 for each part of this size.
const COST_BYTES: u64 = 256 << 10;
const AHEAD_MAX: u64 = 512;
const BEHIND_MAX: usize = 64;
/// The offline files that a program may leave out between two that it waits for, and all files that
/// may lie between those besides the guessed ones.
const SKIPPED_MAX: usize = 3;
const BETWEEN_MAX: usize = 128;
/// The entries that one search or one round of guesses looks at.
const STEPS_MAX: usize = 4096;
/// The programs that are followed, and for how long after their last wait.
const TRAILS_MAX: usize = 16;
const LIFETIME_MS: u64 = 60_000;
/// The entries of all listings that are kept. Those of one directory beyond that are not guessed.
const ENTRIES_MAX: usize = 1 << 20;
const LISTINGS_MAX: usize = 256;

/// Each goes depth first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Order {
    /// diff, and the shell's patterns.
    Name,
    /// tar, find and grep.
    Listed,
    /// cp.
    Number,
    /// The same as the first two, with the directories last: rsync, and Python's `os.walk`.
    FilesByName,
    FilesListed,
}

const ORDERS: [Order; 5] =
    [Order::Name, Order::Listed, Order::Number, Order::FilesByName, Order::FilesListed];

/// Inodes, and whether each is a directory.
type Entries = Arc<[(Ino, bool)]>;

/// Recent listings, each with its directory and its time, in all orders.
#[derive(Debug, Default)]
struct Listings(VecDeque<(Ino, u64, [Entries; ORDERS.len()])>);

impl Listings {
    fn get(&mut self, volume: &dyn Volume, now_ms: u64, dir: Ino, order: Order) -> Result<Entries> {
        self.0.retain(|(_, time_ms, _)| now_ms.abs_diff(*time_ms) < LIFETIME_MS);
        if let Some((.., orders)) = self.0.iter().find(|(other, ..)| *other == dir) {
            return Ok(orders[order as usize].clone());
        }
        let mut children = unless_stale(volume.children(dir))?.unwrap_or_default();
        children.truncate(ENTRIES_MAX);
        let orders = ORDERS.map(|order| {
            let mut sorted: Vec<&Child> = children.iter().collect();
            match order {
                Order::Name => sorted.sort_by_key(|child| &child.name),
                Order::Listed => {}
                Order::Number => sorted.sort_by_key(|child| child.ino),
                Order::FilesByName => sorted.sort_by_key(|child| (child.is_dir, &child.name)),
                Order::FilesListed => sorted.sort_by_key(|child| child.is_dir),
            }
            sorted.into_iter().map(|child| (child.ino, child.is_dir)).collect::<Entries>()
        });
        let entries = orders[order as usize].clone();
        self.0.push_front((dir, now_ms, orders));
        let mut total = 0;
        self.0.retain(|(.., orders)| {
            total += orders[0].len();
            total <= ENTRIES_MAX
        });
        self.0.truncate(LISTINGS_MAX);
        Ok(entries)
    }
}

/// What a walk needs to move.
struct Tree<'a> {
    cx: &'a Context<'a>,
    listings: &'a mut Listings,
    now_ms: u64,
}

impl Tree<'_> {
    fn list(&mut self, dir: Ino, order: Order) -> Result<Entries> {
        self.listings.get(self.cx.volume, self.now_ms, dir, order)
    }

    /// `None` unless the file is small and offline.
    fn guess(&self, ino: Ino) -> Result<Option<Guess>> {
        let stat = unless_stale(self.cx.volume.stat(ino))?;
        let stat = stat.filter(|it| it.offline_blocks > 0 && is_small(self.cx, it));
        Ok(stat.map(|it| Guess { ino, version: it.version, size: it.size }))
    }
}

#[derive(Debug)]
struct Walk {
    order: Order,
    /// The number of directories above its highest.
    depth: usize,
    /// The directories that it is in, each with the index of its next entry.
    stack: Vec<(Entries, usize)>,
    /// The files ahead of the program, each with its cost.
    guessed: VecDeque<(Ino, u64)>,
    /// Those of the walk that it replaces, until it meets them.
    inherited: BTreeMap<Ino, u64>,
    /// The last guesses behind the program, for which its other threads may still wait.
    behind: VecDeque<Ino>,
    /// The cost of all behind it.
    passed: u64,
}

impl Walk {
    /// Begins after the last inode of a path from the root.
    fn after(tree: &mut Tree<'_>, order: Order, path: &[Ino], depth: usize) -> Result<Walk> {
        let mut stack = Vec::new();
        for &[dir, child] in path.array_windows().skip(depth) {
            let entries = tree.list(dir, order)?;
            let at = entries.iter().position(|(ino, _)| *ino == child);
            let next = at.map_or(entries.len(), |at| at + 1);
            stack.push((entries, next));
        }
        Ok(Walk {
            order,
            depth,
            stack,
            guessed: VecDeque::new(),
            inherited: BTreeMap::new(),
            behind: VecDeque::new(),
            passed: 0,
        })
    }

    /// The next entry that is no directory. Each entry uses up a step.
    fn next(&mut self, tree: &mut Tree<'_>, steps: &mut usize) -> Result<Option<Ino>> {
        while *steps > 0
            && let Some((entries, next)) = self.stack.last_mut()
        {
            let entry = entries.get(*next).copied();
            (*next, *steps) = (*next + 1, *steps - 1);
            match entry {
                None => drop(self.stack.pop()),
                Some((dir, true)) => self.stack.push((tree.list(dir, self.order)?, 0)),
                Some((ino, false)) => return Ok(Some(ino)),
            }
        }
        Ok(None)
    }

    /// Goes on to a file. Returns the offline files on the way, unless they are too many.
    fn reach(
        &mut self,
        tree: &mut Tree<'_>,
        goal: Ino,
        old: Option<&Walk>,
    ) -> Result<Option<usize>> {
        let (mut steps, mut skipped, mut between) = (STEPS_MAX, 0, 0);
        self.passed = old.map_or(1, |old| old.passed) + 1;
        self.inherited.extend(old.iter().flat_map(|old| old.guessed.iter().copied()));
        while skipped <= SKIPPED_MAX
            && between <= BETWEEN_MAX
            && let Some(ino) = self.next(tree, &mut steps)?
        {
            if ino == goal {
                return Ok(Some(skipped));
            }
            match self.inherited.remove(&ino) {
                Some(cost) => self.passed += cost,
                None => {
                    skipped += usize::from(tree.guess(ino)?.is_some());
                    between += 1;
                }
            }
        }
        Ok(None)
    }

    /// Moves the program to a file, if that was guessed.
    fn confirm(&mut self, ino: Ino) -> bool {
        let at = self.guessed.iter().position(|(other, _)| *other == ino);
        for (passed, cost) in self.guessed.drain(..at.map_or(0, |at| at + 1)) {
            self.passed += cost;
            self.behind.push_front(passed);
        }
        self.behind.truncate(BEHIND_MAX);
        self.behind.contains(&ino)
    }

    fn guess(&mut self, tree: &mut Tree<'_>, each: &dyn Fn(Guess)) -> Result<()> {
        let mut ahead: u64 = self.guessed.iter().map(|(_, cost)| cost).sum();
        let mut steps = STEPS_MAX;
        while ahead < AHEAD_MAX.min(2 * self.passed)
            && let Some(ino) = self.next(tree, &mut steps)?
        {
            let guess = tree.guess(ino)?;
            let cost = guess.map(|it| it.size.div_ceil(COST_BYTES));
            let Some(cost) = cost.or(self.inherited.remove(&ino)) else { continue };
            self.guessed.push_back((ino, cost));
            ahead += cost;
            guess.into_iter().for_each(each);
        }
        Ok(())
    }
}

/// The waits of what seems to be one program.
#[derive(Debug)]
struct Trail {
    last: Ino,
    time_ms: u64,
    /// From the root to one of its recent files.
    path: Vec<Ino>,
    walk: Option<Walk>,
}

impl Trail {
    /// The walk that best leads from its last file to the end of this path.
    fn walk_to(&self, tree: &mut Tree<'_>, to: &[Ino], goal: Ino) -> Result<Option<Walk>> {
        let Some(from) = path_to(tree.cx.volume, self.last)? else { return Ok(None) };
        let old = self.walk.as_ref();
        let depth = shared(&from, to).saturating_sub(1).min(old.map_or(usize::MAX, |it| it.depth));
        let (mut orders, mut best) = (ORDERS, None);
        orders.swap(0, old.map_or(0, |old| old.order as usize));
        for order in orders {
            let mut walk = Walk::after(tree, order, &from, depth)?;
            match walk.reach(tree, goal, old)? {
                Some(0) => return Ok(Some(walk)),
                Some(_) if best.is_none() => best = Some(walk),
                Some(_) | None => {}
            }
        }
        Ok(best)
    }
}

#[derive(Debug, Default)]
pub(super) struct Trails {
    /// The latest first.
    trails: VecDeque<Trail>,
    listings: Listings,
}

impl Trails {
    /// Makes all programs begin new walks.
    pub(super) fn forget(&mut self) {
        self.trails.clear();
    }

    /// Notes that a program waits for a file, and calls `each` with new guesses.
    pub(super) fn follow(
        &mut self,
        cx: &Context<'_>,
        now_ms: u64,
        ino: Ino,
        each: &dyn Fn(Guess),
    ) -> Result<()> {
        let (trails, tree) =
            (&mut self.trails, &mut Tree { cx, listings: &mut self.listings, now_ms });
        trails.retain(|trail| now_ms.abs_diff(trail.time_ms) < LIFETIME_MS);
        let expects = |trail: &mut Trail| {
            trail.last == ino || trail.walk.as_mut().is_some_and(|walk| walk.confirm(ino))
        };
        let known = trails.iter_mut().position(expects).and_then(|at| trails.remove(at));
        let (path, mut walk) = match known {
            Some(trail) => (trail.path, trail.walk),
            None if !is_small(cx, &cx.volume.stat(ino)?) => return Ok(()),
            None => {
                let Some(path) = path_to(cx.volume, ino)? else { return Ok(()) };
                let walk = take_up(trails, tree, &path, ino)?;
                (path, walk)
            }
        };
        walk.iter_mut().try_for_each(|walk| walk.guess(tree, each))?;
        trails.push_front(Trail { last: ino, time_ms: now_ms, path, walk });
        trails.truncate(TRAILS_MAX);
        Ok(())
    }
}

/// Removes the trail that leads to a file, and returns its new walk. Tries the two nearest.
fn take_up(
    trails: &mut VecDeque<Trail>,
    tree: &mut Tree<'_>,
    path: &[Ino],
    ino: Ino,
) -> Result<Option<Walk>> {
    let mut nearest: Vec<usize> = (0..trails.len()).collect();
    nearest.sort_by_key(|at| std::cmp::Reverse(shared(&trails[*at].path, path)));
    for at in nearest.into_iter().take(2) {
        if let Some(walk) = trails[at].walk_to(tree, path, ino)? {
            trails.remove(at);
            return Ok(Some(walk));
        }
    }
    Ok(None)
}

/// The inodes from the root to a file, by its first name.
fn path_to(volume: &dyn Volume, ino: Ino) -> Result<Option<Vec<Ino>>> {
    let links = unless_stale(volume.links(ino))?.unwrap_or_default();
    let Some((dir, _)) = links.first() else { return Ok(None) };
    let mut path: Vec<Ino> = ancestors(volume, *dir).collect::<Result<_>>()?;
    path.reverse();
    path.push(ino);
    Ok(Some(path))
}

/// The number of inodes with which both paths begin.
fn shared(one: &[Ino], other: &[Ino]) -> usize {
    one.iter().zip(other).take_while(|(one, other)| one == other).count()
}
