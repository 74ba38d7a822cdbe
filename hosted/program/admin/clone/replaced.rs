//! The checks of a file or a tree that a clone is to replace.

use super::limits::top_of;
use super::node::{Node, Result};
use super::staging::Staging;
use crate::admin::snapshots::kind_of;
use outrider_api::{Errno, ROOT};
use outrider_core::format::snapshots::{DIRECTORY_NAME, InoKind};
use rustix::fs::{self, Access, FlockOperation, IFlags};
use rustix::process::{Flock, FlockType, fcntl_getlk, geteuid};
use std::fs::File;
use std::os::unix::fs::MetadataExt;

/// The remedy for a directory that is in the way.
pub(super) const ONE_BY_ONE: &str = "replace it and its neighbours one by one";

/// Why an inode cannot be exchanged for another, if something refers to it.
pub(super) fn attachment(node: &Node) -> Result<Option<&'static str>> {
    if node.is_mount_point()? {
        return Ok(Some("it is a mount point"));
    }
    if !node.stat.is_dir() {
        return Ok(None);
    }
    if top_of(node)?.is_some() {
        return Ok(Some("it is the top of a project, whose limits would be lost"));
    }
    let views = node.child(DIRECTORY_NAME)?;
    let has_views = views.is_some_and(|views| kind_of(&views.stat) != InoKind::Live);
    Ok(has_views.then_some("it has a .snapshots, which would be lost"))
}

/// Whether the target keeps its inode, because the caller asks for that or something refers to it.
pub(super) fn keeps_inode(target: &Node, is_asked: bool) -> Result<bool> {
    match attachment(target)? {
        None if !is_asked => Ok(false),
        Some(why) if !target.stat.is_dir() => target.refuse(why),
        _ if target.stat.ino() == ROOT.0 => {
            target.refuse("it is the volume's root; replace its directories one by one")
        }
        _ if target.is_own() || geteuid().is_root() => Ok(true),
        _ => target.refuse("only its owner can replace it; replace its entries one by one"),
    }
}

/// Fails if a tree is in use, or cannot be removed. The staging directory is not looked at.
/// If it is replaced in place, its directories may stay, and so may have an [`attachment`].
pub(super) fn check(node: &Node, staging: &Staging<'_>, is_in_place: bool) -> Result<()> {
    if !node.stat.is_file() && !node.stat.is_dir() {
        return Ok(());
    }
    node.check_depth()?;

    let file = node.check(node.open())?;
    if node.check(fs::ioctl_getflags(&file))?.intersects(IFlags::IMMUTABLE | IFlags::APPEND) {
        return node.refuse("it is immutable or append-only; see lsattr");
    }
    if node.stat.is_file() && node.check(is_locked(&file))? {
        return node.refuse("it is locked or exported; outrider locks --holders shows its user");
    }
    if node.stat.is_dir() && !node.is_own() {
        node.check(fs::access(node.path(), Access::WRITE_OK))?;
    }

    for name in node.names()?.iter().filter(|name| !staging.is_at(node, name)) {
        let Some(child) = node.child(name)? else { continue };
        match attachment(&child)? {
            Some(why) if child.is_mount_point()? => child.refuse(&format!("{why}; {ONE_BY_ONE}")),
            Some(why) if !is_in_place => {
                child.refuse(&format!("{why}; add --in-place, or {ONE_BY_ONE}"))
            }
            Some(_) | None => check(&child, staging, is_in_place),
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
