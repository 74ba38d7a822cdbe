//! The requests that delete a snapshot or change its hold.
//!
//! # Invariants
//!
//! * One is in progress at a time, from its check until its commit is confirmed. So of a hold and a
//!   deletion that meet, exactly one succeeds.
//! * A hold only becomes longer, until it is released.

use super::Snapshots;
use super::mounts::is_mounted;
use super::notices::{PUBLISH_TIMEOUT, Version};
use crate::format::snapshots::{Era, SnapshotState};
use crate::format::super_block::Super;
use crate::format::wire::ErrorCode;
use crate::format::wire::message::{ServerAnswer, SnapshotAction, SnapshotChange};
use crate::mutant;
use crate::node::Next;
use crate::server::asked::Asked;
use crate::server::clients::Clients;
use outrider_hal::Instant;

/// The progress of a request.
#[derive(Debug, Clone, Copy)]
pub(super) enum Stage {
    /// The job closes the snapshot.
    Closing(Era),
    /// The job stores this end of the hold.
    Holding(Era, u32),
    /// The mounts learn of the change from this notice, or the request has failed.
    Executed(Result<Version, ErrorCode>),
}

/// The request in progress.
#[derive(Debug)]
pub(super) struct Request {
    asked: Asked,
    pub(super) stage: Stage,
    /// The time at which it is answered at the latest, once it is executed.
    answer_at: Option<Instant>,
}

impl Snapshots<'_> {
    /// Handles a change of a snapshot.
    pub(in crate::server) fn on_change(
        &mut self,
        asked: Asked,
        change: SnapshotChange,
        volume: &Super,
        clients: &mut Clients<'_>,
    ) {
        let may_hold = volume.has_snapshot_holds();
        mutant!(HoldWithoutFeature => let may_hold = true);
        if change.action == SnapshotAction::Hold && !may_hold {
            return clients.answer(asked, Err(ErrorCode::BadFeature));
        }

        match self.admit(change, clients) {
            Ok(stage) => {
                if let Stage::Closing(_) = stage {
                    self.deleted_s = self.changed_s().max(change.time_s);
                }
                self.request = Some(Request { asked, stage, answer_at: None });
            }
            Err(error) => clients.answer(asked, Err(error)),
        }
    }

    /// The first stage of a change, unless it is refused.
    fn admit(&self, change: SnapshotChange, clients: &Clients<'_>) -> Result<Stage, ErrorCode> {
        use SnapshotAction::{Delete, ForceDelete, Hold, Release};
        use SnapshotState::{Closing, Creating, Deleting, Ready};
        let SnapshotChange { era, action, time_s } = change;
        let snapshot = self.all()?.iter().find(|it| it.era == era).ok_or(ErrorCode::NotFound)?;
        let (has_hold, until_s) = (snapshot.has_hold(time_s), snapshot.spec.hold_until_s);
        mutant!(HoldIgnored => let has_hold = false);
        mutant!(HoldShortened => let until_s = 0);
        match (snapshot.state, action) {
            _ if self.request.is_some() => Err(ErrorCode::Busy),
            (Creating, _) => Err(ErrorCode::Busy),
            (Ready, Hold) => Ok(Stage::Holding(era, until_s.max(time_s))),
            (Ready, Release) => Ok(Stage::Holding(era, 0)),
            (Ready, Delete) if has_hold || is_mounted(era, &clients.members) => {
                Err(ErrorCode::InUse)
            }
            (Ready, Delete | ForceDelete) => Ok(Stage::Closing(era)),
            (Closing | Deleting, Hold | Release) => Err(ErrorCode::NotFound),
            (Closing | Deleting, Delete | ForceDelete) => Ok(Stage::Executed(Ok(self.version))),
        }
    }

    /// Called when the job has executed the request, or has failed to.
    pub(super) fn on_executed(&mut self, result: Result<Version, ErrorCode>) {
        self.request.iter_mut().for_each(|it| it.stage = Stage::Executed(result));
    }

    /// Answers an executed request.
    pub(super) fn step_request(&mut self, now: Instant, clients: &mut Clients<'_>) -> Next {
        let Some(Request { asked, stage: Stage::Executed(result), answer_at }) = &mut self.request
        else {
            return Next::Idle;
        };
        let at = *answer_at.get_or_insert(now.plus(PUBLISH_TIMEOUT));
        if now < at && result.is_ok_and(|version| !version.is_known_to_connected(clients)) {
            return Next::At(at);
        }
        clients.answer(*asked, result.map(|_| ServerAnswer::ChangeSnapshot));
        self.request = None;
        Next::Idle
    }
}
