//! Changes to a target that is a directory.
//!
//! # Invariants
//!
//! * A change is made relative to the descriptor through which `owner` was read. So it reaches that
//!   file system, whatever is mounted or unmounted meanwhile.
//! * No descriptor outlives a call, so the target can be unmounted.
//! * Nothing is created in a directory of the writing volume, by whichever mount it is reached.
//! * A put leaves none of its pages in the page cache.

use crate::error::{Error, Result};
use crate::mounted::identity_of;
use crate::names::{self, CATALOGS, CLOCK, CopyId, DATA, HORIZON, OWNER, Serial};
use crate::objects::OWNER_BYTES_MAX;
use crate::owner::Owner;
use crate::parallel::lock;
use rustix::fs::{self, AtFlags, CWD, Mode, OFlags};
use rustix::io::Errno;
use std::collections::HashSet;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::SystemTime;

/// An object of this size is written without a name, so that a kill leaves nothing. That costs one
/// more sync.
const UNNAMED_BYTES_MIN: usize = 1 << 20;
const IN_VOLUME: &str = "the target is in the volume; specify another";

pub(super) struct Directory {
    path: PathBuf,
    /// The devices and inodes of the folders whose names are durable.
    synced: Mutex<HashSet<(u64, u64)>>,
}

impl Directory {
    pub(super) fn new(path: PathBuf) -> Directory {
        Directory { path, synced: Mutex::default() }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Fails if the directory or one of its two folders is in the volume with this identity.
    pub(super) fn check_outside(&self, volume: &str) -> Result<()> {
        // The first write reports a folder that cannot be used.
        let is_inside = |folder: &&str| {
            let found = open_folder(CWD, self.path.join(folder)).and_then(identity_of);
            found.is_ok_and(|found| found.as_deref() == Some(volume))
        };
        match ["", DATA, CATALOGS].iter().any(is_inside) {
            true => Err(Error::Refused(IN_VOLUME.into())),
            false => Ok(()),
        }
    }

    pub(super) fn put(&self, volume: &str, name: &str, bytes: &[u8]) -> Result<()> {
        let (mut dir, suffix) = (self.open_for(volume, name)?, names::random()? as u64);
        let mut parts = name.split('/');
        let last = parts.next_back().unwrap_or_default();
        let check = |dir: &File| match identity_of(dir)?.as_deref() == Some(volume) {
            true => Err(io::Error::other(IN_VOLUME)),
            false => Ok(()),
        };
        let attempt = || {
            check(&dir)?;
            for folder in parts {
                dir = self.make_folder(&dir, folder)?;
                check(&dir)?;
            }
            // Listings leave out the names that end so.
            replace(&dir, last, &format!("{last}#{suffix}"), bytes)
        };
        attempt().map_err(|error| self.failure(&error))
    }

    pub(super) fn delete(&self, volume: &str, name: &str) -> Result<()> {
        match fs::unlinkat(self.open_for(volume, name)?, name, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => Ok(()),
            Err(errno) => Err(self.failure(&errno.into())),
        }
    }

    /// Deletes the temporary files of puts that were last written before a time, and counts them.
    pub(super) fn delete_temporary(&self, volume: &str, before: SystemTime) -> Result<u64> {
        let data = (0..=u8::MAX).map(|first| format!("{DATA}/{first:02x}/"));
        let mut count = 0;
        for folder in data.chain([format!("{CATALOGS}/"), String::new()]) {
            let old = temporary_files(&self.path, &folder, before);
            for name in old.map_err(|error| self.failure(&error))? {
                self.delete(volume, &name)?;
                count += 1;
            }
        }
        Ok(count)
    }

    /// Opens the directory, if the volume may change this object in it.
    fn open_for(&self, volume: &str, name: &str) -> Result<File> {
        let dir = open_folder(CWD, &self.path).map_err(|error| self.failure(&error))?;
        if name == OWNER {
            return Ok(dir);
        }
        let read = || {
            let file = fs::openat(&dir, OWNER, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?;
            let mut bytes = Vec::new();
            File::from(file).take(OWNER_BYTES_MAX).read_to_end(&mut bytes).map(|_| bytes)
        };
        let found = match read() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(self.failure(&error)),
            Ok(bytes) => Owner::parse(&bytes).map(Some),
        };
        Owner::expect(found, volume).map(|()| dir)
    }

    /// Opens a folder, which it creates if necessary.
    fn make_folder(&self, parent: &File, name: &str) -> io::Result<File> {
        let (folder, is_new) = match open_folder(parent, name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                match fs::mkdirat(parent, name, Mode::from_raw_mode(0o777)) {
                    Ok(()) | Err(Errno::EXIST) => (open_folder(parent, name)?, true),
                    Err(errno) => return Err(errno.into()),
                }
            }
            result => (result?, false),
        };
        let key = folder.metadata().map(|found| (found.dev(), found.ino()))?;
        if is_new || !lock(&self.synced).contains(&key) {
            parent.sync_all()?;
            lock(&self.synced).insert(key);
        }
        Ok(folder)
    }

