//! The paths of a restore, in which users may have put symlinks.
//!
//! # Invariants
//!
//! * A symlink is followed only if root owns it and its directory, and that is in no volume.

use crate::error::{Error, Result};
use outrider_api::resolve::{End, Resolved, is_in_volume};
use rustix::fs::{self, CWD, Mode, OFlags};
use rustix::io::Errno;
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Resolves a path as far as it leads through directories. The result is absolute.
pub(crate) fn resolve(path: &Path) -> Result<Resolved> {
    let may_follow = |dir: &File, link: &File| {
        Ok((link.metadata()?.uid(), dir.metadata()?.uid()) == (0, 0) && !is_in_volume(dir)?)
    };
    let found = std::path::absolute(path).and_then(|path| Resolved::new(CWD, &path, may_follow));
    found.map_err(|error| Error::Refused(format!("{}: {error}", path.display())))
}

/// Opens a directory for reading.
pub(crate) fn open_directory(path: &Path) -> Result<File> {
    let found = resolve(path)?;
    let opened = match found.end {
        End::Directory => {
            fs::openat(&found.dir, ".", OFlags::CLOEXEC, Mode::empty()).map(File::from)
        }
        End::Missing => Err(Errno::NOENT),
        End::File(_) => Err(Errno::NOTDIR),
        End::Symlink => return Err(Error::Refused(found.symlink_error().to_string())),
    };
    opened.map_err(|errno| Error::Refused(format!("cannot open {}: {errno}", path.display())))
}
