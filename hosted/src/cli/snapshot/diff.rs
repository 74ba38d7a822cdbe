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
use crate::admin::snapshots::diff::{Kind, Line, lines, paths_to_copy};
use crate::admin::snapshots::{find, ready};
use crate::failure::Failure;
use crate::output;
use crate::volume::lookups::Lookups;
use clap::Args;
use outrider_core::format::Ino;
use outrider_core::format::key::Key;
use outrider_core::format::snapshots::{Snapshot, SnapshotName};
use outrider_hosted::sys::escape::plain;
use outrider_repair::read::walk::Tree;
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

impl Options {
    pub(super) fn run(&self, path: &Path) -> Result<(), Failure> {
        let lookups = Lookups::open(&Target::find(path)?.device, None)?;
        let all = ready(&lookups.volume)?;
        let both = [find(&all, self.old)?, find(&all, self.new)?];

        // A deletion may be why the comparison has failed, so it is reported first.
        let report = self.compare(&lookups, &both);
        let left = ready(&lookups.volume)?;
        let identity = |snapshot: &Snapshot| (snapshot.era, snapshot.manifest);
        let is_gone = |read: &&Snapshot| left.iter().all(|other| identity(other) != identity(read));
        match both.iter().find(is_gone) {
            Some(gone) => Err(Failure::new(format!(
                "the snapshot {:?} was deleted meanwhile; outrider snapshot hold prevents that",
                gone.spec.name
            ))),
            None if self.null => output::put_verbatim(&report?),
            None => output::put(&report?),
        }
    }

    fn compare(&self, lookups: &Lookups, both: &[Snapshot; 2]) -> Result<Vec<u8>, Failure> {
        let [old, new] =
            both.map(|snapshot| lookups.manifest(&snapshot.manifest, Tree::SnapshotManifest));
        let manifests = [&old?, &new?];

        let mut changes = Changes::default();
        let inodes = Key::inode(Ino(0))..=Key::inode(Ino(u64::MAX));
        lookups.diff(manifests, inodes, |key, values| changes.add(key, values))?;
        let changes = changes.finish();

        let [old, new] = manifests.map(|manifest| Paths::new(lookups, manifest));
        if self.null {
            return paths_to_copy(&changes, new);
        }

        let lines = lines(&changes, old, new)?;
        let report = if self.json {
            let entries = Vec::from_iter(lines.iter().map(|line| format!("\n  {}", value(line))));
            format!("{{\"changes\": [{}\n]}}\n", entries.join(","))
        } else {
            lines.iter().map(text).collect()
        };
        Ok(report.into_bytes())
    }
}

fn text((path, kind, _): &Line) -> String {
    let show = |path| plain(String::from_utf8_lossy(path));
    match kind {
        Kind::Removed => format!("- {}\n", show(path)),
        Kind::Added => format!("+ {}\n", show(path)),
        Kind::RenamedFrom(old) => format!("R {} -> {}\n", show(old), show(path)),
        Kind::Modified => format!("M {}\n", show(path)),
    }
}

fn value((path, kind, ino): &Line) -> Value {
    let (change, old) = match kind {
        Kind::Removed => ("removed", None),
        Kind::Added => ("added", None),
        Kind::RenamedFrom(old) => ("renamed", Some(old)),
        Kind::Modified => ("modified", None),
    };
    let is_invalid = |path: &&Vec<u8>| str::from_utf8(path).is_err();
    json!({
        "change": change,
        "ino": ino.0,
        "path": String::from_utf8_lossy(path),
        "path_bytes": Some(path).filter(is_invalid),
        "old_path": old.map(|bytes| String::from_utf8_lossy(bytes)),
        "old_path_bytes": old.filter(is_invalid),
    })
}
