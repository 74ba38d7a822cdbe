//! Builds the new state in the overlay: runs, trees, the root and the other fixed blocks.
//!
//! # Invariants
//!
//! * A rewritten run keeps its level and its place in the order. Corrections are newer than all.
//! * The new root has no clients, loans, open transactions, queued references, freed or
//!   quarantined extents. Every block that no run, node, file, snapshot or reserve has is free.
//! * A volume that gains redundancy gets no parity yet, and its mirrors look like unused blocks to
//!   a reader of the old super block. It therefore opens with either super block.

use super::block_map::BlockMap;
use super::context::Context;
use super::error::Error;
use super::fixed::Fixed;
use super::items::Plan;
use super::lost_roots::COMMITS_SKIPPED;
use super::options::Phase;
use super::overlay::{Overlay, Stage};
use super::report::NoteKind;
use super::run::{Item, Record, Run};
use super::snapshots::{Ready, Snapshots};
use super::space::{RESERVE_PIECES, Space, shortfall};
use super::state::State;
use super::tree::{Builder, Shape};
use super::writer::Writer;
use crate::read::device::{read_each, requests};
use crate::read::walk::Tree;
use outrider_core::format::extent::Extent;
use outrider_core::format::features::{INCOMPAT_CLONES, INCOMPAT_SNAPSHOTS};
use outrider_core::format::item::Time;
use outrider_core::format::layout::RING_BLOCKS;
use outrider_core::format::records::{BlockKey, Length, LengthKey, ManifestEntry, ManifestKey};
use outrider_core::format::references::{HoldRecord, SharedExtent, SharedRecord};
use outrider_core::format::root::{RootBlock, TAKEOVER_ROUNDS};
use outrider_core::format::run::SEGMENT_BLOCKS;
use outrider_core::format::settings::{Settings, SettingsRecord};
use outrider_core::format::snapshots::{Era, Snapshot, SnapshotKey, SnapshotRecord};
use outrider_core::format::super_block::{Changes, Super};
use outrider_core::format::wire::message::{LoanPurpose, RUNS_MAX};
use outrider_core::format::{Block, BlockNo, CommitNo};
use outrider_core::mutant;
use outrider_core::store::reserves::Floors;
use std::collections::BTreeSet;
use zerocopy::IntoBytes;

/// No counter of a working volume gets this high.
const NUMBER_MAX: u64 = 1 << 60;
/// The most blocks of runs that get parity under one root.
const BATCH_BLOCKS: u64 = 1 << 18;

/// What parity adds to a run: its block, and a share of the runs that take the displaced items.
const PARITY_COST_BLOCKS: u64 = 2;

/// What a plan is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Goal {
    /// A clean volume.
    Repair,
    /// The next step towards a clean volume whose metadata are all redundant.
    Redundancy,
}

/// The parameters of a build.
pub(crate) struct Build<'a> {
    pub(crate) fixed: &'a Fixed,
    pub(crate) goal: Goal,
    pub(crate) cluster_key: [u8; 32],
    pub(crate) now: Time,
    /// The blocks that the device failed to write, or to read back.
    pub(crate) unwritable: &'a BTreeSet<BlockNo>,
}

/// The result of a build.
pub(crate) struct Built {
    pub(crate) volume: Super,
    /// The number of runs that were rewritten only to add parity.
    pub(crate) runs_converted: u64,
    /// The number of free blocks that will be missing for deletes once the goal is reached.
    pub(crate) missing_blocks: u64,
    pub(crate) drops_snapshots: bool,
}

/// The records of the new trees, other than the free ones.
struct Trees {
    manifest: Vec<Record>,
    shared: Vec<SharedExtent>,
    snapshots: Vec<Ready>,
}

