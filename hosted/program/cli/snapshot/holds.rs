//! `outrider snapshot hold` and `release`.
//!
//! # Invariants
//!
//! * A hold's time is counted from the later of this host's clock and that of most hosts, and ends
//!   by the earlier. So one wrong clock shortens none.
//! * No program ends a hold that it did not place. A snapshot has only one hold, so an operator
//!   gets none on a snapshot that a program holds and deletes.

use super::names::Named;
use crate::admin::snapshots::holds::{Holds, kept_for, narrow, show_hold};
use crate::admin::snapshots::requests::Snapshots;
use crate::admin::snapshots::{missing, now_s};
use crate::failure::Failure;
use outrider_core::format::snapshots::{HOLD_FOREVER_S, Snapshot};
use outrider_core::format::wire::ErrorCode;
use outrider_core::format::wire::message::{SnapshotAction, SnapshotChange};
use outrider_hosted::sys::log;
use outrider_util::command;
use outrider_util::time_units;
use std::path::Path;

/// Parses the length of a hold, in seconds.
pub(super) fn parse_time(text: &str) -> Result<u32, String> {
    time_units::check_clear(text)?;
    let seconds = outrider_hosted::duration::seconds(text).ok().filter(|seconds| *seconds > 0);
    seconds.ok_or_else(|| "give a time such as 90s, 12h, 30d, 8w or 6months".to_owned())
}

/// What will release and delete this snapshot, if a program owns it.
fn deleter(snapshot: &Snapshot) -> Option<String> {
    let replica = kept_for(snapshot).map(|name| format!("the next update of the replica {name:?}"));
    replica
        .or_else(|| snapshot.spec.name.is_temporary().then(|| "the Kubernetes driver".to_owned()))
}

/// `outrider snapshot hold`.
pub(super) fn hold(mut named: Named, time_s: Option<u32>, is_driver: bool) -> Result<(), Failure> {
    let (mut snapshots, name) = named.open()?;
    let snapshot = snapshots.find(name)?;
    let is_drivers_own = is_driver && name.is_temporary();
    if let Some(deleter) = deleter(&snapshot)
        && !is_drivers_own
    {
        let at = snapshots.mounted.as_deref().unwrap_or(Path::new("MOUNT"));
        return Err(Failure::new(format!(
            "the snapshot {name:?} cannot be held, because {deleter} deletes it. To keep its \
             files, run {clone}. It also stays for as long as outrider snapshot mount shows it",
            clone = command!(
                "outrider clone {} {}",
                at.join(".snapshots").join(name.as_str()).join("DIR"),
                at.join("COPY")
            )
        )));
    }

    snapshots.enable_holds()?;
    // The present second has partly passed.
    let from_s = narrow(snapshots.median_time_s()?.max(now_s()) + 1);
    let until_s = time_s.map_or(HOLD_FOREVER_S, |time_s| from_s.saturating_add(time_s));
    change(&mut snapshots, &snapshot, SnapshotAction::Hold, until_s)?;

    let name = name.as_str();
    if snapshot.spec.hold_until_s > until_s {
        let longer = show_hold(snapshot.spec.hold_until_s);
        log::notice(&format!("{name} stays {longer}; to shorten that, release it"));
    } else if until_s == HOLD_FOREVER_S {
        log::notice(&format!("{name} is on hold until it is released"));
    } else {
        log::notice(&format!("{name} is {}", show_hold(until_s)));
    }
    Ok(())
}

/// `outrider snapshot release`.
pub(super) fn release(mut named: Named) -> Result<(), Failure> {
    let (mut snapshots, name) = named.open()?;
    let snapshot = snapshots.find(name)?;
    match snapshot.spec.hold_until_s {
        0 => log::notice(&format!("{} has no hold", name.as_str())),
        _ => change(&mut snapshots, &snapshot, SnapshotAction::Release, 0)?,
    }

    if let Some(replica) = kept_for(&snapshot) {
        log::notice(&format!(
            "{} stays, and keeps its space, until the replica {replica:?} is updated; see outrider \
             snapshot delete --help",
            name.as_str()
        ));
    }
    for at in Holds::query(&mut snapshots)?.mounts(&snapshot) {
        log::notice(&format!("{} stays while it is mounted at {at}", name.as_str()));
    }
    Ok(())
}

fn change(
    snapshots: &mut Snapshots,
    snapshot: &Snapshot,
    action: SnapshotAction,
    time_s: u32,
) -> Result<(), Failure> {
    match snapshots.change(SnapshotChange { era: snapshot.era, action, time_s })? {
        Ok(()) => Ok(()),
        Err(ErrorCode::NotFound) => Err(missing(snapshot.spec.name)),
        Err(error) => Err(snapshots.rejected(error)),
    }
}
