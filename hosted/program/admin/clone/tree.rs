//! Clones of trees, and clones that replace their target.
//!
//! A tree takes many calls to clone, and any of them can fail. So it is built in a staging
//! directory beside the target. See `docs/protect/clones.md` and `docs/reference/clones.md`.
//!
//! # Invariants
//!
//! * Nothing of the target is replaced before the whole clone is durable. Then one rename replaces
//!   it, unless it is changed [in place](in_place).

use super::attributes::Attributes;
use super::limits::Projects;
use super::node::{Node, Result};
use super::staging::{LINKS, Staging, TREE, create};
use super::unchanged::Comparison;
use super::{Request, explain, in_place, open_volume, parent, replaced};
use crate::admin::snapshots::kind_of;
use outrider_api::{Errno, Error, resolve};
use outrider_core::format::snapshots::InoKind;
use rustix::fs::{self, AtFlags, Mode, RenameFlags};
use rustix::process::umask;
use std::ffi::OsStr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Clones a file or a tree with its attributes to a name in `dir`, which `target` has now.
pub(super) fn clone(
    request: &Request,
    source: &Node,
    (dir, name): (&Node, &OsStr),
    target: Option<&Node>,
) -> Result<()> {
    // Every new inode is private, or is created with the permissions of its source.
    umask(Mode::empty());
    if let Some(target) = target {
        check_pair(source, target, request.force)?;
        if replaced::keeps_inode(target, request.in_place)? {
            return in_place::replace(&open_volume(target, source)?, source, target, (dir, name));
        }
    }

    let volume = &open_volume(dir, source)?;
    let comparison = &Comparison::new(volume, source)?;
    let mut projects = Projects::new(comparison);
    let staging = Staging::begin(dir, Staging::name_for(name), |_| Ok(()))?;

    let check = || target.iter().try_for_each(|old| replaced::check(old, &staging, false));
    let published = check().and_then(|()| {
        staging.empty()?;
        let links = staging.dir.private_dir(LINKS)?;
        let mut walk = Walk { comparison, links, staging: &staging, projects: &mut projects };
        let clone = walk.copy(source, &staging.dir, TREE.as_ref(), Path::new(""))?;
        staging.dir.remove(LINKS)?;
        staging.sync()?;

        // A program may have begun to use the target during the build.
        check()?;
        rename(&staging.dir, TREE.as_ref(), dir, name, target.is_some()).map(|()| clone)
    });

    // The staging directory now has the old target, or a clone that was not published.
    let removed = staging.remove();
    let mut clone = published.map_err(|why| if target.is_some() { advise(why) } else { why })?;
    staging.sync()?;
    clone.shown = dir.shown.join(name);
    projects.restore(&clone)?;
    removed.map_err(|why| format!("the clone is in place, but old files are left: {why}"))
}

/// Adds the remedy for what fails only because the exchange needs a second copy of everything.
fn advise(why: String) -> String {
    let causes = [Error::Offline, Errno::DQUOT.into()];
    if causes.iter().any(|cause| why.ends_with(&explain(*cause))) {
        format!("{why}; --in-place clones only what has changed")
    } else {
        why
    }
}

/// Refuses a replacement that would delete the source, or whose target is probably a mistake.
fn check_pair(source: &Node, target: &Node, is_forced: bool) -> Result<()> {
    if source.stat.file_type() != target.stat.file_type() {
        return target.refuse("it is not of the source's type; give the clone's own name");
    }

    let [from, to] = [source, target].map(|node| node.check(resolve::canonical(&node.fd)));
    let from = from?;
    let to = to?;
    if kind_of(&source.stat) != InoKind::InView && from.starts_with(&to) {
        return target.refuse("replacing it would delete the source; choose another target");
    }

    // With cp, the target could be the directory that is to contain the copy.
    let live = live_path(&from);
    let is_same = live == to || live.file_name() == to.file_name() && !live.starts_with(&to);
    if is_same || is_forced || target.names()?.is_empty() {
        return Ok(());
    }
    target.refuse(&format!(
        "all in it would be deleted, and replaced by what {} has; give the clone's own name, or \
         add --force",
        live.display()
    ))
}

/// A canonical path without its `.snapshots/NAME`.
fn live_path(path: &Path) -> PathBuf {
    let is_views =
        |dir: &&Path| dir.metadata().is_ok_and(|stat| matches!(kind_of(&stat), InoKind::Views(_)));
    let Some(views) = path.ancestors().find(is_views) else { return path.to_owned() };
    parent(views).iter().chain(path.iter().skip(views.iter().count() + 1)).collect()
}

fn rename(dir: &Node, name: &OsStr, to: &Node, new_name: &OsStr, exchanges: bool) -> Result<()> {
    let flags = if exchanges { RenameFlags::EXCHANGE } else { RenameFlags::NOREPLACE };
    let attempt = || fs::renameat_with(&dir.fd, name, &to.fd, new_name, flags);
    match attempt() {
        // Only a writable directory can get another parent.
        Err(Errno::ACCESS) => dir.existing(name)?.while_writable(|| {
            if exchanges {
                to.existing(new_name)?.while_writable(|| to.check(attempt()))
            } else {
                to.check(attempt())
            }
        }),
        result => to.check(result),
    }
}

/// The walk of the source.
struct Walk<'a, 'v> {
    comparison: &'a Comparison<'a>,
    links: Node,
    /// It may be in the source, and is then left out.
    staging: &'a Staging<'a>,
    projects: &'a mut Projects<'v>,
}

impl Walk<'_, '_> {
    /// Clones the source, which is at `path` below its top, and returns the clone.
    fn copy(&mut self, source: &Node, dir: &Node, name: &OsStr, path: &Path) -> Result<Node> {
        source.check_depth()?;

        // A file with several names is cloned once. Its other names find that clone in `links`.
        let number = source.check(self.comparison.volume.ino_of(&source.fd))?.0.to_string();
        let is_linked = source.stat.nlink() > 1 && !source.stat.is_dir();
        if is_linked {
            match fs::linkat(&self.links.fd, &number, &dir.fd, name, AtFlags::empty()) {
                Err(Errno::NOENT) => {}
                result => return source.check(result).and_then(|()| dir.existing(name)),
            }
        }

        let clone = create(self.comparison, source, dir, name)?;
        if is_linked {
            source.check(fs::linkat(&dir.fd, name, &self.links.fd, &number, AtFlags::empty()))?;
        }
        self.projects.note(source, path)?;

        for name in source.names()? {
            if let Some(child) = source.child(&name)?
                && !self.staging.is_shown_by(self.comparison, (source, &name), &child)
            {
                self.copy(&child, &clone, &name, &path.join(&name))?;
            }
        }

        Attributes::of(source)?.give(&clone).map(|()| clone)
    }
}
