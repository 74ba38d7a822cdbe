//! The differences between a source and the tree that it replaces in place.
//!
//! A restore should touch only what has changed. So both trees are walked together, and each inode
//! of the target either *stays* for one of the source, or is deleted. A source's *twin* is the live
//! inode that it shows in its snapshot. See `docs/reference/clones.md`.
//!
//! # Invariants
//!
//! * Planning changes nothing, and carrying out the plan needs nothing more of the source than the
//!   inodes in `wanted`.
//! * An inode of the target stays for at most one of the source, so hard links end up as they were.
//! * Nothing changes outside the target. Only a twin in its original tree keeps its names there.
//! * A user may have put any inode at a name, and may have it open. So only a twin or an attached
//!   directory changes its owner, and no file that stays gains privileges.

use super::attributes::Attributes;
use super::limits::{Growth, Projects, project_of, top_of};
use super::node::{Node, Result, Seen};
use super::replaced::{ONE_BY_ONE, attachment};
use super::staging::Staging;
use super::unchanged::{Comparison, is_offline};
use outrider_api::Ino;
use outrider_api::quota::Account;
use rustix::process::geteuid;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// An inode of the result. Hard links cannot cross projects, so a source has one in each.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    pub(super) source: Ino,
    pub(super) project: u32,
    /// Its project once the deleted ones are back.
    pub(super) charged: u32,
}

/// A directory that is new, or whose entries or attributes change.
pub(super) struct Change {
    pub(super) key: Key,
    pub(super) attributes: Attributes,
    /// The names that get another inode, or are new.
    pub(super) puts: Vec<(OsString, Key)>,
    pub(super) removals: BTreeSet<OsString>,
}

/// What makes the target equal to the source.
#[derive(Default)]
pub(super) struct Plan {
    /// Children come before their parents. The top is always the last.
    pub(super) changes: Vec<Change>,
    /// The inodes to clone, each with a path in the source.
    pub(super) wanted: BTreeMap<Key, PathBuf>,
    /// Where the target has the directories that change, and the files that may get further names.
    pub(super) placed: BTreeMap<Key, Seen>,
    /// The files that stay, with other attributes.
    pub(super) adjusted: Vec<(Seen, Attributes)>,
    /// So far, only the deletions.
    pub(super) growth: Growth,
}

impl Plan {
    /// Compares two directories, apart from the staging directory.
    pub(super) fn new(
        comparison: &Comparison<'_>,
        projects: &mut Projects<'_>,
        [source, target]: [&Node; 2],
        staging: &Staging<'_>,
    ) -> Result<Plan> {
        let is_original = comparison.is_twin(source, target);
        let mut survey = Survey {
            comparison,
            projects,
            staging,
            is_original,
            plan: Plan::default(),
            kept_for: BTreeMap::new(),
            unlinked: BTreeMap::new(),
            unseen: BTreeMap::new(),
        };

        let project = project_of(target)?;
        let key = Key { source: source.ino(), project, charged: project };
        let top = survey.directory(source, Some(target), Path::new(""), key)?;
        survey.refuse_changes_outside()?;

        let mut plan = survey.plan;
        // The top is closed during the update, and only its change opens it again.
        assert!(plan.changes.last().is_some_and(|change| change.key == top), "the top is not last");

        // A source that stays under one name gets its other names as links.
        plan.wanted.retain(|key, _| !plan.placed.contains_key(key));
        Ok(plan)
    }
}

/// The walk of both trees.
struct Survey<'a, 'v> {
    comparison: &'a Comparison<'a>,
    projects: &'a mut Projects<'v>,
    staging: &'a Staging<'a>,
    /// The target is the directory of which the snapshot was taken, and no copy of it.
    is_original: bool,
    plan: Plan,
    /// For each file with several names that stays, its source.
    kept_for: BTreeMap<Ino, Ino>,
    /// For each file with several names, how many it loses.
    unlinked: BTreeMap<Ino, u64>,
    /// For each such file that stays, how many of its names have not been seen to stay.
    unseen: BTreeMap<Ino, u64>,
}

impl Survey<'_, '_> {
    /// Plans a directory, which is new unless it is `kept`. `key` has the projects of its parent.
    /// Returns it with its own.
    fn directory(
        &mut self,
        source: &Node,
        kept: Option<&Node>,
        path: &Path,
        mut key: Key,
    ) -> Result<Key> {
        source.check_depth()?;
        match kept.map(top_of).transpose()?.flatten() {
            Some(id) if id != key.project && !self.comparison.is_admin => {
                return source.refuse(&format!("its target is the top of a project; {ONE_BY_ONE}"));
            }
            Some(id) => (key.project, key.charged) = (id, id),
            None => key.charged = self.projects.note(source, path)?.unwrap_or(key.charged),
        }

        // Each name of the target is to be removed, until it is found in the source.
        let mut removals = BTreeSet::from_iter(kept.map_or(Ok(Vec::new()), Node::names)?);
        let staging = self.staging;
        let is_staging = |name: &OsStr| kept.is_some_and(|dir| staging.is_at(dir, name));
        removals.retain(|name| !is_staging(name));
        let old = |name: &OsStr| kept.map_or(Ok(None), |dir| dir.child(name));

        let mut puts = Vec::new();
        for name in source.names()? {
            let Some(child) = source.child(&name)? else { continue };
            if staging.is_shown_by(self.comparison, (source, &name), &child) {
                continue;
            }
            if is_staging(&name) {
                return child
                    .refuse("the command needs this name in the target; clone to a new one");
            }

            let old = if removals.remove(&name) { old(&name)? } else { None };
            let key = Key { source: child.check(self.comparison.volume.ino_of(&child.fd))?, ..key };
            if let Some(key) = self.entry(&child, old.as_ref(), path.join(&name), key)? {
                puts.push((name, key));
            }
        }

        // Removals follow the puts, and would delete what was just restored.
        assert!(puts.iter().all(|(name, _)| !removals.contains(name)), "a new name is removed");
        for name in &removals {
            assert!(!is_staging(name), "the staging directory is removed");
            if let Some(child) = old(name)? {
                self.delete(&child)?;
            }
        }

        let attributes = Attributes::of(source)?;
        if let Some(dir) = kept {
            let is_top = path.is_empty();
            if !is_top && puts.is_empty() && removals.is_empty() && attributes.are_on(dir)? {
                return Ok(key);
            }
            self.plan.placed.insert(key, (path.to_owned(), dir.ino()));
        }
        self.plan.changes.push(Change { key, attributes, puts, removals });
        Ok(key)
    }

