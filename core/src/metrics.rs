//! The metrics that a leader reports, as samples for any platform to render.
//!
//! A process makes them from the leader's answers, and the server image from its own server.

pub mod definitions;

use crate::format::BLOCK_BYTES;
use crate::format::health_block::{REPLICAS_MAX, StoredHealth};
use crate::format::incident::{IncidentKind, IncidentList};
use crate::format::replica::REPLICA_NAME_BYTES_MAX;
use crate::format::snapshots::{Snapshot, SnapshotState};
use crate::format::wire::message::{BadBlockSummary, ClientStatusRecord, Health, Statfs, Status};
use definitions::{self as m, Definition};
use heapless::{String, Vec};

/// The value of a sample.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Value {
    /// A whole number.
    Count(u64),
    /// A time, which is shown in seconds.
    Millis(u64),
}

/// A sample: the name and the value of its label, if it has one, and its own value. The value of a
/// label needs no escaping.
pub type Sample<'a> = (Option<(&'static str, &'a str)>, Value);

/// The number of clients in each state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ClientCounts {
    connected: u64,
    silent: u64,
    evicted: u64,
    courtesy: u64,
}

impl ClientCounts {
    /// Counts the clients of a leader with this health.
    pub fn of(clients: impl Iterator<Item = ClientStatusRecord>, health: &Health) -> Self {
        let courtesy_ms = health.limit_ms.saturating_sub(health.recovery_ms);
        let mut counts = ClientCounts::default();
        for client in clients {
            *match (client.is_evicted(), client.is_connected()) {
                (true, _) => &mut counts.evicted,
                (false, true) => &mut counts.connected,
                (false, false) => &mut counts.silent,
            } += 1;
            counts.courtesy += u64::from((1..=courtesy_ms).contains(&client.awaited_ms.get()));
        }
        counts
    }
}

/// The number and the times of the snapshots that are ready.
#[derive(Debug, Clone)]
pub struct SnapshotSummary {
    count: u64,
    /// The time of the newest. Those for replicas and temporary ones would hide a stopped timer.
    newest_s: u64,
    /// Each replica's name, and the time of its state.
    replicas: Vec<(String<REPLICA_NAME_BYTES_MAX>, u64), REPLICAS_MAX>,
}

impl SnapshotSummary {
    /// Summarizes the snapshots. A replica whose progress the volume has not stored yet is as old
    /// as its oldest snapshot.
    #[must_use]
    pub fn new(all: &[Snapshot], stored: Option<&StoredHealth>) -> SnapshotSummary {
        let mut summary = SnapshotSummary { count: 0, newest_s: 0, replicas: Vec::new() };
        for (name, replica) in stored.iter().flat_map(|stored| stored.replicas()) {
            let time_s = replica.time_s.get().try_into().unwrap_or(0);
            summary.replicas.extend(name.try_into().map(|name| (name, time_s)));
        }

        for Snapshot { spec, .. } in all.iter().filter(|it| it.state == SnapshotState::Ready) {
            let time_s = spec.time_s.try_into().unwrap_or(0);
            summary.count += 1;
            match spec.replica() {
                None if spec.name.is_temporary() => {}
                None => summary.newest_s = time_s,
                Some(name) if summary.replicas.iter().any(|it| it.0 == name) => {}
                Some(_) if summary.replicas.is_full() => {}
                Some(name) => summary.replicas.extend(name.try_into().map(|it| (it, time_s))),
            }
        }
        summary
    }
}

/// The incidents of each of [`IncidentKind::ALL`] that have not been accepted.
#[derive(Debug, Clone, Copy)]
pub struct IncidentSummary([u64; IncidentKind::ALL.len()]);

impl From<&IncidentList> for IncidentSummary {
    fn from(list: &IncidentList) -> IncidentSummary {
        IncidentSummary(IncidentKind::ALL.map(|kind| {
            let of_kind = list.iter().filter(|entry| entry.kind() == Some(kind));
            of_kind.map(|entry| u64::from(entry.count.get())).sum()
        }))
    }
}

/// What a leader reports.
#[derive(Debug, Clone)]
pub struct LeaderMetrics {
    /// Its state.
    pub status: Status,
    /// The volume's space.
    pub space: Statfs,
    /// Its clients.
    pub clients: ClientCounts,
    /// The age of the oldest waiting lock request.
    pub lock_wait_ms: u32,
    /// The leader's report of its health.
    pub health: Health,
    /// Its list of bad blocks.
    pub bad_blocks: BadBlockSummary,
    /// `None` if the leader cannot list them.
    pub snapshots: Option<SnapshotSummary>,
    /// `None` if the leader keeps none, or cannot read them.
    pub incidents: Option<IncidentSummary>,
}