impl Build<'_> {
    pub(crate) fn run(
        &self,
        cx: &mut Context<'_, '_>,
        overlay: &mut Overlay<'_>,
        mut state: State,
        plan: Plan,
    ) -> Result<Built, Error> {
        let next = state.next;
        let numbers = [next.client, next.run, next.job, plan.next_ino, plan.next_seq];
        if numbers.into_iter().chain([state.commit_max]).any(|number| number > NUMBER_MAX)
            || state.snapshots.era >= Era::NEVER
        {
            return Err(Error::NoNumbers);
        }
        let commit = self.fixed.commit_max.max(state.commit_max).min(NUMBER_MAX);
        let commit = CommitNo(commit + COMMITS_SKIPPED);
        let (mut owned, mut shared) = (plan.data, plan.shared);
        owned.union_with(&state.metadata);
        state.snapshots.may_be_reused |= plan.has_exposed_snapshots;
        shared.extend(keep_snapshots(cx, &mut state, &mut owned));
        let (mut blocked, mut snapshots) = (state.in_use, state.snapshots);
        plan.released.iter().for_each(|extent| blocked.insert(*extent));
        let mut space = Space::new(cx.area(), owned, blocked, state.not_data.as_ref());
        let voters = self.fixed.voters(&cx.volume);
        let is_closed = state.has_reused_blocks.then_some(true);
        let features = missing_feature(cx, plan.needs_clones, &snapshots);
        let changes = Changes { voters, features, is_closed, ..Changes::default() };
        let volume = cx.volume.changed(&changes, self.cluster_key);
        let mut volume = volume.map_err(|_| Error::NoNumbers)?;
        let mut runs_converted = 0;
        match self.goal {
            Goal::Repair => {}
            Goal::Redundancy if volume.is_redundant() => {
                runs_converted = choose_batch(&mut state.runs, &mut space);
            }
            Goal::Redundancy => {
                let ring = space.take_last(RING_BLOCKS).ok_or(Error::NoSpace)?;
                overlay.write(
                    Stage::Data,
                    ring.start(),
                    &vec![Block::ZERO; ring.len() as usize],
                )?;
                volume = volume.with_redundancy(ring.start()).map_err(|_| Error::NoSpace)?;
            }
        }

        let rewritten = state.runs.iter().filter(|run| run.needs_rewrite);
        cx.meter.begin(Phase::Build, rewritten.map(|run| run.entry.blocks()).sum());
        copy_data(cx, overlay, &plan.copies)?;
        let mut writer =
            Writer { overlay, space: &mut space, volume: cx.volume, next_run: next.run };
        let records =
            write_runs(cx, &mut writer, &state.runs, plan.corrections.into_iter().collect())?;
        snapshots.write_runs(cx, &mut writer)?;
        shared.extend(snapshots.hold_runs(&records));
        shared.iter().for_each(|record| writer.space.keep(record.extent));
        shared.sort_by_key(|record| record.extent.start());

        let mut root = RootBlock::empty();
        snapshots.describe(&mut root);
        // The new super block has the size and the features, but not the other settings.
        let (generation, voters) = (volume.generation(), volume.settings().voters);
        let settings = Settings { generation, voters, ..*cx.volume.settings() };
        root.settings = SettingsRecord::new(Some(&settings).filter(|it| it.sequence > 0));
        root.term = self.fixed.next_term(commit, self.unwritable, cx.device.unreadable())?.into();
        (root.next_client, root.next_ino) = (next.client.into(), plan.next_ino.into());
        (root.next_run, root.next_job) = (writer.next_run.into(), next.job.into());
        // The server derives the order of a new run from this number.
        root.next_seq = plan.next_seq.max(records.len().div_ceil(RUNS_MAX) as u64).into();
        records.iter().for_each(|(key, _)| root.level_runs[usize::from(key.level)] += 1);
        let bad = state.bad.iter().chain(self.unwritable).chain(cx.device.unreadable());
        let bad: Vec<Extent> = bad.map(|blkno| Extent::new(*blkno, 1)).collect();
        let floor = self.floor(&volume, &records);
        let corrupt = snapshots.incident(self.now);
        let trees = Trees { manifest: records, shared, snapshots: snapshots.ready };
        let free = write_trees(overlay, space, (&volume, commit), trees, &bad, &mut root)?;
        self.fixed.write(overlay, &volume, (&root, commit), state.has_reused_blocks, corrupt)?;
        Ok(Built {
            volume,
            runs_converted,
            missing_blocks: shortfall(&free, floor),
            drops_snapshots: snapshots.has_dropped,
        })
    }

    /// The number of blocks that must be free under the new root, so that files can be deleted once
    /// the goal is reached.
    fn floor(&self, volume: &Super, records: &[Record]) -> u64 {
        let floors = Floors::of(volume);
        match self.goal {
            // A volume in use may be near this floor, with garbage that a compaction removes.
            Goal::Repair => floors.runs(LoanPurpose::Delete) + SEGMENT_BLOCKS,
            // Mirrors and parity are live metadata, which never go below this floor.
            Goal::Redundancy => {
                mutant!(RedundancyIgnoresFloor => return 0);
                let plain = records.iter().filter(|(_, run)| run.stripe().is_none()).count();
                floors.runs(LoanPurpose::Convert) + plain as u64 * PARITY_COST_BLOCKS
            }
        }
    }
}

