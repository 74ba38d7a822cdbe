//! The problems that nodes have [reported](outrider_core::format::incident).
//!
//! Some faults, such as a lost write, cannot be observed later, so a node reports each as an
//! *incident*. This module decides which of them still degrade the volume, and describes them. See
//! `docs/recover/incidents.md`.
//!
//! # Invariants
//!
//! * A loss is a problem until it is accepted. Any other incident is one for [`RECENT`], or until
//!   it is accepted.
//! * An incident without a believable time counts as recent.

use super::names::{Names, duration, plain};
use super::observations::Observations;
use crate::admin::age::Age;
use crate::admin::leader_status::LeaderStatus;
use crate::admin::snapshots::is_ready;
use crate::volume::metadata::paths::Paths;
use outrider_core::format::incident::{Incident, IncidentKind, IncidentList};
use outrider_util::command;
use outrider_util::plural::plural;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

/// The time for which an incident that is no loss keeps the volume degraded.
const RECENT: Duration = Duration::from_mins(10);

/// The paths of the files that the incidents name.
pub(crate) fn paths(device: &Path, list: &IncidentList) -> BTreeMap<u64, String> {
    let mut paths = Paths::new(device);
    let files = list.iter().flat_map(Incident::files);
    files.filter_map(|ino| Some((ino.0, paths.of(ino)?))).collect()
}

/// The time since the last incident of an entry, if that is known.
fn age(incident: &Incident, clock_ms: u64) -> Option<Duration> {
    let time_ms = Some(incident.last_ms.get()).filter(|ms| *ms > 0)?;
    Age::of_ms(time_ms, clock_ms).past()
}

/// Whether an entry keeps the volume degraded.
pub(crate) fn is_open(incident: &Incident, clock_ms: u64) -> bool {
    let is_recent = age(incident, clock_ms).is_none_or(|age| age < RECENT);
    // The policy says how long a replica may fail.
    incident.is_loss() || is_recent && incident.kind() != Some(IncidentKind::ReplicaError)
}

pub(crate) fn kind_name(incident: &Incident) -> &'static str {
    incident.kind().map_or("unknown", IncidentKind::name)
}

/// The condition under which a kind is shown. `None` is a kind of a later version.
pub(crate) fn condition_name(kind: Option<IncidentKind>) -> &'static str {
    match kind {
        Some(
            IncidentKind::LostWrite
            | IncidentKind::LostChanges
            | IncidentKind::LostJournal
            | IncidentKind::LostIncidents,
        )
        | None => "data-lost",
        Some(IncidentKind::LostMetadata | IncidentKind::ScrubErrors) => "metadata-lost",
        Some(IncidentKind::CorruptSnapshots) => "snapshot-corrupt",
        Some(IncidentKind::FailedIo) => "path-failing",
        Some(IncidentKind::FailedCall) => "calls-failing",
        Some(IncidentKind::ArchiverError) => "archiver-failing",
        Some(IncidentKind::ReplicaError) => "replica-behind",
        Some(IncidentKind::UnconfirmedData) => "data-unconfirmed",
        Some(IncidentKind::Error) => "node-error",
    }
}

/// The hosts of an entry, if any is known.
pub(crate) fn hosts(incident: &Incident) -> Option<String> {
    let others = if incident.flags & Incident::MORE_HOSTS == 0 { "" } else { " and others" };
    Some(plain(incident.host())).filter(|host| !host.is_empty()).map(|host| host + others)
}

/// The files of an entry, if any is known.
pub(crate) fn files(incident: &Incident, names: &Names) -> Option<String> {
    let others = if incident.flags & Incident::MORE_FILES == 0 { "" } else { ", and others" };
    let known = Vec::from_iter(incident.files().map(|ino| names.file(ino.0)));
    (!known.is_empty()).then(|| known.join(", ") + others)
}

/// The last message of an entry, which may have been cut.
pub(crate) fn message(incident: &Incident) -> String {
    let is_cut = incident.text().len() == incident.text.len();
    plain(incident.text()) + if is_cut { "..." } else { "" }
}

/// What an entry stands for, with its host, time and files.
fn describe(incident: &Incident, seen: &Observations<'_>) -> String {
    let text = message(incident);
    let (what, unit) = match incident.kind() {
        Some(IncidentKind::LostWrite) => ("has lost acknowledged writes", "time"),
        Some(IncidentKind::LostChanges) => ("may have lost unsynced changes", "time"),
        Some(IncidentKind::LostJournal) => ("has lost its last syncs", "time"),
        Some(IncidentKind::FailedIo) => ("has failed to use the device", "time"),
        Some(IncidentKind::FailedCall) => ("has failed calls with EIO", "call"),
        Some(IncidentKind::ArchiverError) => ("has an archiver that cannot work", "report"),
        Some(IncidentKind::ReplicaError) => ("has failed an update", "time"),
        Some(IncidentKind::UnconfirmedData) => {
            ("has given interrupted overwrites new checksums", "range")
        }
        Some(IncidentKind::Error) => ("has logged an error", "error"),
        Some(
            IncidentKind::LostMetadata
            | IncidentKind::ScrubErrors
            | IncidentKind::LostIncidents
            | IncidentKind::CorruptSnapshots,
        )
        | None => ("has reported a loss", "time"),
    };
    let mut line = format!("{} {what}", hosts(incident).unwrap_or_else(|| "a node".to_owned()));

    line += &match age(incident, seen.clock_ms) {
        Some(age) => format!(" {} ago", duration(age.max(Duration::from_secs(1)))),
        None => " at an unknown time".to_owned(),
    };
    if incident.count > 1 {
        line += &format!(" ({} so far)", plural(incident.count.get(), unit));
    }
    if let Some(files) = files(incident, &seen.names) {
        line += &format!(", in {files}");
    }

    let is_told_by_kind = matches!(
        incident.kind(),
        Some(IncidentKind::LostWrite | IncidentKind::FailedIo | IncidentKind::FailedCall)
    );
    if is_told_by_kind || text.is_empty() { line } else { format!("{line}: \"{text}\"") }
}

