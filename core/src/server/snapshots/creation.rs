//! The creation of a snapshot.
//!
//! # Invariants
//!
//! * A snapshot becomes ready only if every mount was quiet from before its record until it knew
//!   the new horizon.
//! * From the record until the end of the copy, the manifest only gains runs, which the copy skips.
//! * A failure ends the freeze, and leaves at most a record that the job deletes.

use super::manifests::ManifestCopy;
use super::notices::{PUBLISH_TIMEOUT, Version};
use super::{Borrowed, Snapshots};
use crate::format::btree::TreeRoot;
use crate::format::snapshots::{
    Era, FIRST_VIEW_INO, SNAPSHOTS_MAX, Snapshot, SnapshotSpec, SnapshotState, VIEW_ALIGNMENT,
};
use crate::format::wire::ErrorCode;
use crate::format::wire::message::{
    CreateSnapshotRecord, FreezeReport, FreezeResult, ServerAnswer,
};
use crate::format::{CommitNo, Ino, Seq};
use crate::mutant;
use crate::node::Next;
use crate::server::asked::Asked;
use crate::server::clients::Clients;
use crate::server::request::recall_space::recall;
use crate::store::Store;
use crate::store::trees::Trees;
use core::time::Duration;
use outrider_hal::Instant;

/// How long earlier drops may take to be applied. The snapshot would hold their blocks.
const QUEUE_WAIT: Duration = Duration::from_secs(1);

/// The stages of a creation, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// For the tree `working`, and until this time for the drops of this commit.
    Waiting(Instant, CommitNo),
    /// For the relocation of the exposed blocks, at most until this time. It then waits again.
    Relocating(Instant),
    Freezing,
    /// The job stores the record, with this stable sequence number.
    Recording(Seq),
    /// The mounts learn the horizon. From here on, the job copies the manifest.
    Announcing(Version),
    Thawing,
    /// The job makes it ready.
    Finishing,
    /// The mounts learn that, at most until this time.
    Publishing(Instant, Version),
    Ended(Result<FreezeReport, ErrorCode>),
}

/// A creation in progress.
#[derive(Debug)]
pub(super) struct Creation {
    asked: Asked,
    timeout: Duration,
    spec: SnapshotSpec,
    /// It is for a replica that has exactly one snapshot.
    replaces_base: bool,
    pub(super) stage: Stage,
    /// Present once it has a record.
    pub(super) copy: Option<ManifestCopy>,
}

impl Creation {
    /// Its record, if it is stored now.
    pub(super) fn record(&self, seq_stable: Seq, trees: &Trees) -> Result<Snapshot, ErrorCode> {
        let snapshot = Snapshot {
            era: Era(trees.era.0 + 1),
            state: SnapshotState::Creating,
            manifest: TreeRoot::EMPTY,
            next_seq: trees.next_seq,
            next_run: trees.next_run,
            seq_stable,
            first_ino: trees.next_view_ino.max(Ino(FIRST_VIEW_INO)),
            view_inos: trees.next_ino.0.checked_next_multiple_of(VIEW_ALIGNMENT).unwrap_or(0),
            run_blocks: 0,
            spec: self.spec,
        };
        // The eras or the inode numbers may have run out.
        Snapshot::parse(&snapshot.emit()).map_err(|_| ErrorCode::TooMany)
    }

    /// The stage that follows, unless it must wait.
    fn advance(&self, now: Instant, cx: &mut Borrowed<'_, '_>) -> Option<Stage> {
        let (trees, report) = (&cx.store.trees, cx.freeze.snapshot_report());
        mutant!(UnconfirmedSnapshotKept if self.stage == Stage::Thawing =>
            let report = report.map(|_| FreezeResult::Done.into())
        );
        let is_abandoned = !cx.clients.sessions.is_up(self.asked.0);
        mutant!(AbandonedCreationFreezes => let is_abandoned = false);
        match self.stage {
            Stage::Waiting(..) | Stage::Relocating(_) | Stage::Freezing if is_abandoned => {
                Some(Stage::Ended(Ok(FreezeResult::Interrupted.into())))
            }
            Stage::Waiting(..) if cx.freeze.is_commanded() => {
                Some(Stage::Ended(Ok(FreezeResult::AlreadyFrozen.into())))
            }
            Stage::Waiting(..) if !self.has_room(trees.snapshot_run_blocks, cx) => {
                Some(Stage::Ended(Err(ErrorCode::NoSpace)))
            }
            Stage::Waiting(..) if cx.relocations.begin_pass(&cx.clients.members) => {
                Some(Stage::Relocating(now.plus(self.timeout)))
            }
            Stage::Relocating(until) => match cx.relocations.report(&cx.clients.members) {
                None => Some(Stage::Waiting(now.plus(QUEUE_WAIT), cx.store.current_commit())),
                Some(report) if report.result == FreezeResult::Relocating && now < until => None,
                Some(report) => Some(Stage::Ended(Ok(report))),
            },
            Stage::Waiting(until, commit) => {
                let is_drained = until <= now || cx.requests.references.has_applied(commit, trees);
                (is_drained && trees.working.is_empty()).then(|| {
                    cx.freeze.begin_for_snapshot(now.plus(self.timeout));
                    Stage::Freezing
                })
            }
            Stage::Finishing | Stage::Ended(_) => None,
            Stage::Publishing(until, version) => {
                (until <= now || version.is_known_to_connected(cx.clients)).then(|| {
                    // The reserve for the snapshot may still be on loan.
                    if trees.free.free_blocks() < cx.store.floors().data() {
                        recall(now, Default::default(), cx.clients, cx.log);
                    }
                    Stage::Ended(Ok(FreezeResult::Done.into()))
                })
            }
            _ if report.is_some_and(|it| it.result != FreezeResult::Done) => {
                report.map(|report| Stage::Ended(Ok(report)))
            }
            Stage::Freezing => {
                cx.freeze.is_recording().then(|| Stage::Recording(cx.commits.stable()))
            }
            Stage::Recording(_) => None,
            Stage::Announcing(version) => version.is_known_to_all(cx.clients).then(|| {
                let check = cx.claims.begin(now, cx.voter);
                cx.freeze.begin_thaw(now, check, &mut cx.clients.members);
                Stage::Thawing
            }),
            Stage::Thawing => {
                let copy = report.and(self.copy.as_ref()).filter(|copy| copy.is_complete())?;
                Some(match self.has_room(copy.snapshot.run_blocks, cx) {
                    true => Stage::Finishing,
                    false => Stage::Ended(Err(ErrorCode::NoSpace)),
                })
            }
        }
    }
}

