//! `outrider snapshot`: creating, listing and deleting the snapshots of a volume.
//!
//! # Invariants
//!
//! * Only a creation looks into a mount. So snapshots can be deleted while mounts wait for space.
//! * All names are checked before the first deletion.

mod auto;
mod create;
mod requests;
mod retention;

use super::output;
use crate::admin::snapshots::{blocks_held_alone, is_ready};
use crate::failure::Failure;
use crate::size;
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use outrider_core::format::BLOCK_BYTES;
use outrider_core::format::snapshots::{NAME_BYTES_MAX, Snapshot, SnapshotName, SnapshotState};
use outrider_hosted::sys::log;
use requests::Snapshots;
use serde_json::json;
use std::path::PathBuf;
use std::time::{Duration, UNIX_EPOCH};

/// The last second of the year 9999.
const TIME_MAX_S: i64 = 253_402_300_799;

/// Keep the whole volume as it is at one instant.
///
/// Every mount shows a snapshot as the read-only directory .snapshots/NAME in the volume's root.
/// The volume needs the feature snapshots.
#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Args)]
struct Place {
    /// A path in a mount, or the block device or image file.
    path: PathBuf,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Create a snapshot.
    ///
    /// Writers on all hosts pause while their mounts commit. The command tries three times. It
    /// fails, and names them, if clients are unresponsive, or evicted and may still write to files.
    Create {
        #[command(flatten)]
        place: Place,
        /// Up to 64 bytes, without a slash, a control character or two dots in a row.
        #[arg(value_parser = parse_name)]
        name: SnapshotName,
        #[command(flatten)]
        how: create::Options,
    },
    /// List the snapshots, oldest first, with the space that deleting each alone would free.
    List {
        #[command(flatten)]
        place: Place,
        /// Report as JSON.
        #[arg(long)]
        json: bool,
    },
    /// Delete snapshots.
    ///
    /// Their open files give ESTALE from then on. This works on a full volume.
    Delete {
        #[command(flatten)]
        place: Place,
        /// The snapshots. If one does not exist, none is deleted.
        #[arg(required = true, value_name = "NAME", value_parser = parse_name)]
        names: Vec<SnapshotName>,
        /// Return only when their space is free.
        #[arg(long)]
        wait: bool,
    },
    /// Delete the oldest of the snapshots whose names have a prefix.
    Prune {
        #[command(flatten)]
        place: Place,
        /// The start of their names.
        #[arg(long, value_parser = NonEmptyStringValueParser::new())]
        prefix: String,
        /// How many stay. The order of their creation counts, not their names or times.
        #[arg(long, value_name = "COUNT")]
        keep: usize,
        /// Return only when their space is free.
        #[arg(long)]
        wait: bool,
    },
    /// Create this hour's snapshot, and delete those that have expired.
    ///
    /// Its name is auto-YYYY-MM-DD-HH, in UTC. Snapshots with other names are left alone. Run the
    /// command at least daily, on any number of hosts, as outrider-snapshot@.timer does.
    Auto {
        #[command(flatten)]
        place: Place,
        #[command(flatten)]
        schedule: auto::Schedule,
        #[command(flatten)]
        how: create::Options,
    },
}

impl Options {
    pub(super) fn path(&mut self) -> &mut PathBuf {
        let (Action::Create { place, .. }
        | Action::List { place, .. }
        | Action::Delete { place, .. }
        | Action::Prune { place, .. }
        | Action::Auto { place, .. }) = &mut self.action;
        &mut place.path
    }
}

fn parse_name(text: &str) -> Result<SnapshotName, String> {
    SnapshotName::new(text).ok_or_else(|| {
        format!(
            "give a file name of up to {NAME_BYTES_MAX} bytes, without a slash, a control \
             character or two dots in a row"
        )
    })
}

