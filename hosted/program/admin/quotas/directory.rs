//! Directories as the tops of projects, and their place among the other projects.

use super::nesting::{Projects, Refusal};
use crate::admin::quotas::Quotas;
use crate::admin::quotas::tree::{Nested, Tree};
use crate::admin::snapshots::kind_of;
use crate::admin::virtual_xattr::{query_failure, volume_of};
use crate::failure::Failure;
use crate::progress::Progress;
use crate::volume::device::system_error;
use outrider_api::owner::path_of;
use outrider_api::resolve;
use outrider_core::client::fs::ROOT;
use outrider_core::format::Ino;
use outrider_core::format::account::Account;
use outrider_core::format::snapshots::InoKind;
use outrider_hosted::sys::escape::plain;
use outrider_hosted::sys::mountinfo::{containing_mount, mounts};
use outrider_util::command;
use outrider_util::plural::plural;
use std::collections::HashSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The path of a directory from the volume's root, unless it is deleted. Needs privileges.
pub(crate) fn top_path(quotas: &Quotas, top: Ino) -> Result<Option<PathBuf>, Failure> {
    let path = match top {
        Ino(0) => None,
        ROOT => Some(PathBuf::new()),
        _ => volume_of(&quotas.at)?.paths(top).map_err(query_failure(&quotas.at))?.pop(),
    };
    Ok(path.map(|path| Path::new("/").join(path)))
}

/// Where the mount shows a path from the volume's root, if it does.
fn path_in_mount(quotas: &Quotas, path: &Path) -> Result<Option<PathBuf>, Failure> {
    let table = mounts().map_err(|it| system_error(&quotas.at, "find the mount of", &it))?;
    let root = containing_mount(&table, &quotas.at).map(|mount| &mount.root);
    Ok(root.and_then(|root| path.strip_prefix(root).ok()).map(|below| quotas.at.join(below)))
}

/// Whether a directory exists, and the mount shows it.
pub(crate) fn is_shown(quotas: &Quotas, top: Ino) -> Result<bool, Failure> {
    let Some(path) = top_path(quotas, top)? else { return Ok(false) };
    Ok(path_in_mount(quotas, &path)?.is_some())
}

/// A directory in a mount.
#[derive(Clone)]
pub(crate) struct Directory {
    /// Its path without symbolic links.
    pub(crate) path: PathBuf,
    pub(crate) ino: Ino,
    project: u32,
    pub(crate) parent_project: u32,
}

impl Directory {
    pub(crate) fn find(quotas: &Quotas, given: &Path) -> Result<Directory, Failure> {
        let failure = |error| system_error(given, "access", &error);
        let dir = resolve::open(given).map_err(failure)?;
        let path = resolve::canonical(&dir).map_err(failure)?;
        let (metadata, shown) = (dir.metadata().map_err(failure)?, plain(given.display()));
        if !metadata.is_dir() || Quotas::of(&path)?.at != quotas.at {
            let at = plain(quotas.at.display());
            return Err(Failure::new(format!("{shown} is not a directory in {at}; specify one")));
        }
        if kind_of(&metadata) != InoKind::Live {
            return Err(Failure::new(format!(
                "{shown} is in a snapshot; specify a live directory"
            )));
        }
        let found = quotas.project(&Path::new(&path_of(&dir)).join("."))?;
        let (project, parent_project) = (found.project.get(), found.parent_project.get());
        Ok(Directory { path, ino: Ino(metadata.ino()), project, parent_project })
    }

    /// The directory that is recorded as the top of a project, if it still is.
    pub(crate) fn top_of(quotas: &Quotas, id: u32, top: Ino) -> Result<Option<Directory>, Failure> {
        let Some(path) = top_path(quotas, top)? else { return Ok(None) };
        let Some(path) = path_in_mount(quotas, &path)? else {
            return Err(Failure::new(format!(
                "project {id} is at {}, which {} does not show; use a mount of the whole volume",
                plain(path.display()),
                plain(quotas.at.display()),
            )));
        };
        let dir = Directory::find(quotas, &path)?;
        Ok((dir.account() == Some(Account::project(id))).then_some(dir))
    }

    /// Anticipates that `outer`, a directory above it, gives its tree the project `id`.
    pub(crate) fn inherit(&mut self, outer: &Directory, id: u32) {
        if self.account().is_none() && outer.tree(id).projects.contains(&self.parent_project) {
            (self.project, self.parent_project) = (id, id);
        }
    }

    /// The project of which it is the top, if any.
    pub(crate) fn account(&self) -> Option<Account> {
        (![0, self.parent_project].contains(&self.project))
            .then_some(Account::project(self.project))
    }