/// Describes the open entries of these kinds. `None` is a kind of a later version.
fn problems(seen: &Observations<'_>, kinds: &[Option<IncidentKind>], remedy: &str) -> Vec<String> {
    let is_meant =
        |incident: &&Incident| kinds.contains(&incident.kind()) && is_open(incident, seen.clock_ms);
    let problem = |incident: &Incident| {
        let accept = format!(
            "`{accept}`",
            accept = command!("outrider incidents accept {} {}", seen.device, kind_name(incident))
        );
        let end = if incident.is_loss() || age(incident, seen.clock_ms).is_none() {
            format!("run {accept}")
        } else {
            format!("wait {}, or run {accept}", duration(RECENT))
        };
        format!("{}; {remedy}. Then {end}", describe(incident, seen))
    };
    seen.health.incidents.iter().filter(is_meant).map(problem).collect()
}

/// The losses of file data and of changes.
pub(super) fn data_lost(seen: &Observations<'_>) -> Vec<String> {
    let remedy = "check the device and its free space, and check or restore the files";
    let mut all = problems(seen, &[Some(IncidentKind::LostWrite)], remedy);

    let kinds = [Some(IncidentKind::LostChanges), Some(IncidentKind::LostJournal), None];
    let remedy = "see that host's log, and check the files that its programs were changing";
    all.extend(problems(seen, &kinds, remedy));

    let remedy = "check the device, and search the hosts' logs for losses";
    all.extend(problems(seen, &[Some(IncidentKind::LostIncidents)], remedy));
    all
}

/// The snapshots that have lost items, as far as they still exist.
pub(super) fn corrupt_snapshots(seen: &Observations<'_>, leader: &LeaderStatus) -> Option<String> {
    let incident = seen.health.incidents.find(IncidentKind::CorruptSnapshots)?;
    let Ok(all) = &leader.snapshots else {
        return Some(message(incident));
    };

    let corrupt =
        all.iter().filter(|snapshot| is_ready(snapshot) && incident.names_snapshot(snapshot));
    let names = Vec::from_iter(corrupt.map(|snapshot| snapshot.spec.name.as_str()));
    let subject = match names[..] {
        [] => return None,
        [only] => format!("the snapshot {only} has"),
        [oldest, .., newest] => format!("{} snapshots from {oldest} to {newest} have", names.len()),
    };

    let remedy = match names[..] {
        _ if incident.flags & Incident::MORE_FILES != 0 => {
            let check = command!("outrider check {}", seen.device);
            format!("delete those that `{check}` names, because the others are sound")
        }
        [only] => {
            format!("run `{}`", command!("outrider snapshot delete {} {}", seen.device, only))
        }
        _ => format!(
            "delete those that `{}` marks",
            command!("outrider snapshot list {}", seen.device)
        ),
    };
    Some(format!(
        "{subject} lost items, so some files there give EIO; copy what you need, and {remedy}"
    ))
}

/// The hosts that cannot use the device.
pub(super) fn path_failing(seen: &Observations<'_>) -> Vec<String> {
    problems(seen, &[Some(IncidentKind::FailedIo)], "repair that host's path to the device")
}

/// The hosts whose programs have got EIO for no other known reason.
pub(super) fn calls_failing(seen: &Observations<'_>) -> Vec<String> {
    let remedy = "see that host's log, and restart the programs that have failed";
    problems(seen, &[Some(IncidentKind::FailedCall)], remedy)
}

/// The archivers that cannot work.
pub(super) fn archiver_failing(seen: &Observations<'_>) -> Vec<String> {
    problems(seen, &[Some(IncidentKind::ArchiverError)], "see `outrider archive status`")
}

/// The data that has been taken on trust after a crash or a failed write.
pub(super) fn data_unconfirmed(seen: &Observations<'_>) -> Vec<String> {
    let remedy = "that is usual after a crash; if the device is suspect too, check those files";
    problems(seen, &[Some(IncidentKind::UnconfirmedData)], remedy)
}

/// The errors that have no condition of their own.
pub(super) fn node_errors(seen: &Observations<'_>) -> Vec<String> {
    problems(seen, &[Some(IncidentKind::Error)], "follow the advice in that host's log")
}

/// An entry as JSON.
pub(crate) fn value(incident: &Incident, names: &Names, clock_ms: u64) -> Value {
    let time = |ms: u64| Some(ms).filter(|ms| *ms > 0);
    let file = |ino: u64| json!({ "ino": ino, "path": names.paths.get(&ino) });
    json!({
        "kind": kind_name(incident),
        "loss": incident.is_loss(),
        "open": is_open(incident, clock_ms),
        "host": Some(plain(incident.host())).filter(|host| !host.is_empty()),
        "more_hosts": incident.flags & Incident::MORE_HOSTS != 0,
        "count": incident.count.get(),
        "first_ms": time(incident.first_ms.get()),
        "last_ms": time(incident.last_ms.get()),
        "files": incident.files().map(|ino| file(ino.0)).collect::<Value>(),
        "more_files": incident.flags & Incident::MORE_FILES != 0,
        "text": plain(incident.text()),
    })
}
