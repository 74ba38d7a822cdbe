//! The optional check that no block of a snapshot can be overwritten or freed while it exists.
//!
//! A block is *protected* for a snapshot if it is held for it, or if a live extent or a queued drop
//! has it with an earlier birth. For each snapshot, those blocks are marked in the block map, and
//! then compared with its runs and its written extents.
//!
//! # Invariants
//!
//! * It comes last, so it reuses the block map, the table of runs and the merge.
//! * It reads only trees and runs that were found complete, so each walk terminates.

use super::finding::{Id, Limit};
use super::merge::Next;
use super::runs::{Run, run_entry};
use super::snapshots::is_held;
use super::walk::{Advance, Walk};
use super::{Check, Phase, SNAPSHOT_MANIFEST, TreeName, limits};
use crate::error::{Error, Stop};
use crate::format::extent::Extent;
use crate::format::item::{FileExtent, Mapping};
use crate::format::key::{ItemKey, Key};
use crate::format::references::{SharedExtent, queued};
use crate::format::run::{Items, Value};

/// What is read for each snapshot, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Pass {
    Queue,
    Table,
    LiveRuns,
    LiveItems,
    Runs,
    Items,
}

impl Check<'_> {
    /// Continues with the first snapshot from this index on that can be checked.
    pub(super) fn enter_snapshot_data(&mut self, from: usize) {
        let (all, is_corrupt) = (&self.snapshots.all, &self.snapshots.is_corrupt);
        let next = (from..all.len()).find(|at| all[*at].is_holding() && !is_corrupt[*at]);
        let is_possible = self.records.has_all_counts() && !self.items_partial;
        match next.filter(|_| self.wants_snapshot_data && is_possible) {
            Some(index) => {
                self.map.clear();
                self.walk = TreeName::References.walk(self.fields());
                self.phase = Phase::SnapshotData(index, Pass::Queue);
            }
            None => self.end_attempt(),
        }
    }

    pub(super) fn step_snapshot_data(&mut self, index: usize, pass: Pass) -> Result<(), Stop> {
        match pass {
            Pass::Queue | Pass::Table | Pass::LiveRuns | Pass::Runs => {
                self.step_record(index, pass)
            }
            Pass::LiveItems | Pass::Items => self.step_extent(index, pass),
        }
    }

    fn end_pass(&mut self, index: usize, pass: Pass) {
        let snapshot = &self.snapshots.all[index];
        let (next, walk) = match pass {
            Pass::Queue => (Pass::Table, Some(TreeName::Shared.walk(self.fields()))),
            Pass::Table => (Pass::LiveRuns, Some(TreeName::Manifest.walk(self.fields()))),
            Pass::LiveRuns => (Pass::LiveItems, None),
            Pass::LiveItems => {
                self.log.snapshot = Some(snapshot.era);
                (Pass::Runs, Some(Walk::new(SNAPSHOT_MANIFEST, &snapshot.manifest)))
            }
            Pass::Runs if !self.runs.is_full() => (Pass::Items, None),
            Pass::Runs | Pass::Items => {
                self.log.limit = self.log.limit.or(self.runs.is_full().then_some(Limit::Runs));
                self.log.snapshot = None;
                return self.enter_snapshot_data(index + 1);
            }
        };
        if let Some(walk) = walk {
            self.walk = walk;
            self.runs.clear();
        } else {
            self.items.merge.begin(&self.runs, limits(self.volume.blocks()).frames);
        }
        self.phase = Phase::SnapshotData(index, next);
    }

    fn step_record(&mut self, index: usize, pass: Pass) -> Result<(), Stop> {
        let (era, blocks) = (self.snapshots.all[index].era, self.volume.blocks());
        let (leaf, key, value) = match self.walk.advance(false, &mut self.cache, &mut self.pins)? {
            Advance::Item(leaf, key, value) => (leaf, key, value),
            Advance::Corrupt(error) => return Err(error.into()),
            Advance::Node(_) | Advance::Passed | Advance::BadCopy(_) => return Ok(()),
            Advance::End => {
                self.end_pass(index, pass);
                return Ok(());
            }
        };
        let corrupt = |what| Error::Corrupt { blkno: leaf, what };
        if pass == Pass::Queue {
            for part in queued(value, blocks).map_err(corrupt)?.iter() {
                if part.pool.is_drop() && part.birth < era {
                    self.map.protect(part.extent());
                }
            }
        } else if pass == Pass::Table {
            let record = SharedExtent::parse(key, value, blocks).map_err(corrupt)?;
            if is_held(&record, era) {
                self.map.protect(record.extent);
            }
        } else {
            let (&key, &entry) = run_entry(key, value, blocks).map_err(corrupt)?;
            self.runs.push(Run { key, entry, leaf });
            match pass == Pass::LiveRuns {
                true => self.map.protect(entry.extent()),
                false => self.require_protected(entry.extent(), None),
            }
        }
        Ok(())
    }

    fn step_extent(&mut self, index: usize, pass: Pass) -> Result<(), Stop> {
        let at = match self.items.merge.next(&self.runs, &mut self.cache, &mut self.pins)? {
            Next::Item(at) => at,
            Next::Skipped => return Ok(()),
            Next::End => {
                self.end_pass(index, pass);
                return Ok(());
            }
        };
        let key = Key::from(at.key);
        // An invalid item was already reported by the run check.
        if let Ok(ItemKey::Extent { last, .. }) = ItemKey::parse(&key)
            && let (_, Value::Bytes(value)) = Items::opened(self.cache.block(at.frame)).get(at.item)
            && let Ok(FileExtent { mapping: Mapping::Data(data), len, .. }) =
                FileExtent::parse(last, value)
            && let extent = Extent::new(data.at, len)
            && extent.is_inside(self.volume.blocks())
        {
            if pass == Pass::Items {
                self.require_protected(extent, Some(key));
            } else if data.birth < self.snapshots.all[index].era {
                self.map.protect(extent);
            }
        }
        Ok(())
    }

    fn require_protected(&mut self, extent: Extent, key: Option<Key>) {
        if let Some(exposed) = self.map.unprotected(extent) {
            self.log.put_blocks(Id::SnapshotBlocks, exposed, key);
        }
    }
}
