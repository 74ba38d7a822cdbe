//! The problems of clients, as the leader sees them.
//!
//! A client that is slow, silent or evicted keeps locks and space that others need. Those others
//! only notice a wait, so each text names the client that causes it. See
//! `docs/recover/failures.md`.

use super::names::duration;
use super::observations::Observations;
use super::silence;
use crate::admin::leader_status::LeaderStatus;
use crate::size;
use outrider_core::format::BLOCK_BYTES;
use outrider_core::format::wire::message::{ClientLifecycle, ClientStatusRecord, LockWaitRecord};
use outrider_util::command;
use std::collections::BTreeMap;
use std::time::Duration;

/// A lock wait of this length is reported.
const LONG_WAIT: Duration = Duration::from_secs(5);
/// A wait for offline data of this length is reported.
const LONG_DATA_WAIT: Duration = Duration::from_secs(60);
/// Clock skew of this size is reported.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(5);

fn millis(ms: u32) -> Duration {
    Duration::from_millis(ms.into())
}

/// Whether lock requests wait for this client's report. For a courtesy client they do not: the
/// first one evicts it.
fn delays_recovery(answer: &LeaderStatus, client: &ClientStatusRecord) -> bool {
    client.flags & ClientStatusRecord::RECOVERING != 0 && !answer.is_courtesy(client)
}

