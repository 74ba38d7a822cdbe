//! `outrider scrub`: a rate-limited check of a volume in use, whose results go to the leader.
//!
//! # Invariants
//!
//! * The command does not write to the device. The leader rewrites the recoverable blocks.
//! * Only a complete check is recorded as a scrub. Bad blocks are reported in any case.
//! * On a volume with checksums, a scrub is complete only once it has verified all file data.
//! * With `--all`, a failure on one volume does not keep the others from being scrubbed.

use super::check;
use super::check::{check_with_progress, parse_rate};
use crate::admin::check::{CLEAN, Checked, ERRORS, OPERATIONAL_ERROR, Remedy};
use crate::admin::connection::Target;
use crate::admin::scrub::results::{self, MetadataScrub, Reported};
use crate::admin::scrub::{Request, data};
use crate::failure::Failure;
use crate::output;
use crate::volume::device::DeviceReader;
use clap::Args;
use outrider_core::format::wire::message::ScrubRecord;
use outrider_hosted::sys::host::clock_ms;
use outrider_hosted::sys::log;
use outrider_util::command;
use serde_json::Value;
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::time::Instant;

/// Exit code if nothing is lost, and the leader rewrites what is bad.
const CORRECTED: u8 = 1;

/// Check a volume in use, and have the leader heal bad blocks.
///
/// Runs the checks of `outrider check` at a limited rate. The leader rewrites each bad block whose
/// contents are available from other blocks, and `outrider status` shows the rest.
///
/// With --data, it then verifies the file data that has checksums, through a mount on this host. It
/// lists the paths and the bad ranges of each corrupt file. On a volume with checksums, only such a
/// scrub counts as complete for `outrider status`, and only once it has read all files.
///
/// Exit codes follow fsck(8): 0 clean, 1 nothing is lost and no repair is needed, 4 errors left, 8
/// the scrub failed or is incomplete.
///
/// With --all, the exit codes are ORed. A usage error gives 2. The rate is at least 64K.
#[derive(Debug, Args)]
// An operator's options follow those of the timer, and must be able to change them.
#[command(args_override_self = true)]
pub(crate) struct Options {
    /// Report as JSON.
    #[arg(long, conflicts_with_all = ["all", "min_age"])]
    json: bool,
    /// Read at most SIZE bytes per second.
    #[arg(long, value_name = "SIZE", default_value = "32M", value_parser = parse_rate)]
    rate: NonZeroU64,
    /// Also verify file data, and add its missing checksums. With --all, only on the volumes that
    /// have checksums.
    #[arg(long)]
    data: bool,
    /// Verify only the files from this inode number on.
    #[arg(long, value_name = "INO", requires = "data", conflicts_with_all = ["all", "min_age"])]
    from: Option<u64>,
    /// Add checksums only to files that have not changed in this time. A volume without the feature
    /// overwrite-checksums gets them only with this option.
    #[arg(long, value_name = "SECONDS", requires = "data")]
    #[arg(value_parser = outrider_hosted::duration::seconds)]
    add_idle: Option<u32>,
    /// Scrub every volume that is mounted on this host.
    #[arg(long, conflicts_with = "path")]
    all: bool,
    /// Skip a volume that any host has scrubbed in the last DAYS days. Its data is skipped only
    /// if a scrub with --data and this option has begun in that time.
    #[arg(long, value_name = "DAYS", value_parser = outrider_hosted::duration::days)]
    min_age: Option<u32>,
    /// A path in a mount, or the block device (path, LABEL=... or UUID=...) or image file.
    #[arg(required_unless_present = "all")]
    pub(super) path: Option<PathBuf>,
}

impl Options {
    fn request(&self) -> Request {
        let Options { json, rate, from, add_idle, all, min_age, .. } = *self;
        Request { json, rate, from, add_idle, all, min_age }
    }
}

pub(crate) fn run(options: &Options) -> Result<u8, Failure> {
    let failed = |failure| Failure { status: OPERATIONAL_ERROR, ..failure };
    if let Some(path) = &options.path {
        let target = Target::find(path).map_err(failed)?;
        return target.check_served().and_then(|()| scrub(options, &target)).map_err(failed);
    }
    let targets = Target::all_mounted().map_err(failed)?;

    // The data of one volume can take weeks, so all metadata comes first.
    let metadata = |target: &Target| {
        scrub_metadata(options, &target.device, &mut Value::Null)
            .unwrap_or_else(|failure| log_failure(&failure))
    };
    let statuses = Vec::from_iter(targets.iter().map(metadata));
    let data = |(target, status)| status | scrub_data(options, target, status, &mut Value::Null);
    Ok(targets.iter().zip(statuses).map(data).fold(CLEAN, |all, status: u8| all | status))
}

