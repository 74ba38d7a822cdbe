//! `outrider checksums show`: the protection of the files that the caller can read.
//!
//! # Invariants
//!
//! * A file that was not examined gives an error, or a note about its directory.
//! * A walk follows no symbolic link below its top, and enters no other mount.
//! * A file with several names counts once in the totals.

use super::{Selection, note_skipped};
use crate::admin::checksums::pass::failure;
use crate::admin::virtual_xattr::volume_of;
use crate::failure::Failure;
use crate::progress::Progress;
use crate::{output, size};
use outrider_api::checksums::{Checksums, Unit};
use outrider_api::plural::plural;
use outrider_api::{Error, OFlags, Volume};
use outrider_hosted::sys::escape::plain;
use outrider_hosted::sys::log;
use rustix::fs::Mode;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use walkdir::WalkDir;

/// A file or directory that was examined.
struct Entry {
    path: PathBuf,
    /// Its device and inode.
    id: (u64, u64),
    is_dir: bool,
    found: Checksums,
}

impl Entry {
    fn read(volume: &Volume, path: &Path) -> Result<Entry, Error> {
        let stat = Some(path.metadata()?).filter(|it| it.is_file() || it.is_dir());
        let stat = stat.ok_or(Error::Invalid)?;
        let found = match rustix::fs::open(path, OFlags::NONBLOCK, Mode::empty()) {
            // A snapshot's offline file cannot be opened.
            Err(rustix::io::Errno::NODATA) => volume.checksums_of_inode(volume.ino_at(path)?)?,
            file => volume.checksums_of(file?)?,
        };
        Ok(Entry { path: path.into(), id: (stat.dev(), stat.ino()), is_dir: stat.is_dir(), found })
    }

    fn state(&self) -> &'static str {
        let states =
            [(self.found.is_excluded, "off"), (self.found.is_on, "on"), (self.is_dir, "default")];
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
    let entry = Entry::read(&volume, top).map_err(failure(top))?;
    let (device, _) = entry.id;
    note(Ok(entry));
    if !is_recursive {
        return Ok(());
    }
    let mut last_failed = None;
    // Without a limit, a deep tree would need a descriptor for each level.
    let walk = WalkDir::new(top).max_open(10).min_depth(1).same_file_system(true);
    for below in walk.sort_by_file_name() {
        let (path, examined) = match below {
            Ok(it) if !it.file_type().is_file() && !it.file_type().is_dir() => continue,
            Ok(it) => (it.path().to_owned(), Entry::read(&volume, it.path())),
            Err(error) => {
                let path = error.path().unwrap_or(top).to_owned();
                (path, Err(error.into_io_error().map_or(Error::Invalid, Error::from)))
            }
        };
        // A directory that cannot be opened cannot be listed either.
        if examined.is_err() && last_failed.replace(path.clone()).as_ref() == Some(&path) {
            continue;
        }
        match examined.is_err().then(|| path.symlink_metadata()) {
            // It was deleted meanwhile.
            Some(Err(error)) if error.kind() == ErrorKind::NotFound => {}
            Some(Ok(stat)) if stat.dev() != device => {
                log::warn(&format!(
                    "{} is another mount, and was not examined",
                    plain(path.display())
                ));
            }
            Some(_) | None => note(examined.map_err(failure(&path))),
        }
    }
    Ok(())
}
