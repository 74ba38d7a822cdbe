//! The nesting of projects: how the limits of one are taken out of those of its parent.
//!
//! Mounts know nothing of nesting. They enforce each project's *own* limit, which is what its
//! children leave of its *whole* limit. Only own limits and parents are stored, so whole limits are
//! sums, and nothing can disagree with them.
//!
//! While a walk moves the inodes of a tree to a new child, a write there may be charged to either
//! project. So the child *overlaps* its parent until the walk has ended: its part is reserved, but
//! mounts still let the parent use it.
//!
//! # Invariants
//!
//! * `taken` is the sum of the children's `whole`, and parents form no cycle.
//! * The stored limit of a project is its own, plus those of its overlapping children.
//! * A resource that a project limits is limited in its children too, or [`Projects::check`] fails.
//! * After each of [`Projects::steps`], no `taken` exceeds its `whole`. A step changes no whole
//!   limit but that of the project that it is about, so a command may stop after any of them.

use crate::size;
use outrider_api::quota::AccountState;
use outrider_api::quota::nesting::{self, Nested};
use outrider_api::quota::place::{
    self, IS_PLACE, KEPT, NOTHING_LEFT, OVERLAPS, SEPARATE, UNFINISHED, usual_id,
};
use outrider_core::format::account::Account;
use outrider_core::format::quota::{Limits, Usage};
use outrider_core::format::{BLOCK_BYTES, Ino};
use outrider_util::plural::plural;
use std::collections::{BTreeMap, BTreeSet};

/// Blocks and inodes. As a limit, 0 means none.
pub(crate) type Amounts = [u64; 2];
const RESOURCES: [usize; 2] = [0, 1];

/// A project.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Project {
    /// Its limits, including those of its children.
    pub(crate) whole: Amounts,
    taken: Amounts,
    /// The project that it is nested in; 0 for none.
    pub(crate) parent: u32,
    pub(crate) top: Ino,
    /// The usage of its own inodes.
    pub(crate) usage: Usage,
    /// It is never nested.
    pub(crate) is_separate: bool,
    /// Its limits were set by ID, and so outlast its inodes.
    pub(crate) is_kept: bool,
    /// Not all inodes of its tree may have its ID yet.
    pub(crate) is_unfinished: bool,
    /// Its parent's stored limit still includes its own.
    pub(crate) overlaps: bool,
}

impl Project {
    const UNUSED: Project = Project {
        whole: [0; 2],
        taken: [0; 2],
        parent: 0,
        top: Ino(0),
        usage: Usage::ZERO,
        is_separate: false,
        is_kept: true,
        is_unfinished: false,
        overlaps: false,
    };

    pub(crate) fn is_limited(&self) -> bool {
        self.whole != [0; 2]
    }

    /// Whether its directories are deleted.
    pub(crate) fn is_empty(&self) -> bool {
        self.usage == Usage::ZERO && !self.is_unfinished
    }

    /// Its own limit, if it has one. Negative if its children take too much.
    fn own(&self, resource: usize) -> Option<i128> {
        let whole = self.whole[resource];
        (whole > 0).then(|| i128::from(whole) - i128::from(self.taken[resource]))
    }

    fn new(Nested { whole, taken, parent, top, place }: Nested, usage: Usage) -> Project {
        Project {
            whole,
            taken,
            parent,
            top,
            usage,
            is_separate: place & SEPARATE != 0,
            is_kept: place & KEPT != 0,
            is_unfinished: place & UNFINISHED != 0,
            overlaps: place & OVERLAPS != 0,
        }
    }

    /// Its own limits, with 0 also for those of which nothing is left.
    pub(crate) fn own_limits(&self) -> Amounts {
        RESOURCES.map(|at| self.whole[at].saturating_sub(self.taken[at]))
    }

