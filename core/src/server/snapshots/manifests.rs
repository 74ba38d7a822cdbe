//! The copying and the removal of a snapshot's manifest, in the tree `working`.
//!
//! A plan cannot store the root of a tree that it changes. So a record gets only a complete tree.

use crate::error::{Corruption, Error, Stop};
use crate::format::records::ManifestKey;
use crate::format::snapshots::Snapshot;
use crate::lsm::manifest::{Manifest, Run, key_after};
use crate::mutant;
use crate::server::request::Context;
use crate::store::edits::TreeKey;
use heapless::Vec;
use zerocopy::{FromBytes, FromZeros, IntoBytes};

/// The entries of one plan: as many as a leaf has.
const ENTRIES_MAX: usize = 14;

/// The progress of a copy.
#[derive(Debug)]
pub(in crate::server) struct ManifestCopy {
    /// The record, with the blocks of the runs so far.
    pub(super) snapshot: Snapshot,
    /// The key from which it continues.
    from: Option<ManifestKey>,
}

impl ManifestCopy {
    pub(in crate::server) fn new(snapshot: &Snapshot) -> ManifestCopy {
        ManifestCopy { snapshot: *snapshot, from: Some(ManifestKey::new_zeroed()) }
    }

    pub(in crate::server) fn is_complete(&self) -> bool {
        self.from.is_none()
    }

    /// Whether compactions must wait. One could merge a run that is still to be copied.
    pub(in crate::server) fn holds_manifest(&self) -> bool {
        mutant!(CompactionDuringCopy => return false);
        !self.is_complete()
    }

    /// Copies the next entries.
    pub(in crate::server) fn step(&mut self, cx: &mut Context<'_, '_>) -> Result<(), Stop> {
        let Some(from) = self.from else { return Ok(()) };
        let manifest = Manifest::new(cx.store.trees.manifest, cx.volume_blocks);
        let leaf = manifest.leaf_from(&from, &mut cx.store.cache, cx.pins)?;
        let mut runs: Vec<Run, ENTRIES_MAX> = leaf.take(ENTRIES_MAX).collect::<Result<_, _>>()?;
        let next = runs.last().and_then(|last| key_after(&last.key()));
        runs.retain(|run| {
            mutant!(LaterRunCopied => return true);
            self.snapshot.may_list(run.id(), run.order)
        });
        let mut edits = cx.store.edits();
        runs.iter().for_each(|run| edits.insert(TreeKey::Working(run.key()), run.entry.as_bytes()));
        cx.store.apply(&edits, cx.pins)?;
        self.snapshot.run_blocks += runs.iter().map(|run| run.entry.blocks()).sum::<u64>();
        self.from = next;
        Ok(())
    }
}

/// Removes the first entry of the tree `working`. A plan with one deletion leaves no empty node.
pub(in crate::server) fn remove_entry(cx: &mut Context<'_, '_>) -> Result<(), Stop> {
    let (mut edits, working) = (cx.store.edits(), cx.store.trees.working);
    let corrupt = Error::Corrupt { blkno: working.root().node.blkno(), what: Corruption::Bounds };
    let first = working.first(&mut cx.store.cache, cx.pins)?;
    let key = first.and_then(|item| ManifestKey::read_from_bytes(item.key).ok());
    edits.delete(TreeKey::Working(key.ok_or(corrupt)?));
    cx.store.apply(&edits, cx.pins)
}
