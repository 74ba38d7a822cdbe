//! `outrider snapshot diff`.
//!
//! The command reads both snapshots from the device, and nothing keeps them from being deleted
//! meanwhile. Their blocks may then have other contents. See `docs/protect/snapshots.md`.
//!
//! # Invariants
//!
//! * Nothing is printed unless all was read, and both snapshots still existed after that.

use super::names::parse_name;
use crate::admin::connection::Target;
use crate::admin::snapshots::diff::changes::Changes;
use crate::admin::snapshots::diff::paths::Paths;
use crate::admin::snapshots::diff::tree::{PathId, PathTree, Speller};
use crate::admin::snapshots::diff::{Kind, Line, lines, paths_to_copy};
use crate::admin::snapshots::{find, ready};
use crate::failure::Failure;
use crate::output;
use crate::volume::metadata::lookups::Lookups;
use clap::Args;
use outrider_core::format::Ino;
use outrider_core::format::key::Key;
use outrider_core::format::snapshots::{Snapshot, SnapshotName};
use outrider_direct::read::walk::Tree;
use outrider_hosted::sys::escape::plain;
use rustix::event::Timespec;
use serde_json::{Value, json};
use std::path::Path;

#[derive(Debug, Args)]
#[group(skip)]
pub(super) struct Options {
    /// The snapshot before the changes.
    #[arg(value_parser = parse_name)]
    old: SnapshotName,
    /// The snapshot after them.
    #[arg(value_parser = parse_name)]
    new: SnapshotName,
    /// Report as JSON.
    #[arg(long)]
    json: bool,
    /// For rsync --from0 --files-from: print each changed path that NEW has, as ./PATH and a null
    /// byte. That includes all hard links, and all below a renamed directory.
    #[arg(short = '0', long, conflicts_with = "json")]
    null: bool,
}

/// The bytes that are printed at once.
const CHUNK_BYTES: usize = 64 << 10;

/// What the comparison has found.
enum Report {
    Lines(Vec<Line>),
    PathsToCopy(Vec<PathId>),
}

impl Options {
    pub(super) fn run(&self, path: &Path) -> Result<(), Failure> {
        let lookups = Lookups::open(&Target::find(path)?.device, None)?;
        let all = ready(&lookups.volume)?;
        let both = [find(&all, self.old)?, find(&all, self.new)?];

        // A deletion may be why the comparison has failed, so it is reported first.
        let mut tree = PathTree::new();
        let report = self.compare(&mut tree, &lookups, &both);
        let left = ready(&lookups.volume)?;
        let identity = |snapshot: &Snapshot| (snapshot.era, snapshot.manifest);
        let is_gone = |read: &&Snapshot| left.iter().all(|other| identity(other) != identity(read));
        match both.iter().find(is_gone) {
            Some(gone) => Err(Failure::new(format!(
                "the snapshot {:?} was deleted meanwhile; outrider snapshot hold prevents that",
                gone.spec.name
            ))),
            None => self.print(&tree, &report?),
        }
    }

    fn compare(
        &self,
        tree: &mut PathTree,
        lookups: &Lookups,
        both: &[Snapshot; 2],
    ) -> Result<Report, Failure> {
        let [old, new] =
            both.map(|snapshot| lookups.manifest(&snapshot.manifest, Tree::SnapshotManifest));
        let manifests = [&old?, &new?];

        let mut changes = Changes::default();
        let inodes = Key::inode(Ino(0))..=Key::inode(Ino(u64::MAX));
        lookups.diff(manifests, inodes, |key, values| changes.add(key, values))?;
        let changes = changes.finish();

        let [old, new] = manifests.map(|manifest| Paths::new(lookups, manifest));
        if self.null {
            paths_to_copy(tree, &changes, new).map(Report::PathsToCopy)
        } else {
            lines(tree, &changes, old, new).map(Report::Lines)
        }
    }

    fn print(&self, tree: &PathTree, report: &Report) -> Result<(), Failure> {
        let mut speller = Speller::default();
        let lines = match report {
            Report::Lines(lines) => lines,
            Report::PathsToCopy(paths) => {
                let entry = |path: &PathId| [b".", speller.spell(tree, *path), b"\0"].concat();
                return put_all(paths.iter().map(entry), output::put_verbatim);
            }
        };

        let mut old_speller = Speller::default();
        let entry = |(at, &(path, kind, ino)): (usize, &Line)| {
            let path = speller.spell(tree, path);
            let old = match kind {
                Kind::RenamedFrom(old) => Some(old_speller.spell(tree, old)),
                Kind::Removed | Kind::Added | Kind::Modified => None,
            };
            let line = SpelledLine { path, old, kind, ino };
            let comma = if at == 0 { "" } else { "," };
            if self.json { format!("{comma}\n  {}", line.value()) } else { line.text() }
        };

        let start = self.json.then(|| "{\"changes\": [".to_owned());
        let end = self.json.then(|| "\n]}\n".to_owned());
        let all = start.into_iter().chain(lines.iter().enumerate().map(entry)).chain(end);
        put_all(all.map(String::into_bytes), output::put)
    }
}

/// Prints entries as they are made, until they end or nothing reads them any more.
fn put_all(
    entries: impl Iterator<Item = Vec<u8>>,
    put: fn(&[u8]) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut chunk = Vec::new();
    for entry in entries {
        chunk.extend(entry);
        if chunk.len() >= CHUNK_BYTES {
            put(&std::mem::take(&mut chunk))?;
            if !output::is_read_after(&Timespec::default()) {
                break;
            }
        }
    }
    put(&chunk)
}

/// A line with the bytes of its paths.
struct SpelledLine<'a> {
    path: &'a [u8],
    /// The path before a rename.
    old: Option<&'a [u8]>,
    kind: Kind,
    ino: Ino,
}

impl SpelledLine<'_> {
    fn text(&self) -> String {
        let show = |path| plain(String::from_utf8_lossy(path));
        let path = show(self.path);
        match self.kind {
            Kind::Removed => format!("- {path}\n"),
            Kind::Added => format!("+ {path}\n"),
            Kind::RenamedFrom(_) => format!("R {} -> {path}\n", show(self.old.unwrap_or_default())),
            Kind::Modified => format!("M {path}\n"),
        }
    }

    fn value(&self) -> Value {
        let SpelledLine { path, old, kind, ino } = *self;
        let change = match kind {
            Kind::Removed => "removed",
            Kind::Added => "added",
            Kind::RenamedFrom(_) => "renamed",
            Kind::Modified => "modified",
        };

        let is_invalid = |path: &&[u8]| str::from_utf8(path).is_err();
        json!({
            "change": change,
            "ino": ino.0,
            "path": String::from_utf8_lossy(path),
            "path_bytes": Some(path).filter(is_invalid),
            "old_path": old.map(String::from_utf8_lossy),
            "old_path_bytes": old.filter(is_invalid),
        })
    }
}