    /// Plans a name of the source. Returns the inode that it gets, unless `old` stays.
    fn entry(
        &mut self,
        source: &Node,
        old: Option<&Node>,
        path: PathBuf,
        mut key: Key,
    ) -> Result<Option<Key>> {
        let stays = match old {
            Some(old) if source.stat.is_dir() => self.keeps_directory(source, old)?,
            Some(old) => self.keep_file(source, old, &path, key)?,
            None => false,
        };
        if let Some(old) = old.filter(|old| stays && !old.stat.is_dir() && old.stat.nlink() > 1) {
            let unseen = self.unseen.entry(old.ino()).or_insert(old.stat.nlink());
            *unseen = unseen.saturating_sub(1);
        }

        if source.stat.is_dir() {
            let kept = if stays { old } else { None };
            key = self.directory(source, kept, &path, key)?;
        }
        if stays {
            return Ok(None);
        }

        if let Some(old) = old {
            self.delete(old)?;
        }
        self.plan.wanted.entry(key).or_insert(path);
        Ok(Some(key))
    }

    /// Whether `old` can stay for a directory of the source.
    fn keeps_directory(&self, source: &Node, old: &Node) -> Result<bool> {
        if !old.stat.is_dir() {
            return Ok(false);
        }
        if !geteuid().is_root() {
            return Ok(old.is_own());
        }

        Ok(old.stat.uid() == source.stat.uid()
            || self.comparison.is_twin(source, old)
            || attachment(old)?.is_some())
    }

    /// Lets an inode stay for a source that is no directory, if it can. Returns whether it does.
    fn keep_file(&mut self, source: &Node, old: &Node, path: &Path, key: Key) -> Result<bool> {
        if let Some((_, ino)) = self.plan.placed.get(&key) {
            return Ok(*ino == old.ino());
        }

        // Another name may be in the live source, from which the clone must be independent.
        let is_linked = old.stat.nlink() > 1;
        if is_linked && !(self.is_original && self.comparison.is_twin(source, old))
            || self.kept_for.get(&old.ino()).is_some_and(|other| *other != key.source)
            || !self.comparison.is_unchanged(source, old)?
        {
            return Ok(false);
        }

        let attributes = Attributes::of(source)?;
        let seen = (path.to_owned(), old.ino());
        if !attributes.are_on(old)? {
            let may_change = old.stat.is_file()
                && !attributes.are_privileged()
                && (old.is_own() || geteuid().is_root());
            // Names outside the tree would show the change. But offline data cannot be cloned.
            let is_alone = !is_linked
                && (old.stat.uid() == source.stat.uid() || self.comparison.is_twin(source, old));
            if !(may_change && (is_alone || is_offline(source)?)) {
                return Ok(false);
            }
            self.plan.adjusted.push((seen.clone(), attributes));
        }

        if is_linked {
            self.kept_for.insert(old.ino(), key.source);
        }
        if source.stat.nlink() > 1 {
            self.plan.placed.insert(key, seen);
        }
        Ok(true)
    }

    /// Fails if a file gets other attributes, and has a name outside the target. Only an offline
    /// file does, because a clone replaces any other.
    fn refuse_changes_outside(&self) -> Result<()> {
        for ((path, ino), _) in &self.plan.adjusted {
            if self.unseen.get(ino).unwrap_or(&0) > self.unlinked.get(ino).unwrap_or(&0) {
                return Err(format!(
                    "{} is offline, and has a name outside the target that would get the old \
                     attributes too; remove that name, or restore the file from the archive",
                    path.display()
                ));
            }
        }
        Ok(())
    }

    /// Counts the removal of a name, and of all that is below it.
    fn delete(&mut self, old: &Node) -> Result<()> {
        old.check_depth()?;
        if let Some(why) = attachment(old)? {
            return old.refuse(&format!("{why}; delete it first, or move it away"));
        }
        for name in old.names()? {
            if let Some(child) = old.child(name)? {
                self.delete(&child)?;
            }
        }

        // A file counts against its project until it loses its last name.
        if !old.stat.is_dir() && old.stat.nlink() > 1 {
            let lost = self.unlinked.entry(old.ino()).or_default();
            *lost += 1;
            if *lost != old.stat.nlink() {
                return Ok(());
            }
        }
        if self.comparison.is_admin {
            let project = old.check(self.comparison.volume.stat(old.ino()))?.project;
            self.plan.growth.count(Account::project(project), old, -1);
        }
        Ok(())
    }
}
