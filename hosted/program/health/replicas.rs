//! The problems of a volume's replicas, as the source sees them.
//!
//! The volume remembers each replica and its last update. A replica without such a record
//! is known by its snapshots, and is as old as the oldest. See
//! `docs/protect/replicas.md`.

use super::names::duration;
use super::observations::Observations;
use crate::admin::age::Age;
use crate::admin::leader_status::LeaderStatus;
use crate::admin::snapshots::replicas::{Replica, SPACE_REMEDY};
use crate::size;
use outrider_core::format::BLOCK_BYTES;
use outrider_core::format::snapshots::Snapshot;
use outrider_util::command;
use outrider_util::shell::Name;
use serde_json::{Value, json};
use std::time::Duration;

/// The age from which a replica is behind: eight runs of its timer.
const BEHIND: Duration = Duration::from_hours(2);

/// A replica, and how far it has got.
struct Progress<'a> {
    name: &'a str,
    /// The time of its state, or of its first attempt.
    time_s: i64,
    has_state: bool,
    oldest: Option<&'a Snapshot>,
}

impl Progress<'_> {
    fn age(&self, seen: &Observations<'_>) -> Age {
        Age::of_s(self.time_s, (seen.clock_ms / 1000).cast_signed())
    }

    /// How far it is behind, if that is known.
    fn behind(&self, seen: &Observations<'_>) -> Option<Duration> {
        let age = self.age(seen).past()?;
        self.has_state.then_some(age)
    }

    fn oldest_name(&self) -> Option<&str> {
        self.oldest.map(|snapshot| snapshot.spec.name.as_str())
    }
}

/// All replicas, beginning with the one that is furthest behind.
fn all<'a>(seen: &'a Observations<'_>) -> Vec<Progress<'a>> {
    let with_snapshots = seen.leader.ok().and_then(LeaderStatus::replicas).unwrap_or_default();
    let mut all = Vec::from_iter(with_snapshots.into_iter().map(|Replica { name, oldest }| {
        Progress { name, time_s: oldest.spec.time_s, has_state: true, oldest: Some(oldest) }
    }));

    if seen.leader.is_ok() {
        for (name, known) in seen.health.replicas() {
            let listed = all.iter().position(|replica| replica.name == name);
            let oldest = listed.and_then(|at| all.remove(at).oldest);
            all.push(Progress {
                name,
                time_s: known.time_s.get(),
                has_state: known.has_state(),
                oldest,
            });
        }
    }

    all.sort_by_key(|replica| replica.time_s);
    all
}

/// Reports the replicas that have no state, an old one, or one that is dated in the future.
pub(super) fn behind(seen: &Observations<'_>) -> Vec<String> {
    let describe = |replica: &Progress<'_>| {
        let name = replica.name;
        let remedy = format!(
            "check outrider-replica@.timer and `outrider replica status` on its host, or if it is \
             retired, run `{retire}`",
            retire = command!("outrider replica retire {} {}", seen.device, Name(name))
        );
        match replica.age(seen) {
            Age::Future(lead) => Some(format!(
                "the replica {name:?} is dated {} in the future, so its age is unknown; \
                 synchronize the clocks with NTP, and update it",
                duration(lead)
            )),
            Age::Past(age) if !replica.has_state => Some(format!(
                "the replica {name:?} has finished no update in {}; {remedy}",
                duration(age)
            )),
            Age::Past(age) if age < BEHIND => None,
            Age::Past(age) => {
                Some(format!("the replica {name:?} is {} behind; {remedy}", duration(age)))
            }
        }
    };
    all(seen).iter().filter_map(describe).collect()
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
        })
    };
    if seen.leader.is_ok_and(|leader| leader.snapshots.is_ok()) {
        all(seen).iter().map(one).collect()
    } else {
        Value::Null
    }
}
