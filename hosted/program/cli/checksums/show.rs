//! `outrider checksums show`: the protection of the files that the caller can read.
//!
//! # Invariants
//!
//! * A file that was not examined gives an error, or a note about its directory.
//! * A walk follows no symbolic link below its top, and enters no other mount.
//! * A file with several names counts once in the totals.

use super::{Selection, note_skipped};
use crate::admin::checksums::pass::failure;
use crate::admin::descent::{Descent, Step};
use crate::admin::virtual_xattr::volume_of;
use crate::failure::Failure;
use crate::progress::Progress;
use crate::volume::device::system_error;
use crate::{output, size};
use outrider_api::checksums::{Checksums, Unit};
use outrider_api::owner::path_of;
use outrider_api::{Error, OFlags, Volume};
use outrider_hosted::sys::escape::plain;
use outrider_hosted::sys::log;
use outrider_util::plural::plural;
use rustix::fs::{FileType, Mode, ResolveFlags, openat2};
use rustix::io::Errno;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// A file or directory that was examined.
struct Entry {
    path: PathBuf,
    /// Its device and inode.
    id: (u64, u64),
    is_dir: bool,
    found: Checksums,
}

impl Entry {
    /// Examines a file that is open with `O_PATH`. `path` is only shown, so it can have any length.
    fn read(volume: &Volume, file: &File, path: &Path) -> Result<Entry, Error> {
        let stat = Some(file.metadata()?).filter(|stat| stat.is_file() || stat.is_dir());
        let stat = stat.ok_or(Error::Invalid)?;

        let flags = OFlags::NONBLOCK | OFlags::CLOEXEC;
        let found = match rustix::fs::open(path_of(file), flags, Mode::empty()) {
            // A snapshot's offline file cannot be opened.
            Err(Errno::NODATA) => volume.checksums_of_inode(volume.ino_of(file)?)?,
            opened => volume.checksums_of(opened?)?,
        };
        Ok(Entry { path: path.into(), id: (stat.dev(), stat.ino()), is_dir: stat.is_dir(), found })
    }

    fn state(&self) -> &'static str {
        let Checksums { is_excluded, is_on, has_doubts, .. } = self.found;
        let states = [
            (is_excluded, "off"),
            (is_on && has_doubts, "doubted"),
            (is_on, "on"),
            (self.is_dir, "default"),
        ];
        states.iter().find(|(is, _)| *is).map_or("none", |(_, name)| name)
    }

    fn value(&self) -> Value {
        json!({
            "path": self.path.display().to_string(),
            "state": self.state(),
            "unit_bytes": self.found.unit.map(Unit::bytes),
            "protected_bytes": self.found.protected,
            "unprotected_bytes": self.found.unprotected,
        })
    }

    fn row(&self) -> Vec<String> {
        let Checksums { unit, protected, unprotected, .. } = self.found;
        let of_file = |bytes| (!self.is_dir).then_some(bytes);
        let sizes = [unit.map(Unit::bytes), of_file(protected), of_file(unprotected)];
        let sizes = sizes.map(|bytes| bytes.map_or("-".to_owned(), size::show));
        [&[self.state().to_owned()], &sizes[..], &[plain(self.path.display())]].concat()
    }
}