    /// Its stored limits and place, given the own limits of its overlapping children.
    fn emit(&self, id: u32, overlap: Amounts) -> (Limits, Ino) {
        let stored = RESOURCES.map(|at| self.own(at).map(|own| own + i128::from(overlap[at])));
        let [blocks, inodes] = stored.map(|limit| limit.map_or(0, |limit| limit.max(1) as u64));
        let flags = [
            (self.is_separate, SEPARATE),
            (self.is_kept, KEPT),
            (self.is_unfinished, UNFINISHED),
            (self.overlaps, OVERLAPS),
            (stored[0] == Some(0), NOTHING_LEFT[0]),
            (stored[1] == Some(0), NOTHING_LEFT[1]),
        ];
        let flags: u64 = flags.iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| flag).sum();
        let place = IS_PLACE | flags | u64::from(self.parent);
        let place = if place == place::usual(id, self.top) { 0 } else { place };
        (Limits { blocks, inodes, top: self.top }, Ino(place))
    }
}

/// The reason why a change is refused.
#[derive(Debug)]
pub(crate) struct Refusal {
    pub(crate) account: Account,
    /// The rest of a sentence that begins with the account.
    pub(crate) why: String,
}

/// Refuses a new limit that is below the usage.
pub(crate) fn check_usage(usage: Usage, old: Amounts, new: Amounts) -> Result<(), String> {
    let is_below = |at: &usize| new[*at] != old[*at] && (1..used(usage)[*at]).contains(&new[*at]);
    let Some(at) = RESOURCES.into_iter().find(is_below) else { return Ok(()) };
    Err(format!(
        "already uses {}, more than the limit of {}; choose a higher limit, or add --force to stop \
         its growth",
        show(at, used(usage)[at]),
        show(at, new[at]),
    ))
}

pub(crate) fn used(usage: Usage) -> Amounts {
    [usage.blocks, usage.inodes].map(amount)
}

pub(crate) fn show(resource: usize, amount: u64) -> String {
    if resource == 0 { size::show(bytes(amount)) } else { plural(amount, "inode") }
}

/// The projects of a volume, and the steps that store the changes which were made to them.
pub(crate) struct Projects {
    all: BTreeMap<u32, Project>,
    /// The projects as they were read.
    before: BTreeMap<u32, Project>,
    /// The limits of all accounts after the last step.
    stored: BTreeMap<Account, Limits>,
    /// The projects that have changed since.
    changed: BTreeSet<u32>,
    /// The projects that overlap their parents.
    overlapping: BTreeSet<u32>,
    steps: Vec<Vec<(Account, Limits)>>,
}

impl Projects {
    pub(crate) fn new(accounts: &[AccountState]) -> Projects {
        let stored: BTreeMap<_, _> = accounts.iter().map(|it| (it.account, it.limits)).collect();
        let usage: BTreeMap<_, _> = accounts.iter().map(|it| (it.account, it.usage)).collect();
        let usage = |id| usage.get(&Account::project(id)).copied().unwrap_or_default();
        let nested = nesting::projects(&stored).into_iter();
        let all: BTreeMap<_, _> =
            nested.map(|(id, it)| (id, Project::new(it, usage(id)))).collect();
        let overlapping = all.iter().filter(|(_, it)| it.overlaps).map(|(id, _)| *id).collect();
        let (changed, steps) = Default::default();
        Projects { before: all.clone(), all, stored, changed, overlapping, steps }
    }

    pub(crate) fn get(&self, id: u32) -> Project {
        self.all.get(&id).copied().unwrap_or(Project::UNUSED)
    }

    /// The IDs of the projects for which `holds` is true.
    pub(crate) fn select(&self, holds: impl Fn(&Project) -> bool) -> Vec<u32> {
        self.all.iter().filter(|(_, project)| holds(project)).map(|(id, _)| *id).collect()
    }

    /// An ID for a directory that no project has.
    pub(crate) fn unused_id(&self, top: Ino) -> u32 {
        let mut id = usual_id(top);
        while id == 0 || self.get(id) != Project::UNUSED {
            id = id.wrapping_add(1);
        }
        id
    }

    /// A project and those that it is nested in, from the inside.
    fn chain(&self, id: u32) -> impl Iterator<Item = u32> {
        std::iter::successors(Some(id), |id| Some(self.get(*id).parent)).take_while(|id| *id != 0)
    }

