//! Asking a mount: what it tells are extended attributes that no file has.
//!
//! What this module deliberately doesn't know: what the names and values mean.

use crate::failure::Failure;
use crate::volume::device::system;
use outrider_core::client::op::query::QUERY_BYTES_MAX;
use outrider_hosted::mount::TRUSTED;
use outrider_hosted::sys::mountinfo::{READABLE, mounts, over, telling_xattr};
use rustix::io::Errno;
use std::path::{Path, PathBuf};

/// The root of the mount that this path is in.
pub(crate) fn mount_of(path: &Path) -> Result<PathBuf, Failure> {
    let absolute = path.canonicalize().map_err(|error| system(path, "look at", &error))?;
    let table = mounts().map_err(|error| system(path, "find the mount of", &error))?;
    match over(&table, &absolute).filter(|mount| mount.is_outrider()) {
        Some(mount) => Ok(mount.path.clone()),
        None => Err(foreign(path)),
    }
}

/// The value of an attribute of this path itself, a symlink included.
pub(crate) fn value(path: &Path, name: &str) -> Result<Vec<u8>, Failure> {
    asked(path, name).map_err(|error| match error {
        Errno::OPNOTSUPP | Errno::NODATA if !rustix::process::geteuid().is_root() => refused(path),
        Errno::OPNOTSUPP | Errno::NODATA => foreign(path),
        Errno::PERM => refused(path),
        error => system(path, "ask about", &error.into()),
    })
}

/// The same, with the error as it is.
pub(crate) fn asked(path: &Path, name: &str) -> Result<Vec<u8>, Errno> {
    match read(path, name) {
        // A mount in another pid namespace cannot see this process's capabilities. The kernel can.
        Err(Errno::PERM) => {
            let bare = name.strip_prefix(READABLE).unwrap_or(name);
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

/// The text by which the mount at this path tells of itself.
pub(crate) fn text(at: &Path, name: &str) -> Result<String, Failure> {
    String::from_utf8(value(at, &telling_xattr(at, name))?).map_err(|_| senseless(at))
}

/// The mount says something that isn't understood.
pub(crate) fn senseless(path: &Path) -> Failure {
    let path = path.display();
    Failure::new(format!("the mount of {path} answers in a way that this program doesn't know"))
}

fn refused(path: &Path) -> Failure {
    Failure::new(format!(
        "the mount of {} answers that only to a privileged caller; run it as root, with all \
         capabilities",
        path.display()
    ))
}

fn foreign(path: &Path) -> Failure {
    let path = path.display();
    Failure::new(format!("{path} is not in a mounted Outrider volume; name a path in its mount"))
}
