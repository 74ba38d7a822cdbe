//! Bad blocks and the last scrub in the status: as problems with remedies, as text and as JSON.
//!
//! A *bad block* is a block of metadata that is corrupt or unreadable. It is *healing* if its
//! contents were recovered and the leader is rewriting them, and otherwise *lost*. File data is in
//! [`bad_data`](super::bad_data). See `docs/recover/repair.md`.

use super::names::duration;
use super::observations::Observations;
use crate::admin::age::Age;
use crate::admin::bad_blocks::BadBlockList;
use crate::admin::leader_status::LeaderStatus;
use crate::volume::device::corruption_name;
use crate::volume::metadata::reader::Volume;
use outrider_core::error::Corruption;
use outrider_core::format::bad_block::{BadBlock, Cause};
use outrider_core::format::block::Magic;
use outrider_direct::read::walk::Tree;
use outrider_util::command;
use outrider_util::plural::plural;
use serde_json::{Value, json};
use std::time::{Duration, Instant};

/// Time for reading the trees when there is no leader.
const TREES_TIMEOUT: Duration = Duration::from_secs(2);
/// A monthly scrub is overdue after this time, which allows for its random delay and its duration.
const OVERDUE_DAYS: u64 = 45;
const DAY_S: u64 = 24 * 3600;

fn repair(device: &str) -> String {
    format!(
        "unmount the volume everywhere, stop its servers and run `{repair}`",
        repair = command!("outrider repair {}", device)
    )
}

/// The first of `blocks`, and the number of the others.
fn first_of(blocks: &[&BadBlock]) -> Option<String> {
    let (first, others) = blocks.split_first()?;
    Some(match others.len() {
        0 => first.to_string(),
        more => format!("{first}, and {more} more"),
    })
}

/// The lost blocks in the leader's list, or the errors of the last scrub.
pub(super) fn lost(observations: &Observations<'_>, answer: &LeaderStatus) -> Vec<String> {
    let list = &answer.bad_blocks;
    let device = observations.device;

    let lost = list.blocks.iter().filter(|bad| !bad.is_recovered);
    let is_awaited =
        |bad: &&BadBlock| (bad.kind, bad.cause) == (Magic::JournalEntry, Cause::Unreadable);
    let (awaited, lost): (Vec<_>, Vec<_>) = lost.partition(is_awaited);
    let mut problems = Vec::new();
    if let Some(blocks) = first_of(&awaited) {
        problems.push(format!(
            "{blocks}. Check the leader's path to the device. If a dead client still holds locks \
             for that, `{discard}` gives up its last syncs",
            discard = command!("outrider fenced --discard-journal {} ID", device)
        ));
    }
    if let Some(blocks) = first_of(&lost) {
        let effect = if lost.iter().all(|bad| bad.kind == Magic::Super) {
            "No file is affected"
        } else {
            "Requests that need the contents fail with EIO"
        };
        problems.push(format!("{blocks}. {effect}; {}", repair(device)));
    } else if let errors @ 1.. = list.summary.scrub_findings.get() {
        // The leader knows only their number.
        let remedy = if observations.has_snapshots {
            format!(
                "follow its advice: errors in snapshots need only `outrider snapshot delete`. Then \
                 run `{scrub}`, which clears this",
                scrub = command!("outrider scrub {}", device)
            )
        } else {
            repair(device)
        };
        problems.push(format!(
            "the last scrub found {}, which `{check}` lists; {remedy}",
            plural(errors, "error"),
            check = command!("outrider check {}", device)
        ));
    }
    problems
}

/// The recoverable blocks in the leader's list.
pub(super) fn healing(answer: &LeaderStatus) -> Option<String> {
    let listed = answer.bad_blocks.blocks.iter();
    let blocks = first_of(&listed.filter(|bad| bad.is_recovered).collect::<Vec<_>>())?;
    Some(format!(
        "{blocks}. Nothing is lost, and the leader is rewriting the contents; check the device's \
         health"
    ))
}

/// Reports that the leader's list is incomplete.
pub(super) fn unlisted(device: &str, answer: &LeaderStatus) -> Option<String> {
    let list = &answer.bad_blocks;
    (list.summary.overflow.get() > 0 && !list.blocks.is_empty()).then(|| {
        format!(
            "the leader had no room for more bad blocks; `{check}` lists all",
            check = command!("outrider check {}", device)
        )
    })
}

