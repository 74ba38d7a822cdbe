//! The proof that no block of a snapshot can be overwritten or freed.
//!
//! The checker has the same rule, but its memory is fixed, so it reads all items again for each
//! snapshot. This proof reads each run once. It reports nothing: if it fails, the checker decides.

use super::block_map::BlockMap;
use super::context::Context;
use super::error::Error;
use super::extent_versions::Listing;
use super::run::{self, Run};
use super::snapshot_extents::SnapshotExtents;
use super::snapshots::{age_of, key_of};
use super::state::State;
use super::tree;
use crate::read::walk::Tree;
use outrider_core::format::extent::Extent;
use outrider_core::format::references::{SharedExtent, queued};
use outrider_core::format::root::RootBlock;
use outrider_core::format::snapshots::{Era, Snapshot};
use outrider_core::mutant;
use std::collections::BTreeMap;

/// The death of blocks that are live or queued.
const NEVER: Era = Era(u32::MAX);

/// The blocks that are protected for the snapshots from `oldest` to `newest`.
struct Protected {
    oldest: Era,
    newest: Era,
    for_all: BlockMap,
    /// With their birth and their death.
    for_some: Vec<(Extent, Era, Era)>,
}

impl Protected {
    fn add(&mut self, blocks: Extent, birth: Era, death: Era) {
        if birth < self.oldest && self.newest <= death {
            self.for_all.insert(blocks);
        } else if birth < self.newest {
            self.for_some.push((blocks, birth, death));
        }
    }

    /// Adds the queued drops and the holds. Returns whether all were readable.
    fn read(&mut self, cx: &mut Context<'_, '_>, root: &RootBlock) -> bool {
        let blocks = cx.volume.blocks();
        let queue = tree::walk(cx, Tree::References, &root.references, |_, value| {
            for part in queued(value, blocks).ok()?.iter().filter(|it| it.pool.is_drop()) {
                self.add(part.extent(), part.birth, NEVER);
            }
            Some(())
        });
        let table = tree::walk(cx, Tree::Shared, &root.shared, |key, value| {
            let record = SharedExtent::parse(key, value, blocks).ok()?;
            record.hold.inspect(|it| self.add(record.extent, it.birth, it.death));
            Some(())
        });
        queue.is_whole() && table.is_whole()
    }

    fn remove_from(&self, blocks: &mut BlockMap, era: Era) {
        blocks.subtract(&self.for_all);
        let own = self.for_some.iter().filter(|(_, birth, death)| *birth < era && era <= *death);
        own.for_each(|(extent, ..)| blocks.remove(*extent));
    }
}

/// Whether this root is known to protect the runs and the files of all its snapshots.
pub(crate) fn is_proven(
    cx: &mut Context<'_, '_>,
    root: &RootBlock,
    state: &State,
) -> Result<bool, Error> {
    mutant!(ProtectionAssumed => return Ok(true));
    let ready = &state.snapshots.ready;
    let Some((oldest, newest)) = ready.first().zip(ready.last()) else { return Ok(false) };
    let Some(live) = committed(cx, root, &state.runs) else { return Ok(false) };
    let mut protected = Protected {
        oldest: oldest.record.era,
        newest: newest.record.era,
        for_all: BlockMap::new(cx.volume.blocks()),
        for_some: Vec::new(),
    };
    if !has_all_snapshots(cx, root, state) || !protected.read(cx, root) {
        return Ok(false);
    }
    live.iter().for_each(|(_, run)| protected.for_all.insert(run.entry.extent()));
    let on_live = |blocks, birth| protected.add(blocks, birth, NEVER);
    let extents = SnapshotExtents::read(cx, state.snapshots.listings(), live, on_live)?;
    Ok(ready.iter().enumerate().all(|(position, snapshot)| {
        let mut exposed = extents.of(position).all;
        snapshot.manifest.iter().for_each(|(_, entry)| exposed.insert(entry.extent()));
        protected.remove_from(&mut exposed, snapshot.record.era);
        !exposed.overlaps(cx.area())
    }))
}

/// The runs of the root's manifest, which lacks those of journals, if all are complete.
fn committed<'r>(
    cx: &mut Context<'_, '_>,
    root: &RootBlock,
    runs: &'r [Run],
) -> Option<Listing<'r>> {
    let runs = BTreeMap::from_iter(runs.iter().map(|run| (key_of(&run.entry), run)));
    let (mut listing, blocks) = (Vec::new(), cx.volume.blocks());
    let walked = tree::walk(cx, Tree::Manifest, &root.manifest, |key, value| {
        let (key, entry) = run::parse_record(key, value, blocks)?;
        let run = *runs.get(&key_of(&entry))?;
        (run.entry == entry && !run.has_holes()).then(|| listing.push((age_of(&key), run)))
    });
    walked.is_whole().then_some(listing)
}

/// Whether the state has every snapshot for which the root holds blocks.
fn has_all_snapshots(cx: &mut Context<'_, '_>, root: &RootBlock, state: &State) -> bool {
    let walked = tree::walk(cx, Tree::Snapshots, &root.snapshots, |key, value| {
        let record = Snapshot::parse_item(key, value).ok()?;
        let is_known = state.snapshots.ready.iter().any(|it| it.record == record);
        (is_known || !record.is_holding()).then_some(())
    });
    walked.is_whole()
}
