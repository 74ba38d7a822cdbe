//! The problems of a volume's replicas, as far as its snapshots show them.

use super::names::duration;
use super::observations::Observations;
use crate::admin::leader_status::LeaderStatus;
use crate::admin::snapshots::replicas::{Replica, SPACE_REMEDY};
use crate::size;
use outrider_core::format::BLOCK_BYTES;
use serde_json::{Value, json};
use std::time::Duration;

/// The age from which a replica is behind: eight runs of its timer.
const BEHIND_S: u64 = 2 * 3600;

fn behind_s(seen: &Observations<'_>, replica: &Replica<'_>) -> u64 {
    replica.behind_s((seen.clock_ms / 1000).cast_signed())
}

/// Reports the replicas whose oldest snapshot is old.
pub(super) fn behind(seen: &Observations<'_>, answer: &LeaderStatus) -> Vec<String> {
    let describe = |it: &Replica<'_>| {
        format!(
            "the replica {:?} is {} behind; check outrider-replica@.timer and `outrider replica \
             status` on its host, or if it is retired, run `outrider snapshot delete --force {} \
             {}`",
            it.name,
            duration(Duration::from_secs(behind_s(seen, it))),
            seen.device,
            it.oldest.spec.name.as_str()
        )
    };
    let all = answer.replicas().unwrap_or_default();
    all.iter().filter(|it| behind_s(seen, it) >= BEHIND_S).map(describe).collect()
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
        let age = duration(Duration::from_secs(behind_s(seen, it).max(1)));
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
            "behind_seconds": behind_s(seen, it),
        })
    };
    let all = seen.leader.ok().and_then(LeaderStatus::replicas);
    all.map_or(Value::Null, |all| all.iter().map(one).collect())
}