/// Reports an overdue scrub. If the volume has stored none, only the leader's term counts: the
/// volume may be older than its admin block.
pub(super) fn overdue(observations: &Observations<'_>, answer: &LeaderStatus) -> Option<String> {
    let stored_ms = observations.stored.scrubbed_ms;
    let last_ms = answer.bad_blocks.scrubbed_ms().unwrap_or(0).max(stored_ms);
    let age = match Age::of_ms(last_ms, observations.clock_ms) {
        Age::Past(age) if stored_ms == 0 => {
            age.min(Duration::from_millis(answer.status.leading_ms))
        }
        Age::Past(age) => age,
        Age::Future(lead) => {
            return Some(format!(
                "the last scrub is dated {} in the future, so its age is unknown; synchronize the \
                 clocks with NTP, and run `{scrub}`",
                duration(lead),
                scrub = command!("outrider scrub {}", observations.device)
            ));
        }
    };

    let days = age.as_secs() / DAY_S;
    (days >= OVERDUE_DAYS).then(|| {
        format!(
            "no scrub has finished for at least {days} days; run `{scrub}`, and check `systemctl \
             status outrider-scrub.timer`",
            scrub = command!("outrider scrub {}", observations.device)
        )
    })
}

/// What keeps any server from serving, as far as the root and the trees show it in time.
pub(crate) fn unservable(device: &str, volume: &Volume) -> Option<String> {
    let began = Instant::now();
    let root = match volume.confirmed_root() {
        Ok(root) => root,
        Err(failure) => return Some(failure.what),
    };
    // The small trees come first.
    let trees = [
        Tree::Clients,
        Tree::Loans,
        Tree::OpenSeqs,
        Tree::Freed,
        Tree::Quarantine,
        Tree::FreeByBlock,
        Tree::FreeByLength,
        Tree::Manifest,
    ];
    let mut is_late = false;
    let mut visit = |_: &[u8], _: &[u8]| {
        is_late = began.elapsed() > TREES_TIMEOUT;
        // Any error ends the traversal.
        if is_late { Err(Corruption::Bounds) } else { Ok(()) }
    };
    let failure = trees.iter().find_map(|tree| volume.each(&root, *tree, &mut visit).err())?;
    // A leader that this host cannot reach may have reused the node.
    let is_current = volume.newest_root().is_ok_and(|newest| newest.rank() == root.rank());
    let what = failure.what.trim_end_matches("; run outrider check");
    (!is_late && is_current).then(|| {
        format!("{what}. A server that needs this tree node cannot serve; {}", repair(device))
    })
}

/// All listed blocks if there are several, and the last scrub.
pub(crate) fn text(observations: &Observations<'_>, answer: &LeaderStatus) -> String {
    let list = &answer.bad_blocks;
    let mut text = "\n".to_owned();
    if list.blocks.len() > 1 {
        for bad in &list.blocks {
            text += &format!("{}: {bad}\n", if bad.is_recovered { "healing" } else { "lost" });
        }
    }
    if let healed @ 1.. = list.summary.healed.get() {
        text += &format!("Bad blocks that this leader has healed: {healed}.\n");
    }
    let when = |ms| match Age::of_ms(ms, observations.clock_ms) {
        Age::Past(age) => format!("{} ago", duration(age)),
        Age::Future(_) => "dated in the future".to_owned(),
    };
    text + &match (list.scrubbed_ms(), observations.stored.scrubbed_ms) {
        (None, 0) => "Last scrub: none that this leader knows of.\n".to_owned(),
        (None, ms) => format!("Last scrub: {}, under an earlier leader.\n", when(ms)),
        (Some(ms), _) => {
            let errors = plural(list.summary.scrub_findings, "error");
            format!("Last scrub: {}, {errors} to repair.\n", when(ms))
        }
    }
}

/// The list as JSON.
pub(crate) fn value(list: &BadBlockList) -> Value {
    let summary = &list.summary;
    let scrub = |ms| json!({ "finished_ms": ms, "errors": summary.scrub_findings.get() });
    json!({
        "listed": list.blocks.iter().map(block).collect::<Value>(),
        "found": summary.found.get(),
        "healed": summary.healed.get(),
        "unlisted": summary.overflow.get(),
        "scrub": list.scrubbed_ms().map(scrub),
    })
}

fn block(bad: &BadBlock) -> Value {
    let kind = match bad.kind {
        Magic::Super => "super",
        Magic::Quorum => "quorum",
        Magic::Root => "root",
        Magic::Btree => "node",
        Magic::RunItems => "items",
        Magic::RunIndex => "index",
        Magic::RunFilter => "filter",
        Magic::RunParity => "parity",
        Magic::JournalEntry => "journal",
        Magic::EvictionEpoch => "epoch",
        Magic::Admin => "admin",
    };
    let wrong = match bad.cause {
        Cause::Corrupt(what) => corruption_name(what),
        Cause::Unreadable => "io",
    };
    json!({
        "blkno": bad.blkno.0,
        "kind": kind,
        "run": bad.run().map(|run| run.0),
        "wrong": wrong,
        "recoverable": bad.is_recovered,
    })
}
