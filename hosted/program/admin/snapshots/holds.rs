//! What protects a snapshot from deletion: a hold, or a mount of it. The leader enforces both.

use crate::admin::connection::AdminConnection;
use crate::admin::leader_status::client_infos;
use crate::admin::snapshots::requests::Snapshots;
use crate::admin::snapshots::{is_ready, now_s, show_time};
use crate::failure::Failure;
use crate::output;
use outrider_core::format::ClientId;
use outrider_core::format::snapshots::{Era, HOLD_FOREVER_S, Snapshot, SnapshotName};
use outrider_core::format::wire::message::{ClientRequest, ServerAnswer};
use outrider_hosted::sys::log;
use outrider_util::escape::plain;

/// The holds as of one moment.
pub(crate) struct Holds {
    /// The snapshots that are mounted, each with the host and the directory.
    mounts: Vec<(Era, String)>,
    now_s: u32,
}

impl Holds {
    pub(crate) fn query(snapshots: &mut Snapshots) -> Result<Holds, Failure> {
        let mounts = list_mounts(snapshots)?;
        Ok(Holds { mounts, now_s: narrow(snapshots.median_time_s()?.min(now_s())) })
    }

    /// The time by which holds end.
    pub(crate) fn now_s(&self) -> u32 {
        self.now_s
    }

    /// The end of the snapshot's hold, if it has one.
    pub(crate) fn until_s(&self, snapshot: &Snapshot) -> Option<u32> {
        (is_ready(snapshot) && snapshot.has_hold(self.now_s)).then_some(snapshot.spec.hold_until_s)
    }

    /// Where the snapshot is mounted.
    pub(crate) fn mounts(&self, snapshot: &Snapshot) -> Vec<&str> {
        let own = self.mounts.iter().filter(|(era, _)| *era == snapshot.era && is_ready(snapshot));
        own.map(|(_, at)| at.as_str()).collect()
    }

    /// What protects the snapshot, if anything does.
    pub(crate) fn describe(&self, snapshot: &Snapshot) -> Option<String> {
        let mounts = self.mounts(snapshot).into_iter().map(|at| format!("mounted at {at}"));
        let all = self.until_s(snapshot).map(show_hold).into_iter().chain(mounts);
        all.reduce(|all, next| format!("{all}, {next}"))
    }
}

/// The replica that needs this snapshot. That protects it only from these commands.
pub(crate) fn kept_for(snapshot: &Snapshot) -> Option<&str> {
    snapshot.spec.replica().filter(|_| is_ready(snapshot))
}

pub(crate) fn show_hold(until_s: u32) -> String {
    match until_s {
        HOLD_FOREVER_S => "on hold".to_owned(),
        _ => format!("on hold until {}", show_time(until_s.into())),
    }
}

pub(crate) fn narrow(time_s: i64) -> u32 {
    time_s.max(0).try_into().unwrap_or(HOLD_FOREVER_S)
}

/// Deletes a snapshot that the caller has not named, and says so. Returns false if it stays.
pub(crate) fn expire(
    snapshots: &mut Snapshots,
    old: &Snapshot,
    holds: &Holds,
) -> Result<bool, Failure> {
    if snapshots.delete(old, holds.now_s(), false)? {
        return say("deleted", old.spec.name).map(|()| true);
    }
    log::notice(&format!("{} stays: it is on hold or mounted", old.spec.name.as_str()));
    Ok(false)
}

pub(crate) fn say(verb: &str, name: SnapshotName) -> Result<(), Failure> {
    output::put(format!("{verb} {}\n", name.as_str()).as_bytes())
}

/// The mounted snapshots of all hosts, each with the host and the directory.
fn list_mounts(snapshots: &mut Snapshots) -> Result<Vec<(Era, String)>, Failure> {
    // The first answer tells what the leader supports.
    let all = snapshots.ask(|leader| leader.space().and_then(|_| fetch(leader)).map(Ok))?;
    all.map_err(|error| snapshots.rejected(error))
}

fn fetch(connection: &mut AdminConnection<'_>) -> Result<Vec<(Era, String)>, String> {
    let infos = client_infos(connection)?;
    let mut all = Vec::new();
    let mut from = ClientId(1);

    loop {
        let next =
            connection.request(&ClientRequest::NextSnapshotMount(from), |answer| match answer {
                ServerAnswer::NextSnapshotMount(mount) => Some(*mount),
                _ => None,
            })?;
        if !(from.0..u64::MAX).contains(&next.client.get()) {
            break;
        }

        let place = match infos.iter().find(|info| info.client == next.client) {
            Some(info) => plain(String::from_utf8_lossy(&[info.host(), info.at()].join(&b':'))),
            None => format!("client {}", next.client),
        };
        all.push((Era(next.era.get()), place));
        from = ClientId(next.client.get()).next();
    }
    Ok(all)
}
