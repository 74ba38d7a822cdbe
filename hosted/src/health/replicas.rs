//! The problems of a volume's replicas, as far as its snapshots show them.

use super::names::duration;
use super::observations::Observations;
use crate::admin::age::Age;
use crate::admin::leader_status::LeaderStatus;
use crate::admin::snapshots::replicas::{Replica, SPACE_REMEDY};
use crate::size;
use outrider_core::format::BLOCK_BYTES;
use serde_json::{Value, json};
use std::time::Duration;

/// The age from which a replica is behind: eight runs of its timer.
const BEHIND: Duration = Duration::from_hours(2);

fn age(seen: &Observations<'_>, replica: &Replica<'_>) -> Age {
    replica.age((seen.clock_ms / 1000).cast_signed())
}

/// Reports the replicas whose oldest snapshot is old, or dated in the future.
pub(super) fn behind(seen: &Observations<'_>, answer: &LeaderStatus) -> Vec<String> {
    let describe = |replica: &Replica<'_>| match age(seen, replica) {
        Age::Past(age) if age < BEHIND => None,
        Age::Past(age) => Some(format!(
            "the replica {:?} is {} behind; check outrider-replica@.timer and `outrider replica \
             status` on its host, or if it is retired, run `outrider snapshot delete --force {} \
             {}`",
            replica.name,
            duration(age),
            seen.device,
            replica.oldest.spec.name.as_str()
        )),
        Age::Future(lead) => Some(format!(
            "the replica {:?} is dated {} in the future, so its age is unknown; synchronize the \
             clocks with NTP, and update it",
            replica.name,
            duration(lead)
        )),
    };
    answer.replicas().unwrap_or_default().iter().filter_map(describe).collect()
}

/// Reports the replicas whose snapshots are on the way to filling the volume.
pub(super) fn holding(seen: &Observations<'_>, answer: &LeaderStatus) -> Vec<String> {
    let show = |blocks: u64| size::show(blocks.saturating_mul(BLOCK_BYTES as u64));
    let texts = seen.replica_space.iter().map(|it| {
        format!(
            "the replica {:?} holds about {} while {} is free, and cannot be updated once the \
             volume is full: {SPACE_REMEDY}",
            it.replica,
            show(it.blocks),
            show(answer.space.blocks_free)
        )
    });
    texts.collect()
}

/// Each replica's name, age and oldest snapshot, for a table.
pub(crate) fn rows(seen: &Observations<'_>) -> Vec<Vec<String>> {
    let cells = |it: &Replica<'_>| {
        let known = age(seen, it).past().map(|age| duration(age.max(Duration::from_secs(1))));
        let age = known.unwrap_or_else(|| "unknown".to_owned());
        vec![it.name.to_owned(), age, it.oldest.spec.name.as_str().to_owned()]
    };
    seen.leader.ok().and_then(LeaderStatus::replicas).iter().flatten().map(cells).collect()
}

/// The replicas as JSON; null if no leader lists the snapshots.
pub(crate) fn value(seen: &Observations<'_>) -> Value {
    let one = |it: &Replica<'_>| {
        json!({
            "name": it.name,
            "snapshot": it.oldest.spec.name.as_str(),
            "created": it.oldest.spec.time_s,
            "behind_seconds": age(seen, it).past().map(|age| age.as_secs()),
        })
    };
    let all = seen.leader.ok().and_then(LeaderStatus::replicas);
    all.map_or(Value::Null, |all| all.iter().map(one).collect())
}
