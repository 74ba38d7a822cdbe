//! The problems of servers and of the device.
//!
//! They can be the reason why no leader answers. So they are found from the quorum blocks, and from
//! the time that this host's reads take. See `docs/recover/failures.md`.

use super::names::duration;
use super::observations::Observations;
use crate::volume::servers::{ServerSlot, SlotState};
use outrider_core::format::quorum::Slot;
use outrider_util::command;
use outrider_util::shell::Words;
use std::net::SocketAddr;
use std::time::Duration;

/// A block read of this length marks the device as slow.
const SLOW_READ: Duration = Duration::from_millis(500);

/// Reports that no leader responds. Corruption or a slow device can be the cause, and comes first.
pub(super) fn no_leader(observations: &Observations<'_>) -> Vec<String> {
    let Err(why) = observations.leader else { return Vec::new() };
    let causes = observations.unservable.map(str::to_owned).into_iter().chain(slow(observations));
    causes.chain([why.to_owned()]).collect()
}

/// Explains why there is no leader, with the remedy. `has_led`: a quorum block still names one.
pub(crate) fn why_no_leader(device: &str, voters: &[ServerSlot], has_led: bool) -> String {
    let find = |state| voters.iter().find(|voter| voter.state == state);
    if let Some(voter) = find(SlotState::Corrupt) {
        return format!("no server can be elected: {}", remedy(device, voter));
    }
    if let Some(voter) = find(SlotState::Running) {
        return format!(
            "there is no leader, but the server of slot {} is running; retry in a few seconds, or \
             see its log",
            voter.slot
        );
    }
    let Some(voter) = find(SlotState::Down).or(voters.first()) else {
        return "no server is running".to_owned();
    };

    let slot = voter.slot;
    let at = SocketAddr::from(voter.at).ip();
    let copy = if has_led {
        format!(" (unless {device} is a copy of a volume that is served elsewhere)")
    } else {
        String::new()
    };
    format!(
        "no server is running; on the host with address {at}, run `{start}` or start its \
         service{copy}",
        start = command!("outrider server --slot {} {}", slot.number(), device)
    )
}

/// What follows that explanation if a server that seems down accepts connections.
pub(crate) fn listening_hint(listening: &[Slot]) -> String {
    listening.first().map_or_else(String::new, |slot| {
        format!(
            ". The address of slot {slot} accepts connections; if that is this volume's server, \
             check its host's path to the device"
        )
    })
}

/// The remedy for a corrupt quorum block.
fn remedy(device: &str, voter: &ServerSlot) -> String {
    let slot = voter.slot;
    let at = voter.at;

    // The block was the only record of the address of a server that was added online.
    let (at, option) = match at.port {
        0 => ("address lost".to_owned(), " --address ADDR:PORT"),
        _ => (at.to_string(), ""),
    };
    format!(
        "the quorum block of slot {slot} ({at}) is corrupt; make sure that no other server of that \
         slot is running, then run `{start}` there, which rewrites the block within minutes",
        start = command!(
            "outrider server {} --fenced any {}",
            Words(&format!("--slot {slot}{option}")),
            device
        )
    )
}

/// Corrupt quorum blocks. One may hide another leader, so no commit is confirmed until it is valid.
pub(super) fn corrupt(observations: &Observations<'_>) -> Vec<String> {
    let corrupt = observations.voters.iter().filter(|voter| voter.state == SlotState::Corrupt);
    corrupt
        .map(|voter| {
            format!("changes cannot become durable: {}", remedy(observations.device, voter))
        })
        .collect()
}

/// Reports a slow device.
pub(super) fn slow(observations: &Observations<'_>) -> Option<String> {
    let device = observations.device;
    let took = duration(observations.slowest_read);
    (observations.slowest_read >= SLOW_READ).then(|| {
        format!("{device} took {took} to read a 4 KiB block; check the device and the path to it")
    })
}

/// Servers that have stopped writing their quorum blocks, without a clean shutdown.
pub(super) fn missing(observations: &Observations<'_>) -> Vec<String> {
    let is_missing = |voter: &&ServerSlot| voter.state == SlotState::Down;
    let describe = |voter: &ServerSlot| {
        let slot = voter.slot.number();
        let device = observations.device;
        if observations.listening.contains(&voter.slot) {
            return format!(
                "the server of slot {slot} ({}) accepts connections, but does not write to the \
                 device and cannot take over; check its host's path to the device, and that its \
                 process is not paused",
                voter.at
            );
        }
        format!(
            "the server of slot {slot} ({}) is down and cannot take over; run `{start}` on its \
             host",
            voter.at,
            start = command!("outrider server --slot {} {}", slot, device)
        )
    };
    observations.voters.iter().filter(is_missing).map(describe).collect()
}
