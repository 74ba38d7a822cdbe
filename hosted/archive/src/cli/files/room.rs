//! Whether recalled or pinned files can stay online, by the thresholds that the agent publishes.

use super::tree::{Node, Pins};
use super::{Failure, Listed};
use crate::mounted::Mounted;
use crate::release::PINNED_BYTES;
use crate::report::{THRESHOLDS, Thresholds, log};
use crate::volume::{BLOCK, LOCK_FILE, Space};
use indicatif::HumanBytes;
use outrider_api::owner::{self, RELEASE_ANSWER, RELEASE_REQUEST};
use outrider_api::{self as api, Errno};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Files that the agent keeps for this long after their stage are worth their recall.
const RESIDENT_MS_MIN: u64 = 60_000;
/// How long the agent gets to count pins.
const COUNT_TIMEOUT: Duration = Duration::from_secs(10);
/// Each look at a request takes its file's cluster lock from the agent.
const COUNT_PAUSE: Duration = Duration::from_millis(100);

/// The reasons why the watermarks do not let these files stay, each at the first of its files.
pub(super) fn check_recall(files: &[Node]) -> Vec<Failure> {
    let judge = |files: Vec<&Node>| {
        failure(files[0], room(files[0]).map(|room| judge_recall(&files, room?)))
    };
    groups(files.iter(), |node| node.id.0).filter_map(judge).collect()
}

/// A count of one user's pins that the agent was asked for.
pub(super) struct Count {
    node: Node,
    limit: u64,
    request: api::Result<()>,
}

/// The same for the limit on each user's pins, with these files alone. Where they fit, asks the
/// agent to count the earlier pins too.
pub(super) fn check_pins(files: &[Node]) -> (Vec<Failure>, Vec<Count>) {
    let (mut pins, mut failed, mut asked) = (Pins::default(), Vec::new(), Vec::new());
    // A pin of root has no limit, and is the only one that covers a file of root.
    let is_limited = |node: &&Node| {
        node.uid != 0 && pins.covering(&Node { uid: 0, ..Node::clone(node) }) == Ok(None)
    };
    for files in groups(files.iter().filter(is_limited), |node| (node.id.0, node.uid)) {
        let first = files[0];
        let judge = |(agent, space): (Thresholds, Space)| {
            let limit = space.percent(agent.pin_limit);
            let found = excess(&files, limit, |_, _| Ok(true));
            if found.is_none() {
                asked.push(Count { node: first.clone(), limit, request: ask_for_count(first) });
            }
            judge_pins(first, found?.0, limit)
        };
        failed.extend(failure(first, room(first).map(|room| room.and_then(judge))));
    }
    (failed, asked)
}

/// The users whose counts exceed their limit. Remarks on each count that the agent has not given.
pub(super) fn check_counts(counts: Vec<Count>, timeout: Duration) -> Vec<Failure> {
    let deadline = Instant::now() + timeout.min(COUNT_TIMEOUT);
    let judge = |Count { node, limit, request }| {
        let why = match request.and_then(|()| await_count(&node, deadline)) {
            Ok(Ok(bytes)) => return failure(&node, Ok(judge_pins(&node, bytes, limit))),
            Ok(Err(why)) => why.to_owned(),
            Err(error) => error.to_string(),
        };
        log(&format!("the earlier pins of user {} are not counted: {why}", node.uid));
        None
    };
    counts.into_iter().filter_map(judge).collect()
}

fn groups<'n, K: Ord>(
    files: impl Iterator<Item = &'n Node>,
    key: impl Fn(&Node) -> K,
) -> impl Iterator<Item = Vec<&'n Node>> {
    let mut groups = BTreeMap::<K, Vec<&Node>>::new();
    files.for_each(|node| groups.entry(key(node)).or_default().push(node));
    groups.into_values()
}

fn failure(node: &Node, reason: api::Result<Option<String>>) -> Option<Failure> {
    match reason {
        Ok(reason) => reason.map(|reason| Failure::new(&node.shown, &reason)),
        Err(error) => Some(Failure::of(&node.shown, error)),
    }
}

/// Asks the agent for the size of all pins of a pinned file's owner.
fn ask_for_count(node: &Node) -> api::Result<()> {
    let file = node.open()?;
    owner::set(&file, RELEASE_ANSWER)?;
    owner::set(&file, RELEASE_REQUEST)
}