/// The feature that the items need and the volume lacks, or 0.
fn missing_feature(cx: &mut Context<'_, '_>, needs_clones: bool, snapshots: &Snapshots) -> u64 {
    // On a volume with marks, evictions begin eras too.
    let needs_snapshots =
        !snapshots.ready.is_empty() || snapshots.era > Era(0) && !cx.volume.has_marks();
    let (bit, name) = if needs_snapshots && !cx.volume.has_snapshots() {
        (INCOMPAT_SNAPSHOTS, "snapshots")
    } else if needs_clones && !cx.volume.has_clones() {
        (INCOMPAT_CLONES, "clones")
    } else {
        return 0;
    };
    cx.note(NoteKind::SuperBlock, None, format!("files use the feature {name}; it is enabled"));
    bit
}

/// Decides which snapshots stay. Returns the holds of their file data, which becomes `owned`.
fn keep_snapshots(
    cx: &mut Context<'_, '_>,
    state: &mut State,
    owned: &mut BlockMap,
) -> Vec<SharedExtent> {
    let not_data = state.not_data.as_ref().filter(|_| state.has_all_unused);
    // The blocks of lost items cannot be held then, and those items may become readable again.
    state.snapshots.may_be_reused |=
        not_data.is_none() && state.snapshots.has_corrupt() && !cx.device.unreadable().is_empty();
    state.snapshots.settle(cx, &state.runs, owned);
    state.snapshots.hold_data(cx.area(), owned, not_data)
}

/// Marks as many runs without parity for rewriting as half of the space takes, and at least one.
fn choose_batch(runs: &mut [Run], space: &mut Space) -> u64 {
    let long: u64 = space.lengths().filter(|blocks| *blocks >= 16).sum();
    let (mut blocks, mut count) = (0, 0);
    for run in runs.iter_mut().filter(|run| !run.needs_rewrite && run.entry.stripe().is_none()) {
        blocks += run.entry.blocks() + 1;
        if count > 0 && blocks > BATCH_BLOCKS.min(long / 2) {
            break;
        }
        space.release(run.entry.extent());
        run.needs_rewrite = true;
        count += 1;
    }
    count
}

fn copy_data(
    cx: &mut Context<'_, '_>,
    overlay: &mut Overlay<'_>,
    copies: &[(Extent, BlockNo)],
) -> Result<(), Error> {
    for (from, to) in copies {
        for request in requests(*from) {
            let mut blocks = vec![Block::ZERO; request.len() as usize];
            for index in read_each(cx.device, request.start(), &mut blocks) {
                let text = "file data that two files shared are unreadable; the copy has zeroes";
                cx.note_loss(NoteKind::Space, Some(request.start().plus(index as u64)), text);
                blocks[index] = Block::ZERO;
            }
            overlay.write(Stage::Data, to.plus(request.start().0 - from.start().0), &blocks)?;
        }
    }
    Ok(())
}

