//! `outrider changes`: what any host has changed, with its paths, as it happens.
//!
//! # Invariants
//!
//! * It goes past no place of the feed that isn't stable. So who goes on after the last line that
//!   he has dealt with misses nothing, on whatever host, after whatever time.
//! * It keeps nothing but its place.

use super::ino_path::paths;
use super::output;
use super::walk_inodes::parse_last;
use crate::admin::virtual_xattr::{mount_of, senseless, value};
use crate::failure::Failure;
use clap::Args;
use outrider_core::client::fs::ROOT;
use outrider_core::client::op::query::{Feed, Page, Position};
use outrider_hosted::mount::walk_xattr;
use rustix::event::Timespec;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};

/// How long it waits at the end of the feed, and between its pages.
const PAUSE: Timespec = Timespec { tv_sec: 0, tv_nsec: 250_000_000 };
const NO_PAUSE: Timespec = Timespec { tv_sec: 0, tv_nsec: 0 };

/// Print a line of JSON for each inode that any host has changed, with its paths.
///
/// An inode stands where it was changed last. Of one that is removed, its directory is told.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Wait for more at the end, until it is interrupted.
    #[arg(short, long)]
    follow: bool,
    /// Only regular files whose data have changed.
    #[arg(long)]
    data: bool,
    /// Begin after this place: the "at" of a line, or committed_seq of outrider statfs.
    #[arg(long, value_name = "PLACE", value_parser = parse_last)]
    after: Option<Position>,
    /// A path in the mount.
    path: PathBuf,
}

pub(crate) fn run(options: &Options) -> Result<(), Failure> {
    let at = mount_of(&options.path)?;
    let feed = if options.data { Feed::Data } else { Feed::Meta };
    let mut after = options.after.unwrap_or(Position::FIRST);
    while let Some(first) = after.next() {
        let bytes = value(&at, &walk_xattr(feed, first, Position::LAST))?;
        let page = Page::parse(&bytes).ok_or_else(|| senseless(&at))?;
        for place in page.entries() {
            output::put(format!("{}\n", line(&at, place)?).as_bytes())?;
        }
        after = after.max(page.through.min(Position { seq: page.stable, ..Position::LAST }));
        let is_end = page.end || after < first;
        let pause = if is_end { PAUSE } else { NO_PAUSE };
        if is_end && !options.follow || !output::is_read_after(&pause) {
            break;
        }
    }
    Ok(())
}

fn line(at: &Path, Position { seq, ino }: Position) -> Result<Value, Failure> {
    let paths = if ino == ROOT { vec![b".".to_vec()] } else { paths(at, ino)? };
    let shown: Vec<_> = paths.iter().map(|path| String::from_utf8_lossy(path)).collect();
    let mut line = json!({ "at": format!("{}.0.{}", seq.0, ino.0), "ino": ino.0, "paths": shown });
    if paths.iter().any(|path| str::from_utf8(path).is_err()) {
        line["path_bytes"] = json!(paths);
    }
    Ok(line)
}
