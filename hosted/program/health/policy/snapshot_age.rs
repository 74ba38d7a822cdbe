//! The goal for the age of the newest snapshot.
//!
//! A timer that has stopped stores no error, and shows only in that age.

use super::Judgement;
use super::goal::{Goal, HOUR_S, Setting};
use crate::admin::age::Age;
use crate::admin::leader_status::LeaderStatus;
use crate::admin::snapshots::schedule::{Schedule, hour_of};
use crate::admin::snapshots::{is_ready, show_time};
use crate::health::names::duration;
use crate::health::observations::Observations;
use outrider_core::format::snapshots::Snapshot;
use outrider_util::command;

/// The time that the timer gets for its first run after the hosts were off.
const START_MS: u64 = 10 * 60 * 1000;

/// A volume with a schedule wants one of its snapshots from the last two hours, or days. For a
/// limit that the operator has set, any snapshot that a user can restore from counts.
pub(super) fn judge(seen: &Observations<'_>, leader: &LeaderStatus, setting: Setting) -> Judgement {
    let schedule = Schedule(seen.stored.schedule);
    let is_default = setting == Setting::Default;
    let period_s = schedule.rules().period_hours() as u32 * HOUR_S;
    let limit = setting.or_default(schedule.is_set().then_some(2 * period_s));

    let counts = |snapshot: &&Snapshot| {
        let spec = &snapshot.spec;
        let is_for_users = spec.replica().is_none() && !spec.name.is_temporary();
        let is_expected = hour_of(spec.name).is_some() || !(is_default && schedule.is_set());
        is_ready(snapshot) && is_for_users && is_expected
    };
    // A date from a clock that was ahead must not hide a stopped timer.
    let age_of = |time_s: i64| Age::of_s(time_s, (seen.clock_ms / 1000).cast_signed()).past();
    let times = leader.snapshots.iter().flatten().filter(counts).map(|found| found.spec.time_s);
    let newest_s = times.filter(|time_s| age_of(*time_s).is_some()).max();

    let found = newest_s.and_then(age_of).map_or("no snapshot".to_owned(), duration);
    let mut judgement = Judgement::new(limit, found);
    let Some(limit) = limit else { return judgement };

    // A new schedule gets its time, but is no snapshot for a limit that the operator has set.
    let set_s = Some(schedule.0.since_s.get()).filter(|since_s| age_of(*since_s).is_some());
    let last_s = newest_s.max(set_s.filter(|_| is_default));
    let is_recent = last_s.and_then(age_of).is_some_and(|age| age.as_secs() < limit.into());
    if is_recent || is_default && leader.status.leading_ms < START_MS {
        return judgement;
    }

    let allowed = Goal::SnapshotAge.show(limit);
    judgement.misses.push(if is_default {
        format!(
            "the schedule has created no snapshot since {}, and the policy allows {allowed}; check \
             outrider-snapshot@.timer, or end the schedule with `{off}`",
            last_s.map_or("it was set, by a clock that was ahead".to_owned(), show_time),
            off = command!("outrider snapshot auto --off {}", seen.device)
        )
    } else if schedule.is_set() && limit < period_s {
        format!(
            "the volume has no snapshot from the last {allowed}, which the policy wants, and its \
             schedule makes one only every {}; make more of your own, or run `{reset}`",
            Goal::SnapshotAge.show(period_s),
            reset = command!("outrider policy set {} --snapshot-age default", seen.device)
        )
    } else {
        format!(
            "the volume has no snapshot from the last {allowed}, which the policy wants; run \
             `{auto}`, and enable outrider-snapshot@.timer",
            auto = command!("outrider snapshot auto {}", seen.device)
        )
    });
    judgement.is_explained = schedule.0.failure != 0 || leader.snapshots.is_err();
    judgement
}