/// Rewrites the runs that need it, writes the corrections, and returns the sorted manifest.
fn write_runs(
    cx: &mut Context<'_, '_>,
    writer: &mut Writer<'_, '_>,
    runs: &[Run],
    mut corrections: Vec<Item>,
) -> Result<Vec<Record>, Error> {
    let mut records = Vec::new();
    // Level 0 is numbered again, from its oldest run.
    let mut order = 0;
    let mut add = |level: u8, entries: Vec<ManifestEntry>| {
        for entry in entries {
            let (first, _) = entry.range().expect("a run has items");
            records.push((ManifestKey { level, first, order: order.into() }, entry));
        }
        order += u64::from(level == 0);
    };
    for peers in runs.chunk_by(|a, b| a.age() == b.age()).rev() {
        let (mut entries, mut items) = (Vec::new(), Vec::new());
        for run in peers {
            if run.needs_rewrite {
                // Neighbours share new runs, so that a full one does not leave a tiny one.
                items.append(&mut run.items(cx)?);
                cx.meter.advance(run.entry.blocks());
            } else {
                entries.push(run.entry);
            }
            writer.write(&mut items, !run.needs_rewrite, &mut entries)?;
        }
        writer.write(&mut items, true, &mut entries)?;
        if !entries.is_empty() {
            add(peers[0].level, entries);
        }
    }
    let mut entries = Vec::new();
    writer.write(&mut corrections, true, &mut entries)?;
    add(0, entries);
    records.sort_by(|(a, _), (b, _)| a.as_bytes().cmp(b.as_bytes()));
    Ok(records)
}

/// Writes all trees, and enters them and the reserves in `root`. Returns the free extents.
fn write_trees(
    overlay: &mut Overlay<'_>,
    mut space: Space,
    (volume, commit): (&Super, CommitNo),
    Trees { manifest: records, shared, snapshots }: Trees,
    bad: &[Extent],
    root: &mut RootBlock,
) -> Result<Vec<Extent>, Error> {
    let volume = volume.volume();
    let shape = |records: &[Record]| Shape::of::<ManifestKey, ManifestEntry>(records.len());
    let table = match snapshots.is_empty() {
        true => Shape::of::<BlockKey, SharedRecord>(shared.len()),
        false => Shape::of::<BlockKey, (SharedRecord, HoldRecord)>(shared.len()),
    };
    let list = Shape::of::<SnapshotKey, SnapshotRecord>(snapshots.len());
    let manifests = snapshots.iter().map(|it| &it.manifest).chain([&records]);
    let fixed = manifests.map(|it| shape(it).nodes()).sum::<usize>() + table.nodes() + list.nodes();
    // Each node and each reserve may split a free extent, and so enlarge the free trees.
    let (mut places, mut extents) = (Vec::new(), 0);
    let (by_block, by_length) = loop {
        extents = extents.max(space.free().count() + RESERVE_PIECES + TAKEOVER_ROUNDS);
        let by_block = Shape::of::<BlockKey, Length>(extents);
        let by_length = Shape::of::<LengthKey, ()>(extents);
        let nodes = fixed + by_block.nodes() + by_length.nodes();
        if places.len() == nodes {
            break (by_block, by_length);
        }
        while places.len() < nodes {
            places.push(space.take_node(volume.node_blocks())?.start());
        }
    };
    let mut free = space.finish(&volume, bad, root)?;
    root.free_blocks = free.iter().map(Extent::len).sum::<u64>().into();
    let mut builder = Builder { overlay, volume, commit, places: places.into_iter() };
    let mut build = |tree, records: &[Record]| {
        builder.build(tree, &shape(records), records.iter().map(|(key, it)| (*key, it.as_bytes())))
    };
    root.manifest = build(Tree::Manifest, &records)?;
    let mut records = Vec::new();
    for Ready { record, manifest, .. } in snapshots {
        let record = Snapshot { manifest: build(Tree::SnapshotManifest, &manifest)?, ..record };
        records.push((record.era.key(), record.emit().as_bytes().to_vec()));
    }
    root.snapshots = builder.build(Tree::Snapshots, &list, records.into_iter())?;
    root.held_blocks = shared.iter().map(SharedExtent::held_blocks).sum::<u64>().into();
    let records = shared.iter().map(|it| (it.key(), it.emit()));
    root.shared = builder.build(Tree::Shared, &table, records)?;
    root.saved_blocks =
        shared.iter().map(SharedExtent::saved_blocks).fold(0, u64::wrapping_add).into();
    let records = free
        .iter()
        .map(|extent| (BlockKey::of(extent), Length::new(extent.len()).as_bytes().to_vec()));
    root.free_by_block = builder.build(Tree::FreeByBlock, &by_block, records)?;
    free.sort_by_key(Extent::len);
    let records = free.iter().map(|extent| (LengthKey::of(extent), []));
    root.free_by_length = builder.build(Tree::FreeByLength, &by_length, records)?;
    Ok(free)
}
