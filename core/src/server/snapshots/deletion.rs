//! The deletion of snapshots: the wait for the mounts, and the *sweep*, which frees the held blocks
//! that no snapshot holds any more.
//!
//! All closing snapshots wait together, and one sweep serves all that were deleting at its start.

use super::notices::Version;
use super::{Borrowed, Snapshots};
use crate::error::{Corruption, Error, Stop};
use crate::format::extent::Extent;
use crate::format::records::BlockKey;
use crate::format::references::SharedExtent;
use crate::format::snapshots::{Snapshot, SnapshotState};
use crate::format::{BlockNo, CommitNo};
use crate::mutant;
use crate::server::request::Context;
use crate::server::request::references::count_records;
use crate::server::request::references::runs::{RECORDS_MAX, apply_and_free};
use crate::store::edits::TreeKey;
use heapless::Vec;
use zerocopy::IntoBytes;

/// What the closing snapshots wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Closing {
    /// The mounts' answers to this notice.
    Answers(Version),
    /// The additions that were queued up to this commit.
    Additions(CommitNo),
}

/// The deletions in progress.
#[derive(Debug, Default)]
pub(super) struct Deletions {
    closing: Option<Closing>,
    /// The block at which the sweep continues.
    sweep: Option<BlockNo>,
    /// A snapshot has stopped holding blocks since the last sweep began.
    is_sweep_due: bool,
}

impl Deletions {
    /// Called when a snapshot is closing as of this notice.
    pub(super) fn on_closed(&mut self, version: Version) {
        self.closing = Some(Closing::Answers(version));
    }

    /// Whether nothing depends on the blocks of the closing snapshots any more.
    pub(super) fn are_unused(&self) -> bool {
        self.closing.is_none()
    }

    /// Called when a snapshot has stopped holding blocks.
    pub(super) fn on_released(&mut self) {
        self.is_sweep_due = true;
    }

    pub(super) fn needs_sweep(&self) -> bool {
        self.is_sweep_due || self.sweep.is_some()
    }

    pub(super) fn step(&mut self, cx: &Borrowed<'_, '_>) {
        if let Some(Closing::Answers(version)) = self.closing {
            mutant!(ClosedWithoutAnswers => let version = Version::default());
            if version.is_known_to_all(cx.clients) {
                self.closing = Some(Closing::Additions(cx.store.current_commit()));
            }
        }
        if let Some(Closing::Additions(commit)) = self.closing {
            mutant!(SweepBeforeAdds => self.closing = None);
            self.closing.take_if(|_| cx.requests.references.has_applied(commit, &cx.store.trees));
        }
    }

    /// Sweeps the next records.
    pub(super) fn sweep(&mut self, all: &[Snapshot], cx: &mut Context<'_, '_>) -> Result<(), Stop> {
        self.is_sweep_due &= self.sweep.is_some();
        let from = BlockKey::at(*self.sweep.get_or_insert(BlockNo(0)));
        let (mut unheld, mut next) = (Vec::<SharedExtent, RECORDS_MAX>::new(), None);
        let (trees, cache) = (&cx.store.trees, &mut cx.store.cache);
        trees.shared.read_ahead(from.as_bytes(), cache, cx.pins)?;
        for item in trees.shared.leaf_from(from.as_bytes(), cache, cx.pins)? {
            let corrupt = |what| Error::Corrupt { blkno: item.leaf, what };
            let record =
                SharedExtent::parse(item.key, item.value, cx.volume_blocks).map_err(corrupt)?;
            if next > Some(record.extent.start()) {
                return Err(corrupt(Corruption::Order).into());
            }
            mutant!(SweepIgnoresOthers => let all = &all[..0]);
            let is_unheld = record.hold.is_some_and(|hold| hold.holders(all).next().is_none());
            if is_unheld && unheld.push(record).is_err() {
                break;
            }
            next = Some(record.extent.end());
        }
        if !unheld.is_empty() {
            let freed: Vec<Extent, RECORDS_MAX> = unheld.iter().map(|it| it.extent).collect();
            let mut edits = cx.store.edits();
            unheld.iter().for_each(|record| edits.delete(TreeKey::Shared(record.key())));
            let has_runs = unheld.iter().any(|it| it.hold.is_some_and(|hold| hold.is_run));
            apply_and_free(edits, &freed, has_runs, cx)?;
            count_records(&unheld, &[], &mut cx.store.trees);
        }
        self.sweep = next;
        Ok(())
    }
}

impl Snapshots<'_> {
    /// Whether a deletion may soon free blocks.
    pub(in crate::server) fn is_freeing(&self) -> bool {
        self.deletions.needs_sweep() || self.in_state(SnapshotState::Closing).next().is_some()
    }
}