pub(super) fn run(Selection { json, recursive, paths }: &Selection) -> Result<u8, Failure> {
    let (mut entries, mut has_failed, mut progress) = (Vec::new(), false, Progress::new());
    let mut note = |examined: Result<Entry, Failure>| match examined {
        Ok(entry) => {
            entries.push(entry);
            progress.show(|| format!("{} examined", entries.len()));
        }
        Err(failure) => {
            progress.erase();
            log::command_error(&failure.what);
            has_failed = true;
        }
    };
    for path in paths {
        examine(path, *recursive, &mut note).unwrap_or_else(|failure| note(Err(failure)));
    }
    progress.erase();
    let skipped = entries.iter().filter(|entry| entry.is_dir && !recursive);
    let (mut files, mut protected, mut unprotected) = (BTreeSet::new(), 0u64, 0u64);
    for Entry { found, .. } in entries.iter().filter(|it| !it.is_dir && files.insert(it.id)) {
        protected = protected.saturating_add(found.protected);
        unprotected = unprotected.saturating_add(found.unprotected);
    }
    if *json {
        let value = json!({
            "files": entries.iter().map(Entry::value).collect::<Value>(),
            "protected_bytes": protected,
            "unprotected_bytes": unprotected,
            "directories_skipped": skipped.clone().count(),
        });
        output::show(&value, true)?;
    } else if !entries.is_empty() {
        let mut rows = vec![output::heading(["state", "unit", "protected", "unprotected", "path"])];
        rows.extend(entries.iter().map(Entry::row));
        let (mut text, files) = (String::new(), plural(files.len() as u64, "file"));
        output::table(&mut text, &rows);
        let [protected, unprotected] = [protected, unprotected].map(size::show);
        text.extend(
            recursive
                .then(|| format!("{files}: {protected} protected, {unprotected} unprotected\n")),
        );
        output::put(text.as_bytes())?;
    }
    skipped.for_each(|dir| note_skipped(&dir.path));
    Ok(has_failed.into())
}

/// Passes on the entry of `top`, and if `is_recursive` those below it.
fn examine(
    top: &Path,
    is_recursive: bool,
    mut note: impl FnMut(Result<Entry, Failure>),
) -> Result<(), Failure> {
    let volume = volume_of(top)?;
    let file = rustix::fs::open(top, OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
    let file = File::from(file.map_err(|errno| failure(top)(errno.into()))?);
    let entry = Entry::read(&volume, &file, top).map_err(failure(top))?;
    let is_dir = entry.is_dir;
    note(Ok(entry));
    if !is_recursive || !is_dir {
        return Ok(());
    }

    let mut descent = Descent::default();
    enter(&mut descent, &file).map_err(failure(top))?;

    // The directory of the last step, and how far that is below the top.
    let mut dir = top.to_owned();
    let mut depth = 0;
    while let Some(step) =
        descent.step().map_err(|error| system_error(top, "read the tree of", &error))?
    {
        for _ in step.depth..depth {
            dir.pop();
        }
        depth = step.depth;

        let path = dir.join(OsStr::from_bytes(step.entry.file_name().to_bytes()));
        match examine_below(&volume, &step, &path) {
            Ok(None) => {}
            Ok(Some((entry, file))) => {
                let entered = entry.is_dir.then(|| enter(&mut descent, &file));
                note(Ok(entry));
                match entered {
                    Some(Ok(())) => {
                        dir = path;
                        depth += 1;
                    }
                    Some(Err(error)) if !is_deleted(error) => note(Err(failure(&path)(error))),
                    Some(Err(_)) | None => {}
                }
            }
            Err(error) if is_deleted(error) => {}
            Err(error) => note(Err(failure(&path)(error))),
        }
    }
    Ok(())
}

fn is_deleted(error: Error) -> bool {
    [Errno::NOENT, Errno::STALE].contains(&error.errno())
}

fn enter(descent: &mut Descent, dir: &File) -> Result<(), Error> {
    let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
    Ok(descent.enter(rustix::fs::open(path_of(dir), flags, Mode::empty())?)?)
}

/// Examines an entry of the walk, unless it is a special file, a symbolic link or another mount.
fn examine_below(
    volume: &Volume,
    step: &Step<'_>,
    path: &Path,
) -> Result<Option<(Entry, File)>, Error> {
    if ![FileType::RegularFile, FileType::Directory].contains(&step.entry.file_type()) {
        return Ok(None);
    }

    let name = step.entry.file_name();
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let file = match openat2(step.dir, name, flags, Mode::empty(), ResolveFlags::NO_XDEV) {
        Err(Errno::XDEV) => {
            log::warn(&format!("{} is another mount, and was not examined", plain(path.display())));
            return Ok(None);
        }
        opened => File::from(opened?),
    };
    Ok(Some((Entry::read(volume, &file, path)?, file)))
}
