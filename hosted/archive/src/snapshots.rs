//! The states of the archive that the volume's snapshots need.
//!
//! A snapshot has no data of the files that were offline at its instant. Once such a file is
//! deleted or changed, its copy in the archive is the only one, so `prune` must keep it for as long
//! as the snapshot exists.
//!
//! A file is released only after a catalog has named its copy. A snapshot also has the agent's
//! lock file, and so tells which catalog was the newest then. No clock is involved.
//!
//! # Invariants
//!
//! * If a snapshot may exist that this process cannot read, the search fails.
//! * A snapshot that has offline data, but names no catalog, needs all states.

use crate::error::{During, Error, Result, unless_stale};
use crate::mounted::{Call, Mounted};
use crate::names::Serial;
use crate::state::State;
use crate::volume::{Ino, LOCK_FILE, Volume};
use outrider_api::resolve::{InoKind, SNAPSHOTS_DIRECTORY};
use outrider_util::escape::plain;
use std::collections::HashSet;
use std::io::ErrorKind;
use std::os::unix::fs::{DirEntryExt, MetadataExt};
use std::path::Path;

/// How often the snapshots are listed, if their number changes meanwhile.
const LISTINGS_MAX: usize = 3;

/// What one snapshot needs of the archive.
#[derive(Debug)]
pub(crate) struct Need {
    /// Its name, for a terminal.
    pub(crate) snapshot: String,
    /// The states from this catalog on.
    pub(crate) head: Serial,
}

/// The top directory of a snapshot.
struct Top {
    name: String,
    ino: Ino,
}

/// The need that reaches back the furthest.
pub(crate) fn oldest_need(volume: &Mounted) -> Result<Option<Need>> {
    let has_feature = volume.held_bytes()?.is_some();
    if !has_feature {
        return Ok(None);
    }
    if volume.api.hides_snapshots().call("read the mount's options")? {
        return Err(refusal("this mount hides some; use one without -o snapdir"));
    }

    let mut needs = Vec::new();
    for top in tops(&volume.api.path().join(SNAPSHOTS_DIRECTORY))? {
        // A snapshot that was deleted meanwhile needs nothing.
        let head = unless_stale(needed_head(volume, top.ino))?.flatten();
        needs.extend(head.map(|head| Need { snapshot: top.name, head }));
    }
    Ok(needs.into_iter().min_by_key(|need| need.head))
}

fn refusal(why: &str) -> Error {
    Error::Refused(format!("prune must keep what the snapshots need, but {why}"))
}

/// All snapshots in the root's `.snapshots`.
fn tops(dir: &Path) -> Result<Vec<Top>> {
    for _ in 0..LISTINGS_MAX {
        let stat = match dir.symlink_metadata() {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            stat => stat.during("examine .snapshots")?,
        };
        if InoKind::of(outrider_api::Ino(stat.ino())) == InoKind::Live {
            return Err(refusal("a real entry .snapshots in the root hides them; rename it"));
        }

        let mut tops = Vec::new();
        for entry in dir.read_dir().during("list the snapshots")? {
            let entry = entry.during("list the snapshots")?;
            tops.push(Top { name: plain(entry.file_name().display()), ino: entry.ino() });
        }

        // The links also count the snapshots that the listing leaves out for this caller.
        if tops.len() as u64 + 2 >= stat.nlink() {
            return Ok(tops);
        }
    }
    Err(refusal("it may not read the private ones; run it as root in the mount's namespaces"))
}

/// The oldest catalog that a snapshot needs as its newest one.
fn needed_head(volume: &Mounted, top: Ino) -> Result<Option<Serial>> {
    let entries = volume.children(top)?;
    if let Some(lock_file) = entries.iter().find(|entry| entry.name == LOCK_FILE.as_bytes())
        && let Some(head) = State::read_from(volume, lock_file.ino)?.head
    {
        return Ok(Some(head));
    }

    // The snapshot is older than the archive, or the lock file had been deleted.
    Ok(has_offline_data(volume, top)?.then(Serial::default))
}

fn has_offline_data(volume: &Mounted, top: Ino) -> Result<bool> {
    let mut left = vec![top];
    // Corrupt metadata could have a cycle.
    let mut seen = HashSet::from([top]);

    while let Some(dir) = left.pop() {
        for entry in volume.children(dir)? {
            if entry.is_dir {
                left.extend(seen.insert(entry.ino).then_some(entry.ino));
            } else if volume.stat(entry.ino)?.offline_blocks > 0 {
                return Ok(true);
            }
        }
    }
    Ok(false)
}
