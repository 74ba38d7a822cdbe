//! The files with corrupt or unreadable data, from the volume's list.
//!
//! # Invariants
//!
//! * An entry is left out only if the newest commit shows that its file or its snapshot is deleted,
//!   or that the file no longer has those blocks. In doubt, it is shown.
//! * Only the device is read, so the result needs neither a mount nor a leader.

use crate::admin::bad_data;
use crate::failure::Failure;
use crate::volume::paths::Paths;
use crate::volume::reader::Volume;
use outrider_api::plural::plural;
use outrider_core::format::Ino;
use outrider_core::format::admin_block::AdminState;
use outrider_core::format::bad_data::{BadRange, Fault};
use outrider_core::format::snapshots::{InoKind, SnapshotState};
use outrider_hosted::sys::escape::plain;
use serde_json::{Value, json};
use std::cell::LazyCell;
use std::path::Path;

/// The files that the verdict names. The table has all.
const NAMED_MAX: usize = 3;

#[derive(Debug, Clone)]
struct BadFile {
    ino: Ino,
    /// For a version in a snapshot, that of the live file.
    path: Option<String>,
    snapshot: Option<String>,
    ranges: Vec<BadRange>,
}

impl BadFile {
    fn name(&self) -> String {
        let name = self.path.clone().unwrap_or_else(|| format!("inode {}", self.ino.0));
        self.snapshot.iter().fold(name, |name, snapshot| format!("{name} in snapshot {snapshot}"))
    }

    fn value(&self) -> Value {
        let ranges = |fault| {
            let bytes = self.ranges.iter().filter(|it| it.fault == fault).map(bad_data::bytes);
            Vec::from_iter(
                bytes.map(|it| json!({ "offset": it.start, "bytes": it.end - it.start })),
            )
        };
        json!({
            "ino": self.ino.0,
            "path": self.path,
            "snapshot": self.snapshot,
            "corrupt": ranges(Fault::Corrupt),
            "unreadable": ranges(Fault::Unreadable),
            "has_more": !ranges(Fault::More).is_empty(),
        })
    }
}

/// The listed files that still have bad data.
#[derive(Debug, Clone, Default)]
pub(crate) struct BadFiles {
    files: Vec<BadFile>,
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
        // A busy leader may overwrite the blocks being read; the retry uses a newer root.
        let read = || volume.snapshots(&volume.newest_root()?);
        let snapshots = LazyCell::new(|| read().or_else(|_| read()));
        let (mut paths, mut files) = (Paths::new(device), Vec::new());
        for (ino, mut ranges) in entries {
            let (mut live, mut snapshot) = (ino, None);
            if !volume.super_block.has_snapshots() || InoKind::of(ino) == InoKind::Live {
                ranges.retain(|range| paths.has(*range) != Some(false));
            } else if let Ok(all) = &*snapshots {
                let mut ready = all.iter().filter(|it| it.state == SnapshotState::Ready);
                let Some((it, view)) = ready.find_map(|it| Some((it, it.view_with(ino)?))) else {
                    continue;
                };
                (live, snapshot) = (view.twin(ino), Some(it.spec.name.as_str().to_owned()));
            }
            if !ranges.is_empty() {
                files.push(BadFile { ino, path: paths.of(live), snapshot, ranges });
            }
        }
        BadFiles { files, has_more, error }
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
            let (bytes, dash) = (bad_data::bytes(range), || "-".to_owned());
            let fault = match range.fault {
                Fault::Corrupt => "corrupt",
                Fault::Unreadable => "unreadable",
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

/// The cases of the condition.
pub(super) fn problems(BadFiles { files, has_more, error }: &BadFiles) -> Vec<String> {
    let mut names = Vec::from_iter(files.iter().take(NAMED_MAX).map(BadFile::name));
    names.extend((files.len() > NAMED_MAX).then(|| "...".to_owned()));
    let listed = format!(
        "corrupt or unreadable data in {} ({}); check the device, delete each file or restore it \
         from a backup, and run `outrider bad-data verify MOUNT`",
        plural(files.len() as u64, "file"),
        names.join(", ")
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
