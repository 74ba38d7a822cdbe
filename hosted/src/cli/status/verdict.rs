//! What is wrong with a volume, and what to do about it: the worst first.
//!
//! | state | means |
//! |---|---|
//! | healthy | nobody waits, and another server can take over if there is one |
//! | degraded | files can be used, but somebody waits, or soon will, or a server is missing |
//! | down | nobody can use files that are not in a mount's memory |
//!
//! # Invariants
//!
//! * Each reason says who or what it is about, and what ends it.
//! * What passes by itself within seconds is no reason.
//!
//! What this module deliberately doesn't know: how any of it is found out, and shown.

use super::names::{Names, span};
use crate::admin::leader_status::Answer;
use crate::admin::local_mounts::{Answers, Here};
use crate::size;
use crate::volume::servers::{Standing, Voter};
use outrider_core::format::BLOCK_BYTES;
use outrider_core::format::wire::message::{ClientStanding, ClientStatusRecord, LockWaitRecord};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

/// Who waits for so long waits for something that is wrong.
const LONG_WAIT: Duration = Duration::from_secs(5);
/// A device that takes so long for a block is slow.
const SLOW_READ: Duration = Duration::from_millis(500);
/// Clocks that differ by so much are told of.
const CLOCKS_APART: Duration = Duration::from_secs(5);
/// A volume is nearly full from so many hundredths on.
const NEARLY_FULL: u64 = 95;
/// A volume with fewer free blocks is full. Commits and compactions vary the count by up to this.
const FULL_BLOCKS: u64 = 256;

/// How a volume is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum State {
    Healthy,
    Degraded,
    Down,
}

impl State {
    /// What people and programs call it.
    pub(super) fn name(self) -> &'static str {
        match self {
            State::Healthy => "healthy",
            State::Degraded => "degraded",
            State::Down => "down",
        }
    }

    /// As monitoring counts: 0 well, 1 a warning, 2 critical.
    pub(super) fn severity(self) -> u8 {
        self as u8
    }
}

/// What was found out.
#[derive(Debug, Clone)]
pub(super) struct Picture<'a> {
    /// The device, as commands take it.
    pub(super) device: &'a str,
    /// What the leader says, or why none does.
    pub(super) leader: Result<&'a Answer, &'a str>,
    pub(super) voters: &'a [Voter],
    /// This host's mounts.
    pub(super) mounts_here: &'a [Here],
    /// How long the device took for a block, at the longest.
    pub(super) slowest_read: Duration,
    pub(super) names: Names,
    /// What this host's clock says: milliseconds since 1970, in UTC.
    pub(super) clock_ms: u64,
}

/// How it is, and why.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Verdict {
    pub(super) state: State,
    /// What is wrong, the worst first. If nothing is, what works.
    pub(super) reasons: Vec<String>,
}

/// Judges it.
pub(super) fn judge(picture: &Picture<'_>) -> Verdict {
    let (mut down, mut degraded) = (Vec::new(), Vec::new());
    match picture.leader {
        // A server without its device can't lead.
        Err(why) => down.extend(slow(picture).into_iter().chain([why.to_owned()])),
        Ok(answer) => {
            down.extend(recovery(picture, answer));
            down.extend(damaged(picture));
            degraded.extend(full(answer));
            degraded.extend(broken(picture));
            degraded.extend(waits(picture, answer));
            degraded.extend(silent(picture, answer));
            degraded.extend(evicted(picture, answer));
            degraded.extend(missing(picture));
            degraded.extend(slow(picture));
            degraded.extend(nearly_full(answer));
            degraded.extend(clocks(picture, answer));
        }
    }
    let state = match (down.is_empty(), degraded.is_empty()) {
        (false, _) => State::Down,
        (true, false) => State::Degraded,
        (true, true) => State::Healthy,
    };
    down.append(&mut degraded);
    if let (true, Ok(answer)) = (down.is_empty(), picture.leader) {
        down.push(works(answer));
    }
    Verdict { state, reasons: down }
}

/// Why nobody leads, and what to do. A leader may have been there, and ended.
pub(super) fn unserved(device: &str, voters: &[Voter], has_led: bool) -> String {
    let find = |standing| voters.iter().find(|voter| voter.standing == standing);
    if let Some(voter) = find(Standing::Damaged) {
        return format!("no server can be elected: {}", cure(device, voter));
    }
    if let Some(voter) = find(Standing::Runs) {
        return format!(
            "no server leads, though that of slot {} runs; another look in some seconds may find \
             it elected, and its log says what keeps it",
            voter.slot
        );
    }
    let Some(voter) = find(Standing::Silent).or(voters.first()) else {
        return "no server listens".to_owned();
    };
    let (slot, at) = (voter.slot, SocketAddr::from(voter.at).ip());
    let copy = match has_led {
        true => format!(" (unless {device} is a copy of a volume that is served elsewhere)"),
        false => String::new(),
    };
    format!(
        "no server listens; start one: on the host with {at} it is `outrider server --slot {slot} \
         {device}`, or its service{copy}"
    )
}

