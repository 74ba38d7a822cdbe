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

/// The command for a complete scrub.
pub(super) fn scrub_command(observations: &Observations<'_>) -> String {
    match observations.has_checksums {
        true => command!("outrider scrub --data {}", observations.device).to_string(),
        false => command!("outrider scrub {}", observations.device).to_string(),
    }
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
    text + &last_scrub(observations, list)
}

/// The lines about the last scrub. Its metadata is apart if the data has not followed.
fn last_scrub(observations: &Observations<'_>, list: &BadBlockList) -> String {
    let when = |ms| match Age::of_ms(ms, observations.clock_ms) {
        Age::Past(age) => format!("{} ago", duration(age)),
        Age::Future(_) => "dated in the future".to_owned(),
    };
    let errors = plural(list.summary.scrub_findings, "error");
    let complete_ms = list.scrubbed_ms().unwrap_or(observations.stored.scrubbed_ms);
    let metadata_ms = u64::from(observations.stored.metadata_scrubbed_s) * 1000;

    if metadata_ms > complete_ms {
        let complete = if complete_ms == 0 { "none".to_owned() } else { when(complete_ms) };
        format!(
            "Last scrub of the metadata: {}, {errors} to repair.\nLast complete scrub, with the \
             data: {complete}.\n",
            when(metadata_ms)
        )
    } else if complete_ms == 0 {
        "Last scrub: none that this leader knows of.\n".to_owned()
    } else {
        format!("Last scrub: {}, {errors} to repair.\n", when(complete_ms))
    }
}

/// The list as JSON.
pub(crate) fn value(list: &BadBlockList) -> Value {
    let summary = &list.summary;
    let errors = summary.scrub_findings.get();
    let scrub = json!({ "finished_ms": list.scrubbed_ms(), "errors": errors });
    json!({
        "listed": list.blocks.iter().map(block).collect::<Value>(),
        "found": summary.found.get(),
        "healed": summary.healed.get(),
        "unlisted": summary.overflow.get(),
        "scrub": (list.scrubbed_ms().is_some() || errors > 0).then_some(scrub),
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
