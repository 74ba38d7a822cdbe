//! The course of a command that sets limits or gives directories a project.
//!
//! 1. A tree that becomes a project, or gets its first limit, is surveyed for its usage and for the
//!    projects in it.
//! 2. The limits are checked and stored. This reserves the ID of a new project and its part of
//!    its parent, and marks it as unfinished.
//! 3. The tree gets the ID.
//! 4. Projects that were made in it meanwhile are nested too. The mark is removed, and with it the
//!    parent gives up the part.
//!
//! # Invariants
//!
//! * Everything is checked before the first change.
//! * While inodes move between two projects, each has the higher of its limits before and after the
//!   command. So no write fails that fits both before and after, and the enclosing limit is too
//!   high by at most the child's. An interrupted command is completed by repeating it.

use super::directory::Directory;
use super::nesting::{Amounts, Project, Projects, Refusal, check_usage};
use super::transaction;
use crate::admin::quotas::Quotas;
use crate::admin::quotas::tree::Nested;
use crate::failure::Failure;
use outrider_api::quota::{nesting, place};
use outrider_core::format::Ino;
use outrider_core::format::account::{Account, AccountKind};
use outrider_core::format::quota::Usage;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// How limits are checked and nested.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Rules {
    /// A limit may be below the usage.
    pub(crate) force: bool,
    /// Nothing is taken out of the enclosing limits, and the tree's projects stay outside.
    pub(crate) separate: bool,
    /// An independent project is nested in the one that it is in.
    pub(crate) nest: bool,
}

/// What gets limits.
pub(crate) enum Target {
    Account(Account),
    /// A directory, and the project that it gets, if that is given.
    Directory(Directory, Option<u32>),
}

/// New limits for one target.
pub(crate) struct Request {
    pub(crate) target: Target,
    /// The limits on blocks and inodes; `None` for one that stays.
    pub(crate) limits: [Option<u64>; 2],
    /// The target's name in a refusal.
    pub(crate) subject: String,
}

/// The result of some requests.
pub(crate) struct Done {
    /// The account of each.
    pub(crate) accounts: Vec<Account>,
    /// The number of inodes whose project has changed.
    pub(crate) changed: u64,
    /// The projects that got their first limit, and have inodes which the walk has not found.
    pub(crate) scattered: Vec<u32>,
}

/// A tree that gets a project.
struct Survey {
    dir: Directory,
    usage: Usage,
    nested: Nested,
}

impl Request {
    fn applied_to(&self, old: Amounts) -> Amounts {
        [0, 1].map(|at| self.limits[at].unwrap_or(old[at]))
    }

    /// The account, given the directory of the target as it is now.
    fn account(&self, dir: Option<&Directory>, projects: &Projects) -> Account {
        match &self.target {
            Target::Account(account) => *account,
            Target::Directory(given, id) => {
                Account::project(id.unwrap_or_else(|| dir.unwrap_or(given).choose_id(projects)))
            }
        }
    }

    /// Surveys the target's tree, if it must be walked. Without a limit, a project admits the files
    /// of others, so its first limit needs a walk too.
    fn survey(
        &self,
        quotas: &Quotas,
        projects: &Projects,
        rules: Rules,
    ) -> Result<Option<Survey>, Failure> {
        let Account { kind, id } = self.account(None, projects);
        let project = projects.get(id);
        let is_limited = self.applied_to(project.whole) != [0; 2];
        let is_first = self.is_first(&project);
        let dir = match &self.target {
            Target::Account(_)
                if kind == AccountKind::Project && (is_first || rules.nest) && !rules.separate =>
            {
                Directory::top_of(quotas, id, project.top)?
            }
            Target::Account(_) => None,
            Target::Directory(dir, given) => {
                let is_settled = dir.account() == Some(Account::project(id))
                    && project.top == dir.ino
                    && [0, dir.parent_project].contains(&project.parent)
                    && !project.is_unfinished
                    && !rules.nest;
                (given.is_some() || is_first || !is_settled).then(|| dir.clone())
            }
        };
        let Some(dir) = dir else { return Ok(None) };
        let (usage, nested) = if is_limited { dir.tree(id).measure()? } else { Default::default() };
        Ok(Some(Survey { dir, usage, nested }))
    }

    /// Whether it gives a project its first limit.
    fn is_first(&self, project: &Project) -> bool {
        !project.is_limited() && self.applied_to(project.whole) != [0; 2]
    }