/// What a server is needed for whose block is damaged.
fn cure(device: &str, voter: &Voter) -> String {
    let (slot, at) = (voter.slot, voter.at);
    format!(
        "the block of slot {slot}, at {at}, is damaged; make sure that no other server of that \
         slot runs, and start it there with `outrider server --slot {slot} --fenced any {device}`: \
         within some minutes it has written the block anew"
    )
}

/// Blocks that may hide that another server leads: nothing is durable until they are whole.
fn damaged(picture: &Picture<'_>) -> Vec<String> {
    let damaged = picture.voters.iter().filter(|voter| voter.standing == Standing::Damaged);
    damaged
        .map(|voter| format!("nothing becomes durable: {}", cure(picture.device, voter)))
        .collect()
}

/// What there is to say of a healthy volume.
fn works(answer: &Answer) -> String {
    let mounts = match answer.clients.len() {
        0 => "no mounts".to_owned(),
        1 => "1 mount works".to_owned(),
        many => format!("{many} mounts work"),
    };
    let bytes = answer.space.blocks.saturating_mul(BLOCK_BYTES as u64);
    format!("{mounts}, {}% of {} is used", used(answer), size::show(bytes))
}

/// Hundredths of the volume that are used.
fn used(answer: &Answer) -> u64 {
    let (all, free) = (answer.space.blocks.max(1), answer.space.blocks_free);
    u64::try_from(u128::from(all.saturating_sub(free)) * 100 / u128::from(all)).unwrap_or(100)
}

fn millis(ms: u32) -> Duration {
    Duration::from_millis(ms.into())
}

