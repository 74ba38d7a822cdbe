//! The part of a scrub that verifies file data, through a mount.
//!
//! # Invariants
//!
//! * Files are found in the data feed, so no rename hides one, and they need no name.
//! * `--min-age` has a time of its own here, so a scrub of the metadata alone suppresses nothing.
//! * Such a scrub can take weeks, so it records its position. Other hosts leave the data to it
//!   meanwhile, and the next one continues there after an interruption.
//! * The volume learns of a complete scrub only if no file was left out, and its findings are
//!   stored. One that was continued counts.
//! * A file in the list of bad data gets no checksums, and leaves the list once it is found sound.

use super::results::{last_metadata_scrub_ms, report_data};
use super::snapshots;
use crate::admin::bad_data::BadData;
use crate::admin::check::{CLEAN, OPERATIONAL_ERROR};
use crate::admin::checksums::digests::Digests;
use crate::admin::checksums::pass::{self, Inodes, Pass, Unverifiable, failure};
use crate::admin::checksums::{Files, Found};
use crate::admin::connection::Target;
use crate::admin::scrub::Request;
use crate::admin::snapshot_files;
use crate::admin::snapshots::ready;
use crate::daemon::mount::existing::hides_snapshots;
use crate::failure::Failure;
use crate::output;
use crate::volume::device::{DeviceReader, system_error};
use crate::volume::metadata::reader::Volume;
use outrider_api::{Error, Feed, Position, ROOT, XattrMode};
use outrider_core::format::bad_data::BadRange;
use outrider_hosted::sys::escape::plain;
use outrider_hosted::sys::host::clock_ms;
use outrider_hosted::sys::log;
use outrider_hosted::sys::mountinfo::{containing_mount, mounts};
use serde_json::Value;
use std::path::Path;
use std::time::{Duration, Instant};

/// The root's attribute for scrubs with `--min-age`: a time in ms since 1970, followed by an inode
/// number if the last one has not finished.
const RECORD_XATTR: &str = "scoutfs.hide.outrider.data_scrub";
/// A scrub renews that record this often. It counts as interrupted after `RUNNING_MS`.
const RECORD_INTERVAL: Duration = Duration::from_secs(600);
const RUNNING_MS: u64 = 3_600_000;
/// Less than the time between two runs of the daily timer: 20 hours.
const SAME_RUN_MS: u64 = 72_000_000;

/// The mount to read through. `None` for a volume whose data `--all` leaves out.
pub(crate) fn open(request: &Request, target: &Target) -> Result<Option<Files>, Failure> {
    let Target { device, mounted } = target;
    let open = |at: &Path| pass::open(at, Some(request.rate)).map(Some);
    if let Some(at) = mounted.as_deref().filter(|_| !request.all) {
        return open(at);
    }
    let source = device.canonicalize().unwrap_or_else(|_| device.clone());
    let mut table = mounts().map_err(|error| system_error(device, "find the mount of", &error))?;
    table.retain(|it| it.is_outrider() && it.source == source && it.root == Path::new("/"));
    let why = match table.iter().max_by_key(|it| (it.is_writable, !hides_snapshots(it))) {
        _ if !DeviceReader::open_with_retries(device)?.volume()?.has_checksums() => {
            "outrider enable checksums"
        }
        Some(mount) => return open(&mount.path),
        None => "a mount of the whole volume on this host",
    };
    let line = format!("the data of {} is not verified; that needs {why}", plain(device.display()));
    match request.all {
        true => output::put(format!("{line}\n").as_bytes()).map(|()| None),
        false => Err(Failure::new(line)),
    }
}

/// The warning for a mount that does not show all snapshots.
fn omitted_snapshots(device: &Path, files: &Files) -> Result<Option<String>, Failure> {
    if shows_all_snapshots(device, files) {
        return Ok(None);
    }

    let (at, name) = (files.volume.path(), plain(files.volume.path().display()));
    if snapshot_files::are_hidden(&files.volume) {
        return Ok(Some(format!(
            "no snapshot is verified, because a real entry .snapshots in {name} hides them; \
             rename it"
        )));
    }
    let table = mounts().map_err(|error| system_error(at, "find the mount of", &error))?;
    Ok(containing_mount(&table, at).is_some_and(hides_snapshots).then(|| {
        format!("the snapshots that -o snapdir hides in {name} are not verified; use another mount")
    }))
}

