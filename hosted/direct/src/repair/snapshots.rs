//! The snapshots of the old state, and what the new state holds for them.
//!
//! # Invariants
//!
//! * The items of a snapshot are never corrected. Its manifest is written again, and so is a run
//!   whose bad blocks can be derived.
//! * A run with holes stays as it is, so its lost items give EIO and uncover no older ones.
//! * A ready snapshot is dropped only with consent. All others are unfinished or already deleted.
//! * Holds are derived from the snapshots' items, not from the old table.
//! * If blocks of a snapshot may have been written since, all snapshots become private.

use super::block_map::BlockMap;
use super::context::Context;
use super::error::Error;
use super::extent_versions::{Age, Listing};
use super::holdings::Counters;
use super::options::Phase;
use super::report::NoteKind;
use super::run::{self, Record, Run};
use super::snapshot_data::SnapshotData;
use super::snapshot_extents::{Mapped, SnapshotExtents};
use super::tree;
use super::writer::Writer;
use crate::read::walk::Tree;
use outrider_core::format::btree::TreeRoot;
use outrider_core::format::extent::Extent;
use outrider_core::format::incident::Incident;
use outrider_core::format::item::Time;
use outrider_core::format::records::{ManifestEntry, ManifestKey};
use outrider_core::format::references::{Hold, SharedExtent};
use outrider_core::format::replica::CountersRecord;
use outrider_core::format::root::RootBlock;
use outrider_core::format::snapshots::{
    Era, FIRST_VIEW_INO, LIVE_INOS, SNAPSHOTS_MAX, Snapshot, SnapshotState,
};
use outrider_core::format::wire::message::RUNS_MAX;
use outrider_core::format::{BlockNo, RunId, Seq};
use outrider_core::mutant;
use std::collections::{BTreeMap, BTreeSet};
use zerocopy::IntoBytes;

type RunKey = (BlockNo, RunId);

pub(crate) fn key_of(entry: &ManifestEntry) -> RunKey {
    (entry.extent().start(), entry.run())
}

pub(crate) fn age_of(key: &ManifestKey) -> Age {
    (key.level, if key.level == 0 { !key.order.get() } else { 0 })
}

/// A ready snapshot.
pub(crate) struct Ready {
    pub(crate) record: Snapshot,
    pub(crate) manifest: Vec<Record>,
    /// One of its runs has holes.
    is_corrupt: bool,
    /// Its files have blocks that hold metadata now.
    is_overwritten: bool,
}

/// The snapshots of a volume.
#[derive(Default)]
pub(crate) struct Snapshots {
    /// Those that are kept, oldest first.
    pub(crate) ready: Vec<Ready>,
    /// Whether any is not kept.
    pub(crate) has_dropped: bool,
    /// Their runs.
    runs: BTreeMap<RunKey, Run>,
    /// The blocks of their files, once [mapped](Self::map_data).
    pub(crate) data: Option<SnapshotData>,
    /// Whether those may have been written since.
    pub(crate) may_be_reused: bool,
    /// The highest era that was seen.
    pub(crate) era: Era,
    next_view_ino: u64,
}

impl Snapshots {
    /// Reads the snapshots in the tree at `top`, and adds all their nodes to `in_use`.
    pub(crate) fn read(
        cx: &mut Context<'_, '_>,
        root: Option<&RootBlock>,
        top: &TreeRoot,
        in_use: &mut BlockMap,
    ) -> Snapshots {
        let mut records = Vec::<Snapshot>::new();
        let mut table = tree::walk(cx, Tree::Snapshots, top, |key, value| {
            let new = Snapshot::parse_item(key, value).ok()?;
            let follows = records.last().is_none_or(|last| last.end_ino() <= new.first_ino);
            (follows && records.len() < SNAPSHOTS_MAX).then(|| records.push(new))
        });
        table.note(cx, Tree::Snapshots);
        let mut all = Snapshots { has_dropped: !table.is_whole(), ..Snapshots::default() };
        if all.has_dropped {
            cx.note_loss(
                NoteKind::Snapshot,
                None,
                "the snapshots whose records are lost are dropped",
            );
        }
        if let Some(root) = root {
            (all.era, all.next_view_ino) = (Era(root.era.get()), root.next_view_ino.get());
            let working = tree::walk(cx, Tree::SnapshotManifest, &root.working, |_, _| Some(()));
            table.nodes.extend(working.nodes);
        }
        all.read_manifests(cx, &records, table.nodes, in_use);
        all
    }

