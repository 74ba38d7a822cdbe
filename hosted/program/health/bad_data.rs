//! The files with corrupt or unreadable data, from the volume's list.
//!
//! Deletions and writes do not change the list, so it has entries whose files have lost the bad
//! blocks. A report shows the [heirs](Heir) of such an entry in its place.
//!
//! # Invariants
//!
//! * An entry is left out only if the newest commit shows that its file or its snapshot is deleted,
//!   or that the file no longer has those blocks, and if the search for heirs has ended. In doubt,
//!   it is shown.
//! * Only the device is read, so the result needs neither a mount nor a leader.

use crate::admin::bad_data;
use crate::failure::Failure;
use crate::volume::metadata::files_with_bad_blocks::{self, Heir};
use crate::volume::metadata::paths::Paths;
use crate::volume::metadata::reader::Volume;
use outrider_core::format::Ino;
use outrider_core::format::admin_block::AdminState;
use outrider_core::format::bad_data::{BadRange, Fault};
use outrider_core::format::snapshots::{InoKind, Snapshot, SnapshotState, View};
use outrider_hosted::sys::escape::plain;
use outrider_util::plural::plural;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::Path;

/// The files that the verdict names. The table has all.
const NAMED_MAX: usize = 3;

#[derive(Debug, Clone, Default)]
struct BadFile {
    ino: Ino,
    /// For a version in a snapshot, that of the live file.
    path: Option<String>,
    snapshot: Option<String>,
    /// The path that it has in that snapshot.
    snapshot_path: Option<String>,
    ranges: Vec<BadRange>,
    /// It has lost the blocks, and it is unknown whether other files have them.
    is_untraced: bool,
}

impl BadFile {
    fn name(&self) -> String {
        let path = if self.snapshot.is_some() { &self.snapshot_path } else { &self.path };
        let name = path.clone().unwrap_or_else(|| format!("inode {}", self.ino.0));
        let name = match &self.snapshot {
            Some(snapshot) => format!("{name} in snapshot {snapshot}"),
            None => name,
        };
        if self.is_untraced { format!("former blocks of {name}") } else { name }
    }

    fn value(&self) -> Value {
        let ranges = |fault| {
            let bytes =
                self.ranges.iter().filter(|range| range.fault == fault).map(bad_data::bytes);
            Vec::from_iter(
                bytes.map(|span| json!({ "offset": span.start, "bytes": span.end - span.start })),
            )
        };
        json!({
            "ino": self.ino.0,
            "path": self.path,
            "snapshot": self.snapshot,
            "snapshot_path": self.snapshot_path,
            "is_untraced": self.is_untraced,
            "corrupt": ranges(Fault::Corrupt),
            "unreadable": ranges(Fault::Unreadable),
            "doubtful": ranges(Fault::Doubtful),
            "has_more": !ranges(Fault::More).is_empty(),
        })
    }
}

/// The listed files that still have bad data.
#[derive(Debug, Clone, Default)]
pub(crate) struct BadFiles {
    files: Vec<BadFile>,
    /// What the files have of the entries of other files.
    pub(crate) heirs: Vec<Heir>,
    /// Further files have found no room in the list.
    has_more: bool,
    /// Why the list cannot be read.
    error: Option<String>,
}

impl BadFiles {
    /// The files of the list in `state`. A failure to read that is a problem to report.
    pub(crate) fn new(
        device: &Path,
        volume: &Volume,
        state: Result<&AdminState, &Failure>,
    ) -> BadFiles {
        let error = state.err().map(|failure| failure.what.clone());
        let mut entries = state.map(bad_data::entries).unwrap_or_default();
        let has_more = entries.remove(&BadRange::MORE_FILES.ino).is_some();
        if entries.is_empty() {
            return BadFiles { has_more, error, ..BadFiles::default() };
        }

        let mut places = Places::new(device, volume);
        let listed = entries.into_values().flatten();
        let (kept, mut lost): (Vec<_>, Vec<_>) = listed.partition(|range| places.may_have(range));
        lost.retain(|range| range.fault != Fault::More);

        let mut files = BTreeMap::new();
        for range in kept {
            places.add(&mut files, range, false);
        }

        let heirs = files_with_bad_blocks::search_briefly(device, &lost);
        // The search has a time of its own, which the names must not lose.
        places.paths = Paths::new(device);
        if let Some(heirs) = &heirs {
            for heir in heirs {
                places.add(&mut files, heir.range, false);
            }
        } else {
            // The search has not ended, so some file may still have these blocks.
            for range in lost {
                places.add(&mut files, range, true);
            }
        }

        let files = files.into_values().collect();
        BadFiles { files, heirs: heirs.unwrap_or_default(), has_more, error }
    }

    /// Why the admin block cannot be read, if it cannot.
    pub(crate) fn error(&self) -> Option<&str> {
        self.error.as_deref()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.files.is_empty() && !self.has_more
    }

    pub(crate) fn value(&self) -> Value {
        let files: Value = self.files.iter().map(BadFile::value).collect();
        json!({ "files": files, "has_more": self.has_more })
    }

