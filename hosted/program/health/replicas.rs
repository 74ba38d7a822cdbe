//! The problems of a volume's replicas, as the source sees them.
//!
//! The volume remembers each replica and its last update. A replica without such a record
//! is known by its snapshots, and is as old as the oldest. See
//! `docs/protect/replicas.md`.

use super::incidents;
use super::names::duration;
use super::observations::Observations;
use crate::admin::age::Age;
use crate::admin::leader_status::LeaderStatus;
use crate::admin::snapshots::replicas::{Replica, SPACE_REMEDY};
use crate::size;
use outrider_core::format::BLOCK_BYTES;
use outrider_core::format::health_block::ReplicaReport;
use outrider_core::format::incident::{Incident, IncidentKind};
use outrider_core::format::snapshots::Snapshot;
use serde_json::{Value, json};
use std::time::Duration;
use zerocopy::FromZeros;

/// A replica, and how far it has got.
pub(super) struct Progress<'a> {
    pub(super) name: &'a str,
    /// The time of its state, or of its first attempt.
    pub(super) time_s: i64,
    pub(super) has_state: bool,
    pub(super) report: ReplicaReport,
    oldest: Option<&'a Snapshot>,
}

impl Progress<'_> {
    pub(super) fn age(&self, seen: &Observations<'_>) -> Age {
        Age::of_s(self.time_s, (seen.clock_ms / 1000).cast_signed())
    }

    /// Why its last update has failed, if it has said so and that is still listed.
    pub(super) fn last_error(&self, seen: &Observations<'_>) -> Option<String> {
        let is_own = |incident: &&Incident| {
            incident.kind() == Some(IncidentKind::ReplicaError)
                && incident.host() == self.name.as_bytes()
                && incident.flags & Incident::MORE_HOSTS == 0
        };
        let incident = seen.health.incidents.iter().find(is_own);
        incident.filter(|_| self.has_failed()).map(incidents::message)
    }

    /// Whether it is the volume from which this one was promoted, and no replica yet.
    pub(super) fn is_old_site(&self) -> bool {
        self.report.flags & ReplicaReport::OLD_SITE != 0
    }

    fn has_failed(&self) -> bool {
        self.report.flags & ReplicaReport::FAILED != 0
    }

    fn differs(&self) -> bool {
        self.report.flags & ReplicaReport::DIFFERS != 0
    }

    /// How far it is behind, if that is known.
    pub(super) fn behind(&self, seen: &Observations<'_>) -> Option<Duration> {
        let age = self.age(seen).past()?;
        self.has_state.then_some(age)
    }

    fn oldest_name(&self) -> Option<&str> {
        self.oldest.map(|snapshot| snapshot.spec.name.as_str())
    }
}

/// All replicas, beginning with the one that is furthest behind.
pub(super) fn all<'a>(seen: &'a Observations<'_>) -> Vec<Progress<'a>> {
    let with_snapshots = seen.leader.ok().and_then(LeaderStatus::replicas).unwrap_or_default();
    let mut all = Vec::from_iter(with_snapshots.into_iter().map(|Replica { name, oldest }| {
        let report = ReplicaReport::new_zeroed();
        Progress { name, time_s: oldest.spec.time_s, has_state: true, report, oldest: Some(oldest) }
    }));

    if seen.leader.is_ok() {
        for (name, known) in seen.health.replicas() {
            let listed = all.iter().position(|replica| replica.name == name);
            let oldest = listed.and_then(|at| all.remove(at).oldest);
            all.push(Progress {
                name,
                time_s: known.time_s.get(),
                has_state: known.has_state(),
                report: known.report,
                oldest,
            });
        }
    }

    all.sort_by_key(|replica| replica.time_s);
    all
}

/// Reports the replicas whose comparison with the volume has left differences.
pub(super) fn differing(seen: &Observations<'_>) -> Vec<String> {
    let describe = |replica: Progress<'_>| {
        format!(
            "the replica {:?} differs from the volume; run `outrider replica verify --fix` on its \
             host, which names the files",
            replica.name
        )
    };
    all(seen).into_iter().filter(Progress::differs).map(describe).collect()
}

/// Reports the replicas whose snapshots are on the way to filling the volume.
pub(super) fn holding(seen: &Observations<'_>, answer: &LeaderStatus) -> Vec<String> {
    let show = |blocks: u64| size::show(blocks.saturating_mul(BLOCK_BYTES as u64));
    let texts = seen.replica_space.iter().map(|held| {
        format!(
            "the replica {:?} holds about {} while {} is free, and cannot be updated once the \
             volume is full: {SPACE_REMEDY}",
            held.replica,
            show(held.blocks),
            show(answer.space.blocks_free)
        )
    });
    texts.collect()
}

/// Each replica's name, age and oldest snapshot, for a table.
pub(crate) fn rows(seen: &Observations<'_>) -> Vec<Vec<String>> {
    let cells = |replica: &Progress<'_>| {
        let known = replica.behind(seen).map(|age| duration(age.max(Duration::from_secs(1))));
        let age = known.unwrap_or_else(|| "unknown".to_owned());
        vec![replica.name.to_owned(), age, replica.oldest_name().unwrap_or("-").to_owned()]
    };
    all(seen).iter().map(cells).collect()
}

/// The replicas as JSON; null if no leader lists the snapshots.
pub(crate) fn value(seen: &Observations<'_>) -> Value {
    let one = |replica: &Progress<'_>| {
        json!({
            "name": replica.name,
            "snapshot": replica.oldest_name(),
            "created": replica.oldest.map(|snapshot| snapshot.spec.time_s),
            "has_state": replica.has_state,
            "behind_seconds": replica.behind(seen).map(|age| age.as_secs()),
            "update_failed": replica.has_failed(),
            "last_error": replica.last_error(seen),
            "differs": replica.differs(),
            "history_days": Some(replica.report.covered_days).filter(|days| *days > 0),
        })
    };
    if seen.leader.is_ok_and(|leader| leader.snapshots.is_ok()) {
        all(seen).iter().map(one).collect()
    } else {
        Value::Null
    }
}
