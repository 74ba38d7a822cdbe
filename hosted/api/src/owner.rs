//! What the owner of a file may ask of the archiver, and learn from it, without privilege.
//!
//! The mount admits the owner and callers with `CAP_FOWNER` or `CAP_SYS_ADMIN`, and gives others
//! [`Error::NotPermitted`]. A descriptor may have `O_PATH`, so that the file is not open.

use crate::error::{Error, Result};
use crate::inode::{Versions, parse_versions};
use crate::xattr::{STAT_XATTR, UNCHECKED_XATTR_PREFIX};
use rustix::fs::{XattrFlags, getxattr, removexattr, setxattr};
use rustix::io::Errno;
use std::os::fd::{AsFd, AsRawFd};

pub use outrider_core::format::tags::{COPY_PREFIX, PIN, RELEASE_ANSWER, RELEASE_REQUEST};

/// The most bytes of a value that is read.
const VALUE_BYTES_MAX: usize = 4096;

/// A path that leads to the file of a descriptor, for calls that refuse one with `O_PATH`.
pub fn path_of(file: impl AsFd) -> String {
    format!("/proc/self/fd/{}", file.as_fd().as_raw_fd())
}

fn unchecked(name: &str) -> String {
    format!("{UNCHECKED_XATTR_PREFIX}{name}")
}

fn read(file: impl AsFd, name: &str) -> Result<Option<Vec<u8>>> {
    let mut bytes = [0; VALUE_BYTES_MAX];
    match getxattr(path_of(&file), name, &mut bytes[..]) {
        Err(Errno::NODATA) => Ok(None),
        result => Ok(Some(bytes[..result?].to_vec())),
    }
}

/// Reads [`PIN`], [`RELEASE_REQUEST`] or [`RELEASE_ANSWER`]. Any user may read the pin of a
/// directory that root owns.
pub fn get(file: impl AsFd, name: &str) -> Result<Option<Vec<u8>>> {
    read(file, &unchecked(name))
}

/// Sets one of those on a regular file or a directory, to an empty value.
pub fn set(file: impl AsFd, name: &str) -> Result<()> {
    Ok(setxattr(path_of(&file), unchecked(name), &[], XattrFlags::empty())?)
}

/// Removes one of those. Returns whether it existed.
pub fn remove(file: impl AsFd, name: &str) -> Result<bool> {
    match removexattr(path_of(&file), unchecked(name)) {
        Err(Errno::NODATA) => Ok(false),
        result => Ok(result.map(|()| true)?),
    }
}

/// The versions of a file. This needs only read access.
pub fn versions(file: impl AsFd) -> Result<Versions> {
    parse_versions(&read(file, STAT_XATTR)?.ok_or(Error::NotOutrider)?)
}

/// Whether the archiver has recorded a copy of `version`, which is the file's present one. This
/// needs read access too. Other users than the owner get false.
pub fn is_copied(file: impl AsFd, version: u64) -> Result<bool> {
    Ok(read(file, &format!("{COPY_PREFIX}{version}"))?.is_some())
}
