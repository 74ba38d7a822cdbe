//! The deletion of snapshots: the requests, the wait for the mounts, and the *sweep*, which frees
//! the held blocks that no snapshot holds any more.
//!
//! All closing snapshots wait together, and one sweep serves all that were deleting at its start.

use super::notices::{PUBLISH_TIMEOUT, Version};
use super::{Borrowed, Snapshots};
use crate::error::{Corruption, Error, Stop};
use crate::format::extent::Extent;
use crate::format::records::BlockKey;
use crate::format::references::SharedExtent;
use crate::format::snapshots::{Era, Snapshot, SnapshotState};
use crate::format::wire::ErrorCode;
use crate::format::wire::message::ServerAnswer;
use crate::format::{BlockNo, CommitNo};
use crate::mutant;
use crate::node::Next;
use crate::server::clients::{Asked, Clients};
use crate::server::request::Context;
use crate::server::request::references::count_records;
use crate::server::request::references::runs::{RECORDS_MAX, apply_and_free};
use crate::store::edits::TreeKey;
use heapless::Vec;
use outrider_hal::Instant;
use zerocopy::IntoBytes;

/// What the closing snapshots wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Closing {
    /// The mounts' answers to this notice.
    Answers(Version),
    /// The additions that were queued up to this commit.
    Additions(CommitNo),
}

/// The progress of a request.
#[derive(Debug, Clone, Copy)]
enum Request {
    Due(Era),
    /// The snapshot is closing since this notice, or the request has failed.
    Executed(Result<Version, ErrorCode>),
}

/// The deletions in progress.
#[derive(Debug, Default)]
pub(super) struct Deletions {
    request: Option<(Asked, Request)>,
    /// The time at which an executed request is answered at the latest.
    answer_at: Option<Instant>,
    closing: Option<Closing>,
    /// The block at which the sweep continues.
    sweep: Option<BlockNo>,
    /// A snapshot has stopped holding blocks since the last sweep began.
    is_sweep_due: bool,
}

impl Deletions {
    /// The snapshot that is to be closed.
    pub(super) fn requested(&self) -> Option<Era> {
        if let Some((_, Request::Due(era))) = self.request { Some(era) } else { None }
    }

    /// Called when that has failed, or when a snapshot is closing as of this notice.
    pub(super) fn on_closed(&mut self, result: Result<Version, ErrorCode>) {
        self.closing = result.ok().map(Closing::Answers).or(self.closing);
        if let Some((_, request)) = &mut self.request {
            *request = Request::Executed(result);
        }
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

    pub(super) fn step(&mut self, now: Instant, cx: &mut Borrowed<'_, '_>) -> Next {
        if let Some((asked, Request::Executed(result))) = self.request
            && (*self.answer_at.get_or_insert(now.plus(PUBLISH_TIMEOUT)) <= now
                || result.ok().is_none_or(|version| version.is_known_to_connected(cx.clients)))
        {
            cx.clients.answer(asked, result.map(|_| ServerAnswer::DeleteSnapshot));
            (self.request, self.answer_at) = (None, None);
        }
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
        self.answer_at.into()
    }

    /// Sweeps the next records.
    pub(super) fn sweep(&mut self, all: &[Snapshot], cx: &mut Context<'_, '_>) -> Result<(), Stop> {
        self.is_sweep_due &= self.sweep.is_some();
        let from = BlockKey::at(*self.sweep.get_or_insert(BlockNo(0)));
        let (mut unheld, mut next) = (Vec::<SharedExtent, RECORDS_MAX>::new(), None);
        let (trees, cache) = (&cx.store.trees, &mut cx.store.cache);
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
    /// Handles a request to delete the snapshot with this era.
    pub(in crate::server) fn on_delete(
        &mut self,
        asked: Asked,
        era: u64,
        clients: &mut Clients<'_>,
    ) {
        let found = self.all().map(|all| all.iter().find(|it| u64::from(it.era.0) == era));
        let request =
            found.and_then(|it| it.ok_or(ErrorCode::NotFound)).and_then(|it| match it.state {
                _ if self.deletions.request.is_some() => Err(ErrorCode::Busy),
                SnapshotState::Creating => Err(ErrorCode::Busy),
                SnapshotState::Ready => Ok(Request::Due(it.era)),
                SnapshotState::Closing | SnapshotState::Deleting => {
                    Ok(Request::Executed(Ok(self.version)))
                }
            });
        match request {
            Ok(request) => self.deletions.request = Some((asked, request)),
            Err(error) => clients.answer(asked, Err(error)),
        }
    }

    /// Whether a deletion may soon free blocks.
    pub(in crate::server) fn is_freeing(&self) -> bool {
        self.deletions.needs_sweep() || self.in_state(SnapshotState::Closing).next().is_some()
    }
}
