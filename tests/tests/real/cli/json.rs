//! The program's JSON output, compared with its reference page.
//!
//! The commands that query a mount need root and /dev/fuse.

use crate::process::program;
use crate::volume::Volume;
use outrider_core::check::Id;
use outrider_core::format::layout::SUPER_BLKNO;
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::process::Command;

const PAGE: &str = include_str!("../../../../docs/reference/json.md");
const BLOCK: u64 = 4096;

/// The page's section on a command.
fn section(command: &str) -> &'static str {
    let (_, rest) = PAGE.split_once(&format!("\n## {command}\n")).unwrap();
    rest.split("\n## ").next().unwrap()
}

/// The words between backquotes.
fn named(text: &str) -> BTreeSet<&str> {
    text.lines().flat_map(|line| line.split('`').skip(1).step_by(2)).collect()
}

/// The names in the first column of the table that begins with this heading.
fn rows<'t>(text: &'t str, heading: &str) -> BTreeSet<&'t str> {
    let (_, table) = text.split_once(heading).unwrap();
    let rows = table.lines().skip(1).take_while(|line| line.starts_with('|'));
    rows.flat_map(|row| named(row.split(" | ").next().unwrap())).collect()
}

/// The names of all fields, at any depth, except numeric keys.
fn fields(value: &Value) -> BTreeSet<&str> {
    match value {
        Value::Array(values) => values.iter().flat_map(fields).collect(),
        Value::Object(of) => {
            let own = of.keys().map(String::as_str).filter(|name| name.parse::<u64>().is_err());
            own.chain(of.values().flat_map(fields)).collect()
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => BTreeSet::new(),
    }
}

/// A command's JSON output, whatever its exit code.
fn printed(args: &[&str], at: &Path, more: &[&str]) -> Value {
    let output = Command::new(program()).args(args).arg("--json").arg(at).args(more).output();
    let output = output.unwrap();
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{args:?}: {output:?}"))
}

/// Asserts that the page documents every field that the command prints.
pub(crate) fn compare(args: &[&str], at: &Path, more: &[&str]) -> Value {
    let printed = printed(args, at, more);
    // Some fields are those of another command, which the section names.
    let mut there = named(section(args[0]));
    if ["status", "df"].contains(&args[0]) {
        there.extend(named(section("print")));
        there.extend(named(section("export")));
    }
    let missing: Vec<&str> = fields(&printed).difference(&there).copied().collect();
    assert!(missing.is_empty(), "{args:?} {more:?}: the page lacks {missing:?}");
    printed
}

#[test]
fn check_findings_match_the_page() {
    let dir = tempfile::tempdir().unwrap();
    let volume = dir.path().join("v");
    let mkfs = Command::new(program()).args(["mkfs", "-s", "64M"]).arg(&volume).output();
    assert!(mkfs.unwrap().status.success());
    // Corrupt the super block. The check continues with the spare.
    let file = fs::File::options().write(true).open(&volume).unwrap();
    file.write_all_at(&[0x5a; BLOCK as usize], SUPER_BLKNO.0 * BLOCK).unwrap();
    let report = compare(&["check"], &volume, &[]);
    let all: BTreeSet<&str> = report.as_object().unwrap().keys().map(String::as_str).collect();
    assert_eq!(all, rows(section("check"), "| field | is |\n"));
    let finding = report["findings"][0].as_object().unwrap();
    let all: BTreeSet<&str> = finding.keys().map(String::as_str).collect();
    assert_eq!(all, rows(section("check"), "A finding:\n\n| field | is |\n"));
    let ids: Vec<&str> = Id::ALL.iter().map(|id| id.name()).collect();
    assert!(ids.contains(&finding["id"].as_str().unwrap()));
    assert!(named(PAGE).contains(finding["wrong"].as_str().unwrap()), "{finding:?}");
}

#[test]
fn reports_have_no_field_that_the_page_lacks() {
    let Some(volume) = Volume::make("256M") else { return };
    let server = &mut volume.serve();
    let (mount, at) = volume.mount("one");
    fs::create_dir(at.join("dir")).unwrap();
    let file = at.join("dir/file");
    fs::write(&file, [7; 3 * BLOCK as usize]).unwrap();
    std::os::unix::fs::symlink("dir/file", at.join("link")).unwrap();
    fs::File::open(&file).unwrap().sync_all().unwrap();
    let ino = file.metadata().unwrap().ino().to_string();
    for args in [
        &["status"][..],
        &["df"],
        &["stat"],
        &["statfs"],
        &["locks"],
        &["walk-inodes", "meta_seq", "0", "-1"],
        &["ino-path", &ino],
    ] {
        assert!(!fields(&compare(args, &at, &[])).is_empty(), "{args:?}");
    }
    // Print while the client has a record and a loan.
    let device = volume.device();
    let all = compare(&["print"], &device, &[]);
    assert!(!all["clients"]["mounted"].as_array().unwrap().is_empty());
    mount.stop();
    server.stop();
    let items = compare(&["print"], &device, &["items"]);
    let kinds = items["items"].as_array().unwrap().iter().map(|item| item["item"].as_str());
    let kinds: BTreeSet<&str> = kinds.map(Option::unwrap).collect();
    assert!(kinds.len() > 6, "{kinds:?}");
    assert!(kinds.is_subset(&rows(section("print"), "| `item` | fields |\n")), "{kinds:?}");
    let runs = compare(&["print"], &device, &["manifest"]);
    let run = &runs["manifest"][0]["run"];
    assert!(fields(&compare(&["print"], &device, &["segment", &run.to_string()])).len() > 20);
}

/// The path and the type of each value that is not null.
fn typed_paths(path: &str, value: &Value) -> Vec<String> {
    let kind = match value {
        Value::Array(all) => {
            return all.iter().flat_map(|it| typed_paths(&format!("{path}[]"), it)).collect();
        }
        Value::Object(all) => {
            return all
                .iter()
                .flat_map(|(key, it)| typed_paths(&format!("{path}.{key}"), it))
                .collect();
        }
        Value::Null => return Vec::new(),
        Value::Bool(_) => "bool",
        Value::Number(_) => "int",
        Value::String(_) => "str",
    };
    vec![format!("{path} {kind}")]
}

/// The list has the fields that scripts may rely on, for such a volume.
#[test]
fn reports_keep_their_released_fields() {
    let Some(volume) = Volume::make("64M") else { return };
    let (mut server, (mount, at)) = (volume.serve(), volume.mount_with("one", "nojournal"));
    fs::write(at.join("f"), "x").unwrap();
    fs::File::open(at.join("f")).unwrap().sync_all().unwrap();
    volume.await_paths();
    let mut missing: BTreeSet<&str> = include_str!("json-fields.txt").lines().collect();
    for command in ["status", "df", "stat", "statfs", "locks", "print", "check", "scrub"] {
        let path = if ["print", "check"].contains(&command) { volume.device() } else { at.clone() };
        typed_paths(command, &printed(&[command], &path, &[]))
            .iter()
            .for_each(|it| _ = missing.remove(&it[..]));
    }
    assert_eq!(missing, BTreeSet::new());
    mount.stop();
    server.stop();
}
