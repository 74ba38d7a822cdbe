//! The problems of the automatic snapshots.
//!
//! A timer on some host runs the schedule, and its output goes unread. So each run stores its
//! outcome on the volume. A timer that has stopped is a matter of [the policy](super::policy). See
//! `docs/protect/schedule.md`.

use super::observations::Observations;
use crate::admin::snapshots::schedule::{Outcome, Schedule};
use crate::admin::snapshots::show_time;
use outrider_util::command;

fn now_s(seen: &Observations<'_>) -> i64 {
    (seen.clock_ms / 1000).cast_signed()
}

/// Reports the snapshots that were deleted for space.
pub(super) fn early(seen: &Observations<'_>) -> Option<String> {
    let deleted = Schedule(seen.stored.schedule).early_deletions(now_s(seen))?;
    Some(format!(
        "for lack of space, the schedule has deleted early {deleted}; delete files, enlarge the \
         volume, or keep fewer snapshots"
    ))
}

/// Reports that the last run has left its hour without a snapshot.
pub(super) fn failed(seen: &Observations<'_>) -> Option<String> {
    let record = &seen.stored.schedule;
    let since = show_time(record.failed_s.get());
    let device = seen.device;

    let remedy = if record.failure == Outcome::NoSpace as u8 {
        format!(
            " for lack of space; delete files or snapshots, or enlarge the volume, and run \
             `{auto}`",
            auto = command!("outrider snapshot auto {}", device)
        )
    } else {
        format!(
            "; `{auto}` tries again, and says why",
            auto = command!("outrider snapshot auto {}", device)
        )
    };
    (record.failure != 0).then(|| format!("no snapshot could be created since {since}{remedy}"))
}
