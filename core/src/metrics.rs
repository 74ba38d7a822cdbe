//! The metrics that a leader reports, as samples for any platform to render.
//!
//! A process makes them from the leader's answers, and the server image from its own server.

pub mod definitions;

use crate::format::BLOCK_BYTES;
use crate::format::snapshots::{Snapshot, SnapshotState};
use crate::format::wire::message::{BadBlockSummary, ClientStatusRecord, Health, Statfs, Status};
use definitions::{self as m, Definition};

/// The value of a sample.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Value {
    /// A whole number.
    Count(u64),
    /// A time, which is shown in seconds.
    Millis(u64),
}

/// A sample: the value of its label `state`, if it has that, and its own.
pub type Sample = (Option<&'static str>, Value);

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
    pub fn of(clients: impl Iterator<Item = ClientStatusRecord>, health: Option<Health>) -> Self {
        let courtesy_ms = health.map_or(0, |it| it.limit_ms.saturating_sub(it.recovery_ms));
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

/// The number of snapshots that are ready, and the time of the newest.
#[derive(Debug, Clone, Copy)]
pub struct SnapshotSummary {
    count: u64,
    newest_s: u64,
}

impl From<&[Snapshot]> for SnapshotSummary {
    fn from(all: &[Snapshot]) -> SnapshotSummary {
        let ready = || all.iter().filter(|it| it.state == SnapshotState::Ready);
        let newest_s = ready().next_back().and_then(|it| it.spec.time_s.try_into().ok());
        SnapshotSummary { count: ready().count() as u64, newest_s: newest_s.unwrap_or(0) }
    }
}

/// What a leader reports.
#[derive(Debug, Clone, Copy)]
pub struct LeaderMetrics {
    /// Its state.
    pub status: Status,
    /// The volume's space.
    pub space: Statfs,
    /// Its clients.
    pub clients: ClientCounts,
    /// The age of the oldest waiting lock request.
    pub lock_wait_ms: u32,
    /// `None` if the leader's version does not report it.
    pub health: Option<Health>,
    /// `None` if the leader's version keeps no list of bad blocks.
    pub bad_blocks: Option<BadBlockSummary>,
    /// `None` if the leader cannot list them.
    pub snapshots: Option<SnapshotSummary>,
}

impl LeaderMetrics {
    /// Calls `add` with each family and its samples.
    pub fn emit(&self, add: &mut dyn FnMut(&Definition, &[Sample])) {
        use Value::{Count, Millis};
        let LeaderMetrics { status, space, clients, .. } = self;
        let bytes = |blocks: u64| Count(blocks.saturating_mul(BLOCK_BYTES as u64));
        add(
            &m::MOUNTS,
            &[
                (Some("connected"), Count(clients.connected)),
                (Some("silent"), Count(clients.silent)),
                (Some("cut_off"), Count(clients.evicted)),
            ],
        );
        if let Some(bad) = &self.bad_blocks {
            add(
                &m::BAD_BLOCKS,
                &[
                    (Some("lost"), Count(bad.lost.get().into())),
                    (Some("recoverable"), Count(bad.recoverable.get().into())),
                ],
            );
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
        if let Some(health) = &self.health {
            one(&m::COURTESY_MOUNTS, Count(clients.courtesy));
            one(&m::EVICTIONS_TOTAL, Count(health.evictions));
            one(&m::LEADER_LINK_DOWN, Count(health.is_link_down.into()));
            one(&m::FROZEN, Count((health.frozen_ms > 0).into()));
        }
        if let Some(snapshots) = &self.snapshots {
            one(&m::SNAPSHOTS, Count(snapshots.count));
            one(&m::SNAPSHOT_TIMESTAMP_SECONDS, Count(snapshots.newest_s));
        }
        let Some(bad) = &self.bad_blocks else { return };
        one(&m::BAD_BLOCKS_FOUND_TOTAL, Count(bad.found.get()));
        one(&m::BAD_BLOCKS_HEALED_TOTAL, Count(bad.healed.get()));
        if bad.scrub_finished_ms.get() > 0 {
            one(&m::SCRUB_TIMESTAMP_SECONDS, Millis(bad.scrub_finished_ms.get()));
            one(&m::SCRUB_ERRORS, Count(bad.scrub_findings.get().into()));
        }
    }
}