    /// The same for the snapshots that a replica lists.
    pub(crate) fn of_replica(
        cx: &mut Context<'_, '_>,
        records: &[Snapshot],
        counters: &CountersRecord,
        in_use: &mut BlockMap,
    ) -> Snapshots {
        let era = u32::try_from(counters.era.get()).map_or(Era::NEVER, Era);
        let next_view_ino = counters.next_view_ino.get();
        let mut all = Snapshots { era, next_view_ino, ..Snapshots::default() };
        all.read_manifests(cx, records, BTreeSet::new(), in_use);
        all
    }

    /// Reads the manifests, and adds their nodes and the other `nodes` to `in_use`.
    fn read_manifests(
        &mut self,
        cx: &mut Context<'_, '_>,
        records: &[Snapshot],
        mut nodes: BTreeSet<BlockNo>,
        in_use: &mut BlockMap,
    ) {
        let blocks = cx.volume.blocks();
        for record in records.iter().copied() {
            self.era = self.era.max(record.era);
            self.next_view_ino = self.next_view_ino.max(record.end_ino().0);
            let mut manifest = Vec::new();
            let walked = tree::walk(cx, Tree::SnapshotManifest, &record.manifest, |key, value| {
                run::parse_record(key, value, blocks).map(|it| manifest.push(it))
            });
            nodes.extend(&walked.nodes);
            if record.state != SnapshotState::Ready {
                continue;
            }
            if walked.is_whole() && !manifest.is_empty() {
                walked.note(cx, Tree::SnapshotManifest);
                self.ready.push(Ready {
                    record,
                    manifest,
                    is_corrupt: false,
                    is_overwritten: false,
                });
            } else {
                self.has_dropped = true;
                note_loss(cx, &record, "has lost a node of its manifest; it is dropped");
            }
        }
        let node_blocks = cx.volume.volume().node_blocks();
        nodes.iter().for_each(|blkno| in_use.insert(Extent::new(*blkno, node_blocks)));
    }

    /// Verifies the runs that only snapshots list, and adds them to `in_use`. A live run that they
    /// describe differently is left to them.
    pub(crate) fn read_runs(
        &mut self,
        cx: &mut Context<'_, '_>,
        live: &mut [Run],
        in_use: &mut BlockMap,
    ) {
        self.era = live.iter().map(|run| run.birth_max).fold(self.era, Era::max);
        let mut live: BTreeMap<_, _> = live.iter_mut().map(|it| (key_of(&it.entry), it)).collect();
        for snapshot in &mut self.ready {
            cx.meter.begin(Phase::Runs, snapshot.record.run_blocks);
            for (_, entry) in &snapshot.manifest {
                let read = || match live.get_mut(&key_of(entry)) {
                    Some(twin) if twin.entry == *entry => twin.clone(),
                    twin => {
                        twin.into_iter().for_each(|twin| twin.needs_rewrite = true);
                        let run = Run::read(cx, 0, 0, entry);
                        if !run.has_holes() {
                            run.note(cx);
                        }
                        run
                    }
                };
                let run = self.runs.entry(key_of(entry)).or_insert_with(read);
                run.needs_rewrite |= run.entry != *entry;
                snapshot.is_corrupt |= run.has_holes();
                in_use.insert(entry.extent());
            }
        }
    }

    /// Raises the counters above all that snapshots have used, or may have in lost commits.
    pub(crate) fn raise(&mut self, next: &mut Counters, has_lost_commits: bool) {
        for Ready { record, .. } in &self.ready {
            next.run = next.run.max(record.next_run.0);
            next.seq = next.seq.max(record.next_seq.0);
        }
        if has_lost_commits {
            self.next_view_ino = self.next_view_ino.max(FIRST_VIEW_INO).saturating_add(LIVE_INOS);
        }
    }

    /// Whether a snapshot is kept although it has lost items.
    pub(crate) fn has_corrupt(&self) -> bool {
        self.ready.iter().any(|it| it.is_corrupt)
    }

    /// Names those snapshots.
    pub(crate) fn note_corrupt(&self, cx: &mut Context<'_, '_>) {
        for snapshot in self.ready.iter().filter(|it| it.is_corrupt) {
            note_loss(cx, &snapshot.record, "has lost items; it is kept, and some files give EIO");
        }
    }

