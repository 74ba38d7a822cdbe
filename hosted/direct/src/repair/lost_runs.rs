//! Finds the runs that the lost nodes of the manifest listed.
//!
//! They are among the blocks that nothing else under the root claims: dead runs are free, freed,
//! or queued or held for snapshots, and uncommitted ones are lent. The remaining dead ones lie in a
//! file's unwritten blocks.
//!
//! # Invariants
//!
//! * A run is adopted only if the root has assigned its ID, its first key fits a lost node's range
//!   on a level that lacks runs, and no file has its blocks.
//! * If more runs remain than the root counts, some are dead. Repair then refuses, because
//!   adopting them would bring deleted files back.
//! * A run that is not found leaves no hole, so the items below it look certain. Any file may then
//!   be a deleted one whose blocks others have written since. The count of runs excludes that only
//!   if the trees that list the dead ones are intact.

use super::block_map::BlockMap;
use super::context::Context;
use super::error::Error;
use super::options::Phase;
use super::order;
use super::report::NoteKind;
use super::run::{self, Run};
use super::scan::{Found, scan};
use crate::read::device::read_one;
use crate::read::walk::{self, Bounds, Tree};
use outrider_core::format::extent::Extent;
use outrider_core::format::key::Key;
use outrider_core::format::records::{ManifestEntry, ManifestKey};
use outrider_core::format::root::{LEVELS, Root};
use outrider_core::format::run::{Value, parse_item};
use outrider_core::format::{BlockNo, RunId};
use outrider_core::mutant;
use std::collections::{BTreeMap, BTreeSet};
use zerocopy::IntoBytes;

/// The result of a search for runs.
#[derive(Default)]
pub(crate) struct Recovered {
    /// The manifest leaves that helped.
    pub(crate) leaves: Vec<BlockNo>,
    /// Whether a live run may still be missing.
    pub(crate) is_incomplete: bool,
}

/// Adds the lost runs to `runs`. `claimed` has all blocks with a known owner, and all unused
/// ones if `has_all_unused`.
pub(crate) fn recover(
    cx: &mut Context<'_, '_>,
    root: &Root,
    lost: &[(BlockNo, Bounds)],
    (claimed, has_all_unused): (&BlockMap, bool),
    runs: &mut Vec<Run>,
) -> Result<Recovered, Error> {
    let mut missing = root.fields().level_runs.map(|count| count.get());
    for run in runs.iter() {
        missing[usize::from(run.level)] = missing[usize::from(run.level)].saturating_sub(1);
    }
    let wanted = missing.iter().fold(0u64, |sum, count| sum.saturating_add(*count));
    let unclaimed: Vec<Extent> = claimed.clear_extents(cx.area()).collect();
    mutant!(RepairAdoptsDeadRun => let unclaimed = vec![cx.area()]);
    let mut found = scan(cx, &unclaimed);
    found.retain_commits(|commit| commit <= root.commit().0);
    let (listed, leaves) = listed_runs(cx, &found, lost);
    let known: BTreeSet<RunId> = runs.iter().map(|run| run.entry.run()).collect();
    let mut candidates = Vec::new();
    cx.meter.begin(Phase::Runs, found.runs().map(|entry| entry.blocks()).sum());
    for entry in found.runs() {
        let items = Extent::new(entry.extent().start(), entry.item_blocks.get().into());
        if !(1..root.fields().next_run.get()).contains(&entry.run().0)
            || known.contains(&entry.run())
        {
            continue;
        }
        let is_claimed = claimed.overlaps(items);
        mutant!(RepairAdoptsDeadRun => let is_claimed = false);
        if is_claimed {
            continue;
        }
        let run = match listed.get(&(entry.run(), items.start())) {
            Some((key, entry)) => Some(Run::read(cx, key.level, key.order.get(), entry)),
            // Without any item, its hole would cover every key of the volume.
            None => Some(Run::read(cx, 0, 0, &entry))
                .filter(|run| !run.blocks.is_empty())
                .and_then(|run| place(run, lost, &missing)),
        };
        candidates.extend(run.filter(|run| !run.is_empty()));
    }
    mutant!(RepairAdoptsDeadRun => {
        runs.append(&mut candidates);
        return Ok(Recovered { leaves, is_incomplete: false });
    });
    let is_guess = drop_dead(cx, runs, &mut candidates, wanted)?;
    let guessed = candidates.iter().filter(|run| run.order.is_none()).count();
    let mut text = format!("{} runs of the manifest were found by a scan", candidates.len());
    if guessed > 0 {
        text += &format!("; the place of {guessed} of them was inferred from their items");
    }
    cx.note(NoteKind::Manifest, None, text);
    let doubt = match wanted.saturating_sub(candidates.len() as u64) {
        0 if has_all_unused && !is_guess => None,
        0 => Some("a dead run may have taken the place of a lost one".to_owned()),
        short => Some(format!("{short} runs were not found")),
    };
    doubt.iter().for_each(|doubt| cx.note_doubt(NoteKind::Manifest, doubt));
    runs.append(&mut candidates);
    let is_incomplete = doubt.is_some();
    mutant!(MissingRunsLeaveVolumeOpen => let is_incomplete = false);
    Ok(Recovered { leaves, is_incomplete })
}