/// The clients whose locks a new leader must recover before it grants any.
pub(super) fn recovery(observations: &Observations<'_>, answer: &LeaderStatus) -> Option<String> {
    let mut awaited = answer.clients.iter().filter(|client| delays_recovery(answer, client));
    let first = awaited.next()?;

    let more = match awaited.count() {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    let until = match first.awaited_ms.get() {
        0 => "this should finish shortly".to_owned(),
        _ => format!("it {}", silence::outlook(answer, first)),
    };
    let name = observations.names.client(first);
    Some(format!("the new leader is waiting to recover the locks of {name}{more}: {until}"))
}

/// The lock requests that have waited long for one client.
#[derive(Default)]
struct Blocked {
    count: usize,
    longest_ms: u32,
    is_holder_evicted: bool,
}

/// Clients that have blocked other clients' lock requests for a long time.
pub(super) fn waits(observations: &Observations<'_>, answer: &LeaderStatus) -> Vec<String> {
    let mut by_holder: BTreeMap<u64, Blocked> = BTreeMap::new();
    for wait in &answer.waits {
        if millis(wait.waits_ms.get()) >= LONG_WAIT && wait.holder.get() > 0 {
            let blocked = by_holder.entry(wait.holder.get()).or_default();
            blocked.count += 1;
            blocked.longest_ms = blocked.longest_ms.max(wait.waits_ms.get());
            blocked.is_holder_evicted |= wait.flags & LockWaitRecord::HOLDER_EVICTED != 0;
        }
    }

    let describe = |(holder, blocked): (u64, Blocked)| {
        let client = answer.clients.iter().find(|client| client.client.get() == holder);
        let name =
            client.map_or(format!("client {holder}"), |client| observations.names.client(client));
        let what = match blocked.count {
            1 => "1 request".to_owned(),
            many => format!("{many} requests"),
        };
        let remedy = match client {
            _ if blocked.is_holder_evicted => {
                "it is evicted, and keeps its write locks until it is fenced".to_owned()
            }
            Some(client) if client.is_connected() => {
                "check the load on its host, or unmount it there".to_owned()
            }
            Some(client) => {
                let left = silence::evictable_in(answer, client);
                format!("it is unresponsive and will be evicted in {left}; is its host up?")
            }
            None => "it is unresponsive and will be evicted".to_owned(),
        };
        format!(
            "{name} blocks {what} of other clients, the oldest for {}: {remedy}",
            duration(millis(blocked.longest_ms))
        )
    };
    by_holder.into_iter().map(describe).collect()
}

/// Reports that offline data is not being staged.
pub(super) fn data_waits(answer: &LeaderStatus) -> Option<String> {
    let count = answer.status.data_waiters;
    let longest = millis(answer.status.data_wait_ms);
    let what =
        if count == 1 { "1 request waits".to_owned() } else { format!("{count} requests wait") };
    (longest >= LONG_DATA_WAIT).then(|| {
        format!(
            "{what} for offline data, the oldest for {}: check that the archiver runs and reaches \
             its target; outrider data-waiting lists the files",
            duration(longest)
        )
    })
}

/// Unresponsive clients.
pub(super) fn unresponsive(observations: &Observations<'_>, answer: &LeaderStatus) -> Vec<String> {
    let is_unresponsive = |client: &&ClientStatusRecord| {
        client.standing == ClientLifecycle::Mounted as u8
            && !client.is_connected()
            && !delays_recovery(answer, client)
    };
    let describe = |client: &ClientStatusRecord| {
        let name = observations.names.client(client);
        format!("{name} {}; is its host up?", silence::outlook(answer, client))
    };
    answer.clients.iter().filter(is_unresponsive).map(describe).collect()
}

/// Evicted clients that are not fenced.
pub(super) fn evicted(observations: &Observations<'_>, answer: &LeaderStatus) -> Vec<String> {
    let retained = |client: &ClientStatusRecord| {
        observations.retained.iter().find(|files| files.client == client.client.get())
    };
    let is_awaited = |client: &&ClientStatusRecord| {
        let has_space = client.blocks_quarantined.get() > 0;
        client.is_evicted() && (has_space || exposes(client) || retained(client).is_some())
    };
    let describe = |client: &ClientStatusRecord| {
        let name = observations.names.client(client);
        let bytes = client.blocks_quarantined.get().saturating_mul(BLOCK_BYTES as u64);
        let bytes = size::show(bytes);
        let device = observations.device;
        let number = client.client;

        let failed = match client.fences_failed.get() {
            0 => String::new(),
            1 => ". The fencing program has failed once".to_owned(),
            times => format!(". The fencing program has failed {times} times"),
        };
        let writes =
            retained(client).map_or(String::new(), |files| format!(". {}", files.consequence()));
        let reboot = match exposes(client) {
            true => "Its files are usable while their copies fit. To get that space back, reboot",
            false => "Reboot",
        };
        let copies = lack_of_copies(client);
        format!(
            "{name} is evicted but not fenced; {bytes} quarantined. {reboot} its host, or power it \
             off and run `{fenced}`{writes}{copies}{failed}",
            fenced = command!("outrider fenced {} {}", device, number.get())
        )
    };
    answer.clients.iter().filter(is_awaited).map(describe).collect()
}

/// Whether an evicted client has exposed blocks, so that none of its files is retained.
fn exposes(client: &ClientStatusRecord) -> bool {
    client.flags & ClientStatusRecord::EXPOSES != 0
}

/// What follows the remedy for an unfenced client whose exposed blocks cannot be relocated.
fn lack_of_copies(client: &ClientStatusRecord) -> String {
    let mut text = String::new();
    if let mib @ 1.. = u64::from(client.unfit_mib.get()) {
        text += &format!(
            ". Until then, snapshots need room for a copy of {}, which the last one did not find",
            size::show(mib << 20)
        );
    }
    if client.flags & ClientStatusRecord::PASS_FAILED != 0 {
        text += ". Until then, snapshots need a writable mount that can read all data that it was \
                 overwriting, which the last one did not find";
    }
    if client.flags & ClientStatusRecord::READ_IN_PLACE != 0 {
        text += ". No mount can write, so read-only mounts read its files in place, and data that \
                 it was overwriting can still change; a writable mount would end that too";
    }
    text
}

/// Hosts whose clocks differ from this host's.
pub(super) fn clocks(observations: &Observations<'_>, answer: &LeaderStatus) -> Vec<String> {
    let mut named = Vec::new();
    for client in &answer.clients {
        let Some(clock) = observations.names.client_info(client).map(|info| info.clock_ms.get())
        else {
            continue;
        };
        let apart = Duration::from_millis(clock.abs_diff(observations.clock_ms));
        if clock > 0 && apart >= CLOCK_SKEW_MAX {
            let host = observations.names.host(client);
            let apart = duration(apart);
            let order = if clock < observations.clock_ms { "behind" } else { "ahead of" };
            named.push(format!(
                "the clock of {host} is {apart} {order} this host's, so file times will be wrong; \
                 synchronize both with NTP"
            ));
        }
    }
    // A host can have several mounts.
    named.dedup();
    named
}
