//! Queries to a running mount, through its virtual extended attributes.

use crate::failure::Failure;
use crate::volume::device::system_error;
use outrider_api::{Error, Ino, Volume, xattr};
use outrider_core::format::snapshots::InoKind;
use outrider_hosted::sys::mountinfo::{MountEntry, containing_mount, mounts, status_xattr_name};
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use std::path::{Path, PathBuf};

pub(crate) use outrider_api::xattr::try_value;

/// The mount point of the Outrider mount that contains `path`.
pub(crate) fn mount_of(path: &Path) -> Result<PathBuf, Failure> {
    let absolute = path.canonicalize().map_err(|error| system_error(path, "access", &error))?;
    let table = mounts().map_err(|error| system_error(path, "find the mount of", &error))?;
    match containing_mount(&table, &absolute).filter(|mount| mount.is_outrider()) {
        Some(mount) => Ok(mount.path.clone()),
        None => Err(foreign(path)),
    }
}

/// The Outrider mount that contains `path`.
pub(crate) fn volume_of(path: &Path) -> Result<Volume, Failure> {
    Volume::open(mount_of(path)?).map_err(query_failure(path))
}

/// Like [`mount_of`], for a query that only the live volume can answer.
pub(crate) fn live_mount_of(path: &Path) -> Result<PathBuf, Failure> {
    let at = mount_of(path)?;
    let found = statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::INO);
    let found = found.map_err(|errno| system_error(path, "access", &errno.into()))?;
    if InoKind::of(Ino(found.stx_ino)) == InoKind::Live && !is_one_snapshot(&at)? {
        return Ok(at);
    }
    Err(Failure::new(format!(
        "{} is in a snapshot, but this command describes the live volume; give a live path",
        path.display()
    )))
}

/// Whether one snapshot is mounted at `at`.
pub(crate) fn is_one_snapshot(at: &Path) -> Result<bool, Failure> {
    let table = mounts().map_err(|error| system_error(at, "find the mount of", &error))?;
    Ok(containing_mount(&table, at).is_some_and(MountEntry::is_one_snapshot))
}

/// Like [`volume_of`], for such a query.
pub(crate) fn live_volume_of(path: &Path) -> Result<Volume, Failure> {
    Volume::open(live_mount_of(path)?).map_err(query_failure(path))
}

/// Turns the error of a query about `path` into the command's.
pub(crate) fn query_failure(path: &Path) -> impl Fn(Error) -> Failure {
    move |error| match error {
        Error::NotOutrider => foreign(path),
        Error::NotPermitted => refused(path),
        Error::Malformed => malformed_reply(path),
        Error::Again => Failure::new(format!("cannot query {}: {error}", path.display())),
        error => system_error(path, "query", &error.errno().into()),
    }
}

/// Reads a text status attribute of the mount at `at`.
pub(crate) fn text(at: &Path, name: &str) -> Result<String, Failure> {
    let bytes = xattr::value(at, &status_xattr_name(at, name)).map_err(query_failure(at))?;
    String::from_utf8(bytes).map_err(|_| malformed_reply(at))
}

/// The error for a reply that cannot be parsed.
pub(crate) fn malformed_reply(path: &Path) -> Failure {
    let path = path.display();
    Failure::new(format!("the mount of {path} sent a reply that this version cannot parse"))
}

fn refused(path: &Path) -> Failure {
    Failure::new(format!(
        "the mount of {} allows this query only to a privileged caller; run it as root, with all \
         capabilities",
        path.display()
    ))
}

fn foreign(path: &Path) -> Failure {
    let path = path.display();
    Failure::new(format!("{path} is not in a mounted Outrider volume; specify a path in a mount"))
}
