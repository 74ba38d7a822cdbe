//! `outrider changes`: a live feed of the inodes that any host has changed, with their paths.
//!
//! # Invariants
//!
//! * The command never advances past the feed's stable position. A consumer that resumes after the
//!   last line it processed misses nothing, on any host and after any delay.
//! * Its only state is its position.

use super::walk_inodes::parse_last;
use crate::admin::virtual_xattr::{live_volume_of, query_failure};
use crate::failure::Failure;
use crate::output;
use crate::output::with_paths;
use clap::Args;
use outrider_api::{Feed, Position, ROOT, Volume};
use rustix::event::Timespec;
use serde_json::{Value, json};
use std::path::PathBuf;

/// Poll interval at the end of the feed.
const PAUSE: Timespec = Timespec { tv_sec: 0, tv_nsec: 250_000_000 };
const NO_PAUSE: Timespec = Timespec { tv_sec: 0, tv_nsec: 0 };

/// Print a line of JSON, with paths, for each inode that any host has changed.
///
/// Inodes are ordered by their last change. A removal appears as a change of the directory.
///
/// Each line has the position `at`, the number `ino`, and `paths`: the inode's current paths from
/// the volume's root, which is `.`. An unlinked inode has none. If one is not UTF-8, `path_bytes`
/// has them all as lists of numbers. Needs `CAP_DAC_READ_SEARCH`.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Wait for more changes at the end, until interrupted.
    #[arg(short, long)]
    follow: bool,
    /// List only regular files whose data changed.
    #[arg(long)]
    data: bool,
    /// Start after this position: the "at" of a line, or committed_seq of outrider statfs.
    #[arg(long, value_name = "PLACE", value_parser = parse_last)]
    after: Option<Position>,
    /// A path in the mount.
    path: PathBuf,
}

pub(crate) fn run(options: &Options) -> Result<(), Failure> {
    let volume = live_volume_of(&options.path)?;
    let feed = if options.data { Feed::Data } else { Feed::Meta };
    let mut after = options.after.unwrap_or(Position::FIRST);
    while let Some(first) = after.next() {
        let page = volume.changes(feed, first, Position::LAST);
        let page = page.map_err(query_failure(volume.path()))?;
        for place in &page.entries {
            output::put(format!("{}\n", line(&volume, *place)?).as_bytes())?;
        }
        after = after.max(page.resume_after());
        let is_end = page.end || after < first;
        let pause = if is_end { PAUSE } else { NO_PAUSE };
        if is_end && !options.follow || !output::is_read_after(&pause) {
            break;
        }
    }
    Ok(())
}

fn line(volume: &Volume, Position { seq, ino }: Position) -> Result<Value, Failure> {
    let paths = if ino == ROOT { Ok(vec![".".into()]) } else { volume.paths(ino) };
    let paths = paths.map_err(query_failure(volume.path()))?;
    Ok(with_paths(json!({ "at": format!("{}.0.{}", seq.0, ino.0), "ino": ino.0 }), &paths))
}