    /// Whether a project is `outer`, or nested in it at any depth.
    pub(crate) fn is_within(&self, id: u32, outer: u32) -> bool {
        self.chain(id).any(|id| id == outer)
    }

    /// The usage of each project, including that of the projects nested in it.
    pub(crate) fn whole_usage(&self) -> BTreeMap<u32, Usage> {
        let mut sums = BTreeMap::<u32, Usage>::new();
        for (id, project) in &self.all {
            for id in self.chain(*id) {
                let sum = sums.entry(id).or_default();
                *sum = sum.plus(project.usage);
            }
        }
        sums
    }

    /// The stored limits of an account.
    pub(crate) fn limits(&self, account: Account) -> Limits {
        self.stored.get(&account).copied().unwrap_or_default()
    }

    /// Sets the limits of a user or a group, as a step.
    pub(crate) fn limit_owner(&mut self, account: Account, [blocks, inodes]: Amounts) {
        self.store(vec![(account, Limits { blocks, inodes, ..self.limits(account) })]);
    }

    /// Changes a project. Its parents keep their whole limits. The change ends a step, unless
    /// children would take too much: then a later change must make room.
    pub(crate) fn change(&mut self, id: u32, change: impl FnOnce(&mut Project)) {
        let old = self.get(id);
        let mut new = old;
        change(&mut new);
        assert!(id != 0 && !self.is_within(new.parent, id), "parents form no cycle");
        new.overlaps &= new.is_unfinished && new.parent != 0;
        self.all.insert(id, new);
        match new.overlaps {
            true => self.overlapping.insert(id),
            false => self.overlapping.remove(&id),
        };
        let (give_back, take): (fn(u64, u64) -> u64, _) =
            (u64::saturating_sub, u64::saturating_add);
        for (child, apply) in [(old, give_back), (new, take)] {
            if child.parent != 0 {
                let parent = self.all.entry(child.parent).or_insert(Project::UNUSED);
                parent.taken = RESOURCES.map(|at| apply(parent.taken[at], child.whole[at]));
            }
        }
        self.changed.extend([id, old.parent, new.parent].into_iter().filter(|id| *id != 0));
        let fits = |id: &u32| RESOURCES.iter().all(|at| self.get(*id).own(*at).unwrap_or(0) >= 0);
        if self.changed.iter().all(fits) {
            let mut changed = std::mem::take(&mut self.changed);
            let overlapped = changed.intersection(&self.overlapping).map(|id| self.get(*id).parent);
            changed.extend(overlapped.filter(|id| *id != 0).collect::<Vec<_>>());
            let records = changed.into_iter().flat_map(|id| {
                let (limits, top) = self.get(id).emit(id, self.overlap(id));
                let group = Account::group(id);
                [(Account::project(id), limits), (group, Limits { top, ..self.limits(group) })]
            });
            self.store(records.collect());
        }
    }

    /// The sum of the own limits of a project's overlapping children.
    fn overlap(&self, id: u32) -> Amounts {
        let children = self.overlapping.iter().map(|id| self.get(*id)).filter(|it| it.parent == id);
        let add =
            |sum: Amounts, part: Amounts| RESOURCES.map(|at| sum[at].saturating_add(part[at]));
        children.map(|child| child.own_limits()).fold([0; 2], add)
    }

    fn store(&mut self, mut step: Vec<(Account, Limits)>) {
        step.retain(|(account, limits)| self.limits(*account) != *limits);
        self.stored.extend(step.iter().copied());
        self.steps.push(step);
    }

    /// Nests projects in one, and gives that the limits which are not `None`. Its limits grow with
    /// each child, so that its parent never pays twice for a child that it had.
    pub(crate) fn adopt(&mut self, id: u32, limits: [Option<u64>; 2], children: &[u32]) {
        let sum = |at| children.iter().map(|child| u128::from(self.get(*child).whole[at])).sum();
        let mut pending: [u128; 2] = RESOURCES.map(sum);
        let resize = |project: &mut Project, pending: [u128; 2]| {
            for at in RESOURCES {
                let part = |limit: u64| u128::from(limit).saturating_sub(pending[at]) as u64;
                let part = |limit: u64| part(limit).max(limit.min(1));
                project.whole[at] = limits[at].map_or(project.whole[at], part);
            }
        };
        for child in children {
            self.change(id, |project| resize(project, pending));
            self.change(*child, |child| child.parent = id);
            pending = RESOURCES.map(|at| pending[at] - u128::from(self.get(*child).whole[at]));
        }
        self.change(id, |project| resize(project, pending));
    }

