//! The problems of the automatic snapshots.
//!
//! A timer on some host runs the schedule, and its output goes unread. So each run stores its
//! outcome on the volume. A timer that has stopped stores nothing, and shows only in the age of the
//! newest snapshot. See `docs/protect/schedule.md`.

use super::observations::Observations;
use crate::admin::leader_status::LeaderStatus;
use crate::admin::snapshots::schedule::{HOUR_S, Outcome, Schedule, hour_of};
use crate::admin::snapshots::show_time;
use outrider_util::command;

/// The time that the timer gets for its first run after the hosts were off.
const START_MS: u64 = 10 * 60 * 1000;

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

/// Reports that the last whole hour or day has no snapshot, although no run has failed.
pub(super) fn missed(seen: &Observations<'_>, answer: &LeaderStatus) -> Option<String> {
    let schedule = Schedule(seen.stored.schedule);
    let period_s = schedule.rules().period_hours() * HOUR_S;
    let snapshots = answer.snapshots.as_ref().ok()?;
    let hours = snapshots.iter().filter_map(|snapshot| hour_of(snapshot.spec.name));

    // A date from a clock that was ahead must not hide a stopped timer.
    let times = hours.map(|hour| hour * HOUR_S).chain([schedule.0.since_s.get()]);
    let last_s = times.filter(|time_s| *time_s <= now_s(seen) + HOUR_S).max();

    let is_expected =
        schedule.is_set() && schedule.0.failure == 0 && answer.status.leading_ms >= START_MS;
    let is_recent = last_s.is_some_and(|last_s| now_s(seen) / period_s - last_s / period_s <= 1);

    (is_expected && !is_recent).then(|| {
        format!(
            "the schedule has created no snapshot since {}; check outrider-snapshot@.timer, or end \
             the schedule with `{off}`",
            last_s.map_or("it was set, by a clock that was ahead".to_owned(), show_time),
            off = command!("outrider snapshot auto --off {}", seen.device)
        )
    })
}