/// Mounts that a new leader waits for before it grants anything.
fn recovery(picture: &Picture<'_>, answer: &Answer) -> Option<String> {
    let awaited = answer.clients.iter();
    let mut awaited = awaited.filter(|at| at.flags & ClientStatusRecord::RECOVERING != 0);
    let first = awaited.next()?;
    let more = match awaited.count() {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    let until = match first.awaited_ms.get() {
        0 => "that takes a moment".to_owned(),
        ms => format!("it is silent, and cut off in {}", span(millis(ms))),
    };
    let name = picture.names.mount(first);
    Some(format!("a new server waits for {name}{more} to say what it has locked: {until}"))
}

/// This host's mounts that don't answer as they should.
fn broken(picture: &Picture<'_>) -> Vec<String> {
    let say = |mount: &Here| {
        let at = mount.at.display();
        Some(match &mount.answers {
            Answers::Well { .. } => return None,
            Answers::Dead => format!(
                "the mount at {at} has died: take it away with `umount -l {at}`, and mount it again"
            ),
            Answers::Errors => format!(
                "the mount at {at} was given up, and gives nothing but errors: unmount it, and \
                 mount it again"
            ),
            Answers::Late(stopped) if stopped.is_empty() => format!(
                "the mount at {at} hangs; the system's log may say what it waits for, and \
                 `umount -f {at}` ends it"
            ),
            Answers::Late(stopped) => {
                let ids: Vec<String> = stopped.iter().map(u32::to_string).collect();
                let ids = ids.join(" ");
                format!(
                    "the mount at {at} hangs, as its process is stopped; `kill -CONT {ids}` has it \
                     go on"
                )
            }
        })
    };
    picture.mounts_here.iter().filter_map(say).collect()
}

/// Those who hold others up.
fn waits(picture: &Picture<'_>, answer: &Answer) -> Vec<String> {
    let mut held_up: BTreeMap<u64, (usize, u32, bool)> = BTreeMap::new();
    for wait in &answer.waits {
        if millis(wait.waits_ms.get()) >= LONG_WAIT && wait.holder.get() > 0 {
            let (count, longest, ghost) = held_up.entry(wait.holder.get()).or_default();
            *count += 1;
            *longest = (*longest).max(wait.waits_ms.get());
            *ghost |= wait.flags & LockWaitRecord::GHOST != 0;
        }
    }
    let say = |(holder, (count, longest, ghost)): (u64, (usize, u32, bool))| {
        let client = answer.clients.iter().find(|client| client.client.get() == holder);
        let name = client.map_or(format!("mount {holder}"), |client| picture.names.mount(client));
        let what = match count {
            1 => "a request".to_owned(),
            many => format!("{many} requests"),
        };
        let cure = match client {
            _ if ghost => "it was cut off, and what it could write to stays locked until it is \
                           known to be gone"
                .to_owned(),
            Some(client) if client.is_connected() => {
                "see what its host is busy with, or unmount it there".to_owned()
            }
            Some(client) => {
                let left = span(millis(client.awaited_ms.get()));
                format!("it is silent, and cut off in {left}; is its host up?")
            }
            None => "it is silent, and will be cut off".to_owned(),
        };
        format!(
            "{name} holds up {what} of others, the longest for {}: {cure}",
            span(millis(longest))
        )
    };
    held_up.into_iter().map(say).collect()
}

/// Mounts that are not heard.
fn silent(picture: &Picture<'_>, answer: &Answer) -> Vec<String> {
    let is_silent = |client: &&ClientStatusRecord| {
        client.standing == ClientStanding::Mounted as u8
            && !client.is_connected()
            && client.flags & ClientStatusRecord::RECOVERING == 0
    };
    let say = |client: &ClientStatusRecord| {
        let name = picture.names.mount(client);
        let left = span(millis(client.awaited_ms.get()));
        format!("{name} is silent, and cut off in {left}; is its host up?")
    };
    answer.clients.iter().filter(is_silent).map(say).collect()
}

/// Mounts that were cut off, and may still write.
fn evicted(picture: &Picture<'_>, answer: &Answer) -> Vec<String> {
    let is_awaited =
        |client: &&ClientStatusRecord| client.is_out() && client.blocks_quarantined.get() > 0;
    let say = |client: &ClientStatusRecord| {
        let name = picture.names.mount(client);
        let bytes = client.blocks_quarantined.get().saturating_mul(BLOCK_BYTES as u64);
        let (bytes, device, number) = (size::show(bytes), picture.device, client.client);
        let failed = match client.fences_failed.get() {
            0 => String::new(),
            1 => ". The fencing program has failed once".to_owned(),
            times => format!(". The fencing program has failed {times} times"),
        };
        format!(
            "{name} was cut off, and {bytes} are kept back until it is known to be gone: boot its \
             host, or switch it off and say `outrider fenced {device} {number}`{failed}"
        )
    };
    answer.clients.iter().filter(is_awaited).map(say).collect()
}

/// Hosts whose clocks say something else than this one's.
fn clocks(picture: &Picture<'_>, answer: &Answer) -> Vec<String> {
    let mut named = Vec::new();
    for client in &answer.clients {
        let Some(clock) = picture.names.card(client).map(|card| card.clock_ms.get()) else {
            continue;
        };
        let apart = Duration::from_millis(clock.abs_diff(picture.clock_ms));
        if clock > 0 && apart >= CLOCKS_APART {
            let (host, apart) = (picture.names.host(client), span(apart));
            let order = if clock < picture.clock_ms { "behind" } else { "ahead of" };
            named.push(format!(
                "the clock of {host} is {apart} {order} this host's: times of files will be wrong; \
                 have both set by NTP"
            ));
        }
    }
    // A host can have several mounts.
    named.dedup();
    named
}

/// Whether there is no room.
fn full(answer: &Answer) -> Option<String> {
    let kept = answer.status.blocks_quarantined.saturating_mul(BLOCK_BYTES as u64);
    let kept = match kept {
        0 => String::new(),
        bytes => format!("; {} are kept back for mounts that were cut off", size::show(bytes)),
    };
    let is_full = answer.space.blocks_free < FULL_BLOCKS;
    is_full.then(|| format!("the volume is full: delete files, or use another volume{kept}"))
}

/// Whether there soon is none.
fn nearly_full(answer: &Answer) -> Option<String> {
    let left = size::show(answer.space.blocks_free.saturating_mul(BLOCK_BYTES as u64));
    let is_near = used(answer) >= NEARLY_FULL && answer.space.blocks_free >= FULL_BLOCKS;
    is_near.then(|| format!("the volume is nearly full, {left} are left: delete files"))
}

/// A device that takes long.
fn slow(picture: &Picture<'_>) -> Option<String> {
    let (device, took) = (picture.device, span(picture.slowest_read));
    (picture.slowest_read >= SLOW_READ).then(|| {
        format!("{device} took {took} to read a block of 4 KiB; look at it, and what leads to it")
    })
}

/// Servers that have ended without having been stopped.
fn missing(picture: &Picture<'_>) -> Vec<String> {
    let is_missing = |voter: &&Voter| voter.standing == Standing::Silent;
    let say = |voter: &Voter| {
        let (slot, device) = (voter.slot.number(), picture.device);
        format!(
            "the server of slot {slot}, at {}, has ended, and can't take over: start it there with \
             `outrider server --slot {slot} {device}`",
            voter.at
        )
    };
    picture.voters.iter().filter(is_missing).map(say).collect()
}

#[cfg(test)]
mod tests;
