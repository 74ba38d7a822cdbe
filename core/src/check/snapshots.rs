//! The checks of the snapshots' records, of their manifests, and of the runs that those list.
//!
//! # Invariants
//!
//! * A snapshot's manifest owns only its nodes. Each of its runs is live, queued or held.
//! * A run is verified once, however many manifests list it. If it has lost items, each snapshot
//!   that lists it is reported.
//! * The runs of a snapshot that is being deleted may be free, and are not read.

use super::finding::{FindingQueue, Id, Problem};
use super::run::RunCheck;
use super::runs::{Run, run_entry};
use super::table::Table;
use super::walk::{Advance, Walk};
use super::{Check, Phase, SHARED, SNAPSHOT_MANIFEST, TreeName, failed_at};
use crate::arena::{Arena, ArenaFull};
use crate::btree::{Tree, TreeKind};
use crate::error::{Corruption, Stop};
use crate::format::RunId;
use crate::format::extent::Extent;
use crate::format::layout::FIRST_BLKNO;
use crate::format::records::BlockKey;
use crate::format::references::{Hold, SharedExtent};
use crate::format::root::Root;
use crate::format::snapshots::{Era, SNAPSHOTS_MAX, Snapshot, SnapshotState};
use crate::format::super_block::Super;
use zerocopy::IntoBytes;

/// The corrupt runs that are traced to all their snapshots. Further ones are reported only once.
const CORRUPT_RUNS_MAX: u32 = 1024;

pub(super) struct Snapshots<'m> {
    /// The valid records, in order.
    pub(super) all: Table<'m, Snapshot>,
    /// For each of them, whether some of its items cannot be read.
    pub(super) is_corrupt: [bool; SNAPSHOTS_MAX],
    pub(super) corrupt_runs: Table<'m, RunId>,
    /// The run of the current manifest that is to be checked next.
    listed: Option<Run>,
    /// The blocks of the current manifest's runs so far.
    run_blocks: u64,
}

impl<'m> Snapshots<'m> {
    pub(super) fn carve(arena: &mut Arena<'m>) -> Result<Snapshots<'m>, ArenaFull> {
        Ok(Snapshots {
            all: Table::carve(arena, SNAPSHOTS_MAX as u32)?,
            is_corrupt: [false; _],
            corrupt_runs: Table::carve(arena, CORRUPT_RUNS_MAX)?,
            listed: None,
            run_blocks: 0,
        })
    }

    pub(super) fn clear(&mut self) {
        self.all.clear();
        self.corrupt_runs.clear();
        self.is_corrupt.fill(false);
    }

    /// Takes a record, in key order, of a volume of `blocks` blocks.
    pub(super) fn take(&mut self, key: &[u8], value: &[u8], blocks: u64) -> Result<(), Corruption> {
        let new = Snapshot::parse_item(key, value)?;
        let has_manifest = new.manifest.height > 0;
        let is_outside =
            has_manifest && !Extent::new(new.manifest.node.blkno(), 1).is_inside(blocks);
        if is_outside || new.run_blocks > blocks || self.all.len() == SNAPSHOTS_MAX {
            return Err(Corruption::Bounds);
        }
        if self.all.last().is_some_and(|last| last.end_ino() > new.first_ino) {
            return Err(Corruption::Order);
        }
        if new.is_holding() && has_manifest == (new.state == SnapshotState::Creating) {
            return Err(Corruption::Value);
        }
        self.all.push(new);
        Ok(())
    }

    /// Whether a snapshot holds such blocks, or a sweep is due that frees them.
    pub(super) fn explain(&self, hold: Hold) -> bool {
        hold.holders(&self.all).next().is_some() || !self.all.iter().all(Snapshot::is_holding)
    }

    /// Checks the root against the records, which were read completely.
    pub(super) fn check_root(&self, volume: &Super, root: &Root, log: &mut FindingQueue) {
        let (fields, at) = (root.fields(), Extent::new(root.blkno(), 1));
        let current = volume.with_settings(root.settings().as_ref());
        let has_snapshots = volume.has_snapshots() || current.has_snapshots();
        let has_eras = has_snapshots || volume.has_marks() || current.has_marks();
        let has_snapshot = fields.working.height > 0 || !self.all.is_empty();
        if !has_eras && fields.era.get() > 0 || !has_snapshots && has_snapshot {
            log.put(Id::Feature, at, Problem::MISMATCH);
        }
        let holding = || self.all.iter().filter(|it| it.is_holding());
        let horizon = holding().next_back().map_or(0, |it| it.era.0);
        let complete = holding().rfind(|it| it.state != SnapshotState::Creating);
        let (era, next_ino, last) = (fields.era.get(), fields.next_view_ino.get(), self.all.last());
        for (stored, expected) in [
            (fields.horizon.get().into(), horizon.into()),
            (fields.snapshot_run_blocks.get(), complete.map_or(0, |it| it.run_blocks)),
            (era.into(), last.map_or(era, |it| it.era.0.max(era)).into()),
            (next_ino, last.map_or(next_ino, |it| it.end_ino().0.max(next_ino))),
        ] {
            if stored != expected {
                log.put(Id::SnapshotCount, at, Problem::Count { stored, expected });
            }
        }
    }
}

/// Whether the snapshot of this era holds the blocks of a record.
pub(super) fn is_held(record: &SharedExtent, era: Era) -> bool {
    record.hold.is_some_and(|hold| hold.birth < era && era <= hold.death)
}

impl Check<'_> {
    /// Continues with the manifest of the snapshot with this index, after all live runs.
    pub(super) fn enter_snapshot(&mut self, index: usize) {
        let next = self.snapshots.all.get(index);
        self.log.snapshot = next.filter(|it| it.is_holding()).map(|it| it.era);
        self.walk = next.map_or(Walk::none(), |it| Walk::new(SNAPSHOT_MANIFEST, &it.manifest));
        self.phase = next.map_or(Phase::Leaks(FIRST_BLKNO), |_| Phase::Snapshot(index));
        (self.snapshots.listed, self.snapshots.run_blocks) = (None, 0);
    }