    /// Plans the limits of a project.
    fn plan(
        &self,
        projects: &mut Projects,
        id: u32,
        survey: Option<&Survey>,
        rules: Rules,
    ) -> Result<(), Refusal> {
        let old = projects.get(id);
        projects.change(id, |project| {
            if rules.separate {
                (project.parent, project.is_separate) = (0, true);
            }
            project.is_separate &= !rules.nest;
            if self.limits != [None; 2] || !old.is_limited() {
                project.is_kept = matches!(self.target, Target::Account(_));
            }
        });
        let nested = survey.map(|survey| &survey.nested).filter(|_| !rules.separate);
        let mut children = Vec::new();
        if let Some(Survey { dir, usage, .. }) = survey {
            dir.place(projects, id)?;
            children = nested.map_or(Ok(children), |nested| dir.children(projects, id, nested))?;
            move_usage(projects, id, dir.parent_project, *usage);
        }
        projects.adopt(id, self.limits, &children);
        Ok(())
    }
}

/// Prepares the first limit of a project. Children may have been moved away while there was none,
/// and those are detached. So are those that the survey has found, which are then nested again.
fn detach_children(
    quotas: &Quotas,
    projects: &mut Projects,
    id: u32,
    survey: Option<&Survey>,
    rules: Rules,
) -> Result<(), Failure> {
    for child in projects.select(|project| project.parent == id) {
        let is_found = survey.is_some_and(|it| it.nested.values().any(|found| *found == child));
        if rules.separate
            || is_found
            || Directory::top_of(quotas, child, projects.get(child).top)?
                .is_some_and(|dir| dir.parent_project != id)
        {
            projects.change(child, |child| child.parent = 0);
        }
    }
    Ok(())
}

/// Anticipates the usage that a project gets from its parent with a tree that has `measured`.
fn move_usage(projects: &mut Projects, id: u32, parent: u32, measured: Usage) {
    let Usage { inodes, blocks, .. } = measured.minus(projects.get(id).usage);
    let moved = Usage { inodes: inodes.max(0), blocks: blocks.max(0), offline_blocks: 0 };
    projects.change(id, |project| project.usage = project.usage.plus(moved));
    if parent != 0 {
        projects.change(parent, |parent| parent.usage = parent.usage.minus(moved));
    }
}

/// Carries out requests for different targets.
pub(crate) fn set(quotas: &Quotas, requests: &[Request], rules: Rules) -> Result<Done, Failure> {
    let listing = quotas.list(0, u64::MAX)?.accounts;
    let usage: BTreeMap<_, _> = listing.iter().map(|it| (it.account, it.usage)).collect();
    let projects = Projects::new(&listing);
    let surveys = requests.iter().map(|request| request.survey(quotas, &projects, rules));
    let surveys = surveys.collect::<Result<Vec<_>, _>>()?;
    let subjects = RefCell::new(BTreeMap::new());
    let subject = |account| subjects.borrow().get(&account).cloned();
    let refused = |refusal| transaction::refused(quotas, &subject, &refusal);
    let (planned, measured) = transaction::run(quotas, (rules.force, &subject), |projects| {
        let (mut planned, mut measured) = (Vec::new(), Vec::new());
        for (request, survey) in requests.iter().zip(&surveys) {
            // Another command may have changed the project of the directory, or of its parent.
            let survey = survey.as_ref().map(|it| it.refreshed(quotas)).transpose()?;
            let account = request.account(survey.as_ref().map(|it| &it.dir), projects);
            subjects.borrow_mut().insert(account, request.subject.clone());
            if account.kind == AccountKind::Project {
                if request.is_first(&projects.get(account.id)) {
                    detach_children(quotas, projects, account.id, survey.as_ref(), rules)?;
                    measured.push((account, survey.as_ref().map_or(0, |it| it.usage.inodes)));
                }
                request.plan(projects, account.id, survey.as_ref(), rules).map_err(refused)?;
            } else {
                let old = projects.limits(account);
                let old = [old.blocks, old.inodes];
                let (new, usage) = (request.applied_to(old), usage.get(&account).copied());
                check_usage(usage.filter(|_| !rules.force).unwrap_or_default(), old, new)
                    .map_err(|why| refused(Refusal { account, why }))?;
                projects.limit_owner(account, new);
            }
            planned.push((account, survey.map(|survey| survey.dir)));
        }
        Ok((planned, measured))
    })?;
    let trees = planned.iter().filter_map(|(account, dir)| Some((dir.as_ref()?, account.id)));
    let changed = assign(quotas, &trees.collect::<Vec<_>>(), rules)?;
    let mut scattered = Vec::new();
    for (account, inodes) in measured {
        // A new project has only the tree that was walked.
        if usage.get(&account).is_some_and(|old| old.inodes > 0)
            && quotas.account(account)?.usage.inodes > inodes
        {
            scattered.push(account.id);
        }
    }
    let accounts = planned.into_iter().map(|(account, _)| account).collect();
    Ok(Done { accounts, changed, scattered })
}

