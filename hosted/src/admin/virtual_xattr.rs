//! Queries to a running mount, through its virtual extended attributes.

use crate::failure::Failure;
use crate::volume::device::system_error;
use outrider_core::client::op::query::QUERY_BYTES_MAX;
use outrider_hosted::mount::TRUSTED;
use outrider_hosted::sys::mountinfo::{
    UNCHECKED_XATTR_PREFIX, containing_mount, mounts, status_xattr_name,
};
use rustix::io::Errno;
use std::path::{Path, PathBuf};

/// The mount point of the Outrider mount that contains `path`.
pub(crate) fn mount_of(path: &Path) -> Result<PathBuf, Failure> {
    let absolute = path.canonicalize().map_err(|error| system_error(path, "access", &error))?;
    let table = mounts().map_err(|error| system_error(path, "find the mount of", &error))?;
    match containing_mount(&table, &absolute).filter(|mount| mount.is_outrider()) {
        Some(mount) => Ok(mount.path.clone()),
        None => Err(foreign(path)),
    }
}

/// Reads an attribute of `path`, without following a symlink.
pub(crate) fn value(path: &Path, name: &str) -> Result<Vec<u8>, Failure> {
    try_value(path, name).map_err(|error| match error {
        Errno::OPNOTSUPP | Errno::NODATA if !rustix::process::geteuid().is_root() => refused(path),
        Errno::OPNOTSUPP | Errno::NODATA => foreign(path),
        Errno::PERM => refused(path),
        error => system_error(path, "query", &error.into()),
    })
}

/// Like [`value`], but returns the raw error.
pub(crate) fn try_value(path: &Path, name: &str) -> Result<Vec<u8>, Errno> {
    match read(path, name) {
        // A mount in another pid namespace cannot see this process's capabilities. The kernel can.
        Err(Errno::PERM) => {
            let bare = name.strip_prefix(UNCHECKED_XATTR_PREFIX).unwrap_or(name);
            let result = read(path, &format!("{TRUSTED}{bare}"));
            result.map_err(|error| if error == Errno::NODATA { Errno::PERM } else { error })
        }
        result => result,
    }
}

fn read(path: &Path, name: &str) -> Result<Vec<u8>, Errno> {
    let mut bytes = vec![0; QUERY_BYTES_MAX];
    let len = rustix::fs::lgetxattr(path, name, &mut bytes[..])?;
    bytes.truncate(len);
    Ok(bytes)
}

/// Reads a text status attribute of the mount at `at`.
pub(crate) fn text(at: &Path, name: &str) -> Result<String, Failure> {
    String::from_utf8(value(at, &status_xattr_name(at, name))?).map_err(|_| malformed_reply(at))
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
