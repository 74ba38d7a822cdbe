//! The report of a repair: as text, as JSON, and as a list of paths to restore.
//!
//! # Invariants
//!
//! * In text, each note, file and gap has one line, whatever bytes its names have.
//! * JSON and the list have the exact bytes of every path.

use outrider_core::format::item::FileKind;
use outrider_hosted::sys::escape::{plain, plain_lines};
use outrider_repair::report::{AffectedFile, Gap, Note, Outcome, Report};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::path::Path;

const OUTCOMES: [Outcome; 4] =
    [Outcome::Removed, Outcome::Moved, Outcome::Changed, Outcome::Corrected];

/// A planned repair.
pub(in crate::cli) struct Plan<'a> {
    pub(in crate::cli) device: &'a Path,
    pub(in crate::cli) report: &'a Report,
    /// The number of blocks to write; 0 for a clean volume.
    pub(in crate::cli) blocks: u64,
    /// The plan will not be applied.
    pub(in crate::cli) is_dry_run: bool,
}

impl Plan<'_> {
    /// The report, safe for a terminal.
    pub(in crate::cli) fn render(&self, json: bool) -> String {
        if json { plain_lines(&format!("{:#}\n", self.value())) } else { self.text() }
    }

    fn text(&self) -> String {
        let (name, report) = (plain(self.device.display()), self.report);
        let mut lines: Vec<String> = report.notes.iter().map(plain).collect();
        lines.extend(report.files.iter().map(file_line));
        lines.extend(report.gaps.iter().map(gap_line));
        if self.blocks == 0 {
            lines.push(format!("{name} is clean: {} inodes", report.inodes));
            return lines.join("\n") + "\n";
        }
        let counts = OUTCOMES.map(|it| format!("{} {}", report.count(it), it.name())).join(", ");
        lines.push(format!("{} inodes remain; {counts}", report.inodes));
        let is_open_ended =
            !report.gaps.is_empty() || report.notes.iter().any(|note| note.may_lose_data);
        lines.push(match (report.to_restore().count(), is_open_ended) {
            (0, false) => "nothing is lost".to_owned(),
            (0, true) => "no file is known to be lost, but some may be: see above".to_owned(),
            (files, false) => format!("files to restore from a backup: {files}"),
            (files, true) => format!("files to restore from a backup: {files}, and perhaps more"),
        });
        if self.is_dry_run {
            lines.push(format!("{name} has errors, and is unchanged; outrider repair repairs it"));
        }
        lines.join("\n") + "\n"
    }

    fn value(&self) -> Value {
        let report = self.report;
        json!({
            "device": self.device.display().to_string(),
            "clean": self.blocks == 0,
            "dry_run": self.is_dry_run,
            "may_lose_data": report.has_loss(),
            "inodes": report.inodes,
            "blocks": self.blocks,
            "notes": report.notes.iter().map(note_value).collect::<Vec<_>>(),
            "files": report.files.iter().map(file_value).collect::<Vec<_>>(),
            "gaps": report.gaps.iter().map(gap_value).collect::<Vec<_>>(),
        })
    }
}

/// The known paths of the files to restore, sorted, each as `./PATH` and a NUL. That is how `tar -C
/// DIR .` names its members.
pub(super) fn restore_list(report: &Report) -> Vec<u8> {
    let paths = report.to_restore().flat_map(|file| &file.old_paths);
    let paths: BTreeSet<_> = paths.filter(|path| path.starts_with(b"/")).collect();
    paths.into_iter().flat_map(|path| [b".", &path[..], b"\0"].concat()).collect()
}

/// A path on one line, with `\xNN` for each byte that is not UTF-8.
fn escaped(path: &[u8]) -> String {
    let chunks = path.utf8_chunks().map(|chunk| {
        format!("{}{}", plain(chunk.valid().replace('\\', "\\\\")), chunk.invalid().escape_ascii())
    });
    chunks.collect()
}

fn file_line(file: &AffectedFile) -> String {
    let mut paths = match &file.old_paths[..] {
        [] => "unknown path".to_owned(),
        paths => paths.iter().map(|path| escaped(path)).collect::<Vec<_>>().join(", "),
    };
    if let Some(new) = file.new_path.as_ref().filter(|new| !file.old_paths.contains(new)) {
        paths += &format!(" -> {}", escaped(new));
    }
    let changes = file.changes.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ");
    let kind = file.kind.map_or("inode", kind_name);
    format!("{:9} {paths} ({kind} {}): {changes}", file.outcome.name(), file.ino)
}

fn gap_line(gap: &Gap) -> String {
    match gap {
        Gap::Inodes { .. } => gap.to_string(),
        Gap::Entries { path, .. } => format!("entries of {} may be missing", escaped(path)),
    }
}

