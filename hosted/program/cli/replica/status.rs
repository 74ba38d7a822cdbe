//! `outrider replica status`.
//!
//! The command reads only the replica, so it also works after the source is lost. Its table is made
//! from the fields of the JSON report. See `docs/protect/replicas.md`.

use super::files::Report;
use crate::admin::age::Age;
use crate::admin::snapshots::{now_s, show_time};
use crate::failure::Failure;
use crate::health::names::duration;
use crate::volume::device::uuid;
use crate::volume::exclusive::holders::users;
use crate::volume::offline::replica::last_error::LastError;
use crate::volume::offline::replica::{Found, find, no_replica};
use crate::{output, size};
use clap::Args;
use humantime::format_duration;
use outrider_hal::BLOCK_BYTES;
use outrider_hosted::duration;
use outrider_hosted::sys::escape::plain;
use outrider_util::plural::plural;
use serde_json::{Value, json};
use std::path::PathBuf;
use std::time::Duration;

/// Show what a replica has, and how far it is behind.
///
/// The command reads only the replica, and works during an update. The exit code is 1 if the
/// replica has no complete state, if that is older than --max-age or dated in the future, or if
/// outrider replica verify has left differences.
#[derive(Debug, Args)]
pub(super) struct Options {
    /// The replica: a block device or an image file.
    replica: PathBuf,
    /// The greatest age of a state that is in order, such as 1h.
    #[arg(long, value_name = "TIME", value_parser = duration::seconds)]
    max_age: Option<u32>,
    /// Report as JSON.
    #[arg(long)]
    json: bool,
}

/// The problem of a replica whose state has a date that lies this far ahead.
pub(super) fn dated_in_the_future(lead: Duration) -> String {
    format!(
        "its state is dated {} in the future, so its age is unknown; synchronize the clocks of \
         this host and of the source with NTP, and run outrider replica sync",
        duration(lead)
    )
}

/// The first reason for the exit code 1, if there is any. `age` is that of the replica's base.
fn problem(
    options: &Options,
    age: Option<Age>,
    has_bad_super: bool,
    differing: u64,
) -> Option<String> {
    let max_age = options.max_age.map(|max_s| Duration::from_secs(max_s.into()));
    match age {
        None => Some("it has no complete state yet; run outrider replica sync".to_owned()),
        Some(_) if has_bad_super => {
            Some("its super block is bad; run outrider replica verify --fix".to_owned())
        }
        Some(Age::Future(lead)) => Some(dated_in_the_future(lead)),
        Some(Age::Past(age)) if max_age.is_some_and(|max| age > max) => {
            Some(format!("it is {} behind; run outrider replica sync", format_duration(age)))
        }
        Some(_) if differing > 0 => Some(format!(
            "it has {}; run outrider replica verify",
            plural(differing, "differing block")
        )),
        Some(_) => None,
    }
}

/// Returns the exit code.
pub(super) fn run(options: &Options) -> Result<u8, Failure> {
    let path = &options.replica;
    let Found { volume, state, has_bad_super, bad_files, .. } =
        find(path)?.ok_or_else(|| no_replica(path))?;
    let record = state.record();
    let base = state.base().map(|base| &base.spec);
    let age = base.map(|base| Age::of_s(base.time_s, now_s()));
    let differing = state.differing_blocks();
    let bytes_left = record.update.blocks_left.get().saturating_mul(BLOCK_BYTES as u64);
    let problem = problem(options, age, has_bad_super, differing);

    let last_error = LastError::of(path, &volume, &state);

    let time = |time_s: i64| match time_s {
        0 => Value::Null,
        _ if options.json => time_s.into(),
        _ => show_time(time_s).into(),
    };
    let mut files = Report::new(path, &volume)?;
    files.add(&bad_files.unwrap_or_default(), "bad", "has bad or doubtful data on the replica");
    let names = Vec::from_iter(state.listed().iter().map(|snapshot| snapshot.spec.name.as_str()));
    let report = json!({
        "replica": path.display().to_string(),
        "problem": problem,
        "uuid": uuid(&volume).to_string(),
        "label": volume.label(),
        "snapshot": base.map(|base| base.name.as_str()),
        "created": base.map(|base| time(base.time_s)),
        "behind_seconds": age.and_then(Age::past).map(|age| age.as_secs()),
        "snapshots": names,
        "pending": state.pending().last().map(|goal| goal.spec.name.as_str()),
        "bytes_left": bytes_left,
        "verified": time(record.verify.ended_s.get()),
        "blocks_differing": differing,
        "blocks_accepted": record.accepted_blocks.get(),
        "accepted": time(record.accepted_s.get()),
        "last_error": last_error.as_ref().map(|error| &error.what),
        "last_error_time": last_error.as_ref().map(|error| time(error.time_s)),
        "early_deletion": time(state.early_deletion_s()),
        "owner": state.owner_name(),
        "used_by": users(path),
    });
    if options.json {
        return output::show(&files.extend(report), true).map(|()| problem.is_some().into());
    }

    let field = |name: &str| report[name].as_str().map(plain);
    let at = |what: Option<String>, time| Some(format!("{}: {}", field(time)?, what?));
    let accepted = plural(record.accepted_blocks.get(), "bad block") + " of the source";
    let state = age.map(|age| match age {
        Age::Past(age) => format!("{} behind", format_duration(age)),
        Age::Future(_) => "in the future".to_owned(),
    });
    let snapshots =
        field("snapshot").map(|newest| format!("{}, the newest is {newest}", names.len()));
    let rows = [
        ("volume", Some(format!("{} {}", uuid(&volume), plain(volume.label())))),
        ("state", at(state, "created")),
        ("snapshots", snapshots),
        ("update", field("pending").map(|_| format!("{} left to fetch", size::show(bytes_left)))),
        ("verified", field("verified").or(Some("not completely".to_owned()))),
        ("accepted", at(Some(accepted), "accepted")),
        ("history", at(Some("clones were deleted for lack of space".to_owned()), "early_deletion")),
        ("last error", at(field("last_error"), "last_error_time")),
        ("updated by", field("owner")),
        ("in use by", field("used_by")),
    ];

    let row = |(name, value): (&str, Option<String>)| Some(vec![format!("{name}:"), value?]);
    let verdict = problem.as_deref().unwrap_or("the replica has a complete state");
    let mut text = format!("{}: {verdict}\n", plain(path.display()));
    output::table(&mut text, &Vec::from_iter(rows.into_iter().filter_map(row)));
    text += files.text();
    output::put(text.as_bytes()).map(|()| problem.is_some().into())
}
