//! `outrider walk-inodes`: lists changed inodes in transaction order.
//!
//! # Invariants
//!
//! * The index is read one page at a time, so a long walk does not block other requests.

use crate::admin::virtual_xattr::{live_volume_of, query_failure};
use crate::failure::Failure;
use crate::output;
use clap::{Args, ValueEnum};
use outrider_api::xattr::feed_name;
use outrider_api::{Feed, Ino, Position, Seq};
use serde_json::json;
use std::fmt::Write as _;
use std::path::PathBuf;

/// List changed inodes in transaction order.
///
/// Each line has the transaction, 0, and the inode number. The listing is stable: up to the
/// committed_seq of `outrider statfs`, no inode is added later. An inode moves to a later position
/// when it changes again. Changes by other clients appear within seconds, unless a client is
/// unresponsive.
///
/// Needs `CAP_DAC_READ_SEARCH`.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Report as JSON.
    #[arg(long)]
    json: bool,
    /// Also list changes after committed_seq. An inode that keeps changing is only among those.
    #[arg(long)]
    unstable: bool,
    /// The index to list.
    index: Index,
    /// The first position: TRANSACTION or TRANSACTION.0.INODE.
    #[arg(allow_hyphen_values = true, value_parser = parse_first)]
    first: Position,
    /// The last position, inclusive, in the same form; -1 for the end.
    #[arg(allow_hyphen_values = true, value_parser = parse_last)]
    last: Position,
    /// A path in the mount.
    path: PathBuf,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
#[value(rename_all = "snake_case")]
enum Index {
    /// All changes.
    MetaSeq,
    /// Data changes of regular files.
    DataSeq,
}

impl From<Index> for Feed {
    fn from(index: Index) -> Feed {
        match index {
            Index::MetaSeq => Feed::Meta,
            Index::DataSeq => Feed::Data,
        }
    }
}

fn parse_first(text: &str) -> Result<Position, String> {
    parse_position(text, 0)
}

pub(super) fn parse_last(text: &str) -> Result<Position, String> {
    parse_position(text, u64::MAX)
}

/// Parses a position. `default_ino` is used if it has no inode number.
fn parse_position(text: &str, default_ino: u64) -> Result<Position, String> {
    let number = |text: &str| match text {
        "-1" => Ok(u64::MAX),
        text => text.parse().map_err(|_| {
            "a position is TRANSACTION or TRANSACTION.0.INODE, and -1 is the last".to_owned()
        }),
    };
    let mut parts = text.split('.');
    let seq = number(parts.next().unwrap_or_default())?;
    let default_ino = if text == "-1" { u64::MAX } else { default_ino };
    let minor = parts.next().map_or(Ok(0), number)?;
    let ino = parts.next().map_or(Ok(default_ino), number)?;
    match (minor, parts.next()) {
        (0, None) => Ok(Position { seq: Seq(seq), ino: Ino(ino) }),
        // Every entry has minor number 0, so this is past all entries of the transaction.
        (_, None) => Ok(Position { seq: Seq(seq), ino: Ino(u64::MAX) }),
        (_, Some(_)) => Err("a position has at most three numbers".to_owned()),
    }
}

pub(crate) fn run(options: &Options) -> Result<(), Failure> {
    let (volume, feed) = (live_volume_of(&options.path)?, options.index.into());
    let mut inodes = Vec::new();
    let mut first = options.first;
    let stable = loop {
        let page = volume.changes(feed, first, options.last);
        let mut page = page.map_err(query_failure(volume.path()))?;
        if options.unstable && page.end {
            let rest = volume.unstable_changes(feed, first);
            page.entries = rest.map_err(query_failure(volume.path()))?;
            page.entries.retain(|place| *place <= options.last);
        }
        if options.json {
            inodes.extend(
                page.entries
                    .iter()
                    .map(|place| json!({ "major": place.seq.0, "minor": 0, "ino": place.ino.0 })),
            );
        } else {
            let mut text = String::new();
            for Position { seq, ino } in &page.entries {
                let _ = writeln!(text, "{} 0 {}", seq.0, ino.0);
            }
            output::put(text.as_bytes())?;
        }
        match page.through.next().filter(|next| !page.end && *next > first) {
            Some(next) => first = next,
            None => break page.stable,
        }
    };
    if !options.json {
        return Ok(());
    }
    let value = json!({ "index": feed_name(feed), "stable": stable.0, "inodes": inodes });
    output::show(&value, true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn positions_parse_with_defaults() {
        let at = |seq, ino| Ok(Position { seq: Seq(seq), ino: Ino(ino) });
        assert_eq!(parse_first("5"), at(5, 0));
        assert_eq!(parse_last("5"), at(5, u64::MAX));
        assert_eq!((parse_first("5.0.7"), parse_last("5.0.7")), (at(5, 7), at(5, 7)));
        assert_eq!(parse_last("-1"), Ok(Position::LAST));
        assert_eq!(parse_first("-1"), Ok(Position::LAST));
        assert_eq!((parse_first("5.1"), parse_last("5.0.-1")), (at(5, u64::MAX), at(5, u64::MAX)));
        for wrong in ["", "x", "5.", "1.2.3.4", "-2", "5.0.-7"] {
            assert!(parse_first(wrong).is_err(), "{wrong}");
        }
    }
}
