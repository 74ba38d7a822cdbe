//! The checks of a file or a tree that a clone is to replace.

use super::node::{Node, Result};
use crate::admin::snapshots::kind_of;
use outrider_api::quota::PROJECT_XATTR;
use outrider_api::{Errno, ROOT};
use outrider_core::client::op::quota::ProjectRecord;
use outrider_core::format::snapshots::{DIRECTORY_NAME, InoKind};
use rustix::fs::{self, Access, FlockOperation, IFlags};
use rustix::process::{Flock, FlockType, fcntl_getlk, geteuid};
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use zerocopy::{FromZeros, IntoBytes};

/// Why an inode cannot be exchanged for another, if something refers to it.
fn attachment(node: &Node) -> Result<Option<&'static str>> {
    if node.is_mount_point()? {
        return Ok(Some("it is a mount point"));
    }
    if !node.stat.is_dir() {
        return Ok(None);
    }
    let mut found = ProjectRecord::new_zeroed();
    match fs::getxattr(node.path(), PROJECT_XATTR, found.as_mut_bytes()) {
        Err(Errno::OPNOTSUPP | Errno::NODATA) => {}
        result => _ = node.check(result)?,
    }
    if found.project != found.parent_project {
        return Ok(Some("it is the top of a project, whose limits would be lost"));
    }
    let views = node.child(DIRECTORY_NAME)?;
    let has_views = views.is_some_and(|it| kind_of(&it.stat) != InoKind::Live);
    Ok(has_views.then_some("it has a .snapshots, which would be lost"))
}

/// Whether the target keeps its inode, so that its entries are replaced singly.
pub(super) fn keeps_inode(target: &Node) -> Result<bool> {
    match attachment(target)? {
        None => Ok(false),
        Some(why) if !target.stat.is_dir() => target.refuse(why),
        Some(_) if target.stat.ino() == ROOT.0 => {
            target.refuse("it is the volume's root; replace its directories one by one")
        }
        Some(_) if target.is_own() || geteuid().is_root() => Ok(true),
        Some(_) => target.refuse("only its owner can replace it; replace its entries one by one"),
    }
}

/// Fails if a tree is in use, or cannot be removed. Entries named `skipped` are not looked at.
pub(super) fn check(node: &Node, skipped: &str) -> Result<()> {
    if !node.stat.is_file() && !node.stat.is_dir() {
        return Ok(());
    }
    node.check_depth()?;
    let file = node.check(File::open(node.path()))?;
    if node.check(fs::ioctl_getflags(&file))?.intersects(IFlags::IMMUTABLE | IFlags::APPEND) {
        return node.refuse("it is immutable or append-only; see lsattr");
    }
    if node.stat.is_file() && node.check(is_locked(&file))? {
        return node.refuse("it is locked or exported; outrider locks --holders shows its user");
    }
    if node.stat.is_dir() && !node.is_own() {
        node.check(fs::access(node.path(), Access::WRITE_OK))?;
    }
    for name in node.names()?.iter().filter(|name| *name != skipped) {
        let Some(child) = node.child(name)? else { continue };
        match attachment(&child)? {
            Some(why) => child.refuse(&format!("{why}; replace it and its neighbours one by one")),
            None => check(&child, skipped),
        }?;
    }
    Ok(())
}

/// Whether any host has a lock on a file. Every export has one.
fn is_locked(file: &File) -> rustix::io::Result<bool> {
    if fcntl_getlk(file, &Flock::from(FlockType::WriteLock))?.is_some() {
        return Ok(true);
    }
    match fs::flock(file, FlockOperation::NonBlockingLockExclusive) {
        Err(Errno::AGAIN) => Ok(true),
        // A close would release it only later.
        result => result.and_then(|()| fs::flock(file, FlockOperation::Unlock)).map(|()| false),
    }
}