impl LeaderMetrics {
    /// Calls `add` with each family and its samples.
    pub fn emit(&self, add: &mut dyn FnMut(&Definition, &[Sample<'_>])) {
        use Value::{Count, Millis};
        let LeaderMetrics { status, space, clients, .. } = self;
        let bytes = |blocks: u64| Count(blocks.saturating_mul(BLOCK_BYTES as u64));
        let state = |name| Some(("state", name));
        add(
            &m::MOUNTS,
            &[
                (state("connected"), Count(clients.connected)),
                (state("silent"), Count(clients.silent)),
                (state("cut_off"), Count(clients.evicted)),
            ],
        );
        let bad = &self.bad_blocks;
        add(
            &m::BAD_BLOCKS,
            &[
                (state("lost"), Count(bad.lost.get().into())),
                (state("recoverable"), Count(bad.recoverable.get().into())),
            ],
        );
        if let Some(snapshots) = self.snapshots.as_ref().filter(|it| !it.replicas.is_empty()) {
            let replicas = snapshots.replicas.iter();
            let samples = replicas.map(|it| (Some(("replica", it.0.as_str())), Count(it.1)));
            add(&m::REPLICA_TIMESTAMP_SECONDS, &samples.collect::<Vec<_, REPLICAS_MAX>>());
        }
        if let Some(IncidentSummary(counts)) = self.incidents {
            let sample =
                |at: usize| (Some(("kind", IncidentKind::ALL[at].name())), Count(counts[at]));
            add(&m::INCIDENTS, &core::array::from_fn::<_, { IncidentKind::ALL.len() }, _>(sample));
        }
        let mut one = |family: &Definition, value: Value| add(family, &[(None, value)]);
        one(&m::VOLUME_BYTES, bytes(space.blocks));
        one(&m::FREE_BYTES, bytes(space.blocks_free));
        one(&m::SAVED_BYTES, bytes(space.blocks_saved));
        one(&m::HELD_BYTES, bytes(space.blocks_held));
        one(&m::QUARANTINED_BYTES, bytes(status.blocks_quarantined));
        one(&m::COMMITS_TOTAL, Count(status.commit.0));
        one(&m::LEADER_SECONDS, Millis(status.leading_ms));
        one(&m::LOCKS, Count(status.locks.into()));
        one(&m::LOCK_WAITS, Count(status.lock_waiters.into()));
        one(&m::DATA_WAITERS, Count(status.data_waiters.into()));
        one(&m::LONGEST_DATA_WAIT_SECONDS, Millis(status.data_wait_ms.into()));
        one(&m::LONGEST_LOCK_WAIT_SECONDS, Millis(self.lock_wait_ms.into()));
        one(&m::COURTESY_MOUNTS, Count(clients.courtesy));
        one(&m::EVICTIONS_TOTAL, Count(self.health.evictions));
        one(&m::LEADER_LINK_DOWN, Count(self.health.is_link_down.into()));
        one(&m::FROZEN, Count((self.health.frozen_ms > 0).into()));
        if let Some(snapshots) = &self.snapshots {
            one(&m::SNAPSHOTS, Count(snapshots.count));
            one(&m::SNAPSHOT_TIMESTAMP_SECONDS, Count(snapshots.newest_s));
        }
        let bad = &self.bad_blocks;
        one(&m::BAD_BLOCKS_FOUND_TOTAL, Count(bad.found.get()));
        one(&m::BAD_BLOCKS_HEALED_TOTAL, Count(bad.healed.get()));
        if bad.scrub_finished_ms.get() > 0 {
            one(&m::SCRUB_TIMESTAMP_SECONDS, Millis(bad.scrub_finished_ms.get()));
        }
        if bad.scrub_finished_ms.get() > 0 || bad.scrub_findings.get() > 0 {
            one(&m::SCRUB_ERRORS, Count(bad.scrub_findings.get().into()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::replica::snapshot_name;
    use crate::format::snapshots::{Era, SnapshotName, SnapshotSpec};
    use crate::format::{Ino, RunId, Seq};
    use zerocopy::FromZeros;

    #[test]
    fn summary_has_the_oldest_replicas_and_only_an_ordinary_snapshot_as_the_newest() {
        // The snapshot at 2 s has a name that a user has chosen.
        let replicas = ["a", "a", "", "a", "b", "c", "d", "e", "f", "g", "h", "i"];
        let mut all: [Snapshot; 12] = core::array::from_fn(|at| {
            let name = snapshot_name(replicas[at], 7).or(SnapshotName::new("replica-a-00000008"));
            Snapshot {
                era: Era(at as u32),
                state: SnapshotState::Ready,
                manifest: FromZeros::new_zeroed(),
                next_seq: Seq(0),
                next_run: RunId(0),
                seq_stable: Seq(0),
                first_ino: Ino(0),
                view_inos: 0,
                run_blocks: 0,
                spec: SnapshotSpec::new(name.unwrap(), 7, at as i64),
            }
        });
        all[0].state = SnapshotState::Deleting;
        all[3].spec.name = SnapshotName::new("csi-0123456789abcdef0123456789abcdef").unwrap();
        let SnapshotSummary { count, newest_s, replicas } = SnapshotSummary::new(&all, None);
        assert_eq!((count, newest_s, replicas.len()), (11, 2, REPLICAS_MAX));
        let found = [0, 1, 7].map(|at| (replicas[at].0.as_str(), replicas[at].1));
        assert_eq!(found, [("a", 1), ("b", 4), ("h", 10)]);
    }
}
