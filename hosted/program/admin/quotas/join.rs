//! The course of a command that gives a tree the project of its parent directory, or none.
//!
//! 1. The tree is surveyed for its usage and for the projects in it.
//! 2. The parent project gets those projects, and the part of the one that the tree leaves. That
//!    one keeps its limits until its last inode is gone, but is no longer nested.
//! 3. The tree gets the parent's ID.
//!
//! So the parent has its final limit before it is charged for the first inode, whether or not the
//! command ends, and whatever the walk cannot find. Only a project with another tree in the parent
//! keeps its part.

use super::directory::{Directory, is_shown};
use super::nesting::{Projects, show, used};
use super::request::{self, Rules};
use super::transaction;
use crate::admin::quotas::Quotas;
use crate::admin::quotas::tree::Nested;
use crate::failure::Failure;
use outrider_core::format::quota::Usage;
use outrider_hosted::sys::escape::plain;

/// A surveyed tree, and the project that it gets.
pub(crate) struct Join<'a> {
    pub(crate) dir: &'a Directory,
    id: u32,
    /// The usage of the tree, without the projects in it. Measured only if `id` has a limit.
    usage: Usage,
    nested: Nested,
    /// The project that the tree leaves, if that gives its part back to `id`.
    repaying: Option<u32>,
    /// The limits of the project that the tree leaves end with its last inode, even if they were
    /// set by ID.
    ends_limits: bool,
}

impl<'a> Join<'a> {
    /// Surveys a tree for the project `id`, which is that of its parent directory or 0.
    pub(crate) fn survey(quotas: &Quotas, dir: &'a Directory, id: u32) -> Result<Self, Failure> {
        let projects = transaction::read(quotas)?;
        let (usage, nested, repaying, ends_limits) = Default::default();
        let mut join = Join { dir, id, usage, nested, repaying, ends_limits };
        if !projects.get(id).is_limited() {
            return Ok(join);
        }
        (join.usage, join.nested) = dir.tree(id).measure()?;
        let Some(old) = dir.account().map(|account| account.id) else { return Ok(join) };
        let project = projects.get(old);
        let has_other_inodes = project.usage.inodes > join.usage.inodes;
        if project.parent == id
            && !(has_other_inodes && join.has_sibling(quotas, &projects, old)?)
        {
            join.repaying = Some(old);
        }
        Ok(join)
    }

    /// Lets the limits of the project that the tree leaves end with that project's last inode.
    pub(crate) fn ending_limits(self) -> Self {
        Join { ends_limits: true, ..self }
    }

    /// Whether the project `old` has another tree in the parent project, as far as the mount shows.
    fn has_sibling(&self, quotas: &Quotas, projects: &Projects, old: u32) -> Result<bool, Failure> {
        let top = projects.get(self.id).top;
        if !is_shown(quotas, top)? {
            return Ok(false);
        }
        let Some(parent) = Directory::top_of(quotas, self.id, top)? else { return Ok(false) };
        let (_, nested) = parent.tree(self.id).measure()?;
        Ok(nested.iter().any(|(top, id)| *id == old && *top != self.dir.ino))
    }

    /// The reason why the tree's files do not fit in the parent's limits, if they do not. They need
    /// no room if they bring their part along, or an interrupted command has brought it.
    pub(crate) fn excess(&self, projects: &Projects) -> Option<String> {
        let (old, parent) = (projects.get(self.dir.account()?.id), projects.get(self.id));
        if self.repaying.is_some() || (old.is_unfinished && old.parent == 0 && !old.is_separate) {
            return None;
        }
        let (limits, charged) = (parent.own_limits(), used(parent.usage));
        (0..limits.len()).filter(|at| parent.whole[*at] > 0).find_map(|at| {
            let moving = used(self.usage)[at].min(used(old.usage)[at]);
            let left = show(at, limits[at].saturating_sub(charged[at]));
            let why =
                || format!("it uses {}, and project {} has {left} left", show(at, moving), self.id);
            (charged[at].saturating_add(moving) > limits[at]).then(why)
        })
    }

    /// Gives the tree its project. Returns the number of inodes that have changed.
    pub(crate) fn run(&self, quotas: &Quotas, rules: Rules) -> Result<u64, Failure> {
        transaction::run(quotas, (true, &|_| None), |projects| self.plan(quotas, projects, rules))?;
        request::assign(quotas, &[(self.dir, self.id)], rules)
    }

    fn plan(&self, quotas: &Quotas, projects: &mut Projects, rules: Rules) -> Result<(), Failure> {
        let (parent, shown) = (self.dir.parent_project, plain(self.dir.path.display()));
        if self.id != parent && !rules.separate && projects.get(parent).is_limited() {
            return Err(Failure::new(format!(
                "{shown} would escape the limits of project {parent}; give it that project, or add \
                 --separate"
            )));
        }
        let refused = |refusal| transaction::refused(quotas, &|_| None, &refusal);
        if !rules.separate {
            request::nest_children(projects, (self.dir, self.id), &self.nested).map_err(refused)?;
        }
        projects.check(true).map_err(refused)?;
        if let Some(why) = self.excess(projects).filter(|_| !rules.force) {
            return Err(Failure::new(format!(
                "{shown} does not fit in the enclosing limit: {why}; raise that limit first"
            )));
        }
        if let Some(old) = self.dir.account().filter(|_| self.ends_limits) {
            projects.change(old.id, |project| project.is_kept = false);
        }
        if let Some(old) = self.repaying {
            projects
                .change(old, |it| (it.parent, it.top, it.is_unfinished) = (0, self.dir.ino, true));
        }
        Ok(())
    }
}
