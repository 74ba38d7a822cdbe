//! The replacement of a target that keeps its inode, and of a tree's changed files only.
//!
//! An exchange by rename needs a second copy of everything, and loses what refers to the target's
//! inode, such as a project or a `.snapshots`. So this module plans the differences, clones them
//! into a staging directory, and then moves each to its name. See `docs/reference/clones.md`.
//!
//! # Invariants
//!
//! * Nothing in a tree changes before all clones are durable, and the result is known to fit. An
//!   administrator's clones are in no project until then.
//! * Each file of a tree is whole at all times, old or new. While a single file is not, a clone of
//!   its source exists, which outlasts the snapshot.
//! * A directory whose permissions change is closed to other users meanwhile, because those of each
//!   state may protect entries that those of the other would expose. So is the top, which a
//!   failure opens again unless its permissions change.
//! * No progress is stored. A repeated command plans again from what it finds.

use super::attributes::{Attributes, close, set_times};
use super::limits::{Growth, Projects, project_of};
use super::node::{Node, Result};
use super::plan::{Key, Plan};
use super::staging::{LINKS, Staging, TREE, create};
use super::unchanged::{Comparison, is_offline};
use super::{Cloning, replaced};
use outrider_api::quota::Account;
use outrider_api::{Errno, Error, Volume};
use outrider_hosted::sys::signals;
use rustix::fs::{self, AtFlags, CWD, Mode, RenameFlags};
use rustix::process::geteuid;
use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::fs::{MetadataExt, chown};

/// Makes a target, which has this name in `dir`, equal to a source of its type.
pub(super) fn replace(
    volume: &Volume,
    source: &Node,
    target: &Node,
    (dir, name): (&Node, &OsStr),
) -> Result<()> {
    let comparison = &Comparison::new(volume, source)?;
    let root = comparison.is_admin.then(|| Node::at(volume.path())).transpose()?;

    if source.stat.is_file() {
        let home = root.as_ref().unwrap_or(dir);
        let number = target.stat.ino().to_string();
        let staging = begin(volume, root.as_ref(), home, number.as_ref())?;
        let done = overwrite(comparison, source, target, &staging);

        // After a failure the target may be incomplete, so a complete clone must stay.
        return match (done, staging.dir.child(TREE)?) {
            (Err(why), Some(clone)) => {
                Err(format!("{why}; {} has the source's data", clone.shown.display()))
            }
            (done, _) => done.and(staging.remove()),
        };
    }

    let staging = begin(volume, root.as_ref(), target, name)?;
    let mut projects = Projects::new(comparison);
    // The top ends with its own times, unless its replacement begins.
    let mut times = &target.stat;
    let check = || replaced::check(target, &staging, true);
    let done = check().and_then(|()| {
        staging.empty()?;
        let plan = Plan::new(comparison, &mut projects, [source, target], &staging)?;
        let mut update =
            Update { comparison, target, clones: staging.dir.private_dir(TREE)?, plan };
        update.build(source)?;
        staging.sync()?;

        // A program may have begun to use the target during the build.
        check()?;
        times = &source.stat;
        let attributes = Attributes::of(source)?;
        let may_reopen = attributes.are_on_except_times(target)?;
        uninterrupted(|| match close(target).and_then(|()| update.apply()) {
            Err(why) if may_reopen => match attributes.restore(&target.refreshed()?) {
                Ok(()) => Err(why),
                Err(more) => Err(format!("{why}; {more}")),
            },
            done => done,
        })
    });

    // Removing the staging directory changes the times of the top, so they are set after it.
    let removed = staging.remove().and_then(|()| set_times(target, times));
    done?;
    staging.sync()?;
    projects.restore(target)?;
    removed.map_err(|why| format!("the clone is in place, but old files are left: {why}"))
}

/// Changes the target while signals are deferred, and adds the remedy to an error.
fn uninterrupted(change: impl FnOnce() -> Result<()>) -> Result<()> {
    let done = signals::deferred(change).map_err(|error| error.to_string())?;
    done.map_err(|why| {
        format!(
            "{why}; the target may be partly replaced, so keep the source and repeat the command"
        )
    })
}

/// Begins a staging directory in the target. An administrator, for which the mount's `root` is
/// given, uses that if the target has no inode to spare.
fn begin<'a>(
    volume: &Volume,
    root: Option<&'a Node>,
    target: &'a Node,
    name: &OsStr,
) -> Result<Staging<'a>> {
    let name = Staging::name_for(name);
    let Some(root) = root else { return Staging::begin(target, name, |_| Ok(())) };

    let spare = format!("{name}-{}", target.stat.ino());
    let is_full = root.child(&spare)?.is_some()
        || match fs::mkdirat(&target.fd, &name, Mode::RWXU) {
            Err(Errno::DQUOT) => true,
            Err(Errno::EXIST) => false,
            result => target.check(result).map(|()| false)?,
        };
    let (home, name) = if is_full { (root, spare) } else { (target, name) };

    // The clones inherit neither a group nor a project, whose limits would apply.
    Staging::begin(home, name, |dir| match close(dir).and_then(|()| project_of(dir))? {
        0 => Ok(()),
        _ => dir.check(volume.set_project(dir.ino(), 0)),
    })
}

/// A plan that is being carried out.
struct Update<'a> {
    comparison: &'a Comparison<'a>,
    target: &'a Node,
    /// It has each new inode under its [`staged_name`]. Directories are empty.
    clones: Node,
    plan: Plan,
}

fn staged_name(Key { source, project, charged }: Key) -> String {
    format!("{}.{project}.{charged}", source.0)
}