/// Makes a directory the top of a project whose top was deleted, with the limits that it had.
pub(crate) fn restore(dir: &Path, id: u32, old: &nesting::Nested) -> Result<(), Failure> {
    let quotas = Quotas::of(dir)?;
    quotas.await_deletions()?;
    let target = Target::Directory(Directory::find(&quotas, dir)?, Some(id));
    // Limits that were set by ID still exist, and must go on outlasting their inodes.
    let limits = old.whole.map(|it| (old.place & place::KEPT == 0).then_some(it));
    let rules = Rules { separate: old.place & place::SEPARATE != 0, ..Rules::default() };
    set(&quotas, &[Request { target, limits, subject: format!("project {id}") }], rules).map(drop)
}

/// Checks the projects of requests that need several calls of [`set`], because later directories
/// are inside earlier ones. Changes nothing.
pub(crate) fn check_nested(
    quotas: &Quotas,
    requests: &[Request],
    rules: Rules,
) -> Result<(), Failure> {
    let mut projects = transaction::read(quotas)?;
    transaction::remove_deleted(quotas, &mut projects)?;
    let subjects = RefCell::new(BTreeMap::new());
    let subject = |account| subjects.borrow().get(&account).cloned();
    let refused = |refusal| transaction::refused(quotas, &subject, &refusal);
    let mut trees = BTreeMap::<PathBuf, (Directory, u32)>::new();
    for request in requests {
        let account = request.account(None, &projects);
        if account.kind != AccountKind::Project {
            continue;
        }
        subjects.borrow_mut().insert(account, request.subject.clone());
        let mut survey = request.survey(quotas, &projects, rules)?;
        if let Some(Survey { dir, .. }) = &mut survey {
            let above: Vec<_> = dir.path.ancestors().filter_map(|path| trees.get(path)).collect();
            above.into_iter().rev().for_each(|(outer, id)| dir.inherit(outer, *id));
            trees.insert(dir.path.clone(), (dir.clone(), account.id));
        }
        if request.is_first(&projects.get(account.id)) {
            detach_children(quotas, &mut projects, account.id, survey.as_ref(), rules)?;
        }
        request.plan(&mut projects, account.id, survey.as_ref(), rules).map_err(refused)?;
    }
    projects.check(rules.force).map_err(refused)
}

impl Survey {
    fn refreshed(&self, quotas: &Quotas) -> Result<Survey, Failure> {
        let dir = Directory::find(quotas, &self.dir.path)?;
        Ok(Survey { dir, usage: self.usage, nested: self.nested.clone() })
    }
}

/// Gives trees their projects, and finishes those. Returns the number of inodes that have changed.
pub(crate) fn assign(
    quotas: &Quotas,
    trees: &[(&Directory, u32)],
    rules: Rules,
) -> Result<u64, Failure> {
    if trees.is_empty() {
        return Ok(0);
    }
    let walked = trees.iter().map(|(dir, id)| dir.assign(quotas, *id));
    let walked = walked.collect::<Result<Vec<_>, _>>()?;
    let refused = |refusal| transaction::refused(quotas, &|_| None, &refusal);
    transaction::run(quotas, (true, &|_| None), |projects| {
        for ((dir, id), (_, nested)) in trees.iter().zip(&walked) {
            finish(projects, (dir, *id), nested, rules).map_err(refused)?;
        }
        projects.remove_empty();
        Ok(())
    })?;
    Ok(walked.iter().map(|(changed, _)| changed).sum())
}

/// Records that a tree has got the project `id`, and nests the projects that were found in it.
fn finish(
    projects: &mut Projects,
    (dir, id): (&Directory, u32),
    nested: &Nested,
    rules: Rules,
) -> Result<(), Refusal> {
    for former in projects.select(|project| project.top == dir.ino) {
        let top = if former == id { dir.ino } else { Ino(0) };
        projects.change(former, |it| (it.top, it.is_unfinished) = (top, false));
    }
    match rules.separate && id != 0 {
        true => Ok(()),
        false => nest_children(projects, (dir, id), nested),
    }
}

/// Nests the projects that were found in a tree in the project `id`.
pub(crate) fn nest_children(
    projects: &mut Projects,
    (dir, id): (&Directory, u32),
    nested: &Nested,
) -> Result<(), Refusal> {
    for child in dir.children(projects, id, nested)? {
        // The project that the tree has left keeps its own part while it has other inodes.
        if dir.account() == Some(Account::project(projects.get(child).parent)) {
            projects.move_with_part(child, id);
        } else {
            projects.change(child, |child| child.parent = id);
        }
    }
    Ok(())
}
