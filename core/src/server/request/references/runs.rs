//! The runs that leave the manifest while snapshots list them.
//!
//! Runs have no counts. Like file data, they are held by their birth and death.

use super::{List, count_records, hold_for, shorten};
use crate::btree::UPDATES_MAX;
use crate::error::Stop;
use crate::format::RunId;
use crate::format::extent::Extent;
use crate::format::records::FreedKey;
use crate::format::references::{SharedExtent, SharedValue};
use crate::format::snapshots::Era;
use crate::format::wire::message::{Pool, PoolPart, PoolPartRecord, PoolParts};
use crate::lsm::manifest::Run;
use crate::mutant;
use crate::server::request::Context;
use crate::store::edits::{Edits, TreeKey};
use heapless::Vec;

/// The records that one plan adds or removes. It also edits up to two lists.
pub(in crate::server) const RECORDS_MAX: usize = UPDATES_MAX as usize - 4;

/// The entries for the extents that a compaction leaves, if a snapshot may list one of its inputs.
pub(in crate::server) fn drops(
    inputs: &[Run],
    left: &[Extent],
    cx: &Context<'_, '_>,
) -> Option<List> {
    mutant!(SharedRunFreed => return None);
    mutant!(DrainBeforeLoad if cx.snapshots.is_none() => return None);
    let birth = |run: &Run| {
        // While the records are unknown, any snapshot may list it.
        let Some(all) = cx.snapshots else { return Era(0) };
        let first = all.iter().find(|it| it.may_list(run.id(), run.order));
        first.map_or(Era::NEVER, |it| Era(it.era.0 - 1))
    };
    let entry = |extent: &Extent| {
        let run = inputs.iter().find(|run| run.entry.extent() == *extent);
        let part = PoolPart::new(Pool::DropRun, extent.start().0, extent.len() as u32);
        PoolPartRecord::new(PoolPart { birth: run.map_or(Era::NEVER, birth), ..part })
    };
    let is_held = inputs.iter().any(|run| birth(run) < cx.store.trees.horizon);
    is_held.then(|| left.iter().map(entry).collect())
}

/// Applies such entries at the start of a list.
pub(super) fn apply_drops(
    cx: &mut Context<'_, '_>,
    key: FreedKey,
    list: &[PoolPartRecord],
) -> Result<(), Stop> {
    let (mut held, mut freed) = (Vec::<_, RECORDS_MAX>::new(), Vec::<_, RECORDS_MAX>::new());
    let mut end = 0;
    for entry in PoolParts::new(list).expect("it was parsed").iter().take(RECORDS_MAX) {
        if entry.pool != Pool::DropRun || entry.start < end {
            break;
        }
        let (extent, hold) = (entry.extent(), hold_for(entry, &cx.store.trees));
        held.extend(hold.map(|_| SharedExtent { extent, count: 0, hold }));
        freed.extend(hold.is_none().then_some(extent));
        end = extent.end().0;
    }
    let values: Vec<SharedValue, RECORDS_MAX> = held.iter().map(SharedExtent::emit).collect();
    let (mut edits, count) = (cx.store.edits(), held.len() + freed.len());
    for (record, value) in held.iter().zip(&values) {
        edits.insert(TreeKey::Shared(record.key()), value);
    }
    shorten(key, &list[count..], &mut edits);
    apply_and_free(edits, &freed, true, cx)?;
    let trees = &mut cx.store.trees;
    count_records(&[], &held, trees);
    trees.queued_references = trees.queued_references.saturating_sub(count as u64);
    Ok(())
}

/// Applies edits, and frees these ascending extents. Runs are kept for the readers of older roots.
pub(in crate::server) fn apply_and_free<'a>(
    mut edits: Edits<'a>,
    freed: &'a [Extent],
    has_runs: bool,
    cx: &mut Context<'_, '_>,
) -> Result<(), Stop> {
    let list = (!freed.is_empty()).then(|| edits.free(freed));
    cx.store.apply(&edits, cx.pins)?;
    // Their IDs are unknown, so they count as the oldest.
    let runs = has_runs.then_some(RunId(0)).into_iter();
    if let Some(list) = list.filter(|_| cx.store.deferred.is_any_pinned(cx.commit(), runs)) {
        cx.store.deferred.defer(&list, freed);
    }
    Ok(())
}
