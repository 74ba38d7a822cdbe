//! The attributes that a clone gets from its source.
//!
//! # Invariants
//!
//! * A copy has set-ID bits only if it has the owner and the group of its source.

use super::node::{Node, Result};
use outrider_api::Error;
use rustix::fs::{self, AtFlags, CWD, Mode, Timespec, Timestamps, XattrFlags};
use rustix::process::geteuid;
use std::collections::BTreeMap;
use std::fs::Metadata;
use std::os::unix::fs::{MetadataExt, chown};

/// Linux's limit on the value of an extended attribute, and on a list of their names.
const XATTR_BYTES_MAX: usize = 1 << 16;
/// The extended attributes that describe one inode, and not its copies.
const OWN_XATTRS: &[u8] = b"trusted.outrider.";
const CAPABILITIES: &[u8] = b"security.capability";

/// An inode's owner, extended attributes, permissions and times.
pub(super) struct Attributes {
    pub(super) stat: Metadata,
    xattrs: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl Attributes {
    pub(super) fn of(node: &Node) -> Result<Attributes> {
        let mut xattrs = BTreeMap::new();
        for name in xattr_names(node)? {
            let mut value = vec![0; XATTR_BYTES_MAX];
            let len = node.check(fs::getxattr(node.path(), &name[..], &mut value[..]))?;
            xattrs.insert(name, value[..len].to_vec());
        }
        Ok(Attributes { stat: node.stat.clone(), xattrs })
    }

    /// Whether an inode has them, apart from the access time.
    pub(super) fn are_on(&self, node: &Node) -> Result<bool> {
        let [own, other] = [&self.stat, &node.stat].map(|stat| (stat.mtime(), stat.mtime_nsec()));
        Ok(own == other && self.are_on_except_times(node)?)
    }

    /// Whether an inode has them, apart from all times.
    pub(super) fn are_on_except_times(&self, node: &Node) -> Result<bool> {
        let [own, other] =
            [&self.stat, &node.stat].map(|stat| (stat.mode(), stat.uid(), stat.gid()));
        Ok(own == other && self.xattrs == Attributes::of(node)?.xattrs)
    }

    /// Whether they give privileges to a program.
    pub(super) fn are_privileged(&self) -> bool {
        self.stat.mode() & 0o6000 != 0 || self.xattrs.contains_key(CAPABILITIES)
    }

    /// Gives them to a new inode, whose owner and mode have not changed since it was found.
    pub(super) fn give(&self, to: &Node) -> Result<()> {
        // A new owner can clear set-ID bits, and an ACL sets the permissions.
        let keeps_mode = self.xattrs.is_empty() && !self.are_privileged();
        self.set(to, keeps_mode && to.stat.mode() == self.stat.mode())
    }

    /// Sets all of them, except for the mode if the inode `has_mode` and will keep it.
    fn set(&self, to: &Node, has_mode: bool) -> Result<()> {
        let stat = &self.stat;
        let path = to.path();

        // A caller that cannot give the file away may still be able to set its group.
        let give = |uid| to.check(if_permitted(chown(&path, uid, Some(stat.gid()))));
        let has_owner =
            (stat.uid(), stat.gid()) == (to.stat.uid(), to.stat.gid()) || give(Some(stat.uid()))?;
        if !has_owner {
            give(None)?;
        }

        let mut xattrs = Vec::from_iter(&self.xattrs);
        // An ACL may take away the permission to set the others.
        xattrs.sort_by_key(|(name, _)| name.starts_with(b"system."));
        for (name, value) in xattrs {
            to.check(if_permitted(fs::setxattr(&path, &name[..], value, XattrFlags::empty())))?;
        }

        if !has_mode && !stat.is_symlink() {
            let mode = stat.mode() & if has_owner { 0o7777 } else { 0o1777 };
            to.check(fs::chmod(&path, Mode::from_raw_mode(mode)))?;
        }
        set_times(to, stat)
    }

    /// Gives them to a regular file or a directory, instead of those that it has.
    pub(super) fn restore(&self, to: &Node) -> Result<()> {
        if self.are_on_except_times(to)? {
            return set_times(to, &self.stat);
        }
        close(to)?;
        // A quota may not let a removed one be set again.
        clear_xattrs(to, |name| self.xattrs.contains_key(name))?;
        self.set(to, false)
    }
}

/// Lets only its owner use a regular file or a directory.
pub(super) fn close(node: &Node) -> Result<()> {
    let mode = if node.stat.is_dir() { Mode::RWXU } else { Mode::RUSR | Mode::WUSR };
    node.check(fs::chmod(node.path(), mode))
}

/// Removes its ACLs and other extended attributes, except for security labels and those to keep.
pub(super) fn clear_xattrs(node: &Node, keeps: impl Fn(&[u8]) -> bool) -> Result<()> {
    for name in xattr_names(node)? {
        if !keeps(&name) && (name == CAPABILITIES || !name.starts_with(b"security.")) {
            node.check(if_permitted(fs::removexattr(node.path(), &name[..])))?;
        }
    }
    Ok(())
}

pub(super) fn set_times(node: &Node, stat: &Metadata) -> Result<()> {
    let times = Timestamps {
        last_access: Timespec { tv_sec: stat.atime(), tv_nsec: stat.atime_nsec() },
        last_modification: Timespec { tv_sec: stat.mtime(), tv_nsec: stat.mtime_nsec() },
    };
    node.check(fs::utimensat(CWD, node.path(), &times, AtFlags::empty()))
}

/// The extended attributes to copy. The hidden ones are not listed.
fn xattr_names(node: &Node) -> Result<Vec<Vec<u8>>> {
    let mut list = vec![0; XATTR_BYTES_MAX];
    let len = node.check(fs::listxattr(node.path(), &mut list[..]))?;
    let names = list[..len].split(|byte| *byte == 0);
    Ok(names
        .filter(|name| !name.is_empty() && !name.starts_with(OWN_XATTRS))
        .map(Vec::from)
        .collect())
}

/// Whether a change was made. As with `cp -a`, users other than root do without what needs root.
fn if_permitted(result: std::result::Result<(), impl Into<Error>>) -> outrider_api::Result<bool> {
    match result.map_err(Into::into) {
        Err(Error::NotPermitted) if !geteuid().is_root() => Ok(false),
        result => result.map(|()| true),
    }
}