    fn failure(&self, error: &io::Error) -> Error {
        Error::Store(format!("{}: {error}", self.path.display()))
    }
}

fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// The names of the temporary files in a folder that were last written before a time.
fn temporary_files(top: &Path, folder: &str, before: SystemTime) -> io::Result<Vec<String>> {
    let is_temporary = |(object, suffix): (&str, &str)| {
        suffix.parse::<u64>().is_ok()
            && (CopyId::of_object(object).is_some()
                || Serial::of_object(object).is_some()
                || [OWNER, HORIZON, CLOCK].contains(&object))
    };
    let mut old = Vec::new();
    for entry in unless_missing(top.join(folder).read_dir())?.into_iter().flatten() {
        let entry = entry?;
        let name = format!("{folder}{}", entry.file_name().display());
        if name.split_once('#').is_some_and(is_temporary) {
            let written = unless_missing(entry.metadata().and_then(|found| found.modified()))?;
            old.extend(written.is_some_and(|time| time < before).then_some(name));
        }
    }
    Ok(old)
}

fn open_folder(parent: impl AsFd, path: impl AsRef<Path>) -> io::Result<File> {
    let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
    Ok(fs::openat(parent, path.as_ref(), flags, Mode::empty())?.into())
}

/// Gives a name these bytes, atomically and durably.
fn replace(dir: &File, name: &str, temporary: &str, bytes: &[u8]) -> io::Result<()> {
    let create = |name: &str, flags: OFlags| {
        let flags = flags | OFlags::WRONLY | OFlags::CLOEXEC;
        fs::openat(dir, name, flags, Mode::from_raw_mode(0o666)).map(File::from)
    };
    let fill = |mut file: &File| {
        file.write_all(bytes)?;
        file.sync_all()?;
        io::Result::Ok(fs::fadvise(file, 0, None, fs::Advice::DontNeed)?)
    };
    let attempt = || {
        match (bytes.len() >= UNNAMED_BYTES_MIN).then(|| create(".", OFlags::TMPFILE)) {
            Some(Ok(file)) => {
                fill(&file)?;
                let path = outrider_api::owner::path_of(&file);
                fs::linkat(CWD, path, dir, temporary, AtFlags::SYMLINK_FOLLOW)?;
                fs::renameat(dir, temporary, dir, name)?;
                // For its link count.
                file.sync_all()?;
            }
            // NFS, for one, has no such files.
            Some(Err(_)) | None => {
                fill(&create(temporary, OFlags::CREATE | OFlags::EXCL)?)?;
                fs::renameat(dir, temporary, dir, name)?;
            }
        }
        dir.sync_all()
    };
    // The first error is the one to report.
    attempt().inspect_err(|_| fs::unlinkat(dir, temporary, AtFlags::empty()).unwrap_or(()))
}
