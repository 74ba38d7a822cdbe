//! The report of a repair: as text, as JSON, and as a list of paths to restore.
//!
//! # Invariants
//!
//! * In text, each note, file and gap has one line, whatever bytes its names have.
//! * JSON and the list have the exact bytes of every path.

use crate::volume::closed;
use outrider_core::format::BlockNo;
use outrider_core::format::item::FileKind;
use outrider_direct::Error;
use outrider_direct::repair::report::{AffectedFile, Gap, Note, Outcome, Report};
use outrider_hosted::sys::escape::{plain, plain_lines};
use outrider_util::command;
use outrider_util::plural::{agreeing, plural};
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
    pub(in crate::cli) undo: Option<UndoFile<'a>>,
}

/// The undo file that a repair keeps.
#[derive(Clone, Copy)]
pub(in crate::cli) struct UndoFile<'a> {
    pub(in crate::cli) path: &'a Path,
    pub(in crate::cli) is_in_memory: bool,
}

/// A line for each thing that a plan has found on a device.
pub(in crate::cli) fn findings(device: &Path, report: &Report) -> Vec<String> {
    let name = plain(device.display());
    let mut lines: Vec<String> = report.notes.iter().map(plain).collect();
    lines.extend(report.files.iter().map(file_line));
    lines.extend(report.gaps.iter().map(gap_line));
    if !report.unreadable.is_empty() {
        lines.push(format!("unreadable blocks: {}", ranges(&report.unreadable)));
    }
    if report.io_errors > 0 {
        let errors = report.io_errors;
        lines.push(format!("I/O errors: {errors}; see the system log, {name} may be failing"));
    }
    lines.extend(report.is_closed.then(|| closed::notice(&name)));
    lines
}

impl Plan<'_> {
    /// The report, safe for a terminal.
    pub(in crate::cli) fn render(&self, json: bool) -> String {
        if json { plain_lines(&format!("{:#}\n", self.value())) } else { self.text() }
    }

    fn text(&self) -> String {
        let (name, report) = (plain(self.device.display()), self.report);
        let mut lines = findings(self.device, report);
        if self.blocks == 0 {
            let except = if report.is_empty() { "" } else { " except for these snapshots" };
            lines.push(format!("{name} is clean{except}: {}", plural(report.inodes, "inode")));
            return lines.join("\n") + "\n";
        }
        if report.missing_blocks > 0 {
            let missing = report.missing_blocks;
            lines.push(format!("{}; enlarge it", Error::TooFull { missing }));
        }
        let counts = OUTCOMES.map(|it| format!("{} {}", report.count(it), it.name())).join(", ");
        let remaining = agreeing(report.inodes, "inode remains", "inodes remain");
        lines.push(format!("{remaining}; {counts}"));
        let is_open_ended =
            !report.gaps.is_empty() || report.notes.iter().any(|note| note.may_lose_data);
        lines.push(match (report.to_restore().count(), is_open_ended) {
            (0, false) => "nothing is lost".to_owned(),
            (0, true) => "no file is known to be lost, but some may be: see above".to_owned(),
            (files, false) => format!("files to restore from a backup: {files}"),
            (files, true) => format!("files to restore from a backup: {files}, and perhaps more"),
        });
        lines.extend(restore_warnings(report));
        lines.extend(self.next_step());
        lines.join("\n") + "\n"
    }

    /// How to apply a dry run, or to take a repair back.
    fn next_step(&self) -> Option<String> {
        let (name, report) = (plain(self.device.display()), self.report);
        Some(match self.undo {
            _ if self.is_dry_run => {
                let is_risky = report.has_loss() && !report.unreadable.is_empty();
                let unreadable = if is_risky { " --accept-unreadable" } else { "" };
                let full = if report.missing_blocks > 0 { " --accept-full" } else { "" };
                let drop = if report.drops_snapshots { " --drop-corrupt-snapshots" } else { "" };
                let first =
                    if is_risky { "copy it with ddrescue if it is failing, or " } else { "" };
                format!(
                    "{name} has errors, and is unchanged; {first}outrider repair{unreadable}{full}\
                     {drop} repairs it"
                )
            }
            Some(UndoFile { path, is_in_memory }) => format!(
                "until a server starts{}, {revert} takes this repair back. That file holds the \
                 volume's keys: delete it when you are done",
                if is_in_memory { " or this host reboots" } else { "" },
                revert = command!("outrider repair --revert {} {}", path, self.device)
            ),
            None if report.has_loss() => "no undo file is kept: this cannot be reverted".to_owned(),
            None => return None,
        })
    }

    fn value(&self) -> Value {
        let report = self.report;
        json!({
            "device": self.device.display().to_string(),
            "clean": self.blocks == 0 && report.is_empty(),
            "dry_run": self.is_dry_run,
            "may_lose_data": report.has_loss(),
            "inodes": report.inodes,
            "blocks": self.blocks,
            "closed": report.is_closed,
            "missing_blocks": report.missing_blocks,
            "unreadable": report.unreadable.iter().map(|blkno| blkno.0).collect::<Vec<_>>(),
            "io_errors": report.io_errors,
            "undo_file": self.undo.map(|undo| undo.path.display().to_string()),
            "notes": report.notes.iter().map(note_value).collect::<Vec<_>>(),
            "files": report.files.iter().map(file_value).collect::<Vec<_>>(),
            "gaps": report.gaps.iter().map(gap_value).collect::<Vec<_>>(),
        })
    }
}