/// Returns the exit code and the JSON. `has_metadata` says that all metadata was scrubbed lately.
pub(crate) fn scrub(
    request: &Request,
    device: &Path,
    files: &Files,
    has_metadata: bool,
) -> Result<(u8, Value), Failure> {
    let (volume, failure) = (&files.volume, failure(files.volume.path()));
    let name = format!("the data of {}", plain(volume.path().display()));
    let stored = request.min_age.and_then(|_| volume.getxattr(ROOT, RECORD_XATTR).ok()?);
    let stored = String::from_utf8(stored.unwrap_or_default()).unwrap_or_default();
    let mut numbers = stored.split(' ').map_while(|word| word.parse::<u64>().ok());
    let (last_ms, position, began_ms) = (numbers.next(), numbers.next(), clock_ms());
    let last_ms = last_ms.filter(|ms| position.is_none() || began_ms.abs_diff(*ms) < RUNNING_MS);

    // Only a mount that can complete a scrub repeats one that has not counted.
    let omission = omitted_snapshots(device, files)?;
    let is_repeated = |ms: &u64| omission.is_none() && is_due_again(device, *ms);
    if request.skips(&name, || last_ms.filter(|ms| !is_repeated(ms)))? {
        return Ok((CLEAN, Value::Null));
    }
    if let Some(warning) = &omission {
        log::warn(warning);
    }
    let mut records = request.min_age.is_some();
    let mut record = |text: String| {
        if records
            && let Err(error) = volume.setxattr(ROOT, RECORD_XATTR, text.as_bytes(), XattrMode::Any)
        {
            log::warn(&format!("other hosts will scrub {name} too: {error}"));
            records = false;
        }
        records
    };
    let from = request.from.or(position).unwrap_or(0);
    let mut recorded_at = Instant::now();
    // Without a record of its own, a daily timer would read all data every day.
    if !record(format!("{began_ms} {from}")) && request.skips(&name, || earlier_scrub_ms(device))? {
        return Ok((CLEAN, Value::Null));
    }
    let inodes = list(files, from).map_err(&failure)?;
    let mut pass = Pass::new(request.json);
    let known = Digests::new();
    let bad_data = BadData::open(device).inspect_err(|failure| log::warn(&failure.what)).ok();
    let listed = bad_data.as_ref().map(|list| &list.entries);
    // Without marks, a file that is still overwritten would soon lose its new checksums.
    let has_marks = DeviceReader::open_with_retries(device)?.volume()?.has_marks();
    let add_idle = request.add_idle.or(has_marks.then_some(0));
    let work = |ino, found: &mut Found| {
        files.scrub(ino, &known, found)?;
        let is_sound = found.is_sound() && listed.is_some_and(|it| !it.contains_key(&ino));
        let idle_s = add_idle.filter(|_| found.needs_adding() && is_sound);
        match idle_s.map(|_| files.add(ino, None, idle_s, found)) {
            None | Some(Err(Error::ReadOnly | Error::NoSpace)) => Ok(()),
            Some(result) => result,
        }
    };
    let mut on_progress = |at| {
        if recorded_at.elapsed() >= RECORD_INTERVAL {
            record(format!("{} {at}", clock_ms()));
            recorded_at = Instant::now();
        }
    };
    pass.run(files, &inodes, work, &mut on_progress)?;
    snapshots::scrub(device, files, &known, &mut pass, from, on_progress)?;

    let warn = |failure: &Failure| log::warn(&failure.what);
    let mut are_findings_stored = pass.bad_ranges().is_empty();
    if let Some(list) = bad_data {
        let sound = pass.verify_listed(files, &list, Unverifiable::Stays, |ino| ino.0 >= from)?;
        let is_whole = from == 0 && !pass.has_failures() && omission.is_none();
        list.release(&sound).unwrap_or_else(|failure| warn(&failure));
        are_findings_stored |= record_bad(device, &list, &pass, is_whole).inspect_err(warn).is_ok();
    }
    record(began_ms.to_string());
    files.sync().map_err(failure)?;

    let has_all_files =
        request.from.unwrap_or(0) == 0 && !pass.has_failures() && omission.is_none();
    if has_metadata && has_all_files && are_findings_stored {
        report_data(device).unwrap_or_else(|failure| warn(&failure));
    }
    pass.finish(OPERATIONAL_ERROR)
}

/// Whether a scrub of the data that began at this time has not counted as complete, as after a
/// failure or a failover, and has waited long enough for its repetition.
fn is_due_again(device: &Path, began_ms: u64) -> bool {
    const RETRY_MS: u64 = 5 * 24 * 3600 * 1000;
    let stored = Volume::open(device).and_then(|volume| volume.admin_state());
    began_ms.saturating_add(RETRY_MS) < clock_ms()
        && stored.is_ok_and(|stored| stored.scrubbed_ms.saturating_add(RETRY_MS) < began_ms)
}

/// Whether the mount is known to show each snapshot of the volume, whatever its options.
fn shows_all_snapshots(device: &Path, files: &Files) -> bool {
    let all = Volume::open(device).and_then(|volume| ready(&volume));
    let (Ok(all), Ok(tops)) = (all, snapshot_files::tops(&files.volume)) else { return false };
    all.iter()
        .all(|snapshot| tops.iter().any(|(_, path)| path.ends_with(snapshot.spec.name.as_str())))
}

/// The end of the last scrub of the metadata, unless that may belong to this run.
fn earlier_scrub_ms(device: &Path) -> Option<u64> {
    last_metadata_scrub_ms(device).filter(|ms| ms.saturating_add(SAME_RUN_MS) < clock_ms())
}

/// Adds a scrub's findings to the list. If all of a whole scrub fit, no file is unlisted any more.
fn record_bad(device: &Path, list: &BadData, pass: &Pass, is_whole: bool) -> Result<(), Failure> {
    list.record(pass.bad_ranges())?;
    let listed = BadData::open(device)?.entries;
    let fits = |it: &BadRange| *it != BadRange::MORE_FILES && listed.contains_key(&it.ino);
    match is_whole && pass.bad_ranges().iter().all(fits) {
        true => list.forget(&[BadRange::MORE_FILES.ino]),
        false => Ok(()),
    }
}

/// The regular files from this inode on, except those that another host has yet to commit.
fn list(files: &Files, from: u64) -> Result<Inodes, Error> {
    files.sync()?;
    let (mut inodes, mut first) = (Inodes::default(), Position::FIRST);
    let mut insert = |entries: &[Position]| {
        entries.iter().filter(|it| it.ino.0 >= from).for_each(|it| inodes.insert(it.ino));
    };
    loop {
        let page = files.volume.changes(Feed::Data, first, Position::LAST)?;
        first = page.resume_after().next().ok_or(Error::Malformed)?;
        insert(&page.entries);
        if page.end {
            break;
        }
    }
    // A file that hosts write in turn can move back to an unstable page that was already read.
    for _ in 0..3 {
        insert(&files.volume.unstable_changes(Feed::Data, first)?);
    }
    Ok(inodes)
}