    /// The incident by which the volume remembers them.
    pub(crate) fn incident(&self, now: Time) -> Option<Incident> {
        mutant!(RepairForgetsCorruptSnapshots => return None);
        let all = self.ready.iter().map(|snapshot| (&snapshot.record, snapshot.is_corrupt));
        let time_ms = u64::try_from(now.sec).unwrap_or(0).saturating_mul(1000);
        Incident::of_corrupt_snapshots(all, time_ms)
    }

    /// Drops them.
    pub(crate) fn drop_corrupt(&mut self, cx: &mut Context<'_, '_>) {
        for snapshot in self.ready.extract_if(.., |it| it.is_corrupt) {
            self.has_dropped = true;
            note_loss(cx, &snapshot.record, "has lost items; it is dropped");
        }
    }

    /// The runs of each snapshot that is kept.
    pub(crate) fn listings(&self) -> Vec<Listing<'_>> {
        let placed = |(key, entry): &Record| (age_of(key), &self.runs[&key_of(entry)]);
        self.ready.iter().map(|it| it.manifest.iter().map(placed).collect()).collect()
    }

    /// Finds the blocks of the snapshots' files. `metadata` has the live runs that stay.
    pub(crate) fn map_data(
        &mut self,
        cx: &mut Context<'_, '_>,
        live: &[Run],
        metadata: &BlockMap,
        not_data: Option<&BlockMap>,
    ) -> Result<(), Error> {
        if self.ready.is_empty() {
            return Ok(());
        }
        let (blocks, live) =
            (cx.volume.blocks(), live.iter().map(|run| (run.age(), run)).collect());
        let extents = SnapshotExtents::read(cx, self.listings(), live, |_, _| ())?;
        for (position, snapshot) in self.ready.iter_mut().enumerate() {
            let Mapped { all: mapped, cloned } = extents.of(position);
            for extent in mapped.set_extents(cx.area()) {
                snapshot.is_overwritten |= metadata.overlaps(extent);
                self.may_be_reused |= not_data.is_some_and(|it| it.overlaps(extent));
            }
            let mut intact = self.runs.values().filter(|run| run.bad.is_empty());
            snapshot.is_overwritten |= intact.any(|run| mapped.overlaps(run.entry.extent()));
            if !snapshot.is_overwritten {
                let data = self.data.get_or_insert_with(|| SnapshotData::new(blocks));
                data.add(snapshot.record.era, mapped);
                data.cloned.union_with(&cloned);
            }
        }
        Ok(())
    }

    /// Drops the snapshots whose blocks have other owners, and notes the state of the rest. `owned`
    /// has the live files and the live runs that stay.
    pub(crate) fn settle(&mut self, cx: &mut Context<'_, '_>, live: &[Run], owned: &BlockMap) {
        if self.ready.is_empty() {
            return;
        }
        let mut taken = owned.clone();
        self.data.iter().for_each(|data| taken.union_with(&data.all));
        let staying = live.iter().filter(|run| !run.needs_rewrite);
        let mut stays: BTreeMap<_, _> = staying.map(|run| (key_of(&run.entry), true)).collect();
        let (corrupt, whole): (Vec<_>, _) = self.runs.values_mut().partition(|it| it.has_holes());
        for run in whole.into_iter().filter(|run| !run.needs_rewrite).chain(corrupt) {
            let extent = run.entry.extent();
            run.needs_rewrite =
                !*stays.entry(key_of(&run.entry)).or_insert(!taken.overlaps(extent));
            taken.insert(extent);
        }
        // A copy of such a run would lack its holes.
        let is_lost = |(_, entry): &Record| {
            let run = &self.runs[&key_of(entry)];
            run.needs_rewrite && run.has_holes()
        };
        let cannot_stay = |it: &mut Ready| it.is_overwritten || it.manifest.iter().any(is_lost);
        for snapshot in self.ready.extract_if(.., cannot_stay) {
            self.has_dropped = true;
            note_loss(cx, &snapshot.record, "is partly overwritten; it is dropped");
        }
        self.note_corrupt(cx);
        mutant!(ReusedSnapshotStaysPublic => return);
        for Ready { record, .. } in self.ready.iter_mut().filter(|_| self.may_be_reused) {
            record.spec.is_private = true;
            note_loss(cx, record, "may show the data of other files; it is made private");
        }
    }

    /// Writes the runs that cannot stay, and enters them in the manifests.
    pub(crate) fn write_runs(
        &mut self,
        cx: &mut Context<'_, '_>,
        writer: &mut Writer<'_, '_>,
    ) -> Result<(), Error> {
        let mut copies = BTreeMap::<RunKey, Vec<ManifestEntry>>::new();
        for Ready { record, manifest, .. } in &mut self.ready {
            for (key, entry) in std::mem::take(manifest) {
                let run = &self.runs[&key_of(&entry)];
                if !run.needs_rewrite {
                    manifest.push((key, entry));
                    continue;
                }
                let copy = copies.entry(key_of(&entry)).or_default();
                if copy.is_empty() {
                    writer.write(&mut run.items(cx)?, true, copy)?;
                }
                for entry in copy {
                    let (first, _) = entry.range().expect("a run has items");
                    manifest.push((ManifestKey { first, ..key }, *entry));
                }
            }
            manifest.sort_by(|(a, _), (b, _)| a.as_bytes().cmp(b.as_bytes()));
            record.run_blocks = manifest.iter().map(|(_, entry)| entry.blocks()).sum();
        }
        Ok(())
    }

    /// Returns the holds of the runs that the new live manifest lacks. For the others, which may
    /// have a new order, it keeps [`Snapshot::may_list`] true.
    pub(crate) fn hold_runs(&mut self, live: &[Record]) -> Vec<SharedExtent> {
        let orders: BTreeMap<_, _> = live.iter().map(|(key, it)| (key_of(it), key.order)).collect();
        let mut held = BTreeMap::new();
        for Ready { record, manifest, .. } in &mut self.ready {
            for (_, entry) in manifest {
                if let Some(order) = orders.get(&key_of(entry)) {
                    record.next_seq = record.next_seq.max(Seq(order.get() / RUNS_MAX as u64 + 1));
                    record.next_run = record.next_run.max(RunId(entry.run().0 + 1));
                } else {
                    let hold =
                        Hold { birth: Era(record.era.0 - 1), death: record.era, is_run: true };
                    held.entry(key_of(entry)).or_insert((entry.extent(), hold)).1.death =
                        record.era;
                }
            }
        }
        held.into_values().map(|(extent, hold)| record_of(extent, hold)).collect()
    }

    /// Returns the holds of the file data that is not `owned`, and adds it there.
    ///
    /// An unreadable block of a corrupt snapshot may become readable again. So such a snapshot also
    /// holds the blocks whose owner is unknown, which are those outside `not_data`.
    pub(crate) fn hold_data(
        &self,
        area: Extent,
        owned: &mut BlockMap,
        not_data: Option<&BlockMap>,
    ) -> Vec<SharedExtent> {
        let records: Vec<_> = self.ready.iter().map(|it| it.record).collect();
        let corrupt = || self.ready.iter().filter(|it| it.is_corrupt).map(|it| it.record.era);
        let span = corrupt().min().zip(corrupt().max());
        let wide =
            span.map(|(first, death)| Hold { birth: Era(first.0 - 1), death, is_run: false });
        mutant!(CorruptSnapshotHoldsNothing => let wide = wide.filter(|_| false));
        let unknown = not_data.zip(wide).into_iter();
        let unknown =
            unknown.flat_map(|(map, hold)| map.clear_extents(area).map(move |it| (it, hold)));
        let mut held = Vec::new();
        for (extent, mut hold) in self.data.iter().flat_map(SnapshotData::holds).chain(unknown) {
            if let Some(wide) = wide {
                (hold.birth, hold.death) = (hold.birth.min(wide.birth), hold.death.max(wide.death));
            }
            if hold.holders(&records).next().is_some() {
                held.extend(owned.clear_extents(extent).map(|part| record_of(part, hold)));
                owned.insert(extent);
            }
        }
        held
    }

    /// The blocks of the runs that snapshots have listed.
    pub(crate) fn old_runs(&self) -> impl Iterator<Item = Extent> {
        self.runs.values().map(|run| run.entry.extent())
    }

    /// Sets the root's fields that follow from the records.
    pub(crate) fn describe(&self, root: &mut RootBlock) {
        (root.era, root.next_view_ino) = (self.era.0.into(), self.next_view_ino.into());
        if let Some(Ready { record, .. }) = self.ready.last() {
            (root.horizon, root.snapshot_run_blocks) =
                (record.era.0.into(), record.run_blocks.into());
        }
    }
}

fn record_of(extent: Extent, hold: Hold) -> SharedExtent {
    SharedExtent { extent, count: 0, hold: Some(hold) }
}

fn note_loss(cx: &mut Context<'_, '_>, snapshot: &Snapshot, what: &str) {
    let name = snapshot.spec.name.as_str();
    cx.note_loss(NoteKind::Snapshot, None, format!("snapshot {name} {what}"));
}