impl Update<'_> {
    /// Clones what has changed, and checks that the result fits.
    fn build(&mut self, top: &Node) -> Result<()> {
        let Comparison { volume, is_admin, .. } = *self.comparison;
        for (key, path) in std::mem::take(&mut self.plan.wanted) {
            let (source, name) = (top.find_again(&(path, key.source))?, staged_name(key));
            let clone = create(self.comparison, &source, &self.clones, name.as_ref())?;

            // Its blocks are counted below.
            let mut clone = clone.refreshed()?;
            clone.shown.clone_from(&source.shown);
            if !source.stat.is_dir() {
                Attributes::of(&source)?.give(&clone)?;
            }
            self.plan.growth.count(Account::project(key.charged), &clone, 1);
        }

        if is_admin { self.plan.growth.check(volume) } else { Ok(()) }
    }

    /// Changes the target: first the entries of its directories, then hard links and attributes.
    fn apply(&mut self) -> Result<()> {
        let changes = std::mem::take(&mut self.plan.changes);
        let mut links = Vec::new();

        // Parents come first, so a new directory is in place before it gets its entries.
        for change in changes.iter().rev() {
            let dir = self.find(change.key)?;
            if geteuid().is_root() && dir.stat.uid() != change.attributes.stat.uid() {
                dir.check(chown(dir.path(), Some(0), None))?;
            }
            let may_write = geteuid().is_root() || dir.stat.mode() & 0o700 == 0o700;
            if !may_write || !change.attributes.are_on_except_times(&dir)? {
                close(&dir)?;
            }

            for (name, key) in &change.puts {
                if self.plan.placed.contains_key(key) {
                    dir.remove(name)?;
                    links.push((change.key, name, *key));
                } else {
                    let path = self.plan.placed[&change.key].0.join(name);
                    let ino = self.put(*key, &dir, name)?.ino();
                    self.plan.placed.insert(*key, (path, ino));
                }
            }
            for name in &change.removals {
                dir.remove(name)?;
            }
        }

        // Links and attributes can count against quotas, so they follow all deletions.
        // One failure must not leave the other directories closed, so all steps are tried, and the
        // first error is returned.
        let mut done = Ok(());
        for (dir, name, file) in links {
            done = done.and(self.link(dir, name, file));
        }
        for (seen, attributes) in &self.plan.adjusted {
            let restored = self.target.find_again(seen).and_then(|file| attributes.restore(&file));
            done = done.and(restored);
        }
        for change in &changes {
            let restored = self.find(change.key).and_then(|dir| change.attributes.restore(&dir));
            done = done.and(restored);
        }
        done
    }

    /// Gives a file that is in the target a further name.
    fn link(&self, dir: Key, name: &OsStr, file: Key) -> Result<()> {
        let dir = self.find(dir)?;
        let file = self.find(file)?;
        file.check(fs::linkat(CWD, file.path(), &dir.fd, name, AtFlags::SYMLINK_FOLLOW))
    }

    fn find(&self, key: Key) -> Result<Node> {
        self.target.find_again(&self.plan.placed[&key])
    }

    /// Moves a new inode to its name, and returns it.
    fn put(&self, key: Key, dir: &Node, name: &OsStr) -> Result<Node> {
        let staged = staged_name(key);
        let clone = self.clones.existing(&staged)?;
        if self.comparison.is_admin && key.project != 0 {
            dir.check(self.comparison.volume.set_project(clone.ino(), key.project))?;
        }

        // Between files, the rename replaces the old one, so the name is never missing.
        if clone.stat.is_dir() || dir.child(name)?.is_some_and(|old| old.stat.is_dir()) {
            dir.remove(name)?;
        }
        dir.check(fs::renameat_with(&self.clones.fd, staged, &dir.fd, name, RenameFlags::empty()))?;
        Ok(clone)
    }
}

/// Gives a single file the data and the attributes of the source.
fn overwrite(
    comparison: &Comparison<'_>,
    source: &Node,
    target: &Node,
    staging: &Staging<'_>,
) -> Result<()> {
    replaced::check(target, staging, true)?;
    let attributes = Attributes::of(source)?;
    let volume = comparison.volume;

    // A user may have put another's file at the name, or may have this one open.
    let is_alone = target.stat.nlink() == 1 && target.stat.uid() == source.stat.uid();
    if attributes.are_privileged() || !(is_alone || comparison.is_twin(source, target)) {
        return target.refuse(
            "it has other names or another owner, or would get privileges; omit --in-place",
        );
    }

    if comparison.is_unchanged(source, target)? {
        return attributes.restore(target).and_then(|()| staging.sync());
    }
    if is_offline(source)? {
        return source.check(Err(Error::Offline));
    }

    if comparison.is_admin {
        let mut growth = Growth::default();
        let stat = &target.stat;
        let project = Account::project(project_of(target)?);
        for account in [project, Account::user(stat.uid()), Account::group(stat.gid())] {
            growth.count(account, source, 1);
            growth.count(account, target, -1);
        }
        growth.check(volume)?;
    }

    let file =
        target.while_writable(|| target.check(File::options().write(true).open(target.path())))?;

    // The clone of an earlier command stays until this one is complete.
    let dir = &staging.dir;
    dir.remove(LINKS)?;
    create(comparison, source, dir, LINKS.as_ref())?;
    dir.check(fs::renameat(&dir.fd, LINKS, &dir.fd, TREE))?;
    staging.sync()?;

    // The clone is durable, so the target can lose its data now.
    let cloning = Cloning { volume, source: dir.check(dir.existing(TREE)?.open())?, target: file };
    uninterrupted(|| {
        if !attributes.are_on_except_times(target)? {
            close(target)?;
        }
        target.check(cloning.target.set_len(0))?;
        target.check(cloning.fill())?;
        attributes.restore(&target.refreshed()?)?;
        target.check(cloning.target.sync_all())
    })
}