/// The records of runs, by ID and address.
type Listed = BTreeMap<(RunId, BlockNo), (ManifestKey, ManifestEntry)>;

/// The records in the leaves below a lost inner node, and those leaves.
fn listed_runs(
    cx: &mut Context<'_, '_>,
    found: &Found,
    lost: &[(BlockNo, Bounds)],
) -> (Listed, Vec<BlockNo>) {
    let mut leaves: Vec<_> = found.nodes(Tree::Manifest).filter(|node| node.level == 0).collect();
    leaves.sort_by_key(|leaf| leaf.at.seq());
    let mut listed = Listed::new();
    for leaf in &leaves {
        let Ok(block) = read_one(cx.device, leaf.at.blkno()) else { continue };
        let Ok(node) = walk::open(&block, &cx.volume.volume(), leaf.at.blkno(), None) else {
            continue;
        };
        for (key, value) in (0..node.count()).map(|slot| node.item(slot)) {
            if lost.iter().any(|(_, bounds)| bounds.admits(key, key))
                && let Some((key, entry)) = run::parse_record(key, value, cx.volume.blocks())
            {
                listed.insert((entry.run(), entry.extent().start()), (key, entry));
            }
        }
    }
    (listed, leaves.iter().map(|leaf| leaf.at.blkno()).collect())
}

/// Gives a run the levels on which it may have been listed, if there are any.
fn place(run: Run, lost: &[(BlockNo, Bounds)], missing: &[u64; LEVELS]) -> Option<Run> {
    // With the first item block lost, the first key is anywhere before the readable ones.
    let readable = run.entry.range().map_or(Key::MAX.into(), |(first, _)| first);
    let fits = |level: &u8| {
        let low = ManifestKey { level: *level, first: run.range.first().into(), order: 0.into() };
        let high = ManifestKey { level: *level, first: readable, order: u64::MAX.into() };
        missing[usize::from(*level)] > 0
            && lost.iter().any(|(_, bounds)| bounds.admits(low.as_bytes(), high.as_bytes()))
    };
    let (level, level_max) = ((0..LEVELS as u8).find(fits)?, (0..LEVELS as u8).rfind(fits)?);
    Some(Run { level, level_max, order: None, ..run })
}

/// Removes the dead runs from `candidates`, so that at most `wanted` remain. Returns whether that
/// took a guess: that a run with lost items is dead and partly overwritten.
fn drop_dead(
    cx: &mut Context<'_, '_>,
    known: &[Run],
    candidates: &mut Vec<Run>,
    wanted: u64,
) -> Result<bool, Error> {
    let is_excess = |candidates: &[Run]| candidates.len() as u64 > wanted;
    drop_in_files(cx, known, candidates, known)?;
    // A dead run has outdated extents, so the candidates' own count only if needed.
    if is_excess(candidates) {
        let sources = candidates.clone();
        drop_in_files(cx, known, candidates, &sources)?;
    }
    let is_guess = is_excess(candidates);
    if is_guess {
        candidates.retain(|run| run.order.is_some() || !run.has_holes());
    }
    match is_excess(candidates) {
        true => Err(Error::DeadRuns { found: candidates.len() as u64, expected: wanted }),
        false => Ok(is_guess),
    }
}

/// Removes the candidates whose blocks are in a current file extent that one of `sources` has.
fn drop_in_files(
    cx: &mut Context<'_, '_>,
    known: &[Run],
    candidates: &mut Vec<Run>,
    sources: &[Run],
) -> Result<(), Error> {
    let item_blocks =
        |run: &Run| Extent::new(run.entry.extent().start(), run.entry.item_blocks.get().into());
    let mut blocks = BlockMap::new(cx.volume.blocks());
    candidates.iter().for_each(|run| blocks.insert(item_blocks(run)));
    let mut suspects = Vec::new();
    cx.meter.begin(Phase::Runs, sources.iter().map(|run| run.entry.blocks()).sum());
    for source in sources {
        for (key, value) in source.items(cx)? {
            if let Some(value) = value
                && let Ok(Some(extent)) = parse_item(&key.into(), &Value::Bytes(&value))
                && blocks.overlaps(extent)
            {
                suspects.push((key, value, extent));
            }
        }
        cx.meter.advance(source.entry.blocks());
    }
    if suspects.is_empty() {
        return Ok(());
    }
    let (mut all, notes) = ([known, candidates].concat(), cx.notes.len());
    order::settle(cx, &mut all, None)?;
    cx.notes.truncate(notes);
    let mut in_files = BlockMap::new(cx.volume.blocks());
    for (key, value, extent) in suspects {
        if run::lookup(cx, &all, key)? == Some(value) {
            in_files.insert(extent);
        }
    }
    candidates.retain(|run| !in_files.overlaps(item_blocks(run)));
    Ok(())
}
