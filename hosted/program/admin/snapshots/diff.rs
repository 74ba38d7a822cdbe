//! The paths that differ between two snapshots.
//!
//! Snapshots differ in items, but a user asks for paths. `changes` groups the differing items by
//! inode, `paths` finds the path of a name, `tree` stores the paths, and this module makes the
//! report from them. See `docs/protect/snapshots.md`.

pub(crate) mod changes;
pub(crate) mod paths;
pub(crate) mod tree;

use crate::failure::Failure;
use changes::Change;
use outrider_core::format::Ino;
use paths::Paths;
use tree::{PathId, PathTree};

/// What has happened to a path, in the order of its lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Removed,
    Added,
    RenamedFrom(PathId),
    Modified,
}

/// A path, what has happened to it, and its inode.
pub(crate) type Line = (PathId, Kind, Ino);

/// The lines of the report, by path.
pub(crate) fn lines(
    tree: &mut PathTree,
    changes: &[Change],
    mut old: Paths<'_>,
    mut new: Paths<'_>,
) -> Result<Vec<Line>, Failure> {
    let mut lines = Vec::new();
    for Change { ino, is_modified, removed, added } in changes {
        // Removed and added names are paired in order, and each pair is a rename.
        for (at, link) in added.iter().enumerate() {
            let from = removed.get(at).map(|old_link| old.of(tree, old_link)).transpose()?;
            lines.push((new.of(tree, link)?, from.map_or(Kind::Added, Kind::RenamedFrom), *ino));
        }
        for link in removed.iter().skip(added.len()) {
            lines.push((old.of(tree, link)?, Kind::Removed, *ino));
        }

        if *is_modified {
            for link in new.links(*ino)? {
                // A name that is reported as added needs no second line.
                let is_added = added.binary_search(&link).is_ok_and(|at| at >= removed.len());
                if !is_added {
                    lines.push((new.of(tree, &link)?, Kind::Modified, *ino));
                }
            }
        }
    }

    let place = tree.order();
    lines.sort_unstable_by_key(|&(path, kind, ino)| (place(path), kind, ino));
    Ok(lines)
}

/// The changed paths of the newer snapshot for rsync, in order.
pub(crate) fn paths_to_copy(
    tree: &mut PathTree,
    changes: &[Change],
    mut new: Paths<'_>,
) -> Result<Vec<PathId>, Failure> {
    // All below a renamed directory has a new path, though its items are unchanged.
    let is_moved = |change: &&Change| {
        !change.removed.is_empty() && change.added.iter().any(|link| link.is_directory)
    };
    let moved = changes.iter().filter(is_moved).map(|change| change.ino).collect();
    let mut inodes = new.below(moved)?;
    inodes.extend(changes.iter().map(|change| change.ino));

    let mut paths = Vec::new();
    for ino in inodes {
        for link in new.links(ino)? {
            paths.push(new.of(tree, &link)?);
        }
    }

    let place = tree.order();
    paths.sort_unstable_by_key(|path| place(*path));
    Ok(paths)
}