const fn kind_name(kind: FileKind) -> &'static str {
    match kind {
        FileKind::Regular => "file",
        FileKind::Directory => "directory",
        FileKind::Symlink => "symlink",
        FileKind::Fifo => "fifo",
        FileKind::Socket => "socket",
        FileKind::CharDevice => "char_device",
        FileKind::BlockDevice => "block_device",
    }
}

fn note_value(note: &Note) -> Value {
    json!({
        "kind": note.kind.name(),
        "blkno": note.blkno.map(|blkno| blkno.0),
        "text": note.text,
        "may_lose_data": note.may_lose_data,
    })
}

fn is_text(path: &[u8]) -> bool {
    str::from_utf8(path).is_ok()
}

fn file_value(file: &AffectedFile) -> Value {
    let (old, new) = (&file.old_paths, file.new_path.as_deref());
    json!({
        "ino": file.ino.0,
        "type": file.kind.map(kind_name),
        "outcome": file.outcome.name(),
        "changes": file.changes.iter().map(|change| change.name()).collect::<Vec<_>>(),
        "paths": old.iter().map(|path| String::from_utf8_lossy(path)).collect::<Vec<_>>(),
        "path_bytes": old.iter().any(|path| !is_text(path)).then_some(old),
        "new_path": new.map(String::from_utf8_lossy),
        "new_path_bytes": new.filter(|path| !is_text(path)),
    })
}

fn gap_value(gap: &Gap) -> Value {
    match gap {
        Gap::Inodes { first, last } => {
            json!({ "kind": "inodes", "first": first.0, "last": last.0 })
        }
        Gap::Entries { dir, path } => json!({
            "kind": "entries",
            "ino": dir.0,
            "path": String::from_utf8_lossy(path),
            "path_bytes": (!is_text(path)).then_some(path),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::{Plan, restore_list};
    use outrider_core::format::Ino;
    use outrider_core::format::item::FileKind;
    use outrider_repair::report::{AffectedFile, Change, Gap, Outcome, Report};
    use serde_json::{Value, json};
    use std::path::Path;

    const PAGE: &str = include_str!("../../../../docs/reference/json.md");
    const ODD: &[u8] = b"/a\n\x1b\\\xff\xc3\xa9";

    fn report() -> Report {
        let file = |ino, outcome, paths: &[&[u8]]| AffectedFile {
            ino: Ino(ino),
            kind: Some(FileKind::Regular),
            old_paths: paths.iter().map(|path| path.to_vec()).collect(),
            new_path: (outcome == Outcome::Moved).then(|| b"/lost+found/2-a".to_vec()),
            outcome,
            changes: vec![Change::NameLost],
        };
        let files = vec![
            file(2, Outcome::Moved, &[ODD, b"/-b"]),
            file(3, Outcome::Corrected, &[b"/intact"]),
            file(4, Outcome::Removed, &[b"<9>/below"]),
        ];
        let gaps = vec![
            Gap::Entries { dir: Ino(5), path: ODD.to_vec() },
            Gap::Inodes { first: Ino(6), last: Ino(7) },
        ];
        Report { notes: Vec::new(), files, gaps, inodes: 8 }
    }

    fn rendered(json: bool) -> String {
        Plan { device: Path::new("v"), report: &report(), blocks: 1, is_dry_run: false }
            .render(json)
    }

    #[test]
    fn odd_names_are_escaped_in_text_and_exact_elsewhere() {
        let text = rendered(false);
        let first = "moved     /a\\u000a\\u001b\\\\\\xff\u{e9}, /-b -> /lost+found/2-a (file 2): ";
        assert!(text.starts_with(first), "{text}");
        assert_eq!(text.lines().count(), 3 + 2 + 2, "{text}");
        let value: Value = serde_json::from_str(&rendered(true)).unwrap();
        assert_eq!(value["files"][0]["path_bytes"], json!([ODD, b"/-b"]));
        assert_eq!(value["files"][1]["path_bytes"], Value::Null);
        assert_eq!(restore_list(&report()), [b"./-b\0.", ODD, b"\0"].concat());
    }

    #[test]
    fn page_lists_all_fields_and_changes() {
        let (_, rest) = PAGE.split_once("\n## repair\n").unwrap();
        let section = rest.split("\n## ").next().unwrap();
        let value: Value = serde_json::from_str(&rendered(true)).unwrap();
        let objects = [&value, &value["files"][0], &value["gaps"][0], &value["gaps"][1]];
        let fields = objects.into_iter().flat_map(|object| object.as_object().unwrap().keys());
        for name in fields.map(String::as_str).chain(Change::ALL.iter().map(|it| it.name())) {
            assert!(section.contains(&format!("`{name}`")), "{name} is missing");
        }
    }
}