    pub(crate) fn require_account(&self) -> Result<Account, Failure> {
        let shown = plain(self.path.display());
        self.account().ok_or_else(|| {
            Failure::new(format!(
                "{shown} is not the top of a project; {set} makes it one",
                set = command!("outrider quota set {}", self.path)
            ))
        })
    }

    /// The project that an unfinished command has chosen for it.
    pub(crate) fn unfinished(&self, projects: &Projects) -> Option<u32> {
        projects.select(|it| it.top == self.ino && it.is_unfinished).pop()
    }

    /// The project that it has as a top, or that an interrupted command has chosen for it, or a new
    /// one.
    pub(crate) fn choose_id(&self, projects: &Projects) -> u32 {
        let known = self.account().map(|account| account.id).or_else(|| self.unfinished(projects));
        known.unwrap_or_else(|| projects.unused_id(self.ino))
    }

    /// The part of its tree that the project `id` would have.
    pub(crate) fn tree(&self, id: u32) -> Tree<'_> {
        Tree {
            top: &self.path,
            ino: self.ino,
            projects: [0, self.parent_project, self.project, id],
        }
    }

    /// Gives its tree a project. Returns the number of inodes that have changed, and the projects
    /// nested in it.
    pub(crate) fn assign(&self, quotas: &Quotas, id: u32) -> Result<(u64, Nested), Failure> {
        let (mut progress, mut visited) = (Progress::new(), 0u64);
        let mut entered = HashSet::new();
        let mut walk = |spared: Ino| {
            self.tree(id).assign(|ino, dir| {
                visited += 1;
                entered.insert(dir);
                progress.show(|| format!("{} visited", plural(visited, "inode")));
                Ok(ino != spared && quotas.assign(ino, dir, id)?)
            })
        };
        // Only by its top can a repeated command tell the old project from a nested one.
        let is_replaced = self.account().is_some_and(|old| old.id != id);
        let below = if is_replaced { walk(self.ino)?.0 } else { 0 };
        let (changed, nested) = walk(Ino(0))?;
        // A project that was made while the walk was in its tree may have lost files to this one.
        for (top, child) in nested.iter().filter(|(top, _)| entered.contains(*top)) {
            if let Some(dir) = Directory::top_of(quotas, *child, *top)? {
                dir.assign(quotas, *child)?;
            }
        }
        let synced = rustix::fs::fsync(self.tree(id).open()?);
        synced.map_err(|errno| system_error(&self.path, "sync", &errno.into()))?;
        Ok((below + changed, nested))
    }

    /// Makes it the top of an unfinished project, nested in its parent's unless it is separate.
    pub(crate) fn place(&self, projects: &mut Projects, id: u32) -> Result<(), Refusal> {
        let parent = if projects.get(id).is_separate { 0 } else { self.parent_project };
        if may_nest(projects, (id, self.ino), parent)? {
            projects.change(id, |project| {
                (project.parent, project.top) = (parent, self.ino);
                (project.is_unfinished, project.overlaps) = (true, true);
            });
        }
        Ok(())
    }

    /// Those of the projects found in its tree that are to be nested in `id`.
    pub(crate) fn children(
        &self,
        projects: &Projects,
        id: u32,
        nested: &Nested,
    ) -> Result<Vec<u32>, Refusal> {
        let mut children = Vec::new();
        for (top, child) in nested {
            let project = projects.get(*child);
            let is_inherited = [self.parent_project, self.project].contains(&project.parent);
            let top = if is_inherited { project.top } else { *top };
            if !project.is_separate
                && project.parent != id
                && may_nest(projects, (*child, top), id)?
            {
                children.push(*child);
            }
        }
        children.sort_unstable();
        children.dedup();
        Ok(children)
    }
}

/// Whether a project with a tree at `top` can get this parent. One that has trees in several
/// places stays with a parent that has limits, and must not escape those of another.
fn may_nest(projects: &Projects, (id, top): (u32, Ino), parent: u32) -> Result<bool, Refusal> {
    let project = projects.get(id);
    let is_bound = project.top != top
        && project.parent != parent
        && !project.is_separate
        && projects.get(project.parent).is_limited();
    if !is_bound && !projects.is_within(parent, id) {
        return Ok(true);
    }
    let why = format!(
        "also has a tree elsewhere, so the limits of project {parent} would not hold for it; \
         give the trees different IDs, or add --separate"
    );
    let refusal = Refusal { account: Account::project(id), why };
    if projects.get(parent).is_limited() { Err(refusal) } else { Ok(false) }
}
