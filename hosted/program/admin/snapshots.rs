//! The list of a volume's snapshots.
//!
//! The leader lists them in all states, and the device shows the ready ones without a leader. The
//! modules below create, hold, compare and delete them. See `docs/internals/storage/snapshots.md`.

pub(crate) mod auto;
pub(crate) mod create;
pub(crate) mod diff;
pub(crate) mod for_replica;
pub(crate) mod holds;
pub(crate) mod replicas;
pub(crate) mod requests;
pub(crate) mod retention;
pub(crate) mod schedule;
pub(crate) mod space;

use super::connection::{AdminConnection, LEADER_TIMEOUT};
use crate::failure::Failure;
use crate::volume::metadata::reader::Volume;
use outrider_core::format::Ino;
use outrider_core::format::snapshots::{
    InoKind, SNAPSHOTS_MAX, Snapshot, SnapshotName, SnapshotState,
};
use outrider_core::format::wire::ErrorCode;
use outrider_core::format::wire::message::{ClientRequest, ServerAnswer};
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The last second of the year 9999.
const TIME_MAX_S: i64 = 253_402_300_799;

/// Whether mounts show it.
pub(crate) fn is_ready(snapshot: &Snapshot) -> bool {
    snapshot.state == SnapshotState::Ready
}

/// Whether a file of a mount is live, in a snapshot, or a `.snapshots`.
pub(crate) fn kind_of(file: &Metadata) -> InoKind {
    InoKind::of(Ino(file.ino()))
}

/// This host's time, as a snapshot records it.
pub(crate) fn now_s() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_secs().cast_signed())
}

/// The leader's snapshots in all states, oldest first.
pub(crate) fn list(
    connection: &mut AdminConnection<'_>,
) -> Result<Result<Vec<Snapshot>, ErrorCode>, String> {
    let take = |answer: &ServerAnswer<'_>| match answer {
        ServerAnswer::ListSnapshots(list) => Some((Vec::from_iter(list.iter()), list.next())),
        _ => None,
    };

    let mut all = Vec::new();
    let mut next = Some(0);
    while let Some(from) = next
        && all.len() <= SNAPSHOTS_MAX
    {
        let request = ClientRequest::ListSnapshots(from);
        match connection.request_with_timeout(LEADER_TIMEOUT, &request, take)? {
            Ok((more, after)) => {
                all.extend(more);
                next = after;
            }
            Err(error) => return Ok(Err(error)),
        }
    }
    Ok(Ok(all))
}

/// A time as in `2027-01-31T23:59:59Z`.
pub(crate) fn show_time(time_s: i64) -> String {
    let time = UNIX_EPOCH + Duration::from_secs(time_s.clamp(0, TIME_MAX_S).cast_unsigned());
    humantime::format_rfc3339_seconds(time).to_string()
}

/// The newest snapshot of this name. Older ones are being deleted.
pub(crate) fn find(all: &[Snapshot], name: SnapshotName) -> Result<Snapshot, Failure> {
    all.iter().rfind(|snapshot| snapshot.spec.name == name).copied().ok_or_else(|| missing(name))
}

pub(crate) fn missing(name: SnapshotName) -> Failure {
    Failure::new(format!("there is no snapshot {name:?}; see outrider snapshot list"))
}

/// The snapshots that are ready, oldest first.
pub(crate) fn ready(volume: &Volume) -> Result<Vec<Snapshot>, Failure> {
    // A busy leader may overwrite the blocks being read; the retry uses a newer root.
    let read = || volume.snapshots(&volume.confirmed_root()?);
    Ok(read().or_else(|_| read())?.into_iter().filter(is_ready).collect())
}