    /// Checks a node, an entry, or a part of a run. Stops only to wait.
    pub(super) fn step_snapshot(&mut self, index: usize) -> Result<(), Stop> {
        if let Some(run) = self.snapshots.listed {
            return self.step_listed(index, &run);
        }
        let mut is_lost = false;
        match self.walk.advance(self.volume.is_redundant(), &mut self.cache, &mut self.pins)? {
            Advance::Node(blkno) => is_lost = !self.admit_node(blkno),
            Advance::Item(leaf, key, value) => {
                self.counts.records += 1;
                match run_entry(key, value, self.volume.blocks()) {
                    Ok((&key, &entry)) => {
                        self.snapshots.run_blocks += entry.blocks();
                        let is_holding = self.snapshots.all[index].is_holding();
                        self.snapshots.listed = is_holding.then_some(Run { key, entry, leaf });
                    }
                    Err(what) => {
                        is_lost = true;
                        self.log.put(Id::Record, Extent::new(leaf, 1), what);
                    }
                }
            }
            Advance::Corrupt(error) => {
                is_lost = true;
                self.log.put(Id::Node, Extent::new(failed_at(error), 1), error);
            }
            Advance::BadCopy(error) => {
                self.log.put(Id::NodeCopy, Extent::new(failed_at(error), 1), error);
            }
            Advance::Passed => {}
            Advance::End => self.end_snapshot(index),
        }
        self.partial |= is_lost;
        self.snapshots.is_corrupt[index] |= is_lost;
        Ok(())
    }

    fn end_snapshot(&mut self, index: usize) {
        let snapshot = &self.snapshots.all[index];
        let at = Extent::new(snapshot.manifest.node.blkno(), 1);
        let (stored, expected) = (snapshot.run_blocks, self.snapshots.run_blocks);
        if snapshot.is_holding() && self.snapshots.is_corrupt[index] {
            self.log.put(Id::SnapshotCorrupt, Extent::NONE, Problem::MISMATCH);
        } else if snapshot.is_holding() && stored != expected {
            self.log.put(Id::SnapshotCount, at, Problem::Count { stored, expected });
        }
        self.enter_snapshot(index + 1);
    }

    fn step_listed(&mut self, index: usize, run: &Run) -> Result<(), Stop> {
        let (id, extent) = (run.entry.run(), run.entry.extent());
        if self.run.is_some() {
            self.snapshots.is_corrupt[index] |= self.step_run(id)? == Some(false);
        } else {
            let live = self.runs.find(id).filter(|live| live.entry == run.entry);
            let (snapshot, order) = (&self.snapshots.all[index], live.map(|it| it.key.order.get()));
            let is_kept = match order {
                Some(order) => snapshot.may_list(id, order),
                None => self.may_be_held(extent, snapshot.era)?,
            };
            if !is_kept {
                self.log.put(Id::SnapshotBlocks, extent, Problem::MISMATCH);
            }
            if order.is_none() && self.map.visit(extent.start()) {
                self.counts.runs += 1;
                self.run = Some(RunCheck::new(run, &mut self.cache));
            }
            self.snapshots.is_corrupt[index] |= self.snapshots.corrupt_runs.contains(&id);
        }
        self.snapshots.listed.take_if(|_| self.run.is_none());
        Ok(())
    }

    /// Whether a run that is not known to be live is queued, or held for the snapshot of this era.
    /// Also true if that cannot be told.
    fn may_be_held(&mut self, run: Extent, era: Era) -> Result<bool, Stop> {
        let is_known = self.records.has_all_counts()
            && !self.records.is_partial(TreeName::Manifest)
            && !self.runs.is_full();
        let (Ok(table), true) = (Tree::open(TreeKind(SHARED), &self.fields().shared), is_known)
        else {
            return Ok(true);
        };
        let from = BlockKey::at(run.start());
        let item = match table.next(from.as_bytes(), &mut self.cache, &mut self.pins) {
            Err(Stop::Fail(error)) => {
                self.log.put(Id::Node, Extent::new(failed_at(error), 1), error);
                return Ok(true);
            }
            item => item?,
        };
        let record =
            item.and_then(|it| SharedExtent::parse(it.key, it.value, self.volume.blocks()).ok());
        let record = record.filter(|it| it.extent.start() < run.end());
        Ok(self.map.counted(run) == Some(run) && record.is_none_or(|it| is_held(&it, era)))
    }
}