pub(crate) fn run(mut options: Options) -> Result<(), Failure> {
    let mut snapshots = Snapshots::open(options.path())?;
    match options.action {
        Action::Create { name, how, .. } => match how.create(&mut snapshots, name)? {
            true => Ok(()),
            false => Err(Failure::new(format!(
                "the snapshot {name:?} exists already; choose another name, or delete it"
            ))),
        },
        Action::List { json, .. } => list(snapshots, json),
        Action::Delete { names, wait, .. } => {
            let all = snapshots.list()?;
            let find = |name: &SnapshotName| {
                // Older ones of that name are being deleted.
                all.iter().rfind(|it| it.spec.name == *name).copied().ok_or_else(|| {
                    Failure::new(format!(
                        "there is no snapshot {name:?}; see outrider snapshot list"
                    ))
                })
            };
            snapshots.delete(&names.iter().map(find).collect::<Result<Vec<_>, _>>()?, wait)
        }
        Action::Prune { prefix, keep, wait, .. } => {
            let mut all = snapshots.list()?;
            all.retain(|it| is_ready(it) && it.spec.name.as_str().starts_with(&prefix));
            if all.is_empty() {
                log::warn(&format!("no snapshot's name begins with {prefix:?}"));
            }
            expire(&mut snapshots, &all[..all.len().saturating_sub(keep)], wait)
        }
        Action::Auto { schedule, how, .. } => schedule.run(&mut snapshots, &how),
    }
}

/// Deletes snapshots that the caller has not named, and says which.
fn expire(snapshots: &mut Snapshots, old: &[Snapshot], wait: bool) -> Result<(), Failure> {
    snapshots.delete(old, wait)?;
    let lines = old.iter().flat_map(|it| ["deleted ", it.spec.name.as_str(), "\n"]);
    output::put(String::from_iter(lines).as_bytes())
}

/// A time as in `2027-01-31T23:59:59Z`.
fn show_time(time_s: i64) -> String {
    let time = UNIX_EPOCH + Duration::from_secs(time_s.clamp(0, TIME_MAX_S).cast_unsigned());
    humantime::format_rfc3339_seconds(time).to_string()
}

fn state_name(state: SnapshotState) -> &'static str {
    match state {
        SnapshotState::Creating => "creating",
        SnapshotState::Ready => "ready",
        SnapshotState::Closing => "closing",
        SnapshotState::Deleting => "deleting",
    }
}

fn list(mut snapshots: Snapshots, json: bool) -> Result<(), Failure> {
    let bytes = |blocks: u64| blocks.saturating_mul(BLOCK_BYTES as u64);
    let (all, held) = (snapshots.list()?, bytes(snapshots.space()?.blocks_held));
    let volume = snapshots.volume()?;
    let alone = blocks_held_alone(&volume, &all).inspect_err(|it| log::warn(&it.what)).ok();
    let frees = |it: &Snapshot| alone.as_ref()?.get(&it.era).copied().map(bytes);
    if json {
        let entries = all.iter().map(|it| {
            json!({
                "name": it.spec.name.as_str(),
                "id": it.era.0,
                "state": state_name(it.state),
                "created": it.spec.time_s,
                "private": it.spec.is_private,
                "views": Vec::from_iter(it.spec.views().iter().map(|dir| dir.0)),
                "seq": it.seq_stable.0,
                "bytes_exclusive": frees(it),
            })
        });
        let report = json!({ "bytes_held": held, "snapshots": Vec::from_iter(entries) });
        return output::show(&report, true);
    }
    if all.is_empty() {
        return output::put(b"no snapshots\n");
    }
    let mut rows = vec![output::heading(["NAME", "CREATED", "FREES", "STATE"])];
    rows.extend(all.iter().map(|it| {
        vec![
            it.spec.name.as_str().to_owned(),
            show_time(it.spec.time_s),
            frees(it).map_or("-".to_owned(), size::show),
            [state_name(it.state), if it.spec.is_private { ", private" } else { "" }].concat(),
        ]
    }));
    let mut text = String::new();
    output::table(&mut text, &rows);
    output::put(format!("{text}deleting all would free {}\n", size::show(held)).as_bytes())
}
