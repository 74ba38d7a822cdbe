//! The runs of the snapshot schedule, and its record on the volume.
//!
//! The timers of several hosts run `auto`, so that snapshots go on when one host fails. They share
//! one *schedule*, which the leader stores. `plan` decides what to create and delete, and `run`
//! carries that out. See `docs/protect/schedule.md`.
//!
//! # Invariants
//!
//! * A change of the schedule names the version that it replaces, so no host undoes another's.

mod plan;
pub(crate) mod run;

use super::requests::Snapshots;
use super::schedule::Schedule;
use crate::admin::served::ANSWER_MARGIN;
use crate::failure::Failure;
use outrider_core::format::snapshots::ScheduleRecord;
use outrider_core::format::wire::message::{ClientRequest, ServerAnswer};

/// Stores what `edit` makes of the schedule, and returns that.
pub(crate) fn store(
    snapshots: &mut Snapshots,
    edit: impl Fn(&mut Schedule),
) -> Result<Schedule, Failure> {
    let take = |answer: &ServerAnswer<'_>| match answer {
        ServerAnswer::StoreSchedule(record) => Some(Schedule(**record)),
        _ => None,
    };

    let mut stored = Schedule::read(&snapshots.volume()?)?;
    loop {
        let mut wanted = stored;
        edit(&mut wanted);

        if wanted != stored {
            let request = ClientRequest::StoreSchedule(&wanted.0);
            let answer =
                snapshots.ask(|leader| leader.request_with_timeout(ANSWER_MARGIN, &request, take));
            stored = answer?.map_err(|error| snapshots.rejected(error))?;
        }

        // If another host was first, the edit is repeated on its schedule.
        if stored.0 == (ScheduleRecord { version: stored.0.version, ..wanted.0 }) {
            return Ok(stored);
        }
    }
}