    /// Gives a project another parent. Its part leaves the whole limit of the former one.
    pub(crate) fn move_with_part(&mut self, child: u32, parent: u32) {
        let Project { whole: part, parent: former, .. } = self.get(child);
        self.change(child, |child| child.parent = parent);
        self.change(former, |it| {
            let rest = RESOURCES.map(|at| it.whole[at].saturating_sub(part[at]));
            // No limit is below 1, and the enclosing one may not have that left.
            if RESOURCES.iter().any(|at| it.whole[*at] > 0 && rest[*at] == 0) {
                it.parent = 0;
            }
            it.whole = RESOURCES.map(|at| rest[at].max(it.whole[at].min(1)));
        });
    }

    /// Gives the parts of empty projects back to their parents, which also get their children.
    /// Nothing is left of such a project but limits that were set by ID.
    pub(crate) fn remove_empty(&mut self) {
        let parents: BTreeSet<u32> = self.all.values().map(|project| project.parent).collect();
        for id in self.select(Project::is_empty) {
            let old = self.get(id);
            let children =
                if parents.contains(&id) { self.select(|it| it.parent == id) } else { Vec::new() };
            for child in children {
                self.move_with_part(child, old.parent);
            }
            let whole = if old.is_kept { old.whole } else { [0; 2] };
            self.change(id, |it| *it = Project { whole, ..Project::UNUSED });
        }
    }

    /// Checks the changes. Unless `is_forced`, no own limit may fall below its usage.
    pub(crate) fn check(&self, is_forced: bool) -> Result<(), Refusal> {
        let before = |id: u32| self.before.get(&id).copied().unwrap_or(Project::UNUSED);
        for (id, new) in &self.all {
            let (old, account) = (before(*id), Account::project(*id));
            let refuse = |why| Err(Refusal { account, why });
            if !is_forced {
                check_usage(new.usage, old.whole, new.whole).or_else(refuse)?;
            }
            for at in RESOURCES {
                let escapes =
                    |it: &Project, parent: Project| it.whole[at] == 0 && parent.whole[at] > 0;
                if escapes(new, self.get(new.parent)) && !escapes(&old, before(old.parent)) {
                    return refuse(format!(
                        "would have no limit on {} inside a tree that is limited to {}; give it \
                         one with {}, or keep it out of that limit with --separate",
                        ["space", "inodes"][at],
                        show(at, self.get(new.parent).whole[at]),
                        ["--bytes", "--inodes"][at],
                    ));
                }
                let needed = if is_forced { 0 } else { used(new.usage)[at] };
                let shrinks = |own: &i128| old.own(at).is_none_or(|old| *own < old);
                if new.own(at).filter(shrinks).is_some_and(|own| own < needed.into()) {
                    return refuse(format!(
                        "has a limit of {}, of which its own files use {}, and the projects in it \
                         would take {}; raise that limit, or lower theirs",
                        show(at, new.whole[at]),
                        show(at, used(new.usage)[at]),
                        show(at, new.taken[at]),
                    ));
                }
            }
        }
        Ok(())
    }

    /// The steps, each of which must be stored atomically. The changes must have been checked.
    pub(crate) fn steps(&self) -> &[Vec<(Account, Limits)>] {
        assert!(self.changed.is_empty(), "checked changes end a step");
        &self.steps
    }
}

/// A number of blocks in bytes.
pub(crate) fn bytes(blocks: u64) -> u64 {
    blocks.saturating_mul(BLOCK_BYTES as u64)
}

/// A sum of counters, which is negative only on a corrupt volume.
pub(crate) fn amount(sum: i64) -> u64 {
    sum.max(0).unsigned_abs()
}

#[cfg(test)]
mod tests {
    use super::*;

