//! The parts of the status about silent clients, recent evictions, the network and a freeze.

use super::names::duration;
use crate::admin::leader_status::LeaderStatus;
use crate::volume::servers::ServerSlot;
use outrider_core::format::quorum::Slot;
use outrider_core::format::wire::message::{ClientStatusRecord, Health};
use outrider_util::command;
use serde_json::{Value, json};
use std::time::Duration;

/// An eviction is reported for this long, so that monitoring sees it even if the client returns.
const RECENT_MS: u32 = 60_000;

fn show_ms(ms: u32) -> String {
    duration(Duration::from_millis(ms.into()))
}

/// The time until a silent client is evicted, if another waits for it.
pub(crate) fn evictable_in(answer: &LeaderStatus, client: &ClientStatusRecord) -> String {
    show_ms(answer.evictable_in_ms(client))
}

/// What becomes of a silent client, after its name.
pub(crate) fn outlook(answer: &LeaderStatus, client: &ClientStatusRecord) -> String {
    let left = client.awaited_ms.get();
    let earliest = answer.evictable_in_ms(client);

    match answer.silent_ms(client) {
        Some(silent) if answer.is_courtesy(client) => format!(
            "has been unresponsive for {} and is a courtesy client: it will be evicted when \
             another client needs its locks, or in {}",
            show_ms(silent),
            show_ms(left)
        ),
        _ if earliest < left => format!(
            "is unresponsive and will be evicted in {} if another client needs its locks, \
             otherwise in {}",
            show_ms(earliest),
            show_ms(left)
        ),
        _ => format!("is unresponsive and will be evicted in {}", show_ms(left)),
    }
}

/// Reports a freeze.
pub(crate) fn frozen(device: &str, health: &Health) -> Option<String> {
    (health.frozen_ms > 0).then(|| {
        format!(
            "the volume is frozen, so writers wait for at most {}; `{thaw}` ends that",
            show_ms(health.frozen_ms),
            thaw = command!("outrider thaw {}", device)
        )
    })
}

/// Reports a leader whose link is down.
pub(crate) fn link_down(health: &Health) -> Option<String> {
    let text = "the leader's network link is down, so other hosts cannot reach it; check its cable \
                and its switch port";
    health.is_link_down.then(|| text.to_owned())
}

/// Reports a recent eviction.
pub(crate) fn recent_eviction(health: &Health) -> Option<String> {
    let last = health.last_eviction.filter(|last| last.age_ms < RECENT_MS)?;
    Some(format!(
        "client {} was evicted {} ago: {}. Its unsynced changes are lost; check the programs on \
         its host",
        last.client,
        show_ms(last.age_ms),
        last.cause
    ))
}

/// Reports the servers that write to the device and accept no connection from this host.
pub(crate) fn unreachable(voters: &[ServerSlot], slots: &[Slot]) -> Vec<String> {
    let describe = |voter: &ServerSlot| {
        format!(
            "the server of slot {} ({}) is running, but unreachable from this host; check the \
             network and the firewall",
            voter.slot, voter.at
        )
    };
    voters.iter().filter(|voter| slots.contains(&voter.slot)).map(describe).collect()
}

/// The leader's health as JSON.
pub(crate) fn value(health: &Health) -> Value {
    let last = health.last_eviction.map(|last| {
        json!({ "client": last.client.0, "age_ms": last.age_ms, "cause": last.cause.name() })
    });
    json!({
        "evictions": health.evictions,
        "last_eviction": last,
        "courtesy_ms": health.limit_ms,
        "link_down": health.is_link_down,
        "frozen_ms": (health.frozen_ms > 0).then_some(health.frozen_ms),
    })
}