/// What a restore of the listed paths does not bring back.
fn restore_warnings(report: &Report) -> impl Iterator<Item = String> {
    let is_moved_directory =
        |it: &&AffectedFile| (it.kind, it.outcome) == (Some(FileKind::Directory), Outcome::Moved);
    let directories = report.to_restore().filter(is_moved_directory).count();
    let unlisted = report.to_restore().filter(|it| paths_to_restore(it).next().is_none()).count();
    let warnings = [
        ("directories to move back from lost+found first, with the files in them", directories),
        ("files that no restore list has, because their path is unknown or reused", unlisted),
    ];
    warnings.into_iter().filter(|it| it.1 > 0).map(|(what, count)| format!("{what}: {count}"))
}

/// The known paths of the files to restore, sorted, each as `./PATH` and a NUL. That is how `tar -C
/// DIR .` names its members.
pub(super) fn restore_list(report: &Report) -> Vec<u8> {
    let paths: BTreeSet<_> = report.to_restore().flat_map(paths_to_restore).collect();
    paths.into_iter().flat_map(|path| [b".", &path[..], b"\0"].concat()).collect()
}

/// The old paths of a file that are complete, and that no other file has now.
fn paths_to_restore(file: &AffectedFile) -> impl Iterator<Item = &Vec<u8>> {
    file.old_paths.iter().filter(|path| path.starts_with(b"/") && !file.reused_paths.contains(path))
}

/// Ascending block numbers, with neighbours as ranges: `3, 7-9`.
pub(super) fn ranges(blknos: &[BlockNo]) -> String {
    let range = |run: &[BlockNo]| match run {
        [first, .., last] => format!("{first}-{last}"),
        _ => run[0].to_string(),
    };
    blknos.chunk_by(|a, b| a.plus(1) == *b).map(range).collect::<Vec<_>>().join(", ")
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
    let reused =
        file.reused_paths.iter().map(|path| format!("; {} is another file", escaped(path)));
    let (kind, reused) = (file.kind.map_or("inode", kind_name), reused.collect::<String>());
    format!("{:9} {paths} ({kind} {}): {changes}{reused}", file.outcome.name(), file.ino)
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
    let reused_paths: Vec<_> =
        file.reused_paths.iter().map(|it| String::from_utf8_lossy(it)).collect();
    json!({
        "ino": file.ino.0,
        "type": file.kind.map(kind_name),
        "outcome": file.outcome.name(),
        "changes": file.changes.iter().map(|change| change.name()).collect::<Vec<_>>(),
        "paths": old.iter().map(|path| String::from_utf8_lossy(path)).collect::<Vec<_>>(),
        "path_bytes": old.iter().any(|path| !is_text(path)).then_some(old),
        "reused_paths": reused_paths,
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
    use outrider_direct::repair::report::{AffectedFile, Change, Gap, Outcome, Report};
    use serde_json::{Value, json};
    use std::path::Path;

    const PAGE: &str = include_str!("../../../../docs/reference/json.md");
    const ODD: &[u8] = b"/a\n\x1b\\\xff\xc3\xa9";

    fn report() -> Report {
        let file = |ino, outcome, paths: &[&[u8]]| AffectedFile {
            ino: Ino(ino),
            kind: Some(FileKind::Regular),
            old_paths: paths.iter().map(|path| path.to_vec()).collect(),
            reused_paths: paths.iter().filter(|it| **it == b"/new").map(|it| it.to_vec()).collect(),
            new_path: (outcome == Outcome::Moved).then(|| b"/lost+found/2-a".to_vec()),
            outcome,
            changes: vec![Change::NameLost],
        };
        let files = vec![
            file(2, Outcome::Moved, &[ODD, b"/-b"]),
            file(3, Outcome::Corrected, &[b"/intact"]),
            file(4, Outcome::Removed, &[b"<9>/below", b"/new"]),
        ];
        let gaps = vec![
            Gap::Entries { dir: Ino(5), path: ODD.to_vec() },
            Gap::Inodes { first: Ino(6), last: Ino(7) },
        ];
        Report { notes: Vec::new(), files, gaps, inodes: 8, ..Report::default() }
    }

    fn rendered(json: bool) -> String {
        Plan { device: Path::new("v"), report: &report(), blocks: 1, is_dry_run: false, undo: None }
            .render(json)
    }

    #[test]
    fn odd_names_are_escaped_in_text_and_exact_elsewhere() {
        let text = rendered(false);
        let first = "moved     /a\\u000a\\u001b\\\\\\xff\u{e9}, /-b -> /lost+found/2-a (file 2): ";
        assert!(text.starts_with(first), "{text}");
        assert_eq!(text.lines().count(), 3 + 2 + 4, "{text}");
        assert!(text.contains("/new is another file") && text.contains("or reused: 1"), "{text}");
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
