//! Whether recalled or pinned files can stay online, by the thresholds that the agent publishes.

use super::tree::{Node, Pins};
use super::{Failure, Listed};
use crate::report::{THRESHOLDS, Thresholds, log};
use crate::volume::{BLOCK, LOCK_FILE, Space};
use indicatif::HumanBytes;
use outrider_api::{self as api, Errno, owner};
use std::collections::BTreeMap;

/// Files that the agent keeps for this long after their stage are worth their recall.
const RESIDENT_MS_MIN: u64 = 60_000;

/// The reasons why these files cannot stay, each at the first of its files. With `are_pinned` the
/// pin limit decides, and otherwise the watermarks.
pub(super) fn check(files: &[Node], are_pinned: bool) -> Vec<Failure> {
    let mut groups = BTreeMap::<(u64, u32), Vec<&Node>>::new();
    for node in files.iter().filter(|node| !are_pinned || node.uid != 0) {
        groups.entry((node.id.0, if are_pinned { node.uid } else { 0 })).or_default().push(node);
    }
    let judge = |files: &Vec<&Node>| {
        let judge = if are_pinned { judge_pins } else { judge_recall };
        match room(files[0]).map(|room| judge(files, room?)) {
            Ok(reason) => reason.map(|reason| Failure::new(&files[0].shown, &reason)),
            Err(error) => Some(Failure::of(&files[0].shown, error)),
        }
    };
    groups.values().filter_map(judge).collect()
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

fn judge_pins(files: &[&Node], (agent, space): (Thresholds, Space)) -> Option<String> {
    let limit = space.percent(agent.pin_limit);
    // A pin of root has no limit, and is the only one that covers a file of root.
    let is_limited = |node: &Node, pins: &mut Pins| {
        Ok(pins.covering(&Node { uid: 0, ..node.clone() })?.is_none())
    };
    let (bytes, _) = excess(files, limit, is_limited)?;
    Some(format!(
        "these files of user {} have {}, but its pins keep only {} when space is short; pin less, \
         or ask root to pin a directory of root above them",
        files[0].uid,
        HumanBytes(bytes),
        HumanBytes(limit)
    ))
}
