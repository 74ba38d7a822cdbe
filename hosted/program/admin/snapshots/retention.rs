//! Which automatic snapshots are kept, and which clones in the history of a replica.
//!
//! The hours in their names come in the order of their creation. Each is a reading of some host's
//! clock, which may have been wrong. See `docs/protect/schedule.md`.
//!
//! # Invariants
//!
//! * Only newer snapshots displace one. So an outage expires nothing.
//! * An hour has passed if a later snapshot is of the next hour, and a day if the next day's first
//!   is at most 24 hours later. The pairs that are counted do not overlap, so the same time is
//!   counted once, however many clocks show it.
//! * A jump is no elapsed time, and the day that it reaches is not counted while an hourly snapshot
//!   from before it is kept.
//! * A snapshot that is in the future for most hosts displaces none that is in their past. Their
//!   clocks can only keep more.

use super::schedule::DAY_HOURS;
use outrider_core::mutant;

/// The time that an operator has to notice an accident: a weekend, and the next working day.
const NOTICE_HOURS: i64 = 3 * DAY_HOURS;
/// The hours between the runs of a schedule that skips hours, but no day.
const GAP_HOURS: std::ops::Range<i64> = 2..2 * DAY_HOURS;

/// The positions of the expired ones among snapshots of these hours. For most hosts, the hour is
/// `now`.
pub(crate) fn expired(hours: &[i64], now: i64, hourly: u8, daily: u8) -> Vec<usize> {
    let past: Vec<_> = hours.iter().copied().filter(|hour| *hour <= now).collect();
    let due: Vec<_> = displaced(&past, hourly, daily).into_iter().map(|at| past[at]).collect();
    let mut expired = displaced(hours, hourly, daily);
    expired.retain(|at| hours[*at] > now || due.contains(&hours[*at]));

    // After early deletions, the first one of a day may be from its evening.
    let has_old =
        (0..hours.len()).any(|at| !expired.contains(&at) && age(hours, at, now) >= NOTICE_HOURS);
    if !has_old && (i64::from(hourly) > NOTICE_HOURS || i64::from(daily) * DAY_HOURS > NOTICE_HOURS)
    {
        let fallback = fallback(hours, now);
        expired.retain(|at| Some(*at) != fallback);
    }
    expired
}

/// Whether the one at this position is the first of its day.
pub(crate) fn is_daily(hours: &[i64], at: usize) -> bool {
    let earlier = hours[at] - hours[at] % DAY_HOURS..hours[at];
    !hours[..at].iter().rev().any(|older| earlier.contains(older))
}

/// The position of the one from before any accident that may still be unnoticed: the newest daily
/// one that is older than [`NOTICE_HOURS`], or else the oldest, which will be.
pub(crate) fn fallback(hours: &[i64], now: i64) -> Option<usize> {
    mutant!(ScheduleKeepsNoOldState => return None);
    let is_old = |at: &usize| age(hours, *at, now) > NOTICE_HOURS && is_daily(hours, *at);
    (0..hours.len()).rfind(is_old).or((!hours.is_empty()).then_some(0))
}

/// The age of the one at this position. Despite its clock, it is no older than an earlier one.
fn age(hours: &[i64], at: usize, now: i64) -> i64 {
    let earlier = hours[..at].iter().copied().filter(|hour| *hour <= now);
    now - earlier.fold(hours[at], i64::max)
}

/// The positions of those that exceed the counts, whatever their hours say of the elapsed time.
pub(crate) fn surplus(hours: &[i64], hourly: u8, daily: u8) -> impl Iterator<Item = usize> {
    let days = (0..hours.len()).rev().filter(|at| is_daily(hours, *at));
    let days = Vec::from_iter(days.take(daily.into()));
    (0..hours.len().saturating_sub(hourly.into())).filter(move |at| !days.contains(at))
}

/// The positions of those that the later ones displace.
fn displaced(hours: &[i64], hourly: u8, daily: u8) -> Vec<usize> {
    let (first_hourly, now) = kept_hours(hours, hourly);
    let days = kept_days(hours, daily, now);
    (0..first_hourly).filter(|at| !days.contains(at)).collect()
}

/// The position from which all are kept, and the earliest hour that it can be by their clocks.
fn kept_hours(hours: &[i64], mut left: u8) -> (usize, i64) {
    // One gap may be a jump, but gaps in a row are the schedule.
    let is_regular_gap = |at: usize| {
        let around = &hours[at.saturating_sub(1)..hours.len().min(at + 3)];
        around.len() > 2 && around.array_windows().all(|[a, b]| GAP_HOURS.contains(&(b - a)))
    };

    let mut end = hours.len();
    let mut elapsed = 0;
    let mut now = i64::MAX;
    for (at, hour) in hours.iter().enumerate().rev() {
        let step = if hours[at..end].contains(&(hour + 1)) {
            Some(1)
        } else if let Some(next) = hours.get(at + 1)
            && is_regular_gap(at)
        {
            Some(next - hour)
        } else {
            None
        };
        if let Some(step) = step {
            left -= 1;
            end = at + 1;
            elapsed += step;
        }

        if left == 0 {
            return (at + 1, now);
        }
        now = now.min(hour + elapsed);
    }
    (0, now)
}

