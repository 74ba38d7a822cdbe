//! The snapshots that a volume keeps for a replica: their creation, hold and deletion.

use super::create::Timeouts;
use super::requests::Snapshots;
use crate::admin::snapshots::is_ready;
use crate::failure::Failure;
use outrider_core::format::snapshots::{HOLD_FOREVER_S, Snapshot, SnapshotName};
use outrider_core::format::wire::ErrorCode;
use outrider_core::format::wire::message::{SnapshotAction, SnapshotChange};
use std::path::Path;
use std::time::Duration;

/// A replica gives up on a source that is silent for 5 minutes, and would then not learn why.
const RELOCATION_TIMEOUT: Duration = Duration::from_mins(4);

/// Creates a private snapshot. Writers pause for at most `timeout_s` in each attempt.
pub(crate) fn create(
    path: &Path,
    (name, token): (SnapshotName, u64),
    timeout_s: u32,
) -> Result<(), Failure> {
    let mut snapshots = Snapshots::open(path)?;
    let timeouts = Timeouts { pause_s: timeout_s, relocation: RELOCATION_TIMEOUT };
    if !super::create::create(&mut snapshots, (name, token), &[], true, timeouts)? {
        return Err(Failure::new(format!("the snapshot {name:?} exists already")));
    }
    Ok(())
}

/// Gives a snapshot a hold without an end.
pub(crate) fn hold(path: &Path, snapshot: &Snapshot) -> Result<(), Failure> {
    if snapshot.spec.hold_until_s == HOLD_FOREVER_S {
        return Ok(());
    }
    let mut snapshots = Snapshots::open(path)?;
    snapshots.enable_holds()?;
    change(&mut snapshots, snapshot, SnapshotAction::Hold, HOLD_FOREVER_S)
}

/// Releases and deletes a snapshot. One that is mounted stays.
pub(crate) fn delete(path: &Path, snapshot: &Snapshot) -> Result<(), Failure> {
    let mut snapshots = Snapshots::open(path)?;
    if snapshot.spec.hold_until_s != 0 {
        change(&mut snapshots, snapshot, SnapshotAction::Release, 0)?;
    }

    if !snapshots.delete(snapshot, 0, false)? {
        return Err(Failure::new("it is mounted or on hold; a later update deletes it"));
    }
    Ok(())
}

/// Deletes all snapshots of a replica, and returns their number.
pub(crate) fn delete_all(path: &Path, replica: &str) -> Result<usize, Failure> {
    let mut own = Snapshots::open(path)?.list()?;
    own.retain(|snapshot| is_ready(snapshot) && snapshot.spec.is_of_replica(replica));

    for snapshot in &own {
        delete(path, snapshot)?;
    }
    Ok(own.len())
}

fn change(
    snapshots: &mut Snapshots,
    snapshot: &Snapshot,
    action: SnapshotAction,
    time_s: u32,
) -> Result<(), Failure> {
    match snapshots.change(SnapshotChange { era: snapshot.era, action, time_s })? {
        // The replica's next listing shows that it is gone.
        Ok(()) | Err(ErrorCode::NotFound) => Ok(()),
        Err(error) => Err(snapshots.rejected(error)),
    }
}