impl Creation {
    /// Whether the volume has room for the snapshot, if its runs have this many blocks.
    fn has_room(&self, run_blocks: u64, cx: &Borrowed<'_, '_>) -> bool {
        let floors = cx.store.floors();
        let replaces_base = self.replaces_base;
        mutant!(FullVolumeKeepsBase => let replaces_base = false);

        // A replica's base holds all that users have deleted since, and only the next snapshot can
        // end it. So that one may go without its reserve, which the deleted files then fill.
        let floor = match replaces_base {
            true => floors.lend(),
            false => floors.with_snapshots(run_blocks).data(),
        };
        let free = cx.store.trees.free.free_blocks() + cx.store.freed_blocks();
        free + cx.clients.members.lent_blocks() > floor
    }
}

impl Snapshots<'_> {
    /// Handles a request to create a snapshot.
    pub(in crate::server) fn on_create(
        &mut self,
        now: Instant,
        asked: Asked,
        request: &CreateSnapshotRecord,
        store: &Store<'_>,
        clients: &mut Clients<'_>,
    ) {
        let spec = SnapshotSpec::parse(&request.spec).ok().filter(|it| it.hold_until_s == 0);
        let Some(spec) = spec.filter(|it| it.views().iter().all(|dir| *dir < store.trees.next_ino))
        else {
            return clients.answer(asked, Err(ErrorCode::Invalid));
        };
        let stage = match self.is_repeated(&spec) {
            Ok(true) => Stage::Publishing(now.plus(PUBLISH_TIMEOUT), self.version),
            Ok(false) => Stage::Waiting(now.plus(QUEUE_WAIT), store.current_commit()),
            Err(error) => return clients.answer(asked, Err(error)),
        };
        let timeout = Duration::from_millis(request.timeout_ms.get().into());
        let replaces_base = spec.replica().is_some_and(|name| {
            let all = self.all().unwrap_or_default().iter();
            all.filter(|other| other.is_holding() && other.spec.is_of_replica(name)).count() == 1
        });
        self.creation = Some(Creation { asked, timeout, spec, replaces_base, stage, copy: None });
    }

    /// Whether this request has already created its snapshot. Fails if it cannot create one now.
    fn is_repeated(&self, spec: &SnapshotSpec) -> Result<bool, ErrorCode> {
        let (all, is_ready) = (self.all()?, |it: &Snapshot| it.state == SnapshotState::Ready);
        if self.creation.is_some() || self.in_state(SnapshotState::Creating).next().is_some() {
            return Err(ErrorCode::Busy);
        }
        match all.iter().find(|it| it.spec.name == spec.name && it.is_holding()) {
            Some(it) if is_ready(it) && it.spec.token == spec.token => Ok(true),
            Some(it) if is_ready(it) => Err(ErrorCode::Exists),
            None if all.len() < SNAPSHOTS_MAX => Ok(false),
            None if all.iter().all(is_ready) => Err(ErrorCode::TooMany),
            Some(_) | None => Err(ErrorCode::Busy),
        }
    }

    /// Whether compactions must not change the manifest.
    pub(in crate::server) fn holds_manifest(&self) -> bool {
        self.creation
            .as_ref()
            .and_then(|it| it.copy.as_ref())
            .is_some_and(ManifestCopy::holds_manifest)
    }

    pub(super) fn step_creation(&mut self, now: Instant, cx: &mut Borrowed<'_, '_>) -> Next {
        let Some(creation) = &mut self.creation else { return Next::Idle };
        match (creation.advance(now, cx), creation.stage) {
            (Some(stage), _) => creation.stage = stage,
            (None, Stage::Ended(result)) => {
                cx.freeze.on_creation_ended(cx.clients, cx.log);
                cx.clients.answer(creation.asked, result.map(ServerAnswer::CreateSnapshot));
                self.creation = None;
            }
            (
                None,
                Stage::Waiting(until, _) | Stage::Relocating(until) | Stage::Publishing(until, _),
            ) if now < until => {
                return Next::At(until);
            }
            (None, _) => return Next::Idle,
        }
        Next::Again
    }
}