/// Its answer in bytes, or why there is none. The answer stays, since other commands may wait for
/// it too.
fn await_count(node: &Node, deadline: Instant) -> api::Result<Result<u64, &'static str>> {
    let file = node.open()?;
    // Only root can look at the agents' lock.
    let may_answer = Mounted::open(&node.path, false).and_then(|it| it.is_locked()) != Ok(false);
    loop {
        let is_asked = owner::get(&file, RELEASE_REQUEST)?.is_some();
        let answer = owner::get(&file, RELEASE_ANSWER)?.unwrap_or_default();
        if !answer.is_empty() {
            let text = String::from_utf8_lossy(&answer);
            let bytes = text.strip_prefix(PINNED_BYTES).and_then(|it| it.parse().ok());
            return Ok(bytes.ok_or("another command has replaced the request"));
        }
        if !may_answer || Instant::now() >= deadline {
            return Ok(Err("no agent has done that in time"));
        }
        if !is_asked {
            // Another command has reset the answer.
            ask_for_count(node)?;
        }
        std::thread::sleep(COUNT_PAUSE);
    }
}

/// `None` if no agent has published any, or the mount does not show the lock file to this user.
fn room(node: &Node) -> api::Result<Option<(Thresholds, Space)>> {
    let (volume, mut value) = (api::Volume::open(&node.path)?, [0; 1024]);
    let len = match rustix::fs::lgetxattr(volume.path().join(LOCK_FILE), THRESHOLDS, &mut value[..])
    {
        Err(Errno::NOENT | Errno::NODATA | Errno::ACCESS) => return Ok(None),
        len => len?,
    };
    let thresholds: Option<Thresholds> = serde_json::from_slice(&value[..len]).unwrap_or(None);
    let api::Space { bytes: total, bytes_free } = volume.space()?;
    Ok(thresholds.map(|it| (it, Space { total, used: total.saturating_sub(bytes_free) })))
}

/// The bytes of the files that count, and the offline part of those. `None` unless they exceed a
/// limit.
fn excess(
    files: &[&Node],
    limit: u64,
    counts: impl Fn(&Node, &mut Pins) -> api::Result<bool>,
) -> Option<(u64, u64)> {
    let blocks = |node: &&Node| node.size.div_ceil(BLOCK);
    if files.iter().map(blocks).fold(0, u64::saturating_add) <= limit / BLOCK {
        return None;
    }
    let (mut pins, mut all, mut offline) = (Pins::default(), 0u64, 0u64);
    for node in files {
        // The recall reports a file that cannot be examined.
        let found = node.open().and_then(owner::versions).ok();
        let Some(found) = found.filter(|_| counts(node, &mut pins) == Ok(true)) else { continue };
        offline = offline.saturating_add(found.offline_blocks * BLOCK);
        all = all.saturating_add((found.online_blocks + found.offline_blocks) * BLOCK);
    }
    (all > limit).then_some((all, offline))
}

fn judge_recall(files: &[&Node], (agent, space): (Thresholds, Space)) -> Option<String> {
    let limit = space.percent(agent.low).saturating_sub(agent.pinned_bytes);
    let is_unpinned =
        |node: &Node, pins: &mut Pins| Ok(Listed::read(node, pins)?.pinned != Some(true));
    let (bytes, offline) = excess(files, limit, is_unpinned)?;
    if !agent.is_releasing && space.used.saturating_add(offline) < space.percent(agent.high) {
        return None;
    }
    let reason = format!(
        "these files have {}, but the agent will release all except {}; recall less at a time",
        HumanBytes(bytes),
        HumanBytes(limit)
    );
    if agent.min_resident_ms >= RESIDENT_MS_MIN {
        log(&format!("after {} s: {reason}", agent.min_resident_ms / 1000));
        return None;
    }
    Some(reason)
}

fn judge_pins(node: &Node, bytes: u64, limit: u64) -> Option<String> {
    (bytes > limit).then(|| {
        format!(
            "user {} has pinned at least {}, but its pins keep only {} when space is short; pin \
             less, or ask root to pin a directory of root above the files",
            node.uid,
            HumanBytes(bytes),
            HumanBytes(limit)
        )
    })
}
