//! The paths of the files in a report about a replica.

use crate::failure::Failure;
use crate::volume::device::DeviceReader;
use crate::volume::metadata::lookups::Lookups;
use crate::volume::metadata::paths::first_path;
use crate::volume::metadata::reader::Volume;
use outrider_core::format::super_block::Super;
use outrider_direct::read::walk::Tree;
use outrider_direct::replica::Files;
use outrider_hosted::sys::escape::plain;
use serde_json::{Value, json};
use std::path::Path;

/// The files of a report, each with what is to be said about it.
pub(super) struct Report {
    lookups: Lookups,
    text: String,
    values: Vec<Value>,
    has_more: bool,
}

impl Report {
    pub(super) fn new(replica: &Path, volume: &Super) -> Result<Report, Failure> {
        let volume = Volume { device: DeviceReader::open(replica)?, super_block: *volume };
        let lookups = Lookups::of(volume, None);
        Ok(Report { lookups, text: String::new(), values: Vec::new(), has_more: false })
    }

    /// Adds files. `kind` is their state for programs, and `what` for the operator.
    pub(super) fn add(&mut self, files: &Files, kind: &str, what: &str) {
        for same in files.first().chunk_by(|a, b| a.snapshot == b.snapshot) {
            let snapshot = &same[0].snapshot;
            let name = snapshot.spec.name.as_str();
            let manifest = self.lookups.manifest(&snapshot.manifest, Tree::SnapshotManifest).ok();
            for ino in same.iter().map(|file| file.ino) {
                // A file that was open but deleted has no path, and neither has a lost one.
                let path = manifest
                    .as_ref()
                    .and_then(|manifest| first_path(&self.lookups, manifest, ino).ok()?);
                let shown = path.as_ref().map_or_else(|| format!("inode {}", ino.0), plain);
                self.text += &format!("{shown} (in {}): {what}\n", plain(name));

                let value = json!({"path": path, "ino": ino.0, "snapshot": name, "state": kind});
                self.values.push(value);
            }
        }

        if files.has_more() {
            self.text += &format!("and more files: {what}\n");
            self.has_more = true;
        }
    }

    /// One line for each file.
    pub(super) fn text(&self) -> &str {
        &self.text
    }

    /// Adds the files to a JSON object.
    pub(super) fn extend(self, mut report: Value) -> Value {
        report["files"] = self.values.into();
        report["more_files"] = self.has_more.into();
        report
    }
}