fn log_failure(failure: &Failure) -> u8 {
    log::command_error(&failure.what);
    OPERATIONAL_ERROR
}

fn scrub(options: &Options, target: &Target) -> Result<u8, Failure> {
    if options.data {
        // A refusal must not come after hours.
        data::open(&options.request(), target)?;
    }
    let mut value = Value::Null;
    let mut status = scrub_metadata(options, &target.device, &mut value)?;
    status |= scrub_data(options, target, status, &mut value);
    if options.json { output::show(&value, true).map(|()| status) } else { Ok(status) }
}

/// Does what `--data` asks for, like [`scrub_metadata`], which has returned `metadata_status`.
fn scrub_data(options: &Options, target: &Target, metadata_status: u8, value: &mut Value) -> u8 {
    let files = if options.data { data::open(&options.request(), target) } else { Ok(None) };
    let has_metadata = metadata_status & OPERATIONAL_ERROR == 0;
    let scrub = |files| data::scrub(&options.request(), &target.device, &files, has_metadata);
    match files.and_then(|files| files.map(scrub).transpose()) {
        Ok(Some((code, data))) => {
            value["data"] = data;
            code
        }
        Ok(None) => CLEAN,
        Err(failure) => log_failure(&failure),
    }
}

/// Returns the exit code, and prints the report or leaves its JSON in `value`.
fn scrub_metadata(options: &Options, device: &Path, value: &mut Value) -> Result<u8, Failure> {
    let reader = DeviceReader::open_with_retries(device)?;
    let (volume, name) = (reader.volume()?, reader.name());
    if options.request().skips(name, || results::last_metadata_scrub_ms(device))? {
        return Ok(CLEAN);
    }
    reader.check_up()?;
    let began = Instant::now();
    let mut checked = check_with_progress(device, Some(options.rate), false)?;
    let took_ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
    checked.await_quorum_blocks(&reader);
    let (errors, is_complete) = (checked.errors(), checked.is_complete());
    let record = ScrubRecord::new(clock_ms(), took_ms, u32::try_from(errors).unwrap_or(u32::MAX));
    let blocks = checked.bad_blocks();
    let scrub = MetadataScrub { record, corrupt_snapshots: checked.corrupt_snapshots(clock_ms()) };
    let reported = results::report(&reader, &volume, &blocks, is_complete.then_some(&scrub));
    reader.check_up()?;
    let reported = match reported {
        Ok(Reported::AllBut(left)) => Ok(left),
        Ok(Reported::Refuted(bad)) => {
            return Err(Failure::new(format!(
                "on this host, {bad}; the leader does not confirm that. Check this host's path to \
                 {name}, and scrub again"
            )));
        }
        Err(why) => Err(why),
    };
    if options.json {
        *value = check::value(device, &checked);
        value["duration_ms"] = took_ms.into();
        value["reported"] = reported.is_ok().into();
        value["blocks_unlisted"] = (*reported.as_ref().unwrap_or(&blocks.len())).into();
    } else {
        let text = check::text(device, &checked) + &outcome(device, &checked, &reported);
        let skipped = match (options.data, volume.has_checksums()) {
            (true, _) => "",
            (false, true) => "file data was not examined; use --data to verify it\n",
            (false, false) => {
                "file data was not examined; --data can verify it after outrider enable checksums\n"
            }
        };
        output::put((text + skipped).as_bytes())?;
    }
    let status = match checked.count(Remedy::Rewrite) + checked.count(Remedy::Unneeded) {
        _ if errors > 0 => ERRORS,
        0 => CLEAN,
        _ if reported == Ok(0) => CORRECTED,
        _ => ERRORS,
    };
    Ok(if is_complete { status } else { status | OPERATIONAL_ERROR })
}

/// The lines that say what the leader does, and what is left to the operator.
fn outcome(device: &Path, checked: &Checked, reported: &Result<usize, String>) -> String {
    match reported {
        Err(why) => format!("the leader was not told: {why}\n{}", check::advice(device, checked)),
        Ok(_) if checked.errors() > 0 => check::advice(device, checked),
        Ok(0) if checked.count(Remedy::Rewrite) == 0 => check::advice(device, checked),
        Ok(0) => format!(
            "nothing is lost: the leader is rewriting the bad blocks; see {status}\n",
            status = command!("outrider status {}", device)
        ),
        Ok(left) => format!(
            "nothing is lost, but the leader had no room for {left} of the bad blocks; scrub again \
             when {status} lists none\n",
            status = command!("outrider status {}", device)
        ),
    }
}
