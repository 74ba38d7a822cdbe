//! The paths that differ between two snapshots.

pub(crate) mod changes;
pub(crate) mod paths;

use crate::failure::Failure;
use changes::Change;
use outrider_core::format::Ino;
use paths::Paths;

/// What has happened to a path, in the order of its lines.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Removed,
    Added,
    RenamedFrom(Vec<u8>),
    Modified,
}

pub(crate) type Line = (Vec<u8>, Kind, Ino);

pub(crate) fn lines(
    changes: &[Change],
    mut old: Paths<'_>,
    mut new: Paths<'_>,
) -> Result<Vec<Line>, Failure> {
    let mut lines = Vec::new();
    for Change { ino, is_modified, removed, added } in changes {
        for (at, link) in added.iter().enumerate() {
            let from = removed.get(at).map(|it| old.of(it)).transpose()?;
            lines.push((new.of(link)?, from.map_or(Kind::Added, Kind::RenamedFrom), *ino));
        }
        for link in removed.iter().skip(added.len()) {
            lines.push((old.of(link)?, Kind::Removed, *ino));
        }
        for link in if *is_modified { new.links(*ino)? } else { Vec::new() } {
            if !added.binary_search(&link).is_ok_and(|at| at >= removed.len()) {
                lines.push((new.of(&link)?, Kind::Modified, *ino));
            }
        }
    }
    lines.sort_unstable();
    Ok(lines)
}

pub(crate) fn paths_to_copy(changes: &[Change], mut new: Paths<'_>) -> Result<Vec<u8>, Failure> {
    let is_moved =
        |it: &&Change| !it.removed.is_empty() && it.added.iter().any(|it| it.is_directory);
    let mut inodes = new.below(changes.iter().filter(is_moved).map(|it| it.ino).collect())?;
    inodes.extend(changes.iter().map(|it| it.ino));
    let mut paths = Vec::new();
    for ino in inodes {
        for link in new.links(ino)? {
            paths.push([b".", &new.of(&link)?[..], b"\0"].concat());
        }
    }
    paths.sort_unstable();
    Ok(paths.concat())
}