    /// The inode, the fault, the offset, the length and the file of each entry.
    pub(crate) fn rows(&self) -> Vec<[String; 5]> {
        let row = |ino: String, range: &BadRange, name: String| {
            let bytes = bad_data::bytes(range);
            let dash = || "-".to_owned();
            let fault = match range.fault {
                Fault::Corrupt => "corrupt",
                Fault::Unreadable => "unreadable",
                Fault::Doubtful => "doubtful",
                Fault::More => return [ino, "more".to_owned(), dash(), dash(), name],
            };
            [
                ino,
                fault.to_owned(),
                bytes.start.to_string(),
                (bytes.end - bytes.start).to_string(),
                name,
            ]
        };
        let listed = self.files.iter().flat_map(|file| {
            file.ranges.iter().map(|range| row(file.ino.0.to_string(), range, plain(file.name())))
        });
        let more = || row("-".to_owned(), &BadRange::MORE_FILES, "further files".to_owned());
        listed.chain(self.has_more.then(more)).collect()
    }
}

/// The lookups of the listed inodes, in the live tree and in the snapshots.
struct Places<'d> {
    paths: Paths<'d>,
    has_snapshots: bool,
    /// `None` if they cannot be read.
    snapshots: Option<Vec<Snapshot>>,
}

impl<'d> Places<'d> {
    fn new(device: &'d Path, volume: &Volume) -> Places<'d> {
        // A busy leader may overwrite the blocks being read; the retry uses a newer root.
        let read = || volume.snapshots(&volume.newest_root()?);
        Places {
            paths: Paths::new(device),
            has_snapshots: volume.super_block.has_snapshots(),
            snapshots: read().or_else(|_| read()).ok(),
        }
    }

    fn is_live(&self, ino: Ino) -> bool {
        !self.has_snapshots || InoKind::of(ino) == InoKind::Live
    }

    /// The name of the snapshot that shows an inode, and the view.
    fn view_with(&self, ino: Ino) -> Option<(String, View)> {
        let all = self.snapshots.iter().flatten();
        all.filter(|snapshot| snapshot.state == SnapshotState::Ready).find_map(|snapshot| {
            Some((snapshot.spec.name.as_str().to_owned(), snapshot.view_with(ino)?))
        })
    }

    /// Whether an entry's own file still has some of its blocks, or that is unknown.
    fn may_have(&mut self, range: &BadRange) -> bool {
        if self.is_live(range.ino) {
            self.paths.has(*range) != Some(false)
        } else {
            self.snapshots.is_none() || self.view_with(range.ino).is_some()
        }
    }

    /// Adds a range to its file, unless that has it already.
    fn add(&mut self, files: &mut BTreeMap<Ino, BadFile>, range: BadRange, is_untraced: bool) {
        let file = files.entry(range.ino).or_insert_with(|| self.file(range.ino, is_untraced));
        let covers = |old: &BadRange| {
            old.fault == range.fault
                && old.is_mapped_by(range.first, range.blkno, range.blocks.into())
                && old.first <= range.first
                && range.end() <= old.end()
        };
        if !file.ranges.iter().any(covers) {
            file.ranges.push(range);
        }
    }

    /// A file with its names, and without ranges.
    fn file(&mut self, ino: Ino, is_untraced: bool) -> BadFile {
        let file = BadFile { ino, is_untraced, ..BadFile::default() };
        match self.view_with(ino) {
            None => BadFile { path: self.paths.of(ino), ..file },
            Some((snapshot, view)) => BadFile {
                path: self.paths.of(view.twin(ino)),
                snapshot: Some(snapshot),
                snapshot_path: self.paths.in_snapshot(view.manifest, view.twin(ino)),
                ..file
            },
        }
    }
}

/// What the operator must do about these files.
fn remedy(files: &[BadFile]) -> String {
    let traced = || files.iter().filter(|file| !file.is_untraced);
    let mut steps = String::new();
    if traced().any(|file| file.snapshot.is_none()) {
        steps += "delete each file or restore it from a backup, ";
    }
    if traced().any(|file| file.snapshot.is_some()) {
        steps += "delete each snapshot that has such a file, ";
    }
    format!("check the device, {steps}and run `outrider bad-data verify MOUNT`")
}

/// The cases of the condition.
pub(super) fn problems(BadFiles { files, has_more, error, .. }: &BadFiles) -> Vec<String> {
    let mut names = Vec::from_iter(files.iter().take(NAMED_MAX).map(BadFile::name));
    if files.len() > NAMED_MAX {
        names.push("...".to_owned());
    }

    let listed = format!(
        "corrupt or unreadable data in {} ({}); {}",
        plural(files.len() as u64, "file"),
        names.join(", "),
        remedy(files)
    );
    let more = "more files had bad data than the volume can list; `outrider scrub --data MOUNT` \
                names those with checksums, and renews the list. Without checksums, read all \
                files after `outrider bad-data accept --all MOUNT`";
    let error = error
        .as_ref()
        .map(|why| format!("the list of bad data is unknown: {why}; check the device"));
    [(!files.is_empty()).then_some(listed), has_more.then(|| more.to_owned()), error]
        .into_iter()
        .flatten()
        .collect()
}