    const OUTER: u32 = 1;
    const MIDDLE: u32 = 2;

    /// Reads stored limits. Each project but `deleted` has an inode.
    fn read(stored: &BTreeMap<Account, Limits>, deleted: u32) -> Projects {
        let state = |(account, limits): (&Account, &Limits)| {
            let usage = Usage { inodes: (account.id != deleted).into(), ..Usage::ZERO };
            AccountState { account: *account, limits: *limits, usage }
        };
        Projects::new(&stored.iter().map(state).collect::<Vec<_>>())
    }

    /// Stores the steps one by one. Each must be small, and keep the outer limit.
    fn store(projects: &Projects, stored: &mut BTreeMap<Account, Limits>) {
        projects.check(false).unwrap();
        for step in projects.steps() {
            stored.extend(step.iter().copied());
            assert!(step.len() <= 8, "{step:?}");
            assert_eq!(read(stored, 0).get(OUTER).whole, [1000, 0]);
        }
    }

    #[test]
    fn each_step_keeps_the_enclosing_limit() {
        let limits = Limits { blocks: 1000, ..Limits::default() };
        let mut stored = BTreeMap::from([(Account::project(OUTER), limits)]);
        let children: Vec<u32> = (100..190).collect();
        let mut projects = read(&stored, 0);
        for child in &children {
            projects.change(*child, |it| (it.parent, it.whole) = (OUTER, [10, 0]));
        }
        store(&projects, &mut stored);

        let mut projects = read(&stored, 0);
        projects.change(MIDDLE, |it| (it.parent, it.is_kept) = (OUTER, false));
        projects.adopt(MIDDLE, [Some(1000), None], &children);
        store(&projects, &mut stored);
        let own = |stored: &BTreeMap<_, Limits>, id| stored[&Account::project(id)].blocks;
        assert_eq!([own(&stored, OUTER), own(&stored, MIDDLE)], [1, 100]);

        let mut projects = read(&stored, 0);
        projects.change(MIDDLE, |it| it.whole = [950, 0]);
        store(&projects, &mut stored);
        let mut projects = read(&stored, MIDDLE);
        projects.remove_empty();
        store(&projects, &mut stored);
        assert_eq!([own(&stored, OUTER), own(&stored, MIDDLE)], [100, 0]);
    }

    #[test]
    fn parent_keeps_the_parts_of_overlapping_children_until_they_are_finished() {
        const INNER: u32 = 3;
        let limits = Limits { blocks: 1000, ..Limits::default() };
        let mut stored = BTreeMap::from([(Account::project(OUTER), limits)]);
        let mut change = |id, change: &dyn Fn(&mut Project)| {
            let mut projects = read(&stored, 0);
            projects.change(id, change);
            store(&projects, &mut stored);
            [OUTER, MIDDLE, INNER].map(|id| read(&stored, 0).limits(Account::project(id)).blocks)
        };
        let begin = |parent, limit| {
            move |it: &mut Project| {
                (it.parent, it.whole) = (parent, [limit, 0]);
                (it.is_unfinished, it.overlaps) = (true, true);
            }
        };
        assert_eq!(change(MIDDLE, &begin(OUTER, 1000)), [1000, 1000, 0]);
        assert_eq!(change(MIDDLE, &|it| it.whole = [800, 0]), [1000, 800, 0]);
        assert_eq!(change(INNER, &begin(MIDDLE, 300)), [700, 800, 300]);
        assert_eq!(change(INNER, &|it| it.is_unfinished = false), [700, 500, 300]);
        assert_eq!(change(MIDDLE, &|it| it.is_unfinished = false), [200, 500, 300]);
    }

    #[test]
    fn cycle_of_stored_parents_is_broken() {
        let place =
            |parent: u32| Limits { top: Ino(IS_PLACE | u64::from(parent)), ..Limits::default() };
        let stored =
            [(1, 2), (2, 1), (3, 3)].map(|(id, parent)| (Account::group(id), place(parent)));
        let projects = read(&stored.into(), 0);
        assert_eq!([1, 2, 3].map(|id| projects.get(id).parent), [2, 0, 0]);
    }
}
