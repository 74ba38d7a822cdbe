//! The files of a volume's snapshots, by their inode numbers in a mount.

use super::snapshots::kind_of;
use outrider_api::{Error, FileKind, Ino, Result, Volume};
use outrider_core::format::snapshots::{DIRECTORY_NAME, InoKind};
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::ErrorKind;
use std::os::unix::fs::DirEntryExt;
use std::path::{Path, PathBuf};

type Entry = (Ino, OsString, FileKind);

/// The top directory of each snapshot and its path, oldest first.
pub(crate) fn tops(volume: &Volume) -> Result<Vec<(Ino, PathBuf)>> {
    let (dir, mut tops) = (volume.path().join(DIRECTORY_NAME), Vec::new());
    match dir.symlink_metadata() {
        Ok(found) if kind_of(&found) != InoKind::Live => {}
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error.into()),
        Ok(_) | Err(_) => return Ok(tops),
    }
    for entry in dir.read_dir()? {
        tops.push(entry.map(|it| (Ino(it.ino()), Path::new(DIRECTORY_NAME).join(it.file_name())))?);
    }
    tops.sort();
    Ok(tops)
}

/// Whether a real entry in the root directory takes the place of the snapshots' directory.
pub(crate) fn are_hidden(volume: &Volume) -> bool {
    let entry = volume.path().join(DIRECTORY_NAME).symlink_metadata();
    entry.is_ok_and(|it| kind_of(&it) == InoKind::Live)
}

/// Each directory of a tree, with its entries.
pub(crate) fn walk(volume: &Volume, top: Ino) -> impl Iterator<Item = (Ino, Result<Vec<Entry>>)> {
    // Corrupt metadata could have a cycle.
    let (mut left, mut seen) = (vec![top], BTreeSet::from([top]));
    std::iter::from_fn(move || {
        let dir = left.pop()?;
        let listed = volume.children(dir);
        let below = listed.iter().flatten().filter(|(_, _, kind)| *kind == FileKind::Directory);
        left.extend(below.map(|(ino, ..)| *ino).filter(|ino| seen.insert(*ino)));
        Some((dir, listed))
    })
}

/// Finds paths. A mount knows none in a snapshot, so the first search there walks it.
#[derive(Default)]
pub(crate) struct PathFinder {
    /// The top of the last snapshot that was walked.
    walked: Option<Ino>,
    /// Its inodes in order, each with the first directory that has it.
    parents: Vec<(Ino, Ino)>,
}

impl PathFinder {
    /// All paths of a live inode, or one of an inode below a snapshot's top.
    pub(crate) fn paths(&mut self, volume: &Volume, mut ino: Ino) -> Result<Vec<PathBuf>> {
        if InoKind::of(ino) != InoKind::InView {
            return volume.paths(ino);
        }
        let (top, mut path) =
            tops(volume)?.into_iter().rfind(|(top, _)| *top <= ino).ok_or(Error::Stale)?;
        if self.walked.replace(top) != Some(top) {
            self.parents.clear();
            for (dir, listed) in walk(volume, top) {
                self.parents.extend(listed.iter().flatten().map(|(ino, ..)| (*ino, dir)));
            }
            self.parents.sort_by_key(|(ino, _)| *ino);
            self.parents.dedup_by_key(|(ino, _)| *ino);
        }
        let mut names = Vec::new();
        while ino != top {
            let at = self.parents.binary_search_by_key(&ino, |(ino, _)| *ino);
            let (_, dir) = self.parents[at.map_err(|_| Error::Stale)?];
            let entry = volume.children(dir)?.into_iter().find(|(it, ..)| *it == ino);
            names.push(entry.ok_or(Error::Stale)?.1);
            ino = dir;
        }
        path.extend(names.iter().rev());
        Ok(vec![path])
    }
}