/// The positions of those that are kept as the first of a day. None after `now` displaces another.
fn kept_days(hours: &[i64], mut left: u8, now: i64) -> Vec<usize> {
    let mut kept = Vec::new();
    // The hours of the daily snapshots that were kept since a day was last counted.
    let mut later = Vec::new();
    for (at, hour) in hours.iter().enumerate().rev() {
        let midnight = hour - hour % DAY_HOURS;
        if !is_daily(hours, at) {
            continue;
        }

        if later.iter().any(|next| (midnight..=*hour).contains(&(next - DAY_HOURS))) {
            left -= 1;
            later.clear();
        }
        if left == 0 {
            break;
        }

        kept.push(at);
        if *hour <= now {
            later.push(*hour);
        }
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::expired;

    /// What is left of these snapshots after runs whose clocks show these hours.
    fn run(hours: &mut Vec<i64>, keep: (u8, u8), runs: impl IntoIterator<Item = i64>) {
        run_at(hours, keep, None, runs);
    }

    /// The same while most hosts know the hour `now`.
    fn run_at(
        hours: &mut Vec<i64>,
        keep: (u8, u8),
        now: Option<i64>,
        runs: impl IntoIterator<Item = i64>,
    ) {
        for hour in runs {
            hours.extend((!hours.contains(&hour)).then_some(hour));
            let due = |hours: &[i64]| expired(hours, now.unwrap_or(hour), keep.0, keep.1);
            // After a wrong clock, the timer's next run in the same hour can expire more.
            while let old @ [_, ..] = &due(hours)[..] {
                old.iter().rev().for_each(|at| _ = hours.remove(*at));
            }
        }
    }

    fn kept(keep: (u8, u8), runs: impl IntoIterator<Item = i64>) -> Vec<i64> {
        let mut hours = Vec::new();
        for hour in runs {
            hours.push(hour);
            let due = |hours: &[i64]| expired(hours, hour, keep.0, keep.1);
            due(&hours).into_iter().rev().for_each(|at| _ = hours.remove(at));
            assert!(due(&hours).is_empty(), "a second run expires more: {hours:?}");
        }
        hours
    }

    #[test]
    fn newest_hours_and_first_of_newest_days_stay() {
        assert_eq!(kept((3, 2), 0..80), [48, 72, 77, 78, 79]);
        assert_eq!(kept((3, 2), (1..80).step_by(6)), [49, 67, 73, 79]);
        assert_eq!(kept((2, 0), 0..80), [78, 79]);
        assert_eq!(kept((0, 2), [3, 24, 48, 72]), [48, 72]);
    }

    #[test]
    fn hosts_that_are_off_at_night_expire_snapshots() {
        let office_hours = (0..2400).filter(|hour| (8..18).contains(&(hour % 24)));
        let hours = kept((24, 14), office_hours.filter(|hour| hour / 24 % 7 < 5));
        assert!((35..48).contains(&hours.len()), "{hours:?}");
    }

    #[test]
    fn wrong_clock_expires_nothing_and_its_snapshots_expire_in_turn() {
        let (keep, wrong) = ((3, 2), [9000, 5, 20_000, 30_000]);
        assert_eq!(kept(keep, (0..80).chain(wrong)), [kept(keep, 0..80), wrong.to_vec()].concat());
        assert_eq!(kept(keep, (0..80).chain(wrong).chain(80..150)), kept(keep, 0..150));
    }

    /// Runs a clock that is wrong for `duration` hours, by various offsets and from various hours:
    /// alone, and before or after a right one. No older snapshot may go over `early` hours sooner.
    fn check_wrong_clocks(duration: i64, early: i64, is_outvoted: bool) {
        let keep = (24, 4);
        for start in [24_000, 24_002, 24_012, 24_023] {
            let before = kept(keep, start - 120..=start);
            let least = if is_outvoted { 1 } else { 2 };
            for offset in [-9000, -30, -1, least, 5, 23, 24, 25, 47, 9000] {
                for clocks in [&[offset][..], &[0, offset], &[offset, 0]] {
                    let (mut right, mut hours) = (before.clone(), before.clone());
                    run(&mut right, keep, start..start + early);
                    for now in start..start + 100 {
                        let used = if now < start + duration { clocks } else { &[0] };
                        run(&mut right, keep, [now + early]);
                        run_at(
                            &mut hours,
                            keep,
                            is_outvoted.then_some(now),
                            used.iter().map(|it| now + it),
                        );
                        let lost = right.iter().find(|it| **it <= start && !hours.contains(it));
                        assert_eq!(lost, None, "{clocks:?} from {start}, at {now}: {hours:?}");
                        assert!(hours.len() <= 3 * before.len(), "{clocks:?}: {hours:?}");
                    }
                }
            }
        }
    }

    #[test]
    fn clock_that_is_corrected_within_a_day_expires_nothing() {
        [1, 5, 23].into_iter().for_each(|duration| check_wrong_clocks(duration, 0, false));
    }

    #[test]
    fn clock_that_stays_wrong_on_most_hosts_gains_at_most_a_day() {
        check_wrong_clocks(100, 24, false);
    }

    #[test]
    fn clock_that_most_hosts_contradict_expires_nothing() {
        check_wrong_clocks(100, 0, true);
    }
}
