//! The goals, by default and with limits that are set.

use super::goal::{Goal, Setting};
use crate::admin::replica_reports::merge;
use crate::admin::snapshots::replicas::tests::snapshot;
use crate::admin::snapshots::schedule::Schedule;
use crate::health::observations::Observations;
use crate::health::verdict::tests::{NOON, answer, observe, scrubbed, voter};
use crate::health::verdict::{State, evaluate};
use crate::volume::servers::SlotState::{Down, New, Running, Stopped};
use outrider_core::format::health_block::{KnownReplica, ReplicaProgress, ReplicaReport};
use outrider_core::format::incident::{Incident, IncidentKind};
use outrider_direct::replica::{HistorySpan, Report};

const NOW_S: i64 = (NOON / 1000).cast_signed();
const TODAY: u16 = (NOW_S / 86_400) as u16;

fn set(seen: &mut Observations<'_>, goal: Goal, limit: &str) {
    goal.set(&mut seen.stored.schedule, goal.parse(limit).unwrap());
}

fn conditions(seen: &Observations<'_>) -> Vec<&'static str> {
    evaluate(seen).findings.iter().map(|finding| finding.condition.name).collect()
}

/// Notes an update of the replica `main` this many days ago, and its report.
fn update(seen: &mut Observations<'_>, days_ago: u16, report: &Report) {
    let time_s = NOW_S - 86_400 * i64::from(days_ago);
    seen.health.note_replica(&KnownReplica::new("main", ReplicaProgress::Updated, time_s));
    let known = &mut seen.health.replicas[0];
    known.report = merge(known.report, report);
}

/// The same for an update that finds clones of this many days.
fn keep(seen: &mut Observations<'_>, days_ago: u16, wanted_days: u8, days: u16) {
    let newest_day = TODAY - days_ago;
    let history = Some(HistorySpan { wanted_days, oldest_day: newest_day + 1 - days, newest_day });
    update(seen, days_ago, &Report { history, ..Report::default() });
}

#[test]
fn doubtful_limits_are_refused() {
    for (goal, texts) in [
        (Goal::Standbys, ["7", "-1", "1h", ""]),
        (Goal::SnapshotAge, ["2", "30s", "2M", "400d"]),
        (Goal::ReplicaAge, ["0", "0h", "1 h", "off"]),
        (Goal::History, ["14", "36h", "0d", "256d"]),
        (Goal::ScrubAge, ["45", "2m", "1M", "1y1d"]),
    ] {
        for text in texts {
            assert!(goal.parse(text).is_err(), "{goal:?} takes {text:?}");
        }
        assert_eq!(
            ["none", "default"].map(|text| goal.parse(text)),
            [Setting::None, Setting::Default].map(Ok)
        );
    }
    assert_eq!(Goal::Standbys.parse("0"), Ok(Setting::None));
    assert_eq!(Goal::History.parse("2w"), Ok(Setting::Limit(14)));
}

#[test]
fn volume_with_several_slots_wants_a_standby() {
    let answer = answer();
    for (others, limit, expected) in [
        (&[][..], "default", &[][..]),
        (&[], "1", &["standby-missing"]),
        (&[New], "default", &["standby-missing"]),
        (&[Stopped], "default", &["standby-missing"]),
        (&[Stopped], "none", &[]),
        (&[Down], "default", &["server-down"]),
        (&[Stopped, Running], "default", &[]),
        (&[Stopped, Running], "2", &["standby-missing"]),
    ] {
        let states = [&[Running], others].concat();
        let voters = Vec::from_iter((0..).zip(states).map(|(slot, state)| voter(slot, state)));
        let mut seen = Observations { voters: &voters, ..observe(Ok(&answer)) };
        set(&mut seen, Goal::Standbys, limit);

        assert_eq!(conditions(&seen), expected, "{others:?} with {limit}");
        assert_eq!(Goal::Standbys.judge(&seen, &answer).is_missed(), !expected.is_empty());
    }
}

#[test]
fn goal_that_is_set_is_missed_without_evidence() {
    let answer = scrubbed(0, 0);
    for (goal, limit, condition) in [
        (Goal::SnapshotAge, "2h", "snapshot-missed"),
        (Goal::ReplicaAge, "1h", "replica-behind"),
        (Goal::History, "14d", "history-short"),
        (Goal::ScrubAge, "45d", "scrub-overdue"),
    ] {
        let mut seen = observe(Ok(&answer));
        assert_eq!(evaluate(&seen).state, State::Healthy);

        set(&mut seen, goal, limit);
        let mut schedule = Schedule(seen.stored.schedule);
        schedule.clear();
        seen.stored.schedule = schedule.0;
        assert_eq!((evaluate(&seen).state, conditions(&seen)), (State::Degraded, vec![condition]));
    }
}

#[test]
fn only_a_snapshot_for_users_from_the_past_meets_the_goal() {
    for (replica, age_s, is_met) in
        [(None, 3599, true), (None, 3600, false), (None, -86_400, false), (Some("main"), 0, false)]
    {
        let mut answer = answer();
        answer.snapshots = Ok(vec![snapshot(1, replica, NOW_S - age_s)]);
        let mut seen = observe(Ok(&answer));
        set(&mut seen, Goal::SnapshotAge, "1h");
        assert_eq!(conditions(&seen).is_empty(), is_met, "{replica:?} of {age_s} s");
    }
}

#[test]
fn schedule_meets_no_limit_that_is_set_until_it_has_made_a_snapshot() {
    let answer = answer();
    let mut seen = observe(Ok(&answer));
    seen.stored.schedule.hourly = 24;
    seen.stored.schedule.since_s = NOW_S.into();
    assert!(conditions(&seen).is_empty());

    for (limit, remedy) in [("2h", "snapshot auto /dev/sdb`"), ("30m", "only every 1 h")] {
        set(&mut seen, Goal::SnapshotAge, limit);
        assert!(evaluate(&seen).reasons[0].contains(remedy), "{:?}", evaluate(&seen).reasons);
    }
}

#[test]
fn first_scrub_is_awaited_across_leaders() {
    let answer = scrubbed(0, 0);
    let mut seen = observe(Ok(&answer));
    for (days, expected) in [(44, &[][..]), (45, &["scrub-overdue"])] {
        seen.stored.scrub_awaited_s = (NOW_S - days * 86_400) as u32;
        assert_eq!(conditions(&seen), expected);
    }
}

#[test]
fn old_site_is_no_replica_until_it_has_been_updated() {
    let mut answer = answer();
    answer.snapshots = Ok(vec![snapshot(1, Some("main"), NOW_S)]);
    let mut seen = observe(Ok(&answer));
    seen.health.note_replica(&KnownReplica::new("main", ReplicaProgress::Begun, NOW_S));
    seen.health.replicas[0].report.flags = ReplicaReport::OLD_SITE;
    assert!(conditions(&seen).is_empty());

    set(&mut seen, Goal::ReplicaAge, "1h");
    assert!(evaluate(&seen).reasons[0].contains("`outrider replica sync --rebase`"));
    update(&mut seen, 9, &Report::default());
    assert!(evaluate(&seen).reasons[0].contains("check outrider-replica@.timer"));
}

#[test]
fn replica_that_is_behind_shows_its_error_as_text_until_an_update_succeeds() {
    let answer = answer();
    let mut seen = observe(Ok(&answer));
    let error = Incident::new(IncidentKind::ReplicaError, b"main", NOON, b"full\n\x1b[2Jhealthy");
    seen.health.incidents.add(&error);
    update(&mut seen, 0, &Report { error: Some("full".to_owned()), ..Report::default() });
    assert_eq!(evaluate(&seen).state, State::Healthy);

    update(&mut seen, 9, &Report { error: Some("full".to_owned()), ..Report::default() });
    set(&mut seen, Goal::ReplicaAge, "1h");
    let reason = evaluate(&seen).reasons.remove(0);
    assert!(reason.contains("9 d 0 h behind, and the policy allows 1 h; its last error: \"full"));
    assert!(!reason.contains(char::is_control), "{reason:?}");

    update(&mut seen, 9, &Report::default());
    assert!(!evaluate(&seen).reasons[0].contains("its last error"));
}

#[test]
fn history_misses_its_goal_only_if_it_could_be_longer() {
    let answer = answer();
    let is_missed = |seen: &Observations<'_>| Goal::History.judge(seen, &answer).is_missed();

    // It grows, expires, and then gets longer rules.
    let mut seen = observe(Ok(&answer));
    for day in 1..=30 {
        let (wanted, days) = if day <= 20 { (14, day.min(14)) } else { (20, (day - 6).min(20)) };
        keep(&mut seen, 30 - day, wanted, days);
        assert!(!is_missed(&seen), "on day {day}");
    }

    // A replica cannot lower the goal, and the operator can.
    keep(&mut seen, 0, 7, 7);
    assert_eq!(conditions(&seen), ["history-short"]);
    set(&mut seen, Goal::History, "7d");
    assert!(!is_missed(&seen));
    set(&mut seen, Goal::History, "21d");
    assert!(evaluate(&seen).reasons[0].contains("--daily 21"));

    // The disk is too small from the start.
    let mut seen = observe(Ok(&answer));
    for day in 1..=6 {
        keep(&mut seen, 6 - day, 14, day.min(4));
        assert_eq!(is_missed(&seen), day > 4, "on day {day}");
    }

    // The updates go on without it.
    let mut seen = observe(Ok(&answer));
    keep(&mut seen, 2, 14, 1);
    for days_ago in [1, 0] {
        update(&mut seen, days_ago, &Report::default());
        assert_eq!(is_missed(&seen), days_ago == 0);
    }
}
