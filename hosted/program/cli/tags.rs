//! The commands for tagged extended attributes: `list-hidden-xattrs`, `search-xattrs`,
//! `read-xattr-index` and `read-xattr-totals`. Their arguments and lines are those of scoutfs(8).
//!
//! # Invariants
//!
//! * Memory does not grow with the answer. JSON output is one object per line.

use super::offline::cannot;
use crate::failure::Failure;
use crate::output;
use clap::Args;
use outrider_api::{Error, IndexEntry, Ino, Matches, TotalName, Volume, XattrTotal};
use outrider_core::format::item::NAME_BYTES_MAX;
use outrider_core::format::tags::{Tags, parse_number};
use outrider_hosted::sys::escape::plain;
use serde_json::{Value, json};
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// The output that is collected before it is written.
const BATCH_BYTES: usize = 16 << 10;

/// The arguments of the commands that ask about a whole volume.
#[derive(Debug, Args)]
struct Common {
    /// Report as JSON, one object per line.
    #[arg(long)]
    json: bool,
    /// A path in the mount.
    #[arg(short, long, default_value = ".")]
    path: PathBuf,
}

/// List a file's extended attributes that have the tag hide.
///
/// These are the names that begin with "scoutfs." and that getfattr does not list.
///
/// Needs `CAP_SYS_ADMIN`.
#[derive(Debug, Args)]
pub(crate) struct HiddenOptions {
    /// Report as JSON, one object per line.
    #[arg(long)]
    json: bool,
    /// A file or directory.
    file: PathBuf,
}

/// Print the numbers of the inodes that have an extended attribute with the tag srch.
///
/// The answer includes all earlier changes on all hosts. outrider ino-path finds the paths.
///
/// Needs `CAP_SYS_ADMIN`.
#[derive(Debug, Args)]
pub(crate) struct SearchOptions {
    #[command(flatten)]
    common: Common,
    /// The attribute's whole name, such as scoutfs.srch.project.apollo.
    name: OsString,
}

/// Print the index of the extended attributes with the tag indx.
///
/// Each line is "MAJOR.MINOR = INODE", in that order. In a bound, -1 is the highest number.
///
/// Needs `CAP_SYS_ADMIN`.
#[derive(Debug, Args)]
pub(crate) struct IndexOptions {
    #[command(flatten)]
    common: Common,
    /// The first entry, as MAJOR.MINOR.INODE.
    #[arg(value_parser = parse_entry, default_value = "0.0.0")]
    first: IndexEntry,
    /// The last entry.
    #[arg(value_parser = parse_entry, default_value = "255.-1.-1")]
    last: IndexEntry,
}

/// Print the totals of the extended attributes with the tag totl.
///
/// Each line is "A.B.C = SUM, COUNT", in the order of the names. In a bound, -1 is the highest
/// number.
///
/// Needs `CAP_SYS_ADMIN`.
#[derive(Debug, Args)]
pub(crate) struct TotalsOptions {
    #[command(flatten)]
    common: Common,
    /// The first name, as A.B.C.
    #[arg(value_parser = parse_name, default_value = "0.0.0")]
    first: TotalName,
    /// The last name; by default, the highest.
    #[arg(value_parser = parse_name)]
    last: Option<TotalName>,
}

fn parse_numbers(text: &str) -> Option<[u64; 3]> {
    let number = |text: &str| match text {
        "-1" => Some(u64::MAX),
        _ => parse_number(text.as_bytes()),
    };
    text.split('.').map(number).collect::<Option<Vec<u64>>>()?.try_into().ok()
}

fn parse_entry(text: &str) -> Result<IndexEntry, &'static str> {
    let entry = parse_numbers(text).and_then(|[major, minor, ino]| {
        Some(IndexEntry { major: major.try_into().ok()?, minor, ino: Ino(ino) })
    });
    entry.ok_or("an entry is MAJOR.MINOR.INODE, with a MAJOR of at most 255, such as 1.0.0")
}

fn parse_name(text: &str) -> Result<TotalName, &'static str> {
    parse_numbers(text).map(TotalName).ok_or("a total's name is three numbers, such as 1.0.0")
}

/// Prints an answer. `show` gives an item's text and its JSON, and `what` names the action.
fn print<T>(
    (what, path): (&str, &Path),
    json: bool,
    ask: impl FnOnce(&Volume) -> Result<Matches<'_, T>, Error>,
    show: impl Fn(T) -> (String, Value),
) -> Result<(), Failure> {
    let failure = cannot(what, path);
    let volume = Volume::open(path).map_err(&failure)?;
    let mut lines = String::new();
    for item in ask(&volume).map_err(&failure)? {
        if item.is_err() || lines.len() >= BATCH_BYTES {
            output::put(std::mem::take(&mut lines).as_bytes())?;
        }
        let (text, object) = show(item.map_err(&failure)?);
        lines += &if json { object.to_string() } else { text };
        lines.push('\n');
    }
    output::put(lines.as_bytes())
}

fn check_order<T: Ord>(first: &T, last: &T) -> Result<(), Failure> {
    match first <= last {
        true => Ok(()),
        false => Err(Failure::new("FIRST is greater than LAST; exchange them")),
    }
}

pub(crate) fn list_hidden(options: &HiddenOptions) -> Result<(), Failure> {
    let file = options.file.as_path();
    let show = |name: OsString| {
        let text = name.to_string_lossy();
        (plain(&text), json!({ "name": text, "bytes": name.as_bytes() }))
    };
    let what = ("list the hidden attributes of", file);
    print(what, options.json, |volume| Ok(volume.hidden_xattrs(volume.ino_at(file)?)), show)
}

pub(crate) fn search(SearchOptions { common, name }: &SearchOptions) -> Result<(), Failure> {
    let is_searched = Tags::parse(name.as_bytes()).is_some_and(|tags| tags.is_searched);
    if !is_searched || name.len() > NAME_BYTES_MAX {
        return Err(Failure::new(
            "NAME is not a valid name with the tag srch; specify one such as scoutfs.srch.apollo",
        ));
    }
    let show = |Ino(ino)| (ino.to_string(), json!({ "ino": ino }));
    print(("search", &common.path), common.json, |volume| Ok(volume.search_xattrs(name)), show)
}

pub(crate) fn read_index(options: &IndexOptions) -> Result<(), Failure> {
    let IndexOptions { common, first, last } = options;
    check_order(first, last)?;
    let show = |IndexEntry { major, minor, ino: Ino(ino) }| {
        (format!("{major}.{minor} = {ino}"), json!({ "major": major, "minor": minor, "ino": ino }))
    };
    let what = ("read the index of", common.path.as_path());
    print(what, common.json, |volume| Ok(volume.xattr_index(*first..=*last)), show)
}

pub(crate) fn read_totals(options: &TotalsOptions) -> Result<(), Failure> {
    let (common, first) = (&options.common, options.first);
    let last = options.last.unwrap_or(TotalName::LAST);
    check_order(&first, &last)?;
    let show = |XattrTotal { name, sum, count }| {
        (format!("{name} = {sum}, {count}"), json!({ "name": name.0, "sum": sum, "count": count }))
    };
    let what = ("read the totals of", common.path.as_path());
    print(what, common.json, |volume| Ok(volume.xattr_totals(first..=last)), show)
}
