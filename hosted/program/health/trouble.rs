//! The problems that mounts report to the leader: stalled work, and calls that lack space.
//!
//! The leader cannot see a request that is stuck inside a mount. So each mount sends it a *report*,
//! a [`TroubleRecord`], which has the number of cases of each kind and the details of one. A
//! *refusal* is a call that failed with ENOSPC. See `docs/reference/conditions.md`.

use super::names::{Names, duration, plain};
use super::observations::Observations;
use super::space::held;
use crate::admin::leader_status::LeaderStatus;
use crate::volume::metadata::paths::{Paths, describe};
use outrider_core::format::Ino;
use outrider_core::format::wire::message::TroubleRecord;
use outrider_core::lock::{LockName, Scope};
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

/// The last remedy for a mount that makes no progress.
const ABORT: &str = "on that host, save `outrider doctor --report FILE` for a bug report, run \
                     `outrider umount -f`, and mount again";

/// The paths of the inodes that the reports name.
pub(crate) fn paths(device: &Path, answer: &LeaderStatus) -> BTreeMap<u64, String> {
    let inodes = |report: &TroubleRecord| {
        [report.request_ino.get(), report.refusal_ino.get(), locked_inode(report).unwrap_or(0)]
    };
    let mut paths = Paths::new(device);
    let named = answer.troubles.iter().flat_map(inodes).filter(|ino| *ino > 0);
    named.filter_map(|ino| Some((ino, paths.of(Ino(ino))?))).collect()
}

/// The inode of the stalled revocation: the only one of its lock, or that of the stalled request.
fn locked_inode(report: &TroubleRecord) -> Option<u64> {
    let lock = LockName::parse(&report.lock.into()).ok()?;
    let ino = report.request_ino.get();
    if let Scope::Inode(only) = lock.scope() {
        return Some(only.0);
    }
    (ino > 0 && lock == LockName::inode(Ino(ino))).then_some(ino)
}

/// The reports of the connected clients, with their names.
fn reports<'a>(
    names: &Names,
    answer: &'a LeaderStatus,
) -> impl Iterator<Item = (String, &'a TroubleRecord)> {
    answer.troubles.iter().filter_map(|report| {
        let client = answer.clients.iter().find(|record| record.client == report.client)?;
        client.is_connected().then(|| (names.client(client), report))
    })
}

/// A name in a report, which is padded with zeros.
fn word(field: &[u8]) -> String {
    plain(field.split(|byte| *byte == 0).next().unwrap_or_default())
}

fn time(ms: u32) -> String {
    duration(Duration::from_millis(ms.into()))
}

/// The part of a text that names a file. Inode 0 means that there is none.
fn on_file(names: &Names, ino: u64) -> String {
    if ino == 0 { String::new() } else { format!(" on {}", names.file(ino)) }
}

/// The part of a text that counts the stalled cases, if the described one is not alone.
fn others(count: u32) -> String {
    if count > 1 { format!(" ({count} are stalled)") } else { String::new() }
}

/// The longest stalled request of each mount.
pub(super) fn requests(seen: &Observations<'_>, answer: &LeaderStatus) -> Vec<String> {
    let describe = |(client, report): (String, &TroubleRecord)| {
        let awaited = word(&report.awaited);
        // A mount can also wait for a lock that it is giving up itself.
        let mut waits = answer.waits.iter().filter(|wait| wait.waiter == report.client);
        let is_blocked = waits.any(|wait| wait.holder != 0 && wait.holder != report.client);
        let remedy = match awaited.as_str() {
            "lock" if is_blocked => "check the client that holds the lock",
            "fence" => "fence the evicted client",
            "space" | "inode-numbers" => "free some space, and see the leader's log",
            "data-io" | "metadata-read" | "sync" | "transaction" | "lease" => {
                "check that host's path to the device, and the logs of its kernel and of the leader"
            }
            _ => ABORT,
        };
        let process =
            if report.pid == 0 { String::new() } else { format!(" by pid {}", report.pid) };
        format!(
            "{client} has made no progress for {} with a request{}: {}{}{process}, waiting for \
             \"{awaited}\"; {remedy}",
            time(report.request_ms.get()),
            others(report.requests.get()),
            word(&report.operation),
            on_file(&seen.names, report.request_ino.get()),
        )
    };
    reports(&seen.names, answer).filter(|(_, report)| report.requests != 0).map(describe).collect()
}

/// The longest stalled revocation of each mount.
pub(super) fn revocations(seen: &Observations<'_>, answer: &LeaderStatus) -> Vec<String> {
    let describe = |(client, report): (String, &TroubleRecord)| {
        // The lock of a group has no path, but a mount that waits for it knows its file.
        let mut waits = answer.waits.iter().filter(|wait| wait.name == report.lock);
        let subject = locked_inode(report)
            .map(|ino| seen.names.file(ino))
            .or_else(|| waits.find_map(|wait| seen.names.wait_paths.path(wait).cloned()))
            .or_else(|| LockName::parse(&report.lock.into()).ok().map(describe));
        format!(
            "{client} has made no progress for {} with a revocation{}: the lock of {}, in the \
             phase \"{}\"; check that host's path to the device. If that works, then {ABORT}",
            time(report.revocation_ms.get()),
            others(report.revocations.get()),
            subject.as_deref().unwrap_or("unknown items"),
            word(&report.phase),
        )
    };
    reports(&seen.names, answer)
        .filter(|(_, report)| report.revocations != 0)
        .map(describe)
        .collect()
}

/// The mounts whose calls keep failing with ENOSPC.
pub(super) fn refusals(seen: &Observations<'_>, answer: &LeaderStatus) -> Vec<String> {
    let describe = |(client, report): (String, &TroubleRecord)| {
        format!(
            "{client} has failed {} calls for lack of space, the last {} ago{}: delete files, or \
             enlarge the device and run `outrider resize`{}",
            report.refusals,
            time(report.refusal_ms.get()),
            on_file(&seen.names, report.refusal_ino.get()),
            held(answer),
        )
    };
    reports(&seen.names, answer).filter(|(_, report)| report.refusals != 0).map(describe).collect()
}
