//! Resolving a path that root has typed, in which users may have put symlinks.
//!
//! # Invariants
//!
//! * Each component is opened from the descriptor of the one before it.
//! * A symlink is followed only if root owns it and its directory, and that is in no volume.

use crate::error::{Error, Result};
use crate::mounted::identity_of;
use rustix::fs::{self, Mode, OFlags};
use rustix::io::Errno;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

const SYMLINKS_MAX: usize = 40;
const FLAGS: OFlags = OFlags::PATH.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// A path, as far as it leads through directories.
pub(crate) struct Resolved {
    dir: File,
    /// The path of `dir`, without symlinks.
    pub(crate) existing: PathBuf,
    /// The names below it.
    pub(crate) rest: PathBuf,
    /// The first of those is a symlink.
    pub(crate) is_at_symlink: bool,
}

impl Resolved {
    pub(crate) fn new(path: &Path) -> Result<Resolved> {
        resolve(path).map_err(|error| Error::Refused(format!("{}: {error}", path.display())))
    }

    pub(crate) fn symlink_error(&self) -> Error {
        let link = self.existing.join(self.rest.iter().next().unwrap_or_default());
        Error::Refused(format!(
            "{} is a symlink that a user may have made; specify a path without it",
            link.display()
        ))
    }
}

/// Opens a directory for reading.
pub(crate) fn open_directory(path: &Path) -> Result<File> {
    let found = Resolved::new(path)?;
    let name = found.rest.iter().next().unwrap_or(".".as_ref());
    if found.is_at_symlink {
        return Err(found.symlink_error());
    }
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    // A name that remains was no directory, whatever it is by now.
    let opened = fs::openat(&found.dir, name, flags, Mode::empty())
        .and_then(|dir| if name == "." { Ok(File::from(dir)) } else { Err(Errno::NOENT) });
    opened.map_err(|errno| Error::Refused(format!("cannot open {}: {errno}", path.display())))
}

fn resolve(path: &Path) -> io::Result<Resolved> {
    let reversed = |path: &Path| path.iter().rev().map(OsStr::to_owned).collect::<Vec<_>>();
    let mut names: Vec<OsString> = reversed(&std::path::absolute(path)?);
    let mut dir = File::from(fs::open("/", FLAGS, Mode::empty())?);
    let (mut existing, mut symlinks, mut is_at_symlink) = (PathBuf::new(), 0, false);
    while let Some(name) = names.pop() {
        let open = |flags| fs::openat(&dir, &name, flags, Mode::empty()).map(File::from);
        let other = match open(FLAGS | OFlags::DIRECTORY) {
            Ok(next) => {
                if name == ".." {
                    existing.pop();
                } else {
                    existing.push(&name);
                }
                dir = next;
                continue;
            }
            Err(Errno::NOENT) => None,
            Err(Errno::NOTDIR) => Some(open(FLAGS)?),
            Err(errno) => return Err(errno.into()),
        };
        if let Some(link) = other
            && let found = link.metadata()?
            && found.is_symlink()
        {
            if (found.uid(), dir.metadata()?.uid()) == (0, 0) && identity_of(&dir)?.is_none() {
                symlinks += 1;
                if symlinks > SYMLINKS_MAX {
                    return Err(Errno::LOOP.into());
                }
                let target = fs::readlinkat(&link, "", Vec::new())?;
                names.extend(reversed(OsStr::from_bytes(target.as_bytes()).as_ref()));
                continue;
            }
            is_at_symlink = true;
        }
        names.push(name);
        break;
    }
    Ok(Resolved { dir, existing, rest: names.iter().rev().collect(), is_at_symlink })
}
